//! Log initialization.

mod syslog;

use std::{fs::File, io};

use clap::ValueEnum;
use tracing_subscriber::{
    filter::{ParseError, Targets},
    fmt::writer::BoxMakeWriter,
    layer::SubscriberExt as _,
    util::SubscriberInitExt as _,
};

pub use self::syslog::Syslog;

/// The value of `--log-format`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum LogFormat {
    /// Human-readable lines.
    Text,
    /// One JSON object per line.
    Json,
}

/// Where log lines are written.
#[derive(Debug)]
pub enum LogOutput {
    /// Standard error.
    Stderr,
    /// An open file.
    File(File),
    /// The journal or the syslog daemon.
    Syslog(Syslog),
}

/// The value of `--log` is not a valid filter.
#[derive(Debug, thiserror::Error)]
#[error("--log {filter:?} is invalid: {source}")]
pub struct LogFilterError {
    filter: String,
    source: ParseError,
}

/// Parses `filter`, which has the syntax of [`Targets`]. The crates in `quiet_crates` log nothing
/// unless `filter` names them.
///
/// # Errors
/// Fails if `filter` is malformed.
pub fn parse_filter(filter: &str, quiet_crates: &[&str]) -> Result<Targets, LogFilterError> {
    let mut directives = filter.to_owned();
    for name in quiet_crates.iter().filter(|name| !filter.contains(**name)) {
        directives.push_str(&format!(",{name}=off"));
    }
    directives.parse().map_err(|source| LogFilterError {
        filter: filter.to_owned(),
        source,
    })
}

/// Installs the global tracing subscriber. Does nothing if one is already installed.
pub fn init(filter: Targets, format: LogFormat, output: LogOutput) {
    let is_syslog = matches!(output, LogOutput::Syslog(_));
    let writer = match output {
        LogOutput::Stderr => BoxMakeWriter::new(io::stderr),
        LogOutput::File(file) => BoxMakeWriter::new(file),
        LogOutput::Syslog(syslog) => BoxMakeWriter::new(syslog),
    };
    // By default, a failed write (for example to a full disk) is reported with `eprintln!`, which
    // would fail too and panic.
    let lines = tracing_subscriber::fmt::layer()
        .with_writer(writer)
        .log_internal_errors(false);
    let subscriber = tracing_subscriber::registry().with(filter);
    drop(match format {
        // The receiver adds the time.
        LogFormat::Text if is_syslog => subscriber.with(lines.without_time()).try_init(),
        LogFormat::Text => subscriber.with(lines).try_init(),
        LogFormat::Json => subscriber.with(lines.json()).try_init(),
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quiet_crates_are_off_unless_named() {
        let filter = parse_filter("info,h2=debug", &["h2", "openraft"]).expect("valid");
        let directives = filter.to_string();
        assert!(directives.contains("openraft=off"), "{directives}");
        assert!(directives.contains("h2=debug"), "{directives}");
        let error = parse_filter("h2=loud", &[]).expect_err("invalid level");
        assert!(error.to_string().contains("--log"), "{error}");
    }
}
