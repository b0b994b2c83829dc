//! Accepts connections within limits on their number and their age, with or without TLS.
//!
//! A connection carries one request, so the limit on its age is a deadline for that request. It
//! covers a peer that sends nothing, one that sends its handshake, its headers or its body slowly,
//! and one that does not read the response.

use std::{future::pending, io, time::Duration};

use axum::{
    http::{HeaderValue, header},
    response::Response,
    serve::Listener,
};
use dfs_rpc::transport::{self, Connection};
use futures::{StreamExt as _, stream::BoxStream};
use tokio::net::TcpListener;
use tokio_rustls::{TlsAcceptor, server::TlsStream};
use tokio_util::either::Either;

use super::layout::ACTION_TIMEOUT;

/// Maximum number of connections. A browser opens up to six.
pub(crate) const CONNECTIONS_MAX: usize = 128;
/// Age at which a connection is closed: the time limit of an action, plus a margin for the network.
pub(crate) const CONNECTION_AGE_MAX: Duration =
    ACTION_TIMEOUT.saturating_add(Duration::from_secs(15));

type BrowserConnection = Either<Connection, TlsStream<Connection>>;

/// A listener that keeps at most [`CONNECTIONS_MAX`] connections open. At that limit, a new
/// connection evicts the oldest connection of the peer address that has the most, so a peer with
/// idle connections cannot keep a browser out.
pub(crate) struct BoundedListener(BoxStream<'static, io::Result<BrowserConnection>>);

impl BoundedListener {
    /// Each connection of `listener` is closed when it has been open for `age_max`.
    pub(crate) fn new(listener: TcpListener, tls: Option<TlsAcceptor>, age_max: Duration) -> Self {
        let incoming = transport::incoming_plain(listener, CONNECTIONS_MAX, age_max);
        let handshakes = incoming.map(move |accepted| {
            let tls = tls.clone();
            async move {
                match tls {
                    Some(tls) => tls.accept(accepted?).await.map(Either::Right),
                    None => accepted.map(Either::Left),
                }
            }
        });
        // The number of concurrent handshakes needs no limit of its own, because the number of
        // connections is limited. With such a limit, peers that never finish their handshake would
        // stop the listener from accepting, and only an accepted connection evicts them.
        Self(handshakes.buffer_unordered(usize::MAX).boxed())
    }
}

impl Listener for BoundedListener {
    type Io = BrowserConnection;
    /// No handler needs the address of its peer.
    type Addr = ();

    async fn accept(&mut self) -> (Self::Io, Self::Addr) {
        while let Some(accepted) = self.0.next().await {
            match accepted {
                Ok(connection) => return (connection, ()),
                // Browsers abort the handshake if they do not trust the certificate.
                // If the process is out of descriptors, the stream has already warned and paused.
                Err(error) => tracing::debug!(%error, "cannot accept a connection"),
            }
        }
        // The stream of a TCP listener does not end.
        pending().await
    }

    fn local_addr(&self) -> io::Result<Self::Addr> {
        Ok(())
    }
}

/// Middleware that closes the connection after `response`. A browser could otherwise send an action
/// on a connection that is about to reach its age limit, and would not learn the result.
pub(crate) async fn close_connection(mut response: Response) -> Response {
    let close = HeaderValue::from_static("close");
    response.headers_mut().insert(header::CONNECTION, close);
    response
}
