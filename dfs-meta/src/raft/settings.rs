//! Settings of a node of the group, and the timings that follow from them.

use std::{path::PathBuf, time::Duration};

use super::Member;
use crate::fsm;

/// Settings of a node.
#[derive(Clone, Debug)]
pub struct RaftSettings {
    /// This node.
    pub me: Member,
    /// All nodes of a new cluster, including this one. Afterwards, they are only used to find the others.
    pub peers: Vec<Member>,
    /// Addresses of members of the cluster that this node will be added to. If there are any, it never forms a cluster
    /// itself.
    pub join: Vec<String>,
    /// Its data directory.
    pub data_dir: PathBuf,
    /// How often the leader sends a heartbeat.
    pub heartbeat_interval: Duration,
    /// Shortest silence of the leader after which a follower stands for election.
    pub election_timeout_min: Duration,
    /// Longest such silence.
    pub election_timeout_max: Duration,
    /// Smallest number of entries between two snapshots. A large state is written less often.
    pub snapshot_threshold: u64,
    /// Number of entries that stay in the log although the snapshot covers them, so that a follower that was away
    /// briefly needs no snapshot.
    pub log_retain_entries: u64,
    /// Size in bytes at which a new log file is started. Files whose entries are all purged are removed.
    pub log_segment_bytes: u64,
    /// Encoded size in bytes at which the log is shortened, however few entries it has.
    pub log_bytes_max: u64,
    /// The highest rules by which this node can apply the log: [`fsm::RULES`], except in tests.
    pub feature_version_max: u32,
    /// How long removed and replaced content can be restored in a cluster that this node forms.
    pub trash_retention: std::time::Duration,
    /// Settings of a cluster that this node forms.
    pub cluster: fsm::ClusterSettings,
}

/// [`RaftSettings::log_bytes_max`] in production: far more than a healthy log has.
pub const LOG_BYTES_MAX: u64 = 256 << 20;

/// Number of entries to purge at once, because each purge writes a durable record. Fewer if fewer are kept.
const PURGE_BATCH: u64 = 256;
/// Most entries in one message to a follower. Their bytes are limited by the log.
const MESSAGE_ENTRIES_MAX: u64 = 256;

impl RaftSettings {
    /// How long a follower refuses to vote for another node after it has heard from a leader. The leader's lease
    /// depends on this.
    ///
    /// Before openraft stands for election, it waits this long plus a random time of up to the same length. With half
    /// of the longest election timeout, the sum stays within the configured limit.
    #[must_use]
    pub fn leader_lease(&self) -> Duration {
        self.election_timeout_max / 2
    }

    /// How long the leader may answer reads after a quorum round, counted from the start of the round, if a majority
    /// keeps the given [`RaftSettings::leader_lease`].
    ///
    /// Three quarters of it. The rest is the margin for clocks that run at different speeds.
    #[must_use]
    pub fn read_lease(vote_silence: Duration) -> Duration {
        vote_silence * 3 / 4
    }

    /// How long the disk of the leader's log may take for a write before the leader gives way to another node. Longer
    /// than the pauses of a healthy but busy disk, because an election takes time too.
    pub(crate) fn disk_stall_timeout(&self) -> Duration {
        self.election_timeout_max * 3
    }

    /// Smallest random part of the election timeout. This is also how long a candidate waits for votes, so it must not
    /// be too short.
    fn random_min(&self) -> Duration {
        let wanted = self.election_timeout_min.saturating_sub(self.leader_lease());
        wanted
            .max(self.heartbeat_interval + self.heartbeat_interval / 2)
            .max(self.leader_lease() / 2)
    }

    /// Checks the timings.
    ///
    /// # Errors
    /// A message that names the options.
    pub fn check(&self) -> Result<(), String> {
        let heartbeat = self.heartbeat_interval;
        let min = self.election_timeout_min;
        let max = self.election_timeout_max;
        if heartbeat < Duration::from_millis(10) {
            return Err(format!(
                "--raft-heartbeat {heartbeat:?} is too short: at least 10ms"
            ));
        }
        if min >= max {
            return Err(format!(
                "--election-timeout-min {min:?} must be shorter than --election-timeout-max {max:?}"
            ));
        }
        if max < heartbeat * 6 {
            return Err(format!(
                "--election-timeout-max {max:?} must be at least six times --raft-heartbeat {heartbeat:?}"
            ));
        }
        Ok(())
    }

    /// The configuration of openraft. The module `prevote` decides when the node may stand for election.
    pub(crate) fn openraft(&self) -> openraft::Config {
        let ms = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        openraft::Config {
            cluster_name: "dfs".into(),
            heartbeat_interval: ms(self.heartbeat_interval),
            election_timeout_min: ms(self.random_min()),
            election_timeout_max: ms(self.leader_lease()),
            max_payload_entries: MESSAGE_ENTRIES_MAX,
            replication_lag_threshold: self.log_retain_entries,
            // The watcher triggers snapshots.
            snapshot_policy: openraft::SnapshotPolicy::Never,
            max_in_snapshot_log_to_keep: self.log_retain_entries,
            purge_batch_size: PURGE_BATCH.min(self.log_retain_entries),
            enable_elect: false,
            ..openraft::Config::default()
        }
    }
}
