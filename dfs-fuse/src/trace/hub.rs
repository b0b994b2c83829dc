//! Distributes trace events to the attached traces without ever waiting for one.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU64, Ordering},
};

use parking_lot::RwLock;
use tokio::sync::mpsc;

use super::event::TraceEvent;

/// Maximum number of concurrent traces of a mount.
pub(super) const TRACES_MAX: usize = 4;
/// Capacity of a trace's queue, in events of about 300 bytes.
const QUEUE_EVENTS: usize = 16_384;

struct TraceQueue {
    events: mpsc::Sender<Arc<TraceEvent>>,
    dropped: Arc<AtomicU64>,
}

/// The traces that are attached to a mount.
#[derive(Default)]
pub(crate) struct TraceHub {
    /// Whether `queues` is not empty. Requests read only this while there is no trace.
    is_active: AtomicBool,
    queues: RwLock<Vec<TraceQueue>>,
}

impl TraceHub {
    pub(crate) fn is_active(&self) -> bool {
        self.is_active.load(Ordering::Acquire)
    }

    /// Queues `event` for each trace, or counts it as dropped if the queue is full.
    pub(crate) fn publish(&self, event: Arc<TraceEvent>) {
        for queue in self.queues.read().iter() {
            if queue.events.try_send(Arc::clone(&event)).is_err() {
                queue.dropped.fetch_add(1, Ordering::Relaxed);
            }
        }
    }

    /// Attaches a trace, unless there are [`TRACES_MAX`] already.
    pub(super) fn subscribe(self: &Arc<Self>) -> Option<TraceSubscription> {
        let mut queues = self.queues.write();
        if queues.len() == TRACES_MAX {
            return None;
        }
        let (sender, events) = mpsc::channel(QUEUE_EVENTS);
        let dropped = Arc::<AtomicU64>::default();
        queues.push(TraceQueue {
            events: sender,
            dropped: Arc::clone(&dropped),
        });
        self.is_active.store(true, Ordering::Release);
        Some(TraceSubscription {
            hub: Arc::clone(self),
            events,
            dropped,
        })
    }

    fn remove(&self, dropped: &Arc<AtomicU64>) {
        let mut queues = self.queues.write();
        queues.retain(|queue| !Arc::ptr_eq(&queue.dropped, dropped));
        self.is_active.store(!queues.is_empty(), Ordering::Release);
    }
}

/// The receiving end of one trace. Dropping it detaches the trace.
pub(super) struct TraceSubscription {
    hub: Arc<TraceHub>,
    events: mpsc::Receiver<Arc<TraceEvent>>,
    dropped: Arc<AtomicU64>,
}

impl TraceSubscription {
    /// Waits for events and returns up to `limit`. Returns none once the trace is detached and its
    /// queue is empty. Cancel safe.
    pub(super) async fn receive(&mut self, limit: usize) -> Vec<Arc<TraceEvent>> {
        let mut batch = Vec::new();
        self.events.recv_many(&mut batch, limit).await;
        batch
    }

    /// Returns the number of events that were dropped since the last call.
    pub(super) fn take_dropped(&self) -> u64 {
        self.dropped.swap(0, Ordering::Relaxed)
    }

    /// Stops queueing events. Those already queued can still be received.
    pub(super) fn detach(&self) {
        self.hub.remove(&self.dropped);
    }
}

impl Drop for TraceSubscription {
    fn drop(&mut self) {
        self.detach();
    }
}

#[cfg(test)]
mod tests {
    use dfs_types::InodeId;

    use super::*;

    #[tokio::test]
    async fn full_queue_drops_and_counts_events() {
        let hub = Arc::<TraceHub>::default();
        let mut subscription = hub.subscribe().expect("the first trace");
        let event = Arc::new(TraceEvent::begin("read", InodeId::ROOT, 0));
        for _ in 0..QUEUE_EVENTS + 7 {
            hub.publish(Arc::clone(&event));
        }
        subscription.detach();
        assert_eq!(subscription.take_dropped(), 7);
        assert_eq!(subscription.receive(usize::MAX).await.len(), QUEUE_EVENTS);
        assert!(subscription.receive(1).await.is_empty());
    }

    #[test]
    fn hub_is_active_only_while_a_trace_is_attached() {
        let hub = Arc::<TraceHub>::default();
        assert!(!hub.is_active());
        let mut traces: Vec<_> = (0..=TRACES_MAX).filter_map(|_| hub.subscribe()).collect();
        assert_eq!(traces.len(), TRACES_MAX);
        traces.truncate(1);
        assert!(hub.is_active());
        traces.clear();
        assert!(!hub.is_active());
    }
}
