//! Request ids, which correlate the log lines of one request across processes.
//!
//! A request gets its id where it enters the system, for example in the FUSE adapter. The id is
//! task-local: every [`Channel`](crate::transport::Channel) sends the current id in the
//! `dfs-request-id` header, and every server runs its handler with that id, inside an `rpc` span.
//! RPCs that the handler makes in turn, such as from a primary to its secondaries, therefore carry
//! the same id. A server assigns a new id to an RPC that arrives without one.
//!
//! A spawned task does not inherit the id; wrap its future in [`propagate`].
//!
//! ```
//! use dfs_rpc::RequestId;
//!
//! # tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(async {
//! let id = RequestId::random();
//! id.scope(async { assert_eq!(RequestId::current(), Some(id)) }).await;
//! # });
//! ```

use std::{
    fmt,
    task::{Context, Poll},
};

use http::{HeaderMap, HeaderName, HeaderValue, Request};
use tokio::task::futures::TaskLocalFuture;
use tower::{Layer, Service};
use tracing::{Instrument as _, Span, instrument::Instrumented};

const HEADER: HeaderName = HeaderName::from_static("dfs-request-id");

tokio::task_local! {
    static CURRENT: Option<RequestId>;
}

/// A future that runs with a request id: see [`RequestId::scope`].
pub type RequestScope<F> = TaskLocalFuture<Option<RequestId>, F>;

/// A random 64-bit id of a request, displayed as 16 hexadecimal digits. It is only used in logs.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct RequestId(u64);

impl RequestId {
    /// Returns a new id from the thread-local generator, which the simulation seeds
    /// deterministically.
    #[must_use]
    pub fn random() -> Self {
        Self(rand::random())
    }

    /// Returns the id of the request that the current task is working on.
    #[must_use]
    pub fn current() -> Option<Self> {
        CURRENT.try_with(|id| *id).ok().flatten()
    }

    /// Runs `future` with this id as the current one.
    pub fn scope<F: Future>(self, future: F) -> RequestScope<F> {
        CURRENT.scope(Some(self), future)
    }

    /// Calls `f` with this id as the current one.
    pub fn sync_scope<R>(self, f: impl FnOnce() -> R) -> R {
        CURRENT.sync_scope(Some(self), f)
    }

    /// Encodes an optional id for a frame header, with 0 for `None`.
    pub(crate) fn to_wire(id: Option<Self>) -> u64 {
        id.map_or(0, |id| id.0)
    }

    pub(crate) fn from_wire(number: u64) -> Option<Self> {
        (number != 0).then_some(Self(number))
    }

    pub(crate) fn write_header(self, headers: &mut HeaderMap) {
        let mut digits = [0; 16];
        hex::encode_to_slice(self.0.to_be_bytes(), &mut digits).expect("8 bytes have 16 digits");
        let mut value = HeaderValue::from_bytes(&digits).expect("hex digits are a valid header");
        // Keeps the ever-changing value out of the HPACK table, where it would evict useful
        // entries.
        value.set_sensitive(true);
        headers.insert(HEADER, value);
    }

    fn read_header(headers: &HeaderMap) -> Option<Self> {
        let mut bytes = [0; 8];
        hex::decode_to_slice(headers.get(HEADER)?, &mut bytes).ok()?;
        Some(Self(u64::from_be_bytes(bytes)))
    }
}

impl fmt::Display for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// Makes `future` run with the caller's request id and tracing span, even on another task.
pub fn propagate<F: Future>(future: F) -> Instrumented<RequestScope<F>> {
    CURRENT
        .scope(RequestId::current(), future)
        .in_current_span()
}

/// Returns the span in which a server handles a request that it has just received for the RPC
/// `path`.
pub(crate) fn rpc_span(path: &str, id: RequestId) -> Span {
    let method = path.strip_prefix("/dfs.v1.").unwrap_or(path);
    // No parent: the span of whichever request opened the connection is unrelated.
    let span = tracing::info_span!(parent: None, "rpc", %method, request_id = %id);
    tracing::trace!(parent: &span, "request received");
    span
}

/// A server layer that runs each RPC with its request id, inside an `rpc` span.
#[derive(Clone, Copy, Debug)]
pub struct RpcSpanLayer;

impl<S> Layer<S> for RpcSpanLayer {
    type Service = RpcSpanService<S>;

    fn layer(&self, inner: S) -> Self::Service {
        RpcSpanService { inner }
    }
}

/// The service created by [`RpcSpanLayer`].
#[derive(Clone, Debug)]
pub struct RpcSpanService<S> {
    inner: S,
}

impl<S: Service<Request<B>>, B> Service<Request<B>> for RpcSpanService<S> {
    type Response = S::Response;
    type Error = S::Error;
    type Future = Instrumented<RequestScope<S::Future>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let id = RequestId::read_header(request.headers()).unwrap_or_else(RequestId::random);
        let span = rpc_span(request.uri().path(), id);
        // A service may start its work in `call`, before its future is polled.
        let response = span.in_scope(|| id.sync_scope(|| self.inner.call(request)));
        id.scope(response).instrument(span)
    }
}

#[cfg(test)]
mod tests {
    use std::{convert::Infallible, pin::Pin, time::Duration};

    use dfs_proto::v1;
    use dfs_types::credential::{AccessScope, Role};
    use http::Response;
    use tokio::sync::mpsc;
    use tonic::body::Body;

    use super::*;
    use crate::{
        security::{CertificateIssuer, Credentials, DataEncryption, Dialer},
        stream,
        transport::{self, Channel},
    };

    /// Reports the current id of each request, and forwards the request from a spawned task.
    #[derive(Clone)]
    struct Relay {
        seen: mpsc::UnboundedSender<Option<RequestId>>,
        next: Option<Channel>,
    }

    impl Service<Request<Body>> for Relay {
        type Response = Response<Body>;
        type Error = Infallible;
        type Future = Pin<Box<dyn Future<Output = Result<Response<Body>, Infallible>> + Send>>;

        fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
            Poll::Ready(Ok(()))
        }

        fn call(&mut self, _: Request<Body>) -> Self::Future {
            let relay = self.clone();
            Box::pin(async move {
                relay.seen.send(RequestId::current()).expect("test runs");
                if let Some(next) = relay.next {
                    tokio::spawn(propagate(send(next))).await.expect("no panic");
                }
                Ok(stream::unary_response(&v1::ErrorDetail::default()))
            })
        }
    }

    async fn send(mut channel: Channel) {
        let request = stream::request("/dfs.v1.RaftService/Heartbeat", Body::empty());
        stream::call(&mut channel, request).await.expect("response");
    }

    fn start(credentials: &Credentials, relay: Relay) -> Channel {
        let listener = transport::listen(([127, 0, 0, 1], 0).into()).expect("free port");
        let address = listener.local_addr().expect("bound").to_string();
        let incoming = transport::incoming(listener, credentials, DataEncryption::On);
        tokio::spawn(transport::server().serve_with_incoming(relay, incoming));
        transport::connect(
            &address,
            &Dialer::to_meta(credentials),
            Duration::from_secs(30),
        )
        .expect("valid address")
    }

    #[tokio::test]
    async fn id_crosses_two_connections() {
        let credentials = CertificateIssuer::generate(Duration::from_secs(3600))
            .and_then(|issuer| issuer.issue("relay", Role::Meta, AccessScope::default(), vec![]))
            .expect("issued");
        let (seen, mut ids) = mpsc::unbounded_channel();
        let secondary = start(
            &credentials,
            Relay {
                seen: seen.clone(),
                next: None,
            },
        );
        let primary = start(
            &credentials,
            Relay {
                seen,
                next: Some(secondary),
            },
        );

        let id = RequestId::random();
        id.scope(send(primary.clone())).await;
        assert_eq!(ids.recv().await, Some(Some(id)));
        assert_eq!(ids.recv().await, Some(Some(id)));

        assert_eq!(RequestId::current(), None);
        send(primary).await;
        let assigned = ids
            .recv()
            .await
            .flatten()
            .expect("the primary assigns an id");
        assert_ne!(assigned, id);
        assert_eq!(ids.recv().await, Some(Some(assigned)));
    }

    #[test]
    fn header_matches_display_and_garbage_is_ignored() {
        let id = RequestId(0xab);
        let mut headers = HeaderMap::new();
        id.write_header(&mut headers);
        assert_eq!(headers[HEADER], id.to_string());
        assert_eq!(RequestId::read_header(&headers), Some(id));
        headers.insert(HEADER, HeaderValue::from_static("not an id"));
        assert_eq!(RequestId::read_header(&headers), None);
    }
}
