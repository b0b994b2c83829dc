//! Tests of the repair planner and the job table with a simulated clock and cluster.

use std::collections::{BTreeMap, BTreeSet};

use dfs_fsm::RepairLimits;
use dfs_proto::status::RpcError;
use dfs_types::{
    ErrorCode, StripeId,
    erasure::{ErasureCodec, ErasureScheme},
    node::NodeState,
};
use proptest::prelude::{ProptestConfig, any, prop_assert, prop_assert_eq, proptest};
use rand::{SeedableRng, rngs::StdRng};

use super::*;
use crate::leader::{
    chunks::{
        jobs::{
            spec::{JobSpec, TrimSpec},
            table::{Job, JobOutcome},
        },
        placement::rules::PlacementRules,
    },
    nodes::classes,
    settings::RepairSettings,
};

const LENGTH: u32 = 4 << 20;

fn node(id: u32, state: NodeState) -> Candidate {
    Candidate {
        id: NodeId(id),
        state,
        draining: state == NodeState::Draining,
        rack: String::new(),
        host: String::new(),
        class: None,
        capacity_bytes: 1 << 40,
        used_bytes: 0,
        outstanding_bytes: 0,
        disks: 1,
        queue_length: 0,
        recently_failed: false,
    }
}

fn chunk(n: u8) -> ChunkId {
    ChunkId([n; ChunkId::LEN])
}

/// A chunk with a replication factor of 3.
struct StoredChunk {
    chunk: ChunkId,
    replicas: Replicas,
    is_new: bool,
}

fn request(n: u8, replicas: &[u32]) -> StoredChunk {
    StoredChunk {
        chunk: chunk(n),
        replicas: replicas.iter().copied().map(NodeId).collect(),
        is_new: false,
    }
}

fn cause(code: ErrorCode) -> RpcError {
    RpcError::new(code, format!("because of {code}"))
}

/// Limits a source's queue to four large chunks.
fn settings() -> RepairSettings {
    RepairSettings {
        queue_bytes: 4 * u64::from(LENGTH),
        ..RepairSettings::default()
    }
}

fn copy_of(job: &Job) -> CopySpec {
    *job.spec().as_copy().expect("a copy")
}

struct Fixture {
    settings: LeaderSettings,
    table: JobTable,
    nodes: Vec<Candidate>,
    /// The storage class on which all chunks belong.
    class: Option<StorageClass>,
    pending_deletes: Vec<(NodeId, ChunkId)>,
    now: Instant,
    rng: StdRng,
}

impl Fixture {
    fn new(states: &[NodeState]) -> Self {
        let nodes = (1..)
            .zip(states)
            .map(|(id, state)| node(id, *state))
            .collect();
        let now = Instant::now();
        let settings = LeaderSettings {
            repair: settings(),
            ..LeaderSettings::default()
        };
        Self {
            table: JobTable::new(&settings, 300, now),
            settings,
            nodes,
            class: None,
            pending_deletes: Vec::new(),
            now,
            rng: StdRng::seed_from_u64(5),
        }
    }

    /// Derives from the nodes what [`RepairRequest::new`] derives from the metadata.
    fn describe(&self, stored: &StoredChunk) -> RepairRequest {
        let mut live: Vec<&Candidate> = self.nodes.iter().collect();
        live.retain(|node| stored.replicas.contains(&node.id) && !node.is_gone());
        let readable = live.iter().filter(|node| node.state != Suspect);
        let sources: Replicas = readable.map(|node| node.id).collect();
        RepairRequest {
            chunk: stored.chunk,
            length: LENGTH,
            sha256: [0; 32],
            replicas: stored.replicas.clone(),
            urgent: sources.len() == 1,
            sources,
            redundancy: ChunkRedundancy::new(
                live.len() as u32,
                live.iter().filter(|node| !node.draining).count() as u32,
                3,
            ),
            class: self.class,
            member: None,
            is_new: stored.is_new,
        }
    }

    fn with_planner<R>(&mut self, plan: impl FnOnce(&RepairPlanner<'_>, &mut StdRng) -> R) -> R {
        let planner = RepairPlanner {
            settings: &self.settings,
            table: &self.table,
            candidates: &self.nodes,
            is_pending_delete: &|node, chunk| self.pending_deletes.contains(&(node, chunk)),
            now: self.now,
        };
        plan(&planner, &mut self.rng)
    }

    /// Plans a repair and adds it to the table, as a planning round does.
    fn plan(&mut self, stored: &StoredChunk) -> Result<(), RepairWait> {
        let request = self.describe(stored);
        let planned = self.with_planner(|planner, rng| planner.plan_repair(&request, rng));
        if request.urgent {
            self.table.escalate(request.chunk);
        }
        let copy = planned?;
        assert!(
            self.table
                .insert(request.chunk, JobSpec::Repair(copy), self.now)
        );
        self.nodes[copy.target.0 as usize - 1].outstanding_bytes += u64::from(LENGTH);
        Ok(())
    }

    fn plan_move(&mut self, stored: &StoredChunk, target: u32) -> bool {
        let request = self.describe(stored);
        self.with_planner(|planner, rng| planner.plan_move(&request, NodeId(target), rng))
            .is_some_and(|copy| {
                self.table
                    .insert(request.chunk, JobSpec::Move(copy), self.now)
            })
    }

    fn job(&self, n: u8) -> &Job {
        self.table.job(chunk(n)).expect("planned")
    }

    fn copy(&self, n: u8) -> CopySpec {
        copy_of(self.job(n))
    }

    fn copies(&self) -> impl Iterator<Item = CopySpec> {
        self.table.jobs(JobKind::Repair).map(copy_of)
    }

    /// Returns the numbers of the chunks with a repair job.
    fn repairing(&self) -> Vec<u8> {
        let jobs = self.table.jobs(JobKind::Repair);
        jobs.map(|job| job.chunk().0[0]).collect()
    }

    fn issue(&mut self, source: NodeId) -> Vec<Job> {
        self.table.issue(source, self.now, |_, _| true)
    }

    fn finish(&mut self, n: u8, outcome: JobOutcome) {
        self.table
            .finish(chunk(n), self.job(n).id(), outcome, self.now);
    }

    fn succeed(&mut self, n: u8) {
        self.finish(n, JobOutcome::Succeeded);
    }

    fn fail(&mut self, n: u8, code: ErrorCode) {
        self.finish(n, JobOutcome::Failed(cause(code)));
    }

    fn limit(&mut self, limits: RepairLimits) {
        self.table.refill(limits, self.now);
    }

    /// Advances the clock, and returns the number of jobs that have timed out.
    fn advance(&mut self, seconds: u64) -> u64 {
        self.now += Duration::from_secs(seconds);
        let before = self.table.failures(JobKind::Repair);
        self.table.expire(self.now, |id| {
            placement::find(&self.nodes, id).map(|node| node.state)
        });
        self.table.failures(JobKind::Repair) - before
    }
}

use NodeState::{Alive, Dead, Draining, Maintenance, Suspect};

#[test]
fn replica_on_dead_node_is_replaced_immediately() {
    let mut fixture = Fixture::new(&[Alive, Alive, Dead, Alive]);
    assert_eq!(fixture.plan(&request(1, &[1, 2, 3])), Ok(()));
    let job = fixture.copy(1);
    assert_eq!((job.target, job.urgent), (NodeId(4), false));
    assert!([NodeId(1), NodeId(2)].contains(&job.source));
    assert_eq!(
        fixture.job(1).id(),
        301,
        "ids start after those of earlier leaders"
    );
    assert_eq!(
        fixture.plan(&request(1, &[1, 2, 3])),
        Err(RepairWait::Running)
    );
}

#[test]
fn replica_on_suspect_node_is_replaced_only_if_one_is_left() {
    let mut fixture = Fixture::new(&[Alive, Alive, Suspect, Suspect, Alive]);
    assert_eq!(
        fixture.plan(&request(1, &[1, 2, 3])),
        Err(RepairWait::Satisfied)
    );
    assert_eq!(fixture.plan(&request(2, &[1, 3, 4])), Ok(()));
    assert!(
        fixture
            .copies()
            .all(|job| job.urgent && job.source == NodeId(1))
    );
    assert_eq!(
        fixture.plan(&request(3, &[3, 4])),
        Err(RepairWait::NoSource)
    );
}

#[test]
fn replicas_on_draining_nodes_are_sources_but_do_not_count() {
    let mut fixture = Fixture::new(&[Draining, Alive, Alive, Alive, Maintenance]);
    assert_eq!(
        fixture.plan(&request(1, &[1, 2, 3])),
        Ok(()),
        "one of the three replicas is on a draining node"
    );
    let job = fixture.copy(1);
    assert_eq!((job.target, job.urgent), (NodeId(4), false));
    assert_eq!(
        fixture.plan(&request(2, &[1, 2, 3, 4])),
        Err(RepairWait::Satisfied)
    );
    assert_eq!(fixture.plan(&request(3, &[1])), Ok(()));
    let last = fixture.copy(3);
    assert_eq!(
        (last.source, last.urgent),
        (NodeId(1), true),
        "the draining node has the only readable replica"
    );
    assert_eq!(
        fixture.plan(&request(4, &[2, 3, 5])),
        Err(RepairWait::Satisfied),
        "maintenance alone does not reduce redundancy"
    );
    // The draining node becomes unresponsive; its replicas still do not count.
    fixture.nodes[0].state = Suspect;
    assert_eq!(fixture.plan(&request(5, &[1, 2, 3])), Ok(()));
}

#[test]
fn replica_on_node_in_maintenance_is_replaced_only_if_one_is_left() {
    // A node in maintenance stays suspect instead of becoming dead.
    let mut fixture = Fixture::new(&[Suspect, Alive, Alive, Dead, Alive]);
    assert_eq!(
        fixture.plan(&request(1, &[1, 2, 3])),
        Err(RepairWait::Satisfied)
    );
    assert_eq!(fixture.plan(&request(2, &[1, 2, 4])), Ok(()));
    assert!(fixture.copy(2).urgent, "only one replica is readable");
}

#[test]
fn new_chunk_has_grace_period_while_its_nodes_are_healthy() {
    let mut fixture = Fixture::new(&[Alive, Alive, Suspect, Dead, Draining, Alive]);
    let new = |n, replicas| StoredChunk {
        is_new: true,
        ..request(n, replicas)
    };
    assert_eq!(fixture.plan(&new(1, &[1, 2])), Err(RepairWait::Grace));
    assert_eq!(fixture.plan(&request(1, &[1, 2])), Ok(()));
    assert_eq!(fixture.plan(&new(3, &[1, 3])), Ok(()));
    assert_eq!(fixture.plan(&new(4, &[1, 4])), Ok(()));
    assert_eq!(fixture.plan(&new(5, &[1, 5])), Ok(()));
}

#[test]
fn node_that_is_deleting_a_replica_is_not_its_target() {
    let mut fixture = Fixture::new(&[Alive; 5]);
    let trim = TrimSpec {
        victim: NodeId(4),
        further_victims: Replicas::new(),
        verifiers: [NodeId(1)].as_slice().into(),
        required: 1,
    };
    let now = fixture.now;
    fixture.table.insert(chunk(1), JobSpec::Trim(trim), now);
    fixture
        .table
        .record_verified(NodeId(1), chunk(1), now, |_, _| true);
    fixture.pending_deletes = vec![(NodeId(3), chunk(1)), (NodeId(5), chunk(1))];
    let stored = request(1, &[1, 2]);
    assert_eq!(fixture.plan(&stored), Err(RepairWait::Backoff));
    assert!(!fixture.plan_move(&stored, 3) && !fixture.plan_move(&stored, 4));
    fixture.table.clear_backoffs(&[]);
    assert_eq!(fixture.plan(&stored), Err(RepairWait::Backoff));

    fixture.pending_deletes.pop();
    assert!(
        !fixture.plan_move(&request(1, &[1, 2, 4]), 5),
        "the victim is still recorded"
    );
    assert_eq!(fixture.plan(&stored), Ok(()));
    assert_eq!(fixture.copy(1).target, NodeId(5));
    fixture.finish(1, JobOutcome::Cancelled);
    fixture.table.end_deletions(NodeId(4), &[chunk(1)]);
    assert!(fixture.plan_move(&stored, 4));
}

#[test]
fn source_and_target_queues_are_bounded() {
    let mut fixture = Fixture::new(&[Alive, Alive, Dead, Alive]);
    for n in 0..8 {
        assert_eq!(fixture.plan(&request(n, &[1, 2, 3])), Ok(()));
    }
    assert_eq!(
        fixture.table.loads().sending(NodeId(1)).bytes,
        fixture.table.loads().sending(NodeId(2)).bytes,
        "jobs are spread over both sources"
    );
    assert_eq!(fixture.plan(&request(9, &[1, 2, 3])), Err(RepairWait::Busy));
    fixture.nodes[3].capacity_bytes = 0;
    (0..8).for_each(|n| fixture.succeed(n));
    assert_eq!(
        fixture.plan(&request(9, &[1, 2, 3])),
        Err(RepairWait::NoTarget),
        "the only other node is full"
    );
    assert_eq!(
        (fixture.repairing().len(), fixture.table.loads().sources()),
        (0, 0)
    );
}

/// Takes nodes in the format of [`classes::tests::nodes`]. The chunks belong on `ssd`.
fn fixture_with_classes(text: &str) -> Fixture {
    let described = classes::tests::nodes(text);
    let mut fixture = Fixture::new(&vec![Alive; described.len()]);
    for (node, description) in fixture.nodes.iter_mut().zip(described) {
        node.class = description.class;
        node.host = description.host;
    }
    fixture.class = Some(StorageClass::SSD);
    fixture
}

#[test]
fn repair_leaves_the_class_only_if_it_has_no_room_on_another_host() {
    let mut fixture = fixture_with_classes("ssd:a ssd:b ssd:c ssd:d hdd:e ssd:a");
    fixture.nodes[2].state = Dead;
    fixture.nodes[3].used_bytes = fixture.nodes[3].capacity_bytes / 2;
    assert_eq!(fixture.plan(&request(1, &[1, 2, 3])), Ok(()));
    assert_eq!(fixture.copy(1).target, NodeId(4), "although it is fuller");
    fixture.nodes[3].used_bytes = fixture.nodes[3].capacity_bytes;
    assert_eq!(fixture.plan(&request(2, &[1, 2, 3])), Ok(()));
    assert_eq!(fixture.copy(2).target, NodeId(5));
}

#[test]
fn only_the_last_replica_is_copied_to_its_own_host() {
    let mut fixture = fixture_with_classes("ssd:a ssd:b ssd:c hdd:a hdd:b hdd:c");
    let stored = request(1, &[1, 2, 3]);
    for index in [2, 5] {
        fixture.nodes[index].state = Dead;
    }
    assert_eq!(fixture.plan(&stored), Err(RepairWait::NoTarget));
    for index in [1, 4] {
        fixture.nodes[index].state = Dead;
    }
    assert_eq!(fixture.plan(&stored), Ok(()));
    let job = fixture.copy(1);
    assert_eq!((job.target, job.urgent), (NodeId(4), true));
}

#[test]
fn host_takes_a_replica_in_place_of_one_that_is_leaving() {
    let mut fixture = fixture_with_classes("ssd:a ssd:b ssd:c hdd:a hdd:b hdd:c");
    fixture.nodes[2].state = Draining;
    fixture.nodes[2].draining = true;
    assert_eq!(fixture.plan(&request(1, &[1, 2, 3])), Ok(()));
    assert_eq!(fixture.copy(1).target, NodeId(6));

    // Two hosts are left for good, so the third replica must share one.
    fixture.nodes[5].state = NodeState::Decommissioned;
    assert_eq!(fixture.plan(&request(2, &[1, 2, 3])), Ok(()));
}

#[test]
fn member_shares_a_host_rather_than_crowd_a_rack() {
    // A stripe of 4+2 is on the nodes 1 to 5. Node 6 shares a host with node 5, and node 7 is
    // emptier.
    let mut fixture = fixture_with_classes("ssd:a ssd:b ssd:c ssd:d ssd:e ssd:e ssd:f");
    for (node, rack) in fixture
        .nodes
        .iter_mut()
        .zip(["a", "a", "b", "b", "c", "c", "a"])
    {
        node.rack = rack.into();
    }
    fixture.nodes[5].used_bytes = fixture.nodes[5].capacity_bytes / 2;
    let occupied = [1, 2, 3, 4, 5].map(NodeId);
    let members = occupied.iter().map(|node| Replicas::from([*node]));
    let holders = StripeHolders::new(4, members.chain([Replicas::new()]));
    let member = MemberRequest {
        stripe: Stripe {
            id: StripeId([1; StripeId::LEN]),
            codec: ErasureCodec::Cauchy,
            scheme: ErasureScheme::new(4, 2).expect("valid"),
            members: Vec::new(),
        },
        index: 5,
        live: holders.clone(),
        counted: holders.clone(),
        recorded: holders,
        keeps_replicas: false,
    };
    let lost = RepairRequest {
        member: Some(member),
        ..fixture.describe(&request(1, &[]))
    };
    let target = fixture.with_planner(|planner, rng| planner.find_target(&lost, &occupied, rng));
    assert_eq!(target, Ok(NodeId(6)));
}

/// Two nodes in each of three racks. Node 5 is dead, and each chunk was on it and in both other
/// racks.
fn fixture_with_dead_node_in_third_rack() -> Fixture {
    let mut fixture = Fixture::new(&[Alive, Alive, Alive, Alive, Dead, Alive]);
    for (node, rack) in fixture.nodes.iter_mut().zip(["a", "a", "b", "b", "c", "c"]) {
        node.rack = rack.to_owned();
        node.host = format!("h{}", node.id);
    }
    fixture
}

/// Chunk `n`, which lost its replica in the third rack. Even and odd chunks are on different nodes.
fn lost(n: u8) -> StoredChunk {
    request(
        n,
        if n.is_multiple_of(2) {
            &[1, 3, 5]
        } else {
            &[2, 4, 5]
        },
    )
}

#[test]
fn repairs_wait_for_busy_node_in_unused_rack() {
    let mut fixture = fixture_with_dead_node_in_third_rack();
    // A target's queue holds at most eight large chunks.
    (0..8).for_each(|n| assert_eq!(fixture.plan(&lost(n)), Ok(())));
    // The target keeps completing jobs, so the other chunks keep waiting for it.
    for n in 8..10 {
        fixture.advance(8);
        assert_eq!(fixture.plan(&lost(n)), Err(RepairWait::Busy));
        fixture.succeed(n - 8);
        assert_eq!(fixture.plan(&lost(n)), Ok(()));
    }
    assert!(
        fixture.copies().all(|job| job.target == NodeId(6)),
        "no other target is used"
    );
}

#[test]
fn repairs_stop_waiting_for_stalled_target() {
    let mut fixture = fixture_with_dead_node_in_third_rack();
    (0..8).for_each(|n| assert_eq!(fixture.plan(&lost(n)), Ok(())));
    fixture.advance(9);
    assert_eq!(fixture.plan(&lost(8)), Err(RepairWait::Busy));
    fixture.advance(1);
    assert_eq!(fixture.plan(&lost(8)), Ok(()));
    assert_ne!(fixture.copy(8).target, NodeId(6));
}

#[test]
fn repairs_do_not_wait_for_target_with_fragmented_space() {
    let mut fixture = fixture_with_dead_node_in_third_rack();
    let target = |fixture: &mut Fixture, n| {
        assert_eq!(fixture.plan(&lost(n)), Ok(()));
        fixture.copy(n).target
    };
    assert_eq!(target(&mut fixture, 0), NodeId(6));
    fixture.fail(0, ErrorCode::NoSpace);
    assert_ne!(
        target(&mut fixture, 0),
        NodeId(6),
        "the chunk does not wait for the backoff to expire"
    );
    assert_eq!(
        target(&mut fixture, 1),
        NodeId(6),
        "one chunk at a time is still tried on that target"
    );
    assert_ne!(
        target(&mut fixture, 2),
        NodeId(6),
        "further chunks use other targets"
    );
}

#[test]
fn old_failure_does_not_prevent_waiting_for_target() {
    let mut fixture = fixture_with_dead_node_in_third_rack();
    assert_eq!(fixture.plan(&lost(0)), Ok(()));
    fixture.fail(0, ErrorCode::Unavailable);
    fixture.advance(120);
    (1..9).for_each(|n| assert_eq!(fixture.plan(&lost(n)), Ok(())));
    assert_eq!(fixture.plan(&lost(9)), Err(RepairWait::Busy));
    assert!(
        fixture.copies().all(|job| job.target == NodeId(6)),
        "no other target is used"
    );
}

#[test]
fn long_repair_stops_waiting_for_best_rack() {
    let mut fixture = fixture_with_dead_node_in_third_rack();
    (0..8).for_each(|n| assert_eq!(fixture.plan(&lost(n)), Ok(())));
    for n in 8..207 {
        fixture.advance(3);
        fixture.succeed(n - 8);
        assert_eq!(fixture.plan(&lost(n)), Ok(()));
    }
    assert_eq!(fixture.plan(&lost(250)), Err(RepairWait::Busy));
    fixture.advance(3);
    assert_eq!(fixture.plan(&lost(250)), Ok(()));
    assert_ne!(fixture.copy(250).target, NodeId(6));
}

#[test]
fn best_rack_is_tried_twice_or_once_if_urgent() {
    let mut fixture = fixture_with_dead_node_in_third_rack();
    fixture.nodes[2].capacity_bytes = 0;
    fixture.nodes[3].capacity_bytes = 0;
    let fail = |fixture: &mut Fixture, request: &StoredChunk| {
        assert_eq!(fixture.plan(request), Ok(()));
        let n = request.chunk.0[0];
        let job = fixture.copy(n);
        fixture.fail(n, ErrorCode::Unavailable);
        job.target
    };
    let normal = request(1, &[1, 3, 5]);
    let urgent = request(2, &[1, 5]);
    assert_eq!(
        [fail(&mut fixture, &normal), fail(&mut fixture, &urgent)],
        [NodeId(6); 2]
    );
    assert_eq!(fixture.plan(&normal), Err(RepairWait::Backoff));
    assert_eq!(
        fail(&mut fixture, &urgent),
        NodeId(2),
        "an urgent chunk accepts a shared rack instead of waiting"
    );
    fixture.advance(5);
    assert_eq!(
        [fail(&mut fixture, &normal), fail(&mut fixture, &normal)],
        [NodeId(6), NodeId(2)]
    );
}

#[test]
fn urgent_jobs_bypass_throttle_and_queue() {
    let mut fixture = Fixture::new(&[Alive, Alive, Dead, Alive, Dead]);
    fixture.limit(RepairLimits {
        bytes_per_s: 1000,
        ..RepairLimits::default()
    });
    assert_eq!(
        fixture.plan(&request(1, &[1, 2, 3])),
        Err(RepairWait::Throttled)
    );
    for n in 10..14 {
        assert_eq!(fixture.plan(&request(n, &[1, 3, 5])), Ok(()));
    }
    assert!(fixture.copies().all(|job| job.urgent));
    assert_eq!(
        fixture.plan(&request(14, &[1, 3, 5])),
        Err(RepairWait::Busy),
        "the urgent queue is bounded too"
    );
    fixture.limit(RepairLimits::default());
    assert_eq!(
        fixture.plan(&request(1, &[1, 2, 3])),
        Ok(()),
        "urgent jobs do not use the normal queue"
    );
    // The job is still queued when the chunk loses another replica.
    assert_eq!(fixture.plan(&request(2, &[1, 2, 3])), Ok(()));
    fixture.nodes[1].state = Dead;
    assert_eq!(
        fixture.plan(&request(2, &[1, 2, 3])),
        Err(RepairWait::Running)
    );
    assert!(fixture.copy(2).urgent);
    let order: Vec<bool> = fixture
        .issue(NodeId(1))
        .iter()
        .map(|job| job.spec().is_urgent())
        .collect();
    assert!(order.is_sorted_by(|a, b| a >= b) && order[0], "{order:?}");
}

#[test]
fn escalated_job_is_issued_again() {
    let mut fixture = Fixture::new(&[Alive, Alive, Dead, Alive]);
    assert_eq!(fixture.plan(&request(1, &[1, 2, 3])), Ok(()));
    let source = fixture.copy(1).source;
    let id = fixture.issue(source)[0].id();
    let other = if source == NodeId(1) { 1 } else { 0 };
    fixture.nodes[other].state = Dead;
    assert_eq!(
        fixture.plan(&request(1, &[1, 2, 3])),
        Err(RepairWait::Running)
    );
    let again = fixture.issue(source);
    assert_eq!(
        again
            .iter()
            .map(|job| (job.id(), job.spec().is_urgent()))
            .collect::<Vec<_>>(),
        [(id, true)]
    );
    assert_eq!(
        fixture.plan(&request(1, &[1, 2, 3])),
        Err(RepairWait::Running)
    );
    assert!(fixture.issue(source).is_empty(), "once");
    fixture.succeed(1);
    assert_eq!(
        (fixture.repairing().len(), fixture.table.loads().sources()),
        (0, 0)
    );
}

#[test]
fn limits_apply_from_next_round() {
    let mut fixture = Fixture::new(&[Alive, Alive, Dead, Alive]);
    assert_eq!(fixture.table.streams_per_source(0), 4);
    assert_eq!(fixture.table.streams_per_source(12), 48);
    fixture.limit(RepairLimits {
        streams_per_node: 6,
        streams_total: 1,
        bytes_per_s: u64::from(LENGTH),
    });
    assert_eq!(
        fixture.plan(&request(1, &[1, 2, 3])),
        Err(RepairWait::Throttled),
        "the bucket starts empty"
    );
    fixture.advance(1);
    fixture.limit(RepairLimits {
        streams_per_node: 6,
        streams_total: 1,
        bytes_per_s: u64::from(LENGTH),
    });
    assert_eq!(fixture.plan(&request(1, &[1, 2, 3])), Ok(()));
    assert_eq!(
        fixture.plan(&request(2, &[1, 2, 3])),
        Err(RepairWait::Throttled)
    );
    fixture.limit(RepairLimits {
        streams_per_node: 6,
        streams_total: 1,
        bytes_per_s: 0,
    });
    for n in 2..5 {
        assert_eq!(fixture.plan(&request(n, &[1, 2, 3])), Ok(()));
    }
    assert_eq!(
        fixture.table.loads().sources(),
        1,
        "a limit of one stream allows one source"
    );
    assert_eq!(fixture.table.streams_per_source(12), 1);
    fixture.limit(RepairLimits {
        streams_per_node: 6,
        streams_total: 12,
        bytes_per_s: 0,
    });
    assert_eq!(fixture.plan(&request(6, &[1, 2, 3])), Ok(()));
    assert_eq!(fixture.table.streams_per_source(1), 6);
}

#[test]
fn moves_get_quarter_of_rate_with_one_second_burst() {
    for (bytes_per_s, share) in [(40 << 20, 10 << 20), (1 << 20, 256 << 10), (1, 1)] {
        let mut fixture = Fixture::new(&[Alive; 4]);
        let limits = RepairLimits {
            bytes_per_s,
            ..RepairLimits::default()
        };
        fixture.limit(limits);
        fixture.advance(3600);
        let request = request(1, &[1, 2, 3]);
        let mut planned = 0;
        for ms in (0..=120_000u64).step_by(500) {
            fixture.limit(limits);
            // The last move may take more than what is left.
            let bytes_min = share * ms / 1000;
            let bytes_max = share * (ms + 1000) / 1000 + u64::from(LENGTH);
            // Each move completes immediately, so that only the rate limits the next.
            while fixture.table.can_move() {
                assert!(fixture.plan_move(&request, 4));
                fixture.succeed(1);
                planned += u64::from(LENGTH);
                assert!(
                    planned <= bytes_max,
                    "{planned} bytes in {ms} ms with a limit of {bytes_per_s}"
                );
            }
            assert!(
                planned >= bytes_min,
                "only {planned} bytes in {ms} ms with a limit of {bytes_per_s}"
            );
            fixture.now += Duration::from_millis(500);
        }
    }
}

#[test]
fn source_byte_limit_shrinks_on_timeout_and_grows_on_success() {
    let mut fixture = Fixture::new(&[Alive, Dead, Alive]);
    let plan = |fixture: &mut Fixture| {
        (0..9)
            .filter(|n| fixture.plan(&request(*n, &[1, 2])) == Ok(()))
            .count()
    };
    assert_eq!(plan(&mut fixture), 4);
    fixture.issue(NodeId(1));
    assert_eq!(fixture.advance(31), 4);
    fixture.advance(400);
    assert_eq!(plan(&mut fixture), 1);
    for planned in [2, 3, 4, 4] {
        let chunks = fixture.repairing();
        fixture.succeed(chunks[0]);
        for n in &chunks[1..] {
            fixture.finish(*n, JobOutcome::Cancelled);
        }
        assert_eq!(plan(&mut fixture), planned);
    }
}

#[test]
fn target_limit_shrinks_on_failure_and_grows_on_success() {
    let mut fixture = Fixture::new(&[Alive, Alive, Dead, Alive]);
    let lost = |n| request(n, &[1, 2, 3]);
    assert!((1..=6).all(|n| fixture.plan(&lost(n)) == Ok(())));
    (1..=6).for_each(|n| fixture.fail(n, ErrorCode::TimedOut));
    assert_eq!(fixture.plan(&lost(7)), Ok(()));
    assert_eq!(
        fixture.plan(&lost(8)),
        Err(RepairWait::Busy),
        "the failing target is limited to one job"
    );
    fixture.succeed(7);
    assert!(
        (8..=9).all(|n| fixture.plan(&lost(n)) == Ok(())),
        "the target's limit grows again"
    );
    assert_eq!(fixture.plan(&lost(10)), Err(RepairWait::Busy));
    // A corrupt source replica is not the target's fault.

    (8..=9).for_each(|n| fixture.fail(n, ErrorCode::Corrupt));
    assert!((10..=11).all(|n| fixture.plan(&lost(n)) == Ok(())));
}

#[test]
fn time_left_uses_recent_rate_capped_by_limit() {
    let mut fixture = Fixture::new(&[Alive, Dead, Alive, Alive]);
    let bytes = 10 * u64::from(LENGTH);
    assert_eq!(
        fixture.table.repair_time_left(0, fixture.now),
        Some(Duration::ZERO)
    );
    assert_eq!(fixture.table.repair_time_left(bytes, fixture.now), None);
    for n in 0..4 {
        assert_eq!(fixture.plan(&request(n, &[1, 2, 3])), Ok(()));
        fixture.advance(1);
        fixture.succeed(n);
    }
    assert_eq!(
        fixture.table.repair_time_left(bytes, fixture.now),
        Some(Duration::from_secs(10))
    );

    fixture.limit(RepairLimits {
        bytes_per_s: u64::from(LENGTH) / 2,
        ..RepairLimits::default()
    });
    assert_eq!(
        fixture.table.repair_time_left(bytes, fixture.now),
        Some(Duration::from_secs(20))
    );

    fixture.advance(60);
    assert_eq!(
        fixture.table.repair_time_left(bytes, fixture.now),
        None,
        "repair has stopped"
    );
}

#[test]
fn failures_are_kept_until_backoffs_are_cleared() {
    let mut fixture = Fixture::new(&[Alive, Dead, Alive]);
    let request = request(1, &[1, 2]);
    assert_eq!(fixture.plan(&request), Ok(()));
    fixture.fail(1, ErrorCode::NoSpace);
    assert_eq!(fixture.plan(&request), Err(RepairWait::Backoff));
    let backoffs = fixture.table.backoffs();
    let failure = backoffs.latest_of(chunk(1)).expect("kept");
    assert_eq!(
        (failure.failures, &failure.cause),
        (1, &cause(ErrorCode::NoSpace))
    );
    assert_eq!((failure.node, failure.was_source), (NodeId(3), false));
    let both: Vec<_> = backoffs
        .all_active(fixture.now)
        .iter()
        .map(|f| (f.node, f.was_source))
        .collect();
    assert_eq!(
        both,
        [(NodeId(1), true), (NodeId(3), false)],
        "both the source and the target are in backoff"
    );
    assert_eq!(fixture.table.clear_backoffs(&[chunk(2)]), 0);
    assert_eq!(fixture.table.clear_backoffs(&[chunk(1)]), 2);
    assert_eq!(fixture.plan(&request), Ok(()));
}

#[test]
fn expired_job_is_replanned_after_backoff() {
    let mut fixture = Fixture::new(&[Alive, Dead, Alive]);
    let request = request(1, &[1, 2]);
    assert_eq!(fixture.plan(&request), Ok(()));
    assert_eq!(fixture.issue(NodeId(1)).len(), 1);
    assert!(fixture.issue(NodeId(1)).is_empty(), "issued once");
    assert_eq!(fixture.advance(30), 0);
    assert_eq!(fixture.advance(1), 1, "the job has timed out");
    assert_eq!(
        fixture.plan(&request),
        Err(RepairWait::Backoff),
        "the only target is in backoff"
    );
    fixture.advance(5);
    assert_eq!(fixture.plan(&request), Ok(()));
    fixture.fail(1, ErrorCode::NoSpace);
    fixture.advance(6);
    assert_eq!(
        fixture.plan(&request),
        Err(RepairWait::Backoff),
        "the second backoff is longer"
    );
    fixture.advance(5);
    assert_eq!(fixture.plan(&request), Ok(()));
}

/// The only possible target can be reached from one of the two sources.
#[test]
fn failed_source_is_not_chosen_again() {
    let mut fixture = Fixture::new(&[Alive, Alive, Dead, Alive]);
    // Several chunks, because a choice at random would be right for one in two.
    for n in 0..16 {
        let mut attempt = |outcome| {
            assert_eq!(fixture.plan(&request(n, &[1, 2, 3])), Ok(()));
            let job = fixture.copy(n);
            fixture.finish(n, outcome);
            // Both backoffs expire.
            fixture.advance(20);
            job.source
        };
        let failed = attempt(JobOutcome::Failed(cause(ErrorCode::Indeterminate)));
        assert_ne!(
            attempt(JobOutcome::Succeeded),
            failed,
            "the retry uses the source that has not failed"
        );
    }
}

#[test]
fn job_timeout_doubles_after_each_expiry() {
    let mut fixture = Fixture::new(&[Alive, Dead, Dead, Alive]);
    let job_timeout = settings().job_timeout;
    for factor in [1, 2, 4, 4] {
        assert_eq!(fixture.plan(&request(1, &[1, 2, 3])), Ok(()));
        fixture.issue(NodeId(1));
        assert_eq!(fixture.job(1).timeout(), job_timeout * factor);
        assert_eq!(fixture.advance((job_timeout * factor).as_secs()), 0);
        assert_eq!(fixture.advance(1), 1, "the job has timed out");
        fixture.advance(60);
    }
}

#[test]
fn jobs_of_failed_node_are_replanned_immediately() {
    let mut fixture = Fixture::new(&[Alive, Alive, Dead, Alive, Alive]);
    let request = request(1, &[1, 2, 3]);
    assert_eq!(fixture.plan(&request), Ok(()));
    let target = fixture.copy(1).target;
    fixture.nodes[target.0 as usize - 1].state = Suspect;
    assert_eq!(fixture.advance(0), 0, "nothing timed out");
    assert_eq!(fixture.plan(&request), Ok(()));
    assert_ne!(fixture.copy(1).target, target);
}

#[test]
fn late_replica_report_cancels_queued_job() {
    let mut fixture = Fixture::new(&[Alive, Dead, Alive]);
    assert_eq!(fixture.plan(&request(1, &[1, 2])), Ok(()));
    assert!(
        fixture
            .table
            .issue(NodeId(1), fixture.now, |_, _| false)
            .is_empty()
    );
    assert_eq!(fixture.repairing().len(), 0);
}

/// A cluster in which nodes die, results are lost and jobs fail while faults are enabled.
struct Simulation {
    fixture: Fixture,
    chunks: BTreeMap<ChunkId, BTreeSet<NodeId>>,
}

impl Simulation {
    fn new(nodes: u32, chunks: u8, rng: &mut StdRng) -> Self {
        let mut fixture = Fixture::new(&vec![Alive; nodes as usize]);
        fixture.rng = StdRng::seed_from_u64(rng.random());
        fixture
            .nodes
            .iter_mut()
            .for_each(|node| node.rack = rng.random_range(0..4).to_string());
        let chunks = (0..chunks)
            .map(|n| {
                let rules = PlacementRules {
                    replication: 3,
                    write_quorum: 2,
                    chunk_bytes: u64::from(LENGTH),
                    reserve_bytes: 0,
                    class: None,
                    avoid: &[],
                    local_host: "",
                };
                let placed = placement::place(&mut fixture.nodes, rules, 1, rng).expect("room");
                (chunk(n), placed[0].iter().copied().collect())
            })
            .collect();
        Self { fixture, chunks }
    }

    fn tick(&mut self, faults: bool, rng: &mut StdRng) {
        self.fixture.advance(1);
        let mut requests: Vec<StoredChunk> = self
            .chunks
            .iter()
            .map(|(id, replicas)| StoredChunk {
                chunk: *id,
                is_new: false,
                replicas: replicas.iter().copied().collect(),
            })
            .collect();
        requests.sort_by_key(|request| request.replicas.len());
        for request in &requests {
            let _ = self.fixture.plan(request);
        }
        let bytes_max = settings().queue_bytes;
        for node in &self.fixture.nodes {
            let bytes = |which: &dyn Fn(&CopySpec) -> bool| {
                self.fixture
                    .copies()
                    .filter(which)
                    .map(|job| u64::from(job.length))
                    .sum::<u64>()
            };
            assert!(bytes(&|j| j.source == node.id && !j.urgent) <= bytes_max);
            assert!(bytes(&|j| j.source == node.id) <= bytes_max * 2);
            assert!(bytes(&|j| j.target == node.id) <= bytes_max * 4);
            assert_eq!(
                bytes(&|j| j.source == node.id),
                self.fixture.table.loads().sending(node.id).bytes
            );
        }
        let alive: Vec<NodeId> = self
            .fixture
            .nodes
            .iter()
            .filter(|n| n.state == Alive)
            .map(|n| n.id)
            .collect();
        for source in alive {
            for job in self.fixture.issue(source) {
                assert!(
                    self.chunks[&job.chunk()].contains(&source)
                        && !self.chunks[&job.chunk()].contains(&copy_of(&job).target)
                );
                self.run(&job, faults, rng);
            }
        }
    }

    fn run(&mut self, job: &Job, faults: bool, rng: &mut StdRng) {
        let n = job.chunk().0[0];
        let replicas = self.chunks.get_mut(&job.chunk()).expect("known");
        match if faults { rng.random_range(0..4) } else { 0 } {
            0 => {
                replicas.insert(copy_of(job).target);
                self.fixture.succeed(n);
            }
            1 => self.fixture.fail(n, ErrorCode::Unavailable),
            2 => {
                // Copied, but the result is lost.
                replicas.insert(copy_of(job).target);
            }
            _ => {}
        }
    }

    fn live_replicas(&self, replicas: &BTreeSet<NodeId>) -> usize {
        self.fixture
            .nodes
            .iter()
            .filter(|n| n.state == Alive && replicas.contains(&n.id))
            .count()
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]
    #[test]
    #[ignore = "slow"]
    fn every_chunk_with_live_replica_is_eventually_repaired(seed in any::<u64>(), chunks in 1..60u8) {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut simulation = Simulation::new(6, chunks, &mut rng);
        let victim = rng.random_range(0..6usize);
        simulation.fixture.nodes[victim].state = Dead;
        for _ in 0..120 {
            simulation.tick(true, &mut rng);
        }
        simulation.fixture.nodes[(victim + 1) % 6].state = Dead;
        for _ in 0..1200 {
            simulation.tick(false, &mut rng);
        }
        for (id, replicas) in &simulation.chunks {
            prop_assert!(simulation.live_replicas(replicas) >= 3, "{id}: {replicas:?}");
        }
        prop_assert_eq!(simulation.fixture.repairing().len(), 0, "no jobs remain");
    }
}
