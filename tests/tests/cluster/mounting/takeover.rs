//! The process that serves a mount dies or is replaced by another version. The mount stays usable,
//! including all open files.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Read as _, Seek as _, SeekFrom, Write as _},
    os::{
        fd::{AsRawFd as _, OwnedFd},
        unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _},
    },
    path::Path,
    process::Stdio,
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use dfs_tests::{
    Cluster, DaemonMount, background, bins,
    files::{self, errno, noise},
    process, program, require, wait,
};
use rustix::{
    fs::AtFlags,
    io::Errno,
    process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open},
};

/// Log messages about a server killed by a test, and about what was lost with it.
const CRASH_LOG_LINES: [&str; 4] = [
    "the FUSE server died; restarting it",
    "uncommitted data was lost with the previous server",
    "uncommitted data of the file was lost",
    "the previous FUSE server died during this request",
];

/// How long `dfsctl mount status` waits for the next process before it reports a mount as dead.
const DFSCTL_TAKEOVER_TIMEOUT: Duration = Duration::from_secs(3);

fn cluster() -> Result<Cluster> {
    CRASH_LOG_LINES
        .iter()
        .fold(Cluster::builder(), |builder, fragment| {
            builder.expect_log(fragment)
        })
        .start()
}

fn flock(file: &File, operation: i32) -> io::Result<()> {
    // SAFETY: flock(2) on an open descriptor.
    if unsafe { libc::flock(file.as_raw_fd(), operation) } == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}

/// Takes or releases a lock of fcntl(2) on a part of a file.
fn fcntl(file: &File, command: i32, kind: i32) -> io::Result<()> {
    let kind = i16::try_from(kind).expect("small");
    let lock = libc::flock {
        l_type: kind,
        l_whence: 0,
        l_start: 10,
        l_len: 20,
        l_pid: 0,
    };
    // SAFETY: the pointer refers to a struct flock that outlives the call.
    match unsafe { libc::fcntl(file.as_raw_fd(), command, &raw const lock) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Repeatedly creates, fills, renames, reads and removes files until stopped. Counts the rounds and
/// returns the errors.
fn run_worker(
    dir: &Path,
    worker_id: usize,
    stop: &AtomicBool,
    rounds: &AtomicU64,
) -> Vec<(&'static str, io::Error)> {
    let mut errors = Vec::new();
    let one = dir.join(format!("a{worker_id}"));
    let two = dir.join(format!("b{worker_id}"));
    let sub = dir.join(format!("d{worker_id}"));
    while !stop.load(Ordering::Relaxed) {
        let content = noise(rounds.load(Ordering::Relaxed), 10_000);
        let steps: [(&'static str, &dyn Fn() -> io::Result<()>); 6] = [
            ("write", &|| files::write(&one, &content)),
            ("rename", &|| fs::rename(&one, &two)),
            ("read", &|| {
                (fs::read(&two)? == content)
                    .then_some(())
                    .ok_or_else(|| io::Error::other("content differs"))
            }),
            ("remove", &|| fs::remove_file(&two)),
            ("mkdir", &|| fs::create_dir(&sub)),
            ("rmdir", &|| fs::remove_dir(&sub)),
        ];
        for (name, step) in steps {
            if let Err(error) = step() {
                errors.push((name, error));
                // It is unknown whether the operation took effect, so start over.
                let _ = (
                    fs::remove_file(&one),
                    fs::remove_file(&two),
                    fs::remove_dir(&sub),
                );
                break;
            }
        }
        rounds.fetch_add(1, Ordering::Relaxed);
    }
    errors
}

/// Runs several busy programs on the mount during `event`, and returns their errors.
fn run_under_load(
    mount: &DaemonMount,
    event: impl FnOnce() -> Result<()>,
) -> Result<Vec<(&'static str, io::Error)>> {
    const PROGRAMS: usize = 4;
    let stop = AtomicBool::new(false);
    let rounds = AtomicU64::new(0);
    thread::scope(|scope| {
        let stop = &stop;
        let rounds = &rounds;
        let all: Vec<_> = (0..PROGRAMS)
            .map(|worker_id| scope.spawn(move || run_worker(mount.path(), worker_id, stop, rounds)))
            .collect();
        let wait_rounds = |more: u64| {
            let goal = rounds.load(Ordering::Relaxed) + more;
            wait::until("the workers make progress", || {
                rounds.load(Ordering::Relaxed) >= goal
            })
        };
        let outcome = wait_rounds(8)
            .and_then(|()| event())
            .and_then(|()| wait_rounds(16));
        stop.store(true, Ordering::Relaxed);
        let errors = all
            .into_iter()
            .flat_map(|one| one.join().unwrap_or_default())
            .collect();
        outcome.map(|()| errors)
    })
}

#[test]
fn mount_survives_sigkill_of_its_process() -> Result<()> {
    let cluster = cluster()?;
    let mount = DaemonMount::start(&cluster, "m", "")?;
    files::write(&mount.join("before"), &noise(1, 5_000_000))?;
    for round in 1..=3_u64 {
        let errors = run_under_load(&mount, || {
            let old_pid = mount.kill_server()?;
            let killed = Instant::now();
            // A name that the kernel has not cached, so the next process must respond.
            ensure!(errno(fs::metadata(mount.join(format!("absent-{round}")))) == libc::ENOENT);
            eprintln!("answered {:?} after the kill", killed.elapsed());
            mount.until_served_by_another(old_pid).map(drop)
        })?;
        eprintln!("round {round}: {errors:?}");
        // Each program has at most one operation in flight. A request of the dead process may still
        // take effect a moment later, after the program has cleaned up.
        let has_errno = |error: &io::Error, errno| error.raw_os_error() == Some(errno);
        ensure!(
            errors
                .iter()
                .all(|(_, error)| has_errno(error, libc::EIO) || has_errno(error, libc::EEXIST)),
            "{errors:?}"
        );
        ensure!(
            errors
                .iter()
                .filter(|(_, error)| has_errno(error, libc::EIO))
                .count()
                <= 4,
            "{errors:?}"
        );
        ensure!(
            mount.report()?["predecessors"] == round,
            "{}",
            mount.report()?
        );
    }
    ensure!(fs::read(mount.join("before"))? == noise(1, 5_000_000));
    ensure!(
        files::names(mount.path())? == ["before"],
        "{:?}",
        files::names(mount.path())?
    );
    mount.unmount()?;
    cluster.finish([])
}

#[test]
fn open_files_survive_crash_except_uncommitted_data() -> Result<()> {
    let mut cluster = cluster()?;
    let mount = DaemonMount::start(&cluster, "m", "commit_interval=none")?;
    let other = cluster.mount()?;
    let old = noise(1, 6_000_000);
    for name in ["replaced", "removed", "kept"] {
        files::write(&mount.join(name), &old)?;
    }
    let mut readers = ["replaced", "removed", "kept"]
        .map(|name| File::open(mount.join(name)).expect("the file exists"));
    for reader in &mut readers {
        let mut head = vec![0; 1000];
        reader.read_exact(&mut head)?;
        ensure!(head == old[..1000]);
    }
    files::write(&mount.join("new"), &noise(2, 100))?;
    let read_write = || OpenOptions::new().read(true).write(true).clone();
    let unwritten = ["replaced", "removed"].map(|name| {
        read_write()
            .open(mount.join(name))
            .expect("the file exists")
    });
    fs::rename(mount.join("new"), mount.join("replaced"))?;
    fs::remove_file(mount.join("removed"))?;
    // Query before anything is written, because this starts a process. That process closes the
    // descriptors that it inherits, which would commit the files.
    let old_pid = mount.server()?;
    let mut append = OpenOptions::new()
        .append(true)
        .create(true)
        .open(mount.join("log"))?;
    append.write_all(b"one\n")?;
    append.sync_all()?;
    let mut lost = read_write().create_new(true).open(mount.join("lost"))?;
    lost.write_all(&noise(3, 100_000))?;
    let mut changed = read_write().open(mount.join("kept"))?;
    changed.write_all(b"not synced")?;
    process::send(old_pid, libc::SIGKILL)?;
    for (name, reader) in ["replaced", "removed", "kept"].iter().zip(&mut readers) {
        let mut rest = Vec::new();
        reader
            .read_to_end(&mut rest)
            .with_context(|| (*name).to_owned())?;
        ensure!(rest == old[1000..], "{name}: {} bytes", rest.len());
        ensure!(reader.metadata()?.size() == old.len() as u64, "{name}");
    }
    ensure!(readers[1].metadata()?.nlink() == 0);
    for mut file in unwritten {
        let mut content = Vec::new();
        file.read_to_end(&mut content)?;
        ensure!(
            content == old,
            "{} bytes of a file that was open for writing",
            content.len()
        );
    }
    append.write_all(b"two\n")?;
    files::close(append)?;
    for mut file in [lost, changed] {
        ensure!(errno(file.write_all(b"more")) == libc::EIO);
        ensure!(errno(file.sync_all()) == libc::EIO);
        ensure!(
            errno(files::close(file)) == libc::EIO,
            "close must report the error"
        );
    }
    ensure!(fs::read(mount.join("log"))? == b"one\ntwo\n");
    ensure!(fs::read(mount.join("kept"))? == old);
    for dir in [mount.path(), other.path()] {
        let names: Vec<_> = files::names(dir)?
            .into_iter()
            .map(|name| name.to_string_lossy().into_owned())
            .collect();
        ensure!(names == ["kept", "log", "lost", "replaced"], "{names:?}");
        ensure!(fs::read(dir.join("lost"))?.is_empty());
    }
    // A handle that has lost data keeps failing after the next crash.
    let second = mount.until_served_by_another(old_pid)?;
    let mut again = File::create(mount.join("again"))?;
    again.write_all(b"x")?;
    process::send(second, libc::SIGKILL)?;
    let third = mount.until_served_by_another(second)?;
    ensure!(mount.kill_server()? == third);
    ensure!(errno(again.sync_all()) == libc::EIO);
    drop((again, readers));
    files::write(&mount.join("again"), b"y")?;
    mount.unmount()?;
    cluster.finish([other])
}

#[test]
fn locks_survive_mount_takeover() -> Result<()> {
    let mut cluster = cluster()?;
    let mount = DaemonMount::start(&cluster, "m", "")?;
    let other = cluster.mount()?;
    for name in ["flocked", "recorded"] {
        files::write(&mount.join(name), &[0; 100])?;
        ensure!(other.join(name).exists());
    }
    let open = |path: &Path| OpenOptions::new().read(true).write(true).open(path);
    let held = open(&mount.join("flocked"))?;
    let contender = open(&other.join("flocked"))?;
    flock(&held, libc::LOCK_EX)?;
    let record = |file: &File, kind: i32| fcntl(file, libc::F_SETLK, kind);
    let range_holder = open(&mount.join("recorded"))?;
    let range_contender = open(&other.join("recorded"))?;
    record(&range_holder, libc::F_WRLCK)?;
    let old_pid = mount.kill_server()?;
    mount.until_served_by_another(old_pid)?;
    ensure!(errno(flock(&contender, libc::LOCK_EX | libc::LOCK_NB)) == libc::EWOULDBLOCK);
    ensure!(errno(record(&range_contender, libc::F_WRLCK)) == libc::EAGAIN);
    // A new leader learns of the locks from the new process.
    cluster.kill("meta-1")?;
    cluster.start("meta-1")?;
    ensure!(errno(flock(&contender, libc::LOCK_EX | libc::LOCK_NB)) == libc::EWOULDBLOCK);
    record(&range_holder, libc::F_UNLCK)?;
    record(&range_contender, libc::F_WRLCK)?;
    // Closing the file releases a lock that was taken through an earlier process of the mount.
    drop(held);
    wait::until("the lock is free", || {
        flock(&contender, libc::LOCK_EX | libc::LOCK_NB).is_ok()
    })?;
    drop((contender, range_contender, range_holder));
    mount.unmount()?;
    cluster.finish([other])
}

#[test]
fn close_releases_locks_taken_before_takeover() -> Result<()> {
    let mut cluster = cluster()?;
    let mount = DaemonMount::start(&cluster, "m", "")?;
    let other = cluster.mount()?;
    files::write(&mount.join("f"), &[0; 100])?;
    ensure!(other.join("f").exists());
    let contender = File::options()
        .read(true)
        .write(true)
        .open(other.join("f"))?;
    // The kernel does not name the owners of these locks when their files are closed: a lock
    // through a descriptor for reading, and one of the open file.
    for (command, kind) in [
        (libc::F_SETLK, libc::F_RDLCK),
        (libc::F_OFD_SETLK, libc::F_WRLCK),
    ] {
        for is_upgrade in [true, false] {
            let held = File::options()
                .read(true)
                .write(kind == libc::F_WRLCK)
                .open(mount.join("f"))?;
            let another = File::open(mount.join("f"))?;
            fcntl(&held, command, kind)?;
            if is_upgrade {
                mount.upgrade()?;
            } else {
                let old_pid = mount.kill_server()?;
                mount.until_served_by_another(old_pid)?;
            }
            ensure!(
                errno(fcntl(&contender, libc::F_SETLK, libc::F_WRLCK)) == libc::EAGAIN,
                "{command} is kept"
            );
            drop(held);
            wait::within("the lock is free", wait::SEEN_WITHIN, || {
                fcntl(&contender, libc::F_SETLK, libc::F_WRLCK).is_ok()
            })?;
            fcntl(&contender, libc::F_SETLK, libc::F_UNLCK)?;
            drop(another);
        }
    }
    drop(contender);
    mount.unmount()?;
    cluster.finish([other])
}

#[test]
fn close_releases_lock_after_takeover_without_cluster() -> Result<()> {
    let mut cluster = CRASH_LOG_LINES
        .iter()
        .fold(Cluster::builder().faults(), |builder, fragment| {
            builder.expect_log(fragment)
        })
        .start()?;
    let mount = DaemonMount::start(&cluster, "m", "timeout=8s")?;
    let other = cluster.mount()?;
    files::write(&mount.join("f"), &[0; 100])?;
    ensure!(other.join("f").exists());
    let held = File::open(mount.join("f"))?;
    let contender = File::options()
        .read(true)
        .write(true)
        .open(other.join("f"))?;
    fcntl(&held, libc::F_SETLK, libc::F_RDLCK)?;
    cluster.node("meta-1").signal(libc::SIGSTOP)?;
    let old_pid = mount.kill_server()?;
    mount.until_served_by_another(old_pid)?;
    drop(held);
    cluster.node("meta-1").signal(libc::SIGCONT)?;
    wait::until("the lock is free", || {
        fcntl(&contender, libc::F_SETLK, libc::F_WRLCK).is_ok()
    })?;
    drop(contender);
    mount.unmount()?;
    cluster.finish([other])
}

#[test]
fn readdir_continues_across_takeover() -> Result<()> {
    // With such long names, one getdents(2) call returns about a hundred entries.
    const ENTRIES: usize = 600;
    let cluster = CRASH_LOG_LINES
        .iter()
        .fold(Cluster::builder(), |builder, fragment| {
            builder.expect_log(fragment)
        });
    let cluster = cluster
        .expect_log("the directory offset is no longer valid")
        .start()?;
    let mount = DaemonMount::start(&cluster, "m", "")?;
    let dir = mount.join("d");
    fs::create_dir(&dir)?;
    let fill = |entries: usize| {
        (0..entries).try_for_each(|i| fs::create_dir(dir.join(format!("{i:0250}"))))
    };
    let remove = |entry: io::Result<fs::DirEntry>| fs::remove_dir(entry?.path());
    fill(ENTRIES)?;
    let mut listing = fs::read_dir(&dir)?;
    for _ in 0..3 {
        listing.by_ref().take(ENTRIES / 4).try_for_each(remove)?;
        mount.upgrade()?;
    }
    listing.try_for_each(remove)?;
    drop(listing);
    ensure!(
        files::names(&dir)?.is_empty(),
        "{} entries were not shown",
        files::names(&dir)?.len()
    );
    // After a crash the directory position is unknown. The reader gets an error, unless it has read
    // everything.
    for (entries, expects_error) in [(ENTRIES, true), (10, false)] {
        fill(entries)?;
        let mut listing = fs::read_dir(&dir)?;
        listing.by_ref().take(10).try_for_each(remove)?;
        let old_pid = mount.kill_server()?;
        mount.until_served_by_another(old_pid)?;
        let outcome = listing.try_for_each(remove);
        ensure!(
            outcome.is_err() == expects_error,
            "{entries} entries: {outcome:?}"
        );
        fs::read_dir(&dir)?.try_for_each(remove)?;
    }
    mount.unmount()?;
    cluster.finish([])
}

#[test]
fn appends_continue_after_crash_with_dirty_data() -> Result<()> {
    let cluster = cluster()?;
    let mount = DaemonMount::start(&cluster, "m", "commit_interval=0")?;
    // Queried before the log is open, because this starts a process.
    let old_pid = mount.server()?;
    let mut log = OpenOptions::new()
        .append(true)
        .create(true)
        .open(mount.join("log"))?;
    log.write_all(b"one\n")?;
    log.sync_all()?;
    log.write_all(b"lost\n")?;
    process::send(old_pid, libc::SIGKILL)?;
    // Once the next process has responded, no request is pending on the dead one.
    ensure!(errno(fs::metadata(mount.join("absent"))) == libc::ENOENT);
    ensure!(errno(log.write(b"rejected\n")) == libc::EIO);
    log.write_all(b"two\n")?;
    ensure!(
        errno(log.sync_all()) == libc::EIO,
        "fsync reports the lost append"
    );
    log.write_all(b"three\n")?;
    log.sync_all()?;
    ensure!(
        errno(files::close(log)) == libc::EIO,
        "close reports it too"
    );
    ensure!(fs::read(mount.join("log"))? == b"one\ntwo\nthree\n");
    mount.unmount()?;
    cluster.finish([])
}

#[test]
fn upgrade_is_transparent() -> Result<()> {
    let cluster = cluster()?;
    let mount = DaemonMount::start(&cluster, "m", "")?;
    let mut written = File::create(mount.join("written"))?;
    written.write_all(&noise(1, 5_000_000))?;
    let mut read = File::open(mount.join("written"))?;
    let locked = File::create(mount.join("locked"))?;
    flock(&locked, libc::LOCK_EX)?;
    for _ in 0..3 {
        let errors = run_under_load(&mount, || {
            let old_pid = mount.server()?;
            let response = program::dfsctl(&[
                "mount",
                "upgrade",
                mount.path().to_str().context("text")?,
                "--json",
            ])?;
            ensure!(response.code == 0, "{response:?}");
            let response: serde_json::Value = serde_json::from_str(&response.stdout)?;
            ensure!(
                response["before"]["pid"] == old_pid && response["now"]["pid"] == mount.server()?,
                "{response}"
            );
            Ok(())
        })?;
        ensure!(errors.is_empty(), "{errors:?}");
    }
    written.write_all(&noise(2, 5_000_000))?;
    files::close(written)?;
    let mut content = Vec::new();
    read.read_to_end(&mut content)?;
    ensure!(
        content == [noise(1, 5_000_000), noise(2, 5_000_000)].concat(),
        "{} bytes",
        content.len()
    );
    let again = File::open(mount.join("locked"))?;
    ensure!(errno(flock(&again, libc::LOCK_EX | libc::LOCK_NB)) == libc::EWOULDBLOCK);
    drop((read, locked, again));
    mount.unmount()?;
    cluster.finish([])
}

#[test]
fn lossy_upgrade_is_rejected() -> Result<()> {
    let mut cluster = cluster()?;
    let mount = DaemonMount::start(&cluster, "m", "")?;
    let upgrade =
        |path: &Path| program::dfsctl(&["mount", "upgrade", path.to_str().context("text")?]);
    let path = mount.join("temporary");
    let mut temporary = OpenOptions::new()
        .read(true)
        .write(true)
        .custom_flags(libc::O_TMPFILE)
        .mode(0o600)
        .open(mount.path())?;
    temporary.write_all(b"only here")?;
    let server = mount.server()?;
    let rejected = upgrade(mount.path())?;
    ensure!(
        rejected.code != 0 && rejected.stderr.contains("an unlinked file is open"),
        "{rejected:?}"
    );
    ensure!(mount.server()? == server);
    let mut content = String::new();
    temporary.seek(SeekFrom::Start(0))?;
    temporary.read_to_string(&mut content)?;
    ensure!(content == "only here");
    drop(temporary);
    // An unlinked file that was committed is in the cluster, so it survives.
    files::write(&path, b"committed")?;
    let mut unlinked = OpenOptions::new().read(true).write(true).open(&path)?;
    fs::remove_file(&path)?;
    unlinked.write_all(b"C")?;
    let done = upgrade(mount.path())?;
    ensure!(done.code == 0, "{done:?}");
    unlinked.seek(SeekFrom::Start(0))?;
    ensure!(io::read_to_string(unlinked)? == "Committed");
    let foreground = cluster.mount()?;
    let rejected = upgrade(foreground.path())?;
    ensure!(
        rejected.code != 0 && rejected.stderr.contains("no supervisor"),
        "{rejected:?}"
    );
    mount.unmount()?;
    cluster.finish([foreground])
}

#[test]
fn upgrade_without_cluster_is_rejected_without_loss() -> Result<()> {
    let mut cluster = Cluster::builder().faults().start()?;
    let mount = DaemonMount::start(&cluster, "m", "timeout=8s")?;
    // Waits for the end of its input. If it were started later, it would first close its inherited
    // descriptor, and commit the file.
    let upgrade = process::command(Path::new("sh"))
        .args(["-c", "read go; exec \"$0\" mount upgrade \"$1\""])
        .args([bins::path("dfsctl")?.as_path(), mount.path()])
        .stdin(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;
    let mut written = File::create(mount.join("written"))?;
    written.write_all(b"not synced")?;
    cluster.node("meta-1").signal(libc::SIGSTOP)?;
    let rejected = upgrade.wait_with_output()?;
    cluster.node("meta-1").signal(libc::SIGCONT)?;
    let reason = String::from_utf8_lossy(&rejected.stderr);
    ensure!(
        !rejected.status.success() && reason.contains("the cluster is unreachable"),
        "{reason}"
    );
    wait::until("the mount works again", || {
        fs::read_dir(mount.path()).is_ok()
    })?;
    written.sync_all()?;
    files::close(written)?;
    ensure!(fs::read(mount.join("written"))? == b"not synced");
    mount.unmount()?;
    cluster.finish([])
}

#[test]
fn status_responds_during_upgrade() -> Result<()> {
    let mut cluster = Cluster::builder().faults().start()?;
    let mount = DaemonMount::start(&cluster, "m", "timeout=60s")?;
    let old_pid = mount.server()?;
    cluster.node("meta-1").signal(libc::SIGSTOP)?;
    let mut first = process::command(&bins::path("dfsctl")?)
        .args(["mount", "upgrade"])
        .arg(mount.path())
        .spawn()?;
    wait::until("the upgrade has begun", || {
        mount
            .report()
            .is_ok_and(|report| report["is_upgrading"] == true)
    })?;
    let path = mount.path().to_str().context("text")?;
    // On a busy machine, dfsctl may time out.
    wait::until("a second upgrade is rejected", || {
        let second = program::dfsctl(&["mount", "upgrade", path]);
        second.is_ok_and(|response| response.code != 0 && response.stderr.contains("upgrading"))
    })?;
    cluster.node("meta-1").signal(libc::SIGCONT)?;
    ensure!(first.wait()?.success(), "the upgrade continues");
    ensure!(mount.server()? != old_pid);
    mount.unmount()?;
    cluster.finish([])
}

#[test]
fn upgrade_without_storage_is_rejected_without_loss() -> Result<()> {
    let mut cluster = Cluster::builder().faults().start()?;
    let mount = DaemonMount::start(&cluster, "m", "timeout=20s")?;
    let path = mount.join("written");
    // The test must not have the file open itself: every process that it starts would close an
    // inherited descriptor, and commit the file.
    let mut tee = process::command(Path::new("tee"))
        .arg(&path)
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .spawn()?;
    let mut input = tee.stdin.take().context("a pipe")?;
    input.write_all(b"not synced")?;
    wait::until("the data is written", || {
        fs::metadata(&path).is_ok_and(|written| written.len() == 10)
    })?;
    for node in 1..=3 {
        cluster.kill(&format!("storage-{node}"))?;
    }
    let rejected = program::dfsctl(&["mount", "upgrade", mount.path().to_str().context("text")?])?;
    ensure!(
        rejected.code != 0 && rejected.stderr.contains("cannot commit the files"),
        "{rejected:?}"
    );
    cluster.start_all()?;
    cluster.wait_alive(3)?;
    input.write_all(b", but kept")?;
    drop(input);
    ensure!(tee.wait()?.success(), "close must succeed");
    ensure!(fs::read(&path)? == b"not synced, but kept");
    mount.unmount()?;
    cluster.finish([])
}

#[test]
fn failed_upgrade_keeps_old_binary() -> Result<()> {
    let expected_logs = [
        "upgrade failed",
        "the FUSE server failed",
        "restart failed",
        "does not support the FUSE features",
        CRASH_LOG_LINES[0],
    ];
    let cluster = expected_logs
        .iter()
        .fold(Cluster::builder(), |builder, fragment| {
            builder.expect_log(fragment)
        })
        .start()?;
    let mount_dfs = bins::path("mount.dfs")?;
    let installed = cluster.dir().join("mount.dfs");
    fs::copy(&mount_dfs, &installed)?;
    let mount = DaemonMount::start_program(&installed, &cluster, "m", "", "")?;
    let mut written = File::create(mount.join("written"))?;
    written.write_all(b"before ")?;
    let mut read = File::open(mount.join("written"))?;
    let locked = File::create(mount.join("locked"))?;
    flock(&locked, libc::LOCK_EX)?;
    let upgrade = || program::dfsctl(&["mount", "upgrade", mount.path().to_str().context("text")?]);
    let wrapped = |more: &str| format!("#!/bin/sh\nexec {} \"$@\" {more}\n", mount_dfs.display());
    let staging_path = cluster.dir().join("next");
    let install = |next: &str| {
        fs::write(&staging_path, next)?;
        fs::set_permissions(&staging_path, fs::Permissions::from_mode(0o755))?;
        fs::rename(&staging_path, &installed)
    };
    // The cases: a binary that exits at once, one that rejects its command line, one that restores
    // the open files and then finds that the mount options differ, and a file that is not
    // executable.
    for (next, reason) in [
        ("#!/bin/sh\nexit 3\n", "without an error message"),
        (&wrapped("--unheard-of"), "unheard-of"),
        (
            &wrapped("-o local_locks"),
            "does not support the FUSE features",
        ),
        ("no program", "cannot start"),
    ] {
        let old_pid = mount.server()?;
        install(next)?;
        let response = upgrade()?;
        ensure!(
            response.code != 0
                && response.stderr.contains(reason)
                && response.stderr.contains("still served by"),
            "{response:?}"
        );
        ensure!(mount.server()? != old_pid, "the old binary was restarted");
        let status = program::dfsctl(&["mount", "status", mount.path().to_str().context("text")?])?;
        ensure!(status.stdout.contains("cannot take over"), "{status:?}");
        written.write_all(b"and after ")?;
    }
    // Once the original program is back in its place, the upgrade succeeds.
    fs::remove_file(&installed)?;
    fs::copy(&mount_dfs, &installed)?;
    let response = upgrade()?;
    ensure!(response.code == 0, "{response:?}");
    // If a broken binary is installed later, the mount keeps using the working one, both after a
    // failed upgrade and after a crash.
    install("no program")?;
    let response = upgrade()?;
    ensure!(
        response.code != 0 && response.stderr.contains("still served by"),
        "{response:?}"
    );
    files::close(written)?;
    let old_pid = mount.kill_server()?;
    mount.until_served_by_another(old_pid)?;
    let mut content = String::new();
    read.read_to_string(&mut content)?;
    ensure!(
        content == "before and after and after and after and after ",
        "{content}"
    );
    let again = File::open(mount.join("locked"))?;
    ensure!(errno(flock(&again, libc::LOCK_EX | libc::LOCK_NB)) == libc::EWOULDBLOCK);
    drop((read, locked, again));
    mount.unmount()?;
    cluster.finish([])
}

#[test]
fn takeover_survives_invalid_config_and_missing_log_directory() -> Result<()> {
    let expected_logs = [
        "upgrade failed",
        "the FUSE server failed",
        "restart failed",
        CRASH_LOG_LINES[0],
    ];
    let cluster = expected_logs
        .iter()
        .fold(Cluster::builder(), |builder, fragment| {
            builder.expect_log(fragment)
        })
        .start()?;
    let config = cluster.dir().join("mount.toml");
    let logs = cluster.dir().join("logs of the mount");
    fs::write(&config, "attr_timeout = \"5\"")?;
    fs::create_dir(&logs)?;
    let options = format!(
        "config={},log_file={}",
        config.display(),
        logs.join("m").display()
    );
    let mount = DaemonMount::start(&cluster, "m", &options)?;
    fs::write(&config, "no configuration")?;
    fs::remove_dir_all(&logs)?;
    let old_pid = mount.kill_server()?;
    mount.until_served_by_another(old_pid)?;
    files::write(&mount.join("f"), b"x")?;
    let report = mount.report()?;
    ensure!(
        report["log_error"]
            .as_str()
            .is_some_and(|reason| reason.contains("logs of the mount")),
        "{report}"
    );
    // An upgrade also loads the current configuration, or reports why it cannot.
    let path = mount.path().to_str().context("text")?;
    let response = program::dfsctl(&["mount", "upgrade", path])?;
    ensure!(
        response.code != 0
            && response.stderr.contains("mount.toml")
            && response.stderr.contains("still served by"),
        "{response:?}"
    );
    fs::write(&config, "attr_timeout = \"7\"")?;
    mount.upgrade()?;
    ensure!(fs::read(mount.join("f"))? == b"x");
    mount.unmount()?;
    cluster.finish([])
}

/// Without `local_locks` a server wants two more FUSE features, as a later release might.
#[test]
fn upgrade_keeps_the_negotiated_features_and_health_asks_for_a_remount() -> Result<()> {
    let cluster = Cluster::builder()
        .expect_log("created without some FUSE features")
        .start()?;
    let config = cluster.dir().join("mount.toml");
    let options = format!("config={}", config.display());
    fs::write(&config, "local_locks = true")?;
    let mount = DaemonMount::start(&cluster, "m", &options)?;
    files::write(&mount.join("f"), b"x")?;
    mount.upgrade()?;
    ensure!(!fs::read_to_string(mount.log())?.contains("mount again"));

    fs::write(&config, "")?;
    mount.upgrade()?;
    ensure!(fs::read(mount.join("f"))? == b"x");
    let is_named = || {
        let status = cluster.status().unwrap_or_default();
        let mut checks = status["checks"].as_array().into_iter().flatten();
        checks.any(|check| {
            let path = mount.path().display().to_string();
            check["code"] == "REMOUNT_NEEDED" && check["message"].to_string().contains(&path)
        })
    };
    wait::until("health names the mount", is_named)?;
    mount.unmount()?;

    let mount = DaemonMount::start(&cluster, "m", &options)?;
    wait::until("health is good again", || {
        cluster
            .status()
            .is_ok_and(|status| !status.to_string().contains("REMOUNT_NEEDED"))
    })?;
    mount.unmount()?;
    cluster.finish([])
}

/// Duplicates the descriptors with which a process serves its mount. They keep the connection to
/// the kernel after its death, like threads of it that hang in the kernel.
fn hold_connection(server: u32) -> Result<Vec<OwnedFd>> {
    let pid = Pid::from_raw(i32::try_from(server)?).context("a pid")?;
    let process = pidfd_open(pid, PidfdFlags::empty())?;
    let mut held = Vec::new();
    for entry in fs::read_dir(format!("/proc/{server}/fd"))? {
        let path = entry?.path();
        if fs::read_link(&path).is_ok_and(|target| target == Path::new("/dev/fuse")) {
            let number = path
                .file_name()
                .and_then(|name| name.to_str())
                .context("a number")?
                .parse()?;
            held.push(pidfd_getfd(&process, number, PidfdGetfdFlags::empty())?);
        }
    }
    ensure!(!held.is_empty());
    Ok(held)
}

#[test]
fn sigterm_during_takeover_unmounts() -> Result<()> {
    require::root()?;
    let cluster = cluster()?;
    let installed = cluster.dir().join("mount.dfs");
    fs::copy(bins::path("mount.dfs")?, &installed)?;
    let mount = DaemonMount::start_program(&installed, &cluster, "m", "", "")?;
    let held = hold_connection(mount.server()?)?;
    let dir = File::open(mount.path())?;
    // Looks up names that do not exist, until no process responds.
    let lookup_thread = thread::spawn(move || {
        let ask = |name: u64| rustix::fs::statat(&dir, name.to_string(), AtFlags::empty()).err();
        (0..).find_map(|name| ask(name).filter(|error| *error != Errno::NOENT))
    });
    // The next process dies by the signal, like one that does not handle signals yet.
    fs::remove_file(&installed)?;
    fs::write(&installed, "#!/bin/sh\nkill -TERM $PPID\nexec sleep 60\n")?;
    fs::set_permissions(&installed, fs::Permissions::from_mode(0o755))?;
    let mut upgrade = process::command(&bins::path("dfsctl")?);
    let mut upgrade = upgrade
        .args(["mount", "upgrade"])
        .arg(mount.path())
        .spawn()?;
    let ended = wait::until("the supervisor ends", || {
        !background::is_running(mount.supervisor())
    });
    upgrade.kill()?;
    upgrade.wait()?;
    let lookup_finished = wait::until("the waiting program gets an error", || {
        lookup_thread.is_finished()
    });
    // Otherwise the program could not even be killed.
    drop(held);
    let error = lookup_thread.join().ok().flatten();
    ended?;
    lookup_finished?;
    ensure!(
        matches!(error, Some(Errno::NOTCONN | Errno::CONNABORTED)),
        "{error:?}"
    );
    ensure!(!dfs_tests::mount::is_mounted(mount.path()));
    cluster.finish([])
}

#[test]
fn takeover_works_while_cluster_is_down() -> Result<()> {
    let builder = CRASH_LOG_LINES
        .iter()
        .fold(Cluster::builder(), |builder, fragment| {
            builder.expect_log(fragment)
        });
    let mut cluster = builder.faults().start()?;
    let mount = DaemonMount::start(&cluster, "m", "timeout=8s")?;
    files::write(&mount.join("f"), b"content")?;
    let mut open = File::open(mount.join("f"))?;
    cluster.kill("meta-1")?;
    let old_pid = mount.kill_server()?;
    mount.until_served_by_another(old_pid)?;
    // The statfs result is available although it was never requested before.
    ensure!(fs::metadata(mount.path())?.is_dir());
    ensure!(rustix::fs::statvfs(mount.path())?.f_blocks > 0);
    ensure!(
        errno(fs::metadata(mount.join("g"))) == libc::EIO,
        "a lookup fails within the timeout"
    );
    cluster.start("meta-1")?;
    wait::until("the mount works again", || {
        fs::metadata(mount.join("f")).is_ok()
    })?;
    let mut content = String::new();
    open.read_to_string(&mut content)?;
    ensure!(content == "content");
    drop(open);
    mount.unmount()?;
    cluster.finish([])
}

#[test]
fn mount_is_not_reported_dead_during_takeover() -> Result<()> {
    let cluster = cluster()?;
    let mount = DaemonMount::start(&cluster, "m", "")?;
    process::send(mount.supervisor(), libc::SIGSTOP)?;
    let old_pid = mount.kill_server()?;
    ensure!(
        mount.report().is_err(),
        "the supervisor cannot start another process"
    );
    let now = thread::scope(|scope| {
        let status = scope.spawn(|| {
            wait::until_some("another process serves the mount", || {
                let started_at = Instant::now();
                // On a busy machine, the next process may need longer than dfsctl waits for it.
                Some(mount.server()).filter(|server| {
                    server.is_ok() || started_at.elapsed() < DFSCTL_TAKEOVER_TIMEOUT
                })
            })
        });
        process::send(mount.supervisor(), libc::SIGCONT)?;
        status.join().expect("no panic")?
    })?;
    ensure!(now != old_pid);
    mount.unmount()?;
    cluster.finish([])
}

#[test]
fn the_supervisor_is_not_needed_while_the_mount_is_served() -> Result<()> {
    let cluster = cluster()?;
    let mount = DaemonMount::start(&cluster, "m", "")?;
    process::send(mount.supervisor(), libc::SIGKILL)?;
    wait::until("the supervisor has exited", || {
        !background::is_running(mount.supervisor())
    })?;
    files::write(&mount.join("f"), b"x")?;
    ensure!(fs::read(mount.join("f"))? == b"x");
    mount.unmount()?;
    // If the serving process is asked to end, the mount ends.
    let second = DaemonMount::start(&cluster, "n", "")?;
    let server = second.server()?;
    process::send(second.supervisor(), libc::SIGTERM)?;
    wait::until("both processes end", || {
        !background::is_running(server) && !background::is_running(second.supervisor())
    })?;
    ensure!(!dfs_tests::mount::is_mounted(second.path()));
    cluster.finish([])
}

/// A cluster that allows the log messages about a process that dies at a crash point.
fn cluster_expecting_crashes() -> Result<Cluster> {
    let builder = CRASH_LOG_LINES
        .iter()
        .fold(Cluster::builder(), |builder, fragment| {
            builder.expect_log(fragment)
        });
    builder
        .expect_log("crash point")
        .expect_log("DFS_CRASH_POINT is set")
        .start()
}

#[test]
fn crash_between_checkpoint_and_open() -> Result<()> {
    let mut cluster = cluster_expecting_crashes()?;
    let other = cluster.mount()?;
    files::write(&other.join("f"), &noise(1, 100_000))?;
    for round in 0..2 {
        let mount = DaemonMount::start_with_crash_point(
            &cluster,
            &format!("m{round}"),
            "",
            "handle-recorded",
        )?;
        let old_pid = mount.server()?;
        match round {
            0 => ensure!(
                fs::read(mount.join("f"))? == noise(1, 100_000),
                "an idempotent request is retried"
            ),
            _ => ensure!(
                errno(File::create_new(mount.join("g"))) == libc::EIO,
                "a create with an unknown outcome fails"
            ),
        }
        mount.until_served_by_another(old_pid)?;
        files::write(&mount.join("g"), b"x")?;
        ensure!(fs::read(mount.join("g"))? == b"x");
        fs::remove_file(mount.join("g"))?;
        mount.unmount()?;
    }
    cluster.finish([other])
}

#[test]
fn crash_between_commit_and_checkpoint() -> Result<()> {
    let cluster = cluster_expecting_crashes()?;
    let mount = DaemonMount::start_with_crash_point(
        &cluster,
        "m",
        "visibility=commit",
        "commit-acknowledged",
    )?;
    let old_pid = mount.server()?;
    let content = noise(1, 5_000_000);
    let mut file = File::create(mount.join("f"))?;
    file.write_all(&content)?;
    ensure!(
        errno(files::close(file)) == libc::EIO,
        "a close with an unknown outcome fails"
    );
    mount.until_served_by_another(old_pid)?;
    ensure!(
        fs::read(mount.join("f"))? == content,
        "the file is complete"
    );
    mount.unmount()?;
    cluster.finish([])
}

#[test]
fn crash_between_lock_grant_and_checkpoint() -> Result<()> {
    let mut cluster = cluster_expecting_crashes()?;
    let other = cluster.mount()?;
    files::write(&other.join("f"), b"x")?;
    let mount = DaemonMount::start_with_crash_point(&cluster, "m", "", "lock-granted")?;
    let old_pid = mount.server()?;
    let held = File::open(mount.join("f"))?;
    let contender = File::open(other.join("f"))?;
    flock(&held, libc::LOCK_EX)?;
    mount.until_served_by_another(old_pid)?;
    ensure!(errno(flock(&contender, libc::LOCK_EX | libc::LOCK_NB)) == libc::EWOULDBLOCK);
    drop(held);
    wait::until("the lock is free", || {
        flock(&contender, libc::LOCK_EX | libc::LOCK_NB).is_ok()
    })?;
    drop(contender);
    mount.unmount()?;
    cluster.finish([other])
}
