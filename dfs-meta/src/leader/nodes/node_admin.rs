//! Drain, maintenance and removal of storage nodes, with a preview of their effects.
//!
//! Whether chunks depend on a node is decided here, by a scan of a snapshot of the metadata. The
//! command for a removal carries the node's
//! [`ChunkSummary::dependency_version`](dfs_fsm::ChunkSummary::dependency_version) from that
//! snapshot, so the state machine rejects the command if a chunk may have come to depend on the
//! node since.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use dfs_fsm::{
    AdminState, ChunkRecord, ChunkTotals, Command, MetaState, ReplicaClass, StorageNode,
    check_admin_action,
};
use dfs_proto::{
    status::RpcError,
    v1::{self, log_administer::Action},
};
use dfs_types::{
    ChunkId, ErrorCode, NodeId,
    class::StorageClass,
    node::{NodeLiveness, NodeState},
    text::{self, pluralize, pluralize_with_verb},
};

use super::classes;
use crate::leader::{
    Leader, LeaderError,
    chunks::{
        placement::{candidate::Candidate, policy as placement},
        redundancy::{NodeImpact, RemovalEffect, nodes_relied_on},
        stripes::domains::DomainLimits,
    },
    nanos, run_scan,
    scan_budget::{CHUNK_SCAN_BUDGET, FILE_SCAN_BUDGET, ScanBudget},
};

/// Maximum number of listed paths of endangered files.
const ENDANGERED_PATHS_MAX: usize = 20;
/// Maximum number of listed paths of files that would lose data. Higher, because the administrator
/// must see them to accept the loss.
const LOST_PATHS_MAX: usize = 1000;
/// Maximum number of chunks whose files are looked up.
const CHUNKS_MAX: usize = 1 << 18;
/// Maximum number of attempts to check and propose a change, if the node's state keeps changing
/// between the check and the proposal.
const ATTEMPTS_MAX: usize = 3;

/// A change that an administrator requests for a storage node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NodeChange {
    /// Copy all its chunks to other nodes.
    Drain,
    /// Cancel a drain and keep the node in service.
    Undrain,
    /// Do not declare it dead for this long.
    Maintenance(Duration),
    /// End maintenance, so that the dead timeout applies again.
    EndMaintenance,
    /// Let it register although its disks are an old image.
    Accept,
    /// Remove it permanently.
    Remove {
        /// Whether to remove the node even if that leaves chunks with a single replica. A removal
        /// that loses chunks is forced only if the node is unresponsive.
        force: bool,
    },
}

/// How much of a [`NodeImpact`] is known. The scan of a node's chunks has a time limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ImpactAccuracy {
    /// The scan was complete.
    Exact,
    /// The scan was cut short, but the counts that decide about a removal come from a complete
    /// background scan.
    Sufficient,
    /// The scan was cut short, and all counts except `stored` are lower bounds.
    LowerBound,
}

/// The effects of a node change.
#[derive(Clone, Debug)]
pub(crate) struct NodeChangePreview {
    /// The node before the change.
    pub(crate) node: StorageNode,
    /// What the absence of the node means for its chunks.
    pub(crate) impact: NodeImpact,
    /// How reliable `impact` is.
    pub(crate) accuracy: ImpactAccuracy,
    /// Paths of some of the files that would lose data.
    pub(crate) lost_paths: Vec<Arc<[u8]>>,
    /// How many files would lose data.
    pub(crate) lost_files: u64,
    /// Paths of some of the files that would be endangered.
    pub(crate) endangered_paths: Vec<Arc<[u8]>>,
    /// Number of files with chunks that would have only one live replica left.
    pub(crate) endangered_files: u64,
    /// Whether both file counts are lower bounds, because there are too many chunks or files to
    /// scan.
    pub(crate) more_files: bool,
    /// Free bytes on the nodes that could accept replicas. For a drain without blockers, only the
    /// other nodes of the same storage class count, provided that there are any and that a policy
    /// names the class.
    pub(crate) free_bytes: u64,
    /// Number of nodes that could accept replicas.
    pub(crate) targets: usize,
    /// Reasons why the change cannot be applied or completed.
    pub(crate) blockers: Vec<String>,
    /// Problems to expect without the node, such as rejected writes.
    pub(crate) warnings: Vec<String>,
    /// Whether the change was applied.
    pub(crate) done: bool,
}

/// Previews `change` for the node called `name`, and applies the change. A dry run changes nothing.
/// A removal with blockers requires `force`.
pub(crate) async fn change_node(
    leader: &Leader,
    name: &str,
    change: NodeChange,
    dry_run: bool,
) -> Result<NodeChangePreview, RpcError> {
    let mut attempts = 1;
    loop {
        match try_change_node(leader, name, change, dry_run).await {
            Err(error) if error.code == ErrorCode::NodeStateConflict && attempts < ATTEMPTS_MAX => {
                attempts += 1;
            }
            result => return result,
        }
    }
}

async fn try_change_node(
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
    let now_ns = term.now_ns();
    let version = metadata.chunks().summary().dependency_version(id);
    let unscanned = admin_change(id, change, now_ns, version, &NodeImpact::default());
    check_admin_action(now_ns, &node, &unscanned).map_err(LeaderError::Rejected)?;

    let candidates = leader.placement.candidates(&metadata);
    let reserve_bytes = term.settings().reserve_bytes;
    let background = leader.redundancy.risks(&metadata).await?;
    // Refreshes the number of missing chunks, which the checks after the scan read.
    leader.redundancy.report(&metadata).await?;
    let class_warning = match change {
        NodeChange::Drain | NodeChange::Remove { .. } => {
            classes::removal_warning(leader, &metadata, id)
        }
        _ => None,
    };
    let mut preview = run_scan(move || {
        let background = background.impact(&metadata, id);
        let scan = scan_chunks(&metadata, id, background, CHUNK_SCAN_BUDGET);
        preview(&metadata, node, change, scan, &candidates, reserve_bytes)
    })
    .await?;
    // The scan may have taken seconds, and the checks below rely on this term's components.
    term.ensure_active()?;
    preview.warnings.extend(class_warning);
    let missing = leader.redundancy.latest().stats().missing;
    if change == NodeChange::Accept && missing > 0 {
        preview.warnings.push(format!(
            "{} missing already; `dfsctl fsck /` names the files",
            pluralize_with_verb(missing, "chunk")
        ));
    }
    if is_removal && preview.blockers.is_empty() && preview.node.health != NodeLiveness::Dead {
        let blocker = uncommitted_chunks_blocker(leader, &preview.node);
        preview.blockers.extend(blocker);
    }
    let damaged = needed_quarantine(leader, id).chunks;
    if damaged > 0 {
        let reason = format!(
            "keeps {} in quarantine, whose intact blocks may be all that remains of missing chunks; \
             copy, restore or delete the files that `dfsctl fsck /` names",
            pluralize(damaged, "corrupt replica")
        );
        match change {
            NodeChange::Remove { .. } => preview.blockers.push(reason),
            NodeChange::Drain => preview
                .warnings
                .push(format!("the drain cannot end: the node {reason}")),
            _ => {}
        }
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
        // The node's process may have just started, and not have sent a heartbeat yet. Restart its
        // dead timeout, or it would be declared dead at once.
        leader.liveness.expect_return(id);
    }
    if change == NodeChange::Accept {
        leader.disk_history.forget(id);
    }
    let command = admin_change(id, change, now_ns, version, &preview.impact);
    term.apply(Command::Administer(command)).await?;
    tracing::info!(
        node = %id,
        name = preview.node.name,
        ?change,
        "storage node changed by an administrator"
    );
    if is_removal {
        leader.admission.forget(&preview.node.name);
    }
    preview.done = true;
    leader.repair.wake();
    Ok(preview)
}

/// Returns the totals of the corrupt replicas that `node` keeps in quarantine, if any chunk of a
/// file is missing, and otherwise zero.
///
/// The intact blocks of such replicas may be needed to decode a stripe, and the replicas cannot be
/// moved to another node. The metadata does not record which chunks they belong to, so all of them
/// count.
fn needed_quarantine(leader: &Leader, node: NodeId) -> ChunkTotals {
    let stats = *leader.redundancy.latest().stats();
    let mut totals = ChunkTotals::default();
    if stats.missing + stats.trash_missing > 0 {
        for disk in leader.volumes().reports(node) {
            let (chunks, bytes) = disk.quarantined;
            totals += ChunkTotals { chunks, bytes };
        }
    }
    totals
}

/// Returns a blocker if `node` may hold chunks of files that are still being written.
fn uncommitted_chunks_blocker(leader: &Leader, node: &StorageNode) -> Option<String> {
    // The node's uncommitted chunks are known only after a full chunk report. A node whose drain is
    // complete needs no report, because it receives no such chunks any more.
    if node.admin == AdminState::Draining && !leader.chunk_reports.ensure_reported(node.id) {
        return Some(
            "is not drained yet: it has not sent a full chunk report since it or the metadata \
             leader started; try again in a few minutes"
                .to_owned(),
        );
    }
    let (_, uncommitted) = uncommitted_chunks(leader, node.id);
    let chunks = uncommitted.chunks;
    (chunks > 0).then(|| {
        format!(
            "is not drained yet: {} part of files that are being written; wait until they are \
             closed",
            pluralize_with_verb(chunks, "chunk")
        )
    })
}

/// Rejects a forced removal whose loss is unknown, or that would discard readable chunks. The node
/// may have returned since the administrator accepted the loss.
fn check_forced_removal(leader: &Leader, preview: &NodeChangePreview) -> Result<(), LeaderError> {
    if preview.accuracy == ImpactAccuracy::LowerBound {
        return Err(LeaderError::RemovalUnchecked {
            name: preview.node.name.clone(),
        });
    }
    let node = preview.node.id;
    let chunks = preview.impact.lost.chunks;
    // Read the node's health again, because the preview may be seconds old.
    let is_alive = leader.term.read_local(|metadata| {
        metadata
            .cluster()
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
pub(crate) async fn drain_remaining(
    leader: &Leader,
    node: &StorageNode,
) -> Result<ChunkTotals, RpcError> {
    if node.replica_class() != ReplicaClass::Draining {
        return Ok(ChunkTotals::default());
    }
    let (metadata, mut remaining) = uncommitted_chunks(leader, node.id);
    let report = leader.redundancy.report(&metadata).await?;
    // Until the first scan since the start of the drain, assume that every replica has to move.
    remaining += report
        .drain_remaining(node.id)
        .unwrap_or_else(|| metadata.chunks().summary().replicas_on(node.id));
    remaining += needed_quarantine(leader, node.id);
    Ok(remaining)
}

/// Returns the current state, and the chunks on a node that are being written and that this state
/// does not record.
fn uncommitted_chunks(leader: &Leader, node: NodeId) -> (MetaState, ChunkTotals) {
    let orphans = leader.replicas.uncommitted_on(node);
    // Read the metadata after the orphans, so that a chunk that is being committed is in at least
    // one of them.
    let metadata = leader.term.snapshot();
    let unrecorded = orphans
        .chunks
        .iter()
        .filter(|chunk| metadata.chunks().get(**chunk).is_none());
    let chunks = unrecorded.count() as u64 + orphans.untracked;
    let bytes = chunks * u64::from(metadata.cluster().settings().chunk_size);
    (metadata, ChunkTotals { chunks, bytes })
}

/// Marks draining nodes as drained once nothing depends on them.
pub(crate) async fn finish_drains(leader: &Leader) -> Result<(), RpcError> {
    let term = &leader.term;
    // Wait until the placements from before the drain have expired. Until then, clients may still
    // upload chunks to the node.
    let started_before_ns = term
        .now_ns()
        .saturating_sub(nanos(term.settings().placement_ttl));
    let report = leader.redundancy.latest();
    let empty_nodes: Vec<(NodeId, u64)> = term.read_local(|metadata| {
        metadata
            .cluster()
            .nodes()
            .iter()
            .filter(|node| {
                node.admin == AdminState::Draining
                    && node.state() == NodeState::Draining
                    && node.since_ns <= started_before_ns
                    && report.proves_drained(metadata, node.id)
            })
            .map(|node| {
                (
                    node.id,
                    metadata.chunks().summary().dependency_version(node.id),
                )
            })
            .collect()
    });
    for (node, version) in empty_nodes {
        // Uncommitted chunks are known only from a full chunk report.
        if !leader.chunk_reports.ensure_reported(node)
            || uncommitted_chunks(leader, node).1.chunks > 0
            || needed_quarantine(leader, node).chunks > 0
        {
            continue;
        }
        let finish = v1::LogAdminister {
            version,
            ..v1::LogAdminister::new(node, Action::FinishDrain)
        };
        match term.apply(Command::Administer(finish)).await {
            Ok(_) => tracing::info!(%node, "storage node is drained"),
            // The node received another replica, or an administrator changed it first.
            Err(error) if error.code == ErrorCode::NodeStateConflict => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Waits until the metadata lists replicas or pending deletes for a removed node, and proposes a
/// command that drops some of them. The work is split into steps so that other commands can be
/// applied in between.
pub(crate) async fn forget_replicas(leader: &Leader) -> Result<(), RpcError> {
    let term = &leader.term;
    // Every removal of a node records an event, so it is enough to check again after each event.
    let mut newest_event = term.raft().newest_event();
    newest_event.mark_unchanged();
    loop {
        if let Some(node) = term.read_local(|state| state.chunks().node_to_forget()) {
            term.apply(Command::ForgetReplicas(node.0)).await?;
            return Ok(());
        }
        newest_event
            .changed()
            .await
            .map_err(|_| term.raft().not_leader())?;
    }
}

/// Returns the command for `change`. `impact` and the dependency `version` of the node must come
/// from the same state.
fn admin_change(
    node: NodeId,
    change: NodeChange,
    now_ns: i64,
    version: u64,
    impact: &NodeImpact,
) -> v1::LogAdminister {
    let plain = |action| v1::LogAdminister::new(node, action);
    let removal = |action, version| v1::LogAdminister {
        version,
        endangered: impact.endangered.chunks,
        lost: impact.lost.chunks,
        ..plain(action)
    };
    match change {
        NodeChange::Drain => plain(Action::Drain),
        NodeChange::Undrain => plain(Action::Undrain),
        NodeChange::Maintenance(time) => v1::LogAdminister {
            until_ns: now_ns.saturating_add(nanos(time)),
            ..plain(Action::StartMaintenance)
        },
        NodeChange::EndMaintenance => plain(Action::EndMaintenance),
        NodeChange::Accept => plain(Action::AcceptDisks),
        NodeChange::Remove { force: true } => removal(Action::ForceRemove, 0),
        NodeChange::Remove { force: false } => removal(Action::Remove, version),
    }
}

/// Finds a member by its name.
fn find<'a>(state: &'a MetaState, name: &str) -> Result<&'a StorageNode, LeaderError> {
    let (members, removed): (Vec<&StorageNode>, Vec<&StorageNode>) = state
        .cluster()
        .nodes()
        .iter()
        .filter(|node| node.name == name)
        .partition(|node| node.is_member());
    let name = name.to_owned();
    match members[..] {
        [node, ..] => Ok(node),
        [] if removed.is_empty() => {
            let mut known: Vec<String> = state
                .cluster()
                .nodes()
                .iter()
                .filter(|node| node.is_member())
                .map(|node| node.name.clone())
                .collect();
            known.sort_unstable();
            Err(LeaderError::UnknownNodeName { name, known })
        }
        [] => Err(LeaderError::NodeRemoved { name }),
    }
}

/// Result of scanning the chunks of a node.
struct ChunkScan {
    impact: NodeImpact,
    /// Some of the chunks that would be lost.
    lost: BTreeSet<ChunkId>,
    /// Some of the chunks that would be endangered.
    endangered: BTreeSet<ChunkId>,
    /// Number of chunks whose other replicas are all on unresponsive nodes that are not dead yet.
    /// The metadata still counts those replicas as live, but `impact` counts the chunks as lost.
    peers_unresponsive: u64,
    accuracy: ImpactAccuracy,
}

/// Scans the chunks of a node within `time_limit`. If the time runs out, the counts are completed
/// from `background`, the result of the latest background scan for the cost of losing each node.
fn scan_chunks(
    state: &MetaState,
    node: NodeId,
    background: Option<NodeImpact>,
    time_limit: Duration,
) -> ChunkScan {
    let mut scan = ChunkScan {
        impact: NodeImpact::default(),
        lost: BTreeSet::new(),
        endangered: BTreeSet::new(),
        peers_unresponsive: 0,
        accuracy: ImpactAccuracy::Exact,
    };
    let mut budget = ScanBudget::new(time_limit);
    for (id, chunk) in state
        .chunks()
        .records_on(node, None)
        .take_while(|_| budget.try_step())
        .flat_map(|(id, chunk)| with_dependent_members(state, node, id, chunk))
    {
        let listed = match scan.impact.add(state, node, &chunk) {
            RemovalEffect::Tolerable => continue,
            RemovalEffect::Endangered => &mut scan.endangered,
            RemovalEffect::Lost => {
                scan.peers_unresponsive += u64::from(state.chunks().redundancy_of(&chunk).live > 1);
                &mut scan.lost
            }
        };
        if listed.len() < CHUNKS_MAX {
            listed.insert(id);
        }
    }
    if budget.is_exhausted() {
        let impact = &mut scan.impact;
        impact.stored = state.chunks().summary().replicas_on(node);
        scan.accuracy = ImpactAccuracy::LowerBound;
        if let Some(background) = background {
            impact.lost = larger(impact.lost, background.lost);
            impact.endangered = larger(impact.endangered, background.endangered);
            impact.spare = larger(impact.spare, background.spare);
            impact.to_copy = larger(impact.to_copy, background.to_copy);
            scan.accuracy = ImpactAccuracy::Sufficient;
        }
    }
    scan
}

/// Returns a chunk on `node`, and the members of its stripe that are elsewhere but rely on that
/// node.
fn with_dependent_members(
    state: &MetaState,
    node: NodeId,
    id: ChunkId,
    chunk: ChunkRecord,
) -> impl Iterator<Item = (ChunkId, ChunkRecord)> {
    let members = chunk
        .stripe
        .map(|stripe| state.chunks().stripe_members(stripe.id));
    let dependent = members.into_iter().flatten().filter(move |(_, member)| {
        !member.replicas.contains(&node) && nodes_relied_on(state, member).contains(&node)
    });
    std::iter::once((id, chunk)).chain(dependent)
}

fn larger(a: ChunkTotals, b: ChunkTotals) -> ChunkTotals {
    std::cmp::max_by_key(a, b, |totals| totals.chunks)
}

/// Computes the effects of `change` from the scan of the node's chunks, and finds the files that
/// are affected.
fn preview(
    state: &MetaState,
    node: StorageNode,
    change: NodeChange,
    scan: ChunkScan,
    candidates: &[Candidate],
    reserve_bytes: u64,
) -> NodeChangePreview {
    let ChunkScan {
        impact,
        lost,
        endangered,
        peers_unresponsive,
        accuracy,
    } = scan;
    let replication = state.cluster().settings().replication as usize;
    let free_bytes = free_bytes_for(node.id, candidates, replication, reserve_bytes);
    let targets = targets_for(node.id, candidates).count();
    let blockers = match change {
        NodeChange::Drain => drain_blockers(state, &impact, free_bytes, targets),
        NodeChange::Remove { .. } => Vec::from_iter(removal_blocker(&node, &impact, accuracy)),
        NodeChange::Undrain
        | NodeChange::Maintenance(_)
        | NodeChange::EndMaintenance
        | NodeChange::Accept => Vec::new(),
    };
    let class_space = node
        .class
        .filter(|_| change == NodeChange::Drain && blockers.is_empty())
        .filter(|class| classes::is_in_demand(state, *class))
        .map(|class| {
            let mut in_class = candidates.to_vec();
            in_class.retain(|other| other.class == Some(class));
            let free_bytes = free_bytes_for(node.id, &in_class, replication, reserve_bytes);
            (class, free_bytes, targets_for(node.id, &in_class).count())
        });
    let warnings = match change {
        NodeChange::Undrain | NodeChange::EndMaintenance | NodeChange::Accept => Vec::new(),
        NodeChange::Drain | NodeChange::Maintenance(_) | NodeChange::Remove { .. } => {
            let settings = state.cluster().settings();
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
                .chain(domain_warning(state, node.id, change, candidates))
                .chain(class_space.and_then(|(class, free_bytes, _)| {
                    class_space_warning(class, impact.to_copy.bytes, free_bytes)
                }))
                .collect()
        }
    };
    // The replicas stay on their class if they can, so the space of other classes would mislead.
    let (free_bytes, targets) = match class_space {
        Some((_, free_bytes, targets)) if targets > 0 => (free_bytes, targets),
        _ => (free_bytes, targets),
    };
    let mut budget = ScanBudget::new(FILE_SCAN_BUDGET);
    let (lost_files, lost_paths) = paths_of(state, &lost, LOST_PATHS_MAX, &mut budget);
    let (endangered_files, endangered_paths) =
        paths_of(state, &endangered, ENDANGERED_PATHS_MAX, &mut budget);
    let more_files = accuracy != ImpactAccuracy::Exact
        || budget.is_exhausted()
        || lost.len().max(endangered.len()) >= CHUNKS_MAX;
    let done = false;
    NodeChangePreview {
        node,
        impact,
        accuracy,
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

/// Returns the `candidates` that could accept the replicas of `node`.
fn targets_for(node: NodeId, candidates: &[Candidate]) -> impl Iterator<Item = &Candidate> {
    candidates
        .iter()
        .filter(move |c| c.state == NodeState::Alive && c.id != node)
}

/// Returns the bytes that `candidates` have free for the replicas of `node`, which is one of them.
fn free_bytes_for(
    node: NodeId,
    candidates: &[Candidate],
    replication: usize,
    reserve_bytes: u64,
) -> u64 {
    // If the cluster has exactly as many hosts as a chunk has replicas, every other host has a
    // replica of each chunk already. Only the other nodes on the same host can then take this
    // node's replicas.
    let host = placement::find(candidates, node).map(|own| &own.host);
    let is_confined = placement::has_hosts_for(candidates, replication)
        && !placement::has_hosts_for(candidates, replication + 1)
        && targets_for(node, candidates).any(|c| Some(&c.host) == host);
    targets_for(node, candidates)
        .filter(|c| !is_confined || Some(&c.host) == host)
        .map(|c| {
            c.capacity_bytes
                .saturating_sub(c.used_bytes)
                .saturating_sub(reserve_bytes)
        })
        .fold(0, u64::saturating_add)
}

/// Warns if the `bytes` of a draining node do not fit on its class. That does not block the drain,
/// because a class is only a preference.
fn class_space_warning(class: StorageClass, bytes: u64, free_bytes: u64) -> Option<String> {
    (bytes > free_bytes).then(|| {
        format!(
            "the other nodes of the class {class} have {} free, {} less than its \
             replicas need; the rest will go to other classes, unless you add a node to {class} \
             first",
            text::bytes(free_bytes),
            text::bytes(bytes - free_bytes)
        )
    })
}

/// Warns if, without `node`, some members of stripes can only go to racks or hosts that already
/// hold as many members as the stripe can lose.
fn domain_warning(
    state: &MetaState,
    node: NodeId,
    change: NodeChange,
    candidates: &[Candidate],
) -> Option<String> {
    if matches!(change, NodeChange::Maintenance(_)) {
        return None;
    }
    let mut others = candidates.to_vec();
    others.retain(|other| other.id != node);
    let groups = state.chunks().summary().groups();
    let schemes: BTreeSet<_> = groups
        .filter_map(|(group, ..)| group.role.scheme())
        .collect();
    let in_service = others
        .iter()
        .filter(|c| c.state == NodeState::Alive)
        .count();
    // Use the limits from before the change. The change may leave only one rack, for which there
    // would be no limit. Having too few nodes is not reported here, but as a blocker.
    let scheme = schemes.into_iter().find(|scheme| {
        let width = scheme.width() as usize;
        let limits = DomainLimits::new(candidates, *scheme);
        in_service >= width && limits.placeable(&others, width) < width
    })?;
    Some(format!(
        "without this node, stripes of {scheme} no longer survive the loss of a rack or host, because \
         one must hold more than {} of their chunks; add a node in the same rack first",
        scheme.parity()
    ))
}

/// Warns about chunks whose other replicas are all on unresponsive nodes.
fn unresponsive_warning(state: &MetaState, chunks: u64) -> String {
    format!(
        "the other replicas of {} on this node are all on unresponsive nodes ({})",
        pluralize(chunks, "chunk"),
        unresponsive_nodes(state)
    )
}

/// Returns why a node cannot be removed without `force`, or `None` if it can.
fn removal_blocker(
    node: &StorageNode,
    impact: &NodeImpact,
    accuracy: ImpactAccuracy,
) -> Option<String> {
    let NodeImpact {
        endangered,
        lost,
        spare,
        to_copy,
        ..
    } = impact;
    let mut losses = Vec::new();
    if lost.chunks > 0 {
        losses.push(format!(
            "{} with no replica on another responsive node",
            pluralize(lost.chunks, "chunk")
        ));
    }
    if endangered.chunks > 0 {
        losses.push(format!(
            "{} that would have only one replica on a responsive node",
            pluralize(endangered.chunks, "chunk")
        ));
    }
    if spare.chunks > 0 {
        losses.push(format!(
            "the only other replicas of {} with one live replica; wait for repair, or restart \
             the node",
            pluralize(spare.chunks, "chunk")
        ));
    }
    let under_replicated = to_copy.chunks.saturating_sub(lost.chunks + spare.chunks);
    if node.health == NodeLiveness::Dead && under_replicated > 0 {
        losses.push(format!(
            "replicas of {}; wait for repair, or restart the node",
            pluralize(under_replicated, "under-replicated chunk")
        ));
    }
    if !losses.is_empty() {
        return Some(format!("holds {}", losses.join(", and ")));
    }
    match node.replica_class() {
        ReplicaClass::Counted => Some("is in service: drain it first".to_owned()),
        ReplicaClass::Draining if to_copy.chunks > 0 => Some(format!(
            "is not drained yet: {} left to move",
            pluralize_with_verb(to_copy.chunks, "chunk")
        )),
        ReplicaClass::Draining | ReplicaClass::Lost => (accuracy == ImpactAccuracy::LowerBound)
            .then(|| "holds chunks that are still being checked: try again in a minute".to_owned()),
    }
}

fn unresponsive_nodes(state: &MetaState) -> String {
    let unresponsive = state
        .cluster()
        .nodes()
        .iter()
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
    let replication = state.cluster().settings().replication as usize;
    if impact.to_copy.chunks > 0 && targets < replication {
        blockers.push(format!(
            "every chunk needs {replication} replicas, but only {} alive and in service",
            pluralize_with_verb(targets as u64, "other node")
        ));
    }
    let schemes = state
        .chunks()
        .summary()
        .groups()
        .filter_map(|(group, ..)| group.role.scheme());
    if let Some(scheme) = schemes.max_by_key(|scheme| scheme.width())
        && impact.to_copy.chunks > 0
        && targets < scheme.width() as usize
    {
        blockers.push(format!(
            "stripes of {scheme} need {} nodes, but only {} alive and in service; add a node, or \
             change the erasure coding policy",
            scheme.width(),
            pluralize_with_verb(targets as u64, "other node")
        ));
    }
    if impact.to_copy.bytes > free_bytes {
        let deficit = impact.to_copy.bytes - free_bytes;
        blockers.push(format!(
            "the other nodes have {} free, {} less than its replicas need",
            text::bytes(free_bytes),
            text::bytes(deficit)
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
    for id in state.namespace().files_with(chunks, || budget.try_step()) {
        files += 1;
        if paths.len() < limit {
            paths.extend(state.namespace().path_of_file(id));
        }
    }
    paths.sort();
    paths.dedup();
    (files, paths)
}

#[cfg(test)]
mod tests {
    use dfs_fsm::{ClusterSettings, CommandBatch};
    use dfs_proto::{
        convert::id_bytes,
        v1::{self, mutate_request::Op},
    };
    use dfs_types::{InodeId, commit::NewLink};

    use super::*;
    use crate::{
        leader::chunks::redundancy::RiskReport,
        test_support::{append_chunks, commit_all, new_file},
    };

    /// One file of one chunk on the nodes 1, 2 and 3 of 4.
    fn state() -> MetaState {
        let mut state = MetaState::default();
        let settings = ClusterSettings {
            chunk_size: 100,
            ..ClusterSettings::default()
        };
        let mut commands = vec![Command::InitCluster(v1::LogInitCluster {
            cluster_id: id_bytes(&[1; 16]),
            settings: Some(settings.into()),
        })];
        commands.extend((1..=4).map(|n| {
            Command::RegisterNode(v1::RegisterNodeRequest {
                node_uuid: id_bytes(&[n; 16]),
                name: format!("storage-{n}"),
                address: format!("host-{n}:1"),
                rack: String::new(),
                capacity_bytes: 1000,
                incarnation: 1,
                ..Default::default()
            })
        }));
        commands.push(Command::OpenSession(v1::LogOpenSession {
            client_id: id_bytes(&[1; 16]),
            description: String::new(),
            credential: Some((&crate::test_support::unrestricted()).into()),
        }));
        let file = new_file(InodeId(2), InodeId::ROOT, b"f\xfc", NewLink::Exclusive);
        let files = vec![append_chunks(
            file,
            &[ChunkId([9; ChunkId::LEN])],
            &[1, 2, 3],
        )];
        let ops = [
            Op::LeaseInodes(v1::LeaseInodes { count: 1 }),
            commit_all(&files),
        ];
        let mutate = |(op, seq)| {
            Command::Mutate(v1::MutateRequest {
                session_id: 1,
                seq,
                acked: 0,
                op: Some(op),
            })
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
        Command::SetNodeHealth(v1::LogNodeHealth {
            node_id: node,
            health: v1::NodeState::Suspect.into(),
            from: v1::NodeState::Alive.into(),
        })
    }

    const UNLIMITED: Duration = Duration::from_secs(3600);

    /// Previews the removal of node 1.
    fn preview_removal(
        state: &MetaState,
        background: &RiskReport,
        time_limit: Duration,
    ) -> NodeChangePreview {
        let node = state
            .cluster()
            .node(NodeId(1))
            .cloned()
            .expect("registered");
        let background = background.impact(state, node.id);
        let scan = scan_chunks(state, node.id, background, time_limit);
        let change = NodeChange::Remove { force: false };
        preview(state, node, change, scan, &[], 0)
    }

    #[test]
    fn drain_warns_if_its_class_lacks_space() {
        let mut state = state();
        let policy = v1::ClassPolicy {
            class: "ssd".to_owned(),
            ..Default::default()
        };
        let drain = |state: &MetaState, used_bytes: u64| {
            let mut nodes = classes::tests::nodes("ssd:a ssd:b ssd:c ssd:d hdd:e");
            nodes[..4]
                .iter_mut()
                .for_each(|n| n.used_bytes = used_bytes);
            nodes[4].capacity_bytes = 1 << 40;
            let mut node = find(state, "storage-1").expect("registered").clone();
            node.class = Some(StorageClass::SSD);
            let background = RiskReport::default().impact(state, node.id);
            let scan = scan_chunks(state, node.id, background, UNLIMITED);
            let preview = preview(state, node, NodeChange::Drain, scan, &nodes, 0);
            assert!(preview.blockers.is_empty(), "{:?}", preview.blockers);
            preview
        };
        let warnings = |state: &MetaState, used_bytes| drain(state, used_bytes).warnings.concat();
        assert_eq!(drain(&state, 0).targets, 4);
        assert_eq!(warnings(&state, 1000), "", "no policy names the class");
        apply(
            &mut state,
            vec![
                Command::SetFeatureVersion(dfs_fsm::LIFECYCLE_VERSION),
                Command::SetClassPolicy(policy),
            ],
        );
        assert_eq!(warnings(&state, 0), "");
        assert!(warnings(&state, 1000).contains("the class ssd have 0 B free"));
        let in_class = drain(&state, 400);
        assert_eq!((in_class.targets, in_class.free_bytes), (3, 1800));
    }

    #[test]
    fn exhausted_budget_yields_partial_preview() {
        let mut state = state();
        let unscanned = RiskReport::default();
        let full = preview_removal(&state, &unscanned, UNLIMITED);
        assert_eq!(full.accuracy, ImpactAccuracy::Exact);
        assert!(!full.more_files);
        assert_eq!(full.impact.stored.chunks, 1);
        assert_eq!(full.impact.under_replicated.chunks, 1);
        let partial = preview_removal(&state, &unscanned, Duration::ZERO);
        assert_eq!(partial.accuracy, ImpactAccuracy::LowerBound);
        assert!(partial.more_files);
        assert_eq!(partial.impact.stored.chunks, 1);
        assert_eq!(partial.impact.under_replicated.chunks, 0);
        assert_eq!(partial.blockers, ["is in service: drain it first"]);

        apply(&mut state, vec![suspect(2), suspect(3)]);
        let full = preview_removal(&state, &unscanned, UNLIMITED);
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
        let completed = preview_removal(&state, &RiskReport::scan(&state), Duration::ZERO);
        assert_eq!(completed.accuracy, ImpactAccuracy::Sufficient);
        assert_eq!(completed.blockers, full.blockers);
    }

    #[test]
    fn removal_after_partial_scan_needs_a_valid_background_scan() {
        let mut state = state();
        let chunk = state
            .chunks()
            .ids_on(NodeId(1), None)
            .next()
            .expect("stored");
        let drain = Command::Administer(v1::LogAdminister::new(NodeId(1), Action::Drain));
        let copy = Command::ReplicasAdded(v1::LogReplicas::new(&[(chunk, NodeId(4))]));
        apply(&mut state, vec![drain, copy]);
        let unchecked = ["holds chunks that are still being checked: try again in a minute"];
        let blockers = |state: &MetaState, background: &RiskReport| {
            preview_removal(state, background, Duration::ZERO).blockers
        };
        assert_eq!(blockers(&state, &RiskReport::default()), unchecked);
        let background = RiskReport::scan(&state);
        assert!(blockers(&state, &background).is_empty());

        let loss = Command::ReplicasLost(v1::LogNodeChunks::new(NodeId(2), &[chunk]));
        apply(&mut state, vec![loss]);
        assert_eq!(blockers(&state, &background), unchecked);
        assert_eq!(
            blockers(&state, &RiskReport::scan(&state)),
            ["is not drained yet: 1 chunk is left to move"]
        );
    }

    #[test]
    fn nodes_are_found_by_name_and_never_by_id() {
        let mut state = state();
        let register = Command::RegisterNode(v1::RegisterNodeRequest {
            node_uuid: id_bytes(&[5; 16]),
            name: "2".into(),
            address: "host-5:1".into(),
            rack: String::new(),
            capacity_bytes: 1000,
            incarnation: 1,
            ..Default::default()
        });
        apply(&mut state, vec![register]);
        assert_eq!(find(&state, "2").ok().map(|node| node.id), Some(NodeId(5)));
        let error = find(&state, "3").expect_err("no node has this name");
        assert_eq!(error.code(), ErrorCode::NotFound, "{error}");
        apply(
            &mut state,
            vec![Command::Administer(v1::LogAdminister::new(
                NodeId(5),
                Action::ForceRemove,
            ))],
        );
        let error = find(&state, "2").expect_err("the node was removed");
        assert_eq!(error.code(), ErrorCode::NotPermitted, "{error}");
    }

    #[test]
    fn file_scan_stops_when_budget_is_exhausted() {
        let state = state();
        let chunks = BTreeSet::from([ChunkId([9; ChunkId::LEN])]);
        assert_eq!(state.namespace().paths_of_chunks(&chunks, || true).len(), 1);
        assert!(
            state
                .namespace()
                .paths_of_chunks(&chunks, || false)
                .is_empty()
        );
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
