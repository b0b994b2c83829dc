//! Translates path arguments below a dfs mount to cluster paths.
//!
//! Translation reads the kernel's mount table, the working directory and symbolic links outside dfs
//! mounts. It never accesses a dfs mount, so it also works while the mount hangs.

use std::{
    ffi::{OsStr, OsString},
    os::unix::ffi::OsStrExt as _,
    path::{Component, Path, PathBuf},
};

use dfs_admin_views::{error::CliError, format::escape};
use dfs_mount_control::socket::ControlSocket;
use dfs_process::mount_table::{self, Mount};
use dfs_rpc::transport::with_default_port;
use dfs_types::ports;

/// Most symbolic links that are followed in one path, as in Linux.
const LINKS_MAX: usize = 40;

/// How a command modifies the file at a path.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum PathChange {
    /// Creates or replaces it, or changes something below it.
    Write,
    /// Removes or renames it.
    Remove,
}

/// The cluster behind a dfs mount.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct MountedCluster {
    /// The mount point.
    pub(crate) mount_point: PathBuf,
    /// The metadata node addresses in the mount source.
    pub(crate) addresses: Vec<String>,
    /// The minor device number, after which the control socket is named.
    device: u32,
}

impl MountedCluster {
    /// Returns the current addresses of the cluster's metadata nodes.
    ///
    /// The mount table has the addresses from the time of mounting, and all those nodes may have
    /// been replaced since. So unless the addresses equal `expected`, this method asks the mount's
    /// process for the current ones.
    pub(crate) async fn current_addresses(&self, expected: &[String]) -> Vec<String> {
        if self.addresses == expected {
            return self.addresses.clone();
        }
        let run_dir = std::env::var_os("DFS_RUN_DIR").map(PathBuf::from);
        let socket = ControlSocket::new(run_dir.as_deref(), self.device);
        match socket.status().await {
            Ok(status) if !status.meta_addresses.is_empty() => return status.meta_addresses,
            Ok(_) => {}
            Err(error) => tracing::debug!(%error, "cannot ask the mount for its metadata nodes"),
        }
        self.addresses.clone()
    }
}

/// Translates local paths below dfs mounts to cluster paths.
pub(crate) struct PathTranslator {
    /// All mounts of any type, in mount order.
    mounts: Vec<Mount>,
    /// `None` if the working directory has been removed.
    working_dir: Option<PathBuf>,
}

impl PathTranslator {
    /// Creates a translator for this process. Without a readable mount table, for example in a
    /// container without `/proc`, every path is a cluster path.
    pub(crate) fn new() -> Self {
        Self {
            mounts: mount_table::read().unwrap_or_default(),
            working_dir: std::env::current_dir().ok(),
        }
    }

    /// If `path` is below a dfs mount, replaces it with the cluster path and returns the cluster.
    ///
    /// The result ends with a slash if the argument does, or if it names a directory without
    /// spelling its name (`.`, or the mount point), so that it also works as a prefix.
    pub(crate) fn translate(&self, path: &mut OsString) -> Option<MountedCluster> {
        let bytes = path.as_bytes();
        let (local, mount) = self.locate(path)?;
        let (cluster, subtree) = parse_source(mount);
        let below_mount = local.strip_prefix(&mount.path).ok()?;
        // `root` is the directory of the file system that a bind mount shows.
        let mut translated = Path::new("/").join(subtree);
        translated.extend(mount.root.components().skip(1));
        translated.extend(below_mount.components());
        let last_name = bytes.rsplit(|byte| *byte == b'/').next();
        if below_mount.as_os_str().is_empty() || matches!(last_name, Some(b"" | b"." | b"..")) {
            translated.push("");
        }
        *path = translated.into_os_string();
        Some(cluster)
    }

    /// Rejects a change that the kernel or rm(1) would reject for the local path. Cluster paths are
    /// always accepted.
    ///
    /// # Errors
    /// The mount is read-only, or the path to remove does not name an entry of a directory in it.
    pub(crate) fn check_change(&self, path: &OsStr, change: PathChange) -> Result<(), CliError> {
        let Some((_, mount)) = self.locate(path) else {
            return Ok(());
        };
        let shown = escape(path.as_bytes());
        if mount.options.split(',').any(|option| option == "ro") {
            let mount_point = mount.path.display();
            let message = format!("cannot modify {shown}: {mount_point} is mounted read-only");
            return Err(
                CliError::usage(message).hint("use a writable mount or the path in the cluster")
            );
        }
        if change == PathChange::Write {
            return Ok(());
        }
        let last_name = path
            .as_bytes()
            .rsplit(|byte| *byte == b'/')
            .find(|name| !name.is_empty());
        let parent_mount = Path::new(path)
            .parent()
            .and_then(|parent| self.dfs_mount_of(&self.resolve(parent)?));
        if matches!(last_name, Some(b"." | b"..")) || parent_mount != Some(mount) {
            let message = format!(
                "cannot remove or rename {shown}: it is `.`, `..`, a mount point or a link to a mount"
            );
            return Err(CliError::usage(message).hint("use the path in the cluster"));
        }
        Ok(())
    }

    /// The absolute local path for `path` and the dfs mount that contains it, if there is one.
    fn locate(&self, path: &OsStr) -> Option<(PathBuf, &Mount)> {
        if path.is_empty() || path.as_bytes().starts_with(b"//") {
            return None;
        }
        let local = self.resolve(Path::new(path))?;
        let mount = self.dfs_mount_of(&local)?;
        Some((local, mount))
    }

    /// Makes `path` absolute, and follows symbolic links until the path enters a dfs mount.
    fn resolve(&self, path: &Path) -> Option<PathBuf> {
        let mut path = self.absolute(path)?;
        'restart: for _ in 0..LINKS_MAX {
            let mut prefix = PathBuf::new();
            let mut components = path.components();
            while let Some(component) = components.next() {
                if component == Component::ParentDir {
                    prefix.pop();
                } else {
                    prefix.push(component);
                }
                if self.dfs_mount_of(&prefix).is_some() {
                    prefix.extend(components);
                    return Some(prefix);
                }
                if let Ok(target) = std::fs::read_link(&prefix) {
                    prefix.pop();
                    prefix.push(target);
                    prefix.extend(components);
                    path = prefix;
                    continue 'restart;
                }
            }
            return Some(prefix);
        }
        None
    }

    /// The cluster whose mount contains the working directory.
    pub(crate) fn working_dir_cluster(&self) -> Option<MountedCluster> {
        let mount = self.dfs_mount_of(self.working_dir.as_ref()?)?;
        Some(parse_source(mount).0)
    }

    /// Resolves leading `..` components against the working directory, which contains no symbolic
    /// links. A later `..` is kept, because the name before it may be a symbolic link.
    fn absolute(&self, path: &Path) -> Option<PathBuf> {
        if path.is_absolute() {
            return Some(path.to_owned());
        }
        let mut absolute = self.working_dir.clone()?;
        let mut components = path
            .components()
            .filter(|component| *component != Component::CurDir)
            .peekable();
        while components.next_if_eq(&Component::ParentDir).is_some() {
            absolute.pop();
        }
        absolute.extend(components);
        Some(absolute)
    }

    /// The mount that is visible at `path`, if it is a dfs mount. A later mount hides earlier ones.
    fn dfs_mount_of(&self, path: &Path) -> Option<&Mount> {
        self.mounts
            .iter()
            .rfind(|mount| path.starts_with(&mount.path))
            .filter(|mount| mount.kind == mount_table::DFS)
    }
}

/// Splits a mount source, `HOST[:PORT],...[:/SUBTREE]`, into the cluster and the relative subtree.
fn parse_source(mount: &Mount) -> (MountedCluster, &str) {
    let (addresses, subtree) = mount.source.split_once(":/").unwrap_or((&mount.source, ""));
    let cluster = MountedCluster {
        mount_point: mount.path.clone(),
        addresses: addresses
            .split(',')
            .map(|address| with_default_port(address.trim(), ports::META))
            .collect(),
        device: mount.device.1,
    };
    (cluster, subtree)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MOUNT_TABLE: &[u8] = b"\
1 0 8:1 / / rw - ext4 /dev/sda1 rw
2 1 0:50 / /mnt/dfs rw - fuse.dfs a:1,b:2 rw
3 1 0:51 / /mnt/sub rw - fuse.dfs c:3:/data/set rw
4 1 0:51 /deep /srv/bind rw - fuse.dfs c:3:/data/set ro,user_id=0
5 2 0:52 / /mnt/dfs/tmp rw - tmpfs tmpfs rw
6 1 0:53 / /old/dfs rw - fuse.dfs a:1 rw
7 1 0:54 / /old rw - tmpfs tmpfs rw
";

    fn translator(working_dir: &str) -> PathTranslator {
        PathTranslator {
            mounts: mount_table::parse(MOUNT_TABLE),
            working_dir: Some(working_dir.into()),
        }
    }

    #[test]
    fn paths_below_a_mount_are_translated() {
        for (working_dir, argument, expected) in [
            ("/", "/mnt/dfs/a/b", "/a/b"),
            ("/", "/mnt/dfs/a/", "/a/"),
            ("/", "/mnt/dfs", "/"),
            ("/", "/mnt/sub", "/data/set/"),
            ("/", "/mnt/sub/f", "/data/set/f"),
            ("/", "/srv/bind/f", "/data/set/deep/f"),
            ("/mnt", "dfs/f", "/f"),
            ("/mnt/dfs/a", "f", "/a/f"),
            ("/mnt/dfs/a", ".", "/a/"),
            ("/mnt/dfs/a/b", "./../f", "/a/f"),
            ("/mnt/dfs", "../sub/f", "/data/set/f"),
            ("/mnt/sub", "link/../f", "/data/set/link/../f"),
        ] {
            let mut path = OsString::from(argument);
            assert!(translator(working_dir).translate(&mut path).is_some());
            assert_eq!(path, expected, "{argument} in {working_dir}");
        }
    }

    #[test]
    fn links_to_a_mount_are_followed() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let link = dir.path().join("link");
        std::os::unix::fs::symlink("/mnt/dfs/a", &link).expect("the link is created");
        std::os::unix::fs::symlink("loop", dir.path().join("loop")).expect("the link is created");
        let translator = translator("/");

        let mut path = link.join("f").into_os_string();
        assert!(translator.translate(&mut path).is_some());
        assert_eq!(path, "/a/f");
        assert_eq!(
            translator.translate(&mut dir.path().join("loop/f").into()),
            None
        );
        assert!(
            translator
                .check_change(link.as_os_str(), PathChange::Remove)
                .is_err()
        );
        assert_eq!(
            translator.check_change(link.join("f").as_os_str(), PathChange::Remove),
            Ok(())
        );
    }

    #[test]
    fn unsafe_changes_are_rejected() {
        use PathChange::{Remove, Write};
        for (argument, change, is_accepted) in [
            ("f", Remove, true),
            ("../f/", Remove, true),
            (".", Write, true),
            ("/mnt/sub", Write, true),
            ("/data/set", Remove, true),
            (".", Remove, false),
            ("../", Remove, false),
            ("f/.", Remove, false),
            ("/mnt/sub/", Remove, false),
            ("/srv/bind/f", Write, false),
            ("/srv/bind/f", Remove, false),
        ] {
            let result = translator("/mnt/dfs/a/b").check_change(argument.as_ref(), change);
            assert_eq!(
                result.is_ok(),
                is_accepted,
                "{change:?} {argument}: {result:?}"
            );
        }
    }

    #[test]
    fn other_paths_are_cluster_paths() {
        for (working_dir, argument) in [
            ("/home", "data/f"),
            ("/mnt/sub", "/data/f"),
            ("/mnt/sub", "../f"),
            ("/mnt/dfs", ""),
            ("/", "//mnt/dfs/f"),
            ("/", "/mnt/dfs2/f"),
            ("/", "/mnt/dfs/tmp/f"),
            ("/", "/old/dfs/f"),
        ] {
            let mut path = OsString::from(argument);
            assert_eq!(translator(working_dir).translate(&mut path), None);
            assert_eq!(path, argument);
        }
    }

    #[test]
    fn mount_source_provides_the_addresses() {
        let cluster = translator("/").translate(&mut "/mnt/dfs/f".into());
        assert_eq!(cluster.expect("is mounted").addresses, ["a:1", "b:2"]);
        let cluster = translator("/mnt/sub/x").working_dir_cluster();
        assert_eq!(cluster.expect("is mounted").addresses, ["c:3"]);
        assert_eq!(translator("/home").working_dir_cluster(), None);
    }
}
