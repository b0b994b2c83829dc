//! Removed and replaced content can be restored until it is dropped from the trash.

use std::{
    fs,
    io::Write as _,
    os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown},
};

use anyhow::{Context, Result, ensure};
use dfs_tests::{
    Cluster, Output,
    files::{self, CHUNK},
    require, wait,
};
use dfs_types::units::format_utc;
use serde_json::{Value, json};

fn trash(cluster: &Cluster, code: i32, args: &[&str]) -> Result<Output> {
    let output = cluster.dfsctl(&[&["trash"], args].concat())?;
    ensure!(
        output.code == code,
        "trash {args:?}: want code {code}: {output:?}"
    );
    Ok(output)
}

/// Paths and reasons in the order of `trash list`.
fn listed(cluster: &Cluster, args: &[&str]) -> Result<Vec<(String, String)>> {
    let output = trash(cluster, 0, &[&["list", "--json"], args].concat())?;
    let entries: Vec<Value> =
        serde_json::from_str(&output.stdout).with_context(|| format!("{output:?}"))?;
    let text = |entry: &Value, key: &str| entry[key].as_str().unwrap_or_default().to_owned();
    Ok(entries
        .iter()
        .map(|entry| (text(entry, "path"), text(entry, "reason")))
        .collect())
}

fn reclaimable_bytes(cluster: &Cluster, what: &str) -> Result<u64> {
    let status = cluster.status()?;
    status["reclaimable"][what]["bytes"]
        .as_u64()
        .with_context(|| format!("{}", status["reclaimable"]))
}

/// Waits for an event of this kind and returns the newest.
fn event(cluster: &Cluster, kind: &str) -> Result<Value> {
    wait::until_some(&format!("a {kind} in the log"), || {
        let output = cluster.dfsctl(&["events", "--json", "--kind", kind]).ok()?;
        serde_json::from_str::<Vec<Value>>(&output.stdout)
            .ok()?
            .pop()
    })
}

#[test]
fn removed_and_replaced_files_are_restored() -> Result<()> {
    let mut cluster = Cluster::builder().faults().start()?;
    let mount = cluster.mount()?;
    fs::create_dir(mount.join("d"))?;
    let first = files::noise(1, CHUNK + 7);
    let second = files::noise(2, 3 * CHUNK);
    files::write(&mount.join("d/f"), &first)?;
    fs::set_permissions(mount.join("d/f"), fs::Permissions::from_mode(0o640))?;
    files::write(&mount.join("d/f"), &second)?;
    fs::remove_file(mount.join("d/f"))?;
    files::write(&mount.join("kept"), b"kept")?;
    let replaced = ("/d/f".to_owned(), "replaced".to_owned());
    let removed = ("/d/f".to_owned(), "removed".to_owned());
    ensure!(listed(&cluster, &[])? == [replaced.clone(), removed.clone()]);
    ensure!(
        listed(&cluster, &["--prefix", "/d"])?.len() == 2
            && listed(&cluster, &["--prefix", "/x"])?.is_empty()
    );
    ensure!(listed(&cluster, &["--since", "1h"])?.len() == 2);
    trash(&cluster, 2, &["list", "--since", "1h", "--until", "2h"])?;
    ensure!(reclaimable_bytes(&cluster, "trash")? == (4 * CHUNK + 7) as u64);

    // The trash is part of the replicated metadata, so it survives a restart.
    cluster.kill("meta-1")?;
    cluster.start("meta-1")?;
    cluster.wait_alive(3)?;
    let response: Value =
        serde_json::from_str(&trash(&cluster, 0, &["restore", "/d/f", "--json"])?.stdout)?;
    ensure!(
        response["restored"][0]["path"] == "/d/f" && response["skipped"] == json!([]),
        "{response}"
    );
    ensure!(fs::read(mount.join("d/f"))? == second);
    ensure!(fs::metadata(mount.join("d/f"))?.permissions().mode() & 0o7777 == 0o640);

    // Nothing is overwritten, and the error says what to do.
    let rejected = trash(&cluster, 4, &["restore", "/d/f"])?;
    ensure!(rejected.stderr.contains("--to"), "{rejected:?}");
    trash(&cluster, 0, &["restore", "/d/f", "--to", "/d/old"])?;
    ensure!(fs::read(mount.join("d/old"))? == first);
    let restored = event(&cluster, "trash-restored")?;
    ensure!(restored["fields"]["name"] == "/d/old", "{restored}");
    trash(&cluster, 3, &["restore", "/d/f"])?;
    ensure!(listed(&cluster, &[])?.is_empty() && reclaimable_bytes(&cluster, "trash")? == 0);
    cluster.finish([mount])
}

#[test]
fn removed_tree_is_restored_with_directories() -> Result<()> {
    require::root()?;
    let mut cluster = Cluster::builder().start()?;
    let mount = cluster.mount()?;
    fs::create_dir_all(mount.join("a/b/c"))?;
    for name in ["a/1", "a/b/2", "a/b/c/3", "a-other"] {
        files::write(&mount.join(name), name.as_bytes())?;
    }
    // The tests run as root, who restores the files of a user here.
    let user = 1007;
    for name in ["a/b/2", "a/b/c"] {
        chown(mount.join(name), Some(user), Some(user))?;
    }
    for (name, mode) in [("a", 0o1777), ("a/b", 0o700), ("a/b/c", 0o2750)] {
        fs::set_permissions(mount.join(name), fs::Permissions::from_mode(mode))?;
    }
    fs::remove_dir_all(mount.join("a"))?;
    fs::remove_file(mount.join("a-other"))?;
    let rejected = trash(&cluster, 3, &["restore", "/a/b/2"])?;
    ensure!(rejected.stderr.contains("--parents"), "{rejected:?}");
    let rejected = trash(&cluster, 3, &["restore", "/a"])?;
    ensure!(rejected.stderr.contains("--recursive"), "{rejected:?}");
    let path = mount.join("a");
    let path = path.to_str().context("a readable path")?;
    let rejected = trash(&cluster, 3, &["restore", path])?;
    ensure!(
        rejected.stderr.contains("/a is not in the trash"),
        "{rejected:?}"
    );
    trash(&cluster, 0, &["restore", "--recursive", "--yes", path])?;
    for name in ["a/1", "a/b/2", "a/b/c/3"] {
        ensure!(fs::read(mount.join(name))? == name.as_bytes(), "{name}");
    }
    for (name, uid, mode) in [("a", 0, 0o1777), ("a/b", 0, 0o700), ("a/b/c", user, 0o2750)] {
        let meta = fs::metadata(mount.join(name))?;
        ensure!(
            (meta.uid(), meta.mode() & 0o7777) == (uid, mode),
            "{name}: {meta:?}"
        );
    }
    ensure!(listed(&cluster, &[])? == [("/a-other".to_owned(), "removed".to_owned())]);

    // Many files are restored concurrently, so that the last ones do not expire before their turn.
    // The leader batches concurrent requests into one log entry.
    fs::create_dir(mount.join("many"))?;
    (0..300).try_for_each(|n| files::write(&mount.join(format!("many/{n}")), b"x"))?;
    fs::remove_dir_all(mount.join("many"))?;
    let last_log_index = || -> Result<u64> {
        let status = cluster.dfsctl(&["meta", "status", "--json"])?;
        let status: Value = serde_json::from_str(&status.stdout)?;
        status[0]["last_log_index"]
            .as_u64()
            .with_context(|| format!("{status}"))
    };
    let before = last_log_index()?;
    trash(&cluster, 0, &["restore", "--recursive", "--yes", "/many"])?;
    let entries = last_log_index()? - before;
    ensure!(entries < 300, "{entries} log entries for 300 files");
    ensure!(files::names(&mount.join("many"))?.len() == 300);
    cluster.finish([mount])
}

#[test]
fn undoing_an_expiry_restores_nothing_else() -> Result<()> {
    let mut cluster = Cluster::builder()
        .meta_flag("--session-lease", "6s")
        .start()?;
    let mount = cluster.mount()?;
    fs::create_dir_all(mount.join("scratch/old/run"))?;
    for name in ["old/run/input", "reused", "live"] {
        files::write(&mount.join("scratch").join(name), b"expired")?;
    }
    let run = mount.join("scratch/old/run");
    let mode = fs::metadata(&run)?.mode();
    cluster.dfsctl_ok(&["policy", "set", "/scratch", "--expire-after", "1s", "--yes"])?;
    wait::until("the files have expired", || {
        listed(&cluster, &["--reason", "expired"]).is_ok_and(|list| list.len() == 3)
    })?;
    cluster.dfsctl_ok(&["policy", "clear", "/scratch", "--expire-after"])?;
    fs::create_dir(mount.join("scratch/job"))?;
    for name in ["job/db", "job/db-journal", "reused", "live"] {
        files::write(&mount.join("scratch").join(name), b"new")?;
    }
    for name in ["job/db-journal", "reused"] {
        fs::remove_file(mount.join("scratch").join(name))?;
    }

    // Without a terminal, the command only shows what it would restore.
    let asked = trash(&cluster, 2, &["restore", "-r", "/scratch"])?;
    for text in [
        "3 files (1 expired, 2 removed)",
        "/scratch/job/db-journal",
        "--yes",
    ] {
        ensure!(asked.stderr.contains(text), "{text}: {asked:?}");
    }
    ensure!(listed(&cluster, &[])?.len() == 5);

    trash(
        &cluster,
        0,
        &["restore", "-r", "/scratch", "--reason", "expired", "--yes"],
    )?;
    ensure!(fs::read(run.join("input"))? == b"expired" && fs::metadata(&run)?.mode() == mode);
    ensure!(fs::read(mount.join("scratch/reused"))? == b"expired");
    ensure!(fs::read(mount.join("scratch/live"))? == b"new");
    ensure!(files::names(&mount.join("scratch/job"))? == ["db"]);
    cluster.finish([mount])
}

#[test]
fn entries_are_selected_by_reason_and_time() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mount = cluster.mount()?;
    files::write(&mount.join("f"), b"first")?;
    files::write(&mount.join("f"), b"second")?;
    fs::remove_file(mount.join("f"))?;
    let output = trash(&cluster, 0, &["list", "--json"])?;
    let entries: Value = serde_json::from_str(&output.stdout)?;
    let removed_ns = entries[1]["at_ns"].as_i64().context("a second entry")?;
    let removal = format!(
        "{}.{:09}",
        format_utc(removed_ns),
        removed_ns % 1_000_000_000
    );
    let selections: [(&[&str], &[&str]); 6] = [
        (&["--reason", "removed"], &["removed"]),
        (&["--reason", "replaced,salvaged"], &["replaced"]),
        (&["--since", &removal], &["removed"]),
        (&["--until", &removal], &["replaced"]),
        (&["--until", "1h"], &[]),
        (&["--since", &removal, "--reason", "replaced"], &[]),
    ];
    for (args, expected) in selections {
        let found = listed(&cluster, args)?;
        let reasons: Vec<&str> = found.iter().map(|(_, reason)| reason.as_str()).collect();
        ensure!(reasons == expected, "{args:?}: {found:?}");
    }
    trash(&cluster, 3, &["restore", "/f", "--reason", "expired"])?;
    trash(
        &cluster,
        3,
        &["restore", "-r", "/", "--until", "1h", "--yes"],
    )?;
    let id = entries[1]["id"].to_string();
    trash(&cluster, 2, &["restore", &id, "--reason", "expired"])?;
    trash(&cluster, 0, &["restore", "/f", "--until", &removal])?;
    ensure!(fs::read(mount.join("f"))? == b"first");
    cluster.finish([mount])
}

#[test]
fn failed_entry_does_not_block_restore_of_others() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mount = cluster.mount()?;
    fs::create_dir(mount.join("d"))?;
    // First a file, then a directory with the same name.
    files::write(&mount.join("d/a"), b"a")?;
    fs::remove_file(mount.join("d/a"))?;
    fs::create_dir(mount.join("d/a"))?;
    files::write(&mount.join("d/a/b"), b"b")?;
    files::write(&mount.join("d/c"), b"c")?;
    fs::remove_dir_all(mount.join("d"))?;
    let restored = trash(&cluster, 1, &["restore", "-r", "-p", "-y", "/d"])?;
    ensure!(
        restored.stdout.contains("2 files") && restored.stderr.contains("/d/a/b"),
        "{restored:?}"
    );
    ensure!(fs::read(mount.join("d/a"))? == b"a" && fs::read(mount.join("d/c"))? == b"c");
    cluster.finish([mount])
}

#[test]
fn restored_file_is_still_written_through_its_open_descriptor() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mount = cluster.mount()?;
    let mut file = fs::File::create(mount.join("f"))?;
    file.write_all(b"text")?;
    file.sync_all()?;
    fs::remove_file(mount.join("f"))?;
    trash(&cluster, 0, &["restore", "/f"])?;
    file.write_all(b" and more")?;
    files::close(file)?;
    ensure!(fs::read(mount.join("f")).is_ok_and(|seen| seen == b"text and more"));
    cluster.finish([mount])
}

#[test]
fn overwritten_content_is_found_by_each_name_of_its_file() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mount = cluster.mount()?;
    for dir in ["golden", "work"] {
        fs::create_dir(mount.join(dir))?;
    }
    files::write(&mount.join("golden/f"), b"golden")?;
    fs::hard_link(mount.join("golden/f"), mount.join("work/f"))?;
    files::write(&mount.join("work/f"), b"x")?;
    for name in ["/golden/f", "/work/f"] {
        let output = cluster.dfsctl(&["explain", "--json", name])?;
        let explained: Value =
            serde_json::from_str(&output.stdout).with_context(|| format!("{output:?}"))?;
        ensure!(
            explained["trash"]
                .as_array()
                .is_some_and(|entries| entries.len() == 1),
            "{name}: {explained}"
        );
    }
    trash(&cluster, 0, &["restore", "/work/f", "--to", "/back"])?;
    ensure!(fs::read(mount.join("back")).is_ok_and(|seen| seen == b"golden"));
    cluster.finish([mount])
}

#[test]
fn the_trash_is_emptied_on_demand_and_by_its_retention() -> Result<()> {
    let mut cluster = Cluster::builder().meta_flag("--gc-grace", "1s").start()?;
    let mount = cluster.mount()?;
    for name in ["x", "y", "z"] {
        files::write(&mount.join(name), &files::noise(1, CHUNK))?;
        fs::remove_file(mount.join(name))?;
    }
    let rejected = trash(&cluster, 2, &["empty", "/x"])?;
    ensure!(rejected.stderr.contains("1 file"), "{rejected:?}");
    let unset = trash(&cluster, 2, &["empty", "", "--yes"])?;
    ensure!(unset.stderr.contains("the path is empty"), "{unset:?}");
    let response: Value =
        serde_json::from_str(&trash(&cluster, 0, &["empty", "/x", "--yes", "--json"])?.stdout)?;
    ensure!(
        response == json!({ "files": 1, "bytes": CHUNK, "trees": 0 }),
        "{response}"
    );
    ensure!(listed(&cluster, &[])?.len() == 2);
    trash(&cluster, 0, &["empty", "--older-than", "1h", "--yes"])?;
    ensure!(
        listed(&cluster, &[])?.len() == 2,
        "no entry is older than an hour"
    );
    let emptied = event(&cluster, "trash-emptied")?;
    ensure!(
        emptied["fields"]["files"] == 1 && emptied["fields"]["bytes"] == CHUNK,
        "{emptied}"
    );
    trash(&cluster, 0, &["retention", "1s", "--yes"])?;
    let changed = event(&cluster, "setting-changed")?;
    ensure!(
        changed["fields"]["name"] == "trash-retention-ms" && changed["fields"]["to"] == "1000",
        "{changed}"
    );
    let is_empty = || listed(&cluster, &[]).is_ok_and(|list| list.is_empty());
    wait::until("the expired entries are dropped", is_empty)?;
    let is_free = || {
        let status = cluster.status().unwrap_or_default();
        let nodes = status["nodes"].as_array().cloned().unwrap_or_default();
        !nodes.is_empty() && nodes.iter().all(|node| node["chunk_count"] == 0)
    };
    wait::until("the space is freed", is_free)?;
    trash(&cluster, 0, &["retention", "0", "--yes"])?;
    files::write(&mount.join("gone"), b"gone")?;
    fs::remove_file(mount.join("gone"))?;
    ensure!(listed(&cluster, &[])?.is_empty());
    cluster.finish([mount])
}

#[test]
fn full_cluster_evicts_oldest_trash() -> Result<()> {
    let mut cluster = Cluster::builder()
        .storage_flag("--capacity", "64MiB")
        .storage_flag("--reserve", "0")
        .meta_flag("--gc-grace", "1s")
        .expect_log("space")
        .start()?;
    let mount = cluster.mount()?;
    for round in 0..6 {
        let content = files::noise(round, 6 * CHUNK);
        files::write(&mount.join("f"), &content).with_context(|| format!("turn {round}"))?;
        ensure!(fs::read(mount.join("f"))? == content);
        fs::remove_file(mount.join("f"))?;
    }
    let left = listed(&cluster, &[])?;
    ensure!(!left.is_empty() && left.len() < 6, "{left:?}");
    ensure!(event(&cluster, "trash-evicted")?["severity"] == "warning");
    trash(&cluster, 0, &["restore", "/f"])?;
    ensure!(
        fs::read(mount.join("f"))? == files::noise(5, 6 * CHUNK),
        "the newest entry is not evicted"
    );
    cluster.finish([mount])
}

#[test]
fn full_cluster_keeps_trash_under_a_policy() -> Result<()> {
    let mut cluster = Cluster::builder()
        .storage_flag("--capacity", "32MiB")
        .storage_flag("--reserve", "0")
        .expect_log("space")
        .start()?;
    let mount = cluster.mount()?;
    fs::create_dir(mount.join("archive"))?;
    cluster.dfsctl_ok(&[
        "policy",
        "set",
        "/archive",
        "--trash-retention",
        "30d",
        "--yes",
    ])?;
    let content = files::noise(1, 4 * CHUNK);
    files::write(&mount.join("archive/f"), &content)?;
    fs::remove_file(mount.join("archive/f"))?;
    let filled = files::write(&mount.join("large"), &files::noise(2, 6 * CHUNK));
    ensure!(files::errno(filled) == libc::ENOSPC);
    trash(&cluster, 0, &["restore", "/archive/f"])?;
    ensure!(fs::read(mount.join("archive/f"))? == content);
    cluster.finish([mount])
}

#[test]
fn file_is_not_restored_below_a_directory_that_another_user_has_replaced() -> Result<()> {
    require::root()?;
    let mut cluster = Cluster::builder().start()?;
    let mount = cluster.mount()?;
    for dir in ["taken", "linked", "given"] {
        fs::create_dir_all(mount.join(dir).join("sub"))?;
        chown(mount.join(dir), Some(1001), Some(1001))?;
        files::write(&mount.join(dir).join("sub/f"), b"secret")?;
        fs::remove_dir_all(mount.join(dir).join("sub"))?;
    }
    fs::remove_dir(mount.join("taken"))?;
    fs::create_dir(mount.join("taken"))?;
    chown(mount.join("taken"), Some(1002), Some(1002))?;
    fs::remove_dir(mount.join("linked"))?;
    std::os::unix::fs::symlink("taken", mount.join("linked"))?;
    // It has a new owner, but is the same directory.
    chown(mount.join("given"), Some(1002), Some(1002))?;

    for args in [
        &["trash", "restore", "--parents", "/taken/sub/f"][..],
        &["trash", "restore", "--parents", "/linked/sub/f"],
        &["trash", "restore", "-r", "/", "--yes"],
    ] {
        let refused = cluster.dfsctl(args)?;
        ensure!(
            refused.code != 0 && refused.stderr.contains("restore it elsewhere"),
            "{refused:?}"
        );
    }
    ensure!(fs::read_dir(mount.join("taken"))?.count() == 0);
    ensure!(fs::read(mount.join("given/sub/f"))? == b"secret");
    trash(&cluster, 0, &["restore", "/taken/sub/f", "--to", "/saved"])?;
    ensure!(fs::read(mount.join("saved"))? == b"secret");
    cluster.finish([mount])
}
