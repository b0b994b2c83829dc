//! One session with the metadata cluster, and its lease.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use dfs_common::{ClusterId, SessionId};
use dfs_daemon::clock::boot_now_ns;

use super::request_ids::RequestIds;
use crate::ClusterSettings;

/// A session with the cluster. A writer is bound to the session in which it was opened.
#[derive(Debug)]
pub(crate) struct Session {
    pub(crate) id: SessionId,
    pub(crate) request_ids: Arc<RequestIds>,
    lost: AtomicBool,
    /// The session cannot expire before this time, according to [`boot_now_ns`].
    leased_until_ns: AtomicU64,
}

impl Session {
    pub(super) fn new(id: SessionId, request_ids: RequestIds) -> Self {
        Self {
            id,
            request_ids: Arc::new(request_ids),
            lost: AtomicBool::new(false),
            leased_until_ns: AtomicU64::new(0),
        }
    }

    /// Extends the lease to `sent_ns + lease`, where `sent_ns` is the send time of the request that
    /// the cluster granted.
    pub(super) fn extend_lease(&self, sent_ns: u64, lease: Duration) {
        let lease_ns = u64::try_from(lease.as_nanos()).unwrap_or(u64::MAX);
        self.leased_until_ns
            .fetch_max(sent_ns.saturating_add(lease_ns), Ordering::AcqRel);
    }

    /// Returns whether the lease has run out locally, for example after a suspend or a network
    /// partition. The cluster may then have expired the session.
    pub(crate) fn lease_may_be_expired(&self) -> bool {
        boot_now_ns() >= self.leased_until_ns.load(Ordering::Acquire)
    }

    /// Returns whether the session is known to have ended.
    pub(crate) fn is_lost(&self) -> bool {
        self.lost.load(Ordering::Acquire)
    }

    pub(crate) fn mark_lost(&self) {
        self.lost.store(true, Ordering::Release);
    }
}

/// Cluster identity and settings, received whenever a session is opened.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClusterInfo {
    pub(crate) cluster_id: ClusterId,
    pub(crate) settings: ClusterSettings,
}
