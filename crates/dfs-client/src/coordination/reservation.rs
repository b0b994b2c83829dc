//! Reserves the name of a new file from its creation until its first commit, either at the leader
//! or locally under an exclusive lease. See "Who may create a name" in `docs/metadata.md`.

use std::sync::Arc;

use dfs_os::clock::boot_now_ns;
use dfs_proto::v1::{self, reserve_name_response};
use dfs_types::{
    Attr, InodeId, SubvolumeId,
    commit::{DirectoryClaim, NameReservation, NewInode, NewLink},
    subvolume::SNAPSHOT_DIRECTORY,
};

use crate::{
    CallingThread, Error, NewFile,
    connection::meta_client::{MetaClient, Retry, Route},
    state::session::{ReservationOrigin, Session},
    types::{EntryName, inherited_gid},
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
    /// Key in the session's table, once the reservation is granted.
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
        match Self::reserve_locally(meta, &session, &name, mode)? {
            Some(reservation) => Ok(ReserveOutcome::Reserved(reservation)),
            None => Self::request(meta, &session, name, mode).await,
        }
    }

    /// Reserves a name without a request, if the cache shows that it is free and `session` has an
    /// exclusive lease on the name or its directory.
    fn reserve_locally(
        meta: &Arc<MetaClient>,
        session: &Arc<Session>,
        request: &NameReservation,
        mode: ReserveMode,
    ) -> Result<Option<Self>, Error> {
        meta.sessions()
            .lost_locks()
            .check_caller(CallingThread::current(), None)?;
        meta.log().check()?;
        let reservations = session.reservations();
        // Check and insert under the lock of the cache, so that a recall of the lease either
        // prevents the reservation, or finds it and reports it to the leader.
        Ok(meta.cache().update(|table, now| {
            let claim = match table.exclusive(request.parent, now) {
                Some(lease) => Some(lease.value.claim).filter(|claim| claim.writer == session.id()),
                None => table.exclusive_name(request.parent, &request.name, now),
            }?;
            let dir = table.permissions(request.parent, now)?.clone();
            let is_free = request.name != SNAPSHOT_DIRECTORY
                && table.entry(dir.ino, &request.name, now)?.value.is_none()
                && !reservations
                    .may_have(|other| other.parent == dir.ino && other.name == request.name);
            if !is_free || dir.xattrs.has_default_acl {
                return None;
            }
            let name = NameReservation {
                mode: request.mode & !request.umask,
                gid: inherited_gid(&dir, request.gid),
                ..request.clone()
            };
            Some(Self {
                meta: meta.clone(),
                session: session.clone(),
                requested_ino: name.ino,
                serial: Some(reservations.insert(name.clone(), ReservationOrigin::Local(claim))),
                name,
                mode,
                inherited: InheritedAttr {
                    subvolume: dir.subvolume,
                    write_once: dir.write_once,
                },
                state: ReservationState::Active,
            })
        }))
    }

    /// Asks the leader to reserve a name for `session`. If another client has reserved the name and
    /// `mode` is `Shared`, the reservation gets that client's inode number.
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
        meta.drain_log().await?;
        meta.log().check()?;
        let operation = format!("create {}", EntryName(name.parent, &name.name));
        // Create the guard before the request. If this future is dropped or the response is lost,
        // the leader may have granted the name, and dropping the guard abandons it.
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
                reservation.serial = Some(
                    session
                        .reservations()
                        .insert(reservation.name.clone(), ReservationOrigin::Leader),
                );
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

    fn origin(&self) -> Option<ReservationOrigin> {
        self.session
            .reservations()
            .origin(self.name.ino, self.serial?)
    }

    /// Returns the claim (the fencing token of the exclusive lease) under which the name was
    /// reserved locally. Returns `None` once a leader has granted or confirmed the reservation.
    pub(crate) fn claim(&self) -> Option<DirectoryClaim> {
        self.origin()?.claim()
    }

    /// Returns whether the reservation is local and no leader has heard of it, so that no other
    /// client can have joined it.
    pub(crate) fn is_unreported(&self) -> bool {
        matches!(self.origin(), Some(ReservationOrigin::Local(_)))
    }

    /// Returns whether another creator had reserved the name first.
    pub(crate) fn is_joined(&self) -> bool {
        self.name.ino != self.requested_ino
    }

    /// Returns the record with which a commit creates the file. Its birth time is the current time.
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
            supersedes: None,
        }
    }

    /// Drops the reservation without abandoning it, because the leader has refused it, or the
    /// file's first commit has ended it or is going to.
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
