//! Combines the command line with the credentials, which determine what can be mounted.

use std::path::Path;

use anyhow::{Context as _, ensure};
use dfs_mount_control::protocol as mount_control;
use dfs_types::credential::AccessScope;

use crate::config::Args;

/// The credentials that `dfsctl join` writes for the mounts of a machine.
const CLIENT_CREDENTIALS: &str = "/etc/dfs/client.pem";
/// The administrator's credentials, which `dfsctl` prefers to [`CLIENT_CREDENTIALS`] by default.
const ADMIN_CREDENTIALS: &str = "/etc/dfs/admin.pem";

/// The directory of the cluster that is mounted, and how.
#[derive(PartialEq, Eq, Debug)]
pub(crate) struct MountTarget {
    /// The source in the mount table. It always contains the addresses of the metadata nodes and
    /// the full path in the cluster, because `dfsctl` uses it to translate local paths to cluster
    /// paths.
    pub(crate) source: String,
    /// Path components of the directory; empty for the root.
    pub(crate) subtree: Vec<String>,
    pub(crate) read_only: bool,
}

impl MountTarget {
    /// Combines `args` with the `scope` of the credential, which may confine it to one directory or
    /// make it read-only. `meta` are the addresses of the metadata nodes.
    ///
    /// # Errors
    /// The requested directory is outside of the scope.
    pub(crate) fn new(args: &Args, meta: &[String], scope: &AccessScope) -> anyhow::Result<Self> {
        let requested = format!("/{}", args.subtree.join("/"));
        let path = if args.subtree.is_empty() {
            scope.path.as_str()
        } else {
            &requested
        };
        ensure!(
            scope.path.contains(path.as_bytes()),
            "cannot mount {path}: the credential is restricted to {}; mount that directory, or \
             name other credentials with -o credentials=FILE",
            scope.path
        );
        let source = match args.explicit_source() {
            // Keep the source exactly as fstab spells it, so that mount(8) recognizes an existing
            // mount.
            Some(source) if path == requested => source.to_owned(),
            Some(_) | None => format!("{}:{path}", meta.join(",")),
        };
        let names = path.split('/').filter(|name| !name.is_empty());
        Ok(Self {
            source,
            subtree: names.map(str::to_owned).collect(),
            read_only: args.read_only || scope.read_only,
        })
    }

    /// Whether this target is mounted at `mountpoint` under another source than that in `args`.
    /// `mount -a` cannot recognize such a mount, and would add another one on top.
    ///
    /// # Errors
    /// The mount table cannot be read.
    pub(crate) fn is_mounted_under_other_source(
        &self,
        args: &Args,
        mountpoint: &Path,
    ) -> anyhow::Result<bool> {
        if args.explicit_source() == Some(&self.source) {
            return Ok(false);
        }
        let mounts = mount_control::list_mounts().context("cannot read the mount table")?;
        let last = mounts.iter().rfind(|mount| mount.path == mountpoint);
        Ok(last.is_some_and(|mount| name_same_directory(&mount.source, &self.source)))
    }
}

/// Returns whether two sources name the same directory of the same cluster. The lists of addresses
/// differ if metadata nodes have joined or left in between.
fn name_same_directory(one: &str, other: &str) -> bool {
    let (one_nodes, one_path) = one.split_once(":/").unwrap_or((one, ""));
    let (other_nodes, other_path) = other.split_once(":/").unwrap_or((other, ""));
    let is_shared = |node| other_nodes.split(',').any(|other| other == node);
    one_path == other_path && one_nodes.split(',').any(is_shared)
}

/// Selects and checks the credentials file, and stores its absolute path in `args`, so that every
/// later server of the mount uses the same file. Only the path is passed to other processes.
///
/// # Errors
/// The credentials are missing or unusable for this mount, or no metadata node is known.
pub(crate) fn select_credentials(
    args: &mut Args,
    mountpoint: &Path,
) -> anyhow::Result<MountTarget> {
    // If the machine has both credentials files, use the less privileged one.
    if args.client.credentials.is_none()
        && args.client.credentials_path() == Path::new(ADMIN_CREDENTIALS)
        && Path::new(CLIENT_CREDENTIALS).exists()
    {
        args.client.credentials = Some(CLIENT_CREDENTIALS.into());
    }
    let options = args.client.options("mount.dfs")?;
    let path = options.credentials.path();
    let path = path.context("the credentials have no file")?;
    ensure!(
        !options.meta.is_empty(),
        "cannot find the cluster: {} names no metadata node; put host:port,... before the mount \
         point",
        path.display()
    );
    // If the file is below the mount point, a restarted server would read it through the mount that
    // it is supposed to serve, and deadlock.
    let is_hidden = path.starts_with(mountpoint)
        || path
            .canonicalize()
            .is_ok_and(|target| target.starts_with(mountpoint));
    ensure!(
        !is_hidden,
        "cannot use credentials file {}: the mount would hide it; move it out of {}",
        path.display(),
        mountpoint.display()
    );
    args.client.credentials = Some(path.to_owned());
    MountTarget::new(args, &options.meta, &options.credentials.credential().scope)
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;

    use super::*;

    fn target(line: &str, scope_path: &str) -> anyhow::Result<MountTarget> {
        let words = std::iter::once("mount.dfs").chain(line.split(' '));
        let args = Args::parse_from_args(words.map(OsString::from)).expect(line);
        let scope = AccessScope {
            path: scope_path.parse().expect("a valid path"),
            ..AccessScope::default()
        };
        MountTarget::new(&args, &["a:1".to_owned()], &scope)
    }

    #[test]
    fn source_has_addresses_and_actual_directory() {
        for (line, scope_path, source, subtree) in [
            ("a:1 /m", "/", "a:1", &[][..]),
            ("a:1:/x/ /m", "/", "a:1:/x/", &["x"]),
            ("/m", "/", "a:1:/", &[]),
            (":/x /m", "/", "a:1:/x", &["x"]),
            ("dfs:/ /m", "/x/y", "a:1:/x/y", &["x", "y"]),
            ("a:1 /m", "/x", "a:1:/x", &["x"]),
            ("dfs:/x/y /m", "/x", "a:1:/x/y", &["x", "y"]),
        ] {
            let target = target(line, scope_path).expect(line);
            assert_eq!(target.source, source, "{line}");
            assert_eq!(target.subtree, subtree, "{line}");
        }
    }

    #[test]
    fn directory_outside_of_the_scope_is_rejected() {
        let error = target("dfs:/xy /m", "/x").expect_err("a sibling");
        assert!(error.to_string().contains("restricted to /x;"), "{error}");
    }

    #[test]
    fn mount_is_recognized_after_the_cluster_has_grown() {
        assert!(name_same_directory("a:1:/x", "a:1,b:1,c:1:/x"));
        assert!(!name_same_directory("a:1:/x", "a:1,b:1,c:1:/"));
        assert!(!name_same_directory("a:1:/x", "b:1,c:1:/x"));
    }
}
