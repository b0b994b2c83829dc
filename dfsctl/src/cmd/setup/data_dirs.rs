//! Inspects, checks and empties data directories.

use std::{
    ffi::OsStr,
    fs, io,
    os::unix::fs::{FileTypeExt as _, MetadataExt as _},
    path::{Path, PathBuf},
};

use dfs_admin_views::error::CliError;
use dfs_os::{
    atomic_file::{self, DirLock},
    failpoint::{self, Failpoint},
};
use dfs_process::{data_dir::IDENTITY_FILE, mount_table};
use dfs_types::{ClusterId, credential::Role};
use toml::{Table, Value};

use crate::local::failed;

/// Free space below which a new server could hardly start.
const FREE_BYTES_MIN: u64 = 16 << 20;

/// Directories that the system cleans at boot or periodically.
const TEMPORARY_DIRS: [&str; 3] = ["/tmp", "/var/tmp", "/run"];

/// What the servers create in a data directory, besides the identity file and the lock. See
/// "On-disk layout" in `docs/metadata.md` and `docs/storage.md`.
const SERVER_ENTRIES: [&str; 10] = [
    "raft",
    "store",
    "chunks",
    "segments",
    "quarantine",
    "tmp",
    "METADATA",
    "PROBE",
    "SCRUB",
    "TIMELINE",
];

/// Returns whether a server has created the entry `name` of a data directory.
fn is_server_entry(name: &OsStr) -> bool {
    name.to_str().is_some_and(|name| {
        let name = name.strip_suffix(".tmp").unwrap_or(name);
        SERVER_ENTRIES.contains(&name) || [IDENTITY_FILE, "LOCK"].contains(&name)
    })
}

/// Lists the entries of a data directory that [`DoomedDir::empty`] keeps, except for `lost+found`.
pub(super) fn foreign_entries(dir: &Path) -> Result<Vec<PathBuf>, CliError> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(dir).map_err(failed("read", dir))? {
        let name = entry.map_err(failed("read", dir))?.file_name();
        if !is_server_entry(&name) && name != "lost+found" {
            paths.push(dir.join(name));
        }
    }
    paths.sort();
    Ok(paths)
}

/// What a server has left in a directory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum DirContent {
    /// There is no identity file.
    Nothing,
    /// A server has started, but no cluster has accepted it, so the directory holds no data of any
    /// cluster.
    Abandoned,
    /// Possibly data. The cluster is `None` if the identity file does not tell.
    Data(Option<ClusterId>),
}

fn read_identity(dir: &Path) -> Option<Table> {
    toml::from_str(&fs::read_to_string(dir.join(IDENTITY_FILE)).ok()?).ok()
}

impl DirContent {
    pub(super) fn of(dir: &Path) -> Self {
        if !dir.join(IDENTITY_FILE).exists() {
            return Self::Nothing;
        }
        let Some(identity) = read_identity(dir) else {
            return Self::Data(None);
        };
        let text = |key| identity.get(key).and_then(Value::as_str);
        let membership = identity.get("membership");
        let cluster = text("cluster").or_else(|| membership?.get("cluster_id")?.as_str());
        let is_abandoned = match text("kind") {
            Some("storage") => membership.is_none() && identity.contains_key("node_uuid"),
            Some("metadata") => {
                cluster.is_none()
                    && identity.get("complete") == Some(&Value::Boolean(false))
                    && text("unfinished") == Some("")
            }
            _ => false,
        };
        if is_abandoned {
            return Self::Abandoned;
        }
        Self::Data(cluster.and_then(|id| id.parse().ok()))
    }
}

/// Resolves the symbolic links in the part of `path` that exists.
fn resolve(path: &Path) -> PathBuf {
    let mut ancestors = path.ancestors();
    let resolved = ancestors.find_map(|ancestor| {
        Some(
            ancestor
                .canonicalize()
                .ok()?
                .join(path.strip_prefix(ancestor).ok()?),
        )
    });
    // Collecting drops the trailing slash that joining an empty path adds.
    resolved.as_deref().unwrap_or(path).components().collect()
}

fn unusable(dir: &Path, cause: &str) -> CliError {
    CliError::usage(format!(
        "cannot use {} as a data directory: {cause}",
        dir.display()
    ))
}

/// Checks the data directories `dirs` of a server with `role`. None may overlap with another one or
/// with a path in `in_use`, be a device, belong to the other role, or lie on an unmounted disk.
pub(super) fn check_layout(
    dirs: Vec<PathBuf>,
    role: Role,
    in_use: &[PathBuf],
) -> Result<(), CliError> {
    let mut taken: Vec<PathBuf> = in_use.iter().map(|path| resolve(path)).collect();
    let own_kind = match role {
        Role::Meta => "metadata",
        _ => "storage",
    };
    let mounts = mount_table::read().map_err(failed("read", mount_table::TABLE.as_ref()))?;
    for dir in dirs {
        let path = resolve(&dir);
        let kind = fs::metadata(&path).map(|metadata| metadata.file_type());
        if kind.is_ok_and(|kind| kind.is_block_device() || kind.is_char_device()) {
            return Err(unusable(&dir, "it is a device")
                .hint("create a file system on it, mount that, and specify the mount point"));
        }
        let overlapping = taken.iter().map(PathBuf::as_path);
        let mut overlapping = overlapping
            .filter(|other| other.starts_with(&path) || path.starts_with(other))
            .chain(
                path.ancestors()
                    .skip(1)
                    .filter(|other| read_identity(other).is_some()),
            );
        if let Some(other) = overlapping.next() {
            let cause = format!("it overlaps with {}, which is in use", other.display());
            return Err(unusable(&dir, &cause).hint("give each --data-dir a place of its own"));
        }
        if let Some(identity) = read_identity(&path)
            && let Some(kind) = identity.get("kind").and_then(Value::as_str)
            && kind != own_kind
        {
            return Err(unusable(&dir, &format!("it belongs to a {kind} node")));
        }
        let unmounted = mount_table::fstab_mount_points().into_iter().find(|point| {
            let point = resolve(point);
            path.starts_with(&point) && mounts.iter().all(|mount| mount.path != point)
        });
        if let Some(point) = unmounted {
            let cause = format!("{} is in /etc/fstab, but is not mounted", point.display());
            return Err(unusable(&dir, &cause).hint("mount the disk first"));
        }
        taken.push(path);
    }
    Ok(())
}

/// Refuses directories that work, but are most likely a mistake. One such mistake is a missing
/// directory that would be created on the root file system, because its disk may not be mounted.
/// That is accepted below `state_dir`, where the default data directories are.
pub(super) fn check_file_systems(dirs: &[PathBuf], state_dir: &Path) -> Result<(), CliError> {
    let mounts = mount_table::read().map_err(failed("read", mount_table::TABLE.as_ref()))?;
    let mut devices = Vec::new();
    for dir in dirs {
        let path = resolve(dir);
        let existing = path.ancestors().find(|path| path.exists()).unwrap_or(&path);
        let device = fs::metadata(existing)
            .map_err(failed("inspect", existing))?
            .dev();
        let usage =
            atomic_file::file_system_usage(existing).map_err(failed("inspect", existing))?;
        let above = mounts.iter().filter(|mount| path.starts_with(&mount.path));
        let mount = above.max_by_key(|mount| mount.path.as_os_str().len());
        let is_temporary = TEMPORARY_DIRS
            .iter()
            .any(|temporary| path.starts_with(resolve(temporary.as_ref())));
        let is_on_root = mount.is_none_or(|mount| mount.path == Path::new("/"));
        let cause = match mount.map(|mount| mount.kind.as_str()) {
            _ if is_temporary => "the system deletes files below /tmp, /var/tmp and /run",
            _ if is_on_root && !path.exists() && !path.starts_with(resolve(state_dir)) => {
                let cause = "it does not exist, and would be created on the root file system";
                return Err(unusable(dir, cause)
                    .hint("check the spelling, and mount the disk or create the directory first"));
            }
            Some("tmpfs" | "ramfs" | "devtmpfs") => "it is in memory, so a reboot erases it",
            Some(mount_table::DFS | "nfs" | "nfs4" | "cifs") => "it is on a network file system",
            _ if usage.total_bytes < FREE_BYTES_MIN => "its file system is too small",
            _ if usage.free_bytes < FREE_BYTES_MIN => "its file system is full",
            _ if devices.contains(&device) => "another --data-dir is on the same file system",
            _ => {
                devices.push(device);
                continue;
            }
        };
        return Err(unusable(dir, cause)
            .hint("specify one directory for each local disk, or add --force to use it anyway"));
    }
    Ok(())
}

/// Checks that emptying `dir` would not reach into another file system.
pub(super) fn check_no_mounts_inside(dir: &Path) -> Result<(), CliError> {
    let resolved = resolve(dir);
    let mounts = mount_table::read().map_err(failed("read", mount_table::TABLE.as_ref()))?;
    let mut paths = mounts.iter().map(|mount| &mount.path);
    match paths.find(|path| **path != resolved && path.starts_with(&resolved)) {
        None => Ok(()),
        Some(inner) => {
            let dir = dir.display();
            let error = CliError::local(format!(
                "cannot empty {dir}: a file system is mounted in it"
            ));
            Err(error.hint(format!("unmount {}", inner.display())))
        }
    }
}

/// A data directory whose content may be deleted. No server can start on it meanwhile.
pub(super) struct DoomedDir<'a> {
    path: &'a Path,
    _lock: DirLock,
}

impl<'a> DoomedDir<'a> {
    /// # Errors
    /// A server uses the directory, or another file system is mounted in it.
    pub(super) fn lock(path: &'a Path) -> Result<Self, CliError> {
        check_no_mounts_inside(path)?;
        let lock = atomic_file::lock_dir(path).map_err(failed("lock", path))?;
        let lock = lock.ok_or_else(|| {
            let path = path.display();
            CliError::local(format!("cannot empty {path}: a server is using it"))
                .hint("stop that server")
        })?;
        Ok(Self { path, _lock: lock })
    }

    /// Deletes what servers have created. The identity file goes last: without it, a repeated
    /// command would take the remaining files for somebody else's.
    pub(super) fn empty(self) -> Result<(), CliError> {
        let delete = || -> io::Result<()> {
            for entry in fs::read_dir(self.path)? {
                let entry = entry?;
                let name = entry.file_name();
                if !is_server_entry(&name) || name == IDENTITY_FILE || name == "LOCK" {
                    continue;
                }
                if entry.file_type()?.is_dir() {
                    fs::remove_dir_all(entry.path())?;
                } else {
                    fs::remove_file(entry.path())?;
                }
            }
            let identity = self.path.join(IDENTITY_FILE);
            atomic_file::sync_parent(&identity)?;
            failpoint::hit(Failpoint::ResetEmptied);
            atomic_file::remove_file(&identity)?;
            atomic_file::remove_file(&self.path.join("LOCK"))?;
            atomic_file::sync_parent(&identity)
        };
        delete().map_err(failed("empty", self.path))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(dir: &str, state_dir: &str) -> String {
        let result = check_file_systems(&[dir.into()], state_dir.as_ref());
        result.err().map(|error| error.message).unwrap_or_default()
    }

    #[test]
    fn temporary_directories_are_refused() {
        for dir in ["/tmp", "/tmp/data", "/var/tmp/data", "/run/data"] {
            assert!(
                refusal(dir, "/var/lib/dfs").contains("the system deletes"),
                "{dir}"
            );
        }
    }

    #[test]
    fn missing_directory_on_the_root_file_system_is_refused_outside_the_state_directory() {
        assert!(refusal("/missing/disk", "/var/lib/dfs").contains("does not exist"));
        assert!(!refusal("/missing/disk", "/missing").contains("does not exist"));
        assert!(!refusal("/", "/var/lib/dfs").contains("does not exist"));
    }
}
