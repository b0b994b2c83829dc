//! The error type of all dfsctl commands: what failed, on which object, and what to do next.

use std::{fmt, io, process::ExitCode};

use dfs_common::ErrorCode;
use serde_json::json;

use crate::{
    exit::{self, ExitStatus},
    output::print_stderr,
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
    /// Whether the reader of standard output has closed the pipe. In this case nothing is printed.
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

    /// Prints the error to standard error and returns the exit code. If standard output is a closed
    /// pipe, the process terminates silently with SIGPIPE, as is usual in a pipeline.
    #[must_use]
    pub fn report(&self, json: bool) -> ExitCode {
        if self.is_broken_pipe {
            // SAFETY: restores the default handler of a signal and sends it to this process; no
            // memory is involved.
            unsafe {
                libc::signal(libc::SIGPIPE, libc::SIG_DFL);
                libc::raise(libc::SIGPIPE);
            }
        } else if json {
            print_stderr(self.to_json());
        } else {
            print_stderr(format!("dfsctl: {}", self.message));
            if let Some(hint) = &self.hint {
                print_stderr(format!("hint: {hint}"));
            }
        }
        ExitCode::from(self.exit as u8)
    }

    fn to_json(&self) -> serde_json::Value {
        json!({ "error": { "code": self.code, "message": self.message, "hint": self.hint } })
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
    fn broken_pipe_is_not_reported() {
        assert!(CliError::stdout(&io::ErrorKind::BrokenPipe.into()).is_broken_pipe);
        assert!(!CliError::stdout(&io::ErrorKind::StorageFull.into()).is_broken_pipe);
    }
}
