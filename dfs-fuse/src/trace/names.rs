//! Translates the inode numbers of traced requests to paths.
//!
//! The mount keeps no names, so each trace has its own table. It learns from the traced requests,
//! and from the leader for inodes that the kernel knew earlier or that another mount may have
//! moved.

use std::{
    collections::{BTreeSet, HashMap},
    time::{Duration, Instant},
};

use dfs_mount_control::protocol::TracedOperation;
use dfs_types::InodeId;

use super::event::{TraceEvent, TracedPath, errno_name};

/// Age at which a name is checked with the leader again.
const NAME_TTL: Duration = Duration::from_secs(2);
/// Number of inodes at which the table is cleared.
const INODES_MAX: usize = 32_768;
/// Maximum number of components of a path. Outdated names can form a cycle.
const DEPTH_MAX: usize = 256;

/// A directory and a name in it.
type Dentry = (InodeId, Vec<u8>);

struct KnownInode {
    /// The last known name, which an unlinked file keeps.
    dentry: Option<Dentry>,
    /// When the name was last confirmed or requested; `None` if it may have changed since.
    checked: Option<Instant>,
}

pub(super) struct NameTable {
    root: InodeId,
    inodes: HashMap<InodeId, KnownInode>,
    by_dentry: HashMap<Dentry, InodeId>,
}

impl NameTable {
    /// Creates a table for paths relative to the directory `root`.
    pub(super) fn new(root: InodeId) -> Self {
        Self {
            root,
            inodes: HashMap::new(),
            by_dentry: HashMap::new(),
        }
    }

    pub(super) fn insert(&mut self, ino: InodeId, dentry: Dentry, now: Instant) {
        let known = KnownInode {
            dentry: Some(dentry.clone()),
            checked: Some(now),
        };
        if let Some(previous) = self
            .inodes
            .insert(ino, known)
            .and_then(|known| known.dentry)
            && self.by_dentry.get(&previous) == Some(&ino)
        {
            self.by_dentry.remove(&previous);
        }
        // The previous inode of this name was unlinked, or has moved in an exchange.
        if let Some(replaced) = self.by_dentry.insert(dentry, ino)
            && let Some(known) = self.inodes.get_mut(&replaced)
        {
            known.checked = None;
        }
    }

    /// Applies the effect of a request on the names.
    pub(super) fn apply(&mut self, event: &TraceEvent, now: Instant) {
        let (None, Some(name)) = (event.errno, &event.path.name) else {
            return;
        };
        let dentry = (event.path.ino, name.clone());
        if let Some(ino) = event.entry {
            return self.insert(ino, dentry, now);
        }
        // Only a rename has two names.
        if let Some(TracedPath {
            ino: new_dir,
            name: Some(new_name),
        }) = &event.target
            && let Some(moved) = self.by_dentry.get(&dentry)
        {
            self.insert(*moved, (*new_dir, new_name.clone()), now);
        }
    }

    /// Returns the inodes among `wanted` whose path is unknown or due for a check. They are not
    /// returned again for [`NAME_TTL`], even if they turn out to have no name.
    pub(super) fn take_unchecked(
        &mut self,
        wanted: BTreeSet<InodeId>,
        now: Instant,
    ) -> Vec<InodeId> {
        let mut unchecked = Vec::new();
        for mut ino in wanted {
            for _ in 0..DEPTH_MAX {
                if ino == self.root {
                    break;
                }
                let known = self.inodes.entry(ino).or_insert(KnownInode {
                    dentry: None,
                    checked: None,
                });
                if known
                    .checked
                    .is_none_or(|checked| now - checked >= NAME_TTL)
                {
                    known.checked = Some(now);
                    // Stop here, because the leader's response includes the names of the inode's
                    // ancestors.
                    unchecked.push(ino);
                    break;
                }
                match known.dentry {
                    Some((parent, _)) => ino = parent,
                    None => break,
                }
            }
        }
        unchecked
    }

    /// Clears the table if it has reached its size limit. Call it only between batches of events,
    /// because a batch needs the names that were fetched for it.
    pub(super) fn clear_if_full(&mut self) {
        if self.inodes.len() >= INODES_MAX {
            self.inodes.clear();
            self.by_dentry.clear();
        }
    }

    /// Converts an event, with paths in place of its inode numbers.
    pub(super) fn to_wire(&self, event: &TraceEvent) -> TracedOperation {
        TracedOperation {
            start_ns: event.start_ns,
            duration_us: event.duration_us(),
            pid: event.pid,
            process: event.process.clone(),
            operation: event.operation.to_owned(),
            path: self.path(&event.path),
            target: event.target.as_ref().map(|target| self.path(target)),
            xattr: event
                .xattr
                .as_deref()
                .map(|name| String::from_utf8_lossy(name).into_owned()),
            offset: event.offset,
            size: event.size,
            error: event.errno.map(errno_name),
        }
    }

    /// Returns the path relative to the root. If an ancestor's name is unknown, the path starts
    /// with `<inode N>` in its place.
    pub(super) fn path(&self, traced: &TracedPath) -> String {
        let mut components: Vec<_> = traced
            .name
            .iter()
            .map(|name| String::from_utf8_lossy(name))
            .collect();
        let mut ino = traced.ino;
        while ino != self.root {
            match self
                .inodes
                .get(&ino)
                .and_then(|known| known.dentry.as_ref())
            {
                Some((parent, name)) if components.len() < DEPTH_MAX => {
                    components.push(String::from_utf8_lossy(name));
                    ino = *parent;
                }
                Some(_) | None => {
                    components.push(format!("<inode {ino}>").into());
                    break;
                }
            }
        }
        if components.is_empty() {
            return ".".to_owned();
        }
        components.reverse();
        components.join("/")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROOT: InodeId = InodeId(4);
    const DIR: InodeId = InodeId(5);
    const FILE: InodeId = InodeId(6);

    fn path(names: &NameTable, ino: InodeId) -> String {
        names.path(&TracedPath { ino, name: None })
    }

    fn rename(from: &str, to: &str, errno: Option<i32>) -> TraceEvent {
        let mut event = TraceEvent::begin("rename", ROOT, 0);
        event.path.name = Some(from.into());
        event.target = Some(TracedPath {
            ino: ROOT,
            name: Some(to.into()),
        });
        event.errno = errno;
        event
    }

    #[test]
    fn successful_rename_of_a_directory_changes_the_paths_below_it() {
        let now = Instant::now();
        let mut names = NameTable::new(ROOT);
        names.insert(FILE, (DIR, b"f".into()), now);
        assert_eq!(path(&names, FILE), "<inode 5>/f");
        names.insert(DIR, (ROOT, b"a".into()), now);
        names.apply(&rename("a", "x", Some(libc::EIO)), now);
        names.apply(&rename("a", "b", None), now);
        names.apply(&rename("a", "y", None), now);
        assert_eq!(path(&names, FILE), "b/f");
        assert_eq!(path(&names, ROOT), ".");
    }

    #[test]
    fn unknown_ancestor_is_requested_once_per_ttl() {
        let now = Instant::now();
        let mut names = NameTable::new(ROOT);
        names.insert(FILE, (DIR, b"f".into()), now);
        assert_eq!(names.take_unchecked([FILE, ROOT].into(), now), [DIR]);
        assert_eq!(names.take_unchecked([FILE].into(), now), []);
        assert_eq!(names.take_unchecked([FILE].into(), now + NAME_TTL), [FILE]);
    }

    #[test]
    fn cycle_of_outdated_names_ends() {
        let now = Instant::now();
        let mut names = NameTable::new(ROOT);
        names.insert(FILE, (DIR, b"f".into()), now);
        names.insert(DIR, (FILE, b"d".into()), now);
        assert!(path(&names, FILE).starts_with("<inode "));
        assert_eq!(names.take_unchecked([FILE].into(), now), []);
    }
}
