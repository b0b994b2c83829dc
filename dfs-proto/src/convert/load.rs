//! Load counters and reports.

use std::time::Duration;

use dfs_types::{
    InodeId, SessionId,
    load::{LATENCY_BUCKETS, LoadCounters, LoadReport, REPORT_DIRECTORIES_MAX, REPORT_SAMPLE_MAX},
};

use super::malformed;
use crate::{status::RpcError, v1};

impl From<&LoadCounters> for v1::LoadCounters {
    fn from(counters: &LoadCounters) -> Self {
        let buckets = &counters.latency_buckets;
        let last_used = buckets.iter().rposition(|count| *count != 0);
        Self {
            operations: counters.operations,
            read_bytes: counters.read_bytes,
            written_bytes: counters.written_bytes,
            errors: counters.errors,
            latency_sum_us: counters.latency_sum_us,
            latency_buckets: last_used.map_or_else(Vec::new, |last| buckets[..=last].to_vec()),
        }
    }
}

/// Converts counters from their wire form. An absent message stands for zeros.
///
/// # Errors
/// `InvalidArgument` if the histogram has too many buckets.
pub fn counters(wire: Option<v1::LoadCounters>) -> Result<LoadCounters, RpcError> {
    let wire = wire.unwrap_or_default();
    let mut latency_buckets = [0; LATENCY_BUCKETS];
    latency_buckets
        .get_mut(..wire.latency_buckets.len())
        .ok_or_else(|| malformed("latency histogram"))?
        .copy_from_slice(&wire.latency_buckets);
    Ok(LoadCounters {
        operations: wire.operations,
        read_bytes: wire.read_bytes,
        written_bytes: wire.written_bytes,
        errors: wire.errors,
        latency_sum_us: wire.latency_sum_us,
        latency_buckets,
    })
}

/// Converts the report of `session` to its wire form.
#[must_use]
pub fn report_to_wire(session: SessionId, report: &LoadReport) -> v1::ReportLoadRequest {
    let directories = report
        .directories
        .iter()
        .map(|(dir, counters)| v1::DirectoryCounters {
            ino: dir.0,
            counters: Some(counters.into()),
        });
    v1::ReportLoadRequest {
        session_id: session.0,
        duration_ms: u32::try_from(report.duration.as_millis()).unwrap_or(u32::MAX),
        total: Some((&report.total).into()),
        directories: directories.collect(),
        unattributed: Some((&report.unattributed).into()),
        unattributed_sample: report.unattributed_sample.iter().map(|ino| ino.0).collect(),
    }
}

/// Converts a report from its wire form.
///
/// # Errors
/// `InvalidArgument` if the duration is zero or a list is too long.
pub fn report(wire: v1::ReportLoadRequest) -> Result<LoadReport, RpcError> {
    if wire.duration_ms == 0
        || wire.directories.len() > REPORT_DIRECTORIES_MAX
        || wire.unattributed_sample.len() > REPORT_SAMPLE_MAX
    {
        return Err(malformed("load report"));
    }
    let directories = wire
        .directories
        .into_iter()
        .map(|dir| Ok((InodeId(dir.ino), counters(dir.counters)?)));
    Ok(LoadReport {
        duration: Duration::from_millis(wire.duration_ms.into()),
        total: counters(wire.total)?,
        directories: directories.collect::<Result<_, RpcError>>()?,
        unattributed: counters(wire.unattributed)?,
        unattributed_sample: wire.unattributed_sample.into_iter().map(InodeId).collect(),
    })
}
