//! Figures of this node, and those of the cluster while it leads. They are those of `dfsctl status`. Nothing here takes
//! longer the more files there are.

use dfs_proto::status::RpcError;
use dfs_daemon::metrics::{Registry, MetricWriter, register_collector};

use crate::{
    leader,
    fsm::{Counters, Node},
    raft,
};

/// Names of the classes of [`Counters::by_live`].
const LIVE_COPIES: [&str; 5] = ["0", "1", "2", "3", "4+"];

/// Adds the figures of this node to `registry`.
pub(crate) fn register(registry: &mut Registry, raft: raft::RaftHandle, control: leader::Controller) {
    register_collector(registry, move |sheet| {
        own(sheet, &raft);
        if !raft.leadership().borrow().is_leader {
            return;
        }
        let (counters, nodes) = raft.read_local(|state| {
            let nodes: Vec<Node> = state
                .nodes()
                .filter(|node| node.is_member())
                .cloned()
                .collect();
            (state.counters(), nodes)
        });
        members(sheet, &raft);
        stored(sheet, &counters);
        if let Err(error) =
            storage(sheet, &control, &nodes).and_then(|()| repair(sheet, &control, &counters))
        {
            tracing::debug!(%error, "this node has just ceased to lead");
        }
    });
}

/// Every metadata node has these.
fn own(sheet: &mut MetricWriter<'_>, raft: &raft::RaftHandle) {
    let status = raft.status();
    // A leader without a majority keeps its role, and takes itself for the leader, but does not serve.
    let is_leader = raft.leadership().borrow().is_leader;
    let has_leader = is_leader
        || status
            .leader
            .is_some_and(|leader| leader.raft_id != status.me.raft_id);
    sheet.gauge(
        "dfs_meta_is_leader",
        "1 on the metadata node that leads",
        u64::from(is_leader),
    );
    sheet.gauge(
        "dfs_meta_has_leader",
        "1 if this node knows a leader",
        u64::from(has_leader),
    );
    sheet.gauge(
        "dfs_meta_term",
        "Raft term, which grows with every election",
        status.term,
    );
    sheet.gauge(
        "dfs_meta_log_index",
        "Last entry in the Raft log",
        status.last_log_index,
    );
    sheet.gauge(
        "dfs_meta_applied_index",
        "Last entry of the Raft log that was applied",
        status.applied_index,
    );
    sheet.gauge(
        "dfs_meta_log_bytes",
        "Size of the Raft log on disk",
        status.log_disk_bytes,
    );
    match raft
        .snapshot_bytes()
        .and_then(|snapshot| Ok((snapshot, raft.disk_space()?)))
    {
        Ok((snapshot, (free, total))) => {
            sheet.gauge(
                "dfs_meta_snapshot_bytes",
                "Size of the newest snapshot on disk",
                snapshot,
            );
            sheet.gauge(
                "dfs_meta_disk_free_bytes",
                "Free space on the disk of this metadata node",
                free,
            );
            sheet.gauge(
                "dfs_meta_disk_size_bytes",
                "Size of the disk of this metadata node",
                total,
            );
        }
        Err(error) => tracing::warn!(%error, "cannot tell how much space the data directory has"),
    }
}

fn members(sheet: &mut MetricWriter<'_>, raft: &raft::RaftHandle) {
    let members = raft.members();
    let label = |member: &raft::MemberStatus| [("member", member.member.name.clone())];
    sheet.gauges(
        "dfs_meta_member_reachable",
        "1 if the metadata node answers the leader",
        members
            .iter()
            .map(|member| (label(member), u64::from(member.reachable))),
    );
    sheet.gauges(
        "dfs_meta_member_lag_entries",
        "Log entries that the metadata node lacks compared to the leader",
        members.iter().map(|member| (label(member), member.lag)),
    );
}

fn stored(sheet: &mut MetricWriter<'_>, counters: &Counters) {
    sheet.gauges(
        "dfs_chunks",
        "Chunks of files, by number of live copies",
        LIVE_COPIES
            .iter()
            .zip(&counters.by_live)
            .map(|(live, figure)| ([("live_copies", *live)], figure.chunks)),
    );
    sheet.gauge(
        "dfs_chunks_missing",
        "Chunks of files without a live copy: they cannot be read",
        counters.missing,
    );
    sheet.gauge(
        "dfs_chunks_endangered",
        "Chunks of files with one live copy left",
        counters.endangered,
    );
    sheet.gauge(
        "dfs_chunks_under_replicated",
        "Chunks of files with a live copy, but fewer than wanted",
        counters.under_replicated,
    );
    sheet.gauge(
        "dfs_inodes",
        "Files, directories and other inodes",
        counters.inodes,
    );
    sheet.gauge(
        "dfs_files_bytes",
        "Size of all chunks of files, counting one copy",
        counters.published_bytes,
    );
    sheet.gauge(
        "dfs_files_being_written",
        "File versions that are being written",
        counters.pending,
    );
    sheet.gauge("dfs_sessions", "Sessions of clients", counters.sessions);
    sheet.gauge(
        "dfs_trash_bytes",
        "Space that removed files take until the trash is emptied",
        counters.trash_copy_bytes,
    );
    sheet.gauge(
        "dfs_garbage_bytes",
        "Space that is about to be freed",
        counters.garbage_copy_bytes,
    );
}

fn storage(
    sheet: &mut MetricWriter<'_>,
    control: &leader::Controller,
    nodes: &[Node],
) -> Result<(), RpcError> {
    let figures = control.figures(nodes)?;
    // A node that lost its disk has a successor with the same name.
    let label = |node: &Node| [("node", node.name.clone()), ("id", node.id.to_string())];
    let each = || nodes.iter().zip(&figures);
    sheet.gauges(
        "dfs_node_state",
        "1 for the state that the storage node is in",
        nodes.iter().map(|node| {
            let [name, id] = label(node);
            ([name, id, ("state", node.state().to_string())], 1_u64)
        }),
    );
    sheet.gauges(
        "dfs_node_silent_seconds",
        "Time since the last heartbeat of the storage node",
        each().map(|(node, figures)| (label(node), figures.last_seen.as_secs_f64())),
    );
    sheet.gauges(
        "dfs_node_used_bytes",
        "Bytes of chunks on the storage node",
        each().map(|(node, figures)| (label(node), figures.used_bytes)),
    );
    sheet.gauges(
        "dfs_node_capacity_bytes",
        "Bytes of chunks that the storage node can hold",
        each().map(|(node, figures)| (label(node), figures.capacity_bytes)),
    );
    Ok(())
}

fn repair(
    sheet: &mut MetricWriter<'_>,
    control: &leader::Controller,
    counters: &Counters,
) -> Result<(), RpcError> {
    let figures = control.repair_figures(counters)?;
    sheet.gauge(
        "dfs_repair_lacking_copies",
        "Missing copies that can be made from a live one",
        figures.missing,
    );
    sheet.gauge(
        "dfs_repair_active_copies",
        "Copies that are being made",
        figures.active,
    );
    sheet.gauge(
        "dfs_repair_no_room",
        "1 if no storage node has room for a missing copy",
        u64::from(figures.out_of_space),
    );
    let (copies, bytes) = figures.completed;
    sheet.counter(
        "dfs_repair_copies",
        "Copies made since this node leads",
        copies,
    );
    sheet.counter(
        "dfs_repair_bytes",
        "Bytes of the copies made since this node leads",
        bytes,
    );
    Ok(())
}
