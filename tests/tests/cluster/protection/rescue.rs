//! Restore and rescue of the metadata with real data, killed at each of their steps. Repeating the
//! same command completes the work, no node starts on incomplete data, and every file is intact.

use std::{collections::BTreeMap, fs, path::Path, process::Stdio};

use anyhow::{Context, Result, ensure};
use dfs_tests::{Builder, Cluster, Mount, Output, bins, cluster, crash, files, process, wait};

/// The crash points of both commands, in order.
const STEPS: [&str; 4] = [
    "recovery-started",
    "recovery-snapshot-written",
    "recovery-voted",
    "recovery-purged",
];
/// Small chunks, so that a file has several.
const CHUNK: usize = 64 << 10;

fn builder() -> Builder {
    [
        ("--session-lease", "5s"),
        ("--orphan-grace", "10s"),
        ("--gc-grace", "1s"),
        ("--chunk-report-delay", "1s"),
        ("--chunk-size", "64K"),
    ]
    .into_iter()
    .fold(Cluster::builder().faults(), |builder, (flag, value)| {
        builder.meta_flag(flag, value)
    })
}

/// Writes files of one to four chunks. Returns their names and SHA-256 checksums.
fn store(mount: &Mount, first: u64, count: u64) -> Result<BTreeMap<String, String>> {
    let mut stored = BTreeMap::new();
    for number in first..first + count {
        let bytes = files::noise(number, 1000 + usize::try_from(number % 4)? * CHUNK);
        files::write(&mount.join(format!("f{number}")), &bytes)?;
        stored.insert(format!("f{number}"), files::sha256_of(&bytes));
    }
    Ok(stored)
}

/// Number of chunks of these files, as written by [`store`].
fn chunks(first: u64, count: u64) -> usize {
    (first..first + count)
        .map(|number| usize::try_from(1 + number % 4).expect("small"))
        .sum()
}

fn check(mount: &Mount, stored: &BTreeMap<String, String>) -> Result<()> {
    let found: Vec<String> = files::names(mount.path())?
        .into_iter()
        .map(|name| name.to_string_lossy().into_owned())
        .collect();
    ensure!(
        found == stored.keys().cloned().collect::<Vec<_>>(),
        "names: {found:?}"
    );
    for (name, sha256) in stored {
        let actual = fs::read(mount.join(name)).with_context(|| name.clone())?;
        ensure!(files::sha256_of(&actual) == *sha256, "{name} differs");
    }
    Ok(())
}

/// Runs `dfs-meta` until it dies at `point`.
fn run_until_crash_at(args: &[&str], point: &str) -> Result<()> {
    let mut program = process::command(&bins::path("dfs-meta")?);
    let output = program
        .args(args)
        .env(crash::VARIABLE, point)
        .stdin(Stdio::null())
        .output()?;
    crash::ensure_crashed_at(
        output.status,
        point,
        &String::from_utf8_lossy(&output.stderr),
    )
}

fn dfs_meta(args: &[&str]) -> Result<Output> {
    cluster::run(&bins::path("dfs-meta")?, args)
}

/// Checks that no node starts on an incomplete directory, and that the error names the command to
/// repeat.
fn ensure_start_fails(cluster: &mut Cluster, node: &str, verb: &str) -> Result<()> {
    cluster.start(node)?;
    let ended = cluster.node(node).wait_exit()?;
    let log = fs::read_to_string(cluster.log(node))?;
    let reason = format!("`dfs-meta {verb}` was interrupted");
    ensure!(!ended.success() && log.contains(&reason), "{ended}: {log}");
    Ok(())
}

#[test]
fn backup_holds_changed_and_deleted_data_until_it_is_released() -> Result<()> {
    const NAMES: [&str; 3] = ["patched", "rewritten", "deleted"];
    let mut cluster = builder()
        .meta_flag("--trash-retention", "0")
        .meta_flag("--gc-grace", "1s")
        .start()?;
    let mut mount = cluster.mount()?;
    let content = files::noise(1, 4096);
    for name in NAMES {
        files::write(&mount.join(name), &content)?;
    }
    cluster.wait_healthy()?;
    let backup = cluster.scratch()?.join("backup").display().to_string();
    cluster.dfsctl_ok(&["meta", "backup", &backup])?;
    let change_all = |mount: &Mount, cluster: &Cluster| {
        let script = "cd \"$1\" && dd if=/dev/zero of=patched bs=4k count=1 conv=notrunc && \
                      : >rewritten && rm deleted";
        files::sh(script, &[mount.path()])?;
        wait::until("only the backup holds the old data", || {
            let df = cluster.dfsctl_ok(&["df", "--json"]).unwrap_or_default();
            serde_json::from_str::<serde_json::Value>(&df)
                .is_ok_and(|df| df["backup_bytes"] == 9 * 4096)
        })
    };
    change_all(&mount, &cluster)?;

    mount.kill()?;
    cluster.kill("meta-1")?;
    let data = cluster.data_dir("meta-1");
    fs::remove_dir_all(&data)?;
    let restored = dfs_meta(&[
        "restore",
        "--from",
        &backup,
        "--data-dir",
        &data.display().to_string(),
        "--advertise",
        &cluster.meta_address(1),
        &cluster.credentials_option("meta-1"),
    ])?;
    ensure!(restored.code == 0, "{restored:?}");
    cluster.start("meta-1")?;
    cluster.wait_alive(3)?;
    mount.start_again()?;
    for name in NAMES {
        ensure!(fs::read(mount.join(name))? == content, "{name}");
    }

    // The restored cluster still has the hold.
    cluster.dfsctl_ok(&["meta", "restore-finish", "--yes"])?;
    change_all(&mount, &cluster)?;
    ensure!(cluster.dfsctl(&["meta", "release-backups"])?.code == 2);
    let released = cluster.dfsctl_ok(&["meta", "release-backups", "--yes"])?;
    ensure!(released.contains("released 12.0 KiB"), "{released}");
    wait::until("the held chunks are deleted", || {
        cluster
            .status()
            .is_ok_and(|status| status["reclaimable"]["backups"]["chunks"] == 0)
    })?;
    cluster.finish([mount])
}

#[test]
fn restore_survives_each_crash_point() -> Result<()> {
    let mut cluster = builder().start()?;
    let mut mount = cluster.mount()?;
    let before = store(&mount, 0, 12)?;
    let backup = cluster.scratch()?.join("backup").display().to_string();
    cluster.dfsctl_ok(&["meta", "backup", &backup])?;
    store(&mount, 100, 6)?;
    cluster.wait_healthy()?;
    mount.kill()?;
    cluster.kill("meta-1")?;
    let data = cluster.data_dir("meta-1");
    fs::remove_dir_all(&data)?;

    let data = data.display().to_string();
    let address = cluster.meta_address(1);
    let args = [
        "restore",
        "--from",
        &backup,
        "--data-dir",
        &data,
        "--advertise",
        &address,
        &cluster.credentials_option("meta-1"),
    ];
    for step in STEPS {
        run_until_crash_at(&args, step)?;
        ensure_start_fails(&mut cluster, "meta-1", "restore")?;
    }
    let done = dfs_meta(&args)?;
    ensure!(
        done.code == 0
            && done
                .stdout
                .contains("lost: all namespace changes since then"),
        "{done:?}"
    );

    cluster.start("meta-1")?;
    cluster.wait_alive(3)?;
    mount.start_again()?;
    check(&mount, &before)?;
    cluster.wait_healthy()?;
    ensure!(
        cluster.count_replicas()? == 3 * (chunks(0, 12) + chunks(100, 6)),
        "chunks written after the backup are kept"
    );
    cluster.dfsctl_ok(&["fsck", "--verify"])?;
    // The data written after the backup is not needed, so it is deleted.
    let orphan_summary = format!("{} orphan replicas", 3 * chunks(100, 6));
    wait::until("the chunk reports list the orphans", || {
        let response = cluster.dfsctl_ok(&["meta", "restore-finish", "--dry-run"]);
        response.is_ok_and(|response| {
            response.contains(&orphan_summary) && response.contains("nothing was changed")
        })
    })?;
    let response = cluster.dfsctl_ok(&["meta", "restore-finish", "--yes"])?;
    ensure!(response.contains(&orphan_summary), "{response}");
    wait::until("the orphan replicas are deleted", || {
        cluster
            .count_replicas()
            .is_ok_and(|count| count == 3 * chunks(0, 12))
    })?;
    check(&mount, &before)?;
    cluster.finish([mount])
}

#[test]
fn rescue_after_quorum_loss_survives_each_crash_point() -> Result<()> {
    let mut cluster = builder().metas(3).start()?;
    let mut mount = cluster.mount()?;
    let stored = store(&mount, 0, 12)?;
    cluster.wait_healthy()?;
    wait::until("all members have the complete log", || {
        let members = cluster
            .status()
            .map(|status| status["meta"]["members"].clone())
            .unwrap_or_default();
        let members = members.as_array().cloned().unwrap_or_default();
        members.len() == 3 && members.iter().all(|member| member["lag"] == 0)
    })?;
    mount.kill()?;
    for i in 1..=3 {
        cluster.kill(&format!("meta-{i}"))?;
    }
    for lost in ["meta-1", "meta-3"] {
        fs::remove_dir_all(cluster.data_dir(lost))?;
    }
    let data = cluster.data_dir("meta-2");
    let index = check_rescue_preview(&data)?;

    let data = data.display().to_string();
    let args = ["rescue", "--data-dir", &data, "--confirm", &index];
    for step in STEPS {
        run_until_crash_at(&args, step)?;
        ensure_start_fails(&mut cluster, "meta-2", "rescue")?;
    }
    let done = dfs_meta(&args)?;
    ensure!(
        done.code == 0 && done.stdout.contains("meta-2 is now the only metadata node"),
        "{done:?}"
    );

    cluster.start("meta-2")?;
    cluster.forget_meta(1);
    cluster.forget_meta(3);
    cluster.wait_alive(3)?;
    mount.start_again()?;
    check(&mount, &stored)?;
    // The cluster grows to three nodes again, and then the rescued one may fail.
    for i in [4, 5] {
        let address = cluster.join_meta(i)?;
        cluster.dfsctl_ok(&["meta", "add", &format!("meta-{i}"), &address])?;
        cluster.use_meta(&address);
    }
    // This mount knows the addresses of the new nodes.
    let other = cluster.mount()?;
    cluster.kill("meta-2")?;
    cluster.wait_alive(3)?;
    check(&other, &stored)?;
    cluster.start("meta-2")?;
    cluster.wait_healthy()?;
    check(&mount, &stored)?;
    cluster.dfsctl_ok(&["fsck", "--verify"])?;
    cluster.finish([mount, other])
}

/// Checks that a rescue first reports the lost nodes, the end of the log, and what may be lost.
/// Returns the index to confirm.
fn check_rescue_preview(data: &Path) -> Result<String> {
    let data = data.display().to_string();
    let response = dfs_meta(&["rescue", "--data-dir", &data])?;
    ensure!(response.code != 0, "{response:?}");
    for fragment in [
        "metadata node meta-2 of cluster",
        "other metadata nodes: meta-1, meta-3",
        "its log ends with entry",
        "are known to be committed",
        "files and directories",
        "what may be lost: all changes that the other nodes committed after entry",
        "If another node can be brought back with its data, do that instead",
    ] {
        ensure!(
            response.stdout.contains(fragment),
            "{fragment:?} is not in {}",
            response.stdout
        );
    }
    let index = response
        .stderr
        .trim()
        .rsplit("--confirm ")
        .next()
        .and_then(|rest| rest.split(' ').next());
    let index = index.context("the index")?.to_owned();
    ensure!(
        response.stdout.contains(&format!("after entry {index}")),
        "{index}: {}",
        response.stdout
    );
    let wrong = dfs_meta(&["rescue", "--data-dir", &data, "--confirm", "1"])?;
    ensure!(
        wrong.code != 0 && wrong.stderr.contains("nothing was changed"),
        "{wrong:?}"
    );
    Ok(index)
}
