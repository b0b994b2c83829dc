//! Channels and listeners. They are created only here, so that encryption and authentication can be added in one place.

use std::{
    io,
    net::SocketAddr,
    num::NonZeroUsize,
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use dfs_common::{ErrorCode, limits};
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
use tonic::transport::{Channel, Endpoint, Server, server::Connected};
use tower_service::Service as _;

use crate::{
    machine::{self, Link, Links},
    status::RpcError,
    traffic::Traffic,
};

/// Largest HTTP/2 frame that either side sends, in bytes. The protocol's default of 16 KiB costs a third of the
/// throughput. But a frame arrives as a whole, and pings wait for its end, so on a slow link larger frames would look
/// like a peer that has stopped.
pub const FRAME_BYTES_MAX: u32 = 256 << 10;
/// Flow-control window of a stream in bytes: one chunk in flight.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;
/// Flow-control window of a connection in bytes.
const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;
/// A peer that does not answer a ping for this long counts as gone, even if its machine vanished without a word.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(4);
/// The same for connections where chunks may be in front of a ping or its answer, which takes long on a slow link. A
/// call on such a connection notices a dead peer by [`SILENCE_MAX`].
const KEEPALIVE_TIMEOUT_BEHIND_CHUNKS: Duration = Duration::from_secs(30);
/// Longest time in which a connection with a call in progress carries nothing, unless the peer is gone.
pub(crate) const SILENCE_MAX: Duration = KEEPALIVE_INTERVAL.saturating_add(KEEPALIVE_TIMEOUT);
/// How often an active connection is pinged.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(3);

/// A write of up to this many bytes contains pings, requests and the like, but no part of a chunk on a slow link.
const REQUEST_BYTES_MAX: usize = 4 << 10;
/// Bytes that the system buffers for a connection in addition to those under way. With megabytes, a slow link would
/// seem to stand still until they are sent, and every ping and small call would wait behind them.
const UNSENT_BYTES_MAX: u32 = 128 << 10;

/// Bytes with which the client of an HTTP/2 connection begins.
const PREFACE_BYTES: usize = 24;
/// How long they may take. Only after them, pings show whether the client is still there.
const PREFACE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a listener waits after it could not accept a connection for lack of descriptors or memory. The connection is
/// still waiting, so the next attempt would fail at once, and the next one too.
const ACCEPT_PAUSE: Duration = Duration::from_millis(200);
/// How often this is logged while it lasts.
const ACCEPT_WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Most connections that wait to be accepted, as for a listener that is created in one step.
const BACKLOG: u32 = 1024;

/// Why no connection was made. The connector has no error type that could be named.
type ConnectError = Box<dyn std::error::Error + Send + Sync>;

/// The address is not `host:port`.
#[derive(Debug, thiserror::Error)]
#[error("{address:?} is not an address: expected host:port")]
pub struct AddressError {
    address: String,
}

/// A channel to `address` (`host:port`) that connects when it is first used, and again after each failure.
///
/// # Errors
/// The address is malformed.
pub fn connect(address: &str, connect_timeout: Duration) -> Result<Channel, AddressError> {
    let endpoint = endpoint(address, connect_timeout)?.keep_alive_timeout(KEEPALIVE_TIMEOUT);
    Ok(channel(
        &endpoint,
        address,
        connect_timeout,
        &Traffic::default(),
    ))
}

/// Like [`connect`], for a channel that carries chunks and counts its bytes in `traffic`. Calls on it must be waited
/// for with [`Patience::on_one_connection`](crate::traffic::Patience::on_one_connection), because the channel itself
/// notices a dead peer late.
///
/// # Errors
/// The address is malformed.
pub fn connect_for_chunks(
    address: &str,
    connect_timeout: Duration,
    traffic: &Traffic,
) -> Result<Channel, AddressError> {
    let endpoint =
        endpoint(address, connect_timeout)?.keep_alive_timeout(KEEPALIVE_TIMEOUT_BEHIND_CHUNKS);
    Ok(channel(&endpoint, address, connect_timeout, traffic))
}

fn endpoint(address: &str, connect_timeout: Duration) -> Result<Endpoint, AddressError> {
    check_address(address)?;
    let endpoint = Endpoint::from_shared(format!("http://{address}"));
    Ok(endpoint
        .map_err(|_| AddressError {
            address: address.to_owned(),
        })?
        .connect_timeout(connect_timeout)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_frame_size(FRAME_BYTES_MAX)
        .http2_keep_alive_interval(KEEPALIVE_INTERVAL))
}

fn channel(
    endpoint: &Endpoint,
    address: &str,
    connect_timeout: Duration,
    traffic: &Traffic,
) -> Channel {
    let traffic = traffic.clone();
    let Some(machine) = machine::simulated() else {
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
                Ok::<_, ConnectError>(TokioIo::new(Connection {
                    stream,
                    traffic,
                    preface: None,
                }))
            }
        }));
    };
    let address = address.to_owned();
    endpoint.connect_with_connector_lazy(tower::service_fn(move |_| {
        let connecting = machine.connect(&address);
        let traffic = traffic.clone();
        async move {
            let stream = Stream::Simulated(connecting.await?);
            Ok::<_, io::Error>(TokioIo::new(Connection {
                stream,
                traffic,
                preface: None,
            }))
        }
    }))
}

/// The channels to the nodes of one kind: one for each address, shared by all calls to it.
#[derive(Debug)]
pub struct Channels {
    connect_timeout: Duration,
    channels: Mutex<LruCache<String, Channel>>,
}

impl Channels {
    /// Keeps the `max` channels that were used last.
    #[must_use]
    pub fn new(max: NonZeroUsize, connect_timeout: Duration) -> Self {
        Self {
            connect_timeout,
            channels: Mutex::new(LruCache::new(max)),
        }
    }

    /// The channel to `address`, see [`connect`].
    ///
    /// # Errors
    /// The address is malformed.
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

/// Checks that `address` is `host:port` with a port above 0.
///
/// # Errors
/// It is not.
pub fn check_address(address: &str) -> Result<(), AddressError> {
    let error = || AddressError {
        address: address.to_owned(),
    };
    let (host, port) = address.rsplit_once(':').ok_or_else(error)?;
    let port: u16 = port.parse().map_err(|_| error())?;
    if host.is_empty() || port == 0 || host.contains(['/', '@', ' ']) {
        return Err(error());
    }
    Ok(())
}

/// Checks that others can reach this process at `address`: it must be `host:port`, but not the unspecified address.
///
/// # Errors
/// What is wrong with it.
pub fn check_advertised(address: &str) -> Result<(), String> {
    check_address(address).map_err(|error| error.to_string())?;
    let host = address
        .rsplit_once(':')
        .map_or(address, |(host, _)| host)
        .trim_matches(['[', ']']);
    if host
        .parse::<std::net::IpAddr>()
        .is_ok_and(|ip| ip.is_unspecified())
    {
        return Err(format!(
            "{address} is not an address that others can use: give this machine's own"
        ));
    }
    Ok(())
}

/// Checks the address on which a process listens, `listen`, and the one that it gives to others, `advertise`, if they
/// differ.
///
/// # Errors
/// What is wrong, and which option must be changed.
pub fn check_own(listen: SocketAddr, advertise: Option<&str>) -> Result<(), String> {
    if let Some(address) = advertise {
        return check_advertised(address).map_err(|error| format!("--advertise: {error}"));
    }
    if listen.ip().is_unspecified() {
        return Err(format!(
            "--listen {listen} is not an address that others can use: set --advertise too"
        ));
    }
    if listen.port() == 0 {
        return Err(format!(
            "--listen {listen} has no port that others could know: give one above 0, or set --advertise too"
        ));
    }
    Ok(())
}

/// A gRPC server with the settings that suit chunk streams.
#[must_use]
pub fn server() -> Server {
    Server::builder()
        .tcp_nodelay(true)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_frame_size(FRAME_BYTES_MAX)
        .max_concurrent_streams(4096)
        .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT_BEHIND_CHUNKS))
}

/// An address that is reserved, but not listened on yet: connections are refused until [`Reserved::listen`].
#[derive(Debug)]
pub struct Reserved {
    address: SocketAddr,
    /// `None` on a simulated machine, whose network has no such state.
    socket: Option<TcpSocket>,
}

/// Reserves `address` without listening on it, so that a process notices that the address is not available before it
/// changes anything.
///
/// # Errors
/// The address is in use, or does not belong to this machine.
pub fn reserve(address: SocketAddr) -> io::Result<Reserved> {
    if machine::simulated().is_some() {
        return Ok(Reserved {
            address,
            socket: None,
        });
    }
    let socket = if address.is_ipv4() {
        TcpSocket::new_v4()?
    } else {
        TcpSocket::new_v6()?
    };
    // The same setting as for a listener: connections of an earlier process that are still closing do not block the
    // address.
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    Ok(Reserved {
        address,
        socket: Some(socket),
    })
}

impl Reserved {
    /// Starts to listen.
    ///
    /// # Errors
    /// Another process had also reserved the address, and was faster.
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
/// The address is in use, or does not belong to this machine.
pub async fn listen(address: SocketAddr) -> io::Result<Listener> {
    match machine::simulated() {
        None => TcpListener::bind(address).await.map(Listener::Tcp),
        Some(machine) => Ok(Listener::Simulated(address, machine.listen(address)?)),
    }
}

/// A listener, whose connections are accepted through [`incoming`].
pub enum Listener {
    /// On the network of the machine.
    Tcp(TcpListener),
    /// On a simulated network.
    Simulated(SocketAddr, Links),
}

impl Listener {
    /// The address on which it listens.
    ///
    /// # Errors
    /// The operating system does not return it.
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

/// Incoming connections of a listener, for [`Server::serve_with_incoming_shutdown`]. Each request has the [`Traffic`]
/// of its connection among its extensions. Nodelay must be set here, because tonic sets it only on its own listeners.
pub fn incoming(
    listener: impl Into<Listener>,
) -> Pin<Box<dyn tokio_stream::Stream<Item = io::Result<Connection>> + Send>> {
    let connection = |stream| Connection::accepted(stream, PREFACE_TIMEOUT);
    match listener.into() {
        Listener::Tcp(listener) => {
            Box::pin(paused(TcpListenerStream::new(listener)).map(move |stream| {
                let stream = stream?;
                stream.set_nodelay(true)?;
                Ok(connection(Stream::Tcp(stream)))
            }))
        }
        Listener::Simulated(_, links) => {
            Box::pin(links.map(move |link| link.map(Stream::Simulated).map(connection)))
        }
    }
}

/// Pauses after each connection that could not be accepted because this process has reached a limit.
fn paused<T>(
    accepted: impl tokio_stream::Stream<Item = io::Result<T>>,
) -> impl tokio_stream::Stream<Item = io::Result<T>> {
    let mut warned = None::<Instant>;
    accepted.then(move |accepted| {
        let reached = accepted.as_ref().err().filter(|error| limits::is_reached(error));
        if let Some(error) = reached
            && warned.is_none_or(|at| at.elapsed() >= ACCEPT_WARNING_INTERVAL)
        {
            tracing::warn!(%error, "new connections wait: allow this process more open files (LimitNOFILE= in systemd)");
            warned = Some(Instant::now());
        }
        let pause = reached.map(|_| tokio::time::sleep(ACCEPT_PAUSE));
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
    traffic: Traffic,
    /// Set while the client of an accepted connection has not begun.
    preface: Option<Preface>,
}

struct Preface {
    missing_bytes: usize,
    timeout: Pin<Box<Sleep>>,
}

enum Stream {
    /// On the network of the machine.
    Tcp(TcpStream),
    /// On a simulated network.
    Simulated(Box<dyn Link>),
}

impl Connected for Connection {
    type ConnectInfo = Traffic;

    fn connect_info(&self) -> Traffic {
        self.traffic.clone()
    }
}

impl Connection {
    /// A connection that ends if the client does not begin within `preface_timeout`.
    fn accepted(stream: Stream, preface_timeout: Duration) -> Self {
        let timeout = Box::pin(tokio::time::sleep(preface_timeout));
        let preface = Some(Preface {
            missing_bytes: PREFACE_BYTES,
            timeout,
        });
        Self {
            stream,
            traffic: Traffic::default(),
            preface,
        }
    }

    /// Counts large writes only: a ping or a request that we send is no sign of life, only its answer is.
    fn count(&self, written: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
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
        let written = match &mut self.stream {
            Stream::Tcp(stream) => Pin::new(stream).poll_write(cx, buf),
            Stream::Simulated(link) => Pin::new(link).poll_write(cx, buf),
        };
        self.count(written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = match &mut self.stream {
            Stream::Tcp(stream) => Pin::new(stream).poll_write_vectored(cx, bufs),
            Stream::Simulated(link) => Pin::new(link).poll_write_vectored(cx, bufs),
        };
        self.count(written)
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
    async fn a_listener_without_descriptors_waits_before_it_tries_again() {
        let fails = |errno| Err(io::Error::from_raw_os_error(errno));
        let accepted = [fails(libc::ECONNABORTED), fails(libc::EMFILE), Ok(7)];
        let mut accepted = Box::pin(paused(tokio_stream::iter(accepted)));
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
            .expect("it tries again")
            .expect_err("it has failed");
        assert_eq!(
            accepted
                .next()
                .await
                .expect("it tries again")
                .expect("accepted"),
            7
        );
    }

    #[tokio::test]
    async fn a_connection_ends_if_its_client_does_not_begin() {
        let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
        for sent in [0, 1, preface.len() - 1, preface.len()] {
            let (ours, mut theirs) = tokio::io::duplex(preface.len());
            let mut connection =
                Connection::accepted(Stream::Simulated(Box::new(ours)), Duration::ZERO);
            theirs
                .write_all(&preface[..sent])
                .await
                .expect("it has room");
            let mut read = vec![0; sent];
            connection.read_exact(&mut read).await.expect("it is there");
            assert_eq!(
                connection.preface.is_none(),
                sent == preface.len(),
                "{sent} bytes"
            );
            if sent < preface.len() {
                let error = connection.read_u8().await.expect_err("nothing more comes");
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
