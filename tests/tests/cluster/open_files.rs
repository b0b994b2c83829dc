//! Files that stay open while other mounts change them, as in parallel jobs.

use std::{
    fs::{self, File},
    io::Write as _,
    os::unix::fs::FileExt as _,
    path::Path,
};

use anyhow::{Result, ensure};
use dfs_tests::{
    Cluster, files,
    readers::{self, ReadMethod},
};
use rustix::fs::{FallocateFlags, fallocate};

fn open(path: &Path) -> Result<File> {
    Ok(File::options().read(true).write(true).open(path)?)
}

/// Opens a file, writes `data` at `offset`, syncs the file and closes it.
fn write_synced(path: &Path, offset: u64, data: &[u8]) -> Result<()> {
    let file = open(path)?;
    file.write_all_at(data, offset)?;
    file.sync_all()?;
    Ok(files::close(file)?)
}

#[test]
fn truncation_keeps_what_another_mount_writes_afterwards() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let here = cluster.mount_with("commit_interval=0")?;
    let there = cluster.mount()?;
    files::write(&here.join("old"), b"oooooooo")?;
    let first = open(&here.join("old"))?;
    first.set_len(0)?;
    ensure!(fs::metadata(there.join("old"))?.len() == 0);
    write_synced(&there.join("old"), 4, b"BBBB")?;
    first.write_all_at(b"AAAA", 0)?;
    files::close(first)?;
    ensure!(fs::read(there.join("old"))? == b"AAAABBBB");

    // Both mounts create this file, so it is still private when the first one truncates it.
    let mut create = File::options();
    create.create(true).truncate(false).write(true);
    let first = create.open(here.join("new"))?;
    let second = create.open(there.join("new"))?;
    first.set_len(0)?;
    second.write_all_at(b"BBBB", 4)?;
    files::close(second)?;
    first.write_all_at(b"AAAA", 0)?;
    files::close(first)?;
    ensure!(fs::read(there.join("new"))? == b"AAAABBBB");
    cluster.finish([here, there])
}

#[test]
fn fallocate_applies_to_the_current_size() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let here = cluster.mount_with("commit_interval=0")?;
    let there = cluster.mount()?;
    files::write(&here.join("f"), b"1234")?;
    let file = open(&here.join("f"))?;

    write_synced(&there.join("f"), 4, b"5678")?;
    let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    fallocate(&file, punch, 2, 4)?;
    ensure!(fs::read(there.join("f"))? == b"12\0\0\0\x0078");

    open(&there.join("f"))?.set_len(1)?;
    fallocate(&file, FallocateFlags::empty(), 0, 3)?;
    ensure!(fs::read(there.join("f"))? == b"1\0\0");
    files::close(file)?;
    cluster.finish([here, there])
}

#[test]
fn live_open_commits_creation_and_truncation() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let live = cluster.mount_with("commit_interval=0,visibility=live")?;
    let other = cluster.mount()?;
    files::write(&live.join("old"), b"oooooooo")?;
    for name in ["new", "old"] {
        let mut first = File::create(live.join(name))?;
        ensure!(fs::read(other.join(name))?.is_empty(), "{name}");
        write_synced(&other.join(name), 4, b"BBBB")?;
        first.write_all(b"AAAA")?;
        files::close(first)?;
        ensure!(fs::read(other.join(name))? == b"AAAABBBB", "{name}");
    }
    cluster.finish([live, other])
}

#[test]
fn fsync_brings_every_way_of_reading_up_to_date() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let here = cluster.mount()?;
    let there = cluster.mount()?;
    files::write(&here.join("f"), b"")?;
    let reader = open(&here.join("f"))?;
    let writer = open(&there.join("f"))?;
    for (round, method) in (1..=60).zip(ReadMethod::ALL.into_iter().cycle()) {
        let content = vec![round; 1000 * usize::from(round)];
        writer.write_all_at(&content, 0)?;
        writer.sync_all()?;
        reader.sync_all()?;
        let seen = readers::read(&reader, method, 0, content.len())?;
        ensure!(seen == content, "round {round}, {method:?}");
    }
    drop((reader, writer));
    cluster.finish([here, there])
}
