//! Conversion between wire messages and domain types. The form of data from the wire is validated
//! here. The state machine checks names, ranges and limits.

/// Implements `From` in both directions for a message with the same fields as its domain type.
macro_rules! same_fields {
    ($name:ident { $($field:ident),+ }) => {
        impl From<$name> for v1::$name {
            fn from($name { $($field),+ }: $name) -> Self {
                Self { $($field),+ }
            }
        }

        impl From<v1::$name> for $name {
            fn from(v1::$name { $($field),+ }: v1::$name) -> Self {
                Self { $($field),+ }
            }
        }
    };
}

pub mod commit;
pub mod disk;
pub mod erasure;
pub mod lease;
pub mod load;
mod log;
mod mirror;
mod mutation;
pub mod security;
pub mod subvolume;
mod upload;

use bytes::Bytes;
use dfs_types::{
    Attr, ChunkId, ChunkRef, ChunkSlice, ErrorCode, Extent, FileKind, InodeId, Layout, NodeId,
    SessionId, SetAttr, SetTime, SubvolumeId, Timestamp, UploadId, XattrPresence,
    credential::Capability,
    id::Pin,
    layout::Replicas,
    lock::{Lock, LockClass, LockMode, LockOwner},
    node::NodeState,
};

use crate::{status::RpcError, v1};

/// The error for a field that cannot be parsed.
#[must_use]
pub fn malformed(what: &str) -> RpcError {
    RpcError::new(ErrorCode::InvalidArgument, format!("malformed {what}"))
}

/// Converts an identifier to its wire form.
#[must_use]
pub fn id_bytes(id: &[u8]) -> Bytes {
    Bytes::copy_from_slice(id)
}

/// Parses a chunk id, which has 40 bytes.
///
/// # Errors
/// Fails if the length is wrong.
pub fn chunk_id(bytes: &[u8]) -> Result<ChunkId, RpcError> {
    ChunkId::from_slice(bytes).ok_or_else(|| malformed("chunk id"))
}

/// Parses an upload id, which has 16 bytes.
///
/// # Errors
/// Fails if the length is wrong.
pub fn upload_id(bytes: &[u8]) -> Result<UploadId, RpcError> {
    UploadId::from_slice(bytes).ok_or_else(|| malformed("upload id"))
}

/// Parses a SHA-256 digest, which has 32 bytes.
///
/// # Errors
/// Fails if the length is wrong.
pub fn sha256(bytes: &[u8]) -> Result<[u8; 32], RpcError> {
    bytes.try_into().map_err(|_| malformed("SHA-256"))
}

/// Parses a cluster id, which has 16 bytes.
///
/// # Errors
/// Fails if the length is wrong.
pub fn cluster_id(bytes: &[u8]) -> Result<dfs_types::ClusterId, RpcError> {
    dfs_types::ClusterId::from_slice(bytes).ok_or_else(|| malformed("cluster id"))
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

/// Parses a file kind from its wire number.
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

/// Parses the state of a storage node from its wire number.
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

impl From<Timestamp> for v1::Timestamp {
    fn from(time: Timestamp) -> Self {
        Self {
            seconds: time.seconds(),
            nanos: time.nanos(),
        }
    }
}

impl TryFrom<v1::Timestamp> for Timestamp {
    type Error = RpcError;

    fn try_from(wire: v1::Timestamp) -> Result<Self, RpcError> {
        Self::new(wire.seconds, wire.nanos).ok_or_else(|| malformed("timestamp"))
    }
}

/// Parses a timestamp field. An absent one is the Unix epoch.
///
/// # Errors
/// Fails if the nanoseconds are out of range.
pub fn timestamp(wire: Option<v1::Timestamp>) -> Result<Timestamp, RpcError> {
    wire.unwrap_or_default().try_into()
}

/// Converts pins to the wire. A pin protects an open file or an uncommitted upload from garbage
/// collection.
pub fn pins_to_wire(pins: impl IntoIterator<Item = Pin>) -> v1::PinSet {
    let mut wire = v1::PinSet::default();
    for pin in pins {
        match pin {
            Pin::Inode(ino) => wire.inodes.push(ino.0),
            Pin::Upload(id) => wire.uploads.push(id_bytes(id.as_bytes())),
        }
    }
    wire
}

/// Parses a set of pins. An absent one is empty.
///
/// # Errors
/// Fails if an upload id is malformed.
pub fn pins(wire: Option<&v1::PinSet>) -> Result<Vec<Pin>, RpcError> {
    let Some(wire) = wire else {
        return Ok(Vec::new());
    };
    let inodes = wire.inodes.iter().map(|ino| Ok(Pin::Inode(InodeId(*ino))));
    let uploads = wire.uploads.iter().map(|id| upload_id(id).map(Pin::Upload));
    inodes.chain(uploads).collect()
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
            atime: Some(attr.atime.into()),
            mtime: Some(attr.mtime.into()),
            ctime: Some(attr.ctime.into()),
            btime: Some(attr.btime.into()),
            rdev: attr.rdev,
            generation: attr.generation,
            data_version: attr.data_version,
            allocated_bytes: attr.allocated_bytes,
            allocated_blocks: attr.allocated_blocks,
            has_access_acl: attr.xattrs.has_access_acl,
            has_default_acl: attr.xattrs.has_default_acl,
            has_capability: attr.xattrs.has_capability,
            subvolume: attr.subvolume.0,
            write_once: attr.write_once,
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
            atime: timestamp(wire.atime)?,
            mtime: timestamp(wire.mtime)?,
            ctime: timestamp(wire.ctime)?,
            btime: timestamp(wire.btime)?,
            rdev: wire.rdev,
            generation: wire.generation,
            data_version: wire.data_version,
            allocated_bytes: wire.allocated_bytes,
            allocated_blocks: wire.allocated_blocks,
            xattrs: XattrPresence {
                has_access_acl: wire.has_access_acl,
                has_default_acl: wire.has_default_acl,
                has_capability: wire.has_capability,
            },
            subvolume: SubvolumeId(wire.subvolume),
            write_once: wire.write_once,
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

/// Converts a capability, the signed token that grants access to a chunk, to the wire.
/// [`Capability::NONE`] becomes an empty string.
#[must_use]
pub fn capability_to_wire(capability: Capability) -> Bytes {
    Bytes::copy_from_slice(capability.as_wire())
}

impl From<&ChunkRef> for v1::ChunkRef {
    fn from(chunk: &ChunkRef) -> Self {
        Self {
            chunk_id: id_bytes(chunk.id.as_bytes()),
            length: chunk.length,
            sha256: id_bytes(&chunk.sha256),
            replicas: replicas_to_wire(&chunk.replicas),
            capability: capability_to_wire(chunk.capability),
        }
    }
}

impl TryFrom<v1::ChunkRef> for ChunkRef {
    type Error = RpcError;

    fn try_from(wire: v1::ChunkRef) -> Result<Self, RpcError> {
        Self::try_from(&wire)
    }
}

impl TryFrom<&v1::ChunkRef> for ChunkRef {
    type Error = RpcError;

    fn try_from(wire: &v1::ChunkRef) -> Result<Self, RpcError> {
        Ok(Self {
            id: chunk_id(&wire.chunk_id)?,
            length: wire.length,
            sha256: sha256(&wire.sha256)?,
            replicas: replicas(&wire.replicas),
            capability: Capability::from_wire(&wire.capability),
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
    /// Whether its storage class is `hdd`.
    pub is_hdd: bool,
}

impl TryFrom<v1::NodeAddress> for NodeAddress {
    type Error = RpcError;

    /// A state that a later release has added is parsed as `Suspect`, so the node is tried last.
    fn try_from(wire: v1::NodeAddress) -> Result<Self, RpcError> {
        Ok(Self {
            id: NodeId(wire.node_id),
            state: match v1::NodeState::try_from(wire.state) {
                Ok(_) => state(wire.state)?,
                Err(_) => NodeState::Suspect,
            },
            address: wire.address,
            name: wire.name,
            is_hdd: wire.is_hdd,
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
            is_hdd: node.is_hdd,
        }
    }
}

same_fields!(ChunkSlice {
    chunk,
    offset,
    length
});

impl From<Extent> for v1::Extent {
    fn from(extent: Extent) -> Self {
        Self {
            offset: extent.offset,
            data: Some(extent.data.into()),
        }
    }
}

impl From<v1::Extent> for Extent {
    fn from(wire: v1::Extent) -> Self {
        Self {
            offset: wire.offset,
            data: wire.data.unwrap_or_default().into(),
        }
    }
}

/// Converts a layout, which is a file's extents and chunks, to the wire. `nodes` are the addresses
/// of the storage nodes that hold the chunks.
#[must_use]
pub fn layout_to_wire(layout: &Layout, nodes: &[NodeAddress]) -> v1::Layout {
    v1::Layout {
        start: layout.start,
        end: layout.end,
        extents: layout.extents.iter().copied().map(Into::into).collect(),
        chunks: layout.chunks.iter().map(Into::into).collect(),
        nodes: nodes.iter().map(Into::into).collect(),
    }
}

/// Parses a layout and the addresses of its nodes.
///
/// # Errors
/// Fails if a field is malformed, the range is empty, or the extents overlap or exceed their
/// chunks.
pub fn layout(wire: v1::Layout) -> Result<(Layout, Vec<NodeAddress>), RpcError> {
    let chunks = wire
        .chunks
        .into_iter()
        .map(ChunkRef::try_from)
        .collect::<Result<Vec<_>, _>>()?;
    let extents: Vec<Extent> = wire.extents.into_iter().map(Into::into).collect();
    if wire.start >= wire.end {
        return Err(malformed("layout: empty range"));
    }
    if !extents.iter().all(|extent| extent.data.is_within(&chunks)) {
        return Err(malformed("layout: an extent exceeds its chunk"));
    }
    if !extents.is_sorted_by(|a, b| a.end() <= b.offset) {
        return Err(malformed("layout: extents overlap"));
    }
    let nodes = wire
        .nodes
        .into_iter()
        .map(NodeAddress::try_from)
        .collect::<Result<_, _>>()?;
    let layout = Layout {
        start: wire.start,
        end: wire.end,
        extents,
        chunks,
    };
    Ok((layout, nodes))
}

/// Parses an attribute update.
///
/// # Errors
/// Fails if a timestamp is malformed.
pub fn set_attr(wire: &v1::SetAttr) -> Result<SetAttr, RpcError> {
    let atime = match wire.atime {
        _ if wire.atime_now => Some(SetTime::Now),
        Some(at) => Some(SetTime::At(at.try_into()?)),
        None => None,
    };
    let mtime = match (wire.mtime, wire.observed_ctime) {
        _ if wire.mtime_now => Some(SetTime::Now),
        (Some(at), Some(ctime)) => Some(SetTime::Observed {
            at: at.try_into()?,
            ctime: ctime.try_into()?,
        }),
        (Some(at), None) => Some(SetTime::At(at.try_into()?)),
        (None, _) => None,
    };
    Ok(SetAttr {
        mode: wire.mode,
        uid: wire.uid,
        gid: wire.gid,
        atime,
        mtime,
    })
}

/// Converts an attribute update for `ino` to the wire.
#[must_use]
pub fn set_attr_to_wire(ino: InodeId, attrs: &SetAttr) -> v1::SetAttr {
    let observed_ctime = match attrs.mtime {
        Some(SetTime::Observed { ctime, .. }) => Some(ctime.into()),
        _ => None,
    };
    v1::SetAttr {
        ino: ino.0,
        mode: attrs.mode,
        uid: attrs.uid,
        gid: attrs.gid,
        atime: attrs.atime.and_then(explicit_time),
        mtime: attrs.mtime.and_then(explicit_time),
        atime_now: attrs.atime == Some(SetTime::Now),
        mtime_now: attrs.mtime == Some(SetTime::Now),
        observed_ctime,
    }
}

fn explicit_time(time: SetTime) -> Option<v1::Timestamp> {
    match time {
        SetTime::At(at) | SetTime::Observed { at, .. } => Some(at.into()),
        SetTime::Now => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_in_unknown_state_is_suspect() {
        let wire = v1::NodeAddress {
            state: 1000,
            ..v1::NodeAddress::default()
        };
        let state = NodeAddress::try_from(wire).map(|node| node.state);
        assert_eq!(state, Ok(NodeState::Suspect));
    }
}
