//! Pagination of tables.

use askama::Template;
use dfs_admin_views::error::CliError;

use super::{url::PageUrl, widgets::count};

/// The footer of a paginated table. Renders nothing if there is only one page.
#[derive(Debug, Template)]
#[template(path = "pager.html")]
pub(crate) struct Pager {
    summary: String,
    first: Option<PageUrl>,
    previous: Option<PageUrl>,
    next: Option<PageUrl>,
}

impl Pager {
    /// Returns the items of the page that the `page` parameter of `url` selects, counting from 1.
    /// A page beyond the end selects the last page, because lists shrink while they are shown.
    ///
    /// # Errors
    /// The parameter is not a number.
    pub(crate) fn slice<'a, T>(
        items: &'a [T],
        page_size: usize,
        url: &PageUrl,
    ) -> Result<(&'a [T], Self), CliError> {
        let pages = items.len().div_ceil(page_size).max(1);
        let page = url.parse("page")?.unwrap_or(1_usize).clamp(1, pages);
        let start = (page - 1) * page_size;
        let end = items.len().min(start + page_size);
        let pager = Self {
            summary: format!(
                "{}–{} of {}",
                count(start as u64 + 1),
                count(end as u64),
                count(items.len() as u64)
            ),
            first: (page > 1).then(|| url.clone().without("page")),
            previous: (page > 1).then(|| url.clone().with("page", (page - 1).to_string())),
            next: (page < pages).then(|| url.clone().with("page", (page + 1).to_string())),
        };
        Ok((&items[start..end], pager))
    }

    /// A pager for a listing that can only be continued from a cursor. `first` is `None` on the
    /// first page, and `next` on the last.
    pub(crate) fn cursor(
        summary: impl Into<String>,
        first: Option<PageUrl>,
        next: Option<PageUrl>,
    ) -> Self {
        Self {
            summary: summary.into(),
            first,
            previous: None,
            next,
        }
    }
}
