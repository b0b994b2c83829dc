//! The record of failed attempts that retry loops attach to their final error.

use std::fmt;

/// The failed attempts of one operation on one endpoint.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FailedAttempt {
    /// Address of the endpoint, as `host:port`.
    pub endpoint: String,
    /// The error of the last attempt.
    pub error: String,
    /// Number of failed attempts.
    pub times: u32,
}

/// The endpoints that an operation has tried, in order of their first failure.
///
/// Displays as a suffix for an error message, such as ` (tried a:1: reset [2 times]; b:1: not the
/// leader)`, or as nothing if it is empty.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct AttemptLog(Vec<FailedAttempt>);

impl AttemptLog {
    /// Records a failed attempt on `endpoint`.
    pub fn record(&mut self, endpoint: &str, error: impl fmt::Display) {
        let error = error.to_string();
        // An `RpcError` without a message of its own displays its code twice.
        let error = match error.split_once(": ") {
            Some((code, message)) if code == message => code.to_owned(),
            _ => error,
        };
        match self.0.iter_mut().find(|known| known.endpoint == endpoint) {
            Some(known) => {
                known.error = error;
                known.times = known.times.saturating_add(1);
            }
            None => self.0.push(FailedAttempt {
                endpoint: endpoint.to_owned(),
                error,
                times: 1,
            }),
        }
    }

    /// Returns one entry per endpoint.
    #[must_use]
    pub fn entries(&self) -> &[FailedAttempt] {
        &self.0
    }
}

impl fmt::Display for AttemptLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            return Ok(());
        }
        for (i, attempt) in self.0.iter().enumerate() {
            f.write_str(if i == 0 { " (tried " } else { "; " })?;
            write!(f, "{}: {}", attempt.endpoint, attempt.error)?;
            if attempt.times > 1 {
                write!(f, " [{} times]", attempt.times)?;
            }
        }
        f.write_str(")")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_endpoint_is_listed_once() {
        let mut log = AttemptLog::default();
        assert_eq!(log.to_string(), "");
        log.record("a:1", "refused");
        log.record("b:1", "not the leader: not the leader");
        log.record("a:1", "reset");
        assert_eq!(
            log.to_string(),
            " (tried a:1: reset [2 times]; b:1: not the leader)"
        );
    }
}
