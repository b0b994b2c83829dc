//! Login and protection against cross-site request forgery (CSRF).
//!
//! [`authenticate`] runs before every page handler. A request is logged in if its query string or
//! its cookie has the login token. A request that may change something must also come from the
//! console's own origin and carry the CSRF token. `SameSite` cookies alone are not enough, because
//! all ports of a host belong to the same site.

use std::{
    fs::{self, OpenOptions},
    io::{self, Write as _},
    os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _},
    path::Path,
    sync::Arc,
};

use askama::Template;
use axum::{
    body::{Body, to_bytes},
    extract::{Request, State},
    http::{HeaderMap, HeaderValue, StatusCode, header},
    middleware::Next,
    response::{Html, IntoResponse, Response},
};
use subtle::ConstantTimeEq as _;

use super::{
    Console,
    page::{Page, PageError},
    url::{PageUrl, parse_form},
};
use crate::error::CliError;

/// Minimum length of a token that an administrator provides.
const TOKEN_CHARS_MIN: usize = 16;
/// Maximum size of a request body. Forms send only the CSRF token.
const BODY_BYTES_MAX: usize = 4096;

/// A secret that needs no escaping in a URL or a cookie.
pub(crate) struct SecretToken(String);

impl SecretToken {
    /// Generates a token of 128 random bits.
    pub(crate) fn generate() -> Self {
        Self(hex::encode(rand::random::<[u8; 16]>()))
    }

    /// Reads the token from `path`, or creates that file with mode 0600 and a new token.
    ///
    /// # Errors
    /// The file cannot be read or created, other users can access it, or it holds no valid token.
    pub(crate) fn load_or_create(path: &Path) -> Result<Self, CliError> {
        let name = path.display();
        let created = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(path);
        match created {
            Ok(mut file) => {
                let token = Self::generate();
                writeln!(file, "{}", token.0)
                    .and_then(|()| file.sync_all())
                    .map_err(|error| CliError::io(format!("cannot write {name}"), &error))?;
                return Ok(token);
            }
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            Err(error) => return Err(CliError::io(format!("cannot create {name}"), &error)),
        }

        let (metadata, text) = fs::metadata(path)
            .and_then(|metadata| Ok((metadata, fs::read_to_string(path)?)))
            .map_err(|error| CliError::io(format!("cannot read {name}"), &error))?;
        if metadata.permissions().mode() & 0o006 != 0 {
            return Err(CliError::usage(format!(
                "cannot use the token in {name}: every user can access the file"
            ))
            .hint("delete the file to get a new token, or restrict it with `chmod 600`"));
        }
        let token = text.trim();
        let is_valid = token.len() >= TOKEN_CHARS_MIN
            && token
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'));
        if !is_valid {
            return Err(CliError::usage(format!(
                "cannot use the token in {name}: expected at least {TOKEN_CHARS_MIN} letters, \
                 digits, `-` or `_`"
            ))
            .hint("delete the file to get a new token"));
        }
        Ok(Self(token.to_owned()))
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }

    fn matches(&self, candidate: &[u8]) -> bool {
        self.0.as_bytes().ct_eq(candidate).into()
    }
}

/// The secrets of a running console.
pub(super) struct Authenticator {
    login: SecretToken,
    /// Independent of `login`, because browsers send the cookie to every port of the host.
    csrf: SecretToken,
}

impl Authenticator {
    pub(super) fn new(login: SecretToken) -> Self {
        Self {
            login,
            csrf: SecretToken::generate(),
        }
    }

    /// The value for the `csrf` field of forms.
    pub(super) fn csrf_token(&self) -> &str {
        self.csrf.as_str()
    }

    fn has_valid_cookie(&self, headers: &HeaderMap) -> bool {
        let expected_name = cookie_name(headers);
        headers
            .get_all(header::COOKIE)
            .iter()
            .filter_map(|value| value.to_str().ok())
            .flat_map(|value| value.split(';'))
            .filter_map(|cookie| cookie.trim().split_once('='))
            .any(|(name, value)| name == expected_name && self.login.matches(value.as_bytes()))
    }

    /// Consumes `body`, and returns whether it is a form with the CSRF token.
    async fn has_csrf_token(&self, body: Body) -> bool {
        to_bytes(body, BODY_BYTES_MAX).await.is_ok_and(|form| {
            parse_form(&form)
                .iter()
                .any(|(name, value)| name == "csrf" && self.csrf.matches(value))
        })
    }
}

#[derive(Template)]
#[template(path = "login.html")]
struct LoginPage {
    is_token_wrong: bool,
}

/// Middleware that rejects requests without a login, and forged requests.
pub(super) async fn authenticate(
    State(console): State<Arc<Console>>,
    mut request: Request,
    next: Next,
) -> Response {
    let auth = &console.auth;
    let url = PageUrl::from(request.uri());
    let token = url.text("token");
    let is_safe = request.method().is_safe();
    let is_login = is_safe && auth.login.matches(token.as_bytes());
    if !is_login && !auth.has_valid_cookie(request.headers()) {
        let page = LoginPage {
            is_token_wrong: !token.is_empty(),
        };
        return (StatusCode::UNAUTHORIZED, Html(page.to_string())).into_response();
    }

    if !is_safe {
        let body = std::mem::take(request.body_mut());
        if !is_same_origin(request.headers()) || !auth.has_csrf_token(body).await {
            let error = PageError::new(
                StatusCode::FORBIDDEN,
                "cannot perform the action: the request does not come from a current page of this \
                 console",
                "go back, reload the preview and confirm it again",
            );
            return super::layout::render(&console, &url, &Page::from(error), None);
        }
    }

    // Handlers build links from the URL, which must not spread the token.
    match url.without("token").to_string().parse() {
        Ok(uri) => *request.uri_mut() = uri,
        Err(_) => return StatusCode::URI_TOO_LONG.into_response(),
    }
    let cookie = format!(
        "{}={}; Path=/; HttpOnly; SameSite=Lax",
        cookie_name(request.headers()),
        auth.login.as_str()
    );
    let mut response = next.run(request).await;
    if is_login {
        let cookie = HeaderValue::from_str(&cookie).expect("the name and the token are ASCII");
        response.headers_mut().insert(header::SET_COOKIE, cookie);
    }
    response
}

/// Cookies are not separated by port, so the name contains the port that the browser connects to.
fn cookie_name(headers: &HeaderMap) -> String {
    let port = header_text(headers, "host")
        .and_then(|host| host.rsplit_once(':'))
        .and_then(|(_, port)| port.parse::<u16>().ok());
    format!("dfs_console_{}", port.unwrap_or(80))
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
