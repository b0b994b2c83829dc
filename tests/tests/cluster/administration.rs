//! Installing, changing and upgrading a cluster, and the command line.

mod bootstrap;
pub(crate) mod dev;
mod dfsctl;
mod drain;
mod manuals;
mod members;
mod releases;
mod resume;
mod startup_errors;
