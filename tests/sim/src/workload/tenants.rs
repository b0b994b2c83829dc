//! The honest tenant, and the administrator who sets up the tenants and watches the cluster's
//! health. [`super::attackers`] has the hostile tenant.

use std::{
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use dfs_admin_views::health;
use dfs_client::{Credentials, snapshot_stream};
use dfs_proto::v1::ClusterStatusRequest;
use dfs_test_model::rng::Rng;
use dfs_types::InodeId;
use dfs_vfs::{Error, LockWait};
use tokio::time::sleep;

use super::{
    WorkloadState, lifecycle::create_with_expiry, locks::WHOLE_FILE, now,
    subvolume_admin::create_with_quota, trace,
};
use crate::{
    admin::{CALL_TIMEOUT, leader_client},
    mount::{CALLER, Mount},
    oracle::{
        pattern,
        tenants::{HONEST_NAME, HonestFile},
    },
};

/// The name of the hostile tenant's directory in the root.
pub(crate) const HOSTILE_NAME: &str = "hostile";
/// The quota of each tenant. All files of a run fit into it, even if none expires.
pub(super) const QUOTA_BYTES: u64 = 4 << 20;
const QUOTA_INODES: u64 = 1000;
/// Interval between two health checks.
const HEALTH_INTERVAL: Duration = Duration::from_secs(2);
/// Delay before a refused setting is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Creates a private directory with a quota for each tenant. The files of the honest one expire.
pub(crate) async fn prepare(credentials: Credentials) -> Result<(), Error> {
    let mount = Mount::connect(&credentials, "first").await?;
    let mut dirs = Vec::new();
    for name in [HONEST_NAME, HOSTILE_NAME] {
        let mkdir = mount
            .fs
            .mkdir(InodeId::ROOT, name.as_bytes(), 0o700, CALLER);
        dirs.push(mkdir.await?.attr.ino);
    }
    mount.unmount().await?;
    let leader = leader_client(&credentials.meta_addresses(), &credentials);
    let configure = || async {
        for dir in &dirs {
            create_with_quota(&leader, *dir, QUOTA_BYTES, Some(QUOTA_INODES)).await?;
        }
        create_with_expiry(&leader, dirs[0]).await
    };
    // This fails until the cluster has raised its feature version, and has converted the
    // directories.
    while let Err(error) = configure().await {
        trace(&format!("the settings of the tenants are refused: {error}"));
        sleep(RETRY_DELAY).await;
    }
    Ok(())
}

/// Checks whom health blames. Ends only after a violation.
pub(crate) async fn watch_health(credentials: Credentials, shared: Arc<WorkloadState>) {
    let leader = leader_client(&credentials.meta_addresses(), &credentials);
    let request = ClusterStatusRequest {};
    loop {
        sleep(HEALTH_INTERVAL).await;
        let checked = match leader.send_within(CALL_TIMEOUT, &request).await {
            Ok(status) => {
                let checks = health::evaluate(Some(&status), &[]).checks;
                let history = &shared.lock().tenants;
                checks
                    .iter()
                    .try_for_each(|check| history.check_blame(check))
            }
            Err(_) if shared.lock().tenants.has_had_fault() => Ok(()),
            Err(error) => Err(format!("the leader does not report its status: {error}")),
        };
        if let Err(why) = checked {
            return shared.record_violation(format!("at {}, {why}", now()));
        }
    }
}

/// Runs the honest tenant, which writes files in `dir` until the workload stops.
pub(crate) async fn work_honestly(
    credentials: Credentials,
    dir: InodeId,
    seed: u64,
    shared: Arc<WorkloadState>,
) {
    let worked = async {
        let tenant = HonestTenant {
            mount: Mount::connect(&credentials, HONEST_NAME).await?,
            dir,
            shared: &shared,
        };
        let mut rng = Rng::new(seed, 500);
        let mut number = 0;
        while !shared.stopped() {
            number += 1;
            // `HonestTenant::call` has judged the error.
            _ = tenant.write_file(number, &mut rng).await;
            sleep(Duration::from_millis(rng.range(200, 900))).await;
        }
        tenant.mount.unmount().await
    };
    if let Err(error) = worked.await {
        shared.record_violation(format!(
            "the honest tenant cannot mount or unmount: {error}"
        ));
    }
    shared.lock().tenants.record_unmount();
}

struct HonestTenant<'a> {
    mount: Mount,
    dir: InodeId,
    shared: &'a WorkloadState,
}

impl HonestTenant<'_> {
    /// Creates, writes and closes a file, and locks it half of the time.
    async fn write_file(&self, number: u64, rng: &mut Rng) -> Result<(), Error> {
        let Self { mount, shared, .. } = self;
        let session = async {
            snapshot_stream::session_id(&mount.client)
                .await
                .map_err(Error::from)
        };
        let session = self.call("its session", session).await?;
        let name = number.to_string();
        let create = mount.create(self.dir, name.as_bytes());
        let (ino, handle) = self.call("create", create).await?;
        shared.lock().expiry.record_creation(ino, session);
        let bytes = pattern(number, rng.range(1000, 20_000) as usize);
        let written = self.call("write", mount.write_at(handle, 0, &bytes)).await;
        if written.is_ok() && rng.once_in(2) {
            let cancelled = AtomicBool::new(false);
            let lock = mount
                .fs
                .lock(handle, ino, WHOLE_FILE, LockWait::Fail, &cancelled);
            // The file is complete without the lock, which the close releases.
            _ = self.call("lock", lock).await;
        }
        shared.lock().expiry.record_close(ino);
        if written.is_err() {
            // The call has already been judged, and the file stays empty.
            _ = mount.close(handle).await;
            return written;
        }
        self.call("close", mount.close(handle)).await?;
        let file = HonestFile {
            ino,
            number,
            session,
            closed_at: now(),
        };
        trace(&format!("the honest tenant has closed {file:?}"));
        shared.lock().tenants.record_file(file);
        Ok(())
    }

    /// Awaits a system call, and records a violation if it fails for another reason than a fault.
    async fn call<T>(
        &self,
        operation: &str,
        result: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let called = now();
        let result = result.await;
        if let Err(error) = &result {
            let is_explained = self
                .shared
                .lock()
                .tenants
                .fault_explains(error, called, now());
            if is_explained {
                self.shared.record_failure(operation, error);
            } else {
                self.shared.record_violation(format!(
                    "at {}, the honest tenant fails in {operation}: {error}",
                    now()
                ));
            }
        }
        result
    }
}
