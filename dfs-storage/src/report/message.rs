//! Builds the heartbeat request.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use dfs_os::{atomic_file, clock::unix_now_ns};
use dfs_proto::{
    convert::id_bytes,
    status::RpcError,
    v1::{self, ChunkReportPage, HeartbeatRequest, QuarantinedReplica},
};
use dfs_types::{ChunkId, NodeId, chunk_digest::ChunkRangeDigest, disk_report::DiskReport};
use tokio::time::Instant;

use crate::{
    chunk_report::CorruptReplica,
    engine::{ChunkEntry, ChunkPage, EngineError, SpaceUsage},
    node::StorageNode,
    scrub::Scrubber,
};

/// Time without progress from which a call counts as the latency of its disk. The median of the completed
/// syncs would let a hung disk look healthy.
const REPORTED_STALL_MIN: Duration = Duration::from_secs(10);

/// A full-report page requested by the leader.
#[derive(Debug)]
pub(super) struct ListedPage {
    pub(super) report_id: u64,
    pub(super) after: Option<ChunkId>,
    /// The digest of the chunks that the leader expects.
    pub(super) recorded: Option<ChunkRangeDigest>,
    pub(super) page: Result<ChunkPage, RpcError>,
}

impl ListedPage {
    /// Applies recent changes to the page and converts it to its wire form. Call this after taking
    /// the incremental report of the same heartbeat.
    ///
    /// Returns `None` if a page other than the last has become empty: the leader could not tell
    /// where it ended, so it must be listed again.
    fn to_wire(&self, node: &StorageNode) -> Option<ChunkReportPage> {
        let mut page = self.page.as_ref().ok()?.clone();
        node.changes().update_page(&mut page, self.after);
        if page.chunks.is_empty() && !page.last {
            return None;
        }
        let mut wire = ChunkReportPage {
            after: self
                .after
                .map(|id| id_bytes(id.as_bytes()))
                .unwrap_or_default(),
            report_id: self.report_id,
            matches: self
                .recorded
                .is_some_and(|recorded| page.has_digest(recorded)),
            ..ChunkReportPage::default()
        };
        if !wire.matches {
            wire.chunks = wire_entries(&page.chunks);
            wire.last = page.last;
        }
        Some(wire)
    }
}

pub(super) fn heartbeat(
    node: &StorageNode,
    usage: SpaceUsage,
    unreachable: &[NodeId],
    listed: Option<&ListedPage>,
) -> Result<HeartbeatRequest, RpcError> {
    let member = node.member()?;
    let report = node.changes().next_report();
    let listed = listed.and_then(|listed| listed.to_wire(node));
    let (load, uptime) = node.stats().load();
    Ok(HeartbeatRequest {
        node_id: member.node.0,
        incarnation: node.incarnation(),
        capacity_bytes: usage.capacity_bytes,
        used_bytes: usage.used_bytes,
        chunk_count: usage.chunks,
        added: wire_entries(&report.added),
        removed: wire_ids(&report.removed),
        deleted: wire_ids(&report.deleted),
        unreachable: unreachable.iter().map(|node| node.0).collect(),
        report_seq: report.seq,
        active_streams: node.stats().active_streams(),
        full_report: listed,
        quarantined: report
            .quarantined
            .iter()
            .map(|replica| quarantined(replica))
            .collect(),
        disk_events: report.events.iter().map(Into::into).collect(),
        now_ns: unix_now_ns(),
        load: Some((&load).into()),
        uptime_ms: u64::try_from(uptime.as_millis()).unwrap_or(u64::MAX),
        ..HeartbeatRequest::default()
    })
}

fn quarantined(replica: &CorruptReplica) -> QuarantinedReplica {
    QuarantinedReplica {
        chunk_id: id_bytes(replica.id.as_bytes()),
        disk_id: id_bytes(replica.disk.as_bytes()),
        disk: replica.path.clone(),
        reason: replica.reason.clone(),
    }
}

/// Builds a report for each volume. Blocks on `statvfs`.
pub(super) fn disk_reports(scrubbers: &[Arc<Scrubber>]) -> Vec<DiskReport> {
    scrubbers
        .iter()
        .map(|scrubber| disk_report(scrubber))
        .collect()
}

fn disk_report(scrubber: &Scrubber) -> DiskReport {
    let volume = scrubber.volume();
    let stats = volume.with_engine(|engine| {
        let file_system = atomic_file::file_system_usage(volume.path())
            .map_err(|error| EngineError::io("query the free space of", volume.path(), error))?;
        Ok((engine.usage()?, engine.quarantine_size(), Some(file_system)))
    });
    // A failing volume is reported as empty for the few seconds until it goes offline.
    let (usage, quarantined, file_system) = stats.unwrap_or_default();
    let stall = volume.stall_duration(Instant::now());
    let latency = if stall >= REPORTED_STALL_MIN {
        Some(stall)
    } else {
        volume.median_sync_latency()
    };
    DiskReport {
        id: volume.id(),
        path: volume.path().display().to_string(),
        failure: volume.offline_reason(),
        read_only: volume.is_read_only(),
        capacity_bytes: usage.capacity_bytes,
        used_bytes: usage.used_bytes,
        chunk_count: usage.chunks,
        quarantined,
        scrub: scrubber.report(),
        file_system,
        load: Some(volume.queue().load()),
        sync_latency_ms: latency.map_or(0, |latency| {
            u64::try_from(latency.as_millis())
                .unwrap_or(u64::MAX)
                .max(1)
        }),
    }
}

fn wire_entries(chunks: &[ChunkEntry]) -> Vec<v1::ChunkEntry> {
    chunks.iter().copied().map(Into::into).collect()
}

fn wire_ids(ids: &[ChunkId]) -> Vec<Bytes> {
    ids.iter().map(|id| id_bytes(id.as_bytes())).collect()
}
