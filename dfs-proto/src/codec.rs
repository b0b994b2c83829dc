//! The protobuf codec of all services, which bounds the memory of a decoded message.
//!
//! An empty element of a repeated field takes two bytes on the wire and up to 300 in memory, so a
//! limit on the encoded size is not enough. Before a large message is decoded, its length-delimited
//! fields are therefore counted, each with a *weight* that reflects its cost in memory.

use std::{any::TypeId, marker::PhantomData};

use bytes::{Buf as _, Bytes};
use dfs_types::ErrorCode;
use prost::{
    Message,
    encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field},
};
use tonic::{
    Status,
    codec::{BufferSettings, Codec, DecodeBuf, Decoder},
};
use tonic_prost::{ProstDecoder, ProstEncoder};

use crate::{
    rpc_table::{RpcMethod, RpcProperty},
    status::RpcError,
    v1,
};

/// Smaller messages are not inspected, because they decode to at most 10 MB.
const INSPECTED_BYTES_MIN: usize = 64 << 10;
/// Maximum total weight of a message's fields. A commit request with the maximum of 4,096 files,
/// each with 64 chunks and 128 edits, reaches four fifths of this limit.
const WEIGHT_MAX: u64 = 1 << 20;

/// Describes how the length-delimited fields of a message are counted.
struct MessageShape {
    /// The weight of each field.
    weight: u64,
    /// The fields that are messages and have repeated fields of their own, by field number.
    nested: &'static [(u32, MessageShape)],
}

impl MessageShape {
    const FLAT: Self = Self::with(&[]);

    const fn with(nested: &'static [(u32, Self)]) -> Self {
        Self { weight: 1, nested }
    }

    fn of<M: 'static>() -> &'static Self {
        const FILE_COMMIT: MessageShape = MessageShape::with(&[(2, MessageShape::FLAT)]);
        const COMMIT: MessageShape = MessageShape {
            weight: 8,
            nested: &[(1, FILE_COMMIT)],
        };
        const STREAM_RECORD: MessageShape = MessageShape::with(&[(3, MessageShape::FLAT)]);
        const STREAM_PAGE: MessageShape = MessageShape {
            weight: 8,
            nested: &[(2, STREAM_RECORD)],
        };
        const RECEIVE: MessageShape = MessageShape::with(&[(4, STREAM_PAGE)]);
        const MUTATE: MessageShape = MessageShape::with(&[(4, COMMIT), (20, RECEIVE)]);
        const SESSION: MessageShape =
            MessageShape::with(&[(3, MessageShape::FLAT), (4, MessageShape::FLAT)]);
        const HEARTBEAT: MessageShape = MessageShape::with(&[(12, MessageShape::FLAT)]);

        let id = TypeId::of::<M>();
        if id == TypeId::of::<v1::MutateRequest>() {
            &MUTATE
        } else if id == TypeId::of::<v1::OpenSessionRequest>()
            || id == TypeId::of::<v1::RenewSessionRequest>()
        {
            &SESSION
        } else if id == TypeId::of::<v1::HeartbeatRequest>() {
            &HEARTBEAT
        } else {
            &Self::FLAT
        }
    }

    /// Adds the weight of `message` to `total`. Returns `None` if the message is malformed or the
    /// total exceeds [`WEIGHT_MAX`].
    fn weigh(&self, mut message: &[u8], total: &mut u64) -> Option<()> {
        while !message.is_empty() {
            let (number, wire_type) = decode_key(&mut message).ok()?;
            if wire_type != WireType::LengthDelimited {
                skip_field(wire_type, number, &mut message, DecodeContext::default()).ok()?;
                continue;
            }
            let length = usize::try_from(decode_varint(&mut message).ok()?).ok()?;
            let field = message.split_off(..length)?;
            *total += self.weight;
            if *total > WEIGHT_MAX {
                return None;
            }
            if let Some((_, shape)) = self.nested.iter().find(|(nested, _)| *nested == number) {
                shape.weigh(field, total)?;
            }
        }
        Some(())
    }
}

/// Encodes `T` and decodes `U` with prost, unless `U` would take too much memory.
#[derive(Debug)]
pub struct BoundedCodec<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for BoundedCodec<T, U> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<T, U> Codec for BoundedCodec<T, U>
where
    T: Message + Send + 'static,
    U: Message + Default + Send + 'static,
{
    type Encode = T;
    type Decode = U;
    type Encoder = ProstEncoder<T>;
    type Decoder = BoundedDecoder<U>;

    fn encoder(&mut self) -> ProstEncoder<T> {
        ProstEncoder::new(BufferSettings::default())
    }

    fn decoder(&mut self) -> BoundedDecoder<U> {
        BoundedDecoder(ProstDecoder::new(BufferSettings::default()))
    }
}

/// The decoder of [`BoundedCodec`].
#[derive(Debug)]
pub struct BoundedDecoder<U>(ProstDecoder<U>);

impl<U: Message + Default + 'static> Decoder for BoundedDecoder<U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        // The buffer is contiguous.
        check_weight::<U>(buffer.chunk())?;
        self.0.decode(buffer)
    }
}

/// Returns whether `message`, which was decoded from `length` bytes, is shorter when it is encoded
/// again. If the bytes came from a protobuf encoder, that means that decoding has dropped a field
/// which this release does not know, at any depth.
#[must_use]
pub fn had_unknown_fields(message: &impl Message, length: usize) -> bool {
    message.encoded_len() < length
}

/// Decodes the request of `method` on a server, with the memory bound of [`BoundedCodec`].
///
/// # Errors
/// The message is malformed or has too many elements, or it has an unknown field although the RPC
/// is [strict](RpcProperty::Strict).
pub fn decode_request<M: Message + Default + 'static>(
    method: &RpcMethod,
    encoded: Bytes,
) -> Result<M, Status> {
    check_weight::<M>(&encoded)?;
    let length = encoded.len();
    // gRPC prescribes the status `Internal` for a request that cannot be decoded. Unlike the
    // failure of a handler, it carries no dfs error code.
    let request = M::decode(encoded).map_err(|error| Status::internal(error.to_string()))?;
    if method.has(RpcProperty::Strict) && had_unknown_fields(&request, length) {
        let message = "cannot execute the request: it uses a feature of a later release; upgrade \
                       the metadata nodes";
        return Err(RpcError::new(ErrorCode::Incompatible, message).into());
    }
    Ok(request)
}

/// Decodes a whole message, with the memory bound of [`BoundedCodec`].
///
/// # Errors
/// The message is malformed or has too many elements.
pub fn decode<M: Message + Default + 'static>(message: Bytes) -> Result<M, RpcError> {
    check_weight::<M>(&message)?;
    M::decode(message).map_err(|error| RpcError::new(ErrorCode::Internal, error.to_string()))
}

fn check_weight<M: 'static>(message: &[u8]) -> Result<(), RpcError> {
    if message.len() < INSPECTED_BYTES_MIN {
        return Ok(());
    }
    MessageShape::of::<M>()
        .weigh(message, &mut 0)
        .ok_or_else(|| {
            let message = "cannot decode the message: it is malformed or has too many elements";
            RpcError::new(ErrorCode::InvalidArgument, message)
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn accepts<M: Message + 'static>(message: &M) -> bool {
        check_weight::<M>(&message.encode_to_vec()).is_ok()
    }

    fn commit(files: Vec<v1::FileCommit>) -> v1::MutateRequest {
        v1::MutateRequest {
            op: Some(v1::mutate_request::Op::Commit(v1::Commit { files })),
            ..Default::default()
        }
    }

    #[test]
    fn largest_commit_is_accepted() {
        let file = v1::FileCommit {
            create: Some(v1::NewInode::default()),
            chunks: vec![v1::ChunkRef::default(); 64],
            edits: vec![v1::Edit::default(); 128],
            attrs: Some(v1::SetAttr::default()),
            ..Default::default()
        };
        assert!(accepts(&commit(vec![file; 4096])));
    }

    #[test]
    #[ignore = "slow"]
    fn floods_of_empty_elements_are_rejected_at_every_depth() {
        let count = WEIGHT_MAX as usize;
        assert!(!accepts(&commit(vec![Default::default(); count / 8])));
        let create = Some(v1::NewInode {
            xattrs: vec![v1::Xattr::default(); count],
            ..Default::default()
        });
        assert!(!accepts(&commit(vec![v1::FileCommit {
            create,
            ..Default::default()
        }])));
        assert!(!accepts(&v1::RenewSessionRequest {
            unpins: Some(v1::PinSet {
                inodes: Vec::new(),
                uploads: vec![bytes::Bytes::new(); count],
            }),
            ..Default::default()
        }));
        assert!(!accepts(&v1::AbandonRequest {
            uploads: vec![bytes::Bytes::new(); count + 1],
            ..Default::default()
        }));
    }

    /// Decodes `bytes` as a server does.
    fn receive<M: crate::UnaryRequest + Default + 'static>(bytes: &[u8]) -> Result<(), ErrorCode> {
        let method = RpcMethod::find(M::PATH).expect("listed");
        let decoded = decode_request::<M>(method, Bytes::copy_from_slice(bytes));
        decoded
            .map(drop)
            .map_err(|status| RpcError::from(status).code)
    }

    #[test]
    fn only_mutations_and_admin_requests_refuse_unknown_fields() {
        // Field 1000 with the value 1.
        let unknown = [0xc0, 0x3e, 1];
        let refused = Err(ErrorCode::Incompatible);
        assert_eq!(receive::<v1::CreateTokenRequest>(&unknown), refused);
        assert_eq!(receive::<v1::ChangeNodeRequest>(&unknown), refused);
        assert_eq!(receive::<v1::HeartbeatRequest>(&unknown), Ok(()));
        assert!(decode::<v1::MutateResponse>(Bytes::copy_from_slice(&unknown)).is_ok());
        // A `Rename` with `parent`, and one with the unknown field.
        assert_eq!(receive::<v1::MutateRequest>(&[0x5a, 2, 8, 1]), Ok(()));
        let rename = [&[0x5a, 3], &unknown[..]].concat();
        assert_eq!(receive::<v1::MutateRequest>(&rename), refused);
    }
}
