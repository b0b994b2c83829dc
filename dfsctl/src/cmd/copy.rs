//! Commands on whole files: `upload`, `download`, `list` and `delete`.
//!
//! JSON: `upload` and `download` print `{path, size, ino, mtime_ns}`; `upload` adds `{reused_chunks,
//! reused_bytes, sent_chunks, sent_bytes, warnings}`. With `-r`, both print `{path, files, bytes,
//! unchanged_files, directories, symlinks, failed, errors: [{path, code, message}]}`, where `errors`
//! has at most 1000 elements. `list` prints an array of `{path, size, ino, mtime_ns}` with one
//! element per line; `delete` prints `{deleted: [{path}]}`. The id of a file is `ino`.

mod tree;

use std::{
    ffi::{OsStr, OsString},
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
};

use clap::{ArgGroup, Args};
use dfs_admin_views::{
    connection::Connection,
    error::{CliError, PathContext},
    exit::ExitStatus,
    files::stat_path,
    format::{bytes, escape, format_file_time},
    json::{NameField, serialize_file_time},
    path::{cluster_path, parent_and_name, to_path},
};
use dfs_client::{copy::UploadMode, fs::DirEntry};
use dfs_types::{Attr, InodeId, Timestamp};
use futures::TryStreamExt as _;
use indicatif::ProgressBar;
use serde::Serialize;
use serde_json::json;

use super::fs::check_parent;
use crate::{
    context::Context,
    output::{ArrayWriter, Output},
    progress::{BYTES_TEMPLATE, progress_bar},
};

/// Files that are printed together.
const PAGE: usize = 1000;

/// `dfsctl upload`.
#[derive(Args, Debug)]
pub struct UploadArgs {
    /// Upload a directory and everything in it
    #[arg(short, long, conflicts_with = "resume")]
    pub recursive: bool,
    /// Local file or, with -r, directory
    #[arg(long, value_name = "FILE")]
    pub file: PathBuf,
    /// Destination path; parents are created, an existing file is replaced
    #[arg(long, value_name = "NAME")]
    pub name: OsString,
    /// Continue an interrupted upload of the same file
    #[arg(long)]
    pub resume: bool,
}

/// `dfsctl download`.
#[derive(Args, Debug)]
pub struct DownloadArgs {
    /// Download a directory and everything in it
    #[arg(short, long)]
    pub recursive: bool,
    /// Path in the cluster
    #[arg(long, value_name = "NAME")]
    pub name: OsString,
    /// Local file, pipe, device or, with -r, directory [default: the same name in --output-dir]
    #[arg(long, value_name = "FILE")]
    pub out: Option<PathBuf>,
}

/// `dfsctl list`.
#[derive(Args, Debug)]
pub struct ListArgs {
    /// List only files whose path starts with PREFIX
    #[arg(long, value_name = "PREFIX")]
    pub prefix: Option<OsString>,
}

/// `dfsctl delete`.
#[derive(Args, Debug)]
#[command(group = ArgGroup::new("which").required(true).args(["name", "id"]))]
pub struct DeleteArgs {
    /// Path in the cluster
    #[arg(long, value_name = "NAME")]
    pub name: Option<OsString>,
    /// File id (the inode number), as shown by `list` and `stat`
    #[arg(long, value_name = "ID")]
    pub id: Option<u64>,
}

pub(super) fn upload(context: &Context, args: &UploadArgs) -> Result<(), CliError> {
    let remote = cluster_path(&args.name)?;
    if args.recursive {
        return tree::upload(context, &args.file, &remote);
    }
    parent_and_name(&args.name)?;
    let mode = if args.resume {
        UploadMode::Resume
    } else {
        UploadMode::Restart
    };
    let manifests = manifest_dir(context)?;
    let bar = copy_bar(context.out, &args.name);
    let uploaded = context.with_client(async |dfs| {
        let progress = |done, total| set_progress(&bar, done, total);
        Ok(dfs
            .upload(&args.file, to_path(&remote), &manifests, mode, progress)
            .await?)
    });
    bar.finish_and_clear();
    let uploaded = uploaded.map_err(|error| {
        if !args.resume && is_resumable(&error, &args.file, &remote, &manifests) {
            with_resume_hint(error)
        } else {
            error
        }
    })?;
    uploaded
        .notices
        .iter()
        .for_each(|notice| context.out.warn(notice));
    if args.resume && uploaded.reused_chunks > 0 {
        let reused = bytes(uploaded.reused_bytes);
        let sent = bytes(uploaded.sent_bytes);
        context.out.note(format!(
            "resumed the upload: reused {reused} and sent {sent}"
        ));
    }
    let file = FileView::new(&remote, &uploaded.attr);
    let line = file.result_line("uploaded");
    let result = UploadResult {
        file,
        reused_chunks: uploaded.reused_chunks,
        reused_bytes: uploaded.reused_bytes,
        sent_chunks: uploaded.sent_chunks,
        sent_bytes: uploaded.sent_bytes,
        warnings: uploaded.notices,
    };
    context.out.print_change(&result, &[line])
}

/// Whether a failed upload stored chunks that `--resume` can reuse.
fn is_resumable(error: &CliError, local: &Path, remote: &[u8], manifests: &Path) -> bool {
    let is_permanent = matches!(
        error.exit,
        ExitStatus::Usage | ExitStatus::NotFound | ExitStatus::AlreadyExists
    );
    !is_permanent
        && local.canonicalize().is_ok_and(|local| {
            let manifest = dfs_client::copy::manifest_path(manifests, &local, remote);
            dfs_client::copy::lists_chunks(&manifest)
        })
}

fn with_resume_hint(error: CliError) -> CliError {
    let resume = "add `--resume` to continue this upload";
    // The hint for an expired session, to run the command again, would upload everything again.
    let hint = match &error.hint {
        Some(hint) if error.code != "session_expired" => format!("{hint}; {resume}"),
        _ => resume.to_owned(),
    };
    error.hint(hint)
}

pub(super) fn download(context: &Context, args: &DownloadArgs) -> Result<(), CliError> {
    let remote = cluster_path(&args.name)?;
    let out = match &args.out {
        Some(out) => out.clone(),
        None if remote.is_empty() => {
            return Err(
                CliError::usage("cannot download /: the root directory has no name")
                    .hint("use -r and --out DIR"),
            );
        }
        None => {
            let (_, name) = parent_and_name(&args.name)?;
            context.global.output_dir.join(OsStr::from_bytes(&name))
        }
    };
    if args.recursive {
        return tree::download(context, &remote, &out);
    }
    let bar = copy_bar(context.out, &args.name);
    let attr = context.with_client(async |dfs| {
        let progress = |done, total| set_progress(&bar, done, total);
        Ok(dfs
            .download(to_path(&remote), &out, progress)
            .await?
            .into_attr())
    });
    bar.finish_and_clear();
    let attr = attr?;
    if dfs_client::copy::is_stdout(&out) {
        // Standard output must contain only the bytes of the file.
        return Ok(());
    }
    let file = FileView::new(&remote, &attr);
    context
        .out
        .print_change(&file, &[file.result_line("downloaded")])
}

/// The default directory for manifests. As they must survive a reboot, this is the state directory
/// of the XDG base directory specification.
fn manifest_dir(context: &Context) -> Result<PathBuf, CliError> {
    if let Some(dir) = &context.global.manifest_dir {
        return Ok(dir.clone());
    }
    let absolute = |name: &str| {
        std::env::var_os(name)
            .map(PathBuf::from)
            .filter(|path| path.is_absolute())
    };
    let state = absolute("XDG_STATE_HOME")
        .or_else(|| absolute("HOME").map(|home| home.join(".local/state")));
    let message =
        "cannot choose a directory for upload manifests: neither XDG_STATE_HOME nor HOME is set";
    state
        .map(|dir| dir.join("dfs/uploads"))
        .ok_or_else(|| CliError::usage(message).hint("specify --manifest-dir DIR"))
}

/// A file in the output of `upload`, `download` and `list`.
#[derive(Serialize)]
struct FileView {
    #[serde(flatten)]
    path: NameField,
    size: u64,
    ino: u64,
    #[serde(rename = "mtime_ns", serialize_with = "serialize_file_time")]
    mtime: Timestamp,
}

impl FileView {
    fn new(path: &[u8], attr: &Attr) -> Self {
        Self {
            path: NameField::path(path),
            size: attr.size,
            ino: attr.ino.0,
            mtime: attr.mtime,
        }
    }

    fn result_line(&self, verb: &str) -> String {
        format!("{verb} {} ({})", self.path, bytes(self.size))
    }

    /// The columns have fixed widths, so that they line up across pages.
    fn list_line(&self) -> String {
        let mtime = format_file_time(self.mtime);
        format!(
            "{:>14}  {mtime}  {:>12}  {}",
            self.size, self.ino, self.path
        )
    }
}

/// An uploaded file and the chunks that were sent for it.
#[derive(Serialize)]
struct UploadResult {
    #[serde(flatten)]
    file: FileView,
    reused_chunks: u64,
    reused_bytes: u64,
    sent_chunks: u64,
    sent_bytes: u64,
    warnings: Vec<String>,
}

pub(super) fn list(context: &Context, args: &ListArgs) -> Result<(), CliError> {
    let prefix = args.prefix.as_deref().unwrap_or_default().as_bytes();
    let out = context.out;
    context.with_client(async |dfs| {
        let mut array = out.json.then(|| ArrayWriter::new(out));
        for_each_page(dfs, prefix, |files| {
            // Links and special files are skipped: they have no content.
            let files = files.iter().filter(|file| file.metadata().is_file());
            let files = files.map(|file| {
                FileView::new(file.path().as_os_str().as_bytes(), file.metadata().attr())
            });
            match &mut array {
                Some(array) => array.extend(files),
                None => out.lines(&files.map(|file| file.list_line()).collect::<Vec<_>>()),
            }
        })
        .await?;
        array.map_or(Ok(()), ArrayWriter::finish)
    })
}

/// Lists the files whose path starts with `prefix`, and calls `on_page` with each page.
async fn for_each_page(
    dfs: &Connection,
    prefix: &[u8],
    mut on_page: impl FnMut(&[DirEntry]) -> Result<(), CliError>,
) -> Result<(), CliError> {
    let mut pages = dfs
        .list_files(OsStr::from_bytes(prefix))
        .await?
        .try_chunks(PAGE);
    while let Some(page) = pages.try_next().await.map_err(|error| error.1)? {
        on_page(&page)?;
    }
    Ok(())
}

pub(super) fn delete(context: &Context, args: &DeleteArgs) -> Result<(), CliError> {
    let paths = context.with_client(async |dfs| {
        let paths = match (&args.name, args.id) {
            (Some(name), _) => vec![name.clone()],
            (None, Some(id)) => names_of(dfs, InodeId(id)).await?,
            (None, None) => return Err(CliError::usage("--name or --id is required")),
        };
        for path in &paths {
            let (parent, _) = parent_and_name(path)?;
            let path = cluster_path(path)?;
            if let Some(id) = args.id
                && stat_path(dfs, &path, "cannot delete").await?.ino != InodeId(id)
            {
                return Err(CliError::not_found(format!(
                    "cannot delete /{}: it was replaced in the meantime",
                    escape(&path)
                )));
            }
            let removed = dfs.remove_file(to_path(&path)).await;
            check_parent(dfs, &parent, &removed).await?;
            removed.context("cannot delete", &path)?;
        }
        Ok(paths)
    })?;
    let deleted: Vec<_> = paths
        .iter()
        .map(|path| NameField::path(path.as_bytes()))
        .collect();
    let lines: Vec<_> = deleted
        .iter()
        .map(|path| format!("deleted {path}"))
        .collect();
    context
        .out
        .print_change(&json!({ "deleted": deleted }), &lines)
}

/// All paths of the file `id`. The cluster has no index from inodes to names, so this scans
/// all files.
async fn names_of(dfs: &Connection, id: InodeId) -> Result<Vec<OsString>, CliError> {
    let mut found = vec![];
    for_each_page(dfs, b"", |files| {
        let matching = files.iter().filter(|file| file.metadata().attr().ino == id);
        found.extend(matching.map(|file| file.path().as_os_str().to_owned()));
        Ok(())
    })
    .await?;
    if found.is_empty() {
        return Err(CliError::not_found(format!("no file has the id {id}"))
            .hint("`dfsctl list` shows the ids"));
    }
    Ok(found)
}

/// Returns a progress bar that is labeled with the last component of `name`.
fn copy_bar(out: Output, name: &OsStr) -> ProgressBar {
    let name = Path::new(name).file_name().unwrap_or(name);
    progress_bar(out, BYTES_TEMPLATE).with_message(escape(name.as_bytes()))
}

fn set_progress(bar: &ProgressBar, done_bytes: u64, total_bytes: u64) {
    bar.set_length(total_bytes);
    bar.set_position(done_bytes);
}
