//! The framed connections to one storage node, which carry `ReadBlocks`.

use std::{io, sync::LazyLock, time::Duration};

use dfs_common::ErrorCode;
use dfs_proto::{
    status::RpcError,
    v1::{ReadBlocksRequest, ReadBlocksResponse},
};
use dfs_rpc::transport::{Frame, FramedConnection};
use parking_lot::Mutex;
use rustix::process::{Resource, getrlimit};
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::Instant,
};

/// Maximum number of connections, and so of concurrent requests: enough to keep the disks of a node
/// busy.
const CONNECTIONS_MAX: usize = 32;
/// Time after which an unused connection is closed. The node waits longer.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long no connection is opened after the node has rejected a new one.
const REJECTION_PAUSE: Duration = Duration::from_secs(10);

/// Limits the framed connections of the process to a quarter of its descriptors, and to about 64 MiB
/// of TLS buffers.
static DESCRIPTORS: LazyLock<Semaphore> = LazyLock::new(|| {
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    Semaphore::new((limit / 4).min(1024) as usize)
});

#[derive(Debug)]
struct PooledConnection {
    connection: FramedConnection,
    used_at: Instant,
    _descriptor: SemaphorePermit<'static>,
}

/// A pool of connections, each of which carries one request at a time.
#[derive(Debug)]
pub(crate) struct FramedPool {
    /// Least recently used first.
    idle: Mutex<Vec<PooledConnection>>,
    permits: Semaphore,
    rejected_at: Mutex<Option<Instant>>,
}

impl FramedPool {
    pub(crate) fn new() -> Self {
        Self {
            idle: Mutex::default(),
            permits: Semaphore::new(CONNECTIONS_MAX),
            rejected_at: Mutex::default(),
        }
    }

    /// Sends `request` on an idle connection, or on one from `connect`. The caller must apply a
    /// timeout. Cancelling the call closes its connection.
    ///
    /// # Errors
    /// `Overloaded` if this process or the node has too many connections; use gRPC then.
    pub(crate) async fn call<C: Future<Output = Result<FramedConnection, RpcError>>>(
        &self,
        request: &ReadBlocksRequest,
        connect: impl FnOnce() -> C,
    ) -> Result<Frame<ReadBlocksResponse>, RpcError> {
        let _permit = self.permits.acquire().await.expect("never closed");
        let reused = self.idle.lock().pop();
        if let Some(mut pooled) = reused {
            match exchange(&mut pooled.connection, request).await {
                Ok(response) => {
                    self.put_back(pooled);
                    return Ok(response);
                }
                // The node has probably restarted, which has closed the other connections too.
                Err(_) => self.close_all(),
            }
        }
        let rejected_at = *self.rejected_at.lock();
        let is_paused = rejected_at.is_some_and(|at| at.elapsed() < REJECTION_PAUSE);
        let Some(descriptor) = DESCRIPTORS.try_acquire().ok().filter(|_| !is_paused) else {
            return Err(RpcError::new(ErrorCode::Overloaded, "too many connections"));
        };
        let mut connection = Box::pin(connect()).await?;
        let response = exchange(&mut connection, request)
            .await
            .map_err(|error| RpcError::new(ErrorCode::Unavailable, error.to_string()))?;
        let error = response.message.error.as_ref();
        if error.is_some_and(|error| error.code == ErrorCode::Overloaded as u32) {
            *self.rejected_at.lock() = Some(Instant::now());
        } else {
            self.put_back(PooledConnection {
                connection,
                used_at: Instant::now(),
                _descriptor: descriptor,
            });
        }
        Ok(response)
    }

    fn put_back(&self, mut pooled: PooledConnection) {
        pooled.used_at = Instant::now();
        self.idle.lock().push(pooled);
    }

    /// Closes the connections that have not been used recently.
    pub(crate) fn close_unused(&self) {
        let mut idle = self.idle.lock();
        idle.retain(|pooled| pooled.used_at.elapsed() < IDLE_TIMEOUT);
    }

    /// Closes the connections that are not in use.
    pub(crate) fn close_all(&self) {
        self.idle.lock().clear();
    }
}

async fn exchange(
    connection: &mut FramedConnection,
    request: &ReadBlocksRequest,
) -> io::Result<Frame<ReadBlocksResponse>> {
    let lengths = request.ranges.iter().map(|range| range.length as usize);
    connection.send(request, &[], IDLE_TIMEOUT).await?;
    connection.receive(lengths.sum()).await
}
