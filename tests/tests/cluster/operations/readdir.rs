//! readdir(3), seekdir(3), rewinddir(3).

use std::{collections::BTreeMap, fs, os::unix::fs::symlink};

use anyhow::{Result, ensure};
use dfs_tests::Case;
use rustix::fs::{CWD, Dir, FileType, Mode, OFlags, SeekFrom, lstat, mknodat, seek, stat};

use super::{open, start_mount, write_file};

/// Name, type and inode of all entries from the current position of the descriptor.
fn entries(handle: &std::os::fd::OwnedFd) -> Result<BTreeMap<String, (FileType, u64)>> {
    let mut all = BTreeMap::new();
    for entry in Dir::new(rustix::io::dup(handle)?)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        ensure!(
            all.insert(name.clone(), (entry.file_type(), entry.ino()))
                .is_none(),
            "{name} twice"
        );
    }
    Ok(all)
}

pub(super) fn each_entry_has_its_kind_and_inode(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let dir = mount.join("d");
    fs::create_dir_all(dir.join("directory"))?;
    write_file(&dir.join("file"), b"x")?;
    symlink("nowhere", dir.join("link"))?;
    for (name, kind) in [
        ("pipe", FileType::Fifo),
        ("socket", FileType::Socket),
        ("device", FileType::CharacterDevice),
    ] {
        mknodat(CWD, dir.join(name), kind, Mode::RUSR, 0)?;
    }
    // A file that is being written is listed on its own mount.
    let writer = open(&dir.join("unpublished"), OFlags::CREATE | OFlags::WRONLY)?;
    let found = entries(&open(&dir, OFlags::RDONLY)?)?;
    let names: Vec<_> = found.keys().map(String::as_str).collect();
    ensure!(
        names
            == [
                ".",
                "..",
                "device",
                "directory",
                "file",
                "link",
                "pipe",
                "socket",
                "unpublished"
            ],
        "{names:?}"
    );
    for (name, (kind, inode)) in &found {
        let attr = lstat(dir.join(name))?;
        ensure!(
            (FileType::from_raw_mode(attr.st_mode), attr.st_ino) == (*kind, *inode),
            "{name}"
        );
    }
    ensure!(found[".."].1 == stat(mount.path())?.st_ino);
    drop(writer);
    case.finish([mount])
}

pub(super) fn rewinddir_shows_new_entries(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let dir = mount.join("d");
    fs::create_dir(&dir)?;
    let handle = open(&dir, OFlags::RDONLY)?;
    ensure!(entries(&handle)?.len() == 2);
    write_file(&dir.join("f"), b"x")?;
    seek(&handle, SeekFrom::Start(0))?;
    ensure!(entries(&handle)?.contains_key("f"));
    fs::rename(dir.join("f"), dir.join("g"))?;
    seek(&handle, SeekFrom::Start(0))?;
    ensure!(entries(&handle)?.into_keys().collect::<Vec<_>>() == [".", "..", "g"]);
    case.finish([mount])
}

pub(super) fn seekdir_position_survives_removals(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let dir = mount.join("d");
    fs::create_dir(&dir)?;
    for i in 0..500 {
        write_file(&dir.join(format!("{i:03}")), b"")?;
    }
    // Each entry with the position of the next one.
    let mut listing = Dir::new(open(&dir, OFlags::RDONLY)?)?;
    let mut positions = Vec::new();
    while let Some(entry) = listing.read() {
        let entry = entry?;
        positions.push((
            entry.file_name().to_string_lossy().into_owned(),
            entry.offset(),
        ));
    }
    ensure!(positions.len() == 502);
    // Remove half of the entries listed so far. The positions of the others must stay valid.
    for (name, _) in positions
        .iter()
        .take(250)
        .filter(|(name, _)| !name.starts_with('.'))
    {
        fs::remove_file(dir.join(name))?;
    }
    for at in [250, 499, 300] {
        listing.seek(positions[at].1)?;
        let mut rest = Vec::new();
        while let Some(entry) = listing.read() {
            rest.push(entry?.file_name().to_string_lossy().into_owned());
        }
        let expected: Vec<_> = positions[at + 1..]
            .iter()
            .map(|(name, _)| name.clone())
            .collect();
        ensure!(
            rest == expected,
            "behind entry {at}: {} instead of {}",
            rest.len(),
            expected.len()
        );
    }
    case.finish([mount])
}

pub(super) fn removing_while_listing_removes_everything(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let dir = mount.join("d");
    fs::create_dir(&dir)?;
    for i in 0..700 {
        fs::create_dir(dir.join(i.to_string()))?;
    }
    // Removes entries while listing them, as rm -r does.
    let mut listing = Dir::new(open(&dir, OFlags::RDONLY)?)?;
    while let Some(entry) = listing.read() {
        let entry = entry?;
        if !entry.file_name().to_bytes().starts_with(b".") {
            fs::remove_dir(dir.join(entry.file_name().to_str()?))?;
        }
    }
    fs::remove_dir(&dir)?;
    case.finish([mount])
}
