//! Prometheus metrics of a storage node. Volume stats come from the last heartbeat, so a hung disk
//! cannot block a scrape.

use std::{sync::Arc, time::Duration};

use dfs_process::metrics::{MetricWriter, Registry, register_collector};
use dfs_types::disk_report::{DiskReport, ScrubPass};

use crate::{engine::IoCounters, io_queue::IO_CLASSES, node::StorageNode};

/// Maximum age of the last heartbeat response on a node that reports itself as ready. It equals the
/// default `--dead-timeout`.
const READY_HEARTBEAT_AGE_MAX: Duration = Duration::from_secs(30);

/// Succeeds if `node` has registered and the leader responds to its heartbeats.
pub(crate) fn check_ready(node: &StorageNode) -> Result<(), &'static str> {
    let (_, last_response) = node.last_heartbeat();
    match last_response {
        None => Err("this node has not registered with the metadata leader yet"),
        Some(time) if time.elapsed() > READY_HEARTBEAT_AGE_MAX => {
            Err("the metadata leader does not respond to heartbeats")
        }
        Some(_) => Ok(()),
    }
}

/// Registers the metrics of `node`.
pub(crate) fn register(registry: &mut Registry, node: &Arc<StorageNode>) {
    let node = node.clone();
    register_collector(registry, move |collector| {
        let (reports, last_response) = node.last_heartbeat();
        if let Some(last_response) = last_response {
            collector.gauge(
                "dfs_storage_heartbeat_age_seconds",
                "Time since the metadata leader last responded to a heartbeat from this node",
                last_response.elapsed().as_secs_f64(),
            );
        }
        write_disk_metrics(collector, &reports);
        write_scrub_metrics(collector, &reports);
        write_sync_metrics(collector, &node);
        write_io_metrics(collector, &node);
        write_queue_metrics(collector, &node);
        let uploads = node.budgets().uploads();
        let help = "Uploads that wait for their turn";
        collector.gauge("dfs_storage_waiting_uploads", help, uploads.waiting());
        let help = "Uploads that were refused because the node was busy";
        collector.counter("dfs_storage_refused_uploads", help, uploads.refused());
        collector.counter(
            "dfs_refused_connections",
            "Authenticated connections that were refused at a limit",
            node.credentials().connection_refusals().count(),
        );
        let stats = node.stats();
        collector.counter(
            "dfs_storage_written_bytes",
            "Bytes of chunks stored",
            stats.bytes_written(),
        );
        let help = "Bytes of chunks sent to readers and to other nodes";
        collector.counter("dfs_storage_read_bytes", help, stats.bytes_read());
        let help = "Bytes sent to other nodes to repair or move replicas";
        collector.counter("dfs_storage_repair_sent_bytes", help, stats.repair_bytes());
        let help = "Bytes decoded from stripes for readers that could not use a chunk's own node";
        collector.counter("dfs_storage_decoded_bytes", help, stats.decoded_bytes());
        let help = "Bytes of full chunk reports and of the leader's requests for them";
        collector.counter("dfs_storage_chunk_report_bytes", help, stats.report_bytes());
        let help = "Full chunk reports that were completed";
        collector.counter("dfs_storage_chunk_reports", help, stats.reports());
    });
}

fn label(report: &DiskReport) -> [(&'static str, &str); 1] {
    [("disk", &report.path)]
}

fn write_disk_metrics(collector: &mut MetricWriter<'_>, reports: &[DiskReport]) {
    collector.gauges(
        "dfs_disk_serving",
        "1 if the data directory is in service, 0 if it has failed",
        reports
            .iter()
            .map(|report| (label(report), u64::from(report.failure.is_none()))),
    );
    let mut write_gauge = |name, help, value: fn(&DiskReport) -> u64| {
        collector.gauges(
            name,
            help,
            reports.iter().map(|report| (label(report), value(report))),
        );
    };
    write_gauge(
        "dfs_disk_read_only",
        "1 if the data directory only serves reads",
        |report| report.read_only.into(),
    );
    write_gauge(
        "dfs_disk_used_bytes",
        "Bytes of chunks in the data directory",
        |report| report.used_bytes,
    );
    write_gauge(
        "dfs_disk_capacity_bytes",
        "Capacity of the data directory for chunks",
        |report| report.capacity_bytes,
    );
    write_gauge(
        "dfs_disk_chunks",
        "Chunks in the data directory",
        |report| report.chunk_count,
    );
    write_gauge(
        "dfs_disk_quarantined_replicas",
        "Corrupt replicas in quarantine",
        |report| report.quarantined.0,
    );
}

/// Returns the pass in progress, or the last one.
fn current_or_last_pass(report: &DiskReport) -> ScrubPass {
    let scrub = &report.scrub;
    match scrub.last {
        Some(last) if scrub.started_ns == 0 => last,
        _ => ScrubPass {
            chunks: scrub.chunks,
            bad: scrub.corrupt,
            ..ScrubPass::default()
        },
    }
}

fn write_scrub_metrics(collector: &mut MetricWriter<'_>, reports: &[DiskReport]) {
    collector.gauges(
        "dfs_disk_scrub_chunks",
        "Chunks verified by the current scrub, or by the last one if none is running",
        reports
            .iter()
            .map(|report| (label(report), current_or_last_pass(report).chunks)),
    );
    collector.gauges(
        "dfs_disk_scrub_corrupt_replicas",
        "Corrupt replicas found by the current scrub, or by the last one if none is running",
        reports
            .iter()
            .map(|report| (label(report), current_or_last_pass(report).bad)),
    );
    collector.gauges(
        "dfs_disk_scrub_end_timestamp_seconds",
        "End of the last complete scrub, seconds since the Unix epoch",
        reports
            .iter()
            .filter_map(|report| Some((label(report), report.scrub.last?.ended_ns as f64 / 1e9))),
    );
}

fn total(node: &StorageNode, counter: fn(&IoCounters) -> u64) -> u64 {
    node.volumes()
        .iter()
        .map(|volume| counter(volume.counters()))
        .sum()
}

fn write_io_metrics(collector: &mut MetricWriter<'_>, node: &StorageNode) {
    collector.counter(
        "dfs_storage_disk_written_bytes",
        "Bytes written to chunk files and segments, in whole pages",
        total(node, IoCounters::written_bytes),
    );
    collector.counter(
        "dfs_storage_data_syncs",
        "Syncs of chunk data: one per group commit or chunk file",
        total(node, IoCounters::data_syncs),
    );
    collector.counter(
        "dfs_storage_metadata_syncs",
        "Syncs of chunk and segment directories and of segment footers",
        total(node, IoCounters::metadata_syncs),
    );
    // Offline volumes have no chunks.
    let packed_chunks: u64 = node
        .volumes()
        .iter()
        .filter_map(|volume| volume.with_engine(|engine| Ok(engine.packed_chunks())).ok())
        .sum();
    collector.gauge(
        "dfs_storage_packed_chunks",
        "Chunks stored in segments",
        packed_chunks,
    );
}

fn write_queue_metrics(collector: &mut MetricWriter<'_>, node: &StorageNode) {
    let queues = || {
        let volumes = node.volumes().iter();
        volumes.map(|disk| (("disk", disk.path().display().to_string()), disk.queue()))
    };
    collector.counters(
        "dfs_disk_busy_seconds",
        "Time during which the data directory had I/O in progress",
        queues().map(|(disk, queue)| ([disk], queue.busy_time().as_secs_f64())),
    );
    let lengths = queues().flat_map(|(disk, queue)| {
        IO_CLASSES.map(|class| {
            let name = class.as_str_name().trim_start_matches("IO_CLASS_");
            let labels = [disk.clone(), ("class", name.to_lowercase())];
            (labels, queue.len(class) as u64)
        })
    });
    collector.gauges(
        "dfs_disk_queue_length",
        "Waiting and running I/O jobs of the data directory",
        lengths,
    );
}

fn write_sync_metrics(collector: &mut MetricWriter<'_>, node: &StorageNode) {
    let disks: Vec<_> = node
        .volumes()
        .iter()
        .map(|disk| (disk.path().display().to_string(), disk.sync_latency()))
        .collect();
    collector.histograms(
        "dfs_disk_sync_duration_seconds",
        "Time to make a chunk durable after its last byte was written",
        disks.iter().map(|(path, syncs)| ([("disk", path)], *syncs)),
    );
}
