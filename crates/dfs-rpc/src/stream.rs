//! Zero-copy chunk transfer over gRPC streams.
//!
//! The messages are ordinary protobuf with a header in field 1 and the payload in field 2, so any
//! gRPC client is compatible. However, prost would copy the payload twice on each side (measured:
//! 0.68 instead of 0.22 CPU seconds per GB). A message is therefore written as two frames:
//! everything up to the length of field 2, and then the payload. It is parsed the same way:
//!
//! ```text
//! | 0 | length u32 | 0x0a len header | 0x12 len | bytes ...           one gRPC message
//!   gRPC prefix      field 1 (first)   field 2    passed on as received from the socket
//! ```

use std::{
    collections::VecDeque,
    future::poll_fn,
    pin::Pin,
    task::{Context, Poll},
};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use dfs_types::ErrorCode;
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body::{Body as _, Frame};
use prost::Message;
use tokio::sync::mpsc;
use tonic::{Code, Status, body::Body};

use crate::{
    stall_timeout::{ChunkTransferGuard, TrafficCounter},
    transport::Channel,
};
use dfs_proto::status::RpcError;

/// Payload bytes per message. Larger messages gain nothing; smaller ones cost more system calls.
pub const MESSAGE_BYTES: usize = 1 << 20;
/// Largest accepted header in bytes. The header of a 64 MiB chunk has 64 KiB of checksums; the rest
/// is headroom.
const HEADER_BYTES_MAX: usize = 128 << 10;
/// Largest accepted message in bytes, so that a hostile length cannot make a receiver wait forever.
const MESSAGE_BYTES_MAX: usize = 128 << 20;
/// Payloads up to this many bytes are copied into the frame with their prefix, because one frame is
/// cheaper than two.
const INLINE_BYTES: usize = 16 << 10;

/// Encodes a message as two frames, of which the second may be empty.
#[must_use]
pub fn encode<H: Message>(header: Option<&H>, data: &Bytes) -> [Bytes; 2] {
    let mut body = BytesMut::with_capacity(512);
    body.put_slice(&[0; 5]);
    if let Some(header) = header {
        body.put_u8(0x0a);
        prost::encoding::encode_varint(header.encoded_len() as u64, &mut body);
        header.encode(&mut body).expect("BytesMut grows as needed");
    }
    if !data.is_empty() {
        body.put_u8(0x12);
        prost::encoding::encode_varint(data.len() as u64, &mut body);
    }
    let length =
        u32::try_from(body.len() - 5 + data.len()).expect("messages are at most a chunk long");
    body[1..5].copy_from_slice(&length.to_be_bytes());
    if data.len() <= INLINE_BYTES {
        body.put_slice(data);
        return [body.freeze(), Bytes::new()];
    }
    [body.freeze(), data.clone()]
}

/// Encodes an ordinary message with its gRPC prefix.
#[must_use]
pub fn encode_message<M: Message>(message: &M) -> Bytes {
    let mut body = BytesMut::with_capacity(5 + message.encoded_len());
    body.put_u8(0);
    body.put_u32(u32::try_from(message.encoded_len()).expect("control messages are small"));
    message.encode(&mut body).expect("BytesMut grows as needed");
    body.freeze()
}

/// The sending half of a streamed body. Dropping it without [`BodySender::finish`] or
/// [`BodySender::fail`] aborts the stream, so the receiver never mistakes a truncated body for a
/// complete one.
#[derive(Debug)]
pub struct BodySender {
    frames: mpsc::Sender<Result<Frame<Bytes>, Status>>,
    finished: bool,
}

impl BodySender {
    /// Sends one message, waiting for capacity.
    ///
    /// # Errors
    /// Fails if the receiver was dropped.
    pub async fn send<H: Message>(
        &mut self,
        header: Option<&H>,
        data: Bytes,
    ) -> Result<(), StreamClosed> {
        for piece in encode(header, &data) {
            if !piece.is_empty() {
                self.send_raw(piece).await?;
            }
        }
        Ok(())
    }

    /// Sends one ordinary message.
    ///
    /// # Errors
    /// Fails if the receiver was dropped.
    pub async fn send_message<M: Message>(&mut self, message: &M) -> Result<(), StreamClosed> {
        self.send_raw(encode_message(message)).await
    }

    /// Completes when the receiver has been dropped.
    pub async fn closed(&self) {
        self.frames.closed().await;
    }

    async fn send_raw(&mut self, piece: Bytes) -> Result<(), StreamClosed> {
        self.frames
            .send(Ok(Frame::data(piece)))
            .await
            .map_err(|_| StreamClosed)
    }

    /// Ends a response with status OK.
    ///
    /// # Errors
    /// Fails if the receiver was dropped.
    pub async fn finish(mut self) -> Result<(), StreamClosed> {
        self.finished = true;
        let mut trailers = HeaderMap::new();
        trailers.insert("grpc-status", HeaderValue::from_static("0"));
        self.frames
            .send(Ok(Frame::trailers(trailers)))
            .await
            .map_err(|_| StreamClosed)
    }

    /// Ends a request body, which has no trailers.
    pub fn end(mut self) {
        self.finished = true;
    }

    /// Ends a response with an error.
    ///
    /// # Errors
    /// Fails if the receiver was dropped.
    pub async fn fail(mut self, error: RpcError) -> Result<(), StreamClosed> {
        self.finished = true;
        let mut trailers = HeaderMap::new();
        Status::from(error)
            .add_header(&mut trailers)
            .map_err(|_| StreamClosed)?;
        self.frames
            .send(Ok(Frame::trailers(trailers)))
            .await
            .map_err(|_| StreamClosed)
    }
}

impl Drop for BodySender {
    fn drop(&mut self) {
        if !self.finished {
            // Best effort: if the queue is full, the receiver sees the stream end without trailers,
            // which is an error too.
            let _ = self
                .frames
                .try_send(Err(Status::aborted("the sender aborted the stream")));
        }
    }
}

/// The receiver of a stream was dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the receiver closed the stream")]
pub struct StreamClosed;

struct StreamedBody {
    frames: mpsc::Receiver<Result<Frame<Bytes>, Status>>,
}

impl http_body::Body for StreamedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        self.frames.poll_recv(cx)
    }
}

/// Creates a streamed body and its sender, with a buffer of `frames` frames.
#[must_use]
pub fn body(frames: usize) -> (BodySender, Body) {
    let (tx, rx) = mpsc::channel(frames);
    (
        BodySender {
            frames: tx,
            finished: false,
        },
        Body::new(StreamedBody { frames: rx }),
    )
}

struct BufferedBody {
    frames: VecDeque<Frame<Bytes>>,
    /// Present until the last frame has been polled.
    transfer: Option<ChunkTransferGuard>,
}

impl http_body::Body for BufferedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = self.frames.pop_front();
        if self.frames.is_empty() {
            self.transfer = None;
        }
        Poll::Ready(frame.map(Ok))
    }

    fn is_end_stream(&self) -> bool {
        self.frames.is_empty()
    }
}

/// Builds a request body from `header` and `data`, split into messages. The bytes count as in
/// flight in `traffic` until the connection has polled the last message.
#[must_use]
pub fn buffered_body<H: Message>(header: &H, mut data: Bytes, traffic: &TrafficCounter) -> Body {
    let transfer = Some(traffic.begin(data.len() as u64));
    let mut frames = VecDeque::new();
    let mut header = Some(header);
    loop {
        let piece = data.split_to(data.len().min(MESSAGE_BYTES));
        frames.extend(
            encode(header.take(), &piece)
                .into_iter()
                .filter(|p| !p.is_empty())
                .map(Frame::data),
        );
        if data.is_empty() {
            return Body::new(BufferedBody { frames, transfer });
        }
    }
}

/// Builds a request body with one ordinary message.
#[must_use]
pub fn message_body<M: Message>(message: &M) -> Body {
    raw_body(encode_message(message))
}

/// Builds a request body from messages that already have their gRPC prefixes.
#[must_use]
pub fn raw_body(messages: Bytes) -> Body {
    Body::new(BufferedBody {
        frames: [Frame::data(messages)].into(),
        transfer: None,
    })
}

/// Builds a response with one ordinary message and status OK.
#[must_use]
pub fn unary_response<M: Message>(message: &M) -> Response<Body> {
    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", HeaderValue::from_static("0"));
    let frames = [
        Frame::data(encode_message(message)),
        Frame::trailers(trailers),
    ]
    .into();
    response(Body::new(BufferedBody {
        frames,
        transfer: None,
    }))
}

/// Builds a gRPC response with `body`.
#[must_use]
pub fn response(body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    response.headers_mut().insert(
        http::header::CONTENT_TYPE,
        HeaderValue::from_static("application/grpc"),
    );
    response
}

/// Builds an error-only response.
#[must_use]
pub fn error_response(error: RpcError) -> Response<Body> {
    Status::from(error).into_http()
}

/// Builds a gRPC request for `path` (`/package.Service/Method`).
#[must_use]
pub fn request(path: &'static str, body: Body) -> Request<Body> {
    let mut request = Request::new(body);
    *request.method_mut() = http::Method::POST;
    *request.version_mut() = http::Version::HTTP_2;
    *request.uri_mut() = http::Uri::from_static(path);
    request.headers_mut().insert(
        http::header::CONTENT_TYPE,
        HeaderValue::from_static("application/grpc"),
    );
    request
        .headers_mut()
        .insert(http::header::TE, HeaderValue::from_static("trailers"));
    request
}

/// Sends `request` over `channel`, and returns the response body once the headers have arrived.
///
/// # Errors
/// Returns the server's error or a transport error.
pub async fn call(channel: &mut Channel, request: Request<Body>) -> Result<Body, RpcError> {
    Ok(call_with_headers(channel, request).await?.1)
}

/// Like [`call`], and also returns the headers of the response.
///
/// # Errors
/// Returns the server's error or a transport error.
pub async fn call_with_headers(
    channel: &mut Channel,
    request: Request<Body>,
) -> Result<(HeaderMap, Body), RpcError> {
    use tower_service::Service as _;
    poll_fn(|cx| channel.poll_ready(cx))
        .await
        .map_err(|e| RpcError::from(Status::from_error(e.into())))?;
    let response = channel
        .call(request)
        .await
        .map_err(|e| RpcError::from(Status::from_error(e.into())))?;
    let (head, body) = response.into_parts();
    if let Some(status) = Status::from_header_map(&head.headers)
        && status.code() != Code::Ok
    {
        return Err(status.into());
    }
    if head.status != http::StatusCode::OK {
        return Err(RpcError::new(
            ErrorCode::Indeterminate,
            format!("HTTP status {}", head.status),
        ));
    }
    Ok((head.headers, body))
}

/// An item of a chunk stream.
#[derive(Debug, PartialEq, Eq)]
pub enum StreamItem<H> {
    /// The header of a message.
    Header(H),
    /// A non-empty piece of payload, as received from the socket.
    Data(Bytes),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ParseState {
    /// Between messages.
    Prefix,
    /// Inside a message and between fields, with this many bytes of the message left.
    Field(usize),
    /// Inside field 2, with this many bytes of it left, and this many bytes of the message after
    /// it.
    Data { left: usize, after: usize },
}

/// Parses a stream of messages with a header `H` in field 1 and bytes in field 2.
pub struct ChunkStreamReader<H> {
    body: Body,
    /// The unparsed rest of the current frame.
    current: Bytes,
    state: ParseState,
    ended: bool,
    _header: std::marker::PhantomData<fn() -> H>,
}

impl<H: Message + Default> ChunkStreamReader<H> {
    /// Creates a reader for a request or response body.
    #[must_use]
    pub fn new(body: Body) -> Self {
        Self {
            body,
            current: Bytes::new(),
            state: ParseState::Prefix,
            ended: false,
            _header: std::marker::PhantomData,
        }
    }

    /// Returns the next header or piece of payload, or `None` at the end of the stream.
    ///
    /// # Errors
    /// Returns the sender's error, or fails if the connection breaks or the stream is truncated or
    /// malformed.
    ///
    /// # Cancel safety
    /// Not cancel safe inside a header; drop the reader after a cancelled call.
    pub async fn next(&mut self) -> Result<Option<StreamItem<H>>, RpcError> {
        loop {
            match self.state {
                ParseState::Prefix => {
                    let Some(prefix) = self.take_or_end(5).await? else {
                        return Ok(None);
                    };
                    if prefix[0] != 0 {
                        return Err(malformed("compressed message"));
                    }
                    let length =
                        u32::from_be_bytes([prefix[1], prefix[2], prefix[3], prefix[4]]) as usize;
                    if length > MESSAGE_BYTES_MAX {
                        return Err(malformed("message longer than any chunk"));
                    }
                    self.state = ParseState::Field(length);
                }
                ParseState::Field(0) => self.state = ParseState::Prefix,
                ParseState::Field(left) => {
                    if let Some(item) = self.read_field(left).await? {
                        return Ok(Some(item));
                    }
                }
                ParseState::Data { left: 0, after } => self.state = ParseState::Field(after),
                ParseState::Data { left, after } => {
                    if self.current.is_empty() {
                        self.fill().await?;
                    }
                    let piece = self.current.split_to(left.min(self.current.len()));
                    self.state = ParseState::Data {
                        left: left - piece.len(),
                        after,
                    };
                    return Ok(Some(StreamItem::Data(piece)));
                }
            }
        }
    }

    /// Reads the header, which must be the first item of the stream.
    ///
    /// # Errors
    /// Fails like [`ChunkStreamReader::next`], or if the stream does not begin with a header.
    pub async fn header(&mut self) -> Result<H, RpcError> {
        match self.next().await? {
            Some(StreamItem::Header(header)) => Ok(header),
            Some(StreamItem::Data(_)) => Err(malformed("stream without a header")),
            None => Err(malformed("empty stream")),
        }
    }

    async fn read_field(&mut self, left: usize) -> Result<Option<StreamItem<H>>, RpcError> {
        let (key, used) = self.read_varint(left).await?;
        let left = left - used;
        match key {
            0x0a => {
                let (length, used) = self.read_varint(left).await?;
                let left = left - used;
                let length = usize::try_from(length).map_err(|_| malformed("header length"))?;
                if length > left || length > HEADER_BYTES_MAX {
                    return Err(malformed("header length"));
                }
                let bytes = self.take(length).await?;
                self.state = ParseState::Field(left - length);
                H::decode(bytes)
                    .map(|header| Some(StreamItem::Header(header)))
                    .map_err(|_| malformed("header"))
            }
            0x12 => {
                let (length, used) = self.read_varint(left).await?;
                let left = left - used;
                let length = usize::try_from(length).map_err(|_| malformed("data length"))?;
                if length > left {
                    return Err(malformed("data length"));
                }
                self.state = ParseState::Data {
                    left: length,
                    after: left - length,
                };
                Ok(None)
            }
            _ => Err(malformed("field")),
        }
    }

    async fn read_varint(&mut self, left: usize) -> Result<(u64, usize), RpcError> {
        let mut value = 0u64;
        for used in 0..10 {
            if used >= left {
                return Err(malformed("number"));
            }
            let byte = self.take(1).await?[0];
            value |= u64::from(byte & 0x7f) << (7 * used).min(63);
            if byte & 0x80 == 0 {
                return Ok((value, used + 1));
            }
        }
        Err(malformed("number"))
    }

    async fn take_or_end(&mut self, count: usize) -> Result<Option<Bytes>, RpcError> {
        while self.current.is_empty() {
            if !self.read_frame().await? {
                return Ok(None);
            }
        }
        self.take(count).await.map(Some)
    }

    async fn take(&mut self, count: usize) -> Result<Bytes, RpcError> {
        if self.current.len() >= count {
            return Ok(self.current.split_to(count));
        }
        let mut gathered = BytesMut::with_capacity(count);
        while gathered.len() < count {
            if self.current.is_empty() {
                self.fill().await?;
            }
            let copy_len = (count - gathered.len()).min(self.current.len());
            gathered.put_slice(&self.current[..copy_len]);
            self.current.advance(copy_len);
        }
        Ok(gathered.freeze())
    }

    async fn fill(&mut self) -> Result<(), RpcError> {
        while self.current.is_empty() {
            if !self.read_frame().await? {
                return Err(RpcError::new(
                    ErrorCode::Indeterminate,
                    "the stream ended inside a message",
                ));
            }
        }
        Ok(())
    }

    /// Polls one frame from the body. Returns `false` at the end of the body.
    async fn read_frame(&mut self) -> Result<bool, RpcError> {
        if self.ended {
            return Ok(false);
        }
        let frame = poll_fn(|cx| Pin::new(&mut self.body).poll_frame(cx)).await;
        match frame {
            None => {
                self.ended = true;
                Ok(false)
            }
            Some(Err(status)) => Err(status.into()),
            Some(Ok(frame)) => match frame.into_data() {
                Ok(data) => {
                    self.current = data;
                    Ok(true)
                }
                Err(frame) => {
                    self.ended = true;
                    match frame
                        .into_trailers()
                        .ok()
                        .as_ref()
                        .and_then(Status::from_header_map)
                    {
                        Some(status) if status.code() != Code::Ok => Err(status.into()),
                        Some(_) | None => Ok(false),
                    }
                }
            },
        }
    }
}

/// Reads an ordinary message, or returns `None` at the end of the stream.
///
/// # Errors
/// Fails like [`ChunkStreamReader::next`].
pub async fn read_message<M: Message + Default>(
    reader: &mut MessageReader,
) -> Result<Option<M>, RpcError> {
    let Some(prefix) = reader.0.take_or_end(5).await? else {
        return Ok(None);
    };
    let length = u32::from_be_bytes([prefix[1], prefix[2], prefix[3], prefix[4]]) as usize;
    if prefix[0] != 0 || length > HEADER_BYTES_MAX {
        return Err(malformed("message"));
    }
    let bytes = reader.0.take(length).await?;
    M::decode(bytes).map(Some).map_err(|_| malformed("message"))
}

/// Reads ordinary messages from a body.
pub struct MessageReader(ChunkStreamReader<()>);

impl MessageReader {
    /// Creates a reader for a response body.
    #[must_use]
    pub fn new(body: Body) -> Self {
        Self(ChunkStreamReader::new(body))
    }
}

fn malformed(what: &str) -> RpcError {
    RpcError::new(
        ErrorCode::InvalidArgument,
        format!("malformed chunk stream: {what}"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_proto::v1::GetChunkHeader;

    fn header() -> GetChunkHeader {
        GetChunkHeader {
            chunk_length: 7,
            block_crc32c: vec![1, 2, 3],
            ..Default::default()
        }
    }

    async fn collect(body: Body) -> Result<(Vec<GetChunkHeader>, Vec<u8>), RpcError> {
        let mut reader = ChunkStreamReader::new(body);
        let mut headers = vec![];
        let mut data = vec![];
        while let Some(item) = reader.next().await? {
            match item {
                StreamItem::Header(header) => headers.push(header),
                StreamItem::Data(bytes) => data.extend_from_slice(&bytes),
            }
        }
        Ok((headers, data))
    }

    fn in_pieces(frames: Vec<Bytes>, size: usize) -> Body {
        let all: Vec<u8> = frames.into_iter().flatten().collect();
        let frames = all
            .chunks(size)
            .map(|c| Frame::data(Bytes::copy_from_slice(c)))
            .collect();
        Body::new(BufferedBody {
            frames,
            transfer: None,
        })
    }

    #[tokio::test]
    async fn parsing_is_independent_of_frame_boundaries() {
        for len in [
            0,
            1,
            100,
            INLINE_BYTES,
            INLINE_BYTES + 1,
            3 * MESSAGE_BYTES + 5,
        ] {
            let data: Vec<u8> = (0..len).map(|i| (i % 253) as u8).collect();
            for size in [1, 7, 4096, usize::MAX] {
                if len > INLINE_BYTES * 2 && size < 4096 {
                    continue;
                }
                let mut frames = encode(Some(&header()), &Bytes::new()).to_vec();
                for piece in data.chunks(MESSAGE_BYTES) {
                    frames.extend(encode::<GetChunkHeader>(
                        None,
                        &Bytes::copy_from_slice(piece),
                    ));
                }
                let (headers, got) = collect(in_pieces(frames, size)).await.expect("parses");
                assert_eq!(headers, [header()]);
                assert!(got == data, "{len} bytes in pieces of {size}");
            }
        }
    }

    #[tokio::test]
    async fn encoding_is_valid_protobuf() {
        let [a, b] = encode(Some(&header()), &Bytes::from(vec![9; INLINE_BYTES + 1]));
        let bytes: Vec<u8> = a.iter().chain(b.iter()).copied().collect();
        let message = dfs_proto::v1::GetChunkResponse::decode(&bytes[5..]).expect("is protobuf");
        assert_eq!(message.header, Some(header()));
        assert_eq!(message.data.len(), INLINE_BYTES + 1);
    }

    #[tokio::test]
    async fn truncated_stream_is_an_error() {
        let [a, _] = encode(Some(&header()), &Bytes::from_static(b"hello"));
        let cut = a.slice(..a.len() - 1);
        let error = collect(in_pieces(vec![cut], usize::MAX))
            .await
            .expect_err("cut");
        assert_eq!(error.code, ErrorCode::Indeterminate);
    }

    #[tokio::test]
    async fn garbage_is_rejected_without_panic() {
        for bytes in [
            &[1u8, 0, 0, 0, 1, 0][..],
            &[0, 255, 255, 255, 255],
            &[0, 0, 0, 0, 2, 0x0a, 0xff],
            &[0, 0, 0, 0, 1, 0x99],
        ] {
            let error = collect(in_pieces(vec![Bytes::copy_from_slice(bytes)], usize::MAX))
                .await
                .expect_err("garbage");
            assert!(
                matches!(
                    error.code,
                    ErrorCode::InvalidArgument | ErrorCode::Indeterminate
                ),
                "{error}"
            );
        }
    }

    #[tokio::test]
    async fn error_trailer_and_dropped_sender_fail_the_stream() {
        let (sender, body) = super::body(4);
        sender
            .fail(RpcError::new(ErrorCode::Corrupt, "bad block"))
            .await
            .expect("open");
        assert_eq!(
            collect(body).await.expect_err("fails").code,
            ErrorCode::Corrupt
        );
        let (mut sender, body) = super::body(4);
        sender
            .send(Some(&header()), Bytes::from_static(b"x"))
            .await
            .expect("open");
        drop(sender);
        assert!(collect(body).await.is_err());
    }
}
