//! Clones between two subvolumes with different policies, which the cluster then copies in the
//! background. Each clone is overwritten in part, and some are in a snapshot, at about the time of
//! that copy. A copy changes the chunks of a file, but never its content.

use std::time::Duration;

use dfs_client::Credentials;
use dfs_proto::v1;
use dfs_rpc::leader::LeaderClient;
use dfs_test_model::rng::Rng;
use dfs_types::{InodeId, subvolume::SNAPSHOT_DIRECTORY};
use dfs_vfs::Error;
use tokio::time::sleep;

use super::{
    WorkloadState, digest,
    subvolume_admin::{call, create_subvolume, request_deletion},
    trace,
};
use crate::{
    mount::{CALLER, Mount},
    oracle::pattern,
};

/// Names of the two subvolumes, in the root directory.
pub(super) const DIR_NAMES: [&str; 2] = ["tiered", "archive"];
/// Number of files after which no more are written, which bounds the space that a run needs.
const FILES_MAX: usize = 16;
/// Number of bytes that are overwritten at the start of each clone.
const OVERWRITTEN_BYTES: usize = 1000;

/// Writes, clones and overwrites the files. A file is abandoned if one of its changes fails.
pub(super) struct CloneWriter<'a> {
    mount: &'a Mount,
    leader: &'a LeaderClient,
    shared: &'a WorkloadState,
    rng: Rng,
}

impl<'a> CloneWriter<'a> {
    pub(super) fn new(
        mount: &'a Mount,
        leader: &'a LeaderClient,
        shared: &'a WorkloadState,
        rng: Rng,
    ) -> Self {
        Self {
            mount,
            leader,
            shared,
            rng,
        }
    }

    pub(super) async fn work(mut self) {
        while !self.shared.stopped() && self.shared.lock().cloned_across.len() < FILES_MAX {
            self.pause().await;
            if let Err(error) = self.clone_and_overwrite().await {
                self.shared.record_failure("clone across policies", &error);
            }
        }
    }

    async fn pause(&mut self) {
        sleep(Duration::from_millis(self.rng.range(5, 1500))).await;
    }

    async fn clone_and_overwrite(&mut self) -> Result<(), Error> {
        let mut dirs = DIR_NAMES.map(|name| self.shared.lock().top_dirs[name]);
        if self.rng.once_in(2) {
            dirs.reverse();
        }
        let [source_dir, target_dir] = dirs;
        let id = self.shared.next_value();
        let name = id.to_string();
        // The last length makes a chunk that is large enough for a stripe and for the cold class.
        let mut bytes = pattern(id, *self.rng.pick(&[5000, 270_000]));
        let original = digest(&bytes);
        let (source, handle) = self.mount.create(source_dir, name.as_bytes()).await?;
        self.write_and_close(handle, &bytes).await?;

        let (clone, handle) = self.mount.create(target_dir, name.as_bytes()).await?;
        let cloned = self.clone_into(source, handle, bytes.len() as u64).await;
        cloned.and(self.mount.close(handle).await)?;
        trace(&format!("file {source} is cloned to {clone}"));
        if self.rng.once_in(2) {
            // This completes what `mv` does between subvolumes.
            self.mount
                .fs
                .unlink(source_dir, name.as_bytes(), CALLER)
                .await?;
        } else {
            self.shared.lock().cloned_across.push((source, original));
        }

        self.pause().await;
        let mut snapshot = None;
        if self.rng.once_in(3) {
            match self.take_snapshot(target_dir, id).await {
                Ok(snapshot_id) => snapshot = snapshot_id,
                Err(error) => trace(&format!("snapshot {id} has failed: {error}")),
            }
        }
        let head = pattern(self.shared.next_value(), OVERWRITTEN_BYTES);
        let handle = self.mount.open(clone, libc::O_WRONLY).await?;
        self.write_and_close(handle, &head).await?;
        bytes[..OVERWRITTEN_BYTES].copy_from_slice(&head);
        self.shared
            .lock()
            .cloned_across
            .push((clone, digest(&bytes)));

        if let Some(snapshot) = snapshot {
            self.pause().await;
            let mut ino = target_dir;
            for component in [SNAPSHOT_DIRECTORY, name.as_bytes(), name.as_bytes()] {
                ino = self.mount.fs.lookup(ino, component, CALLER).await?.attr.ino;
            }
            check_file(self.mount, self.shared, ino, original).await?;
            // In the runs that require all snapshots to go, the administrator of the subvolumes
            // deletes those that a failure leaves behind.
            if let Err(error) = request_deletion(self.leader, snapshot).await {
                trace(&format!("snapshot {id} is not deleted: {error}"));
            }
        }
        Ok(())
    }

    async fn write_and_close(&self, handle: u64, bytes: &[u8]) -> Result<(), Error> {
        let mut written = self.mount.write_at(handle, 0, bytes).await;
        if written.is_ok() {
            written = self.mount.fs.fsync(handle).await;
        }
        written.and(self.mount.close(handle).await)
    }

    async fn clone_into(&self, source: InodeId, target: u64, length: u64) -> Result<(), Error> {
        let source = self.mount.open(source, libc::O_RDONLY).await?;
        let fs = &self.mount.fs;
        let copied = fs
            .copy_range((source, 0), (target, 0), length, CALLER)
            .await;
        fs.release(source).await;
        copied?;
        fs.fsync(target).await
    }

    /// Takes a snapshot that is named after `number`, and returns its id.
    async fn take_snapshot(&self, dir: InodeId, number: u64) -> anyhow::Result<Option<u32>> {
        let request = v1::CreateSnapshotRequest {
            subvolume: create_subvolume(self.leader, dir).await?,
            name: number.to_string(),
            token: number,
        };
        let response = call(self.leader, request, |mut service, request| async move {
            service.create_snapshot(request).await
        })
        .await?;
        Ok(response.snapshot.map(|snapshot| snapshot.id))
    }
}

async fn check_file(
    mount: &Mount,
    shared: &WorkloadState,
    ino: InodeId,
    expected: u64,
) -> Result<(), Error> {
    if digest(&mount.read_file(ino).await?.bytes) != expected {
        shared.record_violation(format!(
            "file {ino}, which was cloned across policies, has other content"
        ));
    }
    Ok(())
}

/// Reads every file whose changes were all acknowledged.
pub(crate) async fn audit(credentials: &Credentials, shared: &WorkloadState) -> Result<(), Error> {
    let mount = Mount::connect(credentials, "auditor of clones").await?;
    let files = shared.lock().cloned_across.clone();
    for (ino, checksum) in files {
        check_file(&mount, shared, ino, checksum).await?;
    }
    mount.unmount().await
}
