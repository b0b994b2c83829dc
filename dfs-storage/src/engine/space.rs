//! Space accounting for a volume.
//!
//! The chunk file store and the segment store keep their used bytes and chunk counts in memory, so
//! a query costs only one `statvfs`. Writes take a `Reservation` for their space in advance, so
//! concurrent writers cannot exceed the limit together.
//!
//! *The reserve* is something else: the space that ordinary writes leave free (`--reserve`).

use std::{
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use dfs_os::atomic_file::statvfs;

use super::{error::EngineError, segment::format::SEGMENT_BYTES};

/// Upper bound of the default reserve, in bytes; enough for the logs and directories of any node.
const RESERVE_MAX: u64 = 1 << 30;

/// Maximum bytes of zeros that are written ahead of the records of the active segment.
pub(super) const PREALLOCATION_MAX: u64 = 256 << 10;

/// Space is low when the free space is less than this percentage of the capacity, plus the size of
/// two segments. Segments are then rewritten more eagerly. This happens before the cluster is so
/// full that the metadata leader evicts files from the trash.
const LOW_PERCENT: u64 = 10;

/// Number of chunks by which [`SpaceClass::Reclaiming`] may exceed the limits.
const OVERDRAFT_CHUNKS: u64 = 4;

/// Whether a volume is about to run out of space.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum SpaceLevel {
    Ample,
    Low,
}

/// How full a write may make a volume.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SpaceClass {
    /// The write leaves the reserve free.
    Regular,
    /// The write may use a part of the reserve, because it belongs to a job that frees more space
    /// than it takes. Otherwise a full cluster could neither replace replicas by erasure-coded
    /// stripes, nor rewrite stripes that contain deleted chunks.
    Reclaiming,
}

/// Space usage of an engine.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SpaceUsage {
    /// Used plus free bytes.
    pub capacity_bytes: u64,
    /// Bytes of chunk files and segments, including deleted records that are not reclaimed yet.
    pub used_bytes: u64,
    /// Bytes that may still be written.
    pub available_bytes: u64,
    /// Number of chunks.
    pub chunks: u64,
}

/// Space counters and limits of one volume.
#[derive(Debug)]
pub(super) struct SpaceTracker {
    dir: PathBuf,
    /// Maximum bytes of chunks; `None` for the size of the file system.
    capacity: Option<u64>,
    /// Bytes to leave free on the file system; `None` for the default.
    reserve: Option<u64>,
    /// Number of this node's volumes on the file system.
    volumes_on_file_system: u64,
    /// Bytes and number of chunk files.
    used: AtomicU64,
    chunks: AtomicU64,
    /// Bytes of segments, and number of chunks in them.
    segment_bytes: AtomicU64,
    packed_chunks: AtomicU64,
    reserved: AtomicU64,
    /// Bytes of zeros in the active segment.
    preallocated: AtomicU64,
    /// Whether space was low at the last call of `usage`.
    is_low: AtomicBool,
}

impl SpaceTracker {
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
            volumes_on_file_system: share,
            used: AtomicU64::new(0),
            chunks: AtomicU64::new(0),
            segment_bytes: AtomicU64::new(0),
            packed_chunks: AtomicU64::new(0),
            reserved: AtomicU64::new(0),
            preallocated: AtomicU64::new(0),
            is_low: AtomicBool::new(false),
        }
    }

    /// Sets the total size and the number of the chunk files.
    pub(super) fn set_files(&self, bytes: u64, chunks: u64) {
        self.used.store(bytes, Ordering::Relaxed);
        self.chunks.store(chunks, Ordering::Relaxed);
    }

    /// Sets the total size of the segments and the number of chunks in them.
    pub(super) fn set_packed(&self, bytes: u64, chunks: u64) {
        self.segment_bytes.store(bytes, Ordering::Relaxed);
        self.packed_chunks.store(chunks, Ordering::Relaxed);
    }

    /// Sets the number of bytes that are preallocated with zeros in the active segment.
    ///
    /// These bytes are taken from the reserve, and do not reduce the reported free space. The
    /// metadata leader promises free space to clients in advance, and clients accept writes against
    /// that promise. If preallocation used up promised space, a client could find no node with room
    /// for data that it has already accepted.
    pub(super) fn set_preallocated(&self, bytes: u64) {
        self.preallocated.store(bytes, Ordering::Relaxed);
    }

    /// Returns the number of chunks and their total bytes.
    pub(super) fn counts(&self) -> (u64, u64) {
        (
            self.chunks.load(Ordering::Relaxed) + self.packed_chunks.load(Ordering::Relaxed),
            self.used.load(Ordering::Relaxed) + self.segment_bytes.load(Ordering::Relaxed),
        )
    }

    /// Returns the level as of the last [`Self::usage`], without I/O. Every heartbeat updates it.
    pub(super) fn level(&self) -> SpaceLevel {
        if self.is_low.load(Ordering::Relaxed) {
            SpaceLevel::Low
        } else {
            SpaceLevel::Ample
        }
    }

    pub(super) fn usage(&self) -> Result<SpaceUsage, EngineError> {
        let usage = self.usage_beyond_reserve(0)?;
        let free = usage.capacity_bytes - usage.used_bytes;
        let low_bytes = usage.capacity_bytes / 100 * LOW_PERCENT + 2 * u64::from(SEGMENT_BYTES);
        self.is_low.store(free < low_bytes, Ordering::Relaxed);
        Ok(usage)
    }

    /// Returns the usage as if the limits were `overdraft` bytes higher. Half of the file system's
    /// reserve stays free in any case.
    fn usage_beyond_reserve(&self, overdraft: u64) -> Result<SpaceUsage, EngineError> {
        let fs_stats = statvfs(&self.dir)
            .map_err(|e| EngineError::io("query the free space of", &self.dir, e))?;
        let total = fs_stats.f_blocks * fs_stats.f_frsize;
        let (chunks, used) = self.counts();
        let inodes = InodeCounts {
            total: fs_stats.f_files,
            free: fs_stats.f_favail,
        };
        let average_file_bytes = self
            .used
            .load(Ordering::Relaxed)
            .checked_div(self.chunks.load(Ordering::Relaxed));
        let available = (fs_stats.f_bavail * fs_stats.f_frsize)
            .min(inodes.usable_bytes(total, average_file_bytes));
        let capacity = self.capacity.unwrap_or(total);
        let reserve = self.reserve.unwrap_or(RESERVE_MAX.min(capacity / 100));
        // Rewriting a segment copies its live records before it removes the old file, so the
        // default reserve leaves room for one segment on the file system.
        let rewrite_bytes = u64::from(SEGMENT_BYTES).min(total / 8);
        let file_system_reserve = self.reserve.unwrap_or(reserve.max(rewrite_bytes));
        let file_system_reserve = file_system_reserve.max(PREALLOCATION_MAX);
        let free = (available / self.volumes_on_file_system)
            .saturating_add(self.preallocated.load(Ordering::Relaxed))
            .saturating_sub(file_system_reserve - overdraft.min(file_system_reserve / 2))
            .min(
                capacity
                    .saturating_add(overdraft)
                    .saturating_sub(used)
                    .saturating_sub(reserve),
            );
        Ok(SpaceUsage {
            capacity_bytes: used + free,
            used_bytes: used,
            available_bytes: free.saturating_sub(self.reserved.load(Ordering::Relaxed)),
            chunks,
        })
    }

    /// Reserves `bytes` for a write.
    pub(super) fn reserve(
        self: &Arc<Self>,
        bytes: u64,
        class: SpaceClass,
    ) -> Result<Reservation, EngineError> {
        let usage = match class {
            SpaceClass::Regular => self.usage()?,
            SpaceClass::Reclaiming => self.usage_beyond_reserve(bytes * OVERDRAFT_CHUNKS)?,
        };
        if usage.available_bytes < bytes {
            return Err(EngineError::NoSpace {
                path: self.dir.clone(),
                requested: bytes,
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

/// Subtracts `amount` from `counter`, down to zero at most.
pub(super) fn saturating_sub(counter: &AtomicU64, amount: u64) {
    let _ = counter.try_update(Ordering::Relaxed, Ordering::Relaxed, |current| {
        Some(current.saturating_sub(amount))
    });
}

/// Inode counts of a file system. `total` is 0 if the file system has no inode limit.
#[derive(Clone, Copy, Debug)]
struct InodeCounts {
    total: u64,
    free: u64,
}

impl InodeCounts {
    /// Estimates how many bytes of chunks the free inodes can hold, given the file system size and
    /// the average size of a chunk file in bytes.
    ///
    /// While most inodes are free, the estimate assumes that bytes and inodes run out together. The
    /// weight of the observed average grows as inodes are used up. A few small chunks therefore do
    /// not make an empty disk look small, large chunks are never limited, and the result is 0 when
    /// no inode is free.
    fn usable_bytes(self, disk_bytes: u64, average: Option<u64>) -> u64 {
        if self.total == 0 {
            return u64::MAX;
        }
        let disk_bytes = disk_bytes as f64;
        let inodes = self.total as f64;
        let free_fraction = (self.free as f64 / inodes).min(1.0);
        let projected_bytes = average.map_or(disk_bytes, |average| inodes * average as f64);
        (free_fraction * (free_fraction * disk_bytes + (1.0 - free_fraction) * projected_bytes))
            as u64
    }
}

/// Space that is reserved until this value is dropped.
#[derive(Debug)]
pub(super) struct Reservation {
    space: Arc<SpaceTracker>,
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
    fn free_inodes_limit_usable_space() {
        let disk = 1_u64 << 40;
        let total = 1_u64 << 26;
        let usable_bytes = |used: u64, average| {
            InodeCounts {
                total,
                free: total - used,
            }
            .usable_bytes(disk, average)
        };
        let percent = |used: u64, average| usable_bytes(used, Some(average)) * 100 / disk;
        assert_eq!(usable_bytes(0, None), disk, "an empty disk is not limited");
        assert_eq!(percent(1000, 1), 99, "a few small chunks barely matter");
        for average in [17 << 10, 1 << 20, 4 << 20] {
            for used in [1, total / 100, total / 4].map(|used| used.min(disk / average)) {
                assert!(
                    usable_bytes(used, Some(average)) >= disk - used * average,
                    "{used} chunks of {average} bytes"
                );
            }
        }
        // The disk has 16 KiB per inode. When half of the inodes hold 4 KiB each, the rest will
        // probably need an eighth of the disk.
        let shares = [1, 2, 3, 4].map(|quarters| percent(total / 4 * quarters, 4 << 10));
        assert_eq!(shares, [60, 31, 10, 0]);
        assert_eq!(usable_bytes(total, Some(1 << 20)), 0);
        assert_eq!(
            InodeCounts { total: 0, free: 0 }.usable_bytes(disk, None),
            u64::MAX,
            "no inode limit"
        );
    }

    #[test]
    fn reservations_count_until_dropped() {
        let dir = tempfile::tempdir().expect("tmp");
        let space = Arc::new(SpaceTracker::new(
            dir.path().into(),
            Some(1000),
            Some(100),
            1,
        ));
        let first = space.reserve(600, SpaceClass::Regular).expect("fits");
        assert!(matches!(
            space.reserve(400, SpaceClass::Regular),
            Err(EngineError::NoSpace { available: 300, .. })
        ));
        drop(first);
        space.set_files(500, 1);
        let usage = space.usage().expect("usage");
        assert_eq!(
            (usage.available_bytes, usage.capacity_bytes, usage.chunks),
            (400, 900, 1)
        );
    }
}
