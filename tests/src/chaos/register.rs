//! The register workload. The workers share a few names. They put complete new files under these
//! names, and link, rename, remove and read them. In addition, each worker overwrites a file of its
//! own in place, which a worker on the other mount reads.
//!
//! A directory is used only for a few seconds, so that its history stays short enough to be
//! checked. Two measures ensure that the workers observe the cluster and not the kernel. First, the
//! mounts do not cache dentries. Second, a given pair of names is renamed through one mount only. A
//! rename through the other mount could make the kernel believe that both names refer to the same
//! file, and the kernel would then report success without a FUSE request.

use std::{
    fs::{self, File},
    io::{self, Read as _, Write as _},
    path::Path,
};

use anyhow::Result;

use super::{
    journal::{JournalRecord, now},
    worker::{MountDir, Worker, errno, rename},
};
use crate::{
    files::{Noise, close},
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
/// Size of the file header, which contains the value and the payload length.
const HEADER_BYTES: usize = 16;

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

/// File content that encodes a value.
pub(super) fn content(value: u64) -> Vec<u8> {
    let mut rng = Rng::new(value, 7);
    let length = match rng.below(20) {
        0 => rng.range(100_000, 400_000),
        1..=3 => rng.range(4_000, 100_000),
        _ => rng.range(0, 4_000),
    };
    let mut bytes = vec![0; HEADER_BYTES + usize::try_from(length).unwrap_or(0)];
    bytes[..8].copy_from_slice(&value.to_le_bytes());
    bytes[8..HEADER_BYTES].copy_from_slice(&length.to_le_bytes());
    Noise::new(value).fill(&mut bytes[HEADER_BYTES..]);
    bytes
}

/// The value encoded in a file. Returns `None` if no worker wrote this content.
pub(super) fn value_of(bytes: &[u8]) -> Option<u64> {
    let value = u64::from_le_bytes(*bytes.first_chunk()?);
    (content(value) == bytes).then_some(value)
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
        let written = self.worker.timed("write own", || -> io::Result<File> {
            let mut file = File::create(&path)?;
            file.write_all(&content(value))?;
            Ok(file)
        })?;
        // A file whose close failed may still be committed when it is released.
        self.record_call(object, Call::Write { value })?;
        let done = match written {
            Ok(file) => self.worker.timed("close own", || close(file))?.is_ok(),
            Err(_) => false,
        };
        self.record_return(if done {
            Outcome::Done
        } else {
            Outcome::Unknown
        })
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
        let to_outcome = |value: Option<u64>| match (&call, value) {
            (Call::Read, value) => Outcome::Value(value.unwrap_or(0)),
            (_, Some(value)) => Outcome::Found(value),
            (_, None) => Outcome::Missing,
        };
        let called = now();
        let opened = self.worker.timed(&description, || File::open(path))?;
        let opened_at = now();
        let value = match opened {
            Ok(mut file) => {
                let mut bytes = Vec::new();
                let read = self.worker.timed("read", || file.read_to_end(&mut bytes))?;
                match (read, value_of(&bytes)) {
                    (Err(_), _) => return Ok(()),
                    (Ok(_), Some(value)) => Some(value),
                    (Ok(_), None) => {
                        let text = format!(
                            "{object:?} {description}: {} bytes that no worker wrote",
                            bytes.len()
                        );
                        return Ok(self.worker.journal.violation(text)?);
                    }
                }
            }
            Err(error) if errno(&error) == libc::ENOENT => None,
            Err(_) => return Ok(()),
        };
        self.worker.journal.add(&JournalRecord::Called {
            object,
            call: call.clone(),
            at: called,
        })?;
        Ok(self.worker.journal.add(&JournalRecord::Returned {
            answer: to_outcome(value),
            at: opened_at,
        })?)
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
}
