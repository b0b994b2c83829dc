//! Metrics of the mount.

use std::{
    future::pending,
    net::SocketAddr,
    sync::atomic::{AtomicU64, Ordering},
};

use dfs_proto::metrics::{self, Registry, figures};

use crate::status::Facts;

/// Serves the metrics of this process on `address` as soon as the address is free.
pub(crate) async fn serve(address: SocketAddr, facts: Facts) {
    metrics::serve(address, registry(facts), pending()).await;
}

fn registry(facts: Facts) -> Registry {
    let mut registry = metrics::registry();
    facts.counters.register(&mut registry);
    figures(&mut registry, move |sheet| {
        let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let mut waiting = facts.flights.waiting();
        // Another program may keep a lock as long as it likes.
        waiting.retain(|operation| !operation.waits_for_lock);
        let oldest = waiting
            .first()
            .map_or(0.0, |oldest| oldest.age.as_secs_f64());
        sheet.gauge(
            "dfs_mount_waiting_operations",
            "Operations that wait for the cluster",
            waiting.len(),
        );
        sheet.gauge(
            "dfs_mount_oldest_operation_seconds",
            "Age of the oldest operation that waits",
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
        let help = "Storage nodes that the mount avoids because they do not answer";
        sheet.gauge("dfs_mount_avoided_nodes", help, facts.dfs.avoided_nodes());
        let publications = facts.fs.publications();
        let help = "File versions published by close, fsync and the like";
        sheet.counter("dfs_mount_publications", help, count(&publications.done));
        let help = "File versions that could not be published: programs got an error, or changes were lost";
        sheet.counter(
            "dfs_mount_publication_failures",
            help,
            count(&publications.failed),
        );
        let help = "Processes that served this mount before";
        sheet.counter("dfs_mount_restarts", help, facts.predecessors);
    });
    registry
}
