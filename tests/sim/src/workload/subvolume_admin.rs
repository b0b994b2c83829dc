//! The administrator of the subvolumes. During the faults, it sets the quota, makes the workload's
//! directory a subvolume, takes, reads and deletes snapshots, changes the schedule, the replicas
//! and the erasure coding, nests subvolumes, and removes and restores trees. Afterwards it reads
//! the remaining snapshots once more, and deletes all snapshots.
//!
//! A request with an unknown outcome is either repeated, or its object is abandoned until the final
//! cleanup. A snapshot is read only between the response to its creation and the request to delete
//! it, so it must exist.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use anyhow::{Context as _, anyhow};
use dfs_client::Credentials;
use dfs_proto::{
    status::RpcError,
    v1::{self, admin_service_client::AdminServiceClient},
};
use dfs_rpc::{leader::LeaderClient, transport::Channel};
use dfs_test_model::rng::Rng;
use dfs_types::{ErrorCode, InodeId, erasure::ErasurePolicy, subvolume::SNAPSHOT_DIRECTORY};
use dfs_vfs::Error;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tonic::{Response, Status};

use super::{
    DIRECTORIES, LOGS, QUOTA_DIR_NAME, RANGE_FILES, REGISTERS, WorkloadState, digest, now, trace,
};
use crate::{
    admin::{CALL_TIMEOUT, leader_client, stay_fresh},
    mount::{CALLER, FileContent, Mount},
    oracle::{
        logs, pattern,
        quota::{QUOTA_BYTES, QUOTA_INODES},
        ranges,
        snapshots::{ObservedSnapshot, RangeFileContent, SnapshotContent},
    },
    world::Ns,
};

/// Maximum number of snapshots that are requested in a run, which bounds its cost.
const SNAPSHOTS_MAX: u64 = 5;
/// Delay between the end of the workload and the final reads. It exceeds the trash retention plus
/// the GC grace period, so that only the snapshots still reference overwritten data.
const FINAL_READ_DELAY: Duration = Duration::from_secs(8);
/// Delay before a failed step is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Interval between the checks for snapshots that delayed requests have created.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(3);

/// When the workload's directory becomes a subvolume.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum MarkingTime {
    BeforeFaults,
    /// While the clients have open files and faults occur.
    DuringFaults,
}

/// A snapshot request, which is repeated until it is acknowledged.
#[derive(Clone, Copy, Debug)]
struct SnapshotRequest {
    /// The token, which also determines the name.
    number: u64,
    called: Ns,
}

impl SnapshotRequest {
    fn name(self) -> String {
        format!("snapshot-{}", self.number)
    }
}

/// An acknowledged snapshot whose deletion has not been requested.
#[derive(Clone, Debug)]
struct RetainedSnapshot {
    id: u32,
    request: SnapshotRequest,
    returned: Ns,
    /// The result of the first complete read.
    image: Option<SnapshotImage>,
}

/// Everything that is read from a snapshot.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
struct SnapshotImage {
    content: SnapshotContent,
    /// The checksums of the files in `content.directories`, by original inode number.
    immutable_checksums: BTreeMap<InodeId, u64>,
}

#[derive(Default)]
struct AdminProgress {
    /// The id of the workload's subvolume, once its creation is acknowledged.
    subvolume: Option<u32>,
    /// A directory in that subvolume whose files no client renames or links to the outside.
    nested_dir: Option<InodeId>,
    requested_snapshots: u64,
    pending: Option<SnapshotRequest>,
    retained: Vec<RetainedSnapshot>,
    last_error: String,
}

/// The progress of the administrator, which survives a crash of its process.
pub(crate) struct SubvolumeAdministrator {
    metas: Vec<String>,
    marking_time: MarkingTime,
    shared: Arc<WorkloadState>,
    progress: Mutex<AdminProgress>,
}

impl SubvolumeAdministrator {
    pub(crate) fn new(
        metas: Vec<String>,
        marking_time: MarkingTime,
        shared: Arc<WorkloadState>,
    ) -> Self {
        Self {
            metas,
            marking_time,
            shared,
            progress: Mutex::default(),
        }
    }

    /// The most recent error of any step, which may explain why snapshots remain.
    pub(crate) fn last_error(&self) -> String {
        self.progress.lock().last_error.clone()
    }

    /// Describes a snapshot that still awaits its final read, if there is one.
    pub(crate) fn unfinished_reason(&self) -> Option<String> {
        let progress = self.progress.lock();
        let name = progress.retained.first()?.request.name();
        Some(format!("cannot read {name}: {}", progress.last_error))
    }

    /// Runs the administrator's process.
    pub(crate) async fn run(self: Arc<Self>, credentials: Credentials, seed: u64) {
        let leader = leader_client(&self.metas, &credentials);
        let mount = self.connect(&credentials).await;
        tokio::join!(
            self.administer(&leader, Rng::new(seed, 40)),
            self.read_and_delete_snapshots(&leader, &mount, Rng::new(seed, 41)),
            self.remove_trees(&mount, Rng::new(seed, 42)),
        );
        self.unmount(mount).await;

        // A new mount has nothing cached.
        let mount = self.connect(&credentials).await;
        sleep(FINAL_READ_DELAY).await;
        let mut rng = Rng::new(seed, 43);
        while let Some(snapshot) = self.pick_snapshot(&mut rng) {
            let result = match self.check_snapshot(&mount, &snapshot).await {
                Ok(()) => self.delete_snapshot(&leader, snapshot.id).await,
                Err(error) => Err(error),
            };
            self.back_off_on_error(result).await;
        }
        self.unmount(mount).await;

        tokio::spawn(stay_fresh(self.metas.clone(), credentials));
        loop {
            let result = delete_all_snapshots(&leader).await;
            self.back_off_on_error(result).await;
            sleep(CLEANUP_INTERVAL).await;
        }
    }

    async fn connect(&self, credentials: &Credentials) -> Mount {
        loop {
            match Mount::connect(credentials, "subvolume administrator").await {
                Ok(mount) => return mount,
                Err(error) => self.back_off_on_error(Err(error.into())).await,
            }
        }
    }

    async fn unmount(&self, mount: Mount) {
        if let Err(error) = mount.unmount().await {
            self.shared.record_violation(format!(
                "the subvolume administrator has dirty data after its last close: {error}"
            ));
        }
    }

    async fn back_off_on_error(&self, result: anyhow::Result<()>) {
        if let Err(error) = result {
            self.progress.lock().last_error = format!("{error:#}");
            sleep(RETRY_DELAY).await;
        }
    }

    // Administrative requests

    async fn administer(&self, leader: &LeaderClient, mut rng: Rng) {
        while !self.shared.stopped() {
            let result = self.administer_once(leader, &mut rng).await;
            self.back_off_on_error(result).await;
        }
    }

    async fn administer_once(&self, leader: &LeaderClient, rng: &mut Rng) -> anyhow::Result<()> {
        if self.shared.lock().quota_dir.is_none() {
            return self.set_quota(leader).await;
        }
        let Some(subvolume) = self.progress.lock().subvolume else {
            if self.marking_time == MarkingTime::DuringFaults {
                pause(rng, 1000, 6000).await;
            }
            let subvolume = create_subvolume(leader, self.shared.work_dir()).await?;
            trace("the workload's directory is a subvolume");
            self.progress.lock().subvolume = Some(subvolume);
            return Ok(());
        };
        if self.progress.lock().pending.is_none() {
            pause(rng, 500, 3500).await;
            match rng.below(10) {
                0 => return set_hourly_snapshots(leader, subvolume, rng.below(3) as u32).await,
                // With fewer than two replicas, the loss of a disk would lose data.
                1 => return set_replicas(leader, subvolume, rng.range(2, 4)).await,
                2 if let Some(&of_cluster) = self.shared.erasure.get() => {
                    let modes = ["off", "2+2", of_cluster];
                    let mode = *rng.pick(&modes);
                    return set_erasure(leader, subvolume, mode).await;
                }
                3 | 4 => return self.nest_subvolumes(leader, rng).await,
                _ => self.begin_snapshot(),
            }
        }
        self.send_pending_snapshot(leader, subvolume).await
    }

    /// Sets the quota, and then lets the clients write under it.
    async fn set_quota(&self, leader: &LeaderClient) -> anyhow::Result<()> {
        let dir = self.shared.lock().top_dirs[QUOTA_DIR_NAME];
        create_with_quota(leader, dir, QUOTA_BYTES, Some(QUOTA_INODES)).await?;
        trace("the quota is set");
        self.shared.lock().quota_dir = Some(dir);
        Ok(())
    }

    /// Makes the root a subvolume with a snapshot, which shares the history of the workload's
    /// snapshots. Or nests a subvolume in the workload's, and may remove it again.
    async fn nest_subvolumes(&self, leader: &LeaderClient, rng: &mut Rng) -> anyhow::Result<()> {
        let root = match self.progress.lock().nested_dir {
            Some(dir) if rng.once_in(2) => dir,
            Some(_) | None => InodeId::ROOT,
        };
        trace(&format!("a subvolume at inode {root} is requested"));
        let subvolume = create_subvolume(leader, root).await?;
        pause(rng, 5, 1000).await;
        if root == InodeId::ROOT {
            let request = v1::CreateSnapshotRequest {
                subvolume,
                name: "enclosing".to_owned(),
                token: 1,
            };
            call(leader, request, |mut service, request| async move {
                service.create_snapshot(request).await
            })
            .await?;
        } else if rng.once_in(2) {
            let request = v1::RemoveSubvolumeRequest { subvolume };
            call(leader, request, |mut service, request| async move {
                service.remove_subvolume(request).await
            })
            .await?;
        }
        Ok(())
    }

    fn begin_snapshot(&self) {
        let mut progress = self.progress.lock();
        if progress.requested_snapshots < SNAPSHOTS_MAX {
            progress.requested_snapshots += 1;
            progress.pending = Some(SnapshotRequest {
                number: progress.requested_snapshots,
                called: now(),
            });
        }
    }

    async fn send_pending_snapshot(
        &self,
        leader: &LeaderClient,
        subvolume: u32,
    ) -> anyhow::Result<()> {
        let Some(pending) = self.progress.lock().pending else {
            return Ok(());
        };
        let name = pending.name();
        trace(&format!("{name} is requested"));
        let request = v1::CreateSnapshotRequest {
            subvolume,
            name: name.clone(),
            token: pending.number,
        };
        let result = call(leader, request, |mut service, request| async move {
            service.create_snapshot(request).await
        })
        .await;
        if let Err(error) = &result
            && error.code == ErrorCode::AlreadyExists
        {
            self.shared
                .record_violation(format!("the request for {name} is not idempotent: {error}"));
        }
        let id = result?.snapshot.context("the response has no snapshot")?.id;
        trace(&format!("{name} is acknowledged with id {id}"));
        let mut progress = self.progress.lock();
        progress.pending = None;
        progress.retained.push(RetainedSnapshot {
            id,
            request: pending,
            returned: now(),
            image: None,
        });
        Ok(())
    }

    // Reading and deleting snapshots

    async fn read_and_delete_snapshots(&self, leader: &LeaderClient, mount: &Mount, mut rng: Rng) {
        while !self.shared.stopped() {
            pause(&mut rng, 1000, 4000).await;
            let Some(snapshot) = self.pick_snapshot(&mut rng) else {
                continue;
            };
            let mut result = self.check_snapshot(mount, &snapshot).await;
            if result.is_ok() && rng.once_in(2) {
                result = self.delete_snapshot(leader, snapshot.id).await;
            }
            self.back_off_on_error(result).await;
        }
    }

    fn pick_snapshot(&self, rng: &mut Rng) -> Option<RetainedSnapshot> {
        let retained = &self.progress.lock().retained;
        (!retained.is_empty()).then(|| rng.pick(retained).clone())
    }

    /// If the request fails, the final cleanup deletes the snapshot.
    async fn delete_snapshot(&self, leader: &LeaderClient, id: u32) -> anyhow::Result<()> {
        self.progress
            .lock()
            .retained
            .retain(|snapshot| snapshot.id != id);
        request_deletion(leader, id).await
    }

    /// Reads a snapshot. The first result goes to the oracle, and later ones must equal it.
    async fn check_snapshot(
        &self,
        mount: &Mount,
        snapshot: &RetainedSnapshot,
    ) -> anyhow::Result<()> {
        let name = snapshot.request.name();
        let image = match read_snapshot(mount, self.shared.work_dir(), &name).await {
            Ok(image) => image,
            Err(SnapshotReadError::Invalid(why)) => {
                self.shared.record_violation(format!("{name}: {why}"));
                return Ok(());
            }
            Err(SnapshotReadError::Unavailable(error)) => {
                self.shared.record_failure("read snapshot", &error);
                return Err(anyhow!(error).context(name));
            }
        };
        trace(&format!("{name} contains {:?}", image.content));
        self.shared.lock().snapshot_reads += 1;
        match &snapshot.image {
            None => self.record_first_image(snapshot, image),
            Some(first) if *first == image => {}
            Some(first) => self
                .shared
                .record_violation(format!("{name} has changed from {first:?} to {image:?}")),
        }
        Ok(())
    }

    fn record_first_image(&self, snapshot: &RetainedSnapshot, image: SnapshotImage) {
        let name = snapshot.request.name();
        for (ino, checksum) in &image.immutable_checksums {
            let expected = self.shared.lock().immutable_checksums.get(ino).copied();
            if expected.is_some_and(|expected| expected != *checksum) {
                self.shared.record_violation(format!(
                    "{name}: inode {ino} holds {checksum:x} instead of {expected:x?}"
                ));
            }
        }
        self.shared.lock().snapshots.push(ObservedSnapshot {
            name,
            called: snapshot.request.called,
            returned: snapshot.returned,
            content: image.content.clone(),
        });
        let retained = &mut self.progress.lock().retained;
        if let Some(entry) = retained.iter_mut().find(|entry| entry.id == snapshot.id) {
            entry.image = Some(image);
        }
    }

    // Trees

    async fn remove_trees(&self, mount: &Mount, mut rng: Rng) {
        while !self.shared.stopped() {
            pause(&mut rng, 1000, 6000).await;
            if let Err(error) = self.remove_and_restore_tree(mount, &mut rng).await {
                self.shared.record_failure("remove tree", &error);
            }
        }
    }

    /// Creates a tree with a unique name, removes it, and usually restores it.
    async fn remove_and_restore_tree(&self, mount: &Mount, rng: &mut Rng) -> Result<(), Error> {
        let parent = self.shared.work_dir();
        let id = self.shared.next_value();
        let name = format!("tree-{id}");
        let bytes = pattern(id, 500);
        let top = mount
            .fs
            .mkdir(parent, name.as_bytes(), 0o755, CALLER)
            .await?;
        let top = top.attr.ino;
        let dir = mount.fs.mkdir(top, b"dir", 0o755, CALLER).await?.attr.ino;
        let (_, handle) = mount.create(dir, b"file").await?;
        let written = mount.write_at(handle, 0, &bytes).await;
        let closed = mount.close(handle).await;
        written.and(closed)?;

        // Snapshots are taken in the meantime, with the tree in place and in the trash.
        pause(rng, 5, 1000).await;
        // Only a subvolume whose conversion has finished can have a snapshot.
        let was_converted = !self.progress.lock().retained.is_empty();
        let client = &mount.client;
        client.remove_tree(parent, name.as_bytes()).await?;
        self.shared.lock().removed_trees += 1;
        if client.lookup(parent, name.as_bytes()).await.is_ok() {
            self.shared
                .record_violation(format!("{name} exists after its removal"));
        }
        pause(rng, 5, 1000).await;
        if rng.once_in(3) {
            return Ok(());
        }

        // This fails if the trash is disabled or the entry has expired.
        let restored = client.restore_from_trash(
            top,
            parent,
            name.as_bytes(),
            dfs_client::RestoreDestination::Chosen,
        );
        match restored.await {
            // A tree that was removed before the conversion reached it is not in the subvolume.
            Err(error) if error.code() == ErrorCode::CrossDevice && !was_converted => return Ok(()),
            result => result?,
        };
        let mut ino = parent;
        for component in [name.as_str(), "dir", "file"] {
            ino = match client.lookup(ino, component.as_bytes()).await {
                Ok(attr) => attr.ino,
                Err(error) if error.code() == ErrorCode::NotFound => {
                    self.shared
                        .record_violation(format!("the restored {name} lacks {component}"));
                    return Ok(());
                }
                Err(error) => return Err(error.into()),
            };
        }
        if mount.read_file(ino).await?.bytes != bytes {
            self.shared
                .record_violation(format!("the file in the restored {name} has changed"));
        }
        self.progress.lock().nested_dir = Some(top);
        Ok(())
    }
}

async fn pause(rng: &mut Rng, min_ms: u64, max_ms: u64) {
    sleep(Duration::from_millis(rng.range(min_ms, max_ms))).await;
}

enum SnapshotReadError {
    /// A fault has prevented the read.
    Unavailable(Error),
    /// The snapshot has a defect that no fault explains.
    Invalid(String),
}

impl From<Error> for SnapshotReadError {
    fn from(error: Error) -> Self {
        match error.errno() {
            libc::ENOENT | libc::ESTALE => Self::Invalid(format!("an inode is missing: {error}")),
            _ => Self::Unavailable(error),
        }
    }
}

/// Reads the workload's files in the snapshot `name` of the subvolume at `root`, by their paths.
async fn read_snapshot(
    mount: &Mount,
    root: InodeId,
    name: &str,
) -> Result<SnapshotImage, SnapshotReadError> {
    let snapshots = lookup(mount, root, SNAPSHOT_DIRECTORY).await?;
    let root = lookup(mount, snapshots, name.as_bytes()).await?;
    let mut image = SnapshotImage::default();
    for index in 0..REGISTERS {
        let file = read_named(mount, root, format!("register{index}")).await?;
        image.content.registers.push(digest(&file.bytes));
    }
    for index in 0..RANGE_FILES {
        let file = read_named(mount, root, format!("ranges{index}")).await?;
        image.content.range_files.push(RangeFileContent {
            cells: ranges::decode(&file.bytes).map_err(SnapshotReadError::Invalid)?,
            version: file.version,
        });
    }
    for index in 0..LOGS {
        let file = read_named(mount, root, format!("log{index}")).await?;
        let ids = logs::decode(&file.bytes).map_err(SnapshotReadError::Invalid)?;
        image.content.logs.push(ids);
    }
    for index in 0..DIRECTORIES {
        let dir = lookup(mount, root, format!("dir{index}").as_bytes()).await?;
        let mut names = Vec::new();
        for (name, ino) in mount.list(dir).await? {
            let Some((_, original)) = ino.snapshot_parts() else {
                let why = format!("directory {index} lists the live inode {ino}");
                return Err(SnapshotReadError::Invalid(why));
            };
            let checksum = digest(&mount.read_file(ino).await?.bytes);
            image.immutable_checksums.insert(original, checksum);
            names.push((name[0] - b'a', original.0));
        }
        image.content.directories.push(names);
    }
    Ok(image)
}

async fn lookup(mount: &Mount, dir: InodeId, name: &[u8]) -> Result<InodeId, Error> {
    Ok(mount.fs.lookup(dir, name, CALLER).await?.attr.ino)
}

async fn read_named(mount: &Mount, dir: InodeId, name: String) -> Result<FileContent, Error> {
    let ino = lookup(mount, dir, name.as_bytes()).await?;
    mount.read_file(ino).await
}

pub(super) async fn call<Q: Clone, R, Fut>(
    leader: &LeaderClient,
    request: Q,
    rpc: impl Fn(AdminServiceClient<Channel>, Q) -> Fut,
) -> Result<R, RpcError>
where
    Fut: Future<Output = Result<Response<R>, Status>>,
{
    let deadline = Instant::now() + CALL_TIMEOUT;
    let response = leader.call(deadline, |channel| {
        rpc(AdminServiceClient::new(channel), request.clone())
    });
    Ok(response.await?)
}

pub(super) fn set_to(value: u64) -> v1::SettingUpdate {
    v1::SettingUpdate { value: Some(value) }
}

/// Makes `root` a subvolume with a quota.
pub(crate) async fn create_with_quota(
    leader: &LeaderClient,
    root: InodeId,
    bytes: u64,
    inodes: Option<u64>,
) -> anyhow::Result<()> {
    let request = v1::SetQuotaRequest {
        subvolume: create_subvolume(leader, root).await?,
        bytes: Some(set_to(bytes)),
        inodes: inodes.map(set_to),
    };
    call(leader, request, |mut service, request| async move {
        service.set_quota(request).await
    })
    .await?;
    Ok(())
}

/// Returns the id of the subvolume. Requests that need a finished conversion fail until then.
pub(super) async fn create_subvolume(leader: &LeaderClient, root: InodeId) -> anyhow::Result<u32> {
    let request = v1::CreateSubvolumeRequest { root: root.0 };
    let response = call(leader, request, |mut service, request| async move {
        service.create_subvolume(request).await
    })
    .await?;
    let subvolume = response.subvolume;
    Ok(subvolume.context("the response has no subvolume")?.id)
}

async fn set_hourly_snapshots(
    leader: &LeaderClient,
    subvolume: u32,
    count: u32,
) -> anyhow::Result<()> {
    trace(&format!("a schedule of {count} snapshots is requested"));
    let request = v1::SetSnapshotScheduleRequest {
        subvolume,
        hourly: Some(count),
        ..Default::default()
    };
    call(leader, request, |mut service, request| async move {
        service.set_snapshot_schedule(request).await
    })
    .await?;
    Ok(())
}

async fn set_replicas(leader: &LeaderClient, subvolume: u32, replicas: u64) -> anyhow::Result<()> {
    trace(&format!("a policy of {replicas} replicas is requested"));
    let request = v1::SetPolicyRequest {
        subvolume,
        replicas: Some(set_to(replicas)),
        ..Default::default()
    };
    call(leader, request, |mut service, request| async move {
        service.set_policy(request).await
    })
    .await?;
    Ok(())
}

/// Has a subvolume, or the cluster for 0, encode its chunks at once.
pub(crate) async fn set_erasure(
    leader: &LeaderClient,
    subvolume: u32,
    mode: &str,
) -> anyhow::Result<()> {
    trace(&format!("erasure coding {mode} is requested"));
    let policy = ErasurePolicy {
        mode: Some(mode.parse()?),
        after_s: Some(0),
    };
    let request = v1::SetErasureRequest {
        subvolume,
        policy: Some(policy.into()),
        dry_run: false,
    };
    call(leader, request, |mut service, request| async move {
        service.set_erasure(request).await
    })
    .await?;
    Ok(())
}

pub(super) async fn request_deletion(leader: &LeaderClient, snapshot: u32) -> anyhow::Result<()> {
    trace(&format!(
        "the deletion of snapshot id {snapshot} is requested"
    ));
    let request = v1::DeleteSnapshotRequest { snapshot };
    call(leader, request, |mut service, request| async move {
        service.delete_snapshot(request).await
    })
    .await?;
    Ok(())
}

/// Stops all schedules, and deletes the scheduled snapshots and those of abandoned requests.
async fn delete_all_snapshots(leader: &LeaderClient) -> anyhow::Result<()> {
    let request = v1::ListSubvolumesRequest::default();
    let listed = call(leader, request, |mut service, request| async move {
        service.list_subvolumes(request).await
    })
    .await?;
    let mut result = Ok(());
    for subvolume in listed.subvolumes {
        if subvolume.schedule.unwrap_or_default().hourly > 0 {
            set_hourly_snapshots(leader, subvolume.id, 0).await?;
        }
        // A mirror needs its snapshots until its administrator has ended it.
        if subvolume.snapshots == 0 || subvolume.mirror.is_some() {
            continue;
        }
        let request = v1::ListSnapshotsRequest {
            subvolume: subvolume.id,
            ..Default::default()
        };
        let listed = call(leader, request, |mut service, request| async move {
            service.list_snapshots(request).await
        })
        .await?;
        for snapshot in listed.snapshots {
            // The snapshot of a former target remains as long as an enclosing one shows it.
            result = result.and(request_deletion(leader, snapshot.id).await);
        }
    }
    result
}
