//! The error type of all dfsctl verbs: what failed, on what object, and what to do next.

use std::{fmt, io, process::ExitCode};

use dfs_common::ErrorCode;
use serde_json::json;

use crate::{
    exit::{self, Exit},
    output::complain,
};

/// Why a verb failed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{message}")]
pub struct Failure {
    /// Exit code of the process.
    pub exit: Exit,
    /// Stable name for scripts.
    pub code: &'static str,
    /// What failed, on what, and why.
    pub message: String,
    /// What to do next.
    pub hint: Option<String>,
    /// Whether the reader of standard output has closed the pipe. In this case nothing is printed.
    pipe: bool,
}

impl Failure {
    /// A failure with a domain code.
    pub fn of(code: ErrorCode, message: impl fmt::Display) -> Self {
        Self {
            exit: code.into(),
            code: exit::code_name(code),
            message: message.to_string(),
            hint: exit::hint(code).map(Into::into),
            pipe: false,
        }
    }

    /// An operation on this machine failed.
    pub fn local(message: impl fmt::Display) -> Self {
        Self::new(Exit::Failed, "failed", message)
    }

    /// The command line is invalid.
    pub fn usage(message: impl fmt::Display) -> Self {
        Self::new(Exit::Usage, "usage", message)
    }

    /// The named object does not exist.
    pub fn not_found(message: impl fmt::Display) -> Self {
        Self::new(Exit::NotFound, "not_found", message)
    }

    /// The cluster answered but is not healthy.
    pub fn unhealthy(message: impl fmt::Display) -> Self {
        Self::new(Exit::Unhealthy, "unhealthy", message)
    }

    /// Files have chunks without a good copy.
    pub fn damaged(message: impl fmt::Display) -> Self {
        Self::new(Exit::Damaged, "damaged", message)
    }

    /// Some storage nodes could not be asked.
    pub fn incomplete(message: impl fmt::Display) -> Self {
        Self::new(Exit::Incomplete, "incomplete", message)
    }

    /// The cluster did not answer.
    pub fn unreachable(message: impl fmt::Display) -> Self {
        Self::of(ErrorCode::TimedOut, message)
    }

    /// An I/O operation on `what` failed on this machine.
    pub fn io(what: impl fmt::Display, error: &io::Error) -> Self {
        Self::local(format!("{what}: {error}"))
    }

    /// Writing to standard output failed.
    pub fn stdout(error: &io::Error) -> Self {
        let mut failure = Self::io("cannot write to standard output", error);
        failure.pipe = error.kind() == io::ErrorKind::BrokenPipe;
        failure
    }

    fn new(exit: Exit, code: &'static str, message: impl fmt::Display) -> Self {
        Self {
            exit,
            code,
            message: message.to_string(),
            hint: None,
            pipe: false,
        }
    }

    /// Adds advice on what to do next.
    #[must_use]
    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }

    /// Prints the failure to standard error and returns the exit code. If the reader of standard output has closed the
    /// pipe, the process ends silently by SIGPIPE, as other programs in a pipeline do.
    #[must_use]
    pub fn report(&self, json: bool) -> ExitCode {
        if self.pipe {
            // SAFETY: restores the default handler of a signal and sends it to this process; no memory is involved.
            unsafe {
                libc::signal(libc::SIGPIPE, libc::SIG_DFL);
                libc::raise(libc::SIGPIPE);
            }
        } else if json {
            complain(self.to_json());
        } else {
            complain(format!("dfsctl: {}", self.message));
            if let Some(hint) = &self.hint {
                complain(format!("hint: {hint}"));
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
        let json = Failure::of(ErrorCode::NotFound, "no file /a").to_json();
        assert_eq!(json["error"]["code"], "not_found");
        assert_eq!(json["error"]["message"], "no file /a");
    }

    #[test]
    fn a_closed_pipe_is_not_reported_as_a_failure_to_write() {
        assert!(Failure::stdout(&io::ErrorKind::BrokenPipe.into()).pipe);
        assert!(!Failure::stdout(&io::ErrorKind::StorageFull.into()).pipe);
    }
}
