//! fsync(2) of a directory: all changes in it are durable already.

use std::fs;

use anyhow::{Result, ensure};
use dfs_tests::files;
use rustix::fs::{OFlags, fdatasync, fsync};

use super::{open, start_with_mount, write_file};

#[test]
fn entries_survive_kill_of_all_processes() -> Result<()> {
    let (mut cluster, mut mount) = start_with_mount()?;
    let dir = mount.join("d");
    fs::create_dir(&dir)?;
    let handle = open(&dir, OFlags::RDONLY | OFlags::DIRECTORY)?;
    // Like a database: write a new file, rename it, and sync the directory.
    write_file(&dir.join("aside"), b"content")?;
    fs::rename(dir.join("aside"), dir.join("f"))?;
    fs::create_dir(dir.join("sub"))?;
    fsync(&handle)?;
    fdatasync(&handle)?;
    drop(handle);
    mount.kill()?;
    let nodes: Vec<String> = cluster.nodes().map(|node| node.name().to_owned()).collect();
    for node in &nodes {
        cluster.kill(node)?;
    }
    cluster.start_all()?;
    mount.start_again()?;
    ensure!(files::names(&dir)? == ["f", "sub"] && fs::read(dir.join("f"))? == b"content");
    cluster.finish([mount])
}
