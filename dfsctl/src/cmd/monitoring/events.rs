//! `events`: prints the event log of the cluster.
//!
//! JSON: an array of [`EventView`], oldest first; with `--follow`, one such object per line.

use std::{str::FromStr, time::Duration};

use clap::Args;
use dfs_admin_views::{
    connection::Connection,
    error::CliError,
    event::{EventSeverity, EventView},
    exit::ExitStatus,
    format::{escape, format_utc, parse_utc},
};
use dfs_proto::v1::{Event, ListEventsRequest};
use dfs_types::units::HumanDuration;

use crate::{context::Context, output::Output};

/// Maximum duration of one long poll.
const EVENT_WAIT_MAX: Duration = Duration::from_secs(5);
/// Delay before a retry if no leader responds.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of events in a response.
const PAGE: u32 = 1000;

/// `dfsctl events`.
#[derive(Args, Debug)]
pub struct EventsArgs {
    /// Keep printing new events until interrupted
    #[arg(short, long)]
    pub follow: bool,
    /// Only events since TIME: a duration (10m) or a UTC time (2026-01-31T12:34)
    #[arg(long, value_name = "TIME")]
    pub since: Option<PointInTime>,
    /// Only these kinds, for example node-state,repair-progress
    #[arg(long, value_name = "KIND", value_delimiter = ',')]
    pub kind: Vec<String>,
    /// Show the newest COUNT events, 0 for all [default: 100; all with --since]
    #[arg(short = 'n', long, value_name = "COUNT")]
    pub limit: Option<u32>,
}

/// A point in time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PointInTime {
    /// A duration before now.
    Ago(Duration),
    /// Nanoseconds since the Unix epoch.
    At(i64),
}

/// The value of `--since` or `--until` is neither a duration nor a valid time.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("expected a duration such as 10m, or a valid UTC time such as 2026-01-31T12:34")]
pub struct ParsePointInTimeError;

impl FromStr for PointInTime {
    type Err = ParsePointInTimeError;

    fn from_str(text: &str) -> Result<Self, ParsePointInTimeError> {
        if let Some(at) = parse_utc(text) {
            return Ok(Self::At(at));
        }
        let duration: HumanDuration = text.parse().map_err(|_| ParsePointInTimeError)?;
        Ok(Self::Ago(duration.0))
    }
}

pub(crate) fn run(context: &Context, args: &EventsArgs) -> Result<(), CliError> {
    let limit = args
        .limit
        .unwrap_or(if args.since.is_some() { 0 } else { 100 });
    context.with_client(async |dfs| {
        let since_ns = match args.since {
            None => 0,
            Some(PointInTime::At(at_ns)) => at_ns,
            Some(PointInTime::Ago(duration)) => dfs.before_now(duration).await?,
        };
        let request = |after, newest, limit| ListEventsRequest {
            after,
            limit,
            wait_ms: 0,
            kinds: args.kind.clone(),
            since_ns,
            newest,
        };
        let mut events = Vec::new();
        let mut next = 0;
        if limit == 0 || limit > PAGE {
            loop {
                let page = dfs.admin().send(request(next, false, PAGE)).await?;
                let is_last = page.events.len() < PAGE as usize;
                events.extend(page.events);
                next = page.next;
                if is_last {
                    break;
                }
            }
            if limit > 0 {
                events.drain(..events.len().saturating_sub(limit as usize));
            }
        } else {
            let page = dfs.admin().send(request(0, true, limit)).await?;
            events = page.events;
            next = page.next;
        }
        if args.follow {
            print_stream(context.out, &events)?;
            return follow(context.out, dfs, request(next, false, PAGE)).await;
        }
        let events: Vec<_> = events.iter().map(EventView::from).collect();
        let lines: Vec<_> = events.iter().map(format_event).collect();
        context.out.print(&events, &lines)
    })
}

async fn follow(
    out: Output,
    dfs: &Connection,
    mut request: ListEventsRequest,
) -> Result<(), CliError> {
    // The long poll must end before the RPC times out.
    let wait = EVENT_WAIT_MAX.min(dfs.options().rpc_timeout / 2);
    request.wait_ms = u64::try_from(wait.as_millis()).unwrap_or(1000);
    let mut is_disconnected = false;
    loop {
        let response = dfs.admin().send(request.clone()).await;
        match response.map_err(CliError::from) {
            Ok(page) => {
                if is_disconnected {
                    out.note("the metadata leader is responding again");
                    is_disconnected = false;
                }
                if page.oldest > request.after + 1 && request.after > 0 {
                    out.warn(format!(
                        "events {} to {} have expired",
                        request.after + 1,
                        page.oldest - 1
                    ));
                }
                request.after = page.next;
                print_stream(out, &page.events)?;
            }
            // Keep retrying: events matter most during an outage.
            Err(error) if error.exit == ExitStatus::Unreachable => {
                if !is_disconnected {
                    out.warn(format!("{error}; waiting for a leader"));
                    is_disconnected = true;
                }
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            Err(error) => return Err(error),
        }
    }
}

fn print_stream(out: Output, events: &[Event]) -> Result<(), CliError> {
    let mut events = events.iter().map(EventView::from);
    events.try_for_each(|event| out.print(&event, &[format_event(&event)]))
}

fn format_event(event: &EventView) -> String {
    let marker = match event.severity {
        EventSeverity::Info => ' ',
        EventSeverity::Warning => '-',
        EventSeverity::Error => '!',
    };
    let millis = event.time_ns.rem_euclid(1_000_000_000) / 1_000_000;
    let text = escape(&event.text);
    format!(
        "{:>5}  {}.{millis:03}  {marker} {:<18}  {text}",
        event.number,
        format_utc(event.time_ns),
        event.kind
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn since_accepts_duration_or_timestamp() {
        assert_eq!(
            "10m".parse(),
            Ok(PointInTime::Ago(Duration::from_secs(600)))
        );
        assert_eq!(
            "1970-01-01T00:01".parse(),
            Ok(PointInTime::At(60_000_000_000))
        );
        assert!("yesterday".parse::<PointInTime>().is_err());
        assert!("2026-02-31".parse::<PointInTime>().is_err());
    }
}
