//! The directories that a session has created, and the names that it has added to them.
//!
//! While the leader leases such a directory to the session, no other session adds an entry to it.
//! A name that this session has not added then does not exist, which saves the lookup request that
//! precedes every create, mkdir and rename.
//!
//! Invariant: a name is recorded before the mutation that adds it is sent. Names are never removed
//! and are stored as hashes; either can only cause an unnecessary request.

use std::{
    collections::BTreeSet,
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
};

use dfs_common::{InodeId, commit::DIRECTORY_LEASE, subvolume::SNAPSHOT_DIRECTORY};
use dfs_proto::v1::mutate_request::Op;
use lru::LruCache;

/// Maximum number of directories.
const DIRECTORIES_MAX: usize = 1024;
/// Maximum number of names over all directories. One takes about 16 bytes.
const NAMES_MAX: usize = 1 << 18;

#[derive(Debug, Default)]
struct OwnedDirectory {
    name_hashes: BTreeSet<u64>,
    /// End of the lease, according to [`boot_now_ns`](dfs_sys::clock::boot_now_ns).
    leased_until_ns: u64,
}

/// The directories whose names a session knows completely.
#[derive(Debug)]
pub(crate) struct OwnedDirectories {
    dirs: LruCache<InodeId, OwnedDirectory>,
    name_count: usize,
    /// The highest number of a directory that has received a name which is not recorded here. A
    /// name can be added to a new directory before the response to its mkdir arrives.
    highest_untracked: InodeId,
}

impl OwnedDirectories {
    pub(crate) fn new() -> Self {
        Self {
            dirs: LruCache::unbounded(),
            name_count: 0,
            highest_untracked: InodeId::ROOT,
        }
    }

    /// Starts tracking a directory that the session has just created.
    pub(crate) fn insert(&mut self, dir: InodeId) {
        if dir > self.highest_untracked {
            self.dirs.get_or_insert(dir, OwnedDirectory::default);
            self.evict_excess();
        }
    }

    /// Records a lease from the response to a request that was first sent at `sent_ns`.
    pub(crate) fn extend_lease(&mut self, dir: InodeId, sent_ns: u64) {
        if let Some(owned) = self.dirs.get_mut(&dir) {
            let until_ns = sent_ns.saturating_add(DIRECTORY_LEASE.as_nanos() as u64);
            owned.leased_until_ns = owned.leased_until_ns.max(until_ns);
        }
    }

    /// Records the names that `op` may add.
    pub(crate) fn record(&mut self, op: &Op) {
        match op {
            Op::Mkdir(op) => self.add_name(op.parent, &op.name),
            Op::Symlink(op) => self.add_name(op.parent, &op.name),
            Op::Mknod(op) => self.add_name(op.parent, &op.name),
            Op::Link(op) => self.add_name(op.parent, &op.name),
            Op::Restore(op) => self.add_name(op.parent, &op.name),
            Op::Rename(op) => self.add_name(op.new_parent, &op.new_name),
            Op::Commit(commit) => {
                for new in commit.files.iter().filter_map(|file| file.create.as_ref()) {
                    self.add_name(new.parent, &new.name);
                }
            }
            Op::LeaseInodes(_)
            | Op::Unlink(_)
            | Op::Rmdir(_)
            | Op::RemoveTree(_)
            | Op::Seal(_)
            | Op::SetAttr(_)
            | Op::SetXattr(_)
            | Op::RemoveXattr(_) => {}
        }
    }

    /// Returns whether `name` certainly does not exist in `dir` at `now_ns`.
    pub(crate) fn is_absent(&self, dir: InodeId, name: &[u8], now_ns: u64) -> bool {
        // This entry appears without a mutation, when the directory becomes a subvolume.
        if name == SNAPSHOT_DIRECTORY {
            return false;
        }
        self.dirs.peek(&dir).is_some_and(|owned| {
            now_ns < owned.leased_until_ns && !owned.name_hashes.contains(&hash(name))
        })
    }

    fn add_name(&mut self, dir: u64, name: &[u8]) {
        let dir = InodeId(dir);
        match self.dirs.get_mut(&dir) {
            Some(owned) => {
                self.name_count += usize::from(owned.name_hashes.insert(hash(name)));
                self.evict_excess();
            }
            // The mutation will fail, and the number is higher than that of any new directory.
            None if dir.is_snapshot() => {}
            None => self.highest_untracked = self.highest_untracked.max(dir),
        }
    }

    fn evict_excess(&mut self) {
        while (self.dirs.len() > DIRECTORIES_MAX || self.name_count > NAMES_MAX)
            && let Some((_, evicted)) = self.dirs.pop_lru()
        {
            self.name_count -= evicted.name_hashes.len();
        }
    }
}

fn hash(name: &[u8]) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    const DIR: InodeId = InodeId(5);

    fn leased(dirs: &mut OwnedDirectories, dir: InodeId) {
        dirs.insert(dir);
        dirs.extend_lease(dir, 0);
    }

    #[test]
    fn only_unrecorded_names_are_absent_and_only_during_the_lease() {
        let mut dirs = OwnedDirectories::new();
        leased(&mut dirs, DIR);
        dirs.add_name(DIR.0, b"a");
        assert!(!dirs.is_absent(DIR, b"a", 1));
        assert!(dirs.is_absent(DIR, b"b", 1));
        assert!(!dirs.is_absent(DIR, b"b", DIRECTORY_LEASE.as_nanos() as u64));
    }

    #[test]
    fn directory_that_got_a_name_before_the_mkdir_response_is_not_tracked() {
        let mut dirs = OwnedDirectories::new();
        dirs.add_name(DIR.0, b"a");
        leased(&mut dirs, DIR);
        assert!(!dirs.is_absent(DIR, b"a", 1));
    }

    #[test]
    fn snapshots_are_never_absent_and_do_not_stop_tracking() {
        let mut dirs = OwnedDirectories::new();
        dirs.add_name(InodeId::ROOT.snapshot_directory().0, b"a");
        leased(&mut dirs, DIR);
        assert!(dirs.is_absent(DIR, b"a", 1));
        assert!(!dirs.is_absent(DIR, SNAPSHOT_DIRECTORY, 1));
    }

    #[test]
    fn directories_and_names_are_bounded() {
        let mut dirs = OwnedDirectories::new();
        let last = InodeId(DIR.0 + DIRECTORIES_MAX as u64);
        for ino in DIR.0..=last.0 {
            leased(&mut dirs, InodeId(ino));
        }
        assert!(!dirs.is_absent(DIR, b"a", 1));
        assert!(dirs.is_absent(last, b"a", 1));
        for number in 0..=NAMES_MAX {
            dirs.add_name(last.0, &number.to_le_bytes());
        }
        assert_eq!(dirs.name_count, 0);
        dirs.extend_lease(last, 0);
        assert!(!dirs.is_absent(last, &0_usize.to_le_bytes(), 1));
    }
}
