//! Serves a [framed connection](FramedConnection), which carries `ReadBlocks`, `PutBatch` and
//! `ReplicateBatch`. This protocol is a cheaper alternative to gRPC for small reads and writes.
//! Each frame is a length-prefixed message followed by raw data, and a connection carries one
//! request at a time.
//!
//! The task of the connection runs each request itself. It reads the data of a write only after the
//! caller has been authorized for the method and the request has acquired its memory. The data of a
//! rejected request is discarded.

use std::{io, pin::pin, sync::Arc, time::Duration};

use bytes::Bytes;
use dfs_process::metrics::RpcMetricsLayer;
use dfs_proto::{
    status::RpcError,
    v1::{
        FramedRequest, FramedResponse, WriteInProgress, framed_request::Method,
        framed_response::Reply,
    },
};
use dfs_rpc::{
    RequestId,
    leader::LeaderClient,
    transport::{FRAMED_DATA_BYTES_MAX, FramedConnection},
};
use dfs_types::ErrorCode;
use futures::future::{Either, select};
use tokio::time::timeout;
use tonic::{Code, Status};
use tracing::Instrument as _;

use super::{
    access::Requester,
    get::READER_STALL_FACTOR,
    ingest,
    put::BatchUpload,
    read_blocks,
    replica::{IncomingReplicas, batch_class},
    write_path::WritePath,
};

/// Time without a request after which a connection is closed. Clients close theirs earlier, so this
/// removes the connections of machines that have disappeared.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval of the frames that tell the sender of a slow write that this node is alive.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// The reason that a request has no regular response.
#[derive(Debug, thiserror::Error)]
enum RequestError {
    #[error(transparent)]
    Failed(#[from] RpcError),
    #[error(transparent)]
    Connection(#[from] io::Error),
}

/// Serves the requests of one connection until it is closed or the node stops. A request in
/// progress may finish during the shutdown grace period.
pub(crate) async fn serve(
    writes: Arc<WritePath>,
    meta: Arc<LeaderClient>,
    connection: FramedConnection,
    metrics: RpcMetricsLayer,
) {
    let stop = writes.node().tasks().stop_token().clone();
    let mut stopped = pin!(stop.cancelled());
    let mut server = FramedServer {
        send_stall: writes.node().transfers().stall * READER_STALL_FACTOR,
        writes,
        meta,
        connection,
        metrics,
    };
    loop {
        let head = server
            .connection
            .receive_head::<FramedRequest>(FRAMED_DATA_BYTES_MAX);
        let head = tokio::select! {
            biased;
            () = &mut stopped => return,
            head = timeout(IDLE_TIMEOUT, head) => match head {
                Ok(Ok(head)) => head,
                Ok(Err(error)) => return tracing::trace!(%error, "a framed connection has ended"),
                Err(_) => return,
            },
        };
        let id = head.request_id.unwrap_or_else(RequestId::random);
        if let Err(error) = server.serve_request(id, head.message).await {
            return tracing::debug!(%error, "closing a framed connection");
        }
    }
}

struct FramedServer {
    writes: Arc<WritePath>,
    meta: Arc<LeaderClient>,
    connection: FramedConnection,
    metrics: RpcMetricsLayer,
    send_stall: Duration,
}

impl FramedServer {
    /// Responds to a request whose data has not been read yet. After an error, the connection must
    /// be closed.
    async fn serve_request(&mut self, id: RequestId, request: FramedRequest) -> io::Result<()> {
        let Some(method) = request.method else {
            let error = RpcError::new(ErrorCode::Incompatible, "the request has no known method");
            return self.refuse(error).await;
        };
        let path = match method {
            Method::ReadBlocks(_) => "/dfs.v1.StorageService/ReadBlocks",
            Method::PutBatch(_) => "/dfs.v1.StorageService/PutBatch",
            Method::ReplicateBatch(_) => "/dfs.v1.ReplicationService/ReplicateBatch",
        };
        let name = path.trim_start_matches("/dfs.v1.");
        let mut call = self.metrics.start(name);
        let span = tracing::info_span!(parent: None, "rpc", method = %name, request_id = %id);
        // Use the same log target as the corresponding line for gRPC requests, so that one log
        // filter shows both.
        tracing::trace!(target: "dfs_rpc::request_id", parent: &span, "request received");
        let requester = match self.connection.authorize(path) {
            Ok(caller) => Requester::from(caller),
            Err(error) => {
                call.set_code(Status::from(error.clone()).code());
                return self.refuse(error).await;
            }
        };
        let handled = id.scope(self.handle(&requester, method));
        match handled.instrument(span.clone()).await {
            Ok(code) => call.set_code(code),
            Err(RequestError::Failed(error)) => {
                tracing::debug!(parent: &span, %error, "request failed");
                call.set_code(Status::from(error.clone()).code());
                self.reject(Reply::Error(error.into())).await?;
            }
            Err(RequestError::Connection(error)) => return Err(error),
        }
        Ok(())
    }

    /// Runs a request and sends its regular response. Returns the code for the metrics.
    async fn handle(
        &mut self,
        requester: &Requester,
        method: Method,
    ) -> Result<Code, RequestError> {
        let writes = self.writes.clone();
        let node = writes.node();
        let data_bytes = self.connection.pending_data_bytes();
        let reply = match method {
            Method::ReadBlocks(_) if data_bytes > 0 => {
                let message = "a read request must have no data";
                return Err(RpcError::new(ErrorCode::InvalidArgument, message).into());
            }
            Method::ReadBlocks(request) => {
                let response = read_blocks::handle(node, requester, request).await?;
                let (message, data) = response.encode();
                self.send(Reply::ReadBlocks(message), &data).await?;
                let bytes: usize = data.iter().map(Bytes::len).sum();
                node.stats().record_read(bytes as u64);
                let error = response.first_error().cloned();
                return Ok(error.map_or(Code::Ok, |error| Status::from(error).code()));
            }
            Method::PutBatch(request) => {
                let upload = BatchUpload::admit(&writes, requester, request, data_bytes).await?;
                let budget = node.budgets().uploads().budget();
                let data = ingest::receive_frame_data(node, budget, &mut self.connection).await?;
                Reply::PutBatch(self.report_progress(upload.store(data)).await??)
            }
            Method::ReplicateBatch(request) => {
                let budget = node.budgets().replicas(batch_class(&request.uploads));
                // Send progress frames while waiting for memory, because the sender would otherwise
                // give up after a short time. The sender takes a progress frame to mean that it can
                // free the data. That is safe even though the data has not been read here yet,
                // because the sender reads frames only after it has written all data to the
                // connection.
                let admission = IncomingReplicas::admit(&writes, request, data_bytes);
                let replicas = self.report_progress(admission).await??;
                let data = ingest::receive_frame_data(node, budget, &mut self.connection).await?;
                let meta = self.meta.clone();
                Reply::ReplicateBatch(self.report_progress(replicas.store(&meta, data)).await?)
            }
        };
        self.send(reply, &[]).await?;
        Ok(Code::Ok)
    }

    /// Awaits `write`, and sends a progress frame every [`PROGRESS_INTERVAL`] meanwhile.
    async fn report_progress<T>(&mut self, write: impl Future<Output = T>) -> io::Result<T> {
        let mut write = pin!(write);
        loop {
            if let Ok(outcome) = timeout(PROGRESS_INTERVAL, &mut write).await {
                return Ok(outcome);
            }
            // Keep polling the write while the frame is being sent. The write may be sending a
            // batch to another node that also carries other clients' uploads, and those must not
            // wait for this client.
            let send = pin!(self.send(Reply::InProgress(WriteInProgress {}), &[]));
            match select(send, &mut write).await {
                Either::Left((sent, _)) => sent?,
                Either::Right((outcome, send)) => return send.await.map(|()| outcome),
            }
        }
    }

    /// Sends `error` as a refusal, and also returns it, so that the caller closes the connection.
    async fn refuse(&mut self, error: RpcError) -> io::Result<()> {
        self.reject(Reply::Refusal(error.clone().into())).await?;
        Err(io::Error::other(error))
    }

    /// Sends an error and discards the data of the request.
    async fn reject(&mut self, reply: Reply) -> io::Result<()> {
        self.send(reply, &[]).await?;
        timeout(IDLE_TIMEOUT, self.connection.skip_data()).await?
    }

    async fn send(&mut self, reply: Reply, data: &[Bytes]) -> io::Result<()> {
        let response = FramedResponse { reply: Some(reply) };
        self.connection.send(&response, data, self.send_stall).await
    }
}
