//! The session: opened once, renewed six times per lease, and replaced when the cluster has ended it.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use dfs_common::{ClusterId, ErrorCode, FileId, SessionId, clock::boot_now_ns};
use dfs_proto::{convert, v1};
use futures::future::BoxFuture;
use parking_lot::RwLock;
use rand::Rng as _;
use tokio::{
    sync::{Notify, watch},
    time::Instant,
};

use super::{
    Cluster, metadata,
    pins::{Pin, Pins},
    seqs::Seqs,
};
use crate::{Error, Settings, handover::SavedLocks, locks::HeldLocks};

/// Renewals per lease: five in a row may fail before the session ends.
const RENEWALS_PER_LEASE: u32 = 6;
/// Longest time that [`Cluster::close_session`] may take. If the call fails, the session ends with its lease.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// One session. A writer stays in the session in which it was opened.
#[derive(Debug)]
pub(crate) struct Session {
    pub(crate) id: SessionId,
    pub(crate) seqs: Arc<Seqs>,
    lost: AtomicBool,
    /// The cluster does not end the session before this time, on the clock of [`boot_now_ns`].
    leased_until_ns: AtomicU64,
}

impl Session {
    fn new(id: SessionId, seqs: Seqs) -> Self {
        Self {
            id,
            seqs: Arc::new(seqs),
            lost: AtomicBool::new(false),
            leased_until_ns: AtomicU64::new(0),
        }
    }

    /// Notes that the cluster has granted `lease` to a request made at `asked_ns`.
    fn leased(&self, asked_ns: u64, lease: Duration) {
        let lease_ns = u64::try_from(lease.as_nanos()).unwrap_or(u64::MAX);
        self.leased_until_ns
            .fetch_max(asked_ns.saturating_add(lease_ns), Ordering::AcqRel);
    }

    /// Whether the lease is over, so that the cluster may have ended the session without this client knowing it: the
    /// machine slept, or the network was cut.
    pub(crate) fn is_overdue(&self) -> bool {
        boot_now_ns() >= self.leased_until_ns.load(Ordering::Acquire)
    }

    /// Whether the cluster has ended it.
    pub(crate) fn is_lost(&self) -> bool {
        self.lost.load(Ordering::Acquire)
    }

    pub(crate) fn mark_lost(&self) {
        self.lost.store(true, Ordering::Release);
    }
}

/// Facts about the cluster that every opened session confirms.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Known {
    pub(crate) cluster_id: ClusterId,
    pub(crate) settings: Settings,
}

#[derive(Debug, Default)]
pub(crate) struct Sessions {
    current: RwLock<Option<Arc<Session>>>,
    known: RwLock<Option<Known>>,
    opening: tokio::sync::Mutex<()>,
    renewing: AtomicBool,
    /// Ends the pause before the next renewal.
    pub(crate) hurry: Notify,
    /// Number of renewals that have ended, with or without success.
    renewals: watch::Sender<u64>,
    pub(crate) pins: Arc<Pins>,
    pub(crate) locks: HeldLocks,
}

impl Sessions {
    /// No session yet, but the locks that the previous process had in it.
    pub(crate) fn with_locks(saved: SavedLocks) -> Self {
        Self {
            locks: HeldLocks::with(saved),
            ..Self::default()
        }
    }

    pub(crate) fn known(&self) -> Option<Known> {
        *self.known.read()
    }

    pub(crate) fn live(&self) -> Option<Arc<Session>> {
        self.current
            .read()
            .clone()
            .filter(|session| !session.is_lost())
    }

    pub(crate) fn pin(&self, file_id: FileId) -> Pin {
        self.pins.pin(file_id)
    }
}

impl Cluster {
    /// The current session; opens one if there is none.
    pub(crate) async fn session(self: &Arc<Self>) -> Result<Arc<Session>, Error> {
        if let Some(session) = self.sessions.live() {
            return Ok(session);
        }
        self.session_slow().await
    }

    // Boxed, because opening a session starts the renewal, which opens sessions itself: the type would be infinite.
    fn session_slow(self: &Arc<Self>) -> BoxFuture<'_, Result<Arc<Session>, Error>> {
        Box::pin(async move {
            // Callers queue here while the cluster is away. None waits longer than one deadline, because its program
            // has an answer by then.
            let turn =
                tokio::time::timeout(self.options.deadline, self.sessions.opening.lock()).await;
            let _guard = turn.map_err(|_| {
                Error::new(ErrorCode::TimedOut, "no session could be opened in time")
            })?;
            match self.sessions.live() {
                Some(session) => Ok(session),
                None => self.open_session().await,
            }
        })
    }

    fn start_renewal(self: &Arc<Self>, lease: Duration) {
        if !self.sessions.renewing.swap(true, Ordering::AcqRel) {
            let cluster = self.clone();
            let renewal: BoxFuture<'static, ()> = Box::pin(cluster.renew_for_ever(lease));
            self.tasks.spawn(renewal);
        }
    }

    async fn open_session(self: &Arc<Self>) -> Result<Arc<Session>, Error> {
        let client_id = self.ledger.client_id();
        let request = v1::OpenSessionRequest {
            client_id: convert::id_bytes(client_id.as_bytes()),
            description: self.options.description.clone(),
            pins: vec![],
        };
        let open = || "opening a session".to_owned();
        let asked_ns = boot_now_ns();
        // What was pinned in a lost session could be deleted before the first renewal of this one.
        let method = |c, mut q: v1::OpenSessionRequest| {
            q.pins = file_ids(&self.sessions.pins.difference(true).pins);
            async move { metadata(c).open_session(q).await }
        };
        let answer = self.call(&open, request, method).await?;
        self.endpoints.learn(&answer.meta_addresses);
        self.clock.learn(asked_ns, answer.now_ns);
        let settings = answer.settings.unwrap_or_default();
        let known = Known {
            cluster_id: convert::cluster_id(&answer.cluster_id)?,
            settings: Settings {
                chunk_size: settings.chunk_size,
                replication: settings.replication,
                write_quorum: settings.write_quorum,
            },
        };
        self.learn(known)?;
        let id = SessionId(answer.session_id);
        let (seqs_after, to_end, ended) = self.ledger.session_opened(client_id, id);
        let session = Arc::new(Session::new(id, Seqs::after(seqs_after)));
        let lease = Duration::from_millis(answer.lease_ms.max(1));
        session.leased(asked_ns, lease);
        if let Some(ended) = ended {
            let locks = self.sessions.locks.lost(ended);
            self.ledger.clear_locks();
            tracing::warn!(session = %ended, locks, "the session of the previous process has ended, and its locks with it");
        }
        for file_id in to_end {
            self.end_pending(&session, file_id, 0);
        }
        *self.sessions.current.write() = Some(session.clone());
        self.start_renewal(lease);
        Ok(session)
    }

    /// Takes over what the cluster says about itself. The addresses must not lead to another cluster.
    fn learn(&self, known: Known) -> Result<(), Error> {
        if !(4096..=1 << 30).contains(&known.settings.chunk_size) {
            let message = format!(
                "the cluster has chunks of {} bytes",
                known.settings.chunk_size
            );
            return Err(Error::new(ErrorCode::Incompatible, message));
        }
        let mut slot = self.sessions.known.write();
        match *slot {
            Some(before) if before.cluster_id != known.cluster_id => {
                let message = format!(
                    "expected cluster {}, found {}",
                    before.cluster_id, known.cluster_id
                );
                Err(Error::new(ErrorCode::WrongCluster, message))
            }
            _ => {
                *slot = Some(known);
                Ok(())
            }
        }
    }

    async fn renew_for_ever(self: Arc<Self>, mut lease: Duration) {
        let mut renewal = Renewal::default();
        loop {
            // Up to a tenth of jitter spreads the renewals of clients that were started together.
            let pause = (lease / RENEWALS_PER_LEASE).mul_f64(rand::rng().random_range(0.9..1.0));
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                () = self.sessions.hurry.notified() => {}
                () = self.stop.cancelled() => return,
            }
            tokio::select! {
                renewed = self.renew(&mut renewal, lease) => lease = renewed.unwrap_or(lease),
                () = self.stop.cancelled() => return,
            }
            self.sessions.renewals.send_modify(|count| *count += 1);
        }
    }

    /// If the lease of `session` is over, finds out whether the cluster has ended it. The next renewal would find out
    /// too, but its pause does not count the time for which the machine was suspended. Without an answer within the
    /// deadline, the question stays open.
    pub(crate) async fn confirm(&self, session: &Session) {
        let mut renewals = self.sessions.renewals.subscribe();
        let confirmed = async {
            // The first renewal to end may have begun before the machine was suspended.
            for _ in 0..2 {
                if session.is_lost() || !session.is_overdue() {
                    return;
                }
                self.sessions.hurry.notify_one();
                if renewals.changed().await.is_err() {
                    return;
                }
            }
        };
        if tokio::time::timeout(self.options.deadline, confirmed)
            .await
            .is_err()
        {
            tracing::debug!(session = %session.id, "it is not known whether the session has ended");
        }
    }

    async fn renew(self: &Arc<Self>, renewal: &mut Renewal, lease: Duration) -> Option<Duration> {
        let session = match self.session().await {
            Ok(session) => session,
            Err(error) => {
                tracing::warn!(%error, "there is no session; trying again");
                return None;
            }
        };
        if renewal.session != Some(session.id) {
            *renewal = Renewal {
                session: Some(session.id),
                full: true,
                term: 0,
            };
        }
        // At most two calls: a leader that still wants all pins after it got them is asked again at the next renewal.
        let mut lease = lease;
        for _ in 0..2 {
            lease = self.renew_once(&session, renewal, lease).await?;
            if !renewal.full {
                break;
            }
        }
        Some(lease)
    }

    async fn renew_once(
        self: &Arc<Self>,
        session: &Arc<Session>,
        renewal: &mut Renewal,
        lease: Duration,
    ) -> Option<Duration> {
        let difference = self.sessions.pins.difference(renewal.full);
        let made = Instant::now();
        let asked_ns = boot_now_ns();
        let request = v1::RenewSessionRequest {
            session_id: session.id.0,
            full: difference.full,
            pins: file_ids(&difference.pins),
            unpins: file_ids(&difference.unpins),
            leader_term: renewal.term,
            locks: if difference.full {
                self.sessions.locks.of_session(session.id)
            } else {
                vec![]
            },
            age_ms: 0,
        };
        let what = || format!("renewing session {}", session.id);
        let deadline = Instant::now() + lease.min(self.options.deadline);
        let renew = |c, mut q: v1::RenewSessionRequest| {
            q.age_ms = u32::try_from(made.elapsed().as_millis()).unwrap_or(u32::MAX);
            async move { metadata(c).renew_session(q).await }
        };
        match self.call_until(deadline, &what, request, renew).await {
            Ok(answer) => {
                self.endpoints.learn(&answer.meta_addresses);
                self.clock.learn(asked_ns, answer.now_ns);
                let was_full = difference.full;
                if was_full || (answer.leader_term == renewal.term && !answer.need_full) {
                    self.sessions.pins.acknowledged(difference);
                }
                renewal.full =
                    answer.need_full || (!was_full && answer.leader_term != renewal.term);
                renewal.term = answer.leader_term;
                let lease = Duration::from_millis(answer.lease_ms.max(1));
                session.leased(asked_ns, lease);
                Some(lease)
            }
            Err(failed) if failed.error.code == ErrorCode::SessionExpired => {
                self.session_lost(session);
                // The new session is opened at once, because it pins the open versions again.
                self.session().await.ok();
                None
            }
            Err(failed) => {
                // The leader may have received the report anyway, so the next one contains all pins.
                renewal.full = true;
                tracing::warn!(error = %failed.error, "the session could not be renewed; trying again");
                None
            }
        }
    }

    /// Notes that the cluster has ended `session`, and with it its locks.
    pub(crate) fn session_lost(&self, session: &Arc<Session>) {
        if !session.is_lost() {
            let locks = self.sessions.locks.lost(session.id);
            self.ledger.clear_locks();
            tracing::warn!(session = %session.id, locks, "the session has ended: its locks and the files being written in it are lost");
        }
        session.mark_lost();
    }

    /// Tells the cluster that the session is no longer needed. Otherwise it would end with its lease.
    pub(crate) async fn close_session(self: &Arc<Self>) {
        let session = self.sessions.current.write().take();
        let Some(session) = session.filter(|session| !session.is_lost()) else {
            return;
        };
        session.mark_lost();
        let request = v1::CloseSessionRequest {
            session_id: session.id.0,
        };
        let what = || format!("closing session {}", session.id);
        let deadline = Instant::now() + CLOSE_TIMEOUT.min(self.options.deadline);
        let close = |c, q| async move { metadata(c).close_session(q).await };
        if let Err(failed) = self.call_until(deadline, &what, request, close).await {
            tracing::info!(error = %failed.error, "could not close the session; it ends with its lease");
        }
    }
}

fn file_ids(ids: &[FileId]) -> Vec<Bytes> {
    ids.iter()
        .map(|id| convert::id_bytes(id.as_bytes()))
        .collect()
}

/// State of the renewals of one session.
#[derive(Debug, Default)]
struct Renewal {
    session: Option<SessionId>,
    full: bool,
    term: u64,
}
