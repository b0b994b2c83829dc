//! ReplicateChunk: receives a copy from another node.

use std::{slice, sync::Arc, time::Duration};

use dfs_common::{
    ErrorCode,
    crash::{self, Point},
};
use dfs_proto::{
    status::RpcError,
    stream::{self, Reader, Sender},
    traffic::Traffic,
    v1::{PutChunkHeader, ReplicateChunkResponse},
};
use http::Response;
use tokio::{
    sync::{Notify, mpsc},
    time::{Instant, timeout},
};
use tonic::body::Body;

use super::check;
use crate::{
    ingest::{self, Batch, Feed, Thrift, batch_bytes},
    node::Node,
    writes::WriteMark,
};

/// Progress is reported to the sender after this many bytes, and on a slow link after this time, because the sender
/// gives up a receiver that makes no progress.
const ACK_BYTES: usize = 1 << 20;
const ACK_TIME: Duration = Duration::from_secs(1);
/// Most batches that wait for the disk. The others wait in the window of the stream, at the sender.
const QUEUE: usize = 8;
/// Most bytes of one copy in memory: the write in progress, the waiting batches, and the one being gathered.
const COPY_BYTES_MAX: usize = ingest::WRITE_BYTES_MAX + (QUEUE + 2) * ingest::BATCH_BYTES;
/// The sender is given up after this many times the stall limit for clients.
const SENDER_PATIENCE: u32 = 12;
/// Most answers that wait to be sent: as many as a chunk of 64 MiB has on a fast link, so that answering does not wait
/// for the sender.
const ANSWERS: usize = 72;

pub(super) fn replicate_chunk(node: &Arc<Node>, body: Body, traffic: Traffic) -> Response<Body> {
    let (mut answers, answer_body) = stream::body(ANSWERS);
    let task = {
        let node = node.clone();
        async move {
            let _mark = node.stream_mark();
            // If the sender is gone, nobody needs the outcome, so a failure to answer is no error.
            let _ = match receive(&node, body, &traffic, &mut answers).await {
                Ok(()) => answers.finish().await,
                Err(error) => {
                    tracing::debug!(%error, "a copy from another node failed");
                    answers.fail(error).await
                }
            };
        }
    };
    // The head of the answer is sent at once, so that the sender can follow the progress while it sends.
    node.tasks.spawn(task);
    stream::response(answer_body)
}

async fn receive(
    node: &Arc<Node>,
    body: Body,
    traffic: &Traffic,
    answers: &mut Sender,
) -> Result<(), RpcError> {
    let mut reader = Reader::<PutChunkHeader>::new(body);
    // The primary passes on the bytes of a client, and decides itself when to give up that client. If the primary
    // itself is gone, this is noticed sooner.
    let stall = node.limits.stall * SENDER_PATIENCE;
    let header = ingest::arrival(traffic, stall, reader.header()).await?;
    let facts = check::put_header(node, &header)?;
    let length = facts.length;
    let grant = node
        .budgets
        .copies
        .take(COPY_BYTES_MAX.min(length as usize))
        .await?;
    let thrift = Thrift::new(&node.budgets.copies, grant.lent());
    let mark = WriteMark::begin(node, facts.id)?;
    let (queue, incoming) = mpsc::channel(QUEUE);
    let write = ingest::write_local(node, facts, incoming, &mark, Arc::new(grant));
    let ended = Notify::new();
    let write = async {
        let written = write.await;
        ended.notify_one();
        written
    };
    let feed = async {
        let feed = Feed::new(&mut reader, traffic, length, stall);
        pass_on(feed, length as usize, queue, thrift, answers).await?;
        // The disk is busy. The sender must know that all bytes have arrived.
        if timeout(ACK_TIME, ended.notified()).await.is_err() {
            let _ = answers
                .send_message(&ReplicateChunkResponse {
                    received: length,
                    done: false,
                })
                .await;
        }
        Ok(())
    };
    let (written, fed) = tokio::join!(write, feed);
    match (written, fed) {
        // The copy is complete and durable, whatever happened to the sender meanwhile. It may be the only one left.
        (Ok(_), _) => {}
        // A failed write ends the feed and is the cause. A failed feed ends the write, which then only says that the
        // sender gave up.
        (Err(error), Ok(())) | (Err(_), Err(error)) => return Err(error),
    }
    crash::point(Point::ReplicaStored);
    mark.acknowledged();
    // If the sender is gone, the copy is still good, and the heartbeat reports it.
    let _ = answers
        .send_message(&ReplicateChunkResponse {
            received: length,
            done: true,
        })
        .await;
    Ok(())
}

/// Puts the batches into the queue of the disk and reports the progress, until the stream or the write ends.
async fn pass_on(
    mut feed: Feed<'_>,
    length: usize,
    queue: mpsc::Sender<Batch>,
    mut thrift: Thrift<'_>,
    answers: &mut Sender,
) -> Result<(), RpcError> {
    let mut received = 0;
    let mut acknowledged = 0;
    let mut since = Instant::now();
    while let Some(batch) = thrift.next(&mut feed, slice::from_ref(&queue)).await? {
        received += batch_bytes(&batch);
        if queue.send(batch).await.is_err() {
            return Ok(());
        }
        // A copy that arrives in one piece is answered only by its outcome.
        let due = received - acknowledged >= ACK_BYTES || since.elapsed() >= ACK_TIME;
        if due || (received == length && acknowledged > 0) {
            acknowledged = received;
            since = Instant::now();
            let received = u32::try_from(received).expect("at most the chunk's length");
            answers
                .send_message(&ReplicateChunkResponse {
                    received,
                    done: false,
                })
                .await
                .map_err(|_| RpcError::new(ErrorCode::Unavailable, "the sender went away"))?;
        }
    }
    Ok(())
}
