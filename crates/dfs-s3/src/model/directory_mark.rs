//! The mark that decides whether a directory is an S3 object.
//!
//! S3 has only keys, so a directory matters in two ways: as the object `dir/`, and as the common
//! prefix of the objects in it. Its *mark*, the value of its `user.s3.object` attribute, decides
//! whether it is an object:
//!
//! | mark | origin | it is the object `dir/` | when it has no objects, it |
//! |---|---|---|---|
//! | none | a mount | always, but it is listed only if it has no other objects | stays |
//! | `marker` | a PUT of `dir/` | always | stays |
//! | `implicit PERMISSIONS` | a PUT of a key in it, or a DELETE of `dir/` if it was a `marker` with objects in it | never | is removed later, unless a mount uses it |
//! | `implicit kept` | a DELETE of its last object, or of `dir/` | never | stays, but S3 does not show it |
//!
//! A DELETE of `dir/` gives a `marker` the mark `implicit kept` instead if removing the directory
//! would lose something, such as permissions that a PUT would not recreate. A DELETE of the last
//! object gives that mark only to a directory that had none.

pub(crate) const MARKER: &[u8] = b"marker";
/// The prefix of the marks of directories that are not objects.
pub(crate) const IMPLICIT: &str = "implicit";
pub(crate) const KEPT: &[u8] = b"implicit kept";

/// The meaning of the mark of a directory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum DirectoryMark {
    Unmarked,
    Marker,
    Implied,
    Kept,
}

impl DirectoryMark {
    pub(crate) fn of(object_xattr: Option<&[u8]>) -> Self {
        match object_xattr {
            Some(MARKER) => Self::Marker,
            Some(KEPT) => Self::Kept,
            Some(value) if value.starts_with(IMPLICIT.as_bytes()) => Self::Implied,
            Some(_) | None => Self::Unmarked,
        }
    }

    /// Returns whether S3 shows the directory only while it has objects.
    pub(crate) fn is_implicit(self) -> bool {
        matches!(self, Self::Implied | Self::Kept)
    }
}
