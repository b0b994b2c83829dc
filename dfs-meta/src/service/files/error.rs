//! Errors whose message names the inode or the path that a request has failed on.

use dfs_proto::status::RpcError;
use dfs_types::{ErrorCode, InodeId};

/// Creates an error that names an inode.
pub(crate) fn inode_error(code: ErrorCode, ino: InodeId) -> RpcError {
    RpcError::new(code, format!("inode {ino}: {code}"))
}

/// Creates an error that names a path.
pub(super) fn path_error(code: ErrorCode, path: &[u8]) -> RpcError {
    RpcError::new(code, format!("\"{}\": {code}", path.escape_ascii()))
}
