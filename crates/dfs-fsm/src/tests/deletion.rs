//! No sequence of crashes deletes a chunk that something references.
//!
//! The test simulates storage nodes with disks next to the state. Delete commands may take any time
//! to arrive and outlive the leader that sent them; confirmations and chunk reports arrive late,
//! twice, out of order or never; writers die between any two steps. After every step, each recorded
//! replica is on its disk.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::v1::{self, mutate_request::Op};
use dfs_types::{ChunkRef, InodeId, NodeId, SessionId, commit::FileCommit, node::NodeLiveness};
use proptest::prelude::*;

use super::fixture::*;
use crate::Command;

type Raw = [u8; 5];

const NAMES: [&str; 3] = ["a", "b", "c"];

struct Writer {
    session: SessionId,
    commit: FileCommit,
    /// Stored, but not committed yet.
    chunks: Vec<ChunkRef>,
}

struct World {
    fixture: Fixture,
    sessions: [SessionId; 2],
    writers: Vec<Writer>,
    disks: BTreeMap<u32, BTreeSet<u8>>,
    /// Delete commands that nodes have received, but not executed yet.
    delete_commands: Vec<(u32, u8)>,
    /// Messages of nodes that the state has not received yet.
    messages: Vec<Command>,
    next_chunk: u8,
}

impl World {
    fn new() -> Self {
        let mut fixture = Fixture::new();
        fixture.must(Command::SetTrashRetentionNs(1));
        let sessions = [fixture.session(1), fixture.session(2)];
        Self {
            fixture,
            sessions,
            writers: Vec::new(),
            disks: (1..=4).map(|node| (node, BTreeSet::new())).collect(),
            delete_commands: Vec::new(),
            messages: Vec::new(),
            next_chunk: 1,
        }
    }

    fn step(&mut self, raw: Raw) {
        let node = u32::from(raw[1] % 4) + 1;
        let session = self.sessions[usize::from(raw[1] % 2)];
        let name = NAMES[usize::from(raw[2] % 3)];
        match raw[0] % 24 {
            0..3 => self.open(session, name),
            3..7 => self.write(raw),
            7..10 => self.commit(raw),
            10 => drop(self.fixture.run(session, unlink(ROOT, name))),
            11 => drop(self.fixture.run(
                session,
                rename((ROOT, name), (ROOT, NAMES[usize::from(raw[3] % 3)])),
            )),
            12 => self.take_from_trash(raw, session, name),
            13 => self.fixture.release(),
            14 | 15 => self.send_deletes(node),
            16..19 => self.delete(raw),
            19 => self.report(node),
            20..22 => self.deliver(raw),
            22 => self.lose_leader(raw),
            _ => self.crash(raw, node),
        }
    }

    fn open(&mut self, session: SessionId, name: &str) {
        let commit = match self.fixture.look(ROOT, name) {
            Ok(attr) => FileCommit::new(attr.ino),
            Err(_) => self.fixture.new_file(session, ROOT, name),
        };
        self.writers.push(Writer {
            session,
            commit,
            chunks: Vec::new(),
        });
    }

    /// A chunk becomes durable on three nodes, of which the writer may know only two.
    fn write(&mut self, raw: Raw) {
        if self.next_chunk == u8::MAX || self.writers.is_empty() {
            return;
        }
        let at = usize::from(raw[1]) % self.writers.len();
        let n = self.next_chunk;
        let first = u32::from(raw[2] % 4);
        self.next_chunk += 1;
        let nodes: Vec<u32> = (0..3).map(|i| (first + i) % 4 + 1).collect();
        for node in &nodes {
            self.disks.entry(*node).or_default().insert(n);
        }
        let acknowledged = &nodes[usize::from(raw[3] % 2)..];
        self.writers[at].chunks.push(stored(n, acknowledged));
    }

    /// A writer appends its chunks to the file, or replaces the content. The commit may fail,
    /// because the file was released.
    fn commit(&mut self, raw: Raw) {
        if self.writers.is_empty() {
            return;
        }
        let writer = self
            .writers
            .remove(usize::from(raw[1]) % self.writers.len());
        let mut file = appending(writer.commit, &writer.chunks);
        file.replace = raw[3].is_multiple_of(2);
        // Some chunks remain unused.
        file.edits.truncate(usize::from(raw[2] % 4));
        drop(self.fixture.run(writer.session, commit(file)));
    }

    fn take_from_trash(&mut self, raw: Raw, session: SessionId, name: &str) {
        let trash: Vec<InodeId> = self
            .fixture
            .state
            .namespace()
            .trash_by_age()
            .map(|(_, id)| id)
            .collect();
        let Some(id) = trash.get(usize::from(raw[3]) % trash.len().max(1)).copied() else {
            return;
        };
        if raw[4].is_multiple_of(3) {
            let name = name.as_bytes().to_vec();
            drop(self.fixture.run(
                session,
                Op::Restore(v1::Restore {
                    id: id.0,
                    parent: ROOT.0,
                    name: name.into(),
                    is_relocation: false,
                }),
            ));
        } else {
            self.fixture
                .must(Command::DropTrash([id].as_slice().into()));
        }
    }

    /// The leader tells a node what to delete, possibly not for the first time.
    fn send_deletes(&mut self, node: u32) {
        let to_delete = self.fixture.to_delete(node);
        self.delete_commands
            .extend(to_delete.into_iter().map(|n| (node, n)));
    }

    fn delete(&mut self, raw: Raw) {
        if self.delete_commands.is_empty() {
            return;
        }
        let (node, n) = self
            .delete_commands
            .remove(usize::from(raw[1]) % self.delete_commands.len());
        let is_counted = self
            .fixture
            .state
            .chunks()
            .get(chunk_id(n))
            .is_some_and(|c| c.replicas.contains(&NodeId(node)));
        assert!(
            !is_counted,
            "node {node} deletes chunk {n}, which is recorded there"
        );
        self.disks.entry(node).or_default().remove(&n);
        self.messages
            .push(Command::ConfirmDeleted(v1::LogNodeChunks::new(
                NodeId(node),
                &[chunk_id(n)],
            )));
    }

    /// A node sends its chunk report. The current leader evaluates it, but its decision arrives
    /// later.
    fn report(&mut self, node: u32) {
        let id = NodeId(node);
        let held = self.disks.get(&node).cloned().unwrap_or_default();
        let (known, unknown): (Vec<u8>, Vec<u8>) = held
            .into_iter()
            .partition(|n| self.fixture.state.chunks().get(chunk_id(*n)).is_some());
        self.messages
            .push(Command::ReplicasAdded(v1::LogReplicas::new(
                &known.iter().map(|n| (chunk_id(*n), id)).collect::<Vec<_>>(),
            )));
        // Writers pin their uploads.
        let uploads = self.writers.iter().flat_map(|writer| &writer.chunks);
        let pinned: BTreeSet<_> = uploads.map(|chunk| chunk.id).collect();
        let orphans = unknown.into_iter().map(chunk_id);
        let chunks: Vec<_> = orphans.filter(|id| !pinned.contains(id)).collect();
        self.messages
            .push(Command::DeleteOrphans(v1::LogNodeChunks::new(id, &chunks)));
    }

    /// Delivers a message, sometimes twice.
    fn deliver(&mut self, raw: Raw) {
        if self.messages.is_empty() {
            return;
        }
        let at = usize::from(raw[1]) % self.messages.len();
        let command = if raw[2].is_multiple_of(4) {
            self.messages[at].clone()
        } else {
            self.messages.remove(at)
        };
        self.fixture.must(command);
    }

    /// The leader fails. Messages to it are lost, but messages to nodes are not.
    fn lose_leader(&mut self, raw: Raw) {
        let mut at = 0_u8;
        self.messages.retain(|_| {
            at = at.wrapping_add(1);
            raw[3] & (1 << (at % 8)) != 0
        });
    }

    fn crash(&mut self, raw: Raw, node: u32) {
        if raw[3].is_multiple_of(3) {
            let number = usize::from(raw[1] % 2);
            let session = self.sessions[number];
            self.fixture.must(Command::CloseSession(session.0));
            self.writers.retain(|writer| writer.session != session);
            self.sessions[number] = self.fixture.session(raw[1] % 2 + 1);
        } else {
            let states = [
                NodeLiveness::Alive,
                NodeLiveness::Suspect,
                NodeLiveness::Dead,
            ];
            self.fixture
                .set_health(node, states[usize::from(raw[2] % 3)]);
        }
    }

    fn check(&self) -> Result<(), TestCaseError> {
        for n in 1..self.next_chunk {
            let Some(chunk) = self.fixture.state.chunks().get(chunk_id(n)) else {
                continue;
            };
            for node in &chunk.replicas {
                prop_assert!(
                    self.disks[&node.0].contains(&n),
                    "chunk {} is listed and gone from node {}",
                    n,
                    node
                );
            }
            prop_assert!(
                chunk.replicas.len() >= 2,
                "chunk {} is listed and has {:?}",
                n,
                chunk.replicas
            );
        }
        Ok(())
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, max_shrink_iters: 20_000, ..ProptestConfig::default() })]

    #[test]
    #[ignore = "slow"]
    fn crashes_never_delete_referenced_chunks(steps in proptest::collection::vec(any::<Raw>(), 1..150)) {
        let mut world = World::new();
        for raw in steps {
            world.step(raw);
            world.check()?;
        }
    }
}
