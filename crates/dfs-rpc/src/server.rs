//! The server side of gRPC, for services that route requests to their handlers themselves.
//!
//! A server that tonic generates instantiates the framing, the codec and several futures once for
//! each method, which takes minutes to compile for a hundred methods. Here, requests leave tonic
//! and responses enter it as bytes, so the only code per method is [`Call::unary`]: decode, handle,
//! encode.

use std::{
    convert::Infallible,
    future::ready,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::Bytes;
use dfs_proto::{
    codec::{self, BoundedCodec},
    rpc_table::{RpcMethod, RpcProperty},
    status::RpcError,
};
use futures::{
    FutureExt as _, Stream, StreamExt as _,
    future::{BoxFuture, Map},
    stream::BoxStream,
};
use prost::Message;
use tonic::{Request, Response, Status, Streaming, body::Body, server::Grpc};
use tower::{Service, service_fn};

use crate::unary::PassThroughCodec;

/// The response of an RPC that streams messages of type `M`. An error ends it.
pub type ResponseStream<M> = BoxStream<'static, Result<M, Status>>;
/// The future of an RPC, from its HTTP request to the head of its HTTP response.
pub type ResponseFuture = BoxFuture<'static, http::Response<Body>>;
/// The future of a handler whose request has been decoded.
pub type ReplyFuture<'a> = BoxFuture<'a, Result<Reply, RpcError>>;

/// The RPCs that a server implements.
pub trait RpcService: Send + Sync + 'static {
    /// Serves a request that the transport has already authorized, usually with [`serve`]. Returns
    /// `None` if the server does not implement `method`.
    fn route(
        self: Arc<Self>,
        method: &'static RpcMethod,
        request: http::Request<Body>,
    ) -> Option<ResponseFuture>;
}

/// Adapts an [`RpcService`] for [`transport::server`](crate::transport::server).
#[derive(Clone)]
pub struct Router(pub Arc<dyn RpcService>);

impl Service<http::Request<Body>> for Router {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = Map<ResponseFuture, fn(Self::Response) -> Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        RpcMethod::find(request.uri().path())
            .filter(|method| !method.has(RpcProperty::Framed))
            .and_then(|method| self.0.clone().route(method, request))
            .unwrap_or_else(|| ready(Status::unimplemented("").into_http()).boxed())
            .map(Ok)
    }
}

/// Receives the one message of `request`, passes it to `handle`, and sends the reply.
pub fn serve<S: RpcService, F>(
    service: Arc<S>,
    method: &'static RpcMethod,
    request: http::Request<Body>,
    handle: impl Fn(Arc<S>, Request<Call>) -> F + Send + 'static,
) -> ResponseFuture
where
    F: Future<Output = Result<Response<Reply>, Status>> + Send + 'static,
{
    let handle = service_fn(move |request: Request<Bytes>| {
        let request = request.map(|message| Call::new(method, message));
        handle(service.clone(), request)
    });
    let mut grpc = Grpc::new(PassThroughCodec).max_decoding_message_size(method.request_bytes_max);
    // On the wire, a unary response is a stream of one message.
    Box::pin(async move { grpc.server_streaming(handle, request).await })
}

/// Like [`serve`], for an RPC whose request is a stream. If the RPC has a single response, the
/// stream that `handle` returns must have one message. There are few such RPCs, so no types are
/// erased.
pub fn serve_request_stream<S: RpcService, Q, R, T, F>(
    service: Arc<S>,
    method: &RpcMethod,
    request: http::Request<Body>,
    handle: impl Fn(Arc<S>, Streaming<Q>) -> F + Send + 'static,
) -> ResponseFuture
where
    Q: Message + Default + 'static,
    R: Message + 'static,
    T: Stream<Item = Result<R, Status>> + Send + 'static,
    F: Future<Output = Result<T, Status>> + Send + 'static,
{
    let handle = service_fn(move |request: Request<Streaming<Q>>| {
        handle(service.clone(), request.into_inner()).map(|result| result.map(Response::new))
    });
    let mut grpc = Grpc::new(BoundedCodec::<R, Q>::default())
        .max_decoding_message_size(method.request_bytes_max);
    Box::pin(async move { grpc.streaming(handle, request).await })
}

/// A request that has been received but not decoded.
#[derive(Debug)]
pub struct Call {
    method: &'static RpcMethod,
    message: Bytes,
}

impl Call {
    pub(crate) fn new(method: &'static RpcMethod, message: Bytes) -> Self {
        Self { method, message }
    }

    /// Returns the description of the RPC: its path, who may call it, and its properties.
    #[must_use]
    pub fn method(&self) -> &'static RpcMethod {
        self.method
    }

    /// Returns the size of the encoded request in bytes.
    #[must_use]
    pub fn request_bytes(&self) -> usize {
        self.message.len()
    }

    /// Decodes the request, and returns the future that runs `handler` on it.
    ///
    /// # Errors
    /// See [`codec::decode_request`].
    // If the instances of this generic function were inlined into the `match` of a service, they
    // would form one huge function.
    #[inline(never)]
    pub fn unary<'a, Q: Message + Default + 'static, R: Message + 'static, F>(
        self,
        handler: impl FnOnce(Q) -> F,
    ) -> Result<ReplyFuture<'a>, Status>
    where
        F: Future<Output = Result<R, RpcError>> + Send + 'a,
    {
        let request = codec::decode_request(self.method, self.message)?;
        let encode = |response: Result<R, RpcError>| {
            Ok(Reply::Unary(Some(response?.encode_to_vec().into())))
        };
        // The future of a handler has up to several kilobytes. If the box exists first, the
        // compiler builds the future there, instead of copying it from the stack.
        let reply = Box::write(Box::new_uninit(), handler(request).map(encode));
        Ok(Box::into_pin(reply))
    }

    /// Like [`Self::unary`], for a handler that returns a stream.
    ///
    /// # Errors
    /// See [`codec::decode_request`].
    pub fn streaming<'a, Q: Message + Default + 'static, R: Message + 'static, F>(
        self,
        handler: impl FnOnce(Q) -> F,
    ) -> Result<ReplyFuture<'a>, Status>
    where
        F: Future<Output = Result<ResponseStream<R>, RpcError>> + Send + 'a,
    {
        let response = handler(codec::decode_request(self.method, self.message)?);
        Ok(Box::pin(response.map(|messages| {
            let messages = messages?.map(|message| Ok(message?.encode_to_vec().into()));
            Ok(Reply::Streaming(messages.boxed()))
        })))
    }
}

/// The encoded result of a handler.
pub enum Reply {
    /// One message, until it is sent.
    Unary(Option<Bytes>),
    /// A stream of messages.
    Streaming(ResponseStream<Bytes>),
}

impl Stream for Reply {
    type Item = Result<Bytes, Status>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        match self.get_mut() {
            Self::Unary(message) => Poll::Ready(message.take().map(Ok)),
            Self::Streaming(messages) => messages.poll_next_unpin(cx),
        }
    }
}
