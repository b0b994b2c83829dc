//! Conversion between wire messages and domain types. Data from the wire is validated here and
//! nowhere else.

pub mod disk;

use bytes::Bytes;
use dfs_common::{
    Attr, ChunkId, ChunkRef, ErrorCode, FileId, FileKind, InodeId, Layout, NodeId, SessionId,
    SetAttr, SetTime,
    layout::Replicas,
    lock::{Lock, LockClass, LockMode, LockOwner},
    node::NodeState,
};

use crate::{status::RpcError, v1};

fn malformed(what: &str) -> RpcError {
    RpcError::new(ErrorCode::InvalidArgument, format!("malformed {what}"))
}

/// Converts an identifier to its wire form.
#[must_use]
pub fn id_bytes(id: &[u8]) -> Bytes {
    Bytes::copy_from_slice(id)
}

/// Parses a 32-byte value.
///
/// # Errors
/// Fails if the length is wrong.
pub fn chunk_id(bytes: &[u8]) -> Result<ChunkId, RpcError> {
    ChunkId::from_slice(bytes).ok_or_else(|| malformed("chunk id"))
}

/// Parses a 16-byte identifier.
///
/// # Errors
/// Fails if the length is wrong.
pub fn file_id(bytes: &[u8]) -> Result<FileId, RpcError> {
    FileId::from_slice(bytes).ok_or_else(|| malformed("file id"))
}

/// Parses a 32-byte value.
///
/// # Errors
/// Fails if the length is wrong.
pub fn sha256(bytes: &[u8]) -> Result<[u8; 32], RpcError> {
    bytes.try_into().map_err(|_| malformed("SHA-256"))
}

/// Parses a 16-byte identifier.
///
/// # Errors
/// Fails if the length is wrong.
pub fn cluster_id(bytes: &[u8]) -> Result<dfs_common::ClusterId, RpcError> {
    dfs_common::ClusterId::from_slice(bytes).ok_or_else(|| malformed("cluster id"))
}

/// The operation of a lock request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LockAction {
    /// Acquire the lock, or return the conflicting lock.
    TryLock,
    /// Acquire the lock, waiting briefly for a conflicting lock to be released.
    Wait,
    /// Return the conflicting lock, if any.
    Test,
    /// Release the lock.
    Unlock,
}

/// Parses a lock action.
///
/// # Errors
/// Fails if the action is unspecified or unknown.
pub fn lock_action(wire: i32) -> Result<LockAction, RpcError> {
    match v1::LockAction::try_from(wire) {
        Ok(v1::LockAction::TryLock) => Ok(LockAction::TryLock),
        Ok(v1::LockAction::Wait) => Ok(LockAction::Wait),
        Ok(v1::LockAction::Test) => Ok(LockAction::Test),
        Ok(v1::LockAction::Unlock) => Ok(LockAction::Unlock),
        Ok(v1::LockAction::Unspecified) | Err(_) => Err(malformed("lock action")),
    }
}

/// Converts a lock action to the wire.
#[must_use]
pub fn lock_action_to_wire(action: LockAction) -> v1::LockAction {
    match action {
        LockAction::TryLock => v1::LockAction::TryLock,
        LockAction::Wait => v1::LockAction::Wait,
        LockAction::Test => v1::LockAction::Test,
        LockAction::Unlock => v1::LockAction::Unlock,
    }
}

/// Parses a lock of `session`, and returns it with its inode.
///
/// # Errors
/// Fails if the range ends before it starts.
pub fn lock(session: SessionId, wire: &v1::FileLock) -> Result<(InodeId, Lock), RpcError> {
    if wire.start > wire.end {
        return Err(malformed("lock range"));
    }
    let class = if wire.record {
        LockClass::Record
    } else {
        LockClass::Flock
    };
    let kind = if wire.exclusive {
        LockMode::Exclusive
    } else {
        LockMode::Shared
    };
    let owner = LockOwner {
        session,
        number: wire.owner,
    };
    Ok((
        InodeId(wire.ino),
        Lock {
            class,
            owner,
            kind,
            start: wire.start,
            end: wire.end,
            pid: wire.pid,
        },
    ))
}

/// Converts a lock to the wire.
#[must_use]
pub fn lock_to_wire(ino: InodeId, lock: &Lock) -> v1::FileLock {
    v1::FileLock {
        ino: ino.0,
        record: lock.class == LockClass::Record,
        owner: lock.owner.number,
        exclusive: lock.kind == LockMode::Exclusive,
        start: lock.start,
        end: lock.end,
        pid: lock.pid,
    }
}

/// Converts a file kind to the wire.
#[must_use]
pub fn kind_to_wire(kind: FileKind) -> v1::FileKind {
    match kind {
        FileKind::File => v1::FileKind::File,
        FileKind::Directory => v1::FileKind::Directory,
        FileKind::Symlink => v1::FileKind::Symlink,
        FileKind::Fifo => v1::FileKind::Fifo,
        FileKind::Socket => v1::FileKind::Socket,
        FileKind::CharDevice => v1::FileKind::CharDevice,
        FileKind::BlockDevice => v1::FileKind::BlockDevice,
    }
}

/// Parses the enum from its wire number.
///
/// # Errors
/// Fails if the value is unspecified or unknown.
pub fn kind(number: i32) -> Result<FileKind, RpcError> {
    match v1::FileKind::try_from(number) {
        Ok(v1::FileKind::File) => Ok(FileKind::File),
        Ok(v1::FileKind::Directory) => Ok(FileKind::Directory),
        Ok(v1::FileKind::Symlink) => Ok(FileKind::Symlink),
        Ok(v1::FileKind::Fifo) => Ok(FileKind::Fifo),
        Ok(v1::FileKind::Socket) => Ok(FileKind::Socket),
        Ok(v1::FileKind::CharDevice) => Ok(FileKind::CharDevice),
        Ok(v1::FileKind::BlockDevice) => Ok(FileKind::BlockDevice),
        Ok(v1::FileKind::Unspecified) | Err(_) => Err(malformed("file kind")),
    }
}

/// Converts a node state to the wire.
#[must_use]
pub fn state_to_wire(state: NodeState) -> v1::NodeState {
    match state {
        NodeState::Alive => v1::NodeState::Alive,
        NodeState::Suspect => v1::NodeState::Suspect,
        NodeState::Dead => v1::NodeState::Dead,
        NodeState::Draining => v1::NodeState::Draining,
        NodeState::Decommissioned => v1::NodeState::Decommissioned,
        NodeState::Maintenance => v1::NodeState::Maintenance,
    }
}

/// Parses the enum from its wire number.
///
/// # Errors
/// Fails if the value is unspecified or unknown.
pub fn state(number: i32) -> Result<NodeState, RpcError> {
    match v1::NodeState::try_from(number) {
        Ok(v1::NodeState::Alive) => Ok(NodeState::Alive),
        Ok(v1::NodeState::Suspect) => Ok(NodeState::Suspect),
        Ok(v1::NodeState::Dead) => Ok(NodeState::Dead),
        Ok(v1::NodeState::Draining) => Ok(NodeState::Draining),
        Ok(v1::NodeState::Decommissioned) => Ok(NodeState::Decommissioned),
        Ok(v1::NodeState::Maintenance) => Ok(NodeState::Maintenance),
        Ok(v1::NodeState::Unspecified) | Err(_) => Err(malformed("node state")),
    }
}

impl From<&Attr> for v1::Attr {
    fn from(attr: &Attr) -> Self {
        Self {
            ino: attr.ino.0,
            kind: kind_to_wire(attr.kind).into(),
            mode: attr.mode,
            uid: attr.uid,
            gid: attr.gid,
            size: attr.size,
            nlink: attr.nlink,
            atime_ns: attr.atime_ns,
            mtime_ns: attr.mtime_ns,
            ctime_ns: attr.ctime_ns,
            rdev: attr.rdev,
            generation: attr.generation,
            file_id: attr
                .file_id
                .map(|id| id_bytes(id.as_bytes()))
                .unwrap_or_default(),
        }
    }
}

impl TryFrom<v1::Attr> for Attr {
    type Error = RpcError;

    fn try_from(wire: v1::Attr) -> Result<Self, RpcError> {
        Ok(Self {
            ino: InodeId(wire.ino),
            kind: kind(wire.kind)?,
            mode: wire.mode,
            uid: wire.uid,
            gid: wire.gid,
            size: wire.size,
            nlink: wire.nlink,
            atime_ns: wire.atime_ns,
            mtime_ns: wire.mtime_ns,
            ctime_ns: wire.ctime_ns,
            rdev: wire.rdev,
            generation: wire.generation,
            file_id: if wire.file_id.is_empty() {
                None
            } else {
                Some(file_id(&wire.file_id)?)
            },
        })
    }
}

/// Converts node ids to the wire.
#[must_use]
pub fn replicas_to_wire(replicas: &[NodeId]) -> Vec<u32> {
    replicas.iter().map(|node| node.0).collect()
}

/// Converts node ids from the wire.
#[must_use]
pub fn replicas(wire: &[u32]) -> Replicas {
    wire.iter().copied().map(NodeId).collect()
}

impl From<&ChunkRef> for v1::ChunkRef {
    fn from(chunk: &ChunkRef) -> Self {
        Self {
            chunk_id: id_bytes(chunk.id.as_bytes()),
            length: chunk.length,
            sha256: id_bytes(&chunk.sha256),
            replicas: replicas_to_wire(&chunk.replicas),
        }
    }
}

impl From<&ChunkRef> for v1::CommittedChunk {
    fn from(chunk: &ChunkRef) -> Self {
        let v1::ChunkRef {
            chunk_id,
            length,
            sha256,
            replicas,
        } = chunk.into();
        Self {
            chunk_id,
            length,
            sha256,
            replicas,
            hole_run: 1,
        }
    }
}

impl TryFrom<v1::ChunkRef> for ChunkRef {
    type Error = RpcError;

    fn try_from(wire: v1::ChunkRef) -> Result<Self, RpcError> {
        Ok(Self {
            id: chunk_id(&wire.chunk_id)?,
            length: wire.length,
            sha256: sha256(&wire.sha256)?,
            replicas: replicas(&wire.replicas),
        })
    }
}

/// Address of a storage node, for clients and other nodes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NodeAddress {
    /// Id of the node.
    pub id: NodeId,
    /// `host:port`.
    pub address: String,
    /// Name of the node.
    pub name: String,
    /// State of the node at the time of the response.
    pub state: NodeState,
}

impl TryFrom<v1::NodeAddress> for NodeAddress {
    type Error = RpcError;

    fn try_from(wire: v1::NodeAddress) -> Result<Self, RpcError> {
        Ok(Self {
            id: NodeId(wire.node_id),
            state: state(wire.state)?,
            address: wire.address,
            name: wire.name,
        })
    }
}

impl From<&NodeAddress> for v1::NodeAddress {
    fn from(node: &NodeAddress) -> Self {
        Self {
            node_id: node.id.0,
            address: node.address.clone(),
            name: node.name.clone(),
            state: state_to_wire(node.state).into(),
        }
    }
}

/// Converts a layout to the wire, with the addresses of its nodes.
#[must_use]
pub fn layout_to_wire(layout: &Layout, nodes: &[NodeAddress]) -> v1::Layout {
    match layout {
        Layout::Replicated {
            file_id,
            size,
            chunk_size,
            chunks,
        } => v1::Layout {
            file_id: id_bytes(file_id.as_bytes()),
            size: *size,
            chunk_size: *chunk_size,
            kind: Some(v1::layout::Kind::Replicated(v1::ReplicatedLayout {
                chunks: chunks.iter().map(Into::into).collect(),
                nodes: nodes.iter().map(Into::into).collect(),
            })),
        },
    }
}

/// Parses a layout and the addresses of its nodes.
///
/// # Errors
/// Fails if a field is malformed or the kind of layout is unknown.
pub fn layout(wire: v1::Layout) -> Result<(Layout, Vec<NodeAddress>), RpcError> {
    let Some(v1::layout::Kind::Replicated(replicated)) = wire.kind else {
        return Err(RpcError::new(
            ErrorCode::Incompatible,
            "the file's layout is not supported by this version of dfs",
        ));
    };
    if wire.chunk_size == 0 {
        return Err(malformed("layout: chunk size 0"));
    }
    let chunks = replicated
        .chunks
        .into_iter()
        .map(ChunkRef::try_from)
        .collect::<Result<Vec<_>, _>>()?;
    if chunks
        .iter()
        .any(|chunk| chunk.is_hole() != (chunk.length == 0) || chunk.length > wire.chunk_size)
        || chunks.len() as u64 != dfs_common::layout::chunk_count(wire.size, wire.chunk_size)
    {
        return Err(malformed("layout: chunks do not match the file size"));
    }
    let nodes = replicated
        .nodes
        .into_iter()
        .map(NodeAddress::try_from)
        .collect::<Result<_, _>>()?;
    let layout = Layout::Replicated {
        file_id: file_id(&wire.file_id)?,
        size: wire.size,
        chunk_size: wire.chunk_size,
        chunks,
    };
    Ok((layout, nodes))
}

/// Parses an attribute update.
#[must_use]
pub fn set_attr(wire: &v1::SetAttr) -> SetAttr {
    let time = |now: bool, at: Option<i64>| {
        if now {
            Some(SetTime::Now)
        } else {
            at.map(SetTime::At)
        }
    };
    let mtime = match time(wire.mtime_now, wire.mtime_ns) {
        Some(SetTime::At(at_ns)) => Some(match wire.observed_ctime_ns {
            Some(ctime_ns) => SetTime::Observed { at_ns, ctime_ns },
            None => SetTime::At(at_ns),
        }),
        other => other,
    };
    SetAttr {
        mode: wire.mode,
        uid: wire.uid,
        gid: wire.gid,
        atime: time(wire.atime_now, wire.atime_ns),
        mtime,
    }
}

/// Converts an attribute update for `ino` to the wire.
#[must_use]
pub fn set_attr_to_wire(ino: InodeId, attrs: &SetAttr) -> v1::SetAttr {
    let time_to_wire = |time: Option<SetTime>| match time {
        Some(SetTime::At(ns) | SetTime::Observed { at_ns: ns, .. }) => (Some(ns), false),
        Some(SetTime::Now) => (None, true),
        None => (None, false),
    };
    let (atime_ns, atime_now) = time_to_wire(attrs.atime);
    let (mtime_ns, mtime_now) = time_to_wire(attrs.mtime);
    let observed_ctime_ns = match attrs.mtime {
        Some(SetTime::Observed { ctime_ns, .. }) => Some(ctime_ns),
        _ => None,
    };
    let SetAttr { mode, uid, gid, .. } = *attrs;
    v1::SetAttr {
        ino: ino.0,
        mode,
        uid,
        gid,
        atime_ns,
        mtime_ns,
        atime_now,
        mtime_now,
        observed_ctime_ns,
    }
}
