//! Issues and verifies the capabilities with which clients use chunks. A capability is a signed
//! token, like an HDFS block access token.
//!
//! A client gets the capability for a chunk from a layout that it may read, or from the storage
//! node that has stored the chunk for it. Capabilities never enter the Raft log.

use std::{sync::Arc, time::Duration};

use dfs_proto::{
    convert::{self, NodeAddress},
    status::RpcError,
    v1,
};
use dfs_rpc::security::{AcknowledgementKey, Caller, CapabilityKeys, Grant};
use dfs_types::{
    ChunkId, CredentialId,
    credential::{Capability, Role},
};

use crate::{leader::clients::reservations::mutation_id::MutationId, service::MetaService};

/// Lifetime of the capabilities in a layout. An open file stays readable for this long without the
/// leader, and also after its permissions have changed.
const READ_LIFETIME: Duration = Duration::from_secs(12 * 3600);
/// Lifetime of a write capability. A client starts uploads with it only for seconds, until its
/// placements expire. The remaining time allows for slow links and clock steps.
const WRITE_LIFETIME: Duration = Duration::from_secs(3600);
/// Maximum number of chunks that are verified without yielding (about 1 ms), because Raft shares
/// the runtime threads.
const INLINE_CHUNKS_MAX: usize = 1000;

/// Issues and verifies capabilities for the caller of one request.
pub(crate) struct CallerCapabilities {
    keys: Arc<CapabilityKeys>,
    holder: CredentialId,
    role: Role,
    now_ns: i64,
}

impl CallerCapabilities {
    pub(crate) fn new(service: &MetaService, caller: &Caller) -> Self {
        Self {
            keys: service.raft.credentials().capability_keys(),
            holder: caller.credential().id,
            role: caller.credential().role,
            now_ns: service.raft.credentials().cluster_time_ns(),
        }
    }

    /// Allows the caller to read `chunk` and to refer to it in a commit.
    pub(crate) fn issue_read(&self, chunk: ChunkId) -> Capability {
        self.issue(Grant::Chunk(chunk), READ_LIFETIME)
    }

    /// Allows the caller to store chunks on `node`, within `limit`.
    pub(crate) fn issue_write(
        &self,
        node: &NodeAddress,
        limit: Option<v1::UploadLimit>,
    ) -> Capability {
        let grant = Grant::Write {
            node: node.id,
            address: &node.address,
            limit,
        };
        self.issue(grant, WRITE_LIFETIME)
    }

    /// Returns the key with which `node` acknowledges uploads under the write `capability`.
    pub(crate) fn acknowledgement_key(
        &self,
        node: &NodeAddress,
        capability: Capability,
    ) -> Option<AcknowledgementKey> {
        self.keys.acknowledgement_key_of(&node.name, capability)
    }

    fn issue(&self, grant: Grant<'_>, lifetime: Duration) -> Capability {
        let expires_ns = self.now_ns.saturating_add(lifetime.as_nanos() as i64);
        self.keys.issue(self.holder, grant, expires_ns)
    }

    /// Whether the caller is a storage node or an administrator.
    pub(crate) fn may_locate_any_chunk(&self) -> bool {
        matches!(self.role, Role::Storage | Role::Admin)
    }

    /// Checks that the caller may locate `chunk` or report one of its replicas. Storage nodes and
    /// administrators may do so for any chunk.
    pub(crate) fn check_inquiry(
        &self,
        verb: &str,
        chunk: ChunkId,
        capability: &[u8],
    ) -> Result<(), RpcError> {
        if self.may_locate_any_chunk() {
            return Ok(());
        }
        self.verify(verb, chunk, Capability::from_wire(capability))
    }

    fn verify(&self, verb: &str, chunk: ChunkId, capability: Capability) -> Result<(), RpcError> {
        self.keys
            .verify(capability, self.holder, Grant::Chunk(chunk), self.now_ns)
            .map_err(|error| error.into_rpc_error(&format!("{verb} chunk {chunk}")))
    }
}

/// Checks that the caller wrote or may read every chunk of a commit, and removes the capabilities.
pub(crate) async fn authorize_commit(
    service: &MetaService,
    caller: &Caller,
    id: MutationId,
    files: &mut [v1::FileCommit],
) -> Result<(), RpcError> {
    let Err(error) = verify_chunks(service, caller, files).await else {
        return Ok(());
    };
    if !service
        .raft
        .read_linearizable(|state| id.is_applied(state))
        .await?
    {
        return Err(error);
    }
    // A retry of an applied mutation must get the cached result, for which it needs no chunks.
    files.iter_mut().for_each(|file| file.chunks.clear());
    Ok(())
}

async fn verify_chunks(
    service: &MetaService,
    caller: &Caller,
    files: &mut [v1::FileCommit],
) -> Result<(), RpcError> {
    let capabilities = CallerCapabilities::new(service, caller);
    let mut chunks: Vec<&mut v1::ChunkRef> = Vec::new();
    for file in files {
        chunks.extend(&mut file.chunks);
    }
    for (batch_index, batch) in chunks.chunks_mut(INLINE_CHUNKS_MAX).enumerate() {
        if batch_index > 0 {
            tokio::task::yield_now().await;
        }
        let mut ids = Vec::with_capacity(batch.len());
        for chunk in batch.iter_mut() {
            let id = convert::chunk_id(&chunk.chunk_id)?;
            let capability = std::mem::take(&mut chunk.capability);
            capabilities.verify("commit", id, Capability::from_wire(&capability))?;
            ids.push(id);
        }
        // Ignore the replica list of a chunk that exists already. Otherwise a client that may only
        // read the chunk could add false replicas to it, and the real replicas would then be
        // deleted as excess.
        service.raft.read_local(|state| {
            for (chunk, id) in batch.iter_mut().zip(ids) {
                if state.chunks().get(id).is_some() {
                    chunk.replicas.clear();
                }
            }
        });
    }
    Ok(())
}
