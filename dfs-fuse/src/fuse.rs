//! The FUSE adapter: decodes requests, calls the file system, and sends the replies.
//!
//! Request threads never block. Many requests can complete immediately (a chunk in the read-ahead
//! window, space in a write buffer, attributes of an open file). Their future is polled once on the
//! request thread and moves to the runtime only if it is pending. Every request has a deadline and
//! is cancelled when the calling process is killed (see `inflight`).
//!
//! Each request gets a random request id, which is sent with the RPCs that it causes, and runs in a
//! `fuse` span that shows the id in the log.

mod convert;
mod dispatch;
mod inflight;
mod locks;
mod notify;
mod operation;
mod quiesce;
mod replies;
mod stats;

use std::{
    ffi::OsStr,
    io,
    os::unix::ffi::OsStrExt as _,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, SystemTime},
};

use dfs_client::{Client, LockRequest, MknodOptions, RenameFlags, Seek};
use dfs_common::{FileKind, SetAttr, lock::LockClass};
use dfs_vfs::{
    AttrReply, CacheMode, Error, FallocateMode, FileSystem, OpenMode, OpenReply, WriteOffset,
    XattrSetMode, is_stored_xattr,
};
use fuser::{
    AccessFlags, BsdFileFlags, CopyFileRangeFlags, Errno, FileHandle, Filesystem, Generation,
    INodeNo, InitFlags, KernelConfig, LockOwner, OpenFlags, ReplyAttr, ReplyCreate, ReplyData,
    ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty, ReplyEntry, ReplyLock, ReplyLseek, ReplyOpen,
    ReplyStatfs, ReplyWrite, ReplyXattr, Request, TimeOrNow, WriteFlags,
};

use dispatch::Dispatcher;
pub(crate) use dispatch::ReplayPolicy;
use inflight::RequestContext;
pub(crate) use inflight::{BlockedRequest, InflightRequests, TRANSFER_TIME_FACTOR};
pub(crate) use notify::{KernelNotifier, notification};
use operation::Operation;
pub(crate) use quiesce::QuiesceGate;
use replies::stale_if_missing;
pub(crate) use stats::RequestStats;

/// Maximum size of a write request, bytes. Larger requests gain nothing; the kernel's default of
/// 128 KiB costs a fifth of the throughput.
const WRITE_BYTES_MAX: u32 = 1 << 20;
/// Maximum bytes copied per copy_file_range(2) request, whose reply has a 32-bit count. A multiple
/// of every chunk size, so that the next request of a long copy is chunk-aligned too.
const COPY_BYTES_MAX: u64 = 2 << 30;
/// Maximum number of concurrent background requests (read-ahead, release).
const BACKGROUND_MAX: u16 = 128;

/// Attribute TTL of a new file, so that the permission check in open(2) needs no second request.
/// The kernel rounds it up to one tick.
const CREATED_TTL: Duration = Duration::from_nanos(1);

fn name(name: &OsStr) -> Vec<u8> {
    name.as_bytes().to_vec()
}

/// Where flock(2) and fcntl(2) locks are managed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum LockScope {
    /// By the metadata leader, for all mounts.
    Cluster,
    /// By the kernel, for this mount only.
    Local,
}

/// The adapter between FUSE and the file system. Clones share their state.
#[derive(Clone)]
pub(crate) struct FuseAdapter {
    fs: Arc<FileSystem<Client>>,
    dispatcher: Dispatcher,
    stats: Arc<RequestStats>,
    lock_scope: LockScope,
}

impl FuseAdapter {
    /// Creates an adapter for `fs`, whose requests run on the current runtime.
    pub(crate) fn new(
        fs: Arc<FileSystem<Client>>,
        dfs: Client,
        stats: Arc<RequestStats>,
        lock_scope: LockScope,
        replay: ReplayPolicy,
    ) -> Self {
        let dispatcher = Dispatcher::new(Arc::clone(&fs), dfs, Arc::clone(&stats), replay);
        Self {
            fs,
            dispatcher,
            stats,
            lock_scope,
        }
    }

    pub(crate) fn dispatcher(&self) -> &Dispatcher {
        &self.dispatcher
    }

    fn set_lock(
        &self,
        req: &Request,
        (ino, fh, owner): (INodeNo, FileHandle, LockOwner),
        range: locks::LockRange,
        sleep: bool,
        reply: ReplyEmpty,
    ) {
        let fs = Arc::clone(&self.fs);
        if range.typ == libc::F_UNLCK {
            let work = async move {
                // Commit before unlocking, so that the next lock holder sees the data.
                let committed = fs.commit_before_unlock(fh.0).await;
                // The kernel uses different owners for the two classes, so one of the calls is a
                // no-op.
                for class in [LockClass::Record, LockClass::Flock] {
                    fs.unlock(fs.inode(ino.0), range.request(class, owner))
                        .await;
                }
                committed
            };
            return self.dispatcher.spawn(
                RequestContext::new(Operation::Unlock, ino, req),
                work,
                replies::empty(reply),
            );
        }
        let context = RequestContext::new(
            if sleep {
                Operation::SetlkWait
            } else {
                Operation::Setlk
            },
            ino,
            req,
        );
        let cancelled = Arc::new(AtomicBool::new(false));
        let cleanup_fs = Arc::clone(&self.fs);
        let stop = Arc::clone(&cancelled);
        let work = async move {
            let request = range.request(locks::class_of(context.pid, range).await?, owner);
            fs.commit_before_downgrade(fh.0, fs.inode(ino.0), request)
                .await?;
            fs.lock(fh.0, fs.inode(ino.0), request, sleep, &cancelled)
                .await
                .map(|()| request)
        };
        let cleanup = move |request: LockRequest| async move {
            cleanup_fs.unlock(cleanup_fs.inode(ino.0), request).await
        };
        self.dispatcher
            .spawn_with_cleanup(context, work, cleanup, move |outcome| match outcome {
                Ok(_) => reply.ok(),
                Err(errno) => {
                    stop.store(true, Ordering::Relaxed);
                    reply.error(errno);
                }
            });
    }
}

impl Filesystem for FuseAdapter {
    fn init(&mut self, _req: &Request, config: &mut KernelConfig) -> io::Result<()> {
        // Not enabled: SETXATTR_EXT and HANDLE_KILLPRIV_V2, which fuser 0.18 handles incorrectly,
        // and WRITEBACK_CACHE, which would hide write errors from applications.
        for flag in [
            InitFlags::FUSE_ATOMIC_O_TRUNC,
            InitFlags::FUSE_PARALLEL_DIROPS,
            InitFlags::FUSE_DO_READDIRPLUS,
            InitFlags::FUSE_READDIRPLUS_AUTO,
            InitFlags::FUSE_CACHE_SYMLINKS,
            // Makes the kernel revalidate the size before each read once the attributes have
            // expired. It keeps one size for all versions of a file.
            InitFlags::FUSE_AUTO_INVAL_DATA,
        ] {
            if config.add_capabilities(flag).is_err() {
                tracing::debug!(?flag, "FUSE capability not supported by the kernel");
            }
        }
        if config
            .add_capabilities(InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP)
            .is_err()
        {
            tracing::warn!(
                "writable shared mappings (mmap with MAP_SHARED) are unavailable: they \
                 require Linux 6.6"
            );
        }
        if self.lock_scope == LockScope::Cluster {
            for flag in [InitFlags::FUSE_POSIX_LOCKS, InitFlags::FUSE_FLOCK_LOCKS] {
                if config.add_capabilities(flag).is_err() {
                    tracing::warn!(
                        ?flag,
                        "the kernel does not forward lock requests; locks are local to this \
                         mount"
                    );
                }
            }
        }
        let _ = config.set_max_write(WRITE_BYTES_MAX);
        let _ = config.set_max_background(BACKGROUND_MAX);
        Ok(())
    }

    fn lookup(&self, req: &Request, parent: INodeNo, entry: &OsStr, reply: ReplyEntry) {
        let fs = Arc::clone(&self.fs);
        let entry = name(entry);
        if let Some(attr_reply) = fs.take_cached_entry(fs.inode(parent.0), &entry) {
            return self.dispatcher.run_inline(
                RequestContext::new(Operation::Lookup, parent, req),
                async { Ok(attr_reply) },
                move |outcome| match outcome {
                    Ok(attr_reply) => replies::send_entry(&fs, &attr_reply, reply),
                    Err(errno) => reply.error(errno),
                },
            );
        }
        let work = async move {
            let dir = fs.inode(parent.0);
            let seq = fs.cache().change_seq();
            match fs.lookup(dir, &entry).await {
                Err(error)
                    if error.errno() == libc::ENOENT && fs.cache().negative_ttl().is_some() =>
                {
                    Ok(None)
                }
                attr_reply => attr_reply.map(|attr_reply| {
                    Some((attr_reply, fs.cache().has_name_changed(seq, dir, &entry)))
                }),
            }
        };
        let fs = Arc::clone(&self.fs);
        self.dispatcher.spawn(
            RequestContext::new(Operation::Lookup, parent, req),
            work,
            move |outcome| match outcome {
                // Another mount changed the name during the request, and the invalidation has
                // already been sent.
                Ok(Some((attr_reply, true))) => {
                    let attr = convert::attr(&attr_reply.attr);
                    reply.entry_with_ttls(&Duration::ZERO, &Duration::ZERO, &attr, Generation(0));
                }
                Ok(Some((attr_reply, false))) => replies::send_entry(&fs, &attr_reply, reply),
                // Inode 0 is a cacheable negative entry.
                Ok(None) => match fs.cache().negative_ttl() {
                    Some(ttl) => reply.entry_with_ttls(
                        &Duration::ZERO,
                        &ttl,
                        &convert::negative_attr(),
                        Generation(0),
                    ),
                    None => reply.error(Errno::ENOENT),
                },
                // On any error other than ENOMEM, the kernel drops the dentry and detaches its
                // submounts.
                Err(errno) if errno.code() == libc::EIO && fs.cache().has_submounts() => {
                    reply.error(Errno::ENOMEM)
                }
                Err(errno) => reply.error(errno),
            },
        );
    }

    fn forget(&self, _req: &Request, _ino: INodeNo, _nlookup: u64) {}

    fn getattr(&self, req: &Request, ino: INodeNo, fh: Option<FileHandle>, reply: ReplyAttr) {
        let fs = Arc::clone(&self.fs);
        let work = async move { fs.getattr(fs.inode(ino.0), fh.map(|fh| fh.0)).await };
        self.dispatcher.run_inline(
            RequestContext::new(Operation::Getattr, ino, req),
            work,
            replies::attr(reply),
        );
    }

    fn setattr(
        &self,
        req: &Request,
        ino: INodeNo,
        mode: Option<u32>,
        uid: Option<u32>,
        gid: Option<u32>,
        size: Option<u64>,
        atime: Option<TimeOrNow>,
        mtime: Option<TimeOrNow>,
        _ctime: Option<SystemTime>,
        fh: Option<FileHandle>,
        _crtime: Option<SystemTime>,
        _chgtime: Option<SystemTime>,
        _bkuptime: Option<SystemTime>,
        _flags: Option<BsdFileFlags>,
        reply: ReplyAttr,
    ) {
        let change = SetAttr {
            mode: mode.map(|mode| mode & 0o7777),
            uid,
            gid,
            atime: atime.map(convert::set_time),
            mtime: mtime.map(convert::set_time),
        };
        let fs = Arc::clone(&self.fs);
        if let Some(fh) = fh.filter(|_| size.is_some()) {
            fs.record_writer(fh.0, locks::caller_id(req, None));
        }
        let is_deferred = size.is_none() && fs.defers_attrs(fs.inode(ino.0));
        let work = async move {
            fs.setattr(fs.inode(ino.0), fh.map(|fh| fh.0), size, change)
                .await
        };
        let request = RequestContext::new(Operation::Setattr, ino, req);
        let reply = replies::attr(reply);
        if is_deferred {
            self.dispatcher.run_inline(request, work, reply)
        } else {
            self.dispatcher.spawn(request, work, reply)
        }
    }

    fn readlink(&self, req: &Request, ino: INodeNo, reply: ReplyData) {
        let fs = Arc::clone(&self.fs);
        self.dispatcher.spawn(
            RequestContext::new(Operation::Readlink, ino, req),
            async move { fs.readlink(fs.inode(ino.0)).await },
            |outcome| match outcome {
                Ok(target) => reply.data(&target),
                Err(errno) => reply.error(stale_if_missing(errno)),
            },
        );
    }

    fn mknod(
        &self,
        req: &Request,
        parent: INodeNo,
        entry: &OsStr,
        mode: u32,
        _umask: u32,
        rdev: u32,
        reply: ReplyEntry,
    ) {
        let fs = Arc::clone(&self.fs);
        let entry = name(entry);
        let kind = convert::node_kind(mode);
        let uid = req.uid();
        let gid = req.gid();
        let work = async move {
            let kind = kind.ok_or(Error::InvalidArgument("file type"))?;
            fs.mknod(
                fs.inode(parent.0),
                &entry,
                MknodOptions {
                    kind,
                    mode: mode & 0o7777,
                    uid,
                    gid,
                    rdev,
                },
            )
            .await
        };
        self.dispatcher.spawn(
            RequestContext::new(Operation::Mknod, parent, req),
            work,
            replies::entry(&self.fs, reply),
        );
    }

    fn mkdir(
        &self,
        req: &Request,
        parent: INodeNo,
        entry: &OsStr,
        mode: u32,
        _umask: u32,
        reply: ReplyEntry,
    ) {
        let fs = Arc::clone(&self.fs);
        let entry = name(entry);
        let owner = (req.uid(), req.gid());
        self.dispatcher.spawn(
            RequestContext::new(Operation::Mkdir, parent, req),
            async move { fs.mkdir(fs.inode(parent.0), &entry, mode, owner).await },
            replies::entry(&self.fs, reply),
        );
    }

    fn unlink(&self, req: &Request, parent: INodeNo, entry: &OsStr, reply: ReplyEmpty) {
        let fs = Arc::clone(&self.fs);
        let entry = name(entry);
        self.dispatcher.spawn(
            RequestContext::new(Operation::Unlink, parent, req),
            async move { fs.unlink(fs.inode(parent.0), &entry).await },
            replies::empty(reply),
        );
    }

    fn rmdir(&self, req: &Request, parent: INodeNo, entry: &OsStr, reply: ReplyEmpty) {
        let fs = Arc::clone(&self.fs);
        let entry = name(entry);
        self.dispatcher.spawn(
            RequestContext::new(Operation::Rmdir, parent, req),
            async move { fs.rmdir(fs.inode(parent.0), &entry).await },
            replies::empty(reply),
        );
    }

    fn symlink(
        &self,
        req: &Request,
        parent: INodeNo,
        link: &OsStr,
        target: &Path,
        reply: ReplyEntry,
    ) {
        let fs = Arc::clone(&self.fs);
        let link = name(link);
        let owner = (req.uid(), req.gid());
        let target = name(target.as_os_str());
        self.dispatcher.spawn(
            RequestContext::new(Operation::Symlink, parent, req),
            async move { fs.symlink(fs.inode(parent.0), &link, &target, owner).await },
            replies::entry(&self.fs, reply),
        );
    }

    fn rename(
        &self,
        req: &Request,
        parent: INodeNo,
        entry: &OsStr,
        newparent: INodeNo,
        newname: &OsStr,
        flags: fuser::RenameFlags,
        reply: ReplyEmpty,
    ) {
        let fs = Arc::clone(&self.fs);
        let from = name(entry);
        let to = name(newname);
        let work = async move {
            if flags.contains(fuser::RenameFlags::RENAME_WHITEOUT) {
                return Err(Error::InvalidArgument("RENAME_WHITEOUT"));
            }
            let flags = RenameFlags {
                no_replace: flags.contains(fuser::RenameFlags::RENAME_NOREPLACE),
                exchange: flags.contains(fuser::RenameFlags::RENAME_EXCHANGE),
            };
            fs.rename(
                (fs.inode(parent.0), &from),
                (fs.inode(newparent.0), &to),
                flags,
            )
            .await
        };
        self.dispatcher.spawn(
            RequestContext::new(Operation::Rename, parent, req),
            work,
            replies::empty(reply),
        );
    }

    fn link(
        &self,
        req: &Request,
        ino: INodeNo,
        newparent: INodeNo,
        newname: &OsStr,
        reply: ReplyEntry,
    ) {
        let fs = Arc::clone(&self.fs);
        let entry = name(newname);
        let work = async move {
            fs.link(fs.inode(ino.0), fs.inode(newparent.0), &entry)
                .await
        };
        let fs = Arc::clone(&self.fs);
        self.dispatcher.spawn(
            RequestContext::new(Operation::Link, ino, req),
            work,
            move |outcome| match outcome {
                Ok(attr_reply) => replies::send_entry(&fs, &attr_reply, reply),
                Err(errno) => reply.error(stale_if_missing(errno)),
            },
        );
    }

    fn open(&self, req: &Request, ino: INodeNo, flags: OpenFlags, reply: ReplyOpen) {
        let fs = Arc::clone(&self.fs);
        let mode = OpenMode::from_flags(flags.0, req.pid());
        let work = async move { fs.open(fs.inode(ino.0), mode).await };
        let cleanup_fs = Arc::clone(&self.fs);
        let reply_fs = Arc::clone(&self.fs);
        let cleanup = move |opened: OpenReply| async move {
            cleanup_fs.release_orphan_handle(opened.handle).await
        };
        self.dispatcher.spawn_with_cleanup(
            RequestContext::new(Operation::Open, ino, req),
            work,
            cleanup,
            move |outcome| match outcome {
                Ok(opened) => {
                    // The kernel may still cache the size of an older version, which would cut
                    // reads short.
                    if opened.caching != CacheMode::Keep && !opened.is_size_current {
                        reply_fs.cache().invalidate_attr(reply_fs.inode(ino.0));
                    }
                    reply.opened(FileHandle(opened.handle), convert::fopen_flags(opened));
                }
                Err(errno) => reply.error(stale_if_missing(errno)),
            },
        );
    }

    fn create(
        &self,
        req: &Request,
        parent: INodeNo,
        entry: &OsStr,
        mode: u32,
        _umask: u32,
        flags: i32,
        reply: ReplyCreate,
    ) {
        let fs = Arc::clone(&self.fs);
        let entry = name(entry);
        let owner = (req.uid(), req.gid());
        let open = OpenMode::from_flags(flags, req.pid());
        let work = async move {
            let seq = fs.cache().change_seq();
            let (attr, opened) = fs
                .create(fs.inode(parent.0), &entry, mode, owner, open)
                .await?;
            let mut attr_reply = fs.attr_reply(seq, attr);
            if attr_reply.attr.file_id.is_none() {
                attr_reply.ttl = attr_reply
                    .ttl
                    .max(CREATED_TTL.min(fs.cache().attr_timeout()));
            }
            Ok::<(AttrReply, OpenReply), Error>((attr_reply, opened))
        };
        // This reply has a single TTL for the name and the attributes. Attributes of a file that is
        // being written must not be cached longer.
        let cleanup_fs = Arc::clone(&self.fs);
        let cleanup = move |(_, opened): (AttrReply, OpenReply)| async move {
            cleanup_fs.release_orphan_handle(opened.handle).await
        };
        self.dispatcher.spawn_with_cleanup(
            RequestContext::new(Operation::Create, parent, req),
            work,
            cleanup,
            |outcome| match outcome {
                Ok((attr_reply, opened)) => reply.created(
                    &attr_reply.ttl,
                    &convert::attr(&attr_reply.attr),
                    Generation(0),
                    FileHandle(opened.handle),
                    convert::fopen_flags(opened),
                ),
                Err(errno) => reply.error(errno),
            },
        );
    }

    fn read(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        size: u32,
        _flags: OpenFlags,
        lock_owner: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let fs = Arc::clone(&self.fs);
        // The kernel sets a lock owner for direct reads, but not when it fills the page cache.
        let is_page_cache_read = lock_owner.is_none();
        if is_page_cache_read {
            fs.page_read(fh.0);
        }
        let work = async move {
            let size = size as usize;
            if is_page_cache_read {
                fs.read_pages(fh.0, offset, size).await
            } else {
                fs.read(fh.0, offset, size).await
            }
        };
        let stats = Arc::clone(&self.stats);
        self.dispatcher.run_inline(
            RequestContext::new(Operation::Read, ino, req),
            work,
            move |outcome| match outcome {
                Ok(pieces) => stats.reply_data(&pieces, reply),
                Err(errno) => reply.error(errno),
            },
        );
    }

    fn write(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        data: &[u8],
        write_flags: WriteFlags,
        flags: OpenFlags,
        lock_owner: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let length = u32::try_from(data.len()).expect("the kernel sends at most WRITE_BYTES_MAX");
        let from_cache = write_flags.contains(WriteFlags::FUSE_WRITE_CACHE);
        if !from_cache {
            self.fs
                .record_writer(fh.0, locks::caller_id(req, lock_owner));
        }
        // A write by anyone but root clears the set-user-ID and set-group-ID bits.
        let clears_set_id = write_flags.contains(WriteFlags::FUSE_WRITE_KILL_SUIDGID)
            && !self.fs.has_no_set_id(fh.0);
        // `flags` are the descriptor's current flags, which may differ from those at open.
        // Write-back from a memory mapping always has a valid offset.
        let position = match flags.0 & libc::O_APPEND != 0 {
            _ if from_cache => WriteOffset::Mapped(offset),
            true => WriteOffset::End,
            false => WriteOffset::At(offset),
        };
        // The fast path copies directly from the request buffer and nearly always succeeds. A write
        // that would block restarts with its own copy of the data, which is idempotent.
        let work = self.fs.try_write(fh.0, position, data);
        // With O_DSYNC (implied by O_SYNC) a write must be durable when it returns. For direct I/O
        // the kernel leaves this to the file system.
        let is_synced = flags.0 & libc::O_DSYNC != 0 && !from_cache;
        let request = RequestContext::new(
            if position == WriteOffset::End {
                Operation::Append
            } else {
                Operation::Write
            },
            ino,
            req,
        );
        if self.dispatcher.is_unsafe_replay(request) {
            // This write is going to fail. Make the next fsync or close report the error too.
            self.fs.fail_handle(fh.0, position, &Error::OutcomeUnknown);
        }
        match self.dispatcher.try_fast_path(request, async {
            if clears_set_id || is_synced || request.is_resent {
                None
            } else {
                work.await
            }
        }) {
            Some((outcome, guard)) => {
                match outcome {
                    Ok(()) => self.stats.reply_written(length, reply),
                    Err(errno) => reply.error(errno),
                }
                drop(guard);
            }
            None => {
                let fs = Arc::clone(&self.fs);
                let stats = Arc::clone(&self.stats);
                let data = data.to_vec();
                let work = async move {
                    if clears_set_id && fs.clear_set_id(fh.0, position).await? {
                        fs.cache().record_and_invalidate_attr(fs.inode(ino.0));
                    }
                    fs.write(fh.0, position, &data).await?;
                    if is_synced {
                        fs.fsync(fh.0).await
                    } else {
                        Ok(())
                    }
                };
                self.dispatcher
                    .spawn(request, work, move |outcome| match outcome {
                        Ok(()) => stats.reply_written(length, reply),
                        Err(errno) => reply.error(errno),
                    });
            }
        }
    }

    fn flush(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        lock_owner: LockOwner,
        reply: ReplyEmpty,
    ) {
        let fs = Arc::clone(&self.fs);
        let pid = req.pid();
        let work = async move {
            // Flush before unlocking, so that the next lock holder sees the data.
            let flushed = fs.flush(fh.0, pid).await;
            fs.unlock_records(fs.inode(ino.0), lock_owner.0).await;
            flushed
        };
        self.dispatcher.run_inline(
            RequestContext::new(Operation::Flush, ino, req),
            work,
            replies::empty(reply),
        );
    }

    fn getlk(
        &self,
        req: &Request,
        ino: INodeNo,
        _fh: FileHandle,
        lock_owner: LockOwner,
        start: u64,
        end: u64,
        typ: i32,
        pid: u32,
        reply: ReplyLock,
    ) {
        // Only fcntl(2) can query for a conflicting lock; flock(2) cannot.
        let range = locks::LockRange {
            start,
            end,
            typ,
            pid,
        };
        let fs = Arc::clone(&self.fs);
        let request = range.request(LockClass::Record, lock_owner);
        let work = async move { fs.test_lock(fs.inode(ino.0), request).await };
        self.dispatcher.spawn(
            RequestContext::new(Operation::Getlk, ino, req),
            work,
            move |outcome| match outcome {
                Ok(Some(conflict)) => reply.locked(
                    conflict.start,
                    conflict.end,
                    locks::typ(conflict.kind),
                    conflict.pid,
                ),
                Ok(None) => reply.locked(start, end, libc::F_UNLCK, 0),
                Err(errno) => reply.error(errno),
            },
        );
    }

    fn setlk(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        lock_owner: LockOwner,
        start: u64,
        end: u64,
        typ: i32,
        pid: u32,
        sleep: bool,
        reply: ReplyEmpty,
    ) {
        self.set_lock(
            req,
            (ino, fh, lock_owner),
            locks::LockRange {
                start,
                end,
                typ,
                pid,
            },
            sleep,
            reply,
        );
    }

    fn fsync(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        _datasync: bool,
        reply: ReplyEmpty,
    ) {
        let fs = Arc::clone(&self.fs);
        self.dispatcher.spawn(
            RequestContext::new(Operation::Fsync, ino, req),
            async move { fs.fsync(fh.0).await },
            replies::empty(reply),
        );
    }

    fn release(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        _flags: OpenFlags,
        _lock_owner: Option<LockOwner>,
        _flush: bool,
        reply: ReplyEmpty,
    ) {
        let fs = Arc::clone(&self.fs);
        let work = async move {
            fs.unlock_handle(fh.0).await;
            fs.release(fh.0).await;
            Ok(())
        };
        self.dispatcher.run_inline(
            RequestContext::new(Operation::Release, ino, req),
            work,
            replies::empty(reply),
        );
    }

    fn opendir(&self, _req: &Request, ino: INodeNo, _flags: OpenFlags, reply: ReplyOpen) {
        match self.fs.opendir(self.fs.inode(ino.0)) {
            Ok((handle, listing)) => {
                reply.opened(FileHandle(handle), convert::listing_flags(listing))
            }
            Err(error) => reply.error(Errno::from_i32(error.errno())),
        }
    }

    fn readdir(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        mut reply: ReplyDirectory,
    ) {
        let fs = Arc::clone(&self.fs);
        let work = async move {
            let outcome = fs
                .readdir(fh.0, offset, false, |entry| {
                    let name = OsStr::from_bytes(entry.name);
                    reply.add(
                        INodeNo(entry.ino.0),
                        entry.next,
                        convert::kind(entry.kind),
                        name,
                    )
                })
                .await;
            Ok((outcome, reply))
        };
        let stats = Arc::clone(&self.stats);
        let request = RequestContext::new(Operation::Readdir, ino, req);
        self.dispatcher
            .run_inline(request, work, move |outcome| match outcome {
                Ok((Ok(()), reply)) => reply.ok(),
                Ok((Err(error), reply)) => reply.error(stats.record_error(request, &error)),
                // After a timeout the future still owns the reply, which sends EIO when dropped.
                Err(_) => {}
            });
    }

    fn readdirplus(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        mut reply: ReplyDirectoryPlus,
    ) {
        let fs = Arc::clone(&self.fs);
        let work = async move {
            let outcome = fs
                .readdir(fh.0, offset, true, |entry| {
                    // An uncommitted file that was just closed no longer has attributes or a name.
                    let Some(attr_reply) = entry.attr else {
                        return false;
                    };
                    let name = OsStr::from_bytes(entry.name);
                    let attr = convert::attr(&attr_reply.attr);
                    reply.add(
                        INodeNo(entry.ino.0),
                        entry.next,
                        name,
                        &attr_reply.ttl,
                        &attr,
                        Generation(0),
                    )
                })
                .await;
            Ok((outcome, reply))
        };
        let stats = Arc::clone(&self.stats);
        let request = RequestContext::new(Operation::Readdirplus, ino, req);
        self.dispatcher
            .run_inline(request, work, move |outcome| match outcome {
                Ok((Ok(()), reply)) => reply.ok(),
                Ok((Err(error), reply)) => reply.error(stats.record_error(request, &error)),
                Err(_) => {}
            });
    }

    fn releasedir(
        &self,
        _req: &Request,
        _ino: INodeNo,
        fh: FileHandle,
        _flags: OpenFlags,
        reply: ReplyEmpty,
    ) {
        self.fs.releasedir(fh.0);
        reply.ok();
    }

    fn fsyncdir(
        &self,
        _req: &Request,
        _ino: INodeNo,
        _fh: FileHandle,
        _datasync: bool,
        reply: ReplyEmpty,
    ) {
        // Directory changes are already durable when they return.
        reply.ok();
    }

    fn statfs(&self, req: &Request, ino: INodeNo, reply: ReplyStatfs) {
        let fs = Arc::clone(&self.fs);
        self.dispatcher.spawn(
            RequestContext::new(Operation::Statfs, ino, req),
            async move { Ok(fs.statfs().await) },
            |outcome| match outcome {
                Ok(space) => convert::reply_statfs(&space, reply),
                Err(errno) => reply.error(errno),
            },
        );
    }

    fn setxattr(
        &self,
        req: &Request,
        ino: INodeNo,
        key: &OsStr,
        value: &[u8],
        flags: i32,
        _position: u32,
        reply: ReplyEmpty,
    ) {
        let fs = Arc::clone(&self.fs);
        let key = name(key);
        let value = value.to_vec();
        let mode = XattrSetMode {
            create: flags & libc::XATTR_CREATE != 0,
            replace: flags & libc::XATTR_REPLACE != 0,
        };
        let work = async move { fs.setxattr(fs.inode(ino.0), &key, &value, mode).await };
        self.dispatcher.spawn(
            RequestContext::new(Operation::Setxattr, ino, req),
            work,
            replies::empty_for_inode(reply),
        );
    }

    fn getxattr(&self, req: &Request, ino: INodeNo, key: &OsStr, size: u32, reply: ReplyXattr) {
        let fs = Arc::clone(&self.fs);
        let key = name(key);
        let is_stored = is_stored_xattr(&key);
        let work = async move { fs.getxattr(fs.inode(ino.0), &key).await };
        let request = RequestContext::new(Operation::Getxattr, ino, req);
        let reply = replies::xattr(size, reply);
        // The kernel frequently requests unsupported attributes on its own; those are answered
        // inline.
        if is_stored {
            self.dispatcher.spawn(request, work, reply)
        } else {
            self.dispatcher.run_inline(request, work, reply)
        }
    }

    fn listxattr(&self, req: &Request, ino: INodeNo, size: u32, reply: ReplyXattr) {
        let fs = Arc::clone(&self.fs);
        let is_root = req.uid() == 0;
        let work = async move { fs.listxattr(fs.inode(ino.0), is_root).await };
        self.dispatcher.spawn(
            RequestContext::new(Operation::Listxattr, ino, req),
            work,
            replies::xattr(size, reply),
        );
    }

    fn removexattr(&self, req: &Request, ino: INodeNo, key: &OsStr, reply: ReplyEmpty) {
        let fs = Arc::clone(&self.fs);
        let key = name(key);
        let work = async move { fs.removexattr(fs.inode(ino.0), &key).await };
        self.dispatcher.spawn(
            RequestContext::new(Operation::Removexattr, ino, req),
            work,
            replies::empty_for_inode(reply),
        );
    }

    fn access(&self, req: &Request, ino: INodeNo, mask: AccessFlags, reply: ReplyEmpty) {
        // With default_permissions (implied by allow_other) the kernel checks permissions and never
        // sends this request. Otherwise the caller is the mounting user, who may do everything
        // except execute a file that has no execute bit.
        if !mask.contains(AccessFlags::X_OK) {
            return reply.ok();
        }
        let fs = Arc::clone(&self.fs);
        let work = async move {
            let attr = fs.getattr(fs.inode(ino.0), None).await?.attr;
            let may_execute = attr.kind != FileKind::File || attr.mode & 0o111 != 0;
            if may_execute {
                Ok(())
            } else {
                Err(Error::NotExecutable)
            }
        };
        self.dispatcher.spawn(
            RequestContext::new(Operation::Access, ino, req),
            work,
            replies::empty_for_inode(reply),
        );
    }

    fn fallocate(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        length: u64,
        mode: i32,
        reply: ReplyEmpty,
    ) {
        let fs = Arc::clone(&self.fs);
        fs.record_writer(fh.0, locks::caller_id(req, None));
        let work = async move {
            let fallocate_mode =
                FallocateMode::from_mode(mode).ok_or(Error::Unsupported("this fallocate mode"))?;
            fs.allocate(fh.0, offset, length, fallocate_mode).await
        };
        self.dispatcher.spawn(
            RequestContext::new(Operation::Fallocate, ino, req),
            work,
            replies::empty(reply),
        );
    }

    fn lseek(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: i64,
        whence: i32,
        reply: ReplyLseek,
    ) {
        let fs = Arc::clone(&self.fs);
        let work = async move {
            let seek_target = match whence {
                libc::SEEK_DATA => Seek::Data,
                libc::SEEK_HOLE => Seek::Hole,
                _ => return Err(Error::InvalidArgument("whence")),
            };
            let offset = u64::try_from(offset).map_err(|_| Error::SeekOutOfRange)?;
            fs.seek(fh.0, offset, seek_target).await
        };
        self.dispatcher.spawn(
            RequestContext::new(Operation::Lseek, ino, req),
            work,
            |outcome| match outcome {
                Ok(at) => {
                    reply.offset(i64::try_from(at).expect("files are shorter than 2^63 bytes"))
                }
                Err(errno) => reply.error(errno),
            },
        );
    }

    fn copy_file_range(
        &self,
        req: &Request,
        ino_in: INodeNo,
        fh_in: FileHandle,
        offset_in: u64,
        _ino_out: INodeNo,
        fh_out: FileHandle,
        offset_out: u64,
        len: u64,
        _flags: CopyFileRangeFlags,
        reply: ReplyWrite,
    ) {
        let fs = Arc::clone(&self.fs);
        fs.record_writer(fh_out.0, locks::caller_id(req, None));
        let len = len.min(COPY_BYTES_MAX);
        let work = async move {
            fs.copy_range((fh_in.0, offset_in), (fh_out.0, offset_out), len)
                .await
        };
        self.dispatcher.spawn(
            RequestContext::new(Operation::CopyFileRange, ino_in, req),
            work,
            |outcome| match outcome {
                Ok(copied) => reply.written(u32::try_from(copied).expect("at most COPY_BYTES_MAX")),
                Err(errno) => reply.error(errno),
            },
        );
    }
}
