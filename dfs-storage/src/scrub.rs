//! The schedule and progress of the scrub, which periodically verifies every chunk of a volume. One
//! traversal of all chunks is a *pass*.
//!
//! ```text
//!   Waiting ──interval elapsed, or `start`──► Running (in id order) ──end──► Waiting
//!                                                │ ▲
//!                                          `pause` `resume`
//! ```
//!
//! Progress is saved in the volume's `SCRUB` file (see [`checkpoint`]), so a restart rereads only a
//! few chunks. The `pace` module computes the delay between chunks, and `tasks::scrub` reads the
//! chunks.
//!
//! An administrator's command (start, pause or resume) arrives from the metadata leader with a
//! sequence number, and applies to all volumes of a node. Each volume persists the sequence numbers
//! of the last commands. A volume that was offline can therefore find the commands that it missed
//! from the other volumes, even after a restart.

pub mod checkpoint;
mod pace;

use std::{sync::Arc, time::Duration};

use dfs_os::clock::unix_now_ns;
use dfs_process::data_dir::AsText;
use dfs_types::{
    ChunkId,
    disk_report::{ScrubAction, ScrubCommand, ScrubPass, ScrubReport, ScrubState},
};
use parking_lot::{Mutex, MutexGuard};
use tokio::{sync::Notify, time::Instant};

use self::{
    checkpoint::{PassProgress, ScrubCheckpoint},
    pace::{RemainingWork, ScrubPacer},
};
use crate::volume::Volume;

/// Scrub schedule and throttling.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct ScrubSettings {
    /// Time between the starts of two passes; `None` to scrub only on request.
    pub interval: Option<Duration>,
    /// Delay between chunks, as a multiple of the average time to read one.
    pub tranquility: f64,
}

/// The scrubber of one volume.
#[derive(Debug)]
pub struct Scrubber {
    volume: Arc<Volume>,
    settings: ScrubSettings,
    state: Mutex<ScrubberState>,
    wake: Notify,
}

#[derive(Debug)]
struct ScrubberState {
    checkpoint: ScrubCheckpoint,
    pace: ScrubPacer,
    /// Whether the checkpoint must be saved immediately.
    unsaved: bool,
    /// Whether the volume had no checkpoint when it last came online.
    is_new: bool,
    /// Sequence number of the last persisted command.
    saved_command: u64,
}

/// The next step of the scrubber.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) enum ScrubStep {
    /// Sleep for this long, or until a command arrives.
    Sleep(Duration),
    /// Verify the chunk after this id.
    Read(Option<ChunkId>),
}

/// The result of a [`ScrubStep::Read`].
pub(crate) struct ScrubbedChunk {
    /// The cursor at which the step began.
    pub(crate) after: Option<ChunkId>,
    pub(crate) id: ChunkId,
    /// The length of the chunk if it is intact.
    pub(crate) intact_bytes: Option<u32>,
    pub(crate) duration: Duration,
}

/// Maximum sleep time, after which the wall clock is read again because it may have been adjusted.
const SLEEP_MAX: Duration = Duration::from_secs(60);

impl Scrubber {
    /// Creates the scrubber of `volume` from its checkpoint. Blocks.
    #[must_use]
    pub fn open(volume: Arc<Volume>, settings: ScrubSettings) -> Self {
        let (checkpoint, is_new) = load(&volume, settings);
        let pace = ScrubPacer::new(settings.tranquility);
        let saved = checkpoint.last_command;
        let state = ScrubberState {
            checkpoint,
            pace,
            unsaved: true,
            is_new,
            saved_command: saved,
        };
        Self {
            volume,
            settings,
            state: Mutex::new(state),
            wake: Notify::new(),
        }
    }

    /// Reloads the checkpoint of a volume that is back online, and applies the commands that it
    /// missed. Blocks.
    pub fn reload(&self) {
        let (checkpoint, is_new) = load(&self.volume, self.settings);
        {
            let mut state = self.state();
            // The in-memory state includes all commands received while the volume was offline.
            let latest = std::mem::replace(&mut state.checkpoint, checkpoint);
            state.is_new = is_new;
            state.saved_command = checkpoint.last_command;
            state.unsaved = true;
            state.catch_up(&latest);
        }
        self.wake.notify_one();
    }

    /// Returns the sequence number of the last applied command, or 0.
    pub(crate) fn last_command(&self) -> u64 {
        self.state().checkpoint.last_command
    }

    /// Returns whether `seq` is the last command persisted on this volume.
    pub(crate) fn has_saved(&self, seq: u64) -> bool {
        self.state().saved_command == seq
    }

    fn state(&self) -> MutexGuard<'_, ScrubberState> {
        self.state.lock()
    }

    /// Returns the volume.
    #[must_use]
    pub fn volume(&self) -> &Arc<Volume> {
        &self.volume
    }

    /// Applies a command. It is persisted shortly afterwards, or when the volume is back online.
    pub fn apply_command(&self, ScrubCommand { seq, action }: ScrubCommand) {
        {
            let mut state = self.state();
            match action {
                ScrubAction::Start => {
                    state.begin_pass(unix_now_ns());
                    state.checkpoint.last_start_command = seq;
                }
                ScrubAction::Pause => state.checkpoint.paused = true,
                ScrubAction::Resume => state.checkpoint.paused = false,
            }
            state.checkpoint.last_command = seq;
            state.unsaved = true;
        }
        tracing::info!(disk = %self.volume.path().display(), ?action, "received a scrub command");
        self.wake.notify_one();
    }

    /// Counts a corrupt replica on this volume, whether the scrubber or a reader found it.
    pub fn record_corrupt(&self) {
        if let Some(pass) = &mut self.state().checkpoint.pass {
            pass.bad += 1;
        }
    }

    /// Returns the number of chunks on the volume, without I/O; 0 if the volume is offline.
    fn stored_chunks(&self) -> u64 {
        self.volume
            .with_engine(|engine| Ok(engine.counts().0))
            .unwrap_or(0)
    }

    /// Returns the current scrub status.
    #[must_use]
    pub fn report(&self) -> ScrubReport {
        let state = self.state();
        let ScrubCheckpoint {
            paused,
            next_ns,
            pass,
            last,
            ..
        } = &state.checkpoint;
        let pass = pass.unwrap_or_default();
        let done_fraction = pass.done_fraction(self.stored_chunks());
        let running = state.checkpoint.pass.is_some();
        let scrub_state = match (paused, running, self.settings.interval) {
            (true, ..) => ScrubState::Paused,
            (false, true, _) => ScrubState::Running,
            (false, false, Some(_)) => ScrubState::Waiting,
            (false, false, None) => ScrubState::Off,
        };
        let rate = if scrub_state == ScrubState::Running {
            state.pace.rate(Instant::now())
        } else {
            None
        };
        ScrubReport {
            state: scrub_state,
            started_ns: pass.started_ns,
            chunks: pass.chunks,
            bytes: pass.bytes,
            corrupt: pass.bad,
            progress: if running { done_fraction } else { 0.0 },
            bytes_per_s: rate.map_or(0.0, |rate| rate.bytes_per_s),
            eta_ms: rate
                .and_then(|rate| rate.eta(done_fraction))
                .map(|eta| u64::try_from(eta.as_millis()).unwrap_or(u64::MAX)),
            next_ns: if self.settings.interval.is_some() && !running {
                *next_ns
            } else {
                0
            },
            last: *last,
        }
    }

    /// Returns the start time of the last pass that covered the chunk, in nanoseconds since the
    /// Unix epoch, or 0 if there is none. The chunk was intact at or after that time.
    #[must_use]
    pub fn verified_ns(&self, id: ChunkId) -> i64 {
        let state = self.state();
        let current_pass = state
            .checkpoint
            .pass
            .filter(|pass| pass.last_chunk().is_some_and(|cursor| id <= cursor));
        current_pass
            .map(|pass| pass.started_ns)
            .or(state.checkpoint.last.map(|pass| pass.started_ns))
            .unwrap_or(0)
    }

    pub(crate) fn next_step(&self, now_ns: i64) -> ScrubStep {
        let mut state = self.state();
        if state.checkpoint.paused || self.volume.offline_reason().is_some() {
            return ScrubStep::Sleep(SLEEP_MAX);
        }
        if let Some(pass) = state.checkpoint.pass {
            return ScrubStep::Read(pass.last_chunk());
        }
        let Some(interval) = self.settings.interval else {
            return ScrubStep::Sleep(SLEEP_MAX);
        };
        // The interval may have been shortened, or the clock may have been wrong when the pass was
        // scheduled.
        let next_ns = state
            .checkpoint
            .next_ns
            .min(now_ns.saturating_add(nanos(interval)));
        state.checkpoint.next_ns = next_ns;
        let wait_ns = next_ns.saturating_sub(now_ns);
        if wait_ns > 0 {
            return ScrubStep::Sleep(Duration::from_nanos(wait_ns.unsigned_abs()).min(SLEEP_MAX));
        }
        state.begin_pass(now_ns);
        ScrubStep::Read(None)
    }

    /// Waits until a command arrives or the volume is back online.
    pub(crate) async fn wait_for_wake(&self) {
        self.wake.notified().await;
    }

    /// Returns whether the checkpoint must be saved immediately.
    pub(crate) fn is_unsaved(&self) -> bool {
        self.state().unsaved
    }

    /// Returns the checkpoint to save. [`Self::save_succeeded`] or [`Self::save_failed`] must
    /// follow.
    pub(crate) fn begin_save(&self) -> ScrubCheckpoint {
        let mut state = self.state();
        state.unsaved = false;
        state.checkpoint
    }

    /// Records that `checkpoint` has been saved. Returns whether it contains a command that was not
    /// saved before.
    pub(crate) fn save_succeeded(&self, checkpoint: &ScrubCheckpoint) -> bool {
        let command = checkpoint.last_command;
        std::mem::replace(&mut self.state().saved_command, command) != command
    }

    pub(crate) fn save_failed(&self) {
        self.state().unsaved = true;
    }

    /// Advances the cursor past a chunk. Returns the delay before the next step.
    pub(crate) fn advance(&self, read: ScrubbedChunk) -> Duration {
        let state = &mut *self.state();
        state.pace.record_step(read.duration);
        let pass = state.checkpoint.pass.as_mut();
        let Some(pass) = pass.filter(|pass| pass.last_chunk() == read.after) else {
            return Duration::ZERO; // the pass was restarted meanwhile
        };
        pass.cursor = Some(AsText(read.id));
        if let Some(bytes) = read.intact_bytes {
            pass.chunks += 1;
            pass.bytes += u64::from(bytes);
        }
        let stored_chunks = self.stored_chunks();
        let done_fraction = pass.done_fraction(stored_chunks);
        state
            .pace
            .record_progress(Instant::now(), pass.bytes, done_fraction);
        let time = self.settings.interval.map(|interval| {
            let deadline_ns = pass.started_ns.saturating_add(nanos(interval));
            Duration::from_nanos(
                u64::try_from(deadline_ns.saturating_sub(unix_now_ns())).unwrap_or(0),
            )
        });
        let chunks = stored_chunks.saturating_sub(pass.chunks) as f64;
        state.pace.next_delay(RemainingWork { chunks, time })
    }

    /// Finishes the pass in progress and schedules the next, given that no chunk follows `cursor`.
    /// Returns `None` if the pass is no longer at `cursor`, because it was restarted meanwhile.
    pub(crate) fn finish_pass(&self, cursor: Option<ChunkId>) -> Option<ScrubPass> {
        let now_ns = unix_now_ns();
        let mut state = self.state();
        let pass = &mut state.checkpoint.pass;
        let progress = pass.take_if(|pass| pass.last_chunk() == cursor)?;
        let interval = self.settings.interval.unwrap_or_default();
        state.checkpoint.next_ns = progress
            .started_ns
            .saturating_add(nanos(interval))
            .max(now_ns);
        state.checkpoint.last = Some(ScrubPass {
            started_ns: progress.started_ns,
            ended_ns: now_ns,
            chunks: progress.chunks,
            bytes: progress.bytes,
            bad: progress.bad,
        });
        state.unsaved = true;
        state.checkpoint.last
    }
}

/// Applies to each volume the commands that it missed while it was offline.
pub(crate) fn catch_up(scrubbers: &[Arc<Scrubber>]) {
    let latest = scrubbers
        .iter()
        .map(|scrubber| scrubber.state().checkpoint)
        .max_by_key(|applied| applied.last_command);
    let latest = latest.unwrap_or_default();
    for scrubber in scrubbers {
        scrubber.state().catch_up(&latest);
        scrubber.wake.notify_one();
    }
}

/// Loads the checkpoint of a volume. If there is none, returns a new one and `true`.
fn load(volume: &Volume, settings: ScrubSettings) -> (ScrubCheckpoint, bool) {
    let now_ns = unix_now_ns();
    // An offline volume may hang, so it is not read until it is back online.
    let saved = if volume.offline_reason().is_none() {
        ScrubCheckpoint::load(volume.path())
    } else {
        None
    };
    if let Some(saved) = saved {
        return (saved, false);
    }
    // Replicas on a new volume were verified when they were written. The first pass is staggered by
    // volume id, so that nodes started together do not scrub at the same time.
    let half_interval = settings.interval.unwrap_or_default() / 2;
    let stagger_fraction = f64::from(volume.id().as_bytes()[0]) / 256.0;
    let next_ns = now_ns.saturating_add(nanos(
        half_interval + half_interval.mul_f64(stagger_fraction),
    ));
    (
        ScrubCheckpoint {
            next_ns,
            ..ScrubCheckpoint::default()
        },
        true,
    )
}

impl ScrubberState {
    /// Applies the commands in `latest` that this volume missed. A missed start command is skipped
    /// on a new volume, whose replicas were verified when they were written.
    fn catch_up(&mut self, latest: &ScrubCheckpoint) {
        let applied = self.checkpoint.last_command;
        if latest.last_command <= applied {
            return;
        }
        if latest.last_start_command > applied && !self.is_new {
            self.begin_pass(unix_now_ns());
        }
        self.checkpoint.paused = latest.paused;
        self.checkpoint.last_command = latest.last_command;
        self.checkpoint.last_start_command = latest.last_start_command;
        self.unsaved = true;
    }

    fn begin_pass(&mut self, now_ns: i64) {
        self.checkpoint.pass = Some(PassProgress {
            started_ns: now_ns,
            ..PassProgress::default()
        });
        self.checkpoint.paused = false;
        self.pace.reset_rate();
        self.unsaved = true;
    }
}

fn nanos(span: Duration) -> i64 {
    i64::try_from(span.as_nanos()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: Duration = Duration::from_secs(24 * 3600);

    #[test]
    fn pass_restarted_during_its_last_step_is_not_finished() {
        let dir = tempfile::tempdir().expect("tmp");
        let (volume, _) = crate::test_support::open_volume(dir.path());
        let scrubber = Scrubber::open(
            volume,
            ScrubSettings {
                interval: None,
                tranquility: 1.0,
            },
        );
        let start = |seq| {
            scrubber.apply_command(ScrubCommand {
                seq,
                action: ScrubAction::Start,
            });
        };
        let last = ChunkId([7; ChunkId::LEN]);
        start(1);
        let read = ScrubbedChunk {
            after: None,
            id: last,
            intact_bytes: Some(1),
            duration: Duration::ZERO,
        };
        scrubber.advance(read);
        assert_eq!(scrubber.next_step(0), ScrubStep::Read(Some(last)));
        start(2);
        assert!(scrubber.finish_pass(Some(last)).is_none());
        assert_eq!(scrubber.next_step(0), ScrubStep::Read(None));
    }

    #[test]
    fn pass_scheduled_with_wrong_clock_starts_after_one_interval() {
        let dir = tempfile::tempdir().expect("tmp");
        let (volume, _) = crate::test_support::open_volume(dir.path());
        let scrubber = Scrubber::open(
            volume,
            ScrubSettings {
                interval: Some(DAY),
                tranquility: 1.0,
            },
        );
        let now_ns = unix_now_ns();
        scrubber.state().checkpoint.next_ns = now_ns + nanos(DAY * 365);
        assert_eq!(scrubber.next_step(now_ns), ScrubStep::Sleep(SLEEP_MAX));
        assert_eq!(
            scrubber.next_step(now_ns + nanos(DAY) - 1),
            ScrubStep::Sleep(Duration::from_nanos(1))
        );
        assert_eq!(
            scrubber.next_step(now_ns + nanos(DAY)),
            ScrubStep::Read(None)
        );
    }
}
