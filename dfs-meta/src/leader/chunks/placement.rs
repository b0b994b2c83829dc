//! Chooses the storage nodes for new chunks.
//!
//! `ChunkAllocator` combines the node records in the metadata with the load that heartbeats report
//! into *candidates*, and applies the rules in `policy` to them. The planners of repairs and moves
//! use the same candidates.

pub(crate) mod candidate;
mod choice;
mod index;
pub(crate) mod policy;
pub(crate) mod rules;
pub(crate) mod usable_space;

use std::{sync::Arc, time::Instant};

use dfs_fsm::{MetaState, NodeTable, StorageNode};
use dfs_proto::status::RpcError;
use dfs_types::{
    NodeId, SessionId, SubvolumeId, layout::Replicas, node::NodeState, subvolume::Usage,
};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use tokio::sync::watch;

use self::{
    candidate::Candidate, index::PlacementIndex, policy::OutstandingBytes, rules::PlacementRules,
};
use super::gc::status::GcStatus;
use crate::leader::{
    LeaderError,
    error::ReplicaPolicySource,
    nodes::liveness::{LivenessMonitor, detector::FailureReporter},
    term::LeaderTerm,
};

/// The index of the candidates is rebuilt once there has been more than one update (a heartbeat or
/// a failure report) per this many nodes. The cost of indexing per heartbeat is then the same in a
/// cluster of any size. In a cluster with fewer nodes, every update invalidates the index.
const NODES_PER_UPDATE: usize = 16;

/// The candidates for new chunks, which are kept between allocations.
struct IndexedCandidates {
    candidates: Vec<Candidate>,
    index: PlacementIndex,
    /// The node records from which `candidates` were derived.
    nodes: NodeTable,
    /// The value of [`LivenessMonitor::update_count`] before `candidates` were derived.
    update_count: u64,
}

impl IndexedCandidates {
    fn is_current(&self, nodes: &NodeTable, update_count: u64) -> bool {
        let updates_tolerated = (self.candidates.len() / NODES_PER_UPDATE) as u64;
        self.nodes.is_same_version(nodes) && update_count - self.update_count <= updates_tolerated
    }
}

struct AllocatorState {
    outstanding: OutstandingBytes<NodeId>,
    indexed: Option<IndexedCandidates>,
    rng: StdRng,
}

/// A client's request for placements.
pub(crate) struct AllocationRequest<'a> {
    pub(crate) session: SessionId,
    /// Number of chunks.
    pub(crate) count: usize,
    /// Determines the replica count, the write quorum and the quota.
    pub(crate) subvolume: SubvolumeId,
    /// Bytes that must fit into the quota.
    pub(crate) additional_bytes: u64,
    /// Nodes that the client could not reach.
    pub(crate) avoid: &'a [NodeId],
    /// Nodes that have just refused an upload for lack of space. Only this request skips them.
    pub(crate) full: &'a [NodeId],
    /// The host to prefer for the first replica.
    pub(crate) local_host: &'a str,
}

/// The response to an [`AllocationRequest`].
pub(crate) struct Allocation {
    pub(crate) placements: Vec<Replicas>,
    pub(crate) write_quorum: u32,
    /// Bytes that the quota still allows; `None` if there is no limit.
    pub(crate) quota_remaining_bytes: Option<u64>,
}

/// Chooses the nodes for new chunks, and provides the planners with placement candidates.
pub(crate) struct ChunkAllocator {
    term: Arc<LeaderTerm>,
    liveness: Arc<LivenessMonitor>,
    gc_status: watch::Receiver<GcStatus>,
    state: Mutex<AllocatorState>,
}

impl ChunkAllocator {
    pub(crate) fn new(
        term: &Arc<LeaderTerm>,
        liveness: &Arc<LivenessMonitor>,
        gc_status: watch::Receiver<GcStatus>,
    ) -> Self {
        let state = AllocatorState {
            outstanding: OutstandingBytes::default(),
            indexed: None,
            rng: rand::make_rng(),
        };
        Self {
            term: Arc::clone(term),
            liveness: Arc::clone(liveness),
            gc_status,
            state: Mutex::new(state),
        }
    }

    /// Chooses the nodes for new chunks.
    ///
    /// The quota check here is for clients that have no space grant (quota that the leader has
    /// promised to them in advance). The check reserves nothing. It only keeps the client from
    /// uploading data whose commit would fail.
    pub(crate) async fn allocate(
        &self,
        request: AllocationRequest<'_>,
    ) -> Result<Allocation, RpcError> {
        let AllocationRequest {
            session,
            count,
            subvolume,
            additional_bytes,
            avoid,
            full,
            local_host,
        } = request;
        let metadata = self.term.read_linearizable(MetaState::clone).await?;
        if metadata.cluster().session(session).is_none() {
            return Err(LeaderError::SessionExpired { session }.into());
        }
        let quota_remaining_bytes =
            metadata
                .namespace()
                .subvolume(subvolume)
                .and_then(|subvolume| {
                    let limit = metadata.namespace().effective_quota(subvolume).bytes?;
                    Some(limit.saturating_sub(subvolume.usage.bytes))
                });
        if quota_remaining_bytes.is_some_and(|remaining| additional_bytes > remaining) {
            let additional = Usage {
                bytes: additional_bytes,
                inodes: 0,
            };
            metadata
                .namespace()
                .check_quota(subvolume, additional)
                .map_err(LeaderError::Rejected)?;
        }
        for node in avoid
            .iter()
            .filter(|node| metadata.cluster().node(**node).is_some())
        {
            self.liveness.report_failure(*node, FailureReporter::Client);
        }
        let skipped = [avoid, full].concat();
        let rules = PlacementRules {
            avoid: &skipped,
            local_host,
            ..self.rules(&metadata, subvolume)
        };

        // Held until the new bytes are counted, so that concurrent allocations see each other.
        let mut state = self.state.lock();
        let AllocatorState {
            outstanding,
            indexed,
            rng,
        } = &mut *state;
        let now = Instant::now();
        let nodes = metadata.cluster().nodes();
        let update_count = self.liveness.update_count();
        indexed.take_if(|indexed| !indexed.is_current(nodes, update_count));
        let indexed = indexed.get_or_insert_with(|| {
            let candidates = self.candidates_with(outstanding, &metadata, now);
            IndexedCandidates {
                index: PlacementIndex::new(&candidates, rules),
                candidates,
                nodes: nodes.clone(),
                update_count,
            }
        });
        let placements = indexed
            .index
            .place(&mut indexed.candidates, rules, count, rng)
            .map_err(|error| self.account_for_gc(error, &metadata))
            .map_err(|error| self.account_for_size(error, &metadata, subvolume))?;
        for node in placements.iter().flatten() {
            outstanding.add(*node, rules.chunk_bytes, now);
        }
        Ok(Allocation {
            placements,
            write_quorum: rules.write_quorum as u32,
            quota_remaining_bytes,
        })
    }

    /// Returns how many bytes of data in `subvolume` the candidates `nodes` can still store. This
    /// bounds the space grants, the space that the leader promises to clients in advance.
    pub(crate) fn grantable(
        &self,
        metadata: &MetaState,
        nodes: &[Candidate],
        subvolume: SubvolumeId,
    ) -> u64 {
        let storable = |id| policy::storable_bytes(nodes, self.grant_rules(metadata, id));
        // Grants are in bytes of data, regardless of the number of replicas. So limit the result to
        // what fits with the cluster's default policy. Otherwise a subvolume with fewer replicas
        // would be granted space that the grants in other subvolumes need.
        let disk_bytes = storable(subvolume).min(storable(SubvolumeId::NONE));
        policy::data_bytes_in(disk_bytes, metadata.cluster().settings().chunk_size.into())
    }

    /// Like [`Self::rules`], with a reserve that is larger by 1.25 chunks, for computing space
    /// grants. A node gets no placement unless it has room for a full chunk, so grants must run out
    /// while one chunk still fits. The remaining quarter is for the on-disk overhead of the data,
    /// and for writes that need no grant, such as repairs.
    fn grant_rules(&self, metadata: &MetaState, subvolume: SubvolumeId) -> PlacementRules<'static> {
        let mut rules = self.rules(metadata, subvolume);
        rules.reserve_bytes += rules.chunk_bytes + rules.chunk_bytes / 4;
        rules
    }

    /// Returns why a new chunk does not fit; `None` if there is space, or soon will be.
    pub(crate) fn out_of_space(&self) -> Option<String> {
        let metadata = self.term.snapshot();
        let rules = self.grant_rules(&metadata, SubvolumeId::NONE);
        let error = policy::has_space(&self.candidates(&metadata), rules).err()?;
        let is_full = matches!(
            error,
            LeaderError::NoSpace { .. } | LeaderError::StorageExhausted
        );
        (is_full && !self.expects_free_space(&metadata)).then(|| error.to_string())
    }

    /// Returns all nodes of `metadata` as placement candidates, sorted by id.
    pub(crate) fn candidates(&self, metadata: &MetaState) -> Vec<Candidate> {
        self.candidates_with(&mut self.state.lock().outstanding, metadata, Instant::now())
    }

    fn candidates_with(
        &self,
        outstanding: &mut OutstandingBytes<NodeId>,
        metadata: &MetaState,
        now: Instant,
    ) -> Vec<Candidate> {
        let window = self.term.settings().placement_ttl;
        metadata
            .cluster()
            .nodes()
            .iter()
            .zip(self.liveness.observe(metadata.cluster().nodes().iter()))
            .map(|(node, observed)| Candidate {
                id: node.id,
                // A node is fenced if it has started without chunks that exist nowhere else, as
                // from an old disk image. It is treated like a node in maintenance: its replicas
                // count, but it gets no new ones.
                state: match node.state() {
                    NodeState::Alive if node.is_fenced => NodeState::Maintenance,
                    state => state,
                },
                draining: node.is_draining(),
                rack: node.rack.clone(),
                host: host(node).to_owned(),
                class: node.class,
                capacity_bytes: observed.load.capacity_bytes,
                used_bytes: observed.load.used_bytes,
                outstanding_bytes: outstanding.bytes(node.id, window, now),
                disks: observed.load.disks,
                queue_length: observed.load.queue_length,
                recently_failed: observed.avoided_for.is_some(),
            })
            .collect()
    }

    /// Returns the rules for a full chunk in `subvolume`.
    pub(crate) fn rules(
        &self,
        metadata: &MetaState,
        subvolume: SubvolumeId,
    ) -> PlacementRules<'static> {
        PlacementRules {
            replication: metadata.chunks().replication_of(subvolume) as usize,
            write_quorum: metadata.chunks().write_quorum_in(subvolume) as usize,
            chunk_bytes: metadata.cluster().settings().chunk_size.into(),
            reserve_bytes: self.term.settings().reserve_bytes,
            class: metadata.chunks().classes_of(subvolume).class,
            avoid: &[],
            local_host: "",
        }
    }

    /// Returns whether garbage collection is about to free space for a chunk.
    pub(crate) fn expects_free_space(&self, metadata: &MetaState) -> bool {
        let gc = *self.gc_status.borrow();
        gc.expects_free_space(metadata, self.term.now_ns(), Instant::now())
    }

    /// Turns `NotEnoughNodes`, which makes a client wait and retry, into `ClusterTooSmall` if the
    /// cluster would lack a write quorum even with all of its nodes up.
    fn account_for_size(
        &self,
        error: LeaderError,
        metadata: &MetaState,
        subvolume: SubvolumeId,
    ) -> LeaderError {
        let LeaderError::NotEnoughNodes { write_quorum, .. } = error else {
            return error;
        };
        let all_nodes = metadata.cluster().nodes().iter();
        let nodes = all_nodes
            .filter(|node| node.is_member() && !node.is_draining())
            .count();
        // If all processes of a new cluster start together, a client may be faster than the
        // registration of the storage nodes.
        let is_starting = self.term.started().elapsed() < self.term.settings().suspect;
        if nodes >= write_quorum || is_starting {
            return error;
        }
        let policy = match metadata.chunks().replication_with(subvolume, 0) {
            0 => ReplicaPolicySource::Cluster,
            _ => ReplicaPolicySource::Directory,
        };
        LeaderError::ClusterTooSmall {
            nodes,
            write_quorum,
            policy,
        }
    }

    /// Makes `NoSpace` retryable if the cluster is full only because of removed data.
    fn account_for_gc(&self, error: LeaderError, metadata: &MetaState) -> LeaderError {
        if matches!(error, LeaderError::NoSpace { .. }) && self.expects_free_space(metadata) {
            LeaderError::NoSpaceYet {
                source: Box::new(error),
            }
        } else {
            error
        }
    }
}

/// Returns the host part of the address of `node`.
pub(crate) fn host(node: &StorageNode) -> &str {
    node.address.rsplit_once(':').map_or("", |(host, _)| host)
}
