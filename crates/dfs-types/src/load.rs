//! Counters of the load that mounts and storage nodes report to the metadata leader.

use std::{ops::Range, time::Duration};

use crate::InodeId;

/// Number of latency buckets. See [`latency_bucket_us`].
pub const LATENCY_BUCKETS: usize = 48;
/// Maximum length of [`LoadReport::directories`].
pub const REPORT_DIRECTORIES_MAX: usize = 12;
/// Maximum length of [`LoadReport::unattributed_sample`].
pub const REPORT_SAMPLE_MAX: usize = 8;
/// Shortest interval between two reports of a client.
pub const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// How long after a report was due a client counts as idle. A shorter pause is averaged into the
/// next report.
pub const IDLE_AFTER: Duration = Duration::from_secs(2);

/// Base 2 logarithm of the start of bucket 1, in microseconds.
const FIRST_OCTAVE: u32 = 3;

/// Returns the latencies that `bucket` counts, in microseconds: 0..8, 8..12, 12..16, 16..24 and so
/// on, two buckets per power of two. The last bucket starts at 67 s and also counts all longer
/// latencies.
#[must_use]
pub fn latency_bucket_us(bucket: usize) -> Range<u64> {
    bucket_start_us(bucket)..bucket_start_us(bucket + 1)
}

fn bucket_start_us(bucket: usize) -> u64 {
    let Some(step) = bucket.checked_sub(1) else {
        return 0;
    };
    let octave = 1 << (FIRST_OCTAVE as usize + step / 2);
    octave + octave / 2 * (step as u64 % 2)
}

fn bucket_of(latency_us: u64) -> usize {
    let Some(octave) = latency_us
        .checked_ilog2()
        .filter(|log| *log >= FIRST_OCTAVE)
    else {
        return 0;
    };
    let upper_half = (latency_us >> (octave - 1)) & 1;
    let bucket = 1 + 2 * (octave - FIRST_OCTAVE) as usize + upper_half as usize;
    bucket.min(LATENCY_BUCKETS - 1)
}

/// The contribution of one completed operation to [`LoadCounters`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct OperationLoad {
    /// `None` if the duration does not measure the file system, as for a lock wait.
    pub latency: Option<Duration>,
    /// Bytes read.
    pub read_bytes: u64,
    /// Bytes written.
    pub written_bytes: u64,
    /// Whether the operation failed unexpectedly. A result such as ENOENT is not a failure.
    pub is_failure: bool,
}

/// Totals of a set of operations. All counters wrap around, so the difference between two readings
/// is correct for any uptime.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LoadCounters {
    /// Completed operations.
    pub operations: u64,
    /// Bytes read.
    pub read_bytes: u64,
    /// Bytes written.
    pub written_bytes: u64,
    /// Unexpected failures.
    pub errors: u64,
    /// Sum of the latencies in `latency_buckets`, in microseconds.
    pub latency_sum_us: u64,
    /// Number of operations by latency. See [`latency_bucket_us`].
    pub latency_buckets: [u32; LATENCY_BUCKETS],
}

impl Default for LoadCounters {
    fn default() -> Self {
        Self {
            operations: 0,
            read_bytes: 0,
            written_bytes: 0,
            errors: 0,
            latency_sum_us: 0,
            latency_buckets: [0; LATENCY_BUCKETS],
        }
    }
}

impl LoadCounters {
    /// Counts one operation.
    pub fn record(&mut self, operation: OperationLoad) {
        self.operations = self.operations.wrapping_add(1);
        self.read_bytes = self.read_bytes.wrapping_add(operation.read_bytes);
        self.written_bytes = self.written_bytes.wrapping_add(operation.written_bytes);
        self.errors = self.errors.wrapping_add(operation.is_failure.into());
        if let Some(latency) = operation.latency {
            let latency_us = u64::try_from(latency.as_micros()).unwrap_or(u64::MAX);
            self.latency_sum_us = self.latency_sum_us.wrapping_add(latency_us);
            let count = &mut self.latency_buckets[bucket_of(latency_us)];
            *count = count.wrapping_add(1);
        }
    }

    /// Returns the increase since the reading `earlier` of the same counters.
    #[must_use]
    pub fn since(&self, earlier: &Self) -> Self {
        Self {
            operations: self.operations.wrapping_sub(earlier.operations),
            read_bytes: self.read_bytes.wrapping_sub(earlier.read_bytes),
            written_bytes: self.written_bytes.wrapping_sub(earlier.written_bytes),
            errors: self.errors.wrapping_sub(earlier.errors),
            latency_sum_us: self.latency_sum_us.wrapping_sub(earlier.latency_sum_us),
            latency_buckets: std::array::from_fn(|bucket| {
                self.latency_buckets[bucket].wrapping_sub(earlier.latency_buckets[bucket])
            }),
        }
    }
}

/// Returns the weight by which load is ranked: the number of operations, plus one for every 128 KiB
/// of data.
#[must_use]
pub fn load_weight(operations: f64, bytes: f64) -> f64 {
    operations + bytes / f64::from(128 << 10)
}

/// The operations that a client has completed during one interval.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LoadReport {
    /// Length of the interval.
    pub duration: Duration,
    /// All operations.
    pub total: LoadCounters,
    /// The operations on the entries of the busiest directories.
    pub directories: Vec<(InodeId, LoadCounters)>,
    /// The operations on inodes whose directory the client does not know.
    pub unattributed: LoadCounters,
    /// The inodes of a uniform random sample of these operations. The leader divides `unattributed`
    /// evenly among their directories.
    pub unattributed_sample: Vec<InodeId>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_are_contiguous_and_contain_their_latencies() {
        assert_eq!(latency_bucket_us(0), 0..8);
        assert_eq!(latency_bucket_us(3), 16..24);
        for bucket in 0..LATENCY_BUCKETS {
            let range = latency_bucket_us(bucket);
            assert_eq!(bucket_of(range.start), bucket);
            assert_eq!(bucket_of(range.end - 1), bucket);
        }
        assert_eq!(latency_bucket_us(LATENCY_BUCKETS - 1).start / 1_000_000, 67);
        assert_eq!(bucket_of(u64::MAX), LATENCY_BUCKETS - 1);
    }

    #[test]
    fn difference_is_correct_after_wraparound() {
        let operation = OperationLoad {
            latency: Some(Duration::from_micros(5)),
            read_bytes: 10,
            ..OperationLoad::default()
        };
        let earlier = LoadCounters {
            read_bytes: u64::MAX,
            latency_buckets: [u32::MAX; LATENCY_BUCKETS],
            ..LoadCounters::default()
        };
        let mut later = earlier.clone();
        later.record(operation);
        let mut expected = LoadCounters::default();
        expected.record(operation);
        assert_eq!(later.since(&earlier), expected);
    }
}
