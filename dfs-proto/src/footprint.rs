//! The footprint of a mutation: the names and inodes that it reads and changes, and how much it can
//! add.
//!
//! A mutation is a client's request to change the metadata. [`Footprint::of`] is the only function
//! that derives its footprint. Access checks, the recall of cache leases, the leader's locks on
//! names, space accounting, the client's cache and write-behind all consult the footprint, so they
//! cannot disagree about what an operation touches.
//!
//! A footprint depends only on the request, and is an upper bound: the operation may fail, or turn
//! out to change less. Two questions also depend on the namespace, which the caller supplies from
//! the replicated state or from its cache: [`Footprint::relinked_inodes`] and
//! [`Footprint::required_claims`].
//!
//! # Claims
//!
//! With write-behind, a client completes changes locally in directories that it has leased
//! exclusively, and sends these *logged changes* to the leader later, in a *batch*. Each directory
//! records a *claim*: the session that last changed a name in it, and a counter. A logged change
//! carries the claims of the directories on which it depends, and fails if another session has
//! since changed a name or an inode that the change uses there. Before feature version 3, it fails
//! if any of these claims has ended.
//!
//! # Compatibility
//!
//! The state machine checks access and claims by walking a footprint. The order of the names
//! decides which error it reports, and every lookup counts towards the limit on the work of one
//! command. All metadata nodes must compute the same result, so changing the order or the lookups
//! of an existing operation requires a new feature version.

use std::collections::BTreeSet;

use dfs_lease::DentryName;
use dfs_types::{InodeId, subvolume::Usage};

use crate::v1::{self, edit, mutate_request::Op, new_inode::Link};

/// What an operation does with the inode to which a name refers beforehand.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OldEntry {
    /// The name must not exist.
    Absent,
    /// If the name exists, its inode keeps it.
    Kept,
    /// The inode keeps the name, and a precondition compares the inode with the one that the client
    /// expects.
    Compared,
    /// The inode loses the name, and must not be a directory.
    Unlinked,
    /// The inode loses the name. If it is a directory, it must be empty.
    Removed,
    /// The inode is a directory, which is removed together with everything in it.
    Detached,
    /// The inode moves to another name in the same operation, as in a rename.
    Moved,
}

/// Which inode an operation gives a name to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NewEntry {
    /// No inode.
    None,
    /// An inode that the operation creates.
    Created,
    /// An inode that the operation specifies by number.
    Linked,
    /// The inode of another name of the same operation.
    Moved,
}

/// How an operation uses one name.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NameUse {
    /// The directory and the name, as the request has them. Either may be invalid.
    pub entry: DentryName,
    /// What happens to the inode that has the name.
    pub old: OldEntry,
    /// Which inode gets the name.
    pub new: NewEntry,
}

impl NameUse {
    /// Whether the inode that has the name may lose it.
    #[must_use]
    pub fn is_vacated(&self) -> bool {
        match self.old {
            OldEntry::Absent | OldEntry::Kept | OldEntry::Compared => false,
            OldEntry::Unlinked | OldEntry::Removed | OldEntry::Detached | OldEntry::Moved => true,
        }
    }

    /// Whether the name, and with it the times of its directory, may change.
    #[must_use]
    pub fn is_changed(&self) -> bool {
        self.is_vacated() || self.new != NewEntry::None
    }
}

/// How an operation uses an inode that it specifies by number.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum InodeUse {
    /// The operation reads the inode's content.
    Read,
    /// The operation creates the inode, or changes its attributes or content.
    Written,
    /// The operation gives the inode a further name.
    Linked,
    /// The operation changes the inode as a side effect of writing another inode, or takes over the
    /// claim on a directory.
    Affected,
    /// The operation changes the inode, or the tree below it, in a way that no client can see.
    Hidden,
}

/// How the parts of a mutation succeed or fail.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Atomicity {
    /// The mutation is one operation, which takes effect completely or not at all.
    #[default]
    Whole,
    /// The mutation commits files, each of which succeeds or fails by itself.
    PerFile,
    /// The mutation is a batch of logged changes. They are applied in order until one fails.
    LogPrefix,
}

/// The namespace in which [`Footprint::required_claims`] resolves names and inodes.
pub trait ClaimResolver {
    /// Returns the inode to which a name refers.
    fn entry(&mut self, dir: InodeId, name: &[u8]) -> Option<InodeId>;

    /// Returns the directory whose claim ends if another session changes `ino`: the inode itself if
    /// it is a directory, and otherwise the directory of its only name. `found_in` is a directory
    /// in which the inode is known to have a name.
    fn claimed_directory(&mut self, ino: InodeId, found_in: Option<InodeId>) -> Option<InodeId>;
}

/// What a mutation reads, changes and adds at most.
///
/// It omits the inodes whose numbers the state machine allocates, because nobody can refer to them
/// before the mutation is applied.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Footprint {
    atomicity: Atomicity,
    names: Vec<NameUse>,
    inodes: Vec<(InodeId, InodeUse)>,
    claims: BTreeSet<InodeId>,
    growth: Usage,
    adds_metadata: bool,
}

impl Footprint {
    /// Returns the footprint of `op`, which need not be valid. Takes time linear in its size.
    #[must_use]
    pub fn of(op: &Op) -> Self {
        let mut footprint = Self::default();
        footprint.add_operation(op);
        footprint
    }

    /// Returns the footprint of the removals that the leader proposes for an expiry policy.
    #[must_use]
    pub fn of_expiry(expiry: &v1::LogExpiry) -> Self {
        let mut footprint = Self::default();
        for file in &expiry.files {
            footprint.add_name(file.parent, &file.name, OldEntry::Unlinked, NewEntry::None);
        }
        for dir in &expiry.directories {
            footprint.add_name(dir.parent, &dir.name, OldEntry::Removed, NewEntry::None);
        }
        footprint
    }

    /// Returns a footprint with the inodes of `entries`, but not their names. The entries are
    /// *nominees*, which the leader intends to remove under an expiry policy. It first recalls the
    /// cache leases on this footprint, so that no client can open a nominee without the leader
    /// noticing.
    #[must_use]
    pub fn of_nominees<'a>(entries: impl IntoIterator<Item = &'a v1::LogDentry>) -> Self {
        let mut footprint = Self::default();
        for entry in entries {
            footprint.add_inode(entry.ino, InodeUse::Affected);
        }
        footprint
    }

    fn add_operation(&mut self, op: &Op) {
        match op {
            Op::LeaseInodes(_) => {}
            Op::Mkdir(op) => self.add_creation(op.parent, &op.name),
            Op::Symlink(op) => self.add_creation(op.parent, &op.name),
            Op::Mknod(op) => self.add_creation(op.parent, &op.name),
            Op::Link(op) => {
                self.add_name(op.parent, &op.name, OldEntry::Absent, NewEntry::Linked);
                self.add_inode(op.ino, InodeUse::Linked);
                self.adds_metadata = true;
            }
            Op::Restore(op) => {
                self.add_name(op.parent, &op.name, OldEntry::Absent, NewEntry::Linked);
                self.add_inode(op.id, InodeUse::Linked);
                // The request does not say how large the file or the tree is.
                self.add_growth(u64::MAX, u64::MAX);
            }
            Op::Unlink(op) => {
                self.add_name(op.parent, &op.name, OldEntry::Unlinked, NewEntry::None);
            }
            Op::Rmdir(op) => {
                for dir in &op.subdirectories {
                    self.add_name(dir.parent, &dir.name, OldEntry::Removed, NewEntry::None);
                }
                self.add_name(op.parent, &op.name, OldEntry::Removed, NewEntry::None);
            }
            Op::RemoveTree(op) => {
                self.add_name(op.parent, &op.name, OldEntry::Detached, NewEntry::None);
            }
            Op::Rename(op) => self.add_rename(op),
            Op::SetAttr(op) => self.add_inode(op.ino, InodeUse::Written),
            Op::RemoveXattr(op) => self.add_inode(op.ino, InodeUse::Written),
            Op::SetXattr(op) => {
                self.add_inode(op.ino, InodeUse::Written);
                self.adds_metadata = true;
            }
            Op::Seal(op) => {
                for ino in &op.inodes {
                    self.add_inode(*ino, InodeUse::Hidden);
                }
            }
            Op::ClaimDirectories(op) => {
                for dir in &op.dirs {
                    self.add_inode(*dir, InodeUse::Affected);
                }
            }
            Op::Receive(op) => {
                // The change is hidden, because readers of a mirror see its last complete snapshot,
                // and not the tree that the incoming stream changes.
                self.add_inode(op.root, InodeUse::Hidden);
                for record in op.page.iter().flat_map(|page| &page.records) {
                    self.add_growth(record.added_bytes_max(), 1);
                }
                self.adds_metadata = true;
            }
            Op::Commit(op) => {
                op.files.iter().for_each(|file| self.add_file(file));
                self.atomicity = Atomicity::PerFile;
            }
            Op::Batch(op) => {
                op.files.iter().for_each(|file| self.add_file(file));
                op.changes.iter().for_each(|change| self.add_logged(change));
                self.atomicity = Atomicity::LogPrefix;
            }
        }
    }

    fn add_creation(&mut self, parent: u64, name: &[u8]) {
        self.add_name(parent, name, OldEntry::Absent, NewEntry::Created);
        self.add_growth(0, 1);
        self.adds_metadata = true;
    }

    fn add_rename(&mut self, op: &v1::Rename) {
        // Renaming an entry to itself removes nothing, although the new name exists.
        let is_same_name = (op.parent, &op.name) == (op.new_parent, &op.new_name);
        let (at_source, at_target) = if op.exchange || is_same_name {
            (NewEntry::Moved, OldEntry::Moved)
        } else if op.no_replace {
            (NewEntry::None, OldEntry::Absent)
        } else {
            (NewEntry::None, OldEntry::Removed)
        };
        let at_source = if op.whiteout.is_some() {
            self.add_growth(0, 1);
            self.adds_metadata = true;
            NewEntry::Created
        } else {
            at_source
        };
        self.add_name(op.parent, &op.name, OldEntry::Moved, at_source);
        self.add_name(op.new_parent, &op.new_name, at_target, NewEntry::Moved);
    }

    fn add_file(&mut self, file: &v1::FileCommit) {
        self.add_inode(file.ino, InodeUse::Written);
        if let Some(staged) = file.move_from {
            self.add_inode(staged, InodeUse::Affected);
            // The request does not say how large the staged file is.
            self.add_growth(u64::MAX, 0);
        }
        if let Some(expected) = file.precondition.as_ref()
            && expected.parent != 0
        {
            let old = OldEntry::Compared;
            self.add_name(expected.parent, &expected.name, old, NewEntry::None);
        }
        if let Some(new) = &file.create {
            self.add_new_file(new);
        }
        for edit in file.edits.iter().filter_map(|edit| edit.kind.as_ref()) {
            let bytes = match edit {
                edit::Kind::Write(extent) => extent.data.map_or(0, |slice| slice.length.into()),
                edit::Kind::Append(slice) => slice.length.into(),
                edit::Kind::Copy(copy) => {
                    self.add_inode(copy.source, InodeUse::Read);
                    copy.length
                }
                edit::Kind::Truncate(_) | edit::Kind::Extend(_) | edit::Kind::PunchHole(_) => {
                    continue;
                }
            };
            self.add_growth(bytes, 0);
            self.adds_metadata = true;
        }
    }

    fn add_new_file(&mut self, new: &v1::NewInode) {
        if let Some(superseded) = &new.supersedes {
            // The state machine treats them as a set.
            for name in superseded.names.iter().collect::<BTreeSet<_>>() {
                self.add_name(superseded.parent, name, OldEntry::Unlinked, NewEntry::None);
            }
        }
        let (old, entry) = match new.link() {
            Link::Exclusive => (OldEntry::Absent, NewEntry::Created),
            Link::Shared => (OldEntry::Kept, NewEntry::Created),
            Link::Replacing => (OldEntry::Unlinked, NewEntry::Created),
            Link::None | Link::Trash => (OldEntry::Kept, NewEntry::None),
        };
        self.add_name(new.parent, &new.name, old, entry);
        // This file was unlinked before its first commit, so it gets no name. But its name was
        // reserved while it was open, and an application may have used it as a lock file. The
        // commit therefore ends the claims of other sessions on the directory, as creating the name
        // would.
        if new.link() == Link::None && !new.name.is_empty() {
            self.add_inode(new.parent, InodeUse::Affected);
        }
        self.add_growth(0, 1);
        self.adds_metadata = true;
    }

    fn add_logged(&mut self, change: &v1::LoggedChange) {
        if let Some(op) = change.op() {
            self.add_operation(op);
        }
        if change.new_ino != 0 {
            self.add_inode(change.new_ino, InodeUse::Written);
        }
        let dirs = change.directories.iter();
        self.claims.extend(dirs.map(|dir| InodeId(dir.ino)));
        // Each claimed directory records the id of the batch, which makes its record larger.
        self.adds_metadata = true;
    }

    fn add_name(&mut self, dir: u64, name: &[u8], old: OldEntry, new: NewEntry) {
        let entry = DentryName::new(InodeId(dir), name);
        self.names.push(NameUse { entry, old, new });
    }

    fn add_inode(&mut self, ino: u64, usage: InodeUse) {
        // The many edits of a clone usually have the same source.
        if self.inodes.last() != Some(&(InodeId(ino), usage)) {
            self.inodes.push((InodeId(ino), usage));
        }
    }

    fn add_growth(&mut self, bytes: u64, inodes: u64) {
        self.growth.bytes = self.growth.bytes.saturating_add(bytes);
        self.growth.inodes = self.growth.inodes.saturating_add(inodes);
    }

    /// Returns the part of the footprint for which the filters hold. `keeps_inode` also selects the
    /// claimed directories, as [`InodeUse::Affected`]. The growth stays the same.
    ///
    /// Repeated uses of an inode are merged. A request can name one large inode 100,000 times, and
    /// the leader would otherwise read the inode each time, with no limit on that work.
    #[must_use]
    pub fn filtered(
        &self,
        keeps_name: impl Fn(&NameUse) -> bool,
        keeps_inode: impl Fn(InodeId, InodeUse) -> bool,
    ) -> Self {
        let mut part = self.clone();
        part.names.retain(keeps_name);
        let mut seen = BTreeSet::new();
        part.inodes
            .retain(|(ino, usage)| seen.insert((*ino, *usage)) && keeps_inode(*ino, *usage));
        part.claims
            .retain(|dir| keeps_inode(*dir, InodeUse::Affected));
        part
    }

    /// Returns how the parts of the mutation succeed or fail.
    #[must_use]
    pub fn atomicity(&self) -> Atomicity {
        self.atomicity
    }

    /// Returns all uses of names. The source of a rename precedes its target.
    #[must_use]
    pub fn names(&self) -> &[NameUse] {
        &self.names
    }

    /// Returns all uses of inodes that the request specifies by number.
    #[must_use]
    pub fn inodes(&self) -> &[(InodeId, InodeUse)] {
        &self.inodes
    }

    /// Returns the directories whose claims a batch carries.
    #[must_use]
    pub fn claims(&self) -> &BTreeSet<InodeId> {
        &self.claims
    }

    /// Returns an upper bound of what the mutation adds to the usage that quotas limit. A field is
    /// `u64::MAX` if the request does not determine it.
    #[must_use]
    pub fn growth(&self) -> Usage {
        self.growth
    }

    /// Whether the mutation makes the metadata larger. Deletions and changes in place do not count,
    /// so that they remain possible when the metadata disks are nearly full.
    #[must_use]
    pub fn adds_metadata(&self) -> bool {
        self.adds_metadata
    }

    /// Returns the names that may change, sorted and without duplicates.
    #[must_use]
    pub fn changed_names(&self) -> Vec<DentryName> {
        let changed = self.names.iter().filter(|name| name.is_changed());
        sorted_set(changed.map(|name| name.entry.clone()))
    }

    /// Returns the directories of [`Self::changed_names`], sorted and without duplicates.
    #[must_use]
    pub fn changed_directories(&self) -> Vec<InodeId> {
        let changed = self.names.iter().filter(|name| name.is_changed());
        sorted_set(changed.map(|name| name.entry.dir))
    }

    /// Returns the inodes that the request specifies by number and that may change visibly.
    ///
    /// Other inodes may change too: see [`Self::changed_directories`] and
    /// [`Self::relinked_inodes`].
    pub fn changed_inodes(&self) -> impl Iterator<Item = InodeId> {
        self.inodes_used_as(&[InodeUse::Written, InodeUse::Linked, InodeUse::Affected])
    }

    fn inodes_used_as(&self, uses: &[InodeUse]) -> impl Iterator<Item = InodeId> {
        let inodes = self.inodes.iter();
        inodes.filter_map(|(ino, usage)| uses.contains(usage).then_some(*ino))
    }

    /// Returns the existing inodes that may gain or lose a name. `entry` looks up a name in the
    /// namespace as it is before the mutation.
    ///
    /// Looking at the earlier namespace also suffices for a batch. If one change removes a name
    /// that an earlier change of the batch has assigned, the footprint of the earlier change
    /// already contains the inode.
    pub fn relinked_inodes(
        &self,
        mut entry: impl FnMut(InodeId, &[u8]) -> Option<InodeId>,
    ) -> Vec<InodeId> {
        let vacated = self.names.iter().filter(|name| name.is_vacated());
        let named = vacated.filter_map(|name| entry(name.entry.dir, &name.entry.name));
        named
            .chain(self.inodes_used_as(&[InodeUse::Linked]))
            .collect()
    }

    /// Whether an existing inode may gain or lose a name.
    #[must_use]
    pub fn relinks_inodes(&self) -> bool {
        let mut names = self.names.iter();
        names.any(|name| name.is_vacated() || name.new == NewEntry::Linked)
    }

    /// If the mutation is one rename, returns the directories of its source and its target.
    #[must_use]
    pub fn renamed_between(&self) -> Option<[InodeId; 2]> {
        match (self.atomicity, self.names.as_slice()) {
            (Atomicity::Whole, [from, to]) if to.new == NewEntry::Moved => {
                Some([from.entry.dir, to.entry.dir])
            }
            _ => None,
        }
    }

    /// Returns, with duplicates, the directories whose claims a client needs in order to log this
    /// operation: the directory of each name, and [`ClaimResolver::claimed_directory`] of each
    /// inode that has one of the names, or that the operation writes or links. A name that a
    /// precondition only compares needs no claim.
    ///
    /// The client lists them in the logged change. The state machine repeats the computation, and
    /// fails the change if one is missing.
    pub fn required_claims(&self, namespace: &mut impl ClaimResolver) -> Vec<InodeId> {
        let names = self.names.iter();
        let names = names.filter(|name| name.old != OldEntry::Compared);
        let mut dirs: Vec<_> = names.clone().map(|name| name.entry.dir).collect();
        for NameUse { entry, .. } in names {
            if let Some(ino) = namespace.entry(entry.dir, &entry.name) {
                dirs.extend(namespace.claimed_directory(ino, Some(entry.dir)));
            }
        }
        for ino in self.inodes_used_as(&[InodeUse::Written, InodeUse::Linked]) {
            dirs.extend(namespace.claimed_directory(ino, None));
        }
        dirs
    }
}

fn sorted_set<T: Ord>(items: impl Iterator<Item = T>) -> Vec<T> {
    let mut items: Vec<_> = items.collect();
    items.sort_unstable();
    items.dedup();
    items
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn filter_examines_a_repeated_inode_once() {
        let files = (0..4096).map(|index| v1::FileCommit {
            ino: 2 + index % 2,
            ..v1::FileCommit::default()
        });
        let files = files.collect();
        let footprint = Footprint::of(&Op::Commit(v1::Commit { files }));
        let checks = Cell::new(0_u32);
        let keeps_inode = |ino: InodeId, _| {
            checks.set(checks.get() + 1);
            ino == InodeId(3)
        };
        let part = footprint.filtered(|_| true, keeps_inode);
        assert_eq!(part.inodes(), [(InodeId(3), InodeUse::Written)]);
        assert_eq!(checks.get(), 2);
    }
}
