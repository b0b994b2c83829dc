//! A file that its first commit will create: its name, the reservation of that name, and its
//! extended attributes.

use std::sync::Arc;

use dfs_proto::{space::SpacePool, v1::SpaceKind};
use dfs_types::{
    ErrorCode, InodeId, SubvolumeId, XattrPresence,
    acl::{ACCESS_ACL_XATTR, DEFAULT_ACL_XATTR, PosixAcl},
    commit::{DirectoryClaim, NewInode, NewLink, SupersededFiles},
    xattr,
};

use crate::{
    XattrMode,
    coordination::reservation::Reservation,
    state::session::{Session, SpaceCharge, SpaceGrants},
};

pub(super) struct PendingInode {
    inode: NewInode,
    reservation: Option<Reservation>,
    /// The inode quota that is set aside for the file. Empty for a file that has never had a name.
    charge: SpaceCharge,
}

impl PendingInode {
    pub(super) fn new(
        inode: NewInode,
        reservation: Option<Reservation>,
        charge: SpaceCharge,
    ) -> Self {
        Self {
            inode,
            reservation,
            charge,
        }
    }

    pub(super) fn inode(&self) -> &NewInode {
        &self.inode
    }

    /// Returns whether the commit adds a directory entry.
    pub(super) fn has_name(&self) -> bool {
        self.inode.link.adds_name()
    }

    /// Returns whether the name was reserved exclusively, as with `O_EXCL`, in a session that has
    /// expired. The file may be a lock file, and another client may have created and removed the
    /// same name since, so the file must not be committed.
    pub(super) fn has_lost_exclusive_name(&self) -> bool {
        let reservation = self.reservation.as_ref();
        self.inode.link == NewLink::Exclusive
            && reservation.is_some_and(|reservation| reservation.session().is_lost())
    }

    /// Returns the session for which the leader has reserved the name. Returns `None` if no leader
    /// knows of a reservation, or if the session has expired.
    pub(super) fn reserving_session(&self) -> Option<&Arc<Session>> {
        let reservation = self.reservation.as_ref();
        let session = reservation
            .filter(|reservation| !reservation.is_unreported())?
            .session();
        (!session.is_lost()).then_some(session)
    }

    /// Returns the directory's fencing token if the name was reserved locally, under an exclusive
    /// lease. With it, the commit fails if another session has changed the directory since.
    pub(super) fn claim(&self) -> Option<DirectoryClaim> {
        self.reservation.as_ref()?.claim()
    }

    /// Returns whether this client alone has reserved the name, in a session that is alive.
    pub(super) fn owns_name(&self) -> bool {
        let reservation = self.reservation.as_ref();
        reservation
            .is_some_and(|reservation| !reservation.is_joined() && !reservation.session().is_lost())
    }

    /// Returns the bytes of the names and values of the extended attributes.
    pub(super) fn xattr_bytes(&self) -> usize {
        let xattrs = self.inode.xattrs.iter();
        xattrs.map(|(name, value)| name.len() + value.len()).sum()
    }

    /// Ends the reservation, because the creation has entered the write-behind log. From now on,
    /// the client's exclusive lease on the directory protects the name.
    pub(super) fn log_name(&mut self) {
        self.inode.link = NewLink::Exclusive;
        if let Some(reservation) = self.reservation.take() {
            reservation.end();
        }
    }

    /// Sets aside inode quota for a file that gets its name, unless an earlier name has already
    /// done so.
    pub(super) fn charge_for_name(&mut self, grants: &Arc<SpaceGrants>, subvolume: SubvolumeId) {
        if self.charge.amount() == 0 {
            let kind = SpaceKind::Inodes;
            self.charge = grants.overdraw(SpacePool { kind, subvolume }, 1);
        }
    }

    pub(super) fn set_name(&mut self, reservation: Reservation) {
        self.inode.link = NewLink::Exclusive;
        self.inode.parent = reservation.get().parent;
        self.inode.name.clone_from(&reservation.get().name);
        self.inode.keeps_parent_mtime = false;
        self.reservation = Some(reservation);
    }

    /// Sets a name that needs no reservation.
    pub(super) fn set_link(&mut self, link: NewLink, parent: InodeId, name: &[u8]) {
        self.inode.link = link;
        self.inode.parent = parent;
        self.inode.name = name.to_vec();
    }

    pub(super) fn set_superseded(&mut self, files: Option<SupersededFiles>) {
        self.inode.supersedes = files;
    }

    pub(super) fn keep_parent_mtime(&mut self) {
        self.inode.keeps_parent_mtime = true;
    }

    pub(super) fn drop_name(&mut self) {
        self.inode.link = NewLink::None;
        self.reservation = None;
    }

    pub(super) fn send_to_trash(&mut self) {
        if self.has_name() {
            self.inode.link = NewLink::Trash;
            self.reservation = None;
        }
    }

    /// Records that the inode exists, which has ended the reservation.
    pub(super) fn created(mut self) {
        self.charge.consume_all();
        if let Some(reservation) = self.reservation {
            reservation.end();
        }
    }

    fn xattr_index(&self, name: &[u8]) -> Result<usize, usize> {
        let xattrs = &self.inode.xattrs;
        xattrs.binary_search_by(|(other, _)| other.as_slice().cmp(name))
    }

    pub(super) fn xattr_presence(&self) -> XattrPresence {
        XattrPresence::from_fn(|name| self.xattr_index(name).is_ok())
    }

    pub(super) fn getxattr(&self, name: &[u8]) -> Result<Vec<u8>, ErrorCode> {
        let index = self.xattr_index(name).map_err(|_| ErrorCode::NoAttribute)?;
        Ok(self.inode.xattrs[index].1.clone())
    }

    pub(super) fn listxattr(&self) -> Vec<Vec<u8>> {
        self.inode
            .xattrs
            .iter()
            .map(|(name, _)| name.clone())
            .collect()
    }

    /// Sets an extended attribute. If that is the access ACL, returns the ACL, which the caller
    /// must apply to the mode.
    pub(super) fn setxattr(
        &mut self,
        name: &[u8],
        value: &[u8],
        mode: XattrMode,
    ) -> Result<Option<PosixAcl>, ErrorCode> {
        let access_acl = match name {
            ACCESS_ACL_XATTR => Some(PosixAcl::decode(value)?),
            DEFAULT_ACL_XATTR => return Err(ErrorCode::InvalidArgument),
            _ => None,
        };
        xattr::check(name, value)?;
        let position = self.xattr_index(name);
        match (position, mode) {
            (Ok(_), XattrMode::Create) => return Err(ErrorCode::AlreadyExists),
            (Err(_), XattrMode::Replace) => return Err(ErrorCode::NoAttribute),
            _ => {}
        }
        let xattrs = &mut self.inode.xattrs;
        let others = xattrs
            .iter()
            .map(|(name, value)| (name.as_slice(), value.as_slice()))
            .filter(|(other, _)| *other != name);
        xattr::check_totals(others.chain([(name, value)]))?;
        match position {
            Ok(index) => xattrs[index].1 = value.to_vec(),
            Err(index) => xattrs.insert(index, (name.to_vec(), value.to_vec())),
        }
        if access_acl.as_ref().is_some_and(PosixAcl::is_minimal) {
            self.removexattr(name)?;
        }
        Ok(access_acl)
    }

    pub(super) fn removexattr(&mut self, name: &[u8]) -> Result<(), ErrorCode> {
        match self.xattr_index(name) {
            Ok(index) => drop(self.inode.xattrs.remove(index)),
            Err(_) if matches!(name, ACCESS_ACL_XATTR | DEFAULT_ACL_XATTR) => {}
            Err(_) => return Err(ErrorCode::NoAttribute),
        }
        Ok(())
    }
}
