//! The command line of the node plugin.

use std::path::PathBuf;

use clap::{Args, builder::NonEmptyStringValueParser};

/// The options that only the node plugin has.
#[derive(Clone, Debug, Args)]
pub struct NodeArgs {
    /// Name of the Kubernetes node
    #[arg(long, env = "DFS_CSI_NODE_ID", value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    pub(super) node_id: String,
    /// Register with the kubelet through this directory, normally
    /// /var/lib/kubelet/plugins_registry
    #[arg(long, env = "DFS_CSI_REGISTRATION_DIR", value_name = "DIR")]
    pub(super) registration_dir: Option<PathBuf>,
    /// Directory on the node for the programs, credentials and logs of mounts
    #[arg(
        long,
        env = "DFS_CSI_STATE_DIR",
        value_name = "DIR",
        default_value = "/var/lib/dfs-csi"
    )]
    pub(super) state_dir: PathBuf,
    /// The mount program; existing mounts are upgraded if they run another one
    #[arg(
        long,
        env = "DFS_CSI_MOUNT_PROGRAM",
        value_name = "FILE",
        default_value = "/usr/sbin/mount.dfs"
    )]
    pub(super) mount_program: PathBuf,
    /// Default options of new mounts, such as mem=128M
    #[arg(long, env = "DFS_CSI_MOUNT_OPTIONS", value_name = "OPTION[=VALUE],...")]
    pub(super) mount_options: Vec<String>,
    /// A process of the node, whose namespaces and cgroups mounts use instead of the plugin's
    #[arg(
        long,
        env = "DFS_CSI_HOST_PID",
        value_name = "PID",
        default_value_t = 1
    )]
    pub(super) host_pid: u32,
}
