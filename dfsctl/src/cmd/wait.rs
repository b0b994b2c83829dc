//! `wait`: blocks until the cluster reaches a given state.
//!
//! JSON: the last [`Status`] received, even if the time is over.

use std::time::Duration;

use clap::{Args, ValueEnum};
use dfs_common::units::Span;
use tokio::time::{Instant, sleep, timeout_at};

use crate::{context::Context, exit::Exit, failure::Failure, health::Status};

/// Interval between status requests. They are cheap for the leader and cause no disk access.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A leader that has not answered for this long counts as unreachable.
const SILENCE_MAX: Duration = Duration::from_secs(2);

/// A new chunk may lack a copy for a few seconds, which is no reason to wait. After this time, a copy that was missing at
/// the beginning is not on its way any more. An administrator who restarts one storage node after the other needs it.
const ARRIVAL_MAX: Duration = Duration::from_secs(6);

/// Interval between messages that tell the user what is still missing.
const REMARK_INTERVAL: Duration = Duration::from_secs(3);

/// `dfsctl wait`.
#[derive(Args, Debug)]
pub struct Wait {
    /// What to wait for
    #[arg(value_enum)]
    pub state: State,
    /// How long to wait; afterwards exit code 5 if the cluster answers, 6 if it does not
    #[arg(long, value_name = "TIME", default_value = "5m")]
    pub timeout: Span,
}

/// A state of the cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum State {
    /// Every chunk has all its copies, as `dfsctl status` defines it
    Healthy,
}

/// # Errors
/// The cluster did not become healthy, or did not answer, in time.
pub(super) fn wait(context: &Context, args: &Wait) -> Result<(), Failure> {
    let State::Healthy = args.state;
    let patience = args.timeout;
    let (last, failure) = context.with_dfs(async |dfs| {
        let deadline = Instant::now() + patience.0;
        let mut last: Option<Status> = None;
        let mut answered = Instant::now();
        let mut told = None;
        let mut first = None;
        loop {
            let error = match timeout_at(deadline, dfs.cluster_status()).await {
                Ok(Ok(wire)) => {
                    let status = Status::new(wire);
                    let begun = *first.get_or_insert_with(Instant::now);
                    let arriving = status.chunks.unwrap_or_default().arriving;
                    if status.healthy && (arriving == 0 || begun.elapsed() >= ARRIVAL_MAX) {
                        return Ok((Some(status), None));
                    }
                    if !status.healthy
                        && told.is_none_or(|told: Instant| told.elapsed() >= REMARK_INTERVAL)
                    {
                        context
                            .out
                            .note(format!("waiting: {}", status.problems.join("; ")));
                        told = Some(Instant::now());
                    }
                    last = Some(status);
                    answered = Instant::now();
                    None
                }
                Ok(Err(failed)) => {
                    let failure = Failure::from(failed);
                    // A wrong address or a wrong cluster does not become right.
                    if failure.exit != Exit::Unreachable {
                        return Err(failure);
                    }
                    Some(failure)
                }
                // The last status is outdated unless it was received only a moment ago.
                Err(_) => (last.is_some() && answered.elapsed() >= SILENCE_MAX)
                    .then(|| Failure::unreachable("no metadata leader answers any more")),
            };
            if Instant::now() + POLL_INTERVAL >= deadline {
                let failure = error.unwrap_or_else(|| give_up(last.as_ref(), patience));
                return Ok((last, Some(failure)));
            }
            sleep(POLL_INTERVAL).await;
        }
    })?;
    if context.out.json
        && let Some(status) = &last
    {
        context.out.value(status)?;
    }
    match failure {
        Some(failure) => Err(failure),
        None if context.out.json || context.out.quiet => Ok(()),
        None => context
            .out
            .lines(&last.map(|status| status.summary()).unwrap_or_default()),
    }
}

fn give_up(last: Option<&Status>, patience: Span) -> Failure {
    match last {
        Some(status) if status.healthy => Failure::unhealthy(format!(
            "the last copies of new chunks have not arrived within {patience}"
        )),
        Some(status) => Failure::unhealthy(format!(
            "not healthy within {patience}: {}",
            status.problems.join("; ")
        )),
        None => Failure::unreachable(format!("no metadata leader answered within {patience}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::exit::Exit;

    #[test]
    fn an_answer_decides_between_unhealthy_and_unreachable() {
        let patience = Span(Duration::from_secs(1));
        assert_eq!(give_up(None, patience).exit, Exit::Unreachable);
        assert_eq!(
            give_up(Some(&Status::without_leader(vec![])), patience).exit,
            Exit::Unhealthy
        );
    }
}
