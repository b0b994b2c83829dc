//! Pins: the open files and uncommitted chunks of this client, which the leader must not
//! garbage-collect.
//!
//! Invariant: the set that the leader has acknowledged differs from `open` only in the pins
//! listed in `changed`.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
};

use dfs_types::id::Pin;
use parking_lot::Mutex;

#[derive(Debug, Default)]
pub(crate) struct PinSet {
    state: Mutex<PinState>,
}

#[derive(Debug, Default)]
struct PinState {
    open: HashMap<Pin, u32>,
    changed: HashSet<Pin>,
    acked: HashSet<Pin>,
}

/// Keeps an unlinked file or uncommitted chunks from being deleted until the guard is dropped.
#[derive(Debug)]
pub struct PinGuard {
    pins: Arc<PinSet>,
    pin: Pin,
}

/// The pin changes that a session renewal reports to the leader.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PinDelta {
    pub(crate) full: bool,
    pub(crate) pins: Vec<Pin>,
    pub(crate) unpins: Vec<Pin>,
}

impl PinSet {
    pub(crate) fn pin(self: &Arc<Self>, pin: Pin) -> PinGuard {
        let mut state = self.state.lock();
        *state.open.entry(pin).or_insert(0) += 1;
        state.changed.insert(pin);
        PinGuard {
            pins: self.clone(),
            pin,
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
        // An object that was pinned and unpinned between two renewals need not be reported.
        let PinState {
            open,
            changed,
            acked,
        } = &mut *state;
        changed.retain(|id| open.contains_key(id) != acked.contains(id));
        let (pins, unpins) = changed.iter().partition(|id| open.contains_key(*id));
        PinDelta { full, pins, unpins }
    }

    /// Whether the leader has acknowledged `pin`.
    pub(crate) fn is_acknowledged(&self, pin: Pin) -> bool {
        self.state.lock().acked.contains(&pin)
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

impl Drop for PinGuard {
    fn drop(&mut self) {
        let mut state = self.pins.state.lock();
        let state = &mut *state;
        if let Some(count) = state.open.get_mut(&self.pin) {
            *count -= 1;
            if *count == 0 {
                state.open.remove(&self.pin);
                state.changed.insert(self.pin);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(n: u8) -> Pin {
        Pin::Inode(dfs_types::InodeId(n.into()))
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
