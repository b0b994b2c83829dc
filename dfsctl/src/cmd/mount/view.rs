//! The state of a mount, as `mount list`, `mount status` and `doctor` show it.

use std::{collections::BTreeSet, path::Path};

use dfs_admin_views::error::CliError;
use dfs_mount_control::{
    protocol::MountStatus,
    socket::{ControlError, ControlSocket},
};
use dfs_process::mount_table::Mount;
use futures::future::join_all;
use serde::Serialize;

/// Hint shown during a mount takeover.
pub(super) const TAKEOVER_HINT: &str = "the mount process is flushing open files so that a new \
    process can take over; do not kill it, or unflushed data will be lost";

/// What the process of a mount is doing.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, strum::Display)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub(in crate::cmd) enum MountState {
    Serving,
    Upgrading,
    /// No metadata leader responds to it.
    Disconnected,
    NotResponding,
    Dead,
    /// Its control socket is missing or cannot be used.
    Unknown,
}

/// A mount and its response to a status request.
#[derive(Debug, Serialize)]
pub(in crate::cmd) struct MountView {
    pub(in crate::cmd) path: String,
    pub(in crate::cmd) source: String,
    /// The minor device number.
    device: u32,
    pub(in crate::cmd) state: MountState,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(in crate::cmd) pid: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(in crate::cmd) report: Option<MountStatus>,
    /// The next step; empty if the mount is serving.
    #[serde(skip)]
    pub(in crate::cmd) advice: String,
}

impl MountView {
    /// Queries `mounts` concurrently. Bind mounts of the same file system are listed once.
    pub(in crate::cmd) async fn query_all(
        run_dir: Option<&Path>,
        mut mounts: Vec<Mount>,
    ) -> Vec<Self> {
        let mut seen = BTreeSet::new();
        mounts.retain(|mount| seen.insert(mount.device));
        let queries = mounts.iter().map(async |mount| {
            let socket = ControlSocket::new(run_dir, mount.device.1);
            Self::new(mount, socket.status().await)
        });
        join_all(queries).await
    }

    pub(in crate::cmd) fn new(mount: &Mount, response: Result<MountStatus, ControlError>) -> Self {
        let path = mount.path.to_string_lossy().into_owned();
        let (state, advice) = diagnose(&path, &response);
        Self {
            path,
            source: mount.source.clone(),
            device: mount.device.1,
            state,
            pid: match &response {
                Ok(report) => Some(report.pid),
                Err(ControlError::Unresponsive(pid)) => *pid,
                Err(_) => None,
            },
            report: response.ok(),
            advice,
        }
    }

    /// A sentence that says what the mount is doing.
    pub(in crate::cmd) fn describe(&self) -> String {
        let state = match self.state {
            MountState::Unknown => "in an unknown state".to_owned(),
            MountState::NotResponding => "not responding".to_owned(),
            state => state.to_string(),
        };
        format!("the mount at {} is {state}", self.path)
    }

    /// The error of a command that cannot proceed in this state.
    pub(in crate::cmd) fn to_error(&self) -> CliError {
        CliError::local(self.describe()).hint(&self.advice)
    }
}

/// Returns the state of the mount at `path`, and the next step.
fn diagnose(path: &str, response: &Result<MountStatus, ControlError>) -> (MountState, String) {
    match response {
        Ok(report) if report.is_upgrading => (MountState::Upgrading, TAKEOVER_HINT.to_owned()),
        Ok(report) if report.is_reachable => (MountState::Serving, String::new()),
        Ok(report) => (
            MountState::Disconnected,
            format!(
                "no metadata leader responds ({}); see `dfsctl meta status`. The mount recovers \
                 automatically, and `dfsctl mount abort {path}` fails the pending operations",
                report.unreachable.as_deref().unwrap_or_default()
            ),
        ),
        Err(ControlError::Unresponsive(Some(pid))) => (
            MountState::NotResponding,
            format!(
                "process {pid} does not respond; run `kill -9 {pid}` so that its supervisor starts \
                 a new one, or run `umount -l {path}` if there is no supervisor"
            ),
        ),
        Err(error @ ControlError::Unresponsive(None)) => (
            MountState::NotResponding,
            format!("{error}; run `umount -l {path}` to unmount it"),
        ),
        Err(error @ ControlError::Exited) => (
            MountState::Dead,
            format!("{error}; run `umount -l {path}` and mount again"),
        ),
        Err(error @ ControlError::NoSocket) => {
            (MountState::Unknown, format!("{error}; check --run-dir"))
        }
        Err(error @ ControlError::Socket { .. }) => (
            MountState::Unknown,
            format!("{error}; run the command as root or as the user who mounted"),
        ),
    }
}
