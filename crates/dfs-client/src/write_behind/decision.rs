//! Decides from the cache whether a change can be logged, and applies it there.
//!
//! Each operation mirrors the state machine for the ordinary, successful case. It returns `None` before
//! its first effect if anything is unknown or unusual, and the leader then decides. Errors are never
//! decided here.

use std::time::Duration;

use dfs_lease::{DentryName, EntryTarget, ExclusiveLease, ExclusiveMode, LeaseKey, Target};
use dfs_proto::{
    convert,
    v1::{self, mutate_request::Op},
};
use dfs_types::{
    Attr, FileKind, InodeId, SetAttr, Timestamp, XattrPresence, commit::DirectoryClaim,
    subvolume::SNAPSHOT_DIRECTORY,
};

use crate::{
    file::LoggableFile,
    metadata_cache::{LeaseCache, LoggedTargets},
    session::Session,
    types::{NamespaceChange, S_ISGID, inherited_gid},
};

/// The part of the term that must remain, so that a change is sent before the term could end.
const TERM_MIN: Duration = Duration::from_millis(400);

/// Maximum length of the target of a logged symbolic link, in bytes.
const SYMLINK_TARGET_MAX: usize = 2048;

/// The link count at which the leader decides about a further link.
const LINKS_MAX: u32 = 1024;

/// One change that is being decided.
pub(crate) struct Decision<'a> {
    table: &'a mut LeaseCache,
    /// On the clock of the cache.
    now: Duration,
    session: &'a Session,
    time: Timestamp,
    change: v1::LoggedChange,
    targets: LoggedTargets,
}

impl<'a> Decision<'a> {
    pub(super) fn new(
        table: &'a mut LeaseCache,
        now: Duration,
        session: &'a Session,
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
            time,
            change,
            targets: LoggedTargets::default(),
        }
    }

    /// Ends a decision that has succeeded.
    pub(super) fn finish(self) -> (v1::LoggedChange, LoggedTargets) {
        self.table.begin_logged(&self.targets.targets);
        (self.change, self.targets)
    }

    // Checks

    /// Makes the change depend on a directory that is leased for write-behind, and returns the claim.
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

    fn directory(&mut self, dir: u64) -> Option<Attr> {
        self.claim(InodeId(dir))?;
        self.attr(InodeId(dir))
    }

    /// Returns the inode of a name, if it has one.
    fn entry(&mut self, dir: &Attr, name: &[u8]) -> Option<Option<InodeId>> {
        let found = self.table.entry(dir.ino, name, self.now)?.value;
        (name != SNAPSHOT_DIRECTORY).then_some(found.map(|target| target.ino))
    }

    /// Checks that no inode and no open file has a name.
    fn check_free(&mut self, dir: &Attr, name: &[u8]) -> Option<()> {
        let reservations = self.session.reservations();
        let is_free = self.entry(dir, name)?.is_none()
            && !reservations.may_have(|other| other.parent == dir.ino && other.name == name);
        is_free.then_some(())
    }

    /// Returns an entry of a claimed directory, if no other client can reach it without a recall.
    fn member(&mut self, ino: InodeId) -> Option<Attr> {
        let attr = self.attr(ino)?;
        if attr.kind == FileKind::Directory {
            self.claim(ino)?;
        } else if attr.nlink > 1 && !self.table.is_logged(&Target::Inode(ino)) {
            // Only links that are still in the log are known to be in claimed directories.
            return None;
        }
        Some(attr)
    }

    /// Like [`Self::member`] for any inode, and returns the lease that covers it too.
    fn inode(&mut self, ino: InodeId) -> Option<(Attr, LeaseKey)> {
        let attr = self.member(ino)?;
        if attr.kind == FileKind::Directory {
            return Some((attr, LeaseKey::Inode(ino)));
        }
        let dir = self.table.covering_directory(ino)?;
        self.claim(dir)?;
        Some((attr, LeaseKey::Directory(dir)))
    }

    // Effects

    fn send(&mut self, op: Op) {
        self.change.request = Some(v1::MutateRequest {
            op: Some(op),
            ..v1::MutateRequest::default()
        });
    }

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

    /// Like [`Self::set_inode`], for an entry of `dir`.
    fn set_member(&mut self, attr: Attr, dir: &Attr) -> Attr {
        let key = match attr.kind {
            FileKind::Directory => LeaseKey::Inode(attr.ino),
            _ => LeaseKey::Directory(dir.ino),
        };
        self.set_inode(attr, key)
    }

    /// Stores a directory whose entries have changed.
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

    pub(super) fn create_file(&mut self, file: &LoggableFile) -> Option<()> {
        let claim = self.claim(file.parent)?;
        let dir = self.attr(file.parent)?;
        // A name from a lease that has lapsed is fenced by its own commit.
        if self.entry(&dir, &file.name)?.is_some()
            || file.claim.is_some_and(|reserved| reserved != claim)
        {
            return None;
        }
        self.add_inode(file.attr.clone(), &dir, &file.name);
        // The commit keeps the ctime that the open file had, because `close()` changes no time.
        self.table
            .log_attr(file.attr.clone(), LeaseKey::Directory(dir.ino));
        match file.keeps_parent_mtime {
            true => self.set_inode(dir, LeaseKey::Inode(file.parent)),
            false => self.touch(dir),
        };
        Some(())
    }

    pub(crate) fn mkdir(&mut self, op: &v1::Mkdir, ino: InodeId) -> Option<NamespaceChange> {
        let mut dir = self
            .directory(op.parent)
            .filter(|dir| !dir.xattrs.has_default_acl)?;
        self.check_free(&dir, &op.name)?;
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
        self.send(Op::Mkdir(op.clone()));
        Some(self.result(attr, dir))
    }

    pub(crate) fn symlink(&mut self, op: &v1::Symlink, ino: InodeId) -> Option<NamespaceChange> {
        if !(1..=SYMLINK_TARGET_MAX).contains(&op.target.len()) || op.target.contains(&0) {
            return None;
        }
        let dir = self.directory(op.parent)?;
        self.check_free(&dir, &op.name)?;
        let attr = Attr {
            size: op.target.len() as u64,
            ..self.new_attr(ino, FileKind::Symlink, &dir, (op.uid, op.gid))
        };
        let attr = self.add_inode(attr, &dir, &op.name);
        self.change.new_ino = ino.0;
        self.send(Op::Symlink(op.clone()));
        Some(self.result(attr, dir))
    }

    pub(crate) fn link(&mut self, op: &v1::Link) -> Option<NamespaceChange> {
        let dir = self.directory(op.parent)?;
        self.check_free(&dir, &op.name)?;
        let (mut attr, _) = self.inode(InodeId(op.ino))?;
        if attr.kind == FileKind::Directory
            || attr.subvolume != dir.subvolume
            || attr.nlink >= LINKS_MAX
        {
            return None;
        }
        attr.nlink += 1;
        self.set_entry(&dir, &op.name, Some(&attr));
        let attr = self.set_member(attr, &dir);
        self.send(Op::Link(op.clone()));
        Some(self.result(attr, dir))
    }

    /// The kernel has checked the sticky bit, with attributes that no other client can have changed.
    pub(crate) fn unlink(&mut self, op: &v1::Unlink) -> Option<NamespaceChange> {
        let dir = self.directory(op.parent)?;
        let ino = self.entry(&dir, &op.name)??;
        let mut attr = self
            .member(ino)
            .filter(|attr| attr.kind != FileKind::Directory)?;
        attr.nlink -= 1;
        self.set_entry(&dir, &op.name, None);
        let attr = self.set_member(attr, &dir);
        self.send(Op::Unlink(op.clone()));
        Some(self.result(attr, dir))
    }

    pub(crate) fn rmdir(&mut self, op: &v1::Rmdir) -> Option<NamespaceChange> {
        let mut dir = self.directory(op.parent)?;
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
        self.send(Op::Rmdir(op.clone()));
        Some(self.result(attr, dir))
    }

    /// A directory is renamed only within its parent, because a move could create a cycle.
    pub(crate) fn rename(&mut self, op: &v1::Rename) -> Option<NamespaceChange> {
        let from = self.directory(op.parent)?;
        let to = self.directory(op.new_parent)?;
        let ino = self.entry(&from, &op.name)??;
        let attr = self.member(ino)?;
        let replaced = match self.entry(&to, &op.new_name)? {
            Some(replaced) => Some(self.member(replaced)?),
            None => self.check_free(&to, &op.new_name).map(|()| None)?,
        };
        let is_directory = attr.kind == FileKind::Directory;
        let is_ordinary = !op.exchange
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
        self.set_entry(&from, &op.name, None);
        self.set_entry(&to, &op.new_name, Some(&attr));
        let attr = self.set_member(attr, &to);
        let replaced = replaced.map(|replaced| {
            self.set_member(
                Attr {
                    nlink: replaced.nlink - 1,
                    ..replaced
                },
                &to,
            )
        });
        self.send(Op::Rename(op.clone()));
        let other = (to.ino != from.ino).then(|| self.touch(to));
        let mut change = self.result(attr, from);
        change.dirs.extend(other);
        Some(NamespaceChange { replaced, ..change })
    }

    pub(crate) fn setattr(&mut self, ino: InodeId, change: &SetAttr) -> Option<Attr> {
        let (mut attr, key) = self.inode(ino)?;
        // A change of the owner removes them.
        if attr.xattrs.has_capability {
            return None;
        }
        attr.mode = change.mode.map_or(attr.mode, |mode| mode & 0o7777);
        attr.uid = change.uid.unwrap_or(attr.uid);
        attr.gid = change.gid.unwrap_or(attr.gid);
        attr.atime = change.atime.map_or(attr.atime, |time| time.at(self.time));
        attr.mtime = change.mtime.map_or(attr.mtime, |time| time.at(self.time));
        self.send(Op::SetAttr(convert::set_attr_to_wire(ino, change)));
        Some(self.set_inode(attr, key))
    }
}
