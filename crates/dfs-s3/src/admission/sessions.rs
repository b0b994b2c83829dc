//! The cluster clients with which the gateway acts on behalf of access keys.
//!
//! The gateway's own credential gives access to no file. For each access key, the gateway obtains
//! the key's secret and a cluster credential from the metadata leader, and keeps them in a
//! [`KeySession`]. Every S3 request makes at least one call to the leader with the key's
//! credential, so revoking a key takes effect at once although its session is cached.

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

/// Maximum number of sessions that are cached. The least recently used one is evicted.
const SESSIONS_MAX: NonZeroUsize = NonZeroUsize::new(256).expect("not zero");
/// Age at which a session is dropped from the cache, so that the sessions of idle keys end. The
/// next request with the key opens a new session.
const SESSION_LIFETIME: Duration = Duration::from_secs(600);
/// The memory setting of each key's client, in bytes. It only sizes the client's caches: a
/// sixteenth of it for file data, and a quarter for metadata. Write buffers and read-ahead come
/// from the gateway's own budget.
const CLIENT_MEMORY_BYTES: u64 = 16 << 20;
/// Maximum number of concurrent lookups of access keys at the leader. Anyone can cause a lookup by
/// sending a request with an invented key id, so the load on the leader must be bounded.
const KEY_LOOKUPS_MAX: usize = 4;
/// Maximum time that one round of cleanup spends on one access key, so that a key with much to
/// clean up cannot starve the other keys.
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

    /// Schedules the removal of `path`, an implied directory that has lost its last object. The
    /// periodic cleanup removes it with this key's credential.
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
                // The key's user has no access to this bucket, and so has no uploads in it.
                Err(error) if error.is(ErrorCode::PermissionDenied) => {}
                // A user of a mount can cause such an error in one bucket. It must not stop the
                // cleanup of the other buckets.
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
    /// The client with the gateway's own credential. The clients of all sessions share its memory
    /// budget.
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
        // If several first requests with this key have each opened a session, all use the session
        // that was inserted first, so that they share one limit for presigned URLs.
        Ok(Arc::clone(
            self.sessions.lock().get_or_insert(id, || Arc::new(session)),
        ))
    }

    /// Obtains the secret and the credential of a key from the leader, and creates the key's
    /// client. That client connects only when it makes its first request.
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
            // Use the current addresses. The metadata nodes that the gateway was started with may
            // all have been replaced.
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

    /// Drops the sessions that are older than [`SESSION_LIFETIME`] from the cache. Each session
    /// closes when its last request ends.
    pub(crate) fn retire_old(&self) {
        let mut sessions = self.sessions.lock();
        let old = sessions
            .iter()
            .filter(|(_, session)| session.opened.elapsed() >= SESSION_LIFETIME);
        for id in old.map(|(id, _)| *id).collect::<Vec<_>>() {
            sessions.pop(&id);
        }
    }

    /// Renews the credential of each session that trusts other certificate authorities than the
    /// gateway does. A rotation of the authority waits for these renewals, and the keys' clients
    /// would notice the change by themselves only after several seconds.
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

    /// For all access keys, removes the multipart uploads that have been idle for `upload_expiry`,
    /// and the implied directories that have been empty for `directory_delay`.
    pub(crate) async fn clean_up(
        &self,
        upload_expiry: Duration,
        directory_delay: Duration,
    ) -> Result<()> {
        // The refresh also learns the cluster time, so expiry does not depend on the gateway's own
        // clock.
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

    /// Drops all cached sessions, waits until the dropped ones have closed, and closes the
    /// gateway's own client. A session that a request still uses is not waited for.
    pub(crate) async fn close(&self) {
        self.sessions.lock().clear();
        self.closing.close();
        self.closing.wait().await;
        self.gateway.close().await;
    }
}
