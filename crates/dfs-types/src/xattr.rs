//! The limits on extended attributes. The state machine enforces them, and a client checks them for
//! a file that is not committed yet, so that the commit cannot fail.

use crate::ErrorCode;

/// Longest name in bytes (`XATTR_NAME_MAX`).
const NAME_BYTES_MAX: usize = 255;
/// Longest value in bytes (`XATTR_SIZE_MAX`).
pub const VALUE_BYTES_MAX: usize = 64 << 10;
/// Maximum number of bytes of all names of an inode, including their terminators: listxattr(2)
/// cannot return more (`XATTR_LIST_MAX`).
const LIST_BYTES_MAX: usize = 64 << 10;
/// Maximum number of bytes of all values of an inode, which is read and written as one record.
const TOTAL_BYTES_MAX: usize = 256 << 10;

/// Checks the limits on one extended attribute.
///
/// # Errors
/// `NameTooLong`, `InvalidArgument` if the name is empty or contains NUL, or `TooLarge`.
pub fn check(name: &[u8], value: &[u8]) -> Result<(), ErrorCode> {
    if name.len() > NAME_BYTES_MAX {
        return Err(ErrorCode::NameTooLong);
    }
    if name.is_empty() || name.contains(&0) {
        return Err(ErrorCode::InvalidArgument);
    }
    if value.len() > VALUE_BYTES_MAX {
        return Err(ErrorCode::TooLarge);
    }
    Ok(())
}

/// Checks the limits on all extended attributes of one inode, given as names and values.
///
/// # Errors
/// `NoSpace`.
pub fn check_totals<'a>(
    xattrs: impl Iterator<Item = (&'a [u8], &'a [u8])>,
) -> Result<(), ErrorCode> {
    let mut name_bytes = 0;
    let mut value_bytes = 0;
    for (name, value) in xattrs {
        name_bytes += name.len() + 1;
        value_bytes += value.len();
    }
    if name_bytes > LIST_BYTES_MAX || value_bytes > TOTAL_BYTES_MAX {
        return Err(ErrorCode::NoSpace);
    }
    Ok(())
}
