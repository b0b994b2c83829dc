//! The framed connections to one storage node, which carry `ReadBlocks`.

use std::{io, time::Duration};

use dfs_common::ErrorCode;
use dfs_proto::{
    status::RpcError,
    v1::{ReadBlocksRequest, ReadBlocksResponse},
};
use dfs_rpc::transport::{Frame, FramedConnection};
use parking_lot::Mutex;
use tokio::{sync::Semaphore, time::Instant};

/// Maximum number of connections, and so of concurrent requests: enough to keep the disks of a node
/// busy.
const CONNECTIONS_MAX: usize = 32;
/// Time after which an unused connection is closed. The node waits longer.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// A pool of connections, each of which carries one request at a time.
#[derive(Debug)]
pub(crate) struct FramedPool {
    /// With the time of their last use, oldest first.
    idle: Mutex<Vec<(FramedConnection, Instant)>>,
    permits: Semaphore,
}

impl FramedPool {
    pub(crate) fn new() -> Self {
        Self {
            idle: Mutex::default(),
            permits: Semaphore::new(CONNECTIONS_MAX),
        }
    }

    /// Sends `request` on an idle connection, or on one from `connect`. The caller must apply a
    /// timeout. Cancelling the call closes its connection.
    pub(crate) async fn call<C: Future<Output = Result<FramedConnection, RpcError>>>(
        &self,
        request: &ReadBlocksRequest,
        connect: impl FnOnce() -> C,
    ) -> Result<Frame<ReadBlocksResponse>, RpcError> {
        let _permit = self.permits.acquire().await.expect("never closed");
        let reused = self.idle.lock().pop();
        if let Some((connection, _)) = reused {
            match self.exchange(connection, request).await {
                Ok(response) => return Ok(response),
                // The node has probably restarted, which has closed the other connections too.
                Err(_) => self.close_all(),
            }
        }
        let connection = Box::pin(connect()).await?;
        self.exchange(connection, request)
            .await
            .map_err(|error| RpcError::new(ErrorCode::Unavailable, error.to_string()))
    }

    async fn exchange(
        &self,
        mut connection: FramedConnection,
        request: &ReadBlocksRequest,
    ) -> io::Result<Frame<ReadBlocksResponse>> {
        let lengths = request.ranges.iter().map(|range| range.length as usize);
        connection.send(request, &[], IDLE_TIMEOUT).await?;
        let response = connection.receive(lengths.sum()).await?;
        self.idle.lock().push((connection, Instant::now()));
        Ok(response)
    }

    /// Closes the connections that have not been used recently.
    pub(crate) fn close_unused(&self) {
        let mut idle = self.idle.lock();
        idle.retain(|(_, used_at)| used_at.elapsed() < IDLE_TIMEOUT);
    }

    /// Closes the connections that are not in use.
    pub(crate) fn close_all(&self) {
        self.idle.lock().clear();
    }
}
