//! Consistency check of the replicas on storage nodes against the metadata.
//!
//! [`Fsck`] queries every node for every chunk of the given files, including nodes that should not
//! have a replica. It checks a bounded batch (a *window*) of chunks at a time, so memory does not
//! grow with the tree. It skips a node that is unresponsive for a few seconds, so it never hangs.
//!
//! Files, replicas and nodes change during a check, which may take days. Every discrepancy is
//! therefore rechecked against fresh metadata, and skipped nodes are retried after a few minutes.
//! Confirmed discrepancies are reported to the leader, which schedules repair. A chunk that is
//! deleted during the check, for example by an overwrite or by compaction, is not a discrepancy.
//!
//! An erasure-coded chunk belongs to a *stripe* of data and parity chunks, called its *members*.
//! The health of the chunk depends on all members, so they are checked together with it.

mod layout_pager;

pub use layout_pager::{LayoutPage, LayoutPager};

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use dfs_client::{Client, Error};
use dfs_proto::{convert, status::RpcError, v1, v1::storage_service_client::StorageServiceClient};
use dfs_types::{
    ChunkId, ChunkRef, ErrorCode, InodeId, NodeId, SubvolumeId,
    checksum::{self, BLOCK_BYTES},
    erasure::{ErasureScheme, Stripe},
    layout::Replicas,
    node::NodeState,
    redundancy::{ChunkRedundancy, MemberNeed, RedundancyLevel, StripeHolders},
};

use dfs_rpc::{
    security::Dialer,
    transport::{self, Channel},
    with_timeout,
};
use futures::{StreamExt as _, future, stream};
use parking_lot::{Mutex, MutexGuard};
use rand::{RngExt as _, seq::IndexedRandom as _};
use serde::{Serialize, Serializer};

use crate::{AdminClient, LocatedChunk};

/// Number of chunks checked at a time.
const WINDOW_CHUNKS: usize = 4096;
/// Maximum number of chunks per `StatChunks` RPC.
const STAT_BATCH_MAX: usize = 1024;
/// Concurrent verifications per node. Two keep the disk busy while a response is in transit.
const VERIFY_PARALLEL: usize = 2;
/// Duration of consecutive failures after which a node is skipped; long enough for a restart. A
/// dead node is tried only once.
const UNRESPONSIVE_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval at which skipped nodes are retried and the node list is refreshed. A hung node stalls
/// the check for up to 30 s each time.
const REFRESH_INTERVAL: Duration = Duration::from_secs(300);
/// Delay before a failed request to a node is retried.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Maximum number of concurrent layout requests.
const LAYOUTS_PARALLEL: usize = 16;
/// Time to wait for the last replica of a newly written chunk to be recorded in the metadata. The
/// write is acknowledged before all replicas are durable.
const REPLICA_ACK_GRACE: Duration = Duration::from_millis(500);

/// A storage node being checked.
#[derive(Debug)]
struct NodeProbe {
    id: NodeId,
    name: String,
    state: NodeState,
    channel: Channel,
    liveness: Arc<Mutex<NodeLiveness>>,
}

/// The responsiveness of a node since the check started.
#[derive(Debug, Default)]
struct NodeLiveness {
    /// Start of the current run of failures.
    failing_since: Option<Instant>,
    /// When the node was last marked as skipped.
    skipped_at: Option<Instant>,
    /// The last error. Kept once the node has been skipped, because its results are then
    /// incomplete.
    error: Option<String>,
    /// Latency of the last successful RPC.
    latency: Option<Duration>,
    /// Oldest verification time among the node's replicas, in nanoseconds since the Unix epoch; 0
    /// if one has never been verified.
    verified_ns: Option<i64>,
}

impl NodeLiveness {
    fn is_skipped(&self, now: Instant) -> bool {
        self.skipped_at
            .is_some_and(|since| now.saturating_duration_since(since) < REFRESH_INTERVAL)
    }

    fn record_success(&mut self, now: Instant) {
        if self.is_skipped(now) {
            return; // A late response does not end the skip period.
        }
        self.failing_since = None;
        if self.skipped_at.is_none() {
            self.error = None;
        }
    }

    /// Records a failure and returns whether the request may be retried.
    fn record_failure(&mut self, error: &RpcError, is_dead: bool, now: Instant) -> bool {
        self.error = Some(error.message.clone());
        let since = *self.failing_since.get_or_insert(now);
        let should_skip = is_dead || now.saturating_duration_since(since) >= UNRESPONSIVE_TIMEOUT;
        if should_skip {
            self.skipped_at = Some(now);
        }
        !should_skip
    }
}

impl NodeProbe {
    fn liveness(&self) -> MutexGuard<'_, NodeLiveness> {
        self.liveness.lock()
    }

    fn is_skipped(&self) -> bool {
        self.liveness().is_skipped(Instant::now())
    }

    fn record_verified(&self, response: &v1::StatChunksResponse) {
        // A missing timestamp counts as never verified.
        let times = response
            .verified_ns
            .iter()
            .copied()
            .chain(std::iter::repeat(0));
        let oldest = response
            .present
            .iter()
            .zip(times)
            .filter(|(present, _)| **present)
            .map(|(_, ns)| ns)
            .min();
        let mut liveness = self.liveness();
        liveness.verified_ns = liveness.verified_ns.into_iter().chain(oldest).min();
    }

    /// Repeats `attempt` until it succeeds. Returns `None` once the node is skipped.
    async fn call<T, F: Future<Output = Result<T, RpcError>>>(
        &self,
        attempt: impl Fn(StorageServiceClient<Channel>) -> F,
    ) -> Option<T> {
        while !self.is_skipped() {
            let error = match attempt(StorageServiceClient::new(self.channel.clone())).await {
                Ok(response) => {
                    self.liveness().record_success(Instant::now());
                    return Some(response);
                }
                Err(error) => error,
            };
            let is_dead = self.state == NodeState::Dead;
            let may_retry = self
                .liveness()
                .record_failure(&error, is_dead, Instant::now());
            if may_retry {
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
        None
    }
}

/// The storage nodes and the replication factors at one point in time.
#[derive(Debug)]
struct NodeList {
    nodes: Vec<NodeProbe>,
    /// Dead nodes whose address now belongs to a newer node, so that they cannot be queried.
    replaced: Vec<NodeId>,
    /// The cluster's replication factor.
    replication: usize,
    /// The replication factors of the subvolumes.
    subvolume_replication: HashMap<SubvolumeId, usize>,
    /// Whether the cluster has any erasure-coded chunks.
    has_stripes: bool,
    fetched_at: Instant,
}

impl NodeList {
    /// Builds the list from `status`, carrying over each node's liveness from `previous`.
    fn new(
        dfs: &Client,
        status: &v1::ClusterStatusResponse,
        subvolumes: &[v1::SubvolumeInfo],
        previous: Option<&Self>,
    ) -> Result<Self, Error> {
        let replication = status
            .detector
            .map_or(1, |settings| settings.replication as usize);
        let mut list = Self {
            nodes: Vec::new(),
            replaced: Vec::new(),
            replication,
            subvolume_replication: subvolumes
                .iter()
                .map(|info| (SubvolumeId(info.id), info.effective_replicas as usize))
                .collect(),
            has_stripes: status.erasure.is_some_and(|totals| totals.stripes > 0),
            fetched_at: Instant::now(),
        };

        let dialer = Dialer::to_storage(&dfs.options().credentials);
        for node in &status.nodes {
            let id = NodeId(node.node_id);
            let state = convert::state(node.state)?;
            if state == NodeState::Decommissioned {
                continue;
            }
            if state == NodeState::Dead && is_replaced(node, status) {
                list.replaced.push(id);
                continue;
            }
            let channel =
                transport::connect(&node.address, &dialer, dfs.options().connect_timeout)?;
            let known_probe =
                previous.and_then(|previous| previous.nodes.iter().find(|probe| probe.id == id));
            let liveness = known_probe
                .map(|probe| probe.liveness.clone())
                .unwrap_or_default();
            list.nodes.push(NodeProbe {
                id,
                name: node.name.clone(),
                state,
                channel,
                liveness,
            });
        }
        Ok(list)
    }

    fn contains(&self, node: NodeId) -> bool {
        self.replaced.contains(&node) || self.nodes.iter().any(|probe| probe.id == node)
    }
}

/// Returns whether a newer node has the address of `node`. A node whose disk was replaced registers
/// as a new node at the same address.
fn is_replaced(node: &v1::NodeStatus, status: &v1::ClusterStatusResponse) -> bool {
    status
        .nodes
        .iter()
        .any(|other| other.address == node.address && other.node_id > node.node_id)
}

/// A consistency check of files. See the [module documentation](self).
pub struct Fsck {
    dfs: Client,
    admin: AdminClient,
    cluster_id: Bytes,
    verify: bool,
    list: Mutex<Arc<NodeList>>,
    /// Set once a chunk is still under-replicated when it is rechecked.
    is_degraded: AtomicBool,
}

/// A file to check.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FsckTarget {
    /// Path from the root without a leading slash.
    pub path: Vec<u8>,
    /// Inode of the file.
    pub ino: InodeId,
}

/// Replication health of a chunk.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum ChunkHealth {
    /// The chunk has the target number of good replicas.
    Full,
    /// At least one good replica; the rest may be on live nodes that did not respond.
    Unconfirmed,
    /// At least one good replica, but fewer than the target.
    UnderReplicated,
    /// No good replica was found, but some replicas are on unresponsive nodes, or are unrecorded
    /// and were not verified.
    Unknown,
    /// No node has a good replica.
    Lost,
}

/// A chunk with a problem.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ChunkFinding {
    /// Offset in the file of the first byte that the chunk stores.
    pub offset: u64,
    /// Id of the chunk.
    pub chunk: ChunkId,
    /// Replication health of the chunk.
    pub health: ChunkHealth,
    /// The replication factor of the file.
    pub replication: usize,
    /// The state of the chunk's stripe; `None` if the chunk is replicated.
    pub stripe: Option<StripeFinding>,
    /// Nodes with a good replica: a verified one or, without verification, a recorded one that
    /// exists. An unrecorded, unverified replica does not count, because it may have been removed
    /// from the metadata for being corrupt.
    pub good: Vec<NodeId>,
    /// Nodes that should have a replica but do not.
    pub missing: Vec<NodeId>,
    /// Nodes with a corrupt replica.
    pub corrupt: Vec<NodeId>,
    /// Nodes that should have a replica but did not respond.
    pub unreachable: Vec<NodeId>,
    /// Nodes with a replica that is not recorded in the metadata.
    pub unrecorded: Vec<NodeId>,
}

/// The stripe of a chunk with a problem.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StripeFinding {
    /// The erasure-coding scheme of the stripe.
    pub scheme: ErasureScheme,
    /// The number of data and parity chunks in the stripe, which are its members.
    pub members: usize,
    /// Number of members with a good replica.
    pub good_members: usize,
    /// Whether the chunk is not part of the file, but another member of the stripe that protects
    /// the file's data at the finding's offset.
    pub is_other_member: bool,
}

/// A node that has failed to respond during a check.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct UnreachableNode {
    /// Name of the node.
    #[serde(rename = "node")]
    pub name: String,
    /// Its state according to the leader.
    #[serde(serialize_with = "serialize_state")]
    pub state: NodeState,
    /// The last error.
    pub error: String,
}

fn serialize_state<S: Serializer>(state: &NodeState, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(state)
}

/// A result of [`Fsck::check`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum FsckEvent<'a> {
    /// The work done since the previous such event.
    Progress(FsckStats),
    /// A chunk of this file has a problem.
    Finding(&'a FsckTarget, ChunkFinding),
}

/// Progress counters of a check.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
pub struct FsckStats {
    /// Number of files.
    pub files: u64,
    /// Number of chunks. A chunk counts once for each [`LayoutPage`] that refers to it.
    pub chunks: u64,
    /// Number of good replicas.
    pub replicas: u64,
    /// Total size of the chunks in bytes, not counting replication.
    pub bytes: u64,
    /// Number of the chunks that are erasure-coded.
    pub encoded_chunks: u64,
}

/// A chunk to check.
#[derive(Clone, Debug)]
struct FileChunk {
    file: usize,
    subvolume: SubvolumeId,
    offset: u64,
    chunk: ChunkRef,
    stripe: Option<Arc<Stripe>>,
    /// [`MemberNeed::Content`] for a chunk of the file. [`MemberNeed::Decoding`] for another member
    /// of the stripe that contains the file's chunk at `offset`.
    need: MemberNeed,
}

/// The responses of all nodes for a set of chunks.
#[derive(Debug, Default)]
struct StatResults {
    present: HashMap<ChunkId, Vec<NodeId>>,
    corrupt: HashMap<ChunkId, Vec<NodeId>>,
    unresponsive: BTreeSet<NodeId>,
    /// Unresponsive nodes that are not dead, so their replicas still count.
    not_dead: BTreeSet<NodeId>,
    /// Unresponsive nodes that have been replaced and will never return.
    replaced: BTreeSet<NodeId>,
}

impl Fsck {
    /// Prepares a check. With `verify`, nodes read and checksum every replica; otherwise they only
    /// report which replicas exist. Requires the admin role.
    ///
    /// # Errors
    /// The leader does not respond before the deadline.
    pub async fn new(dfs: &Client, verify: bool) -> Result<Self, Error> {
        let admin = AdminClient::new(dfs);
        let status = admin.cluster_status().await?;
        let subvolumes = admin.list_subvolumes().await?;
        let list = Mutex::new(Arc::new(NodeList::new(dfs, &status, &subvolumes, None)?));
        let is_degraded = AtomicBool::new(false);
        Ok(Self {
            dfs: dfs.clone(),
            admin,
            cluster_id: status.cluster_id,
            verify,
            list,
            is_degraded,
        })
    }

    fn list(&self) -> Arc<NodeList> {
        self.list.lock().clone()
    }

    /// Refreshes the node list.
    async fn refresh_nodes(&self) -> Result<Arc<NodeList>, Error> {
        let status = self.admin.cluster_status().await?;
        let subvolumes = self.admin.list_subvolumes().await?;
        let list = NodeList::new(&self.dfs, &status, &subvolumes, Some(&self.list()))?;
        let list = Arc::new(list);
        *self.list.lock() = list.clone();
        Ok(list)
    }

    /// Returns whether replicas are verified. If not, a replica counts as good if it exists.
    #[must_use]
    pub fn verifies(&self) -> bool {
        self.verify
    }

    /// Returns the target number of replicas for the files of `subvolume`.
    #[must_use]
    pub fn replication(&self, subvolume: SubvolumeId) -> usize {
        let list = self.list();
        let own = list.subvolume_replication.get(&subvolume);
        own.copied().unwrap_or(list.replication)
    }

    /// Returns the name of a node, or its id if the node is unknown.
    #[must_use]
    pub fn name(&self, node: NodeId) -> String {
        let list = self.list();
        let known_probe = list.nodes.iter().find(|probe| probe.id == node);
        known_probe.map_or_else(|| "a removed node".to_owned(), |probe| probe.name.clone())
    }

    /// Returns the nodes whose results are incomplete.
    #[must_use]
    pub fn unreachable(&self) -> Vec<UnreachableNode> {
        self.list()
            .nodes
            .iter()
            .filter_map(|node| {
                Some(UnreachableNode {
                    name: node.name.clone(),
                    state: node.state,
                    error: node.liveness().error.clone()?,
                })
            })
            .collect()
    }

    /// Returns the latency of each node's last successful `StatChunks` RPC.
    #[must_use]
    pub fn stat_latencies(&self) -> Vec<(NodeId, Duration)> {
        self.list()
            .nodes
            .iter()
            .filter_map(|node| Some((node.id, node.liveness().latency?)))
            .collect()
    }

    /// Measures how long each node takes to serve, or fail to serve, one random block of one of
    /// `chunks`. Dead and skipped nodes are omitted.
    ///
    /// # Errors
    /// The leader does not respond before the deadline.
    pub async fn read_latencies(
        &self,
        chunks: &[ChunkRef],
    ) -> Result<Vec<(NodeId, Duration)>, Error> {
        // Storage nodes check the cluster id, which the client learns with its session.
        self.dfs.open_session().await?;
        let list = self.list();
        let responsive_probes = list
            .nodes
            .iter()
            .filter(|probe| probe.state != NodeState::Dead && !probe.is_skipped());
        let times = responsive_probes.map(async |probe| {
            let stored_chunks: Vec<_> = chunks
                .iter()
                .filter(|chunk| chunk.replicas.contains(&probe.id))
                .collect();
            let mut latency = Duration::ZERO;
            // Two rounds, because the first may include connection setup.
            for _ in 0..2 {
                // Pick a different block each round to avoid the node's page cache.
                let chunk = stored_chunks.choose(&mut rand::rng())?;
                let block = rand::rng().random_range(0..checksum::block_count(chunk.length.into()));
                let offset = u32::try_from(block * BLOCK_BYTES).ok()?;
                let range = (offset, (chunk.length - offset).min(BLOCK_BYTES as u32));
                let started = Instant::now();
                let result = self.dfs.probe_replica(probe.id, chunk, range).await?;
                latency = started.elapsed();
                if let Err(error) = result {
                    // Bad replicas are reported by the check itself.
                    tracing::debug!(node = %probe.id, %error, "cannot read a block");
                    break;
                }
            }
            Some((probe.id, latency))
        });
        Ok(future::join_all(times)
            .await
            .into_iter()
            .flatten()
            .collect())
    }

    /// Returns, for each node, the oldest verification time among its checked replicas, in
    /// nanoseconds since the Unix epoch by the node's clock. 0 means that a replica has not been
    /// scrubbed yet. Nodes without replicas are omitted.
    #[must_use]
    pub fn oldest_verification_times(&self) -> Vec<(NodeId, i64)> {
        self.list()
            .nodes
            .iter()
            .filter_map(|node| Some((node.id, node.liveness().verified_ns?)))
            .collect()
    }

    /// Checks `files` and passes the results to `on_event`. Missing and corrupt replicas are
    /// reported to the leader. Files deleted during the check are skipped.
    ///
    /// # Errors
    /// The leader does not respond before the deadline. An unresponsive storage node is a finding,
    /// not an error.
    pub async fn check(
        &self,
        files: &[FsckTarget],
        mut on_event: impl FnMut(FsckEvent<'_>),
    ) -> Result<(), Error> {
        let mut window: Vec<FileChunk> = Vec::new();
        let mut file = 0;
        for group in files.chunks(LAYOUTS_PARALLEL) {
            // The requests of a group are completed before any window is checked. `check_window`
            // can take so long that a request left in flight would miss its deadline.
            let first_pages = future::join_all(group.iter().map(async |target| {
                let mut pager = LayoutPager::new(&self.dfs, target.ino);
                let page = next_page(&mut pager).await;
                (pager, page)
            }));
            for (mut pager, first_page) in first_pages.await {
                let mut page = first_page?;
                on_event(FsckEvent::Progress(FsckStats {
                    files: page.is_some().into(),
                    ..FsckStats::default()
                }));
                while let Some(current) = page {
                    window.extend(current.chunks().map(|(offset, chunk)| FileChunk {
                        file,
                        subvolume: current.subvolume,
                        offset,
                        chunk: chunk.clone(),
                        stripe: None,
                        need: MemberNeed::Content,
                    }));
                    if window.len() >= WINDOW_CHUNKS {
                        self.check_window(files, std::mem::take(&mut window), &mut on_event)
                            .await?;
                    }
                    page = next_page(&mut pager).await?;
                }
                file += 1;
            }
        }
        self.check_window(files, window, &mut on_event).await
    }

    async fn check_window(
        &self,
        files: &[FsckTarget],
        mut window: Vec<FileChunk>,
        on_event: &mut impl FnMut(FsckEvent<'_>),
    ) -> Result<(), Error> {
        if window.is_empty() {
            return Ok(());
        }
        // The chunks are counted before `refresh_chunks` removes the deleted ones from the window.
        let mut stats = FsckStats {
            chunks: window.len() as u64,
            bytes: window
                .iter()
                .map(|file_chunk| u64::from(file_chunk.chunk.length))
                .sum(),
            ..FsckStats::default()
        };
        let mut list = self.list();
        // A layout does not say whether a chunk is erasure-coded, so the stripes must be fetched
        // separately. Too few replicas suggest that the cluster has stripes by now, because an
        // erasure-coded chunk usually has a single replica.
        let has_few_replicas = |file_chunk: &FileChunk| {
            file_chunk.chunk.replicas.len() < self.replication(file_chunk.subvolume)
        };
        if list.has_stripes || window.iter().any(has_few_replicas) {
            window = self.refresh_chunks(window).await?;
        }
        stats.encoded_chunks = window.iter().filter(|chunk| chunk.stripe.is_some()).count() as u64;
        add_other_members(&mut window);
        let mut replicas = window
            .iter()
            .flat_map(|file_chunk| file_chunk.chunk.replicas.iter());
        if list.fetched_at.elapsed() >= REFRESH_INTERVAL
            || !replicas.all(|node| list.contains(*node))
        {
            list = self.refresh_nodes().await?;
        }
        let results = self.query_nodes(&list, &window).await;
        let first_pass = window
            .iter()
            .map(|file_chunk| (file_chunk, self.evaluate(file_chunk, &results)));
        let (suspicious, settled): (Vec<_>, Vec<_>) =
            first_pass.partition(|(file_chunk, finding)| {
                finding.is_fault() || self.may_await_replica_ack(file_chunk, finding)
            });
        if suspicious
            .iter()
            .any(|(file_chunk, finding)| self.may_await_replica_ack(file_chunk, finding))
        {
            tokio::time::sleep(REPLICA_ACK_GRACE).await;
        }
        let suspicious_chunks: Vec<FileChunk> = suspicious
            .iter()
            .map(|(file_chunk, _)| (*file_chunk).clone())
            .collect();
        let refreshed_chunks = self.refresh_chunks(suspicious_chunks).await?;
        let recheck_results = if refreshed_chunks.is_empty() {
            StatResults::default()
        } else {
            self.query_nodes(&*self.refresh_nodes().await?, &refreshed_chunks)
                .await
        };
        // Read the metadata once more, and drop the chunks that were deleted or moved while the
        // nodes were queried. Their former replicas would otherwise be reported as missing.
        let refreshed_chunks = self.retain_recorded(refreshed_chunks).await?;
        let mut findings: Vec<(usize, ChunkFinding)> = settled
            .into_iter()
            .map(|(file_chunk, finding)| (file_chunk.file, finding))
            .collect();
        for file_chunk in &refreshed_chunks {
            let finding = self.evaluate(file_chunk, &recheck_results);
            let is_still_under_replicated = self.may_await_replica_ack(file_chunk, &finding);
            self.is_degraded
                .fetch_or(is_still_under_replicated, Ordering::Relaxed);
            findings.push((file_chunk.file, finding));
        }
        self.report_bad_replicas(findings.iter().map(|(_, finding)| finding))
            .await?;
        // Report a corrupt replica even if its node has since deleted or replaced it.
        let mut corrupt_in_first_pass: HashMap<(usize, u64, ChunkId), Vec<NodeId>> = suspicious
            .into_iter()
            .map(|(file_chunk, found)| {
                ((file_chunk.file, found.offset, found.chunk), found.corrupt)
            })
            .collect();
        for (file, finding) in &mut findings {
            let previously_corrupt = corrupt_in_first_pass
                .remove(&(*file, finding.offset, finding.chunk))
                .unwrap_or_default();
            let removed_since: Vec<_> = previously_corrupt
                .into_iter()
                .filter(|node| !finding.corrupt.contains(node))
                .collect();
            finding.corrupt.extend(removed_since);
            finding
                .missing
                .retain(|node| !finding.corrupt.contains(node));
        }
        findings.retain(|(_, finding)| !finding.is_healthy());
        findings.sort_by_key(|(file, finding)| (*file, finding.offset));
        let holders = results.present.values();
        stats.replicas = holders.map(|nodes| nodes.len() as u64).sum();
        on_event(FsckEvent::Progress(stats));
        for (file, finding) in findings {
            on_event(FsckEvent::Finding(&files[file], finding));
        }
        Ok(())
    }

    /// Returns `file_chunks` with their current replica lists and stripes, omitting deleted chunks.
    async fn refresh_chunks(
        &self,
        mut file_chunks: Vec<FileChunk>,
    ) -> Result<Vec<FileChunk>, Error> {
        let current = self.locate(&file_chunks).await?;
        file_chunks.retain_mut(|file_chunk| {
            let Some(LocatedChunk { chunk, stripe }) = current.get(&file_chunk.chunk.id) else {
                return false;
            };
            file_chunk.chunk.replicas.clone_from(&chunk.replicas);
            file_chunk.stripe.clone_from(stripe);
            stripe.is_some() || file_chunk.need == MemberNeed::Content
        });
        Ok(file_chunks)
    }

    /// Omits the chunks that have been deleted, have changed their stripe, or have had a replica
    /// moved (one lost and another gained) since `file_chunks` was fetched.
    async fn retain_recorded(
        &self,
        mut file_chunks: Vec<FileChunk>,
    ) -> Result<Vec<FileChunk>, Error> {
        let current = self.locate(&file_chunks).await?;
        let id_of = |stripe: &Option<Arc<Stripe>>| stripe.as_ref().map(|stripe| stripe.id);
        file_chunks.retain(|FileChunk { chunk, stripe, .. }| {
            current.get(&chunk.id).is_some_and(|located| {
                let now = &located.chunk;
                let has_lost = chunk
                    .replicas
                    .iter()
                    .any(|node| !now.replicas.contains(node));
                let has_gained = now
                    .replicas
                    .iter()
                    .any(|node| !chunk.replicas.contains(node));
                !(has_lost && has_gained) && id_of(stripe) == id_of(&located.stripe)
            })
        });
        Ok(file_chunks)
    }

    /// Returns the metadata of those `file_chunks` that still exist.
    async fn locate(
        &self,
        file_chunks: &[FileChunk],
    ) -> Result<HashMap<ChunkId, LocatedChunk>, Error> {
        let ids: Vec<ChunkId> = file_chunks.iter().map(|found| found.chunk.id).collect();
        self.admin.locate_chunks(&ids).await
    }

    async fn query_nodes(&self, list: &NodeList, window: &[FileChunk]) -> StatResults {
        let stripes = window.iter().filter_map(|found| found.stripe.as_ref());
        let chunks: BTreeMap<ChunkId, &ChunkRef> = stripes
            .flat_map(|stripe| &stripe.members)
            .chain(window.iter().map(|file_chunk| &file_chunk.chunk))
            .map(|chunk| (chunk.id, chunk))
            .collect();
        let responses =
            future::join_all(list.nodes.iter().map(|node| self.query_node(node, &chunks))).await;
        // Replicas on replaced nodes are neither present nor missing: they stay recorded until the
        // node is removed, but were re-replicated long ago.
        let replaced: BTreeSet<NodeId> = list.replaced.iter().copied().collect();
        let mut results = StatResults {
            unresponsive: replaced.clone(),
            replaced,
            ..StatResults::default()
        };
        for (node, responses) in list.nodes.iter().zip(responses) {
            let Some(responses) = responses else {
                results.unresponsive.insert(node.id);
                if node.state != NodeState::Dead {
                    results.not_dead.insert(node.id);
                }
                continue;
            };
            for (chunk, good) in responses {
                let list = if good {
                    &mut results.present
                } else {
                    &mut results.corrupt
                };
                list.entry(chunk).or_default().push(node.id);
            }
        }
        results
    }

    /// Returns the chunks that `node` has and whether each is good, or `None` if the node does not
    /// respond.
    async fn query_node(
        &self,
        node: &NodeProbe,
        chunks: &BTreeMap<ChunkId, &ChunkRef>,
    ) -> Option<Vec<(ChunkId, bool)>> {
        let mut present_ids = Vec::new();
        let sorted: Vec<&ChunkRef> = chunks.values().copied().collect();
        for batch in sorted.chunks(STAT_BATCH_MAX) {
            let present = self.stat(node, batch).await?;
            present_ids.extend(
                batch
                    .iter()
                    .zip(present)
                    .filter(|(_, present)| *present)
                    .map(|(chunk, _)| chunk.id),
            );
        }
        if !self.verify {
            return Some(present_ids.into_iter().map(|id| (id, true)).collect());
        }
        let verdicts: Vec<_> = stream::iter(present_ids)
            .map(async |id| (id, self.verify_chunk(node, id, chunks[&id].sha256).await))
            .buffer_unordered(VERIFY_PARALLEL)
            .collect()
            .await;
        let mut replicas = Vec::new();
        for (id, verdict) in verdicts {
            match verdict? {
                VerifyOutcome::Good => replicas.push((id, true)),
                VerifyOutcome::Corrupt => replicas.push((id, false)),
                VerifyOutcome::Gone => {}
            }
        }
        Some(replicas)
    }

    async fn stat(&self, node: &NodeProbe, chunks: &[&ChunkRef]) -> Option<Vec<bool>> {
        node.call(|mut client| async move {
            let started = Instant::now();
            let call = client.stat_chunks(stat_request(chunks));
            let response = with_timeout(self.dfs.options().rpc_timeout, call).await?;
            if response.present.len() != chunks.len() {
                let message = "the response has the wrong number of entries";
                return Err(RpcError::new(ErrorCode::Internal, message));
            }
            node.liveness().latency = Some(started.elapsed());
            node.record_verified(&response);
            Ok(response.present)
        })
        .await
    }

    async fn verify_chunk(
        &self,
        node: &NodeProbe,
        id: ChunkId,
        sha256: [u8; 32],
    ) -> Option<VerifyOutcome> {
        node.call(|mut client| async move {
            let request = v1::VerifyChunkRequest {
                chunk_id: convert::id_bytes(id.as_bytes()),
                cluster_id: self.cluster_id.clone(),
                node_id: node.id.0,
            };
            match with_timeout(self.dfs.options().rpc_timeout, client.verify_chunk(request)).await {
                Ok(response) if response.sha256[..] == sha256 => Ok(VerifyOutcome::Good),
                Ok(_) => Ok(VerifyOutcome::Corrupt),
                Err(error) if error.code == ErrorCode::Corrupt => Ok(VerifyOutcome::Corrupt),
                Err(error) if error.code == ErrorCode::ChunkMissing => Ok(VerifyOutcome::Gone),
                Err(error) => Err(error),
            }
        })
        .await
    }

    fn evaluate(&self, file_chunk: &FileChunk, results: &StatResults) -> ChunkFinding {
        let replication = self.replication(file_chunk.subvolume);
        evaluate(file_chunk, results, replication, self.verify)
    }

    /// Returns whether the chunk may look under-replicated only because it was just written. A
    /// write needs only a quorum of replicas, and the remaining replicas are acknowledged to the
    /// leader shortly after. Always false once the cluster is known to be degraded, where waiting
    /// would only cost time.
    fn may_await_replica_ack(&self, file_chunk: &FileChunk, finding: &ChunkFinding) -> bool {
        !self.is_degraded.load(Ordering::Relaxed)
            && finding.health == ChunkHealth::UnderReplicated
            && file_chunk.stripe.is_none()
            && file_chunk.chunk.replicas.len() < finding.replication
    }

    /// Reports missing and corrupt replicas to the leader, which schedules their repair.
    async fn report_bad_replicas(
        &self,
        findings: impl Iterator<Item = &ChunkFinding>,
    ) -> Result<(), Error> {
        for finding in findings {
            let missing = finding
                .missing
                .iter()
                .map(|node| (*node, true, "fsck: replica is missing"));
            let corrupt = finding
                .corrupt
                .iter()
                .map(|node| (*node, false, "fsck: replica is corrupt"));
            for (node, missing, reason) in missing.chain(corrupt) {
                let request = v1::ReportCorruptionRequest {
                    chunk_id: convert::id_bytes(finding.chunk.as_bytes()),
                    node_id: node.0,
                    reason: reason.to_owned(),
                    missing,
                    // The admin role needs no capability (access token) for the chunk.
                    capability: Bytes::new(),
                };
                self.admin.send(request).await?;
            }
        }
        Ok(())
    }
}

/// Adds to `window` the other members of the stripes that its chunks belong to, each once.
fn add_other_members(window: &mut Vec<FileChunk>) {
    let mut listed: BTreeSet<ChunkId> = window.iter().map(|found| found.chunk.id).collect();
    let mut others = Vec::new();
    for file_chunk in window.iter() {
        let members = file_chunk.stripe.iter().flat_map(|stripe| &stripe.members);
        for member in members.filter(|member| listed.insert(member.id)) {
            others.push(FileChunk {
                chunk: member.clone(),
                need: MemberNeed::Decoding,
                ..file_chunk.clone()
            });
        }
    }
    window.extend(others);
}

fn stat_request(chunks: &[&ChunkRef]) -> v1::StatChunksRequest {
    let mut request = v1::StatChunksRequest::default();
    for chunk in chunks {
        request
            .chunk_ids
            .push(convert::id_bytes(chunk.id.as_bytes()));
        request
            .capabilities
            .push(convert::capability_to_wire(chunk.capability));
    }
    request
}

/// Returns the next page, or `None` at the end or if the file has been deleted.
async fn next_page(pager: &mut LayoutPager<'_>) -> Result<Option<LayoutPage>, Error> {
    match pager.next().await {
        Err(error) if error.code() == ErrorCode::NotFound => Ok(None),
        page => page,
    }
}

/// Evaluates the responses for one chunk.
fn evaluate(
    file_chunk: &FileChunk,
    results: &StatResults,
    replication: usize,
    verified: bool,
) -> ChunkFinding {
    let chunk = &file_chunk.chunk;
    let nodes =
        |map: &HashMap<ChunkId, Vec<NodeId>>| map.get(&chunk.id).cloned().unwrap_or_default();
    let present = nodes(&results.present);
    let corrupt = nodes(&results.corrupt);
    let (unresponsive, responsive): (Vec<NodeId>, Vec<NodeId>) = chunk
        .replicas
        .iter()
        .partition(|node| results.unresponsive.contains(node));
    let missing: Vec<NodeId> = responsive
        .into_iter()
        .filter(|node| !present.contains(node) && !corrupt.contains(node))
        .collect();
    let mut unrecorded = present;
    unrecorded.retain(|node| !chunk.replicas.contains(node));
    // Returns the nodes with a good replica of a chunk, plus the unresponsive nodes that have a
    // recorded replica and for which `may_count` is true.
    let holders = |chunk: &ChunkRef, may_count: &dyn Fn(&NodeId) -> bool| -> Replicas {
        let present = results.present.get(&chunk.id).into_iter().flatten();
        let good = present.filter(|node| verified || chunk.replicas.contains(node));
        let unknown = chunk
            .replicas
            .iter()
            .filter(|node| results.unresponsive.contains(node) && may_count(node));
        good.chain(unknown).copied().collect()
    };
    let stripe = file_chunk.stripe.as_deref();
    let redundancy = |may_count: &dyn Fn(&NodeId) -> bool| {
        let Some((stripe, index)) = stripe.and_then(|s| Some((s, s.index_of(chunk.id)?))) else {
            let replicas = holders(chunk, may_count).len();
            return ChunkRedundancy::with_replicas(replicas as u32, replication as u32);
        };
        let members = stripe
            .members
            .iter()
            .map(|member| holders(member, may_count));
        let members = StripeHolders::new(stripe.data_count(), members);
        ChunkRedundancy::of_member(&members, &members, index, file_chunk.need)
    };
    let good = holders(chunk, &|_| false).to_vec();
    let is_gone = || {
        let at_best = redundancy(&|node| !results.replaced.contains(node));
        unrecorded.is_empty() && at_best.level() == RedundancyLevel::Lost
    };
    let health = match redundancy(&|_| false).level() {
        // The effect of another stripe member on the file is already included in the health of the
        // file's own chunk.
        _ if file_chunk.need == MemberNeed::Decoding => ChunkHealth::Full,
        RedundancyLevel::Lost if is_gone() => ChunkHealth::Lost,
        RedundancyLevel::Lost => ChunkHealth::Unknown,
        RedundancyLevel::Safe | RedundancyLevel::Excess => ChunkHealth::Full,
        _ if redundancy(&|node| results.not_dead.contains(node)).has_enough_live() => {
            ChunkHealth::Unconfirmed
        }
        _ => ChunkHealth::UnderReplicated,
    };
    let stripe = stripe.map(|stripe| StripeFinding {
        scheme: stripe.scheme,
        members: stripe.members.len(),
        good_members: stripe
            .members
            .iter()
            .filter(|member| !holders(member, &|_| false).is_empty())
            .count(),
        is_other_member: file_chunk.need == MemberNeed::Decoding,
    });
    ChunkFinding {
        offset: file_chunk.offset,
        chunk: chunk.id,
        health,
        replication,
        stripe,
        good,
        missing,
        corrupt,
        unreachable: unresponsive,
        unrecorded,
    }
}

impl ChunkFinding {
    fn is_healthy(&self) -> bool {
        // After a chunk is erasure-coded, its former replicas stay on their nodes, unrecorded,
        // until they are deleted. That is not a problem.
        self.health == ChunkHealth::Full
            && !self.is_fault()
            && (self.unrecorded.is_empty() || self.stripe.is_some())
    }

    /// Returns whether a replica is missing or corrupt, or the chunk is lost. Unresponsive nodes
    /// and unrecorded replicas are not faults.
    #[must_use]
    pub fn is_fault(&self) -> bool {
        !self.missing.is_empty() || !self.corrupt.is_empty() || self.health == ChunkHealth::Lost
    }
}

enum VerifyOutcome {
    Good,
    Corrupt,
    /// Deleted after the node listed it.
    Gone,
}

#[cfg(test)]
mod tests {
    use dfs_types::credential::Capability;

    use super::*;

    fn file_chunk(replicas: &[u32]) -> FileChunk {
        let replicas = replicas.iter().copied().map(NodeId).collect();
        FileChunk {
            file: 0,
            subvolume: SubvolumeId::NONE,
            offset: 0,
            chunk: ChunkRef {
                id: ChunkId([1; ChunkId::LEN]),
                length: 1,
                sha256: [0; 32],
                replicas,
                capability: Capability::NONE,
            },
            stripe: None,
            need: MemberNeed::Content,
        }
    }

    fn present(nodes: &[u32]) -> StatResults {
        let nodes = nodes.iter().copied().map(NodeId).collect();
        StatResults {
            present: HashMap::from([(ChunkId([1; ChunkId::LEN]), nodes)]),
            ..StatResults::default()
        }
    }

    #[test]
    fn unrecorded_replica_counts_only_when_verified() {
        for (recorded, verified, health, good) in [
            (&[1, 2, 3][..], false, ChunkHealth::Full, 3),
            (&[3], false, ChunkHealth::UnderReplicated, 1),
            (&[3], true, ChunkHealth::Full, 3),
            (&[], false, ChunkHealth::Unknown, 0),
            (&[], true, ChunkHealth::Full, 3),
        ] {
            let finding = evaluate(&file_chunk(recorded), &present(&[1, 2, 3]), 3, verified);
            assert_eq!(
                (finding.health, finding.good.len()),
                (health, good),
                "{recorded:?} {verified}"
            );
            assert_eq!(finding.unrecorded.len(), 3 - recorded.len());
            assert_eq!(finding.is_healthy(), recorded.len() == 3);
        }
        assert_eq!(
            evaluate(&file_chunk(&[1]), &present(&[]), 3, false).health,
            ChunkHealth::Lost
        );
    }

    #[test]
    fn skipped_node_is_retried_after_refresh_interval() {
        let mut liveness = NodeLiveness::default();
        let error = RpcError::new(ErrorCode::Unavailable, "connection refused");
        let mut now = Instant::now();
        assert!(liveness.record_failure(&error, false, now));
        liveness.record_success(now);
        assert_eq!(liveness.error, None);
        assert!(liveness.record_failure(&error, false, now));
        now += UNRESPONSIVE_TIMEOUT;
        assert!(!liveness.record_failure(&error, false, now) && liveness.is_skipped(now));
        liveness.record_success(now);
        assert!(
            liveness.is_skipped(now),
            "a late response does not end the skip period"
        );
        now += REFRESH_INTERVAL;
        assert!(!liveness.is_skipped(now));
        liveness.record_success(now);
        assert!(
            liveness.record_failure(&error, false, now),
            "the node may be restarting again"
        );
        liveness.record_success(now);
        assert!(liveness.error.is_some(), "the results are incomplete");
    }

    #[test]
    fn chunk_is_lost_when_all_its_nodes_were_replaced() {
        let replaced = |replaced: &[u32]| {
            let unresponsive = BTreeSet::from([NodeId(1), NodeId(2)]);
            let replaced = replaced.iter().copied().map(NodeId).collect();
            evaluate(
                &file_chunk(&[1, 2]),
                &StatResults {
                    unresponsive,
                    replaced,
                    ..StatResults::default()
                },
                2,
                false,
            )
            .health
        };
        assert_eq!(
            (replaced(&[1, 2]), replaced(&[1])),
            (ChunkHealth::Lost, ChunkHealth::Unknown)
        );
    }

    #[test]
    fn replica_on_unresponsive_node_counts_until_node_is_dead() {
        let unresponsive = |is_dead: bool| {
            let unresponsive = BTreeSet::from([NodeId(3)]);
            let not_dead = if is_dead {
                BTreeSet::new()
            } else {
                unresponsive.clone()
            };
            evaluate(
                &file_chunk(&[1, 2, 3]),
                &StatResults {
                    unresponsive,
                    not_dead,
                    ..present(&[1, 2])
                },
                3,
                false,
            )
        };
        assert_eq!(
            (unresponsive(false).health, unresponsive(true).health),
            (ChunkHealth::Unconfirmed, ChunkHealth::UnderReplicated)
        );
        assert!(!unresponsive(false).is_fault() && !unresponsive(false).is_healthy());
    }
}
