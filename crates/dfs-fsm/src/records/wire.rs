//! Reads the protobuf wire format, for the one record that is read too often to be decoded by
//! prost: the inode. Each function consumes the start of `input`, and returns `None` if that is
//! malformed.
//!
//! Source: <https://protobuf.dev/programming-guides/encoding/>.

const VARINT: u64 = 0;
const FIXED_64: u64 = 1;
pub(super) const LENGTH_DELIMITED: u64 = 2;
const FIXED_32: u64 = 5;

/// The value of a field, by its wire type.
#[derive(Clone, Copy)]
pub(super) enum FieldValue<'a> {
    Varint(u64),
    LengthDelimited(&'a [u8]),
    /// Four or eight bytes, which no caller needs.
    Fixed,
}

/// Returns the number and the value of a field.
// The compiler ignores a plain `#[inline]` here, and the call then costs as much as decoding the
// field.
#[inline(always)]
pub(super) fn take_field<'a>(input: &mut &'a [u8]) -> Option<(u64, FieldValue<'a>)> {
    let key = take_varint(input)?;
    let value = match key & 7 {
        VARINT => FieldValue::Varint(take_varint(input)?),
        LENGTH_DELIMITED => FieldValue::LengthDelimited(take_length_delimited(input)?),
        FIXED_64 => input.split_off(..8).map(|_| FieldValue::Fixed)?,
        FIXED_32 => input.split_off(..4).map(|_| FieldValue::Fixed)?,
        _ => return None,
    };
    Some((key >> 3, value))
}

#[inline]
pub(super) fn take_length_delimited<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = usize::try_from(take_varint(input)?).ok()?;
    input.split_off(..length)
}

/// Returns a number of the protobuf type `sint64`, which is in ZigZag encoding.
#[inline]
pub(super) fn take_signed_varint(input: &mut &[u8]) -> Option<i64> {
    let value = take_varint(input)?;
    Some((value >> 1) as i64 ^ -((value & 1) as i64))
}

#[inline]
fn take_varint(input: &mut &[u8]) -> Option<u64> {
    let first = *input.split_off_first()?;
    if first < 0x80 {
        return Some(first.into());
    }
    let mut value = u64::from(first & 0x7f);
    for position in 1..10 {
        let byte = *input.split_off_first()?;
        value |= u64::from(byte & 0x7f) << (7 * position);
        if byte < 0x80 {
            return Some(value);
        }
    }
    None
}
