//! A small disk that tests can fill: an ext4 file system in a file, mounted through a loop device.

use std::{
    fs::{self, File},
    os::{fd::AsRawFd as _, unix::fs::symlink},
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result};

use crate::{files, require};

/// Name of the file that fills the disk.
const BALLAST: &str = "ballast";
/// Name of the directory whose files use up the inodes.
const INODE_BALLAST: &str = "inode-ballast";

/// A mounted small disk. Dropping it unmounts it.
#[derive(Debug)]
pub struct Disk {
    mounted: PathBuf,
}

impl Disk {
    /// Creates a disk of `bytes` next to `data_dir`. `data_dir` becomes a symbolic link to a
    /// directory on the disk.
    ///
    /// # Errors
    /// This needs root, a loop device and `mkfs.ext4`.
    pub fn new(data_dir: &Path, bytes: u64) -> Result<Self> {
        require::loop_devices()?;
        let image = data_dir.with_extension("image");
        let mounted = data_dir.with_extension("disk");
        File::create(&image)?.set_len(bytes)?;
        fs::create_dir_all(&mounted)?;
        files::sh(
            "mkfs.ext4 -q -m 0 \"$1\" && mount -o loop \"$1\" \"$2\"",
            &[&image, &mounted],
        )
        .context("cannot make a small disk")?;
        let disk = Self { mounted };
        fs::create_dir(disk.mounted.join("data"))?;
        symlink(disk.mounted.join("data"), data_dir)?;
        Ok(disk)
    }

    /// Fills the disk completely.
    ///
    /// # Errors
    /// The disk fails.
    pub fn fill(&self) -> Result<()> {
        let file = File::options()
            .create(true)
            .append(true)
            .open(self.mounted.join(BALLAST))?;
        let mut length = i64::try_from(file.metadata()?.len())?;
        // Begins with large steps and ends when not even a single block is free.
        for shift in (12..28).rev() {
            let step = 1_i64 << shift;
            // SAFETY: a system call on an open file descriptor.
            while unsafe { libc::fallocate(file.as_raw_fd(), 0, length, step) } == 0 {
                length += step;
            }
        }
        Ok(())
    }

    /// Uses up all free inodes with empty files.
    ///
    /// # Errors
    /// The disk fails.
    pub fn exhaust_inodes(&self) -> Result<()> {
        let dir = self.mounted.join(INODE_BALLAST);
        fs::create_dir(&dir)?;
        let filled = (0_u64..).try_for_each(|n| File::create(dir.join(n.to_string())).map(drop));
        match filled {
            Err(error) if error.kind() != std::io::ErrorKind::StorageFull => Err(error.into()),
            _ => Ok(()),
        }
    }

    /// Frees the inodes taken by [`Disk::exhaust_inodes`].
    ///
    /// # Errors
    /// The disk fails.
    pub fn free_inodes(&self) -> Result<()> {
        Ok(fs::remove_dir_all(self.mounted.join(INODE_BALLAST))?)
    }

    /// Makes every write to the disk hang, like a broken device that does not report an error,
    /// until the result is dropped.
    ///
    /// # Errors
    /// The disk cannot be frozen.
    pub fn freeze(&self) -> Result<Frozen> {
        Frozen::new(&self.mounted)
    }

    /// Frees the space taken by [`Disk::fill`].
    ///
    /// # Errors
    /// The disk fails.
    pub fn free(&self) -> Result<()> {
        match fs::remove_file(self.mounted.join(BALLAST)) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error.into()),
            _ => Ok(()),
        }
    }
}

/// A disk on which writes hang.
#[derive(Debug)]
#[must_use = "the disk is thawed when this is dropped"]
pub struct Frozen {
    mounted: PathBuf,
}

impl Frozen {
    /// Freezes the file system that is mounted at `mounted`.
    ///
    /// # Errors
    /// It cannot be frozen.
    pub fn new(mounted: &Path) -> Result<Self> {
        files::sh("fsfreeze --freeze \"$1\"", &[mounted])?;
        Ok(Self {
            mounted: mounted.into(),
        })
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        if let Err(error) = files::sh("fsfreeze --unfreeze \"$1\"", &[&self.mounted]) {
            eprintln!("{} stays frozen: {error}", self.mounted.display());
        }
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        if let Err(error) = files::sh("umount \"$1\" || umount -l \"$1\"", &[&self.mounted]) {
            eprintln!("{} stays mounted: {error}", self.mounted.display());
        }
    }
}
