//! Group commit of chunk files on a hard disk. To *commit* a chunk file is to make it durable and
//! visible: sync it, rename it into place, and sync its directory.
//!
//! Each of the two syncs makes the file system commit its journal, which takes longer than writing
//! the data of a chunk. Files that are committed together share those journal commits. A writer
//! therefore adds its complete file to a group, and waits while other writes are queued for the
//! disk. Then one of the writers queues an I/O job that commits the whole group. A lone writer
//! never waits.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use dfs_proto::v1::IoClass;
use parking_lot::Mutex;
use tokio::{
    sync::{oneshot, watch},
    time::timeout,
};

use super::{UnsyncedChunk, Volume};
use crate::{
    engine::{EngineError, WriteOutcome},
    io_queue::{IoQueueError, IoSize},
};

/// A group with fewer files than this keeps waiting as long as any other write is queued.
const FILES_MIN: usize = 8;
/// Number of files at which a group stops waiting, however many writes are queued.
const FILES_MAX: usize = 32;
/// Maximum time that a file waits for other files to join its group. Their writes may be queued
/// behind many reads.
const WAIT_MAX: Duration = Duration::from_secs(1);

/// A file and the channel for its result, until the I/O job that commits the group takes them.
type GroupMember = Mutex<
    Option<(
        UnsyncedChunk,
        oneshot::Sender<Result<WriteOutcome, EngineError>>,
    )>,
>;

/// The files of one volume and I/O class (priority) that will be committed together. Each class has
/// its own group, so that a client's write never waits for a job of a lower priority to be
/// scheduled.
#[derive(Debug, Default)]
pub(super) struct CommitGroup {
    /// The writers own the members, so the file of a cancelled write is discarded.
    members: Vec<Weak<GroupMember>>,
    /// Number of [`GroupCommit`]s whose file is not complete yet.
    expected: usize,
    /// Held by the writer that has queued the commit job, so that a group has only one job in the
    /// queue. New chunks go to the disks with the shortest queues. With one job for each file, a
    /// disk that has only a single commit left to do would look heavily loaded, get no new chunks,
    /// and be idle afterwards.
    job_lock: Arc<tokio::sync::Mutex<()>>,
}

impl CommitGroup {
    /// Returns whether the group should stop waiting for more files.
    ///
    /// A commit costs the same for any number of files, so a long queue gets large groups. But a
    /// writer sends its next chunk only after the previous one is committed, so a group that took
    /// all files would leave the disk idle. The group therefore stops waiting once it has two
    /// thirds of the files. The writes of the last third keep the disk busy until the next chunks
    /// arrive.
    fn is_ready(&self) -> bool {
        self.expected == 0 || self.members.len() >= (2 * self.expected).clamp(FILES_MIN, FILES_MAX)
    }
}

/// Announces a file whose last write is about to be queued, so that the group waits for it.
pub(crate) struct GroupCommit {
    volume: Arc<Volume>,
    class: IoClass,
}

impl GroupCommit {
    pub(crate) fn announce(volume: &Arc<Volume>, class: IoClass) -> Self {
        group_of(volume, class).send_modify(|group| group.expected += 1);
        Self {
            volume: volume.clone(),
            class,
        }
    }

    /// Makes `chunk` durable and visible, together with the other files of its group.
    pub(crate) async fn commit(self, chunk: UnsyncedChunk) -> Result<WriteOutcome, EngineError> {
        let volume = self.volume.clone();
        let class = self.class;
        let (sender, mut result) = oneshot::channel();
        let member = Arc::new(Mutex::new(Some((chunk, sender))));
        let group = group_of(&volume, class);
        group.send_modify(|group| group.members.push(Arc::downgrade(&member)));
        drop(self);
        let commit_group = async {
            let _ = timeout(WAIT_MAX, group.subscribe().wait_for(CommitGroup::is_ready)).await;
            let job_lock = group.borrow().job_lock.clone();
            let _only_job = job_lock.lock().await;
            let job_volume = volume.clone();
            let job = move || commit_members(&job_volume, class);
            volume.queue().run(class, IoSize::Commit, job).await
        };
        let outcome = tokio::select! {
            biased;
            outcome = &mut result => outcome.ok(),
            ran = commit_group => {
                ran?;
                result.try_recv().ok()
            }
        };
        // Commit jobs run one at a time, so the job that took this file has ended. If it sent no
        // result, the volume has gone offline.
        outcome.unwrap_or(Err(IoQueueError::Abandoned.into()))
    }
}

impl Drop for GroupCommit {
    fn drop(&mut self) {
        group_of(&self.volume, self.class).send_modify(|group| group.expected -= 1);
    }
}

fn group_of(volume: &Volume, class: IoClass) -> &watch::Sender<CommitGroup> {
    &volume.commit_groups[class as usize]
}

fn commit_members(volume: &Volume, class: IoClass) {
    let mut members = Vec::new();
    group_of(volume, class).send_modify(|group| members.append(&mut group.members));
    let (chunks, senders): (Vec<_>, Vec<_>) = members
        .iter()
        .filter_map(|member| member.upgrade()?.lock().take())
        .unzip();
    // This fails only if the volume is or was offline. The senders are then dropped, which the
    // writers treat as an error.
    let outcomes = volume.commit(chunks).unwrap_or_default();
    for (sender, outcome) in senders.into_iter().zip(outcomes) {
        // If the writer was cancelled meanwhile, a full chunk report finds the replica.
        let _ = sender.send(outcome);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the size at which the first group of `writes` queued writes stops waiting.
    fn group_size(writes: usize) -> usize {
        let mut group = CommitGroup {
            expected: writes,
            ..CommitGroup::default()
        };
        while !group.is_ready() {
            group.members.push(Weak::new());
            group.expected -= 1;
        }
        group.members.len()
    }

    #[test]
    fn group_grows_with_the_queue() {
        assert_eq!([1, 5, 12, 24, 500].map(group_size), [1, 5, 8, 16, 32]);
    }
}
