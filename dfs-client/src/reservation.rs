//! Reserves the name of a new file until its first commit.

use std::sync::Arc;

use dfs_common::{
    Attr, InodeId, SubvolumeId,
    commit::{NameReservation, NewInode, NewLink},
};
use dfs_proto::v1::{self, reserve_name_response};
use dfs_sys::clock::boot_now_ns;

use crate::{
    CallingThread, Error, NewFile,
    meta_client::{MetaClient, Retry, Route},
    session::Session,
    types::EntryName,
};

/// Whether a reservation may be shared with another creator of the same name.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ReserveMode {
    Shared,
    Exclusive,
}

pub(crate) enum ReserveOutcome {
    Reserved(Reservation),
    /// The name exists, and refers to this inode.
    Exists(Attr),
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
    mode: ReserveMode,
    /// The inode number in the request.
    requested_ino: InodeId,
    inherited: InheritedAttr,
    /// Key in the session's table, once the leader has granted the reservation.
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
    /// Reserves `name` in `parent` with a new inode number.
    pub(crate) async fn for_new_file(
        meta: &Arc<MetaClient>,
        parent: InodeId,
        name: &[u8],
        file: NewFile,
    ) -> Result<ReserveOutcome, Error> {
        let (session, ino) = meta.allocate_inode().await?;
        let name = NameReservation {
            parent,
            name: name.to_vec(),
            ino,
            mode: file.mode & 0o7777,
            uid: file.uid,
            gid: file.gid,
            umask: file.umask,
            access_acl: Vec::new(),
        };
        let mode = if file.exclusive {
            ReserveMode::Exclusive
        } else {
            ReserveMode::Shared
        };
        Self::request(meta, &session, name, mode).await
    }

    /// Reserves a name in `session`. A shared reservation may get another creator's inode number.
    pub(crate) async fn request(
        meta: &Arc<MetaClient>,
        session: &Arc<Session>,
        name: NameReservation,
        mode: ReserveMode,
    ) -> Result<ReserveOutcome, Error> {
        let caller = CallingThread::current();
        meta.sessions().lost_locks().check_caller(caller, None)?;
        if session.reservations().has_abandoned(|other| {
            other.ino == name.ino || (other.parent == name.parent && other.name == name.name)
        }) {
            Box::pin(meta.report_abandoned(session)).await?;
        }
        let operation = format!("create {}", EntryName(name.parent, &name.name));
        // Abandons the name if this future is dropped or the response is lost.
        let mut reservation = Self {
            meta: meta.clone(),
            session: session.clone(),
            requested_ino: name.ino,
            name,
            mode,
            inherited: InheritedAttr {
                subvolume: SubvolumeId::NONE,
                write_once: false,
            },
            serial: None,
            state: ReservationState::Active,
        };
        let request = || v1::ReserveNameRequest {
            session_id: session.id().0,
            reservation: Some((&reservation.name).into()),
            exclusive: mode == ReserveMode::Exclusive,
        };
        let sent_ns = boot_now_ns();
        let response = meta
            .call(Route::Leader, Retry::UntilDeadline, &operation, request)
            .await;
        let response = match response {
            Ok(response) => response,
            Err(error) => {
                meta.sessions().check_expiry(session, &error);
                if !error.is_ambiguous() {
                    reservation.end();
                }
                return Err(error);
            }
        };
        meta.clock().observe(sent_ns, response.now_ns);
        match response.result {
            Some(reserve_name_response::Result::Reserved(granted)) => {
                reservation.name = granted.into();
                reservation.serial = Some(session.reservations().insert(reservation.name.clone()));
                reservation.inherited = InheritedAttr {
                    subvolume: SubvolumeId(response.subvolume),
                    write_once: response.write_once,
                };
                Ok(ReserveOutcome::Reserved(reservation))
            }
            Some(reserve_name_response::Result::Existing(attr)) => {
                reservation.end();
                Ok(ReserveOutcome::Exists(attr.try_into()?))
            }
            None => Err(Error::MissingField { field: "result" }),
        }
    }

    pub(crate) fn get(&self) -> &NameReservation {
        &self.name
    }

    pub(crate) fn session(&self) -> &Arc<Session> {
        &self.session
    }

    pub(crate) fn inherited(&self) -> InheritedAttr {
        self.inherited
    }

    /// Returns whether another creator had reserved the name first.
    pub(crate) fn is_joined(&self) -> bool {
        self.name.ino != self.requested_ino
    }

    /// Returns the record with which a commit creates the file, born now.
    pub(crate) fn new_inode(&self) -> NewInode {
        NewInode {
            link: match self.mode {
                ReserveMode::Shared => NewLink::Shared,
                ReserveMode::Exclusive => NewLink::Exclusive,
            },
            parent: self.name.parent,
            name: self.name.name.clone(),
            mode: self.name.mode,
            uid: self.name.uid,
            gid: self.name.gid,
            btime: self.meta.clock().now(),
            xattrs: self.name.inherited_xattrs(),
            keeps_parent_mtime: false,
        }
    }

    /// Records that the leader has refused the reservation, or that the file's first commit has
    /// ended it.
    pub(crate) fn end(mut self) {
        self.state = ReservationState::Ended;
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let table = self.session.reservations();
        if self.state == ReservationState::Active {
            if table.abandon(&self.name, self.serial) {
                self.meta.report_abandoned_later(&self.session);
            }
        } else if let Some(serial) = self.serial {
            table.remove(self.name.ino, serial);
        }
    }
}
