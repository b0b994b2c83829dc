//! `mount trace`: prints each operation of a mount as it completes, and a summary at the end.
//!
//! JSON: one line per operation, `{start_ns, duration_us, pid, process, operation, path, target?,
//! xattr?, offset?, size?, error}`, and `{dropped}` where operations are missing. The last line is
//! `{summary: [{operation, count, errors, bytes, total_us, max_us}], dropped, elapsed_ms}`.

use std::{
    cmp::Reverse,
    collections::BTreeMap,
    future::pending,
    num::NonZeroU64,
    path::{Path, PathBuf},
    pin::pin,
    time::Duration,
};

use clap::Args;
use dfs_admin_views::{
    error::CliError,
    format::{bytes, escape, format_duration_ms, format_latency, pluralize},
};
use dfs_mount_control::{
    protocol::{TRACE_REQUEST, TraceFilter, TraceMessage, TracedOperation},
    socket::{ControlConnection, ControlError, ControlSocket, RESPONSE_TIMEOUT},
};
use dfs_process::mount_table::Mount;
use dfs_types::units::HumanDuration;
use serde::Serialize;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::view::MountView;
use crate::{
    context::{Context, interrupted},
    output::Output,
    table::Table,
};

/// `dfsctl mount trace`.
#[derive(Args, Debug)]
pub struct TraceArgs {
    /// Mount point
    #[arg(value_name = "PATH")]
    pub path: PathBuf,
    /// Only these operations, for example read,write
    #[arg(long = "op", value_name = "OPERATION", value_delimiter = ',')]
    pub operations: Vec<String>,
    /// Only the operations of these processes
    #[arg(long = "pid", value_name = "PID", value_delimiter = ',')]
    pub pids: Vec<u32>,
    /// Only operations that take at least this long, for example 10ms
    #[arg(long, value_name = "DURATION")]
    pub min_duration: Option<HumanDuration>,
    /// Stop after this time [default: when interrupted]
    #[arg(long, value_name = "DURATION")]
    pub duration: Option<HumanDuration>,
    /// Stop after COUNT operations
    #[arg(short = 'n', long, value_name = "COUNT")]
    pub count: Option<NonZeroU64>,
    /// Print only the summary
    #[arg(long)]
    pub summary: bool,
}

pub(super) fn run(
    context: &Context,
    run_dir: Option<&Path>,
    mount: &Mount,
    args: &TraceArgs,
) -> Result<(), CliError> {
    let filter = TraceFilter {
        min_duration_us: args.min_duration.map_or(0, |min| {
            u64::try_from(min.0.as_micros()).unwrap_or(u64::MAX)
        }),
        pids: args.pids.clone(),
        operations: args.operations.clone(),
    };
    let out = context.out;
    context.block_on(async {
        let mut connection = start(run_dir, mount, &filter).await?;
        out.note(format!(
            "tracing {}; press Ctrl-C to stop",
            mount.path.display()
        ));
        if !out.json && !args.summary {
            out.line(format_columns([
                "TIME (UTC)",
                "PROCESS",
                "PID",
                "OPERATION",
                "DURATION",
                "RESULT",
                "PATH",
            ]))?;
        }
        let started = Instant::now();
        let mut summary = TraceSummary::default();
        let outcome = follow(out, args, &mut connection, &mut summary).await;
        summary.print(out, started.elapsed())?;
        outcome
    })
}

/// Prints operations until a limit is reached or the user interrupts.
async fn follow(
    out: Output,
    args: &TraceArgs,
    connection: &mut ControlConnection,
    summary: &mut TraceSummary,
) -> Result<(), CliError> {
    let time_limit = async {
        match args.duration {
            Some(duration) => sleep(duration.0).await,
            None => pending().await,
        }
    };
    let mut stop = pin!(async {
        tokio::select! {
            _ = interrupted() => {}
            () = time_limit => {}
        }
    });
    let mut is_stopping = false;
    while args.count.is_none_or(|count| summary.count < count.get()) {
        let message = tokio::select! {
            biased;
            () = &mut stop, if !is_stopping => {
                // The mount sends the operations that it has queued, and closes the connection.
                connection.shut_down().await.map_err(connection_lost)?;
                is_stopping = true;
                continue;
            }
            message = connection.receive() => message,
            () = sleep(RESPONSE_TIMEOUT), if is_stopping => {
                return Err(CliError::local("cannot finish the trace: the mount does not respond"));
            }
        };
        match message {
            Ok(TraceMessage::Operation(operation)) => {
                summary.record(&operation);
                if !args.summary {
                    out.print(&operation, &[format_operation(&operation)])?;
                }
            }
            Ok(TraceMessage::Dropped { operations }) => {
                summary.dropped += operations;
                if !args.summary {
                    let line = format!("... {} dropped", pluralize(operations, "operation"));
                    out.print(&json!({ "dropped": operations }), &[line])?;
                }
            }
            Ok(other) => return Err(unexpected(&other)),
            Err(ControlError::Exited) if is_stopping => break,
            Err(error) => return Err(connection_lost(error)),
        }
    }
    Ok(())
}

/// Connects to the mount and sends the filter.
async fn start(
    run_dir: Option<&Path>,
    mount: &Mount,
    filter: &TraceFilter,
) -> Result<ControlConnection, CliError> {
    let no_response = |error| MountView::new(mount, Err(error)).to_error();
    let socket = ControlSocket::new(run_dir, mount.device.1);
    let mut connection = socket.open(TRACE_REQUEST).await.map_err(no_response)?;
    let response = connection.receive_within(RESPONSE_TIMEOUT).await;
    let known = match response.map_err(no_response)? {
        TraceMessage::Ready { operations } => operations,
        TraceMessage::Refused { error } => {
            let path = mount.path.display();
            return Err(CliError::local(format!("cannot trace {path}: {error}")));
        }
        other => return Err(unexpected(&other)),
    };
    if let Some(unknown) = filter.operations.iter().find(|name| !known.contains(name)) {
        let error = CliError::usage(format!("{unknown:?} is not an operation"));
        return Err(error.hint(format!("the operations are {}", known.join(", "))));
    }
    connection.send(filter).await.map_err(no_response)?;
    Ok(connection)
}

fn connection_lost(error: ControlError) -> CliError {
    CliError::local(format!("cannot continue the trace: {error}"))
        .hint("after an upgrade or a restart, start the trace again")
}

fn unexpected(message: &TraceMessage) -> CliError {
    CliError::local(format!(
        "cannot continue the trace: unexpected message {message:?}"
    ))
}

fn format_columns([time, process, pid, operation, duration, result, path]: [&str; 7]) -> String {
    format!("{time:<15} {process:<15} {pid:>7} {operation:<11} {duration:>9} {result:<7} {path}")
}

fn format_operation(traced: &TracedOperation) -> String {
    let time = jiff::Timestamp::from_nanosecond(traced.start_ns.into())
        .expect("jiff covers the range of i64 nanoseconds");
    let mut subject = escape(traced.path.as_bytes());
    if let Some(target) = &traced.target {
        subject += &format!(" -> {}", escape(target.as_bytes()));
    }
    if let Some(xattr) = &traced.xattr {
        subject += &format!(" name={}", escape(xattr.as_bytes()));
    }
    if let Some(offset) = traced.offset {
        subject += &format!(" offset={offset}");
    }
    if let Some(size) = traced.size {
        subject += &format!(" size={size}");
    }
    let pid = match traced.pid {
        0 => "-".to_owned(),
        pid => pid.to_string(),
    };
    format_columns([
        &time.strftime("%H:%M:%S%.6f").to_string(),
        &escape(traced.process.as_deref().unwrap_or("-").as_bytes()),
        &pid,
        &traced.operation,
        &format_micros(traced.duration_us),
        traced.error.as_deref().unwrap_or("ok"),
        &subject,
    ])
}

fn format_micros(us: u64) -> String {
    format_latency(Duration::from_micros(us))
}

/// The totals of one kind of operation.
#[derive(Default, Serialize)]
struct OperationTotals {
    operation: String,
    count: u64,
    errors: u64,
    /// Bytes read, written or copied.
    bytes: u64,
    total_us: u64,
    max_us: u64,
}

#[derive(Default)]
struct TraceSummary {
    operations: BTreeMap<String, OperationTotals>,
    count: u64,
    dropped: u64,
}

impl TraceSummary {
    fn record(&mut self, traced: &TracedOperation) {
        self.count += 1;
        let name = &traced.operation;
        let totals = self
            .operations
            .entry(name.clone())
            .or_insert_with(|| OperationTotals {
                operation: name.clone(),
                ..OperationTotals::default()
            });
        totals.count += 1;
        totals.total_us += traced.duration_us;
        totals.max_us = totals.max_us.max(traced.duration_us);
        if traced.error.is_some() {
            totals.errors += 1;
        } else if matches!(
            name.as_str(),
            "read" | "write" | "append" | "copy_file_range"
        ) {
            totals.bytes += traced.size.unwrap_or(0);
        }
    }

    /// Prints the operations in descending order of their total time.
    fn print(self, out: Output, elapsed: Duration) -> Result<(), CliError> {
        let mut rows: Vec<_> = self.operations.into_values().collect();
        rows.sort_by_key(|totals| Reverse(totals.total_us));
        let elapsed_ms = u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX);
        if out.json {
            return out.print_json(
                &json!({ "summary": rows, "dropped": self.dropped, "elapsed_ms": elapsed_ms }),
            );
        }
        let mut lines = vec![String::new()];
        if !rows.is_empty() {
            lines.extend(summary_lines(&rows));
        }
        let count = pluralize(self.count, "operation");
        lines.push(format!("{count} in {}", format_duration_ms(elapsed_ms)));
        out.lines(&lines)?;
        if self.dropped > 0 {
            out.warn(format!(
                "the mount dropped {} because the trace did not keep up; use a filter or \
                 --summary, or redirect the output to a file",
                pluralize(self.dropped, "operation")
            ));
        }
        Ok(())
    }
}

fn summary_lines(rows: &[OperationTotals]) -> Vec<String> {
    let all_us: u64 = rows.iter().map(|totals| totals.total_us).sum();
    Table::new(rows)
        .left("OPERATION", |totals| &totals.operation)
        .right("COUNT", |totals| totals.count)
        .right("ERRORS", |totals| totals.errors)
        .right("BYTES", |totals| match totals.bytes {
            0 => "-".to_owned(),
            count => bytes(count),
        })
        .right("MEAN", |totals| {
            format_micros(totals.total_us / totals.count)
        })
        .right("MAX", |totals| format_micros(totals.max_us))
        .right("TOTAL", |totals| format_micros(totals.total_us))
        .right("SHARE", |totals| {
            format!(
                "{:.1}%",
                100.0 * totals.total_us as f64 / all_us.max(1) as f64
            )
        })
        .lines()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hostile_names_are_escaped() {
        let traced = TracedOperation {
            start_ns: 3_723_000_004_000,
            duration_us: 1500,
            pid: 42,
            process: Some("\x1b[2J".to_owned()),
            operation: "rename".to_owned(),
            path: "a\nb".to_owned(),
            target: Some("c\rd".to_owned()),
            xattr: Some("user.\t".to_owned()),
            offset: None,
            size: None,
            error: Some("EIO".to_owned()),
        };
        assert_eq!(
            format_operation(&traced),
            r"01:02:03.000004 \033[2J              42 rename        1.50 ms EIO     a\nb -> c\rd name=user.\t"
        );
    }
}
