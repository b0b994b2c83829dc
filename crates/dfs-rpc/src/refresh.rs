//! Keeps the credentials of a process current by polling the metadata leader.
//!
//! The leader decides when certificates are renewed. The same response carries the *trust bundle*
//! (the certificate authorities, the revoked credentials and the keys that sign chunk
//! capabilities), so every process, including each metadata node, learns of them in the same way.

use std::{convert::Infallible, time::Duration};

use dfs_proto::status::RpcError;
use dfs_types::{ErrorCode, credential::Role};
use tokio::{
    sync::watch,
    time::{Instant, sleep, sleep_until},
};

use crate::{leader::LeaderClient, platform::spawn_blocking, security::Credentials};

/// Interval between the polls of a server, and after a failed poll. Together with
/// [`REFRESH_TIMEOUT`], it bounds the time until a revocation takes effect.
const REFRESH_INTERVAL: Duration = Duration::from_secs(3);
const REFRESH_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval between the polls of a client whose trust bundle is known to be current.
const CLIENT_REFRESH_INTERVAL: Duration = Duration::from_secs(60);
/// A client polls if it has not learned the leader's bundle version for this long. With the default
/// session lease, session renewals announce the version more often than this.
const VERSION_AGE_MAX: Duration = Duration::from_secs(11);
/// A client with a short-lived certificate polls this many times in its remaining lifetime.
const POLLS_BEFORE_EXPIRY: u32 = 4;

/// What the leader tells a client with each session renewal, so that the client knows when to poll.
#[derive(Debug, Default)]
pub struct LeaderAnnouncement {
    /// The version of the trust bundle.
    pub bundle_version: u64,
    /// The addresses of the metadata voters; empty if the leader cannot confirm them yet.
    pub meta_addresses: Vec<String>,
}

impl LeaderAnnouncement {
    fn outdates(&self, credentials: &Credentials) -> bool {
        self.bundle_version != credentials.refresh_request().bundle_version
            || !(self.meta_addresses.is_empty()
                || self.meta_addresses == credentials.meta_addresses())
    }
}

/// Polls the leader once, and applies and saves any change.
///
/// # Errors
/// No leader responded within `timeout`, or it does not accept the credentials. A failure to save
/// is only logged, because the process can continue with the credentials in its memory.
pub async fn refresh(
    credentials: &Credentials,
    leader: &LeaderClient,
    timeout: Duration,
) -> Result<(), RpcError> {
    let request = credentials.refresh_request();
    let response = leader.send(Instant::now() + timeout, &request).await;
    let response = response.map_err(RpcError::from);
    credentials.record_poll(&response);
    let response = response?;
    // A process without a session, such as a gateway, learns of new members in no other way.
    leader.update_voters(&response.meta_addresses);
    let has_changed = credentials
        .apply(response)
        .map_err(|error| RpcError::new(ErrorCode::Internal, error.to_string()))?;
    if has_changed {
        write_back(credentials).await;
    }
    Ok(())
}

/// Calls [`refresh`] at once and then periodically, until the future is dropped. It also watches
/// the credentials file for the result of `dfsctl join`. A client adopts a new credential from the
/// file only once the leader rejects the current one, because its session and its uncommitted
/// chunks belong to the current credential.
pub async fn keep_fresh(credentials: &Credentials, leader: &LeaderClient) -> Infallible {
    run(credentials, leader, None).await
}

/// Like [`keep_fresh`], for clients, of which there can be thousands. `announcements` come from
/// other responses, and make most polls unnecessary.
pub async fn keep_fresh_on_demand(
    credentials: &Credentials,
    leader: &LeaderClient,
    announcements: watch::Receiver<LeaderAnnouncement>,
) -> Infallible {
    run(credentials, leader, Some(announcements)).await
}

async fn run(
    credentials: &Credentials,
    leader: &LeaderClient,
    mut announcements: Option<watch::Receiver<LeaderAnnouncement>>,
) -> Infallible {
    let mut last_error = None;
    let is_server = matches!(
        credentials.credential().role,
        Role::Meta | Role::Storage | Role::S3
    );
    loop {
        if is_server || last_error.is_some() {
            reload(credentials, leader).await;
        }
        let signed_by = credentials.refresh_request().signed_by;
        match refresh(credentials, leader, REFRESH_TIMEOUT).await {
            Ok(()) => {
                last_error = None;
                if let Some(announcements) = &mut announcements {
                    // If this poll has brought a certificate from a new authority, poll again at
                    // once. The leader's rotation of the authority waits for the poll that confirms
                    // the certificate.
                    if credentials.refresh_request().signed_by == signed_by {
                        wait_until_due(credentials, announcements).await;
                    }
                    continue;
                }
            }
            // Outages are reported by the requests that they affect.
            Err(error) if error.code.is_retryable() => {
                tracing::debug!(%error, "cannot refresh the credentials");
            }
            Err(error) => {
                if last_error.as_ref() != Some(&error) {
                    tracing::warn!("cannot refresh the credentials: {}", error.message);
                }
                last_error = Some(error);
            }
        }
        sleep(REFRESH_INTERVAL).await;
    }
}

/// Waits until the bundle or the addresses may be outdated, or the certificate may be due for
/// renewal.
async fn wait_until_due(
    credentials: &Credentials,
    announcements: &mut watch::Receiver<LeaderAnnouncement>,
) {
    let remaining_ns = credentials
        .expires_ns()
        .saturating_sub(credentials.cluster_time_ns());
    let remaining = Duration::from_nanos(remaining_ns.max(0).unsigned_abs());
    let due = Instant::now()
        + (remaining / POLLS_BEFORE_EXPIRY).clamp(REFRESH_INTERVAL, CLIENT_REFRESH_INTERVAL);
    loop {
        let deadline = due.min(Instant::now() + VERSION_AGE_MAX);
        tokio::select! {
            biased;
            () = sleep_until(deadline) => return,
            Ok(()) = announcements.changed() => {}
        }
        if announcements.borrow().outdates(credentials) {
            return;
        }
    }
}

async fn write_back(credentials: &Credentials) {
    if credentials.path().is_none() {
        return;
    }
    let credentials = credentials.clone();
    if let Ok(Err(error)) = spawn_blocking(move || credentials.write_back()).await {
        tracing::warn!("{error}; the renewal is lost when this process exits");
    }
}

async fn reload(credentials: &Credentials, leader: &LeaderClient) {
    if credentials.path().is_none() {
        return;
    }
    let reloading = credentials.clone();
    match spawn_blocking(move || reloading.reload()).await {
        Ok(Ok(true)) => {
            tracing::info!("now using the credential {}", credentials.credential());
            // If all metadata nodes that a server knew have been replaced, the reloaded file is how
            // it learns the addresses of the new nodes.
            leader.update_voters(&credentials.meta_addresses());
        }
        Ok(Err(error)) => tracing::debug!(%error, "cannot reload the credentials"),
        Ok(Ok(false)) | Err(_) => {}
    }
}
