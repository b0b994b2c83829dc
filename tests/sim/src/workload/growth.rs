//! The files that a cluster has before it grows, and the administrator who rebalances it
//! afterwards.
//!
//! The old files never change. They make the old disks fuller than the added ones, so every
//! rebalance has chunks to move, both between nodes and between the disks of a node.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use anyhow::ensure;
use dfs_client::Credentials;
use dfs_proto::v1::{RebalanceAction, RebalanceRequest};
use dfs_test_model::rng::Rng;
use dfs_types::InodeId;
use tokio::time::sleep;

use super::WorkloadState;
use crate::{
    admin::{CALL_TIMEOUT, leader_client, stay_fresh},
    mount::{CALLER, Mount},
    oracle::pattern,
    world::World,
};

/// Number of old files, which have about 2 MB in total.
const OLD_FILES: u64 = 18;

fn old_file_name(number: u64) -> Vec<u8> {
    format!("old{number}").into_bytes()
}

/// Every third file is large enough for a chunk file and for a stripe. The others are packed.
fn old_file_content(number: u64) -> Vec<u8> {
    let length = if number.is_multiple_of(3) {
        270_000
    } else {
        3000 * number as usize
    };
    pattern(number, length)
}

/// Writes the old files. No faults occur yet.
pub(crate) async fn write_old_files(credentials: Credentials) -> Result<(), dfs_vfs::Error> {
    let mount = Mount::connect(&credentials, "old writer").await?;
    for number in 1..=OLD_FILES {
        let (_, handle) = mount.create(InodeId::ROOT, &old_file_name(number)).await?;
        mount.write_at(handle, 0, &old_file_content(number)).await?;
        mount.close(handle).await?;
    }
    mount.unmount().await
}

/// Checks the content of the old files.
pub(crate) async fn read_old_files(credentials: Credentials) -> anyhow::Result<()> {
    let mount = Mount::connect(&credentials, "old reader").await?;
    for number in 1..=OLD_FILES {
        let name = old_file_name(number);
        let found = mount.fs.lookup(InodeId::ROOT, &name, CALLER).await?;
        let bytes = mount.read_file(found.attr.ino).await?.bytes;
        ensure!(
            bytes == old_file_content(number),
            "old file {number} has changed"
        );
    }
    Ok(mount.unmount().await?)
}

/// Runs the administrator's process, which starts and stops rebalances until the faults end. A
/// rebalance that is running then must end by itself.
pub(crate) async fn rebalance(credentials: Credentials, seed: u64, shared: Arc<WorkloadState>) {
    let metas = credentials.meta_addresses();
    let leader = leader_client(&metas, &credentials);
    tokio::spawn(stay_fresh(metas, credentials));
    let mut rng = Rng::new(seed, 80);
    loop {
        sleep(Duration::from_millis(rng.range(200, 3000))).await;
        if shared.stop.load(Ordering::Relaxed) {
            return;
        }
        // Stops are rarer, because a move needs several seconds until its trim.
        let action = if rng.once_in(4) {
            RebalanceAction::Stop
        } else {
            RebalanceAction::Start
        };
        let request = RebalanceRequest {
            action: action.into(),
        };
        let succeeded = leader.send_within(CALL_TIMEOUT, &request).await.is_ok();
        World::with(|world| world.trace_line(&format!("rebalance {action:?}: {succeeded}")));
    }
}
