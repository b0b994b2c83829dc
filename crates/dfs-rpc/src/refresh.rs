//! Keeps the credentials of a process current by polling the metadata leader.
//!
//! The leader decides when certificates are renewed. The same response carries revocations, new
//! authorities and new capability keys, so every process, including each metadata node, learns of
//! them in the same way.

use std::{convert::Infallible, time::Duration};

use dfs_proto::status::RpcError;
use dfs_types::{ErrorCode, credential::Role};
use tokio::{
    sync::watch,
    time::{Instant, sleep, sleep_until},
};

use crate::{leader::LeaderClient, security::Credentials, sim_hooks::spawn_blocking};

/// Interval between the polls of a server, and after a failed poll. Together with
/// [`REFRESH_TIMEOUT`], it bounds the time until a revocation takes effect.
const REFRESH_INTERVAL: Duration = Duration::from_secs(3);
const REFRESH_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval between the polls of a client whose trust bundle is known to be current.
const CLIENT_REFRESH_INTERVAL: Duration = Duration::from_secs(60);
/// A client polls if it has not learned the leader's bundle version for this long. Sessions are
/// renewed more often with the default lease.
const VERSION_AGE_MAX: Duration = Duration::from_secs(11);
/// A client with a short-lived certificate polls this many times in its remaining lifetime.
const POLLS_BEFORE_EXPIRY: u32 = 4;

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
    let has_changed = credentials
        .apply(response?)
        .map_err(|error| RpcError::new(ErrorCode::Internal, error.to_string()))?;
    if has_changed {
        write_back(credentials).await;
    }
    Ok(())
}

/// Calls [`refresh`] at once and then periodically, until the future is dropped. It also watches the
/// credentials file for the result of `dfsctl join`. A client adopts that only once the leader rejects
/// it, because its session and its uncommitted chunks belong to the current credential.
pub async fn keep_fresh(credentials: &Credentials, leader: &LeaderClient) -> Infallible {
    run(credentials, leader, None).await
}

/// Like [`keep_fresh`], for clients, of which there can be thousands. `bundle_versions` receives the
/// leader's bundle version from other responses, which makes most polls unnecessary.
pub async fn keep_fresh_on_demand(
    credentials: &Credentials,
    leader: &LeaderClient,
    bundle_versions: watch::Receiver<u64>,
) -> Infallible {
    run(credentials, leader, Some(bundle_versions)).await
}

async fn run(
    credentials: &Credentials,
    leader: &LeaderClient,
    mut bundle_versions: Option<watch::Receiver<u64>>,
) -> Infallible {
    let mut last_error = None;
    let is_server = matches!(
        credentials.credential().role,
        Role::Meta | Role::Storage | Role::S3
    );
    loop {
        if is_server || last_error.is_some() {
            reload(credentials).await;
        }
        let signed_by = credentials.refresh_request().signed_by;
        match refresh(credentials, leader, REFRESH_TIMEOUT).await {
            Ok(()) => {
                last_error = None;
                if let Some(versions) = &mut bundle_versions {
                    // A rotation waits until the next poll has confirmed the new authority.
                    if credentials.refresh_request().signed_by == signed_by {
                        wait_until_due(credentials, versions).await;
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

/// Waits until the bundle is outdated or may be, or until the certificate may be due for renewal.
async fn wait_until_due(credentials: &Credentials, bundle_versions: &mut watch::Receiver<u64>) {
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
            Ok(()) = bundle_versions.changed() => {}
        }
        if *bundle_versions.borrow() != credentials.refresh_request().bundle_version {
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

async fn reload(credentials: &Credentials) {
    if credentials.path().is_none() {
        return;
    }
    let reloading = credentials.clone();
    match spawn_blocking(move || reloading.reload()).await {
        Ok(Ok(true)) => tracing::info!("now using the credential {}", credentials.credential()),
        Ok(Err(error)) => tracing::debug!(%error, "cannot reload the credentials"),
        Ok(Ok(false)) | Err(_) => {}
    }
}
