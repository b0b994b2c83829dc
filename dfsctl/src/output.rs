//! Standard output: text, or one JSON document.
//!
//! Write errors are returned instead of causing a panic, so that `dfsctl ls | head` exits quietly.

use std::{
    fmt::Display,
    io::{self, IsTerminal, Write},
    time::Duration,
};

use indicatif::{ProgressBar, ProgressFinish};
use serde::Serialize;

use crate::{error::CliError, secret};

/// Writes a line to standard error, without any join token that it repeats. Errors are ignored:
/// there is no other place to report them, and the work must continue.
pub(crate) fn print_stderr(text: impl Display) {
    let _ = writeln!(io::stderr(), "{}", secret::redact(&text.to_string()));
}

/// How to print results and messages.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Output {
    /// Print JSON instead of tables.
    pub(crate) json: bool,
    /// Print no progress and no notes.
    pub(crate) quiet: bool,
}

impl Output {
    /// Prints one line.
    ///
    /// # Errors
    /// Standard output is closed or full.
    pub(crate) fn line(self, text: impl AsRef<str>) -> Result<(), CliError> {
        let mut out = io::stdout().lock();
        writeln!(out, "{}", text.as_ref()).map_err(|error| CliError::stdout(&error))
    }

    /// Prints lines in one write.
    ///
    /// # Errors
    /// As [`Output::line`].
    pub(crate) fn lines(self, lines: &[String]) -> Result<(), CliError> {
        let mut text = lines.join("\n");
        if !text.is_empty() {
            text.push('\n');
        }
        let mut out = io::stdout().lock();
        out.write_all(text.as_bytes())
            .and_then(|()| out.flush())
            .map_err(|error| CliError::stdout(&error))
    }

    /// Prints `value` as one line of JSON.
    ///
    /// # Errors
    /// As [`Output::line`].
    pub(crate) fn print_json<T: Serialize>(self, value: &T) -> Result<(), CliError> {
        let text = serde_json::to_string(value).map_err(CliError::local)?;
        self.line(text)
    }

    /// Prints a note about the result to standard error, unless `--quiet` or `--json` is given.
    pub(crate) fn note(self, text: impl AsRef<str>) {
        if !self.quiet && !self.json {
            print_stderr(text.as_ref());
        }
    }

    /// Prints a warning to standard error, even with `--quiet`, but not with `--json`.
    pub(crate) fn warn(self, text: impl AsRef<str>) {
        if !self.json {
            print_stderr(format!("warning: {}", text.as_ref()));
        }
    }

    /// A spinner for work of unknown length, which disappears when it is dropped.
    #[must_use]
    pub(crate) fn spinner(self) -> ProgressBar {
        if !self.shows_progress() {
            return ProgressBar::hidden();
        }
        let spinner = ProgressBar::new_spinner().with_finish(ProgressFinish::AndClear);
        spinner.enable_steady_tick(Duration::from_millis(200));
        spinner
    }

    /// Whether to show a progress bar.
    #[must_use]
    pub(crate) fn shows_progress(self) -> bool {
        !self.json && !self.quiet && io::stderr().is_terminal()
    }
}
