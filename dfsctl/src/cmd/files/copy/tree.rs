//! `upload -r` and `download -r`: progress, per-file errors and the summary.

use std::{
    fs,
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use dfs_admin_views::{
    error::CliError,
    exit,
    format::{bytes, escape, pluralize, quote_path},
    json::NameField,
    path::{join_path, to_path},
};
use dfs_client::copy::{TreeEvent, TreeStats};
use indicatif::ProgressBar;
use parking_lot::Mutex;
use serde::Serialize;

use super::for_each_page;
use crate::{
    context::Context,
    output::{Output, print_stderr},
    progress::{BYTES_TEMPLATE, progress_bar},
};

/// Maximum number of errors in the JSON output. Further ones are only counted.
const JSON_ERRORS_MAX: usize = 1000;

pub(super) fn upload(context: &Context, local: &Path, remote: &[u8]) -> Result<(), CliError> {
    let reporter = Arc::new(TreeReporter::new(
        context.out,
        "upload",
        local.as_os_str().as_bytes(),
    ));
    let stats = context.with_client(async |dfs| {
        if context.out.shows_progress() {
            let reporter = Arc::clone(&reporter);
            let local = local.to_owned();
            tokio::task::spawn_blocking(move || measure_local_tree(local, &reporter));
        }
        Ok(dfs
            .upload_tree(local, to_path(remote), |event| reporter.record(event))
            .await?)
    });
    let destination = to_path(remote);
    let command = format!(
        "dfsctl upload -r --file {} --name {}",
        quote_path(local),
        quote_path(&destination)
    );
    reporter.finish(remote, &destination, &command, stats)
}

pub(super) fn download(context: &Context, remote: &[u8], local: &Path) -> Result<(), CliError> {
    let reporter = TreeReporter::new(context.out, "download", &[b"/", remote].concat());
    let stats = context.with_client(async |dfs| {
        let prefix = join_path(remote, b"");
        let measure = async {
            let listed = for_each_page(dfs, &prefix, |files| {
                for file in files.iter().filter(|file| file.metadata().is_file()) {
                    reporter.expect_file(file.metadata().len());
                }
                Ok(())
            });
            // The totals only scale the progress bar. The download reports its own errors.
            drop(listed.await);
            std::future::pending().await
        };
        tokio::select! {
            stats = dfs.download_tree(to_path(remote), local, |event| reporter.record(event)) => Ok(stats?),
            result = measure, if context.out.shows_progress() => result,
        }
    });
    let command = format!(
        "dfsctl download -r --name {} --out {}",
        quote_path(&to_path(remote)),
        quote_path(local)
    );
    reporter.finish(remote, local, &command, stats)
}

/// Adds the regular files below `root` to the totals of the progress bar. Errors are skipped,
/// because the upload reports them.
fn measure_local_tree(root: PathBuf, reporter: &TreeReporter) {
    let mut directories = vec![root];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            match entry.metadata() {
                Ok(metadata) if metadata.is_dir() => directories.push(entry.path()),
                Ok(metadata) if metadata.is_file() => reporter.expect_file(metadata.len()),
                _ => {}
            }
        }
    }
}

/// Shows the progress, the errors and the result of a tree copy.
struct TreeReporter {
    out: Output,
    /// `upload` or `download`.
    verb: &'static str,
    /// The source directory, without a trailing slash. Errors name paths below it.
    source: Vec<u8>,
    started: Instant,
    bar: ProgressBar,
    files_done: AtomicU64,
    files_total: AtomicU64,
    /// Collected only for `--json`.
    errors: Mutex<Vec<FailedPath>>,
}

impl TreeReporter {
    fn new(out: Output, verb: &'static str, source: &[u8]) -> Self {
        Self {
            out,
            verb,
            source: source.strip_suffix(b"/").unwrap_or(source).to_vec(),
            started: Instant::now(),
            bar: progress_bar(out, BYTES_TEMPLATE),
            files_done: AtomicU64::new(0),
            files_total: AtomicU64::new(0),
            errors: Mutex::default(),
        }
    }

    /// Adds a file to the totals, which are counted while the copy is already running.
    fn expect_file(&self, size: u64) {
        self.files_total.fetch_add(1, Ordering::Relaxed);
        self.bar.inc_length(size);
    }

    fn record(&self, event: TreeEvent<'_>) {
        match event {
            TreeEvent::Progress { files, bytes } => {
                let done = self.files_done.fetch_add(files, Ordering::Relaxed) + files;
                let total = self.files_total.load(Ordering::Relaxed).max(done);
                self.bar.set_message(format!("{done}/{total} files"));
                self.bar.inc(bytes);
            }
            TreeEvent::Failed { path, error } => {
                let failure = FailedPath {
                    path: NameField::new("path", &[&self.source[..], b"/", path].concat()),
                    code: exit::code_name(error.code()),
                    message: error.to_string(),
                };
                if !self.out.json {
                    self.bar.suspend(|| print_stderr(failure.line()));
                    return;
                }
                let mut errors = self.errors.lock();
                if errors.len() < JSON_ERRORS_MAX {
                    errors.push(failure);
                }
            }
        }
    }

    /// Prints the summary. Fails if any entry has failed.
    ///
    /// `command` is a command line that resumes the copy. Repeating the user's own command line may
    /// not resume it: the destination exists now, so `SRC DST` would start a second copy inside it.
    fn finish(
        &self,
        remote: &[u8],
        destination: &Path,
        command: &str,
        stats: Result<TreeStats, CliError>,
    ) -> Result<(), CliError> {
        self.bar.finish_and_clear();
        let stats = stats?;
        let result = TreeResult {
            path: NameField::path(remote),
            stats,
            errors: std::mem::take(&mut self.errors.lock()),
        };
        let line = result.summary(self.verb, self.started.elapsed());
        self.out.print_change(&result, &[line])?;
        if stats.failed == 0 {
            let destination = escape(destination.as_os_str().as_bytes());
            self.out.note(format!("the copy is in {destination}"));
            return Ok(());
        }
        let message = format!("cannot {} {}", self.verb, pluralize(stats.failed, "path"));
        Err(CliError::local(message).hint(format!(
            "fix the causes and run `{command}`; it skips the files that are up to date"
        )))
    }
}

/// The result of `upload -r` or `download -r`.
#[derive(Serialize)]
struct TreeResult {
    #[serde(flatten)]
    path: NameField,
    #[serde(flatten)]
    stats: TreeStats,
    errors: Vec<FailedPath>,
}

impl TreeResult {
    fn summary(&self, verb: &str, elapsed: Duration) -> String {
        let stats = self.stats;
        let mut text = format!(
            "{verb}ed {} ({}), {} and {} in {:.1} s",
            pluralize(stats.files, "file"),
            bytes(stats.bytes),
            pluralize(stats.directories, "directory"),
            pluralize(stats.symlinks, "symbolic link"),
            elapsed.as_secs_f64()
        );
        if stats.unchanged_files > 0 {
            let skipped = pluralize(stats.unchanged_files, "unchanged file");
            text += &format!("; skipped {skipped}");
        }
        text
    }
}

/// A source path that was not copied.
#[derive(Serialize)]
struct FailedPath {
    #[serde(flatten)]
    path: NameField,
    code: &'static str,
    message: String,
}

impl FailedPath {
    fn line(&self) -> String {
        // The message may contain file names.
        let message = self
            .message
            .replace(|c: char| c.is_control() && c != '\n', "?");
        format!("dfsctl: {}: {message}", self.path)
    }
}
