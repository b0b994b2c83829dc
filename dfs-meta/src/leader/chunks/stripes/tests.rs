//! Runs the survey and the planner against the real state machine. Every job succeeds at once.

use std::{collections::BTreeMap, time::Instant};

use dfs_fsm::{ClusterSettings, Command, CommandBatch, CommandReply, MetaState};
use dfs_proto::{
    convert::{id_bytes, subvolume::storage_class_to_wire},
    v1::{self, mutate_request::Op},
};
use dfs_types::{
    ChunkId, ChunkRef, ChunkSlice, InodeId, NodeId, SessionId, UploadId,
    class::{ClassPolicy, StorageClass},
    commit::{Edit, FileCommit},
    credential::Capability,
    erasure::{ErasureMode, ErasurePolicy, ErasureScheme, Stripe},
    node::NodeState,
};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::IteratorRandom as _};

use super::{
    domains::check_topology,
    planner::StripePlanner,
    survey::{ChunkGrouping, StripeSurvey},
    totals, verification_of,
};
use crate::{
    leader::{
        chunks::{
            jobs::{spec::StripePurpose, table::JobTable},
            placement::candidate::Candidate,
            redundancy::tests::{FollowingReports, dependent_chunks, scan_classes},
        },
        settings::LeaderSettings,
    },
    test_support::commit_all,
};

const MIB: u32 = 1 << 20;
const SECOND_NS: i64 = 1_000_000_000;
const SSD: StorageClass = StorageClass::SSD;
const HDD: StorageClass = StorageClass::HDD;

fn scheme(text: &str) -> ErasureScheme {
    let mode = text.parse().ok();
    mode.and_then(ErasureMode::scheme).expect("a scheme")
}

/// Nodes on hosts of their own, as many in each rack as `racks` says.
fn candidates(racks: &[usize]) -> Vec<Candidate> {
    let racks = racks.iter().enumerate();
    let racks = racks.flat_map(|(rack, nodes)| std::iter::repeat_n(rack, *nodes));
    let nodes = (1..).zip(racks).map(|(id, rack)| Candidate {
        id: NodeId(id),
        state: NodeState::Alive,
        draining: false,
        rack: format!("rack-{rack}"),
        host: format!("host-{id}"),
        class: None,
        capacity_bytes: 1 << 40,
        used_bytes: 0,
        outstanding_bytes: 0,
        disks: 1,
        queue_length: 0,
        recently_failed: false,
    });
    nodes.collect()
}

struct Cluster {
    state: MetaState,
    nodes: Vec<Candidate>,
    now_ns: i64,
    session: SessionId,
    seq: u64,
    rng: StdRng,
    /// Every stripe that was ever created.
    stripes: Vec<Stripe>,
}

impl Cluster {
    fn new(racks: &[usize], mode: &str, after_s: u32) -> Self {
        let mut cluster = Self {
            state: MetaState::default(),
            nodes: candidates(racks),
            now_ns: SECOND_NS,
            session: SessionId(0),
            seq: 0,
            rng: StdRng::seed_from_u64(1),
            stripes: Vec::new(),
        };
        cluster.apply(Command::InitCluster(v1::LogInitCluster {
            cluster_id: id_bytes(&[1; 16]),
            settings: Some(ClusterSettings::default().into()),
        }));
        cluster.register_nodes();
        let CommandReply::Session { session } =
            cluster.apply(Command::OpenSession(v1::LogOpenSession {
                client_id: id_bytes(&[99; 16]),
                description: String::new(),
                credential: Some((&crate::test_support::unrestricted()).into()),
            }))
        else {
            panic!("no session");
        };
        cluster.session = session;
        cluster.apply(Command::SetErasurePolicy(
            ErasurePolicy {
                mode: Some(ErasureMode::On(scheme(mode))),
                after_s: Some(after_s),
            }
            .into(),
        ));
        cluster
    }

    fn register_nodes(&mut self) {
        for node in self.nodes.clone() {
            self.apply(Command::RegisterNode(v1::RegisterNodeRequest {
                node_uuid: id_bytes(&[node.id.0 as u8; 16]),
                name: node.host.clone(),
                address: format!("{}:4000", node.host),
                rack: node.rack,
                class: storage_class_to_wire(node.class),
                capacity_bytes: node.capacity_bytes,
                incarnation: 1,
                ..Default::default()
            }));
        }
    }

    /// Gives the first three nodes the class `ssd`, and the others `hdd`.
    fn assign_classes(&mut self) {
        for node in &mut self.nodes {
            node.class = Some(if node.id.0 <= 3 { SSD } else { HDD });
        }
        self.register_nodes();
    }

    /// Keeps chunks on `ssd` for 100 s, and then on `cold_class`.
    fn set_cold_class(&mut self, cold_class: StorageClass) {
        let policy = ClassPolicy {
            class: Some(SSD),
            cold_class: Some(cold_class),
            cold_after_s: Some(100),
        };
        self.apply(Command::SetClassPolicy(policy.into()));
    }

    fn apply(&mut self, command: Command) -> CommandReply {
        let mut results = self.state.apply(&CommandBatch {
            now_ns: self.now_ns,
            commands: vec![command],
        });
        results.remove(0).expect("the command is valid")
    }

    fn mutate(&mut self, op: Op) -> CommandReply {
        self.seq += 1;
        self.apply(Command::Mutate(v1::MutateRequest {
            session_id: self.session.0,
            seq: self.seq,
            acked: self.seq - 1,
            op: Some(op),
        }))
    }

    /// Creates a file with chunks of these lengths, each on three random nodes.
    fn create(&mut self, lengths: &[u32]) -> InodeId {
        let CommandReply::Mutated { attr, .. } = self.mutate(Op::Mknod(v1::Mknod {
            parent: InodeId::ROOT.0,
            name: self.seq.to_string().to_owned().into(),
            kind: v1::FileKind::File.into(),
            mode: 0o644,
            umask: 0,
            uid: 0,
            gid: 0,
            rdev: 0,
        })) else {
            panic!("no inode");
        };
        let upload = UploadId::generate(attr.ino);
        let mut file = FileCommit::new(attr.ino);
        for (index, &length) in (0..).zip(lengths) {
            let nodes = self.nodes.iter().map(|node| node.id);
            file.chunks.push(ChunkRef {
                id: ChunkId::derive(upload, index.into(), 0),
                length,
                sha256: [1; 32],
                replicas: nodes.sample(&mut self.rng, 3).into(),
                capability: Capability::NONE,
            });
            file.edits.push(Edit::Append(ChunkSlice {
                chunk: index,
                offset: 0,
                length,
            }));
        }
        self.commit(file);
        attr.ino
    }

    fn truncate(&mut self, ino: InodeId) {
        self.commit(FileCommit {
            edits: vec![Edit::Truncate { size: 0 }],
            ..FileCommit::new(ino)
        });
    }

    fn commit(&mut self, file: FileCommit) {
        let reply = self.mutate(commit_all(&[file]));
        assert!(matches!(&reply, CommandReply::Committed { files } if files[0].is_ok()));
    }

    /// Lets `seconds` pass, and does all the work that is due then.
    fn convert_after(&mut self, seconds: i64) {
        self.now_ns += seconds * SECOND_NS;
        let settings = LeaderSettings::default();
        let table = JobTable::new(&settings, 0, Instant::now());
        for _ in 0..10 {
            let survey = StripeSurvey::default().next(
                &self.state,
                &self.nodes,
                ChunkGrouping::ByFile,
                self.now_ns,
                self.rng.random(),
            );
            if survey.describe_work().is_none() {
                return;
            }
            for task in survey.tasks() {
                let mut planner =
                    StripePlanner::new(&settings, &self.state, &table, &mut self.nodes);
                let spec = planner.plan(task, &mut self.rng).expect("can be placed");
                assert_ne!(Some(spec.writer), spec.verifier);
                let data = spec
                    .outputs
                    .iter()
                    .filter(|(index, _)| *index < spec.stripe.data_count());
                let replicas = data.map(|(index, node)| (spec.stripe.members[*index].id, *node));
                let replicas: Vec<_> = replicas.collect();
                self.apply(Command::ReplicasAdded(v1::LogReplicas::new(&replicas)));
                let hashes = vec![[2; 32]; spec.stripe.parity().len()];
                let stripe = verification_of(&spec, &hashes).expect("complete").stripe;
                let StripePurpose::Encode { replaces, .. } = spec.purpose else {
                    panic!("the policy has not changed");
                };
                self.stripes.push(stripe.clone());
                self.apply(Command::CreateStripe(v1::LogCreateStripe {
                    stripe: Some((&stripe).into()),
                    replaces: Some(v1::LogStripeIds::new(&replaces)),
                }));
            }
        }
        panic!("the conversion does not settle");
    }

    /// The bytes on the disks per byte of those chunks that are large enough for stripes.
    fn overhead(&self) -> f64 {
        let sums = totals(&self.state);
        let encoded = sums.data_bytes + sums.parity_bytes + sums.dead_bytes;
        (encoded + 3 * sums.replicated_bytes) as f64
            / (sums.data_bytes + sums.replicated_bytes) as f64
    }
}

#[test]
fn topology_must_survive_the_loss_of_a_rack_or_host() {
    let check = |racks: &[usize], mode| check_topology(&candidates(racks), scheme(mode));
    for (racks, mode) in [
        (&[6][..], "4+2"),
        (&[2, 2, 2], "4+2"),
        (&[4, 4, 4, 2], "10+4"),
    ] {
        assert_eq!(check(racks, mode), Ok(()));
    }
    for (racks, mode, reason) in [
        (&[5][..], "4+2", "needs 6 storage nodes"),
        (&[10, 10], "4+2", "the racks then have room for 4"),
        (&[9, 9, 2], "6+3", "the racks then have room for 8"),
    ] {
        let error = check(racks, mode).expect_err(mode);
        assert!(error.contains(reason), "{error}");
    }
    let mut on_two_hosts = candidates(&[6]);
    for node in &mut on_two_hosts {
        node.host = (node.id.0 % 2).to_string();
    }
    let error = check_topology(&on_two_hosts, scheme("4+2")).expect_err("two hosts");
    assert!(error.contains("the hosts then have room for 4"), "{error}");
}

#[test]
fn no_rack_gets_more_than_m_members() {
    let mut cluster = Cluster::new(&[6, 3, 2], "4+2", 0);
    cluster.create(&[4 * MIB; 200]);
    cluster.convert_after(0);
    assert_eq!(cluster.stripes.len(), 50);
    for stripe in &cluster.stripes {
        let mut racks: BTreeMap<&str, usize> = BTreeMap::new();
        for member in &stripe.members {
            let node = &cluster.nodes[member.replicas[0].0 as usize - 1];
            *racks.entry(&node.rack).or_default() += 1;
        }
        assert_eq!(racks.into_values().max(), Some(2));
    }
}

#[test]
fn full_cluster_is_converted_by_mixing_files() {
    let mut cluster = Cluster::new(&[6], "4+2", 0);
    let nodes = cluster.nodes.clone();
    for half in nodes.chunks(3).cycle().take(8) {
        cluster.nodes = half.to_vec();
        cluster.create(&[MIB; 4]);
    }
    cluster.nodes = nodes;
    for node in &mut cluster.nodes {
        node.used_bytes = node.capacity_bytes;
    }
    let settings = LeaderSettings::default();
    let table = JobTable::new(&settings, 0, Instant::now());
    let Cluster {
        state,
        nodes,
        now_ns,
        rng,
        ..
    } = &mut cluster;
    let placeable = [ChunkGrouping::ByFile, ChunkGrouping::Random].map(|grouping| {
        let survey = StripeSurvey::default().next(state, nodes, grouping, *now_ns, 1);
        let mut planner = StripePlanner::new(&settings, state, &table, nodes);
        survey
            .tasks()
            .iter()
            .any(|task| planner.plan(task, rng).is_ok())
    });
    assert_eq!(placeable, [false, true]);
}

#[test]
fn only_cold_and_large_chunks_are_encoded() {
    let mut cluster = Cluster::new(&[6], "4+2", 100);
    cluster.create(&[MIB; 6]);
    cluster.create(&[MIB / 4 - 1; 4]);
    cluster.convert_after(99);
    assert_eq!(cluster.stripes.len(), 0);
    cluster.convert_after(1);
    assert_eq!(cluster.stripes.len(), 1);
    // No other chunks have arrived to fill the second stripe.
    cluster.convert_after(10);
    let lengths: Vec<usize> = cluster.stripes.iter().map(Stripe::data_count).collect();
    assert_eq!(lengths, [4, 2]);
}

/// Returns a cluster with three `ssd` and four `hdd` nodes, and eight new chunks on the former.
fn tiered_cluster(erasure_after_s: u32) -> Cluster {
    let mut cluster = Cluster::new(&[7], "2+1", erasure_after_s);
    cluster.assign_classes();
    cluster.set_cold_class(HDD);
    let cold_nodes = cluster.nodes.split_off(3);
    cluster.create(&[MIB; 8]);
    cluster.nodes.extend(cold_nodes);
    cluster
}

#[test]
fn chunks_are_encoded_onto_the_cold_class_once_both_ages_are_reached() {
    for (erasure_after_s, due_s) in [(0, 100), (200, 200)] {
        let mut cluster = tiered_cluster(erasure_after_s);
        cluster.convert_after(due_s - 1);
        assert_eq!(cluster.stripes.len(), 0);
        cluster.convert_after(1);
        assert_eq!(cluster.stripes.len(), 4);
        for member in cluster.stripes.iter().flat_map(|stripe| &stripe.members) {
            let node = &cluster.nodes[member.replicas[0].0 as usize - 1];
            assert_eq!(node.class, Some(HDD));
        }
    }
}

#[test]
fn encoding_waits_for_the_cold_class() {
    let mut cluster = tiered_cluster(0);
    for node in &mut cluster.nodes[5..] {
        node.state = NodeState::Dead;
    }
    cluster.convert_after(200);
    assert_eq!(cluster.stripes.len(), 0);
    let Cluster { state, nodes, .. } = &cluster;
    let now_ns = cluster.now_ns;
    let survey = StripeSurvey::default().next(state, nodes, ChunkGrouping::ByFile, now_ns, 1);
    let delay = survey.describe_delay(now_ns).expect("is blocked");
    assert!(delay.starts_with("on the class hdd, "), "{delay}");
    cluster.nodes[5].state = NodeState::Alive;
    cluster.convert_after(0);
    assert_eq!(cluster.stripes.len(), 4);
}

#[test]
fn class_report_counts_the_members_of_stripes() {
    // The incoming and the dependent chunks of `ssd` and `hdd`.
    let counts = |cluster: &Cluster| {
        let report = scan_classes(&cluster.state, 1000);
        [SSD, HDD].map(|c| (report.incoming(c).chunks, dependent_chunks(&report, c)))
    };
    let mut cluster = tiered_cluster(0);
    assert_eq!(counts(&cluster), [(0, 8), (8, 0)]);
    cluster.convert_after(100);
    assert_eq!(counts(&cluster), [(0, 0), (0, 8)]);
    // The parity moves too.
    cluster.set_cold_class(SSD);
    assert_eq!(counts(&cluster), [(12, 0), (0, 8)]);

    // With only its parity on `ssd`, a stripe still needs `hdd`.
    let stripe = cluster.stripes[0].clone();
    let mut move_member = |index: usize, to: u32| {
        let member = &stripe.members[index];
        let added = v1::LogReplicas::new(&[(member.id, NodeId(to))]);
        cluster.apply(Command::ReplicasAdded(added));
        let lost = v1::LogNodeChunks::new(member.replicas[0], &[member.id]);
        cluster.apply(Command::ReplicasLost(lost));
        counts(&cluster)
    };
    assert_eq!(move_member(2, 1), [(11, 0), (0, 8)]);
    move_member(0, 2);
    assert_eq!(move_member(1, 3), [(9, 2), (0, 6)]);
}

#[test]
fn files_that_fill_stripes_need_no_repacking() {
    let mut cluster = Cluster::new(&[7], "4+2", 0);
    let files: Vec<InodeId> = (0..20).map(|_| cluster.create(&[4 * MIB; 8])).collect();
    cluster.convert_after(10);
    files
        .iter()
        .step_by(2)
        .for_each(|ino| cluster.truncate(*ino));
    cluster.convert_after(10);
    assert_eq!(cluster.stripes.len(), 40);
    assert_eq!(cluster.overhead(), 1.5);
}

#[test]
fn next_survey_continues_where_the_last_one_has_stopped() {
    let mut cluster = Cluster::new(&[3], "2+1", 0);
    for _ in 0..3 {
        cluster.create(&[MIB; 3000]);
    }
    let next = |survey: &StripeSurvey| {
        let Cluster { state, nodes, .. } = &cluster;
        survey.next(state, nodes, ChunkGrouping::ByFile, cluster.now_ns, 1)
    };
    let first = next(&StripeSurvey::default());
    let second = next(&first);
    assert!(first.tasks().len() >= 2048 && second.tasks().len() >= 2048);
    assert!(
        second
            .tasks()
            .iter()
            .all(|task| !first.tasks().contains(task))
    );
}

#[test]
fn redundancy_reports_follow_the_changes_of_stripes() {
    let mut cluster = Cluster::new(&[8], "4+2", 0);
    let mut files: Vec<InodeId> = (0..20).map(|_| cluster.create(&[MIB; 2])).collect();
    let mut reports = FollowingReports::default();
    cluster.assign_classes();
    cluster.convert_after(10);
    cluster.apply(Command::SetNodeHealth(v1::LogNodeHealth {
        node_id: 8,
        health: v1::NodeState::Dead.into(),
        from: v1::NodeState::Alive.into(),
    }));
    cluster.nodes[7].state = NodeState::Dead;
    for round in 0..300 {
        if round == 100 {
            cluster.set_cold_class(HDD);
        }
        let chunks = cluster.state.chunks().records_after(None);
        let (id, chunk) = chunks.choose(&mut cluster.rng).expect("some are left");
        let node = NodeId(cluster.rng.random_range(1..8));
        match cluster.rng.random_range(0..10) {
            0 => files.push(cluster.create(&[MIB; 2])),
            1 => cluster.truncate(files.remove(0)),
            2 if round < 100 => cluster.convert_after(10),
            // These also make stripes crowded, and break some.
            3..7 if round >= 100 => {
                cluster.apply(Command::ReplicasAdded(v1::LogReplicas::new(&[(id, node)])));
            }
            7.. if round >= 100 && !chunk.replicas.is_empty() => {
                let lost = v1::LogNodeChunks::new(chunk.replicas[0], &[id]);
                cluster.apply(Command::ReplicasLost(lost));
            }
            _ => {}
        }
        reports.step(&cluster.state);
        if round % 50 == 49 {
            reports.verify(&cluster.state);
            reports = FollowingReports::default();
        }
    }
}

#[test]
fn space_stays_bounded_for_files_of_any_size() {
    for (mode, nodes) in [("2+1", 3), ("4+2", 7), ("6+3", 9), ("10+4", 15)] {
        let mut cluster = Cluster::new(&[nodes], mode, 0);
        let mut files = Vec::new();
        for _ in 0..1000 {
            let length = cluster.rng.random_range(MIB / 4..=4 * MIB);
            files.push(cluster.create(&[length]));
        }
        cluster.convert_after(10);
        assert!(cluster.overhead() <= 1.55, "{mode}: {}", cluster.overhead());
        for ino in files.into_iter().sample(&mut cluster.rng, 500) {
            cluster.truncate(ino);
        }
        cluster.convert_after(10);
        assert!(cluster.overhead() <= 1.8, "{mode}: {}", cluster.overhead());
    }
}
