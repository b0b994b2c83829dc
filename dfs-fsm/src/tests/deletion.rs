//! No sequence of crashes deletes a chunk that something references.
//!
//! The test simulates storage nodes with disks next to the state. Orders to delete may take any
//! time to arrive and survive the leader that gave them; confirmations and chunk reports arrive
//! late, twice, out of order or never; writers die between any two steps. After every step, each
//! replica that the state counts on for content that must be kept is on its disk.

use std::collections::{BTreeMap, BTreeSet};

use dfs_common::{FileId, NodeId, SessionId, node::NodeLiveness};
use proptest::prelude::*;

use super::fixture::*;
use crate::{Command, FsOp};

type Raw = [u8; 5];

const NAMES: [&str; 3] = ["a", "b", "c"];

struct Writer {
    file_id: FileId,
    session: SessionId,
    chunks: Vec<(u8, Vec<u32>)>,
}

struct World {
    fixture: Fixture,
    sessions: [SessionId; 2],
    writers: Vec<Writer>,
    disks: BTreeMap<u32, BTreeSet<u8>>,
    /// Which version wrote each chunk: nodes read it from the footer.
    files: BTreeMap<u8, FileId>,
    /// Replicas that nodes were told to delete, but have not deleted yet.
    orders: Vec<(u32, u8)>,
    /// Messages of nodes that the state has not received yet.
    mail: Vec<Command>,
    next_chunk: u8,
}

impl World {
    fn new() -> Self {
        let mut fixture = Fixture::new();
        fixture.must(Command::SetTrashRetention { retention_ns: 1 });
        let sessions = [fixture.session(1), fixture.session(2)];
        Self {
            fixture,
            sessions,
            writers: Vec::new(),
            disks: (1..=4).map(|node| (node, BTreeSet::new())).collect(),
            files: BTreeMap::new(),
            orders: Vec::new(),
            mail: Vec::new(),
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
            14 | 15 => self.order(node),
            16..19 => self.delete(raw),
            19 => self.report(node),
            20..22 => self.deliver(raw),
            22 => self.lose_leader(raw),
            _ => self.crash(raw, node),
        }
    }

    fn open(&mut self, session: SessionId, name: &str) {
        let file_id = self.fixture.new_file_id();
        let op = match self.fixture.look(session, ROOT, name) {
            Ok(attr) => FsOp::OpenWrite {
                ino: attr.ino,
                file_id,
            },
            Err(_) => create(ROOT, name, file_id),
        };
        if self.fixture.run(session, op).is_ok() {
            self.writers.push(Writer {
                file_id,
                session,
                chunks: Vec::new(),
            });
        }
    }

    /// A chunk becomes durable on some nodes. The primary may report it before the writer does.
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
        let file_id = self.writers[at].file_id;
        self.files.insert(n, file_id);
        if raw[3].is_multiple_of(2) {
            self.mail.push(Command::CommitChunks {
                acks: vec![ack(n, &nodes, file_id)],
            });
        }
        self.writers[at].chunks.push((n, nodes));
    }

    /// The writer commits everything that it wrote, or only the end, which replaces what it
    /// committed before. It names the nodes of a chunk only until the chunk has been committed
    /// once. If the chunk is gone since then, together with a version that another writer replaced,
    /// the next commit is rejected.
    fn commit(&mut self, raw: Raw) {
        if self.writers.is_empty() {
            return;
        }
        let at = usize::from(raw[1]) % self.writers.len();
        let writer = &mut self.writers[at];
        let from = usize::from(raw[2] % 3).min(writer.chunks.len());
        writer.chunks.drain(..from);
        let chunks: Vec<_> = writer
            .chunks
            .iter()
            .map(|(n, nodes)| stored(*n, nodes))
            .collect();
        let op = commit(writer.file_id, &chunks, raw[3].is_multiple_of(2));
        let session = writer.session;
        let done = raw[3].is_multiple_of(2);
        let published = self.fixture.run(session, op);
        if published.is_err() || done {
            self.writers.remove(at);
        } else {
            self.writers[at]
                .chunks
                .iter_mut()
                .for_each(|(_, nodes)| nodes.clear());
        }
    }

    fn take_from_trash(&mut self, raw: Raw, session: SessionId, name: &str) {
        let trash: Vec<FileId> = self
            .fixture
            .state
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
                FsOp::Restore {
                    file_id: id,
                    parent: ROOT,
                    name,
                },
            ));
        } else {
            self.fixture.must(Command::DropTrash { file_ids: vec![id] });
        }
    }

    /// The leader tells a node what to delete, possibly not for the first time.
    fn order(&mut self, node: u32) {
        let to_delete = self.fixture.to_delete(node);
        self.orders.extend(to_delete.into_iter().map(|n| (node, n)));
    }

    fn delete(&mut self, raw: Raw) {
        if self.orders.is_empty() {
            return;
        }
        let (node, n) = self.orders.remove(usize::from(raw[1]) % self.orders.len());
        let is_counted = self
            .fixture
            .state
            .chunk(chunk_id(n))
            .is_some_and(|c| c.replicas.contains(&NodeId(node)));
        assert!(
            !is_counted,
            "node {node} is told to delete chunk {n}, which the state counts on"
        );
        self.disks.entry(node).or_default().remove(&n);
        self.mail.push(Command::ConfirmDeleted {
            node: NodeId(node),
            chunks: vec![chunk_id(n)],
        });
    }

    /// A node reports its chunk report. The current leader evaluates it, but its decision arrives
    /// later.
    fn report(&mut self, node: u32) {
        let id = NodeId(node);
        let held = self.disks.get(&node).cloned().unwrap_or_default();
        let (known, unknown): (Vec<u8>, Vec<u8>) = held
            .into_iter()
            .partition(|n| self.fixture.state.chunk(chunk_id(*n)).is_some());
        self.mail.push(Command::ReplicasAdded {
            replicas: known.iter().map(|n| (chunk_id(*n), id)).collect(),
        });
        let chunks = unknown
            .iter()
            .map(|n| (chunk_id(*n), self.files[n]))
            .collect();
        self.mail.push(Command::DeleteOrphans { node: id, chunks });
    }

    /// Delivers a message, sometimes twice.
    fn deliver(&mut self, raw: Raw) {
        if self.mail.is_empty() {
            return;
        }
        let at = usize::from(raw[1]) % self.mail.len();
        let command = if raw[2].is_multiple_of(4) {
            self.mail[at].clone()
        } else {
            self.mail.remove(at)
        };
        self.fixture.must(command);
    }

    /// The leader fails. Messages to it are lost, but messages to nodes are not.
    fn lose_leader(&mut self, raw: Raw) {
        let mut at = 0_u8;
        self.mail.retain(|_| {
            at = at.wrapping_add(1);
            raw[3] & (1 << (at % 8)) != 0
        });
    }

    fn crash(&mut self, raw: Raw, node: u32) {
        if raw[3].is_multiple_of(3) {
            let number = usize::from(raw[1] % 2);
            let session = self.sessions[number];
            self.fixture.must(Command::CloseSession { session });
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
            let Some(chunk) = self
                .fixture
                .state
                .chunk(chunk_id(n))
                .filter(|chunk| chunk.is_acknowledged())
            else {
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
    #![proptest_config(ProptestConfig { cases: 600, max_shrink_iters: 20_000, ..ProptestConfig::default() })]

    #[test]
    fn crashes_never_delete_referenced_chunks(steps in proptest::collection::vec(any::<Raw>(), 1..150)) {
        let mut world = World::new();
        for raw in steps {
            world.step(raw);
            world.check()?;
        }
    }
}
