//! Prometheus metrics: node metrics on every metadata node, cluster metrics on the leader only. The
//! cost of a scrape does not depend on the number of files.

use dfs_fsm::{ClusterCounters, StorageNode};
use dfs_process::metrics::{MetricWriter, Registry, register_collector};
use dfs_proto::v1;
use dfs_raft::{MemberStatus, RaftHandle, StoreStats};
use dfs_types::node::NodeState;

use crate::{
    leader,
    leader::{
        chunks::{jobs::spec::JobKind, redundancy::RedundancyStats},
        stats::NodeStats,
    },
};

/// Label values for the buckets of [`RedundancyStats::by_live`].
const LIVE_REPLICA_LABELS: [&str; 5] = ["0", "1", "2", "3", "4+"];

/// Registers the metadata metrics with `registry`.
pub(crate) fn register(registry: &mut Registry, raft: RaftHandle, controller: leader::Controller) {
    register_collector(registry, move |collector| {
        collect_local(collector, &raft);
        let Ok(leader) = controller.try_leader() else {
            return;
        };
        let report = leader.redundancy().latest();
        let (counters, nodes, is_outdated) = raft.read_local(|state| {
            let nodes: Vec<StorageNode> = state
                .cluster()
                .nodes()
                .iter()
                .filter(|node| node.is_member())
                .cloned()
                .collect();
            (state.counters(), nodes, report.is_outdated(state))
        });
        collect_members(collector, &raft);
        collect_counters(collector, &counters);
        collect_redundancy(collector, report.stats());
        collector.gauge(
            "dfs_chunks_recomputing",
            "1 if the chunk metrics do not reflect the last change of a node or setting yet",
            u64::from(is_outdated),
        );
        // A copy, so that counting does not hold up the state machine.
        let sessions = raft.read_local(|state| state.cluster().sessions().clone());
        let sessions_max = controller.settings().sessions_max;
        collector.gauge(
            "dfs_credentials_at_session_limit",
            "Credentials that cannot open another session",
            sessions.credentials_at_limit(sessions_max).len() as u64,
        );
        collect_writers(collector, &leader);
        collect_leases(collector, &leader);
        collect_storage_nodes(collector, &leader, &nodes);
        let by_class = leader.redundancy().latest_classes();
        let classes =
            raft.read_local(|state| leader::nodes::classes::overview(&leader, state, &by_class));
        collect_classes(collector, &leader, &nodes, &classes.classes);
        collector.counter(
            "dfs_expired_files",
            "Files that expiry policies have removed since this node became the leader",
            leader.expiry().expired_files(),
        );
        collect_repair(collector, &leader, report.stats());
        collect_compaction(collector, &leader);
        collect_mirrors(collector, &raft);
        collect_erasure(
            collector,
            &leader,
            &raft.read_local(leader::chunks::stripes::totals),
        );
    });
}

/// Collects the metrics of mirrors and data backups. They are labeled with the id of the subvolume,
/// because its path would have to be read from disk.
fn collect_mirrors(collector: &mut MetricWriter<'_>, raft: &RaftHandle) {
    let now_ns = raft.now_ns();
    let mut sides = Vec::new();
    let mut problems = Vec::new();
    raft.read_local(|state| {
        for subvolume in state.namespace().mirrored_subvolumes() {
            let status = state
                .namespace()
                .mirror_status(subvolume, now_ns)
                .unwrap_or_default();
            for backup in &status.backups {
                for (problem, is_present) in [
                    ("failed", !backup.error.is_empty()),
                    ("damaged", backup.damage().is_some()),
                    ("unverified", status.is_unverified(backup)),
                ] {
                    let labels = [
                        ("subvolume", subvolume.id.to_string()),
                        ("repository", url_label(&backup.destination)),
                        ("problem", problem.to_owned()),
                    ];
                    problems.push((labels, u64::from(is_present)));
                }
            }
            let sources = status.sources().map(|(repository, source)| {
                let side = if repository.is_empty() {
                    "source"
                } else {
                    "backup"
                };
                (side, repository, source.progress)
            });
            for (side, repository, progress) in
                sources.chain([("target", "", status.target_progress())])
            {
                let labels = [
                    ("subvolume", subvolume.id.to_string()),
                    ("side", side.to_owned()),
                    ("repository", url_label(repository)),
                ];
                sides.extend(progress.map(|progress| (labels, progress)));
            }
        }
    });
    collector.gauges(
        "dfs_mirror_age_seconds",
        "Age of the last complete snapshot of a mirror or backup, or of its record if it has none",
        sides
            .iter()
            .map(|(labels, progress)| (labels.clone(), progress.age_ns(now_ns) as f64 / 1e9)),
    );
    collector.gauges(
        "dfs_mirror_overdue",
        "1 if the next snapshot of a mirror or backup is overdue",
        sides
            .iter()
            .map(|(labels, progress)| (labels.clone(), u64::from(progress.is_overdue(now_ns)))),
    );
    collector.gauges(
        "dfs_backup_problem",
        "1 if the backups to a repository have failed, are damaged or are unverified",
        problems,
    );
}

fn url_label(url: &str) -> String {
    url.replace(['"', '\\', '\n'], "_")
}

/// Collects the metrics that every metadata node exports.
fn collect_local(collector: &mut MetricWriter<'_>, raft: &RaftHandle) {
    let status = raft.status();
    // A leader that has lost its quorum keeps the Raft role but does not serve requests.
    let is_leader = raft.leadership().borrow().is_leader;
    let has_leader = is_leader
        || status
            .leader
            .is_some_and(|leader| leader.raft_id != status.me.raft_id);
    collector.gauge(
        "dfs_meta_is_leader",
        "1 if this node is the leader",
        u64::from(is_leader),
    );
    collector.gauge(
        "dfs_meta_has_leader",
        "1 if this node knows the current leader",
        u64::from(has_leader),
    );
    collector.counter(
        "dfs_refused_connections",
        "Authenticated connections that were refused at a limit",
        raft.credentials().connection_refusals().count(),
    );
    collector.gauge("dfs_meta_term", "Current Raft term", status.term);
    collector.gauge(
        "dfs_meta_log_index",
        "Index of the last Raft log entry",
        status.last_log_index,
    );
    collector.gauge(
        "dfs_meta_applied_index",
        "Index of the last applied Raft log entry",
        status.applied_index,
    );
    collector.gauge(
        "dfs_meta_log_bytes",
        "Size of the Raft log on disk",
        status.log_disk_bytes,
    );
    collect_store(collector, &raft.store_stats());
    match raft.disk_usage() {
        Ok(disk) => {
            collector.gauge(
                "dfs_meta_disk_free_bytes",
                "Free space in the file system of the data directory",
                disk.free_bytes,
            );
            collector.gauge(
                "dfs_meta_disk_size_bytes",
                "Size of the file system of the data directory",
                disk.total_bytes,
            );
        }
        Err(error) => {
            tracing::warn!(%error, "cannot determine the free space of the data directory")
        }
    }
}

fn collect_store(collector: &mut MetricWriter<'_>, stats: &StoreStats) {
    collector.gauge(
        "dfs_meta_store_bytes",
        "Disk space of the metadata store",
        stats.file_bytes,
    );
    collector.gauge(
        "dfs_meta_store_cache_bytes",
        "Memory used by the page cache of the store",
        stats.cache_bytes,
    );
    collector.counter(
        "dfs_meta_store_cache_hits",
        "Page reads served by the cache",
        stats.cache_hits,
    );
    collector.counter(
        "dfs_meta_store_cache_misses",
        "Page reads that went to the file",
        stats.cache_misses,
    );
    collector.gauge(
        "dfs_meta_overlay_bytes",
        "Memory used by changes that wait for the next checkpoint",
        stats.overlay_bytes,
    );
    collector.gauge(
        "dfs_meta_checkpoint_index",
        "Index of the last Raft log entry in the store",
        stats.checkpoint_index,
    );
    collector.counter(
        "dfs_meta_checkpoints",
        "Checkpoints written",
        stats.checkpoints,
    );
    collector.counter(
        "dfs_meta_checkpoint_seconds",
        "Time spent writing checkpoints",
        stats.checkpoint_time.as_secs_f64(),
    );
    collector.counter(
        "dfs_meta_apply_seconds",
        "Time spent applying log entries, which only one thread can do",
        stats.apply_time.as_secs_f64(),
    );
    collector.counter(
        "dfs_meta_apply_stall_seconds",
        "Time for which applying log entries waited for a checkpoint",
        stats.stall_time.as_secs_f64(),
    );
}

fn collect_members(collector: &mut MetricWriter<'_>, raft: &RaftHandle) {
    let members = raft.members();
    let label = |member: &MemberStatus| [("member", member.member.name.clone())];
    collector.gauges(
        "dfs_meta_member_reachable",
        "1 if the member responds to the leader",
        members
            .iter()
            .map(|member| (label(member), u64::from(member.reachable))),
    );
    collector.gauges(
        "dfs_meta_member_lag_entries",
        "Log entries by which the member lags behind the leader",
        members.iter().map(|member| (label(member), member.lag)),
    );
    collector.gauges(
        "dfs_meta_member_log_overruns",
        "Times that the log kept for the member has exceeded its limit since the member last caught up",
        members.iter().map(|member| (label(member), member.log_overruns)),
    );
}

fn collect_redundancy(collector: &mut MetricWriter<'_>, redundancy: &RedundancyStats) {
    collector.gauges(
        "dfs_chunks",
        "Referenced chunks by number of live replicas",
        LIVE_REPLICA_LABELS
            .iter()
            .zip(&redundancy.by_live)
            .map(|(live, totals)| ([("live_replicas", *live)], totals.chunks)),
    );
    collector.gauge(
        "dfs_chunks_missing",
        "Referenced chunks without a live replica, which are unreadable",
        redundancy.missing,
    );
    collector.gauge(
        "dfs_chunks_endangered",
        "Referenced chunks with a single live replica",
        redundancy.endangered,
    );
    collector.gauge(
        "dfs_chunks_under_replicated",
        "Referenced chunks with fewer live replicas than the replication factor, but at least \
         one",
        redundancy.under_replicated,
    );
}

fn collect_counters(collector: &mut MetricWriter<'_>, counters: &ClusterCounters) {
    collector.gauge(
        "dfs_inodes",
        "Files, directories and other inodes",
        counters.inodes,
    );
    collector.gauge(
        "dfs_files_bytes",
        "Logical size of all referenced chunks",
        counters.file_bytes,
    );
    collector.gauge("dfs_sessions", "Client sessions", counters.sessions);
    collector.gauge(
        "dfs_snapshots_bytes",
        "Raw space that snapshots use, but no file",
        counters.snapshot_replica_bytes,
    );
    collector.gauge(
        "dfs_trash_bytes",
        "Raw space used only by the trash",
        counters.trash_replica_bytes,
    );
    collector.gauge(
        "dfs_garbage_bytes",
        "Raw space awaiting garbage collection",
        counters.garbage_replica_bytes,
    );
}

fn collect_writers(collector: &mut MetricWriter<'_>, leader: &leader::Leader) {
    collector.gauge(
        "dfs_files_being_written",
        "Files with uncommitted chunks, as of the last session renewals",
        leader.sessions().files_being_written(),
    );
    collector.gauge(
        "dfs_name_reservations",
        "Names of files that are created but not committed yet",
        leader.reservations().count(),
    );
}

fn collect_leases(collector: &mut MetricWriter<'_>, leader: &leader::Leader) {
    let stats = leader.leases().stats();
    collector.gauge(
        "dfs_exclusive_leases",
        "Directories that one client has exclusively",
        stats.exclusive,
    );
    collector.gauge(
        "dfs_leases",
        "Leases of clients on directories and inodes",
        stats.leases,
    );
    collector.gauge(
        "dfs_lease_holders",
        "Clients that use their leases, and that changes wait for",
        stats.active_holders,
    );
    collector.gauge(
        "dfs_lease_limited_holders",
        "Clients that have used up their share of a crowded lease table",
        stats.limited_holders,
    );
    collector.gauge(
        "dfs_lease_contended_inodes",
        "Directories, files and names whose leases are withheld because several clients use them while they change",
        stats.contended,
    );
    collector.counter(
        "dfs_lease_recalls",
        "Names and inodes recalled from clients",
        stats.recalls,
    );
    collector.counter(
        "dfs_lease_wait_seconds",
        "Time for which changes waited for recalls",
        stats.delay.as_secs_f64(),
    );
}

fn collect_storage_nodes(
    collector: &mut MetricWriter<'_>,
    leader: &leader::Leader,
    nodes: &[StorageNode],
) {
    let stats = leader::stats::node_stats(leader, nodes);
    // The name of a removed node can be used again, with a new id.
    let label = |node: &StorageNode| [("node", node.name.clone()), ("id", node.id.to_string())];
    let nodes_with_stats = || nodes.iter().zip(&stats);
    collector.gauges(
        "dfs_node_state",
        "1 for the current state of the storage node",
        nodes.iter().map(|node| {
            let [name, id] = label(node);
            ([name, id, ("state", node.state().to_string())], 1_u64)
        }),
    );
    collector.gauges(
        "dfs_node_last_seen_seconds",
        "Time since the last heartbeat of the storage node",
        nodes_with_stats().map(|(node, stats)| (label(node), stats.last_seen.as_secs_f64())),
    );
    collector.gauges(
        "dfs_node_used_bytes",
        "Space used by chunks on the storage node",
        nodes_with_stats().map(|(node, stats)| (label(node), stats.used_bytes)),
    );
    collector.gauges(
        "dfs_node_capacity_bytes",
        "Capacity of the storage node",
        nodes_with_stats().map(|(node, stats)| (label(node), stats.capacity_bytes)),
    );
}

fn collect_classes(
    collector: &mut MetricWriter<'_>,
    leader: &leader::Leader,
    nodes: &[StorageNode],
    classes: &[v1::ClassStatus],
) {
    let stats = leader::stats::node_stats(leader, nodes);
    let sum = |class: &v1::ClassStatus, size: fn(&NodeStats) -> u64| {
        let live = nodes.iter().zip(&stats).filter(|(node, _)| {
            let is_in_class = node.class.is_some_and(|own| own.as_str() == class.name);
            is_in_class && node.state() != NodeState::Dead
        });
        live.map(|(_, stats)| size(stats))
            .fold(0, u64::saturating_add)
    };
    let mut gauges = |name: &str, help: &str, value: &dyn Fn(&v1::ClassStatus) -> u64| {
        let series = classes
            .iter()
            .map(|class| ([("class", class.name.clone())], value(class)));
        collector.gauges(name, help, series);
    };
    gauges(
        "dfs_class_used_bytes",
        "Space used by chunks on the nodes of the storage class that are not dead",
        &|class| sum(class, |stats| stats.used_bytes),
    );
    gauges(
        "dfs_class_capacity_bytes",
        "Capacity of the nodes of the storage class that are not dead",
        &|class| sum(class, |stats| stats.capacity_bytes),
    );
    gauges(
        "dfs_class_incoming_bytes",
        "Logical size of the chunks that have yet to move to the storage class",
        &|class| class.incoming.unwrap_or_default().bytes,
    );
    gauges(
        "dfs_class_lost_on_failure_bytes",
        "Logical size of the chunks that cannot be read without the storage class; 0 unless a \
         policy names a class",
        &|class| class.lost_on_failure.unwrap_or_default().bytes,
    );
    gauges(
        "dfs_class_unmet",
        "1 if the storage class cannot take the chunks that a policy assigns to it",
        &|class| u64::from(!class.problem.is_empty()),
    );
}

fn collect_repair(
    collector: &mut MetricWriter<'_>,
    leader: &leader::Leader,
    redundancy: &RedundancyStats,
) {
    let is_out_of_space = redundancy.missing_replicas > 0 && leader.repair().is_out_of_space();
    let jobs = leader.jobs().table();
    collector.gauge(
        "dfs_repair_missing_replicas",
        "Missing replicas that have a live source",
        redundancy.missing_replicas,
    );
    collector.gauge(
        "dfs_repair_active_replicas",
        "Repair jobs in progress",
        jobs.count(JobKind::Repair) as u64,
    );
    collector.gauge(
        "dfs_repair_out_of_space",
        "1 if a missing replica fits on no storage node",
        u64::from(is_out_of_space),
    );
    collector.counter(
        "dfs_repair_record_reads",
        "Chunk records read to find and to plan repairs since this node became the leader",
        leader.redundancy().reads(),
    );
    let (replicas, bytes) = jobs.meter(JobKind::Repair).totals();
    collector.counter(
        "dfs_repair_replicas",
        "Replicas repaired since this node became the leader",
        replicas,
    );
    collector.counter(
        "dfs_repair_bytes",
        "Bytes repaired since this node became the leader",
        bytes,
    );
}

fn collect_compaction(collector: &mut MetricWriter<'_>, leader: &leader::Leader) {
    let backlog_files = leader.compactor().backlog();
    let jobs = leader.jobs().table();
    let (committed, bytes) = jobs.meter(JobKind::Compaction).totals();
    collector.counter(
        "dfs_meta_compaction_jobs",
        "Compaction jobs committed since this node became the leader",
        committed,
    );
    collector.counter(
        "dfs_meta_compaction_bytes",
        "Bytes per replica written by the committed compaction jobs",
        bytes,
    );
    collector.counter(
        "dfs_meta_compaction_failures",
        "Compaction jobs that failed or expired since this node became the leader",
        jobs.failures(JobKind::Compaction),
    );
    collector.gauge(
        "dfs_meta_compaction_backlog_files",
        "Files that wait to be examined or compacted",
        backlog_files,
    );
}

fn collect_erasure(
    collector: &mut MetricWriter<'_>,
    leader: &leader::Leader,
    totals: &v1::ErasureTotals,
) {
    collector.gauge("dfs_meta_stripes", "Erasure-coded stripes", totals.stripes);
    let kinds = [
        ("data", totals.data_bytes),
        ("parity", totals.parity_bytes),
        ("dead", totals.dead_bytes),
        ("replicated", totals.replicated_bytes),
    ];
    collector.gauges(
        "dfs_meta_erasure_bytes",
        "Bytes of data, parity and deleted data in stripes, and of data that awaits encoding",
        kinds
            .into_iter()
            .map(|(kind, bytes)| ([("kind", kind)], bytes)),
    );
    let jobs = leader.jobs().table();
    collector.counter(
        "dfs_meta_erasure_converted_bytes",
        "Bytes of data that were encoded, repacked or replicated again since this node became the \
         leader",
        jobs.meter(JobKind::Encoding).totals().1,
    );
    collector.counter(
        "dfs_meta_erasure_failures",
        "Jobs of that conversion that failed or expired since this node became the leader",
        jobs.failures(JobKind::Encoding),
    );
}
