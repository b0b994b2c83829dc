//! Chooses the disk for a new chunk. This module does no I/O: the caller passes the state of the
//! disks.
//!
//! Each disk gets a share of the writes in proportion to its free space, but at most twice the
//! average. Without that cap, an empty disk among full ones would get nearly all writes, and the
//! node would write at the speed of one disk. A disk whose I/O queue is longer than the shortest
//! one gets a much smaller share.

use std::sync::atomic::{AtomicU64, Ordering};

/// Maximum share of the writes for one disk, as a multiple of the average share.
const BIAS_MAX: f64 = 2.0;
/// Divides the weight of a disk for each job by which its queue exceeds the shortest one. It is
/// large because a write that waits for one disk while another is idle wastes the time of a whole
/// transfer.
const QUEUE_PENALTY: f64 = 256.0;
/// Limits the exponent of [`QUEUE_PENALTY`], so that no weight is rounded to 0.
const EXCESS_JOBS_MAX: usize = 64;
/// 2^64 divided by the golden ratio.
const GOLDEN_STEP: u64 = 0x9e37_79b9_7f4a_7c15;

/// The state of a disk that may get a chunk.
#[derive(Clone, Copy, Debug)]
pub(super) struct DiskCandidate {
    pub(super) available_bytes: u64,
    /// Jobs that a new write would have to wait for.
    pub(super) jobs: usize,
}

/// Returns the relative weight of each disk, which is 0 only for a full one.
pub(super) fn weights(disks: &[DiskCandidate]) -> Vec<f64> {
    let mut by_space: Vec<usize> = (0..disks.len()).collect();
    by_space.retain(|at| disks[*at].available_bytes > 0);
    by_space.sort_by_key(|at| disks[*at].available_bytes);
    let shortest_queue = by_space.iter().map(|at| disks[*at].jobs).min().unwrap_or(0);
    let share_max = BIAS_MAX / by_space.len() as f64;
    let space_of = |at: &usize| u128::from(disks[*at].available_bytes);
    let mut space_left: u128 = by_space.iter().map(space_of).sum();
    let mut share_left = 1.0;
    let mut weights = vec![0.0; disks.len()];
    // Start with the emptiest disk. If its share is capped, the excess is then divided among the
    // remaining disks.
    for at in by_space.iter().rev() {
        let fraction = space_of(at) as f64 / space_left as f64;
        let share = f64::min(share_left * fraction, share_max).max(f64::EPSILON);
        share_left -= share;
        space_left -= space_of(at);
        let excess_jobs = (disks[*at].jobs - shortest_queue).min(EXCESS_JOBS_MAX);
        weights[*at] = share / QUEUE_PENALTY.powi(excess_jobs as i32);
    }
    weights
}

/// Draws disks in proportion to their weights.
///
/// The draws are quasi-random: the multiples of the golden ratio modulo 1 (a Weyl sequence). Unlike
/// independent draws, they have no runs in which one disk gets many chunks in a row.
#[derive(Debug, Default)]
pub(super) struct DiskSampler {
    position: AtomicU64,
}

impl DiskSampler {
    /// Returns an index into `weights`, or `None` if all of them are 0.
    pub(super) fn draw(&self, weights: &[f64]) -> Option<usize> {
        let last = weights.iter().rposition(|weight| *weight > 0.0)?;
        let position = self.position.fetch_add(GOLDEN_STEP, Ordering::Relaxed);
        let mut point = position as f64 / u64::MAX as f64 * weights.iter().sum::<f64>();
        let drawn = weights.iter().position(|weight| {
            point -= weight;
            point < 0.0
        });
        Some(drawn.unwrap_or(last))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn idle(available: &[u64]) -> Vec<DiskCandidate> {
        let disk = |bytes: &u64| DiskCandidate {
            available_bytes: *bytes,
            jobs: 0,
        };
        available.iter().map(disk).collect()
    }

    /// Checks how 1200 chunks are distributed.
    #[track_caller]
    fn assert_counts(disks: &[DiskCandidate], expected: &[usize]) {
        let sampler = DiskSampler::default();
        let mut counts = vec![0_usize; disks.len()];
        for _ in 0..1200 {
            counts[sampler.draw(&weights(disks)).expect("a disk has space")] += 1;
        }
        let is_close = |(count, expected): (&usize, &usize)| count.abs_diff(*expected) <= 4;
        assert!(counts.iter().zip(expected).all(is_close), "{counts:?}");
    }

    #[test]
    fn writes_follow_the_free_space() {
        assert_counts(&idle(&[100, 200, 0, 300]), &[200, 400, 0, 600]);
        let full = weights(&idle(&[0, 0]));
        assert_eq!(DiskSampler::default().draw(&full), None);
    }

    #[test]
    fn empty_disk_gets_at_most_twice_the_average() {
        let mut available = [1; 12];
        available[5] = 1 << 44;
        let mut expected = [91; 12];
        expected[5] = 200;
        assert_counts(&idle(&available), &expected);
    }

    #[test]
    fn disk_with_a_longer_queue_gets_less() {
        let mut disks = idle(&[100, 100, 100]);
        for (disk, jobs) in disks.iter_mut().zip([1000, 1001, 5000]) {
            disk.jobs = jobs;
        }
        assert_counts(&disks, &[1195, 5, 0]);
    }

    #[test]
    fn burst_keeps_the_old_disks_busy() {
        let mut disks = idle(&[10; 12]);
        disks[11].available_bytes = 50;
        let sampler = DiskSampler::default();
        for _ in 0..96 {
            let drawn = sampler.draw(&weights(&disks)).expect("a disk has space");
            disks[drawn].jobs += 1;
        }
        assert!(disks.iter().all(|disk| disk.jobs <= 9), "{disks:?}");
    }
}
