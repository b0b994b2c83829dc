//! The workload of follower reads. Every client advances the generation of one file through its
//! normal mount, and observes it through a second mount with a staleness bound.

use std::{sync::Arc, time::Duration};

use dfs_client::Credentials;
use dfs_rpc::staleness::STALENESS_RANGE;
use dfs_test_model::rng::Rng;
use dfs_types::{InodeId, SetAttr};
use dfs_vfs::Error;
use tokio::time::sleep;

use crate::{
    mount::{CALLER, Mount},
    oracle::staleness::{CounterRead, CounterWrite},
    run::Defect,
    workload::{WorkloadState, now},
    world::{Ns, SECOND},
};

/// The staleness bound. Most faults last longer.
pub(crate) const BOUND: Ns = SECOND;
/// Name of the file in the root directory.
pub(crate) const COUNTER_NAME: &str = "counter";

fn counter(shared: &WorkloadState) -> InodeId {
    shared.lock().counter.expect("the file has been prepared")
}

fn record_failure(shared: &WorkloadState, operation: &str, error: &Error) {
    let kind = format!("{operation}: errno {}", error.errno());
    *shared.lock().failures.entry(kind).or_default() += 1;
}

/// Advances the counter until the workload stops.
pub(crate) async fn advance_counter(mount: Mount, seed: u64, shared: Arc<WorkloadState>) {
    let mut rng = Rng::new(seed, 200);
    let ino = counter(&shared);
    while !shared.stopped() {
        sleep(Duration::from_millis(rng.range(200, 1000))).await;
        let change = SetAttr {
            mode: Some(0o600 | rng.below(0o100) as u32),
            ..SetAttr::default()
        };
        match mount.fs.setattr(ino, None, None, change, CALLER).await {
            Ok(reply) => shared.lock().counter_history.writes.push(CounterWrite {
                returned: now(),
                value: reply.attr.generation,
            }),
            Err(error) => record_failure(&shared, "advance counter", &error),
        }
    }
}

/// Mounts with a staleness bound, and reads the counter until the workload stops.
pub(crate) async fn read_counter(
    credentials: Credentials,
    seed: u64,
    defect: Option<Defect>,
    shared: Arc<WorkloadState>,
) {
    let mut rng = Rng::new(seed, 201);
    let bound = match defect {
        Some(Defect::StalenessIgnored) => *STALENESS_RANGE.end(),
        _ => Duration::from_nanos(BOUND),
    };
    let mount = loop {
        match Mount::connect_with(&credentials, "stale reader", Some(bound)).await {
            Ok(mount) => break mount,
            Err(_) if shared.stopped() => return,
            Err(_) => sleep(Duration::from_millis(500)).await,
        }
    };
    let index = {
        let mounts = &mut shared.lock().counter_history.mounts;
        mounts.push(Vec::new());
        mounts.len() - 1
    };
    let ino = counter(&shared);
    while !shared.stopped() {
        sleep(Duration::from_millis(rng.range(5, 400))).await;
        let called = now();
        match read_generation(&mount, ino, &mut rng).await {
            Ok(value) => {
                shared.lock().counter_history.mounts[index].push(CounterRead { called, value });
            }
            Err(error) => record_failure(&shared, "follower read", &error),
        }
    }
    mount.unmount().await.expect("nothing has been written");
}

/// Reads the generation with `GetAttr`, `Lookup` or `GetLayout`.
async fn read_generation(mount: &Mount, ino: InodeId, rng: &mut Rng) -> Result<u64, Error> {
    let fs = &mount.fs;
    let reply = match rng.below(3) {
        0 => fs.getattr(ino).await,
        1 => {
            let found = fs.lookup(InodeId::ROOT, COUNTER_NAME.as_bytes(), CALLER);
            return Ok(found.await?.attr.generation);
        }
        _ => {
            let handle = mount.open(ino, libc::O_RDONLY).await?;
            let reply = fs.getattr(ino).await;
            fs.release(handle).await;
            reply
        }
    };
    Ok(reply?.attr.generation)
}
