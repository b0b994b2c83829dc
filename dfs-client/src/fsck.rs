//! Compares the chunks that the storage nodes have with what the metadata says.
//!
//! A [`Fsck`] gets files and reports what is wrong with their chunks. It asks every node about every chunk, also the
//! nodes that should not have it. It works on a limited number of chunks at a time, so memory does not grow with the
//! tree, and gives up a node that does not answer for some seconds, so nothing hangs. Files, copies and nodes change
//! during a check, which may take days. So every difference is checked a second time with fresh metadata, and a node
//! that was given up is asked again after some minutes. What still differs is reported to the metadata, which starts
//! the repair.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use dfs_common::{
    ChunkId, ChunkRef, ErrorCode, InodeId, Layout, NodeId,
    checksum::{self, BLOCK_BYTES},
    node::NodeState,
};
use dfs_proto::{
    convert,
    status::{RpcError, within},
    transport, v1,
    v1::storage_service_client::StorageServiceClient,
};
use futures::{StreamExt as _, stream};
use parking_lot::{Mutex, MutexGuard};
use rand::{Rng as _, seq::IndexedRandom as _};
use tonic::transport::Channel;

use crate::{Dfs, Error, chunk, cluster::metadata};

/// Chunks that are checked at the same time.
const WINDOW_CHUNKS: usize = 4096;
/// Chunks in one call.
const STAT_MAX: usize = 1024;
/// Chunks that one node verifies at the same time: with two, its disk stays busy while an answer travels.
const VERIFY_PARALLEL: usize = 2;
/// After this time without an answer a node is given up. Until then it may be restarting. A dead node is asked only
/// once.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
/// After this time a node that was given up is asked again, and the nodes are listed again. A node that hangs holds up
/// the check for up to half a minute each time.
const RENEW_AFTER: Duration = Duration::from_secs(300);
/// Pause before a node is asked again after a failure.
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// Layouts requested at the same time.
const LAYOUTS_PARALLEL: usize = 16;
/// How long the last copy of a chunk that was just written may take to be recorded.
const ARRIVAL: Duration = Duration::from_millis(500);

/// A storage node that takes part in the check.
#[derive(Debug)]
struct Asked {
    id: NodeId,
    name: String,
    state: NodeState,
    channel: Channel,
    heard: Arc<Mutex<Heard>>,
}

/// What was heard of a node since the check began.
#[derive(Debug, Default)]
struct Heard {
    /// Start of the current series of failures.
    silent_since: Option<Instant>,
    /// When it was last given up.
    given_up: Option<Instant>,
    /// Why some question was not answered. It stays once the node was given up, because other questions were skipped.
    error: Option<String>,
    /// Duration of its last successful call.
    answer: Option<Duration>,
    /// The oldest time at which one of its copies was verified, nanoseconds since the Unix epoch; 0 if one was never
    /// verified.
    verified_ns: Option<i64>,
}

impl Heard {
    fn is_given_up(&self, now: Instant) -> bool {
        self.given_up
            .is_some_and(|since| now.saturating_duration_since(since) < RENEW_AFTER)
    }

    fn answered(&mut self, now: Instant) {
        if self.is_given_up(now) {
            return; // a late answer: the node stays given up for a while
        }
        self.silent_since = None;
        if self.given_up.is_none() {
            self.error = None;
        }
    }

    /// Notes a failure. Returns whether the node may be asked again.
    fn failed(&mut self, error: &RpcError, is_dead: bool, now: Instant) -> bool {
        self.error = Some(error.message.clone());
        let since = *self.silent_since.get_or_insert(now);
        let is_over = is_dead || now.saturating_duration_since(since) >= ANSWER_TIMEOUT;
        if is_over {
            self.given_up = Some(now);
        }
        !is_over
    }
}

impl Asked {
    fn heard(&self) -> MutexGuard<'_, Heard> {
        self.heard.lock()
    }

    fn is_given_up(&self) -> bool {
        self.heard().is_given_up(Instant::now())
    }

    fn note_verified(&self, answer: &v1::StatChunksResponse) {
        // Older nodes do not send these times.
        let times = answer
            .verified_ns
            .iter()
            .copied()
            .chain(std::iter::repeat(0));
        let oldest = answer
            .present
            .iter()
            .zip(times)
            .filter(|(present, _)| **present)
            .map(|(_, ns)| ns)
            .min();
        let mut heard = self.heard();
        heard.verified_ns = heard.verified_ns.into_iter().chain(oldest).min();
    }

    /// Notes a failure. Waits for the next attempt, unless the node is given up.
    async fn failed(&self, error: &RpcError) {
        let again = self
            .heard()
            .failed(error, self.state == NodeState::Dead, Instant::now());
        if again {
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }
}

/// The storage nodes at some time, and how many copies were wanted.
#[derive(Debug)]
struct List {
    nodes: Vec<Asked>,
    /// Dead nodes whose address belongs to a newer node, so that nobody can answer for them.
    gone: Vec<NodeId>,
    /// Copies that each chunk should have.
    wanted: usize,
    since: Instant,
}

impl List {
    /// The nodes in `status`. What was heard of those in `before` is kept.
    fn new(
        dfs: &Dfs,
        status: &v1::ClusterStatusResponse,
        before: Option<&Self>,
    ) -> Result<Self, Error> {
        let wanted = status
            .detector
            .map_or(1, |settings| settings.replication as usize);
        let mut list = Self {
            nodes: Vec::new(),
            gone: Vec::new(),
            wanted,
            since: Instant::now(),
        };
        // A node that got an empty disk returns as a new node with the same address, and nobody can answer for the old
        // one.
        let is_followed = |node: &v1::NodeStatus| {
            let other = |other: &&v1::NodeStatus| {
                other.address == node.address && other.node_id > node.node_id
            };
            status.nodes.iter().any(|found| other(&found))
        };
        for node in &status.nodes {
            let id = NodeId(node.node_id);
            let state = convert::state(node.state)?;
            if state == NodeState::Decommissioned {
                continue;
            }
            if state == NodeState::Dead && is_followed(node) {
                list.gone.push(id);
                continue;
            }
            let channel = transport::connect(&node.address, dfs.options().connect_timeout)
                .map_err(|error| {
                    Error::new(
                        ErrorCode::InvalidArgument,
                        format!("node {}: {error}", node.name),
                    )
                })?;
            let known = before.and_then(|before| before.nodes.iter().find(|asked| asked.id == id));
            let heard = known.map(|asked| asked.heard.clone()).unwrap_or_default();
            list.nodes.push(Asked {
                id,
                name: node.name.clone(),
                state,
                channel,
                heard,
            });
        }
        Ok(list)
    }

    fn has(&self, node: NodeId) -> bool {
        self.gone.contains(&node) || self.nodes.iter().any(|asked| asked.id == node)
    }
}

/// A check of files, see the module documentation.
pub struct Fsck {
    dfs: Dfs,
    cluster_id: Bytes,
    verify: bool,
    list: Mutex<Arc<List>>,
    /// Whether a chunk still lacked a copy at the second look.
    is_degraded: AtomicBool,
}

/// A file to check.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Subject {
    /// Path from the root without a leading slash.
    pub path: Vec<u8>,
    /// Inode of the file.
    pub ino: InodeId,
}

/// State of a chunk.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum ChunkHealth {
    /// As many good copies as the cluster wants.
    Full,
    /// At least one good copy; the missing ones may be on nodes that are alive but did not answer.
    Unsure,
    /// At least one good copy, but fewer than the cluster wants.
    UnderReplicated,
    /// No good copy was found, but nodes that should have one did not answer, or unrecorded copies were not verified.
    Unknown,
    /// No node has a good copy.
    Lost,
}

/// A chunk with a problem.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Finding {
    /// Index of the chunk in the file.
    pub index: u64,
    /// Id of the chunk.
    pub chunk: ChunkId,
    /// State of the chunk.
    pub health: ChunkHealth,
    /// Nodes with a good copy: verified, or without verification a recorded copy that exists. An unrecorded and
    /// unverified copy does not count, since it may have been removed from the metadata because it is corrupt.
    pub good: Vec<NodeId>,
    /// Nodes that should have a copy but do not.
    pub missing: Vec<NodeId>,
    /// Nodes with a corrupt copy.
    pub corrupt: Vec<NodeId>,
    /// Nodes that should have a copy but did not answer.
    pub not_asked: Vec<NodeId>,
    /// Nodes with a copy that the metadata does not know.
    pub unrecorded: Vec<NodeId>,
}

/// The problems of one file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FileFindings {
    /// Path from the root without a leading slash.
    pub path: Vec<u8>,
    /// Chunks with a problem.
    pub findings: Vec<Finding>,
}

/// Amount of work done.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Looked {
    /// Number of files.
    pub files: u64,
    /// Number of chunks, not counting holes.
    pub chunks: u64,
    /// Number of good copies.
    pub copies: u64,
    /// Bytes of the chunks, counting one copy of each.
    pub bytes: u64,
}

/// A chunk to check.
#[derive(Clone, Debug)]
struct Slot {
    file: usize,
    index: u64,
    chunk: ChunkRef,
}

/// The answers of all nodes about a set of chunks.
#[derive(Debug, Default)]
struct Answers {
    present: HashMap<ChunkId, Vec<NodeId>>,
    corrupt: HashMap<ChunkId, Vec<NodeId>>,
    silent: BTreeSet<NodeId>,
    /// Silent nodes that are not dead: their copies still count.
    away: BTreeSet<NodeId>,
    /// Silent nodes that never return, because others have replaced them.
    gone: BTreeSet<NodeId>,
}

impl Fsck {
    /// Prepares a check. With `verify` the nodes read every byte of their copies, otherwise they only report which
    /// chunks they have.
    ///
    /// # Errors
    /// No leader answers within the deadline.
    pub async fn new(dfs: &Dfs, verify: bool) -> Result<Self, Error> {
        let status = dfs.cluster_status().await?;
        let list = Mutex::new(Arc::new(List::new(dfs, &status, None)?));
        let is_degraded = AtomicBool::new(false);
        Ok(Self {
            dfs: dfs.clone(),
            cluster_id: status.cluster_id,
            verify,
            list,
            is_degraded,
        })
    }

    fn list(&self) -> Arc<List> {
        self.list.lock().clone()
    }

    /// Lists the nodes again.
    async fn renew(&self) -> Result<Arc<List>, Error> {
        let status = self.dfs.cluster_status().await?;
        let list = Arc::new(List::new(&self.dfs, &status, Some(&self.list()))?);
        *self.list.lock() = list.clone();
        Ok(list)
    }

    /// Whether the nodes verify their copies. Otherwise a copy counts as good if it exists.
    #[must_use]
    pub fn verifies(&self) -> bool {
        self.verify
    }

    /// Number of copies that each chunk should have.
    #[must_use]
    pub fn wanted(&self) -> usize {
        self.list().wanted
    }

    /// Name of a node, or its number if it is unknown.
    #[must_use]
    pub fn name(&self, node: NodeId) -> String {
        let list = self.list();
        let known = list.nodes.iter().find(|asked| asked.id == node);
        known.map_or_else(|| format!("node {node}"), |asked| asked.name.clone())
    }

    /// Nodes that have not answered every question: name, state, and error.
    #[must_use]
    pub fn not_asked(&self) -> Vec<(String, NodeState, String)> {
        let error = |node: &Asked| node.heard().error.clone();
        self.list()
            .nodes
            .iter()
            .filter_map(|node| Some((node.name.clone(), node.state, error(node)?)))
            .collect()
    }

    /// Duration of the last successful query about chunks, for each node.
    #[must_use]
    pub fn answer_times(&self) -> Vec<(NodeId, Duration)> {
        let time = |node: &Asked| node.heard().answer;
        self.list()
            .nodes
            .iter()
            .filter_map(|node| Some((node.id, time(node)?)))
            .collect()
    }

    /// Measures how long each node takes to send, or to fail to send, one random block of the file: this is what a
    /// reader waits for. Nodes that did not answer before are left out.
    ///
    /// # Errors
    /// Metadata does not answer within the deadline.
    pub async fn read_times(&self, layout: &Layout) -> Result<Vec<(NodeId, Duration)>, Error> {
        let shared = &self.dfs.shared;
        let (cluster_id, _) = shared.known().await?;
        let Layout::Replicated { chunks, .. } = layout;
        let list = self.list();
        let answering = list
            .nodes
            .iter()
            .filter(|asked| asked.state != NodeState::Dead && !asked.is_given_up());
        let times = answering.map(async |asked| {
            let node = shared.nodes.get(asked.id)?;
            let held: Vec<_> = chunks
                .iter()
                .filter(|chunk| chunk.replicas.contains(&asked.id))
                .collect();
            let mut took = Duration::ZERO;
            // Two rounds, because the first one may include the time to connect.
            for _ in 0..2 {
                // A different block each time, because the node has cached the last one.
                let chunk = held.choose(&mut rand::rng())?;
                let block = rand::rng().random_range(0..checksum::block_count(chunk.length.into()));
                let offset = u32::try_from(block * BLOCK_BYTES).ok()?;
                let range = (offset, (chunk.length - offset).min(BLOCK_BYTES as u32));
                let timeout = self.dfs.options().rpc_timeout;
                let begun = Instant::now();
                let got =
                    chunk::get(&shared.nodes, &node, cluster_id, chunk.id, range, timeout).await;
                took = begun.elapsed();
                if let Err(error) = got {
                    // Problems of a copy are found by the check itself, not here.
                    tracing::debug!(node = %asked.id, %error, "a block could not be read");
                    break;
                }
            }
            Some((asked.id, took))
        });
        Ok(futures::future::join_all(times)
            .await
            .into_iter()
            .flatten()
            .collect())
    }

    /// Since when each node knows that all of the checked copies are good, in nanoseconds since the Unix epoch by the
    /// node's clock; 0 if its scrub has not reached one of them yet. Nodes without a copy are left out.
    #[must_use]
    pub fn verified(&self) -> Vec<(NodeId, i64)> {
        let since = |node: &Asked| node.heard().verified_ns;
        self.list()
            .nodes
            .iter()
            .filter_map(|node| Some((node.id, since(node)?)))
            .collect()
    }

    /// Checks files and returns those with problems. Missing and corrupt copies are reported to the metadata. Files
    /// that were deleted in the meantime are skipped. `progress` gets the work done since its last call.
    ///
    /// # Errors
    /// The metadata does not answer within the deadline. If a storage node does not answer, that is a finding and not
    /// an error.
    pub async fn check(
        &self,
        files: &[Subject],
        mut progress: impl FnMut(Looked),
    ) -> Result<Vec<FileFindings>, Error> {
        let mut found: BTreeMap<usize, Vec<Finding>> = BTreeMap::new();
        let mut window: Vec<Slot> = Vec::new();
        let mut layouts = stream::iter(files.iter().enumerate())
            .map(async |(file, subject)| (file, self.layout(subject.ino).await))
            .buffered(LAYOUTS_PARALLEL);
        while let Some((file, layout)) = layouts.next().await {
            let Some(Layout::Replicated { chunks, .. }) = layout? else {
                continue;
            };
            progress(Looked {
                files: 1,
                ..Looked::default()
            });
            for (index, chunk) in (0..).zip(chunks).filter(|(_, chunk)| !chunk.is_hole()) {
                window.push(Slot { file, index, chunk });
                if window.len() == WINDOW_CHUNKS {
                    self.check_window(
                        files,
                        std::mem::take(&mut window),
                        &mut found,
                        &mut progress,
                    )
                    .await?;
                }
            }
        }
        self.check_window(files, window, &mut found, &mut progress)
            .await?;
        let named = |(file, findings): (usize, Vec<Finding>)| FileFindings {
            path: files[file].path.clone(),
            findings,
        };
        Ok(found.into_iter().map(named).collect())
    }

    /// The published content; `None` if there is none, or the file was deleted.
    async fn layout(&self, ino: InodeId) -> Result<Option<Layout>, Error> {
        match self.dfs.layout(ino).await {
            Ok((_, layout, _)) => Ok(Some(layout)),
            Err(error) if matches!(error.code, ErrorCode::NotFound | ErrorCode::Stale) => Ok(None),
            Err(error) => Err(error),
        }
    }

    async fn check_window(
        &self,
        files: &[Subject],
        window: Vec<Slot>,
        found: &mut BTreeMap<usize, Vec<Finding>>,
        progress: &mut impl FnMut(Looked),
    ) -> Result<(), Error> {
        if window.is_empty() {
            return Ok(());
        }
        let mut list = self.list();
        let mut copies = window.iter().flat_map(|slot| slot.chunk.replicas.iter());
        if list.since.elapsed() >= RENEW_AFTER || !copies.all(|node| list.has(*node)) {
            list = self.renew().await?;
        }
        let answers = self.ask(&list, &window).await;
        let first = window.iter().map(|slot| (slot, self.judge(slot, &answers)));
        let (suspicious, calm): (Vec<_>, Vec<_>) = first
            .partition(|(slot, finding)| finding.is_fault() || self.may_be_arriving(slot, finding));
        if suspicious
            .iter()
            .any(|(slot, finding)| self.may_be_arriving(slot, finding))
        {
            tokio::time::sleep(ARRIVAL).await;
        }
        let slots: Vec<&Slot> = suspicious.iter().map(|(slot, _)| *slot).collect();
        let again = self.refresh(files, &slots).await?;
        let second = if again.is_empty() {
            Answers::default()
        } else {
            self.ask(&*self.renew().await?, &again).await
        };
        let mut findings: Vec<(usize, Finding)> = calm
            .into_iter()
            .map(|(slot, finding)| (slot.file, finding))
            .collect();
        for slot in &again {
            let finding = self.judge(slot, &second);
            let still_lacks_one = self.may_be_arriving(slot, &finding);
            self.is_degraded
                .fetch_or(still_lacks_one, Ordering::Relaxed);
            findings.push((slot.file, finding));
        }
        self.report(findings.iter().map(|(_, finding)| finding))
            .await?;
        // A copy that was found corrupt is reported even if its node has dropped or replaced it in the meantime.
        let mut bad: HashMap<(usize, u64), Vec<NodeId>> = suspicious
            .into_iter()
            .map(|(slot, finding)| ((slot.file, slot.index), finding.corrupt))
            .collect();
        for (file, finding) in &mut findings {
            let earlier = bad.remove(&(*file, finding.index)).unwrap_or_default();
            let dropped: Vec<_> = earlier
                .into_iter()
                .filter(|node| !finding.corrupt.contains(node))
                .collect();
            finding.corrupt.extend(dropped);
            finding
                .missing
                .retain(|node| !finding.corrupt.contains(node));
        }
        findings.retain(|(_, finding)| !finding.is_fine());
        findings.sort_by_key(|(file, finding)| (*file, finding.index));
        progress(Looked {
            files: 0,
            chunks: window.len() as u64,
            copies: answers
                .present
                .values()
                .map(|nodes| nodes.len() as u64)
                .sum(),
            bytes: window.iter().map(|slot| u64::from(slot.chunk.length)).sum(),
        });
        findings
            .into_iter()
            .for_each(|(file, finding)| found.entry(file).or_default().push(finding));
        Ok(())
    }

    /// The same chunks with fresh metadata. Those that their files no longer contain are left out.
    async fn refresh(&self, files: &[Subject], slots: &[&Slot]) -> Result<Vec<Slot>, Error> {
        let mut fresh = Vec::new();
        for of_file in slots.chunk_by(|a, b| a.file == b.file) {
            let Some(file) = of_file.first().map(|slot| slot.file) else {
                continue;
            };
            let Some(Layout::Replicated { chunks, .. }) = self.layout(files[file].ino).await?
            else {
                continue;
            };
            for slot in of_file {
                let now = usize::try_from(slot.index)
                    .ok()
                    .and_then(|index| chunks.get(index));
                if let Some(chunk) = now.filter(|chunk| chunk.id == slot.chunk.id) {
                    fresh.push(Slot {
                        chunk: chunk.clone(),
                        ..(*slot).clone()
                    });
                }
            }
        }
        Ok(fresh)
    }

    async fn ask(&self, list: &List, window: &[Slot]) -> Answers {
        let chunks: BTreeMap<ChunkId, [u8; 32]> = window
            .iter()
            .map(|slot| (slot.chunk.id, slot.chunk.sha256))
            .collect();
        let said =
            futures::future::join_all(list.nodes.iter().map(|node| self.ask_node(node, &chunks)))
                .await;
        // Copies on these nodes count neither as present nor as missing: they stay recorded until the node is removed,
        // but were replaced long ago.
        let gone: BTreeSet<NodeId> = list.gone.iter().copied().collect();
        let mut answers = Answers {
            silent: gone.clone(),
            gone,
            ..Answers::default()
        };
        for (node, said) in list.nodes.iter().zip(said) {
            let Some(said) = said else {
                answers.silent.insert(node.id);
                if node.state != NodeState::Dead {
                    answers.away.insert(node.id);
                }
                continue;
            };
            for (chunk, good) in said {
                let list = if good {
                    &mut answers.present
                } else {
                    &mut answers.corrupt
                };
                list.entry(chunk).or_default().push(node.id);
            }
        }
        answers
    }

    /// The chunks that a node has, and whether each is good; `None` if the node does not answer.
    async fn ask_node(
        &self,
        node: &Asked,
        chunks: &BTreeMap<ChunkId, [u8; 32]>,
    ) -> Option<Vec<(ChunkId, bool)>> {
        let mut has = Vec::new();
        let ids: Vec<ChunkId> = chunks.keys().copied().collect();
        for part in ids.chunks(STAT_MAX) {
            let present = self.stat(node, part).await?;
            has.extend(
                part.iter()
                    .zip(present)
                    .filter(|(_, present)| *present)
                    .map(|(id, _)| *id),
            );
        }
        if !self.verify {
            return Some(has.into_iter().map(|id| (id, true)).collect());
        }
        let verdicts: Vec<_> = stream::iter(has)
            .map(async |id| (id, self.verify_chunk(node, id, chunks[&id]).await))
            .buffer_unordered(VERIFY_PARALLEL)
            .collect()
            .await;
        let mut said = Vec::new();
        for (id, verdict) in verdicts {
            match verdict? {
                Verdict::Good => said.push((id, true)),
                Verdict::Corrupt => said.push((id, false)),
                Verdict::Gone => {}
            }
        }
        Some(said)
    }

    async fn stat(&self, node: &Asked, ids: &[ChunkId]) -> Option<Vec<bool>> {
        while !node.is_given_up() {
            let chunk_ids = ids
                .iter()
                .map(|id| convert::id_bytes(id.as_bytes()))
                .collect();
            let mut client = StorageServiceClient::new(node.channel.clone());
            let started = Instant::now();
            let call = client.stat_chunks(v1::StatChunksRequest { chunk_ids });
            match within(self.dfs.options().rpc_timeout, call).await {
                Ok(answer) if answer.present.len() == ids.len() => {
                    node.heard().answered(Instant::now());
                    node.heard().answer = Some(started.elapsed());
                    node.note_verified(&answer);
                    return Some(answer.present);
                }
                Ok(_) => {
                    node.failed(&RpcError::new(
                        ErrorCode::Internal,
                        "its answer has another length",
                    ))
                    .await
                }
                Err(error) => node.failed(&error).await,
            }
        }
        None
    }

    async fn verify_chunk(&self, node: &Asked, id: ChunkId, sha256: [u8; 32]) -> Option<Verdict> {
        while !node.is_given_up() {
            let request = v1::VerifyChunkRequest {
                chunk_id: convert::id_bytes(id.as_bytes()),
                cluster_id: self.cluster_id.clone(),
                node_id: node.id.0,
            };
            let mut client = StorageServiceClient::new(node.channel.clone());
            match within(self.dfs.options().rpc_timeout, client.verify_chunk(request)).await {
                Ok(answer) => {
                    node.heard().answered(Instant::now());
                    return Some(if answer.sha256[..] == sha256 {
                        Verdict::Good
                    } else {
                        Verdict::Corrupt
                    });
                }
                Err(error) if error.code == ErrorCode::Corrupt => return Some(Verdict::Corrupt),
                Err(error) if error.code == ErrorCode::ChunkMissing => return Some(Verdict::Gone),
                Err(error) => node.failed(&error).await,
            }
        }
        None
    }

    fn judge(&self, slot: &Slot, answers: &Answers) -> Finding {
        judge(slot, answers, self.wanted(), self.verify)
    }

    /// Whether the record may not list all copies yet: a file is complete when enough copies are durable, and the others
    /// are recorded a moment later. In a cluster that lacks copies anyway, a second look at each of these chunks would
    /// only take time.
    fn may_be_arriving(&self, slot: &Slot, finding: &Finding) -> bool {
        !self.is_degraded.load(Ordering::Relaxed)
            && finding.health == ChunkHealth::UnderReplicated
            && slot.chunk.replicas.len() < self.wanted()
    }

    /// Reports missing and corrupt copies to the metadata, which starts their repair.
    async fn report(&self, findings: impl Iterator<Item = &Finding>) -> Result<(), Error> {
        for finding in findings {
            let missing = finding
                .missing
                .iter()
                .map(|node| (*node, true, "fsck: the node does not have it"));
            let corrupt = finding
                .corrupt
                .iter()
                .map(|node| (*node, false, "fsck: the copy is bad"));
            for (node, missing, reason) in missing.chain(corrupt) {
                let request = v1::ReportCorruptionRequest {
                    chunk_id: convert::id_bytes(finding.chunk.as_bytes()),
                    node_id: node.0,
                    reason: reason.to_owned(),
                    missing,
                };
                let what = || "reporting a bad copy".to_owned();
                let report = |c, q| async move { metadata(c).report_corruption(q).await };
                self.dfs.shared.cluster.call(&what, request, report).await?;
            }
        }
        Ok(())
    }
}

/// Evaluates the answers about one chunk.
fn judge(slot: &Slot, answers: &Answers, wanted: usize, verified: bool) -> Finding {
    let chunk = &slot.chunk;
    let nodes =
        |map: &HashMap<ChunkId, Vec<NodeId>>| map.get(&chunk.id).cloned().unwrap_or_default();
    let present = nodes(&answers.present);
    let corrupt = nodes(&answers.corrupt);
    let (silent, answered): (Vec<NodeId>, Vec<NodeId>) = chunk
        .replicas
        .iter()
        .partition(|node| answers.silent.contains(node));
    let missing: Vec<NodeId> = answered
        .into_iter()
        .filter(|node| !present.contains(node) && !corrupt.contains(node))
        .collect();
    let (recorded, unrecorded): (Vec<NodeId>, Vec<NodeId>) = present
        .iter()
        .copied()
        .partition(|node| chunk.replicas.contains(node));
    let good = if verified { present } else { recorded };
    let health = match good.len() {
        0 if unrecorded.is_empty() && silent.iter().all(|node| answers.gone.contains(node)) => {
            ChunkHealth::Lost
        }
        0 => ChunkHealth::Unknown,
        n if n >= wanted => ChunkHealth::Full,
        n if n + silent
            .iter()
            .filter(|node| answers.away.contains(node))
            .count()
            >= wanted =>
        {
            ChunkHealth::Unsure
        }
        _ => ChunkHealth::UnderReplicated,
    };
    let index = slot.index;
    let chunk = chunk.id;
    Finding {
        index,
        chunk,
        health,
        good,
        missing,
        corrupt,
        not_asked: silent,
        unrecorded,
    }
}

impl Finding {
    fn is_fine(&self) -> bool {
        self.health == ChunkHealth::Full && !self.is_fault() && self.unrecorded.is_empty()
    }

    /// Whether a copy is missing or corrupt, or all are lost; an unanswered question or an unrecorded copy is no fault.
    #[must_use]
    pub fn is_fault(&self) -> bool {
        !self.missing.is_empty() || !self.corrupt.is_empty() || self.health == ChunkHealth::Lost
    }
}

enum Verdict {
    Good,
    Corrupt,
    /// Deleted after the node listed it.
    Gone,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn slot(replicas: &[u32]) -> Slot {
        let replicas = replicas.iter().copied().map(NodeId).collect();
        Slot {
            file: 0,
            index: 0,
            chunk: ChunkRef {
                id: ChunkId([1; 32]),
                length: 1,
                sha256: [0; 32],
                replicas,
            },
        }
    }

    fn present(nodes: &[u32]) -> Answers {
        let nodes = nodes.iter().copied().map(NodeId).collect();
        Answers {
            present: HashMap::from([(ChunkId([1; 32]), nodes)]),
            ..Answers::default()
        }
    }

    #[test]
    fn a_copy_that_is_not_recorded_counts_only_when_it_was_read() {
        for (recorded, verified, health, good) in [
            (&[1, 2, 3][..], false, ChunkHealth::Full, 3),
            (&[3], false, ChunkHealth::UnderReplicated, 1),
            (&[3], true, ChunkHealth::Full, 3),
            (&[], false, ChunkHealth::Unknown, 0),
            (&[], true, ChunkHealth::Full, 3),
        ] {
            let finding = judge(&slot(recorded), &present(&[1, 2, 3]), 3, verified);
            assert_eq!(
                (finding.health, finding.good.len()),
                (health, good),
                "{recorded:?} {verified}"
            );
            assert_eq!(finding.unrecorded.len(), 3 - recorded.len());
            assert_eq!(finding.is_fine(), recorded.len() == 3);
        }
        assert_eq!(
            judge(&slot(&[1]), &present(&[]), 3, false).health,
            ChunkHealth::Lost
        );
    }

    #[test]
    fn a_node_that_was_restarted_is_asked_again_after_a_while() {
        let mut heard = Heard::default();
        let error = RpcError::new(ErrorCode::Unavailable, "connection refused");
        let mut now = Instant::now();
        assert!(heard.failed(&error, false, now));
        heard.answered(now);
        assert_eq!(heard.error, None);
        assert!(heard.failed(&error, false, now));
        now += ANSWER_TIMEOUT;
        assert!(!heard.failed(&error, false, now) && heard.is_given_up(now));
        heard.answered(now);
        assert!(heard.is_given_up(now), "that was a late answer");
        now += RENEW_AFTER;
        assert!(!heard.is_given_up(now));
        heard.answered(now);
        assert!(
            heard.failed(&error, false, now),
            "it may be restarting again"
        );
        heard.answered(now);
        assert!(heard.error.is_some(), "some questions were skipped");
    }

    #[test]
    fn a_chunk_is_lost_if_all_its_nodes_were_replaced() {
        let gone = |gone: &[u32]| {
            let silent = BTreeSet::from([NodeId(1), NodeId(2)]);
            let gone = gone.iter().copied().map(NodeId).collect();
            judge(
                &slot(&[1, 2]),
                &Answers {
                    silent,
                    gone,
                    ..Answers::default()
                },
                2,
                false,
            )
            .health
        };
        assert_eq!(
            (gone(&[1, 2]), gone(&[1])),
            (ChunkHealth::Lost, ChunkHealth::Unknown)
        );
    }

    #[test]
    fn what_a_silent_node_has_counts_until_it_is_dead() {
        let silent = |is_dead: bool| {
            let silent = BTreeSet::from([NodeId(3)]);
            let away = if is_dead {
                BTreeSet::new()
            } else {
                silent.clone()
            };
            judge(
                &slot(&[1, 2, 3]),
                &Answers {
                    silent,
                    away,
                    ..present(&[1, 2])
                },
                3,
                false,
            )
        };
        assert_eq!(
            (silent(false).health, silent(true).health),
            (ChunkHealth::Unsure, ChunkHealth::UnderReplicated)
        );
        assert!(!silent(false).is_fault() && !silent(false).is_fine());
    }
}
