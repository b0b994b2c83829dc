//! The tests, as one thread performs them in its own directory.
//!
//! Each test uses the files that earlier tests have left. It ends at its deadline or when it has
//! processed all files, and performs at least one operation.
//!
//! No read is served by this machine's page cache: written data is synced and then evicted with
//! `POSIX_FADV_DONTNEED`, which needs no privileges, and no test reads a block twice.

use std::{
    fs::{self, File},
    io::{self, Read as _, Write as _},
    os::{fd::IntoRawFd as _, unix::fs::FileExt as _},
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, Ordering},
    time::Instant,
};

use dfs_admin_views::{
    error::CliError,
    format::{bytes, pluralize, quote_path},
};
use dfs_os::atomic_file::file_system_usage;
use rustix::fs::{Advice, Dir, fadvise};
use serde::Serialize;

use super::{
    data::{BLOCK_BYTES, ContentGenerator},
    histogram::LatencyHistogram,
};
use crate::local::failed;

/// Size of one sequential read or write.
const LARGE_IO_BYTES: usize = 1 << 20;
/// Bytes between two syncs of a large file. Bounds the time that the last sync adds to the test.
const SYNC_INTERVAL_BYTES: u64 = 256 << 20;
const SMALL_FILE_BYTES: usize = 16 << 10;
/// Maximum number of small files, and of empty files, of all threads. Bounds the cleanup.
const FILES_MAX: u64 = 100_000;
/// Maximum number of random reads of all threads. Bounds the memory for their offsets.
const RANDOM_READS_MAX: u64 = 1 << 20;
/// The benchmark uses at most the free bytes and inodes divided by this number.
const FREE_SPACE_DIVISOR: u64 = 10;

/// One line of the results.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum BenchTest {
    LargeWrite,
    LargeRead,
    RandomRead,
    SmallWrite,
    SmallRead,
    Create,
    Open,
    Stat,
    List,
    Rename,
    Delete,
}

impl BenchTest {
    /// The order of execution.
    pub(super) const ALL: [Self; 11] = [
        Self::LargeWrite,
        Self::LargeRead,
        Self::RandomRead,
        Self::SmallWrite,
        Self::SmallRead,
        Self::Create,
        Self::Open,
        Self::Stat,
        Self::List,
        Self::Rename,
        Self::Delete,
    ];

    pub(super) fn title(self) -> &'static str {
        match self {
            Self::LargeWrite => "large write, 1 MiB",
            Self::LargeRead => "large read, 1 MiB",
            Self::RandomRead => "random read, 4 KiB",
            Self::SmallWrite => "small write, 16 KiB",
            Self::SmallRead => "small read, 16 KiB",
            Self::Create => "create",
            Self::Open => "open",
            Self::Stat => "stat, cached",
            Self::List => "list",
            Self::Rename => "rename",
            Self::Delete => "delete",
        }
    }

    pub(super) fn reads_data(self) -> bool {
        matches!(self, Self::LargeRead | Self::RandomRead | Self::SmallRead)
    }
}

/// The most that each thread may create or read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct WorkloadLimits {
    large_bytes: u64,
    random_reads: u64,
    small_files: u64,
    empty_files: u64,
}

impl WorkloadLimits {
    /// Limits for `threads` threads that write at most `size` bytes below `path`. On dfs, the free
    /// space accounts for replication and for the directory's quota.
    ///
    /// # Errors
    /// The free space is unknown, or too small for one file of each kind per thread.
    pub(super) fn for_directory(path: &Path, threads: u32, size: u64) -> Result<Self, CliError> {
        let space = file_system_usage(path).map_err(failed("get the free space of", path))?;
        // File systems that allocate inodes dynamically report none.
        let free_inodes = match space.total_inodes {
            0 => u64::MAX,
            _ => space.free_inodes,
        };
        let budget_bytes = size.min(space.free_bytes / FREE_SPACE_DIVISOR);
        let budget_inodes = free_inodes / FREE_SPACE_DIVISOR;
        Self::new(threads.into(), budget_bytes, budget_inodes).ok_or_else(|| {
            let shortage = match Self::new(threads.into(), budget_bytes, u64::MAX) {
                Some(_) => pluralize(budget_inodes, "inode"),
                None => bytes(budget_bytes),
            };
            CliError::local(format!(
                "cannot benchmark {}: a limit of {shortage} is too low for {}",
                quote_path(path),
                pluralize(threads.into(), "thread")
            ))
            .hint(
                "the benchmark uses at most --size, and a tenth of the free space and inodes; each \
                 thread needs 2 MiB and 6 inodes",
            )
        })
    }

    fn new(threads: u64, budget_bytes: u64, budget_inodes: u64) -> Option<Self> {
        let thread_bytes = budget_bytes / threads;
        // Each thread has three directories and one large file.
        let thread_files = (budget_inodes / threads).checked_sub(4)?;
        let empty_files = (thread_files / 2).min(FILES_MAX / threads);
        let small_files = (thread_bytes / 8 / SMALL_FILE_BYTES as u64).min(empty_files);
        let remaining_bytes = thread_bytes - small_files * SMALL_FILE_BYTES as u64;
        let large_bytes = remaining_bytes - remaining_bytes % LARGE_IO_BYTES as u64;
        (large_bytes > 0 && small_files > 0).then_some(Self {
            large_bytes,
            random_reads: RANDOM_READS_MAX / threads,
            small_files,
            empty_files,
        })
    }
}

/// The work of one thread in one test.
#[derive(Default)]
pub(super) struct OperationStats {
    /// One latency per operation.
    pub(super) latencies: LatencyHistogram,
    /// Bytes read or written.
    pub(super) bytes: u64,
    /// Directory entries listed.
    pub(super) entries: u64,
}

impl OperationStats {
    pub(super) fn merge(&mut self, other: &Self) {
        self.latencies.merge(&other.latencies);
        self.bytes += other.bytes;
        self.entries += other.entries;
    }

    /// Performs one operation and records its latency.
    fn time<T>(&mut self, operation: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        let start = Instant::now();
        let value = operation()?;
        self.latencies.record(start.elapsed());
        Ok(value)
    }
}

/// The condition that ends a test.
#[derive(Clone, Copy)]
pub(super) struct TestDeadline<'a> {
    pub(super) end: Instant,
    /// Set after a signal or an error.
    pub(super) stop: &'a AtomicBool,
}

impl TestDeadline<'_> {
    /// Yields the first item, and further items until the test ends.
    fn limit<T>(self, items: impl IntoIterator<Item = T>) -> impl Iterator<Item = T> {
        let mut items = items.into_iter();
        let first = items.next();
        let rest = items
            .take_while(move |_| Instant::now() < self.end && !self.stop.load(Ordering::Relaxed));
        first.into_iter().chain(rest)
    }
}

/// The files of one thread.
pub(super) struct ThreadWorkload {
    directory: PathBuf,
    /// The file number that `ContentGenerator` uses for the large file. The small files have the
    /// following numbers.
    first_file: u64,
    limits: WorkloadLimits,
    large_bytes: u64,
    small_files: u64,
    empty_files: u64,
    /// The empty files with a lower index have their new name.
    renamed_files: u64,
}

impl ThreadWorkload {
    pub(super) fn new(parent: &Path, thread: u32, limits: WorkloadLimits) -> Self {
        Self {
            directory: parent.join(format!("thread-{thread}")),
            first_file: u64::from(thread) << 32,
            limits,
            large_bytes: 0,
            small_files: 0,
            empty_files: 0,
            renamed_files: 0,
        }
    }

    pub(super) fn create_directories(&self) -> Result<(), CliError> {
        for name in ["", "small", "empty"] {
            let path = self.directory.join(name);
            fs::create_dir(&path).map_err(failed("create", &path))?;
        }
        Ok(())
    }

    pub(super) fn remove_directories(&self) -> Result<(), CliError> {
        // Truncate the large file before removing it, because truncated data does not go to the dfs
        // trash. A failure only delays freeing the space, and is expected under the write-once
        // policy.
        let large_file = File::options().write(true).open(self.large_path());
        drop(large_file.and_then(|file| file.set_len(0)));
        match fs::remove_dir_all(&self.directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result.map_err(failed("remove", &self.directory)),
        }
    }

    /// Runs `test`. All tests that precede it in [`BenchTest::ALL`] must have succeeded.
    pub(super) fn run(
        &mut self,
        test: BenchTest,
        content: &ContentGenerator,
        deadline: TestDeadline,
    ) -> Result<OperationStats, CliError> {
        let large_path = self.large_path();
        match test {
            BenchTest::LargeWrite => self
                .write_large(content, deadline)
                .map_err(failed("write", &large_path)),
            BenchTest::LargeRead => {
                let offsets = (0..self.large_bytes).step_by(LARGE_IO_BYTES);
                self.read_large(
                    content,
                    Advice::Normal,
                    LARGE_IO_BYTES,
                    deadline.limit(offsets),
                )
                .map_err(failed("read", &large_path))
            }
            BenchTest::RandomRead => {
                let block_count = self.large_bytes as usize / BLOCK_BYTES;
                let read_count = block_count.min(self.limits.random_reads as usize);
                let blocks = rand::seq::index::sample(&mut rand::rng(), block_count, read_count);
                let offsets = blocks.into_iter().map(|block| (block * BLOCK_BYTES) as u64);
                self.read_large(
                    content,
                    Advice::Random,
                    BLOCK_BYTES,
                    deadline.limit(offsets),
                )
                .map_err(failed("read", &large_path))
            }
            BenchTest::SmallWrite => self.write_small(content, deadline),
            BenchTest::SmallRead => self.read_small(content, deadline),
            BenchTest::Create => {
                let indexes = deadline.limit(0..self.limits.empty_files);
                let stats =
                    self.time_each("create", indexes, |path| close(File::create_new(path)?))?;
                self.empty_files = stats.latencies.count();
                Ok(stats)
            }
            // While a dfs mount has a cache lease on the directory, an open needs no request to the
            // metadata leader.
            BenchTest::Open => {
                let indexes = deadline.limit((0..self.empty_files).cycle());
                self.time_each("open", indexes, |path| File::open(path))
            }
            // The attributes are cached, and an unprivileged process cannot prevent that: a dfs
            // mount may answer even `AT_STATX_FORCE_SYNC` from its own cache.
            BenchTest::Stat => {
                let indexes = deadline.limit((0..self.empty_files).cycle());
                self.time_each("stat", indexes, |path| fs::symlink_metadata(path))
            }
            BenchTest::List => self.list(deadline),
            BenchTest::Rename => self.rename(deadline),
            BenchTest::Delete => {
                let indexes = deadline.limit(0..self.empty_files);
                self.time_each("delete", indexes, |path| fs::remove_file(path))
            }
        }
    }

    /// Evicts the large file from the page cache, which the previous test has filled.
    pub(super) fn evict_large_file(&self) -> Result<(), CliError> {
        let path = self.large_path();
        let evicted = File::open(&path).and_then(|file| evict(&file));
        evicted.map_err(failed("evict the cached pages of", &path))
    }

    /// An operation is one `write`. The syncs count only towards the duration of the test.
    fn write_large(
        &mut self,
        content: &ContentGenerator,
        deadline: TestDeadline,
    ) -> io::Result<OperationStats> {
        let mut stats = OperationStats::default();
        let mut buffer = vec![0; LARGE_IO_BYTES];
        let mut file = File::create_new(self.large_path())?;
        for offset in deadline.limit((0..self.limits.large_bytes).step_by(LARGE_IO_BYTES)) {
            content.fill(self.first_file, offset, &mut buffer);
            stats.time(|| file.write_all(&buffer))?;
            stats.bytes += LARGE_IO_BYTES as u64;
            if stats.bytes.is_multiple_of(SYNC_INTERVAL_BYTES) {
                file.sync_all()?;
            }
        }
        file.sync_all()?;
        close(file)?;
        self.large_bytes = stats.bytes;
        Ok(stats)
    }

    fn read_large(
        &self,
        content: &ContentGenerator,
        advice: Advice,
        length: usize,
        offsets: impl Iterator<Item = u64>,
    ) -> io::Result<OperationStats> {
        let mut stats = OperationStats::default();
        let mut buffer = vec![0; length];
        let file = File::open(self.large_path())?;
        fadvise(&file, 0, None, advice)?;
        for offset in offsets {
            stats.time(|| file.read_exact_at(&mut buffer, offset))?;
            verify(content, self.first_file, offset, &buffer)?;
            stats.bytes += length as u64;
        }
        Ok(stats)
    }

    /// An operation creates, writes, syncs and closes one file.
    fn write_small(
        &mut self,
        content: &ContentGenerator,
        deadline: TestDeadline,
    ) -> Result<OperationStats, CliError> {
        let mut stats = OperationStats::default();
        let mut buffer = vec![0; SMALL_FILE_BYTES];
        for index in deadline.limit(0..self.limits.small_files) {
            let path = self.small_path(index);
            content.fill(self.first_file + 1 + index, 0, &mut buffer);
            stats
                .time(|| {
                    let mut file = File::create_new(&path)?;
                    file.write_all(&buffer)?;
                    file.sync_all()?;
                    // Evicting later would need another open, which may prefetch the content.
                    evict(&file)?;
                    close(file)
                })
                .map_err(failed("write", &path))?;
            stats.bytes += SMALL_FILE_BYTES as u64;
            self.small_files += 1;
        }
        Ok(stats)
    }

    /// An operation opens, reads and closes one file. The order is random, to defeat prefetching.
    fn read_small(
        &self,
        content: &ContentGenerator,
        deadline: TestDeadline,
    ) -> Result<OperationStats, CliError> {
        let mut stats = OperationStats::default();
        let mut buffer = vec![0; SMALL_FILE_BYTES];
        let count = self.small_files as usize;
        for index in deadline.limit(rand::seq::index::sample(&mut rand::rng(), count, count)) {
            let path = self.small_path(index as u64);
            stats
                .time(|| File::open(&path)?.read_exact(&mut buffer))
                .and_then(|()| verify(content, self.first_file + 1 + index as u64, 0, &buffer))
                .map_err(failed("read", &path))?;
            stats.bytes += SMALL_FILE_BYTES as u64;
        }
        Ok(stats)
    }

    /// Performs `operation` on the empty files with the given `indexes`.
    fn time_each<T>(
        &self,
        action: &str,
        indexes: impl Iterator<Item = u64>,
        operation: impl Fn(&Path) -> io::Result<T>,
    ) -> Result<OperationStats, CliError> {
        let mut stats = OperationStats::default();
        for index in indexes {
            let path = self.empty_path(index);
            stats
                .time(|| operation(&path).map(drop))
                .map_err(failed(action, &path))?;
        }
        Ok(stats)
    }

    /// An operation lists the directory of the empty files, after evicting the kernel's copy of the
    /// previous listing.
    fn list(&self, deadline: TestDeadline) -> Result<OperationStats, CliError> {
        let mut stats = OperationStats::default();
        let path = self.directory.join("empty");
        for _ in deadline.limit(0_u64..) {
            stats
                .time(|| list_uncached(&path, self.empty_files))
                .map_err(failed("list", &path))?;
            stats.entries += self.empty_files;
        }
        Ok(stats)
    }

    fn rename(&mut self, deadline: TestDeadline) -> Result<OperationStats, CliError> {
        let mut stats = OperationStats::default();
        for index in deadline.limit(0..self.empty_files) {
            let old_path = self.empty_path(index);
            self.renamed_files += 1;
            let new_path = self.empty_path(index);
            stats
                .time(|| fs::rename(&old_path, &new_path))
                .map_err(failed("rename", &old_path))?;
        }
        Ok(stats)
    }

    fn large_path(&self) -> PathBuf {
        self.directory.join("large")
    }

    fn small_path(&self, index: u64) -> PathBuf {
        self.directory.join(format!("small/{index}"))
    }

    fn empty_path(&self, index: u64) -> PathBuf {
        let prefix = if index < self.renamed_files {
            "renamed"
        } else {
            "created"
        };
        self.directory.join(format!("empty/{prefix}-{index}"))
    }
}

fn verify(content: &ContentGenerator, file: u64, offset: u64, buffer: &[u8]) -> io::Result<()> {
    match content.find_mismatch(file, offset, buffer) {
        None => Ok(()),
        Some(offset) => Err(io::Error::other(format!(
            "the block at offset {offset} differs from the data that was written"
        ))),
    }
}

fn list_uncached(path: &Path, expected_count: u64) -> io::Result<()> {
    let directory = File::open(path)?;
    evict(&directory)?;
    let mut count = 0;
    for entry in Dir::new(directory)? {
        if !matches!(entry?.file_name().to_bytes(), b"." | b"..") {
            count += 1;
        }
    }
    if count != expected_count {
        return Err(io::Error::other(format!(
            "it has {} instead of {expected_count}",
            pluralize(count, "entry")
        )));
    }
    Ok(())
}

/// Removes the clean pages of `file` from the page cache.
fn evict(file: &File) -> io::Result<()> {
    Ok(fadvise(file, 0, None, Advice::DontNeed)?)
}

/// Closes `file` and reports the error that dropping it would discard.
fn close(file: File) -> io::Result<()> {
    // SAFETY: `into_raw_fd` transfers the ownership of the descriptor, which is closed once.
    match unsafe { libc::close(file.into_raw_fd()) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_stay_within_the_budget() {
        for threads in [1, 4, 256] {
            for budget_bytes in [threads * (2 << 20), 4 << 30, u64::MAX] {
                for budget_inodes in [threads * 6, 10_000, u64::MAX] {
                    let limits = WorkloadLimits::new(threads, budget_bytes, budget_inodes)
                        .expect("the documented minimum is enough");
                    let small_bytes = limits.small_files * SMALL_FILE_BYTES as u64;
                    assert!(threads * (limits.large_bytes + small_bytes) <= budget_bytes);
                    let inodes = 4 + limits.small_files + limits.empty_files;
                    assert!(threads * inodes <= budget_inodes);
                }
            }
        }
        assert_eq!(WorkloadLimits::new(4, 4 << 20, u64::MAX), None);
        assert_eq!(WorkloadLimits::new(4, u64::MAX, 23), None);
    }

    #[test]
    fn corrupt_data_fails_a_read_test() {
        let parent = tempfile::tempdir().expect("creates a directory");
        let limits = WorkloadLimits::new(1, 2 << 20, 100).expect("fits");
        let content = ContentGenerator::new();
        let deadline = TestDeadline {
            end: Instant::now(),
            stop: &AtomicBool::new(false),
        };
        let mut workload = ThreadWorkload::new(parent.path(), 0, limits);
        workload.create_directories().expect("creates directories");
        for test in BenchTest::ALL {
            let stats = workload.run(test, &content, deadline).expect("succeeds");
            assert_eq!(stats.latencies.count(), 1, "{test:?}");
        }
        let file = File::options().write(true).open(workload.large_path());
        file.and_then(|file| file.write_all_at(b"corrupt", 8192))
            .expect("writes");
        let result = workload.run(BenchTest::LargeRead, &content, deadline);
        let message = result.err().expect("fails").message;
        assert!(message.contains("offset 8192 differs"), "{message}");
    }
}
