//! The limit on one credential's concurrent requests.

use std::{
    collections::HashMap,
    sync::{Arc, Weak},
};

use dfs_proto::status::RpcError;
use dfs_types::{CredentialId, ErrorCode};
use parking_lot::Mutex;

/// Maximum number of concurrent uploads and reads per credential. Outside the memory budgets, each
/// may hold a header, a 64 KiB buffer and a file descriptor.
const REQUESTS_PER_CREDENTIAL: usize = 1024;

/// Limits the concurrent requests of each credential.
#[derive(Debug, Default)]
pub(crate) struct RequestLimiter {
    /// The strong count is the number of requests in progress.
    credentials: Mutex<HashMap<CredentialId, Weak<()>>>,
}

/// Counts a request as in progress until dropped. The default counts against no limit.
#[derive(Debug, Default)]
pub(crate) struct RequestSlot {
    _requests: Option<Arc<()>>,
}

impl RequestLimiter {
    pub(crate) fn admit(&self, credential: CredentialId) -> Result<RequestSlot, RpcError> {
        let mut credentials = self.credentials.lock();
        // Pruning only before the table grows takes amortized constant time.
        if credentials.len() == credentials.capacity() {
            credentials.retain(|_, requests| requests.strong_count() > 0);
        }
        let entry = credentials.entry(credential).or_default();
        if entry.strong_count() >= REQUESTS_PER_CREDENTIAL {
            let message = format!(
                "cannot accept the request: its credential has {REQUESTS_PER_CREDENTIAL} others in \
                 progress"
            );
            return Err(RpcError::new(ErrorCode::Overloaded, message));
        }
        let requests = entry.upgrade().unwrap_or_default();
        *entry = Arc::downgrade(&requests);
        Ok(RequestSlot {
            _requests: Some(requests),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credential_at_its_limit_does_not_affect_others() {
        let limiter = RequestLimiter::default();
        let greedy = CredentialId([1; 16]);
        let mut slots: Vec<_> = (0..REQUESTS_PER_CREDENTIAL)
            .map(|_| limiter.admit(greedy).expect("below the limit"))
            .collect();
        let error = limiter.admit(greedy).expect_err("at the limit");
        assert_eq!(error.code, ErrorCode::Overloaded);
        limiter
            .admit(CredentialId([2; 16]))
            .expect("has its own limit");
        slots.pop();
        limiter.admit(greedy).expect("a request has finished");
    }
}
