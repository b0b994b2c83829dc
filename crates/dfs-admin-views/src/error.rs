//! The error type of all dfsctl commands: what failed, on which object, and what to do next.

use std::{fmt, io};

use dfs_disaster_recovery::{
    TransferError,
    repository::{RepositoryError, RepositoryProblem},
};
use dfs_types::ErrorCode;
use serde_json::json;

use crate::{
    exit::{self, ExitStatus},
    format::escape,
};

/// The error of a command, as presented to the user.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{message}")]
pub struct CliError {
    /// Exit code of the process.
    pub exit: ExitStatus,
    /// Stable name for scripts.
    pub code: &'static str,
    /// What failed, on what, and why.
    pub message: String,
    /// What to do next.
    pub hint: Option<String>,
    is_broken_pipe: bool,
}

impl CliError {
    /// An error whose exit code and hint follow from `code`.
    pub fn from_code(code: ErrorCode, message: impl fmt::Display) -> Self {
        Self {
            exit: code.into(),
            code: exit::code_name(code),
            message: message.to_string(),
            hint: exit::hint(code).map(Into::into),
            is_broken_pipe: false,
        }
    }

    /// An operation on this machine failed.
    pub fn local(message: impl fmt::Display) -> Self {
        Self::new(ExitStatus::Failed, "failed", message)
    }

    /// The command line is invalid.
    pub fn usage(message: impl fmt::Display) -> Self {
        Self::new(ExitStatus::Usage, "usage", message)
    }

    /// The named object does not exist.
    pub fn not_found(message: impl fmt::Display) -> Self {
        Self::new(ExitStatus::NotFound, "not_found", message)
    }

    /// The object to create exists.
    pub fn already_exists(message: impl fmt::Display) -> Self {
        Self::from_code(ErrorCode::AlreadyExists, message)
    }

    /// The cluster responded but is not healthy.
    pub fn unhealthy(message: impl fmt::Display) -> Self {
        Self::new(ExitStatus::Unhealthy, "unhealthy", message)
    }

    /// The cluster's health level is `WARN`.
    pub fn health_warning(message: impl fmt::Display) -> Self {
        Self::new(ExitStatus::HealthWarning, "health_warning", message)
    }

    /// Some chunks have no good replica.
    pub fn damaged(message: impl fmt::Display) -> Self {
        Self::new(ExitStatus::Damaged, "damaged", message)
    }

    /// Some storage nodes were unreachable.
    pub fn incomplete(message: impl fmt::Display) -> Self {
        Self::new(ExitStatus::Incomplete, "incomplete", message)
    }

    /// The cluster did not respond.
    pub fn unreachable(message: impl fmt::Display) -> Self {
        Self::from_code(ErrorCode::TimedOut, message)
    }

    /// An I/O operation on `what` failed on this machine.
    pub fn io(what: impl fmt::Display, error: &io::Error) -> Self {
        Self::local(format!("{what}: {error}"))
    }

    /// Writing to standard output failed.
    pub fn stdout(error: &io::Error) -> Self {
        Self {
            is_broken_pipe: error.kind() == io::ErrorKind::BrokenPipe,
            ..Self::io("cannot write to standard output", error)
        }
    }

    fn new(exit: ExitStatus, code: &'static str, message: impl fmt::Display) -> Self {
        Self {
            exit,
            code,
            message: message.to_string(),
            hint: None,
            is_broken_pipe: false,
        }
    }

    /// Adds advice on what to do next.
    #[must_use]
    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }

    /// Whether the reader of standard output has closed the pipe. Such an error is not printed.
    #[must_use]
    pub fn is_broken_pipe(&self) -> bool {
        self.is_broken_pipe
    }

    /// The document that `--json` prints to standard error.
    #[must_use]
    pub fn to_json(&self) -> serde_json::Value {
        json!({ "error": { "code": self.code, "message": self.message, "hint": self.hint } })
    }
}

impl From<TransferError> for CliError {
    fn from(error: TransferError) -> Self {
        match error {
            TransferError::Source(error) => error.into(),
            // An error from the target cluster is not converted like other client errors, because
            // their hints would refer to the source cluster.
            TransferError::Target(ref cause) if cause.code() == ErrorCode::Unauthenticated => {
                // This is not reported as a denial. A denial would be explained with the
                // credentials of this command, but the rejected credential is the mirror's.
                Self::local("the target has revoked the credential of the mirror, or it has expired").hint(
                    "if the target was promoted, `dfsctl mirror reverse` makes this cluster its mirror; otherwise run `dfsctl mirror create` with a new token",
                )
            }
            TransferError::Target(ref cause) => Self::from_code(cause.code(), &error),
            TransferError::Repository(error) => error.into(),
            TransferError::Lost { .. } => Self::damaged(error),
        }
    }
}

impl From<RepositoryError> for CliError {
    fn from(error: RepositoryError) -> Self {
        match error.problem() {
            _ if error.is_damage() => Self::damaged(error),
            RepositoryProblem::InvalidUrl => Self::usage(error),
            RepositoryProblem::Missing | RepositoryProblem::NotFound(_) => Self::not_found(error),
            RepositoryProblem::WrongKey => Self::from_code(ErrorCode::PermissionDenied, error)
                .hint("give its key file with --key"),
            _ => Self::local(error),
        }
    }
}

impl From<dfs_client::Error> for CliError {
    fn from(error: dfs_client::Error) -> Self {
        client_error(&error, error.to_string())
    }
}

/// Reports an error of the client library with `message`.
fn client_error(source: &dfs_client::Error, message: String) -> CliError {
    let mut error = CliError::from_code(source.code(), message);
    if matches!(source, dfs_client::Error::LocalFile(_)) {
        // Hints and credentials concern objects in the cluster and do not apply to local files.
        error.hint = None;
        if error.exit == ExitStatus::Denied {
            error.exit = ExitStatus::Failed;
        }
    }
    error
}

/// Reports an error of the client library with the action and the path of a command.
pub trait PathContext<T> {
    /// `action` is a phrase such as `cannot remove`; `path` starts at the root and has no leading
    /// slash.
    ///
    /// # Errors
    /// The same error with a better message.
    fn context(self, action: &str, path: &[u8]) -> Result<T, CliError>;
}

impl<T> PathContext<T> for Result<T, dfs_client::Error> {
    fn context(self, action: &str, path: &[u8]) -> Result<T, CliError> {
        self.map_err(|error| {
            let cause = error.brief();
            client_error(&error, format!("{action} /{}: {cause}", escape(path)))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_has_code_and_message() {
        let json = CliError::from_code(ErrorCode::NotFound, "no file /a").to_json();
        assert_eq!(json["error"]["code"], "not_found");
        assert_eq!(json["error"]["message"], "no file /a");
    }

    #[test]
    fn errors_include_path_and_keep_code() {
        let failed = |code| {
            Err::<(), _>(dfs_client::Error::rejected(
                code,
                "look up \"x\" in inode 7",
            ))
        };
        let error = failed(ErrorCode::NotFound)
            .context("cannot remove", b"a/x\n")
            .expect_err("failed");
        assert_eq!(error.message, "cannot remove /a/x\\n: not found");
        assert_eq!(error.exit, ExitStatus::NotFound);
        let error = failed(ErrorCode::TimedOut)
            .context("cannot remove", b"a")
            .expect_err("failed");
        assert_eq!(
            error.message,
            "cannot remove /a: cannot look up \"x\" in inode 7: timed out"
        );
    }

    #[test]
    fn local_errors_have_no_cluster_hint() {
        let error = dfs_client::Error::rejected(ErrorCode::IsDirectory, "download /x");
        assert!(
            CliError::from(error)
                .hint
                .is_some_and(|hint| hint.contains("download -r"))
        );
        assert_eq!(
            CliError::from(dfs_client::Error::from(
                dfs_client::LocalFileError::DestinationIsDirectory { path: "/x".into() }
            ))
            .hint,
            None
        );
    }

    #[test]
    fn broken_pipe_is_not_reported() {
        assert!(CliError::stdout(&io::ErrorKind::BrokenPipe.into()).is_broken_pipe);
        assert!(!CliError::stdout(&io::ErrorKind::StorageFull.into()).is_broken_pipe);
    }
}
