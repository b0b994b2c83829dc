//! Decides when a volume goes offline and when it comes back online, from the results of its
//! periodic health checks (*probes*) and from its I/O errors. This module does no I/O, and the
//! caller passes the time.
//!
//! ```text
//!            missing or replaced in two consecutive probes
//!   Online ──every probe fails for two probe intervals ───────────────► Offline
//!     ▲      errors in BAD_WINDOWS windows although probes succeed        │
//!     └───── probes succeed for one interval, after the hold-down ────────┘
//! ```
//!
//! A loose cable, a multipath failover or a full device queue cause transient errors, so a single
//! error is tolerated. Permanent conditions, such as a missing directory, are acted on sooner.
//!
//! The *hold-down time* is the minimum time that a volume stays offline. It starts at one probe
//! interval, and doubles each time the volume fails.

use std::{collections::VecDeque, time::Duration};

use tokio::time::Instant;

use super::probe::{ProbeError, Severity};

/// Number of consecutive probes with a permanent failure that take a volume offline.
const PERMANENT_PROBES: u32 = 2;
/// Number of probe intervals during which all probes must fail before transient errors take a
/// volume offline. With the default interval, that is longer than a multipath failover, and longer
/// than the disk faults that the simulation tests inject.
const TOLERATED_INTERVALS: u32 = 2;
/// Minimum number of failed probes during the `TOLERATED_INTERVALS`.
const FAILED_PROBES: u32 = 5;
/// Errors are counted in windows of this length.
const WINDOW: Duration = Duration::from_secs(10);
/// Number of windows with errors, among the last `WINDOWS` windows, at which a volume goes offline
/// even if its probes succeed.
const BAD_WINDOWS: usize = 15;
const WINDOWS: u32 = 30;
/// Maximum hold-down time of an offline volume.
const HOLD_DOWN_MAX: Duration = Duration::from_secs(3600);
/// Time online after which the hold-down time is reset.
const HOLD_DOWN_RESET: Duration = Duration::from_secs(24 * 3600);

/// A state change that the caller must apply to a volume.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum HealthAction {
    /// Take the volume offline, for the given reason.
    TakeOffline(String),
    /// Bring the volume online.
    BringOnline,
}

/// Recent probe results and errors of a volume.
#[derive(Debug)]
pub(super) struct VolumeHealth {
    online: bool,
    probe_interval: Duration,
    state_changed_at: Instant,
    hold_down: Duration,
    /// Start of the current run of successful probes.
    healthy_since: Option<Instant>,
    failing_since: Option<Instant>,
    failed_probes: u32,
    permanent_probes: u32,
    error_windows: VecDeque<Instant>,
}

impl VolumeHealth {
    pub(super) fn new(online: bool, probe_interval: Duration, now: Instant) -> Self {
        Self {
            online,
            probe_interval,
            state_changed_at: now,
            hold_down: probe_interval,
            healthy_since: None,
            failing_since: None,
            failed_probes: 0,
            permanent_probes: 0,
            error_windows: VecDeque::new(),
        }
    }

    /// Records an I/O error outside of a probe.
    pub(super) fn record_error(&mut self, now: Instant) {
        if self
            .error_windows
            .back()
            .is_none_or(|start| now.saturating_duration_since(*start) >= WINDOW)
        {
            self.error_windows.push_back(now);
        }
        while self
            .error_windows
            .front()
            .is_some_and(|start| now.saturating_duration_since(*start) > WINDOW * WINDOWS)
        {
            self.error_windows.pop_front();
        }
    }

    /// Evaluates a probe result. Each action is returned only once, so the caller must apply it
    /// before the next probe.
    pub(super) fn evaluate_probe(
        &mut self,
        probe_result: Result<(), ProbeError>,
        now: Instant,
    ) -> Option<HealthAction> {
        let Err(error) = probe_result else {
            return self.on_success(now);
        };
        match error.severity() {
            Severity::Full => return self.on_success(now),
            Severity::Inconclusive => return None,
            Severity::Permanent => self.permanent_probes += 1,
            Severity::Transient => self.permanent_probes = 0,
        }
        self.on_failure(now, error.to_string())
    }

    fn on_success(&mut self, now: Instant) -> Option<HealthAction> {
        self.failing_since = None;
        self.failed_probes = 0;
        self.permanent_probes = 0;
        let healthy_since = *self.healthy_since.get_or_insert(now);
        if self.online {
            if now.saturating_duration_since(self.state_changed_at) >= HOLD_DOWN_RESET {
                self.hold_down = self.probe_interval;
            }
            let too_many_errors = self.error_windows.len() >= BAD_WINDOWS;
            return too_many_errors
                .then(|| self.go_offline(now, "it keeps returning I/O errors".into()));
        }
        let is_steady = now.saturating_duration_since(healthy_since) >= self.probe_interval;
        let in_hold_down = now.saturating_duration_since(self.state_changed_at) < self.hold_down;
        (is_steady && !in_hold_down).then(|| {
            self.online = true;
            self.state_changed_at = now;
            self.hold_down = (self.hold_down * 2).min(HOLD_DOWN_MAX);
            HealthAction::BringOnline
        })
    }

    fn on_failure(&mut self, now: Instant, reason: String) -> Option<HealthAction> {
        self.healthy_since = None;
        self.failed_probes += 1;
        let failing_since = *self.failing_since.get_or_insert(now);
        if !self.online {
            return None;
        }
        let is_persistent = now.saturating_duration_since(failing_since)
            >= self.probe_interval * TOLERATED_INTERVALS
            && self.failed_probes >= FAILED_PROBES;
        (self.permanent_probes >= PERMANENT_PROBES || is_persistent)
            .then(|| self.go_offline(now, reason))
    }

    fn go_offline(&mut self, now: Instant, reason: String) -> HealthAction {
        self.online = false;
        self.state_changed_at = now;
        self.healthy_since = None;
        self.error_windows.clear();
        HealthAction::TakeOffline(reason)
    }

    /// Records a failed attempt to bring the volume online.
    pub(super) fn record_failed_recovery(&mut self, now: Instant) {
        self.online = false;
        self.state_changed_at = now;
        self.healthy_since = None;
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;
    use crate::test_support::PROBE_INTERVAL;

    const SECOND: Duration = Duration::from_secs(1);

    fn error() -> Result<(), ProbeError> {
        Err(ProbeError::Io(io::Error::other("EIO")))
    }

    fn permanent() -> Result<(), ProbeError> {
        Err(ProbeError::Replaced)
    }

    #[test]
    fn only_persistent_errors_take_volume_offline() {
        let start = Instant::now();
        let mut health = VolumeHealth::new(true, PROBE_INTERVAL, start);
        for second in 0..9 {
            health.record_error(start + SECOND * second);
            assert_eq!(
                health.evaluate_probe(error(), start + SECOND * second),
                None
            );
        }
        assert_eq!(
            health.evaluate_probe(Ok(()), start + SECOND * 9),
            None,
            "the error was transient"
        );
        let again = start + SECOND * 20;
        let actions: Vec<_> = (0..12)
            .map(|second| health.evaluate_probe(error(), again + SECOND * second))
            .collect();
        assert_eq!(actions.iter().position(Option::is_some), Some(10));
        assert_eq!(actions[10], Some(HealthAction::TakeOffline("EIO".into())));
        assert_eq!(actions[11], None, "once");
    }

    #[test]
    fn few_failed_probes_are_tolerated() {
        let start = Instant::now();
        let mut health = VolumeHealth::new(true, PROBE_INTERVAL, start);
        for n in 0..FAILED_PROBES - 1 {
            assert_eq!(
                health.evaluate_probe(error(), start + SECOND * 60 * n),
                None
            );
        }
    }

    #[test]
    fn permanent_error_needs_two_probes_and_full_disk_is_healthy() {
        let start = Instant::now();
        let mut health = VolumeHealth::new(true, PROBE_INTERVAL, start);
        assert_eq!(health.evaluate_probe(permanent(), start), None);
        assert_eq!(
            health.evaluate_probe(permanent(), start + SECOND),
            Some(HealthAction::TakeOffline(
                "a different disk is mounted in its place".into()
            ))
        );
        let mut health = VolumeHealth::new(true, PROBE_INTERVAL, start);
        for second in 0..100 {
            assert_eq!(
                health.evaluate_probe(
                    Err(io::Error::from_raw_os_error(libc::ENOSPC).into()),
                    start + SECOND * second
                ),
                None
            );
            assert_eq!(
                health.evaluate_probe(
                    Err(io::Error::from_raw_os_error(libc::EMFILE).into()),
                    start + SECOND * second
                ),
                None
            );
        }
    }

    #[test]
    fn hold_down_doubles_with_each_failure() {
        let start = Instant::now();
        let mut health = VolumeHealth::new(true, PROBE_INTERVAL, start);
        let mut now = start;
        let mut offline_seconds = Vec::new();
        for _ in 0..3 {
            assert_eq!(health.evaluate_probe(permanent(), now), None);
            now += SECOND;
            assert!(matches!(
                health.evaluate_probe(permanent(), now),
                Some(HealthAction::TakeOffline(_))
            ));
            let offline_at = now;
            while health.evaluate_probe(Ok(()), now) != Some(HealthAction::BringOnline) {
                now += SECOND;
            }
            offline_seconds.push((now - offline_at).as_secs());
            now += SECOND;
        }
        assert_eq!(offline_seconds, [5, 10, 20]);
    }

    #[test]
    fn frequent_errors_take_volume_offline_despite_good_probes() {
        let start = Instant::now();
        let mut health = VolumeHealth::new(true, PROBE_INTERVAL, start);
        let mut offline_second = None;
        for second in 0..400_u32 {
            let now = start + SECOND * second;
            if second % 10 == 0 {
                health.record_error(now);
            }
            if health.evaluate_probe(Ok(()), now).is_some() {
                offline_second = Some(second);
                break;
            }
        }
        assert_eq!(offline_second, Some(140));
        // Occasional errors are tolerated.
        let mut health = VolumeHealth::new(true, PROBE_INTERVAL, start);
        for minute in 0..300_u32 {
            health.record_error(start + SECOND * 60 * minute);
            assert_eq!(
                health.evaluate_probe(Ok(()), start + SECOND * 60 * minute),
                None
            );
        }
    }
}
