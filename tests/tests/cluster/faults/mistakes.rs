//! Mistakes of operators: old disk images, missing disks and rehearsed restores. None of them may
//! lose data, and undoing the mistake is enough to recover.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Result, ensure};
use dfs_tests::{Builder, Cluster, Mount, bins, cluster, files, wait};
use serde_json::Value;

const STORAGE_NODES: [&str; 3] = ["storage-1", "storage-2", "storage-3"];

fn builder() -> Builder {
    Cluster::builder()
        .faults()
        .meta_flag("--chunk-report-delay", "100ms")
}

fn content(name: &str) -> Vec<u8> {
    files::noise(name.bytes().map(u64::from).sum(), 100_000)
}

fn store(cluster: &mut Cluster, name: &str) -> Result<()> {
    let mut mount = cluster.mount()?;
    files::write(&mount.join(name), &content(name))?;
    cluster.wait_healthy()?;
    mount.stop()
}

fn check(mount: &Mount, name: &str) -> Result<()> {
    ensure!(
        fs::read(mount.join(name))? == content(name),
        "{name} differs"
    );
    Ok(())
}

/// Copies the data directory of the stopped node `name`.
fn take_image(cluster: &Cluster, name: &str) -> Result<PathBuf> {
    let image = cluster.scratch()?.join(format!("{name}.image"));
    files::sh("cp -a \"$1\" \"$2\"", &[&cluster.data_dir(name), &image])?;
    Ok(image)
}

/// Exchanges the data directory of the stopped node `name` with `other`.
fn swap_disk(cluster: &Cluster, name: &str, other: &Path) -> Result<()> {
    let aside = cluster.scratch()?.join("aside");
    fs::rename(cluster.data_dir(name), &aside)?;
    fs::rename(other, cluster.data_dir(name))?;
    Ok(fs::rename(&aside, other)?)
}

fn safe_mode(cluster: &Cluster) -> Result<Value> {
    let output = cluster.dfsctl_ok(&["safe-mode", "status", "--json"])?;
    Ok(serde_json::from_str(&output)?)
}

/// Returns a cluster whose only metadata node runs from an image that has the file `old` but lacks
/// the file `new`, and the path of its current data.
fn cluster_on_old_image() -> Result<(Cluster, PathBuf)> {
    let mut cluster = builder()
        .expect_log("has seen newer metadata")
        .expect_log("lacks changes that this node has seen")
        .start()?;
    store(&mut cluster, "old")?;
    cluster.stop("meta-1")?;
    let image = take_image(&cluster, "meta-1")?;
    let positions = |cluster: &Cluster| {
        STORAGE_NODES.map(|name| {
            let text = fs::read_to_string(cluster.data_dir(name).join("TIMELINE"));
            let text = text.unwrap_or_default();
            text.split(' ').nth(1).map(str::to_owned)
        })
    };
    let first_proposer = positions(&cluster);
    cluster.start("meta-1")?;
    store(&mut cluster, "new")?;
    wait::until("the storage nodes have saved a later position", || {
        let now = positions(&cluster);
        now.iter().all(|proposer| *proposer == now[0]) && !first_proposer.contains(&now[0])
    })?;
    for name in STORAGE_NODES.into_iter().chain(["meta-1"]) {
        cluster.kill(name)?;
    }
    swap_disk(&cluster, "meta-1", &image)?;
    cluster.start("meta-1")?;
    let early = cluster.dfsctl(&["--deadline", "5s", "mkdir", "/early"])?;
    ensure!(
        early.code != 0 && early.stderr.contains("confirmed that it is current"),
        "{early:?}"
    );
    for name in STORAGE_NODES {
        cluster.start(name)?;
    }
    cluster.wait_for_check("SAFE_MODE", "cluster")?;
    Ok((cluster, image))
}

#[test]
fn old_metadata_image_enters_safe_mode_and_loses_nothing() -> Result<()> {
    let (mut cluster, current) = cluster_on_old_image()?;
    let mut mount = cluster.mount()?;
    check(&mount, "old")?;
    ensure!(files::errno(fs::create_dir(mount.join("dir"))) == libc::EROFS);
    ensure!(files::errno(fs::remove_file(mount.join("old"))) == libc::EROFS);
    ensure!(files::errno(files::write(&mount.join("file"), b"x")) == libc::EROFS);
    mount.stop()?;
    let leave = cluster.dfsctl(&["safe-mode", "leave"])?;
    ensure!(
        leave.code != 0 && leave.stderr.contains("both ways out"),
        "{leave:?}"
    );
    let status = cluster.dfsctl_ok(&["safe-mode", "status"])?;
    ensure!(
        status.contains("has seen log entry") && status.contains("--accept-loss"),
        "{status}"
    );

    cluster.stop("meta-1")?;
    swap_disk(&cluster, "meta-1", &current)?;
    cluster.start("meta-1")?;
    cluster.wait_healthy()?;
    ensure!(safe_mode(&cluster)?["safe_mode"].is_null());
    let mount = cluster.mount()?;
    check(&mount, "old")?;
    check(&mount, "new")?;
    cluster.finish([mount])
}

#[test]
fn accepting_the_loss_resumes_writes_and_keeps_the_orphans() -> Result<()> {
    let (mut cluster, _) = cluster_on_old_image()?;
    let replicas = cluster.count_replicas()?;
    cluster.dfsctl_ok(&["safe-mode", "leave", "--accept-loss"])?;
    store(&mut cluster, "later")?;
    let status = safe_mode(&cluster)?;
    ensure!(
        status["safe_mode"].is_null() && status["restore_unfinished"] == true,
        "{status}"
    );
    ensure!(cluster.count_replicas()? == replicas + STORAGE_NODES.len());

    // The decision survives a restart of everything.
    for name in STORAGE_NODES.into_iter().chain(["meta-1"]) {
        cluster.stop(name)?;
    }
    cluster.start_all()?;
    let mount = cluster.mount()?;
    check(&mount, "later")?;
    fs::create_dir(mount.join("dir"))?;
    cluster.finish([mount])
}

#[test]
fn first_node_on_an_image_from_before_the_growth_stops_itself() -> Result<()> {
    let mut cluster = builder()
        .expect_log("metadata history")
        .expect_log("another history")
        .expect_log("has seen newer metadata")
        .expect_log("lacks changes that this node has seen")
        .start()?;
    cluster.stop("meta-1")?;
    let image = take_image(&cluster, "meta-1")?;
    cluster.start("meta-1")?;
    for number in [2, 3] {
        let address = cluster.join_meta(number)?;
        cluster.dfsctl_ok(&["meta", "add", &format!("meta-{number}"), &address])?;
        cluster.use_meta(&address);
    }
    store(&mut cluster, "new")?;
    for name in ["meta-1", "meta-2", "meta-3"] {
        cluster.kill(name)?;
    }
    swap_disk(&cluster, "meta-1", &image)?;
    cluster.start("meta-1")?;
    cluster.wait_for_check("SAFE_MODE", "cluster")?;
    cluster.start("meta-2")?;
    cluster.start("meta-3")?;
    ensure!(!cluster.node("meta-1").wait_exit()?.success());
    let mut mount = cluster.mount()?;
    check(&mount, "new")?;
    mount.stop()?;

    // It does not lead its own history again, and rejoins without it.
    cluster.start("meta-1")?;
    ensure!(!cluster.node("meta-1").wait_exit()?.success());
    fs::remove_dir_all(cluster.data_dir("meta-1"))?;
    cluster.start_joining("meta-1")?;
    cluster.finish([])
}

#[test]
fn only_metadata_node_without_its_disk_creates_no_cluster() -> Result<()> {
    let mut cluster = builder().start()?;
    store(&mut cluster, "file")?;
    let credentials = cluster.credentials_file("meta-1");
    wait::until("the credentials are refreshed", || {
        dfs_rpc::security::Credentials::load(&credentials).is_ok_and(|own| own.has_seen_cluster())
    })?;
    cluster.stop("meta-1")?;
    let disk = cluster.scratch()?.join("disk");
    fs::create_dir(&disk)?;
    swap_disk(&cluster, "meta-1", &disk)?;
    cluster.start("meta-1")?;
    wait::until("the node waits", || {
        fs::read_to_string(cluster.log("meta-1")).is_ok_and(|log| log.contains("is not mounted"))
    })?;

    cluster.stop("meta-1")?;
    swap_disk(&cluster, "meta-1", &disk)?;
    cluster.start("meta-1")?;
    let mount = cluster.mount()?;
    check(&mount, "file")?;
    cluster.finish([mount])
}

#[test]
fn storage_nodes_without_their_disks_are_refused() -> Result<()> {
    let mut cluster = builder().start()?;
    store(&mut cluster, "file")?;
    let disks = cluster.scratch()?;
    for name in STORAGE_NODES {
        cluster.stop(name)?;
        fs::create_dir(disks.join(name))?;
        swap_disk(&cluster, name, &disks.join(name))?;
        cluster.start(name)?;
    }
    for name in STORAGE_NODES {
        cluster.wait_for_check("STORAGE_NODE_REFUSED", name)?;
    }
    let source = disks.join("source");
    fs::write(&source, content("hidden"))?;
    let source = source.display().to_string();
    let upload = [
        "--deadline",
        "1s",
        "upload",
        "--file",
        &source,
        "--name",
        "/hidden",
    ];
    ensure!(cluster.dfsctl(&upload)?.code != 0);
    ensure!(cluster.count_replicas()? == 0);

    for name in STORAGE_NODES {
        cluster.stop(name)?;
        swap_disk(&cluster, name, &disks.join(name))?;
    }
    cluster.start_all()?;
    cluster.wait_healthy()?;
    let mount = cluster.mount()?;
    check(&mount, "file")?;
    cluster.finish([mount])
}

/// Returns the log index that the metadata records for the disks of the storage node `name`.
fn saved_index(cluster: &Cluster, name: &str) -> Option<u64> {
    let status = cluster.status().ok()?;
    let mut nodes = status["nodes"].as_array()?.iter();
    nodes.find(|node| node["name"] == name)?["saved_index"].as_u64()
}

#[test]
fn storage_node_on_an_old_image_is_refused_until_it_is_accepted() -> Result<()> {
    const NAME: &str = "storage-1";
    let mut cluster = builder().start()?;
    store(&mut cluster, "old")?;
    cluster.stop(NAME)?;
    let image = take_image(&cluster, NAME)?;
    let position = fs::read_to_string(image.join("TIMELINE"))?;
    let image_index: u64 = position.rsplit(' ').next().unwrap_or("").trim().parse()?;
    cluster.start(NAME)?;
    store(&mut cluster, "new")?;
    wait::until("the leader has recorded a later position", || {
        saved_index(&cluster, NAME) > Some(image_index)
    })?;

    // The evidence survives a restart of the leader.
    cluster.kill(NAME)?;
    cluster.kill("meta-1")?;
    swap_disk(&cluster, NAME, &image)?;
    cluster.start("meta-1")?;
    cluster.start(NAME)?;
    cluster.wait_for_check("STORAGE_NODE_REFUSED", NAME)?;
    let status = cluster.dfsctl(&["status"])?;
    ensure!(
        status.stdout.contains("dfsctl node accept storage-1"),
        "{status:?}"
    );

    cluster.dfsctl_ok(&["node", "accept", NAME])?;
    cluster.wait_healthy()?;
    let mount = cluster.mount()?;
    check(&mount, "old")?;
    check(&mount, "new")?;
    cluster.finish([mount])
}

#[test]
fn recent_storage_images_get_no_chunks_until_the_disks_are_back() -> Result<()> {
    let mut cluster = builder().expect_log("chunk").start()?;
    store(&mut cluster, "old")?;
    let mut images = Vec::new();
    for name in STORAGE_NODES {
        cluster.stop(name)?;
        images.push(take_image(&cluster, name)?);
    }
    cluster.start_all()?;
    store(&mut cluster, "new")?;
    let exchange = |cluster: &mut Cluster| {
        STORAGE_NODES
            .iter()
            .try_for_each(|name| cluster.stop(name))?;
        for (name, image) in STORAGE_NODES.iter().zip(&images) {
            // With the same position, the two sets of disks differ only in their chunks.
            fs::copy(
                cluster.data_dir(name).join("TIMELINE"),
                image.join("TIMELINE"),
            )?;
            swap_disk(cluster, name, image)?;
        }
        cluster.start_all()
    };

    exchange(&mut cluster)?;
    for name in STORAGE_NODES {
        cluster.wait_for_check("STORAGE_NODE_REFUSED", name)?;
    }
    let source = cluster.scratch()?.join("source");
    fs::write(&source, content("hidden"))?;
    let source = source.display().to_string();
    let upload = ["upload", "--file", &source, "--name", "/hidden"];
    ensure!(
        cluster
            .dfsctl(&[&["--deadline", "1s"], &upload[..]].concat())?
            .code
            != 0
    );
    let accept = cluster.dfsctl(&["node", "accept", "storage-1"])?;
    ensure!(
        accept.code != 0 && accept.stderr.contains("would be lost"),
        "{accept:?}"
    );

    exchange(&mut cluster)?;
    wait::until("the fencing has ended", || {
        cluster
            .status()
            .is_ok_and(|status| status["health"] == "OK")
    })?;
    cluster.dfsctl_ok(&upload)?;
    let mount = cluster.mount()?;
    for name in ["old", "new", "hidden"] {
        check(&mount, name)?;
    }
    cluster.finish([mount])
}

#[test]
fn metadata_node_is_a_witness_against_an_old_majority() -> Result<()> {
    const METAS: [&str; 3] = ["meta-1", "meta-2", "meta-3"];
    let mut cluster = builder()
        .metas(3)
        .expect_log("metadata history")
        .expect_log("another history")
        .expect_log("has seen newer metadata")
        .start()?;
    store(&mut cluster, "old")?;
    // The storage nodes stay down meanwhile, so they know nothing of the later changes.
    for name in STORAGE_NODES.into_iter().chain(["meta-1", "meta-2"]) {
        cluster.stop(name)?;
    }
    let images = [
        take_image(&cluster, "meta-1")?,
        take_image(&cluster, "meta-2")?,
    ];
    cluster.start("meta-1")?;
    cluster.start("meta-2")?;
    // An audited action, which a leader acknowledges without any storage node.
    cluster.dfsctl_ok(&["token", "create", "--role", "client"])?;
    wait::until("all metadata nodes have applied the change", || {
        let status = cluster.status().unwrap_or_default();
        let members = status["meta"]["members"].as_array();
        members.is_some_and(|all| all.iter().all(|m| m["reachable"] == true && m["lag"] == 0))
    })?;
    METAS.iter().try_for_each(|name| cluster.stop(name))?;

    for (name, image) in METAS.iter().zip(&images) {
        swap_disk(&cluster, name, image)?;
    }
    for name in ["meta-1", "meta-2"].into_iter().chain(STORAGE_NODES) {
        cluster.start(name)?;
    }
    cluster.wait_alive(3)?;
    cluster.start("meta-3")?;
    cluster.wait_for_check("SAFE_MODE", "cluster")?;
    let status = cluster.dfsctl_ok(&["safe-mode", "status"])?;
    ensure!(status.contains("meta-3 has applied log entry"), "{status}");
    ensure!(!cluster.node("meta-3").wait_exit()?.success());
    ensure!(fs::read_to_string(cluster.log("meta-3"))?.contains("Keep the directory"));
    cluster.finish([])
}

#[test]
fn rehearsed_restore_does_not_redirect_the_administrator() -> Result<()> {
    let cluster = builder().start()?;
    let scratch = cluster.scratch()?;
    let [backup, data, spare_credentials] =
        ["backup", "spare", "spare.pem"].map(|name| scratch.join(name).display().to_string());
    cluster.dfsctl_ok(&["meta", "backup", &backup])?;
    let spare = cluster.meta_address(9);
    let location = ["--data-dir", &data, "--credentials", &spare_credentials];
    let restore = ["restore", "--from", &backup, "--advertise", &spare];
    let program = bins::path("dfs-meta")?;
    let restored = cluster::run(&program, &[&restore[..], &location].concat())?;
    ensure!(restored.code == 0, "{restored:?}");
    let args = [&["--listen", spare.as_str()][..], &location].concat();
    let args = args.into_iter().map(str::to_owned).collect();
    let log = scratch.join("spare.log");
    let mut process = dfs_tests::process::Process::new("spare", program, args, Vec::new(), log);
    process.start()?;

    let mut dfsctl = cluster.admin_command(&bins::path("dfsctl")?)?;
    let listed = dfs_tests::program::output(dfsctl.args(["--meta", &spare, "ls", "/"]))?;
    ensure!(listed.code == 0, "{listed:?}");
    let admin = fs::read_to_string(cluster.credentials_file("admin"))?;
    ensure!(admin.contains(&cluster.meta_addresses()) && !admin.contains(&spare));
    process.stop()?;
    cluster.finish([])
}
