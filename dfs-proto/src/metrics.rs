//! Metrics for Prometheus: the page that each process serves, and what all processes have in common.
//!
//! A figure that the process keeps anyway is read when the page is requested ([`figures`]). Only what would be lost
//! otherwise is counted as it happens ([`Calls`]). Labels come from small fixed sets or from the configuration, never
//! from what users store.

mod calls;
mod sheet;

use std::{fmt, future::Future, hash::Hash, net::SocketAddr, pin::pin, sync::Arc, time::Duration};

use axum::{
    http::{StatusCode, header::CONTENT_TYPE},
    response::{IntoResponse as _, Response},
};
pub use calls::Calls;
pub use prometheus_client::{
    metrics::{counter::Counter, family::Family, histogram::Histogram},
    registry::Registry,
};
pub use sheet::{Sheet, figures};
use tokio::sync::Mutex;
use tonic::service::Routes;

use crate::{
    machine,
    transport::{self, Listener},
};

/// Upper limits of the latency buckets, seconds: from an answer out of memory to the deadline of a mount. Each limit is
/// about three times the one before, because every bucket is a time series for each operation.
const LATENCIES_S: [f64; 12] = [
    0.0001, 0.0003, 0.001, 0.003, 0.01, 0.03, 0.1, 0.3, 1.0, 3.0, 10.0, 30.0,
];

/// What Prometheus expects for the text format that this page has.
const TEXT_FORMAT: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// How often an address is tried that cannot be used. The previous process of a mount has it until it ends.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Number of attempts after which it is not the previous process that has it.
const ATTEMPTS_MAX: u32 = 10;

/// Most requests at the same time on one connection, each of which may keep a page in memory.
const STREAMS_MAX: u32 = 4;
/// Age at which a connection is cut, also during an answer, because its client may never read it. Prometheus then opens
/// another one. No multiple of the usual intervals between scrapes, so that the cut comes between two of them.
const CONNECTION_AGE_MAX: Duration = Duration::from_secs(67);

/// Serves `registry` as `http://ADDRESS/metrics` until `stop` is ready. Every process works without metrics, so if the
/// address cannot be used, this waits until it can.
pub async fn serve(address: SocketAddr, registry: Registry, stop: impl Future<Output = ()>) {
    let mut stop = pin!(stop);
    let listener = tokio::select! {
        listener = listen(address) => listener,
        () = &mut stop => return,
    };
    tracing::info!(%address, "serves metrics");
    if let Err(error) = answer(listener, registry, stop).await {
        tracing::warn!(%address, %error, "metrics are no longer served");
    }
}

async fn listen(address: SocketAddr) -> Listener {
    let mut attempts = 0_u32;
    loop {
        match transport::listen(address).await {
            Ok(listener) => return listener,
            Err(error) => {
                attempts = attempts.saturating_add(1);
                if attempts == ATTEMPTS_MAX {
                    tracing::error!(
                        "cannot serve metrics on {address}: {error}; everything else works, and this process tries again \
                         until the address is free; choose another address with --metrics"
                    );
                }
            }
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

async fn answer(
    listener: Listener,
    registry: Registry,
    stop: impl Future<Output = ()>,
) -> Result<(), tonic::transport::Error> {
    let registry = Arc::new(Mutex::new(registry));
    let page = axum::routing::get(move || page(Arc::clone(&registry)));
    transport::server()
        .accept_http1(true)
        .max_concurrent_streams(STREAMS_MAX)
        .max_connection_age(CONNECTION_AGE_MAX)
        .max_connection_age_grace(Duration::ZERO)
        .add_routes(Routes::from(axum::Router::new().route("/metrics", page)))
        .serve_with_incoming_shutdown(transport::incoming(listener), stop)
        .await
}

/// The answer to a scrape. Some figures come from a file system, which may hang, so only one thread waits for them.
async fn page(registry: Arc<Mutex<Registry>>) -> Response {
    let registry = registry.lock_owned().await;
    match machine::spawn_blocking(move || text(&registry)).await {
        Ok(Ok(text)) => ([(CONTENT_TYPE, TEXT_FORMAT)], text).into_response(),
        failed => {
            tracing::error!(?failed, "the metrics cannot be written");
            StatusCode::INTERNAL_SERVER_ERROR.into_response()
        }
    }
}

/// The page with all figures of `registry`.
///
/// # Errors
/// A figure cannot be written.
pub fn text(registry: &Registry) -> Result<String, fmt::Error> {
    let mut text = String::new();
    prometheus_client::encoding::text::encode(&mut text, registry).map(|()| text)
}

/// An empty histogram of latencies in seconds.
#[must_use]
pub fn latencies() -> Histogram {
    Histogram::new(LATENCIES_S)
}

/// Latencies in seconds, by labels.
pub type Latencies<L> = Family<L, Histogram, fn() -> Histogram>;

/// No latencies yet.
#[must_use]
pub fn latencies_by<L: Clone + Eq + Hash>() -> Latencies<L> {
    Family::new_with_constructor(latencies)
}

/// A registry with what every process reports: its version and its memory.
#[must_use]
pub fn registry() -> Registry {
    let mut registry = Registry::default();
    figures(&mut registry, |sheet| {
        let version = [("version", env!("CARGO_PKG_VERSION"))];
        sheet.gauges(
            "dfs_build_info",
            "The version that runs, as a label",
            [(version, 1_u64)],
        );
        if let Some(bytes) = resident_bytes() {
            sheet.gauge(
                "process_resident_memory_bytes",
                "Memory of the process",
                bytes,
            );
        }
    });
    registry
}

fn resident_bytes() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("VmRSS:"))?;
    Some(line.trim().strip_suffix(" kB")?.parse::<u64>().ok()? << 10)
}
