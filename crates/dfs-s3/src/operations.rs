//! The handlers of the S3 operations. Each handler is named after its operation, and gets the
//! cluster client of the request's access key.

pub(crate) mod bucket;
pub(crate) mod delete;
pub(crate) mod lifecycle;
pub(crate) mod listing;
pub(crate) mod multipart;
pub(crate) mod read;
pub(crate) mod tagging;
pub(crate) mod write;
