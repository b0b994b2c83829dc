//! `warmup`: loads files into the disk cache of their mount.
//!
//! The files are listed through the mount, and their inode numbers are sent to its control socket.
//! Reading them instead would miss whatever the page cache holds.
//!
//! JSON: `{files, bytes, fetched_bytes, skipped_files}`.

use std::{
    collections::BTreeMap,
    fs,
    io::{self, BufRead as _, BufReader, Write as _},
    os::unix::{fs::MetadataExt as _, net::UnixStream},
    path::{Path, PathBuf},
    time::Duration,
};

use clap::Args;
use dfs_admin::{
    error::CliError,
    format::{bytes, pluralize},
};
use dfs_control::mount_control::{
    self, MountEntry, WARMUP_BATCH_MAX, WARMUP_REQUEST, WarmupResponse, WarmupState,
};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use serde::Serialize;

use crate::context::Context;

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

pub(super) fn run(context: &Context, args: &WarmupArgs) -> Result<(), CliError> {
    let run_dirs = args
        .run_dir
        .clone()
        .map_or_else(mount_control::run_dirs, |dir| vec![dir]);
    let bar = progress_bar(context);
    let outcome = warm_up(&run_dirs, &args.paths, &bar);
    bar.finish_and_clear();
    let summary = outcome?;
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

fn progress_bar(context: &Context) -> ProgressBar {
    if !context.out.shows_progress() {
        return ProgressBar::hidden();
    }
    let bar = ProgressBar::with_draw_target(Some(0), ProgressDrawTarget::stderr_with_hz(10));
    let template = "{wide_bar} {bytes}/{total_bytes} {bytes_per_sec} ETA {eta}";
    bar.set_style(
        ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar()),
    );
    bar
}

fn warm_up(
    run_dirs: &[PathBuf],
    paths: &[PathBuf],
    bar: &ProgressBar,
) -> Result<WarmupSummary, CliError> {
    // Connect first, so that a mount without a cache is reported before a long listing.
    let mut mounts = Vec::new();
    for (mount, paths) in group_by_mount(paths)? {
        mounts.push((MountWarmup::connect(run_dirs, mount, bar)?, paths));
    }
    // The tree is listed twice, so that memory does not grow with the number of files.
    if !bar.is_hidden() {
        for path in paths {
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
                mount.add(path, metadata.ino())
            })?;
        }
        let totals = mount.finish()?;
        summary.files -= totals.skipped_files;
        summary.bytes += totals.completed_bytes;
        summary.fetched_bytes += totals.fetched_bytes;
        summary.skipped_files += totals.skipped_files;
    }
    Ok(summary)
}

fn group_by_mount(paths: &[PathBuf]) -> Result<Vec<(MountEntry, Vec<&Path>)>, CliError> {
    let mounts = mount_control::list_mounts()
        .map_err(|error| CliError::io("cannot read the mount table", &error))?;
    let mut groups = BTreeMap::new();
    for path in paths {
        let device = fs::metadata(path)
            .map_err(|error| CliError::io(path.display(), &error))?
            .dev();
        let mount = mounts
            .iter()
            .find(|mount| libc::makedev(0, mount.device) == device)
            .ok_or_else(|| {
                CliError::usage(format!("{} is not on a dfs mount", path.display()))
                    .hint("`dfsctl mount list` shows the mounts of this machine")
            })?;
        let (_, paths) = groups
            .entry(device)
            .or_insert_with(|| (mount.clone(), Vec::new()));
        paths.push(path.as_path());
    }
    Ok(groups.into_values().collect())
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
struct MountWarmup<'a> {
    mount: MountEntry,
    stream: BufReader<UnixStream>,
    bar: &'a ProgressBar,
    /// The files that have not been sent yet, with their inode numbers.
    batch: Vec<(PathBuf, u64)>,
    last_response: WarmupResponse,
}

impl<'a> MountWarmup<'a> {
    fn connect(
        run_dirs: &[PathBuf],
        mount: MountEntry,
        bar: &'a ProgressBar,
    ) -> Result<Self, CliError> {
        let stream = run_dirs
            .iter()
            .find_map(|dir| UnixStream::connect(mount_control::socket(dir, mount.device)).ok())
            .ok_or_else(|| {
                let path = mount.path.display();
                CliError::local(format!("cannot connect to the control socket of {path}"))
                    .hint("run the command as root or as the mounting user, and check --run-dir")
            })?;
        let mut warmup = Self {
            mount,
            stream: BufReader::new(stream),
            bar,
            batch: Vec::new(),
            last_response: WarmupResponse::default(),
        };
        warmup.request(WARMUP_REQUEST)?;
        Ok(warmup)
    }

    fn add(&mut self, path: PathBuf, ino: u64) -> Result<(), CliError> {
        self.batch.push((path, ino));
        if self.batch.len() == WARMUP_BATCH_MAX {
            self.send_batch()?;
        }
        Ok(())
    }

    fn finish(mut self) -> Result<WarmupResponse, CliError> {
        self.send_batch()?;
        Ok(self.last_response)
    }

    fn send_batch(&mut self) -> Result<(), CliError> {
        let inodes: Vec<u64> = self.batch.iter().map(|(_, ino)| *ino).collect();
        self.request(&serde_json::to_string(&inodes).map_err(CliError::local)?)?;
        self.batch.clear();
        Ok(())
    }

    /// Sends a line, and waits until the mount is ready for the next one.
    fn request(&mut self, line: &str) -> Result<(), CliError> {
        self.exchange(line).map_err(|error| {
            let path = self.mount.path.display();
            CliError::local(format!(
                "cannot warm up {path}: lost the connection: {error}"
            ))
            .hint("see `dfsctl mount status`; repeating the command continues the warmup")
        })?;
        let WarmupState::Failed { ino, error, hint } = &self.last_response.state else {
            return Ok(());
        };
        let file = self.batch.iter().find(|(_, other)| Some(*other) == *ino);
        let path = file.map_or(&self.mount.path, |(path, _)| path);
        let error = CliError::local(format!("cannot warm up {}: {error}", path.display()));
        Err(match hint {
            Some(hint) => error.hint(hint),
            None => error,
        })
    }

    fn exchange(&mut self, line: &str) -> io::Result<()> {
        let stream = self.stream.get_mut();
        stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        stream.set_write_timeout(Some(RESPONSE_TIMEOUT))?;
        stream.write_all(format!("{line}\n").as_bytes())?;
        loop {
            let mut text = String::new();
            if self.stream.read_line(&mut text)? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            let response: WarmupResponse = serde_json::from_str(&text)?;
            let before = self.last_response.completed_bytes;
            self.bar
                .inc(response.completed_bytes.saturating_sub(before));
            self.last_response = response;
            if self.last_response.state != WarmupState::Working {
                return Ok(());
            }
        }
    }
}
