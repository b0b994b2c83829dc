//! mkdir(2).

use std::{
    fs::{self, Permissions},
    os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink},
};

use anyhow::{Result, ensure};
use dfs_tests::Case;
use rustix::{
    fs::{Mode, OFlags, mkdir, mkdirat, stat},
    io::Errno,
};

use super::{
    OTHER_USER_ID, as_other_user, ensure_denied_to_other_user, ensure_errno, open, start_mount,
    write_file,
};

pub(super) fn invalid_creations_fail(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    write_file(&mount.join("f"), b"x")?;
    fs::create_dir(mount.join("d"))?;
    symlink("nowhere", mount.join("dangling"))?;
    for taken in ["f", "d", "d/.", "dangling", ""] {
        ensure_errno(Errno::EXIST, mkdir(mount.join(taken), Mode::RWXU))?;
    }
    ensure_errno(Errno::NOENT, mkdir(mount.join("missing/d"), Mode::RWXU))?;
    ensure_errno(Errno::NOTDIR, mkdir(mount.join("f/d"), Mode::RWXU))?;
    ensure_errno(
        Errno::NAMETOOLONG,
        mkdir(mount.join("n".repeat(256)), Mode::RWXU),
    )?;
    ensure_denied_to_other_user("Permission denied", "mkdir \"$1\"/s", mount.path())?;
    let removed = open(&mount.join("d"), OFlags::RDONLY)?;
    fs::remove_dir(mount.join("d"))?;
    ensure_errno(Errno::NOENT, mkdirat(&removed, "below", Mode::RWXU))?;
    case.finish([mount])
}

pub(super) fn mode_owner_group_and_parent_attributes(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let top = mount.join("top");
    fs::create_dir(&top)?;
    chown(&top, None, Some(99))?;
    fs::set_permissions(&top, Permissions::from_mode(0o2777))?;
    let before = stat(&top)?;
    ensure!(
        as_other_user("umask 027; mkdir \"$1\"/d", &top)?
            .status
            .success()
    );
    let attr = fs::metadata(top.join("d"))?;
    // A new directory inherits the set-group-id bit and the group.
    ensure!(
        (attr.mode() & 0o7777, attr.uid(), attr.gid()) == (0o2750, OTHER_USER_ID, 99),
        "{attr:?}"
    );
    ensure!((attr.nlink(), attr.is_dir()) == (2, true), "{attr:?}");
    let after = stat(&top)?;
    ensure!(after.st_nlink == before.st_nlink + 1);
    ensure!((after.st_mtime, after.st_mtime_nsec) > (before.st_mtime, before.st_mtime_nsec));
    ensure!(after.st_ctime >= after.st_mtime);
    case.finish([mount])
}

pub(super) fn concurrent_mkdir_has_one_winner(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let other = case.mount()?;
    for round in 0..10 {
        let name = format!("d{round}");
        let created = std::thread::scope(|scope| {
            let threads: Vec<_> = [&mount, &other, &mount, &other]
                .map(|at| at.join(&name))
                .map(|path| scope.spawn(move || mkdir(path, Mode::RWXU)))
                .into_iter()
                .collect();
            threads
                .into_iter()
                .map(|thread| thread.join().expect("no panic"))
                .collect::<Vec<_>>()
        });
        ensure!(
            created.iter().filter(|outcome| outcome.is_ok()).count() == 1,
            "{created:?}"
        );
        ensure!(
            created
                .iter()
                .filter(|outcome| **outcome == Err(Errno::EXIST))
                .count()
                == 3,
            "{created:?}"
        );
    }
    case.finish([mount, other])
}
