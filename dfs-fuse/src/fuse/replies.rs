//! Builds the callbacks that send the result of a request to the kernel.

use std::{io::IoSlice, sync::Arc, time::Duration};

use bytes::Bytes;
use dfs_vfs::{AttrReply, EntryReply, Error, FileSystem, InodeNumbering};
use fuser::{
    Errno, Generation, INodeNo, ReplyAttr, ReplyData, ReplyEmpty, ReplyEntry, ReplyWrite,
    ReplyXattr,
};

use super::{convert, observer::BytesWritten};

pub(super) fn errno(error: &Error) -> Errno {
    Errno::from_i32(error.errno())
}

/// Maps ENOENT to ESTALE for operations on an inode. The name may refer to a new inode by now, for
/// example after an editor on another mount saved the file. ESTALE makes the kernel repeat the
/// lookup, whereas ENOENT would be returned to the application.
pub(super) fn stale_if_missing(errno: Errno) -> Errno {
    if errno.code() == libc::ENOENT {
        Errno::ESTALE
    } else {
        errno
    }
}

/// Replies without data.
pub(super) fn empty(reply: ReplyEmpty) -> impl FnOnce(Result<(), Errno>) + Send + 'static {
    move |outcome| match outcome {
        Ok(()) => reply.ok(),
        Err(errno) => reply.error(errno),
    }
}

/// Like [`empty`], for an operation on an inode: see [`stale_if_missing`].
pub(super) fn empty_for_inode(
    reply: ReplyEmpty,
) -> impl FnOnce(Result<(), Errno>) + Send + 'static {
    move |outcome| empty(reply)(outcome.map_err(stale_if_missing))
}

/// Sends a directory entry.
pub(super) fn send_entry(fs: &FileSystem, entry: &EntryReply, reply: ReplyEntry) {
    let attr = convert::attr(fs, &entry.attr);
    // Inode numbers are never reused, so file handles need no generation.
    reply.entry_with_ttls(&entry.attr_ttl, &entry.entry_ttl, &attr, Generation(0));
}

/// How long the kernel may keep `found` as the attributes of `node`. Nothing is cached under an
/// alias, which is a second node id of a directory, because invalidations reach only the real id.
pub(super) fn attr_ttl(node: INodeNo, found: &AttrReply) -> Duration {
    if InodeNumbering::is_alias(node.0) {
        Duration::ZERO
    } else {
        found.ttl
    }
}

/// Replies with the attributes of `node`.
pub(super) fn attr(
    fs: Arc<FileSystem>,
    node: INodeNo,
    reply: ReplyAttr,
) -> impl FnOnce(Result<AttrReply, Errno>) + Send + 'static {
    move |outcome| match outcome {
        Ok(found) => reply.attr(&attr_ttl(node, &found), &convert::attr(&fs, &found.attr)),
        Err(errno) => reply.error(stale_if_missing(errno)),
    }
}

/// Replies with an extended attribute, or only with its length if `size` is 0.
pub(super) fn xattr(
    size: u32,
    reply: ReplyXattr,
) -> impl FnOnce(Result<Vec<u8>, Errno>) + Send + 'static {
    move |outcome| match outcome {
        Ok(value) => match u32::try_from(value.len()) {
            Ok(length) if size == 0 => reply.size(length),
            Ok(length) if length <= size => reply.data(&value),
            Ok(_) | Err(_) => reply.error(Errno::ERANGE),
        },
        Err(errno) => reply.error(stale_if_missing(errno)),
    }
}

/// Replies to a read.
pub(super) fn data(reply: ReplyData) -> impl FnOnce(Result<Vec<Bytes>, Errno>) + Send + 'static {
    move |outcome| match outcome.as_deref() {
        Ok([]) => reply.data(&[]),
        Ok([whole]) => reply.data(whole),
        Ok(pieces) => {
            let slices: Vec<_> = pieces.iter().map(|piece| IoSlice::new(piece)).collect();
            reply.data_vectored(&slices);
        }
        Err(errno) => reply.error(*errno),
    }
}

/// Sends the result of a write.
pub(super) fn send_written(outcome: Result<BytesWritten, Errno>, reply: ReplyWrite) {
    match outcome {
        Ok(BytesWritten(length)) => reply.written(length),
        Err(errno) => reply.error(errno),
    }
}
