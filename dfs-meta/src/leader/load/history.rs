//! The total load of the last hour, in samples of fixed length.
//!
//! A measurement that covers N seconds is spread over the N seconds that follow its arrival. The
//! history therefore lags by one report. In return, it preserves the totals, a completed sample
//! never changes, and a constant load gives constant samples although the reports are not aligned
//! with the samples.

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

use dfs_proto::v1;

use super::rates::{LoadMeasurement, LoadRates};
use crate::leader::nanos;

/// Length of one sample.
pub(crate) const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);
/// Number of completed samples that are kept: one hour.
const SAMPLES_MAX: usize = 360;
/// A measurement that covers more than this time is spread over only this time, which bounds the
/// number of open samples.
const SPREAD_MAX: Duration = Duration::from_secs(60);

/// The kind of process that has made a measurement.
#[derive(Clone, Copy, Debug)]
pub(super) enum LoadSource {
    Client,
    Node,
}

#[derive(Default)]
struct OpenSample {
    clients: LoadRates,
    nodes: LoadRates,
}

pub(super) struct LoadHistory {
    completed: VecDeque<v1::LoadSample>,
    /// The current sample, and the future ones that measurements extend into.
    open: VecDeque<OpenSample>,
    /// Start of the first open sample.
    open_since: Instant,
}

impl LoadHistory {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            completed: VecDeque::new(),
            open: VecDeque::new(),
            open_since: now,
        }
    }

    pub(super) fn record(&mut self, source: LoadSource, measured: &LoadMeasurement, now: Instant) {
        let spread = measured.duration().min(SPREAD_MAX);
        let start = now.saturating_duration_since(self.open_since);
        // `start` lies beyond the first open sample only if `advance` has not been called in time.
        // Clamp it, so that the number of open samples stays bounded even then.
        let start = start.min(SPREAD_MAX);
        let end = start + spread;
        let mut index = 0;
        let mut sample_start = Duration::ZERO;
        while sample_start < end {
            if index == self.open.len() {
                self.open.push_back(OpenSample::default());
            }
            let sample_end = sample_start + SAMPLE_INTERVAL;
            let overlap = end.min(sample_end).saturating_sub(start.max(sample_start));
            let rates = match source {
                LoadSource::Client => &mut self.open[index].clients,
                LoadSource::Node => &mut self.open[index].nodes,
            };
            let factor = overlap.div_duration_f64(spread) / SAMPLE_INTERVAL.as_secs_f64();
            rates.add(measured.counters(), factor);
            index += 1;
            sample_start = sample_end;
        }
    }

    /// Completes the samples that have ended by `now`. `now_ns` is the same instant on the
    /// cluster's wall clock, in nanoseconds since the Unix epoch, and is used for the timestamps of
    /// the samples.
    pub(super) fn advance(&mut self, now: Instant, now_ns: i64) {
        while self.open_since + SAMPLE_INTERVAL <= now {
            self.open_since += SAMPLE_INTERVAL;
            let sample = self.open.pop_front().unwrap_or_default();
            if self.completed.len() == SAMPLES_MAX {
                self.completed.pop_front();
            }
            self.completed.push_back(v1::LoadSample {
                end_ns: now_ns.saturating_sub(nanos(now - self.open_since)),
                client_total: Some(sample.clients.to_wire()),
                node_total: Some(sample.nodes.to_wire()),
            });
        }
    }

    /// Returns the completed samples that end after `after_ns`, in nanoseconds since the Unix
    /// epoch, oldest first.
    pub(super) fn samples_after(&self, after_ns: i64) -> Vec<v1::LoadSample> {
        let samples = self.completed.iter().copied();
        samples.filter(|sample| sample.end_ns > after_ns).collect()
    }
}
