//! gRPC channels and listeners. They are created only here, which guarantees that every connection
//! is authenticated with TLS, and that every request is checked against the *RPC table*
//! (`dfs_proto::rpc_table`), the list of which roles may call each RPC.

mod admission;
mod authorization;
mod connection;
mod framed;
mod framed_pool;
mod refusals;
#[cfg(test)]
mod tests;

use std::{
    future::poll_fn,
    io,
    net::SocketAddr,
    num::NonZeroUsize,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use dfs_proto::status::RpcError;
use dfs_types::{ErrorCode, ports};
use hyper_util::rt::TokioIo;
use lru::LruCache;
use parking_lot::Mutex;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    task::JoinSet,
    time::{Instant, timeout},
};
use tokio_stream::StreamExt as _;
use tonic::{
    body::Body,
    transport::{Endpoint, Server, channel::ResponseFuture},
};
use tower::layer::util::{Identity, Stack};
use tower_service::Service;

pub(crate) use self::authorization::{REQUEST_OVERHEAD_BYTES, authorize_caller};
use self::{
    admission::{ConnectionLimits, ConnectionSlot, ConnectionTable},
    authorization::ConnectionPeer,
    connection::Probation,
};
pub use self::{
    authorization::{
        AuthorizationLayer, AuthorizationService, ConnectionInfo, RequestCharge, RequestMemory,
        SourceAddress,
    },
    connection::Connection,
    framed::{FRAMED_DATA_BYTES_MAX, Frame, FrameHead, FramedConnection},
    framed_pool::{FramedCall, FramedPool, FramedPoolSlot},
    refusals::ConnectionRefusals,
};
use crate::{
    multiplex::Multiplexer,
    platform::{self, BoundSocket, ConnectError, Listener, Socket},
    request_id::{RequestId, RpcSpanLayer},
    security::{
        Caller, ConnectionCutoff, Credentials, DataEncryption, Dialer,
        tls::{self, HandshakeError, Protocol, SecuredStream},
    },
    stall_timeout::{IDLE_TIMEOUT, TrafficCounter},
};

/// Maximum HTTP/2 frame size in bytes. The protocol's default of 16 KiB costs a third of the
/// throughput. However, pings queue behind a whole frame, so on a slow link larger frames would
/// make the peer look unresponsive.
pub const FRAME_BYTES_MAX: u32 = 256 << 10;
/// Flow-control window of a stream in bytes: one chunk in flight.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;
/// Flow-control window of a connection in bytes.
const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;
/// The part of the connection's window that streams may fill before the server has begun to read
/// them.
const UNREAD_BYTES_MAX: u32 = CONNECTION_WINDOW_BYTES - STREAM_WINDOW_BYTES;
/// A peer that does not acknowledge a ping within this time is considered dead, even if the
/// connection was never reset.
const KEEPALIVE_TIMEOUT: Duration = IDLE_TIMEOUT.saturating_sub(KEEPALIVE_INTERVAL);
/// The keepalive timeout of connections that carry chunks, where a ping may queue behind chunk data
/// on a slow link. Requests on such a connection detect a dead peer through [`IDLE_TIMEOUT`].
const KEEPALIVE_TIMEOUT_BEHIND_CHUNKS: Duration = Duration::from_secs(30);
/// How often an active connection is pinged.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(3);

/// Timeout of the TLS handshake: a frozen peer is detected as quickly as on an open connection.
const HANDSHAKE_TIMEOUT: Duration = IDLE_TIMEOUT;
/// How long a connection without a valid certificate may stay open: enough to join the cluster or
/// to receive an error.
const UNAUTHENTICATED_AGE_MAX: Duration = Duration::from_secs(5);
/// Concurrent requests per connection.
const STREAMS_MAX: u32 = 4096;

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
pub struct Channel {
    inner: tonic::transport::Channel,
    multiplexer: Arc<Multiplexer>,
    unread_bytes: Arc<Semaphore>,
}

impl Channel {
    /// Waits until a stream may send `bytes` that the server may leave unread for a while. Drop the
    /// permit once the server reads the stream.
    ///
    /// Unread data occupies the flow-control window of the connection. A storage node does not read
    /// an upload until it has memory for it. If such waiting uploads filled the window, the uploads
    /// that already have memory could not send the rest of their data, and would never release that
    /// memory.
    ///
    /// # Cancel safety
    /// Cancel safe, but cancelling loses the position in the queue.
    pub async fn reserve_unread(&self, bytes: u32) -> OwnedSemaphorePermit {
        let semaphore = self.unread_bytes.clone();
        let permit = semaphore.acquire_many_owned(bytes.min(STREAM_WINDOW_BYTES));
        permit.await.expect("the semaphore is never closed")
    }

    pub(crate) fn multiplexer(&self) -> &Multiplexer {
        &self.multiplexer
    }

    /// Opens the long-lived gRPC stream on which small unary calls are sent as messages, which is
    /// cheaper than one HTTP/2 stream per call. Called when a response shows that the server
    /// supports it; see the module `multiplex`.
    pub(crate) fn open_multiplexer(&self) {
        self.multiplexer.open(&self.inner);
    }
}

impl Service<http::Request<Body>> for Channel {
    type Response = http::Response<Body>;
    type Error = tonic::transport::Error;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, mut request: http::Request<Body>) -> ResponseFuture {
        if let Some(id) = RequestId::current() {
            id.write_header(request.headers_mut());
        }
        self.inner.call(request)
    }
}

/// Creates a channel to `address` (`host:port`) that connects lazily and reconnects after a
/// failure. Requests fail with `Unauthenticated` if either side does not accept the other.
///
/// # Errors
/// Fails if the address is malformed.
pub fn connect(
    address: &str,
    dialer: &Dialer,
    connect_timeout: Duration,
) -> Result<Channel, AddressError> {
    let endpoint = endpoint(address)?.keep_alive_timeout(KEEPALIVE_TIMEOUT);
    let connector = Connector {
        address: address.to_owned(),
        dialer: dialer.clone(),
        connect_timeout,
        traffic: TrafficCounter::default(),
    };
    Ok(connector.into_channel(&endpoint))
}

/// Like [`connect`], for a channel that carries chunks and counts its bytes in `traffic`. The
/// channel is slow to detect a dead peer, so requests on it must use
/// [`StallTimeout::on_one_connection`](crate::stall_timeout::StallTimeout::on_one_connection).
///
/// # Errors
/// Fails if the address is malformed.
pub fn connect_for_chunks(
    address: &str,
    dialer: &Dialer,
    connect_timeout: Duration,
    traffic: &TrafficCounter,
) -> Result<Channel, AddressError> {
    let endpoint = endpoint(address)?.keep_alive_timeout(KEEPALIVE_TIMEOUT_BEHIND_CHUNKS);
    let connector = Connector {
        address: address.to_owned(),
        dialer: dialer.clone(),
        connect_timeout,
        traffic: traffic.clone(),
    };
    Ok(connector.into_channel(&endpoint))
}

fn endpoint(address: &str) -> Result<Endpoint, AddressError> {
    check_address(address)?;
    // The scheme `http` keeps tonic from using its own TLS, which cannot renew certificates.
    // `Connector` does the TLS handshake instead.
    let endpoint = Endpoint::from_shared(format!("http://{address}"));
    Ok(endpoint
        .map_err(|_| AddressError::Malformed(address.to_owned()))?
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_frame_size(FRAME_BYTES_MAX)
        .http2_keep_alive_interval(KEEPALIVE_INTERVAL))
}

/// Makes the connections of one channel.
struct Connector {
    address: String,
    dialer: Dialer,
    connect_timeout: Duration,
    traffic: TrafficCounter,
}

impl Connector {
    fn into_channel(self, endpoint: &Endpoint) -> Channel {
        let connector = Arc::new(self);
        Channel {
            multiplexer: Arc::default(),
            unread_bytes: Arc::new(Semaphore::new(UNREAD_BYTES_MAX as usize)),
            inner: endpoint.connect_with_connector_lazy(tower::service_fn(move |_: http::Uri| {
                let connector = connector.clone();
                async move {
                    let connection = connector.connect(Protocol::Grpc).await;
                    connection.map(TokioIo::new)
                }
            })),
        }
    }

    async fn connect(&self, protocol: Protocol) -> Result<Connection, ConnectError> {
        let connecting = platform::current().connect(&self.address, self.connect_timeout);
        let socket = timeout(self.connect_timeout, connecting)
            .await
            .map_err(|_| timed_out("the connection attempt timed out"))??;
        let cutoff = Arc::new(ConnectionCutoff::default());
        let handshake = self.dialer.handshake(socket, protocol, &cutoff);
        let handshake = timeout(HANDSHAKE_TIMEOUT, handshake)
            .await
            .map_err(|_| timed_out("the TLS handshake timed out"))?;
        match handshake {
            Ok(stream) => Ok(Connection::connected(
                stream,
                protocol,
                cutoff,
                self.traffic.clone(),
            )),
            Err(HandshakeError::Io(error)) => Err(error.into()),
            Err(HandshakeError::Rejected(mut error)) => {
                error.message = format!("{}: {}", self.address, error.message);
                Err(error.into())
            }
        }
    }
}

fn timed_out(message: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, message)
}

/// An LRU cache of channels, with one shared channel per address.
#[derive(Debug)]
pub struct ChannelPool {
    dialer: Dialer,
    connect_timeout: Duration,
    channels: Mutex<LruCache<String, Channel>>,
}

impl ChannelPool {
    /// Creates a pool of at most `max` channels.
    #[must_use]
    pub fn new(max: NonZeroUsize, dialer: Dialer, connect_timeout: Duration) -> Self {
        Self {
            dialer,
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
        let channel = connect(address, &self.dialer, self.connect_timeout)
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

/// Appends `port` to `address` unless it has one. An IPv6 address may be given with or without
/// brackets, and the result has them. The result is not checked.
#[must_use]
pub fn with_default_port(address: &str, port: u16) -> String {
    match address.trim_matches(['[', ']']).parse::<std::net::IpAddr>() {
        Ok(ip) => SocketAddr::new(ip, port).to_string(),
        Err(_) if address.contains(':') => address.to_owned(),
        Err(_) => format!("{address}:{port}"),
    }
}

/// Parses the address of a metadata node as a user writes it, `host[:port]`, and returns
/// `host:port`. The default port is [`ports::META`].
///
/// # Errors
/// Fails if the address is malformed.
pub fn parse_meta_address(text: &str) -> Result<String, AddressError> {
    let address = with_default_port(text.trim(), ports::META);
    match check_address(&address) {
        Ok(()) => Ok(address),
        Err(_) => Err(AddressError::Malformed(text.to_owned())),
    }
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

/// Returns a gRPC server builder tuned for chunk streams, which rejects the RPCs that the caller's
/// credential does not allow, and runs each RPC in a tracing span. It must be served with
/// [`incoming`], and usually serves a [`Router`](crate::server::Router).
#[must_use]
pub fn server() -> Server<Stack<RpcSpanLayer, Stack<AuthorizationLayer, Identity>>> {
    Server::builder()
        .tcp_nodelay(true)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_frame_size(FRAME_BYTES_MAX)
        .max_concurrent_streams(STREAMS_MAX)
        .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT_BEHIND_CHUNKS))
        .layer(AuthorizationLayer)
        .layer(RpcSpanLayer)
}

/// Binds `address` without listening, so that a process detects an unavailable address before it
/// modifies any state.
///
/// # Errors
/// Fails if the address is in use or is not local.
pub fn bind(address: SocketAddr) -> io::Result<Box<dyn BoundSocket>> {
    platform::current().bind(address)
}

/// Listens on `address`.
///
/// # Errors
/// Fails if the address is in use or is not local.
pub fn listen(address: SocketAddr) -> io::Result<Box<dyn Listener>> {
    bind(address)?.listen()
}

/// A stream of accepted connections, for [`Server::serve_with_incoming_shutdown`]. Dropping it
/// closes the listener.
pub type Incoming = Pin<Box<dyn tokio_stream::Stream<Item = io::Result<Connection>> + Send>>;

/// Returns the connections of a listener that have completed the TLS handshake. Each request that
/// [`server`] accepts on them has its [`Caller`] and the connection's [`TrafficCounter`] in its
/// extensions.
pub fn incoming(
    listener: impl Into<Box<dyn Listener>>,
    credentials: &Credentials,
    encryption: DataEncryption,
) -> Incoming {
    let connections =
        accept_connections(listener.into(), credentials, &[Protocol::Grpc], encryption);
    Box::pin(connections.map(|accepted| accepted.map(|(connection, _)| connection)))
}

/// Like [`incoming`], but also accepts framed connections, and passes each to `serve_framed`. A
/// framed connection carries small reads and writes in a simple length-prefixed protocol instead of
/// HTTP/2; see [`FramedConnection`].
pub fn incoming_with_framed(
    listener: impl Into<Box<dyn Listener>>,
    credentials: &Credentials,
    encryption: DataEncryption,
    mut serve_framed: impl FnMut(FramedConnection) + Send + 'static,
) -> Incoming {
    let protocols = &[Protocol::Grpc, Protocol::Framed];
    let connections = accept_connections(listener.into(), credentials, protocols, encryption);
    Box::pin(connections.filter_map(move |accepted| match accepted {
        Ok((connection, Protocol::Grpc)) => Some(Ok(connection)),
        Ok((connection, Protocol::Framed)) => {
            serve_framed(FramedConnection::new(connection));
            None
        }
        Err(error) => Some(Err(error)),
    }))
}

fn accept_connections(
    listener: Box<dyn Listener>,
    credentials: &Credentials,
    protocols: &'static [Protocol],
    encryption: DataEncryption,
) -> impl tokio_stream::Stream<Item = io::Result<(Connection, Protocol)>> + use<> {
    let credentials = credentials.clone();
    let mut sockets = accept_sockets(listener, ConnectionLimits::from_rlimit());
    let mut handshakes = JoinSet::new();
    futures::stream::poll_fn(move |cx| {
        loop {
            while let Poll::Ready(Some(finished)) = handshakes.poll_join_next(cx) {
                if let Ok(Some(connection)) = finished {
                    return Poll::Ready(Some(Ok(connection)));
                }
            }
            let accepted = match std::task::ready!(sockets.as_mut().poll_next(cx)) {
                Some(Ok(accepted)) => accepted,
                Some(Err(error)) => return Poll::Ready(Some(Err(error))),
                None => return Poll::Ready(None),
            };
            handshakes.spawn(accepted.handshake(credentials.clone(), protocols, encryption));
        }
    })
}

/// Returns the connections of a listener without TLS, for an HTTP server. Each is closed after
/// `age_max`, or once its peer has sent more than 256 KiB. Beyond `connections_max`, a new
/// connection evicts the oldest connection of the source address that has the most connections.
pub fn incoming_plain(
    listener: impl Into<Box<dyn Listener>>,
    connections_max: usize,
    age_max: Duration,
) -> Incoming {
    let limits = ConnectionLimits {
        unauthenticated: connections_max,
        ..ConnectionLimits::from_rlimit()
    };
    Box::pin(
        accept_sockets(listener.into(), limits).map(move |accepted| {
            let accepted = accepted?;
            let peer = ConnectionPeer::unauthenticated(
                accepted.address,
                ErrorCode::Unauthenticated.into(),
            );
            Ok(Connection::accepted(
                SecuredStream::Cleartext(accepted.socket),
                accepted.cutoff,
                accepted.slot,
                peer,
                Probation::unauthenticated(age_max),
            ))
        }),
    )
}

/// An incoming connection before its handshake.
struct AcceptedSocket {
    socket: Socket,
    address: Option<SocketAddr>,
    cutoff: Arc<ConnectionCutoff>,
    slot: ConnectionSlot,
}

impl AcceptedSocket {
    /// Returns `None` if the handshake fails or the connection is evicted.
    async fn handshake(
        mut self,
        credentials: Credentials,
        protocols: &[Protocol],
        encryption: DataEncryption,
    ) -> Option<(Connection, Protocol)> {
        let handshake = tls::accept(
            self.socket,
            &credentials,
            protocols,
            encryption,
            &self.cutoff,
        );
        let result = tokio::select! {
            biased;
            () = poll_fn(|cx| self.cutoff.poll_cut(cx)) => return None,
            result = timeout(HANDSHAKE_TIMEOUT, handshake) => result.ok()?,
        };
        let accepted = result
            .inspect_err(|error| tracing::debug!(%error, "the TLS handshake failed"))
            .ok()?;
        let peer = match accepted.client {
            Ok(client) => match self.slot.authenticate(
                &client.credential,
                accepted.protocol,
                credentials.connection_refusals(),
                Instant::now(),
            ) {
                Ok(request_bytes) => ConnectionPeer::Authenticated {
                    request_bytes,
                    caller: Caller::new(client, self.address),
                },
                Err(reason) => ConnectionPeer::unauthenticated(self.address, reason),
            },
            Err(error) => ConnectionPeer::rejected(&credentials, self.address, error),
        };
        let probation = match peer {
            ConnectionPeer::Authenticated { .. } => Probation::until_preface(),
            ConnectionPeer::Unauthenticated { .. } => {
                Probation::unauthenticated(UNAUTHENTICATED_AGE_MAX)
            }
        };
        let connection =
            Connection::accepted(accepted.stream, self.cutoff, self.slot, peer, probation);
        Some((connection, accepted.protocol))
    }
}

/// Accepts sockets within `limits`.
fn accept_sockets(
    listener: Box<dyn Listener>,
    limits: ConnectionLimits,
) -> Pin<Box<dyn tokio_stream::Stream<Item = io::Result<AcceptedSocket>> + Send>> {
    let table = ConnectionTable::new(limits);
    Box::pin(listener.into_sockets().map(move |accepted| {
        let (socket, address) = accepted?;
        let cutoff = Arc::new(ConnectionCutoff::default());
        let slot = table.admit(address.map(|address| address.ip()), cutoff.clone());
        Ok(AcceptedSocket {
            socket,
            address,
            cutoff,
            slot,
        })
    }))
}
