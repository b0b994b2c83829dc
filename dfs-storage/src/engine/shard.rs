//! Where the file of a chunk is: `chunks/xx/0y/<64 hexadecimal digits>.chunk`. The first three digits of the id choose
//! one of 256 * 16 directories, so that reading a directory stays fast: ten million chunks are 2,500 per directory.
//! More directories would make small chunks expensive. The first chunk in a directory costs a mkdir and two more
//! fsyncs, and with 256 * 256 directories this would apply to nearly all of the first tens of thousands.
//!
//! Directories are created on demand. A new chunk is durable only if its directory is, and all directories above it up
//! to the root of the tree. A bitmap records which ones are known to be durable, so that their parents are synced once
//! and not for every chunk.

use std::{
    fs::{self, File},
    io,
    ops::Range,
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, Ordering},
};

use dfs_common::{
    ChunkId,
    crash::{self, Point},
    durable,
};

/// The tree of chunk directories.
#[derive(Debug)]
pub(super) struct Shards {
    root: PathBuf,
    /// For each second-level directory: whether its entry in the parent, and the parent's entry in the root, are
    /// durable.
    durable: Vec<AtomicBool>,
    /// For each first byte: whether the directory's entry in the root is durable.
    durable_tops: Vec<AtomicBool>,
    /// Whether directories that had contained chunks were found removed.
    is_reduced: AtomicBool,
}

impl Shards {
    /// The tree under `root`, which exists.
    pub(super) fn new(root: PathBuf) -> Self {
        let flags = |count| (0..count).map(|_| AtomicBool::new(false)).collect();
        Self {
            root,
            durable: flags(1 << 12),
            durable_tops: flags(1 << 8),
            is_reduced: AtomicBool::new(false),
        }
    }

    pub(super) fn root(&self) -> &Path {
        &self.root
    }

    /// Looks for first-level directories that have been removed.
    pub(super) fn look(&self) -> io::Result<()> {
        let was_there = |top: &usize| self.durable_tops[*top].load(Ordering::Acquire);
        let known: Vec<usize> = (0..self.durable_tops.len()).filter(was_there).collect();
        let found = subdirs(&self.root)?;
        for top in known
            .into_iter()
            .filter(|top| found.iter().all(|found| usize::from(*found) != *top))
        {
            self.forget(top, 0..16);
        }
        Ok(())
    }

    /// Notes that directories were removed. They have to be created and synced again, and the chunks in them are
    /// missing.
    fn forget(&self, top: usize, leaves: Range<usize>) {
        leaves.for_each(|leaf| self.durable[top << 4 | leaf].store(false, Ordering::Release));
        self.durable_tops[top].store(false, Ordering::Release);
        self.is_reduced.store(true, Ordering::Release);
    }

    /// Whether directories were found removed since the last call.
    pub(super) fn was_reduced(&self) -> bool {
        self.is_reduced.swap(false, Ordering::AcqRel)
    }

    /// Path of a chunk's file.
    pub(super) fn file(&self, id: ChunkId) -> PathBuf {
        let mut path = self.leaf(id);
        path.push(format!("{id}.chunk"));
        path
    }

    fn leaf(&self, id: ChunkId) -> PathBuf {
        leaf_dir(&self.root, id.0[0], leaf_of(id))
    }

    /// Notes that a directory was found at start, after everything had been synced.
    pub(super) fn mark_durable(&self, top: u8, leaf: u8) {
        self.durable[index(top, leaf)].store(true, Ordering::Release);
        self.durable_tops[usize::from(top)].store(true, Ordering::Release);
    }

    /// Moves a synced file to its place and makes the move durable. The order matters: create the directories, rename
    /// the file, then fsync from the leaf upwards. The first fsync usually commits everything.
    pub(super) fn publish(&self, tmp: &Path, id: ChunkId) -> io::Result<()> {
        self.place(tmp, id)?;
        crash::point(Point::ChunkRenamed);
        self.sync(id).inspect_err(|_| {
            let file = self.file(id);
            // The chunk may or may not be durable. The writer is told that it failed, so it must not be found later.
            if let Err(error) = fs::remove_file(&file) {
                tracing::warn!(path = %file.display(), %error, "cannot remove a chunk that could not be synced");
            }
        })
    }

    /// Moves a file to its place, and creates the directories for it. A crash may undo this before [`Self::sync`].
    pub(super) fn place(&self, from: &Path, id: ChunkId) -> io::Result<()> {
        let leaf = self.leaf(id);
        let file = self.file(id);
        let known = &self.durable[index(id.0[0], leaf_of(id))];
        if !known.load(Ordering::Acquire) {
            make_leaf(&leaf)?;
        }
        if let Err(error) = fs::rename(from, &file) {
            if error.kind() != io::ErrorKind::NotFound {
                return Err(error);
            }
            // Someone has removed the directory.
            let number = usize::from(leaf_of(id));
            self.forget(id.0[0].into(), number..number + 1);
            make_leaf(&leaf)?;
            fs::rename(from, &file)?;
        }
        Ok(())
    }

    /// Makes the entries of a chunk's directory durable, and the directory itself.
    pub(super) fn sync(&self, id: ChunkId) -> io::Result<()> {
        let leaf = self.leaf(id);
        let known = &self.durable[index(id.0[0], leaf_of(id))];
        durable::sync_dir(&leaf)?;
        if !known.load(Ordering::Acquire) {
            durable::sync_parent(&leaf)?;
            let known_top = &self.durable_tops[usize::from(id.0[0])];
            if !known_top.load(Ordering::Acquire) {
                durable::sync_dir(&self.root)?;
                known_top.store(true, Ordering::Release);
            }
            known.store(true, Ordering::Release);
        }
        Ok(())
    }
}

/// Creates a second-level directory and the one above it, but not the root. If the root is gone, the disk was unmounted
/// or emptied. Chunks in a new root would lie beside the disk, or be in the way when it returns.
fn make_leaf(leaf: &Path) -> io::Result<()> {
    for dir in leaf.parent().into_iter().chain([leaf]) {
        match fs::create_dir(dir) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            Ok(()) | Err(_) => {}
        }
    }
    Ok(())
}

/// The second-level directory of a chunk: 0 to 15, in id order.
pub(super) fn leaf_of(id: ChunkId) -> u8 {
    id.0[1] >> 4
}

fn index(top: u8, leaf: u8) -> usize {
    usize::from(top) << 4 | usize::from(leaf & 0xf)
}

/// Path of a second-level directory.
pub(super) fn leaf_dir(root: &Path, top: u8, leaf: u8) -> PathBuf {
    root.join(format!("{top:02x}")).join(format!("{leaf:02x}"))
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
    let lower = text.len() == 2 && text.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
    if lower {
        u8::from_str_radix(text, 16).ok()
    } else {
        None
    }
}

/// The chunk whose file in the directory of `top` and `leaf` has this name; `None` for foreign files.
pub(super) fn chunk_of(name: &std::ffi::OsStr, top: u8, leaf: u8) -> Option<ChunkId> {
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
    // SAFETY: the descriptor is open for the whole call and syncfs touches no memory of ours.
    match unsafe { libc::syncfs(file.as_raw_fd()) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_taken_only_in_their_own_directory() {
        let id = ChunkId::derive(dfs_common::FileId([1; 16]), 0, 0);
        let name = std::ffi::OsString::from(format!("{id}.chunk"));
        assert_eq!(chunk_of(&name, id.0[0], leaf_of(id)), Some(id));
        assert_eq!(chunk_of(&name, id.0[0].wrapping_add(1), leaf_of(id)), None);
        assert_eq!(chunk_of("x.chunk".as_ref(), 0, 0), None);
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
    fn removed_directories_are_made_again_but_not_that_of_a_disk_that_has_gone() {
        let dir = tempfile::tempdir().expect("a directory");
        let root = dir.path().join("chunks");
        let tmp = dir.path().join("tmp");
        let id = ChunkId::derive(dfs_common::FileId([1; 16]), 0, 0);
        let shards = Shards::new(root.clone());
        fs::create_dir(&root).expect("mkdir");
        let publish = || {
            fs::write(&tmp, b"x").expect("write");
            shards.publish(&tmp, id)
        };
        publish().expect("published");
        fs::remove_dir_all(shards.leaf(id).parent().expect("two levels")).expect("removed");
        publish().expect("published again");
        fs::remove_dir_all(&root).expect("removed");
        assert_eq!(
            publish().expect_err("nowhere to").kind(),
            io::ErrorKind::NotFound
        );
        assert!(!root.exists());
    }
}
