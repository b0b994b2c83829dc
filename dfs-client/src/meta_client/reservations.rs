//! Name reservations, and uncommitted work that the leader must be told to clean up.
//!
//! Only the leader's memory holds reservations, so every session renewal lists them. An abandoned
//! reservation ends in the background, but before this client's next operation that it could block.

use std::{collections::BTreeMap, sync::Arc};

use dfs_common::{InodeId, SubvolumeId, UploadId, commit::NameReservation};
use dfs_proto::{convert, v1};
use parking_lot::Mutex;

use super::{MetaClient, Session};

/// The reservations of one session.
#[derive(Debug, Default)]
pub(super) struct ReservationTable {
    state: Mutex<TableState>,
}

#[derive(Debug, Default)]
struct TableState {
    /// Keyed by inode and a serial number, because several open files can share a reservation.
    held: BTreeMap<(InodeId, u64), NameReservation>,
    next_serial: u64,
    /// Abandoned work that the leader has not acknowledged yet, oldest first.
    abandoned_names: Vec<NameReservation>,
    abandoned_uploads: Vec<UploadId>,
}

impl ReservationTable {
    pub(super) fn holds_any(&self) -> bool {
        !self.state.lock().held.is_empty()
    }

    pub(super) fn held_to_wire(&self) -> Vec<v1::NameReservation> {
        self.state.lock().held.values().map(Into::into).collect()
    }

    pub(super) fn abandon_upload(&self, upload_id: UploadId) {
        self.state.lock().abandoned_uploads.push(upload_id);
    }

    /// Returns whether the leader may still hold an abandoned reservation that matches `filter`.
    pub(super) fn has_abandoned(&self, filter: impl Fn(&NameReservation) -> bool) -> bool {
        self.state.lock().abandoned_names.iter().any(filter)
    }

    /// Returns the request that reports all abandoned work, if there is any.
    pub(super) fn abandon_request(&self, session_id: u64) -> Option<v1::AbandonRequest> {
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
    pub(super) fn acknowledge(&self, request: &v1::AbandonRequest) {
        let mut state = self.state.lock();
        state.abandoned_names.drain(..request.reservations.len());
        state.abandoned_uploads.drain(..request.uploads.len());
    }
}

/// The attributes that a new file takes from its directory.
#[derive(Clone, Copy, Debug)]
pub(crate) struct InheritedAttr {
    pub(crate) subvolume: SubvolumeId,
    pub(crate) write_once: bool,
}

/// A name that is reserved for a new file, or whose reservation has been requested. Dropping it
/// abandons the reservation.
pub(crate) struct Reservation {
    meta: Arc<MetaClient>,
    session: Arc<Session>,
    name: NameReservation,
    inherited: InheritedAttr,
    /// Key in [`TableState::held`], once the leader has granted the reservation.
    serial: Option<u64>,
    state: ReservationState,
}

#[derive(PartialEq, Eq)]
enum ReservationState {
    Active,
    /// The leader is known not to hold the reservation.
    Ended,
}

impl Reservation {
    pub(super) fn requested(
        meta: Arc<MetaClient>,
        session: Arc<Session>,
        name: NameReservation,
    ) -> Self {
        Self {
            meta,
            session,
            name,
            inherited: InheritedAttr {
                subvolume: SubvolumeId::NONE,
                write_once: false,
            },
            serial: None,
            state: ReservationState::Active,
        }
    }

    pub(super) fn granted(mut self, name: NameReservation, inherited: InheritedAttr) -> Self {
        {
            let mut table = self.session.reservations.state.lock();
            let serial = table.next_serial;
            table.next_serial += 1;
            table.held.insert((name.ino, serial), name.clone());
            self.serial = Some(serial);
        }
        self.name = name;
        self.inherited = inherited;
        self
    }

    pub(super) fn refused(mut self) {
        self.state = ReservationState::Ended;
    }

    pub(crate) fn get(&self) -> &NameReservation {
        &self.name
    }

    pub(crate) fn inherited(&self) -> InheritedAttr {
        self.inherited
    }

    /// Records that the file's first commit has ended the reservation.
    pub(crate) fn committed(mut self) {
        self.state = ReservationState::Ended;
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let ino = self.name.ino;
        let mut table = self.session.reservations.state.lock();
        if let Some(serial) = self.serial {
            table.held.remove(&(ino, serial));
        }
        let is_shared = table
            .held
            .range((ino, 0)..=(ino, u64::MAX))
            .next()
            .is_some();
        if self.state == ReservationState::Active && !is_shared {
            table.abandoned_names.push(self.name.clone());
            drop(table);
            self.meta.spawn_abandon(&self.session);
        }
    }
}
