//! Renews the session six times per lease period, and replaces it after it expires.
//!
//! A renewal also reports the session state that the leader keeps only in memory, and that a new
//! leader therefore lacks:
//!
//! - *pins*, which keep open files and uncommitted chunks from being garbage-collected;
//! - file locks;
//! - *reservations* of the names of new files that are not committed yet;
//! - *grants* of space that the leader has promised to the session.

use std::{sync::Arc, time::Duration};

use dfs_os::clock::boot_now_ns;
use dfs_proto::{convert, v1};
use dfs_rpc::refresh::{LeaderAnnouncement, keep_fresh_on_demand};
use dfs_types::{ErrorCode, SessionId};
use rand::RngExt as _;
use tokio::{sync::watch, time::Instant};

use crate::{
    Error,
    connection::meta_client::{MetaClient, Retry, Route},
    state::session::{LeaderIncarnation, Session},
};

/// Renewals per lease period: five consecutive renewals may fail before the session expires.
const RENEWALS_PER_LEASE: u32 = 6;
/// Renewal interval while the session holds a reservation, which a new leader must learn quickly.
const RESERVATION_RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
/// Renewal interval while the session has a space grant that the leader has marked as scarce.
/// Another client may be waiting for the unused part of that grant.
const SCARCE_SPACE_RENEWAL_INTERVAL: Duration = Duration::from_secs(1);

/// Starts the tasks that keep the session and the credentials of `meta` current.
pub(crate) fn start(meta: &Arc<MetaClient>) {
    // A client that runs with the credentials of a storage or metadata node only borrows them, and
    // renews nothing. If it renewed the certificate, the leader would record a certificate that the
    // node does not have, and might retire the certificate authority that the node still depends
    // on.
    if meta.options().credentials.credential().role.is_node() {
        return;
    }
    let (announcement, announcements) = watch::channel(LeaderAnnouncement::default());
    let client = meta.clone();
    meta.tasks().spawn_until_stopped(Box::pin(async move {
        let credentials = &client.options().credentials;
        keep_fresh_on_demand(credentials, client.leader(), announcements).await;
    }));
    let client = meta.clone();
    meta.tasks().spawn_until_stopped(Box::pin(async move {
        let renewer = SessionRenewer {
            lease: client.sessions().first_lease().await,
            meta: client,
            announcement,
            session: None,
            needs_full_report: true,
            leader: LeaderIncarnation::default(),
        };
        renewer.run().await;
    }));
}

struct SessionRenewer {
    meta: Arc<MetaClient>,
    /// Passes the leader's trust bundle version and the metadata addresses to the task that
    /// refreshes the credentials, after each successful renewal.
    announcement: watch::Sender<LeaderAnnouncement>,
    lease: Duration,
    /// The session to which `needs_full_report` and `leader` apply.
    session: Option<SessionId>,
    needs_full_report: bool,
    /// The leader that answered the last renewal.
    leader: LeaderIncarnation,
}

impl SessionRenewer {
    async fn run(mut self) {
        loop {
            // Up to 10% jitter spreads the renewals of clients that started together.
            let jitter = rand::rng().random_range(0.9..1.0);
            let space = self.meta.sessions().space();
            let mut interval = self.lease / RENEWALS_PER_LEASE;
            if space.holds_scarce_space() {
                interval = interval.min(SCARCE_SPACE_RENEWAL_INTERVAL);
            }
            tokio::select! {
                () = self.renewal_due(Instant::now() + interval.mul_f64(jitter)) => {}
                () = space.report_needed() => {}
                () = self.meta.sessions().renewal_requested() => {}
            }
            self.renew().await;
            self.meta.sessions().record_renewal();
        }
    }

    /// Waits until `due`, or for a shorter time while the session holds a reservation. Polls for
    /// reservations, because a notification would cost a wake-up for each new file.
    async fn renewal_due(&self, due: Instant) {
        loop {
            let session = self.meta.sessions().live_session();
            let Some(session) = session.filter(|session| session.has_leased_inodes()) else {
                return tokio::time::sleep_until(due).await;
            };
            let next_check = due.min(Instant::now() + RESERVATION_RENEWAL_INTERVAL);
            tokio::time::sleep_until(next_check).await;
            if next_check == due || session.reservations().holds_any() {
                return;
            }
        }
    }

    async fn renew(&mut self) {
        let session = match self.meta.session().await {
            Ok(session) => session,
            Err(error) => {
                if !self.is_stopped() {
                    tracing::warn!(%error, "no session; retrying");
                }
                return;
            }
        };
        if self.session.replace(session.id()) != Some(session.id()) {
            self.needs_full_report = true;
            self.leader = LeaderIncarnation::default();
        }
        // Send at most two renewals. If the leader still needs the full pin set, the next periodic
        // renewal sends it.
        for _ in 0..2 {
            match self.renew_once(&session).await {
                Ok(()) if self.needs_full_report => continue,
                Ok(()) => return,
                Err(error) if error.code() == ErrorCode::SessionExpired => {
                    self.meta.sessions().mark_lost(&session);
                }
                Err(_) if self.is_stopped() => {}
                Err(error) => {
                    // The leader may or may not have applied the delta, so send the full pin set
                    // next time.
                    self.needs_full_report = true;
                    tracing::warn!(%error, session = %session.id(), "session renewal failed; retrying");
                }
            }
            if session.is_lost() && !self.is_stopped() {
                // Open a new session immediately to restore the pins. A failure is logged by the
                // next renewal.
                self.meta.session().await.ok();
            }
            return;
        }
    }

    fn is_stopped(&self) -> bool {
        self.meta.tasks().is_stopping()
    }

    async fn renew_once(&mut self, session: &Session) -> Result<(), Error> {
        let meta = &self.meta;
        let sessions = meta.sessions();
        let delta = sessions.pins().delta(self.needs_full_report);
        let space = sessions.space().report();
        let created = Instant::now();
        let sent_ns = boot_now_ns();
        let (locks, lock_epoch) = if delta.full {
            sessions.locks().report(session.id(), self.leader)
        } else {
            (Vec::new(), 0)
        };
        let request = || {
            // A follower read can still open a file that was unlinked this long ago, so garbage
            // collection must treat the pins as that much older.
            let age = created.elapsed() + meta.options().max_staleness.unwrap_or_default();
            // Do not report a reservation while the write-behind log has a change of the same name,
            // because that change must reach the leader first.
            let (reservations, local_reservations) = meta.cache().inspect(|table| {
                session
                    .reservations()
                    .report(|name| !table.is_name_logged(name.parent, &name.name))
            });
            v1::RenewSessionRequest {
                session_id: session.id().0,
                full: delta.full,
                pins: Some(convert::pins_to_wire(delta.pins.iter().copied())),
                unpins: Some(convert::pins_to_wire(delta.unpins.iter().copied())),
                leader_term: self.leader.term,
                leader_incarnation: self.leader.number,
                locks: locks.clone(),
                lock_epoch,
                age_ms: u32::try_from(age.as_millis()).unwrap_or(u32::MAX),
                reservations,
                local_reservations,
                log_health: meta.log().health().into(),
                commits_stalled: meta.health().has_stalled_commits(),
                needs_remount: meta.health().needs_remount(),
                space: Some(space.to_wire()),
            }
        };
        let retry = Retry::Until(created + self.lease.min(meta.options().deadline));
        let response = meta
            .call(Route::Periodic, retry, "renew the session", request)
            .await?;
        meta.observe_renewal(&response);
        session
            .reservations()
            .confirm(&response.confirmed_reservations);
        sessions.space().apply(&space, response.space_grants);
        if sessions.space().holds_scarce_space() && !session.has_leased_inodes() {
            // Lease inode numbers, although no file is created, because a new leader waits only for
            // the reports of sessions that have done so. Otherwise it could give away the space
            // that was granted to a client which only appends to existing files.
            let client = meta.clone();
            meta.tasks().spawn_until_stopped(Box::pin(async move {
                if let Err(error) = client.allocate_inode().await {
                    tracing::debug!(%error, "cannot lease inode numbers");
                }
            }));
        }
        meta.leader().update_voters(&response.meta_addresses);
        meta.clock().observe(sent_ns, response.now_ns);
        self.announcement.send_replace(LeaderAnnouncement {
            bundle_version: response.bundle_version,
            meta_addresses: response.meta_addresses.clone(),
        });
        let leader = LeaderIncarnation {
            term: response.leader_term,
            number: response.leader_incarnation,
        };
        let is_same_leader = leader == self.leader;
        self.needs_full_report = response.need_full || (!delta.full && !is_same_leader);
        if delta.full || (is_same_leader && !response.need_full) {
            sessions.pins().acknowledge(delta);
        }
        self.leader = leader;
        self.lease = Duration::from_millis(response.lease_ms.max(1));
        session.extend_lease(sent_ns, self.lease);
        Ok(())
    }
}
