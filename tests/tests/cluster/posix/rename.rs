//! Rename in all its forms.

use std::{
    ffi::CString,
    fs::{self, File},
    io,
    os::unix::{
        ffi::OsStrExt,
        fs::{DirEntryExt, FileTypeExt, MetadataExt, PermissionsExt},
    },
    path::Path,
    sync::atomic::{AtomicBool, Ordering},
    thread,
};

use anyhow::{Result, ensure};
use dfs_tests::{Cluster, files};

pub(crate) fn renameat2(from: &Path, to: &Path, flags: libc::c_uint) -> io::Result<()> {
    let path =
        |path: &Path| CString::new(path.as_os_str().as_bytes()).expect("no NUL in a test's path");
    let from = path(from);
    let to = path(to);
    // SAFETY: both strings are NUL-terminated.
    let done = unsafe {
        libc::renameat2(
            libc::AT_FDCWD,
            from.as_ptr(),
            libc::AT_FDCWD,
            to.as_ptr(),
            flags,
        )
    };
    if done == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}

#[test]
fn a_rename_replaces_files_and_empty_directories() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mut mount = cluster.mount()?;
    files::write(&mount.join("a"), b"a")?;
    files::write(&mount.join("b"), b"b")?;
    fs::rename(mount.join("a"), mount.join("b"))?;
    for dir in ["full", "empty"] {
        fs::create_dir(mount.join(dir))?;
    }
    files::write(&mount.join("full/x"), b"x")?;
    ensure!(files::errno(fs::rename(mount.join("empty"), mount.join("full"))) == libc::ENOTEMPTY);
    fs::rename(mount.join("full"), mount.join("empty"))?;
    ensure!(files::errno(fs::rename(mount.join("b"), mount.join("empty"))) == libc::EISDIR);
    ensure!(files::errno(fs::rename(mount.join("empty"), mount.join("b"))) == libc::ENOTDIR);
    ensure!(files::errno(fs::rename(mount.join("gone"), mount.join("b"))) == libc::ENOENT);
    ensure!(
        files::errno(fs::rename(mount.join("empty"), mount.join("empty/inside"))) == libc::EINVAL
    );
    mount.remount()?;
    ensure!(files::names(mount.path())? == ["b", "empty"]);
    ensure!(fs::read(mount.join("b"))? == b"a");
    ensure!(fs::read(mount.join("empty/x"))? == b"x");
    cluster.finish([mount])
}

#[test]
fn no_replace_and_exchange() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mut mount = cluster.mount()?;
    files::write(&mount.join("a"), b"a")?;
    files::write(&mount.join("b"), b"b")?;
    let a = mount.join("a");
    let b = mount.join("b");
    let c = mount.join("c");
    ensure!(files::errno(renameat2(&a, &b, libc::RENAME_NOREPLACE)) == libc::EEXIST);
    renameat2(&a, &c, libc::RENAME_NOREPLACE)?;
    renameat2(&b, &c, libc::RENAME_EXCHANGE)?;
    ensure!(fs::read(&b)? == b"a" && fs::read(&c)? == b"b");
    ensure!(files::errno(renameat2(&b, &a, libc::RENAME_EXCHANGE)) == libc::ENOENT);
    fs::create_dir_all(mount.join("d/sub"))?;
    renameat2(&b, &mount.join("d/sub"), libc::RENAME_EXCHANGE)?;
    mount.remount()?;
    ensure!(fs::read(mount.join("d/sub"))? == b"a");
    ensure!(fs::metadata(&b)?.is_dir());
    cluster.finish([mount])
}

/// Runs `check` while another thread repeats `disturb`.
fn beside(
    disturb: impl Fn() -> io::Result<()> + Sync,
    check: impl FnOnce() -> Result<()>,
) -> Result<()> {
    const REPETITIONS_MAX: usize = 1_000_000;
    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        let disturber = scope.spawn(|| {
            (0..REPETITIONS_MAX)
                .take_while(|_| !is_done.load(Ordering::Relaxed))
                .try_for_each(|_| disturb())
        });
        let checked = check();
        is_done.store(true, Ordering::Relaxed);
        disturber.join().expect("does not panic")?;
        checked
    })
}

#[test]
fn directory_that_another_mount_has_moved_resolves_during_local_changes() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mount = cluster.mount()?;
    let other = cluster.mount()?;
    for dir in ["staging", "table", "one", "two"] {
        fs::create_dir(mount.join(dir))?;
    }
    files::write(&mount.join("one/f"), b"")?;
    // To move a dentry, the kernel needs the rename lock and the lock of the old parent.
    let hold_locks = || {
        fs::rename(mount.join("one/f"), mount.join("two/f"))?;
        fs::create_dir(mount.join("staging/busy"))?;
        fs::rename(mount.join("two/f"), mount.join("one/f"))?;
        fs::remove_dir(mount.join("staging/busy"))
    };
    let publish = |number: usize| {
        let old = format!("staging/{number}");
        let new = format!("table/{number}");
        fs::create_dir_all(mount.join(&old).join("sub"))?;
        files::write(&mount.join(&old).join("sub/part"), b"result")?;
        let ino = fs::metadata(mount.join(&old))?.ino();
        let old_view = File::open(mount.join(&old).join("sub"))?;
        let old_part = format!(
            "/proc/self/fd/{}/part",
            std::os::fd::AsRawFd::as_raw_fd(&old_view)
        );
        fs::rename(other.join(&old), other.join(&new))?;

        let sub = mount.join(&new).join("sub");
        ensure!(fs::read(sub.join("part"))? == b"result");
        ensure!(fs::metadata(mount.join(&new))?.ino() == ino);
        let entry = fs::read_dir(&sub)?.next().expect("not empty")?;
        ensure!(entry.ino() == fs::metadata(&old_part)?.ino());
        // Both paths show every change, whichever mount makes it.
        fs::remove_file(sub.join("part"))?;
        ensure!(!fs::exists(&old_part)?);
        files::write(&sub.join("part"), b"")?;
        fs::remove_file(other.join(&new).join("sub/part"))?;
        ensure!(!fs::exists(sub.join("part"))?);
        Ok(())
    };
    beside(hold_locks, || (0..20).try_for_each(publish))?;
    cluster.finish([mount, other])
}

#[test]
fn directory_resolves_below_its_former_subdirectory() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mount = cluster.mount()?;
    let other = cluster.mount()?;
    fs::create_dir_all(mount.join("outer/inner"))?;
    files::write(&mount.join("outer/f"), b"f")?;
    let inner = File::open(mount.join("outer/inner"))?;
    fs::rename(other.join("outer/inner"), other.join("inner"))?;
    fs::rename(other.join("outer"), other.join("inner/outer"))?;
    rustix::fs::statat(&inner, "outer/f", rustix::fs::AtFlags::empty())?;
    ensure!(fs::read(mount.join("inner/outer/f"))? == b"f");
    drop(inner);
    cluster.finish([mount, other])
}

#[test]
fn calls_on_a_file_that_another_mount_keeps_replacing_succeed() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mount = cluster.mount()?;
    let other = cluster.mount()?;
    let replace = || {
        files::write(&other.join("new"), b"")?;
        fs::rename(other.join("new"), other.join("f"))
    };
    replace()?;
    let path = mount.join("f");
    beside(replace, || {
        for _ in 0..300 {
            fs::set_permissions(&path, fs::Permissions::from_mode(0o600))?;
            rustix::fs::setxattr(&path, "user.a", b"", rustix::fs::XattrFlags::empty())?;
            fs::read(&path)?;
        }
        Ok(())
    })?;
    cluster.finish([mount, other])
}

#[test]
fn whiteout_takes_the_old_name() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mount = cluster.mount_with("write_behind")?;
    let other = cluster.mount()?;
    fs::create_dir_all(mount.join("d/dir"))?;
    files::write(&mount.join("d/file"), b"moved")?;
    files::write(&mount.join("d/new-file"), b"replaced")?;
    for name in ["file", "dir"] {
        let from = mount.join("d").join(name);
        let to = mount.join("d").join(format!("new-{name}"));
        renameat2(&from, &to, libc::RENAME_WHITEOUT)?;
        for mount in [&mount, &other] {
            let whiteout = fs::metadata(mount.join("d").join(name))?;
            ensure!(whiteout.file_type().is_char_device() && whiteout.rdev() == 0);
        }
    }
    ensure!(fs::read(other.join("d/new-file"))? == b"moved");
    ensure!(other.join("d/new-dir").is_dir());
    cluster.finish([mount, other])
}

#[test]
fn directories_move_with_all_they_hold() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mut mount = cluster.mount()?;
    fs::create_dir_all(mount.join("one/deep/er"))?;
    files::write(&mount.join("one/deep/er/f"), b"f")?;
    fs::create_dir(mount.join("two"))?;
    fs::rename(mount.join("one/deep"), mount.join("two/moved"))?;
    ensure!(fs::read(mount.join("two/moved/er/f"))? == b"f");
    mount.remount()?;
    ensure!(fs::read(mount.join("two/moved/er/f"))? == b"f");
    ensure!(files::names(&mount.join("one"))?.is_empty());
    let one = fs::metadata(mount.join("one"))?;
    let two = fs::metadata(mount.join("two"))?;
    use std::os::unix::fs::MetadataExt;
    ensure!(
        (one.nlink(), two.nlink()) == (2, 3),
        "link counts follow the move"
    );
    cluster.finish([mount])
}

#[test]
fn a_file_that_is_being_written_can_be_renamed() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mut mount = cluster.mount()?;
    let mut file = fs::File::create(mount.join("tmp"))?;
    io::Write::write_all(&mut file, b"first ")?;
    fs::rename(mount.join("tmp"), mount.join("final"))?;
    io::Write::write_all(&mut file, b"second")?;
    files::close(file)?;
    ensure!(files::names(mount.path())? == ["final"]);
    mount.remount()?;
    ensure!(files::names(mount.path())? == ["final"]);
    ensure!(fs::read(mount.join("final"))? == b"first second");
    cluster.finish([mount])
}

#[test]
fn replaced_file_does_not_reappear_after_unlink() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mount = cluster.mount()?;
    let dir = mount.join("d");
    for is_moved in [false, true] {
        fs::create_dir(&dir)?;
        files::write(&dir.join("final"), b"old")?;
        let mut file = fs::File::create(dir.join("tmp"))?;
        io::Write::write_all(&mut file, b"new")?;
        fs::rename(dir.join("tmp"), dir.join("final"))?;
        if is_moved {
            fs::rename(dir.join("final"), mount.join("other"))?
        } else {
            fs::remove_file(dir.join("final"))?
        }
        ensure!(
            files::errno(fs::metadata(dir.join("final"))) == libc::ENOENT,
            "moved: {is_moved}"
        );
        fs::remove_dir(&dir)?;
        files::close(file)?;
    }
    ensure!(fs::read(mount.join("other"))? == b"new");
    cluster.finish([mount])
}

#[test]
fn two_mounts_that_claim_a_file_by_rename_have_one_winner() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    // With caches, the renames wait for each other's recalls, which makes a round slow.
    for (dir, options, rounds) in [("uncached", "attr_timeout=0", 200), ("cached", "rw", 24)] {
        let mounts = [cluster.mount_with(options)?, cluster.mount_with(options)?];
        fs::create_dir(mounts[0].join(dir))?;
        race_for_files(&mounts.each_ref().map(|mount| mount.join(dir)), rounds)?;
        mounts.into_iter().try_for_each(|mut mount| mount.stop())?;
    }
    cluster.finish([])
}

#[test]
fn claims_without_replacement_or_to_different_names_have_one_winner() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let options = "attr_timeout=0";
    let mounts = [cluster.mount_with(options)?, cluster.mount_with(options)?];
    for round in 0..40 {
        let job = format!("job{round}");
        files::write(&mounts[0].join(&job), b"")?;
        // The mount does not detect a race for a file with several links.
        fs::hard_link(mounts[0].join(&job), mounts[0].join(format!("link{round}")))?;
        let start = std::sync::Barrier::new(2);
        let claim = |number: usize| {
            let mount = &mounts[number];
            let (name, flags) = match round % 2 {
                0 => (format!("claimed{round}"), libc::RENAME_NOREPLACE),
                _ => (format!("worker{number}"), 0),
            };
            start.wait();
            renameat2(&mount.join(&job), &mount.join(name), flags)
        };
        let results = std::thread::scope(|scope| {
            let other = scope.spawn(|| claim(1));
            [claim(0), other.join().expect("does not panic")]
        });
        let mut errors = results.map(|result| result.err().map(|error| error.raw_os_error()));
        errors.sort_unstable();
        ensure!(
            matches!(errors, [None, Some(Some(libc::ENOENT | libc::EEXIST))]),
            "round {round}: {errors:?}"
        );
    }
    cluster.finish(mounts)
}

/// Renames files of one directory through two mounts at once, which have both seen the files.
fn race_for_files(dirs: &[std::path::PathBuf; 2], rounds: usize) -> Result<()> {
    for round in 0..rounds {
        let job = format!("job{round}");
        files::write(&dirs[0].join(&job), b"")?;
        fs::metadata(dirs[1].join(&job))?;
        let start = std::sync::Barrier::new(2);
        let claim = |number: usize| {
            let dir = &dirs[number];
            start.wait();
            // Each round, the second mount is later by another amount.
            for _ in 0..number * (round % 4) {
                drop(fs::metadata(dir.join("missing")));
            }
            fs::rename(dir.join(&job), dir.join(format!("claimed{round}")))
        };
        let results = std::thread::scope(|scope| {
            let other = scope.spawn(|| claim(1));
            [claim(0), other.join().expect("does not panic")]
        });
        let mut errors =
            results.map(|result| result.map_or_else(|error| error.raw_os_error(), |()| None));
        errors.sort_unstable();
        ensure!(
            errors == [None, Some(libc::ENOENT)],
            "round {round}: {errors:?}"
        );
    }
    Ok(())
}
