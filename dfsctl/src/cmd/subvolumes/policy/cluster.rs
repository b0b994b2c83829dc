//! The defaults of the cluster: `policy set`, `policy list` and `policy remove` with `--cluster`,
//! and their hidden aliases.
//!
//! Each setting has its own request. All are checked and confirmed before the first is applied, so
//! a refused setting changes nothing.
//!
//! JSON: [`ClusterDefaults`], or a `ClusterPreview` for a dry run. An alias prints the document
//! that its module describes.

use std::time::Duration;

use dfs_admin_views::{
    class::describe_policy,
    connection::Connection,
    erasure::ErasureSettings,
    error::CliError,
    format::{bytes, pluralize},
    status::ClusterStatus,
    trash::{self, TrashTotals},
};
use dfs_proto::v1;
use dfs_types::{
    class::ClassPolicy,
    erasure::ErasurePolicy,
    subvolume::{SubvolumePolicy, TRASH_RETENTION_MAX},
    units::HumanDuration,
};
use serde::Serialize;
use serde_json::json;

use super::PolicyRow;
use crate::{
    cmd::subvolumes::{
        erasure_policy::{ErasurePreview, ErasureRequest, ErasureStatus},
        lifecycle::{LifecyclePreview, WAIT_PLACED_NOTE, check_cold_after},
    },
    output::Output,
    table::detail_lines,
};

/// The settings that apply wherever no directory has its own.
#[derive(Serialize)]
pub(super) struct ClusterDefaults {
    replicas: u32,
    write_quorum: u32,
    trash_retention_ms: u64,
    #[serde(skip)]
    erasure_settings: ErasureSettings,
    erasure: String,
    erasure_after_s: u64,
    #[serde(flatten)]
    classes: ClassPolicy,
}

impl ClusterDefaults {
    pub(super) async fn fetch(dfs: &Connection) -> Result<Self, CliError> {
        let trash = dfs
            .admin()
            .send(v1::TrashRetentionRequest::default())
            .await?;
        let status = ClusterStatus::fetch(dfs).await?;
        let erasure = ErasureStatus::fetch(dfs, 0).await?.settings;
        Ok(Self {
            replicas: status.settings.replication,
            write_quorum: status.settings.write_quorum,
            trash_retention_ms: trash.retention_ms,
            erasure_settings: erasure,
            erasure: erasure.mode.to_string(),
            erasure_after_s: erasure.after.as_secs(),
            classes: status.storage_classes.policy,
        })
    }

    pub(super) fn row(&self) -> PolicyRow {
        let retention = Duration::from_millis(self.trash_retention_ms);
        PolicyRow {
            path: "(cluster)".to_owned(),
            replicas: self.replicas.to_string(),
            erasure: self.erasure_settings.describe(),
            write_once: "no",
            trash_retention: super::describe_retention(retention),
            class: describe_policy(self.classes),
            expiry: None,
        }
    }
}

/// The command that asks for a change. It determines only the JSON document.
#[derive(Clone, Copy)]
pub(crate) enum PolicySpelling {
    Policy,
    Replication,
    Erasure,
    Class,
    TrashRetention,
}

/// How far a command goes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ChangeMode {
    DryRun,
    /// Asks before it reduces redundancy or removes data.
    Ask,
    Confirmed,
}

impl ChangeMode {
    /// Converts the flags `--dry-run` and `--yes`.
    pub(crate) fn from_flags(dry_run: bool, yes: bool) -> Self {
        match (dry_run, yes) {
            (true, _) => Self::DryRun,
            (false, false) => Self::Ask,
            (false, true) => Self::Confirmed,
        }
    }
}

/// A change of the storage classes.
#[derive(Clone, Copy)]
pub(crate) enum ClassChange {
    /// Changes the settings that are present.
    Set(ClassPolicy),
    Clear,
}

/// The options of a command. An absent setting stays unchanged.
#[derive(Clone, Copy, Default)]
pub(crate) struct ClusterChange {
    pub(crate) replicas: Option<u32>,
    /// If `replicas` is given, `None` is a majority of them.
    pub(crate) write_quorum: Option<u32>,
    pub(crate) erasure: ErasurePolicy,
    pub(crate) classes: Option<ClassChange>,
    pub(crate) trash_retention: Option<Duration>,
}

/// The effect of a change, with the keys of the dry run for a directory.
#[derive(Default, Serialize)]
struct ClusterPreview {
    #[serde(flatten)]
    replication: Option<v1::SetReplicationResponse>,
    #[serde(flatten)]
    erasure: Option<ErasurePreview>,
    #[serde(flatten)]
    lifecycle: Option<LifecyclePreview>,
    /// The replicas and trash entries that would be deleted, in words.
    deletes: Vec<String>,
}

/// A change that the leader has checked.
struct ClusterEdit {
    before: ClusterDefaults,
    replication: Option<v1::SetReplicationRequest>,
    /// The request, and the name of the subvolume, or "the cluster", whose data loses the most
    /// redundancy by it.
    erasure: Option<(ErasureRequest, String)>,
    classes: Option<ClassPolicy>,
    trash_retention: Option<Duration>,
    expiring: TrashTotals,
    preview: ClusterPreview,
}

/// Checks `change`, and applies it unless `mode` is a dry run.
pub(crate) async fn change_defaults(
    out: Output,
    dfs: &Connection,
    change: ClusterChange,
    mode: ChangeMode,
    spelling: PolicySpelling,
) -> Result<(), CliError> {
    let mut edit = ClusterEdit::check(out, dfs, change, mode).await?;
    match mode {
        ChangeMode::DryRun => return edit.print_dry_run(out, spelling),
        ChangeMode::Ask => edit.confirm(out).await?,
        ChangeMode::Confirmed => {}
    }
    edit.apply(dfs).await?;
    edit.print_result(out, dfs, spelling).await
}

impl ClusterEdit {
    async fn check(
        out: Output,
        dfs: &Connection,
        change: ClusterChange,
        mode: ChangeMode,
    ) -> Result<Self, CliError> {
        let before = ClusterDefaults::fetch(dfs).await?;
        let mut preview = ClusterPreview::default();

        let replicas = change.replicas.unwrap_or(before.replicas);
        let replication = (change.replicas.is_some() || change.write_quorum.is_some()).then_some(
            v1::SetReplicationRequest {
                replication: replicas,
                write_quorum: change.write_quorum,
                dry_run: true,
            },
        );
        if let Some(request) = replication {
            preview.replication = Some(dfs.admin().send(request).await?);
        }
        if replicas < before.replicas {
            let excess = pluralize((before.replicas - replicas).into(), "replica");
            preview.deletes.push(format!("{excess} of each chunk"));
        }

        let mut erasure = None;
        if change.erasure != ErasurePolicy::default() {
            let request = ErasureRequest::for_cluster(before.erasure_settings, change.erasure)?;
            let now = (before.erasure_settings, before.replicas);
            let (effect, subject) = request.preview_cluster(dfs, now, replicas).await?;
            preview.erasure = Some(effect);
            erasure = Some((request, subject));
        }

        let classes = match change.classes {
            Some(ClassChange::Set(given)) => {
                let classes = given.inheriting(before.classes);
                check_cold_after(given, classes, "the cluster")?;
                Some(classes)
            }
            Some(ClassChange::Clear) => Some(ClassPolicy::default()),
            None => None,
        };
        let class_check = |classes, count_moves| {
            let policy = SubvolumePolicy {
                replicas: change.replicas,
                erasure: change.erasure,
                classes,
                ..SubvolumePolicy::default()
            };
            v1::PreviewPolicyRequest {
                policy: Some(policy.into()),
                count_moves,
                ..v1::PreviewPolicyRequest::default()
            }
        };
        // `apply` changes erasure coding before the storage classes, so the current classes must be
        // able to hold the new stripes too. A leader of release 0.2.0 would refuse this request,
        // but it has no classes and so is never asked.
        if erasure.is_some() && ClusterStatus::fetch(dfs).await?.storage_classes.in_use {
            LifecyclePreview::fetch(out, dfs, class_check(before.classes, false)).await?;
        }
        if let Some(classes) = classes {
            let request = class_check(classes, mode == ChangeMode::DryRun);
            preview.lifecycle = Some(LifecyclePreview::fetch(out, dfs, request).await?);
        }

        let mut expiring = TrashTotals::default();
        if let Some(retention) = change.trash_retention {
            if retention > TRASH_RETENTION_MAX {
                return Err(CliError::from_code(
                    dfs_types::ErrorCode::InvalidArgument,
                    "the trash retention must not exceed ten years".to_owned(),
                ));
            }
            expiring = trash::count_expiring(dfs, b"", retention).await?;
        }
        if !expiring.is_empty() {
            preview.deletes.push(format!("{expiring} in the trash"));
        }
        Ok(Self {
            before,
            replication,
            erasure,
            classes,
            trash_retention: change.trash_retention,
            expiring,
            preview,
        })
    }

    async fn confirm(&self, out: Output) -> Result<(), CliError> {
        if let (Some(preview), Some((_, subject))) = (&self.preview.erasure, &self.erasure) {
            preview.confirm(out, subject).await?;
        }
        if self.preview.deletes.is_empty() {
            return Ok(());
        }
        out.confirm(&self.preview.deletes.join(" and ")).await
    }

    /// Applies the changes. The trash retention comes last, because what it deletes cannot be
    /// brought back.
    async fn apply(&mut self, dfs: &Connection) -> Result<(), CliError> {
        if let Some(mut request) = self.replication {
            request.dry_run = false;
            self.preview.replication = Some(dfs.admin().send(request).await?);
        }
        if let Some((request, _)) = &self.erasure {
            request.apply(dfs).await?;
        }
        if let Some(classes) = self.classes {
            let request = v1::SetPolicyRequest {
                classes: Some(classes.into()),
                ..v1::SetPolicyRequest::default()
            };
            dfs.admin().send(request).await?;
        }
        if let Some(retention) = self.trash_retention {
            let request = v1::TrashRetentionRequest {
                set: true,
                retention_ms: u64::try_from(retention.as_millis()).unwrap_or(u64::MAX),
            };
            dfs.admin().send(request).await?;
        }
        Ok(())
    }

    fn adds_replicas(&self) -> bool {
        self.replication
            .is_some_and(|request| request.replication > self.before.replicas)
    }

    /// Describes the effect on the existing data.
    fn details(&self) -> Vec<(&'static str, String)> {
        let preview = &self.preview;
        let mut details = Vec::new();
        if let Some(response) = &preview.replication {
            if self.adds_replicas() {
                let copied = bytes(response.copy_bytes);
                let free = bytes(response.free_bytes);
                details.push(("copies", format!("{copied}, and {free} is free")));
            }
            details.extend(
                response
                    .warnings
                    .iter()
                    .map(|text| ("warning", text.clone())),
            );
        }
        details.extend(preview.erasure.iter().flat_map(ErasurePreview::details));
        details.extend(preview.lifecycle.iter().flat_map(LifecyclePreview::details));
        details.extend(preview.deletes.iter().map(|loss| ("deletes", loss.clone())));
        details
    }

    fn print_dry_run(&self, out: Output, spelling: PolicySpelling) -> Result<(), CliError> {
        let preview = &self.preview;
        let details = self.details();
        match spelling {
            PolicySpelling::Policy | PolicySpelling::TrashRetention => {
                out.print_dry_run(preview, &details)
            }
            PolicySpelling::Replication => out.print_dry_run(&preview.replication, &details),
            PolicySpelling::Erasure => out.print_dry_run(&preview.erasure, &details),
            PolicySpelling::Class => out.print_dry_run(&preview.lifecycle, &details),
        }
    }

    async fn print_result(
        &self,
        out: Output,
        dfs: &Connection,
        spelling: PolicySpelling,
    ) -> Result<(), CliError> {
        let preview = &self.preview;
        let after = ClusterDefaults::fetch(dfs).await?;
        let mut lines = Vec::new();
        if self.replication.is_some() {
            lines.push(describe_replication(after.replicas, after.write_quorum));
        }
        let mut details = self.details();
        if let Some(retention) = self.trash_retention {
            let kept = HumanDuration(retention);
            details.push(("trash", format!("keeps entries for {kept}")));
        }
        if !details.is_empty() {
            lines.extend(detail_lines(&details));
        }
        match spelling {
            PolicySpelling::Policy => out.print_change(&after, &lines)?,
            PolicySpelling::Replication => out.print_change(&preview.replication, &lines)?,
            PolicySpelling::Erasure => out.print_change(&preview.erasure, &lines)?,
            PolicySpelling::Class => {
                let overview = ClusterStatus::fetch(dfs).await?.storage_classes;
                out.print_change(&overview, &lines)?;
            }
            PolicySpelling::TrashRetention => {
                let trash = dfs
                    .admin()
                    .send(v1::TrashRetentionRequest::default())
                    .await?;
                let view = json!({
                    "retention_ms": trash.retention_ms,
                    "files": trash.files,
                    "evicted": self.expiring,
                });
                out.print_change(&view, &lines)?;
            }
        }
        if self.adds_replicas() {
            out.note("run `dfsctl wait replicated` to wait until all replicas are created");
        }
        if let Some(preview) = &preview.erasure {
            preview.note_conversion(out);
        }
        if self
            .classes
            .is_some_and(|classes| classes.final_class().is_some())
        {
            out.note(WAIT_PLACED_NOTE);
        }
        Ok(())
    }
}

/// Describes the replication factor and the write quorum in one line.
pub(crate) fn describe_replication(replication: u32, write_quorum: u32) -> String {
    let replicas = pluralize(replication.into(), "replica");
    format!(
        "each chunk has {replicas}; a write is acknowledged when {} durable",
        match write_quorum {
            1 => "1 is".to_owned(),
            quorum => format!("{quorum} are"),
        }
    )
}
