//! Applies random system calls to descriptors that three mounts keep open for one file, while
//! another thread calls stat(2) on it, and checks every read against `docs/semantics.md`.
//!
//! The calls of a sequence are made one at a time, and no mount commits in the background, so the
//! order of the commits is known. It is not known when a mount notices one. The model therefore
//! keeps, for each mount, every content that it may still show, and reduces these to one at an
//! `open`, a lock or an `fsync`. Between those, each page of the kernel may be of another content.
//!
//! Sequences are numbered, and the number determines their calls. `DFS_TEST_FULL_SIZE=1` runs 5,000
//! of them without a time limit, and `DFS_TEST_CASES` sets any other number.

use std::{
    fs::{self, File},
    io::Write as _,
    os::unix::fs::{FileExt as _, OpenOptionsExt as _},
    path::PathBuf,
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use dfs_test_model::rng::Rng;
use dfs_tests::{
    Cluster, files,
    readers::{self, ReadMethod},
    require, size,
};
use rustix::fs::{FallocateFlags, FlockOperation, fallocate, flock};

const CALLS_PER_SEQUENCE: u8 = 50;
/// Number of sequences that run at the same time, each on a file of its own.
const WORKERS: usize = 4;
/// Offsets and sizes stay below this, so that calls often meet in one page.
const OFFSET_MAX: u64 = 20_000;
/// A read may be interrupted if the kernel takes this long to repeat a rejected request.
const STALL_MIN: Duration = Duration::from_millis(200);
/// Even on a slow machine, one of this many attempts of a read must succeed.
const INTERRUPTIONS_MAX: u32 = 10;
const STAT_PAUSE: Duration = Duration::from_millis(1);

/// How a mount is configured and used.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum HostKind {
    Default,
    Live,
    /// Has `write_behind`, and reads through a read-only descriptor.
    Follower,
}

const HOSTS: [(HostKind, &str); 3] = [
    (HostKind::Default, "commit_interval=0"),
    (HostKind::Live, "commit_interval=0,visibility=live"),
    (HostKind::Follower, "commit_interval=0,write_behind"),
];

/// A change of the content.
#[derive(Clone)]
enum Edit {
    Write { offset: usize, data: Vec<u8> },
    Append(Vec<u8>),
    Truncate(usize),
    Extend(usize),
    PunchHole { offset: usize, length: usize },
}

impl Edit {
    fn apply(&self, content: &mut Vec<u8>) {
        match self {
            Self::Write { offset, data } => {
                Self::Extend(offset + data.len()).apply(content);
                content[*offset..][..data.len()].copy_from_slice(data);
            }
            Self::Append(data) => content.extend_from_slice(data),
            Self::Truncate(size) => content.resize(*size, 0),
            Self::Extend(size) => content.resize(content.len().max(*size), 0),
            Self::PunchHole { offset, length } => {
                let hole = content.iter_mut().skip(*offset).take(*length);
                hole.for_each(|byte| *byte = 0);
            }
        }
    }
}

/// What one mount may show of the file.
#[derive(Default)]
struct MountModel {
    uncommitted: Vec<Edit>,
    /// Whether `O_TRUNC` has made the file private.
    is_private: bool,
    /// Each commit since the mount was last brought up to date, with the mount's own edits on top.
    views: Vec<Vec<u8>>,
    /// The smallest size to which another mount has truncated the file since then.
    truncated_to: Option<usize>,
    /// Whether another mount has ever shortened the file, so that the kernel may have an older
    /// size.
    was_shortened: bool,
    /// Whether another mount has extended the file since this mount was last brought up to date.
    was_extended: bool,
}

impl MountModel {
    fn view_of(&self, committed: &[u8]) -> Vec<u8> {
        let mut content = committed.to_vec();
        self.uncommitted
            .iter()
            .for_each(|edit| edit.apply(&mut content));
        content
    }

    fn size_min(&self) -> usize {
        self.views.iter().map(Vec::len).min().unwrap_or(0)
    }

    fn has_uncommitted_append(&self) -> bool {
        self.uncommitted
            .iter()
            .any(|edit| matches!(edit, Edit::Append(_)))
    }

    /// Whether a read may be interrupted, as a limitation in the documentation states. It has been
    /// interrupted `interruptions` times before, and all its attempts have taken `duration`.
    fn may_interrupt_read(&self, interruptions: u32, duration: Duration) -> bool {
        let has_stalled = duration >= STALL_MIN * interruptions.max(1);
        let is_at_risk = self.truncated_to.is_some()
            || self.was_extended
            || !self.uncommitted.is_empty()
            || matches!(require::is_linux_at_least(6, 1), Ok(false));
        self.was_shortened
            && interruptions < INTERRUPTIONS_MAX
            && (has_stalled || is_at_risk && interruptions == 0)
    }

    /// Checks the bytes that a read of `length` bytes at `offset` has returned.
    fn check_read(&self, offset: usize, length: usize, bytes: &[u8]) -> Result<()> {
        let available = |size: usize| size.saturating_sub(offset).min(length);
        let size_max = self.views.iter().map(Vec::len).max().unwrap_or(0);
        let lengths = available(self.size_min())..=available(size_max);
        ensure!(
            lengths.contains(&bytes.len()),
            "got {} bytes instead of {lengths:?}",
            bytes.len()
        );
        for (at, byte) in (offset..).zip(bytes) {
            let is_removed = *byte == 0 && self.truncated_to.is_some_and(|size| at >= size);
            let allowed = || self.views.iter().map(|view| view.get(at));
            ensure!(
                is_removed || allowed().any(|allowed| allowed == Some(byte)),
                "got {byte} at offset {at} instead of one of {:?}",
                allowed().collect::<Vec<_>>()
            );
        }
        Ok(())
    }
}

/// The file according to the documentation. Mounts are identified by their index in [`HOSTS`].
#[derive(Default)]
struct FileModel {
    committed: Vec<u8>,
    mounts: [MountModel; 3],
}

impl FileModel {
    fn edit(&mut self, host: usize, edit: Edit) {
        let mount = &mut self.mounts[host];
        mount.views.iter_mut().for_each(|view| edit.apply(view));
        mount.uncommitted.push(edit);
    }

    /// Applies an edit that is committed at once, unless the file is private.
    fn edit_layout(&mut self, host: usize, edit: Edit) {
        self.edit(host, edit);
        if !self.mounts[host].is_private {
            self.commit(host);
        }
    }

    fn commit(&mut self, host: usize) {
        let size_before = self.committed.len();
        self.committed = self.mounts[host].view_of(&self.committed);
        self.mounts[host].uncommitted.clear();
        self.mounts[host].is_private = false;
        for (index, mount) in self.mounts.iter_mut().enumerate() {
            mount.views.push(mount.view_of(&self.committed));
            let size = self.committed.len();
            if index != host && size < size_before {
                mount.truncated_to = Some(size.min(mount.truncated_to.unwrap_or(size)));
                mount.was_shortened = true;
            }
            mount.was_extended |= index != host && size > size_before;
        }
    }

    fn bring_up_to_date(&mut self, host: usize) {
        let mount = &mut self.mounts[host];
        mount.views = vec![mount.view_of(&self.committed)];
        mount.truncated_to = None;
        mount.was_extended = false;
    }
}

/// The descriptors that one mount has open.
struct HostFiles {
    kind: HostKind,
    path: PathBuf,
    positional: File,
    /// Stays open throughout, so that the asynchronous release of `positional` never commits.
    appending: File,
    read_only: Option<File>,
}

impl HostFiles {
    fn create(kind: HostKind, path: PathBuf) -> Result<Self> {
        let mut options = File::options();
        options.read(true).write(true).create(true).truncate(false);
        Ok(Self {
            kind,
            positional: options.open(&path)?,
            appending: options.append(true).open(&path)?,
            read_only: (kind == HostKind::Follower)
                .then(|| File::open(&path))
                .transpose()?,
            path,
        })
    }

    fn reader(&self) -> &File {
        self.read_only.as_ref().unwrap_or(&self.positional)
    }
}

/// One sequence of calls, made both on the mounts and on the model.
struct Sequence {
    rng: Rng,
    hosts: Vec<HostFiles>,
    model: FileModel,
    lock_holder: Option<usize>,
    /// The calls so far, for the report of a failure.
    trace: Vec<String>,
}

impl Sequence {
    /// Has all mounts create the file together.
    fn start(number: u64, paths: &[PathBuf]) -> Result<Self> {
        let hosts = HOSTS
            .iter()
            .zip(paths)
            .map(|((kind, _), path)| HostFiles::create(*kind, path.clone()))
            .collect::<Result<_>>()?;
        let mut sequence = Self {
            rng: Rng::new(number, 0),
            hosts,
            model: FileModel::default(),
            lock_holder: None,
            trace: Vec::new(),
        };
        (0..HOSTS.len()).try_for_each(|host| sequence.fsync(host))?;
        Ok(sequence)
    }

    fn run(&mut self) -> Result<()> {
        for call in 1..=CALLS_PER_SEQUENCE {
            let host = self.rng.below(HOSTS.len() as u64) as usize;
            // Each call writes its number, so that a wrong byte tells where it has come from.
            self.trace.push(format!("call {call}:"));
            self.call(host, call)?;
        }
        self.unlock()?;
        (0..HOSTS.len()).try_for_each(|host| self.fsync(host))?;
        for host in 0..HOSTS.len() {
            self.fsync(host)?;
            self.read(host, ReadMethod::Sendfile, 0, 1 << 20)?;
        }
        Ok(())
    }

    fn call(&mut self, host: usize, byte: u8) -> Result<()> {
        let offset = self.rng.below(OFFSET_MAX) as usize;
        let length_max = *self.rng.pick(&[100, 5000]);
        let length = self.rng.range(1, length_max) as usize;
        let method = *self.rng.pick(&ReadMethod::ALL);
        match self.rng.below(24) {
            0..=2 => self.write(host, offset, vec![byte; length]),
            3..=5 => self.append(host, vec![byte; length]),
            6 => self.store(host, offset, vec![byte; length]),
            7 => self.truncate(host, offset),
            8 => self.allocate(host, offset, length),
            9 => self.punch_hole(host, offset, length),
            10..=12 => self.fsync(host),
            13 => self.lock(host),
            14 => self.unlock(),
            15 => {
                let flags = *self.rng.pick(&[0, libc::O_TRUNC]);
                self.reopen(host, flags)
            }
            16..=19 => self.read(host, method, offset, length),
            _ => self.read(host, method, 0, 1 << 16),
        }
    }

    fn record(&mut self, host: usize, call: String) {
        let kind = self.hosts[host].kind;
        self.trace.push(format!("  {kind:?}: {call}"));
    }

    /// Commits the appends of `host`. A change at an offset would do that only if it reached them,
    /// which depends on the commits that the mount has noticed.
    fn settle_appends(&mut self, host: usize) -> Result<()> {
        if self.model.mounts[host].has_uncommitted_append() {
            self.fsync(host)
        } else {
            Ok(())
        }
    }

    fn write(&mut self, host: usize, offset: usize, data: Vec<u8>) -> Result<()> {
        self.settle_appends(host)?;
        self.record(host, format!("write {} bytes at {offset}", data.len()));
        self.hosts[host]
            .positional
            .write_all_at(&data, offset as u64)?;
        self.model.edit(host, Edit::Write { offset, data });
        Ok(())
    }

    fn append(&mut self, host: usize, data: Vec<u8>) -> Result<()> {
        self.record(host, format!("append {} bytes", data.len()));
        self.hosts[host].appending.write_all(&data)?;
        self.model.edit(host, Edit::Append(data));
        // Because of the read-only descriptor, any stat(2) can commit the append.
        match self.hosts[host].kind {
            HostKind::Follower => self.fsync(host),
            HostKind::Default | HostKind::Live => Ok(()),
        }
    }

    fn store(&mut self, host: usize, offset: usize, mut data: Vec<u8>) -> Result<()> {
        // The kernel writes whole pages back, so their other bytes must be known.
        self.fsync(host)?;
        let mut content = self.model.committed.clone();
        data.truncate(content.len().saturating_sub(offset));
        if data.is_empty() {
            return Ok(());
        }
        self.record(host, format!("store {} bytes at {offset}", data.len()));
        readers::store(&self.hosts[host].positional, offset as u64, &data)?;
        let page = readers::page_bytes();
        let end = offset + data.len();
        content[offset..end].copy_from_slice(&data);
        content.truncate(end.next_multiple_of(page));
        let offset = offset - offset % page;
        let data = content.split_off(offset);
        self.model.edit(host, Edit::Write { offset, data });
        Ok(())
    }

    fn truncate(&mut self, host: usize, size: usize) -> Result<()> {
        self.settle_appends(host)?;
        self.record(host, format!("truncate to {size}"));
        self.hosts[host].positional.set_len(size as u64)?;
        self.model.edit_layout(host, Edit::Truncate(size));
        Ok(())
    }

    fn allocate(&mut self, host: usize, offset: usize, length: usize) -> Result<()> {
        self.settle_appends(host)?;
        self.record(host, format!("allocate {length} bytes at {offset}"));
        let file = &self.hosts[host].positional;
        fallocate(file, FallocateFlags::empty(), offset as u64, length as u64)?;
        self.model.edit_layout(host, Edit::Extend(offset + length));
        Ok(())
    }

    fn punch_hole(&mut self, host: usize, offset: usize, length: usize) -> Result<()> {
        self.settle_appends(host)?;
        self.record(host, format!("punch {length} bytes at {offset}"));
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        let file = &self.hosts[host].positional;
        fallocate(file, flags, offset as u64, length as u64)?;
        self.model
            .edit_layout(host, Edit::PunchHole { offset, length });
        Ok(())
    }

    fn fsync(&mut self, host: usize) -> Result<()> {
        self.record(host, "fsync".to_owned());
        self.hosts[host].reader().sync_all()?;
        self.model.commit(host);
        self.model.bring_up_to_date(host);
        Ok(())
    }

    fn lock(&mut self, host: usize) -> Result<()> {
        self.unlock()?;
        self.record(host, "lock".to_owned());
        flock(&self.hosts[host].positional, FlockOperation::LockExclusive)?;
        self.lock_holder = Some(host);
        self.model.bring_up_to_date(host);
        Ok(())
    }

    fn unlock(&mut self) -> Result<()> {
        if let Some(host) = self.lock_holder.take() {
            self.record(host, "unlock".to_owned());
            flock(&self.hosts[host].positional, FlockOperation::Unlock)?;
            self.model.commit(host);
        }
        Ok(())
    }

    /// Closes the positional descriptor, and opens it again with `flags`, which are 0 or `O_TRUNC`.
    fn reopen(&mut self, host: usize, flags: i32) -> Result<()> {
        self.unlock()?;
        self.record(host, format!("close, and open with flags {flags:#o}"));
        let HostFiles {
            kind,
            path,
            positional,
            ..
        } = &mut self.hosts[host];
        files::close(std::mem::replace(positional, File::open("/dev/null")?))?;
        self.model.commit(host);
        let mut options = File::options();
        options.read(true).write(true).custom_flags(flags);
        *positional = options.open(path)?;
        if flags == libc::O_TRUNC {
            self.model.mounts[host].is_private = *kind != HostKind::Live;
            self.model.edit_layout(host, Edit::Truncate(0));
        }
        self.model.bring_up_to_date(host);
        Ok(())
    }

    fn read(
        &mut self,
        host: usize,
        method: ReadMethod,
        offset: usize,
        mut length: usize,
    ) -> Result<()> {
        if method == ReadMethod::Map {
            length = length.min(self.model.mounts[host].size_min().saturating_sub(offset));
        }
        self.record(host, format!("{method:?} {length} bytes at {offset}"));
        let mount = &self.model.mounts[host];
        let started = Instant::now();
        let mut interruptions = 0;
        let bytes = loop {
            match readers::read(self.hosts[host].reader(), method, offset as u64, length) {
                // A mapping reports SIGBUS as EFAULT here.
                Err(error)
                    if matches!(error.raw_os_error(), Some(libc::EINTR | libc::EFAULT))
                        && mount.may_interrupt_read(interruptions, started.elapsed()) =>
                {
                    interruptions += 1;
                }
                bytes => {
                    break bytes.with_context(|| format!("after {interruptions} interruptions"))?;
                }
            }
        };
        mount.check_read(offset, length, &bytes)
    }
}

/// Runs the sequence `number` on a new file, which has one of `paths` on each mount.
fn run_sequence(number: u64, paths: &[PathBuf]) -> Result<()> {
    let mut sequence = Sequence::start(number, paths)?;
    let has_ended = AtomicBool::new(false);
    let outcome = thread::scope(|scope| {
        let stat_caller = scope.spawn(|| {
            for path in paths.iter().cycle() {
                if has_ended.load(Ordering::Relaxed) {
                    break;
                }
                fs::metadata(path).context("stat")?;
                thread::sleep(STAT_PAUSE);
            }
            Ok(())
        });
        let outcome = sequence.run();
        has_ended.store(true, Ordering::Relaxed);
        outcome.and(stat_caller.join().expect("does not panic"))
    });
    outcome.with_context(|| format!("sequence {number}:\n{}", sequence.trace.join("\n")))
}

#[test]
fn open_descriptors_on_three_mounts_follow_the_commits() -> Result<()> {
    let sequences = size::cases(size::scaled(40, 5000))?;
    let mut cluster = Cluster::builder().start()?;
    let mounts = HOSTS
        .iter()
        .map(|(_, options)| cluster.mount_with(options))
        .collect::<Result<Vec<_>>>()?;
    let roots: Vec<_> = mounts.iter().map(|mount| mount.path()).collect();
    let next_number = AtomicU64::new(0);
    let work = || loop {
        let number = next_number.fetch_add(1, Ordering::Relaxed);
        if number >= sequences {
            return Ok(());
        }
        let name = number.to_string();
        let paths: Vec<_> = roots.iter().map(|root| root.join(&name)).collect();
        if let Err(error) = run_sequence(number, &paths) {
            next_number.store(sequences, Ordering::Relaxed);
            return Err(error);
        }
    };
    thread::scope(|scope| {
        let workers: Vec<_> = (0..WORKERS).map(|_| scope.spawn(work)).collect();
        workers
            .into_iter()
            .try_for_each(|worker| worker.join().expect("does not panic"))
    })?;
    cluster.finish(mounts)
}
