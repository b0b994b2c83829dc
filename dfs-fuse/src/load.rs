//! Counts the mount's operations, in total and by directory, and reports them to the leader.
//!
//! Recording takes one short lock and never waits for a report. A mount without operations has no
//! timer and sends nothing. See `docs/adr/0029-load-reporting.md`.

use std::{
    collections::HashMap,
    mem,
    sync::Arc,
    time::{Duration, Instant},
};

use dfs_client::Client;
use dfs_types::{
    InodeId,
    load::{
        IDLE_AFTER, LoadCounters, LoadReport, OperationLoad, REPORT_DIRECTORIES_MAX,
        REPORT_INTERVAL, REPORT_SAMPLE_MAX, load_weight,
    },
};
use parking_lot::Mutex;
use rand::RngExt as _;
use tokio::{sync::Notify, time::sleep};

/// Maximum number of directories that are counted in one interval. Operations in further
/// directories count only in the total.
const DIRECTORIES_MAX: usize = 1024;
/// Number of slots of the [`ParentCache`], of 16 bytes each.
const PARENT_SLOTS: usize = 16_384;
/// Longest report interval that the leader can request.
const REPORT_INTERVAL_MAX: Duration = Duration::from_secs(60);

/// The inode to which an operation applies, which determines the directory that it counts for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum LoadSubject {
    /// The entries of this directory.
    Directory(InodeId),
    /// This inode, which counts for the directory that contains it.
    Inode(InodeId),
}

/// Maps recently used inodes to their directories. The cache is direct-mapped, which causes few
/// collisions because inode numbers are allocated in consecutive ranges.
struct ParentCache {
    /// Pairs of an inode number and its directory. Inode 0 does not exist and marks a free slot.
    slots: Vec<(u64, u64)>,
}

impl ParentCache {
    fn new() -> Self {
        Self {
            slots: vec![(0, 0); PARENT_SLOTS],
        }
    }

    fn get(&self, ino: InodeId) -> Option<InodeId> {
        let (cached, parent) = self.slots[ino.0 as usize % PARENT_SLOTS];
        (cached == ino.0).then_some(InodeId(parent))
    }

    fn insert(&mut self, ino: InodeId, parent: InodeId) {
        self.slots[ino.0 as usize % PARENT_SLOTS] = (ino.0, parent.0);
    }

    fn evict_children(&mut self, dir: InodeId) {
        for slot in self.slots.iter_mut().filter(|slot| slot.1 == dir.0) {
            *slot = (0, 0);
        }
    }
}

/// The operations since the last report.
struct LoadWindow {
    started: Instant,
    total: LoadCounters,
    directories: HashMap<InodeId, LoadCounters>,
    unattributed: LoadCounters,
    unattributed_sample: Vec<InodeId>,
}

impl LoadWindow {
    fn new(started: Instant) -> Self {
        Self {
            started,
            total: LoadCounters::default(),
            directories: HashMap::new(),
            unattributed: LoadCounters::default(),
            unattributed_sample: Vec::new(),
        }
    }

    fn record(&mut self, subject: LoadSubject, operation: OperationLoad) {
        self.total.record(operation);
        match subject {
            LoadSubject::Directory(dir) => {
                if self.directories.len() < DIRECTORIES_MAX || self.directories.contains_key(&dir) {
                    self.directories.entry(dir).or_default().record(operation);
                }
            }
            LoadSubject::Inode(ino) => {
                self.unattributed.record(operation);
                self.sample(ino);
            }
        }
    }

    /// Keeps a uniform sample of the inodes whose directory is unknown, by reservoir sampling
    /// (Vitter's algorithm R).
    fn sample(&mut self, ino: InodeId) {
        if self.unattributed_sample.len() < REPORT_SAMPLE_MAX {
            return self.unattributed_sample.push(ino);
        }
        let index = rand::rng().random_range(0..self.unattributed.operations);
        if let Some(slot) = self.unattributed_sample.get_mut(index as usize) {
            *slot = ino;
        }
    }

    fn into_report(self, now: Instant) -> LoadReport {
        let mut directories: Vec<_> = self.directories.into_iter().collect();
        directories.sort_unstable_by(|a, b| weight(&b.1).total_cmp(&weight(&a.1)));
        directories.truncate(REPORT_DIRECTORIES_MAX);
        LoadReport {
            duration: now - self.started,
            total: self.total,
            directories,
            unattributed: self.unattributed,
            unattributed_sample: self.unattributed_sample,
        }
    }
}

fn weight(counters: &LoadCounters) -> f64 {
    let bytes = counters.read_bytes as f64 + counters.written_bytes as f64;
    load_weight(counters.operations as f64, bytes)
}

struct RecorderState {
    parents: ParentCache,
    /// `None` while the mount is idle.
    window: Option<LoadWindow>,
}

/// The result of [`LoadRecorder::poll_window`].
enum WindowState {
    /// Operations have completed, and a new window has begun.
    Active(Box<LoadReport>),
    /// No operation has completed, and the window continues.
    Paused,
    /// The next operation begins a new window.
    Idle,
}

/// Accumulates the operations of a mount between two reports.
pub(crate) struct LoadRecorder {
    /// The root of the mount. It has no parent here, so operations on it count for the root itself.
    root: InodeId,
    state: Mutex<RecorderState>,
    /// Notified by the first operation of an idle mount.
    resumed: Notify,
}

impl LoadRecorder {
    pub(crate) fn new(root: InodeId) -> Self {
        Self {
            root,
            state: Mutex::new(RecorderState {
                parents: ParentCache::new(),
                window: None,
            }),
            resumed: Notify::new(),
        }
    }

    /// Counts a completed operation.
    pub(crate) fn record(&self, subject: LoadSubject, operation: OperationLoad) {
        let state = &mut *self.state.lock();
        let subject = match subject {
            LoadSubject::Inode(ino) if ino == self.root => LoadSubject::Directory(ino),
            LoadSubject::Inode(ino) => state
                .parents
                .get(ino)
                .map_or(subject, LoadSubject::Directory),
            LoadSubject::Directory(_) => subject,
        };
        let window = state.window.get_or_insert_with(|| {
            self.resumed.notify_one();
            LoadWindow::new(Instant::now())
        });
        window.record(subject, operation);
    }

    /// Records that `dir` contains `ino`.
    pub(crate) fn record_parent(&self, ino: InodeId, dir: InodeId) {
        self.state.lock().parents.insert(ino, dir);
    }

    /// Records that an entry has moved out of `dir`. A rename request does not identify the inode,
    /// so all cached children of `dir` are forgotten.
    pub(crate) fn record_move_from(&self, dir: InodeId) {
        self.state.lock().parents.evict_children(dir);
    }

    fn poll_window(&self, interval: Duration, now: Instant) -> WindowState {
        let mut state = self.state.lock();
        match &mut state.window {
            Some(window) if window.total.operations > 0 => {
                let ended = mem::replace(window, LoadWindow::new(now));
                drop(state);
                WindowState::Active(Box::new(ended.into_report(now)))
            }
            Some(window) if now - window.started < interval + IDLE_AFTER => WindowState::Paused,
            Some(_) | None => {
                state.window = None;
                WindowState::Idle
            }
        }
    }
}

/// Sends the load of `recorder` to the leader while there are operations. Never returns.
pub(crate) async fn report_while_active(recorder: Arc<LoadRecorder>, dfs: Client) {
    let mut interval = REPORT_INTERVAL;
    loop {
        recorder.resumed.notified().await;
        let mut delay = interval;
        loop {
            sleep(delay).await;
            let report = match recorder.poll_window(interval, Instant::now()) {
                WindowState::Active(report) => report,
                WindowState::Paused => {
                    delay = REPORT_INTERVAL;
                    continue;
                }
                WindowState::Idle => break,
            };
            match dfs.report_load(&report).await {
                Ok(requested) => interval = requested.clamp(REPORT_INTERVAL, REPORT_INTERVAL_MAX),
                Err(error) => tracing::debug!(%error, "dropped a load report"),
            }
            delay = interval;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DIR: InodeId = InodeId(5);
    const FILE: InodeId = InodeId(6);

    fn record(recorder: &LoadRecorder, subject: LoadSubject, count: u64) {
        for _ in 0..count {
            recorder.record(subject, OperationLoad::default());
        }
    }

    fn take_report(recorder: &LoadRecorder, now: Instant) -> LoadReport {
        match recorder.poll_window(REPORT_INTERVAL, now) {
            WindowState::Active(report) => *report,
            WindowState::Paused | WindowState::Idle => panic!("no operations were recorded"),
        }
    }

    #[test]
    fn file_counts_for_its_directory_until_it_may_have_moved() {
        let recorder = LoadRecorder::new(InodeId::ROOT);
        recorder.record_parent(FILE, DIR);
        record(&recorder, LoadSubject::Inode(FILE), 3);
        recorder.record_move_from(DIR);
        record(&recorder, LoadSubject::Inode(FILE), 100);
        let report = take_report(&recorder, Instant::now());
        assert_eq!(report.total.operations, 103);
        let (dir, counters) = &report.directories[0];
        assert_eq!((*dir, counters.operations), (DIR, 3));
        assert_eq!(report.unattributed.operations, 100);
        assert_eq!(report.unattributed_sample, [FILE; REPORT_SAMPLE_MAX]);
    }

    #[test]
    fn report_has_the_busiest_of_many_directories() {
        let recorder = LoadRecorder::new(InodeId::ROOT);
        for other in 100..5100 {
            record(&recorder, LoadSubject::Directory(InodeId(other)), 2);
            record(&recorder, LoadSubject::Directory(DIR), 1);
        }
        let tracked = recorder
            .state
            .lock()
            .window
            .as_ref()
            .map(|window| window.directories.len());
        assert_eq!(tracked, Some(DIRECTORIES_MAX));
        let report = take_report(&recorder, Instant::now());
        assert_eq!(report.total.operations, 15_000);
        assert_eq!(report.directories.len(), REPORT_DIRECTORIES_MAX);
        let (dir, counters) = &report.directories[0];
        assert_eq!((*dir, counters.operations), (DIR, 5000));
    }

    #[test]
    fn short_pause_is_averaged_and_long_pause_stops_the_reports() {
        let recorder = LoadRecorder::new(InodeId::ROOT);
        record(&recorder, LoadSubject::Directory(DIR), 1);
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        take_report(&recorder, at(1));
        let paused = recorder.poll_window(REPORT_INTERVAL, at(2));
        assert!(matches!(paused, WindowState::Paused));
        record(&recorder, LoadSubject::Directory(DIR), 1);
        assert_eq!(
            take_report(&recorder, at(3)).duration,
            Duration::from_secs(2)
        );
        let idle = recorder.poll_window(REPORT_INTERVAL, at(6));
        assert!(matches!(idle, WindowState::Idle));
    }
}
