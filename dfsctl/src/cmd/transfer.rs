//! Commands on whole files: `upload`, `download`, `list` and `delete`.
//!
//! JSON: `upload` and `download` print `{path, size, file_id, ino, mtime_ns}`; `upload` adds
//! `{reused_chunks, reused_bytes, sent_chunks, sent_bytes, warnings}`. `list` prints an array of
//! `{path, size, file_id, ino, mtime_ns}` with one element per line; `delete` prints `{deleted:
//! [{path}]}`.

use std::{
    ffi::{OsStr, OsString},
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
    sync::OnceLock,
    time::Duration,
};

use clap::{ArgGroup, Args};
use dfs_client::{Client, ListedFile};
use dfs_common::{Attr, FileId, FileKind, units::format_utc};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use serde_json::{Map, Value, json};

use crate::{
    context::{Context, PathContext},
    error::CliError,
    exit::ExitStatus,
    format::{bytes, escape, json_name},
    output::Output,
    path::{cluster_path, from_root, parent_and_name},
};

/// Files per request.
const PAGE: u32 = 1000;

/// `dfsctl upload`.
#[derive(Args, Debug)]
pub struct UploadArgs {
    /// Local file to upload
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
    /// Path in the cluster
    #[arg(long, value_name = "NAME")]
    pub name: OsString,
    /// Local file, pipe or device [default: the same name in --output-dir]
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
    /// File id, as shown by `list` and `stat`
    #[arg(long, value_name = "ID")]
    pub id: Option<FileId>,
}

pub(super) fn upload(context: &Context, args: &UploadArgs) -> Result<(), CliError> {
    let remote = cluster_path(&args.name)?;
    parent_and_name(&args.name)?;
    let manifests = manifest_dir(context)?;
    let bar = TransferProgress::new(context.out, &args.name);
    let uploaded = context.with_client(async |dfs| {
        let progress = |done, total| bar.set(done, total);
        Ok(dfs_client::transfer::upload(
            dfs,
            &args.file,
            &remote,
            &manifests,
            args.resume,
            progress,
        )
        .await?)
    });
    bar.clear();
    // Nothing may have been stored yet, or the manifest could not be written.
    let has_stored = || {
        let local = args.file.canonicalize();
        let manifest =
            |local: PathBuf| dfs_client::transfer::manifest_path(&manifests, &local, &remote);
        local.is_ok_and(|local| dfs_client::transfer::lists_chunks(&manifest(local)))
    };
    let uploaded = uploaded.map_err(|failure| match &failure.hint {
        hint if !args.resume
            && !matches!(
                failure.exit,
                ExitStatus::Usage | ExitStatus::NotFound | ExitStatus::AlreadyExists
            )
            && has_stored() =>
        {
            let resume = "add `--resume` to continue this upload";
            // The default hint, to run the command again, would upload everything again.
            let hint = hint.as_ref().filter(|_| failure.code != "session_expired");
            let all = hint.map_or_else(|| resume.to_owned(), |hint| format!("{hint}; {resume}"));
            failure.hint(all)
        }
        _ => failure,
    })?;
    uploaded
        .notices
        .iter()
        .for_each(|remark| context.out.warn(remark));
    if context.out.json {
        let mut object = file_json(&remote, &uploaded.attr);
        object.insert("reused_chunks".into(), uploaded.reused_chunks.into());
        object.insert("reused_bytes".into(), uploaded.reused_bytes.into());
        object.insert("sent_chunks".into(), uploaded.sent_chunks.into());
        object.insert("sent_bytes".into(), uploaded.sent_bytes.into());
        object.insert("warnings".into(), uploaded.notices.into());
        return context.out.print_json(&object);
    }
    if args.resume && uploaded.reused_chunks > 0 {
        let kept = bytes(uploaded.reused_bytes);
        let sent = bytes(uploaded.sent_bytes);
        context
            .out
            .note(format!("resumed the upload: reused {kept} and sent {sent}"));
    }
    transferred(context.out, "uploaded", &remote, &uploaded.attr)
}

pub(super) fn download(context: &Context, args: &DownloadArgs) -> Result<(), CliError> {
    let remote = cluster_path(&args.name)?;
    let (_, name) = parent_and_name(&args.name)?;
    let default = || context.global.output_dir.join(OsStr::from_bytes(&name));
    let out = args.out.clone().unwrap_or_else(default);
    let bar = TransferProgress::new(context.out, &args.name);
    let attr = context.with_client(async |dfs| {
        let progress = |done, total| bar.set(done, total);
        Ok(dfs_client::transfer::download(dfs, &remote, &out, progress).await?)
    });
    bar.clear();
    let attr = attr?;
    if dfs_client::transfer::is_stdout(&out) {
        // Standard output must contain only the bytes of the file.
        return Ok(());
    }
    transferred(context.out, "downloaded", &remote, &attr)
}

/// The default directory for manifests. As they must survive a reboot, this is the state directory of the XDG base
/// directory specification.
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

fn transferred(out: Output, done: &str, path: &[u8], attr: &Attr) -> Result<(), CliError> {
    if out.json {
        return out.print_json(&file_json(path, attr));
    }
    if out.quiet {
        return Ok(());
    }
    out.line(format!("{done} /{} ({})", escape(path), bytes(attr.size)))
}

fn file_json(path: &[u8], attr: &Attr) -> Map<String, Value> {
    let mut object = Map::new();
    json_name(&mut object, "path", &from_root(path));
    object.insert("size".into(), attr.size.into());
    object.insert(
        "file_id".into(),
        attr.file_id.map(|id| id.to_string()).into(),
    );
    object.insert("ino".into(), attr.ino.0.into());
    object.insert("mtime_ns".into(), attr.mtime_ns.into());
    object
}

pub(super) fn list(context: &Context, args: &ListArgs) -> Result<(), CliError> {
    let prefix = args.prefix.as_deref().unwrap_or_default().as_bytes();
    let prefix = &prefix[prefix.iter().take_while(|b| **b == b'/').count()..];
    let out = context.out;
    context.with_client(async |dfs| {
        let mut first = true;
        let mut has_started = false;
        each_page(dfs, prefix, |files| {
            // Printed only after the first response, so that an error leaves no partial output.
            if out.json && !std::mem::replace(&mut has_started, true) {
                out.line("[")?;
            }
            // Links and special files are skipped: they have no content and no file id.
            let files = files.iter().filter(|file| file.attr.kind == FileKind::File);
            let lines: Vec<String> = files
                .map(|file| listed(out, file, std::mem::take(&mut first)))
                .collect();
            out.lines(&lines)
        })
        .await?;
        if out.json { out.line("]") } else { Ok(()) }
    })
}

fn listed(out: Output, file: &ListedFile, first: bool) -> String {
    if out.json {
        return format!(
            "{}{}",
            if first { "" } else { "," },
            Value::Object(file_json(&file.path, &file.attr))
        );
    }
    let id = file
        .attr
        .file_id
        .map_or_else(|| "-".repeat(32), |id| id.to_string());
    format!(
        "{:>14}  {}  {id}  {}",
        file.attr.size,
        format_utc(file.attr.mtime_ns),
        escape(&from_root(&file.path))
    )
}

/// Fetches all pages and calls `each` with the files of each page.
async fn each_page(
    dfs: &Client,
    prefix: &[u8],
    mut each: impl FnMut(&[ListedFile]) -> Result<(), CliError>,
) -> Result<(), CliError> {
    let mut after = vec![];
    loop {
        let page = dfs.list_files(prefix, &after, PAGE).await?;
        each(&page.files)?;
        match page.files.last() {
            Some(last) if !page.end => after.clone_from(&last.path),
            _ => return Ok(()),
        }
    }
}

pub(super) fn delete(context: &Context, args: &DeleteArgs) -> Result<(), CliError> {
    let paths = context.with_client(async |dfs| {
        let paths = match (&args.name, args.id) {
            (Some(name), _) => vec![name.clone()],
            (None, Some(id)) => names_of(dfs, id).await?,
            (None, None) => return Err(CliError::usage("--name or --id is required")),
        };
        for path in &paths {
            let (parent, name) = parent_and_name(path)?;
            let parent = dfs.resolve(&parent).await.context("cannot find", &parent)?;
            if let Some(id) = args.id
                && dfs
                    .lookup(parent.ino, &name)
                    .await
                    .context("cannot delete", &cluster_path(path)?)?
                    .file_id
                    != Some(id)
            {
                let path = escape(&from_root(path.as_bytes()));
                return Err(CliError::not_found(format!(
                    "cannot delete {path}: it was replaced in the meantime"
                )));
            }
            dfs.unlink(parent.ino, &name)
                .await
                .context("cannot delete", &cluster_path(path)?)?;
        }
        Ok(paths)
    })?;
    if context.out.json {
        let deleted = paths.iter().map(|path| {
            let mut object = Map::new();
            json_name(&mut object, "path", &from_root(path.as_bytes()));
            Value::Object(object)
        });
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

/// All paths of the version `id`. The cluster has no index from versions to names, so this scans all files.
async fn names_of(dfs: &Client, id: FileId) -> Result<Vec<OsString>, CliError> {
    let mut found = vec![];
    each_page(dfs, b"", |files| {
        let matching = files.iter().filter(|file| file.attr.file_id == Some(id));
        found.extend(matching.map(|file| OsStr::from_bytes(&file.path).to_owned()));
        Ok(())
    })
    .await?;
    if found.is_empty() {
        return Err(
            CliError::not_found(format!("no file has the id {id}")).hint(
                "a file gets a new id when it is replaced; `dfsctl list` shows the current ids",
            ),
        );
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
