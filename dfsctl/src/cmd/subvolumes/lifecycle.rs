//! The effect of storage classes and expiry on existing files, which `policy` shows.

use std::time::Duration;

use dfs_admin_views::{
    class::describe_policy,
    connection::Connection,
    error::CliError,
    format::{bytes, format_seconds, pluralize},
    json::NameField,
    status::ClusterStatus,
    subvolume::policy_of,
};
use dfs_proto::v1;
use dfs_types::{
    class::ClassPolicy,
    erasure::ErasureMode,
    subvolume::{Expiry, SubvolumePolicy},
    units::HumanDuration,
};
use serde::Serialize;

use super::erasure_policy::stored_size;
use crate::output::Output;

/// The note that is printed after a change of the storage classes.
pub(super) const WAIT_PLACED_NOTE: &str =
    "run `dfsctl wait placed` to wait until existing data is on its class";

/// Refuses a `--cold-after` in `given` that has no effect with the `effective` settings of
/// `subject`.
pub(super) fn check_cold_after(
    given: ClassPolicy,
    effective: ClassPolicy,
    subject: &str,
) -> Result<(), CliError> {
    if given.cold_after_s.is_none() || effective.cold_class.is_some() {
        return Ok(());
    }
    let message = format!("cannot use --cold-after: {subject} has no cold class");
    Err(CliError::usage(message).hint("add --cold-class"))
}

/// Says what happens to files that have not changed for `after_s` seconds.
pub(super) fn describe_expiry(after_s: u32, trash_retention: Duration) -> String {
    let when = format!("{} after their last change", format_seconds(after_s));
    match trash_retention {
        Duration::ZERO => {
            format!("files are deleted permanently {when}, because the trash retention is 0")
        }
        kept => format!(
            "files go to the trash {when}, and stay there for {}",
            HumanDuration(kept)
        ),
    }
}

/// The settings that would be in effect after a change, and what they would do now.
#[derive(Serialize)]
pub(crate) struct LifecyclePreview {
    #[serde(flatten)]
    classes: ClassPolicy,
    /// `None` if files do not expire.
    expire_after_s: Option<u32>,
    #[serde(skip)]
    trash_retention: Duration,
    /// The data that would move to each storage class. This field and `expiring` are `None` if the
    /// request did not ask the leader to count them.
    moving: Option<Vec<IncomingData>>,
    expiring: Option<ExpiringFiles>,
}

/// File content that would move to a class.
#[derive(Serialize)]
struct IncomingData {
    class: String,
    bytes: u64,
    /// The raw space that it would take there. Nested subvolumes may have another replication
    /// factor, so this is an estimate.
    stored_bytes: u64,
    /// The raw space that is free on the class.
    free_bytes: u64,
}

/// The files that have already reached the age at which they expire.
#[derive(Serialize)]
struct ExpiringFiles {
    files: u64,
    bytes: u64,
    /// How many of them the trash would not keep.
    deleted_permanently: u64,
    /// The first few of them.
    examples: Vec<NameField>,
}

impl LifecyclePreview {
    /// Has the leader check the policy in `request`, and count what `request` asks for.
    ///
    /// # Errors
    /// The storage nodes cannot satisfy the policy, or the deadline expired.
    pub(crate) async fn fetch(
        out: Output,
        dfs: &Connection,
        request: v1::PreviewPolicyRequest,
    ) -> Result<Self, CliError> {
        let spinner = out.spinner();
        spinner.set_message("examining the existing files");
        let wire = dfs.admin().preview_policy(request.clone()).await?;
        let effective = policy_of(wire.effective.clone());
        let mut moving = None;
        if request.count_moves {
            let status = ClusterStatus::fetch(dfs).await?;
            let describe = |(class, size): (&String, &u64)| {
                IncomingData::new(class, *size, effective, &status)
            };
            moving = Some(wire.moving.iter().map(describe).collect());
        }
        let retention_ns = effective.trash_retention_ns.unwrap_or_default();
        Ok(Self {
            classes: effective.classes,
            expire_after_s: effective.expiry.and_then(Expiry::after_s),
            trash_retention: Duration::from_nanos(retention_ns.unsigned_abs()),
            moving,
            expiring: request.count_expired.then(|| ExpiringFiles::new(&wire)),
        })
    }

    pub(crate) fn details(&self) -> Vec<(&'static str, String)> {
        let mut details = Vec::new();
        details.extend(describe_policy(self.classes).map(|text| ("class", text)));
        if self.moving.as_ref().is_some_and(Vec::is_empty) {
            details.push(("moves", "nothing now".to_owned()));
        }
        let moving = self.moving.iter().flatten();
        details.extend(moving.map(|data| ("moves", data.describe())));
        if let Some(after_s) = self.expire_after_s {
            details.push(("expiry", describe_expiry(after_s, self.trash_retention)));
        }
        if let Some(expiring) = &self.expiring {
            details.push(("now", expiring.describe()));
            details.extend(expiring.examples.iter().map(|path| ("", path.to_string())));
        }
        details
    }

    fn due_files(&self) -> Option<&ExpiringFiles> {
        self.expiring.as_ref().filter(|due| due.files > 0)
    }

    /// Lists some of the files that would expire now, if there are any.
    pub(super) fn note_expiring(&self, out: Output) {
        if let Some(due) = self.due_files() {
            out.note(format!("{}, including:", due.describe()));
            for path in &due.examples {
                out.note(format!("  {path}"));
            }
        }
    }

    /// Asks for confirmation if files in `subject` would expire now.
    pub(crate) async fn confirm(&self, out: Output, subject: &str) -> Result<(), CliError> {
        let Some(due) = self.due_files() else {
            return Ok(());
        };
        let question = format!("expire {} in {subject}?", pluralize(due.files, "file"));
        let consequence = format!("in {subject}, {}", due.describe());
        out.ask(&question, &consequence).await
    }
}

impl IncomingData {
    fn new(class: &str, size: u64, policy: SubvolumePolicy, status: &ClusterStatus) -> Self {
        let last = policy.classes.final_class();
        let has_stripes = last.is_some_and(|last| last.as_str() == class);
        let mode = policy.erasure.mode.filter(|_| has_stripes);
        let replicas = policy.replicas.unwrap_or(status.settings.replication);
        let mut classes = status.storage_classes.classes.iter();
        let target = classes.find(|target| target.name == class);
        Self {
            class: class.to_owned(),
            bytes: size,
            stored_bytes: stored_size(size, mode.unwrap_or(ErasureMode::Off), replicas),
            free_bytes: target.map_or(0, |c| c.capacity_bytes.saturating_sub(c.used_bytes)),
        }
    }

    fn describe(&self) -> String {
        let text = format!(
            "{} to {}, where it takes about {}",
            bytes(self.bytes),
            self.class,
            bytes(self.stored_bytes)
        );
        let free = bytes(self.free_bytes);
        if self.stored_bytes > self.free_bytes {
            format!("{text}, but ONLY {free} is free; the rest stays on other classes")
        } else {
            format!("{text} of the {free} that is free")
        }
    }
}

impl ExpiringFiles {
    fn new(wire: &v1::PreviewPolicyResponse) -> Self {
        let usage = wire.expiring.unwrap_or_default();
        let paths = wire.expiring_paths.iter();
        Self {
            files: usage.inodes,
            bytes: usage.bytes,
            deleted_permanently: wire.expiring_for_good,
            examples: paths.map(|path| NameField::path(path)).collect(),
        }
    }

    fn describe(&self) -> String {
        let files = format!("{} ({})", pluralize(self.files, "file"), bytes(self.bytes));
        match self.deleted_permanently {
            _ if self.files == 0 => "no file is that old".to_owned(),
            0 => format!("{files} would go to the trash"),
            lost if lost == self.files => {
                format!("{files} would be deleted permanently (the trash retention is 0)")
            }
            lost => format!(
                "{files} would expire, and {lost} of them would be deleted permanently (their trash \
                 retention is 0)"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn preview_warns_of_a_full_class_and_of_a_disabled_trash() {
        let incoming = IncomingData {
            class: "hdd".to_owned(),
            bytes: 1 << 20,
            stored_bytes: 3 << 20,
            free_bytes: 2 << 20,
        };
        let preview = LifecyclePreview {
            classes: ClassPolicy::default(),
            expire_after_s: Some(86_400),
            trash_retention: Duration::ZERO,
            moving: Some(vec![incoming]),
            expiring: Some(ExpiringFiles {
                files: 1,
                bytes: 1024,
                deleted_permanently: 1,
                examples: vec![NameField::path(b"/tmp/a")],
            }),
        };
        let texts: Vec<String> = preview.details().into_iter().map(|row| row.1).collect();
        assert_eq!(
            texts,
            [
                "1.0 MiB to hdd, where it takes about 3.0 MiB, but ONLY 2.0 MiB is free; the rest \
                 stays on other classes",
                "files are deleted permanently 1d after their last change, because the trash \
                 retention is 0",
                "1 file (1.0 KiB) would be deleted permanently (the trash retention is 0)",
                "/tmp/a",
            ]
        );
    }

    #[test]
    fn cold_after_needs_a_cold_class() {
        let given = ClassPolicy {
            cold_after_s: Some(60),
            ..ClassPolicy::default()
        };
        assert!(check_cold_after(given, given, "/a").is_err());
        let effective = ClassPolicy {
            cold_class: "hdd".parse().ok(),
            ..given
        };
        assert_eq!(check_cold_after(given, effective, "/a"), Ok(()));
    }
}
