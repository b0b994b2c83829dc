//! Applies random operations to a mount and to a local directory. Both must behave in the same way.
//!
//! After every operation, the complete trees are compared: names, file types, permissions, links,
//! sizes and contents. If a case fails, proptest reduces it and stores its seed in
//! `proptest-regressions/model.txt`. Later runs begin with the stored seeds. `DFS_TEST_CASES=1000`
//! runs more cases.
//!
//! With `write_behind`, those comparisons would make the mount send its log after every operation.
//! Long sequences therefore also run at full speed, and are compared only at their end.
//!
//! Concurrent writes from two mounts have no single expected result, so they are checked against
//! the set of results that F4 allows.

use std::{
    cell::Cell,
    collections::BTreeMap,
    fs::{self, File},
    io::{self, Read as _, Seek as _, SeekFrom, Write as _},
    os::unix::fs::{
        FileExt as _, FileTypeExt as _, MetadataExt as _, PermissionsExt as _, symlink,
    },
    path::{Path, PathBuf},
    thread,
};

use anyhow::{Result, ensure};
use dfs_tests::{Cluster, files, require};
use proptest::{
    prelude::*,
    test_runner::{Config, FileFailurePersistence, TestCaseError, TestError, TestRunner},
};

/// Number of cases per test. Each has about 40 operations.
const CASES: u32 = 20;
/// The tests that compare only at the end of a case run this many times as many.
const FULL_SPEED_CASES_FACTOR: u32 = 10;
/// Few names, so that operations often hit the same ones: four in each of four directories.
const DIRS: [&str; 4] = ["", "a", "b", "a/d"];
const NAMES: [&str; 4] = ["a", "b", "c", "d"];

fn path() -> impl Strategy<Value = PathBuf> {
    (0..DIRS.len(), 0..NAMES.len()).prop_map(|(dir, name)| Path::new(DIRS[dir]).join(NAMES[name]))
}

#[derive(Clone, Debug)]
enum Op {
    Write(PathBuf, usize, u8),
    Append(PathBuf, usize, u8),
    WriteAt(PathBuf, u64, usize, u8),
    Truncate(PathBuf, u64),
    CreateNew(PathBuf),
    Mkdir(PathBuf),
    Rmdir(PathBuf),
    Unlink(PathBuf),
    Rename(PathBuf, PathBuf),
    Link(PathBuf, PathBuf),
    Symlink(PathBuf, PathBuf),
    Chmod(PathBuf, u32),
    Copy(PathBuf, PathBuf),
    ReadAt(PathBuf, u64, usize),
}

fn op() -> impl Strategy<Value = Op> {
    let length = prop_oneof![
        Just(0usize),
        1..200usize,
        4000..5000usize,
        100_000..140_000usize
    ];
    let offset = prop_oneof![Just(0u64), 1..300u64, 4090..4100u64, 100_000..200_000u64];
    let byte = any::<u8>();
    prop_oneof![
        4 => (path(), length.clone(), byte).prop_map(|(p, n, b)| Op::Write(p, n, b)),
        3 => (path(), length.clone(), byte).prop_map(|(p, n, b)| Op::Append(p, n, b)),
        3 => (path(), offset.clone(), length.clone(), byte).prop_map(|(p, o, n, b)| Op::WriteAt(p, o, n, b)),
        2 => (path(), offset.clone()).prop_map(|(p, o)| Op::Truncate(p, o)),
        1 => path().prop_map(Op::CreateNew),
        3 => path().prop_map(Op::Mkdir),
        1 => path().prop_map(Op::Rmdir),
        2 => path().prop_map(Op::Unlink),
        4 => (path(), path()).prop_map(|(p, q)| Op::Rename(p, q)),
        2 => (path(), path()).prop_map(|(p, q)| Op::Link(p, q)),
        1 => (path(), path()).prop_map(|(p, q)| Op::Symlink(p, q)),
        1 => (path(), prop_oneof![Just(0o600u32), Just(0o755), Just(0o4711)]).prop_map(|(p, m)| Op::Chmod(p, m)),
        1 => (path(), path()).prop_map(|(p, q)| Op::Copy(p, q)),
        2 => (path(), offset, length).prop_map(|(p, o, n)| Op::ReadAt(p, o, n)),
    ]
}

/// Applies an operation below `root`. Returns the bytes that were read, or the errno.
fn run(root: &Path, op: &Op) -> Result<Vec<u8>, i32> {
    let outcome = || -> io::Result<Vec<u8>> {
        let at = |path: &PathBuf| root.join(path);
        match op {
            Op::Write(path, length, byte) => files::write(&at(path), &vec![*byte; *length])?,
            Op::Append(path, length, byte) => {
                let mut file = File::options().append(true).open(at(path))?;
                file.write_all(&vec![*byte; *length])?;
                files::close(file)?;
            }
            Op::WriteAt(path, offset, length, byte) => {
                let mut file = File::options().write(true).open(at(path))?;
                file.seek(SeekFrom::Start(*offset))?;
                file.write_all(&vec![*byte; *length])?;
                files::close(file)?;
            }
            Op::Truncate(path, size) => {
                let file = File::options().write(true).open(at(path))?;
                file.set_len(*size)?;
                files::close(file)?;
            }
            Op::CreateNew(path) => files::close(File::create_new(at(path))?)?,
            Op::Mkdir(path) => fs::create_dir(at(path))?,
            Op::Rmdir(path) => fs::remove_dir(at(path))?,
            Op::Unlink(path) => fs::remove_file(at(path))?,
            Op::Rename(from, to) => fs::rename(at(from), at(to))?,
            Op::Link(from, to) => fs::hard_link(at(from), at(to))?,
            Op::Symlink(target, path) => symlink(target, at(path))?,
            Op::Chmod(path, mode) => {
                fs::set_permissions(at(path), fs::Permissions::from_mode(*mode))?
            }
            Op::Copy(from, to) => drop(fs::copy(at(from), at(to))?),
            Op::ReadAt(path, offset, length) => {
                let mut file = File::open(at(path))?;
                file.seek(SeekFrom::Start(*offset))?;
                let mut bytes = Vec::new();
                file.take(*length as u64).read_to_end(&mut bytes)?;
                return Ok(bytes);
            }
        }
        Ok(Vec::new())
    };
    outcome().map_err(|error| error.raw_os_error().unwrap_or(0))
}

/// Describes each path below `dir`: type, permissions, links, and size and content or target. Also
/// looks up every name that might exist, because the kernel caches names that do not exist.
fn tree(dir: &Path) -> io::Result<BTreeMap<PathBuf, String>> {
    let mut found = BTreeMap::new();
    let mut dirs = vec![PathBuf::new()];
    while let Some(subdir) = dirs.pop() {
        for entry in fs::read_dir(dir.join(&subdir))? {
            let path = subdir.join(entry?.file_name());
            let meta = fs::symlink_metadata(dir.join(&path))?;
            let kind = meta.file_type();
            let content = if kind.is_dir() {
                dirs.push(path.clone());
                String::new()
            } else if kind.is_symlink() {
                fs::read_link(dir.join(&path))?.display().to_string()
            } else {
                ensure_plain(kind)?;
                let bytes = fs::read(dir.join(&path))?;
                format!(
                    "{} {} {}",
                    meta.len(),
                    bytes.len(),
                    files::sha256_of(&bytes)
                )
            };
            found.insert(
                path,
                format!("{:o} {} {content}", meta.mode(), meta.nlink()),
            );
        }
    }
    for path in DIRS
        .iter()
        .flat_map(|dir| NAMES.iter().map(|name| Path::new(dir).join(name)))
    {
        if let Err(error) = fs::metadata(dir.join(&path)) {
            found.insert(Path::new("absent").join(path), error.to_string());
        }
    }
    Ok(found)
}

fn ensure_plain(kind: fs::FileType) -> io::Result<()> {
    if kind.is_fifo() || kind.is_socket() {
        Err(io::Error::other("unexpected FIFO or socket"))
    } else {
        Ok(())
    }
}

fn config() -> Config {
    let cases = std::env::var("DFS_TEST_CASES")
        .ok()
        .and_then(|text| text.parse().ok())
        .unwrap_or(CASES);
    let seed_file = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/proptest-regressions/model.txt"
    );
    Config {
        cases,
        failure_persistence: Some(Box::new(FileFailurePersistence::Direct(seed_file))),
        max_shrink_iters: 200,
        ..Config::default()
    }
}

/// Runs the cases. Each operation is applied through one of the mounts, and all mounts must show
/// its effect.
fn check(mounts: &[&Path], scratch: &Path) -> Result<()> {
    let number = Cell::new(0);
    let steps = proptest::collection::vec((op(), 0..mounts.len()), 1..40);
    let outcome = TestRunner::new(config()).run(&steps, |steps| {
        number.set(number.get() + 1);
        let name = format!("case-{}", number.get());
        let local = scratch.join(&name);
        fs::create_dir(&local)
            .and_then(|()| fs::create_dir(mounts[0].join(&name)))
            .map_err(fail)?;
        for (i, (op, mount_index)) in steps.iter().enumerate() {
            let wanted = run(&local, op);
            let found = run(&mounts[*mount_index].join(&name), op);
            if wanted != found {
                return Err(fail(format!(
                    "step {i}, {op:?}: {:?} instead of {:?}",
                    summarize(&found),
                    summarize(&wanted)
                )));
            }
            let wanted = tree(&local).map_err(fail)?;
            for mount in mounts {
                let found = tree(&mount.join(&name)).map_err(fail)?;
                if wanted != found {
                    return Err(fail(format!(
                        "after step {i}, {op:?}, on {}: {found:#?}\ninstead of {wanted:#?}",
                        mount.display()
                    )));
                }
            }
        }
        fs::remove_dir_all(&local)
            .and_then(|()| fs::remove_dir_all(mounts[0].join(&name)))
            .map_err(fail)
    });
    match outcome {
        Ok(()) => Ok(()),
        Err(TestError::Fail(reason, steps)) => anyhow::bail!("{reason}\nby {steps:#?}"),
        Err(TestError::Abort(reason)) => anyhow::bail!("{reason}"),
    }
}

fn summarize(outcome: &Result<Vec<u8>, i32>) -> Result<usize, i32> {
    outcome.as_ref().map(Vec::len).map_err(|errno| *errno)
}

fn fail(reason: impl ToString) -> TestCaseError {
    TestCaseError::fail(reason.to_string())
}

#[test]
fn one_mount_matches_local_directory() -> Result<()> {
    require::root()?;
    let mut cluster = Cluster::builder().start()?;
    let mount = cluster.mount()?;
    let scratch = cluster.scratch()?;
    check(&[mount.path()], &scratch)?;
    ensure!(files::names(mount.path())?.is_empty());
    cluster.finish([mount])
}

#[test]
fn two_mounts_match_local_directory() -> Result<()> {
    require::root()?;
    let mut cluster = Cluster::builder().start()?;
    let one = cluster.mount()?;
    let other = cluster.mount()?;
    let scratch = cluster.scratch()?;
    check(&[one.path(), other.path()], &scratch)?;
    cluster.finish([one, other])
}

/// Mostly changes of names, on so few names that files get links in several directories, lose them,
/// and get them back while all of that is still in the log.
fn namespace_op() -> impl Strategy<Value = Op> {
    let file = || {
        (0..DIRS.len(), prop_oneof![Just("f"), Just("g")])
            .prop_map(|(dir, name)| Path::new(DIRS[dir]).join(name))
    };
    let dir = || (1..DIRS.len()).prop_map(|dir| PathBuf::from(DIRS[dir]));
    let mode = prop_oneof![Just(0o700u32), Just(0o755), Just(0o2770)];
    prop_oneof![
        4 => (file(), 0..300usize, any::<u8>()).prop_map(|(p, n, b)| Op::Write(p, n, b)),
        1 => (file(), 1..300usize, any::<u8>()).prop_map(|(p, n, b)| Op::Append(p, n, b)),
        4 => dir().prop_map(Op::Mkdir),
        2 => dir().prop_map(Op::Rmdir),
        5 => file().prop_map(Op::Unlink),
        7 => (file(), file()).prop_map(|(p, q)| Op::Link(p, q)),
        4 => (file(), file()).prop_map(|(p, q)| Op::Rename(p, q)),
        1 => (dir(), dir()).prop_map(|(p, q)| Op::Rename(p, q)),
        2 => (prop_oneof![file(), dir()], mode).prop_map(|(p, m)| Op::Chmod(p, m)),
        2 => op(),
    ]
}

/// Runs each case through `mount` without a pause. A sync must then succeed, and `mount` and
/// `other` must show the same tree as the local directory.
fn check_at_full_speed(mount: &Path, other: &Path, scratch: &Path) -> Result<()> {
    let number = Cell::new(0);
    let config = Config {
        cases: config().cases * FULL_SPEED_CASES_FACTOR,
        ..config()
    };
    let steps = proptest::collection::vec(namespace_op(), 1..60);
    let outcome = TestRunner::new(config).run(&steps, |steps| {
        number.set(number.get() + 1);
        let name = format!("case-{}", number.get());
        let local = scratch.join(&name);
        let dir = mount.join(&name);
        fs::create_dir(&local).map_err(fail)?;
        fs::create_dir(&dir).map_err(fail)?;
        let mismatch = steps.iter().enumerate().find_map(|(i, op)| {
            let wanted = summarize(&run(&local, op));
            let found = summarize(&run(&dir, op));
            (wanted != found).then(|| format!("step {i}, {op:?}: {found:?} instead of {wanted:?}"))
        });
        // Also after a mismatch, because a failed log would otherwise fail the following cases.
        let synced = File::open(mount).and_then(|root| root.sync_all());
        if let Some(mismatch) = mismatch {
            return Err(fail(mismatch));
        }
        synced.map_err(|error| fail(format!("the sync has failed: {error}")))?;
        let wanted = tree(&local).map_err(fail)?;
        for dir in [dir, other.join(&name)] {
            let found = tree(&dir).map_err(fail)?;
            if wanted != found {
                let dir = dir.display();
                return Err(fail(format!(
                    "{dir} has {found:#?}\ninstead of {wanted:#?}"
                )));
            }
        }
        fs::remove_dir_all(&local).map_err(fail)
    });
    Ok(outcome?)
}

fn check_mount_at_full_speed(options: &str) -> Result<()> {
    require::root()?;
    let mut cluster = Cluster::builder().start()?;
    let mount = cluster.mount_with(options)?;
    let other = cluster.mount()?;
    check_at_full_speed(mount.path(), other.path(), &cluster.scratch()?)?;
    cluster.finish([mount, other])
}

#[test]
fn default_mount_matches_local_directory_at_full_speed() -> Result<()> {
    check_mount_at_full_speed("rw")
}

#[test]
fn write_behind_matches_local_directory_at_full_speed() -> Result<()> {
    check_mount_at_full_speed("write_behind")
}

/// A step of one of two concurrent writers.
#[derive(Clone, Copy, Debug)]
enum WriterStep {
    /// Writes to the file `ranges`.
    WriteAt {
        offset: usize,
        length: usize,
    },
    /// Appends to the file `log` with one write(2).
    Append {
        length: usize,
    },
    Sync,
}

fn writer_step() -> impl Strategy<Value = WriterStep> {
    let length = prop_oneof![1..200usize, 4000..9000usize, 100_000..300_000usize];
    let offset = prop_oneof![0..10_000usize, 0..500_000usize];
    prop_oneof![
        2 => (offset, length.clone()).prop_map(|(offset, length)| WriterStep::WriteAt { offset, length }),
        2 => length.prop_map(|length| WriterStep::Append { length }),
        1 => Just(WriterStep::Sync),
    ]
}

/// The byte that fills the data of a step. It identifies the writer and the step, and is not zero.
fn step_byte(writer: usize, step: usize) -> u8 {
    u8::try_from(1 + writer + 2 * step).expect("few steps")
}

fn run_writer(dir: &Path, writer: usize, steps: &[WriterStep]) -> io::Result<()> {
    let mut options = File::options();
    options.create(true).truncate(false).write(true);
    let ranges = options.open(dir.join("ranges"))?;
    let mut log = options.append(true).open(dir.join("log"))?;
    for (index, step) in steps.iter().enumerate() {
        let byte = step_byte(writer, index);
        match *step {
            WriterStep::WriteAt { offset, length } => {
                ranges.write_all_at(&vec![byte; length], offset as u64)?;
            }
            WriterStep::Append { length } => log.write_all(&vec![byte; length])?,
            WriterStep::Sync => {
                ranges.sync_all()?;
                log.sync_all()?;
            }
        }
    }
    files::close(ranges)?;
    files::close(log)
}

/// Checks that each byte of `ranges` is the last one that either writer put there, and that `log`
/// interleaves the whole records of both writers in their order.
fn check_merged(ranges: &[u8], log: &[u8], writers: &[Vec<WriterStep>; 2]) -> Result<()> {
    let records: Vec<_> = log
        .chunk_by(u8::eq)
        .map(|run| (run[0], run.len()))
        .collect();
    let mut images = [Vec::new(), Vec::new()];
    for (writer, image) in images.iter_mut().enumerate() {
        let mut appended = Vec::new();
        for (index, step) in writers[writer].iter().enumerate() {
            let byte = step_byte(writer, index);
            match *step {
                WriterStep::WriteAt { offset, length } => {
                    image.resize(image.len().max(offset + length), 0);
                    image[offset..offset + length].fill(byte);
                }
                WriterStep::Append { length } => appended.push((byte, length)),
                WriterStep::Sync => {}
            }
        }
        let own = records
            .iter()
            .filter(|(byte, _)| byte % 2 == step_byte(writer, 0) % 2);
        ensure!(
            own.eq(&appended),
            "the log has {records:?}, but writer {writer} appended {appended:?}"
        );
    }
    ensure!(
        ranges.len() == images[0].len().max(images[1].len()),
        "{} bytes",
        ranges.len()
    );
    for (offset, found) in ranges.iter().enumerate() {
        let allowed = images
            .each_ref()
            .map(|image| image.get(offset).copied().unwrap_or(0));
        ensure!(
            allowed.contains(found) && (*found != 0 || allowed == [0, 0]),
            "{found} at offset {offset} instead of one of {allowed:?}"
        );
    }
    Ok(())
}

fn check_concurrent_writers(dirs: &[PathBuf; 2], writers: &[Vec<WriterStep>; 2]) -> Result<()> {
    fs::create_dir(&dirs[0])?;
    thread::scope(|scope| {
        let second = scope.spawn(|| run_writer(&dirs[1], 1, &writers[1]));
        run_writer(&dirs[0], 0, &writers[0])?;
        second.join().expect("does not panic")
    })?;
    let ranges = fs::read(dirs[0].join("ranges"))?;
    let log = fs::read(dirs[0].join("log"))?;
    check_merged(&ranges, &log, writers)?;
    ensure!(
        fs::read(dirs[1].join("ranges"))? == ranges && fs::read(dirs[1].join("log"))? == log,
        "the mounts disagree"
    );
    Ok(())
}

#[test]
fn concurrent_range_writes_and_appends_merge() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mounts = [cluster.mount()?, cluster.mount()?];
    let steps = || proptest::collection::vec(writer_step(), 1..20);
    let number = Cell::new(0);
    let config = Config {
        cases: config().cases.div_ceil(2),
        ..config()
    };
    TestRunner::new(config).run(&[steps(), steps()], |writers| {
        number.set(number.get() + 1);
        let dirs = mounts
            .each_ref()
            .map(|mount| mount.join(number.get().to_string()));
        check_concurrent_writers(&dirs, &writers).map_err(fail)
    })?;
    cluster.finish(mounts)
}
