//! Requests and bytes that random and columnar reads cost, measured through a mount.

use std::{
    fs::File,
    num::NonZeroU64,
    os::{fd::AsRawFd as _, unix::fs::FileExt as _},
    ptr, thread,
};

use anyhow::{Context as _, Result, ensure};
use dfs_tests::{Cluster, Mount, files, rng::Rng, wait};
use rustix::fs::{Advice, fadvise};

use crate::monitoring::metrics::MetricsPage;

const PAGE: usize = 4096;
const FILE_NAME: &str = "f";

/// Sizes of the column chunks of a row group that DuckDB wrote: three integer columns, of which the
/// second has a dictionary, and six columns of doubles.
const COLUMN_BYTES: [usize; 9] = [
    492_565, 158_145, 491_580, 983_111, 983_113, 983_112, 983_112, 983_113, 983_120,
];
const DICTIONARY_COLUMN: usize = 1;
const DICTIONARY_PAGE_BYTES: usize = 4021;
const TWO_COLUMNS: [usize; 2] = [1, 3];
const ROW_GROUPS: usize = 6;
const MAGIC_BYTES: usize = 4;
const FOOTER_BYTES: usize = 18_192;
/// DuckDB reads this many bytes to parse a page header, and then the page from the header's end.
const HEADER_READ_BYTES: usize = 256;
const HEADER_BYTES: usize = 23;

/// A file that a new mount has not read yet. It has one replica, so no request is hedged.
struct ColdFile {
    cluster: Cluster,
    writer: Mount,
    reader: Mount,
    metrics_address: String,
    content: Vec<u8>,
}

impl ColdFile {
    fn create(length: usize, mount_options: &str) -> Result<Self> {
        let mut cluster = Cluster::builder()
            .storages(1)
            .meta_flag("--replication", "1")
            .start()?;
        let writer = cluster.mount()?;
        let content = files::noise(1, length);
        files::write(&writer.join(FILE_NAME), &content)?;
        let meta = cluster.meta_address(1);
        let (host, _) = meta.rsplit_once(':').context("no port")?;
        let metrics_address = format!("{host}:4209");
        let reader = cluster.mount_with(&format!(
            "{mount_options},short_circuit=off,metrics_listen={metrics_address}"
        ))?;
        wait::until("the mount serves metrics", || {
            MetricsPage::fetch(&metrics_address).is_ok()
        })?;
        Ok(Self {
            cluster,
            writer,
            reader,
            metrics_address,
            content,
        })
    }

    fn parquet(mount_options: &str) -> Result<Self> {
        Self::create(column_start(ROW_GROUPS, 0) + FOOTER_BYTES, mount_options)
    }

    fn open(&self) -> Result<File> {
        Ok(File::open(self.reader.join(FILE_NAME))?)
    }

    fn counter(&self, name: &str) -> Result<usize> {
        Ok(MetricsPage::fetch(&self.metrics_address)?.get(name)? as usize)
    }

    fn requests(&self) -> Result<usize> {
        self.counter("dfs_mount_storage_requests_total")
    }

    fn fetched_bytes(&self) -> Result<usize> {
        self.counter("dfs_mount_storage_bytes_total")
    }

    /// Reads the footer, and then `columns` of all row groups with `read_column` on two threads,
    /// each with its own descriptor. Returns the number of bytes read.
    fn scan(&self, columns: &[usize], read_column: ColumnReader) -> Result<usize> {
        let content = &self.content;
        let footer_start = content.len() - FOOTER_BYTES;
        let footer_bytes = pread(&self.open()?, content, footer_start, FOOTER_BYTES)?;
        let descriptors = [(0, self.open()?), (1, self.open()?)];
        let column_bytes = thread::scope(|scope| {
            let threads = descriptors.map(|(first_group, file)| {
                scope.spawn(move || {
                    let mut bytes = 0;
                    for group in (first_group..ROW_GROUPS).step_by(2) {
                        for &column in columns {
                            bytes += read_column(&file, content, group, column)?;
                        }
                    }
                    anyhow::Ok(bytes)
                })
            });
            threads
                .into_iter()
                .map(|thread| thread.join().expect("does not panic"))
                .sum::<Result<usize>>()
        })?;
        Ok(footer_bytes + column_bytes)
    }

    /// Checks that at most 1.3 times `read_bytes` were fetched.
    fn ensure_little_overfetch(&self, read_bytes: usize) -> Result<()> {
        let fetched_bytes = self.fetched_bytes()?;
        println!("read {read_bytes} bytes, fetched {fetched_bytes}");
        ensure!(
            (read_bytes * 9 / 10..=read_bytes * 13 / 10).contains(&fetched_bytes),
            "read {read_bytes} bytes, fetched {fetched_bytes}"
        );
        Ok(())
    }

    fn finish(self) -> Result<()> {
        self.cluster.finish([self.writer, self.reader])
    }
}

/// Reads a column chunk, given its row group and column. Returns the number of bytes read.
type ColumnReader = fn(&File, &[u8], usize, usize) -> Result<usize>;

fn column_start(group: usize, column: usize) -> usize {
    let group_bytes: usize = COLUMN_BYTES.iter().sum();
    MAGIC_BYTES + group * group_bytes + COLUMN_BYTES[..column].iter().sum::<usize>()
}

/// Reads a range and compares it with `content`. Returns `length`.
fn pread(file: &File, content: &[u8], offset: usize, length: usize) -> Result<usize> {
    let mut buffer = vec![0; length];
    file.read_exact_at(&mut buffer, offset as u64)?;
    ensure!(
        buffer == content[offset..offset + length],
        "{length} bytes at {offset} differ"
    );
    Ok(length)
}

/// The system calls of PyArrow 22. Polars 1.35 causes the same requests through a mapping.
fn read_like_pyarrow(file: &File, content: &[u8], group: usize, column: usize) -> Result<usize> {
    let start = column_start(group, column);
    let length = COLUMN_BYTES[column];
    let advised_bytes = NonZeroU64::new(length as u64);
    fadvise(file, start as u64, advised_bytes, Advice::WillNeed)?;
    pread(file, content, start, length)
}

/// The system calls of DuckDB 1.4, which gives the kernel no advice.
fn read_like_duckdb(file: &File, content: &[u8], group: usize, column: usize) -> Result<usize> {
    let pages = match COLUMN_BYTES[column] {
        length if column == DICTIONARY_COLUMN => {
            vec![DICTIONARY_PAGE_BYTES, length - DICTIONARY_PAGE_BYTES]
        }
        length => vec![length],
    };
    let mut offset = column_start(group, column);
    let mut bytes = 0;
    for length in pages {
        bytes += pread(file, content, offset, HEADER_READ_BYTES)?;
        bytes += pread(file, content, offset + HEADER_BYTES, length - HEADER_BYTES)?;
        offset += length;
    }
    Ok(bytes)
}

/// Returns how many of the first `length` bytes of `file` are in the page cache.
fn cached_bytes(file: &File, length: usize) -> Result<usize> {
    // SAFETY: creates a new mapping, whose memory is never accessed.
    let address = unsafe {
        libc::mmap(
            ptr::null_mut(),
            length,
            libc::PROT_READ,
            libc::MAP_SHARED,
            file.as_raw_fd(),
            0,
        )
    };
    ensure!(address != libc::MAP_FAILED, std::io::Error::last_os_error());
    let mut pages = vec![0_u8; length.div_ceil(PAGE)];
    // SAFETY: `pages` has a byte for each page of the mapping, which nothing else uses.
    let status = unsafe {
        let status = libc::mincore(address, length, pages.as_mut_ptr());
        libc::munmap(address, length);
        status
    };
    ensure!(status == 0, "mincore failed");
    Ok(PAGE * pages.iter().filter(|page| **page & 1 == 1).count())
}

#[test]
fn own_writes_keep_the_page_cache() -> Result<()> {
    const SIZE: usize = 8 << 20;
    let mut cluster = Cluster::builder().start()?;
    let here = cluster.mount()?;
    let there = cluster.mount()?;
    let path = here.join(FILE_NAME);
    let mut content = files::noise(1, SIZE);
    files::write(&path, &content)?;
    for round in 0..3 {
        let file = File::options().read(true).write(true).open(&path)?;
        let before = file.metadata()?.modified()?;
        content[round * PAGE..][..PAGE].fill(b'x');
        file.write_all_at(&[b'x'; PAGE], (round * PAGE) as u64)?;
        file.sync_data()?;
        pread(&file, &content, 0, 4 * PAGE)?;
        ensure!(file.metadata()?.modified()? > before, "round {round}");
        let cached = cached_bytes(&file, SIZE)?;
        ensure!(cached == SIZE, "{cached} bytes are cached in round {round}");
        files::close(file)?;
        let modified = path.metadata()?.modified()?;
        ensure!(modified == there.join(FILE_NAME).metadata()?.modified()?);
    }
    cluster.finish([here, there])
}

#[test]
fn random_4k_read_transfers_at_most_8k_in_one_request() -> Result<()> {
    const SLOT_BYTES: usize = 64 << 10;
    let cold = ColdFile::create(16 << 20, "ro")?;
    let file = cold.open()?;
    let mut rng = Rng::new(1, 0);
    // The kernel reads ahead from offset 0.
    let mut slots: Vec<_> = (1..cold.content.len() / SLOT_BYTES).collect();
    for number in 0..100 {
        let slot = slots.swap_remove(usize::try_from(rng.below(slots.len() as u64))?);
        // Every other read straddles two blocks.
        let offset = slot * SLOT_BYTES + number % 2 * 1000;
        let requests_before = cold.requests()?;
        let bytes_before = cold.fetched_bytes()?;
        pread(&file, &cold.content, offset, PAGE)?;
        let requests = cold.requests()? - requests_before;
        let bytes = cold.fetched_bytes()? - bytes_before;
        ensure!(
            requests == 1 && (PAGE..=2 * PAGE).contains(&bytes),
            "{requests} requests and {bytes} bytes at {offset}"
        );
    }
    drop(file);
    cold.finish()
}

#[test]
fn two_column_pyarrow_scan_fetches_little_more_than_it_reads() -> Result<()> {
    let cold = ColdFile::parquet("ro")?;
    cold.ensure_little_overfetch(cold.scan(&TWO_COLUMNS, read_like_pyarrow)?)?;
    cold.finish()
}

#[test]
fn two_column_duckdb_scan_with_direct_io_fetches_little_more_than_it_reads() -> Result<()> {
    let cold = ColdFile::parquet("ro,direct_io")?;
    cold.ensure_little_overfetch(cold.scan(&TWO_COLUMNS, read_like_duckdb)?)?;
    cold.finish()
}

/// The kernel's own read-ahead depends on its version, and the mount cannot decline it.
#[test]
fn two_column_duckdb_scan_fetches_little_more_than_the_kernel_requests() -> Result<()> {
    let cold = ColdFile::parquet("ro")?;
    let file = cold.open()?;
    cold.scan(&TWO_COLUMNS, read_like_duckdb)?;
    let fetched_bytes = cold.fetched_bytes()?;
    ensure!(fetched_bytes < cold.content.len() / 2, "{fetched_bytes}");
    // The kernel's last read-ahead requests may still be in flight.
    wait::until("the fetched data is in the page cache", || {
        cached_bytes(&file, cold.content.len()).is_ok_and(|bytes| fetched_bytes <= bytes * 5 / 4)
    })?;
    drop(file);
    cold.finish()
}

/// The default is one worker thread on a machine with few cores.
#[test]
fn concurrent_readers_get_their_data_from_several_worker_threads() -> Result<()> {
    const READERS: u64 = 16;
    let mut cluster = Cluster::builder()
        .storage_flag("--worker-threads", "4")
        .start()?;
    let writer = cluster.mount_with("worker_threads=4")?;
    let content = files::noise(1, 16 << 20);
    files::write(&writer.join(FILE_NAME), &content)?;
    let reader = cluster.mount_with("ro,direct_io,worker_threads=4")?;
    let read_randomly = |seed| {
        let file = File::open(reader.join(FILE_NAME))?;
        let mut rng = Rng::new(seed, 0);
        for _ in 0..100 {
            let length = *rng.pick(&[1, PAGE, 100_000]);
            let offset = rng.below((content.len() - length) as u64);
            pread(&file, &content, usize::try_from(offset)?, length)?;
        }
        anyhow::Ok(())
    };
    thread::scope(|scope| {
        let threads: Vec<_> = (0..READERS)
            .map(|seed| scope.spawn(move || read_randomly(seed)))
            .collect();
        threads
            .into_iter()
            .try_for_each(|thread| thread.join().expect("does not panic"))
    })?;
    cluster.finish([writer, reader])
}
