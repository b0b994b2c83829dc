//! Decides which waiting job a disk serves next. The scheduler does no I/O and reads no clock: the
//! caller passes the time.
//!
//! Each job has a priority class, and waits in a *lane*, which is a queue with its own limit on
//! concurrent jobs. A job starts if its lane is below that limit, and if either of these conditions
//! holds:
//!
//! - No higher class is using the disk. The job's class may then use the whole disk.
//! - The job's class is below its guaranteed share of the disk's time. The job then overtakes the
//!   jobs of higher classes, which could otherwise starve its class.
//!
//! Flash has one lane. A hard disk has a second lane for large jobs, which run one at a time,
//! because the head would otherwise seek back and forth between them. For the same reason, no small
//! job starts while a large job is running: each write and sync of the large job would wait behind
//! a new batch of small reads, and the large job would take seconds. When small and large jobs are
//! both waiting, the lanes take turns.

use std::{collections::VecDeque, time::Duration};

use dfs_proto::v1::IoClass;
use dfs_types::layout::PACKED_BYTES_LIMIT;
use tokio::time::Instant;

use super::DiskKind;

/// All classes, from the highest priority to the lowest. The index of a class equals its protobuf
/// number.
pub(crate) const IO_CLASSES: [IoClass; 4] = [
    IoClass::Client,
    IoClass::UrgentRepair,
    IoClass::Repair,
    IoClass::Background,
];
/// The lane for the small jobs of a hard disk, and for all jobs on flash.
const SMALL_LANE: usize = 0;
const LARGE_LANE: usize = 1;
/// Maximum number of concurrent jobs on flash. Most of these jobs are usually blocked in fsync.
const SSD_JOBS_MAX: usize = 32;
/// Number of concurrent jobs that saturates flash. A guaranteed share is a fraction of this number.
const SSD_PARALLELISM: f64 = 8.0;
/// Maximum number of concurrent small jobs on a hard disk, which reorders their requests to shorten
/// its seeks.
const HDD_SMALL_JOBS_MAX: usize = 8;
/// How long a hard disk stays reserved for a class after the last job of that class has ended. A
/// client sends its next request only when it has the previous response. If a lower class could
/// start in each such gap, every read of 4 KiB would wait for the transfer of a whole chunk.
const HDD_GRACE: Duration = Duration::from_millis(20);
/// Replaces [`HDD_GRACE`] for background jobs, which can wait until the disk is really idle. A
/// client that reads from several disks leaves longer gaps on each disk while it waits for the
/// other disks.
const HDD_BACKGROUND_GRACE: Duration = Duration::from_millis(250);
/// Maximum pause after a job, during which its class has no guaranteed share of the disk. Without
/// this limit, a long scan on a busy disk would pause its class until the other jobs of the class
/// had timed out.
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// Returns the fraction of a disk's time that `class` gets while higher classes need all of it.
fn guaranteed_share(class: IoClass) -> f64 {
    match class {
        IoClass::Client => 0.0,
        IoClass::UrgentRepair => 1.0 / 2.0,
        IoClass::Repair => 1.0 / 5.0,
        // Enough to scrub a busy disk of 20 TB about twice a month.
        IoClass::Background => 1.0 / 12.0,
    }
}

/// How a job uses a hard disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum IoSize {
    /// The job's duration is dominated by seeks.
    Small,
    /// The job transfers a large part of a chunk file.
    Large,
    /// The job makes written chunk files durable. It is scheduled like a large job, but goes ahead
    /// of the waiting jobs of its class, so that the writers get their responses and send their
    /// next chunks while the disk still has work.
    Commit,
}

impl IoSize {
    /// Returns the size of a read of `bytes` of one chunk.
    pub(crate) fn of_read(bytes: usize) -> Self {
        if bytes > PACKED_BYTES_LIMIT as usize {
            Self::Large
        } else {
            Self::Small
        }
    }
}

/// A job that has started.
#[derive(Clone, Copy, Debug)]
pub(super) struct RunningJob {
    class: IoClass,
    lane: usize,
    /// The value of [`IoScheduler::service`] when the job started.
    service_before: Duration,
}

/// The jobs of one class. The arrays are indexed by lane.
#[derive(Debug)]
struct ClassJobs<W> {
    waiting: [VecDeque<W>; 2],
    running: [usize; 2],
    /// When a job of this class last ended.
    idle_since: Option<Instant>,
    /// Until this time, the class has used up its guaranteed share, and starts jobs only if the
    /// higher classes are idle.
    pause_end: Instant,
}

impl<W> ClassJobs<W> {
    fn len(&self) -> usize {
        let waiting: usize = self.waiting.iter().map(VecDeque::len).sum();
        waiting + self.running.iter().sum::<usize>()
    }
}

/// The waiting and running jobs of one disk. `W` stands for a waiting job.
#[derive(Debug)]
pub(super) struct IoScheduler<W> {
    kind: DiskKind,
    classes: [ClassJobs<W>; 4],
    /// The total time with at least one running job, up to `counted_until`.
    busy: Duration,
    /// A virtual clock for charging jobs: a job is charged the amount by which this clock advances
    /// while the job runs. On flash it advances like `busy`. The `n` running jobs of a hard disk
    /// share its head, so there it advances at `1/n` of that rate.
    service: Duration,
    counted_until: Instant,
}

impl<W> IoScheduler<W> {
    pub(super) fn new(kind: DiskKind, now: Instant) -> Self {
        Self {
            kind,
            classes: std::array::from_fn(|_| ClassJobs {
                waiting: Default::default(),
                running: [0; 2],
                idle_since: None,
                pause_end: now,
            }),
            busy: Duration::ZERO,
            service: Duration::ZERO,
            counted_until: now,
        }
    }

    pub(super) fn kind(&self) -> DiskKind {
        self.kind
    }

    pub(super) fn set_kind(&mut self, kind: DiskKind) {
        self.kind = kind;
    }

    /// Returns the number of waiting and running jobs of `class`.
    pub(super) fn len(&self, class: IoClass) -> usize {
        self.classes[class as usize].len()
    }

    /// Returns the total time during which a job was running.
    pub(super) fn busy_time(&mut self, now: Instant) -> Duration {
        let running = self.running(SMALL_LANE) + self.running(LARGE_LANE);
        if running > 0 {
            let elapsed = now.saturating_duration_since(self.counted_until);
            self.busy += elapsed;
            self.service += match self.kind {
                DiskKind::Ssd => elapsed,
                DiskKind::Hdd => elapsed / running as u32,
            };
        }
        self.counted_until = now;
        self.busy
    }

    pub(super) fn push(&mut self, class: IoClass, size: IoSize, job: W) {
        let lane = match (self.kind, size) {
            (DiskKind::Hdd, IoSize::Large | IoSize::Commit) => LARGE_LANE,
            _ => SMALL_LANE,
        };
        let waiting = &mut self.classes[class as usize].waiting[lane];
        match size {
            IoSize::Small | IoSize::Large => waiting.push_back(job),
            IoSize::Commit => waiting.push_front(job),
        }
    }

    /// Starts the next job. If no job may start now, the error has the time at which to call again,
    /// or `None` if only a new job or the end of a running job can change the decision.
    pub(super) fn start_next(&mut self, now: Instant) -> Result<(W, RunningJob), Option<Instant>> {
        let mut next_change = None;
        for lane in [SMALL_LANE, LARGE_LANE] {
            if !self.has_room(lane) {
                continue;
            }
            let by_share = IO_CLASSES.map(|class| (class, self.share_start(class, lane)));
            let by_idleness = IO_CLASSES.map(|class| (class, self.idle_start(class, now)));
            for (class, start) in by_share.into_iter().chain(by_idleness) {
                let jobs = &mut self.classes[class as usize];
                let Some(start) = start.filter(|_| !jobs.waiting[lane].is_empty()) else {
                    continue;
                };
                if start > now {
                    next_change = Some(next_change.map_or(start, |other| start.min(other)));
                    continue;
                }
                let job = jobs.waiting[lane].pop_front().expect("is not empty");
                self.busy_time(now);
                self.classes[class as usize].running[lane] += 1;
                let running = RunningJob {
                    class,
                    lane,
                    service_before: self.service,
                };
                return Ok((job, running));
            }
        }
        #[cfg(debug_assertions)]
        self.check_invariants(next_change);
        Err(next_change)
    }

    pub(super) fn finish(&mut self, job: RunningJob, now: Instant) {
        self.busy_time(now);
        let share = self.share_in_jobs(job.class);
        let jobs = &mut self.classes[job.class as usize];
        jobs.running[job.lane] -= 1;
        jobs.idle_since = Some(now);
        // A share of less than one running job is enforced with pauses. With a share of 1/5, for
        // example, a job of 10 ms is followed by a pause of 40 ms.
        if share > 0.0 && share < 1.0 {
            let duration = self.service - job.service_before;
            let pause = duration.mul_f64(1.0 / share - 1.0).min(PAUSE_MAX);
            jobs.pause_end = jobs.pause_end.max(now + pause);
        }
    }

    fn running(&self, lane: usize) -> usize {
        self.classes.iter().map(|jobs| jobs.running[lane]).sum()
    }

    fn has_room(&self, lane: usize) -> bool {
        match self.kind {
            DiskKind::Ssd => self.running(lane) < SSD_JOBS_MAX,
            DiskKind::Hdd if self.running(LARGE_LANE) > 0 => false,
            DiskKind::Hdd => self.running(lane) < HDD_SMALL_JOBS_MAX,
        }
    }

    /// Returns the guaranteed share as an average number of running jobs.
    fn share_in_jobs(&self, class: IoClass) -> f64 {
        match self.kind {
            DiskKind::Ssd => guaranteed_share(class) * SSD_PARALLELISM,
            DiskKind::Hdd => guaranteed_share(class),
        }
    }

    /// Returns the time from which another job of `class` is within the guaranteed share, or `None`
    /// if the jobs that the class is running in `lane` already fill that share.
    fn share_start(&self, class: IoClass, lane: usize) -> Option<Instant> {
        let jobs = &self.classes[class as usize];
        ((jobs.running[lane] as f64) < self.share_in_jobs(class)).then_some(jobs.pause_end)
    }

    /// Returns the time from which the classes above `class` count as idle, or `None` while they
    /// have waiting or running jobs.
    fn idle_start(&self, class: IoClass, now: Instant) -> Option<Instant> {
        let grace = match (self.kind, class) {
            (DiskKind::Ssd, _) => Duration::ZERO,
            (DiskKind::Hdd, IoClass::Background) => HDD_BACKGROUND_GRACE,
            (DiskKind::Hdd, _) => HDD_GRACE,
        };
        let mut higher = self.classes[..class as usize].iter();
        higher.try_fold(now, |start, jobs| {
            let grace_end = jobs.idle_since.map_or(now, |since| since + grace);
            (jobs.len() == 0).then(|| start.max(grace_end))
        })
    }

    /// Panics if the queue has stalled, or if its counters are out of range. It applies when no
    /// further job may start, and `next_change` is the time that [`Self::start_next`] then returns.
    ///
    /// The limits of a hard disk are not invariants: jobs that have started before
    /// [`Self::set_kind`] may exceed them.
    #[cfg(debug_assertions)]
    fn check_invariants(&self, next_change: Option<Instant>) {
        let running = [SMALL_LANE, LARGE_LANE].map(|lane| self.running(lane));
        let is_empty = self.classes.iter().all(|jobs| jobs.len() == 0);
        assert!(
            is_empty || running != [0, 0] || next_change.is_some(),
            "a waiting job must wait for a running job or a timer, or it would never start"
        );
        assert!(
            running.iter().all(|count| *count <= SSD_JOBS_MAX),
            "no lane may run more than {SSD_JOBS_MAX} jobs: {running:?}"
        );
        assert!(
            self.service <= self.busy,
            "a job must not be charged for more than the disk's busy time"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TRANSFER: Duration = Duration::from_millis(30);

    /// Keeps two large jobs of each of `classes` queued on a hard disk, and returns the percentage
    /// of the time that each class gets.
    fn shares_of(classes: &[IoClass]) -> [u32; 4] {
        let start = Instant::now();
        let mut now = start;
        let mut scheduler = IoScheduler::new(DiskKind::Hdd, now);
        for class in classes.iter().chain(classes) {
            scheduler.push(*class, IoSize::Large, *class);
        }
        let mut jobs = [0; 4];
        while now < start + TRANSFER * 1000 {
            let (class, running) = scheduler.start_next(now).expect("the disk is never idle");
            assert!(scheduler.start_next(now).is_err(), "transfers interleave");
            now += TRANSFER;
            scheduler.finish(running, now);
            scheduler.push(class, IoSize::Large, class);
            jobs[class as usize] += 1;
        }
        assert_eq!(scheduler.busy_time(now), now - start);
        jobs.map(|count| (count + 5) / 10)
    }

    #[test]
    fn lower_classes_get_their_share_of_a_busy_disk_and_all_of_an_idle_one() {
        use IoClass::{Background, Client, Repair, UrgentRepair};
        assert_eq!(shares_of(&[Client, UrgentRepair]), [50, 50, 0, 0]);
        assert_eq!(shares_of(&[Client, Repair]), [80, 0, 20, 0]);
        assert_eq!(shares_of(&[Client, Background]), [92, 0, 0, 8]);
        assert_eq!(shares_of(&[Repair, Background]), [0, 0, 92, 8]);
        assert_eq!(shares_of(&[Background]), [0, 0, 0, 100]);
        let shares = shares_of(&IO_CLASSES);
        assert!(shares.iter().all(|share| *share >= 8), "{shares:?}");
    }

    /// Returns the percentage of the time that transfers of `class` get from a disk that serves the
    /// seeks of a client first.
    fn share_beside_random_reads(class: IoClass) -> u32 {
        const SEEK: Duration = Duration::from_millis(4);
        let start = Instant::now();
        let mut now = start;
        let mut scheduler = IoScheduler::new(DiskKind::Hdd, now);
        (0..100).for_each(|_| scheduler.push(IoClass::Client, IoSize::Small, IoSize::Small));
        scheduler.push(class, IoSize::Large, IoSize::Large);
        let mut running = Vec::new();
        let mut transfers = 0;
        while now < start + TRANSFER * 1000 {
            running.extend(std::iter::from_fn(|| scheduler.start_next(now).ok()));
            running.sort_by_key(|(size, _)| *size == IoSize::Large);
            let (size, job) = running.remove(0);
            transfers += u32::from(size == IoSize::Large);
            now += if size == IoSize::Large {
                TRANSFER
            } else {
                SEEK
            };
            scheduler.finish(job, now);
            scheduler.push(job.class, size, size);
        }
        transfers / 10
    }

    #[test]
    fn random_reads_and_transfers_do_not_starve_each_other() {
        for (class, expected) in [
            (IoClass::Client, 45..=55),
            (IoClass::UrgentRepair, 25..=50),
            (IoClass::Repair, 12..=20),
        ] {
            let share = share_beside_random_reads(class);
            assert!(expected.contains(&share), "{class:?} gets {share} %");
        }
    }

    #[test]
    fn pause_between_the_requests_of_a_client_is_not_idle_time() {
        let mut now = Instant::now();
        let mut scheduler = IoScheduler::new(DiskKind::Hdd, now);
        for (class, size) in [
            (IoClass::Repair, IoSize::Large),
            (IoClass::Client, IoSize::Small),
        ] {
            scheduler.push(class, size, ());
            let ((), running) = scheduler.start_next(now).expect("starts");
            now += TRANSFER;
            scheduler.finish(running, now);
        }
        scheduler.push(IoClass::Repair, IoSize::Large, ());
        assert_eq!(scheduler.start_next(now).err(), Some(Some(now + HDD_GRACE)));
        scheduler.start_next(now + HDD_GRACE).expect("is idle");
    }

    #[test]
    fn flash_runs_jobs_concurrently_and_limits_repair_beside_clients() {
        let now = Instant::now();
        let mut scheduler = IoScheduler::new(DiskKind::Ssd, now);
        for class in [IoClass::Client, IoClass::Repair] {
            (0..100).for_each(|_| scheduler.push(class, IoSize::Large, class));
        }
        let mut started = [0; 4];
        while let Ok((class, _)) = scheduler.start_next(now) {
            started[class as usize] += 1;
        }
        assert_eq!(started, [30, 0, 2, 0]);
    }
}
