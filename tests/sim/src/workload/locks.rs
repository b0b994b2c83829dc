//! The lock workload. Every client increments one counter under an exclusive lock, so no value may
//! be acknowledged twice, even if a holder freezes until its session has expired. Half of the
//! increments unlock before they sync, so the lock must outlast a commit that stalls. A request that
//! conflicts makes the leader query the holder's mount.

use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use dfs_client::LockRequest;
use dfs_test_model::rng::Rng;
use dfs_types::{
    InodeId,
    lock::{LockClass, LockMode},
};
use dfs_vfs::{Error, LockWait};
use tokio::time::sleep;

use super::{WorkloadState, now, trace};
use crate::{mount::Mount, run::Defect};

/// Name of the counter in the root.
pub(super) const FILE_NAME: &str = "locked";

pub(super) const WHOLE_FILE: LockRequest = LockRequest {
    class: LockClass::Flock,
    owner: 1,
    kind: LockMode::Exclusive,
    start: 0,
    end: i64::MAX as u64,
    pid: 0,
};

/// What the clients have done with the counter.
#[derive(Default, Debug)]
pub(crate) struct LockedCounter {
    file: Option<InodeId>,
    acknowledged: BTreeSet<u64>,
    /// The client that has read the counter under the lock, and not written it yet.
    reader: Option<String>,
}

impl LockedCounter {
    pub(super) fn new(file: InodeId) -> Self {
        Self {
            file: Some(file),
            ..Self::default()
        }
    }

    /// Returns the client that is about to write what it has read under the lock.
    pub(crate) fn reader(&self) -> Option<&str> {
        self.reader.as_deref()
    }

    fn highest(&self) -> u64 {
        self.acknowledged.last().copied().unwrap_or(0)
    }
}

/// One client of the counter.
pub(super) struct LockClient {
    mount: Mount,
    name: String,
    shared: Arc<WorkloadState>,
    defect: Option<Defect>,
    file: InodeId,
}

impl LockClient {
    pub(super) fn new(
        mount: Mount,
        name: String,
        shared: Arc<WorkloadState>,
        defect: Option<Defect>,
    ) -> Self {
        let file = shared.lock().locked_counter.file;
        Self {
            mount,
            name,
            shared,
            defect,
            file: file.expect("`prepare` has run"),
        }
    }

    /// Increments the counter until the workload stops.
    pub(super) async fn work(self, seed: u64) {
        let mut rng = Rng::new(seed, 400);
        while !self.shared.stopped() {
            sleep(Duration::from_millis(rng.range(100, 900))).await;
            let hold_time = Duration::from_millis(rng.range(5, 600));
            match self.increment(hold_time).await {
                Err(error) if error.errno() != libc::EAGAIN => {
                    self.shared.record_failure("increment", &error);
                }
                Ok(()) | Err(_) => {}
            }
        }
    }

    async fn increment(&self, hold_time: Duration) -> Result<(), Error> {
        let handle = self.mount.open(self.file, libc::O_RDWR).await?;
        let incremented = self.increment_through(handle, hold_time).await;
        // The close releases the lock.
        incremented.and(self.mount.close(handle).await)
    }

    async fn increment_through(&self, handle: u64, hold_time: Duration) -> Result<(), Error> {
        let cancelled = AtomicBool::new(false);
        let fs = &self.mount.fs;
        fs.lock(handle, self.file, WHOLE_FILE, LockWait::Fail, &cancelled)
            .await?;
        let value = self.read(handle).await? + 1;
        self.shared.lock().locked_counter.reader = Some(self.name.clone());
        sleep(hold_time).await;
        let is_own = |reader: &mut String| *reader == self.name;
        self.shared.lock().locked_counter.reader.take_if(is_own);
        let written = if hold_time.as_millis().is_multiple_of(2) {
            self.write(handle, value).await
        } else {
            self.write_and_unlock(handle, value).await
        };
        match written {
            Err(_) if self.defect == Some(Defect::LockNotFenced) => {
                self.write_anyway(value).await?
            }
            written => written?,
        }
        trace(&format!("{} has incremented to {value}", self.name));
        if !self.shared.lock().locked_counter.acknowledged.insert(value) {
            self.record_violation(&format!("has repeated the increment to {value}"));
        }
        Ok(())
    }

    /// Reads the counter, and checks that it includes every increment acknowledged before the lock.
    async fn read(&self, handle: u64) -> Result<u64, Error> {
        let expected = self.shared.lock().locked_counter.highest();
        let bytes = self.mount.fs.read(handle, 0, 8).await?.concat();
        let value = bytes.first_chunk().copied().map_or(0, u64::from_le_bytes);
        if value < expected {
            // A holder that has lost its lock may read an old value, but cannot commit.
            self.write(handle, value).await?;
            self.record_violation(&format!("reads {value} after the increment to {expected}"));
        }
        Ok(value)
    }

    async fn write(&self, handle: u64, value: u64) -> Result<(), Error> {
        self.mount.write_at(handle, 0, &value.to_le_bytes()).await?;
        self.mount.fs.fsync(handle).await
    }

    async fn write_and_unlock(&self, handle: u64, value: u64) -> Result<(), Error> {
        self.mount.write_at(handle, 0, &value.to_le_bytes()).await?;
        // After a failed unlock, fsync still decides whether the increment counts.
        if let Err(error) = self.mount.fs.unlock(handle, WHOLE_FILE).await {
            trace(&format!(
                "{} cannot unlock: errno {}",
                self.name,
                error.errno()
            ));
        }
        self.mount.fs.fsync(handle).await
    }

    /// Writes through a new client, as a mount would that silently continues in a new session.
    async fn write_anyway(&self, value: u64) -> Result<(), Error> {
        let credentials = &self.mount.client.options().credentials;
        let mount = Mount::connect(credentials, &self.name).await?;
        let handle = mount.open(self.file, libc::O_WRONLY).await?;
        mount.write_at(handle, 0, &value.to_le_bytes()).await?;
        mount.close(handle).await?;
        mount.unmount().await
    }

    /// Checks the final value.
    pub(super) async fn audit(&self) -> Result<(), Error> {
        let handle = self.mount.open(self.file, libc::O_RDWR).await?;
        let read = self.read(handle).await;
        read.and(self.mount.close(handle).await)
    }

    fn record_violation(&self, text: &str) {
        let violation = format!("locked counter: {} at {} {text}", self.name, now());
        self.shared.record_violation(violation);
    }
}
