//! The last close of an open file releases everything that depended on it.

use std::fs;

use anyhow::{Context, Result, ensure};
use dfs_tests::{
    Case,
    files::{self, CHUNK},
    wait,
};
use rustix::fs::{FlockOperation, OFlags, flock};

use super::{open, read_content, start_mount, write_file};

#[test]
fn unlinked_file_is_readable_until_release_then_freed() -> Result<()> {
    let mut cluster = dfs_tests::Cluster::builder()
        .meta_flag("--trash-retention", "0")
        .start()?;
    let mount = cluster.mount()?;
    let path = mount.join("f");
    let expected = files::noise(1, 2 * CHUNK);
    write_file(&path, &expected)?;
    let chunks = || -> Result<u64> {
        cluster.status()?["chunks"]["total"]
            .as_u64()
            .context("a count of chunks")
    };
    ensure!(chunks()? == 2);
    let reader = open(&path, OFlags::RDONLY)?;
    let second = rustix::io::dup(&reader)?;
    fs::remove_file(&path)?;
    drop(reader);
    ensure!(
        read_content(&second)? == expected,
        "the remaining descriptor can still read"
    );
    drop(second);
    wait::until("the chunks are freed", || {
        chunks().is_ok_and(|count| count == 0)
    })?;
    cluster.finish([mount])
}

pub(super) fn last_close_releases_flock(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let path = mount.join("f");
    write_file(&path, b"x")?;
    let first = open(&path, OFlags::RDWR)?;
    let contender = open(&path, OFlags::RDWR)?;
    flock(&first, FlockOperation::NonBlockingLockExclusive)?;
    let second = rustix::io::dup(&first)?;
    drop(first);
    super::ensure_errno(
        rustix::io::Errno::WOULDBLOCK,
        flock(&contender, FlockOperation::NonBlockingLockExclusive),
    )?;
    drop(second);
    flock(&contender, FlockOperation::NonBlockingLockExclusive)?;
    drop(contender);
    case.finish([mount])
}
