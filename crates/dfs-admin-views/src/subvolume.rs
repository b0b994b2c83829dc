//! Subvolumes: directories with their own snapshots, quota and policy.

use std::time::Duration;

use dfs_proto::v1;
use dfs_types::{
    ErrorCode, FileKind, InodeId,
    class::ClassPolicy,
    subvolume::{Expiry, SubvolumePolicy},
    units::HumanDuration,
};
use serde::{Serialize, Serializer};
use serde_json::json;
use tokio::time::sleep;

use crate::{
    class,
    connection::Connection,
    erasure::ErasureSettings,
    error::{CliError, PathContext as _},
    files::stat_path,
    format::escape,
    json::NameField,
    mirror::MirrorView,
};

/// Interval between requests for the progress of a conversion.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The progress of turning a directory into a subvolume.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, strum::Display)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum ConversionState {
    /// The conversion is complete.
    Ready,
    /// The leader is converting the files.
    Converting,
    /// The conversion has stopped at a file that cannot be converted.
    Blocked,
}

/// A subvolume, as `dfsctl subvolume list --json` prints it.
#[derive(Clone, Debug, Serialize)]
pub struct SubvolumeView {
    /// Absolute path of the root directory.
    #[serde(flatten)]
    pub path: NameField,
    /// Id of the subvolume.
    pub id: u32,
    /// The root directory.
    #[serde(skip)]
    pub root: InodeId,
    /// Whether the conversion is complete.
    pub state: ConversionState,
    /// Why the conversion is blocked.
    pub blocked: Option<String>,
    /// The fields `bytes` and `inodes`.
    #[serde(flatten)]
    pub usage: v1::Usage,
    /// Number of snapshots.
    pub snapshots: u64,
    /// Limits on the usage.
    pub quota: v1::Quota,
    /// The estimated size of its metadata, including that of the trash.
    pub metadata_bytes: u64,
    /// The limit on `metadata_bytes`, which follows from the byte quota.
    pub metadata_limit_bytes: Option<u64>,
    /// Settings that override those of the enclosing subvolumes and of the cluster: `{replicas,
    /// write_once, trash_retention_ms, erasure, erasure_after_s, class, cold_class, cold_after_s,
    /// expire_after_s, expiry_is_s3_rule}`. A setting that is `null` is inherited. `expire_after_s`
    /// is 0 if expiry is turned off.
    #[serde(serialize_with = "serialize_policy")]
    pub policy: SubvolumePolicy,
    /// Whether its own policy or that of an enclosing subvolume makes files write-once.
    #[serde(skip)]
    pub effective_write_once: bool,
    /// The mirror that the subvolume receives, the mirror that it sends, and its backups.
    pub mirrors: Vec<MirrorView>,
    /// Number of periodic snapshots that are kept.
    pub schedule: v1::SnapshotSchedule,
    /// The replication factor in effect.
    #[serde(skip)]
    pub effective_replicas: u32,
    /// The trash retention in effect.
    #[serde(skip)]
    pub effective_trash_retention: Duration,
    /// The erasure coding settings in effect.
    #[serde(skip)]
    pub effective_erasure: ErasureSettings,
    /// The storage classes in effect.
    #[serde(skip)]
    pub effective_classes: ClassPolicy,
    /// The expiry in effect; `None` if neither it nor an enclosing subvolume sets one.
    #[serde(skip)]
    pub effective_expiry: Option<Expiry>,
    /// Whether the deletion of expired files waits for an administrator's confirmation, after the
    /// promotion of a mirror or a restore of the metadata.
    pub expiry_suspended: bool,
}

fn serialize_policy<S: Serializer>(policy: &SubvolumePolicy, out: S) -> Result<S::Ok, S::Error> {
    let expiry = policy.expiry.map(v1::Expiry::from);
    let fields = json!({
        "replicas": policy.replicas,
        "write_once": policy.write_once,
        "trash_retention_ms": policy.trash_retention_ns.map(|ns| ns / 1_000_000),
        "erasure": policy.erasure.mode.map(|mode| mode.to_string()),
        "erasure_after_s": policy.erasure.after_s,
        "class": policy.classes.class,
        "cold_class": policy.classes.cold_class,
        "cold_after_s": policy.classes.cold_after_s,
        "expire_after_s": expiry.map(|expiry| expiry.after_s),
        "expiry_is_s3_rule": expiry.is_some_and(|expiry| expiry.is_rule),
    });
    fields.serialize(out)
}

/// Converts the settings in a response of the leader, which has validated them.
#[must_use]
pub fn policy_of(wire: Option<v1::SubvolumePolicy>) -> SubvolumePolicy {
    wire.and_then(|wire| wire.try_into().ok())
        .unwrap_or_default()
}

impl From<v1::SubvolumeInfo> for SubvolumeView {
    fn from(info: v1::SubvolumeInfo) -> Self {
        let mirrors = MirrorView::all_of(&info);
        let combined = policy_of(info.combined_policy);
        let blocked = Some(info.conversion_blocked).filter(|reason| !reason.is_empty());
        let retention_ns = info.effective_trash_retention_ns.unsigned_abs();
        Self {
            path: NameField::path(&info.path),
            id: info.id,
            root: InodeId(info.root),
            state: match (info.converting, &blocked) {
                (false, _) => ConversionState::Ready,
                (true, None) => ConversionState::Converting,
                (true, Some(_)) => ConversionState::Blocked,
            },
            blocked,
            mirrors,
            usage: info.usage.unwrap_or_default(),
            snapshots: info.snapshots,
            quota: info.quota.unwrap_or_default(),
            metadata_bytes: info.metadata_bytes,
            metadata_limit_bytes: info.metadata_limit_bytes,
            policy: policy_of(info.policy),
            schedule: info.schedule.unwrap_or_default(),
            effective_write_once: combined.write_once,
            effective_replicas: info.effective_replicas,
            effective_erasure: info.effective_erasure.into(),
            effective_classes: class::policy_of(info.effective_classes),
            effective_expiry: combined.expiry,
            expiry_suspended: info.expiry_suspended,
            effective_trash_retention: Duration::from_nanos(retention_ns),
        }
    }
}

impl SubvolumeView {
    /// The mirror to the subvolume, if it is a target.
    #[must_use]
    pub fn mirror_target(&self) -> Option<&MirrorView> {
        self.mirrors
            .iter()
            .find(|mirror| mirror.destination.is_none())
    }

    /// Tells how to end the suspension of expiry; `None` if it is not suspended.
    #[must_use]
    pub fn expiry_confirmation(&self) -> Option<String> {
        let after_s = self.effective_expiry?.after_s()?;
        self.expiry_suspended.then(|| {
            format!(
                "run `dfsctl policy set {} --expire-after {}`, which shows the files that have expired, and asks before they are deleted",
                self.path,
                HumanDuration(Duration::from_secs(after_s.into()))
            )
        })
    }

    /// Whether `usage` is above one of the limits of the quota.
    pub fn is_over_quota(&self, usage: v1::Usage) -> bool {
        self.quota.bytes.is_some_and(|limit| usage.bytes > limit)
            || self.quota.inodes.is_some_and(|limit| usage.inodes > limit)
    }
}

/// Lists all subvolumes, sorted by path.
///
/// # Errors
/// The deadline expired.
pub async fn list(dfs: &Connection) -> Result<Vec<SubvolumeView>, CliError> {
    let mut subvolumes = dfs.admin().list_subvolumes().await?;
    subvolumes.sort_by(|a, b| a.path.cmp(&b.path));
    Ok(subvolumes.into_iter().map(Into::into).collect())
}

/// Returns the innermost subvolume that contains `ino`, if there is one.
///
/// # Errors
/// The deadline expired.
pub async fn containing(dfs: &Connection, ino: InodeId) -> Result<Option<SubvolumeView>, CliError> {
    Ok(dfs.admin().subvolume_of(ino).await?.map(Into::into))
}

/// Returns the subvolume from which the directory `dir` inherits its settings, if there is one.
///
/// # Errors
/// The directory does not exist, or the deadline expired.
pub async fn enclosing(dfs: &Connection, dir: InodeId) -> Result<Option<SubvolumeView>, CliError> {
    let names = dfs.client().names(&[dir]).await?;
    match names
        .into_iter()
        .find(|name| name.ino == dir && dir != InodeId::ROOT)
    {
        Some(name) => containing(dfs, name.parent).await,
        None => Ok(None),
    }
}

/// Returns the directory at `path`, and the subvolume whose root it is.
///
/// # Errors
/// There is no such directory.
pub async fn look_up(
    dfs: &Connection,
    path: &[u8],
) -> Result<(InodeId, Option<SubvolumeView>), CliError> {
    let attr = stat_path(dfs, path, "cannot find").await?;
    if attr.kind != FileKind::Directory {
        let message = format!("cannot use /{}: it is not a directory", escape(path));
        return Err(CliError::from_code(ErrorCode::NotDirectory, message));
    }
    let own = rooted_at(dfs, attr.ino).await;
    Ok((attr.ino, own.context("cannot find", path)?))
}

/// Returns the subvolume whose root is the directory `root`, and never an enclosing one.
///
/// # Errors
/// The deadline expired.
pub async fn rooted_at(
    dfs: &Connection,
    root: InodeId,
) -> Result<Option<SubvolumeView>, dfs_client::Error> {
    let info = dfs.admin().subvolume_of(root).await?;
    Ok(info.filter(|info| info.root == root.0).map(Into::into))
}

/// Returns the subvolume whose root is the directory at `path`.
///
/// # Errors
/// There is no such directory, or it is not the root of a subvolume.
pub async fn find(dfs: &Connection, path: &[u8]) -> Result<SubvolumeView, CliError> {
    let (_, info) = look_up(dfs, path).await?;
    info.ok_or_else(|| {
        CliError::not_found(format!(
            "/{} is not a subvolume, so it has no snapshots, quota or policy of its own",
            escape(path)
        ))
        .hint("`dfsctl subvolume list` shows the subvolumes")
    })
}

/// What [`find_or_create`] reports.
#[derive(Clone, Copy, Debug)]
pub enum ConversionProgress<'a> {
    /// An ordinary directory has become a subvolume.
    Started,
    /// The conversion is still running. The usage counts the files converted so far.
    Running(&'a SubvolumeView),
}

/// Like [`find`], but makes an ordinary directory a subvolume, and waits for the conversion.
///
/// # Errors
/// The conversion is blocked, or a subvolume directly above or below is being converted.
pub async fn find_or_create(
    dfs: &Connection,
    path: &[u8],
    on_progress: impl Fn(ConversionProgress<'_>),
) -> Result<SubvolumeView, CliError> {
    let (root, existing) = look_up(dfs, path).await?;
    convert(dfs, root, existing, on_progress).await
}

/// Like [`find_or_create`], for the directory `root`. `existing` is the result of [`rooted_at`].
///
/// # Errors
/// Same as [`find_or_create`].
pub async fn convert(
    dfs: &Connection,
    root: InodeId,
    existing: Option<SubvolumeView>,
    on_progress: impl Fn(ConversionProgress<'_>),
) -> Result<SubvolumeView, CliError> {
    let is_new = existing.is_none();
    let mut subvolume = match existing {
        Some(subvolume) if subvolume.state == ConversionState::Ready => subvolume,
        // Repeating the request retries a blocked conversion.
        _ => dfs.admin().create_subvolume(root).await?.into(),
    };
    if is_new {
        on_progress(ConversionProgress::Started);
    }
    while subvolume.state != ConversionState::Ready {
        let path = &subvolume.path;
        if let Some(reason) = &subvolume.blocked {
            return Err(CliError::from_code(ErrorCode::CrossDevice, reason).hint(format!(
                "remove the cause and run this command again, or cancel with `dfsctl subvolume remove {path}`"
            )));
        }
        on_progress(ConversionProgress::Running(&subvolume));
        sleep(POLL_INTERVAL).await;
        subvolume = containing(dfs, root).await?.ok_or_else(|| {
            CliError::not_found(format!(
                "subvolume {path} was removed during its conversion"
            ))
        })?;
    }
    Ok(subvolume)
}
