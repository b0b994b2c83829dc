//! Locks between mounts: flock(2) and the record locks of fcntl(2).

use std::{
    fs::{self, File},
    io::{self, Write as _},
    os::{
        fd::AsRawFd as _,
        unix::fs::{FileExt as _, MetadataExt as _},
    },
    process::{Child, Command, Stdio},
    thread,
};

use anyhow::{Context as _, Result, ensure};
use dfs_tests::{Cluster, Mount, files, process, wait};

fn check_return_code(outcome: i32) -> io::Result<()> {
    if outcome == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}

fn flock(file: &File, operation: i32) -> io::Result<()> {
    // SAFETY: flock(2) on an open descriptor.
    check_return_code(unsafe { libc::flock(file.as_raw_fd(), operation) })
}

/// Calls fcntl(2) for the record lock of a range. `command` is `F_SETLK`, `F_SETLKW` or `F_GETLK`.
/// Returns the type of the lock that `F_GETLK` found.
fn record_lock(file: &File, command: i32, kind: i32, start: i64, length: i64) -> io::Result<i16> {
    let mut lock = libc::flock {
        l_type: i16::try_from(kind).expect("small"),
        l_whence: 0,
        l_start: start,
        l_len: length,
        l_pid: 0,
    };
    // SAFETY: the pointer refers to a struct flock that outlives the call.
    check_return_code(unsafe { libc::fcntl(file.as_raw_fd(), command, &raw mut lock) })?;
    Ok(lock.l_type)
}

fn open(mount: &Mount) -> Result<File> {
    Ok(File::options()
        .read(true)
        .write(true)
        .open(mount.join("f"))?)
}

/// Two mounts of the same cluster, and a file to lock.
fn two(cluster: &mut Cluster) -> Result<(Mount, Mount)> {
    let one = cluster.mount()?;
    let two = cluster.mount()?;
    files::write(&one.join("f"), &[0; 100])?;
    ensure!(two.join("f").exists());
    Ok((one, two))
}

const BUSY: i32 = libc::EWOULDBLOCK;

#[test]
fn flock_holds_between_mounts() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let (one, two) = two(&mut cluster)?;
    let a = open(&one)?;
    let b = open(&two)?;
    let c = open(&two)?;
    flock(&a, libc::LOCK_EX)?;
    ensure!(files::errno(flock(&b, libc::LOCK_SH | libc::LOCK_NB)) == BUSY);
    record_lock(&b, libc::F_SETLK, libc::F_WRLCK, 0, 0)?;
    flock(&a, libc::LOCK_SH)?;
    flock(&b, libc::LOCK_SH | libc::LOCK_NB)?;
    ensure!(files::errno(flock(&c, libc::LOCK_EX | libc::LOCK_NB)) == BUSY);
    // Both wait to upgrade their shared lock. One of them releases its shared lock, so there is no
    // deadlock.
    thread::scope(|scope| -> Result<()> {
        let other =
            scope.spawn(|| flock(&b, libc::LOCK_EX).and_then(|()| flock(&b, libc::LOCK_UN)));
        flock(&a, libc::LOCK_EX)?;
        flock(&a, libc::LOCK_UN)?;
        Ok(other.join().expect("does not panic")?)
    })?;
    // Closing the file releases the lock, as at the end of a program.
    flock(&a, libc::LOCK_EX)?;
    let waiting = thread::spawn(move || flock(&c, libc::LOCK_EX));
    drop(a);
    waiting.join().expect("does not panic")?;
    drop(b);
    cluster.finish([one, two])
}

#[test]
fn concurrent_create_and_lock_has_one_winner() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mounts = [cluster.mount()?, cluster.mount()?];
    let open_or_create = |mount: &Mount, name: &str| {
        File::options()
            .create(true)
            .truncate(false)
            .read(true)
            .write(true)
            .open(mount.join(name))
    };
    let lock = |file: &File, use_flock: bool| {
        if use_flock {
            flock(file, libc::LOCK_EX | libc::LOCK_NB)
        } else {
            record_lock(file, libc::F_SETLK, libc::F_WRLCK, 0, 0).map(drop)
        }
    };
    for use_flock in [true, false] {
        // One after the other, like a daemon that is started twice.
        let name = format!("late-{use_flock}");
        let first = open_or_create(&mounts[0], &name)?;
        lock(&first, use_flock)?;
        let second = open_or_create(&mounts[1], &name)?;
        ensure!(matches!(
            files::errno(lock(&second, use_flock)),
            libc::EAGAIN | libc::EACCES
        ));
        drop(first);
        lock(&second, use_flock)?;
        // Both create the file before either has locked it.
        for round in 0..10 {
            let name = format!("together-{use_flock}-{round}");
            let created_files = [
                open_or_create(&mounts[0], &name)?,
                open_or_create(&mounts[1], &name)?,
            ];
            let locked = thread::scope(|scope| {
                let locking = created_files
                    .each_ref()
                    .map(|file| scope.spawn(move || lock(file, use_flock).is_ok()));
                locking.map(|locking| locking.join().expect("does not panic"))
            });
            ensure!(
                locked.iter().filter(|locked| **locked).count() == 1,
                "{name}: {locked:?}"
            );
            ensure!(created_files[0].metadata()?.ino() == created_files[1].metadata()?.ino());
        }
    }
    cluster.finish(mounts)
}

#[test]
fn record_locks_hold_between_mounts() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let (one, two) = two(&mut cluster)?;
    let a = open(&one)?;
    let b = open(&two)?;
    record_lock(&a, libc::F_SETLK, libc::F_WRLCK, 10, 20)?;
    record_lock(&b, libc::F_SETLK, libc::F_WRLCK, 0, 10)?;
    record_lock(&b, libc::F_SETLK, libc::F_WRLCK, 30, 0)?;
    ensure!(files::errno(record_lock(&b, libc::F_SETLK, libc::F_RDLCK, 29, 1)) == libc::EAGAIN);
    ensure!(record_lock(&b, libc::F_GETLK, libc::F_RDLCK, 15, 1)? == i16::try_from(libc::F_WRLCK)?);
    flock(&b, libc::LOCK_EX | libc::LOCK_NB).context("flock and fcntl locks do not conflict")?;
    record_lock(&a, libc::F_SETLK, libc::F_UNLCK, 15, 5)?;
    record_lock(&b, libc::F_SETLK, libc::F_WRLCK, 15, 5)?;
    ensure!(files::errno(record_lock(&b, libc::F_SETLK, libc::F_RDLCK, 20, 1)) == libc::EAGAIN);
    // If a process closes any descriptor of a file, it loses all its record locks on that file.
    let again = open(&one)?;
    files::close(again)?;
    record_lock(&b, libc::F_SETLKW, libc::F_WRLCK, 0, 0)?;
    ensure!(files::errno(record_lock(&a, libc::F_SETLK, libc::F_RDLCK, 99, 1)) == libc::EAGAIN);
    drop(b);
    record_lock(&a, libc::F_SETLKW, libc::F_WRLCK, 0, 0)?;
    drop(a);
    cluster.finish([one, two])
}

#[test]
fn lock_survives_close_of_inherited_descriptor() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let (one, two) = two(&mut cluster)?;
    let other = open(&two)?;
    for round in 0..5 {
        let first = open(&one)?;
        record_lock(&first, libc::F_SETLK, libc::F_WRLCK, 0, 10)?;
        // A lock of flock(2) shows when the mount has noticed that the child has ended.
        flock(&first, libc::LOCK_EX)?;
        // The child gets the descriptor, and this process closes it.
        let mut child = Command::new("sleep").arg("1000").stdin(first).spawn()?;
        let second = open(&one)?;
        record_lock(&second, libc::F_SETLK, libc::F_WRLCK, 0, 10)?;
        child.kill()?;
        child.wait()?;
        flock(&other, libc::LOCK_EX)?;
        for _ in 0..10 {
            ensure!(
                files::errno(record_lock(&other, libc::F_SETLK, libc::F_WRLCK, 0, 10))
                    == libc::EAGAIN,
                "round {round}"
            );
        }
        flock(&other, libc::LOCK_UN)?;
        files::close(second)?;
        record_lock(&other, libc::F_SETLKW, libc::F_WRLCK, 0, 10)?;
        record_lock(&other, libc::F_SETLK, libc::F_UNLCK, 0, 10)?;
    }
    drop(other);
    cluster.finish([one, two])
}

#[test]
fn writes_under_lock_are_visible_to_next_holder() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let (one, two) = two(&mut cluster)?;
    let count = |mount: &Mount| -> Result<()> {
        for _ in 0..15 {
            let guard = open(mount)?;
            flock(&guard, libc::LOCK_EX)?;
            let path = mount.join("count");
            let old: u32 = match fs::read_to_string(&path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => 0,
                text => text?.parse()?,
            };
            let mut file = File::create(&path)?;
            file.write_all((old + 1).to_string().as_bytes())?;
            files::close(file)?;
            flock(&guard, libc::LOCK_UN)?;
        }
        Ok(())
    };
    thread::scope(|scope| -> Result<()> {
        let other = scope.spawn(|| count(&two));
        count(&one)?;
        other.join().expect("does not panic")
    })?;
    let total = fs::read_to_string(one.join("count"))?;
    ensure!(total == "30", "the counter is at {total}");
    cluster.finish([one, two])
}

#[test]
fn namespace_changes_under_lock_are_visible_to_next_holder() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let (one, two) = two(&mut cluster)?;
    let a = File::open(one.join("f"))?;
    let b = File::open(two.join("f"))?;
    for round in 0..10 {
        // The kernel of the second mount remembers that the name does not exist.
        let name = format!("done-{round}");
        flock(&b, libc::LOCK_EX)?;
        ensure!(!two.join(&name).exists());
        flock(&b, libc::LOCK_UN)?;
        flock(&a, libc::LOCK_EX)?;
        std::fs::create_dir(one.join(&name))?;
        flock(&a, libc::LOCK_UN)?;
        flock(&b, libc::LOCK_EX)?;
        ensure!(two.join(&name).exists(), "round {round}");
        flock(&b, libc::LOCK_UN)?;
    }
    drop((a, b));
    cluster.finish([one, two])
}

#[test]
fn locking_refreshes_open_file() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let (one, two) = two(&mut cluster)?;
    // Both programs keep the file open, and change it in place.
    let count = |mount: &Mount, use_flock: bool| -> Result<()> {
        let file = open(mount)?;
        for _ in 0..15 {
            if use_flock {
                flock(&file, libc::LOCK_EX)?;
            } else {
                record_lock(&file, libc::F_SETLKW, libc::F_WRLCK, 0, 0)?;
            }
            let mut number = [0];
            file.read_exact_at(&mut number, 7)?;
            file.write_all_at(&[number[0] + 1], 7)?;
            if use_flock {
                flock(&file, libc::LOCK_UN)?;
            } else {
                record_lock(&file, libc::F_SETLK, libc::F_UNLCK, 0, 0)?;
            }
        }
        Ok(files::close(file)?)
    };
    for (use_flock, total) in [(true, 30), (false, 60)] {
        thread::scope(|scope| -> Result<()> {
            let other = scope.spawn(|| count(&two, use_flock));
            count(&one, use_flock)?;
            other.join().expect("does not panic")
        })?;
        ensure!(
            std::fs::read(one.join("f"))?[7] == total,
            "{:?}",
            std::fs::read(one.join("f"))?
        );
    }
    cluster.finish([one, two])
}

#[test]
fn locks_of_dead_mount_are_released() -> Result<()> {
    let mut cluster = Cluster::builder()
        .meta_flag("--session-lease", "10s")
        .start()?;
    let (mut dying, other) = two(&mut cluster)?;
    let a = open(&dying)?;
    let b = open(&other)?;
    flock(&a, libc::LOCK_EX)?;
    ensure!(files::errno(flock(&b, libc::LOCK_EX | libc::LOCK_NB)) == BUSY);
    dying.kill()?;
    flock(&b, libc::LOCK_EX)?;
    drop((a, b));
    cluster.finish([other])
}

/// Ends the session of `mount`, which learns of that only from a later request.
#[test]
fn descriptors_of_a_lost_lock_fail_until_reopened() -> Result<()> {
    let mut cluster = Cluster::builder().faults().start()?;
    let (one, two) = two(&mut cluster)?;
    let holder = open(&one)?;
    let mut appender = File::options().append(true).open(one.join("f"))?;
    record_lock(&holder, libc::F_SETLK, libc::F_WRLCK, 0, 0)?;
    cluster.end_session(&one)?;
    let successor = open(&two)?;
    record_lock(&successor, libc::F_SETLKW, libc::F_WRLCK, 0, 0)?;
    successor.write_all_at(b"second", 0)?;
    files::close(successor)?;

    // The write can be buffered before the mount learns of the loss.
    let stale_write = holder.write_all_at(b"first!", 0);
    ensure!(files::errno(stale_write.and_then(|()| holder.sync_all())) == libc::EIO);
    let relock = record_lock(&holder, libc::F_SETLK, libc::F_WRLCK, 0, 0);
    ensure!(files::errno(relock) == libc::EIO);
    record_lock(&holder, libc::F_SETLK, libc::F_UNLCK, 0, 0).ok();
    for _ in 0..2 {
        ensure!(files::errno(holder.write_all_at(b"first!", 0)) == libc::EIO);
        ensure!(files::errno(appender.write_all(b"first!")) == libc::EIO);
    }

    let reopened = open(&one)?;
    record_lock(&reopened, libc::F_SETLK, libc::F_WRLCK, 0, 0)?;
    reopened.write_all_at(b" third", 6)?;
    files::close(reopened)?;
    ensure!(files::errno(files::close(holder)) == libc::EIO);
    drop(appender);
    let content = fs::read(two.join("f"))?;
    ensure!(content.len() == 100 && content.starts_with(b"second third"));
    cluster.finish([one, two])
}

#[test]
fn process_that_lost_an_exclusive_lock_changes_nothing_until_it_unlocks() -> Result<()> {
    let mut cluster = Cluster::builder().faults().start()?;
    let (one, two) = two(&mut cluster)?;
    let journal = one.join("journal");
    files::write(&journal, b"kept")?;
    let holder = open(&one)?;
    flock(&holder, libc::LOCK_EX)?;
    cluster.end_session(&one)?;

    ensure!(files::errno(fs::remove_file(&journal)) == libc::EIO);
    ensure!(files::errno(File::create(&journal)) == libc::EIO);
    ensure!(files::errno(File::create(one.join("new"))) == libc::EIO);
    let from_another_thread = thread::scope(|scope| {
        let append = || File::options().append(true).open(&journal)?.write_all(b"!");
        scope.spawn(append).join().expect("does not panic")
    });
    ensure!(files::errno(from_another_thread) == libc::EIO);
    ensure!(fs::read(two.join("journal"))? == b"kept");
    // A child of the holder, as under flock(1), opens the locked file for itself.
    ensure!(files::sh("echo stale > \"$1\"", &[&one.join("f")]).is_err());
    ensure!(fs::read(two.join("f"))? == [0; 100]);
    ensure!(files::sh("echo stale > \"$1\"", &[&journal]).is_err());

    flock(&holder, libc::LOCK_UN)?;
    fs::remove_file(&journal)?;
    drop(holder);
    cluster.finish([one, two])
}

#[test]
fn locks_survive_leader_failover() -> Result<()> {
    let mut cluster = Cluster::builder()
        .metas(3)
        .faults()
        .meta_flag("--session-lease", "6s")
        .start()?;
    let (one, two) = two(&mut cluster)?;
    let a = open(&one)?;
    let b = open(&two)?;
    flock(&a, libc::LOCK_EX)?;
    let leader = cluster.leader()?;
    cluster.kill(&leader)?;
    wait::until("a new leader is elected", || {
        cluster.leader().is_ok_and(|new| new != leader)
    })?;
    // The new leader may grant locks only after the holder has renewed its lease. This lock must
    // be denied in any case.
    ensure!(files::errno(flock(&b, libc::LOCK_EX | libc::LOCK_NB)) == BUSY);
    let waiting = thread::spawn(move || flock(&b, libc::LOCK_EX).map(|()| b));
    flock(&a, libc::LOCK_UN)?;
    let b = waiting.join().expect("does not panic")?;
    ensure!(files::errno(flock(&a, libc::LOCK_SH | libc::LOCK_NB)) == BUSY);
    cluster.start(&leader)?;
    cluster.wait_alive(3)?;
    drop((a, b));
    cluster.finish([one, two])
}

#[test]
fn dead_mount_without_locks_delays_none_after_a_failover() -> Result<()> {
    let mut cluster = Cluster::builder()
        .metas(3)
        .faults()
        // A lock that waited for a periodic renewal, or for an expiry, would fail.
        .meta_flag("--session-lease", "1h")
        .start()?;
    let (mut idle, locker) = two(&mut cluster)?;
    let rival = cluster.mount()?;
    let held = open(&locker)?;
    let wanted = open(&rival)?;
    flock(&held, libc::LOCK_SH)?;
    let leader = cluster.leader()?;
    idle.kill()?;
    cluster.kill(&leader)?;
    flock(&wanted, libc::LOCK_SH | libc::LOCK_NB)?;
    ensure!(files::errno(flock(&wanted, libc::LOCK_EX | libc::LOCK_NB)) == BUSY);
    cluster.start(&leader)?;
    cluster.wait_alive(3)?;
    drop((held, wanted));
    cluster.finish([locker, rival])
}

/// Starts `flock FILE` of util-linux, which waits for the lock.
fn waiting(mount: &Mount) -> Result<Child> {
    // A shell ignores SIGINT for a job in the background, and children inherit that.
    Ok(Command::new("env")
        .args(["--default-signal=INT", "flock"])
        .arg(mount.join("f"))
        .arg("true")
        .stdin(Stdio::null())
        .spawn()?)
}

#[test]
fn lock_wait_is_interruptible() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let (one, two) = two(&mut cluster)?;
    let a = open(&one)?;
    let b = open(&two)?;
    flock(&a, libc::LOCK_EX)?;
    for signal in [libc::SIGTERM, libc::SIGINT, libc::SIGKILL] {
        let mut child = waiting(&two)?;
        // The child also waits for the mount while `exec` closes the files that it has inherited.
        // It may still ignore SIGINT then, and would go on to wait for the lock for ever.
        wait::until("the process runs flock", || {
            std::fs::read_to_string(format!("/proc/{}/comm", child.id()))
                .is_ok_and(|name| name == "flock\n")
        })?;
        wait::until("the process waits for the lock", || {
            std::fs::read_to_string(format!("/proc/{}/wchan", child.id()))
                .is_ok_and(|place| place.contains("fuse") || place.contains("request"))
                || std::fs::read_to_string(format!("/proc/{}/syscall", child.id()))
                    .is_ok_and(|call| call.starts_with(&format!("{} ", libc::SYS_flock)))
        })?;
        process::send(child.id(), signal)?;
        wait::until("the process exits", || {
            child.try_wait().is_ok_and(|status| status.is_some())
        })?;
    }
    // None of the interrupted programs may have the lock now.
    flock(&a, libc::LOCK_UN)?;
    flock(&b, libc::LOCK_EX)?;
    drop((a, b));
    cluster.finish([one, two])
}

#[test]
fn local_locks_do_not_leave_the_mount() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let (one, two) = two(&mut cluster)?;
    let private = cluster.mount_with("local_locks")?;
    let a = open(&one)?;
    let b = open(&private)?;
    let c = open(&private)?;
    flock(&a, libc::LOCK_EX)?;
    flock(&b, libc::LOCK_EX | libc::LOCK_NB)?;
    ensure!(files::errno(flock(&c, libc::LOCK_EX | libc::LOCK_NB)) == BUSY);
    drop((a, b, c));
    cluster.finish([one, two, private])
}
