//! Builders of commands that the tests of several modules share.

use dfs_common::{
    ChunkId, ChunkRef, ChunkSlice, InodeId, NodeId, Timestamp,
    commit::{Edit, FileCommit, NewInode, NewLink},
};

/// Length in bytes of every chunk that [`append_chunks`] lists.
pub(crate) const CHUNK_LENGTH: u32 = 100;

/// Returns the first commit of an empty file.
pub(crate) fn new_file(ino: InodeId, parent: InodeId, name: &[u8], link: NewLink) -> FileCommit {
    let create = NewInode {
        link,
        parent,
        name: name.to_vec(),
        mode: 0o644,
        uid: 0,
        gid: 0,
        btime: Timestamp::default(),
        xattrs: Vec::new(),
        keeps_parent_mtime: false,
    };
    FileCommit {
        create: Some(create),
        ..FileCommit::new(ino)
    }
}

/// Extends `commit` to append `chunks`, each of which is stored on the nodes `replicas`.
pub(crate) fn append_chunks(
    mut commit: FileCommit,
    chunks: &[ChunkId],
    replicas: &[u32],
) -> FileCommit {
    for id in chunks {
        commit.edits.push(Edit::Append(ChunkSlice {
            chunk: commit.chunks.len() as u32,
            offset: 0,
            length: CHUNK_LENGTH,
        }));
        commit.chunks.push(ChunkRef {
            id: *id,
            length: CHUNK_LENGTH,
            sha256: [1; 32],
            replicas: replicas.iter().copied().map(NodeId).collect(),
        });
    }
    commit
}
