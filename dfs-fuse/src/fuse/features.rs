//! The features that a mount requests in its reply to `FUSE_INIT`.
//!
//! The kernel negotiates them once, so a server that takes over a mount has only those that the
//! first server has requested. The adapter must therefore work without any feature that is added
//! here, as it must on a kernel that does not offer the feature.

use fuser::InitFlags;

use super::LockScope;

/// Two features are left out on purpose. `FUSE_WRITEBACK_CACHE` would hide write errors from
/// applications. With `FUSE_ASYNC_DIO`, the parts of one direct append could arrive out of order.
pub(crate) fn wanted_features(lock_scope: LockScope) -> InitFlags {
    let locks = match lock_scope {
        LockScope::Cluster => InitFlags::FUSE_POSIX_LOCKS | InitFlags::FUSE_FLOCK_LOCKS,
        LockScope::Local => InitFlags::empty(),
    };
    locks
        | InitFlags::FUSE_ASYNC_READ
        | InitFlags::FUSE_BIG_WRITES
        | InitFlags::FUSE_MAX_PAGES
        | InitFlags::FUSE_ATOMIC_O_TRUNC
        | InitFlags::FUSE_EXPORT_SUPPORT
        | InitFlags::FUSE_PARALLEL_DIROPS
        | InitFlags::FUSE_DO_READDIRPLUS
        | InitFlags::FUSE_READDIRPLUS_AUTO
        | InitFlags::FUSE_CACHE_SYMLINKS
        | InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP
        | InitFlags::FUSE_HAS_SYNCFS
        // The kernel enforces ACLs. This implies `default_permissions`.
        | InitFlags::FUSE_POSIX_ACL
        // The umask does not apply in a directory with a default ACL.
        | InitFlags::FUSE_DONT_MASK
        // The kernel says whether a write or a truncation clears the set-id bits.
        | InitFlags::FUSE_HANDLE_KILLPRIV_V2
        // It says the same for a new ACL. This changes the layout of the SETXATTR request.
        | InitFlags::FUSE_SETXATTR_EXT
        // The kernel asks for a file's attributes before a read unless its cached attributes are
        // valid, and drops the cached pages if the file has changed. The leader makes this mount
        // invalidate the attributes before another mount can commit. Without the flag, a read could
        // come after that commit but before the pages are dropped, and return old data.
        | InitFlags::FUSE_AUTO_INVAL_DATA
}
