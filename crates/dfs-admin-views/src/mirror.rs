//! Mirrors and backups, as commands and the console show them.

use dfs_proto::v1;
use dfs_types::subvolume::SnapshotSchedule;
use serde::Serialize;

use crate::{
    format::{format_age, pluralize},
    json::NameField,
};

/// What one side of a mirror is doing.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, strum::Display)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum MirrorState {
    /// It waits for the next transfer.
    Idle,
    /// A process is sending a snapshot from the source, or comparing the source with its copy.
    Running,
    /// The source starts no scheduled transfers.
    Paused,
    /// The last run of the source has failed, and will be repeated.
    Failed,
    /// The copy has files whose data is missing.
    Damaged,
    /// The target has part of a snapshot. The transfer may have been interrupted.
    Receiving,
    /// The target is discarding changes.
    Rewinding,
    /// The target is about to become writable.
    Promoting,
}

/// The role of a subvolume in a transfer.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, strum::Display)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum MirrorSide {
    /// The subvolume is the source of a mirror, and sends snapshots to another cluster.
    Source,
    /// The subvolume receives snapshots from another cluster, or from a restore.
    Target,
    /// The subvolume sends snapshots to a backup repository.
    Backup,
}

/// One side of a mirror, or a backup, as `dfsctl mirror list` and `dfsctl backup status` print it
/// with `--json`.
#[derive(Clone, Debug, Serialize)]
pub struct MirrorView {
    /// Absolute path of the directory.
    #[serde(flatten)]
    pub path: NameField,
    /// The role of the directory in the transfer.
    pub side: MirrorSide,
    /// Where the source sends to; `None` for a target.
    pub destination: Option<String>,
    /// The current activity of the mirror or the backup.
    pub state: MirrorState,
    /// Seconds between transfers; 0 if none is scheduled.
    pub interval_s: u32,
    /// When the last complete snapshot was taken, in nanoseconds since the Unix epoch.
    pub complete_ns: Option<i64>,
    /// Whether the next snapshot is much later than the interval allows.
    pub overdue: bool,
    /// For a source, the rate limit in bytes per second.
    pub rate_limit: Option<u64>,
    /// For a source, the number of bytes that the last complete transfer has sent.
    pub sent_bytes: Option<u64>,
    /// For a source, the error of the last run if that has failed.
    pub error: Option<String>,
    /// The number of snapshots that a target retains, or the number of backups that a schedule
    /// retains.
    pub keep: Option<u32>,
    /// The numbers of hourly, daily and weekly snapshots or backups that are retained in addition
    /// to `keep`.
    pub periodic: Option<[u32; 3]>,
    /// For a source, what a scheduled transfer that is due is waiting for.
    pub waits_for: Option<&'static str>,
    /// The files whose data the copy lacks. A target knows only their number.
    pub damage: Option<String>,
    /// For a target with `damage`, the id of the last snapshot that has no damaged files.
    pub last_complete_snapshot: Option<u32>,
    /// Whether this cluster is in safe mode.
    #[serde(skip)]
    pub is_safe_mode: bool,
    /// For a backup, when a scheduled run last verified a part of the repository, in nanoseconds
    /// since the Unix epoch.
    pub verified_ns: Option<i64>,
    /// For a backup, whether the last verification is much older than the interval allows.
    pub unverified: bool,
    #[serde(skip)]
    now_ns: i64,
}

impl MirrorView {
    /// Returns a view for each transfer in which a subvolume takes part: the mirror that it
    /// receives, the mirror that it sends, and its backups.
    #[must_use]
    pub fn all_of(info: &v1::SubvolumeInfo) -> Vec<Self> {
        let Some(status) = &info.mirror else {
            return Vec::new();
        };
        let view = |side, progress: Option<v1::MirrorProgress>, state| {
            let progress = progress.unwrap_or_default();
            Self {
                path: NameField::path(&info.path),
                side,
                destination: None,
                state,
                interval_s: progress.interval_s,
                complete_ns: (progress.complete_ns != 0).then_some(progress.complete_ns),
                overdue: progress.is_overdue(status.now_ns),
                rate_limit: None,
                sent_bytes: None,
                error: None,
                keep: None,
                periodic: None,
                waits_for: None,
                damage: None,
                last_complete_snapshot: None,
                is_safe_mode: status.is_safe_mode,
                verified_ns: None,
                unverified: false,
                now_ns: status.now_ns,
            }
        };
        // A cluster of release 0.2.0 retains only by count.
        let counts = |periodic: SnapshotSchedule| {
            status
                .records_conditions
                .then_some([periodic.hourly, periodic.daily, periodic.weekly])
        };
        let target = status.target.as_ref().map(|target| Self {
            keep: Some(target.keep),
            periodic: counts(target.periodic_or_default()),
            damage: (!target.incomplete_files.is_empty()).then(|| {
                let files = if target.has_unlisted_files() {
                    "more files than the target can list".to_owned()
                } else {
                    pluralize(target.incomplete_files.len() as u64, "file")
                };
                format!("the source could not read all data of {files}")
            }),
            last_complete_snapshot: (target.last_complete != 0).then_some(target.last_complete),
            ..view(MirrorSide::Target, target.progress, target_state(target))
        });
        let side_of = |repository: &str| {
            if repository.is_empty() {
                MirrorSide::Source
            } else {
                MirrorSide::Backup
            }
        };
        let sources = status.sources().map(|(repository, source)| Self {
            keep: (source.keep != 0).then_some(source.keep),
            periodic: counts(source.periodic_or_default()).filter(|_| source.keep != 0),
            waits_for: obstacle(status, source),
            damage: source.damage().map(str::to_owned),
            verified_ns: Some(source.verified_ns()).filter(|at_ns| *at_ns != 0),
            unverified: !repository.is_empty() && status.is_unverified(source),
            destination: Some(source.destination.clone()),
            rate_limit: (source.rate_limit != 0).then_some(source.rate_limit),
            sent_bytes: (source.sent_bytes != 0).then_some(source.sent_bytes),
            error: Some(source.error.clone()).filter(|error| !error.is_empty()),
            ..view(side_of(repository), source.progress, source_state(source))
        });
        target.into_iter().chain(sources).collect()
    }

    /// Returns `mirror` or `backup`.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        match self.side {
            MirrorSide::Source | MirrorSide::Target => "mirror",
            MirrorSide::Backup => "backup",
        }
    }

    /// Describes the last verification of a scheduled backup, such as `12 s ago` or `never`.
    #[must_use]
    pub fn describe_verification(&self) -> Option<String> {
        let age = self.verified_ns.map(|at_ns| format_age(self.now_ns, at_ns));
        let age = age.map(|age| match self.damage {
            Some(_) => format!("no, damaged (last read {age})"),
            None => age,
        });
        (self.side == MirrorSide::Backup && self.interval_s > 0)
            .then(|| age.unwrap_or_else(|| "never".to_owned()))
    }

    /// Describes the last complete snapshot, such as `12 s ago` or `never (overdue)`.
    #[must_use]
    pub fn describe_age(&self) -> String {
        let age = self.complete_ns.map(|at_ns| format_age(self.now_ns, at_ns));
        let warning = if self.overdue { " (overdue)" } else { "" };
        format!("{}{warning}", age.as_deref().unwrap_or("never"))
    }
}

fn obstacle(status: &v1::MirrorStatus, source: &v1::MirrorSource) -> Option<&'static str> {
    /// How long a transfer may be due before it counts as waiting. A worker looks for transfers
    /// every second.
    const PICKUP_NS: i64 = 5_000_000_000;
    if source.owner != 0 || source.progress?.interval_s == 0 {
        None
    } else if status.is_safe_mode {
        Some("the end of safe mode")
    } else if source.is_paused {
        Some("`dfsctl mirror resume`")
    } else {
        (source.next_run_ns.saturating_add(PICKUP_NS) < status.now_ns)
            .then_some("a worker; none is running, or it is busy with other transfers")
    }
}

fn source_state(source: &v1::MirrorSource) -> MirrorState {
    if source.owner != 0 {
        MirrorState::Running
    } else if source.is_paused {
        MirrorState::Paused
    } else if !source.error.is_empty() {
        MirrorState::Failed
    } else if source.damage().is_some() {
        MirrorState::Damaged
    } else {
        MirrorState::Idle
    }
}

fn target_state(target: &v1::MirrorTarget) -> MirrorState {
    match &target.transfer {
        _ if target.is_promoting => MirrorState::Promoting,
        None if !target.incomplete_files.is_empty() => MirrorState::Damaged,
        None => MirrorState::Idle,
        Some(transfer) if transfer.incoming().is_some() => MirrorState::Receiving,
        Some(_) => MirrorState::Rewinding,
    }
}
