//! Small components and formatting that several pages share.

use std::time::Duration;

use askama::Template;
use dfs_admin_views::{
    event::EventSeverity,
    format::{bytes, escape, format_latency, format_rate, percent},
    health::HealthLevel,
};
use dfs_proto::v1;

use super::url::PageUrl;

/// The color of a component. Displays as its CSS class.
#[derive(Clone, Copy, PartialEq, Eq, Debug, strum::Display)]
#[strum(serialize_all = "lowercase")]
pub(crate) enum Tone {
    Neutral,
    Info,
    Ok,
    Warn,
    Err,
}

impl Tone {
    /// The name of the icon that conveys the tone without color.
    pub(crate) fn icon(self) -> &'static str {
        match self {
            Self::Neutral | Self::Info => "info",
            Self::Ok => "check",
            Self::Warn => "alert",
            Self::Err => "error",
        }
    }
}

impl From<v1::NodeState> for Tone {
    fn from(state: v1::NodeState) -> Self {
        match state {
            v1::NodeState::Alive => Self::Ok,
            v1::NodeState::Draining | v1::NodeState::Maintenance => Self::Info,
            v1::NodeState::Suspect => Self::Warn,
            v1::NodeState::Dead => Self::Err,
            v1::NodeState::Unspecified | v1::NodeState::Decommissioned => Self::Neutral,
        }
    }
}

impl From<HealthLevel> for Tone {
    fn from(level: HealthLevel) -> Self {
        match level {
            HealthLevel::Ok => Self::Ok,
            HealthLevel::Warn => Self::Warn,
            HealthLevel::Err => Self::Err,
        }
    }
}

impl From<EventSeverity> for Tone {
    fn from(severity: EventSeverity) -> Self {
        match severity {
            EventSeverity::Info => Self::Neutral,
            EventSeverity::Warning => Self::Warn,
            EventSeverity::Error => Self::Err,
        }
    }
}

/// A horizontal bar. It is an SVG, because the content security policy forbids `style` attributes.
#[derive(Clone, Copy, Debug, Template)]
#[template(
    ext = "html",
    source = r#"<svg class="meter {{ tone }}" role="img" aria-label="{{ percent }} %"><rect width="{{ percent }}%" height="100%" rx="3"/></svg>"#
)]
pub(crate) struct Meter {
    percent: u64,
    tone: Tone,
}

impl Meter {
    /// Shows `part` of `whole` in a fixed color.
    pub(crate) fn new(part: u64, whole: u64, tone: Tone) -> Self {
        Self {
            percent: percent(part, whole).min(100),
            tone,
        }
    }

    /// Shows the usage of a disk or quota, in a warning color when it is nearly full.
    pub(crate) fn usage(used: u64, capacity: u64) -> Self {
        let tone = match percent(used, capacity) {
            0..85 => Tone::Info,
            85..95 => Tone::Warn,
            _ => Tone::Err,
        };
        Self::new(used, capacity, tone)
    }

    /// The filled part, from 0 to 100.
    pub(crate) fn percent(&self) -> u64 {
        self.percent
    }
}

/// A message of the command line, in which text between backticks is shown as code.
#[derive(Debug, Template)]
#[template(
    ext = "html",
    source = r#"{% for part in text.split('`') %}{% if loop.index0 % 2 == 1 %}<code>{{ part }}</code>{% else %}{{ part }}{% endif %}{% endfor %}"#
)]
pub(crate) struct Message {
    text: String,
}

impl Message {
    pub(crate) fn new(text: impl Into<String>) -> Self {
        Self { text: text.into() }
    }

    /// A message from the cluster, which may contain control characters.
    pub(crate) fn escaped(text: &str) -> Self {
        Self::new(escape(text))
    }
}

/// The search box of a list: the `q` parameter, matched as a substring without regard to case.
#[derive(Debug)]
pub(crate) struct SearchFilter {
    text: String,
    lowercase: String,
}

impl SearchFilter {
    pub(crate) fn new(url: &PageUrl) -> Self {
        let text = url.text("q");
        Self {
            lowercase: text.to_lowercase(),
            text,
        }
    }

    /// The text as it was entered.
    pub(crate) fn text(&self) -> &str {
        &self.text
    }

    /// Whether the search is empty or one of `fields` contains it.
    pub(crate) fn matches(&self, fields: &[&str]) -> bool {
        self.text.is_empty()
            || fields
                .iter()
                .any(|field| field.to_lowercase().contains(&self.lowercase))
    }
}

/// The load of a client, directory or node as table cells. All are dashes if it is unknown.
#[derive(Debug)]
pub(crate) struct LoadCells {
    pub(crate) operations: String,
    pub(crate) read: String,
    pub(crate) written: String,
    pub(crate) p99: String,
}

impl From<Option<v1::Load>> for LoadCells {
    fn from(load: Option<v1::Load>) -> Self {
        match load {
            Some(load) => Self {
                operations: format_rate(load.operations_per_s),
                read: byte_rate(load.read_bytes_per_s),
                written: byte_rate(load.written_bytes_per_s),
                p99: match load.p99_latency_us {
                    0 => "–".to_owned(),
                    us => format_latency(Duration::from_micros(us)),
                },
            },
            None => Self {
                operations: "–".to_owned(),
                read: "–".to_owned(),
                written: "–".to_owned(),
                p99: "–".to_owned(),
            },
        }
    }
}

pub(crate) fn health_label(level: HealthLevel) -> &'static str {
    match level {
        HealthLevel::Ok => "Healthy",
        HealthLevel::Warn => "Warning",
        HealthLevel::Err => "Error",
    }
}

/// Capitalizes a message of the command line. It must not start with a name.
pub(crate) fn sentence(text: &str) -> String {
    let mut chars = text.chars();
    let first = chars.next().into_iter().flat_map(char::to_uppercase);
    first.chain(chars).collect()
}

pub(crate) fn byte_rate(bytes_per_s: f64) -> String {
    format!("{}/s", bytes(bytes_per_s as u64))
}

/// Formats milliseconds with at most two units, such as `45 s`, `12 min` or `3 d 4 h`.
pub(crate) fn duration(ms: u64) -> String {
    let seconds = ms / 1000;
    let (major, major_unit, minor, minor_unit) = match seconds {
        0..60 => return format!("{seconds} s"),
        60..600 => (seconds / 60, "min", seconds % 60, "s"),
        600..3600 => return format!("{} min", seconds / 60),
        3600..86_400 => (seconds / 3600, "h", seconds % 3600 / 60, "min"),
        _ => (seconds / 86_400, "d", seconds % 86_400 / 3600, "h"),
    };
    match minor {
        0 => format!("{major} {major_unit}"),
        _ => format!("{major} {major_unit} {minor} {minor_unit}"),
    }
}

/// Formats the time from `at_ns` to `now_ns`, as in `12 min ago`.
pub(crate) fn age(now_ns: i64, at_ns: i64) -> String {
    let age_ms = now_ns.saturating_sub(at_ns).max(0).unsigned_abs() / 1_000_000;
    format!("{} ago", duration(age_ms))
}

/// Formats a number with thousands separators.
pub(crate) fn count(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::new();
    for (index, digit) in digits.char_indices() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}
