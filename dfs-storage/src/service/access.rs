//! Authorization of chunk requests.
//!
//! The transport has already authenticated the caller, and checked that its role may call the
//! method. Clients and administrators must also present
//! [capabilities](dfs_rpc::security::CapabilityKeys): signed tokens that allow reading one chunk or
//! writing to one node, like HDFS block access tokens. This node verifies them without asking the
//! metadata leader.

use std::borrow::Borrow;

use bytes::Bytes;
use dfs_proto::{
    status::RpcError,
    v1::{IoClass, PutBatchRequest},
};
use dfs_rpc::security::{
    AcknowledgementKey, Caller, CapabilityError, ContentHash, Grant, UploadDigest, audit,
};
use dfs_types::{
    ChunkId, ErrorCode, NodeId,
    credential::{Capability, Role},
};

use super::inflight_writes::WriteGuard;
use crate::{
    engine::ChunkInfo, node::StorageNode, request_limit::RequestSlot, upload_queue::UploaderId,
};

/// The sender of a chunk request.
#[derive(Debug)]
pub(crate) enum Requester {
    /// This node or another storage node, which needs no capability.
    StorageNode,
    /// A client or an administrator.
    User(Caller),
}

impl From<Caller> for Requester {
    fn from(caller: Caller) -> Self {
        match caller.credential().role {
            Role::Storage => Self::StorageNode,
            Role::Meta | Role::Client | Role::Admin | Role::S3 | Role::Mirror => Self::User(caller),
        }
    }
}

impl Requester {
    /// Returns the sender of the request that has these extensions.
    pub(super) fn of(extensions: &http::Extensions) -> Result<Self, RpcError> {
        Caller::of(extensions).map(Self::from)
    }

    /// Returns the I/O class (priority) of a request that asks for `requested`. Only storage nodes
    /// may choose their class. A client could otherwise take the share of disk time that is
    /// guaranteed to repair.
    pub(super) fn io_class(&self, requested: IoClass) -> IoClass {
        match self {
            Self::StorageNode => requested,
            _ => IoClass::Client,
        }
    }

    /// Returns the id under which the upload queue accounts for the sender's memory.
    pub(super) fn uploader_id(&self) -> UploaderId {
        match self {
            Self::StorageNode => None,
            Self::User(caller) => Some(caller.credential().id),
        }
    }

    /// Counts a new request against the limit of the sender's credential.
    pub(super) fn admit(&self, node: &StorageNode) -> Result<RequestSlot, RpcError> {
        match self {
            Self::StorageNode => Ok(RequestSlot::default()),
            Self::User(caller) => node.request_limiter().admit(caller.credential().id),
        }
    }

    /// Checks that the sender of the RPC `method` may read `chunk`.
    pub(super) fn check_read(
        &self,
        node: &StorageNode,
        method: &str,
        chunk: ChunkId,
        capability: &[u8],
    ) -> Result<(), RpcError> {
        let Self::User(caller) = self else {
            return Ok(());
        };
        verify(node, caller, capability, Grant::Chunk(chunk)).map_err(|error| {
            let error = error.into_rpc_error(&format!("read chunk {chunk}"));
            audited(caller, method, error)
        })
    }

    /// Checks that the sender of the RPC `method` may store the validated `chunks` of `upload`
    /// under their ids, on this node and on every forwarding target.
    pub(super) fn check_write(
        &self,
        node: &StorageNode,
        method: &str,
        upload: &PutBatchRequest,
        chunks: &[ChunkInfo],
    ) -> Result<(), RpcError> {
        let Self::User(caller) = self else {
            return Ok(());
        };
        let forwards = upload
            .forward
            .iter()
            .map(|to| (to.node_id, &to.address, &to.capability));
        let targets = std::iter::once((upload.node_id, &upload.address, &upload.capability));
        for (id, address, capability) in targets.chain(forwards) {
            let grant = Grant::Write {
                node: NodeId(id),
                address,
                limit: upload.upload_limit,
            };
            verify(node, caller, capability, grant).map_err(|error| {
                let error = error.into_rpc_error(&format!("store a chunk on node {id}"));
                audited(caller, method, error)
            })?;
        }
        // After a write, the client gets a capability to read the chunk (see `receipt`). If knowing
        // a chunk id were enough to write it, a client could gain read access to another client's
        // chunk that way. So the client must present the inputs from which the id is hashed. They
        // include a random number (`attempt`), which only the client that chose the id knows.
        for (info, wire) in chunks.iter().zip(&upload.chunks) {
            if info.id != ChunkId::derive(info.upload_id, wire.index, wire.attempt) {
                let message = format!(
                    "cannot store chunk {}: its id is not derived from its upload id",
                    info.id
                );
                let error = RpcError::new(ErrorCode::PermissionDenied, message);
                return Err(audited(caller, method, error));
            }
        }
        Ok(())
    }

    /// Returns the *receipt*: a capability to read a chunk that the sender has stored. It has no
    /// expiry time of its own. The client may commit the chunk to a file much later, and until then
    /// the leader does not know the chunk and cannot issue a new capability.
    pub(super) fn receipt(&self, node: &StorageNode, chunk: ChunkId) -> Capability {
        let Self::User(caller) = self else {
            return Capability::NONE;
        };
        let keys = node.credentials().capability_keys();
        keys.issue(caller.credential().id, Grant::Chunk(chunk), i64::MAX)
    }
}

/// The acknowledgement that this node will return for an upload once it has stored the chunks. It
/// is a MAC of their ids and checksums, by which the client can check that this node has a replica
/// without trusting the node that forwarded the data.
pub(super) struct PendingAcknowledgement {
    key: AcknowledgementKey,
    digest: UploadDigest,
}

impl PendingAcknowledgement {
    /// Returns `None` unless `upload` has a capability that was signed with a known key. Repairs
    /// and other jobs have no capability, and get no acknowledgement.
    pub(super) fn of(node: &StorageNode, upload: &PutBatchRequest) -> Option<Self> {
        let keys = node.credentials().capability_keys();
        Some(Self {
            key: keys.own_acknowledgement_key(Capability::from_wire(&upload.capability))?,
            digest: UploadDigest::new(&upload.chunks),
        })
    }

    /// Makes the acknowledgement also cover a hash of the data of each chunk. A secondary does
    /// this, so that the client can detect a primary that has forwarded different data.
    pub(super) fn with_content(self, content: impl IntoIterator<Item = ContentHash>) -> Self {
        Self {
            digest: self.digest.with_content(content),
            ..self
        }
    }

    /// Returns the acknowledgement. Call this after the writes of `guards` are durable. The result
    /// is empty if another request has also written one of the chunks, because the stored data may
    /// then be that request's.
    pub(super) fn issue(self, guards: &[impl Borrow<WriteGuard>]) -> Bytes {
        if guards.iter().all(|guard| guard.borrow().is_sole_creator()) {
            self.key.acknowledge(self.digest)
        } else {
            Bytes::new()
        }
    }
}

fn verify(
    node: &StorageNode,
    caller: &Caller,
    capability: &[u8],
    grant: Grant<'_>,
) -> Result<(), CapabilityError> {
    let credentials = node.credentials();
    credentials.capability_keys().verify(
        Capability::from_wire(capability),
        caller.credential().id,
        grant,
        credentials.cluster_time_ns(),
    )
}

/// Writes `error` to the audit log unless it is a routine expiry.
fn audited(caller: &Caller, method: &str, error: RpcError) -> RpcError {
    if error.code == ErrorCode::PermissionDenied {
        audit::denial(caller, method, &error);
    }
    error
}
