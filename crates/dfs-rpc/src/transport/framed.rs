//! Framed connections, which carry small reads and writes: one request and then its response,
//! without HTTP/2.
//!
//! The task that owns a connection reads and writes the socket itself, so a round trip costs one
//! write and one read on each side and involves no other task. Concurrent requests use separate
//! connections. The port, the handshake, the connection limits and revocation are those of gRPC.
//!
//! ```text
//! frame := message length (u32) | data length (u32) | request id (u64) | protobuf message | data
//! ```
//!
//! Integers are big-endian. The messages are `FramedRequest` and `FramedResponse`.

use std::{
    io::{self, IoSlice},
    mem,
    time::Duration,
};

use bytes::{Buf as _, BufMut, Bytes, BytesMut};
use dfs_proto::status::RpcError;
use dfs_types::ErrorCode;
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
const USUAL_MESSAGE_BYTES: usize = 1024;
/// Buffer space for discarding data.
const SKIP_BYTES: usize = 16 << 10;

/// A received frame.
#[derive(Debug)]
pub struct Frame<M> {
    /// The decoded message.
    pub message: M,
    /// The bytes that follow the message.
    pub data: Bytes,
}

/// A frame whose data has not been received yet.
#[derive(Debug)]
pub struct FrameHead<M> {
    /// The id of the request, if the sender had one.
    pub request_id: Option<RequestId>,
    /// The decoded message.
    pub message: M,
}

/// One end of a framed connection. After an error, or if a call is cancelled, the connection is in
/// the middle of a frame and must be dropped.
pub struct FramedConnection {
    connection: Connection,
    /// Bytes that were read from the connection but not consumed.
    buffer: BytesMut,
    /// Bytes of data of the current frame that were not consumed.
    pending_data_bytes: usize,
}

impl std::fmt::Debug for FramedConnection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("FramedConnection")
    }
}

impl FramedConnection {
    pub(super) fn new(connection: Connection) -> Self {
        Self {
            connection,
            buffer: BytesMut::new(),
            pending_data_bytes: 0,
        }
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
        let connected = connector.connect(Protocol::Framed).await;
        let connection = connected.map_err(|error| match error.downcast::<RpcError>() {
            Ok(rejection) => *rejection,
            Err(error) => {
                let cause = error.source().unwrap_or(&*error);
                RpcError::new(ErrorCode::Unavailable, format!("cannot connect: {cause}"))
            }
        })?;
        Ok(Self::new(connection))
    }

    /// Returns the client of an accepted connection, if its credential allows it to call the RPC
    /// `path`.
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

        let _transfer = self.connection.traffic().begin(data_bytes as u64);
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
        self.buffer.reserve(capacity);
        let message = self.receive_head(data_bytes_max).await?.message;
        let data_bytes = mem::take(&mut self.pending_data_bytes);
        // The data counts as in flight only now that the head has arrived. Bytes in flight extend
        // the stall timeouts of other requests, which must not happen for bytes that a hung peer
        // never sends.
        let _transfer = self.connection.traffic().begin(data_bytes as u64);
        self.fill(data_bytes).await?;
        let data = self.buffer.split_to(data_bytes).freeze();
        // An idle connection must not keep the allocation alive.
        self.buffer = BytesMut::from(&self.buffer[..]);
        Ok(Frame { message, data })
    }

    /// Receives a frame up to its data, so that the caller can check the request and acquire memory
    /// first. Call [`Self::receive_data`] or [`Self::skip_data`] before receiving the next frame.
    ///
    /// # Errors
    /// See [`Self::receive`].
    pub async fn receive_head<M: Message + Default>(
        &mut self,
        data_bytes_max: usize,
    ) -> io::Result<FrameHead<M>> {
        self.buffer.reserve(USUAL_MESSAGE_BYTES);
        self.fill(HEADER_BYTES).await?;
        let message_bytes = self.buffer.get_u32() as usize;
        let data_bytes = self.buffer.get_u32() as usize;
        let request_id = RequestId::from_wire(self.buffer.get_u64());
        check_lengths(message_bytes, data_bytes, data_bytes_max)?;
        self.fill(message_bytes).await?;
        let message = M::decode(self.buffer.split_to(message_bytes).freeze())
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
        self.pending_data_bytes = data_bytes;
        Ok(FrameHead {
            request_id,
            message,
        })
    }

    /// Returns the bytes of data of the current frame that have not been received or skipped.
    #[must_use]
    pub fn pending_data_bytes(&self) -> usize {
        self.pending_data_bytes
    }

    /// Receives the data of the current frame, into an allocation of exactly its size.
    ///
    /// # Errors
    /// The connection failed or was closed, or the peer sent nothing for `stall`.
    pub async fn receive_data(&mut self, stall: Duration) -> io::Result<Bytes> {
        let mut data = BytesMut::with_capacity(self.pending_data_bytes);
        data.extend_from_slice(&self.take_buffered_data());
        while self.pending_data_bytes > 0 {
            let mut rest = (&mut data).limit(self.pending_data_bytes);
            let read = read_some(&mut self.connection, &mut rest);
            self.pending_data_bytes -= timeout(stall, read).await??;
        }
        Ok(data.freeze())
    }

    /// Discards the pending data of the current frame. The caller must apply a timeout.
    ///
    /// # Errors
    /// The connection failed or was closed.
    pub async fn skip_data(&mut self) -> io::Result<()> {
        while self.pending_data_bytes > 0 {
            self.fill(self.pending_data_bytes.min(SKIP_BYTES)).await?;
            drop(self.take_buffered_data());
        }
        Ok(())
    }

    fn take_buffered_data(&mut self) -> BytesMut {
        let bytes = self.pending_data_bytes.min(self.buffer.len());
        self.pending_data_bytes -= bytes;
        self.buffer.split_to(bytes)
    }

    /// Reads until the buffer has at least `bytes` bytes.
    async fn fill(&mut self, bytes: usize) -> io::Result<()> {
        self.buffer.reserve(bytes.saturating_sub(self.buffer.len()));
        while self.buffer.len() < bytes {
            read_some(&mut self.connection, &mut self.buffer).await?;
        }
        Ok(())
    }
}

/// Reads at least one byte, and returns the number of bytes read.
async fn read_some(connection: &mut Connection, buffer: &mut impl BufMut) -> io::Result<usize> {
    match connection.read_buf(buffer).await? {
        0 => {
            let message = "the peer closed the connection";
            Err(io::Error::new(io::ErrorKind::UnexpectedEof, message))
        }
        bytes => Ok(bytes),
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
