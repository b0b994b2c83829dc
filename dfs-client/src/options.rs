//! Options of a client, and settings of the cluster.

use std::time::Duration;

use dfs_common::{backoff::Policy, layout::CHUNK_SIZE_DEFAULT};

/// Options of one client.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Options {
    /// Addresses (`host:port`) of metadata nodes. One that answers is enough.
    pub meta: Vec<String>,
    /// Shown to the administrator: host, pid, mount point.
    pub description: String,
    /// Longest duration of one operation, including retries.
    pub deadline: Duration,
    /// Longest duration of one call.
    pub rpc_timeout: Duration,
    /// Longest time to establish a connection.
    pub connect_timeout: Duration,
    /// Delays between retries.
    pub retry: Policy,
    /// Maximum number of attempts of one operation; `None`: until the deadline.
    pub retry_attempts_max: Option<u32>,
    /// Memory for the write buffers and read windows of all files, bytes.
    pub memory_bytes: u64,
    /// Chunks of one file that are uploaded at the same time.
    pub parallel_uploads: usize,
    /// Chunks of one file that are downloaded at the same time.
    pub parallel_downloads: usize,
    /// Bytes that are read from a local file at a time.
    pub frame_bytes: usize,
    /// Largest read-ahead window of one open file, bytes.
    pub read_ahead_max_bytes: u64,
    /// Name of this host in the addresses of storage nodes. Copies on these nodes are preferred.
    pub local_host: Option<String>,
}

impl Options {
    /// Default options for a cluster with these metadata nodes.
    #[must_use]
    pub fn new(meta: Vec<String>) -> Self {
        Self {
            meta,
            description: format!("pid {}", std::process::id()),
            deadline: Duration::from_secs(30),
            rpc_timeout: Duration::from_secs(10),
            connect_timeout: Duration::from_secs(2),
            retry: Policy::default(),
            retry_attempts_max: None,
            memory_bytes: 256 << 20,
            parallel_uploads: 4,
            parallel_downloads: 4,
            frame_bytes: 1 << 20,
            read_ahead_max_bytes: 32 << 20,
            local_host: None,
        }
    }
}

/// Settings that the cluster sets for all clients.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Settings {
    /// Size of a chunk, bytes.
    pub chunk_size: u32,
    /// Number of copies of each chunk.
    pub replication: u32,
    /// Copies that must be durable before a write is acknowledged.
    pub write_quorum: u32,
}

impl Default for Settings {
    /// The defaults of a new cluster, used until the cluster has answered.
    fn default() -> Self {
        Self {
            chunk_size: CHUNK_SIZE_DEFAULT,
            replication: 3,
            write_quorum: 2,
        }
    }
}
