//! Framed connections, which carry `ReadBlocks`: one request and then its response, without HTTP/2.
//!
//! The task that owns a connection reads and writes the socket itself, so a round trip costs one
//! write and one read on each side and involves no other task. Concurrent requests use separate
//! connections. The port, the handshake, the connection limits and revocation are those of gRPC.
//!
//! ```text
//! frame := message length (u32) | data length (u32) | request id (u64) | protobuf message | data
//! ```
//!
//! Integers are big-endian. Requests have no data.

use std::{
    io::{self, IoSlice},
    time::Duration,
};

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use dfs_common::ErrorCode;
use dfs_proto::status::RpcError;
use prost::Message;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    time::timeout,
};
use tonic::transport::server::Connected as _;

use super::{Connection, Connector, authorization};
use crate::{
    RequestId,
    security::{Caller, Dialer, tls::Protocol},
    stall_timeout::TrafficCounter,
};

/// Maximum size of the data of one frame, in bytes.
pub const FRAMED_DATA_BYTES_MAX: usize = 1 << 20;
/// Maximum size of the message of one frame, in bytes.
const MESSAGE_BYTES_MAX: usize = 64 << 10;
const HEADER_BYTES: usize = 16;
/// Buffer space for the header and the message of a frame whose size is not known yet.
const USUAL_MESSAGE_BYTES: usize = 512;

/// A received frame.
#[derive(Debug)]
pub struct Frame<M> {
    /// The id of the request, if the sender had one.
    pub request_id: Option<RequestId>,
    /// The decoded message.
    pub message: M,
    /// The bytes that follow the message.
    pub data: Bytes,
}

/// One end of a framed connection. After an error, or if a call is cancelled, the connection is in
/// the middle of a frame and must be dropped.
pub struct FramedConnection {
    connection: Connection,
}

impl std::fmt::Debug for FramedConnection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("FramedConnection")
    }
}

impl FramedConnection {
    pub(super) fn accepted(connection: Connection) -> Self {
        Self { connection }
    }

    /// Connects to the storage node at `address` (`host:port`). The bytes of the connection are
    /// counted in `traffic`.
    ///
    /// # Errors
    /// `Unauthenticated` if the server is not trusted, and otherwise `Unavailable`.
    pub async fn connect(
        address: &str,
        dialer: &Dialer,
        connect_timeout: Duration,
        traffic: &TrafficCounter,
    ) -> Result<Self, RpcError> {
        let connector = Connector {
            address: address.to_owned(),
            dialer: dialer.clone(),
            connect_timeout,
            traffic: traffic.clone(),
        };
        let connected = match format!("http://{address}").parse() {
            Ok(uri) => connector.connect(uri, Protocol::Framed).await,
            Err(error) => Err(error.into()),
        };
        let connection = connected.map_err(|error| match error.downcast::<RpcError>() {
            Ok(rejection) => *rejection,
            Err(error) => {
                let cause = error.source().unwrap_or(&*error);
                RpcError::new(ErrorCode::Unavailable, format!("cannot connect: {cause}"))
            }
        })?;
        Ok(Self { connection })
    }

    /// Returns the client of an accepted connection, if the role table lets it call the RPC `path`.
    ///
    /// # Errors
    /// The client has no valid certificate, or the wrong role. The denial is in the audit log.
    pub fn authorize(&self, path: &str) -> Result<Caller, RpcError> {
        authorization::authorize_connection(&self.connection.connect_info().peer, path)
    }

    /// Sends a frame with the current [`RequestId`].
    ///
    /// # Errors
    /// The connection failed, or the peer accepted nothing for `stall`.
    pub async fn send(
        &mut self,
        message: &impl Message,
        data: &[Bytes],
        stall: Duration,
    ) -> io::Result<()> {
        let message_bytes = message.encoded_len();
        let data_bytes: usize = data.iter().map(Bytes::len).sum();
        check_lengths(message_bytes, data_bytes, FRAMED_DATA_BYTES_MAX)?;
        let mut head = Vec::with_capacity(HEADER_BYTES + message_bytes);
        head.put_u32(message_bytes as u32);
        head.put_u32(data_bytes as u32);
        head.put_u64(RequestId::to_wire(RequestId::current()));
        message.encode(&mut head).map_err(io::Error::other)?;

        let mut slices = Vec::with_capacity(1 + data.len());
        slices.push(IoSlice::new(&head));
        slices.extend(data.iter().map(|piece| IoSlice::new(piece)));
        let mut unsent = &mut slices[..];
        while !unsent.is_empty() {
            match timeout(stall, self.connection.write_vectored(unsent)).await?? {
                0 => return Err(io::ErrorKind::WriteZero.into()),
                written => IoSlice::advance_slices(&mut unsent, written),
            }
        }
        timeout(stall, self.connection.flush()).await?
    }

    /// Receives a frame with at most `data_bytes_max` bytes of data. The buffer is allocated for
    /// that size, so that one system call can receive the whole frame.
    ///
    /// # Errors
    /// The connection failed or was closed, or the frame is too large or malformed.
    pub async fn receive<M: Message + Default>(
        &mut self,
        data_bytes_max: usize,
    ) -> io::Result<Frame<M>> {
        // The message has a checksum of 4 bytes for each 4 KiB of data.
        let capacity = USUAL_MESSAGE_BYTES + data_bytes_max / 1024 + data_bytes_max;
        let mut buffer = BytesMut::with_capacity(capacity);
        self.fill(&mut buffer, HEADER_BYTES).await?;
        let message_bytes = buffer.get_u32() as usize;
        let data_bytes = buffer.get_u32() as usize;
        let request_id = RequestId::from_wire(buffer.get_u64());
        check_lengths(message_bytes, data_bytes, data_bytes_max)?;
        // Only now: bytes that a hung peer never sends must not extend other timeouts.
        let _transfer = self.connection.traffic().begin(data_bytes as u64);
        self.fill(&mut buffer, message_bytes + data_bytes).await?;
        if buffer.len() > message_bytes + data_bytes {
            return Err(invalid("the peer sent a second frame out of turn"));
        }
        let mut data = buffer.freeze();
        let message = M::decode(data.split_to(message_bytes))
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
        Ok(Frame {
            request_id,
            message,
            data,
        })
    }

    /// Reads until `buffer` has at least `bytes` bytes.
    async fn fill(&mut self, buffer: &mut BytesMut, bytes: usize) -> io::Result<()> {
        buffer.reserve(bytes.saturating_sub(buffer.len()));
        while buffer.len() < bytes {
            if self.connection.read_buf(buffer).await? == 0 {
                let message = "the peer closed the connection";
                return Err(io::Error::new(io::ErrorKind::UnexpectedEof, message));
            }
        }
        Ok(())
    }
}

fn check_lengths(message_bytes: usize, data_bytes: usize, data_bytes_max: usize) -> io::Result<()> {
    if message_bytes > MESSAGE_BYTES_MAX || data_bytes > data_bytes_max {
        return Err(invalid("the frame is too large"));
    }
    Ok(())
}

fn invalid(message: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message)
}
