//! Copies chunks to other nodes when metadata asks for it.
//!
//! A job has a lease. If it is not done by the end of the lease, metadata gives it to another node, so it is dropped
//! here. Few jobs run at once, because each of them reads and sends a whole chunk beside the work of clients. Urgent
//! jobs (for chunks with one copy left) have a capacity of their own and never wait behind the others.
//!
//! Metadata sets the number of streams with every heartbeat, and hands out more jobs than these can run at once, so
//! that a stream never waits for the next heartbeat. Nor does a stream wait long for the disk of a target that has all
//! bytes. Small chunks share a stream, because they spend their time on waiting for syncs, not on sending bytes.

use std::{
    collections::{HashSet, VecDeque},
    convert::Infallible,
    future::pending,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use dfs_common::{
    ChunkId, ErrorCode, NodeId,
    crash::{self, Point},
};
use dfs_proto::{
    convert,
    status::RpcError,
    stream::MESSAGE_BYTES,
    v1::{PutChunkHeader, RepairJob, RepairOutcome},
};
use parking_lot::{Mutex, MutexGuard};
use tokio::{
    sync::{Notify, mpsc},
    time::{Instant, sleep, timeout_at},
};

use crate::{
    buffers::Held,
    engine::{ChunkFacts, EngineError, StoredChunk},
    node::Node,
    replicate::{self, StallRule},
};

/// Most jobs, running and waiting, of both kinds together. Metadata gives a node at most 512 of each.
const JOBS_MAX: usize = 2048;
/// Parts of a stream. A chunk of 4 MiB takes all of them, one of up to 256 KiB takes one.
const STREAM_PARTS: u32 = 16;
/// Bytes for which a job takes one part.
const PART_BYTES: u32 = 256 << 10;
/// Running jobs per stream: one sends, and the others wait for the disks of their targets, if that takes longer than
/// [`SYNC_USUAL`].
const JOBS_PER_STREAM: u32 = 3;
/// How long a target may sync a chunk before the next one is sent meanwhile. If syncs never overlapped, repairs to slow
/// disks would take as long as their syncs. On fast disks, overlapping gains nothing, and results arrive in larger
/// bursts.
const SYNC_USUAL: Duration = Duration::from_millis(30);
/// Pieces read ahead of the network.
const READ_AHEAD: usize = 2;
/// Number of streams of each kind until metadata sets it.
const STREAMS_DEFAULT: u32 = 4;

/// The runner of repair jobs.
#[derive(Clone, Debug)]
pub struct Repairs {
    node: Arc<Node>,
    /// Most streams of this node, whatever metadata says.
    streams_max: u32,
    queue: Arc<Mutex<Queue>>,
}

/// Running and waiting jobs. Index 0: normal ones, 1: urgent ones.
#[derive(Debug, Default)]
struct Queue {
    known: HashSet<u64>,
    waiting: [VecDeque<Job>; 2],
    /// Stream parts of the jobs whose bytes are still being sent.
    sending: [u32; 2],
    /// Stream parts of the jobs whose bytes have arrived, and which wait for the disk of their target.
    storing: [u32; 2],
    streams: u32,
}

impl Queue {
    /// Adds a job, unless it is already known or does not fit. A waiting job that has become urgent moves to the urgent
    /// ones.
    fn push(&mut self, job: Job) {
        if self.known.contains(&job.id) {
            let waits = self.waiting[0]
                .iter()
                .position(|other| other.id == job.id)
                .filter(|_| job.urgent);
            if waits.and_then(|at| self.waiting[0].remove(at)).is_some() {
                self.waiting[1].push_back(job);
            }
        } else if self.known.len() < JOBS_MAX {
            self.known.insert(job.id);
            self.waiting[usize::from(job.urgent)].push_back(job);
        }
    }

    /// Removes the jobs that wait to be sent to `target`.
    fn give_up(&mut self, target: NodeId) -> Vec<Job> {
        let mut given_up = Vec::new();
        for waiting in &mut self.waiting {
            let (gone, others): (Vec<_>, Vec<_>) =
                waiting.drain(..).partition(|job| job.target == target);
            waiting.extend(others);
            given_up.extend(gone);
        }
        for job in &given_up {
            self.known.remove(&job.id);
        }
        given_up
    }

    /// The next job that may start. A job that is larger than all streams together starts alone.
    fn next(&mut self) -> Option<Job> {
        let room = self.streams.max(1) * STREAM_PARTS;
        let fits = |used: u32, job: &Job, room: u32| used == 0 || used + job.parts() <= room;
        let kind = [1, 0].into_iter().find(|kind| {
            let sending = self.sending[*kind];
            let storing = self.storing[*kind];
            let job = self.waiting[*kind].front();
            job.is_some_and(|job| {
                fits(sending, job, room) && fits(sending + storing, job, room * JOBS_PER_STREAM)
            })
        })?;
        let job = self.waiting[kind].pop_front()?;
        self.sending[kind] += job.parts();
        Some(job)
    }

    /// Notes that the bytes of a job have arrived, and that its target takes long to make them durable.
    fn overlap(&mut self, job: &Job) {
        let kind = usize::from(job.urgent);
        self.sending[kind] -= job.parts();
        self.storing[kind] += job.parts();
    }

    fn done(&mut self, job: &Job, is_storing: bool) {
        let jobs = if is_storing {
            &mut self.storing
        } else {
            &mut self.sending
        };
        jobs[usize::from(job.urgent)] -= job.parts();
        self.known.remove(&job.id);
    }
}

/// A job whose fields were checked.
#[derive(Debug)]
struct Job {
    id: u64,
    chunk: ChunkId,
    length: u32,
    sha256: [u8; 32],
    target: NodeId,
    address: String,
    urgent: bool,
    /// End of the lease.
    until: Instant,
}

impl Job {
    fn parse(wire: &RepairJob) -> Result<Self, RpcError> {
        Ok(Self {
            id: wire.job_id,
            chunk: convert::chunk_id(&wire.chunk_id)?,
            length: wire.length,
            sha256: convert::sha256(&wire.sha256)?,
            target: NodeId(wire.target),
            address: wire.target_address.clone(),
            urgent: wire.urgent,
            until: Instant::now() + Duration::from_millis(wire.lease_ms),
        })
    }

    fn parts(&self) -> u32 {
        (self.length / PART_BYTES).clamp(1, STREAM_PARTS)
    }
}

/// A running job. However it ends, it makes room for the next one when it is dropped.
struct Running {
    repairs: Repairs,
    job: Job,
    is_storing: AtomicBool,
    /// Bytes that the target has.
    arrived: AtomicU32,
}

impl Running {
    /// Records how many bytes the target has.
    fn arrived(&self, bytes: u32) {
        let before = self.arrived.swap(bytes, Ordering::Relaxed);
        let total = &self.repairs.node.counters.arrived_bytes;
        total.fetch_add(
            u64::from(bytes).wrapping_sub(before.into()),
            Ordering::Relaxed,
        );
    }

    /// Allows the next job to send while the target of this one waits for its disk.
    fn overlap(&self) {
        self.is_storing.store(true, Ordering::Relaxed);
        self.repairs.queue().overlap(&self.job);
        self.repairs.start_more();
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.arrived(0);
        self.repairs
            .queue()
            .done(&self.job, self.is_storing.load(Ordering::Relaxed));
        if !self.repairs.node.stop.is_cancelled() {
            self.repairs.start_more();
        }
    }
}

impl Repairs {
    /// A runner with at most `streams_max` streams for normal jobs, and as many for urgent ones.
    #[must_use]
    pub fn new(node: Arc<Node>, streams_max: u32) -> Self {
        let streams_max = streams_max.max(1);
        let queue = Queue {
            streams: STREAMS_DEFAULT.min(streams_max),
            ..Queue::default()
        };
        Self {
            node,
            streams_max,
            queue: Arc::new(Mutex::new(queue)),
        }
    }

    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock()
    }

    /// Adds jobs, and sets the number of streams unless it is 0. Jobs that are already known, or do not fit, are
    /// ignored.
    pub fn submit(&self, jobs: &[RepairJob], streams: u32) {
        let mut queue = self.queue();
        if streams > 0 {
            queue.streams = streams.min(self.streams_max);
        }
        for wire in jobs {
            match Job::parse(wire) {
                Ok(job) => queue.push(job),
                Err(error) => {
                    tracing::warn!(job = wire.job_id, %error, "metadata sent a malformed repair job")
                }
            }
        }
        drop(queue);
        self.start_more();
    }

    fn start_more(&self) {
        loop {
            let Some(job) = self.queue().next() else {
                return;
            };
            let running = Running {
                repairs: self.clone(),
                job,
                is_storing: AtomicBool::new(false),
                arrived: AtomicU32::new(0),
            };
            self.node
                .spawn_until_stop(async move { running.repairs.execute(&running).await });
        }
    }

    async fn execute(&self, running: &Running) {
        let job = &running.job;
        let result = timeout_at(job.until, self.copy(running))
            .await
            .unwrap_or_else(|_| Err(RpcError::new(ErrorCode::TimedOut, "the job's lease ended")));
        if let Err(error) = &result {
            tracing::info!(job = job.id, chunk = %job.chunk, target = %job.target, %error, "a repair failed");
            if error.code == ErrorCode::Indeterminate {
                self.node.changes.unreachable(job.target);
                // Each of these jobs would occupy a stream while it tries to reach a host that is gone. Metadata finds
                // other targets for them.
                let given_up = self.queue().give_up(job.target);
                given_up
                    .iter()
                    .for_each(|job| self.report(job, Some(error)));
            }
        } else {
            crash::point(Point::RepairCopied);
        }
        // Bytes that are reported as an outcome must not be reported as being on their way too.
        running.arrived(0);
        self.report(job, result.as_ref().err());
    }

    fn report(&self, job: &Job, error: Option<&RpcError>) {
        self.node.outbox.repaired(RepairOutcome {
            job_id: job.id,
            chunk_id: convert::id_bytes(job.chunk.as_bytes()),
            target: job.target.0,
            code: error.map_or(0, |error| error.code as u32),
            message: error.map(|error| error.message.clone()).unwrap_or_default(),
        });
    }

    async fn copy(&self, running: &Running) -> Result<(), RpcError> {
        let job = &running.job;
        let member = self.node.member()?;
        let id = job.chunk;
        let chunk = self
            .node
            .on_disk(move |engine| engine.open(id))
            .await
            .inspect_err(|error| self.node.note_bad_copy(id, error))?;
        let facts = chunk.facts().clone();
        if facts.sha256 != job.sha256 {
            let error = RpcError::new(
                ErrorCode::Corrupt,
                format!("the copy of chunk {id} here has another SHA-256"),
            );
            self.node.note_bad_copy(id, &error);
            return Err(error);
        }
        let _mark = self.node.stream_mark();
        let channel = self.node.peers.get(&job.address)?;
        let (queue, batches) = mpsc::channel(READ_AHEAD);
        let header = header(&facts, member.cluster.as_bytes(), job.target);
        let rule = StallRule {
            patience: self.node.limits.stall,
            contended: None,
        };
        let read = async {
            let read = self.read(chunk, &queue).await;
            // If reading failed, this ends the copy, and the target knows that bytes are missing.
            drop(queue);
            read
        };
        let complete = Notify::new();
        let send = replicate::send(channel, header, batches, rule, |bytes| {
            running.arrived(bytes);
            if bytes >= job.length {
                complete.notify_one();
            }
        });
        let overlap = async {
            complete.notified().await;
            sleep(SYNC_USUAL).await;
            running.overlap();
            pending::<Infallible>().await
        };
        let (read, sent) = tokio::select! {
            done = async { tokio::join!(read, send) } => done,
            never = overlap => match never {},
        };
        read?;
        sent
    }

    /// Reads the chunk piece by piece and checks every block, so that a bad copy is never spread and is known to be
    /// ours.
    async fn read(
        &self,
        chunk: Arc<dyn StoredChunk>,
        queue: &mpsc::Sender<Vec<Bytes>>,
    ) -> Result<(), RpcError> {
        let length = chunk.facts().length;
        let mut offset = 0;
        let stream = Arc::new(());
        while offset < length {
            let part = (length - offset).min(MESSAGE_BYTES as u32);
            let mut buffer = self.node.buffers.take(
                part as usize,
                Held {
                    grant: None,
                    stream: stream.clone(),
                },
            );
            let source = chunk.clone();
            let filled = self.node.on_disk(move |_| {
                source.read_at(buffer.as_mut_slice(), offset)?;
                let facts = source.facts();
                facts
                    .check_blocks(offset, buffer.as_ref())
                    .map_err(|mismatch| EngineError::Corrupt {
                        id: facts.id,
                        reason: mismatch.to_string(),
                    })?;
                Ok(buffer)
            });
            let buffer = filled
                .await
                .inspect_err(|error| self.node.note_bad_copy(chunk.facts().id, error))?;
            if queue.send(vec![buffer.freeze()]).await.is_err() {
                return Ok(()); // the target has refused the copy, and its answer says why
            }
            self.node
                .counters
                .bytes_read
                .fetch_add(part.into(), Ordering::Relaxed);
            self.node
                .counters
                .repair_bytes
                .fetch_add(part.into(), Ordering::Relaxed);
            offset += part;
        }
        Ok(())
    }
}

fn header(facts: &ChunkFacts, cluster_id: &[u8], target: NodeId) -> PutChunkHeader {
    PutChunkHeader {
        cluster_id: convert::id_bytes(cluster_id),
        chunk_id: convert::id_bytes(facts.id.as_bytes()),
        file_id: convert::id_bytes(facts.file_id.as_bytes()),
        length: facts.length,
        sha256: convert::id_bytes(&facts.sha256),
        block_crc32c: facts.block_crcs.clone(),
        forward: vec![],
        write_quorum: 1,
        capability: Bytes::new(),
        node_id: target.0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn job(id: u64, length: u32, urgent: bool) -> Job {
        Job {
            id,
            chunk: ChunkId([0; 32]),
            length,
            sha256: [0; 32],
            target: NodeId(1),
            address: String::new(),
            urgent,
            until: Instant::now(),
        }
    }

    fn start_all(queue: &mut Queue) -> Vec<Job> {
        std::iter::from_fn(|| queue.next()).collect()
    }

    #[test]
    fn small_chunks_share_a_stream_and_urgent_ones_have_their_own() {
        let mut queue = Queue {
            streams: 2,
            ..Queue::default()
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
            "the third large one is next, and does not fit"
        );
        queue.done(&running.remove(1), false);
        queue.done(&running.remove(1), false);
        assert_eq!(
            start_all(&mut queue).len(),
            1 + 16,
            "a large one and a stream of small ones"
        );
    }

    #[test]
    fn what_becomes_urgent_overtakes_and_what_goes_to_a_lost_node_is_given_up() {
        let mut queue = Queue {
            streams: 1,
            ..Queue::default()
        };
        (0..4).for_each(|id| {
            queue.push(Job {
                target: NodeId(id as u32 % 2),
                ..job(id, 4 << 20, false)
            })
        });
        let running = start_all(&mut queue);
        assert_eq!(running.len(), 1);
        queue.push(job(0, 4 << 20, true));
        assert!(queue.next().is_none(), "it is in work already");
        queue.push(Job {
            target: NodeId(1),
            ..job(3, 4 << 20, true)
        });
        assert_eq!(
            queue.next().map(|job| (job.id, job.urgent)),
            Some((3, true))
        );
        assert_eq!(
            queue
                .give_up(NodeId(1))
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
            "it may come again"
        );
    }

    #[test]
    fn the_next_is_sent_while_targets_wait_for_their_disks() {
        let mut queue = Queue {
            streams: 2,
            ..Queue::default()
        };
        (0..12).for_each(|id| queue.push(job(id, 4 << 20, false)));
        let mut arrived = Vec::new();
        for _ in 1..JOBS_PER_STREAM {
            let sending = start_all(&mut queue);
            assert_eq!(sending.len(), 2);
            sending.iter().for_each(|job| queue.overlap(job));
            arrived.extend(sending);
        }
        let sending = start_all(&mut queue);
        assert_eq!(sending.len(), 2);
        queue.overlap(&sending[0]);
        assert!(queue.next().is_none(), "the disks are too far behind");
        queue.done(&arrived[0], true);
        assert_eq!(start_all(&mut queue).len(), 1);
        queue.done(&sending[1], false);
        assert_eq!(start_all(&mut queue).len(), 1);
    }

    #[test]
    fn the_number_of_streams_changes_while_jobs_run() {
        let mut queue = Queue {
            streams: 4,
            ..Queue::default()
        };
        (0..8).for_each(|id| queue.push(job(id, 4 << 20, false)));
        let mut running = start_all(&mut queue);
        assert_eq!(running.len(), 4);
        queue.streams = 1;
        queue.done(&running.remove(0), false);
        assert!(queue.next().is_none());
        running.drain(..).for_each(|job| queue.done(&job, false));
        assert_eq!(start_all(&mut queue).len(), 1);
        queue.streams = 3;
        assert_eq!(start_all(&mut queue).len(), 2);
        assert_eq!(queue.known.len(), 4, "what is done is forgotten");
    }
}
