//! Lets processes die at a crash point: sets the environment variable, waits for the crash, and
//! starts them again without it.

use std::process::ExitStatus;

use anyhow::{Context, Result, ensure};

use crate::{
    Cluster, Mount, logs,
    process::{self, Process},
};

/// Environment variable that names the crash point.
pub const VARIABLE: &str = "DFS_CRASH_POINT";

impl Process {
    /// Starts the process so that it dies at `point` (`NAME` or `NAME:N`). If it is running, it is
    /// first stopped cleanly, so that other processes do not avoid it.
    ///
    /// # Errors
    /// The process does not stop or cannot be started.
    pub fn arm(&mut self, point: &str) -> Result<()> {
        if self.pid().is_some() {
            self.stop()?;
        }
        self.set_env(VARIABLE, Some(point));
        self.start()
    }

    /// Waits until the process has died at the crash point set by [`Process::arm`], and clears the
    /// crash point. Does not start the process again.
    ///
    /// # Errors
    /// The process does not die in time, or dies in another way.
    pub fn await_crash(&mut self, point: &str) -> Result<()> {
        let status = self
            .wait_exit()
            .with_context(|| format!("{} was to die at {point}", self.name()))?;
        self.set_env(VARIABLE, None);
        ensure_crashed_at(status, point, &logs::tail(self.log(), 40))
            .with_context(|| self.name().to_owned())
    }
}

/// Checks that a process killed itself at `point`.
///
/// # Errors
/// The process ended in another way.
pub fn ensure_crashed_at(status: ExitStatus, point: &str, output_text: &str) -> Result<()> {
    let name = point.split(':').next().unwrap_or_default();
    let killed = process::killed_by(status) == Some(libc::SIGKILL);
    ensure!(
        killed && output_text.contains(&format!("crash point {name}: ")),
        "ended with {status}, not at {point}: {output_text}"
    );
    Ok(())
}

impl Cluster {
    /// Restarts a node so that it dies at `point`.
    ///
    /// # Errors
    /// The node cannot be started.
    pub fn arm(&mut self, name: &str, point: &str) -> Result<()> {
        self.node(name).arm(point)
    }

    /// Restarts a node that did not reach its crash point, without the crash point.
    ///
    /// # Errors
    /// The node cannot be started.
    pub fn disarm(&mut self, name: &str) -> Result<()> {
        let node = self.node(name);
        node.kill()?;
        node.set_env(VARIABLE, None);
        node.start()
    }

    /// Waits until a node has died at its crash point, and starts it again without the crash point.
    ///
    /// # Errors
    /// The node does not die in time, dies in another way, or does not start.
    pub fn await_crash(&mut self, name: &str, point: &str) -> Result<()> {
        let node = self.node(name);
        node.await_crash(point)?;
        node.start()
    }
}

impl Mount {
    /// Mounts, or remounts, so that the process dies at `point`.
    ///
    /// # Errors
    /// The mount does not come up.
    pub fn arm(&mut self, point: &str) -> Result<()> {
        if self.process().pid().is_some() {
            self.stop()?;
        }
        self.process_mut().set_env(VARIABLE, Some(point));
        self.start_again()
    }

    /// Waits until the mount has died at its crash point, and mounts again without the crash point.
    ///
    /// # Errors
    /// The mount does not die in time, dies in another way, or does not come up again.
    pub fn await_crash(&mut self, point: &str) -> Result<()> {
        self.process_mut().await_crash(point)?;
        self.detach();
        self.start_again()
    }
}
