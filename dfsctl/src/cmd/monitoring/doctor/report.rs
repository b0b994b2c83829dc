//! The results of the checks, and their text form.

use std::{fmt::Display, path::Path};

use dfs_admin_views::format::{escape, pluralize};
use serde::Serialize;

/// Number of passed checks with one code above which the text report prints only their count.
const PASSED_ROWS_MAX: usize = 8;

/// Identifies a check of `dfsctl doctor`. The names in `SCREAMING_SNAKE_CASE` are stable, and the
/// report lists the checks in this order.
#[derive(
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Debug,
    Serialize,
    strum::Display,
    strum::VariantArray,
)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
#[strum(serialize_all = "SCREAMING_SNAKE_CASE")]
pub enum DoctorCode {
    /// `/dev/fuse` exists and can be opened.
    FuseDevice,
    /// This user may mount FUSE file systems.
    FusePermission,
    /// `mount.dfs` is installed.
    MountProgram,
    /// The kernel is recent enough for an optional feature.
    KernelFeature,
    /// A process has enough file descriptors.
    OpenFileLimit,
    /// The machine has enough available memory.
    Memory,
    /// The configuration of a server on this machine can be read.
    ServerConfig,
    /// A server that is configured on this machine is running.
    ServerProcess,
    /// A data directory on this machine is writable, durable and not full.
    DataDirectory,
    /// A credentials file exists and is intact.
    CredentialsFile,
    /// A credentials file is private.
    CredentialsMode,
    /// A certificate is valid and is being renewed.
    CredentialsExpiry,
    /// The cluster accepts the credentials.
    CredentialsAccepted,
    /// A metadata node is reachable from this machine.
    MetadataPort,
    /// A metadata leader responds.
    MetadataLeader,
    /// A storage node is reachable from this machine.
    StoragePort,
    /// The clock of this machine agrees with the leader's.
    LocalClock,
    /// The clocks of the nodes agree with the leader's.
    ClusterClocks,
    /// The disks of the nodes pass their health checks.
    ClusterDisks,
    /// The cluster passes its other health checks.
    ClusterHealth,
    /// A mount on this machine serves requests.
    Mount,
}

/// The outcome of a check, in ascending order of severity.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, strum::Display)]
#[serde(rename_all = "UPPERCASE")]
#[strum(serialize_all = "UPPERCASE")]
pub(super) enum CheckStatus {
    /// The check does not apply, or its input is unavailable.
    Skip,
    Ok,
    /// dfs works, but with fewer features or not for long.
    Warn,
    Fail,
}

/// The result of one check of one object.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Check {
    code: DoctorCode,
    status: CheckStatus,
    /// A path, an address, or the name of a node, process or feature.
    object: String,
    message: String,
    /// The recommended action; present for warnings and failures.
    next_step: Option<String>,
}

impl Check {
    pub(super) fn ok(code: DoctorCode, object: impl Display, message: impl Display) -> Self {
        Self {
            code,
            status: CheckStatus::Ok,
            object: object.to_string(),
            message: message.to_string(),
            next_step: None,
        }
    }

    pub(super) fn skip(code: DoctorCode, object: impl Display, reason: impl Display) -> Self {
        Self {
            status: CheckStatus::Skip,
            ..Self::ok(code, object, reason)
        }
    }

    pub(super) fn warn(
        code: DoctorCode,
        object: impl Display,
        message: impl Display,
        next_step: impl Display,
    ) -> Self {
        Self {
            status: CheckStatus::Warn,
            next_step: Some(next_step.to_string()),
            ..Self::ok(code, object, message)
        }
    }

    pub(super) fn fail(
        code: DoctorCode,
        object: impl Display,
        message: impl Display,
        next_step: impl Display,
    ) -> Self {
        Self {
            status: CheckStatus::Fail,
            ..Self::warn(code, object, message, next_step)
        }
    }

    pub(super) fn code(&self) -> DoctorCode {
        self.code
    }

    /// Turns a failure into a warning.
    pub(super) fn at_most_warn(mut self) -> Self {
        self.status = self.status.min(CheckStatus::Warn);
        self
    }
}

/// The document of `dfsctl doctor --json`.
#[derive(Debug, Serialize)]
pub(super) struct Report {
    /// The most severe status of any check.
    status: CheckStatus,
    checks: Vec<Check>,
    /// Path of the support bundle, once it is written.
    bundle: Option<String>,
}

impl Report {
    pub(super) fn new(mut checks: Vec<Check>) -> Self {
        checks.sort_by_key(|check| check.code);
        let worst = checks.iter().map(|check| check.status).max();
        Self {
            status: worst.unwrap_or(CheckStatus::Skip),
            checks,
            bundle: None,
        }
    }

    pub(super) fn status(&self) -> CheckStatus {
        self.status
    }

    pub(super) fn set_bundle(&mut self, path: &Path) {
        self.bundle = Some(path.display().to_string());
    }

    fn count(&self, status: CheckStatus) -> u64 {
        let matching = self.checks.iter().filter(|check| check.status == status);
        matching.count() as u64
    }

    pub(super) fn lines(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for group in self.checks.chunk_by(|a, b| a.code == b.code) {
            let passed = group
                .iter()
                .filter(|check| check.status == CheckStatus::Ok)
                .count();
            if passed > PASSED_ROWS_MAX {
                let text = format!("{passed} of {} checks passed", group.len());
                lines.push(format_row(CheckStatus::Ok, group[0].code, &text));
            }
            for check in group {
                if check.status == CheckStatus::Ok && passed > PASSED_ROWS_MAX {
                    continue;
                }
                let text = format!("{}: {}", check.object, check.message);
                lines.push(format_row(check.status, check.code, &text));
                if let Some(next_step) = &check.next_step {
                    lines.push(format_row("", "", &format!("next step: {next_step}")));
                }
            }
        }
        lines.push(String::new());
        lines.push(format!(
            "{} passed, {}, {} failed, {} skipped",
            self.count(CheckStatus::Ok),
            pluralize(self.count(CheckStatus::Warn), "warning"),
            self.count(CheckStatus::Fail),
            self.count(CheckStatus::Skip)
        ));
        if let Some(path) = &self.bundle {
            lines.push(format!(
                "wrote the support bundle {path}; it contains host and file names, but no keys or \
                 tokens"
            ));
        }
        lines
    }
}

fn format_row(status: impl Display, code: impl Display, text: &str) -> String {
    format!("{status:<4}  {code:<20}  {}", escape(text.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_groups_show_only_their_problems() {
        let code = DoctorCode::StoragePort;
        let mut checks: Vec<_> = (0..999).map(|n| Check::ok(code, n, "responds")).collect();
        checks.push(Check::fail(code, "s\n9", "refused", "start it"));
        let report = Report::new(checks);
        assert_eq!(report.status(), CheckStatus::Fail);
        assert_eq!(
            report.lines(),
            [
                "OK    STORAGE_PORT          999 of 1000 checks passed",
                "FAIL  STORAGE_PORT          s\\n9: refused",
                "                            next step: start it",
                "",
                "999 passed, 0 warnings, 1 failed, 0 skipped",
            ]
        );
    }

    #[test]
    fn skipped_checks_do_not_affect_the_status() {
        let checks = vec![
            Check::ok(DoctorCode::Memory, "memory", "enough"),
            Check::skip(DoctorCode::Mount, "mounts", "none"),
        ];
        assert_eq!(Report::new(checks).status(), CheckStatus::Ok);
    }
}
