//! The object model: how buckets, keys, objects and multipart uploads are stored as files,
//! directories and extended attributes, and the steps by which an object is written.

pub(crate) mod body;
pub(crate) mod checksum;
pub(crate) mod destination;
pub(crate) mod directory;
pub(crate) mod directory_mark;
pub(crate) mod object;
pub(crate) mod path;
pub(crate) mod upload_area;
