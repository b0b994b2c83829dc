//! The problems that clients report about themselves when they renew their sessions.

use dfs_proto::v1::LogHealth;

/// See the fields of `RenewSessionRequest`.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct ClientHealth {
    pub(crate) log: LogHealth,
    pub(crate) commits_stalled: bool,
    pub(crate) needs_remount: bool,
}

impl ClientHealth {
    /// Whether changes that the client has accepted do not reach the cluster.
    pub(crate) fn has_undelivered_changes(self) -> bool {
        self.log != LogHealth::Ok || self.commits_stalled
    }
}
