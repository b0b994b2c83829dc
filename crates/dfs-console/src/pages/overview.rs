//! The overview page, and the complete list of failed health checks.

use std::{cmp::Reverse, sync::Arc};

use askama::Template;
use axum::{Router, extract::State, routing::get};
use dfs_admin_views::{
    error::CliError,
    event::EventView,
    format,
    health::HealthCheck,
    node_state::state_name,
    status::{ChunkCounts, ClusterStatus, StorageNodeStatus},
};
use dfs_proto::v1::NodeState;

use crate::{
    console::{Console, monitor::ClusterData},
    html::{
        chart::{ChartUnit, ChartWindow, LoadChart, MINUTE_NS, SeriesDefinition},
        page::{Page, PageResult},
        pager::Pager,
        url::PageUrl,
        widgets::{self, Message, Meter, Tone},
    },
};

/// Number of failed checks on the overview.
const OVERVIEW_CHECKS: usize = 5;
/// Number of events on the overview.
const OVERVIEW_EVENTS: usize = 6;
/// Number of nodes whose failure impact the overview shows.
const OVERVIEW_RISKS: usize = 3;
const CHECKS_PER_PAGE: usize = 50;
/// The time ranges of the charts, in minutes, with their labels.
const RANGES: [(i64, &str); 3] = [(5, "5 min"), (15, "15 min"), (60, "1 hour")];

const THROUGHPUT: [SeriesDefinition; 2] = [
    SeriesDefinition {
        name: "Read",
        color: "blue",
        value: |load| load.read_bytes_per_s,
    },
    SeriesDefinition {
        name: "Write",
        color: "teal",
        value: |load| load.written_bytes_per_s,
    },
];
const OPERATIONS: [SeriesDefinition; 2] = [
    SeriesDefinition {
        name: "Errors",
        color: "red",
        value: |load| load.errors_per_s,
    },
    SeriesDefinition {
        name: "All",
        color: "violet",
        value: |load| load.operations_per_s,
    },
];
const LATENCY: [SeriesDefinition; 2] = [
    SeriesDefinition {
        name: "Mean",
        color: "blue",
        value: |load| load.mean_latency_us as f64,
    },
    SeriesDefinition {
        name: "p99",
        color: "amber",
        value: |load| load.p99_latency_us as f64,
    },
];

pub(crate) fn routes() -> Router<Arc<Console>> {
    Router::new()
        .route("/", get(overview))
        .route("/checks", get(checks))
}

#[derive(Template)]
#[template(path = "overview.html")]
struct OverviewPage<'a> {
    status: &'a ClusterStatus,
    chunks: ChunkCounts,
    health_tone: Tone,
    checks: Vec<&'a HealthCheck>,
    capacity: CapacitySummary,
    /// Number of storage nodes in each state that occurs, except `alive`.
    other_node_states: Vec<String>,
    alive_nodes: usize,

    load: LoadSection,
    histogram: Vec<HistogramRow>,
    repair_meter: Meter,
    risks: Vec<&'a StorageNodeStatus>,
    storage_risk_tone: Tone,
    meta_risk_tone: Tone,
    events: Vec<&'a EventView>,
    now_ns: i64,
}

/// Raw space of the serving nodes, in bytes.
struct CapacitySummary {
    used: u64,
    total: u64,
    meter: Meter,
    segments: Vec<CapacitySegment>,
}

impl CapacitySummary {
    fn free(&self) -> u64 {
        self.total.saturating_sub(self.used)
    }
}

/// An arc of the capacity ring, whose circumference is 100.
struct CapacitySegment {
    label: &'static str,
    color: &'static str,
    bytes: u64,
    start: String,
    length: String,
}

struct LoadSection {
    sources: Vec<SelectorOption>,
    ranges: Vec<SelectorOption>,
    charts: [LoadChart; 3],
    error: Option<String>,
}

struct SelectorOption {
    label: &'static str,
    url: PageUrl,
    is_selected: bool,
}

/// The side on which the load is measured.
#[derive(Clone, Copy, PartialEq, Eq, Debug, strum::EnumString, strum::AsRefStr)]
#[strum(serialize_all = "lowercase")]
enum LoadSource {
    Clients,
    Nodes,
}

struct HistogramRow {
    label: String,
    chunks: u64,
    bytes: u64,
    meter: Meter,
}

async fn overview(State(console): State<Arc<Console>>, url: PageUrl) -> PageResult {
    let data = console.data()?;
    let status = &*data.status;
    let mut risks: Vec<&StorageNodeStatus> = status
        .nodes
        .iter()
        .filter(|node| node.is_serving() && node.failure_impact != Default::default())
        .collect();
    risks.sort_by_key(|node| Reverse(node.failure_impact));
    risks.truncate(OVERVIEW_RISKS);
    let content = OverviewPage {
        status,
        chunks: status.chunks.unwrap_or_default(),
        health_tone: status.health.level.into(),
        checks: status.health.checks.iter().take(OVERVIEW_CHECKS).collect(),
        capacity: capacity_summary(status),
        other_node_states: [
            NodeState::Dead,
            NodeState::Suspect,
            NodeState::Draining,
            NodeState::Maintenance,
        ]
        .into_iter()
        .map(|state| (status.count_nodes(state), state_name(state)))
        .filter(|(count, _)| *count > 0)
        .map(|(count, name)| format!("{count} {name}"))
        .collect(),
        alive_nodes: status.count_nodes(NodeState::Alive),
        load: load_section(&data, &url)?,
        histogram: histogram(status),
        repair_meter: Meter::new(
            data.missing_replicas_peak
                .saturating_sub(status.repair.missing_replicas),
            data.missing_replicas_peak,
            Tone::Info,
        ),
        storage_risk_tone: match risks.first() {
            Some(node) if node.failure_impact.lost_chunks > 0 => Tone::Err,
            Some(_) => Tone::Warn,
            None if status.count_nodes(NodeState::Alive) == 0 => Tone::Err,
            None => Tone::Ok,
        },
        risks,
        meta_risk_tone: match status.meta.tolerated_failures() {
            0 => Tone::Warn,
            _ => Tone::Ok,
        },
        events: data.events.iter().rev().take(OVERVIEW_EVENTS).collect(),
        now_ns: data.now_ns,
    };
    Ok(Page::new("Overview", &content)?.live())
}

fn capacity_summary(status: &ClusterStatus) -> CapacitySummary {
    let (used, total) = status.used_and_total_bytes();
    // The leader's accounting and the usage reports of the nodes are seconds apart, so the parts
    // can add up to more than the used space. Each part is therefore limited to the space that the
    // earlier parts have left.
    let mut files = used;
    let reclaimable = &status.reclaimable;
    let [snapshots, trash, garbage] = [
        reclaimable.snapshots,
        reclaimable.trash,
        reclaimable.garbage,
    ]
    .map(|usage| {
        let part = usage.replica_bytes.min(files);
        files -= part;
        part
    });
    let mut start = 0.0;
    let segments = [
        ("Files", "blue", files),
        ("Snapshots", "violet", snapshots),
        ("Trash", "amber", trash),
        ("Garbage", "teal", garbage),
    ]
    .map(|(label, color, bytes)| {
        let length = 100.0 * bytes as f64 / total.max(used).max(1) as f64;
        let segment = CapacitySegment {
            label,
            color,
            bytes,
            start: format!("{start:.2}"),
            length: format!("{length:.2}"),
        };
        start += length;
        segment
    });
    CapacitySummary {
        used,
        total,
        meter: Meter::usage(used, total),
        segments: segments.into(),
    }
}

fn load_section(data: &ClusterData, url: &PageUrl) -> Result<LoadSection, CliError> {
    let source = url.parse("source")?.unwrap_or(LoadSource::Clients);
    let history_minutes = data.history.first().map_or(0, |sample| {
        data.now_ns.saturating_sub(sample.end_ns) / MINUTE_NS
    });
    // By default, the shortest range that holds the whole history.
    let wanted_minutes = url.parse("minutes")?.unwrap_or(history_minutes + 1);
    let minutes = RANGES
        .into_iter()
        .map(|(minutes, _)| minutes)
        .find(|minutes| *minutes >= wanted_minutes)
        .unwrap_or(60);
    let start_ns = data.now_ns.saturating_sub(minutes * MINUTE_NS);
    let window = ChartWindow {
        samples: data
            .history
            .iter()
            .filter(|sample| sample.end_ns >= start_ns)
            .map(|sample| {
                let load = match source {
                    LoadSource::Clients => sample.client_total,
                    LoadSource::Nodes => sample.node_total,
                };
                (sample.end_ns, load.unwrap_or_default())
            })
            .collect(),
        current: data
            .load
            .as_ref()
            .ok()
            .and_then(|load| match source {
                LoadSource::Clients => load.client_total,
                LoadSource::Nodes => load.node_total,
            })
            .unwrap_or_default(),
        now_ns: data.now_ns,
        minutes,
    };
    Ok(LoadSection {
        sources: [
            (LoadSource::Clients, "Mounts"),
            (LoadSource::Nodes, "Storage nodes"),
        ]
        .map(|(option, label)| SelectorOption {
            label,
            url: url.clone().with("source", AsRef::<str>::as_ref(&option)),
            is_selected: option == source,
        })
        .into(),
        ranges: RANGES
            .map(|(option, label)| SelectorOption {
                label,
                url: url.clone().with("minutes", option.to_string()),
                is_selected: option == minutes,
            })
            .into(),
        charts: [
            LoadChart::new(
                "Throughput",
                ChartUnit::BytesPerSecond,
                &THROUGHPUT,
                &window,
            ),
            LoadChart::new("Operations", ChartUnit::PerSecond, &OPERATIONS, &window),
            LoadChart::new("Latency", ChartUnit::Microseconds, &LATENCY, &window),
        ],
        error: data.load.as_ref().err().map(ToString::to_string),
    })
}

fn histogram(status: &ClusterStatus) -> Vec<HistogramRow> {
    let chunks = status.chunks.unwrap_or_default();
    let largest = status.replicas.iter().map(|bucket| bucket.chunks).max();
    status
        .replicas
        .iter()
        .rev()
        .map(|bucket| {
            // A policy can lower the replication factor of a directory, so a low count alone is
            // no problem.
            let is_low = bucket.live < status.settings.replication.min(4);
            let tone = match bucket.live {
                0 => Tone::Err,
                1 if chunks.endangered > 0 => Tone::Err,
                _ if is_low && chunks.under_replicated > chunks.replicating => Tone::Warn,
                _ if is_low => Tone::Info,
                _ => Tone::Ok,
            };
            HistogramRow {
                label: match bucket.live {
                    4 => "4+".to_owned(),
                    live => live.to_string(),
                },
                chunks: bucket.chunks,
                bytes: bucket.bytes,
                meter: Meter::new(bucket.chunks, largest.unwrap_or(0), tone),
            }
        })
        .collect()
}

#[derive(Template)]
#[template(path = "checks.html")]
struct ChecksPage<'a> {
    checks: &'a [HealthCheck],
    pager: Pager,
}

async fn checks(State(console): State<Arc<Console>>, url: PageUrl) -> PageResult {
    let status = console.status()?;
    let (checks, pager) = Pager::slice(&status.health.checks, CHECKS_PER_PAGE, &url)?;
    let content = ChecksPage { checks, pager };
    Ok(Page::new("Health checks", &content)?.live())
}
