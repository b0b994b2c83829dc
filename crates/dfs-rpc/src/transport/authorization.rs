//! The server layer that authorizes requests and bounds the memory of a client's requests. It
//! checks each request against the *RPC table* (`dfs_proto::rpc_table`), which lists the roles that
//! may call each RPC.

use std::{
    future::{Ready, ready},
    net::SocketAddr,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    task::{Context, Poll},
};

use bytes::Bytes;
use dfs_proto::{
    rpc_table::{Access, RpcMethod, RpcProperty},
    status::RpcError,
};
use dfs_types::{ErrorCode, credential::Role};
use futures::{
    TryFutureExt as _,
    future::{Either, MapOk},
};
use http::{Request, Response};
use http_body::Frame;
use tonic::{Status, body::Body};
use tower::{Layer, Service};

use crate::{
    multiplex,
    security::{AuthenticationError, Caller, ConnectionCutoff, Credentials, audit},
    stall_timeout::TrafficCounter,
};

/// The memory budget of one client credential, in bytes. It covers the request messages that are
/// being received, and the memory that a service adds through [`RequestMemory`]. Chunk uploads do
/// not count, because a storage node has its own budget for them.
const REQUEST_BYTES_PER_CLIENT: usize = 256 << 20;
/// The estimated memory of a request apart from its message. It counts against the budget too.
pub(crate) const REQUEST_OVERHEAD_BYTES: usize = 16 << 10;
/// Requests after which a connection without a valid certificate is closed.
const UNAUTHENTICATED_REQUESTS_MAX: usize = 16;
/// Longer method names are truncated in the audit log.
const METHOD_CHARS_MAX: usize = 80;

/// The facts about an accepted connection that its requests need.
#[derive(Clone, Debug)]
pub struct ConnectionInfo {
    pub(super) traffic: TrafficCounter,
    pub(super) cutoff: Arc<ConnectionCutoff>,
    pub(super) peer: Arc<ConnectionPeer>,
}

#[derive(Debug)]
pub(super) enum ConnectionPeer {
    Authenticated {
        caller: Caller,
        /// Shared by all connections of the credential.
        request_bytes: Arc<AtomicUsize>,
    },
    Unauthenticated {
        address: Option<SocketAddr>,
        reason: RpcError,
        /// Present if the only fault of the certificate is that it has expired.
        expired: Option<Caller>,
        /// Number of requests so far.
        requests: AtomicUsize,
    },
}

impl ConnectionPeer {
    pub(super) fn unauthenticated(address: Option<SocketAddr>, reason: RpcError) -> Self {
        Self::Unauthenticated {
            address,
            reason,
            expired: None,
            requests: AtomicUsize::new(0),
        }
    }

    /// Returns the peer whose certificate the server with `credentials` has rejected.
    pub(super) fn rejected(
        credentials: &Credentials,
        address: Option<SocketAddr>,
        error: AuthenticationError,
    ) -> Self {
        let expired = match &error {
            AuthenticationError::Expired { peer } => Some(Caller::expired(peer.clone(), address)),
            _ => None,
        };
        // A server that has just started may have the wrong clock, so the peer should try another.
        let reason = if expired.is_some() && credentials.synchronized_time_ns().is_none() {
            let message = format!("by this server's clock, which is not confirmed yet, {error}");
            RpcError::new(ErrorCode::Unavailable, message)
        } else {
            error.into()
        };
        Self::Unauthenticated {
            address,
            reason,
            expired,
            requests: AtomicUsize::new(0),
        }
    }
}

/// The source address of a `Join` or `CheckJoin` request, in the extensions of that request. These
/// RPCs need no certificate, so the request may have no [`Caller`].
#[derive(Clone, Copy, Debug)]
pub struct SourceAddress(pub Option<SocketAddr>);

/// A server layer that rejects requests unless the [RPC table](dfs_proto::rpc_table) allows them.
/// It adds the [`Caller`] and the connection's [`TrafficCounter`] to the extensions of each allowed
/// request from an authenticated peer.
#[derive(Clone, Copy, Debug)]
pub struct AuthorizationLayer;

impl<S> Layer<S> for AuthorizationLayer {
    type Service = AuthorizationService<S>;

    fn layer(&self, inner: S) -> Self::Service {
        AuthorizationService { inner }
    }
}

/// The service created by [`AuthorizationLayer`].
#[derive(Clone, Debug)]
pub struct AuthorizationService<S> {
    inner: S,
}

type BoxBodyFn<B> = fn(Response<B>) -> Response<Body>;

impl<S, B> Service<Request<Body>> for AuthorizationService<S>
where
    S: Service<Request<Body>, Response = Response<B>>,
    B: http_body::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = Either<MapOk<S::Future, BoxBodyFn<B>>, Ready<Result<Response<Body>, S::Error>>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        match authorize(request) {
            Ok(request) => {
                let box_body: BoxBodyFn<B> = hold_charge;
                Either::Left(self.inner.call(request).map_ok(box_body))
            }
            Err(error) => Either::Right(ready(Ok(Status::from(error).into_http()))),
        }
    }
}

fn authorize(mut request: Request<Body>) -> Result<Request<Body>, RpcError> {
    let Some(connection) = request.extensions_mut().remove::<ConnectionInfo>() else {
        return Err(ErrorCode::Unauthenticated.into());
    };
    let path = request.uri().path();
    let method = RpcMethod::find(path);
    let access = method.map(|method| method.access);
    let (caller, request_bytes) = match &*connection.peer {
        ConnectionPeer::Authenticated {
            caller,
            request_bytes,
        } => (caller, request_bytes),
        ConnectionPeer::Unauthenticated {
            address,
            reason,
            expired,
            requests,
        } => {
            if requests.fetch_add(1, Ordering::Relaxed) >= UNAUTHENTICATED_REQUESTS_MAX {
                connection.cutoff.cut();
                return Err(reason.clone());
            }
            if access == Some(Access::Anonymous) {
                request.extensions_mut().insert(SourceAddress(*address));
                return Ok(request);
            }
            if let Some(caller) = expired
                && method.is_some_and(|method| method.has(RpcProperty::AcceptsExpired))
            {
                request.extensions_mut().insert(caller.clone());
                return Ok(request);
            }
            let address = address.map(|address| address.ip());
            audit::anonymous_denial(address, &method_name(path), reason);
            return Err(reason.clone());
        }
    };
    let role = caller.credential().role;
    if let Err(error) = check_access(caller, path, method) {
        audit::denial(caller, &method_name(path), &error);
        return Err(error);
    }
    let is_metered =
        role.is_tenant() && !method.is_some_and(|method| method.has(RpcProperty::Unmetered));
    let buffering = match path {
        multiplex::PATH => Buffering::Frame { largest_bytes: 0 },
        _ => Buffering::Whole,
    };
    let extensions = request.extensions_mut();
    if access == Some(Access::Anonymous) {
        extensions.insert(SourceAddress(caller.address()));
    }
    extensions.insert(caller.clone());
    extensions.insert(connection.traffic);
    if !is_metered {
        return Ok(request);
    }
    let memory = RequestMemory(request_bytes.clone());
    let charge = memory.charge(REQUEST_OVERHEAD_BYTES)?;
    extensions.insert(memory);
    Ok(request.map(|inner| {
        Body::new(MeteredBody {
            inner,
            charge,
            buffering,
        })
    }))
}

/// Moves the `RequestCharge` in the extensions of a response, if there is one, into the response's
/// body. The memory then counts against the caller's budget until the body has been sent.
fn hold_charge<B>(mut response: Response<B>) -> Response<Body>
where
    B: http_body::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    let charge = response.extensions_mut().remove::<Arc<RequestCharge>>();
    response.map(Body::new).map(|inner| match charge {
        Some(charge) => Body::new(ChargedBody { inner, charge }),
        None => inner,
    })
}

/// Checks that `peer` may call the RPC `path`. For framed connections, which do not use HTTP/2 and
/// so bypass the server layer.
pub(super) fn authorize_connection(peer: &ConnectionPeer, path: &str) -> Result<Caller, RpcError> {
    match peer {
        ConnectionPeer::Authenticated { caller, .. } => {
            authorize_caller(caller, path)?;
            Ok(caller.clone())
        }
        ConnectionPeer::Unauthenticated {
            address, reason, ..
        } => {
            let address = address.map(|address| address.ip());
            audit::anonymous_denial(address, &method_name(path), reason);
            Err(reason.clone())
        }
    }
}

/// Checks that `caller` may call the RPC `path`, and logs a denial. For requests that are not HTTP
/// requests of their own, and so bypass the server layer.
pub(crate) fn authorize_caller(caller: &Caller, path: &str) -> Result<(), RpcError> {
    check_access(caller, path, RpcMethod::find(path))
        .inspect_err(|error| audit::denial(caller, &method_name(path), error))
}

fn check_access(caller: &Caller, path: &str, method: Option<&RpcMethod>) -> Result<(), RpcError> {
    let Some(method) = method else {
        let message = format!("the server does not implement {}", method_name(path));
        return Err(RpcError::new(ErrorCode::Incompatible, message));
    };
    let credential = caller.credential();
    if method.allows(credential) {
        return Ok(());
    }
    let needed = match method.access {
        Access::Roles(roles) if !roles.contains(&credential.role) => {
            let roles: Vec<String> = roles.iter().map(Role::to_string).collect();
            format!("with the role {}", roles.join(" or "))
        }
        _ => "for the whole tree and without an identity mapping".to_owned(),
    };
    let name = method_name(path);
    let message = format!("{credential} may not call {name}; use --credentials {needed}");
    Err(RpcError::new(ErrorCode::PermissionDenied, message))
}

fn method_name(path: &str) -> String {
    let name = path.strip_prefix("/dfs.v1.").unwrap_or(path);
    name.chars().take(METHOD_CHARS_MAX).collect()
}

/// The memory budget of a client credential on this server; in the extensions of its requests.
#[derive(Clone, Debug)]
pub struct RequestMemory(Arc<AtomicUsize>);

impl RequestMemory {
    /// Takes `bytes` from the budget.
    ///
    /// # Errors
    /// `Overloaded` if the budget is used up.
    pub fn charge(&self, bytes: usize) -> Result<RequestCharge, RpcError> {
        let mut charge = RequestCharge {
            total: self.0.clone(),
            bytes: 0,
        };
        charge.add(bytes)?;
        Ok(charge)
    }
}

/// Bytes that count against a [`RequestMemory`] until this is dropped. An `Arc` of it in the
/// extensions of a response lives until the response has been written to the connection.
#[derive(Debug)]
pub struct RequestCharge {
    total: Arc<AtomicUsize>,
    bytes: usize,
}

impl RequestCharge {
    fn add(&mut self, bytes: usize) -> Result<(), RpcError> {
        self.bytes += bytes;
        if self.total.fetch_add(bytes, Ordering::Relaxed) > REQUEST_BYTES_PER_CLIENT {
            let message = "the credential has too many requests in progress";
            return Err(RpcError::new(ErrorCode::Overloaded, message));
        }
        Ok(())
    }
}

impl Drop for RequestCharge {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// A request body that is charged for the bytes that the server buffers.
struct MeteredBody {
    inner: Body,
    charge: RequestCharge,
    buffering: Buffering,
}

/// How much of a request body a server keeps.
enum Buffering {
    /// The body is one message.
    Whole,
    /// The body is an endless stream of small messages, which are consumed frame by frame.
    Frame { largest_bytes: usize },
}

impl http_body::Body for MeteredBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = std::task::ready!(Pin::new(&mut self.inner).poll_frame(cx));
        if let Some(Ok(frame)) = &frame
            && let Some(data) = frame.data_ref()
        {
            let bytes = match &mut self.buffering {
                Buffering::Whole => data.len(),
                Buffering::Frame { largest_bytes } => {
                    let growth = data.len().saturating_sub(*largest_bytes);
                    *largest_bytes += growth;
                    growth
                }
            };
            if bytes > 0 {
                self.charge.add(bytes)?;
            }
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }
}

/// A response body that holds a `RequestCharge`. Each of its frames holds the charge too, because
/// HTTP/2 buffers a frame for as long as the client does not read it.
struct ChargedBody {
    inner: Body,
    charge: Arc<RequestCharge>,
}

struct ChargedData {
    data: Bytes,
    _charge: Arc<RequestCharge>,
}

impl AsRef<[u8]> for ChargedData {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

impl http_body::Body for ChargedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        Pin::new(&mut self.inner).poll_frame(cx).map_ok(|frame| {
            frame.map_data(|data| {
                let _charge = Arc::clone(&self.charge);
                Bytes::from_owner(ChargedData { data, _charge })
            })
        })
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }
}

#[cfg(test)]
mod tests {
    use http_body::Body as _;

    use super::*;

    #[tokio::test]
    async fn stream_of_calls_is_charged_for_its_largest_frame() {
        let memory = RequestMemory(Arc::default());
        let mut body = MeteredBody {
            inner: Body::empty(),
            charge: memory.charge(0).unwrap(),
            buffering: Buffering::Frame { largest_bytes: 0 },
        };
        for (bytes, charged) in [(10, 10), (30, 30), (20, 30)] {
            body.inner = crate::stream::raw_body(vec![0; bytes].into());
            let frame = std::future::poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await;
            assert!(frame.unwrap().is_ok());
            assert_eq!(memory.0.load(Ordering::Relaxed), charged);
        }
    }

    #[tokio::test]
    async fn response_is_charged_until_its_data_is_dropped() {
        let memory = RequestMemory(Arc::default());
        let charge = memory.charge(REQUEST_BYTES_PER_CLIENT + 1).unwrap();
        let mut response = Response::new("unread".to_owned());
        response.extensions_mut().insert(Arc::new(charge));

        let mut body = hold_charge(response).into_body();
        let frame = std::future::poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await;
        drop(body);
        assert_eq!(memory.charge(1).unwrap_err().code, ErrorCode::Overloaded);
        drop(frame);
        assert!(memory.charge(1).is_ok());
    }
}
