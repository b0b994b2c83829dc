//! Files contain the bytes that were written, for all sizes at which the storage layout changes.

use std::{
    fs::{self, File},
    io::{Read, Seek, SeekFrom, Write},
    os::unix::fs::{FileExt, MetadataExt},
};

use anyhow::{Result, ensure};
use dfs_tests::{
    Cluster,
    files::{self, CHUNK},
};

/// Sizes around the boundaries of chunks and checksum blocks, and one with several chunks and a
/// remainder.
const SIZES: [usize; 11] = [
    0,
    1,
    4095,
    65_535,
    65_536,
    65_537,
    CHUNK - 1,
    CHUNK,
    CHUNK + 1,
    2 * CHUNK,
    3 * CHUNK + 12_345,
];

#[test(smoke)]
fn round_trip_at_boundary_sizes() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mut mount = cluster.mount()?;
    for (seed, size) in (1..).zip(SIZES) {
        let bytes = files::noise(seed, size);
        let path = mount.join(format!("f{size}"));
        files::write(&path, &bytes)?;
        ensure!(
            fs::metadata(&path)?.len() == size as u64,
            "size {size} right after close"
        );
        ensure!(
            fs::read(&path)? == bytes,
            "bytes of {size} right after close"
        );
    }
    mount.remount()?;
    for (seed, size) in (1..).zip(SIZES) {
        let path = mount.join(format!("f{size}"));
        ensure!(
            fs::metadata(&path)?.len() == size as u64,
            "size {size} after remount"
        );
        ensure!(
            fs::read(&path)? == files::noise(seed, size),
            "bytes of {size} after remount"
        );
    }
    cluster.finish([mount])
}

#[test]
fn empty_file() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mut mount = cluster.mount()?;
    let path = mount.join("empty");
    files::close(File::create(&path)?)?;
    ensure!(fs::read(&path)?.is_empty());
    mount.remount()?;
    ensure!(fs::metadata(&path)?.len() == 0 && fs::read(&path)?.is_empty());
    let out = cluster.scratch()?.join("out");
    cluster.dfsctl_ok(&[
        "download",
        "--name",
        "/empty",
        "--out",
        &out.display().to_string(),
    ])?;
    ensure!(fs::read(out)?.is_empty());
    cluster.finish([mount])
}

#[test]
fn random_reads_see_the_bytes_at_their_offset() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mut mount = cluster.mount()?;
    let bytes = files::noise(7, 5 * CHUNK + 77);
    let path = mount.join("f");
    files::write(&path, &bytes)?;
    mount.remount()?;
    let file = File::open(&path)?;
    let mut rng = files::Noise::new(3);
    for _ in 0..300 {
        let mut random = [0; 16];
        rng.fill(&mut random);
        let offset = u64::from_le_bytes(random[..8].try_into()?) as usize % bytes.len();
        let length = (u64::from_le_bytes(random[8..].try_into()?) as usize % 300_000)
            .min(bytes.len() - offset);
        let mut buffer = vec![0; length];
        file.read_exact_at(&mut buffer, offset as u64)?;
        ensure!(
            buffer == bytes[offset..offset + length],
            "{length} bytes at {offset}"
        );
    }
    let mut past_eof = [0; 10];
    ensure!(
        file.read_at(&mut past_eof, bytes.len() as u64)? == 0,
        "a read at the end of the file returns 0"
    );
    drop(file);
    cluster.finish([mount])
}

#[test]
fn rewrites_and_writes_out_of_order_before_close() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mut mount = cluster.mount()?;
    let path = mount.join("f");
    let mut expected = files::noise(1, 2 * CHUNK + 1000);
    let mut file = File::create(&path)?;
    file.write_all(&expected)?;
    for (seed, offset, length) in [
        (2, 10, 50),
        (3, CHUNK - 7, 20),
        (4, 2 * CHUNK + 990, 10),
        (5, 0, 3 * 4096),
    ] {
        let patch = files::noise(seed, length);
        file.write_all_at(&patch, offset as u64)?;
        expected[offset..offset + length].copy_from_slice(&patch);
    }
    // Uncommitted data is visible through the descriptor that wrote it.
    let mut seen = Vec::new();
    let mut reader = File::options().read(true).write(true).open(&path)?;
    reader.seek(SeekFrom::Start(0))?;
    reader.read_to_end(&mut seen)?;
    ensure!(seen == expected, "a writer reads its own writes");
    files::close(reader)?;
    files::close(file)?;
    ensure!(fs::read(&path)? == expected);
    mount.remount()?;
    ensure!(fs::read(&path)? == expected);
    cluster.finish([mount])
}

#[test]
fn append_and_overwrite_committed_file() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mut mount = cluster.mount()?;
    let path = mount.join("f");
    let mut expected = files::noise(1, CHUNK + 100);
    files::write(&path, &expected)?;
    for seed in 2..6 {
        let more = files::noise(seed, 70_000);
        let mut file = File::options().append(true).open(&path)?;
        file.write_all(&more)?;
        files::close(file)?;
        expected.extend(more);
    }
    let patch = files::noise(9, 5000);
    let file = File::options().write(true).open(&path)?;
    file.write_all_at(&patch, CHUNK as u64 - 2500)?;
    files::close(file)?;
    expected[CHUNK - 2500..CHUNK + 2500].copy_from_slice(&patch);
    ensure!(fs::read(&path)? == expected);
    mount.remount()?;
    ensure!(fs::read(&path)? == expected);
    cluster.finish([mount])
}

#[test]
fn holes_read_as_zeros() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mut mount = cluster.mount()?;
    let path = mount.join("sparse");
    let file = File::create(&path)?;
    file.write_all_at(b"begin", 0)?;
    file.write_all_at(b"end", 3 * CHUNK as u64 + 500)?;
    files::close(file)?;
    mount.remount()?;
    let mut expected = vec![0; 3 * CHUNK + 503];
    expected[..5].copy_from_slice(b"begin");
    expected[3 * CHUNK + 500..].copy_from_slice(b"end");
    ensure!(fs::read(&path)? == expected);
    cluster.finish([mount])
}

#[test]
fn one_byte_at_a_huge_offset_takes_one_block() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let writer = cluster.mount()?;
    let reader = cluster.mount()?;
    for offset in [1 << 30, 2 << 40, i64::MAX as u64 - 10_000] {
        let name = offset.to_string();
        let file = File::create(writer.join(&name))?;
        file.write_all_at(b"x", offset)?;
        files::close(file)?;
        let file = File::open(reader.join(&name))?;
        let attr = file.metadata()?;
        ensure!((attr.len(), attr.blocks()) == (offset + 1, 8), "{attr:?}");
        let mut tail = [1; 3];
        file.read_exact_at(&mut tail, offset - 2)?;
        ensure!(tail == *b"\0\0x", "at {offset}: {tail:?}");
        ensure!(rustix::fs::seek(&file, rustix::fs::SeekFrom::Data(0))? == offset / 4096 * 4096);
    }
    cluster.finish([writer, reader])
}
