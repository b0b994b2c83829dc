//! The server side of the multiplexed stream, which carries many small unary calls.
//!
//! The body of the response drives everything: it reads requests, spawns their handlers, and
//! collects the results. HTTP/2 polls it only while the client reads, so a client that does not
//! read gets no further calls handled. Dropping the body aborts the handlers, as an HTTP/2 stream
//! reset does for a unary call.

use std::{
    collections::BTreeMap,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::{BufMut as _, Bytes};
use dfs_proto::{
    codec::BoundedCodec,
    rpc_table::{RpcMethod, RpcProperty},
    status::RpcError,
    v1,
};
use dfs_types::ErrorCode;
use futures::{
    StreamExt as _,
    future::BoxFuture,
    stream::{BoxStream, Fuse},
};
use http::{Extensions, HeaderMap, HeaderValue};
use http_body::Frame;
use prost::Message as _;
use tokio::task::{AbortHandle, JoinSet};
use tokio_util::sync::CancellationToken;
use tonic::{Response, Status, Streaming, body::Body, codec::Codec as _};
use tracing::Instrument as _;

use super::{CALLS_MAX, MESSAGE_BYTES_MAX};
use crate::{
    RequestId, request_id,
    security::Caller,
    server::{Call, Reply},
    stream,
    transport::{self, REQUEST_OVERHEAD_BYTES, RequestCharge, RequestMemory},
};

/// Maximum size of a request with its envelope.
const REQUEST_BYTES_MAX: usize = MESSAGE_BYTES_MAX + 256;
/// No further response is added to a frame of this size.
const FRAME_BYTES: usize = 8 << 10;

/// A call that has arrived on the stream, and that the caller's credential is allowed to make.
pub struct MultiplexedCall {
    /// The request.
    pub call: Call,
    /// The id of the client's cache lease holder, which a unary call sends in the header
    /// `dfs-holder`.
    pub holder: Option<u64>,
    /// The extensions of the stream's request, with the [`Caller`].
    pub extensions: Arc<Extensions>,
}

type Handler =
    Box<dyn Fn(MultiplexedCall) -> BoxFuture<'static, Result<Response<Reply>, Status>> + Send>;

/// Serves the stream that `request` opens, and runs `handle` for each call in a task of its own.
/// Once `shutdown` is cancelled, the stream ends with the last call in progress.
pub fn serve(
    request: http::Request<Body>,
    shutdown: CancellationToken,
    handle: Handler,
) -> http::Response<Body> {
    let (head, body) = request.into_parts();
    let decoder = BoundedCodec::<v1::MultiplexedResponse, _>::default().decoder();
    let requests = Streaming::new_request(decoder, body, None, Some(REQUEST_BYTES_MAX));
    stream::response(Body::new(MultiplexedBody {
        requests: requests
            .take_until(shutdown.cancelled_owned())
            .boxed()
            .fuse(),
        extensions: Arc::new(head.extensions),
        handle,
        tasks: JoinSet::new(),
        running: BTreeMap::new(),
        has_ended: false,
    }))
}

/// The result of a call, with the memory that counts against the budget of the caller's credential.
struct Completion {
    response: v1::MultiplexedResponse,
    charges: Vec<Arc<RequestCharge>>,
}

impl Completion {
    fn new(id: u64, result: Result<Response<Reply>, Status>) -> Self {
        let mut response = v1::MultiplexedResponse {
            id,
            ..Default::default()
        };
        let mut charges = Vec::new();
        match result.map(Response::into_parts) {
            Ok((_, Reply::Unary(Some(message)), mut extensions)) => {
                response.message = message;
                charges.extend(extensions.remove::<Arc<RequestCharge>>());
            }
            Ok(_) => return Self::new(id, Err(Status::internal("the RPC is not unary"))),
            Err(status) => {
                response.code = status.code().into();
                response.error = status.message().to_owned();
                response.message = Bytes::copy_from_slice(status.details());
            }
        }
        Self { response, charges }
    }
}

/// Responses that are sent together. Their memory counts against the caller's budget until HTTP/2
/// has written them.
#[derive(Default)]
struct ResponseFrame {
    data: Vec<u8>,
    charges: Vec<Arc<RequestCharge>>,
}

impl ResponseFrame {
    fn push(&mut self, Completion { response, charges }: Completion) {
        let length = response.encoded_len();
        self.data.reserve(5 + length);
        // The prefix of a gRPC message: it is not compressed, and has this length.
        self.data.put_u8(0);
        self.data.put_u32(length as u32);
        response
            .encode(&mut self.data)
            .expect("a vector grows as needed");
        self.charges.extend(charges);
    }

    fn is_full(&self) -> bool {
        self.data.len() >= FRAME_BYTES
    }
}

impl AsRef<[u8]> for ResponseFrame {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

struct MultiplexedBody {
    requests: Fuse<BoxStream<'static, Result<v1::MultiplexedRequest, Status>>>,
    extensions: Arc<Extensions>,
    handle: Handler,
    tasks: JoinSet<Completion>,
    /// The tasks by the id of their call.
    running: BTreeMap<u64, AbortHandle>,
    has_ended: bool,
}

impl MultiplexedBody {
    /// Spawns the handler of `request`.
    fn start(&mut self, request: v1::MultiplexedRequest) -> Result<(), RpcError> {
        let method = str::from_utf8(&request.path)
            .ok()
            .and_then(RpcMethod::find)
            .filter(|method| method.has(RpcProperty::Multiplexed))
            .ok_or_else(|| {
                let message = "cannot multiplex the call: its method must be called by itself";
                RpcError::new(ErrorCode::InvalidArgument, message)
            })?;
        transport::authorize_caller(&Caller::of(&self.extensions)?, method.path)?;
        let memory = self.extensions.get::<RequestMemory>();
        let charge = memory.map(|memory| memory.charge(REQUEST_OVERHEAD_BYTES));
        let charge = charge.transpose()?.map(Arc::new);

        let id = request.id;
        let response = (self.handle)(MultiplexedCall {
            // A copy, because a call that waits would otherwise keep the whole receive buffer.
            call: Call::new(method, Bytes::copy_from_slice(&request.message)),
            holder: request.holder,
            extensions: Arc::clone(&self.extensions),
        });
        let request_id = RequestId::from_wire(request.request_id).unwrap_or_else(RequestId::random);
        let task = request_id.scope(async move {
            let mut completion = Completion::new(id, response.await);
            completion.charges.extend(charge);
            completion
        });
        let span = request_id::rpc_span(method.path, request_id);
        let task = self.tasks.spawn(task.instrument(span));
        self.running.insert(id, task);
        Ok(())
    }

    /// Returns the responses that are ready, and starts the calls that have arrived.
    fn poll_responses(&mut self, cx: &mut Context<'_>) -> Result<ResponseFrame, Status> {
        let mut frame = ResponseFrame::default();
        while !frame.is_full() {
            match self.tasks.poll_join_next(cx) {
                Poll::Ready(Some(Ok(completion))) => {
                    self.running.remove(&completion.response.id);
                    frame.push(completion);
                    continue;
                }
                Poll::Ready(Some(Err(error))) if error.is_cancelled() => continue,
                Poll::Ready(Some(Err(_))) => return Err(Status::internal("a handler has failed")),
                Poll::Ready(None) | Poll::Pending => {}
            }
            if self.tasks.len() >= CALLS_MAX {
                break;
            }
            let Poll::Ready(Some(request)) = self.requests.poll_next_unpin(cx) else {
                break;
            };
            let request = request?;
            let id = request.id;
            if request.path.is_empty() {
                self.running.remove(&id).inspect(AbortHandle::abort);
            } else if let Err(error) = self.start(request) {
                frame.push(Completion::new(id, Err(error.into())));
            }
        }
        Ok(frame)
    }
}

impl http_body::Body for MultiplexedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if self.has_ended {
            return Poll::Ready(None);
        }
        let frame = self.poll_responses(cx)?;
        if !frame.data.is_empty() {
            return Poll::Ready(Some(Ok(Frame::data(Bytes::from_owner(frame)))));
        }
        if !self.requests.is_done() || !self.tasks.is_empty() {
            return Poll::Pending;
        }
        self.has_ended = true;
        let mut trailers = HeaderMap::new();
        trailers.insert("grpc-status", HeaderValue::from_static("0"));
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }
}
