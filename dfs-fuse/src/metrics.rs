//! Metrics of the mount.

use std::{
    future::pending,
    net::SocketAddr,
    sync::atomic::{AtomicU64, Ordering},
};

use dfs_daemon::metrics::{self, Registry, register_collector};

use crate::status::StatusSource;

/// Serves the metrics of this process on `address` as soon as the address is free.
pub(crate) async fn serve(address: SocketAddr, source: StatusSource) {
    metrics::serve(address, registry(source), pending()).await;
}

fn registry(source: StatusSource) -> Registry {
    let mut registry = metrics::registry();
    source.stats.register(&mut registry);
    register_collector(&mut registry, move |collector| {
        let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let mut waiting = source.inflight.blocked();
        // Lock waits are unbounded by design.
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
        let used = source.dfs.memory_usage().0;
        let limit = source.dfs.options().memory_bytes;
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
        collector.gauge("dfs_mount_avoided_nodes", help, source.dfs.avoided_nodes());
        let commits = source.fs.commit_stats();
        let help = "Successful file commits";
        collector.counter("dfs_mount_commits", help, count(&commits.succeeded));
        let help = "Failed file commits: an application got an error, or data was lost";
        collector.counter("dfs_mount_commit_failures", help, count(&commits.failed));
        let help = "Restarts of this mount's FUSE server";
        collector.counter("dfs_mount_restarts", help, source.predecessors);
    });
    registry
}
