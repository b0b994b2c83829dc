//! Admits a request whose signature s3s has verified, before its body is read.
//!
//! A request needs *turns*, each of which stands for about 1 MiB of buffers. A peer can keep its turns for as
//! long as it sends or accepts a byte now and then, so each [`Requester`] gets only a share of them. A few
//! peers together could still take all. Every requester therefore also has reserved turns of its own.

use std::{
    collections::HashMap,
    sync::{Arc, Weak},
    time::Duration,
};

use dfs_client::Client;
use http::{Extensions, HeaderMap, header};
use parking_lot::Mutex;
use s3s::{
    S3ErrorCode, S3Result,
    access::{S3Access, S3AccessContext},
    auth::{S3Auth, SecretKey},
};
use tokio::sync::{AcquireError, OwnedSemaphorePermit, Semaphore};

use super::{
    connections::{OpenConnection, Requester},
    screening,
    sessions::{KeySession, SessionTable},
};
use crate::{
    error::{Result, reject},
    metrics::OperationLabel,
};

/// The number of turns that all requesters share.
const SHARED_TURNS: usize = 256;
/// The most of them that an access key gets.
const KEY_TURNS_MAX: usize = SHARED_TURNS / 2;
/// The most of them that all presigned URLs of an access key get.
const KEY_URL_TURNS_MAX: usize = SHARED_TURNS / 2;
/// The most of those that one network gets.
const URL_TURNS_MAX: usize = KEY_URL_TURNS_MAX / 2;
/// The number of requests that a requester can have in progress, whatever the others do.
const RESERVED_TURNS: usize = 2;
/// The most of those for all presigned URLs of an access key, so that memory does not grow with the networks.
const KEY_URL_RESERVED_MAX: usize = 32;
/// Maximum size of an XML body, which suffices for 10,000 parts or 1,000 keys, and of a signed chunk.
pub(crate) const BUFFERED_BODY_BYTES_MAX: usize = 4 << 20;
/// How long a request waits for its turn.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(30);

/// The turns of one requester. It exists while that has requests.
struct RequestShare {
    /// A request needs its turns from each of these in order. The last has the shared turns.
    limits: Vec<Arc<Semaphore>>,
    /// Or else one turn from each of these.
    reserves: Vec<Arc<Semaphore>>,
}

/// The turns that all presigned URLs of one access key share.
pub(crate) struct UrlTurns {
    limit: Arc<Semaphore>,
    reserve: Arc<Semaphore>,
}

impl UrlTurns {
    pub(crate) fn new() -> Self {
        Self {
            limit: Arc::new(Semaphore::new(KEY_URL_TURNS_MAX)),
            reserve: Arc::new(Semaphore::new(KEY_URL_RESERVED_MAX)),
        }
    }
}

/// What a request holds until it ends.
struct RequestTurn {
    _permits: Vec<OwnedSemaphorePermit>,
    _share: Arc<RequestShare>,
    _connection: Arc<OpenConnection>,
}

/// A request that is in progress. It is in the request's extensions, and clones share its turn.
#[derive(Clone)]
pub(crate) struct AdmittedRequest {
    session: Arc<KeySession>,
    _turn: Arc<RequestTurn>,
}

impl AdmittedRequest {
    pub(crate) fn of(extensions: &Extensions) -> Result<Self> {
        let admitted = extensions.get().cloned();
        admitted.ok_or_else(|| reject(S3ErrorCode::InternalError, "the request was not admitted"))
    }

    /// Returns the client that has the credential of the request's access key.
    pub(crate) fn client(&self) -> &Client {
        self.session.client()
    }

    pub(crate) fn session(&self) -> &KeySession {
        &self.session
    }
}

/// Provides s3s with secrets, and admits requests. Clones share the turns.
#[derive(Clone)]
pub(crate) struct RequestGate {
    sessions: Arc<SessionTable>,
    turns: Arc<Semaphore>,
    shares: Arc<Mutex<HashMap<Requester, Weak<RequestShare>>>>,
}

impl RequestGate {
    pub(crate) fn new(sessions: Arc<SessionTable>) -> Self {
        Self {
            sessions,
            turns: Arc::new(Semaphore::new(SHARED_TURNS)),
            shares: Arc::default(),
        }
    }

    fn share_of(&self, requester: Requester, session: &KeySession) -> Arc<RequestShare> {
        let mut shares = self.shares.lock();
        if let Some(share) = shares.get(&requester).and_then(Weak::upgrade) {
            return share;
        }
        let own = |turns| Arc::new(Semaphore::new(turns));
        let mut reserves = vec![own(RESERVED_TURNS)];
        let mut limits = match requester {
            Requester::Key(_) => vec![own(KEY_TURNS_MAX)],
            Requester::PresignedUrl(..) | Requester::Anonymous(_) => {
                reserves.push(Arc::clone(&session.url_turns().reserve));
                vec![own(URL_TURNS_MAX), Arc::clone(&session.url_turns().limit)]
            }
        };
        limits.push(Arc::clone(&self.turns));
        let share = Arc::new(RequestShare { limits, reserves });
        shares.retain(|_, share| share.strong_count() > 0);
        shares.insert(requester, Arc::downgrade(&share));
        share
    }
}

impl RequestShare {
    async fn wait_for_turns(&self, count: u32) -> Result<Vec<OwnedSemaphorePermit>> {
        tokio::select! {
            biased;
            Ok(permits) = acquire_all(&self.limits, count) => Ok(permits),
            Ok(permits) = acquire_all(&self.reserves, 1) => Ok(permits),
            () = tokio::time::sleep(ADMISSION_TIMEOUT) => {
                Err(reject(S3ErrorCode::SlowDown, "the gateway has too many requests in progress"))
            }
        }
    }
}

async fn acquire_all(
    semaphores: &[Arc<Semaphore>],
    count: u32,
) -> std::result::Result<Vec<OwnedSemaphorePermit>, AcquireError> {
    let mut permits = Vec::new();
    for semaphore in semaphores {
        permits.push(Arc::clone(semaphore).acquire_many_owned(count).await?);
    }
    Ok(permits)
}

/// Returns the number of turns of a request: one, and one for each MiB of its body that s3s may buffer.
fn turns_for(operation: &str, headers: &HeaderMap) -> u32 {
    let text = |name: &str| headers.get(name)?.to_str().ok();
    let has_signed_chunks =
        text("x-amz-content-sha256").is_some_and(|kind| kind.starts_with("STREAMING-AWS4"));
    if matches!(operation, "PutObject" | "UploadPart") && !has_signed_chunks {
        return 1;
    }
    let length = if headers.contains_key(header::TRANSFER_ENCODING) {
        usize::MAX
    } else {
        text("content-length").map_or(0, |length| length.parse().unwrap_or(usize::MAX))
    };
    1 + (length.min(BUFFERED_BODY_BYTES_MAX) >> 20) as u32
}

#[async_trait::async_trait]
impl S3Auth for RequestGate {
    async fn get_secret_key(&self, access_key: &str) -> S3Result<SecretKey> {
        Ok(self.sessions.get(access_key).await?.secret().clone())
    }
}

#[async_trait::async_trait]
impl S3Access for RequestGate {
    async fn check(&self, context: &mut S3AccessContext<'_>) -> S3Result<()> {
        let operation = context.s3_op().name().to_owned();
        if let Some(label) = context.extensions_mut().remove::<OperationLabel>() {
            label.set(&operation);
        }
        let connection = context.extensions_mut().remove::<Arc<OpenConnection>>();
        let (Some(credentials), Some(connection)) = (context.credentials(), connection) else {
            let message = "the request is not signed; `dfsctl s3 key create` creates an access key";
            return Err(reject(S3ErrorCode::AccessDenied, message).into());
        };
        let session = self.sessions.get(&credentials.access_key).await?;
        let requester = if screening::is_presigned(context.uri()) {
            Requester::PresignedUrl(session.id(), connection.network())
        } else {
            Requester::Key(session.id())
        };
        connection.attribute_to(requester);
        screening::check_options(&operation, context.uri(), context.headers())?;
        let share = self.share_of(requester, &session);
        let turns = turns_for(&operation, context.headers());
        let turn = RequestTurn {
            _permits: share.wait_for_turns(turns).await?,
            _share: share,
            _connection: connection,
        };
        context.extensions_mut().insert(AdmittedRequest {
            session,
            _turn: Arc::new(turn),
        });
        Ok(())
    }
}
