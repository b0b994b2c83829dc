//! Value encoding: one format byte, a CRC32C, then postcard. The commands inside an entry are
//! protobuf.
//!
//! WAL records and the watermark file use the same encoding, so every value carries its own format
//! and checksum.

use std::convert::Infallible;

use dfs_types::checksum::crc32c;
use serde::{Serialize, de::DeserializeOwned};

/// The current format.
const FORMAT: u8 = 2;
/// Bytes before the payload.
pub(super) const HEADER_BYTES: usize = 5;

/// Why a record cannot be decoded.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CodecError {
    #[error("it is shorter than its header")]
    Short,
    #[error("its format is {0}, but only {FORMAT} is supported")]
    Format(u8),
    #[error("its checksum does not match")]
    Checksum,
    #[error("it does not parse: {0:?}")]
    Parse(#[from] postcard::DeserializerError<postcard::UnexpectedEnd, Infallible>),
}

pub(crate) fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    let mut bytes = vec![0; HEADER_BYTES];
    postcard::to_extend(value, &mut bytes).expect("serializing to memory succeeds");
    write_header(&mut bytes);
    bytes
}

/// Fills in the first [`HEADER_BYTES`] of `bytes` for the payload that follows them.
pub(super) fn write_header(bytes: &mut [u8]) {
    let crc = crc32c(&bytes[HEADER_BYTES..]);
    bytes[0] = FORMAT;
    bytes[1..HEADER_BYTES].copy_from_slice(&crc.to_le_bytes());
}

pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    Ok(postcard::from_bytes_exact(payload(bytes)?)?)
}

/// Decodes the first value in a record, after checking the whole record.
pub(crate) fn decode_prefix<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    Ok(postcard::take_from_bytes(payload(bytes)?)?.0)
}

fn payload(bytes: &[u8]) -> Result<&[u8], CodecError> {
    let (header, payload) = bytes
        .split_at_checked(HEADER_BYTES)
        .ok_or(CodecError::Short)?;
    if header[0] != FORMAT {
        return Err(CodecError::Format(header[0]));
    }
    if header[1..] != crc32c(payload).to_le_bytes() {
        return Err(CodecError::Checksum);
    }
    Ok(payload)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_changed_byte_is_detected() {
        let bytes = encode(&(7u64, "text"));
        assert_eq!(decode::<(u64, String)>(&bytes).unwrap(), (7, "text".into()));
        assert_eq!(decode_prefix::<u64>(&bytes).unwrap(), 7);
        for at in 0..bytes.len() {
            let mut bad = bytes.clone();
            bad[at] ^= 1;
            assert!(decode::<(u64, String)>(&bad).is_err(), "byte {at}");
        }
        assert!(matches!(decode::<u64>(&[1, 2]), Err(CodecError::Short)));
        assert!(
            matches!(decode::<u64>(&bytes), Err(CodecError::Parse(_))),
            "trailing bytes are an error"
        );
    }
}
