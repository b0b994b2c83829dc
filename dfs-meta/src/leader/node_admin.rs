//! Drain, maintenance and removal of storage nodes, with a preview of their effects.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use dfs_common::{
    ChunkId, ErrorCode,
    node::{NodeLiveness, NodeState},
    text::{pluralize, pluralize_with_verb},
};
use dfs_fsm::{
    AdminAction, AdminState, ChunkTotals, Command, MetaState, NodeImpact, StorageNode,
    check_admin_action,
};
use dfs_proto::status::RpcError;

use super::{
    Leader, LeaderError, nanos,
    orphans::table::UncommittedReplicas,
    placement::policy::Candidate,
    scan_budget::{CHUNK_SCAN_BUDGET, FILE_SCAN_BUDGET, ScanBudget},
};

/// Maximum number of listed paths of endangered files.
const ENDANGERED_PATHS_MAX: usize = 20;
/// Maximum number of listed paths of files that would lose data. Higher, because the administrator
/// must see them to accept the loss.
const LOST_PATHS_MAX: usize = 1000;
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

/// Previews `change` for the node called `name`, and applies the change. A dry run changes nothing.
/// A removal with blockers requires `force`.
pub(crate) async fn change_node(
    leader: &Leader,
    name: &str,
    change: NodeChange,
    dry_run: bool,
) -> Result<NodeChangePreview, RpcError> {
    let term = &leader.term;
    let metadata = term.read_linearizable(MetaState::clone).await?;
    let node = find(&metadata, name)?.clone();
    let id = node.id;
    let is_removal = matches!(change, NodeChange::Remove { .. });
    if is_removal && !dry_run && metadata.is_reclassifying() {
        return Err(LeaderError::Reclassifying.into());
    }
    let action = action(change, term.now_ns());
    check_admin_action(term.now_ns(), &node, action).map_err(LeaderError::Rejected)?;

    let candidates = leader.placement.candidates(&metadata);
    let reserve_bytes = term.settings().reserve_bytes;
    let budgets = (CHUNK_SCAN_BUDGET, FILE_SCAN_BUDGET);
    let mut preview = tokio::task::spawn_blocking(move || {
        preview(&metadata, node, change, &candidates, reserve_bytes, budgets)
    })
    .await
    .map_err(|source| LeaderError::ScanFailed { source })?;
    // The scan may have taken seconds, and the checks below rely on this term's components.
    term.ensure_active()?;
    if is_removal && preview.blockers.is_empty() && preview.node.health != NodeLiveness::Dead {
        preview
            .blockers
            .extend(uncommitted_chunks_blocker(leader, &preview.node));
    }
    match change {
        NodeChange::Remove { force: true } => check_forced_removal(leader, &preview)?,
        NodeChange::Remove { force: false } if !preview.blockers.is_empty() => return Ok(preview),
        _ => {}
    }
    if dry_run {
        return Ok(preview);
    }

    if change == NodeChange::EndMaintenance {
        // Its process may have just started and not have sent a heartbeat yet.
        leader.liveness.expect_return(id);
    }
    term.apply(Command::Administer { node: id, action }).await?;
    tracing::info!(
        node = %id,
        name = preview.node.name,
        ?change,
        "storage node changed by an administrator"
    );
    preview.done = true;
    leader.repair.wake();
    Ok(preview)
}

/// Returns a blocker if `node` may hold chunks of files that are still being written.
fn uncommitted_chunks_blocker(leader: &Leader, node: &StorageNode) -> Option<String> {
    // A node whose drain is complete receives no such chunks any more.
    if node.admin == AdminState::Draining && !leader.chunk_reports.ensure_reported(node.id) {
        return Some(
            "is not drained yet: it has not sent a full chunk report since it or the metadata \
             leader started; try again in a few minutes"
                .to_owned(),
        );
    }
    let chunks = drain_remaining(leader, node).chunks;
    (chunks > 0).then(|| {
        format!(
            "is not drained yet: {} part of files that are being written; wait until they are \
             closed",
            pluralize_with_verb(chunks, "chunk")
        )
    })
}

/// Rejects a forced removal that would discard readable chunks. The node may have returned since
/// the administrator accepted the loss.
fn check_forced_removal(leader: &Leader, preview: &NodeChangePreview) -> Result<(), LeaderError> {
    let node = preview.node.id;
    let chunks = preview.impact.lost.chunks;
    // Not taken from the preview, which may be seconds old.
    let is_alive = leader.term.read_local(|metadata| {
        metadata
            .node(node)
            .is_some_and(|node| node.health == NodeLiveness::Alive)
    });
    if chunks > 0 && (is_alive || leader.liveness.is_responsive(node)) {
        return Err(LeaderError::RemovalLosesReadableData {
            name: preview.node.name.clone(),
            chunks,
        });
    }
    Ok(())
}

/// Returns what must still be copied before a draining node can be removed. This includes chunks of
/// files that are being written, which are copied after their commit.
pub(crate) fn drain_remaining(leader: &Leader, node: &StorageNode) -> ChunkTotals {
    let mut orphans = UncommittedReplicas::default();
    if node.is_draining() && node.health != NodeLiveness::Dead {
        orphans = leader.orphans.uncommitted_on(node.id);
    }
    // Read the metadata after the orphans, so that a chunk that is being committed is counted at
    // least once.
    let metadata = leader.term.snapshot();
    let recorded = metadata.drain_remaining(node.id);
    let unrecorded = orphans
        .chunks
        .iter()
        .filter(|chunk| metadata.chunk(**chunk).is_none());
    let uncommitted = unrecorded.count() as u64 + orphans.untracked;
    ChunkTotals {
        chunks: recorded.chunks + uncommitted,
        bytes: recorded.bytes + uncommitted * u64::from(metadata.settings().chunk_size),
    }
}

/// Marks draining nodes as drained once nothing depends on them.
pub(super) async fn finish_drains(leader: &Leader) -> Result<(), RpcError> {
    let term = &leader.term;
    // Uploads to placements from before the drain may still be in progress.
    let started_before_ns = term
        .now_ns()
        .saturating_sub(nanos(term.settings().placement_ttl));
    let empty_nodes: Vec<StorageNode> = term.read_local(|metadata| {
        metadata
            .nodes()
            .filter(|node| {
                node.admin == AdminState::Draining
                    && node.state() == NodeState::Draining
                    && node.since_ns <= started_before_ns
                    && !metadata.is_reclassifying()
                    && metadata.drain_remaining(node.id) == ChunkTotals::default()
            })
            .cloned()
            .collect()
    });
    for node in empty_nodes {
        // Uncommitted chunks are known only from a full chunk report.
        if !leader.chunk_reports.ensure_reported(node.id)
            || drain_remaining(leader, &node) != ChunkTotals::default()
        {
            continue;
        }
        match term
            .apply(Command::Administer {
                node: node.id,
                action: AdminAction::FinishDrain,
            })
            .await
        {
            Ok(_) => tracing::info!(node = %node.id, "storage node is drained"),
            // The node received another replica, or an administrator changed it first.
            Err(error) if error.code == ErrorCode::NodeStateConflict => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

fn action(change: NodeChange, now_ns: i64) -> AdminAction {
    match change {
        NodeChange::Drain => AdminAction::Drain,
        NodeChange::Undrain => AdminAction::Undrain,
        NodeChange::Maintenance(time) => {
            let span_ns = nanos(time);
            AdminAction::StartMaintenance {
                until_ns: now_ns.saturating_add(span_ns),
            }
        }
        NodeChange::EndMaintenance => AdminAction::EndMaintenance { expired: false },
        NodeChange::Remove { force } => AdminAction::Remove { force },
    }
}

/// Finds a member by its name or its [qualified name](StorageNode::qualified_name).
fn find<'a>(state: &'a MetaState, name: &str) -> Result<&'a StorageNode, LeaderError> {
    let (members, removed): (Vec<&StorageNode>, Vec<&StorageNode>) = state
        .nodes()
        .filter(|node| node.name == name || node.qualified_name() == name)
        .partition(|node| node.is_member());
    let name = name.to_owned();
    match members[..] {
        [node] => Ok(node),
        [] if removed.is_empty() => {
            let mut known: Vec<String> = state
                .nodes()
                .filter(|node| node.is_member())
                .map(|node| node.name.clone())
                .collect();
            known.sort_unstable();
            Err(LeaderError::UnknownNodeName { name, known })
        }
        [] => Err(LeaderError::NodeRemoved { name }),
        _ => {
            let matches = members
                .iter()
                .map(|node| format!("{} ({})", node.qualified_name(), node.state()))
                .collect();
            Err(LeaderError::AmbiguousNodeName { name, matches })
        }
    }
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

fn scan_chunks(state: &MetaState, node: &StorageNode, time_limit: Duration) -> ChunkScan {
    let mut lost = BTreeSet::new();
    let mut endangered = BTreeSet::new();
    let mut peers_unresponsive = 0;
    let mut budget = ScanBudget::new(time_limit);
    let mut impact = state.impact(node.id, || budget.try_step(), &mut |chunk, is_lost| {
        let chunks = if is_lost { &mut lost } else { &mut endangered };
        if chunks.len() < CHUNKS_MAX {
            chunks.insert(chunk);
        }
        peers_unresponsive +=
            u64::from(is_lost && state.chunk(chunk).is_some_and(|chunk| chunk.live() > 1));
    });
    let is_partial = budget.is_exhausted();
    if is_partial {
        // These totals are maintained without a scan. They are exact if no node is unresponsive,
        // and decide whether a removal is allowed.
        let maintained_totals = state.removal_impact(node);
        let larger = |a: ChunkTotals, b: ChunkTotals| if a.chunks > b.chunks { a } else { b };
        impact.stored = ChunkTotals {
            chunks: node.chunk_count,
            bytes: node.chunk_bytes,
        };
        impact.lost = larger(impact.lost, maintained_totals.lost);
        impact.endangered = larger(impact.endangered, maintained_totals.endangered);
        impact.spare = larger(impact.spare, maintained_totals.spare);
        impact.to_copy = larger(impact.to_copy, maintained_totals.to_copy);
    }
    ChunkScan {
        impact,
        lost,
        endangered,
        peers_unresponsive,
        is_partial,
    }
}

/// Computes the effects of `change`. `budgets` holds the time limits for scanning the node's chunks
/// and for scanning all files.
fn preview(
    state: &MetaState,
    node: StorageNode,
    change: NodeChange,
    candidates: &[Candidate],
    reserve_bytes: u64,
    budgets: (Duration, Duration),
) -> NodeChangePreview {
    let ChunkScan {
        impact,
        lost,
        endangered,
        peers_unresponsive,
        is_partial,
    } = scan_chunks(state, &node, budgets.0);
    let targets = || {
        candidates
            .iter()
            .filter(|c| c.state == NodeState::Alive && c.id != node.id)
    };
    let free_bytes = targets()
        .map(|c| {
            c.capacity_bytes
                .saturating_sub(c.used_bytes)
                .saturating_sub(reserve_bytes)
        })
        .fold(0, u64::saturating_add);
    let targets = targets().count();
    let blockers = match change {
        NodeChange::Drain => drain_blockers(state, &impact, free_bytes, targets),
        NodeChange::Remove { .. } => {
            let partial_scan =
                (is_partial && state.has_unresponsive_nodes()).then(|| partial_scan_blocker(state));
            state
                .removal_blocker(&node, &impact)
                .into_iter()
                .chain(partial_scan)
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
                .chain(
                    (peers_unresponsive > 0)
                        .then(|| unresponsive_warning(state, peers_unresponsive)),
                )
                .collect()
        }
    };
    let mut budget = ScanBudget::new(budgets.1);
    let (lost_files, lost_paths) = paths_of(state, &lost, LOST_PATHS_MAX, &mut budget);
    let (endangered_files, endangered_paths) =
        paths_of(state, &endangered, ENDANGERED_PATHS_MAX, &mut budget);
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
        free_bytes,
        targets,
        blockers,
        warnings,
        done,
    }
}

/// Warns about chunks whose other replicas are all on unresponsive nodes.
fn unresponsive_warning(state: &MetaState, chunks: u64) -> String {
    format!(
        "the other replicas of {} on this node are all on unresponsive nodes ({})",
        pluralize(chunks, "chunk"),
        unresponsive_nodes(state)
    )
}

/// Without a complete scan, replicas on unresponsive nodes cannot be distinguished from others.
fn partial_scan_blocker(state: &MetaState) -> String {
    let unresponsive = unresponsive_nodes(state);
    format!(
        "holds too many chunks to scan, and some may have their other replicas only on \
         unresponsive nodes ({unresponsive})"
    )
}

fn unresponsive_nodes(state: &MetaState) -> String {
    let unresponsive = state
        .nodes()
        .filter(|node| node.health == NodeLiveness::Suspect)
        .map(|node| node.name.as_str());
    unresponsive.collect::<Vec<_>>().join(", ")
}

/// Returns a warning if `remaining_nodes` are too few for the write quorum or the replication
/// factor.
fn write_warning(
    replication: usize,
    write_quorum: usize,
    remaining_nodes: usize,
) -> Option<String> {
    let nodes = if remaining_nodes == 1 {
        "1 other node is".to_owned()
    } else {
        format!("{remaining_nodes} other nodes are")
    };
    if remaining_nodes < write_quorum {
        return Some(format!(
            "{nodes} alive and in service: without this node, writes are rejected because the \
             write quorum is {write_quorum}"
        ));
    }
    let is_under_replicated = remaining_nodes < replication;
    is_under_replicated.then(|| {
        format!(
            "{nodes} alive and in service: without this node, new chunks get {remaining_nodes} of \
         {replication} replicas"
        )
    })
}

/// Reasons why a drain could not be completed.
fn drain_blockers(
    state: &MetaState,
    impact: &NodeImpact,
    free_bytes: u64,
    targets: usize,
) -> Vec<String> {
    let mut blockers = Vec::new();
    let replication = state.settings().replication as usize;
    if impact.to_copy.chunks > 0 && targets < replication {
        blockers.push(format!(
            "every chunk needs {replication} replicas, but only {} alive and in service",
            pluralize_with_verb(targets as u64, "other node")
        ));
    }
    if impact.to_copy.bytes > free_bytes {
        let deficit = impact.to_copy.bytes - free_bytes;
        blockers.push(format!(
            "the other nodes have {free_bytes} bytes free, {deficit} less than its replicas \
             need"
        ));
    }
    blockers
}

/// Returns the number of files that contain any of `chunks`, and up to `limit` of their paths,
/// sorted. Scans every file, within the budget.
fn paths_of(
    state: &MetaState,
    chunks: &BTreeSet<ChunkId>,
    limit: usize,
    budget: &mut ScanBudget,
) -> (u64, Vec<Arc<[u8]>>) {
    if chunks.is_empty() {
        return (0, Vec::new());
    }
    let mut files = 0;
    let mut paths = Vec::new();
    for id in state.files_with(chunks, || budget.try_step()) {
        files += 1;
        if paths.len() < limit {
            paths.extend(state.path_of_file(id));
        }
    }
    paths.sort();
    paths.dedup();
    (files, paths)
}

#[cfg(test)]
mod tests {
    use dfs_common::{ClusterId, InodeId, NodeId, SessionId, Uuid, commit::NewLink};

    use super::*;
    use crate::test_support::{append_chunks, new_file};
    use dfs_fsm::{ClusterSettings, CommandBatch, FsOp};

    /// One file of one chunk on the nodes 1, 2 and 3 of 4.
    fn state() -> MetaState {
        let mut state = MetaState::default();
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
            credential: crate::test_support::unrestricted(),
        });
        let file = new_file(InodeId(2), InodeId::ROOT, b"f\xfc", NewLink::Exclusive);
        let files = vec![append_chunks(file, &[ChunkId([9; 32])], &[1, 2, 3])];
        let ops = [FsOp::LeaseInodes { count: 1 }, FsOp::Commit { files }];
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
        let preview_removal = |state: &MetaState, time| {
            let node = state.node(NodeId(1)).cloned().expect("registered");
            preview(
                state,
                node,
                NodeChange::Remove { force: false },
                &[],
                0,
                (time, time),
            )
        };
        let full = preview_removal(&state, Duration::from_secs(3600));
        assert!(!full.is_partial && !full.more_files);
        assert_eq!(
            (
                full.impact.stored.chunks,
                full.impact.under_replicated.chunks
            ),
            (1, 1)
        );
        let partial = preview_removal(&state, Duration::ZERO);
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
        let full = preview_removal(&state, Duration::from_secs(3600));
        assert_eq!((full.impact.lost.chunks, full.lost_files), (1, 1));
        assert_eq!(
            full.lost_paths,
            [Arc::from(&b"/f\xfc"[..])],
            "paths are raw bytes"
        );
        assert!(
            full.warnings
                .iter()
                .any(|text| text.starts_with("the other replicas of 1 chunk on this node")),
            "{:?}",
            full.warnings
        );
        let blockers = preview_removal(&state, Duration::ZERO).blockers;
        assert!(
            blockers
                .iter()
                .any(|text| text.contains("unresponsive nodes (storage-2, storage-3)")),
            "{blockers:?}"
        );
    }

    #[test]
    fn nodes_are_found_by_name_and_never_by_id() {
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
        assert_eq!(find(&state, "2").ok().map(|node| node.id), Some(NodeId(5)));
        assert_eq!(
            find(&state, "2@05050505").ok().map(|node| node.id),
            Some(NodeId(5))
        );
        let error = find(&state, "3").expect_err("no node has this name");
        assert_eq!(error.code(), ErrorCode::NotFound, "{error}");
        apply(
            &mut state,
            vec![Command::Administer {
                node: NodeId(5),
                action: AdminAction::Remove { force: true },
            }],
        );
        for again in ["2", "2@05050505"] {
            let error = find(&state, again).expect_err("the node was removed");
            assert_eq!(error.code(), ErrorCode::NotPermitted, "{error}");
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
            write_warning(3, 2, 1).is_some_and(
                |text| text.starts_with("1 other node is") && text.contains("rejected")
            )
        );
        assert_eq!(write_warning(1, 1, 1), None);
        assert!(write_warning(1, 1, 0).is_some_and(|text| text.starts_with("0 other nodes are")));
    }
}
