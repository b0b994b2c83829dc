//! The results of a benchmark, and the notes that qualify them.

use std::{
    env, fs,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use dfs_admin_views::{
    error::CliError,
    format::{bytes, format_latency, format_rate, percent, pluralize},
    json::NameField,
};
use dfs_mount_control::{protocol::ReadReport, socket::ControlSocket};
use dfs_types::units::HumanDuration;
use serde::{Serialize, Serializer};

use super::{runner::Measurement, workload::BenchTest};
use crate::{
    local::{dfs_mount_of, failed, is_tmpfs},
    table::Table,
};

/// The kind of file system under test.
#[derive(Clone, Copy, Serialize, strum::IntoStaticStr)]
#[serde(into = "&str")]
#[strum(serialize_all = "lowercase")]
pub(super) enum FileSystem {
    /// Contains the minor device number of the mount.
    Dfs(u32),
    /// Its pages cannot be evicted.
    Tmpfs,
    Other,
}

impl FileSystem {
    /// # Errors
    /// `path` is not an accessible directory.
    pub(super) fn of(path: &Path) -> Result<Self, CliError> {
        let metadata = fs::metadata(path).map_err(failed("benchmark", path))?;
        if !metadata.is_dir() {
            return Err(failed("benchmark", path)(rustix::io::Errno::NOTDIR.into()));
        }
        Ok(match dfs_mount_of(metadata.dev())? {
            Some(mount) => Self::Dfs(mount.device.1),
            None if is_tmpfs(path) => Self::Tmpfs,
            None => Self::Other,
        })
    }

    /// The control socket of a dfs mount, in `DFS_RUN_DIR` or else in a default directory.
    pub(super) fn control_socket(self) -> Option<ControlSocket> {
        let Self::Dfs(device) = self else {
            return None;
        };
        let run_dir = env::var_os("DFS_RUN_DIR").map(PathBuf::from);
        Some(ControlSocket::new(run_dir.as_deref(), device))
    }
}

/// The result of one test, for all threads together.
#[derive(Serialize)]
pub(super) struct TestResult {
    name: BenchTest,
    operations: u64,
    bytes: u64,
    entries: u64,
    elapsed_s: f64,
    operations_per_s: f64,
    bytes_per_s: f64,
    #[serde(rename = "p50_latency_us", serialize_with = "microseconds")]
    p50_latency: Duration,
    #[serde(rename = "p99_latency_us", serialize_with = "microseconds")]
    p99_latency: Duration,
    #[serde(rename = "max_latency_us", serialize_with = "microseconds")]
    max_latency: Duration,
    /// Bytes that the mount did not fetch from a replica during the test.
    cached_bytes: Option<u64>,
    /// Bytes that the mount read directly from replicas on this machine.
    short_circuit_bytes: Option<u64>,
}

impl TestResult {
    /// `counters` are those of the mount before and after the test.
    pub(super) fn new(
        test: BenchTest,
        measurement: &Measurement,
        counters: Option<(ReadReport, ReadReport)>,
    ) -> Self {
        let stats = &measurement.stats;
        let elapsed_s = measurement.elapsed.as_secs_f64();
        let operations = stats.latencies.count();
        // The counters restart after a mount takeover.
        let fetched = counters.and_then(|(before, after)| {
            let remote = after.storage_bytes.checked_sub(before.storage_bytes)?;
            let local = after
                .short_circuit_bytes
                .checked_sub(before.short_circuit_bytes)?;
            Some((remote, local))
        });
        Self {
            name: test,
            operations,
            bytes: stats.bytes,
            entries: stats.entries,
            elapsed_s,
            operations_per_s: operations as f64 / elapsed_s,
            bytes_per_s: stats.bytes as f64 / elapsed_s,
            p50_latency: stats.latencies.quantile(0.5),
            p99_latency: stats.latencies.quantile(0.99),
            max_latency: stats.latencies.max(),
            cached_bytes: fetched.map(|(remote, local)| stats.bytes.saturating_sub(remote + local)),
            // Read-ahead may fetch more than the test reads.
            short_circuit_bytes: fetched.map(|(_, local)| local.min(stats.bytes)),
        }
    }

    fn throughput(&self) -> String {
        if self.bytes > 0 {
            format!("{}/s", bytes(self.bytes_per_s as u64))
        } else if self.entries > 0 {
            format!(
                "{} names/s",
                format_rate(self.entries as f64 / self.elapsed_s)
            )
        } else {
            String::new()
        }
    }
}

fn microseconds<S: Serializer>(latency: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_f64(latency.as_nanos() as f64 / 1000.0)
}

/// The results of all tests.
#[derive(Serialize)]
pub(super) struct BenchReport {
    #[serde(flatten)]
    pub(super) path: NameField,
    pub(super) file_system: FileSystem,
    pub(super) threads: u32,
    /// Time limit of each test.
    pub(super) duration_ms: u64,
    pub(super) tests: Vec<TestResult>,
    /// The directory whose files remain in the trash, if any.
    #[serde(flatten)]
    pub(super) trash: NameField,
}

impl BenchReport {
    pub(super) fn lines(&self) -> Vec<String> {
        let table = Table::new(&self.tests)
            .left("TEST", |test| test.name.title())
            .right("OPS/S", |test| format_rate(test.operations_per_s))
            .right("THROUGHPUT", TestResult::throughput)
            .right("P50", |test| format_latency(test.p50_latency))
            .right("P99", |test| format_latency(test.p99_latency))
            .right("OPS", |test| test.operations)
            .right("TIME", |test| format!("{:.2} s", test.elapsed_s));
        let mut lines = vec![
            format!(
                "{}: {}, up to {} per test",
                self.path,
                pluralize(self.threads.into(), "thread"),
                HumanDuration(Duration::from_millis(self.duration_ms))
            ),
            String::new(),
        ];
        lines.extend(table.lines());
        lines.push(String::new());
        lines.extend(self.notes());
        lines
    }

    fn notes(&self) -> Vec<String> {
        let mut notes = vec!["Writes include fsync and close. All reads were verified.".to_owned()];
        notes.push(
            match self.file_system {
                FileSystem::Dfs(_) => {
                    "Reads bypass this mount's page cache, but not that of the storage nodes."
                }
                FileSystem::Tmpfs => "This is a tmpfs, so every result comes from memory.",
                FileSystem::Other => {
                    "This is not a dfs mount. Reads bypass the page cache; open and list may not."
                }
            }
            .to_owned(),
        );
        let reads = || self.tests.iter().filter(|test| test.name.reads_data());
        if matches!(self.file_system, FileSystem::Dfs(_))
            && reads().any(|test| test.cached_bytes.is_none())
        {
            notes.push(
                "Hits in the mount's own caches are unknown: its status is unavailable.".into(),
            );
        }
        for test in reads() {
            if let Some(cached @ 1..) = test.cached_bytes {
                let share = percent(cached, test.bytes);
                notes.push(format!(
                    "{}: {share} % came from a cache.",
                    test.name.title()
                ));
            }
        }
        let local: u64 = reads().filter_map(|test| test.short_circuit_bytes).sum();
        if local > 0 {
            let share = percent(local, reads().map(|test| test.bytes).sum());
            notes.push(format!(
                "{share} % of the data was read from replicas on this machine, without the network."
            ));
        }
        notes
    }
}
