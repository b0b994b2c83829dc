//! Decides from the cache whether a change can be logged for write-behind, and applies the change
//! to the cache.
//!
//! Each operation mirrors the state machine for the ordinary, successful case. If anything is
//! unknown or unusual, the operation returns `None` before it has had any effect, and the change is
//! sent to the leader instead. Only the leader decides that a change fails.
//!
//! A logged change must carry the *claim* of each directory that it depends on. A claim is the
//! fencing token that came with the directory's exclusive lease (see "Who may create a name" in
//! `docs/metadata.md`). If a required claim is missing, the state machine fails the change, and the
//! rest of the log is lost. The client therefore computes the required claims with the same
//! function as the state machine. This relies on one invariant: if the cache has a file with one
//! link under the lease on a directory, then the file's name is in that directory.

use std::{sync::Arc, time::Duration};

use dfs_lease::{DentryName, EntryTarget, ExclusiveLease, ExclusiveMode, LeaseKey, Target};
use dfs_proto::{
    convert,
    footprint::{ClaimResolver, Footprint},
    space::SpacePool,
    v1::{self, SpaceKind, mutate_request::Op},
};
use dfs_types::{
    Attr, FileKind, InodeId, SetAttr, Timestamp, XattrPresence, commit::DirectoryClaim,
    name::LOGGED_LEVELS_MAX, subvolume::SNAPSHOT_DIRECTORY,
};

use crate::{
    file::LoggableFile,
    state::{
        metadata_cache::{LeaseCache, LoggedTargets},
        session::{Session, SpaceCharge, SpaceGrants},
    },
    types::{NamespaceChange, S_ISGID, inherited_gid},
};

/// A change is logged only if at least this much of the lease term remains, so that it can be sent
/// before the term ends.
const TERM_MIN: Duration = Duration::from_millis(400);

/// Maximum length of the target of a logged symbolic link, in bytes.
const SYMLINK_TARGET_MAX: usize = 2048;

/// A link to a file that already has this many links is not logged, but sent to the leader.
const LINKS_MAX: u32 = 1024;

/// Looks up the names and inodes of a change in the cache, to compute the claims that it requires.
struct CachedNamespace<'a> {
    table: &'a mut LeaseCache,
    now: Duration,
    /// Whether every lookup so far has hit the cache.
    is_complete: bool,
}

impl ClaimResolver for CachedNamespace<'_> {
    fn entry(&mut self, dir: InodeId, name: &[u8]) -> Option<InodeId> {
        let cached = self.table.entry(dir, name, self.now);
        self.is_complete &= cached.is_some();
        Some(cached?.value?.ino)
    }

    /// Also returns a directory for a file with several links, although the state machine requires
    /// no claim for such a file. A change of the file would otherwise not be fenced by any claim.
    fn claimed_directory(&mut self, ino: InodeId, found_in: Option<InodeId>) -> Option<InodeId> {
        let dir = match self.table.attr(ino, self.now).map(|attr| attr.value.kind) {
            Some(FileKind::Directory) => Some(ino),
            Some(_) => found_in.or_else(|| self.table.covering_directory(ino)),
            None => None,
        };
        self.is_complete &= dir.is_some();
        dir
    }
}

/// One change that is being decided.
pub(crate) struct Decision<'a> {
    table: &'a mut LeaseCache,
    /// The current time, on the clock of the cache.
    now: Duration,
    session: &'a Session,
    space: &'a Arc<SpaceGrants>,
    charge: SpaceCharge,
    time: Timestamp,
    change: v1::LoggedChange,
    targets: LoggedTargets,
}

impl<'a> Decision<'a> {
    pub(super) fn new(
        table: &'a mut LeaseCache,
        now: Duration,
        session: &'a Session,
        space: &'a Arc<SpaceGrants>,
        time: Timestamp,
    ) -> Self {
        let change = v1::LoggedChange {
            time_ns: time.saturating_ns(),
            ..v1::LoggedChange::default()
        };
        Self {
            table,
            now,
            session,
            space,
            charge: SpaceCharge::default(),
            time,
            change,
            targets: LoggedTargets::default(),
        }
    }

    /// Ends a decision that has succeeded.
    pub(super) fn finish(self) -> (v1::LoggedChange, LoggedTargets, SpaceCharge) {
        self.table.begin_logged(&self.targets.targets);
        (self.change, self.targets, self.charge)
    }

    // Checks

    /// Makes `op` the request of the change, and adds the claims that its footprint requires.
    fn begin(&mut self, op: Op) -> Option<()> {
        let mut namespace = CachedNamespace {
            table: self.table,
            now: self.now,
            is_complete: true,
        };
        let dirs = Footprint::of(&op).required_claims(&mut namespace);
        if !namespace.is_complete {
            return None;
        }
        for dir in dirs {
            self.claim(dir)?;
        }
        self.change.request = Some(v1::MutateRequest {
            op: Some(op),
            ..v1::MutateRequest::default()
        });
        Some(())
    }

    /// Adds the claim on `dir` to the change, and returns it. Returns `None` unless this session
    /// has `dir` leased for write-behind, with enough of the term left.
    fn claim(&mut self, dir: InodeId) -> Option<DirectoryClaim> {
        let leased = self.table.exclusive(dir, self.now)?;
        let ExclusiveLease { mode, claim } = leased.value;
        if mode != ExclusiveMode::WriteBehind
            || claim.writer != self.session.id()
            || leased.remaining < TERM_MIN
        {
            return None;
        }
        let claimed = v1::ClaimedDirectory {
            ino: dir.0,
            epoch: claim.epoch,
        };
        if !self.change.directories.contains(&claimed) {
            self.change.directories.push(claimed);
        }
        Some(claim)
    }

    fn attr(&mut self, ino: InodeId) -> Option<Attr> {
        let attr = self.table.attr(ino, self.now)?.value;
        (attr.nlink > 0).then(|| attr.clone())
    }

    /// Returns the inode of a name: `Some(None)` if the name does not exist, and `None` if it is
    /// not cached or is `.snapshot`.
    fn entry(&mut self, dir: &Attr, name: &[u8]) -> Option<Option<InodeId>> {
        let found = self.table.entry(dir.ino, name, self.now)?.value;
        (name != SNAPSHOT_DIRECTORY).then_some(found.map(|target| target.ino))
    }

    /// Checks that a name neither exists nor is reserved for an uncommitted file of this client.
    fn check_free(&mut self, dir: &Attr, name: &[u8]) -> Option<()> {
        let reservations = self.session.reservations();
        let is_free = self.entry(dir, name)?.is_none()
            && !reservations.may_have(|other| other.parent == dir.ino && other.name == name);
        is_free.then_some(())
    }

    /// Sets aside the quota for a new inode or link in `dir`.
    fn charge_inode(&mut self, dir: &Attr) -> Option<()> {
        let pool = SpacePool {
            kind: SpaceKind::Inodes,
            subvolume: dir.subvolume,
        };
        let Some(charge) = self.space.try_charge_for_log(pool, 1) else {
            self.space.prefetch(dir.subvolume);
            return None;
        };
        self.charge = charge;
        Some(())
    }

    /// Returns the attributes of an inode in a claimed directory, provided that no other client can
    /// reach the inode without recalling this client's leases.
    fn member(&mut self, ino: InodeId) -> Option<Attr> {
        let attr = self.attr(ino)?;
        // A file with several links may have one in a directory that this client has not leased.
        // Only links that are still in the log are known to be in claimed directories.
        let is_private = attr.kind == FileKind::Directory
            || attr.nlink == 1
            || self.table.is_logged(&Target::Inode(ino));
        is_private.then_some(attr)
    }

    /// Returns the attributes of a file after it has lost `name` in `dir`, and the lease that then
    /// covers them.
    ///
    /// If one link remains, later changes of the file must claim the directory of that link, which
    /// need not be `dir`. The cache does not record the names of an inode, so the link is only
    /// found if it is in the log.
    fn without_name(&mut self, file: Attr, dir: &Attr, name: &[u8]) -> Option<(Attr, LeaseKey)> {
        let nlink = file.nlink - 1;
        let mut parent = dir.ino;
        if nlink == 1 {
            let removed = DentryName::new(dir.ino, name);
            let others = self.table.logged_names().filter(|other| **other != removed);
            let others: Vec<_> = others.cloned().collect();
            parent = others.iter().find_map(|other| {
                let target = self.table.entry(other.dir, &other.name, self.now)?.value?;
                (target.ino == file.ino).then_some(other.dir)
            })?;
        }
        Some((Attr { nlink, ..file }, LeaseKey::Directory(parent)))
    }

    // Effects

    fn set_entry(&mut self, dir: &Attr, name: &[u8], inode: Option<&Attr>) {
        let target = inode.map(|attr| EntryTarget {
            ino: attr.ino,
            kind: attr.kind,
        });
        self.table.log_entry(dir.ino, name, target);
        self.targets
            .targets
            .push(Target::Name(DentryName::new(dir.ino, name)));
    }

    /// Stores `attr` with the ctime of the change.
    fn set_inode(&mut self, mut attr: Attr, key: LeaseKey) -> Attr {
        attr.ctime = self.time;
        self.targets.targets.push(Target::Inode(attr.ino));
        self.table.log_attr(attr.clone(), key);
        attr
    }

    /// Like [`Self::set_inode`], for an inode that has a name in `dir`.
    fn set_member(&mut self, attr: Attr, dir: &Attr) -> Attr {
        let key = match attr.kind {
            FileKind::Directory => LeaseKey::Inode(attr.ino),
            _ => LeaseKey::Directory(dir.ino),
        };
        self.set_inode(attr, key)
    }

    /// Updates the mtime and the ctime of a directory whose entries have changed.
    fn touch(&mut self, dir: Attr) -> Attr {
        let key = LeaseKey::Inode(dir.ino);
        self.set_inode(
            Attr {
                mtime: self.time,
                ..dir
            },
            key,
        )
    }

    /// Gives a new inode its name.
    fn add_inode(&mut self, attr: Attr, dir: &Attr, name: &[u8]) -> Attr {
        self.targets.created = Some(EntryTarget {
            ino: attr.ino,
            kind: attr.kind,
        });
        self.set_entry(dir, name, Some(&attr));
        self.set_member(attr, dir)
    }

    fn new_attr(&self, ino: InodeId, kind: FileKind, dir: &Attr, (uid, gid): (u32, u32)) -> Attr {
        Attr {
            ino,
            kind,
            mode: 0o777,
            uid,
            gid: inherited_gid(dir, gid),
            size: 0,
            nlink: 1,
            atime: self.time,
            mtime: self.time,
            ctime: self.time,
            btime: self.time,
            rdev: 0,
            generation: 0,
            data_version: 0,
            allocated_bytes: 0,
            allocated_blocks: 0,
            xattrs: XattrPresence::default(),
            subvolume: dir.subvolume,
            write_once: dir.write_once,
        }
    }

    fn result(&mut self, attr: Attr, dir: Attr) -> NamespaceChange {
        NamespaceChange {
            attr,
            dirs: vec![self.touch(dir)],
            replaced: None,
        }
    }

    // Operations

    /// Logs the first commit of a new file. The request itself is built when the batch is sent. It
    /// gives a free name to a new inode, so it requires only the claim on the file's directory.
    pub(super) fn create_file(&mut self, file: &LoggableFile) -> Option<()> {
        let claim = self.claim(file.parent)?;
        let dir = self.attr(file.parent)?;
        // If the name was reserved under another claim than the current one, that lease has ended,
        // and another client may have used the name. The file then needs an ordinary commit, which
        // carries the old claim as its fence.
        if self.entry(&dir, &file.name)?.is_some()
            || file.claim.is_some_and(|reserved| reserved != claim)
        {
            return None;
        }
        // If the directory has become a subvolume since the file was opened, the space for the file
        // was not set aside from that subvolume's quota.
        if file.attr.subvolume != dir.subvolume || !self.space.covers(dir.subvolume) {
            return None;
        }
        self.add_inode(file.attr.clone(), &dir, &file.name);
        // The commit keeps the ctime that the open file had, because `close()` changes no time.
        self.table
            .log_attr(file.attr.clone(), LeaseKey::Directory(dir.ino));
        if file.keeps_parent_mtime {
            self.set_inode(dir, LeaseKey::Inode(file.parent))
        } else {
            self.touch(dir)
        };
        Some(())
    }

    pub(crate) fn mkdir(&mut self, op: &v1::Mkdir, ino: InodeId) -> Option<NamespaceChange> {
        self.begin(Op::Mkdir(op.clone()))?;
        if self.table.logged_levels(InodeId(op.parent)) >= LOGGED_LEVELS_MAX {
            return None;
        }
        let mut dir = self
            .attr(InodeId(op.parent))
            .filter(|dir| !dir.xattrs.has_default_acl)?;
        self.check_free(&dir, &op.name)?;
        self.charge_inode(&dir)?;
        let attr = Attr {
            mode: (op.mode & !op.umask & 0o7777) | (dir.mode & S_ISGID),
            nlink: 2,
            ..self.new_attr(ino, FileKind::Directory, &dir, (op.uid, op.gid))
        };
        let claim = DirectoryClaim {
            writer: self.session.id(),
            epoch: DirectoryClaim::FIRST_EPOCH,
        };
        let mode = ExclusiveMode::WriteBehind;
        self.table
            .log_directory(ino, dir.ino, ExclusiveLease { mode, claim });
        let attr = self.add_inode(attr, &dir, &op.name);
        dir.nlink = dir.nlink.saturating_add(1);
        self.change.new_ino = ino.0;
        Some(self.result(attr, dir))
    }

    pub(crate) fn symlink(&mut self, op: &v1::Symlink, ino: InodeId) -> Option<NamespaceChange> {
        self.begin(Op::Symlink(op.clone()))?;
        if !(1..=SYMLINK_TARGET_MAX).contains(&op.target.len()) || op.target.contains(&0) {
            return None;
        }
        let dir = self.attr(InodeId(op.parent))?;
        self.check_free(&dir, &op.name)?;
        self.charge_inode(&dir)?;
        let attr = Attr {
            size: op.target.len() as u64,
            ..self.new_attr(ino, FileKind::Symlink, &dir, (op.uid, op.gid))
        };
        let attr = self.add_inode(attr, &dir, &op.name);
        self.change.new_ino = ino.0;
        Some(self.result(attr, dir))
    }

    pub(crate) fn link(&mut self, op: &v1::Link) -> Option<NamespaceChange> {
        self.begin(Op::Link(op.clone()))?;
        let dir = self.attr(InodeId(op.parent))?;
        self.check_free(&dir, &op.name)?;
        self.charge_inode(&dir)?;
        let mut attr = self.member(InodeId(op.ino))?;
        if attr.kind == FileKind::Directory
            || attr.subvolume != dir.subvolume
            || attr.nlink >= LINKS_MAX
        {
            return None;
        }
        attr.nlink += 1;
        self.set_entry(&dir, &op.name, Some(&attr));
        let attr = self.set_member(attr, &dir);
        Some(self.result(attr, dir))
    }

    /// The sticky bit needs no check here. The kernel has checked it, with attributes that no other
    /// client can have changed.
    pub(crate) fn unlink(&mut self, op: &v1::Unlink) -> Option<NamespaceChange> {
        self.begin(Op::Unlink(op.clone()))?;
        let dir = self.attr(InodeId(op.parent))?;
        let ino = self.entry(&dir, &op.name)??;
        let file = self
            .member(ino)
            .filter(|attr| attr.kind != FileKind::Directory)?;
        let (attr, key) = self.without_name(file, &dir, &op.name)?;
        self.set_entry(&dir, &op.name, None);
        let attr = self.set_inode(attr, key);
        Some(self.result(attr, dir))
    }

    pub(crate) fn rmdir(&mut self, op: &v1::Rmdir) -> Option<NamespaceChange> {
        // `ends_rule` matters only for the root of a subvolume, whose removal is never logged.
        self.begin(Op::Rmdir(v1::Rmdir {
            ends_rule: false,
            ..op.clone()
        }))?;
        let mut dir = self.attr(InodeId(op.parent))?;
        let ino = self.entry(&dir, &op.name)??;
        let mut attr = self.member(ino)?;
        let is_removable = attr.kind == FileKind::Directory
            && attr.subvolume == dir.subvolume
            && self.table.page(ino, b"", 1, self.now)?.entries.is_empty()
            && !self
                .session
                .reservations()
                .may_have(|other| other.parent == ino);
        if !is_removable {
            return None;
        }
        attr.nlink = 0;
        dir.nlink -= 1;
        self.set_entry(&dir, &op.name, None);
        let attr = self.set_member(attr, &dir);
        Some(self.result(attr, dir))
    }

    /// The rename of a directory is logged only within one parent. A move to another parent could
    /// create a cycle, which only the leader can rule out.
    pub(crate) fn rename(&mut self, op: &v1::Rename) -> Option<NamespaceChange> {
        self.begin(Op::Rename(op.clone()))?;
        let from = self.attr(InodeId(op.parent))?;
        let to = self.attr(InodeId(op.new_parent))?;
        let ino = self.entry(&from, &op.name)??;
        let attr = self.member(ino)?;
        let replaced = match self.entry(&to, &op.new_name)? {
            Some(replaced) => Some(self.member(replaced)?),
            None => self.check_free(&to, &op.new_name).map(|()| None)?,
        };
        let is_directory = attr.kind == FileKind::Directory;
        let is_ordinary = !op.exchange
            && op.whiteout.is_none()
            && from.subvolume == to.subvolume
            && (!is_directory || from.ino == to.ino)
            && replaced.as_ref().is_none_or(|replaced| {
                !op.no_replace
                    && !is_directory
                    && replaced.kind != FileKind::Directory
                    && replaced.ino != ino
            });
        if !is_ordinary {
            return None;
        }
        let replaced = match replaced {
            Some(file) => Some(self.without_name(file, &to, &op.new_name)?),
            None => None,
        };
        self.set_entry(&from, &op.name, None);
        self.set_entry(&to, &op.new_name, Some(&attr));
        let attr = self.set_member(attr, &to);
        let replaced = replaced.map(|(attr, key)| self.set_inode(attr, key));
        let other = (to.ino != from.ino).then(|| self.touch(to));
        let mut change = self.result(attr, from);
        change.dirs.extend(other);
        Some(NamespaceChange { replaced, ..change })
    }

    pub(crate) fn setattr(&mut self, ino: InodeId, change: &SetAttr) -> Option<Attr> {
        self.begin(Op::SetAttr(convert::set_attr_to_wire(ino, change)))?;
        let mut attr = self.member(ino)?;
        let key = match attr.kind {
            FileKind::Directory => LeaseKey::Inode(ino),
            _ => LeaseKey::Directory(self.table.covering_directory(ino)?),
        };
        // A change of the owner removes the file's capabilities (`security.capability`), so leave
        // such a file to the leader.
        if attr.xattrs.has_capability {
            return None;
        }
        attr.mode = change.mode.map_or(attr.mode, |mode| mode & 0o7777);
        attr.uid = change.uid.unwrap_or(attr.uid);
        attr.gid = change.gid.unwrap_or(attr.gid);
        attr.atime = change.atime.map_or(attr.atime, |time| time.at(self.time));
        attr.mtime = change.mtime.map_or(attr.mtime, |time| time.at(self.time));
        Some(self.set_inode(attr, key))
    }
}
