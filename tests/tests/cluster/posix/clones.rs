//! Copies that transfer no data, holes, and direct I/O.

use std::{
    fs::{self, File, OpenOptions},
    os::{
        fd::AsRawFd,
        unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _},
    },
};

use anyhow::{Context as _, Result, ensure};
use dfs_tests::{
    Cluster,
    files::{self, CHUNK},
};

/// Number of chunks in the cluster. It grows only if data was copied.
fn chunk_count(cluster: &Cluster) -> Result<u64> {
    cluster.status()?["chunks"]["total"]
        .as_u64()
        .context("a count of chunks")
}

fn copy_range(
    from: &File,
    from_offset: i64,
    to: &File,
    to_offset: i64,
    len: usize,
) -> Result<usize> {
    let mut source_offset = from_offset;
    let mut target_offset = to_offset;
    let mut copied_bytes = 0;
    while copied_bytes < len {
        // SAFETY: the descriptors are open, and the offsets outlive the call.
        let copied = unsafe {
            libc::copy_file_range(
                from.as_raw_fd(),
                &mut source_offset,
                to.as_raw_fd(),
                &mut target_offset,
                len - copied_bytes,
                0,
            )
        };
        match usize::try_from(copied).map_err(|_| std::io::Error::last_os_error())? {
            0 => break,
            copied => copied_bytes += copied,
        }
    }
    Ok(copied_bytes)
}

fn seek(file: &File, offset: i64, whence: i32) -> std::io::Result<i64> {
    // SAFETY: the descriptor is open.
    match unsafe { libc::lseek(file.as_raw_fd(), offset, whence) } {
        -1 => Err(std::io::Error::last_os_error()),
        at => Ok(at),
    }
}

#[test]
fn cp_within_the_mount_moves_no_data() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mount = cluster.mount()?;
    let content = files::noise(1, 5 * CHUNK + 1234);
    files::write(&mount.join("a"), &content)?;
    let before = chunk_count(&cluster)?;
    files::sh(
        "cp -a \"$1/a\" \"$1/b\" && cp \"$1/b\" \"$1/c\"",
        &[mount.path()],
    )?;
    ensure!(fs::read(mount.join("b"))? == content && fs::read(mount.join("c"))? == content);
    ensure!(chunk_count(&cluster)? == before, "a copy stored chunks");

    // A change of one copy does not affect the others.
    let mut changed = content.clone();
    changed[CHUNK..CHUNK + 5].copy_from_slice(b"other");
    let file = OpenOptions::new().write(true).open(mount.join("b"))?;
    std::os::unix::fs::FileExt::write_all_at(&file, b"other", CHUNK as u64)?;
    files::close(file)?;
    fs::remove_file(mount.join("a"))?;
    let other = cluster.mount()?;
    ensure!(fs::read(other.join("b"))? == changed);
    ensure!(fs::read(other.join("c"))? == content);
    cluster.finish([mount, other])
}

#[test]
fn ranges_are_copied_at_any_offset() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mount = cluster.mount()?;
    let source = files::noise(2, 3 * CHUNK + 500);
    files::write(&mount.join("from"), &source)?;
    let from = File::open(mount.join("from"))?;
    let chunk = CHUNK as i64;
    for (number, (source_offset, target_offset, len)) in [
        (0, 0, 3 * CHUNK + 500),
        (100, 100, 2 * CHUNK),
        (100, 7, CHUNK + 3),
        (chunk, 3 * chunk, CHUNK),
        (chunk - 1, 2 * chunk - 1, CHUNK + 2),
        (3 * chunk + 499, 5, 1),
        (3 * chunk + 500, 0, 10),
    ]
    .into_iter()
    .enumerate()
    {
        let path = mount.join(format!("to-{number}"));
        let mut expected = files::noise(3, CHUNK + CHUNK / 2);
        files::write(&path, &expected)?;
        let to = OpenOptions::new().write(true).open(&path)?;
        let copied = copy_range(&from, source_offset, &to, target_offset, len)?;
        files::close(to)?;
        let source_offset = usize::try_from(source_offset)?;
        let target_offset = usize::try_from(target_offset)?;
        ensure!(
            copied == len.min(source.len() - source_offset),
            "case {number}: {copied} bytes"
        );
        if copied > 0 {
            expected.resize(expected.len().max(target_offset + copied), 0);
            expected[target_offset..target_offset + copied]
                .copy_from_slice(&source[source_offset..source_offset + copied]);
        }
        ensure!(fs::read(&path)? == expected, "case {number}");
    }
    cluster.finish([mount])
}

#[test]
fn holes_are_punched_found_and_take_no_space() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mount = cluster.mount()?;
    let path = mount.join("sparse");
    let mut expected = files::noise(4, 4 * CHUNK);
    files::write(&path, &expected)?;
    files::sh(
        "fallocate --punch-hole --offset 4190000 --length 4300000 \"$1\" && fallocate -l 20000000 \"$1\"",
        &[&path],
    )?;
    expected[4_190_000..8_490_000].fill(0);
    expected.resize(20_000_000, 0);
    ensure!(fs::read(&path)? == expected);
    let file = File::open(&path)?;
    let chunk = CHUNK as i64;
    // Only the blocks that lie entirely within the punched range are a hole.
    let hole = 1023 * 4096..2072 * 4096;
    ensure!(seek(&file, 0, libc::SEEK_HOLE)? == hole.start);
    ensure!(seek(&file, chunk + 5, libc::SEEK_DATA)? == hole.end);
    ensure!(seek(&file, 8_490_000, libc::SEEK_HOLE)? == 4 * chunk);
    let blocks = file.metadata()?.blocks();
    ensure!(
        blocks == u64::try_from(4 * chunk - (hole.end - hole.start))? / 512,
        "{blocks} blocks"
    );
    ensure!(files::errno(seek(&file, 4 * chunk, libc::SEEK_DATA)) == libc::ENXIO);
    let rejected = files::sh(
        "fallocate --collapse-range --offset 0 --length 4096 \"$1\" 2>&1",
        &[&path],
    );
    ensure!(rejected.is_err(), "{rejected:?}");
    ensure!(
        fs::read(&path)? == expected,
        "a rejected request changes nothing"
    );
    cluster.finish([mount])
}

#[test]
fn direct_io_works() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mount = cluster.mount()?;
    let source = cluster.scratch()?.join("source");
    fs::write(&source, files::noise(5, 2 * CHUNK))?;
    files::sh(
        "dd if=\"$1\" of=\"$2/d\" bs=1M oflag=direct status=none && dd if=\"$2/d\" bs=1M iflag=direct status=none | cmp - \"$1\"",
        &[&source, mount.path()],
    )?;
    cluster.finish([mount])
}

#[test]
fn a_tree_is_cloned_by_dfsctl() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mount = cluster.mount()?;
    let tree = mount.join("tree");
    fs::create_dir_all(tree.join("sub/deep"))?;
    for i in 0..100 {
        files::write(&tree.join(format!("sub/f{i}")), &files::noise(i, 3000))?;
    }
    files::write(
        &tree.join("sub/deep/large"),
        &files::noise(7, 2 * CHUNK + 5),
    )?;
    files::write(&tree.join("empty"), b"")?;
    files::sh(
        "cd \"$1\" && ln -s sub/f1 link && mkfifo pipe && chmod 640 sub/f3 && touch -d @1234567890 sub/f4 sub",
        &[&tree],
    )?;
    let before = chunk_count(&cluster)?;
    let summary = cluster.dfsctl_ok(&["clone", "-r", "/tree", "/copy", "--json"])?;
    let summary: serde_json::Value = serde_json::from_str(&summary)?;
    ensure!(
        summary["files"] == 102 && summary["directories"] == 3 && summary["others"] == 2,
        "{summary}"
    );
    ensure!(chunk_count(&cluster)? == before, "a clone stored chunks");
    let other = cluster.mount()?;
    files::sh(
        "diff -r --no-dereference --exclude pipe \"$1/tree\" \"$1/copy\" && test -p \"$1/copy/pipe\"",
        &[other.path()],
    )?;
    files::same_attributes(
        &other.join("tree"),
        &other.join("copy"),
        "%P %y %m %U %G %T@ %s\\n",
        "",
    )?;
    let again = cluster.dfsctl(&["clone", "-r", "/tree", "/copy/sub/f1"])?;
    ensure!(
        again.code == 4 && again.stderr.contains("it already exists"),
        "{again:?}"
    );
    let inside = cluster.dfsctl(&["clone", "-r", "/tree/sub", "/copy"])?;
    ensure!(
        inside.code == 4 && inside.stderr.contains("/copy/sub: it already exists"),
        "what is in the way: {inside:?}"
    );
    let plain = cluster.dfsctl(&["clone", "/tree", "/another"])?;
    ensure!(plain.code == 1 && plain.stderr.contains("-r"), "{plain:?}");
    let inside = cluster.dfsctl_ok(&["clone", "-r", "/tree", "/tree/sub/self", "--json"])?;
    let inside: serde_json::Value = serde_json::from_str(&inside)?;
    ensure!(
        inside["files"] == 102,
        "a tree is not cloned into its own clone: {inside}"
    );
    cluster.finish([mount, other])
}

#[test(exclusive)]
#[ignore = "slow"]
fn file_beyond_the_work_budget_is_cloned_truncated_and_removed() -> Result<()> {
    const SIZE: usize = 1 << 19;
    let mut cluster = Cluster::builder().start()?;
    cluster.dfsctl_ok(&["trash", "retention", "0", "--yes"])?;
    let mount = cluster.mount()?;
    let path = mount.join("f");
    files::write(&path, b"x")?;
    let file = OpenOptions::new().read(true).write(true).open(&path)?;
    file.set_len(2)?;
    // Every other byte becomes an extent.
    for size in (1..SIZE.ilog2()).map(|exponent| 1_usize << exponent) {
        file.sync_all()?;
        ensure!(copy_range(&file, 0, &file, size as i64, size)? == size);
    }
    file.sync_all()?;
    let other = cluster.mount()?;
    let remote = OpenOptions::new()
        .read(true)
        .custom_flags(libc::O_DIRECT)
        .open(other.join("f"))?;
    ensure!(remote.metadata()?.len() == SIZE as u64);
    for offset in [0, SIZE / 2 - 4, SIZE - 8] {
        let mut sample = [1; 8];
        remote.read_exact_at(&mut sample, offset as u64)?;
        ensure!(sample == *b"x\0x\0x\0x\0");
    }
    drop(remote);

    file.set_len(3)?;
    files::close(file)?;
    ensure!(fs::read(other.join("f"))? == b"x\0x");
    fs::remove_file(&path)?;
    cluster.finish([mount, other])
}
