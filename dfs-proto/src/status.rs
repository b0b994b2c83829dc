//! Conversion between `ErrorCode` and `tonic::Status`.
//!
//! The error code is sent in the status details. The gRPC code is for generic gRPC tools, and for
//! releases that do not know the error code.

use bytes::Bytes;
use dfs_types::ErrorCode;
use prost::Message;
use tonic::{Code, Status};

use crate::v1::ErrorDetail;

/// The error of an RPC.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{code}: {message}")]
pub struct RpcError {
    /// The error code.
    pub code: ErrorCode,
    /// The failed operation and its object.
    pub message: String,
    /// Address of the metadata leader, if the responding node knows it.
    pub leader: Option<String>,
}

impl RpcError {
    /// An error without a leader hint.
    pub fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        Self {
            code,
            message: message.into(),
            leader: None,
        }
    }
}

impl From<ErrorCode> for RpcError {
    fn from(code: ErrorCode) -> Self {
        Self::new(code, code.to_string())
    }
}

impl From<RpcError> for ErrorDetail {
    fn from(error: RpcError) -> Self {
        Self {
            code: error.code as u32,
            message: error.message,
            leader: error.leader.unwrap_or_default(),
        }
    }
}

impl From<ErrorDetail> for RpcError {
    /// An unknown code becomes [`ErrorCode::Internal`].
    fn from(detail: ErrorDetail) -> Self {
        Self {
            code: ErrorCode::from_wire(detail.code).unwrap_or(ErrorCode::Internal),
            message: detail.message,
            leader: Some(detail.leader).filter(|leader| !leader.is_empty()),
        }
    }
}

impl From<RpcError> for Status {
    fn from(error: RpcError) -> Self {
        let code = grpc_code(error.code);
        let detail = ErrorDetail::from(error);
        let encoded = Bytes::from(detail.encode_to_vec());
        Self::with_details(code, detail.message, encoded)
    }
}

impl From<Status> for RpcError {
    /// A status without an [`ErrorDetail`] comes from the transport: the connection could not be
    /// established, or it broke. The request may or may not have taken effect.
    fn from(status: Status) -> Self {
        if !status.details().is_empty()
            && let Ok(detail) = ErrorDetail::decode(status.details())
            && detail.code != 0
        {
            // A later release may send an error code that this release does not know. The gRPC code
            // then tells whether a retry can help.
            let is_unknown = ErrorCode::from_wire(detail.code).is_none();
            let mut error = Self::from(detail);
            if is_unknown && matches!(status.code(), Code::Unavailable | Code::Unknown) {
                error.code = ErrorCode::Indeterminate;
            }
            return error;
        }
        let mut message = status.message().to_owned();
        let mut source = std::error::Error::source(&status);
        while let Some(error) = source {
            // The connector has rejected the server's certificate.
            if let Some(rejection) = error.downcast_ref::<Self>() {
                return rejection.clone();
            }
            let text = error.to_string();
            if !message.contains(&text) {
                message = format!("{message}: {text}");
            }
            source = error.source();
        }
        // gRPC servers reject unknown methods without a message.
        if message.is_empty() && status.code() == Code::Unimplemented {
            "the server does not implement this method".clone_into(&mut message);
        }
        Self::new(transport_code(status.code()), message)
    }
}

fn grpc_code(code: ErrorCode) -> Code {
    match code {
        ErrorCode::NotFound | ErrorCode::NoAttribute | ErrorCode::ChunkMissing => Code::NotFound,
        ErrorCode::AlreadyExists => Code::AlreadyExists,
        ErrorCode::NameTooLong | ErrorCode::InvalidArgument => Code::InvalidArgument,
        ErrorCode::NotPermitted | ErrorCode::PermissionDenied | ErrorCode::ReadOnly => {
            Code::PermissionDenied
        }
        ErrorCode::NotDirectory
        | ErrorCode::IsDirectory
        | ErrorCode::NotEmpty
        | ErrorCode::TooManyLinks
        | ErrorCode::NotLeader
        | ErrorCode::SessionExpired
        | ErrorCode::AlreadyAcknowledged
        | ErrorCode::NodeStateConflict
        | ErrorCode::PreconditionFailed
        | ErrorCode::CrossDevice
        | ErrorCode::WrongNode
        | ErrorCode::WrongCluster
        | ErrorCode::Incompatible => Code::FailedPrecondition,
        ErrorCode::Unauthenticated | ErrorCode::CapabilityExpired => Code::Unauthenticated,
        ErrorCode::TooLarge => Code::OutOfRange,
        ErrorCode::NoSpace
        | ErrorCode::NoSpaceYet
        | ErrorCode::QuotaExceeded
        | ErrorCode::Overloaded
        | ErrorCode::NotEnoughNodes => Code::ResourceExhausted,
        ErrorCode::NotSupported => Code::Unimplemented,
        // An older client that does not know `ClusterTooSmall` sees only the gRPC code. That code
        // must make it retry, or a `hard` mount would lose data.
        ErrorCode::Unavailable | ErrorCode::ClusterTooSmall => Code::Unavailable,
        ErrorCode::Indeterminate => Code::Unknown,
        ErrorCode::TimedOut => Code::DeadlineExceeded,
        ErrorCode::Corrupt => Code::DataLoss,
        ErrorCode::Io | ErrorCode::Internal => Code::Internal,
    }
}

fn transport_code(code: Code) -> ErrorCode {
    match code {
        Code::DeadlineExceeded => ErrorCode::TimedOut,
        Code::Unimplemented => ErrorCode::Incompatible,
        Code::InvalidArgument | Code::OutOfRange => ErrorCode::InvalidArgument,
        Code::PermissionDenied | Code::Unauthenticated => ErrorCode::PermissionDenied,
        Code::ResourceExhausted => ErrorCode::Overloaded,
        Code::Ok
        | Code::Cancelled
        | Code::Unknown
        | Code::NotFound
        | Code::AlreadyExists
        | Code::FailedPrecondition
        | Code::Aborted
        | Code::Internal
        | Code::Unavailable
        | Code::DataLoss => ErrorCode::Indeterminate,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_code_round_trips() {
        for &code in ErrorCode::ALL {
            let sent = RpcError {
                code,
                message: "m".into(),
                leader: Some("h:1".into()),
            };
            assert_eq!(RpcError::from(Status::from(sent.clone())), sent);
        }
    }

    #[test]
    fn broken_connection_is_indeterminate_and_retryable() {
        let error = RpcError::from(Status::unavailable("tcp connect error"));
        assert_eq!(error.code, ErrorCode::Indeterminate);
        assert!(error.code.is_retryable());
    }

    #[test]
    fn unknown_code_is_retried_only_if_the_grpc_code_says_so() {
        let detail = ErrorDetail {
            code: 1000,
            message: "m".into(),
            leader: String::new(),
        };
        for (grpc, code) in [
            (Code::FailedPrecondition, ErrorCode::Internal),
            (Code::Unavailable, ErrorCode::Indeterminate),
        ] {
            let status = Status::with_details(grpc, "m", detail.encode_to_vec().into());
            assert_eq!(RpcError::from(status), RpcError::new(code, "m"));
        }
    }
}
