//! A state with short helpers for commands. After every command, all invariants are checked.

use dfs_common::{
    Attr, ChunkId, ClusterId, ErrorCode, FileId, InodeId, NodeId, SessionId, SetAttr, Uuid,
    layout::Replicas, node::NodeLiveness,
};

use crate::{
    AdminAction, ApplyResult, ClusterSettings, Command, CommandBatch, CommandReply, CommittedChunk,
    FsOp, MetaState, ReplicaAck, SnapshotError, StorageNode, check::check,
};

/// Bytes of a chunk in these tests.
pub(super) const SLOT: u32 = 100;
pub(super) const ROOT: InodeId = InodeId::ROOT;

pub(super) fn file_id(n: u64) -> FileId {
    let mut id = [0xf0; 16];
    id[8..].copy_from_slice(&n.to_be_bytes());
    FileId(id)
}

pub(super) fn chunk_id(n: u8) -> ChunkId {
    ChunkId([n; 32])
}

/// A full slot of chunk `n`, durable on `nodes`.
pub(super) fn stored(n: u8, nodes: &[u32]) -> CommittedChunk {
    CommittedChunk {
        chunk: chunk_id(n),
        length: SLOT,
        sha256: [n; 32],
        replicas: replicas(nodes),
        hole_run: 1,
    }
}

pub(super) fn replicas(nodes: &[u32]) -> Replicas {
    nodes.iter().copied().map(NodeId).collect()
}

pub(super) fn ack(n: u8, nodes: &[u32], file: FileId) -> ReplicaAck {
    ReplicaAck {
        chunk: chunk_id(n),
        length: SLOT,
        sha256: [n; 32],
        replicas: replicas(nodes),
        file,
    }
}

pub(super) fn bytes_of(state: &MetaState) -> Vec<u8> {
    let mut bytes = Vec::new();
    state
        .write_snapshot(&mut bytes)
        .expect("memory takes everything");
    bytes
}

/// Reads a snapshot of a state with pages of this size.
pub(super) fn read(bytes: &[u8], slots_per_block: usize) -> Result<MetaState, SnapshotError> {
    MetaState {
        block_slots: slots_per_block,
        ..MetaState::empty()
    }
    .read_into(&mut &bytes[..])
}

pub(super) fn create(parent: InodeId, name: &str, id: FileId) -> FsOp {
    let name = name.as_bytes().to_vec();
    FsOp::Create {
        parent,
        name,
        mode: 0o644,
        uid: 1,
        gid: 2,
        exclusive: false,
        file_id: id,
    }
}

pub(super) fn create_exclusive(parent: InodeId, name: &str, id: FileId) -> FsOp {
    let name = name.as_bytes().to_vec();
    FsOp::Create {
        parent,
        name,
        mode: 0o644,
        uid: 1,
        gid: 2,
        exclusive: true,
        file_id: id,
    }
}

pub(super) fn mkdir(parent: InodeId, name: &str) -> FsOp {
    FsOp::Mkdir {
        parent,
        name: name.as_bytes().to_vec(),
        mode: 0o755,
        uid: 1,
        gid: 2,
    }
}

pub(super) fn unlink(parent: InodeId, name: &str) -> FsOp {
    FsOp::Unlink {
        parent,
        name: name.as_bytes().to_vec(),
    }
}

pub(super) fn rmdir(parent: InodeId, name: &str) -> FsOp {
    FsOp::Rmdir {
        parent,
        name: name.as_bytes().to_vec(),
    }
}

pub(super) fn link(ino: InodeId, parent: InodeId, name: &str) -> FsOp {
    FsOp::Link {
        ino,
        parent,
        name: name.as_bytes().to_vec(),
    }
}

pub(super) fn rename(from: (InodeId, &str), to: (InodeId, &str)) -> FsOp {
    rename_with(from, to, false, false)
}

pub(super) fn rename_with(
    from: (InodeId, &str),
    to: (InodeId, &str),
    no_replace: bool,
    exchange: bool,
) -> FsOp {
    FsOp::Rename {
        parent: from.0,
        name: from.1.as_bytes().to_vec(),
        new_parent: to.0,
        new_name: to.1.as_bytes().to_vec(),
        no_replace,
        exchange,
    }
}

/// Full slots.
pub(super) fn commit(id: FileId, chunks: &[CommittedChunk], done: bool) -> FsOp {
    let size = chunks.len() as u64 * u64::from(SLOT);
    FsOp::CommitFile {
        file_id: id,
        size,
        chunks: chunks.to_vec(),
        attrs: SetAttr::default(),
        release_lease: done,
    }
}

/// Full slots, of which these were changed.
pub(super) fn commit_changes(
    id: FileId,
    base: FileId,
    slots: usize,
    changed: &[(u32, CommittedChunk)],
) -> FsOp {
    let size = slots as u64 * u64::from(SLOT);
    FsOp::CommitChanges {
        file_id: id,
        base,
        size,
        chunks: changed.to_vec(),
        attrs: SetAttr::default(),
        release_lease: false,
    }
}

pub(super) struct Fixture {
    pub(super) state: MetaState,
    pub(super) now_ns: i64,
    /// Everything that was applied, in order.
    pub(super) batches: Vec<CommandBatch>,
    seqs: std::collections::BTreeMap<SessionId, u64>,
    files: u64,
}

impl Fixture {
    /// Four live nodes, three wanted replicas, a write quorum of two, and no session.
    pub(super) fn new() -> Self {
        let mut fixture = Self {
            state: MetaState::default(),
            now_ns: 1000,
            batches: Vec::new(),
            seqs: Default::default(),
            files: 0,
        };
        let settings = ClusterSettings {
            chunk_size: SLOT,
            replication: 3,
            write_quorum: 2,
        };
        fixture.must(Command::InitCluster {
            cluster_id: ClusterId([9; 16]),
            settings,
        });
        (1..=4).for_each(|n| drop(fixture.must(fixture.register(n))));
        fixture
    }

    pub(super) fn register(&self, n: u8) -> Command {
        Command::RegisterNode {
            uuid: Uuid([n; 16]),
            name: format!("storage-{n}"),
            address: format!("host-{n}:4000"),
            rack: String::new(),
            capacity_bytes: 1 << 30,
            incarnation: u64::from(n),
        }
    }

    pub(super) fn apply(&mut self, command: Command) -> ApplyResult {
        self.now_ns += 10;
        let batch = CommandBatch {
            now_ns: self.now_ns,
            entropy: 0,
            commands: vec![command],
        };
        let outcome = self.state.apply(&batch).remove(0);
        assert_eq!(check(&self.state), Ok(()), "after {batch:?}");
        self.batches.push(batch);
        outcome
    }

    pub(super) fn must(&mut self, command: Command) -> CommandReply {
        let text = format!("{command:?}");
        self.apply(command)
            .unwrap_or_else(|error| panic!("{text}: {error}"))
    }

    pub(super) fn session(&mut self, n: u8) -> SessionId {
        match self.must(Command::OpenSession {
            client_id: Uuid([n; 16]),
            description: "test".into(),
        }) {
            CommandReply::Session { session } => session,
            other => panic!("{other:?}"),
        }
    }

    /// Runs the next operation of a session and acknowledges all previous ones.
    pub(super) fn run(&mut self, session: SessionId, op: FsOp) -> ApplyResult {
        let seq = self.seqs.entry(session).or_default();
        *seq += 1;
        let seq = *seq;
        self.apply(Command::Mutate {
            session,
            seq,
            acked: seq - 1,
            op,
        })
    }

    pub(super) fn code(&mut self, session: SessionId, op: FsOp) -> ErrorCode {
        let text = format!("{op:?}");
        match self.run(session, op) {
            Err(error) => error.code(),
            Ok(reply) => panic!("{text}: {reply:?}"),
        }
    }

    pub(super) fn ok(&mut self, session: SessionId, op: FsOp) -> CommandReply {
        let text = format!("{op:?}");
        self.run(session, op)
            .unwrap_or_else(|error| panic!("{text}: {error}"))
    }

    pub(super) fn attr(&mut self, session: SessionId, op: FsOp) -> Attr {
        match self.ok(session, op) {
            CommandReply::Mutated {
                attr: Some(attr), ..
            } => attr,
            other => panic!("{other:?}"),
        }
    }

    pub(super) fn new_file_id(&mut self) -> FileId {
        self.files += 1;
        file_id(self.files)
    }

    /// Creates a file and returns its write lease.
    pub(super) fn create(
        &mut self,
        session: SessionId,
        parent: InodeId,
        name: &str,
    ) -> (Attr, FileId) {
        let id = self.new_file_id();
        match self.ok(session, create(parent, name, id)) {
            CommandReply::Mutated {
                attr: Some(attr),
                file_id: Some(file_id),
                existed: false,
            } => (attr, file_id),
            other => panic!("{other:?}"),
        }
    }

    pub(super) fn open_write(&mut self, session: SessionId, ino: InodeId) -> FileId {
        let file_id = self.new_file_id();
        self.ok(session, FsOp::OpenWrite { ino, file_id });
        file_id
    }

    /// Commits a file with these chunks, each on nodes 1, 2 and 3.
    pub(super) fn publish(
        &mut self,
        session: SessionId,
        parent: InodeId,
        name: &str,
        chunks: &[u8],
    ) -> Attr {
        let (_, file_id) = self.create(session, parent, name);
        let chunks: Vec<_> = chunks.iter().map(|n| stored(*n, &[1, 2, 3])).collect();
        self.attr(session, commit(file_id, &chunks, true))
    }

    pub(super) fn mkdir(&mut self, session: SessionId, parent: InodeId, name: &str) -> InodeId {
        self.attr(session, mkdir(parent, name)).ino
    }

    pub(super) fn look(
        &self,
        session: SessionId,
        parent: InodeId,
        name: &str,
    ) -> Result<Attr, ErrorCode> {
        self.state.lookup(Some(session), parent, name.as_bytes())
    }

    /// Names in a directory as a session sees them.
    pub(super) fn names(&self, session: SessionId, ino: InodeId) -> Vec<String> {
        let page = self
            .state
            .readdir(Some(session), ino, b"", 4096)
            .expect("a directory");
        page.entries
            .into_iter()
            .map(|entry| String::from_utf8(entry.name).expect("text"))
            .collect()
    }

    /// Chunk numbers of the current content of a file.
    pub(super) fn content(&self, ino: InodeId) -> Vec<u8> {
        self.content_of(self.state.current_version(ino).expect("a file"))
    }

    /// Chunk numbers of a version.
    pub(super) fn content_of(&self, version: FileId) -> Vec<u8> {
        let dfs_common::Layout::Replicated { chunks, .. } =
            self.state.layout_of(version).expect("a version").layout;
        chunks.iter().map(|chunk| chunk.id.0[0]).collect()
    }

    pub(super) fn set_health(&mut self, node: u32, health: NodeLiveness) {
        let from = self.state.node(NodeId(node)).expect("registered").health;
        self.must(Command::SetNodeHealth {
            node: NodeId(node),
            health,
            from,
        });
    }

    pub(super) fn administer(&mut self, node: u32, action: AdminAction) -> ApplyResult {
        self.apply(Command::Administer {
            node: NodeId(node),
            action,
        })
    }

    pub(super) fn node(&self, node: u32) -> &StorageNode {
        self.state.node(NodeId(node)).expect("registered")
    }

    /// Releases all garbage.
    pub(super) fn release(&mut self) {
        let file_ids = self.state.garbage().map(|(_, id)| id).collect();
        self.must(Command::ReleaseVersions { file_ids });
    }

    pub(super) fn to_delete(&self, node: u32) -> Vec<u8> {
        self.state
            .pending_deletes(NodeId(node))
            .map(|(id, _)| id.0[0])
            .collect()
    }
}
