//! Reports to metadata that no caller waits for: late copies, and results of repairs.
//!
//! Each kind has a bounded queue, and a task that sends it with retries for a while. Reports that are lost, because a
//! queue is full or metadata is away for long, are replaced by other means: those of copies by the differences in
//! heartbeats, those of repairs by the end of their lease.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use dfs_proto::v1;
use tokio::{sync::mpsc, time::timeout};

use crate::{meta_client::MetaClient, node::Node};

/// Most waiting reports of each kind.
const QUEUE: usize = 4096;
/// Most reports in one call.
const BATCH_MAX: usize = 512;
/// How long a batch waits for more receipts. Each call adds an entry to the metadata log, and readers have enough
/// copies meanwhile.
const LINGER: Duration = Duration::from_millis(100);
/// How long a report is retried.
const RETRY_FOR: Duration = Duration::from_secs(60);

/// Takes reports.
#[derive(Clone, Debug)]
pub struct Outbox {
    receipts: mpsc::Sender<v1::ChunkReceipt>,
    repairs: mpsc::Sender<v1::RepairOutcome>,
}

/// The queues of an outbox, from which the reports are sent.
#[derive(Debug)]
pub struct Queues {
    receipts: mpsc::Receiver<v1::ChunkReceipt>,
    repairs: mpsc::Receiver<v1::RepairOutcome>,
}

impl Outbox {
    /// An outbox and its queues.
    #[must_use]
    pub fn new() -> (Self, Queues) {
        let (receipts, receipts_rx) = mpsc::channel(QUEUE);
        let (repairs, repairs_rx) = mpsc::channel(QUEUE);
        (
            Self { receipts, repairs },
            Queues {
                receipts: receipts_rx,
                repairs: repairs_rx,
            },
        )
    }

    /// Reports a copy that became durable after the upload was answered.
    pub fn receipt(&self, receipt: v1::ChunkReceipt) {
        dropped(
            self.receipts.try_send(receipt).is_err(),
            "receipt of a late copy",
        );
    }

    /// Reports the outcome of a repair.
    pub fn repaired(&self, outcome: v1::RepairOutcome) {
        dropped(
            self.repairs.try_send(outcome).is_err(),
            "result of a repair",
        );
    }
}

fn dropped(full: bool, what: &str) {
    if full {
        tracing::debug!(what, "too many reports wait for metadata, one is dropped");
    }
}

impl Queues {
    /// Starts the tasks that send the reports until the node stops.
    pub fn run(self, node: &Arc<Node>, meta: &Arc<MetaClient>) {
        let Self { receipts, repairs } = self;
        node.spawn_until_stop(send_receipts(receipts, node.clone(), meta.clone()));
        node.spawn_until_stop(send_repairs(repairs, node.clone(), meta.clone()));
    }
}

async fn send_receipts(
    mut queue: mpsc::Receiver<v1::ChunkReceipt>,
    node: Arc<Node>,
    meta: Arc<MetaClient>,
) {
    while let Some(first) = queue.recv().await {
        let mut receipts = vec![first];
        // Ends early when the batch is full. The loop above notices a closed queue.
        let _ = timeout(LINGER, async {
            while receipts.len() < BATCH_MAX {
                match queue.recv().await {
                    Some(receipt) => receipts.push(receipt),
                    None => break,
                }
            }
        })
        .await;
        if node.member().is_err() {
            continue;
        }
        let request = v1::CommitChunkRequest { receipts };
        let sent = meta
            .call(RETRY_FOR, |mut client| {
                let request = request.clone();
                async move { client.commit_chunk(request).await }
            })
            .await;
        if let Err(error) = sent {
            tracing::info!(%error, receipts = request.receipts.len(), "late copies could not be reported; heartbeats will");
        }
    }
}

/// Sends outcomes as they come. Those that arrive during a call are sent together in the next one.
async fn send_repairs(
    mut queue: mpsc::Receiver<v1::RepairOutcome>,
    node: Arc<Node>,
    meta: Arc<MetaClient>,
) {
    let mut outcomes = Vec::new();
    while queue.recv_many(&mut outcomes, BATCH_MAX).await > 0 {
        let outcomes = std::mem::take(&mut outcomes);
        let Ok(member) = node.member() else { continue };
        let arrived_bytes = node.counters.arrived_bytes.load(Ordering::Relaxed);
        let request = v1::ReportRepairResultRequest {
            node_id: member.node.0,
            outcomes,
            arrived_bytes,
        };
        let sent = meta
            .call(RETRY_FOR, |mut client| {
                let request = request.clone();
                async move { client.report_repair_result(request).await }
            })
            .await;
        if let Err(error) = sent {
            tracing::info!(%error, jobs = request.outcomes.len(), "repairs could not be reported; their lease will end");
        }
    }
}
