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
use dfs_common::{
    backup::{self, Head},
    crash::{self, Point},
    durable,
    units::utc,
};
use serde_json::{Value, json};

use crate::{
    cmd::{dev::find_program, trash::confirm},
    context::Context,
    failure::Failure,
    output::Output,
    text::{Align, Table, bytes},
};

const BUFFER_BYTES: usize = 1 << 20;

pub(super) fn backup(context: &Context, file: &Path) -> Result<(), Failure> {
    let named = |error: io::Error| Failure::io(format!("cannot write {}", file.display()), &error);
    if file.as_os_str() == "-" || is_stdout(file) {
        return stream(context, io::stdout().lock(), |error| {
            Failure::stdout(&error)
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
    let tmp = durable::tmp_sibling(file);
    let made = write(context, &tmp).and_then(|()| read(&tmp));
    let (head, length) = match made {
        Ok(made) => made,
        Err(failure) => {
            // The partial file is not a backup. A failure to remove it matters less than the original error.
            drop(fs::remove_file(&tmp));
            return Err(failure);
        }
    };
    crash::point(Point::BackupWritten);
    durable::rename(&tmp, file).map_err(named)?;
    print(context.out, file, &head, length)
}

fn stream(
    context: &Context,
    out: impl Write,
    failed: impl Fn(io::Error) -> Failure,
) -> Result<(), Failure> {
    let mut out = BufWriter::with_capacity(BUFFER_BYTES, out);
    context.with_dfs(async |dfs| Ok(dfs.backup(|part| out.write_all(part)).await?))?;
    out.flush().map_err(failed)
}

fn write(context: &Context, path: &Path) -> Result<(), Failure> {
    let named = |error: io::Error| Failure::io(format!("cannot write {}", path.display()), &error);
    // A backup lists every file name. A leftover temporary file is removed because it may have a wider mode.
    durable::remove_file(path).map_err(named)?;
    let file = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)
        .map_err(named)?;
    let mut out = BufWriter::with_capacity(BUFFER_BYTES, file);
    context.with_dfs(async |dfs| Ok(dfs.backup(|part| out.write_all(part)).await?))?;
    let file = out
        .into_inner()
        .map_err(|error| named(error.into_error()))?;
    file.sync_all().map_err(named)
}

fn read(path: &Path) -> Result<(Head, u64), Failure> {
    let file = File::open(path)
        .map_err(|error| Failure::io(format!("cannot read {}", path.display()), &error))?;
    backup::verify(file).map_err(|error| Failure::local(format!("{}: {error}", path.display())))
}

pub(super) fn verify(context: &Context, file: &Path) -> Result<(), Failure> {
    let (head, length) = read(file)?;
    print(context.out, file, &head, length)
}

fn print(out: Output, file: &Path, head: &Head, length: u64) -> Result<(), Failure> {
    if out.json {
        let file = file.display().to_string();
        return out.value(&json!({ "file": file, "bytes": length, "backup": head_json(head) }));
    }
    let mut facts = Table::bare(&[Align::Left, Align::Left]);
    let mut row = |subject: &str, words: String| facts.row(vec![subject.to_owned(), words]);
    row(
        "backup",
        format!("{}, {}, whole", file.display(), bytes(length)),
    );
    row(
        "cluster",
        format!("{}, epoch {}", head.cluster_id, head.epoch),
    );
    row(
        "as of",
        format!(
            "{} UTC, entry {} of term {}",
            utc(head.created_ns),
            head.last_index,
            head.last_term
        ),
    );
    row("made by", format!("{}, dfs {}", head.made_by, head.version));
    row(
        "holds",
        format!(
            "{} files and directories, {} chunks, {} storage nodes",
            head.inodes, head.chunks, head.nodes
        ),
    );
    row(
        "settings",
        format!(
            "{} copies, {} before a write is acknowledged, chunks of {}",
            head.replication,
            head.write_quorum,
            bytes(u64::from(head.chunk_size))
        ),
    );
    if head.pending > 0 {
        row(
            "not in it",
            format!("{} files that were being written", head.pending),
        );
    }
    out.lines(&facts.lines())
}

fn head_json(head: &Head) -> Value {
    serde_json::to_value(head).expect("strings and numbers are JSON")
}

/// Runs `dfs-meta`, because only that program knows the format of its data directory.
///
/// # Errors
/// The program was not found.
pub(super) fn restore(out: Output, options: &[OsString]) -> Result<(), Failure> {
    let program = find_program(&["dfs-meta"]).ok_or_else(|| {
        Failure::local("there is no dfs-meta beside dfsctl or in PATH")
            .hint("run `dfs-meta restore` on the machine of the new metadata node")
    })?;
    let error = Command::new(&program)
        .arg("restore")
        .args(options)
        .args(out.json.then_some("--json"))
        .exec();
    Err(Failure::io(
        format!("cannot run {}", program.display()),
        &error,
    ))
}

/// Allows deletions again after a restore, and reports what will be deleted.
pub(super) fn restore_finish(context: &Context, dry_run: bool, yes: bool) -> Result<(), Failure> {
    let restored = context.with_dfs(async |dfs| {
        if !dry_run
            && !yes
            && let Some(restored) = dfs.finish_restore(true).await?
        {
            let copies = restored.unknown_chunks;
            let what =
                format!("at least {copies} copies of chunks that were written after the backup");
            confirm(context.out, &what).await?;
        }
        Ok(dfs.finish_restore(dry_run).await?)
    })?;
    if context.out.json {
        let of = restored.as_ref().map(super::restored_json);
        return context
            .out
            .value(&json!({ "was_restored": of.is_some(), "dry_run": dry_run, "restored": of }));
    }
    let Some(restored) = restored else {
        return context
            .out
            .line("the cluster was not restored, or the restore is finished: nothing has changed");
    };
    let as_of = utc(restored.as_of_ns);
    let copies = restored.unknown_chunks;
    context.out.lines(&[
        format!("the metadata is as of {as_of} UTC: anything written later is only on the storage nodes, in chunks that the metadata does not list"),
        format!("{copies} copies of such chunks are known so far; more may be found as storage nodes report what they hold"),
        if dry_run {
            "they would be DELETED after the usual grace time, like old trash and garbage; nothing was changed".to_owned()
        } else {
            "they are deleted after the usual grace time, like old trash and garbage".to_owned()
        },
    ])
}
