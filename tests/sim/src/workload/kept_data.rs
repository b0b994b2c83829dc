//! The workload for accepted data (F6). A mount with the default options and a short deadline
//! extends a file that nobody else changes. Like a shell, the program carries on after any error.
//!
//! The file always consists of whole writes that were accepted, in order, and includes those before
//! the last successful close. If the mount survives, it commits all of them after the faults,
//! without a further call.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use dfs_client::{Client, Options, snapshot_stream};
use dfs_test_model::rng::Rng;
use dfs_types::InodeId;
use dfs_vfs::{Error, MountOptions};
use tokio::time::sleep;

use super::{WorkloadState, make_file, trace};
use crate::{
    mount::{Mount, client_options},
    oracle::logs,
};

/// The deadline of the mount's calls, which most faults outlast.
const DEADLINE: Duration = Duration::from_millis(500);
/// Interval at which a step is repeated until it succeeds.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// The file of one mount.
#[derive(Clone, Debug)]
pub(super) struct KeptFile {
    ino: InodeId,
    /// The ids of the records that `write` has accepted.
    accepted: Vec<u64>,
    /// Number of records that must be in the file.
    required: usize,
}

/// Extends a new file until the workload stops, and waits until `observer` sees all of it.
pub(super) async fn write(observer: Client, client: String, seed: u64, shared: Arc<WorkloadState>) {
    let options = Options {
        deadline: DEADLINE,
        ..client_options(&observer.options().credentials, &format!("{client} kept"))
    };
    let mount = repeat(|| Mount::start(options.clone(), MountOptions::default())).await;
    let name = || format!("kept-{}", shared.next_value());
    let ino = repeat(|| make_file(&mount, shared.work_dir(), name())).await;
    let index = {
        let files = &mut shared.lock().kept_files;
        files.push(KeptFile {
            ino,
            accepted: Vec::new(),
            required: 0,
        });
        files.len() - 1
    };
    let mut writer = KeptFileWriter {
        mount,
        shared: &shared,
        rng: Rng::new(seed, 302),
        ino,
        index,
        size: 0,
    };
    let session = || snapshot_stream::session_id(&writer.mount.client);
    let first_session = repeat(session).await;
    while !shared.stopped() && !writer.has_lost_data() {
        if let Err(error) = writer.extend().await {
            // The message can name a disk, whose path differs between runs.
            trace(&format!(
                "kept file {ino} is not closed: errno {}",
                error.errno()
            ));
            shared.record_failure("extend a file", &error);
            sleep(RETRY_DELAY).await;
        }
    }
    while !writer.has_lost_data() && repeat(|| observer.getattr(ino)).await.size < writer.size {
        sleep(RETRY_DELAY).await;
    }
    writer.require_accepted();
    let last_session = repeat(|| snapshot_stream::session_id(&writer.mount.client)).await;
    let has_lost_data = writer.has_lost_data();
    let unmounted = writer.mount.unmount().await;
    // The cluster deletes the uncommitted chunks of a session that has expired.
    if has_lost_data && last_session == first_session {
        shared.record_violation(format!(
            "accepted data of file {ino} is lost without a conflict: {unmounted:?}"
        ));
    }
}

/// Repeats `attempt` until it succeeds.
async fn repeat<T, E, F: Future<Output = Result<T, E>>>(attempt: impl Fn() -> F) -> T {
    loop {
        if let Ok(value) = attempt().await {
            return value;
        }
        sleep(RETRY_DELAY).await;
    }
}

struct KeptFileWriter<'a> {
    mount: Mount,
    shared: &'a WorkloadState,
    rng: Rng,
    ino: InodeId,
    /// Position of the file in the records of the workload.
    index: usize,
    /// Bytes that `write` has accepted.
    size: u64,
}

impl KeptFileWriter<'_> {
    /// Opens the file, adds some records and closes it.
    async fn extend(&mut self) -> Result<(), Error> {
        let handle = self.mount.open(self.ino, libc::O_WRONLY).await?;
        let written = self.write_records(handle).await;
        self.mount.close(handle).await?;
        self.require_accepted();
        written
    }

    async fn write_records(&mut self, handle: u64) -> Result<(), Error> {
        for _ in 0..self.rng.range(1, 4) {
            // A fault may begin while the file is open.
            sleep(Duration::from_millis(self.rng.range(50, 900))).await;
            // The record would follow a gap.
            if self.has_lost_data() {
                break;
            }
            let id = self.shared.next_value();
            let record = logs::encode(id);
            self.mount.write_at(handle, self.size, &record).await?;
            self.size += record.len() as u64;
            self.shared.lock().kept_files[self.index].accepted.push(id);
        }
        Ok(())
    }

    fn has_lost_data(&self) -> bool {
        self.mount.fs.commit_stats().failed.load(Ordering::Relaxed) > 0
    }

    /// Records that everything that was accepted so far must be in the file.
    fn require_accepted(&self) {
        if !self.has_lost_data() {
            let file = &mut self.shared.lock().kept_files[self.index];
            file.required = file.accepted.len();
        }
    }
}

/// Checks the file of every mount after the recovery.
pub(super) async fn audit(mount: &Mount, shared: &WorkloadState) -> Result<(), Error> {
    let files = shared.lock().kept_files.clone();
    for file in files {
        let found = logs::decode(&mount.read_file(file.ino).await?.bytes);
        let is_valid =
            |ids: &Vec<u64>| file.accepted.starts_with(ids) && ids.len() >= file.required;
        if !found.as_ref().is_ok_and(is_valid) {
            shared.record_violation(format!("accepted data is wrong: {found:?} in {file:?}"));
        }
    }
    Ok(())
}
