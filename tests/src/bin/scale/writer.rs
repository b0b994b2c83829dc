//! Creates directories of one-chunk files.

use std::sync::Arc;

use anyhow::{Result, bail};
use dfs_proto::v1::{self, commit_result, mutate_request::Op};
use dfs_rpc::security::{CapabilityKeys, Grant, wall_clock_ns};
use dfs_types::{
    ChunkId, ChunkRef, ChunkSlice, CredentialId, InodeId, NodeId, Timestamp, UploadId,
    checksum::sha256,
    commit::{Edit, FileCommit, NewInode, NewLink},
};

use crate::client::ClientSession;

pub(crate) const DIRECTORY_FILES: u64 = 1000;
pub(crate) const REPLICAS: usize = 3;
const CHUNK_BYTES: u32 = 4096;
const CAPABILITY_LIFETIME_NS: i64 = 3600 * 1_000_000_000;

/// The name of a file, which is the same in every directory.
pub(crate) fn file_name(index: u64) -> String {
    format!("part-{index:09}.bin")
}

/// Commits files as if their chunks had been uploaded.
pub(crate) struct FileWriter {
    /// Issues the capabilities that storage nodes return for uploaded chunks.
    keys: Arc<CapabilityKeys>,
    client: CredentialId,
    nodes: Vec<NodeId>,
}

impl FileWriter {
    pub(crate) fn new(keys: Arc<CapabilityKeys>, client: CredentialId, nodes: Vec<NodeId>) -> Self {
        Self {
            keys,
            client,
            nodes,
        }
    }

    /// Creates `files` files in `directory`, with `batch_files` in each request.
    pub(crate) async fn fill(
        &self,
        session: &mut ClientSession,
        directory: u64,
        files: u64,
        batch_files: u64,
    ) -> Result<()> {
        let count = u32::try_from(files)?;
        let lease = Op::LeaseInodes(v1::LeaseInodes { count });
        let first_ino = session.mutate(lease).await?.first_ino;
        for start in (0..files).step_by(usize::try_from(batch_files)?) {
            let files = (start..files.min(start + batch_files))
                .map(|index| self.file(InodeId(directory), InodeId(first_ino + index), index))
                .collect();
            let response = session.mutate(Op::Commit(v1::Commit { files })).await?;
            for commit in response.commits {
                if let Some(commit_result::Result::Error(error)) = commit.result {
                    bail!("cannot commit a file in directory {directory}: {error:?}");
                }
            }
        }
        Ok(())
    }

    fn file(&self, parent: InodeId, ino: InodeId, index: u64) -> v1::FileCommit {
        let now_ns = wall_clock_ns();
        let id = ChunkId::derive(UploadId::generate(ino), 0, 0);
        let expires_ns = now_ns + CAPABILITY_LIFETIME_NS;
        let first_node = ino.0 as usize % self.nodes.len();
        let nodes = self.nodes.iter().cycle().skip(first_node);
        let chunk = ChunkRef {
            id,
            length: CHUNK_BYTES,
            sha256: sha256(&ino.0.to_be_bytes()),
            replicas: nodes.take(REPLICAS).copied().collect(),
            capability: self.keys.issue(self.client, Grant::Chunk(id), expires_ns),
        };
        let create = NewInode {
            link: NewLink::Exclusive,
            parent,
            name: file_name(index).into_bytes(),
            mode: 0o644,
            uid: 1000,
            gid: 1000,
            btime: Timestamp::from_ns(now_ns),
            xattrs: Vec::new(),
            keeps_parent_mtime: false,
            supersedes: None,
        };
        let content = ChunkSlice {
            chunk: 0,
            offset: 0,
            length: CHUNK_BYTES,
        };
        let commit = FileCommit {
            create: Some(create),
            chunks: vec![chunk],
            edits: vec![Edit::Append(content)],
            ..FileCommit::new(ino)
        };
        (&commit).into()
    }
}
