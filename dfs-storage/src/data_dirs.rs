//! All data directories of a node, and the check that they belong together.
//!
//! A node has one uuid, which is stamped on all its directories, and each directory has a uuid of its own. A new
//! directory joins the node. The node does not start if a directory belongs to another node or cluster, is a copy of
//! another one, or is in use elsewhere, because data would get mixed up. It does start if a directory is damaged, does
//! not answer, or cannot be read or written, as long as another one identifies the node: a single disk may fail. The
//! same applies to a disk that is not mounted. To recognize this, the directories remember where each of them was
//! mounted; otherwise the empty mount point would be taken for a new disk. If no disk is mounted yet, or a disk is new,
//! only `/etc/fstab` can tell.

use std::{
    fs, io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use dfs_common::{Uuid, mount_table};

use crate::{
    beside,
    data_dir::{Claim, DataDir, DataDirError, Membership, Mounts, Stamp, metadata},
};

/// The directories of a node, taken into use.
#[derive(Debug)]
pub struct DataDirs {
    /// The permanent identity of the node.
    pub uuid: Uuid,
    /// Cluster and number, if it was registered before.
    pub membership: Option<Membership>,
    /// The directories in the configured order; an error says why one cannot be used.
    pub dirs: Vec<(PathBuf, Result<DataDir, DataDirError>)>,
}

impl DataDirs {
    /// Last known addresses of the metadata nodes.
    #[must_use]
    pub fn metadata(&self) -> Vec<String> {
        let usable = self.dirs.iter().filter(|(_, dir)| dir.is_ok());
        usable
            .map(|(path, _)| metadata(path))
            .find(|known| !known.is_empty())
            .unwrap_or_default()
    }

    /// Takes the directories `paths` into use. Creates and stamps the new ones.
    ///
    /// # Errors
    /// Why they cannot be used together, or why none of them can be used, and what to do about it.
    pub fn open(paths: &[PathBuf], name: &str) -> Result<Self, DataDirError> {
        Self::open_on(&Machine::read(), paths, name)
    }

    fn open_on(machine: &Machine, paths: &[PathBuf], name: &str) -> Result<Self, DataDirError> {
        // An error that prevents the start need not wait for a disk that hangs either.
        let is_useful = |look: &Look| {
            look.claim
                .as_ref()
                .err()
                .is_none_or(|error| !is_failure_of_disk(error))
        };
        let looked = beside::each(paths.to_vec(), |path| Look::at(&path), is_useful, || 0);
        let mut looks: Vec<(PathBuf, Look)> = paths
            .iter()
            .cloned()
            .zip(looked.into_iter().zip(paths).map(Look::or_hung))
            .collect();
        for (at, (path, look)) in looks.iter().enumerate() {
            if looks[..at].iter().any(|(_, other)| other.real == look.real) {
                return Err(DataDirError::Twice { path: path.clone() });
            }
        }
        let mounts = remember_mounts(machine, &mut looks);
        let mut claims: Vec<_> = looks
            .into_iter()
            .map(|(path, look)| (path, look.claim))
            .collect();
        if let Some(at) = claims
            .iter()
            .position(|(_, c)| c.as_ref().is_err_and(|error| !is_failure_of_disk(error)))
        {
            return Err(claims.swap_remove(at).1.expect_err("looked at above"));
        }
        claims
            .iter_mut()
            .filter_map(|(_, claim)| claim.as_mut().ok())
            .for_each(|claim| claim.mounts = mounts.clone());
        let Some((uuid, membership)) = agree(&claims)? else {
            return Self::new_node(claims, name);
        };
        let owner = name.to_owned();
        let stamp = move |(_, claim): (PathBuf, Result<Claim, DataDirError>)| {
            claim?.into_dir(uuid, &owner, membership)
        };
        let stamped = beside::each(claims, stamp, Result::is_ok, || 0);
        let dirs = paths
            .iter()
            .zip(stamped)
            .map(|(path, dir)| (path.clone(), dir.unwrap_or_else(|| Err(hung(path)))));
        Self {
            uuid,
            membership,
            dirs: dirs.collect(),
        }
        .with_one_that_works()
    }

    /// Creates a new identity, because no directory has one. Fails if a directory cannot be read, because that one
    /// might have the identity.
    fn new_node(
        claims: Vec<(PathBuf, Result<Claim, DataDirError>)>,
        name: &str,
    ) -> Result<Self, DataDirError> {
        let uuid = Uuid::random();
        let claims = claims
            .into_iter()
            .map(|(path, claim)| Ok((path, claim?)))
            .collect::<Result<Vec<_>, _>>()?;
        let mut dirs = Vec::with_capacity(claims.len());
        for (path, claim) in claims {
            dirs.push((path, Ok(claim.into_dir(uuid, name, None)?)));
        }
        Ok(Self {
            uuid,
            membership: None,
            dirs,
        })
    }

    fn with_one_that_works(mut self) -> Result<Self, DataDirError> {
        let works = self.dirs.iter().any(|(_, dir)| dir.is_ok());
        match self.dirs.iter().position(|(_, dir)| dir.is_err()) {
            Some(at) if !works => Err(self.dirs.swap_remove(at).1.expect_err("no directory works")),
            _ => Ok(self),
        }
    }
}

/// The file systems of the machine.
#[derive(Default)]
struct Machine {
    /// Where they belong, according to its administrator.
    planned: Vec<PathBuf>,
    /// Where there is one.
    mounted: Vec<PathBuf>,
}

impl Machine {
    fn read() -> Self {
        let Ok(mounts) = mount_table::read() else {
            return Self::default();
        };
        Self {
            planned: mount_table::planned(),
            mounted: mounts.into_iter().map(|mount| mount.path).collect(),
        }
    }

    /// The mount point above `path` whose file system is missing. `now` is the mount point of the file system that `path` is
    /// on.
    fn missing_above(&self, path: &Path, real: &Path, now: Option<&Path>) -> Option<&PathBuf> {
        let has_mount = |place: &Path| self.mounted.iter().any(|mounted| mounted == place);
        self.planned
            .iter()
            .filter(|place| place.parent().is_some())
            .find(|place| {
                let is_above = path.starts_with(place) || real.starts_with(place);
                let at = fs::canonicalize(place).unwrap_or_else(|_| place.to_path_buf());
                // What is mounted there, or further down, does not need another file system above it.
                let is_needed = now.is_none_or(|now| at != now && at.starts_with(now));
                is_above && is_needed && !has_mount(place) && !has_mount(&at)
            })
    }
}

/// The state in which a directory was found.
struct Look {
    claim: Result<Claim, DataDirError>,
    /// Its path without symbolic links and `..`, if it can be resolved.
    real: PathBuf,
    /// Mount point of its file system, if it can be determined.
    mount: Option<PathBuf>,
}

impl Look {
    fn at(path: &Path) -> Self {
        let claim = Claim::take(path);
        // A path that cannot be resolved cannot be used either, and `claim` has the better error message.
        let real = fs::canonicalize(path).unwrap_or_else(|_| path.into());
        let mount = mount_point(&real).ok();
        Self { claim, real, mount }
    }

    fn or_hung((look, path): (Option<Self>, &PathBuf)) -> Self {
        look.unwrap_or_else(|| Self {
            claim: Err(hung(path)),
            real: path.clone(),
            mount: None,
        })
    }
}

/// The error for a disk that hangs.
pub(crate) fn hung(path: &Path) -> DataDirError {
    let source = io::Error::new(io::ErrorKind::TimedOut, "the disk does not answer");
    DataDirError::Io {
        action: "open data directory",
        path: path.into(),
        source,
    }
}

/// The mount point of the file system of `path`.
fn mount_point(path: &Path) -> io::Result<PathBuf> {
    let device = fs::metadata(path)?.dev();
    let mut top = path;
    while let Some(above) = top.parent() {
        if fs::metadata(above)?.dev() != device {
            break;
        }
        top = above;
    }
    Ok(top.into())
}

/// Refuses new directories whose own file system, known from the other stamps or from the plan of the machine, is not
/// mounted now. Returns the mount points to write into the stamps.
fn remember_mounts(machine: &Machine, looks: &mut [(PathBuf, Look)]) -> Mounts {
    let stamps = looks
        .iter()
        .filter_map(|(_, look)| look.claim.as_ref().ok()?.stamp.as_ref());
    let known: Mounts = stamps.flat_map(|stamp| stamp.mounts.clone()).collect();
    let mut mounts = Mounts::new();
    for (path, look) in looks {
        let key = path.to_string_lossy().into_owned();
        let was = known.get(&key).map(PathBuf::from);
        // Mount points often belong to root, so they cannot be written while nothing is mounted there.
        look.claim =
            std::mem::replace(&mut look.claim, Err(hung(path))).map_err(|error| match error {
                DataDirError::Io { source, .. }
                    if source.kind() == io::ErrorKind::PermissionDenied =>
                {
                    DataDirError::Denied {
                        path: path.clone(),
                        source,
                    }
                }
                error => error,
            });
        let is_new = match &look.claim {
            Ok(claim) => claim.stamp.is_none(),
            Err(error) => matches!(error, DataDirError::Denied { .. }),
        };
        let is_missing = |was: &PathBuf| {
            look.mount
                .as_ref()
                .is_some_and(|now| now != was && was.starts_with(now))
        };
        let find_missing = || {
            was.clone().filter(is_missing).or_else(|| {
                machine
                    .missing_above(path, &look.real, look.mount.as_deref())
                    .cloned()
            })
        };
        let mount = match is_new.then(find_missing).flatten() {
            Some(missing) => {
                look.claim = Err(DataDirError::NotMounted {
                    path: path.clone(),
                    mount: missing.clone(),
                });
                Some(missing)
            }
            None => look.mount.clone().or(was),
        };
        mounts.extend(mount.map(|mount| (key, mount.to_string_lossy().into_owned())));
    }
    mounts
}

/// The identity of the node according to the stamps, if they agree; `None` if there is no stamp.
fn agree(
    claims: &[(PathBuf, Result<Claim, DataDirError>)],
) -> Result<Option<(Uuid, Option<Membership>)>, DataDirError> {
    let stamped: Vec<(&Path, &Stamp)> = claims
        .iter()
        .filter_map(|(path, claim)| Some((path.as_path(), claim.as_ref().ok()?.stamp.as_ref()?)))
        .collect();
    let Some((first, owner)) = stamped.first() else {
        return Ok(None);
    };
    let mut membership: Option<(Membership, &Path)> = None;
    for (at, (path, stamp)) in stamped.iter().enumerate() {
        if stamp.uuid != owner.uuid {
            let ours = owner.name.clone();
            let theirs = stamp.name.clone();
            return Err(DataDirError::OtherOwner {
                path: path.into(),
                other: first.into(),
                ours,
                theirs,
            });
        }
        let twin = stamped[..at]
            .iter()
            .find(|(_, other)| stamp.disk.is_some() && other.disk == stamp.disk);
        if let (Some((other, _)), Some(disk)) = (twin, stamp.disk) {
            return Err(DataDirError::Copied {
                path: path.into(),
                other: other.into(),
                disk,
            });
        }
        match (membership, stamp.membership) {
            (Some((known, other)), Some(new)) if known.cluster != new.cluster => {
                let ours = known.cluster.to_string();
                let theirs = new.cluster.to_string();
                return Err(DataDirError::Mixed {
                    path: path.into(),
                    other: other.into(),
                    ours,
                    theirs,
                });
            }
            (Some((known, _)), Some(new)) if known.epoch == new.epoch && known.node != new.node => {
                return Err(DataDirError::OtherNode {
                    path: path.into(),
                    ours: new.node,
                    theirs: known.node,
                });
            }
            // A directory that was absent during a restore has the older number, and is stamped again.
            (Some((known, _)), Some(new)) if known.epoch >= new.epoch => {}
            (_, Some(new)) => membership = Some((new, path)),
            (_, None) => {}
        }
    }
    Ok(Some((
        owner.uuid,
        membership.map(|(membership, _)| membership),
    )))
}

/// Whether the disk is the reason that a directory cannot be used, rather than its identity.
fn is_failure_of_disk(error: &DataDirError) -> bool {
    matches!(
        error,
        DataDirError::Io { .. }
            | DataDirError::Denied { .. }
            | DataDirError::Damaged { .. }
            | DataDirError::NotMounted { .. }
    )
}

#[cfg(test)]
mod tests {
    use dfs_common::{ClusterId, NodeId};

    use super::*;

    const MEMBER: Membership = Membership {
        cluster: ClusterId([1; 16]),
        node: NodeId(4),
        epoch: 0,
    };

    fn open(paths: &[PathBuf]) -> Result<DataDirs, DataDirError> {
        DataDirs::open(paths, "storage-1")
    }

    fn joined(paths: &[PathBuf], membership: Membership) -> DataDirs {
        let mut dirs = open(paths).expect("opens");
        for (_, dir) in &mut dirs.dirs {
            dir.as_mut()
                .expect("works")
                .join(membership)
                .expect("joins");
        }
        dirs
    }

    #[test]
    fn a_directory_that_is_added_becomes_one_of_the_node() {
        let tmp = tempfile::tempdir().expect("tmp");
        let [a, b, c] = ["a", "b", "c"].map(|name| tmp.path().join(name));
        let dirs = joined(&[a.clone(), b.clone()], MEMBER);
        let ids: Vec<Uuid> = dirs
            .dirs
            .iter()
            .map(|(_, dir)| dir.as_ref().expect("works").disk())
            .collect();
        assert_ne!(ids[0], ids[1]);
        let uuid = dirs.uuid;
        drop(dirs);
        let dirs = open(&[c.clone(), b.clone(), a.clone()]).expect("opens");
        assert_eq!((dirs.uuid, dirs.membership), (uuid, Some(MEMBER)));
        assert_eq!(dirs.dirs[2].1.as_ref().expect("works").disk(), ids[0]);
        assert_eq!(
            dirs.dirs[0].1.as_ref().expect("works").membership(),
            Some(MEMBER)
        );
        drop(dirs);
        // This directory alone identifies the node.
        assert_eq!(open(&[c]).expect("opens").uuid, uuid);
        assert!(matches!(
            open(&[a.clone(), a.join("../a")]),
            Err(DataDirError::Twice { .. })
        ));
    }

    #[test]
    fn an_empty_mount_point_is_no_new_disk() {
        let tmp = tempfile::tempdir().expect("tmp");
        let [a, b] = ["a", "b"].map(|name| tmp.path().join(name));
        drop(joined(&[a.clone(), b.clone()], MEMBER));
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
                matches!(dirs.dirs[1].1, Err(DataDirError::NotMounted { .. })),
                "{dirs:?}"
            );
            assert!(dirs.dirs[0].1.is_ok() && !b.join("IDENTITY").exists());
        }
        // Starting once without the directory tells the node that its disk is gone for good.
        drop(open(std::slice::from_ref(&a)).expect("opens"));
        assert!(open(&[a, b]).expect("opens").dirs[1].1.is_ok());
    }

    #[test]
    fn a_node_whose_disks_are_all_missing_does_not_become_a_new_one() {
        let tmp = tempfile::tempdir().expect("tmp");
        let paths = ["a", "b"].map(|name| tmp.path().join(name).join("dfs"));
        let planned: Vec<PathBuf> = ["/".into(), tmp.path().join("a"), tmp.path().join("b")].into();
        let start = |mounted: &[PathBuf]| {
            let machine = Machine {
                planned: planned.clone(),
                mounted: mounted.to_vec(),
            };
            DataDirs::open_on(&machine, &paths, "storage-1")
        };
        let error = start(&[]).expect_err("no disk is mounted");
        assert!(matches!(error, DataDirError::NotMounted { .. }), "{error}");
        assert!(
            paths.iter().all(|path| !path.join("IDENTITY").exists()),
            "nothing is stamped"
        );
        let uuid = start(&planned).expect("opens").uuid;
        fs::remove_file(paths[1].join("IDENTITY")).expect("remove");
        let dirs = start(&planned[..2]).expect("opens");
        assert!(dirs.uuid == uuid && dirs.dirs[0].1.is_ok());
        assert!(
            matches!(dirs.dirs[1].1, Err(DataDirError::NotMounted { .. })),
            "{dirs:?}"
        );

        let machine = Machine {
            planned: vec!["/media/all".into()],
            mounted: vec![],
        };
        let missing = |now: &str| {
            let path = Path::new("/media/all/disk/dfs");
            machine
                .missing_above(path, path, Some(Path::new(now)))
                .is_some()
        };
        assert!(missing("/") && missing("/media"));
        assert!(
            !missing("/media/all/disk"),
            "it has a file system of its own, which does not need the one above"
        );
    }

    #[test]
    fn a_mount_point_of_another_user_is_recognized_too() {
        let path = PathBuf::from("/disk2");
        let find = |mounted: &[PathBuf]| {
            let source = io::ErrorKind::PermissionDenied.into();
            let claim = Err(DataDirError::Io {
                action: "lock data directory",
                path: path.clone(),
                source,
            });
            let machine = Machine {
                planned: vec![path.clone()],
                mounted: mounted.to_vec(),
            };
            let mount = Some(mounted.first().cloned().unwrap_or_else(|| "/".into()));
            let mut looks = [(
                path.clone(),
                Look {
                    claim,
                    real: path.clone(),
                    mount,
                },
            )];
            remember_mounts(&machine, &mut looks);
            let [(_, look)] = looks;
            look.claim.expect_err("it cannot be used")
        };
        let missing = find(&[]);
        assert!(
            matches!(missing, DataDirError::NotMounted { .. }),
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
    fn what_does_not_belong_together_is_refused() {
        let tmp = tempfile::tempdir().expect("tmp");
        let [a, b, c, copy] = ["a", "b", "c", "copy"].map(|name| tmp.path().join(name));
        drop(joined(std::slice::from_ref(&a), MEMBER));
        drop(joined(std::slice::from_ref(&b), MEMBER));
        assert!(
            matches!(open(&[a.clone(), b]), Err(DataDirError::OtherOwner { .. })),
            "another node's"
        );
        fs::create_dir(&copy).expect("mkdir");
        fs::copy(a.join("IDENTITY"), copy.join("IDENTITY")).expect("copy");
        assert!(
            matches!(
                open(&[a.clone(), copy.clone()]),
                Err(DataDirError::Copied { .. })
            ),
            "a copy"
        );
        let text = fs::read_to_string(copy.join("IDENTITY")).expect("read");
        let other: String = text
            .lines()
            .filter(|line| !line.starts_with("disk_uuid"))
            .map(|line| {
                line.replace(&MEMBER.cluster.to_string(), &ClusterId([2; 16]).to_string()) + "\n"
            })
            .collect();
        fs::write(copy.join("IDENTITY"), other).expect("write");
        assert!(
            matches!(open(&[a.clone(), copy]), Err(DataDirError::Mixed { .. })),
            "another cluster's"
        );
        fs::create_dir(&c).expect("mkdir");
        fs::write(c.join("holiday.jpg"), b"x").expect("write");
        assert!(matches!(open(&[a, c]), Err(DataDirError::Foreign { .. })));
    }

    #[test]
    fn a_disk_that_cannot_be_read_does_not_stop_the_others_but_never_makes_a_new_node() {
        let tmp = tempfile::tempdir().expect("tmp");
        let a = tmp.path().join("a");
        let new = tmp.path().join("new");
        let file = tmp.path().join("file");
        let uuid = joined(std::slice::from_ref(&a), MEMBER).uuid;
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
                Err(DataDirError::Damaged { .. })
            ),
            "who is it?"
        );
        // A link to itself cannot be examined, like an inode on a bad sector.
        fs::remove_file(damaged.join("IDENTITY")).expect("remove");
        std::os::unix::fs::symlink("IDENTITY", damaged.join("IDENTITY")).expect("link");
        fs::create_dir(damaged.join("chunks")).expect("mkdir");
        let dirs = open(&[damaged, a]).expect("opens");
        assert!(dirs.uuid == uuid && dirs.dirs[0].1.is_err() && dirs.dirs[1].1.is_ok());
        drop(dirs);
        let error = open(&[new.clone(), broken]).expect_err("who is it?");
        assert!(matches!(error, DataDirError::Io { .. }), "{error}");
        assert!(!new.join("IDENTITY").exists(), "nothing is stamped");
    }
}
