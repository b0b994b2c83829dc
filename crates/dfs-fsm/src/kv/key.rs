//! The encoding of keys. Encoded keys sort like their values, and none is a prefix of another key
//! of the same type, so keys can be concatenated.

use dfs_types::{
    ChunkId, CredentialId, InodeId, NodeId, SessionId, SnapshotId, StripeId, SubvolumeId,
};
use smallvec::SmallVec;

/// Holds an encoded key, usually without allocating.
pub(crate) type KeyBuffer = SmallVec<u8, 64>;

/// A key, or a part of one.
pub(crate) trait Key: Sized {
    /// Appends the encoding to `out`.
    fn encode(&self, out: &mut KeyBuffer);
    /// Consumes one value from the start of `input`.
    fn decode(input: &mut &[u8]) -> Option<Self>;
}

/// The key of a table with one record, and the empty prefix.
impl Key for () {
    fn encode(&self, _: &mut KeyBuffer) {}

    fn decode(_: &mut &[u8]) -> Option<Self> {
        Some(())
    }
}

impl<const N: usize> Key for [u8; N] {
    fn encode(&self, out: &mut KeyBuffer) {
        out.extend_from_slice_copy(self);
    }

    fn decode(input: &mut &[u8]) -> Option<Self> {
        let (bytes, rest) = input.split_first_chunk()?;
        *input = rest;
        Some(*bytes)
    }
}

macro_rules! unsigned_key {
    ($($type:ty),*) => {$(
        impl Key for $type {
            fn encode(&self, out: &mut KeyBuffer) {
                self.to_be_bytes().encode(out);
            }

            fn decode(input: &mut &[u8]) -> Option<Self> {
                Key::decode(input).map(Self::from_be_bytes)
            }
        }
    )*};
}
unsigned_key!(u8, u32, u64);

/// The sign bit is inverted, so that negative numbers sort first.
impl Key for i64 {
    fn encode(&self, out: &mut KeyBuffer) {
        (self ^ Self::MIN).cast_unsigned().encode(out);
    }

    fn decode(input: &mut &[u8]) -> Option<Self> {
        Some(u64::decode(input)?.cast_signed() ^ Self::MIN)
    }
}

/// A name or a path, which contains no NUL, followed by a NUL.
impl Key for Vec<u8> {
    fn encode(&self, out: &mut KeyBuffer) {
        out.extend_from_slice_copy(self);
        out.push(0);
    }

    fn decode(input: &mut &[u8]) -> Option<Self> {
        let length = input.iter().position(|byte| *byte == 0)?;
        let name = input[..length].to_vec();
        *input = &input[length + 1..];
        Some(name)
    }
}

macro_rules! newtype_key {
    ($($type:ident),*) => {$(
        impl Key for $type {
            fn encode(&self, out: &mut KeyBuffer) {
                self.0.encode(out);
            }

            fn decode(input: &mut &[u8]) -> Option<Self> {
                Key::decode(input).map($type)
            }
        }
    )*};
}
newtype_key!(
    ChunkId,
    CredentialId,
    InodeId,
    NodeId,
    SessionId,
    SnapshotId,
    StripeId,
    SubvolumeId
);

macro_rules! tuple_key {
    ($($type:ident $index:tt),*) => {
        impl<$($type: Key),*> Key for ($($type,)*) {
            fn encode(&self, out: &mut KeyBuffer) {
                $(self.$index.encode(out);)*
            }

            fn decode(input: &mut &[u8]) -> Option<Self> {
                Some(($($type::decode(input)?,)*))
            }
        }
    };
}
tuple_key!(A 0, B 1);
tuple_key!(A 0, B 1, C 2);

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    type Sample = (i64, Vec<u8>, u32);

    fn sample() -> impl Strategy<Value = Sample> {
        let number = prop_oneof![-1..=1_i64, any::<i64>()];
        let name = prop::collection::vec(prop_oneof![Just(1), Just(255)], 0..3);
        (number, name, any::<u32>())
    }

    fn encoded(key: &Sample) -> KeyBuffer {
        let mut out = KeyBuffer::new();
        key.encode(&mut out);
        out
    }

    proptest! {
        #[test]
        fn encoding_is_reversible_and_keeps_the_order(a in sample(), b in sample()) {
            prop_assert_eq!(encoded(&a).cmp(&encoded(&b)), a.cmp(&b));
            prop_assert_eq!(Sample::decode(&mut &encoded(&a)[..]), Some(a));
        }
    }
}
