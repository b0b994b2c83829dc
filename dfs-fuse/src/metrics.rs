//! Metrics of the mount.

use std::{
    future::pending,
    net::SocketAddr,
    sync::atomic::{AtomicU64, Ordering},
};

use dfs_proto::metrics::{self, Registry, register_collector};

use crate::status::Facts;

/// Serves the metrics of this process on `address` as soon as the address is free.
pub(crate) async fn serve(address: SocketAddr, facts: Facts) {
    metrics::serve(address, registry(facts), pending()).await;
}

fn registry(facts: Facts) -> Registry {
    let mut registry = metrics::registry();
    facts.counters.register(&mut registry);
    register_collector(&mut registry, move |sheet| {
        let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let mut waiting = facts.flights.waiting();
        // Lock waits are unbounded by design.
        waiting.retain(|operation| !operation.waits_for_lock);
        let oldest = waiting
            .first()
            .map_or(0.0, |oldest| oldest.age.as_secs_f64());
        sheet.gauge(
            "dfs_mount_waiting_operations",
            "FUSE requests waiting for the cluster",
            waiting.len(),
        );
        sheet.gauge(
            "dfs_mount_oldest_operation_seconds",
            "Age of the oldest waiting FUSE request",
            oldest,
        );
        let used = facts.dfs.memory_usage().0;
        let limit = facts.dfs.options().memory_bytes;
        sheet.gauge(
            "dfs_mount_memory_used_bytes",
            "Bytes of the memory budget in use",
            used,
        );
        sheet.gauge(
            "dfs_mount_memory_limit_bytes",
            "Size of the memory budget",
            limit,
        );
        let help = "Storage nodes that the mount avoids because they are unresponsive";
        sheet.gauge("dfs_mount_avoided_nodes", help, facts.dfs.avoided_nodes());
        let publications = facts.fs.publications();
        let help = "Successful file commits";
        sheet.counter("dfs_mount_publications", help, count(&publications.done));
        let help = "Failed file commits: an application got an error, or data was lost";
        sheet.counter(
            "dfs_mount_publication_failures",
            help,
            count(&publications.failed),
        );
        let help = "Restarts of this mount's FUSE server";
        sheet.counter("dfs_mount_restarts", help, facts.predecessors);
    });
    registry
}
