//! The connection that commands use.

use std::{ops::Deref, time::Duration};

use dfs_admin_client::AdminClient;
use dfs_client::{Client, Dfs, Error, Options, fs::SymlinkPolicy};
use tokio::time::timeout;

use crate::error::CliError;

/// The path-based API of a cluster, together with its administrative API.
///
/// Symbolic links are not followed, because their targets may refer to a mount on some machine.
#[derive(Clone)]
pub struct Connection {
    dfs: Dfs,
    admin: AdminClient,
}

impl Connection {
    /// Creates the connection without contacting the cluster, because many commands need no client
    /// session, and some must work without a leader.
    ///
    /// # Errors
    /// The options are invalid.
    pub async fn new(options: Options) -> Result<Self, Error> {
        let client = Client::connect_lazy(options).await?;
        Ok(Self {
            admin: AdminClient::new(&client),
            dfs: Dfs::from(client).with_symlink_policy(SymlinkPolicy::NoFollow),
        })
    }

    /// The administrative API.
    pub fn admin(&self) -> &AdminClient {
        &self.admin
    }

    /// The time `ago` before now, in nanoseconds since the Unix epoch. Uses cluster time, like the
    /// timestamps of trash entries and events, because the local clock may be wrong.
    ///
    /// # Errors
    /// The deadline expired.
    pub async fn before_now(&self, ago: Duration) -> Result<i64, Error> {
        // Learn the cluster time by refreshing the credentials, which every role may do. Not every
        // role may request the cluster status.
        self.client()
            .refresh_credentials(self.options().deadline)
            .await?;
        Ok(time_before(
            self.options().credentials.cluster_time_ns(),
            ago,
        ))
    }
}

impl Deref for Connection {
    type Target = Dfs;

    fn deref(&self) -> &Dfs {
        &self.dfs
    }
}

/// The time `ago` before `now_ns`. At least 1, because 0 means no limit.
pub fn time_before(now_ns: i64, ago: Duration) -> i64 {
    now_ns
        .saturating_sub(i64::try_from(ago.as_nanos()).unwrap_or(i64::MAX))
        .max(1)
}

/// Limits a request to the leader to `limit`, which is shorter than the client's deadline.
///
/// # Errors
/// The request failed or took longer.
pub async fn with_leader_timeout<T>(
    limit: Duration,
    request: impl Future<Output = Result<T, Error>>,
) -> Result<T, CliError> {
    match timeout(limit, request).await {
        Ok(response) => Ok(response?),
        Err(_) => Err(CliError::unreachable(format!(
            "no metadata leader responded within {} s",
            limit.as_secs()
        ))),
    }
}
