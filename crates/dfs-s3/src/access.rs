//! Admits a request whose signature s3s has verified, before its body is read.
//!
//! S3 has many optional headers, and ignoring one could leave data unencrypted, public or unprotected
//! while the client believes otherwise. A request may therefore only have those that are listed here.

use std::{sync::Arc, time::Duration};

use dfs_client::Client;
use http::{Extensions, HeaderMap, Method, Uri, header};
use s3s::{
    S3ErrorCode, S3Result,
    access::{S3Access, S3AccessContext},
    auth::{S3Auth, SecretKey},
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::{
    error::{Result, not_implemented, reject},
    metrics::OperationLabel,
    sessions::{KEY_REQUESTS_MAX, KeySession, SessionTable},
};

/// Maximum number of requests in progress. One access key gets at most half of them.
const REQUESTS_MAX: usize = 2 * KEY_REQUESTS_MAX;
/// How long a request waits for its turn.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(30);
const AMZ_PREFIX: &str = "x-amz-";

/// A request that is in progress. It is in the request's extensions, and clones share its turn.
#[derive(Clone)]
pub(crate) struct AdmittedRequest {
    session: Arc<KeySession>,
    _permits: Arc<[OwnedSemaphorePermit; 2]>,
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
}

/// Provides s3s with secrets, and admits requests.
#[derive(Clone)]
pub(crate) struct RequestGate {
    sessions: Arc<SessionTable>,
    requests: Arc<Semaphore>,
}

impl RequestGate {
    pub(crate) fn new(sessions: Arc<SessionTable>) -> Self {
        Self {
            sessions,
            requests: Arc::new(Semaphore::new(REQUESTS_MAX)),
        }
    }

    async fn admit(&self, access_key: &str) -> Result<AdmittedRequest> {
        let session = self.sessions.get(access_key).await?;
        let permits = tokio::time::timeout(ADMISSION_TIMEOUT, async {
            let own = session.requests().acquire_owned().await.ok()?;
            Some([own, Arc::clone(&self.requests).acquire_owned().await.ok()?])
        });
        let permits = permits.await.ok().flatten().ok_or_else(|| {
            reject(
                S3ErrorCode::SlowDown,
                "the gateway has too many requests in progress",
            )
        })?;
        Ok(AdmittedRequest {
            session,
            _permits: Arc::new(permits),
        })
    }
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
        if let Some(label) = context.extensions_mut().remove::<OperationLabel>() {
            label.set(context.s3_op().name());
        }
        let Some(credentials) = context.credentials() else {
            let message = "the request is not signed; `dfsctl s3 key create` creates an access key";
            return Err(reject(S3ErrorCode::AccessDenied, message).into());
        };
        check_headers(context.headers())?;
        check_query(context.uri(), context.s3_op().name())?;
        let admitted = self.admit(&credentials.access_key).await?;
        context.extensions_mut().insert(admitted);
        Ok(())
    }
}

/// Refuses an HTML form upload. It must run before s3s sees the request.
///
/// The signature of a form is one of its fields, so s3s buffers the fields, and expands `${filename}`
/// in them, before it knows who has sent them. Its limits on their sizes multiply: a peer without a
/// key could make the gateway allocate gigabytes with one request.
pub(crate) fn refuse_form_upload(method: &Method, headers: &HeaderMap) -> Result<()> {
    let mut types = headers.get_all(header::CONTENT_TYPE).iter();
    let is_form = types.any(|value| {
        let value = value.as_bytes().trim_ascii_start().to_ascii_lowercase();
        value.starts_with(b"multipart/form-data")
    });
    if method == Method::POST && is_form {
        return Err(not_implemented("form uploads; use a presigned PUT"));
    }
    Ok(())
}

fn check_headers(headers: &HeaderMap) -> Result<()> {
    for (name, value) in headers {
        let Some(option) = name.as_str().strip_prefix(AMZ_PREFIX) else {
            continue;
        };
        let is_supported = match option {
            // Nobody but the owner is meant to gain access.
            "acl" => value == "private" || value == "bucket-owner-full-control",
            "storage-class" => value == "STANDARD",
            "bucket-object-lock-enabled" => value.as_bytes().eq_ignore_ascii_case(b"false"),
            "content-sha256"
            | "copy-source"
            | "copy-source-range"
            | "date"
            | "decoded-content-length"
            | "metadata-directive"
            | "mp-object-size"
            | "sdk-checksum-algorithm"
            | "tagging"
            | "tagging-directive"
            | "trailer" => true,
            // These only describe the client, or ask for more information.
            "api-version"
            | "optional-object-attributes"
            | "request-payer"
            | "te"
            | "user-agent" => true,
            _ => ["checksum-", "copy-source-if-", "meta-"]
                .iter()
                .any(|start| option.starts_with(start)),
        };
        if !is_supported {
            return Err(not_implemented(&format!("this use of the header {name}")));
        }
    }
    Ok(())
}

/// Some SDKs move headers into the query of a presigned URL, where s3s does not look for them.
fn check_query(uri: &Uri, operation: &str) -> Result<()> {
    // s3s selects these if it does not know the subresource that a PUT or a DELETE names.
    let is_fallback = matches!(
        operation,
        "CopyObject" | "CreateBucket" | "DeleteBucket" | "DeleteObject" | "PutObject"
    );
    for (name, _) in form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes()) {
        let name = name.to_ascii_lowercase();
        let is_supported = match name.strip_prefix(AMZ_PREFIX) {
            None if is_fallback && name != "x-id" && name != "versionid" => {
                return Err(not_implemented(&format!(
                    "this use of ?{}",
                    name.escape_debug()
                )));
            }
            None => true,
            Some(
                "algorithm" | "content-sha256" | "credential" | "date" | "expires" | "signature"
                | "signedheaders",
            ) => true,
            // Added by default, and computed without the body, so Amazon S3 ignores them too.
            Some("checksum-crc32" | "checksum-mode" | "sdk-checksum-algorithm" | "user-agent") => {
                true
            }
            Some(_) => false,
        };
        if !is_supported {
            return Err(not_implemented(&format!(
                "{name} in the query; send it as a signed header"
            )));
        }
    }
    Ok(())
}
