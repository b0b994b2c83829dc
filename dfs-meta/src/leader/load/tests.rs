use dfs_types::load::{LATENCY_BUCKETS, OperationLoad};

use super::*;

const HEARTBEAT: Duration = Duration::from_secs(3);
const NODE: NodeId = NodeId(1);
/// A directory for which clients may not report.
const HIDDEN: InodeId = InodeId(9);

/// A monitor with a manual clock.
struct Fixture {
    monitor: LoadMonitor,
    start: Instant,
    now: Instant,
}

impl Fixture {
    fn new() -> Self {
        let start = Instant::now();
        Self {
            monitor: LoadMonitor::new(HEARTBEAT, start),
            start,
            now: start,
        }
    }

    fn advance(&mut self, seconds: u64) {
        self.now += Duration::from_secs(seconds);
        let now_ns = crate::leader::nanos(self.now - self.start);
        self.monitor.tick(self.now, now_ns);
    }

    /// The directory of inode N is N / 100.
    fn report(&self, session: u64, report: LoadReport) -> Duration {
        self.monitor.record_client(
            SessionId(session),
            report,
            |ino| Some(InodeId(ino.0 / 100)),
            |dir| dir != HIDDEN,
            self.now,
        )
    }

    fn heartbeat(&self, incarnation: u64, uptime_s: u64, operations: u64) {
        let reading = NodeCounters {
            incarnation,
            uptime: Duration::from_secs(uptime_s),
            counters: counters(operations),
        };
        self.monitor.record_node(NODE, reading, self.now);
    }

    fn snapshot(&self) -> LoadSnapshot {
        self.monitor.snapshot(|_| true)
    }

    fn client_rate(&self) -> f64 {
        self.snapshot().client_total().to_wire().operations_per_s
    }

    fn node_rate(&self) -> f64 {
        self.snapshot().node_total().to_wire().operations_per_s
    }
}

fn counters(operations: u64) -> LoadCounters {
    LoadCounters {
        operations,
        ..LoadCounters::default()
    }
}

fn one_second(total: LoadCounters) -> LoadReport {
    LoadReport {
        duration: Duration::from_secs(1),
        total,
        ..LoadReport::default()
    }
}

#[test]
fn client_rate_holds_between_reports_and_then_becomes_zero() {
    let mut fixture = Fixture::new();
    fixture.report(1, one_second(counters(100)));
    for expected in [100.0, 100.0, 100.0, 0.0] {
        assert_eq!(fixture.client_rate(), expected);
        fixture.advance(1);
    }
    assert!(fixture.snapshot().busiest_clients(10).is_empty());
}

#[test]
fn closed_sessions_do_not_lengthen_the_report_interval() {
    let fixture = Fixture::new();
    for session in 0..=CLIENTS_PER_INTERVAL as u64 {
        let interval = fixture.report(session, one_second(counters(1)));
        assert_eq!(interval, REPORT_INTERVAL);
        fixture.monitor.forget_client(SessionId(session));
    }
}

#[test]
fn node_rate_survives_lost_reordered_and_rapid_heartbeats() {
    let mut fixture = Fixture::new();
    fixture.heartbeat(7, 1000, 5000);
    assert_eq!(fixture.node_rate(), 0.0, "earlier requests do not count");
    fixture.heartbeat(7, 1008, 5080);
    assert_eq!(fixture.node_rate(), 10.0);
    fixture.heartbeat(7, 1003, 5030);
    fixture.heartbeat(7, 1008, 5081);
    assert_eq!(fixture.node_rate(), 10.0);

    fixture.heartbeat(8, 2000, 4);
    assert_eq!(fixture.node_rate(), 0.0, "the node has restarted");
    fixture.heartbeat(8, 2002, 12);
    assert_eq!(fixture.node_rate(), 4.0);
    fixture.advance(9);
    assert_eq!(fixture.node_rate(), 0.0, "the node is down");
    assert_eq!(
        fixture
            .snapshot()
            .busiest_nodes([NODE].into_iter(), 5)
            .len(),
        1
    );
}

#[test]
fn directories_are_summed_over_clients_and_samples() {
    let fixture = Fixture::new();
    let first = LoadReport {
        directories: vec![
            (InodeId(2), counters(10)),
            (InodeId(3), counters(30)),
            (HIDDEN, counters(1000)),
        ],
        ..one_second(counters(1040))
    };
    let second = LoadReport {
        unattributed: counters(80),
        unattributed_sample: [201, 202, 401, 901].map(InodeId).into(),
        ..one_second(counters(80))
    };
    fixture.report(1, first);
    fixture.report(2, second);
    let busiest = fixture.snapshot().busiest_directories(10);
    let rates: Vec<_> = busiest
        .iter()
        .map(|(dir, rates)| (dir.0, rates.to_wire().operations_per_s))
        .collect();
    assert_eq!(rates, [(2, 50.0), (3, 30.0), (4, 20.0)]);
    assert_eq!(fixture.snapshot().busiest_directories(2).len(), 2);
}

#[test]
fn latency_excludes_operations_without_one() {
    let mut total = LoadCounters::default();
    for (count, latency_ms) in [(980, Some(1)), (20, Some(51)), (500, None)] {
        for _ in 0..count {
            total.record(OperationLoad {
                latency: latency_ms.map(Duration::from_millis),
                ..OperationLoad::default()
            });
        }
    }
    let fixture = Fixture::new();
    fixture.report(1, one_second(total));
    let load = fixture.snapshot().client_total().to_wire();
    assert_eq!(load.operations_per_s, 1500.0);
    assert_eq!(load.mean_latency_us, 2000);
    assert!((49_152..65_536).contains(&load.p99_latency_us), "{load:?}");
}

#[test]
fn constant_load_gives_constant_samples_for_one_hour() {
    let mut fixture = Fixture::new();
    for uptime_s in (0..4000).step_by(3) {
        fixture.heartbeat(7, uptime_s, uptime_s * 50);
        fixture.advance(3);
    }
    let samples = fixture.monitor.history(0);
    assert_eq!(samples.len(), 360);
    for pair in samples.windows(2) {
        assert_eq!(pair[1].end_ns - pair[0].end_ns, 10_000_000_000);
        let rate = pair[1].node_total.expect("present").operations_per_s;
        assert!((rate - 50.0).abs() < 1e-6, "{rate}");
    }
    assert_eq!(fixture.monitor.history(samples[358].end_ns), samples[359..]);
}

#[test]
fn extreme_reports_from_many_clients_are_bounded() {
    let mut fixture = Fixture::new();
    let total = LoadCounters {
        operations: u64::MAX,
        read_bytes: u64::MAX,
        written_bytes: u64::MAX,
        errors: u64::MAX,
        latency_sum_us: u64::MAX,
        latency_buckets: [u32::MAX; LATENCY_BUCKETS],
    };
    let mut interval = Duration::ZERO;
    for session in 0..CLIENTS_MAX as u64 + 10 {
        let duration_ms = if session % 2 == 0 { 1 } else { u32::MAX };
        let report = LoadReport {
            duration: Duration::from_millis(duration_ms.into()),
            ..one_second(total.clone())
        };
        interval = fixture.report(session, report);
    }
    assert_eq!(interval, Duration::from_secs(17));
    assert_eq!(
        fixture.snapshot().busiest_clients(usize::MAX).len(),
        CLIENTS_MAX
    );
    assert!(fixture.client_rate().is_finite());
    fixture.advance(70);
    assert_eq!(fixture.client_rate(), 0.0);
    let last = *fixture.monitor.history(0).last().expect("seven samples");
    assert_eq!(last.client_total, Some(v1::Load::default()));
}
