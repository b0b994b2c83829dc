//! A pool of the framed connections to one storage node. A framed connection carries one small read
//! or write at a time, without HTTP/2; see the module `framed`.

use std::{io, time::Duration};

use bytes::Bytes;
use dfs_proto::{
    status::RpcError,
    v1::{FramedRequest, FramedResponse, framed_request::Method, framed_response::Reply},
};
use dfs_types::ErrorCode;
use parking_lot::Mutex;
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::Instant,
};

use super::{Frame, FramedConnection};

/// Time after which an unused connection is closed. The node's idle timeout is longer, so the
/// client closes first.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long no connection is opened after the node has rejected a new one.
const REJECTION_PAUSE: Duration = Duration::from_secs(10);

/// A request to send on a framed connection.
#[derive(Debug)]
pub struct FramedCall {
    request: FramedRequest,
    data: Vec<Bytes>,
    response_data_bytes: usize,
}

impl FramedCall {
    /// Creates a request that is followed by `data`.
    #[must_use]
    pub fn new(method: Method, data: Vec<Bytes>) -> Self {
        let response_data_bytes = match &method {
            Method::ReadBlocks(read) => read.ranges.iter().map(|r| r.length as usize).sum(),
            Method::PutBatch(_) | Method::ReplicateBatch(_) => 0,
        };
        Self {
            request: FramedRequest {
                method: Some(method),
            },
            data,
            response_data_bytes,
        }
    }

    /// Sends the request and returns the first frame of the response.
    async fn start(&self, connection: &mut FramedConnection) -> io::Result<Frame<FramedResponse>> {
        let sent = connection.send(&self.request, &self.data, IDLE_TIMEOUT);
        match sent.await {
            Ok(()) => connection.receive(self.response_data_bytes).await,
            // A node that refuses a connection may close it before all data is sent. Its response
            // says why.
            Err(error) if is_closed_by_peer(&error) => connection.receive(0).await.or(Err(error)),
            Err(error) => Err(error),
        }
    }
}

fn is_closed_by_peer(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset
    )
}

#[derive(Debug)]
struct PooledConnection {
    connection: FramedConnection,
    used_at: Instant,
    _descriptor: Option<SemaphorePermit<'static>>,
}

/// A pool of connections, each of which carries one request at a time.
#[derive(Debug)]
pub struct FramedPool {
    /// Least recently used first.
    idle: Mutex<Vec<PooledConnection>>,
    slots: Semaphore,
    descriptors: Option<&'static Semaphore>,
    rejected_at: Mutex<Option<Instant>>,
}

impl FramedPool {
    /// Creates a pool of at most `connections_max` connections. Each of them also holds a permit of
    /// `descriptors`, a limit that several pools can share.
    #[must_use]
    pub fn new(connections_max: usize, descriptors: Option<&'static Semaphore>) -> Self {
        Self {
            idle: Mutex::default(),
            slots: Semaphore::new(connections_max),
            descriptors,
            rejected_at: Mutex::default(),
        }
    }

    /// Waits until fewer requests are in progress than the pool may have connections.
    pub async fn reserve(&self) -> FramedPoolSlot<'_> {
        FramedPoolSlot {
            pool: self,
            _permit: self.slots.acquire().await.expect("never closed"),
        }
    }

    /// Closes the connections that have not been used recently.
    pub fn close_unused(&self) {
        let mut idle = self.idle.lock();
        idle.retain(|pooled| pooled.used_at.elapsed() < IDLE_TIMEOUT);
    }

    /// Closes the connections that are not in use.
    pub fn close_all(&self) {
        self.idle.lock().clear();
    }

    /// Returns whether a connection is open and not in use.
    #[must_use]
    pub fn has_idle_connection(&self) -> bool {
        !self.idle.lock().is_empty()
    }

    /// Sends `call` and returns its connection with the first frame of the response.
    async fn start<C: Future<Output = Result<FramedConnection, RpcError>>>(
        &self,
        call: FramedCall,
        connect: impl FnOnce() -> C,
    ) -> Result<(PooledConnection, Frame<FramedResponse>), RpcError> {
        let reused = self.idle.lock().pop();
        if let Some(mut pooled) = reused {
            match call.start(&mut pooled.connection).await {
                Ok(frame) => return Ok((pooled, frame)),
                // The node has probably restarted, which has closed the other connections too. All
                // framed requests are idempotent.
                Err(_) => self.close_all(),
            }
        }
        let too_many = || RpcError::new(ErrorCode::Overloaded, "too many connections");
        let rejected_at = *self.rejected_at.lock();
        if rejected_at.is_some_and(|at| at.elapsed() < REJECTION_PAUSE) {
            return Err(too_many());
        }
        let descriptor = self.descriptors.map(Semaphore::try_acquire).transpose();
        let descriptor = descriptor.map_err(|_| too_many())?;
        let mut connection = Box::pin(connect()).await?;
        let frame = call.start(&mut connection).await.map_err(unavailable)?;
        let pooled = PooledConnection {
            connection,
            used_at: Instant::now(),
            _descriptor: descriptor,
        };
        Ok((pooled, frame))
    }
}

/// The right to have one request in progress in a [`FramedPool`].
#[derive(Debug)]
pub struct FramedPoolSlot<'a> {
    pool: &'a FramedPool,
    _permit: SemaphorePermit<'a>,
}

impl FramedPoolSlot<'_> {
    /// Sends `call` on an idle connection, or on one from `connect`, and returns the final reply.
    /// `on_progress` is called for each [`Reply::InProgress`], by which time `call` has been
    /// dropped. The caller must apply a timeout.
    ///
    /// # Errors
    /// The connection failed or was refused; `Overloaded` if this process or the node has too many
    /// connections. The failure of the request itself is a [`Reply::Error`].
    ///
    /// # Cancel safety
    /// Cancelling the call closes its connection.
    pub async fn call<C: Future<Output = Result<FramedConnection, RpcError>>>(
        self,
        call: FramedCall,
        connect: impl FnOnce() -> C,
        mut on_progress: impl FnMut(),
    ) -> Result<Frame<Reply>, RpcError> {
        let (mut pooled, mut frame) = self.pool.start(call, connect).await?;
        loop {
            match frame.message.reply {
                Some(Reply::InProgress(_)) => {
                    on_progress();
                    frame = pooled.connection.receive(0).await.map_err(unavailable)?;
                }
                Some(Reply::Refusal(error)) => {
                    let error = RpcError::from(error);
                    if error.code == ErrorCode::Overloaded {
                        *self.pool.rejected_at.lock() = Some(Instant::now());
                    }
                    return Err(error);
                }
                Some(message) => {
                    pooled.used_at = Instant::now();
                    self.pool.idle.lock().push(pooled);
                    let data = frame.data;
                    return Ok(Frame { message, data });
                }
                None => {
                    let message = "the response is of an unknown kind";
                    return Err(RpcError::new(ErrorCode::Incompatible, message));
                }
            }
        }
    }
}

fn unavailable(error: io::Error) -> RpcError {
    RpcError::new(ErrorCode::Unavailable, error.to_string())
}
