//! Backups of the metadata.

use std::{
    ffi::OsString,
    fs::{self, File},
    io::{self, BufWriter, Write},
    os::unix::{fs::OpenOptionsExt as _, process::CommandExt as _},
    path::Path,
    process::Command,
};

use dfs_client::transfer::is_stdout;
use dfs_common::units::format_utc;
use dfs_daemon::{backup::{self, BackupHeader}, failpoint::{self, Failpoint}, atomic_file};
use serde_json::{Value, json};

use crate::{
    cmd::{dev::find_program, trash::confirm},
    context::Context,
    error::CliError,
    output::Output,
    format::{Align, Table, bytes, counted},
};

const BUFFER_BYTES: usize = 1 << 20;

pub(super) fn backup(context: &Context, file: &Path) -> Result<(), CliError> {
    let named = |error: io::Error| CliError::io(format!("cannot write {}", file.display()), &error);
    if file.as_os_str() == "-" || is_stdout(file) {
        return stream(context, io::stdout().lock(), |error| {
            CliError::stdout(&error)
        });
    }
    let there = fs::metadata(file);
    let file = match &there {
        // Write to pipes and devices such as /dev/null directly. They must not be replaced by a file.
        Ok(meta) if !meta.is_file() => {
            return stream(
                context,
                File::options().write(true).open(file).map_err(named)?,
                named,
            );
        }
        // Keep a symbolic link and replace its target.
        Ok(_) => &fs::canonicalize(file).map_err(named)?,
        Err(_) => file,
    };
    let tmp = atomic_file::tmp_sibling(file);
    let made = write(context, &tmp).and_then(|()| read(&tmp));
    let (head, length) = match made {
        Ok(made) => made,
        Err(failure) => {
            // The partial file is not a backup. A failure to remove it matters less than the original error.
            drop(fs::remove_file(&tmp));
            return Err(failure);
        }
    };
    failpoint::hit(Failpoint::BackupWritten);
    atomic_file::rename(&tmp, file).map_err(named)?;
    print(context.out, file, &head, length)
}

fn stream(
    context: &Context,
    out: impl Write,
    failed: impl Fn(io::Error) -> CliError,
) -> Result<(), CliError> {
    let mut out = BufWriter::with_capacity(BUFFER_BYTES, out);
    context.with_client(async |dfs| Ok(dfs.backup(|part| out.write_all(part)).await?))?;
    out.flush().map_err(failed)
}

fn write(context: &Context, path: &Path) -> Result<(), CliError> {
    let named = |error: io::Error| CliError::io(format!("cannot write {}", path.display()), &error);
    // A backup lists every file name. A leftover temporary file is removed because it may have a wider mode.
    atomic_file::remove_file(path).map_err(named)?;
    let file = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)
        .map_err(named)?;
    let mut out = BufWriter::with_capacity(BUFFER_BYTES, file);
    context.with_client(async |dfs| Ok(dfs.backup(|part| out.write_all(part)).await?))?;
    let file = out
        .into_inner()
        .map_err(|error| named(error.into_error()))?;
    file.sync_all().map_err(named)
}

fn read(path: &Path) -> Result<(BackupHeader, u64), CliError> {
    let file = File::open(path)
        .map_err(|error| CliError::io(format!("cannot read {}", path.display()), &error))?;
    backup::verify(file).map_err(|error| CliError::local(format!("{}: {error}", path.display())))
}

pub(super) fn verify(context: &Context, file: &Path) -> Result<(), CliError> {
    let (head, length) = read(file)?;
    print(context.out, file, &head, length)
}

fn print(out: Output, file: &Path, head: &BackupHeader, length: u64) -> Result<(), CliError> {
    if out.json {
        let file = file.display().to_string();
        return out.print_json(&json!({ "file": file, "bytes": length, "backup": head_json(head) }));
    }
    let mut facts = Table::bare(&[Align::Left, Align::Left]);
    let mut row = |subject: &str, words: String| facts.row(vec![subject.to_owned(), words]);
    row(
        "backup",
        format!("{}, {}, intact", file.display(), bytes(length)),
    );
    row(
        "cluster",
        format!("{}, epoch {}", head.cluster_id, head.epoch),
    );
    row(
        "as of",
        format!(
            "{} UTC, entry {} of term {}",
            format_utc(head.created_ns),
            head.last_index,
            head.last_term
        ),
    );
    row("created by", format!("{}, dfs {}", head.created_by, head.version));
    row(
        "contents", format!("{}, {}, {}", counted(head.inodes, "inode"), counted(head.chunks, "chunk"), counted(head.nodes, "storage node")),
    );
    row(
        "settings",
        format!(
            "replication factor {}, write quorum {}, chunk size {}",
            head.replication,
            head.write_quorum,
            bytes(u64::from(head.chunk_size))
        ),
    );
    if head.pending > 0 {
        row(
            "excluded",
            format!("{} open for writing", counted(head.pending, "file")),
        );
    }
    out.lines(&facts.lines())
}

fn head_json(head: &BackupHeader) -> Value {
    serde_json::to_value(head).expect("the header is serializable")
}

/// Runs `dfs-meta`, because only that program knows the format of its data directory.
///
/// # Errors
/// The program was not found.
pub(super) fn restore(out: Output, options: &[OsString]) -> Result<(), CliError> {
    let program = find_program(&["dfs-meta"]).ok_or_else(|| {
        CliError::local("cannot find dfs-meta in the directory of dfsctl or in PATH")
            .hint("run `dfs-meta restore` on the machine of the new metadata node")
    })?;
    let error = Command::new(&program)
        .arg("restore")
        .args(options)
        .args(out.json.then_some("--json"))
        .exec();
    Err(CliError::io(
        format!("cannot run {}", program.display()),
        &error,
    ))
}

/// Resumes garbage collection after a restore, and reports what will be deleted.
pub(super) fn restore_finish(context: &Context, dry_run: bool, yes: bool) -> Result<(), CliError> {
    let restored = context.with_client(async |dfs| {
        if !dry_run
            && !yes
            && let Some(restored) = dfs.finish_restore(true).await?
        {
            let copies = counted(restored.orphan_chunks, "orphan replica");
            let what =
                format!("at least {copies} written after the backup");
            confirm(context.out, &what).await?;
        }
        Ok(dfs.finish_restore(dry_run).await?)
    })?;
    if context.out.json {
        let of = restored.as_ref().map(super::restored_json);
        return context
            .out
            .print_json(&json!({ "was_restored": of.is_some(), "dry_run": dry_run, "restored": of }));
    }
    let Some(restored) = restored else {
        return context
            .out
            .line("no restore is in progress; nothing was changed");
    };
    let as_of = format_utc(restored.as_of_ns);
    let copies = counted(restored.orphan_chunks, "orphan replica");
    context.out.lines(&[
        format!("the metadata reflects the state of {as_of} UTC; data written later exists only as \
         orphan chunks"),
        format!("the storage nodes have reported {copies} so far and may report more"),
        if dry_run {
            "orphan chunks would be DELETED after the grace period, as would expired trash \
             and garbage; nothing was changed".to_owned()
        } else {
            "orphan chunks will be deleted after the grace period, as will expired trash and \
             garbage".to_owned()
        },
    ])
}
