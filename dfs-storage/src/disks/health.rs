//! Decides when a disk is taken out and when it comes back. Pure: the caller passes the time.
//!
//! ```text
//!             missing, replaced or read-only: two probes in a row
//!   Working ──every probe fails for TOLERANCE ──────────────────────────────► Out
//!      ▲      errors in BAD_WINDOWS windows although probes succeed            │
//!      └────────────── probes succeed for STEADY, after the hold ──────────────┘
//! ```
//!
//! A single error proves nothing: a loose cable, a path that fails over or a full queue cause errors that pass.
//! Conditions that never pass by themselves are treated separately. A disk that is taken out repeatedly stays out
//! longer each time.

use std::{collections::VecDeque, time::Duration};

use tokio::time::Instant;

use crate::data_dir::Trouble;

/// Consecutive probes that must find a disk missing.
const GONE_PROBES: u32 = 2;
/// How long all probes must fail. This is longer than a path takes to fail over, and longer than the disk trouble in
/// the simulation.
const TOLERANCE: Duration = Duration::from_secs(10);
/// Number of probes that must fail in this time.
const FAILED_PROBES: u32 = 5;
/// Errors are counted in windows of this length.
const WINDOW: Duration = Duration::from_secs(10);
/// A disk that had errors in this many of the last `WINDOWS` windows is taken out even if its probes succeed: half of
/// five minutes.
const BAD_WINDOWS: usize = 15;
const WINDOWS: u32 = 30;
/// How long probes must succeed before a disk comes back.
const STEADY: Duration = Duration::from_secs(5);
/// Shortest and longest time that a disk stays out. The time doubles with each failure.
const HOLD: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(3600));
/// After this time in use, the hold starts at its shortest again.
const FORGIVEN: Duration = Duration::from_secs(24 * 3600);

/// What to do with a disk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// Take it out, for this reason.
    TakeOut(String),
    /// Bring it back.
    BringBack,
}

/// What is known of the health of a disk.
#[derive(Debug)]
pub(super) struct Health {
    works: bool,
    since: Instant,
    hold: Duration,
    /// Start of the current series of successful probes, or of failed ones and their number.
    well_since: Option<Instant>,
    bad_since: Option<Instant>,
    bad_probes: u32,
    gone_probes: u32,
    windows: VecDeque<Instant>,
}

impl Health {
    pub(super) fn new(works: bool, now: Instant) -> Self {
        Self {
            works,
            since: now,
            hold: HOLD.0,
            well_since: None,
            bad_since: None,
            bad_probes: 0,
            gone_probes: 0,
            windows: VecDeque::new(),
        }
    }

    /// Records an error that occurred during other work.
    pub(super) fn error(&mut self, now: Instant) {
        if self
            .windows
            .back()
            .is_none_or(|start| now.saturating_duration_since(*start) >= WINDOW)
        {
            self.windows.push_back(now);
        }
        while self
            .windows
            .front()
            .is_some_and(|start| now.saturating_duration_since(*start) > WINDOW * WINDOWS)
        {
            self.windows.pop_front();
        }
    }

    /// Evaluates a probe. Each verdict is returned only once: the caller must carry it out before the next probe.
    pub(super) fn probed(&mut self, probed: Result<(), Trouble>, now: Instant) -> Option<Verdict> {
        match probed {
            Ok(()) | Err(Trouble::Full) => self.went_well(now),
            Err(Trouble::Unknown) => None,
            Err(Trouble::Gone(reason)) => {
                self.gone_probes += 1;
                self.went_badly(now, reason)
            }
            Err(Trouble::Error(reason)) => {
                self.gone_probes = 0;
                self.went_badly(now, reason)
            }
        }
    }

    fn went_well(&mut self, now: Instant) -> Option<Verdict> {
        self.bad_since = None;
        self.bad_probes = 0;
        self.gone_probes = 0;
        let well_since = *self.well_since.get_or_insert(now);
        if self.works {
            if now.saturating_duration_since(self.since) >= FORGIVEN {
                self.hold = HOLD.0;
            }
            let too_many = self.windows.len() >= BAD_WINDOWS;
            return too_many.then(|| self.out(now, "it keeps returning errors".into()));
        }
        let is_steady = now.saturating_duration_since(well_since) >= STEADY;
        let is_held = now.saturating_duration_since(self.since) < self.hold;
        (is_steady && !is_held).then(|| {
            (self.works, self.since, self.hold) = (true, now, (self.hold * 2).min(HOLD.1));
            Verdict::BringBack
        })
    }

    fn went_badly(&mut self, now: Instant, reason: String) -> Option<Verdict> {
        self.well_since = None;
        self.bad_probes += 1;
        let bad_since = *self.bad_since.get_or_insert(now);
        if !self.works {
            return None;
        }
        let lasted = now.saturating_duration_since(bad_since) >= TOLERANCE
            && self.bad_probes >= FAILED_PROBES;
        (self.gone_probes >= GONE_PROBES || lasted).then(|| self.out(now, reason))
    }

    fn out(&mut self, now: Instant, reason: String) -> Verdict {
        self.works = false;
        self.since = now;
        self.well_since = None;
        self.windows.clear();
        Verdict::TakeOut(reason)
    }

    /// Notes that the disk could not be brought back.
    pub(super) fn stays_out(&mut self, now: Instant) {
        self.works = false;
        self.since = now;
        self.well_since = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn error() -> Result<(), Trouble> {
        Err(Trouble::Error("EIO".into()))
    }

    fn gone() -> Result<(), Trouble> {
        Err(Trouble::Gone("read-only".into()))
    }

    #[test]
    fn one_error_condemns_nothing_and_lasting_ones_do() {
        let start = Instant::now();
        let mut health = Health::new(true, start);
        for second in 0..9 {
            health.error(start + SECOND * second);
            assert_eq!(health.probed(error(), start + SECOND * second), None);
        }
        assert_eq!(
            health.probed(Ok(()), start + SECOND * 9),
            None,
            "it has passed"
        );
        let again = start + SECOND * 20;
        let verdicts: Vec<_> = (0..12)
            .map(|second| health.probed(error(), again + SECOND * second))
            .collect();
        assert_eq!(verdicts.iter().position(Option::is_some), Some(10));
        assert_eq!(verdicts[10], Some(Verdict::TakeOut("EIO".into())));
        assert_eq!(verdicts[11], None, "once");
    }

    #[test]
    fn few_probes_over_a_long_time_are_not_enough() {
        let start = Instant::now();
        let mut health = Health::new(true, start);
        for n in 0..FAILED_PROBES - 1 {
            assert_eq!(health.probed(error(), start + SECOND * 60 * n), None);
        }
    }

    #[test]
    fn what_does_not_pass_by_itself_is_out_at_the_second_look_and_full_is_no_failure() {
        let start = Instant::now();
        let mut health = Health::new(true, start);
        assert_eq!(health.probed(gone(), start), None);
        assert_eq!(
            health.probed(gone(), start + SECOND),
            Some(Verdict::TakeOut("read-only".into()))
        );
        let mut health = Health::new(true, start);
        for second in 0..100 {
            assert_eq!(
                health.probed(Err(Trouble::Full), start + SECOND * second),
                None
            );
            assert_eq!(
                health.probed(Err(Trouble::Unknown), start + SECOND * second),
                None
            );
        }
    }

    #[test]
    fn it_comes_back_when_it_is_steady_and_later_each_time() {
        let start = Instant::now();
        let mut health = Health::new(true, start);
        let mut now = start;
        let mut outs = Vec::new();
        for _ in 0..3 {
            assert_eq!(health.probed(gone(), now), None);
            now += SECOND;
            assert!(matches!(
                health.probed(gone(), now),
                Some(Verdict::TakeOut(_))
            ));
            let out = now;
            while health.probed(Ok(()), now) != Some(Verdict::BringBack) {
                now += SECOND;
            }
            outs.push((now - out).as_secs());
            now += SECOND;
        }
        assert_eq!(outs, [5, 10, 20]);
    }

    #[test]
    fn errors_that_go_on_while_probes_go_well_are_too_many_at_some_time() {
        let start = Instant::now();
        let mut health = Health::new(true, start);
        let mut out = None;
        for second in 0..400_u32 {
            let now = start + SECOND * second;
            if second % 10 == 0 {
                health.error(now);
            }
            if health.probed(Ok(()), now).is_some() {
                out = Some(second);
                break;
            }
        }
        assert_eq!(out, Some(140));
        // Occasional errors are tolerated.
        let mut health = Health::new(true, start);
        for minute in 0..300_u32 {
            health.error(start + SECOND * 60 * minute);
            assert_eq!(health.probed(Ok(()), start + SECOND * 60 * minute), None);
        }
    }
}
