//! Runs random histories on the state machine and on the model. After every command, both must
//! return and show the same, all invariants must hold, a snapshot must restore the state, and a
//! repetition must change nothing.

use std::collections::BTreeMap;

use dfs_common::{ErrorCode, FileId, FileKind, InodeId, NodeId, SessionId, node::NodeLiveness};
use proptest::prelude::*;

use super::{
    fixture::*,
    model::{Model, Thing},
};
use crate::{
    AdminAction, ApplyResult, Command, CommandBatch, CommandReply, CommittedChunk, EventKind, FsOp,
    MetaState, RebalanceChange, check::check,
};

/// A raw step. Its meaning depends on what exists when it is taken. Small numbers, so that proptest
/// can shrink it.
type Raw = [u8; 8];

const NAMES: [&str; 3] = ["a", "b", "c"];
const SESSIONS: u8 = 3;

struct Run {
    fixture: Fixture,
    model: Model,
    sessions: [SessionId; SESSIONS as usize],
    seqs: BTreeMap<SessionId, u64>,
    files: u64,
    history: Vec<CommandBatch>,
    generations: BTreeMap<InodeId, u64>,
    /// Earlier events do not belong to the history.
    first_event: u64,
}

fn pick<T: Copy>(from: &[T], n: u8) -> Option<T> {
    from.get(usize::from(n) % from.len().max(1)).copied()
}

impl Run {
    fn new(slots_per_block: usize) -> Self {
        let mut fixture = Fixture::new();
        fixture.state.block_slots = slots_per_block;
        let mut model = Model::new(slots_per_block);
        let sessions = std::array::from_fn(|n| fixture.session(u8::try_from(n).expect("few") + 1));
        model
            .sessions
            .extend(sessions.iter().map(|session| session.0));
        model.retention_ns = 1;
        fixture.must(Command::SetTrashRetention { retention_ns: 1 });
        let first_event = fixture.state.last_event();
        Self {
            fixture,
            model,
            sessions,
            seqs: BTreeMap::new(),
            files: 0,
            history: Vec::new(),
            generations: BTreeMap::new(),
            first_event,
        }
    }

    fn directory(&self, n: u8) -> InodeId {
        let directories: Vec<u64> = self
            .model
            .things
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
        let all: Vec<u64> = self.model.things.keys().copied().collect();
        if n >= 250 {
            InodeId(u64::from(n))
        } else {
            InodeId(pick(&all, n).unwrap_or(1))
        }
    }

    /// A write lease, mostly of this session.
    fn writer(&self, session: SessionId, n: u8) -> FileId {
        let own = self
            .model
            .writers
            .iter()
            .filter(|(_, writer)| n >= 230 || writer.session == session.0);
        pick(&own.map(|(id, _)| *id).collect::<Vec<_>>(), n).unwrap_or(file_id(9999))
    }

    /// Commits new content, or what the file has already with one slot changed, added or removed.
    fn commit_op(&self, raw: &Raw, writer: FileId, done: bool) -> FsOp {
        let nodes: Vec<u32> = (1..=4).filter(|node| raw[6] & (1 << node) != 0).collect();
        let chunk = |n: u8, nodes: &[u32]| match n % 7 {
            0 => CommittedChunk {
                length: 0,
                ..stored(0, &[])
            },
            n => stored(n, nodes),
        };
        let thing = self
            .model
            .writers
            .get(&writer)
            .and_then(|writer| self.model.things.get(&writer.ino));
        let slots = match thing {
            Some(Thing::File(Some((base, _, slots)))) if raw[7] & 8 != 0 => {
                let mut slots: Vec<_> = slots.iter().map(|n| chunk(*n, &[])).collect();
                let at = slots.len().min(usize::from(raw[3] % 8));
                let new = chunk(raw[4], &nodes);
                let mut changed = vec![(u32::try_from(at).expect("few"), new.clone())];
                match slots.get_mut(at) {
                    Some(slot) => *slot = new,
                    None if raw[3] & 8 == 0 => slots.push(new),
                    None => {
                        slots.pop();
                        changed.clear();
                    }
                }
                if raw[7] & 16 != 0 {
                    return commit_changes(
                        writer,
                        if raw[6] > 240 { writer } else { *base },
                        slots.len(),
                        &changed,
                    );
                }
                slots
            }
            _ => {
                let slots: Vec<_> = raw[3..6]
                    .iter()
                    .take(usize::from(raw[7] % 4))
                    .map(|n| chunk(*n, &nodes))
                    .collect();
                if raw[7] & 32 != 0 {
                    let listed: Vec<_> = (0..).zip(slots.iter().cloned()).collect();
                    return commit_changes(writer, FileId([0; 16]), slots.len(), &listed);
                }
                slots
            }
        };
        commit(writer, &slots, done)
    }

    fn command(&mut self, raw: &Raw) -> Command {
        let session = self.sessions[usize::from(raw[1] % SESSIONS)];
        let node = NodeId(u32::from(raw[2] % 4) + 1);
        let chunk = chunk_id(raw[3] % 6 + 1);
        let op = match raw[0] % 46 {
            0..24 => self.op(raw, session),
            24..29 => self.commit_op(raw, self.writer(session, raw[2]), raw[7] & 64 != 0),
            29 => return Command::CloseSession { session },
            30 | 31 => {
                let nodes: Vec<u32> = (1..=4).filter(|node| raw[6] & (1 << node) != 0).collect();
                let file = self.writer(session, raw[4]);
                return Command::CommitChunks {
                    acks: vec![ack(raw[3] % 6 + 1, &nodes, file)],
                };
            }
            32 => {
                return Command::ReplicasAdded {
                    replicas: vec![(chunk, node)],
                };
            }
            33 => {
                return Command::ReplicasLost {
                    node,
                    chunks: vec![chunk],
                };
            }
            34 | 35 => {
                let garbage = self
                    .model
                    .garbage
                    .keys()
                    .copied()
                    .take(usize::from(raw[2] % 4));
                let current = self.model.things.values().filter_map(|thing| match thing {
                    Thing::File(Some((id, _, _))) => Some(*id),
                    Thing::File(None) | Thing::Directory => None,
                });
                return Command::ReleaseVersions {
                    file_ids: garbage.chain(current.take(1)).collect(),
                };
            }
            36 => {
                let to_delete = self
                    .model
                    .to_delete
                    .iter()
                    .filter(|(holder, _)| *holder == node.0);
                return Command::ConfirmDeleted {
                    node,
                    chunks: to_delete.map(|(_, n)| chunk_id(*n)).collect(),
                };
            }
            40 => {
                let some = self
                    .model
                    .trash
                    .keys()
                    .copied()
                    .take(usize::from(raw[2] % 3));
                return Command::DropTrash {
                    file_ids: some
                        .chain(self.model.garbage.keys().copied().take(1))
                        .collect(),
                };
            }
            41 => {
                return Command::SetTrashRetention {
                    retention_ns: i64::from(raw[2] % 4),
                };
            }
            42..46 => {
                let trash: Vec<FileId> = self.model.trash.keys().copied().collect();
                let file_id = pick(&trash, raw[4]).unwrap_or(file_id(9999));
                let name = NAMES[usize::from(raw[3] % 3)].as_bytes().to_vec();
                FsOp::Restore {
                    file_id,
                    parent: self.directory(raw[2]),
                    name,
                }
            }
            37 => {
                return Command::DeleteOrphans {
                    node,
                    chunks: vec![(chunk, self.writer(session, raw[4]))],
                };
            }
            38 => {
                let health = [
                    NodeLiveness::Alive,
                    NodeLiveness::Alive,
                    NodeLiveness::Suspect,
                    NodeLiveness::Dead,
                ][usize::from(raw[3] % 4)];
                return Command::SetNodeHealth {
                    node,
                    health,
                    from: self.model.nodes[&node.0].health,
                };
            }
            39 if raw[3].is_multiple_of(4) => {
                let change = match raw[4] % 3 {
                    0 => RebalanceChange::Start,
                    1 => RebalanceChange::End {
                        reason: String::new(),
                    },
                    _ => RebalanceChange::End {
                        reason: "test".into(),
                    },
                };
                return Command::Rebalance { change };
            }
            _ => {
                return Command::Administer {
                    node,
                    action: self.action(raw),
                };
            }
        };
        let seq = self.seqs.entry(session).or_default();
        *seq += 1;
        Command::Mutate {
            session,
            seq: *seq,
            acked: seq.saturating_sub(u64::from(raw[7] % 3) + 1),
            op,
        }
    }

    /// A decision about a node. Irreversible ones are rare.
    fn action(&self, raw: &Raw) -> AdminAction {
        match raw[3] % 16 {
            0..5 => AdminAction::Drain,
            5 | 6 => AdminAction::Undrain,
            7..10 => AdminAction::FinishDrain,
            10 => AdminAction::StartMaintenance {
                until_ns: self.now_ns() + i64::from(raw[4] % 4) * 3_000_000_000,
            },
            11 => AdminAction::EndMaintenance { expired: false },
            12 => AdminAction::EndMaintenance { expired: true },
            13 | 14 => AdminAction::Remove { force: false },
            _ => AdminAction::Remove {
                force: raw[4] > 240,
            },
        }
    }

    /// Time of the next step.
    fn now_ns(&self) -> i64 {
        5000 + self.history.len() as i64 * 3_000_000_000
    }

    /// A name, usually one that the session sees.
    fn entry(&self, session: SessionId, directory: u8, name: u8) -> (InodeId, &'static str) {
        let published = self
            .model
            .published
            .keys()
            .map(|(parent, name)| (*parent, name));
        let own = self
            .model
            .reserved
            .keys()
            .filter(|(_, _, owner)| *owner == session.0);
        let seen: Vec<_> = published
            .chain(own.map(|(parent, name, _)| (*parent, name)))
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

    fn op(&mut self, raw: &Raw, session: SessionId) -> FsOp {
        let (parent, name) = match raw[0] % 24 {
            0..11 => (self.directory(raw[2]), NAMES[usize::from(raw[3] % 3)]),
            _ => self.entry(session, raw[2], raw[3]),
        };
        let other = self.entry(session, raw[4], raw[5]);
        self.files += 1;
        let file_id = file_id(self.files);
        match raw[0] % 24 {
            0..5 => create(parent, name, file_id),
            5 => create_exclusive(parent, name, file_id),
            6..9 => mkdir(parent, name),
            9 | 10 => link(self.inode(raw[6]), parent, name),
            11..13 => unlink(parent, name),
            13 | 14 => rmdir(parent, name),
            15..18 => rename((parent, name), other),
            18 => rename_with((parent, name), other, true, raw[6] > 250),
            19 => rename_with((parent, name), other, false, true),
            20 | 21 => FsOp::OpenWrite {
                ino: self.inode(raw[6]),
                file_id,
            },
            22 if raw[6] & 1 == 0 => FsOp::AbortFile {
                file_id: self.writer(session, raw[2]),
            },
            22 => FsOp::AbandonFile {
                file_id: self.writer(session, raw[2]),
            },
            _ => self.commit_op(raw, self.writer(session, raw[2]), false),
        }
    }

    fn step(&mut self, raw: &Raw) -> Result<(), TestCaseError> {
        let command = self.command(raw);
        let batch = CommandBatch {
            now_ns: self.now_ns(),
            entropy: 7,
            commands: vec![command.clone()],
        };
        let before = self.fixture.state.clone();
        let outcome = self.fixture.state.apply(&batch).remove(0);
        self.history.push(batch.clone());
        prop_assert_eq!(check(&self.fixture.state), Ok(()));
        self.finish_reclassification()?;
        let published = match &outcome {
            Ok(CommandReply::Mutated { file_id, .. }) => *file_id,
            Ok(_) | Err(_) => None,
        };
        let model_result = self.model.apply(batch.now_ns, &command, published);
        self.compare_outcome(&outcome, &model_result)?;
        self.compare_trees()?;
        self.compare_chunks()?;
        self.compare_events()?;
        self.check_repetition(&before, &batch, &outcome)?;
        self.check_generations()?;
        if let Command::CloseSession { session } = command {
            self.reopen(session);
        }
        Ok(())
    }

    /// The model counts anew each time.
    fn finish_reclassification(&mut self) -> Result<(), TestCaseError> {
        while self.fixture.state.is_reclassifying() {
            let batch = CommandBatch {
                now_ns: self.now_ns(),
                entropy: 7,
                commands: vec![Command::Reclassify],
            };
            prop_assert_eq!(self.fixture.state.apply(&batch), [Ok(CommandReply::Done)]);
            prop_assert_eq!(check(&self.fixture.state), Ok(()));
            self.history.push(batch);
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
        self.model.sessions.insert(self.sessions[n].0);
        let command = Command::OpenSession {
            client_id: dfs_common::Uuid([u8::try_from(n).expect("few") + 1; 16]),
            description: "test".into(),
        };
        self.history.push(CommandBatch {
            now_ns: self.fixture.now_ns,
            entropy: 0,
            commands: vec![command],
        });
    }

    fn compare_outcome(
        &self,
        outcome: &ApplyResult,
        model_result: &super::model::ModelResult,
    ) -> Result<(), TestCaseError> {
        match (outcome, model_result) {
            (Err(error), Err(code)) => prop_assert_eq!(error.code(), *code, "{}", error),
            (
                Ok(CommandReply::Mutated {
                    attr: Some(attr),
                    existed,
                    ..
                }),
                Ok((Some(ino), model_existed)),
            ) => {
                prop_assert_eq!((attr.ino.0, *existed), (*ino, *model_existed));
            }
            (Ok(_), Ok(_)) => {}
            _ => prop_assert!(false, "{outcome:?}, but the model says {model_result:?}"),
        }
        Ok(())
    }

    /// Compares what each session sees below the root, and also what a client without a valid
    /// session sees.
    fn compare_trees(&self) -> Result<(), TestCaseError> {
        let state = &self.fixture.state;
        for session in self.sessions.iter().copied().chain([SessionId(u64::MAX)]) {
            for ino in self
                .model
                .things
                .keys()
                .copied()
                .filter(|ino| self.model.is_directory(*ino))
            {
                let page = state.readdir(Some(session), InodeId(ino), b"", 100)?;
                let seen: Vec<_> = page
                    .entries
                    .iter()
                    .map(|e| (e.name.clone(), e.attr.ino.0))
                    .collect();
                let mut wanted = Vec::new();
                for name in NAMES.map(str::as_bytes) {
                    let found = self
                        .model
                        .find(session.0, ino, name)
                        .map(|(child, _)| child);
                    wanted.extend(found.map(|child| (name.to_vec(), child)));
                    let looked = state
                        .lookup(Some(session), InodeId(ino), name)
                        .map(|attr| attr.ino.0);
                    prop_assert_eq!(looked, found.ok_or(ErrorCode::NotFound));
                }
                prop_assert_eq!(seen, wanted, "directory {} of {:?}", ino, session);
            }
        }
        for (ino, thing) in &self.model.things {
            let session = self
                .model
                .hidden
                .get(ino)
                .map(|session| SessionId(*session));
            let attr = state.getattr(session, InodeId(*ino))?;
            let (kind, size, version) = match thing {
                Thing::Directory => (FileKind::Directory, 0, None),
                Thing::File(None) => (FileKind::File, 0, None),
                Thing::File(Some((id, size, _))) => (FileKind::File, *size, Some(*id)),
            };
            prop_assert_eq!(
                (attr.kind, attr.size, attr.file_id),
                (kind, size, version),
                "inode {}",
                ino
            );
            prop_assert_eq!(attr.nlink, self.model.nlink(*ino), "links of inode {}", ino);
            if let Thing::File(Some((_, _, slots))) = thing {
                prop_assert_eq!(&self.fixture.content(InodeId(*ino)), slots);
            }
        }
        prop_assert_eq!(state.counters().inodes, self.model.things.len() as u64);
        Ok(())
    }

    fn compare_chunks(&self) -> Result<(), TestCaseError> {
        let state = &self.fixture.state;
        for n in 1..=6 {
            let real = state.chunk(chunk_id(n));
            let holders = real.map(|chunk| chunk.replicas.iter().map(|node| node.0).collect());
            prop_assert_eq!(
                holders.as_ref(),
                self.model.chunks.get(&n),
                "holders of chunk {}",
                n
            );
            prop_assert_eq!(
                real.map_or(0, |chunk| chunk.refs()),
                self.model.refs(n) as u64,
                "references of chunk {}",
                n
            );
            let standing =
                real.map(|chunk| (chunk.is_current(), chunk.is_trash(), chunk.is_garbage()));
            prop_assert_eq!(
                standing.unwrap_or_default(),
                self.model.standing(n),
                "standing of chunk {}",
                n
            );
            let live = |leaving: bool| {
                let holders = self
                    .model
                    .chunks
                    .get(&n)
                    .into_iter()
                    .flatten()
                    .map(|node| self.model.nodes[node]);
                holders
                    .filter(|node| node.is_live() && (leaving || !node.is_leaving()))
                    .count()
            };
            let figures = real.map_or((0, 0), |chunk| {
                (chunk.live() as usize, chunk.counted() as usize)
            });
            prop_assert_eq!(
                figures,
                (live(true), live(false)),
                "live and counted copies of chunk {}",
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
            prop_assert_eq!(
                state.drain_remaining(NodeId(*id)).chunks,
                self.model.remaining_to_move(*id),
                "chunks that rest on node {}",
                id
            );
        }
        prop_assert_eq!(state.rebalance().running, self.model.rebalances);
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
        let garbage: Vec<_> = state.garbage().collect();
        prop_assert!(garbage.is_sorted());
        prop_assert!(
            garbage
                .iter()
                .all(|(_, id)| self.model.garbage.contains_key(id))
        );
        prop_assert_eq!(garbage.len(), self.model.garbage.len());
        let trash: Vec<_> = state.trash_by_age().collect();
        prop_assert!(trash.is_sorted());
        prop_assert_eq!(trash.len(), self.model.trash.len());
        for (_, id) in trash {
            let (entry, _) = state.trashed(id).expect("indexed");
            let wanted = self
                .model
                .trash
                .get(&id)
                .map(|entry| (&entry.path[..], entry.reason));
            prop_assert_eq!(
                Some((&entry.path[..], entry.reason)),
                wanted,
                "trash {}",
                id
            );
        }
        for (id, slots) in self.model.versions() {
            prop_assert_eq!(&self.fixture.content_of(*id), slots, "version {}", id);
        }
        prop_assert_eq!(
            state.counters().write_leases,
            self.model.writers.len() as u64
        );
        Ok(())
    }

    /// Every change of a node's state is in the event log exactly once and in order.
    fn compare_events(&self) -> Result<(), TestCaseError> {
        let changes = self
            .fixture
            .state
            .events_after(self.first_event)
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
        let Command::Mutate { session, op, .. } = &batch.commands[0] else {
            return Ok(());
        };
        let bytes = bytes_of(&self.fixture.state);
        prop_assert_eq!(&self.fixture.state.apply(batch)[0], outcome);
        prop_assert_eq!(
            bytes_of(&self.fixture.state),
            bytes,
            "a repetition changed something"
        );
        if outcome.is_err() {
            let mut rejected = before.clone();
            prop_assert!(rejected.run(batch.now_ns, *session, op).is_err());
            prop_assert_eq!(
                bytes_of(&rejected),
                bytes_of(before),
                "a refusal changed something"
            );
        }
        Ok(())
    }

    fn check_generations(&mut self) -> Result<(), TestCaseError> {
        for (ino, inode) in &self.fixture.state.inodes {
            let last = self.generations.insert(*ino, inode.generation).unwrap_or(0);
            prop_assert!(
                inode.generation >= last,
                "the generation of inode {ino} fell"
            );
        }
        Ok(())
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 1500, max_shrink_iters: 20_000, ..ProptestConfig::default() })]

    #[test]
    fn random_histories_match_model(
        steps in proptest::collection::vec(any::<Raw>(), 1..120), slots_per_block in 1..4_usize,
    ) {
        let mut run = Run::new(slots_per_block);
        let start = run.fixture.state.clone();
        for raw in &steps {
            run.step(raw)?;
        }
        // Replaying the log gives the same state, and so does starting from a snapshot in the
        // middle.
        let half = run.history.len() / 2;
        let mut replayed = start;
        for batch in &run.history[..half] {
            replayed.apply(batch);
        }
        let restored = read(&bytes_of(&replayed), slots_per_block);
        let mut restored = restored.map_err(|error| TestCaseError::fail(error.to_string()))?;
        prop_assert!(restored == replayed, "{restored:?}\n\n{replayed:?}");
        for batch in &run.history[half..] {
            prop_assert_eq!(restored.apply(batch), replayed.apply(batch));
        }
        prop_assert_eq!(check(&restored), Ok(()));
        prop_assert!(replayed == run.fixture.state && restored == run.fixture.state);
        prop_assert_eq!(bytes_of(&replayed), bytes_of(&run.fixture.state));
        prop_assert_eq!(bytes_of(&restored), bytes_of(&run.fixture.state));
    }
}
