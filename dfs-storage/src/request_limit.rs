//! Limits the concurrent requests of each credential, the identity with which clients authenticate,
//! so that one client cannot take all resources of a storage node.

use std::{
    collections::HashMap,
    sync::{Arc, Weak},
};

use dfs_proto::status::RpcError;
use dfs_types::{CredentialId, ErrorCode};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::io_queue::{DiskKind, IoQueue};

/// Maximum number of concurrent uploads and reads per credential. Outside the memory budgets, each
/// may hold a header, a 64 KiB buffer and a file descriptor.
const REQUESTS_PER_CREDENTIAL: usize = 1024;
/// Maximum number of reads of one credential in the I/O queue of a hard disk: enough to keep the
/// disk busy, and at most half a second of work. If all requests of a credential were queued, those
/// of other credentials would time out behind them.
const READS_PER_HARD_DISK: usize = 16;

/// For each hard disk that a credential has used: the disk's I/O queue, and a semaphore that limits
/// the credential's reads in that queue.
type DiskPlaces = Mutex<Vec<(IoQueue, Arc<Semaphore>)>>;

/// Limits the concurrent requests of each credential.
#[derive(Debug, Default)]
pub(crate) struct RequestLimiter {
    /// Each request in progress holds a strong reference to its credential's entry, so the strong
    /// count is the number of those requests.
    credentials: Mutex<HashMap<CredentialId, Weak<DiskPlaces>>>,
}

/// Counts a request as in progress until dropped. The `Default` value does not count against any
/// limit.
#[derive(Debug, Default)]
pub(crate) struct RequestSlot {
    places: Option<Arc<DiskPlaces>>,
}

impl RequestSlot {
    /// Waits until the credential may add a read to `queue`. The caller must hold the permit until
    /// the read has ended. Returns `None` at once if no limit applies, as on flash.
    pub(crate) async fn wait_for_place(&self, queue: &IoQueue) -> Option<OwnedSemaphorePermit> {
        let places = self
            .places
            .as_ref()
            .filter(|_| queue.kind() == DiskKind::Hdd)?;
        let semaphore = {
            let mut places = places.lock();
            let known = places.iter().position(|(other, _)| other.is_same(queue));
            let index = known.unwrap_or_else(|| {
                places.push((queue.clone(), Arc::new(Semaphore::new(READS_PER_HARD_DISK))));
                places.len() - 1
            });
            places[index].1.clone()
        };
        semaphore.acquire_owned().await.ok()
    }
}

impl RequestLimiter {
    pub(crate) fn admit(&self, credential: CredentialId) -> Result<RequestSlot, RpcError> {
        let mut credentials = self.credentials.lock();
        // Remove unused entries only when the table is about to grow, which takes amortized
        // constant time.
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
            places: Some(requests),
        })
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn credential_cannot_fill_the_queue_of_a_hard_disk() {
        let limiter = RequestLimiter::default();
        let disks = [DiskKind::Hdd; 2].map(IoQueue::new);
        let greedy = limiter.admit(CredentialId([1; 16])).expect("is admitted");
        let other = limiter.admit(CredentialId([2; 16])).expect("is admitted");
        let try_read = |slot: &RequestSlot, disk| slot.wait_for_place(disk).now_or_never();
        let mut places: Vec<_> = (0..100)
            .map_while(|_| try_read(&greedy, &disks[0]))
            .collect();
        assert_eq!(places.len(), READS_PER_HARD_DISK);
        assert!(try_read(&greedy, &disks[1]).is_some());
        assert!(try_read(&other, &disks[0]).is_some());
        places.pop();
        assert!(try_read(&greedy, &disks[0]).is_some());
    }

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
