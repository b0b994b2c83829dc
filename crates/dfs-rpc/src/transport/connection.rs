//! An established connection after the TLS handshake. It carries either HTTP/2 or the simpler
//! protocol of the module `framed`, counts the transferred bytes, and can be closed from outside.

use std::{
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use dfs_types::ErrorCode;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    time::{Sleep, sleep},
};
use tonic::transport::server::Connected;

use super::{
    admission::ConnectionSlot,
    authorization::{ConnectionInfo, ConnectionPeer},
};
use crate::{
    security::{
        ConnectionCutoff,
        tls::{Protocol, SecuredStream},
    },
    stall_timeout::TrafficCounter,
};

/// Writes up to this size are control traffic such as pings and requests, not chunk data.
const REQUEST_BYTES_MAX: usize = 4 << 10;
/// Length of the HTTP/2 client connection preface.
const PREFACE_BYTES: usize = 24;
/// Timeout for receiving the preface. Keepalive pings only start after it.
const PREFACE_TIMEOUT: Duration = Duration::from_secs(10);
/// Bytes that an unauthenticated peer may send, which bounds the memory of its requests.
const UNAUTHENTICATED_BYTES_MAX: usize = 256 << 10;

/// A connection whose bytes are counted.
pub struct Connection {
    stream: SecuredStream,
    cutoff: Arc<ConnectionCutoff>,
    traffic: TrafficCounter,
    /// Present on an accepted connection.
    accepted: Option<(Arc<ConnectionPeer>, ConnectionSlot)>,
    probation: Option<Probation>,
    next_write: NextWrite,
}

/// Whether a small write first yields to other tasks.
///
/// The task that sends a request body runs only after the connection has opened the stream, and by
/// then the connection is already flushing the headers. Yielding once lets the body join that
/// write, which saves a system call on both sides and a wake-up of the server.
#[derive(Clone, Copy, PartialEq, Eq)]
enum NextWrite {
    /// An accepted or a framed connection, whose messages are complete when they are flushed.
    NeverYields,
    Yields,
    HasYielded,
}

/// A deadline after which an accepted connection is closed, unless the peer is authenticated and
/// has begun to send.
pub(super) struct Probation {
    kind: ProbationKind,
    received_bytes: usize,
    deadline: Pin<Box<Sleep>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ProbationKind {
    /// For an authenticated peer. The deadline is lifted when the HTTP/2 preface has arrived, or
    /// the same number of bytes on a framed connection.
    UntilPreface,
    /// For a peer without a valid certificate. The deadline is never lifted.
    Unauthenticated,
}

impl Probation {
    pub(super) fn until_preface() -> Self {
        Self::new(ProbationKind::UntilPreface, PREFACE_TIMEOUT)
    }

    pub(super) fn unauthenticated(age_max: Duration) -> Self {
        Self::new(ProbationKind::Unauthenticated, age_max)
    }

    fn new(kind: ProbationKind, timeout: Duration) -> Self {
        Self {
            kind,
            received_bytes: 0,
            deadline: Box::pin(sleep(timeout)),
        }
    }

    fn has_ended(&self) -> bool {
        self.kind == ProbationKind::UntilPreface && self.received_bytes >= PREFACE_BYTES
    }

    fn has_failed(&mut self, cx: &mut Context<'_>) -> bool {
        self.received_bytes > UNAUTHENTICATED_BYTES_MAX
            || self.deadline.as_mut().poll(cx).is_ready()
    }
}

impl Connected for Connection {
    type ConnectInfo = ConnectionInfo;

    fn connect_info(&self) -> ConnectionInfo {
        let peer = match &self.accepted {
            Some((peer, _)) => peer.clone(),
            None => Arc::new(ConnectionPeer::unauthenticated(
                None,
                ErrorCode::Unauthenticated.into(),
            )),
        };
        ConnectionInfo {
            traffic: self.traffic.clone(),
            cutoff: self.cutoff.clone(),
            peer,
        }
    }
}

impl Connection {
    /// Wraps an incoming connection.
    pub(super) fn accepted(
        stream: SecuredStream,
        cutoff: Arc<ConnectionCutoff>,
        slot: ConnectionSlot,
        peer: ConnectionPeer,
        probation: Probation,
    ) -> Self {
        Self {
            stream,
            cutoff,
            traffic: TrafficCounter::default(),
            accepted: Some((Arc::new(peer), slot)),
            probation: Some(probation),
            next_write: NextWrite::NeverYields,
        }
    }

    /// Wraps an outgoing connection.
    pub(super) fn connected(
        stream: SecuredStream,
        protocol: Protocol,
        cutoff: Arc<ConnectionCutoff>,
        traffic: TrafficCounter,
    ) -> Self {
        Self {
            stream,
            cutoff,
            traffic,
            accepted: None,
            probation: None,
            next_write: match protocol {
                Protocol::Grpc => NextWrite::Yields,
                Protocol::Framed => NextWrite::NeverYields,
            },
        }
    }

    pub(super) fn traffic(&self) -> &TrafficCounter {
        &self.traffic
    }

    /// Fails if the connection must close, and otherwise arranges a wake-up for that time. Writes
    /// call this too, and not only reads: if a peer does not read, HTTP/2 blocks on a write and
    /// stops reading.
    fn check_open(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        if self.cutoff.poll_cut(cx).is_ready() {
            let message = "the peer is no longer trusted, or there are too many connections";
            return Err(io::Error::new(io::ErrorKind::ConnectionAborted, message));
        }
        let probation = self.probation.as_mut();
        if probation.is_some_and(|probation| probation.has_failed(cx)) {
            return Err(io::ErrorKind::TimedOut.into());
        }
        Ok(())
    }

    /// Returns whether a write of `bytes` may proceed; see [`NextWrite`].
    fn poll_write_turn(&mut self, cx: &mut Context<'_>, bytes: usize) -> Poll<io::Result<()>> {
        self.check_open(cx)?;
        match self.next_write {
            NextWrite::Yields if bytes <= REQUEST_BYTES_MAX => {
                self.next_write = NextWrite::HasYielded;
                cx.waker().wake_by_ref();
                Poll::Pending
            }
            NextWrite::NeverYields | NextWrite::Yields | NextWrite::HasYielded => {
                Poll::Ready(Ok(()))
            }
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
        self.check_open(cx)?;
        let before = buf.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(cx, buf);
        let bytes = buf.filled().len() - before;
        self.traffic.add(bytes);
        if let Some(probation) = &mut self.probation {
            probation.received_bytes += bytes;
        }
        self.probation.take_if(|probation| probation.has_ended());
        read
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_write_turn(cx, buf.len()))?;
        let written = Pin::new(&mut self.stream).poll_write(cx, buf);
        self.count_written(written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_write_turn(cx, bufs.iter().map(|buf| buf.len()).sum()))?;
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, bufs);
        self.count_written(written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check_open(cx)?;
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check_open(cx)?;
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};

    use super::*;

    const SHORT: Duration = Duration::from_millis(200);

    /// Returns a connection on probation, and the other end, which has sent `sent` bytes.
    async fn on_probation(kind: ProbationKind, sent: usize) -> (Connection, DuplexStream) {
        let (ours, mut theirs) = tokio::io::duplex(sent + 1);
        theirs.write_all(&vec![0; sent]).await.expect("buffered");
        let stream = SecuredStream::Cleartext(Box::new(ours));
        let mut connection = Connection::connected(
            stream,
            Protocol::Grpc,
            Arc::default(),
            TrafficCounter::default(),
        );
        connection.probation = Some(Probation::new(kind, SHORT));
        (connection, theirs)
    }

    #[tokio::test]
    async fn probation_ends_only_with_the_preface_of_an_authenticated_peer() {
        for (kind, sent) in [
            (ProbationKind::UntilPreface, PREFACE_BYTES - 1),
            (ProbationKind::Unauthenticated, PREFACE_BYTES),
        ] {
            let (mut connection, _theirs) = on_probation(kind, sent).await;
            let read = connection.read_to_end(&mut Vec::new()).await;
            assert_eq!(read.expect_err("closed").kind(), io::ErrorKind::TimedOut);
        }
        let (mut connection, _theirs) =
            on_probation(ProbationKind::UntilPreface, PREFACE_BYTES).await;
        let read = tokio::time::timeout(2 * SHORT, connection.read_to_end(&mut Vec::new())).await;
        read.expect_err("the connection stays open");
    }
}
