//! This node's own identity and data directory, and their recovery after data has been lost.

pub(crate) mod data_dir;
pub(crate) mod history;
pub(crate) mod local_node;
pub(crate) mod recovery;
pub(crate) mod refill;
