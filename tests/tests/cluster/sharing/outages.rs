//! A deadline fails the call. The data that a mount has accepted is committed after the outage, and
//! a call that has failed has no effect later.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    os::unix::fs::FileExt as _,
    process::{Command, Stdio},
    thread,
};

use anyhow::{Result, ensure};
use dfs_tests::{Cluster, Mount, files, wait};

const SHORT_TIMEOUT: &str = "timeout=2s";

/// Kills two of the three storage nodes, and waits until the leader has declared them dead.
fn lose_write_quorum(cluster: &mut Cluster) -> Result<()> {
    cluster.kill("storage-1")?;
    cluster.kill("storage-2")?;
    cluster.wait_alive(1)
}

/// Waits until a background commit has given the file `name` this content.
fn wait_for_content(mount: &Mount, name: &str, content: &[u8]) -> Result<()> {
    wait::until(&format!("{name} is committed"), || {
        fs::read(mount.join(name)).expect("reads") == content
    })
}

fn ensure_nothing_is_salvaged(cluster: &Cluster) -> Result<()> {
    let trash = cluster.dfsctl_ok(&["trash", "list", "--json"])?;
    ensure!(!trash.contains("salvaged"), "{trash}");
    Ok(())
}

#[test]
fn redirected_output_is_committed_after_an_outage() -> Result<()> {
    // None of these learns that its commit has timed out.
    let jobs = [
        ("builtin", "echo result >builtin", "result\n"),
        ("program", "sh -c 'echo result' >program", "result\n"),
        ("append", "echo result >>append", "old\nresult\n"),
        ("exit", "exec >exit; echo result", "result\n"),
    ];
    let mut cluster = Cluster::builder().faults().start()?;
    let here = cluster.mount_with(SHORT_TIMEOUT)?;
    let there = cluster.mount()?;
    for (name, ..) in jobs {
        files::write(&there.join(name), b"old\n")?;
    }
    lose_write_quorum(&mut cluster)?;
    let mut shells = Vec::new();
    for (_, script, _) in jobs {
        let mut shell = Command::new("sh");
        shell.args(["-c", script]).current_dir(here.path());
        shells.push(shell.stdin(Stdio::null()).spawn()?);
    }
    for mut shell in shells {
        ensure!(shell.wait()?.success());
    }
    cluster.start_all()?;
    for (name, _, content) in jobs {
        wait_for_content(&there, name, content.as_bytes())?;
    }
    ensure_nothing_is_salvaged(&cluster)?;
    cluster.finish([here, there])
}

#[test]
fn command_that_has_written_nothing_to_a_shared_log_succeeds_in_an_outage() -> Result<()> {
    let mut cluster = Cluster::builder().faults().start()?;
    let here = cluster.mount_with(SHORT_TIMEOUT)?;
    let there = cluster.mount()?;
    lose_write_quorum(&mut cluster)?;
    // sleep(1) checks the result of closing its output.
    let script = "exec >\"$1\"; echo one; sleep 0 && echo two";
    let log = here.join("log").display().to_string();
    files::run("sh", &["-c", script, "sh", &log])?;
    cluster.start_all()?;
    wait_for_content(&there, "log", b"one\ntwo\n")?;
    cluster.finish([here, there])
}

#[test]
fn calls_that_need_the_kept_data_fail_and_have_no_effect() -> Result<()> {
    let mut cluster = Cluster::builder().faults().start()?;
    let mut here = cluster.mount_with(SHORT_TIMEOUT)?;
    let there = cluster.mount()?;
    // Calls in different directories wait for their deadlines at the same time.
    for dir in ["rename", "link", "truncate"] {
        fs::create_dir(there.join(dir))?;
    }
    files::write(&there.join("rename/target"), b"old")?;
    lose_write_quorum(&mut cluster)?;
    let write = |name: &str| -> io::Result<File> {
        let mut file = File::create(here.join(name))?;
        file.write_all(b"result")?;
        Ok(file)
    };
    let closed = write("rename/new")?;
    let linked = write("link/new")?;
    let truncated = write("truncate/new")?;
    thread::scope(|scope| {
        scope.spawn(|| {
            assert_eq!(files::errno(files::close(closed)), libc::EIO);
            let renamed = fs::rename(here.join("rename/new"), here.join("rename/target"));
            assert_eq!(files::errno(renamed), libc::EIO);
        });
        scope.spawn(|| {
            let link = fs::hard_link(here.join("link/new"), here.join("link/second"));
            assert_eq!(files::errno(link), libc::EIO);
            assert_eq!(files::errno(files::close(linked)), libc::EIO);
        });
        assert_eq!(files::errno(truncated.set_len(3)), libc::EIO);
        assert_eq!(files::errno(files::close(truncated)), libc::EIO);
    });
    cluster.start_all()?;
    let names = ["rename/new", "link/new", "truncate/new"];
    for name in names {
        wait_for_content(&there, name, b"result")?;
    }
    // A mount that has ended has sent everything that it would ever send.
    here.stop()?;
    for name in names {
        ensure!(fs::read(there.join(name))? == b"result", "{name}");
    }
    ensure!(fs::read(there.join("rename/target"))? == b"old");
    ensure!(files::names(&there.join("link"))? == ["new"]);
    ensure_nothing_is_salvaged(&cluster)?;
    cluster.finish([there])
}

#[test]
fn failed_open_and_truncate_are_not_applied_after_an_outage() -> Result<()> {
    let mut cluster = Cluster::builder().faults().start()?;
    let mut here = cluster.mount_with("timeout=4s")?;
    fs::create_dir(here.join("dir"))?;
    files::write(&here.join("opened"), b"old content")?;
    files::write(&here.join("truncated"), b"old content")?;
    // A later commit through these would carry along a truncation that the mount has kept.
    let open = |name: &str| File::options().write(true).open(here.join(name));
    let opened = open("opened")?;
    let truncated = open("truncated")?;
    // With the names cached, the calls get as far as their changes.
    ensure!(!fs::exists(here.join("dir/new"))? && fs::exists(here.join("opened"))?);
    // A frozen leader would still find the requests in its sockets.
    cluster.kill("meta-1")?;
    thread::scope(|scope| {
        for path in [here.join("opened"), here.join("dir/new")] {
            scope.spawn(|| assert_eq!(files::errno(File::create(path)), libc::EIO));
        }
        assert_eq!(files::errno(truncated.set_len(3)), libc::EIO);
    });
    cluster.start_all()?;
    wait::until("the mount has found the leader", || {
        fs::create_dir_all(here.join("recovered")).is_ok()
    })?;
    for file in [opened, truncated] {
        file.write_all_at(b"new", 0)?;
        files::close(file)?;
    }
    // A mount that has ended has sent everything that it would ever send.
    here.stop()?;
    let there = cluster.mount()?;
    for name in ["opened", "truncated"] {
        ensure!(fs::read(there.join(name))? == b"new content", "{name}");
    }
    ensure!(files::names(&there.join("dir"))?.is_empty());
    cluster.finish([there])
}
