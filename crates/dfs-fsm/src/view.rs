//! Read-only views of the state, each for one subject. The third subject, the cluster, needs no view
//! type, because one component holds all of it.

mod chunks;
mod cloned_files;
mod namespace;

pub use self::{chunks::ChunkView, cloned_files::ClonedFileView, namespace::NamespaceView};
