//! Keeps account of the space on a disk.
//!
//! Used bytes and chunks are counted at start and then kept in memory, so a query costs one statvfs. Space for writes
//! in progress is reserved, so that many simultaneous writers cannot exceed the limit together.

use std::{
    io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use super::EngineError;

/// Largest default reserve in bytes: enough for the logs and directories of any node.
const RESERVE_MAX: u64 = 1 << 30;

/// Space and chunks of an engine.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Usage {
    /// Bytes of chunks that this node can hold: those used and those available.
    pub capacity_bytes: u64,
    /// Bytes of chunk files.
    pub used_bytes: u64,
    /// Bytes that may still be written.
    pub available_bytes: u64,
    /// Number of chunks.
    pub chunks: u64,
}

/// Counters and limits of one data directory.
#[derive(Debug)]
pub(super) struct Space {
    dir: PathBuf,
    /// Most bytes of chunks; `None`: the whole file system.
    capacity: Option<u64>,
    /// Bytes to leave free on the file system; `None`: the default.
    reserve: Option<u64>,
    /// Number of this node's data directories on the file system.
    share: u64,
    used: AtomicU64,
    chunks: AtomicU64,
    reserved: AtomicU64,
}

impl Space {
    pub(super) fn new(
        dir: PathBuf,
        capacity: Option<u64>,
        reserve: Option<u64>,
        share: u64,
    ) -> Self {
        let share = share.max(1);
        Self {
            dir,
            capacity,
            reserve,
            share,
            used: AtomicU64::new(0),
            chunks: AtomicU64::new(0),
            reserved: AtomicU64::new(0),
        }
    }

    pub(super) fn add(&self, bytes: u64, chunks: u64) {
        self.used.fetch_add(bytes, Ordering::Relaxed);
        self.chunks.fetch_add(chunks, Ordering::Relaxed);
    }

    pub(super) fn remove(&self, bytes: u64, chunks: u64) {
        // If someone has added files by hand, they may not have been counted. The counters must not wrap below zero.
        let sub = |value: &AtomicU64, by: u64| {
            let _ = value.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |now| {
                Some(now.saturating_sub(by))
            });
        };
        sub(&self.used, bytes);
        sub(&self.chunks, chunks);
    }

    /// Number of chunks, and their bytes.
    pub(super) fn counts(&self) -> (u64, u64) {
        (
            self.chunks.load(Ordering::Relaxed),
            self.used.load(Ordering::Relaxed),
        )
    }

    pub(super) fn usage(&self) -> io::Result<Usage> {
        let disk = file_system(&self.dir)?;
        let total = disk.f_blocks * disk.f_frsize;
        let (chunks, used) = self.counts();
        let files = Files {
            total: disk.f_files,
            free: disk.f_favail,
        };
        let available =
            (disk.f_bavail * disk.f_frsize).min(files.room(total, used.checked_div(chunks)));
        let capacity = self.capacity.unwrap_or(total);
        let reserve = self.reserve.unwrap_or(RESERVE_MAX.min(capacity / 100));
        let free = (available / self.share)
            .min(capacity.saturating_sub(used))
            .saturating_sub(reserve);
        Ok(Usage {
            capacity_bytes: used + free,
            used_bytes: used,
            available_bytes: free.saturating_sub(self.reserved.load(Ordering::Relaxed)),
            chunks,
        })
    }

    /// Reserves `bytes` for a write.
    pub(super) fn reserve(self: &Arc<Self>, bytes: u64) -> Result<Reservation, EngineError> {
        let usage = self
            .usage()
            .map_err(|e| EngineError::io("ask for free space of", &self.dir, e))?;
        if usage.available_bytes < bytes {
            return Err(EngineError::NoSpace {
                path: self.dir.clone(),
                wanted: bytes,
                available: usage.available_bytes,
            });
        }
        self.reserved.fetch_add(bytes, Ordering::Relaxed);
        Ok(Reservation {
            space: self.clone(),
            bytes,
        })
    }
}

/// What the file system of `path` tells about itself.
pub(crate) fn file_system(path: &Path) -> io::Result<libc::statvfs> {
    use std::os::unix::ffi::OsStrExt as _;
    let path = std::ffi::CString::new(path.as_os_str().as_bytes()).map_err(io::Error::other)?;
    let mut out = std::mem::MaybeUninit::<libc::statvfs>::uninit();
    // SAFETY: the path is a C string and `out` has room for the answer.
    if unsafe { libc::statvfs(path.as_ptr(), out.as_mut_ptr()) } != 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the call succeeded, so it has filled all of `out`.
    Ok(unsafe { out.assume_init() })
}

/// Number of files that a file system can hold, as ext4 determines when it is made; 0 if it has no such limit.
#[derive(Clone, Copy, Debug)]
struct Files {
    total: u64,
    free: u64,
}

impl Files {
    /// Bytes of chunks for which there are files, on a disk of `disk` bytes whose chunks have `average` bytes.
    ///
    /// The next chunks may be larger or smaller. While most files are free, little is known, and the disk is expected to
    /// run out of bytes and files at the same time. The fewer are free, the more the average counts. So a few small
    /// chunks do not make an empty disk look small, large chunks are never limited, and without files there is no room.
    fn room(self, disk: u64, average: Option<u64>) -> u64 {
        if self.total == 0 {
            return u64::MAX;
        }
        let disk = disk as f64;
        let files = self.total as f64;
        let free = (self.free as f64 / files).min(1.0);
        let all = average.map_or(disk, |average| files * average as f64);
        (free * (free * disk + (1.0 - free) * all)) as u64
    }
}

/// Bytes that are reserved until this is dropped.
#[derive(Debug)]
pub(super) struct Reservation {
    space: Arc<Space>,
    bytes: u64,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.space.reserved.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_full_when_it_can_hold_no_more_files() {
        let disk = 1_u64 << 40;
        let total = 1_u64 << 26;
        let room = |used: u64, average| {
            Files {
                total,
                free: total - used,
            }
            .room(disk, average)
        };
        let percent = |used: u64, average| room(used, Some(average)) * 100 / disk;
        assert_eq!(room(0, None), disk, "an empty disk has all its room");
        assert_eq!(percent(1000, 1), 99, "as has one with a few small chunks");
        for average in [17 << 10, 1 << 20, 4 << 20] {
            for used in [1, total / 100, total / 4].map(|used| used.min(disk / average)) {
                assert!(
                    room(used, Some(average)) >= disk - used * average,
                    "{used} chunks of {average} bytes"
                );
            }
        }
        // The disk has 16 KiB for each file. When half of them have 4 KiB, the others are likely to need an eighth of it.
        let shares = [1, 2, 3, 4].map(|quarters| percent(total / 4 * quarters, 4 << 10));
        assert_eq!(shares, [60, 31, 10, 0]);
        assert_eq!(room(total, Some(1 << 20)), 0);
        assert_eq!(
            Files { total: 0, free: 0 }.room(disk, None),
            u64::MAX,
            "it has no such limit"
        );
    }

    #[test]
    fn reservations_count_until_they_end() {
        let dir = tempfile::tempdir().expect("tmp");
        let space = Arc::new(Space::new(dir.path().into(), Some(1000), Some(100), 1));
        let first = space.reserve(600).expect("fits");
        assert!(matches!(
            space.reserve(400),
            Err(EngineError::NoSpace { available: 300, .. })
        ));
        drop(first);
        space.add(500, 1);
        let usage = space.usage().expect("usage");
        assert_eq!(
            (usage.available_bytes, usage.capacity_bytes, usage.chunks),
            (400, 900, 1)
        );
        space.remove(900, 3);
        assert_eq!(space.usage().expect("usage").used_bytes, 0);
    }
}
