//! `warmup`: loads files into the disk cache of their mount.
//!
//! The files are listed through the mount, and their inode numbers are sent to its control socket.
//! Reading the files instead would not be enough: data in the kernel's page cache would be served
//! from there, and would never reach the disk cache.
//!
//! JSON: `{files, bytes, fetched_bytes, skipped_files}`.

use std::{
    collections::BTreeMap,
    fs, io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use clap::Args;
use dfs_admin_views::{
    error::CliError,
    format::{bytes, pluralize},
};
use dfs_mount_control::{
    protocol::{WARMUP_BATCH_MAX, WARMUP_REQUEST, WarmupResponse, WarmupState},
    socket::{ControlConnection, ControlError, ControlSocket},
};
use dfs_process::mount_table::Mount;
use indicatif::ProgressBar;
use serde::Serialize;

use crate::{
    cmd::mount::MountView,
    context::Context,
    local::dfs_mount_of,
    progress::{BYTES_TEMPLATE, progress_bar},
};

/// Timeout of one response. A working mount sends several per second.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// `dfsctl warmup`.
#[derive(Args, Debug)]
pub struct WarmupArgs {
    /// Files or directories on a mount of this machine
    #[arg(value_name = "PATH", required = true)]
    pub paths: Vec<PathBuf>,
    /// Directory of the control sockets, if not the default
    #[arg(long, env = "DFS_RUN_DIR", value_name = "DIR")]
    pub run_dir: Option<PathBuf>,
}

#[derive(Default, Serialize)]
struct WarmupSummary {
    files: u64,
    bytes: u64,
    fetched_bytes: u64,
    skipped_files: u64,
}

pub(crate) fn run(context: &Context, args: &WarmupArgs) -> Result<(), CliError> {
    let summary = warm_up(context, args)?;
    if context.out.json {
        return context.out.print_json(&summary);
    }
    if summary.skipped_files > 0 {
        context.out.warn(format!(
            "skipped {}: deleted, or not committed yet",
            pluralize(summary.skipped_files, "file")
        ));
    }
    context.out.line(format!(
        "cached {} ({}); fetched {}",
        pluralize(summary.files, "file"),
        bytes(summary.bytes),
        bytes(summary.fetched_bytes)
    ))
}

fn warm_up(context: &Context, args: &WarmupArgs) -> Result<WarmupSummary, CliError> {
    let bar = progress_bar(context.out, BYTES_TEMPLATE);
    // Connect first, so that a mount without a cache is reported before a long listing.
    let mut mounts = Vec::new();
    for (mount, paths) in group_by_mount(&args.paths)? {
        let warmup = MountWarmup::start(args.run_dir.as_deref(), mount, bar.clone());
        mounts.push((context.block_on(warmup)?, paths));
    }
    // List the tree once for the total of the progress bar, and again below to send the files.
    // Keeping the first listing would need memory for every file.
    if !bar.is_hidden() {
        for path in &args.paths {
            walk(path, &mut |_, metadata| {
                bar.inc_length(metadata.len());
                Ok(())
            })?;
        }
        bar.reset();
    }
    let mut summary = WarmupSummary::default();
    for (mut mount, paths) in mounts {
        for path in paths {
            walk(path, &mut |path, metadata| {
                summary.files += 1;
                context.block_on(mount.add(path, metadata.ino()))
            })?;
        }
        let totals = context.block_on(mount.finish())?;
        summary.files -= totals.skipped_files;
        summary.bytes += totals.completed_bytes;
        summary.fetched_bytes += totals.fetched_bytes;
        summary.skipped_files += totals.skipped_files;
    }
    Ok(summary)
}

fn group_by_mount(paths: &[PathBuf]) -> Result<Vec<(Mount, Vec<&Path>)>, CliError> {
    let mut by_device: BTreeMap<u64, Vec<&Path>> = BTreeMap::new();
    for path in paths {
        let metadata = fs::metadata(path).map_err(|error| CliError::io(path.display(), &error))?;
        by_device.entry(metadata.dev()).or_default().push(path);
    }
    let mut groups = Vec::new();
    for (device, paths) in by_device {
        let mount = dfs_mount_of(device)?.ok_or_else(|| {
            CliError::usage(format!("{} is not on a dfs mount", paths[0].display()))
                .hint("`dfsctl mount list` shows the mounts of this machine")
        })?;
        groups.push((mount, paths));
    }
    Ok(groups)
}

/// Calls `visit` for each regular file at or below `root` on the same file system, and for each
/// symbolic link to one. Entries that disappear meanwhile are ignored.
fn walk(
    root: &Path,
    visit: &mut dyn FnMut(PathBuf, &fs::Metadata) -> Result<(), CliError>,
) -> Result<(), CliError> {
    let metadata = fs::metadata(root).map_err(|error| CliError::io(root.display(), &error))?;
    if metadata.is_file() {
        return visit(root.to_owned(), &metadata);
    }
    let device = metadata.dev();
    let mut dirs = Vec::from_iter(metadata.is_dir().then(|| root.to_owned()));
    while let Some(dir) = dirs.pop() {
        for entry in unless_removed(&dir, fs::read_dir(&dir))?
            .into_iter()
            .flatten()
        {
            let Some(entry) = unless_removed(&dir, entry)? else {
                break;
            };
            let path = entry.path();
            match unless_removed(&path, entry.metadata())? {
                Some(metadata) if metadata.dev() != device => {}
                Some(metadata) if metadata.is_dir() => dirs.push(path),
                Some(metadata) if metadata.is_file() => visit(path, &metadata)?,
                Some(metadata) if metadata.is_symlink() => {
                    // A link that cannot be resolved has no data to cache.
                    if let Ok(target) = fs::metadata(&path)
                        && target.is_file()
                        && target.dev() == device
                    {
                        visit(path, &target)?;
                    }
                }
                Some(_) | None => {}
            }
        }
    }
    Ok(())
}

fn unless_removed<T>(path: &Path, outcome: io::Result<T>) -> Result<Option<T>, CliError> {
    match outcome {
        Ok(value) => Ok(Some(value)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(CliError::io(path.display(), &error)),
    }
}

/// The warmup of one mount.
struct MountWarmup {
    mount: Mount,
    connection: ControlConnection,
    bar: ProgressBar,
    /// The files that have not been sent yet, with their inode numbers.
    batch: Vec<(PathBuf, u64)>,
    last_response: WarmupResponse,
}

impl MountWarmup {
    async fn start(
        run_dir: Option<&Path>,
        mount: Mount,
        bar: ProgressBar,
    ) -> Result<Self, CliError> {
        let socket = ControlSocket::new(run_dir, mount.device.1);
        let opened = socket.open(WARMUP_REQUEST).await;
        let mut warmup = Self {
            connection: opened.map_err(|error| MountView::new(&mount, Err(error)).to_error())?,
            mount,
            bar,
            batch: Vec::new(),
            last_response: WarmupResponse::default(),
        };
        warmup.wait_until_ready().await?;
        Ok(warmup)
    }

    async fn add(&mut self, path: PathBuf, ino: u64) -> Result<(), CliError> {
        self.batch.push((path, ino));
        if self.batch.len() == WARMUP_BATCH_MAX {
            self.send_batch().await?;
        }
        Ok(())
    }

    async fn finish(mut self) -> Result<WarmupResponse, CliError> {
        self.send_batch().await?;
        Ok(self.last_response)
    }

    async fn send_batch(&mut self) -> Result<(), CliError> {
        let inodes: Vec<u64> = self.batch.iter().map(|(_, ino)| *ino).collect();
        let sent = self.connection.send(&inodes).await;
        sent.map_err(|error| self.connection_lost(&error))?;
        self.wait_until_ready().await?;
        self.batch.clear();
        Ok(())
    }

    /// Follows the progress until the mount is ready for the next batch.
    async fn wait_until_ready(&mut self) -> Result<(), CliError> {
        loop {
            let before = self.last_response.completed_bytes;
            let response = self.connection.receive_within(RESPONSE_TIMEOUT).await;
            self.last_response = response.map_err(|error| self.connection_lost(&error))?;
            self.bar
                .inc(self.last_response.completed_bytes.saturating_sub(before));
            match &self.last_response.state {
                WarmupState::Working => {}
                WarmupState::Ready => return Ok(()),
                WarmupState::Failed { ino, error, hint } => {
                    let file = self.batch.iter().find(|(_, other)| Some(*other) == *ino);
                    let path = file.map_or(&self.mount.path, |(path, _)| path).display();
                    let mut error = CliError::local(format!("cannot warm up {path}: {error}"));
                    error.hint.clone_from(hint);
                    return Err(error);
                }
            }
        }
    }

    fn connection_lost(&self, error: &ControlError) -> CliError {
        let path = self.mount.path.display();
        CliError::local(format!(
            "cannot warm up {path}: lost the connection: {error}"
        ))
        .hint("see `dfsctl mount status`; repeating the command continues the warmup")
    }
}
