//! The terminal: results as text or as one JSON document, errors, notes and prompts.
//!
//! Write errors are returned instead of causing a panic, so that `dfsctl ls | head` exits quietly.

use std::{
    fmt::Display,
    io::{self, BufRead, IsTerminal, Write},
    process::ExitCode,
    time::Duration,
};

use dfs_admin_views::error::CliError;
use indicatif::{ProgressBar, ProgressFinish};
use serde::Serialize;

use crate::{secret, table::detail_lines};

/// Writes a line to standard error, with all join tokens in it masked. Errors are ignored: there is
/// no other place to report them, and the work must continue.
pub(crate) fn print_stderr(text: impl Display) {
    let _ = writeln!(io::stderr(), "{}", secret::redact(&text.to_string()));
}

/// Prints `error` to standard error and returns the exit code. If standard output is a closed pipe,
/// the process terminates silently with SIGPIPE, as is usual in a pipeline.
pub(crate) fn report_error(error: &CliError, json: bool) -> ExitCode {
    if error.is_broken_pipe() {
        // SAFETY: restores the default handler of a signal and sends it to this process; no memory
        // is involved.
        unsafe {
            libc::signal(libc::SIGPIPE, libc::SIG_DFL);
            libc::raise(libc::SIGPIPE);
        }
    } else if json {
        print_stderr(error.to_json());
    } else {
        print_stderr(format!("dfsctl: {}", error.message));
        if let Some(hint) = &error.hint {
            print_stderr(format!("hint: {hint}"));
        }
    }
    ExitCode::from(error.exit as u8)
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

    /// Prints `view` with `--json`, and otherwise its text form `lines`.
    ///
    /// # Errors
    /// As [`Output::line`].
    pub(crate) fn print(self, view: &impl Serialize, lines: &[String]) -> Result<(), CliError> {
        if self.json {
            self.print_json(view)
        } else {
            self.lines(lines)
        }
    }

    /// Like [`Output::print`], for the result of a change, whose text `--quiet` suppresses.
    pub(crate) fn print_change(
        self,
        view: &impl Serialize,
        lines: &[String],
    ) -> Result<(), CliError> {
        self.print(view, if self.quiet { &[] } else { lines })
    }

    /// Like [`Output::print`], for the effect that a change would have, as labels and values.
    pub(crate) fn print_dry_run(
        self,
        view: &impl Serialize,
        details: &[(&str, String)],
    ) -> Result<(), CliError> {
        let mut lines = detail_lines(details);
        lines.push("nothing was changed".to_owned());
        self.print(view, &lines)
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

    /// Asks the user to confirm the deletion of `what`.
    ///
    /// # Errors
    /// The user declined, or standard input is not a terminal.
    pub(crate) async fn confirm(self, what: &str) -> Result<(), CliError> {
        let question = format!("permanently delete {what}?");
        let consequence = format!("{what} would be deleted permanently");
        self.ask(&question, &consequence).await
    }

    /// Asks the user `question`. Without a terminal, fails with the message `consequence`.
    ///
    /// # Errors
    /// As [`Output::confirm`].
    pub(crate) async fn ask(self, question: &str, consequence: &str) -> Result<(), CliError> {
        if self.json || !io::stdin().is_terminal() {
            return Err(CliError::usage(consequence).hint("add --yes to confirm"));
        }
        let prompted =
            write!(io::stderr(), "{question} [y/N] ").and_then(|()| io::stderr().flush());
        prompted.map_err(|error| CliError::io("cannot prompt for confirmation", &error))?;
        // Read in a separate thread, so that Ctrl-C can interrupt the prompt.
        let read = || -> io::Result<String> {
            let mut response = String::new();
            io::stdin().lock().read_line(&mut response)?;
            Ok(response)
        };
        let response = tokio::task::spawn_blocking(read)
            .await
            .map_err(io::Error::other)
            .flatten();
        match response
            .map_err(|error| CliError::io("cannot read the confirmation", &error))?
            .trim()
        {
            "y" | "Y" | "yes" => Ok(()),
            _ => Err(CliError::local("nothing was changed")),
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

/// Prints a JSON array page by page, one element per line, so that memory use does not depend on
/// its length. Nothing is printed before the first element, so an early error leaves no output.
pub(crate) struct ArrayWriter {
    out: Output,
    is_empty: bool,
}

impl ArrayWriter {
    pub(crate) fn new(out: Output) -> Self {
        Self {
            out,
            is_empty: true,
        }
    }

    /// Prints more elements.
    ///
    /// # Errors
    /// Standard output is closed or full.
    pub(crate) fn extend(
        &mut self,
        elements: impl IntoIterator<Item = impl Serialize>,
    ) -> Result<(), CliError> {
        let mut lines = Vec::new();
        for element in elements {
            let separator = if self.is_empty { "[\n" } else { "," };
            self.is_empty = false;
            let text = serde_json::to_string(&element).map_err(CliError::local)?;
            lines.push(format!("{separator}{text}"));
        }
        self.out.lines(&lines)
    }

    /// Closes the array.
    ///
    /// # Errors
    /// Standard output is closed or full.
    pub(crate) fn finish(self) -> Result<(), CliError> {
        self.out.line(if self.is_empty { "[]" } else { "]" })
    }
}
