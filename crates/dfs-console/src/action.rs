//! Actions that change the cluster.
//!
//! An action has one URL, whose query string holds its arguments. `GET` performs a dry run and
//! shows a [`Preview`]. The preview's form sends `POST` to the same URL, with only the CSRF token
//! in the body; [`crate::server::auth`] verifies it before any handler runs. The handler returns an
//! [`ActionOutcome`], which redirects, so that reloading the page does not repeat the action.

use askama::Template;
use axum::{
    Extension,
    response::{IntoResponse, Response},
};

use crate::{
    console::{Console, login::LoginRole},
    html::{
        page::{Page, PageError, PageResult},
        url::PageUrl,
        widgets::Message,
    },
};

/// The result of a handler that performs an action.
pub(crate) type ActionResult = Result<ActionOutcome, PageError>;

/// The result of a dry run, with a button that performs the action.
#[derive(Debug)]
pub(crate) struct Preview {
    title: String,
    summary: String,
    facts: Vec<(String, String)>,
    lists: Vec<(String, Vec<String>)>,
    warnings: Vec<Message>,
    blockers: Vec<Message>,
    command: Option<String>,
}

#[derive(Template)]
#[template(path = "preview.html")]
struct PreviewPage<'a> {
    preview: &'a Preview,
    button: &'a str,
    action: &'a PageUrl,
    cancel: &'a PageUrl,
    /// `None` for a read-only login. With the CSRF token, such a user could build a form that an
    /// administrator's browser submits with the administrator's cookie.
    csrf_token: Option<&'a str>,
}

impl Preview {
    /// `title` names the action and its object, and `summary` describes its effect.
    pub(crate) fn new(title: impl Into<String>, summary: impl Into<String>) -> Self {
        Self {
            title: title.into(),
            summary: summary.into(),
            facts: Vec::new(),
            lists: Vec::new(),
            warnings: Vec::new(),
            blockers: Vec::new(),
            command: None,
        }
    }

    /// Adds a row to the table of effects.
    pub(crate) fn fact(&mut self, label: impl Into<String>, value: impl Into<String>) {
        self.facts.push((label.into(), value.into()));
    }

    /// Adds a list of paths, unless it is empty.
    pub(crate) fn list(&mut self, heading: impl Into<String>, paths: Vec<String>) {
        if !paths.is_empty() {
            self.lists.push((heading.into(), paths));
        }
    }

    /// Adds a risk that does not prevent the action.
    pub(crate) fn warning(&mut self, text: impl Into<String>) {
        self.warnings.push(Message::new(text));
    }

    /// Adds a reason why the action would fail, and removes the button.
    pub(crate) fn blocker(&mut self, text: impl Into<String>) {
        self.blockers.push(Message::new(text));
    }

    /// Sets the equivalent command line.
    pub(crate) fn command(&mut self, command: impl Into<String>) {
        self.command = Some(command.into());
    }

    /// Renders the preview. The button, labeled `button`, sends `POST` to `action`. A read-only
    /// login gets no button.
    ///
    /// # Errors
    /// As [`Page::new`].
    pub(crate) fn page(
        &self,
        console: &Console,
        role: LoginRole,
        button: &str,
        action: &PageUrl,
        cancel: &PageUrl,
    ) -> PageResult {
        let content = PreviewPage {
            preview: self,
            button,
            action,
            cancel,
            csrf_token: (role == LoginRole::Admin).then(|| console.csrf_token().as_str()),
        };
        Page::new(&self.title, &content)
    }
}

/// A completed action: the browser is redirected to a page that shows a notice once.
#[derive(Clone, Debug)]
pub(crate) struct ActionOutcome {
    pub(crate) next: PageUrl,
    pub(crate) notice: String,
}

impl ActionOutcome {
    pub(crate) fn new(next: PageUrl, notice: impl Into<String>) -> Self {
        Self {
            next,
            notice: notice.into(),
        }
    }
}

impl IntoResponse for ActionOutcome {
    fn into_response(self) -> Response {
        Extension(self).into_response()
    }
}
