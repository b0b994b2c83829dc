//! The web console: an HTTP server that renders the state of the cluster as HTML.
//!
//! A request for a page passes through [`auth`], which checks the login and rejects forged
//! requests, and [`layout`], which limits the handler's duration and frames its result. Pages about
//! the state of the cluster read the copy in [`monitor`] instead of querying the leader.
//!
//! Templates are in `templates/` and escape every value; `|safe` is applied only to the output of
//! other templates. `assets/` is embedded in the binary. See `docs/adr/0030-web-console.md`.

mod action;
mod auth;
mod chart;
mod clients;
mod events;
mod files;
mod layout;
mod metadata;
mod monitor;
mod nodes;
mod overview;
mod page;
mod pager;
mod snapshots;
mod subvolumes;
mod trash;
mod url;
mod view;

#[cfg(test)]
mod tests;

use std::{io, sync::Arc};

use axum::{
    Router,
    http::{HeaderValue, StatusCode, header},
    middleware,
    response::Response,
    routing::{MethodRouter, get},
};
use tokio::net::TcpListener;

pub(crate) use auth::SecretToken;

use self::{
    auth::Authenticator,
    clients::ClientListCache,
    layout::{NoticeQueue, RefreshCache},
    monitor::{ClusterData, ClusterMonitor},
    page::{Page, PageError},
    snapshots::RestoreJobs,
};
use crate::{connection::Connection, status::ClusterStatus};

/// Headers of every response. The policy allows no inline script or style, and no other host.
const SECURITY_HEADERS: [(&str, &str); 7] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
         connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'",
    ),
    ("x-frame-options", "DENY"),
    ("x-content-type-options", "nosniff"),
    ("referrer-policy", "no-referrer"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("cache-control", "no-store"),
];

/// The state that all requests share.
pub(crate) struct Console {
    dfs: Connection,
    auth: Authenticator,
    monitor: ClusterMonitor,
    notices: NoticeQueue,
    refresh_cache: RefreshCache,
    client_list: ClientListCache,
    restores: RestoreJobs,
}

impl Console {
    /// Creates a console for the cluster of `dfs`, without contacting it.
    pub(crate) fn new(dfs: Connection, login_token: SecretToken) -> Arc<Self> {
        Arc::new(Self {
            dfs,
            auth: Authenticator::new(login_token),
            monitor: ClusterMonitor::default(),
            notices: NoticeQueue::default(),
            refresh_cache: RefreshCache::default(),
            client_list: ClientListCache::default(),
            restores: RestoreJobs::default(),
        })
    }

    /// Polls the cluster and serves requests until the future is dropped.
    ///
    /// # Errors
    /// The listener has failed.
    pub(crate) async fn serve(self: &Arc<Self>, listener: TcpListener) -> io::Result<()> {
        tokio::select! {
            result = axum::serve(listener, self.router()).into_future() => result,
            never = self.monitor.run(&self.dfs) => match never {},
        }
    }

    /// Closes the session, if an action has opened one.
    pub(crate) async fn close(&self) {
        self.dfs.close().await;
    }

    /// Returns the connection for requests to the cluster.
    ///
    /// # Errors
    /// The last poll has failed, so a request would only wait for its timeout.
    fn connection(&self) -> Result<&Connection, PageError> {
        match self.monitor.view().error {
            Some(error) => Err(PageError::unavailable(error)),
            None => Ok(&self.dfs),
        }
    }

    /// Returns the data of the last successful poll, however old it is.
    ///
    /// # Errors
    /// The leader has never responded.
    fn data(&self) -> Result<Arc<ClusterData>, PageError> {
        let view = self.monitor.view();
        view.data.ok_or_else(|| match view.error {
            Some(error) => PageError::unavailable(error),
            None => PageError::new(
                StatusCode::SERVICE_UNAVAILABLE,
                "the metadata leader has not responded yet",
                "wait; this page retries automatically",
            ),
        })
    }

    /// Returns the status from [`Self::data`].
    fn status(&self) -> Result<Arc<ClusterStatus>, PageError> {
        Ok(self.data()?.status.clone())
    }

    fn router(self: &Arc<Self>) -> Router {
        let pages = pages()
            .layer(middleware::from_fn_with_state(
                self.clone(),
                layout::serve_page,
            ))
            .layer(middleware::from_fn_with_state(
                self.clone(),
                auth::authenticate,
            ))
            .with_state(self.clone());
        assets()
            .merge(pages)
            .layer(middleware::map_response(add_security_headers))
    }
}

/// The routes that need a login.
fn pages() -> Router<Arc<Console>> {
    Router::new()
        .merge(overview::routes())
        .merge(nodes::routes())
        .merge(metadata::routes())
        .merge(clients::routes())
        .merge(files::routes())
        .merge(subvolumes::routes())
        .merge(snapshots::routes())
        .merge(trash::routes())
        .merge(events::routes())
        // Static pages request this to update their frame.
        .route("/frame", get(async || Page::empty()))
        .fallback(async || {
            PageError::new(
                StatusCode::NOT_FOUND,
                "the console has no page at this address",
                "check the address",
            )
        })
}

/// The routes that need no login, because the login page uses them. They reveal nothing about the
/// cluster.
fn assets() -> Router {
    Router::new()
        .route(
            "/assets/console.css",
            asset("text/css", include_str!("../assets/console.css")),
        )
        .route(
            "/assets/console.js",
            asset("text/javascript", include_str!("../assets/console.js")),
        )
        .route(
            "/assets/logo.svg",
            asset("image/svg+xml", include_str!("../assets/logo.svg")),
        )
}

fn asset(content_type: &'static str, content: &'static str) -> MethodRouter {
    get(move || async move { ([(header::CONTENT_TYPE, content_type)], content) })
}

async fn add_security_headers(mut response: Response) -> Response {
    for (name, value) in SECURITY_HEADERS {
        response
            .headers_mut()
            .insert(name, HeaderValue::from_static(value));
    }
    response
}
