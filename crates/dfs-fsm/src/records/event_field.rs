//! The types of the fields of events. The macro that defines `EventKind` converts each field on its
//! own, so that a new kind of event needs no protobuf message.

use dfs_proto::{
    convert,
    status::RpcError,
    v1::{self, event_field::Value},
};
use dfs_types::{ChunkId, ErrorCode, NodeId, node::NodeState};

/// Longest text in an event, in bytes. Longer ones are cut.
const TEXT_MAX: usize = 400;

/// Looks up the name of a storage node.
pub(crate) type NodeNameLookup<'a> = &'a dyn Fn(NodeId) -> Option<String>;

/// The type of an event field.
pub(crate) trait FieldValue: Sized {
    /// The form in the Raft log and in the store.
    fn to_value(&self) -> Value;
    fn from_value(value: &Value) -> Option<Self>;

    /// The form that administrators see.
    fn display(&self, _: NodeNameLookup<'_>) -> Value {
        self.to_value()
    }

    /// Shortens a value that is too long for the log.
    fn clip(&mut self) {}
}

pub(super) fn event_field(key: &str, value: Value) -> v1::EventField {
    v1::EventField {
        key: key.to_owned(),
        value: Some(value),
    }
}

pub(super) fn decode_field<T: FieldValue>(event: &v1::LogEvent, key: &str) -> Result<T, RpcError> {
    let field = event.fields.iter().find(|field| field.key == key);
    field
        .and_then(|field| T::from_value(field.value.as_ref()?))
        .ok_or_else(|| convert::malformed(&format!("field {key} of event {}", event.kind)))
}

pub(super) fn unknown_kind(event: &v1::LogEvent) -> RpcError {
    let message = format!("unknown event {:?}", event.kind);
    RpcError::new(ErrorCode::InvalidArgument, message)
}

impl FieldValue for i64 {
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

impl FieldValue for String {
    fn to_value(&self) -> Value {
        Value::Text(self.clone())
    }

    fn from_value(value: &Value) -> Option<Self> {
        match value {
            Value::Text(text) => Some(text.clone()),
            Value::Number(_) => None,
        }
    }

    fn clip(&mut self) {
        let end = (0..=TEXT_MAX).rev().find(|at| self.is_char_boundary(*at));
        self.truncate(end.unwrap_or(0));
    }
}

/// Stored in two's complement, which is lossless.
impl FieldValue for u64 {
    fn to_value(&self) -> Value {
        Value::Number(self.cast_signed())
    }

    fn from_value(value: &Value) -> Option<Self> {
        i64::from_value(value).map(i64::cast_unsigned)
    }

    fn display(&self, _: NodeNameLookup<'_>) -> Value {
        Value::Number(i64::try_from(*self).unwrap_or(i64::MAX))
    }
}

impl FieldValue for u32 {
    fn to_value(&self) -> Value {
        Value::Number((*self).into())
    }

    fn from_value(value: &Value) -> Option<Self> {
        i64::from_value(value)?.try_into().ok()
    }
}

impl FieldValue for bool {
    fn to_value(&self) -> Value {
        Value::Number((*self).into())
    }

    fn from_value(value: &Value) -> Option<Self> {
        i64::from_value(value).map(|number| number != 0)
    }
}

impl FieldValue for NodeId {
    fn to_value(&self) -> Value {
        self.0.to_value()
    }

    fn from_value(value: &Value) -> Option<Self> {
        u32::from_value(value).map(Self)
    }

    fn display(&self, names: NodeNameLookup<'_>) -> Value {
        Value::Text(names(*self).unwrap_or_else(|| self.to_string()))
    }
}

impl FieldValue for NodeState {
    fn to_value(&self) -> Value {
        Value::Number(i32::from(convert::state_to_wire(*self)).into())
    }

    fn from_value(value: &Value) -> Option<Self> {
        convert::state(i64::from_value(value)?.try_into().ok()?).ok()
    }

    fn display(&self, _: NodeNameLookup<'_>) -> Value {
        Value::Text(self.to_string())
    }
}

impl FieldValue for ChunkId {
    fn to_value(&self) -> Value {
        Value::Text(self.to_string())
    }

    fn from_value(value: &Value) -> Option<Self> {
        String::from_value(value)?.parse().ok()
    }
}
