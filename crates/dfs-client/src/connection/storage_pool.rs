//! Connection pool for storage nodes, with each node's address, health and load.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use dfs_proto::{
    convert::NodeAddress,
    status::RpcError,
    v1::{self, framed_request::Method, framed_response::Reply},
};
use dfs_rpc::{
    security::Dialer,
    stall_timeout::{StallTimeout, TimeoutError, TrafficCounter},
    transport::{self, Channel, FRAMED_DATA_BYTES_MAX, Frame, FramedCall, FramedConnection},
};
use dfs_types::{ErrorCode, NodeId, node::NodeState};
use parking_lot::{Mutex, MutexGuard, RwLock};
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::Instant,
};

use super::{framed_pool::FramedPools, upload_window::UploadWindow};

/// How long a node is avoided after a failure: about as long as the cluster takes to mark it
/// suspect.
const AVOID_TIME: Duration = Duration::from_secs(10);
/// How long a node gets no uploads after it has refused one for lack of space. It is short, because
/// the leader skips the node anyway once a heartbeat shows that it is full. Until then, a time that
/// is too short only costs another refusal, whereas one that is too long sends chunks to another
/// storage class.
const FULL_TIME: Duration = Duration::from_secs(1);
/// A read is *hedged* by sending it to a second replica when the first is slow. If the second
/// replica wins after the first node has been silent for this long, that node counts as failed
/// rather than slow.
pub(crate) const HUNG_AFTER: Duration = Duration::from_millis(500);
/// HTTP/2 connections per node. Each connection is served by one thread, so a second one lets large
/// transfers overlap.
const CONNECTIONS_PER_NODE: usize = 2;
/// Duration above which a chunk upload is slow, which indicates a slow link or overloaded storage
/// nodes.
pub(crate) const SLOW_AFTER: Duration = Duration::from_secs(2);
/// Maximum concurrent uploads of large chunks or full batches while uploads are slow. Each
/// incomplete upload holds memory on the storage nodes.
const SLOW_UPLOADS_MAX: usize = 4;
/// Number of permits that the upload of a large chunk or a full batch takes. A shorter chunk takes
/// one permit for each byte, so that enough small chunks can run at once to fill a batch.
const UPLOAD_PERMITS_MAX: usize = FRAMED_DATA_BYTES_MAX;
/// Base-2 logarithm of the moving average's divisor: the newest sample has a weight of 1/8.
const EWMA_SHIFT: u32 = 3;
/// Half-life of a latency estimate without new samples. A node that was slow once is retried within
/// about a minute, and one that is consistently ten times slower than the rest is tried only every
/// 20 s.
const LATENCY_HALF_LIFE: Duration = Duration::from_secs(5);
/// Divisor for the latency of a node on this host, because local reads use no network bandwidth.
/// Latency still matters: a very slow local disk must not slow down every read.
const LOCAL_ADVANTAGE: u64 = 4;
/// Minimum latency assumed for remote nodes, including unsampled ones, when a local host is
/// configured.
const REMOTE_LATENCY_MIN: Duration = Duration::from_millis(5);
/// Minimum time per request assumed for a node of the class `hdd`, including an unsampled one. The
/// measured latency of a healthy disk stays below this value, and depends mostly on what happened
/// to be cached or syncing at that moment. Healthy disks are therefore ranked by their requests in
/// flight.
const HDD_REQUEST_TIME_MIN: Duration = Duration::from_millis(125);
/// Factor for the score of an `hdd` node, which keeps reads on flash nodes even if those are busy.
const HDD_PENALTY: u64 = 8;
/// Interval at which unused connections are closed.
const SWEEP_INTERVAL: Duration = Duration::from_secs(2);

/// One storage node.
#[derive(Debug)]
pub(crate) struct StorageNode {
    pub(crate) id: NodeId,
    /// Traffic of all connections to this node.
    pub(crate) traffic: TrafficCounter,
    inner: Mutex<StorageNodeState>,
    framed: FramedPools,
    upload_window: UploadWindow,
    in_flight: AtomicUsize,
    next_connection: AtomicUsize,
}

/// Exponentially weighted moving average of a node's RPC latency.
#[derive(Clone, Copy, Debug)]
struct Latency {
    us: u64,
    sampled_at: Instant,
}

#[derive(Debug)]
struct StorageNodeState {
    address: Arc<str>,
    state: NodeState,
    is_hdd: bool,
    failed_at: Option<Instant>,
    /// When the node last refused an upload for lack of space.
    full_at: Option<Instant>,
    /// When the node, as primary, last failed to reach a write quorum.
    quorum_failed_at: Option<Instant>,
    /// `None` before the first call.
    latency: Option<Latency>,
    connections: Option<[Connection; CONNECTIONS_PER_NODE]>,
}

/// A connection to a storage node and its traffic counter.
#[derive(Clone, Debug)]
pub(crate) struct Connection {
    pub(crate) channel: Channel,
    pub(crate) traffic: TrafficCounter,
}

/// Counts an RPC as in flight until dropped.
#[derive(Debug)]
pub(crate) struct InflightGuard {
    node: Arc<StorageNode>,
    started: Instant,
    /// The RPCs to the node that were in flight at the start, including this one.
    queue_position: u64,
}

/// Rank of a node as a read source. The lowest score is tried first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct ReadScore {
    unhealthy: bool,
    load_us: u64,
    /// The lower value that replaces `load_us` if the node has the preferred replica of the chunk.
    preferred_load_us: u64,
}

impl ReadScore {
    /// Returns whether the node has failed recently, or is suspect or dead.
    pub(crate) fn is_unhealthy(self) -> bool {
        self.unhealthy
    }

    /// Returns the score for a node that has the preferred replica of a chunk, which all clients
    /// derive from the chunk id. The chunk is then open and cached on one node rather than on each,
    /// until that node is twice as loaded as another.
    ///
    /// The advantage of a hard disk is at most one request in flight, because each further request
    /// adds a whole transfer to the wait while another disk may run out of work.
    pub(crate) fn preferred(self) -> Self {
        Self {
            load_us: self.preferred_load_us,
            ..self
        }
    }
}

#[derive(Debug)]
pub(crate) struct StoragePool {
    map: RwLock<HashMap<NodeId, Arc<StorageNode>>>,
    dialer: Dialer,
    connect_timeout: Duration,
    local_host: Option<String>,
    /// Traffic of all connections to all nodes.
    pub(crate) traffic: TrafficCounter,
    /// Whether the last upload was slow, or there has been none yet.
    uploads_are_slow: AtomicBool,
    slow_upload_permits: Semaphore,
}

impl StoragePool {
    pub(crate) fn new(
        dialer: Dialer,
        connect_timeout: Duration,
        local_host: Option<String>,
    ) -> Self {
        Self {
            map: RwLock::default(),
            dialer,
            connect_timeout,
            local_host,
            traffic: TrafficCounter::default(),
            uploads_are_slow: AtomicBool::new(true),
            slow_upload_permits: Semaphore::new(SLOW_UPLOADS_MAX * UPLOAD_PERMITS_MAX),
        }
    }

    /// Returns a timeout for storage RPCs that excludes time during which a slow link is busy.
    pub(crate) fn stall_timeout(&self, limit: Duration) -> StallTimeout<'_> {
        StallTimeout::new(&self.traffic, limit, 0)
    }

    /// Awaits `call` to `node` on `connection` for at most `limit`, excluding time during which a
    /// slow link is busy with other transfers.
    pub(crate) async fn call_with_timeout<T>(
        &self,
        limit: Duration,
        node: &StorageNode,
        connection: &Connection,
        call: impl Future<Output = Result<T, RpcError>>,
    ) -> Result<T, RpcError> {
        let mut timeout = StallTimeout::new(&connection.traffic, limit, 0).on_one_connection();
        timeout.wait(call).await.map_err(|error| {
            if matches!(error, TimeoutError::Unresponsive(_)) && node.uses_connection(connection) {
                // The likely cause is the local network (a lost address or tunnel) rather than the
                // node, so reconnect to all nodes.
                let map = self.map.read();
                map.values().for_each(|node| node.disconnect());
            }
            RpcError::from(error)
        })?
    }

    /// Sends a request with its `data` to `node` on a framed connection, with a timeout like that
    /// of [`Self::call_with_timeout`].
    ///
    /// # Errors
    /// The call timed out, or see [`FramedPoolSlot::call`](transport::FramedPoolSlot::call).
    pub(crate) async fn call_framed(
        &self,
        limit: Duration,
        node: &StorageNode,
        method: Method,
        data: Vec<Bytes>,
    ) -> Result<Frame<Reply>, RpcError> {
        let connect = || async {
            let address = node.address();
            FramedConnection::connect(&address, &self.dialer, self.connect_timeout, &node.traffic)
                .await
        };
        let mut timeout = StallTimeout::new(&node.traffic, limit, 0).on_one_connection();
        let call = async {
            let slot = node.framed.pool_for(&method).reserve().await;
            slot.call(FramedCall::new(method, data), connect, || ())
                .await
        };
        let outcome = timeout.wait(call).await;
        outcome.map_err(|error| {
            // Idle connections are not pinged. If the local network has changed, each of them would
            // cost another timeout.
            let map = self.map.read();
            map.values().for_each(|node| node.framed.close_all());
            RpcError::from(error)
        })?
    }

    /// Closes the framed connections that have not been used recently, until the future is dropped.
    pub(crate) async fn close_unused_connections(self: Arc<Self>) {
        loop {
            tokio::time::sleep(SWEEP_INTERVAL).await;
            let map = self.map.read();
            map.values().for_each(|node| node.framed.close_unused());
        }
    }

    /// Records the duration of a chunk upload.
    pub(crate) fn record_upload_time(&self, time: Duration) {
        self.uploads_are_slow
            .store(time >= SLOW_AFTER, Ordering::Relaxed);
    }

    /// Records that a node has refused an upload or keeps it waiting for long. Uploads then count
    /// as slow, even before a slow upload has finished.
    pub(crate) fn record_overload(&self) {
        self.uploads_are_slow.store(true, Ordering::Relaxed);
    }

    /// Returns the maximum duration of one attempt of an upload, if its caller waits for at most
    /// `deadline`.
    ///
    /// While uploads are fast, an attempt that has taken half of the deadline has probably met an
    /// unresponsive node, and the other half is needed for a second attempt. The connection's idle
    /// timeout does not always reveal such a node, because other requests that are sent to it count
    /// as traffic. After a failure, an attempt gets the whole deadline, or a cluster that has
    /// become slow could never finish an upload.
    pub(crate) fn upload_attempt_limit(&self, deadline: Duration) -> Duration {
        if self.uploads_are_slow.load(Ordering::Relaxed) || !self.recently_failed().is_empty() {
            deadline
        } else {
            deadline / 2
        }
    }

    /// Waits for the permit to upload a chunk of `bytes`. Returns `None` while uploads are fast and
    /// need no permit.
    pub(crate) async fn upload_permit(&self, bytes: usize) -> Option<SemaphorePermit<'_>> {
        if !self.uploads_are_slow.load(Ordering::Relaxed) {
            return None;
        }
        let permits = bytes.min(UPLOAD_PERMITS_MAX) as u32;
        // Try without awaiting first. Awaiting uses up Tokio's cooperative budget, and the forced
        // yield would split the concurrent uploads of a task into several batches.
        match self.slow_upload_permits.try_acquire_many(permits) {
            Ok(permit) => Some(permit),
            Err(_) => self.slow_upload_permits.acquire_many(permits).await.ok(),
        }
    }

    /// Updates node addresses and states from a metadata response.
    pub(crate) fn update_nodes(&self, addresses: Vec<NodeAddress>) {
        for address in addresses {
            match self.get(address.id) {
                Some(node) => node.update(&address),
                None => {
                    let mut map = self.map.write();
                    map.entry(address.id).or_insert_with(|| {
                        Arc::new(StorageNode::new(&address, self.traffic.child()))
                    });
                }
            }
        }
    }

    /// Like [`Self::update_nodes`], for addresses that have not been decoded yet.
    pub(crate) fn update_from_wire(&self, nodes: Vec<v1::NodeAddress>) -> Result<(), RpcError> {
        let nodes = nodes.into_iter().map(TryInto::try_into);
        self.update_nodes(nodes.collect::<Result<_, _>>()?);
        Ok(())
    }

    pub(crate) fn get(&self, id: NodeId) -> Option<Arc<StorageNode>> {
        self.map.read().get(&id).cloned()
    }

    /// Returns the nodes that failed recently.
    pub(crate) fn recently_failed(&self) -> Vec<NodeId> {
        let map = self.map.read();
        map.values()
            .filter(|node| node.failed_recently())
            .map(|node| node.id)
            .collect()
    }

    /// Returns the nodes that are full at `now`, although the leader may not know it yet.
    pub(crate) fn recently_full(&self, now: Instant) -> Vec<NodeId> {
        let map = self.map.read();
        map.values()
            .filter(|node| node.lock().full_at.is_some_and(|at| now < at + FULL_TIME))
            .map(|node| node.id)
            .collect()
    }

    /// Records that a node has not stored a replica. A full node is not marked as failed. If it
    /// were, new chunks would go to other storage classes long after it has room again.
    pub(crate) fn record_upload_error(&self, id: NodeId, error: &RpcError) {
        if error.code != ErrorCode::NoSpace {
            self.record_failure(id);
        } else if let Some(node) = self.get(id) {
            node.lock().full_at = Some(Instant::now());
        }
    }

    /// Clears all recorded failures. Used when no placement is possible without the failed nodes.
    pub(crate) fn clear_failures(&self) {
        let map = self.map.read();
        map.values().for_each(|node| node.clear_failure());
    }

    pub(crate) fn record_failure(&self, id: NodeId) {
        if let Some(node) = self.get(id) {
            node.lock().failed_at = Some(Instant::now());
        }
    }

    pub(crate) fn score(&self, node: &StorageNode) -> ReadScore {
        let inner = node.lock();
        let host = inner.address.rsplit_once(':').map_or("", |(host, _)| host);
        let healthy = matches!(
            inner.state,
            NodeState::Alive | NodeState::Draining | NodeState::Maintenance
        );
        let in_flight = node.in_flight.load(Ordering::Relaxed) as u64;
        let latency_us = inner.latency.map_or(0, Latency::decayed_us);
        let is_local = self.local_host.as_deref() == Some(host);
        let load_us = if inner.is_hdd {
            let request_us = latency_us
                .max(HDD_REQUEST_TIME_MIN.as_micros() as u64)
                .saturating_mul(HDD_PENALTY);
            let advantage = if is_local { LOCAL_ADVANTAGE } else { 1 };
            (in_flight + 1).saturating_mul(request_us / advantage)
        } else if is_local {
            // The latency already reflects the node's queue depth.
            latency_us / LOCAL_ADVANTAGE
        } else if self.local_host.is_some() {
            (in_flight + 1).saturating_mul(latency_us.max(REMOTE_LATENCY_MIN.as_micros() as u64))
        } else {
            (in_flight + 1).saturating_mul(latency_us.max(100))
        };
        let preference_us = if inner.is_hdd {
            load_us / (in_flight + 1).max(2)
        } else {
            load_us / 2
        };
        ReadScore {
            preferred_load_us: load_us - preference_us,
            unhealthy: !healthy
                || inner
                    .failed_at
                    .is_some_and(|when| when.elapsed() < AVOID_TIME),
            load_us,
        }
    }

    /// Returns the next connection to `node`, round-robin.
    pub(crate) fn connection(&self, node: &StorageNode) -> Result<Connection, RpcError> {
        let mut inner = node.lock();
        if inner.connections.is_none() {
            let connect = || {
                let traffic = node.traffic.child();
                let channel = transport::connect_for_chunks(
                    &inner.address,
                    &self.dialer,
                    self.connect_timeout,
                    &traffic,
                )
                .map_err(|error| {
                    RpcError::new(ErrorCode::Unavailable, format!("node {}: {error}", node.id))
                })?;
                Ok::<_, RpcError>(Connection { channel, traffic })
            };
            inner.connections = Some([connect()?, connect()?]);
        }
        let index = node.next_connection.fetch_add(1, Ordering::Relaxed) % CONNECTIONS_PER_NODE;
        let connection = inner
            .connections
            .as_ref()
            .map(|connections| connections[index].clone());
        Ok(connection.expect("initialized above"))
    }
}

impl StorageNode {
    fn new(address: &NodeAddress, traffic: TrafficCounter) -> Self {
        Self {
            id: address.id,
            traffic,
            inner: Mutex::new(StorageNodeState {
                address: Arc::from(address.address.as_str()),
                state: address.state,
                is_hdd: address.is_hdd,
                failed_at: None,
                full_at: None,
                quorum_failed_at: None,
                latency: None,
                connections: None,
            }),
            framed: FramedPools::new(),
            upload_window: UploadWindow::new(),
            in_flight: AtomicUsize::new(0),
            next_connection: AtomicUsize::new(0),
        }
    }

    fn lock(&self) -> MutexGuard<'_, StorageNodeState> {
        self.inner.lock()
    }

    fn update(&self, address: &NodeAddress) {
        let mut inner = self.lock();
        inner.state = address.state;
        inner.is_hdd = address.is_hdd;
        if *inner.address != *address.address {
            inner.address = Arc::from(address.address.as_str());
            inner.connections = None;
            self.framed.close_all();
            inner.failed_at = None;
            inner.quorum_failed_at = None;
        }
    }

    /// See [`FramedPools::batch_permits`].
    pub(crate) fn batch_permits(&self) -> Arc<Semaphore> {
        self.framed.batch_permits()
    }

    pub(crate) fn upload_window(&self) -> &UploadWindow {
        &self.upload_window
    }

    pub(crate) fn address(&self) -> Arc<str> {
        self.lock().address.clone()
    }

    pub(crate) fn failed_recently(&self) -> bool {
        self.lock()
            .failed_at
            .is_some_and(|when| when.elapsed() < AVOID_TIME)
    }

    /// Records that this node, as primary, failed to reach a write quorum.
    pub(crate) fn record_quorum_failure(&self) {
        self.lock().quorum_failed_at = Some(Instant::now());
    }

    /// Returns whether another node should be preferred as primary, because this node may be
    /// partitioned from its peers.
    pub(crate) fn failed_quorum_recently(&self) -> bool {
        self.lock()
            .quorum_failed_at
            .is_some_and(|when| when.elapsed() < AVOID_TIME)
    }

    /// Returns whether the leader has last reported the node as dead.
    #[cfg(feature = "snapshot-stream")]
    pub(crate) fn is_dead(&self) -> bool {
        self.lock().state == NodeState::Dead
    }

    /// Returns whether `connection` is still used for new RPCs.
    fn uses_connection(&self, connection: &Connection) -> bool {
        self.lock()
            .connections
            .iter()
            .flatten()
            .any(|own| own.traffic.ptr_eq(&connection.traffic))
    }

    /// Discards connections that are presumed dead, so that the next RPC reconnects. RPCs in flight
    /// keep their connection.
    fn disconnect(&self) {
        self.lock().connections = None;
        self.framed.close_all();
    }

    /// Records that another replica won a hedged read after this node had not responded for the
    /// given time.
    pub(crate) fn record_hedge_loss(&self, waited: Duration) {
        let mut inner = self.lock();
        let sample = Latency::now(waited);
        if inner
            .latency
            .is_none_or(|estimate| estimate.decayed_us() < sample.us)
        {
            inner.latency = Some(sample);
        }
        if waited >= HUNG_AFTER {
            inner.failed_at = Some(Instant::now());
        }
    }

    pub(crate) fn clear_failure(&self) {
        self.lock().failed_at = None;
    }

    pub(crate) fn start_request(self: &Arc<Self>) -> InflightGuard {
        let earlier = self.in_flight.fetch_add(1, Ordering::Relaxed);
        InflightGuard {
            queue_position: earlier as u64 + 1,
            node: self.clone(),
            started: Instant::now(),
        }
    }
}

impl Latency {
    fn now(elapsed: Duration) -> Self {
        Self {
            us: u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX),
            sampled_at: Instant::now(),
        }
    }

    fn halvings(&self) -> u32 {
        let halvings = self.sampled_at.elapsed().as_secs() / LATENCY_HALF_LIFE.as_secs();
        u32::try_from(halvings).unwrap_or(u32::MAX)
    }

    /// Returns the latency in microseconds, decayed by the age of the estimate.
    fn decayed_us(self) -> u64 {
        self.us.checked_shr(self.halvings()).unwrap_or(0)
    }
}

impl InflightGuard {
    /// Records that the RPC succeeded and returns its latency.
    pub(crate) fn record_success(self) -> Duration {
        let elapsed = self.started.elapsed();
        let mut latency = Latency::now(elapsed);
        let mut inner = self.node.lock();
        if inner.is_hdd {
            // A hard disk serves one request at a time, so remove the time spent behind other
            // requests. The score already counts the requests in flight. If the latency included
            // that wait too, a disk would still be avoided after its queue has emptied.
            latency.us /= self.queue_position;
        }
        // Replace a decayed average rather than blending the new sample into it.
        if let Some(Latency { us, .. }) = inner.latency.filter(|estimate| estimate.halvings() == 0)
        {
            latency.us = us - (us >> EWMA_SHIFT) + (latency.us >> EWMA_SHIFT);
        }
        inner.latency = Some(latency);
        inner.failed_at = None;
        drop(inner);
        elapsed
    }
}

impl Drop for InflightGuard {
    fn drop(&mut self) {
        self.node.in_flight.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use dfs_types::credential::Role;

    use super::*;

    fn pool(local_host: Option<String>) -> StoragePool {
        let dialer = Dialer::anonymous([0; 32], Role::Storage);
        StoragePool::new(dialer, Duration::from_secs(1), local_host)
    }

    fn address(id: u32, host: &str, state: NodeState) -> NodeAddress {
        NodeAddress {
            id: NodeId(id),
            address: format!("{host}:4000"),
            name: String::new(),
            state,
            is_hdd: false,
        }
    }

    #[test]
    fn local_first_then_least_loaded_and_suspects_last() {
        let nodes = pool(Some("here".into()));
        nodes.update_nodes(vec![
            address(1, "there", NodeState::Suspect),
            address(2, "there", NodeState::Alive),
            address(3, "yonder", NodeState::Alive),
            address(4, "here", NodeState::Alive),
        ]);
        let get = |id| nodes.get(NodeId(id)).expect("node is known");
        let _busy = get(2).start_request();
        let mut order = vec![1, 2, 3, 4];
        order.sort_by_key(|id| nodes.score(&get(*id)));
        assert_eq!(order, [4, 3, 2, 1]);
        nodes.record_failure(NodeId(4));
        order.sort_by_key(|id| nodes.score(&get(*id)));
        assert_eq!(order[..2], [3, 2]);
        assert_eq!(nodes.recently_failed(), [NodeId(4)]);
        nodes.clear_failures();
        assert!(nodes.recently_failed().is_empty());
    }

    #[test]
    fn full_node_is_skipped_briefly_and_does_not_count_as_failed() {
        let nodes = pool(None);
        nodes.update_nodes(vec![
            address(1, "here", NodeState::Alive),
            address(2, "there", NodeState::Alive),
        ]);
        let before = Instant::now();
        nodes.record_upload_error(NodeId(1), &RpcError::new(ErrorCode::NoSpace, "full"));
        nodes.record_upload_error(NodeId(2), &RpcError::new(ErrorCode::TimedOut, "silent"));
        assert_eq!(nodes.recently_failed(), [NodeId(2)]);
        assert_eq!(nodes.recently_full(before), [NodeId(1)]);
        assert!(nodes.recently_full(Instant::now() + FULL_TIME).is_empty());
    }

    #[test]
    fn first_attempt_of_an_upload_leaves_time_for_a_second() {
        const DEADLINE: Duration = Duration::from_secs(8);
        let nodes = pool(None);
        nodes.update_nodes(vec![address(1, "there", NodeState::Alive)]);
        nodes.record_upload_time(SLOW_AFTER);
        assert_eq!(nodes.upload_attempt_limit(DEADLINE), DEADLINE);
        nodes.record_upload_time(Duration::from_millis(10));
        assert_eq!(nodes.upload_attempt_limit(DEADLINE), DEADLINE / 2);
        nodes.record_failure(NodeId(1));
        assert_eq!(nodes.upload_attempt_limit(DEADLINE), DEADLINE);
    }

    #[test]
    fn local_node_is_preferred_unless_much_slower() {
        let nodes = pool(Some("here".into()));
        nodes.update_nodes(vec![
            address(1, "here", NodeState::Alive),
            address(2, "there", NodeState::Alive),
        ]);
        let [local, remote] = [1, 2].map(|id| nodes.get(NodeId(id)).expect("node is known"));
        let set_latency = |node: &StorageNode, ms| {
            node.lock().latency = Some(Latency::now(Duration::from_millis(ms)))
        };
        set_latency(&local, 10);
        local.in_flight.store(4, Ordering::Relaxed);
        assert!(
            nodes.score(&local) < nodes.score(&remote),
            "the remote node has no samples"
        );
        set_latency(&remote, 5);
        assert!(nodes.score(&local) < nodes.score(&remote));
        set_latency(&local, 300);
        assert!(nodes.score(&local) > nodes.score(&remote));
    }

    #[test]
    fn hard_disks_rank_after_flash_even_on_this_host() {
        for local_host in [None, Some("here".to_owned())] {
            let nodes = pool(local_host);
            nodes.update_nodes(vec![
                NodeAddress {
                    is_hdd: true,
                    ..address(1, "here", NodeState::Alive)
                },
                address(2, "there", NodeState::Alive),
            ]);
            let [hdd, ssd] = [1, 2].map(|id| nodes.get(NodeId(id)).expect("node is known"));
            let _busy = ssd.start_request();
            assert!(nodes.score(&ssd) < nodes.score(&hdd));
            nodes.record_failure(NodeId(2));
            assert!(nodes.score(&ssd) > nodes.score(&hdd));
        }
    }

    fn two_hard_disks() -> (StoragePool, [Arc<StorageNode>; 2]) {
        let nodes = pool(None);
        let hdd = |id| NodeAddress {
            is_hdd: true,
            ..address(id, "there", NodeState::Alive)
        };
        nodes.update_nodes(vec![hdd(1), hdd(2)]);
        let disks = [1, 2].map(|id| nodes.get(NodeId(id)).expect("node is known"));
        (nodes, disks)
    }

    #[test]
    fn hard_disk_whose_queue_has_emptied_ranks_before_a_busy_one() {
        let (nodes, [drained, unsampled]) = two_hard_disks();
        let mut queue: Vec<_> = (0..30).map(|_| drained.start_request()).collect();
        let mut last = queue.pop().expect("is not empty");
        drop(queue);
        last.started -= Duration::from_secs(1);
        last.record_success();
        let _busy = unsampled.start_request();
        assert!(nodes.score(&drained) < nodes.score(&unsampled));

        drained.record_hedge_loss(Duration::from_millis(400));
        assert!(nodes.score(&drained) > nodes.score(&unsampled));
    }

    #[test]
    fn preferred_hard_disk_is_ahead_by_one_request_at_most() {
        let (nodes, [preferred, other]) = two_hard_disks();
        for (own, others, is_first) in [(0, 0, true), (10, 10, true), (12, 10, false)] {
            preferred.in_flight.store(own, Ordering::Relaxed);
            other.in_flight.store(others, Ordering::Relaxed);
            let score = nodes.score(&preferred).preferred();
            assert_eq!(score < nodes.score(&other), is_first, "{own} and {others}");
        }
    }

    #[test]
    fn slow_node_is_retried_after_latency_decays() {
        let nodes = pool(None);
        nodes.update_nodes(vec![
            address(1, "there", NodeState::Alive),
            address(2, "yonder", NodeState::Alive),
        ]);
        let [usual, slow] = [1, 2].map(|id| nodes.get(NodeId(id)).expect("node is known"));
        let age = |node: &StorageNode, time| {
            node.lock()
                .latency
                .as_mut()
                .expect("latency is sampled")
                .sampled_at -= time
        };
        usual.lock().latency = Some(Latency::now(Duration::from_millis(5)));
        slow.record_hedge_loss(Duration::from_millis(400));
        assert!(nodes.score(&usual) < nodes.score(&slow));
        age(&slow, Duration::from_secs(60));
        assert!(nodes.score(&usual) > nodes.score(&slow));
        // One response replaces the decayed estimate.
        slow.record_hedge_loss(Duration::from_secs(400));
        age(&slow, LATENCY_HALF_LIFE);
        slow.start_request().record_success();
        assert!(nodes.score(&usual) > nodes.score(&slow));
    }
}
