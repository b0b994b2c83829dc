//! Builders of commands, credentials and settings for the tests of this crate and of `dfs-meta`.

use std::{
    path::PathBuf,
    sync::{Arc, LazyLock},
    time::Duration,
};

use dfs_fsm::{MetaState, test_support::MemoryStore};
use dfs_proto::v1::{self, mutate_request::Op};
use dfs_rpc::security::{CERTIFICATE_LIFETIME_DEFAULT, CertificateIssuer, Credentials};
use dfs_types::{
    ChunkId, ChunkRef, ChunkSlice, CredentialId, InodeId, NodeId, Timestamp,
    commit::{Edit, FileCommit, NewInode, NewLink},
    credential::{AccessScope, Capability, Credential, Role},
};
use tokio::net::TcpListener;

use crate::{
    raft::{LOG_BYTES_MAX, LogRetention, Member, RaftSettings},
    store::{StoreSettings, decode_block, read_block},
    wal::SEGMENT_BYTES,
};

/// Length in bytes of every chunk that [`append_chunks`] lists.
pub const CHUNK_LENGTH: u32 = 100;

/// Returns an unrestricted credential, for sessions that are opened without an RPC.
pub fn unrestricted() -> Credential {
    Credential::client(CredentialId([0xc1; 16]), AccessScope::default())
}

/// Returns the first commit of an empty file.
pub fn new_file(ino: InodeId, parent: InodeId, name: &[u8], link: NewLink) -> FileCommit {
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
        supersedes: None,
    };
    FileCommit {
        create: Some(create),
        ..FileCommit::new(ino)
    }
}

/// Extends `commit` to append `chunks`, each of which is stored on the nodes `replicas`.
pub fn append_chunks(mut commit: FileCommit, chunks: &[ChunkId], replicas: &[u32]) -> FileCommit {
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

/// Returns the operation that commits `files`.
pub fn commit_all(files: &[FileCommit]) -> Op {
    Op::Commit(v1::Commit {
        files: files.iter().map(Into::into).collect(),
    })
}

/// Loads the record stream of a backup into memory.
pub fn read_records(mut source: &[u8]) -> MetaState {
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
pub fn issuer() -> &'static CertificateIssuer {
    static ISSUER: LazyLock<CertificateIssuer> = LazyLock::new(|| {
        CertificateIssuer::generate(CERTIFICATE_LIFETIME_DEFAULT).expect("authority is generated")
    });
    &ISSUER
}

/// Issues a new unrestricted credential.
pub fn issue(name: &str, role: Role) -> Credentials {
    issuer()
        .issue(name, role, AccessScope::default(), Vec::new())
        .expect("name is valid")
}

/// Listens on a free loopback port, and returns the member `meta-{id}` with that address.
pub async fn listen_as(id: u64) -> (Member, TcpListener) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("binds");
    let member = Member {
        raft_id: id,
        name: format!("meta-{id}"),
        address: listener.local_addr().expect("bound").to_string(),
    };
    (member, listener)
}

/// Returns the settings of a node that forms a cluster by itself.
pub fn raft_settings(me: Member, data_dir: PathBuf) -> RaftSettings {
    RaftSettings {
        peers: vec![me.clone()],
        me,
        join: Vec::new(),
        data_dir,
        heartbeat_interval: Duration::from_millis(100),
        election_timeout_max: Duration::from_secs(1),
        store: StoreSettings::default(),
        snapshot_threshold: 8192,
        log_retain_entries: 1000,
        log_retention: LogRetention::default(),
        log_segment_bytes: SEGMENT_BYTES,
        log_bytes_max: LOG_BYTES_MAX,
        feature_version_max: 1,
        trash_retention: Duration::ZERO,
        cluster: dfs_fsm::ClusterSettings::default(),
    }
}
