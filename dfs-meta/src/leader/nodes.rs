//! What an administrator decides about storage nodes (drain, maintenance, removal), and a forecast of the effects.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use dfs_common::{
    ChunkId, ErrorCode, FileId, NodeId,
    node::{NodeLiveness, NodeState},
};
use dfs_proto::status::RpcError;

use super::{
    Controller,
    patience::{CHUNK_SCAN_BUDGET, FILE_SCAN_BUDGET, ScanBudget},
    placement::Candidate,
};
use crate::fsm::{AdminAction, AdminState, Command, ChunkTotals, NodeImpact, StorageNode, MetaState, check_admin_action};

/// Maximum number of listed paths of endangered files.
const ENDANGERED_MAX: usize = 20;
/// Maximum number of listed paths of files that would lose data. Higher, because the administrator
/// must see them to accept the loss.
const LOST_MAX: usize = 1000;
/// Maximum number of chunks whose files are looked up.
const CHUNKS_MAX: usize = 1 << 18;

/// A change that an administrator requests for a storage node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeChange {
    /// Copy all its chunks to other nodes.
    Drain,
    /// Cancel a drain and keep the node in service.
    Undrain,
    /// Do not declare it dead for this long.
    Maintenance(Duration),
    /// End maintenance, so that the dead timeout applies again.
    EndMaintenance,
    /// Remove it permanently.
    Remove {
        /// Whether to remove it even if data is endangered or, provided that the node is
        /// unresponsive, lost.
        force: bool,
    },
}

/// The effects of a node change.
#[derive(Clone, Debug)]
pub struct NodeChangePreview {
    /// The node before the change.
    pub node: StorageNode,
    /// What the absence of the node means for its chunks.
    pub impact: NodeImpact,
    /// Whether the scan of the node's chunks was cut short, so that most counts in `impact` are
    /// lower bounds.
    pub is_partial: bool,
    /// Paths of some of the files that would lose data.
    pub lost_paths: Vec<Arc<[u8]>>,
    /// How many files would lose data.
    pub lost_files: u64,
    /// Paths of some of the files that would be endangered.
    pub endangered_paths: Vec<Arc<[u8]>>,
    /// Number of files with chunks that would have only one live replica left.
    pub endangered_files: u64,
    /// Whether both file counts are lower bounds, because there are too many chunks or files to
    /// scan.
    pub more_files: bool,
    /// Free bytes on the nodes that could accept replicas.
    pub free_bytes: u64,
    /// Number of nodes that could accept replicas.
    pub targets: usize,
    /// Reasons why the change cannot be applied or completed.
    pub blockers: Vec<String>,
    /// Problems to expect without the node, such as rejected writes.
    pub warnings: Vec<String>,
    /// Whether the change was applied.
    pub done: bool,
}

impl Controller {
    /// Forecasts what `verb` would do to a node, and does it unless `dry_run` is set or a removal without `lose` has
    /// obstacles. In these cases `done` is false.
    ///
    /// # Errors
    /// No node or several nodes have that name; a node that answers is to be removed with the last copies of chunks;
    /// the refusals of the state machine; the errors of [`crate::raft::Handle::read_linearizable`] and
    /// [`crate::raft::Handle::propose`].
    pub async fn change_node(
        &self,
        name: &str,
        change: NodeChange,
        dry_run: bool,
    ) -> Result<NodeChangePreview, RpcError> {
        let state = self.inner.raft.read_linearizable(MetaState::clone).await?;
        let node = find(&state, name)?.clone();
        if matches!(change, NodeChange::Remove { .. }) && !dry_run && state.is_reclassifying() {
            let message = "replicas are still being reclassified after a node change: try again in a minute";
            return Err(RpcError::new(ErrorCode::Overloaded, message));
        }
        let action = action(change, self.inner.raft.now_ns());
        check_admin_action(self.inner.raft.now_ns(), &node, action)
            .map_err(|refusal| RpcError::new(refusal.code, refusal.message))?;
        let window = self.settings().placement_valid;
        let candidates = self.lead(|soft, now| soft.candidates(state.nodes(), window, now))?;
        let reserve = self.settings().reserve_bytes;
        // Visits every chunk of the node, and perhaps every file, if there is time.
        let look = move || {
            outlook(
                &state,
                node,
                change,
                &candidates,
                reserve,
                (CHUNK_SCAN_BUDGET, FILE_SCAN_BUDGET),
            )
        };
        let looked = tokio::task::spawn_blocking(look).await;
        let mut outlook = looked
            .map_err(|error| RpcError::new(ErrorCode::Internal, format!("cannot look: {error}")))?;
        if matches!(change, NodeChange::Remove { .. })
            && outlook.blockers.is_empty()
            && outlook.node.health != NodeLiveness::Dead
        {
            let id = outlook.node.id;
            // Once a drain is complete, no such chunks come to the node any more.
            let is_known = outlook.node.admin != AdminState::Draining
                || self.lead(|soft, now| soft.inventories.ensure_reported(id, now))?;
            let written = self.rests(&outlook.node)?.chunks;
            if !is_known {
                let why = "it has not sent a full chunk report since it or the metadata leader started";
                outlook.blockers.push(format!(
                    "is not drained yet: {why}; try again in a few minutes"
                ));
            } else if written > 0 {
                let of = "part of files that are being written: wait until these are closed";
                outlook.blockers.push(format!(
                    "is not drained yet: {written} chunks on it are {of}"
                ));
            }
        }
        if matches!(change, NodeChange::Remove { force: true }) {
            self.check_loss(&outlook)?;
        }
        let is_refused =
            matches!(change, NodeChange::Remove { force: false }) && !outlook.blockers.is_empty();
        if dry_run || is_refused {
            return Ok(outlook);
        }
        let id = outlook.node.id;
        if matches!(change, NodeChange::EndMaintenance) {
            // Its process may have started a moment ago and not have reported yet.
            self.lead(|soft, now| soft.detector.expect_return(id, now))?;
        }
        self.apply(Command::Administer { node: id, action }).await?;
        tracing::info!(node = %id, name = outlook.node.name, ?change, "storage node changed by an administrator");
        outlook.done = true;
        // Plan the copies now, not in the next round.
        self.inner.finished.notify_one();
        Ok(outlook)
    }

    /// Refuses to give up chunks that can be read. The node may have returned since the administrator saw the losses and
    /// accepted them, and a request does not tell what was seen.
    fn check_loss(&self, outlook: &NodeChangePreview) -> Result<(), RpcError> {
        let StorageNode { id, name, .. } = &outlook.node;
        let lost = outlook.impact.lost.chunks;
        // Not taken from the outlook, which may be seconds old.
        let is_alive = self.inner.raft.read_local(|state| {
            state
                .node(*id)
                .is_some_and(|node| node.health == NodeLiveness::Alive)
        });
        if lost == 0 || !(is_alive || self.lead(|soft, now| soft.detector.is_responsive(*id, now))?) {
            return Ok(());
        }
        let message = format!(
            "storage node {name} (number {id}) is responding and has the only readable \
             replicas of {lost} chunks: drain it to keep them, or stop it first to discard \
             them"
        );
        Err(RpcError::new(ErrorCode::NotPermitted, message))
    }

    /// What must still be copied before a node that is being emptied can go. This includes chunks of files that are
    /// being written: they are copied once their files are published, and until then only their writers and the storage
    /// nodes know them.
    ///
    /// # Errors
    /// This node does not lead.
    pub fn rests(&self, node: &StorageNode) -> Result<ChunkTotals, RpcError> {
        let is_emptied = node.is_draining() && node.health != NodeLiveness::Dead;
        let written: Vec<FileId> = if is_emptied {
            self.lead(|soft, _| soft.unknown.files_on(node.id).collect())?
        } else {
            Vec::new()
        };
        Ok(self.inner.raft.read_local(|state| {
            let ChunkTotals { chunks, bytes } = state.drain_remaining(node.id);
            let written = written
                .iter()
                .filter(|file| state.write_lease(**file).is_some())
                .count() as u64;
            ChunkTotals {
                chunks: chunks + written,
                bytes: bytes + written * u64::from(state.settings().chunk_size),
            }
        }))
    }

    /// Completes the drains that are done, and ends maintenance whose time is over.
    pub(super) async fn end_decisions(&self) -> Result<(), RpcError> {
        let now_ns = self.inner.raft.now_ns();
        // Uploads to placements made before the drain may still be in progress.
        let valid_ns =
            i64::try_from(self.settings().placement_valid.as_nanos()).unwrap_or(i64::MAX);
        let due: Vec<(StorageNode, AdminAction)> = self.inner.raft.read_local(|state| {
            let due = |node: &StorageNode| match node.admin {
                AdminState::Draining => {
                    let is_counted = node.state() == NodeState::Draining && !state.is_reclassifying();
                    let is_done = is_counted && state.drain_remaining(node.id) == ChunkTotals::default();
                    (is_done && node.since_ns.saturating_add(valid_ns) <= now_ns)
                        .then_some(AdminAction::FinishDrain)
                }
                AdminState::Maintenance { until_ns } if until_ns <= now_ns => {
                    Some(AdminAction::EndMaintenance { expired: true })
                }
                AdminState::Maintenance { .. }
                | AdminState::InService
                | AdminState::Drained
                | AdminState::Decommissioned => None,
            };
            state
                .nodes()
                .filter_map(|node| Some((node.clone(), due(node)?)))
                .collect()
        });
        for (node, action) in due {
            // Chunks of files that are being written are known only from its inventory.
            let is_known = |id| self.lead(|soft, now| soft.inventories.ensure_reported(id, now));
            if action == AdminAction::FinishDrain
                && (!is_known(node.id)? || self.rests(&node)? != ChunkTotals::default())
            {
                continue;
            }
            match self
                .apply(Command::Administer {
                    node: node.id,
                    action,
                })
                .await
            {
                Ok(_) => {
                    tracing::info!(node = %node.id, ?action, "storage node change is complete")
                }
                // The node received another copy, or an administrator was faster. The next round looks again.
                Err(error) if error.code == ErrorCode::NodeStateConflict => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

fn action(change: NodeChange, now_ns: i64) -> AdminAction {
    match change {
        NodeChange::Drain => AdminAction::Drain,
        NodeChange::Undrain => AdminAction::Undrain,
        NodeChange::Maintenance(time) => {
            let span_ns = i64::try_from(time.as_nanos()).unwrap_or(i64::MAX);
            AdminAction::StartMaintenance {
                until_ns: now_ns.saturating_add(span_ns),
            }
        }
        NodeChange::EndMaintenance => AdminAction::EndMaintenance { expired: false },
        NodeChange::Remove { force } => AdminAction::Remove { force: force },
    }
}

/// Finds a member by name, or else by id.
fn find<'a>(state: &'a MetaState, name: &str) -> Result<&'a StorageNode, RpcError> {
    let named: Vec<&StorageNode> = state
        .nodes()
        .filter(|node| node.is_member() && node.name == name)
        .collect();
    match named[..] {
        [node] => return Ok(node),
        [] => {}
        _ => {
            let which: Vec<_> = named
                .iter()
                .map(|node| format!("{} ({})", node.id, node.state()))
                .collect();
            let message = format!(
                "{} storage nodes are named {name}: numbers {}; name one by its number",
                named.len(),
                which.join(", ")
            );
            return Err(RpcError::new(ErrorCode::InvalidArgument, message));
        }
    }
    let numbered = name
        .parse()
        .ok()
        .and_then(|number| state.node(NodeId(number)));
    let is_member = numbered.is_some_and(StorageNode::is_member);
    // A retry after the node with this name was removed must not hit the node with this id.
    let was_removed = state.nodes().any(|node| node.name == name);
    match numbered {
        Some(node) if is_member && !was_removed => return Ok(node),
        None if !was_removed => {}
        other => {
            let other = other
                .filter(|_| is_member)
                .map(|node| format!("; node number {name} is named {}", node.name));
            let message = format!(
                "storage node {name} was already removed from the cluster{}",
                other.unwrap_or_default()
            );
            return Err(RpcError::new(ErrorCode::NotPermitted, message));
        }
    }
    let mut known: Vec<&str> = state
        .nodes()
        .filter(|node| node.is_member())
        .map(|node| node.name.as_str())
        .collect();
    known.sort_unstable();
    let message = format!(
        "no storage node is named {name}; there are {}",
        known.join(", ")
    );
    Err(RpcError::new(ErrorCode::NotFound, message))
}

/// Result of scanning the chunks of a node.
struct ChunkScan {
    impact: NodeImpact,
    /// Some of the chunks that would be lost.
    lost: BTreeSet<ChunkId>,
    /// Some of the chunks that would be endangered.
    endangered: BTreeSet<ChunkId>,
    /// Number of chunks whose other replicas are all on unresponsive nodes. Those replicas count
    /// until their nodes are dead, so the risk is higher than `impact` shows.
    peers_unresponsive: u64,
    /// Whether the scan was cut short.
    is_partial: bool,
}

fn scan_chunks(state: &MetaState, node: &StorageNode, time: Duration) -> ChunkScan {
    let mut lost = BTreeSet::new();
    let mut endangered = BTreeSet::new();
    let mut unsure = 0;
    let mut budget = ScanBudget::new(time);
    let mut impact = state.impact(node.id, || budget.try_step(), &mut |chunk, is_lost| {
        let chunks = if is_lost { &mut lost } else { &mut endangered };
        if chunks.len() < CHUNKS_MAX {
            chunks.insert(chunk);
        }
        unsure += u64::from(is_lost && state.chunk(chunk).is_some_and(|chunk| chunk.live() > 1));
    });
    let is_partial = budget.is_exhausted();
    if is_partial {
        // These totals are maintained without a scan. They are exact if no node is unresponsive,
        // and decide whether a removal is allowed.
        let known = state.removal_impact(node);
        let more = |a: ChunkTotals, b: ChunkTotals| if a.chunks > b.chunks { a } else { b };
        impact.stored = ChunkTotals {
            chunks: node.chunk_count,
            bytes: node.chunk_bytes,
        };
        impact.lost = more(impact.lost, known.lost);
        impact.endangered = more(impact.endangered, known.endangered);
        impact.spare = more(impact.spare, known.spare);
        impact.to_copy = more(impact.to_copy, known.to_copy);
    }
    ChunkScan {
        impact,
        lost,
        endangered,
        peers_unresponsive: unsure,
        is_partial,
    }
}

/// `times` has the budgets for scanning the node's chunks and for scanning all files.
fn outlook(
    state: &MetaState,
    node: StorageNode,
    change: NodeChange,
    candidates: &[Candidate],
    reserve: u64,
    times: (Duration, Duration),
) -> NodeChangePreview {
    let ChunkScan {
        impact,
        lost,
        endangered,
        peers_unresponsive: unsure,
        is_partial,
    } = scan_chunks(state, &node, times.0);
    let targets = || {
        candidates
            .iter()
            .filter(|c| c.state == NodeState::Alive && c.id != node.id)
    };
    let room = |c: &Candidate| {
        c.capacity_bytes
            .saturating_sub(c.used_bytes)
            .saturating_sub(reserve)
    };
    let room_bytes = targets().map(room).fold(0, u64::saturating_add);
    let targets = targets().count();
    let obstacles = match change {
        NodeChange::Drain => drain_blockers(state, &impact, room_bytes, targets),
        NodeChange::Remove { .. } => {
            let unseen = (is_partial && state.has_unresponsive_nodes()).then(|| partial_scan_blocker(state));
            state
                .removal_blocker(&node, &impact)
                .into_iter()
                .chain(unseen)
                .collect()
        }
        NodeChange::Undrain | NodeChange::Maintenance(_) | NodeChange::EndMaintenance => Vec::new(),
    };
    let warnings = match change {
        NodeChange::Undrain | NodeChange::EndMaintenance => Vec::new(),
        NodeChange::Drain | NodeChange::Maintenance(_) | NodeChange::Remove { .. } => {
            let settings = state.settings();
            let writes = write_warning(
                settings.replication as usize,
                settings.write_quorum as usize,
                targets,
            );
            writes
                .into_iter()
                .chain((unsure > 0).then(|| unresponsive_warning(state, unsure)))
                .collect()
        }
    };
    let mut budget = ScanBudget::new(times.1);
    let (lost_files, lost_paths) = paths_of(state, &lost, LOST_MAX, &mut budget);
    let (endangered_files, endangered_paths) =
        paths_of(state, &endangered, ENDANGERED_MAX, &mut budget);
    let more_files =
        is_partial || budget.is_exhausted() || lost.len().max(endangered.len()) >= CHUNKS_MAX;
    let done = false;
    NodeChangePreview {
        node,
        impact,
        is_partial,
        lost_paths,
        lost_files,
        endangered_paths,
        endangered_files,
        more_files,
        free_bytes: room_bytes,
        targets,
        blockers: obstacles,
        warnings,
        done,
    }
}

/// Warns about chunks whose other replicas are all on unresponsive nodes.
fn unresponsive_warning(state: &MetaState, chunks: u64) -> String {
    format!(
        "{chunks} chunks on this node have their other replicas only on unresponsive nodes \
         ({})",
        unresponsive_nodes(state)
    )
}

/// Without a complete scan, replicas on unresponsive nodes cannot be distinguished from others.
fn partial_scan_blocker(state: &MetaState) -> String {
    let silent = unresponsive_nodes(state);
    format!(
        "holds too many chunks to scan, and some may have their other replicas only on \
         unresponsive nodes ({silent})"
    )
}

fn unresponsive_nodes(state: &MetaState) -> String {
    let silent = state
        .nodes()
        .filter(|node| node.health == NodeLiveness::Suspect)
        .map(|node| node.name.as_str());
    silent.collect::<Vec<_>>().join(", ")
}

/// Warns if writes will suffer with only `left` other nodes.
fn write_warning(replication: usize, write_quorum: usize, left: usize) -> Option<String> {
    let nodes = if left == 1 {
        "1 other node is".to_owned()
    } else {
        format!("{left} other nodes are")
    };
    if left < write_quorum {
        return Some(format!(
            "{nodes} alive and in service: without this node, writes are rejected because the \
             write quorum is {write_quorum}"
        ));
    }
    let is_short = left < replication;
    is_short
        .then(|| format!("{nodes} alive and in service: without this node, new chunks get {left} of \
         {replication} replicas"))
}

/// Reasons why a drain could not be completed.
fn drain_blockers(state: &MetaState, impact: &NodeImpact, room_bytes: u64, targets: usize) -> Vec<String> {
    let mut obstacles = Vec::new();
    let wanted = state.settings().replication as usize;
    if impact.to_copy.chunks > 0 && targets < wanted {
        obstacles.push(format!(
            "every chunk needs {wanted} replicas, but only {targets} other nodes are alive \
             and in service"
        ));
    }
    if impact.to_copy.bytes > room_bytes {
        let lacks = impact.to_copy.bytes - room_bytes;
        obstacles.push(format!(
            "the other nodes have {room_bytes} bytes free, {lacks} less than its replicas \
             need"
        ));
    }
    obstacles
}

/// Returns the number of files that contain any of `chunks`, and up to `most` of their paths,
/// sorted. Scans every version, within the budget.
fn paths_of(
    state: &MetaState,
    chunks: &BTreeSet<ChunkId>,
    most: usize,
    budget: &mut ScanBudget,
) -> (u64, Vec<Arc<[u8]>>) {
    if chunks.is_empty() {
        return (0, Vec::new());
    }
    let mut files = 0;
    let mut paths = Vec::new();
    for id in state.versions_with(chunks, || budget.try_step()) {
        files += 1;
        if paths.len() < most {
            paths.extend(state.path_of_version(id));
        }
    }
    paths.sort();
    paths.dedup();
    (files, paths)
}

#[cfg(test)]
mod tests {
    use dfs_common::{ClusterId, InodeId, SessionId, SetAttr, Uuid};

    use super::*;
    use crate::fsm::{CommandBatch, CommittedChunk, FsOp, ClusterSettings};

    /// One file of one chunk on the nodes 1, 2 and 3 of 4.
    fn state() -> MetaState {
        let mut state = MetaState::default();
        let file_id = FileId([7; 16]);
        let settings = ClusterSettings {
            chunk_size: 100,
            ..ClusterSettings::default()
        };
        let mut commands = vec![Command::InitCluster {
            cluster_id: ClusterId([1; 16]),
            settings,
        }];
        commands.extend((1..=4).map(|n| Command::RegisterNode {
            uuid: Uuid([n; 16]),
            name: format!("storage-{n}"),
            address: format!("host-{n}:1"),
            rack: String::new(),
            capacity_bytes: 1000,
            incarnation: 1,
        }));
        commands.push(Command::OpenSession {
            client_id: Uuid([1; 16]),
            description: String::new(),
        });
        let parent = InodeId::ROOT;
        let name = b"f\xfc".to_vec();
        let mode = 0o644;
        let uid = 0;
        let gid = 0;
        let exclusive = true;
        let replicas = [1, 2, 3].map(NodeId).into_iter().collect();
        let chunk = CommittedChunk {
            chunk: ChunkId([9; 32]),
            length: 100,
            sha256: [9; 32],
            replicas,
            hole_run: 1,
        };
        let ops = [
            FsOp::Create {
                parent,
                name,
                mode,
                uid,
                gid,
                exclusive,
                file_id,
            },
            FsOp::CommitFile {
                file_id,
                size: 100,
                chunks: vec![chunk],
                attrs: SetAttr::default(),
                release_lease: true,
            },
        ];
        let mutate = |(op, seq)| Command::Mutate {
            session: SessionId(1),
            seq,
            acked: 0,
            op,
        };
        commands.extend(ops.into_iter().zip(1..).map(mutate));
        apply(&mut state, commands);
        state
    }

    fn apply(state: &mut MetaState, commands: Vec<Command>) {
        let outcomes = state.apply(&CommandBatch {
            now_ns: 1,
            entropy: 0,
            commands,
        });
        assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
    }

    fn suspect(node: u32) -> Command {
        Command::SetNodeHealth {
            node: NodeId(node),
            health: NodeLiveness::Suspect,
            from: NodeLiveness::Alive,
        }
    }

    #[test]
    fn exhausted_budget_yields_partial_preview() {
        let mut state = state();
        let look = |state: &MetaState, time| {
            let node = state.node(NodeId(1)).cloned().expect("registered");
            outlook(
                state,
                node,
                NodeChange::Remove { force: false },
                &[],
                0,
                (time, time),
            )
        };
        let full = look(&state, Duration::from_secs(3600));
        assert!(!full.is_partial && !full.more_files);
        assert_eq!(
            (
                full.impact.stored.chunks,
                full.impact.under_replicated.chunks
            ),
            (1, 1)
        );
        let partial = look(&state, Duration::ZERO);
        assert!(partial.is_partial && partial.more_files);
        assert_eq!(
            (
                partial.impact.stored.chunks,
                partial.impact.under_replicated.chunks
            ),
            (1, 0)
        );
        assert_eq!(partial.blockers, ["is in service: drain it first"]);

        apply(&mut state, vec![suspect(2), suspect(3)]);
        let full = look(&state, Duration::from_secs(3600));
        assert_eq!((full.impact.lost.chunks, full.lost_files), (1, 1));
        assert_eq!(
            full.lost_paths,
            [Arc::from(&b"/f\xfc"[..])],
            "paths are raw bytes"
        );
        assert!(
            full.warnings
                .iter()
                .any(|text| text.starts_with("1 chunks on this node")),
            "{:?}",
            full.warnings
        );
        let obstacles = look(&state, Duration::ZERO).blockers;
        assert!(
            obstacles
                .iter()
                .any(|text| text.contains("unresponsive nodes (storage-2, storage-3)")),
            "{obstacles:?}"
        );
    }

    #[test]
    fn numeric_name_of_removed_node_does_not_match_another_id() {
        let mut state = state();
        let register = Command::RegisterNode {
            uuid: Uuid([5; 16]),
            name: "2".into(),
            address: "host-5:1".into(),
            rack: String::new(),
            capacity_bytes: 1000,
            incarnation: 1,
        };
        apply(&mut state, vec![register]);
        assert_eq!(find(&state, "2").map(|node| node.id), Ok(NodeId(5)));
        assert_eq!(find(&state, "3").map(|node| node.id), Ok(NodeId(3)));
        apply(
            &mut state,
            vec![Command::Administer {
                node: NodeId(5),
                action: AdminAction::Remove { force: true },
            }],
        );
        for again in ["2", "5"] {
            let error = find(&state, again).expect_err("it was removed");
            assert_eq!(error.code, ErrorCode::NotPermitted, "{error}");
            assert_eq!(
                error.message.contains("node number 2 is named storage-2"),
                again == "2",
                "{error}"
            );
        }
    }

    #[test]
    fn file_scan_stops_when_budget_is_exhausted() {
        let state = state();
        let chunks = BTreeSet::from([ChunkId([9; 32])]);
        assert_eq!(state.paths_of_chunks(&chunks, || true).len(), 1);
        assert!(state.paths_of_chunks(&chunks, || false).is_empty());
    }

    #[test]
    fn warns_about_writes_when_few_nodes_remain() {
        assert_eq!(write_warning(3, 2, 3), None);
        assert!(write_warning(3, 2, 2).is_some_and(|text| text.contains("2 of 3 replicas")));
        assert!(
            write_warning(3, 2, 1).is_some_and(|text| text.starts_with("1 other node is") && text.contains("refused"))
        );
        assert_eq!(write_warning(1, 1, 1), None);
        assert!(write_warning(1, 1, 0).is_some_and(|text| text.starts_with("0 other nodes are")));
    }
}
