//! Calls mount(2) and umount2(2) for FUSE. fuser's own mounting is not used: it fails when
//! `/dev/fuse` is inaccessible even though fusermount3 would work, cannot set the file system type,
//! and cannot unmount a busy mount.

use std::{
    ffi::CString,
    fs::{File, OpenOptions},
    io,
    os::fd::{AsRawFd as _, OwnedFd},
    path::Path,
};

use anyhow::{Context as _, anyhow, bail};
use dfs_mount_control::protocol as mount_control;
use rustix::{
    io::Errno,
    mount::UnmountFlags,
    process::{getgid, getuid},
};
use tokio::task::spawn_blocking;

use super::{
    fusermount,
    request::{MountRequest, is_root},
};
use crate::fuse::BACKGROUND_MAX;

const DEVICE: &str = "/dev/fuse";
/// Kernel read-ahead, KiB. The default of 128 costs a sequential reader a third of its throughput.
/// A smaller value would not reduce the excess reads of columnar formats such as Parquet: the
/// kernel treats a read that exceeds the value as the start of a stream, and reads ahead by the
/// size of that read.
const READ_AHEAD_KIB: u32 = 1024;

/// Mounts, and returns the `/dev/fuse` descriptor. Uses mount(2) if permitted, otherwise
/// fusermount3.
///
/// # Errors
/// Mounting fails; the message suggests a remedy.
pub(crate) fn attach(request: &MountRequest) -> anyhow::Result<OwnedFd> {
    match OpenOptions::new().read(true).write(true).open(DEVICE) {
        Ok(device) => match mount(request, &device) {
            Ok(()) => Ok(device.into()),
            Err(error) if error.raw_os_error() == Some(libc::EPERM) => fusermount::attach(request),
            Err(error)
                if error.raw_os_error() == Some(libc::EINVAL)
                    && !request.selinux_options.is_empty() =>
            {
                bail!(
                    "cannot mount on {}: the kernel rejects {}; check that SELinux is enabled and \
                     that its policy has the context (dmesg)",
                    request.mountpoint.display(),
                    request.selinux_options.join(",")
                )
            }
            Err(error) => {
                Err(anyhow!(error)
                    .context(format!("cannot mount on {}", request.mountpoint.display())))
            }
        },
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            fusermount::attach(request)
        }
        Err(error)
            if error.kind() == io::ErrorKind::NotFound
                || error.raw_os_error() == Some(libc::ENODEV) =>
        {
            Err(anyhow!(
                "{DEVICE} is missing; load the module (modprobe fuse), or give the container --device {DEVICE}"
            ))
        }
        Err(error) => Err(anyhow!(error).context(format!("cannot open {DEVICE}"))),
    }
}

fn mount(request: &MountRequest, device: &File) -> io::Result<()> {
    let uid = getuid().as_raw();
    let gid = getgid().as_raw();
    // The root is a directory, whatever the mount point is. Its other mode bits come from the
    // cluster.
    let mut data = format!(
        "fd={},rootmode=40000,user_id={uid},group_id={gid},default_permissions",
        device.as_raw_fd()
    );
    if request.allow_other {
        data.push_str(",allow_other");
    }
    for option in &request.selinux_options {
        data.push(',');
        data.push_str(option);
    }
    let data = CString::new(data)?;
    let flags = request.kernel_flags();
    rustix::mount::mount(
        &request.source,
        &request.mountpoint,
        c"fuse.dfs",
        flags,
        &*data,
    )?;
    Ok(())
}

/// Changes the flags of an existing mount.
///
/// # Errors
/// mount(2) fails.
pub(crate) fn change_flags(request: &MountRequest) -> anyhow::Result<()> {
    rustix::mount::mount_remount(&request.mountpoint, request.kernel_flags(), "").with_context(
        || {
            let hint = if is_root() { "" } else { " (requires root)" };
            format!(
                "cannot change the flags of {}{hint}",
                request.mountpoint.display()
            )
        },
    )
}

/// Device number of the new mount. It is read from the mount table, not with stat(2): a process
/// that waits for its own FUSE reply can be neither killed nor unmounted.
pub(super) fn device_of(mountpoint: &Path) -> anyhow::Result<u64> {
    // Old kernels skip lines of the mount table during concurrent unmounts.
    for _ in 0..10 {
        if let Some(minor) =
            mount_control::device_at(mountpoint).context("cannot read the mount table")?
        {
            return Ok(libc::makedev(0, minor));
        }
    }
    bail!("cannot find the new mount in the mount table")
}

/// Raises the read-ahead, which is 128 KiB by default and can only be changed by root.
pub(super) fn set_read_ahead(device: u64) {
    let path = format!(
        "/sys/class/bdi/{}:{}/read_ahead_kb",
        libc::major(device),
        libc::minor(device)
    );
    if let Err(error) = std::fs::write(&path, READ_AHEAD_KIB.to_string()) {
        tracing::debug!(path, %error, "cannot set the kernel's read-ahead");
    }
}

/// Raises the kernel's limit on concurrent background requests, so that its read-ahead can use half
/// of a memory budget of `memory_bytes`. Does nothing if [`BACKGROUND_MAX`] requests are enough for
/// that. This needs the `fusectl` file system, and the kernel grants an unprivileged user at most
/// `max_user_bgreq` requests.
pub(super) fn raise_background_limit(device: u64, memory_bytes: u64) {
    let request_bytes = u64::from(READ_AHEAD_KIB) << 10;
    let requests = (memory_bytes / 2 / request_bytes).min(u16::MAX.into());
    if requests <= u64::from(BACKGROUND_MAX) {
        return;
    }
    // The kernel skips read-ahead once the number of background requests reaches
    // `congestion_threshold`, so raise that too.
    for (name, value) in [
        ("max_background", requests),
        ("congestion_threshold", requests / 4 * 3),
    ] {
        let path = format!("/sys/fs/fuse/connections/{}/{name}", libc::minor(device));
        if let Err(error) = std::fs::write(&path, value.to_string()) {
            tracing::debug!(path, %error, "cannot raise the limit of background requests");
        }
    }
}

/// Whether a FUSE server still answers the requests of a mount.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ServerState {
    Running,
    Dead,
}

/// Unmounts `mountpoint`, lazily if it is busy. Pending requests of a dead server fail.
///
/// If `expected_device` is given, no other device is unmounted: another file system may have been
/// mounted over this one, or in its place after `umount -l`.
///
/// # Errors
/// Both umount2(2) and fusermount3 fail.
pub(super) async fn detach(
    mountpoint: &Path,
    expected_device: Option<u64>,
    server: ServerState,
) -> anyhow::Result<()> {
    let mounted = mount_control::device_at(mountpoint).context("cannot read the mount table")?;
    if expected_device.is_some_and(|expected| mounted != Some(libc::minor(expected))) {
        tracing::info!("not unmounting: another file system is now mounted there");
        return Ok(());
    }
    let path = mountpoint.to_owned();
    spawn_blocking(move || unmount(&path, server))
        .await
        .context("the unmount thread panicked")?
}

fn unmount(mountpoint: &Path, server: ServerState) -> anyhow::Result<()> {
    let unmount = |flags| rustix::mount::unmount(mountpoint, flags | UnmountFlags::NOFOLLOW);
    // Threads of a dead server that are stuck in the kernel keep the connection open, so
    // applications would wait forever. MNT_FORCE (root only) aborts the connection even if the
    // mount is busy.
    if server == ServerState::Dead && unmount(UnmountFlags::FORCE).is_ok() {
        return Ok(());
    }
    let outcome = match unmount(UnmountFlags::empty()) {
        Err(Errno::BUSY) => {
            tracing::info!("the mount is busy; unmounting lazily");
            unmount(UnmountFlags::DETACH)
        }
        outcome => outcome,
    };
    match outcome {
        // EINVAL means that it is already unmounted.
        Ok(()) | Err(Errno::INVAL) => Ok(()),
        Err(Errno::PERM) => fusermount::detach(mountpoint),
        Err(error) => {
            Err(error).with_context(|| format!("cannot unmount {}", mountpoint.display()))
        }
    }
}
