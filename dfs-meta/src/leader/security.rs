//! Maintains the replicated security state: seeds it, rotates the keys that sign chunk access
//! tokens, and prunes expired tokens and credentials. Also remembers the addresses from which
//! credentials and sessions were last used.

use std::{
    collections::HashMap,
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use dfs_fsm::{Command, SecurityError, SecurityState};
use dfs_proto::{status::RpcError, v1};
use dfs_rpc::security::{Caller, CertificateIssuer, generate_capability_key};
use dfs_types::{CredentialId, ErrorCode, SessionId, credential::Role};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};

use super::{nanos, term::LeaderTerm};

/// How long expired tokens and credentials are kept, so that errors and listings can name them.
const EXPIRED_RETENTION: Duration = Duration::from_secs(7 * 24 * 3600);
/// A running process calls the `Refresh` RPC several times within this period.
const REFRESH_GAP_MAX: Duration = Duration::from_secs(10);
/// Maximum number of concurrent connections that the leader opens to machines that are joining the
/// cluster. Each may occupy a blocking thread with a DNS query.
const PROBES_MAX: usize = 16;

/// The last `Refresh` of a credential.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LastRefresh {
    /// Wall-clock time, in nanoseconds since the Unix epoch.
    pub(crate) at_ns: i64,
    pub(crate) address: Option<SocketAddr>,
    at: Instant,
}

/// The leader's unreplicated view of credentials. No two of its locks are held together.
pub(crate) struct SecurityManager {
    term: Arc<LeaderTerm>,
    /// Cached because parsing the keys is too slow for every `Refresh`.
    issuer: Mutex<Option<Arc<CertificateIssuer>>>,
    refreshes: Mutex<HashMap<CredentialId, LastRefresh>>,
    session_addresses: Mutex<HashMap<SessionId, SocketAddr>>,
    probes: Semaphore,
}

impl SecurityManager {
    pub(super) fn new(term: &Arc<LeaderTerm>) -> Self {
        Self {
            term: Arc::clone(term),
            issuer: Mutex::default(),
            refreshes: Mutex::default(),
            session_addresses: Mutex::default(),
            probes: Semaphore::new(PROBES_MAX),
        }
    }

    /// Admits one connection to a joining machine, until the permit is dropped.
    ///
    /// # Errors
    /// `Overloaded` if too many are in progress.
    pub(crate) fn admit_probe(&self) -> Result<SemaphorePermit<'_>, RpcError> {
        self.probes
            .try_acquire()
            .map_err(|_| RpcError::new(ErrorCode::Overloaded, "too many machines are joining"))
    }

    /// Returns the issuer for the trust bundle of `security`.
    pub(crate) fn issuer(
        &self,
        security: &SecurityState,
    ) -> Result<Arc<CertificateIssuer>, RpcError> {
        if !security.is_seeded() {
            let message = SecurityError::NotSeeded.to_string();
            return Err(RpcError::new(ErrorCode::Unavailable, message));
        }
        let mut cached = self.issuer.lock();
        if let Some(issuer) = &*cached
            && issuer.bundle().version == security.bundle_version()
        {
            return Ok(Arc::clone(issuer));
        }
        let issuer = CertificateIssuer::from_bundle(security.trust_bundle())
            .map_err(|error| RpcError::new(ErrorCode::Internal, error.to_string()))?;
        Ok(Arc::clone(cached.insert(Arc::new(issuer))))
    }

    pub(crate) fn record_refresh(&self, caller: &Caller, now_ns: i64) {
        let refresh = LastRefresh {
            at_ns: now_ns,
            address: caller.address(),
            at: Instant::now(),
        };
        let id = caller.credential().id;
        self.refreshes.lock().insert(id, refresh);
    }

    pub(crate) fn last_refresh(&self, id: CredentialId) -> Option<LastRefresh> {
        self.refreshes.lock().get(&id).copied()
    }

    /// Returns whether a process with this credential may be running: it has refreshed its
    /// credential recently, or this leader has not been in office for long enough to tell.
    pub(crate) fn may_be_running(&self, id: CredentialId) -> bool {
        let last_refresh = self.last_refresh(id);
        let since = last_refresh.map_or(self.term.started(), |refresh| refresh.at);
        since.elapsed() < REFRESH_GAP_MAX
    }

    pub(crate) fn record_session_address(&self, session: SessionId, caller: &Caller) {
        if let Some(address) = caller.address() {
            self.session_addresses.lock().insert(session, address);
        }
    }

    pub(crate) fn session_address(&self, session: SessionId) -> Option<SocketAddr> {
        self.session_addresses.lock().get(&session).copied()
    }

    /// Proposes the changes that are due, and forgets ended sessions and pruned credentials.
    pub(crate) async fn tick(&self) -> Result<(), RpcError> {
        self.forget_ended_sessions();
        let security = self
            .term
            .read_local(|state| state.cluster().security().clone());
        self.refreshes.lock().retain(|id, refresh| {
            security.credential(*id).is_some() || refresh.at.elapsed() < REFRESH_GAP_MAX
        });
        if !security.is_seeded() {
            let bundle = self.term.raft().credentials().trust_bundle();
            let seed = Command::SeedSecurity(v1::TrustBundle {
                version: 0,
                ..bundle
            });
            return self.term.apply(seed).await.map(drop);
        }
        if let Some(lifetime) = self.term.settings().certificate_lifetime
            && lifetime.as_secs() != security.keys().certificate_lifetime_s
        {
            let command = Command::SetCertificateLifetimeS(lifetime.as_secs());
            self.term.apply(command).await?;
            tracing::info!(?lifetime, "changed the lifetime of certificates");
        }
        let now_ns = self.term.now_ns();
        if security.is_capability_key_due(now_ns) {
            let key = generate_capability_key(now_ns);
            self.term.apply(Command::AddCapabilityKey(key)).await?;
        }
        let Ok(median_ns) = self.term.raft().median_clock_ns() else {
            return Ok(());
        };
        let before_ns = median_ns.saturating_sub(nanos(EXPIRED_RETENTION));
        if security.has_expired_before(before_ns) && !awaits_renewal(&security, median_ns) {
            let command = Command::PruneExpiredBeforeNs(before_ns);
            self.term.apply(command).await?;
        }
        Ok(())
    }

    fn forget_ended_sessions(&self) {
        let mut addresses = self.session_addresses.lock();
        // Read the metadata under the lock. With an earlier snapshot, a session that has just been
        // opened could be missing from it, and its address would be dropped.
        let state = self.term.snapshot();
        addresses.retain(|session, _| state.cluster().session(*session).is_some());
    }
}

/// Returns whether expired credentials must not be pruned yet. That is the case while expired
/// certificates can be renewed, and if the certificates of all storage nodes have expired, because
/// the cluster was off for too long. Expired credentials may then come back into use, so an
/// administrator must be able to list and revoke them.
fn awaits_renewal(security: &SecurityState, now_ns: i64) -> bool {
    let storage = security
        .credentials()
        .filter(|record| record.credential.role == Role::Storage);
    let last_expiry_ns = storage.map(|record| record.expires_ns).max();
    security.renewal_cutoff_ns(now_ns) < now_ns
        || last_expiry_ns.is_some_and(|expiry_ns| expiry_ns < now_ns)
}
