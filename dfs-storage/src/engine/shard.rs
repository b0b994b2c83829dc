//! The directory layout of chunk files: `chunks/xx/0y/<chunk id>.chunk`.
//!
//! The first three hex digits of the id select one of 256 first-level directories (a *top*) and one
//! of its 16 second-level directories (a *leaf*), so ten million chunks are 2,500 per directory on
//! average. Chunks that are written together usually share these digits (see [`ChunkId`]), so a
//! small cluster uses few directories. The first chunk in a directory costs a mkdir and two extra
//! fsyncs.
//!
//! Directories are created on demand. A chunk is durable only if all directories on its path are. A
//! bitmap records which directories are known to be durable, so their parents are synced once
//! rather than for every chunk.

use std::{
    fs::{self, File},
    io,
    ops::Range,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use dfs_os::atomic_file;
use dfs_types::ChunkId;

use super::counters::IoCounters;

/// Number of second-level directories in a first-level one.
pub(super) const LEAVES_PER_TOP: u8 = 16;

/// The tree of chunk directories.
#[derive(Debug)]
pub(super) struct ShardTree {
    root: PathBuf,
    /// For each second-level directory: whether its entry in the parent, and the parent's entry in
    /// the root, are durable.
    durable: Vec<AtomicBool>,
    /// For each first-level directory: whether its entry in the root is durable.
    durable_tops: Vec<AtomicBool>,
    /// Whether directories that contained chunks were found removed.
    dirs_removed: AtomicBool,
    counters: Arc<IoCounters>,
}

impl ShardTree {
    /// Creates the state for the tree under `root`, which must exist.
    pub(super) fn new(root: PathBuf, counters: Arc<IoCounters>) -> Self {
        let flags = |count| (0..count).map(|_| AtomicBool::new(false)).collect();
        Self {
            root,
            durable: flags(1 << 12),
            durable_tops: flags(1 << 8),
            dirs_removed: AtomicBool::new(false),
            counters,
        }
    }

    pub(super) fn root(&self) -> &Path {
        &self.root
    }

    /// Scans for first-level directories that were removed externally.
    pub(super) fn scan_for_removed(&self) -> io::Result<()> {
        let known_tops: Vec<usize> = (0..self.durable_tops.len())
            .filter(|top| self.durable_tops[*top].load(Ordering::Acquire))
            .collect();
        let found = subdirs(&self.root)?;
        for top in known_tops
            .into_iter()
            .filter(|top| found.iter().all(|found| usize::from(*found) != *top))
        {
            self.mark_removed(top, 0..16);
        }
        Ok(())
    }

    /// Records that directories were removed. They must be created and synced again, and their
    /// chunks are missing.
    fn mark_removed(&self, top: usize, leaves: Range<usize>) {
        leaves.for_each(|leaf| self.durable[top << 4 | leaf].store(false, Ordering::Release));
        self.durable_tops[top].store(false, Ordering::Release);
        self.dirs_removed.store(true, Ordering::Release);
    }

    /// Returns whether directories were found removed since the last call.
    pub(super) fn take_dirs_removed(&self) -> bool {
        self.dirs_removed.swap(false, Ordering::AcqRel)
    }

    /// Returns the path of a chunk file.
    pub(super) fn file(&self, id: ChunkId) -> PathBuf {
        chunk_path(&self.root, id)
    }

    fn leaf(&self, id: ChunkId) -> PathBuf {
        leaf_dir(&self.root, id.0[0], leaf_of(id))
    }

    /// Marks an existing first-level directory as durable. This is valid only after a `syncfs` and
    /// before any write, when every directory that exists is known to be durable.
    pub(super) fn mark_top_durable(&self, top: u8) {
        self.durable_tops[usize::from(top)].store(true, Ordering::Release);
    }

    /// Like [`Self::mark_top_durable`], for a second-level directory.
    pub(super) fn mark_durable(&self, top: u8, leaf: u8) {
        self.durable[index(top, leaf)].store(true, Ordering::Release);
    }

    /// Renames a file into place, creating its directories. Not durable until [`Self::sync`].
    pub(super) fn rename_into_place(&self, from: &Path, id: ChunkId) -> io::Result<()> {
        let leaf = self.leaf(id);
        let file = self.file(id);
        let is_durable = &self.durable[index_of(id)];
        if !is_durable.load(Ordering::Acquire) {
            create_leaf(&leaf)?;
        }
        if let Err(error) = fs::rename(from, &file) {
            if error.kind() != io::ErrorKind::NotFound {
                return Err(error);
            }
            // The directory was removed externally.
            let number = usize::from(leaf_of(id));
            self.mark_removed(id.0[0].into(), number..number + 1);
            create_leaf(&leaf)?;
            fs::rename(from, &file)?;
        }
        Ok(())
    }

    /// Makes the entries of a chunk's directory durable, and the directory itself.
    pub(super) fn sync(&self, id: ChunkId) -> io::Result<()> {
        let leaf = self.leaf(id);
        let is_durable = &self.durable[index_of(id)];
        self.counters.record_metadata_sync();
        atomic_file::sync_dir(&leaf)?;
        if !is_durable.load(Ordering::Acquire) {
            self.counters.record_metadata_sync();
            atomic_file::sync_parent(&leaf)?;
            let is_top_durable = &self.durable_tops[usize::from(id.0[0])];
            if !is_top_durable.load(Ordering::Acquire) {
                self.counters.record_metadata_sync();
                atomic_file::sync_dir(&self.root)?;
                is_top_durable.store(true, Ordering::Release);
            }
            is_durable.store(true, Ordering::Release);
        }
        Ok(())
    }
}

/// Creates a second-level directory and its parent, but never the root. A missing root means that
/// the disk was unmounted or wiped, and chunks in a new root would be written to the wrong file
/// system.
fn create_leaf(leaf: &Path) -> io::Result<()> {
    for dir in leaf.parent().into_iter().chain([leaf]) {
        match fs::create_dir(dir) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            Ok(()) | Err(_) => {}
        }
    }
    Ok(())
}

/// Returns the second-level directory of a chunk: 0 to 15, in id order.
pub(super) fn leaf_of(id: ChunkId) -> u8 {
    id.0[1] >> 4
}

/// Numbers the second-level directories, from 0 to 4,095.
pub(super) fn index(top: u8, leaf: u8) -> usize {
    usize::from(top) << 4 | usize::from(leaf & 0xf)
}

/// Returns the [`index`] of a chunk's directory.
pub(super) fn index_of(id: ChunkId) -> usize {
    index(id.0[0], leaf_of(id))
}

/// Path of a chunk file.
pub(super) fn chunk_path(root: &Path, id: ChunkId) -> PathBuf {
    leaf_dir(root, id.0[0], leaf_of(id)).join(format!("{id}.chunk"))
}

/// Path of a first-level directory.
pub(super) fn top_dir(root: &Path, top: u8) -> PathBuf {
    root.join(format!("{top:02x}"))
}

/// Path of a second-level directory.
pub(super) fn leaf_dir(root: &Path, top: u8, leaf: u8) -> PathBuf {
    top_dir(root, top).join(format!("{leaf:02x}"))
}

/// The subdirectories of `dir` with two-digit names, in order; none if `dir` does not exist.
pub(super) fn subdirs(dir: &Path) -> io::Result<Vec<u8>> {
    let mut found = Vec::new();
    for entry in read_dir(dir)?.into_iter().flatten() {
        if let Some(number) = entry?.file_name().to_str().and_then(hex_byte) {
            found.push(number);
        }
    }
    found.sort_unstable();
    Ok(found)
}

/// Opens a directory; `None` if it does not exist.
pub(super) fn read_dir(dir: &Path) -> io::Result<Option<fs::ReadDir>> {
    match fs::read_dir(dir) {
        Ok(entries) => Ok(Some(entries)),
        Err(e)
            if matches!(
                e.kind(),
                io::ErrorKind::NotFound | io::ErrorKind::NotADirectory
            ) =>
        {
            Ok(None)
        }
        Err(e) => Err(e),
    }
}

fn hex_byte(text: &str) -> Option<u8> {
    let is_lowercase_hex =
        text.len() == 2 && text.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
    if is_lowercase_hex {
        u8::from_str_radix(text, 16).ok()
    } else {
        None
    }
}

/// Parses a file name in the directory `top`/`leaf`. Returns `None` for foreign files.
pub(super) fn parse_chunk_name(name: &std::ffi::OsStr, top: u8, leaf: u8) -> Option<ChunkId> {
    let digits = name.to_str()?.strip_suffix(".chunk")?;
    if digits.bytes().any(|b| b.is_ascii_uppercase()) {
        return None;
    }
    let id: ChunkId = digits.parse().ok()?;
    (id.0[0] == top && leaf_of(id) == leaf).then_some(id)
}

/// Syncs the whole file system that contains `dir`.
pub(super) fn sync_file_system(dir: &Path) -> io::Result<()> {
    use std::os::fd::AsRawFd as _;
    let file = File::open(dir)?;
    // SAFETY: the descriptor is open for the whole call, which accesses no memory.
    match unsafe { libc::syncfs(file.as_raw_fd()) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_valid_only_in_their_own_directory() {
        let id = ChunkId::derive(dfs_types::UploadId([1; 16]), 0, 0);
        let name = std::ffi::OsString::from(format!("{id}.chunk"));
        assert_eq!(parse_chunk_name(&name, id.0[0], leaf_of(id)), Some(id));
        assert_eq!(
            parse_chunk_name(&name, id.0[0].wrapping_add(1), leaf_of(id)),
            None
        );
        assert_eq!(parse_chunk_name("x.chunk".as_ref(), 0, 0), None);
        assert_eq!(
            (
                hex_byte("0a"),
                hex_byte("0A"),
                hex_byte("+1"),
                hex_byte("100")
            ),
            (Some(10), None, None, None)
        );
    }

    #[test]
    fn removed_directories_are_recreated_except_the_root() {
        let dir = tempfile::tempdir().expect("a directory");
        let root = dir.path().join("chunks");
        let tmp = dir.path().join("tmp");
        let id = ChunkId::derive(dfs_types::UploadId([1; 16]), 0, 0);
        let shards = ShardTree::new(root.clone(), Arc::default());
        fs::create_dir(&root).expect("mkdir");
        let commit = || {
            fs::write(&tmp, b"x").expect("write");
            shards.rename_into_place(&tmp, id)?;
            shards.sync(id)
        };
        commit().expect("committed");
        fs::remove_dir_all(shards.leaf(id).parent().expect("two levels")).expect("removed");
        commit().expect("committed again");
        fs::remove_dir_all(&root).expect("removed");
        assert_eq!(
            commit().expect_err("the root is missing").kind(),
            io::ErrorKind::NotFound
        );
        assert!(!root.exists());
    }
}
