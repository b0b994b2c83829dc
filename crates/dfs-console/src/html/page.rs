//! The results of request handlers. A handler returns only the content of a page; the middleware
//! in [`crate::server::layout`] adds the navigation and the cluster's health.

use askama::Template;
use axum::{
    Extension,
    http::StatusCode,
    response::{IntoResponse, Response},
};
use dfs_admin_views::{error::CliError, exit::ExitStatus};

use super::widgets::Message;

/// The result of a handler that shows a page.
pub(crate) type PageResult = Result<Page, PageError>;

/// Whether the browser keeps the content of a page up to date. The health indicator and the
/// connection banner are always updated.
#[derive(Clone, Copy, PartialEq, Eq, Debug, strum::Display)]
#[strum(serialize_all = "lowercase")]
pub(crate) enum RefreshMode {
    Static,
    Live,
}

/// The rendered content of a page.
#[derive(Clone, Debug)]
pub(crate) struct Page {
    pub(crate) status: StatusCode,
    pub(crate) title: String,
    pub(crate) html: String,
    pub(crate) refresh: RefreshMode,
}

impl Page {
    /// Renders `content`. `title` is the title of the browser tab.
    ///
    /// # Errors
    /// A value in the template cannot be formatted.
    pub(crate) fn new(title: impl Into<String>, content: &impl Template) -> PageResult {
        let html = content
            .render()
            .map_err(|error| CliError::local(format!("cannot render the page: {error}")))?;
        Ok(Self {
            status: StatusCode::OK,
            title: title.into(),
            html,
            refresh: RefreshMode::Static,
        })
    }

    /// A page that consists only of the frame.
    pub(crate) fn empty() -> Self {
        Self {
            status: StatusCode::OK,
            title: String::new(),
            html: String::new(),
            refresh: RefreshMode::Static,
        }
    }

    /// Makes the browser request the page every few seconds and update it in place.
    #[must_use]
    pub(crate) fn live(mut self) -> Self {
        self.refresh = RefreshMode::Live;
        self
    }
}

impl IntoResponse for Page {
    fn into_response(self) -> Response {
        (self.status, Extension(self)).into_response()
    }
}

/// A failed request, which is shown as a page with the message and the next step.
#[derive(Debug, Template)]
#[template(path = "error.html")]
pub(crate) struct PageError {
    status: StatusCode,
    message: String,
    hint: Option<Message>,
}

impl PageError {
    pub(crate) fn new(status: StatusCode, message: impl Into<String>, hint: &str) -> Self {
        Self {
            status,
            message: message.into(),
            hint: Some(Message::new(hint)),
        }
    }

    /// The page for the error of the last poll, whatever its kind. The browser reloads the page
    /// until a poll succeeds.
    pub(crate) fn unavailable(error: CliError) -> Self {
        Self {
            status: StatusCode::SERVICE_UNAVAILABLE,
            ..error.into()
        }
    }

    fn title(&self) -> &'static str {
        match self.status {
            StatusCode::BAD_REQUEST => "Invalid request",
            StatusCode::FORBIDDEN => "Not permitted",
            StatusCode::NOT_FOUND => "Not found",
            StatusCode::SERVICE_UNAVAILABLE => "The cluster is unavailable",
            _ => "The request failed",
        }
    }
}

impl From<CliError> for PageError {
    fn from(error: CliError) -> Self {
        let status = match error.exit {
            ExitStatus::Usage => StatusCode::BAD_REQUEST,
            ExitStatus::NotFound => StatusCode::NOT_FOUND,
            ExitStatus::Denied => StatusCode::FORBIDDEN,
            ExitStatus::Unreachable => StatusCode::SERVICE_UNAVAILABLE,
            _ if matches!(error.code, "internal" | "io") => StatusCode::INTERNAL_SERVER_ERROR,
            _ => StatusCode::CONFLICT,
        };
        Self {
            status,
            message: error.message,
            hint: error.hint.map(Message::new),
        }
    }
}

impl From<dfs_client::Error> for PageError {
    fn from(error: dfs_client::Error) -> Self {
        CliError::from(error).into()
    }
}

impl From<PageError> for Page {
    fn from(error: PageError) -> Self {
        Self {
            status: error.status,
            title: error.title().to_owned(),
            html: error.to_string(),
            // The page appears by itself when the cluster is reachable again.
            refresh: if error.status == StatusCode::SERVICE_UNAVAILABLE {
                RefreshMode::Live
            } else {
                RefreshMode::Static
            },
        }
    }
}

impl IntoResponse for PageError {
    fn into_response(self) -> Response {
        Page::from(self).into_response()
    }
}
