//! Backups of the metadata.

use std::{
    ffi::OsString,
    fs::{self, File},
    io::{self, BufWriter, Write},
    os::unix::{fs::OpenOptionsExt as _, process::CommandExt as _},
    path::Path,
    process::Command,
};

use dfs_admin_views::{
    error::CliError,
    format::{bytes, describe_restored_state, pluralize},
};
use dfs_client::copy::is_stdout;
use dfs_os::{
    atomic_file,
    failpoint::{self, Failpoint},
};
use dfs_process::backup::{self, MetadataBackupHeader};
use dfs_proto::{
    UnaryRequest as _,
    v1::{DeleteOrphansRequest, FinishBackupRequest, FinishRestoreRequest, ReleaseBackupsRequest},
};
use dfs_types::{ErrorCode, units::format_utc};
use serde_json::json;

use super::MetadataBackupArgs;
use crate::{context::Context, local::find_program, output::Output, table::detail_lines};

const BUFFER_BYTES: usize = 1 << 20;

pub(super) fn backup(context: &Context, args: &MetadataBackupArgs) -> Result<(), CliError> {
    let hold_s = u32::try_from(args.hold.0.as_millis().div_ceil(1000)).map_err(|_| {
        CliError::usage(format!(
            "cannot hold a backup for {}: the limit is 136 years",
            args.hold
        ))
    })?;
    context.with_credentials_for(FinishBackupRequest::PATH, |context| {
        store(context, args, hold_s)?;
        context.send(FinishBackupRequest { hold_s }).map(drop)
    })
}

fn store(context: &Context, args: &MetadataBackupArgs, hold_s: u32) -> Result<(), CliError> {
    let file = args.file.as_path();
    let write_error =
        |error: io::Error| CliError::io(format!("cannot write {}", file.display()), &error);
    if file.as_os_str() == "-" || is_stdout(file) {
        return stream(context, hold_s, io::stdout().lock(), |error| {
            CliError::stdout(&error)
        });
    }
    let existing = fs::metadata(file);
    let file = match &existing {
        // Write to pipes and devices such as /dev/null directly. They must not be replaced by a
        // file.
        Ok(meta) if !meta.is_file() => {
            return stream(
                context,
                hold_s,
                File::options()
                    .write(true)
                    .open(file)
                    .map_err(write_error)?,
                write_error,
            );
        }
        Ok(_) if !args.force => {
            let message = format!("cannot write {}: it already exists", file.display());
            return Err(CliError::from_code(ErrorCode::AlreadyExists, message)
                .hint("choose another name, or add --force to replace it"));
        }
        // Keep a symbolic link and replace its target.
        Ok(_) => &fs::canonicalize(file).map_err(write_error)?,
        Err(_) => file,
    };
    let tmp = atomic_file::tmp_sibling(file);
    let written = write(context, hold_s, &tmp).and_then(|()| read(&tmp));
    let (header, length) = match written {
        Ok(written) => written,
        Err(error) => {
            // The partial file is not a backup. A failure to remove it matters less than the
            // original error.
            drop(fs::remove_file(&tmp));
            return Err(error);
        }
    };
    failpoint::hit(Failpoint::BackupWritten);
    atomic_file::rename(&tmp, file).map_err(write_error)?;
    print(context.out, file, &header, length)?;
    if hold_s > 0 {
        context.out.note(format!(
            "note: the cluster keeps the data of this backup for {}",
            args.hold
        ));
    }
    Ok(())
}

fn stream(
    context: &Context,
    hold_s: u32,
    out: impl Write,
    map_error: impl Fn(io::Error) -> CliError,
) -> Result<(), CliError> {
    let mut out = BufWriter::with_capacity(BUFFER_BYTES, out);
    context.with_client(async |dfs| {
        Ok(dfs
            .admin()
            .backup(hold_s, |part| out.write_all(part))
            .await?)
    })?;
    out.flush().map_err(map_error)
}

fn write(context: &Context, hold_s: u32, path: &Path) -> Result<(), CliError> {
    let write_error =
        |error: io::Error| CliError::io(format!("cannot write {}", path.display()), &error);
    // A backup reveals every file name, so only its owner may read it. A leftover temporary file is
    // removed instead of reused, because it may have a wider mode.
    atomic_file::remove_file(path).map_err(write_error)?;
    let file = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)
        .map_err(write_error)?;
    let mut out = BufWriter::with_capacity(BUFFER_BYTES, file);
    context.with_client(async |dfs| {
        Ok(dfs
            .admin()
            .backup(hold_s, |part| out.write_all(part))
            .await?)
    })?;
    let file = out
        .into_inner()
        .map_err(|error| write_error(error.into_error()))?;
    file.sync_all().map_err(write_error)
}

fn read(path: &Path) -> Result<(MetadataBackupHeader, u64), CliError> {
    let file = File::open(path)
        .map_err(|error| CliError::io(format!("cannot read {}", path.display()), &error))?;
    backup::verify(file).map_err(|error| CliError::local(format!("{}: {error}", path.display())))
}

pub(super) fn verify(context: &Context, file: &Path) -> Result<(), CliError> {
    let (header, length) = read(file)?;
    print(context.out, file, &header, length)
}

fn print(
    out: Output,
    file: &Path,
    header: &MetadataBackupHeader,
    length: u64,
) -> Result<(), CliError> {
    let file = file.display().to_string();
    let as_of = format!(
        "{} UTC, entry {} of Raft term {}",
        format_utc(header.created_ns),
        header.last_index,
        header.last_term
    );
    let contents = [
        pluralize(header.inodes, "inode"),
        pluralize(header.chunks, "chunk"),
        pluralize(header.nodes, "storage node"),
    ];
    let settings = format!(
        "replication factor {}, write quorum {}, chunk size {}",
        header.replication,
        header.write_quorum,
        bytes(u64::from(header.chunk_size))
    );
    let mut details = vec![
        ("backup", format!("{file}, {}, intact", bytes(length))),
        (
            "cluster",
            format!("{}, epoch {}", header.cluster_id, header.epoch),
        ),
        ("as of", as_of),
        (
            "created by",
            format!("{}, dfs {}", header.created_by, header.version),
        ),
        ("contents", contents.join(", ")),
        ("settings", settings),
    ];
    if header.pending > 0 {
        let files = pluralize(header.pending, "file");
        details.push(("excluded", format!("{files} being written")));
    }
    let view = json!({ "file": file, "bytes": length, "backup": header });
    out.print(&view, &detail_lines(&details))
}

/// Ends the holds of all metadata backups. A hold keeps the chunks that a backup refers to from
/// being deleted.
pub(super) fn release(context: &Context, yes: bool) -> Result<(), CliError> {
    let released = context.with_client(async |dfs| {
        let release = async |dry_run| {
            let response = dfs.admin().send(ReleaseBackupsRequest { dry_run }).await?;
            Ok::<_, CliError>(response.held.unwrap_or_default())
        };
        if !yes {
            let size = bytes(release(true).await?.bytes);
            let description =
                format!("the holds of all backups and the {size} that only they keep");
            context.out.confirm(&description).await?;
        }
        release(false).await
    })?;
    let text = format!(
        "released {} ({} with replicas); existing backups are no longer complete, so take a new one",
        bytes(released.bytes),
        bytes(released.replica_bytes)
    );
    context
        .out
        .print_change(&json!({ "released": released }), &[text])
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

/// Lets the cluster delete its orphan replicas of unknown origin, which no file refers to.
pub(super) fn delete_orphans(context: &Context, dry_run: bool, yes: bool) -> Result<(), CliError> {
    let replicas = context.with_client(async |dfs| {
        let delete = async |dry_run| {
            let response = dfs.admin().send(DeleteOrphansRequest { dry_run }).await?;
            Ok::<_, CliError>(response.replicas)
        };
        if !dry_run && !yes {
            let replicas = pluralize(delete(true).await?, "orphan replica");
            context.out.confirm(&replicas).await?;
        }
        delete(dry_run).await
    })?;
    let count = pluralize(replicas, "orphan replica");
    let line = if dry_run {
        format!("{count} would be deleted; nothing was changed")
    } else {
        format!("{count} will be deleted within about ten minutes")
    };
    let view = json!({ "replicas": replicas, "dry_run": dry_run });
    context.out.print(&view, &[line])
}

/// Resumes garbage collection after a restore, and reports what will be deleted.
pub(super) fn restore_finish(context: &Context, dry_run: bool, yes: bool) -> Result<(), CliError> {
    let restored = context.with_client(async |dfs| {
        let finish = async |dry_run| {
            let response = dfs.admin().send(FinishRestoreRequest { dry_run }).await?;
            Ok::<_, CliError>(response.restored.filter(|_| response.was_restored))
        };
        if !dry_run
            && !yes
            && let Some(restored) = finish(true).await?
        {
            let replicas = pluralize(restored.orphan_chunks, "orphan replica");
            let description = format!("at least {replicas} written after the backup");
            context.out.confirm(&description).await?;
        }
        finish(dry_run).await
    })?;
    if context.out.json {
        return context.out.print_json(
            &json!({ "was_restored": restored.is_some(), "dry_run": dry_run, "restored": restored }),
        );
    }
    let Some(restored) = restored else {
        return context
            .out
            .line("no restore is in progress; nothing was changed");
    };
    let as_of = describe_restored_state(restored.as_of_ns);
    let replicas = pluralize(restored.orphan_chunks, "orphan replica");
    context.out.lines(&[
        format!(
            "the metadata reflects {as_of}; data written later exists only as \
         orphan chunks"
        ),
        format!("the storage nodes have reported {replicas} so far and may report more"),
        if dry_run {
            "orphan chunks would be DELETED after the grace period, as would expired trash \
             and garbage; nothing was changed"
                .to_owned()
        } else {
            "orphan chunks will be deleted after the grace period, as will expired trash and \
             garbage"
                .to_owned()
        },
    ])
}
