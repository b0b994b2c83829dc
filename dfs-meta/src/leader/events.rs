//! Batches the leader's observations for the event log, and proposes them at most once per second.
//!
//! An event storm (a volume on which every chunk is corrupt, a repair of a million chunks) must not
//! flood the Raft log. Events of the same kind and subject are merged, progress is aggregated over
//! several seconds, and overflow is only counted. Events that a full cluster causes continuously
//! are limited to one per minute, so that they do not displace everything else. Unproposed events
//! are lost on failover, which is acceptable because they are only informational.

use std::{
    collections::HashMap,
    sync::Arc,
    time::{Duration, Instant},
};

use dfs_fsm::{Command, EventKind};
use dfs_proto::status::RpcError;
use dfs_types::ErrorCode;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::term::LeaderTerm;

/// Minimum interval between two log entries with events.
const ENTRY_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// Maximum number of distinct queued events. Further events are only counted.
const QUEUE_MAX: usize = 256;
/// Maximum number of queued events that clients have caused.
const CLIENT_EVENTS_MAX: usize = 8;
/// Aggregated progress is reported after this long without an update.
const PROGRESS_IDLE: Duration = Duration::from_secs(1);
/// Aggregated progress is reported at the latest this long after its first update.
const PROGRESS_SPAN: Duration = Duration::from_secs(10);
/// Minimum interval between two events of the same kind, for the kinds that `is_recurring` accepts.
const RECURRING_INTERVAL_MIN: Duration = Duration::from_secs(60);

#[derive(Debug)]
struct QueuedEvent {
    event: EventKind,
    /// When the first merged event arrived or, if later, when its kind's rate limit expires.
    first_at: Instant,
    last_at: Instant,
}

impl QueuedEvent {
    fn due(&self) -> Instant {
        match self.event {
            EventKind::RepairProgress { .. } | EventKind::RebalanceProgress { .. } => {
                (self.last_at + PROGRESS_IDLE).min(self.first_at + PROGRESS_SPAN)
            }
            _ => self.first_at,
        }
    }
}

/// Queues and merges events. The caller passes the time.
#[derive(Debug, Default)]
struct EventBatcher {
    queue: Vec<QueuedEvent>,
    dropped: u64,
    last_entry_at: Option<Instant>,
    /// When the rate limit of each recurring kind expires.
    rate_limited: HashMap<&'static str, Instant>,
}

impl EventBatcher {
    fn push(&mut self, event: EventKind, now: Instant) {
        // Clients must not fill the queue.
        let is_of_client = |event: &EventKind| matches!(event, EventKind::WriteBehindFailed { .. });
        if is_of_client(&event)
            && self
                .queue
                .iter()
                .filter(|queued| is_of_client(&queued.event))
                .count()
                >= CLIENT_EVENTS_MAX
        {
            self.dropped += 1;
            return;
        }
        let mut event = event;
        for earlier in self.queue.iter_mut().rev() {
            match earlier.event.merge(event) {
                Ok(()) => {
                    earlier.last_at = now;
                    return;
                }
                Err(unmerged) => event = unmerged,
            }
        }
        if self.queue.len() < QUEUE_MAX {
            let until = self
                .rate_limited
                .get(event.name())
                .filter(|_| is_recurring(&event));
            let first = until.map_or(now, |until| now.max(*until));
            self.queue.push(QueuedEvent {
                event,
                first_at: first,
                last_at: now,
            });
        } else {
            self.dropped += 1;
        }
    }

    /// When the next entry should be proposed.
    fn due(&self) -> Option<Instant> {
        let first = self.queue.iter().map(QueuedEvent::due).min()?;
        Some(
            self.last_entry_at
                .map_or(first, |last| first.max(last + ENTRY_INTERVAL_MIN)),
        )
    }

    /// Takes the events for the next entry: all queued ones, to preserve their order, except those
    /// that are rate-limited.
    fn take(&mut self, now: Instant) -> Vec<EventKind> {
        self.last_entry_at = Some(now);
        let (limited, due): (Vec<_>, Vec<_>) = self
            .queue
            .drain(..)
            .partition(|queued| queued.first_at > now);
        self.queue = limited;
        let mut batch: Vec<EventKind> = due.into_iter().map(|queued| queued.event).collect();
        let recurring = batch
            .iter()
            .filter(|event| is_recurring(event))
            .map(|event| (event.name(), now + RECURRING_INTERVAL_MIN));
        self.rate_limited.extend(recurring);
        let dropped = std::mem::take(&mut self.dropped);
        batch.extend((dropped > 0).then_some(EventKind::EventsDropped { events: dropped }));
        batch
    }
}

/// Returns whether a full cluster or a client can cause this event continuously.
fn is_recurring(event: &EventKind) -> bool {
    match event {
        EventKind::RepairFailed { reason, .. } => {
            reason.starts_with(&ErrorCode::NoSpace.to_string())
        }
        event => matches!(
            event,
            EventKind::TrashEvicted { .. }
                | EventKind::FilesExpired { .. }
                | EventKind::WriteBehindFailed { .. }
        ),
    }
}

/// Queues events and proposes them in batches. Effects of commands are recorded by the state
/// machine itself, not here.
pub(crate) struct EventRecorder {
    term: Arc<LeaderTerm>,
    batcher: Mutex<EventBatcher>,
    pushed: Notify,
}

impl EventRecorder {
    pub(super) fn new(term: &Arc<LeaderTerm>) -> Self {
        Self {
            term: Arc::clone(term),
            batcher: Mutex::default(),
            pushed: Notify::new(),
        }
    }

    /// Queues an event, which reaches the event log within about a second.
    pub(crate) fn record(&self, event: EventKind) {
        self.batcher.lock().push(event, Instant::now());
        self.pushed.notify_one();
    }

    /// Queues an event for a changed setting, unless the value is the same.
    pub(crate) fn record_setting_change(&self, name: &str, from: u64, to: u64) {
        if from != to {
            self.record(EventKind::SettingChanged {
                name: name.to_owned(),
                from: from.to_string(),
                to: to.to_string(),
            });
        }
    }

    /// Proposes the queued events now.
    pub(crate) async fn flush(&self) -> Result<(), RpcError> {
        let events = self.batcher.lock().take(Instant::now());
        if !events.is_empty() {
            let command = Command::RecordEvents(events.iter().collect());
            self.term.apply(command).await?;
        }
        Ok(())
    }

    /// Waits until the next batch is due, and proposes it.
    pub(super) async fn propose_when_due(&self) -> Result<(), RpcError> {
        loop {
            let due = self.batcher.lock().due();
            match due {
                Some(due) => tokio::select! {
                    biased;
                    () = tokio::time::sleep_until(due.into()) => return self.flush().await,
                    // A new event may move the deadline.
                    () = self.pushed.notified() => {}
                },
                None => self.pushed.notified().await,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use dfs_types::{ChunkId, NodeId};

    use super::*;

    fn corrupt_event(n: u16) -> EventKind {
        let chunk = ChunkId(std::array::from_fn(|at| n.to_be_bytes()[at % 2]));
        EventKind::ReplicaCorrupt {
            chunk,
            node: NodeId(1),
            reason: "test".into(),
            last: false,
        }
    }

    fn progress(live: u32, at_ns: i64) -> EventKind {
        EventKind::RepairProgress {
            live,
            chunks: 1,
            bytes: 4,
            from_ns: at_ns,
            to_ns: at_ns,
        }
    }

    #[test]
    fn first_event_is_immediate_and_storm_is_batched() {
        let t0 = Instant::now();
        let mut batcher = EventBatcher::default();
        assert_eq!(batcher.due(), None);
        batcher.push(corrupt_event(1), t0);
        assert_eq!(batcher.due(), Some(t0));
        assert_eq!(batcher.take(t0), [corrupt_event(1)]);
        for n in 0..600_u16 {
            batcher.push(corrupt_event(n), t0 + Duration::from_millis(5));
        }
        assert_eq!(batcher.due(), Some(t0 + ENTRY_INTERVAL_MIN));
        let batch = batcher.take(t0 + ENTRY_INTERVAL_MIN);
        assert_eq!(batch.len(), QUEUE_MAX + 1);
        assert_eq!(
            batch.last(),
            Some(&EventKind::EventsDropped {
                events: 600 - QUEUE_MAX as u64
            })
        );
        assert_eq!(batcher.due(), None);
    }

    #[test]
    fn recurring_events_are_limited_to_one_per_minute() {
        let t0 = Instant::now();
        let failed = |node, failures| EventKind::RepairFailed {
            chunk: ChunkId([1; ChunkId::LEN]),
            source: NodeId(node),
            target: NodeId(node + 1),
            reason: format!("{}: storage-{node} is full", ErrorCode::NoSpace),
            failures,
        };
        let mut batcher = EventBatcher::default();
        batcher.push(failed(1, 1), t0);
        assert_eq!(batcher.due(), Some(t0));
        assert_eq!(batcher.take(t0), [failed(1, 1)]);
        for second in 1..50 {
            batcher.push(failed(second, 1), t0 + Duration::from_secs(second.into()));
        }
        assert_eq!(batcher.due(), Some(t0 + RECURRING_INTERVAL_MIN));
        let t50 = t0 + Duration::from_secs(50);
        batcher.push(corrupt_event(1), t50);
        assert_eq!(
            (batcher.due(), batcher.take(t50)),
            (Some(t50), vec![corrupt_event(1)]),
            "other event kinds are not rate-limited"
        );
        assert_eq!(batcher.take(t0 + RECURRING_INTERVAL_MIN), [failed(1, 49)]);
        batcher.push(failed(1, 1), t0 + RECURRING_INTERVAL_MIN * 3);
        assert_eq!(
            batcher.due(),
            Some(t0 + RECURRING_INTERVAL_MIN * 3),
            "the rate limit has expired"
        );
    }

    #[test]
    fn progress_is_aggregated_until_idle_or_for_ten_seconds() {
        let t0 = Instant::now();
        let mut batcher = EventBatcher::default();
        batcher.push(progress(1, 0), t0);
        assert_eq!(batcher.due(), Some(t0 + PROGRESS_IDLE));
        for second in 1..100 {
            batcher.push(
                progress(1, second),
                t0 + Duration::from_millis(500) * u32::try_from(second).expect("small"),
            );
            batcher.push(
                progress(2, second),
                t0 + Duration::from_millis(500) * u32::try_from(second).expect("small"),
            );
        }
        assert_eq!(batcher.due(), Some(t0 + PROGRESS_SPAN));
        let events = batcher.take(t0 + PROGRESS_SPAN);
        assert_eq!(
            events,
            [
                EventKind::RepairProgress {
                    live: 1,
                    chunks: 100,
                    bytes: 400,
                    from_ns: 0,
                    to_ns: 99
                },
                EventKind::RepairProgress {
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
