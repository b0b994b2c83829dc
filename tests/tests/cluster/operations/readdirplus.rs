//! Listings that include attributes, which must be the same as those of stat(2).

use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::{MetadataExt, symlink},
    path::Path,
};

use anyhow::{Result, ensure};
use dfs_tests::{Case, files};
use rustix::fs::OFlags;

use super::{open, start_mount, write_all, write_file};

type Attributes = (u64, u32, u64, u64, i64, i64);

/// Name and attributes of every entry, requested in the order of the listing, as `ls -l` does.
fn listed(dir: &Path) -> Result<BTreeMap<String, Attributes>> {
    let mut all = BTreeMap::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let attr = entry.metadata()?;
        let attributes = (
            attr.ino(),
            attr.mode(),
            attr.nlink(),
            attr.size(),
            attr.mtime(),
            attr.mtime_nsec(),
        );
        all.insert(entry.file_name().to_string_lossy().into_owned(), attributes);
    }
    Ok(all)
}

pub(super) fn attributes_of_a_listing_are_those_of_stat(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let dir = mount.join("d");
    fs::create_dir(&dir)?;
    for i in 0..300_usize {
        write_file(&dir.join(format!("f{i}")), &vec![1; i])?;
    }
    fs::create_dir_all(dir.join("sub/below"))?;
    symlink("target", dir.join("link"))?;
    fs::hard_link(dir.join("f7"), dir.join("f7-again"))?;
    let mut other = case.mount()?;
    let elsewhere = other.join("d");
    // Attributes from the listing (cold), from the kernel's cache (warm), and requested one by one
    // must be the same.
    let cold = listed(&elsewhere)?;
    ensure!(listed(&elsewhere)? == cold);
    other.remount()?;
    let mut stat_results = BTreeMap::new();
    for name in cold.keys() {
        let attr = fs::symlink_metadata(elsewhere.join(name))?;
        let attributes = (
            attr.ino(),
            attr.mode(),
            attr.nlink(),
            attr.size(),
            attr.mtime(),
            attr.mtime_nsec(),
        );
        stat_results.insert(name.clone(), attributes);
    }
    ensure!(stat_results == cold && cold.len() == 303);
    ensure!(cold["f7"].2 == 2 && cold["sub"].2 == 3);
    case.finish([mount, other])
}

pub(super) fn listing_shows_uncommitted_size_locally(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let other = case.mount()?;
    let dir = mount.join("d");
    fs::create_dir(&dir)?;
    write_file(&dir.join("old"), b"12345")?;
    let old = open(&dir.join("old"), OFlags::WRONLY | OFlags::APPEND)?;
    let new = open(&dir.join("new"), OFlags::CREATE | OFlags::WRONLY)?;
    write_all(&old, b"678", 0)?;
    write_all(&new, b"12", 0)?;
    let sizes = |dir: &Path| -> Result<Vec<(String, u64)>> {
        Ok(listed(dir)?
            .into_iter()
            .map(|(name, attributes)| (name, attributes.3))
            .collect())
    };
    ensure!(
        sizes(&dir)? == [("new".into(), 2), ("old".into(), 8)],
        "{:?}",
        sizes(&dir)?
    );
    ensure!(
        sizes(&other.join("d"))? == [("new".into(), 0), ("old".into(), 5)],
        "{:?}",
        sizes(&other.join("d"))?
    );
    drop((old, new));
    // The other mount has cached the listing.
    ensure!(files::names(&other.join("d"))?.len() == 2);
    case.finish([mount, other])
}
