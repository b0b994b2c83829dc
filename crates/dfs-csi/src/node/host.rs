//! The namespaces and cgroups of the node, which mount processes use instead of those of the
//! plugin's pod.

use std::{
    fs::{self, File, OpenOptions},
    io,
    os::{fd::AsFd as _, unix::fs::MetadataExt as _},
    path::{Path, PathBuf},
};

use anyhow::{Context as _, ensure};
use dfs_process::mount_table::{self, Mount};

/// Name of the cgroup v2 that contains all mount processes of a node.
const MOUNT_CGROUP: &str = "dfs-csi";
/// The leaf cgroup of systemd itself. The cgroup of the whole node is its parent.
const SYSTEMD_INIT_CGROUP: &str = "init.scope";

/// A process that runs directly on the node, normally its init process.
pub(super) struct HostProcess {
    proc_dir: PathBuf,
}

impl HostProcess {
    /// # Errors
    /// The process is the plugin itself, or the plugin is not privileged.
    pub(super) fn new(pid: u32) -> anyhow::Result<Self> {
        ensure!(
            pid != std::process::id(),
            "cannot start mounts that outlive the plugin: it is process {pid} of its own PID \
             namespace; set `hostPID: true` in its pod"
        );
        let proc_dir = PathBuf::from(format!("/proc/{pid}"));
        fs::read_link(proc_dir.join("ns/net")).with_context(|| {
            format!("cannot inspect process {pid}; run the plugin as root in a privileged pod")
        })?;
        Ok(Self { proc_dir })
    }

    /// Moves the calling thread into the node's network, IPC, UTS and cgroup namespaces.
    pub(super) fn enter_namespaces(&self) -> anyhow::Result<()> {
        for name in ["net", "ipc", "uts", "cgroup"] {
            self.enter_namespace(name)
                .with_context(|| format!("cannot enter the node's {name} namespace"))?;
        }
        Ok(())
    }

    fn enter_namespace(&self, name: &str) -> io::Result<()> {
        let namespace = File::open(self.proc_dir.join("ns").join(name))?;
        let current = fs::metadata(Path::new("/proc/thread-self/ns").join(name))?;
        if current.ino() != namespace.metadata()?.ino() {
            rustix::thread::move_into_link_name_space(namespace.as_fd(), None)?;
        }
        Ok(())
    }

    /// Opens one `cgroup.procs` for each hierarchy in which the plugin has a cgroup of its own. A
    /// process that writes `0` to all of them has left the pod. Call [`Self::enter_namespaces`]
    /// first, because cgroup paths are relative to the cgroup namespace of the caller.
    pub(super) fn open_cgroups(&self) -> anyhow::Result<Vec<File>> {
        let own = fs::read_to_string("/proc/thread-self/cgroup")
            .context("cannot read the plugin's cgroups")?;
        let host = fs::read_to_string(self.proc_dir.join("cgroup"))
            .context("cannot read the node's cgroups")?;
        let mounts = fs::read(self.proc_dir.join("mountinfo"))
            .context("cannot read the node's mount table")?;
        let mounts = mount_table::parse(&mounts);

        let mut files = Vec::new();
        for membership in host.lines() {
            if own.lines().any(|line| line == membership) {
                continue;
            }
            let cgroup = destination(membership, &mounts).with_context(|| {
                format!("cannot leave the pod's cgroup: {membership} is not mounted on the node")
            })?;
            let relative = cgroup.strip_prefix("/").unwrap_or(&cgroup);
            let directory = self.proc_dir.join("root").join(relative);
            let file = fs::create_dir_all(&directory).and_then(|()| {
                OpenOptions::new()
                    .write(true)
                    .open(directory.join("cgroup.procs"))
            });
            files.push(file.with_context(|| format!("cannot open cgroup {}", cgroup.display()))?);
        }
        Ok(files)
    }
}

/// Returns the directory on the node of the cgroup for mount processes, given a line of the host
/// process's `/proc/PID/cgroup`.
///
/// With cgroup v2 that is a dedicated cgroup, which accounts for the memory of all mounts. With v1
/// it is the host process's own, because a new cgroup needs controller-specific setup.
fn destination(membership: &str, mounts: &[Mount]) -> Option<PathBuf> {
    let (_, membership) = membership.split_once(':')?;
    let (controllers, cgroup) = membership.split_once(':')?;
    let mut cgroup = PathBuf::from(cgroup);
    if controllers.is_empty() {
        if cgroup.ends_with(SYSTEMD_INIT_CGROUP) {
            cgroup.pop();
        }
        cgroup.push(MOUNT_CGROUP);
    }
    mounts
        .iter()
        .filter(|mount| is_hierarchy(mount, controllers))
        .find_map(|mount| Some(mount.path.join(cgroup.strip_prefix(&mount.root).ok()?)))
}

/// Whether `mount` is the hierarchy of `controllers`, which is empty for cgroup v2.
fn is_hierarchy(mount: &Mount, controllers: &str) -> bool {
    if controllers.is_empty() {
        return mount.kind == "cgroup2";
    }
    let options: Vec<&str> = mount.options.split(',').collect();
    mount.kind == "cgroup" && controllers.split(',').all(|name| options.contains(&name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn destination_follows_the_host_process() {
        let mounts = mount_table::parse(
            b"1 0 0:1 / /cg/unified rw - cgroup2 cgroup2 rw,nsdelegate\n\
              2 0 0:2 / /cg/cpuset rw - cgroup cgroup rw,cpuset\n\
              3 0 0:3 / /cg/cpu,cpuacct rw - cgroup cgroup rw,cpu,cpuacct\n\
              4 0 0:4 / /cg/systemd rw - cgroup cgroup rw,xattr,name=systemd\n\
              5 0 0:5 /docker/1 /cg/memory rw - cgroup cgroup rw,memory\n",
        );
        for (membership, expected) in [
            ("0::/init.scope", Some("/cg/unified/dfs-csi")),
            ("0::/", Some("/cg/unified/dfs-csi")),
            ("0::/node/init.scope", Some("/cg/unified/node/dfs-csi")),
            ("3:cpu,cpuacct:/", Some("/cg/cpu,cpuacct")),
            ("1:name=systemd:/init.scope", Some("/cg/systemd/init.scope")),
            ("4:memory:/docker/1/init", Some("/cg/memory/init")),
            ("5:pids:/", None),
        ] {
            let found = destination(membership, &mounts);
            assert_eq!(found.as_deref(), expected.map(Path::new), "{membership}");
        }
    }
}
