//! `ListEvents`: pages through the event log, with optional long polling.

use std::time::Duration;

use dfs_fsm::{Event, EventKind, MetaState};
use dfs_proto::{status::RpcError, v1};
use dfs_rpc::security::Caller;

use crate::service::{MetaService, invalid};

/// Maximum number of events per response, which keeps it below 1 MiB.
const PAGE_MAX: usize = 1000;
/// Maximum duration of a long poll. Must be shorter than every client's timeout.
const WAIT_MAX: Duration = Duration::from_secs(5);

pub(crate) async fn handle_list_events(
    service: &MetaService,
    _caller: &Caller,
    request: v1::ListEventsRequest,
) -> Result<v1::ListEventsResponse, RpcError> {
    if let Some(unknown) = request
        .kinds
        .iter()
        .find(|kind| !EventKind::NAMES.contains(&kind.as_str()))
    {
        return Err(invalid(format!(
            "unknown event kind {unknown:?}; valid kinds: {}",
            EventKind::NAMES.join(", ")
        )));
    }
    let mut newest = service.raft.newest_event();
    let mut leadership = service.raft.leadership();
    let deadline =
        tokio::time::Instant::now() + Duration::from_millis(request.wait_ms).min(WAIT_MAX);
    leadership.mark_unchanged();
    loop {
        newest.mark_unchanged();
        let page = service
            .raft
            .read_linearizable(|state| page(state, &request))
            .await?;
        let should_respond = request.wait_ms == 0 || !page.events.is_empty();
        if should_respond {
            return Ok(page);
        }
        tokio::select! {
            changed = newest.changed() => if changed.is_err() { return Ok(page) },
            // Read again, so that a deposed leader redirects the client.
            _ = leadership.changed() => {}
            () = tokio::time::sleep_until(deadline) => return Ok(page),
        }
    }
}

fn page(state: &MetaState, request: &v1::ListEventsRequest) -> v1::ListEventsResponse {
    let limit = match request.limit as usize {
        0 => PAGE_MAX,
        limit => limit.min(PAGE_MAX),
    };
    // A cursor from before a metadata restore may be beyond the end of the event log. Clamp it, or
    // it would hide new events.
    let after = request.after.min(state.cluster().events().last_seq());
    let matches_filter = |event: &&Event| {
        event.at_ns >= request.since_ns
            && (request.kinds.is_empty()
                || request.kinds.iter().any(|kind| kind == event.kind.name()))
    };
    let matching = state.cluster().events().after(after).filter(matches_filter);
    let events: Vec<v1::Event> = if request.newest {
        let mut all: Vec<&Event> = matching.collect();
        all.drain(..all.len().saturating_sub(limit));
        all.into_iter()
            .map(|event| state.cluster().describe_event(event))
            .collect()
    } else {
        matching
            .take(limit)
            .map(|event| state.cluster().describe_event(event))
            .collect()
    };
    let is_full = !request.newest && events.len() == limit;
    let next = events
        .last()
        .filter(|_| is_full)
        .map_or(state.cluster().events().last_seq(), |event| event.seq);
    v1::ListEventsResponse {
        events,
        next,
        oldest: state.cluster().events().first_seq(),
        newest: state.cluster().events().last_seq(),
    }
}
