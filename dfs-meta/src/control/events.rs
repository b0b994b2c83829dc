//! Collects what the leader observes for the event log, and proposes it at most once a second.
//!
//! A storm of events (a disk on which every chunk is bad, a repair of a million chunks) must not flood the Raft log. So
//! facts of one kind about the same thing are added up, progress is reported for periods of several seconds, and facts
//! that do not fit are only counted. What a full cluster causes again and again for days is reported once a minute, so
//! that it does not push everything else out of the event log. Facts that are not proposed yet are lost with the
//! leadership. That is acceptable, because they are only meant for people and nothing depends on them.

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

use dfs_common::ErrorCode;
use dfs_proto::status::RpcError;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::Handle;
use crate::fsm::{Command, Fact};

/// Shortest time between two log entries with events.
const ENTRY_GAP: Duration = Duration::from_secs(1);
/// Most different facts that wait for the next entry. Any others are only counted.
const WAITING_MAX: usize = 256;
/// Progress is reported after this long without an addition,
const PROGRESS_IDLE: Duration = Duration::from_secs(1);
/// or this long after its beginning.
const PROGRESS_SPAN: Duration = Duration::from_secs(10);
/// Shortest time between two reports of what happens again and again.
const REPEAT_GAP: Duration = Duration::from_secs(60);

#[derive(Debug)]
struct Waiting {
    fact: Fact,
    /// When the first of these facts came in or, if that is later, when its kind may be reported again.
    first: Instant,
    last: Instant,
}

impl Waiting {
    fn due(&self) -> Instant {
        match self.fact {
            Fact::RepairProgress { .. } | Fact::RebalanceProgress { .. } => {
                (self.last + PROGRESS_IDLE).min(self.first + PROGRESS_SPAN)
            }
            _ => self.first,
        }
    }
}

/// Collects facts until they are proposed. Pure: the clock comes in with each call.
#[derive(Debug, Default)]
struct Gatherer {
    waiting: Vec<Waiting>,
    dropped: u64,
    last_entry: Option<Instant>,
    /// When these kinds may be reported again.
    held: HashMap<&'static str, Instant>,
}

impl Gatherer {
    fn push(&mut self, fact: Fact, now: Instant) {
        let mut fact = fact;
        for earlier in self.waiting.iter_mut().rev() {
            match earlier.fact.absorb(fact) {
                Ok(()) => {
                    earlier.last = now;
                    return;
                }
                Err(itself) => fact = itself,
            }
        }
        if self.waiting.len() < WAITING_MAX {
            let until = self.held.get(fact.kind()).filter(|_| is_repeated(&fact));
            let first = until.map_or(now, |until| now.max(*until));
            self.waiting.push(Waiting {
                fact,
                first,
                last: now,
            });
        } else {
            self.dropped += 1;
        }
    }

    /// When the next entry should be proposed.
    fn due(&self) -> Option<Instant> {
        let first = self.waiting.iter().map(Waiting::due).min()?;
        Some(
            self.last_entry
                .map_or(first, |last| first.max(last + ENTRY_GAP)),
        )
    }

    /// The facts of the next entry: all that are waiting, so that their order is kept, except those of a kind that was
    /// reported a moment ago.
    fn take(&mut self, now: Instant) -> Vec<Fact> {
        self.last_entry = Some(now);
        let (held, due): (Vec<_>, Vec<_>) = self
            .waiting
            .drain(..)
            .partition(|waiting| waiting.first > now);
        self.waiting = held;
        let mut facts: Vec<Fact> = due.into_iter().map(|waiting| waiting.fact).collect();
        let repeated = facts
            .iter()
            .filter(|fact| is_repeated(fact))
            .map(|fact| (fact.kind(), now + REPEAT_GAP));
        self.held.extend(repeated);
        let dropped = std::mem::take(&mut self.dropped);
        facts.extend((dropped > 0).then_some(Fact::EventsDropped { events: dropped }));
        facts
    }
}

/// Whether a full cluster causes this all the time.
fn is_repeated(fact: &Fact) -> bool {
    match fact {
        Fact::RepairFailed { reason, .. } => reason.starts_with(&ErrorCode::NoSpace.to_string()),
        fact => matches!(fact, Fact::TrashFreedEarly { .. }),
    }
}

/// The gatherer, and a signal for new facts.
#[derive(Debug, Default)]
pub(super) struct Recorder {
    gatherer: Mutex<Gatherer>,
    pushed: Notify,
}

impl Recorder {
    fn with<R>(&self, f: impl FnOnce(&mut Gatherer) -> R) -> R {
        f(&mut self.gatherer.lock())
    }

    /// Drops all waiting facts, because this node no longer leads.
    pub(super) fn forget(&self) {
        self.with(|gatherer| *gatherer = Gatherer::default());
    }
}

impl Handle {
    /// Adds something that this leader observed to the event log, within about a second. Never fails and never waits.
    /// Does nothing on a node that does not lead. The effects of commands are recorded by the state machine itself, not
    /// here.
    pub fn record_event(&self, fact: Fact) {
        if self.inner.leadership.borrow().is_leader {
            self.inner
                .recorder
                .with(|gatherer| gatherer.push(fact, Instant::now()));
            self.inner.recorder.pushed.notify_one();
        }
    }

    /// Adds a changed setting to the event log, unless the value is the same.
    pub fn setting_changed(&self, name: &str, from: u64, to: u64) {
        if from != to {
            self.record_event(Fact::SettingChanged {
                name: name.to_owned(),
                from: from.to_string(),
                to: to.to_string(),
            });
        }
    }

    /// Proposes everything that was recorded so far at once.
    ///
    /// # Errors
    /// The errors of [`crate::raft::Handle::propose`].
    pub async fn enter_events(&self) -> Result<(), RpcError> {
        let facts = self
            .inner
            .recorder
            .with(|gatherer| gatherer.take(Instant::now()));
        if !facts.is_empty() {
            self.apply(Command::RecordEvents { facts }).await?;
        }
        Ok(())
    }

    /// Proposes recorded events until `cancel`.
    pub(super) async fn propose_events(&self, cancel: &CancellationToken) {
        loop {
            let due = self.inner.recorder.with(|gatherer| gatherer.due());
            let alarm = async {
                match due {
                    Some(due) => tokio::time::sleep_until(due.into()).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                () = cancel.cancelled() => return,
                () = self.inner.recorder.pushed.notified() => continue,
                () = alarm => {}
            }
            let facts = self
                .inner
                .recorder
                .with(|gatherer| gatherer.take(Instant::now()));
            if let Err(error) = self.apply(Command::RecordEvents { facts }).await {
                tracing::info!(%error, "events were not recorded");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use dfs_common::{ChunkId, NodeId};

    use super::*;

    fn bad(n: u16) -> Fact {
        let chunk = ChunkId(std::array::from_fn(|at| n.to_be_bytes()[at % 2]));
        Fact::CopyCorrupt {
            chunk,
            node: NodeId(1),
            reason: "test".into(),
            last: false,
        }
    }

    fn progress(live: u32, at_ns: i64) -> Fact {
        Fact::RepairProgress {
            live,
            chunks: 1,
            bytes: 4,
            from_ns: at_ns,
            to_ns: at_ns,
        }
    }

    #[test]
    fn the_first_goes_at_once_and_a_storm_once_a_second() {
        let t0 = Instant::now();
        let mut gatherer = Gatherer::default();
        assert_eq!(gatherer.due(), None);
        gatherer.push(bad(1), t0);
        assert_eq!(gatherer.due(), Some(t0));
        assert_eq!(gatherer.take(t0), [bad(1)]);
        for n in 0..600_u16 {
            gatherer.push(bad(n), t0 + Duration::from_millis(5));
        }
        assert_eq!(gatherer.due(), Some(t0 + ENTRY_GAP));
        let facts = gatherer.take(t0 + ENTRY_GAP);
        assert_eq!(facts.len(), WAITING_MAX + 1);
        assert_eq!(
            facts.last(),
            Some(&Fact::EventsDropped {
                events: 600 - WAITING_MAX as u64
            })
        );
        assert_eq!(gatherer.due(), None);
    }

    #[test]
    fn what_a_full_cluster_causes_is_told_at_once_and_then_once_a_minute() {
        let t0 = Instant::now();
        let failed = |node, failures| Fact::RepairFailed {
            chunk: ChunkId([1; 32]),
            source: NodeId(node),
            target: NodeId(node + 1),
            reason: format!("{}: storage-{node} is full", ErrorCode::NoSpace),
            failures,
        };
        let mut gatherer = Gatherer::default();
        gatherer.push(failed(1, 1), t0);
        assert_eq!(gatherer.due(), Some(t0));
        assert_eq!(gatherer.take(t0), [failed(1, 1)]);
        for second in 1..50 {
            gatherer.push(failed(second, 1), t0 + Duration::from_secs(second.into()));
        }
        assert_eq!(gatherer.due(), Some(t0 + REPEAT_GAP));
        let t50 = t0 + Duration::from_secs(50);
        gatherer.push(bad(1), t50);
        assert_eq!(
            (gatherer.due(), gatherer.take(t50)),
            (Some(t50), vec![bad(1)]),
            "others do not wait"
        );
        assert_eq!(gatherer.take(t0 + REPEAT_GAP), [failed(1, 49)]);
        gatherer.push(failed(1, 1), t0 + REPEAT_GAP * 3);
        assert_eq!(
            gatherer.due(),
            Some(t0 + REPEAT_GAP * 3),
            "it was quiet for a minute"
        );
    }

    #[test]
    fn progress_is_gathered_until_it_pauses_or_for_ten_seconds() {
        let t0 = Instant::now();
        let mut gatherer = Gatherer::default();
        gatherer.push(progress(1, 0), t0);
        assert_eq!(gatherer.due(), Some(t0 + PROGRESS_IDLE));
        for second in 1..100 {
            gatherer.push(
                progress(1, second),
                t0 + Duration::from_millis(500) * u32::try_from(second).expect("small"),
            );
            gatherer.push(
                progress(2, second),
                t0 + Duration::from_millis(500) * u32::try_from(second).expect("small"),
            );
        }
        assert_eq!(gatherer.due(), Some(t0 + PROGRESS_SPAN));
        let facts = gatherer.take(t0 + PROGRESS_SPAN);
        assert_eq!(
            facts,
            [
                Fact::RepairProgress {
                    live: 1,
                    chunks: 100,
                    bytes: 400,
                    from_ns: 0,
                    to_ns: 99
                },
                Fact::RepairProgress {
                    live: 2,
                    chunks: 99,
                    bytes: 396,
                    from_ns: 1,
                    to_ns: 99
                },
            ]
        );
    }
}
