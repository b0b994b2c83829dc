//! The clients with which the gateway acts for access keys.
//!
//! The gateway's own credential reaches no file. It obtains the credential of a key from the leader,
//! and every request makes at least one call with that, so a revocation takes effect at once.

use std::{
    collections::BTreeSet,
    num::NonZeroUsize,
    sync::Arc,
    time::{Duration, Instant},
};

use dfs_admin_client::AdminClient;
use dfs_client::{Client, ErrorCode, Options};
use dfs_rpc::security::AccessKeyId;
use lru::LruCache;
use parking_lot::Mutex;
use s3s::{S3ErrorCode, auth::SecretKey};
use tokio::sync::Semaphore;
use tokio_util::task::TaskTracker;

use crate::{
    bucket,
    error::{Result, reject, unknown_access_key},
    multipart::UploadArea,
};

/// Maximum number of requests in progress for one access key. Further ones wait.
pub(crate) const KEY_REQUESTS_MAX: usize = 128;
/// Maximum number of access keys that have a client between their requests.
const SESSIONS_MAX: NonZeroUsize = NonZeroUsize::new(256).expect("not zero");
/// A client is replaced after this time, which also ends the sessions of idle keys.
const SESSION_LIFETIME: Duration = Duration::from_secs(600);
/// Sizes the caches of each client, which get a sixteenth of it, in bytes.
const CLIENT_MEMORY_BYTES: u64 = 16 << 20;
/// Maximum number of concurrent requests for keys. Anyone can cause one, with an id that is made up.
const KEY_LOOKUPS_MAX: usize = 4;

/// An access key that is in use. Dropping it closes its session.
pub(crate) struct KeySession {
    secret: SecretKey,
    client: Client,
    requests: Arc<Semaphore>,
    opened: Instant,
    closing: TaskTracker,
}

impl KeySession {
    pub(crate) fn secret(&self) -> &SecretKey {
        &self.secret
    }

    pub(crate) fn client(&self) -> &Client {
        &self.client
    }

    /// Returns the permits for the requests of this key.
    pub(crate) fn requests(&self) -> Arc<Semaphore> {
        Arc::clone(&self.requests)
    }
}

impl Drop for KeySession {
    fn drop(&mut self) {
        let client = self.client.clone();
        self.closing.spawn(async move { client.close().await });
    }
}

/// The sessions of the access keys that were used recently.
pub(crate) struct SessionTable {
    /// Has the gateway's own credential, and the memory budget of all sessions.
    gateway: Client,
    sessions: Mutex<LruCache<AccessKeyId, Arc<KeySession>>>,
    lookups: Semaphore,
    closing: TaskTracker,
}

impl SessionTable {
    pub(crate) fn new(gateway: Client) -> Self {
        Self {
            gateway,
            sessions: Mutex::new(LruCache::new(SESSIONS_MAX)),
            lookups: Semaphore::new(KEY_LOOKUPS_MAX),
            closing: TaskTracker::new(),
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.sessions.lock().len()
    }

    /// Returns the session of the access key with the id `text`.
    pub(crate) async fn get(&self, text: &str) -> Result<Arc<KeySession>> {
        let id = text.parse().map_err(|_| unknown_access_key())?;
        if let Some(session) = self.sessions.lock().get(&id) {
            return Ok(Arc::clone(session));
        }
        let session = match self.open(id).await {
            Err(error) if error.is(ErrorCode::NotFound) => return Err(unknown_access_key()),
            Err(error) if error.is(ErrorCode::Unauthenticated) => {
                let message =
                    "the cluster does not accept the gateway's own credential; see its log";
                return Err(reject(S3ErrorCode::ServiceUnavailable, message));
            }
            session => session?,
        };
        // Concurrent first requests share one session, and so one limit.
        Ok(Arc::clone(
            self.sessions.lock().get_or_insert(id, || Arc::new(session)),
        ))
    }

    /// The client contacts the cluster with its first request.
    async fn open(&self, id: AccessKeyId) -> Result<KeySession> {
        let permit = tokio::time::timeout(self.gateway.options().deadline, self.lookups.acquire());
        let _permit = permit.await.map_err(|_| {
            reject(
                S3ErrorCode::SlowDown,
                "the gateway is looking up too many access keys",
            )
        })?;
        let (secret, credentials) = AdminClient::new(&self.gateway).open_access_key(id).await?;
        let options = Options {
            credentials,
            memory_bytes: CLIENT_MEMORY_BYTES,
            ..self.gateway.options().clone()
        };
        Ok(KeySession {
            secret: secret.into(),
            client: self.gateway.with_shared_memory(options)?,
            requests: Arc::new(Semaphore::new(KEY_REQUESTS_MAX)),
            opened: Instant::now(),
            closing: self.closing.clone(),
        })
    }

    /// Forgets the sessions that have reached their lifetime. Each ends with its last request.
    pub(crate) fn retire_old(&self) {
        let mut sessions = self.sessions.lock();
        let old = sessions
            .iter()
            .filter(|(_, session)| session.opened.elapsed() >= SESSION_LIFETIME);
        for id in old.map(|(id, _)| *id).collect::<Vec<_>>() {
            sessions.pop(&id);
        }
    }

    /// Removes the multipart uploads of all access keys that have been idle for `expiry`.
    pub(crate) async fn expire_uploads(&self, expiry: Duration) -> Result<()> {
        // This also learns the time of the cluster, so the gateway's own clock does not matter.
        self.gateway
            .refresh_credentials(self.gateway.options().deadline)
            .await?;
        let now_ns = self.gateway.options().credentials.cluster_time_ns();
        let mut visited = BTreeSet::new();
        for key in AdminClient::new(&self.gateway).list_access_keys().await? {
            let scope = &key.credential.scope;
            if scope.read_only || !visited.insert(scope.to_string()) {
                continue;
            }
            let expired = async {
                let session = self.open(key.id()).await?;
                for (bucket, _) in bucket::find(session.client(), "", "", usize::MAX).await? {
                    let area = UploadArea::new(session.client(), &bucket);
                    match area.remove_expired(now_ns, expiry).await {
                        // The user of the key cannot have uploads there.
                        Err(error) if error.is(ErrorCode::PermissionDenied) => {}
                        result => result?,
                    }
                }
                Result::Ok(())
            };
            if let Err(error) = expired.await {
                tracing::warn!(key = %key.id(), %error, "cannot remove abandoned multipart uploads");
            }
        }
        Ok(())
    }

    /// Closes the sessions that no request uses.
    pub(crate) async fn close(&self) {
        self.sessions.lock().clear();
        self.closing.close();
        self.closing.wait().await;
        self.gateway.close().await;
    }
}
