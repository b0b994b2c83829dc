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
    sync::OnceLock,
    time::Duration,
};

use clap::{ArgGroup, Args};
use dfs_admin::{
    connection::Connection,
    error::{CliError, PathContext},
    exit::ExitStatus,
    files::stat_path,
    format::{bytes, escape, file_time_ns, format_file_time},
    json::NameField,
    path::{cluster_path, from_root, parent_and_name, to_path},
};
use dfs_client::{fs::DirEntry, transfer::UploadMode};
use dfs_common::{Attr, InodeId};
use futures::TryStreamExt as _;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use serde::Serialize;
use serde_json::json;

use super::fs::check_parent;
use crate::{
    context::Context,
    output::{ArrayWriter, Output},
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
    let bar = TransferProgress::new(context.out, &args.name);
    let uploaded = context.with_client(async |dfs| {
        let progress = |done, total| bar.set(done, total);
        Ok(dfs
            .upload(&args.file, to_path(&remote), &manifests, mode, progress)
            .await?)
    });
    bar.clear();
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
    if context.out.json {
        return context.out.print_json(&UploadJson {
            file: FileJson::new(&remote, &uploaded.attr),
            reused_chunks: uploaded.reused_chunks,
            reused_bytes: uploaded.reused_bytes,
            sent_chunks: uploaded.sent_chunks,
            sent_bytes: uploaded.sent_bytes,
            warnings: uploaded.notices,
        });
    }
    if args.resume && uploaded.reused_chunks > 0 {
        let reused = bytes(uploaded.reused_bytes);
        let sent = bytes(uploaded.sent_bytes);
        context.out.note(format!(
            "resumed the upload: reused {reused} and sent {sent}"
        ));
    }
    print_transfer_result(context.out, "uploaded", &remote, &uploaded.attr)
}

/// Whether a failed upload stored chunks that `--resume` can reuse.
fn is_resumable(error: &CliError, local: &Path, remote: &[u8], manifests: &Path) -> bool {
    let is_permanent = matches!(
        error.exit,
        ExitStatus::Usage | ExitStatus::NotFound | ExitStatus::AlreadyExists
    );
    !is_permanent
        && local.canonicalize().is_ok_and(|local| {
            let manifest = dfs_client::transfer::manifest_path(manifests, &local, remote);
            dfs_client::transfer::lists_chunks(&manifest)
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
    let bar = TransferProgress::new(context.out, &args.name);
    let attr = context.with_client(async |dfs| {
        let progress = |done, total| bar.set(done, total);
        Ok(dfs
            .download(to_path(&remote), &out, progress)
            .await?
            .into_attr())
    });
    bar.clear();
    let attr = attr?;
    if dfs_client::transfer::is_stdout(&out) {
        // Standard output must contain only the bytes of the file.
        return Ok(());
    }
    print_transfer_result(context.out, "downloaded", &remote, &attr)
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

fn print_transfer_result(
    out: Output,
    verb: &str,
    path: &[u8],
    attr: &Attr,
) -> Result<(), CliError> {
    if out.json {
        return out.print_json(&FileJson::new(path, attr));
    }
    if out.quiet {
        return Ok(());
    }
    out.line(format!("{verb} /{} ({})", escape(path), bytes(attr.size)))
}

/// A file in the `--json` output.
#[derive(Serialize)]
struct FileJson {
    #[serde(flatten)]
    path: NameField,
    size: u64,
    ino: u64,
    mtime_ns: i128,
}

impl FileJson {
    fn new(path: &[u8], attr: &Attr) -> Self {
        Self {
            path: NameField::path(path),
            size: attr.size,
            ino: attr.ino.0,
            mtime_ns: file_time_ns(attr.mtime),
        }
    }
}

/// The output of `upload --json`.
#[derive(Serialize)]
struct UploadJson {
    #[serde(flatten)]
    file: FileJson,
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
            match &mut array {
                Some(array) => array.extend(
                    files.map(|file| FileJson::new(path_bytes(file), file.metadata().attr())),
                ),
                None => out.lines(&files.map(file_line).collect::<Vec<_>>()),
            }
        })
        .await?;
        array.map_or(Ok(()), ArrayWriter::finish)
    })
}

/// The columns have fixed widths, so that they line up across pages.
fn file_line(file: &DirEntry) -> String {
    let attr = file.metadata().attr();
    format!(
        "{:>14}  {}  {:>12}  {}",
        attr.size,
        format_file_time(attr.mtime),
        attr.ino,
        escape(&from_root(path_bytes(file)))
    )
}

fn path_bytes(file: &DirEntry) -> &[u8] {
    file.path().as_os_str().as_bytes()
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
    if context.out.json {
        let deleted = paths.iter().map(|path| NameField::path(path.as_bytes()));
        return context
            .out
            .print_json(&json!({ "deleted": deleted.collect::<Vec<_>>() }));
    }
    if context.out.quiet {
        return Ok(());
    }
    paths.iter().try_for_each(|path| {
        context
            .out
            .line(format!("deleted {}", escape(&from_root(path.as_bytes()))))
    })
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

/// A progress bar that appears once the size is known.
struct TransferProgress {
    bar: OnceLock<ProgressBar>,
    shown: bool,
    name: String,
}

impl TransferProgress {
    fn new(out: Output, name: &OsStr) -> Self {
        let name = Path::new(name).file_name().unwrap_or(name);
        Self {
            bar: OnceLock::new(),
            shown: out.shows_progress(),
            name: escape(name.as_bytes()),
        }
    }

    fn set(&self, done: u64, total: u64) {
        if !self.shown {
            return;
        }
        let bar = self.bar.get_or_init(|| {
            let bar =
                ProgressBar::with_draw_target(Some(total), ProgressDrawTarget::stderr_with_hz(10));
            let template = "{msg} {wide_bar} {bytes}/{total_bytes} {bytes_per_sec} ETA {eta}";
            bar.set_style(
                ProgressStyle::with_template(template)
                    .unwrap_or_else(|_| ProgressStyle::default_bar()),
            );
            bar.set_message(self.name.clone());
            bar.enable_steady_tick(Duration::from_millis(500));
            bar
        });
        bar.set_length(total);
        bar.set_position(done);
    }

    fn clear(&self) {
        if let Some(bar) = self.bar.get() {
            bar.finish_and_clear();
        }
    }
}
