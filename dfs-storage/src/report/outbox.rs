//! Asynchronous reports to the metadata leader: acks of late replicas, and repair results.
//!
//! Each kind has a bounded queue and a task that sends it with retries. A report is dropped if its
//! queue is full or the leader stays unreachable. That is safe: incremental chunk reports also
//! announce late replicas, and repair leases expire.

use std::{sync::Arc, time::Duration};

use dfs_proto::v1;
use dfs_rpc::leader::LeaderClient;
use tokio::{sync::mpsc, time::timeout};

use crate::node::StorageNode;

/// Capacity of each queue.
const QUEUE_CAPACITY: usize = 4096;
/// Maximum number of reports per request.
const BATCH_MAX: usize = 512;
/// How long a batch waits for more replica acks. Each request adds a Raft log entry, and a quorum
/// of replicas is already readable.
const LINGER: Duration = Duration::from_millis(100);
/// How long a report is retried.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);

/// The sending side of the report queues.
#[derive(Clone, Debug)]
pub struct Outbox {
    acks: mpsc::Sender<v1::ReplicaAck>,
    repairs: mpsc::Sender<v1::RepairOutcome>,
}

/// The receiving side of the report queues.
#[derive(Debug)]
pub struct OutboxReceivers {
    acks: mpsc::Receiver<v1::ReplicaAck>,
    repairs: mpsc::Receiver<v1::RepairOutcome>,
}

impl Outbox {
    /// Creates an outbox and its receivers.
    #[must_use]
    pub fn new() -> (Self, OutboxReceivers) {
        let (acks, acks_rx) = mpsc::channel(QUEUE_CAPACITY);
        let (repairs, repairs_rx) = mpsc::channel(QUEUE_CAPACITY);
        (
            Self { acks, repairs },
            OutboxReceivers {
                acks: acks_rx,
                repairs: repairs_rx,
            },
        )
    }

    /// Reports a replica that became durable after the upload response was sent.
    pub fn report_replica(&self, ack: v1::ReplicaAck) {
        log_if_dropped(self.acks.try_send(ack).is_err(), "late replica ack");
    }

    /// Reports the outcome of a repair.
    pub fn report_repair(&self, outcome: v1::RepairOutcome) {
        log_if_dropped(self.repairs.try_send(outcome).is_err(), "repair result");
    }
}

fn log_if_dropped(full: bool, what: &str) {
    if full {
        tracing::debug!(what, "the report queue is full; dropping a report");
    }
}

impl OutboxReceivers {
    /// Starts the tasks that send the reports until the node stops.
    pub fn run(self, node: &Arc<StorageNode>, meta: &Arc<LeaderClient>) {
        let Self { acks, repairs } = self;
        node.tasks()
            .spawn_until_stop(send_replica_acks(acks, node.clone(), meta.clone()));
        node.tasks()
            .spawn_until_stop(send_repair_results(repairs, node.clone(), meta.clone()));
    }
}

async fn send_replica_acks(
    mut queue: mpsc::Receiver<v1::ReplicaAck>,
    node: Arc<StorageNode>,
    meta: Arc<LeaderClient>,
) {
    while let Some(first) = queue.recv().await {
        let mut acks = vec![first];
        // Returns early when the batch is full. The outer loop detects a closed queue.
        let _ = timeout(LINGER, async {
            while acks.len() < BATCH_MAX {
                match queue.recv().await {
                    Some(ack) => acks.push(ack),
                    None => break,
                }
            }
        })
        .await;
        if node.member().is_err() {
            continue;
        }
        let request = v1::CommitChunkRequest { acks };
        let sent = meta
            .call_metadata(RETRY_TIMEOUT, |mut client| {
                let request = request.clone();
                async move { client.commit_chunk(request).await }
            })
            .await;
        if let Err(error) = sent {
            tracing::info!(%error, acks = request.acks.len(), "cannot report late replicas; the next heartbeat will include them");
        }
    }
}

/// Sends repair results as they arrive, batching those that arrive during a request.
async fn send_repair_results(
    mut queue: mpsc::Receiver<v1::RepairOutcome>,
    node: Arc<StorageNode>,
    meta: Arc<LeaderClient>,
) {
    let mut outcomes = Vec::new();
    while queue.recv_many(&mut outcomes, BATCH_MAX).await > 0 {
        let outcomes = std::mem::take(&mut outcomes);
        let Ok(member) = node.member() else { continue };
        let request = v1::ReportRepairResultRequest {
            node_id: member.node.0,
            outcomes,
        };
        let sent = meta
            .call_metadata(RETRY_TIMEOUT, |mut client| {
                let request = request.clone();
                async move { client.report_repair_result(request).await }
            })
            .await;
        if let Err(error) = sent {
            tracing::info!(%error, jobs = request.outcomes.len(), "cannot report repair results; their leases will expire");
        }
    }
}
