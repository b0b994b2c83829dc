//! Metrics of the mount.

use std::{
    future::pending,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use dfs_client::Client;
use dfs_process::metrics::{self, MetricWriter, Registry, register_collector};

use crate::fuse::Dispatcher;

/// Serves the metrics of this process on `address` as soon as the address is free. `predecessors`
/// is the number of previous servers of the mount.
pub(crate) async fn serve(address: SocketAddr, dispatcher: Arc<Dispatcher>, predecessors: u64) {
    metrics::serve(address, registry(dispatcher, predecessors), pending()).await;
}

fn registry(dispatcher: Arc<Dispatcher>, predecessors: u64) -> Registry {
    let mut registry = metrics::registry();
    dispatcher.observer().stats().register(&mut registry);
    register_collector(&mut registry, move |collector| {
        let dfs = dispatcher.client();
        write_read_metrics(collector, dfs);
        let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let mut waiting = dispatcher.inflight().blocked();
        // Leave out lock waits, which may take arbitrarily long on a healthy cluster.
        waiting.retain(|operation| !operation.waits_for_lock);
        let oldest = waiting
            .first()
            .map_or(0.0, |oldest| oldest.age.as_secs_f64());
        collector.gauge(
            "dfs_mount_waiting_operations",
            "FUSE requests waiting for the cluster",
            waiting.len(),
        );
        collector.gauge(
            "dfs_mount_oldest_operation_seconds",
            "Age of the oldest waiting FUSE request",
            oldest,
        );
        let used = dfs.memory_usage().0;
        let limit = dfs.options().memory_bytes;
        collector.gauge(
            "dfs_mount_memory_used_bytes",
            "Bytes of the memory budget in use",
            used,
        );
        collector.gauge(
            "dfs_mount_memory_limit_bytes",
            "Size of the memory budget",
            limit,
        );
        let help = "Storage nodes that the mount avoids because they are unresponsive";
        collector.gauge("dfs_mount_avoided_nodes", help, dfs.avoided_nodes());
        let commits = dispatcher.fs().commit_stats();
        let help = "Successful file commits";
        collector.counter("dfs_mount_commits", help, count(&commits.succeeded));
        let help = "Failed file commits: an application got an error, or data was lost";
        collector.counter("dfs_mount_commit_failures", help, count(&commits.failed));
        let help = "Restarts of this mount's FUSE server";
        collector.counter("dfs_mount_restarts", help, predecessors);
    });
    registry
}

/// Writes the read statistics. Those of the disk cache are 0 if the mount has none.
fn write_read_metrics(collector: &mut MetricWriter<'_>, dfs: &Client) {
    let reads = dfs.read_stats();
    let help = "Read requests sent to storage nodes";
    collector.counter("dfs_mount_storage_requests", help, reads.storage_requests);
    let help = "Bytes received from storage nodes";
    collector.counter("dfs_mount_storage_bytes", help, reads.storage_bytes);
    let help = "Bytes read directly from replicas on this host";
    collector.counter(
        "dfs_mount_short_circuit_bytes",
        help,
        reads.short_circuit_bytes,
    );
    let help = "Descriptors received from storage nodes on this host";
    collector.counter(
        "dfs_mount_short_circuit_opens",
        help,
        reads.short_circuit_opens,
    );
    let help = "Bytes found in the block cache in memory";
    collector.counter(
        "dfs_mount_memory_cache_hit_bytes",
        help,
        reads.memory_cache_hit_bytes,
    );
    let help = "Bytes not found in the block cache in memory";
    collector.counter(
        "dfs_mount_memory_cache_miss_bytes",
        help,
        reads.memory_cache_miss_bytes,
    );
    let help = "Bytes found in the disk cache";
    collector.counter(
        "dfs_mount_disk_cache_hit_bytes",
        help,
        reads.disk_cache_hit_bytes,
    );
    let help = "Bytes not found in the disk cache";
    collector.counter(
        "dfs_mount_disk_cache_miss_bytes",
        help,
        reads.disk_cache_miss_bytes,
    );

    let cache = dfs.disk_cache_status().unwrap_or_default();
    let options = dfs.options().disk_cache.as_ref();
    let limit = options.map_or(0, |options| options.size_bytes);
    let help = "Size of the disk cache";
    collector.gauge("dfs_mount_disk_cache_limit_bytes", help, limit);
    let help = "Disk space that the disk cache uses";
    collector.gauge("dfs_mount_disk_cache_used_bytes", help, cache.used_bytes);
    let help = "Chunks evicted from the disk cache";
    collector.counter("dfs_mount_disk_cache_evictions", help, cache.evictions);
    let help = "I/O errors, timeouts and checksum mismatches of the disk cache";
    collector.counter("dfs_mount_disk_cache_errors", help, cache.errors);
    let help = "Bytes not cached because the fill queue was full";
    collector.counter(
        "dfs_mount_disk_cache_dropped_bytes",
        help,
        cache.dropped_bytes,
    );
}
