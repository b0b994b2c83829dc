//! A cluster with both plugins, and the kubelet's part of the protocol.

use std::{
    fs::{self, File},
    io::Write as _,
    os::unix::process::CommandExt as _,
    path::{Path, PathBuf},
    process::{Child, Command},
};

use anyhow::{Context as _, Result, ensure};
use dfs_csi::csi::{
    self, VolumeCapability,
    controller_client::ControllerClient,
    node_client::NodeClient,
    volume_capability::{AccessMode, AccessType, MountVolume, access_mode::Mode},
};
use dfs_mount_control::protocol::MountStatus;
use dfs_process::mount_table::{self, Mount};
use dfs_tests::{Cluster, bins, process, program, require, wait};
use dfs_types::credential::{AccessScope, Role};
use rustix::mount::{MountPropagationFlags, UnmountFlags};
use tokio::runtime::Runtime;
use tonic::{
    Status,
    transport::{Channel, Endpoint},
};

/// The capacity of every test volume.
pub(crate) const CAPACITY_BYTES: i64 = 256 << 20;

pub(crate) fn capability(mode: Mode, flags: &[&str]) -> VolumeCapability {
    VolumeCapability {
        access_type: Some(AccessType::Mount(MountVolume {
            fs_type: String::new(),
            mount_flags: flags.iter().map(|flag| (*flag).to_owned()).collect(),
        })),
        access_mode: Some(AccessMode { mode: mode.into() }),
    }
}

pub(crate) fn read_write() -> VolumeCapability {
    capability(Mode::MultiNodeMultiWriter, &[])
}

/// One Kubernetes node.
///
/// The plugin sees the kubelet's directory through another mount of the same peer group, as it
/// does in a container. Tests therefore see only mounts and flags that have propagated.
pub(crate) struct TestNode {
    pub(crate) cluster: Cluster,
    pub(crate) runtime: Runtime,
    controller: Child,
    plugin: Option<Child>,
    /// The cgroups of the plugin's pod.
    cgroups: Vec<PathBuf>,
}

impl TestNode {
    /// Starts the controller plugin and the node plugin.
    pub(crate) fn start(cluster: Cluster) -> Result<Self> {
        require::root()?;
        require::fuse()?;
        require::linux(5, 12)?;
        let scope = AccessScope {
            path: "/csi/records".parse()?,
            read_only: true,
            ..AccessScope::default()
        };
        cluster.issue("node", Role::Client, scope)?;
        fs::write(cluster.dir().join("driver.key"), "k".repeat(32))?;
        let controller = plugin_command(&cluster, "controller", "admin")?.spawn()?;
        let mut node = Self {
            cluster,
            runtime: Runtime::new()?,
            controller,
            plugin: None,
            cgroups: Vec::new(),
        };
        node.create_pod_cgroups()?;

        let kubelet = node.path("kubelet");
        for name in ["kubelet", "container", "image"] {
            fs::create_dir(node.path(name))?;
        }
        rustix::mount::mount_bind(&kubelet, &kubelet)?;
        rustix::mount::mount_change(&kubelet, MountPropagationFlags::PRIVATE)?;
        rustix::mount::mount_change(&kubelet, MountPropagationFlags::SHARED)?;
        rustix::mount::mount_bind(&kubelet, node.path("container"))?;

        node.start_plugin(&mount_program()?)?;
        Ok(node)
    }

    /// Creates a child of this process's cgroup in the unified and in the `pids` hierarchy.
    fn create_pod_cgroups(&mut self) -> Result<()> {
        const CGROUPS: &str = "a writable cgroup file system";
        let own = fs::read_to_string("/proc/self/cgroup")?;
        let name = self.cluster.dir().file_name().context("a name")?;
        for mount in mount_table::read()? {
            let marker = match mount.kind.as_str() {
                "cgroup2" => "0::/",
                "cgroup" if mount.options.contains("pids") => ":pids:/",
                _ => continue,
            };
            let parent = own.lines().find_map(|line| line.split_once(marker));
            let cgroup = mount.path.join(parent.context("a cgroup")?.1).join(name);
            require::available(CGROUPS, fs::create_dir(&cgroup).is_ok())?;
            self.cgroups.push(cgroup);
        }
        require::available(CGROUPS, !self.cgroups.is_empty())
    }

    /// Returns the path of `name` in the test's directory.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.cluster.dir().join(name)
    }

    /// Returns the path of a staging or target directory on the node.
    pub(crate) fn on_node(&self, name: &str) -> PathBuf {
        self.path("kubelet").join(name)
    }

    /// Returns the path of a staging or target directory for the plugin.
    pub(crate) fn in_container(&self, name: &str) -> String {
        self.path("container").join(name).display().to_string()
    }

    /// Starts the node plugin in the pod's cgroups, with `program` as the content of `mount.dfs`.
    pub(crate) fn start_plugin(&mut self, program: &[u8]) -> Result<()> {
        // A child process writes the file. A descriptor in this process could leak into a
        // concurrent fork, which would make the execution fail with ETXTBSY.
        let installed = self.path("image/mount.dfs");
        fs::write(self.path("image/content"), program)?;
        let mut install = Command::new("install");
        install.arg(self.path("image/content")).arg(&installed);
        ensure!(install.status()?.success());

        let mut command = plugin_command(&self.cluster, "node", "node")?;
        command
            .env("DFS_CSI_NODE_ID", "node-1")
            .env("DFS_CSI_HOST_PID", std::process::id().to_string())
            .env("DFS_CSI_STATE_DIR", self.path("state"))
            .env("DFS_CSI_REGISTRATION_DIR", self.path("registry"))
            .env("DFS_CSI_MOUNT_PROGRAM", &installed)
            .env("DFS_CSI_MOUNT_OPTIONS", "mem=64M")
            .env("DFS_DEADLINE", "5s");
        let mut cgroups = Vec::new();
        for cgroup in &self.cgroups {
            cgroups.push(File::create(cgroup.join("cgroup.procs"))?);
        }
        let join = move || cgroups.iter().try_for_each(|mut file| file.write_all(b"0"));
        // SAFETY: the closure makes only system calls and does not allocate.
        unsafe { command.pre_exec(join) };
        self.plugin = Some(command.spawn()?);
        self.connect(&self.path("node.sock"))?;
        Ok(())
    }

    /// Does what a container runtime does when a pod is deleted: kills all processes in its cgroups
    /// and removes its files.
    pub(crate) fn delete_pod(&mut self) -> Result<()> {
        for cgroup in &self.cgroups {
            for pid in fs::read_to_string(cgroup.join("cgroup.procs"))?.lines() {
                process::send(pid.parse()?, libc::SIGKILL)?;
            }
        }
        self.plugin.take().context("the plugin runs")?.wait()?;
        Ok(fs::remove_file(self.path("image/mount.dfs"))?)
    }

    /// Waits until the node plugin exits by itself, and returns its exit code.
    pub(crate) fn wait_for_plugin_exit(&mut self) -> Result<Option<i32>> {
        let plugin = self.plugin.as_mut().context("the plugin runs")?;
        let status = wait::until_some("the plugin exits", || plugin.try_wait().ok()?)?;
        Ok(status.code())
    }

    pub(crate) fn plugin_log(&self) -> String {
        fs::read_to_string(self.path("node.log")).unwrap_or_default()
    }

    pub(crate) fn connect(&self, socket: &Path) -> Result<Channel> {
        let endpoint = Endpoint::try_from(format!("unix://{}", socket.display()))?;
        wait::until_some("the plugin listens", || {
            self.runtime.block_on(endpoint.connect()).ok()
        })
    }

    pub(crate) fn client(&self) -> NodeClient<Channel> {
        NodeClient::new(self.connect(&self.path("node.sock")).expect("connect"))
    }

    pub(crate) fn create_volume(&self, name: &str) -> Result<String> {
        let mut client = ControllerClient::new(self.connect(&self.path("controller.sock"))?);
        let request = csi::CreateVolumeRequest {
            name: name.to_owned(),
            capacity_range: Some(csi::CapacityRange {
                required_bytes: CAPACITY_BYTES,
                limit_bytes: 0,
            }),
            volume_capabilities: vec![read_write()],
            ..Default::default()
        };
        let response = self.runtime.block_on(client.create_volume(request))?;
        Ok(response.into_inner().volume.context("a volume")?.volume_id)
    }

    pub(crate) fn stage_request(
        &self,
        id: &str,
        at: &str,
        capability: VolumeCapability,
    ) -> csi::NodeStageVolumeRequest {
        csi::NodeStageVolumeRequest {
            volume_id: id.to_owned(),
            staging_target_path: self.in_container(at),
            volume_capability: Some(capability),
            ..Default::default()
        }
    }

    pub(crate) fn stage(
        &self,
        id: &str,
        at: &str,
        capability: VolumeCapability,
    ) -> Result<(), Status> {
        let request = self.stage_request(id, at, capability);
        let mut client = self.client();
        self.runtime
            .block_on(client.node_stage_volume(request))
            .map(drop)
    }

    pub(crate) fn unstage(&self, id: &str, at: &str) -> Result<(), Status> {
        let request = csi::NodeUnstageVolumeRequest {
            volume_id: id.to_owned(),
            staging_target_path: self.in_container(at),
        };
        let mut client = self.client();
        self.runtime
            .block_on(client.node_unstage_volume(request))
            .map(drop)
    }

    /// Returns a request to publish for reading and writing.
    pub(crate) fn publish_request(
        &self,
        id: &str,
        from: &str,
        at: &str,
    ) -> csi::NodePublishVolumeRequest {
        csi::NodePublishVolumeRequest {
            volume_id: id.to_owned(),
            staging_target_path: self.in_container(from),
            target_path: self.in_container(at),
            volume_capability: Some(read_write()),
            ..Default::default()
        }
    }

    pub(crate) fn publish_with(
        &self,
        request: csi::NodePublishVolumeRequest,
    ) -> Result<(), Status> {
        let mut client = self.client();
        self.runtime
            .block_on(client.node_publish_volume(request))
            .map(drop)
    }

    pub(crate) fn publish(&self, id: &str, from: &str, at: &str) -> Result<(), Status> {
        self.publish_with(self.publish_request(id, from, at))
    }

    pub(crate) fn unpublish(&self, id: &str, at: &str) -> Result<(), Status> {
        let request = csi::NodeUnpublishVolumeRequest {
            volume_id: id.to_owned(),
            target_path: self.in_container(at),
        };
        let mut client = self.client();
        self.runtime
            .block_on(client.node_unpublish_volume(request))
            .map(drop)
    }

    pub(crate) fn stats(
        &self,
        id: &str,
        at: &str,
    ) -> Result<csi::NodeGetVolumeStatsResponse, Status> {
        let request = csi::NodeGetVolumeStatsRequest {
            volume_id: id.to_owned(),
            volume_path: self.in_container(at),
            ..Default::default()
        };
        let mut client = self.client();
        let response = self.runtime.block_on(client.node_get_volume_stats(request));
        response.map(tonic::Response::into_inner)
    }

    /// Returns the mounts on `name`, from the bottom to the top.
    pub(crate) fn mounts_at(&self, name: &str) -> Vec<Mount> {
        let mut mounts = mount_table::read().expect("the mount table");
        mounts.retain(|mount| mount.path == self.on_node(name));
        mounts
    }

    /// Returns the status of the mount on `name` from its control socket.
    pub(crate) fn mount_status(&self, name: &str) -> Result<MountStatus> {
        let mount = self.mounts_at(name).pop().context("a mount")?;
        let socket = dfs_mount_control::protocol::socket(&self.path("state/run"), mount.device.1);
        wait::until_some("the mount responds", || {
            let mut stream = std::os::unix::net::UnixStream::connect(&socket).ok()?;
            stream.write_all(b"status\n").ok()?;
            serde_json::from_reader(stream).ok()
        })
    }

    /// Runs `dfsctl` with the credential of a volume's mount, and returns its exit code.
    pub(crate) fn dfsctl_as_mount(&self, id: &str, args: &[&str]) -> Result<i32> {
        let credentials = self.path("state/mounts").join(id).join("credentials.pem");
        let mut command = process::command(&bins::path("dfsctl")?);
        command.env("DFS_CREDENTIALS", credentials).args(args);
        Ok(program::output(&mut command)?.code)
    }

    /// Returns the processes whose root is in the state directory.
    pub(crate) fn mount_processes(&self) -> Vec<u32> {
        let name = self.cluster.dir().file_name().expect("a name");
        let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
        let holders = processes.filter(|process| {
            let mounts = fs::read(process.path().join("mountinfo")).unwrap_or_default();
            mount_table::parse(&mounts).iter().any(|mount| {
                mount.path == Path::new("/") && mount.root.iter().any(|part| part == name)
            })
        });
        let pids = holders.filter_map(|process| process.file_name().to_str()?.parse().ok());
        pids.collect()
    }

    /// Kills the supervisors and the FUSE servers of all mounts.
    pub(crate) fn kill_mounts(&self) -> Result<()> {
        wait::until("the mounts have exited", || {
            let pids = self.mount_processes();
            // Stop all first, so that no supervisor starts another server.
            for signal in [libc::SIGSTOP, libc::SIGKILL] {
                for pid in &pids {
                    // The process may have exited already.
                    let _ = process::send(*pid, signal);
                }
            }
            pids.is_empty()
        })
    }
}

impl Drop for TestNode {
    fn drop(&mut self) {
        // The output of a test that passes is not shown.
        eprintln!("---- log of the node plugin\n{}", self.plugin_log());
        for child in self.plugin.iter_mut().chain([&mut self.controller]) {
            let _ = child.kill();
            let _ = child.wait();
        }
        let _ = self.kill_mounts();
        for name in ["container", "kubelet"] {
            let _ = rustix::mount::unmount(self.path(name), UnmountFlags::DETACH);
        }
        for cgroup in &self.cgroups {
            let _ = fs::remove_dir(cgroup);
        }
    }
}

/// Returns the content of the `mount.dfs` under test.
pub(crate) fn mount_program() -> Result<Vec<u8>> {
    Ok(fs::read(bins::path("mount.dfs")?)?)
}

fn plugin_command(cluster: &Cluster, plugin: &str, credential: &str) -> Result<Command> {
    let log = cluster.dir().join(format!("{plugin}.log"));
    let socket = cluster.dir().join(format!("{plugin}.sock"));
    let mut command = cluster.command(Path::new(env!("CARGO_BIN_EXE_dfs-csi")), credential);
    command
        .arg(plugin)
        .arg(format!("--endpoint=unix://{}", socket.display()))
        .env("DFS_CSI_KEY_FILE", cluster.dir().join("driver.key"))
        .stderr(File::create(log)?);
    Ok(command)
}
