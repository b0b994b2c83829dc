//! Sends small chunks to other storage nodes with `ReplicateBatch`, for uploads and repairs.
//!
//! The caller's task writes the request itself. While all connections to a node are busy, the
//! waiting uploads are combined into one request, so a slow node gets larger requests rather than a
//! longer queue.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use dfs_proto::{
    BATCH_UPLOADS_MAX,
    convert::id_bytes,
    status::RpcError,
    v1::{
        IoClass, NewChunk, PutBatchRequest, ReplicateBatchRequest, UploadLimit,
        framed_request::Method, framed_response::Reply,
    },
};
use dfs_rpc::{
    batcher::{BatchSize, BatchWrites, WriteBatcher},
    security::Dialer,
    stall_timeout::TrafficCounter,
    transport::{FramedCall, FramedConnection, FramedPool},
};
use dfs_types::{ClusterId, ErrorCode, NodeId};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::replicate::{self, ReceiverTimeouts};
use crate::engine::ChunkInfo;

/// Maximum number of connections to one node, and so of concurrent requests.
const CONNECTIONS_MAX: usize = 8;

/// Returns the request that stores `chunks` on `target`.
pub(crate) fn request(
    cluster: ClusterId,
    target: NodeId,
    class: IoClass,
    upload_limit: Option<UploadLimit>,
    chunks: &[ChunkInfo],
) -> PutBatchRequest {
    let chunks = chunks.iter().map(|info| NewChunk {
        chunk_id: id_bytes(info.id.as_bytes()),
        upload_id: id_bytes(info.upload_id.as_bytes()),
        length: info.length,
        sha256: id_bytes(&info.sha256),
        block_crc32c: info.block_crcs.clone(),
        ..NewChunk::default()
    });
    PutBatchRequest {
        cluster_id: id_bytes(cluster.as_bytes()),
        node_id: target.0,
        io_class: class.into(),
        upload_limit,
        chunks: chunks.collect(),
        ..PutBatchRequest::default()
    }
}

/// The connections to other storage nodes for `ReplicateBatch`. They are *framed connections*,
/// which carry one length-prefixed request at a time instead of gRPC.
#[derive(Debug)]
pub(crate) struct BatchReplicator {
    dialer: Dialer,
    connect_timeout: Duration,
    /// By address.
    peers: Mutex<BTreeMap<String, Arc<ReplicationPeer>>>,
}

impl BatchReplicator {
    pub(crate) fn new(dialer: Dialer, connect_timeout: Duration) -> Self {
        Self {
            dialer,
            connect_timeout,
            peers: Mutex::default(),
        }
    }

    /// Sends the chunks of `request`, concatenated in `data`, to the node at `address`. Returns
    /// once they are durable there, with that node's authenticated acknowledgement for the client
    /// that uploaded them. If the node is slow to store them, `on_received` is called as soon as it
    /// has all data.
    ///
    /// # Errors
    /// The receiver's error; [`ErrorCode::Indeterminate`] if the connection failed;
    /// [`ErrorCode::TimedOut`] if the receiver stalled.
    pub(crate) async fn send(
        &self,
        address: &str,
        request: PutBatchRequest,
        data: Bytes,
        policy: ReceiverTimeouts<'_>,
        on_received: impl FnOnce(),
    ) -> Result<Bytes, RpcError> {
        let peer = self.peer(address);
        let size = BatchSize {
            chunks: request.chunks.len(),
            bytes: data.len(),
        };
        let (ack, received) = oneshot::channel();
        let key = (request.capability.is_empty(), request.io_class());
        let upload = QueuedUpload { request, data, ack };
        let exchange = peer.batcher.submit(key, upload, size, |uploads| {
            Box::pin(peer.clone().send_batch(uploads))
        });
        let result = replicate::await_receiver(exchange, received, policy, on_received).await;
        result.inspect_err(|error| {
            // After a timeout, the other connections to this node are probably dead too. Idle
            // connections are not pinged, so each of them would cost another timeout.
            if error.code == ErrorCode::TimedOut {
                peer.connections.close_all();
            }
        })
    }

    fn peer(&self, address: &str) -> Arc<ReplicationPeer> {
        let mut peers = self.peers.lock();
        if let Some(peer) = peers.get(address) {
            return peer.clone();
        }
        let peer = Arc::new(ReplicationPeer {
            address: address.to_owned(),
            dialer: self.dialer.clone(),
            connect_timeout: self.connect_timeout,
            connections: FramedPool::new(CONNECTIONS_MAX, None),
            batcher: WriteBatcher::new(BATCH_UPLOADS_MAX),
        });
        peers.insert(address.to_owned(), peer.clone());
        peer
    }

    /// Closes the unused connections, and forgets the nodes that have no connection or request
    /// left.
    pub(crate) fn close_unused(&self) {
        self.peers.lock().retain(|_, peer| {
            peer.connections.close_unused();
            Arc::strong_count(peer) > 1 || peer.connections.has_idle_connection()
        });
    }
}

struct QueuedUpload {
    request: PutBatchRequest,
    data: Bytes,
    /// Signalled when the receiver reports that it has all data.
    ack: oneshot::Sender<()>,
}

#[derive(Debug)]
struct ReplicationPeer {
    address: String,
    dialer: Dialer,
    connect_timeout: Duration,
    connections: FramedPool,
    /// Combines waiting uploads that have the same key: whether the replica comes from a job such
    /// as a repair, and its I/O class. A response waits for the slowest upload of its request. The
    /// receiver reports the replicas of jobs to the leader before it responds, and lower classes
    /// wait longer for the disk, so neither may share a request with client uploads.
    batcher: WriteBatcher<(bool, IoClass), QueuedUpload, Result<Bytes, RpcError>>,
}

impl ReplicationPeer {
    /// Returns the result of each upload.
    async fn send_batch(
        self: Arc<Self>,
        uploads: BatchWrites<QueuedUpload>,
    ) -> Vec<Result<Bytes, RpcError>> {
        let slot = self.connections.reserve().await;
        let mut request = ReplicateBatchRequest::default();
        let mut data = Vec::new();
        let mut acks = Vec::new();
        for upload in uploads.close() {
            request.uploads.push(upload.request);
            data.push(upload.data);
            acks.push(upload.ack);
        }
        let count = acks.len();
        let on_progress = || {
            for ack in acks.drain(..) {
                // Sending fails if the upload has timed out, and nobody is waiting then.
                let _ = ack.send(());
            }
        };
        let call = FramedCall::new(Method::ReplicateBatch(request), data);
        let response = slot.call(call, || self.connect(), on_progress).await;
        let error = match response.map(|frame| frame.message) {
            Ok(Reply::ReplicateBatch(response)) if response.results.len() == count => {
                let results = response.results.into_iter();
                return results
                    .map(|result| match result.error {
                        None => Ok(result.acknowledgement),
                        Some(error) => Err(error.into()),
                    })
                    .collect();
            }
            Ok(Reply::Error(error)) => error.into(),
            Ok(_) => RpcError::new(
                ErrorCode::Incompatible,
                "the response does not match the request",
            ),
            Err(error) if error.code == ErrorCode::Unavailable => {
                RpcError::new(ErrorCode::Indeterminate, error.message)
            }
            Err(error) => error,
        };
        vec![Err(error); count]
    }

    async fn connect(&self) -> Result<FramedConnection, RpcError> {
        let traffic = TrafficCounter::default();
        FramedConnection::connect(&self.address, &self.dialer, self.connect_timeout, &traffic).await
    }
}
