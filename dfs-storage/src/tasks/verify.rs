//! Verifies replicas that the leader wants confirmed and replicas that failed a read.
//!
//! | result of reading the replica in full | action |
//! |---|---|
//! | intact | confirmed to the leader, with its SHA-256 |
//! | missing | reported |
//! | corrupt | quarantined and reported |
//! | unreadable | retried for half a minute, then quarantined |
//!
//! The leader requests verification before it deletes another replica of the chunk, and when a
//! client reports corruption. Reports from clients and local read errors are only hints: a replica
//! is quarantined only after a full read confirms the problem, and I/O errors are retried because
//! they may be transient.
//!
//! A node verifies as many replicas at a time as it has disks. There is no further throttling,
//! because moves of replicas between nodes wait for the results, and the I/O queues of the disks
//! give client I/O priority.

use std::{sync::Arc, time::Duration};

use dfs_proto::{
    convert::id_bytes,
    v1::{IoClass, VerifiedReplica},
};
use dfs_types::ChunkId;
use tokio::time::Instant;

use crate::{
    engine::{EngineError, OnUnreadable, VerifyOutcome},
    io_queue::IoSize,
    node::StorageNode,
    verify_queue::VerifyTask,
    volume::{Volume, set::VolumeSet},
};

/// Maximum number of confirmations per batch. A smaller batch is reported after `BATCH_TIME`.
const CONFIRM_BATCH_MAX: usize = 16;
const BATCH_TIME: Duration = Duration::from_secs(1);

/// Spawns a worker for each volume. The workers share the queue, and run until the node stops.
pub(crate) fn start(node: &Arc<StorageNode>) {
    for _ in node.volumes().iter() {
        node.tasks()
            .spawn_job(tracing::error_span!("verify"), run(node.clone()));
    }
}

async fn run(node: Arc<StorageNode>) {
    let mut intact = Vec::new();
    let mut batch_started_at = Instant::now();
    loop {
        let next = node.verify_queue().try_next();
        let is_batch_complete = next.is_none()
            || intact.len() >= CONFIRM_BATCH_MAX
            || batch_started_at.elapsed() >= BATCH_TIME;
        if is_batch_complete && !intact.is_empty() {
            node.changes().record_confirmed(std::mem::take(&mut intact));
        }
        let (id, task) = match next {
            Some(next) => next,
            None => node.verify_queue().next().await,
        };
        if let Some(sha256) = verify(&node, id, task).await {
            if intact.is_empty() {
                batch_started_at = Instant::now();
            }
            intact.push(VerifiedReplica {
                chunk_id: id_bytes(id.as_bytes()),
                sha256: id_bytes(&sha256),
            });
        }
    }
}

/// Verifies one replica and returns its SHA-256 if it is intact.
async fn verify(node: &StorageNode, id: ChunkId, task: VerifyTask) -> Option<[u8; 32]> {
    let queue = node.verify_queue();
    let on_unreadable = if task.is_last_attempt() {
        OnUnreadable::Quarantine
    } else {
        OnUnreadable::Fail
    };
    // A replica that has failed a read gets the priority of repair, because the leader does not
    // re-replicate its chunk until this verification has confirmed the damage.
    let class = if task.is_suspect() {
        IoClass::Repair
    } else {
        IoClass::Background
    };
    let outcome = node.with_chunk(id, class, IoSize::Large, move |volumes| {
        verify_replica(volumes, id, on_unreadable)
    });
    match outcome.await {
        Ok((_, VerifyOutcome::Intact(info))) => {
            // After a failed read, the leader may consider the replica lost, so report it as
            // present again.
            if queue.finish_intact(id) {
                node.changes().record_added(info.entry());
            }
            return Some(info.sha256);
        }
        Ok((Some(volume), VerifyOutcome::Quarantined { reason })) => {
            queue.finish(id);
            node.on_quarantined(&volume, id, reason);
        }
        Ok((_, VerifyOutcome::Missing | VerifyOutcome::Quarantined { .. })) => {
            report_lost(node, id);
            queue.finish(id);
        }
        Ok((_, VerifyOutcome::QuarantineFailed { reason })) => {
            tracing::error!(chunk = %id, reason, "cannot quarantine a corrupt replica; reporting it as lost");
            report_lost(node, id);
            // Full chunk reports will list the replica again, so keep verifying it until it is
            // gone.
            queue.retry_lost(id);
        }
        Err(error)
            if error.is_permission_denied()
                || (task.is_last_attempt() && error.is_file_error()) =>
        {
            tracing::error!(chunk = %id, %error, "cannot read or quarantine a replica; reporting it as lost");
            // The replica is reported again if a full chunk report can read it.
            report_lost(node, id);
            queue.finish(id);
        }
        Err(error) => {
            // Log only once per replica if its volume is offline: thousands may be queued, and the
            // volume failure was already logged.
            if error.is_file_error() || !task.follows_other_failure() {
                tracing::warn!(chunk = %id, %error, "cannot read a replica; verification will be retried");
            }
            queue.retry(id, &error);
        }
    }
    None
}

fn report_lost(node: &StorageNode, id: ChunkId) {
    node.changes().record_removed(id);
    node.changes().wake();
}

/// Verifies the local replica of a chunk, and returns its volume with the outcome.
fn verify_replica(
    volumes: &VolumeSet,
    id: ChunkId,
    on_unreadable: OnUnreadable,
) -> Result<(Option<Arc<Volume>>, VerifyOutcome), EngineError> {
    let verified = volumes.with_holder(id, |volume| {
        let outcome =
            volume.with_engine(|engine| engine.verify_or_quarantine(id, on_unreadable))?;
        Ok((outcome != VerifyOutcome::Missing).then(|| (Some(volume.clone()), outcome)))
    })?;
    Ok(verified.unwrap_or((None, VerifyOutcome::Missing)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn replica_suspected_during_verification_is_reported_again() {
        let dir = tempfile::tempdir().expect("tmp");
        let node = crate::test_support::node_with_one_volume(dir.path());
        let info = crate::test_support::chunk_info(ChunkId([1; ChunkId::LEN]), b"x");
        let mut writer = node
            .volumes()
            .begin(
                &Default::default(),
                info.clone(),
                crate::engine::SpaceClass::Regular,
            )
            .expect("begins");
        writer
            .append(&[bytes::Bytes::from_static(b"x")])
            .expect("appends");
        writer
            .complete()
            .expect("writes")
            .commit()
            .expect("commits");
        let queue = node.verify_queue();
        queue.submit([info.id]);
        let (id, task) = queue.try_next().expect("due");
        queue.suspect(id);
        assert_eq!(verify(&node, id, task).await, Some(info.sha256));
        assert_eq!(
            node.changes().next_report().added.len(),
            1,
            "the leader may consider the replica lost"
        );
    }
}
