//! Admission control for uploads. A client sends each chunk to one storage node, its *primary*,
//! which forwards the chunk to the other replicas. The primary admits an upload by granting it
//! memory from a budget, after these steps:
//!
//! ```text
//! direct upload ─► lane of its credential ─► share of its credential ──────────► budget
//! queued upload ─► lane of its credential ─► share of its credential ─► front ─► budget
//! ```
//!
//! A *direct* upload has sent its data already, which the transport buffers outside the budget.
//! Only a few direct uploads may therefore wait, and not for long. A *queued* upload has only
//! announced itself with the `QueueUpload` RPC, and waits for as long as it takes. When its turn
//! comes, its memory is reserved until its data arrives.
//!
//! Every step is first come, first served:
//!
//! - A *lane* is a mutex that lets one upload at a time wait for the next steps. Each client
//!   credential has one lane for direct and one for queued uploads. Credentials thus take turns,
//!   however many uploads each has.
//! - A *share* is the memory that one credential may hold. It is smaller than the budget, so that a
//!   client which holds its memory without sending leaves some for other clients.
//! - The *front* limits how many queued uploads compete with direct uploads for the budget.

use std::{
    collections::{BTreeMap, HashMap},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use dfs_proto::status::RpcError;
use dfs_rpc::memory_budget::{MemoryBudget, MemoryPermit, WaitLimit};
use dfs_types::{ChunkId, CredentialId, ErrorCode};
use parking_lot::Mutex;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, oneshot},
    time::{Instant, timeout},
};

/// Maximum number of queued uploads per credential. Each holds a task and an HTTP/2 stream.
const QUEUED_PER_CREDENTIAL: usize = 1024;
/// Maximum number of queued uploads that wait for the budget itself. If the uploads of a thousand
/// hosts all waited there, every direct upload would time out behind them, and an older client that
/// does not support `QueueUpload` would never be served.
const FRONT_UPLOADS_MAX: usize = 8;

/// An overload has ended when no upload has been seen waiting for this long.
const OVERLOAD_GAP: Duration = Duration::from_secs(10);

/// The credential of a client, or `None` for the jobs of this node.
pub(crate) type UploaderId = Option<CredentialId>;

/// The state of one credential.
#[derive(Debug)]
struct Uploader {
    direct_lane: tokio::sync::Mutex<()>,
    queued_lane: tokio::sync::Mutex<()>,
    queued_places: Arc<Semaphore>,
    share: MemoryBudget,
}

/// The memory of a queued upload whose data has not arrived yet.
#[derive(Debug)]
struct ReservedMemory {
    bytes: u64,
    permit: MemoryPermit,
    /// Dropped when the upload arrives and takes the memory, which wakes
    /// `UploadReservation::wait_until_claimed`.
    _claimed: oneshot::Sender<()>,
}

/// When uploads were first and last seen waiting.
#[derive(Debug)]
struct OverloadPeriod {
    first: Instant,
    last: Instant,
}

/// The memory for uploads, and the uploads that wait for it.
#[derive(Debug)]
pub(crate) struct UploadQueue {
    budget: MemoryBudget,
    share_bytes: u64,
    direct_limit: WaitLimit,
    direct_places: Semaphore,
    front: Semaphore,
    uploaders: Mutex<HashMap<UploaderId, Arc<Uploader>>>,
    reserved: Mutex<BTreeMap<(UploaderId, ChunkId), ReservedMemory>>,
    stored: AtomicU64,
    refused: AtomicU64,
    overload: Mutex<Option<OverloadPeriod>>,
}

impl UploadQueue {
    /// Creates a queue for `bytes` of memory, of which one credential may hold `share_bytes`.
    pub(crate) fn new(bytes: u64, share_bytes: u64, direct_limit: WaitLimit) -> Self {
        Self {
            budget: MemoryBudget::new(bytes),
            share_bytes,
            direct_limit,
            direct_places: Semaphore::new(direct_limit.waiters),
            front: Semaphore::new(FRONT_UPLOADS_MAX),
            uploaders: Mutex::default(),
            reserved: Mutex::default(),
            stored: AtomicU64::new(0),
            refused: AtomicU64::new(0),
            overload: Mutex::default(),
        }
    }

    /// Returns the budget, which is contended while any upload waits.
    pub(crate) fn budget(&self) -> &MemoryBudget {
        &self.budget
    }

    /// Returns the memory for an upload whose data is arriving. If the upload has queued before,
    /// this is the memory reserved under its `first_chunk`. Otherwise the upload waits for memory
    /// as a direct upload.
    ///
    /// # Errors
    /// `Overloaded` if the client should retry with `QueueUpload`. `TimedOut` if no other upload
    /// was stored during the wait, which means that the node is stuck rather than busy.
    pub(crate) async fn admit(
        &self,
        id: UploaderId,
        first_chunk: ChunkId,
        bytes: u64,
    ) -> Result<MemoryPermit, RpcError> {
        let reserved = self.reserved.lock().remove(&(id, first_chunk));
        if let Some(reserved) = reserved.filter(|reserved| reserved.bytes >= bytes) {
            return Ok(reserved.permit);
        }
        let uploader = self.uploader(id);
        let bytes = bytes.min(self.share_bytes);
        if let Some(share) = uploader.share.try_acquire(bytes)
            && let Some(permit) = self.budget.try_acquire(bytes)
        {
            return Ok(permit.with_share(share));
        }
        let Ok(_place) = self.direct_places.try_acquire() else {
            return Err(self.refuse(ErrorCode::Overloaded, "too many others wait for memory"));
        };
        let stored_before = self.stored();
        let acquire = async {
            let _lane = uploader.direct_lane.lock().await;
            let share = uploader.share.acquire(bytes).await;
            self.budget.acquire(bytes).await.with_share(share)
        };
        let outcome = timeout(self.direct_limit.timeout, acquire).await;
        outcome.map_err(|_| {
            if self.stored() == stored_before {
                self.refuse(ErrorCode::TimedOut, "the uploads before it do not finish")
            } else {
                self.refuse(ErrorCode::Overloaded, "no memory became available in time")
            }
        })
    }

    /// Adds a queued upload of the uploader `id` to the queue.
    ///
    /// # Errors
    /// `Overloaded` if the credential has too many queued uploads.
    pub(crate) fn enter(self: &Arc<Self>, id: UploaderId) -> Result<QueuedUpload, RpcError> {
        let uploader = self.uploader(id);
        let Ok(place) = uploader.queued_places.clone().try_acquire_owned() else {
            let cause = "its credential has too many others in the queue";
            return Err(self.refuse(ErrorCode::Overloaded, cause));
        };
        Ok(QueuedUpload {
            queue: self.clone(),
            id,
            uploader,
            _place: place,
        })
    }

    /// Records that an upload has reached its write quorum.
    pub(crate) fn record_stored(&self) {
        self.stored.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of uploads that have reached their write quorum. Clients keep waiting in
    /// the queue while this number grows. Failed uploads also free memory, but do not count as
    /// progress: they are retried, so on a node where every upload fails, clients would wait
    /// forever.
    pub(crate) fn stored(&self) -> u64 {
        self.stored.load(Ordering::Relaxed)
    }

    /// Returns the number of uploads that were refused.
    pub(crate) fn refused(&self) -> u64 {
        self.refused.load(Ordering::Relaxed)
    }

    /// Returns the number of uploads that wait for memory, or have reserved it and not arrived yet.
    pub(crate) fn waiting(&self) -> u64 {
        let direct = self.direct_limit.waiters - self.direct_places.available_permits();
        let uploaders = self.uploaders.lock();
        let queued: usize = uploaders
            .values()
            .map(|uploader| QUEUED_PER_CREDENTIAL - uploader.queued_places.available_permits())
            .sum();
        (direct + queued) as u64
    }

    /// Records whether uploads are waiting for memory at `now`. Returns how long the node has been
    /// overloaded, which is how long these samples have found waiting uploads, ignoring short gaps.
    pub(crate) fn sample_overload(&self, now: Instant) -> Duration {
        let mut overload = self.overload.lock();
        if self.budget.is_contended() {
            let first = overload.as_ref().map_or(now, |period| period.first);
            *overload = Some(OverloadPeriod { first, last: now });
        }
        overload.take_if(|period| now - period.last >= OVERLOAD_GAP);
        let period = overload.as_ref();
        period.map_or(Duration::ZERO, |period| period.last - period.first)
    }

    fn refuse(&self, code: ErrorCode, cause: &str) -> RpcError {
        self.refused.fetch_add(1, Ordering::Relaxed);
        RpcError::new(code, format!("cannot accept the upload: {cause}"))
    }

    fn uploader(&self, id: UploaderId) -> Arc<Uploader> {
        let mut uploaders = self.uploaders.lock();
        if let Some(uploader) = uploaders.get(&id) {
            return uploader.clone();
        }
        // Remove unused entries only when the table is about to grow, which takes amortized
        // constant time.
        if uploaders.len() == uploaders.capacity() {
            uploaders
                .retain(|_, uploader| Arc::strong_count(uploader) > 1 || uploader.share.used() > 0);
        }
        let uploader = Arc::new(Uploader {
            direct_lane: tokio::sync::Mutex::new(()),
            queued_lane: tokio::sync::Mutex::new(()),
            queued_places: Arc::new(Semaphore::new(QUEUED_PER_CREDENTIAL)),
            share: self.budget.share(self.share_bytes),
        });
        uploaders.insert(id, uploader.clone());
        uploader
    }
}

/// The place of an upload in an [`UploadQueue`].
#[derive(Debug)]
pub(crate) struct QueuedUpload {
    queue: Arc<UploadQueue>,
    id: UploaderId,
    uploader: Arc<Uploader>,
    _place: OwnedSemaphorePermit,
}

impl QueuedUpload {
    pub(crate) fn queue(&self) -> &UploadQueue {
        &self.queue
    }

    /// Waits for the turn of this upload, and reserves `bytes` of memory for it. When the data
    /// arrives, `UploadQueue::admit` finds the reservation by `first_chunk`.
    pub(crate) async fn reserve(&self, first_chunk: ChunkId, bytes: u64) -> UploadReservation<'_> {
        let queue = &*self.queue;
        let granted_bytes = bytes.min(queue.share_bytes);
        let _lane = self.uploader.queued_lane.lock().await;
        let share = self.uploader.share.acquire(granted_bytes).await;
        let _front = queue.front.acquire().await.expect("never closed");
        let permit = queue.budget.acquire(granted_bytes).await.with_share(share);
        let (sender, claimed) = oneshot::channel();
        let reserved = ReservedMemory {
            bytes,
            permit,
            _claimed: sender,
        };
        let key = (self.id, first_chunk);
        queue.reserved.lock().insert(key, reserved);
        UploadReservation {
            queue,
            key,
            claimed,
        }
    }
}

/// Keeps the memory of a queued upload reserved until it is dropped.
#[derive(Debug)]
pub(crate) struct UploadReservation<'a> {
    queue: &'a UploadQueue,
    key: (UploaderId, ChunkId),
    claimed: oneshot::Receiver<()>,
}

impl UploadReservation<'_> {
    /// Waits until the upload has arrived and taken the memory.
    pub(crate) async fn wait_until_claimed(mut self) {
        // Nothing is ever sent: the channel closes.
        let _ = (&mut self.claimed).await;
    }
}

impl Drop for UploadReservation<'_> {
    fn drop(&mut self) {
        let mut reserved = self.queue.reserved.lock();
        // If the channel is closed, this reservation's entry was already taken or replaced. An
        // entry under the same key then belongs to a later request for the same chunk, and must
        // stay.
        if self.claimed.try_recv() == Err(oneshot::error::TryRecvError::Empty) {
            reserved.remove(&self.key);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use dfs_types::UploadId;
    use futures::{FutureExt as _, future::join_all};

    use super::*;

    fn queue(bytes: u64, share_bytes: u64, timeout: Duration) -> Arc<UploadQueue> {
        let limit = WaitLimit {
            timeout,
            waiters: 1,
        };
        Arc::new(UploadQueue::new(bytes, share_bytes, limit))
    }

    fn host(number: u8) -> UploaderId {
        Some(CredentialId([number; 16]))
    }

    fn chunk(index: u64) -> ChunkId {
        ChunkId::derive(UploadId([1; 16]), index, 0)
    }

    #[tokio::test]
    async fn burst_is_served_in_turns_without_refusals() {
        const HOSTS: u8 = 96;
        let queue = queue(1, 1, Duration::ZERO);
        let first = queue.admit(None, chunk(0), 1).await.expect("is idle");
        let served = Arc::new(Mutex::new(Vec::new()));
        let mut tasks = Vec::new();
        for number in 0..HOSTS {
            for index in 0..16 {
                let place = queue.enter(host(number)).expect("has room");
                let queue = queue.clone();
                let served = served.clone();
                tasks.push(tokio::spawn(async move {
                    let _reservation = place.reserve(chunk(index), 1).await;
                    let permit = queue.admit(host(number), chunk(index), 1).await;
                    let _permit = permit.expect("is reserved");
                    served.lock().push(number);
                }));
            }
        }
        assert_eq!(queue.waiting(), 96 * 16);
        // Tasks run in the order in which they were spawned, so all of them wait after this one.
        tokio::spawn(async move { drop(first) });
        for task in join_all(tasks).await {
            task.expect("does not panic");
        }
        for round in served.lock().chunks(HOSTS.into()) {
            assert_eq!(round, Vec::from_iter(0..HOSTS));
        }
        assert_eq!((queue.waiting(), queue.refused()), (0, 0));
    }

    #[tokio::test]
    async fn credential_holds_at_most_its_share_of_memory_and_places() {
        let queue = queue(4, 3, Duration::ZERO);
        let places: Vec<_> = (0..2000).map_while(|_| queue.enter(host(1)).ok()).collect();
        assert_eq!(places.len(), QUEUED_PER_CREDENTIAL);
        let unused = places[0].reserve(chunk(0), 1000).await;
        let mut next = pin!(places[1].reserve(chunk(1), 1));
        assert!((&mut next).now_or_never().is_none());
        assert!(queue.budget().is_contended());
        queue.enter(host(2)).expect("has its own places");
        let other = queue.admit(host(2), chunk(0), 1).await;
        let _other = other.expect("one byte is left");
        drop(unused);
        assert!(next.now_or_never().is_some());
    }

    #[tokio::test]
    async fn reservation_serves_only_its_own_upload() {
        let queue = queue(2, 2, Duration::ZERO);
        let _held = queue.admit(None, chunk(9), 1).await.expect("is idle");
        let place = queue.enter(host(1)).expect("has room");
        let _reservation = place.reserve(chunk(0), 1).await;
        for (id, index, bytes) in [(host(2), 0, 1), (host(1), 1, 1), (host(1), 0, 2)] {
            let error = queue.admit(id, chunk(index), bytes).await;
            assert_eq!(error.expect_err("no memory").code, ErrorCode::TimedOut);
        }
    }

    #[tokio::test]
    async fn replaced_reservation_does_not_cancel_its_successor() {
        let queue = queue(2, 2, Duration::ZERO);
        let place = queue.enter(host(1)).expect("has room");
        let first = place.reserve(chunk(0), 1).await;
        let second = place.reserve(chunk(0), 1).await;
        first.wait_until_claimed().await;
        assert_eq!(queue.budget().used(), 1);
        drop(second);
        assert_eq!(queue.budget().used(), 0);
    }

    #[tokio::test]
    async fn overload_lasts_until_no_upload_has_waited_for_a_while() {
        let queue = queue(1, 1, Duration::ZERO);
        let _held = queue.admit(None, chunk(0), 1).await.expect("is idle");
        let place = queue.enter(host(1)).expect("has room");
        let start = Instant::now();
        for (at_s, waits, expected_s) in [
            (0, false, 0),
            (1, true, 0),
            (61, true, 60),
            (70, false, 60),
            (72, true, 71),
            (82, false, 0),
            (83, true, 0),
        ] {
            let mut upload = pin!(place.reserve(chunk(1), 1));
            if waits {
                assert!((&mut upload).now_or_never().is_none());
            }
            let overload = queue.sample_overload(start + Duration::from_secs(at_s));
            assert_eq!(overload.as_secs(), expected_s, "at {at_s} s");
        }
    }

    #[tokio::test]
    async fn direct_uploads_are_refused_by_a_busy_node() {
        let queue = queue(1, 1, Duration::from_millis(200));
        let _held = queue.admit(host(1), chunk(0), 1).await.expect("is idle");
        let mut waiting = pin!(queue.admit(host(2), chunk(1), 1));
        assert!((&mut waiting).now_or_never().is_none());
        let error = queue.admit(host(3), chunk(2), 1).await;
        assert_eq!(error.expect_err("no place").code, ErrorCode::Overloaded);
        queue.record_stored();
        assert_eq!(waiting.await.expect_err("late").code, ErrorCode::Overloaded);
        assert_eq!(queue.refused(), 2);
    }
}
