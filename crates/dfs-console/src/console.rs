//! The state that all requests share: the connection to the cluster, the login and CSRF tokens, the
//! cached cluster status, and the running snapshot restores.

pub(crate) mod login;
pub(crate) mod monitor;
pub(crate) mod restore_jobs;
pub(crate) mod token;

use std::sync::Arc;

use axum::http::StatusCode;
use dfs_admin_views::{connection::Connection, status::ClusterStatus};

use self::{
    login::LoginTokens,
    monitor::{ClusterData, ClusterMonitor},
    restore_jobs::RestoreJobs,
    token::SecretToken,
};
use crate::html::page::PageError;

/// The protocol that browsers use to reach the console.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Scheme {
    Http,
    Https,
}

/// The connection to the cluster, the copy of its status, and the secrets of a running console.
pub(crate) struct Console {
    dfs: Connection,
    logins: LoginTokens,
    scheme: Scheme,
    /// Generated independently of the login tokens. Browsers send the login cookie to every port of
    /// the host, so another server on the host may learn a login token, and must not be able to
    /// derive the CSRF token from it.
    csrf_token: SecretToken,
    monitor: ClusterMonitor,
    restores: Arc<RestoreJobs>,
}

impl Console {
    /// Creates a console for the cluster of `dfs`, without contacting it.
    pub(crate) fn new(dfs: Connection, logins: LoginTokens, scheme: Scheme) -> Arc<Self> {
        Arc::new(Self {
            dfs,
            logins,
            scheme,
            csrf_token: SecretToken::generate(),
            monitor: ClusterMonitor::default(),
            restores: Arc::default(),
        })
    }

    pub(crate) fn logins(&self) -> &LoginTokens {
        &self.logins
    }

    pub(crate) fn scheme(&self) -> Scheme {
        self.scheme
    }

    /// The value for the `csrf` field of forms.
    pub(crate) fn csrf_token(&self) -> &SecretToken {
        &self.csrf_token
    }

    pub(crate) fn monitor(&self) -> &ClusterMonitor {
        &self.monitor
    }

    pub(crate) fn restores(&self) -> &Arc<RestoreJobs> {
        &self.restores
    }

    /// The addresses of all known metadata nodes. Works without a leader.
    pub(crate) fn meta_addresses(&self) -> Vec<String> {
        self.dfs.admin().meta_addresses()
    }

    /// Returns the connection for requests to the cluster.
    ///
    /// # Errors
    /// The last poll has failed, so a request would only wait for its timeout.
    pub(crate) fn connection(&self) -> Result<&Connection, PageError> {
        match self.monitor.latest().error {
            Some(error) => Err(PageError::unavailable(error)),
            None => Ok(&self.dfs),
        }
    }

    /// Returns the data of the last successful poll, however old it is.
    ///
    /// # Errors
    /// The leader has never responded.
    pub(crate) fn data(&self) -> Result<Arc<ClusterData>, PageError> {
        let poll = self.monitor.latest();
        poll.data.ok_or_else(|| match poll.error {
            Some(error) => PageError::unavailable(error),
            None => PageError::new(
                StatusCode::SERVICE_UNAVAILABLE,
                "the metadata leader has not responded yet",
                "wait; this page retries automatically",
            ),
        })
    }

    /// Returns the status from [`Self::data`].
    pub(crate) fn status(&self) -> Result<Arc<ClusterStatus>, PageError> {
        Ok(self.data()?.status.clone())
    }
}
