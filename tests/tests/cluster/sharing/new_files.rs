//! A file that a program has just created or truncated, and keeps open, is one file on all mounts.

use std::{
    fs::{self, File, Permissions},
    io::Write as _,
    os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _},
    path::Path,
};

use anyhow::{Context as _, Result, ensure};
use dfs_tests::{
    Cluster, files,
    readers::{self, ReadMethod},
    require, wait,
};
use rustix::fs::{Mode, OFlags};

/// Number of different results of [`creation_flags`].
const CREATION_MODES: u64 = 16;

/// The flags of the way `number` to create a file for writing.
pub(super) fn creation_flags(number: u64) -> OFlags {
    let choices = [
        [OFlags::APPEND, OFlags::empty()],
        [OFlags::empty(), OFlags::TRUNC],
        [OFlags::empty(), OFlags::EXCL],
        [OFlags::WRONLY, OFlags::RDWR],
    ];
    (0..)
        .zip(choices)
        .fold(OFlags::CREATE, |flags, (bit, choice)| {
            flags | choice[(number >> bit) as usize % 2]
        })
}

/// Checks that stat(2) and every way of reading find `content` under the name `path`.
fn ensure_shows(path: &Path, content: &[u8]) -> Result<()> {
    for _ in 0..3 {
        let size = fs::metadata(path)?.len();
        ensure!(size == content.len() as u64, "the size is {size}");
    }
    ensure!(fs::read(path)? == content);
    for method in ReadMethod::ALL {
        let seen = readers::read(&File::open(path)?, method, 0, content.len())?;
        ensure!(seen == content, "{method:?} gets {seen:?}");
    }
    Ok(())
}

#[test]
fn new_file_is_readable_on_its_mount_in_every_open_mode() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    for options in [
        "defaults",
        "visibility=commit",
        "write_once",
        "write_behind",
    ] {
        let mut mount = cluster.mount_with(options)?;
        // A directory of its own lets `write_behind` defer the creations.
        let dir = mount.join(options);
        fs::create_dir(&dir)?;
        for number in 0..CREATION_MODES {
            let path = dir.join(number.to_string());
            let flags = creation_flags(number);
            let context = || format!("{options}, {flags:?}");
            let mut log = File::from(rustix::fs::open(&path, flags, Mode::RWXU)?);
            log.write_all(b"first\n")?;
            ensure_shows(&path, b"first\n").with_context(context)?;
            log.write_all(b"second\n")?;
            ensure_shows(&path, b"first\nsecond\n").with_context(context)?;
            files::close(log)?;
            ensure_shows(&path, b"first\nsecond\n").with_context(context)?;
        }
        mount.stop()?;
    }
    cluster.finish([])
}

#[test]
fn close_keeps_what_another_mount_has_synced_since_the_open() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let there = cluster.mount()?;
    for options in ["defaults", "write_behind"] {
        let mut here = cluster.mount_with(options)?;
        fs::create_dir(here.join(options))?;
        for case in ["new", "created twice", "O_TRUNC", "ftruncate"] {
            let name = Path::new(options).join(case);
            if matches!(case, "O_TRUNC" | "ftruncate") {
                files::write(&here.join(&name), b"old content")?;
            }
            let mut first = File::options()
                .write(true)
                .create(true)
                .truncate(case != "ftruncate")
                .open(here.join(&name))?;
            if case == "ftruncate" {
                first.set_len(0)?;
            }
            let second = File::options()
                .write(true)
                .create(case == "created twice")
                .truncate(false)
                .open(there.join(&name))?;
            ensure!(second.metadata()?.len() == 0, "{name:?}");
            second.write_all_at(b"BBBB", 4)?;
            second.sync_all()?;
            files::close(second)?;
            first.write_all(b"AAAA")?;
            files::close(first)?;
            ensure!(fs::read(there.join(&name))? == b"AAAABBBB", "{name:?}");
        }
        here.stop()?;
    }
    cluster.finish([there])
}

#[test]
fn another_user_on_another_mount_appends_to_a_new_log() -> Result<()> {
    require::root()?;
    let mut cluster = Cluster::builder().start()?;
    let here = cluster.mount()?;
    let there = cluster.mount()?;
    fs::set_permissions(here.path(), Permissions::from_mode(0o777))?;
    let mut create = File::options();
    create.create(true).append(true);
    // SAFETY: plain system call without pointers. The test has its process to itself.
    unsafe { libc::umask(0) };
    let log = create.open(here.join("log"))?;
    // The shell must not inherit the descriptor, because closing it would commit the file.
    std::thread::scope(|scope| {
        let second_user = scope.spawn(|| {
            // SAFETY: this thread uses no descriptor of another.
            unsafe { files::unshare_descriptors() }?;
            let script = "cd \"$1\" && setpriv --reuid 1002 --regid 1002 --clear-groups \
                          sh -c 'echo line >>log'";
            files::sh(script, &[there.path()])
        });
        second_user.join().expect("does not panic")
    })?;
    files::close(log)?;
    ensure!(fs::read(here.join("log"))? == b"line\n");
    cluster.finish([here, there])
}

#[test]
fn another_mount_removes_a_tree_with_a_new_open_file() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let there = cluster.mount()?;
    for options in ["defaults", "write_behind"] {
        let mut here = cluster.mount_with(options)?;
        fs::create_dir_all(here.join("run/logs"))?;
        let mut log = File::create(here.join("run/logs/train.log"))?;
        log.write_all(b"step 1\n")?;
        ensure!(files::names(&there.join("run/logs"))? == ["train.log"]);
        fs::remove_dir_all(there.join("run"))?;
        log.write_all(b"step 2\n")?;
        files::close(log)?;
        ensure!(!fs::exists(here.join("run"))?, "{options}");
        here.stop()?;
    }
    cluster.finish([there])
}

#[test]
fn output_of_a_running_job_survives_the_loss_of_its_mount() -> Result<()> {
    const LINE: &[u8] = b"epoch,loss\n";
    let mut cluster = Cluster::builder().faults().start()?;
    let mut here = cluster.mount()?;
    let there = cluster.mount()?;
    files::write(&here.join("rewritten"), b"last run\n")?;
    let mut outputs = Vec::new();
    for name in ["new", "rewritten", "busy"] {
        let mut output = File::create(here.join(name))?;
        output.write_all(LINE)?;
        outputs.push(output);
    }
    // The last file is never idle, so only the commit interval applies to it.
    let is_committed = || {
        outputs[2].write_all(LINE).expect("writes");
        ["new", "rewritten", "busy"]
            .iter()
            .all(|name| fs::metadata(there.join(name)).expect("exists").len() > 0)
    };
    wait::within("the output is committed", wait::SEEN_WITHIN, is_committed)?;
    let mut expected = LINE.to_vec();
    // Older kernels do not pass syncfs(2) on.
    if require::is_linux_at_least(7, 4)? {
        outputs[0].write_all(LINE)?;
        rustix::fs::syncfs(&outputs[0])?;
        expected.extend(LINE);
    }
    here.process_mut().kill()?;
    drop(outputs);
    here.detach();
    ensure!(fs::read(there.join("new"))? == expected);
    ensure!(fs::read(there.join("rewritten"))? == LINE);
    let busy = fs::read(there.join("busy"))?;
    ensure!(busy.starts_with(LINE) && LINE.repeat(busy.len()).starts_with(&busy));
    cluster.finish([there])
}

/// What tar and backup programs compare to detect that a file has changed.
#[derive(PartialEq, Eq, Debug)]
struct Stamp {
    ino: u64,
    size: u64,
    mtime: (i64, i64),
    ctime: (i64, i64),
}

/// The stamps of a directory and of its entries.
fn stamps(dir: &Path) -> Result<Vec<Stamp>> {
    let mut stamps = Vec::new();
    for name in [".".into()].into_iter().chain(files::names(dir)?) {
        let meta = fs::metadata(dir.join(name))?;
        stamps.push(Stamp {
            ino: meta.ino(),
            size: meta.len(),
            mtime: (meta.mtime(), meta.mtime_nsec()),
            ctime: (meta.ctime(), meta.ctime_nsec()),
        });
    }
    Ok(stamps)
}

#[test(exclusive)]
fn commit_and_close_of_an_idle_file_change_no_attribute() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let here = cluster.mount()?;
    let there = cluster.mount()?;
    let dir = here.join("tree");
    fs::create_dir(&dir)?;
    files::write(&dir.join("closed"), b"old content")?;
    files::write(&dir.join("overwritten"), b"old content")?;
    let mut append = File::options();
    append.create(true).append(true);
    let empty = append.open(dir.join("empty"))?;
    let mut written = [
        append.open(dir.join("log"))?,
        File::options().write(true).open(dir.join("overwritten"))?,
        File::create(dir.join("new"))?,
    ];
    for file in &mut written {
        file.write_all(b"new")?;
    }
    let before = stamps(&dir)?;
    wait::within("the idle files are committed", wait::SEEN_WITHIN, || {
        ["log", "overwritten", "new"].iter().all(|name| {
            let content = fs::read(there.join("tree").join(name)).expect("reads");
            content.starts_with(b"new")
        })
    })?;
    let ensure_unchanged = |when: &str| {
        for mount in [&here, &there] {
            let now = stamps(&mount.join("tree"))?;
            ensure!(now == before, "{when}: {now:#?} instead of {before:#?}");
        }
        Ok(())
    };
    ensure_unchanged("after the commit")?;
    written
        .into_iter()
        .chain([empty])
        .try_for_each(files::close)?;
    ensure_unchanged("after the close")?;
    cluster.finish([here, there])
}
