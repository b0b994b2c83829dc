//! Directory leases: promises that no other session adds an entry to a directory.
//!
//! A session *owns* a directory that it has created, until another session adds an entry to it. Each
//! response to the owner's requests in that directory grants a lease of [`DIRECTORY_LEASE`]. The
//! owner knows every name that can exist there, so during a lease it needs no request to find that a
//! name does not exist.
//!
//! A lease is never recalled. The first mutation of another session ends the ownership, and waits
//! until the last lease has expired. A new leader knows no owners, and assumes that every directory
//! was leased at the start of its term.

use std::{
    num::NonZeroUsize,
    time::{Duration, Instant},
};

use dfs_common::{InodeId, SessionId, commit::DIRECTORY_LEASE};
use lru::LruCache;

/// Maximum number of directories whose owner is remembered.
const DIRECTORIES_MAX: NonZeroUsize = NonZeroUsize::new(1 << 14).expect("not zero");
/// The duration of a lease on the leader's clock, which may run faster than the client's.
const LEASE_WITH_DRIFT: Duration = DIRECTORY_LEASE.saturating_add(Duration::from_millis(5));

#[derive(Debug)]
struct DirectoryLease {
    /// `None` once another session has added an entry.
    owner: Option<SessionId>,
    expires_at: Instant,
}

/// The directory leases of one term. Pure: the caller passes the time.
#[derive(Debug)]
pub(super) struct DirectoryLeases {
    /// Ordered by expiry.
    leases: LruCache<InodeId, DirectoryLease>,
    /// When the leases of earlier terms have expired.
    inherited_expire_at: Instant,
}

impl DirectoryLeases {
    pub(super) fn new(term_start: Instant) -> Self {
        Self {
            leases: LruCache::sparse(DIRECTORIES_MAX),
            inherited_expire_at: term_start + LEASE_WITH_DRIFT,
        }
    }

    /// Makes `session` the owner of `dir` and grants it a lease, if possible. The directory must be
    /// empty, and no mutation in flight may add an entry to it.
    pub(super) fn grant(&mut self, dir: InodeId, session: SessionId, now: Instant) -> bool {
        if self.leases.contains(&dir) {
            return self.renew(dir, session, now);
        }
        let is_full = self.leases.len() == DIRECTORIES_MAX.get();
        let oldest = self.leases.peek_lru();
        if is_full && oldest.is_some_and(|(_, lease)| now < lease.expires_at) {
            return false;
        }
        let lease = DirectoryLease {
            owner: Some(session),
            expires_at: now + LEASE_WITH_DRIFT,
        };
        self.leases.put(dir, lease);
        true
    }

    /// Grants a new lease if `session` owns `dir`.
    pub(super) fn renew(&mut self, dir: InodeId, session: SessionId, now: Instant) -> bool {
        match self.leases.peek_mut(&dir) {
            Some(lease) if lease.owner == Some(session) => {
                lease.expires_at = lease.expires_at.max(now + LEASE_WITH_DRIFT);
                self.leases.promote(&dir);
                true
            }
            _ => false,
        }
    }

    /// Ends another session's ownership of `dir`, and returns the time from which `session` may add
    /// an entry.
    pub(super) fn revoke(&mut self, dir: InodeId, session: SessionId) -> Instant {
        match self.leases.peek_mut(&dir) {
            Some(lease) if lease.owner != Some(session) => {
                lease.owner = None;
                lease.expires_at
            }
            _ => self.inherited_expire_at,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: SessionId = SessionId(1);
    const B: SessionId = SessionId(2);
    const DIR: InodeId = InodeId(2);
    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn other_sessions_wait_for_the_last_lease_and_end_the_ownership() {
        let start = Instant::now();
        let mut leases = DirectoryLeases::new(start);
        assert!(leases.grant(DIR, A, start + SECOND));
        assert!(leases.revoke(DIR, A) < start + SECOND);
        assert!(!leases.renew(DIR, B, start + SECOND));

        let renewed_at = start + 2 * SECOND;
        assert!(leases.renew(DIR, A, renewed_at));
        for session in [B, B, A] {
            assert!(leases.revoke(DIR, session) > renewed_at + DIRECTORY_LEASE);
        }
        assert!(!leases.renew(DIR, A, start + 3 * SECOND));
        assert!(!leases.grant(DIR, A, start + 3 * SECOND));
    }

    #[test]
    fn new_leader_waits_for_leases_of_earlier_terms() {
        let start = Instant::now();
        assert!(DirectoryLeases::new(start).revoke(DIR, B) > start + DIRECTORY_LEASE);
    }

    #[test]
    fn only_expired_leases_are_evicted() {
        let start = Instant::now();
        let mut leases = DirectoryLeases::new(start);
        for ino in 0..DIRECTORIES_MAX.get() as u64 {
            assert!(leases.grant(InodeId(ino), A, start));
        }
        let extra = InodeId(u64::MAX);
        assert!(!leases.grant(extra, A, start));
        assert!(leases.grant(extra, A, start + SECOND));
        assert!(!leases.renew(InodeId(0), A, start + SECOND));
    }
}
