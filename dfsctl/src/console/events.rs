//! The event log, newest event first.

use std::{collections::BTreeSet, sync::Arc};

use askama::Template;
use axum::{Router, extract::State, routing::get};
use dfs_proto::v1::{Event, Severity};

use super::{
    Console,
    page::{Page, PageResult},
    pager::Pager,
    url::PageUrl,
    view::{self, Message, SearchFilter, Tone},
};
use crate::{
    cmd::events::severity,
    format::{escape, format_utc},
};

const EVENTS_PER_PAGE: usize = 50;

pub(super) fn routes() -> Router<Arc<Console>> {
    Router::new().route("/events", get(events))
}

/// An event, as `event_table.html` shows it.
pub(super) struct EventRow {
    pub(super) seq: u64,
    pub(super) time: String,
    pub(super) age: String,
    pub(super) tone: Tone,
    pub(super) severity: &'static str,
    pub(super) kind: String,
    pub(super) text: Message,
}

impl EventRow {
    pub(super) fn new(event: &Event, now_ns: i64) -> Self {
        Self {
            seq: event.seq,
            time: format_utc(event.time_ns),
            age: view::age(now_ns, event.time_ns),
            tone: match event.severity() {
                Severity::Unspecified | Severity::Info => Tone::Neutral,
                Severity::Warning => Tone::Warn,
                Severity::Error => Tone::Err,
            },
            severity: severity(event),
            kind: event.kind.clone(),
            text: Message::new(escape(event.text.as_bytes())),
        }
    }
}

#[derive(Template)]
#[template(path = "events.html")]
struct EventsPage<'a> {
    search: SearchFilter,
    kind: &'a str,
    kinds: BTreeSet<&'a str>,
    severity: &'a str,
    total: u64,
    events: Vec<EventRow>,
    pager: Pager,
}

async fn events(State(console): State<Arc<Console>>, url: PageUrl) -> PageResult {
    let data = console.data()?;
    let search = SearchFilter::new(&url);
    let kind = url.text("kind");
    let severity = url.text("severity");
    let severity_min = match severity.as_str() {
        "error" => Severity::Error,
        "warning" => Severity::Warning,
        _ => Severity::Unspecified,
    };
    // Pages are addressed by sequence number, so that new events do not shift older pages.
    let before: Option<u64> = url.parse("before")?;
    let matching: Vec<&Event> = data
        .events
        .iter()
        .rev()
        .filter(|event| kind.is_empty() || event.kind == kind)
        .filter(|event| event.severity() >= severity_min && search.matches(&[&event.text]))
        .collect();
    let start = matching.partition_point(|event| before.is_some_and(|seq| event.seq >= seq));
    let end = matching.len().min(start + EVENTS_PER_PAGE);
    let shown = &matching[start..end];
    let pager = Pager::cursor(
        format!(
            "{}–{} of {}",
            view::count(end.min(start + 1) as u64),
            view::count(end as u64),
            view::count(matching.len() as u64)
        ),
        before.map(|_| url.clone().without("before")),
        shown
            .last()
            .filter(|_| end < matching.len())
            .map(|last| url.clone().with("before", last.seq.to_string())),
    );
    let content = EventsPage {
        search,
        kind: &kind,
        kinds: data
            .events
            .iter()
            .map(|event| event.kind.as_str())
            .chain([kind.as_str()])
            .filter(|kind| !kind.is_empty())
            .collect(),
        severity: &severity,
        total: data.events.len() as u64,
        events: shown
            .iter()
            .map(|event| EventRow::new(event, data.now_ns))
            .collect(),
        pager,
    };
    Ok(Page::new("Events", &content)?.live())
}
