//! The state of a local cluster, as `dev up`, `dev status` and `dev down` show it.

use std::{path::Path, time::Duration};

use dfs_admin_views::{
    error::CliError,
    format::{bytes, pluralize, quote_path},
};
use serde::Serialize;

use super::{
    cluster::{DevCluster, ENV_FILE},
    mounts,
    probe::ReadinessProbe,
    spec::ProcessName,
};
use crate::{context::Context, table::Table};

/// A local cluster and its processes.
#[derive(Debug, Serialize)]
pub(super) struct DevStatus {
    /// Directory of the cluster.
    dir: String,
    /// Whether every process is running and the mount responds.
    running: bool,
    /// Replication factor.
    replication: u32,
    /// Addresses of the metadata nodes.
    meta_addrs: Vec<String>,
    /// Name of the metadata leader.
    leader: Option<String>,
    /// State of the mount; `null` if the cluster has none.
    mount: Option<DevMount>,
    /// Login URL of the web console; `null` if the cluster has none.
    console_url: Option<String>,
    /// URL of the S3 gateway; `null` if the cluster has none.
    s3_url: Option<String>,
    processes: Vec<ProcessStatus>,
    #[serde(skip)]
    storage_nodes: u32,
}

#[derive(Debug, Serialize)]
struct DevMount {
    path: String,
    /// Whether it is in the kernel's mount table.
    mounted: bool,
    /// Whether it responds within two seconds.
    responding: bool,
}

#[derive(Debug, Serialize)]
pub(super) struct ProcessStatus {
    name: String,
    state: ProcessState,
    pid: Option<i32>,
    /// For the mount, the mount point.
    address: String,
    resident_bytes: Option<u64>,
    log: String,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
enum ProcessState {
    Running,
    Paused,
    Dead,
}

impl DevStatus {
    /// Checks every process and queries the leader.
    pub(super) fn new(context: &Context, cluster: &DevCluster) -> Result<Self, CliError> {
        let spec = cluster.spec();
        let names = spec.names().into_iter();
        let processes: Vec<_> = names
            .map(|name| ProcessStatus::new(cluster, name))
            .collect();
        // Without a running process, a probe would only time out.
        let is_running = |name| {
            cluster
                .find(name)
                .is_some_and(|process| !process.is_paused())
        };
        let mut mount = None;
        if let Some(path) = &spec.mount {
            let mounted = mounts::is_mounted(path.as_ref())?;
            mount = Some(DevMount {
                path: path.clone(),
                mounted,
                responding: mounted
                    && is_running(ProcessName::Mount)
                    && mounts::responds(path.as_ref()),
            });
        }
        let leader = if spec.metas().any(is_running) {
            ReadinessProbe::new(context, cluster)?.leader()
        } else {
            None
        };
        Ok(Self {
            dir: cluster.dir().display().to_string(),
            running: processes
                .iter()
                .all(|process| process.state == ProcessState::Running)
                && mount.as_ref().is_none_or(|mount| mount.responding),
            replication: spec.replication,
            meta_addrs: spec.meta_addresses(),
            leader,
            mount,
            console_url: cluster.console_url()?,
            s3_url: cluster.s3_url(),
            processes,
            storage_nodes: spec.storage_nodes,
        })
    }

    /// The text of `dev status`.
    pub(super) fn lines(&self) -> Vec<String> {
        let mut lines = Table::new(&self.processes)
            .left("NAME", |process| &process.name)
            .left("STATE", |process| match process.state {
                ProcessState::Running if self.leader.as_ref() == Some(&process.name) => {
                    "running, leader"
                }
                ProcessState::Running => "running",
                ProcessState::Paused => "PAUSED",
                ProcessState::Dead => "DEAD",
            })
            .right("PID", |process| {
                process.pid.map(|pid| pid.to_string()).unwrap_or_default()
            })
            .left("ADDRESS", |process| &process.address)
            .right("MEMORY", |process| {
                process.resident_bytes.map(bytes).unwrap_or_default()
            })
            .left("LOG", |process| &process.log)
            .lines();
        if let Some(mount) = &self.mount {
            let state = match (mount.mounted, mount.responding) {
                (_, true) => "mounted",
                (true, false) => "mounted, but NOT RESPONDING",
                (false, false) => "NOT MOUNTED",
            };
            lines.push(format!("{} is {state}", mount.path));
        }
        if let Some(url) = &self.console_url {
            lines.push(format!("web console: {url}"));
        }
        lines
    }

    /// The text of `dev up`, which took `elapsed`.
    pub(super) fn ready_lines(&self, elapsed: Duration) -> Vec<String> {
        let dir = quote_path(self.dir.as_ref());
        let mount = self
            .mount
            .as_ref()
            .map(|mount| quote_path(mount.path.as_ref()));
        let mut lines = vec![format!(
            "the cluster in {dir} is ready: {} (leader {}), {}, {} [{:.1} s]",
            pluralize(self.meta_addrs.len() as u64, "metadata node"),
            self.leader.as_deref().unwrap_or("unknown"),
            pluralize(self.storage_nodes.into(), "storage node"),
            pluralize(self.replication.into(), "replica"),
            elapsed.as_secs_f64()
        )];
        lines.extend(
            mount
                .iter()
                .map(|mount| format!("it is mounted at {mount}")),
        );
        lines.extend(
            self.console_url
                .iter()
                .map(|url| format!("web console: {url}")),
        );
        lines.extend(self.s3_url.iter().map(|url| format!("S3 gateway: {url}")));
        lines.push("next steps:".into());
        lines.push(format!(
            "  . {}    # credentials, mount point and programs for this shell",
            quote_path(&Path::new(&self.dir).join(ENV_FILE))
        ));
        match mount {
            Some(mount) => lines.push(format!("  cp FILE {mount}/")),
            None => lines.extend([
                "  dfsctl upload --file FILE --name NAME".into(),
                format!("  dfsctl dev up --dir {dir} --mount PATH    # mount it"),
            ]),
        }
        lines.push("  dfsctl status".into());
        lines.push(format!("  dfsctl dev down --dir {dir}"));
        lines
    }

    /// # Errors
    /// A process is not running, or the mount does not respond.
    pub(super) fn check_running(&self) -> Result<(), CliError> {
        let processes = self.processes.iter();
        let down = processes.filter(|process| process.state != ProcessState::Running);
        let names: Vec<_> = down.map(|process| process.name.as_str()).collect();
        let message = match names.as_slice() {
            _ if self.running => return Ok(()),
            [] => "the mount does not respond".to_owned(),
            names => format!("some processes are not running: {}", names.join(", ")),
        };
        let dir = quote_path(Path::new(&self.dir));
        let hint = format!("run `dfsctl dev up --dir {dir}` to start them");
        Err(CliError::unhealthy(message).hint(hint))
    }
}

impl ProcessStatus {
    pub(super) fn new(cluster: &DevCluster, name: ProcessName) -> Self {
        let process = cluster.find(name);
        Self {
            name: name.to_string(),
            state: match &process {
                None => ProcessState::Dead,
                Some(process) if process.is_paused() => ProcessState::Paused,
                Some(_) => ProcessState::Running,
            },
            pid: process.as_ref().map(|process| process.pid()),
            address: cluster.spec().address(name),
            resident_bytes: process.and_then(|process| process.resident_bytes()),
            log: cluster.log_file(name).display().to_string(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cmd::dev::cluster::tests::create;

    #[test]
    fn dead_process_json_has_documented_fields() {
        let dir = tempfile::tempdir().expect("tmp");
        let process = ProcessStatus::new(&create(dir.path(), ""), ProcessName::Storage(2));
        let process = serde_json::to_value(process).expect("serializes");
        assert_eq!(process["name"], "storage-2");
        assert_eq!(process["state"], "dead");
        assert_eq!(process["address"], "127.0.0.1:11003");
        assert!(process["pid"].is_null());
        assert!(
            process["log"]
                .as_str()
                .is_some_and(|log| log.ends_with("/log/storage-2.log"))
        );
    }
}
