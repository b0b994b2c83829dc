//! Exclusive leases and `-o write_behind` when processes freeze or die.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    time::Instant,
};

use anyhow::{Result, ensure};
use dfs_tests::{Cluster, Mount, files, wait};
use dfs_types::credential::{AccessScope, Role};
use libc::{SIGCONT, SIGSTOP};

use super::coherence::wait_leased;
use crate::monitoring::metrics::{MetricsPage, start_with_metrics};

/// Creates a directory that `mount` has exclusively.
fn own_directory(mount: &Mount, name: &str) -> Result<PathBuf> {
    wait_leased(mount)?;
    fs::create_dir(mount.join(name))?;
    sync(mount.path())?;
    Ok(mount.join(name))
}

fn sync(dir: &Path) -> std::io::Result<()> {
    File::open(dir)?.sync_all()
}

fn signal_storage(cluster: &mut Cluster, signal: i32) -> Result<()> {
    (1..=3).try_for_each(|node| cluster.node(&format!("storage-{node}")).signal(signal))
}

/// Publishes a file by rename while the storage nodes are frozen, so that all changes stay in the
/// log.
fn log_changes(cluster: &mut Cluster, dir: &Path) -> Result<()> {
    signal_storage(cluster, SIGSTOP)?;
    files::write(&dir.join("new"), b"logged")?;
    fs::create_dir(dir.join("sub"))?;
    fs::rename(dir.join("new"), dir.join("sub/published"))?;
    ensure!(fs::read(dir.join("sub/published"))? == b"logged");
    Ok(())
}

/// Creates a directory under the name that the file of [`log_changes`] had first.
///
/// If the mount has renewed its session while that file was open, the leader knows the name as
/// reserved. mkdir would then fail, and so would the removal of `dir`. A rename ends the
/// reservation.
fn take_logged_name(dir: &Path) -> Result<()> {
    fs::create_dir(dir.join("taken"))?;
    Ok(fs::rename(dir.join("taken"), dir.join("new"))?)
}

fn check_applied(dir: &Path) -> Result<()> {
    ensure!(files::names(dir)? == ["sub"]);
    ensure!(fs::read(dir.join("sub/published"))? == b"logged");
    Ok(())
}

fn has_check(cluster: &Cluster, code: &str) -> Result<bool> {
    let output = cluster.dfsctl(&["status", "--json"])?;
    Ok(output.stdout.contains(code))
}

#[test]
fn changes_are_durable_after_fsync_and_unmount() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mut mount = cluster.mount_with("write_behind")?;
    let other = cluster.mount()?;
    for barrier in ["fsync", "unmount"] {
        let dir = own_directory(&mount, barrier)?;
        let names: Vec<_> = (0..30).map(|number| format!("{number}")).collect();
        for name in &names {
            files::write(&dir.join(name), name.as_bytes())?;
        }
        if barrier == "fsync" {
            sync(mount.path())?;
            mount.kill()?;
            mount.start_again()?;
        } else {
            mount.stop()?;
        }
        for name in &names {
            ensure!(
                fs::read(other.join(barrier).join(name))? == name.as_bytes(),
                "{name}"
            );
        }
    }
    cluster.finish([other])
}

#[test]
fn snapshot_and_sdk_include_logged_changes() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mount = cluster.mount_with("write_behind")?;
    own_directory(&mount, "v")?;
    cluster.dfsctl_ok(&["subvolume", "create", "/v"])?;
    files::write(&own_directory(&mount, "v/a")?.join("f"), b"in the snapshot")?;
    cluster.dfsctl_ok(&["snapshot", "create", "/v", "s"])?;
    ensure!(fs::read(mount.join("v/.snapshot/s/a/f"))? == b"in the snapshot");
    files::write(&own_directory(&mount, "v/b")?.join("f"), b"for the SDK")?;
    ensure!(cluster.dfsctl_ok(&["cat", "/v/b/f"])? == "for the SDK");
    cluster.finish([mount])
}

#[test]
fn removal_of_a_tree_that_another_mount_has_made_is_logged() -> Result<()> {
    let (mut cluster, addresses) = start_with_metrics(Cluster::builder())?;
    let mut maker = cluster.mount()?;
    for number in 0..200 {
        let dir = maker.join(format!("tree/{}/nested/{number}", number / 5));
        fs::create_dir_all(&dir)?;
        (0..number % 3).try_for_each(|file| files::write(&dir.join(file.to_string()), b""))?;
    }
    maker.stop()?;
    let mount = cluster.mount_with("write_behind")?;
    let other = cluster.mount()?;
    wait_leased(&mount)?;
    let mutations = || -> Result<f64> {
        Ok(MetricsPage::fetch(&addresses["meta-1"])?.sum("dfs_rpc_requests_total", "Mutate"))
    };
    let before = mutations()?;
    let began = Instant::now();
    files::sh("rm -r \"$1\"", &[&mount.join("tree")])?;
    // The log also sends a batch every 100 ms, which nobody waits for.
    let sent = mutations()? - before - began.elapsed().as_secs_f64() * 10.0;
    ensure!(sent < 140.0, "{sent} mutations for 280 directories");
    ensure!(!other.join("tree").exists());
    cluster.finish([mount, other])
}

#[test]
fn directory_that_was_claimed_in_advance_stays_coherent() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mut maker = cluster.mount()?;
    (0..10).try_for_each(|number| fs::create_dir_all(maker.join(format!("tree/{number}"))))?;
    maker.stop()?;
    let mount = cluster.mount_with("write_behind")?;
    let other = cluster.mount()?;
    [&mount, &other].into_iter().try_for_each(wait_leased)?;
    let [ours, theirs] = [&mount, &other].map(|mount| mount.join("tree"));
    ensure!(files::names(&ours)?.len() == 10);
    (0..3).try_for_each(|number| fs::remove_dir(ours.join(number.to_string())))?;

    ensure!(!theirs.join("2").exists());
    files::write(&theirs.join("5/committed"), b"")?;
    let open = File::create_new(theirs.join("6/open"))?;
    open.sync_all()?;
    for name in ["5", "6"] {
        let refused = fs::remove_dir(ours.join(name)).err();
        ensure!(refused.and_then(|error| error.raw_os_error()) == Some(libc::ENOTEMPTY));
    }
    files::close(open)?;
    sync(&ours)?;
    cluster.finish([mount, other])
}

#[test]
fn new_leader_waits_for_the_log() -> Result<()> {
    let mut cluster = Cluster::builder().metas(3).faults().start()?;
    let mount = cluster.mount_with("write_behind")?;
    let other = cluster.mount()?;
    let dir = own_directory(&mount, "dir")?;
    log_changes(&mut cluster, &dir)?;
    let leader = cluster.leader()?;
    cluster.kill(&leader)?;
    signal_storage(&mut cluster, SIGCONT)?;
    check_applied(&other.join("dir"))?;
    sync(&dir)?;
    cluster.start(&leader)?;
    cluster.finish([mount, other])
}

#[test]
fn silent_leader_costs_no_change() -> Result<()> {
    let mut cluster = Cluster::builder().metas(3).faults().start()?;
    let mount = cluster.mount_with("write_behind")?;
    let other = cluster.mount()?;
    let dir = own_directory(&mount, "dir")?;
    log_changes(&mut cluster, &dir)?;
    // Unlike a process that is killed, a frozen one does not close its connections.
    let leader = cluster.leader()?;
    cluster.node(&leader).signal(SIGSTOP)?;
    signal_storage(&mut cluster, SIGCONT)?;
    fs::create_dir(other.join("dir/theirs"))?;
    sync(&dir)?;
    fs::remove_dir(other.join("dir/theirs"))?;
    check_applied(&other.join("dir"))?;
    cluster.node(&leader).signal(SIGCONT)?;
    cluster.finish([mount, other])
}

#[test]
fn log_that_waits_for_storage_fails_no_other_mount() -> Result<()> {
    let mut cluster = Cluster::builder().faults().start()?;
    let mount = cluster.mount_with("write_behind")?;
    let other = cluster.mount_with("timeout=7s")?;
    let dir = own_directory(&mount, "dir")?;
    log_changes(&mut cluster, &dir)?;
    ensure!(files::names(&other.join("dir"))?.is_empty());
    ensure!(has_check(&cluster, "WRITE_BEHIND_STALLED")?);
    fs::create_dir(other.join("dir/theirs"))?;
    signal_storage(&mut cluster, SIGCONT)?;
    sync(&dir)?;
    fs::remove_dir(other.join("dir/theirs"))?;
    check_applied(&other.join("dir"))?;
    cluster.finish([mount, other])
}

#[test]
fn redirection_to_an_existing_file_is_kept_behind_a_stalled_log() -> Result<()> {
    let mut cluster = Cluster::builder().faults().start()?;
    let mount = cluster.mount_with("write_behind,timeout=3s")?;
    let other = cluster.mount()?;
    files::write(&mount.join("output"), b"the old content")?;
    let dir = own_directory(&mount, "dir")?;
    log_changes(&mut cluster, &dir)?;
    files::write(&dir.join("queued"), b"the old content")?;
    // One is committed, the log is sending the next, and the last waits behind that.
    let names = ["output", "dir/sub/published", "dir/queued"];
    let mut outputs = Vec::new();
    for name in names {
        let mut file = File::create(mount.join(name))?;
        std::io::Write::write_all(&mut file, b"new")?;
        outputs.push(file);
    }
    signal_storage(&mut cluster, SIGCONT)?;
    wait::until("the log is applied", || sync(mount.path()).is_ok())?;
    for (file, name) in outputs.into_iter().zip(names) {
        files::close(file)?;
        ensure!(fs::read(other.join(name))? == b"new", "{name}");
    }
    cluster.finish([mount, other])
}

#[test]
fn log_outlasts_its_lease_and_its_session() -> Result<()> {
    let mut cluster = Cluster::builder()
        .meta_flag("--session-lease", "3s")
        .faults()
        .start()?;
    let mount = cluster.mount_with("write_behind")?;
    let other = cluster.mount()?;
    let dir = own_directory(&mount, "dir")?;
    log_changes(&mut cluster, &dir)?;
    mount.process().signal(SIGSTOP)?;
    signal_storage(&mut cluster, SIGCONT)?;
    // Neither reading the directory nor changing another name conflicts with the log.
    ensure!(files::names(&other.join("dir"))?.is_empty());
    files::write(&other.join("dir/theirs"), b"")?;
    fs::remove_file(other.join("dir/theirs"))?;
    let description = mount.path().to_string_lossy();
    wait::until("the session has expired", || {
        cluster
            .dfsctl_ok(&["clients"])
            .is_ok_and(|clients| !clients.contains(&*description))
    })?;
    mount.process().signal(SIGCONT)?;
    sync(&dir)?;
    check_applied(&other.join("dir"))?;
    cluster.finish([mount, other])
}

#[test]
fn log_that_has_lost_its_quota_with_its_session_waits_for_room() -> Result<()> {
    let mut cluster = Cluster::builder().faults().start()?;
    cluster.dfsctl_ok(&["mkdir", "/v"])?;
    cluster.dfsctl_ok(&["quota", "set", "/v", "--bytes", "1000"])?;
    let mount = cluster.mount_with("write_behind")?;
    let other = cluster.mount()?;
    // The first file makes the mount obtain its grants.
    files::write(&mount.join("v/empty"), b"")?;
    let dir = own_directory(&mount, "v/dir")?;
    log_changes(&mut cluster, &dir)?;
    mount.process().signal(SIGSTOP)?;
    signal_storage(&mut cluster, SIGCONT)?;
    cluster.end_session(&mount)?;
    files::write(&other.join("v/full"), &[0; 1000])?;
    mount.process().signal(SIGCONT)?;
    wait::until("health names the log", || {
        has_check(&cluster, "WRITE_BEHIND_STALLED").unwrap_or(false)
    })?;
    fs::remove_file(other.join("v/full"))?;
    sync(&dir)?;
    check_applied(&other.join("v/dir"))?;
    cluster.finish([mount, other])
}

#[test]
fn conflicting_log_goes_to_the_trash() -> Result<()> {
    let mut cluster = Cluster::builder()
        .faults()
        .expect_log("write-behind has failed")
        .start()?;
    let mount = cluster.mount_with("write_behind")?;
    let other = cluster.mount()?;
    let dir = own_directory(&mount, "dir")?;
    log_changes(&mut cluster, &dir)?;
    mount.process().signal(SIGSTOP)?;
    signal_storage(&mut cluster, SIGCONT)?;
    take_logged_name(&other.join("dir"))?;
    fs::rename(other.join("dir/new"), other.join("dir/theirs"))?;
    mount.process().signal(SIGCONT)?;

    ensure!(files::errno(sync(&dir)) == libc::EIO);
    ensure!(has_check(&cluster, "WRITE_BEHIND_FAILED")?);
    ensure!(
        cluster
            .dfsctl_ok(&["clients"])?
            .contains("[changes dropped]")
    );
    ensure!(files::errno(fs::remove_dir(dir.join("theirs"))) == libc::EIO);
    ensure!(files::errno(File::create(mount.join("done"))) == libc::EIO);
    ensure!(files::errno(sync(mount.path())) == libc::EIO);
    sync(&dir)?;
    ensure!(files::names(&dir)? == ["theirs"]);
    cluster.dfsctl_ok(&["trash", "restore", "/dir/sub%2Fpublished"])?;
    ensure!(fs::read(dir.join("sub%2Fpublished"))? == b"logged");
    wait::until("the event is recorded", || {
        cluster
            .dfsctl_ok(&["events"])
            .is_ok_and(|events| events.contains("were stopped in /dir"))
    })?;
    cluster.finish([mount, other])
}

#[test]
fn log_of_a_removed_directory_goes_to_the_trash_of_the_subtree() -> Result<()> {
    let mut cluster = Cluster::builder()
        .faults()
        .expect_log("write-behind has failed")
        .start()?;
    let other = cluster.mount()?;
    cluster.dfsctl_ok(&["mkdir", "/tenant"])?;
    let scope = AccessScope {
        path: "/tenant".parse()?,
        ..AccessScope::default()
    };
    let credentials = cluster.issue("tenant", Role::Client, scope)?;
    let mount = Mount::start(
        &cluster,
        &format!("{}:/tenant", cluster.meta_addresses()),
        &cluster.scratch()?,
        &format!("write_behind,credentials={}", credentials.display()),
        cluster.log("tenant"),
    )?;
    let dir = own_directory(&mount, "dir")?;
    log_changes(&mut cluster, &dir)?;
    mount.process().signal(SIGSTOP)?;
    signal_storage(&mut cluster, SIGCONT)?;
    take_logged_name(&other.join("tenant/dir"))?;
    fs::remove_dir(other.join("tenant/dir/new"))?;
    fs::remove_dir(other.join("tenant/dir"))?;
    mount.process().signal(SIGCONT)?;

    ensure!(files::errno(sync(mount.path())) == libc::EIO);
    cluster.dfsctl_ok(&["trash", "restore", "/tenant/sub%2Fpublished"])?;
    ensure!(fs::read(mount.join("sub%2Fpublished"))? == b"logged");
    cluster.finish([mount, other])
}

#[test]
fn lock_file_of_a_frozen_mount_is_never_taken_twice() -> Result<()> {
    let mut cluster = Cluster::builder().faults().start()?;
    let mount = cluster.mount()?;
    let other = cluster.mount()?;
    let dir = own_directory(&mount, "dir")?;
    let lock = File::create_new(dir.join("lock"))?;
    mount.process().signal(SIGSTOP)?;
    // The reservation is local unless a renewal has just reported it.
    let taken = File::create_new(other.join("dir/lock")).and_then(|theirs| {
        fs::remove_file(other.join("dir/lock"))?;
        files::close(theirs)
    });
    mount.process().signal(SIGCONT)?;
    let kept = files::close(lock);
    ensure!(taken.is_ok() != kept.is_ok(), "{taken:?}, {kept:?}");
    cluster.finish([mount, other])
}

#[test]
fn crash_during_a_batch_leaves_a_prefix() -> Result<()> {
    let mut cluster = Cluster::builder().faults().start()?;
    let mut mount = cluster.mount_with("write_behind")?;
    for (point, is_applied) in [
        ("commit-chunks-stored", false),
        ("commit-acknowledged", true),
    ] {
        mount.arm(point)?;
        let dir = own_directory(&mount, point)?;
        files::write(&dir.join("f"), b"logged")?;
        mount.await_crash(point)?;
        let content = fs::read(dir.join("f")).ok();
        ensure!(
            content.as_deref() == is_applied.then_some(b"logged"),
            "{point}: {content:?}"
        );
    }
    cluster.finish([mount])
}
