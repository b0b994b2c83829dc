//! Three mounts with warm caches change and read the same names and files at once. One order of all
//! system calls must explain their results.

use std::{
    collections::BTreeMap,
    fs, io,
    os::unix::fs::{DirEntryExt as _, FileExt as _, MetadataExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
    thread,
    time::Instant,
};

use anyhow::{Result, bail};
use dfs_test_model::{
    history::{self, Call, Object, Operation, Outcome, Verdict},
    rng::Rng,
};
use dfs_tests::{Cluster, Mount, files};

use super::{coherence::wait_leased, contention::contend};
use crate::posix::rename::renameat2;

const MOUNTS: u64 = 3;
/// Each round uses a new directory. Every third one is contended from the start, and so has brief
/// leases.
const ROUNDS: u64 = 25;
const CALLS_PER_ROUND: u64 = 40;
const NAMES: u64 = 3;

const DIRECTORY: Object = Object::Directory(0);
/// The content of the file `register`.
const CONTENT: Object = Object::Register(0);
/// Its permission bits.
const MODE: Object = Object::Register(1);

/// One process on one mount.
struct Process {
    number: u64,
    /// The directory of the round.
    dir: PathBuf,
    rng: Rng,
    origin: Instant,
    history: Vec<Operation>,
}

fn outcome_of(result: io::Result<Outcome>) -> io::Result<Outcome> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Outcome::Missing),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(Outcome::Exists),
        result => result,
    }
}

fn read_number(path: &Path) -> io::Result<u64> {
    let bytes = fs::read(path)?.try_into();
    let bytes = bytes.map_err(|bytes| io::Error::other(format!("{path:?} holds {bytes:?}")))?;
    Ok(u64::from_le_bytes(bytes))
}

fn list(dir: &Path) -> io::Result<Outcome> {
    let mut names = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        names.push((entry.file_name().as_encoded_bytes()[0] - b'0', entry.ino()));
    }
    names.sort_unstable();
    Ok(Outcome::Names(names))
}

impl Process {
    fn record(
        &mut self,
        object: Object,
        call: Call,
        system_call: impl FnOnce() -> io::Result<Outcome>,
    ) -> Result<()> {
        let called = self.origin.elapsed().as_nanos() as u64;
        let outcome = outcome_of(system_call())?;
        self.history.push(Operation {
            object,
            call,
            called,
            returned: self.origin.elapsed().as_nanos() as u64,
            outcome,
            client: format!("mount {}", self.number),
        });
        Ok(())
    }

    /// Creates a file that contains its own inode number.
    fn stage(&self, value: u64) -> Result<(PathBuf, u64)> {
        let path = self.dir.join(format!("staging{}/{value}", self.number));
        let file = fs::File::create_new(&path)?;
        let ino = file.metadata()?.ino();
        file.write_all_at(&ino.to_le_bytes(), 0)?;
        files::close(file)?;
        Ok((path, ino))
    }

    /// Makes one call. `value` is unique in the round. Two in three calls are reads.
    fn step(&mut self, value: u64) -> Result<()> {
        let names = self.dir.join("names");
        let register = self.dir.join("register");
        let name = self.rng.below(NAMES) as u8;
        let path = names.join(name.to_string());
        let done = |result: io::Result<()>| result.map(|()| Outcome::Done);
        match self.rng.below(24) {
            0 | 1 => {
                let (staged, ino) = self.stage(value)?;
                let put = || done(fs::rename(staged, path));
                self.record(DIRECTORY, Call::Put { name, ino }, put)
            }
            2 => {
                let (staged, ino) = self.stage(value)?;
                let link = || done(fs::hard_link(staged, path));
                self.record(DIRECTORY, Call::Link { name, ino }, link)
            }
            3 => self.record(DIRECTORY, Call::Unlink { name }, || {
                done(fs::remove_file(path))
            }),
            4 | 5 => {
                let to = (name + 1) % NAMES as u8;
                let call = Call::Rename {
                    from: name,
                    to,
                    no_replace: true,
                    exchange: false,
                };
                // The kernel itself decides a replacing rename whose two lookups find the same
                // inode.
                let to = names.join(to.to_string());
                let rename = || done(renameat2(&path, &to, libc::RENAME_NOREPLACE));
                self.record(DIRECTORY, call, rename)
            }
            6 => self.record(CONTENT, Call::Write { value }, || {
                let file = fs::OpenOptions::new().write(true).open(register)?;
                file.write_all_at(&value.to_le_bytes(), 0)?;
                done(files::close(file))
            }),
            7 => self.record(MODE, Call::Write { value }, || {
                let mode = fs::Permissions::from_mode(0o600 | value as u32);
                done(fs::set_permissions(register, mode))
            }),
            8..12 => self.record(DIRECTORY, Call::Lookup { name }, || {
                Ok(Outcome::Found(fs::metadata(path)?.ino()))
            }),
            12..16 => self.record(DIRECTORY, Call::Lookup { name }, || {
                read_number(&path).map(Outcome::Found)
            }),
            16..20 => self.record(DIRECTORY, Call::List, || list(&names)),
            20 | 21 => self.record(CONTENT, Call::Read, || {
                read_number(&register).map(Outcome::Value)
            }),
            _ => self.record(MODE, Call::Read, || {
                let mode = fs::metadata(register)?.mode();
                Ok(Outcome::Value(u64::from(mode & 0o177)))
            }),
        }
    }

    fn run(mut self) -> Result<Vec<Operation>> {
        for call in 0..CALLS_PER_ROUND {
            self.step(1 + call * MOUNTS + self.number)?;
        }
        Ok(self.history)
    }
}

/// Creates the directory of a round, and makes every mount cache it.
fn prepare(mounts: &[Mount], name: &str) -> Result<()> {
    let dir = mounts[0].join(name);
    fs::create_dir_all(dir.join("names"))?;
    files::write(&dir.join("register"), &[0; 8])?;
    fs::set_permissions(dir.join("register"), fs::Permissions::from_mode(0o600))?;
    for (number, mount) in mounts.iter().enumerate() {
        let dir = mount.join(name);
        fs::create_dir(dir.join(format!("staging{number}")))?;
        list(&dir.join("names"))?;
        read_number(&dir.join("register"))?;
    }
    Ok(())
}

#[test]
fn three_mounts_with_warm_caches_are_linearizable() -> Result<()> {
    check_three_mounts("rw")
}

#[test]
fn three_mounts_with_write_behind_are_linearizable() -> Result<()> {
    check_three_mounts("write_behind")
}

fn check_three_mounts(options: &str) -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mounts: Vec<Mount> = (0..MOUNTS)
        .map(|_| cluster.mount_with(options))
        .collect::<Result<_>>()?;
    mounts.iter().try_for_each(wait_leased)?;
    for round in 0..ROUNDS {
        let name = format!("round{round}");
        prepare(&mounts, &name)?;
        if round % 3 == 2 {
            for dir in [format!("{name}/names"), name.clone()] {
                contend(&Vec::from_iter(mounts.iter().map(|mount| mount.join(&dir))))?;
            }
        }
        let origin = Instant::now();
        let processes = (0..).zip(&mounts).map(|(number, mount)| {
            let process = Process {
                number,
                dir: mount.join(&name),
                rng: Rng::new(round, number),
                origin,
                history: Vec::new(),
            };
            thread::spawn(|| process.run())
        });
        let mut histories: BTreeMap<Object, Vec<Operation>> = BTreeMap::new();
        for process in processes.collect::<Vec<_>>() {
            for operation in process.join().expect("no panic")? {
                histories
                    .entry(operation.object)
                    .or_default()
                    .push(operation);
            }
        }
        for (object, operations) in histories {
            match history::check(operations) {
                Verdict::Linearizable => {}
                verdict => bail!("{object:?} in round {round}: {verdict:?}"),
            }
        }
    }
    cluster.finish(mounts)
}
