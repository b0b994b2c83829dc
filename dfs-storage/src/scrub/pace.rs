//! Throttles the scrub and measures its rate. This module does no I/O, and the caller passes the
//! time.
//!
//! The method is that of the "tranquilizer" in the Garage object store. A *step* verifies one
//! chunk, and the delay after it is a multiple (the *tranquility*) of the average step time. The
//! scrub therefore uses a fixed share of an idle disk's time. The delay shrinks, down to zero, if
//! the pass over all chunks would otherwise miss its deadline. On a busy disk, the I/O queue limits
//! the scrub further.

use std::{collections::VecDeque, time::Duration};

use tokio::time::Instant;

/// Weight of the newest step in the exponential moving average.
const AVERAGE_WEIGHT: f64 = 0.125;
/// Fraction of the remaining time to plan for. The rest is a margin for interruptions.
const PLANNED_TIME_FRACTION: f64 = 0.8;
/// Maximum delay between two steps. Progress is updated only by a step, so this bounds the age of
/// the reported progress.
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// Window over which the rate is measured.
const RATE_SPAN: Duration = Duration::from_secs(60);
/// Minimum time between two samples.
const SAMPLE_GAP: Duration = Duration::from_millis(500);

/// The remaining work and time of a pass.
#[derive(Clone, Copy, Debug)]
pub(super) struct RemainingWork {
    /// Estimated number of chunks.
    pub(super) chunks: f64,
    /// Time until the deadline; `None` if there is none.
    pub(super) time: Option<Duration>,
}

/// The rate of a pass.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) struct ScrubRate {
    pub(super) bytes_per_s: f64,
    /// Fraction of the pass per second.
    pub(super) done_per_s: f64,
}

impl ScrubRate {
    /// Returns the remaining time of a pass whose completed fraction is `done`.
    pub(super) fn eta(&self, done: f64) -> Option<Duration> {
        let seconds = (1.0 - done) / self.done_per_s;
        (self.done_per_s > 0.0)
            .then(|| Duration::try_from_secs_f64(seconds).ok())
            .flatten()
    }
}

#[derive(Debug)]
pub(super) struct ScrubPacer {
    tranquility: f64,
    /// Average time of a step in seconds.
    average_step_s: Option<f64>,
    samples: VecDeque<(Instant, u64, f64)>,
}

impl ScrubPacer {
    pub(super) fn new(tranquility: f64) -> Self {
        Self {
            tranquility,
            average_step_s: None,
            samples: VecDeque::new(),
        }
    }

    /// Records the duration of a step.
    pub(super) fn record_step(&mut self, duration: Duration) {
        let duration = duration.as_secs_f64();
        self.average_step_s = Some(self.average_step_s.map_or(duration, |average| {
            average + (duration - average) * AVERAGE_WEIGHT
        }));
    }

    /// Returns the delay before the next step.
    pub(super) fn next_delay(&self, remaining: RemainingWork) -> Duration {
        let average = self.average_step_s.unwrap_or(0.0);
        let preferred_s = average * self.tranquility;
        let max_s = remaining.time.map_or(f64::INFINITY, |time| {
            (time.as_secs_f64() * PLANNED_TIME_FRACTION / remaining.chunks.max(1.0) - average)
                .max(0.0)
        });
        Duration::try_from_secs_f64(preferred_s.min(max_s))
            .unwrap_or(PAUSE_MAX)
            .min(PAUSE_MAX)
    }

    /// Records the progress of the pass.
    pub(super) fn record_progress(&mut self, now: Instant, bytes: u64, done: f64) {
        let is_new = self
            .samples
            .back()
            .is_none_or(|(at, ..)| now.saturating_duration_since(*at) >= SAMPLE_GAP);
        if is_new {
            self.samples.push_back((now, bytes, done));
        }
        while self.samples.len() > 2
            && self
                .samples
                .front()
                .is_some_and(|(at, ..)| now.saturating_duration_since(*at) > RATE_SPAN)
        {
            self.samples.pop_front();
        }
    }

    pub(super) fn reset_rate(&mut self) {
        self.samples.clear();
    }

    /// Returns the rate over the last minute, or `None` if there was no progress.
    pub(super) fn rate(&self, now: Instant) -> Option<ScrubRate> {
        let (from, from_bytes, from_done) = self.samples.front()?;
        let (_, bytes, done) = self.samples.back()?;
        // Measure up to now, so that the rate of a stalled scrub decays.
        let seconds = now.saturating_duration_since(*from).as_secs_f64();
        let bytes = bytes.saturating_sub(*from_bytes);
        (bytes > 0 && seconds > 0.0).then(|| ScrubRate {
            bytes_per_s: bytes as f64 / seconds,
            done_per_s: (done - from_done) / seconds,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);
    const NO_DEADLINE: RemainingWork = RemainingWork {
        chunks: 1000.0,
        time: None,
    };

    fn paced(step: Duration) -> ScrubPacer {
        let mut pace = ScrubPacer::new(4.0);
        (0..50).for_each(|_| pace.record_step(step));
        pace
    }

    #[test]
    fn delay_scales_with_step_time() {
        assert_eq!(
            ScrubPacer::new(4.0).next_delay(NO_DEADLINE),
            Duration::ZERO,
            "no step was recorded"
        );
        let pace = paced(10 * MS);
        assert_eq!(pace.next_delay(NO_DEADLINE).as_millis(), 40);
        assert_eq!(
            paced(Duration::from_secs(100)).next_delay(NO_DEADLINE),
            PAUSE_MAX
        );
    }

    #[test]
    fn deadline_shortens_delay_to_zero() {
        let pace = paced(10 * MS);
        let left = |seconds| RemainingWork {
            chunks: 1000.0,
            time: Some(Duration::from_secs(seconds)),
        };
        assert_eq!(
            pace.next_delay(left(1000)).as_millis(),
            40,
            "the deadline is far away"
        );
        assert_eq!(pace.next_delay(left(25)).as_millis(), 10, "20 ms per chunk");
        assert_eq!(pace.next_delay(left(10)), Duration::ZERO);
        assert_eq!(pace.next_delay(left(0)), Duration::ZERO, "overdue");
    }

    /// If the disk is fast enough, a pass meets its deadline.
    #[test]
    fn pass_meets_its_deadline() {
        for (chunks, seconds) in [(1000, 1000), (1000, 100), (100, 2), (5000, 90)] {
            let mut pace = ScrubPacer::new(4.0);
            let mut left = Duration::from_secs(seconds);
            for n in 0..chunks {
                pace.record_step(10 * MS);
                let rest = RemainingWork {
                    chunks: f64::from(chunks - n),
                    time: Some(left),
                };
                left = left
                    .checked_sub(10 * MS + pace.next_delay(rest))
                    .expect("in time");
            }
        }
    }

    #[test]
    fn rate_covers_last_minute_and_yields_eta() {
        let t0 = Instant::now();
        let mut pace = ScrubPacer::new(4.0);
        assert_eq!(pace.rate(t0), None);
        for second in 0..200_u32 {
            let factor = if second < 100 { 1 } else { 10 };
            let bytes = u64::from(second.min(100) + second.saturating_sub(100) * factor);
            pace.record_progress(
                t0 + Duration::from_secs(second.into()),
                bytes,
                bytes as f64 / 2000.0,
            );
        }
        let rate = pace
            .rate(t0 + Duration::from_secs(199))
            .expect("the value is present");
        assert!((rate.bytes_per_s - 10.0).abs() < 0.5, "{rate:?}");
        let eta = rate.eta(0.5).expect("has an ETA").as_secs();
        assert!((98..=102).contains(&eta), "{eta}");
        let still = pace
            .rate(t0 + Duration::from_secs(400))
            .expect("the value is present");
        assert!(still.bytes_per_s < 3.0, "the rate decays: {still:?}");
    }
}
