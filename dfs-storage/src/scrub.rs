//! The scrub of a disk: reads every chunk on it in full and checks it, again and again.
//!
//! ```text
//!   Waiting ──time of the next pass, or `start`──► Running: one chunk, a pause, the next, in id order ──end──► Waiting
//!                                                     │ ▲
//!                                                `pause` `resume`
//! ```
//!
//! The progress of a pass is saved in the file `SCRUB` of the data directory (see [`checkpoint`]), so that a restart
//! continues there and reads at most `SAVE_CHUNKS` chunks twice. The length of the pauses is decided in `pace`. Reads
//! run on the disk pool like all other disk work. A bad copy is set aside by the engine and reported by the node.
//!
//! An order applies to all disks of a node. Each one saves the numbers of the last orders, so a disk that was away learns
//! from the others what it has missed, also after a restart.

pub mod checkpoint;
mod pace;
mod run;

use std::{sync::Arc, time::Duration};

use dfs_common::{
    ChunkId,
    clock::unix_now_ns,
    disk::{ScrubOrder, ScrubReport, ScrubState, ScrubVerb},
};
use parking_lot::{Mutex, MutexGuard};
use tokio::{sync::Notify, time::Instant};

use crate::{disks::Disk, node::Node};
use checkpoint::{Checkpoint, Pass};
use pace::Pace;

/// A pass is saved after this many chunks: a quarter of a GiB, which is read again in seconds.
const SAVE_CHUNKS: u64 = 64;
/// Or after this time.
const SAVE_AFTER: Duration = if cfg!(test) {
    Duration::from_millis(20)
} else {
    Duration::from_secs(10)
};

/// When and how a node scrubs its disks.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Settings {
    /// Time from the start of a pass to the start of the next one; `None`: passes start only on request.
    pub interval: Option<Duration>,
    /// Length of the pauses as a multiple of the average time to read a chunk.
    pub tranquility: f64,
}

/// The scrub of one disk.
#[derive(Debug)]
pub struct Scrub {
    disk: Arc<Disk>,
    settings: Settings,
    state: Mutex<State>,
    wake: Notify,
}

#[derive(Debug)]
struct State {
    checkpoint: Checkpoint,
    pace: Pace,
    /// Whether an important change has not been saved yet.
    unsaved: bool,
    /// Whether the disk had no saved state when it was last taken into use.
    is_new: bool,
    /// Number of the last order that is saved on the disk.
    saved: u64,
}

/// What to do next.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Next {
    /// Rest for this long, unless an order comes.
    Rest(Duration),
    /// Read the chunk after this one.
    Read(Option<ChunkId>),
}

/// Longest rest. The wall clock may be changed, so it is not trusted for longer.
const REST_MAX: Duration = Duration::from_secs(60);

impl Scrub {
    /// The scrub of `disk`, in the state in which it was saved. Reads the checkpoint, so it blocks.
    #[must_use]
    pub fn open(disk: Arc<Disk>, settings: Settings) -> Self {
        let (checkpoint, is_new) = load(&disk, settings);
        let pace = Pace::new(settings.tranquility);
        let saved = checkpoint.ordered;
        let state = State {
            checkpoint,
            pace,
            unsaved: true,
            is_new,
            saved,
        };
        Self {
            disk,
            settings,
            state: Mutex::new(state),
            wake: Notify::new(),
        }
    }

    /// Loads the saved state from a disk that has come back, and carries out the orders given since it was saved.
    /// Blocks.
    pub fn reload(&self) {
        let (checkpoint, is_new) = load(&self.disk, self.settings);
        {
            let mut state = self.state();
            // It was given all orders in the meantime, but could not save them.
            let latest = std::mem::replace(&mut state.checkpoint, checkpoint);
            state.is_new = is_new;
            state.saved = checkpoint.ordered;
            state.unsaved = true;
            state.catch_up(&latest);
        }
        self.wake.notify_one();
    }

    /// Number of the last order that was carried out; 0 for none.
    pub(crate) fn ordered(&self) -> u64 {
        self.state().checkpoint.ordered
    }

    /// Whether the order `number` was the last one, and is saved on this disk.
    pub(crate) fn has_saved(&self, number: u64) -> bool {
        self.state().saved == number
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// The disk.
    #[must_use]
    pub fn disk(&self) -> &Arc<Disk> {
        &self.disk
    }

    /// Carries out an order. The change is saved a moment later, or when the disk has come back.
    pub fn order(&self, ScrubOrder { number, verb }: ScrubOrder) {
        {
            let mut state = self.state();
            match verb {
                ScrubVerb::Start => {
                    state.begin(unix_now_ns());
                    state.checkpoint.started = number;
                }
                ScrubVerb::Pause => state.checkpoint.paused = true,
                ScrubVerb::Resume => state.checkpoint.paused = false,
            }
            state.checkpoint.ordered = number;
            state.unsaved = true;
        }
        tracing::info!(disk = %self.disk.path().display(), ?verb, "order about the scrub");
        self.wake.notify_one();
    }

    /// Counts a bad copy on this disk that was set aside, whoever found it.
    pub fn note_bad(&self) {
        if let Some(pass) = &mut self.state().checkpoint.pass {
            pass.bad += 1;
        }
    }

    /// The current state of the scrub.
    #[must_use]
    pub fn report(&self) -> ScrubReport {
        let state = self.state();
        let Checkpoint {
            paused,
            next_ns,
            pass,
            last,
            ..
        } = &state.checkpoint;
        let pass = pass.unwrap_or_default();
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
            bad: pass.bad,
            done: if running { pass.done() } else { 0.0 },
            bytes_per_s: rate.map_or(0.0, |rate| rate.bytes_per_s),
            eta_ms: rate
                .and_then(|rate| rate.eta(pass.done()))
                .map(|eta| u64::try_from(eta.as_millis()).unwrap_or(u64::MAX)),
            next_ns: if self.settings.interval.is_some() && !running {
                *next_ns
            } else {
                0
            },
            last: *last,
        }
    }

    /// Start of the last pass that has verified the chunk, which was whole at that time or later; 0 if no pass has come
    /// to it.
    #[must_use]
    pub fn verified_ns(&self, id: ChunkId) -> i64 {
        let state = self.state();
        let now = state
            .checkpoint
            .pass
            .filter(|pass| pass.cursor.is_some_and(|cursor| id <= cursor));
        now.map(|pass| pass.started_ns)
            .or(state.checkpoint.last.map(|pass| pass.started_ns))
            .unwrap_or(0)
    }

    fn next(&self, now_ns: i64) -> Next {
        let mut state = self.state();
        if state.checkpoint.paused || self.disk.failure().is_some() {
            return Next::Rest(REST_MAX);
        }
        if let Some(pass) = state.checkpoint.pass {
            return Next::Read(pass.cursor);
        }
        let Some(interval) = self.settings.interval else {
            return Next::Rest(REST_MAX);
        };
        // The interval may have been shortened. The clock may have been wrong when the time was set, even by years.
        let next_ns = state
            .checkpoint
            .next_ns
            .min(now_ns.saturating_add(nanos(interval)));
        state.checkpoint.next_ns = next_ns;
        let wait = next_ns.saturating_sub(now_ns);
        if wait > 0 {
            return Next::Rest(Duration::from_nanos(wait.unsigned_abs()).min(REST_MAX));
        }
        state.begin(now_ns);
        Next::Read(None)
    }

    /// When the pass should be done; `None` if there is no deadline.
    fn deadline_ns(&self, pass: Pass) -> Option<i64> {
        self.settings
            .interval
            .map(|interval| pass.started_ns.saturating_add(nanos(interval)))
    }

    /// Starts the scrub as a task of the node.
    pub fn start(self: &Arc<Self>, node: &Arc<Node>) {
        let scrub = self.clone();
        let node = node.clone();
        node.tasks.clone().spawn(async move {
            node.stop
                .clone()
                .run_until_cancelled(run::run(&scrub, &node))
                .await;
            // Chunks verified since the last save need not be read again.
            if let Err(error) = run::save(&scrub, &node).await {
                run::warn_unsaved(&scrub, &error);
            }
        });
    }
}

/// Lets the disks of a node carry out the orders that they have missed, because they or the others were away.
pub(crate) fn catch_up(scrubs: &[Arc<Scrub>]) {
    let latest = scrubs
        .iter()
        .map(|scrub| scrub.state().checkpoint)
        .max_by_key(|known| known.ordered);
    let latest = latest.unwrap_or_default();
    for scrub in scrubs {
        scrub.state().catch_up(&latest);
        scrub.wake.notify_one();
    }
}

/// Loads the saved state of a disk's scrub, or makes a new one and returns `true`.
fn load(disk: &Disk, settings: Settings) -> (Checkpoint, bool) {
    let now_ns = unix_now_ns();
    // A disk that cannot be used may hang, so it is not read before it comes back.
    let saved = if disk.failure().is_none() {
        Checkpoint::load(disk.path())
    } else {
        None
    };
    if let Some(saved) = saved {
        return (saved, false);
    }
    // The copies on a new disk were verified when they were written. The time of the first pass depends on the disk id, so
    // that nodes that were started together do not scrub at the same time.
    let half = settings.interval.unwrap_or_default() / 2;
    let spread = f64::from(disk.id().as_bytes()[0]) / 256.0;
    let next_ns = now_ns.saturating_add(nanos(half + half.mul_f64(spread)));
    (
        Checkpoint {
            next_ns,
            ..Checkpoint::default()
        },
        true,
    )
}

impl State {
    /// Carries out the orders that `latest` knows and this disk does not. A pass over a new disk would be useless.
    fn catch_up(&mut self, latest: &Checkpoint) {
        let known = self.checkpoint.ordered;
        if latest.ordered <= known {
            return;
        }
        if latest.started > known && !self.is_new {
            self.begin(unix_now_ns());
        }
        let Checkpoint {
            paused,
            ordered,
            started,
            ..
        } = *latest;
        self.checkpoint.paused = paused;
        self.checkpoint.ordered = ordered;
        self.checkpoint.started = started;
        self.unsaved = true;
    }

    fn begin(&mut self, now_ns: i64) {
        self.checkpoint.pass = Some(Pass {
            started_ns: now_ns,
            ..Pass::default()
        });
        self.checkpoint.paused = false;
        self.pace.forget_rate();
        self.unsaved = true;
    }
}

fn nanos(span: Duration) -> i64 {
    i64::try_from(span.as_nanos()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{data_dirs::DataDirs, disks::Limits};

    const DAY: Duration = Duration::from_secs(24 * 3600);

    #[test]
    fn a_pass_that_was_planned_with_a_wrong_clock_begins_after_one_interval() {
        let dir = tempfile::tempdir().expect("tmp");
        let dirs = DataDirs::open(&[dir.path().to_owned()], "storage-1")
            .expect("opens")
            .dirs;
        let (path, dir) = dirs.into_iter().next().expect("one");
        let disk = Arc::new(Disk::open(
            path,
            dir,
            Limits {
                share: 1,
                ..Limits::default()
            },
        ));
        let scrub = Scrub::open(
            disk,
            Settings {
                interval: Some(DAY),
                tranquility: 1.0,
            },
        );
        let now_ns = unix_now_ns();
        scrub.state().checkpoint.next_ns = now_ns + nanos(DAY * 365);
        assert_eq!(scrub.next(now_ns), Next::Rest(REST_MAX));
        assert_eq!(
            scrub.next(now_ns + nanos(DAY) - 1),
            Next::Rest(Duration::from_nanos(1))
        );
        assert_eq!(scrub.next(now_ns + nanos(DAY)), Next::Read(None));
    }
}
