//! A change of the policy of one directory: its requests, and its effect on existing files.
//!
//! A leader of release 0.2.0 refuses `PreviewPolicy` and the fields for storage classes and expiry.
//! The request and the fields are therefore sent only if such a setting changes or is in effect. No
//! such setting is in effect under that leader, so the other settings can still be changed there.

use std::{fmt, time::Duration};

use dfs_admin_views::{
    connection::Connection,
    erasure::ErasureSettings,
    error::CliError,
    format::{escape, pluralize},
    path::from_root,
    status::ClusterStatus,
    subvolume::{self, SubvolumeView},
    trash,
};
use dfs_proto::v1::{PreviewPolicyRequest, SetPolicyRequest, SettingUpdate, TrashRetentionRequest};
use dfs_types::{
    InodeId,
    class::ClassPolicy,
    erasure::{ErasureMode, ErasurePolicy},
    subvolume::{Expiry, SubvolumePolicy},
};
use serde::Serialize;

use crate::{
    cmd::subvolumes::{
        erasure_policy::{ErasurePreview, ErasureRequest, ErasureStatus},
        lifecycle::LifecyclePreview,
    },
    output::Output,
};

/// New own settings for a directory, which need not be a subvolume yet. Displays as its path.
pub(super) struct PolicyEdit {
    /// Without a leading slash.
    path: Vec<u8>,
    dir: InodeId,
    subvolume: Option<SubvolumeView>,
    inherited: InheritedSettings,
    before: SubvolumePolicy,
    after: SubvolumePolicy,
    /// Whether the change ends a suspension of expiry.
    resumes_expiry: bool,
}

/// The document of `policy set --dry-run`. A preview is absent if its settings are not involved.
#[derive(Serialize)]
struct DryRunView {
    #[serde(flatten)]
    erasure: Option<ErasurePreview>,
    #[serde(flatten)]
    lifecycle: Option<LifecyclePreview>,
    /// The replicas and trash entries that would be deleted, in words.
    deletes: Vec<String>,
}

impl PolicyEdit {
    /// Looks up the directory at `path`. `edit` derives its new policy from the current one.
    pub(super) async fn new(
        dfs: &Connection,
        path: &[u8],
        edit: impl FnOnce(SubvolumePolicy) -> SubvolumePolicy,
    ) -> Result<Self, CliError> {
        let (dir, subvolume) = subvolume::look_up(dfs, path).await?;
        let before = subvolume.as_ref().map(|s| s.policy).unwrap_or_default();
        Ok(Self {
            path: path.to_vec(),
            dir,
            subvolume,
            inherited: InheritedSettings::fetch(dfs, dir).await?,
            before,
            after: edit(before),
            resumes_expiry: false,
        })
    }

    /// Makes the change resume the expiry of files, if the user has `given` an expiry setting and
    /// expiry is suspended in the directory or in one of the `subvolumes` below it. Suspended
    /// expiry waits for such a confirmation by an administrator.
    ///
    /// If `given` equals the time that is already in effect, it is only a confirmation and is not
    /// stored. If that time became the directory's own setting, the directory would stop following
    /// the enclosing subvolume, and a tenant could no longer change its S3 lifecycle rule.
    pub(super) fn confirming_expiry(
        mut self,
        given: Option<Expiry>,
        subvolumes: &[SubvolumeView],
    ) -> Self {
        let mut prefix = [b"/", &self.path[..]].concat();
        if !self.path.is_empty() {
            prefix.push(b'/');
        }
        let own = self.subvolume.as_ref();
        let is_suspended = subvolumes
            .iter()
            .filter(|info| info.path.as_bytes().starts_with(&prefix))
            .chain(own)
            .any(|info| info.expiry_suspended);
        if let Some(given) = given
            && is_suspended
        {
            self.resumes_expiry = true;
            let in_effect = own.and_then(|info| info.effective_expiry?.after_s());
            if in_effect.is_some() && given.after_s() == in_effect {
                self.after.expiry = self.before.expiry;
            }
        }
        self
    }

    /// Returns the storage classes that are in effect after the change.
    pub(super) fn effective_classes(&self) -> ClassPolicy {
        self.after.classes.inheriting(self.inherited.classes)
    }

    /// Returns the effect on the stripes, if the change concerns erasure coding.
    pub(super) async fn preview_erasure_change(
        &self,
        dfs: &Connection,
    ) -> Result<Option<ErasurePreview>, CliError> {
        if self.after.erasure == self.before.erasure {
            return Ok(None);
        }
        Ok(Some(self.preview_erasure(dfs).await?))
    }

    /// Has the leader check the erasure coding settings, and returns their effect.
    pub(super) async fn preview_erasure(
        &self,
        dfs: &Connection,
    ) -> Result<ErasurePreview, CliError> {
        let inherited = &self.inherited;
        let policy = self.after.erasure;
        let replicas = self.after.replicas.unwrap_or(inherited.replicas);
        let after = (inherited.erasure.overridden_by(policy), replicas);
        if let Some(info) = &self.subvolume {
            let subvolume = info.id;
            let before = (info.effective_erasure, info.effective_replicas);
            return ErasureRequest { subvolume, policy }
                .preview(dfs, before, after)
                .await;
        }
        // The directory is not a subvolume yet. So the leader checks the scheme as if it were for
        // the whole cluster, and the space is computed from the sizes of the files. Turning erasure
        // coding off needs no check until the subvolume exists.
        let cluster = ErasureStatus::fetch(dfs, 0).await?.settings;
        let checked = ErasureRequest {
            subvolume: 0,
            policy: ErasurePolicy {
                mode: Some(after.0.mode.scheme().map_or(cluster.mode, ErasureMode::On)),
                after_s: None,
            },
        };
        let before = (inherited.erasure, inherited.replicas);
        let preview = checked.preview(dfs, before, after).await?;
        preview
            .measure(dfs, &self.path, (before.0.mode, before.1))
            .await
    }

    /// Returns the request that counts both the data that would move and the files that would
    /// expire; `None` if no class or expiry setting will apply, and the change does not put the
    /// expiry of nested subvolumes back into effect.
    fn preview_request(&self) -> Option<PreviewPolicyRequest> {
        let expiry = self.after.expiry.or(self.inherited.expiry);
        let count_moves = self.effective_classes().final_class().is_some();
        // `Expiry::Never` also overrides the S3 lifecycle rules of nested subvolumes. Removing it
        // puts those rules into effect again.
        let ends_exemption =
            self.before.expiry == Some(Expiry::Never) && expiry != Some(Expiry::Never);
        // Nested subvolumes resume too, even if expiry is turned off for this one.
        let count_expired =
            ends_exemption || self.resumes_expiry || expiry.and_then(Expiry::after_s).is_some();
        (count_moves || count_expired || expiry.is_some()).then(|| PreviewPolicyRequest {
            ino: self.dir.0,
            policy: Some(self.after.into()),
            count_moves,
            count_expired,
        })
    }

    /// Has the leader check that the storage classes can satisfy the policy. If the expiry changes
    /// or resumes, also lists the files that would expire now.
    pub(super) async fn check_lifecycle(
        &self,
        out: Output,
        dfs: &Connection,
    ) -> Result<Option<LifecyclePreview>, CliError> {
        let Some(mut request) = self.preview_request() else {
            return Ok(None);
        };
        request.count_moves = false;
        request.count_expired &= self.resumes_expiry || self.after.expiry != self.before.expiry;
        let preview = LifecyclePreview::fetch(out, dfs, request).await?;
        preview.note_expiring(out);
        Ok(Some(preview))
    }

    /// Describes the replicas and trash entries that the change deletes. `info` is the subvolume,
    /// if the directory is one by now.
    async fn losses(
        &self,
        dfs: &Connection,
        info: Option<&SubvolumeView>,
    ) -> Result<Vec<String>, CliError> {
        let mut losses = Vec::new();
        let [now, then] = [self.before, self.after]
            .map(|policy| policy.replicas.unwrap_or(self.inherited.replicas));
        if now > then && info.is_none_or(|info| info.usage.bytes > 0 || info.snapshots > 0) {
            let replicas = pluralize((now - then).into(), "replica");
            losses.push(format!("{replicas} of each chunk in {self}"));
        }
        if self.after.trash_retention_ns != self.before.trash_retention_ns {
            let retention = match self.after.trash_retention_ns {
                Some(ns) => Duration::from_nanos(ns.unsigned_abs()),
                None => self.inherited.trash_retention,
            };
            let expiring = trash::count_expiring(dfs, &from_root(&self.path), retention).await?;
            if !expiring.is_empty() {
                losses.push(format!("{expiring} in the trash"));
            }
        }
        Ok(losses)
    }

    /// Asks for confirmation if the change deletes replicas or trash entries of the subvolume
    /// `info`.
    pub(super) async fn confirm_losses(
        &self,
        out: Output,
        dfs: &Connection,
        info: &SubvolumeView,
    ) -> Result<(), CliError> {
        let losses = self.losses(dfs, Some(info)).await?;
        if losses.is_empty() {
            return Ok(());
        }
        out.confirm(&losses.join(" and ")).await
    }

    /// Asks for confirmation if cold data would tolerate fewer failures, or files would expire now.
    pub(super) async fn confirm_previews(
        &self,
        out: Output,
        erasure: Option<&ErasurePreview>,
        lifecycle: Option<&LifecyclePreview>,
    ) -> Result<(), CliError> {
        let subject = self.to_string();
        if let Some(preview) = erasure {
            preview.confirm(out, &subject).await?;
        }
        if let Some(preview) = lifecycle {
            preview.confirm(out, &subject).await?;
        }
        Ok(())
    }

    /// Prints the whole effect of the change, including that of `erasure`.
    pub(super) async fn print_dry_run(
        &self,
        out: Output,
        dfs: &Connection,
        erasure: Option<ErasurePreview>,
    ) -> Result<(), CliError> {
        let lifecycle = match self.preview_request() {
            Some(request) => Some(LifecyclePreview::fetch(out, dfs, request).await?),
            None => None,
        };
        let deletes = self.losses(dfs, self.subvolume.as_ref()).await?;
        let mut details = Vec::new();
        details.extend(erasure.iter().flat_map(ErasurePreview::details));
        details.extend(lifecycle.iter().flat_map(LifecyclePreview::details));
        details.extend(deletes.iter().map(|loss| ("deletes", loss.clone())));
        let view = DryRunView {
            erasure,
            lifecycle,
            deletes,
        };
        out.print_dry_run(&view, &details)
    }

    /// Applies the change to the directory, which is now the subvolume with the id `subvolume`.
    pub(super) async fn apply(
        &self,
        dfs: &Connection,
        subvolume: u32,
    ) -> Result<SubvolumeView, CliError> {
        let policy = self.after.erasure;
        if policy != self.before.erasure {
            ErasureRequest { subvolume, policy }.apply(dfs).await?;
        }
        let request = SetPolicyRequest {
            resumes_expiry: self.resumes_expiry,
            ..update_request(subvolume, self.before, self.after)
        };
        Ok(dfs.admin().set_policy(request).await?.into())
    }
}

impl fmt::Display for PolicyEdit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "/{}", escape(&self.path))
    }
}

/// Returns a request with only the settings that differ between `before` and `after`, so that it
/// does not undo a concurrent change of another setting.
fn update_request(
    subvolume: u32,
    before: SubvolumePolicy,
    after: SubvolumePolicy,
) -> SetPolicyRequest {
    let replicas = after.replicas.map(u64::from);
    let retention_ns = after.trash_retention_ns.map(i64::unsigned_abs);
    let expiry_s = after
        .expiry
        .map(|expiry| u64::from(expiry.after_s().unwrap_or(0)));
    let update = |value| SettingUpdate { value };
    SetPolicyRequest {
        subvolume,
        replicas: (after.replicas != before.replicas).then(|| update(replicas)),
        write_once: (after.write_once != before.write_once).then_some(after.write_once),
        trash_retention_ns: (after.trash_retention_ns != before.trash_retention_ns)
            .then(|| update(retention_ns)),
        classes: (after.classes != before.classes).then(|| after.classes.into()),
        expire_after_s: (after.expiry != before.expiry).then(|| update(expiry_s)),
        resumes_expiry: false,
    }
}

/// What applies to a directory without a policy of its own.
struct InheritedSettings {
    replicas: u32,
    erasure: ErasureSettings,
    trash_retention: Duration,
    classes: ClassPolicy,
    expiry: Option<Expiry>,
}

impl InheritedSettings {
    async fn fetch(dfs: &Connection, dir: InodeId) -> Result<Self, CliError> {
        if let Some(enclosing) = subvolume::enclosing(dfs, dir).await? {
            return Ok(Self {
                replicas: enclosing.effective_replicas,
                erasure: enclosing.effective_erasure,
                trash_retention: enclosing.effective_trash_retention,
                classes: enclosing.effective_classes,
                expiry: enclosing.effective_expiry,
            });
        }
        let trash = dfs.admin().send(TrashRetentionRequest::default()).await?;
        let status = ClusterStatus::fetch(dfs).await?;
        Ok(Self {
            replicas: status.settings.replication,
            erasure: ErasureStatus::fetch(dfs, 0).await?.settings,
            trash_retention: Duration::from_millis(trash.retention_ms),
            classes: status.storage_classes.policy,
            expiry: None,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU32;

    use dfs_proto::v1::SubvolumeInfo;

    use super::*;

    #[test]
    fn confirming_the_time_of_a_rule_leaves_it_a_rule() {
        let before = SubvolumePolicy {
            expiry: NonZeroU32::new(60).map(Expiry::Rule),
            ..SubvolumePolicy::default()
        };
        let confirm = |after_s| {
            let info = SubvolumeView::from(SubvolumeInfo {
                combined_policy: Some(before.into()),
                expiry_suspended: true,
                ..SubvolumeInfo::default()
            });
            let expiry = NonZeroU32::new(after_s).map(Expiry::After);
            let edit = PolicyEdit {
                path: b"bucket".to_vec(),
                dir: InodeId(2),
                inherited: InheritedSettings {
                    replicas: 3,
                    erasure: info.effective_erasure,
                    trash_retention: Duration::ZERO,
                    classes: ClassPolicy::default(),
                    expiry: None,
                },
                subvolume: Some(info),
                before,
                after: SubvolumePolicy { expiry, ..before },
                resumes_expiry: false,
            };
            let edit = edit.confirming_expiry(expiry, &[]);
            assert!(edit.resumes_expiry);
            assert!(edit.preview_request().unwrap().count_expired);
            update_request(7, edit.before, edit.after).expire_after_s
        };
        assert_eq!(confirm(60), None);
        assert_eq!(confirm(90), Some(SettingUpdate { value: Some(90) }));
    }

    #[test]
    fn suspension_below_the_directory_is_resumed() {
        let suspended = [SubvolumeView::from(SubvolumeInfo {
            path: b"/site/data".to_vec().into(),
            expiry_suspended: true,
            ..SubvolumeInfo::default()
        })];
        let resumes = |path: &str| {
            let edit = PolicyEdit {
                path: path.as_bytes().to_vec(),
                dir: InodeId(2),
                inherited: InheritedSettings {
                    replicas: 3,
                    erasure: suspended[0].effective_erasure,
                    trash_retention: Duration::ZERO,
                    classes: ClassPolicy::default(),
                    expiry: None,
                },
                subvolume: None,
                before: SubvolumePolicy::default(),
                after: SubvolumePolicy::default(),
                resumes_expiry: false,
            };
            let given = NonZeroU32::new(60).map(Expiry::After);
            edit.confirming_expiry(given, &suspended).resumes_expiry
        };
        assert_eq!(["", "site", "sit"].map(resumes), [true, true, false]);
    }

    #[test]
    fn request_has_only_the_settings_that_change() {
        let old = SubvolumePolicy {
            replicas: Some(2),
            ..SubvolumePolicy::default()
        };
        let cleared = SetPolicyRequest {
            subvolume: 7,
            replicas: Some(SettingUpdate { value: None }),
            ..SetPolicyRequest::default()
        };
        assert_eq!(update_request(7, old, SubvolumePolicy::default()), cleared);
        let off = SubvolumePolicy {
            expiry: Some(Expiry::Never),
            ..old
        };
        let expiry = |before, after| update_request(7, before, after).expire_after_s;
        assert_eq!(expiry(old, off), Some(SettingUpdate { value: Some(0) }));
        assert_eq!(expiry(off, old), Some(SettingUpdate { value: None }));
        assert_eq!(expiry(off, off), None);
    }
}
