//! Pins: the file versions that this client has open, which the leader must not garbage-collect.
//!
//! Invariant: the set that the leader has acknowledged differs from `open` only in the versions
//! listed in `changed`.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
};

use dfs_common::FileId;
use parking_lot::Mutex;

#[derive(Debug, Default)]
pub(crate) struct PinSet {
    state: Mutex<PinState>,
}

#[derive(Debug, Default)]
struct PinState {
    open: HashMap<FileId, u32>,
    changed: HashSet<FileId>,
    acked: HashSet<FileId>,
}

/// Keeps a file version from being deleted until the pin is dropped.
#[derive(Debug)]
pub struct VersionPin {
    pins: Arc<PinSet>,
    file_id: FileId,
}

/// The pin changes that a session renewal reports to the leader.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PinDelta {
    pub(crate) full: bool,
    pub(crate) pins: Vec<FileId>,
    pub(crate) unpins: Vec<FileId>,
}

impl PinSet {
    pub(crate) fn pin(self: &Arc<Self>, file_id: FileId) -> VersionPin {
        let mut state = self.state.lock();
        *state.open.entry(file_id).or_insert(0) += 1;
        state.changed.insert(file_id);
        VersionPin {
            pins: self.clone(),
            file_id,
        }
    }

    /// Returns the unacknowledged changes, or all pins if `full` is set.
    pub(crate) fn delta(&self, full: bool) -> PinDelta {
        let mut state = self.state.lock();
        if full {
            return PinDelta {
                full,
                pins: state.open.keys().copied().collect(),
                unpins: vec![],
            };
        }
        // A version that was pinned and unpinned between two renewals need not be reported.
        let PinState {
            open,
            changed,
            acked,
        } = &mut *state;
        changed.retain(|id| open.contains_key(id) != acked.contains(id));
        let (pins, unpins) = changed.iter().partition(|id| open.contains_key(*id));
        PinDelta { full, pins, unpins }
    }

    /// Records that the leader has acknowledged `sent`.
    pub(crate) fn acknowledge(&self, sent: PinDelta) {
        let mut state = self.state.lock();
        if sent.full {
            let previously_acked = std::mem::take(&mut state.acked);
            state.changed.extend(previously_acked);
        }
        state.acked.extend(sent.pins);
        for id in &sent.unpins {
            state.acked.remove(id);
        }
        let PinState {
            open,
            changed,
            acked,
        } = &mut *state;
        changed.retain(|id| open.contains_key(id) != acked.contains(id));
    }
}

impl VersionPin {
    /// Returns the id of the pinned version.
    #[must_use]
    pub fn file_id(&self) -> FileId {
        self.file_id
    }
}

impl Drop for VersionPin {
    fn drop(&mut self) {
        let mut state = self.pins.state.lock();
        let state = &mut *state;
        if let Some(count) = state.open.get_mut(&self.file_id) {
            *count -= 1;
            if *count == 0 {
                state.open.remove(&self.file_id);
                state.changed.insert(self.file_id);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(n: u8) -> FileId {
        FileId([n; 16])
    }

    #[test]
    fn delta_lists_changes_since_last_ack() {
        let pins = Arc::new(PinSet::default());
        let a = pins.pin(id(1));
        let _a2 = pins.pin(id(1));
        let b = pins.pin(id(2));
        let first = pins.delta(false);
        assert_eq!(first.pins.len(), 2);
        // Unacknowledged pins are reported again.
        assert_eq!(pins.delta(false).pins.len(), 2);
        pins.acknowledge(first);
        assert_eq!(pins.delta(false), PinDelta::default());
        drop(a);
        assert_eq!(pins.delta(false), PinDelta::default(), "one pin remains");
        drop(b);
        let second = pins.delta(false);
        assert_eq!(
            second,
            PinDelta {
                full: false,
                pins: vec![],
                unpins: vec![id(2)]
            }
        );
        // Pinned again while the unpin is in flight.
        let _b = pins.pin(id(2));
        pins.acknowledge(second);
        assert_eq!(
            pins.delta(false),
            PinDelta {
                full: false,
                pins: vec![id(2)],
                unpins: vec![]
            }
        );
    }

    #[test]
    fn full_delta_lists_all_pins() {
        let pins = Arc::new(PinSet::default());
        let a = pins.pin(id(1));
        pins.acknowledge(pins.delta(false));
        let full = pins.delta(true);
        assert_eq!(
            full,
            PinDelta {
                full: true,
                pins: vec![id(1)],
                unpins: vec![]
            }
        );
        drop(a);
        pins.acknowledge(full);
        assert_eq!(pins.delta(false).unpins, [id(1)]);
    }

    #[test]
    fn short_lived_pin_is_not_reported() {
        let pins = Arc::new(PinSet::default());
        drop(pins.pin(id(1)));
        assert_eq!(pins.delta(false), PinDelta::default());
    }
}
