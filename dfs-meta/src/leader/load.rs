//! The load of clients, directories and storage nodes, for `dfsctl top` and the web console.
//!
//! The current load of a client or node is its last measurement, which stays in effect until the
//! next one arrives or is overdue. Rates are therefore constant between reports, and become zero
//! when the reports stop. No decision of the leader depends on these values, and only load reports,
//! heartbeats and the `GetLoad` RPC take the monitor's lock. See `docs/adr/0029-load-reporting.md`.

mod history;
mod rates;
mod snapshot;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use dfs_proto::v1;
use dfs_types::{
    InodeId, NodeId, SessionId,
    load::{IDLE_AFTER, LoadCounters, LoadReport, REPORT_INTERVAL},
};
use parking_lot::Mutex;

pub(crate) use self::{history::SAMPLE_INTERVAL, snapshot::LoadSnapshot};
use self::{
    history::{LoadHistory, LoadSource},
    rates::LoadMeasurement,
    snapshot::ClientMeasurements,
};

/// Maximum number of active clients; each takes about 5 KiB at most. Further clients count only in
/// the history.
const CLIENTS_MAX: usize = 16_384;
/// The interval between a client's reports grows by [`REPORT_INTERVAL`] for every this many active
/// clients. That limits the leader to about this many reports per `REPORT_INTERVAL`.
const CLIENTS_PER_INTERVAL: usize = 1000;
/// A node's load is unknown, and shown as zero, after this many heartbeat intervals.
const NODE_EXPIRY_HEARTBEATS: u32 = 3;
/// Minimum duration of one measurement of a node. Shorter intervals occur because a node sends
/// heartbeats in quick succession while it has repair jobs or changes to report.
const NODE_MEASUREMENT_MIN: Duration = Duration::from_secs(1);

/// The cumulative counters in a heartbeat.
#[derive(Clone, Debug)]
pub(crate) struct NodeCounters {
    /// Identifies the process. The counters of a new process start at zero.
    pub(crate) incarnation: u64,
    /// Time since the process started.
    pub(crate) uptime: Duration,
    pub(crate) counters: LoadCounters,
}

struct ActiveClient {
    measurements: Arc<ClientMeasurements>,
    expires: Instant,
}

struct ReportingNode {
    /// The counters at the start of the next measurement.
    baseline: NodeCounters,
    /// `None` until the second heartbeat.
    measurement: Option<Arc<LoadMeasurement>>,
    expires: Instant,
}

struct LoadTables {
    clients: BTreeMap<SessionId, ActiveClient>,
    nodes: BTreeMap<NodeId, ReportingNode>,
    history: LoadHistory,
}

/// Collects the load that clients and storage nodes report.
pub(crate) struct LoadMonitor {
    node_expiry: Duration,
    tables: Mutex<LoadTables>,
}

impl LoadMonitor {
    /// Creates a monitor for storage nodes whose heartbeat interval is `heartbeat`.
    pub(super) fn new(heartbeat: Duration, now: Instant) -> Self {
        Self {
            node_expiry: heartbeat.max(NODE_MEASUREMENT_MIN) * NODE_EXPIRY_HEARTBEATS,
            tables: Mutex::new(LoadTables {
                clients: BTreeMap::new(),
                nodes: BTreeMap::new(),
                history: LoadHistory::new(now),
            }),
        }
    }

    /// Records a client's report, whose duration must not be zero, and returns the time until the
    /// client's next report.
    ///
    /// For the load that the client could not attribute to a directory, the report has a sample of
    /// inodes, among whose directories that load is divided equally. `directory_of` returns the
    /// directory of such an inode, and `is_reachable` returns whether the client may report load
    /// for a directory. Both are called without the lock.
    pub(crate) fn record_client(
        &self,
        session: SessionId,
        report: LoadReport,
        directory_of: impl Fn(InodeId) -> Option<InodeId>,
        is_reachable: impl Fn(InodeId) -> bool,
        now: Instant,
    ) -> Duration {
        let mut directories = Vec::new();
        for (dir, counters) in report.directories {
            directories.push((dir, LoadMeasurement::new(counters, report.duration)));
        }
        // Each sampled inode stands for an equal share of the unattributed load. Multiplying the
        // duration by the size of the sample gives the same rates as dividing the counters by it.
        let share_duration = report.duration * report.unattributed_sample.len() as u32;
        for dir in report
            .unattributed_sample
            .into_iter()
            .filter_map(directory_of)
        {
            let share = LoadMeasurement::new(report.unattributed.clone(), share_duration);
            directories.push((dir, share));
        }
        directories.retain(|(dir, _)| is_reachable(*dir));
        directories.shrink_to_fit();
        let measurements = Arc::new(ClientMeasurements {
            total: LoadMeasurement::new(report.total, report.duration),
            directories,
        });

        let mut tables = self.tables.lock();
        tables
            .history
            .record(LoadSource::Client, &measurements.total, now);
        let active = tables.clients.len();
        let interval = REPORT_INTERVAL * (1 + active / CLIENTS_PER_INTERVAL) as u32;
        if active < CLIENTS_MAX || tables.clients.contains_key(&session) {
            let client = ActiveClient {
                measurements,
                expires: now + interval + IDLE_AFTER,
            };
            tables.clients.insert(session, client);
        }
        interval
    }

    /// Drops the measurements of a session that was closed. A client that keeps opening and closing
    /// sessions would otherwise fill the table, and lengthen the report interval of all others.
    pub(crate) fn forget_client(&self, session: SessionId) {
        self.tables.lock().clients.remove(&session);
    }

    /// Records the counters in a heartbeat of a registered node.
    pub(crate) fn record_node(&self, node: NodeId, reading: NodeCounters, now: Instant) {
        let expires = now + self.node_expiry;
        let tables = &mut *self.tables.lock();
        let known = tables.nodes.get_mut(&node);
        let Some(known) = known.filter(|known| known.baseline.incarnation == reading.incarnation)
        else {
            let first = ReportingNode {
                baseline: reading,
                measurement: None,
                expires,
            };
            tables.nodes.insert(node, first);
            return;
        };
        // A heartbeat that arrives after a newer one has a duration of zero, so it is ignored too.
        let duration = reading.uptime.saturating_sub(known.baseline.uptime);
        if duration < NODE_MEASUREMENT_MIN {
            return;
        }
        let increase = reading.counters.since(&known.baseline.counters);
        let measured = LoadMeasurement::new(increase, duration);
        tables.history.record(LoadSource::Node, &measured, now);
        *known = ReportingNode {
            baseline: reading,
            measurement: Some(Arc::new(measured)),
            expires,
        };
    }

    /// Drops overdue measurements, and completes the samples of the history that have ended.
    /// `now_ns` is the same instant as `now` on the cluster's wall clock, in nanoseconds since the
    /// Unix epoch.
    pub(super) fn tick(&self, now: Instant, now_ns: i64) {
        let mut tables = self.tables.lock();
        tables.clients.retain(|_, client| now < client.expires);
        tables.nodes.retain(|_, node| now < node.expires);
        tables.history.advance(now, now_ns);
    }

    /// Returns the current measurements of all nodes, and of the clients for which `is_open` holds.
    pub(crate) fn snapshot(&self, is_open: impl Fn(SessionId) -> bool) -> LoadSnapshot {
        let tables = self.tables.lock();
        let mut clients: Vec<_> = tables
            .clients
            .iter()
            .map(|(session, client)| (*session, Arc::clone(&client.measurements)))
            .collect();
        let nodes = tables
            .nodes
            .iter()
            .filter_map(|(id, node)| Some((*id, node.measurement.clone()?)))
            .collect();
        drop(tables);
        clients.retain(|(session, _)| is_open(*session));
        LoadSnapshot::new(clients, nodes)
    }

    /// Returns the samples of the last hour that end after `after_ns`, in nanoseconds since the
    /// Unix epoch.
    pub(crate) fn history(&self, after_ns: i64) -> Vec<v1::LoadSample> {
        self.tables.lock().history.samples_after(after_ns)
    }
}
