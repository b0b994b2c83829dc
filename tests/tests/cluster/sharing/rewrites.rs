//! Reads through open descriptors while a writer overwrites, truncates and extends the file.

use std::{
    fs::File,
    io::Write as _,
    os::unix::fs::FileExt as _,
    path::Path,
    sync::atomic::{AtomicBool, AtomicUsize, Ordering},
    thread,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use dfs_tests::{
    Cluster, files,
    readers::{self, ReadMethod},
    size, wait,
};
use rustix::fs::{Advice, fadvise};

const READ_BYTES: usize = 64 << 10;
/// Pause between two passes of a reader, which leaves the processors to the writer.
const PASS_PAUSE: Duration = Duration::from_millis(1);

#[test]
fn read_sees_every_finished_commit_of_another_mount() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let here = cluster.mount()?;
    files::write(&here.join("f"), &[0; READ_BYTES])?;
    let mut mounts = Vec::new();
    let mut descriptors = Vec::new();
    for options in ["defaults", "visibility=commit", "write_behind", "ro"] {
        let mount = cluster.mount_with(options)?;
        descriptors.push((options, File::open(mount.join("f"))?));
        mounts.push(mount);
    }
    let writer = File::options().write(true).open(here.join("f"))?;
    // The size never changes, so nothing but the commit tells a kernel that its pages are old.
    for round in 1..=100 {
        writer.write_all_at(&[round; READ_BYTES], 0)?;
        writer.sync_all()?;
        // The reader that goes first has had the least time to notice the commit.
        descriptors.rotate_left(1);
        for (options, reader) in &descriptors {
            let seen = readers::read(reader, ReadMethod::Read, 0, READ_BYTES)?;
            ensure!(seen == [round; READ_BYTES], "{options}, round {round}");
        }
    }
    drop((writer, descriptors));
    mounts.push(here);
    cluster.finish(mounts)
}

#[test]
fn sendfile_follows_growth_without_another_call() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let here = cluster.mount()?;
    let there = cluster.mount()?;
    let mut content = vec![1; 1000];
    files::write(&here.join("log"), &content)?;
    let reader = File::open(there.join("log"))?;
    let send = || readers::read(&reader, ReadMethod::Sendfile, 0, 1 << 20);
    ensure!(send()? == content);
    let mut log = File::options().append(true).open(here.join("log"))?;
    for (byte, length) in [(2, 100), (3, 100_000), (4, 1)] {
        let old = content.clone();
        content.extend(vec![byte; length]);
        log.write_all(&content[old.len()..])?;
        log.sync_all()?;
        let seen = wait::some_within("sendfile follows", wait::SEEN_WITHIN, || {
            Some(send()).filter(|seen| !matches!(seen, Ok(seen) if *seen == old))
        })??;
        ensure!(seen == content, "{} of {} bytes", seen.len(), content.len());
    }
    drop((reader, log));
    cluster.finish([here, there])
}

/// A change of the file. No version has a zero byte, and each change writes a byte of its own.
#[derive(Clone, Copy)]
enum Change {
    /// Writes this many bytes after `O_TRUNC`, as cp does.
    Rewrite(usize),
    Append(usize),
    Truncate(u64),
}

/// The versions through which a list of changes takes a file, and how far the writer has come.
struct History {
    /// Each change, with the index of the version that it ends in.
    changes: Vec<(Change, usize)>,
    versions: Vec<Vec<u8>>,
    /// The version of the last change that has returned.
    finished: AtomicUsize,
    /// The version of the last change that has begun.
    started: AtomicUsize,
}

impl History {
    fn new(first_size: usize, cycle: &[Change], count: usize) -> Self {
        let mut content = vec![u8::MAX; first_size];
        let mut versions = vec![content.clone()];
        let mut changes = Vec::new();
        for (change, byte) in cycle.iter().cycle().zip((1..u8::MAX).cycle()).take(count) {
            match *change {
                Change::Rewrite(size) => {
                    versions.push(Vec::new());
                    content = vec![byte; size];
                }
                Change::Append(length) => content.append(&mut vec![byte; length]),
                Change::Truncate(size) => content.truncate(size as usize),
            }
            changes.push((*change, versions.len()));
            versions.push(content.clone());
        }
        Self {
            changes,
            versions,
            finished: AtomicUsize::new(0),
            started: AtomicUsize::new(0),
        }
    }

    fn write(&self, path: &Path) -> Result<()> {
        for &(change, version) in &self.changes {
            let content = &self.versions[version];
            self.started.store(version, Ordering::SeqCst);
            match change {
                Change::Rewrite(_) => files::write(path, content)?,
                Change::Append(length) => {
                    let mut file = File::options().append(true).open(path)?;
                    file.write_all(&content[content.len() - length..])?;
                    files::close(file)?;
                }
                Change::Truncate(size) => File::options().write(true).open(path)?.set_len(size)?,
            }
            self.finished.store(version, Ordering::SeqCst);
        }
        Ok(())
    }

    /// Reads the file up to its end, and checks each call against the versions that it overlaps.
    fn read(&self, file: &File) -> Result<()> {
        let mut offset = 0;
        loop {
            let first = self.finished.load(Ordering::SeqCst);
            let bytes = readers::read(file, ReadMethod::Read, offset as u64, READ_BYTES)?;
            let last = self.started.load(Ordering::SeqCst);
            let versions = &self.versions[first..=last];
            readers::check(versions, offset, READ_BYTES, &bytes)
                .with_context(|| format!("read at {offset} in versions {first} to {last}"))?;
            if bytes.is_empty() {
                return Ok(());
            }
            offset += bytes.len();
        }
    }
}

#[derive(Clone, Copy, Debug)]
enum Reader {
    Reopening,
    KeepingOpen,
    WithoutReadAhead,
    LowPriority,
}

impl Reader {
    const ALL: [Self; 4] = [
        Self::Reopening,
        Self::KeepingOpen,
        Self::WithoutReadAhead,
        Self::LowPriority,
    ];

    /// Reads the file again and again while `is_writing`, and once more afterwards.
    fn run(self, path: &Path, history: &History, is_writing: impl Fn() -> bool) -> Result<()> {
        let mut file = File::open(path)?;
        match self {
            Self::Reopening | Self::KeepingOpen => {}
            Self::WithoutReadAhead => fadvise(&file, 0, None, Advice::Random)?,
            // On Linux, this affects only the calling thread.
            Self::LowPriority => rustix::process::setpriority_process(None, 19)?,
        }
        while is_writing() {
            history.read(&file)?;
            thread::sleep(PASS_PAUSE);
            if matches!(self, Self::Reopening) {
                file = File::open(path)?;
            }
        }
        history.read(&file)
    }
}

/// Repeats the changes of `cycle` at `written`, while each kind of reader reads the file at `read`.
fn check_readers(written: &Path, read: &Path, first_size: usize, cycle: &[Change]) -> Result<()> {
    let history = &History::new(first_size, cycle, size::scaled(60, 1000));
    files::write(written, &history.versions[0])?;
    let is_writing = &AtomicBool::new(true);
    thread::scope(|scope| {
        let threads = Reader::ALL.map(|reader| {
            scope.spawn(move || {
                let outcome = reader.run(read, history, || is_writing.load(Ordering::Relaxed));
                outcome.with_context(|| format!("{reader:?}"))
            })
        });
        let outcome = history.write(written);
        is_writing.store(false, Ordering::Relaxed);
        outcome?;
        threads
            .into_iter()
            .try_for_each(|thread| thread.join().expect("does not panic"))
    })
}

#[test]
fn reads_are_right_while_another_mount_rewrites_the_file() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let here = cluster.mount()?;
    let there = cluster.mount()?;
    for (name, sizes) in [
        ("large", &[100_001, 600_000][..]),
        ("small", &[20_000, 3000, 1000]),
    ] {
        let cycle: Vec<_> = sizes.iter().copied().map(Change::Rewrite).collect();
        check_readers(&here.join(name), &there.join(name), 9000, &cycle).context(name)?;
    }
    cluster.finish([here, there])
}

#[test]
fn reads_are_right_while_another_mount_truncates_and_appends() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let here = cluster.mount()?;
    let there = cluster.mount()?;
    let cycle = [Change::Truncate(100_001), Change::Append(499_999)];
    check_readers(&here.join("log"), &there.join("log"), 600_000, &cycle)?;
    cluster.finish([here, there])
}

#[test]
fn reads_are_right_while_their_own_mount_truncates_and_appends() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mount = cluster.mount()?;
    // Within one page, so that no reader can see a part of an append.
    let cycle = [Change::Truncate(1000), Change::Append(2000)];
    check_readers(&mount.join("log"), &mount.join("log"), 3000, &cycle)?;
    cluster.finish([mount])
}
