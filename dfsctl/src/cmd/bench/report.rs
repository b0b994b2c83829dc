//! The results of a benchmark, and the notes that qualify them.

use std::{
    fs,
    os::unix::{ffi::OsStrExt as _, fs::MetadataExt as _},
    path::Path,
    time::Duration,
};

use dfs_admin::{
    error::CliError,
    format::{bytes, escape, format_latency, format_rate, percent, pluralize},
    json::NameField,
};
use dfs_control::mount_control::{self, MountEntry, ReadReport};
use serde::{Serialize, Serializer};

use super::{
    BenchArgs,
    runner::Measurement,
    workload::{BenchTest, failed},
};
use crate::{
    cmd::mount,
    format::{Align, Table},
};

/// The kind of file system under test.
#[derive(Clone, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub(super) enum FileSystem {
    Dfs(MountEntry),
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
        let mount = mount_control::list_mounts()
            .map_err(|error| CliError::io("cannot read the mount table", &error))?
            .into_iter()
            .find(|mount| libc::makedev(0, mount.device) == metadata.dev());
        let is_tmpfs = rustix::fs::statfs(path)
            .is_ok_and(|stats| stats.f_type == libc::TMPFS_MAGIC as rustix::fs::FsWord);
        Ok(match mount {
            Some(mount) => Self::Dfs(mount),
            None if is_tmpfs => Self::Tmpfs,
            None => Self::Other,
        })
    }

    /// The read counters of a dfs mount. Only root and the user who mounted can get them.
    pub(super) async fn read_counters(&self) -> Option<ReadReport> {
        match self {
            Self::Dfs(entry) => Some(mount::query_status(entry).await?.reads),
            Self::Tmpfs | Self::Other => None,
        }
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

    fn cells(&self) -> Vec<String> {
        let throughput = if self.bytes > 0 {
            format!("{}/s", bytes(self.bytes_per_s as u64))
        } else if self.entries > 0 {
            format!(
                "{} names/s",
                format_rate(self.entries as f64 / self.elapsed_s)
            )
        } else {
            String::new()
        };
        vec![
            self.name.title().to_owned(),
            format_rate(self.operations_per_s),
            throughput,
            format_latency(self.p50_latency),
            format_latency(self.p99_latency),
            self.operations.to_string(),
            format!("{:.2} s", self.elapsed_s),
        ]
    }
}

fn microseconds<S: Serializer>(latency: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_f64(latency.as_nanos() as f64 / 1000.0)
}

/// The results of all tests.
pub(super) struct BenchReport<'a> {
    path: &'a Path,
    file_system: &'a FileSystem,
    args: &'a BenchArgs,
    tests: Vec<TestResult>,
}

impl<'a> BenchReport<'a> {
    pub(super) fn new(
        path: &'a Path,
        file_system: &'a FileSystem,
        args: &'a BenchArgs,
        tests: Vec<TestResult>,
    ) -> Self {
        Self {
            path,
            file_system,
            args,
            tests,
        }
    }

    /// The document of `dfsctl bench --json`.
    pub(super) fn to_json(&self, remaining_trash: Option<&Path>) -> impl Serialize {
        let trash = remaining_trash.map(|path| path.as_os_str().as_bytes());
        ReportJson {
            path: NameField::new("path", self.path.as_os_str().as_bytes()),
            file_system: self.file_system.into(),
            threads: self.args.threads,
            duration_ms: self.args.duration.0.as_millis() as u64,
            tests: &self.tests,
            trash: NameField::nullable("trash", trash.unwrap_or_default()),
        }
    }

    pub(super) fn lines(&self) -> Vec<String> {
        let mut table = Table::new(&[
            ("TEST", Align::Left),
            ("OPS/S", Align::Right),
            ("THROUGHPUT", Align::Right),
            ("P50", Align::Right),
            ("P99", Align::Right),
            ("OPS", Align::Right),
            ("TIME", Align::Right),
        ]);
        self.tests.iter().for_each(|test| table.row(test.cells()));
        let mut lines = vec![
            format!(
                "{}: {}, up to {} per test",
                escape(self.path.as_os_str().as_bytes()),
                pluralize(self.args.threads.into(), "thread"),
                self.args.duration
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

#[derive(Serialize)]
struct ReportJson<'a> {
    #[serde(flatten)]
    path: NameField,
    file_system: &'static str,
    threads: u32,
    duration_ms: u64,
    tests: &'a [TestResult],
    #[serde(flatten)]
    trash: NameField,
}
