//! The operator who makes a mistake, and judges the cluster by its health.
//!
//! The operator writes a few marker files before the mistake. They are newer than any disk image,
//! and their content is known, so they tell at any time whether acknowledged data is reachable. No
//! fault hits the operator's machine.

use std::{sync::Arc, time::Duration};

use anyhow::ensure;
use dfs_admin_views::health::{self, HealthLevel};
use dfs_client::Credentials;
use dfs_fsm::MetaState;
use dfs_proto::v1::{ChangeNodeRequest, ClusterStatusRequest, NodeAction};
use dfs_rpc::leader::LeaderClient;
use dfs_types::InodeId;
use tokio::time::sleep;

use crate::{
    admin::leader_client,
    cluster::SimCluster,
    mount::{CALLER, Mount},
    oracle::pattern,
    workload::{WorkloadState, now},
    world::{NodeIndex, World},
};

const NAME: &str = "operator";
/// Number of marker files: enough to have replicas on every storage node.
const MARKERS: u64 = 4;
/// Interval between two health checks, and the timeout of each.
const HEALTH_INTERVAL: Duration = Duration::from_millis(500);
/// Pause after the markers were read.
const READ_INTERVAL: Duration = Duration::from_secs(3);

/// The operator's machine.
#[derive(Clone)]
pub(crate) struct Operator {
    node: NodeIndex,
    credentials: Credentials,
    shared: Arc<WorkloadState>,
}

impl Operator {
    pub(crate) fn new(world: &World, cluster: &SimCluster) -> Self {
        Self {
            node: world.add_machine(NAME, 0, 0),
            credentials: cluster.issue_admin_credentials(NAME),
            shared: Arc::clone(&cluster.shared),
        }
    }

    pub(crate) fn node(&self) -> NodeIndex {
        self.node
    }

    /// With erasure coding, the markers are large enough for stripes.
    fn marker_bytes(&self) -> usize {
        self.shared.erasure.get().map_or(1000, |_| 270_000)
    }

    pub(crate) async fn write_markers(self) -> Result<(), dfs_vfs::Error> {
        let mount = Mount::connect(&self.credentials, NAME).await?;
        for number in 1..=MARKERS {
            let (_, handle) = mount.create(InodeId::ROOT, &marker_name(number)).await?;
            mount
                .write_at(handle, 0, &pattern(number, self.marker_bytes()))
                .await?;
            mount.close(handle).await?;
        }
        mount.unmount().await
    }

    /// Reads the markers through a new mount, which has nothing cached.
    pub(crate) async fn read_markers(self) -> anyhow::Result<()> {
        let mount = Mount::connect(&self.credentials, NAME).await?;
        let outcome = async {
            for number in 1..=MARKERS {
                let name = marker_name(number);
                let found = mount.fs.lookup(InodeId::ROOT, &name, CALLER).await?;
                let bytes = mount.read_file(found.attr.ino).await?.bytes;
                ensure!(
                    bytes == pattern(number, self.marker_bytes()),
                    "marker {number} has changed"
                );
            }
            Ok(())
        }
        .await;
        mount.unmount().await?;
        outcome
    }

    /// Accepts the disks of the storage nodes `names` whenever they are refused. The cluster cannot
    /// tell an image that is only seconds old from the current disks, which it then refuses.
    pub(crate) async fn accept_disks(self, names: Vec<String>) {
        let leader = leader_client(&self.credentials.meta_addresses(), &self.credentials);
        while !names.is_empty() {
            sleep(HEALTH_INTERVAL).await;
            let status = leader.send_within(HEALTH_INTERVAL, &ClusterStatusRequest {});
            let Ok(status) = status.await else { continue };
            for refused in status.refused_nodes {
                if names.contains(&refused.name) && refused.evidence.contains("node accept") {
                    let request = ChangeNodeRequest {
                        node: refused.name,
                        action: NodeAction::Accept.into(),
                        ..ChangeNodeRequest::default()
                    };
                    // After a failure, the node is still refused in the next round.
                    let accepted = leader.send_within(READ_INTERVAL, &request).await.is_ok();
                    let line = format!("accepting {}: {accepted}", request.node);
                    World::with(|world| world.trace_line(&line));
                }
            }
        }
    }

    /// Records a violation if the markers cannot be read although health is OK before, during and
    /// after the attempt. Ends only then.
    pub(crate) async fn watch_health(self) {
        let leader = leader_client(&self.credentials.meta_addresses(), &self.credentials);
        loop {
            sleep(HEALTH_INTERVAL).await;
            if !is_healthy(&leader).await {
                continue;
            }
            let mut is_reported = false;
            let mut read = Box::pin(self.clone().read_markers());
            let outcome = loop {
                match tokio::time::timeout(HEALTH_INTERVAL, &mut read).await {
                    Ok(outcome) => break outcome,
                    Err(_) => is_reported = is_reported || !is_healthy(&leader).await,
                }
            };
            if let Err(error) = outcome
                && !is_reported
                && is_healthy(&leader).await
            {
                return self.shared.record_violation(format!(
                    "health is OK at {}, but an acknowledged file is unreachable: {error}",
                    now()
                ));
            }
            sleep(READ_INTERVAL).await;
        }
    }
}

/// Returns whether `state` is at least as new as the markers.
pub(crate) fn has_markers(state: &MetaState) -> bool {
    state
        .namespace()
        .lookup(InodeId::ROOT, &marker_name(MARKERS))
        .is_ok()
}

fn marker_name(number: u64) -> Vec<u8> {
    format!("marker{number}").into_bytes()
}

/// Evaluates the leader's status. The reports of the followers could only add failed checks.
async fn is_healthy(leader: &LeaderClient) -> bool {
    let status = leader
        .send_within(HEALTH_INTERVAL, &ClusterStatusRequest {})
        .await;
    let health = health::evaluate(status.ok().as_ref(), &[]);
    let codes: Vec<_> = health.checks.iter().map(|check| check.code).collect();
    World::with(|world| world.trace_line(&format!("health is {} {codes:?}", health.level)));
    health.level == HealthLevel::Ok
}
