//! Runs snapshot restores in the background.
//!
//! A restore is not atomic and can take minutes, so it runs in a task that does not depend on any
//! HTTP request. At most one restore runs per subvolume, because two would undo each other's steps.

use std::{collections::VecDeque, sync::Arc};

use dfs_common::ErrorCode;
use dfs_control::restore::RestoreStats;
use parking_lot::Mutex;

use super::{restore_url, snapshots_url};
use crate::{
    cmd::snapshot::{RestorePlan, describe_restore},
    console::{
        Console,
        files::{display_path, file_url},
        url::PageUrl,
        view::Tone,
    },
    error::CliError,
    format::escape,
};

/// Maximum number of concurrent restores.
const RUNNING_MAX: usize = 4;
/// Maximum number of restores that are remembered. Greater than [`RUNNING_MAX`].
const JOBS_MAX: usize = 32;

/// The running and the most recent restores of this console.
#[derive(Debug, Default)]
pub(crate) struct RestoreJobs {
    /// Newest first.
    jobs: Mutex<VecDeque<RestoreJob>>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum RestoreState {
    Running,
    Finished,
    Failed(CliError),
}

/// The progress or the result of a restore.
#[derive(Clone, Debug)]
pub(super) struct RestoreJob {
    /// Random, so that a URL does not refer to another restore after the console has restarted.
    id: u64,
    subvolume: u32,
    subvolume_path: Vec<u8>,
    path: Vec<u8>,
    snapshot: String,
    /// The snapshot of the state before the restore, once it has been taken.
    safety_snapshot: Option<String>,
    stats: RestoreStats,
    state: RestoreState,
}

impl RestoreJob {
    pub(super) fn url(&self) -> PageUrl {
        PageUrl::new("/snapshots/job").with("id", self.id.to_string())
    }

    pub(super) fn files_url(&self) -> PageUrl {
        file_url(&self.path)
    }

    pub(super) fn snapshots_url(&self) -> PageUrl {
        snapshots_url(&self.subvolume_path)
    }

    /// The action that repeats the restore.
    pub(super) fn retry_url(&self) -> PageUrl {
        restore_url(&self.path, self.snapshot.as_bytes())
    }

    pub(super) fn path(&self) -> String {
        display_path(&self.path)
    }

    pub(super) fn snapshot(&self) -> String {
        escape(self.snapshot.as_bytes())
    }

    pub(super) fn safety_snapshot(&self) -> Option<&str> {
        self.safety_snapshot.as_deref()
    }

    pub(super) fn progress(&self) -> String {
        describe_restore(self.stats)
    }

    pub(super) fn badge(&self) -> (Tone, &'static str) {
        match self.state {
            RestoreState::Running => (Tone::Info, "running"),
            RestoreState::Finished => (Tone::Ok, "finished"),
            RestoreState::Failed(_) => (Tone::Err, "failed"),
        }
    }

    pub(super) fn is_running(&self) -> bool {
        self.state == RestoreState::Running
    }

    pub(super) fn error(&self) -> Option<&CliError> {
        match &self.state {
            RestoreState::Failed(error) => Some(error),
            RestoreState::Running | RestoreState::Finished => None,
        }
    }
}

impl RestoreJobs {
    pub(super) fn get(&self, id: u64) -> Option<RestoreJob> {
        self.jobs.lock().iter().find(|job| job.id == id).cloned()
    }

    /// The restores in a subvolume, newest first.
    pub(super) fn of_subvolume(&self, subvolume: u32) -> Vec<RestoreJob> {
        let jobs = self.jobs.lock();
        let matching = jobs.iter().filter(|job| job.subvolume == subvolume);
        matching.cloned().collect()
    }

    /// # Errors
    /// A restore is running in the subvolume, or too many are running.
    pub(super) fn check_can_start(&self, subvolume: u32) -> Result<(), CliError> {
        check_limits(&self.jobs.lock(), subvolume)
    }

    fn insert(&self, job: RestoreJob) -> Result<(), CliError> {
        let mut jobs = self.jobs.lock();
        check_limits(&jobs, job.subvolume)?;
        if jobs.len() == JOBS_MAX
            && let Some(oldest) = jobs.iter().rposition(|job| !job.is_running())
        {
            jobs.remove(oldest);
        }
        jobs.push_front(job);
        Ok(())
    }

    fn update(&self, id: u64, change: impl FnOnce(&mut RestoreJob)) {
        if let Some(job) = self.jobs.lock().iter_mut().find(|job| job.id == id) {
            change(job);
        }
    }
}

fn check_limits(jobs: &VecDeque<RestoreJob>, subvolume: u32) -> Result<(), CliError> {
    let running = jobs.iter().filter(|job| job.is_running());
    let cause = if running.clone().any(|job| job.subvolume == subvolume) {
        "another restore is running in this subvolume".to_owned()
    } else if running.count() >= RUNNING_MAX {
        format!("{RUNNING_MAX} restores are running")
    } else {
        return Ok(());
    };
    let message = format!("cannot start the restore: {cause}");
    Err(CliError::from_code(ErrorCode::AlreadyExists, message).hint("try again later"))
}

/// Starts to restore the cluster path `path`, and returns the page that shows the progress.
///
/// # Errors
/// As [`RestoreJobs::check_can_start`].
pub(super) fn start(
    console: &Arc<Console>,
    path: &[u8],
    plan: RestorePlan,
) -> Result<PageUrl, CliError> {
    let id = rand::random();
    let job = RestoreJob {
        id,
        subvolume: plan.subvolume().id,
        subvolume_path: plan.subvolume().path.to_vec(),
        path: path.to_vec(),
        snapshot: plan.snapshot().name.clone(),
        safety_snapshot: None,
        stats: RestoreStats::default(),
        state: RestoreState::Running,
    };
    let url = job.url();
    console.restores.insert(job)?;
    let console = Arc::clone(console);
    tokio::spawn(async move {
        let state = match run(&console, id, &plan).await {
            Ok(()) => RestoreState::Finished,
            Err(error) => RestoreState::Failed(error),
        };
        console.restores.update(id, |job| job.state = state);
    });
    Ok(url)
}

async fn run(console: &Console, id: u64, plan: &RestorePlan) -> Result<(), CliError> {
    let jobs = &console.restores;
    let prepared = plan.prepare(&console.dfs).await?;
    let safety_snapshot = prepared.safety_snapshot().to_owned();
    jobs.update(id, |job| job.safety_snapshot = Some(safety_snapshot));
    let progress = |stats| jobs.update(id, |job| job.stats = stats);
    let stats = prepared.run(&console.dfs, progress).await?;
    progress(stats);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn job(id: u64, subvolume: u32, state: RestoreState) -> RestoreJob {
        RestoreJob {
            id,
            subvolume,
            subvolume_path: b"/data".to_vec(),
            path: b"data".to_vec(),
            snapshot: "monday".to_owned(),
            safety_snapshot: None,
            stats: RestoreStats::default(),
            state,
        }
    }

    #[test]
    fn one_restore_runs_per_subvolume() {
        let jobs = RestoreJobs::default();
        assert!(jobs.insert(job(1, 7, RestoreState::Running)).is_ok());
        assert!(jobs.insert(job(2, 7, RestoreState::Running)).is_err());
        assert!(jobs.insert(job(3, 8, RestoreState::Running)).is_ok());
        jobs.update(1, |job| job.state = RestoreState::Finished);
        assert!(jobs.insert(job(4, 7, RestoreState::Running)).is_ok());
    }

    #[test]
    fn only_finished_restores_are_evicted() {
        let jobs = RestoreJobs::default();
        assert!(jobs.insert(job(0, 7, RestoreState::Running)).is_ok());
        for id in 1..100 {
            assert!(jobs.insert(job(id, 8, RestoreState::Finished)).is_ok());
        }
        assert!(jobs.get(0).is_some());
        assert_eq!(jobs.of_subvolume(8).len(), JOBS_MAX - 1);
    }
}
