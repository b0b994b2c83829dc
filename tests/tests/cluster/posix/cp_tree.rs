//! `cp -a` of a real directory tree.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Result, ensure};
use dfs_tests::{Cluster, files};

/// A tree that exists on every Debian machine: several megabytes in a thousand files or more,
/// including links. `DFS_TEST_TREE` selects another one (scripts/suites/soak.sh).
fn real_tree() -> Result<PathBuf> {
    if let Some(tree) = std::env::var_os("DFS_TEST_TREE") {
        return Ok(tree.into());
    }
    [
        "/usr/share/perl",
        "/usr/share/zoneinfo",
        "/usr/share/doc",
        "/etc",
    ]
    .into_iter()
    .map(PathBuf::from)
    .find(|path| path.is_dir() && size_kib(path).is_ok_and(|kib| (1_000..60_000).contains(&kib)))
    .ok_or_else(|| anyhow::anyhow!("found no directory tree of 1 to 60 MB to copy"))
}

fn size_kib(path: &Path) -> Result<u64> {
    Ok(files::sh("du -sk \"$1\" | cut -f1", &[path])?
        .trim()
        .parse()?)
}

#[test]
#[ignore = "slow"]
fn real_tree_round_trips() -> Result<()> {
    let mut cluster = Cluster::builder().metas(3).storages(4).start()?;
    let mut mount = cluster.mount()?;
    let tree = real_tree()?;
    files::sh("cp -a \"$1\" \"$2\"/tree", &[&tree, mount.path()])?;
    files::same_tree(&tree, &mount.join("tree"))?;
    mount.remount()?;
    files::same_tree(&tree, &mount.join("tree"))?;
    // The link count of directories depends on the file system: ext4 stops counting at some point,
    // and overlayfs always reports 1.
    files::same_attributes(
        &tree,
        &mount.join("tree"),
        "%p %y %m %U %G %T@ %n %l\\n",
        " d ",
    )?;
    files::same_attributes(&tree, &mount.join("tree"), "%p %y %m %U %G %T@\\n", "")?;
    fs::remove_dir_all(mount.join("tree"))?;
    ensure!(files::names(mount.path())?.is_empty());
    cluster.finish([mount])
}
