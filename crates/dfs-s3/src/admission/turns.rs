//! Limits the memory of the requests in progress, and shares it fairly.
//!
//! A *turn* is a semaphore permit that stands for about 1 MiB of buffers, and a request holds its
//! turns until it ends. A peer can keep a request open indefinitely by sending or accepting a byte
//! now and then, so each [`Requester`] may hold only a part of the shared turns. A few requesters
//! together could still take all shared turns. Every requester therefore also has a small reserve
//! of its own.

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
/// Maximum number of shared turns for the requests that are signed directly with one access key.
const KEY_TURNS_MAX: usize = SHARED_TURNS / 2;
/// Maximum number of shared turns for all presigned URLs of one access key.
const KEY_URL_TURNS_MAX: usize = SHARED_TURNS / 2;
/// Maximum number of shared turns for the presigned URLs of one access key that are used from one
/// network (an IPv4 address or an IPv6 /64).
const URL_TURNS_MAX: usize = KEY_URL_TURNS_MAX / 2;
/// The number of requests that a requester can have in progress even if other requesters hold all
/// shared turns.
const RESERVED_TURNS: usize = 2;
/// Maximum number of requests with presigned URLs of one access key that run on reserved turns.
/// Each network is a requester with its own reserve, so without this limit, memory would grow with
/// the number of networks.
const KEY_URL_RESERVED_MAX: usize = 32;
/// How long a request waits for its turns before it fails with `SlowDown`.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(30);

/// The semaphores that limit one requester. The value exists only while the requester has requests
/// that are waiting or in progress.
pub(crate) struct RequestShare {
    /// A request acquires its turns from each of these semaphores, in order. The last semaphore
    /// holds the turns that all requesters share.
    limits: Vec<Arc<Semaphore>>,
    /// Alternatively, a request of any size runs with one permit from each of these semaphores.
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

    /// Returns the share of `requester`. `url_turns` are those of the access key that has signed
    /// the request.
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
