//! Streams a large chunk to another storage node, for uploads (as the data arrives) and for
//! repairs.
//!
//! ```text
//! sender                             receiver
//!   header + data   ───────────────►
//!   data            ───────────────►
//!                   ◄───────────────  received = 1 MiB
//!   ...                               ...
//!                   ◄───────────────  received = length, done = true: durable
//! ```
//!
//! The stall timeout runs only while the sender waits for the receiver: when the connection applies
//! backpressure, and after all data was sent. Time spent waiting for the data source does not
//! count. A receiver without free memory queues the replica, and reports whenever its queue
//! advances. Each such report counts as progress.
//!
//! The receiver *admits* a replica once it has memory for it, and reads no data before that. Unread
//! data occupies the flow control window of the connection, which other replicas share, so only a
//! limited amount is allowed; see [`Channel::reserve_unread`]. Within that limit, the sender sends
//! its data without waiting to be admitted. Beyond the limit, it first sends only the header.

use std::{
    convert::Infallible,
    future::pending,
    pin::pin,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use bytes::Bytes;
use dfs_proto::{
    convert,
    status::RpcError,
    v1::{IoClass, PutChunkHeader, ReplicateChunkResponse},
};
use dfs_rpc::{
    memory_budget::MemoryBudget,
    stream::{self, BodySender, MessageReader},
    transport::Channel,
};
use dfs_types::{ErrorCode, NodeId};
use futures::future::poll_immediate;
use parking_lot::Mutex;
use tokio::{
    sync::{OwnedSemaphorePermit, mpsc, oneshot},
    time::{Instant, sleep},
};
use tokio_util::sync::CancellationToken;
use tonic::body::Body;

use super::data_batch::batch_bytes;
use crate::engine::ChunkInfo;

/// gRPC path of the call.
const PATH: &str = "/dfs.v1.ReplicationService/ReplicateChunk";
/// The response header with which a receiver says that it has queued the replica, because it has no
/// memory for it yet.
pub(super) const QUEUED_HEADER: &str = "dfs-queued";
/// Maximum number of body frames queued for the connection. The HTTP/2 stream window bounds the
/// rest.
const FRAMES: usize = 8;
/// How often to check for a stall.
const STALL_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum total time spent waiting for a receiver, even if it makes steady progress.
const TOTAL_WAIT_MAX: Duration = Duration::from_secs(120);

/// Stall timeouts for the receiver of a replica.
pub struct ReceiverTimeouts<'a> {
    /// Maximum time without progress.
    pub timeout: Duration,
    /// A shorter timeout that applies while other requests wait for this memory budget, and the
    /// receiver does not have all data yet. Once the receiver has all data, the sender has freed
    /// its memory, and can afford to wait for a slow sync.
    pub contended: Option<(&'a MemoryBudget, Duration)>,
}

impl ReceiverTimeouts<'_> {
    fn current_timeout(&self, progress: &ReplicaProgress) -> Duration {
        match self.contended {
            Some((budget, limit))
                if budget.is_contended() && !progress.all_data_acked.load(Ordering::Relaxed) =>
            {
                limit
            }
            _ => self.timeout,
        }
    }
}

struct ReplicaProgress {
    /// Whether the sender is waiting for the receiver, to accept data or to report the result,
    /// rather than for the data source.
    awaiting_receiver: AtomicBool,
    /// Whether the receiver has acknowledged all data.
    all_data_acked: AtomicBool,
    /// Time of the last progress or change of `awaiting_receiver`.
    last_activity: Mutex<Instant>,
}

impl ReplicaProgress {
    fn new() -> Self {
        Self {
            awaiting_receiver: AtomicBool::new(false),
            all_data_acked: AtomicBool::new(false),
            last_activity: Mutex::new(Instant::now()),
        }
    }

    fn set_awaiting_receiver(&self, awaiting: bool) {
        self.touch();
        self.awaiting_receiver.store(awaiting, Ordering::Relaxed);
    }

    fn awaiting_receiver(&self) -> bool {
        self.awaiting_receiver.load(Ordering::Relaxed)
    }

    fn touch(&self) {
        *self.last_activity.lock() = Instant::now();
    }

    fn idle_time(&self) -> Duration {
        self.last_activity.lock().elapsed()
    }
}

/// Sends the chunk described by `header`, whose data arrives in `queue`. Returns once the chunk is
/// durable on the receiver. The result is the receiver's authenticated acknowledgement, which the
/// caller passes on to the client that uploaded the chunk.
///
/// `on_progress` is called with the total bytes received each time the receiver reports them. A
/// chunk that arrives in one batch produces no progress reports.
///
/// # Errors
/// The receiver's error; [`ErrorCode::Indeterminate`] if the connection failed;
/// [`ErrorCode::TimedOut`] if the receiver stalled; [`ErrorCode::Unavailable`] if `queue` closed
/// early.
pub async fn send(
    channel: Channel,
    header: PutChunkHeader,
    queue: mpsc::Receiver<Vec<Bytes>>,
    policy: ReceiverTimeouts<'_>,
    on_progress: impl Fn(u32),
) -> Result<Bytes, RpcError> {
    let progress = ReplicaProgress::new();
    let admission = ReplicaAdmission::default();
    let length = header.length;
    let (sender, body) = stream::body(FRAMES);
    let exchange = async {
        let receive = async {
            let mut channel = channel.clone();
            let request = stream::request(PATH, body);
            let (headers, responses) = stream::call_with_headers(&mut channel, request).await?;
            if !headers.contains_key(QUEUED_HEADER) {
                progress.touch();
                admission.admit();
            }
            receive(responses, length, &progress, &admission, on_progress).await
        };
        tokio::pin!(receive);
        tokio::select! {
            biased;
            // A result before all data was sent is a rejection.
            outcome = &mut receive => return outcome,
            sent = send_data(sender, &channel, header, queue, &progress, &admission) => match sent {
                Ok(()) => {}
                Err(SendDataError::Aborted) => {
                    return Err(RpcError::new(ErrorCode::Unavailable, "the sender aborted"));
                }
                // The response explains why the receiver closed the stream.
                Err(SendDataError::Closed) => {}
            },
        }
        receive.await
    };
    tokio::select! {
        outcome = exchange => outcome,
        stalled = watch_for_stall(&progress, &policy) => Err(stalled),
    }
}

/// Returns the header that sends a replica of a chunk to `target`.
pub(crate) fn header(
    info: &ChunkInfo,
    cluster_id: &[u8],
    target: NodeId,
    class: IoClass,
) -> PutChunkHeader {
    PutChunkHeader {
        cluster_id: convert::id_bytes(cluster_id),
        chunk_id: convert::id_bytes(info.id.as_bytes()),
        upload_id: convert::id_bytes(info.upload_id.as_bytes()),
        length: info.length,
        sha256: convert::id_bytes(&info.sha256),
        block_crc32c: info.block_crcs.clone(),
        forward: vec![],
        write_quorum: 1,
        node_id: target.0,
        io_class: class.into(),
        ..PutChunkHeader::default()
    }
}

/// Awaits `exchange`, which sends data that is complete in memory, with the timeouts of [`send`].
/// `on_received` is called if `received` resolves first, which means that the receiver has all
/// data.
pub(super) async fn await_receiver(
    exchange: impl Future<Output = Result<Bytes, RpcError>>,
    received: oneshot::Receiver<()>,
    policy: ReceiverTimeouts<'_>,
    on_received: impl FnOnce(),
) -> Result<Bytes, RpcError> {
    let progress = ReplicaProgress::new();
    progress.set_awaiting_receiver(true);
    let record_ack = async {
        if received.await.is_ok() {
            progress.touch();
            progress.all_data_acked.store(true, Ordering::Relaxed);
            on_received();
        }
        pending::<Infallible>().await
    };
    tokio::select! {
        biased;
        outcome = exchange => outcome,
        never = record_ack => match never {},
        stalled = watch_for_stall(&progress, &policy) => Err(stalled),
    }
}

/// Whether the receiver has memory for a streamed replica, and therefore reads its data.
#[derive(Default)]
struct ReplicaAdmission {
    admitted: CancellationToken,
    /// The connection's allowance for the data that is sent before the receiver has admitted the
    /// replica.
    unread: Mutex<Option<OwnedSemaphorePermit>>,
}

impl ReplicaAdmission {
    fn admit(&self) {
        self.admitted.cancel();
        drop(self.unread.lock().take());
    }

    /// Waits until `length` bytes may be sent on `channel`. Must run in the same task as
    /// [`Self::admit`].
    async fn wait_to_send(&self, channel: &Channel, length: u32) {
        tokio::select! {
            biased;
            () = self.admitted.cancelled() => {}
            permit = channel.reserve_unread(length) => *self.unread.lock() = Some(permit),
        }
    }
}

enum SendDataError {
    Aborted,
    Closed,
}

async fn send_data(
    mut sender: BodySender,
    channel: &Channel,
    header: PutChunkHeader,
    mut queue: mpsc::Receiver<Vec<Bytes>>,
    progress: &ReplicaProgress,
    admission: &ReplicaAdmission,
) -> Result<(), SendDataError> {
    let length = header.length;
    let mut header = Some(header);
    let mut sent = 0;
    while sent < u64::from(length) {
        let batch = queue.recv().await.ok_or(SendDataError::Aborted)?;
        if header.is_some() {
            let mut may_send = pin!(admission.wait_to_send(channel, length));
            if poll_immediate(&mut may_send).await.is_none() {
                progress.set_awaiting_receiver(true);
                sender
                    .send::<PutChunkHeader>(header.take().as_ref(), Bytes::new())
                    .await
                    .map_err(|_| SendDataError::Closed)?;
                may_send.await;
            }
        }
        sent += batch_bytes(&batch) as u64;
        for piece in batch {
            progress.set_awaiting_receiver(true);
            sender
                .send::<PutChunkHeader>(header.take().as_ref(), piece)
                .await
                .map_err(|_| SendDataError::Closed)?;
        }
        progress.set_awaiting_receiver(false);
    }
    sender.end();
    progress.set_awaiting_receiver(true);
    Ok(())
}

async fn receive(
    responses: Body,
    length: u32,
    progress: &ReplicaProgress,
    admission: &ReplicaAdmission,
    on_progress: impl Fn(u32),
) -> Result<Bytes, RpcError> {
    let mut responses = MessageReader::new(responses);
    while let Some(response) =
        stream::read_message::<ReplicateChunkResponse>(&mut responses).await?
    {
        progress.touch();
        if response.queued {
            continue;
        }
        admission.admit();
        if response.done {
            return Ok(response.acknowledgement);
        }
        progress
            .all_data_acked
            .fetch_or(response.received >= length, Ordering::Relaxed);
        on_progress(response.received);
    }
    Err(RpcError::new(
        ErrorCode::Indeterminate,
        "the receiver closed the stream without a result",
    ))
}

async fn watch_for_stall(progress: &ReplicaProgress, policy: &ReceiverTimeouts<'_>) -> RpcError {
    let mut waited = Duration::ZERO;
    loop {
        sleep(STALL_CHECK_INTERVAL).await;
        if !progress.awaiting_receiver() {
            continue;
        }
        waited += STALL_CHECK_INTERVAL;
        let limit = policy.current_timeout(progress);
        if progress.idle_time() >= limit {
            return RpcError::new(ErrorCode::TimedOut, format!("no progress for {limit:?}"));
        }
        if waited >= TOTAL_WAIT_MAX {
            return RpcError::new(
                ErrorCode::TimedOut,
                format!("the receiver was too slow: waited {TOTAL_WAIT_MAX:?} in total"),
            );
        }
    }
}
