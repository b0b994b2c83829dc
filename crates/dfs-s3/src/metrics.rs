//! The Prometheus metrics of requests.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use dfs_process::metrics::{Counter, Family, LatencyFamily, Registry, latency_family};
use http::StatusCode;

/// The name of a request's operation, for the metrics and the log. The server puts an empty label
/// into the request, and the request gate fills it once s3s has identified the operation. Clones
/// share the value.
#[derive(Clone, Default)]
pub(crate) struct OperationLabel(Arc<OnceLock<String>>);

impl OperationLabel {
    pub(crate) fn set(&self, name: &str) {
        self.0.get_or_init(|| name.to_owned());
    }

    /// Returns `Unknown` if the request was malformed or had an invalid signature.
    pub(crate) fn get(&self) -> &str {
        self.0.get().map_or("Unknown", String::as_str)
    }
}

pub(crate) struct RequestMetrics {
    requests: Family<[(&'static str, String); 2], Counter>,
    durations: LatencyFamily<[(&'static str, String); 1]>,
}

impl RequestMetrics {
    pub(crate) fn new(registry: &mut Registry) -> Self {
        let metrics = Self {
            requests: Family::default(),
            durations: latency_family(),
        };
        let help = "S3 requests served, by operation and HTTP status";
        registry.register("dfs_s3_requests", help, metrics.requests.clone());
        let help = "Time from the request to the headers of the response, by operation";
        registry.register(
            "dfs_s3_request_duration_seconds",
            help,
            metrics.durations.clone(),
        );
        metrics
    }

    pub(crate) fn record(&self, operation: &str, status: StatusCode, duration: Duration) {
        let labels = [("operation", operation.to_owned())];
        self.durations
            .get_or_create(&labels)
            .observe(duration.as_secs_f64());
        let [operation] = labels;
        self.requests
            .get_or_create(&[operation, ("status", status.as_str().to_owned())])
            .inc();
    }
}
