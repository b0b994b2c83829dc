//! What dfs is for, from end to end: files are copied in, servers die, the cluster repairs itself,
//! and the files come back unchanged. One test uses a mount. The other uses only `dfsctl`, and so
//! needs neither root nor FUSE.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, ensure};
use dfs_tests::{
    Cluster, bins,
    files::{self, CHUNK},
};

fn start() -> Result<Cluster> {
    Cluster::builder().metas(3).storages(4).faults().start()
}

/// Creates a tree with this project's guides, a symbolic link, and a file of several chunks.
fn make_tree(cluster: &Cluster) -> Result<PathBuf> {
    let tree = cluster.scratch()?.join("tree");
    copy(&bins::repository().join("docs/operations"), &tree)?;
    fs::write(tree.join("large"), files::noise(1, 3 * CHUNK + 5))?;
    std::os::unix::fs::symlink("large", tree.join("link"))?;
    Ok(tree)
}

fn copy(from: &Path, to: &Path) -> Result<()> {
    files::sh("cp -R \"$1\" \"$2\"", &[from, to]).map(drop)
}

fn text(path: &Path) -> Result<&str> {
    path.to_str().context("a UTF-8 path")
}

/// Kills the metadata leader and one of the four storage nodes.
fn kill_leader_and_storage_node(cluster: &mut Cluster) -> Result<()> {
    cluster.wait_healthy()?;
    ensure!(!cluster.replicas("storage-1")?.is_empty());
    let leader = cluster.leader()?;
    cluster.kill(&leader)?;
    cluster.kill("storage-1")
}

/// Waits for repair, and then kills all storage nodes but one. That node had no replica of about a
/// quarter of the chunks, so the files stay readable only if repair has really copied those.
fn repair_and_leave_one_node(cluster: &mut Cluster) -> Result<()> {
    cluster.wait_for_check("STORAGE_NODE_DEAD", "storage-1")?;
    cluster.wait_healthy()?;
    cluster.kill("storage-2")?;
    cluster.kill("storage-3")
}

#[test(smoke)]
fn files_on_a_mount_survive_the_loss_of_the_leader_and_of_storage_nodes() -> Result<()> {
    let mut cluster = start()?;
    let writer = cluster.mount()?;
    let tree = make_tree(&cluster)?;
    copy(&tree, &writer.join("before"))?;
    kill_leader_and_storage_node(&mut cluster)?;
    copy(&tree, &writer.join("during"))?;
    repair_and_leave_one_node(&mut cluster)?;
    let reader = cluster.mount_with("ro")?;
    files::same_tree(&tree, &reader.join("before"))?;
    files::same_tree(&tree, &reader.join("during"))?;
    cluster.finish([writer, reader])
}

#[test(smoke)]
fn uploaded_files_survive_the_loss_of_the_leader_and_of_storage_nodes() -> Result<()> {
    let mut cluster = start()?;
    let tree = make_tree(&cluster)?;
    cluster.dfsctl_ok(&["upload", "-r", "--file", text(&tree)?, "--name", "/before"])?;
    kill_leader_and_storage_node(&mut cluster)?;
    cluster.dfsctl_ok(&["upload", "-r", "--file", text(&tree)?, "--name", "/during"])?;
    repair_and_leave_one_node(&mut cluster)?;
    for name in ["/before", "/during"] {
        let copy = cluster.scratch()?.join(&name[1..]);
        cluster.dfsctl_ok(&["download", "-r", "--name", name, "--out", text(&copy)?])?;
        files::same_tree(&tree, &copy)?;
    }
    cluster.finish([])
}
