//! A state with short helpers for commands. After every command, all invariants are checked.

use dfs_proto::{
    convert::{id_bytes, state_to_wire},
    v1::{self, log_administer::Action, log_subvolume::Change, mutate_request::Op},
};
use dfs_types::{
    Attr, ChunkId, ChunkRef, ChunkSlice, CredentialId, ErrorCode, Extent, InodeId, NodeId,
    SessionId, SubvolumeId, Timestamp,
    commit::{Edit, FileCommit, NewInode, NewLink, SupersededFiles},
    credential::Capability,
    credential::{AccessScope, Credential},
    layout::Replicas,
    node::NodeLiveness,
};

use crate::{
    ApplyResult, ClusterSettings, Command, CommandBatch, CommandReply, FileExtent, Invalidation,
    MetaState, StorageNode, test_support::check,
};

/// Bytes of a chunk in these tests.
pub(super) const CHUNK_SIZE: u32 = 100;
pub(super) const ROOT: InodeId = InodeId::ROOT;
/// The birth time of new files.
pub(super) const BTIME: Timestamp = Timestamp::from_ns(500);

pub(super) fn unrestricted() -> Credential {
    Credential::client(CredentialId([0xc1; 16]), AccessScope::default())
}

pub(super) fn chunk_id(n: u8) -> ChunkId {
    ChunkId([n; ChunkId::LEN])
}

/// Chunk `n`, of full length and durable on `nodes`.
pub(super) fn stored(n: u8, nodes: &[u32]) -> ChunkRef {
    ChunkRef {
        id: chunk_id(n),
        length: CHUNK_SIZE,
        sha256: [n; 32],
        replicas: replicas(nodes),
        capability: Capability::NONE,
    }
}

pub(super) fn replicas(nodes: &[u32]) -> Replicas {
    nodes.iter().copied().map(NodeId).collect()
}

/// Lowers the limits, so that background operations need several steps for a few records.
pub(super) fn with_test_limits(mut state: MetaState) -> MetaState {
    state.core_mut().limits_mut().step = 4;
    state
}

pub(super) fn mkdir(parent: InodeId, name: &str) -> Op {
    Op::Mkdir(v1::Mkdir {
        parent: parent.0,
        name: name.to_owned().into(),
        mode: 0o755,
        umask: 0,
        uid: 1,
        gid: 2,
    })
}

pub(super) fn unlink(parent: InodeId, name: &str) -> Op {
    Op::Unlink(v1::Unlink {
        parent: parent.0,
        name: name.to_owned().into(),
        ..v1::Unlink::default()
    })
}

pub(crate) fn rmdir(parent: InodeId, name: &str) -> Op {
    Op::Rmdir(v1::Rmdir {
        parent: parent.0,
        name: name.to_owned().into(),
        ..Default::default()
    })
}

pub(super) fn link(ino: InodeId, parent: InodeId, name: &str) -> Op {
    Op::Link(v1::Link {
        ino: ino.0,
        parent: parent.0,
        name: name.to_owned().into(),
    })
}

pub(super) fn rename(from: (InodeId, &str), to: (InodeId, &str)) -> Op {
    rename_with(from, to, false, false)
}

pub(super) fn rename_with(
    from: (InodeId, &str),
    to: (InodeId, &str),
    no_replace: bool,
    exchange: bool,
) -> Op {
    Op::Rename(v1::Rename {
        parent: from.0.0,
        name: from.1.to_owned().into(),
        new_parent: to.0.0,
        new_name: to.1.to_owned().into(),
        no_replace,
        exchange,
        caller_uid: 0,
        whiteout: None,
    })
}

/// An action without arguments, for [`Fixture::administer`], which sets the node.
pub(crate) fn admin(action: Action) -> v1::LogAdminister {
    v1::LogAdminister::new(NodeId(0), action)
}

pub(crate) fn maintenance_until(until_ns: i64) -> v1::LogAdminister {
    v1::LogAdminister {
        until_ns,
        ..admin(Action::StartMaintenance)
    }
}

pub(super) fn commit(file: FileCommit) -> Op {
    commit_all(&[file])
}

pub(crate) fn commit_all(files: &[FileCommit]) -> Op {
    Op::Commit(v1::Commit {
        files: files.iter().map(Into::into).collect(),
    })
}

/// A request of a mirror's source, whose page gets these chunks.
pub(crate) fn receive(mut request: v1::Receive, chunks: Vec<ChunkRef>) -> Op {
    if let Some(page) = &mut request.page {
        page.chunks = chunks.iter().map(Into::into).collect();
    }
    Op::Receive(request)
}

/// The first commit of an empty file.
pub(super) fn creating(ino: InodeId, parent: InodeId, name: &str) -> FileCommit {
    let create = Some(NewInode {
        link: NewLink::Shared,
        parent,
        name: name.as_bytes().to_vec(),
        mode: 0o644,
        uid: 1,
        gid: 2,
        btime: BTIME,
        xattrs: Vec::new(),
        keeps_parent_mtime: false,
        supersedes: None,
    });
    FileCommit {
        create,
        ..FileCommit::new(ino)
    }
}

/// Makes the first commit of a file unlink `names` in `parent`.
pub(super) fn superseding(mut file: FileCommit, parent: InodeId, names: &[&str]) -> FileCommit {
    let new = file.create.as_mut().expect("creates a file");
    new.link = NewLink::Replacing { umask: 0 };
    new.supersedes = Some(SupersededFiles {
        parent,
        names: names.iter().map(|name| name.as_bytes().to_vec()).collect(),
    });
    file
}

/// Adds whole chunks to the end of a commit.
pub(super) fn appending(mut file: FileCommit, chunks: &[ChunkRef]) -> FileCommit {
    for chunk in chunks {
        let index = file.chunks.len() as u32;
        file.edits.push(Edit::Append(slice(index, 0, chunk.length)));
        file.chunks.push(chunk.clone());
    }
    file
}

/// A commit that replaces the content of a file by whole chunks.
pub(super) fn replacing(ino: InodeId, chunks: &[ChunkRef]) -> FileCommit {
    appending(
        FileCommit {
            replace: true,
            ..FileCommit::new(ino)
        },
        chunks,
    )
}

pub(super) fn editing(ino: InodeId, chunks: &[ChunkRef], edits: &[Edit]) -> FileCommit {
    FileCommit {
        chunks: chunks.to_vec(),
        edits: edits.to_vec(),
        ..FileCommit::new(ino)
    }
}

pub(super) fn slice(chunk: u32, offset: u32, length: u32) -> ChunkSlice {
    ChunkSlice {
        chunk,
        offset,
        length,
    }
}

/// `chunk` is an index into the chunks of the commit.
pub(super) fn write(offset: u64, chunk: u32, chunk_offset: u32, length: u32) -> Edit {
    Edit::Write(Extent {
        offset,
        data: slice(chunk, chunk_offset, length),
    })
}

pub(super) fn copy(source: InodeId, source_offset: u64, offset: u64, length: u64) -> Edit {
    Edit::Copy {
        source,
        source_offset,
        offset,
        length,
    }
}

pub(super) fn extent(offset: u64, chunk: u8, chunk_offset: u32, length: u32) -> FileExtent {
    FileExtent {
        offset,
        length,
        chunk: chunk_id(chunk),
        chunk_offset,
    }
}

/// Presents the result of committing one file like that of any other mutation.
pub(super) fn flatten(result: ApplyResult) -> ApplyResult {
    match result? {
        CommandReply::Committed { mut files } if files.len() == 1 => Ok(CommandReply::Mutated {
            attr: files.remove(0)?,
            replaced: None,
        }),
        reply => Ok(reply),
    }
}

pub(super) struct Fixture {
    pub(super) state: MetaState,
    pub(super) now_ns: i64,
    /// Everything that was applied, in order.
    pub(super) batches: Vec<CommandBatch>,
    /// The invalidations of the last command.
    pub(super) changes: Vec<Invalidation>,
    seqs: std::collections::BTreeMap<SessionId, u64>,
}

impl Fixture {
    /// Four live nodes, a replication factor of three, a write quorum of two, and no session.
    pub(super) fn new() -> Self {
        let mut fixture = Self {
            state: with_test_limits(MetaState::default()),
            now_ns: 1000,
            batches: Vec::new(),
            seqs: Default::default(),
            changes: Vec::new(),
        };
        let settings = ClusterSettings {
            chunk_size: CHUNK_SIZE,
            replication: 3,
            write_quorum: 2,
        };
        fixture.must(Command::InitCluster(v1::LogInitCluster {
            cluster_id: id_bytes(&[9; 16]),
            settings: Some(settings.into()),
        }));
        (1..=4).for_each(|n| drop(fixture.must(fixture.register(n))));
        fixture
    }

    pub(super) fn register(&self, n: u8) -> Command {
        Command::RegisterNode(v1::RegisterNodeRequest {
            node_uuid: id_bytes(&[n; 16]),
            name: format!("storage-{n}"),
            address: format!("host-{n}:4000"),
            rack: String::new(),
            capacity_bytes: 1 << 30,
            incarnation: u64::from(n),
            ..Default::default()
        })
    }

    pub(super) fn apply(&mut self, command: Command) -> ApplyResult {
        assert_eq!(crate::command::validate(&command), Ok(()), "{command:?}");
        self.now_ns += 10;
        let batch = CommandBatch {
            now_ns: self.now_ns,
            commands: vec![command],
        };
        self.changes.clear();
        let outcome = self
            .state
            .apply_with_changes(&batch, |_, change| self.changes.push(change))
            .remove(0);
        assert_eq!(check(&self.state), Ok(()), "after {batch:?}");
        self.batches.push(batch);
        outcome
    }

    pub(super) fn must(&mut self, command: Command) -> CommandReply {
        self.apply(command)
            .unwrap_or_else(|error| panic!("{:?}: {error}", self.batches.last()))
    }

    /// The time of the last command.
    pub(super) fn now(&self) -> Timestamp {
        Timestamp::from_ns(self.now_ns)
    }

    pub(super) fn session(&mut self, n: u8) -> SessionId {
        self.session_of(&unrestricted(), n)
    }

    pub(super) fn session_of(&mut self, credential: &Credential, n: u8) -> SessionId {
        match self.must(Command::OpenSession(v1::LogOpenSession {
            client_id: id_bytes(&[n; 16]),
            description: "test".into(),
            credential: Some(credential.into()),
        })) {
            CommandReply::Session { session } => session,
            other => panic!("{other:?}"),
        }
    }

    /// Runs the next operation of a session and acknowledges all previous ones.
    pub(super) fn run(&mut self, session: SessionId, op: Op) -> ApplyResult {
        let seq = self.seqs.entry(session).or_default();
        *seq += 1;
        let seq = *seq;
        flatten(self.apply(Command::Mutate(v1::MutateRequest {
            session_id: session.0,
            seq,
            acked: seq - 1,
            op: Some(op),
        })))
    }

    pub(super) fn code(&mut self, session: SessionId, op: Op) -> ErrorCode {
        match self.run(session, op) {
            Err(error) => error.code(),
            Ok(reply) => panic!("{:?}: {reply:?}", self.batches.last()),
        }
    }

    pub(super) fn ok(&mut self, session: SessionId, op: Op) -> CommandReply {
        self.run(session, op)
            .unwrap_or_else(|error| panic!("{:?}: {error}", self.batches.last()))
    }

    pub(super) fn attr(&mut self, session: SessionId, op: Op) -> Attr {
        match self.ok(session, op) {
            CommandReply::Mutated { attr, .. } => attr,
            other => panic!("{other:?}"),
        }
    }

    pub(super) fn lease(&mut self, session: SessionId, count: u32) -> InodeId {
        match self.ok(session, Op::LeaseInodes(v1::LeaseInodes { count })) {
            CommandReply::InodesLeased { first } => first,
            other => panic!("{other:?}"),
        }
    }

    /// Leases an inode number, and returns the commit that would create the file.
    pub(super) fn new_file(
        &mut self,
        session: SessionId,
        parent: InodeId,
        name: &str,
    ) -> FileCommit {
        creating(self.lease(session, 1), parent, name)
    }

    pub(super) fn publish_chunks(
        &mut self,
        session: SessionId,
        parent: InodeId,
        name: &str,
        chunks: &[ChunkRef],
    ) -> Attr {
        let file = self.new_file(session, parent, name);
        self.attr(session, commit(appending(file, chunks)))
    }

    /// Commits a file with these chunks, each on nodes 1, 2 and 3.
    pub(super) fn publish(
        &mut self,
        session: SessionId,
        parent: InodeId,
        name: &str,
        chunks: &[u8],
    ) -> Attr {
        let chunks: Vec<_> = chunks.iter().map(|n| stored(*n, &[1, 2, 3])).collect();
        self.publish_chunks(session, parent, name, &chunks)
    }

    pub(super) fn mkdir(&mut self, session: SessionId, parent: InodeId, name: &str) -> InodeId {
        self.attr(session, mkdir(parent, name)).ino
    }

    pub(super) fn look(&self, parent: InodeId, name: &str) -> Result<Attr, ErrorCode> {
        self.state.namespace().lookup(parent, name.as_bytes())
    }

    /// Names in a directory.
    pub(super) fn names(&self, ino: InodeId) -> Vec<String> {
        let page = self
            .state
            .namespace()
            .readdir(ino, b"", 4096)
            .expect("a directory");
        page.entries
            .into_iter()
            .map(|entry| String::from_utf8(entry.name).expect("text"))
            .collect()
    }

    pub(super) fn extents(&self, ino: InodeId) -> Vec<FileExtent> {
        self.state.namespace().extents(ino, 0).collect()
    }

    /// The chunk number of each extent of a file.
    pub(super) fn content(&self, ino: InodeId) -> Vec<u8> {
        self.state
            .namespace()
            .extents(ino, 0)
            .map(|extent| extent.chunk.0[0])
            .collect()
    }

    pub(super) fn set_health(&mut self, node: u32, health: NodeLiveness) {
        let from = self
            .state
            .cluster()
            .node(NodeId(node))
            .expect("registered")
            .health;
        self.must(Command::SetNodeHealth(v1::LogNodeHealth {
            node_id: node,
            health: state_to_wire(health.into()).into(),
            from: state_to_wire(from.into()).into(),
        }));
    }

    pub(super) fn administer(&mut self, node: u32, action: v1::LogAdminister) -> ApplyResult {
        self.apply(Command::Administer(v1::LogAdminister {
            node_id: node,
            ..action
        }))
    }

    pub(super) fn node(&self, node: u32) -> &StorageNode {
        self.state.cluster().node(NodeId(node)).expect("registered")
    }

    /// Releases all garbage.
    pub(super) fn release(&mut self) {
        let inodes: Vec<_> = self.state.namespace().garbage().map(|(_, id)| id).collect();
        self.must(Command::ReleaseInodes(inodes.as_slice().into()));
    }

    /// Frees everything that only deleted snapshots needed.
    pub(super) fn reclaim(&mut self) {
        while self.state.namespace().subvolumes().is_reclaiming() {
            self.must(Command::Subvolume(v1::LogSubvolume::new(
                SubvolumeId::NONE,
                Change::Reclaim(v1::LogEmpty {}),
            )));
        }
    }

    /// Finishes the updates of the chunks of large files.
    pub(super) fn update_references(&mut self) {
        while self.state.chunks().has_outdated_references() {
            self.must(Command::UpdateReferences(v1::LogEmpty {}));
        }
    }

    pub(super) fn to_delete(&self, node: u32) -> Vec<u8> {
        self.state
            .chunks()
            .pending_deletes(NodeId(node))
            .map(|(id, _)| id.0[0])
            .collect()
    }
}
