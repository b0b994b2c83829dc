//! The namespace: directories, names, links and attributes.

pub(crate) mod access;
pub(crate) mod attr;
pub(crate) mod dentry;
pub(crate) mod entries;
pub(crate) mod invalidation;
pub(crate) mod rename;
