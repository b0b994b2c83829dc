//! Opens all data directories of a node at startup and checks that they belong together.
//!
//! Every identity file contains the uuid of the node and the uuid of its volume. A new directory is
//! added to the node. Startup fails if a directory belongs to another node or cluster, is a copy of
//! another directory, or is locked, because data would be mixed up. A directory that is corrupt,
//! hung, unreadable, inaccessible or not mounted only takes its own volume offline, provided that
//! another directory identifies the node.
//!
//! An empty mount point must not be mistaken for a new disk, so every identity file records the
//! mount points of all volumes. If no disk is mounted, or a disk is new, `/etc/fstab` is consulted.

use std::{
    fs, io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use dfs_process::{data_dir::DataDirError, mount_table};
use dfs_proto::v1::TimelinePosition;
use dfs_types::Uuid;

use super::dir::{
    LockedDir, MountPoints, NodeMembership, VolumeDir, VolumeDirError, VolumeIdentity,
    load_meta_addresses, load_timeline_position,
};
use crate::parallel;

/// The opened data directories of a node.
#[derive(Debug)]
pub struct NodeDirs {
    /// The uuid of the node.
    pub uuid: Uuid,
    /// The membership, if the node has registered before.
    pub membership: Option<NodeMembership>,
    /// The directories in configured order, each with the result of opening it.
    pub dirs: Vec<(PathBuf, Result<VolumeDir, VolumeDirError>)>,
}

impl NodeDirs {
    /// Returns the last known addresses of the metadata nodes.
    #[must_use]
    pub fn meta_addresses(&self) -> Vec<String> {
        let usable = self.dirs.iter().filter(|(_, dir)| dir.is_ok());
        usable
            .map(|(path, _)| load_meta_addresses(path))
            .find(|known| !known.is_empty())
            .unwrap_or_default()
    }

    /// Returns the latest position in the metadata's Raft log that is saved in any of the
    /// directories.
    pub(crate) fn timeline_position(&self) -> Option<TimelinePosition> {
        // A node that has never registered has saved no position. It may still find a file that a
        // previous node wrote to the bare mount point, which must be ignored.
        self.membership?;
        let usable = self.dirs.iter().filter(|(_, dir)| dir.is_ok());
        usable
            .filter_map(|(path, _)| load_timeline_position(path))
            .max_by_key(|position| (position.epoch, position.index))
    }

    /// Opens the directories `paths`, creating and initializing new ones.
    ///
    /// # Errors
    /// The directories conflict, or none of them can be used.
    pub fn open(paths: &[PathBuf], name: &str) -> Result<Self, VolumeDirError> {
        Self::open_on(&SystemMounts::read(), paths, name)
    }

    fn open_on(
        system: &SystemMounts,
        paths: &[PathBuf],
        name: &str,
    ) -> Result<Self, VolumeDirError> {
        // Once a directory has been locked, or has an error that aborts startup, the remaining
        // directories get a time limit. In either case, startup need not wait for a hung disk.

        let probed = parallel::map_with_timeout(
            paths.to_vec(),
            |path| DirState::probe(&path),
            |state| !state.locked.as_ref().is_err_and(is_disk_failure),
            || 0,
        );
        let mut states: Vec<(PathBuf, DirState)> = paths
            .iter()
            .cloned()
            .zip(probed.into_iter().zip(paths).map(DirState::or_hung))
            .collect();
        for (at, (path, state)) in states.iter().enumerate() {
            if states[..at]
                .iter()
                .any(|(_, other)| other.canonical == state.canonical)
            {
                return Err(VolumeDirError::Duplicate { path: path.clone() });
            }
        }
        let mounts = check_mount_points(system, &mut states);
        let mut locked_dirs: Vec<_> = states
            .into_iter()
            .map(|(path, state)| (path, state.locked))
            .collect();
        if let Some(at) = locked_dirs
            .iter()
            .position(|(_, c)| c.as_ref().is_err_and(|error| !is_disk_failure(error)))
        {
            return Err(locked_dirs
                .swap_remove(at)
                .1
                .expect_err("position found an error"));
        }
        locked_dirs
            .iter_mut()
            .filter_map(|(_, locked)| locked.as_mut().ok())
            .for_each(|locked| locked.set_mounts(mounts.clone()));
        let Some((uuid, membership)) = common_identity(&locked_dirs)? else {
            return Self::new_node(locked_dirs, name);
        };
        let node_name = name.to_owned();

        let identified = parallel::map_with_timeout(
            locked_dirs,
            move |(_, locked)| locked?.into_dir(uuid, &node_name, membership),
            Result::is_ok,
            || 0,
        );
        let dirs = paths
            .iter()
            .zip(identified)
            .map(|(path, dir)| (path.clone(), dir.unwrap_or_else(|| Err(hung_error(path)))));
        Self {
            uuid,
            membership,
            dirs: dirs.collect(),
        }
        .require_usable_dir()
    }

    /// Creates a new node identity. Fails if any directory is unreadable, because that directory
    /// might contain an existing identity.
    fn new_node(
        locked_dirs: Vec<(PathBuf, Result<LockedDir, VolumeDirError>)>,
        name: &str,
    ) -> Result<Self, VolumeDirError> {
        let uuid = Uuid::random();
        let locked_dirs = locked_dirs
            .into_iter()
            .map(|(path, locked)| Ok((path, locked?)))
            .collect::<Result<Vec<_>, VolumeDirError>>()?;
        let mut dirs = Vec::with_capacity(locked_dirs.len());
        for (path, locked) in locked_dirs {
            dirs.push((path, Ok(locked.into_dir(uuid, name, None)?)));
        }
        Ok(Self {
            uuid,
            membership: None,
            dirs,
        })
    }

    fn require_usable_dir(mut self) -> Result<Self, VolumeDirError> {
        let any_usable = self.dirs.iter().any(|(_, dir)| dir.is_ok());
        match self.dirs.iter().position(|(_, dir)| dir.is_err()) {
            Some(at) if !any_usable => Err(self
                .dirs
                .swap_remove(at)
                .1
                .expect_err("position found an error")),
            _ => Ok(self),
        }
    }
}

/// The configured and actual mount points of the machine.
#[derive(Default)]
struct SystemMounts {
    /// Mount points listed in `/etc/fstab`.
    configured: Vec<PathBuf>,
    /// Mount points that are currently mounted.
    mounted: Vec<PathBuf>,
}

impl SystemMounts {
    fn read() -> Self {
        let Ok(mounts) = mount_table::read() else {
            return Self::default();
        };
        Self {
            configured: mount_table::fstab_mount_points(),
            mounted: mounts.into_iter().map(|mount| mount.path).collect(),
        }
    }

    /// Returns the configured mount point above `path` that is not mounted. `current_mount` is the
    /// mount point of the file system that currently contains `path`.
    fn find_unmounted_ancestor(
        &self,
        path: &Path,
        canonical: &Path,
        current_mount: Option<&Path>,
    ) -> Option<&PathBuf> {
        let has_mount = |mount: &Path| self.mounted.iter().any(|mounted| mounted == mount);
        self.configured
            .iter()
            .filter(|mount| mount.parent().is_some())
            .find(|mount| {
                let is_above = path.starts_with(mount) || canonical.starts_with(mount);
                let canonical_mount =
                    fs::canonicalize(mount).unwrap_or_else(|_| mount.to_path_buf());
                // A file system that is mounted at or below this mount point does not depend on it.
                let is_needed = current_mount.is_none_or(|current_mount| {
                    canonical_mount != current_mount && canonical_mount.starts_with(current_mount)
                });
                is_above && is_needed && !has_mount(mount) && !has_mount(&canonical_mount)
            })
    }
}

/// The state of a data directory at startup.
struct DirState {
    locked: Result<LockedDir, VolumeDirError>,
    /// The canonical path, or the configured path if it cannot be resolved.
    canonical: PathBuf,
    /// Mount point of its file system, if it can be determined.
    mount: Option<PathBuf>,
}

impl DirState {
    fn probe(path: &Path) -> Self {
        let locked = LockedDir::create(path).map_err(VolumeDirError::from);
        // If the path cannot be resolved, locking has failed too, with a better error message.
        let canonical = fs::canonicalize(path).unwrap_or_else(|_| path.into());
        let mount = mount_point(&canonical).ok();
        Self {
            locked,
            canonical,
            mount,
        }
    }

    fn or_hung((state, path): (Option<Self>, &PathBuf)) -> Self {
        state.unwrap_or_else(|| Self {
            locked: Err(hung_error(path)),
            canonical: path.clone(),
            mount: None,
        })
    }
}

/// Returns the error for a hung disk.
pub(crate) fn hung_error(path: &Path) -> VolumeDirError {
    let source = io::Error::new(io::ErrorKind::TimedOut, "the disk is not responding");
    DataDirError::io("open data directory", path, source).into()
}

/// Returns the mount point of the file system that contains `path`.
fn mount_point(path: &Path) -> io::Result<PathBuf> {
    let device = fs::metadata(path)?.dev();
    let mut top = path;
    while let Some(parent_dir) = top.parent() {
        if fs::metadata(parent_dir)?.dev() != device {
            break;
        }
        top = parent_dir;
    }
    Ok(top.into())
}

/// Rejects new directories whose file system, according to the other identity files or
/// `/etc/fstab`, is not mounted. Returns the mount points to write to the identity files.
fn check_mount_points(system: &SystemMounts, states: &mut [(PathBuf, DirState)]) -> MountPoints {
    let identities = states
        .iter()
        .filter_map(|(_, state)| state.locked.as_ref().ok()?.identity());
    let recorded_mounts: MountPoints = identities
        .flat_map(|identity| identity.mounts().clone())
        .collect();
    let mut mounts = MountPoints::new();
    for (path, state) in states {
        let key = path.to_string_lossy().into_owned();
        let recorded = recorded_mounts.get(&key).map(PathBuf::from);
        // Mount points are often owned by root, so they are unwritable while nothing is mounted.
        state.locked = std::mem::replace(&mut state.locked, Err(hung_error(path))).map_err(
            |error| match error {
                VolumeDirError::Dir(DataDirError::Io { source, .. })
                    if source.kind() == io::ErrorKind::PermissionDenied =>
                {
                    VolumeDirError::PermissionDenied {
                        path: path.clone(),
                        source,
                    }
                }
                error => error,
            },
        );
        let is_new = match &state.locked {
            Ok(locked) => locked.identity().is_none(),
            Err(error) => matches!(error, VolumeDirError::PermissionDenied { .. }),
        };
        let current_mount = state.mount.as_deref();
        let missing = match &recorded {
            _ if !is_new => None,
            Some(recorded)
                if current_mount.is_some_and(|current_mount| {
                    current_mount != recorded && recorded.starts_with(current_mount)
                }) =>
            {
                Some(recorded)
            }
            _ => system.find_unmounted_ancestor(path, &state.canonical, current_mount),
        };
        let mount = match missing.cloned() {
            Some(missing) => {
                state.locked = Err(VolumeDirError::NotMounted {
                    path: path.clone(),
                    mount: missing.clone(),
                });
                Some(missing)
            }
            None => state.mount.clone().or(recorded),
        };
        mounts.extend(mount.map(|mount| (key, mount.to_string_lossy().into_owned())));
    }
    mounts
}

/// Returns the node identity on which all identity files agree, or `None` if there are none.
fn common_identity(
    locked_dirs: &[(PathBuf, Result<LockedDir, VolumeDirError>)],
) -> Result<Option<(Uuid, Option<NodeMembership>)>, VolumeDirError> {
    let identified: Vec<(&Path, &VolumeIdentity)> = locked_dirs
        .iter()
        .filter_map(|(path, locked)| Some((path.as_path(), locked.as_ref().ok()?.identity()?)))
        .collect();
    let Some((first, owner)) = identified.first() else {
        return Ok(None);
    };
    let mut membership: Option<(NodeMembership, &Path)> = None;
    for (at, (path, identity)) in identified.iter().enumerate() {
        if identity.node_uuid() != owner.node_uuid() {
            let ours = owner.name().to_owned();
            let theirs = identity.name().to_owned();
            return Err(VolumeDirError::OtherOwner {
                path: path.into(),
                other: first.into(),
                ours,
                theirs,
            });
        }
        let disk = identity.volume_id();
        if let Some((other, _)) = identified[..at]
            .iter()
            .find(|(_, other)| other.volume_id() == disk)
        {
            return Err(VolumeDirError::Copied {
                path: path.into(),
                other: other.into(),
                disk,
            });
        }
        match (membership, identity.membership()) {
            (Some((known, other)), Some(new)) if known.cluster != new.cluster => {
                let ours = known.cluster;
                let theirs = new.cluster;
                return Err(VolumeDirError::MixedClusters {
                    path: path.into(),
                    other: other.into(),
                    ours,
                    theirs,
                });
            }
            (Some((known, _)), Some(new)) if known.epoch == new.epoch && known.node != new.node => {
                return Err(VolumeDirError::OtherNode {
                    path: path.into(),
                    ours: new.node,
                    theirs: known.node,
                });
            }
            // A volume that was offline while the metadata was restored has the old epoch, and
            // possibly an old node id. Keep the newer membership; the volume's identity file is
            // rewritten with it.
            (Some((known, _)), Some(new)) if known.epoch >= new.epoch => {}
            (_, Some(new)) => membership = Some((new, path)),
            (_, None) => {}
        }
    }
    Ok(Some((
        owner.node_uuid(),
        membership.map(|(membership, _)| membership),
    )))
}

/// Returns whether `error` is a disk failure rather than an identity conflict.
fn is_disk_failure(error: &VolumeDirError) -> bool {
    matches!(
        error,
        VolumeDirError::Dir(DataDirError::Io { .. })
            | VolumeDirError::PermissionDenied { .. }
            | VolumeDirError::Dir(DataDirError::Damaged { .. })
            | VolumeDirError::NotMounted { .. }
    )
}

#[cfg(test)]
mod tests {
    use dfs_types::{ClusterId, NodeId};

    use super::*;

    const MEMBER: NodeMembership = NodeMembership {
        cluster: ClusterId([1; 16]),
        node: NodeId(4),
        epoch: 0,
    };

    fn open(paths: &[PathBuf]) -> Result<NodeDirs, VolumeDirError> {
        NodeDirs::open(paths, "storage-1")
    }

    fn open_registered(paths: &[PathBuf], membership: NodeMembership) -> NodeDirs {
        let mut dirs = open(paths).expect("opens");
        for (_, dir) in &mut dirs.dirs {
            dir.as_mut()
                .expect("usable")
                .save_membership(membership)
                .expect("saved");
        }
        dirs
    }

    #[test]
    fn added_directory_inherits_node_identity() {
        let tmp = tempfile::tempdir().expect("tmp");
        let [a, b, c] = ["a", "b", "c"].map(|name| tmp.path().join(name));
        let dirs = open_registered(&[a.clone(), b.clone()], MEMBER);
        let ids: Vec<Uuid> = dirs
            .dirs
            .iter()
            .map(|(_, dir)| dir.as_ref().expect("usable").volume_id())
            .collect();
        assert_ne!(ids[0], ids[1]);
        let uuid = dirs.uuid;
        drop(dirs);
        let dirs = open(&[c.clone(), b.clone(), a.clone()]).expect("opens");
        assert_eq!((dirs.uuid, dirs.membership), (uuid, Some(MEMBER)));
        assert_eq!(dirs.dirs[2].1.as_ref().expect("usable").volume_id(), ids[0]);
        assert_eq!(
            dirs.dirs[0].1.as_ref().expect("usable").membership(),
            Some(MEMBER)
        );
        drop(dirs);
        // This directory alone identifies the node.
        assert_eq!(open(&[c]).expect("opens").uuid, uuid);
        assert!(matches!(
            open(&[a.clone(), a.join("../a")]),
            Err(VolumeDirError::Duplicate { .. })
        ));
    }

    #[test]
    fn empty_mount_point_is_not_a_new_disk() {
        let tmp = tempfile::tempdir().expect("tmp");
        let [a, b] = ["a", "b"].map(|name| tmp.path().join(name));
        drop(open_registered(&[a.clone(), b.clone()], MEMBER));
        // Pretend that the second directory was on a disk mounted at its path.
        let identity = a.join("IDENTITY");
        let text = fs::read_to_string(&identity).expect("read");
        let here = mount_point(tmp.path()).expect("stat").display().to_string();
        let own = format!("{:?}", b.display().to_string());
        let moved = text.replace(&format!("{own} = {here:?}"), &format!("{own} = {own}"));
        assert_ne!(text, moved);
        fs::write(&identity, moved).expect("write");
        fs::remove_dir_all(&b).expect("remove");
        for _ in 0..2 {
            let dirs = open(&[a.clone(), b.clone()]).expect("opens");
            assert!(
                matches!(dirs.dirs[1].1, Err(VolumeDirError::NotMounted { .. })),
                "{dirs:?}"
            );
            assert!(dirs.dirs[0].1.is_ok() && !b.join("IDENTITY").exists());
        }
        // Starting once without the directory drops its recorded mount point.
        drop(open(std::slice::from_ref(&a)).expect("opens"));
        assert!(open(&[a, b]).expect("opens").dirs[1].1.is_ok());
    }

    #[test]
    fn no_new_identity_when_all_disks_are_unmounted() {
        let tmp = tempfile::tempdir().expect("tmp");
        let paths = ["a", "b"].map(|name| tmp.path().join(name).join("dfs"));
        let fstab_mounts: Vec<PathBuf> =
            ["/".into(), tmp.path().join("a"), tmp.path().join("b")].into();
        let start = |mounted: &[PathBuf]| {
            let system = SystemMounts {
                configured: fstab_mounts.clone(),
                mounted: mounted.to_vec(),
            };
            NodeDirs::open_on(&system, &paths, "storage-1")
        };
        let error = start(&[]).expect_err("no disk is mounted");
        assert!(
            matches!(error, VolumeDirError::NotMounted { .. }),
            "{error}"
        );
        assert!(
            paths.iter().all(|path| !path.join("IDENTITY").exists()),
            "no identity file is written"
        );
        let uuid = start(&fstab_mounts).expect("opens").uuid;
        fs::remove_file(paths[1].join("IDENTITY")).expect("remove");
        let dirs = start(&fstab_mounts[..2]).expect("opens");
        assert!(dirs.uuid == uuid && dirs.dirs[0].1.is_ok());
        assert!(
            matches!(dirs.dirs[1].1, Err(VolumeDirError::NotMounted { .. })),
            "{dirs:?}"
        );

        let system = SystemMounts {
            configured: vec!["/media/all".into()],
            mounted: vec![],
        };
        let missing = |now: &str| {
            let path = Path::new("/media/all/disk/dfs");
            system
                .find_unmounted_ancestor(path, path, Some(Path::new(now)))
                .is_some()
        };
        assert!(missing("/") && missing("/media"));
        assert!(
            !missing("/media/all/disk"),
            "a separate file system does not depend on the one above it"
        );
    }

    #[test]
    fn unwritable_mount_point_is_detected() {
        let path = PathBuf::from("/disk2");
        let find = |mounted: &[PathBuf]| {
            let source = io::ErrorKind::PermissionDenied.into();
            let locked = Err(VolumeDirError::Dir(DataDirError::io(
                "lock data directory",
                &path,
                source,
            )));
            let system = SystemMounts {
                configured: vec![path.clone()],
                mounted: mounted.to_vec(),
            };
            let mount = Some(mounted.first().cloned().unwrap_or_else(|| "/".into()));
            let mut states = [(
                path.clone(),
                DirState {
                    locked,
                    canonical: path.clone(),
                    mount,
                },
            )];
            check_mount_points(&system, &mut states);
            let [(_, state)] = states;
            state.locked.expect_err("the directory is unusable")
        };
        let missing = find(&[]);
        assert!(
            matches!(missing, VolumeDirError::NotMounted { .. }),
            "{missing}"
        );
        let denied = find(std::slice::from_ref(&path));
        assert!(
            denied
                .to_string()
                .contains("if it is new, restart the node"),
            "{denied}"
        );
    }

    #[test]
    fn conflicting_directories_are_rejected() {
        let tmp = tempfile::tempdir().expect("tmp");
        let [a, b, c, copy] = ["a", "b", "c", "copy"].map(|name| tmp.path().join(name));
        drop(open_registered(std::slice::from_ref(&a), MEMBER));
        drop(open_registered(std::slice::from_ref(&b), MEMBER));
        assert!(
            matches!(
                open(&[a.clone(), b]),
                Err(VolumeDirError::OtherOwner { .. })
            ),
            "different node"
        );
        fs::create_dir(&copy).expect("mkdir");
        fs::copy(a.join("IDENTITY"), copy.join("IDENTITY")).expect("copy");
        assert!(
            matches!(
                open(&[a.clone(), copy.clone()]),
                Err(VolumeDirError::Copied { .. })
            ),
            "copied directory"
        );
        let text = fs::read_to_string(copy.join("IDENTITY")).expect("read");
        let (_, dir) = open(std::slice::from_ref(&a))
            .expect("opens")
            .dirs
            .remove(0);
        let volume_id = dir.expect("usable").volume_id();
        let other = text
            .replace(&volume_id.to_string(), &Uuid::random().to_string())
            .replace(&MEMBER.cluster.to_string(), &ClusterId([2; 16]).to_string());
        fs::write(copy.join("IDENTITY"), other).expect("write");
        assert!(
            matches!(
                open(&[a.clone(), copy]),
                Err(VolumeDirError::MixedClusters { .. })
            ),
            "different cluster"
        );
        fs::create_dir(&c).expect("mkdir");
        fs::write(c.join("holiday.jpg"), b"x").expect("write");
        assert!(matches!(
            open(&[a, c]),
            Err(VolumeDirError::Dir(DataDirError::Foreign { .. }))
        ));
    }

    #[test]
    fn unreadable_disk_is_skipped_but_prevents_new_identity() {
        let tmp = tempfile::tempdir().expect("tmp");
        let a = tmp.path().join("a");
        let new = tmp.path().join("new");
        let file = tmp.path().join("file");
        let uuid = open_registered(std::slice::from_ref(&a), MEMBER).uuid;
        fs::write(&file, b"no directory").expect("write");
        let broken = file.join("below");
        let dirs = open(&[broken.clone(), a.clone()]).expect("opens");
        assert!(dirs.uuid == uuid && dirs.dirs[0].1.is_err() && dirs.dirs[1].1.is_ok());
        drop(dirs);
        let damaged = tmp.path().join("damaged");
        fs::create_dir(&damaged).expect("mkdir");
        fs::write(damaged.join("IDENTITY"), "kind = \u{0}").expect("write");
        let dirs = open(&[damaged.clone(), a.clone()]).expect("opens");
        assert!(dirs.uuid == uuid && dirs.dirs[0].1.is_err() && dirs.dirs[1].1.is_ok());
        drop(dirs);
        assert!(
            matches!(
                open(std::slice::from_ref(&damaged)),
                Err(VolumeDirError::Dir(DataDirError::Damaged { .. }))
            ),
            "the node identity is unknown"
        );
        // A symlink loop makes stat fail, like an inode on a bad sector.
        fs::remove_file(damaged.join("IDENTITY")).expect("remove");
        std::os::unix::fs::symlink("IDENTITY", damaged.join("IDENTITY")).expect("link");
        fs::create_dir(damaged.join("chunks")).expect("mkdir");
        let dirs = open(&[damaged, a]).expect("opens");
        assert!(dirs.uuid == uuid && dirs.dirs[0].1.is_err() && dirs.dirs[1].1.is_ok());
        drop(dirs);
        let error = open(&[new.clone(), broken]).expect_err("the node identity is unknown");
        assert!(
            matches!(error, VolumeDirError::Dir(DataDirError::Io { .. })),
            "{error}"
        );
        assert!(
            !new.join("IDENTITY").exists(),
            "no identity file is written"
        );
    }
}
