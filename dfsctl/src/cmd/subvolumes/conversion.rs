//! Turns a directory into a subvolume, for the commands that do so implicitly.

use dfs_admin_views::{
    connection::Connection,
    error::CliError,
    format::{escape, pluralize},
    path::from_root,
    subvolume::{self, ConversionProgress, SubvolumeView},
};

use crate::output::Output;

/// Runs [`subvolume::find_or_create`] and shows its progress.
pub(crate) async fn find_or_create(
    out: Output,
    dfs: &Connection,
    path: &[u8],
) -> Result<SubvolumeView, CliError> {
    let shown = escape(&from_root(path));
    let spinner = out.spinner();
    let on_progress = |progress: ConversionProgress<'_>| match progress {
        ConversionProgress::Started => spinner.suspend(|| {
            out.note(format!(
            "note: {shown} is now a subvolume; renames and hard links into or out of it fail with \
             EXDEV"
        ))
        }),
        ConversionProgress::Running(subvolume) => {
            let inodes = pluralize(subvolume.usage.inodes, "inode");
            spinner.set_message(format!("converting {shown} to a subvolume: {inodes}"));
        }
    };
    subvolume::find_or_create(dfs, path, on_progress).await
}
