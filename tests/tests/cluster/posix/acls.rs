//! POSIX access control lists and file capabilities. The expected values are those of ext4.

use std::{
    fs::{self, File, Permissions},
    io::Write as _,
    os::{
        fd::AsRawFd as _,
        unix::{fs::PermissionsExt as _, process::CommandExt as _},
    },
    path::Path,
    process::Command,
};

use anyhow::{Context as _, Result, ensure};
use dfs_tests::{Cluster, Mount, files, require};
use rustix::fs::{AtFlags, CWD, Mode, OFlags, XattrFlags, linkat};

use crate::monitoring::metrics::{MetricsPage, start_with_metrics};

/// The user and group id of a user who owns nothing.
const OTHER_USER_ID: u32 = 4711;

fn start_with_two_mounts() -> Result<(Cluster, Mount, Mount)> {
    let mut cluster = Cluster::builder().start()?;
    fs::set_permissions(cluster.dir(), Permissions::from_mode(0o755))?;
    let first = cluster.mount()?;
    let second = cluster.mount()?;
    Ok((cluster, first, second))
}

/// Runs a shell script in `dir` until its first error. Returns its output, with a single space
/// between words.
fn run(dir: &Path, script: &str) -> Result<String> {
    let script = format!("set -e; PATH=$PATH:/usr/sbin:/sbin; umask 022; cd \"$1\"; {script}");
    let output = files::sh(&script, &[dir])?;
    Ok(output.split_whitespace().collect::<Vec<_>>().join(" "))
}

/// Whether a shell script succeeds in `dir` when an unprivileged user runs it.
fn other_user_can(dir: &Path, script: &str) -> bool {
    let output = Command::new("sh")
        .args(["-c", &format!("set -e; cd \"$1\"; {script}"), "sh"])
        .arg(dir)
        .uid(OTHER_USER_ID)
        .gid(OTHER_USER_ID)
        .current_dir("/")
        .output();
    output.expect("sh is installed").status.success()
}

fn ensure_output(dir: &Path, script: &str, expected: &str) -> Result<()> {
    let output = run(dir, script)?;
    ensure!(
        output == expected,
        "{script}: {output:?} instead of {expected:?}"
    );
    Ok(())
}

#[test]
fn rsync_and_cp_preserve_acls_and_capabilities() -> Result<()> {
    require::root()?;
    let (cluster, first, second) = start_with_two_mounts()?;
    let local = cluster.dir();
    run(
        local,
        "mkdir -p source/dir; cd source; echo x > acl; chmod 600 acl; ln acl link
         setfacl -m u:4711:rw acl; setfacl -dm g:1:rx dir
         cp /bin/true cap; setcap cap_net_raw+ep cap
         truncate -s 256M sparse; echo end >> sparse",
    )?;
    files::sh(
        "rsync -aAXHS \"$1/\" \"$2/r/\" && cp -a \"$1\" \"$2/c\"",
        &[&local.join("source"), first.path()],
    )?;
    for copy in ["r", "c"] {
        ensure_output(
            second.path(),
            &format!("cd {copy}; getfacl -cn acl; getfacl -cnd dir; getcap cap | grep -c net_raw"),
            "user::rw- user:4711:rw- group::--- mask::rw- other::--- \
             user::rwx group::r-x group:1:r-x mask::r-x other::r-x 1",
        )?;
    }
    run(first.path(), "setfacl -m u:1:r r/cap")?;
    run(second.path(), "test $(du -m r/sparse | cut -f1) -lt 16")?;
    cluster.finish([first, second])
}

#[test]
fn acl_is_enforced_on_every_mount() -> Result<()> {
    require::root()?;
    let (cluster, first, second) = start_with_two_mounts()?;
    run(first.path(), "echo x > f; chmod 600 f")?;
    ensure_output(second.path(), "stat -c %a f", "600")?;
    for (change, may_read, may_write) in [
        ("setfacl -m u:4711:rw f", true, true),
        ("chmod g-w f", true, false),
        // The group bits are the mask now, and grant nothing to the owning group.
        ("chgrp 4711 f; setfacl -x u:4711 -m u:1:rw f", false, false),
        ("setfacl -b f; chmod 660 f", true, true),
        ("setfacl -m u:4711:- f", false, false),
    ] {
        run(first.path(), change)?;
        let is_enforced = |mount: &Mount| {
            other_user_can(mount.path(), "cat f") == may_read
                && other_user_can(mount.path(), "echo x >> f") == may_write
        };
        ensure!(is_enforced(&first), "{change}");
        ensure!(is_enforced(&second));
    }
    cluster.finish([first, second])
}

#[test]
fn default_acl_is_inherited_instead_of_the_umask() -> Result<()> {
    const FILE_ACL: &str = "user::rw- user:4711:rwx group::r-x mask::rw- other::---";
    const DIR_ACL: &str = "user::rwx user:4711:rwx group::r-x mask::rwx other::---";
    require::linux(6, 1)?;
    require::root()?;
    let (cluster, first, second) = start_with_two_mounts()?;
    run(
        first.path(),
        "mkdir d; setfacl -dm u:4711:rwx,o::- d; umask 077
         for at in . d; do echo x > $at/file; mkfifo $at/fifo; mkdir $at/dir; done",
    )?;
    let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
    let unnamed = rustix::fs::open(first.join("d"), flags, Mode::from_raw_mode(0o666))?;
    let unnamed = File::from(unnamed);
    let source = format!("/proc/self/fd/{}", unnamed.as_raw_fd());
    linkat(
        CWD,
        source,
        CWD,
        first.join("d/linked"),
        AtFlags::SYMLINK_FOLLOW,
    )?;
    files::close(unnamed)?;
    let upload = cluster.dir().join("upload");
    files::write(&upload, b"x")?;
    fs::set_permissions(&upload, Permissions::from_mode(0o666))?;
    let upload = upload.display().to_string();
    cluster.dfsctl_ok(&["upload", "--file", &upload, "--name", "/d/uploaded"])?;

    for dir in [first.path(), second.path()] {
        ensure_output(dir, "stat -c %a file fifo dir", "600 600 700")?;
        for name in ["file", "fifo", "linked", "uploaded"] {
            ensure_output(dir, &format!("getfacl -cnE d/{name}"), FILE_ACL)?;
        }
        ensure_output(dir, "getfacl -cna d/dir", DIR_ACL)?;
        ensure_output(dir, "getfacl -cnd d/dir", DIR_ACL)?;
        ensure!(other_user_can(dir, "echo x >> d/file"));
    }
    cluster.finish([first, second])
}

#[test]
fn acl_and_mode_of_an_uncommitted_file_change_in_order() -> Result<()> {
    const ACL: &str = "user::rw- user:4711:rw- group::--- mask::r-- other::---";
    let (cluster, first, second) = start_with_two_mounts()?;
    let name = "system.posix_acl_access";
    run(
        cluster.dir(),
        "touch model; chmod 600 model; setfacl -m u:4711:rw model",
    )?;
    let mut value = [0_u8; 44];
    rustix::fs::getxattr(cluster.dir().join("model"), name, &mut value[..])?;
    // The first round creates the file, and the second rewrites it.
    for _ in 0..2 {
        let mut file = File::create(first.join("f"))?;
        file.write_all(b"x")?;
        file.set_permissions(Permissions::from_mode(0o600))?;
        rustix::fs::fsetxattr(&file, name, &value, XattrFlags::empty())?;
        ensure!(file.metadata()?.permissions().mode() & 0o7777 == 0o660);
        file.set_permissions(Permissions::from_mode(0o640))?;
        let mut uncommitted = [0_u8; 44];
        rustix::fs::fgetxattr(&file, name, &mut uncommitted[..])?;
        files::close(file)?;

        ensure_output(second.path(), "getfacl -cnE f", ACL)?;
        let mut committed = [0_u8; 44];
        rustix::fs::getxattr(second.join("f"), name, &mut committed[..])?;
        ensure!(
            uncommitted == committed,
            "{uncommitted:?} became {committed:?}"
        );
    }
    cluster.finish([first, second])
}

#[test]
fn acl_set_from_outside_the_group_clears_set_group_id() -> Result<()> {
    require::root()?;
    let (cluster, first, second) = start_with_two_mounts()?;
    ensure_output(
        first.path(),
        "mkdir member outsider; chown 4711:99 member outsider; chmod 2770 member outsider
         setpriv --reuid 4711 --regid 4711 --groups 99 setfacl -m u:1:r member
         setpriv --reuid 4711 --regid 4711 --clear-groups setfacl -m u:1:r outsider
         stat -c %a member outsider",
        "2770 770",
    )?;
    // From this version on, the kernel tells the mount whether the caller has CAP_FSETID.
    if require::is_linux_at_least(5, 13)? {
        ensure_output(
            first.path(),
            "setpriv --bounding-set -fsetid setfacl -m u:2:r member; stat -c %a member",
            "770",
        )?;
    }
    cluster.finish([first, second])
}

#[test]
fn capability_is_removed_by_write_truncate_and_chown() -> Result<()> {
    require::root()?;
    let (cluster, first, second) = start_with_two_mounts()?;
    let count = "getcap f | wc -l";
    run(first.path(), "echo x > f")?;
    for change in ["echo x >> f", "truncate -s 1 f", ": > f", "chown 1 f"] {
        run(first.path(), "setcap cap_net_raw+ep f; chmod 755 f")?;
        ensure_output(second.path(), count, "1")?;
        run(first.path(), change)?;
        ensure_output(first.path(), count, "0").context(change)?;
        ensure_output(second.path(), count, "0").context(change)?;
    }

    // Capabilities that are set after a write survive the commit of that write.
    // Revision 2, effective, with CAP_NET_RAW permitted.
    let value = [0x0200_0001_u32, 1 << 13, 0, 0, 0]
        .map(u32::to_le_bytes)
        .concat();
    for name in ["f", "new"] {
        let mut file = File::create(first.join(name))?;
        file.write_all(b"x")?;
        rustix::fs::fsetxattr(&file, "security.capability", &value, XattrFlags::empty())?;
        files::close(file)?;
    }
    ensure_output(second.path(), "getcap f new | wc -l", "2")?;
    cluster.finish([first, second])
}

#[test]
fn clone_and_trash_keep_the_acls_of_the_source() -> Result<()> {
    let (cluster, first, second) = start_with_two_mounts()?;
    let list = "getfacl -cnE . plain acl";
    let expected = run(
        first.path(),
        &format!(
            "mkdir tree target; setfacl -dm u:1:rwx,o::- target; cd tree
             echo x > plain; echo x > acl; setfacl -m u:4711:rw acl; {list}"
        ),
    )?;
    cluster.dfsctl_ok(&["clone", "-r", "/tree", "/target/copy"])?;
    fs::remove_file(first.join("tree/acl"))?;
    cluster.dfsctl_ok(&["trash", "restore", "/tree/acl"])?;
    for dir in ["tree", "target/copy"] {
        ensure_output(&second.join(dir), list, &expected)?;
    }
    cluster.finish([first, second])
}

#[test]
fn inodes_without_acls_need_no_requests_for_them() -> Result<()> {
    const FILES: u32 = 100;
    require::root()?;
    let (mut cluster, addresses) = start_with_metrics(Cluster::builder())?;
    fs::set_permissions(cluster.dir(), Permissions::from_mode(0o755))?;
    let writer = cluster.mount()?;
    let requests = |method: &str| -> Result<f64> {
        let page = MetricsPage::fetch(&addresses["meta-1"])?;
        Ok(page.sum("dfs_rpc_requests_total", method))
    };
    // The permission checks of a user other than the owner make the kernel request ACLs.
    run(writer.path(), "mkdir -m 775 d; chgrp 4711 d")?;
    let create = format!("umask 027; for n in $(seq {FILES}); do echo x > d/$n; done");
    ensure!(other_user_can(writer.path(), &create));
    // The mount has the directory exclusively.
    ensure!(requests("ReserveName")? < f64::from(FILES / 2));
    ensure!(requests("Mutate")? >= f64::from(FILES));

    let reader = cluster.mount()?;
    run(reader.path(), "ls -l d; cat d/*")?;
    let get_attr = requests("GetAttr")?;
    ensure!(
        get_attr < f64::from(FILES / 2),
        "{get_attr} GetAttr requests"
    );
    ensure!(requests("GetXattr")? < 1.0);
    cluster.finish([writer, reader])
}

/// Encodes a valid ACL of `entries` entries, most of which name users.
fn acl_with_entries(entries: u32) -> Vec<u8> {
    let users = (1..=entries - 4).map(|uid| (0x02, uid));
    let others = [0x04, 0x10, 0x20].map(|tag| (tag, u32::MAX));
    let mut value = 2_u32.to_le_bytes().to_vec();
    for (tag, id) in [(0x01_u16, u32::MAX)]
        .into_iter()
        .chain(users)
        .chain(others)
    {
        value.extend(tag.to_le_bytes());
        value.extend(4_u16.to_le_bytes());
        value.extend(id.to_le_bytes());
    }
    value
}

#[test]
fn oversized_acl_is_rejected() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mount = cluster.mount()?;
    let dir = mount.join("d");
    fs::create_dir(&dir)?;
    for name in ["system.posix_acl_access", "system.posix_acl_default"] {
        let largest = acl_with_entries(500);
        rustix::fs::setxattr(&dir, name, &largest, XattrFlags::empty())?;
        // The kernel itself rejects an ACL that exceeds a page.
        for entries in [501, 600] {
            let value = acl_with_entries(entries);
            let result = rustix::fs::setxattr(&dir, name, &value, XattrFlags::empty());
            ensure!(
                result == Err(rustix::io::Errno::TOOBIG),
                "{entries}: {result:?}"
            );
        }
        let mut value = [0; 8192];
        let length = rustix::fs::getxattr(&dir, name, &mut value[..])?;
        ensure!(value[..length] == largest, "{name}");
    }
    cluster.finish([mount])
}
