//! What `df` calls: statfs, and stat on the root before it. `df` must never hang, since monitoring and even login scripts
//! run it. So if the cluster does not answer soon, both return the last known values.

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

/// Time limit of a question to the cluster.
const DEADLINE: Duration = if cfg!(test) {
    Duration::from_millis(100)
} else {
    Duration::from_secs(2)
};
/// Time limit if the cluster did not answer recently, because `df` asks several times.
const DEADLINE_AWAY: Duration = Duration::from_millis(50);
/// How long a question without an answer counts as recent.
const AWAY_TIME: Duration = Duration::from_secs(10);

/// The last known values, each with its record for the next process.
#[derive(Default)]
pub(super) struct Df {
    pub(super) space: Mutex<(StatFs, HandoverEntry)>,
    pub(super) root: Mutex<(Option<Attr>, HandoverEntry)>,
    /// Time of the last question that was not answered; `None` after an answer.
    unanswered_at: Mutex<Option<Instant>>,
}

impl Df {
    /// Waits for an answer of the cluster, but only for a short time.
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

    /// Keeps the attributes of the root for the time when the cluster does not answer.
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

    /// To be called before a new mount is used. Otherwise, if the cluster then goes away, there would be no last known
    /// values for `df`.
    pub(crate) async fn prepare_df(&self) {
        let _ = tokio::join!(self.getattr_root(), self.statfs());
    }

    /// Space and number of inodes. If the cluster does not answer soon, the last known values.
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
                tracing::debug!(%error, "statfs answers from memory");
                self.df.space.lock().0
            }
            None => self.df.space.lock().0,
        }
    }
}
