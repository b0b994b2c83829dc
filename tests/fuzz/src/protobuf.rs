//! Mutates protobuf messages without knowing their schema.
//!
//! A byte-level mutation rarely turns a small integer into an extreme one, because that changes the
//! length prefix of every enclosing message.

use libfuzzer_sys::fuzzer_mutate;
use prost::encoding::{decode_varint, encode_varint};
use rand::RngExt as _;

/// Values near which arithmetic overflows.
const BOUNDARIES: [u64; 8] = [0, 4, 100, 1 << 22, 1 << 31, 1 << 32, 1 << 62, 1 << 63];
const FIELD_NUMBER_MAX: u64 = 16;
/// Bytes by which a string may grow in one mutation.
const GROWTH_BYTES: usize = 300;

#[derive(Clone)]
enum FieldValue {
    Varint(u64),
    Bytes(Vec<u8>),
}

/// Changes, adds, duplicates or removes one field at any depth. Returns `None` if `message` has
/// anything but varint and length-delimited fields.
pub fn mutate(message: &[u8], rng: &mut impl rand::Rng) -> Option<Vec<u8>> {
    let mut fields = parse(message)?;
    let position = rng.random_range(0..fields.len().max(1));
    match (rng.random_range(0..16), fields.get_mut(position)) {
        (0 | 1, _) | (_, None) => {
            let number = rng.random_range(1..=FIELD_NUMBER_MAX);
            fields.push((number, FieldValue::Varint(boundary(rng))));
        }
        (2, Some(field)) => {
            let copy = field.clone();
            fields.push(copy);
        }
        (3, Some(_)) => drop(fields.remove(position)),
        (_, Some((_, FieldValue::Varint(value)))) => *value = boundary(rng),
        (_, Some((_, FieldValue::Bytes(bytes)))) => match mutate(bytes, rng) {
            Some(mutated) => *bytes = mutated,
            None => {
                let length = bytes.len();
                bytes.resize(length + GROWTH_BYTES, 0);
                let length = fuzzer_mutate(bytes, length, length + GROWTH_BYTES);
                bytes.truncate(length);
            }
        },
    }
    Some(encode(&fields))
}

fn boundary(rng: &mut impl rand::Rng) -> u64 {
    BOUNDARIES[rng.random_range(0..BOUNDARIES.len())].wrapping_add_signed(rng.random_range(-3..=3))
}

fn parse(mut message: &[u8]) -> Option<Vec<(u64, FieldValue)>> {
    let mut fields = Vec::new();
    while !message.is_empty() {
        let key = decode_varint(&mut message).ok()?;
        let varint = decode_varint(&mut message).ok()?;
        let value = match key & 7 {
            0 => FieldValue::Varint(varint),
            2 => FieldValue::Bytes(message.split_off(..usize::try_from(varint).ok()?)?.to_vec()),
            _ => return None,
        };
        fields.push((key >> 3, value));
    }
    Some(fields)
}

fn encode(fields: &[(u64, FieldValue)]) -> Vec<u8> {
    let mut message = Vec::new();
    for (number, value) in fields {
        match value {
            FieldValue::Varint(varint) => {
                encode_varint(number << 3, &mut message);
                encode_varint(*varint, &mut message);
            }
            FieldValue::Bytes(bytes) => {
                encode_varint(number << 3 | 2, &mut message);
                encode_varint(bytes.len() as u64, &mut message);
                message.extend_from_slice(bytes);
            }
        }
    }
    message
}
