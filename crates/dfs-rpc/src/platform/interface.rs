//! The traits that a platform implements.

use std::{any::Any, io, net::SocketAddr, time::Duration};

use futures::{future::BoxFuture, stream::BoxStream};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    task::JoinHandle,
};

/// The network and the threads of a process.
pub trait Platform: Send + Sync {
    /// Connects to `address` (`host:port`). The caller gives up after `timeout`, so a platform that
    /// tries several addresses of a host must divide that time among them.
    fn connect<'a>(
        &self,
        address: &'a str,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Socket, ConnectError>>;

    /// Binds `address` without listening.
    ///
    /// # Errors
    /// Fails if the address is in use or is not local.
    fn bind(&self, address: SocketAddr) -> io::Result<Box<dyn BoundSocket>>;

    /// Runs `work`, which may block on a disk, without blocking the async runtime.
    fn spawn_blocking(&self, work: BlockingWork) -> JoinHandle<Box<dyn Any + Send>>;

    /// Starts `work` on a thread that nobody joins, for work that may hang. A platform without
    /// threads runs `work` before it returns, so `work` must not wait for the caller.
    fn spawn_thread(&self, work: ThreadWork<'static>);

    /// Runs all of `work`, at the same time if the platform has threads, and blocks until it is
    /// done.
    ///
    /// # Panics
    /// Panics if any of `work` does.
    fn run_concurrently(&self, work: Vec<ThreadWork<'_>>);

    /// Starts `consumer`, on a thread called `name` if the platform has threads.
    ///
    /// # Errors
    /// Fails if the thread cannot be created.
    fn start_consumer(
        &self,
        name: &str,
        consumer: Box<dyn QueueConsumer>,
    ) -> io::Result<Box<dyn ConsumerHandle>>;
}

/// The two directions of a connection.
pub trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> ByteStream for T {}

/// One end of a connection, below TLS.
pub type Socket = Box<dyn ByteStream>;

/// The failure of a connection attempt. Boxed because the error type of hyper's connector is
/// private.
pub type ConnectError = Box<dyn std::error::Error + Send + Sync>;

/// A socket that is bound but not listening: connections are refused until [`BoundSocket::listen`].
pub trait BoundSocket: Send {
    /// Starts listening.
    ///
    /// # Errors
    /// Fails if another process has bound the same address and listened first.
    fn listen(self: Box<Self>) -> io::Result<Box<dyn Listener>>;
}

/// A listening socket.
pub trait Listener: Send {
    /// Returns the local address.
    ///
    /// # Errors
    /// Fails if getsockname(2) fails.
    fn local_addr(&self) -> io::Result<SocketAddr>;

    /// Accepts connections until the stream is dropped.
    fn into_sockets(self: Box<Self>) -> IncomingSockets;
}

/// Accepted sockets, each with the address of its peer if the network has one. An error does not
/// end the stream.
pub type IncomingSockets = BoxStream<'static, io::Result<(Socket, Option<SocketAddr>)>>;

/// The argument of [`Platform::spawn_blocking`], with the type of its result erased.
pub type BlockingWork = Box<dyn FnOnce() -> Box<dyn Any + Send> + Send>;

/// What one thread is to do.
pub type ThreadWork<'a> = Box<dyn FnOnce() + Send + 'a>;

/// The receiving side of a queue whose items need blocking work. A platform with threads calls
/// `run` once. A platform without threads calls `poll` after each [`ConsumerHandle::notify`].
pub trait QueueConsumer: Send {
    /// Handles items as they arrive, and returns when the queue is closed.
    fn run(self: Box<Self>);

    /// Handles items that are already queued, without waiting for more.
    fn poll(&mut self);
}

/// A started [`QueueConsumer`]. Dropping the handle waits for the consumer's thread, if there is
/// one, so the queue must be closed first.
pub trait ConsumerHandle: Send + Sync {
    /// Must be called after each item that is queued.
    fn notify(&self);
}
