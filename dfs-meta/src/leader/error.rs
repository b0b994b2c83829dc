//! Reasons why the leader rejects a request.

use dfs_fsm::ApplyError;
use dfs_proto::status::RpcError;
use dfs_types::{ErrorCode, NodeId, SessionId};

/// The leader has rejected a request.
#[derive(Debug, thiserror::Error)]
pub enum LeaderError {
    /// The state machine rejected a command.
    #[error(transparent)]
    Rejected(ApplyError),
    /// The session does not exist.
    #[error("session {session} has ended")]
    SessionExpired {
        /// The session of the request.
        session: SessionId,
    },
    /// A session has too many pins.
    #[error("cannot renew the session: it has more than {limit} open files and uploads")]
    TooManyPins {
        /// Maximum number of pins per session.
        limit: usize,
    },
    /// The unlinked open files of a subvolume exceed the limit that follows from its quota.
    #[error(
        "cannot write to {path}: files that are deleted but still open occupy {bytes} bytes, and \
         its quota allows {limit_bytes}; close them (`lsof +L1` on the hosts that `dfsctl clients` \
         lists), raise the quota, or end the session that has the largest one open with `dfsctl \
         clients remove {}`",
        session_argument(*session)
    )]
    TooManyUnlinkedBytes {
        /// Root directory of the subvolume.
        path: String,
        /// Total size of the files.
        bytes: u64,
        /// The limit.
        limit_bytes: u64,
        /// A session that has the largest file open, unless the file has just been closed.
        session: Option<SessionId>,
    },
    /// The reservation table, or the share of one session, is full.
    #[error("cannot reserve the name: too many new files are open; close some and try again")]
    TooManyReservations,
    /// An earlier change of the same name has been proposed, and its outcome is not known yet.
    #[error("cannot check the name yet: an earlier change is still waiting to be committed")]
    NameBusy,
    /// The leader no longer grants cache leases to this client process, nor sends it recalls. The
    /// client has to register for leases again.
    #[error("cannot renew the cache leases: they have ended; register again")]
    HolderRetired,
    /// The storage nodes cannot hold what an erasure coding policy asks for.
    #[error("{reason}; add storage nodes or choose another scheme")]
    ErasureImpossible {
        /// What is lacking.
        reason: String,
    },
    /// A storage class cannot hold what a policy asks for.
    #[error("{reason}; add storage nodes or choose another class; see `dfsctl class`")]
    ClassImpossible {
        /// What is lacking.
        reason: String,
    },
    /// The lock table is full.
    #[error("cannot grant the lock: too many locks are held")]
    TooManyLocks,
    /// Some sessions have not reported their locks since the failover.
    #[error("cannot grant locks yet: some clients have not reported their locks to the new leader")]
    LocksNotRecovered,
    /// Fewer storage nodes than the write quorum are alive.
    #[error("{alive} of {total} storage nodes are alive, but a write needs {write_quorum} of them")]
    NotEnoughNodes {
        /// Nodes that are alive and in service.
        alive: usize,
        /// Registered nodes.
        total: usize,
        /// Replicas that a write needs.
        write_quorum: usize,
    },
    /// Fewer storage nodes than the write quorum belong to the cluster and are not being drained.
    #[error(
        "a write needs {}, but the cluster has {nodes}; {}",
        dfs_types::text::pluralize(*.write_quorum as u64, "storage node"),
        small_cluster_remedy(*.nodes, *.policy)
    )]
    ClusterTooSmall {
        /// Nodes that are neither removed nor being drained.
        nodes: usize,
        /// Replicas that a write needs.
        write_quorum: usize,
        /// Where the number of replicas is set.
        policy: ReplicaPolicySource,
    },
    /// Fewer storage nodes than the write quorum have free space.
    #[error(
        "{usable} of {alive} live storage nodes have room for a chunk of {chunk_bytes} bytes, but \
         a write needs {write_quorum}"
    )]
    NoSpace {
        /// Live nodes with space for a chunk.
        usable: usize,
        /// Nodes that are alive and in service.
        alive: usize,
        /// Size of a chunk.
        chunk_bytes: u64,
        /// Replicas that a write needs.
        write_quorum: usize,
    },
    /// The free space of the storage nodes is used up, or is promised to sessions for the files
    /// that they are writing.
    #[error(
        "the storage nodes have no free space for all replicas of a chunk, apart from what files \
         that are being written need; delete files or add storage nodes"
    )]
    StorageExhausted,
    /// The sessions of a restricted credential, such as one that is confined to a subtree, have
    /// been promised the credential's whole share of the free space.
    #[error(
        "the files that are being written with this credential need more than half of the free space \
         of the storage nodes; close some of them, delete files or add storage nodes"
    )]
    StorageShareExhausted,
    /// The sessions of a credential have been promised all the storage that its quota allows them.
    #[error(
        "the files that are being written with this credential exceed what its quota allows; close \
         some of them or raise the quota"
    )]
    TooManyUploads,
    /// A mutation needs quota that is promised to sessions in space grants. The sessions may be
    /// about to return that quota, so the client should retry.
    #[error("the rest of the quota is reserved for files that are being written")]
    QuotaContended,
    /// There is no space now, but garbage collection is about to free some.
    #[error("{source}; removed data is being deleted to make room")]
    NoSpaceYet {
        /// The failed placement.
        source: Box<Self>,
    },
    /// A page of a full chunk report is out of order, or empty without being the last.
    #[error("node {node} sent a malformed chunk report page")]
    MalformedReportPage {
        /// The sender.
        node: NodeId,
    },
    /// A live node at another address already has the identity of a registering node.
    #[error(
        "storage node {name} is running at {address} with the same identity: the data directory \
         was copied, or its volumes were split between two machines; give each process its own \
         data directories"
    )]
    DuplicateIdentity {
        /// Name of the live node.
        name: String,
        /// Its address.
        address: String,
    },
    /// A storage node starts from an old image of its disks.
    #[error(
        "its disks are an old image: they end at log entry {found}, but the node had saved entry \
         {expected}; start it with its current disks or, if they are lost, run \
         `dfsctl node accept {name}`"
    )]
    OldDiskImage {
        /// Name of the node.
        name: String,
        /// The last Raft log index that the disks have a record of.
        found: u64,
        /// The Raft log index that the node had saved on its disks, according to the metadata.
        expected: u64,
    },
    /// No storage node has this id.
    #[error("node {node} is not registered")]
    UnknownNodeId {
        /// The requested id.
        node: NodeId,
    },
    /// No storage node has this name.
    #[error("no storage node is named {name}; there are {}", .known.join(", "))]
    UnknownNodeName {
        /// The requested name.
        name: String,
        /// Names of all members, sorted.
        known: Vec<String>,
    },
    /// An unknown storage node has seen metadata that the leader lacks.
    #[error(
        "cannot register {name}: it has seen metadata that the leader lacks; see `dfsctl \
         safe-mode status`"
    )]
    NodeFromOtherTimeline {
        /// Name of the node.
        name: String,
    },
    /// The leader has just started, and has not heard from enough storage nodes.
    #[error(
        "the metadata has just been started, and accepts changes once the storage nodes have \
         confirmed that it is current; start them, and see `dfsctl node list`"
    )]
    HistoryUnconfirmed,
    /// The storage node is decommissioned.
    #[error("storage node {name} was already removed from the cluster")]
    NodeRemoved {
        /// The requested name.
        name: String,
    },
    /// The scan that determines what a removal would lose has not finished.
    #[error(
        "cannot remove storage node {name}: its chunks are still being checked; try again in a \
         minute"
    )]
    RemovalUnchecked {
        /// Name of the node.
        name: String,
    },
    /// A forced removal would discard data that is still readable.
    #[error(
        "storage node {name} is responding and has the only readable replicas of {}: drain it to \
         keep the data, or stop it first to discard the data",
        dfs_types::text::pluralize(*.chunks, "chunk")
    )]
    RemovalLosesReadableData {
        /// Name of the node.
        name: String,
        /// Chunks that would be lost.
        chunks: u64,
    },
    /// The new write quorum exceeds the number of usable nodes.
    #[error("{}: with a write quorum of {write_quorum}, every write would fail", nodes_in_service(*.nodes))]
    QuorumTooHigh {
        /// Nodes that are alive and in service.
        nodes: usize,
        /// The requested write quorum.
        write_quorum: u32,
    },
    /// The cluster has too little space for the new replication factor.
    #[error(
        "{replication} replicas do not fit: they need {needed_bytes} bytes, but the storage nodes \
         in service can hold {available_bytes} with one replica of each chunk per node"
    )]
    ReplicasDoNotFit {
        /// The requested replication factor.
        replication: u32,
        /// Total size of all replicas.
        needed_bytes: u64,
        /// Space that the nodes can use for them.
        available_bytes: u64,
    },
    /// A scan on a blocking thread panicked or was cancelled.
    #[error("cannot scan the metadata: {source}")]
    ScanFailed {
        /// Why the thread returned no result.
        source: tokio::task::JoinError,
    },
    /// The state machine returned the wrong kind of reply.
    #[error("cannot {action}: unexpected reply from the state machine")]
    UnexpectedReply {
        /// What the command was meant to do.
        action: &'static str,
    },
}

impl LeaderError {
    /// Returns the code under which the error is sent to the client.
    #[must_use]
    pub fn code(&self) -> ErrorCode {
        match self {
            Self::Rejected(error) => error.code(),
            Self::SessionExpired { .. } => ErrorCode::SessionExpired,
            Self::TooManyPins { .. } => ErrorCode::TooLarge,
            Self::TooManyUnlinkedBytes { .. } | Self::TooManyUploads => ErrorCode::QuotaExceeded,
            Self::TooManyLocks
            | Self::TooManyReservations
            | Self::NameBusy
            | Self::QuotaContended
            | Self::HolderRetired
            | Self::LocksNotRecovered
            | Self::RemovalUnchecked { .. } => ErrorCode::Overloaded,
            Self::NotEnoughNodes { .. } => ErrorCode::NotEnoughNodes,
            Self::ClusterTooSmall { .. } => ErrorCode::ClusterTooSmall,
            Self::NoSpace { .. } | Self::StorageExhausted | Self::StorageShareExhausted => {
                ErrorCode::NoSpace
            }
            Self::NoSpaceYet { .. } => ErrorCode::NoSpaceYet,
            // `Unavailable` makes the storage node try the other metadata nodes.
            Self::NodeFromOtherTimeline { .. } => ErrorCode::Unavailable,
            Self::HistoryUnconfirmed => ErrorCode::Overloaded,
            Self::MalformedReportPage { .. } => ErrorCode::InvalidArgument,
            Self::DuplicateIdentity { .. } => ErrorCode::AlreadyExists,
            Self::OldDiskImage { .. } => ErrorCode::NodeStateConflict,
            Self::UnknownNodeId { .. } | Self::UnknownNodeName { .. } => ErrorCode::NotFound,
            Self::NodeRemoved { .. }
            | Self::RemovalLosesReadableData { .. }
            | Self::QuorumTooHigh { .. }
            | Self::ErasureImpossible { .. }
            | Self::ClassImpossible { .. }
            | Self::ReplicasDoNotFit { .. } => ErrorCode::NotPermitted,
            Self::ScanFailed { .. } | Self::UnexpectedReply { .. } => ErrorCode::Internal,
        }
    }
}

impl From<LeaderError> for RpcError {
    fn from(error: LeaderError) -> Self {
        Self::new(error.code(), error.to_string())
    }
}

/// The policy that sets the number of replicas of a file.
#[derive(Clone, Copy, Debug)]
pub enum ReplicaPolicySource {
    /// The default of the cluster.
    Cluster,
    /// The policy of a directory. Errors do not name the directory, because it may be outside the
    /// client's subtree.
    Directory,
}

fn small_cluster_remedy(nodes: usize, policy: ReplicaPolicySource) -> String {
    let add_nodes = "add storage nodes with `dfsctl join`";
    match policy {
        _ if nodes == 0 => add_nodes.to_owned(),
        ReplicaPolicySource::Cluster => {
            format!("{add_nodes}, or run `dfsctl policy set --cluster --replicas {nodes}`")
        }
        ReplicaPolicySource::Directory => format!(
            "{add_nodes}, or run `dfsctl policy set DIR --replicas {nodes}` for the directory that \
             sets the replicas"
        ),
    }
}

fn session_argument(session: Option<SessionId>) -> String {
    session.map_or_else(|| "SESSION".to_owned(), |session| session.0.to_string())
}

/// Formats the number of usable storage nodes as a clause.
pub(super) fn nodes_in_service(nodes: usize) -> String {
    match nodes {
        1 => "1 storage node is alive and in service".to_owned(),
        _ => format!("{nodes} storage nodes are alive and in service"),
    }
}
