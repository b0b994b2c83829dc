//! Registers the node with the metadata leader, sends its heartbeats, and dispatches the commands
//! in their responses.
//!
//! The node registers, then sends a heartbeat at the interval set by the metadata leader, and
//! immediately when it has results that the leader is waiting for. Each registration has a new
//! random *incarnation* id, by which the leader knows that it must request a full chunk report.
//!
//! ```text
//!            ┌─────────────┐  node id and interval  ┌───────────────────────────────┐
//!  start ───►│ Registering │───────────────────────►│ Heartbeating: reports out,    │
//!            └─────────────┘◄───────────────────────│ commands back                 │
//!                 │       register_again, or too    └───────────────────────────────┘
//!                 │       many changes: new incarnation
//!                 ▼ wrong cluster or node id: the process exits
//! ```
//!
//! A heartbeat never waits for disk I/O or repairs. Commands go to bounded queues, and pages of a
//! full chunk report are listed in the background and sent when ready. Responses from a deposed
//! leader (one whose Raft term is lower than a term seen before) are ignored.

use std::{sync::Arc, time::Duration};

use dfs_os::failpoint::{self, Failpoint};
use dfs_proto::{
    WIRE_VERSION, convert,
    status::RpcError,
    v1::{self, ChunkReportRequest, HeartbeatResponse, RegisterNodeRequest, RegisterNodeResponse},
};
use dfs_rpc::{
    backoff::{Backoff, BackoffPolicy},
    leader::LeaderClient,
    security::is_expiry,
};
use dfs_types::{
    ChunkId, ErrorCode,
    class::StorageClass,
    disk_report::{DiskReport, ScrubCommand},
};
use tokio::{
    sync::mpsc,
    task::JoinHandle,
    time::{Instant, sleep, sleep_until, timeout},
};
use tracing::Span;

use super::{
    message::{self, ListedPage},
    timeline::TimelineWitness,
};
use crate::{
    engine::SpaceUsage,
    node::StorageNode,
    service::write_path::WritePath,
    tasks::{
        delete::DeleteQueue, derivation::DerivationRunner, disk_balance::DiskBalancer,
        repair::RepairRunner, volume_monitor::report_missing,
    },
    volume::{
        dir::{NodeMembership, VolumeDirError},
        identity::NodeIdentity,
    },
};

/// Total space usage of the node, and a report for each volume.
type VolumeStats = (SpaceUsage, Vec<DiskReport>);

/// Minimum time between two heartbeats.
const HEARTBEAT_GAP_MIN: Duration = Duration::from_millis(20);
/// Bounds for the interval that the leader sets.
const INTERVAL_BOUNDS: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(60));
/// How long a heartbeat waits for current volume stats before it sends the previous ones.
const USAGE_WAIT: Duration = Duration::from_millis(500);
/// Deadline of one registration, including leader discovery.
const REGISTER_DEADLINE: Duration = Duration::from_secs(5);

/// An error that stops the node.
#[derive(Debug, thiserror::Error)]
pub enum FatalError {
    /// A data directory conflicts with the registration.
    #[error(transparent)]
    DataDir(#[from] VolumeDirError),
    /// The metadata was restored from a backup that predates this node, so the node id has changed.
    #[error(
        "the node id changed to {0} after a metadata restore; the new id is saved, so restart \
         the node"
    )]
    Renumbered(dfs_types::NodeId),
    /// The node's credentials are revoked or from another cluster when it starts.
    #[error("cannot register with the metadata leader: {}", .0.message)]
    Unauthenticated(RpcError),
    /// The leader rejected the registration permanently.
    #[error("the metadata leader rejected this node: {0}")]
    Rejected(RpcError),
}

/// A hook that sees and may change the heartbeats of a node, so that a test can make the node send
/// false reports.
pub trait HeartbeatInterceptor: Send + Sync {
    /// Called before `request` is sent.
    fn on_request(&self, request: &mut v1::HeartbeatRequest);

    /// Called before the node acts on `response`.
    fn on_response(&self, response: &mut HeartbeatResponse);
}

/// The address and topology that the node registers.
#[derive(Clone, Debug)]
pub(crate) struct Registration {
    /// `host:port` advertised to clients and other nodes.
    pub(crate) address: String,
    /// Failure domain; may be empty.
    pub(crate) rack: String,
    /// The storage class of the node. `None` if it is unknown, so that the node keeps the class
    /// that the metadata has. Heartbeats repeat the class, so that a leader that could not record
    /// it can ask the node to register again.
    pub(crate) class: Option<StorageClass>,
}

/// The task that registers the node and sends its heartbeats.
pub(crate) struct HeartbeatTask {
    node: Arc<StorageNode>,
    writes: Arc<WritePath>,
    meta: Arc<LeaderClient>,
    identity: NodeIdentity,
    registration: Registration,
    timeline: TimelineWitness,
    interceptor: Option<Box<dyn HeartbeatInterceptor>>,
    deletes: DeleteQueue,
    repairs: RepairRunner,
    derivations: DerivationRunner,
    /// `None` if the node has one disk.
    disk_balancer: Option<DiskBalancer>,
    interval: Duration,
    /// The highest pair of cluster epoch and Raft term seen in a response. The epoch increases when
    /// the metadata is restored or rescued.
    term: (u64, u64),
    /// The random id of the leader process that sent the last response.
    leader_incarnation: u64,
    usage: SpaceUsage,
    /// The volume stats query that is still running.
    stats_query: Option<JoinHandle<Result<VolumeStats, RpcError>>>,
    disks: Vec<DiskReport>,
    /// Sequence numbers of the last scrub command applied and of the last one persisted.
    scrub_seq: (u64, u64),
    pages: (mpsc::Sender<ListedPage>, mpsc::Receiver<ListedPage>),
    /// The page that is being listed or is waiting to be sent: (report_id, after).
    requested_page: Option<(u64, Option<ChunkId>)>,
    page: Option<ListedPage>,
    failing: bool,
    /// Whether the last response reported a timeline conflict: the leader lacks metadata changes
    /// that this node has seen.
    has_conflict: bool,
    /// Whether this process has registered at least once.
    has_registered: bool,
    /// The message of the last `Unauthenticated` error that was logged.
    authentication_error: String,
    /// The addresses of the metadata nodes that this process has last written to its disks.
    saved_addresses: Vec<String>,
    /// Serializes writes of the metadata addresses, so that the latest ones are written last.
    save_addresses_lock: Arc<tokio::sync::Mutex<()>>,
}

impl HeartbeatTask {
    /// Creates the task, and starts the executors of the leader's commands.
    pub(crate) fn new(
        writes: Arc<WritePath>,
        meta: Arc<LeaderClient>,
        identity: NodeIdentity,
        registration: Registration,
        timeline: TimelineWitness,
        interceptor: Option<Box<dyn HeartbeatInterceptor>>,
    ) -> Self {
        let node = writes.node().clone();
        let last_scrub_command = node
            .scrubbers()
            .iter()
            .map(|scrubber| scrubber.last_command())
            .max()
            .unwrap_or(0);
        Self {
            derivations: DerivationRunner::new(writes.clone(), meta.clone()),
            writes,
            deletes: DeleteQueue::start(&node),
            disk_balancer: DiskBalancer::start(&node),
            repairs: RepairRunner::start(node.clone(), meta.clone()),
            node,
            meta,
            identity,
            registration,
            timeline,
            interceptor,
            interval: INTERVAL_BOUNDS.1,
            term: (0, 0),
            leader_incarnation: 0,
            usage: SpaceUsage::default(),
            stats_query: None,
            disks: vec![],
            scrub_seq: (last_scrub_command, last_scrub_command),
            pages: mpsc::channel(1),
            requested_page: None,
            page: None,
            failing: false,
            has_conflict: false,
            has_registered: false,
            authentication_error: String::new(),
            saved_addresses: Vec::new(),
            save_addresses_lock: Arc::default(),
        }
    }

    /// Registers and sends heartbeats until cancelled.
    ///
    /// # Errors
    /// A condition that requires the node to stop.
    pub(crate) async fn run(mut self) -> Result<std::convert::Infallible, FatalError> {
        loop {
            self.node.renew_incarnation();
            self.register().await?;
            self.resend_losses();
            self.heartbeat_loop().await;
        }
    }

    /// Reports recently lost chunks again. If a chunk's file has not been committed yet, the leader
    /// records the loss only in memory, and forgets it on a leader change or a new registration.
    fn resend_losses(&self) {
        report_missing(&self.node, self.node.changes().recently_lost());
    }

    /// Registers the node, retrying indefinitely.
    async fn register(&mut self) -> Result<(), FatalError> {
        let mut backoff = Backoff::new(BackoffPolicy::default());
        let mut is_full = false;
        let mut last_rejection = String::new();
        loop {
            self.refresh_usage().await;
            let request = self.register_request();
            let result = self.meta.send_within(REGISTER_DEADLINE, &request).await;
            match result.and_then(|response| Ok((membership(&response)?, response))) {
                Ok((member, _)) if self.check_stale_epoch(member.epoch) => {
                    let delay = backoff.next_delay(&mut rand::rng());
                    sleep(delay).await;
                }
                Ok((membership, response)) => match self.join(membership, &response).await {
                    // The new epoch after a restore must be persisted before the node executes any
                    // command. Until then the node serves reads, and repeated registrations show
                    // the leader that it is alive.
                    Err(FatalError::DataDir(VolumeDirError::Dir(error))) if error.is_full() => {
                        if !std::mem::replace(&mut is_full, true) {
                            tracing::error!(
                                "cannot save the new node identity: every data directory is \
                                 full; free up space there"
                            );
                        }
                        sleep(heartbeat_interval(&response)).await;
                    }
                    joined => return joined,
                },
                Err(error) if is_permanent(error.code) => return Err(FatalError::Rejected(error)),
                // Invalid credentials are fatal only before the first registration. After that, the
                // node keeps running until `dfsctl join` has replaced them. An expired certificate
                // is never fatal, because it may be renewed, or the leader's clock may be wrong.
                Err(error)
                    if error.code == ErrorCode::Unauthenticated
                        && !self.has_registered
                        && !is_expiry(&error) =>
                {
                    return Err(FatalError::Unauthenticated(error));
                }
                Err(error) => {
                    // Log a refusal separately, because unlike a missing leader, it may need an
                    // administrator.
                    let is_refusal = matches!(
                        error.code,
                        ErrorCode::AlreadyExists | ErrorCode::NodeStateConflict
                    );
                    if is_refusal && error.message != last_rejection {
                        tracing::info!(%error, "the metadata leader does not accept this node yet");
                        last_rejection.clone_from(&error.message);
                    }
                    self.log_failure("registration failed; retrying", &error);
                    let delay = backoff.next_delay(&mut rand::rng());
                    sleep(delay).await;
                }
            }
        }
    }

    fn register_request(&self) -> RegisterNodeRequest {
        let cluster = self
            .identity
            .membership()
            .map(|member| convert::id_bytes(member.cluster.as_bytes()));
        RegisterNodeRequest {
            node_uuid: convert::id_bytes(self.identity.uuid().as_bytes()),
            cluster_id: cluster.unwrap_or_default(),
            name: self.node.name().to_owned(),
            address: self.registration.address.clone(),
            rack: self.registration.rack.clone(),
            class: convert::subvolume::storage_class_to_wire(self.registration.class),
            capacity_bytes: self.usage.capacity_bytes,
            used_bytes: self.usage.used_bytes,
            chunk_count: self.usage.chunks,
            incarnation: self.node.incarnation(),
            wire_version: WIRE_VERSION,
            seen: self.timeline.position(),
        }
    }

    async fn join(
        &mut self,
        membership: NodeMembership,
        response: &RegisterNodeResponse,
    ) -> Result<(), FatalError> {
        failpoint::hit(Failpoint::NodeRegistered);
        self.identity.save_membership(membership).await?;
        if self.node.init_membership(membership).node != membership.node {
            return Err(FatalError::Renumbered(membership.node));
        }

        self.interval = heartbeat_interval(response);
        self.failing = false;
        self.has_registered = true;
        self.page = None;
        self.requested_page = None;
        let node = membership.node;
        let cluster = membership.cluster;
        tracing::info!(%node, %cluster, interval = ?self.interval, "registered with the metadata leader");
        Ok(())
    }

    /// Sends heartbeats until the leader no longer knows this incarnation, or the change tracker
    /// overflows.
    async fn heartbeat_loop(&mut self) {
        // Send the first heartbeat immediately, because its response requests the full chunk
        // report.
        let mut next_heartbeat = Instant::now();
        loop {
            tokio::select! {
                () = sleep_until(next_heartbeat) => {}
                () = self.node.changes().wait_for_wake() => {}
                Some(page) = self.pages.1.recv() => self.on_page_listed(page),
            }
            if self.node.changes().take_overflow() {
                tracing::info!(
                    "too many changes for incremental reports; registering again for a full \
                     chunk report"
                );
                return;
            }
            let start = Instant::now();
            next_heartbeat = start + self.interval;
            match self.send_heartbeat().await {
                Ok(response) if self.check_deposed(&response) => {}
                Ok(response) => {
                    self.failing = false;
                    self.node.record_heartbeat_response();
                    if response.register_again || self.is_new_epoch(&response) {
                        tracing::info!(
                            "the metadata leader does not know this incarnation; registering again"
                        );
                        return;
                    }
                    if response.more {
                        next_heartbeat = start;
                    }
                    self.dispatch_commands(response);
                }
                Err(error) => self.log_failure("heartbeat failed; retrying", &error),
            }
            sleep(HEARTBEAT_GAP_MIN).await;
        }
    }

    async fn send_heartbeat(&mut self) -> Result<HeartbeatResponse, RpcError> {
        self.refresh_usage().await;
        let unreachable = self.node.changes().take_unreachable();
        let confirmed = self.node.changes().take_confirmed();
        let ids = confirmed
            .iter()
            .filter_map(|replica| convert::chunk_id(&replica.chunk_id).ok());
        self.node.verify_queue().mark_reported(ids);
        let full_report_due = self.node.changes().take_full_report_due();
        let mut request =
            message::heartbeat(&self.node, self.usage, &unreachable, self.page.as_ref())?;
        self.writes.label_charges(&mut request);
        request.class = convert::subvolume::storage_class_to_wire(self.registration.class);
        request.verified = confirmed;
        request.disks = self.disks.iter().map(Into::into).collect();
        let (applied, saved) = &mut self.scrub_seq;
        // The leader repeats a scrub command until the node reports that it has persisted the
        // command.
        if self
            .node
            .scrubbers()
            .iter()
            .any(|scrubber| scrubber.has_saved(*applied))
        {
            *saved = *applied;
        }
        request.applied_scrub_command = *saved;
        request.full_report_due = full_report_due;
        request.seen = self.timeline.position();
        request.saved = self.timeline.oldest_saved();
        self.derivations.report(&mut request);
        request.disks_balanced_for_ns = self.disk_balancer.as_ref().map(DiskBalancer::finished);
        let has_page = request.full_report.is_some();
        if let Some(page) = &request.full_report {
            self.node.stats().record_report(page);
        }
        if !has_page && self.page.is_some() {
            self.page = None;
            self.requested_page = None;
        }
        if let Some(interceptor) = &self.interceptor {
            interceptor.on_request(&mut request);
        }
        // The deadline is one interval, because the next heartbeat supersedes a retry of this one.
        let mut response = self
            .meta
            .send_within(self.interval.max(Duration::from_secs(1)), &request)
            .await;
        if let (Some(interceptor), Ok(response)) = (&self.interceptor, &mut response) {
            interceptor.on_response(response);
        }
        if response.is_err() {
            // Put back what this heartbeat carried, for the next one. The confirmations of verified
            // replicas are not put back, because the leader requests those verifications again.
            unreachable
                .into_iter()
                .for_each(|peer| self.node.changes().restore_unreachable(peer));
            if full_report_due {
                self.node.changes().restore_full_report_due();
            }
        } else {
            self.derivations.acknowledge(&request);
            if let Some(page) = &request.full_report {
                let range = self.page.as_ref().and_then(|listed| listed.recorded);
                if page.last || (page.matches && range.is_some_and(|range| range.end.is_none())) {
                    self.node.stats().record_report_end();
                }
                failpoint::hit(Failpoint::ChunkReportSent);
            }
        }
        response
    }

    fn check_deposed(&mut self, response: &HeartbeatResponse) -> bool {
        if self.check_stale_epoch(response.epoch) {
            return true;
        }
        // In a timeline conflict, the leader's Raft history has diverged from the one that this
        // node has seen, so their terms cannot be compared.
        if self.check_timeline_conflict(response) {
            return false;
        }
        let term = (response.epoch, response.leader_term);
        if term < self.term {
            tracing::debug!(?term, seen = ?self.term, "ignoring a response from a deposed leader");
            return true;
        }
        // A new leader does not know which replicas of uncommitted files this node has lost.
        // Neither does a leader process that has restarted, even if its term is the same.
        if term > self.term || response.leader_incarnation != self.leader_incarnation {
            self.term = term;
            self.leader_incarnation = response.leader_incarnation;
            self.resend_losses();
        }
        false
    }

    /// Returns whether the response reports a timeline conflict: the leader lacks metadata changes
    /// that this node has seen, because it was started from old data. If so, the next request tries
    /// another metadata node.
    fn check_timeline_conflict(&mut self, response: &HeartbeatResponse) -> bool {
        let had_conflict = std::mem::replace(&mut self.has_conflict, response.timeline_conflict);
        if self.has_conflict {
            if !had_conflict {
                tracing::error!(
                    "the metadata leader lacks changes that this node has seen, so this node \
                     deletes nothing; see `dfsctl safe-mode status`"
                );
            }
            self.meta.rotate();
        }
        self.has_conflict
    }

    /// Returns whether a response comes from metadata nodes that a restore or rescue has replaced.
    /// If so, switches to another metadata node. Commands from replaced nodes must be ignored,
    /// because those nodes do not know the chunks written since, and would have them deleted.
    fn check_stale_epoch(&mut self, epoch: u64) -> bool {
        let seen = self.identity.membership().map_or(0, |member| member.epoch);
        if epoch >= seen {
            return false;
        }
        if !self.failing {
            tracing::warn!(
                epoch,
                seen,
                "ignoring metadata nodes that were replaced by a later restore: stop them. If \
                 there are no other metadata nodes, a clock was wrong during the restore: \
                 stop one and run `dfs-meta rescue --epoch-above {seen}` on it"
            );
        }
        self.failing = true;
        self.meta.rotate();
        true
    }

    /// Returns whether the metadata was restored or rescued. If so, the node must register again to
    /// learn its id before it executes any command.
    fn is_new_epoch(&self, response: &HeartbeatResponse) -> bool {
        self.identity
            .membership()
            .is_some_and(|member| member.epoch < response.epoch)
    }

    /// Updates the addresses of the metadata nodes and persists them for the next start.
    fn update_meta_addresses(&mut self, addresses: &[String]) {
        self.meta.update_voters(addresses);
        if addresses.is_empty() || addresses == self.saved_addresses {
            return;
        }
        self.saved_addresses = addresses.to_vec();
        let node = self.node.clone();
        let lock = self.save_addresses_lock.clone();
        let addresses = addresses.to_vec();
        // Write in the background, because heartbeats must not wait for a hung disk.
        self.node.tasks().spawn_job(Span::current(), async move {
            let _guard = lock.lock().await;
            for volume in node.volumes().iter() {
                let volume = volume.clone();
                let addresses = addresses.clone();
                let error = match node
                    .run_blocking(move || volume.save_meta_addresses(&addresses))
                    .await
                {
                    Ok(Ok(())) => continue,
                    Ok(Err(error)) => error.to_string(),
                    Err(error) => error.to_string(),
                };
                tracing::warn!(error, "cannot save the addresses of the metadata nodes");
            }
        });
    }

    /// Dispatches the commands in a heartbeat response.
    fn dispatch_commands(&mut self, response: HeartbeatResponse) {
        self.update_meta_addresses(&response.meta_addresses);
        if let Some(position) = response.position {
            self.timeline.advance(position);
        }
        self.node.changes().acknowledge(response.acked_seq);
        self.deletes.submit(chunk_ids(&response.delete), self.term);
        self.repairs
            .submit(&response.repair, response.repair_streams);
        for job in response.compact {
            self.derivations.submit_compaction(job);
        }
        for job in response.stripe_jobs {
            self.derivations.submit_stripe_job(job);
        }
        self.node.verify_queue().submit(chunk_ids(&response.verify));
        if let Some(balancer) = &self.disk_balancer {
            balancer.set_running(response.rebalance_started_ns);
        }
        if let Some(command) = response.scrub {
            self.apply_scrub_command(command);
        }
        match response.full_report {
            Some(request) => self.request_page(&request),
            None => {
                self.page = None;
                self.requested_page = None;
                self.node.changes().end_page();
            }
        }
    }

    /// Applies a scrub command exactly once. It is acknowledged after it has been persisted.
    fn apply_scrub_command(&mut self, command: v1::ScrubCommand) {
        match ScrubCommand::try_from(command) {
            Ok(command) if command.seq == self.scrub_seq.0 => {}
            Ok(command) => {
                self.node
                    .scrubbers()
                    .iter()
                    .for_each(|scrubber| scrubber.apply_command(command));
                self.scrub_seq.0 = command.seq;
            }
            Err(error) => {
                tracing::warn!(%error, "ignoring an unknown scrub command")
            }
        }
    }

    /// Starts listing a full-report page, unless that page is already in progress.
    fn request_page(&mut self, request: &ChunkReportRequest) {
        self.node.stats().record_report(request);
        let after = match convert::chunk_id(&request.after) {
            Ok(id) => Some(id),
            Err(_) if request.after.is_empty() => None,
            Err(error) => {
                tracing::warn!(%error, "ignoring a malformed request for a chunk report page");
                return;
            }
        };
        let report_id = request.report_id;
        if self.requested_page == Some((report_id, after)) {
            return;
        }
        self.page = None;
        self.requested_page = Some((report_id, after));
        self.node.changes().start_page();
        // `recorded` is a digest of the chunk ids that the leader expects in the page. If the
        // volumes have the same ids, the heartbeat only says so. Without a valid digest, the page
        // is sent in full.
        let recorded = request.recorded.as_ref();
        let recorded = recorded.and_then(|digest| digest.try_into().ok());
        let node = self.node.clone();
        let request = request.clone();
        let pages = self.pages.0.clone();
        let span = tracing::error_span!(parent: None, "chunk_report", report_id);
        self.node.tasks().spawn_job(span, async move {
            let page = message::list_page(&node, &request, after, recorded);
            let page = page.await.map_err(|error| node.to_rpc_error(error));
            // The receiver lives as long as the node.
            let _ = pages
                .send(ListedPage {
                    report_id,
                    after,
                    recorded,
                    page,
                })
                .await;
        });
    }

    fn on_page_listed(&mut self, listed: ListedPage) {
        if self.requested_page != Some((listed.report_id, listed.after)) {
            return;
        }
        match &listed.page {
            Ok(_) => self.page = Some(listed),
            Err(error) => {
                tracing::warn!(%error, "cannot list a chunk report page; the leader will request it again");
                self.requested_page = None;
            }
        }
    }

    async fn refresh_usage(&mut self) {
        // A hung disk must not block heartbeats, so the previous stats are sent on timeout. The
        // query is kept rather than restarted, because on a busy node a new one would never reach
        // the front of the I/O queue.
        let mut stats_query = self.stats_query.take().unwrap_or_else(|| {
            let node = self.node.clone();
            let scrubbers = self.node.scrubbers().to_vec();
            tokio::spawn(async move {
                node.with_volumes(move |volumes| {
                    Ok((volumes.usage()?, message::disk_reports(&scrubbers)))
                })
                .await
            })
        });
        match timeout(USAGE_WAIT, &mut stats_query).await {
            Ok(Ok(Ok((usage, disks)))) => {
                self.node.record_disk_reports(&disks);
                self.usage = usage;
                self.disks = disks;
            }
            Ok(Ok(Err(error))) => tracing::warn!(%error, "cannot query free space"),
            Ok(Err(error)) => tracing::warn!(%error, "cannot query free space"),
            Err(_) => {
                tracing::debug!("the free space query timed out; sending the previous stats");
                self.stats_query = Some(stats_query);
            }
        }
    }

    /// Logs the first of consecutive failures at info level and the rest at debug level. Leader
    /// changes are normal, and the leader reports unresponsive nodes. Rejected credentials need an
    /// administrator, so they are an error.
    fn log_failure(&mut self, what: &str, error: &RpcError) {
        if error.code == ErrorCode::Unauthenticated && error.message != self.authentication_error {
            tracing::error!(
                "cannot report to the metadata leader: {}; this node keeps its data and retries",
                error.message
            );
            self.authentication_error.clone_from(&error.message);
        } else if self.failing {
            tracing::debug!(%error, "{what}");
        } else {
            tracing::info!(%error, "{what}");
        }
        self.failing = true;
    }
}

/// Returns whether a registration error is permanent.
fn is_permanent(code: ErrorCode) -> bool {
    matches!(
        code,
        ErrorCode::WrongCluster
            | ErrorCode::WrongNode
            | ErrorCode::Incompatible
            | ErrorCode::InvalidArgument
            // The node was decommissioned.
            | ErrorCode::NotPermitted
    )
}

/// Parses chunk ids, and skips malformed ones.
fn chunk_ids(wire: &[bytes::Bytes]) -> impl Iterator<Item = ChunkId> {
    wire.iter().filter_map(|id| convert::chunk_id(id).ok())
}

fn heartbeat_interval(response: &RegisterNodeResponse) -> Duration {
    Duration::from_millis(response.heartbeat_ms).clamp(INTERVAL_BOUNDS.0, INTERVAL_BOUNDS.1)
}

fn membership(response: &RegisterNodeResponse) -> Result<NodeMembership, RpcError> {
    Ok(NodeMembership {
        cluster: convert::cluster_id(&response.cluster_id)?,
        node: dfs_types::NodeId(response.node_id),
        epoch: response.epoch,
    })
}
