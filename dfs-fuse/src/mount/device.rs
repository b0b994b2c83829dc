//! Calls mount(2) and umount2(2) for FUSE. fuser's own mounting is not used: it fails when
//! `/dev/fuse` is inaccessible even though fusermount3 would work, cannot set the file system type,
//! and cannot unmount a busy mount.

use std::{
    ffi::CString,
    fs::{File, OpenOptions},
    io,
    os::{
        fd::{AsRawFd as _, OwnedFd},
        unix::ffi::OsStrExt as _,
    },
    path::{Path, PathBuf},
};

use anyhow::{Context as _, anyhow, bail};

use super::fusermount;
use crate::config::MountFlags;

const DEVICE: &str = "/dev/fuse";

/// From `linux/mount.h`; since Linux 5.10.
const MS_NOSYMFOLLOW: libc::c_ulong = 256;

/// Parameters of mount(2).
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct MountRequest {
    /// Absolute path of the directory.
    pub(crate) mountpoint: PathBuf,
    /// The source shown in the mount table.
    pub(crate) source: String,
    pub(crate) read_only: bool,
    pub(crate) allow_other: bool,
    pub(crate) default_permissions: bool,
    pub(crate) flags: MountFlags,
}

pub(crate) fn is_root() -> bool {
    // SAFETY: geteuid(2) only returns a number and never fails.
    unsafe { libc::geteuid() == 0 }
}

/// Opens `/dev/fuse`.
///
/// # Errors
/// The device does not exist or is not accessible to this user.
pub(super) fn open() -> io::Result<File> {
    OpenOptions::new().read(true).write(true).open(DEVICE)
}

/// Mounts, and returns the `/dev/fuse` descriptor. Uses mount(2) if permitted, otherwise
/// fusermount3.
///
/// # Errors
/// Mounting fails; the message suggests a remedy.
pub(crate) fn attach(request: &MountRequest) -> anyhow::Result<OwnedFd> {
    match open() {
        Ok(device) => match mount(request, &device) {
            Ok(()) => Ok(device.into()),
            Err(error) if error.raw_os_error() == Some(libc::EPERM) => fusermount::attach(request),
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
    let text =
        |bytes: &[u8]| CString::new(bytes).map_err(|_| io::Error::from_raw_os_error(libc::EINVAL));
    // SAFETY: both calls only return a number and never fail.
    let (uid, gid) = unsafe { (libc::getuid(), libc::getgid()) };
    // The root is a directory, whatever the mount point is. Its other mode bits come from the
    // cluster.
    let mut data = format!(
        "fd={},rootmode=40000,user_id={uid},group_id={gid}",
        device.as_raw_fd()
    );
    if request.allow_other {
        data.push_str(",allow_other");
    }
    if request.default_permissions {
        data.push_str(",default_permissions");
    }
    let source = text(request.source.as_bytes())?;
    let target = text(request.mountpoint.as_os_str().as_bytes())?;
    let data = text(data.as_bytes())?;
    // SAFETY: all pointers are to NUL-terminated strings that live across the call.
    let outcome = unsafe {
        libc::mount(
            source.as_ptr(),
            target.as_ptr(),
            c"fuse.dfs".as_ptr(),
            flags(request),
            data.as_ptr().cast(),
        )
    };
    if outcome == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}

/// Changes the flags of an existing mount.
///
/// # Errors
/// mount(2) fails.
pub(crate) fn change_flags(request: &MountRequest) -> anyhow::Result<()> {
    let target = CString::new(request.mountpoint.as_os_str().as_bytes())
        .context("the mount point contains a NUL byte")?;
    let flags = flags(request) | libc::MS_REMOUNT;
    // SAFETY: the pointers are null, which means none, or to a NUL-terminated string that lives
    // across the call.
    let outcome = unsafe {
        libc::mount(
            std::ptr::null(),
            target.as_ptr(),
            std::ptr::null(),
            flags,
            std::ptr::null(),
        )
    };
    if outcome == 0 {
        return Ok(());
    }
    let error = io::Error::last_os_error();
    let hint = if is_root() { "" } else { " (requires root)" };
    Err(anyhow!(error).context(format!(
        "cannot change the flags of {}{hint}",
        request.mountpoint.display()
    )))
}

fn flags(request: &MountRequest) -> libc::c_ulong {
    [
        (request.read_only, libc::MS_RDONLY),
        (request.flags.dev != Some(true), libc::MS_NODEV),
        (request.flags.suid != Some(true), libc::MS_NOSUID),
        (request.flags.no_exec, libc::MS_NOEXEC),
        (request.flags.no_atime, libc::MS_NOATIME),
        (request.flags.no_symfollow, MS_NOSYMFOLLOW),
        (request.flags.sync, libc::MS_SYNCHRONOUS),
    ]
    .into_iter()
    .filter_map(|(is_set, flag)| is_set.then_some(flag))
    .fold(0, |all, flag| all | flag)
}

/// Unmounts, lazily if the mount is busy. If no server is running, pending requests fail.
///
/// # Errors
/// Both umount2(2) and fusermount3 fail.
pub(crate) fn detach(mountpoint: &Path, is_served: bool) -> anyhow::Result<()> {
    // Threads of a dead server that are stuck in the kernel keep the connection open, so
    // applications would wait forever. MNT_FORCE (root only) aborts the connection even if the
    // mount is busy.
    let is_forced = !is_served && unmount(mountpoint, libc::MNT_FORCE).is_ok();
    let outcome = match if is_forced {
        Ok(())
    } else {
        unmount(mountpoint, 0)
    } {
        Err(error) if error.raw_os_error() == Some(libc::EBUSY) => {
            tracing::info!("the mount is busy; unmounting lazily");
            unmount(mountpoint, libc::MNT_DETACH)
        }
        outcome => outcome,
    };
    match outcome {
        Ok(()) => Ok(()),
        // Already unmounted.
        Err(error) if error.raw_os_error() == Some(libc::EINVAL) => Ok(()),
        Err(error) if error.raw_os_error() == Some(libc::EPERM) => fusermount::detach(mountpoint),
        Err(error) => {
            Err(error).with_context(|| format!("cannot unmount {}", mountpoint.display()))
        }
    }
}

fn unmount(mountpoint: &Path, flags: libc::c_int) -> io::Result<()> {
    let Ok(path) = CString::new(mountpoint.as_os_str().as_bytes()) else {
        return Err(io::Error::from_raw_os_error(libc::EINVAL));
    };
    // SAFETY: the pointer is to a NUL-terminated string that lives across the call.
    let outcome = unsafe { libc::umount2(path.as_ptr(), flags | libc::UMOUNT_NOFOLLOW) };
    if outcome == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}

/// Formats the mount options for fusermount3.
pub(super) fn option_text(request: &MountRequest) -> anyhow::Result<String> {
    if request.source.contains(['\\', '\n', '"']) {
        bail!("the cluster address contains characters that are not allowed in the mount table");
    }
    if request.flags.no_symfollow {
        bail!("only root can mount with nosymfollow; remove the option");
    }
    // Commas separate options, so a comma in a value must be escaped.
    let mut options = vec![
        format!("fsname={}", request.source.replace(',', "\\,")),
        "subtype=dfs".to_owned(),
    ];
    let flags = request.flags;
    for (is_set, name) in [
        (request.read_only, "ro"),
        (request.allow_other, "allow_other"),
        (request.default_permissions, "default_permissions"),
        (flags.no_exec, "noexec"),
        (flags.no_atime, "noatime"),
        (flags.sync, "sync"),
    ] {
        if is_set {
            options.push(name.to_owned());
        }
    }
    Ok(options.join(","))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request() -> MountRequest {
        MountRequest {
            mountpoint: "/m".into(),
            source: "a:1,b:2".into(),
            read_only: true,
            allow_other: false,
            default_permissions: true,
            flags: MountFlags {
                dev: Some(true),
                suid: Some(true),
                ..MountFlags::default()
            },
        }
    }

    #[test]
    fn options_for_fusermount_escape_commas() {
        let text = option_text(&request()).expect("good");
        assert_eq!(text, "fsname=a:1\\,b:2,subtype=dfs,ro,default_permissions");
    }

    #[test]
    fn flags_for_mount() {
        assert_eq!(flags(&request()), libc::MS_RDONLY);
        let flags = flags(&MountRequest {
            flags: MountFlags::default(),
            read_only: false,
            ..request()
        });
        assert_eq!(flags, libc::MS_NODEV | libc::MS_NOSUID);
    }
}
