//! Status RPCs. The state machine maintains the totals, and the leader derives the redundancy.

use dfs_fsm::{
    AdminState, ChunkRecord, ChunkTotals, ClusterCounters, Command, MetaState, PendingDeleteStats,
    StorageNode,
};
use dfs_os::clock::unix_now_ns;
use dfs_proto::{
    convert::{id_bytes, state_to_wire, subvolume::storage_class_to_wire},
    status::RpcError,
    v1,
};
use dfs_raft::MemberStatus;
use dfs_rpc::security::Caller;
use dfs_types::{
    ErrorCode, InodeId, NodeId,
    credential::Role,
    disk_report::{DiskReport, FileSystemUsage},
    node::NodeLiveness,
};
use tokio::time::Instant;

use super::{
    backup, redaction,
    repair::{chunks_to_wire, repair_progress},
};
use crate::{
    leader::{
        chunks::{
            rebalance::placement_audit::MisplacedCount,
            redundancy::{NodeRisk, RedundancyStats},
            stripes,
        },
        nodes::{classes, node_admin},
        scan_budget::{FILE_SCAN_BUDGET, ScanBudget},
        stats,
        stats::{NodeStats, ReclaimableSpace},
    },
    service::{
        MetaService,
        clients::session::millis,
        files::trash::retention_ms,
        security::{audit_trail, management},
    },
};

/// Maximum number of sessions listed for one file.
const USERS_MAX: usize = 1000;

/// Maximum number of overdue mirrors in the status.
const OVERDUE_MIRRORS_MAX: usize = 100;
/// Maximum number of subvolumes with suspended expiry in the status.
const SUSPENDED_EXPIRY_MAX: usize = 100;
/// Maximum number of clients with an unhealthy write-behind log that the status lists.
const UNHEALTHY_CLIENTS_MAX: usize = 100;

/// Approximate overhead of a replica on disk, without its block checksums.
const FOOTER_BYTES: u64 = 512;

pub(crate) async fn handle_cluster_status(
    service: &MetaService,
    caller: &Caller,
    _: v1::ClusterStatusRequest,
) -> Result<v1::ClusterStatusResponse, RpcError> {
    let _turn = service.turns.acquire(caller.credential().id).await?;
    let mut status = cluster_status(service).await?;
    if caller.credential().role == Role::Storage {
        redaction::hide_paths(&mut status);
    }
    Ok(status)
}

async fn cluster_status(service: &MetaService) -> Result<v1::ClusterStatusResponse, RpcError> {
    let state = service.raft.read_linearizable(MetaState::clone).await?;
    let settings = state.cluster().settings();
    let counters = state.counters();
    let nodes: Vec<StorageNode> = state
        .cluster()
        .nodes()
        .iter()
        .filter(|node| node.is_member())
        .cloned()
        .collect();
    let pending_deletes: Vec<_> = state.chunks().summary().pending_delete_stats().collect();
    let leader = service.controller.try_leader()?;
    let gc_halted = state
        .chunks()
        .summary()
        .gc_halt()
        .map(|cause| cause.to_string());
    let expiring_credentials = management::expiring_credentials(service, &leader, &state);
    let authority_expires_ns = management::authority_expires_ns(state.cluster().security())?;
    let replicating = leader
        .replicas()
        .count_replicating(&state, ChunkRecord::is_retained);
    let deleted_replicating = leader.replicas().count_replicating(&state, |chunk| {
        state
            .chunks()
            .may_be_deleted_from_snapshot(chunk.subvolume, chunk.usage())
    });
    let report = leader.redundancy().report(&state).await?;
    let (deleted_under_replicated, deleted_missing) = report.deleted_at_risk(&state);
    let redundancy = report.stats();
    let risks = leader.redundancy().risks(&state).await?;
    let by_class = leader.redundancy().classes(&state).await?;
    let stats = stats::node_stats(&leader, &nodes);
    let untracked_bytes = untracked_bytes(&state, &nodes, &stats, &pending_deletes);
    let mut node_statuses = Vec::with_capacity(nodes.len());
    for (node, stats) in nodes.iter().zip(stats) {
        let to_drain = node_admin::drain_remaining(&leader, node).await?;
        let disks = leader.volumes().reports(node.id);
        let risk = risks.risk(node.id);
        node_statuses.push(node_to_wire(node, stats, (risk, to_drain), &disks));
    }
    let members = service.raft.members();
    let leader_name = members
        .iter()
        .find(|m| m.leader)
        .map(|m| m.member.name.clone())
        .unwrap_or_default();
    let leader_settings = service.controller.settings();
    let held = stats::reclaimable_space(&leader);
    let client = held.holder.and_then(|id| {
        service
            .raft
            .read_local(|s| s.cluster().session(id).map(|s| s.description.clone()))
    });
    let reclaimable_space = v1::ReclaimableSpace {
        untracked_bytes,
        protected_trash_bytes: state.chunks().protected_trash_bytes(),
        ..reclaimable_to_wire(
            counters,
            redundancy,
            retention_ms(&state),
            &held,
            client,
            pending_deletes_to_wire(&pending_deletes, &nodes),
        )
    };
    let repair = repair_progress(&leader, redundancy, risks.deferred(&state));
    let repair_active = repair.active_replicas;
    let out_of_space = leader.placement().out_of_space().unwrap_or_default();
    let overdue_mirrors = state
        .namespace()
        .mirrored_subvolumes()
        .filter(|subvolume| {
            let status = state.namespace().mirror_status(subvolume, leader.now_ns());
            status.is_some_and(|status| status.needs_attention())
        })
        .take(OVERDUE_MIRRORS_MAX)
        .map(|subvolume| {
            crate::service::subvolumes::management::subvolume_to_wire(&leader, &state, subvolume)
        })
        .collect();
    let subvolumes = state.namespace().subvolumes();
    let suspended_expiry = subvolumes
        .iter()
        .filter(|subvolume| {
            subvolumes.is_expiry_suspended(subvolume.id)
                && !subvolumes.is_expiry_suspended(subvolume.parent)
        })
        .take(SUSPENDED_EXPIRY_MAX)
        .map(|subvolume| {
            crate::service::subvolumes::management::subvolume_to_wire(&leader, &state, subvolume)
        })
        .collect();
    let mut undelivered = Vec::new();
    let mut outdated = Vec::new();
    for session in state.cluster().sessions().iter() {
        let health = leader.leases().health(session);
        if health.has_undelivered_changes() {
            undelivered.push(session);
        } else if health.needs_remount {
            outdated.push(session);
        }
    }
    // After an upgrade, every mount may need a remount. That must not hide data at risk.
    let unhealthy_sessions = undelivered
        .into_iter()
        .chain(outdated)
        .take(UNHEALTHY_CLIENTS_MAX);
    Ok(v1::ClusterStatusResponse {
        unhealthy_clients: crate::service::security::management::clients_to_wire(
            &leader,
            unhealthy_sessions,
        ),
        out_of_space,
        overdue_mirrors,
        suspended_expiry,
        metadata_out_of_space: service
            .raft
            .member_admin()
            .disk_shortage()
            .unwrap_or_default(),
        misplaced: leader.rebalance().misplaced().map(misplaced_to_wire),
        stalled_move_bytes: leader.rebalance().stalled_bytes(),
        lease_shortage_ms: millis(leader.leases().stats().shortage),
        restored: restored(service),
        reclaimable: Some(reclaimable_space),
        last_backup: state
            .chunks()
            .backup_holds()
            .last_finished()
            .map(|last| v1::LastBackup {
                at_ns: last.at_ns,
                hold_s: last.hold_s,
            }),
        cluster_id: state
            .cluster()
            .id()
            .map(|id| id_bytes(id.as_bytes()))
            .unwrap_or_default(),
        leader: leader_name,
        members: members.into_iter().map(member_to_wire).collect(),
        nodes: node_statuses,
        chunks: Some(chunks_to_wire(redundancy)),
        recomputing: report.is_outdated(&state) || risks.is_outdated(&state),
        replicating,
        unreadable: risks.unreadable(),
        inodes: counters.inodes,
        sessions: counters.sessions,
        files_being_written: leader.sessions().files_being_written(),
        garbage_bytes: counters.garbage_bytes,
        garbage_chunks: counters.garbage_chunks,
        repair_queue: redundancy.under_replicated.saturating_sub(repair_active),
        repair_active,
        repair: Some(repair),
        detector: Some(v1::DetectorSettings {
            suspect_ms: millis(leader_settings.suspect),
            dead_ms: millis(leader_settings.dead),
            heartbeat_ms: millis(leader_settings.heartbeat),
            replication: settings.replication,
            write_quorum: settings.write_quorum,
            chunk_size: settings.chunk_size,
        }),
        replica_histogram: replica_histogram(redundancy),
        now_ns: service.raft.now_ns(),
        gc_halted: gc_halted.unwrap_or_default(),
        safe_mode: state.cluster().header().safe_mode.clone(),
        unadded_meta_nodes: super::members::unadded_meta_nodes(&service.raft, &state),
        timeline_conflicts: leader.admission().conflicts(),
        derivation_mismatches: leader.jobs().mismatches().recent(&state),
        erasure: Some(stripes::totals(&state)),
        storage_classes: Some(classes::overview(&leader, &state, &by_class)),
        policy_copies: Some(leader.compactor().policy_copies(&state)),
        deleted_chunks: Some(v1::DeletedChunkCounts {
            under_replicated: deleted_under_replicated.saturating_sub(deleted_replicating),
            missing: deleted_missing,
            replicating: deleted_replicating,
        }),
        erasure_problem: leader
            .stripes()
            .topology_problem(&state)
            .unwrap_or_default(),
        history_unconfirmed: leader.admission().check_history().is_err(),
        refused_nodes: leader.admission().refusals(),
        expiring_credentials,
        authority_expires_ns,
        credentials_at_session_limit: state
            .cluster()
            .sessions()
            .credentials_at_limit(leader_settings.sessions_max)
            .into_iter()
            .map(Into::into)
            .collect(),
    })
}

pub(crate) async fn handle_meta_status(
    service: &MetaService,
    _caller: &Caller,
    _: v1::MetaStatusRequest,
) -> Result<v1::MetaStatusResponse, RpcError> {
    let status = service.raft.status();
    let disk = service.raft.disk_usage().unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot determine the free space of the data directory");
        FileSystemUsage::default()
    });
    let refusals = service.raft.credentials().connection_refusals();
    Ok(v1::MetaStatusResponse {
        disk_free_bytes: disk.free_bytes,
        disk_bytes: disk.total_bytes,
        disk_free_inodes: disk.free_inodes,
        disk_inodes: disk.total_inodes,
        clock_ns: unix_now_ns(),
        connection_shortage_ms: millis(refusals.shortage(Instant::now())),
        raft_id: status.me.raft_id,
        name: status.me.name,
        role: status.role.to_owned(),
        term: status.term,
        last_log_index: status.last_log_index,
        applied_index: status.applied_index,
        snapshot_index: status.snapshot_index,
        purged_index: status.purged_index,
        log_disk_bytes: status.log_disk_bytes,
        leader: status.leader.map(|leader| leader.name).unwrap_or_default(),
        cluster_id: service
            .raft
            .cluster_id()
            .map(|id| id_bytes(id.as_bytes()))
            .unwrap_or_default(),
        members: service
            .raft
            .members()
            .into_iter()
            .map(member_to_wire)
            .collect(),
        epoch: service.raft.epoch(),
        restored: restored(service),
        address: status.me.address,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        feature_version: status.feature_version,
        feature_version_max: status.feature_version_max,
    })
}

pub(crate) async fn handle_file_users(
    service: &MetaService,
    _caller: &Caller,
    request: v1::FileUsersRequest,
) -> Result<v1::FileUsersResponse, RpcError> {
    let leader = service.controller.leader().await?;
    let users = leader.sessions().users(InodeId(request.ino));
    let users = service
        .raft
        .read_linearizable(|state| {
            users
                .into_iter()
                .filter_map(|user| {
                    Some(v1::FileUser {
                        session_id: user.session.0,
                        client: state.cluster().session(user.session)?.description.clone(),
                        writing: user.is_writing,
                    })
                })
                .take(USERS_MAX)
                .collect()
        })
        .await?;
    let ino = InodeId(request.ino);
    let count = move |state: &MetaState| count_off_policy_bytes(state, ino);
    let (off_policy_bytes, under_protected_bytes) = service.raft.read_blocking(count).await?;
    Ok(v1::FileUsersResponse {
        users,
        off_policy_bytes,
        under_protected_bytes,
    })
}

/// Returns two byte counts for a file that shares chunks with other subvolumes: the bytes that must
/// be copied because their chunks follow another policy than the file, and the part of those bytes
/// whose chunks tolerate fewer failures than the file's policy requires.
fn count_off_policy_bytes(state: &MetaState, ino: InodeId) -> (u64, u64) {
    let view = state.chunks().cloned_files();
    let Some(subvolume) = view.target_of(ino).filter(|_| view.policies_differ()) else {
        return (0, 0);
    };
    let mut budget = ScanBudget::new(FILE_SCAN_BUDGET);
    view.fits(ino, subvolume, 0)
        .take_while(|_| budget.try_step())
        .filter(|(_, fit)| fit.needs_copy())
        .fold((0, 0), |(all, weaker), (extent, fit)| {
            let bytes = u64::from(extent.length);
            let is_weaker = fit == dfs_fsm::PolicyFit::Weaker;
            (all + bytes, if is_weaker { weaker + bytes } else { weaker })
        })
}

fn restored(service: &MetaService) -> Option<v1::RestoreInfo> {
    let restored = service
        .raft
        .read_local(|state| state.cluster().header().restored)?;
    Some(v1::RestoreInfo {
        as_of_ns: (restored.as_of_ns != 0).then_some(restored.as_of_ns),
        done_ns: restored.done_ns,
        rescued: restored.rescued,
        // Only the leader tracks orphan chunks.
        orphan_chunks: service
            .controller
            .try_leader()
            .map_or(0, |leader| leader.replicas().total_orphans()),
    })
}

pub(crate) async fn handle_finish_restore(
    service: &MetaService,
    caller: &Caller,
    request: v1::FinishRestoreRequest,
) -> Result<v1::FinishRestoreResponse, RpcError> {
    service.raft.read_linearizable(|_| ()).await?;
    let restored = restored(service);
    if request.dry_run {
        return Ok(v1::FinishRestoreResponse {
            was_restored: restored.is_some(),
            restored,
        });
    }
    let command = Command::FinishRestore(v1::LogEmpty {});
    match service.controller.apply(command).await {
        Ok(_) => {
            if let Ok(leader) = service.controller.try_leader() {
                leader.replicas().confirm_orphans();
            }
            tracing::info!("restore finished: orphan chunks can be deleted again");
            audit_trail::record(service, caller, "finished the restore").await;
            Ok(v1::FinishRestoreResponse {
                was_restored: true,
                restored,
            })
        }
        Err(error) if error.code == ErrorCode::NotFound => Ok(v1::FinishRestoreResponse::default()),
        Err(error) => Err(error),
    }
}

pub(crate) async fn handle_trigger_snapshot(
    service: &MetaService,
    _caller: &Caller,
    _: v1::TriggerSnapshotRequest,
) -> Result<v1::TriggerSnapshotResponse, RpcError> {
    service.raft.read_linearizable(|_| ()).await?;
    Ok(v1::TriggerSnapshotResponse {
        applied_index: service.raft.write_snapshot().await?,
    })
}

fn member_to_wire(status: MemberStatus) -> v1::MetaMember {
    let MemberStatus {
        member,
        leader,
        voter,
        matched_index,
        lag,
        reachable,
        round_trip,
        round_trip_limit,
        log_overruns,
    } = status;
    v1::MetaMember {
        raft_id: member.raft_id,
        name: member.name,
        address: member.address,
        leader,
        voter,
        matched_index,
        lag,
        reachable,
        round_trip_ms: round_trip.map_or(0, millis),
        round_trip_limit_ms: millis(round_trip_limit),
        log_overruns,
    }
}

pub(super) fn node_to_wire(
    node: &StorageNode,
    stats: NodeStats,
    (risk, to_drain): (NodeRisk, ChunkTotals),
    disks: &[DiskReport],
) -> v1::NodeStatus {
    let (admin, until_ns) = match node.admin {
        AdminState::InService => (v1::AdminState::InService, 0),
        AdminState::Draining => (v1::AdminState::Draining, 0),
        // A drained node can receive replicas again as a last resort. It counts as draining until
        // those replicas have moved away.
        AdminState::Drained if to_drain.chunks > 0 && node.health != NodeLiveness::Dead => {
            (v1::AdminState::Draining, 0)
        }
        AdminState::Drained => (v1::AdminState::Drained, 0),
        AdminState::Maintenance { until_ns } => (v1::AdminState::Maintenance, until_ns),
        AdminState::Decommissioned => (v1::AdminState::Decommissioned, 0),
    };
    v1::NodeStatus {
        node_id: node.id.0,
        name: node.name.clone(),
        address: node.address.clone(),
        rack: node.rack.clone(),
        class: storage_class_to_wire(node.class),
        state: state_to_wire(node.state()).into(),
        capacity_bytes: stats.capacity_bytes,
        used_bytes: stats.used_bytes,
        chunk_count: stats.chunk_count,
        last_seen_ms: millis(stats.last_seen),
        node_uuid: id_bytes(node.uuid.as_bytes()),
        since_ns: node.since_ns,
        lost_on_failure: Some(risk.lost.into()),
        endangered_on_failure: Some(risk.endangered.into()),
        disks: disks.iter().map(Into::into).collect(),
        admin: admin.into(),
        maintenance_until_ns: until_ns,
        drain_remaining: Some(to_drain.into()),
        rescan_pending: stats.rescan_pending,
        clock_offset_ms: stats.clock_offset_ms,
        saved_index: node.saved_position.index,
        avoided_until_ns: stats.avoided_until_ns,
        overloaded_ms: stats.overloaded_ms,
        connection_shortage_ms: stats.connection_shortage_ms,
        version: stats.version,
    }
}

pub(super) fn misplaced_to_wire(count: MisplacedCount) -> v1::MisplacedChunks {
    v1::MisplacedChunks {
        chunks: count.chunks,
        at_ns: count.at_ns,
    }
}

fn replica_histogram(redundancy: &RedundancyStats) -> Vec<v1::ReplicaHistogramBucket> {
    let to_bucket = |(live, totals): (u32, &ChunkTotals)| v1::ReplicaHistogramBucket {
        live,
        chunks: totals.chunks,
        bytes: totals.bytes,
    };
    (0..).zip(&redundancy.by_live).map(to_bucket).collect()
}

fn reclaimable_to_wire(
    counters: ClusterCounters,
    redundancy: &RedundancyStats,
    trash_retention_ms: u64,
    reclaimable: &ReclaimableSpace,
    client: Option<String>,
    pending_deletes: Vec<v1::PendingDeletes>,
) -> v1::ReclaimableSpace {
    let trash_degraded_chunks = redundancy.trash_under_replicated + redundancy.trash_missing;
    v1::ReclaimableSpace {
        trash: Some(v1::SpaceUsage {
            files: counters.trash_files,
            chunks: counters.trash_chunks,
            bytes: counters.trash_bytes,
            replicas: counters.trash_replicas,
            replica_bytes: counters.trash_replica_bytes,
        }),
        garbage: Some(v1::SpaceUsage {
            files: counters.garbage_files,
            chunks: counters.garbage_chunks,
            bytes: counters.garbage_bytes,
            replicas: counters.garbage_replicas,
            replica_bytes: counters.garbage_replica_bytes,
        }),
        snapshots: Some(v1::SpaceUsage {
            files: 0,
            chunks: counters.snapshot_chunks,
            bytes: counters.snapshot_bytes,
            replicas: counters.snapshot_replicas,
            replica_bytes: counters.snapshot_replica_bytes,
        }),
        backups: Some(backup::held_space(counters)),
        pinned: Some(v1::PinnedSpace {
            files: reclaimable.pinned.files,
            bytes: reclaimable.pinned.bytes,
            oldest_ns: reclaimable
                .pinned
                .oldest
                .map_or(0, |(since_ns, _)| since_ns),
            session_id: reclaimable.holder.map_or(0, |session| session.0),
            client: client.unwrap_or_default(),
        }),
        pending_deletes,
        orphan_replicas: reclaimable.orphans,
        trash_retention_ms,
        trash_chunks: Some(v1::ChunkCounts {
            total: counters.trash_chunks,
            full: counters.trash_chunks.saturating_sub(trash_degraded_chunks),
            under_replicated: redundancy.trash_under_replicated,
            endangered: redundancy.trash_endangered,
            missing: redundancy.trash_missing,
            moving: 0,
        }),
        trash_evicted: reclaimable.trash_evicted,
        ..v1::ReclaimableSpace::default()
    }
}

/// Returns the bytes that storage nodes use beyond their recorded replicas, as of their last
/// heartbeats. This includes the unused parts of the segment files in which nodes pack small
/// chunks.
fn untracked_bytes(
    state: &MetaState,
    nodes: &[StorageNode],
    stats: &[NodeStats],
    pending_deletes: &[(NodeId, PendingDeleteStats)],
) -> u64 {
    let untracked_on_node = |(node, stats): (&StorageNode, &NodeStats)| {
        let pending_deletes = pending_deletes
            .iter()
            .find(|(id, _)| *id == node.id)
            .map_or(0, |(_, delete_stats)| delete_stats.bytes);
        let checksums = stats.used_bytes / dfs_types::checksum::BLOCK_BYTES as u64 * 4;
        let footers = stats
            .chunk_count
            .saturating_mul(FOOTER_BYTES)
            .saturating_add(checksums);
        stats
            .used_bytes
            .saturating_sub(state.chunks().summary().replicas_on(node.id).bytes)
            .saturating_sub(pending_deletes)
            .saturating_sub(footers)
    };
    nodes
        .iter()
        .zip(stats)
        .filter(|(node, _)| node.health != NodeLiveness::Dead)
        .map(untracked_on_node)
        .fold(0, u64::saturating_add)
}

fn pending_deletes_to_wire(
    pending_deletes: &[(NodeId, PendingDeleteStats)],
    nodes: &[StorageNode],
) -> Vec<v1::PendingDeletes> {
    let to_wire = |(id, delete_stats): &(NodeId, PendingDeleteStats)| {
        let node = nodes.iter().find(|node| node.id == *id)?;
        Some(v1::PendingDeletes {
            node_id: id.0,
            node: node.name.clone(),
            state: state_to_wire(node.state()).into(),
            replicas: delete_stats.replicas,
            bytes: delete_stats.bytes,
        })
    };
    pending_deletes.iter().filter_map(to_wire).collect()
}
