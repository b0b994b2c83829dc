//! `wait`: blocks until the cluster reaches a given state.
//!
//! JSON: the last [`ClusterStatus`] received, even after a timeout. For `encoded`, the document of
//! `dfsctl erasure`.

use std::time::Duration;

use clap::{Args, ValueEnum};
use dfs_admin_views::{
    error::CliError,
    exit::ExitStatus,
    health::HealthLevel,
    status::{ClusterStatus, complete_status},
};
use dfs_types::units::HumanDuration;
use tokio::time::{Instant, sleep, timeout_at};

use crate::{cmd::subvolumes::erasure_policy::ErasureStatus, context::Context};

/// Interval between status requests.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Time without a response after which the leader counts as unreachable.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(2);

/// How long to wait for chunks that are still replicating. A busy cluster always has some, so the
/// wait is bounded. After this time, every chunk that was replicating at the start is either
/// complete or counted as under-replicated, which a rolling restart relies on.
const REPLICATION_WAIT_MAX: Duration = Duration::from_secs(6);

/// Interval between progress messages.
const NOTE_INTERVAL: Duration = Duration::from_secs(3);

/// `dfsctl wait`.
#[derive(Args, Debug)]
pub struct WaitArgs {
    /// What to wait for
    #[arg(value_enum)]
    pub state: TargetState,
    /// Time until it exits with 5 (state not reached) or 6 (unreachable)
    #[arg(long, value_name = "TIME", default_value = "5m")]
    pub timeout: HumanDuration,
}

/// A state of the cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum TargetState {
    /// The health level is OK: no check of `dfsctl status` fails
    Healthy,
    /// Every chunk is fully replicated and the health level is not ERR
    Replicated,
    /// All data written so far follows its erasure coding policy, without excess replicas
    Encoded,
    /// Every chunk is on the storage class that its policy names
    Placed,
}

impl TargetState {
    /// Describes the pending copies that this state waits for; `None` if there are none. The data
    /// of a file that was moved or cloned under another policy is copied in the background to match
    /// that policy.
    fn pending_copies(self, status: &ClusterStatus) -> Option<String> {
        let copies = &status.policy_copies;
        match self {
            Self::Healthy => None,
            // A rolling restart waits for this state after each node. A copy that only changes the
            // storage class must not hold it up.
            Self::Replicated if !copies.may_lack_redundancy() => None,
            Self::Replicated | Self::Encoded | Self::Placed => copies.describe_pending(),
        }
    }

    fn is_reached(self, status: &ClusterStatus) -> bool {
        match self {
            Self::Healthy => status.health.level == HealthLevel::Ok,
            _ if self.pending_copies(status).is_some() => false,
            Self::Replicated | Self::Encoded => status.health.replicated,
            Self::Placed => status.storage_classes.describe_pending().is_none(),
        }
    }

    /// Explains why the state is not reached.
    fn describe_pending(self, status: &ClusterStatus) -> String {
        if let Some(copies) = self.pending_copies(status) {
            return copies;
        }
        match self {
            Self::Healthy | Self::Replicated | Self::Encoded => status.describe_health(),
            Self::Placed => status
                .storage_classes
                .describe_pending()
                .unwrap_or_default(),
        }
    }
}

/// # Errors
/// The cluster did not reach the state, or did not respond, in time.
pub(crate) fn wait(context: &Context, args: &WaitArgs) -> Result<(), CliError> {
    let target = args.state;
    let timeout = args.timeout;
    if target == TargetState::Encoded {
        return wait_until_encoded(context, timeout);
    }
    let (last_status, failure) = context.with_client(async |dfs| {
        let deadline = Instant::now() + timeout.0;
        let mut last_status: Option<ClusterStatus> = None;
        let mut last_response = Instant::now();
        let mut last_note = None;
        let mut first = None;
        loop {
            let error = match timeout_at(deadline, dfs.admin().cluster_status()).await {
                Ok(Ok(wire)) => {
                    let status = complete_status(dfs, wire).await;
                    let first_response_at = *first.get_or_insert_with(Instant::now);
                    if target.is_reached(&status)
                        && (!status.has_replicating_chunks()
                            || first_response_at.elapsed() >= REPLICATION_WAIT_MAX)
                    {
                        return Ok((Some(status), None));
                    }
                    if !target.is_reached(&status)
                        && last_note
                            .is_none_or(|last_note: Instant| last_note.elapsed() >= NOTE_INTERVAL)
                    {
                        context
                            .out
                            .note(format!("waiting: {}", target.describe_pending(&status)));
                        last_note = Some(Instant::now());
                    }
                    last_status = Some(status);
                    last_response = Instant::now();
                    None
                }
                Ok(Err(failed)) => {
                    let failure = CliError::from(failed);
                    // Retrying does not fix a wrong address or a wrong cluster.
                    if failure.exit != ExitStatus::Unreachable {
                        return Err(failure);
                    }
                    Some(failure)
                }
                // The last status is outdated unless it was received only a moment ago.
                Err(_) => (last_status.is_some() && last_response.elapsed() >= UNREACHABLE_AFTER)
                    .then(|| CliError::unreachable("the metadata leader stopped responding")),
            };
            if Instant::now() + POLL_INTERVAL >= deadline {
                let failure =
                    error.unwrap_or_else(|| timeout_error(target, last_status.as_ref(), timeout));
                return Ok((last_status, Some(failure)));
            }
            sleep(POLL_INTERVAL).await;
        }
    })?;
    if let Some(status) = &last_status {
        // After a timeout, the error describes what is pending.
        let lines = if failure.is_none() {
            status.summary()
        } else {
            Vec::new()
        };
        context.out.print_change(status, &lines)?;
    }
    failure.map_or(Ok(()), Err)
}

fn wait_until_encoded(context: &Context, timeout: HumanDuration) -> Result<(), CliError> {
    let status = context.with_client(async |dfs| {
        let deadline = Instant::now() + timeout.0;
        let mut status = ErasureStatus::fetch(dfs, 0).await?;
        // Chunks that are written after this time are not waited for. Otherwise the wait would
        // never end on a busy cluster.
        let started_ns = status.now_ns;
        let mut next_note = Instant::now();
        while let Some(pending) = &status.pending
            && Instant::now() + POLL_INTERVAL < deadline
        {
            if Instant::now() >= next_note {
                context.out.note(format!("waiting: {pending}"));
                next_note = Instant::now() + NOTE_INTERVAL;
            }
            sleep(POLL_INTERVAL).await;
            match timeout_at(deadline, ErasureStatus::fetch(dfs, started_ns)).await {
                Ok(Ok(current)) => status = current,
                Ok(Err(error)) if error.exit != ExitStatus::Unreachable => return Err(error),
                Ok(Err(_)) | Err(_) => {}
            }
        }
        Ok(status)
    })?;
    context.out.print_change(&status, &status.lines())?;
    status.pending.map_or(Ok(()), |pending| {
        let message = format!("timed out after {timeout}; {pending}");
        Err(CliError::unhealthy(message))
    })
}

fn timeout_error(
    target: TargetState,
    last: Option<&ClusterStatus>,
    timeout: HumanDuration,
) -> CliError {
    match last {
        Some(status) if target.is_reached(status) => {
            CliError::unhealthy(format!("new chunks are still replicating after {timeout}"))
        }
        Some(status) => CliError::unhealthy(format!(
            "timed out after {timeout}; {}",
            target.describe_pending(status)
        )),
        None => CliError::unreachable(format!("no metadata leader responded within {timeout}")),
    }
}

#[cfg(test)]
mod tests {
    use dfs_admin_views::exit::ExitStatus;

    use super::*;

    #[test]
    fn timeout_is_unhealthy_only_if_leader_responded() {
        let timeout = HumanDuration(Duration::from_secs(1));
        assert_eq!(
            timeout_error(TargetState::Healthy, None, timeout).exit,
            ExitStatus::Unreachable
        );
        assert_eq!(
            timeout_error(
                TargetState::Healthy,
                Some(&ClusterStatus::without_leader(vec![], &[])),
                timeout
            )
            .exit,
            ExitStatus::Unhealthy
        );
    }
}
