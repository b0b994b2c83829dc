//! Figures of this node. Those of its disks are what the last heartbeat has said, because a disk that hangs must not
//! silence the metrics too.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use dfs_common::disk::{DiskReport, ScrubPass};
use dfs_proto::metrics::{Registry, Sheet, figures};

use crate::node::Node;

/// Adds the figures of `node` to `registry`.
pub(crate) fn register(registry: &mut Registry, node: &Arc<Node>) {
    let node = node.clone();
    figures(registry, move |sheet| {
        let (reports, answered) = node.last_heartbeat();
        if let Some(answered) = answered {
            sheet.gauge(
                "dfs_storage_heartbeat_age_seconds",
                "Time since the metadata leader has answered a heartbeat of this node",
                answered.elapsed().as_secs_f64(),
            );
        }
        disks(sheet, &reports);
        scrubs(sheet, &reports);
        syncs(sheet, &node);
        let counter = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let counters = &node.counters;
        sheet.counter(
            "dfs_storage_written_bytes",
            "Bytes of chunks stored",
            counter(&counters.bytes_written),
        );
        let help = "Bytes of chunks sent to readers and to other nodes";
        sheet.counter(
            "dfs_storage_read_bytes",
            help,
            counter(&counters.bytes_read),
        );
        let help = "Bytes sent to other nodes to replace or move copies";
        sheet.counter(
            "dfs_storage_repair_sent_bytes",
            help,
            counter(&counters.repair_bytes),
        );
    });
}

fn label(report: &DiskReport) -> [(&'static str, &str); 1] {
    [("disk", &report.path)]
}

fn disks(sheet: &mut Sheet<'_>, reports: &[DiskReport]) {
    sheet.gauges(
        "dfs_disk_serving",
        "1 if the data directory is in service, 0 if it has failed",
        reports
            .iter()
            .map(|report| (label(report), u64::from(report.failure.is_none()))),
    );
    let mut each = |name, help, value: fn(&DiskReport) -> u64| {
        sheet.gauges(
            name,
            help,
            reports.iter().map(|report| (label(report), value(report))),
        );
    };
    each(
        "dfs_disk_used_bytes",
        "Bytes of chunks in the data directory",
        |report| report.used_bytes,
    );
    each(
        "dfs_disk_capacity_bytes",
        "Bytes of chunks that fit into the data directory",
        |report| report.capacity_bytes,
    );
    each(
        "dfs_disk_chunks",
        "Chunks in the data directory",
        |report| report.chunk_count,
    );
    each(
        "dfs_disk_quarantined_copies",
        "Bad copies that were set aside",
        |report| report.quarantined.0,
    );
}

/// The pass in progress, or the last one.
fn pass(report: &DiskReport) -> ScrubPass {
    let scrub = &report.scrub;
    match scrub.last {
        Some(last) if scrub.started_ns == 0 => last,
        _ => ScrubPass {
            chunks: scrub.chunks,
            bad: scrub.bad,
            ..ScrubPass::default()
        },
    }
}

fn scrubs(sheet: &mut Sheet<'_>, reports: &[DiskReport]) {
    sheet.gauges(
        "dfs_disk_scrub_chunks",
        "Chunks verified by the current scrub, or by the last one if none is running",
        reports
            .iter()
            .map(|report| (label(report), pass(report).chunks)),
    );
    sheet.gauges(
        "dfs_disk_scrub_bad_copies",
        "Bad copies found by the current scrub, or by the last one if none is running",
        reports
            .iter()
            .map(|report| (label(report), pass(report).bad)),
    );
    sheet.gauges(
        "dfs_disk_scrub_end_timestamp_seconds",
        "End of the last complete scrub, seconds since the Unix epoch",
        reports
            .iter()
            .filter_map(|report| Some((label(report), report.scrub.last?.ended_ns as f64 / 1e9))),
    );
}

fn syncs(sheet: &mut Sheet<'_>, node: &Node) {
    let disks: Vec<_> = node
        .disks
        .iter()
        .map(|disk| (disk.path().display().to_string(), disk.syncs()))
        .collect();
    sheet.histograms(
        "dfs_disk_sync_duration_seconds",
        "Time to make a chunk durable after its last byte was written",
        disks.iter().map(|(path, syncs)| ([("disk", path)], *syncs)),
    );
}
