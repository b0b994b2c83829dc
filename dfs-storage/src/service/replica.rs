//! `ReplicateChunk`: receives a replica from another storage node.

use std::{slice, sync::Arc, time::Duration};

use dfs_common::ErrorCode;
use dfs_daemon::failpoint::{self, Failpoint};
use dfs_proto::{
    status::RpcError,
    v1::{PutChunkHeader, ReplicateChunkResponse},
};
use dfs_rpc::{
    request_id,
    stall_timeout::TrafficCounter,
    stream::{self, BodySender, ChunkStreamReader},
};
use http::Response;
use tokio::{
    sync::{Notify, mpsc},
    time::{Instant, timeout},
};
use tonic::body::Body;

use super::validate;
use crate::{
    budget::WAIT_LIMIT,
    node::StorageNode,
    service::{
        inflight_writes::WriteGuard,
        ingest::{self, Batch, ChunkReceiver, SlowSenderLimiter, batch_bytes},
    },
};

/// Bytes received between two progress acks. On a slow link, an ack is also sent after `ACK_TIME`,
/// so that the sender's stall timeout does not expire.
const ACK_BYTES: usize = 1 << 20;
const ACK_TIME: Duration = Duration::from_secs(1);
/// Maximum number of batches queued for the disk. Further data waits at the sender, under flow
/// control.
const QUEUED_BATCHES_MAX: usize = 8;
/// Maximum memory per replica: the write in progress, the queued batches and the batch being
/// received.
const REPLICA_BYTES_MAX: usize =
    ingest::WRITE_BYTES_MAX + (QUEUED_BATCHES_MAX + 2) * ingest::BATCH_BYTES;
/// The stall timeout for a sending node, as a multiple of that for clients.
const SENDER_STALL_FACTOR: u32 = 12;
/// Capacity of the response queue: enough for all acks of a 64 MiB chunk on a fast link, so that
/// acknowledging never blocks.
const RESPONSE_QUEUE: usize = 72;

pub(super) fn replicate_chunk(
    node: &Arc<StorageNode>,
    body: Body,
    traffic: TrafficCounter,
) -> Response<Body> {
    let (mut responses, response_body) = stream::body(RESPONSE_QUEUE);
    let task = {
        let node = node.clone();
        async move {
            let _guard = node.stats().stream_guard();
            // Sending fails only if the sender has disconnected and no longer needs the result.
            let _ = match receive(&node, body, &traffic, &mut responses).await {
                Ok(()) => responses.finish().await,
                Err(error) => {
                    tracing::debug!(%error, "cannot receive a replica");
                    responses.fail(error).await
                }
            };
        }
    };
    // Return the response headers immediately, so that the sender receives acks while it sends.
    node.tasks().spawn(request_id::propagate(task));
    stream::response(response_body)
}

async fn receive(
    node: &Arc<StorageNode>,
    body: Body,
    traffic: &TrafficCounter,
    responses: &mut BodySender,
) -> Result<(), RpcError> {
    let mut reader = ChunkStreamReader::<PutChunkHeader>::new(body);
    // The primary forwards a client's data and applies its own timeout to that client. A dead
    // primary is detected sooner, by the connection.
    let stall = node.limits().stall * SENDER_STALL_FACTOR;
    let header = ingest::with_stall_timeout(traffic, stall, reader.header()).await?;
    let info = validate::put_header(node, &header)?;
    let length = info.length;
    let permit = node
        .budgets()
        .replicas
        .acquire_within(REPLICA_BYTES_MAX.min(length as usize) as u64, WAIT_LIMIT)
        .await?;
    let limiter = SlowSenderLimiter::new(&node.budgets().replicas, permit.downgrade());
    let guard = WriteGuard::begin(node, info.id)?;
    let (queue, incoming) = mpsc::channel(QUEUED_BATCHES_MAX);
    let write = ingest::write_local(node, info, incoming, &guard, Arc::new(permit));
    let write_finished = Notify::new();
    let write = async {
        let written = write.await;
        write_finished.notify_one();
        written
    };
    let receiver = async {
        let receiver = ChunkReceiver::new(&mut reader, traffic, length, stall);
        receive_data(receiver, length as usize, queue, limiter, responses).await?;
        // The disk is slow. Tell the sender that all data has arrived.
        if timeout(ACK_TIME, write_finished.notified()).await.is_err() {
            let _ = responses
                .send_message(&ReplicateChunkResponse {
                    received: length,
                    done: false,
                })
                .await;
        }
        Ok(())
    };
    let (written, receive_result) = tokio::join!(write, receiver);
    match (written, receive_result) {
        // The replica is complete and durable even if the sender has failed since. It may be the
        // only one left.
        (Ok(_), _) => {}
        // Return the root cause. A failed write stops the receiver without an error. A failed
        // receiver makes the write report only that the sender aborted.
        (Err(error), Ok(())) | (Err(_), Err(error)) => return Err(error),
    }
    failpoint::hit(Failpoint::ReplicaStored);
    guard.mark_acknowledged();
    // If the sender has disconnected, the next heartbeat reports the replica.
    let _ = responses
        .send_message(&ReplicateChunkResponse {
            received: length,
            done: true,
        })
        .await;
    Ok(())
}

/// Queues batches for the disk and acknowledges progress until the stream or the write ends.
async fn receive_data(
    mut receiver: ChunkReceiver<'_>,
    length: usize,
    queue: mpsc::Sender<Batch>,
    mut limiter: SlowSenderLimiter<'_>,
    responses: &mut BodySender,
) -> Result<(), RpcError> {
    let mut received = 0;
    let mut acknowledged = 0;
    let mut last_ack_at = Instant::now();
    while let Some(batch) = limiter.next(&mut receiver, slice::from_ref(&queue)).await? {
        received += batch_bytes(&batch);
        if queue.send(batch).await.is_err() {
            return Ok(());
        }
        // A replica that arrives in one batch gets only the final response.
        let is_ack_due = received - acknowledged >= ACK_BYTES || last_ack_at.elapsed() >= ACK_TIME;
        if is_ack_due || (received == length && acknowledged > 0) {
            acknowledged = received;
            last_ack_at = Instant::now();
            let received = u32::try_from(received).expect("at most the chunk's length");
            responses
                .send_message(&ReplicateChunkResponse {
                    received,
                    done: false,
                })
                .await
                .map_err(|_| RpcError::new(ErrorCode::Unavailable, "the sender disconnected"))?;
        }
    }
    Ok(())
}
