//! Decides which transfers a worker runs in its limited number of slots. This module does no I/O.
//!
//! The first transfer of a mirror can take weeks, and a transfer to a dead site waits through many
//! timeouts. If such long runs occupied all slots, a mirror that needs one second in every minute
//! would fall behind until one of them ended. So when all slots have long runs and another transfer
//! is due, the run that started last is interrupted. It resumes only when that still leaves one
//! slot without a long run. The older runs are never interrupted, so every long transfer eventually
//! finishes, even if resuming it is slow.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tokio::time::Instant;

/// Maximum number of transfers that one worker runs at a time. Each takes up to about 200 MiB.
const RUNS_MAX: usize = 4;
/// The time after which a run counts as long.
const LONG_RUN: Duration = Duration::from_secs(60);

/// What to do for a transfer that is due.
#[derive(PartialEq, Eq, Debug)]
pub(super) enum Admission<T> {
    Start,
    /// End this other run, which frees a slot.
    Interrupt(T),
    Wait,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum RunState {
    First,
    /// The transfer was interrupted before, so this run counts as long from its start.
    Resumed,
    Interrupted,
}

pub(super) struct RunSlots<T> {
    running: BTreeMap<T, (Instant, RunState)>,
    /// The transfers that wait to be resumed.
    interrupted: BTreeSet<T>,
}

impl<T: Ord + Clone> RunSlots<T> {
    pub(super) fn new() -> Self {
        Self {
            running: BTreeMap::new(),
            interrupted: BTreeSet::new(),
        }
    }

    pub(super) fn admit(&mut self, transfer: &T, now: Instant) -> Admission<T> {
        if self.running.contains_key(transfer) {
            return Admission::Wait;
        }
        let is_long = |(started, state): &&(Instant, RunState)| {
            *state != RunState::First || now.duration_since(*started) >= LONG_RUN
        };
        let long_runs = self.running.values().filter(is_long).count();
        if self.interrupted.contains(transfer) && long_runs + 1 >= RUNS_MAX {
            return Admission::Wait;
        }
        if self.running.len() < RUNS_MAX {
            let state = if self.interrupted.remove(transfer) {
                RunState::Resumed
            } else {
                RunState::First
            };
            self.running.insert(transfer.clone(), (now, state));
            return Admission::Start;
        }
        let runs = self.running.iter_mut();
        match runs.max_by_key(|(_, (started, _))| *started) {
            Some((youngest, (_, state))) if long_runs == RUNS_MAX => {
                *state = RunState::Interrupted;
                Admission::Interrupt(youngest.clone())
            }
            _ => Admission::Wait,
        }
    }

    /// Frees the slot of a run that has ended.
    pub(super) fn end(&mut self, transfer: &T) {
        if let Some((transfer, (_, RunState::Interrupted))) = self.running.remove_entry(transfer) {
            self.interrupted.insert(transfer);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_runs_leave_one_slot_to_the_others() {
        let mut slots = RunSlots::new();
        let mut now = Instant::now();
        for transfer in 0..RUNS_MAX {
            now += Duration::from_secs(1);
            assert_eq!(slots.admit(&transfer, now), Admission::Start);
        }
        let youngest = RUNS_MAX - 1;
        let short = RUNS_MAX;
        assert_eq!(slots.admit(&short, now), Admission::Wait);
        now += LONG_RUN;
        assert_eq!(slots.admit(&short, now), Admission::Interrupt(youngest));
        slots.end(&youngest);
        for _ in 0..2 {
            assert_eq!(slots.admit(&youngest, now), Admission::Wait);
            assert_eq!(slots.admit(&short, now), Admission::Start);
            slots.end(&short);
        }
        slots.end(&0);
        assert_eq!(slots.admit(&youngest, now), Admission::Start);
        assert_eq!(slots.admit(&short, now), Admission::Start);
    }
}
