//! Quotas, policies and the boundaries of subvolumes, as seen through mounts.

use std::{
    fs::{self, File, OpenOptions},
    io::{Seek as _, Write as _},
    os::unix::fs::{FileExt as _, MetadataExt as _},
    path::Path,
    process::Stdio,
    thread,
    time::Duration,
};

use anyhow::{Result, ensure};
use dfs_tests::{
    Cluster, Mount, bins,
    files::{self, CHUNK},
    readers, wait,
};
use rustix::fs::{StatVfsMountFlags, statvfs};

/// Starts a cluster with the directory `/v`.
fn start() -> Result<Cluster> {
    let cluster = Cluster::builder()
        .expect_log("quota")
        .expect_log("write-once")
        .start()?;
    cluster.dfsctl_ok(&["mkdir", "/v"])?;
    Ok(cluster)
}

fn limit_bytes(cluster: &Cluster, bytes: usize) -> Result<()> {
    cluster.dfsctl_ok(&["quota", "set", "/v", "--bytes", &bytes.to_string()])?;
    Ok(())
}

fn mount_subtree(cluster: &Cluster, path: &str) -> Result<Mount> {
    let source = format!("{}:{path}", cluster.meta_addresses());
    let point = cluster.dir().join("subtree");
    Mount::start(cluster, &source, &point, "", cluster.log("subtree"))
}

/// Writes files of `data` until the quota is reached, and returns their number.
fn fill(dir: &Path, writer: usize, data: &[u8]) -> Result<usize> {
    for count in 0..100 {
        let path = dir.join(format!("{writer}-{count}"));
        let mut file = File::create(&path)?;
        match file.write_all(data) {
            Ok(()) => files::close(file)?,
            Err(error) if error.raw_os_error() == Some(libc::EDQUOT) => {
                fs::remove_file(path)?;
                return Ok(count);
            }
            Err(error) => return Err(error.into()),
        }
    }
    anyhow::bail!("writer {writer} has never reached the quota")
}

#[test]
fn write_to_an_unlinked_file_fails_at_the_quota_and_loses_nothing() -> Result<()> {
    const PIECE: usize = 300_000;
    let mut cluster = start()?;
    limit_bytes(&cluster, 3 * PIECE + PIECE / 2)?;
    let mount = cluster.mount()?;
    let path = mount.join("v/temporary");
    let mut file = File::create_new(&path)?;
    fs::remove_file(&path)?;
    let content = files::noise(1, 3 * PIECE);
    for piece in content.chunks(PIECE) {
        file.write_all(piece)?;
        file.sync_all()?;
    }
    // A program that only reads its temporary file back would never learn of a failed commit.
    ensure!(files::errno(file.write_all(&content[..PIECE])) == libc::EDQUOT);
    let mut stored = vec![0; content.len()];
    file.read_exact_at(&mut stored, 0)?;
    ensure!(stored == content);
    files::close(file)?;
    cluster.finish([mount])
}

#[test]
fn eight_writers_on_two_mounts_never_exceed_the_quota() -> Result<()> {
    const FILE_BYTES: usize = 300_000;
    const FILES: usize = 40;
    let mut cluster = start()?;
    limit_bytes(&cluster, FILES * FILE_BYTES + FILE_BYTES / 2)?;
    let mounts = [cluster.mount()?, cluster.mount()?];
    let data = files::noise(1, FILE_BYTES);
    let written: Result<usize> = thread::scope(|scope| {
        let writers: Vec<_> = (0..8)
            .map(|writer| {
                let dir = mounts[writer % 2].join("v");
                let data = &data;
                scope.spawn(move || fill(&dir, writer, data))
            })
            .collect();
        writers
            .into_iter()
            .map(|writer| writer.join().expect("the writer does not panic"))
            .sum()
    });
    let written = written?;
    ensure!(written == FILES, "{written} files were acknowledged");
    let fresh = cluster.mount()?;
    let names = files::names(&fresh.join("v"))?;
    ensure!(names.len() == FILES, "{names:?}");
    for name in names {
        ensure!(fs::read(fresh.join("v").join(name))? == data);
    }
    cluster.finish(mounts.into_iter().chain([fresh]))
}

#[test]
fn writer_gets_edquot_early_and_keeps_what_was_accepted() -> Result<()> {
    let mut cluster = start()?;
    limit_bytes(&cluster, 2 * CHUNK)?;
    let mount = cluster.mount()?;
    let other = cluster.mount()?;
    let chunk = files::noise(1, CHUNK);
    let mut file = File::create(mount.join("v/huge"))?;
    let written = (0..32).try_for_each(|_| file.write_all(&chunk));
    ensure!(files::errno(written) == libc::EDQUOT);
    let accepted = file.stream_position()? as usize;
    files::close(file)?;
    ensure!(accepted > CHUNK, "only {accepted} bytes were accepted");
    ensure!(fs::read(other.join("v/huge"))? == chunk.repeat(2)[..accepted]);
    fs::remove_file(mount.join("v/huge"))?;

    files::write(&mount.join("v/f"), &files::noise(2, 2 * CHUNK))?;
    files::write(&mount.join("v/f"), &files::noise(3, 2 * CHUNK))?;
    ensure!(files::errno(files::write(&mount.join("v/g"), b"x")) == libc::EDQUOT);
    fs::remove_file(mount.join("v/f"))?;
    files::write(&mount.join("v/g"), &chunk)?;
    cluster.finish([mount, other])
}

#[test]
fn write_fails_when_the_quota_is_full() -> Result<()> {
    let mut cluster = start()?;
    limit_bytes(&cluster, 8)?;
    let mount = cluster.mount()?;
    files::write(&mount.join("source"), b"data")?;
    files::write(&mount.join("v/log"), b"1234")?;
    let mut log = File::options().append(true).open(mount.join("v/log"))?;
    log.write_all(b"5678")?;
    ensure!(files::errno(log.write_all(b"9")) == libc::EDQUOT);
    files::close(log)?;
    ensure!(fs::read(mount.join("v/log"))? == b"12345678");

    // Neither of these sees the error of close(2).
    ensure!(files::errno(fs::write(mount.join("v/new"), b"x")) == libc::EDQUOT);
    ensure!(files::errno(fs::copy(mount.join("source"), mount.join("v/copy"))) == libc::EDQUOT);
    let hiding = cluster.mount_with("visibility=commit")?;
    ensure!(files::errno(fs::write(hiding.join("v/log"), b"too large")) == libc::EDQUOT);
    for name in ["v/new", "v/copy"] {
        ensure!(fs::read(mount.join(name))?.is_empty());
    }
    ensure!(fs::read(mount.join("v/log"))? == b"12345678");

    limit_bytes(&cluster, 9)?;
    files::write(&mount.join("v/new"), b"x")?;
    cluster.finish([mount, hiding])
}

/// Restores the only entry of the trash to `/saved`, once `mount` has put it there, and returns its
/// content.
fn saved_fragment(cluster: &Cluster, mount: &Mount) -> Result<Vec<u8>> {
    File::open(mount.path())?.sync_all()?;
    let listed = cluster.dfsctl_ok(&["trash", "list", "--json"])?;
    let entries: serde_json::Value = serde_json::from_str(&listed)?;
    let path = entries[0]["path"].as_str().unwrap_or_default();
    ensure!(path.starts_with("/v/f.uncommitted-"), "{entries}");
    ensure!(entries[0]["reason"] == "salvaged", "{entries}");
    ensure!(entries[0]["incomplete"] == true, "{entries}");
    limit_bytes(cluster, CHUNK)?;
    cluster.dfsctl_ok(&["trash", "restore", path, "--to", "/v/saved"])?;
    Ok(fs::read(mount.join("v/saved"))?)
}

#[test]
fn fragment_goes_to_the_trash_instead_of_replacing_a_file() -> Result<()> {
    let mut cluster = start()?;
    limit_bytes(&cluster, 8)?;
    let mount = cluster.mount_with("visibility=commit")?;
    let path = mount.join("v/f");
    files::write(&path, b"good")?;
    let mut file = File::create(&path)?;
    file.write_all(b"one\n")?;
    ensure!(files::errno(file.write_all(b"too large\n")) == libc::EDQUOT);
    ensure!(files::errno(file.write_all(b"two\n")) == libc::EDQUOT);
    ensure!(files::errno(files::close(file)) == libc::EDQUOT);
    ensure!(saved_fragment(&cluster, &mount)? == b"one\n");
    ensure!(fs::read(&path)? == b"good");
    cluster.finish([mount])
}

#[test]
fn rewrite_survives_a_refused_write_if_it_starts_over_or_has_no_name() -> Result<()> {
    let mut cluster = start()?;
    limit_bytes(&cluster, 8)?;
    let mount = cluster.mount()?;
    let path = mount.join("v/f");
    files::write(&path, b"good")?;
    let mut file = File::create(&path)?;
    ensure!(files::errno(file.write_all(b"too large\n")) == libc::EDQUOT);
    file.set_len(0)?;
    file.write_all(b"small")?;
    files::close(file)?;
    ensure!(fs::read(&path)? == b"small");

    let mut options = File::options();
    let mut scratch = options.read(true).write(true).truncate(true).open(&path)?;
    fs::remove_file(&path)?;
    scratch.write_all(b"one\n")?;
    ensure!(files::errno(scratch.write_all(b"too large\n")) == libc::EDQUOT);
    scratch.sync_all()?;
    ensure!(readers::read(&scratch, readers::ReadMethod::Read, 0, 8)? == b"one\n");
    files::close(scratch)?;
    cluster.finish([mount])
}

#[test]
fn trash_list_says_that_a_copy_is_incomplete() -> Result<()> {
    let mut cluster = start()?;
    limit_bytes(&cluster, 8)?;
    let mount = cluster.mount_with("commit_interval=0")?;
    files::write(&mount.join("v/f"), b"12345678")?;
    let file = File::options()
        .read(true)
        .write(true)
        .open(mount.join("v/f"))?;
    file.set_len(8192)?;
    // The pages of a mapping are accepted without quota, so their commit fails.
    readers::store(&file, 8191, b"x")?;
    ensure!(files::errno(files::close(file)) == libc::EDQUOT);
    File::open(mount.path())?.sync_all()?;
    let trash = cluster.dfsctl_ok(&["trash", "list"])?;
    ensure!(trash.trim_end().ends_with(" (incomplete)"), "{trash}");
    cluster.finish([mount])
}

#[test]
fn write_once_file_is_whole_or_absent() -> Result<()> {
    let mut cluster = start()?;
    limit_bytes(&cluster, 8)?;
    let mount = cluster.mount_with("write_once")?;
    let mut file = File::create(mount.join("v/f"))?;
    file.write_all(b"one\n")?;
    ensure!(files::errno(file.write_all(b"too large\n")) == libc::EDQUOT);
    ensure!(files::errno(files::close(file)) == libc::EDQUOT);
    ensure!(files::names(&mount.join("v"))?.is_empty());
    ensure!(saved_fragment(&cluster, &mount)? == b"one\n");
    cluster.finish([mount])
}

#[test]
fn data_that_close_cannot_commit_is_in_the_trash() -> Result<()> {
    let mut cluster = Cluster::builder().faults().start()?;
    cluster.dfsctl_ok(&["mkdir", "/v"])?;
    limit_bytes(&cluster, 2 * CHUNK)?;
    let mut mount = cluster.mount_with("commit_interval=none")?;
    let other = cluster.mount()?;
    let data = files::noise(1, CHUNK + 7);
    // No other writer can take the space of an accepted write, but an administrator can. The shell
    // starts first, because a new process would close its copy of the descriptor, and so commit the
    // file.
    let mut admin = cluster.admin_command(Path::new("sh"))?;
    admin.args([
        "-c",
        "read -r _; \"$0\" --meta \"$1\" quota set /v --bytes 1M",
    ]);
    admin
        .arg(bins::path("dfsctl")?)
        .arg(cluster.meta_addresses());
    let mut admin = admin.stdin(Stdio::piped()).spawn()?;
    let mut late = File::create(mount.join("v/late"))?;
    late.write_all(&data)?;
    // This closes the pipe on which the shell waits.
    ensure!(admin.wait()?.success());
    ensure!(files::errno(files::close(late)) == libc::EDQUOT);
    mount.stop()?;

    let listed = cluster.dfsctl(&["trash", "list", "--json"])?;
    let entries: serde_json::Value = serde_json::from_str(&listed.stdout)?;
    let path = entries[0]["path"].as_str().unwrap_or_default();
    ensure!(path.starts_with("/v/late.uncommitted-"), "{entries}");
    limit_bytes(&cluster, 2 * CHUNK)?;
    ensure!(fs::read(other.join("v/late"))?.is_empty());
    cluster.dfsctl_ok(&["trash", "restore", path, "--to", "/v/saved"])?;
    ensure!(fs::read(other.join("v/saved"))? == data);
    cluster.finish([other])
}

#[test]
fn accepted_write_keeps_its_quota_against_other_mounts() -> Result<()> {
    let mut cluster = start()?;
    limit_bytes(&cluster, 2 * CHUNK)?;
    cluster.dfsctl_ok(&["quota", "set", "/v", "--inodes", "3"])?;
    let mount = cluster.mount()?;
    let other = cluster.mount()?;
    let data = files::noise(1, CHUNK + 7);
    let mut open = File::create(mount.join("v/open"))?;
    open.write_all(&data)?;

    let too_large = fs::write(other.join("v/large"), files::noise(2, CHUNK));
    ensure!(files::errno(too_large) == libc::EDQUOT);
    fs::remove_file(other.join("v/large"))?;
    // The first mount gives up what it has been granted beyond its needs.
    files::write(&other.join("v/rest"), &files::noise(3, CHUNK - 7))?;
    ensure!(files::errno(fs::create_dir(other.join("v/dir"))) == libc::EDQUOT);
    ensure!(files::errno(fs::create_dir(mount.join("v/dir"))) == libc::EDQUOT);

    files::close(open)?;
    ensure!(fs::read(other.join("v/open"))? == data);
    cluster.finish([mount, other])
}

#[test]
fn open_file_costs_only_what_it_holds() -> Result<()> {
    let mut cluster = Cluster::builder()
        .storage_flag("--capacity", "64MiB")
        .storage_flag("--reserve", "0")
        .meta_flag("--gc-grace", "1s")
        .meta_flag("--session-lease", "6s")
        .start()?;
    cluster.dfsctl_ok(&["mkdir", "/v"])?;
    limit_bytes(&cluster, 2 * CHUNK)?;
    let mount = cluster.mount_with("visibility=commit")?;
    let other = cluster.mount()?;
    let scratch = File::create(mount.join("v/scratch"))?;
    // Twice the capacity of the cluster in all.
    for round in 0..16 {
        scratch.write_all_at(&files::noise(round, 2 * CHUNK), 0)?;
    }
    scratch.set_len(CHUNK as u64)?;
    files::write(&other.join("v/rest"), &files::noise(16, CHUNK))?;
    ensure!(files::names(&other.join("v"))? == ["rest"]);
    files::close(scratch)?;
    ensure!(fs::read(other.join("v/scratch"))? == files::noise(15, 2 * CHUNK)[..CHUNK]);
    cluster.finish([mount, other])
}

#[test]
fn write_into_a_hole_needs_quota_and_a_rewrite_does_not() -> Result<()> {
    let mut cluster = start()?;
    limit_bytes(&cluster, 8)?;
    let mount = cluster.mount()?;
    let path = mount.join("v/sparse");
    files::write(&path, b"12345678")?;
    let file = File::options().write(true).open(&path)?;
    file.set_len(1 << 20)?;
    file.sync_all()?;
    file.write_all_at(b"abcd", 2)?;
    ensure!(files::errno(file.write_all_at(b"x", 4096)) == libc::EDQUOT);
    files::close(file)?;
    ensure!(fs::read(&path)?.starts_with(b"12abcd78\0"));
    cluster.finish([mount])
}

#[test]
fn new_log_keeps_its_lines_at_the_quota_and_continues() -> Result<()> {
    let mut cluster = start()?;
    limit_bytes(&cluster, 8)?;
    let mount = cluster.mount()?;
    files::write(&mount.join("v/other"), b"1234")?;
    let path = mount.join("v/log");
    let mut log = File::options().append(true).create(true).open(&path)?;
    log.write_all(b"one\n")?;
    ensure!(files::errno(log.write_all(b"two\n")) == libc::EDQUOT);
    fs::remove_file(mount.join("v/other"))?;
    log.write_all(b"two\n")?;
    files::close(log)?;
    ensure!(fs::read(path)? == b"one\ntwo\n");
    cluster.finish([mount])
}

#[test]
fn output_under_a_quota_continues_through_an_outage() -> Result<()> {
    let mut cluster = Cluster::builder().faults().start()?;
    cluster.dfsctl_ok(&["mkdir", "/v"])?;
    limit_bytes(&cluster, CHUNK)?;
    let mount = cluster.mount_with("timeout=5s")?;
    let mut log = File::create(mount.join("v/log"))?;
    log.write_all(b"one\n")?;
    log.sync_all()?;
    // Long enough for a mount to give up a grant that it has no use for.
    thread::sleep(Duration::from_secs(5));
    cluster.node("meta-1").signal(libc::SIGSTOP)?;
    let written = log.write_all(b"two\n");
    cluster.node("meta-1").signal(libc::SIGCONT)?;
    written?;
    files::close(log)?;
    ensure!(fs::read(mount.join("v/log"))? == b"one\ntwo\n");
    cluster.finish([mount])
}

#[test]
fn fallocate_checks_the_quota_and_mapped_pages_beyond_it_go_to_the_trash() -> Result<()> {
    let mut cluster = start()?;
    limit_bytes(&cluster, 8192)?;
    let mut mount = cluster.mount()?;
    let script = "
import mmap, os, sys
fd = os.open(sys.argv[1], os.O_RDWR | os.O_CREAT)
os.posix_fallocate(fd, 0, 8192)
try:
    os.posix_fallocate(fd, 0, 16384)
    sys.exit('fallocate has ignored the quota')
except OSError:
    os.ftruncate(fd, 16384)
pages = mmap.mmap(fd, 16384)
os.close(fd)
pages[:] = b'x' * 16384
os._exit(0)";
    let path = mount.join("v/mapped").display().to_string();
    files::run("python3", &["-c", script, &path])?;
    mount.stop()?;
    let trash = cluster.dfsctl_ok(&["trash", "list"])?;
    ensure!(trash.contains("/v/mapped.uncommitted-"), "{trash}");
    cluster.finish([])
}

#[test]
fn inode_quota_fails_creation() -> Result<()> {
    let mut cluster = start()?;
    // The root of the subvolume counts.
    cluster.dfsctl_ok(&["quota", "set", "/v", "--inodes", "2"])?;
    let mount = cluster.mount()?;
    files::write(&mount.join("v/f"), b"1")?;
    ensure!(files::errno(File::create(mount.join("v/g"))) == libc::EDQUOT);
    ensure!(files::errno(fs::create_dir(mount.join("v/d"))) == libc::EDQUOT);
    files::write(&mount.join("v/f"), b"2")?;
    fs::remove_file(mount.join("v/f"))?;
    fs::create_dir(mount.join("v/d"))?;
    cluster.finish([mount])
}

#[test]
fn df_shows_the_quota() -> Result<()> {
    let mut cluster = start()?;
    cluster.dfsctl_ok(&[
        "quota", "set", "/v", "--bytes", "8388608", "--inodes", "100",
    ])?;
    let mount = cluster.mount()?;
    let subtree = mount_subtree(&cluster, "/v")?;
    files::write(&subtree.join("f"), &files::noise(1, 1 << 20))?;
    for path in [subtree.path().to_owned(), mount.join("v/f")] {
        let stats = statvfs(&path)?;
        ensure!(stats.f_blocks * stats.f_frsize == 8 << 20);
        ensure!(stats.f_bavail * stats.f_frsize == 7 << 20);
        ensure!((stats.f_files, stats.f_ffree) == (100, 98));
    }
    let stats = statvfs(mount.path())?;
    ensure!(stats.f_blocks * stats.f_frsize > 8 << 20);
    cluster.finish([mount, subtree])
}

#[test]
fn write_once_policy_holds_on_every_mount() -> Result<()> {
    let mut cluster = start()?;
    cluster.dfsctl_ok(&["policy", "set", "/v", "--write-once"])?;
    let mounts = [cluster.mount()?, cluster.mount()?];
    let mut file = File::create(mounts[0].join("v/f"))?;
    file.write_all(b"a")?;
    file.sync_all()?;
    file.write_all(b"b")?;
    files::close(file)?;
    for mount in &mounts {
        let path = mount.join("v/f");
        ensure!(files::errno(OpenOptions::new().append(true).open(&path)) == libc::EPERM);
        ensure!(files::errno(File::create(&path)) == libc::EPERM);
        ensure!(fs::read(&path)? == b"ab");
    }
    fs::rename(mounts[1].join("v/f"), mounts[1].join("v/g"))?;
    fs::remove_file(mounts[1].join("v/g"))?;
    files::write(&mounts[1].join("outside"), b"1")?;
    files::write(&mounts[1].join("outside"), b"2")?;
    cluster.finish(mounts)
}

#[test]
fn rename_and_link_across_subvolumes_fail_with_exdev() -> Result<()> {
    let mut cluster = start()?;
    limit_bytes(&cluster, CHUNK)?;
    let mount = cluster.mount()?;
    let inside = mount.join("v/f");
    let outside = mount.join("f");
    let mut uncommitted = File::create(&outside)?;
    uncommitted.write_all(b"data")?;
    ensure!(files::errno(fs::rename(&outside, &inside)) == libc::EXDEV);
    files::close(uncommitted)?;
    ensure!(files::errno(fs::hard_link(&outside, &inside)) == libc::EXDEV);
    let ino = fs::metadata(&outside)?.ino();
    files::sh("mv \"$1\" \"$2\"", &[&outside, &inside])?;
    ensure!(fs::read(&inside)? == b"data" && !outside.exists());
    ensure!(fs::metadata(&inside)?.ino() != ino);
    cluster.finish([mount])
}

#[test]
fn replica_policy_applies_to_new_and_existing_data() -> Result<()> {
    let mut cluster = start()?;
    cluster.dfsctl_ok(&["policy", "set", "/v", "--replicas", "1"])?;
    let mount = cluster.mount()?;
    files::write(&mount.join("v/f"), &files::noise(1, 2 * CHUNK))?;
    ensure!(cluster.count_replicas()? == 2);
    files::write(&mount.join("outside"), &files::noise(2, CHUNK))?;
    wait::until("the file outside has three replicas", || {
        cluster.count_replicas().is_ok_and(|count| count == 5)
    })?;
    cluster.wait_healthy()?;
    cluster.dfsctl_ok(&["policy", "set", "/v", "--replicas", "2"])?;
    wait::until("the existing chunks have two replicas", || {
        cluster.count_replicas().is_ok_and(|count| count == 7)
    })?;
    cluster.finish([mount])
}

#[test]
fn snapshot_is_visible_at_once_and_can_be_mounted() -> Result<()> {
    let mut cluster = start()?;
    let mount = cluster.mount()?;
    let data = files::noise(1, CHUNK);
    files::write(&mount.join("v/f"), &data)?;
    for name in ["one", "two"] {
        let snapshot = mount.join("v/.snapshot").join(name);
        ensure!(!snapshot.exists());
        cluster.dfsctl_ok(&["snapshot", "create", "/v", name])?;
        ensure!(fs::read(snapshot.join("f"))? == data);
        ensure!(files::names(&mount.join("v/.snapshot"))?.contains(&name.into()));
    }
    ensure!(files::names(&mount.join("v"))? == ["f"]);
    let old = mount.join("v/.snapshot/one/f");
    ensure!(files::errno(File::create(&old)) == libc::EROFS);
    files::sh("cp \"$1\" \"$2\"", &[&old, &mount.join("copy")])?;
    ensure!(fs::read(mount.join("copy"))? == data);
    ensure!(cluster.count_replicas()? <= 3, "the copy shares its chunk");

    fs::remove_file(mount.join("v/f"))?;
    let snapshot = mount_subtree(&cluster, "/v/.snapshot/one")?;
    ensure!(fs::read(snapshot.join("f"))? == data);
    let flags = statvfs(snapshot.path())?.f_flag;
    ensure!(flags.contains(StatVfsMountFlags::RDONLY));
    cluster.finish([mount, snapshot])
}
