//! Memory mappings combined with other ways to read and write. All programs that have a file open
//! share the kernel's pages of it.

use std::{path::Path, process::Command};

use anyhow::{Result, ensure};
use dfs_tests::Cluster;

/// Runs a Python program with `args`. Its assertions must hold.
fn python(program: &str, args: &[&Path]) -> Result<()> {
    let done = Command::new("timeout")
        .args(["120", "python3", "-c", program])
        .args(args)
        .output()?;
    ensure!(
        done.status.success(),
        "{}: {}",
        done.status,
        String::from_utf8_lossy(&done.stderr)
    );
    Ok(())
}

#[test]
fn mapped_stores_past_committed_size_survive_reads() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mut mount = cluster.mount()?;
    let program = "
import mmap, os, sys
size = 1 << 20
def emptied(f):
    os.ftruncate(f, 0)
    os.ftruncate(f, size)
ways = {
    'ftruncate': lambda f: os.ftruncate(f, size),
    'fallocate': lambda f: os.posix_fallocate(f, 0, size),
    'pwrite': lambda f: os.pwrite(f, bytes(1), size - 1),
    'emptied': emptied,
}
for name, lengthen in ways.items():
    path = sys.argv[1] + name
    with open(path, 'wb') as f:
        f.write(b'a' * 5000)
    reader = os.open(path, os.O_RDONLY)
    assert os.pread(reader, 10, 0) == b'a' * 10
    writer = os.open(path, os.O_RDWR)
    lengthen(writer)
    mapped = mmap.mmap(writer, size)
    mapped[500000] = 90
    for _ in range(3):
        # On one mount it may see what the mapping has.
        assert len(os.pread(reader, 10, 0)) == 10, name
        assert mapped[500000] == 90, name
        mapped[0] = 98
        os.fsync(writer)
    mapped.close()
    os.close(writer)
    os.close(reader)
";
    python(program, &[&mount.join("by-")])?;
    mount.remount()?;
    for way in ["ftruncate", "fallocate", "pwrite", "emptied"] {
        let content = std::fs::read(mount.join(format!("by-{way}")))?;
        ensure!(
            content.len() == 1 << 20 && content[500_000] == 90 && content[0] == b'b',
            "{way}"
        );
        let old = if way == "emptied" { 0 } else { b'a' };
        ensure!(
            content[1] == old && content[4_999] == old && content[5_000] == 0,
            "{way}"
        );
    }
    cluster.finish([mount])
}

#[test]
fn old_version_reader_does_not_see_mapped_stores() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mount = cluster.mount()?;
    let program = "
import mmap, os, sys
path, size = sys.argv[1], 1 << 20
with open(path, 'wb') as f:
    f.write(b'1' * size)
old = os.open(path, os.O_RDONLY)
assert os.pread(old, 3, 0) == b'111'
with open(path, 'wb') as f:
    f.write(b'2' * size)
new = os.open(path, os.O_RDONLY)
mapped = mmap.mmap(new, size, prot=mmap.PROT_READ)
for at in range(0, size, 100000):
    assert os.pread(old, 3, at) == b'111', at
    mapped[at]
    assert os.pread(old, 3, at) == b'111', at
    assert os.pread(new, 3, at) == b'222', at
";
    python(program, &[&mount.join("f")])?;
    cluster.finish([mount])
}

#[test]
fn mapped_stores_survive_page_fills_by_other_handles() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mut mount = cluster.mount()?;
    let program = "
import mmap, os, sys
path, size = sys.argv[1], 1 << 20
def published(content):
    with open(path, 'wb') as f:
        f.write(content)
# Another reader maps the file while it has unpublished changes.
published(b'a' * 8192)
writer = os.open(path, os.O_RDWR)
os.pwrite(writer, b'X', 0)
mapped = mmap.mmap(writer, 8192)
mapped[4096]
reader = os.open(path, os.O_RDONLY)
seen = mmap.mmap(reader, 8192, prot=mmap.PROT_READ)
seen[0]
mapped[1] = ord('Y')
os.fsync(writer)
mapped.close()
os.close(writer)
with open(path, 'rb') as f:
    assert f.read(3) == b'XYa'
seen.close()
os.close(reader)
# A reader of a shorter version, and a mapping without any write before.
published(b'a' * 5000)
reader = os.open(path, os.O_RDONLY)
os.pread(reader, 10, 0)
published(b'b' * size)
writer = os.open(path, os.O_RDWR)
mapped = mmap.mmap(writer, size)
mapped[500000] = ord('Z')
for _ in range(3):
    os.pread(reader, 10, 0)
    assert mapped[500000] == ord('Z')
mapped.close()
os.close(writer)
";
    python(program, &[&mount.join("f")])?;
    mount.remount()?;
    let content = std::fs::read(mount.join("f"))?;
    ensure!(content.len() == 1 << 20 && content[499_999..500_002] == *b"bZb");
    cluster.finish([mount])
}
