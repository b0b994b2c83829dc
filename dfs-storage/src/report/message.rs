//! Builds the heartbeat request, including the pages of a full chunk report, in which the node
//! lists all its replicas for the metadata leader.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use dfs_os::{atomic_file, clock::unix_now_ns};
use dfs_proto::{
    convert::id_bytes,
    status::RpcError,
    v1::{self, ChunkReportPage, ChunkReportRequest, HeartbeatRequest, QuarantinedReplica},
};
use dfs_types::{ChunkId, NodeId, chunk_digest::ChunkRangeDigest, disk_report::DiskReport};
use tokio::time::Instant;

use crate::{
    chunk_report::CorruptReplica,
    engine::{ChunkEntry, ChunkPage, EngineError, SpaceUsage},
    node::StorageNode,
    scrub::Scrubber,
};

/// If an operation on a disk has made no progress for this long, its waiting time is reported as
/// the disk's latency. Otherwise the latency is the median of the completed syncs, by which a hung
/// disk would look healthy.
const REPORTED_STALL_MIN: Duration = Duration::from_secs(10);

/// Maximum number of chunks per full-report page, regardless of the leader's request.
const PAGE_MAX: u32 = 8192;

/// A full-report page requested by the leader.
#[derive(Debug)]
pub(super) struct ListedPage {
    pub(super) report_id: u64,
    pub(super) after: Option<ChunkId>,
    /// The digest of the chunk ids that the leader expects in this page.
    pub(super) recorded: Option<ChunkRangeDigest>,
    pub(super) page: Result<PageListing, RpcError>,
}

/// What the volumes have in the range of a page.
#[derive(Debug)]
pub(super) enum PageListing {
    /// Exactly the chunks that the leader expects.
    Matches,
    Differs(ChunkPage),
}

/// Lists a page for `request`, and queues the damaged replicas that it finds for verification.
/// Chunk files are opened only if the ids differ from those in `recorded`: the leader then needs
/// the upload ids and lengths in their footers, which cost a hard disk a seek each.
///
/// # Errors
/// A volume failed.
pub(super) async fn list_page(
    node: &StorageNode,
    request: &ChunkReportRequest,
    after: Option<ChunkId>,
    recorded: Option<ChunkRangeDigest>,
) -> Result<PageListing, EngineError> {
    let volumes = node.volumes();
    let limit = request.limit.clamp(1, PAGE_MAX) as usize;
    // A merged listing of several volumes may have fewer than `limit` chunks, and end before the
    // range that the leader's digest covers. `fill` continues the listing until the page is full.
    let list_ids = |after, limit| volumes.list_ids_only(after, limit);
    let mut page = ChunkPage::fill(after, limit, list_ids).await?;
    let matches = recorded.is_some_and(|recorded| page.has_digest(recorded));
    if !matches && !request.ids_only {
        page = ChunkPage::fill(after, limit, |after, limit| volumes.list(after, limit)).await?;
    }
    for id in &page.damaged {
        tracing::warn!(chunk = %id, "replica is damaged; queued for verification");
        node.verify_queue().suspect(*id);
    }
    Ok(if matches {
        PageListing::Matches
    } else {
        PageListing::Differs(page)
    })
}

impl ListedPage {
    /// Applies recent changes to the page and converts it to its wire form. Call this after taking
    /// the incremental report of the same heartbeat.
    ///
    /// Returns `None` if a page other than the last has become empty: the leader could not tell
    /// where it ended, so it must be listed again.
    fn to_wire(&self, node: &StorageNode) -> Option<ChunkReportPage> {
        let mut wire = ChunkReportPage {
            after: self
                .after
                .map(|id| id_bytes(id.as_bytes()))
                .unwrap_or_default(),
            report_id: self.report_id,
            matches: true,
            ..ChunkReportPage::default()
        };
        // A page that matches needs no update with recent changes. The leader changes none of its
        // records for such a page, so the page cannot undo a newer change in the incremental
        // report.
        let PageListing::Differs(page) = self.page.as_ref().ok()? else {
            return Some(wire);
        };
        let mut page = page.clone();
        node.changes().update_page(&mut page, self.after);
        if page.chunks.is_empty() && !page.last {
            return None;
        }
        wire.matches = self
            .recorded
            .is_some_and(|recorded| page.has_digest(recorded));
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
    let overloaded = node.budgets().uploads().sample_overload(Instant::now());
    let shortage = node
        .credentials()
        .connection_refusals()
        .shortage(Instant::now());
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
        overloaded_ms: u64::try_from(overloaded.as_millis()).unwrap_or(u64::MAX),
        connection_shortage_ms: u64::try_from(shortage.as_millis()).unwrap_or(u64::MAX),
        version: env!("CARGO_PKG_VERSION").to_owned(),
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
