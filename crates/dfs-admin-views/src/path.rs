//! Cluster paths: byte strings that start at the root and have no leading slash.

use std::{
    ffi::{OsStr, OsString},
    os::unix::ffi::{OsStrExt as _, OsStringExt as _},
    path::PathBuf,
};

use dfs_types::{ErrorCode, name};

use crate::{error::CliError, format::escape};

/// Validates a cluster path and returns it without leading, trailing or repeated slashes.
///
/// # Errors
/// The path is empty, or a component is `..` or too long.
pub fn cluster_path(path: &OsStr) -> Result<Vec<u8>, CliError> {
    let bytes = path.as_bytes();
    if bytes.is_empty() {
        // Probably an unset variable in a script, which must not be taken for the root.
        return Err(CliError::usage("the path is empty").hint("the root directory is /"));
    }
    let parts = name::split(bytes).map_err(|code| {
        let cause = match code {
            ErrorCode::InvalidArgument if bytes.split(|b| *b == b'/').any(|part| part == b"..") => {
                "`..` is not resolved here; write the path without it".to_owned()
            }
            ErrorCode::NameTooLong => {
                format!("a component is longer than {} bytes", name::NAME_MAX)
            }
            _ => code.to_string(),
        };
        CliError::from_code(code, format!("cannot use {}: {cause}", escape(bytes)))
    })?;
    Ok(parts.join(&b'/'))
}

/// Splits a cluster path into its parent directory and its last component.
///
/// # Errors
/// As [`cluster_path`], or the path is the root.
pub fn parent_and_name(path: &OsStr) -> Result<(Vec<u8>, Vec<u8>), CliError> {
    let bytes = cluster_path(path)?;
    match bytes.iter().rposition(|b| *b == b'/') {
        _ if bytes.is_empty() => Err(CliError::usage(
            "the root directory cannot be created, removed or renamed",
        )),
        Some(slash) => Ok((bytes[..slash].to_vec(), bytes[slash + 1..].to_vec())),
        None => Ok((vec![], bytes)),
    }
}

/// The path of `name` in `directory`, in the form that [`cluster_path`] returns.
pub fn join_path(directory: &[u8], name: &[u8]) -> Vec<u8> {
    if directory.is_empty() {
        name.to_vec()
    } else {
        [directory, b"/", name].concat()
    }
}

/// The names in `path`, from the root down.
pub fn components(path: &[u8]) -> Vec<&[u8]> {
    let names = path.split(|byte| *byte == b'/');
    names.filter(|name| !name.is_empty()).collect()
}

/// Adds the leading slash to a path that has none.
pub fn from_root(path: &[u8]) -> Vec<u8> {
    [b"/", path.strip_prefix(b"/").unwrap_or(path)].concat()
}

/// Converts a cluster path to the absolute path that the client library takes.
pub fn to_path(path: &[u8]) -> PathBuf {
    OsString::from_vec(from_root(path)).into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::exit::ExitStatus;

    #[test]
    fn parent_and_name_splits_at_last_slash() {
        let split = |path: &str| parent_and_name(OsStr::new(path));
        assert_eq!(split("/a"), Ok((vec![], b"a".to_vec())));
        assert_eq!(split("a//b/c/"), Ok((b"a/b".to_vec(), b"c".to_vec())));
        assert_eq!(split("/").expect_err("root").exit, ExitStatus::Usage);
        let dots = split("/a/../b").expect_err("dots");
        assert_eq!(dots.exit, ExitStatus::Usage);
        assert!(dots.message.contains("`..` is not resolved"), "{dots}");
        let long = split(&"x".repeat(256)).expect_err("long");
        assert!(long.message.contains("longer than 255 bytes"));
    }
}
