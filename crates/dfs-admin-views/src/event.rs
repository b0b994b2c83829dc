//! The event log of the cluster.

use dfs_proto::v1::{self, event_field::Value as FieldValue};
use serde::Serialize;
use serde_json::{Map, Value, json};

use crate::format::format_utc;

/// The severity of an event, in ascending order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, strum::Display)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum EventSeverity {
    /// Normal operation.
    Info,
    /// The cluster may need attention.
    Warning,
    /// Something has failed.
    Error,
}

/// An event, as `dfsctl events --json` prints it.
#[derive(Clone, Debug, Serialize)]
pub struct EventView {
    /// Sequence number in the log.
    pub number: u64,
    /// RFC 3339, in whole seconds.
    pub time: String,
    /// Nanoseconds since the Unix epoch.
    pub time_ns: i64,
    /// Stable name, such as `node-state`.
    pub kind: String,
    /// How serious the event is.
    pub severity: EventSeverity,
    /// Description. It may contain file names, so it must be escaped for display.
    pub text: String,
    /// Details, whose keys depend on the kind.
    pub fields: Map<String, Value>,
}

impl From<&v1::Event> for EventView {
    fn from(event: &v1::Event) -> Self {
        let fields = event.fields.iter().map(|field| {
            let value = match &field.value {
                Some(FieldValue::Text(text)) => json!(text),
                Some(FieldValue::Number(number)) => json!(number),
                None => Value::Null,
            };
            (field.key.clone(), value)
        });
        Self {
            number: event.seq,
            time: format!("{}Z", format_utc(event.time_ns).replace(' ', "T")),
            time_ns: event.time_ns,
            kind: event.kind.clone(),
            severity: match event.severity() {
                v1::Severity::Unspecified | v1::Severity::Info => EventSeverity::Info,
                v1::Severity::Warning => EventSeverity::Warning,
                v1::Severity::Error => EventSeverity::Error,
            },
            text: event.text.clone(),
            fields: fields.collect(),
        }
    }
}
