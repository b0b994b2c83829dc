//! `mount trace`: prints each operation of a mount as it completes, and a summary at the end.
//!
//! JSON: one line per operation, `{start_ns, duration_us, pid, process, operation, path, target?,
//! xattr?, offset?, size?, error}`, and `{dropped}` where operations are missing. The last line is
//! `{summary: [{operation, count, errors, bytes, total_us, max_us}], dropped, elapsed_ms}`.

use std::{
    cmp::Reverse, collections::BTreeMap, future::pending, io, num::NonZeroU64, path::PathBuf,
    pin::pin, time::Duration,
};

use clap::Args;
use dfs_admin::{
    error::CliError,
    format::{bytes, escape, format_duration_ms, format_latency, pluralize},
};
use dfs_common::units::HumanDuration;
use dfs_control::mount_control::{
    MountEntry, TRACE_REQUEST, TraceFilter, TraceMessage, TracedOperation,
};
use serde::Serialize;
use serde_json::json;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines},
    net::unix::{OwnedReadHalf, OwnedWriteHalf},
    time::{Instant, sleep, timeout},
};

use super::{MountState, RESPONSE_TIMEOUT, connect, find_mounts};
use crate::{
    context::{Context, interrupted},
    format::{Align, Table},
    output::Output,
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

pub(super) fn run(context: &Context, dirs: &[PathBuf], args: &TraceArgs) -> Result<(), CliError> {
    let mount = find_mounts(Some(&args.path))?
        .pop()
        .expect("find fails if there is no such mount");
    let filter = TraceFilter {
        min_duration_us: args.min_duration.map_or(0, |min| {
            u64::try_from(min.0.as_micros()).unwrap_or(u64::MAX)
        }),
        pids: args.pids.clone(),
        operations: args.operations.clone(),
    };
    let out = context.out;
    context.block_on(async {
        let mut connection = TraceConnection::open(dirs, &mount, &filter).await?;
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
    connection: &mut TraceConnection,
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
                connection.stop().await?;
                is_stopping = true;
                continue;
            }
            message = connection.receive() => message?,
            () = sleep(RESPONSE_TIMEOUT), if is_stopping => {
                return Err(CliError::local("cannot finish the trace: the mount does not respond"));
            }
        };
        match message {
            Some(TraceMessage::Operation(operation)) => {
                summary.record(&operation);
                if !args.summary {
                    print_operation(out, &operation)?;
                }
            }
            Some(TraceMessage::Dropped { operations }) => {
                summary.dropped += operations;
                if !args.summary {
                    print_gap(out, operations)?;
                }
            }
            Some(other) => return Err(unexpected(&other)),
            None if is_stopping => break,
            None => {
                let error =
                    CliError::local("cannot continue the trace: the mount process has exited");
                return Err(error.hint("after an upgrade or a restart, start the trace again"));
            }
        }
    }
    Ok(())
}

struct TraceConnection {
    lines: Lines<BufReader<OwnedReadHalf>>,
    writer: OwnedWriteHalf,
}

impl TraceConnection {
    async fn open(
        dirs: &[PathBuf],
        mount: &MountEntry,
        filter: &TraceFilter,
    ) -> Result<Self, CliError> {
        let (stream, _) = connect(dirs, mount)
            .await
            .map_err(|state| state.error(&mount.path))?;
        let pid = stream.peer_cred().ok().and_then(|peer| peer.pid());
        let (reader, writer) = stream.into_split();
        let mut connection = Self {
            lines: BufReader::new(reader).lines(),
            writer,
        };
        connection.send(TRACE_REQUEST).await?;
        let response = timeout(RESPONSE_TIMEOUT, connection.receive()).await;
        let response = response.map_err(|_| MountState::Unresponsive(pid).error(&mount.path))??;
        let known = match response {
            Some(TraceMessage::Ready { operations }) => operations,
            Some(TraceMessage::Refused { error }) => {
                return Err(CliError::local(format!(
                    "cannot trace {}: {error}",
                    mount.path.display()
                )));
            }
            Some(other) => return Err(unexpected(&other)),
            None => return Err(MountState::Dead.error(&mount.path)),
        };
        if let Some(unknown) = filter.operations.iter().find(|name| !known.contains(name)) {
            let error = CliError::usage(format!("{unknown:?} is not an operation"));
            return Err(error.hint(format!("the operations are {}", known.join(", "))));
        }
        connection
            .send(&serde_json::to_string(filter).map_err(CliError::local)?)
            .await?;
        Ok(connection)
    }

    async fn send(&mut self, line: &str) -> Result<(), CliError> {
        let sent = self.writer.write_all(format!("{line}\n").as_bytes()).await;
        sent.map_err(|error| socket_error(&error))
    }

    /// Returns `None` when the mount has closed the connection. Cancel safe.
    async fn receive(&mut self) -> Result<Option<TraceMessage>, CliError> {
        let Some(line) = self
            .lines
            .next_line()
            .await
            .map_err(|error| socket_error(&error))?
        else {
            return Ok(None);
        };
        match serde_json::from_str(&line) {
            Ok(message) => Ok(Some(message)),
            // The process exited in the middle of a line.
            Err(error) if error.is_eof() => Ok(None),
            Err(error) => Err(socket_error(&error.into())),
        }
    }

    /// Ends the trace. The mount sends the operations that it has queued and closes the connection.
    async fn stop(&mut self) -> Result<(), CliError> {
        self.writer
            .shutdown()
            .await
            .map_err(|error| socket_error(&error))
    }
}

fn socket_error(error: &io::Error) -> CliError {
    CliError::io("cannot use the control socket of the mount", error)
}

fn unexpected(message: &TraceMessage) -> CliError {
    CliError::local(format!(
        "cannot continue the trace: unexpected message {message:?}"
    ))
}

fn print_operation(out: Output, operation: &TracedOperation) -> Result<(), CliError> {
    if out.json {
        out.print_json(operation)
    } else {
        out.line(format_operation(operation))
    }
}

fn print_gap(out: Output, dropped: u64) -> Result<(), CliError> {
    if out.json {
        out.print_json(&json!({ "dropped": dropped }))
    } else {
        out.line(format!("... {} dropped", pluralize(dropped, "operation")))
    }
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
            lines.extend(summary_table(rows).lines());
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

fn summary_table(rows: Vec<OperationTotals>) -> Table {
    let mut table = Table::new(&[
        ("OPERATION", Align::Left),
        ("COUNT", Align::Right),
        ("ERRORS", Align::Right),
        ("BYTES", Align::Right),
        ("MEAN", Align::Right),
        ("MAX", Align::Right),
        ("TOTAL", Align::Right),
        ("SHARE", Align::Right),
    ]);
    let all_us: u64 = rows.iter().map(|totals| totals.total_us).sum();
    for totals in rows {
        let share = 100.0 * totals.total_us as f64 / all_us.max(1) as f64;
        table.row(vec![
            totals.operation,
            totals.count.to_string(),
            totals.errors.to_string(),
            match totals.bytes {
                0 => "-".to_owned(),
                count => bytes(count),
            },
            format_micros(totals.total_us / totals.count),
            format_micros(totals.max_us),
            format_micros(totals.total_us),
            format!("{share:.1}%"),
        ]);
    }
    table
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
