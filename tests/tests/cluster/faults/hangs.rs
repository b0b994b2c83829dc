//! Servers stop responding during each kind of operation. No process may hang or become unkillable,
//! and afterwards everything must work again without a remount.

use std::{
    fs,
    io::{BufRead as _, BufReader, Read as _, Write as _},
    path::Path,
    process::{Child, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, bail, ensure};
use dfs_tests::{
    Cluster, Mount, cluster,
    files::{self, CHUNK},
    process, require, wait,
};
use serde_json::Value;

/// Timeout of the mounts in these tests: longer than an election or a write to a busy disk, but
/// short enough for a test.
const TIMEOUT: Duration = Duration::from_secs(8);
/// Longest duration of a program that makes several operations, each of which may take four
/// timeouts.
const PROGRAM_DURATION_MAX: Duration = Duration::from_secs(120);
/// Limit for something that happens immediately, even on a slow machine. Far below
/// [`LONG_TIMEOUT`].
const KILL_LATENCY_MAX: Duration = Duration::from_secs(30);
/// A timeout that no test waits for.
const LONG_TIMEOUT: &str = "300s";

/// Name and shell script of one program per kind of operation on the mount in `$D`. The part before
/// `|` runs in advance, the rest when triggered.
///
/// Each program is a single process, because the child of a killed shell would survive and continue
/// to write. No two of them change or search the same subdirectory: Linux locks a directory for a
/// change, and a process that waits for that lock never reaches the mount and cannot be killed.
const PROGRAMS: [(&str, &str); 10] = [
    ("read", "exec 3<$D/big | exec cat <&3 >/dev/null"),
    (
        "write and close",
        "exec 3>$D/half | exec head -c 9000000 /dev/zero >&3",
    ),
    ("append", ": | echo more >>$D/append/small"),
    ("list", ": | exec ls $D/list"),
    ("stat", ": | exec stat $D/stat/f"),
    ("create", ": | echo x >$D/create/new"),
    ("make a directory", ": | exec mkdir $D/mkdir/new"),
    ("rename", ": | exec mv $D/rename/from $D/rename/to"),
    ("remove", ": | exec rm -f $D/remove/gone"),
    ("df", ": | exec df $D"),
];

/// A named program that waits for the signal to start.
struct GatedProcess {
    name: &'static str,
    child: Child,
}

impl GatedProcess {
    fn start(name: &'static str, script: &str, dir: &Path) -> Result<Self> {
        let (before, then) = script.split_once(" | ").context("two parts")?;
        let script = format!("{before}; echo ready; read go; {then}");
        let mut shell = Command::new("sh");
        shell
            .args(["-c", &script])
            .env("D", dir)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null());
        let mut child = shell.spawn()?;
        let mut line = String::new();
        BufReader::new(child.stdout.take().context("piped")?).read_line(&mut line)?;
        ensure!(line == "ready\n", "{name}: {line:?}");
        Ok(Self { name, child })
    }

    fn trigger(&mut self) -> Result<()> {
        Ok(self
            .child
            .stdin
            .take()
            .context("triggered only once")?
            .write_all(b"go\n")?)
    }

    fn wait_exit_within(&mut self, limit: Duration) -> Result<()> {
        let name = self.name;
        let child = &mut self.child;
        wait::within(&format!("the end of {name}"), limit, || {
            child.try_wait().is_ok_and(|status| status.is_some())
        })
    }
}

impl Drop for GatedProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn prepare(mount: &Mount) -> Result<()> {
    for dir in [
        "append", "list", "stat", "create", "mkdir", "rename", "remove",
    ] {
        fs::create_dir_all(mount.join(dir))?;
    }
    for name in ["append/small", "stat/f", "rename/from", "remove/gone"] {
        files::write(&mount.join(name), b"x")?;
    }
    files::write(&mount.join("big"), &files::noise(1, 2 * CHUNK + 5))?;
    Ok(())
}

/// A mount with empty caches, on a tree that contains something for each of the programs.
fn mount(cluster: &mut Cluster) -> Result<Mount> {
    let mut mount =
        cluster.mount_with(&format!("timeout={}s,attr_timeout=none", TIMEOUT.as_secs()))?;
    prepare(&mount)?;
    mount.remount()?;
    Ok(mount)
}

fn programs(mount: &Mount) -> Result<Vec<GatedProcess>> {
    PROGRAMS
        .iter()
        .map(|(name, script)| GatedProcess::start(name, script, mount.path()))
        .collect()
}

/// Checks that everything works, including the operations that were interrupted.
fn ensure_mount_works(mount: &Mount) -> Result<()> {
    wait::until("the mount works again", || {
        files::write(&mount.join("again"), b"y").is_ok()
    })?;
    ensure!(fs::read(mount.join("big"))? == files::noise(1, 2 * CHUNK + 5));
    fs::write(mount.join("half"), b"whole")?;
    ensure!(fs::read(mount.join("half"))? == b"whole");
    let _ = fs::remove_dir(mount.join("mkdir/new"));
    prepare(mount)
}

/// Output of `dfsctl mount status` for a mount, which must respond in bounded time.
fn status(mount: &Mount) -> Result<Value> {
    let path = mount.path().display().to_string();
    let started_at = Instant::now();
    let output = cluster::dfsctl(&["mount", "status", "--json", &path])?;
    ensure!(
        started_at.elapsed() < Duration::from_secs(30),
        "status took {:?}",
        started_at.elapsed()
    );
    let all: Value = serde_json::from_str(&output.stdout).with_context(|| format!("{output:?}"))?;
    Ok(all[0].clone())
}

fn signal(cluster: &mut Cluster, role: &str, signal: i32) -> Result<()> {
    cluster
        .nodes()
        .filter(|node| node.name().starts_with(role))
        .try_for_each(|node| node.signal(signal))
}

/// Freezes or kills all servers of `role` (an empty string means all). All programs must end within
/// their timeouts, and then everything must work again.
fn check_operations_time_out(role: &str, is_killed: bool) -> Result<()> {
    let mut cluster = Cluster::builder().faults().start()?;
    let mount = mount(&mut cluster)?;
    let mut programs = programs(&mount)?;
    if is_killed {
        cluster
            .nodes()
            .filter(|node| node.name().starts_with(role))
            .try_for_each(|node| node.kill())?;
    } else {
        signal(&mut cluster, role, libc::SIGSTOP)?;
    }
    programs.iter_mut().try_for_each(GatedProcess::trigger)?;
    programs
        .iter_mut()
        .try_for_each(|program| program.wait_exit_within(PROGRAM_DURATION_MAX))?;
    if is_killed {
        cluster.start_all()?
    } else {
        signal(&mut cluster, role, libc::SIGCONT)?
    }
    ensure_mount_works(&mount)?;
    cluster.wait_alive(3)?;
    cluster.finish([mount])
}

#[test]
fn operations_end_while_metadata_is_paused() -> Result<()> {
    check_operations_time_out("meta", false)
}

#[test]
fn operations_end_while_metadata_is_killed() -> Result<()> {
    check_operations_time_out("meta", true)
}

#[test]
fn operations_end_while_storage_is_paused() -> Result<()> {
    check_operations_time_out("storage", false)
}

#[test]
fn operations_end_while_everything_is_killed() -> Result<()> {
    check_operations_time_out("", true)
}

#[test]
fn operations_end_while_storage_is_killed() -> Result<()> {
    check_operations_time_out("storage", true)
}

/// Checks that every waiting program can be killed immediately.
fn check_processes_are_killable(role: &str, options: &str) -> Result<()> {
    let mut cluster = Cluster::builder()
        .faults()
        .meta_flag("--session-lease", "60s")
        .start()?;
    let mut mount = cluster.mount_with(&format!("{options},attr_timeout=none"))?;
    prepare(&mount)?;
    mount.remount()?;
    let mut programs = programs(&mount)?;
    signal(&mut cluster, role, libc::SIGSTOP)?;
    programs.iter_mut().try_for_each(GatedProcess::trigger)?;
    // Without storage nodes, only programs that transfer data wait. df never waits for long.
    let blocked_min = if role == "storage" {
        2
    } else {
        PROGRAMS.len() as u64 - 1
    };
    wait::until("the programs wait", || {
        status(&mount).is_ok_and(|status| {
            status["report"]["operations_in_flight"].as_u64() >= Some(blocked_min)
        })
    })?;
    for program in &programs {
        process::send(program.child.id(), libc::SIGKILL)?;
    }
    programs
        .iter_mut()
        .try_for_each(|program| program.wait_exit_within(KILL_LATENCY_MAX))?;
    signal(&mut cluster, role, libc::SIGCONT)?;
    ensure_mount_works(&mount)?;
    cluster.wait_alive(3)?;
    cluster.finish([mount])
}

#[test]
fn blocked_processes_are_killable_while_metadata_is_down() -> Result<()> {
    require::root()?;
    check_processes_are_killable("meta", "hard")
}

#[test]
fn blocked_processes_are_killable_while_storage_is_down() -> Result<()> {
    check_processes_are_killable("storage", &format!("timeout={LONG_TIMEOUT}"))
}

#[test]
fn df_ls_of_the_parent_and_umount_never_hang() -> Result<()> {
    let mut cluster = Cluster::builder().faults().start()?;
    let mount = mount(&mut cluster)?;
    let path = mount.path().display().to_string();
    let parent = cluster.dir().display().to_string();
    let bound = PROGRAM_DURATION_MAX.as_secs().to_string();
    files::run("df", &[&path])?;
    signal(&mut cluster, "", libc::SIGSTOP)?;
    for args in [
        &["df", path.as_str()][..],
        &["ls", "-la", &parent],
        &["umount", &path],
    ] {
        let output = cluster::run(Path::new("timeout"), &[&[bound.as_str()], args].concat())?;
        ensure!(output.code == 0, "{args:?}: {output:?}");
    }
    signal(&mut cluster, "", libc::SIGCONT)?;
    cluster.wait_alive(3)?;
    drop(mount);
    cluster.finish([])
}

/// An open directory stands for a bind mount: both reach the directory without a lookup.
#[test]
fn df_of_a_quota_keeps_its_figures_without_a_leader() -> Result<()> {
    let mut cluster = Cluster::builder().faults().start()?;
    for dir in ["/seen", "/unseen"] {
        cluster.dfsctl_ok(&["mkdir", dir])?;
        cluster.dfsctl_ok(&["quota", "set", dir, "--bytes", "64M"])?;
    }
    let mount = cluster.mount_with(&format!("timeout={}s,attr_timeout=none", TIMEOUT.as_secs()))?;
    files::write(&mount.join("seen/f"), &files::noise(1, 1 << 20))?;
    let seen = fs::File::open(mount.join("seen"))?;
    let file = fs::File::open(mount.join("seen/f"))?;
    let unseen = fs::File::open(mount.join("unseen"))?;
    let figures = |file: &fs::File| {
        let stats = rustix::fs::fstatvfs(file).map_err(std::io::Error::from)?;
        std::io::Result::Ok([stats.f_blocks, stats.f_bavail].map(|blocks| blocks * stats.f_frsize))
    };
    ensure!(figures(&seen)? == [64 << 20, 63 << 20]);

    signal(&mut cluster, "meta", libc::SIGSTOP)?;
    ensure!(seen.metadata()?.is_dir());
    ensure!(figures(&seen)? == [64 << 20, 63 << 20]);
    ensure!(figures(&file)? == [64 << 20, 63 << 20]);
    ensure!(files::errno(figures(&unseen)) == libc::EIO);
    signal(&mut cluster, "meta", libc::SIGCONT)?;
    cluster.wait_alive(3)?;
    drop((seen, file, unseen));
    cluster.finish([mount])
}

#[test]
fn health_names_a_mount_while_its_commit_is_stalled() -> Result<()> {
    let mut cluster = Cluster::builder().faults().start()?;
    let mount = cluster.mount_with(&format!("timeout={}s", TIMEOUT.as_secs()))?;
    let path = mount.path().display().to_string();
    let is_named = |cluster: &Cluster| {
        cluster.status().map(|status| {
            let mut checks = status["checks"].as_array().into_iter().flatten();
            checks.any(|check| {
                check["code"] == "COMMITS_STALLED" && check["message"].to_string().contains(&path)
            })
        })
    };
    // Another process has the file open. Every program that this one starts would close an
    // inherited descriptor, and wait for the commit.
    let script = "exec 3>$D/f; sync $D/f | printf accepted >&3; exec sleep 600";
    let mut writer = GatedProcess::start("write", script, mount.path())?;
    signal(&mut cluster, "storage", libc::SIGSTOP)?;
    writeln!(writer.child.stdin.as_mut().context("piped")?)?;
    wait::until("health names the mount", || {
        is_named(&cluster).unwrap_or(false)
    })?;
    signal(&mut cluster, "storage", libc::SIGCONT)?;
    wait::until("the data is committed", || {
        !is_named(&cluster).unwrap_or(true)
    })?;
    ensure!(cluster.dfsctl_ok(&["cat", "/f"])? == "accepted");
    writer.child.kill()?;
    writer.child.wait()?;
    cluster.finish([mount])
}

/// The node has not been detected as hanging yet, and the timeout is shorter than a single attempt
/// may take.
#[test]
fn writer_avoids_hung_node_within_short_deadline() -> Result<()> {
    let mut cluster = Cluster::builder().storages(4).faults().start()?;
    let mount = mount(&mut cluster)?;
    let content = files::noise(2, 12 * CHUNK);
    cluster.node("storage-1").signal(libc::SIGSTOP)?;
    files::write(&mount.join("past"), &content)?;
    cluster.node("storage-1").signal(libc::SIGCONT)?;
    cluster.wait_alive(4)?;
    ensure!(fs::read(mount.join("past"))? == content);
    cluster.finish([mount])
}

/// The nodes continue to send heartbeats, so only the writer notices. It must not blame the healthy
/// nodes, because two replicas of each chunk would then go to the hanging disks again.
#[test]
fn writer_avoids_two_nodes_with_hung_disks() -> Result<()> {
    let mut cluster = Cluster::builder()
        .storages(4)
        .faults()
        .expect_log("disk")
        .build()?;
    for i in 1..=4 {
        cluster.small_disk(&format!("storage-{i}"), 300 << 20)?;
    }
    cluster.start_all()?;
    cluster.wait_alive(4)?;
    let mount = cluster.mount()?;
    let content = files::noise(2, 12 * CHUNK);
    let frozen = [
        cluster.disk("storage-1")?.freeze()?,
        cluster.disk("storage-2")?.freeze()?,
    ];
    // The upload of a small chunk has a shorter timeout.
    files::write(&mount.join("small"), b"small")?;
    files::write(&mount.join("past"), &content)?;
    drop(frozen);
    cluster.wait_healthy()?;
    ensure!(fs::read(mount.join("past"))? == content && fs::read(mount.join("small"))? == b"small");
    cluster.finish([mount])
}

#[test]
fn stat_of_growing_file_does_not_wait_for_storage() -> Result<()> {
    let mut cluster = Cluster::builder().faults().start()?;
    let mounts = [
        cluster.mount_with(&format!("timeout={LONG_TIMEOUT}"))?,
        cluster.mount()?,
    ];
    let [log, remote_log] = [&mounts[0], &mounts[1]].map(|mount| mount.join("log"));
    files::write(&log, &files::noise(1, 5000))?;
    let mut reader = fs::File::open(&log)?;
    let mut content = Vec::new();
    reader.read_to_end(&mut content)?;
    ensure!(remote_log.exists());
    fs::File::options()
        .append(true)
        .open(&remote_log)?
        .write_all(b"more")?;
    signal(&mut cluster, "storage", libc::SIGSTOP)?;
    let size = || {
        cluster::run(
            Path::new("timeout"),
            &["60", "stat", "-c", "%s", &log.display().to_string()],
        )
    };
    wait::until_some("the new size is visible", || match size() {
        Ok(output) if output.code == 0 => (output.stdout.trim() == "5004").then_some(Ok(())),
        other => Some(other.and_then(|output| bail!("{output:?}"))),
    })??;
    signal(&mut cluster, "storage", libc::SIGCONT)?;
    cluster.wait_alive(3)?;
    wait::until("the reader makes progress", || {
        reader.read_to_end(&mut content).is_ok() && content.len() > 5000
    })?;
    ensure!(content[5000..] == *b"more", "{:?}", &content[5000..]);
    drop(reader);
    cluster.finish(mounts)
}

#[test]
fn status_socket_responds_and_abort_fails_pending_requests() -> Result<()> {
    let mut cluster = Cluster::builder().faults().start()?;
    let mut mount =
        cluster.mount_with(&format!("timeout={LONG_TIMEOUT},attr_timeout=none,mem=64M"))?;
    prepare(&mount)?;
    mount.remount()?;
    let mount_status = wait::until_some("the mount serves", || {
        status(&mount)
            .ok()
            .filter(|mount_status| mount_status["state"] == "serving")
    })?;
    ensure!(
        mount_status["pid"] == mount.process().pid().context("the mount is running")?,
        "{mount_status}"
    );
    ensure!(
        mount_status["report"]["memory_max_bytes"] == 64 << 20
            && mount_status["report"]["operations_in_flight"] == 0,
        "{mount_status}"
    );
    signal(&mut cluster, "", libc::SIGSTOP)?;
    let mut list = GatedProcess::start("list", ": | exec ls $D/list", mount.path())?;
    list.trigger()?;
    wait::until("the pending operation is reported", || {
        status(&mount).is_ok_and(|mount_status| {
            mount_status["state"] == "disconnected"
                && mount_status["report"]["operations"][0]["age_ms"].is_u64()
        })
    })?;
    let path = mount.path().display().to_string();
    let aborted = cluster::dfsctl(&["mount", "abort", &path])?;
    ensure!(
        aborted.code == 0 && aborted.stdout.contains("1 operation"),
        "{aborted:?}"
    );
    // The process may make another request before it fails.
    wait::until("the program ends", || {
        cluster::dfsctl(&["mount", "abort", &path]).is_ok()
            && list.child.try_wait().is_ok_and(|status| status.is_some())
    })?;
    let mount_status = status(&mount)?;
    ensure!(
        mount_status["report"]["last_error"]["text"]
            .as_str()
            .is_some_and(|text| text.contains("administrator")),
        "{mount_status}"
    );
    signal(&mut cluster, "", libc::SIGCONT)?;
    ensure_mount_works(&mount)?;
    let listed = cluster::dfsctl(&["mount", "list"])?;
    ensure!(
        listed.code == 0 && listed.stdout.contains(&path),
        "{listed:?}"
    );
    cluster.finish([mount])
}

#[test]
fn hung_or_dead_mount_is_reported_and_detached() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mut mount = cluster.mount()?;
    let path = mount.path().display().to_string();
    mount.process().signal(libc::SIGSTOP)?;
    let hung = cluster::dfsctl(&["mount", "status", &path])?;
    ensure!(
        hung.code == 5 && hung.stderr.contains("kill -9"),
        "{hung:?}"
    );
    ensure!(cluster::dfsctl(&["mount", "abort", &path])?.code == 1);
    let detached = cluster::dfsctl(&["mount", "abort", "--detach", &path])?;
    ensure!(detached.code == 0, "{detached:?}");
    let gone = cluster::dfsctl(&["mount", "status", &path])?;
    ensure!(
        gone.code == 3 && gone.stderr.contains("not a dfs mount"),
        "{gone:?}"
    );
    mount.kill()?;
    mount.start_again()?;
    // The mount responds a moment before its status socket does.
    wait::until("the new process serves", || {
        status(&mount).is_ok_and(|mount_status| mount_status["state"] == "serving")
    })?;
    let pid = mount.process().pid().context("the mount is running")?;
    process::send(pid, libc::SIGKILL)?;
    let mut last_stderr = String::new();
    let wait_result = wait::until("the mount is reported as dead", || {
        last_stderr = cluster::dfsctl(&["mount", "status", &path])
            .map_or_else(|error| error.to_string(), |output| output.stderr);
        last_stderr.contains("has exited")
    });
    wait_result.with_context(|| last_stderr)?;
    mount.kill()?;
    cluster.finish([])
}

#[test]
fn open_files_survive_metadata_outage_and_hard_mount_waits() -> Result<()> {
    let mut cluster = Cluster::builder().faults().start()?;
    let soft = cluster.mount_with(&format!("timeout={}s", TIMEOUT.as_secs()))?;
    let hard = cluster.mount_with("hard,timeout=2s")?;
    let content = files::noise(1, 6 * CHUNK);
    files::write(&hard.join("big"), &content)?;
    let mut reader = fs::File::open(soft.join("big"))?;
    reader.read_exact(&mut [0])?;
    let mut soft_writer = fs::File::create(soft.join("soft"))?;
    let mut hard_writer = fs::File::create(hard.join("hard"))?;
    soft_writer.write_all(b"before ")?;
    hard_writer.write_all(b"synced")?;

    signal(&mut cluster, "meta", libc::SIGSTOP)?;
    let dir = hard.join("d");
    let waiting = [
        thread::spawn(move || hard_writer.sync_all()),
        thread::spawn(move || fs::create_dir(dir)),
    ];
    // This takes a whole timeout of the soft mount, which is four of the hard one.
    ensure!(files::errno(fs::metadata(soft.join("absent"))) == libc::EIO);
    let mut rest = Vec::new();
    reader.read_to_end(&mut rest)?;
    ensure!(rest == content[1..]);
    soft_writer.write_all(b"during")?;
    ensure!(
        !waiting.iter().any(thread::JoinHandle::is_finished),
        "a hard mount gave up"
    );

    signal(&mut cluster, "meta", libc::SIGCONT)?;
    for call in waiting {
        call.join().expect("does not panic")?;
    }
    files::close(soft_writer)?;
    drop(reader);
    ensure!(fs::read(hard.join("soft"))? == b"before during");
    ensure!(fs::read(soft.join("hard"))? == b"synced" && soft.join("d").is_dir());
    cluster.finish([soft, hard])
}

#[test]
fn killed_mount_whose_device_stays_open_is_disconnected() -> Result<()> {
    use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};

    require::root()?;
    let mut cluster = Cluster::builder().faults().start()?;
    let mut mount = cluster.mount()?;
    // A thread of the killed process that is stuck in the kernel has the same effect as this
    // descriptor.
    let pid = mount.process().pid().expect("is running");
    let process = pidfd_open(
        Pid::from_raw(pid.cast_signed()).expect("not zero"),
        PidfdFlags::empty(),
    )?;
    let mut devices = Vec::new();
    for entry in fs::read_dir(format!("/proc/{pid}/fd"))? {
        let entry = entry?;
        if fs::read_link(entry.path()).is_ok_and(|target| target.as_os_str() == "/dev/fuse") {
            let number = entry.file_name().to_string_lossy().parse()?;
            devices.push(pidfd_getfd(&process, number, PidfdGetfdFlags::empty())?);
        }
    }
    ensure!(!devices.is_empty());
    wait::until("the watchdog has started", || {
        !mount.process().children().is_empty()
    })?;
    // Attributes that the kernel has cached must not make the dead mount look alive.
    fs::metadata(mount.path())?;
    // Waits for the exit. The kernel fails a request with EIO if a dying thread is the one to
    // receive it.
    mount.process_mut().kill()?;
    let errno = files::errno(fs::create_dir(mount.join("d")));
    ensure!(
        matches!(errno, libc::ENOTCONN | libc::ECONNABORTED),
        "errno {errno}"
    );

    // The dead mount is named as the obstacle to a new one.
    let mut again = cluster.command(&dfs_tests::bins::path("mount.dfs")?, "client");
    let output = again
        .arg(cluster.meta_addresses())
        .arg(mount.path())
        .output()?;
    let message = String::from_utf8_lossy(&output.stderr);
    ensure!(message.contains("is a disconnected mount"), "{message}");
    drop(mount);
    cluster.finish([])
}
