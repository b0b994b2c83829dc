//! Files that stay open while other mounts change them, as in parallel jobs.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    os::unix::fs::FileExt as _,
    path::Path,
    sync::atomic::{AtomicBool, AtomicUsize, Ordering},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use dfs_tests::{
    Cluster, files,
    readers::{self, ReadMethod},
    size,
};
use rustix::fs::{FallocateFlags, fallocate};

use crate::monitoring::metrics::{MetricsPage, start_with_metrics};

/// Pause of a program that watches a file, which leaves the processors to its writer.
const FOLLOWER_PAUSE: Duration = Duration::from_millis(2);
/// Length of each append to a file that such a program watches.
const LINE_BYTES: usize = 100;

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

#[test]
fn last_page_is_readable_after_a_remote_truncation_and_a_write() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let here = cluster.mount()?;
    let there = cluster.mount()?;
    for (index, method) in (0..6).zip(ReadMethod::ALL.into_iter().cycle()) {
        let name = index.to_string();
        files::write(&here.join(&name), &[1; 10_000])?;
        let file = open(&here.join(&name))?;
        open(&there.join(&name))?.set_len(100)?;
        file.sync_all()?;
        file.write_all_at(&[1; 10], 100)?;
        if index >= ReadMethod::ALL.len() {
            file.sync_all()?;
        }
        let seen = readers::read(&file, method, 0, 110)?;
        ensure!(seen == [1; 110], "file {index}, {method:?}");
    }
    cluster.finish([here, there])
}

#[test]
fn pages_beyond_the_end_are_readable_after_a_remote_truncation_and_an_append() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let here = cluster.mount()?;
    let there = cluster.mount()?;
    for is_synced in [true, false] {
        let name = format!("log-{is_synced}");
        files::write(&here.join(&name), &[1; 19_000])?;
        let mut file = File::options()
            .read(true)
            .append(true)
            .open(here.join(&name))?;
        open(&there.join(&name))?.set_len(0)?;
        file.sync_all()?;
        // The kernel still has the old size, and so fills parts of two pages beyond the real end.
        file.write_all(&[2; 3000])?;
        if is_synced {
            file.sync_all()?;
        }
        let read = |offset, length| readers::read(&file, ReadMethod::Sendfile, offset, length);
        ensure!(read(18_000, 10)?.is_empty());
        file.sync_all()?;
        ensure!(read(0, 1 << 16)? == [2; 3000]);
    }
    cluster.finish([here, there])
}

#[test]
fn live_reader_sees_each_commit_without_a_sync_of_its_own() -> Result<()> {
    const LENGTH: usize = 8192;
    let mut cluster = Cluster::builder().start()?;
    let here = cluster.mount_with("visibility=live")?;
    let there = cluster.mount_with("visibility=live")?;
    files::write(&here.join("f"), &[0; LENGTH])?;
    let descriptors = [open(&here.join("f"))?, open(&there.join("f"))?];
    // The size never changes, so nothing but the commit tells the kernel that its pages are old.
    for round in 1..=200 {
        let writer = &descriptors[usize::from(round % 4 == 0)];
        writer.write_all_at(&[round; LENGTH], 0)?;
        writer.sync_all()?;
        for reader in &descriptors {
            let seen = readers::read(reader, ReadMethod::Read, 0, 2 * LENGTH)?;
            ensure!(seen == [round; LENGTH], "round {round}: {:?}", seen.first());
        }
    }
    drop(descriptors);
    cluster.finish([here, there])
}

#[test]
fn write_beyond_an_outdated_size_does_not_hide_what_another_mount_has_added() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let here = cluster.mount()?;
    let there = cluster.mount()?;
    for round in 0..size::cases(40)? {
        let name = round.to_string();
        files::write(&here.join(&name), &[1; 1000])?;
        let file = open(&here.join(&name))?;
        let other = open(&there.join(&name))?;
        other.write_all_at(&[1; 4000], 1000)?;
        other.sync_all()?;
        // In some round, the page is read again before the kernel has been told the new size.
        thread::sleep(Duration::from_micros(round * 500));
        ensure!(readers::read(&file, ReadMethod::Read, 0, 10)? == [1; 10]);
        file.write_all_at(&[2], 10_000)?;
        rustix::fs::flock(&file, rustix::fs::FlockOperation::LockExclusive)?;
        let seen = readers::read(&file, ReadMethod::Map, 0, 5000)?;
        ensure!(seen == [1; 5000], "round {round}");
    }
    cluster.finish([here, there])
}

/// The kernel is told of the other mount's appends while writes are on their way to the mount.
#[test]
fn growth_on_another_mount_changes_no_byte_of_an_append() -> Result<()> {
    const RECORD_BYTES: usize = 256 << 10;
    let records = 5 * size::cases(40)? as usize;
    let mut cluster = Cluster::builder().start()?;
    let here = cluster.mount()?;
    let there = cluster.mount()?;
    let path = here.join("log");
    files::write(&path, b"")?;
    let append = |path: &Path| File::options().append(true).open(path);
    let mut large = append(&path)?;
    let mut small = append(&there.join("log"))?;
    let record = vec![2; RECORD_BYTES];
    for round in 0..records {
        small.write_all(&[1; 5000])?;
        small.sync_all()?;
        thread::scope(|scope| {
            let stat_caller = scope.spawn(|| fs::metadata(&path));
            // The notification that stat(2) causes must meet the write in some round.
            thread::sleep(Duration::from_micros(round as u64 % 100 * 30));
            large.write_all(&record)?;
            stat_caller.join().expect("does not panic")
        })?;
        large.sync_all()?;
    }
    drop((large, small));
    let content = fs::read(there.join("log"))?;
    let intact_bytes: usize = content.iter().map(|byte| usize::from(*byte == 2)).sum();
    ensure!(intact_bytes == records * RECORD_BYTES);
    cluster.finish([here, there])
}

#[test]
fn followers_of_a_growing_file_see_no_zeros() -> Result<()> {
    const RECORDS_PER_CASE: usize = 25;
    let records = RECORDS_PER_CASE * size::cases(size::scaled(40, 800))? as usize;
    let bytes = (1..=u8::MAX).cycle();
    let content: &Vec<u8> = &bytes.take(records * LINE_BYTES).collect();
    let synced_bytes = &AtomicUsize::new(0);
    let mut cluster = Cluster::builder().start()?;
    let writing = cluster.mount()?;
    let following = cluster.mount()?;
    let mut log = File::options()
        .create(true)
        .append(true)
        .open(writing.join("log"))?;
    log.sync_all()?;
    let path = &following.join("log");
    let is_written = &AtomicBool::new(false);
    // Each of these calls gives the kernel the size in another kind of reply.
    let watchers: [&(dyn Fn() -> io::Result<()> + Sync); 2] =
        [&|| fs::metadata(path).map(drop), &|| {
            fs::read_dir(following.path())?.try_for_each(|entry| entry?.metadata().map(drop))
        }];
    thread::scope(|scope| {
        let mut threads = Vec::new();
        for watch in watchers {
            threads.push(scope.spawn(move || {
                while !is_written.load(Ordering::Relaxed) {
                    watch()?;
                    thread::sleep(FOLLOWER_PAUSE);
                }
                Ok(())
            }));
        }
        for method in ReadMethod::ALL {
            threads.push(scope.spawn(move || {
                follow(path, method, content, synced_bytes, is_written)
                    .with_context(|| format!("{method:?}"))
            }));
        }
        let written = content.chunks(LINE_BYTES).try_for_each(|record| {
            log.write_all(record)?;
            log.sync_all()?;
            synced_bytes.fetch_add(record.len(), Ordering::SeqCst);
            io::Result::Ok(())
        });
        is_written.store(true, Ordering::Relaxed);
        written?;
        threads
            .into_iter()
            .try_for_each(|thread| thread.join().expect("does not panic"))
    })?;
    drop(log);
    cluster.finish([writing, following])
}

/// Reads a file that grows towards `content` until `is_written`, and then its rest.
fn follow(
    path: &Path,
    method: ReadMethod,
    content: &[u8],
    synced_bytes: &AtomicUsize,
    is_written: &AtomicBool,
) -> Result<()> {
    let file = File::open(path)?;
    let mut offset = 0;
    loop {
        let is_last = is_written.load(Ordering::Relaxed);
        if is_last {
            file.sync_all()?;
        }
        let synced = synced_bytes.load(Ordering::SeqCst);
        let length = match method {
            ReadMethod::Map => file.metadata()?.len() as usize - offset,
            ReadMethod::Read | ReadMethod::Sendfile => content.len() + 1 - offset,
        };
        let bytes = readers::read(&file, method, offset as u64, length)?;
        ensure!(
            content[offset..].starts_with(&bytes),
            "wrong bytes after {offset}"
        );
        offset += bytes.len();
        ensure!(
            offset.is_multiple_of(LINE_BYTES),
            "no version ends at {offset}"
        );
        // Without another call, sendfile(2) learns of a commit only after a delay.
        if is_last || method != ReadMethod::Sendfile {
            ensure!(offset >= synced, "the read ends at {offset} of {synced}");
        }
        if is_last {
            return Ok(());
        }
        thread::sleep(FOLLOWER_PAUSE);
    }
}

#[test]
fn commit_that_advances_outlasts_the_timeout() -> Result<()> {
    const EXTENTS: usize = 17_000;
    const TIMEOUT: Duration = Duration::from_secs(5);
    let mut cluster = Cluster::builder().delay_proxies().start()?;
    // On a slow machine, background commits would otherwise take most of the extents.
    let options = format!("timeout={}s,commit_interval=none", TIMEOUT.as_secs());
    let mount = cluster.mount_with(&options)?;
    // A first commit fetches the ids and the placement that any later one needs before its first
    // step.
    files::write(&mount.join("first"), b"x")?;
    let file = File::create(mount.join("scattered"))?;
    for index in 0..EXTENTS {
        file.write_all_at(b"x", 2 * index as u64 + 1)?;
    }
    // The commit takes more than five requests.
    cluster.set_meta_round_trip(TIMEOUT / 5);
    let started = Instant::now();
    files::close(file)?;
    ensure!(started.elapsed() > TIMEOUT, "the commit is too small");
    cluster.set_meta_round_trip(Duration::ZERO);
    let other = cluster.mount()?;
    ensure!(fs::read(other.join("scattered"))? == b"\0x".repeat(EXTENTS));
    cluster.finish([mount, other])
}

#[test]
#[ignore = "slow"]
fn new_file_beyond_the_work_budget_is_committed_without_exceeding_it() -> Result<()> {
    const EXTENTS: usize = 200_000;
    let (mut cluster, addresses) = start_with_metrics(Cluster::builder())?;
    let mount = cluster.mount()?;
    let file = File::create(mount.join("scattered"))?;
    for index in 0..EXTENTS {
        file.write_all_at(b"x", 2 * index as u64 + 1)?;
    }
    files::close(file)?;
    // Every refused change has kept the leader from all other work for a second.
    let page = MetricsPage::fetch(&addresses["meta-1"])?;
    let changes = |labels| page.sum("dfs_rpc_requests_total", labels) as u64;
    ensure!(changes(r#"Mutate""#) == changes(r#"Mutate",code="Ok""#));
    let other = cluster.mount()?;
    ensure!(fs::read(other.join("scattered"))? == b"\0x".repeat(EXTENTS));
    cluster.finish([mount, other])
}
