//! Measures how fast copies are made, over a sliding window, and estimates how long the rest will take. Pure.
//!
//! A small chunk costs more than its bytes, because each chunk also needs a file that is opened, synced and renamed, an
//! answer and a record. So the remaining time is estimated by *effort*: the bytes plus a fixed amount for each chunk.
//!
//! Results come in bursts, because a disk syncs many files at once, but bytes reach the disks evenly. So the end is
//! predicted from what has arrived, which sources report along with each result: a straight line is fitted to it and
//! extended until it reaches the total. Between two reports, the remaining time counts down like a clock.
//!
//! The constants were fitted to 60 repairs of 1.5 to 4 seconds, most of them of 800 MB in chunks of 4 MiB.

use std::{
    collections::{HashMap, VecDeque},
    time::{Duration, Instant},
};

use dfs_common::NodeId;

/// Longest time over which the rate is measured. Long enough to even out the bursts of results, short enough to follow
/// a changed limit.
const WINDOW_MAX: Duration = Duration::from_secs(10);
/// Share of its age, in percent, over which the rate of a younger repair is measured.
const RECENT_PERCENT: u32 = 75;
/// Shortest time over which the rate is measured.
const WINDOW_MIN: Duration = Duration::from_millis(300);
/// Fewest results in that part of a young repair. With fewer, its whole age counts.
const RECENT_MIN: usize = 4;
/// Results within this time are counted together.
const STEP_TIME: Duration = Duration::from_millis(20);
/// After this long without a result, or after twice the time of the last copy if that is longer, the repair has stopped
/// and the next one is measured from scratch.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// Part of the time until the first copy is made in which no bytes arrive yet, because connections and buffers are
/// being set up.
const START_PART: f64 = 0.4;
/// Upper limit of the time without bytes: if the first copy takes longer, the rest of it is spent on copying.
const START_TIME_MAX: Duration = Duration::from_millis(200);
/// Weight of the start, relative to the total weight of all later marks. It stabilizes the line while there are few
/// marks.
const START_WEIGHT: f64 = 0.06;
/// Part of the time since the start whose marks are ignored.
const WARM_UP_PART: f64 = 0.4;
/// Time from the last arrival until its result is recorded.
const RESULT_DELAY: Duration = Duration::from_millis(45);
/// The estimate is at least this part of the time that all missing copies would take at the measured rate.
const REST_PART_MIN: f64 = 0.3;
/// Fixed cost of a chunk, as the number of bytes that could be copied in the same time.
const CHUNK_EFFORT_BYTES: u64 = 128 << 10;

#[derive(Clone, Copy, Debug)]
struct Step {
    /// When the first result came in.
    at: Instant,
    /// When the last result came in.
    end: Instant,
    chunks: u64,
    bytes: u64,
}

/// The total effort that had arrived at a certain time.
#[derive(Clone, Copy, Debug)]
struct Mark {
    /// Reports since then are counted together.
    since: Instant,
    at: Instant,
    effort: u64,
}

/// Recent results of repairs.
#[derive(Debug, Default)]
pub struct Progress {
    /// When the current repair began.
    began: Option<Instant>,
    last: Option<Instant>,
    /// How long the last copy took, from the order to the result.
    last_took: Duration,
    /// Contains at least the last [`RECENT_MIN`].
    steps: VecDeque<Step>,
    /// For each source, the effort of its copies that has arrived but is not recorded yet.
    arrived: HashMap<NodeId, u64>,
    /// Contains at least the last [`RECENT_MIN`].
    marks: VecDeque<Mark>,
    /// The mark before the first of `marks`.
    start: Option<Mark>,
    /// What was made since the repair began.
    made: RepairSummary,
    /// Copies made by all repairs of this leadership, and their bytes.
    made_in_all: (u64, u64),
    /// Whether something was made since the repair began and its end was not reported yet.
    untold: bool,
}

/// What a repair has made.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RepairSummary {
    /// Copies.
    pub chunks: u64,
    /// Their bytes.
    pub bytes: u64,
    /// From the first job to the last result.
    pub took: Duration,
}

/// How fast copies are made.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Throughput {
    /// Copies a second.
    pub chunks_per_s: f64,
    /// Bytes a second.
    pub bytes_per_s: f64,
}

impl Progress {
    /// Copies made by all repairs of this leadership, and their bytes.
    #[must_use]
    pub fn made_in_all(&self) -> (u64, u64) {
        self.made_in_all
    }

    /// How long the last copy took, from the order to the result.
    pub(super) fn last_took(&self) -> Duration {
        self.last_took
    }

    /// How long the current repair has lasted.
    pub(super) fn lasts(&self, now: Instant) -> Duration {
        self.began
            .map_or(Duration::ZERO, |began| now.saturating_duration_since(began))
    }

    /// A job was planned. If no repair is in progress, one begins.
    pub(super) fn begin(&mut self, now: Instant) {
        if self.last.is_none_or(|last| self.is_over(last, now)) {
            self.began = Some(now);
            self.last = Some(now);
            self.made = RepairSummary::default();
            self.untold = false;
            self.last_took = Duration::ZERO;
            self.steps.clear();
            self.arrived.clear();
            self.marks.clear();
            self.start = None;
        }
    }

    /// `source` reports copies that it has made, the first of which was ordered at `since`, and copies that it is still
    /// making. `effort` is what has arrived of both together. [`Progress::note`] must follow for each copy that was
    /// made.
    pub(super) fn arrived(
        &mut self,
        source: NodeId,
        effort: u64,
        since: Option<Instant>,
        now: Instant,
    ) {
        if let Some(since) = since {
            self.begin(since);
            self.last = Some(now);
            let start = since
                + now
                    .saturating_duration_since(since)
                    .mul_f64(START_PART)
                    .min(START_TIME_MAX);
            self.start.get_or_insert(Mark {
                since,
                at: start,
                effort: 0,
            });
        } else if self.start.is_none() {
            return; // no copy of a repair was made yet, so the report is about moves or failed copies
        }
        if effort > 0 {
            self.arrived.insert(source, effort);
        } else {
            self.arrived.remove(&source);
        }
        let effort =
            effort_of(self.made.chunks, self.made.bytes) + self.arrived.values().sum::<u64>();
        // Bytes may be lost together with their source, but the line must not fall.
        let effort = effort.max(self.marks.back().map_or(0, |mark| mark.effort));
        match self.marks.back_mut() {
            Some(mark) if now.saturating_duration_since(mark.since) < STEP_TIME => {
                (mark.at, mark.effort) = (now, effort)
            }
            _ => self.marks.push_back(Mark {
                since: now,
                at: now,
                effort,
            }),
        }
        let is_old = |mark: &Mark| now.saturating_duration_since(mark.at) > WINDOW_MAX;
        while self.marks.len() > RECENT_MIN && self.marks.front().is_some_and(is_old) {
            self.start = self.marks.pop_front();
        }
    }

    /// `source` has no more copies in progress.
    pub(super) fn forget(&mut self, source: NodeId) {
        self.arrived.remove(&source);
    }

    /// A copy was made by `source`, `took` after it was ordered.
    pub(super) fn note(&mut self, source: NodeId, bytes: u32, took: Duration, now: Instant) {
        self.begin(now.checked_sub(took).unwrap_or(now));
        if let Some(arrived) = self.arrived.get_mut(&source) {
            *arrived = arrived.saturating_sub(effort_of(1, bytes.into()));
        }
        self.last_took = took;
        self.last = Some(now);
        self.untold = true;
        self.made.chunks += 1;
        self.made.bytes += u64::from(bytes);
        self.made.took = now.saturating_duration_since(self.began.unwrap_or(now));
        self.made_in_all.0 += 1;
        self.made_in_all.1 += u64::from(bytes);
        match self.steps.back_mut() {
            Some(step) if now.saturating_duration_since(step.at) < STEP_TIME => {
                step.end = now;
                step.chunks += 1;
                step.bytes += u64::from(bytes);
            }
            _ => self.steps.push_back(Step {
                at: now,
                end: now,
                chunks: 1,
                bytes: bytes.into(),
            }),
        }
        let is_old = |step: &Step| now.saturating_duration_since(step.at) > WINDOW_MAX;
        while self.steps.len() > RECENT_MIN && self.steps.front().is_some_and(is_old) {
            self.steps.pop_front();
        }
    }

    /// No chunk lacks copies any more. Returns, once, what the repair has made that ended with this.
    pub(in crate::leader) fn end(&mut self) -> Option<RepairSummary> {
        let ended = std::mem::take(&mut self.untold).then_some(self.made);
        if ended.is_some() {
            self.began = None;
            self.last = None;
        }
        ended
    }

    /// The time over which the rate is measured now.
    fn window(&self, age: Duration, now: Instant) -> Duration {
        let recent = (age * RECENT_PERCENT / 100).clamp(WINDOW_MIN, WINDOW_MAX);
        if self.within(recent, now).count() >= RECENT_MIN {
            recent
        } else {
            age
        }
    }

    fn within(&self, window: Duration, now: Instant) -> impl Iterator<Item = &Step> + Clone {
        self.steps
            .iter()
            .filter(move |step| now.saturating_duration_since(step.at) <= window)
    }

    /// The rate over the window, starting from its first result, because before that the jobs were on their way to
    /// their nodes. Zero if the repair has stopped.
    #[must_use]
    pub fn rate(&self, now: Instant) -> Throughput {
        let Some(age) = self.age(now) else {
            return Throughput::default();
        };
        let window = self.window(age, now);
        let mut steps = self.within(window, now).peekable();
        let first = steps
            .peek()
            .map(|step| now.saturating_duration_since(step.at));
        let count = steps.clone().count();
        // The copies of the first result were made before this span, so they are skipped as soon as there are enough
        // others.
        let (skipped, span) = if count > 2 {
            (1, first.unwrap_or(age))
        } else {
            (0, age.min(window))
        };
        let (chunks, bytes) = steps.skip(skipped).fold((0, 0), |(chunks, bytes), step| {
            (chunks + step.chunks, bytes + step.bytes)
        });
        let span = span.max(STEP_TIME).as_secs_f64();
        Throughput {
            chunks_per_s: chunks as f64 / span,
            bytes_per_s: bytes as f64 / span,
        }
    }

    /// How long the repair has been going on; `None` if there is none.
    pub(super) fn age(&self, now: Instant) -> Option<Duration> {
        self.last
            .filter(|last| !self.is_over(*last, now))
            .and(self.began)
            .map(|began| now.saturating_duration_since(began))
    }

    fn is_over(&self, last: Instant, now: Instant) -> bool {
        now.saturating_duration_since(last) > IDLE_TIMEOUT.max(self.last_took * 2)
    }

    /// Time until `chunks` more copies with `bytes` in total are made; `None` if there is no progress, and for moves.
    #[must_use]
    pub fn eta(&self, chunks: u64, bytes: u64, now: Instant) -> Option<Duration> {
        if chunks == 0 {
            return Some(Duration::ZERO);
        }
        self.age(now)?;
        let start = self.start?;
        let lacking = effort_of(chunks, bytes);
        let total = effort_of(self.made.chunks, self.made.bytes) + lacking;
        let whole = total.saturating_sub(start.effort) as f64;
        // The last report alone would make the estimate jump, so the line from before it counts just as much.
        let latest = self.line(start, 0, now);
        let before = self.line(start, 1, now);
        let (_, _, s_each) = latest.or(before)?;
        let ends = latest
            .into_iter()
            .chain(before)
            .map(|(at, effort, s_each)| at + (whole - effort) * s_each);
        let (count, sum) = ends.fold((0, 0.0), |(count, sum), end| (count + 1, sum + end));
        let passed = now.saturating_duration_since(start.at).as_secs_f64();
        let rest = sum / f64::from(count) + RESULT_DELAY.as_secs_f64() - passed;
        let least = lacking as f64 * s_each * REST_PART_MIN;
        // A century is as good as never, and a `Duration` has a maximum.
        Some(Duration::from_secs_f64(rest.max(least).min(3e9)))
    }

    /// The line through the later marks, as returned by [`Line::middle`]. Its x-axis is the seconds since `start`,
    /// which the line passes roughly through. Ignores the last `without` marks.
    fn line(&self, start: Mark, without: usize, now: Instant) -> Option<(f64, f64, f64)> {
        let after = |at: Instant| at.saturating_duration_since(start.at).as_secs_f64();
        let count = self.marks.len().checked_sub(without)?;
        let later = after(self.marks.get(count).map_or(now, |next| next.at)) * WARM_UP_PART;
        let mut line = Line::default();
        for (i, mark) in self.marks.iter().take(count).enumerate() {
            if after(mark.at) >= later || i + 1 == count {
                line.add(
                    after(mark.at),
                    mark.effort.saturating_sub(start.effort) as f64,
                    1.0,
                );
            }
        }
        line.add(0.0, 0.0, line.weight * START_WEIGHT);
        line.middle()
    }
}

/// The straight line that fits points best (least squares), as sums over them.
#[derive(Default)]
struct Line {
    weight: f64,
    x: f64,
    y: f64,
    xx: f64,
    xy: f64,
}

impl Line {
    fn add(&mut self, x: f64, y: f64, weight: f64) {
        self.weight += weight;
        self.x += weight * x;
        self.y += weight * y;
        self.xx += weight * x * x;
        self.xy += weight * x * y;
    }

    /// A point on the line, and the inverse of its slope; `None` if the line does not rise or is vertical.
    fn middle(&self) -> Option<(f64, f64, f64)> {
        let x = self.x / self.weight;
        let y = self.y / self.weight;
        let xx = self.xx - self.x * x;
        let xy = self.xy - self.x * y;
        (xx > 1e-9 && xy > 0.0).then(|| (x, y, xx / xy))
    }
}

/// The cost of copies, in bytes.
pub(super) fn effort_of(chunks: u64, bytes: u64) -> u64 {
    bytes + chunks * CHUNK_EFFORT_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Time that one copy takes.
    const TOOK: Duration = Duration::from_millis(20);

    /// A copy is made, and its source has no others in progress.
    fn made(progress: &mut Progress, bytes: u32, took: Duration, now: Instant) {
        let since = now.checked_sub(took);
        progress.arrived(NodeId(1), effort_of(1, bytes.into()), since, now);
        progress.note(NodeId(1), bytes, took, now);
    }

    /// Makes copies of these lengths one after the other. Each takes the time that matches its effort; results come in
    /// bursts.
    fn replay(lengths: &[u32], bytes_per_s: f64) {
        let start = Instant::now();
        let mut progress = Progress::default();
        progress.begin(start);
        let effort = |length: u32| f64::from(length) + CHUNK_EFFORT_BYTES as f64;
        let total: f64 = lengths.iter().map(|l| effort(*l)).sum::<f64>() / bytes_per_s;
        let end = start + Duration::from_secs_f64(total);
        let mut at = 0.0;
        for (i, length) in lengths.iter().enumerate() {
            at += effort(*length) / bytes_per_s;
            // Results are reported in batches of 20 ms.
            let now = start + Duration::from_secs_f64((at / 0.02).ceil() * 0.02);
            made(&mut progress, *length, TOOK, now);
            if at > total / 2.0 && at < total * 0.95 {
                let left = &lengths[i + 1..];
                let eta = progress.eta(
                    left.len() as u64,
                    left.iter().map(|l| u64::from(*l)).sum(),
                    now,
                );
                let eta = eta.expect("it moves").as_secs_f64();
                let real = (end - now.min(end)).as_secs_f64();
                assert!(
                    (eta - real).abs() <= real * 0.3 + 0.05,
                    "{eta} s told, {real} s left, at {at} of {total}"
                );
            }
        }
    }

    #[test]
    fn from_the_middle_on_the_rest_is_told_within_a_third() {
        replay(&[4 << 20; 180], 800e6);
        replay(&[16 << 10; 20_000], 400e6);
        let mixed: Vec<u32> = (0..300u32)
            .map(|i| if i % 3 == 0 { 4 << 20 } else { 8 << 10 })
            .collect();
        replay(&mixed, 50e6);
        replay(&[4 << 20; 500], 40e6);
    }

    #[test]
    fn the_time_that_jobs_take_to_reach_their_nodes_does_not_count() {
        let start = Instant::now();
        let mut progress = Progress::default();
        progress.begin(start);
        // Half a second passes before the first of 100 copies is made, then one comes every 10 ms.
        let at = |copies: u64| start + Duration::from_millis(500 + 10 * copies);
        (0..50).for_each(|copy| made(&mut progress, 4 << 20, TOOK, at(copy)));
        let eta = progress
            .eta(50, 50 * (4 << 20), at(49))
            .expect("it moves")
            .as_secs_f64();
        assert!(
            (0.4..0.6).contains(&eta),
            "{eta} s for what takes half a second"
        );
    }

    #[test]
    fn what_has_arrived_counts_while_disks_hold_the_results_back() {
        let start = Instant::now();
        let mut progress = Progress::default();
        progress.begin(start);
        // 200 copies arrive within 2 s, one every 10 ms, and a sync every 400 ms makes durable what has arrived.
        let at = |ms: u64| start + Duration::from_millis(ms);
        for ms in (400..2000).step_by(100) {
            let arrived = ms / 10;
            let durable = ms / 400 * 40;
            let new = if ms % 400 == 0 { 40 } else { 0 };
            let effort = effort_of(new, (arrived - durable + new) * (4 << 20));
            progress.arrived(
                NodeId(1),
                effort,
                Some(at(ms - 400)).filter(|_| new > 0),
                at(ms),
            );
            (0..new).for_each(|_| {
                progress.note(NodeId(1), 4 << 20, Duration::from_millis(400), at(ms))
            });
            if ms >= 1000 {
                let left = 200 - durable;
                let eta = progress
                    .eta(left, left * (4 << 20), at(ms))
                    .expect("it moves")
                    .as_secs_f64();
                let real = (2000 - ms) as f64 / 1000.0;
                assert!(
                    (eta - real).abs() <= real * 0.2 + 0.05,
                    "{eta} s told, {real} s left after {ms} ms"
                );
            }
        }
    }

    #[test]
    fn between_two_bursts_the_time_left_runs_down() {
        let start = Instant::now();
        let mut progress = Progress::default();
        progress.begin(start);
        // Ten copies every 150 ms, 200 in all.
        let at = |ms: u64| start + Duration::from_millis(ms);
        for ms in 1..2950_u64 {
            if ms % 150 == 0 {
                (0..10)
                    .for_each(|_| made(&mut progress, 4 << 20, Duration::from_millis(150), at(ms)));
            }
            let left = 200 - ms / 150 * 10;
            let rest = (3000 - ms) as f64 / 1000.0;
            if ms >= 1500 {
                let eta = progress
                    .eta(left, left * (4 << 20), at(ms))
                    .expect("it moves")
                    .as_secs_f64();
                assert!(
                    (eta - rest).abs() <= rest * 0.15 + 0.05,
                    "{eta} s told, {rest} s left, at {ms} ms"
                );
            }
        }
    }

    #[test]
    fn a_slow_repair_has_a_rate_between_two_results() {
        let start = Instant::now();
        let mut progress = Progress::default();
        progress.begin(start);
        // A copy every 4 s, as with a limit of 1 MiB/s, checked four times a second.
        for quarter in 1..200_u64 {
            let now = start + Duration::from_millis(250 * quarter);
            if quarter % 16 == 0 {
                made(&mut progress, 4 << 20, TOOK, now);
            }
            if quarter > 16 {
                let rate = progress.rate(now).chunks_per_s;
                assert!(
                    (0.1..0.6).contains(&rate),
                    "{rate} copies a second after {} ms",
                    250 * quarter
                );
                assert!(progress.eta(10, 10 * (4 << 20), now).is_some());
            }
        }
    }

    #[test]
    fn copies_that_take_longer_than_a_pause_are_one_repair() {
        let start = Instant::now();
        let mut progress = Progress::default();
        let at = |seconds: u64| start + Duration::from_secs(seconds);
        progress.begin(start);
        for copy in 1..20 {
            made(&mut progress, 4 << 20, Duration::from_secs(8), at(copy * 8));
            for passed in [0, 7] {
                let eta = progress
                    .eta(10, 10 * (4 << 20), at(copy * 8 + passed))
                    .expect("it moves")
                    .as_secs_f64();
                assert!(
                    (45.0..=85.0).contains(&eta),
                    "{eta} s for ten copies that take 80 s, {passed} s after number {copy}"
                );
                assert!(progress.rate(at(copy * 8 + passed)).chunks_per_s > 0.05);
            }
        }
        assert_eq!(
            progress.end().map(|made| (made.chunks, made.took)),
            Some((19, Duration::from_secs(19 * 8)))
        );
    }

    #[test]
    fn the_end_is_told_once() {
        let start = Instant::now();
        let mut progress = Progress::default();
        assert_eq!(progress.end(), None);
        progress.begin(start);
        assert_eq!(progress.end(), None, "nothing was made");
        made(&mut progress, 5, TOOK, start + Duration::from_secs(1));
        made(&mut progress, 7, TOOK, start + Duration::from_secs(2));
        assert_eq!(
            progress.end(),
            Some(RepairSummary {
                chunks: 2,
                bytes: 12,
                took: Duration::from_secs(2)
            })
        );
        assert_eq!(progress.end(), None);
        made(&mut progress, 1, TOOK, start + Duration::from_secs(3));
        assert_eq!(progress.end().map(|made| made.chunks), Some(1));
    }

    #[test]
    fn nothing_is_told_of_what_does_not_move() {
        let start = Instant::now();
        let mut progress = Progress::default();
        assert_eq!(progress.eta(1, 1, start), None);
        assert_eq!(progress.eta(0, 0, start), Some(Duration::ZERO));
        progress.begin(start);
        made(&mut progress, 1 << 20, TOOK, start + Duration::from_secs(1));
        assert!(progress.eta(1, 1, start + Duration::from_secs(2)).is_some());
        assert_eq!(progress.eta(1, 1, start + Duration::from_secs(8)), None);
        assert_eq!(
            progress.rate(start + Duration::from_secs(8)),
            Throughput::default()
        );
    }
}
