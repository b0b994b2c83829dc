//! Encoding of event fields. The macro that defines [`EventKind`](crate::EventKind) calls it for
//! each field, so that a new kind of event needs no protobuf message.

use dfs_common::{ChunkId, NodeId, node::NodeState};
use dfs_proto::{
    convert,
    status::RpcError,
    v1::{self, event_field::Value},
};

use super::invalid;

/// The type of an event field.
pub(crate) trait LogValue: Sized {
    fn to_value(&self) -> Value;
    fn from_value(value: &Value) -> Option<Self>;
}

pub(crate) fn encode_field(key: &str, value: &impl LogValue) -> v1::EventField {
    v1::EventField {
        key: key.to_owned(),
        value: Some(value.to_value()),
    }
}

pub(crate) fn decode_field<T: LogValue>(event: &v1::LogEvent, key: &str) -> Result<T, RpcError> {
    let field = event.fields.iter().find(|field| field.key == key);
    field
        .and_then(|field| T::from_value(field.value.as_ref()?))
        .ok_or_else(|| invalid(format!("malformed field {key} of event {}", event.kind)))
}

pub(crate) fn unknown_kind(event: &v1::LogEvent) -> RpcError {
    invalid(format!("unknown event {:?}", event.kind))
}

impl LogValue for i64 {
    fn to_value(&self) -> Value {
        Value::Number(*self)
    }

    fn from_value(value: &Value) -> Option<Self> {
        match value {
            Value::Number(number) => Some(*number),
            Value::Text(_) => None,
        }
    }
}

impl LogValue for String {
    fn to_value(&self) -> Value {
        Value::Text(self.clone())
    }

    fn from_value(value: &Value) -> Option<Self> {
        match value {
            Value::Text(text) => Some(text.clone()),
            Value::Number(_) => None,
        }
    }
}

/// Stored in two's complement, which is lossless.
impl LogValue for u64 {
    fn to_value(&self) -> Value {
        Value::Number(self.cast_signed())
    }

    fn from_value(value: &Value) -> Option<Self> {
        i64::from_value(value).map(i64::cast_unsigned)
    }
}

impl LogValue for u32 {
    fn to_value(&self) -> Value {
        Value::Number((*self).into())
    }

    fn from_value(value: &Value) -> Option<Self> {
        i64::from_value(value)?.try_into().ok()
    }
}

impl LogValue for bool {
    fn to_value(&self) -> Value {
        Value::Number((*self).into())
    }

    fn from_value(value: &Value) -> Option<Self> {
        i64::from_value(value).map(|number| number != 0)
    }
}

impl LogValue for NodeId {
    fn to_value(&self) -> Value {
        self.0.to_value()
    }

    fn from_value(value: &Value) -> Option<Self> {
        u32::from_value(value).map(Self)
    }
}

impl LogValue for NodeState {
    fn to_value(&self) -> Value {
        Value::Number(i32::from(convert::state_to_wire(*self)).into())
    }

    fn from_value(value: &Value) -> Option<Self> {
        convert::state(i64::from_value(value)?.try_into().ok()?).ok()
    }
}

impl LogValue for ChunkId {
    fn to_value(&self) -> Value {
        Value::Text(self.to_string())
    }

    fn from_value(value: &Value) -> Option<Self> {
        String::from_value(value)?.parse().ok()
    }
}
