//! Inspects, creates and removes mounts without sending a request to their FUSE server, so that a
//! dead or hung mount cannot block the caller.

use std::{
    fs, io,
    os::fd::{AsRawFd as _, OwnedFd},
    path::{Path, PathBuf},
};

use anyhow::Context as _;
use dfs_process::mount_table::{self, Mount};
use rustix::{
    fs::CWD,
    mount::{MoveMountFlags, OpenTreeFlags, UnmountFlags},
};

/// The flags that can differ between the mount points of one file system.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct BindFlags {
    pub(super) read_only: bool,
    pub(super) no_exec: bool,
}

/// An entry of the mount table.
#[derive(Clone, Debug)]
pub(super) struct MountPoint {
    pub(super) mount: Mount,
    pub(super) flags: BindFlags,
    /// Whether mounts below this one propagate to other mount namespaces.
    pub(super) is_shared: bool,
}

impl MountPoint {
    fn parse(line: &[u8]) -> Option<Self> {
        let mount = mount_table::parse(line).pop()?;
        let line = String::from_utf8_lossy(line);
        let mut fields = line.split(' ').skip(6).take_while(|field| *field != "-");
        Some(Self {
            flags: BindFlags {
                read_only: mount.has_flag("ro"),
                no_exec: mount.has_flag("noexec"),
            },
            mount,
            is_shared: fields.any(|field| field.starts_with("shared:")),
        })
    }

    /// Whether this is a dfs mount of the cluster directory `directory`.
    pub(super) fn is_mount_of(&self, directory: &str) -> bool {
        let source = self.mount.source.strip_suffix(directory);
        self.mount.kind == mount_table::DFS && source.is_some_and(|meta| meta.ends_with(':'))
    }
}

/// The mounts of this process at one point in time.
pub(super) struct MountTable(Vec<MountPoint>);

impl MountTable {
    pub(super) fn read() -> anyhow::Result<Self> {
        let table = fs::read(mount_table::TABLE).context("cannot read the mount table")?;
        let lines = table.split(|byte| *byte == b'\n');
        Ok(Self(lines.filter_map(MountPoint::parse).collect()))
    }

    /// Returns the topmost mount on `path`.
    pub(super) fn at(&self, path: &Path) -> Option<&MountPoint> {
        self.0.iter().rfind(|point| point.mount.path == path)
    }

    /// Returns the mount that contains `path`.
    pub(super) fn containing(&self, path: &Path) -> Option<&MountPoint> {
        path.ancestors().find_map(|ancestor| self.at(ancestor))
    }
}

/// Returns `path` as the mount table would show it. The last component may be a dead mount, so
/// only the parent is resolved.
pub(super) fn resolve(path: &Path) -> anyhow::Result<PathBuf> {
    let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
        return Ok(path.to_owned());
    };
    match parent.canonicalize() {
        Ok(parent) => Ok(parent.join(name)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(path.to_owned()),
        Err(error) => Err(error).with_context(|| format!("cannot resolve {}", parent.display())),
    }
}

/// Creates a bind mount of `source` that is not attached anywhere yet. It is in the peer group of
/// the mount that contains `source`.
pub(super) fn clone_mount(source: &Path) -> anyhow::Result<OwnedFd> {
    let flags = OpenTreeFlags::OPEN_TREE_CLONE
        | OpenTreeFlags::OPEN_TREE_CLOEXEC
        | OpenTreeFlags::AT_SYMLINK_NOFOLLOW;
    rustix::mount::open_tree(CWD, source, flags)
        .with_context(|| format!("cannot create a bind mount of {}", source.display()))
}

/// Attaches the result of [`clone_mount`] at `target`.
pub(super) fn attach(mount: &OwnedFd, target: &Path) -> anyhow::Result<()> {
    let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH;
    rustix::mount::move_mount(mount, "", CWD, target, flags)
        .with_context(|| format!("cannot mount on {}", target.display()))
}

/// Bind-mounts `source` on `target`, with `flags` in addition to those of `source`.
///
/// The flags are set before the mount is attached. A later remount would change only this mount
/// namespace, and the copy that has propagated to the kubelet would remain writable.
pub(super) fn bind(source: &Path, target: &Path, flags: BindFlags) -> anyhow::Result<()> {
    let mount = clone_mount(source)?;
    let mut attributes = libc::mount_attr {
        attr_set: 0,
        attr_clr: 0,
        propagation: 0,
        userns_fd: 0,
    };
    if flags.read_only {
        attributes.attr_set |= libc::MOUNT_ATTR_RDONLY;
    }
    if flags.no_exec {
        attributes.attr_set |= libc::MOUNT_ATTR_NOEXEC;
    }
    // SAFETY: the pointers are to a NUL-terminated string and to a `mount_attr` of the given size,
    // which both live across the call.
    let result = unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            mount.as_raw_fd(),
            c"".as_ptr(),
            libc::AT_EMPTY_PATH,
            &raw const attributes,
            size_of::<libc::mount_attr>(),
        )
    };
    if result != 0 {
        return Err(io::Error::last_os_error())
            .context("cannot set the flags of a bind mount, which requires Linux 5.12");
    }
    attach(&mount, target)
}

/// Unmounts the topmost mount on `path`. Files that are still open remain usable.
pub(super) fn detach(path: &Path) -> anyhow::Result<()> {
    rustix::mount::unmount(path, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW)
        .with_context(|| format!("cannot unmount {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_has_mount_point_flags_and_propagation() {
        let line = b"40 22 0:42 / /m ro,noexec master:2 shared:7 - fuse.dfs a:1,b:2:/v/1 rw";
        let point = MountPoint::parse(line).expect("a valid line");
        assert!(point.flags.read_only && point.flags.no_exec && point.is_shared);
        assert!(point.is_mount_of("/v/1"));
        assert!(!point.is_mount_of("/1"));

        let line = b"40 22 0:42 / /m rw master:2 - tmpfs shared:/v/1 ro";
        let point = MountPoint::parse(line).expect("a valid line");
        assert_eq!(point.flags, BindFlags::default());
        assert!(!point.is_shared && !point.is_mount_of("/v/1"));
    }
}
