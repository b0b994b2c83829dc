//! RPCs with a single request, without a generated client.
//!
//! A generated client instantiates tonic's request machinery, and any retry loop around it, once
//! for each method. Calls through [`send`] share one instance, which is much faster to compile.

use bytes::{Buf as _, BufMut as _, Bytes};
use dfs_proto::{
    StreamingRequest,
    codec::BoundedCodec,
    rpc_table::{RpcMethod, RpcProperty},
};
use futures::future::BoxFuture;
use http::uri::PathAndQuery;
use tonic::{
    Request, Response, Status, Streaming,
    client::Grpc,
    codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
};

use crate::{multiplex::OFFER_HEADER, transport::Channel};

/// Maximum size of a response from a metadata node, in bytes. Fits the layout of a file with a
/// million chunks, and the status of many thousands of storage nodes.
pub(crate) const RESPONSE_BYTES_MAX: usize = 256 << 20;

/// Sends an encoded request to the method `path`, and returns the encoded response. The call is
/// [multiplexed](crate::multiplex) if possible.
/// See [`UnaryRequest`](dfs_proto::UnaryRequest) and [`dfs_proto::codec::decode`].
pub fn send(
    channel: Channel,
    path: &'static str,
    request: Request<Bytes>,
) -> BoxFuture<'static, Result<Response<Bytes>, Status>> {
    Box::pin(async move {
        let method = RpcMethod::find(path);
        if method.is_some_and(|method| method.has(RpcProperty::Multiplexed))
            && let Some(call) = channel.multiplexer().send(path, &request)
        {
            return call.response().await.map(Response::new);
        }
        let mut grpc = ready_client(channel.clone()).await?;
        let path = PathAndQuery::from_static(path);
        // Boxed, because it would make the future of every multiplexed call much larger.
        let response = Box::pin(grpc.unary(request, path, PassThroughCodec)).await?;
        if response.metadata().contains_key(OFFER_HEADER) {
            channel.open_multiplexer();
        }
        Ok(response)
    })
}

/// Sends `request` to a metadata node, and returns the stream of its responses.
pub fn open_stream<Q: StreamingRequest + 'static>(
    channel: Channel,
    request: Q,
) -> BoxFuture<'static, Result<Response<Streaming<Q::Response>>, Status>> {
    Box::pin(async move {
        let path = PathAndQuery::from_static(Q::PATH);
        let codec = BoundedCodec::<Q, Q::Response>::default();
        let mut grpc = ready_client(channel).await?;
        grpc.server_streaming(Request::new(request), path, codec)
            .await
    })
}

async fn ready_client(channel: Channel) -> Result<Grpc<Channel>, Status> {
    let mut grpc = Grpc::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
    let ready = grpc.ready().await;
    ready.map_err(|error| Status::unknown(format!("the channel is not ready: {error}")))?;
    Ok(grpc)
}

/// Leaves messages encoded.
pub(crate) struct PassThroughCodec;

impl Codec for PassThroughCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for PassThroughCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_slice(&message);
        Ok(())
    }
}

impl Decoder for PassThroughCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}
