//! One session with the metadata cluster, and its lease.

use std::{
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use dfs_common::{ClusterId, SessionId};
use dfs_sys::clock::boot_now_ns;
use parking_lot::Mutex;

use super::{
    owned_dirs::OwnedDirectories, request_ids::RequestIds, reservations::ReservationTable,
    seals::SealQueue,
};
use crate::ClusterSettings;

/// A session with the cluster. Uncommitted changes are bound to the session in which they began.
#[derive(Debug)]
pub(crate) struct Session {
    pub(crate) id: SessionId,
    pub(crate) request_ids: Arc<RequestIds>,
    pub(super) reservations: ReservationTable,
    pub(super) seals: SealQueue,
    pub(super) owned_dirs: Mutex<OwnedDirectories>,
    /// Serializes `Abandon` requests, so that none arrives after a later reservation.
    pub(super) abandon_lock: tokio::sync::Mutex<()>,
    pub(super) inodes: tokio::sync::Mutex<InodeLease>,
    /// Whether a new leader waits for this session's reservations.
    pub(super) has_leased_inodes: AtomicBool,
    lost: AtomicBool,
    /// The session cannot expire before this time, according to [`boot_now_ns`].
    leased_until_ns: AtomicU64,
}

/// The most recent range of inode numbers that a session has leased.
#[derive(Debug, Default)]
pub(super) struct InodeLease {
    pub(super) unused: Range<u64>,
    /// Size of the whole range.
    pub(super) count: u32,
}

impl Session {
    pub(super) fn new(id: SessionId, request_ids: RequestIds) -> Self {
        Self {
            id,
            request_ids: Arc::new(request_ids),
            reservations: ReservationTable::default(),
            seals: SealQueue::default(),
            owned_dirs: Mutex::new(OwnedDirectories::new()),
            abandon_lock: tokio::sync::Mutex::default(),
            inodes: tokio::sync::Mutex::default(),
            has_leased_inodes: AtomicBool::new(false),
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
