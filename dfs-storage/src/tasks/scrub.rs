//! The scrub loop of a volume, which periodically reads and verifies every chunk. One traversal of
//! all chunks is a *pass*, and its progress is saved in a *checkpoint* file. The engine quarantines
//! the corrupt replicas that a pass finds, and the node reports them to the metadata leader.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use dfs_os::{
    clock::unix_now_ns,
    failpoint::{self, Failpoint},
};
use dfs_proto::v1::IoClass;
use dfs_types::{
    ChunkId,
    disk_report::{DiskEventKind, ScrubPass},
};
use tokio::time::{Instant, sleep};
use tracing::Instrument as _;

use crate::{
    engine::{EngineError, OnUnreadable, VerifyOutcome},
    io_queue::IoSize,
    node::StorageNode,
    scrub::{ScrubStep, ScrubbedChunk, Scrubber},
    volume::Volume,
};

/// Number of chunks between two checkpoints (256 MiB, which takes seconds to reread).
const SAVE_CHUNKS: u64 = 64;
/// Maximum time between two checkpoints while a pass makes progress.
const SAVE_AFTER: Duration = Duration::from_secs(10);
/// Number of ids per listing.
const IDS_PER_LISTING: usize = 512;
/// Retry delay after the volume could not be listed.
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// Retry delay after a failed checkpoint write. A volume goes offline if it has I/O errors in too
/// many 10 s windows, so frequent retries of one bad file could take it offline. A full disk may
/// also stay full for a long time.
const SAVE_RETRY_DELAY: Duration = Duration::from_secs(60);

/// Ids prefetched for the current pass.
#[derive(Default)]
struct PrefetchedIds {
    ids: VecDeque<ChunkId>,
    /// The chunk id that precedes `ids`.
    after: Option<ChunkId>,
}

/// Spawns the scrub task of each volume.
pub(crate) fn start(node: &Arc<StorageNode>) {
    for scrubber in node.scrubbers() {
        let span = tracing::error_span!("scrub", disk = %scrubber.volume().path().display());
        let task = run_until_stop(scrubber.clone(), node.clone());
        node.tasks().spawn(task.instrument(span));
    }
}

async fn run_until_stop(scrubber: Arc<Scrubber>, node: Arc<StorageNode>) {
    let stop = node.tasks().stop_token().clone();
    stop.run_until_cancelled(run(&scrubber, &node)).await;
    // Save the progress, so that a restart does not repeat it.
    if let Err(error) = save(&scrubber, &node).await {
        warn_unsaved(&error);
    }
}

/// Scrubs until cancelled.
///
/// # Cancel safety
/// Cancel safe: chunks that were verified but not recorded are verified again.
async fn run(scrubber: &Arc<Scrubber>, node: &Arc<StorageNode>) {
    let mut prefetched = PrefetchedIds::default();
    let mut saved_at = Instant::now();
    let mut unsaved_chunks = 0;
    let mut failed: Option<Instant> = None;
    loop {
        let is_due = scrubber.is_unsaved()
            || unsaved_chunks >= SAVE_CHUNKS
            || (unsaved_chunks > 0 && saved_at.elapsed() >= SAVE_AFTER);
        if is_due && failed.is_none_or(|failed| failed.elapsed() >= SAVE_RETRY_DELAY) {
            let error = save(scrubber, node).await.err();
            if let Some(error) = error.as_ref().filter(|_| failed.is_none()) {
                warn_unsaved(error);
            }
            saved_at = Instant::now();
            unsaved_chunks = 0;
            failed = error.map(|_| Instant::now());
        }
        let delay = match scrubber.next_step(unix_now_ns()) {
            ScrubStep::Sleep(delay) => delay,
            ScrubStep::Read(cursor) => match step(scrubber, node, cursor, &mut prefetched).await {
                Ok(pause) => {
                    unsaved_chunks += 1;
                    pause
                }
                Err(error) => {
                    tracing::warn!(%error, "scrub step failed; retrying");
                    RETRY_DELAY
                }
            },
        };
        let delay = if failed.is_some() {
            delay.min(SAVE_RETRY_DELAY)
        } else {
            delay
        };
        // Yields to other tasks even if the delay is zero.
        tokio::select! {
            () = sleep(delay) => {}
            // A scrub command from the leader, such as a pause, wakes this task. Retry a failed
            // save at once, because the leader waits until the command is persisted.
            () = scrubber.wait_for_wake() => failed = None,
        }
    }
}

/// Saves the checkpoint, unless the volume is offline: a different disk may be mounted in its
/// place. A read-only volume is still scrubbed and acknowledges commands, but keeps its checkpoint
/// only in memory.
///
/// # Errors
/// The checkpoint cannot be written. It stays marked as unsaved.
async fn save(scrubber: &Arc<Scrubber>, node: &StorageNode) -> Result<(), EngineError> {
    if scrubber.volume().offline_reason().is_some() {
        return Ok(());
    }
    let checkpoint = scrubber.begin_save();
    failpoint::hit(Failpoint::ScrubVerified);
    let volume = scrubber.volume().clone();
    node.run_io(move |_| {
        volume.check_mounted()?;
        let saved = volume.with_engine(|_| {
            let path = volume.path();
            checkpoint
                .save(path)
                .map_err(|error| EngineError::io("write the checkpoint in", path, error))
        });
        match saved {
            Err(error) if error.is_read_only() => Ok(()),
            saved => saved,
        }
    })
    .await
    .inspect_err(|_| scrubber.save_failed())?;
    if scrubber.save_succeeded(&checkpoint) {
        // The checkpoint includes a new scrub command. Send a heartbeat now, because the leader is
        // waiting to hear that the command is persisted.
        node.changes().wake();
    }
    Ok(())
}

/// Warns that a restart would repeat part of the pass and lose the last commands.
fn warn_unsaved(error: &EngineError) {
    tracing::warn!(%error, "cannot write the scrub checkpoint");
}

/// Verifies the chunk after `cursor`, or finishes the pass. Returns the delay before the next step.
async fn step(
    scrubber: &Arc<Scrubber>,
    node: &Arc<StorageNode>,
    cursor: Option<ChunkId>,
    prefetched: &mut PrefetchedIds,
) -> Result<Duration, EngineError> {
    // List again if the prefetched ids are used up or the cursor has moved: the pass was restarted,
    // the volume came back with an older checkpoint, or the last step failed.
    if prefetched.ids.is_empty() || prefetched.after != cursor {
        let volume = scrubber.volume().clone();
        let list = scrubber.volume().run_in_background(move |engine| {
            let ids = engine.ids(cursor, IDS_PER_LISTING)?;
            // An empty list ends the pass, unless the disk was unmounted or replaced.
            if ids.is_empty() {
                volume.check_mounted()?;
            }
            Ok(ids)
        });
        let ids = list.await?;
        *prefetched = PrefetchedIds {
            ids: ids.into(),
            after: cursor,
        };
    }
    let Some(id) = prefetched.ids.pop_front() else {
        if let Some(pass) = scrubber.finish_pass(cursor) {
            report_pass(node, scrubber.volume(), pass);
        }
        return Ok(Duration::ZERO);
    };
    prefetched.after = Some(id);
    let volume = scrubber.volume().clone();
    let verify = move || {
        let started = Instant::now();
        let outcome =
            volume.with_engine(|engine| engine.verify_or_quarantine(id, OnUnreadable::Fail));
        (outcome, started.elapsed())
    };
    let queue = scrubber.volume().queue();
    let (outcome, duration) = queue
        .run(IoClass::Background, IoSize::Large, verify)
        .await?;
    let intact_bytes = match outcome {
        Ok(VerifyOutcome::Intact(info)) => Some(info.length),
        Ok(VerifyOutcome::Missing) => None,
        Ok(VerifyOutcome::Quarantined { reason }) => {
            node.on_quarantined(scrubber.volume(), id, reason);
            None
        }
        Ok(VerifyOutcome::QuarantineFailed { .. }) => {
            scrubber.record_corrupt();
            node.verify_queue().suspect(id);
            None
        }
        Err(error) => {
            tracing::info!(chunk = %id, %error, "cannot read a replica; verification will be retried");
            node.verify_queue().suspect(id);
            None
        }
    };
    let read = ScrubbedChunk {
        after: cursor,
        id,
        intact_bytes,
        duration,
    };
    Ok(scrubber.advance(read))
}

fn report_pass(node: &StorageNode, volume: &Volume, pass: ScrubPass) {
    tracing::info!(
        chunks = pass.chunks,
        bytes = pass.bytes,
        bad = pass.bad,
        "scrub pass finished"
    );
    node.changes()
        .record_event(volume.event(DiskEventKind::Pass(pass)));
    // A pass reads only the files that exist, so request a full chunk report to reveal files that
    // have disappeared. For a parity chunk, which clients do not normally read, nothing else would
    // notice the loss.
    node.changes().request_full_report();
}

#[cfg(test)]
mod tests {
    use std::fs;

    use dfs_types::disk_report::{ScrubAction, ScrubCommand};

    use super::*;
    use crate::scrub::checkpoint::ScrubCheckpoint;

    #[tokio::test]
    async fn failed_checkpoint_write_is_retried() {
        let dir = tempfile::tempdir().expect("tmp");
        let node = crate::test_support::node_with_one_volume(dir.path());
        let scrubber = node.scrubbers()[0].clone();
        // A directory at the path of the temporary file makes the save fail.
        let obstacle = dir.path().join("SCRUB.tmp");
        fs::create_dir(&obstacle).expect("mkdir");
        scrubber.apply_command(ScrubCommand {
            seq: 1,
            action: ScrubAction::Pause,
        });
        save(&scrubber, &node)
            .await
            .expect_err("the temporary path is a directory");
        assert!(scrubber.is_unsaved() && !scrubber.has_saved(1));
        fs::remove_dir(&obstacle).expect("rmdir");
        let is_saved = async {
            while !scrubber.has_saved(1) {
                node.changes().wait_for_wake().await;
            }
        };
        tokio::select! {
            () = run(&scrubber, &node) => {}
            () = is_saved => {}
        }
        assert!(ScrubCheckpoint::load(dir.path()).is_some_and(|saved| saved.paused));
    }
}
