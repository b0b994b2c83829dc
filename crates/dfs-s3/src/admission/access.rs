//! Admits a request after s3s has verified its signature, and before its body is read.
//!
//! [`RequestGate`] finds the session of the request's access key, refuses unsupported options, and
//! waits until the request gets its *turns*, the permits that limit the memory of all requests in
//! progress (see [`super::turns`]).

use std::sync::Arc;

use dfs_client::Client;
use http::{Extensions, HeaderMap, header};
use s3s::{
    S3ErrorCode, S3Result,
    access::{S3Access, S3AccessContext},
    auth::{S3Auth, SecretKey},
};
use tokio::sync::OwnedSemaphorePermit;

use super::{
    connections::{OpenConnection, Requester},
    screening,
    sessions::{KeySession, SessionTable},
    turns::{RequestShare, TurnPool},
};
use crate::{
    error::{Result, reject},
    metrics::OperationLabel,
};

/// Maximum size in bytes of what s3s buffers whole: an XML body, or one chunk of a body with signed
/// chunks. It suffices for the XML of 10,000 parts or 1,000 keys.
pub(crate) const BUFFERED_BODY_BYTES_MAX: usize = 4 << 20;

/// The resources that a request holds until it ends. The reference to the connection marks that
/// connection as busy.
struct RequestTurn {
    _permits: Vec<OwnedSemaphorePermit>,
    _share: Arc<RequestShare>,
    _connection: Arc<OpenConnection>,
}

/// A request that is in progress. The gate stores this value in the request's extensions. The
/// request's turns are released when the last clone is dropped.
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

/// The hooks through which s3s gets the secret of an access key and asks whether a request may run.
/// Clones share one pool of turns.
#[derive(Clone)]
pub(crate) struct RequestGate {
    sessions: Arc<SessionTable>,
    turns: Arc<TurnPool>,
}

impl RequestGate {
    pub(crate) fn new(sessions: Arc<SessionTable>) -> Self {
        Self {
            sessions,
            turns: Arc::new(TurnPool::new()),
        }
    }
}

/// Returns the number of turns of a request: one, and one for each MiB of its body that s3s may
/// buffer.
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
        let share = self.turns.share_of(requester, session.url_turns());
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
