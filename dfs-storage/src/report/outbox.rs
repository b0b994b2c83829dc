//! Sends repair results to the metadata leader.
//!
//! Results wait in a bounded queue, and a task sends them with retries. A result is dropped if the
//! queue is full or the leader stays unreachable. That is safe, because repair leases expire.

use std::{sync::Arc, time::Duration};

use dfs_proto::v1;
use dfs_rpc::leader::LeaderClient;
use tokio::sync::mpsc;

use crate::node::StorageNode;

/// Capacity of the queue.
const QUEUE_CAPACITY: usize = 4096;
/// Maximum number of results per request.
const BATCH_MAX: usize = 512;
/// How long a request is retried.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);

/// The sending side of the queue.
#[derive(Clone, Debug)]
pub struct Outbox {
    repairs: mpsc::Sender<v1::RepairOutcome>,
}

/// The receiving side of the queue.
#[derive(Debug)]
pub struct OutboxReceivers {
    repairs: mpsc::Receiver<v1::RepairOutcome>,
}

impl Outbox {
    /// Creates an outbox and its receiver.
    #[must_use]
    pub fn new() -> (Self, OutboxReceivers) {
        let (sender, receiver) = mpsc::channel(QUEUE_CAPACITY);
        (
            Self { repairs: sender },
            OutboxReceivers { repairs: receiver },
        )
    }

    /// Reports the outcome of a repair.
    pub fn report_repair(&self, outcome: v1::RepairOutcome) {
        if self.repairs.try_send(outcome).is_err() {
            tracing::debug!("the report queue is full; dropping a repair result");
        }
    }
}

impl OutboxReceivers {
    /// Starts the task that sends the results until the node stops.
    pub fn run(self, node: &Arc<StorageNode>, meta: &Arc<LeaderClient>) {
        node.tasks().spawn_until_stop(send_repair_results(
            self.repairs,
            node.clone(),
            meta.clone(),
        ));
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
            incarnation: node.incarnation(),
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
