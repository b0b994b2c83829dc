//! One mount behaves like a local file system.

mod acls;
mod attributes;
mod basic_io;
mod big_directory;
mod clones;
mod cp_tree;
mod handles;
mod inotify;
mod links;
mod mapped;
mod model;
mod names;
pub(crate) mod rename;
mod tools;
mod xattrs;
