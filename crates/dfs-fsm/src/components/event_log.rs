//! The table of events.

use std::{ops::Bound, sync::Arc};

use dfs_proto::v1;
use imbl::OrdMap;
use prost::Message;

use crate::{
    kv::{TableId, TableSchema, TableValue, Tables},
    records::{EVENT_BYTES_MAX, EVENTS_MAX, Event, EventKind},
};

/// The events by sequence number.
const EVENTS: TableSchema<u64, Arc<Event>> = TableSchema::new(TableId::Events);

/// The newest events. Texts are clipped, so the newest event always fits and is never dropped.
#[derive(Clone, Debug, Default)]
pub struct EventLog {
    events: OrdMap<u64, Arc<Event>>,
    /// The encoded size of `events`.
    bytes: u64,
}

impl EventLog {
    pub(crate) fn load(tables: &Tables) -> Self {
        let events = tables.load_map(EVENTS);
        let bytes = events.values().map(|event| encoded_bytes(event)).sum();
        Self { events, bytes }
    }

    pub(crate) fn save(&self, saved: &Self, tables: &mut Tables) {
        tables.save_map(EVENTS, &saved.events, &self.events);
    }

    /// Returns the events after the sequence number `after`, oldest first.
    pub fn after(&self, after: u64) -> impl Iterator<Item = &Event> {
        self.events
            .range::<_, u64>((Bound::Excluded(after), Bound::Unbounded))
            .map(|(_, event)| event.as_ref())
    }

    /// Returns the sequence number of the oldest event, or 0 if there is none.
    #[must_use]
    pub fn first_seq(&self) -> u64 {
        self.events.get_min().map_or(0, |(seq, _)| *seq)
    }

    /// Returns the sequence number of the newest event, or 0 if there is none.
    #[must_use]
    pub fn last_seq(&self) -> u64 {
        self.events.get_max().map_or(0, |(seq, _)| *seq)
    }

    pub(crate) fn push(&mut self, now_ns: i64, mut kind: EventKind) {
        kind.clip();
        let newest = self.events.get_max();
        let event = Event {
            seq: self.last_seq() + 1,
            at_ns: newest.map_or(now_ns, |(_, newest)| now_ns.max(newest.at_ns)),
            kind,
        };
        self.bytes += encoded_bytes(&event);
        self.events.insert(event.seq, Arc::new(event));
        while self.is_over_limit() {
            let seq = self.first_seq();
            let oldest = self.events.remove(&seq).expect("a full log has events");
            self.bytes -= encoded_bytes(&oldest);
        }
    }

    #[cfg(feature = "test-support")]
    pub(crate) fn violations(&self) -> Vec<String> {
        let mut violations = Vec::new();
        let events = self.events.values();
        if !events.is_sorted_by(|a, b| a.seq + 1 == b.seq && a.at_ns <= b.at_ns) {
            violations.push("event numbers have gaps, or event times decrease".to_owned());
        }
        let bytes: u64 = self.after(0).map(encoded_bytes).sum();
        if bytes != self.bytes || self.is_over_limit() {
            violations.push(format!(
                "the event log has {} events of {bytes} bytes, and records {} bytes",
                self.events.len(),
                self.bytes
            ));
        }
        violations
    }

    fn is_over_limit(&self) -> bool {
        self.events.len() > EVENTS_MAX || self.bytes > EVENT_BYTES_MAX
    }
}

fn encoded_bytes(event: &Event) -> u64 {
    event.encode().len() as u64
}

#[derive(Message)]
struct StoredEvent {
    #[prost(uint64, tag = "1")]
    seq: u64,
    #[prost(int64, tag = "2")]
    at_ns: i64,
    #[prost(message, optional, tag = "3")]
    kind: Option<v1::LogEvent>,
}

impl TableValue for Event {
    fn encode(&self) -> Vec<u8> {
        let stored = StoredEvent {
            seq: self.seq,
            at_ns: self.at_ns,
            kind: Some(self.kind.to_log()),
        };
        stored.encode_to_vec()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let stored = StoredEvent::decode(bytes).ok()?;
        Some(Self {
            seq: stored.seq,
            at_ns: stored.at_ns,
            kind: EventKind::from_log(&stored.kind?).ok()?,
        })
    }
}
