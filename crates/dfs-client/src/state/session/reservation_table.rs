//! The name reservations of one session, and the abandoned reservations and uploads that the leader
//! must be told to clean up. See "Who may create a name" in `docs/metadata.md`.
//!
//! The leader keeps reservations only in memory, so every session renewal lists them, in case the
//! leader has changed. An abandoned reservation is normally reported in the background. If it could
//! block another operation of this client, it is reported before that operation.

use std::collections::BTreeMap;

use dfs_proto::{convert, v1};
use dfs_types::{
    InodeId, UploadId,
    commit::{DirectoryClaim, LOCAL_RESERVATIONS_MAX, NameReservation},
};
use parking_lot::Mutex;

/// What the leader knows of a reservation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ReservationOrigin {
    /// The reservation was made locally, under an exclusive lease with this claim as its fencing
    /// token. No leader has heard of it.
    Local(DirectoryClaim),
    /// A local reservation that a renewal has listed, but that no leader has confirmed yet.
    Reported(DirectoryClaim),
    /// A leader has granted or confirmed the reservation.
    Leader,
}

impl ReservationOrigin {
    /// Returns the claim on which the reservation still depends.
    pub(crate) fn claim(self) -> Option<DirectoryClaim> {
        match self {
            Self::Local(claim) | Self::Reported(claim) => Some(claim),
            Self::Leader => None,
        }
    }
}

/// The reservations of one session.
#[derive(Debug, Default)]
pub(crate) struct ReservationTable {
    state: Mutex<TableState>,
    /// Serializes `Abandon` requests. A delayed one could otherwise arrive after the name has been
    /// reserved again, and end the new reservation.
    abandon_lock: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct TableState {
    /// Keyed by inode and a serial number, because several open files can share a reservation.
    held: BTreeMap<(InodeId, u64), (NameReservation, ReservationOrigin)>,
    next_serial: u64,
    /// Abandoned work that the leader has not acknowledged yet, oldest first.
    abandoned_names: Vec<NameReservation>,
    abandoned_uploads: Vec<UploadId>,
}

impl ReservationTable {
    /// Adds a reservation, and returns its serial number.
    pub(crate) fn insert(&self, name: NameReservation, origin: ReservationOrigin) -> u64 {
        let mut state = self.state.lock();
        let serial = state.next_serial;
        state.next_serial += 1;
        state.held.insert((name.ino, serial), (name, origin));
        serial
    }

    /// Removes a reservation that the leader no longer holds.
    pub(crate) fn remove(&self, ino: InodeId, serial: u64) {
        self.state.lock().held.remove(&(ino, serial));
    }

    /// Removes a reservation that the leader may hold. `serial` is `None` if the reservation was
    /// requested but not granted. Returns whether the leader must be told. That is unnecessary if
    /// no leader has heard of the reservation, or if another open file of this client shares it.
    pub(crate) fn abandon(&self, name: &NameReservation, serial: Option<u64>) -> bool {
        let mut state = self.state.lock();
        let held = serial.and_then(|serial| state.held.remove(&(name.ino, serial)));
        if let Some((_, ReservationOrigin::Local(_))) = held {
            return false;
        }
        let mut sharers = state.held.range((name.ino, 0)..=(name.ino, u64::MAX));
        let is_last = sharers.next().is_none();
        if is_last {
            state.abandoned_names.push(name.clone());
        }
        is_last
    }

    /// Returns the lock to hold from [`Self::abandon_request`] to [`Self::acknowledge`].
    pub(crate) async fn lock_abandoned(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.abandon_lock.lock().await
    }

    pub(crate) fn holds_any(&self) -> bool {
        !self.state.lock().held.is_empty()
    }

    pub(crate) fn origin(&self, ino: InodeId, serial: u64) -> Option<ReservationOrigin> {
        self.state
            .lock()
            .held
            .get(&(ino, serial))
            .map(|(_, origin)| *origin)
    }

    /// Whether a local reservation that no leader has confirmed matches `filter`.
    pub(crate) fn has_unconfirmed(&self, mut filter: impl FnMut(&NameReservation) -> bool) -> bool {
        let state = self.state.lock();
        let mut held = state.held.values();
        held.any(|(name, origin)| *origin != ReservationOrigin::Leader && filter(name))
    }

    /// Whether a held or abandoned reservation matches `filter`. Also true if there are too many
    /// reservations to search.
    pub(crate) fn may_have(&self, filter: impl Fn(&NameReservation) -> bool) -> bool {
        let state = self.state.lock();
        let held = state.held.values().map(|(name, _)| name);
        state.held.len() + state.abandoned_names.len() >= LOCAL_RESERVATIONS_MAX
            || held.chain(&state.abandoned_names).any(filter)
    }

    /// Returns the reservations to list in a renewal: those that a leader has granted or confirmed,
    /// and the local ones that match `may_report`.
    pub(crate) fn report(
        &self,
        may_report: impl Fn(&NameReservation) -> bool,
    ) -> (Vec<v1::NameReservation>, Vec<v1::LocalReservation>) {
        let mut granted = Vec::new();
        let mut local = Vec::new();
        for (name, origin) in self.state.lock().held.values_mut() {
            match origin.claim() {
                None => granted.push((&*name).into()),
                Some(claim) if may_report(name) => {
                    *origin = ReservationOrigin::Reported(claim);
                    local.push(v1::LocalReservation {
                        reservation: Some((&*name).into()),
                        claim: Some(claim.into()),
                    });
                }
                Some(_) => {}
            }
        }
        (granted, local)
    }

    /// Invalidates the claims of the unconfirmed reservations that were made under an exclusive
    /// lease on a single name.
    ///
    /// Call this before acknowledging the recall of such leases. After the acknowledgment, the
    /// leader forgets whether another client has used these names, so it could no longer fence
    /// their commits.
    pub(crate) fn break_name_claims(&self) {
        for (_, origin) in self.state.lock().held.values_mut() {
            if origin
                .claim()
                .is_some_and(|claim| claim.name_lapses().is_some())
            {
                *origin = ReservationOrigin::Reported(DirectoryClaim::BROKEN);
            }
        }
    }

    /// Records that the leader holds the local reservations for `inodes`.
    pub(crate) fn confirm(&self, inodes: &[u64]) {
        let mut state = self.state.lock();
        for ino in inodes.iter().copied().map(InodeId) {
            for (_, (_, origin)) in state.held.range_mut((ino, 0)..=(ino, u64::MAX)) {
                *origin = ReservationOrigin::Leader;
            }
        }
    }

    pub(crate) fn abandon_upload(&self, upload_id: UploadId) {
        self.state.lock().abandoned_uploads.push(upload_id);
    }

    /// Returns whether the leader may still hold an abandoned reservation that matches `filter`.
    pub(crate) fn has_abandoned(&self, filter: impl Fn(&NameReservation) -> bool) -> bool {
        self.state.lock().abandoned_names.iter().any(filter)
    }

    /// Returns the request that reports all abandoned work, if there is any.
    pub(crate) fn abandon_request(&self, session_id: u64) -> Option<v1::AbandonRequest> {
        let state = self.state.lock();
        if state.abandoned_names.is_empty() && state.abandoned_uploads.is_empty() {
            return None;
        }
        let uploads = state.abandoned_uploads.iter();
        Some(v1::AbandonRequest {
            session_id,
            reservations: state
                .abandoned_names
                .iter()
                .map(|name| name.ino.0)
                .collect(),
            uploads: uploads.map(|id| convert::id_bytes(id.as_bytes())).collect(),
        })
    }

    /// Records that the leader has processed `request`. Requests must not overlap.
    pub(crate) fn acknowledge(&self, request: &v1::AbandonRequest) {
        let mut state = self.state.lock();
        state.abandoned_names.drain(..request.reservations.len());
        state.abandoned_uploads.drain(..request.uploads.len());
    }
}
