//! Effects of closing, duplicating and replacing open files, and of the death of their processes.

use std::{
    fs::{self, File},
    io::{Read, Write},
    os::{
        fd::AsRawFd,
        unix::{fs::MetadataExt as _, process::CommandExt as _},
    },
    path::Path,
    process::{Child, ChildStdin, Command, Stdio},
    sync::{
        atomic::{AtomicUsize, Ordering},
        mpsc,
    },
    thread,
};

use anyhow::{Context, Result, ensure};
use dfs_tests::{
    Cluster,
    files::{self, CHUNK},
    require, wait,
};

#[test]
fn writes_continue_after_spawning_a_child() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mount = cluster.mount()?;
    files::write(&mount.join("f"), b"")?;
    for round in 0..3 {
        // The child inherits the descriptor, which is closed during execve.
        let mut file = fs::OpenOptions::new().append(true).open(mount.join("f"))?;
        file.write_all(b"x")?;
        ensure!(
            Command::new("true").process_group(0).status()?.success(),
            "turn {round}"
        );
        file.write_all(b"y")?;
        files::close(file)?;
    }
    ensure!(fs::read(mount.join("f"))? == b"xyxyxy");
    cluster.finish([mount])
}

#[test]
fn shell_redirects() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mut mount = cluster.mount()?;
    let script = "cd \"$1\" && echo one | sh -c 'cat > cat.txt' && echo first > f && echo second >> f && \
                  { echo a; (echo b); echo c; } > group && echo gone > g && : > g && \
                  ( echo sub; sh -c 'echo nested'; echo end ) > sub && printf x > ow && echo y > ow";
    files::sh(script, &[mount.path()])?;
    mount.remount()?;
    for (name, expected) in [
        ("cat.txt", "one\n"),
        ("f", "first\nsecond\n"),
        ("group", "a\nb\nc\n"),
        ("g", ""),
        ("sub", "sub\nnested\nend\n"),
        ("ow", "y\n"),
    ] {
        let actual = fs::read_to_string(mount.join(name))?;
        ensure!(actual == expected, "{name}: {actual:?}");
    }
    cluster.finish([mount])
}

#[test]
fn closing_a_duplicate_commits_and_writes_continue() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mount = cluster.mount()?;
    let other = cluster.mount()?;
    let path = mount.join("f");
    let mut file = File::create(&path)?;
    file.write_all(b"first ")?;
    files::close(file.try_clone()?)?;
    ensure!(
        fs::read(other.join("f"))? == b"first ",
        "closing a duplicate commits the file"
    );
    file.write_all(b"second")?;
    files::close(file)?;
    ensure!(fs::read(other.join("f"))? == b"first second");
    cluster.finish([mount, other])
}

#[test]
fn parent_keeps_writing_after_child_exit() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mut mount = cluster.mount()?;
    let script = "exec 3>\"$1/f\"; echo before >&3; (exit 0); sh -c 'echo child >&3; exit 3'; echo after >&3";
    files::sh(script, &[mount.path()])?;
    mount.remount()?;
    ensure!(fs::read_to_string(mount.join("f"))? == "before\nchild\nafter\n");
    cluster.finish([mount])
}

#[test]
fn fsync_commits_file_data() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mut mount = cluster.mount()?;
    let other = cluster.mount()?;
    let mut file = File::create(mount.join("f"))?;
    let bytes = files::noise(1, CHUNK + 10);
    file.write_all(&bytes)?;
    file.sync_all()?;
    ensure!(fs::read(other.join("f"))? == bytes);
    // A crash of the mount must not undo what fsync confirmed.
    mount.kill()?;
    drop(file);
    ensure!(fs::read(other.join("f"))? == bytes);
    cluster.finish([other])
}

#[test]
fn exit_without_close_commits() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mut mount = cluster.mount()?;
    // `exec cat` does not close its standard output. The kernel does so when the process exits.
    files::sh(
        "printf 'left open' | (exec cat > \"$1/f\"); sh -c 'echo code > \"$1/g\"; exit 3' sh \"$1\" || true",
        &[mount.path()],
    )?;
    mount.remount()?;
    ensure!(fs::read_to_string(mount.join("f"))? == "left open");
    ensure!(fs::read_to_string(mount.join("g"))? == "code\n");
    cluster.finish([mount])
}

#[test]
fn write_once_moves_file_of_killed_writer_to_trash() -> Result<()> {
    require::programs(&["python3"])?;
    let mut cluster = Cluster::builder().start()?;
    let mount = cluster.mount_with("write_once")?;
    // The last thread to exit closes the file.
    let script = "import os, sys, threading\n\
                  os.write(os.open(sys.argv[1], os.O_CREAT | os.O_WRONLY), b'half')\n\
                  for _ in range(8): threading.Thread(target=threading.Event().wait).start()\n\
                  print(flush=True)";
    for signal in [libc::SIGKILL, libc::SIGTERM] {
        let mut python = Command::new("python3");
        python
            .args(["-c", script])
            .arg(mount.join("f"))
            .stdout(Stdio::piped());
        let mut program = python.spawn()?;
        program
            .stdout
            .as_mut()
            .context("stdout")?
            .read_exact(&mut [0])?;
        dfs_tests::process::send(program.id(), signal)?;
        program.wait()?;
        // The kernel releases the file in the background.
        wait::within("the name is free", wait::SEEN_WITHIN, || {
            !mount.join("f").exists()
        })?;
        ensure!(files::names(mount.path())?.is_empty());
    }
    cluster.dfsctl_ok(&["trash", "restore", "/f", "--to", "/restored"])?;
    ensure!(fs::read(mount.join("restored"))? == b"half");
    cluster.finish([mount])
}

#[test]
fn output_of_killed_process_is_kept() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mount = cluster.mount_with("commit_interval=0")?;
    let other = cluster.mount()?;
    for signal in [libc::SIGTERM, libc::SIGKILL] {
        for (redirection, expected) in [
            (">", "new"),
            (">>", "old contentnew"),
            ("1<>", "new content"),
        ] {
            files::write(&mount.join("f"), b"old content")?;
            write_until_killed(redirection, &mount.join("f"), b"new", signal)?;
            wait::within(expected, wait::SEEN_WITHIN, || {
                fs::read(other.join("f")).is_ok_and(|content| content == expected.as_bytes())
            })?;
        }
    }
    cluster.finish([mount, other])
}

/// Lets cat write `bytes` to `path`, which the shell opens with `redirection`. It is killed by
/// `signal` while it waits for more, with the file open and incomplete.
fn write_until_killed(redirection: &str, path: &Path, bytes: &[u8], signal: i32) -> Result<()> {
    let script = format!("exec cat {redirection} \"$1\"");
    let mut program = Command::new("sh")
        .args(["-c", &script, "sh"])
        .arg(path)
        .stdin(Stdio::piped())
        .spawn()?;
    let mut input = program.stdin.take().context("stdin")?;
    input.write_all(bytes)?;
    let pid = program.id();
    wait::until("cat has written all bytes", || {
        written(pid) >= bytes.len() as u64
    })?;
    dfs_tests::process::send(pid, signal)?;
    program.wait()?;
    Ok(())
}

/// Number of bytes that a process has passed to write(2) so far.
fn written(pid: u32) -> u64 {
    let io = fs::read_to_string(format!("/proc/{pid}/io")).unwrap_or_default();
    io.lines()
        .find_map(|line| line.strip_prefix("wchar: ")?.parse().ok())
        .unwrap_or(0)
}

#[test]
fn reader_keeps_content_after_remote_unlink_or_rename_over() -> Result<()> {
    let mut cluster = Cluster::builder()
        .meta_flag("--gc-grace", "1s")
        .meta_flag("--trash-retention", "0")
        .start()?;
    let mount = cluster.mount()?;
    let other = cluster.mount()?;
    let old = files::noise(1, 2 * CHUNK);
    for name in ["unlinked", "replaced", "closed"] {
        files::write(&other.join(name), &old)?;
    }
    let readers = [
        File::open(mount.join("unlinked"))?,
        File::open(mount.join("replaced"))?,
    ];
    files::write(&other.join("tmp"), b"new")?;
    fs::remove_file(other.join("unlinked"))?;
    fs::rename(other.join("tmp"), other.join("replaced"))?;
    fs::remove_file(other.join("closed"))?;
    wait::until("the file that is not open is collected", || {
        cluster.status().is_ok_and(|status| {
            let reclaimable = &status["reclaimable"];
            reclaimable["garbage"]["files"] == 2 && reclaimable["pinned"]["files"] == 2
        })
    })?;
    for mut reader in readers {
        let mut content = Vec::new();
        reader.read_to_end(&mut content)?;
        ensure!(content == old);
        ensure!(reader.metadata()?.nlink() == 0);
    }
    ensure!(fs::read(mount.join("replaced"))? == b"new");
    cluster.finish([mount, other])
}

#[test]
fn unlink_and_rename_over_an_open_file_on_one_mount() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mount = cluster.mount()?;
    let old = files::noise(5, CHUNK + 5);
    files::write(&mount.join("a"), &old)?;
    files::write(&mount.join("b"), &old)?;
    let mut a = File::open(mount.join("a"))?;
    let mut b = File::open(mount.join("b"))?;
    fs::remove_file(mount.join("a"))?;
    files::write(&mount.join("c"), b"other")?;
    fs::rename(mount.join("c"), mount.join("b"))?;
    let mut from_a = Vec::new();
    let mut from_b = Vec::new();
    a.read_to_end(&mut from_a)?;
    b.read_to_end(&mut from_b)?;
    ensure!(from_a == old && from_b == old);
    ensure!(fs::read(mount.join("b"))? == b"other");
    ensure!(files::errno(fs::metadata(mount.join("a"))) == libc::ENOENT);
    drop((a, b));
    cluster.finish([mount])
}

#[test]
fn reader_opened_before_commit_survives_unlink() -> Result<()> {
    let mut cluster = Cluster::builder()
        .meta_flag("--gc-grace", "1s")
        .meta_flag("--trash-retention", "0")
        .start()?;
    let mount = cluster.mount()?;
    let content = files::noise(6, CHUNK + 5);
    // As shells do for a here-document.
    for round in 0..20 {
        let path = mount.join("here-document");
        let mut writer = File::create_new(&path)?;
        writer.write_all(&content)?;
        let mut reader = File::open(&path)?;
        files::close(writer)?;
        fs::remove_file(&path)?;
        let mut read = Vec::new();
        reader
            .read_to_end(&mut read)
            .with_context(|| format!("turn {round}"))?;
        ensure!(read == content, "turn {round}: {} bytes", read.len());
    }
    cluster.finish([mount])
}

#[test]
fn exclusive_create_on_two_mounts_has_one_winner() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mounts = [cluster.mount()?, cluster.mount()?];
    for round in 0..50 {
        let wins = AtomicUsize::new(0);
        let name = format!("lock-{round}");
        thread::scope(|scope| {
            for mount in &mounts {
                for _ in 0..2 {
                    scope.spawn(|| match File::create_new(mount.join(&name)) {
                        Ok(_) => {
                            wins.fetch_add(1, Ordering::Relaxed);
                        }
                        Err(error) => {
                            assert_eq!(error.raw_os_error(), Some(libc::EEXIST), "{error}")
                        }
                    });
                }
            }
        });
        ensure!(
            wins.load(Ordering::Relaxed) == 1,
            "round {round}: {wins:?} winners"
        );
    }
    cluster.finish(mounts)
}

/// Starts a process that appends its input to `path` and keeps the file open. The test cannot hold
/// the file itself: the execve(2) of each child would close the inherited descriptor and commit the
/// file.
pub(crate) fn appender(path: &Path) -> Result<(Child, ChildStdin)> {
    let mut tee = Command::new("tee")
        .arg("-a")
        .arg(path)
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .spawn()?;
    let input = tee.stdin.take().context("a pipe")?;
    Ok((tee, input))
}

#[test]
fn appends_are_committed_in_the_background() -> Result<()> {
    let mut cluster = Cluster::builder()
        .meta_flag("--session-lease", "12s")
        .faults()
        .start()?;
    let mut dying = cluster.mount_with("commit_interval=1")?;
    let other = cluster.mount()?;
    let (mut tee, mut log) = appender(&dying.join("log"))?;
    let mut written = Vec::new();
    for round in 0..3 {
        let line = files::noise(round, CHUNK / 2 + 10);
        log.write_all(&line)?;
        written.extend(line);
        wait::until("the other mount sees the appended data", || {
            fs::read(other.join("log")).is_ok_and(|seen| seen == written)
        })?;
    }
    dying.kill()?;
    drop(log);
    tee.wait()?;
    wait::until("the killed mount's session expires", || {
        cluster.status().is_ok_and(|status| status["sessions"] == 1)
    })?;
    ensure!(fs::read(other.join("log"))? == written);
    cluster.finish([other])
}

#[test]
fn appends_continue_while_storage_is_down() -> Result<()> {
    let mut cluster = Cluster::builder().faults().start()?;
    let mount = cluster.mount_with("commit_interval=1,timeout=8s")?;
    let path = mount.join("log");
    let (mut tee, mut log) = appender(&path)?;
    log.write_all(b"one ")?;
    wait::until("the data is committed", || {
        cluster.dfsctl_ok(&["explain", "/log"]).is_ok()
    })?;
    for node in 1..=3 {
        cluster.kill(&format!("storage-{node}"))?;
    }
    log.write_all(b"two ")?;
    // Several commit intervals pass until the nodes are declared dead.
    cluster.wait_alive(0)?;
    cluster.start_all()?;
    cluster.wait_alive(3)?;
    log.write_all(b"three")?;
    drop(log);
    ensure!(tee.wait()?.success(), "tee got an error");
    ensure!(fs::read(&path)? == b"one two three");
    cluster.finish([mount])
}

#[test]
fn appends_continue_after_failed_append() -> Result<()> {
    let mut cluster = Cluster::builder().faults().start()?;
    let mount = cluster.mount_with("timeout=8s")?;
    let path = mount.join("log");
    files::write(&path, b"one ")?;
    for node in 1..=3 {
        cluster.kill(&format!("storage-{node}"))?;
    }
    // Dead nodes have no room, but that is no reason to report a full disk.
    cluster.wait_alive(0)?;
    let (failure_sender, failure) = mpsc::channel();
    let (recovery_sender, recovery) = mpsc::channel();
    let log_path = path.clone();
    let appender = thread::spawn(move || {
        // SAFETY: this thread uses only the descriptor that it opens.
        unsafe { files::unshare_descriptors() }?;
        let mut log = fs::OpenOptions::new().append(true).open(log_path)?;
        log.write_all(b"kept ")?;
        ensure!(files::errno(log.sync_all()) == libc::EIO);
        log.write_all(b"accepted ")?;
        failure_sender.send(())?;
        recovery.recv()?;
        log.write_all(b"two")?;
        log.sync_all()?;
        Ok(files::close(log)?)
    });
    // Without a message, the thread has ended with the error that is reported below.
    if failure.recv().is_ok() {
        cluster.start_all()?;
        recovery_sender.send(())?;
    }
    appender.join().expect("does not panic")?;
    ensure!(fs::read(&path)? == b"one kept accepted two");
    cluster.finish([mount])
}

#[test]
fn write_error_is_sticky() -> Result<()> {
    let mut cluster = Cluster::builder().faults().start()?;
    let mount = cluster.mount_with("visibility=commit")?;
    let other = cluster.mount()?;
    fs::create_dir(mount.join("d"))?;
    let mut file = File::create(mount.join("d/f"))?;
    file.write_all(&files::noise(1, 100_000))?;
    fs::remove_dir(other.join("d"))?;
    let first = files::errno(file.sync_all());
    fs::create_dir(other.join("d"))?;
    // The process has already seen an error for this data. It must not see a success now.
    ensure!(files::errno(file.write(b"more")) == first);
    ensure!(files::errno(file.sync_all()) == first);
    // SAFETY: the descriptor is open, and its number is not reused in between.
    let closed = unsafe { libc::close(libc::dup(file.as_raw_fd())) };
    ensure!(closed == -1, "the close of a failed handle fails");
    ensure!(files::close(file).is_err());
    ensure!(files::names(&mount.join("d"))?.is_empty());
    files::write(&mount.join("d/f"), b"again")?;
    ensure!(fs::read(mount.join("d/f"))? == b"again");
    cluster.finish([mount, other])
}

#[test]
fn exclusive_create_holds_across_leader_change() -> Result<()> {
    let mut cluster = Cluster::builder().metas(3).faults().start()?;
    let one = cluster.mount()?;
    let other = cluster.mount()?;
    let leader = cluster.leader()?;
    // Only the old leader's memory has the reservation.
    let mut file = File::create_new(one.join("lock"))?;
    file.write_all(b"mine")?;
    cluster.kill(&leader)?;
    ensure!(files::errno(File::create_new(other.join("lock"))) == libc::EEXIST);
    files::close(file)?;
    ensure!(fs::read(one.join("lock"))? == b"mine");
    cluster.start(&leader)?;
    cluster.finish([one, other])
}

#[test]
fn mount_that_sleeps_through_a_leader_change_notices_that_its_lock_file_was_taken() -> Result<()> {
    let mut cluster = Cluster::builder().metas(3).faults().start()?;
    let one = cluster.mount_with("visibility=commit")?;
    let other = cluster.mount()?;
    let leader = cluster.leader()?;
    let lock = File::create_new(one.join("lock"))?;
    let bystander = File::create_new(one.join("bystander"))?;
    // This makes the mount report the names, if it has reserved them by itself.
    ensure!(files::errno(File::create_new(other.join("lock"))) == libc::EEXIST);
    one.process().signal(libc::SIGSTOP)?;
    cluster.kill(&leader)?;
    files::close(File::create_new(other.join("lock"))?)?;
    fs::remove_file(other.join("lock"))?;
    one.process().signal(libc::SIGCONT)?;
    ensure!(files::errno(files::close(lock)) == libc::EEXIST);
    files::close(bystander)?;
    cluster.start(&leader)?;
    cluster.finish([one, other])
}
