//! After the faults, the cluster must recover on its own within fixed time limits.

use std::time::{Duration, Instant};

use anyhow::Result;
use serde_json::Value;

use super::{nemesis::Nemesis, checker, workers, worker::WorkerKind};
use crate::{cluster::alive, files, wait};

/// Until all nodes and mounts are up and all metadata nodes have caught up.
const UP_MAX: Duration = Duration::from_secs(60);
/// Until every worker has completed an operation without an error.
const PROGRESS_MAX: Duration = Duration::from_secs(90);
/// Until all workers have exited after being asked to.
const END_MAX: Duration = Duration::from_secs(120);
/// Until every chunk is fully replicated.
const HEAL_MAX: Duration = Duration::from_secs(150);
/// Until the disks match the metadata byte for byte. This includes finding and repairing damage that was not noticed
/// before.
const FSCK_MAX: Duration = Duration::from_secs(150);
/// Until everything has been read once more.
const AUDIT_MAX: Duration = Duration::from_secs(240);
/// Worker number of the process that reads everything.
const AUDITOR: u64 = 30;

impl Nemesis {
    pub(super) fn await_recovery(&mut self) -> Result<()> {
        let begun = Instant::now();
        let mut detail = String::new();
        self.require("all nodes are up", UP_MAX, &mut detail, Self::all_nodes_up)?;
        self.forbid_exits();
        let before = self.workers.successes()?;
        self.require(
            "every worker makes progress",
            PROGRESS_MAX,
            &mut detail,
            |nemesis, detail| {
                let now = nemesis.workers.successes()?;
                *detail = now
                    .iter()
                    .zip(&before)
                    .filter(|(now, old)| now.1 <= old.1)
                    .map(|(now, _)| now.0.clone())
                    .collect();
                Ok(detail.is_empty())
            },
        )?;
        self.workers.request_stop()?;
        self.require("the workers exit", END_MAX, &mut detail, |nemesis, _| {
            Ok(nemesis.workers.have_exited())
        })?;
        for finding in self.workers.collect()? {
            self.finding(finding);
        }
        self.require(
            "every chunk is fully replicated",
            HEAL_MAX,
            &mut detail,
            |nemesis, detail| nemesis.dfsctl_succeeds(&["wait", "healthy", "--timeout", "3s"], detail),
        )?;
        self.require(
            "fsck finds nothing",
            FSCK_MAX,
            &mut detail,
            |nemesis, detail| nemesis.dfsctl_succeeds(&["fsck", "--verify"], detail),
        )?;
        let healed = begun.elapsed();
        self.log(&format!("recovered after {:.1} s", healed.as_secs_f64()));
        self.report.healed_in = self.report.healed_in.max(healed);
        self.workers.launch(WorkerKind::Audit, AUDITOR, 0)?;
        self.require("everything is read", AUDIT_MAX, &mut detail, |nemesis, _| {
            Ok(nemesis.workers.have_exited())
        })?;
        for finding in self.workers.collect()? {
            self.finding(finding);
        }
        let mut verdict = checker::check_journals(&workers::journals(&self.workers.state)?);
        for finding in std::mem::take(&mut verdict.findings) {
            self.finding(finding);
        }
        self.report.add(verdict);
        self.clear()
    }

    /// Waits until a condition holds, and adds a finding if it does not hold in time.
    fn require(
        &mut self,
        what: &str,
        max: Duration,
        detail: &mut String,
        mut holds: impl FnMut(&mut Self, &mut String) -> Result<bool>,
    ) -> Result<()> {
        let begun = Instant::now();
        detail.clear();
        loop {
            self.tick()?;
            if holds(self, detail)? {
                self.log(&format!(
                    "{what} after {:.1} s",
                    begun.elapsed().as_secs_f64()
                ));
                return Ok(());
            }
            if begun.elapsed() > max {
                self.finding(format!(
                    "{what}: not {} s after the faults ended: {detail}",
                    max.as_secs()
                ));
                return Ok(());
            }
        }
    }

    fn all_nodes_up(&mut self, detail: &mut String) -> Result<bool> {
        if !self.all_up() {
            "a process is not up".clone_into(detail);
            return Ok(false);
        }
        let output = self
            .cluster
            .dfsctl(&["--deadline", "3s", "status", "--json"])?;
        let Ok(status) = serde_json::from_str::<Value>(&output.stdout) else {
            *detail = output.stderr;
            return Ok(false);
        };
        let members = status["meta"]["members"]
            .as_array()
            .cloned()
            .unwrap_or_default();
        let caught_up = members.len() == 3
            && members
                .iter()
                .all(|member| member["reachable"] == true && member["lag"] == 0);
        *detail = format!("{} {}", status["meta"], status["nodes"]);
        Ok(caught_up && alive(&status) == 4)
    }

    fn dfsctl_succeeds(&mut self, args: &[&str], detail: &mut String) -> Result<bool> {
        let output = self.cluster.dfsctl(args)?;
        *detail = format!("{}{}", output.stdout, output.stderr);
        Ok(output.code == 0)
    }

    /// Removes the files of the workers, so that the next round starts with an empty tree.
    fn clear(&mut self) -> Result<()> {
        if !self.report.findings.is_empty() {
            return Ok(());
        }
        let path = self.mount_path();
        // The files that a killed mount was writing keep their names, and therefore their directories, until its
        // session ends.
        let script = "cd \"$1\" && { timeout 60 sh -c 'until rm -rf trees registers 2>/dev/null; do sleep 1; done' || rm -rf trees registers; }";
        if let Err(error) = files::sh(script, &[&path]) {
            self.finding(format!(
                "the files of the round cannot be removed: {error:#}"
            ));
        }
        let is_empty = || files::names(&path).is_ok_and(|names| names.is_empty());
        if wait::within("an empty tree", Duration::from_secs(5), is_empty).is_err() {
            self.finding(format!(
                "what was removed is still listed: {:?}",
                files::names(&path)
            ));
        }
        Ok(())
    }
}
