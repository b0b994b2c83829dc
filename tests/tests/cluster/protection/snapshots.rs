//! Snapshots, subvolumes, policies and tree removal, through `dfsctl` and real mounts.

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::OsStr,
    fs::{self, File},
    io::Write as _,
    ops::RangeInclusive,
    os::unix::{
        ffi::OsStrExt as _,
        fs::{FileExt as _, MetadataExt as _},
    },
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    thread,
};

use anyhow::{Context as _, Result, bail, ensure};
use dfs_tests::{
    Cluster, Mount, Output,
    files::{self, CHUNK},
    require, wait,
};
use dfs_types::credential::{AccessScope, IdentityMapping, Role};
use serde_json::{Value, json};

/// Runs `dfsctl` with the words of `line`, and checks its exit code.
pub(crate) fn dfsctl(cluster: &Cluster, code: i32, line: &str) -> Result<Output> {
    let output = cluster.dfsctl(&line.split(' ').collect::<Vec<_>>())?;
    ensure!(output.code == code, "{line}: want code {code}: {output:?}");
    Ok(output)
}

pub(crate) fn dfsctl_json(cluster: &Cluster, line: &str) -> Result<Value> {
    let output = dfsctl(cluster, 0, &format!("{line} --json"))?;
    serde_json::from_str(&output.stdout).with_context(|| format!("{line}: {output:?}"))
}

/// Checks that `dfsctl` fails with `code`, and that its error contains `text`.
pub(crate) fn ensure_rejected(cluster: &Cluster, code: i32, line: &str, text: &str) -> Result<()> {
    let output = dfsctl(cluster, code, line)?;
    ensure!(output.stderr.contains(text), "{line}: {output:?}");
    Ok(())
}

/// The values of `key` in the array that `dfsctl` prints.
pub(crate) fn column(cluster: &Cluster, line: &str, key: &str) -> Result<Value> {
    let rows = dfsctl_json(cluster, line)?;
    let rows = rows.as_array().context("an array")?;
    Ok(rows.iter().map(|row| row[key].clone()).collect())
}

/// Runs a shell script in `dir` until its first error.
pub(crate) fn run(dir: &Path, script: &str) -> Result<String> {
    files::sh(&format!("set -e; umask 022; cd \"$1\"; {script}"), &[dir])
}

/// Checks that a shell command fails in `dir`, and prints `message`.
pub(crate) fn ensure_fails(dir: &Path, command: &str, message: &str) -> Result<()> {
    let output = run(dir, &format!("export LC_ALL=C; ! ({command}) 2>&1"))?;
    ensure!(output.contains(message), "{command}: {output:?}");
    Ok(())
}

/// Everything that a snapshot preserves of each inode below `root`, by relative path.
pub(crate) fn describe_tree(root: &Path) -> Result<BTreeMap<PathBuf, String>> {
    let mut tree = BTreeMap::new();
    let mut pending = vec![root.to_owned()];
    while let Some(path) = pending.pop() {
        let metadata = fs::symlink_metadata(&path)?;
        let content = if metadata.is_dir() {
            pending.extend(files::names(&path)?.iter().map(|name| path.join(name)));
            String::new()
        } else if metadata.is_file() {
            format!("{} in {} blocks", files::sha256(&path)?, metadata.blocks())
        } else if metadata.is_symlink() {
            fs::read_link(&path)?.display().to_string()
        } else {
            metadata.rdev().to_string()
        };
        let description = format!(
            "{:o} {}:{} links {} mtime {:?} xattrs {:?} {content}",
            metadata.mode(),
            metadata.uid(),
            metadata.gid(),
            metadata.nlink(),
            metadata.modified()?,
            xattrs(&path)?,
        );
        tree.insert(path.strip_prefix(root)?.to_owned(), description);
    }
    Ok(tree)
}

fn xattrs(path: &Path) -> Result<BTreeMap<String, Vec<u8>>> {
    let mut names = [0; 1024];
    let length = rustix::fs::llistxattr(path, &mut names[..])?;
    let mut xattrs = BTreeMap::new();
    for name in names[..length].split(|byte| *byte == 0) {
        if !name.is_empty() {
            let mut value = [0; 1024];
            let length = rustix::fs::lgetxattr(path, OsStr::from_bytes(name), &mut value[..])?;
            xattrs.insert(name.escape_ascii().to_string(), value[..length].to_vec());
        }
    }
    Ok(xattrs)
}

pub(crate) fn ensure_tree(root: &Path, expected: &BTreeMap<PathBuf, String>) -> Result<()> {
    let found = describe_tree(root)?;
    let paths: BTreeSet<_> = found.keys().chain(expected.keys()).collect();
    for path in paths {
        ensure!(
            found.get(path) == expected.get(path),
            "{}: {:?} instead of {:?}",
            root.join(path).display(),
            found.get(path),
            expected.get(path)
        );
    }
    Ok(())
}

pub(crate) fn set_xattr(path: &Path, name: &str, value: &[u8]) -> Result<()> {
    let flags = rustix::fs::XattrFlags::empty();
    Ok(rustix::fs::setxattr(path, name, value, flags)?)
}

/// Mounts the directory `dir` with a new credential.
fn mount_scoped(cluster: &Cluster, name: &str, dir: &str, scope: AccessScope) -> Result<Mount> {
    let credentials = cluster.issue(name, Role::Client, scope)?;
    Mount::start(
        cluster,
        &format!("{}:{dir}", cluster.meta_addresses()),
        &cluster.dir().join(name),
        &format!("credentials={}", credentials.display()),
        cluster.log(name),
    )
}

fn wait_for_replicas(cluster: &Cluster, count: usize) -> Result<()> {
    let mut found = None;
    wait::until(&format!("the storage nodes hold {count} replicas"), || {
        found = cluster.count_replicas().ok();
        found == Some(count)
    })
    .with_context(|| format!("found {found:?}"))
}

#[test]
fn snapshot_is_a_hidden_read_only_copy() -> Result<()> {
    let mut cluster = Cluster::builder().meta_flag("--gc-grace", "1s").start()?;
    let mount = cluster.mount()?;
    let data = mount.join("data");
    run(
        mount.path(),
        "mkdir -p data/sub other; cd data; echo one > f; echo kept > sub/g; ln -s f link",
    )?;
    files::write(&data.join("big"), &files::noise(1, CHUNK + 7))?;
    let before = describe_tree(&data)?;

    let created = dfsctl(&cluster, 0, "snapshot create /data first")?;
    ensure!(
        created.stdout == "created /data/.snapshot/first\n" && created.stderr.contains("EXDEV"),
        "{created:?}"
    );
    run(&data, "echo two >> f; rm big; echo new > sub/h")?;
    let first = data.join(".snapshot/first");
    ensure!(first.exists());
    ensure_tree(&first, &before)?;
    ensure!(files::names(&data)? == ["f", "link", "sub"]);
    ensure!(files::names(&data.join(".snapshot"))? == ["first"]);
    for command in [
        "echo x >> f",
        "echo x > new",
        "rm f",
        "mv f g",
        "mkdir d",
        "mkdir ../second",
        "chmod 0 f",
    ] {
        ensure_fails(&first, command, "Read-only file system")?;
    }
    let moved = fs::rename(data.join("f"), mount.join("other/f"));
    ensure!(files::errno(moved) == libc::EXDEV);

    let source = "/data/.snapshot/first";
    let mut mounted = mount_scoped(&cluster, "first", source, AccessScope::default())?;
    ensure_tree(mounted.path(), &before)?;
    ensure_fails(mounted.path(), "echo x > f", "Read-only file system")?;
    mounted.stop()?;
    check_file_commands(&cluster, &first)?;

    // The trash also refers to the chunks of `big`.
    dfsctl(&cluster, 0, "trash empty --yes")?;
    let listed = dfsctl_json(&cluster, "snapshot list /data")?;
    ensure!(
        listed[0]["inodes"] == 6 && listed[0]["bytes"] == CHUNK + 7 + 9,
        "{listed}"
    );
    wait::until("the removed file is exclusive to the snapshot", || {
        let exclusive = column(&cluster, "snapshot list /data", "exclusive_bytes");
        exclusive.is_ok_and(|exclusive| exclusive == json!([CHUNK + 7]))
    })?;

    ensure_rejected(&cluster, 4, "snapshot create /data first", "another name")?;
    ensure_rejected(&cluster, 3, "snapshot list /other", "not a subvolume")?;
    ensure_rejected(&cluster, 3, "snapshot delete /data x", "snapshot list")?;
    ensure_rejected(&cluster, 1, "subvolume remove /data", "has snapshots")?;
    ensure_rejected(&cluster, 2, "snapshot delete /data first", "--yes")?;
    dfsctl(&cluster, 0, "snapshot delete /data first --yes")?;
    ensure!(!first.exists());

    // Default names do not collide within one second.
    let names = [
        dfsctl_json(&cluster, "snapshot create /data")?["name"].clone(),
        dfsctl_json(&cluster, "snapshot create /data")?["name"].clone(),
    ];
    ensure!(column(&cluster, "snapshot list /data", "name")? == json!(names));
    let scheduled = dfsctl_json(&cluster, "snapshot schedule /other --weekly 2")?;
    ensure!(scheduled["schedule"] == json!({ "hourly": 0, "daily": 0, "weekly": 2 }));
    wait::until("the leader takes the scheduled snapshot", || {
        let periods = column(&cluster, "snapshot list /other", "period");
        periods.is_ok_and(|periods| periods[0] == "weekly")
    })?;
    cluster.finish([mount])
}

#[test]
fn snapshots_and_quotas_cover_nested_subvolumes() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mount = cluster.mount()?;
    let home = mount.join("home");
    run(
        mount.path(),
        "mkdir -p home/one home/two; echo 1 > home/one/f; echo 2 > home/two/f",
    )?;
    dfsctl(&cluster, 0, "quota set /home/one --bytes 3M")?;
    dfsctl(&cluster, 0, "snapshot create / all")?;
    dfsctl(&cluster, 0, "quota set /home/two --bytes 3M")?;
    dfsctl(&cluster, 0, "quota set /home --bytes 4M")?;
    let before = describe_tree(&home)?;

    let write = |size, path| format!("dd if=/dev/zero of={path} bs=1k count={size} conv=fsync");
    ensure_fails(&home, &write(3500, "one/big"), "Disk quota exceeded")?;
    run(&home, &write(2500, "one/big"))?;
    ensure_fails(&home, &write(2500, "two/big"), "Disk quota exceeded")?;
    run(
        &home,
        "rm -f two/big; echo changed > two/f; mv one/f two/moved",
    )?;
    ensure_tree(&mount.join(".snapshot/all/home"), &before)?;
    ensure!(column(&cluster, "snapshot list /", "name")? == json!(["all"]));
    let diff = dfsctl(&cluster, 0, "snapshot diff / all")?.stdout;
    ensure!(diff.contains("+ /home/two/moved\n"), "{diff}");

    run(&home, "mkdir three; echo 3 > three/f")?;
    dfsctl(&cluster, 0, "subvolume create /home/three")?;
    let restore = "snapshot restore /home all --yes";
    ensure_rejected(&cluster, 1, restore, "subvolume remove /home/three")?;
    ensure!(home.join("three/f").exists());
    dfsctl(&cluster, 0, "subvolume remove /home/three")?;
    dfsctl(&cluster, 0, restore)?;
    ensure_tree(&home, &before)?;
    cluster.finish([mount])
}

#[test]
fn mount_of_a_snapshot_reports_the_original_inode_numbers() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mount = cluster.mount()?;
    run(mount.path(), "mkdir d; echo 1 > d/f; ln d/f g; ln -s g s")?;
    dfsctl(&cluster, 0, "snapshot create / first")?;
    let list = "find . -printf '%i %C@ %p\\n' | sort; ls -i d; cat s";
    let expected = run(mount.path(), list)?;
    run(mount.path(), "echo 2 > d/f")?;
    let scope = AccessScope::default();
    let mut mounted = mount_scoped(&cluster, "first", "/.snapshot/first", scope)?;
    let listed = run(mounted.path(), list)?;
    ensure!(listed == expected, "{listed} instead of {expected}");
    mounted.stop()?;
    cluster.finish([mount])
}

/// Checks the commands that read files, on the snapshot that is mounted at `first`.
fn check_file_commands(cluster: &Cluster, first: &Path) -> Result<()> {
    for (line, expected) in [
        ("ls /data", "f\nlink\nsub/\n"),
        ("ls /data/.snapshot", "first/\n"),
        ("ls /data/.snapshot/first", "big\nf\nlink\nsub/\n"),
        ("cat /data/.snapshot/first/f", "one\n"),
        ("du /data", "/data: 17 B in 6 inodes\n"),
        ("du /data/sub", "/data/sub: 9 B in 3 inodes\n"),
        (
            "du /data/.snapshot/first/sub",
            "/data/.snapshot/first/sub: 5 B in 2 inodes\n",
        ),
    ] {
        let output = dfsctl(cluster, 0, line)?;
        ensure!(output.stdout == expected, "{line}: {output:?}");
    }
    let stat = dfsctl_json(cluster, "stat /data/.snapshot/first/big")?;
    ensure!(stat["layout"]["chunks"] == 2, "{stat}");
    cluster.wait_healthy()?;
    for (path, chunks) in [("/", 4), ("/data/.snapshot", 4), ("/data/sub", 2)] {
        let checked = dfsctl_json(cluster, &format!("fsck {path} --verify"))?;
        ensure!(checked["chunks"] == chunks, "{path}: {checked}");
    }
    let copy = cluster.scratch()?.join("copy");
    let name = "/data/.snapshot/first";
    let out = copy.display().to_string();
    cluster.dfsctl_ok(&["download", "-r", "--name", name, "--out", &out])?;
    files::same_tree(&copy, first)?;
    ensure_rejected(cluster, 1, "rm /data/.snapshot/first/f", "read-only")
}

#[test]
fn scopes_and_permissions_apply_inside_snapshots() -> Result<()> {
    require::root()?;
    let mut cluster = Cluster::builder().start()?;
    let full = cluster.mount()?;
    run(
        full.path(),
        "mkdir -p a/closed b; echo secret > b/f; cd a; echo public > public
         echo private > private; chmod 600 private; echo x > closed/f; chmod 700 closed",
    )?;
    dfsctl(&cluster, 0, "snapshot create /a s")?;
    dfsctl(&cluster, 0, "snapshot create /b s")?;
    // Permissions in a snapshot are those at the time when it was taken.
    run(full.path(), "chmod 644 a/private; chmod 755 a/closed")?;

    let scope = AccessScope {
        path: "/a".parse()?,
        read_only: false,
        identity: IdentityMapping::RootSquash,
    };
    let squashed = mount_scoped(&cluster, "squashed", "/a", scope)?;
    let snapshot = squashed.join(".snapshot/s");
    ensure!(run(&snapshot, "cat public ../../private")? == "public\nprivate\n");
    for command in ["cat private", "ls closed", "cat closed/f"] {
        ensure_fails(&snapshot, command, "Permission denied")?;
    }
    let credentials = cluster.credentials_option("squashed");
    for command in [
        &["cat", "/b/.snapshot/s/f"][..],
        &["snapshot", "create", "/a", "mine"],
        &["snapshot", "delete", "/a", "s", "--yes"],
        &["quota", "clear", "/a"],
    ] {
        let output = cluster.dfsctl(&[&[credentials.as_str()], command].concat())?;
        ensure!(output.code == 10, "{command:?}: {output:?}");
    }
    cluster.finish([squashed, full])
}

#[test]
fn diff_lists_changed_paths() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mount = cluster.mount()?;
    let data = mount.join("data");
    run(
        mount.path(),
        "mkdir -p data/d data/idle; cd data; for f in d/edited d/removed idle/f; do echo 1 > $f; done",
    )?;
    dfsctl(&cluster, 0, "snapshot create /data a")?;
    run(&data, "echo 2 >> d/edited; rm d/removed; echo 3 > d/added")?;
    dfsctl(&cluster, 0, "snapshot create /data b")?;
    ensure!(dfsctl_json(&cluster, "snapshot diff /data b")? == json!([]));
    run(&data, "chmod 600 idle/f")?;

    let sorted_diff = |arguments: &str| -> Result<Vec<String>> {
        let output = dfsctl(&cluster, 0, &format!("snapshot diff /data {arguments}"))?;
        let mut lines: Vec<_> = output.stdout.lines().map(str::to_owned).collect();
        lines.sort();
        Ok(lines)
    };
    let mut expected = vec![
        "+ /data/d/added",
        "- /data/d/removed",
        "M /data/d/",
        "M /data/d/edited",
    ];
    ensure!(sorted_diff("a b")? == expected, "{:?}", sorted_diff("a b"));
    expected.push("M /data/idle/f");
    ensure!(sorted_diff("a")? == expected, "{:?}", sorted_diff("a"));
    let ino = dfsctl_json(&cluster, "stat /data/idle/f")?["ino"].clone();
    let changes = dfsctl_json(&cluster, "snapshot diff /data b")?;
    let change = json!({
        "change": "modified", "path": "/data/idle/f", "kind": "file", "ino": ino, "size": 2,
    });
    ensure!(changes == json!([change]), "{changes}");
    ensure_rejected(&cluster, 2, "snapshot diff /data b a", "older")?;
    cluster.finish([mount])
}

#[test]
fn restore_makes_the_tree_equal_to_the_snapshot() -> Result<()> {
    require::root()?;
    let mut cluster = Cluster::builder().start()?;
    let mut mount = cluster.mount()?;
    let data = mount.join("data");
    run(
        mount.path(),
        "mkdir -p data/gone/deep data/shared data/was_dir data/acl; cd data
         for f in untouched edited chmodded was_file was_dir/f gone/deep/f shared/f acl/f a1 b1; do
             echo $f > $f
         done
         ln a1 gone/a2; ln b1 b2; ln -s edited link; mkfifo fifo; mknod device c 1 3
         truncate -s 20M sparse; echo end >> sparse
         chown 7:8 gone/deep/f gone shared/f; chmod 4750 gone/deep/f
         chgrp 9 shared; chmod 2775 shared
         setfacl -m u:7:r chmodded gone/deep; setfacl -d -m g:8:rwx acl gone",
    )?;
    set_xattr(&data.join("chmodded"), "user.kept", b"old")?;
    set_xattr(&data.join("gone"), "user.dir", b"x")?;
    let before = describe_tree(&data)?;
    let identity = |path: &str| -> Result<(Value, Value)> {
        let stat = dfsctl_json(&cluster, &format!("stat {path}"))?;
        Ok((stat["ino"].clone(), stat["generation"].clone()))
    };
    dfsctl(&cluster, 0, "snapshot create /data s")?;
    let untouched = identity("/data/untouched")?;
    let chmodded = identity("/data/chmodded")?;

    // `b1` loses its first name and `a1` all of them.
    run(
        &data,
        "echo more >> edited; setfacl -b chmodded; chown 5:5 chmodded; chmod 600 chmodded
         rm -r gone a1 b1 link fifo device sparse was_file was_dir shared/f acl/f
         mkdir -p was_file/x extra/deep; echo x > was_dir; echo x > extra/deep/f; ln b2 extra/b3
         ln -s elsewhere link; chmod 700 .",
    )?;
    set_xattr(&data.join("chmodded"), "user.kept", b"new")?;
    set_xattr(&data.join("chmodded"), "user.extra", b"x")?;
    let changed = describe_tree(&data)?;
    cluster.wait_healthy()?;
    let replicas = cluster.count_replicas()?;

    ensure_rejected(&cluster, 2, "snapshot restore /data s", "--yes")?;
    ensure_rejected(&cluster, 3, "snapshot restore /data/extra s", "not exist")?;
    ensure_rejected(
        &cluster,
        3,
        "snapshot restore /data/gone/a2 s",
        "/data/gone",
    )?;
    let restored = dfsctl_json(&cluster, "snapshot restore /data s --yes")?;
    mount.remount()?;
    ensure_tree(&data, &before)?;
    ensure!(fs::metadata(data.join("a1"))?.ino() == fs::metadata(data.join("gone/a2"))?.ino());
    ensure!(identity("/data/untouched")? == untouched);
    ensure!(identity("/data/chmodded")?.0 == chmodded.0);
    ensure!(cluster.count_replicas()? <= replicas, "no copies");

    // Repeating a restore is how an interrupted one is completed.
    dfsctl(&cluster, 0, "snapshot restore /data s --yes")?;
    mount.remount()?;
    ensure_tree(&data, &before)?;

    let safety = restored["safety_snapshot"].as_str().context("a name")?;
    ensure!(safety.starts_with("before-restore-"), "{restored}");
    dfsctl(&cluster, 0, &format!("snapshot restore /data {safety} -y"))?;
    mount.remount()?;
    ensure_tree(&data, &changed)?;

    dfsctl(&cluster, 0, "snapshot restore /data/edited s --yes")?;
    dfsctl(&cluster, 0, "snapshot restore /data/was_file s --yes")?;
    ensure!(dfsctl(&cluster, 0, "cat /data/edited")?.stdout == "edited\n");
    ensure!(dfsctl(&cluster, 0, "cat /data/was_file")?.stdout == "was_file\n");
    ensure!(dfsctl(&cluster, 0, "cat /data/was_dir")?.stdout == "x\n");
    cluster.finish([mount])
}

#[test]
fn restore_works_at_the_quota_under_write_once() -> Result<()> {
    // More entries than fit into one page of a listing.
    const FILES: u64 = 1100;
    let mut cluster = Cluster::builder().expect_log("write-once policy").start()?;
    let source = cluster.scratch()?.join("source");
    fs::create_dir(&source)?;
    for n in 0..FILES {
        fs::write(source.join(n.to_string()), "")?;
    }
    fs::write(source.join("0"), files::noise(1, 4096))?;
    let file = source.display().to_string();
    cluster.dfsctl_ok(&["upload", "-r", "--file", &file, "--name", "/data/z"])?;
    dfsctl(&cluster, 0, "snapshot create /data s")?;
    // `a` must be removed before anything in `z` can be created.
    dfsctl(&cluster, 0, "mv /data/z /data/a")?;
    let quota = format!("quota set /data --bytes 4096 --inodes {}", FILES + 2);
    dfsctl(&cluster, 0, &quota)?;
    dfsctl(&cluster, 0, "policy set /data --write-once")?;

    let restored = dfsctl_json(&cluster, "snapshot restore /data s --yes")?;
    ensure!(
        restored["removed"] == FILES + 1 && restored["created"] == FILES + 1,
        "{restored}"
    );
    let mount = cluster.mount()?;
    ensure!(files::names(&mount.join("data"))? == ["z"]);
    ensure!(files::names(&mount.join("data/z"))? == files::names(&source)?);
    ensure!(fs::read(mount.join("data/z/0"))? == files::noise(1, 4096));
    ensure_fails(&mount.join("data/z"), "echo x >> 0", "not permitted")?;
    let cleared = dfsctl_json(&cluster, "policy clear /data --write-once")?;
    ensure!(cleared["policy"]["write_once"] == false, "{cleared}");
    cluster.finish([mount])
}

#[test]
fn restore_that_would_exceed_the_quota_changes_nothing() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mount = cluster.mount()?;
    run(
        mount.path(),
        "mkdir -p team/big team/work; cd team
         head -c 600000 /dev/zero > big/f; head -c 100000 /dev/zero > work/f",
    )?;
    dfsctl(&cluster, 0, "quota set /team --bytes 1200000")?;
    dfsctl(&cluster, 0, "snapshot create /team s")?;
    run(mount.path(), "echo edit >> team/work/f")?;
    dfsctl(&cluster, 0, "rm -r /team/big")?;
    for path in ["/team", "/team/big"] {
        let output = cluster.dfsctl(&["snapshot", "restore", path, "s", "--yes"])?;
        ensure!(
            output.code != 0 && output.stderr.contains("nothing was changed"),
            "{output:?}"
        );
    }
    ensure!(column(&cluster, "snapshot list /team", "name")? == json!(["s"]));
    ensure!(dfsctl_json(&cluster, "stat /team/work/f")?["size"] == 100_005);

    // This part fits. A file that keeps a name elsewhere frees nothing.
    dfsctl(&cluster, 0, "quota set /team --bytes 750000")?;
    run(mount.path(), "ln team/work/f team/link")?;
    let restore = ["snapshot", "restore", "/team/work", "s", "--yes"];
    ensure!(
        cluster
            .dfsctl(&restore)?
            .stderr
            .contains("nothing was changed")
    );
    fs::remove_file(mount.join("team/link"))?;
    cluster.dfsctl_ok(&restore)?;
    ensure!(dfsctl_json(&cluster, "stat /team/work/f")?["size"] == 100_000);
    cluster.finish([mount])
}

const BLOCK: usize = 4096;
const BLOCKS: u64 = 8;
/// Length of a log record. It divides the page size, so that an append is a single write.
const RECORD: usize = 64;

/// The files of one writer, by name.
type WriterFiles = BTreeMap<String, Vec<u8>>;

/// One step of a writer. Each is a single commit, so every state of the writer's directory is the
/// result of a prefix of its steps.
enum WriterStep {
    Overwrite { offset: usize, block: Vec<u8> },
    Create(Vec<u8>),
    Publish,
    Append(Vec<u8>),
}

impl WriterStep {
    fn new(writer: u64, number: u64) -> Self {
        let seed = number * 2 + writer;
        match number % 4 {
            0 => Self::Overwrite {
                offset: (number / 4 * 3 % BLOCKS) as usize * BLOCK,
                block: files::noise(seed, BLOCK),
            },
            1 => Self::Create(files::noise(seed, 100)),
            2 => Self::Publish,
            _ => Self::Append(files::noise(seed, RECORD)),
        }
    }

    fn initial_files() -> WriterFiles {
        let db = files::noise(0, BLOCKS as usize * BLOCK);
        BTreeMap::from([("db".to_owned(), db), ("log".to_owned(), Vec::new())])
    }

    fn perform(&self, dir: &Path) -> std::io::Result<()> {
        match self {
            Self::Overwrite { offset, block } => {
                let file = File::options().write(true).open(dir.join("db"))?;
                file.write_all_at(block, *offset as u64)?;
                file.sync_all()
            }
            Self::Create(content) => files::write(&dir.join("next"), content),
            Self::Publish => fs::rename(dir.join("next"), dir.join("current")),
            Self::Append(record) => {
                let mut file = File::options().append(true).open(dir.join("log"))?;
                file.write_all(record)?;
                file.sync_all()
            }
        }
    }

    fn apply(self, model: &mut WriterFiles) {
        match self {
            Self::Overwrite { offset, block } => {
                let db = model.entry("db".to_owned()).or_default();
                db[offset..offset + BLOCK].copy_from_slice(&block);
            }
            Self::Create(content) => drop(model.insert("next".to_owned(), content)),
            Self::Publish => {
                let content = model.remove("next").expect("the previous step created it");
                model.insert("current".to_owned(), content);
            }
            Self::Append(record) => model.entry("log".to_owned()).or_default().extend(record),
        }
    }
}

/// Checks that `dir` is the result of the first `n` steps of `writer`, for some `n` in `steps`.
fn ensure_prefix(dir: &Path, writer: u64, steps: &RangeInclusive<u64>) -> Result<()> {
    let mut found = WriterFiles::new();
    for name in files::names(dir)? {
        found.insert(name.display().to_string(), fs::read(dir.join(&name))?);
    }
    let mut model = WriterStep::initial_files();
    for number in 0..=*steps.end() {
        if steps.contains(&number) && model == found {
            return Ok(());
        }
        let step = WriterStep::new(writer, number);
        // A new file is empty between its `open` and its `close`.
        if matches!(step, WriterStep::Create(_)) && steps.contains(&number) {
            WriterStep::Create(Vec::new()).apply(&mut model);
            if model == found {
                return Ok(());
            }
        }
        step.apply(&mut model);
    }
    bail!("{} is not the state after {steps:?} steps", dir.display())
}

/// Takes snapshots `0`, `1` and so on of `/data`, while one writer on each mount modifies its own
/// subdirectory. Returns, for each snapshot and writer, how many steps it may contain.
fn snapshot_during_writes(
    cluster: &Cluster,
    dirs: &[PathBuf; 2],
    count: usize,
) -> Result<Vec<[RangeInclusive<u64>; 2]>> {
    let stop = AtomicBool::new(false);
    let completed = [AtomicU64::new(0), AtomicU64::new(0)];
    let progress = || [0, 1].map(|writer| completed[writer].load(Ordering::SeqCst));
    let write = |writer: usize| -> Result<()> {
        // SAFETY: this thread uses only the files that it opens.
        unsafe { files::unshare_descriptors() }?;
        while !stop.load(Ordering::SeqCst) {
            let number = completed[writer].load(Ordering::SeqCst);
            WriterStep::new(writer as u64, number).perform(&dirs[writer])?;
            completed[writer].store(number + 1, Ordering::SeqCst);
        }
        Ok(())
    };
    thread::scope(|scope| {
        let write = &write;
        let writers = [0, 1].map(|writer| scope.spawn(move || write(writer)));
        let bounds = (0..count).map(|snapshot| {
            let previous = progress();
            wait::until("both writers make progress", || {
                let has_failed = writers.iter().any(thread::ScopedJoinHandle::is_finished);
                let now = progress();
                has_failed || (now[0] >= previous[0] + 5 && now[1] >= previous[1] + 5)
            })?;
            let before = progress();
            dfsctl(cluster, 0, &format!("snapshot create /data {snapshot}"))?;
            let after = progress();
            // The step that was in progress may have been committed too.
            Ok([0, 1].map(|writer| before[writer]..=after[writer] + 1))
        });
        let bounds = bounds.collect();
        stop.store(true, Ordering::SeqCst);
        for writer in writers {
            writer.join().expect("the writer does not panic")?;
        }
        bounds
    })
}

#[test]
fn snapshots_under_writes_are_consistent_and_never_change() -> Result<()> {
    let mut cluster = Cluster::builder()
        .storages(4)
        .meta_flag("--compaction-eager", "")
        .meta_flag("--gc-grace", "1s")
        .meta_flag("--trim-grace", "1s")
        .meta_flag("--chunk-report-delay", "1s")
        .meta_flag("--orphan-grace", "10s")
        .meta_flag("--session-lease", "5s")
        .faults()
        .start()?;
    let mut mount = cluster.mount()?;
    let mut second = cluster.mount()?;
    let dirs = [mount.join("data/0"), second.join("data/1")];
    for dir in &dirs {
        fs::create_dir_all(dir)?;
        for (name, content) in WriterStep::initial_files() {
            files::write(&dir.join(name), &content)?;
        }
    }
    let bounds = snapshot_during_writes(&cluster, &dirs, 6)?;
    second.stop()?;

    let root = mount.join("data/.snapshot");
    let mut snapshots = BTreeMap::new();
    for (snapshot, bounds) in bounds.iter().enumerate() {
        let dir = root.join(snapshot.to_string());
        ensure!(dir.exists());
        for (writer, steps) in (0..).zip(bounds) {
            ensure_prefix(&dir.join(writer.to_string()), writer, steps)?;
        }
        snapshots.insert(snapshot, describe_tree(&dir)?);
    }
    let mut ensure_unchanged = |snapshots: &BTreeMap<usize, _>, after: &str| -> Result<()> {
        mount.remount()?;
        for (snapshot, tree) in snapshots {
            ensure_tree(&root.join(snapshot.to_string()), tree)
                .context(format!("after {after}"))?;
        }
        Ok(())
    };

    // The log becomes fragmented enough to be rewritten with the extents that the snapshots
    // contain.
    const APPENDS: u64 = 32;
    for number in 0..APPENDS {
        WriterStep::Append(files::noise(number, RECORD)).perform(&dirs[0])?;
    }
    wait::until("the live file is compacted", || {
        let stat = dfsctl_json(&cluster, "stat /data/0/log");
        stat.is_ok_and(|stat| {
            stat["layout"]["extents"]
                .as_u64()
                .is_some_and(|n| n < APPENDS)
        })
    })?;
    dfsctl(&cluster, 0, "rm -r /data/0 /data/1")?;
    dfsctl(&cluster, 0, "trash retention 1s --yes")?;
    wait::until("the trash expires and is released", || {
        let reclaimable = cluster.status().unwrap_or_default()["reclaimable"].clone();
        reclaimable["trash"]["files"] == 0 && reclaimable["garbage"]["files"] == 0
    })?;
    ensure_unchanged(&snapshots, "compaction and trash expiry")?;

    cluster.kill("meta-1")?;
    cluster.start("meta-1")?;
    cluster.wait_alive(4)?;
    for snapshot in [0, 2, 5] {
        dfsctl(&cluster, 0, &format!("snapshot delete /data {snapshot} -y"))?;
        snapshots.remove(&snapshot);
    }
    cluster.kill("storage-1")?;
    // Only the snapshots refer to the chunks, and fsck succeeds only with three live replicas.
    wait::until("the chunks of the snapshots are repaired", || {
        dfsctl(&cluster, 0, "fsck /data/.snapshot --verify").is_ok()
    })?;
    ensure_unchanged(&snapshots, "a restart, deletions and repair")?;

    cluster.start("storage-1")?;
    for snapshot in snapshots.keys() {
        dfsctl(&cluster, 0, &format!("snapshot delete /data {snapshot} -y"))?;
    }
    wait_for_replicas(&cluster, 0)?;
    cluster.finish([mount])
}

#[test]
fn removed_tree_is_restored_as_a_whole() -> Result<()> {
    let mut cluster = Cluster::builder().meta_flag("--gc-grace", "1s").start()?;
    let mut mount = cluster.mount()?;
    let tree = mount.join("top/data/tree");
    run(
        mount.path(),
        "mkdir -p top/data/tree/a/empty; cd top/data/tree
         echo 1 > f; ln f a/g; ln -s f link; chown 7:8 a; chmod 750 a",
    )?;
    let before = describe_tree(&tree)?;
    let usage = dfsctl_json(&cluster, "du /top/data/tree")?;
    ensure!(usage["bytes"] == 2 && usage["inodes"] == 5, "{usage}");
    dfsctl(&cluster, 0, "quota set /top/data --inodes 100")?;
    for line in ["rm -r /top", "rm -r /top/data"] {
        ensure_rejected(&cluster, 1, line, "dfsctl subvolume remove /top/data")?;
    }

    let removed = dfsctl(&cluster, 0, "rm -r /top/data/tree")?;
    ensure!(removed.stderr.contains("trash empty"), "{removed:?}");
    ensure!(!tree.exists());
    ensure!(column(&cluster, "trash list", "tree")? == json!([true]));
    // Only the top of the tree has lost its name.
    ensure!(column(&cluster, "quota list", "inodes")? == json!([5]));
    ensure!(dfsctl_json(&cluster, "fsck")?["files"] == 0);
    let inside = "trash restore /top/data/tree/f";
    ensure_rejected(&cluster, 3, inside, "in a removed tree")?;
    let outside = "trash restore /top/data/tree --to /tree";
    ensure_rejected(&cluster, 1, outside, "subvolume")?;
    dfsctl(&cluster, 0, "trash restore /top/data/tree")?;
    mount.remount()?;
    ensure_tree(&tree, &before)?;

    dfsctl(&cluster, 0, "rm -r /top/data/tree")?;
    ensure_rejected(&cluster, 2, "trash empty /top", "1 directory tree")?;
    dfsctl(&cluster, 0, "trash empty /top/data/tree --yes")?;
    ensure!(column(&cluster, "quota list", "inodes")? == json!([1]));
    wait_for_replicas(&cluster, 0)?;
    dfsctl(&cluster, 0, "subvolume remove /top/data")?;
    ensure!(dfsctl_json(&cluster, "subvolume list")? == json!([]));
    dfsctl(&cluster, 0, "rm -r /top")?;
    cluster.finish([mount])
}

#[test]
fn policy_overrides_trash_retention_and_replicas() -> Result<()> {
    let mut cluster = Cluster::builder()
        .meta_flag("--gc-grace", "1s")
        .meta_flag("--trim-grace", "1s")
        .start()?;
    let mount = cluster.mount()?;
    run(
        mount.path(),
        "for dir in kept none short two; do mkdir $dir; echo x > $dir/f; done",
    )?;
    cluster.wait_healthy()?;
    dfsctl(&cluster, 0, "policy set /none --trash-retention 0")?;
    dfsctl(&cluster, 0, "policy set /short --trash-retention 1h")?;
    for dir in ["kept", "none", "short"] {
        dfsctl(&cluster, 0, &format!("rm /{dir}/f"))?;
    }
    let trashed = || column(&cluster, "trash list", "path");
    ensure!(trashed()? == json!(["/kept/f", "/short/f"]));
    let shorten = "policy set /short --trash-retention 1ms";
    ensure_rejected(&cluster, 2, shorten, "1 file")?;
    dfsctl(&cluster, 0, &format!("{shorten} --yes"))?;
    wait::until("only the entry under the policy expires", || {
        trashed().is_ok_and(|paths| paths == json!(["/kept/f"]))
    })?;

    ensure_rejected(&cluster, 2, "policy set /two --replicas 2", "1 replica")?;
    dfsctl(&cluster, 0, "policy set /two --replicas 2 --yes")?;
    // The entry in the trash keeps three replicas.
    wait_for_replicas(&cluster, 2 + 3)?;
    let checked = dfsctl_json(&cluster, "fsck")?;
    ensure!(checked["under_replicated"] == 0, "{checked}");
    ensure!(column(&cluster, "policy list", "path")? == json!(["/none", "/short", "/two"]));
    dfsctl(&cluster, 0, "policy clear /two")?;
    wait_for_replicas(&cluster, 3 + 3)?;
    ensure!(column(&cluster, "policy list", "path")? == json!(["/none", "/short"]));
    cluster.finish([mount])
}

#[test]
fn conversion_reports_a_hard_link_outside() -> Result<()> {
    let mut cluster = Cluster::builder()
        .expect_log("conversion to a subvolume is blocked")
        .start()?;
    let mount = cluster.mount()?;
    run(mount.path(), "mkdir a b; echo x > a/f; ln a/f b/f")?;
    let policy = "policy set /b --trash-retention 0 --yes";
    ensure_rejected(
        &cluster,
        1,
        policy,
        "/b/f has a hard link outside of it, /a/f",
    )?;
    fs::remove_file(mount.join("b/f"))?;
    dfsctl(&cluster, 0, policy)?;
    ensure!(column(&cluster, "subvolume list", "state")? == json!(["ready"]));
    fs::remove_file(mount.join("a/f"))?;
    ensure!(column(&cluster, "trash list", "path")? == json!(["/a/f"]));
    cluster.finish([mount])
}

#[test]
fn health_covers_a_snapshot_whose_file_is_in_the_trash() -> Result<()> {
    let mut cluster = Cluster::builder().storages(3).faults().start()?;
    let mount = cluster.mount()?;
    run(mount.path(), "mkdir data; echo kept > data/f")?;
    cluster.wait_healthy()?;
    dfsctl(&cluster, 0, "snapshot create /data first")?;
    dfsctl(&cluster, 0, "rm /data/f")?;

    cluster.kill("storage-3")?;
    cluster.wait_for_check("SNAPSHOT_DATA_AT_RISK", "cluster")?;
    cluster.start("storage-3")?;
    cluster.wait_healthy()?;
    cluster.finish([mount])
}

#[test]
fn wait_covers_new_chunks_of_a_snapshot_whose_file_is_in_the_trash() -> Result<()> {
    // With two nodes, the third replica never arrives. For its first seconds, the chunk still
    // counts as replicating and not as under-replicated.
    let mut cluster = Cluster::builder().storages(2).start()?;
    let mount = cluster.mount()?;
    run(mount.path(), "mkdir data; echo kept > data/f")?;
    dfsctl(&cluster, 0, "snapshot create /data first")?;
    dfsctl(&cluster, 0, "rm /data/f")?;

    dfsctl(&cluster, 5, "wait replicated --timeout 3s")?;
    cluster.finish([mount])
}
