//! Read-only views of the state: one of the namespace, and one of the chunks with their cloned
//! files. The settings, nodes and sessions of the cluster need no view type, because `ClusterState`
//! holds all of them.

mod chunks;
mod cloned_files;
mod namespace;

pub use self::{chunks::ChunkView, cloned_files::ClonedFileView, namespace::NamespaceView};
