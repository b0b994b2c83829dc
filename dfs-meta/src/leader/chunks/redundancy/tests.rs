//! The scans, compared with examples and with a count over all chunks.

use std::{collections::BTreeSet, time::Duration};

use dfs_fsm::{
    ApplyResult, ChunkRecord, ChunkTotals, ClusterSettings, Command, CommandBatch, CommandReply,
    MetaState, ReplicaClass,
};
use dfs_proto::{
    convert::{id_bytes, state_to_wire},
    v1::{self, log_administer::Action, log_subvolume::Change, mutate_request::Op},
};
use dfs_types::{
    ChunkId, InodeId, NodeId, SubvolumeId,
    class::{ClassPolicy, StorageClass},
    commit::{Edit, FileCommit, NewLink},
    node::NodeLiveness,
    subvolume::SubvolumePolicy,
};
use proptest::prelude::*;
use tokio::time::Instant;

use super::{
    ClassReport, LIMITS, NodeImpact, NodeRisk, RedundancyReport, RedundancyStats, RiskReport,
    ScanLimits,
};
use crate::{
    leader::whole_seconds,
    test_support::{CHUNK_LENGTH, append_chunks, commit_all, new_file, unrestricted},
};

const NODES: u32 = 5;
const SSD: StorageClass = StorageClass::SSD;
const HDD: StorageClass = StorageClass::HDD;
const HOUR_S: u32 = 3600;
/// The cluster time as of which [`FollowingReports`] judges the age of chunks. Random histories
/// have chunks from before and after it.
const CLASS_TIME_S: u32 = 40 * HOUR_S;

fn chunk(n: u8) -> ChunkId {
    ChunkId([n; ChunkId::LEN])
}

fn scan(state: &MetaState) -> RedundancyReport {
    RedundancyReport::default().advance(state, LIMITS, Instant::now())
}

pub(in crate::leader) fn scan_classes(state: &MetaState, now_s: u32) -> ClassReport {
    ClassReport::default().advance(state, LIMITS, now_s)
}

/// The number of chunks that cannot be read without `class`.
pub(in crate::leader) fn dependent_chunks(report: &ClassReport, class: StorageClass) -> u64 {
    let groups = report.dependent(class);
    groups.map(|(_, totals)| totals.chunks).sum()
}

/// Makes every scan large.
const TINY: ScanLimits = ScanLimits {
    whole_chunks: 0,
    step_reads: 2,
    candidates: 3,
};

/// Reports that follow a changing state in tiny steps.
#[derive(Default)]
pub(in crate::leader) struct FollowingReports {
    redundancy: RedundancyReport,
    risks: RiskReport,
    classes: ClassReport,
}

impl FollowingReports {
    pub(in crate::leader) fn step(&mut self, state: &MetaState) {
        self.redundancy = self.redundancy.advance(state, TINY, Instant::now());
        self.risks = self.risks.advance(state, TINY);
        self.classes = self.classes.advance(state, TINY, CLASS_TIME_S);
    }

    /// Finishes the scans, and compares them with new ones.
    pub(in crate::leader) fn verify(&mut self, state: &MetaState) {
        self.step(state);
        for steps in 0.. {
            if !self.redundancy.is_unfinished()
                && !self.risks.is_unfinished()
                && !self.classes.is_unfinished()
            {
                break;
            }
            assert!(steps < 10_000, "the scans do not end");
            self.step(state);
        }
        let found = &self.redundancy;
        let expected = scan(state);
        assert!(found.is_current(state) && self.risks.is_current(state));
        assert_eq!(found.stats(), expected.stats());
        let lists = |report: &RedundancyReport| -> BTreeSet<(u32, ChunkId)> {
            let excess = report.over_replicated(None).map(|id| (u32::MAX, id));
            report.under_replicated(None).chain(excess).collect()
        };
        let listed = lists(found);
        let all = lists(&expected);
        assert!(listed.is_subset(&all), "{listed:?} is not in {all:?}");
        for (kind, _) in &all {
            let count = |list: &BTreeSet<(u32, _)>| list.iter().filter(|e| e.0 == *kind).count();
            assert!(count(&listed) >= count(&all).min(TINY.candidates));
        }
        let risks = RiskReport::scan(state);
        assert_eq!(self.risks.unreadable(), risks.unreadable());
        for node in state.cluster().nodes().iter().map(|node| node.id) {
            assert_eq!(found.drain_remaining(node), expected.drain_remaining(node));
            assert_eq!(self.risks.risk(node), risks.risk(node));
            assert_eq!(self.risks.impact(state, node), risks.impact(state, node));
        }
        self.verify_classes(state);
    }

    fn verify_classes(&self, state: &MetaState) {
        let found = &self.classes;
        let expected = scan_classes(state, CLASS_TIME_S);
        assert!(!found.is_outdated(state, CLASS_TIME_S));
        for class in [SSD, HDD] {
            assert_eq!(found.incoming(class), expected.incoming(class));
            let listed = BTreeSet::from_iter(found.trash_on(class, None));
            let all = BTreeSet::from_iter(expected.trash_on(class, None));
            assert!(listed.is_subset(&all), "{listed:?} is not in {all:?}");
            assert!(listed.len() >= all.len().min(TINY.candidates));
            assert_eq!(
                Vec::from_iter(found.dependent(class)),
                Vec::from_iter(expected.dependent(class))
            );
        }
        let listed = BTreeSet::from_iter(found.to_move(None));
        let all = BTreeSet::from_iter(expected.to_move(None));
        assert!(listed.is_subset(&all), "{listed:?} is not in {all:?}");
        assert!(listed.len() >= all.len().min(TINY.candidates));
    }
}

/// Five nodes, a replication factor of three, a write quorum of one, and a subvolume. The first
/// three nodes have the class `ssd`, and the others `hdd`.
struct Cluster {
    state: MetaState,
    now_ns: i64,
    seq: u64,
    subvolume: SubvolumeId,
    subvolume_root: InodeId,
}

impl Cluster {
    fn new() -> Self {
        let mut cluster = Self {
            state: MetaState::default(),
            now_ns: 0,
            seq: 0,
            subvolume: SubvolumeId::NONE,
            subvolume_root: InodeId::ROOT,
        };
        cluster.must(Command::InitCluster(v1::LogInitCluster {
            cluster_id: id_bytes(&[1; 16]),
            settings: Some(
                ClusterSettings {
                    chunk_size: CHUNK_LENGTH,
                    replication: 3,
                    write_quorum: 1,
                }
                .into(),
            ),
        }));
        for n in 1..=NODES as u8 {
            cluster.must(Command::RegisterNode(v1::RegisterNodeRequest {
                node_uuid: id_bytes(&[n; 16]),
                name: format!("storage-{n}"),
                address: format!("host-{n}:1"),
                rack: String::new(),
                class: (if n <= 3 { SSD } else { HDD }).to_string(),
                capacity_bytes: 1 << 30,
                incarnation: 1,
                ..Default::default()
            }));
        }
        cluster.must(Command::OpenSession(v1::LogOpenSession {
            client_id: id_bytes(&[1; 16]),
            description: String::new(),
            credential: Some((&unrestricted()).into()),
        }));
        let root = cluster.mkdir(InodeId::ROOT, "data");
        let create = v1::LogSubvolume::new(SubvolumeId::NONE, Change::Create(root.0));
        let CommandReply::Subvolume { id } = cluster.must(Command::Subvolume(create)) else {
            panic!("unexpected reply");
        };
        cluster.subvolume = id;
        cluster.subvolume_root = root;
        cluster
    }

    fn apply(&mut self, command: Command) -> ApplyResult {
        // Long enough for a file to qualify for the trash.
        self.now_ns += 3_600_000_000_000;
        let batch = CommandBatch {
            now_ns: self.now_ns,
            commands: vec![command],
        };
        self.state.apply(&batch).remove(0)
    }

    fn must(&mut self, command: Command) -> CommandReply {
        self.apply(command).expect("command succeeds")
    }

    fn mutate(&mut self, op: Op) -> ApplyResult {
        self.seq += 1;
        self.apply(Command::Mutate(v1::MutateRequest {
            session_id: 1,
            seq: self.seq,
            acked: self.seq - 1,
            op: Some(op),
        }))
    }

    /// Files with odd numbers are in the subvolume.
    fn parent_of(&self, n: u8) -> InodeId {
        [InodeId::ROOT, self.subvolume_root][usize::from(n % 2)]
    }

    /// Creates file `n` with chunk `n`, unless the commit is rejected.
    fn write(&mut self, n: u8, nodes: &[u32]) {
        self.create(self.parent_of(n), n, |file| {
            append_chunks(file, &[chunk(n)], nodes)
        });
    }

    /// Creates file `n` in `parent` with the edits that `fill` adds, unless the commit is rejected.
    fn create(
        &mut self,
        parent: InodeId,
        n: u8,
        fill: impl FnOnce(FileCommit) -> FileCommit,
    ) -> InodeId {
        let lease = self.mutate(Op::LeaseInodes(v1::LeaseInodes { count: 1 }));
        let Ok(CommandReply::InodesLeased { first }) = lease else {
            panic!("{lease:?}");
        };
        let file = new_file(first, parent, n.to_string().as_bytes(), NewLink::Exclusive);
        self.mutate(commit_all(&[fill(file)])).expect("is valid");
        first
    }

    fn mkdir(&mut self, parent: InodeId, name: &'static str) -> InodeId {
        let mkdir = Op::Mkdir(v1::Mkdir {
            parent: parent.0,
            name: name.into(),
            mode: 0o755,
            umask: 0,
            uid: 0,
            gid: 0,
        });
        let Ok(CommandReply::Mutated { attr, .. }) = self.mutate(mkdir) else {
            panic!("mkdir fails");
        };
        attr.ino
    }

    fn remove_tree(&mut self, name: &'static str) {
        let op = Op::RemoveTree(v1::RemoveTree {
            parent: InodeId::ROOT.0,
            name: name.into(),
        });
        self.mutate(op).expect("exists");
    }

    fn unlink(&mut self, n: u8) -> ApplyResult {
        self.mutate(Op::Unlink(v1::Unlink {
            parent: self.parent_of(n).0,
            name: n.to_string().into_bytes().into(),
            ..v1::Unlink::default()
        }))
    }

    fn set_health(&mut self, node: u32, health: NodeLiveness) -> ApplyResult {
        let node = NodeId(node);
        let from = self
            .state
            .cluster()
            .node(node)
            .expect("is registered")
            .health;
        self.apply(Command::SetNodeHealth(v1::LogNodeHealth {
            node_id: node.0,
            health: state_to_wire(health.into()).into(),
            from: state_to_wire(from.into()).into(),
        }))
    }

    fn kill(&mut self, node: u32) {
        self.set_health(node, NodeLiveness::Dead)
            .expect("is a member");
    }

    fn administer(&mut self, node: u32, action: Action) -> ApplyResult {
        let node = NodeId(node);
        self.apply(Command::Administer(v1::LogAdminister::new(node, action)))
    }

    fn add_replica(&mut self, n: u8, node: u32) {
        let replicas = vec![(chunk(n), NodeId(node))];
        self.must(Command::ReplicasAdded(v1::LogReplicas::new(&replicas)));
    }

    fn lose_replica(&mut self, n: u8, node: u32) {
        self.must(Command::ReplicasLost(v1::LogNodeChunks::new(
            NodeId(node),
            &[chunk(n)],
        )));
    }

    fn set_replica_policy(&mut self, replicas: Option<u32>) {
        self.edit_policy(|policy| policy.replicas = replicas);
    }

    fn edit_policy(&mut self, edit: impl FnOnce(&mut SubvolumePolicy)) {
        let subvolume = self.state.namespace().subvolume(self.subvolume);
        let mut policy = subvolume.expect("exists").policy;
        edit(&mut policy);
        self.must(Command::Subvolume(v1::LogSubvolume::new(
            self.subvolume,
            Change::SetPolicy(policy.into()),
        )));
    }

    /// Keeps the chunks of the cluster on `ssd`, until they are cold.
    fn set_cold_after(&mut self, seconds: u32) {
        let policy = ClassPolicy {
            class: Some(SSD),
            cold_class: Some(HDD),
            cold_after_s: Some(seconds),
        };
        self.must(Command::SetClassPolicy(policy.into()));
    }

    fn now_s(&self) -> u32 {
        whole_seconds(self.now_ns)
    }

    fn snapshot(&mut self) {
        self.must(Command::Subvolume(v1::LogSubvolume::new(
            self.subvolume,
            Change::CreateSnapshot(v1::LogSnapshot {
                name: self.now_ns.to_string(),
                period: v1::SnapshotPeriod::Unspecified.into(),
                token: 1,
            }),
        )));
    }

    fn report(&self) -> RedundancyReport {
        scan(&self.state)
    }

    /// The under-replicated chunks as (live replicas, number).
    fn queue(&self, after: Option<(u32, ChunkId)>) -> Vec<(u32, u8)> {
        let report = self.report();
        let queue = report.under_replicated(after);
        queue.map(|(live, id)| (live, id.0[0])).collect()
    }

    fn impact(&self, node: u32) -> NodeImpact {
        let impact = RiskReport::scan(&self.state).impact(&self.state, NodeId(node));
        impact.expect("the report is current")
    }
}

#[test]
fn chunks_with_the_fewest_live_replicas_come_first() {
    let mut cluster = Cluster::new();
    cluster.write(1, &[1, 2, 3]);
    cluster.write(2, &[1, 2]);
    cluster.write(3, &[1, 4]);
    cluster.write(4, &[2, 4]);
    assert_eq!(cluster.queue(None), [(2, 2), (2, 3), (2, 4)]);
    cluster.kill(1);
    cluster.kill(4);
    assert_eq!(cluster.queue(None), [(0, 3), (1, 2), (1, 4), (2, 1)]);
    assert_eq!(cluster.queue(Some((1, chunk(2)))), [(1, 4), (2, 1)]);
    assert_eq!(cluster.queue(Some((0, ChunkId::MAX))).len(), 3);
    let stats = *cluster.report().stats();
    assert_eq!((stats.missing, stats.under_replicated), (1, 3));
    assert_eq!((stats.endangered, stats.full), (2, 0));
    assert_eq!((stats.missing_replicas, stats.missing_bytes), (5, 500));
    assert_eq!(cluster.report().bytes_to_copy(|_| 2), 200);
}

/// Returns a cluster whose dead node has `count` chunks.
fn with_dead_node(count: u8) -> Cluster {
    let mut cluster = Cluster::new();
    (1..=count).for_each(|n| cluster.write(n, &[1, 2, 3]));
    cluster.kill(1);
    cluster
}

#[test]
fn repair_starts_with_the_first_step_and_reads_each_record_a_few_times() {
    for count in [25, 250] {
        let mut cluster = with_dead_node(count);
        let mut report = RedundancyReport::estimate(&cluster.state);
        let mut reads = 0;
        for repaired in 0..count {
            // The scan is faster than the repair, so the list is soon full.
            for _ in 0..3 {
                report = report.advance(&cluster.state, TINY, Instant::now());
                reads += report.reads();
                assert!(repaired > 0 || report.under_replicated(None).next().is_some());
            }
            if report.is_current(&cluster.state) {
                assert_eq!(report.stats().missing_replicas, u64::from(count - repaired));
            }
            while report.under_replicated(None).next().is_none() {
                report = report.advance(&cluster.state, TINY, Instant::now());
                reads += report.reads();
            }
            let (_, id) = report.under_replicated(None).next().expect("is listed");
            cluster.add_replica(id.0[0], 4);
        }
        assert_eq!(scan(&cluster.state).stats().missing_replicas, 0);
        // To count it, to list it, and to follow its change. A repaired chunk is in a second index.
        assert!(reads <= 6 * u64::from(count), "{reads} reads for {count}");
    }
}

#[test]
fn chunks_that_cannot_be_repaired_make_way_for_the_others() {
    let cluster = with_dead_node(20);
    let mut report = RedundancyReport::default();
    let mut now = Instant::now();
    let mut listed = BTreeSet::new();
    for _ in 0..100 {
        report = report.advance(&cluster.state, TINY, now);
        listed.extend(report.under_replicated(None));
        now += Duration::from_secs(60);
    }
    assert_eq!(listed.len(), 20);
}

#[test]
fn endangered_chunks_are_listed_although_the_list_of_the_others_is_full() {
    let mut cluster = with_dead_node(50);
    let mut reports = FollowingReports::default();
    reports.verify(&cluster.state);
    cluster.lose_replica(37, 2);
    reports.step(&cluster.state);
    let first = reports.redundancy.under_replicated(None).next();
    assert_eq!(first, Some((1, chunk(37))));
    assert_eq!(reports.redundancy.stats().endangered, 1);
}

#[test]
fn numbers_from_before_a_mass_loss_of_replicas_are_outdated() {
    let mut cluster = Cluster::new();
    (1..=20).for_each(|n| cluster.write(n, &[1, 2, 3]));
    let mut reports = FollowingReports::default();
    reports.verify(&cluster.state);
    (1..=20).for_each(|n| cluster.lose_replica(n, 1));
    reports.step(&cluster.state);
    assert_eq!(reports.redundancy.stats().under_replicated, 0);
    assert!(reports.redundancy.is_outdated(&cluster.state));
    assert!(reports.risks.is_outdated(&cluster.state));
    reports.verify(&cluster.state);
    assert_eq!(reports.redundancy.stats().under_replicated, 20);
}

#[test]
fn healthy_chunks_are_not_scanned() {
    let mut cluster = Cluster::new();
    cluster.set_replica_policy(Some(2));
    cluster.write(1, &[1, 2]);
    cluster.write(2, &[1, 2, 3]);
    assert_eq!(RedundancyReport::scan_size(&cluster.state), 0);
    assert_eq!(RiskReport::scan_size(&cluster.state), 1);
    let report = cluster.report();
    assert_eq!(report.stats().full, 2);

    cluster.write(4, &[3, 4, 5]);
    assert!(!report.is_current(&cluster.state) && !report.is_outdated(&cluster.state));
    cluster.set_replica_policy(Some(1));
    assert!(report.is_outdated(&cluster.state));
    assert_eq!(RedundancyReport::scan_size(&cluster.state), 1);
    assert!(cluster.report().over_replicated(None).eq([chunk(1)]));
    assert!(RedundancyReport::estimate(&cluster.state).is_outdated(&cluster.state));
}

#[test]
fn snapshot_chunks_count_as_missing_but_garbage_is_only_repaired() {
    let mut cluster = Cluster::new();
    cluster.write(1, &[1]);
    cluster.write(2, &[1]);
    cluster.snapshot();
    cluster.unlink(1).expect("exists");
    let inodes: Vec<_> = cluster
        .state
        .namespace()
        .garbage()
        .map(|(_, ino)| ino)
        .collect();
    cluster.must(Command::ReleaseInodes(inodes.as_slice().into()));
    cluster.unlink(2).expect("exists");
    cluster.kill(1);
    assert_eq!(cluster.state.counters().snapshot_bytes, 100);
    let stats = *cluster.report().stats();
    assert_eq!((stats.chunks, stats.missing, stats.queued), (1, 1, 2));
}

#[test]
fn trash_chunks_are_repaired_and_counted_separately() {
    let mut cluster = Cluster::new();
    cluster.must(Command::SetTrashRetentionNs(1 << 50));
    cluster.write(2, &[1, 2]);
    cluster.write(4, &[1]);
    cluster.unlink(2).expect("exists");
    cluster.unlink(4).expect("exists");
    cluster.kill(1);
    let stats = *cluster.report().stats();
    assert_eq!(
        (stats.trash_under_replicated, stats.trash_endangered),
        (1, 1)
    );
    assert_eq!((stats.trash_missing, stats.missing), (1, 0));
    assert_eq!(cluster.queue(None), [(0, 4), (1, 2)]);
}

#[test]
fn drain_is_proven_only_until_a_chunk_depends_on_the_node_again() {
    let mut cluster = Cluster::new();
    let node = NodeId(1);
    cluster.write(1, &[1, 2, 3]);
    cluster.write(2, &[1, 2, 3]);
    // A process may still have the file open.
    cluster.unlink(2).expect("exists");
    assert!(!cluster.report().proves_drained(&cluster.state, node));
    cluster.administer(1, Action::Drain).expect("is alive");
    let report = cluster.report();
    assert_eq!((report.stats().full, report.stats().moving), (1, 1));
    let both = ChunkTotals::one(CHUNK_LENGTH).times(2);
    assert_eq!(report.drain_remaining(node), Some(both));
    assert!(!report.proves_drained(&cluster.state, node));

    cluster.add_replica(1, 4);
    cluster.add_replica(2, 4);
    let report = cluster.report();
    cluster.write(3, &[2, 3]);
    assert!(report.proves_drained(&cluster.state, node));
    cluster.lose_replica(1, 4);
    assert!(!report.proves_drained(&cluster.state, node));
}

#[test]
fn risks_assume_that_unresponsive_nodes_do_not_return() {
    let mut cluster = Cluster::new();
    cluster.write(1, &[1, 2, 3]);
    let expected = [
        (3, [(0, 1), (0, 1), (0, 0)], 0),
        (2, [(1, 0), (0, 1), (0, 1)], 0),
        (1, [(1, 0), (1, 0), (1, 0)], 1),
    ];
    for (suspect, lost_and_endangered, unreadable) in expected {
        let previous = RiskReport::scan(&cluster.state);
        cluster
            .set_health(suspect, NodeLiveness::Suspect)
            .expect("is a member");
        assert!(previous.is_outdated(&cluster.state));
        let report = RiskReport::scan(&cluster.state);
        let risks = [1, 2, 3].map(|node| report.risk(NodeId(node)));
        let risks = risks.map(|risk| (risk.lost.chunks, risk.endangered.chunks));
        assert_eq!(risks, lost_and_endangered);
        assert_eq!(report.unreadable(), unreadable);
    }
}

#[test]
fn impact_separates_lost_endangered_and_spare_chunks() {
    let mut cluster = Cluster::new();
    cluster.write(1, &[1]);
    cluster.write(2, &[1, 2]);
    cluster.write(3, &[1, 2, 3]);
    cluster.write(4, &[1, 2, 3, 4]);
    cluster.kill(2);
    let alive = cluster.impact(1);
    assert_eq!((alive.lost.chunks, alive.endangered.chunks), (2, 1));
    assert_eq!(alive.under_replicated.chunks, 1);
    let dead = cluster.impact(2);
    assert_eq!((dead.lost.chunks, dead.endangered.chunks), (0, 0));
    assert_eq!((dead.spare.chunks, dead.to_copy.chunks), (1, 2));
}

#[test]
fn chunks_are_counted_by_class_only_while_a_policy_names_one() {
    let mut cluster = Cluster::new();
    cluster.write(1, &[1, 2, 3]);
    cluster.write(2, &[1, 2, 3]);
    let unused = scan_classes(&cluster.state, cluster.now_s());
    assert_eq!(dependent_chunks(&unused, SSD), 0);
    assert!(!unused.is_outdated(&cluster.state, cluster.now_s()));

    cluster.edit_policy(|policy| policy.classes.class = Some(HDD));
    assert!(unused.is_outdated(&cluster.state, cluster.now_s()));
    let report = unused.advance(&cluster.state, LIMITS, cluster.now_s());
    assert_eq!(report.incoming(HDD), ChunkTotals::one(CHUNK_LENGTH));
    assert!(report.to_move(None).eq([chunk(1)]));
    assert_eq!(dependent_chunks(&report, SSD), 2);

    cluster.edit_policy(|policy| policy.classes.class = None);
    let report = report.advance(&cluster.state, LIMITS, cluster.now_s());
    assert_eq!(report.to_move(None).count(), 0);
}

#[test]
fn chunks_become_cold_without_a_change_of_their_records() {
    let mut cluster = Cluster::new();
    cluster.set_cold_after(10 * HOUR_S);
    cluster.write(1, &[1, 2, 3]);
    let cold_s = cluster.now_s() + 10 * HOUR_S;
    cluster.write(2, &[1, 2, 4]);
    let state = &cluster.state;
    let warm = scan_classes(state, cluster.now_s());
    let warm = warm.advance(state, LIMITS, cold_s - 1);
    assert!(warm.to_move(None).eq([chunk(2)]));
    assert_eq!([SSD, HDD].map(|class| warm.incoming(class).chunks), [1, 0]);
    assert!(!warm.is_outdated(state, cold_s - 1) && warm.is_outdated(state, cold_s));
    let mixed = warm.advance(state, LIMITS, cold_s);
    assert_eq!([SSD, HDD].map(|class| mixed.incoming(class).chunks), [1, 1]);
    let cold = mixed.advance(state, LIMITS, cold_s + 2 * HOUR_S);
    assert_eq!([SSD, HDD].map(|class| cold.incoming(class).chunks), [0, 2]);
    assert!(!cold.is_outdated(state, u32::MAX));
}

#[test]
fn large_scan_starts_over_for_cold_chunks_only_at_intervals() {
    let mut cluster = Cluster::new();
    cluster.set_cold_after(24 * HOUR_S);
    cluster.write(1, &[1, 2, 3]);
    let cold_s = cluster.now_s() + 24 * HOUR_S;
    let state = &cluster.state;
    let finish = |previous: &ClassReport, now_s| {
        let mut report = previous.advance(state, TINY, now_s);
        while report.is_unfinished() {
            report = report.advance(state, TINY, now_s);
        }
        report
    };
    let started_s = cold_s - 1;
    let report = finish(&ClassReport::default(), started_s);
    let report = finish(&report, started_s + HOUR_S - 1);
    assert_eq!(report.incoming(HDD).chunks, 0);
    let report = finish(&report, started_s + HOUR_S);
    assert_eq!(report.incoming(HDD).chunks, 1);
}

#[test]
fn files_depend_on_a_class_that_has_all_their_live_replicas() {
    let mut cluster = Cluster::new();
    cluster.must(Command::SetTrashRetentionNs(1 << 50));
    cluster.set_cold_after(1000 * HOUR_S);
    cluster.write(1, &[1, 2, 3]);
    cluster.write(2, &[1, 2, 4]);
    cluster.write(3, &[4, 5]);
    // A chunk in the trash is not counted, and belongs on no class.
    cluster.write(4, &[4, 5]);
    cluster.unlink(4).expect("exists");
    let report = scan_classes(&cluster.state, cluster.now_s());
    assert_eq!([SSD, HDD].map(|c| dependent_chunks(&report, c)), [1, 1]);
    assert!(report.to_move(None).eq([chunk(2), chunk(3)]));
    assert!(report.trash_on(HDD, None).eq([chunk(4)]));
    assert_eq!(report.trash_on(SSD, None).count(), 0);
    let (group, _) = report.dependent(HDD).next().expect("is counted");
    let subvolume = cluster.state.chunks().subvolume_of_group(group);
    assert_eq!(subvolume.map(|found| found.id), Some(cluster.subvolume));

    // Repair, and not a move, replaces the replica on a dead node.
    cluster.kill(4);
    assert!(report.is_outdated(&cluster.state, cluster.now_s()));
    let report = report.advance(&cluster.state, LIMITS, cluster.now_s());
    assert_eq!([SSD, HDD].map(|c| dependent_chunks(&report, c)), [2, 1]);
    assert!(report.to_move(None).eq([chunk(3)]));
}

/// Checks which chunks are trash on `hdd`, and that all others up to chunk 5 are to leave that
/// class.
#[track_caller]
fn assert_trash(cluster: &Cluster, reports: &mut FollowingReports, expected: &[u8]) {
    reports.verify(&cluster.state);
    let report = scan_classes(&cluster.state, CLASS_TIME_S);
    let trash = Vec::from_iter(report.trash_on(HDD, None).map(|id| id.0[0]));
    assert_eq!(trash, expected);
    let live = (1..=5).filter(|n| !expected.contains(n));
    assert!(report.to_move(None).eq(live.map(chunk)));
}

#[test]
fn chunks_that_only_removed_trees_need_are_trash() {
    let mut cluster = Cluster::new();
    cluster.must(Command::SetTrashRetentionNs(1 << 50));
    cluster.set_cold_after(1000 * HOUR_S);
    let tree = cluster.mkdir(InodeId::ROOT, "tree");
    let inner = cluster.mkdir(tree, "inner");
    let other = cluster.mkdir(InodeId::ROOT, "other");
    let nodes = [1, 2, 4];
    let large = cluster.create(inner, 1, |file| {
        append_chunks(file, &[1, 2, 3].map(chunk), &nodes)
    });
    let [linked, cloned] =
        [4, 5].map(|n| cluster.create(tree, n, |file| append_chunks(file, &[chunk(n)], &nodes)));
    for (ino, parent) in [(large, tree), (linked, other)] {
        let link = Op::Link(v1::Link {
            ino: ino.0,
            parent: parent.0,
            name: "link".into(),
        });
        cluster.mutate(link).expect("is free");
    }
    cluster.create(InodeId::ROOT, 6, |mut file| {
        file.edits.push(Edit::Copy {
            source: cloned,
            source_offset: 0,
            offset: 0,
            length: CHUNK_LENGTH.into(),
        });
        file
    });
    let mut reports = FollowingReports::default();
    assert_trash(&cluster, &mut reports, &[]);

    cluster.remove_tree("tree");
    assert_trash(&cluster, &mut reports, &[1, 2, 3]);
    cluster.unlink(6).expect("exists");
    assert_trash(&cluster, &mut reports, &[1, 2, 3, 5]);
    cluster.remove_tree("other");
    assert_trash(&cluster, &mut reports, &[1, 2, 3, 4, 5]);

    // A new leader never lists a chunk to be moved back.
    let mut report = ClassReport::default().advance(&cluster.state, TINY, CLASS_TIME_S);
    while report.is_unfinished() {
        assert_eq!(report.to_move(None).count(), 0);
        report = report.advance(&cluster.state, TINY, CLASS_TIME_S);
    }

    // The number of removed trees is the same after these two changes.
    let restore = Op::Restore(v1::Restore {
        id: other.0,
        parent: InodeId::ROOT.0,
        name: "other".into(),
        is_relocation: false,
    });
    cluster.mutate(restore).expect("is in the trash");
    let third = cluster.mkdir(InodeId::ROOT, "third");
    cluster.mkdir(third, "inner");
    cluster.remove_tree("third");
    assert!(reports.classes.is_outdated(&cluster.state, CLASS_TIME_S));
    assert_trash(&cluster, &mut reports, &[1, 2, 3, 5]);

    // Only the next periodic walk finds a name that an open file has gained.
    let link = Op::Link(v1::Link {
        ino: cloned.0,
        parent: InodeId::ROOT.0,
        name: "link".into(),
    });
    cluster.mutate(link).expect("is free");
    let later_s = CLASS_TIME_S + HOUR_S;
    let report = reports.classes.advance(&cluster.state, LIMITS, later_s);
    assert!(report.to_move(None).eq([chunk(4), chunk(5)]));
}

#[test]
fn every_chunk_outside_its_class_is_listed_in_turn() {
    let mut cluster = Cluster::new();
    cluster.set_cold_after(1000 * HOUR_S);
    (1..=20).for_each(|n| cluster.write(n, &[1, 2, 4]));
    let mut reports = FollowingReports::default();
    for remaining in (1..=20).rev() {
        reports.verify(&cluster.state);
        assert_eq!(reports.classes.incoming(SSD).chunks, remaining);
        let id = reports.classes.to_move(None).next().expect("is listed");
        cluster.add_replica(id.0[0], 3);
        cluster.lose_replica(id.0[0], 4);
    }
    reports.verify(&cluster.state);
    assert_eq!(dependent_chunks(&reports.classes, SSD), 20);
}

/// Counts the replicas of a chunk on the nodes for which `condition` holds.
fn count_replicas(
    state: &MetaState,
    chunk: &ChunkRecord,
    condition: impl Fn(&dfs_fsm::StorageNode) -> bool,
) -> u64 {
    let holders = state
        .cluster()
        .nodes()
        .iter()
        .filter(|node| chunk.replicas.contains(&node.id));
    holders.filter(|node| condition(node)).count() as u64
}

fn is_live(node: &dfs_fsm::StorageNode) -> bool {
    node.is_member() && node.health != NodeLiveness::Dead
}

/// Compares the redundancy report with a count over all chunks.
fn verify_redundancy(state: &MetaState) {
    let mut stats = RedundancyStats::default();
    let mut under_replicated = Vec::new();
    let mut over_replicated = Vec::new();
    let bytes = u64::from(CHUNK_LENGTH);
    for (id, chunk) in state.chunks().records_after(None) {
        let wanted = u64::from(state.chunks().replication_of(chunk.subvolume));
        let live = count_replicas(state, &chunk, is_live);
        let counted = count_replicas(state, &chunk, |node| is_live(node) && !node.is_draining());
        let is_degraded = (1..wanted).contains(&live);
        if counted < wanted {
            stats.queued += 1;
            under_replicated.push((live as u32, id));
        }
        if counted > wanted {
            stats.over_replicated += 1;
            stats.excess_bytes += (counted - wanted) * bytes;
            over_replicated.push(id);
        }
        if chunk.usage() == dfs_fsm::ChunkUsage::Trash {
            stats.trash_missing += u64::from(live == 0);
            stats.trash_under_replicated += u64::from(is_degraded);
            stats.trash_endangered += u64::from(is_degraded && live == 1);
        }
        if chunk.is_retained() {
            stats.chunks += 1;
            stats.by_live[live.min(4) as usize] += ChunkTotals::one(CHUNK_LENGTH);
            stats.full += u64::from(live >= wanted);
            stats.moving += u64::from(live >= wanted && counted < wanted);
            stats.under_replicated += u64::from(is_degraded);
            stats.endangered += u64::from(is_degraded && live == 1);
            stats.missing += u64::from(live == 0);
            stats.missing_replicas += u64::from(live > 0) * wanted.saturating_sub(counted);
        }
    }
    stats.missing_bytes = stats.missing_replicas * bytes;
    under_replicated.sort_unstable();

    let report = scan(state);
    assert_eq!(*report.stats(), stats);
    assert_eq!(
        Vec::from_iter(report.under_replicated(None)),
        under_replicated
    );
    assert_eq!(
        Vec::from_iter(report.over_replicated(None)),
        over_replicated
    );
    for node in state.cluster().nodes().iter() {
        let held = |id: &ChunkId| state.chunks().ids_on(node.id, None).any(|held| held == *id);
        let remaining = under_replicated.iter().filter(|(_, id)| held(id)).count();
        assert_eq!(
            report.drain_remaining(node.id).map(|totals| totals.chunks),
            (is_live(node) && node.is_draining()).then_some(remaining as u64)
        );
    }
}

/// Compares the risk report with a count over all chunks of each node.
fn verify_risks(state: &MetaState) {
    let report = RiskReport::scan(state);
    for node in state.cluster().nodes().iter() {
        let mut risk = NodeRisk::default();
        let mut impact = NodeImpact::default();
        for (_, chunk) in state.chunks().records_on(node.id, None) {
            impact.add(state, node.id, &chunk);
            let survivors = count_replicas(state, &chunk, |other| {
                other.id != node.id && other.is_member() && other.health == NodeLiveness::Alive
            });
            match survivors {
                _ if !chunk.is_retained() || !is_live(node) => {}
                0 => risk.lost += ChunkTotals::one(CHUNK_LENGTH),
                1 => risk.endangered += ChunkTotals::one(CHUNK_LENGTH),
                _ => {}
            }
        }
        assert_eq!(report.risk(node.id), risk);
        let reported = report.impact(state, node.id).expect("is current");
        assert_eq!(reported.lost, impact.lost);
        assert_eq!(reported.endangered, impact.endangered);
        if node.replica_class() != ReplicaClass::Counted {
            assert_eq!(reported, impact);
        }
    }
}

/// The dead and draining nodes on which no chunk depends, with their dependency versions.
fn removable_nodes(state: &MetaState) -> Vec<(NodeId, u64)> {
    state
        .cluster()
        .nodes()
        .iter()
        .filter(|node| node.replica_class() != ReplicaClass::Counted)
        .filter(|node| {
            let mut chunks = state.chunks().records_on(node.id, None);
            chunks.all(|(_, chunk)| !state.chunks().redundancy_of(&chunk).is_under_replicated())
        })
        .map(|node| {
            (
                node.id,
                state.chunks().summary().dependency_version(node.id),
            )
        })
        .collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    #[ignore = "slow"]
    fn scans_agree_with_a_count_over_all_chunks(
        steps in prop::collection::vec((0..25_u8, 1..=NODES, 1..=8_u8, 0..32_u32), 1..60),
    ) {
        let mut cluster = Cluster::new();
        let mut reports = FollowingReports::default();
        for (kind, node, n, mask) in steps {
            let removable = removable_nodes(&cluster.state);
            // The state machine rejects some of these commands.
            match kind {
                0..5 => {
                    let nodes = (1..=NODES).filter(|id| mask >> (id - 1) & 1 == 1);
                    cluster.write(n, &Vec::from_iter(nodes));
                }
                5 | 6 => drop(cluster.unlink(n)),
                7 | 8 => cluster.add_replica(n, node),
                9 | 10 => cluster.lose_replica(n, node),
                11 => drop(cluster.set_health(node, NodeLiveness::Dead)),
                12 => drop(cluster.set_health(node, NodeLiveness::Suspect)),
                13 => drop(cluster.set_health(node, NodeLiveness::Alive)),
                14 => drop(cluster.administer(node, Action::Drain)),
                15 => drop(cluster.administer(node, Action::Undrain)),
                16 => drop(cluster.administer(NODES, Action::ForceRemove)),
                17 => drop(cluster.must(Command::SetReplication(v1::ClusterSettings { chunk_size: 0, replication: node, write_quorum: 1 }))),
                18 | 19 => cluster.set_replica_policy(Some(node).filter(|node| *node < NODES)),
                20 => cluster.snapshot(),
                21 | 22 => cluster.set_cold_after(mask * HOUR_S),
                23 => cluster.edit_policy(|policy| policy.classes.class = [None, Some(SSD), Some(HDD)][mask as usize % 3]),
                _ => drop(cluster.must(Command::SetTrashRetentionNs(i64::from(mask % 2) << 50))),
            }
            verify_redundancy(&cluster.state);
            verify_risks(&cluster.state);
            match mask % 4 {
                0 => reports.verify(&cluster.state),
                1 => {}
                _ => reports.step(&cluster.state),
            }
            let still_removable = removable_nodes(&cluster.state);
            for (node, version) in removable {
                prop_assert!(
                    cluster.state.chunks().summary().dependency_version(node) != version
                        || still_removable.contains(&(node, version)),
                    "a chunk depends on node {}, but its version is unchanged", node
                );
            }
        }
    }
}
