//! Login and protection against cross-site request forgery (CSRF).
//!
//! [`authenticate`] runs before every page handler. A request is logged in if its query string or
//! its cookie has a login token. A request that may change something needs the administrator's
//! token, and must also come from the console's own origin and carry the CSRF token. `SameSite`
//! cookies alone are not enough, because all ports of a host belong to the same site.

use std::sync::Arc;

use askama::Template;
use axum::{
    body::{Body, to_bytes},
    extract::{Request, State},
    http::{HeaderMap, HeaderValue, StatusCode, header},
    middleware::Next,
    response::{Html, IntoResponse, Response},
};

use super::layout;
use crate::{
    console::{Console, Scheme, login::LoginRole, token::SecretToken},
    html::{
        page::{Page, PageError},
        url::{PageUrl, parse_form},
    },
};

/// Maximum size of a request body. Forms send only the CSRF token.
const BODY_BYTES_MAX: usize = 4096;

#[derive(Template)]
#[template(path = "login.html")]
struct LoginPage {
    is_token_wrong: bool,
}

/// Middleware that rejects requests without a login, actions of a read-only login, and forged
/// requests.
pub(crate) async fn authenticate(
    State(console): State<Arc<Console>>,
    mut request: Request,
    next: Next,
) -> Response {
    let url = PageUrl::from(request.uri());
    let token = url.text("token");
    let is_safe = request.method().is_safe();
    let new_login = console
        .logins()
        .role_of(token.as_bytes())
        .filter(|_| is_safe);
    let Some(role) = new_login.or_else(|| role_of_cookie(&console, request.headers())) else {
        let page = LoginPage {
            is_token_wrong: !token.is_empty(),
        };
        return (StatusCode::UNAUTHORIZED, Html(page.to_string())).into_response();
    };

    if !is_safe {
        if role == LoginRole::ReadOnly {
            let error = PageError::new(
                StatusCode::FORBIDDEN,
                "cannot perform the action: this login is read-only",
                "log in with the administrator's token",
            );
            return layout::render(&console, role, &url, &Page::from(error), None);
        }
        let body = std::mem::take(request.body_mut());
        if !is_same_origin(request.headers()) || !has_csrf_token(console.csrf_token(), body).await {
            let error = PageError::new(
                StatusCode::FORBIDDEN,
                "cannot perform the action: the request does not come from a current page of this \
                 console",
                "go back, reload the preview and confirm it again",
            );
            return layout::render(&console, role, &url, &Page::from(error), None);
        }
    }

    // Remove the login token from the URL. Handlers build links from the request's URL, and those
    // links must not contain the token.
    match url.without("token").to_string().parse() {
        Ok(uri) => *request.uri_mut() = uri,
        Err(_) => return StatusCode::URI_TOO_LONG.into_response(),
    }
    request.extensions_mut().insert(role);
    let secure = match console.scheme() {
        Scheme::Http => "",
        Scheme::Https => "; Secure",
    };
    let cookie = format!(
        "{}={}; Path=/; HttpOnly; SameSite=Lax{secure}",
        cookie_name(console.scheme(), request.headers()),
        console.logins().token(role).as_str()
    );
    let mut response = next.run(request).await;
    if new_login.is_some() {
        let cookie = HeaderValue::from_str(&cookie).expect("the name and the token are ASCII");
        response.headers_mut().insert(header::SET_COOKIE, cookie);
    }
    response
}

/// Returns the name of the login cookie. Browsers do not separate cookies by port, so the name
/// contains the port, which keeps two consoles on one host from overwriting each other's cookie.
/// With the prefix `__Host-`, browsers let neither a plain HTTP response nor another host of the
/// domain set the cookie.
fn cookie_name(scheme: Scheme, headers: &HeaderMap) -> String {
    let port = header_text(headers, "host")
        .and_then(|host| host.rsplit_once(':'))
        .and_then(|(_, port)| port.parse::<u16>().ok());
    match scheme {
        Scheme::Http => format!("dfs_console_{}", port.unwrap_or(80)),
        Scheme::Https => format!("__Host-dfs_console_{}", port.unwrap_or(443)),
    }
}

/// Returns false if the browser reports that another origin has sent the request.
///
/// Browsers omit `Sec-Fetch-Site` for plain HTTP to a remote host, and send `Origin: null` for the
/// console's own forms because of its referrer policy. The CSRF token decides in that case.
fn is_same_origin(headers: &HeaderMap) -> bool {
    if let Some(site) = headers.get("sec-fetch-site") {
        return site == "same-origin";
    }
    match header_text(headers, "origin") {
        None | Some("null") => true,
        Some(origin) => origin
            .split_once("://")
            .is_some_and(|(_, host)| Some(host) == header_text(headers, "host")),
    }
}

fn header_text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()
}

fn role_of_cookie(console: &Console, headers: &HeaderMap) -> Option<LoginRole> {
    let expected_name = cookie_name(console.scheme(), headers);
    headers
        .get_all(header::COOKIE)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(';'))
        .filter_map(|cookie| cookie.trim().split_once('='))
        .filter(|(name, _)| *name == expected_name)
        .find_map(|(_, value)| console.logins().role_of(value.as_bytes()))
}

/// Consumes `body`, and returns whether it is a form with the CSRF token.
async fn has_csrf_token(token: &SecretToken, body: Body) -> bool {
    to_bytes(body, BODY_BYTES_MAX).await.is_ok_and(|form| {
        parse_form(&form)
            .iter()
            .any(|(name, value)| name == "csrf" && token.matches(value))
    })
}
