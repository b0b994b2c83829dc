//! Tests of the repair planner with a simulated clock and cluster.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::{ProptestConfig, any, prop_assert, prop_assert_eq, proptest};
use rand::{Rng as _, SeedableRng, rngs::StdRng};

use super::*;

const LENGTH: u32 = 4 << 20;

fn node(id: u32, state: NodeState) -> Candidate {
    Candidate {
        id: NodeId(id),
        state,
        draining: state == NodeState::Draining,
        rack: String::new(),
        host: String::new(),
        capacity_bytes: 1 << 40,
        used_bytes: 0,
        outstanding_bytes: 0,
        active_streams: 0,
        recently_failed: false,
    }
}

fn chunk(n: u8) -> ChunkId {
    ChunkId([n; ChunkId::LEN])
}

fn request(n: u8, replicas: &[u32]) -> RepairRequest {
    RepairRequest {
        chunk: chunk(n),
        length: LENGTH,
        sha256: [0; 32],
        replicas: replicas.iter().copied().map(NodeId).collect(),
    }
}

const POLICY: ReplicationPolicy = ReplicationPolicy {
    replication: 3,
    reserve_bytes: 0,
};

fn cause(code: ErrorCode) -> FailureCause {
    FailureCause {
        code,
        message: format!("because of {code}"),
    }
}

/// Limits a source's queue to four large chunks.
fn settings() -> RepairSettings {
    RepairSettings {
        queue_bytes: 4 * u64::from(LENGTH),
        ..RepairSettings::default()
    }
}

struct Fixture {
    planner: RepairPlanner,
    nodes: Vec<Candidate>,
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
        let planner = RepairPlanner::new(settings(), 300, now);
        Self {
            planner,
            nodes,
            now,
            rng: StdRng::seed_from_u64(5),
        }
    }

    fn plan(&mut self, request: &RepairRequest) -> PlanOutcome {
        self.planner
            .plan(request, &mut self.nodes, POLICY, self.now, &mut self.rng)
    }

    fn limit(&mut self, limits: RepairLimits) {
        self.planner.begin_round(limits, self.now);
    }

    fn advance(&mut self, seconds: u64) -> Vec<RepairJob> {
        self.now += Duration::from_secs(seconds);
        self.planner.expire(self.now, &self.nodes)
    }
}

use NodeState::{Alive, Dead, Draining, Maintenance, Suspect};

#[test]
fn replica_on_dead_node_is_replaced_immediately() {
    let mut fixture = Fixture::new(&[Alive, Alive, Dead, Alive]);
    assert_eq!(fixture.plan(&request(1, &[1, 2, 3])), PlanOutcome::Planned);
    let job = fixture.planner.jobs().next().expect("planned").clone();
    assert_eq!((job.target, job.urgent), (NodeId(4), false));
    assert!([NodeId(1), NodeId(2)].contains(&job.source));
    assert_eq!(job.id, 301, "ids start after those of earlier leaders");
    assert_eq!(fixture.plan(&request(1, &[1, 2, 3])), PlanOutcome::Running);
}

#[test]
fn replica_on_suspect_node_is_replaced_only_if_one_is_left() {
    let mut fixture = Fixture::new(&[Alive, Alive, Suspect, Suspect, Alive]);
    assert_eq!(
        fixture.plan(&request(1, &[1, 2, 3])),
        PlanOutcome::Satisfied
    );
    assert_eq!(fixture.plan(&request(2, &[1, 3, 4])), PlanOutcome::Planned);
    assert!(
        fixture
            .planner
            .jobs()
            .all(|job| job.urgent && job.source == NodeId(1))
    );
    assert_eq!(fixture.plan(&request(3, &[3, 4])), PlanOutcome::NoSource);
}

#[test]
fn replicas_on_draining_nodes_are_sources_but_do_not_count() {
    let mut fixture = Fixture::new(&[Draining, Alive, Alive, Alive, Maintenance]);
    assert_eq!(
        fixture.plan(&request(1, &[1, 2, 3])),
        PlanOutcome::Planned,
        "one of the three replicas is on a draining node"
    );
    let job = fixture.planner.jobs().next().expect("planned").clone();
    assert_eq!(
        (job.target, job.replicas, job.urgent),
        (NodeId(4), 2, false)
    );
    assert_eq!(
        fixture.plan(&request(2, &[1, 2, 3, 4])),
        PlanOutcome::Satisfied
    );
    assert_eq!(fixture.plan(&request(3, &[1])), PlanOutcome::Planned);
    let last = fixture.planner.job_of(chunk(3)).expect("planned").clone();
    assert_eq!(
        (last.source, last.urgent),
        (NodeId(1), true),
        "the draining node has the only readable replica"
    );
    assert_eq!(
        fixture.plan(&request(4, &[2, 3, 5])),
        PlanOutcome::Satisfied,
        "maintenance alone does not reduce redundancy"
    );
    // The draining node becomes unresponsive; its replicas still do not count.
    fixture.nodes[0].state = Suspect;
    assert_eq!(fixture.plan(&request(5, &[1, 2, 3])), PlanOutcome::Planned);
}

#[test]
fn replica_on_node_in_maintenance_is_replaced_only_if_one_is_left() {
    // A node in maintenance stays suspect instead of becoming dead.
    let mut fixture = Fixture::new(&[Suspect, Alive, Alive, Dead, Alive]);
    assert_eq!(
        fixture.plan(&request(1, &[1, 2, 3])),
        PlanOutcome::Satisfied
    );
    assert_eq!(fixture.plan(&request(2, &[1, 2, 4])), PlanOutcome::Planned);
    assert!(
        fixture
            .planner
            .job_of(chunk(2))
            .is_some_and(|job| job.urgent),
        "only one replica is readable"
    );
}

#[test]
fn new_chunk_has_grace_period() {
    let mut fixture = Fixture::new(&[Alive; 4]);
    assert_eq!(fixture.plan(&request(1, &[1, 2])), PlanOutcome::Grace);
    fixture.advance(4);
    assert_eq!(fixture.plan(&request(1, &[1, 2])), PlanOutcome::Grace);
    fixture.advance(1);
    assert_eq!(fixture.plan(&request(1, &[1, 2])), PlanOutcome::Planned);
}

#[test]
fn source_and_target_queues_are_bounded() {
    let mut fixture = Fixture::new(&[Alive, Alive, Dead, Alive]);
    for n in 0..8 {
        assert_eq!(fixture.plan(&request(n, &[1, 2, 3])), PlanOutcome::Planned);
    }
    assert_eq!(
        fixture.planner.loads.queued_bytes(NodeId(1)),
        fixture.planner.loads.queued_bytes(NodeId(2)),
        "jobs are spread over both sources"
    );
    assert_eq!(fixture.plan(&request(9, &[1, 2, 3])), PlanOutcome::Busy);
    fixture.nodes[3].capacity_bytes = 0;
    fixture
        .planner
        .jobs()
        .map(|job| job.id)
        .collect::<Vec<_>>()
        .into_iter()
        .for_each(|id| {
            fixture.planner.finish(id, None, fixture.now);
        });
    assert_eq!(
        fixture.plan(&request(9, &[1, 2, 3])),
        PlanOutcome::NoTarget,
        "the only other node is full"
    );
    assert_eq!(
        (fixture.planner.active(), fixture.planner.loads.sources()),
        (0, 0)
    );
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
fn lost(n: u8) -> RepairRequest {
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
    (0..8).for_each(|n| assert_eq!(fixture.plan(&lost(n)), PlanOutcome::Planned));
    // The target keeps completing jobs, so the other chunks keep waiting for it.
    for n in 8..10 {
        fixture.advance(8);
        assert_eq!(fixture.plan(&lost(n)), PlanOutcome::Busy);
        let first = fixture
            .planner
            .jobs()
            .next()
            .expect("eight jobs are queued")
            .id;
        fixture.planner.finish(first, None, fixture.now);
        assert_eq!(fixture.plan(&lost(n)), PlanOutcome::Planned);
    }
    assert!(
        fixture.planner.jobs().all(|job| job.target == NodeId(6)),
        "no other target is used"
    );
}

#[test]
fn repairs_stop_waiting_for_stalled_target() {
    let mut fixture = fixture_with_dead_node_in_third_rack();
    (0..8).for_each(|n| assert_eq!(fixture.plan(&lost(n)), PlanOutcome::Planned));
    fixture.advance(9);
    assert_eq!(fixture.plan(&lost(8)), PlanOutcome::Busy);
    fixture.advance(1);
    assert_eq!(fixture.plan(&lost(8)), PlanOutcome::Planned);
    assert_ne!(
        fixture.planner.job_of(chunk(8)).expect("planned").target,
        NodeId(6)
    );
}

#[test]
fn repairs_do_not_wait_for_target_with_fragmented_space() {
    let mut fixture = fixture_with_dead_node_in_third_rack();
    let target = |fixture: &mut Fixture, n| {
        assert_eq!(fixture.plan(&lost(n)), PlanOutcome::Planned);
        fixture.planner.job_of(chunk(n)).expect("planned").target
    };
    assert_eq!(target(&mut fixture, 0), NodeId(6));
    let job = fixture.planner.job_of(chunk(0)).expect("planned").id;
    fixture
        .planner
        .finish(job, Some(&cause(ErrorCode::NoSpace)), fixture.now);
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
    assert_eq!(fixture.plan(&lost(0)), PlanOutcome::Planned);
    let job = fixture.planner.jobs().next().expect("planned").id;
    fixture
        .planner
        .finish(job, Some(&cause(ErrorCode::Unavailable)), fixture.now);
    fixture.advance(120);
    (1..9).for_each(|n| assert_eq!(fixture.plan(&lost(n)), PlanOutcome::Planned));
    assert_eq!(fixture.plan(&lost(9)), PlanOutcome::Busy);
    assert!(
        fixture.planner.jobs().all(|job| job.target == NodeId(6)),
        "no other target is used"
    );
}

#[test]
fn long_repair_stops_waiting_for_best_rack() {
    let mut fixture = fixture_with_dead_node_in_third_rack();
    (0..8).for_each(|n| assert_eq!(fixture.plan(&lost(n)), PlanOutcome::Planned));
    for n in 8..207 {
        fixture.advance(3);
        let first = fixture
            .planner
            .jobs()
            .next()
            .expect("eight jobs are queued")
            .id;
        fixture.planner.finish(first, None, fixture.now);
        assert_eq!(fixture.plan(&lost(n)), PlanOutcome::Planned);
    }
    assert_eq!(fixture.plan(&lost(250)), PlanOutcome::Busy);
    fixture.advance(3);
    assert_eq!(fixture.plan(&lost(250)), PlanOutcome::Planned);
    assert_ne!(
        fixture.planner.job_of(chunk(250)).expect("planned").target,
        NodeId(6)
    );
}

#[test]
fn best_rack_is_tried_twice_or_once_if_urgent() {
    let mut fixture = fixture_with_dead_node_in_third_rack();
    fixture.nodes[2].capacity_bytes = 0;
    fixture.nodes[3].capacity_bytes = 0;
    let fail = |fixture: &mut Fixture, request: &RepairRequest| {
        assert_eq!(fixture.plan(request), PlanOutcome::Planned);
        let job = fixture
            .planner
            .job_of(request.chunk)
            .expect("planned")
            .clone();
        fixture
            .planner
            .finish(job.id, Some(&cause(ErrorCode::Unavailable)), fixture.now);
        job.target
    };
    let normal = request(1, &[1, 3, 5]);
    let urgent = request(2, &[1, 5]);
    assert_eq!(
        [fail(&mut fixture, &normal), fail(&mut fixture, &urgent)],
        [NodeId(6); 2]
    );
    assert_eq!(fixture.plan(&normal), PlanOutcome::Backoff);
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
        PlanOutcome::Throttled
    );
    for n in 10..14 {
        assert_eq!(fixture.plan(&request(n, &[1, 3, 5])), PlanOutcome::Planned);
    }
    assert!(
        fixture
            .planner
            .jobs()
            .all(|job| job.urgent && job.replicas == 1)
    );
    assert_eq!(
        fixture.plan(&request(14, &[1, 3, 5])),
        PlanOutcome::Busy,
        "the urgent queue is bounded too"
    );
    fixture.limit(RepairLimits::default());
    assert_eq!(
        fixture.plan(&request(1, &[1, 2, 3])),
        PlanOutcome::Planned,
        "urgent jobs do not use the normal queue"
    );
    // The job is still queued when the chunk loses another replica.
    assert_eq!(fixture.plan(&request(2, &[1, 2, 3])), PlanOutcome::Planned);
    fixture.nodes[1].state = Dead;
    assert_eq!(fixture.plan(&request(2, &[1, 2, 3])), PlanOutcome::Running);
    assert!(
        fixture
            .planner
            .job_of(chunk(2))
            .is_some_and(|job| job.urgent)
    );
    let order: Vec<bool> = fixture
        .planner
        .issue(NodeId(1), fixture.now, |_| true)
        .iter()
        .map(|job| job.urgent)
        .collect();
    assert!(order.is_sorted_by(|a, b| a >= b) && order[0], "{order:?}");
}

#[test]
fn escalated_job_is_issued_again() {
    let mut fixture = Fixture::new(&[Alive, Alive, Dead, Alive]);
    assert_eq!(fixture.plan(&request(1, &[1, 2, 3])), PlanOutcome::Planned);
    let source = fixture.planner.job_of(chunk(1)).expect("planned").source;
    let id = fixture.planner.issue(source, fixture.now, |_| true)[0].id;
    let other = if source == NodeId(1) { 1 } else { 0 };
    fixture.nodes[other].state = Dead;
    assert_eq!(fixture.plan(&request(1, &[1, 2, 3])), PlanOutcome::Running);
    let again = fixture.planner.issue(source, fixture.now, |_| true);
    assert_eq!(
        again
            .iter()
            .map(|job| (job.id, job.urgent))
            .collect::<Vec<_>>(),
        [(id, true)]
    );
    assert_eq!(fixture.plan(&request(1, &[1, 2, 3])), PlanOutcome::Running);
    assert!(
        fixture
            .planner
            .issue(source, fixture.now, |_| true)
            .is_empty(),
        "once"
    );
    assert!(fixture.planner.finish(id, None, fixture.now).is_some());
    assert_eq!(
        (fixture.planner.active(), fixture.planner.loads.sources()),
        (0, 0)
    );
}

#[test]
fn limits_apply_from_next_round() {
    let mut fixture = Fixture::new(&[Alive, Alive, Dead, Alive]);
    assert_eq!(fixture.planner.streams_per_source(), 4);
    fixture.limit(RepairLimits {
        streams_per_node: 6,
        streams_total: 1,
        bytes_per_s: u64::from(LENGTH),
    });
    assert_eq!(
        fixture.plan(&request(1, &[1, 2, 3])),
        PlanOutcome::Throttled,
        "the bucket starts empty"
    );
    fixture.advance(1);
    fixture.limit(RepairLimits {
        streams_per_node: 6,
        streams_total: 1,
        bytes_per_s: u64::from(LENGTH),
    });
    assert_eq!(fixture.plan(&request(1, &[1, 2, 3])), PlanOutcome::Planned);
    assert_eq!(
        fixture.plan(&request(2, &[1, 2, 3])),
        PlanOutcome::Throttled
    );
    fixture.limit(RepairLimits {
        streams_per_node: 6,
        streams_total: 1,
        bytes_per_s: 0,
    });
    for n in 2..5 {
        assert_eq!(fixture.plan(&request(n, &[1, 2, 3])), PlanOutcome::Planned);
    }
    assert_eq!(
        fixture.planner.loads.sources(),
        1,
        "a limit of one stream allows one source"
    );
    assert_eq!(fixture.planner.streams_per_source(), 1);
    fixture.limit(RepairLimits {
        streams_per_node: 6,
        streams_total: 12,
        bytes_per_s: 0,
    });
    assert_eq!(fixture.plan(&request(6, &[1, 2, 3])), PlanOutcome::Planned);
    assert_eq!(fixture.planner.streams_per_source(), 6);
}

#[test]
fn moves_get_quarter_of_rate_with_one_second_burst() {
    for (bytes_per_s, share) in [
        (40 << 20, 10 << 20),
        (1 << 20, 256 << 10),
        (1, 1),
        (0, MOVE_BYTES_PER_S),
    ] {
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
            while fixture.planner.can_move(4) {
                assert!(fixture.planner.plan_move(
                    &request,
                    NodeId(4),
                    &fixture.nodes,
                    POLICY,
                    fixture.now,
                    &mut fixture.rng
                ));
                let id = fixture.planner.job_of(request.chunk).expect("planned").id;
                fixture.planner.finish(id, None, fixture.now);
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
            .filter(|n| fixture.plan(&request(*n, &[1, 2])) == PlanOutcome::Planned)
            .count()
    };
    assert_eq!(plan(&mut fixture), 4);
    fixture.planner.issue(NodeId(1), fixture.now, |_| true);
    assert_eq!(fixture.advance(31).len(), 4);
    fixture.advance(400);
    assert_eq!(plan(&mut fixture), 1);
    for planned in [2, 3, 4, 4] {
        let ids: Vec<u64> = fixture.planner.jobs().map(|job| job.id).collect();
        fixture.planner.finish(ids[0], None, fixture.now);
        for id in &ids[1..] {
            fixture.planner.remove(*id);
        }
        assert_eq!(plan(&mut fixture), planned);
    }
}

#[test]
fn target_limit_shrinks_on_failure_and_grows_on_success() {
    let mut fixture = Fixture::new(&[Alive, Alive, Dead, Alive]);
    let lost = |n| request(n, &[1, 2, 3]);
    assert!((1..=6).all(|n| fixture.plan(&lost(n)) == PlanOutcome::Planned));
    let finish = |fixture: &mut Fixture, n, failure: Option<&FailureCause>| {
        let id = fixture.planner.job_of(chunk(n)).expect("planned").id;
        fixture.planner.finish(id, failure, fixture.now);
    };
    let slow = cause(ErrorCode::TimedOut);
    (1..=6).for_each(|n| finish(&mut fixture, n, Some(&slow)));
    assert_eq!(fixture.plan(&lost(7)), PlanOutcome::Planned);
    assert_eq!(
        fixture.plan(&lost(8)),
        PlanOutcome::Busy,
        "the failing target is limited to one job"
    );
    finish(&mut fixture, 7, None);
    assert!(
        (8..=9).all(|n| fixture.plan(&lost(n)) == PlanOutcome::Planned),
        "the target's limit grows again"
    );
    assert_eq!(fixture.plan(&lost(10)), PlanOutcome::Busy);
    // A corrupt source replica is not the target's fault.
    let bad = cause(ErrorCode::Corrupt);
    (8..=9).for_each(|n| finish(&mut fixture, n, Some(&bad)));
    assert!((10..=11).all(|n| fixture.plan(&lost(n)) == PlanOutcome::Planned));
}

#[test]
fn time_left_uses_recent_rate_capped_by_limit() {
    let mut fixture = Fixture::new(&[Alive, Dead, Alive, Alive]);
    let bytes = 10 * u64::from(LENGTH);
    assert_eq!(
        fixture.planner.time_left(0, fixture.now),
        Some(Duration::ZERO)
    );
    assert_eq!(fixture.planner.time_left(bytes, fixture.now), None);
    for n in 0..4 {
        assert_eq!(fixture.plan(&request(n, &[1, 2, 3])), PlanOutcome::Planned);
        fixture.advance(1);
        let id = fixture.planner.job_of(chunk(n)).expect("planned").id;
        fixture.planner.finish(id, None, fixture.now);
    }
    assert_eq!(
        fixture.planner.time_left(bytes, fixture.now),
        Some(Duration::from_secs(10))
    );

    fixture.limit(RepairLimits {
        bytes_per_s: u64::from(LENGTH) / 2,
        ..RepairLimits::default()
    });
    assert_eq!(
        fixture.planner.time_left(bytes, fixture.now),
        Some(Duration::from_secs(20))
    );

    fixture.advance(60);
    assert_eq!(
        fixture.planner.time_left(bytes, fixture.now),
        None,
        "repair has stopped"
    );
}

#[test]
fn failures_are_kept_until_backoffs_are_cleared() {
    let mut fixture = Fixture::new(&[Alive, Dead, Alive]);
    let request = request(1, &[1, 2]);
    fixture.plan(&request);
    let id = fixture.planner.job_of(chunk(1)).expect("planned").id;
    fixture
        .planner
        .finish(id, Some(&cause(ErrorCode::NoSpace)), fixture.now);
    assert_eq!(fixture.plan(&request), PlanOutcome::Backoff);
    let failure = fixture
        .planner
        .failure(chunk(1), fixture.now)
        .expect("kept");
    assert_eq!(
        (failure.failures, failure.cause),
        (1, cause(ErrorCode::NoSpace))
    );
    assert_eq!((failure.node, failure.was_source), (NodeId(3), false));
    let both: Vec<_> = fixture
        .planner
        .failures(10, fixture.now)
        .iter()
        .map(|f| (f.node, f.was_source))
        .collect();
    assert_eq!(
        both,
        [(NodeId(1), true), (NodeId(3), false)],
        "both the source and the target are in backoff"
    );
    fixture
        .planner
        .block_target(chunk(1), NodeId(3), "bad", fixture.now);
    assert_eq!(
        fixture
            .planner
            .clear_backoffs(&[], fixture.now, |_, node| node == NodeId(3)),
        1
    );
    assert_eq!(
        fixture.plan(&request),
        PlanOutcome::Backoff,
        "the corrupt replica is not deleted yet"
    );
    assert_eq!(
        fixture
            .planner
            .clear_backoffs(&[chunk(1)], fixture.now, |_, _| false),
        1
    );
    assert_eq!(fixture.plan(&request), PlanOutcome::Planned);
}

#[test]
fn chunk_that_lost_replica_has_no_grace_period() {
    let mut fixture = Fixture::new(&[Alive; 4]);
    fixture.now += Duration::from_secs(100);
    fixture.planner.end_grace(&[chunk(1)], fixture.now);
    assert_eq!(fixture.plan(&request(1, &[1, 2])), PlanOutcome::Planned);
    assert_eq!(fixture.plan(&request(2, &[1, 2])), PlanOutcome::Grace);
}

#[test]
fn expired_job_is_replanned_after_backoff() {
    let mut fixture = Fixture::new(&[Alive, Dead, Alive]);
    let request = request(1, &[1, 2]);
    fixture.plan(&request);
    assert_eq!(
        fixture
            .planner
            .issue(NodeId(1), fixture.now, |_| true)
            .len(),
        1
    );
    assert!(
        fixture
            .planner
            .issue(NodeId(1), fixture.now, |_| true)
            .is_empty(),
        "issued once"
    );
    assert!(fixture.advance(30).is_empty());
    assert_eq!(fixture.advance(1).len(), 1, "the job has timed out");
    assert_eq!(
        fixture.plan(&request),
        PlanOutcome::Backoff,
        "the only target is in backoff"
    );
    fixture.advance(5);
    assert_eq!(fixture.plan(&request), PlanOutcome::Planned);
    let id = fixture.planner.jobs().next().expect("planned").id;
    assert!(
        fixture
            .planner
            .finish(id, Some(&cause(ErrorCode::NoSpace)), fixture.now)
            .is_some()
    );
    fixture.advance(6);
    assert_eq!(
        fixture.plan(&request),
        PlanOutcome::Backoff,
        "the second backoff is longer"
    );
    fixture.advance(5);
    assert_eq!(fixture.plan(&request), PlanOutcome::Planned);
}

/// The only possible target can be reached from one of the two sources.
#[test]
fn failed_source_is_not_chosen_again() {
    let mut fixture = Fixture::new(&[Alive, Alive, Dead, Alive]);
    // Several chunks, because a choice at random would be right for one in two.
    for n in 0..16 {
        let mut attempt = |failure: Option<FailureCause>| {
            assert_eq!(fixture.plan(&request(n, &[1, 2, 3])), PlanOutcome::Planned);
            let job = fixture.planner.job_of(chunk(n)).expect("planned").clone();
            fixture
                .planner
                .finish(job.id, failure.as_ref(), fixture.now);
            // Both backoffs expire.
            fixture.advance(20);
            job.source
        };
        let failed = attempt(Some(cause(ErrorCode::Indeterminate)));
        assert_ne!(
            attempt(None),
            failed,
            "the retry uses the source that has not failed"
        );
    }
}

#[test]
fn job_timeout_doubles_after_each_expiry() {
    let mut fixture = Fixture::new(&[Alive, Dead, Dead, Alive]);
    let lease = settings().job_timeout;
    for factor in [1, 2, 4, 4] {
        assert_eq!(fixture.plan(&request(1, &[1, 2, 3])), PlanOutcome::Planned);
        fixture.planner.issue(NodeId(1), fixture.now, |_| true);
        assert_eq!(
            fixture.planner.jobs().next().expect("planned").timeout,
            lease * factor
        );
        assert!(fixture.advance((lease * factor).as_secs()).is_empty());
        assert_eq!(fixture.advance(1).len(), 1, "the job has timed out");
        fixture.advance(60);
    }
}

#[test]
fn jobs_of_failed_node_are_replanned_immediately() {
    let mut fixture = Fixture::new(&[Alive, Alive, Dead, Alive, Alive]);
    let request = request(1, &[1, 2, 3]);
    fixture.plan(&request);
    let target = fixture.planner.jobs().next().expect("planned").target;
    fixture.nodes[target.0 as usize - 1].state = Suspect;
    assert!(fixture.advance(0).is_empty(), "nothing timed out");
    assert_eq!(fixture.plan(&request), PlanOutcome::Planned);
    assert_ne!(
        fixture.planner.jobs().next().expect("planned").target,
        target
    );
}

#[test]
fn late_replica_report_cancels_queued_job() {
    let mut fixture = Fixture::new(&[Alive, Dead, Alive]);
    fixture.plan(&request(1, &[1, 2]));
    assert!(
        fixture
            .planner
            .issue(NodeId(1), fixture.now, |_| false)
            .is_empty()
    );
    assert_eq!(fixture.planner.active(), 0);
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
                let rules = placement::PlacementRules {
                    replication: 3,
                    write_quorum: 2,
                    chunk_bytes: u64::from(LENGTH),
                    reserve_bytes: 0,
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
        let mut requests: Vec<RepairRequest> = self
            .chunks
            .iter()
            .map(|(id, replicas)| RepairRequest {
                chunk: *id,
                length: LENGTH,
                sha256: [0; 32],
                replicas: replicas.iter().copied().collect(),
            })
            .collect();
        requests.sort_by_key(|request| request.replicas.len());
        for request in &requests {
            self.fixture.plan(request);
        }
        let bytes_max = settings().queue_bytes;
        for node in &self.fixture.nodes {
            let bytes = |which: &dyn Fn(&&RepairJob) -> bool| {
                self.fixture
                    .planner
                    .jobs()
                    .filter(which)
                    .map(|job| u64::from(job.length))
                    .sum::<u64>()
            };
            assert!(bytes(&|j| j.source == node.id && !j.urgent) <= bytes_max);
            assert!(bytes(&|j| j.source == node.id) <= bytes_max * 2);
            assert!(bytes(&|j| j.target == node.id) <= bytes_max * 4);
            assert_eq!(
                bytes(&|j| j.source == node.id),
                self.fixture.planner.loads.queued_bytes(node.id)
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
            for job in self
                .fixture
                .planner
                .issue(source, self.fixture.now, |_| true)
            {
                assert!(
                    self.chunks[&job.chunk].contains(&job.source)
                        && !self.chunks[&job.chunk].contains(&job.target)
                );
                self.run(&job, faults, rng);
            }
        }
    }

    fn run(&mut self, job: &RepairJob, faults: bool, rng: &mut StdRng) {
        match if faults { rng.random_range(0..4) } else { 0 } {
            0 => {
                self.chunks
                    .get_mut(&job.chunk)
                    .expect("known")
                    .insert(job.target);
                self.fixture.planner.finish(job.id, None, self.fixture.now);
            }
            1 => {
                self.fixture.planner.finish(
                    job.id,
                    Some(&cause(ErrorCode::Unavailable)),
                    self.fixture.now,
                );
            }
            2 => {
                // Copied, but the result is lost.
                self.chunks
                    .get_mut(&job.chunk)
                    .expect("known")
                    .insert(job.target);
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
        prop_assert_eq!(simulation.fixture.planner.active(), 0, "no jobs remain");
    }
}
