//! Settings of a Raft node, and the timeouts derived from them.
//!
//! | timeout | formula | default |
//! |---|---|---|
//! | leader lease | `election_timeout_max / 2` | 500 ms |
//! | read lease | 3/4 of the leader lease | 375 ms |
//! | heartbeat and vote | 3/5 of the leader lease | 300 ms |
//! | round-trip limit | 1/2 of the leader lease | 250 ms |
//! | append, stalled disk | `election_timeout_max * 3` | 3 s |

use std::{path::PathBuf, time::Duration};

use crate::{raft_types::MetaNode, store::StoreSettings};

/// Default of [`RaftSettings::log_bytes_max`]; far more than a healthy log holds.
pub const LOG_BYTES_MAX: u64 = 256 << 20;
/// The index of the log entries that the leader keeps for lagging followers may take 1/N of the
/// memory.
const MEMORY_SHARE_DIVISOR: u64 = 8;
/// Maximum number of entries in one append request. The log store limits their size.
const MESSAGE_ENTRIES_MAX: u64 = 256;
const HEARTBEAT_INTERVAL_MIN: Duration = Duration::from_millis(10);

/// A metadata node in the membership.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Member {
    /// Raft node id.
    pub raft_id: u64,
    /// Node name, such as `meta-1`.
    pub name: String,
    /// `host:port` at which clients and other nodes reach the node.
    pub address: String,
}

impl Member {
    /// Returns the member's entry in the replicated membership.
    pub(super) fn to_node(&self) -> MetaNode {
        MetaNode {
            name: self.name.clone(),
            address: self.address.clone(),
        }
    }
}

/// Limits of the log that the leader keeps for followers that are behind.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LogRetention {
    /// How long entries are kept for a follower that does not respond.
    pub silence_max: Duration,
    /// Memory for the index of the entries, in bytes. The entries themselves are on disk.
    pub memory_bytes: u64,
}

impl LogRetention {
    /// Returns the limits of a process that may use `total_bytes` of memory.
    #[must_use]
    pub fn with_memory(total_bytes: u64) -> Self {
        Self {
            // Long enough for the reboot of a server.
            silence_max: Duration::from_secs(600),
            memory_bytes: total_bytes / MEMORY_SHARE_DIVISOR,
        }
    }
}

impl Default for LogRetention {
    fn default() -> Self {
        Self::with_memory(2 << 30)
    }
}

/// Settings of a Raft node.
#[derive(Clone, Debug)]
pub struct RaftSettings {
    /// This node.
    pub me: Member,
    /// All nodes of a new cluster, including this one. Once the cluster is formed, they are only
    /// used for discovery.
    pub peers: Vec<Member>,
    /// Addresses of members of the cluster that this node will be added to. If set, the node never
    /// forms a cluster itself.
    pub join: Vec<String>,
    /// The data directory.
    pub data_dir: PathBuf,
    /// How often the leader sends heartbeats.
    pub heartbeat_interval: Duration,
    /// Maximum time without contact with the leader before a follower starts an election. The
    /// minimum is 4/5 of it.
    pub election_timeout_max: Duration,
    /// Cache and checkpoint settings.
    pub store: StoreSettings,
    /// Number of entries after which a checkpoint is written and the log is purged.
    pub snapshot_threshold: u64,
    /// Number of entries retained although a snapshot covers them, so that this node can bring a
    /// follower up to date after it has become the leader.
    pub log_retain_entries: u64,
    /// Size of a WAL segment in bytes.
    pub log_segment_bytes: u64,
    /// Encoded size in bytes at which the log is compacted, however few entries it has.
    pub log_bytes_max: u64,
    /// Limits on the entries that the leader keeps for lagging followers, in addition to
    /// `log_retain_entries`.
    pub log_retention: LogRetention,
    /// The highest feature version that this node supports; lowered only by tests.
    pub feature_version_max: u32,
    /// Trash retention of a cluster that this node forms.
    pub trash_retention: Duration,
    /// Settings of a cluster that this node forms.
    pub cluster: dfs_fsm::ClusterSettings,
}

/// The Raft timeouts are inconsistent.
#[derive(Debug, thiserror::Error)]
pub enum SettingsError {
    /// The heartbeat interval is too short.
    #[error("--raft-heartbeat {0:?} is too short: the minimum is {HEARTBEAT_INTERVAL_MIN:?}")]
    HeartbeatTooShort(Duration),
    /// Too few heartbeats fit into an election timeout.
    #[error(
        "--election-timeout-max {max:?} must be at least six times --raft-heartbeat {heartbeat:?}"
    )]
    ElectionTimeoutTooShort {
        /// The maximum election timeout.
        max: Duration,
        /// The heartbeat interval.
        heartbeat: Duration,
    },
}

impl RaftSettings {
    /// How long a follower refuses to vote after contact with a leader.
    ///
    /// openraft starts an election after this time plus a random time of at most the same length,
    /// so the sum stays within `election_timeout_max`.
    #[must_use]
    pub fn leader_lease(&self) -> Duration {
        self.election_timeout_max / 2
    }

    /// How long after the start of a quorum round the leader may serve reads, if the voters grant
    /// `leader_lease`. The remaining quarter is a margin for clock drift.
    #[must_use]
    pub fn read_lease(leader_lease: Duration) -> Duration {
        leader_lease * 3 / 4
    }

    /// Timeout of heartbeats and vote requests. openraft also uses it as the minimum of the random
    /// part of the election timeout.
    pub(crate) fn rpc_timeout(&self) -> Duration {
        self.leader_lease() * 3 / 5
    }

    /// The longest round-trip time at which the leader keeps its quorum without interruption. Each
    /// peer has one heartbeat in flight, so the newest acknowledged one is up to two round trips
    /// old.
    pub(crate) fn round_trip_limit(&self) -> Duration {
        self.leader_lease() / 2
    }

    /// How long a log write may take before the disk counts as stalled. Longer than the pauses of a
    /// busy disk, because an election is disruptive too.
    pub(crate) fn disk_stall_timeout(&self) -> Duration {
        self.election_timeout_max * 3
    }

    /// Timeout of an append request, which includes the follower's flush.
    pub(crate) fn append_timeout(&self) -> Duration {
        self.disk_stall_timeout()
    }

    /// Validates the timeouts.
    ///
    /// # Errors
    /// The timeouts are inconsistent. The message names the options.
    pub fn check(&self) -> Result<(), SettingsError> {
        let heartbeat = self.heartbeat_interval;
        let max = self.election_timeout_max;
        if heartbeat < HEARTBEAT_INTERVAL_MIN {
            return Err(SettingsError::HeartbeatTooShort(heartbeat));
        }
        if max < heartbeat * 6 {
            return Err(SettingsError::ElectionTimeoutTooShort { max, heartbeat });
        }
        Ok(())
    }

    /// Builds the openraft configuration.
    pub(crate) fn openraft(&self) -> openraft::Config {
        let leader_lease_ms = millis(self.leader_lease());
        let rpc_timeout_ms = millis(self.rpc_timeout());
        openraft::Config {
            cluster_name: "dfs".into(),
            // The module `read_lease` triggers the heartbeats. openraft then uses
            // `heartbeat_interval` only as the timeout of a heartbeat.
            enable_heartbeat: false,
            heartbeat_interval: rpc_timeout_ms - 1,
            election_timeout_min: rpc_timeout_ms,
            election_timeout_max: leader_lease_ms,
            // The module `bootstrap` enables elections once the node may vote.
            enable_elect: false,
            enable_pre_vote: Some(true),
            // A leader that reaches only a minority pauses its messages. Otherwise those followers
            // would keep renewing their leader leases, and refuse to vote for a node that can reach
            // a quorum.
            quorum_loss_probe_interval: Some(2 * leader_lease_ms),
            // With this option, a former leader would campaign right after its restart, without a
            // pre-vote and before the module `bootstrap` has enabled elections.
            enable_leader_restore: Some(false),
            // A wiped follower rejoins with an empty log; the module `bootstrap` makes that safe.
            allow_log_reversion: Some(true),
            max_payload_entries: MESSAGE_ENTRIES_MAX,
            // The module `log::compaction` triggers snapshots and purges.
            snapshot_policy: openraft::SnapshotPolicy::Never,
            max_in_snapshot_log_to_keep: u64::MAX,
            ..openraft::Config::default()
        }
    }
}

/// Converts a duration to milliseconds, saturating.
pub(super) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
