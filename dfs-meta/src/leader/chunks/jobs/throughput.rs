//! The moving average of the throughput of jobs. This module reads no clock: the caller passes the
//! time.

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

/// Length of the averaging window: long enough to smooth bursts of results, short enough to follow
/// a changed limit.
const WINDOW: Duration = Duration::from_secs(10);
/// Results within this time share a bucket.
const BUCKET: Duration = Duration::from_millis(100);
/// Time without a completed job after which a run counts as stopped. If twice the duration of the
/// last job is longer, that time applies instead.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// The totals of one run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RunSummary {
    /// Number of completed jobs.
    pub(crate) chunks: u64,
    /// Their total size in bytes.
    pub(crate) bytes: u64,
    /// Time from the first job to the last result.
    pub(crate) took: Duration,
}

/// The rate at which jobs complete.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Throughput {
    /// Jobs per second.
    pub(crate) chunks_per_s: f64,
    /// Bytes per second.
    pub(crate) bytes_per_s: f64,
}

#[derive(Clone, Copy, Debug)]
struct Bucket {
    start: Instant,
    chunks: u64,
    bytes: u64,
}

/// A run: a period in which jobs complete without long gaps.
#[derive(Debug)]
struct JobRun {
    started: Instant,
    last_result: Instant,
    last_job_duration: Duration,
    /// Start of the period that `buckets` covers.
    window_start: Instant,
    buckets: VecDeque<Bucket>,
    summary: RunSummary,
}

impl JobRun {
    fn is_idle(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.last_result)
            > IDLE_TIMEOUT.max(self.last_job_duration * 2)
    }
}

/// Measures completed jobs.
#[derive(Debug, Default)]
pub(crate) struct ThroughputMeter {
    current: Option<JobRun>,
    total_chunks: u64,
    total_bytes: u64,
}

impl ThroughputMeter {
    /// Returns the number of jobs completed under this leader, and their bytes.
    pub(crate) fn totals(&self) -> (u64, u64) {
        (self.total_chunks, self.total_bytes)
    }

    /// Returns the average over the recent window; zero if the run has stopped.
    pub(crate) fn rate(&self, now: Instant) -> Throughput {
        let Some(run) = self.current.as_ref().filter(|run| !run.is_idle(now)) else {
            return Throughput::default();
        };
        let seconds = now
            .saturating_duration_since(run.window_start)
            .max(BUCKET)
            .as_secs_f64();
        let chunks: u64 = run.buckets.iter().map(|bucket| bucket.chunks).sum();
        let bytes: u64 = run.buckets.iter().map(|bucket| bucket.bytes).sum();
        Throughput {
            chunks_per_s: chunks as f64 / seconds,
            bytes_per_s: bytes as f64 / seconds,
        }
    }

    /// Returns whether there is no run, or the run has stopped.
    pub(crate) fn is_idle(&self, now: Instant) -> bool {
        self.current.as_ref().is_none_or(|run| run.is_idle(now))
    }

    /// Returns the time since the current run started; zero if there is none.
    pub(crate) fn elapsed(&self, now: Instant) -> Duration {
        self.current.as_ref().map_or(Duration::ZERO, |run| {
            now.saturating_duration_since(run.started)
        })
    }

    /// Records that a job was planned. This starts a new run if the meter is idle.
    pub(super) fn job_started(&mut self, now: Instant) {
        self.current_or_new_run(now);
    }

    fn current_or_new_run(&mut self, now: Instant) -> &mut JobRun {
        self.current.take_if(|run| run.is_idle(now));
        self.current.get_or_insert_with(|| JobRun {
            started: now,
            last_result: now,
            last_job_duration: Duration::ZERO,
            window_start: now,
            buckets: VecDeque::new(),
            summary: RunSummary::default(),
        })
    }

    /// Records a job that has copied `bytes` and completed `duration` after it was issued.
    pub(super) fn job_completed(&mut self, bytes: u32, duration: Duration, now: Instant) {
        let bytes = u64::from(bytes);
        self.total_chunks += 1;
        self.total_bytes += bytes;

        let run = self.current_or_new_run(now.checked_sub(duration).unwrap_or(now));
        run.last_result = now;
        run.last_job_duration = duration;
        run.summary.chunks += 1;
        run.summary.bytes += bytes;
        run.summary.took = now.saturating_duration_since(run.started);
        match run.buckets.back_mut() {
            Some(bucket) if now.saturating_duration_since(bucket.start) < BUCKET => {
                bucket.chunks += 1;
                bucket.bytes += bytes;
            }
            _ => run.buckets.push_back(Bucket {
                start: now,
                chunks: 1,
                bytes,
            }),
        }
        while let Some(oldest) = run.buckets.front()
            && now.saturating_duration_since(oldest.start) > WINDOW
        {
            run.window_start = oldest.start;
            run.buckets.pop_front();
        }
    }

    /// Ends the current run and returns its summary, if any job of the run has completed.
    pub(super) fn finish(&mut self) -> Option<RunSummary> {
        let run = self.current.take_if(|run| run.summary.chunks > 0)?;
        Some(run.summary)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const JOB_DURATION: Duration = Duration::from_millis(20);

    #[test]
    fn rate_follows_a_change_within_the_window() {
        let mut now = Instant::now();
        let mut meter = ThroughputMeter::default();
        meter.job_started(now);
        for (interval_ms, expected) in [(10, 100.0), (500, 2.0)] {
            for _ in 0..15_000 / interval_ms {
                now += Duration::from_millis(interval_ms);
                meter.job_completed(1000, JOB_DURATION, now);
            }
            let rate = meter.rate(now);
            assert!(
                (rate.chunks_per_s / expected - 1.0).abs() < 0.05,
                "{rate:?}"
            );
            assert!(
                (rate.bytes_per_s / rate.chunks_per_s - 1000.0).abs() < 0.01,
                "{rate:?}"
            );
        }
    }

    #[test]
    fn slow_repair_has_a_rate_between_results() {
        let start = Instant::now();
        let mut meter = ThroughputMeter::default();
        meter.job_started(start);
        // One replica every 4 s, as with a limit of 1 MiB/s, sampled four times a second.
        for quarter in 1..200_u64 {
            let now = start + Duration::from_millis(250 * quarter);
            if quarter % 16 == 0 {
                meter.job_completed(4 << 20, JOB_DURATION, now);
            }
            if quarter > 16 {
                let rate = meter.rate(now).chunks_per_s;
                assert!(
                    (0.1..0.6).contains(&rate),
                    "{rate} replicas/s after {} ms",
                    250 * quarter
                );
            }
        }
    }

    #[test]
    fn jobs_longer_than_the_idle_timeout_form_one_repair() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut meter = ThroughputMeter::default();
        meter.job_started(start);
        for job in 1..20 {
            meter.job_completed(4 << 20, Duration::from_secs(8), at(job * 8));
            assert!(meter.rate(at(job * 8)).chunks_per_s > 0.05);
            assert!(meter.rate(at(job * 8 + 7)).chunks_per_s > 0.05);
        }
        let summary = meter.finish().expect("replicas were created");
        assert_eq!(
            (summary.chunks, summary.took),
            (19, Duration::from_secs(19 * 8))
        );
    }

    #[test]
    fn summary_is_returned_once() {
        let start = Instant::now();
        let mut meter = ThroughputMeter::default();
        assert_eq!(meter.finish(), None);
        meter.job_started(start);
        assert_eq!(meter.finish(), None, "no replica was created");
        meter.job_completed(5, JOB_DURATION, start + Duration::from_secs(1));
        meter.job_completed(7, JOB_DURATION, start + Duration::from_secs(2));
        assert_eq!(
            meter.finish(),
            Some(RunSummary {
                chunks: 2,
                bytes: 12,
                took: Duration::from_secs(2)
            })
        );
        assert_eq!(meter.finish(), None);
        meter.job_completed(1, JOB_DURATION, start + Duration::from_secs(3));
        assert_eq!(meter.finish().map(|summary| summary.chunks), Some(1));
        assert_eq!(meter.totals(), (3, 13));
    }

    #[test]
    fn stopped_repair_has_no_rate() {
        let start = Instant::now();
        let mut meter = ThroughputMeter::default();
        assert_eq!(meter.rate(start), Throughput::default());
        meter.job_started(start);
        meter.job_completed(1 << 20, JOB_DURATION, start + Duration::from_secs(1));
        assert!(meter.rate(start + Duration::from_secs(2)).bytes_per_s > 0.0);
        assert_eq!(
            meter.rate(start + Duration::from_secs(8)),
            Throughput::default()
        );
    }
}
