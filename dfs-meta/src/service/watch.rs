//! `Watch`: long polling for cache invalidations.

use std::time::Duration;

use bytes::Bytes;
use dfs_common::{ErrorCode, SessionId};
use dfs_fsm::{AccessChecker, Invalidation, MetaState};
use dfs_proto::{status::RpcError, v1};
use dfs_rpc::security::Caller;
use tokio::time::{Instant, sleep_until};

use super::{MetaService, access, read_budget};
use crate::change_feed::{ChangeBatch, FeedPosition};

/// Maximum number of changes per response, which keeps it below 1 MiB.
const CHANGES_MAX: usize = 2048;
/// Maximum duration of a long poll.
const WAIT_MAX: Duration = Duration::from_secs(30);
/// Minimum batching delay after the first change. Limits a client to 50 responses per second.
const BATCH_DELAY_MIN: Duration = Duration::from_millis(20);
/// Maximum batching delay. Active clients request a response within 250 ms.
const BATCH_DELAY_MAX: Duration = Duration::from_millis(200);
/// Target rate of responses to all clients together. It is exceeded once [`BATCH_DELAY_MAX`]
/// applies.
const RESPONSES_PER_S: u32 = 2500;

/// Returns the batching delay for this number of watching clients.
fn batch_delay(watchers: usize) -> Duration {
    let watchers = u32::try_from(watchers).unwrap_or(u32::MAX);
    (Duration::from_secs(1) * watchers / RESPONSES_PER_S).clamp(BATCH_DELAY_MIN, BATCH_DELAY_MAX)
}

pub(super) async fn handle_watch(
    service: &MetaService,
    caller: &Caller,
    request: v1::WatchRequest,
) -> Result<v1::WatchResponse, RpcError> {
    let started = Instant::now();
    let mut leadership = service.raft.leadership();
    let session = SessionId(request.session_id);
    // The epoch on the wire changes with every leadership term, even on the same node. The reset
    // tells a client to report its name reservations to the new leader. A client that uses follower
    // reads has none.
    let incarnation = match service.read_bound {
        Some(_) => 0,
        None => service.controller.leader().await?.incarnation(),
    };
    let mut position = FeedPosition {
        epoch: request.epoch ^ incarnation,
        number: request.seq,
    };
    let mut deadline = started + Duration::from_millis(request.wait_ms).min(WAIT_MAX);
    let mut newest = service.raft.changes().newest();
    loop {
        newest.mark_unchanged();
        let as_of = started.elapsed();
        let batch = service
            .read_state(|state| read_changes(service, state, caller, session, position))
            .await?;
        // The feed may be ahead of the state that was read with it. In that state, an inode that
        // was just created would appear to be hidden from the caller.
        let batch = retain_visible(service, caller, batch).await?;
        if batch.is_reset || !batch.changes.is_empty() || Instant::now() >= deadline {
            return Ok(to_wire(batch, incarnation, as_of));
        }
        // Skips the session's own changes, and those that the caller may not see.
        position = batch.position;
        if !batch.is_complete {
            tokio::task::yield_now().await;
            continue;
        }
        tokio::select! {
            // Never past the deadline, or the client's cache lease would expire.
            _ = newest.changed() => {
                let delay = batch_delay(service.raft.changes().watcher_count());
                sleep_until(deadline.min(Instant::now() + delay)).await;
            }
            // Read again: only a current leader may assert that nothing has changed.
            () = sleep_until(deadline) => {}
            // A new leader waits for the client's reservations, so the client must find it soon.
            _ = leadership.changed() => deadline = Instant::now(),
        }
    }
}

/// Returns the changes after `position`, except for those of the caller's own session.
fn read_changes(
    service: &MetaService,
    state: &MetaState,
    caller: &Caller,
    session: SessionId,
    position: FeedPosition,
) -> ChangeBatch {
    // Omitting the changes of another credential's session would reveal who made them.
    let is_own = state
        .session(session)
        .is_some_and(|record| access::owns(caller, record));
    let omitted = if is_own { session } else { SessionId(0) };
    service.raft.changes().since(position, omitted, CHANGES_MAX)
}

/// Removes the changes that the caller may not see. If that exceeds the work budget, which the
/// files of other clients can cause, the caller must reset its caches instead.
async fn retain_visible(
    service: &MetaService,
    caller: &Caller,
    batch: ChangeBatch,
) -> Result<ChangeBatch, RpcError> {
    if batch.changes.is_empty() || caller.credential().scope.is_unrestricted() {
        return Ok(batch);
    }
    let filter = |state: &MetaState| {
        AccessChecker::new(state, caller.credential()).filter_changes(batch.changes.clone())
    };
    let visible = match read_budget::read(service, caller, filter).await {
        Err(error) if error.code == ErrorCode::TooLarge => None,
        result => result?,
    };
    Ok(ChangeBatch {
        is_reset: batch.is_reset || visible.is_none(),
        changes: visible.unwrap_or_default(),
        ..batch
    })
}

fn to_wire(batch: ChangeBatch, incarnation: u64, as_of: Duration) -> v1::WatchResponse {
    let ChangeBatch {
        position,
        is_reset,
        changes,
        is_complete,
    } = batch;
    let mut response = v1::WatchResponse {
        epoch: position.epoch ^ incarnation,
        seq: position.number,
        reset: is_reset,
        complete: is_complete,
        as_of_us: u64::try_from(as_of.as_micros()).unwrap_or(u64::MAX),
        ..v1::WatchResponse::default()
    };
    for change in changes {
        match change {
            Invalidation::Inode(ino) => response.inodes.push(ino.0),
            Invalidation::Entry { parent, name, .. } => {
                response.entries.push(v1::ChangedEntry {
                    parent: parent.0,
                    name: Bytes::copy_from_slice(&name),
                });
            }
        }
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_delay_grows_with_watchers() {
        for (watchers, ms) in [
            (0, 20),
            (50, 20),
            (100, 40),
            (500, 200),
            (5000, 200),
            (usize::MAX, 200),
        ] {
            assert_eq!(
                batch_delay(watchers),
                Duration::from_millis(ms),
                "{watchers} watchers"
            );
        }
    }
}
