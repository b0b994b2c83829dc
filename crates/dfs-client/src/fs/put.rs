//! Conditional writes.
//!
//! The checks in this module only avoid uploading data for a write that is bound to fail. The
//! condition is enforced by the metadata state machine, which evaluates the commit's precondition
//! as it applies the commit.

use std::path::Path;

use dfs_types::ErrorCode;

use super::{Dfs, OpenOptions, resolve::Resolved};
use crate::{ClusterFile, Error, FileVersion, PutCondition, types::check_modifiable};

/// Returns an empty file whose first commit fails unless `condition` holds for `path`.
pub(super) async fn open(
    dfs: &Dfs,
    path: &Path,
    condition: PutCondition,
) -> Result<ClusterFile, Error> {
    let PutCondition::IfVersion(expected) = condition else {
        let mut options = OpenOptions::new();
        options.write(true).create_new(true);
        return options.open_inode(dfs, path).await;
    };
    let resolved = dfs.resolver().resolve(path, dfs.symlink_policy()).await?;
    let (precondition, ino) = match resolved {
        Resolved::Entry {
            parent,
            name,
            attr: Some(attr),
        } if FileVersion::of(&attr) == expected => {
            check_modifiable(&attr)?;
            (condition.at(parent, name), attr.ino)
        }
        _ => return Err(precondition_failed()),
    };
    let file = dfs.client().open_file(ino).await?;
    file.set_precondition(precondition);
    file.replace_content().await?;
    Ok(file)
}

/// Converts the errors which show that `condition` does not hold to `PreconditionFailed`.
pub(super) fn map_error(error: Error, condition: PutCondition) -> Error {
    match (condition, error.code()) {
        (PutCondition::IfAbsent, ErrorCode::AlreadyExists)
        | (PutCondition::IfVersion(_), ErrorCode::NotFound | ErrorCode::NotDirectory) => {
            precondition_failed()
        }
        _ => error,
    }
}

fn precondition_failed() -> Error {
    Error::rejected(ErrorCode::PreconditionFailed, "write the file")
}
