//! `dfs-meta restore` and `dfs-meta rescue`: offline operations on the data directory of a stopped
//! node.
//!
//! They are part of `dfs-meta` because they write its on-disk format; `dfsctl meta restore` only
//! invokes them.

use std::{
    io::{IsTerminal, Write},
    path::{Path, PathBuf},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use anyhow::{Context as _, bail, ensure};
use clap::{Parser, Subcommand};
use dfs_process::backup::MetadataBackupHeader;
use dfs_raft::{Member, RescueReport, inspect, rescue, restore};
use dfs_rpc::transport::parse_meta_address;
use tokio::runtime::Runtime;

use crate::config::{check_name, default_raft_id};

/// Restore or rescue the data directory of a metadata node that is not running
#[derive(Debug, Parser)]
#[command(name = "dfs-meta", version)]
pub struct Offline {
    /// The operation to run.
    #[command(subcommand)]
    command: OfflineCommand,
}

#[derive(Debug, Subcommand)]
enum OfflineCommand {
    /// Create the data directory of a first metadata node from a backup; the cluster keeps its id
    Restore {
        /// Backup file written by `dfsctl meta backup`
        #[arg(long, value_name = "FILE")]
        from: PathBuf,
        /// New or empty directory
        #[arg(long, value_name = "DIR")]
        data_dir: PathBuf,
        /// Name of the node
        #[arg(long, default_value = "meta-1", value_name = "NAME")]
        name: String,
        /// Address at which others will reach the node
        #[arg(long, value_name = "HOST[:PORT]", value_parser = parse_meta_address)]
        advertise: String,
        /// Use a cluster epoch greater than N; needed if a storage node reports an epoch that came
        /// from a wrong clock
        #[arg(long, value_name = "N", value_parser = epoch_parser())]
        epoch_above: Option<u64>,
        /// Write new credentials for the node to FILE, from the certificate authority in the
        /// backup; not needed if the node still has its credentials file
        #[arg(long, value_name = "FILE")]
        credentials: Option<PathBuf>,
        /// Print JSON: `{data_dir, epoch, backup: {..}}`
        #[arg(long)]
        json: bool,
    },
    /// Make a surviving metadata node the only member after the quorum is permanently lost
    Rescue {
        /// Data directory of the surviving node, which must be stopped
        #[arg(long, value_name = "DIR")]
        data_dir: PathBuf,
        /// Address at which others will reach the node [default: as before]
        #[arg(long, value_name = "HOST[:PORT]", value_parser = parse_meta_address)]
        advertise: Option<String>,
        /// Do not prompt; INDEX is the last log index, which the command prints when run without
        /// this option
        #[arg(long, value_name = "INDEX")]
        confirm: Option<u64>,
        /// Use a cluster epoch greater than N; needed if a storage node reports an epoch that came
        /// from a wrong clock
        #[arg(long, value_name = "N", value_parser = epoch_parser())]
        epoch_above: Option<u64>,
    },
}

/// Parses `--epoch-above`. The range is limited because data directories store the cluster epoch as
/// a signed number.
fn epoch_parser() -> clap::builder::RangedU64ValueParser {
    clap::value_parser!(u64).range(..1 << 62)
}

/// Returns whether `args` (including the program name) select an offline command.
#[must_use]
pub fn is_offline_command(args: &[std::ffi::OsString]) -> bool {
    args.get(1)
        .is_some_and(|command| command == "restore" || command == "rescue")
}

/// Runs `restore` or `rescue`. `args` starts with the program name. `--help` and usage errors exit
/// the process.
///
/// # Errors
/// The name or address is malformed, the backup or the data directory is unusable, or a rescue was
/// not confirmed.
pub fn run(args: &[std::ffi::OsString]) -> anyhow::Result<()> {
    let offline = Offline::parse_from(args);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("cannot start the runtime")?;
    match offline.command {
        OfflineCommand::Restore {
            from,
            data_dir,
            name,
            advertise,
            epoch_above,
            credentials,
            json,
        } => {
            check_name(&name).map_err(|error| anyhow::anyhow!("--name: {error}"))?;
            let me = Member {
                raft_id: default_raft_id(&name),
                name,
                address: advertise,
            };
            let credentials = credentials.as_deref();
            let restored =
                runtime.block_on(restore(&from, &data_dir, &me, epoch_above, credentials))?;
            print_restored(restored, &data_dir, &me, credentials, json);
            Ok(())
        }
        OfflineCommand::Rescue {
            data_dir,
            advertise,
            confirm,
            epoch_above,
        } => run_rescue(
            &runtime,
            &data_dir,
            advertise.as_deref(),
            confirm,
            epoch_above,
        ),
    }
}

fn print_restored(
    (header, epoch): (MetadataBackupHeader, u64),
    data_dir: &Path,
    me: &Member,
    credentials: Option<&Path>,
    json: bool,
) {
    if json {
        let document = serde_json::json!({ "data_dir": data_dir.display().to_string(), "epoch": epoch, "backup": header });
        println!("{document}");
        return;
    }
    println!(
        "restored cluster {} into {}, cluster epoch {epoch}",
        header.cluster_id,
        data_dir.display()
    );
    println!(
        "  the namespace is as of {} ({} ago)",
        format_utc_time(header.created_ns),
        format_age(header.created_ns)
    );
    println!(
        "  {} files and directories, {} chunks, {} storage nodes",
        header.inodes, header.chunks, header.nodes
    );
    if header.pending > 0 {
        println!(
            "  {} files were being written at that time and are not included",
            header.pending
        );
    }
    println!(
        "lost: all namespace changes since then. The data of files deleted since then may be \
         missing; check `dfsctl status`."
    );
    println!(
        "kept: chunks written since then stay on the storage nodes until `dfsctl meta \
         restore-finish`."
    );
    println!(
        "check: tokens and credentials that were revoked since then are valid again; see `dfsctl \
         token list` and `dfsctl credential list`."
    );
    println!(
        "check: if the certificate authority was rotated since then, the old one is in force again; \
         run `dfsctl credential issue` here, and `dfsctl join --force TOKEN` on all other machines."
    );
    println!("next: make sure that no metadata node of the old cluster is running, then run");
    println!(
        "  dfs-meta --name {} --listen 0.0.0.0:PORT --advertise {} --data-dir {} --credentials {} ...",
        me.name,
        me.address,
        data_dir.display(),
        credentials.unwrap_or(Path::new("FILE")).display()
    );
    println!(
        "  storage nodes find it through their --meta option; add more metadata nodes with `dfsctl meta add`"
    );
}

fn run_rescue(
    runtime: &Runtime,
    data_dir: &Path,
    advertise: Option<&str>,
    confirm: Option<u64>,
    epoch_above: Option<u64>,
) -> anyhow::Result<()> {
    let report = inspect(data_dir)?;
    print_rescue_report(&report);
    check_confirmation(&report, confirm)?;
    let epoch = runtime.block_on(rescue(data_dir, advertise, epoch_above))?;
    let me = &report.me;
    let address = advertise.unwrap_or(&me.address);
    println!(
        "{} is now the only metadata node, cluster epoch {epoch}. Next steps:",
        me.name
    );
    println!(
        "  dfs-meta --name {} --listen 0.0.0.0:PORT --advertise {address} --data-dir {} ...",
        me.name,
        data_dir.display()
    );
    println!(
        "  move the directories of the other metadata nodes away, start them with --join {address}, and `dfsctl meta add` each"
    );
    println!("  orphan chunks are kept until `dfsctl meta restore-finish`");
    Ok(())
}

/// Prints the state of the surviving node and what a rescue may lose.
fn print_rescue_report(report: &RescueReport) {
    let others: Vec<_> = report
        .voters
        .iter()
        .filter(|name| **name != report.me.name)
        .map(String::as_str)
        .collect();
    println!(
        "metadata node {} of cluster {}",
        report.me.name, report.cluster
    );
    println!(
        "  other metadata nodes: {}",
        if others.is_empty() {
            "none".into()
        } else {
            others.join(", ")
        }
    );
    println!(
        "  its log ends with entry {} of Raft term {}",
        report.last_index, report.last_term
    );
    println!(
        "  entries up to {} are known to be committed; later entries are kept too",
        report.committed_index
    );
    for damage in &report.damage {
        println!("  damaged: {damage}");
    }
    if let Some((first, last)) = report.lost {
        println!("  lost to this damage: entries {first} to {last}");
    }
    println!(
        "  its last change was at {} ({} ago)",
        format_utc_time(report.last_ns),
        format_age(report.last_ns)
    );
    println!(
        "  {} files and directories, {} chunks",
        report.inodes, report.chunks
    );
    if !report.complete {
        println!("  it was still catching up, so it may lack entries that it acknowledged earlier");
    }
    println!(
        "what may be lost: all changes that the other nodes committed after entry {}, that \
         is,",
        report.last_index
    );
    println!(
        "files created, replaced, renamed or deleted after {}.",
        format_utc_time(report.last_ns)
    );
    println!(
        "If another node can be brought back with its data, do that instead: it loses \
         nothing."
    );
}

/// Requires the last log index as proof that the operator has read the output of
/// [`print_rescue_report`]. Prompts for it unless `confirm` is set.
fn check_confirmation(report: &RescueReport, confirm: Option<u64>) -> anyhow::Result<()> {
    let confirmed_index = match confirm {
        Some(index) => index,
        None => {
            ensure!(
                std::io::stdin().is_terminal(),
                "nothing was changed: run again with --confirm {} to proceed",
                report.last_index
            );
            print!("type the index of the last entry to proceed: ");
            std::io::stdout()
                .flush()
                .context("cannot write to standard output")?;
            let mut line = String::new();
            std::io::stdin()
                .read_line(&mut line)
                .context("cannot read from standard input")?;
            line.trim()
                .parse()
                .context("nothing was changed: the input is not a log index")?
        }
    };
    if confirmed_index != report.last_index {
        bail!(
            "nothing was changed: {confirmed_index} is not {}",
            report.last_index
        );
    }
    Ok(())
}

/// A time as `2026-01-31 12:34:56 UTC`.
fn format_utc_time(unix_ns: i64) -> String {
    format!("{} UTC", dfs_types::units::format_utc(unix_ns))
}

fn format_age(unix_ns: i64) -> String {
    let then = UNIX_EPOCH + Duration::from_nanos(u64::try_from(unix_ns).unwrap_or(0));
    let seconds = SystemTime::now()
        .duration_since(then)
        .unwrap_or_default()
        .as_secs();
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7200 => format!("{} min", seconds / 60),
        7200..172_800 => format!("{} h", seconds / 3600),
        _ => format!("{} days", seconds / 86_400),
    }
}
