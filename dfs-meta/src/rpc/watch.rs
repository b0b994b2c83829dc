//! Watching: tells a client which of the things that it caches were changed by others.

use std::time::Duration;

use bytes::Bytes;
use dfs_common::SessionId;
use dfs_proto::{status::RpcError, v1};
use tokio::time::{Instant, sleep_until};

use super::Service;
use crate::{
    fsm::Change,
    raft::{ChangeBatch, FeedPosition},
};

/// Most changes in one answer: less than 1 MiB of names.
const CHANGES_MAX: usize = 2048;
/// Longest wait for a change.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// Shortest wait for further changes after the first one. So a busy cluster sends each client at most fifty answers per
/// second, not one for every change.
const GATHER_TIME_MIN: Duration = Duration::from_millis(20);
/// Longest such wait. Clients ask for answers within 250 ms.
const GATHER_TIME_MAX: Duration = Duration::from_millis(200);
/// Most answers per second to all clients together, unless there are so many that [`GATHER_TIME_MAX`] applies. Fifty
/// clients get fifty each.
const ANSWERS_PER_S: u32 = 2500;

/// How long to wait for further changes after the first one if this many clients are watching.
fn gather_time(watchers: usize) -> Duration {
    let watchers = u32::try_from(watchers).unwrap_or(u32::MAX);
    (Duration::from_secs(1) * watchers / ANSWERS_PER_S).clamp(GATHER_TIME_MIN, GATHER_TIME_MAX)
}

impl Service {
    pub(super) async fn handle_watch(
        &self,
        request: v1::WatchRequest,
    ) -> Result<v1::WatchResponse, RpcError> {
        let session = SessionId(request.session_id);
        let position = FeedPosition {
            epoch: request.epoch,
            number: request.seq,
        };
        let begun = Instant::now();
        let deadline = begun + Duration::from_millis(request.wait_ms).min(WAIT_MAX);
        let mut newest = self.raft.newest_change();
        loop {
            newest.mark_unchanged();
            let as_of = begun.elapsed();
            let news = self
                .raft
                .read_linearizable(|_| self.raft.changes_since(position, session, CHANGES_MAX))
                .await?;
            if news.is_reset || !news.changes.is_empty() || Instant::now() >= deadline {
                return Ok(to_wire(news, as_of));
            }
            tokio::select! {
                // Not after the deadline: the client would drop what it has cached.
                _ = newest.changed() => {
                    sleep_until(deadline.min(Instant::now() + gather_time(self.raft.watchers()))).await;
                }
                // Read again, because only a leader may say that nothing has changed.
                () = sleep_until(deadline) => {}
            }
        }
    }
}

fn to_wire(news: ChangeBatch, as_of: Duration) -> v1::WatchResponse {
    let ChangeBatch {
        position,
        is_reset,
        changes,
        is_complete,
    } = news;
    let mut answer = v1::WatchResponse {
        epoch: position.epoch,
        seq: position.number,
        reset: is_reset,
        complete: is_complete,
        as_of_us: u64::try_from(as_of.as_micros()).unwrap_or(u64::MAX),
        ..v1::WatchResponse::default()
    };
    for change in changes {
        match change {
            Change::Inode(ino) => answer.inodes.push(ino.0),
            Change::Entry { parent, name } => {
                answer.entries.push(v1::ChangedEntry {
                    parent: parent.0,
                    name: Bytes::copy_from_slice(&name),
                });
            }
        }
    }
    answer
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_watchers_are_answered_less_often() {
        for (watchers, ms) in [
            (0, 20),
            (50, 20),
            (100, 40),
            (500, 200),
            (5000, 200),
            (usize::MAX, 200),
        ] {
            assert_eq!(
                gather_time(watchers),
                Duration::from_millis(ms),
                "{watchers} watchers"
            );
        }
    }
}
