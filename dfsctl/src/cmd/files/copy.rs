//! Commands on whole files: `upload`, `download`, `list` and `delete`.
//!
//! JSON: `upload` and `download` print `{path, size, ino, mtime_ns}`; `upload` adds
//! `{reused_chunks, reused_bytes, sent_chunks, sent_bytes,
//! warnings}`. With `-r`, both print `{path, files, bytes, unchanged_files, directories, symlinks,
//! failed, errors: [{path, code,
//! message}]}`, where `errors` has at most 1000 elements. `list` prints an array of `{path, size,
//! ino, mtime_ns}` with one element per line; `delete` prints `{deleted:
//! [{path}]}`. The id of a file is `ino`.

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
    path::{cluster_path, components, parent_and_name, to_path},
};
use dfs_client::{copy::UploadMode, fs::DirEntry};
use dfs_types::{Attr, ErrorCode, InodeId, Timestamp};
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
    #[arg(
        value_name = "SRC",
        required_unless_present = "file",
        conflicts_with = "file"
    )]
    pub source: Option<CopySource>,
    /// Path in the cluster, or a directory to copy into; parents are created
    #[arg(
        value_name = "DST",
        required_unless_present = "name",
        conflicts_with = "name"
    )]
    pub destination: Option<OsString>,
    /// The same as SRC
    #[arg(long, value_name = "FILE")]
    pub file: Option<CopySource>,
    /// Instead of DST: the exact path of the copy
    #[arg(long, value_name = "NAME")]
    pub name: Option<OsString>,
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
    #[arg(
        value_name = "SRC",
        required_unless_present = "name",
        conflicts_with = "name"
    )]
    pub source: Option<CopySource>,
    /// Local file, pipe or device, or a directory to copy into [default: --output-dir]
    #[arg(value_name = "DST", conflicts_with = "out")]
    pub destination: Option<PathBuf>,
    /// The same as SRC
    #[arg(long, value_name = "NAME")]
    pub name: Option<CopySource>,
    /// Instead of DST: the exact path of the copy
    #[arg(long, value_name = "FILE")]
    pub out: Option<PathBuf>,
}

/// The path that a command copies.
#[derive(Clone, Debug)]
pub struct CopySource {
    path: OsString,
    /// The last component of the argument as it was typed; `None` for `/`, `.` and `..`. It cannot
    /// be derived from `path` later, because the translation of a path below a mount replaces `.`
    /// with the name of the directory.
    name: Option<OsString>,
}

impl From<OsString> for CopySource {
    fn from(path: OsString) -> Self {
        let name = components(path.as_bytes())
            .pop()
            .filter(|name| !matches!(*name, b"." | b".."))
            .map(|name| OsStr::from_bytes(name).to_owned());
        Self { path, name }
    }
}

impl CopySource {
    pub(crate) fn path_mut(&mut self) -> &mut OsString {
        &mut self.path
    }

    /// The path of the copy in `directory`. As with cp(1), a source without a name, such as `/` or
    /// `images/.`, stands for its contents.
    fn path_in(&self, directory: &Path) -> PathBuf {
        match &self.name {
            Some(name) => directory.join(name),
            None => directory.to_owned(),
        }
    }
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

/// Refuses the notation of mount(8) and scp(1), which would otherwise name a directory `/dfs:`.
fn check_no_source_prefix(path: &OsStr) -> Result<(), CliError> {
    let Some(rest) = path.as_bytes().strip_prefix(b"dfs:") else {
        return Ok(());
    };
    let given = escape(path.as_bytes());
    let rest = escape(rest.strip_prefix(b"/").unwrap_or(rest));
    Err(CliError::usage(format!(
        "cannot use {given}: a path in the cluster has no prefix `dfs:`"
    ))
    .hint(format!(
        "write /{rest}, or /{given} if the name really begins with `dfs:`"
    )))
}

/// Whether DST is the directory that receives the copy, and not the path of the copy.
fn is_upload_into(
    context: &Context,
    args: &UploadArgs,
    destination: &OsStr,
) -> Result<bool, CliError> {
    let path = cluster_path(destination)?;
    let has_trailing_slash = destination.as_bytes().ends_with(b"/");
    context.with_client(async |dfs| {
        let description = match dfs.symlink_metadata(to_path(&path)).await {
            Ok(found) if found.is_dir() => return Ok(true),
            // The link may lead to a directory, and the user would not expect to lose it.
            Ok(found) if found.is_symlink() => {
                "a symbolic link, which is not followed (--name replaces it)"
            }
            Ok(_) if has_trailing_slash => "not a directory",
            Ok(_) => return Ok(false),
            // As with `cp -r images new/`, the copy of a tree becomes the new directory itself.
            Err(error) if error.code() == ErrorCode::NotFound => {
                return Ok(has_trailing_slash && !args.recursive);
            }
            Err(error) => return Err(error).context("cannot upload to", &path),
        };
        let message = format!("cannot upload into /{}: it is {description}", escape(&path));
        Err(CliError::from_code(ErrorCode::NotDirectory, message))
    })
}

pub(crate) fn upload(context: &Context, args: &UploadArgs) -> Result<(), CliError> {
    let source = args.source.as_ref().or(args.file.as_ref());
    let source = source.expect("clap requires SRC or --file");
    if let Some(path) = args.destination.as_ref().or(args.name.as_ref()) {
        check_no_source_prefix(path)?;
    }
    let local = Path::new(&source.path);
    let name = match &args.destination {
        Some(destination) if is_upload_into(context, args, destination)? => {
            source.path_in(Path::new(destination)).into()
        }
        Some(destination) => destination.clone(),
        None => args.name.clone().expect("clap requires DST or --name"),
    };
    let remote = cluster_path(&name)?;
    if args.recursive {
        return tree::upload(context, local, &remote);
    }
    parent_and_name(&name)?;
    let mode = if args.resume {
        UploadMode::Resume
    } else {
        UploadMode::Restart
    };
    let manifests = manifest_dir(context)?;
    let bar = copy_bar(context.out, &name);
    let uploaded = context.with_client(async |dfs| {
        let progress = |done, total| set_progress(&bar, done, total);
        Ok(dfs
            .upload(local, to_path(&remote), &manifests, mode, progress)
            .await?)
    });
    bar.finish_and_clear();
    let uploaded = uploaded.map_err(|error| {
        if !args.resume && is_resumable(&error, local, &remote, &manifests) {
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
    // Drop the usual hint for an expired session. It says to run the command again, which without
    // `--resume` would upload everything again.
    let hint = match &error.hint {
        Some(hint) if error.code != "session_expired" => format!("{hint}; {resume}"),
        _ => resume.to_owned(),
    };
    error.hint(hint)
}

pub(crate) fn download(context: &Context, args: &DownloadArgs) -> Result<(), CliError> {
    let source = args.source.as_ref().or(args.name.as_ref());
    let source = source.expect("clap requires SRC or --name");
    check_no_source_prefix(&source.path)?;
    let remote = cluster_path(&source.path)?;
    let out = match (&args.destination, &args.out) {
        (Some(destination), _) if destination.is_dir() => source.path_in(destination),
        (Some(destination), _)
            if !args.recursive && destination.as_os_str().as_bytes().ends_with(b"/") =>
        {
            let message = format!(
                "cannot download into {}: it is not a directory",
                escape(destination.as_os_str().as_bytes())
            );
            return Err(CliError::from_code(ErrorCode::NotDirectory, message)
                .hint("create the directory first"));
        }
        (Some(out), _) | (None, Some(out)) => out.clone(),
        (None, None) if remote.is_empty() => {
            return Err(
                CliError::usage("cannot download /: the root directory has no name")
                    .hint("use -r and --out DIR"),
            );
        }
        (None, None) => {
            let (_, name) = parent_and_name(&source.path)?;
            context.global.output_dir.join(OsStr::from_bytes(&name))
        }
    };
    if args.recursive {
        return tree::download(context, &remote, &out);
    }
    let bar = copy_bar(context.out, &source.path);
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

/// Returns the directory for manifests, the files in which an upload records its progress for
/// `--resume`. They must survive a reboot, so the default is below the state directory of the XDG
/// base directory specification.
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

pub(crate) fn list(context: &Context, args: &ListArgs) -> Result<(), CliError> {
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

pub(crate) fn delete(context: &Context, args: &DeleteArgs) -> Result<(), CliError> {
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
