//! Trims in the job table, and their exclusion of other jobs. The tests of the repair and compaction
//! planners cover the other kinds.

use super::*;
use crate::leader::jobs::spec::{CopySpec, TrimSpec};

const CHUNK: ChunkId = ChunkId([1; ChunkId::LEN]);
const VICTIM: NodeId = NodeId(4);

fn trim() -> JobSpec {
    JobSpec::Trim(TrimSpec {
        victim: VICTIM,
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
        .filter_map(|node| table.record_verified(NodeId(*node), CHUNK, now, |_, _| true))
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
    assert_eq!(victim, Some(VICTIM));
    assert!(table.is_deleting(CHUNK, &[VICTIM]));
    assert!(table.jobs.is_empty() && table.unverified.is_empty());
}

#[test]
fn trim_that_has_become_unsafe_deletes_nothing() {
    let now = Instant::now();
    let mut table = table_with_trim(now);
    verify(&mut table, &[1, 2], now);
    let victim = table.record_verified(NodeId(3), CHUNK, now, |_, _| false);
    assert_eq!(victim, None);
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
