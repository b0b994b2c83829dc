//! The client's side of the `RenewLeases` long poll, which renews the term of its cache leases and
//! receives their recalls. [`dfs_lease`] describes the protocol and defines its terms.

use std::{sync::Arc, time::Duration};

use dfs_lease::{HOLDER_TERM, HolderId, Recall};
use dfs_proto::v1;
use dfs_types::{InodeId, SessionId};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::lock_responder::{LockQueryHandler, LockResponder};
use crate::{
    Error, MetadataCache,
    connection::meta_client::{MetaClient, Retry, Route},
    state::{metadata_cache::CachePolicy, session::Session},
};

/// Duration of a long poll while the cache is in use. A renewed term counts from the time at which
/// the request was sent, so just before the next response, two polls' worth of the term has passed.
const ACTIVE_WAIT: Duration = Duration::from_millis(500);
/// Duration of a long poll while the client is idle. A recall or a new leader still ends it.
const IDLE_WAIT: Duration = Duration::from_secs(30);
/// Delay between the polls of an idle client, which limits its cost while others make changes.
const IDLE_PAUSE: Duration = Duration::from_millis(500);
/// Time beyond the requested duration of a long poll after which the client gives the poll up and
/// starts another.
const POLL_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval at which a client that is sending its log shows the leader that it is alive.
const KEEPALIVE_INTERVAL: Duration = Duration::from_millis(300);

/// Delay after a failed poll.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Lets a client cache metadata for as long as it exists. See
/// [`Client::cache_metadata`](crate::Client::cache_metadata).
///
/// Other clients' changes wait for this client to acknowledge recalls, so the owner must call
/// [`Self::next_recalls`] in a loop.
pub struct LeaseHolder {
    meta: Arc<MetaClient>,
    /// The position that acknowledges the recalls that were returned last.
    position: u64,
    /// The directories to release in the request that acknowledges these recalls.
    released: Vec<InodeId>,
    /// Whether the leader has refused a term in the last poll. The next poll then waits as usual,
    /// because an immediate request would be refused too.
    was_refused: bool,
    lock_responder: LockResponder,
}

impl LeaseHolder {
    pub(crate) fn new(meta: Arc<MetaClient>, timeout: Duration) -> Self {
        meta.cache().set_policy(match meta.options().max_staleness {
            _ if timeout.is_zero() => CachePolicy::Nothing,
            Some(_) => CachePolicy::Timeout(timeout),
            None => CachePolicy::Leases,
        });
        Self {
            meta,
            position: 0,
            released: Vec::new(),
            was_refused: false,
            lock_responder: LockResponder::default(),
        }
    }

    /// Makes the leader ask `handler` before it refuses another client's non-blocking lock because
    /// of a lock of this client.
    pub fn answer_lock_queries(&mut self, handler: LockQueryHandler) {
        self.lock_responder.set_handler(handler);
    }

    /// Acknowledges the recalls that the previous call returned, and keeps renewing the term until
    /// further recalls arrive, which it returns. They have already been applied to the client's own
    /// cache. The caller must apply them to its own copies, such as the kernel's, before the next
    /// call. Retries through an outage of any length.
    ///
    /// # Cancel safety
    /// The future may be dropped.
    pub async fn next_recalls(&mut self) -> Vec<Recall> {
        let meta = Arc::clone(&self.meta);
        if meta.options().max_staleness.is_some() {
            return std::future::pending().await;
        }
        let cache = meta.cache();
        loop {
            let answers = self.lock_responder.answers();
            let is_idle =
                !cache.wants_term() && cache.holder().is_some() && cache.remaining_term().is_zero();
            if is_idle && !self.lock_responder.has_answers() {
                tokio::select! {
                    biased;
                    () = cache.renewal_needed() => {}
                    () = answers.added() => {}
                    () = sleep(IDLE_PAUSE) => {}
                }
            }
            let outcome = tokio::select! {
                biased;
                () = cache.renewal_needed() => continue,
                () = answers.added() => continue,
                outcome = self.poll() => outcome,
            };
            match outcome {
                Ok(recalls) if recalls.is_empty() => {}
                Ok(recalls) => return recalls,
                Err(error) => {
                    tracing::debug!(%error, "cannot renew the cache leases");
                    sleep(RETRY_DELAY).await;
                }
            }
        }
    }

    /// Records that the caller no longer caches anything under the lease on `dir`, which the last
    /// recalls have revoked. Without this call, the leader keeps recalling the changes in `dir`
    /// until the term ends.
    pub fn release(&mut self, dir: InodeId) {
        self.released.push(dir);
    }

    async fn poll(&mut self) -> Result<Vec<Recall>, Error> {
        let meta = Arc::clone(&self.meta);
        let cache = meta.cache();
        let session = meta.session().await?;
        let known = cache.holder();
        let wants_term = cache.wants_term();
        let wait = if !wants_term {
            IDLE_WAIT
        } else if self.was_refused || cache.remaining_term() > 2 * ACTIVE_WAIT {
            ACTIVE_WAIT
        } else {
            Duration::ZERO
        };
        // The start of the latest attempt.
        let sent_at = Mutex::new(Duration::ZERO);
        let lock_answers = self.lock_responder.report();
        let request = || {
            *sent_at.lock() = MetadataCache::now();
            v1::RenewLeasesRequest {
                lock_answers: lock_answers.clone(),
                ..self.request(session.id(), known, wants_term, wait)
            }
        };
        let retry = Retry::Until(Instant::now() + wait + POLL_TIMEOUT);
        let response = meta
            .call(
                Route::LongPoll(wait),
                retry,
                "renew the cache leases",
                request,
            )
            .await
            .inspect_err(|error| meta.sessions().check_expiry(&session, error))?;

        // The leader has these releases now. They must not be sent again, because they could then
        // be taken for the release of a later lease on the same directory.
        self.released.clear();
        if let Some(answers) = &lock_answers {
            self.lock_responder.confirm(answers);
        }
        let holder = HolderId(response.holder);
        let term_end = response.has_term.then(|| *sent_at.lock() + HOLDER_TERM);
        let mut recalls: Vec<Recall> = response.recalls.iter().map(Into::into).collect();
        if !cache.renewed(known, holder, &recalls, term_end) {
            return Ok(Vec::new());
        }
        if known != Some(holder) {
            self.position = 0;
            self.lock_responder.reset();
            meta.sessions().report_to_new_leader();
        }
        self.lock_responder.receive(&meta, &response.lock_queries);
        if recalls.contains(&Recall::All) {
            // A quota may have been lowered.
            meta.sessions().space().revoke();
        }
        if recalls.contains(&Recall::Exclusive) {
            self.hand_over(&session, holder).await;
        }
        self.position = response.position;
        self.was_refused = wants_term && !response.has_term;
        if known != Some(holder) {
            recalls.push(Recall::All);
        }
        Ok(recalls)
    }

    /// Answers a recall of the exclusive leases: sends the write-behind log and reports the local
    /// name reservations.
    ///
    /// The leader waits for up to two terms as long as it hears from this client, so this method
    /// sends keep-alive requests. They ask for no new term, so that other changes do not have to
    /// wait for this client as well.
    async fn hand_over(&self, session: &Session, holder: HolderId) {
        let meta = &self.meta;
        let send = async {
            meta.log().wait_for(meta.log().end()).await;
            // Session renewals report the reservations. Wait for up to two of them, because the
            // first to finish may have started before the recall.
            meta.sessions()
                .renew_until(2, || !session.reservations().has_unconfirmed(|_| true))
                .await;
            session.reservations().break_name_claims();
        };
        let keep_alive = async {
            loop {
                sleep(KEEPALIVE_INTERVAL).await;
                // The recalls in the response stay unacknowledged, so the next poll gets them
                // again.
                let request = || self.request(session.id(), Some(holder), false, Duration::ZERO);
                let retry = Retry::Until(Instant::now() + POLL_TIMEOUT);
                if let Err(error) = meta
                    .call(Route::Periodic, retry, "renew the cache leases", request)
                    .await
                {
                    tracing::debug!(%error, "cannot extend the recall of exclusive leases");
                }
            }
        };
        tokio::select! {
                  biased;
                  () = send => {}
                  () = keep_alive => {}
        }
    }

    fn request(
        &self,
        session: SessionId,
        holder: Option<HolderId>,
        wants_term: bool,
        wait: Duration,
    ) -> v1::RenewLeasesRequest {
        let millis = |time: Duration| u64::try_from(time.as_micros().div_ceil(1000));
        v1::RenewLeasesRequest {
            session_id: session.0,
            holder: holder.map_or(0, |holder| holder.0),
            acked: self.position,
            released_directories: self.released.iter().map(|dir| dir.0).collect(),
            wait_ms: millis(wait).unwrap_or(u64::MAX),
            wants_term,
            previous_term_ms: millis(self.meta.cache().previous_term()).unwrap_or(u64::MAX),
            lock_answers: None,
        }
    }
}

impl Drop for LeaseHolder {
    fn drop(&mut self) {
        self.meta.cache().set_policy(CachePolicy::Nothing);
    }
}
