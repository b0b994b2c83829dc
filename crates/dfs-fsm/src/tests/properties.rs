//! Runs random histories on the state machine and on the model. After every command, both must
//! return and show the same, all invariants must hold, the records must restore the state, and a
//! repetition must change nothing.

use std::collections::BTreeMap;

use dfs_proto::{
    convert::{id_bytes, state_to_wire},
    v1::{self, log_administer::Action, mutate_request::Op},
};
use dfs_types::{
    ErrorCode, FileKind, InodeId, NodeId, SessionId,
    commit::{Edit, FileCommit, NewLink},
    node::NodeLiveness,
};
use proptest::prelude::*;

use super::{
    checkpoints::{checkpoint, reopened},
    fixture::*,
    model::{Model, ModelResult, nodes::OUTDATED_VERSION},
};
use crate::{
    ApplyResult, Command, CommandBatch, CommandReply, EventKind, MetaState,
    apply::run_operation,
    query::inode,
    test_support::{MemoryStore, check},
};

/// A raw step. Its meaning depends on what exists when it is taken. Small numbers, so that proptest
/// can shrink it.
type Raw = [u8; 8];

const NAMES: [&str; 3] = ["a", "b", "c"];
const SESSIONS: u8 = 3;

struct History {
    fixture: Fixture,
    store: MemoryStore,
    model: Model,
    sessions: [SessionId; SESSIONS as usize],
    seqs: BTreeMap<SessionId, u64>,
    history: Vec<CommandBatch>,
    generations: BTreeMap<InodeId, u64>,
    /// Earlier events do not belong to the history.
    first_event: u64,
}

fn pick<T: Copy>(from: &[T], n: u8) -> Option<T> {
    from.get(usize::from(n) % from.len().max(1)).copied()
}

impl History {
    fn new() -> Self {
        let mut fixture = Fixture::new();
        let mut model = Model::new();
        let sessions = std::array::from_fn(|n| fixture.session(u8::try_from(n).expect("few") + 1));
        model.retention_ns = 1;
        fixture.must(Command::SetTrashRetentionNs(1));
        let first_event = fixture.state.cluster().events().last_seq();
        Self {
            fixture,
            store: MemoryStore::default(),
            model,
            sessions,
            seqs: BTreeMap::new(),
            history: Vec::new(),
            generations: BTreeMap::new(),
            first_event,
        }
    }

    fn directory(&self, n: u8) -> InodeId {
        let directories: Vec<u64> = self
            .model
            .inodes
            .keys()
            .copied()
            .filter(|ino| self.model.is_directory(*ino))
            .collect();
        if n >= 245 {
            InodeId(u64::from(n - 244))
        } else {
            InodeId(pick(&directories, n).unwrap_or(1))
        }
    }

    fn inode(&self, n: u8) -> InodeId {
        let all: Vec<u64> = self.model.inodes.keys().copied().collect();
        if n >= 250 {
            InodeId(u64::from(n))
        } else {
            InodeId(pick(&all, n).unwrap_or(1))
        }
    }

    /// Appends up to three chunks to a file, perhaps after truncating or replacing its content.
    fn commit_op(&self, raw: &Raw, mut file: FileCommit) -> Op {
        let nodes: Vec<u32> = (1..=4).filter(|node| raw[6] & (1 << node) != 0).collect();
        match raw[7] >> 6 {
            0 => file.replace = true,
            1 => {
                let kept = self.model.content(file.ino.0).len() as u64 / 2;
                file.edits.push(Edit::Truncate {
                    size: kept * u64::from(CHUNK_SIZE),
                });
            }
            _ => {}
        }
        let numbers = raw[3..6].iter().take(usize::from(raw[7] % 4));
        let chunks: Vec<_> = numbers.map(|n| stored(n % 6 + 1, &nodes)).collect();
        commit(appending(file, &chunks))
    }

    /// Creates a file with an unused inode number, or leases a number if there is none.
    fn create_op(&self, raw: &Raw, parent: InodeId, name: &str) -> Op {
        let unused =
            (1..self.model.next_ino).rfind(|ino| !self.generations.contains_key(&InodeId(*ino)));
        let ino = match unused {
            _ if raw[5] > 230 => self.inode(raw[4]),
            Some(ino) => InodeId(ino),
            None => return Op::LeaseInodes(v1::LeaseInodes { count: 1 }),
        };
        let mut file = creating(ino, parent, name);
        file.create.as_mut().expect("creates a file").link = match raw[5] % 8 {
            0 => NewLink::None,
            1 => NewLink::Trash,
            2..4 => NewLink::Exclusive,
            4..6 => NewLink::Replacing { umask: 0 },
            _ => NewLink::Shared,
        };
        self.commit_op(raw, file)
    }

    fn command(&mut self, raw: &Raw) -> Command {
        let session = self.sessions[usize::from(raw[1] % SESSIONS)];
        let node = NodeId(u32::from(raw[2] % 4) + 1);
        let chunk = chunk_id(raw[3] % 6 + 1);
        let op = match raw[0] % 46 {
            0..24 => self.op(raw),
            24..29 | 30 | 31 => self.commit_op(raw, FileCommit::new(self.inode(raw[2]))),
            29 => return Command::CloseSession(session.0),
            32 => {
                return Command::ReplicasAdded(v1::LogReplicas::new(&[(chunk, node)]));
            }
            33 => {
                return Command::ReplicasLost(v1::LogNodeChunks::new(node, &[chunk]));
            }
            34 | 35 => {
                let inodes: Vec<_> = raw[2..6].iter().map(|n| self.inode(*n)).collect();
                return Command::ReleaseInodes(inodes.as_slice().into());
            }
            36 => {
                let to_delete = self
                    .model
                    .to_delete
                    .iter()
                    .filter(|(holder, _)| *holder == node.0);
                return Command::ConfirmDeleted(v1::LogNodeChunks::new(
                    node,
                    &to_delete.map(|(_, n)| chunk_id(*n)).collect::<Vec<_>>(),
                ));
            }
            40 => {
                let ids: Vec<_> = raw[2..6].iter().map(|n| self.inode(*n)).collect();
                return Command::DropTrash(ids.as_slice().into());
            }
            41 => {
                return Command::SetTrashRetentionNs(i64::from(raw[2] % 4));
            }
            42..46 => {
                let trash: Vec<u64> = self.model.trash.keys().copied().collect();
                let id = InodeId(pick(&trash, raw[4]).unwrap_or(9999));
                let name = NAMES[usize::from(raw[3] % 3)].as_bytes().to_vec();
                Op::Restore(v1::Restore {
                    id: id.0,
                    parent: self.directory(raw[2]).0,
                    name: name.into(),
                    is_relocation: false,
                })
            }
            37 => {
                return Command::DeleteOrphans(v1::LogNodeChunks::new(node, &[chunk]));
            }
            38 => {
                let health = [
                    NodeLiveness::Alive,
                    NodeLiveness::Alive,
                    NodeLiveness::Suspect,
                    NodeLiveness::Dead,
                ][usize::from(raw[3] % 4)];
                return Command::SetNodeHealth(v1::LogNodeHealth {
                    node_id: node.0,
                    health: state_to_wire(health.into()).into(),
                    from: state_to_wire(self.model.nodes[&node.0].health.into()).into(),
                });
            }
            39 if raw[3].is_multiple_of(4) => {
                let change = match raw[4] % 3 {
                    0 => Command::StartRebalance(v1::LogEmpty {}),
                    1 => Command::EndRebalance(String::new()),
                    _ => Command::EndRebalance("test".into()),
                };
                return change;
            }
            _ => {
                return Command::Administer(v1::LogAdminister {
                    node_id: node.0,
                    ..self.action(node, raw)
                });
            }
        };
        let seq = self.seqs.entry(session).or_default();
        *seq += 1;
        Command::Mutate(v1::MutateRequest {
            session_id: session.0,
            seq: *seq,
            acked: seq.saturating_sub(u64::from(raw[7] % 3) + 1),
            op: Some(op),
        })
    }

    /// A decision about a node. Irreversible ones are rare.
    fn action(&self, node: NodeId, raw: &Raw) -> v1::LogAdminister {
        let current = self
            .fixture
            .state
            .chunks()
            .summary()
            .dependency_version(node);
        let version = |is_current| {
            if is_current {
                current
            } else {
                OUTDATED_VERSION
            }
        };
        match raw[3] % 16 {
            0..5 => admin(Action::Drain),
            5 | 6 => admin(Action::Undrain),
            7..10 => v1::LogAdminister {
                version: version(raw[4] > 64),
                ..admin(Action::FinishDrain)
            },
            10 => maintenance_until(self.now_ns() + i64::from(raw[4] % 4) * 3_000_000_000),
            11 => admin(Action::EndMaintenance),
            12 => admin(Action::ExpireMaintenance),
            _ if raw[4] > 240 => admin(Action::ForceRemove),
            _ => v1::LogAdminister {
                version: version(raw[4] < 32),
                ..admin(Action::Remove)
            },
        }
    }

    /// Time of the next step.
    fn now_ns(&self) -> i64 {
        5000 + self.history.len() as i64 * 3_000_000_000
    }

    /// A name, usually one that exists.
    fn entry(&self, directory: u8, name: u8) -> (InodeId, &'static str) {
        let seen: Vec<_> = self
            .model
            .dentries
            .keys()
            .map(|(parent, name)| (*parent, name))
            .collect();
        match pick(&seen, directory) {
            Some((parent, found)) if name >= 80 => {
                let name = NAMES
                    .into_iter()
                    .find(|name| name.as_bytes() == found)
                    .expect("one of ours");
                (InodeId(parent), name)
            }
            Some(_) | None => (self.directory(directory), NAMES[usize::from(name % 3)]),
        }
    }

    fn op(&self, raw: &Raw) -> Op {
        let (parent, name) = match raw[0] % 24 {
            0..11 | 20.. => (self.directory(raw[2]), NAMES[usize::from(raw[3] % 3)]),
            _ => self.entry(raw[2], raw[3]),
        };
        let other = self.entry(raw[4], raw[5]);
        match raw[0] % 24 {
            6..9 => mkdir(parent, name),
            9 | 10 => link(self.inode(raw[6]), parent, name),
            11..13 => unlink(parent, name),
            13 | 14 => rmdir(parent, name),
            15..18 => rename((parent, name), other),
            18 => rename_with((parent, name), other, true, raw[6] > 250),
            19 => rename_with((parent, name), other, false, true),
            _ => self.create_op(raw, parent, name),
        }
    }

    fn step(&mut self, raw: &Raw) -> Result<(), TestCaseError> {
        let command = self.command(raw);
        let batch = CommandBatch {
            now_ns: self.now_ns(),
            commands: vec![command.clone()],
        };
        let before = self.fixture.state.clone();
        let outcome = self.fixture.state.apply(&batch).remove(0);
        self.history.push(batch.clone());
        prop_assert_eq!(check(&self.fixture.state), Ok(()));
        self.forget_removed_nodes()?;
        if raw[6].is_multiple_of(8) {
            checkpoint(&mut self.fixture.state, &mut self.store);
        }
        let model_result = self.model.apply(batch.now_ns, &command);
        Self::compare_outcome(flatten(outcome.clone()), model_result)?;
        self.compare_trees()?;
        self.compare_chunks()?;
        self.compare_events()?;
        self.check_repetition(&before, &batch, &outcome)?;
        self.check_generations()?;
        if let Command::CloseSession(session) = command {
            self.reopen(SessionId(session));
        }
        Ok(())
    }

    /// The model drops the replicas of a removed node at once.
    fn forget_removed_nodes(&mut self) -> Result<(), TestCaseError> {
        let batch_ns = self.now_ns();
        let state = &mut self.fixture.state;
        for node in (1..=4).map(NodeId) {
            while state
                .cluster()
                .node(node)
                .is_some_and(|node| !node.is_member())
                && (state.chunks().summary().replicas_on(node).chunks > 0
                    || state.chunks().pending_deletes(node).next().is_some())
            {
                let batch = CommandBatch {
                    now_ns: batch_ns,
                    commands: vec![Command::ForgetReplicas(node.0)],
                };
                prop_assert_eq!(state.apply(&batch), [Ok(CommandReply::Done)]);
                prop_assert_eq!(check(state), Ok(()));
                self.history.push(batch);
            }
        }
        Ok(())
    }

    fn reopen(&mut self, ended: SessionId) {
        let n = self
            .sessions
            .iter()
            .position(|session| *session == ended)
            .expect("one of ours");
        self.sessions[n] = self.fixture.session(u8::try_from(n).expect("few") + 1);
        let command = Command::OpenSession(v1::LogOpenSession {
            client_id: id_bytes(&[u8::try_from(n).expect("few") + 1; 16]),
            description: "test".into(),
            credential: Some((&unrestricted()).into()),
        });
        self.history.push(CommandBatch {
            now_ns: self.fixture.now_ns,
            commands: vec![command],
        });
    }

    fn compare_outcome(outcome: ApplyResult, expected: ModelResult) -> Result<(), TestCaseError> {
        let result = match &outcome {
            Ok(CommandReply::Mutated { attr, .. }) => Ok(Some(attr.ino.0)),
            Ok(CommandReply::InodesLeased { first }) => Ok(Some(first.0)),
            Ok(_) => Ok(None),
            Err(error) => Err(error.code()),
        };
        prop_assert_eq!(result, expected, "{:?}", outcome);
        Ok(())
    }

    fn compare_trees(&self) -> Result<(), TestCaseError> {
        let state = &self.fixture.state;
        prop_assert_eq!(
            inode::after(state.core(), None).count(),
            self.model.inodes.len()
        );
        for &number in self.model.inodes.keys() {
            let ino = InodeId(number);
            let attr = state.namespace().getattr(ino)?;
            prop_assert_eq!(
                attr.nlink as usize,
                self.model.nlink(number),
                "inode {}",
                ino
            );
            prop_assert_eq!(
                state.namespace().link_state(ino),
                self.model.link_state(number)
            );
            prop_assert_eq!(self.fixture.content(ino), self.model.content(number));
            if attr.kind != FileKind::Directory {
                continue;
            }
            let mut expected = Vec::new();
            for name in NAMES.map(str::as_bytes) {
                let child = self.model.dentries.get(&(number, name.to_vec())).copied();
                expected.extend(child.map(|child| (name.to_vec(), child)));
                let found = state.namespace().lookup(ino, name).map(|attr| attr.ino.0);
                prop_assert_eq!(found, child.ok_or(ErrorCode::NotFound));
            }
            let entries = state
                .namespace()
                .readdir(ino, b"", 100)?
                .entries
                .into_iter();
            let entries: Vec<_> = entries
                .map(|entry| (entry.name, entry.attr.ino.0))
                .collect();
            prop_assert_eq!(entries, expected, "directory {}", ino);
        }
        Ok(())
    }

    fn compare_chunks(&self) -> Result<(), TestCaseError> {
        let state = &self.fixture.state;
        for n in 1..=6 {
            let real = state.chunks().get(chunk_id(n));
            let holders = real
                .as_ref()
                .map(|chunk| chunk.replicas.iter().map(|node| node.0).collect());
            prop_assert_eq!(
                holders.as_ref(),
                self.model.chunks.get(&n),
                "holders of chunk {}",
                n
            );
            prop_assert_eq!(
                real.as_ref().map_or([0; 4], |chunk| chunk.refs),
                self.model.refs(n),
                "references of chunk {}",
                n
            );
            let live = |include_draining: bool| {
                let holders = self
                    .model
                    .chunks
                    .get(&n)
                    .into_iter()
                    .flatten()
                    .map(|node| self.model.nodes[node]);
                holders
                    .filter(|node| node.is_live() && (include_draining || !node.is_draining()))
                    .count()
            };
            let counters = real.map_or((0, 0), |chunk| {
                let redundancy = state.chunks().redundancy_of(&chunk);
                (redundancy.live as usize, redundancy.counted as usize)
            });
            prop_assert_eq!(
                counters,
                (live(true), live(false)),
                "live and counted replicas of chunk {}",
                n
            );
        }
        for (id, node) in &self.model.nodes {
            let real = self.fixture.node(*id);
            prop_assert_eq!(
                (real.health, real.admin),
                (node.health, node.admin),
                "node {}",
                id
            );
        }
        prop_assert_eq!(
            state.cluster().header().rebalance.running,
            self.model.is_rebalancing
        );
        let to_delete: Vec<_> = (1..=4)
            .flat_map(|node| {
                self.fixture
                    .to_delete(node)
                    .into_iter()
                    .map(move |n| (node, n))
            })
            .collect();
        prop_assert_eq!(
            to_delete,
            self.model.to_delete.iter().copied().collect::<Vec<_>>()
        );
        prop_assert_eq!(
            state.namespace().trash_by_age().count(),
            self.model.trash.len()
        );
        for (_, id) in state.namespace().trash_by_age() {
            let (entry, _) = state.namespace().trashed(id).expect("indexed");
            let origin = (entry.path.to_vec(), entry.reason);
            prop_assert_eq!(Some(&origin), self.model.trash.get(&id.0), "trash {}", id);
        }
        Ok(())
    }

    /// Every change of a node's state is in the event log exactly once and in order.
    fn compare_events(&self) -> Result<(), TestCaseError> {
        let changes = self
            .fixture
            .state
            .cluster()
            .events()
            .after(self.first_event)
            .filter_map(|event| match event.kind {
                EventKind::NodeState { node, from, to, .. } => Some((node.0, from, to)),
                _ => None,
            });
        prop_assert_eq!(&changes.collect::<Vec<_>>(), &self.model.transitions);
        Ok(())
    }

    /// Repeating the command has the same outcome and no effect. If it was rejected, it had no
    /// effect the first time either.
    fn check_repetition(
        &mut self,
        before: &MetaState,
        batch: &CommandBatch,
        outcome: &ApplyResult,
    ) -> Result<(), TestCaseError> {
        let Command::Mutate(v1::MutateRequest {
            session_id,
            op: Some(op),
            ..
        }) = &batch.commands[0]
        else {
            return Ok(());
        };
        let after = self.fixture.state.clone();
        prop_assert_eq!(&self.fixture.state.apply(batch)[0], outcome);
        prop_assert!(self.fixture.state == after, "a retry changed the state");
        if flatten(outcome.clone()).is_err() {
            let mut rejected = before.clone();
            prop_assert!(
                flatten(run_operation(
                    rejected.core_mut(),
                    batch.now_ns,
                    SessionId(*session_id),
                    op
                ))
                .is_err()
            );
            prop_assert!(
                rejected == *before,
                "a rejected operation changed the state"
            );
        }
        Ok(())
    }

    fn check_generations(&mut self) -> Result<(), TestCaseError> {
        for (ino, inode) in inode::after(self.fixture.state.core(), None) {
            let last = self.generations.insert(ino, inode.generation).unwrap_or(0);
            prop_assert!(
                inode.generation >= last,
                "the generation of inode {ino} fell"
            );
        }
        Ok(())
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 80, max_shrink_iters: 20_000, ..ProptestConfig::default() })]

    #[test]
    #[ignore = "slow"]
    fn random_histories_match_model(
        steps in proptest::collection::vec(any::<Raw>(), 1..120),
    ) {
        let mut run = History::new();
        let start = run.fixture.state.clone();
        for raw in &steps {
            run.step(raw)?;
        }
        // Replaying the log gives the same state, and so does starting from its records in the
        // middle.
        let half = run.history.len() / 2;
        let mut replayed = start;
        for batch in &run.history[..half] {
            replayed.apply(batch);
        }
        let mut restored = reopened(&replayed);
        prop_assert!(restored == replayed, "{restored:?}\n\n{replayed:?}");
        for batch in &run.history[half..] {
            prop_assert_eq!(restored.apply(batch), replayed.apply(batch));
        }
        prop_assert_eq!(check(&restored), Ok(()));
        prop_assert!(replayed == run.fixture.state && restored == run.fixture.state);
    }
}
