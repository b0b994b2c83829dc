//! The web console: an HTTP server that renders the views of [`dfs_admin_views`] as HTML.
//! `dfsctl console` runs it with [`serve`].
//!
//! A request for a page passes through `server::auth`, which checks the login and rejects forged
//! requests, and `server::layout`, which limits the handler's duration and frames its result. Pages
//! about the state of the cluster read the copy in `console::monitor` instead of querying the
//! leader.
//!
//! Templates are in `templates/` and escape every value; `|safe` is applied only to the output of
//! other templates. `assets/` is embedded in the binary. See `docs/adr/0030-web-console.md`.

mod action;
mod console;
mod html;
mod pages;
mod server;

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
use dfs_admin_views::connection::Connection;
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

pub use crate::console::{login::LoginTokens, token::SecretToken};
use crate::{
    console::{Console, Scheme},
    html::page::{Page, PageError},
    server::{
        layout::PageServer,
        listener::{BoundedListener, CONNECTION_AGE_MAX, close_connection},
    },
};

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

/// Polls the cluster of `dfs` and serves requests on `listener` until the future is dropped. With
/// `tls`, the protocol is HTTPS. Anyone who presents the administrator's token of `logins` acts
/// with the credentials of `dfs`.
///
/// An action may open a session, so the caller should close `dfs` afterwards.
///
/// # Errors
/// The listener has failed.
pub async fn serve(
    dfs: &Connection,
    logins: LoginTokens,
    listener: TcpListener,
    tls: Option<TlsAcceptor>,
) -> io::Result<()> {
    let scheme = match tls {
        Some(_) => Scheme::Https,
        None => Scheme::Http,
    };
    let console = Console::new(dfs.clone(), logins, scheme);
    let listener = BoundedListener::new(listener, tls, CONNECTION_AGE_MAX);
    tokio::select! {
        result = axum::serve(listener, router(&console)).into_future() => result,
        never = console.monitor().run(dfs) => match never {},
    }
}

fn router(console: &Arc<Console>) -> Router {
    let server = Arc::new(PageServer::new(console.clone()));
    let pages = pages()
        .layer(middleware::from_fn_with_state(
            server,
            server::layout::serve_page,
        ))
        .layer(middleware::from_fn_with_state(
            console.clone(),
            server::auth::authenticate,
        ))
        .with_state(console.clone());
    assets()
        .merge(pages)
        .layer(middleware::map_response(add_security_headers))
        .layer(middleware::map_response(close_connection))
}

/// The routes that need a login.
fn pages() -> Router<Arc<Console>> {
    Router::new()
        .merge(pages::overview::routes())
        .merge(pages::nodes::routes())
        .merge(pages::metadata::routes())
        .merge(pages::clients::routes())
        .merge(pages::files::routes())
        .merge(pages::subvolumes::routes())
        .merge(pages::snapshots::routes())
        .merge(pages::trash::routes())
        .merge(pages::events::routes())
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
