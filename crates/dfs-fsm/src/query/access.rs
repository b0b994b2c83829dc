//! Access control: the rules that a credential's [`AccessScope`] imposes on the namespace. The
//! scope can confine a client to a subtree, make it read-only, and map its user ids (root squash,
//! or one fixed user). A credential with any of these limits is *restricted*.
//!
//! A mutation is checked when it is applied, and a read is checked in the same state from which it
//! is answered. No rename can therefore come between a check and the access.
//!
//! **Subtree.** The scope's path is resolved for every request, without following symbolic links.
//! An inode is inside if one of its names is. A file without a name is inside if its last path was,
//! and a file that never had a name belongs to the credential that created it. An inode that is
//! outside is indistinguishable from one that does not exist. The ancestors of the subtree are the
//! exception: they have constant attributes, and only the next component can be looked up in them.
//!
//! **Identity mapping.** The POSIX permission checks apply, including search permission on all
//! directories from the root of the subtree down, because clients can guess inode numbers. The
//! owner of an inode passes the checks regardless of its mode: the leader does not know with which
//! mode a file was opened, and the owner could change the mode anyway. A file without a name stays
//! protected by the directories of its last path; for the directories that were deleted since, the
//! permissions that were recorded with the file apply.
//!
//! **Snapshots** are ordinary directories below `.snapshot`, with the permissions that they had
//! when they were taken.
//!
//! [`AccessScope`]: dfs_types::credential::AccessScope

use std::{
    borrow::Cow,
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
};

use dfs_proto::{
    convert,
    footprint::{Atomicity, Footprint, InodeUse, NameUse, NewEntry, OldEntry},
    v1::{self, mutate_request::Op},
};
use dfs_types::{
    Attr, ErrorCode, FileKind, InodeId, SetAttr, SetTime, SubvolumeId, Timestamp,
    acl::{ACCESS_ACL_XATTR, MAY_READ, MAY_SEARCH, MAY_WRITE, PosixAcl},
    attr::{CAPABILITY_XATTR, may_set_xattr},
    commit::{CommitPrecondition, Edit, FileCommit, NameReservation, NewInode, NewLink},
    credential::{Credential, IdentityMapping},
    lock::LockMode,
};

use super::{dentry, inode, namespace, subvolume};
use crate::{
    core_state::CoreState,
    error::ApplyError,
    records::{
        FileContent, FormerAncestor, GarbageOrigin, Inode, InodeKind, S_ISGID, garbage, trash,
    },
};

/// The set-user-id and set-group-id bits.
const SET_ID_BITS: u32 = 0o6000;
/// The sticky bit.
const S_ISVTX: u32 = 0o1000;

/// Whether a credential can reach an inode. If the inode has several names, the most permissive
/// result counts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Reach {
    Outside,
    /// Inside the subtree, but below a directory that the credential may not search.
    Blocked,
    Inside,
}

/// Memoizes the walks to the root, so that the cost of a request is not the product of its size and
/// the depth of the tree. Valid while no inode is moved or unlinked and no directory's permissions
/// change.
#[derive(Debug, Default)]
pub(crate) struct ReachCache {
    /// The directories on the scope's path, from the root down, as far as they exist. Empty until
    /// it is needed.
    path: Vec<InodeId>,
    /// The root of the subtree, if the whole path exists.
    root: Option<InodeId>,
    linked: BTreeMap<InodeId, Reach>,
}

/// Checks requests of one credential against one state. Every check of an unrestricted credential
/// succeeds without reading the state, even if the inode does not exist.
///
/// # Errors
/// All checks fail with `NotFound` if the inode does not exist or is outside of the subtree, and
/// otherwise with an error for which [`ApplyError::is_denial`] holds.
pub struct AccessChecker<'a> {
    state: &'a CoreState,
    credential: &'a Credential,
    /// Whether the credential is restricted in any way.
    is_restricted: bool,
    cache: RefCell<ReachCache>,
}

impl<'a> AccessChecker<'a> {
    pub(crate) fn with_cache(
        state: &'a CoreState,
        credential: &'a Credential,
        mut cache: ReachCache,
    ) -> Self {
        let is_restricted = !credential.scope.is_unrestricted();
        if is_restricted && cache.path.is_empty() {
            cache.path.push(InodeId::ROOT);
            cache.root = credential
                .scope
                .path
                .components()
                .try_fold(InodeId::ROOT, |dir, name| {
                    let child = dentry::get(state, dir, name)?;
                    inode::directory(state, child).ok()?;
                    cache.path.push(child);
                    Some(child)
                });
        }
        Self {
            state,
            credential,
            is_restricted,
            cache: RefCell::new(cache),
        }
    }

    pub(crate) fn into_cache(self) -> ReachCache {
        self.cache.into_inner()
    }

    /// The top directory of the credential's subtree, if that exists.
    #[must_use]
    pub fn subtree_root(&self) -> Option<InodeId> {
        if self.is_restricted {
            self.cache.borrow().root
        } else {
            Some(InodeId::ROOT)
        }
    }

    fn identity(&self) -> IdentityMapping {
        self.credential.scope.identity
    }

    // Reachability

    fn exists(&self, ino: InodeId) -> bool {
        inode::get(self.state, ino).is_some()
    }

    fn reach_of(&self, ino: InodeId, inode: &Inode) -> Reach {
        if inode.nlink == 0 {
            return self.reach_of_unlinked(ino);
        }
        if inode.is_directory() {
            return self.reach_of_directory(ino);
        }
        if let Some(reach) = self.cache.borrow().linked.get(&ino) {
            return *reach;
        }
        let reach = dentry::names_of(self.state, ino, inode)
            .iter()
            .map(|entry| self.reach_below(entry.parent, self.reach_of_directory(entry.parent)))
            .fold(Reach::Outside, Reach::max);
        self.cache.borrow_mut().linked.insert(ino, reach);
        reach
    }

    fn reach_of_directory(&self, dir: InodeId) -> Reach {
        let mut cache = self.cache.borrow_mut();
        let mut descendants = Vec::new();
        let mut current = dir;
        let mut reach = loop {
            if Some(current) == cache.root {
                break Reach::Inside;
            }
            if let Some(reach) = cache.linked.get(&current) {
                break *reach;
            }
            match inode::get(self.state, current).map(|dir| dir.parent()) {
                Some(Some(parent)) => {
                    descendants.push(current);
                    current = parent;
                }
                Some(None) => break self.reach_of_removed_tree(current),
                None => break Reach::Outside,
            }
        };
        for child in descendants.into_iter().rev() {
            reach = self.reach_below(current, reach);
            cache.linked.insert(child, reach);
            current = child;
        }
        reach
    }

    /// Returns the reach of the entries of `dir`, given the reach of `dir` itself.
    fn reach_below(&self, dir: InodeId, reach: Reach) -> Reach {
        let is_blocked = reach == Reach::Inside
            && self.identity() != IdentityMapping::Trusted
            && !inode::get(self.state, dir).is_some_and(|dir| self.permits(&dir, MAY_SEARCH));
        if is_blocked { Reach::Blocked } else { reach }
    }

    /// Returns the reach of the top of a removed tree, for the inodes below it. The permissions of
    /// the tree's former ancestors are not checked, so a credential with an identity mapping is
    /// always blocked.
    fn reach_of_removed_tree(&self, top: InodeId) -> Reach {
        let path = self.origin(top).and_then(GarbageOrigin::into_path);
        if !path.is_some_and(|path| self.credential.scope.path.contains(&path)) {
            Reach::Outside
        } else if self.identity() == IdentityMapping::Trusted {
            Reach::Inside
        } else {
            Reach::Blocked
        }
    }

    /// Returns where a trash entry or garbage came from.
    fn origin(&self, ino: InodeId) -> Option<GarbageOrigin> {
        match trash::get(self.state.tables(), ino) {
            Some(entry) => Some(GarbageOrigin::Unlinked {
                parent: entry.parent,
                path: entry.path,
                ancestors: entry.ancestors,
            }),
            None => Some(garbage::get(self.state.tables(), ino)?.origin),
        }
    }

    fn reach_of_unlinked(&self, ino: InodeId) -> Reach {
        let (parent, path, ancestors) = match self.origin(ino) {
            Some(GarbageOrigin::Unlinked {
                parent,
                path,
                ancestors,
            }) => (parent, path, ancestors),
            Some(GarbageOrigin::CreatedBy(creator)) if creator == self.credential.id => {
                return Reach::Inside;
            }
            Some(GarbageOrigin::CreatedBy(_)) | None => return Reach::Outside,
        };
        if !self.credential.scope.path.contains(&path) {
            Reach::Outside
        } else if self.exists(parent) {
            self.reach_below(parent, self.reach_of_directory(parent))
        } else if self.identity() == IdentityMapping::Trusted {
            Reach::Inside
        } else {
            self.reach_below_deleted(&ancestors, self.depth_in_subtree(&path))
        }
    }

    /// Returns the reach of a former name whose directory has been deleted. `depth` is the number
    /// of its ancestors that are in the subtree.
    fn reach_below_deleted(&self, ancestors: &[FormerAncestor], depth: usize) -> Reach {
        for dir in ancestors.iter().take(depth) {
            let ino = InodeId(dir.ino);
            if self.exists(ino) {
                return self.reach_below(ino, self.reach_of_directory(ino));
            }
            let is_searchable = self.identity().allows_user(dir.uid)
                || PosixAcl::from_mode(dir.mode).grants(self.identity(), dir.gid, MAY_SEARCH);
            if !is_searchable {
                return Reach::Blocked;
            }
        }
        if ancestors.len() >= depth {
            Reach::Inside
        } else {
            // The permissions of the higher directories are unknown.
            Reach::Blocked
        }
    }

    /// Returns how many of the directories above the absolute `path` are in the subtree, including
    /// its root. The subtree must contain `path`.
    #[must_use]
    pub fn depth_in_subtree(&self, path: &[u8]) -> usize {
        let depth = path.iter().filter(|byte| **byte == b'/').count();
        depth.saturating_sub(self.credential.scope.path.components().count())
    }

    /// If `dir` is an ancestor of the subtree, returns the next component of the scope's path.
    fn next_component(&self, dir: InodeId) -> Option<&'a [u8]> {
        let depth = self
            .cache
            .borrow()
            .path
            .iter()
            .position(|ino| *ino == dir)?;
        self.credential.scope.path.components().nth(depth)
    }

    fn outside_subtree(&self) -> ApplyError {
        let path = self.credential.scope.path.to_string();
        ApplyError::OutsideSubtree { path }
    }

    /// Returns an inode that the credential can reach.
    fn inside(&self, ino: InodeId) -> Result<Inode, ApplyError> {
        let inode = inode::require(self.state, ino)?;
        match self.reach_of(ino, &inode) {
            Reach::Inside => Ok(inode),
            Reach::Blocked => Err(permission_denied(ino)),
            Reach::Outside if self.next_component(ino).is_some() => Err(self.outside_subtree()),
            Reach::Outside => Err(ApplyError::HiddenInode { ino }),
        }
    }

    // Permissions

    fn owns(&self, inode: &Inode) -> bool {
        self.identity().allows_user(inode.uid)
    }

    fn permits(&self, inode: &Inode, wanted: u16) -> bool {
        if self.owns(inode) {
            return true;
        }
        let acl = match inode.xattr(ACCESS_ACL_XATTR) {
            Some(value) => PosixAcl::decode(value).map(|acl| acl.with_mode(inode.mode)),
            None => Ok(PosixAcl::from_mode(inode.mode)),
        };
        acl.is_ok_and(|acl| acl.grants(self.identity(), inode.gid, wanted))
    }

    /// Returns an inode that the credential can reach and on which it has the permissions `wanted`.
    fn require(&self, ino: InodeId, wanted: u16) -> Result<Inode, ApplyError> {
        let inode = self.inside(ino)?;
        if self.permits(&inode, wanted) {
            Ok(inode)
        } else {
            Err(permission_denied(ino))
        }
    }

    fn check(&self, ino: InodeId, wanted: u16) -> Result<(), ApplyError> {
        if self.is_restricted {
            self.require(ino, wanted)?;
        }
        Ok(())
    }

    fn check_not_read_only(&self) -> Result<(), ApplyError> {
        if self.credential.scope.read_only {
            return Err(ApplyError::ReadOnlyCredential);
        }
        Ok(())
    }

    // Reads

    /// Checks that the credential can reach `ino`, which lets it read the attributes, the names of
    /// the extended attributes and the target of a symbolic link.
    ///
    /// # Errors
    /// See [`AccessChecker`].
    pub fn check_reachable(&self, ino: InodeId) -> Result<(), ApplyError> {
        if self.is_restricted {
            self.inside(ino)?;
        }
        Ok(())
    }

    /// Checks that the credential may read the content of a file.
    ///
    /// # Errors
    /// See [`AccessChecker`].
    pub fn check_readable(&self, ino: InodeId) -> Result<(), ApplyError> {
        self.check(ino, MAY_READ)
    }

    /// Checks that the credential may list the entries of a directory with their attributes.
    ///
    /// # Errors
    /// See [`AccessChecker`].
    pub fn check_listable(&self, dir: InodeId) -> Result<(), ApplyError> {
        self.check(dir, MAY_READ | MAY_SEARCH)
    }

    /// Checks that the credential may add entries to a directory.
    ///
    /// # Errors
    /// See [`AccessChecker`].
    pub fn check_writable_directory(&self, dir: InodeId) -> Result<(), ApplyError> {
        self.check_not_read_only()?;
        self.check(dir, MAY_WRITE | MAY_SEARCH)
    }

    /// Checks that the credential may hold a lock on a file. A file that is not committed yet has
    /// no inode, and may be locked if its number is leased to the credential.
    ///
    /// # Errors
    /// See [`AccessChecker`].
    pub fn check_lock(&self, ino: InodeId, mode: LockMode) -> Result<(), ApplyError> {
        if mode == LockMode::Exclusive {
            self.check_not_read_only()?;
        }
        self.check_readable(ino).or_else(|error| {
            let is_own =
                !self.exists(ino) && self.state.namespace().is_leased_to(self.credential.id, ino);
            if is_own { Ok(()) } else { Err(error) }
        })
    }

    /// Returns whether the credential could have opened `ino`, which may be one of its own
    /// uncommitted files.
    #[must_use]
    pub fn may_open(&self, ino: InodeId) -> bool {
        self.check_lock(ino, LockMode::Shared).is_ok()
            || self
                .require(ino, MAY_SEARCH)
                .is_ok_and(|inode| inode.is_directory())
    }

    /// Returns the subvolume whose quota the credential can use through `ino`, or `None` if that is
    /// not a file or directory that it may write.
    #[must_use]
    pub fn writable_subvolume(&self, ino: InodeId) -> Option<SubvolumeId> {
        let inode = inode::get(self.state, ino).filter(|_| !ino.is_snapshot())?;
        let wanted = match inode.kind {
            InodeKind::File(_) => MAY_WRITE,
            InodeKind::Directory { .. } => MAY_WRITE | MAY_SEARCH,
            InodeKind::Symlink { .. } | InodeKind::Special { .. } => return None,
        };
        self.check_not_read_only().ok()?;
        self.check(ino, wanted).ok()?;
        Some(subvolume::containing(self.state, &inode))
    }

    /// Returns whether the credential may have uncommitted chunks (an upload) for `ino`. If the
    /// inode does not exist, it may be a file that is not committed yet, so the answer is yes. That
    /// does not expose the uploads of other clients, because the id of an upload has a random part.
    #[must_use]
    pub fn may_upload(&self, ino: InodeId) -> bool {
        self.check_not_read_only().is_ok()
            && (self.check(ino, MAY_WRITE).is_ok() || !self.exists(ino))
    }

    /// Returns whether the credential may list and restore the trash entry `id`. With an identity
    /// mapping, it must own the file and have search permission on its former directories.
    #[must_use]
    pub fn may_restore(&self, id: InodeId) -> bool {
        !self.is_restricted || self.inside(id).is_ok_and(|inode| self.owns(&inode))
    }

    /// Like [`NamespaceView::getattr`](crate::NamespaceView::getattr), as the credential sees the
    /// inode.
    ///
    /// # Errors
    /// See [`AccessChecker`].
    pub fn getattr(&self, ino: InodeId) -> Result<Attr, ApplyError> {
        if self.is_restricted && self.next_component(ino).is_some() {
            return Ok(ancestor_attr(self.state, ino));
        }
        self.check_reachable(ino)?;
        Ok(self.state.attr_of(ino, &inode::require(self.state, ino)?))
    }

    /// Like [`NamespaceView::lookup`](crate::NamespaceView::lookup), as the credential sees the
    /// directory.
    ///
    /// # Errors
    /// Those of [`NamespaceView::lookup`](crate::NamespaceView::lookup) and of [`AccessChecker`].
    pub fn lookup(&self, parent: InodeId, name: &[u8]) -> Result<Attr, ApplyError> {
        let error = |code| ApplyError::entry(code, parent, name);
        if !self.is_restricted {
            return namespace::lookup(self.state, parent, name).map_err(error);
        }
        match self.next_component(parent) {
            Some(next) if name != next && name != b"." && name != b".." => {
                return Err(self.outside_subtree());
            }
            Some(_) => {}
            None => self.check(parent, MAY_SEARCH)?,
        }
        let found = namespace::lookup(self.state, parent, name).map_err(error)?;
        // Fails if a component of the scope's path is not a directory.
        self.getattr(found.ino)
            .map_err(|_| error(ErrorCode::NotFound))
    }

    /// Like [`NamespaceView::getxattr`](crate::NamespaceView::getxattr), as the credential sees the
    /// inode.
    ///
    /// # Errors
    /// Those of [`NamespaceView::getxattr`](crate::NamespaceView::getxattr) and of
    /// [`AccessChecker`].
    pub fn getxattr(&self, ino: InodeId, name: &[u8]) -> Result<Vec<u8>, ApplyError> {
        if name.starts_with(b"user.") {
            self.check_readable(ino)?;
        } else {
            self.check_reachable(ino)?;
        }
        let value = if self.sees_xattr(name) {
            namespace::getxattr(self.state, ino, name)
        } else {
            Err(ErrorCode::NoAttribute)
        };
        value.map_err(|code| ApplyError::inode(code, ino))
    }

    /// Like [`NamespaceView::listxattr`](crate::NamespaceView::listxattr), as the credential sees
    /// the inode.
    ///
    /// # Errors
    /// See [`AccessChecker`].
    pub fn listxattr(&self, ino: InodeId) -> Result<Vec<Vec<u8>>, ApplyError> {
        self.check_reachable(ino)?;
        let names = namespace::listxattr(self.state, ino);
        let mut names = names.map_err(|code| ApplyError::inode(code, ino))?;
        names.retain(|name| self.sees_xattr(name));
        Ok(names)
    }

    /// Returns the extended attributes whose names start with `prefix`, as names and values. The
    /// ancestors of the subtree have none.
    ///
    /// # Errors
    /// Those of [`Self::check_readable`].
    pub fn xattrs_with_prefix(
        &self,
        ino: InodeId,
        prefix: &[u8],
    ) -> Result<BTreeMap<Vec<u8>, Vec<u8>>, ApplyError> {
        if self.is_restricted && self.next_component(ino).is_some() {
            return Ok(BTreeMap::new());
        }
        self.check_readable(ino)?;
        let inode = inode::require(self.state, ino)?;
        let mut xattrs: BTreeMap<_, _> = inode
            .xattrs
            .iter()
            .filter(|(name, _)| name.starts_with(prefix) && self.sees_xattr(name))
            .map(|(name, value)| (name.to_vec(), value.to_vec()))
            .collect();
        if let Some(acl) = xattrs.get_mut(ACCESS_ACL_XATTR) {
            *acl = self.getxattr(ino, ACCESS_ACL_XATTR)?;
        }
        Ok(xattrs)
    }

    fn sees_xattr(&self, name: &[u8]) -> bool {
        self.identity() == IdentityMapping::Trusted || !name.starts_with(b"trusted.")
    }

    // Mutations

    /// Returns the part of a mutation's footprint (the names and inodes that it uses) that the
    /// credential may change, and that has valid names.
    ///
    /// The leader takes locks and recalls the leases of other clients only for this part. A request
    /// that is going to be denied thus neither delays other clients nor learns anything from them.
    ///
    /// An inode number without an inode is included only if the credential could create the inode:
    /// the number is leased to the credential, or `is_reserved` says that the session shares the
    /// name reservation of that new file. The response lists the inodes of this part. If all unused
    /// numbers were included, a client could tell them from the numbers of other tenants' files.
    #[must_use]
    pub fn permitted_part(
        &self,
        footprint: &Footprint,
        is_reserved: impl Fn(InodeId) -> bool,
    ) -> Footprint {
        let is_batch = footprint.atomicity() == Atomicity::LogPrefix;
        if is_batch && self.identity() != IdentityMapping::Trusted {
            return Footprint::default();
        }
        let may_create = |ino: InodeId| {
            !self.exists(ino)
                && (self.state.namespace().is_leased_to(self.credential.id, ino)
                    || is_reserved(ino))
        };
        // Check each directory once, and not once for each of its names, because its inode may be
        // large.
        let mut dirs = BTreeSet::from_iter(footprint.names().iter().map(|name| name.entry.dir));
        // A write-behind batch may itself create the directories in which it changes names.
        dirs.retain(|dir| {
            self.check_writable_directory(*dir).is_ok() || (is_batch && may_create(*dir))
        });
        footprint.filtered(
            |NameUse { entry, .. }| {
                dfs_types::name::check(&entry.name).is_ok() && dirs.contains(&entry.dir)
            },
            |ino, usage| {
                let wanted = if usage == InodeUse::Read {
                    MAY_READ
                } else {
                    MAY_WRITE
                };
                self.check(ino, wanted).is_ok() || may_create(ino)
            },
        )
    }

    /// Returns the part of the `footprint` of `op` for which the leader may recall the leases of
    /// other clients. That is [`Self::permitted_part`], without what a further rule such as the
    /// sticky bit is going to deny.
    #[must_use]
    pub fn recalled_part(
        &self,
        op: &Op,
        footprint: &Footprint,
        is_reserved: impl Fn(InodeId) -> bool,
    ) -> Footprint {
        // `ClaimDirectories` is not denied as a whole. The leader reduces it to the directories in
        // the returned part.
        if !matches!(op, Op::ClaimDirectories(_)) && self.authorize(op).is_err() {
            return Footprint::default();
        }
        let permitted = self.permitted_part(footprint, is_reserved);
        if self.identity() == IdentityMapping::Trusted || !matches!(op, Op::Commit(_)) {
            return permitted;
        }
        permitted.filtered(
            |name| {
                !name.is_vacated() || self.check_removal(name.entry.dir, &name.entry.name).is_ok()
            },
            |_, _| true,
        )
    }

    /// Checks a mutation, and returns it with the owners and modes that the identity mapping
    /// imposes. The files of a commit and the changes of a batch succeed or fail one by one, so
    /// they are not checked here.
    ///
    /// # Errors
    /// See [`AccessChecker`].
    pub fn authorize<'op>(&self, op: &'op Op) -> Result<Cow<'op, Op>, ApplyError> {
        self.check_not_read_only()?;
        // Write-behind batches are denied to credentials with an identity mapping. A batch bypasses
        // the name reservations that protect other users' new files in a shared directory.
        if matches!(op, Op::Batch(_)) && self.identity() != IdentityMapping::Trusted {
            return Err(not_permitted(InodeId::ROOT));
        }
        if !self.is_restricted || matches!(op, Op::Commit(_) | Op::Batch(_) | Op::Receive(_)) {
            return Ok(Cow::Borrowed(op));
        }
        let footprint = Footprint::of(op);
        self.check_names(&footprint)?;
        let mut op = op.clone();
        match &mut op {
            Op::Mkdir(v1::Mkdir {
                parent, uid, gid, ..
            })
            | Op::Symlink(v1::Symlink {
                parent, uid, gid, ..
            }) => (*uid, *gid) = self.new_owner(Some(InodeId(*parent)), *uid, *gid),
            Op::Mknod(op) => {
                let parent = InodeId(op.parent);
                if matches!(
                    convert::kind(op.kind)?,
                    FileKind::CharDevice | FileKind::BlockDevice
                ) && self.identity() != IdentityMapping::Trusted
                {
                    return Err(not_permitted(parent));
                }
                (op.uid, op.gid) = self.new_owner(Some(parent), op.uid, op.gid);
                op.mode = self.limit_mode(op.mode, op.gid);
            }
            Op::Rename(v1::Rename {
                parent,
                whiteout: Some(v1::Whiteout { uid, gid }),
                ..
            }) => (*uid, *gid) = self.new_owner(Some(InodeId(*parent)), *uid, *gid),
            Op::Link(op) => self.check_link_source(InodeId(op.ino))?,
            Op::SetAttr(op) => {
                let ino = InodeId(op.ino);
                let attrs =
                    self.authorize_attrs(ino, &self.inside(ino)?, convert::set_attr(op)?)?;
                *op = convert::set_attr_to_wire(ino, &attrs);
            }
            Op::RemoveXattr(op) if op.name == CAPABILITY_XATTR => {
                // The kernel removes the file capabilities before a write, so every writer may do
                // so.
                self.check(InodeId(op.ino), MAY_WRITE)?;
            }
            Op::SetXattr(v1::SetXattr { ino, name, .. })
            | Op::RemoveXattr(v1::RemoveXattr { ino, name }) => {
                self.check_xattr_change(InodeId(*ino), name)?;
            }
            Op::Restore(op) => {
                let id = InodeId(op.id);
                if !self.owns(&self.inside(id)?) {
                    return Err(not_permitted(id));
                }
            }
            // `Seal` only gives up the session's own right to modify its write-once files.
            Op::Seal(_) => {}
            // An operation without a rule of its own needs the ordinary permissions.
            _ => {
                for &(ino, usage) in footprint.inodes() {
                    let wanted = if usage == InodeUse::Read {
                        MAY_READ
                    } else {
                        MAY_WRITE
                    };
                    self.check(ino, wanted)?;
                }
            }
        }
        Ok(Cow::Owned(op))
    }

    /// Checks that the credential may add, remove and move the names of one operation.
    fn check_names(&self, footprint: &Footprint) -> Result<(), ApplyError> {
        let mut moved = Vec::new();
        for name @ NameUse { entry, old, new } in footprint.names() {
            // The target of a rename is checked like a removal even if it must be free.
            if !name.is_vacated() && *new != NewEntry::Moved {
                self.check_writable_directory(entry.dir)?;
                continue;
            }
            let found = self.check_removal(entry.dir, &entry.name)?;
            moved.extend(found.filter(|_| *old == OldEntry::Moved));
            // Removing a whole tree would require checking the permissions of all directories in
            // it, which cannot be done in constant time.
            if *old == OldEntry::Detached && self.identity() != IdentityMapping::Trusted {
                return Err(not_permitted(entry.dir));
            }
        }
        // A directory that gets another parent has its `..` entry changed.
        if footprint
            .renamed_between()
            .is_some_and(|[from, to]| from != to)
        {
            for ino in moved {
                if inode::directory(self.state, ino).is_ok() {
                    self.check(ino, MAY_WRITE)?;
                }
            }
        }
        Ok(())
    }

    /// Checks a name reservation, except for its inode number, and returns it with the owner and
    /// mode that the identity mapping imposes. These must be right already, because another client
    /// that opens the reserved name may create the file from the reservation.
    ///
    /// # Errors
    /// See [`AccessChecker`]. `InvalidArgument` if its ACL is invalid.
    pub fn authorize_reservation(
        &self,
        request: &NameReservation,
    ) -> Result<NameReservation, ApplyError> {
        self.check_writable_directory(request.parent)?;
        if !request.access_acl.is_empty() {
            PosixAcl::decode(&request.access_acl)
                .map_err(|code| ApplyError::inode(code, request.ino))?;
        }
        let (uid, gid) = self.new_owner(Some(request.parent), request.uid, request.gid);
        Ok(NameReservation {
            mode: self.limit_mode(request.mode, gid),
            uid,
            gid,
            ..request.clone()
        })
    }

    /// Like [`Self::authorize`], for one file of a commit, which it changes in place. The leader
    /// has checked the number of a new inode, because only the leader knows the reservations that
    /// sessions share.
    pub(crate) fn authorize_file(&self, commit: &mut FileCommit) -> Result<(), ApplyError> {
        let ino = commit.ino;
        // A precondition must not reveal an entry that the credential cannot look up.
        if let Some(CommitPrecondition::Entry { parent, name, file }) = &commit.precondition {
            if file.is_none() {
                self.check(*parent, MAY_SEARCH)?;
            } else if self.lookup(*parent, name).is_err() {
                return Err(ApplyError::PreconditionFailed { ino });
            }
        }
        if let (Some(CommitPrecondition::Claimed(_)), Some(new)) =
            (&commit.precondition, &commit.create)
        {
            self.check_writable_directory(new.parent)?;
        }
        let mut attrs = commit.attrs;
        match &mut commit.create {
            Some(new) if !self.exists(ino) => {
                self.authorize_new_file(ino, new)?;
                let kind = InodeKind::File(FileContent::new(0));
                let inode = Inode::new(kind, new.mode, new.uid, new.gid, new.btime);
                attrs = self.authorize_attrs(ino, &inode, attrs)?;
                if let Some((overwritten, _)) = namespace::overwritten_by(self.state, new) {
                    self.check(overwritten, MAY_WRITE)?;
                    // The new file inherits the owner and mode of the overwritten file, which may
                    // belong to another user. Changing them could turn the new content into a
                    // set-user-id program of that user.
                    attrs.mode = None;
                    attrs.uid = None;
                    attrs.gid = None;
                }
            }
            Some(_) | None => {
                let inode = &self.require(ino, MAY_WRITE)?;
                if !self.owns(inode) {
                    // A commit carries the times at which the client made its changes, but only the
                    // owner may set explicit times. For other users, use the current time.
                    attrs.atime = attrs.atime.and(Some(SetTime::Now));
                    attrs.mtime = attrs.mtime.and(Some(SetTime::Now));
                }
                attrs = self.authorize_attrs(ino, inode, attrs)?;
                let is_modified =
                    commit.replace || !commit.edits.is_empty() || commit.move_from.is_some();
                // A write clears the set-id bits. If the owner sets a mode in the same commit, that
                // mode wins, because the chmod may have followed the write.
                let is_owners_mode = attrs.mode.is_some() && self.owns(inode);
                if is_modified
                    && self.identity() != IdentityMapping::Trusted
                    && inode.mode & SET_ID_BITS != 0
                    && !is_owners_mode
                {
                    attrs.mode = Some(inode.mode & !SET_ID_BITS);
                }
            }
        }
        for edit in &commit.edits {
            if let Edit::Copy { source, .. } = edit
                && *source != ino
            {
                self.check_readable(*source)?;
            }
        }
        if let Some(staged) = commit.move_from {
            self.check(staged, MAY_READ | MAY_WRITE)?;
        }
        commit.attrs = attrs;
        Ok(())
    }

    fn authorize_new_file(&self, ino: InodeId, new: &mut NewInode) -> Result<(), ApplyError> {
        let parent = match self.check_writable_directory(new.parent) {
            Ok(()) if !new.name.is_empty() => Some(new.parent),
            Err(error) if new.link != NewLink::None => return Err(error),
            Ok(()) | Err(_) => {
                new.name.clear();
                // The file gets no name, but its parent still determines its subvolume, and so must
                // be a directory that the credential can reach.
                if self.inside(new.parent).is_err() {
                    new.parent = self.cache.borrow().root.unwrap_or(InodeId::ROOT);
                }
                None
            }
        };
        if let NewLink::Replacing { .. } = new.link {
            self.check_removal(new.parent, &new.name)?;
        }
        for (parent, name) in new.superseded_entries() {
            self.check_removal(parent, name)?;
        }
        if new
            .xattrs
            .iter()
            .any(|(name, _)| !may_set_xattr(self.identity(), name))
        {
            return Err(not_permitted(ino));
        }
        (new.uid, new.gid) = self.new_owner(parent, new.uid, new.gid);
        new.mode = self.limit_mode(new.mode, new.gid);
        Ok(())
    }

    /// Returns the uid and gid of a new inode in `parent`, for a client that has requested `uid`
    /// and `gid`.
    fn new_owner(&self, parent: Option<InodeId>, uid: u32, gid: u32) -> (u32, u32) {
        let (mapped_uid, mapped_gid) = self.identity().map(uid, gid);
        match parent.and_then(|parent| inode::get(self.state, parent)) {
            Some(dir) if dir.mode & S_ISGID != 0 && self.identity() != IdentityMapping::Trusted => {
                (mapped_uid, dir.gid)
            }
            Some(_) | None => (mapped_uid, mapped_gid),
        }
    }

    /// Clears the set-group-id bit unless the credential is in the group, as chmod(2) does.
    fn limit_mode(&self, mode: u32, gid: u32) -> u32 {
        if self.identity().allows_group(gid) {
            mode
        } else {
            mode & !S_ISGID
        }
    }

    fn authorize_attrs(
        &self,
        ino: InodeId,
        inode: &Inode,
        mut attrs: SetAttr,
    ) -> Result<SetAttr, ApplyError> {
        let identity = self.identity();
        if identity == IdentityMapping::Trusted {
            return Ok(attrs);
        }
        if self.owns(inode) {
            let gid = attrs.gid.unwrap_or(inode.gid);
            if attrs.uid.is_some_and(|uid| uid != inode.uid)
                || (gid != inode.gid && !identity.allows_group(gid))
            {
                return Err(not_permitted(ino));
            }
            attrs.mode = attrs.mode.map(|mode| self.limit_mode(mode, gid));
            return Ok(attrs);
        }
        // Other users may only make the changes that a write would make.
        let only_clears_set_id = attrs.mode.is_none_or(|mode| {
            let cleared = inode.mode & !mode;
            inode.content().is_some() && mode & !inode.mode == 0 && cleared & !SET_ID_BITS == 0
        });
        let sets_time = [attrs.atime, attrs.mtime]
            .iter()
            .flatten()
            .any(|time| *time != SetTime::Now);
        if attrs.changes_owner() || !only_clears_set_id || sets_time {
            return Err(not_permitted(ino));
        }
        if !self.permits(inode, MAY_WRITE) || matches!(inode.kind, InodeKind::Symlink { .. }) {
            return Err(permission_denied(ino));
        }
        Ok(attrs)
    }

    /// Checks that an entry may be removed or replaced, and returns its inode if it exists.
    fn check_removal(&self, parent: InodeId, name: &[u8]) -> Result<Option<InodeId>, ApplyError> {
        let dir = self.require(parent, MAY_WRITE | MAY_SEARCH)?;
        let Some(ino) = dentry::get(self.state, parent, name) else {
            return Ok(None);
        };
        if dir.mode & S_ISVTX != 0
            && !self.owns(&dir)
            && !self.owns(&inode::require(self.state, ino)?)
        {
            return Err(not_permitted(ino));
        }
        Ok(Some(ino))
    }

    /// Applies the rule of Linux's `fs.protected_hardlinks`, so that a client cannot retain another
    /// user's file, such as a set-user-id program that is about to be replaced.
    fn check_link_source(&self, ino: InodeId) -> Result<(), ApplyError> {
        let inode = &self.inside(ino)?;
        let is_harmless = inode.content().is_some()
            && inode.mode & SET_ID_BITS == 0
            && self.permits(inode, MAY_READ | MAY_WRITE);
        if self.owns(inode) || is_harmless {
            Ok(())
        } else {
            Err(not_permitted(ino))
        }
    }

    /// Implements the rules of xattr(7) for an unprivileged process.
    fn check_xattr_change(&self, ino: InodeId, name: &[u8]) -> Result<(), ApplyError> {
        let inode = &self.inside(ino)?;
        if !may_set_xattr(self.identity(), name) {
            return Err(not_permitted(ino));
        }
        let is_open_to_writers = name.starts_with(b"user.")
            && match inode.kind {
                InodeKind::File(_) => true,
                InodeKind::Directory { .. } => inode.mode & S_ISVTX == 0,
                InodeKind::Symlink { .. } | InodeKind::Special { .. } => false,
            };
        if !self.owns(inode) && !is_open_to_writers {
            return Err(not_permitted(ino));
        }
        self.check(ino, MAY_WRITE)
    }
}

/// Returns the attributes that an ancestor of the subtree appears to have.
fn ancestor_attr(state: &CoreState, ino: InodeId) -> Attr {
    let ancestor = Inode {
        nlink: 1,
        ..Inode::new(
            InodeKind::EMPTY_DIRECTORY,
            0o111,
            0,
            0,
            Timestamp::default(),
        )
    };
    state.attr_of(ino, &ancestor)
}

fn permission_denied(ino: InodeId) -> ApplyError {
    let code = ErrorCode::PermissionDenied;
    ApplyError::DeniedToIdentity { ino, code }
}

fn not_permitted(ino: InodeId) -> ApplyError {
    let code = ErrorCode::NotPermitted;
    ApplyError::DeniedToIdentity { ino, code }
}
