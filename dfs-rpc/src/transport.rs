//! Channels and listeners. They are created only here, so that encryption and authentication can be
//! added in one place.

use std::{
    io,
    net::SocketAddr,
    num::NonZeroUsize,
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use dfs_common::{ErrorCode, error::is_resource_exhausted};
use hyper_util::{client::legacy::connect::HttpConnector, rt::TokioIo};
use lru::LruCache;
use parking_lot::Mutex;
use socket2::SockRef;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::{TcpListener, TcpSocket, TcpStream},
    time::{Instant, Sleep},
};
use tokio_stream::{StreamExt as _, wrappers::TcpListenerStream};
use tonic::{
    body::Body,
    transport::{Endpoint, Server, channel::ResponseFuture, server::Connected},
};
use tower::layer::util::{Identity, Stack};
use tower_service::Service;

use crate::{
    request_id::{RequestId, RpcSpanLayer},
    sim_hooks::{self, SimConnection, SimIncoming},
    stall_timeout::TrafficCounter,
};
use dfs_proto::status::RpcError;

/// Maximum HTTP/2 frame size in bytes. The protocol's default of 16 KiB costs a third of the
/// throughput. However, pings queue behind a whole frame, so on a slow link larger frames would
/// make the peer look unresponsive.
pub const FRAME_BYTES_MAX: u32 = 256 << 10;
/// Flow-control window of a stream in bytes: one chunk in flight.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;
/// Flow-control window of a connection in bytes.
const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;
/// A peer that does not acknowledge a ping within this time is considered dead, even if the
/// connection was never reset.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(4);
/// The keepalive timeout of connections that carry chunks, where a ping may queue behind chunk data
/// on a slow link. Requests on such a connection detect a dead peer through [`IDLE_TIMEOUT`].
const KEEPALIVE_TIMEOUT_BEHIND_CHUNKS: Duration = Duration::from_secs(30);
/// The longest that a connection to a live peer can be idle while a request is in progress.
pub(crate) const IDLE_TIMEOUT: Duration = KEEPALIVE_INTERVAL.saturating_add(KEEPALIVE_TIMEOUT);
/// How often an active connection is pinged.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(3);

/// Writes up to this size are control traffic such as pings and requests, not chunk data.
const REQUEST_BYTES_MAX: usize = 4 << 10;
/// `TCP_NOTSENT_LOWAT`: unsent bytes that the kernel buffers per connection. With a buffer of
/// megabytes, a slow link would appear stalled while it drains, and pings and small requests would
/// queue behind it.
const UNSENT_BYTES_MAX: u32 = 128 << 10;

/// Length of the HTTP/2 client connection preface.
const PREFACE_BYTES: usize = 24;
/// Timeout for receiving the preface. Keepalive pings only start after it.
const PREFACE_TIMEOUT: Duration = Duration::from_secs(10);

/// Delay after an accept fails for lack of descriptors or memory. The connection stays in the
/// backlog, so an immediate retry would busy-loop.
const ACCEPT_PAUSE: Duration = Duration::from_millis(200);
/// Minimum interval between warnings about such failures.
const ACCEPT_WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The listen backlog, the same as for [`TcpListener::bind`].
const BACKLOG: u32 = 1024;

/// Boxed because the connector's error type is private.
type ConnectError = Box<dyn std::error::Error + Send + Sync>;

/// An unusable network address.
#[derive(Clone, Debug, thiserror::Error)]
pub enum AddressError {
    /// The address is not `host:port`.
    #[error("invalid address {0:?}: expected host:port")]
    Malformed(String),
    /// The address is to be advertised, but its host is `0.0.0.0` or `::`.
    #[error(
        "{0} is a wildcard address that peers cannot connect to; use an address of this machine"
    )]
    Wildcard(String),
}

/// A client connection that sends the current [`RequestId`] with each request. Clones share the
/// connection.
#[derive(Clone, Debug)]
pub struct Channel(tonic::transport::Channel);

impl Service<http::Request<Body>> for Channel {
    type Response = http::Response<Body>;
    type Error = tonic::transport::Error;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, mut request: http::Request<Body>) -> ResponseFuture {
        if let Some(id) = RequestId::current() {
            id.write_header(request.headers_mut());
        }
        self.0.call(request)
    }
}

/// Creates a channel to `address` (`host:port`) that connects lazily and reconnects after a
/// failure.
///
/// # Errors
/// Fails if the address is malformed.
pub fn connect(address: &str, connect_timeout: Duration) -> Result<Channel, AddressError> {
    let endpoint = endpoint(address, connect_timeout)?.keep_alive_timeout(KEEPALIVE_TIMEOUT);
    Ok(Channel(lazy_channel(
        &endpoint,
        address,
        connect_timeout,
        &TrafficCounter::default(),
    )))
}

/// Like [`connect`], for a channel that carries chunks and counts its bytes in `traffic`. The
/// channel is slow to detect a dead peer, so requests on it must use
/// [`StallTimeout::on_one_connection`](crate::stall_timeout::StallTimeout::on_one_connection).
///
/// # Errors
/// Fails if the address is malformed.
pub fn connect_for_chunks(
    address: &str,
    connect_timeout: Duration,
    traffic: &TrafficCounter,
) -> Result<Channel, AddressError> {
    let endpoint =
        endpoint(address, connect_timeout)?.keep_alive_timeout(KEEPALIVE_TIMEOUT_BEHIND_CHUNKS);
    Ok(Channel(lazy_channel(
        &endpoint,
        address,
        connect_timeout,
        traffic,
    )))
}

fn endpoint(address: &str, connect_timeout: Duration) -> Result<Endpoint, AddressError> {
    check_address(address)?;
    let endpoint = Endpoint::from_shared(format!("http://{address}"));
    Ok(endpoint
        .map_err(|_| AddressError::Malformed(address.to_owned()))?
        .connect_timeout(connect_timeout)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_frame_size(FRAME_BYTES_MAX)
        .http2_keep_alive_interval(KEEPALIVE_INTERVAL))
}

fn lazy_channel(
    endpoint: &Endpoint,
    address: &str,
    connect_timeout: Duration,
    traffic: &TrafficCounter,
) -> tonic::transport::Channel {
    let traffic = traffic.clone();
    let Some(hooks) = sim_hooks::installed() else {
        let mut connector = HttpConnector::new();
        connector.set_nodelay(true);
        connector.set_connect_timeout(Some(connect_timeout));
        return endpoint.connect_with_connector_lazy(tower::service_fn(move |uri| {
            let connecting = connector.call(uri);
            let traffic = traffic.clone();
            async move {
                let stream = connecting.await?.into_inner();
                SockRef::from(&stream).set_tcp_notsent_lowat(UNSENT_BYTES_MAX)?;
                let stream = Stream::Tcp(stream);
                Ok::<_, ConnectError>(TokioIo::new(Connection::connected(stream, traffic)))
            }
        }));
    };
    let address = address.to_owned();
    endpoint.connect_with_connector_lazy(tower::service_fn(move |_| {
        let connecting = hooks.connect(&address);
        let traffic = traffic.clone();
        async move {
            let stream = Stream::Simulated(connecting.await?);
            Ok::<_, io::Error>(TokioIo::new(Connection::connected(stream, traffic)))
        }
    }))
}

/// An LRU cache of channels, with one shared channel per address.
#[derive(Debug)]
pub struct ChannelPool {
    connect_timeout: Duration,
    channels: Mutex<LruCache<String, Channel>>,
}

impl ChannelPool {
    /// Creates a pool of at most `max` channels.
    #[must_use]
    pub fn new(max: NonZeroUsize, connect_timeout: Duration) -> Self {
        Self {
            connect_timeout,
            channels: Mutex::new(LruCache::new(max)),
        }
    }

    /// Returns the channel to `address`: see [`connect`].
    ///
    /// # Errors
    /// Fails if the address is malformed.
    pub fn get(&self, address: &str) -> Result<Channel, RpcError> {
        let mut channels = self.channels.lock();
        if let Some(channel) = channels.get(address) {
            return Ok(channel.clone());
        }
        let channel = connect(address, self.connect_timeout)
            .map_err(|error| RpcError::new(ErrorCode::InvalidArgument, error.to_string()))?;
        channels.put(address.to_owned(), channel.clone());
        Ok(channel)
    }
}

/// Checks that `address` is `host:port` with a nonzero port.
///
/// # Errors
/// Fails if the address is malformed.
pub fn check_address(address: &str) -> Result<(), AddressError> {
    let error = || AddressError::Malformed(address.to_owned());
    let (host, port) = address.rsplit_once(':').ok_or_else(error)?;
    let port: u16 = port.parse().map_err(|_| error())?;
    if host.is_empty() || port == 0 || host.contains(['/', '@', ' ']) {
        return Err(error());
    }
    Ok(())
}

/// Checks that `address` can be advertised to peers.
///
/// # Errors
/// Fails if the address is malformed or is a wildcard address.
pub fn check_advertised(address: &str) -> Result<(), AddressError> {
    check_address(address)?;
    let host = address
        .rsplit_once(':')
        .map_or(address, |(host, _)| host)
        .trim_matches(['[', ']']);
    if host
        .parse::<std::net::IpAddr>()
        .is_ok_and(|ip| ip.is_unspecified())
    {
        return Err(AddressError::Wildcard(address.to_owned()));
    }
    Ok(())
}

/// Returns a gRPC server builder tuned for chunk streams, which runs each RPC in a tracing span.
#[must_use]
pub fn server() -> Server<Stack<RpcSpanLayer, Identity>> {
    Server::builder()
        .tcp_nodelay(true)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_frame_size(FRAME_BYTES_MAX)
        .max_concurrent_streams(4096)
        .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT_BEHIND_CHUNKS))
        .layer(RpcSpanLayer)
}

/// A socket that is bound but not listening: connections are refused until [`BoundSocket::listen`].
#[derive(Debug)]
pub struct BoundSocket {
    address: SocketAddr,
    /// `None` in the simulation, whose network has no such state.
    socket: Option<TcpSocket>,
}

/// Binds `address` without listening, so that a process detects an unavailable address before it
/// modifies any state.
///
/// # Errors
/// Fails if the address is in use or is not local.
pub fn bind(address: SocketAddr) -> io::Result<BoundSocket> {
    if sim_hooks::installed().is_some() {
        return Ok(BoundSocket {
            address,
            socket: None,
        });
    }
    let socket = if address.is_ipv4() {
        TcpSocket::new_v4()?
    } else {
        TcpSocket::new_v6()?
    };
    // As in `TcpListener::bind`: connections of an earlier process in TIME_WAIT must not block the
    // address.
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    Ok(BoundSocket {
        address,
        socket: Some(socket),
    })
}

impl BoundSocket {
    /// Starts listening.
    ///
    /// # Errors
    /// Fails if another process has bound the same address and listened first.
    pub async fn listen(self) -> io::Result<Listener> {
        match self.socket {
            Some(socket) => socket.listen(BACKLOG).map(Listener::Tcp),
            None => listen(self.address).await,
        }
    }
}

/// Listens on `address`.
///
/// # Errors
/// Fails if the address is in use or is not local.
pub async fn listen(address: SocketAddr) -> io::Result<Listener> {
    match sim_hooks::installed() {
        None => TcpListener::bind(address).await.map(Listener::Tcp),
        Some(hooks) => Ok(Listener::Simulated(address, hooks.listen(address)?)),
    }
}

/// A listener, whose connections are accepted through [`incoming`].
pub enum Listener {
    /// On the real network.
    Tcp(TcpListener),
    /// On a simulated network.
    Simulated(SocketAddr, SimIncoming),
}

impl Listener {
    /// Returns the local address.
    ///
    /// # Errors
    /// Fails if getsockname(2) fails.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        match self {
            Self::Tcp(listener) => listener.local_addr(),
            Self::Simulated(address, _) => Ok(*address),
        }
    }
}

impl From<TcpListener> for Listener {
    fn from(listener: TcpListener) -> Self {
        Self::Tcp(listener)
    }
}

/// Returns the incoming connections of a listener, for [`Server::serve_with_incoming_shutdown`].
/// Each request has the [`TrafficCounter`] of its connection in its extensions. `TCP_NODELAY` is
/// set here, because tonic only sets it on its own listeners.
pub fn incoming(
    listener: impl Into<Listener>,
) -> Pin<Box<dyn tokio_stream::Stream<Item = io::Result<Connection>> + Send>> {
    let connection = |stream| Connection::accepted(stream, PREFACE_TIMEOUT);
    match listener.into() {
        Listener::Tcp(listener) => Box::pin(
            throttle_on_exhaustion(TcpListenerStream::new(listener)).map(move |stream| {
                let stream = stream?;
                stream.set_nodelay(true)?;
                Ok(connection(Stream::Tcp(stream)))
            }),
        ),
        Listener::Simulated(_, links) => {
            Box::pin(links.map(move |link| link.map(Stream::Simulated).map(connection)))
        }
    }
}

/// Pauses after each accept that fails because of a resource limit.
fn throttle_on_exhaustion<T>(
    accepted: impl tokio_stream::Stream<Item = io::Result<T>>,
) -> impl tokio_stream::Stream<Item = io::Result<T>> {
    let mut last_warning = None::<Instant>;
    accepted.then(move |accepted| {
        let exhaustion_error = accepted
            .as_ref()
            .err()
            .filter(|error| is_resource_exhausted(error));
        if let Some(error) = exhaustion_error
            && last_warning.is_none_or(|at| at.elapsed() >= ACCEPT_WARNING_INTERVAL)
        {
            tracing::warn!(
                %error,
                "cannot accept connections; raise the open file limit (LimitNOFILE= in systemd)"
            );
            last_warning = Some(Instant::now());
        }
        let pause = exhaustion_error.map(|_| tokio::time::sleep(ACCEPT_PAUSE));
        async move {
            if let Some(pause) = pause {
                pause.await;
            }
            accepted
        }
    })
}

/// A connection whose bytes are counted.
pub struct Connection {
    stream: Stream,
    traffic: TrafficCounter,
    /// Set until an accepted connection has received the HTTP/2 preface.
    preface: Option<Preface>,
    next_write: NextWrite,
}

/// Whether a small write first yields to other tasks.
///
/// The task that sends a request body runs only after the connection has opened the stream, and by
/// then the connection is already flushing the headers. Yielding once lets the body join that write,
/// which saves a system call on both sides and a wake-up of the server.
#[derive(Clone, Copy, PartialEq, Eq)]
enum NextWrite {
    /// An accepted connection: a response is complete when its headers are flushed.
    NeverYields,
    Yields,
    HasYielded,
}

struct Preface {
    missing_bytes: usize,
    timeout: Pin<Box<Sleep>>,
}

enum Stream {
    /// On the real network.
    Tcp(TcpStream),
    /// On a simulated network.
    Simulated(Box<dyn SimConnection>),
}

impl Connected for Connection {
    type ConnectInfo = TrafficCounter;

    fn connect_info(&self) -> TrafficCounter {
        self.traffic.clone()
    }
}

impl Connection {
    /// Wraps an accepted connection, which fails if the preface does not arrive within
    /// `preface_timeout`.
    fn accepted(stream: Stream, preface_timeout: Duration) -> Self {
        let timeout = Box::pin(tokio::time::sleep(preface_timeout));
        let preface = Some(Preface {
            missing_bytes: PREFACE_BYTES,
            timeout,
        });
        Self {
            stream,
            traffic: TrafficCounter::default(),
            preface,
            next_write: NextWrite::NeverYields,
        }
    }

    /// Wraps an outgoing connection.
    fn connected(stream: Stream, traffic: TrafficCounter) -> Self {
        Self {
            stream,
            traffic,
            preface: None,
            next_write: NextWrite::Yields,
        }
    }

    /// Returns whether a write of `bytes` may proceed; see [`NextWrite`].
    fn poll_write_turn(&mut self, cx: &Context<'_>, bytes: usize) -> Poll<()> {
        match self.next_write {
            NextWrite::Yields if bytes <= REQUEST_BYTES_MAX => {
                self.next_write = NextWrite::HasYielded;
                cx.waker().wake_by_ref();
                Poll::Pending
            }
            NextWrite::NeverYields | NextWrite::Yields | NextWrite::HasYielded => Poll::Ready(()),
        }
    }

    /// Counts only large writes: sending a ping or a request does not prove that the peer is alive.
    fn count_written(&mut self, written: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        if written.is_ready() && self.next_write == NextWrite::HasYielded {
            self.next_write = NextWrite::Yields;
        }
        if let Poll::Ready(Ok(bytes)) = written
            && bytes > REQUEST_BYTES_MAX
        {
            self.traffic.add(bytes);
        }
        written
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        let read = match &mut self.stream {
            Stream::Tcp(stream) => Pin::new(stream).poll_read(cx, buf),
            Stream::Simulated(link) => Pin::new(link).poll_read(cx, buf),
        };
        let bytes = buf.filled().len() - before;
        self.traffic.add(bytes);
        if let Some(preface) = &mut self.preface {
            preface.missing_bytes = preface.missing_bytes.saturating_sub(bytes);
            if preface.missing_bytes == 0 {
                self.preface = None;
            } else if read.is_pending() && preface.timeout.as_mut().poll(cx).is_ready() {
                return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
            }
        }
        read
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_write_turn(cx, buf.len()));
        let written = match &mut self.stream {
            Stream::Tcp(stream) => Pin::new(stream).poll_write(cx, buf),
            Stream::Simulated(link) => Pin::new(link).poll_write(cx, buf),
        };
        self.count_written(written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_write_turn(cx, bufs.iter().map(|buf| buf.len()).sum()));
        let written = match &mut self.stream {
            Stream::Tcp(stream) => Pin::new(stream).poll_write_vectored(cx, bufs),
            Stream::Simulated(link) => Pin::new(link).poll_write_vectored(cx, bufs),
        };
        self.count_written(written)
    }

    fn is_write_vectored(&self) -> bool {
        match &self.stream {
            Stream::Tcp(stream) => stream.is_write_vectored(),
            Stream::Simulated(link) => link.is_write_vectored(),
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.stream {
            Stream::Tcp(stream) => Pin::new(stream).poll_flush(cx),
            Stream::Simulated(link) => Pin::new(link).poll_flush(cx),
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.stream {
            Stream::Tcp(stream) => Pin::new(stream).poll_shutdown(cx),
            Stream::Simulated(link) => Pin::new(link).poll_shutdown(cx),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio_stream::Stream as _;

    use super::*;

    #[tokio::test]
    async fn accept_pauses_when_out_of_descriptors() {
        let fails = |errno| Err(io::Error::from_raw_os_error(errno));
        let accepted = [fails(libc::ECONNABORTED), fails(libc::EMFILE), Ok(7)];
        let mut accepted = Box::pin(throttle_on_exhaustion(tokio_stream::iter(accepted)));
        let mut next = || {
            accepted
                .as_mut()
                .poll_next(&mut Context::from_waker(Waker::noop()))
        };
        assert!(next().is_ready(), "only that connection failed");
        assert!(next().is_pending(), "the next attempt would fail too");
        accepted
            .next()
            .await
            .expect("accept is retried")
            .expect_err("accept fails");
        assert_eq!(
            accepted
                .next()
                .await
                .expect("accept is retried")
                .expect("accepted"),
            7
        );
    }

    #[tokio::test]
    async fn connection_without_preface_times_out() {
        let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
        for sent in [0, 1, preface.len() - 1, preface.len()] {
            let (ours, mut theirs) = tokio::io::duplex(preface.len());
            let mut connection =
                Connection::accepted(Stream::Simulated(Box::new(ours)), Duration::ZERO);
            theirs
                .write_all(&preface[..sent])
                .await
                .expect("the buffer is large enough");
            let mut read = vec![0; sent];
            connection
                .read_exact(&mut read)
                .await
                .expect("the bytes were sent");
            assert_eq!(
                connection.preface.is_none(),
                sent == preface.len(),
                "{sent} bytes"
            );
            if sent < preface.len() {
                let error = connection
                    .read_u8()
                    .await
                    .expect_err("no more bytes are sent");
                assert_eq!(error.kind(), io::ErrorKind::TimedOut, "{sent} bytes");
            }
        }
    }

    #[test]
    fn addresses_are_checked() {
        for good in ["127.0.0.1:4001", "meta-1:1", "[::1]:4001"] {
            assert!(check_address(good).is_ok(), "{good}");
        }
        for bad in [
            "",
            "host",
            "host:",
            "host:0",
            ":1",
            "host:99999",
            "http://h:1",
            "a b:1",
        ] {
            assert!(check_address(bad).is_err(), "{bad}");
        }
    }
}
