//! Executes repair jobs: sends local replicas to other nodes on the leader's command.
//!
//! A job is dropped when its job timeout expires, because the leader then reassigns it. Concurrency
//! is limited to bound memory and network traffic; the I/O queues of the disks give client I/O
//! priority over repair. Urgent jobs (chunks with one replica left) have their own capacity and
//! never wait behind normal jobs.
//!
//! Concurrency is counted in *streams*. A stream is the capacity to send one large chunk, or
//! several small ones, whose time is dominated by syncs rather than by the transfer. The leader
//! sets the number of streams in every heartbeat response. It assigns more jobs than can run at
//! once, so that no stream is idle until the next heartbeat. If a target has received all data but
//! is slow to sync it, the stream starts the next job meanwhile.
//!
//! A result is dropped if the queue of results is full or the leader stays unreachable. That is
//! safe, because repair jobs time out.

use std::{
    collections::{HashSet, VecDeque},
    convert::Infallible,
    future::pending,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use dfs_os::failpoint::{self, Failpoint};
use dfs_proto::{
    convert,
    status::RpcError,
    v1::{IoClass, RepairJob, RepairOutcome, ReportRepairResultRequest},
};
use dfs_rpc::{leader::LeaderClient, stream::MESSAGE_BYTES};
use dfs_types::{ChunkId, ClusterId, ErrorCode, NodeId, layout::PACKED_BYTES_LIMIT};
use parking_lot::{Mutex, MutexGuard};
use tokio::{
    sync::{Notify, mpsc},
    time::{Instant, sleep, timeout_at},
};

use crate::{
    buffers::BufferGuard,
    engine::ChunkInfo,
    node::StorageNode,
    request_limit::RequestSlot,
    service::{
        get::handle_read_error,
        range_reader::RangeReader,
        replicate::{self, ReceiverTimeouts},
        replicate_batch,
    },
    volume::ReadVerification,
};

/// Maximum number of running and queued jobs. The leader assigns at most 512 normal and 512 urgent
/// ones.
const JOBS_MAX: usize = 2048;
/// Capacity of a stream, in units called *parts*. A 4 MiB chunk takes all parts of a stream; a
/// chunk of up to 256 KiB takes one.
const STREAM_PARTS: u32 = 16;
/// Bytes per part.
const PART_BYTES: u32 = 256 << 10;
/// Running jobs per stream: one is sending, and the others wait for target syncs that take longer
/// than [`SYNC_OVERLAP_DELAY`].
const JOBS_PER_STREAM: u32 = 3;
/// How long a target may sync before the stream starts the next job. Without overlap, repair to
/// slow disks would be limited by sync latency. On fast disks, overlap gains nothing and makes the
/// jobs finish in bursts.
const SYNC_OVERLAP_DELAY: Duration = Duration::from_millis(30);
/// Number of buffers that a job may read from the disk ahead of sending them.
const READ_AHEAD: usize = 2;
/// Number of streams per priority until the leader sets it.
const STREAMS_DEFAULT: u32 = 4;
/// Maximum number of streams per priority, whatever the leader sets.
const STREAMS_MAX: u32 = 64;
/// Capacity of the queue of results.
const RESULTS_QUEUED_MAX: usize = 4096;
/// Maximum number of results per request to the leader.
const RESULTS_PER_REQUEST: usize = 512;
/// How long a request that reports results to the leader is retried.
const REPORT_TIMEOUT: Duration = Duration::from_secs(60);

/// Schedules and executes repair jobs.
#[derive(Clone, Debug)]
pub(crate) struct RepairRunner {
    node: Arc<StorageNode>,
    queue: Arc<Mutex<JobQueue>>,
    results: mpsc::Sender<RepairOutcome>,
}

/// Running and queued jobs. The arrays are indexed by priority: 0 is normal, 1 is urgent.
#[derive(Debug, Default)]
struct JobQueue {
    job_ids: HashSet<u64>,
    waiting: [VecDeque<RepairTask>; 2],
    /// Stream parts used by jobs that are sending.
    sending: [u32; 2],
    /// Stream parts used by jobs that are waiting for their target to sync.
    syncing: [u32; 2],
    streams: u32,
}

impl JobQueue {
    /// Adds a job unless it is a duplicate or the queue is full. Promotes a queued job that has
    /// become urgent.
    fn push(&mut self, job: RepairTask) {
        if self.job_ids.contains(&job.id) {
            let queued_index = self.waiting[0]
                .iter()
                .position(|other| other.id == job.id)
                .filter(|_| job.urgent);
            if queued_index
                .and_then(|at| self.waiting[0].remove(at))
                .is_some()
            {
                self.waiting[1].push_back(job);
            }
        } else if self.job_ids.len() < JOBS_MAX {
            self.job_ids.insert(job.id);
            self.waiting[usize::from(job.urgent)].push_back(job);
        }
    }

    /// Removes and returns the queued jobs for `target`.
    fn cancel_target(&mut self, target: NodeId) -> Vec<RepairTask> {
        let mut cancelled = Vec::new();
        for waiting in &mut self.waiting {
            let (matching, remaining): (Vec<_>, Vec<_>) =
                waiting.drain(..).partition(|job| job.target == target);
            waiting.extend(remaining);
            cancelled.extend(matching);
        }
        for job in &cancelled {
            self.job_ids.remove(&job.id);
        }
        cancelled
    }

    /// Returns the next job that may start. A job that exceeds the total capacity runs alone.
    fn next(&mut self) -> Option<RepairTask> {
        let capacity = self.streams.max(1) * STREAM_PARTS;
        let fits = |used: u32, job: &RepairTask, capacity: u32| {
            used == 0 || used + job.parts() <= capacity
        };
        let priority = [1, 0].into_iter().find(|priority| {
            let sending = self.sending[*priority];
            let syncing = self.syncing[*priority];
            let job = self.waiting[*priority].front();
            job.is_some_and(|job| {
                fits(sending, job, capacity)
                    && fits(sending + syncing, job, capacity * JOBS_PER_STREAM)
            })
        })?;
        let job = self.waiting[priority].pop_front()?;
        self.sending[priority] += job.parts();
        Some(job)
    }

    /// Frees the stream of a job whose target has all data but is slow to sync.
    fn mark_syncing(&mut self, job: &RepairTask) {
        let priority = usize::from(job.urgent);
        self.sending[priority] -= job.parts();
        self.syncing[priority] += job.parts();
    }

    fn finish(&mut self, job: &RepairTask, is_syncing: bool) {
        let jobs = if is_syncing {
            &mut self.syncing
        } else {
            &mut self.sending
        };
        jobs[usize::from(job.urgent)] -= job.parts();
        self.job_ids.remove(&job.id);
    }
}

/// A validated repair job.
#[derive(Debug)]
struct RepairTask {
    id: u64,
    chunk: ChunkId,
    length: u32,
    sha256: [u8; 32],
    target: NodeId,
    address: String,
    urgent: bool,
    class: IoClass,
    /// When the job times out.
    deadline: Instant,
}

impl RepairTask {
    fn parse(wire: &RepairJob) -> Result<Self, RpcError> {
        Ok(Self {
            id: wire.job_id,
            chunk: convert::chunk_id(&wire.chunk_id)?,
            length: wire.length,
            sha256: convert::sha256(&wire.sha256)?,
            target: NodeId(wire.target),
            address: wire.target_address.clone(),
            urgent: wire.urgent,
            class: match (wire.urgent, wire.is_move) {
                (true, _) => IoClass::UrgentRepair,
                (false, false) => IoClass::Repair,
                (false, true) => IoClass::Background,
            },
            deadline: Instant::now() + Duration::from_millis(wire.lease_ms),
        })
    }

    fn parts(&self) -> u32 {
        (self.length / PART_BYTES).clamp(1, STREAM_PARTS)
    }
}

/// A running job. Dropping it frees its capacity and starts the next job.
struct RunningRepair {
    repairs: RepairRunner,
    job: RepairTask,
    is_syncing: AtomicBool,
}

impl RunningRepair {
    /// Lets the next job send while the target of this one syncs.
    fn mark_syncing(&self) {
        self.is_syncing.store(true, Ordering::Relaxed);
        self.repairs.queue().mark_syncing(&self.job);
        self.repairs.start_ready_jobs();
    }
}

impl Drop for RunningRepair {
    fn drop(&mut self) {
        self.repairs
            .queue()
            .finish(&self.job, self.is_syncing.load(Ordering::Relaxed));
        if !self.repairs.node.tasks().is_stopping() {
            self.repairs.start_ready_jobs();
        }
    }
}

impl RepairRunner {
    /// Creates a runner without jobs, and spawns the task that sends its results to the leader.
    pub(crate) fn start(node: Arc<StorageNode>, meta: Arc<LeaderClient>) -> Self {
        let (results, receiver) = mpsc::channel(RESULTS_QUEUED_MAX);
        let span = tracing::error_span!("repair_results");
        node.tasks()
            .spawn_job(span, send_results(receiver, node.clone(), meta));
        let queue = JobQueue {
            streams: STREAMS_DEFAULT,
            ..JobQueue::default()
        };
        Self {
            node,
            queue: Arc::new(Mutex::new(queue)),
            results,
        }
    }

    fn queue(&self) -> MutexGuard<'_, JobQueue> {
        self.queue.lock()
    }

    /// Queues jobs, and sets the number of streams unless `streams` is 0. Ignores duplicates and
    /// jobs that do not fit.
    pub(crate) fn submit(&self, jobs: &[RepairJob], streams: u32) {
        let mut queue = self.queue();
        if streams > 0 {
            queue.streams = streams.min(STREAMS_MAX);
        }
        for wire in jobs {
            match RepairTask::parse(wire) {
                Ok(job) => queue.push(job),
                Err(error) => {
                    tracing::warn!(job = wire.job_id, %error, "ignoring a malformed repair job")
                }
            }
        }
        drop(queue);
        self.start_ready_jobs();
    }

    fn start_ready_jobs(&self) {
        loop {
            let Some(job) = self.queue().next() else {
                return;
            };
            let span = tracing::error_span!(parent: None, "repair", job = job.id, chunk = %job.chunk, target = %job.target);
            let running = RunningRepair {
                repairs: self.clone(),
                job,
                is_syncing: AtomicBool::new(false),
            };
            self.node
                .tasks()
                .spawn_job(span, async move { running.repairs.execute(&running).await });
        }
    }

    async fn execute(&self, running: &RunningRepair) {
        let job = &running.job;
        let result = timeout_at(job.deadline, self.send_replica(running))
            .await
            .unwrap_or_else(|_| {
                Err(RpcError::new(
                    ErrorCode::TimedOut,
                    "the repair job timed out",
                ))
            });
        if let Err(error) = &result {
            tracing::info!(%error, "repair failed");
            if error.code == ErrorCode::Indeterminate {
                self.node.changes().record_unreachable(job.target);
                // The target is unreachable, so fail its queued jobs too. Each would otherwise
                // occupy a stream until its connection timed out. The leader picks other targets
                // for those chunks.
                let cancelled = self.queue().cancel_target(job.target);
                cancelled
                    .iter()
                    .for_each(|job| self.report(job, Some(error)));
            }
        } else {
            failpoint::hit(Failpoint::RepairCopied);
        }
        self.report(job, result.as_ref().err());
    }

    fn report(&self, job: &RepairTask, error: Option<&RpcError>) {
        let outcome = RepairOutcome {
            job_id: job.id,
            chunk_id: convert::id_bytes(job.chunk.as_bytes()),
            target: job.target.0,
            code: error.map_or(0, |error| error.code as u32),
            message: error.map(|error| error.message.clone()).unwrap_or_default(),
        };
        if self.results.try_send(outcome).is_err() {
            tracing::debug!("the queue of results is full; dropping one");
        }
    }

    async fn send_replica(&self, running: &RunningRepair) -> Result<(), RpcError> {
        let job = &running.job;
        let member = self.node.member()?;
        let id = job.chunk;
        let slot = RequestSlot::default();
        let chunk = RangeReader::open(&self.node, &slot, id, job.class, 0..job.length, Ok)
            .await
            .map_err(|error| handle_read_error(&self.node, id, error))?;
        let info = chunk.info().clone();
        if info.sha256 != job.sha256 {
            let error = RpcError::new(
                ErrorCode::Corrupt,
                format!("the local replica of chunk {id} has a different SHA-256"),
            );
            self.node.on_read_error(id, &error);
            return Err(error);
        }
        let _guard = self.node.stats().stream_guard();
        let (queue, batches) = mpsc::channel(READ_AHEAD);
        let read = async {
            let read = self.read(chunk, &queue).await;
            // If the read failed, closing the queue aborts the transfer.
            drop(queue);
            read
        };
        let complete = Notify::new();
        let send = self.send(member.cluster, running, info, batches, &complete);
        let overlap = async {
            complete.notified().await;
            sleep(SYNC_OVERLAP_DELAY).await;
            running.mark_syncing();
            pending::<Infallible>().await
        };
        let (read, sent) = tokio::select! {
            done = async { tokio::join!(read, send) } => done,
            never = overlap => match never {},
        };
        read?;
        sent
    }

    /// Sends the data in `batches` to the target of the job. Notifies `complete` if the target has
    /// all data and is still syncing.
    async fn send(
        &self,
        cluster: ClusterId,
        running: &RunningRepair,
        info: ChunkInfo,
        mut batches: mpsc::Receiver<Vec<Bytes>>,
        complete: &Notify,
    ) -> Result<(), RpcError> {
        let job = &running.job;
        let policy = ReceiverTimeouts {
            timeout: self.node.transfers().stall,
            contended: None,
        };
        if info.length >= PACKED_BYTES_LIMIT {
            let channel = self.node.peers(job.class).get(&job.address)?;
            let header = replicate::header(&info, cluster.as_bytes(), job.target, job.class);
            let on_progress = |bytes| {
                if bytes >= job.length {
                    complete.notify_one();
                }
            };
            return replicate::send(channel, header, batches, policy, on_progress)
                .await
                .map(drop);
        }
        let mut data = Vec::with_capacity(info.length as usize);
        while data.len() < info.length as usize {
            let aborted = || RpcError::new(ErrorCode::Unavailable, "the read has failed");
            for piece in batches.recv().await.ok_or_else(aborted)? {
                data.extend_from_slice(&piece);
            }
        }
        let request = replicate_batch::request(cluster, job.target, job.class, None, &[info]);
        let on_received = || complete.notify_one();
        self.node
            .replicator(job.class)
            .send(&job.address, request, data.into(), policy, on_received)
            .await
            .map(drop)
    }

    /// Reads the chunk and verifies every block, so that corruption is never propagated and is
    /// attributed to this node.
    async fn read(
        &self,
        mut chunk: RangeReader,
        queue: &mpsc::Sender<Vec<Bytes>>,
    ) -> Result<(), RpcError> {
        let length = chunk.info().length;
        let mut offset = 0;
        let stream = Arc::new(RequestSlot::default());
        while offset < length {
            let read_bytes = (length - offset).min(MESSAGE_BYTES as u32);
            let buffer = self.node.buffers().acquire(
                read_bytes as usize,
                BufferGuard {
                    permit: None,
                    _stream: stream.clone(),
                },
            );
            let buffer = chunk
                .read(&self.node, buffer, offset, ReadVerification::Verify)
                .await
                .map_err(|error| handle_read_error(&self.node, chunk.info().id, error))?;
            if queue.send(vec![buffer.freeze()]).await.is_err() {
                return Ok(()); // the target rejected the replica; its response says why
            }
            self.node.stats().record_repair_read(read_bytes.into());
            offset += read_bytes;
        }
        Ok(())
    }
}

/// Sends results as they arrive, batching those that arrive during a request.
async fn send_results(
    mut queue: mpsc::Receiver<RepairOutcome>,
    node: Arc<StorageNode>,
    meta: Arc<LeaderClient>,
) {
    let mut outcomes = Vec::new();
    while queue.recv_many(&mut outcomes, RESULTS_PER_REQUEST).await > 0 {
        let outcomes = std::mem::take(&mut outcomes);
        let Ok(member) = node.member() else { continue };
        let request = ReportRepairResultRequest {
            node_id: member.node.0,
            outcomes,
            incarnation: node.incarnation(),
            received: Vec::new(),
        };
        let sent = meta.send_within(REPORT_TIMEOUT, &request).await;
        if let Err(error) = sent {
            tracing::info!(%error, jobs = request.outcomes.len(), "cannot report repair results; the jobs will time out");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn job(id: u64, length: u32, urgent: bool) -> RepairTask {
        RepairTask {
            id,
            chunk: ChunkId::MIN,
            length,
            sha256: [0; 32],
            target: NodeId(1),
            address: String::new(),
            urgent,
            class: IoClass::Repair,
            deadline: Instant::now(),
        }
    }

    fn start_all(queue: &mut JobQueue) -> Vec<RepairTask> {
        std::iter::from_fn(|| queue.next()).collect()
    }

    #[test]
    fn small_chunks_share_a_stream_and_urgent_jobs_have_their_own() {
        let mut queue = JobQueue {
            streams: 2,
            ..JobQueue::default()
        };
        (0..3).for_each(|id| queue.push(job(id, 4 << 20, false)));
        queue.push(job(0, 4 << 20, false));
        queue.push(job(50, 64 << 20, true));
        let mut running = start_all(&mut queue);
        assert_eq!(
            running.iter().map(|job| job.id).collect::<Vec<_>>(),
            [50, 0, 1]
        );
        (100..200).for_each(|id| queue.push(job(id, 4096, false)));
        assert!(
            queue.next().is_none(),
            "the third large job is next and does not fit"
        );
        queue.finish(&running.remove(1), false);
        queue.finish(&running.remove(1), false);
        assert_eq!(
            start_all(&mut queue).len(),
            1 + 16,
            "one large job and a stream of small ones"
        );
    }

    #[test]
    fn urgent_job_is_promoted_and_jobs_for_lost_target_are_cancelled() {
        let mut queue = JobQueue {
            streams: 1,
            ..JobQueue::default()
        };
        (0..4).for_each(|id| {
            queue.push(RepairTask {
                target: NodeId(id as u32 % 2),
                ..job(id, 4 << 20, false)
            })
        });
        let running = start_all(&mut queue);
        assert_eq!(running.len(), 1);
        queue.push(job(0, 4 << 20, true));
        assert!(queue.next().is_none(), "the job is already running");
        queue.push(RepairTask {
            target: NodeId(1),
            ..job(3, 4 << 20, true)
        });
        assert_eq!(
            queue.next().map(|job| (job.id, job.urgent)),
            Some((3, true))
        );
        assert_eq!(
            queue
                .cancel_target(NodeId(1))
                .iter()
                .map(|job| job.id)
                .collect::<Vec<_>>(),
            [1]
        );
        queue.push(job(1, 4 << 20, false));
        assert_eq!(
            queue.waiting[0]
                .iter()
                .map(|job| job.id)
                .collect::<Vec<_>>(),
            [2, 1],
            "a cancelled job can be resubmitted"
        );
    }

    #[test]
    fn next_job_starts_while_target_syncs() {
        let mut queue = JobQueue {
            streams: 2,
            ..JobQueue::default()
        };
        (0..12).for_each(|id| queue.push(job(id, 4 << 20, false)));
        let mut syncing_jobs = Vec::new();
        for _ in 1..JOBS_PER_STREAM {
            let sending = start_all(&mut queue);
            assert_eq!(sending.len(), 2);
            sending.iter().for_each(|job| queue.mark_syncing(job));
            syncing_jobs.extend(sending);
        }
        let sending = start_all(&mut queue);
        assert_eq!(sending.len(), 2);
        queue.mark_syncing(&sending[0]);
        assert!(
            queue.next().is_none(),
            "too many jobs are waiting for syncs"
        );
        queue.finish(&syncing_jobs[0], true);
        assert_eq!(start_all(&mut queue).len(), 1);
        queue.finish(&sending[1], false);
        assert_eq!(start_all(&mut queue).len(), 1);
    }

    #[test]
    fn the_number_of_streams_changes_while_jobs_run() {
        let mut queue = JobQueue {
            streams: 4,
            ..JobQueue::default()
        };
        (0..8).for_each(|id| queue.push(job(id, 4 << 20, false)));
        let mut running = start_all(&mut queue);
        assert_eq!(running.len(), 4);
        queue.streams = 1;
        queue.finish(&running.remove(0), false);
        assert!(queue.next().is_none());
        running.drain(..).for_each(|job| queue.finish(&job, false));
        assert_eq!(start_all(&mut queue).len(), 1);
        queue.streams = 3;
        assert_eq!(start_all(&mut queue).len(), 2);
        assert_eq!(queue.job_ids.len(), 4, "finished jobs are removed");
    }
}
