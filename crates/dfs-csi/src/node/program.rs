//! A copy of `mount.dfs` and its shared libraries in the node's state directory.
//!
//! The container's root file system is deleted with the pod, and the node may have another C
//! library or none. Each mount therefore runs from hard links to this copy, which also lets all
//! mounts share its pages.

use std::{
    ffi::OsStr,
    fs::{self, File},
    io,
    os::unix::fs::{MetadataExt as _, symlink},
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context as _, ensure};
use dfs_os::atomic_file;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use sha2::{Digest as _, Sha256};

/// Name of the program in the root directory of a mount. An upgrade of a running mount executes the
/// path from which the mount was started, so the name must be the same in all versions.
pub(super) const PROGRAM: &str = "mount.dfs";
/// Directory of the shared libraries in the root directory of a mount.
pub(super) const LIBRARIES: &str = "libraries";

/// The version of `mount.dfs` that this plugin runs.
pub(super) struct MountProgram {
    /// Contains [`PROGRAM`] and the libraries. It is named after a digest of their content.
    directory: PathBuf,
    /// The original paths of the libraries, including the dynamic linker.
    libraries: Vec<PathBuf>,
}

impl MountProgram {
    /// Copies `program` and its libraries to a subdirectory of `store`, unless they are there
    /// already, and removes other versions. Mounts that still run another version keep it through
    /// their own hard links.
    pub(super) fn install(program: &Path, store: &Path) -> anyhow::Result<Self> {
        let libraries = shared_libraries(program)?;
        let mut files = vec![(program, OsStr::new(PROGRAM))];
        files.extend(libraries.iter().map(|path| (path.as_path(), name(path))));

        let mut hasher = Sha256::new();
        for (path, _) in &files {
            let content = fs::read(path);
            hasher.update(content.with_context(|| format!("cannot read {}", path.display()))?);
        }
        let directory = store.join(hex::encode(&hasher.finalize()[..8]));
        copy_exclusively(&files, store, &directory)
            .with_context(|| format!("cannot copy {} to {}", program.display(), store.display()))?;
        Ok(Self {
            directory,
            libraries,
        })
    }

    /// Links this version into `root`, the root directory of a mount, replacing any other version.
    /// Running processes are not affected.
    pub(super) fn link_into(&self, root: &Path) -> io::Result<()> {
        // The dynamic linker and the C library must match, so all libraries change at once.
        let libraries = root.join(LIBRARIES);
        let next = atomic_file::tmp_sibling(&libraries);
        remove_tree(&next)?;
        fs::create_dir(&next)?;
        for library in &self.libraries {
            let name = name(library);
            fs::hard_link(self.directory.join(name), next.join(name))?;

            // The kernel finds the dynamic linker only at its original path.
            let original = root.join(library.strip_prefix("/").unwrap_or(library));
            fs::create_dir_all(original.parent().unwrap_or(root))?;
            ignore_existing(symlink(Path::new("/").join(LIBRARIES).join(name), original))?;
        }
        // A failed upgrade or a crash restarts the previous program, which may need libraries that
        // this version lacks. Those libraries are kept.
        fs::create_dir_all(&libraries)?;
        for entry in fs::read_dir(&libraries)? {
            let entry = entry?;
            ignore_existing(fs::hard_link(entry.path(), next.join(entry.file_name())))?;
        }
        renameat_with(CWD, &next, CWD, &libraries, RenameFlags::EXCHANGE)?;
        remove_tree(&next)?;

        let program = root.join(PROGRAM);
        let next = atomic_file::tmp_sibling(&program);
        atomic_file::remove_file(&next)?;
        fs::hard_link(self.directory.join(PROGRAM), &next)?;
        fs::rename(&next, program)?;
        // rename(2) does nothing if both names are links to the same file, so `next` may still
        // exist.
        atomic_file::remove_file(&next)
    }

    /// Whether process `pid` runs this version.
    pub(super) fn is_run_by(&self, pid: u32) -> io::Result<bool> {
        let running = fs::metadata(format!("/proc/{pid}/exe"))?;
        let installed = fs::metadata(self.directory.join(PROGRAM))?;
        Ok((running.dev(), running.ino()) == (installed.dev(), installed.ino()))
    }
}

fn name(path: &Path) -> &OsStr {
    path.file_name().unwrap_or_default()
}

/// Makes `directory` the only entry of `store`. If it is missing, creates it atomically from
/// `files`, which are pairs of source path and name.
fn copy_exclusively(files: &[(&Path, &OsStr)], store: &Path, directory: &Path) -> io::Result<()> {
    fs::create_dir_all(store)?;
    for entry in fs::read_dir(store)? {
        let path = entry?.path();
        if path != directory {
            remove_tree(&path)?;
        }
    }
    if directory.try_exists()? {
        return Ok(());
    }
    let partial = atomic_file::tmp_sibling(directory);
    fs::create_dir(&partial)?;
    for (source, name) in files {
        fs::copy(source, partial.join(name))?;
        File::open(partial.join(name))?.sync_all()?;
    }
    atomic_file::sync_dir(&partial)?;
    atomic_file::rename(&partial, directory)
}

fn ignore_existing(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        result => result,
    }
}

fn remove_tree(path: &Path) -> io::Result<()> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// Asks the dynamic linker for the libraries of `program`, as ldd(1) does. A statically linked
/// program prints its version instead, which contains no path.
fn shared_libraries(program: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let output = Command::new(program)
        .arg("--version")
        .env("LD_TRACE_LOADED_OBJECTS", "1")
        .output()
        .with_context(|| format!("cannot run {}; check --mount-program", program.display()))?;
    let listing = String::from_utf8_lossy(&output.stdout);
    ensure!(
        output.status.success() && !listing.contains("not found"),
        "cannot find the shared libraries of {}: {listing}{}",
        program.display(),
        String::from_utf8_lossy(&output.stderr)
    );
    let paths = listing
        .lines()
        .filter_map(|line| line.split_whitespace().find(|word| word.starts_with('/')));
    Ok(paths.map(PathBuf::from).collect())
}
