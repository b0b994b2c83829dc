//! The addresses of pages, and the cluster paths in them.
//!
//! Links carry paths as percent-encoded bytes. Pages show them in the form of [`escape`], which
//! text fields also accept.

use std::{ffi::OsStr, os::unix::ffi::OsStrExt as _};

use dfs_admin_views::{
    error::CliError,
    format::{escape, quote_path, unescape},
    path::{cluster_path, from_root, to_path},
};

use super::url::PageUrl;

/// The page of the file or directory at the cluster path `path`.
pub(crate) fn file_url(path: &[u8]) -> PageUrl {
    PageUrl::new("/files").with("path", from_root(path))
}

/// The page that lists the snapshots of the directory `path`.
pub(crate) fn snapshots_url(path: &[u8]) -> PageUrl {
    PageUrl::new("/snapshots").with("path", from_root(path))
}

/// The action that restores `path`, in the live tree, from the snapshot `name`.
pub(crate) fn restore_url(path: &[u8], name: &[u8]) -> PageUrl {
    PageUrl::new("/snapshots/restore")
        .with("path", from_root(path))
        .with("name", name)
}

/// The page of the entries whose absolute path starts with `prefix`.
pub(crate) fn trash_url(prefix: &[u8]) -> PageUrl {
    PageUrl::new("/trash").with("prefix", escape(prefix))
}

/// The cluster path that a request refers to; the root by default. Links pass it as `path`. Forms
/// cannot submit arbitrary bytes, so they pass it escaped as `in`.
///
/// # Errors
/// As [`cluster_path`].
pub(crate) fn path_parameter(url: &PageUrl) -> Result<Vec<u8>, CliError> {
    let escaped = typed_parameter(url, "in");
    let path = url.bytes("path").or(escaped.as_deref()).unwrap_or(b"/");
    cluster_path(OsStr::from_bytes(path))
}

/// A parameter that the user has typed, in which escape sequences stand for bytes.
pub(crate) fn typed_parameter(url: &PageUrl, name: &str) -> Option<Vec<u8>> {
    Some(unescape(&String::from_utf8_lossy(url.bytes(name)?)))
}

/// Formats a cluster path as an absolute path without special characters.
pub(crate) fn display_path(path: &[u8]) -> String {
    escape(&from_root(path))
}

/// Quotes a cluster path for a shell; `None` if the result could not be copied from a page.
pub(crate) fn shell_path(path: &[u8]) -> Option<String> {
    (escape(path).as_bytes() == path).then(|| quote_path(&to_path(path)))
}
