//! The register workload. The workers share a few names. They put complete new files under these
//! names, and link, rename, remove and read them. In addition, each worker overwrites a file of its
//! own in place, which a worker on the other mount reads. That reader follows the inode (F5), so it
//! may see parts of several commits; each part must be current at some time during the read. The
//! file is empty from its `open` on, may then hold a prefix, and is whole once it has been closed.
//!
//! A directory is used only for a few seconds, so that its history stays short enough to be
//! checked. Two measures ensure that the workers observe the cluster and not the kernel. First, the
//! mounts do not cache dentries. Second, a given pair of names is renamed through one mount only. A
//! rename through the other mount could make the kernel believe that both names refer to the same
//! file, and the kernel would then report success without a FUSE request.

pub(super) mod s3;

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{self, Read as _, Write as _},
    ops::Range,
    path::Path,
};

use anyhow::Result;

use super::{
    journal::{JournalRecord, now},
    worker::{MountDir, Worker, errno, rename},
};
use crate::{
    files::close,
    history::{Call, Ns, Object, Outcome},
    rng::Rng,
};

/// How long a set of directories is used, in nanoseconds.
const EPOCH_NS: Ns = 8_000_000_000;
/// Number of directories in use at a time.
const DIRECTORIES: u64 = 3;
/// Number of names in each directory.
pub(super) const NAMES: u8 = 4;
/// Root directory of the register workload.
pub(super) const ROOT: &str = "registers";
/// More commits than a reader can see between its open and the end of the file.
const COMMITS_PER_READ_MAX: usize = 16;
/// Set in the value of a read that has found only a prefix of that value's content.
pub(super) const PREFIX_FLAG: u64 = 1 << 63;

/// The object for a directory. Each epoch has `DIRECTORIES` of them.
fn directory(epoch: u64, index: u64) -> Object {
    Object::Directory(u32::try_from(epoch * DIRECTORIES + index).unwrap_or(u32::MAX))
}

/// File name of an object.
pub(super) fn object_name(object: Object) -> String {
    match object {
        Object::Directory(number) => format!("d{number}"),
        Object::Register(number) => format!("own-{number}"),
    }
}

/// The object with this file name.
pub(super) fn object_of(name: &str) -> Option<Object> {
    let directory = || name.strip_prefix('d')?.parse().ok().map(Object::Directory);
    let register = || {
        name.strip_prefix("own-")?
            .parse()
            .ok()
            .map(Object::Register)
    };
    directory().or_else(register)
}

/// The file that worker `number` overwrites in `epoch`.
fn own_file(number: u64, epoch: u64) -> (Object, String) {
    let object = (number << 26) | (epoch & 0x03ff_ffff);
    let object = Object::Register(u32::try_from(object).unwrap_or(u32::MAX));
    (object, object_name(object))
}

/// The shared name with this number.
pub(super) fn name(number: u8) -> String {
    char::from(b'a' + number).to_string()
}

/// File content that encodes a value. Each 8-byte word is the value, masked by its position.
pub(super) fn content(value: u64) -> Vec<u8> {
    let mut rng = Rng::new(value, 7);
    let words = match rng.below(20) {
        0 => rng.range(12_000, 50_000),
        1..=3 => rng.range(500, 12_000),
        _ => rng.range(1, 500),
    };
    let mut masks = position_masks();
    (0..words)
        .flat_map(|_| (value ^ masks.next()).to_le_bytes())
        .collect()
}

fn position_masks() -> Rng {
    Rng::new(0, 8)
}

/// The values that the words of a file encode. Corrupt words yield values that no worker wrote.
fn values_in(bytes: &[u8]) -> BTreeSet<u64> {
    let mut masks = position_masks();
    let (words, _) = bytes.as_chunks();
    words
        .iter()
        .map(|word| u64::from_le_bytes(*word) ^ masks.next())
        .collect()
}

/// The value encoded in a file. Returns `None` unless this is the complete content of one commit.
pub(super) fn value_of(bytes: &[u8]) -> Option<u64> {
    let value = values_in(bytes.get(..8)?).pop_first()?;
    (content(value) == bytes).then_some(value)
}

/// Like [`value_of`], for one commit of a file that is overwritten in place. An empty file has the
/// value 0, like a missing one, and a prefix has [`PREFIX_FLAG`].
pub(super) fn overwritten_value_of(bytes: &[u8]) -> Option<u64> {
    if bytes.is_empty() {
        return Some(0);
    }
    let value = values_in(bytes.get(..8)?).pop_first()?;
    match content(value).strip_prefix(bytes)? {
        [] => Some(value),
        _ => Some(value | PREFIX_FLAG),
    }
}

pub(super) fn work(worker: Worker) -> Result<()> {
    let mut register = Register {
        worker,
        value_count: 0,
    };
    while !register.worker.should_stop() {
        register.worker.pause(5, 90);
        let epoch = now() / EPOCH_NS;
        let index = register.worker.rng.below(DIRECTORIES);
        let object = directory(epoch, index);
        let mount = register.worker.task.mounts[0].clone();
        let opened = register.worker.timed("open", || {
            let root = MountDir::open(&mount)?.dir(ROOT)?;
            Ok::<_, io::Error>((root.dir("new")?, root))
        })?;
        let Ok((new, root)) = opened else {
            // Nothing was recorded yet. The mount is down or cannot reach the cluster.
            register.worker.pause(50, 200);
            continue;
        };
        let opened = register
            .worker
            .timed("mkdir", || root.dir(&object_name(object)))?;
        let Ok(dir) = opened else { continue };
        register.step(object, &dir, &new, &root)?;
    }
    Ok(())
}

struct Register {
    worker: Worker,
    value_count: u64,
}

impl Register {
    fn step(
        &mut self,
        object: Object,
        dir: &MountDir,
        new: &MountDir,
        root: &MountDir,
    ) -> Result<()> {
        let name = u8::try_from(self.worker.rng.below(u64::from(NAMES)))?;
        match self.worker.rng.below(12) {
            0..=2 => self.put(object, dir, new, name, false),
            3 => self.put(object, dir, new, name, true),
            4 => self.unlink(object, dir, name),
            5 | 6 => self.rename(object, dir, name),
            7 => self.overwrite(root),
            8 => self.read_other(root),
            _ => self.read(object, Call::Lookup { name }, &dir.join(&self::name(name))),
        }
    }

    fn next_value(&mut self) -> u64 {
        self.value_count += 1;
        // Includes the seed, so that a restarted worker uses different values.
        (self.worker.task.number << 48)
            | ((self.worker.task.seed & 0xffff) << 32)
            | self.value_count
    }

    fn record_call(&mut self, object: Object, call: Call) -> Result<()> {
        Ok(self.worker.journal.add(&JournalRecord::Called {
            object,
            call,
            at: now(),
        })?)
    }

    fn record_return(&mut self, outcome: Outcome) -> Result<()> {
        Ok(self.worker.journal.add(&JournalRecord::Returned {
            answer: outcome,
            at: now(),
        })?)
    }

    /// Runs a mutation and records its outcome. Returns the errno if it failed.
    fn run_mutation(
        &mut self,
        object: Object,
        call: Call,
        change: impl FnOnce() -> io::Result<()>,
    ) -> Result<Option<i32>> {
        let description = format!("{call:?}");
        self.record_call(object, call)?;
        let done = self.worker.timed(&description, change)?;
        let failure_errno = done.as_ref().err().map(errno);
        self.record_return(match failure_errno {
            None => Outcome::Done,
            Some(libc::ENOENT) => Outcome::Missing,
            Some(libc::EEXIST) => Outcome::Exists,
            Some(_) => Outcome::Unknown,
        })?;
        Ok(failure_errno)
    }

    /// Puts a new file under `name`, replacing an existing file unless `only_if_free` is set.
    fn put(
        &mut self,
        object: Object,
        dir: &MountDir,
        new: &MountDir,
        name: u8,
        only_if_free: bool,
    ) -> Result<()> {
        let value = self.next_value();
        let from = new.join(&format!("{value:x}"));
        let written = self
            .worker
            .timed("write new", || write_new_file(&from, &content(value)))?;
        if written.is_err() {
            let _ = self.worker.timed("remove new", || fs::remove_file(&from))?;
            return Ok(());
        }
        let to = dir.join(&self::name(name));
        let (call, failure_errno) = if only_if_free {
            let call = Call::Link { name, ino: value };
            (
                call.clone(),
                self.run_mutation(object, call, || fs::hard_link(&from, &to))?,
            )
        } else {
            let call = Call::Put { name, ino: value };
            (
                call.clone(),
                self.run_mutation(object, call, || rename(&from, &to, 0))?,
            )
        };
        if failure_errno == Some(libc::ENOENT) {
            self.worker.journal.violation(format!(
                "{call:?}: the new file, whose close was acknowledged, is missing"
            ))?;
        }
        if only_if_free {
            let _ = self.worker.timed("remove new", || fs::remove_file(&from))?;
        }
        Ok(())
    }

    fn unlink(&mut self, object: Object, dir: &MountDir, name: u8) -> Result<()> {
        let path = dir.join(&self::name(name));
        self.run_mutation(object, Call::Unlink { name }, || fs::remove_file(path))
            .map(drop)
    }

    fn rename(&mut self, object: Object, dir: &MountDir, from: u8) -> Result<()> {
        // Even-numbered workers use the first mount and odd-numbered workers the second. The
        // distances ensure that no pair of names is renamed through both mounts.
        let distance = if self.worker.task.number.is_multiple_of(2) {
            2
        } else {
            *self.worker.rng.pick(&[1, 3])
        };
        let to = (from + distance) % NAMES;
        let (no_replace, exchange) =
            *self
                .worker
                .rng
                .pick(&[(false, false), (true, false), (false, true)]);
        let flags = match (no_replace, exchange) {
            (true, _) => libc::RENAME_NOREPLACE,
            (_, true) => libc::RENAME_EXCHANGE,
            _ => 0,
        };
        let source = dir.join(&name(from));
        let target = dir.join(&name(to));
        let call = Call::Rename {
            from,
            to,
            no_replace,
            exchange,
        };
        self.run_mutation(object, call, || rename(&source, &target, flags))
            .map(drop)
    }

    fn overwrite(&mut self, root: &MountDir) -> Result<()> {
        let (object, name) = own_file(self.worker.task.number, now() / EPOCH_NS);
        let path = root.join(&name);
        let value = self.next_value();
        self.record_call(object, Call::Write { value: 0 })?;
        let opened = self.worker.timed("open own", || File::create(&path))?;
        self.record_return(write_outcome(&opened))?;
        let Ok(mut file) = opened else {
            return Ok(());
        };
        // After an error, the mount may commit what it has accepted at any later time.
        self.record_call(object, Call::Write { value })?;
        let written = self
            .worker
            .timed("write own", || file.write_all(&content(value)))?;
        let closed = self.worker.timed("close own", || close(file))?;
        self.record_return(write_outcome(&written.and(closed)))
    }

    /// Reads the file that a worker on the other mount overwrites.
    fn read_other(&mut self, root: &MountDir) -> Result<()> {
        let own_number = self.worker.task.number;
        let other = if own_number.is_multiple_of(2) {
            own_number + 1
        } else {
            own_number - 1
        };
        let (object, name) = own_file(other, now() / EPOCH_NS);
        self.read(object, Call::Read, &root.join(&name))
    }

    fn read(&mut self, object: Object, call: Call, path: &Path) -> Result<()> {
        let description = format!("{call:?}");
        let called = now();
        let opened = self.worker.timed(&description, || File::open(path))?;
        let opened_at = now();
        let mut file = match opened {
            Ok(file) => file,
            Err(error) if errno(&error) == libc::ENOENT => {
                let outcome = match call {
                    Call::Read => Outcome::Value(0),
                    _ => Outcome::Missing,
                };
                return self.record_read(object, call, called..opened_at, outcome);
            }
            Err(_) => return Ok(()),
        };
        let mut bytes = Vec::new();
        if self
            .worker
            .timed("read", || file.read_to_end(&mut bytes))?
            .is_err()
        {
            return Ok(());
        }
        let read_at = now();
        drop(file);

        if call == Call::Read {
            if self.record_overwritten(object, path, &bytes, called..read_at)? {
                return Ok(());
            }
        } else if let Some(value) = value_of(&bytes) {
            return self.record_read(object, call, called..opened_at, Outcome::Found(value));
        }
        let text = format!(
            "{object:?} {description}: {} bytes that no worker wrote",
            bytes.len()
        );
        Ok(self.worker.journal.violation(text)?)
    }

    /// Records a read of a file that is overwritten in place. Returns false if no commits explain
    /// `bytes`.
    fn record_overwritten(
        &mut self,
        object: Object,
        path: &Path,
        bytes: &[u8],
        during: Range<Ns>,
    ) -> Result<bool> {
        let values = match overwritten_value_of(bytes) {
            Some(value) if value & PREFIX_FLAG == 0 => BTreeSet::from([value]),
            prefix => {
                // If a commit has overtaken the reader, the next open sees something else.
                let again = self.worker.timed("read again", || fs::read(path))?;
                let is_stable = again.is_ok_and(|again| again == bytes);
                match prefix {
                    _ if !is_stable => values_in(bytes),
                    Some(value) => BTreeSet::from([value]),
                    None => return Ok(false),
                }
            }
        };
        if values.len() > COMMITS_PER_READ_MAX {
            return Ok(false);
        }
        for value in values {
            self.record_read(object, Call::Read, during.clone(), Outcome::Value(value))?;
        }
        Ok(true)
    }

    fn record_read(
        &mut self,
        object: Object,
        call: Call,
        during: Range<Ns>,
        outcome: Outcome,
    ) -> Result<()> {
        self.worker.journal.add(&JournalRecord::Called {
            object,
            call,
            at: during.start,
        })?;
        Ok(self.worker.journal.add(&JournalRecord::Returned {
            answer: outcome,
            at: during.end,
        })?)
    }
}

fn write_outcome<T>(result: &io::Result<T>) -> Outcome {
    match result {
        Ok(_) => Outcome::Done,
        Err(_) => Outcome::Unknown,
    }
}

fn write_new_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut file = File::options().write(true).create_new(true).open(path)?;
    file.write_all(bytes)?;
    close(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_decodes_only_from_intact_content() {
        for value in [1, 7, (3 << 48) | 9] {
            let mut bytes = content(value);
            assert_eq!(value_of(&bytes), Some(value));
            let last = bytes.len() - 1;
            bytes[last] ^= 1;
            assert_eq!(value_of(&bytes), None);
            bytes.pop();
            assert_eq!(value_of(&bytes), None);
        }
        assert_eq!(value_of(&[]), None);
    }

    #[test]
    fn overwritten_file_is_empty_a_prefix_or_whole() {
        let mut bytes = content(1);
        assert_eq!(overwritten_value_of(&[]), Some(0));
        assert_eq!(overwritten_value_of(&bytes[..8]), Some(1 | PREFIX_FLAG));
        assert_eq!(overwritten_value_of(&bytes), Some(1));
        bytes.push(0);
        assert_eq!(overwritten_value_of(&bytes), None);
    }

    #[test]
    fn mixed_content_yields_the_value_of_each_commit() {
        let mut bytes = content(1);
        bytes[..8].copy_from_slice(&content(2)[..8]);
        assert_eq!(value_of(&bytes), None);
        assert_eq!(values_in(&bytes), BTreeSet::from([1, 2]));
        assert!(values_in(&[0; 4096]).len() > COMMITS_PER_READ_MAX);
    }
}
