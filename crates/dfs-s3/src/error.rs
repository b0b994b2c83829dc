//! The mapping from errors of the cluster to S3 errors.

use dfs_client::{Error, ErrorCode};
use http::StatusCode;
use s3s::{S3Error, S3ErrorCode};

/// The error of an operation.
#[derive(Debug, thiserror::Error)]
pub(crate) enum GatewayError {
    #[error(transparent)]
    S3(#[from] S3Error),
    #[error(transparent)]
    Cluster(#[from] Error),
}

pub(crate) type Result<T> = std::result::Result<T, GatewayError>;

/// Returns an S3 error for a problem that the gateway has found itself, as opposed to an error from
/// the cluster.
pub(crate) fn reject(code: S3ErrorCode, message: impl Into<String>) -> GatewayError {
    S3Error::with_message(code, message.into()).into()
}

/// Returns the error for a request that has lost a race for `what` against another client. The code
/// is `SlowDown`, because S3 clients retry that error.
pub(crate) fn contended(what: &str) -> GatewayError {
    reject(
        S3ErrorCode::SlowDown,
        format!("{what} is being changed by another client; try again"),
    )
}

pub(crate) fn unknown_access_key() -> GatewayError {
    let message = "the access key is unknown or revoked; `dfsctl s3 key create` creates one";
    reject(S3ErrorCode::InvalidAccessKeyId, message)
}

pub(crate) fn not_implemented(what: &str) -> GatewayError {
    reject(
        S3ErrorCode::NotImplemented,
        format!("dfs does not implement {what}"),
    )
}

impl GatewayError {
    /// Returns whether this is an error of the cluster with `code`.
    pub(crate) fn is(&self, code: ErrorCode) -> bool {
        matches!(self, Self::Cluster(error) if error.code() == code)
    }
}

impl From<GatewayError> for S3Error {
    fn from(error: GatewayError) -> Self {
        let error = match error {
            GatewayError::S3(error) => return error,
            GatewayError::Cluster(error) => error,
        };
        let custom = |name: &'static str, status| (S3ErrorCode::Custom(name.into()), Some(status));
        let (code, status) = match error.code() {
            ErrorCode::NotFound => (S3ErrorCode::NoSuchKey, None),
            ErrorCode::PreconditionFailed => (S3ErrorCode::PreconditionFailed, None),
            ErrorCode::PermissionDenied | ErrorCode::NotPermitted | ErrorCode::ReadOnly => {
                (S3ErrorCode::AccessDenied, None)
            }
            ErrorCode::Unauthenticated => return unknown_access_key().into(),
            ErrorCode::IsDirectory | ErrorCode::NotDirectory => (S3ErrorCode::InvalidRequest, None),
            ErrorCode::InvalidArgument | ErrorCode::NameTooLong => {
                (S3ErrorCode::InvalidArgument, None)
            }
            ErrorCode::TooLarge => (S3ErrorCode::EntityTooLarge, None),
            // Amazon S3 has neither condition. Ceph uses these codes.
            ErrorCode::QuotaExceeded => custom("QuotaExceeded", StatusCode::FORBIDDEN),
            ErrorCode::NoSpace | ErrorCode::NoSpaceYet => {
                custom("InsufficientCapacity", StatusCode::INSUFFICIENT_STORAGE)
            }
            ErrorCode::SessionExpired => (S3ErrorCode::ServiceUnavailable, None),
            code if code.is_retryable() => (S3ErrorCode::ServiceUnavailable, None),
            _ => {
                tracing::warn!("{error}");
                (S3ErrorCode::InternalError, None)
            }
        };
        let mut converted = Self::with_message(code, error.brief());
        if let Some(status) = status {
            converted.set_status_code(status);
        }
        converted
    }
}

/// Treats the error `code` as success.
pub(crate) fn ignore<T>(result: std::result::Result<T, Error>, code: ErrorCode) -> Result<()> {
    match result {
        Err(error) if error.code() != code => Err(error.into()),
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Converts an error from reading a file that was looked up earlier. If the file has been removed
/// or overwritten since the lookup, the S3 client gets a retryable error. `NoSuchKey` or
/// `PreconditionFailed` would be wrong, since the key may exist and the client's conditions held.
pub(crate) fn unless_changed(error: Error) -> GatewayError {
    match error.code() {
        ErrorCode::NotFound | ErrorCode::PreconditionFailed => contended("the object"),
        _ => error.into(),
    }
}
