//! Runs a scrub.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use dfs_common::{
    ChunkId,
    clock::unix_now_ns,
    crash::{self, Point},
    disk::{DiskEvent, DiskNotice, ScrubPass},
};
use dfs_proto::status::RpcError;
use tokio::time::{Instant, sleep};

use super::{Next, SAVE_AFTER, SAVE_CHUNKS, Scrub, checkpoint::Pass, nanos, pace::Left};
use crate::{
    engine::{EngineError, Judged},
    node::Node,
};

/// Ids listed at once.
const IDS: usize = 512;
/// Pause before a pass continues if the disk cannot be listed.
const TROUBLE: Duration = Duration::from_secs(10);
/// Pause before the progress is saved again if that has failed. A disk that is full may stay so for long. And a disk is taken
/// out if it fails in many ten seconds of five minutes, but must not be for one bad file.
const SAVE_AGAIN_AFTER: Duration = if cfg!(test) {
    SAVE_AFTER
} else {
    Duration::from_secs(60)
};

/// The chunks that a pass reads next.
#[derive(Default)]
struct Ahead {
    ids: VecDeque<ChunkId>,
    /// The chunk before them.
    after: Option<ChunkId>,
}

/// Scrubs until it is cancelled.
///
/// # Cancel safety
/// Cancel safe: chunks that were read but not noted are read again.
pub(super) async fn run(scrub: &Arc<Scrub>, node: &Arc<Node>) {
    let mut ahead = Ahead::default();
    let mut saved = (Instant::now(), 0);
    let mut failed: Option<Instant> = None;
    loop {
        let is_due = scrub.state().unsaved
            || saved.1 >= SAVE_CHUNKS
            || (saved.1 > 0 && saved.0.elapsed() >= SAVE_AFTER);
        if is_due && failed.is_none_or(|failed| failed.elapsed() >= SAVE_AGAIN_AFTER) {
            let error = save(scrub, node).await.err();
            if let Some(error) = error.as_ref().filter(|_| failed.is_none()) {
                warn_unsaved(scrub, error);
            }
            saved = (Instant::now(), 0);
            failed = error.map(|_| Instant::now());
        }
        let rest = match scrub.next(unix_now_ns()) {
            Next::Rest(rest) => rest,
            Next::Read(cursor) => match step(scrub, node, cursor, &mut ahead).await {
                Ok(pause) => {
                    saved.1 += 1;
                    pause
                }
                Err(error) => {
                    tracing::warn!(disk = %scrub.disk.path().display(), %error, "the scrub cannot go on at the moment");
                    TROUBLE
                }
            },
        };
        let rest = if failed.is_some() {
            rest.min(SAVE_AGAIN_AFTER)
        } else {
            rest
        };
        // Even without a pause, other tasks get their turn here.
        tokio::select! {
            () = sleep(rest) => {}
            // An order is tried at once, because whoever gave it waits until it is saved.
            () = scrub.wake.notified() => failed = None,
        }
    }
}

/// Saves the progress on the disk, unless the disk was taken out: another one may be in its place.
///
/// # Errors
/// Why it cannot be written. It stays marked as unsaved then.
pub(super) async fn save(scrub: &Arc<Scrub>, node: &Node) -> Result<(), String> {
    if scrub.disk.failure().is_some() {
        return Ok(());
    }
    let checkpoint = {
        let mut state = scrub.state();
        state.unsaved = false;
        state.checkpoint
    };
    crash::point(Point::ScrubVerified);
    let disk = scrub.disk.clone();
    let save = move || {
        let path = disk.path();
        disk.must_be_there()?;
        disk.with(|_| {
            checkpoint
                .save(path)
                .map_err(|error| EngineError::io("write the checkpoint in", path, error))
        })
    };
    let saved = node.pool.run(save).await;
    let error = match saved {
        Ok(Ok(())) => {
            let before = std::mem::replace(&mut scrub.state().saved, checkpoint.ordered);
            if before != checkpoint.ordered {
                // Whoever gave the order waits until it cannot be lost.
                node.changes.wake();
            }
            return Ok(());
        }
        Ok(Err(error)) => error.to_string(),
        Err(error) => error.to_string(),
    };
    scrub.state().unsaved = true;
    Err(error)
}

/// Warns that a restart would repeat a part of the pass and forget the last orders.
pub(super) fn warn_unsaved(scrub: &Scrub, error: &str) {
    tracing::warn!(disk = %scrub.disk.path().display(), error, "the checkpoint of the scrub cannot be written");
}

/// Reads the chunk after `cursor`, or ends the pass. Returns the following pause.
async fn step(
    scrub: &Arc<Scrub>,
    node: &Arc<Node>,
    cursor: Option<ChunkId>,
    ahead: &mut Ahead,
) -> Result<Duration, RpcError> {
    // The list is used up, or the pass goes on elsewhere: it was restarted, its disk has come back with an older state,
    // or the last chunk could not be judged.
    if ahead.ids.is_empty() || ahead.after != cursor {
        let disk = scrub.disk.clone();
        let list = move || {
            let ids = disk.with(|engine| engine.ids(cursor, IDS))?;
            // An empty list is the end of the pass, unless a different directory was listed.
            if ids.is_empty() {
                disk.must_be_there()?;
            }
            Ok::<_, EngineError>(ids)
        };
        let ids = node
            .pool
            .run(list)
            .await?
            .map_err(|error| RpcError::new(error.code(), error.to_string()))?;
        *ahead = Ahead {
            ids: ids.into(),
            after: cursor,
        };
    }
    let Some(id) = ahead.ids.pop_front() else {
        end(scrub, node);
        return Ok(Duration::ZERO);
    };
    ahead.after = Some(id);
    let started = Instant::now();
    let disk = scrub.disk.clone();
    let judged = node
        .pool
        .run(move || disk.with(|engine| engine.judge(id, false)))
        .await?;
    let took = started.elapsed();
    let bytes = match judged {
        Ok(Judged::Whole(facts)) => Some(facts.length),
        Ok(Judged::Missing) => None,
        Ok(Judged::SetAside { reason }) => {
            node.copy_set_aside(&scrub.disk, id, reason);
            None
        }
        Ok(Judged::Stays { .. }) => {
            scrub.note_bad();
            node.checks.suspect(id);
            None
        }
        Err(error) => {
            tracing::info!(chunk = %id, %error, "a copy cannot be read; it will be checked again");
            node.checks.suspect(id);
            None
        }
    };
    Ok(note(scrub, node, (cursor, id), bytes, took))
}

/// Notes that the chunk after `from` was read. Returns the following pause.
fn note(
    scrub: &Scrub,
    node: &Node,
    (from, id): (Option<ChunkId>, ChunkId),
    bytes: Option<u32>,
    took: Duration,
) -> Duration {
    let mut state = scrub.state();
    state.pace.step(took);
    let Some(pass) = state
        .checkpoint
        .pass
        .as_mut()
        .filter(|pass| pass.cursor == from)
    else {
        return Duration::ZERO; // the pass was restarted meanwhile
    };
    pass.cursor = Some(id);
    if let Some(bytes) = bytes {
        pass.chunks = pass.chunks + 1;
        pass.bytes = pass.bytes + u64::from(bytes);
    }
    let pass = *pass;
    state.pace.sample(Instant::now(), pass.bytes, pass.done());
    let time = scrub.deadline_ns(pass).map(|deadline| {
        Duration::from_nanos(u64::try_from(deadline.saturating_sub(unix_now_ns())).unwrap_or(0))
    });
    let chunks =
        scrub.disk.with(|engine| Ok(engine.counts().0)).unwrap_or(0) as f64 * (1.0 - pass.done());
    state.pace.pause(node.pool.busy(), Left { chunks, time })
}

/// Ends the pass. Every chunk that was on the disk when the pass came by has been read.
fn end(scrub: &Scrub, node: &Node) {
    let now_ns = unix_now_ns();
    let mut state = scrub.state();
    let Some(Pass {
        started_ns,
        chunks,
        bytes,
        bad,
        ..
    }) = state.checkpoint.pass.take()
    else {
        return;
    };
    let pass = ScrubPass {
        started_ns,
        ended_ns: now_ns,
        chunks,
        bytes,
        bad,
    };
    state.checkpoint.last = Some(pass);
    let interval = scrub.settings.interval.unwrap_or_default();
    state.checkpoint.next_ns = started_ns.saturating_add(nanos(interval)).max(now_ns);
    state.unsaved = true;
    drop(state);
    tracing::info!(disk = %scrub.disk.path().display(), chunks, bytes, bad, "a pass of the scrub is done");
    let id = scrub.disk.id();
    let path = scrub.disk.path().display().to_string();
    node.changes.notice(DiskNotice {
        id,
        path,
        what: DiskEvent::Pass(pass),
    });
}

#[cfg(test)]
mod tests {
    use std::fs;

    use dfs_common::disk::{ScrubOrder, ScrubVerb};

    use super::*;
    use crate::scrub::checkpoint::Checkpoint;

    #[tokio::test]
    async fn an_order_that_could_not_be_saved_is_saved_later() {
        let dir = tempfile::tempdir().expect("tmp");
        let node = Node::with_disk(dir.path());
        let scrub = node.scrubs[0].clone();
        // A directory in the place of the temporary file makes the save fail.
        let obstacle = dir.path().join("SCRUB.tmp");
        fs::create_dir(&obstacle).expect("mkdir");
        scrub.order(ScrubOrder {
            number: 1,
            verb: ScrubVerb::Pause,
        });
        save(&scrub, &node).await.expect_err("in the way");
        assert!(scrub.state().unsaved && !scrub.has_saved(1));
        fs::remove_dir(&obstacle).expect("rmdir");
        let is_saved = async {
            while !scrub.has_saved(1) {
                node.changes.woken().await;
            }
        };
        tokio::select! {
            () = run(&scrub, &node) => {}
            () = is_saved => {}
        }
        assert!(Checkpoint::load(dir.path()).is_some_and(|saved| saved.paused));
    }
}
