//! Limits the memory of the requests in progress, and shares it fairly.
//!
//! A request needs *turns*, each of which stands for about 1 MiB of buffers. A peer can keep its turns for as
//! long as it sends or accepts a byte now and then, so each [`Requester`] gets only a share of them. A few
//! peers together could still take all. Every requester therefore also has reserved turns of its own.

use std::{
    collections::HashMap,
    sync::{Arc, Weak},
    time::Duration,
};

use parking_lot::Mutex;
use s3s::S3ErrorCode;
use tokio::sync::{AcquireError, OwnedSemaphorePermit, Semaphore};

use super::connections::Requester;
use crate::error::{Result, reject};

/// The number of turns that all requesters share.
const SHARED_TURNS: usize = 256;
/// The most of them that an access key gets.
const KEY_TURNS_MAX: usize = SHARED_TURNS / 2;
/// The most of them that all presigned URLs of an access key get.
const KEY_URL_TURNS_MAX: usize = SHARED_TURNS / 2;
/// The most of those that one network gets.
const URL_TURNS_MAX: usize = KEY_URL_TURNS_MAX / 2;
/// The number of requests that a requester can have in progress, whatever the others do.
const RESERVED_TURNS: usize = 2;
/// The most of those for all presigned URLs of an access key, so that memory does not grow with the networks.
const KEY_URL_RESERVED_MAX: usize = 32;
/// How long a request waits for its turn.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(30);

/// The turns of one requester. It exists while that has requests.
pub(crate) struct RequestShare {
    /// A request needs its turns from each of these in order. The last has the shared turns.
    limits: Vec<Arc<Semaphore>>,
    /// Or else one turn from each of these.
    reserves: Vec<Arc<Semaphore>>,
}

/// The turns that all presigned URLs of one access key share.
pub(crate) struct UrlTurns {
    limit: Arc<Semaphore>,
    reserve: Arc<Semaphore>,
}

impl UrlTurns {
    pub(crate) fn new() -> Self {
        Self {
            limit: Arc::new(Semaphore::new(KEY_URL_TURNS_MAX)),
            reserve: Arc::new(Semaphore::new(KEY_URL_RESERVED_MAX)),
        }
    }
}

/// All turns of a gateway, and the share of each requester that has requests in progress.
pub(crate) struct TurnPool {
    turns: Arc<Semaphore>,
    shares: Mutex<HashMap<Requester, Weak<RequestShare>>>,
}

impl TurnPool {
    pub(crate) fn new() -> Self {
        Self {
            turns: Arc::new(Semaphore::new(SHARED_TURNS)),
            shares: Mutex::default(),
        }
    }

    /// Returns the share of `requester`. `url_turns` are those of the access key that has signed the request.
    pub(crate) fn share_of(&self, requester: Requester, url_turns: &UrlTurns) -> Arc<RequestShare> {
        let mut shares = self.shares.lock();
        if let Some(share) = shares.get(&requester).and_then(Weak::upgrade) {
            return share;
        }
        let own = |turns| Arc::new(Semaphore::new(turns));
        let mut reserves = vec![own(RESERVED_TURNS)];
        let mut limits = match requester {
            Requester::Key(_) => vec![own(KEY_TURNS_MAX)],
            Requester::PresignedUrl(..) | Requester::Anonymous(_) => {
                reserves.push(Arc::clone(&url_turns.reserve));
                vec![own(URL_TURNS_MAX), Arc::clone(&url_turns.limit)]
            }
        };
        limits.push(Arc::clone(&self.turns));
        let share = Arc::new(RequestShare { limits, reserves });
        shares.retain(|_, share| share.strong_count() > 0);
        shares.insert(requester, Arc::downgrade(&share));
        share
    }
}

impl RequestShare {
    pub(crate) async fn wait_for_turns(&self, count: u32) -> Result<Vec<OwnedSemaphorePermit>> {
        tokio::select! {
            biased;
            Ok(permits) = acquire_all(&self.limits, count) => Ok(permits),
            Ok(permits) = acquire_all(&self.reserves, 1) => Ok(permits),
            () = tokio::time::sleep(ADMISSION_TIMEOUT) => {
                Err(reject(S3ErrorCode::SlowDown, "the gateway has too many requests in progress"))
            }
        }
    }
}

async fn acquire_all(
    semaphores: &[Arc<Semaphore>],
    count: u32,
) -> std::result::Result<Vec<OwnedSemaphorePermit>, AcquireError> {
    let mut permits = Vec::new();
    for semaphore in semaphores {
        permits.push(Arc::clone(semaphore).acquire_many_owned(count).await?);
    }
    Ok(permits)
}
