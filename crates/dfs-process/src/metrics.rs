//! The Prometheus endpoint, the health probes, and the metrics that all processes share.
//!
//! Stats that a process maintains anyway are read at scrape time ([`register_collector`]). Only
//! events that would otherwise be lost are counted as they happen ([`RpcMetricsLayer`]). Label
//! values come from small fixed sets or from the configuration, never from user data.

mod collector;
mod latency;
mod rpc;

use std::{
    fmt,
    future::{Future, ready},
    net::SocketAddr,
    pin::pin,
    sync::Arc,
    time::Duration,
};

use axum::{
    Router,
    http::{StatusCode, header::CONTENT_TYPE},
    response::{IntoResponse as _, Response},
    routing::get,
};
use dfs_rpc::{
    platform::{self, Listener},
    transport,
};
pub use prometheus_client::{
    metrics::{counter::Counter, family::Family, histogram::Histogram},
    registry::Registry,
};
use tokio::sync::Mutex;
use tonic::service::Routes;

pub use self::{
    collector::{MetricWriter, register_collector},
    latency::{LatencyFamily, latency_family, latency_histogram},
    rpc::{InflightRpc, RpcMetricsLayer, RpcObserver},
};

/// Content type of the OpenMetrics text format.
const TEXT_FORMAT: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// Interval between attempts to bind the address. When a new process takes over a mount, the
/// previous process holds the address until it exits.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Number of failed attempts after which an error is logged, because a previous process would have
/// exited by then.
const ATTEMPTS_MAX: u32 = 10;

/// Maximum number of connections.
const CONNECTIONS_MAX: usize = 16;
/// Maximum number of concurrent requests per connection; each may hold a response in memory.
const STREAMS_MAX: u32 = 4;
/// Age at which a connection is closed, even during a response, because the client may never read
/// it. Prometheus reconnects. The value is not a multiple of common scrape intervals, so the close
/// falls between scrapes.
const CONNECTION_AGE_MAX: Duration = Duration::from_secs(67);

/// Serves `registry` at `http://ADDRESS/metrics` until `stop` completes. Metrics are not essential,
/// so a failed bind is retried indefinitely instead of being fatal.
pub async fn serve(address: SocketAddr, registry: Registry, stop: impl Future<Output = ()>) {
    serve_routes(address, metrics_route(registry), stop).await;
}

/// Like [`serve`], and also serves two probes for orchestrators. `/livez` responds with status 200
/// while the runtime is responsive. `/readyz` responds with 200 if `readiness` succeeds, and
/// otherwise with 503 and the reason. `readiness` must not block.
pub async fn serve_with_probes(
    address: SocketAddr,
    registry: Registry,
    readiness: impl Fn() -> Result<(), &'static str> + Clone + Send + Sync + 'static,
    stop: impl Future<Output = ()>,
) {
    let respond_ready = move || {
        ready(match readiness() {
            Ok(()) => (StatusCode::OK, "ready\n".to_owned()),
            Err(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")),
        })
    };
    let routes = metrics_route(registry)
        .route("/livez", get(|| ready("alive\n")))
        .route("/readyz", get(respond_ready));
    serve_routes(address, routes, stop).await;
}

fn metrics_route(registry: Registry) -> Router {
    let registry = Arc::new(Mutex::new(registry));
    Router::new().route("/metrics", get(move || scrape(Arc::clone(&registry))))
}

async fn serve_routes(address: SocketAddr, routes: Router, stop: impl Future<Output = ()>) {
    let mut stop = pin!(stop);
    let listener = tokio::select! {
        listener = listen(address) => listener,
        () = &mut stop => return,
    };
    tracing::info!(%address, "serving metrics");
    if let Err(error) = serve_on(listener, routes, stop).await {
        tracing::warn!(%address, %error, "the metrics server has stopped");
    }
}

async fn listen(address: SocketAddr) -> Box<dyn Listener> {
    let mut attempts = 0_u32;
    loop {
        match transport::listen(address) {
            Ok(listener) => return listener,
            Err(error) => {
                attempts = attempts.saturating_add(1);
                if attempts == ATTEMPTS_MAX {
                    tracing::error!(
                        "cannot serve metrics on {address}: {error}; the process keeps \
                         running and retries until the address is free; choose another \
                         address with --metrics-listen"
                    );
                }
            }
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

async fn serve_on(
    listener: Box<dyn Listener>,
    routes: Router,
    stop: impl Future<Output = ()>,
) -> Result<(), tonic::transport::Error> {
    tonic::transport::Server::builder()
        .accept_http1(true)
        .max_concurrent_streams(STREAMS_MAX)
        .add_routes(Routes::from(routes))
        .serve_with_incoming_shutdown(
            transport::incoming_plain(listener, CONNECTIONS_MAX, CONNECTION_AGE_MAX),
            stop,
        )
        .await
}

/// Handles a scrape. Some collectors query a file system, which may hang, so the mutex limits them
/// to one blocking thread.
async fn scrape(registry: Arc<Mutex<Registry>>) -> Response {
    let registry = registry.lock_owned().await;
    match platform::spawn_blocking(move || encode_text(&registry)).await {
        Ok(Ok(text)) => ([(CONTENT_TYPE, TEXT_FORMAT)], text).into_response(),
        failed => {
            tracing::error!(?failed, "cannot encode metrics");
            StatusCode::INTERNAL_SERVER_ERROR.into_response()
        }
    }
}

/// Encodes all metrics of `registry` in the OpenMetrics text format.
///
/// # Errors
/// Fails if a metric cannot be encoded.
pub fn encode_text(registry: &Registry) -> Result<String, fmt::Error> {
    let mut text = String::new();
    prometheus_client::encoding::text::encode(&mut text, registry).map(|()| text)
}

/// Creates a registry with the metrics that every process exports: its version and resident memory.
#[must_use]
pub fn registry() -> Registry {
    let mut registry = Registry::default();
    register_collector(&mut registry, |writer| {
        let version = [("version", env!("CARGO_PKG_VERSION"))];
        writer.gauges(
            "dfs_build_info",
            "Software version, as a label",
            [(version, 1_u64)],
        );
        if let Some(bytes) = resident_bytes() {
            writer.gauge(
                "process_resident_memory_bytes",
                "Resident memory size in bytes",
                bytes,
            );
        }
    });
    registry
}

fn resident_bytes() -> Option<u64> {
    let status = procfs::process::Process::myself().ok()?.status().ok()?;
    Some(status.vmrss? << 10)
}
