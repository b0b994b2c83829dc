//! Names and attributes that mounts and their kernels cache under leases, and their recall by
//! changes through other mounts. No test waits for a change to become visible.

use std::{
    fs,
    io::{BufRead as _, BufReader, Write as _},
    os::unix::fs::{MetadataExt as _, PermissionsExt as _},
    path::Path,
    process::{Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use dfs_tests::{
    Cluster, Mount, cluster, files,
    network::{self, Direction},
    require, wait,
};
use serde_json::Value;

use crate::monitoring::metrics::{MetricsPage, start_with_metrics};

/// The status that a mount reports.
fn report(mount: &Mount) -> Result<Value> {
    let output = cluster::dfsctl(&[
        "mount",
        "status",
        "--json",
        &mount.path().display().to_string(),
    ])?;
    let all: Value = serde_json::from_str(&output.stdout).with_context(|| format!("{output:?}"))?;
    Ok(all[0]["report"].clone())
}

pub(crate) fn is_idle(mount: &Mount) -> bool {
    report(mount).is_ok_and(|report| report["cache"] == "idle")
}

fn is_leased(mount: &Mount) -> bool {
    report(mount).is_ok_and(|report| report["cache"] == "leased")
}

pub(crate) fn wait_leased(mount: &Mount) -> Result<()> {
    wait::within("the mount has a term", wait::SEEN_WITHIN, || {
        // Any operation makes an idle mount begin a new term.
        is_leased(mount) || (is_idle(mount) && mount.path().exists() && is_leased(mount))
    })
}

/// Number of requests that `work` causes.
fn count_requests(mount: &Mount, work: impl FnOnce() -> Result<()>) -> Result<u64> {
    let count = || report(mount)?["requests"].as_u64().context("requests");
    let before = count()?;
    work()?;
    Ok(count()? - before)
}

/// All attributes of a tree. (`ls -l` also requests extended attributes, which the kernel does not
/// cache.)
fn list(dir: &Path) -> Result<String> {
    files::sh("find \"$1\" -printf '%p %s %m %n %i %T@\\n' | sort", &[dir])
}

/// Two mounts that have a term, so that they may cache.
fn start_two_leased_mounts(cluster: &mut Cluster) -> Result<(Mount, Mount)> {
    let one = cluster.mount()?;
    let other = cluster.mount()?;
    wait_leased(&one)?;
    wait_leased(&other)?;
    Ok((one, other))
}

#[test]
fn cached_tree_is_read_without_metadata_requests() -> Result<()> {
    let (mut cluster, addresses) = start_with_metrics(Cluster::builder())?;
    let (one, other) = start_two_leased_mounts(&mut cluster)?;
    for dir in 0..5 {
        fs::create_dir(one.join(format!("d{dir}")))?;
        for file in 0..20 {
            files::write(&one.join(format!("d{dir}/f{file}")), b"x")?;
        }
    }
    let reads = || -> Result<f64> {
        let page = MetricsPage::fetch(&addresses["meta-1"])?;
        let methods = ["Lookup", "GetAttr", "ReadDir", "GetLayout"];
        let counts = methods.map(|method| page.sum("dfs_rpc_requests_total", method));
        Ok(counts.iter().sum())
    };
    let read_all = || {
        files::sh(
            "cat \"$1\"/*/* && ! test -e \"$1\"/d0/missing",
            &[other.path()],
        )
    };
    wait_leased(&other)?;
    let first = list(other.path())?;
    read_all()?;
    let before = reads()?;
    ensure!(list(other.path())? == first);
    ensure!(read_all()?.len() == 100);
    ensure!(reads()? == before, "{} requests", reads()? - before);
    cluster.finish([one, other])
}

#[test]
fn file_creation_takes_five_requests() -> Result<()> {
    const FILES: u64 = 50;
    let mut cluster = Cluster::builder().start()?;
    let mount = cluster.mount()?;
    let request_count = count_requests(&mount, || {
        (0..FILES).try_for_each(|file| {
            Ok(files::close(fs::File::create(
                mount.join(format!("f{file}")),
            )?)?)
        })
    })?;
    // GETATTR of the directory, LOOKUP, CREATE, FLUSH and RELEASE. On a busy machine, the kernel
    // may send another GETATTR for the new file.
    ensure!(request_count < FILES * 11 / 2, "{request_count} requests");
    cluster.finish([mount])
}

#[test]
fn remote_change_invalidates_cache() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let (one, other) = start_two_leased_mounts(&mut cluster)?;
    fs::create_dir(one.join("d"))?;
    for name in ["mode", "size", "gone", "from", "linked"] {
        files::write(&one.join("d").join(name), b"x")?;
    }
    let check_visible = |what: &str, condition: &dyn Fn(&Path) -> bool| {
        ensure!(condition(&other.join("d")), "{what}");
        // The mount that made the change must see it too.
        ensure!(condition(&one.join("d")), "{what} on the mount itself");
        Ok::<_, anyhow::Error>(())
    };
    check_visible("five files are listed", &|d| {
        files::names(d).is_ok_and(|names| names.len() == 5)
    })?;
    list(other.path())?;

    fs::set_permissions(one.join("d/mode"), fs::Permissions::from_mode(0o600))?;
    check_visible("the mode change is visible", &|d| {
        fs::metadata(d.join("mode")).is_ok_and(|meta| meta.mode() & 0o777 == 0o600)
    })?;
    files::write(&one.join("d/size"), b"longer")?;
    check_visible("the size change is visible", &|d| {
        fs::metadata(d.join("size")).is_ok_and(|meta| meta.len() == 6)
    })?;
    fs::remove_file(one.join("d/gone"))?;
    check_visible("the unlink is visible", &|d| !d.join("gone").exists())?;
    fs::rename(one.join("d/from"), one.join("d/to"))?;
    check_visible("the rename is visible", &|d| {
        !d.join("from").exists() && d.join("to").exists()
    })?;
    fs::hard_link(one.join("d/linked"), one.join("d/second"))?;
    check_visible("the link count increases", &|d| {
        fs::metadata(d.join("linked")).is_ok_and(|meta| meta.nlink() == 2)
    })?;
    fs::remove_file(one.join("d/linked"))?;
    check_visible("the link count decreases", &|d| {
        fs::metadata(d.join("second")).is_ok_and(|meta| meta.nlink() == 1)
    })?;
    fs::create_dir(one.join("d/sub"))?;
    check_visible("the new subdirectory is visible", &|d| {
        fs::metadata(d).is_ok_and(|meta| meta.nlink() == 3)
    })?;
    fs::rename(one.join("d/sub"), one.join("sub"))?;
    check_visible("the subdirectory is gone", &|d| {
        fs::metadata(d).is_ok_and(|meta| meta.nlink() == 2)
    })?;
    // "mode", "size", "to" and "second" are left.
    check_visible("the listing is up to date", &|d| {
        files::names(d).is_ok_and(|names| names.len() == 4)
    })?;
    cluster.finish([one, other])
}

#[test]
fn remote_change_invalidates_cached_listing() -> Result<()> {
    require::programs(&["python3"])?;
    let mut cluster = Cluster::builder().start()?;
    let (one, other) = start_two_leased_mounts(&mut cluster)?;
    let mut names = Vec::new();
    for round in 0..20 {
        // Only the listing is requested, neither the attributes of the directory nor those of its
        // entries.
        let name = format!("f{round:02}");
        let writer = if round % 2 == 0 { &one } else { &other };
        files::write(&writer.join(&name), b"x")?;
        names.push(std::ffi::OsString::from(name));
        for mount in [&one, &other] {
            ensure!(files::names(mount.path())? == names);
        }
    }
    // An open directory shows the current entries when it is rewound, as by os.listdir() with a
    // descriptor.
    let script = "import os, sys\nfd = os.open(sys.argv[1], os.O_RDONLY)\n\
                  for line in sys.stdin: print(len(os.listdir(fd)), flush=True)";
    let mut python = Command::new("python3");
    python.args(["-c", script]).arg(other.path());
    let mut child = python
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?;
    let mut child_stdin = child.stdin.take().context("piped")?;
    let mut child_lines = BufReader::new(child.stdout.take().context("piped")?).lines();
    let mut count = || {
        child_stdin.write_all(b"\n").ok()?;
        child_lines.next()?.ok()
    };
    ensure!(count().as_deref() == Some("20"));
    files::write(&one.join("more"), b"x")?;
    ensure!(count().as_deref() == Some("21"));
    drop(child_stdin);
    ensure!(child.wait()?.success());
    cluster.finish([one, other])
}

#[test]
fn cached_listing_keeps_position_after_remote_change() -> Result<()> {
    // With such long names, one getdents(2) call returns about a hundred entries.
    const ENTRIES: usize = 600;
    let mut cluster = Cluster::builder().start()?;
    let (one, other) = start_two_leased_mounts(&mut cluster)?;
    let dir = one.join("d");
    fs::create_dir(&dir)?;
    (0..ENTRIES).try_for_each(|i| fs::create_dir(dir.join(format!("{i:0250}"))))?;
    ensure!(files::names(&dir)?.len() == ENTRIES);
    let new = dir.join("new");
    ensure!(!new.exists());
    let mut listing = fs::read_dir(&dir)?;
    let remove = |entry: std::io::Result<fs::DirEntry>| match entry?.path() {
        path if path == new => Ok(()),
        path => fs::remove_dir(path),
    };
    listing.by_ref().take(ENTRIES / 3).try_for_each(remove)?;
    fs::create_dir(other.join("d/new"))?;
    ensure!(new.exists());
    listing.try_for_each(remove)?;
    let left = files::names(&dir)?;
    ensure!(left == ["new"], "{} entries are left", left.len());
    cluster.finish([one, other])
}

#[test]
fn absent_name_is_recalled_when_it_is_created() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let (one, other) = start_two_leased_mounts(&mut cluster)?;
    ensure!(!other.join("later").exists());
    files::write(&one.join("later"), b"x")?;
    ensure!(other.join("later").exists());
    // A mount sees its own changes immediately.
    ensure!(!other.join("mine").exists());
    files::write(&other.join("mine"), b"x")?;
    ensure!(other.join("mine").exists());
    cluster.finish([one, other])
}

#[test]
fn local_changes_are_visible_immediately() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mount = cluster.mount()?;
    wait_leased(&mount)?;
    let path = mount.join("f");
    files::write(&path, b"x")?;
    let first = fs::metadata(&path)?;
    files::write(&path, b"xy")?;
    let second = fs::metadata(&path)?;
    ensure!((first.len(), second.len()) == (1, 2));
    let mtime_of = |meta: &fs::Metadata| (meta.mtime(), meta.mtime_nsec());
    ensure!(mtime_of(&first) < mtime_of(&second), "{first:?} {second:?}");
    // The times come from the cluster, even on the mount that wrote the file.
    let stat = cluster.dfsctl_ok(&["stat", "/f", "--json"])?;
    let stat: Value = serde_json::from_str(&stat)?;
    let mtime_ns = second.mtime() * 1_000_000_000 + second.mtime_nsec();
    ensure!(
        stat["mtime_ns"].as_i64() == Some(mtime_ns),
        "{stat} {mtime_ns}"
    );
    fs::hard_link(&path, mount.join("g"))?;
    ensure!(fs::metadata(&path)?.nlink() == 2);
    fs::rename(mount.join("g"), mount.join("h"))?;
    ensure!(!mount.join("g").exists() && mount.join("h").exists());
    fs::remove_file(mount.join("h"))?;
    ensure!(!mount.join("h").exists() && fs::metadata(&path)?.nlink() == 1);
    ensure!(files::names(mount.path())? == ["f"]);
    cluster.finish([mount])
}

#[test]
fn no_stale_data_while_cluster_is_down() -> Result<()> {
    require::root()?;
    let mut cluster = Cluster::builder().faults().start()?;
    let mut mount = cluster.mount_with("timeout=8s")?;
    files::write(&mount.join("f"), b"x")?;
    mount.remount()?;
    wait_leased(&mount)?;
    ensure!(fs::metadata(mount.join("f"))?.len() == 1);
    cluster.node("meta-1").signal(libc::SIGSTOP)?;
    wait::within("the term ends", wait::SEEN_WITHIN, || !is_leased(&mount))?;
    let kept = fs::metadata(mount.join("f"));
    ensure!(
        files::errno(kept) == libc::EIO,
        "possibly stale attributes were returned"
    );
    let report = thread::scope(|scope| {
        let reporting = scope.spawn(|| report(&mount));
        // A report takes seconds without a cluster, and an unused mount would be idle by then.
        // Unlike a lookup, this call does not wait for the cluster.
        while !reporting.is_finished() {
            ensure!(mount.path().exists());
            thread::sleep(Duration::from_millis(100));
        }
        reporting.join().expect("does not panic")
    })?;
    ensure!(report["cache"]["lost"]["since_ms"].is_number(), "{report}");
    cluster.node("meta-1").signal(libc::SIGCONT)?;
    wait_leased(&mount)?;
    ensure!(fs::metadata(mount.join("f"))?.len() == 1);
    cluster.finish([mount])
}

#[test]
fn partitioned_mount_drops_its_cache() -> Result<()> {
    let mut cluster = Cluster::builder()
        .network_namespaces_for_mounts(2)
        .faults()
        .start()?;
    let one = cluster.mount_with("timeout=8s")?;
    let other = cluster.mount_with("timeout=8s")?;
    wait_leased(&one)?;
    wait_leased(&other)?;
    files::write(&one.join("f"), b"x")?;
    ensure!(other.join("f").exists());
    let hosts: Vec<String> = cluster.nodes().map(|node| node.name().to_owned()).collect();
    let hosts: Vec<&str> = hosts.iter().map(String::as_str).collect();
    cluster
        .network()?
        .cut(&network::cut_links("mnt-2", &hosts, Direction::Both))?;
    files::write(&one.join("f"), b"longer")?;
    ensure!(
        files::errno(fs::metadata(other.join("f"))) == libc::EIO,
        "possibly stale attributes were returned"
    );
    cluster.network()?.heal()?;
    wait_leased(&other)?;
    ensure!(
        fs::metadata(other.join("f"))?.len() == 6,
        "after reconnecting, the mount shows the current state"
    );
    cluster.finish([one, other])
}

#[test]
fn failover_only_invalidates_the_cache() -> Result<()> {
    let mut cluster = Cluster::builder().metas(3).faults().start()?;
    let (one, other) = start_two_leased_mounts(&mut cluster)?;
    files::write(&one.join("f"), b"x")?;
    ensure!(other.join("f").exists());
    let leader = cluster.leader()?;
    cluster.kill(&leader)?;
    files::write(&one.join("f"), b"longer")?;
    ensure!(fs::metadata(other.join("f"))?.len() == 6);
    wait_leased(&other)?;
    cluster.start(&leader)?;
    cluster.finish([one, other])
}

#[test]
fn frozen_mount_delays_a_writer_once_and_serves_nothing_stale() -> Result<()> {
    let mut cluster = Cluster::builder().faults().start()?;
    let (writer, frozen) = start_two_leased_mounts(&mut cluster)?;
    files::write(&writer.join("f"), b"x")?;
    ensure!(files::names(frozen.path())? == ["f"] && fs::metadata(frozen.join("f"))?.len() == 1);
    let pid = report(&frozen)?["pid"].to_string();
    files::run("kill", &["-STOP", &pid])?;
    let change = || -> Result<_> {
        fs::rename(writer.join("f"), writer.join("g"))?;
        let delayed = total_delay_ms(&cluster)?;
        let started = Instant::now();
        (0..10).try_for_each(|dir| fs::create_dir(writer.join(format!("d{dir}"))))?;
        Ok((delayed, total_delay_ms(&cluster)?, started.elapsed()))
    };
    let outcome = change();
    files::run("kill", &["-CONT", &pid])?;
    ensure!(!frozen.join("f").exists() && frozen.join("g").exists());
    let (first, total, elapsed) = outcome?;
    ensure!(
        first > 0 && total == first,
        "delayed by {first} ms, then by {total} ms in {elapsed:?}"
    );
    cluster.finish([writer, frozen])
}

/// The time for which changes have waited for all clients together.
fn total_delay_ms(cluster: &Cluster) -> Result<u64> {
    let listing: Value = serde_json::from_str(&cluster.dfsctl_ok(&["clients", "--json"])?)?;
    let clients = listing.as_array().context("no clients")?.iter();
    Ok(clients
        .filter_map(|client| client["delay_ms"].as_u64())
        .sum())
}

#[test]
fn dentry_that_a_mount_has_moved_is_recalled_under_its_new_name() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let (one, other) = start_two_leased_mounts(&mut cluster)?;
    for round in 0..5 {
        let from = format!("from{round}");
        let to = format!("to{round}");
        fs::create_dir(one.join(&from))?;
        fs::create_dir(other.join(&to))?;
        files::write(&one.join(&from).join("f"), b"x")?;
        fs::rename(one.join(&from).join("f"), one.join(&to).join("g"))?;
        fs::rename(other.join(&to).join("g"), other.join(&to).join("h"))?;
        ensure!(!one.join(&to).join("g").exists(), "round {round}");
    }
    cluster.finish([one, other])
}

#[test]
fn short_and_zero_attribute_timeouts_are_honored() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mount = cluster.mount_with("attr_timeout=none")?;
    files::write(&mount.join("f"), b"x")?;
    ensure!(report(&mount)?["cache"] == "brief");
    let request_count = count_requests(&mount, || {
        (0..20)
            .try_for_each(|_| fs::metadata(mount.join("f")).map(drop))
            .map_err(Into::into)
    })?;
    ensure!(
        request_count >= 20,
        "{request_count} requests: something was cached"
    );
    cluster.finish([mount])
}

/// Makes the commit of a new file fail, which changes a name behind the back of the kernel.
fn fail_commit(mount: &Mount, other: &Mount, name: &str) -> Result<()> {
    let file = fs::File::create_new(mount.join(name))?;
    files::write(&other.join("winner"), b"x")?;
    fs::rename(other.join("winner"), other.join(name))?;
    ensure!(files::errno(files::close(file)) == libc::EEXIST);
    Ok(())
}

#[test]
fn submount_survives_failed_commits_and_lookups() -> Result<()> {
    require::root()?;
    let mut cluster = Cluster::builder().faults().start()?;
    let mount = cluster.mount_with("timeout=8s,visibility=commit")?;
    let other = cluster.mount()?;
    wait_leased(&mount)?;
    let inner = mount.join("inner");
    fs::create_dir(&inner)?;
    let place = inner.to_str().context("text")?;
    files::run("mount", &["-t", "tmpfs", "tmpfs", place])?;
    let mut check_submount = || -> Result<()> {
        files::write(&inner.join("kept"), b"in memory")?;
        for round in 0..3 {
            fail_commit(&mount, &other, &format!("left{round}"))?;
            ensure!(
                fs::read(inner.join("kept"))? == b"in memory",
                "round {round}"
            );
        }
        // The inner mount must also survive a failed lookup. The kernel revalidates the dentry when
        // it expires.
        cluster.node("meta-1").signal(libc::SIGSTOP)?;
        let lookup_fails = || fs::metadata(inner.join("kept")).is_err();
        let lookup_failed = wait::until("a lookup fails", lookup_fails);
        cluster.node("meta-1").signal(libc::SIGCONT)?;
        lookup_failed?;
        wait::until("the inner mount is readable again", || {
            fs::read(inner.join("kept")).is_ok_and(|kept| kept == b"in memory")
        })
    };
    let check_result = check_submount();
    // This fails if the inner mount has disappeared.
    let unmounted = files::run("umount", &[place]);
    check_result?;
    unmounted?;
    ensure!(
        files::names(&inner)?.is_empty(),
        "no file was written to the covered directory"
    );
    cluster.finish([mount, other])
}

#[test]
fn submount_in_other_namespace_survives_invalidation() -> Result<()> {
    require::root()?;
    let mut cluster = Cluster::builder()
        .expect_log("cannot commit a file")
        .start()?;
    let mount = cluster.mount_with("visibility=commit")?;
    let other = cluster.mount()?;
    wait_leased(&mount)?;
    let inner = mount.join("inner");
    fs::create_dir(&inner)?;
    let script = "mount -t tmpfs tmpfs \"$1\" && echo here > \"$1\"/kept && echo up && read -r _ && cat \"$1\"/kept";
    let mut container = Command::new("unshare")
        .args([
            "--mount",
            "--propagation",
            "private",
            "sh",
            "-c",
            script,
            "sh",
        ])
        .arg(&inner)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?;
    let mut output_text = BufReader::new(container.stdout.take().context("piped")?);
    let mut line = String::new();
    output_text.read_line(&mut line)?;
    ensure!(line == "up\n", "{line}");
    fail_commit(&mount, &other, "left")?;
    // The recall expires the dentry of the mount point, although nothing changes.
    files::write(&other.join("inner/covered"), b"x")?;
    ensure!(files::errno(fs::remove_dir(other.join("inner"))) == libc::ENOTEMPTY);
    container
        .stdin
        .take()
        .context("piped")?
        .write_all(b"go on\n")?;
    line.clear();
    output_text.read_line(&mut line)?;
    container.wait()?;
    ensure!(line == "here\n", "{line}");
    cluster.finish([mount, other])
}
