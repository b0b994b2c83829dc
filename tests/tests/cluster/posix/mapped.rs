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
fn stores_and_pwrites_to_the_same_pages_are_all_kept() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mount = cluster.mount()?;
    let other = cluster.mount()?;
    let program = "
import mmap, os, sys
pages = 64
for number in range(20):
    here, there = (f'{path}{number}' for path in sys.argv[1:])
    fd = os.open(here, os.O_CREAT | os.O_RDWR | os.O_EXCL)
    os.ftruncate(fd, pages * 4096)
    mapped = mmap.mmap(fd, pages * 4096)
    progress = mmap.mmap(-1, 1)
    if os.fork() == 0:
        for page in range(pages):
            progress[0] = page + 1
            os.pwrite(fd, b'W', page * 4096 + 1024)
        os._exit(0)
    for page in range(pages):
        while progress[0] <= page:
            os.sched_yield()
        mapped[page * 4096 + 2048] = ord('M')
    os.wait()
    mapped.close()
    os.close(fd)
    for path in here, there:
        with open(path, 'rb') as f:
            data = f.read()
        assert data[1024::4096] == b'W' * pages, path
        assert data[2048::4096] == b'M' * pages, path
";
    python(program, &[&mount.join("f"), &other.join("f")])?;
    cluster.finish([mount, other])
}

#[test]
fn rewritten_file_is_mapped_anew_while_an_old_mapping_exists() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mount = cluster.mount()?;
    let other = cluster.mount()?;
    let program = "
import mmap, sys
here, there = sys.argv[1:]
def rewrite(path, byte):
    with open(path, 'wb') as f:
        f.write(byte * (1 << 20))
def mapped():
    with open(here, 'rb') as f:
        return mmap.mmap(f.fileno(), 0, prot=mmap.PROT_READ)
rewrite(there, b'1')
old = mapped()
assert set(old[:]) == set(b'1')
for path, byte in (there, b'2'), (here, b'3'):
    rewrite(path, byte)
    assert set(mapped()[:]) == set(byte), path
    assert set(old[:]) == set(byte), path
";
    python(program, &[&mount.join("f"), &other.join("f")])?;
    cluster.finish([mount, other])
}

#[test]
fn mapped_stores_survive_page_fills_by_other_handles() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mut mount = cluster.mount()?;
    let program = "
import mmap, os, sys
path, size = sys.argv[1], 1 << 20
def rewrite(content):
    with open(path, 'wb') as f:
        f.write(content)
# Another reader maps the file while it has uncommitted changes.
rewrite(b'a' * 8192)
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
# A reader that opened the file when it was shorter, and a mapping without any write before.
rewrite(b'a' * 5000)
reader = os.open(path, os.O_RDONLY)
os.pread(reader, 10, 0)
rewrite(b'b' * size)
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
