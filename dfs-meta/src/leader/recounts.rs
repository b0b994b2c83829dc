//! Drives the recount of copies on nodes that died, returned or were removed: see `fsm::recount`.

use tokio_util::sync::CancellationToken;

use super::Controller;
use crate::fsm::{Command, MetaState};

impl Controller {
    /// Proposes recounts until `cancel`, while this node leads and there are any.
    pub(super) async fn propose_recounts(&self, cancel: &CancellationToken) {
        let mut leadership = self.inner.leadership.clone();
        // Everything that starts a recount is also an event.
        let mut newest_event = self.inner.raft.newest_event();
        loop {
            newest_event.mark_unchanged();
            let is_leader = leadership.borrow_and_update().is_leader;
            if !is_leader || !self.inner.raft.read_local(MetaState::is_reclassifying) {
                let changed = tokio::select! {
                    () = cancel.cancelled() => return,
                    changed = leadership.changed() => changed,
                    changed = newest_event.changed() => changed,
                };
                match changed {
                    Ok(()) => continue,
                    // The consensus group has stopped.
                    Err(_) => return,
                }
            }
            tokio::select! {
                () = cancel.cancelled() => return,
                () = self.recount() => {}
            }
        }
    }

    /// Other changes are applied between two of these commands.
    async fn recount(&self) {
        if let Err(error) = self.apply(Command::Reclassify).await {
            tracing::debug!(%error, "copies are not recounted now");
            // A leader that is overloaded refuses at once, and no event tells when it has time again.
            tokio::time::sleep(self.settings().tick).await;
        } else if !self.inner.raft.read_local(MetaState::is_reclassifying) {
            // More chunks that need copies may be known now.
            self.inner.finished.notify_one();
        }
    }
}
