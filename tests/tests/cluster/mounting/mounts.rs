//! Kinds of mounts: permissions of users, subtrees, mount(8) and fstab, `-o write_once`.

use std::{
    fs::{self, File},
    io::{BufRead as _, BufReader, Write as _},
    os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink},
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use anyhow::{Context as _, Result, ensure};
use dfs_rpc::security::wall_clock_ns;
use dfs_tests::{
    Cluster, Mount, bins, cluster,
    files::{self, errno},
    mount::is_mounted,
    program, require,
};
use dfs_types::credential::{AccessScope, Role};

/// Where mount(8) looks for the helper program. The first path is used to mount the type dfs, the
/// second to change an existing mount, whose type the kernel calls fuse.dfs.
const HELPERS: [&str; 2] = ["/sbin/mount.dfs", "/sbin/mount.fuse.dfs"];

/// Runs a program with user and group id `id` and the supplementary group `also`.
fn as_user(id: u32, extra_group: u32, program: &str, args: &[&str]) -> Result<cluster::Output> {
    require::root()?;
    let uid = format!("--reuid={id}");
    let gid = format!("--regid={id}");
    let groups = format!("--groups={extra_group}");
    cluster::run(
        Path::new("setpriv"),
        &[&[&uid, &gid, &groups, program][..], args].concat(),
    )
}

/// Allows users other than root to enter the directory of the test.
fn open_to_all(cluster: &Cluster) -> Result<()> {
    Ok(fs::set_permissions(
        cluster.dir(),
        fs::Permissions::from_mode(0o755),
    )?)
}

/// Issues client credentials that belong to user `id`, and returns the option that names them.
fn credentials_of_user(cluster: &Cluster, id: u32) -> Result<String> {
    let issued = cluster.issue("user", Role::Client, AccessScope::default())?;
    // A renewal replaces the file, so the user needs a writable directory.
    let home = cluster.dir().join("home");
    let file = home.join("credentials.pem");
    fs::create_dir(&home)?;
    fs::rename(issued, &file)?;
    for path in [&home, &file] {
        std::os::unix::fs::chown(path, Some(id), Some(id))?;
    }
    Ok(format!("--credentials={}", file.display()))
}

fn chmod(path: &Path, mode: u32) -> Result<()> {
    fs::set_permissions(path, fs::Permissions::from_mode(mode))
        .with_context(|| path.display().to_string())
}

fn text(path: &Path) -> &str {
    path.to_str().expect("paths of tests are text")
}

/// The options of a mount as reported by the kernel.
fn mount_options(path: &Path) -> Result<String> {
    let table = fs::read_to_string("/proc/self/mountinfo")?;
    let mount_point = text(path).replace(' ', "\\040");
    let line = table
        .lines()
        .find(|line| line.split(' ').nth(4) == Some(&mount_point));
    Ok(line
        .with_context(|| format!("{} is not mounted", path.display()))?
        .to_owned())
}

#[test]
fn root_mount_serves_all_users_with_permission_checks() -> Result<()> {
    require::root()?;
    let mut cluster = Cluster::builder().start()?;
    open_to_all(&cluster)?;
    let mount = cluster.mount()?;
    chmod(mount.path(), 0o755)?;
    let open = mount.join("open");
    let closed = mount.join("closed");
    let shared = mount.join("shared");
    for (path, mode) in [(&open, 0o644), (&closed, 0o600), (&shared, 0o660)] {
        files::write(path, b"words")?;
        chmod(path, mode)?;
    }
    std::os::unix::fs::chown(&shared, Some(0), Some(3))?;
    let can_read = |path: &Path, extra_group| {
        as_user(1, extra_group, "cat", &[text(path)]).map(|output| output.code == 0)
    };
    ensure!(
        can_read(&open, 1)? && !can_read(&closed, 1)?,
        "the permission bits for others apply"
    );
    ensure!(
        !can_read(&shared, 1)? && can_read(&shared, 3)?,
        "supplementary groups apply"
    );
    let denied = as_user(1, 1, "touch", &[text(&mount.join("new"))])?;
    ensure!(denied.stderr.contains("Permission denied"), "{denied:?}");
    // In a directory with the sticky bit, all users may create files, but only remove their own.
    let tmp = mount.join("tmp");
    fs::create_dir(&tmp)?;
    chmod(&tmp, 0o1777)?;
    let own = tmp.join("own");
    ensure!(as_user(1, 1, "touch", &[text(&own)])?.code == 0);
    ensure!(
        fs::metadata(&own)?.uid() == 1,
        "a new file belongs to its creator"
    );
    ensure!(
        as_user(2, 2, "rm", &["-f", text(&own)])?.code != 0,
        "the sticky bit protects the file"
    );
    ensure!(
        as_user(2, 2, "chown", &["2", text(&own)])?.code != 0,
        "only root can change the owner"
    );
    ensure!(as_user(1, 1, "rm", &[text(&own)])?.code == 0);
    cluster.finish([mount])
}

#[test]
fn setuid_and_devices_require_suid_and_dev_options() -> Result<()> {
    require::root()?;
    let mut cluster = Cluster::builder().start()?;
    open_to_all(&cluster)?;
    let mut mount = cluster.mount_with("suid,dev")?;
    chmod(mount.path(), 0o755)?;
    let id = mount.join("id");
    let null = mount.join("null");
    fs::copy("/usr/bin/id", &id)?;
    chmod(&id, 0o4755)?;
    files::run("mknod", &["-m", "666", text(&null), "c", "1", "3"])?;
    ensure!(
        as_user(1, 1, text(&id), &["-u"])?.stdout.trim() == "0",
        "the set-user-id bit takes effect"
    );
    fs::write(&null, b"gone")?;
    // As on any file system, writing to a program clears its set-user-id bit.
    let writable = mount.join("writable");
    files::write(&writable, b"x")?;
    chmod(&writable, 0o4777)?;
    ensure!(
        as_user(
            1,
            1,
            "sh",
            &["-c", &format!("echo y >> {}", text(&writable))]
        )?
        .code
            == 0
    );
    ensure!(
        fs::metadata(&writable)?.mode() & 0o7777 == 0o777,
        "{:o}",
        fs::metadata(&writable)?.mode()
    );
    mount.stop()?;
    let mut mount = cluster.mount()?;
    ensure!(
        as_user(1, 1, text(&mount.join("id")), &["-u"])?
            .stdout
            .trim()
            == "1",
        "nosuid is the default"
    );
    ensure!(
        errno(File::open(mount.join("null"))) == libc::EACCES,
        "nodev is the default"
    );
    mount.stop()?;
    let mount = cluster.mount_with("noexec,noatime")?;
    let line = mount_options(mount.path())?;
    ensure!(
        ["nosuid", "nodev", "noexec", "noatime"]
            .iter()
            .all(|option| line.contains(option)),
        "{line}"
    );
    ensure!(errno(File::open(mount.join("null"))) == libc::EACCES);
    ensure!(as_user(1, 1, text(&mount.join("id")), &["-u"])?.code != 0);
    cluster.finish([mount])
}

#[test]
fn noallow_other_keeps_a_mount_to_root() -> Result<()> {
    require::root()?;
    let mut cluster = Cluster::builder().start()?;
    open_to_all(&cluster)?;
    let mount = cluster.mount_with("noallow_other")?;
    chmod(mount.path(), 0o755)?;
    files::write(&mount.join("f"), b"x")?;
    ensure!(as_user(1, 1, "ls", &[text(mount.path())])?.code != 0);
    cluster.finish([mount])
}

/// Unmounts a mount that was not started through [`Cluster::mount`], even if the test fails.
struct UnmountGuard(PathBuf);

impl Drop for UnmountGuard {
    fn drop(&mut self) {
        if is_mounted(&self.0) {
            let _ = Command::new("umount").arg("-l").arg(&self.0).status();
        }
    }
}

/// Makes `/dev/fuse` accessible to all users, as udev does, for the duration of a test.
struct FuseDeviceAccess(u32);

impl FuseDeviceAccess {
    fn new() -> Result<Self> {
        let before = fs::metadata("/dev/fuse")?.mode() & 0o7777;
        chmod(Path::new("/dev/fuse"), 0o666)?;
        Ok(Self(before))
    }
}

impl Drop for FuseDeviceAccess {
    fn drop(&mut self) {
        let _ = chmod(Path::new("/dev/fuse"), self.0);
    }
}

#[test]
fn a_mount_by_an_ordinary_user_is_private_and_checks_modes() -> Result<()> {
    require::mount_takeover()?;
    require::root()?;
    let mut cluster = Cluster::builder().start()?;
    let of_root = cluster.mount()?;
    std::os::unix::fs::chown(of_root.path(), Some(1), Some(1))?;
    let _device = FuseDeviceAccess::new()?;
    open_to_all(&cluster)?;
    let mount_point = cluster.dir().join("of-a-user");
    fs::create_dir(&mount_point)?;
    std::os::unix::fs::chown(&mount_point, Some(1), Some(1))?;
    // Copy the program to a place that the user can access.
    let program = cluster.dir().join("mount.dfs");
    fs::copy(bins::path("mount.dfs")?, &program)?;
    // Copy fusermount3 and give it the set-user-id bit that its package gives it, in case the
    // installed one was changed.
    let tools = cluster.dir().join("tools");
    fs::create_dir(&tools)?;
    fs::copy("/usr/bin/fusermount3", tools.join("fusermount3"))?;
    chmod(&tools.join("fusermount3"), 0o4755)?;
    let path_variable = format!("PATH={}:/usr/bin:/bin", text(&tools));
    let _unmount = UnmountGuard(mount_point.clone());
    let mounted = as_user(
        1,
        1,
        "env",
        &[
            &path_variable,
            text(&program),
            &credentials_of_user(&cluster, 1)?,
            &cluster.meta_addresses(),
            text(&mount_point),
        ],
    )?;
    ensure!(mounted.code == 0, "{mounted:?}");
    let line = mount_options(&mount_point)?;
    ensure!(
        line.contains("nosuid") && line.contains("nodev") && line.contains("user_id=1"),
        "{line}"
    );
    ensure!(as_user(1, 1, "ls", &[text(&mount_point)])?.code == 0);
    ensure!(
        as_user(2, 2, "ls", &[text(&mount_point)])?.code != 0
            && fs::read_dir(&mount_point).is_err(),
        "other users, including root, have no access"
    );
    let rejected = as_user(
        1,
        1,
        text(&program),
        &[
            &cluster.meta_addresses(),
            text(&mount_point),
            "-o",
            "remount,ro",
        ],
    )?;
    ensure!(rejected.code != 0, "{rejected:?}");
    let shell = |script: &str| {
        let script = format!("cd {} && {script}", text(&mount_point));
        as_user(1, 1, "sh", &["-c", &script])
    };
    let protected =
        shell("mkdir raw && seq 9 | tee raw/a raw/b && chmod -R a-w raw && chmod 0 raw/b")?;
    ensure!(protected.code == 0, "{protected:?}");
    for script in [
        "echo x >raw/a",
        "cp /etc/passwd raw/a",
        "test -w raw/a",
        "rm -f raw/a",
        "cat raw/b",
    ] {
        ensure!(shell(script)?.code != 0, "the modes allow `{script}`");
    }
    // The file descriptor provided by fusermount3 also works for the next process.
    ensure!(as_user(1, 1, "touch", &[text(&mount_point.join("f"))])?.code == 0);
    let pid = |line: &str| {
        line.split_whitespace()
            .last()
            .and_then(|pid| pid.parse().ok())
    };
    let server = files::run("pgrep", &["-u", "1", "-x", "mount.dfs"])?;
    dfs_tests::process::send(
        server
            .lines()
            .find_map(pid)
            .context("a process of the mount")?,
        libc::SIGKILL,
    )?;
    ensure!(as_user(1, 1, "rm", &[text(&mount_point.join("f"))])?.code == 0);
    let unmounted = as_user(
        1,
        1,
        "env",
        &[&path_variable, "fusermount3", "-u", text(&mount_point)],
    )?;
    ensure!(unmounted.code == 0, "{unmounted:?}");
    cluster.finish([of_root])
}

#[test]
fn write_once_rejects_writes_to_committed_files() -> Result<()> {
    let mut cluster = Cluster::builder().expect_log("write_once").start()?;
    let mount = cluster.mount_with("write_once")?;
    let path = mount.join("f");
    let new = mount.join("f.new");
    let mut file = File::create(&path)?;
    file.write_all(b"one")?;
    file.sync_all()?;
    file.write_all(b" two")?;
    file.set_len(6)?;
    files::close(file)?;
    ensure!(
        fs::read(&path)? == b"one tw",
        "the creator can write until it closes the file"
    );
    for (what, outcome) in [
        ("append", File::options().append(true).open(&path)),
        ("in place", File::options().write(true).open(&path)),
        (
            "read and write",
            File::options().read(true).write(true).open(&path),
        ),
        ("empty it", File::create(&path)),
    ] {
        ensure!(errno(outcome) == libc::EPERM, "{what}");
    }
    let truncated = Command::new("truncate")
        .args(["-s", "1"])
        .arg(&path)
        .output()?;
    ensure!(
        String::from_utf8_lossy(&truncated.stderr).contains("not permitted"),
        "{truncated:?}"
    );
    ensure!(fs::read(&path)? == b"one tw");
    let log = fs::read_to_string(cluster.log("mnt-1"))?;
    let lines: Vec<_> = log
        .lines()
        .filter(|line| line.contains("write_once"))
        .collect();
    ensure!(
        lines.len() == 1 && lines[0].contains("rename"),
        "one line with the cause and the cure: {lines:?}"
    );
    // The suggested remedy works. Removing, renaming and changing attributes work as usual.
    files::write(&new, b"two")?;
    fs::rename(&new, &path)?;
    ensure!(fs::read(&path)? == b"two");
    chmod(&path, 0o600)?;
    fs::remove_file(&path)?;
    cluster.finish([mount])
}

#[test]
fn subtree_can_be_mounted() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let root_mount = cluster.mount()?;
    fs::create_dir_all(root_mount.join("a/b/c"))?;
    files::write(&root_mount.join("a/b/c/f"), b"x")?;
    files::write(&root_mount.join("a/file"), b"x")?;
    let source = format!("{}:/a/b", cluster.meta_addresses());
    let subtree = Mount::start(
        &cluster,
        &source,
        &cluster.dir().join("part"),
        "",
        cluster.log("part"),
    )?;
    ensure!(mount_options(subtree.path())?.contains(&source));
    ensure!(fs::read(subtree.join("c/f"))? == b"x");
    ensure!(files::names(subtree.path())? == ["c"]);
    // Neither `..` nor its inode number leads out of the subtree.
    ensure!(
        subtree
            .join("c/../../of-nobody")
            .parent()
            .is_some_and(|path| !path.join("file").exists())
    );
    let above = fs::metadata(subtree.join(".."))?;
    ensure!(
        above.ino() == fs::metadata(cluster.dir())?.ino()
            && above.dev() == fs::metadata(cluster.dir())?.dev()
    );
    let listed = files::run("ls", &["-ai", text(subtree.path())])?;
    let numbers: Vec<_> = listed
        .lines()
        .filter_map(|line| line.split_whitespace().next())
        .take(2)
        .collect();
    ensure!(
        numbers[0] == fs::metadata(root_mount.join("a/b"))?.ino().to_string(),
        "{listed}"
    );
    files::write(&subtree.join("g"), b"y")?;
    ensure!(fs::read(root_mount.join("a/b/g")).is_ok());
    for (path, word) in [
        ("/a/none", "/a/none"),
        ("/a/file", "directory"),
        ("/a/../a", ".."),
    ] {
        let source = format!("{}:{path}", cluster.meta_addresses());
        let mut mount_dfs = cluster.command(&bins::path("mount.dfs")?, "client");
        let rejected = program::output(mount_dfs.arg(&source).arg(cluster.scratch()?))?;
        ensure!(
            rejected.code != 0 && rejected.stderr.contains(word),
            "{path}: {rejected:?}"
        );
    }
    // When the mounted directory is removed, operations fail with a clear error, and umount still
    // works.
    fs::remove_dir_all(root_mount.join("a/b"))?;
    let is_stale = |error: std::io::Error| error.raw_os_error() == Some(libc::ESTALE);
    ensure!(fs::metadata(subtree.path()).is_err_and(is_stale));
    cluster.finish([subtree, root_mount])
}

/// The links that mount(8) needs. Missing ones are created and later removed.
#[derive(Default)]
struct MountHelperLinks(Vec<&'static str>);

impl MountHelperLinks {
    fn install() -> Result<Self> {
        let mut made = Self::default();
        for path in HELPERS {
            if !Path::new(path).exists() {
                symlink(bins::path("mount.dfs")?, path)?;
                made.0.push(path);
            }
        }
        Ok(made)
    }
}

impl Drop for MountHelperLinks {
    fn drop(&mut self) {
        for path in &self.0 {
            let _ = fs::remove_file(path);
        }
    }
}

#[test]
fn mount_fstab_remount_and_umount_work() -> Result<()> {
    require::root()?;
    let cluster = Cluster::builder().start()?;
    let _helpers = MountHelperLinks::install()?;
    let mount_point = cluster.dir().join("a place");
    let source = format!("{}:/", cluster.meta_addresses());
    fs::create_dir(&mount_point)?;
    let _unmount = UnmountGuard(mount_point.clone());
    let credentials = format!(
        "credentials={}",
        cluster.credentials_file("client").display()
    );
    files::run(
        "mount",
        &[
            "-t",
            "dfs",
            &source,
            text(&mount_point),
            "-o",
            &format!("rw,noatime,nofail,_netdev,x-systemd.automount,{credentials}"),
        ],
    )?;
    files::write(&mount_point.join("f"), b"x")?;
    let mountpoint = cluster::run(Path::new("mountpoint"), &["-q", text(&mount_point)])?;
    ensure!(mountpoint.code == 0, "{mountpoint:?}");
    files::run("mount", &["-o", "remount,ro", text(&mount_point)])?;
    ensure!(errno(File::create(mount_point.join("g"))) == libc::EROFS);
    let program = bins::path("mount.dfs")?;
    let own = cluster::run(
        &program,
        &[&source, text(&mount_point), "-o", "remount,rw,nodev"],
    )?;
    ensure!(own.code == 0, "{own:?}");
    files::write(&mount_point.join("g"), b"y")?;
    files::run("umount", &[text(&mount_point)])?;
    // A line of fstab in a separate file. Spaces are written as \040 there.
    let fstab = cluster.dir().join("fstab");
    let options = "_netdev,nofail,user,noexec,x-systemd.automount,x-systemd.idle-timeout=60,attr_timeout=5,timeout=10s";
    let escaped_path = text(&mount_point).replace(' ', "\\040");
    fs::write(
        &fstab,
        format!("dfs:/ {escaped_path} dfs {options},{credentials} 0 0\n"),
    )?;
    files::run("mount", &["-T", text(&fstab), text(&mount_point)])?;
    ensure!(fs::read(mount_point.join("g"))? == b"y");
    ensure!(mount_options(&mount_point)?.contains("noexec"));
    // The source in the mount table differs from that in fstab.
    files::run("mount", &["-T", text(&fstab), "-a"])?;
    files::run("umount", &[text(&mount_point)])?;
    ensure!(!is_mounted(&mount_point), "`mount -a` has mounted again");
    // mount(8) removes `suid` and `dev`, but passes on their aliases.
    let restrictions = || -> Result<(bool, bool)> {
        let line = mount_options(&mount_point)?;
        Ok((line.contains("nosuid"), line.contains("nodev")))
    };
    let options = format!("allow_suid,allow_dev,{credentials}");
    files::run(
        "mount",
        &["-t", "dfs", "-o", &options, &source, text(&mount_point)],
    )?;
    ensure!(restrictions()? == (false, false));
    for (options, expected) in [
        ("remount,ro", (false, false)),
        ("remount,nosuid", (true, false)),
        ("remount,rw", (true, false)),
        ("remount,allow_suid,nodev", (false, true)),
    ] {
        files::run("mount", &["-o", options, text(&mount_point)])?;
        ensure!(restrictions()? == expected, "{options}");
    }
    files::run("umount", &[text(&mount_point)])?;
    fs::write(
        &fstab,
        format!("dfs:/ {escaped_path} dfs allow_dev,{credentials} 0 0\n"),
    )?;
    files::run("mount", &["-T", text(&fstab), text(&mount_point)])?;
    ensure!(restrictions()? == (true, false));
    files::run("umount", &[text(&mount_point)])?;
    let unknown = cluster::run(
        Path::new("mount"),
        &["-t", "dfs", &source, text(&mount_point), "-o", "colour=red"],
    )?;
    ensure!(
        unknown.code != 0 && unknown.stderr.contains("colour=red"),
        "{unknown:?}"
    );
    let none = cluster::run(&program, &[&source, text(&mount_point), "-o", "remount,ro"])?;
    ensure!(
        none.code != 0 && none.stderr.contains("not a dfs mount"),
        "{none:?}"
    );
    cluster.finish([])
}

#[test]
fn missing_prerequisites_are_reported() -> Result<()> {
    require::root()?;
    let dir = tempfile::tempdir()?;
    let program = bins::path("mount.dfs")?;
    let mount_point = text(dir.path());
    let cluster = Cluster::builder().start()?;
    let client = cluster.credentials_option("client");
    let unreachable = cluster::run(
        &program,
        &["127.0.0.1:1:/x", mount_point, &client, "-o", "timeout=2s"],
    )?;
    ensure!(
        unreachable.code == 32
            && unreachable.stderr.contains("127.0.0.1:1")
            && unreachable.stderr.contains("dfsctl"),
        "{unreachable:?}"
    );
    // Without the device, in a mount namespace with an empty /dev.
    let empty_dev = "mount -t tmpfs none /dev && mknod -m 666 /dev/null c 1 3";
    let without_device = format!(
        "{empty_dev} && exec {} {client} {} {mount_point}",
        text(&program),
        cluster.meta_addresses()
    );
    let output = cluster::run(Path::new("unshare"), &["-m", "sh", "-c", &without_device])?;
    ensure!(
        output.code == 32 && output.stderr.contains("/dev/fuse is missing"),
        "{output:?}"
    );
    // Without fusermount3, as a user who needs it.
    open_to_all(&cluster)?;
    let copy = cluster.dir().join("mount.dfs");
    fs::copy(&program, &copy)?;
    let mine = cluster.dir().join("mine");
    fs::create_dir(&mine)?;
    std::os::unix::fs::chown(&mine, Some(1), Some(1))?;
    let credentials = credentials_of_user(&cluster, 1)?;
    let args = [
        text(&copy),
        &credentials,
        &cluster.meta_addresses(),
        text(&mine),
    ];
    let output = as_user(1, 1, "env", &[&["PATH=/nowhere"][..], &args].concat())?;
    ensure!(
        output.code == 32 && output.stderr.contains("install the package fuse3"),
        "{output:?}"
    );
    cluster.finish([])
}

#[test]
fn credentials_determine_the_cluster_the_subtree_and_the_access() -> Result<()> {
    require::mount_takeover()?;
    // The rejected requests may be logged as warnings.
    let mut cluster = Cluster::builder().faults().start()?;
    let mount = cluster.mount()?;
    fs::create_dir(mount.join("a"))?;
    files::write(&mount.join("a/f"), b"x")?;
    let scope = AccessScope {
        path: "/a".parse()?,
        read_only: true,
        ..AccessScope::default()
    };
    let reader = cluster.issue("reader", Role::Client, scope)?;
    let mount_point = cluster.scratch()?;
    let _unmount = UnmountGuard(mount_point.clone());
    let mount_dfs = |args: &[&str]| {
        let mut command = dfs_tests::process::command(&bins::path("mount.dfs")?);
        command.current_dir(cluster.dir().join("credentials"));
        program::output(command.args(args).arg(&mount_point))
    };

    let mounted = mount_dfs(&["-o", "rw,credentials=reader.pem"])?;
    ensure!(
        mounted.code == 0 && mounted.stderr.contains("mounting read-only"),
        "{mounted:?}"
    );
    let line = mount_options(&mount_point)?;
    let source = format!("{}:/a ", cluster.meta_addresses());
    ensure!(line.contains(&source) && line.contains(" ro,"), "{line}");
    ensure!(errno(File::create(mount_point.join("g"))) == libc::EROFS);
    // The next server runs in another directory, and must find the same file.
    let upgraded = program::dfsctl(&["mount", "upgrade", text(&mount_point)])?;
    ensure!(upgraded.code == 0, "{upgraded:?}");
    ensure!(fs::read(mount_point.join("f"))? == b"x");
    files::run("umount", &[text(&mount_point)])?;

    let expired = cluster.credentials_file("expired");
    let long_ago_ns = wall_clock_ns() / 2;
    cluster
        .issuer()
        .issue_at(
            "expired",
            Role::Client,
            AccessScope::default(),
            Vec::new(),
            long_ago_ns,
        )?
        .save(&expired)?;
    let meta = cluster.meta_addresses();
    fs::copy(&reader, mount_point.join("hidden.pem"))?;
    for (args, cause) in [
        (&["-o", "credentials=none.pem"][..], "dfsctl join"),
        (
            &["-o", "credentials=reader.pem", "dfs:/b"],
            "restricted to /a",
        ),
        (&["-o", "credentials=expired.pem"], "names no metadata node"),
        (&["-o", "credentials=expired.pem", &meta], "expired at"),
        (&["-o", "credentials=storage-1.pem"], "role client"),
        (
            &["-o", "credentials=../scratch/hidden.pem"],
            "would hide it",
        ),
    ] {
        let rejected = mount_dfs(args)?;
        ensure!(
            rejected.code == 32
                && rejected.stderr.contains(cause)
                && !rejected.stderr.contains("cannot reach"),
            "{args:?}: {rejected:?}"
        );
    }
    cluster.finish([mount])
}

#[test]
fn other_users_cannot_control_a_mount_or_read_its_log() -> Result<()> {
    require::root()?;
    let cluster = Cluster::builder().start()?;
    open_to_all(&cluster)?;
    let run_dir = cluster.dir().join("run");
    let mount_point = cluster.scratch()?;
    let _unmount = UnmountGuard(mount_point.clone());
    let log = cluster.log("private");
    let options = format!("run_dir={},log_file={}", text(&run_dir), text(&log));
    let mut mount_dfs = cluster.command(&bins::path("mount.dfs")?, "client");
    let mounted = program::output(mount_dfs.args([text(&mount_point), "-o", &options]))?;
    ensure!(mounted.code == 0, "{mounted:?}");
    ensure!(as_user(1, 1, "cat", &[text(&log)])?.code != 0);

    let socket = fs::read_dir(&run_dir)?.next().context("a socket")??.path();
    ensure!(fs::metadata(&socket)?.mode() & 0o777 == 0o600);
    // The server checks the caller even if the mode admits it.
    chmod(&socket, 0o666)?;
    let dfsctl = cluster.dir().join("dfsctl");
    fs::copy(bins::path("dfsctl")?, &dfsctl)?;
    let args = [
        "mount",
        "--run-dir",
        text(&run_dir),
        "abort",
        text(&mount_point),
    ];
    let denied = as_user(1, 1, text(&dfsctl), &args)?;
    ensure!(denied.code != 0, "{denied:?}");
    let status = [
        "mount",
        "--run-dir",
        text(&run_dir),
        "status",
        text(&mount_point),
    ];
    let allowed = program::dfsctl(&status)?;
    ensure!(allowed.code == 0, "{allowed:?}");
    files::run("umount", &[text(&mount_point)])?;
    cluster.finish([])
}

#[test]
fn wait_for_cluster_outlasts_the_timeout() -> Result<()> {
    require::root()?;
    let mut cluster = Cluster::builder().metas(1).start()?;
    let mount_point = cluster.scratch()?;
    let _unmount = UnmountGuard(mount_point.clone());
    cluster.stop("meta-1")?;
    let mut mount_dfs = cluster
        .command(&bins::path("mount.dfs")?, "client")
        .args([text(&mount_point), "-o", "wait_for_cluster,timeout=3s"])
        .stderr(Stdio::piped())
        .spawn()?;
    let mut lines = BufReader::new(mount_dfs.stderr.take().context("a pipe")?).lines();
    let line = lines.next().context("a message")??;
    ensure!(line.contains("waiting for the cluster"), "{line}");
    cluster.start_all()?;
    let rest = lines.collect::<Result<Vec<_>, _>>()?;
    ensure!(mount_dfs.wait()?.success(), "{rest:?}");
    ensure!(is_mounted(&mount_point));
    files::run("umount", &[text(&mount_point)])?;
    cluster.finish([])
}

#[test]
fn umount_helper_waits_for_closed_files_and_reports_failures() -> Result<()> {
    require::root()?;
    let mut cluster = Cluster::builder()
        .faults()
        .expect_log("cannot commit all written data")
        .start()?;
    let helpers = cluster.scratch()?;
    let helper = helpers.join("umount.dfs");
    symlink(bins::path("mount.dfs")?, &helper)?;

    // umount(8) finds the helper under this name if it is called as by systemd. It sees a private
    // /sbin, and unmounts only the copy of the mount in its own namespace.
    let wrapper = helpers.join("umount.fuse.dfs");
    let script = "#!/bin/sh\necho helper\nexec /sbin/umount.dfs \"$@\"\n";
    files::sh(&format!("printf %s '{script}' >\"$1\""), &[&wrapper])?;
    chmod(&wrapper, 0o755)?;
    let mut mount = cluster.mount_with("write_behind,timeout=2s")?;
    files::write(&mount.join("f"), b"committed")?;
    let umount = "mount --bind \"$1\" /sbin && umount -c \"$2\" && test ! -e \"$2/f\"";
    let args = [
        "-m",
        "sh",
        "-c",
        umount,
        "sh",
        text(&helpers),
        text(mount.path()),
    ];
    ensure!(files::run("unshare", &args)?.trim() == "helper");
    ensure!(cluster.dfsctl_ok(&["cat", "/f"])? == "committed");

    crate::sharing::coherence::wait_leased(&mount)?;
    fs::create_dir(mount.join("own"))?;
    for i in 1..=3 {
        cluster.kill(&format!("storage-{i}"))?;
    }
    files::write(&mount.join("own/g"), b"lost")?;
    let failed = cluster::run(&helper, &[text(mount.path())])?;
    ensure!(
        failed.code == 32 && failed.stderr.contains("cannot commit all closed files"),
        "{failed:?}"
    );
    ensure!(!is_mounted(mount.path()));
    mount.kill()?;
    cluster.finish([])
}
