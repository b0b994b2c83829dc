//! The table of events.

use std::{ops::Bound, sync::Arc};

use dfs_proto::v1;
use imbl::{OrdMap, OrdSet};
use prost::Message;

use crate::{
    command::AUDIT_LIMITS_VERSION,
    kv::{TableId, TableSchema, TableValue, Tables},
    records::{EVENT_BYTES_MAX, EVENTS_MAX, Event, EventKind},
};

/// The events by sequence number.
const EVENTS: TableSchema<u64, Arc<Event>> = TableSchema::new(TableId::Events);

/// The prefix of `action` in the audit event that records a machine joining the cluster.
pub const JOIN_ACTION: &str = "joined with token";
/// The prefix of `action` in the audit event that records a change of an S3 lifecycle rule. Any
/// tenant can cause these events, so they count towards the limits of ordinary events, and not
/// towards those of audit events.
pub const LIFECYCLE_ACTION: &str = "lifecycle rule for";

/// The events that share one set of limits.
#[derive(Clone, Debug, Default)]
struct EventClass {
    seqs: OrdSet<u64>,
    /// Their encoded size.
    bytes: u64,
}

/// The newest events. Long texts are truncated, so the newest event always fits and is never
/// dropped.
///
/// Any client can cause events, for example by restoring from the trash. Audit events therefore
/// have limits of their own, or a tenant could erase the record of what an administrator has done.
/// The audit events of joins have separate limits again, because the holder of a token can join as
/// often as it likes.
#[derive(Clone, Debug, Default)]
pub struct EventLog {
    events: OrdMap<u64, Arc<Event>>,
    audit: EventClass,
    joins: EventClass,
    others: EventClass,
}

impl EventLog {
    pub(crate) fn load(tables: &Tables) -> Self {
        let mut log = Self::default();
        for (_, event) in tables.load_map(EVENTS) {
            log.insert(event);
        }
        log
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

    /// Returns the sequence number before which only audit events remain, or 0 if there is no other
    /// event.
    #[must_use]
    pub fn first_seq(&self) -> u64 {
        self.others.seqs.get_min().copied().unwrap_or(0)
    }

    /// Returns the sequence number of the newest event, or 0 if there is none.
    #[must_use]
    pub fn last_seq(&self) -> u64 {
        self.events.get_max().map_or(0, |(seq, _)| *seq)
    }

    pub(crate) fn push(&mut self, now_ns: i64, mut kind: EventKind, feature_version: u32) {
        kind.clip();
        let newest = self.events.get_max();
        let event = Event {
            seq: self.last_seq() + 1,
            at_ns: newest.map_or(now_ns, |(_, newest)| now_ns.max(newest.at_ns)),
            kind,
        };
        self.insert(Arc::new(event));
        while let Some(seq) = self.excess(feature_version) {
            let oldest = self.events.remove(&seq).expect("a class lists only events");
            let class = self.class_of(&oldest);
            class.seqs.remove(&seq);
            class.bytes -= encoded_bytes(&oldest);
        }
    }

    fn insert(&mut self, event: Arc<Event>) {
        let class = self.class_of(&event);
        class.seqs.insert(event.seq);
        class.bytes += encoded_bytes(&event);
        self.events.insert(event.seq, event);
    }

    fn class_of(&mut self, event: &Event) -> &mut EventClass {
        match &event.kind {
            EventKind::Audit { action, .. } if action.starts_with(JOIN_ACTION) => &mut self.joins,
            EventKind::Audit { action, .. } if !action.starts_with(LIFECYCLE_ACTION) => {
                &mut self.audit
            }
            _ => &mut self.others,
        }
    }

    /// Returns the next event to drop, if a limit is exceeded.
    fn excess(&self, feature_version: u32) -> Option<u64> {
        let is_over_limit = |count, bytes| count > EVENTS_MAX || bytes > EVENT_BYTES_MAX;
        if feature_version < AUDIT_LIMITS_VERSION {
            let (oldest, _) = self.events.get_min()?;
            let bytes = self.audit.bytes + self.joins.bytes + self.others.bytes;
            return is_over_limit(self.events.len(), bytes).then_some(*oldest);
        }
        let mut classes = [&self.audit, &self.joins, &self.others].into_iter();
        let full = classes.find(|class| is_over_limit(class.seqs.len(), class.bytes))?;
        full.seqs.get_min().copied()
    }

    #[cfg(feature = "test-support")]
    pub(crate) fn violations(&self) -> Vec<String> {
        let mut violations = Vec::new();
        let events = self.events.values();
        if !events.is_sorted_by(|a, b| a.at_ns <= b.at_ns) {
            violations.push("event times decrease".to_owned());
        }
        let bytes: u64 = self.after(0).map(encoded_bytes).sum();
        let recorded_bytes = self.audit.bytes + self.joins.bytes + self.others.bytes;
        if bytes != recorded_bytes || self.excess(AUDIT_LIMITS_VERSION).is_some() {
            violations.push(format!(
                "the event log has {} events of {bytes} bytes, and records {recorded_bytes} bytes",
                self.events.len()
            ));
        }
        violations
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
