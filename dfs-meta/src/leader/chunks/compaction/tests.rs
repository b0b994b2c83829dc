//! Runs the planner against the real state machine, with a simulated clock.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use dfs_fsm::{ChunkRecord, ClusterSettings, Command, CommandBatch, CommandReply, MetaState};
use dfs_proto::{
    convert::id_bytes,
    v1::{self, log_subvolume::Change, mutate_request::Op},
};
use dfs_types::{
    ChunkId, ChunkRef, ChunkSlice, Extent, InodeId, NodeId, SessionId, SubvolumeId, UploadId,
    commit::{Edit, FileCommit},
    credential::Capability,
    layout::Replicas,
    subvolume::SubvolumePolicy,
};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use super::{
    planner::CompactionPlanner,
    survey::{CopyProblem, PolicySurvey, QUEUE_FILES_MAX, RETRY_DELAY, STALL_TIME},
};
use crate::{
    leader::{
        chunks::jobs::{
            spec::{JobKind, JobSpec},
            table::{Job, JobOutcome, JobTable},
        },
        settings::{CompactionSettings, LeaderSettings},
    },
    test_support::commit_all,
};

const MIB: u64 = 1 << 20;
const PAGE: u32 = 4096;
const TICK: Duration = Duration::from_millis(500);
const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

struct Cluster {
    state: MetaState,
    planner: CompactionPlanner,
    table: JobTable,
    now: Instant,
    session: SessionId,
    seq: u64,
    /// The cluster time of the next command.
    now_ns: i64,
    /// Every chunk that was ever stored.
    chunks: Vec<ChunkId>,
}

impl Cluster {
    fn new(settings: CompactionSettings) -> Self {
        Self::with_nodes(settings, &NODES, 3)
    }

    fn with_nodes(settings: CompactionSettings, nodes: &[NodeId], replication: u32) -> Self {
        let now = Instant::now();
        let mut cluster = Self {
            state: MetaState::default(),
            planner: CompactionPlanner::new(settings.clone(), now),
            table: JobTable::new(
                &LeaderSettings {
                    compaction: settings,
                    ..LeaderSettings::default()
                },
                0,
                now,
            ),
            now,
            session: SessionId(0),
            seq: 0,
            now_ns: 1,
            chunks: Vec::new(),
        };
        cluster.apply(Command::InitCluster(v1::LogInitCluster {
            cluster_id: id_bytes(&[1; 16]),
            settings: Some(
                ClusterSettings {
                    replication,
                    write_quorum: replication / 2 + 1,
                    ..ClusterSettings::default()
                }
                .into(),
            ),
        }));
        for &NodeId(number) in nodes {
            cluster.apply(Command::RegisterNode(v1::RegisterNodeRequest {
                node_uuid: id_bytes(&[number as u8; 16]),
                name: format!("storage-{number}"),
                address: format!("10.0.0.{number}:4000"),
                rack: String::new(),
                capacity_bytes: 1 << 50,
                incarnation: 1,
                ..Default::default()
            }));
        }
        let CommandReply::Session { session } =
            cluster.apply(Command::OpenSession(v1::LogOpenSession {
                client_id: id_bytes(&[9; 16]),
                description: String::new(),
                credential: Some((&crate::test_support::unrestricted()).into()),
            }))
        else {
            panic!("no session");
        };
        cluster.session = session;
        cluster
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

    fn create_in(&mut self, dir: InodeId, name: &str) -> InodeId {
        let CommandReply::Mutated { attr, .. } = self.mutate(Op::Mknod(v1::Mknod {
            parent: dir.0,
            name: name.to_owned().into(),
            kind: v1::FileKind::File.into(),
            mode: 0o644,
            umask: 0,
            uid: 0,
            gid: 0,
            rdev: 0,
        })) else {
            panic!("no inode");
        };
        attr.ino
    }

    /// Creates a file, and writes `size` bytes in full chunks from `offset` on.
    fn create(&mut self, name: &str, offset: u64, size: u64) -> InodeId {
        let ino = self.create_in(InodeId::ROOT, name);
        for start in (offset..offset + size).step_by(4 << 20) {
            self.write(ino, &[start], 4 << 20);
        }
        ino
    }

    fn store(&mut self, length: u32) -> ChunkRef {
        let id = ChunkId::derive(UploadId([1; 16]), self.chunks.len() as u64, 0);
        self.chunks.push(id);
        ChunkRef {
            id,
            length,
            sha256: [1; 32],
            replicas: NODES.into(),
            capability: Capability::NONE,
        }
    }

    fn commit(&mut self, ino: InodeId, chunks: Vec<ChunkRef>, edits: Vec<Edit>) {
        let files = vec![FileCommit {
            chunks,
            edits,
            ..FileCommit::new(ino)
        }];
        let reply = self.mutate(commit_all(&files));
        assert!(matches!(&reply, CommandReply::Committed { files } if files[0].is_ok()));
        self.planner.file_written(ino, &self.state, self.now);
    }

    /// Writes `length` bytes at each offset, packed into one chunk.
    fn write(&mut self, ino: InodeId, offsets: &[u64], length: u32) {
        let chunk = self.store(offsets.len() as u32 * length);
        let edits = (0..).zip(offsets).map(|(index, offset)| {
            Edit::Write(Extent {
                offset: *offset,
                data: ChunkSlice {
                    chunk: 0,
                    offset: index * length,
                    length,
                },
            })
        });
        self.commit(ino, vec![chunk], edits.collect());
    }

    /// Creates a file with `count` pages in each of its first `windows` windows, one chunk each.
    fn create_fragmented(&mut self, name: &str, windows: u64, count: u64) -> InodeId {
        let ino = self.create(name, 0, 0);
        for window in 0..windows {
            for page in 0..count {
                self.write(ino, &[window * 4 * MIB + page * u64::from(PAGE)], PAGE);
            }
        }
        ino
    }

    /// Plans a round that places every new chunk on `targets`.
    fn plan_on(&mut self, targets: &[NodeId]) {
        let Self {
            state,
            planner,
            table,
            now,
            ..
        } = self;
        table.expire(*now, |_| None);
        table.refill(state.cluster().header().repair_limits, *now);
        planner.scan(state, *now);
        let mut place = |_, _| Some(Replicas::from(targets));
        let mut round = planner.begin_round(state, table, *now, &mut place);
        while let Some(job) = planner.next_job(&mut round, table) {
            let chunk = ChunkId::of_compaction(job.upload_id);
            assert!(table.insert(chunk, JobSpec::Compaction(job), *now));
        }
    }

    /// Plans a round, and returns the jobs that it sends to the nodes.
    fn plan(&mut self) -> Vec<Job> {
        self.plan_on(&NODES);
        let mut jobs = Vec::new();
        for node in NODES {
            jobs.extend(self.table.issue(node, self.now, |_, _| true));
        }
        jobs
    }

    /// Advances the clock until there are jobs.
    fn wait_for_jobs(&mut self) -> Vec<Job> {
        for _ in 0..1000 {
            self.now += TICK;
            let jobs = self.plan();
            if !jobs.is_empty() {
                return jobs;
            }
        }
        panic!("no jobs were planned");
    }

    /// Advances the clock by a tick, and completes all jobs that are planned in it.
    fn tick(&mut self) {
        self.now += TICK;
        loop {
            let jobs = self.plan();
            if jobs.is_empty() {
                return;
            }
            for job in jobs {
                let spec = job.spec().as_compaction().expect("a compaction");
                let accepted = self
                    .table
                    .accept_result(spec.targets[0], job.id(), self.now);
                assert!(accepted.is_some());
                let bytes = job.spec().length().into();
                let chunk = self.store(job.spec().length());
                let reply =
                    self.apply(dfs_fsm::compaction_command(spec.ino, &chunk, &spec.sources));
                assert_eq!(reply, CommandReply::Compacted { bytes });
                self.table
                    .finish(job.chunk(), job.id(), JobOutcome::Succeeded, self.now);
            }
        }
    }

    fn settle(&mut self) {
        for _ in 0..1000 {
            self.tick();
            if self.planner.backlog() == 0 {
                return;
            }
        }
        panic!(
            "compaction does not settle: {} files",
            self.planner.backlog()
        );
    }

    /// Creates a subvolume below the root, and returns its directory and its id.
    fn subvolume(&mut self, name: &str, replicas: u32) -> (InodeId, SubvolumeId) {
        let dir = self.mkdir(name);
        (dir, self.convert(dir, replicas))
    }

    fn mkdir(&mut self, name: &str) -> InodeId {
        let CommandReply::Mutated { attr, .. } = self.mutate(Op::Mkdir(v1::Mkdir {
            parent: InodeId::ROOT.0,
            name: name.to_owned().into(),
            mode: 0o755,
            ..v1::Mkdir::default()
        })) else {
            panic!("no directory");
        };
        attr.ino
    }

    fn convert(&mut self, dir: InodeId, replicas: u32) -> SubvolumeId {
        let create = v1::LogSubvolume::new(SubvolumeId::NONE, Change::Create(dir.0));
        let CommandReply::Subvolume { id } = self.apply(Command::Subvolume(create)) else {
            panic!("no subvolume");
        };
        self.set_replicas(id, replicas);
        id
    }

    fn set_replicas(&mut self, id: SubvolumeId, replicas: u32) {
        let policy = SubvolumePolicy {
            replicas: Some(replicas),
            ..SubvolumePolicy::default()
        };
        let change = v1::LogSubvolume::new(id, Change::SetPolicy(policy.into()));
        self.apply(Command::Subvolume(change));
    }

    /// Clones a file without telling the planner, which thus depends on the survey.
    fn clone_into(&mut self, source: InodeId, dir: InodeId, name: &str) -> InodeId {
        let ino = self.create_in(dir, name);
        let edits = vec![Edit::Copy {
            source,
            source_offset: 0,
            offset: 0,
            length: u64::MAX,
        }];
        let file = FileCommit {
            edits,
            ..FileCommit::new(ino)
        };
        let reply = self.mutate(commit_all(&[file]));
        assert!(matches!(&reply, CommandReply::Committed { files } if files[0].is_ok()));
        ino
    }

    fn is_following_policies(&self, survey: &mut PolicySurvey) -> bool {
        survey.advance(&self.state, self.now);
        let version = self.state.chunks().summary().chunks_version();
        !survey.is_examining(version) && survey.waiting(self.now).is_empty()
    }

    /// Runs the survey and the planner until the survey reports that nothing is left. The planner's
    /// scan over all files does not start in that time.
    fn follow_policies(&mut self, survey: &mut PolicySurvey) {
        let settings = CompactionSettings {
            idle_time: Duration::from_secs(3600),
            ..CompactionSettings::default()
        };
        self.planner = CompactionPlanner::new(settings, self.now);
        for _ in 0..100 {
            let is_done = self.is_following_policies(survey);
            if let Some(update) = survey.take_update(&self.state) {
                self.apply(Command::UpdateClonedFiles(update));
            }
            if is_done {
                return;
            }
            for ino in survey.waiting_inodes() {
                self.planner.file_off_policy(ino, self.now);
            }
            self.tick();
        }
        panic!("files still follow other policies");
    }

    /// Returns the replication factor of the first chunk of a file.
    fn factor_of(&self, ino: InodeId) -> u32 {
        let chunk = self.first_chunk(ino);
        self.state.chunks().replication_of(chunk.subvolume)
    }

    fn first_chunk(&self, ino: InodeId) -> ChunkRecord {
        let extent = self.state.namespace().extents(ino, 0).next();
        let chunk = self.state.chunks().get(extent.expect("has data").chunk);
        chunk.expect("is recorded")
    }

    fn compacted_bytes(&self) -> u64 {
        self.table.meter(JobKind::Compaction).totals().1
    }

    fn stored_bytes(&self) -> u64 {
        let records = self
            .chunks
            .iter()
            .filter_map(|id| self.state.chunks().get(*id));
        records.map(|record| u64::from(record.length)).sum()
    }
}

fn cluster() -> Cluster {
    Cluster::new(CompactionSettings::default())
}

fn random_page(rng: &mut StdRng, size: u64) -> u64 {
    rng.random_range(0..size / u64::from(PAGE)) * u64::from(PAGE)
}

#[test]
#[ignore = "slow"]
fn random_overwrites_have_bounded_write_and_space_amplification() {
    let mut cluster = cluster();
    let ino = cluster.create("db", 0, 64 * MIB);
    let mut rng = StdRng::seed_from_u64(1);
    for count in 1..=20_000 {
        cluster.write(ino, &[random_page(&mut rng, 64 * MIB)], PAGE);
        if count % 200 == 0 {
            cluster.tick();
            assert!(cluster.state.namespace().extent_count(ino) < 16 * 700);
        }
    }
    cluster.settle();

    let written = 20_000 * u64::from(PAGE);
    assert!(cluster.compacted_bytes() <= 4 * written);
    assert!(cluster.stored_bytes() <= 80 * MIB);
    assert!(cluster.state.namespace().extent_count(ino) <= 16 * 65);
}

#[test]
fn packed_scattered_writes_do_not_keep_dead_chunks() {
    let mut cluster = cluster();
    let ino = cluster.create("db", 0, 64 * MIB);
    let everywhere: Vec<u64> = (0..16).map(|window| window * 4 * MIB).collect();
    cluster.write(ino, &everywhere, 256 << 10);
    cluster.settle();
    assert_eq!(cluster.compacted_bytes(), 0);

    // These writes do not touch the window that keeps the packed chunk alive.
    let packed = cluster.chunks[cluster.chunks.len() - 1];
    cluster.write(ino, &everywhere[1..], 256 << 10);
    cluster.settle();
    assert!(cluster.state.chunks().get(packed).is_none());
    assert_eq!(cluster.compacted_bytes(), 256 << 10);
}

#[test]
#[ignore = "slow"]
fn log_is_not_rewritten_quadratically() {
    // One writer keeps the file busy. The other lets it become idle after every few records.
    for (records, records_per_pause, ticks) in [(20_000, 100, 1), (4_000, 20, 25)] {
        let mut cluster = cluster();
        let ino = cluster.create("log", 0, 0);
        for record in 0..records {
            cluster.write(ino, &[record * 200], 200);
            if record % records_per_pause == 0 {
                (0..ticks).for_each(|_| cluster.tick());
            }
        }
        cluster.settle();
        let size = records * 200;
        assert!(cluster.compacted_bytes() <= 8 * size);
        assert_eq!(cluster.stored_bytes(), size);
        assert!(cluster.state.namespace().extent_count(ino) <= 64);
    }
}

#[test]
fn truncation_and_hole_punching_return_space() {
    let mut cluster = cluster();
    let ino = cluster.create("file", 0, 8 * MIB);
    let hole = Edit::PunchHole {
        offset: MIB,
        length: 2 * MIB,
    };
    let truncate = Edit::Truncate { size: 5 * MIB };
    cluster.commit(ino, Vec::new(), vec![hole, truncate]);
    cluster.settle();
    assert_eq!(cluster.stored_bytes(), 3 * MIB);
    assert_eq!(cluster.compacted_bytes(), 3 * MIB);
}

#[test]
fn compaction_does_not_propagate_through_unaligned_chunks() {
    let mut cluster = cluster();
    let ino = cluster.create("file", 2 * MIB, 256 * MIB);
    for page in 0..100 {
        cluster.write(ino, &[128 * MIB + page * 40_960], PAGE);
    }
    cluster.settle();
    assert_eq!(cluster.compacted_bytes(), 8 * MIB);
    assert_eq!(cluster.stored_bytes(), 256 * MIB);
}

#[test]
fn clones_and_unlinked_files_are_not_compacted() {
    let mut cluster = cluster();
    let source = cluster.create_fragmented("source", 1, 100);
    let clone = cluster.create("clone", 0, 0);
    let copy = Edit::Copy {
        source,
        source_offset: 0,
        offset: 0,
        length: u64::MAX,
    };
    cluster.commit(clone, Vec::new(), vec![copy]);
    cluster.create_fragmented("unlinked", 1, 100);
    cluster.mutate(Op::Unlink(v1::Unlink {
        parent: InodeId::ROOT.0,
        name: "unlinked".into(),
        ..v1::Unlink::default()
    }));
    cluster.settle();
    assert_eq!(cluster.compacted_bytes(), 0);
}

#[test]
fn new_leader_compacts_files_that_nobody_writes() {
    let mut cluster = cluster();
    for number in 0..1500 {
        cluster.create(&format!("empty-{number}"), 0, 0);
    }
    // More extents than one job may have.
    let ino = cluster.create("file", 0, 0);
    for record in 0..5000 {
        cluster.write(ino, &[record * 10], 10);
    }
    cluster.planner = CompactionPlanner::new(CompactionSettings::default(), cluster.now);
    (0..25).for_each(|_| cluster.tick());
    cluster.settle();
    assert_eq!(cluster.state.namespace().extent_count(ino), 3);
}

#[test]
fn rate_and_concurrency_are_limited() {
    let settings = CompactionSettings {
        bytes_per_s: Some(100 * u64::from(PAGE)),
        ..CompactionSettings::eager()
    };
    let mut slow = Cluster::new(settings);
    slow.create_fragmented("file", 10, 100);
    (0..8).for_each(|_| slow.tick());
    assert!((3..=5).contains(&slow.table.meter(JobKind::Compaction).totals().0));

    let mut fast = Cluster::new(CompactionSettings::eager());
    fast.create_fragmented("file", 10, 2);
    let limit = NODES.len() * CompactionSettings::eager().jobs_per_node;
    assert_eq!(fast.wait_for_jobs().len(), limit);
    fast.now += TICK;
    assert!(fast.plan().is_empty());
}

#[test]
fn compaction_does_not_reduce_the_number_of_live_replicas() {
    let mut cluster = Cluster::new(CompactionSettings::eager());
    cluster.create_fragmented("file", 1, 2);
    for _ in 0..4 {
        cluster.now += TICK;
        cluster.plan_on(&NODES[..2]);
    }
    assert_eq!(cluster.table.count(JobKind::Compaction), 0);
    assert_eq!(cluster.plan().len(), 1);
}

#[test]
fn verifier_is_another_node_unless_the_cluster_has_only_one() {
    let verifiers = |nodes: &[NodeId], suspect: &[NodeId]| {
        let mut cluster = Cluster::with_nodes(CompactionSettings::eager(), nodes, 1);
        cluster.create_fragmented("file", 1, 2);
        for node in suspect {
            cluster.apply(Command::SetNodeHealth(v1::LogNodeHealth {
                node_id: node.0,
                health: v1::NodeState::Suspect.into(),
                from: v1::NodeState::Alive.into(),
            }));
        }
        for _ in 0..4 {
            cluster.now += TICK;
            cluster.plan_on(&NODES[..1]);
        }
        let jobs = cluster.table.jobs(JobKind::Compaction);
        jobs.map(|job| job.spec().as_compaction().expect("a compaction").verifier)
            .collect::<Vec<_>>()
    };
    assert_eq!(verifiers(&NODES[..1], &[]), [None]);
    assert_eq!(verifiers(&NODES, &NODES[1..2]), [Some(NODES[2])]);
    assert_eq!(verifiers(&NODES, &NODES[1..]), []);
}

#[test]
fn result_is_accepted_once_and_only_from_the_running_job() {
    let mut cluster = cluster();
    cluster.create_fragmented("file", 1, 100);
    let job_timeout = CompactionSettings::default().job_timeout;

    let expired = cluster.wait_for_jobs().remove(0);
    let node = expired.spec().runners()[0];
    assert!(cluster.table.job(expired.chunk()).is_some());
    cluster.now += job_timeout;
    let accepted = cluster.table.accept_result(node, expired.id(), cluster.now);
    assert!(accepted.is_none());

    let lost = cluster.wait_for_jobs().remove(0);
    assert!(cluster.table.job(expired.chunk()).is_none());
    let failed_at = cluster.now;
    cluster.table.fail_lost_derivations(node, &[], failed_at);
    assert!(
        cluster
            .table
            .accept_result(node, lost.id(), failed_at)
            .is_none()
    );

    let job = cluster.wait_for_jobs().remove(0);
    let now = cluster.now;
    assert!(now >= failed_at + CompactionSettings::default().backoff);
    let table = &mut cluster.table;
    assert_eq!(table.failures(JobKind::Compaction), 2);
    table.fail_lost_derivations(node, &[job.id()], now);
    assert!(table.accept_result(NODES[1], job.id(), now).is_none());
    assert!(table.accept_result(node, job.id(), now).is_some());
    assert!(table.accept_result(node, job.id(), now).is_none());

    // The new chunk stays protected for as long as the proposal takes.
    table.expire(now + job_timeout * 2, |_| None);
    table.fail_lost_derivations(node, &[], now + job_timeout * 2);
    assert!(table.job(job.chunk()).is_some());
}

#[test]
fn job_that_is_never_collected_delays_its_file() {
    let mut cluster = cluster();
    cluster.create_fragmented("file", 1, 100);
    while cluster.table.count(JobKind::Compaction) == 0 {
        cluster.now += TICK;
        cluster.plan_on(&NODES);
    }
    let settings = CompactionSettings::default();
    cluster.now += settings.job_timeout + TICK;
    let expired_at = cluster.now;
    cluster.plan_on(&NODES);
    assert_eq!(cluster.table.failures(JobKind::Compaction), 1);
    cluster.wait_for_jobs();
    assert!(cluster.now >= expired_at + settings.backoff);
}

/// Returns a cluster that lists cloned files, and a file of one chunk outside of any subvolume.
fn cluster_with_file() -> (Cluster, InodeId) {
    let mut cluster = cluster();
    cluster.apply(Command::SetFeatureVersion(dfs_fsm::FEATURE_VERSION_MAX));
    let file = cluster.create("file", 0, 4 * MIB);
    (cluster, file)
}

#[test]
fn clone_is_copied_to_its_policy_and_keeps_its_age() {
    let (mut cluster, source) = cluster_with_file();
    let (scratch, _) = cluster.subvolume("scratch", 1);
    let clone = cluster.clone_into(source, scratch, "clone");
    let survey = &mut PolicySurvey::default();
    assert!(!cluster.is_following_policies(survey));
    assert_eq!(cluster.factor_of(clone), 3);

    cluster.now_ns += 100_000_000_000;
    cluster.follow_policies(survey);
    assert_eq!([source, clone].map(|ino| cluster.factor_of(ino)), [3, 1]);
    assert_eq!(cluster.compacted_bytes(), 4 * MIB);
    assert_eq!(cluster.first_chunk(clone).written_s, Some(0));
    let view = cluster.state.chunks().cloned_files();
    assert_eq!(view.queues(), [SubvolumeId::NONE]);
    assert_eq!(view.header().sweeps_requested, 0);
}

#[test]
fn source_and_its_earlier_clones_do_not_keep_a_stronger_policy() {
    let (mut cluster, source) = cluster_with_file();
    let sibling = cluster.clone_into(source, InodeId::ROOT, "sibling");
    let (vault, _) = cluster.subvolume("vault", 4);
    let clone = cluster.clone_into(source, vault, "clone");
    let files = [source, sibling, clone];
    assert_eq!(files.map(|ino| cluster.factor_of(ino)), [4, 4, 4]);
    cluster.follow_policies(&mut PolicySurvey::default());
    assert_eq!(files.map(|ino| cluster.factor_of(ino)), [3, 3, 4]);
}

#[test]
fn equal_policies_cause_no_copy_until_one_changes() {
    for replicas in [1, 3] {
        let (mut cluster, _) = cluster_with_file();
        let (first, _) = cluster.subvolume("first", replicas);
        let (second, second_id) = cluster.subvolume("second", replicas);
        cluster.subvolume("other", 2);
        let source = cluster.create_in(first, "source");
        cluster.write(source, &[0], 4 << 20);
        let clone = cluster.clone_into(source, second, "clone");
        let survey = &mut PolicySurvey::default();
        cluster.follow_policies(survey);
        assert_eq!(cluster.compacted_bytes(), 0);
        assert_eq!(cluster.factor_of(clone), replicas);

        cluster.set_replicas(second_id, 4);
        assert!(!cluster.is_following_policies(survey));
        assert!(survey.waiting(cluster.now)[0].is_under_protected);
        // A new leader knows nothing but the list.
        cluster.follow_policies(&mut PolicySurvey::default());
        let factors = [source, clone].map(|ino| cluster.factor_of(ino));
        assert_eq!(factors, [replicas, 4]);
    }
}

#[test]
fn clones_follow_the_creation_and_removal_of_a_subvolume_above_one() {
    let (mut cluster, outside) = cluster_with_file();
    let dir = cluster.mkdir("dir");
    let inside = cluster.clone_into(outside, dir, "clone");
    let id = cluster.convert(dir, 4);
    let survey = &mut PolicySurvey::default();
    cluster.follow_policies(survey);
    assert_eq!([outside, inside].map(|ino| cluster.factor_of(ino)), [3, 4]);

    let remove = v1::LogSubvolume::new(id, Change::Remove(v1::LogEmpty {}));
    cluster.apply(Command::Subvolume(remove));
    cluster.follow_policies(survey);
    assert_eq!([outside, inside].map(|ino| cluster.factor_of(ino)), [3, 3]);
    assert_eq!(cluster.compacted_bytes(), 4 * MIB);
}

#[test]
fn files_cloned_before_the_upgrade_are_found() {
    let mut cluster = cluster();
    let source = cluster.create("file", 0, 4 * MIB);
    let (scratch, _) = cluster.subvolume("scratch", 1);
    let clone = cluster.clone_into(source, scratch, "clone");
    cluster.apply(Command::SetFeatureVersion(dfs_fsm::FEATURE_VERSION_MAX));
    cluster.follow_policies(&mut PolicySurvey::default());
    assert_eq!([source, clone].map(|ino| cluster.factor_of(ino)), [3, 1]);
}

#[test]
fn copy_that_would_lose_replicas_is_reported_and_not_made() {
    let (mut cluster, source) = cluster_with_file();
    let (scratch, _) = cluster.subvolume("scratch", 2);
    let clone = cluster.clone_into(source, scratch, "clone");
    assert!(!cluster.planner.file_off_policy(clone, cluster.now));
    // The rate limit allows nothing in the first round.
    for _ in 0..2 {
        cluster.now += TICK;
        cluster.plan_on(&NODES[..1]);
    }
    assert_eq!(cluster.table.count(JobKind::Compaction), 0);
    assert!(cluster.planner.file_off_policy(clone, cluster.now));
}

#[test]
fn backlog_of_one_subvolume_does_not_hide_another() {
    let (mut cluster, source) = cluster_with_file();
    let (busy, _) = cluster.subvolume("busy", 1);
    let (quiet, _) = cluster.subvolume("quiet", 2);
    for number in 0..1000 {
        cluster.clone_into(source, busy, &number.to_string());
    }
    let last = cluster.clone_into(source, quiet, "clone");
    let mut survey = PolicySurvey::default();
    survey.advance(&cluster.state, cluster.now);
    let waiting = survey.waiting_inodes();
    assert!(waiting.contains(&last) && waiting.len() < 1000);
}

#[test]
fn files_that_cannot_be_copied_are_reported_and_let_the_others_pass() {
    for problem in [CopyProblem::NoPlacement, CopyProblem::JobFailed] {
        let (mut cluster, _) = cluster_with_file();
        let source = cluster.create("small", 0, 0);
        cluster.write(source, &[0], PAGE);
        let (scratch, _) = cluster.subvolume("scratch", 1);
        let stuck: BTreeMap<_, _> = (0..2 * QUEUE_FILES_MAX)
            .map(|number| cluster.clone_into(source, scratch, &number.to_string()))
            .map(|ino| (ino, problem))
            .collect();
        let last = cluster.clone_into(source, scratch, "last");
        let survey = &mut PolicySurvey::default();
        for _ in 0..3 {
            survey.advance(&cluster.state, cluster.now);
            survey.set_problems(&stuck, &cluster.state);
        }
        assert_eq!(survey.waiting_inodes(), [last]);
        assert_eq!(survey.take_released().len(), stuck.len());

        cluster.planner.file_off_policy(last, cluster.now);
        cluster.settle();
        assert_eq!(cluster.factor_of(last), 1);
        assert!(!cluster.is_following_policies(survey));
        let waiting = survey.waiting(cluster.now + STALL_TIME)[0];
        assert_eq!(waiting.count, stuck.len() as u64);
        assert_eq!(waiting.problem, Some(problem));
        assert!(stuck.contains_key(&waiting.example));

        cluster.now += RETRY_DELAY;
        cluster.follow_policies(survey);
        assert!(stuck.keys().all(|ino| cluster.factor_of(*ino) == 1));
    }
}

#[test]
fn files_with_lost_data_are_reported_and_let_the_others_pass() {
    let (mut cluster, damaged) = cluster_with_file();
    let intact = cluster.create("intact", 0, 4 * MIB);
    let (scratch, _) = cluster.subvolume("scratch", 1);
    for number in 0..QUEUE_FILES_MAX {
        cluster.clone_into(damaged, scratch, &number.to_string());
    }
    let last = cluster.clone_into(intact, scratch, "last");
    for node in NODES {
        let lost = v1::LogNodeChunks::new(node, &cluster.chunks[..1]);
        cluster.apply(Command::ReplicasLost(lost));
    }
    let mut survey = PolicySurvey::default();
    survey.advance(&cluster.state, cluster.now);
    survey.set_problems(&BTreeMap::new(), &cluster.state);
    survey.advance(&cluster.state, cluster.now);
    assert_eq!(survey.waiting_inodes(), [last]);
    let waiting = survey.waiting(cluster.now)[0];
    assert_eq!(waiting.problem, Some(CopyProblem::SourceLost));
    assert_ne!(waiting.example, last);
}
