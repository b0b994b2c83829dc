//! What this client knows about the storage nodes: addresses, connections, health and load.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use dfs_common::{ErrorCode, NodeId, node::NodeState};
use dfs_proto::{
    convert::NodeAddress,
    status::RpcError,
    traffic::{Late, Patience, Traffic},
    transport,
};
use parking_lot::{Mutex, MutexGuard, RwLock};
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::Instant,
};
use tonic::transport::Channel;

/// How long a node is avoided after a failure: about as long as the cluster takes to mark it suspect.
const AVOID_TIME: Duration = Duration::from_secs(10);
/// If another replica answers first, a node that was silent for this long counts as failed, not as slow.
const HUNG_AFTER: Duration = Duration::from_millis(500);
/// HTTP/2 connections to each node. One thread serves a connection, so with a second one large transfers can overlap.
const CONNECTIONS_PER_NODE: usize = 2;
/// If storing a chunk takes longer than this, the link is slow or the storage nodes are overloaded.
const SLOW_AFTER: Duration = Duration::from_secs(2);
/// Chunks that are sent at the same time in this case: until it is complete, each takes memory of the storage nodes.
const SLOW_UPLOADS_MAX: usize = 4;
/// The newest latency has a weight of 1/8 in the average.
const EWMA_SHIFT: u32 = 3;
/// Without new calls, a latency counts half after this time. So a node that was slow once is tried again within about a
/// minute, and one that is always ten times slower than the others is asked only every 20 s.
const LATENCY_HALF_LIFE: Duration = Duration::from_secs(5);
/// The latency of a node on this host counts this many times less, because reading from it takes nothing from the
/// network. It still counts: a local disk that is much slower than those of other nodes must not slow down every read.
const LOCAL_ADVANTAGE: u64 = 4;
/// Beside a local node, other nodes count as at least this slow, also those that were never asked.
const REMOTE_LATENCY_MIN: Duration = Duration::from_millis(5);

/// One storage node.
#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) id: NodeId,
    /// Traffic of all connections to this node.
    pub(crate) traffic: Traffic,
    inner: Mutex<Inner>,
    in_flight: AtomicUsize,
    turn: AtomicUsize,
}

/// Average duration of the calls to a node.
#[derive(Clone, Copy, Debug)]
struct Latency {
    us: u64,
    noted: Instant,
}

#[derive(Debug)]
struct Inner {
    address: Arc<str>,
    state: NodeState,
    failed_at: Option<Instant>,
    /// When it last received a chunk and could not store enough copies.
    misled_at: Option<Instant>,
    /// `None` before the first call.
    latency: Option<Latency>,
    connections: Option<[Connection; CONNECTIONS_PER_NODE]>,
}

/// A connection to a storage node, with a count of its traffic.
#[derive(Clone, Debug)]
pub(crate) struct Connection {
    pub(crate) channel: Channel,
    pub(crate) traffic: Traffic,
}

/// A call in progress, until this is dropped.
#[derive(Debug)]
pub(crate) struct InFlight {
    node: Arc<Node>,
    started: Instant,
}

/// Ranking of a node as a source for a read; the smallest score is asked first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Score {
    unhealthy: bool,
    load_us: u64,
}

#[derive(Debug)]
pub(crate) struct Nodes {
    map: RwLock<HashMap<NodeId, Arc<Node>>>,
    connect_timeout: Duration,
    local_host: Option<String>,
    /// Traffic of all connections to all nodes.
    pub(crate) traffic: Traffic,
    /// Whether storing the last chunk took long, or no chunk was stored yet.
    takes_slowly: AtomicBool,
    slow_turns: Semaphore,
}

impl Nodes {
    pub(crate) fn new(connect_timeout: Duration, local_host: Option<String>) -> Self {
        Self {
            map: RwLock::default(),
            connect_timeout,
            local_host,
            traffic: Traffic::default(),
            takes_slowly: AtomicBool::new(true),
            slow_turns: Semaphore::new(SLOW_UPLOADS_MAX),
        }
    }

    /// A time limit for something that calls storage nodes. Time in which a slow link is busy does not count.
    pub(crate) fn patience(&self, limit: Duration) -> Patience<'_> {
        Patience::new(&self.traffic, limit, 0)
    }

    /// Waits for a call to `node` on `connection`, at most `limit`. Time in which a slow link is busy with other
    /// transfers does not count.
    pub(crate) async fn within<T>(
        &self,
        limit: Duration,
        node: &Node,
        connection: &Connection,
        call: impl Future<Output = Result<T, RpcError>>,
    ) -> Result<T, RpcError> {
        let mut patience = Patience::new(&connection.traffic, limit, 0).on_one_connection();
        patience.wait(call).await.map_err(|late| {
            if matches!(late, Late::Silent(_)) && node.has(connection) {
                // Most likely not the node but the network is gone, like an address of this machine or a tunnel. So all
                // nodes get new connections.
                let map = self.map.read();
                map.values().for_each(|node| node.disconnect());
            }
            RpcError::from(late)
        })?
    }

    /// Notes how long it took to store a chunk.
    pub(crate) fn took_chunk(&self, time: Duration) {
        self.takes_slowly
            .store(time >= SLOW_AFTER, Ordering::Relaxed);
    }

    /// Waits for permission to store a chunk. `None` if none is needed, because storing is fast.
    pub(crate) async fn turn(&self) -> Option<SemaphorePermit<'_>> {
        match self.takes_slowly.load(Ordering::Relaxed) {
            true => self.slow_turns.acquire().await.ok(),
            false => None,
        }
    }

    /// Takes over addresses and states that the metadata has sent.
    pub(crate) fn learn(&self, addresses: Vec<NodeAddress>) {
        for address in addresses {
            match self.get(address.id) {
                Some(node) => node.update(&address),
                None => {
                    let mut map = self.map.write();
                    map.entry(address.id)
                        .or_insert_with(|| Arc::new(Node::new(&address, self.traffic.part())));
                }
            }
        }
    }

    pub(crate) fn get(&self, id: NodeId) -> Option<Arc<Node>> {
        self.map.read().get(&id).cloned()
    }

    pub(crate) fn address(&self, id: NodeId) -> Option<Arc<str>> {
        self.get(id).map(|node| node.address())
    }

    /// Nodes that failed recently.
    pub(crate) fn avoid(&self) -> Vec<NodeId> {
        let map = self.map.read();
        map.values()
            .filter(|node| node.failed_lately())
            .map(|node| node.id)
            .collect()
    }

    /// Forgets all failures, because the metadata found no placement without these nodes.
    pub(crate) fn forgive(&self) {
        let map = self.map.read();
        map.values().for_each(|node| node.succeeded());
    }

    pub(crate) fn failed(&self, id: NodeId) {
        if let Some(node) = self.get(id) {
            node.lock().failed_at = Some(Instant::now());
        }
    }

    pub(crate) fn score(&self, node: &Node) -> Score {
        let inner = node.lock();
        let host = inner.address.rsplit_once(':').map_or("", |(host, _)| host);
        let healthy = matches!(
            inner.state,
            NodeState::Alive | NodeState::Draining | NodeState::Maintenance
        );
        let in_flight = node.in_flight.load(Ordering::Relaxed) as u64;
        let latency_us = inner.latency.map_or(0, Latency::faded_us);
        let load_us = match self.local_host.as_deref() {
            // Its latency shows how many reads wait there.
            Some(local) if local == host => latency_us / LOCAL_ADVANTAGE,
            Some(_) => (in_flight + 1)
                .saturating_mul(latency_us.max(REMOTE_LATENCY_MIN.as_micros() as u64)),
            None => (in_flight + 1).saturating_mul(latency_us.max(100)),
        };
        Score {
            unhealthy: !healthy
                || inner
                    .failed_at
                    .is_some_and(|when| when.elapsed() < AVOID_TIME),
            load_us,
        }
    }

    /// The next connection to `node`.
    pub(crate) fn connection(&self, node: &Node) -> Result<Connection, RpcError> {
        let mut inner = node.lock();
        if inner.connections.is_none() {
            let connect = || {
                let traffic = node.traffic.part();
                let channel =
                    transport::connect_for_chunks(&inner.address, self.connect_timeout, &traffic)
                        .map_err(|error| {
                        RpcError::new(ErrorCode::Unavailable, format!("node {}: {error}", node.id))
                    })?;
                Ok::<_, RpcError>(Connection { channel, traffic })
            };
            inner.connections = Some([connect()?, connect()?]);
        }
        let turn = node.turn.fetch_add(1, Ordering::Relaxed) % CONNECTIONS_PER_NODE;
        let connection = inner
            .connections
            .as_ref()
            .map(|connections| connections[turn].clone());
        Ok(connection.expect("made above"))
    }
}

impl Node {
    fn new(address: &NodeAddress, traffic: Traffic) -> Self {
        Self {
            id: address.id,
            traffic,
            inner: Mutex::new(Inner {
                address: Arc::from(address.address.as_str()),
                state: address.state,
                failed_at: None,
                misled_at: None,
                latency: None,
                connections: None,
            }),
            in_flight: AtomicUsize::new(0),
            turn: AtomicUsize::new(0),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }

    fn update(&self, address: &NodeAddress) {
        let mut inner = self.lock();
        inner.state = address.state;
        if *inner.address != *address.address {
            inner.address = Arc::from(address.address.as_str());
            inner.connections = None;
            inner.failed_at = None;
            inner.misled_at = None;
        }
    }

    pub(crate) fn address(&self) -> Arc<str> {
        self.lock().address.clone()
    }

    pub(crate) fn failed_lately(&self) -> bool {
        self.lock()
            .failed_at
            .is_some_and(|when| when.elapsed() < AVOID_TIME)
    }

    /// It received a chunk, but did not reach enough others that store it.
    pub(crate) fn misled(&self) {
        self.lock().misled_at = Some(Instant::now());
    }

    /// Whether another node should receive a chunk first: the fault may lie between this one and the others.
    pub(crate) fn misled_lately(&self) -> bool {
        self.lock()
            .misled_at
            .is_some_and(|when| when.elapsed() < AVOID_TIME)
    }

    /// Whether `connection` is still in use for new calls.
    fn has(&self, connection: &Connection) -> bool {
        self.lock()
            .connections
            .iter()
            .flatten()
            .any(|own| own.traffic.is(&connection.traffic))
    }

    /// Makes the next call open new connections, because the old ones are dead although nobody closed them. Calls in
    /// progress keep theirs.
    fn disconnect(&self) {
        self.lock().connections = None;
    }

    /// Another replica has answered, while this node was silent for this long.
    pub(crate) fn overtaken(&self, silent: Duration) {
        let mut inner = self.lock();
        let silent_for = Latency::now(silent);
        if inner
            .latency
            .is_none_or(|known| known.faded_us() < silent_for.us)
        {
            inner.latency = Some(silent_for);
        }
        if silent >= HUNG_AFTER {
            inner.failed_at = Some(Instant::now());
        }
    }

    pub(crate) fn succeeded(&self) {
        self.lock().failed_at = None;
    }

    pub(crate) fn start(self: &Arc<Self>) -> InFlight {
        self.in_flight.fetch_add(1, Ordering::Relaxed);
        InFlight {
            node: self.clone(),
            started: Instant::now(),
        }
    }
}

impl Latency {
    fn now(took: Duration) -> Self {
        Self {
            us: u64::try_from(took.as_micros()).unwrap_or(u64::MAX),
            noted: Instant::now(),
        }
    }

    fn halvings(&self) -> u32 {
        let halvings = self.noted.elapsed().as_secs() / LATENCY_HALF_LIFE.as_secs();
        u32::try_from(halvings).unwrap_or(u32::MAX)
    }

    /// The latency, less the longer ago it was noted.
    fn faded_us(self) -> u64 {
        self.us.checked_shr(self.halvings()).unwrap_or(0)
    }
}

impl InFlight {
    /// Notes that the call has succeeded; returns its duration.
    pub(crate) fn done(self) -> Duration {
        let took = self.started.elapsed();
        let mut latency = Latency::now(took);
        let mut inner = self.node.lock();
        // An average that has begun to fade says less than the new call.
        if let Some(Latency { us, .. }) = inner.latency.filter(|known| known.halvings() == 0) {
            latency.us = us - (us >> EWMA_SHIFT) + (latency.us >> EWMA_SHIFT);
        }
        inner.latency = Some(latency);
        inner.failed_at = None;
        drop(inner);
        took
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.node.in_flight.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(id: u32, host: &str, state: NodeState) -> NodeAddress {
        NodeAddress {
            id: NodeId(id),
            address: format!("{host}:4000"),
            name: String::new(),
            state,
        }
    }

    #[test]
    fn local_first_then_least_loaded_and_suspects_last() {
        let nodes = Nodes::new(Duration::from_secs(1), Some("here".into()));
        nodes.learn(vec![
            address(1, "there", NodeState::Suspect),
            address(2, "there", NodeState::Alive),
            address(3, "yonder", NodeState::Alive),
            address(4, "here", NodeState::Alive),
        ]);
        let get = |id| nodes.get(NodeId(id)).expect("learned");
        let _busy = get(2).start();
        let mut order = vec![1, 2, 3, 4];
        order.sort_by_key(|id| nodes.score(&get(*id)));
        assert_eq!(order, [4, 3, 2, 1]);
        nodes.failed(NodeId(4));
        order.sort_by_key(|id| nodes.score(&get(*id)));
        assert_eq!(order[..2], [3, 2]);
        assert_eq!(nodes.avoid(), [NodeId(4)]);
        nodes.forgive();
        assert!(nodes.avoid().is_empty());
    }

    #[test]
    fn a_local_node_is_preferred_unless_it_is_much_slower() {
        let nodes = Nodes::new(Duration::from_secs(1), Some("here".into()));
        nodes.learn(vec![
            address(1, "here", NodeState::Alive),
            address(2, "there", NodeState::Alive),
        ]);
        let [local, remote] = [1, 2].map(|id| nodes.get(NodeId(id)).expect("learned"));
        let took =
            |node: &Node, ms| node.lock().latency = Some(Latency::now(Duration::from_millis(ms)));
        took(&local, 10);
        local.in_flight.store(4, Ordering::Relaxed);
        assert!(
            nodes.score(&local) < nodes.score(&remote),
            "the other was never asked"
        );
        took(&remote, 5);
        assert!(nodes.score(&local) < nodes.score(&remote));
        took(&local, 300);
        assert!(nodes.score(&local) > nodes.score(&remote));
    }

    #[test]
    fn a_node_that_was_slow_once_is_asked_again() {
        let nodes = Nodes::new(Duration::from_secs(1), None);
        nodes.learn(vec![
            address(1, "there", NodeState::Alive),
            address(2, "yonder", NodeState::Alive),
        ]);
        let [usual, slow] = [1, 2].map(|id| nodes.get(NodeId(id)).expect("learned"));
        let age = |node: &Node, time| node.lock().latency.as_mut().expect("noted").noted -= time;
        usual.lock().latency = Some(Latency::now(Duration::from_millis(5)));
        slow.overtaken(Duration::from_millis(400));
        assert!(nodes.score(&usual) < nodes.score(&slow));
        age(&slow, Duration::from_secs(60));
        assert!(nodes.score(&usual) > nodes.score(&slow));
        // One answer is enough to know it again.
        slow.overtaken(Duration::from_secs(400));
        age(&slow, LATENCY_HALF_LIFE);
        slow.start().done();
        assert!(nodes.score(&usual) > nodes.score(&slow));
    }
}
