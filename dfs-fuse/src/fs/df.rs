//! statfs and getattr of the root, the two calls that `df` makes. Monitoring and login scripts run
//! `df`, so it must never hang: if the cluster does not respond promptly, both return the last
//! known values.

use std::time::{Duration, Instant};

use dfs_client::StatFs;
use dfs_common::Attr;
use parking_lot::Mutex;

use super::{
    Found, Fs,
    backend::Backend,
    error::Error,
    handover::{HandoverEntry, HandoverRecord, LastAttr},
};

/// RPC timeout.
const DEADLINE: Duration = if cfg!(test) {
    Duration::from_millis(100)
} else {
    Duration::from_secs(2)
};
/// RPC timeout after a recent timeout, because `df` makes several calls.
const DEADLINE_AWAY: Duration = Duration::from_millis(50);
/// How long a timeout counts as recent.
const AWAY_TIME: Duration = Duration::from_secs(10);

/// The last known values, each with its checkpoint entry.
#[derive(Default)]
pub(super) struct Df {
    pub(super) space: Mutex<(StatFs, HandoverEntry)>,
    pub(super) root: Mutex<(Option<Attr>, HandoverEntry)>,
    /// Time of the last timeout; `None` after a response.
    unanswered_at: Mutex<Option<Instant>>,
}

impl Df {
    /// Waits briefly for an RPC; `None` on timeout.
    async fn ask<T>(&self, question: impl Future<Output = T>) -> Option<T> {
        let is_away = self
            .unanswered_at
            .lock()
            .is_some_and(|at| at.elapsed() < AWAY_TIME);
        let patience = if is_away { DEADLINE_AWAY } else { DEADLINE };
        let answer = tokio::time::timeout(patience, question).await.ok();
        *self.unanswered_at.lock() = if answer.is_some() {
            None
        } else {
            Some(Instant::now())
        };
        answer
    }
}

impl<B: Backend> Fs<B> {
    pub(super) async fn getattr_root(&self) -> Result<Found, Error> {
        let mark = self.coherence.mark();
        let asked = self.backend.getattr(self.options.root);
        let known = self.df.root.lock().0.clone();
        let outcome = match known {
            None => asked.await,
            Some(known) => match self.df.ask(asked).await {
                Some(outcome) => outcome,
                None => {
                    return Ok(Found {
                        attr: known,
                        ttl: Duration::ZERO,
                    });
                }
            },
        };
        let attr = outcome?;
        self.know_root(&attr);
        Ok(self.found(mark, attr))
    }

    /// Caches the root's attributes for use while the cluster is unreachable.
    pub(super) fn know_root(&self, attr: &Attr) {
        let (known, recorded) = &mut *self.df.root.lock();
        if known.as_ref() != Some(attr) {
            let record = HandoverRecord::Root {
                ino: attr.ino,
                last: LastAttr::of(attr),
            };
            self.handover_log.keep(recorded, record);
            *known = Some(attr.clone());
        }
    }

    /// Primes the statfs cache. Call before a new mount is used, so that `df` works if the cluster
    /// becomes unreachable.
    pub(crate) async fn prepare_df(&self) {
        let _ = tokio::join!(self.getattr_root(), self.statfs());
    }

    /// Returns space and inode usage, or the last known values if the cluster does not respond
    /// promptly.
    pub(crate) async fn statfs(&self) -> StatFs {
        match self.df.ask(self.backend.statfs()).await {
            Some(Ok(space)) => {
                let (known, recorded) = &mut *self.df.space.lock();
                if *known != space {
                    self.handover_log
                        .keep(recorded, HandoverRecord::Space(space));
                    *known = space;
                }
                space
            }
            Some(Err(error)) => {
                tracing::debug!(%error, "statfs failed; returning cached values");
                self.df.space.lock().0
            }
            None => self.df.space.lock().0,
        }
    }
}
