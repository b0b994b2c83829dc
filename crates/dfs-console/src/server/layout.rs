//! The frame around every page: navigation, health indicator, connection banner and notices.
//!
//! [`serve_page`] also limits the duration of handlers. A live page is updated by `console.js`,
//! which requests the same URL with [`REFRESH_HEADER`] and patches the document.

use std::{
    collections::{HashMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use askama::Template;
use axum::{
    Extension,
    extract::{Request, State},
    http::StatusCode,
    middleware::Next,
    response::{Html, IntoResponse, Redirect, Response},
};
use dfs_admin_views::exit::ExitStatus;
use parking_lot::Mutex;
use tokio::{
    sync::OnceCell,
    time::{Instant, timeout},
};

use crate::{
    action::ActionOutcome,
    console::{Console, login::LoginRole, monitor::PollResult},
    html::{
        page::{Page, PageError, RefreshMode},
        url::PageUrl,
        widgets::{Message, Tone, duration, health_label},
    },
};

/// The header with which `console.js` marks a request that refreshes a page.
const REFRESH_HEADER: &str = "x-console-refresh";
/// How long the page that was rendered for a refresh is reused for other browser tabs.
const REFRESH_CACHE_TTL: Duration = Duration::from_millis(1500);
/// Time after which the handler of a page is cancelled.
const PAGE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time after which the browser gets a response although its action is still running.
pub(crate) const ACTION_TIMEOUT: Duration = Duration::from_secs(30);
/// Age of the cached cluster status at which the connection banner appears, even if no poll has
/// failed yet.
const STALE_AGE: Duration = Duration::from_secs(5);
/// Maximum number of notices that wait for their redirect.
const NOTICES_MAX: usize = 32;

/// The entries of the sidebar: label, icon, and the path prefixes of the section. The first prefix
/// is the link.
const SECTIONS: [(&str, &str, &[&str]); 8] = [
    ("Overview", "overview", &["/", "/checks"]),
    ("Storage nodes", "nodes", &["/nodes"]),
    ("Metadata", "meta", &["/metadata"]),
    ("Clients", "clients", &["/clients"]),
    ("Files", "folder", &["/files"]),
    ("Subvolumes", "snapshot", &["/subvolumes", "/snapshots"]),
    ("Trash", "trash", &["/trash"]),
    ("Events", "events", &["/events"]),
];

/// The notices that report the results of actions. Each is kept until the browser has followed the
/// redirect after its action. The URL of the redirect carries only the notice's id, so that a
/// crafted link cannot make the console show arbitrary text.
#[derive(Debug, Default)]
struct NoticeQueue(Mutex<VecDeque<(String, String)>>);

impl NoticeQueue {
    fn push(&self, notice: String) -> String {
        let id = format!("{:x}", rand::random::<u64>());
        let mut notices = self.0.lock();
        if notices.len() == NOTICES_MAX {
            notices.pop_front();
        }
        notices.push_back((id.clone(), notice));
        id
    }

    fn take(&self, id: &str) -> Option<String> {
        let mut notices = self.0.lock();
        let index = notices.iter().position(|(key, _)| key == id)?;
        notices.remove(index).map(|(_, notice)| notice)
    }
}

/// Lets all tabs that refresh the same URL share one call of its handler. The login role is part of
/// the key, because the preview of an action contains the CSRF token for an administrator, and a
/// read-only login must not get that page.
#[derive(Debug, Default)]
struct RefreshCache(Mutex<HashMap<(LoginRole, String), (Instant, SharedPage)>>);

type SharedPage = Arc<OnceCell<Page>>;

impl RefreshCache {
    fn entry(&self, role: LoginRole, url: &PageUrl) -> SharedPage {
        let mut entries = self.0.lock();
        entries.retain(|_, (created, page)| {
            let is_in_use = Arc::strong_count(page) > 1;
            is_in_use || created.elapsed() < REFRESH_CACHE_TTL
        });
        let (_, page) = entries
            .entry((role, url.to_string()))
            .or_insert_with(|| (Instant::now(), Arc::default()));
        page.clone()
    }

    fn clear(&self) {
        self.0.lock().clear();
    }
}

/// The state of [`serve_page`].
pub(crate) struct PageServer {
    console: Arc<Console>,
    notices: NoticeQueue,
    refresh_cache: RefreshCache,
}

impl PageServer {
    pub(crate) fn new(console: Arc<Console>) -> Self {
        Self {
            console,
            notices: NoticeQueue::default(),
            refresh_cache: RefreshCache::default(),
        }
    }
}

/// Middleware that runs a handler and turns its [`Page`] or [`ActionOutcome`] into a response.
pub(crate) async fn serve_page(
    State(server): State<Arc<PageServer>>,
    Extension(role): Extension<LoginRole>,
    request: Request,
    next: Next,
) -> Response {
    let url = PageUrl::from(request.uri());
    if !request.method().is_safe() {
        return serve_action(&server, role, &url, request, next).await;
    }
    server.console.monitor().refresh().await;
    if request.headers().contains_key(REFRESH_HEADER) {
        let entry = server.refresh_cache.entry(role, &url);
        let page = entry.get_or_init(|| run_handler(request, next)).await;
        // Always respond with 200, because browsers log a failed background request as an error.
        // `console.js` reads the real status from the page.
        return (
            StatusCode::OK,
            render(&server.console, role, &url, page, None),
        )
            .into_response();
    }
    let page = run_handler(request, next).await;
    let notice = server.notices.take(&url.text("notice"));
    render(&server.console, role, &url, &page, notice)
}

async fn run_handler(request: Request, next: Next) -> Page {
    match timeout(PAGE_TIMEOUT, next.run(request)).await {
        Ok(response) => into_page(response),
        Err(_) => Page::from(PageError::new(
            StatusCode::SERVICE_UNAVAILABLE,
            format!(
                "cannot load the page: the cluster did not respond within {} s",
                PAGE_TIMEOUT.as_secs()
            ),
            "check the cluster's health; this page retries automatically",
        )),
    }
}

async fn serve_action(
    server: &PageServer,
    role: LoginRole,
    url: &PageUrl,
    request: Request,
    next: Next,
) -> Response {
    // The action runs in its own task. Otherwise closing the tab would drop this future, and cancel
    // the action between two of its steps.
    let action = tokio::spawn(next.run(request));
    let mut page = match timeout(ACTION_TIMEOUT, action).await {
        Ok(Ok(mut response)) => match response.extensions_mut().remove::<ActionOutcome>() {
            Some(outcome) => {
                server.refresh_cache.clear();
                let id = server.notices.push(outcome.notice);
                return Redirect::to(&outcome.next.with("notice", id).to_string()).into_response();
            }
            None => into_page(response),
        },
        Ok(Err(error)) => Page::from(PageError::new(
            StatusCode::INTERNAL_SERVER_ERROR,
            format!("cannot complete the action: {error}"),
            "check whether it has taken effect before you repeat it",
        )),
        Err(_) => Page::from(PageError::new(
            StatusCode::SERVICE_UNAVAILABLE,
            format!(
                "the action has not finished within {} s, and continues in the background",
                ACTION_TIMEOUT.as_secs()
            ),
            "check whether it has taken effect before you repeat it",
        )),
    };
    // A refresh would send GET to the action's URL, and so replace this result with the preview of
    // the action.
    page.refresh = RefreshMode::Static;
    render(&server.console, role, url, &page, None)
}

/// Extracts the page. A response without one is a rejection by the router or by an extractor.
fn into_page(mut response: Response) -> Page {
    response.extensions_mut().remove().unwrap_or_else(|| {
        Page::from(PageError::new(
            response.status(),
            format!("cannot serve the request: {}", response.status()),
            "check the address",
        ))
    })
}

#[derive(Template)]
#[template(path = "layout.html")]
struct Layout<'a> {
    page: &'a Page,
    is_read_only: bool,
    navigation: Vec<NavigationLink>,
    cluster_id: String,
    health: HealthIndicator,
    banner: Option<ConnectionBanner>,
    notice: Option<Message>,
}

struct NavigationLink {
    label: &'static str,
    icon: &'static str,
    href: &'static str,
    is_current: bool,
}

struct HealthIndicator {
    /// CSS class: a [`Tone`], or `unknown`.
    level: String,
    label: &'static str,
}

struct ConnectionBanner {
    tone: Tone,
    headline: &'static str,
    details: Message,
}

/// Renders `page` within the frame.
pub(crate) fn render(
    console: &Console,
    role: LoginRole,
    url: &PageUrl,
    page: &Page,
    notice: Option<String>,
) -> Response {
    let poll = console.monitor().latest();
    let first_segment = url.path().split('/').nth(1).unwrap_or_default();
    let navigation = SECTIONS
        .iter()
        .map(|&(label, icon, prefixes)| NavigationLink {
            label,
            icon,
            href: prefixes[0],
            is_current: prefixes.iter().any(|prefix| &prefix[1..] == first_segment),
        })
        .collect();
    let banner = connection_banner(&poll);
    let health = match (&poll.data, &banner) {
        (Some(data), None) => HealthIndicator {
            level: Tone::from(data.status.health.level).to_string(),
            label: health_label(data.status.health.level),
        },
        _ => HealthIndicator {
            level: "unknown".to_owned(),
            label: match poll.error {
                Some(_) => "Unreachable",
                None => "Waiting",
            },
        },
    };
    let layout = Layout {
        page,
        is_read_only: role == LoginRole::ReadOnly,
        navigation,
        cluster_id: poll.data.as_ref().map_or_else(String::new, |data| {
            data.status.cluster_id.chars().take(8).collect()
        }),
        health,
        banner,
        notice: notice.map(Message::new),
    };
    (page.status, Html(layout.to_string())).into_response()
}

fn connection_banner(poll: &PollResult) -> Option<ConnectionBanner> {
    let age = poll.data.as_ref().map(|data| data.polled_at.elapsed());
    let age_text = match age {
        Some(age) => format!(
            "The data shown is {} old.",
            duration(u64::try_from(age.as_millis()).unwrap_or(u64::MAX))
        ),
        None => "No data has been received yet.".to_owned(),
    };
    let Some(error) = &poll.error else {
        return age
            .is_none_or(|age| age >= STALE_AGE)
            .then(|| ConnectionBanner {
                tone: Tone::Warn,
                headline: "Waiting for the cluster.",
                details: Message::new(age_text),
            });
    };
    let (headline, cause) = match error.exit {
        ExitStatus::Unreachable => (
            "The cluster is unreachable.",
            match poll.members.len() {
                0 => "No metadata node responds".to_owned(),
                1 => "There is no metadata leader, and only 1 metadata node responds".to_owned(),
                count => format!("No metadata leader responds, although {count} metadata nodes do"),
            },
        ),
        _ => (
            "The cluster rejects the console's requests.",
            format!("Error: {}", error.message),
        ),
    };
    Some(ConnectionBanner {
        tone: Tone::Err,
        headline,
        details: Message::new(format!("{cause}. {age_text} The console keeps retrying.")),
    })
}
