//! Snapshots of subvolumes, and the changes between them.

use std::time::Duration;

use dfs_client::Error;
use dfs_proto::v1;
use dfs_types::{Attr, ErrorCode, FileKind, InodeId, SnapshotId, SubvolumeId, name};
use serde::Serialize;

use crate::{
    connection::Connection,
    error::CliError,
    format::format_utc,
    json::{NameField, serialize_kind},
    path::components,
    subvolume::SubvolumeView,
};

/// A snapshot, as `dfsctl snapshot list --json` prints it.
#[derive(Clone, Debug, Serialize)]
pub struct SnapshotView {
    /// Name below `.snapshot`.
    pub name: String,
    /// Id of the snapshot. A later snapshot has a greater one.
    pub id: u32,
    /// The root directory of the snapshot.
    #[serde(skip)]
    pub root: InodeId,
    /// When the snapshot was taken, in nanoseconds since the Unix epoch.
    pub created_ns: i64,
    /// `hourly`, `daily` or `weekly` if a schedule took the snapshot.
    pub period: Option<&'static str>,
    /// The fields `bytes` and `inodes`.
    #[serde(flatten)]
    pub usage: v1::Usage,
    /// Bytes that deleting only this snapshot would free; needs [`SnapshotSizes::Exclusive`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub exclusive_bytes: Option<u64>,
}

impl From<v1::SnapshotInfo> for SnapshotView {
    fn from(info: v1::SnapshotInfo) -> Self {
        Self {
            period: match info.period() {
                v1::SnapshotPeriod::Unspecified => None,
                v1::SnapshotPeriod::Hourly => Some("hourly"),
                v1::SnapshotPeriod::Daily => Some("daily"),
                v1::SnapshotPeriod::Weekly => Some("weekly"),
            },
            name: info.name,
            id: info.id,
            root: InodeId(info.root),
            created_ns: info.created_ns,
            usage: info.usage.unwrap_or_default(),
            exclusive_bytes: info.exclusive_bytes,
        }
    }
}

/// Which sizes of snapshots the leader reports.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SnapshotSizes {
    /// Only the usage, which is stored.
    Total,
    /// Also the exclusive size, for which the leader scans all changes between the snapshots.
    Exclusive,
}

/// Validates the name of a snapshot.
///
/// # Errors
/// `text` is not a file name.
pub fn parse_name(text: &str) -> Result<String, &'static str> {
    match name::check(text.as_bytes()) {
        Ok(()) => Ok(text.to_owned()),
        Err(_) => Err("expected a file name, without slashes"),
    }
}

/// Lists the snapshots of `subvolume`, oldest first.
///
/// # Errors
/// The subvolume has been removed, or the deadline expired.
pub async fn list(
    dfs: &Connection,
    subvolume: &SubvolumeView,
    sizes: SnapshotSizes,
) -> Result<Vec<SnapshotView>, CliError> {
    let snapshots = dfs
        .admin()
        .list_snapshots(list_request(subvolume, sizes))
        .await?;
    Ok(snapshots.into_iter().map(Into::into).collect())
}

/// Returns the snapshot `name` of `subvolume`.
///
/// # Errors
/// There is no such snapshot, or the deadline expired.
pub async fn find(
    dfs: &Connection,
    subvolume: &SubvolumeView,
    name: &str,
    sizes: SnapshotSizes,
) -> Result<SnapshotView, CliError> {
    let request = v1::ListSnapshotsRequest {
        name: name.to_owned(),
        ..list_request(subvolume, sizes)
    };
    let found = dfs.admin().list_snapshots(request).await?.pop();
    found.map(Into::into).ok_or_else(|| {
        let path = &subvolume.path;
        CliError::not_found(format!("{path} has no snapshot named {name:?}"))
            .hint(format!("see `dfsctl snapshot list {path}`"))
    })
}

fn list_request(subvolume: &SubvolumeView, sizes: SnapshotSizes) -> v1::ListSnapshotsRequest {
    v1::ListSnapshotsRequest {
        subvolume: subvolume.id,
        with_exclusive_bytes: sizes == SnapshotSizes::Exclusive,
        ..Default::default()
    }
}

/// Takes a snapshot of `subvolume`. The default name is the cluster time.
///
/// # Errors
/// The name is in use, or the deadline expired.
pub async fn create(
    dfs: &Connection,
    subvolume: &SubvolumeView,
    name: Option<&str>,
) -> Result<SnapshotView, CliError> {
    let id = SubvolumeId(subvolume.id);
    match name {
        Some(name) => Ok(dfs.admin().create_snapshot(id, name).await?.into()),
        None => create_with_time(dfs, id, "").await,
    }
}

/// Takes a snapshot named `prefix` followed by the cluster time, and by a counter if that name is
/// taken.
pub(crate) async fn create_with_time(
    dfs: &Connection,
    subvolume: SubvolumeId,
    prefix: &str,
) -> Result<SnapshotView, CliError> {
    let now_ns = dfs.before_now(Duration::ZERO).await?;
    let time = format_utc(now_ns).replace(' ', "T").replace(':', "");
    let mut name = format!("{prefix}{time}");
    let mut counter = 1;
    loop {
        match dfs.admin().create_snapshot(subvolume, &name).await {
            Err(error) if error.code() == ErrorCode::AlreadyExists => {
                counter += 1;
                name = format!("{prefix}{time}-{counter}");
            }
            created => return Ok(created?.into()),
        }
    }
}

/// How a path differs from a snapshot.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum DifferenceKind {
    /// The name is new.
    Added,
    /// The name no longer exists.
    Removed,
    /// The content or the attributes of the inode have changed.
    Modified,
}

/// A change since a snapshot, as `dfsctl snapshot diff --json` prints it.
#[derive(Clone, Debug, Serialize)]
pub struct DifferenceView {
    /// What has happened to the path.
    pub change: DifferenceKind,
    /// Absolute path in the live tree.
    #[serde(flatten)]
    pub path: NameField,
    /// Type of the inode.
    #[serde(serialize_with = "serialize_kind")]
    pub kind: FileKind,
    /// Inode number in the live tree.
    pub ino: u64,
    /// Size in bytes.
    pub size: u64,
}

impl DifferenceView {
    fn new(subvolume: &SubvolumeView, wire: v1::SnapshotChange) -> Result<Self, Error> {
        let change = match wire.kind() {
            v1::ChangeKind::Added => DifferenceKind::Added,
            v1::ChangeKind::Removed => DifferenceKind::Removed,
            v1::ChangeKind::Modified => DifferenceKind::Modified,
            v1::ChangeKind::Unspecified => return Err(Error::MissingField { field: "kind" }),
        };
        let names = [
            components(subvolume.path.as_bytes()),
            components(&wire.path),
        ];
        let attr = Attr::try_from(wire.attr.ok_or(Error::MissingField { field: "attr" })?)?;
        let original = attr.ino.snapshot_parts().map(|(_, ino)| ino);
        Ok(Self {
            change,
            path: NameField::path(&names.concat().join(&b'/')),
            kind: attr.kind,
            ino: original.unwrap_or(attr.ino).0,
            size: attr.size,
        })
    }
}

/// Streams the changes from the snapshot `from` to the later snapshot `to`, or else to the live
/// tree. `on_changes` receives them in batches, in no particular order.
///
/// # Errors
/// A snapshot has been deleted, the leader failed during the stream, or `on_changes` failed.
pub async fn diff<E: From<Error>>(
    dfs: &Connection,
    subvolume: &SubvolumeView,
    from: &SnapshotView,
    to: Option<&SnapshotView>,
    mut on_changes: impl FnMut(Vec<DifferenceView>) -> Result<(), E>,
) -> Result<(), E> {
    let convert = |changes: Vec<v1::SnapshotChange>| {
        let views = changes
            .into_iter()
            .map(|change| DifferenceView::new(subvolume, change));
        on_changes(views.collect::<Result<_, _>>()?)
    };
    let to = to.map(|to| SnapshotId(to.id));
    dfs.admin()
        .diff_snapshots(SnapshotId(from.id), to, convert)
        .await
}
