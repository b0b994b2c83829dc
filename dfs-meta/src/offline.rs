//! `dfs-meta restore` and `dfs-meta rescue`: what is done to a data directory while no node runs on it.
//!
//! They belong to `dfs-meta` and not to `dfsctl`, because they make its files; `dfsctl meta restore` only calls them.

use std::{
    io::{IsTerminal, Write},
    path::{Path, PathBuf},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use anyhow::{Context as _, bail, ensure};
use clap::{Parser, Subcommand};
use dfs_common::backup::Head;
use dfs_proto::transport::check_address;
use tokio::runtime::Runtime;

use crate::{
    config::{check_name, raft_id},
    raft::{Member, Remains, remains, rescue, restore},
};

/// Restore or rescue the data directory of a metadata node that is not running
#[derive(Debug, Parser)]
#[command(name = "dfs-meta", version)]
pub struct Offline {
    /// What to do.
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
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
        #[arg(long, value_name = "HOST:PORT")]
        advertise: String,
        /// Give the cluster a higher epoch than N, which a storage node names if it has seen one from a wrong clock
        #[arg(long, value_name = "N", value_parser = epochs())]
        epoch_above: Option<u64>,
        /// Print JSON: `{data_dir, epoch, backup: {..}}`
        #[arg(long)]
        json: bool,
    },
    /// Make a surviving metadata node the only member, when the majority is lost for good
    Rescue {
        /// Data directory of the surviving node, which must be stopped
        #[arg(long, value_name = "DIR")]
        data_dir: PathBuf,
        /// Address at which others will reach the node [default: as before]
        #[arg(long, value_name = "HOST:PORT")]
        advertise: Option<String>,
        /// Proceed without asking; INDEX is the last log index that the command prints without this option
        #[arg(long, value_name = "INDEX")]
        confirm: Option<u64>,
        /// Give the cluster a higher epoch than N, which a storage node names if it has seen one from a wrong clock
        #[arg(long, value_name = "N", value_parser = epochs())]
        epoch_above: Option<u64>,
    },
}

/// Data directories store the epoch as a signed number.
fn epochs() -> clap::builder::RangedU64ValueParser {
    clap::value_parser!(u64).range(..1 << 62)
}

/// Whether the arguments (with the program's name) are for this module.
#[must_use]
pub fn is_asked(args: &[std::ffi::OsString]) -> bool {
    args.get(1)
        .is_some_and(|verb| verb == "restore" || verb == "rescue")
}

/// Runs `restore` or `rescue` to its end. `args` starts with the name of the program. Help and mistakes in the
/// arguments end the process.
///
/// # Errors
/// The name or address is malformed, the backup or the data directory cannot be used, or a rescue was not confirmed.
/// The message is for the administrator.
pub fn run(args: &[std::ffi::OsString]) -> anyhow::Result<()> {
    let offline = Offline::parse_from(args);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("cannot start the runtime")?;
    match offline.verb {
        Verb::Restore {
            from,
            data_dir,
            name,
            advertise,
            epoch_above,
            json,
        } => {
            check_name(&name).map_err(|error| anyhow::anyhow!("--name: {error}"))?;
            check_address(&advertise).map_err(|error| anyhow::anyhow!("--advertise: {error}"))?;
            let me = Member {
                raft_id: raft_id(&name),
                name,
                address: advertise,
            };
            let restored = runtime.block_on(restore(&from, &data_dir, &me, epoch_above))?;
            print_restored(restored, &data_dir, &me, json);
            Ok(())
        }
        Verb::Rescue {
            data_dir,
            advertise,
            confirm,
            epoch_above,
        } => {
            if let Some(address) = &advertise {
                check_address(address).map_err(|error| anyhow::anyhow!("--advertise: {error}"))?;
            }
            run_rescue(
                &runtime,
                &data_dir,
                advertise.as_deref(),
                confirm,
                epoch_above,
            )
        }
    }
}

fn print_restored((head, epoch): (Head, u64), data_dir: &Path, me: &Member, json: bool) {
    if json {
        let document = serde_json::json!({ "data_dir": data_dir.display().to_string(), "epoch": epoch, "backup": head });
        println!("{document}");
        return;
    }
    println!(
        "restored cluster {} into {}, epoch {epoch}",
        head.cluster_id,
        data_dir.display()
    );
    println!(
        "  the tree is as of {} ({} ago)",
        utc(head.created_ns),
        ago(head.created_ns)
    );
    println!(
        "  {} files and directories, {} chunks, {} storage nodes",
        head.inodes, head.chunks, head.nodes
    );
    if head.pending > 0 {
        println!(
            "  {} files were being written at that time; they are not in it",
            head.pending
        );
    }
    println!(
        "lost: every change of the tree since then. Content that was removed since may be missing; `dfsctl status` tells."
    );
    println!(
        "kept: chunks that were written since then stay on the storage nodes until `dfsctl meta restore-finish`."
    );
    println!("next: see that no metadata node of the former cluster runs, then");
    println!(
        "  dfs-meta --name {} --listen 0.0.0.0:PORT --advertise {} --data-dir {} ...",
        me.name,
        me.address,
        data_dir.display()
    );
    println!(
        "  the storage nodes find it by their --meta; add more metadata nodes with `dfsctl meta add`"
    );
}

fn run_rescue(
    runtime: &Runtime,
    data_dir: &Path,
    advertise: Option<&str>,
    confirm: Option<u64>,
    epoch_above: Option<u64>,
) -> anyhow::Result<()> {
    let found = runtime.block_on(remains(data_dir))?;
    print_remains(&found);
    check_confirmation(&found, confirm)?;
    let epoch = runtime.block_on(rescue(data_dir, advertise, epoch_above))?;
    let me = &found.me;
    let address = advertise.unwrap_or(&me.address);
    println!(
        "{} is the only metadata node now, epoch {epoch}. Next:",
        me.name
    );
    println!(
        "  dfs-meta --name {} --listen 0.0.0.0:PORT --advertise {address} --data-dir {} ...",
        me.name,
        data_dir.display()
    );
    println!(
        "  empty the directories of the other metadata nodes, start them with --join {address}, and `dfsctl meta add` each"
    );
    println!("  chunks that the tree does not know are kept until `dfsctl meta restore-finish`");
    Ok(())
}

/// What is left on the surviving node, and what a rescue may lose.
fn print_remains(found: &Remains) {
    let others: Vec<_> = found
        .voters
        .iter()
        .filter(|name| **name != found.me.name)
        .map(String::as_str)
        .collect();
    println!(
        "metadata node {} of cluster {}",
        found.me.name, found.cluster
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
        "  its log ends with entry {} of term {}",
        found.last_index, found.last_term
    );
    println!(
        "  of these, {} are known to be agreed on; the rest is kept too",
        found.committed_index
    );
    for damage in &found.damage {
        println!("  damaged: {damage}");
    }
    if let Some((first, last)) = found.lost {
        println!("  lost by this: the changes in entries {first} to {last}, which it once had");
    }
    println!(
        "  its last change is of {} ({} ago)",
        utc(found.last_ns),
        ago(found.last_ns)
    );
    println!(
        "  {} files and directories, {} chunks",
        found.inodes, found.chunks
    );
    if !found.complete {
        println!(
            "  it was still being filled: it may lack entries that it had acknowledged before"
        );
    }
    println!(
        "what may be lost: every change that the other nodes agreed on after entry {}, without this one:",
        found.last_index
    );
    println!(
        "files made, replaced, renamed or removed after {}.",
        utc(found.last_ns)
    );
    println!(
        "If one of the others can be brought back with its data, do that instead: nothing is lost then."
    );
}

/// The index proves that a person has read what [`print_remains`] printed. It is asked for unless `confirm` gives it.
fn check_confirmation(found: &Remains, confirm: Option<u64>) -> anyhow::Result<()> {
    let typed = match confirm {
        Some(index) => index,
        None => {
            ensure!(
                std::io::stdin().is_terminal(),
                "nothing was changed: run it with --confirm {} to go on",
                found.last_index
            );
            print!("type the index of the last entry to go on: ");
            std::io::stdout().flush().context("standard output")?;
            let mut line = String::new();
            std::io::stdin()
                .read_line(&mut line)
                .context("standard input")?;
            line.trim()
                .parse()
                .context("nothing was changed: that is no index")?
        }
    };
    if typed != found.last_index {
        bail!("nothing was changed: {typed} is not {}", found.last_index);
    }
    Ok(())
}

/// A time as `2026-01-31 12:34:56 UTC`.
fn utc(unix_ns: i64) -> String {
    format!("{} UTC", dfs_common::units::utc(unix_ns))
}

fn ago(unix_ns: i64) -> String {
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
