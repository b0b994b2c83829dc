//! `dev status`: shows which processes of a local cluster are running.

use std::{path::Path, time::Duration};

use dfs_admin::{error::CliError, format::bytes};
use serde::Serialize;

use super::{
    ClusterDirArgs, console,
    launch::is_mounted,
    layout::ClusterDir,
    mounts,
    probe::Probe,
    process::resident_bytes,
    spec::{ClusterSpec, ProcessName},
};
use crate::{
    context::Context,
    format::{Align, Table},
};

/// The document of `dfsctl dev status --json`.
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
    mount: Option<MountStatus>,
    /// Login URL of the web console; `null` if the cluster has none.
    console_url: Option<String>,
    processes: Vec<ProcessStatus>,
}

#[derive(Debug, Serialize)]
struct MountStatus {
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
    address: Option<String>,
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
    pub(super) fn new(
        context: &Context,
        layout: &ClusterDir,
        spec: &ClusterSpec,
    ) -> Result<Self, CliError> {
        let processes: Vec<_> = spec
            .names()
            .into_iter()
            .map(|name| ProcessStatus::new(layout, spec, name))
            .collect();
        let is_running = |name: &str| {
            processes
                .iter()
                .any(|process| process.name == name && process.state == ProcessState::Running)
        };
        let mount = spec.mount.clone().map(|path| {
            let mounted = is_mounted(Path::new(&path));
            // Without a running process, the probe would only time out.
            let responds = mounted
                && is_running("mount")
                && mounts::responds(Path::new(&path), Duration::from_secs(2));
            MountStatus {
                path,
                mounted,
                responding: responds,
            }
        });
        let any_meta = spec
            .metas()
            .iter()
            .any(|name| is_running(&name.to_string()));
        let leader = if any_meta {
            Probe::new(context, layout, spec)?
                .cluster()
                .and_then(|status| status.meta.leader)
        } else {
            None
        };
        Ok(Self {
            dir: layout.dir().display().to_string(),
            running: processes
                .iter()
                .all(|process| process.state == ProcessState::Running)
                && mount.as_ref().is_none_or(|mount| mount.responding),
            replication: spec.replication,
            meta_addrs: spec.meta_addresses(),
            leader,
            mount,
            console_url: console::url(layout, spec)?,
            processes,
        })
    }

    fn lines(&self) -> Vec<String> {
        let mut table = Table::new(&[
            ("NAME", Align::Left),
            ("STATE", Align::Left),
            ("PID", Align::Right),
            ("ADDRESS", Align::Left),
            ("MEMORY", Align::Right),
            ("LOG", Align::Left),
        ]);
        for process in &self.processes {
            let is_leader = self.leader.as_ref() == Some(&process.name);
            table.row(vec![
                process.name.clone(),
                match process.state {
                    ProcessState::Running if is_leader => "running, leader".into(),
                    ProcessState::Running => "running".into(),
                    ProcessState::Paused => "PAUSED".into(),
                    ProcessState::Dead => "DEAD".into(),
                },
                process.pid.map(|pid| pid.to_string()).unwrap_or_default(),
                process.address.clone().unwrap_or_default(),
                process.resident_bytes.map(bytes).unwrap_or_default(),
                process.log.clone(),
            ]);
        }
        let mut lines = table.lines();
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
}

impl ProcessStatus {
    pub(super) fn new(layout: &ClusterDir, spec: &ClusterSpec, name: ProcessName) -> Self {
        let running = spec.matcher(name, layout).find(&layout.pid_file(name));
        let state = match &running {
            None => ProcessState::Dead,
            Some(running) if running.paused => ProcessState::Paused,
            Some(_) => ProcessState::Running,
        };
        let address = match name {
            ProcessName::Mount => spec.mount.clone(),
            ProcessName::Meta(_) | ProcessName::Storage(_) | ProcessName::Console => {
                spec.address(name)
            }
        };
        Self {
            name: name.to_string(),
            state,
            pid: running.as_ref().map(|running| running.pid),
            address,
            resident_bytes: running
                .as_ref()
                .and_then(|running| resident_bytes(running.pid)),
            log: layout.log(name).display().to_string(),
        }
    }
}

/// # Errors
/// Also fails if a process is not running, which sets the exit code.
pub(super) fn run(context: &Context, dir_args: &ClusterDirArgs) -> Result<(), CliError> {
    let (layout, spec) = ClusterDir::open_existing(&dir_args.dir)?;
    let report = DevStatus::new(context, &layout, &spec)?;
    if context.out.json {
        context.out.print_json(&report)?;
    } else {
        context.out.lines(&report.lines())?;
    }
    if report.running {
        return Ok(());
    }
    let down: Vec<_> = report
        .processes
        .iter()
        .filter(|p| p.state != ProcessState::Running)
        .map(|p| p.name.as_str())
        .collect();
    let message = match down.as_slice() {
        [] => "the mount does not respond".to_owned(),
        names => format!("some processes are not running: {}", names.join(", ")),
    };
    Err(CliError::unhealthy(message).hint(format!(
        "run `dfsctl dev up --dir {}` to start them",
        report.dir
    )))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cmd::dev::spec::tests::spec;

    #[test]
    fn dead_process_json_has_documented_fields() {
        let dir = tempfile::tempdir().expect("tmp");
        let layout = ClusterDir::create(dir.path()).expect("home");
        let process = serde_json::to_value(ProcessStatus::new(
            &layout,
            &spec(),
            ProcessName::Storage(2),
        ))
        .expect("serializes");
        assert_eq!(process["name"], "storage-2");
        assert_eq!(process["state"], "dead");
        assert_eq!(process["address"], "127.0.0.1:12002");
        assert!(process["pid"].is_null());
        assert!(
            process["log"]
                .as_str()
                .is_some_and(|log| log.ends_with("/log/storage-2.log"))
        );
    }
}
