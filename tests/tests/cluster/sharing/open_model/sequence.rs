//! One sequence of system calls, made one at a time, both on the mounts and on the model.
//!
//! The number of a sequence determines its random calls. Only the lengths of mappings, and the
//! syncs that bound the size of the model, also depend on the timing of background commits.

use std::{
    ffi::OsStr,
    fs::{self, File},
    io::{ErrorKind, Write as _},
    os::unix::{ffi::OsStrExt as _, fs::FileExt as _},
    path::{Path, PathBuf},
    process::Command,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use dfs_test_model::rng::Rng;
use dfs_tests::{
    Cluster, files,
    readers::{self, ReadMethod},
};
use rustix::{
    fs::{FallocateFlags, FlockOperation, Mode, OFlags, fallocate, flock},
    io::Errno,
};

use super::model::{Edit, FileModel};
use crate::sharing::new_files::creation_flags;

const CALLS: u8 = 50;
/// Offsets and sizes stay below this, so that calls often meet in one page.
const OFFSET_MAX: u64 = 20_000;
/// More than any file holds.
const WHOLE_FILE: usize = 1 << 18;
/// Most descriptors that a host keeps open.
const DESCRIPTORS_MAX: usize = 4;
/// The number of states grows exponentially with the uncommitted edits of all hosts.
const STATES_MAX: usize = 300;
const STAT_PAUSE: Duration = Duration::from_millis(1);
/// Each rename moves the file to the other one of these names.
const NAMES: [&str; 2] = ["one", "other"];

/// What a call needs of a descriptor.
#[derive(Clone, Copy)]
enum Access {
    Any,
    Read,
    Write,
    WriteAtOffset,
    Append,
    Store,
}

impl Access {
    fn is_granted_by(self, flags: OFlags) -> bool {
        let is_readable = !flags.contains(OFlags::WRONLY);
        let is_writable = flags.intersects(OFlags::WRONLY | OFlags::RDWR);
        let is_appending = flags.contains(OFlags::APPEND);
        match self {
            Self::Any => true,
            Self::Read => is_readable,
            Self::Write => is_writable,
            Self::WriteAtOffset => is_writable && !is_appending,
            Self::Append => is_writable && is_appending,
            Self::Store => is_readable && is_writable && !is_appending,
        }
    }
}

struct Descriptor {
    file: File,
    flags: OFlags,
}

struct Host {
    /// The directory of the sequence on this host's mount.
    dir: PathBuf,
    descriptors: Vec<Descriptor>,
    /// Whether the host has appended since the last call that had to commit.
    has_appended: bool,
}

/// A host, and the position of a descriptor in its list. A `close` invalidates it.
#[derive(Clone, Copy)]
struct Handle {
    host: usize,
    index: usize,
}

pub(super) struct Sequence {
    number: u64,
    rng: Rng,
    hosts: Vec<Host>,
    model: FileModel,
    renames: usize,
    lock_holder: Option<Handle>,
    /// The number of the current call. Each call writes its number, so that a wrong byte tells
    /// where it has come from.
    call_number: u8,
    /// The calls so far, for the report of a failure.
    trace: Vec<String>,
}

impl Sequence {
    pub(super) fn new(number: u64, roots: &[&Path]) -> Self {
        let hosts = roots.iter().map(|root| Host {
            dir: root.join(number.to_string()),
            descriptors: Vec::new(),
            has_appended: false,
        });
        Self {
            number,
            rng: Rng::new(number, 0),
            hosts: hosts.collect(),
            model: FileModel::new(roots.len()),
            renames: 0,
            lock_holder: None,
            call_number: 1,
            trace: Vec::new(),
        }
    }

    /// Runs the sequence. With `cluster_to_freeze`, it includes one outage of the storage nodes.
    pub(super) fn run(mut self, cluster_to_freeze: Option<&mut Cluster>) -> Result<()> {
        let dirs: Vec<_> = self.hosts.iter().map(|host| host.dir.clone()).collect();
        let has_ended = AtomicBool::new(false);
        // The other thread starts later, because its calls end the deferral of `write_behind`.
        let outcome = self.create().and_then(|()| {
            thread::scope(|scope| {
                let stat_caller = scope.spawn(|| stat_until(&has_ended, &dirs));
                let outcome = self.make_calls(cluster_to_freeze);
                has_ended.store(true, Ordering::Relaxed);
                outcome.and(stat_caller.join().expect("does not panic"))
            })
        });
        outcome.with_context(|| format!("sequence {}:\n{}", self.number, self.trace.join("\n")))
    }

    /// Creates the file, and looks at it by name before and after its first write.
    fn create(&mut self) -> Result<()> {
        let host = self.number as usize % self.hosts.len();
        fs::create_dir(&self.hosts[host].dir)?;
        let flags = creation_flags(self.number);
        let creator = self.open(host, flags)?;
        match self.rng.below(4) {
            0 => self.inspect_everywhere(host)?,
            1 => self.inspect(host)?,
            _ => {}
        }
        let (offset, length) = self.random_range();
        if flags.contains(OFlags::APPEND) {
            self.append(creator, length)?;
        } else {
            self.write(creator, offset, length)?;
        }
        self.inspect_everywhere(host)
    }

    fn make_calls(&mut self, mut cluster_to_freeze: Option<&mut Cluster>) -> Result<()> {
        let outage_call = self.rng.range(2, u64::from(CALLS)) as u8;
        for call_number in 2..=CALLS {
            self.call_number = call_number;
            self.trace.push(format!("call {call_number}:"));
            let host = self.random_host();
            match &mut cluster_to_freeze {
                Some(cluster) if call_number == outage_call => self.outage(host, cluster)?,
                _ => self.call(host)?,
            }
            if self.model.state_count() > STATES_MAX {
                self.settle()?;
            }
        }
        for host in 0..self.hosts.len() {
            while !self.hosts[host].descriptors.is_empty() {
                self.close(Handle { host, index: 0 })?;
            }
        }
        self.read_by_name(0, ReadMethod::Read)?;
        self.inspect_everywhere(0)
    }

    fn call(&mut self, host: usize) -> Result<()> {
        let (offset, length) = self.random_range();
        let method = *self.rng.pick(&ReadMethod::ALL);
        let kind = self.rng.below(36);
        let access = match kind {
            0..=3 => Access::WriteAtOffset,
            4..=8 => Access::Append,
            9 => Access::Store,
            10..=13 => Access::Write,
            14..=18 => Access::Any,
            19..=26 => Access::Read,
            27 => return self.unlock(),
            28 | 29 => return self.open_again(host),
            30 => return self.rename(host),
            31 => return self.run_child(),
            32 | 33 => return self.stat(host),
            _ => return self.read_by_name(host, method),
        };
        let handle = self.descriptor(host, access)?;
        match kind {
            0..=3 => self.write(handle, offset, length),
            4..=7 => self.append(handle, length),
            8 => self.append_in_child(handle, length.min(100)),
            9 => self.store(handle, offset, length),
            10 => self.truncate(handle, offset),
            11 => self.allocate(handle, offset, length),
            12 => self.punch_hole(handle, offset, length),
            13 => self.lock(handle),
            14 | 15 => self.fsync(handle),
            16 => self.fstat(handle),
            17 | 18 => self.close(handle),
            19..=22 => self.read(handle, method, offset, length),
            _ => self.read(handle, method, 0, WHOLE_FILE),
        }
    }

    fn random_host(&mut self) -> usize {
        self.rng.below(self.hosts.len() as u64) as usize
    }

    fn random_range(&mut self) -> (usize, usize) {
        let length_max = *self.rng.pick(&[100, 5000]);
        let length = self.rng.range(1, length_max) as usize;
        (self.rng.below(OFFSET_MAX) as usize, length)
    }

    fn random_flags(&mut self, access: Access) -> OFlags {
        loop {
            let flags = *self
                .rng
                .pick(&[OFlags::RDONLY, OFlags::WRONLY, OFlags::RDWR])
                | *self.rng.pick(&[OFlags::empty(), OFlags::APPEND])
                | *self.rng.pick(&[OFlags::empty(), OFlags::CREATE]);
            if access.is_granted_by(flags) {
                return flags;
            }
        }
    }

    fn record(&mut self, host: usize, call: &str) {
        self.trace.push(format!("  host {host}: {call}"));
    }

    fn record_on(&mut self, handle: Handle, call: &str) {
        let flags = self.hosts[handle.host].descriptors[handle.index].flags;
        self.record(handle.host, &format!("{call}, through {flags:?}"));
    }

    fn path(&self, host: usize) -> PathBuf {
        self.hosts[host].dir.join(NAMES[self.renames % 2])
    }

    fn file(&self, handle: Handle) -> &File {
        &self.hosts[handle.host].descriptors[handle.index].file
    }

    fn record_commit(&mut self, host: usize) {
        self.hosts[host].has_appended = false;
        self.model.commit(host);
    }

    /// Returns a descriptor of `host` that grants `access`, and opens one if there is none.
    fn descriptor(&mut self, host: usize, access: Access) -> Result<Handle> {
        let descriptors = &self.hosts[host].descriptors;
        let suitable: Vec<_> = (0..descriptors.len())
            .filter(|index| access.is_granted_by(descriptors[*index].flags))
            .collect();
        if suitable.is_empty() {
            let flags = self.random_flags(access);
            return self.open(host, flags);
        }
        let index = *self.rng.pick(&suitable);
        Ok(Handle { host, index })
    }

    fn open(&mut self, host: usize, flags: OFlags) -> Result<Handle> {
        self.record(host, &format!("open with {flags:?}"));
        let file = rustix::fs::open(self.path(host), flags | OFlags::CLOEXEC, Mode::RWXU)?.into();
        if flags.contains(OFlags::TRUNC) {
            self.model.accept(host, Edit::Truncate(0));
            self.record_commit(host);
        }
        self.model.refresh(host);
        let index = self.hosts[host].descriptors.len();
        self.hosts[host]
            .descriptors
            .push(Descriptor { file, flags });
        Ok(Handle { host, index })
    }

    fn open_again(&mut self, host: usize) -> Result<()> {
        if self.hosts[host].descriptors.len() >= DESCRIPTORS_MAX {
            self.close(Handle { host, index: 0 })?;
        }
        self.record(host, "create exclusively");
        let created = File::create_new(self.path(host)).map(drop);
        ensure!(created.map_err(|error| error.kind()) == Err(ErrorKind::AlreadyExists));
        let flags = if self.rng.once_in(2) {
            self.random_flags(Access::Write) | OFlags::TRUNC
        } else {
            self.random_flags(Access::Any)
        };
        self.open(host, flags).map(drop)
    }

    fn close(&mut self, handle: Handle) -> Result<()> {
        // The kernel would release the lock only after close(2) has returned.
        if self
            .lock_holder
            .is_some_and(|holder| holder.host == handle.host)
        {
            self.unlock()?;
        }
        self.record_on(handle, "close");
        let Descriptor { file, flags } = self.hosts[handle.host].descriptors.remove(handle.index);
        files::close(file)?;
        if Access::Write.is_granted_by(flags) {
            self.record_commit(handle.host);
        }
        Ok(())
    }

    /// Commits the appends of the host, because their offset is not fixed before that.
    fn place_appends(&mut self, handle: Handle) -> Result<()> {
        if self.hosts[handle.host].has_appended {
            self.fsync(handle)?;
        }
        Ok(())
    }

    /// Commits on all hosts, and finds out in which order that has happened.
    fn settle(&mut self) -> Result<()> {
        for host in 0..self.hosts.len() {
            if !self.hosts[host].descriptors.is_empty() {
                self.fsync(Handle { host, index: 0 })?;
            }
        }
        self.read_by_name(0, ReadMethod::Read)
    }

    fn write(&mut self, handle: Handle, offset: usize, length: usize) -> Result<()> {
        self.place_appends(handle)?;
        self.record_on(handle, &format!("write {length} bytes at {offset}"));
        let mut data = vec![self.call_number; length];
        ensure!(self.file(handle).write_at(&data, offset as u64)? == length);
        // The kernel may send the part in the first page separately, and a commit may follow it.
        let boundary = offset.next_multiple_of(readers::page_bytes());
        let rest = data.split_off(length.min(boundary - offset));
        for (offset, data) in [(offset, data), (boundary, rest)] {
            if !data.is_empty() {
                self.model.accept(handle.host, Edit::Write { offset, data });
            }
        }
        Ok(())
    }

    fn append(&mut self, handle: Handle, length: usize) -> Result<()> {
        self.record_on(handle, &format!("append {length} bytes"));
        let data = vec![self.call_number; length];
        ensure!(self.file(handle).write(&data)? == length);
        self.hosts[handle.host].has_appended = true;
        self.model.accept(handle.host, Edit::Append(data));
        Ok(())
    }

    fn append_in_child(&mut self, handle: Handle, length: usize) -> Result<()> {
        self.record_on(handle, &format!("append {length} bytes in a child"));
        let data = vec![self.call_number; length];
        let status = Command::new("printf")
            .arg("%s")
            .arg(OsStr::from_bytes(&data))
            .stdout(self.file(handle).try_clone()?)
            .status()?;
        ensure!(status.success(), "{status}");
        self.model.accept(handle.host, Edit::Append(data));
        self.record_commit(handle.host);
        Ok(())
    }

    /// Runs a program that inherits the descriptors of all hosts, and closes them in execve(2).
    fn run_child(&mut self) -> Result<()> {
        self.trace.push("  all hosts: run a child".to_owned());
        ensure!(Command::new("true").status()?.success());
        Ok(())
    }

    fn store(&mut self, handle: Handle, offset: usize, length: usize) -> Result<()> {
        // The kernel writes whole pages back, so their other bytes must be known.
        self.settle()?;
        self.fstat(handle)?;
        let mut content = self.model.settled_content();
        let end = content.len().min(offset + length);
        if end <= offset {
            return Ok(());
        }
        self.record_on(handle, &format!("store from {offset} to {end}"));
        content[offset..end].fill(self.call_number);
        readers::store(self.file(handle), offset as u64, &content[offset..end])?;
        let page = readers::page_bytes();
        content.truncate(end.next_multiple_of(page));
        let offset = offset - offset % page;
        let data = content.split_off(offset);
        self.model.accept(handle.host, Edit::Write { offset, data });
        Ok(())
    }

    fn truncate(&mut self, handle: Handle, size: usize) -> Result<()> {
        self.place_appends(handle)?;
        self.record_on(handle, &format!("truncate to {size}"));
        self.file(handle).set_len(size as u64)?;
        self.model.accept(handle.host, Edit::Truncate(size));
        self.record_commit(handle.host);
        Ok(())
    }

    fn allocate(&mut self, handle: Handle, offset: usize, length: usize) -> Result<()> {
        self.place_appends(handle)?;
        self.record_on(handle, &format!("allocate {length} bytes at {offset}"));
        let flags = FallocateFlags::empty();
        fallocate(self.file(handle), flags, offset as u64, length as u64)?;
        self.model
            .accept(handle.host, Edit::Extend(offset + length));
        self.record_commit(handle.host);
        Ok(())
    }

    fn punch_hole(&mut self, handle: Handle, offset: usize, length: usize) -> Result<()> {
        self.place_appends(handle)?;
        self.record_on(handle, &format!("punch {length} bytes at {offset}"));
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        fallocate(self.file(handle), flags, offset as u64, length as u64)?;
        self.model
            .accept(handle.host, Edit::PunchHole { offset, length });
        self.record_commit(handle.host);
        Ok(())
    }

    fn fsync(&mut self, handle: Handle) -> Result<()> {
        self.record_on(handle, "fsync");
        self.file(handle).sync_all()?;
        self.record_commit(handle.host);
        self.model.refresh(handle.host);
        Ok(())
    }

    fn lock(&mut self, handle: Handle) -> Result<()> {
        self.unlock()?;
        self.record_on(handle, "lock");
        flock(self.file(handle), FlockOperation::LockExclusive)?;
        self.lock_holder = Some(handle);
        self.model.refresh(handle.host);
        Ok(())
    }

    fn unlock(&mut self) -> Result<()> {
        if let Some(holder) = self.lock_holder.take() {
            self.record_on(holder, "unlock");
            flock(self.file(holder), FlockOperation::Unlock)?;
            self.record_commit(holder.host);
        }
        Ok(())
    }

    fn rename(&mut self, host: usize) -> Result<()> {
        self.record(host, "rename");
        let old_name = NAMES[self.renames % 2];
        let from = self.path(host);
        self.renames += 1;
        fs::rename(from, self.path(host))?;
        self.record_commit(host);
        let observer = self.random_host();
        ensure!(!fs::exists(self.hosts[observer].dir.join(old_name))?);
        self.inspect(observer)
    }

    /// Writes under a lock while the storage nodes are frozen. The calls that have to commit time
    /// out, and the next host gets the lock only together with the data.
    fn outage(&mut self, host: usize, cluster: &mut Cluster) -> Result<()> {
        let holder = self.descriptor(host, Access::WriteAtOffset)?;
        let rival = self.descriptor((host + 1) % self.hosts.len(), Access::Store)?;
        self.lock(holder)?;
        self.settle()?;
        self.signal_storage(cluster, libc::SIGSTOP)?;
        let outcome = self.call_during_outage(holder, rival);
        self.signal_storage(cluster, libc::SIGCONT)?;
        outcome?;
        self.lock_holder = None;
        self.record_commit(host);
        self.lock(rival)?;
        self.read(rival, ReadMethod::Read, 0, WHOLE_FILE)
    }

    fn call_during_outage(&mut self, holder: Handle, rival: Handle) -> Result<()> {
        let (offset, length) = self.random_range();
        self.write(holder, offset, length)?;
        if self.rng.once_in(3) {
            self.record_on(holder, "fsync");
            let synced = rustix::fs::fsync(self.file(holder));
            ensure!(synced == Err(Errno::IO), "{synced:?}");
        }
        self.record_on(holder, "unlock");
        let unlocked = flock(self.file(holder), FlockOperation::Unlock);
        ensure!(unlocked == Err(Errno::IO), "{unlocked:?}");
        self.record_on(rival, "lock without waiting");
        let locked = flock(self.file(rival), FlockOperation::NonBlockingLockExclusive);
        ensure!(locked == Err(Errno::WOULDBLOCK), "{locked:?}");
        Ok(())
    }

    fn signal_storage(&mut self, cluster: &mut Cluster, signal: i32) -> Result<()> {
        self.trace.push(format!("  storage nodes: signal {signal}"));
        (1..=3).try_for_each(|node| cluster.node(&format!("storage-{node}")).signal(signal))
    }

    fn stat(&mut self, host: usize) -> Result<()> {
        self.record(host, "stat");
        let size = fs::metadata(self.path(host))?.len();
        self.model.check_size(host, size as usize)
    }

    fn fstat(&mut self, handle: Handle) -> Result<()> {
        self.record_on(handle, "fstat");
        let size = self.file(handle).metadata()?.len();
        self.model.check_size(handle.host, size as usize)
    }

    fn read(
        &mut self,
        handle: Handle,
        method: ReadMethod,
        offset: usize,
        mut length: usize,
    ) -> Result<()> {
        if method == ReadMethod::Map {
            length = length.min(self.model.size_min(handle.host).saturating_sub(offset));
        }
        self.record_on(handle, &format!("{method:?} {length} bytes at {offset}"));
        let began = Instant::now();
        let bytes = readers::read(self.file(handle), method, offset as u64, length)?;
        self.model
            .check_read(handle.host, method, offset, length, began, &bytes)
    }

    fn read_by_name(&mut self, host: usize, method: ReadMethod) -> Result<()> {
        let handle = self.open(host, OFlags::RDONLY)?;
        self.read(handle, method, 0, WHOLE_FILE)?;
        self.record_on(handle, "close");
        // This is the last descriptor, so the handle of a lock stays valid.
        self.hosts[host].descriptors.pop();
        Ok(())
    }

    /// Looks at the file by name. The second stat(2) shows whether the first has changed the size.
    fn inspect(&mut self, host: usize) -> Result<()> {
        self.stat(host)?;
        self.stat(host)?;
        let method = *self.rng.pick(&ReadMethod::ALL);
        self.read_by_name(host, method)
    }

    fn inspect_everywhere(&mut self, first_host: usize) -> Result<()> {
        let count = self.hosts.len();
        (0..count).try_for_each(|step| self.inspect((first_host + step) % count))
    }
}

/// Calls stat(2) on both names of the file in each of `dirs`, until `has_ended`.
fn stat_until(has_ended: &AtomicBool, dirs: &[PathBuf]) -> Result<()> {
    for dir in dirs.iter().cycle() {
        if has_ended.load(Ordering::Relaxed) {
            break;
        }
        for name in NAMES {
            fs::exists(dir.join(name)).context("concurrent stat")?;
        }
        thread::sleep(STAT_PAUSE);
    }
    Ok(())
}
