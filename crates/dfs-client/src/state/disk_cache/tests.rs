//! Tests of the disk cache on a real directory, without a cluster.

use std::{
    fs::{self, File, Permissions},
    os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _, symlink},
    path::Path,
    time::Instant,
};

use dfs_types::{ChunkId, UploadId, checksum::sha256, credential::Capability, layout::Replicas};
use rand::{Rng as _, SeedableRng as _, rngs::StdRng};
use rustix::fs::{CWD, FileType, Mode, mknodat};

use super::{
    directory::{SUBDIRECTORY, file_name},
    *,
};

const BLOCK: usize = BLOCK_BYTES;
const TEST_TIMEOUT: Duration = Duration::from_secs(30);

struct TestChunk {
    chunk: ChunkRef,
    data: Bytes,
}

impl TestChunk {
    fn new(number: u64, len: usize) -> Self {
        let mut data = vec![0; len];
        StdRng::seed_from_u64(number).fill_bytes(&mut data);
        let chunk = ChunkRef {
            id: ChunkId::derive(UploadId([1; 16]), number, 0),
            length: len as u32,
            sha256: sha256(&data),
            replicas: Replicas::new(),
            capability: Capability::NONE,
        };
        Self {
            chunk,
            data: data.into(),
        }
    }

    fn path(&self, dir: &Path) -> PathBuf {
        dir.join(SUBDIRECTORY).join(file_name(self.chunk.id))
    }

    async fn store_range(&self, cache: &DiskCache, range: Range<usize>) {
        cache.fill_in_background(&self.chunk, range.start, &[self.data.slice(range)]);
        cache.flush().await.expect("the cache is writable");
    }

    async fn store(&self, cache: &DiskCache) {
        self.store_range(cache, 0..self.data.len()).await;
    }

    /// Returns the lengths of the cached head and tail, after checking their content.
    async fn cached(&self, cache: &DiskCache) -> (usize, usize) {
        let ends = cache.read(&self.chunk, 0..self.data.len()).await;
        assert!(self.data.starts_with(&ends.head) && self.data.ends_with(&ends.tail));
        (ends.head.len(), ends.tail.len())
    }

    async fn is_cached(&self, cache: &DiskCache) -> bool {
        self.cached(cache).await == (self.data.len(), 0)
    }
}

fn start_with_memory(dir: &Path, size_bytes: u64, memory_bytes: u64) -> DiskCache {
    let options = DiskCacheOptions {
        dir: dir.to_owned(),
        size_bytes,
    };
    DiskCache::start(options, memory_bytes, TEST_TIMEOUT).expect("threads start")
}

fn start(dir: &Path, size_bytes: u64) -> DiskCache {
    start_with_memory(dir, size_bytes, 64 << 20)
}

/// Waits until the threads of an earlier cache have released the directory.
async fn wait_until_writable(cache: &DiskCache) {
    let since = Instant::now();
    while let Err(error) = cache.flush().await {
        assert!(since.elapsed() < TEST_TIMEOUT, "{error}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Returns the number and the allocated bytes of the files in the cache.
fn usage(dir: &Path) -> (usize, u64) {
    let sizes: Vec<u64> = fs::read_dir(dir.join(SUBDIRECTORY))
        .unwrap()
        .map(|entry| entry.unwrap().metadata().unwrap().blocks() * 512)
        .collect();
    (sizes.len(), sizes.iter().sum())
}

#[tokio::test]
async fn partial_chunk_takes_space_only_for_its_blocks() {
    let dir = tempfile::tempdir().unwrap();
    let cache = start(dir.path(), 64 << 20);
    let len = 1000 * BLOCK + 7;
    let chunk = TestChunk::new(1, len);
    chunk.store_range(&cache, 0..2 * BLOCK).await;
    chunk.store_range(&cache, 500 * BLOCK..501 * BLOCK).await;
    chunk.store_range(&cache, 999 * BLOCK..len).await;
    assert_eq!(chunk.cached(&cache).await, (2 * BLOCK, BLOCK + 7));
    let middle = 500 * BLOCK..501 * BLOCK;
    let ends = cache.read(&chunk.chunk, middle.clone()).await;
    assert_eq!(ends.head, chunk.data.slice(middle));
    assert!(usage(dir.path()).1 <= 16 * BLOCK as u64);
    assert_eq!(cache.status().errors, 0);
}

#[tokio::test]
async fn flipped_bit_at_any_offset_is_never_returned() {
    let dir = tempfile::tempdir().unwrap();
    let cache = start(dir.path(), 1 << 20);
    let len = 2 * BLOCK + 100;
    let chunk = TestChunk::new(1, len);
    chunk.store(&cache).await;
    let path = chunk.path(dir.path());
    let stored = fs::read(&path).unwrap();
    let file = File::options().write(true).open(path).unwrap();
    for (offset, byte) in stored.iter().enumerate() {
        file.write_all_at(&[byte ^ (1 << (offset % 8))], offset as u64)
            .unwrap();
        let (head, tail) = chunk.cached(&cache).await;
        assert!([BLOCK, 100].contains(&(len - head - tail)), "{offset}");
        file.write_all_at(&[*byte], offset as u64).unwrap();
    }
    assert_eq!(cache.status().errors, stored.len() as u64);
    assert!(chunk.is_cached(&cache).await);
}

#[tokio::test]
async fn misplaced_stale_and_truncated_data_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let cache = start(dir.path(), 1 << 20);
    let chunk = TestChunk::new(1, 2 * BLOCK);
    let mut other = TestChunk::new(2, 2 * BLOCK);
    chunk.store(&cache).await;
    other.store(&cache).await;
    let path = chunk.path(dir.path());
    let stored = fs::read(&path).unwrap();

    let mut swapped = stored.clone();
    swapped[..2 * BLOCK].rotate_left(BLOCK);
    swapped[2 * BLOCK..].rotate_left(16);
    let foreign = fs::read(other.path(dir.path())).unwrap();
    for content in [&swapped[..], &foreign[..], &stored[..2 * BLOCK], &[][..]] {
        fs::write(&path, content).unwrap();
        assert_eq!(chunk.cached(&cache).await, (0, 0));
    }
    chunk.store(&cache).await;
    assert!(chunk.is_cached(&cache).await, "a new fill repairs the file");

    other.chunk.id = chunk.chunk.id;
    assert_eq!(other.cached(&cache).await, (0, 0), "same id, other content");
}

#[tokio::test]
async fn eviction_keeps_size_bound_and_recently_used_chunks() {
    let dir = tempfile::tempdir().unwrap();
    let size = 1 << 20;
    let cache = start(dir.path(), size);
    let chunks: Vec<_> = (0..40).map(|i| TestChunk::new(i, 16 * BLOCK)).collect();
    for chunk in &chunks {
        chunk.store(&cache).await;
        assert!(chunks[0].is_cached(&cache).await);
        assert!(usage(dir.path()).1 <= size);
    }
    assert!(usage(dir.path()).1 > size / 2);
    assert!(!chunks[1].is_cached(&cache).await);
    assert!(chunks[39].is_cached(&cache).await);
}

#[tokio::test]
async fn number_of_files_is_bounded_by_memory() {
    let dir = tempfile::tempdir().unwrap();
    for chunks_max in [128, 64] {
        let cache = start_with_memory(dir.path(), 1 << 30, chunks_max * MEMORY_BYTES_PER_CHUNK);
        wait_until_writable(&cache).await;
        assert!(usage(dir.path()).0 as u64 <= chunks_max);
        for number in 0..200 {
            let chunk = TestChunk::new(number, 10);
            chunk.store(&cache).await;
            assert!(chunk.is_cached(&cache).await);
        }
        assert_eq!(usage(dir.path()).0 as u64, chunks_max);
    }
}

#[tokio::test]
async fn shrinking_removes_only_chunk_files() {
    let dir = tempfile::tempdir().unwrap();
    let chunk = TestChunk::new(1, 16 * BLOCK);
    chunk.store(&start(dir.path(), 1 << 20)).await;
    let foreign = [
        dir.path().join(file_name(chunk.chunk.id)),
        dir.path().join(SUBDIRECTORY).join("notes.chunk"),
        dir.path()
            .join(SUBDIRECTORY)
            .join(chunk.chunk.id.to_string()),
    ];
    for path in &foreign {
        fs::write(path, "keep").unwrap();
    }
    let cache = start(dir.path(), 1);
    wait_until_writable(&cache).await;
    assert!(!chunk.path(dir.path()).exists());
    assert!(foreign.iter().all(|path| path.exists()));
}

#[tokio::test]
async fn second_process_reads_and_takes_over_when_first_exits() {
    let dir = tempfile::tempdir().unwrap();
    let first = start(dir.path(), 1 << 20);
    let old = TestChunk::new(1, BLOCK);
    let new = TestChunk::new(2, BLOCK);
    old.store(&first).await;
    let second = start(dir.path(), 1 << 20);
    assert!(old.is_cached(&second).await);
    second.fill_in_background(&new.chunk, 0, std::slice::from_ref(&new.data));
    let outcome = second.flush().await;
    assert!(matches!(outcome, Err(DiskCacheError::Locked { .. })));
    assert_eq!(usage(dir.path()).0, 1);

    drop(first);
    wait_until_writable(&second).await;
    new.store(&second).await;
    assert!(old.is_cached(&second).await && new.is_cached(&second).await);
    assert_eq!(second.status().chunks, 2);
}

#[tokio::test]
async fn removed_directory_is_recreated_with_private_modes() {
    // In a container, /tmp may be on fuse-overlayfs, which treats a removed directory differently.
    let parent = tempfile::tempdir_in("/dev/shm").unwrap();
    let dir = parent.path().join("cache");
    let cache = start(&dir, 1 << 20);
    let chunk = TestChunk::new(1, BLOCK);
    chunk.store(&cache).await;
    fs::rename(&dir, parent.path().join("old")).unwrap();
    fs::remove_dir_all(parent.path().join("old")).unwrap();
    assert!(!chunk.is_cached(&cache).await);
    cache.flush().await.unwrap();
    chunk.store(&cache).await;
    assert!(chunk.is_cached(&cache).await);
    let mode = |path: &Path| fs::metadata(path).unwrap().mode() & 0o777;
    assert_eq!(mode(&dir), 0o700);
    assert_eq!(mode(&dir.join(SUBDIRECTORY)), 0o700);
    assert_eq!(mode(&chunk.path(&dir)), 0o600);
}

#[test]
fn directory_that_others_can_read_or_replace_is_refused() {
    let root = tempfile::tempdir().unwrap();
    let create = |name: &str, mode: u32| {
        let path = root.path().join(name);
        fs::create_dir_all(&path).unwrap();
        fs::set_permissions(&path, Permissions::from_mode(mode)).unwrap();
        path
    };
    let is_refused = |path: &Path| {
        matches!(
            CacheDirectory::open(path),
            Err(DiskCacheError::NotPrivate { .. })
        )
    };
    assert!(CacheDirectory::open(&create("sticky", 0o1777)).is_ok());

    let shared = create("shared", 0o777);
    assert!(is_refused(&shared.join("cache")));
    assert!(!shared.join("cache").exists());
    symlink(create("shared/target", 0o700), root.path().join("link")).unwrap();
    assert!(is_refused(&root.path().join("link")));

    create(&format!("readable/{SUBDIRECTORY}"), 0o755);
    assert!(is_refused(&root.path().join("readable")));

    let redirected = create("redirected", 0o700);
    symlink(create("elsewhere", 0o700), redirected.join(SUBDIRECTORY)).unwrap();
    assert!(CacheDirectory::open(&redirected).is_err());
}

#[tokio::test]
async fn hung_read_times_out_and_bypasses_cache() {
    let dir = tempfile::tempdir().unwrap();
    let cache = start(dir.path(), 1 << 20);
    let hung = TestChunk::new(1, BLOCK);
    let healthy = TestChunk::new(2, BLOCK);
    hung.store(&cache).await;
    healthy.store(&cache).await;
    // Opening a FIFO blocks until it has a writer.
    let path = hung.path(dir.path());
    fs::remove_file(&path).unwrap();
    mknodat(CWD, &path, FileType::Fifo, Mode::RUSR | Mode::WUSR, 0).unwrap();

    for _ in 0..2 * READ_THREADS {
        assert!(!hung.is_cached(&cache).await);
    }
    assert!(!healthy.is_cached(&cache).await);
    let status = cache.status();
    assert_eq!(status.errors, 1, "only the first read has waited");
    assert!(matches!(
        status.problem,
        Some(DiskCacheError::Stalled { .. })
    ));
    File::options().read(true).write(true).open(&path).unwrap();
}
