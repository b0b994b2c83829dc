//! Runs the placement, repair, trim and rebalance planners through years in the life of a cluster
//! of 1,000 uneven nodes.
//!
//! The planners make every decision, and the model carries it out at once. The checks use only the
//! model's own racks, hosts and disks, and none of the planners' scores:
//!
//! - No disk gets more than twice the average of the writes.
//! - A new replica goes to an unused rack if there is one, and no trim, move or retirement lowers
//!   the [`FaultTolerance`] of a chunk.
//! - A rebalance ends within a number of moves that is known beforehand, with all chunks spread and
//!   all nodes balanced.
//!
//! A repair or a move reads all nodes, which takes milliseconds without optimization. A disk
//! therefore has room for only a few chunks, so that a year needs about a thousand such decisions.

use std::{collections::BTreeSet, ops::Range, time::Instant};

use dfs_types::{ChunkId, NodeId, layout::Replicas, node::NodeState, redundancy::ChunkRedundancy};
use rand::{RngExt as _, SeedableRng, rngs::SmallRng};

use super::{
    jobs::table::JobTable,
    placement::{candidate::Candidate, policy::place, rules::PlacementRules},
    rebalance::{
        placement_audit::Topology,
        planner::{ClusterUsage, NodeUsage, ReplicaMove, destination},
    },
    repair::planner::{RepairPlanner, RepairRequest, RepairWait},
    trim::{PreferredVictim, TrimPreference, plan_all_excess},
};
use crate::leader::settings::LeaderSettings;

const INITIAL_NODES: usize = 1000;
const RACKS: usize = 10;
const REPLICATION: usize = 3;
const CHUNK_LENGTH: u32 = 4 << 20;
const CHUNK_BYTES: u64 = CHUNK_LENGTH as u64;

/// The kinds of node that the cluster starts with, as (disks, chunks per disk).
const OLD_HARDWARE: [(usize, usize); 7] =
    [(1, 16), (2, 12), (3, 8), (4, 12), (4, 16), (6, 8), (12, 8)];
/// The nodes that are added. Without the cap, their disks would get five times the average of the
/// writes.
const NEW_HARDWARE: (usize, usize) = (6, 24);

/// The number of chunks that are placed between two heartbeats.
const BATCH_CHUNKS: usize = 500;
/// The number of batches from which the share of each node is measured.
const MEASURED_BATCHES: usize = 8;
/// The planner rounds to whole bytes. In chunks, that is less than this.
const ROUNDING_CHUNKS: f64 = 1e-6;

/// The indices of the chunks on a disk.
type DiskContents = BTreeSet<usize>;

struct ModelNode {
    rack: usize,
    host: usize,
    state: NodeState,
    chunks_per_disk: usize,
    /// The working disks.
    disks: Vec<DiskContents>,
}

impl ModelNode {
    fn capacity(&self) -> usize {
        self.disks.len() * self.chunks_per_disk
    }

    fn used(&self) -> usize {
        self.disks.iter().map(BTreeSet::len).sum()
    }

    fn chunks(&self) -> Vec<usize> {
        self.disks.iter().flatten().copied().collect()
    }

    fn accepts_replica(&self) -> bool {
        self.state == NodeState::Alive && self.used() < self.capacity()
    }

    /// Whether its replicas count towards the replication factor.
    fn is_counted(&self) -> bool {
        matches!(self.state, NodeState::Alive | NodeState::Maintenance)
    }

    fn candidate(&self, id: NodeId) -> Candidate {
        Candidate {
            id,
            state: self.state,
            draining: self.state == NodeState::Draining,
            rack: format!("rack-{}", self.rack),
            host: format!("host-{}", self.host),
            class: None,
            capacity_bytes: self.capacity() as u64 * CHUNK_BYTES,
            used_bytes: self.used() as u64 * CHUNK_BYTES,
            outstanding_bytes: 0,
            disks: self.disks.len() as u32,
            queue_length: 0,
            recently_failed: false,
        }
    }
}

/// How many racks, and how many hosts, must fail to lose a chunk. Counted up to the replication
/// factor, because a trim may give up what exceeds it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct FaultTolerance {
    racks: usize,
    hosts: usize,
}

impl FaultTolerance {
    const FULL: Self = Self {
        racks: REPLICATION,
        hosts: REPLICATION,
    };

    #[track_caller]
    fn assert_at_least(self, before: Self) {
        assert!(
            self.racks >= before.racks && self.hosts >= before.hosts,
            "the fault tolerance fell from {before:?} to {self:?}"
        );
    }
}

fn id_of(index: usize) -> NodeId {
    NodeId(index as u32 + 1)
}

fn index_of(id: NodeId) -> usize {
    id.0 as usize - 1
}

/// Returns a count that random events exceed with a probability below 10^-9, if the probabilities
/// of the events, each given the earlier ones, sum to at most `mean` (Freedman's inequality).
fn count_limit(mean: f64) -> f64 {
    let exponent = 1e9_f64.ln();
    mean + exponent / 3.0 + (exponent * exponent / 9.0 + 2.0 * exponent * mean).sqrt()
}

struct ClusterModel {
    nodes: Vec<ModelNode>,
    /// What the planners see of `nodes`.
    candidates: Vec<Candidate>,
    /// The replicas of each chunk; none if it has been deleted.
    chunks: Vec<Replicas>,
    settings: LeaderSettings,
    /// Stays empty, because every job completes at once.
    jobs: JobTable,
    now: Instant,
    rng: SmallRng,
}

impl ClusterModel {
    fn new(seed: u64) -> Self {
        let settings = LeaderSettings::default();
        let now = Instant::now();
        let mut model = Self {
            nodes: Vec::new(),
            candidates: Vec::new(),
            chunks: Vec::new(),
            jobs: JobTable::new(&settings, 0, now),
            settings,
            now,
            rng: SmallRng::seed_from_u64(seed),
        };
        while model.nodes.len() < INITIAL_NODES {
            let hardware = OLD_HARDWARE[model.rng.random_range(0..OLD_HARDWARE.len())];
            let nodes: usize = model.rng.random_range(1..=3);
            model.add_host(nodes.min(INITIAL_NODES - model.nodes.len()), hardware);
        }
        model
    }

    fn add_host(&mut self, nodes: usize, (disks, chunks_per_disk): (usize, usize)) {
        // Two racks are twice as large as the others.
        let rack = self.rng.random_range(0..RACKS + 2) % RACKS;
        let host = self.nodes.len();
        for _ in 0..nodes {
            let node = ModelNode {
                rack,
                host,
                state: NodeState::Alive,
                chunks_per_disk,
                disks: vec![DiskContents::new(); disks],
            };
            self.candidates
                .push(node.candidate(id_of(self.nodes.len())));
            self.nodes.push(node);
        }
    }

    fn node(&self, id: NodeId) -> &ModelNode {
        &self.nodes[index_of(id)]
    }

    fn nodes_where(&self, is_wanted: impl Fn(&ModelNode) -> bool) -> Vec<NodeId> {
        let ids = (0..self.nodes.len()).map(id_of);
        ids.filter(|id| is_wanted(self.node(*id))).collect()
    }

    fn random_node(&mut self) -> NodeId {
        let alive = self.nodes_where(|node| node.state == NodeState::Alive);
        alive[self.rng.random_range(0..alive.len())]
    }

    fn stored_chunks(&self) -> Vec<usize> {
        let chunks = 0..self.chunks.len();
        chunks.filter(|i| !self.chunks[*i].is_empty()).collect()
    }

    /// Changes a node, and lets the planners see the change.
    fn update<T>(&mut self, id: NodeId, change: impl FnOnce(&mut ModelNode) -> T) -> T {
        let node = &mut self.nodes[index_of(id)];
        let result = change(node);
        self.candidates[index_of(id)] = node.candidate(id);
        result
    }

    fn set_state(&mut self, nodes: &[NodeId], state: NodeState) {
        for id in nodes {
            self.update(*id, |node| node.state = state);
        }
    }

    fn add_replica(&mut self, chunk: usize, id: NodeId) {
        assert!(self.node(id).accepts_replica(), "node {id} is unusable");
        assert!(!self.chunks[chunk].contains(&id), "node {id} has the chunk");
        self.chunks[chunk].push(id);
        self.update(id, |node| {
            let emptiest = node.disks.iter_mut().min_by_key(|disk| disk.len());
            emptiest.unwrap().insert(chunk);
        });
    }

    fn remove_replica(&mut self, chunk: usize, id: NodeId) {
        self.chunks[chunk].retain(|holder| *holder != id);
        let was_stored = self.update(id, |node| {
            node.disks.iter_mut().any(|disk| disk.remove(&chunk))
        });
        assert!(was_stored, "node {id} lacks the chunk");
    }

    fn counted(&self, replicas: &[NodeId]) -> Vec<&ModelNode> {
        let nodes = replicas.iter().map(|id| self.node(*id));
        nodes.filter(|node| node.is_counted()).collect()
    }

    fn tolerance_of(&self, replicas: &[NodeId]) -> FaultTolerance {
        let nodes = self.counted(replicas);
        let racks: BTreeSet<usize> = nodes.iter().map(|node| node.rack).collect();
        let hosts: BTreeSet<usize> = nodes.iter().map(|node| node.host).collect();
        FaultTolerance {
            racks: racks.len().min(REPLICATION),
            hosts: hosts.len().min(REPLICATION),
        }
    }

    fn tolerance(&self, chunk: usize) -> FaultTolerance {
        self.tolerance_of(&self.chunks[chunk])
    }

    /// Returns the capacity of the nodes in service, and their replicas, both in chunks.
    fn totals(&self) -> (usize, usize) {
        let nodes = self.nodes.iter().filter(|node| node.is_counted());
        nodes.fold((0, 0), |(capacity, used), node| {
            (capacity + node.capacity(), used + node.used())
        })
    }

    /// Returns for each rack the disks of its nodes that accept a replica.
    fn usable_disks(&self) -> [usize; RACKS] {
        let mut disks = [0; RACKS];
        for node in self.nodes.iter().filter(|node| node.accepts_replica()) {
            disks[node.rack] += node.disks.len();
        }
        disks
    }

    /// Places chunks without storing them, and checks their spread.
    fn place_batch(&mut self, count: usize) -> Vec<Replicas> {
        let rules = PlacementRules {
            replication: REPLICATION,
            write_quorum: 2,
            chunk_bytes: CHUNK_BYTES,
            reserve_bytes: 0,
            class: None,
            avoid: &[],
            local_host: "",
        };
        let placements = place(&mut self.candidates, rules, count, &mut self.rng).unwrap();
        for candidate in &mut self.candidates {
            candidate.outstanding_bytes = 0;
        }
        let usable_racks = self.usable_disks().into_iter().filter(|disks| *disks > 0);
        let best = FaultTolerance {
            racks: usable_racks.count().min(REPLICATION),
            hosts: REPLICATION,
        };
        for replicas in &placements {
            assert_eq!(self.tolerance_of(replicas), best, "{replicas:?}");
        }
        placements
    }

    fn write(&mut self, count: usize) {
        for written in (0..count).step_by(BATCH_CHUNKS) {
            for replicas in self.place_batch(BATCH_CHUNKS.min(count - written)) {
                let chunk = self.chunks.len();
                self.chunks.push(Replicas::new());
                // A node that has filled up since its last heartbeat refuses the replica.
                for id in replicas {
                    if self.node(id).accepts_replica() {
                        self.add_replica(chunk, id);
                    }
                }
                self.repair(chunk);
            }
        }
    }

    fn fill_to(&mut self, percent: usize) {
        let (capacity, used) = self.totals();
        self.write((capacity * percent / 100 - used) / REPLICATION);
    }

    fn delete_share(&mut self, share: f64) {
        for chunk in self.stored_chunks() {
            if self.rng.random_bool(share) {
                for id in self.chunks[chunk].clone() {
                    self.remove_replica(chunk, id);
                }
            }
        }
    }

    /// Measures the share of the writes of each node, and that of the empty nodes `added` together.
    /// The limit for one node catches only a hot spot; the sum has enough writes to show a smaller
    /// bias.
    fn check_write_shares(&mut self, added: Range<usize>) {
        let usable_disks = self.usable_disks();
        let mut received = vec![0.0; self.nodes.len()];
        // What one disk in each rack would receive if each replica went to any of the disks that
        // rank equal for it, which are those in the racks that the chunk does not use yet.
        let mut disk_average = [0.0; RACKS];
        for _ in 0..MEASURED_BATCHES {
            for replicas in self.place_batch(BATCH_CHUNKS) {
                let mut eligible = usable_disks;
                for id in replicas {
                    let total: usize = eligible.iter().sum();
                    for (average, disks) in disk_average.iter_mut().zip(eligible) {
                        if disks > 0 {
                            *average += 1.0 / total as f64;
                        }
                    }
                    received[index_of(id)] += 1.0;
                    eligible[self.node(id).rack] = 0;
                }
            }
        }
        let averages: Vec<f64> = self
            .nodes
            .iter()
            .map(|node| disk_average[node.rack] * node.disks.len() as f64)
            .collect();
        for (count, average) in received.iter().zip(&averages) {
            assert!(
                *count <= count_limit(2.0 * average),
                "a node got {count} replicas, and the average for its disks is {average}"
            );
        }
        let count: f64 = received[added.clone()].iter().sum();
        let average: f64 = averages[added].iter().sum();
        // The lower limit shows that free space matters, so that the cap had something to hold
        // back. It is more than four standard deviations below the expected 1.8 times the average.
        assert!(
            (1.25 * average..=count_limit(2.0 * average)).contains(&count),
            "the new nodes got {count} replicas, and the average for their disks is {average}"
        );
    }

    /// Adds the replicas that the repair planner asks for.
    fn repair(&mut self, chunk: usize) {
        loop {
            let replicas = self.chunks[chunk].clone();
            let counted = self.counted(&replicas);
            let used_racks: Vec<usize> = counted.iter().map(|node| node.rack).collect();
            let mut sources = replicas.clone();
            sources.retain(|id| self.node(*id).state != NodeState::Dead);
            let request = RepairRequest {
                chunk: ChunkId([1; ChunkId::LEN]),
                length: CHUNK_LENGTH,
                sha256: [0; 32],
                replicas,
                redundancy: ChunkRedundancy::new(
                    sources.len() as u32,
                    used_racks.len() as u32,
                    REPLICATION as u32,
                ),
                urgent: sources.len() == 1,
                sources,
                is_new: false,
                class: None,
                member: None,
            };
            let planner = RepairPlanner {
                settings: &self.settings,
                table: &self.jobs,
                candidates: &self.candidates,
                is_pending_delete: &|_, _| false,
                now: self.now,
            };
            let copy = match planner.plan_repair(&request, &mut self.rng) {
                Ok(copy) => copy,
                Err(wait) => {
                    assert_eq!(wait, RepairWait::Satisfied);
                    assert_eq!(used_racks.len(), REPLICATION);
                    return;
                }
            };
            let has_unused_rack = self
                .nodes
                .iter()
                .any(|node| !used_racks.contains(&node.rack) && node.accepts_replica());
            let before = self.tolerance(chunk);
            let best = FaultTolerance {
                racks: before.racks + usize::from(has_unused_rack),
                hosts: before.hosts + 1,
            };
            self.add_replica(chunk, copy.target);
            assert_eq!(self.tolerance(chunk), best, "after {copy:?}");
        }
    }

    /// Deletes the replicas that the trim planner chooses, and returns their nodes.
    fn trim(&mut self, chunk: usize, victim: Option<PreferredVictim>) -> Vec<NodeId> {
        let before = self.tolerance(chunk);
        let preference = TrimPreference {
            victim,
            class: None,
        };
        let wanted = REPLICATION as u32;
        let trim = plan_all_excess(&self.chunks[chunk], wanted, &self.candidates, preference);
        let victims: Vec<NodeId> = trim.iter().flat_map(|trim| trim.victims()).collect();
        for id in &victims {
            self.remove_replica(chunk, *id);
        }
        assert_eq!(self.chunks[chunk].len(), REPLICATION);
        self.tolerance(chunk).assert_at_least(before);
        victims
    }

    /// Fails two disks that have a chunk in common, so that it is endangered, and repairs their
    /// chunks.
    fn lose_two_disks(&mut self) -> Vec<(NodeId, DiskContents)> {
        let stored = self.stored_chunks();
        let common = stored[self.rng.random_range(0..stored.len())];
        let mut lost = Vec::new();
        for id in self.chunks[common].clone().into_iter().take(2) {
            let disk = self.update(id, |node| {
                let position = node.disks.iter().position(|disk| disk.contains(&common));
                node.disks.remove(position.unwrap())
            });
            for chunk in &disk {
                self.chunks[*chunk].retain(|holder| *holder != id);
            }
            lost.push((id, disk));
        }
        for chunk in lost.iter().flat_map(|(_, disk)| disk) {
            self.repair(*chunk);
        }
        lost
    }

    /// Puts a disk back, without the chunks that repair has stored on another disk of the node.
    fn insert_disk(&mut self, id: NodeId, mut disk: DiskContents) {
        disk.retain(|chunk| !self.chunks[*chunk].contains(&id));
        for chunk in &disk {
            self.chunks[*chunk].push(id);
        }
        self.update(id, |node| node.disks.push(disk));
    }

    /// Writes chunks and loses disks while all racks but one are in maintenance, so that replicas
    /// have to share a rack. Afterwards, half of the disks are replaced and half return intact.
    ///
    /// Returns the number of returned replicas that displaced one that repair had added.
    fn lose_and_regain_disks(&mut self) -> usize {
        let closed = self.nodes_where(|node| node.state == NodeState::Alive && node.rack != 0);
        self.set_state(&closed, NodeState::Maintenance);
        self.write(30);
        let mut intact = Vec::new();
        for _ in 0..2 {
            for (id, _) in self.lose_two_disks() {
                self.insert_disk(id, DiskContents::new());
            }
            intact.extend(self.lose_two_disks());
        }
        self.set_state(&closed, NodeState::Alive);
        for (id, disk) in &intact {
            self.insert_disk(*id, disk.clone());
        }
        let mut displaced = 0;
        for (id, disk) in intact {
            for chunk in disk {
                let victims = self.trim(chunk, Some(PreferredVictim::Unsolicited(id)));
                displaced += usize::from(!victims.is_empty() && !victims.contains(&id));
            }
        }
        displaced
    }

    fn chunks_on(&self, nodes: &[NodeId]) -> BTreeSet<usize> {
        let nodes = nodes.iter().map(|id| self.node(*id));
        nodes.flat_map(ModelNode::chunks).collect()
    }

    /// Lets a host stay dead until its chunks are repaired.
    fn lose_and_regain_host(&mut self) {
        let id = self.random_node();
        let host = self.node(id).host;
        let nodes = self.nodes_where(|node| node.state == NodeState::Alive && node.host == host);
        let chunks = self.chunks_on(&nodes);
        self.set_state(&nodes, NodeState::Dead);
        for chunk in &chunks {
            self.repair(*chunk);
        }
        self.set_state(&nodes, NodeState::Alive);
        for chunk in chunks {
            self.trim(chunk, None);
        }
    }

    fn retire_node(&mut self) {
        let id = self.random_node();
        let chunks = self.node(id).chunks();
        let before: Vec<FaultTolerance> = chunks.iter().map(|i| self.tolerance(*i)).collect();
        self.set_state(&[id], NodeState::Draining);
        for (chunk, before) in chunks.into_iter().zip(before) {
            self.repair(chunk);
            self.remove_replica(chunk, id);
            self.tolerance(chunk).assert_at_least(before);
        }
        self.set_state(&[id], NodeState::Decommissioned);
    }

    fn usage(&self) -> ClusterUsage {
        let alive = self
            .candidates
            .iter()
            .filter(|node| node.state == NodeState::Alive);
        let nodes = alive.map(|node| NodeUsage {
            node: node.id,
            bytes: node.used_bytes,
            capacity_bytes: node.capacity_bytes,
            class: None,
        });
        ClusterUsage::new(nodes.collect(), CHUNK_LENGTH)
    }

    fn topology(&self, usage: &ClusterUsage) -> Topology<'_> {
        Topology::new(&self.candidates, usage, |node| {
            node.has_headroom(CHUNK_BYTES, &self.settings)
        })
    }

    fn move_replica(&mut self, chunk: usize, from: NodeId, to: NodeId, usage: &mut ClusterUsage) {
        let before = self.tolerance(chunk);
        self.add_replica(chunk, to);
        // If the trim chose the new replica, the rebalance would repeat this move for ever.
        let victims = self.trim(chunk, Some(PreferredVictim::MoveSource(from)));
        assert_eq!(victims, [from]);
        self.tolerance(chunk).assert_at_least(before);
        usage.apply_move(ReplicaMove {
            length: CHUNK_LENGTH,
            from,
            to,
        });
    }

    /// Moves misplaced chunks until the audit finds none. That ends, because each move must raise
    /// the fault tolerance of its chunk.
    fn spread(&mut self) {
        let mut usage = self.usage();
        let mut misplaced = self.stored_chunks();
        loop {
            let topology = self.topology(&usage);
            misplaced.retain(|chunk| topology.improving_move(&self.chunks[*chunk]).is_some());
            let Some(&chunk) = misplaced.first() else {
                return;
            };
            let (from, to) = topology.improving_move(&self.chunks[chunk]).unwrap();
            let before = self.tolerance(chunk);
            self.move_replica(chunk, from, to, &mut usage);
            assert_ne!(self.tolerance(chunk), before, "the move gained nothing");
        }
    }

    /// Returns for each node in service by how many chunks it is outside the tolerance; negative if
    /// it is within. The tolerance is a tenth of the mean utilization, or one chunk on the smallest
    /// node.
    fn imbalances(&self) -> Vec<f64> {
        let (capacity, used) = self.totals();
        let mean = used as f64 / capacity as f64;
        let nodes = self.nodes.iter().filter(|node| node.is_counted());
        let smallest = nodes.clone().map(ModelNode::capacity).min().unwrap();
        let tolerance = (mean / 10.0).max(1.0 / smallest as f64);
        let imbalances = nodes.map(|node| {
            let capacity = node.capacity() as f64;
            (node.used() as f64 - mean * capacity).abs() - tolerance * capacity
        });
        imbalances.collect()
    }

    /// Returns the first chunk on `from` for which the rebalance planner has a target, and that
    /// target.
    fn balancing_move(&self, from: NodeId, usage: &ClusterUsage) -> Option<(usize, NodeId)> {
        self.node(from).chunks().into_iter().find_map(|chunk| {
            let to = destination(
                &self.chunks[chunk],
                CHUNK_LENGTH,
                from,
                usage,
                &self.candidates,
                |node| node.has_space(CHUNK_BYTES, 0),
            )?;
            Some((chunk, to))
        })
    }

    /// Moves replicas until the rebalance planner finds all nodes balanced. Each move must bring a
    /// node that is outside the tolerance one chunk closer to it, which bounds their number.
    fn balance(&mut self) {
        let imbalances = self.imbalances().into_iter();
        let moves_max: usize = imbalances
            .map(|chunks| (chunks + ROUNDING_CHUNKS).max(0.0).ceil() as usize)
            .sum();
        assert!(moves_max > 0, "the year has left nothing to balance");
        let mut moves = 0;
        let mut usage = self.usage();
        while !usage.all_balanced() {
            let earlier_moves = moves;
            for from in usage.sources() {
                match self.balancing_move(from, &usage) {
                    Some((chunk, to)) => {
                        self.move_replica(chunk, from, to, &mut usage);
                        moves += 1;
                        assert!(moves <= moves_max, "more than {moves_max} moves");
                    }
                    // The remaining sources are emptier, and asking for each of their chunks takes
                    // long.
                    None if moves > earlier_moves => break,
                    None => {}
                }
            }
            assert!(moves > earlier_moves, "stuck after {moves} moves");
        }
    }

    fn assert_spread_and_balanced(&self) {
        for chunk in self.stored_chunks() {
            assert_eq!(self.chunks[chunk].len(), REPLICATION);
            assert_eq!(self.tolerance(chunk), FaultTolerance::FULL);
        }
        for chunks in self.imbalances() {
            assert!(
                chunks <= ROUNDING_CHUNKS,
                "a node is {chunks} chunks outside the tolerance"
            );
        }
    }
}

fn run_years(seed: u64, years: usize) {
    let mut model = ClusterModel::new(seed);
    model.fill_to(50);
    let mut displaced = 0;
    for year in 1..=years {
        println!("seed {seed}, year {year}");
        let first_added = model.nodes.len();
        for _ in 0..8 {
            model.add_host(1, NEW_HARDWARE);
        }
        model.check_write_shares(first_added..model.nodes.len());
        model.delete_share(0.03);
        model.fill_to(50 + year);
        displaced += model.lose_and_regain_disks();
        model.lose_and_regain_host();
        for _ in 0..3 {
            model.retire_node();
        }
        model.spread();
        model.balance();
        model.assert_spread_and_balanced();
    }
    assert!(displaced > 0, "no trim had to keep a returned replica");
}

#[test]
fn thousand_uneven_nodes_stay_spread_and_balanced_for_three_years() {
    run_years(0, 3);
}

#[test]
#[ignore = "slow"]
fn thousand_uneven_nodes_stay_spread_and_balanced_for_twenty_years() {
    for seed in 1..=2 {
        run_years(seed, 20);
    }
}
