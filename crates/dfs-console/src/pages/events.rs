//! The event log, newest event first.

use std::{collections::BTreeSet, sync::Arc};

use askama::Template;
use axum::{Router, extract::State, routing::get};
use dfs_admin_views::{
    event::{EventSeverity, EventView},
    format,
};

use crate::{
    console::Console,
    html::{
        page::{Page, PageResult},
        pager::Pager,
        url::PageUrl,
        widgets::{self, Message, SearchFilter, Tone},
    },
};

const EVENTS_PER_PAGE: usize = 50;

pub(crate) fn routes() -> Router<Arc<Console>> {
    Router::new().route("/events", get(events))
}

#[derive(Template)]
#[template(path = "events.html")]
struct EventsPage<'a> {
    search: SearchFilter,
    kind: &'a str,
    kinds: BTreeSet<&'a str>,
    severity: &'a str,
    total: u64,
    events: &'a [&'a EventView],
    now_ns: i64,
    pager: Pager,
}

async fn events(State(console): State<Arc<Console>>, url: PageUrl) -> PageResult {
    let data = console.data()?;
    let search = SearchFilter::new(&url);
    let kind = url.text("kind");
    let severity = url.text("severity");
    let severity_min = match severity.as_str() {
        "error" => EventSeverity::Error,
        "warning" => EventSeverity::Warning,
        _ => EventSeverity::Info,
    };
    // Pages are addressed by sequence number, so that new events do not shift older pages.
    let before: Option<u64> = url.parse("before")?;
    let matching: Vec<&EventView> = data
        .events
        .iter()
        .rev()
        .filter(|event| kind.is_empty() || event.kind == kind)
        .filter(|event| event.severity >= severity_min && search.matches(&[&event.text]))
        .collect();
    let start = matching.partition_point(|event| before.is_some_and(|seq| event.number >= seq));
    let end = matching.len().min(start + EVENTS_PER_PAGE);
    let shown = &matching[start..end];
    let pager = Pager::cursor(
        format!(
            "{}–{} of {}",
            widgets::count(end.min(start + 1) as u64),
            widgets::count(end as u64),
            widgets::count(matching.len() as u64)
        ),
        before.map(|_| url.clone().without("before")),
        shown
            .last()
            .filter(|_| end < matching.len())
            .map(|last| url.clone().with("before", last.number.to_string())),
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
        events: shown,
        now_ns: data.now_ns,
        pager,
    };
    Ok(Page::new("Events", &content)?.live())
}
