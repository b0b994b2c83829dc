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
use futures::future::join_all;
use lru::LruCache;
use parking_lot::Mutex;
use s3s::{S3ErrorCode, auth::SecretKey};
use tokio::{sync::Semaphore, time::timeout};
use tokio_util::task::TaskTracker;

use super::turns::UrlTurns;
use crate::{
    error::{Result, reject, unknown_access_key},
    model::{directory::EmptiedDirectories, path::find_buckets, upload_area::UploadArea},
};

/// Maximum number of access keys that have a client between their requests.
const SESSIONS_MAX: NonZeroUsize = NonZeroUsize::new(256).expect("not zero");
/// A client is replaced after this time, which also ends the sessions of idle keys.
const SESSION_LIFETIME: Duration = Duration::from_secs(600);
/// Sizes the caches of each client, which get a sixteenth of it, in bytes.
const CLIENT_MEMORY_BYTES: u64 = 16 << 20;
/// Maximum number of concurrent requests for keys. Anyone can cause one, with an id that is made up.
const KEY_LOOKUPS_MAX: usize = 4;
/// The time that one round of cleaning up spends on one access key, so that no key can keep it from the others.
const KEY_CLEANUP_TIME_MAX: Duration = Duration::from_secs(120);

/// An access key that is in use. Dropping it closes its session.
pub(crate) struct KeySession {
    id: AccessKeyId,
    secret: SecretKey,
    client: Client,
    url_turns: UrlTurns,
    emptied: Arc<EmptiedDirectories>,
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

    pub(crate) fn id(&self) -> AccessKeyId {
        self.id
    }

    /// Returns the turns for the requests with presigned URLs of this key.
    pub(crate) fn url_turns(&self) -> &UrlTurns {
        &self.url_turns
    }

    /// Has the implied directory `path` removed later, with this key.
    pub(crate) fn remove_later(&self, path: Vec<u8>) {
        self.emptied.insert(self.id, path);
    }

    /// Removes the multipart uploads that have been idle for `expiry` at `now_ns`.
    async fn expire_uploads(&self, now_ns: i64, expiry: Duration) -> Result<()> {
        for (bucket, _) in find_buckets(&self.client, "", "", usize::MAX).await? {
            match UploadArea::new(&self.client, &bucket)
                .remove_expired(now_ns, expiry)
                .await
            {
                // The user of the key cannot have uploads there.
                Err(error) if error.is(ErrorCode::PermissionDenied) => {}
                // A user of a mount can cause this, and must not affect the other buckets.
                Err(error) => {
                    tracing::warn!(bucket, %error, "cannot remove abandoned multipart uploads")
                }
                Ok(()) => {}
            }
        }
        Ok(())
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
    emptied: Arc<EmptiedDirectories>,
    closing: TaskTracker,
}

impl SessionTable {
    pub(crate) fn new(gateway: Client) -> Self {
        Self {
            gateway,
            sessions: Mutex::new(LruCache::new(SESSIONS_MAX)),
            lookups: Semaphore::new(KEY_LOOKUPS_MAX),
            emptied: Arc::default(),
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
        let permit = timeout(self.gateway.options().deadline, self.lookups.acquire());
        let _permit = permit.await.map_err(|_| {
            reject(
                S3ErrorCode::SlowDown,
                "the gateway is looking up too many access keys",
            )
        })?;
        let (secret, credentials) = AdminClient::new(&self.gateway).open_access_key(id).await?;
        self.gateway
            .options()
            .credentials
            .add_dependent(&credentials);
        let options = Options {
            credentials,
            // The nodes with which the gateway has started may all be gone.
            meta: AdminClient::new(&self.gateway).meta_addresses(),
            memory_bytes: CLIENT_MEMORY_BYTES,
            ..self.gateway.options().clone()
        };
        Ok(KeySession {
            id,
            secret: secret.into(),
            client: self.gateway.with_shared_memory(options)?,
            url_turns: UrlTurns::new(),
            emptied: Arc::clone(&self.emptied),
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

    /// Renews the credentials of the keys at once if the gateway has learned of a change of the authorities.
    /// A rotation waits for that, and their clients would notice it only after several seconds.
    pub(crate) async fn follow_authorities(&self, time_limit: Duration) {
        let authorities_of =
            |client: &Client| client.options().credentials.trust_bundle().authorities;
        let authorities = authorities_of(&self.gateway);
        let mut outdated: Vec<_> = self
            .sessions
            .lock()
            .iter()
            .map(|(_, session)| Arc::clone(session))
            .collect();
        outdated.retain(|session| authorities_of(&session.client) != authorities);
        let renew = async |session: &Arc<KeySession>| {
            if let Err(error) = session.client.refresh_credentials(time_limit).await {
                // The next request obtains new credentials, unless the key is revoked.
                tracing::debug!(key = %session.id, %error, "cannot renew the credentials of an access key");
                self.sessions.lock().pop(&session.id);
            }
        };
        join_all(outdated.iter().map(renew)).await;
    }

    /// For all access keys, removes the multipart uploads that have been idle for `upload_expiry`, and the
    /// implied directories that have been empty for `directory_delay`.
    pub(crate) async fn clean_up(
        &self,
        upload_expiry: Duration,
        directory_delay: Duration,
    ) -> Result<()> {
        // This also learns the time of the cluster, so the gateway's own clock does not matter.
        self.gateway
            .refresh_credentials(self.gateway.options().deadline)
            .await?;
        let now_ns = self.gateway.options().credentials.cluster_time_ns();
        let mut visited = BTreeSet::new();
        let keys = AdminClient::new(&self.gateway).list_access_keys().await?;
        self.emptied
            .retain_keys(&keys.iter().map(|key| key.id()).collect());
        for key in keys {
            let scope = &key.credential.scope;
            let has_own_uploads = !scope.read_only && visited.insert(scope.to_string());
            if !has_own_uploads && !self.emptied.contains(key.id()) {
                continue;
            }
            let cleaned = async {
                let session = self.open(key.id()).await?;
                let directories =
                    self.emptied
                        .remove_due(key.id(), &session.client, directory_delay);
                let uploads = async {
                    if has_own_uploads {
                        session.expire_uploads(now_ns, upload_expiry).await
                    } else {
                        Ok(())
                    }
                };
                tokio::join!(directories, uploads).1
            };
            match timeout(KEY_CLEANUP_TIME_MAX, cleaned).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => {
                    tracing::warn!(key = %key.id(), %error, "cannot clean up for an access key")
                }
                Err(_) => {
                    tracing::info!(key = %key.id(), "the rest of the cleanup is left to the next round")
                }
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
