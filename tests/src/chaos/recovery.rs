//! After the faults, the cluster must recover on its own within fixed time limits.

use std::time::{Duration, Instant};

use anyhow::Result;
use serde_json::Value;

use super::{
    checker, copies, growth, lifecycle, nemesis::Nemesis, quota, snapshots, worker::WorkerKind,
    workers,
};
use crate::{cluster::alive, files, wait};

/// Timeout for all nodes and mounts to be up and all metadata nodes to catch up.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for every worker to complete an operation without an error.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(90);
/// Timeout for all workers to exit after a stop request.
const WORKER_EXIT_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout for every chunk to be fully replicated.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(150);
/// Timeout for every cold chunk to be on its storage class.
const PLACEMENT_TIMEOUT: Duration = Duration::from_secs(150);
/// Timeout for a rebalance that is still running to end by itself.
const REBALANCE_TIMEOUT: Duration = Duration::from_secs(150);
/// Timeout for `fsck --verify` to pass. Includes detecting and repairing latent corruption.
const FSCK_TIMEOUT: Duration = Duration::from_secs(150);
/// Timeout of the audit, which reads all files.
const AUDIT_TIMEOUT: Duration = Duration::from_secs(240);
/// Worker number of the audit process.
const AUDITOR: u64 = 30;

impl Nemesis {
    pub(super) fn await_recovery(&mut self) -> Result<()> {
        let start_time = Instant::now();
        let mut detail = String::new();
        self.require(
            "all nodes are up",
            STARTUP_TIMEOUT,
            &mut detail,
            Self::all_nodes_up,
        )?;
        self.forbid_exits();
        let before = self.workers.successes()?;
        self.require(
            "every worker makes progress",
            PROGRESS_TIMEOUT,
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
        self.require(
            "the workers exit",
            WORKER_EXIT_TIMEOUT,
            &mut detail,
            |nemesis, _| Ok(nemesis.workers.have_exited()),
        )?;
        for finding in self.workers.collect()? {
            self.record_finding(finding);
        }
        self.require(
            "every chunk is fully replicated",
            REPAIR_TIMEOUT,
            &mut detail,
            |nemesis, detail| {
                nemesis.dfsctl_succeeds(&["wait", "replicated", "--timeout", "3s"], detail)
            },
        )?;
        self.require(
            "cold chunks have moved to their class",
            PLACEMENT_TIMEOUT,
            &mut detail,
            |nemesis, detail| {
                let args = ["wait", "placed", "--timeout", "3s"];
                Ok(nemesis.dfsctl_succeeds(&args, detail)?
                    && lifecycle::has_witness_moved(&nemesis.cluster, detail))
            },
        )?;
        // Before fsck and the audit, so that they see the result of every move.
        self.require(
            "no rebalance is running",
            REBALANCE_TIMEOUT,
            &mut detail,
            Self::has_rebalance_ended,
        )?;
        self.require(
            "fsck finds nothing",
            FSCK_TIMEOUT,
            &mut detail,
            |nemesis, detail| nemesis.dfsctl_succeeds(&["fsck", "--verify"], detail),
        )?;
        let recovery_time = start_time.elapsed();
        self.log(&format!(
            "recovered after {:.1} s",
            recovery_time.as_secs_f64()
        ));
        self.report.recovery_time = self.report.recovery_time.max(recovery_time);
        let erasure: Value =
            serde_json::from_str(&self.cluster.dfsctl_ok(&["erasure", "--json"])?)?;
        let label = "stripes at the end of a round".to_owned();
        *self.report.event_counts.entry(label).or_default() +=
            erasure["stripes"].as_u64().unwrap_or(0);
        self.workers
            .launch(&self.cluster, WorkerKind::Audit, AUDITOR, 0)?;
        self.require(
            "everything is read",
            AUDIT_TIMEOUT,
            &mut detail,
            |nemesis, _| Ok(nemesis.workers.have_exited()),
        )?;
        for finding in self.workers.collect()? {
            self.record_finding(finding);
        }
        let journals = workers::journals(&self.workers.state)?;
        let mut verdict = checker::check_journals(&journals);
        for (_, lines) in &journals {
            verdict
                .findings
                .extend(self.gray_faults.unexcused_errors(lines));
        }
        for finding in std::mem::take(&mut verdict.findings) {
            self.record_finding(finding);
        }
        self.report.add(verdict);
        if let Err(error) = growth::check_old_files(&self.mount_path()) {
            self.record_finding(format!("an old file is lost: {error:#}"));
        }
        self.check_copies();
        self.remove_workload_files()
    }

    fn check_copies(&mut self) {
        let Some(sites) = self.copies.take() else {
            return;
        };
        match sites.finish(&self.cluster, &self.mount_path().join(copies::ROOT)) {
            Ok(outcomes) => {
                for (label, count) in ["exact backups", "damaged backups"].iter().zip(outcomes) {
                    let counts = &mut self.report.event_counts;
                    *counts.entry((*label).to_owned()).or_default() += count;
                }
            }
            Err(error) => self.record_finding(format!("the copies: {error:#}")),
        }
    }

    /// Waits until a condition holds, and adds a finding if it does not hold in time.
    fn require(
        &mut self,
        description: &str,
        timeout: Duration,
        detail: &mut String,
        mut condition: impl FnMut(&mut Self, &mut String) -> Result<bool>,
    ) -> Result<()> {
        let start_time = Instant::now();
        detail.clear();
        loop {
            self.tick()?;
            if condition(self, detail)? {
                self.log(&format!(
                    "{description} after {:.1} s",
                    start_time.elapsed().as_secs_f64()
                ));
                return Ok(());
            }
            if start_time.elapsed() > timeout {
                self.record_finding(format!(
                    "{description}: not {} s after the faults ended: {detail}",
                    timeout.as_secs()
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
        for check in status["checks"].as_array().into_iter().flatten() {
            // The one step that needs an administrator: confirming that a disk is lost.
            if check["code"] == "STORAGE_NODE_REFUSED"
                && let Some(name) = check["object"].as_str()
            {
                self.dfsctl_succeeds(&["node", "remove", name, "--force"], detail)?;
                return Ok(false);
            }
        }
        let members = status["meta"]["members"]
            .as_array()
            .cloned()
            .unwrap_or_default();
        let caught_up = members.len() == 3
            && members
                .iter()
                .all(|member| member["reachable"] == true && member["lag"] == 0);
        *detail = format!("{} {}", status["meta"], status["nodes"]);
        Ok(caught_up && alive(&status) == self.cluster.storage_addresses().len())
    }

    fn has_rebalance_ended(&mut self, detail: &mut String) -> Result<bool> {
        let args = ["--deadline", "3s", "rebalance", "status", "--json"];
        let output = self.cluster.dfsctl(&args)?;
        *detail = format!("{}{}", output.stdout, output.stderr);
        let status = serde_json::from_str::<Value>(&output.stdout);
        Ok(status.is_ok_and(|status| status["running"] == false))
    }

    fn dfsctl_succeeds(&mut self, args: &[&str], detail: &mut String) -> Result<bool> {
        let output = self.cluster.dfsctl(args)?;
        *detail = format!("{}{}", output.stdout, output.stderr);
        Ok(output.code == 0)
    }

    /// Removes the files of the workers, so that the next round starts with only the old files.
    fn remove_workload_files(&mut self) -> Result<()> {
        if !self.report.findings.is_empty() {
            return Ok(());
        }
        // `rmdir` refuses the root of a subvolume.
        for root in [quota::ROOT, snapshots::ROOT]
            .into_iter()
            .chain(lifecycle::ROOTS)
        {
            let args = ["subvolume", "remove", &format!("/{root}"), "--yes"];
            if let Err(error) = self.cluster.dfsctl_ok(&args) {
                self.record_finding(format!("cannot remove the subvolume /{root}: {error:#}"));
            }
        }
        let path = self.mount_path();
        // A directory in which a killed mount has reserved a name cannot be removed until that
        // session expires.
        let script = "cd \"$1\" && { timeout 60 sh -c 'until rm -rf trees registers quota snapshots shared copied moved encoded scratch 2>/dev/null; do sleep 1; done' || rm -rf trees registers quota snapshots shared copied moved encoded scratch; }";
        if let Err(error) = files::sh(script, &[&path]) {
            self.record_finding(format!(
                "the files of the round cannot be removed: {error:#}"
            ));
        }
        let is_clean = || files::names(&path).is_ok_and(|names| names == [growth::ROOT]);
        if wait::within("only the old files", Duration::from_secs(5), is_clean).is_err() {
            self.record_finding(format!(
                "what was removed is still listed: {:?}",
                files::names(&path)
            ));
        }
        Ok(())
    }
}
