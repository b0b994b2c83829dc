//! Quiesces the mount, so that a new server process can take it over with no request in progress.
//!
//! Requests pass a gate, except for lock waits and a few that never block, such as opendir. While
//! the gate is closed, new requests wait before they have any effect, and the kernel resends them
//! to the next server. If the takeover is abandoned, the gate reopens and the requests continue in
//! this server.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use tokio::{
    sync::{Notify, watch},
    time::timeout,
};

#[derive(Debug)]
pub(crate) struct QuiesceGate {
    active: AtomicUsize,
    idle: Notify,
    is_closed: watch::Sender<bool>,
}

/// Counts a request as active until dropped.
#[derive(Debug)]
pub(super) struct QuiesceGuard(Arc<QuiesceGate>);

impl Drop for QuiesceGuard {
    fn drop(&mut self) {
        if self.0.active.fetch_sub(1, Ordering::SeqCst) == 1 && *self.0.is_closed.borrow() {
            self.0.idle.notify_one();
        }
    }
}

impl Default for QuiesceGate {
    fn default() -> Self {
        Self {
            active: AtomicUsize::new(0),
            idle: Notify::new(),
            is_closed: watch::Sender::new(false),
        }
    }
}

impl QuiesceGate {
    /// Enters if the gate is open.
    pub(super) fn try_enter(self: &Arc<Self>) -> Option<QuiesceGuard> {
        // Increment before checking, so that a concurrent `close` waits for this request.
        self.active.fetch_add(1, Ordering::SeqCst);
        let guard = QuiesceGuard(Arc::clone(self));
        (!*self.is_closed.borrow()).then_some(guard)
    }

    /// Waits until the gate is open, and enters.
    pub(super) async fn enter(self: &Arc<Self>) -> QuiesceGuard {
        loop {
            if let Some(guard) = self.try_enter() {
                return guard;
            }
            // The sender lives in `self`, so this returns only when the gate opens.
            let _ = self
                .is_closed
                .subscribe()
                .wait_for(|is_closed| !is_closed)
                .await;
        }
    }

    /// Closes the gate and waits for active requests to finish. On timeout, reopens the gate and
    /// returns `false`.
    pub(crate) async fn close(&self, limit: Duration) -> bool {
        self.is_closed.send_replace(true);
        let drained = async {
            while self.active.load(Ordering::SeqCst) > 0 {
                self.idle.notified().await;
            }
        };
        let is_drained = timeout(limit, drained).await.is_ok();
        if !is_drained {
            self.open();
        }
        is_drained
    }

    pub(crate) fn open(&self) {
        self.is_closed.send_replace(false);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn closed_gate_drains_active_and_blocks_new_requests() {
        let gate = Arc::new(QuiesceGate::default());
        let guard = gate.enter().await;
        assert!(
            !gate.close(Duration::from_millis(10)).await,
            "a request is active"
        );
        let other = gate
            .try_enter()
            .expect("the gate reopens after the timeout");
        let closing = tokio::spawn({
            let gate = Arc::clone(&gate);
            async move { gate.close(Duration::from_secs(60)).await }
        });
        while gate.try_enter().is_some() {
            tokio::task::yield_now().await;
        }
        drop((guard, other));
        assert!(closing.await.expect("no panic"));
        let waiting = tokio::spawn({
            let gate = Arc::clone(&gate);
            async move { drop(gate.enter().await) }
        });
        tokio::task::yield_now().await;
        assert!(!waiting.is_finished());
        gate.open();
        waiting.await.expect("the request entered");
    }
}
