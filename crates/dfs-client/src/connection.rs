//! The connections to the metadata nodes (`MetaClient`) and to the storage nodes (`StoragePool`).

pub(crate) mod chunk;
pub(crate) mod framed_pool;
pub(crate) mod meta_client;
pub(crate) mod storage_pool;
pub(crate) mod upload_window;
