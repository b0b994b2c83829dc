//! Runs snapshot restores in the background.
//!
//! A restore is not atomic and can take minutes, so it runs in a task that does not depend on any
//! HTTP request. At most one restore runs per subvolume, because two would undo each other's steps.

use std::{collections::VecDeque, sync::Arc};

use dfs_admin_client::restore::RestoreStats;
use dfs_admin_views::{
    connection::Connection,
    error::CliError,
    snapshot_restore::{RestorePlan, RestoreView},
};
use dfs_types::ErrorCode;
use parking_lot::Mutex;

use crate::html::{url::PageUrl, widgets::Tone};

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
pub(crate) struct RestoreJob {
    /// Random, so that a URL does not refer to another restore after the console has restarted.
    id: u64,
    subvolume: u32,
    pub(crate) subvolume_path: Vec<u8>,
    pub(crate) path: Vec<u8>,
    pub(crate) snapshot: String,
    /// The snapshot of the state before the restore, once it has been taken.
    pub(crate) safety_snapshot: Option<String>,
    pub(crate) stats: RestoreStats,
    state: RestoreState,
}

impl RestoreJob {
    pub(crate) fn url(&self) -> PageUrl {
        PageUrl::new("/snapshots/job").with("id", self.id.to_string())
    }

    pub(crate) fn badge(&self) -> (Tone, &'static str) {
        match self.state {
            RestoreState::Running => (Tone::Info, "running"),
            RestoreState::Finished => (Tone::Ok, "finished"),
            RestoreState::Failed(_) => (Tone::Err, "failed"),
        }
    }

    pub(crate) fn is_running(&self) -> bool {
        self.state == RestoreState::Running
    }

    pub(crate) fn error(&self) -> Option<&CliError> {
        match &self.state {
            RestoreState::Failed(error) => Some(error),
            RestoreState::Running | RestoreState::Finished => None,
        }
    }
}

impl RestoreJobs {
    pub(crate) fn get(&self, id: u64) -> Option<RestoreJob> {
        self.jobs.lock().iter().find(|job| job.id == id).cloned()
    }

    /// The restores in a subvolume, newest first.
    pub(crate) fn of_subvolume(&self, subvolume: u32) -> Vec<RestoreJob> {
        let jobs = self.jobs.lock();
        let matching = jobs.iter().filter(|job| job.subvolume == subvolume);
        matching.cloned().collect()
    }

    /// # Errors
    /// A restore is running in the subvolume, or too many are running.
    pub(crate) fn check_can_start(&self, subvolume: u32) -> Result<(), CliError> {
        check_limits(&self.jobs.lock(), subvolume)
    }

    /// Starts the restore, and returns the page that shows its progress.
    ///
    /// # Errors
    /// As [`Self::check_can_start`].
    pub(crate) fn start(
        self: &Arc<Self>,
        dfs: Connection,
        plan: RestorePlan,
    ) -> Result<PageUrl, CliError> {
        let id = rand::random();
        let job = RestoreJob {
            id,
            subvolume: plan.subvolume().id,
            subvolume_path: plan.subvolume().path.as_bytes().to_vec(),
            path: plan.path().to_vec(),
            snapshot: plan.snapshot().name.clone(),
            safety_snapshot: None,
            stats: RestoreStats::default(),
            state: RestoreState::Running,
        };
        let url = job.url();
        self.insert(job)?;
        let jobs = Arc::clone(self);
        tokio::spawn(async move {
            let record = |progress: &RestoreView| {
                jobs.update(id, |job| {
                    job.safety_snapshot = Some(progress.safety_snapshot.clone());
                    job.stats = progress.stats;
                });
            };
            let state = match plan.run(&dfs, record).await.inspect(record) {
                Ok(_) => RestoreState::Finished,
                Err(error) => RestoreState::Failed(error),
            };
            jobs.update(id, |job| job.state = state);
        });
        Ok(url)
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
