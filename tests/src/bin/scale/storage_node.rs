//! A storage node without data. It sends heartbeats and reports every repair job as successful, but
//! never responds to the request for a full chunk report.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::Duration,
};

use anyhow::{Result, ensure};
use dfs_proto::{WIRE_VERSION, convert::id_bytes, v1};
use dfs_rpc::leader::LeaderClient;
use dfs_tests::cluster::Cluster;
use dfs_types::{
    NodeId, UploadId, Uuid,
    credential::{AccessScope, Role},
};
use parking_lot::Mutex;
use tokio::{task::JoinSet, time::sleep};

use crate::client::{call, connect};

const CAPACITY_BYTES: u64 = 1 << 44;
const INCARNATION: u64 = 1;
/// The shortest interval between heartbeats while the leader has more commands.
const BUSY_INTERVAL: Duration = Duration::from_millis(20);

/// The connection of every node to the leader, by node id. The source of a repair also plays its
/// target.
#[derive(Clone, Default)]
pub(crate) struct NodeConnections(Arc<Mutex<HashMap<u32, Arc<LeaderClient>>>>);

pub(crate) struct SimulatedStorageNode {
    connections: NodeConnections,
    leader: Arc<LeaderClient>,
    id: NodeId,
    chunk_count: u64,
    interval: Duration,
}

impl SimulatedStorageNode {
    /// Registers a node. `chunk_count` must be at least the number of replicas that the node will
    /// have, or the leader concludes that it has lost a volume.
    pub(crate) async fn register(
        cluster: &Cluster,
        connections: &NodeConnections,
        number: u16,
        chunk_count: u64,
    ) -> Result<Self> {
        let name = format!("storage-{number}");
        let addresses = vec![cluster.meta_address(1)];
        let issuer = cluster.issuer();
        let credentials = issuer.issue(&name, Role::Storage, AccessScope::default(), addresses)?;
        let leader = connect(&credentials)?;
        let [high, low] = number.to_be_bytes();
        let request = v1::RegisterNodeRequest {
            node_uuid: id_bytes(Uuid::random().as_bytes()),
            name,
            address: format!("10.1.{high}.{low}:4000"),
            rack: format!("rack-{}", number % 50),
            capacity_bytes: CAPACITY_BYTES,
            chunk_count,
            incarnation: INCARNATION,
            wire_version: WIRE_VERSION,
            ..Default::default()
        };
        let registered = call(&leader, request).await?;
        connections
            .0
            .lock()
            .insert(registered.node_id, Arc::clone(&leader));
        Ok(Self {
            connections: connections.clone(),
            leader,
            id: NodeId(registered.node_id),
            chunk_count,
            interval: Duration::from_millis(registered.heartbeat_ms),
        })
    }

    pub(crate) fn id(&self) -> NodeId {
        self.id
    }

    /// Returns only with an error.
    pub(crate) async fn run(self) -> Result<()> {
        loop {
            let request = v1::HeartbeatRequest {
                node_id: self.id.0,
                incarnation: INCARNATION,
                capacity_bytes: CAPACITY_BYTES,
                chunk_count: self.chunk_count,
                ..Default::default()
            };
            let commands = call(&self.leader, request).await?;
            ensure!(
                !commands.register_again,
                "the leader has forgotten node {}",
                self.id
            );
            if !commands.repair.is_empty() {
                self.complete(commands.repair).await?;
            }
            sleep(if commands.more {
                BUSY_INTERVAL
            } else {
                self.interval
            })
            .await;
        }
    }

    async fn complete(&self, jobs: Vec<v1::RepairJob>) -> Result<()> {
        let mut by_target: BTreeMap<u32, Vec<v1::ReceivedReplica>> = BTreeMap::new();
        for job in &jobs {
            let entry = v1::ChunkEntry {
                chunk_id: job.chunk_id.clone(),
                upload_id: id_bytes(&[0; UploadId::LEN]),
                length: job.length,
                charged_subvolume: None,
            };
            by_target
                .entry(job.target)
                .or_default()
                .push(v1::ReceivedReplica {
                    entry: Some(entry),
                    sha256: job.sha256.clone(),
                });
        }
        let reports = by_target.into_iter().map(|(node_id, received)| {
            let leader = Arc::clone(&self.connections.0.lock()[&node_id]);
            let request = v1::ReportRepairResultRequest {
                node_id,
                incarnation: INCARNATION,
                outcomes: Vec::new(),
                received,
            };
            async move { call(&leader, request).await }
        });
        for reported in reports.collect::<JoinSet<_>>().join_all().await {
            reported?;
        }

        let outcomes = jobs.into_iter().map(|job| v1::RepairOutcome {
            job_id: job.job_id,
            chunk_id: job.chunk_id,
            target: job.target,
            ..Default::default()
        });
        let request = v1::ReportRepairResultRequest {
            node_id: self.id.0,
            outcomes: outcomes.collect(),
            incarnation: INCARNATION,
            received: Vec::new(),
        };
        call(&self.leader, request).await?;
        Ok(())
    }
}
