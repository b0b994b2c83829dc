//! Keeps metadata informed: registers the node, then sends a heartbeat at the interval that metadata has set, and at
//! once when there are results that metadata waits for.
//!
//! ```text
//!            ┌──────────────┐  number and interval   ┌──────────────────────────────┐
//!  start ───►│ Registering  │───────────────────────►│ Beating: news out, work back │
//!            └──────────────┘◄───────────────────────└──────────────────────────────┘
//!                 │          register_again, or too many changes: new incarnation
//!                 ▼ wrong cluster or number: the process ends
//! ```
//!
//! A heartbeat never waits for disk work or repairs. Work that metadata asks for goes to bounded queues, and pages of
//! the inventory are read in the background and sent when they are ready. Answers of a deposed leader (a lower term
//! than seen before) are ignored.

mod message;

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use dfs_common::{
    ChunkId, ErrorCode,
    backoff::{Backoff, Policy},
    crash::{self, Point},
    disk::{DiskReport, ScrubOrder},
    durable,
};
use dfs_proto::{
    WIRE_VERSION, convert,
    status::RpcError,
    v1::{self, HeartbeatResponse, InventoryRequest, RegisterNodeRequest, RegisterNodeResponse},
};
use tokio::{
    sync::mpsc,
    task::JoinHandle,
    time::{Instant, sleep, sleep_until, timeout},
};

use crate::{
    data_dir::{DataDirError, Membership},
    engine::{ChunkEngine as _, Usage},
    meta_client::MetaClient,
    node::Node,
    stamps::Stamps,
    worker::{deletes::Deletes, disks::report_missing, repair::Repairs},
};
use message::Inventory;

/// Space of the node, and the state of each disk.
type Figures = (Usage, Vec<DiskReport>);

/// Shortest time between two heartbeats, however much there is to report.
const GAP_MIN: Duration = Duration::from_millis(20);
/// Bounds for the interval that metadata sets.
const INTERVAL: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(60));
/// How long a heartbeat waits for current figures of the disks before it sends the previous ones.
const USAGE_WAIT: Duration = Duration::from_millis(500);
/// Most chunks in a page of the inventory, whatever metadata asks for.
const PAGE_MAX: u32 = 8192;
/// Time for one registration, including the search for the leader.
const REGISTER_DEADLINE: Duration = Duration::from_secs(5);

/// Why the node must stop.
#[derive(Debug, thiserror::Error)]
pub enum Fatal {
    /// The data directory and metadata contradict each other.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// Metadata was restored from a backup that does not know this node, so its number has changed.
    #[error(
        "this node was renumbered to {0} after a metadata restore; the new number is saved, so restart the node"
    )]
    Renumbered(dfs_common::NodeId),
    /// Metadata refuses this node permanently.
    #[error("metadata refuses this node: {0}")]
    Refused(RpcError),
}

/// What the node tells metadata about itself.
#[derive(Clone, Debug)]
pub struct Presentation {
    /// `host:port` at which clients and other nodes reach it.
    pub address: String,
    /// Failure domain; may be empty.
    pub rack: String,
}

/// The heartbeat of a node.
pub struct Heartbeat {
    node: Arc<Node>,
    meta: Arc<MetaClient>,
    stamps: Stamps,
    presentation: Presentation,
    deletes: Deletes,
    repairs: Repairs,
    interval: Duration,
    /// Highest epoch of the metadata, and highest term of a leader in it, that was seen in an answer.
    term: (u64, u64),
    /// The leadership that sent the last answer; 0 if that was an older leader, which does not tell it.
    leadership: u64,
    usage: Usage,
    /// The question for the figures of the disks that has no answer yet.
    asking: Option<JoinHandle<Result<Figures, RpcError>>>,
    disks: Vec<DiskReport>,
    /// Number of the last scrub order that was carried out, and of the last one that is also saved.
    scrub_order: (u64, u64),
    pages: (mpsc::Sender<Inventory>, mpsc::Receiver<Inventory>),
    /// The page that is being read or waits to be sent: (run, after).
    page_wanted: Option<(u64, Option<ChunkId>)>,
    page: Option<Inventory>,
    failing: bool,
    /// Held while saving the addresses of the metadata nodes, so that the addresses received last are also written
    /// last.
    remembering: Arc<tokio::sync::Mutex<()>>,
}

impl Heartbeat {
    /// A heartbeat that has not started yet.
    #[must_use]
    pub fn new(
        node: Arc<Node>,
        meta: Arc<MetaClient>,
        stamps: Stamps,
        presentation: Presentation,
        deletes: Deletes,
        repairs: Repairs,
    ) -> Self {
        let known = node
            .scrubs
            .iter()
            .map(|scrub| scrub.ordered())
            .max()
            .unwrap_or(0);
        Self {
            node,
            meta,
            stamps,
            presentation,
            deletes,
            repairs,
            interval: INTERVAL.1,
            term: (0, 0),
            leadership: 0,
            usage: Usage::default(),
            asking: None,
            disks: vec![],
            scrub_order: (known, known),
            pages: mpsc::channel(1),
            page_wanted: None,
            page: None,
            failing: false,
            remembering: Arc::default(),
        }
    }

    /// Registers and sends heartbeats until it is cancelled.
    ///
    /// # Errors
    /// Why the node must stop.
    pub async fn run(mut self) -> Result<std::convert::Infallible, Fatal> {
        loop {
            self.node
                .incarnation
                .store(rand::random(), Ordering::Relaxed);
            self.register().await?;
            self.repeat_losses();
            self.beat().await;
        }
    }

    /// Reports the latest losses again. A leader remembers them while the files concerned are being written, but not
    /// those of which another leader has heard, or this node before it registered again.
    fn repeat_losses(&self) {
        report_missing(&self.node, self.node.changes.latest_lost());
    }

    /// Registers the node, however long it takes.
    async fn register(&mut self) -> Result<(), Fatal> {
        let mut backoff = Backoff::new(Policy::default());
        let mut is_full = false;
        let mut refusal = String::new();
        loop {
            self.refresh_usage().await;
            let request = self.registration();
            let result = self
                .meta
                .call(REGISTER_DEADLINE, |mut client| {
                    let request = request.clone();
                    async move { client.register_node(request).await }
                })
                .await;
            match result.and_then(|response| Ok((membership(&response)?, response))) {
                Ok((member, _)) if self.is_former(member.epoch) => {
                    let delay = backoff.next_delay(&mut rand::rng());
                    sleep(delay).await;
                }
                Ok((membership, response)) => match self.join(membership, &response).await {
                    // Restored metadata has a new epoch, which must be saved before the node follows any order. Until
                    // then it serves what it has. Registering again shows metadata that it is alive.
                    Err(Fatal::DataDir(DataDirError::Io { source, .. }))
                        if durable::is_full(&source) =>
                    {
                        if !std::mem::replace(&mut is_full, true) {
                            tracing::error!(
                                "no data directory has space for the new identity of this node: delete other files there"
                            );
                        }
                        sleep(
                            Duration::from_millis(response.heartbeat_ms)
                                .clamp(INTERVAL.0, INTERVAL.1),
                        )
                        .await;
                    }
                    joined => return joined,
                },
                Err(error) if is_final(error.code) => return Err(Fatal::Refused(error)),
                Err(error) => {
                    // An administrator may have to do something about it, unlike about a leader that is away.
                    if error.code == ErrorCode::AlreadyExists && error.message != refusal {
                        tracing::info!(%error, "metadata does not accept this node yet");
                        refusal.clone_from(&error.message);
                    }
                    self.note_failure("registration with metadata failed and is retried", &error);
                    let delay = backoff.next_delay(&mut rand::rng());
                    sleep(delay).await;
                }
            }
        }
    }

    fn incarnation(&self) -> u64 {
        self.node.incarnation.load(Ordering::Relaxed)
    }

    fn registration(&self) -> RegisterNodeRequest {
        let cluster = self
            .stamps
            .membership()
            .map(|member| convert::id_bytes(member.cluster.as_bytes()));
        RegisterNodeRequest {
            node_uuid: convert::id_bytes(self.stamps.uuid().as_bytes()),
            cluster_id: cluster.unwrap_or_default(),
            name: self.node.name.clone(),
            address: self.presentation.address.clone(),
            rack: self.presentation.rack.clone(),
            capacity_bytes: self.usage.capacity_bytes,
            used_bytes: self.usage.used_bytes,
            chunk_count: self.usage.chunks,
            incarnation: self.incarnation(),
            wire_version: WIRE_VERSION,
        }
    }

    async fn join(
        &mut self,
        membership: Membership,
        response: &RegisterNodeResponse,
    ) -> Result<(), Fatal> {
        crash::point(Point::NodeRegistered);
        self.stamps.join(membership, &self.node.pool).await?;
        self.learn(&response.meta_addresses);
        if self
            .node
            .membership
            .get()
            .is_some_and(|ours| ours.node != membership.node)
        {
            return Err(Fatal::Renumbered(membership.node));
        }
        let _ = self.node.membership.set(membership);
        self.interval = Duration::from_millis(response.heartbeat_ms).clamp(INTERVAL.0, INTERVAL.1);
        self.failing = false;
        self.page = None;
        self.page_wanted = None;
        let node = membership.node;
        let cluster = membership.cluster;
        tracing::info!(%node, %cluster, interval = ?self.interval, "registered with metadata");
        Ok(())
    }

    /// Sends heartbeats until metadata no longer knows this incarnation, or until only a full inventory can report all
    /// changes.
    async fn beat(&mut self) {
        // The first heartbeat is sent at once, because metadata asks for the inventory in the answer.
        let mut next = Instant::now();
        loop {
            tokio::select! {
                () = sleep_until(next) => {}
                () = self.node.changes.woken() => {}
                Some(page) = self.pages.1.recv() => self.page_read(page),
            }
            if self.node.changes.take_overflow() {
                tracing::info!(
                    "too many changes to report one by one: registering again with a full inventory"
                );
                return;
            }
            let start = Instant::now();
            match self.exchange().await {
                Ok(answer) => {
                    if self.is_deposed(&answer) {
                        next = start + self.interval;
                        sleep(GAP_MIN).await;
                        continue;
                    }
                    self.failing = false;
                    self.node.note_answer();
                    if answer.register_again || self.is_new_epoch(&answer) {
                        tracing::info!("metadata does not know this node's run: registering again");
                        return;
                    } else {
                        next = if answer.more {
                            start
                        } else {
                            start + self.interval
                        };
                        self.obey(answer);
                    }
                }
                Err(error) => {
                    self.note_failure("a heartbeat failed and is retried", &error);
                    next = start + self.interval;
                }
            }
            sleep(GAP_MIN).await;
        }
    }

    async fn exchange(&mut self) -> Result<HeartbeatResponse, RpcError> {
        self.refresh_usage().await;
        let unreachable = self.node.changes.take_unreachable();
        let confirmed = self.node.changes.take_confirmed();
        let inventory_due = self.node.changes.take_inventory_due();
        let mut request = message::heartbeat(
            &self.node,
            self.incarnation(),
            self.usage,
            &unreachable,
            self.page.as_ref(),
        )?;
        request.confirmed = confirmed
            .iter()
            .map(|id| convert::id_bytes(id.as_bytes()))
            .collect();
        request.disks = self.disks.iter().map(Into::into).collect();
        let (carried_out, saved) = &mut self.scrub_order;
        // The leader repeats an order until it hears that this node will not forget it.
        if self
            .node
            .scrubs
            .iter()
            .any(|scrub| scrub.has_saved(*carried_out))
        {
            *saved = *carried_out;
        }
        request.scrub_order = *saved;
        request.inventory_due = inventory_due;
        let has_page = request.inventory.is_some();
        if !has_page && self.page.is_some() {
            self.page = None;
            self.page_wanted = None;
        }
        // Limited to one interval: a later heartbeat says more than a retry of this one.
        let answer = self
            .meta
            .call(self.interval.max(Duration::from_secs(1)), |mut client| {
                let request = request.clone();
                async move { client.heartbeat(request).await }
            })
            .await;
        if answer.is_err() {
            // Confirmations need not be restored: metadata asks for them again.
            unreachable
                .into_iter()
                .for_each(|peer| self.node.changes.keep_unreachable(peer));
            if inventory_due {
                self.node.changes.keep_inventory_due();
            }
        } else if has_page {
            crash::point(Point::InventorySent);
        }
        answer
    }

    fn is_deposed(&mut self, answer: &HeartbeatResponse) -> bool {
        if self.is_former(answer.epoch) {
            return true;
        }
        let term = (answer.epoch, answer.leader_term);
        if term < self.term {
            tracing::debug!(?term, seen = ?self.term, "the answer of a deposed leader is ignored");
            return true;
        }
        // A leader that was restarted in its term has forgotten the losses as well.
        if term > self.term || answer.leadership != self.leadership {
            self.term = term;
            self.leadership = answer.leadership;
            self.repeat_losses();
        }
        false
    }

    /// Whether the answer comes from metadata that was given up in a restore or rescue. The node then turns to another
    /// one and ignores all orders, because they would delete what was written since.
    fn is_former(&mut self, epoch: u64) -> bool {
        let seen = self.stamps.membership().map_or(0, |member| member.epoch);
        if epoch >= seen {
            return false;
        }
        if !self.failing {
            tracing::warn!(
                epoch,
                seen,
                "ignoring metadata that was replaced by a later restore: stop those metadata nodes. If no other ones are left, a \
                 clock was wrong during a restore: run `dfs-meta rescue --epoch-above {seen}` on one that is stopped"
            );
        }
        self.failing = true;
        self.meta.leave();
        true
    }

    /// Whether the metadata was restored or rescued. The node must then register again and learn its number, before it
    /// follows any order.
    fn is_new_epoch(&self, answer: &HeartbeatResponse) -> bool {
        self.stamps
            .membership()
            .is_some_and(|member| member.epoch < answer.epoch)
    }

    /// Saves the addresses of the current metadata nodes, also for the next start.
    fn learn(&self, addresses: &[String]) {
        if !self.meta.learn(addresses) {
            return;
        }
        let node = self.node.clone();
        let turn = self.remembering.clone();
        let addresses = addresses.to_vec();
        // In the background, because heartbeats must not wait for a disk that hangs.
        self.node.spawn_until_stop(async move {
            let _turn = turn.lock().await;
            for disk in node.disks.iter() {
                let disk = disk.clone();
                let addresses = addresses.clone();
                let error = match node
                    .pool
                    .run(move || disk.remember_metadata(&addresses))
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

    /// Distributes the work that metadata asks for.
    fn obey(&mut self, answer: HeartbeatResponse) {
        self.learn(&answer.meta_addresses);
        self.node.changes.acknowledged(answer.acked_seq);
        self.deletes.submit(
            answer
                .delete
                .iter()
                .filter_map(|id| convert::chunk_id(id).ok()),
            self.term,
        );
        self.repairs.submit(&answer.repair, answer.repair_streams);
        self.node.checks.submit(
            answer
                .confirm
                .iter()
                .filter_map(|id| convert::chunk_id(id).ok()),
        );
        if let Some(order) = answer.scrub {
            self.order_scrub(order);
        }
        match answer.inventory {
            Some(request) => self.want_page(&request),
            None => {
                self.page = None;
                self.page_wanted = None;
                self.node.changes.unwatch();
            }
        }
    }

    /// Carries out an order about scrubs, only once. It is reported when it is saved.
    fn order_scrub(&mut self, order: v1::ScrubOrder) {
        match ScrubOrder::try_from(order) {
            Ok(order) if order.number == self.scrub_order.0 => {}
            Ok(order) => {
                self.node.scrubs.iter().for_each(|scrub| scrub.order(order));
                self.scrub_order.0 = order.number;
            }
            Err(error) => {
                tracing::warn!(%error, "metadata sent an order that this node does not know")
            }
        }
    }

    /// Starts to read a page of the inventory, unless it is already being read or waits to be sent.
    fn want_page(&mut self, request: &InventoryRequest) {
        let after = match convert::chunk_id(&request.after) {
            Ok(id) => Some(id),
            Err(_) if request.after.is_empty() => None,
            Err(error) => {
                tracing::warn!(%error, "metadata asked for a malformed page of the inventory");
                return;
            }
        };
        let run = request.run;
        let limit = request.limit.clamp(1, PAGE_MAX) as usize;
        if self.page_wanted == Some((run, after)) {
            return;
        }
        self.page = None;
        self.page_wanted = Some((run, after));
        self.node.changes.watch();
        let names_only = request.names_only;
        let node = self.node.clone();
        let pages = self.pages.0.clone();
        self.node.spawn_until_stop(async move {
            let disks = node.disks.clone();
            let list = move || {
                if names_only {
                    disks.names(after, limit)
                } else {
                    disks.list(after, limit)
                }
            };
            let page = node.on_disk(move |_| list()).await;
            // The receiver takes one page at a time, and lives as long as the node.
            let _ = pages.send(Inventory { run, after, page }).await;
        });
    }

    fn page_read(&mut self, inventory: Inventory) {
        if self.page_wanted != Some((inventory.run, inventory.after)) {
            return;
        }
        match &inventory.page {
            Ok(page) => {
                for id in &page.damaged {
                    tracing::warn!(chunk = %id, "a chunk has a damaged footer; it is verified");
                    self.node.checks.suspect(*id);
                }
                self.page = Some(inventory);
            }
            Err(error) => {
                tracing::warn!(%error, "a page of the inventory cannot be read; metadata asks again");
                self.page_wanted = None;
            }
        }
    }

    async fn refresh_usage(&mut self) {
        // A disk that hangs must not silence the node. Metadata then gets the previous figures. A question that was not
        // answered in time keeps its place in the queue of the disks, or a busy node would never get an answer.
        let mut asking = self.asking.take().unwrap_or_else(|| {
            let node = self.node.clone();
            let scrubs = self.node.scrubs.clone();
            tokio::spawn(async move {
                node.on_disk(move |engine| Ok((engine.usage()?, message::disks(&scrubs))))
                    .await
            })
        });
        match timeout(USAGE_WAIT, &mut asking).await {
            Ok(Ok(Ok((usage, disks)))) => {
                self.node.note_disks(&disks);
                self.usage = usage;
                self.disks = disks;
            }
            Ok(Ok(Err(error))) => tracing::warn!(%error, "free space is unknown"),
            Ok(Err(error)) => tracing::warn!(%error, "free space is unknown"),
            Err(_) => {
                tracing::debug!("the disk is too busy to ask for free space");
                self.asking = Some(asking);
            }
        }
    }

    /// Logs only the first of consecutive failures prominently: a change of leader is normal, and a long silence is
    /// visible in metadata.
    fn note_failure(&mut self, what: &str, error: &RpcError) {
        if self.failing {
            tracing::debug!(%error, "{what}");
        } else {
            tracing::info!(%error, "{what}");
        }
        self.failing = true;
    }
}

/// Whether metadata refused a registration for a reason that no retry changes.
fn is_final(code: ErrorCode) -> bool {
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

fn membership(response: &RegisterNodeResponse) -> Result<Membership, RpcError> {
    Ok(Membership {
        cluster: convert::cluster_id(&response.cluster_id)?,
        node: dfs_common::NodeId(response.node_id),
        epoch: response.epoch,
    })
}
