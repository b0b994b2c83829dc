//! The error of all operations: a code, what failed on which object, and all endpoints that were tried.

use std::fmt;

use dfs_common::ErrorCode;
use dfs_proto::status::RpcError;

/// An endpoint that was tried.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Attempt {
    /// `host:port`.
    pub endpoint: String,
    /// Its answer, or why the connection failed; the last error if it was tried several times.
    pub error: String,
    /// How often it was tried.
    pub times: u32,
}

/// Why an operation failed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Error {
    /// Decides the errno, and whether a repetition makes sense.
    pub code: ErrorCode,
    /// Which operation failed on which object, and why.
    pub message: String,
    /// Every endpoint that was tried before giving up; empty if the first answer was final.
    pub tried: Vec<Attempt>,
    /// Whether the error concerns a local file, not the cluster.
    pub is_local: bool,
}

impl Error {
    /// An error without attempts.
    pub fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        Self {
            code,
            message: message.into(),
            tried: Vec::new(),
            is_local: false,
        }
    }

    /// An error that concerns a local file.
    pub(crate) fn local(code: ErrorCode, message: impl Into<String>) -> Self {
        Self {
            is_local: true,
            ..Self::new(code, message)
        }
    }

    /// The errno that programs on the mount get.
    #[must_use]
    pub fn errno(&self) -> i32 {
        self.code.errno()
    }

    /// Prepends the operation and its object to the message.
    #[must_use]
    pub(crate) fn context(mut self, operation: &str) -> Self {
        self.message = format!("{operation}: {}", self.message);
        self
    }

    /// Adds a failed endpoint, or counts another failure of a known one.
    pub(crate) fn note(tried: &mut Vec<Attempt>, endpoint: &str, error: impl fmt::Display) {
        let error = error.to_string();
        // An error without a message of its own repeats its code as the message.
        let error = match error.split_once(": ") {
            Some((code, words)) if code == words => code.to_owned(),
            _ => error,
        };
        match tried
            .iter_mut()
            .find(|attempt| attempt.endpoint == endpoint)
        {
            Some(attempt) => {
                attempt.error = error;
                attempt.times = attempt.times.saturating_add(1);
            }
            None => tried.push(Attempt {
                endpoint: endpoint.to_owned(),
                error,
                times: 1,
            }),
        }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)?;
        for (i, attempt) in self.tried.iter().enumerate() {
            f.write_str(if i == 0 { " (tried " } else { "; " })?;
            write!(f, "{}: {}", attempt.endpoint, attempt.error)?;
            if attempt.times > 1 {
                write!(f, " [{} times]", attempt.times)?;
            }
        }
        f.write_str(if self.tried.is_empty() { "" } else { ")" })
    }
}

impl std::error::Error for Error {}

impl From<RpcError> for Error {
    fn from(error: RpcError) -> Self {
        Self::new(error.code, error.message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_endpoint_is_listed_once() {
        let mut error = Error::new(
            ErrorCode::TimedOut,
            "lookup of \"x\" in inode 1: no answer within 30s",
        );
        Error::note(&mut error.tried, "a:1", "refused");
        Error::note(&mut error.tried, "b:1", "not the leader");
        Error::note(&mut error.tried, "a:1", "reset");
        assert_eq!(
            error.to_string(),
            "lookup of \"x\" in inode 1: no answer within 30s (tried a:1: reset [2 times]; b:1: not the leader)"
        );
    }
}
