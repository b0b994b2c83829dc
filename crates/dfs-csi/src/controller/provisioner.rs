//! Creates and deletes volumes and snapshots in the cluster.
//!
//! A volume is a subvolume with a quota, a *record* (a small JSON file in the cluster), and two
//! *join tokens*, read-only and read-write, which node plugins exchange for the credentials of
//! their mounts. The secrets of the tokens are derived from the driver key that all plugins share.
//!
//! The provisioner keeps no state in memory. Every step is idempotent and depends only on the
//! records and the cluster, so repeating an interrupted call completes it.
//!
//! - **Creating a volume** writes its record as [`VolumeState::Creating`], builds the subvolume,
//!   and then marks the record as ready. Until then, only calls that create or delete the volume
//!   see it.
//! - **Deleting a volume** first renames its record to [`Layout::deleted_record`], which frees the
//!   name atomically. A snapshot cannot outlive its subvolume, so an empty subvolume and the
//!   renamed record remain until the last snapshot is deleted.
//! - **Replacing the tokens of a volume** revokes the old tokens, writes the hashes of the new
//!   tokens to the record, and then registers the new tokens with the cluster. The record thus
//!   names every valid token at all times. After an interruption it names revoked or unregistered
//!   tokens, which the periodic maintenance replaces again.
//!
//! The caller runs at most one mutating call per volume name and per snapshot name at a time.

use std::{
    collections::HashSet,
    hash::{BuildHasher as _, RandomState},
    num::NonZeroU64,
    path::Path,
    time::Duration,
};

use dfs_admin_client::{
    AdminClient,
    restore::{RestoreEntry, restore_snapshot},
};
use dfs_client::{Attr, Dfs, ErrorCode, FileKind, FileVersion, PutCondition, fs::DirBuilder};
use dfs_os::failpoint::{self, Failpoint};
use dfs_proto::{convert::security::credential_id, v1};
use dfs_types::{
    InodeId, SnapshotId, SubvolumeId,
    credential::{AccessScope, Role, SubtreePath},
};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tokio::sync::{Mutex, MutexGuard};

use super::request::{CapacityRange, PageRequest, VolumeSpec};
use crate::{
    capability::VolumeAccess,
    error::CsiError,
    key::DriverKey,
    layout::{Layout, NameKey, ObjectId},
    record::{
        self, SnapshotRecord, VolumeParameters, VolumeRecord, VolumeSource, VolumeState,
        VolumeTokens, optional,
    },
};

/// A volume's tokens are valid until they are replaced or the volume is deleted.
const TOKEN_TTL: Duration = Duration::from_secs(100 * 365 * 24 * 3600);
/// The mode of a volume's directory, which is open to all because pods may run as any user. Volumes
/// are isolated by their credentials, and by the mode of their parent directory.
const VOLUME_MODE: u32 = 0o777;
/// Keeps the users of other mounts away from the volumes and their records.
const LAYOUT_MODE: u32 = 0o700;
/// Number of records read, or directory entries removed, concurrently.
const REQUESTS_PARALLEL: usize = 32;
/// Number of locks among which the subvolumes are distributed.
const SUBVOLUME_LOCKS: usize = 256;
/// The default capacity per inode of the quota. It is a quarter of ext4's default, so that a volume
/// can be filled with files of 4 KiB.
const BYTES_PER_INODE_DEFAULT: NonZeroU64 = NonZeroU64::new(4096).expect("not zero");
/// The inode quota of the smallest volumes.
const INODES_MIN: u64 = 1024;
const ACCESS_LEVELS: [VolumeAccess; 2] = [VolumeAccess::ReadOnly, VolumeAccess::ReadWrite];

/// A volume that is ready.
pub(super) struct VolumeStatus {
    pub(super) record: VolumeRecord,
    pub(super) capacity_bytes: u64,
}

/// A snapshot that has been taken.
pub(super) struct SnapshotStatus {
    pub(super) record: SnapshotRecord,
    /// The minimum capacity of a volume that is created from the snapshot.
    pub(super) size_bytes: u64,
    /// In nanoseconds since the Unix epoch.
    pub(super) created_ns: i64,
}

/// One page of a listing.
pub(super) struct Page<T> {
    pub(super) entries: Vec<T>,
    /// Empty after the last page.
    pub(super) next_token: String,
}

/// Manages the volumes and snapshots below one root directory. Needs an admin credential.
pub(super) struct Provisioner {
    dfs: Dfs,
    admin: AdminClient,
    layout: Layout,
    key: DriverKey,
    /// These locks serialize taking a snapshot of a volume with removing the volume, so that no
    /// snapshot contains a partly removed tree. A hash of the volume id selects the lock. No task
    /// holds two of the locks.
    subvolume_locks: [Mutex<()>; SUBVOLUME_LOCKS],
    lock_hasher: RandomState,
}

impl Provisioner {
    pub(super) fn new(dfs: &Dfs, layout: &Layout, key: DriverKey) -> Self {
        Self {
            dfs: dfs.clone(),
            admin: AdminClient::new(dfs.client()),
            layout: layout.clone(),
            key,
            subvolume_locks: std::array::from_fn(|_| Mutex::new(())),
            lock_hasher: RandomState::new(),
        }
    }

    /// Creates the directories of the layout, unless they exist, and checks that only root can
    /// write to them.
    pub(super) async fn create_layout(&self) -> Result<(), CsiError> {
        let volumes = self.layout.volumes();
        if let Some(root) = Path::new(&volumes).parent() {
            self.dfs.create_dir_all(root).await?;
        }
        for path in [
            volumes,
            self.layout.records(),
            self.layout.deleted_records(),
            self.layout.snapshot_records(),
        ] {
            self.create_directory(&path, LAYOUT_MODE).await?;
            // Another user may have created the directory first, and could then plant records in
            // it. Acting on those records, the controller would revoke tokens and delete
            // directories of that user's choice, with the rights of an administrator.
            let attr = self.dfs.symlink_metadata(&path).await?.into_attr();
            if attr.kind != FileKind::Directory || attr.uid != 0 || attr.mode & 0o022 != 0 {
                let reason = "it is not a directory that only root can write to; check its content, \
                              and give it the owner 0 and the mode 0700";
                return Err(CsiError::Damaged {
                    path,
                    reason: reason.to_owned(),
                });
            }
        }
        Ok(())
    }

    /// Creates a volume, completes an interrupted creation, or returns the existing volume.
    pub(super) async fn create_volume(&self, spec: VolumeSpec) -> Result<VolumeStatus, CsiError> {
        let path = self.layout.record(&NameKey::of(&spec.name));
        let (mut record, version) = match record::read_versioned(&self.dfs, &path).await? {
            Some(existing) => existing,
            None => self.record_volume(&path, &spec).await?,
        };
        let capacity_bytes = match record.state {
            VolumeState::Creating => record.initial_bytes,
            VolumeState::Ready => capacity(&record, &self.subvolume(&record.id).await?),
        };
        if !spec.range.contains(capacity_bytes) {
            return Err(CsiError::NameConflict("capacity"));
        }
        if spec.parameters != record.parameters {
            return Err(CsiError::NameConflict("set of parameters"));
        }
        if spec.source != record.source {
            return Err(CsiError::NameConflict("content source"));
        }
        if record.state == VolumeState::Creating {
            if let Err(error) = self.build_volume(&mut record, version).await {
                if !error.is_transient() {
                    tracing::warn!(%error, "deleting the incomplete volume");
                    self.delete_volume(&record.id).await?;
                }
                return Err(error);
            }
            failpoint::hit(Failpoint::CsiVolumeReady);
            tracing::info!(id = %record.id, capacity_bytes, "created the volume");
        }
        self.release_source(&record).await?;
        Ok(VolumeStatus {
            record,
            capacity_bytes,
        })
    }

    async fn record_volume(
        &self,
        path: &str,
        spec: &VolumeSpec,
    ) -> Result<(VolumeRecord, FileVersion), CsiError> {
        let initial_bytes = match &spec.source {
            None => spec.range.for_empty_volume(),
            Some(VolumeSource::Snapshot(id)) => {
                let (record, snapshot) = self.required_snapshot(id).await?;
                let size_bytes = snapshot_status(record, &snapshot).size_bytes;
                spec.range.at_least(size_bytes)?
            }
            Some(VolumeSource::Volume(id)) => {
                let source = self.volume_record(&id.to_string()).await?;
                let subvolume = self.subvolume(id).await?;
                // An administrator may have set the quota below the usage.
                let used_bytes = subvolume.usage.unwrap_or_default().bytes;
                let size_bytes = capacity(&source, &subvolume).max(used_bytes);
                spec.range.at_least(size_bytes)?
            }
        };
        let id = ObjectId::generate(NameKey::of(&spec.name));
        let record = VolumeRecord {
            tokens: VolumeTokens::derive(&self.key, &id, 0),
            id,
            name: spec.name.clone(),
            state: VolumeState::Creating,
            initial_bytes,
            parameters: spec.parameters,
            source: spec.source.clone(),
        };
        self.create_layout().await?;
        let version = record::write(&self.dfs, path, &record, PutCondition::IfAbsent).await?;
        failpoint::hit(Failpoint::CsiVolumeRecorded);
        Ok((record, version))
    }

    /// Takes a volume from any intermediate state to [`VolumeState::Ready`].
    async fn build_volume(
        &self,
        record: &mut VolumeRecord,
        mut version: FileVersion,
    ) -> Result<(), CsiError> {
        let path = self.layout.volume(&record.id);
        self.create_directory(&path, VOLUME_MODE).await?;
        failpoint::hit(Failpoint::CsiDirectoryCreated);
        let root = self.dfs.symlink_metadata(&path).await?.into_attr();
        let subvolume = self.create_subvolume(root.ino).await?;
        // The inode limit is set only after the content has been copied, because the source may
        // have more inodes than the new volume's limit would allow.
        self.set_quota(subvolume.id, record.initial_bytes, None)
            .await?;
        let parameters = record.parameters;
        if parameters != VolumeParameters::default() {
            let policy = v1::SetPolicyRequest {
                subvolume: subvolume.id,
                replicas: Some(setting(parameters.replicas.map(u64::from))),
                write_once: Some(parameters.write_once),
                trash_retention_ns: Some(setting(parameters.trash_retention_ns)),
                ..v1::SetPolicyRequest::default()
            };
            self.admin.set_policy(policy).await?;
        }
        let snapshot = match &record.source {
            None => None,
            Some(VolumeSource::Snapshot(id)) => Some(self.required_snapshot(id).await?.1),
            Some(VolumeSource::Volume(id)) => {
                let name = clone_snapshot_name(&record.id);
                Some(self.take_snapshot(id, &name).await?)
            }
        };
        let mut inodes = inode_limit(parameters, record.initial_bytes);
        if let Some(snapshot) = snapshot {
            self.populate(&record.id, root, &snapshot).await?;
            inodes = inodes.max(snapshot.usage.unwrap_or_default().inodes);
        }
        self.set_quota(subvolume.id, record.initial_bytes, Some(inodes))
            .await?;
        // An interrupted creation may have derived the tokens from another driver key.
        if !record.matches_key(&self.key) {
            version = self.record_new_tokens(record, version).await?;
        }
        self.register_tokens(record).await?;
        failpoint::hit(Failpoint::CsiTokensCreated);
        record.state = VolumeState::Ready;
        let path = self.layout.record(record.id.key());
        record::write(&self.dfs, &path, record, PutCondition::IfVersion(version)).await?;
        Ok(())
    }

    /// Returns the ready volumes with a token that is revoked, unknown or derived from another key.
    pub(super) async fn volumes_with_stale_tokens(&self) -> Result<Vec<ObjectId>, CsiError> {
        let names = self.file_names(&self.layout.records()).await?;
        let keys = names.into_iter().filter_map(|name| name.parse().ok());
        let mut reads = stream::iter(keys)
            .map(|key: NameKey| async move {
                record::read::<VolumeRecord>(&self.dfs, &self.layout.record(&key)).await
            })
            .buffered(REQUESTS_PARALLEL);
        let mut records = Vec::new();
        while let Some(result) = reads.next().await {
            match result {
                Ok(record) => records.extend(record),
                Err(error) if error.is_transient() => return Err(error),
                Err(error) => tracing::warn!(%error, "cannot check the tokens of a volume"),
            }
        }
        // The tokens are listed after the records are read. In the opposite order, a volume that
        // became ready in between would seem to have unregistered tokens.
        let tokens = self.admin.send(v1::ListTokensRequest {}).await?.tokens;
        let valid: HashSet<&[u8]> = tokens
            .iter()
            .filter(|token| !token.revoked)
            .map(|token| &token.secret_sha256[..])
            .collect();
        records.retain(|record| {
            let hashes = record.tokens.hashes();
            let is_valid = hashes.iter().all(|hash| valid.contains(&hash[..]));
            record.state == VolumeState::Ready && !(is_valid && record.matches_key(&self.key))
        });
        Ok(records.into_iter().map(|record| record.id).collect())
    }

    /// Replaces both join tokens of a volume, unless the volume is deleted. The credentials that
    /// were obtained with the old tokens stay valid.
    pub(super) async fn replace_tokens(&self, id: &ObjectId) -> Result<(), CsiError> {
        let path = self.layout.record(id.key());
        let found = record::read_versioned::<VolumeRecord>(&self.dfs, &path).await?;
        let Some((mut record, version)) = found.filter(|(record, _)| record.id == *id) else {
            return Ok(());
        };
        self.record_new_tokens(&mut record, version).await?;
        self.register_tokens(&record).await?;
        tracing::info!(%id, "replaced the tokens of the volume");
        Ok(())
    }

    /// Revokes the tokens of a volume, and writes their successors to its record.
    async fn record_new_tokens(
        &self,
        record: &mut VolumeRecord,
        version: FileVersion,
    ) -> Result<FileVersion, CsiError> {
        self.revoke_tokens(record).await?;
        record.tokens = record.tokens.successors(&self.key, &record.id);
        let path = self.layout.record(record.id.key());
        let condition = PutCondition::IfVersion(version);
        let version = record::write(&self.dfs, &path, record, condition).await?;
        failpoint::hit(Failpoint::CsiVolumeRecorded);
        Ok(version)
    }

    async fn register_tokens(&self, record: &VolumeRecord) -> Result<(), CsiError> {
        for access in ACCESS_LEVELS {
            let token = record.join_token(&self.dfs, &self.key, access)?;
            let scope = AccessScope {
                path: self.scope_path(&record.id)?,
                read_only: access == VolumeAccess::ReadOnly,
                ..AccessScope::default()
            };
            self.admin
                .create_token(&token.secret, Role::Client, &scope, TOKEN_TTL)
                .await?;
        }
        Ok(())
    }

    async fn revoke_tokens(&self, record: &VolumeRecord) -> Result<(), CsiError> {
        for hash in record.tokens.hashes() {
            // Tokens are recorded before they are registered, so they may not exist.
            optional(self.admin.revoke_token(hash.to_vec().into()).await)?;
        }
        failpoint::hit(Failpoint::CsiTokensRevoked);
        Ok(())
    }

    async fn create_subvolume(&self, root: InodeId) -> Result<v1::SubvolumeInfo, CsiError> {
        match self.admin.create_subvolume(root).await {
            Err(error) if error.code() == ErrorCode::NotPermitted => {
                Err(CsiError::LimitReached(error))
            }
            result => Ok(result?),
        }
    }

    /// Makes the directory `root` of a volume equal to `snapshot`. The files share their chunks.
    /// After an interruption, the files that were already cloned are cloned again.
    async fn populate(
        &self,
        id: &ObjectId,
        root: Attr,
        snapshot: &v1::SnapshotInfo,
    ) -> Result<(), CsiError> {
        let client = self.dfs.client();
        let entry = RestoreEntry {
            path: self.layout.volume(id).into_bytes(),
            parent: self.dfs.metadata(self.layout.volumes()).await?.attr().ino,
            name: id.to_string().into_bytes(),
            source: Some(client.getattr(InodeId(snapshot.root)).await?),
            live: Some(root),
        };
        restore_snapshot(client, entry, |stats| {
            if stats.created > 0 {
                failpoint::hit(Failpoint::CsiCloneAdvanced);
            }
        })
        .await?;
        Ok(())
    }

    /// Deletes the temporary snapshot from which a volume is cloned, if there is one.
    async fn release_source(&self, record: &VolumeRecord) -> Result<(), CsiError> {
        match &record.source {
            Some(VolumeSource::Volume(source)) => {
                let name = clone_snapshot_name(&record.id);
                self.drop_snapshot(source, &name).await
            }
            Some(VolumeSource::Snapshot(_)) | None => Ok(()),
        }
    }

    /// Deletes a volume in any state, if it exists. Its snapshots remain usable. No data is
    /// written, so this also works in a full cluster.
    pub(super) async fn delete_volume(&self, id: &ObjectId) -> Result<(), CsiError> {
        if let Some(record) = VolumeRecord::load(&self.dfs, &self.layout, id).await? {
            self.release_source(&record).await?;
            let path = self.layout.record(id.key());
            self.dfs
                .rename(path, self.layout.deleted_record(id))
                .await?;
            failpoint::hit(Failpoint::CsiVolumeRetired);
            tracing::info!(%id, "deleting the volume");
        }
        self.purge_if_deleted(id).await
    }

    /// Removes as much of a deleted volume as its snapshots allow.
    async fn purge_if_deleted(&self, id: &ObjectId) -> Result<(), CsiError> {
        let _lock = self.lock_subvolume(id).await;
        let record_path = self.layout.deleted_record(id);
        let Some(record) = record::read(&self.dfs, &record_path).await? else {
            return Ok(());
        };
        self.revoke_access(&record).await?;
        let path = self.layout.volume(id);
        if let Some(subvolume) = self.find_subvolume(id).await? {
            if subvolume.snapshots > 0 {
                self.clear_directory(&path).await?;
                return self.empty_trash(&path).await;
            }
            self.admin
                .remove_subvolume(SubvolumeId(subvolume.id))
                .await?;
            failpoint::hit(Failpoint::CsiSubvolumeRemoved);
        }
        optional(self.dfs.remove_dir_all(&path).await)?;
        failpoint::hit(Failpoint::CsiDirectoryRemoved);
        // Delete the removed files from the trash. The subvolume is gone, so they would stay there
        // for the cluster's trash retention, even if the volume's was shorter.
        self.empty_trash(&path).await?;
        optional(self.dfs.remove_file(&record_path).await)?;
        tracing::info!(%id, "removed the directory of the volume");
        Ok(())
    }

    /// Removes the deleted volumes that were kept only for their snapshots, if an administrator has
    /// since deleted those snapshots directly. No CSI call would ever remove these volumes.
    pub(super) async fn purge_unreferenced(&self) -> Result<(), CsiError> {
        for name in self.file_names(&self.layout.deleted_records()).await? {
            let Ok(id) = name.parse() else { continue };
            let subvolume = self.find_subvolume(&id).await?;
            if subvolume.is_none_or(|subvolume| subvolume.snapshots == 0) {
                self.purge_if_deleted(&id).await?;
            }
        }
        Ok(())
    }

    /// Revokes the tokens of a volume, and then all credentials that are restricted to it.
    async fn revoke_access(&self, record: &VolumeRecord) -> Result<(), CsiError> {
        self.revoke_tokens(record).await?;
        let path = self.scope_path(&record.id)?;
        for status in self
            .admin
            .send(v1::ListCredentialsRequest {})
            .await?
            .credentials
        {
            let credential = status.credential.unwrap_or_default();
            let scope = credential.scope.unwrap_or_default();
            if !status.revoked
                && path.contains(scope.path.as_bytes())
                && let Ok(id) = credential_id(&credential.id)
            {
                self.admin.revoke_credential(id).await?;
            }
        }
        Ok(())
    }

    async fn clear_directory(&self, path: &str) -> Result<(), CsiError> {
        let entries = self.dfs.read_dir(path).await?;
        let removals = entries.try_for_each_concurrent(REQUESTS_PARALLEL, |entry| async move {
            match entry.metadata().kind() {
                FileKind::Directory => self.dfs.remove_dir_all(entry.path()).await,
                _ => self.dfs.remove_file(entry.path()).await,
            }
        });
        Ok(removals.await?)
    }

    async fn empty_trash(&self, path: &str) -> Result<(), CsiError> {
        let filter = v1::TrashFilter {
            path: path.to_owned().into(),
            subtree: true,
            ..Default::default()
        };
        self.admin.empty_trash(filter, false).await?;
        Ok(())
    }

    /// Raises the quota of a volume to the minimum of `range`, and returns the capacity. A volume
    /// never shrinks.
    pub(super) async fn expand_volume(
        &self,
        id: &ObjectId,
        range: CapacityRange,
    ) -> Result<u64, CsiError> {
        let record = self.volume_record(&id.to_string()).await?;
        let subvolume = self.subvolume(id).await?;
        let current_bytes = capacity(&record, &subvolume);
        let capacity_bytes = range.required_bytes();
        if capacity_bytes <= current_bytes {
            return Ok(current_bytes);
        }
        let current_inodes = subvolume.quota.and_then(|quota| quota.inodes);
        let inodes =
            inode_limit(record.parameters, capacity_bytes).max(current_inodes.unwrap_or(0));
        self.set_quota(subvolume.id, capacity_bytes, Some(inodes))
            .await?;
        tracing::info!(%id, capacity_bytes, "expanded the volume");
        Ok(capacity_bytes)
    }

    /// Returns the record of a ready volume.
    pub(super) async fn volume_record(&self, volume_id: &str) -> Result<VolumeRecord, CsiError> {
        VolumeRecord::load_ready(&self.dfs, &self.layout, volume_id).await
    }

    pub(super) async fn list_volumes(
        &self,
        page: &PageRequest,
    ) -> Result<Page<VolumeStatus>, CsiError> {
        self.list(&self.layout.records(), page, |key| self.find_volume(key))
            .await
    }

    async fn find_volume(&self, key: NameKey) -> Result<Option<VolumeStatus>, CsiError> {
        let record: Option<VolumeRecord> =
            record::read(&self.dfs, &self.layout.record(&key)).await?;
        let Some(record) = record.filter(|record| record.state == VolumeState::Ready) else {
            return Ok(None);
        };
        let subvolume = self.find_subvolume(&record.id).await?;
        Ok(subvolume.map(|subvolume| VolumeStatus {
            capacity_bytes: capacity(&record, &subvolume),
            record,
        }))
    }

    /// Returns how many more bytes the cluster can store with the replication of `parameters`.
    pub(super) async fn available_bytes(
        &self,
        parameters: VolumeParameters,
    ) -> Result<u64, CsiError> {
        let stats = self.dfs.statfs().await?;
        let replicas = parameters.replicas.unwrap_or(stats.replication);
        Ok(stats.available_bytes / u64::from(replicas.max(1)))
    }

    /// Takes a snapshot, or returns the existing one with this name.
    pub(super) async fn create_snapshot(
        &self,
        name: &str,
        volume_id: &str,
    ) -> Result<SnapshotStatus, CsiError> {
        let key = NameKey::of(name);
        let path = self.layout.snapshot_record(&key);
        let record = match record::read::<SnapshotRecord>(&self.dfs, &path).await? {
            Some(record) if record.volume.to_string() == volume_id => record,
            Some(_) => return Err(CsiError::NameConflict("source volume")),
            None => {
                let volume = self.volume_record(volume_id).await?;
                let record = SnapshotRecord {
                    id: ObjectId::generate(key),
                    name: name.to_owned(),
                    capacity_bytes: capacity(&volume, &self.subvolume(&volume.id).await?),
                    volume: volume.id,
                };
                record::write(&self.dfs, &path, &record, PutCondition::IfAbsent).await?;
                failpoint::hit(Failpoint::CsiSnapshotRecorded);
                record
            }
        };
        match self
            .take_snapshot(&record.volume, &record.id.to_string())
            .await
        {
            Ok(snapshot) => Ok(snapshot_status(record, &snapshot)),
            // The record is removed only after these errors, which prove that the snapshot was not
            // taken.
            Err(error @ (CsiError::VolumeNotFound(_) | CsiError::LimitReached(_))) => {
                self.dfs.remove_file(&path).await?;
                Err(error)
            }
            Err(error) => Err(error),
        }
    }

    /// Deletes a snapshot if it exists. If its volume is deleted and was kept only for this
    /// snapshot, removes the volume too.
    pub(super) async fn delete_snapshot(&self, id: &ObjectId) -> Result<(), CsiError> {
        let Some(record) = self.snapshot_record(id).await? else {
            return Ok(());
        };
        self.drop_snapshot(&record.volume, &id.to_string()).await?;
        self.dfs
            .remove_file(self.layout.snapshot_record(id.key()))
            .await?;
        Ok(())
    }

    /// Returns the snapshot `id`, if it exists.
    pub(super) async fn snapshot(&self, id: &ObjectId) -> Result<Option<SnapshotStatus>, CsiError> {
        let found = self.find_snapshot(id.key().clone(), None).await?;
        Ok(found.filter(|snapshot| snapshot.record.id == *id))
    }

    /// Lists the snapshots of `volume`, or else of all volumes.
    pub(super) async fn list_snapshots(
        &self,
        volume: Option<&ObjectId>,
        page: &PageRequest,
    ) -> Result<Page<SnapshotStatus>, CsiError> {
        let directory = self.layout.snapshot_records();
        self.list(&directory, page, |key| self.find_snapshot(key, volume))
            .await
    }

    async fn find_snapshot(
        &self,
        key: NameKey,
        volume: Option<&ObjectId>,
    ) -> Result<Option<SnapshotStatus>, CsiError> {
        let path = self.layout.snapshot_record(&key);
        let record: Option<SnapshotRecord> = record::read(&self.dfs, &path).await?;
        let Some(record) = record.filter(|record| volume.is_none_or(|id| *id == record.volume))
        else {
            return Ok(None);
        };
        let snapshot = self
            .subvolume_snapshot(&record.volume, &record.id.to_string())
            .await?;
        Ok(snapshot.map(|snapshot| snapshot_status(record, &snapshot)))
    }

    async fn snapshot_record(&self, id: &ObjectId) -> Result<Option<SnapshotRecord>, CsiError> {
        let path = self.layout.snapshot_record(id.key());
        let record: Option<SnapshotRecord> = record::read(&self.dfs, &path).await?;
        Ok(record.filter(|record| record.id == *id))
    }

    async fn required_snapshot(
        &self,
        id: &ObjectId,
    ) -> Result<(SnapshotRecord, v1::SnapshotInfo), CsiError> {
        let name = id.to_string();
        if let Some(record) = self.snapshot_record(id).await?
            && let Some(snapshot) = self.subvolume_snapshot(&record.volume, &name).await?
        {
            return Ok((record, snapshot));
        }
        Err(CsiError::SnapshotNotFound(name))
    }

    /// Returns the snapshot `name` of a volume's subvolume. If there is none, it is taken, which
    /// needs a volume that is ready.
    async fn take_snapshot(
        &self,
        volume: &ObjectId,
        name: &str,
    ) -> Result<v1::SnapshotInfo, CsiError> {
        let _lock = self.lock_subvolume(volume).await;
        if let Some(snapshot) = self.subvolume_snapshot(volume, name).await? {
            return Ok(snapshot);
        }
        self.volume_record(&volume.to_string()).await?;
        let subvolume = SubvolumeId(self.subvolume(volume).await?.id);
        let snapshot = match self.admin.create_snapshot(subvolume, name).await {
            Err(error) if error.code() == ErrorCode::NotPermitted => {
                return Err(CsiError::LimitReached(error));
            }
            result => result?,
        };
        tracing::info!(%volume, name, "created a snapshot");
        Ok(snapshot)
    }

    /// Deletes the snapshot `name` of a volume's subvolume if it exists, and then the remains of
    /// the volume if it is deleted.
    async fn drop_snapshot(&self, volume: &ObjectId, name: &str) -> Result<(), CsiError> {
        if let Some(snapshot) = self.subvolume_snapshot(volume, name).await? {
            self.admin.delete_snapshot(SnapshotId(snapshot.id)).await?;
            failpoint::hit(Failpoint::CsiSnapshotDeleted);
            tracing::info!(%volume, name, "deleted a snapshot");
        }
        self.purge_if_deleted(volume).await
    }

    async fn subvolume_snapshot(
        &self,
        volume: &ObjectId,
        name: &str,
    ) -> Result<Option<v1::SnapshotInfo>, CsiError> {
        let Some(subvolume) = self.find_subvolume(volume).await? else {
            return Ok(None);
        };
        let request = v1::ListSnapshotsRequest {
            subvolume: subvolume.id,
            name: name.to_owned(),
            ..Default::default()
        };
        let snapshots = optional(self.admin.list_snapshots(request).await)?;
        Ok(snapshots.into_iter().flatten().next())
    }

    /// Returns the subvolume whose root is the volume's directory, and never an enclosing one.
    async fn find_subvolume(&self, id: &ObjectId) -> Result<Option<v1::SubvolumeInfo>, CsiError> {
        let Some(root) = optional(self.dfs.symlink_metadata(self.layout.volume(id)).await)? else {
            return Ok(None);
        };
        let ino = root.attr().ino;
        let subvolume = optional(self.admin.subvolume_of(ino).await)?.flatten();
        Ok(subvolume.filter(|subvolume| subvolume.root == ino.0))
    }

    /// Returns the subvolume of a volume whose record was ready a moment ago.
    async fn subvolume(&self, id: &ObjectId) -> Result<v1::SubvolumeInfo, CsiError> {
        if let Some(subvolume) = self.find_subvolume(id).await? {
            return Ok(subvolume);
        }
        // If the volume was deleted concurrently, this fails with `VolumeNotFound` instead of the
        // error below.
        self.volume_record(&id.to_string()).await?;
        Err(CsiError::Damaged {
            path: self.layout.volume(id),
            reason: "it is missing or not a subvolume; restore it or delete the volume".to_owned(),
        })
    }

    async fn lock_subvolume(&self, id: &ObjectId) -> MutexGuard<'_, ()> {
        let index = self.lock_hasher.hash_one(id) as usize % SUBVOLUME_LOCKS;
        self.subvolume_locks[index].lock().await
    }

    /// Sets both limits. `None` removes the limit on inodes.
    async fn set_quota(
        &self,
        subvolume: u32,
        bytes: u64,
        inodes: Option<u64>,
    ) -> Result<(), CsiError> {
        let request = v1::SetQuotaRequest {
            subvolume,
            bytes: Some(setting(Some(bytes))),
            inodes: Some(setting(inodes)),
        };
        self.admin.set_quota(request).await?;
        Ok(())
    }

    async fn create_directory(&self, path: &str, mode: u32) -> Result<(), CsiError> {
        let mut builder = DirBuilder::new();
        builder.mode(mode).owner(0, 0);
        match builder.create(&self.dfs, path).await {
            Err(error) if error.code() == ErrorCode::AlreadyExists => Ok(()),
            result => Ok(result?),
        }
    }

    fn scope_path(&self, id: &ObjectId) -> Result<SubtreePath, CsiError> {
        let path = self.layout.volume_scope(id);
        path.map_err(|error| CsiError::InvalidArgument(error.to_string()))
    }

    /// Returns one page of the objects whose records are in `directory`. `find` returns `None` for
    /// those to omit.
    async fn list<T, F>(
        &self,
        directory: &str,
        page: &PageRequest,
        find: impl Fn(NameKey) -> F,
    ) -> Result<Page<T>, CsiError>
    where
        F: Future<Output = Result<Option<T>, CsiError>>,
    {
        let names = self.file_names(directory).await?;
        let mut keys: Vec<NameKey> = names.iter().filter_map(|name| name.parse().ok()).collect();
        keys.retain(|key| page.after.as_ref().is_none_or(|after| key > after));
        let mut lookups = stream::iter(keys.clone())
            .map(find)
            .buffered(REQUESTS_PARALLEL);
        let mut entries = Vec::new();
        let mut last_key = None;
        for key in &keys {
            let Some(entry) = lookups.try_next().await?.flatten() else {
                continue;
            };
            if entries.len() == page.entries_max {
                let next_token = last_key.map(PageRequest::token_after).unwrap_or_default();
                return Ok(Page {
                    entries,
                    next_token,
                });
            }
            entries.push(entry);
            last_key = Some(key);
        }
        Ok(Page {
            entries,
            next_token: String::new(),
        })
    }

    /// Returns the names in a directory of records, in byte order. The cluster's limits on
    /// subvolumes and snapshots bound their number.
    async fn file_names(&self, directory: &str) -> Result<Vec<String>, CsiError> {
        let mut names = Vec::new();
        if let Some(mut entries) = optional(self.dfs.read_dir(directory).await)? {
            while let Some(entry) = entries.next_entry().await? {
                names.extend(entry.file_name().to_str().map(str::to_owned));
            }
        }
        Ok(names)
    }
}

/// Returns the quota of a volume, or its initial capacity if an administrator has cleared the
/// quota.
fn capacity(record: &VolumeRecord, subvolume: &v1::SubvolumeInfo) -> u64 {
    let quota = subvolume.quota.and_then(|quota| quota.bytes);
    quota.unwrap_or(record.initial_bytes)
}

fn inode_limit(parameters: VolumeParameters, capacity_bytes: u64) -> u64 {
    let bytes_per_inode = parameters
        .bytes_per_inode
        .unwrap_or(BYTES_PER_INODE_DEFAULT);
    (capacity_bytes / bytes_per_inode).max(INODES_MIN)
}

fn snapshot_status(record: SnapshotRecord, snapshot: &v1::SnapshotInfo) -> SnapshotStatus {
    let used_bytes = snapshot.usage.unwrap_or_default().bytes;
    SnapshotStatus {
        size_bytes: record.capacity_bytes.max(used_bytes),
        created_ns: snapshot.created_ns,
        record,
    }
}

/// Returns the name of the temporary snapshot from which the volume `clone` is populated. It
/// contains a `.`, so it differs from the id of every CSI snapshot.
fn clone_snapshot_name(clone: &ObjectId) -> String {
    format!("clone.{clone}")
}

fn setting(value: Option<u64>) -> v1::SettingUpdate {
    v1::SettingUpdate { value }
}
