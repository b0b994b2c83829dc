//! Builders of commands and credentials that the tests of several modules share.

use std::sync::{Arc, LazyLock};

use dfs_common::{
    ChunkId, ChunkRef, ChunkSlice, CredentialId, InodeId, NodeId, Timestamp,
    commit::{Edit, FileCommit, NewInode, NewLink},
    credential::{AccessScope, Capability, Credential, Role},
};
use dfs_fsm::{MetaState, kv::MemoryStore};
use dfs_rpc::security::{CERTIFICATE_LIFETIME_DEFAULT, CertificateIssuer, Credentials};

use crate::store::{decode_block, read_block};

/// Length in bytes of every chunk that [`append_chunks`] lists.
pub(crate) const CHUNK_LENGTH: u32 = 100;

/// Returns an unrestricted credential, for sessions that are opened without an RPC.
pub(crate) fn unrestricted() -> Credential {
    Credential::client(CredentialId([0xc1; 16]), AccessScope::default())
}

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
            capability: Capability::NONE,
        });
    }
    commit
}

/// Loads the record stream of a backup into memory.
pub(crate) fn read_records(mut source: &[u8]) -> MetaState {
    let mut store = MemoryStore::default();
    loop {
        let block = read_block(&mut source).expect("stream is complete");
        let records = decode_block(&block).expect("block is valid");
        if records.is_empty() {
            return MetaState::open(Arc::new(store)).expect("records are valid");
        }
        for (table, key, value) in records {
            store.insert(table, key, value);
        }
    }
}

/// Returns the certificate authority of all clusters in this process.
pub(crate) fn issuer() -> &'static CertificateIssuer {
    static ISSUER: LazyLock<CertificateIssuer> = LazyLock::new(|| {
        CertificateIssuer::generate(CERTIFICATE_LIFETIME_DEFAULT).expect("authority is generated")
    });
    &ISSUER
}

/// Issues a new unrestricted credential.
pub(crate) fn issue(name: &str, role: Role) -> Credentials {
    issuer()
        .issue(name, role, AccessScope::default(), Vec::new())
        .expect("name is valid")
}
