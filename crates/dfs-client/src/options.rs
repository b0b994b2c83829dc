//! Client options and cluster-wide settings.

use std::time::Duration;

use dfs_rpc::{backoff::BackoffPolicy, security::Credentials};
use dfs_types::layout::CHUNK_SIZE_DEFAULT;

use crate::DiskCacheOptions;

/// Options of one client.
#[derive(Clone, Debug)]
pub struct Options {
    /// Addresses (`host[:port]`) of metadata nodes; the default port is 4001. One reachable node is
    /// enough.
    pub meta: Vec<String>,
    /// The credentials with which this client authenticates. The client renews them, and writes
    /// them back to their file.
    pub credentials: Credentials,
    /// Identifies this client to administrators, for example by host, pid and mount point.
    pub description: String,
    /// Deadline for one operation, including retries.
    pub deadline: Duration,
    /// Wait for unavailable metadata and storage nodes beyond the deadline, like a hard NFS mount.
    /// The wait ends if the operation is [cancelled](crate::cancellation) or the client is closed.
    pub hard: bool,
    /// Makes the client read-only, and lets any metadata node serve its reads, also during an
    /// election. A read includes every change that was acknowledged more than this long before the
    /// call (1 to 30 s), and never returns an older state than an earlier read of this client. With
    /// `None`, the leader serves all reads linearizably.
    pub max_staleness: Option<Duration>,
    /// Timeout for one RPC.
    pub rpc_timeout: Duration,
    /// Timeout for establishing a connection.
    pub connect_timeout: Duration,
    /// Backoff between retries.
    pub retry: BackoffPolicy,
    /// Maximum attempts per operation; `None` retries until the deadline.
    pub retry_attempts_max: Option<u32>,
    /// Memory limit for the write buffers and read-ahead of all files, in bytes.
    pub memory_bytes: u64,
    /// Concurrent chunk uploads per file. A storage node makes eight chunks durable together on a
    /// hard disk, and needs further chunks to write in the meantime.
    pub parallel_uploads: usize,
    /// Size of each read from a local file, in bytes.
    pub frame_bytes: usize,
    /// Maximum read-ahead window per open file, in bytes. It also sets the number of concurrent
    /// requests for a file: one for each 4 MiB, and at least eight.
    pub read_ahead_max_bytes: u64,
    /// This host's name in storage node addresses. Replicas on local nodes are preferred.
    pub local_host: Option<String>,
    /// Keep data that was read in a local directory, for this and later clients. A fault of the
    /// cache never fails a read. The cache's index and its queue of data to be written use up to
    /// three eighths of `memory_bytes` in addition.
    pub disk_cache: Option<DiskCacheOptions>,
    /// Read replicas on this host directly from their files, through descriptors that their storage
    /// node passes. The data is still verified.
    pub short_circuit: bool,
}

impl Options {
    /// Default options for a cluster with these metadata nodes.
    #[must_use]
    pub fn new(meta: Vec<String>, credentials: Credentials) -> Self {
        Self {
            meta,
            credentials,
            description: format!("pid {}", std::process::id()),
            deadline: Duration::from_secs(30),
            hard: false,
            max_staleness: None,
            rpc_timeout: Duration::from_secs(10),
            connect_timeout: Duration::from_secs(2),
            retry: BackoffPolicy::default(),
            retry_attempts_max: None,
            memory_bytes: 256 << 20,
            parallel_uploads: 12,
            frame_bytes: 1 << 20,
            read_ahead_max_bytes: 32 << 20,
            local_host: None,
            disk_cache: None,
            short_circuit: true,
        }
    }
}

/// Cluster-wide settings, received from the leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ClusterSettings {
    /// Chunk size in bytes.
    pub chunk_size: u32,
    /// Number of replicas per chunk.
    pub replication: u32,
    /// Number of replicas that must be durable before a write is acknowledged.
    pub write_quorum: u32,
}

impl Default for ClusterSettings {
    /// Returns the defaults of a new cluster, used until a session is opened.
    fn default() -> Self {
        Self {
            chunk_size: CHUNK_SIZE_DEFAULT,
            replication: 3,
            write_quorum: 2,
        }
    }
}
