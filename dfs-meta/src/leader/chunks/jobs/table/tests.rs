//! Trims in the job table, and their exclusion of other jobs. The tests of the repair and
//! compaction planners cover the other kinds.

use super::*;
use crate::leader::chunks::jobs::spec::{CopySpec, TrimSpec};

const CHUNK: ChunkId = ChunkId([1; ChunkId::LEN]);
const VICTIM: NodeId = NodeId(4);

fn trim() -> JobSpec {
    JobSpec::Trim(TrimSpec {
        victim: VICTIM,
        further_victims: Replicas::new(),
        verifiers: [1, 2, 3].map(NodeId).into(),
        required: 3,
    })
}

fn copy() -> CopySpec {
    CopySpec {
        length: 100,
        sha256: [0; 32],
        source: NodeId(1),
        target: NodeId(5),
        urgent: false,
    }
}

fn table_with_trim(now: Instant) -> JobTable {
    let mut table = JobTable::new(&LeaderSettings::default(), 0, now);
    assert!(table.insert(CHUNK, trim(), now));
    table
}

/// Reports verifications by `nodes`, and returns the victims.
fn verify(table: &mut JobTable, nodes: &[u32], now: Instant) -> Vec<NodeId> {
    nodes
        .iter()
        .flat_map(|node| table.record_verified(NodeId(*node), CHUNK, now, |_, _| true))
        .collect()
}

#[test]
fn trim_waits_for_verification_of_other_replicas() {
    let now = Instant::now();
    let mut table = table_with_trim(now);
    assert!(table.verifications(VICTIM).is_empty());
    assert_eq!(table.verifications(NodeId(1)), [CHUNK]);
    assert_eq!(
        verify(&mut table, &[4, 1, 1, 2], now),
        [],
        "unsolicited and repeated verifications do not count"
    );
    assert!(!table.is_deleting(CHUNK, &[VICTIM]));
    let victim = table.record_verified(NodeId(3), CHUNK, now, |victim, verified| {
        victim == VICTIM && verified == [1, 2, 3].map(NodeId)
    });
    assert_eq!(victim[..], [VICTIM]);
    assert!(table.is_deleting(CHUNK, &[VICTIM]));
    assert!(table.jobs.is_empty() && table.unverified.is_empty());
}

#[test]
fn trim_that_has_become_unsafe_deletes_nothing() {
    let now = Instant::now();
    let mut table = table_with_trim(now);
    verify(&mut table, &[1, 2], now);
    let victim = table.record_verified(NodeId(3), CHUNK, now, |_, _| false);
    assert!(victim.is_empty());
    assert!(table.jobs.is_empty() && table.deletions.is_empty());
}

#[test]
fn trim_ends_with_a_timeout_a_failed_node_or_a_lost_replica() {
    let now = Instant::now();
    let endings: [fn(&mut JobTable, Instant); 3] = [
        |table, now| table.expire(now + TRIM_TIMEOUT * 2, |_| Some(NodeState::Alive)),
        |table, now| table.expire(now, |node| (node != NodeId(2)).then_some(NodeState::Alive)),
        |table, _| table.cancel_trim(CHUNK),
    ];
    for end in endings {
        let mut table = table_with_trim(now);
        verify(&mut table, &[1], now);
        table.expire(now + TRIM_TIMEOUT, |_| Some(NodeState::Alive));
        assert_eq!(table.count(JobKind::Trim), 1);
        end(&mut table, now);
        assert!(table.jobs.is_empty() && table.unverified.is_empty());
        assert!(table.insert(CHUNK, trim(), now));
        assert_eq!(
            verify(&mut table, &[2, 3], now),
            [],
            "a verification for the earlier trim does not count"
        );
    }
}

#[test]
fn only_a_repair_replaces_a_trim_and_nothing_replaces_a_copy() {
    let now = Instant::now();
    let mut table = table_with_trim(now);
    assert!(!table.insert(CHUNK, trim(), now));
    assert!(!table.insert(CHUNK, JobSpec::Move(copy()), now));
    assert!(table.insert(CHUNK, JobSpec::Repair(copy()), now));
    assert_eq!(verify(&mut table, &[1, 2, 3], now), []);
    for spec in [trim(), JobSpec::Move(copy()), JobSpec::Repair(copy())] {
        assert!(!table.insert(CHUNK, spec, now));
    }
    table.cancel_trim(CHUNK);
    table.finish(CHUNK, 1, JobOutcome::Cancelled, now);
    assert_eq!(table.job(CHUNK).map(Job::id), Some(2));
}

#[test]
fn deletion_is_abandoned_only_long_after_its_last_command() {
    let start = Instant::now();
    let mut table = table_with_trim(start);
    verify(&mut table, &[1, 2, 3], start);
    let issued = start + DELETION_TIMEOUT;
    assert_eq!(table.issue_deletions(VICTIM, 9, issued, |_| false), []);
    assert_eq!(table.issue_deletions(VICTIM, 9, issued, |_| true), [CHUNK]);
    let deadline = issued + DELETION_TIMEOUT;
    assert_eq!(table.abandon_deletions(deadline, |_, _| false), []);
    let late = deadline + Duration::from_secs(1);
    assert_eq!(table.abandon_deletions(late, |_, _| true), []);
    assert_eq!(table.abandon_deletions(late, |_, _| false), [VICTIM]);
    assert!(!table.is_deleting(CHUNK, &[VICTIM]));
}

#[test]
fn one_verification_deletes_every_victim_that_is_safe() {
    let now = Instant::now();
    let mut table = JobTable::new(&LeaderSettings::default(), 0, now);
    let trim = TrimSpec {
        victim: VICTIM,
        further_victims: [5, 6].map(NodeId).into_iter().collect(),
        verifiers: [NodeId(1)].into_iter().collect(),
        required: 1,
    };
    assert!(table.insert(CHUNK, JobSpec::Trim(trim), now));
    let victims = table.record_verified(NodeId(1), CHUNK, now, |victim, _| victim != NodeId(5));
    assert_eq!(victims[..], [VICTIM, NodeId(6)]);
    assert_eq!(table.deletion_count(|_| true), 2);
}

fn numbered(n: u32) -> ChunkId {
    ChunkId(std::array::from_fn(|at| n.to_be_bytes()[at % 4]))
}

/// Returns a table in which each of the nodes 1 to 5 has these disks.
fn table_with_disks(total: u32, congested: u32) -> JobTable {
    let mut table = JobTable::new(&LeaderSettings::default(), 0, Instant::now());
    let disks = DiskCounts {
        total,
        rotating: total,
        congested,
    };
    for node in 1..=5 {
        table.set_disks(NodeId(node), disks);
    }
    table.refill(RepairLimits::default(), Instant::now());
    table
}

/// Adds jobs while `has_room` holds, and returns their number.
fn fill(table: &mut JobTable, spec: &JobSpec, has_room: impl Fn(&JobTable) -> bool) -> u32 {
    let mut count = 0;
    while has_room(table) {
        assert!(table.insert(numbered(count), spec.clone(), Instant::now()));
        count += 1;
    }
    count
}

fn large_copy() -> CopySpec {
    CopySpec {
        length: 4 << 20,
        ..copy()
    }
}

#[test]
fn repairs_and_trims_are_limited_per_disk() {
    for disks in [1, 12] {
        let repairs = fill(
            &mut table_with_disks(disks, 0),
            &JobSpec::Repair(large_copy()),
            |table| table.can_send(NodeId(1), false) && table.loads().can_receive(NodeId(5), false),
        );
        assert_eq!(repairs, 32 * disks);

        let mut table = table_with_disks(disks, 0);
        let trims = fill(&mut table, &trim(), |table| {
            table.has_capacity(JobKind::Trim) && table.loads().can_verify(NodeId(1))
        });
        assert_eq!(trims, 512 * disks);
        assert_eq!(table.verifications(NodeId(1)).len(), 64 * disks as usize);
    }
}

#[test]
fn moves_are_limited_by_the_queues_of_the_disks_alone() {
    for (disks, congested, expected) in
        [(1, 0, 8), (1, 1, 1), (12, 0, 96), (12, 6, 48), (12, 12, 12)]
    {
        let mut table = table_with_disks(disks, congested);
        let moves = fill(&mut table, &JobSpec::Move(large_copy()), |table| {
            table.can_move() && table.loads().can_move(NodeId(1))
        });
        assert_eq!(
            moves, expected,
            "{congested} of {disks} disks are congested"
        );
    }
}

#[test]
fn moves_use_the_nodes_that_repair_leaves_idle() {
    let mut table = table_with_disks(1, 0);
    fill(&mut table, &JobSpec::Repair(large_copy()), |table| {
        table.can_send(NodeId(1), false)
    });
    assert!(table.can_move());
    let has_room = [1, 2, 5].map(|node| table.loads().can_move(NodeId(node)));
    assert_eq!(has_room, [false, true, false]);
}

#[test]
fn streams_of_a_large_cluster_are_not_limited_by_default() {
    let now = Instant::now();
    let mut table = table_with_disks(1, 0);
    for n in 0..1100 {
        let source = NodeId(10 + n);
        assert!(table.can_send(source, false));
        assert!(table.insert(
            numbered(n),
            JobSpec::Repair(CopySpec { source, ..copy() }),
            now
        ));
    }
    assert_eq!(table.streams_per_source(12), 48);
}

#[test]
#[cfg(debug_assertions)]
#[should_panic(expected = "must equal the sum of its jobs")]
fn load_without_a_job_is_detected() {
    let now = Instant::now();
    let mut table = table_with_trim(now);
    table.loads.add(&JobSpec::Repair(copy()), now);
    table.expire(now, |_| Some(NodeState::Alive));
}
