//! The FUSE adapter: decodes requests, calls the file system, and sends the replies.
//!
//! Request threads never block. Each request starts on the thread that read it, and moves to the
//! runtime only if it has to wait (`lazy_task`). `dispatch` handles deadlines and signals.
//!
//! The kernel names inodes by *node id*. A directory can have a second node id, called an *alias*,
//! which the kernel is given when it cannot move its dentry for a directory that another mount has
//! renamed. The kernel takes an alias for a separate inode, and may cache nothing under it.
//!
//! Each request gets a random request id, which is sent with the RPCs that it causes, and runs in a
//! `fuse` span that shows the id in the log.

mod convert;
mod dispatch;
mod features;
mod inflight;
mod lazy_task;
mod notify;
mod observer;
mod quiesce;
mod replies;
mod signals;
mod stats;

use std::{
    ffi::OsStr,
    io,
    os::unix::ffi::OsStrExt as _,
    path::Path,
    sync::{Arc, atomic::AtomicBool},
};

use dfs_client::{LockRequest, MknodOptions, RenameFlags, Seek};
use dfs_types::{InodeId, SetAttr, lock::LockClass};
use dfs_vfs::{
    Caller, EntryReply, Error, FallocateMode, FileSystem, InodeNumbering, LockWait, OpenMode,
    OpenReply, SetIdDecision, WRITE_BYTES_MAX, WriteOffset, XattrSetMode,
};
use fuser::{
    CopyFileRangeFlags, Errno, FallocateFlags, FileHandle, FileType, Filesystem, Generation,
    INodeNo, InitFlags, KernelConfig, LockOwner, LockType, Mode, OpenFlags, Owner, ReplyAttr,
    ReplyCopyFileRange, ReplyCreate, ReplyData, ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty,
    ReplyEntry, ReplyLock, ReplyLseek, ReplyOpen, ReplyStatfs, ReplyStatx, ReplyWrite, ReplyXattr,
    Request, RequestId, SecurityContext, StatxMask, Whence, WriteFlags, XattrFlags,
};
use futures::FutureExt as _;

use self::{
    inflight::RequestContext,
    observer::{BytesCopied, BytesWritten, ObservedRequest},
    replies::stale_if_missing,
};
use crate::operation::Operation;
pub(crate) use dispatch::{Dispatcher, ReplayPolicy, RequestPolicy, TRANSFER_TIME_FACTOR};
pub(crate) use features::wanted_features;
pub(crate) use inflight::BlockedRequest;
pub(crate) use notify::KernelNotifier;

/// Maximum bytes copied per copy_file_range(2) request, whose reply has a 32-bit count on most
/// kernels.
const COPY_BYTES_MAX: u64 = 2 << 30;
/// Maximum number of concurrent background requests (read-ahead, release) in the reply to
/// `FUSE_INIT`. A server that takes over the mount must produce the same reply, so the number
/// cannot depend on the available memory. A mount with more memory raises the limit afterwards,
/// through `/sys/fs/fuse`.
pub(crate) const BACKGROUND_MAX: u16 = 128;

/// Last byte of a lock that covers the whole file.
const LOCK_RANGE_END: u64 = i64::MAX as u64;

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

/// How the kernel reads through read-only handles.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ReadMode {
    /// Through the page cache, with the kernel's read-ahead.
    Buffered,
    /// With one request per read(2), for exactly its range.
    Direct,
}

/// The adapter between FUSE and the file system.
pub(crate) struct FuseAdapter {
    fs: Arc<FileSystem>,
    dispatcher: Arc<Dispatcher>,
    /// The features to request; after `init`, those in effect.
    features: InitFlags,
    read_mode: ReadMode,
}

/// The lock operation that the lock type and the `sleep` flag of a request select.
fn lock_operation(lock_type: LockType, sleep: bool) -> Operation {
    match (lock_type, sleep) {
        (LockType::Unlock, _) => Operation::Unlock,
        (_, true) => Operation::SetlkWait,
        (_, false) => Operation::Setlk,
    }
}

impl FuseAdapter {
    pub(crate) fn new(
        dispatcher: Arc<Dispatcher>,
        features: InitFlags,
        read_mode: ReadMode,
    ) -> Self {
        Self {
            fs: Arc::clone(dispatcher.fs()),
            dispatcher,
            features,
            read_mode,
        }
    }

    /// Starts to record a request for `ino` in the statistics and traces.
    fn begin(&self, operation: Operation, ino: INodeNo, req: &Request) -> ObservedRequest {
        self.fs.record_request(ino.0, req.pid());
        let context = RequestContext::new(operation, ino, req);
        self.dispatcher.observer().begin(context)
    }

    /// Returns the callback that replies with an entry of `parent`.
    fn entry_reply(
        &self,
        req: &Request,
        parent: INodeNo,
        reply: ReplyEntry,
    ) -> impl FnOnce(Result<EntryReply, Errno>) + Send + 'static {
        let fs = Arc::clone(&self.fs);
        let thread = req.pid();
        move |outcome| match outcome {
            Ok(entry) => {
                let entry = fs.assign_node(parent.0, entry, thread);
                replies::send_entry(&fs, &entry, reply);
            }
            Err(errno) => reply.error(errno),
        }
    }

    /// Wraps `work`, which changes `nodes`. Each node comes with the name that `work` removes or
    /// replaces in it, if any.
    ///
    /// The kernel updates its caches only for the node id that it has used. If one of the nodes is
    /// an alias, the wrapper therefore expires what the kernel has cached under the real node ids.
    fn changing<T: Send, W: Future<Output = Result<T, Error>> + Send>(
        &self,
        nodes: &[(INodeNo, Option<&OsStr>)],
        work: W,
    ) -> impl Future<Output = Result<T, Error>> + Send + use<T, W> {
        let has_alias = nodes
            .iter()
            .any(|(node, _)| InodeNumbering::is_alias(node.0));
        let outdated = has_alias.then(|| {
            let changed = nodes
                .iter()
                .map(|(node, entry)| (self.fs.inode(node.0), entry.map(name)))
                .collect();
            (Arc::clone(&self.fs), changed)
        });
        work.then(|outcome| async move {
            if let Some((fs, changed)) = outdated {
                Box::pin(fs.expire_real_nodes(changed)).await;
            }
            outcome
        })
    }

    /// Interprets a request's flag that asks to clear set-id bits. The kernel sets that flag only if
    /// `feature` is in effect.
    fn set_id_decision(&self, feature: InitFlags, must_clear: bool) -> SetIdDecision {
        match (self.features.contains(feature), must_clear) {
            (_, true) => SetIdDecision::Clear,
            (true, false) => SetIdDecision::Keep,
            (false, false) => SetIdDecision::Unknown,
        }
    }

    /// Acquires or releases `lock`, depending on the operation of `request`.
    fn change_lock(
        &self,
        request: ObservedRequest,
        fh: FileHandle,
        lock: LockRequest,
        reply: ReplyEmpty,
    ) {
        let fs = Arc::clone(&self.fs);
        let ino = fs.inode(request.context().ino.0);
        let wait = match request.context().operation {
            Operation::SetlkWait => LockWait::Block,
            Operation::Setlk => LockWait::Fail,
            _ => {
                let work = async move { fs.unlock(fh.0, lock).await };
                return self.dispatcher.run(request, work, replies::empty(reply));
            }
        };
        let stop = Arc::new(AtomicBool::new(false));
        let stop_waiting = matches!(wait, LockWait::Block).then(|| Arc::clone(&stop));
        let work = async move { fs.lock(fh.0, ino, lock, wait, &stop).await };
        let fs = Arc::clone(&self.fs);
        let cleanup = move |()| async move {
            // The lock is released even if this fails, at the latest with its handle.
            if let Err(error) = fs.unlock(fh.0, lock).await {
                tracing::debug!(%error, "cannot commit before releasing an abandoned lock");
            }
        };
        self.dispatcher.run_with_cleanup(
            request,
            stop_waiting,
            work,
            cleanup,
            replies::empty(reply),
        );
    }

    /// Runs `work`, which creates and opens a file.
    fn run_create(
        &self,
        request: ObservedRequest,
        work: impl Future<Output = Result<(EntryReply, OpenReply), Error>> + Send + 'static,
        reply: ReplyCreate,
    ) {
        let fs = Arc::clone(&self.fs);
        let cleanup = move |(_, opened): (EntryReply, OpenReply)| async move {
            fs.release_orphan_handle(opened.handle).await;
        };
        let fs = Arc::clone(&self.fs);
        let RequestContext {
            ino: parent, pid, ..
        } = request.context();
        let work = self.changing(&[(parent, None)], work);
        let features = self.features;
        let send = move |outcome: Result<(EntryReply, OpenReply), Errno>| match outcome {
            Ok((created, opened)) => {
                let created = fs.assign_node(parent.0, created, pid);
                reply.created_with_ttls(
                    &created.attr_ttl,
                    &created.entry_ttl,
                    &convert::attr(&fs, &created.attr),
                    Generation(0),
                    FileHandle(opened.handle),
                    convert::fopen_flags(opened, features),
                );
            }
            Err(errno) => reply.error(errno),
        };
        self.dispatcher
            .run_with_cleanup(request, None, work, cleanup, send);
    }
}

impl Filesystem for FuseAdapter {
    fn init(&mut self, _req: &Request, config: &mut KernelConfig) -> io::Result<()> {
        let offered = config.capabilities();
        let unsupported = self.features.difference(offered);
        tracing::debug!(?unsupported, "negotiating FUSE features");
        for (feature, consequence) in [
            (
                InitFlags::FUSE_AUTO_INVAL_DATA,
                "reads may return outdated data",
            ),
            (InitFlags::FUSE_POSIX_ACL, "ACLs are not enforced"),
            (
                InitFlags::FUSE_POSIX_LOCKS,
                "record locks are local to this mount",
            ),
            (
                InitFlags::FUSE_FLOCK_LOCKS,
                "flock(2) is local to this mount",
            ),
        ] {
            if unsupported.contains(feature) {
                tracing::warn!(?feature, "the kernel lacks a FUSE feature: {consequence}");
            }
        }
        self.features &= offered;
        // fuser decodes requests according to the features that are requested here, so its own
        // defaults must not add any.
        config.remove_capabilities(InitFlags::all());
        config
            .add_capabilities(self.features)
            .map_err(|refused| io::Error::other(format!("cannot request {refused:?}")))?;
        config
            .set_max_write(WRITE_BYTES_MAX)
            .expect("within fuser's limits");
        config.set_max_background(BACKGROUND_MAX).expect("not zero");
        Ok(())
    }

    fn interrupt(&self, _req: &Request, request_id: RequestId) -> Result<(), Errno> {
        // The interrupt cannot be missed. A blocked request is registered before its handler
        // returns, and fuser delivers an interrupt again if it arrives before that.
        self.dispatcher.inflight().interrupt(request_id.0);
        Ok(())
    }

    fn lookup(&self, req: &Request, parent: INodeNo, entry: &OsStr, reply: ReplyEntry) {
        let request = self.begin(Operation::Lookup, parent, req).with_name(entry);
        let fs = Arc::clone(&self.fs);
        let entry = name(entry);
        let caller = convert::caller(req);
        // The kernel looks up these names to resolve file handles, as in open_by_handle_at(2). The
        // reply gives the kernel no dentry in `parent`, so it bypasses `assign_node`, which tracks
        // where the kernel has placed each directory.
        let is_by_number = entry == b"." || entry == b"..";
        let is_alias_handle = entry == b"." && InodeNumbering::is_alias(parent.0);
        let work = async move { fs.lookup(fs.inode(parent.0), &entry, caller).await };
        let fs = Arc::clone(&self.fs);
        self.dispatcher
            .run(request, work, move |outcome| match outcome {
                // The file handle contains an alias, and the kernel rejects a reply with any other
                // node id.
                Ok(mut found) if is_alias_handle => {
                    found.attr.ino = InodeId(parent.0);
                    replies::send_entry(&fs, &found, reply);
                }
                Ok(found) if is_by_number => replies::send_entry(&fs, &found, reply),
                Ok(found) => {
                    let found = fs.assign_node(parent.0, found, caller.pid);
                    replies::send_entry(&fs, &found, reply);
                }
                // On any error other than ENOMEM, the kernel drops the dentry and detaches the file
                // systems that are mounted below it. An outage of the cluster must not unmount
                // them.
                Err(errno) if errno.code() == libc::EIO && fs.has_submounts() => {
                    reply.error(Errno::ENOMEM)
                }
                Err(errno) => reply.error(errno),
            });
    }

    fn forget(&self, _req: &Request, ino: INodeNo, _nlookup: u64) {
        self.fs.forget(ino.0);
    }

    fn getattr(&self, req: &Request, ino: INodeNo, fh: Option<FileHandle>, reply: ReplyAttr) {
        let fs = Arc::clone(&self.fs);
        let caller = convert::caller(req);
        let work = async move {
            match fh {
                Some(fh) => fs.getattr_of_handle(fs.inode(ino.0), fh.0).await,
                None => fs.getattr_for(fs.inode(ino.0), caller).await,
            }
        };
        self.dispatcher.run(
            self.begin(Operation::Getattr, ino, req),
            work,
            replies::attr(Arc::clone(&self.fs), ino, reply),
        );
    }

    fn statx(
        &self,
        req: &Request,
        ino: INodeNo,
        _fh: Option<FileHandle>,
        _mask: StatxMask,
        reply: ReplyStatx,
    ) {
        let fs = Arc::clone(&self.fs);
        let replying = Arc::clone(&fs);
        self.dispatcher.run(
            self.begin(Operation::Statx, ino, req),
            async move { fs.getattr(fs.inode(ino.0)).await },
            move |outcome| match outcome {
                Ok(found) => reply.statx(
                    &replies::attr_ttl(ino, &found),
                    &convert::statx_attr(&replying, &found.attr),
                ),
                Err(errno) => reply.error(stale_if_missing(errno)),
            },
        );
    }

    fn setattr(
        &self,
        req: &Request,
        ino: INodeNo,
        requested: fuser::SetAttr,
        fh: Option<FileHandle>,
        kill_suid_gid: bool,
        reply: ReplyAttr,
    ) {
        let size = requested.size;
        let change = SetAttr {
            mode: requested.mode.map(convert::mode),
            uid: requested.uid,
            gid: requested.gid,
            atime: requested.atime.map(convert::set_time),
            mtime: requested.mtime.map(convert::set_time),
        };
        let fs = Arc::clone(&self.fs);
        let mut caller = convert::caller(req);
        // With a change of owner the flag is always set, and says nothing about the caller.
        if size.is_some() {
            caller.set_id = self.set_id_decision(InitFlags::FUSE_HANDLE_KILLPRIV_V2, kill_suid_gid);
        }
        let handle = fh.map(|fh| fh.0);
        self.dispatcher.run(
            self.begin(Operation::Setattr, ino, req).with_size(size),
            self.changing(&[(ino, None)], async move {
                fs.setattr(fs.inode(ino.0), handle, size, change, caller)
                    .await
            }),
            replies::attr(Arc::clone(&self.fs), ino, reply),
        );
    }

    fn readlink(&self, req: &Request, ino: INodeNo, reply: ReplyData) {
        let fs = Arc::clone(&self.fs);
        self.dispatcher.run(
            self.begin(Operation::Readlink, ino, req),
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
        kind: FileType,
        mode: Mode,
        umask: Mode,
        rdev: u32,
        owner: Owner,
        _security_contexts: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let request = self.begin(Operation::Mknod, parent, req).with_name(entry);
        let fs = Arc::clone(&self.fs);
        let entry = name(entry);
        let kind = convert::node_kind(kind);
        let work = async move {
            let kind = kind.ok_or(Error::InvalidArgument("file type"))?;
            fs.mknod(
                fs.inode(parent.0),
                &entry,
                MknodOptions {
                    kind,
                    mode: convert::mode(mode),
                    umask: convert::mode(umask),
                    uid: owner.uid,
                    gid: owner.gid,
                    rdev,
                },
            )
            .await
        };
        let work = self.changing(&[(parent, None)], work);
        self.dispatcher
            .run(request, work, self.entry_reply(req, parent, reply));
    }

    fn mkdir(
        &self,
        req: &Request,
        parent: INodeNo,
        entry: &OsStr,
        mode: Mode,
        umask: Mode,
        _owner: Owner,
        _security_contexts: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let request = self.begin(Operation::Mkdir, parent, req).with_name(entry);
        let fs = Arc::clone(&self.fs);
        let entry = name(entry);
        let caller = convert::creator(req, umask);
        self.dispatcher.run(
            request,
            self.changing(&[(parent, None)], async move {
                fs.mkdir(fs.inode(parent.0), &entry, convert::mode(mode), caller)
                    .await
            }),
            self.entry_reply(req, parent, reply),
        );
    }

    fn unlink(&self, req: &Request, parent: INodeNo, entry: &OsStr, reply: ReplyEmpty) {
        let request = self.begin(Operation::Unlink, parent, req).with_name(entry);
        let caller = convert::caller(req);
        let fs = Arc::clone(&self.fs);
        let removed = name(entry);
        self.dispatcher.run(
            request,
            self.changing(&[(parent, Some(entry))], async move {
                fs.unlink(fs.inode(parent.0), &removed, caller).await
            }),
            replies::empty(reply),
        );
    }

    fn rmdir(&self, req: &Request, parent: INodeNo, entry: &OsStr, reply: ReplyEmpty) {
        let request = self.begin(Operation::Rmdir, parent, req).with_name(entry);
        let caller = convert::caller(req);
        let fs = Arc::clone(&self.fs);
        let removed = name(entry);
        self.dispatcher.run(
            request,
            self.changing(&[(parent, Some(entry))], async move {
                fs.rmdir(fs.inode(parent.0), &removed, caller).await
            }),
            replies::empty(reply),
        );
    }

    fn symlink(
        &self,
        req: &Request,
        parent: INodeNo,
        link: &OsStr,
        target: &Path,
        _owner: Owner,
        _security_contexts: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let request = self.begin(Operation::Symlink, parent, req).with_name(link);
        let fs = Arc::clone(&self.fs);
        let link = name(link);
        let caller = convert::caller(req);
        let target = name(target.as_os_str());
        self.dispatcher.run(
            request,
            self.changing(&[(parent, None)], async move {
                fs.symlink(fs.inode(parent.0), &link, &target, caller).await
            }),
            self.entry_reply(req, parent, reply),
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
        _owner: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        let request = self
            .begin(Operation::Rename, parent, req)
            .with_name(entry)
            .with_target(self.fs.inode(newparent.0), Some(newname));
        let fs = Arc::clone(&self.fs);
        let from = name(entry);
        let to = name(newname);
        let caller = convert::caller(req);
        let work = async move {
            let flags = RenameFlags {
                no_replace: flags.contains(fuser::RenameFlags::RENAME_NOREPLACE),
                exchange: flags.contains(fuser::RenameFlags::RENAME_EXCHANGE),
                whiteout: flags
                    .contains(fuser::RenameFlags::RENAME_WHITEOUT)
                    .then_some((caller.uid, caller.gid)),
            };
            fs.rename(
                (fs.inode(parent.0), &from),
                (fs.inode(newparent.0), &to),
                flags,
                caller,
            )
            .await
        };
        let work = self.changing(&[(parent, Some(entry)), (newparent, Some(newname))], work);
        let load = Arc::clone(self.dispatcher.observer().load());
        let source = self.fs.inode(parent.0);
        self.dispatcher.run(request, work, move |outcome| {
            if outcome.is_ok() && parent != newparent {
                load.record_move_from(source);
            }
            replies::empty(reply)(outcome);
        });
    }

    fn link(
        &self,
        req: &Request,
        ino: INodeNo,
        newparent: INodeNo,
        newname: &OsStr,
        reply: ReplyEntry,
    ) {
        let request = self
            .begin(Operation::Link, ino, req)
            .with_target(self.fs.inode(newparent.0), Some(newname));
        let fs = Arc::clone(&self.fs);
        let entry = name(newname);
        let work = async move {
            fs.link(fs.inode(ino.0), fs.inode(newparent.0), &entry)
                .await
        };
        let work = self.changing(&[(newparent, None)], work);
        let send = self.entry_reply(req, newparent, reply);
        self.dispatcher.run(request, work, move |outcome| {
            send(outcome.map_err(stale_if_missing))
        });
    }

    fn open(
        &self,
        req: &Request,
        ino: INodeNo,
        flags: OpenFlags,
        kill_suid_gid: bool,
        reply: ReplyOpen,
    ) {
        let fs = Arc::clone(&self.fs);
        let mode = OpenMode::from_flags(flags.0);
        let caller = Caller {
            set_id: self.set_id_decision(InitFlags::FUSE_HANDLE_KILLPRIV_V2, kill_suid_gid),
            ..convert::caller(req)
        };
        // Check the access mode although `direct_io` requires a read-only mount, because a remount
        // can make the mount writable.
        let is_read_only = flags.0 & libc::O_ACCMODE == libc::O_RDONLY;
        let mode_flags = match self.read_mode {
            ReadMode::Direct if is_read_only => fuser::FopenFlags::FOPEN_DIRECT_IO,
            ReadMode::Direct | ReadMode::Buffered => fuser::FopenFlags::empty(),
        };
        let features = self.features;
        let work = async move { fs.open(fs.inode(ino.0), mode, caller).await };
        let fs = Arc::clone(&self.fs);
        self.dispatcher.run_with_cleanup(
            self.begin(Operation::Open, ino, req),
            None,
            work,
            move |opened| async move { fs.release_orphan_handle(opened.handle).await },
            move |outcome| match outcome {
                Ok(opened) => reply.opened(
                    FileHandle(opened.handle),
                    convert::fopen_flags(opened, features) | mode_flags,
                ),
                Err(errno) => reply.error(stale_if_missing(errno)),
            },
        );
    }

    fn create(
        &self,
        req: &Request,
        parent: INodeNo,
        entry: &OsStr,
        mode: Mode,
        umask: Mode,
        flags: OpenFlags,
        kill_suid_gid: bool,
        _owner: Owner,
        _security_contexts: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let request = self.begin(Operation::Create, parent, req).with_name(entry);
        let fs = Arc::clone(&self.fs);
        let entry = name(entry);
        let open = OpenMode::from_flags(flags.0);
        let caller = Caller {
            set_id: self.set_id_decision(InitFlags::FUSE_HANDLE_KILLPRIV_V2, kill_suid_gid),
            ..convert::creator(req, umask)
        };
        self.run_create(
            request,
            async move {
                fs.create(
                    fs.inode(parent.0),
                    &entry,
                    convert::mode(mode),
                    open,
                    caller,
                )
                .await
            },
            reply,
        );
    }

    fn tmpfile(
        &self,
        req: &Request,
        parent: INodeNo,
        mode: Mode,
        umask: Mode,
        flags: OpenFlags,
        _kill_suid_gid: bool,
        _owner: Owner,
        _security_contexts: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let fs = Arc::clone(&self.fs);
        let open = OpenMode::from_flags(flags.0);
        let caller = convert::creator(req, umask);
        self.run_create(
            self.begin(Operation::Tmpfile, parent, req).with_entries(),
            async move {
                fs.tmpfile(fs.inode(parent.0), convert::mode(mode), open, caller)
                    .await
            },
            reply,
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
        let work = async move {
            // The kernel sends a lock owner only for direct I/O. Other reads fill the page cache.
            match lock_owner {
                Some(_) => fs.read(fh.0, offset, size as usize).await,
                None => fs.read_pages(fh.0, offset, size as usize).await,
            }
        };
        self.dispatcher.run(
            self.begin(Operation::Read, ino, req)
                .with_range(offset, size.into()),
            work,
            replies::data(reply),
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
        _lock_owner: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let length = u32::try_from(data.len()).expect("the kernel sends at most WRITE_BYTES_MAX");
        // `flags` are the descriptor's current flags, which may differ from those at open. O_SYNC
        // needs nothing here: the kernel follows the write with FSYNC.
        let (operation, position) = if write_flags.contains(WriteFlags::FUSE_WRITE_CACHE) {
            (Operation::Write, WriteOffset::Mapped(offset))
        } else if flags.0 & libc::O_APPEND != 0 && flags.0 & libc::O_DIRECT != 0 {
            (
                Operation::Append,
                WriteOffset::DirectEnd { expected: offset },
            )
        } else if flags.0 & libc::O_APPEND != 0 {
            (Operation::Append, WriteOffset::End { expected: offset })
        } else {
            (Operation::Write, WriteOffset::At(offset))
        };
        let mut request = self
            .begin(operation, ino, req)
            .with_range(offset, length.into());
        let clears_set_id =
            write_flags.contains(WriteFlags::FUSE_WRITE_KILL_SUIDGID) && self.fs.has_set_id(fh.0);
        let unanswered = if self.dispatcher.is_unsafe_replay(request.context()) {
            // The previous server may already have executed this append, so the dispatcher will
            // fail it. Make the next fsync or close report the error too.
            self.fs.fail_handle(fh.0, &Error::OutcomeUnknown);
            Some(reply)
        } else if clears_set_id {
            Some(reply)
        } else {
            // This copies directly from the request buffer, and nearly always succeeds.
            self.dispatcher.try_run_now(
                &mut request,
                reply,
                || {
                    Some(
                        self.fs
                            .try_write(fh.0, position, data)?
                            .map(|()| BytesWritten(length)),
                    )
                },
                replies::send_written,
            )
        };
        let Some(reply) = unanswered else {
            return;
        };
        let fs = Arc::clone(&self.fs);
        let caller = convert::caller(req);
        let data = data.to_vec();
        let work = async move {
            if clears_set_id {
                let caller = Caller {
                    set_id: SetIdDecision::Clear,
                    ..caller
                };
                fs.clear_set_id(fs.inode(ino.0), caller).await?;
            }
            fs.write(fh.0, position, &data).await?;
            Ok(BytesWritten(length))
        };
        self.dispatcher.run(request, work, move |outcome| {
            replies::send_written(outcome, reply);
        });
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
        let caller = convert::caller(req);
        self.dispatcher.run(
            self.begin(Operation::Flush, ino, req),
            async move { fs.flush(fh.0, lock_owner.0, caller).await },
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
        lock_type: LockType,
        reply: ReplyLock,
    ) {
        let request = LockRequest {
            // Only fcntl(2) can query for a conflicting lock; flock(2) cannot.
            class: LockClass::Record,
            owner: lock_owner.0,
            kind: convert::lock_mode(lock_type),
            start,
            end,
            // A query takes no lock, so it has no holder to report.
            pid: 0,
        };
        let fs = Arc::clone(&self.fs);
        let work = async move { fs.test_lock(fs.inode(ino.0), request).await };
        self.dispatcher.run(
            self.begin(Operation::Getlk, ino, req),
            work,
            move |outcome| match outcome {
                Ok(Some(conflict)) => reply.locked(
                    conflict.start,
                    conflict.end,
                    convert::lock_type(conflict.kind),
                    conflict.pid,
                ),
                Ok(None) => reply.locked(start, end, LockType::Unlock, 0),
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
        lock_type: LockType,
        pid: u32,
        sleep: bool,
        reply: ReplyEmpty,
    ) {
        let lock = LockRequest {
            class: LockClass::Record,
            owner: lock_owner.0,
            kind: convert::lock_mode(lock_type),
            start,
            end,
            pid,
        };
        let request = self.begin(lock_operation(lock_type, sleep), ino, req);
        self.change_lock(request, fh, lock, reply);
    }

    fn flock(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        lock_owner: LockOwner,
        lock_type: LockType,
        pid: u32,
        sleep: bool,
        reply: ReplyEmpty,
    ) {
        let lock = LockRequest {
            class: LockClass::Flock,
            owner: lock_owner.0,
            kind: convert::lock_mode(lock_type),
            start: 0,
            end: LOCK_RANGE_END,
            pid,
        };
        let request = self.begin(lock_operation(lock_type, sleep), ino, req);
        self.change_lock(request, fh, lock, reply);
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
        self.dispatcher.run(
            self.begin(Operation::Fsync, ino, req),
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
            fs.release(fh.0).await;
            Ok(())
        };
        self.dispatcher.run(
            self.begin(Operation::Release, ino, req),
            work,
            replies::empty(reply),
        );
    }

    fn opendir(&self, req: &Request, ino: INodeNo, _flags: OpenFlags, reply: ReplyOpen) {
        let request = self.begin(Operation::Opendir, ino, req).with_entries();
        let open = || self.fs.opendir(self.fs.inode(ino.0));
        match self.dispatcher.run_ungated(request, open) {
            Ok(handle) => reply.opened(FileHandle(handle), fuser::FopenFlags::empty()),
            Err(errno) => reply.error(errno),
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
                        INodeNo(fs.numbering().number(entry.ino)),
                        entry.next,
                        convert::kind(entry.kind),
                        name,
                    )
                })
                .await;
            Ok((outcome, reply))
        };
        let request = self.begin(Operation::Readdir, ino, req).with_entries();
        self.dispatcher
            .run(request, work, move |outcome| match outcome {
                Ok((Ok(()), reply)) => reply.ok(),
                Ok((Err(error), reply)) => reply.error(replies::errno(&error)),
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
        let load = Arc::clone(self.dispatcher.observer().load());
        let dir = fs.inode(ino.0);
        let work = async move {
            let outcome = fs
                .readdir(fh.0, offset, true, |entry| {
                    // An uncommitted file that was just closed no longer has attributes or a name.
                    let Some(found) = entry.attr else {
                        return false;
                    };
                    let name = OsStr::from_bytes(entry.name);
                    let attr = convert::attr(&fs, &found.attr);
                    if name != "." && name != ".." {
                        // The kernel will send no lookup for these entries, so record their
                        // directory for the load report here.
                        load.record_parent(entry.ino, dir);
                        if !fs.admit_listed(ino.0, &found.attr) {
                            // The kernel must not cache this entry. Without attributes, it lists
                            // the name but creates no dentry.
                            return reply.add_without_attr(attr.ino, entry.next, attr.kind, name);
                        }
                    }
                    reply.add(
                        entry.next,
                        name,
                        &found.attr_ttl.min(found.entry_ttl),
                        &attr,
                        Generation(0),
                    )
                })
                .await;
            Ok((outcome, reply))
        };
        let request = self.begin(Operation::Readdirplus, ino, req).with_entries();
        self.dispatcher
            .run(request, work, move |outcome| match outcome {
                Ok((Ok(()), reply)) => reply.ok(),
                Ok((Err(error), reply)) => reply.error(replies::errno(&error)),
                Err(_) => {}
            });
    }

    fn releasedir(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        _flags: OpenFlags,
        reply: ReplyEmpty,
    ) {
        let request = self.begin(Operation::Releasedir, ino, req).with_entries();
        let outcome = self.dispatcher.run_ungated(request, || {
            self.fs.releasedir(fh.0);
            Ok(())
        });
        replies::empty(reply)(outcome);
    }

    fn fsyncdir(
        &self,
        req: &Request,
        ino: INodeNo,
        _fh: FileHandle,
        _datasync: bool,
        reply: ReplyEmpty,
    ) {
        let fs = Arc::clone(&self.fs);
        self.dispatcher.run(
            self.begin(Operation::Fsyncdir, ino, req).with_entries(),
            async move { fs.fsyncdir(fs.inode(ino.0)).await },
            replies::empty(reply),
        );
    }

    fn syncfs(&self, req: &Request, ino: INodeNo, reply: ReplyEmpty) {
        let fs = Arc::clone(&self.fs);
        self.dispatcher.run(
            self.begin(Operation::Syncfs, ino, req),
            async move { fs.syncfs().await },
            replies::empty(reply),
        );
    }

    fn statfs(&self, req: &Request, ino: INodeNo, reply: ReplyStatfs) {
        let fs = Arc::clone(&self.fs);
        self.dispatcher.run(
            self.begin(Operation::Statfs, ino, req),
            async move { fs.statfs(fs.inode(ino.0)).await },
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
        flags: XattrFlags,
        _position: u32,
        kill_sgid: bool,
        reply: ReplyEmpty,
    ) {
        let request = self.begin(Operation::Setxattr, ino, req).with_xattr(key);
        let fs = Arc::clone(&self.fs);
        let key = name(key);
        let value = value.to_vec();
        let mode = XattrSetMode {
            create: flags.contains(XattrFlags::XATTR_CREATE),
            replace: flags.contains(XattrFlags::XATTR_REPLACE),
        };
        let feature = InitFlags::FUSE_POSIX_ACL | InitFlags::FUSE_SETXATTR_EXT;
        let caller = Caller {
            set_id: self.set_id_decision(feature, kill_sgid),
            ..convert::caller(req)
        };
        let work = async move {
            fs.setxattr(fs.inode(ino.0), &key, &value, mode, caller)
                .await
        };
        let work = self.changing(&[(ino, None)], work);
        self.dispatcher
            .run(request, work, replies::empty_for_inode(reply));
    }

    fn getxattr(&self, req: &Request, ino: INodeNo, key: &OsStr, size: u32, reply: ReplyXattr) {
        let request = self.begin(Operation::Getxattr, ino, req).with_xattr(key);
        let fs = Arc::clone(&self.fs);
        let key = name(key);
        self.dispatcher.run(
            request,
            async move { fs.getxattr(fs.inode(ino.0), &key).await },
            replies::xattr(size, reply),
        );
    }

    fn listxattr(&self, req: &Request, ino: INodeNo, size: u32, reply: ReplyXattr) {
        let fs = Arc::clone(&self.fs);
        let caller = convert::caller(req);
        let work = async move { fs.listxattr(fs.inode(ino.0), caller).await };
        self.dispatcher.run(
            self.begin(Operation::Listxattr, ino, req),
            work,
            replies::xattr(size, reply),
        );
    }

    fn removexattr(&self, req: &Request, ino: INodeNo, key: &OsStr, reply: ReplyEmpty) {
        let request = self.begin(Operation::Removexattr, ino, req).with_xattr(key);
        let fs = Arc::clone(&self.fs);
        let key = name(key);
        let caller = convert::caller(req);
        let work = async move { fs.removexattr(fs.inode(ino.0), &key, caller).await };
        let work = self.changing(&[(ino, None)], work);
        self.dispatcher
            .run(request, work, replies::empty_for_inode(reply));
    }

    fn fallocate(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        length: u64,
        mode: FallocateFlags,
        reply: ReplyEmpty,
    ) {
        let fs = Arc::clone(&self.fs);
        let caller = convert::caller(req);
        let work = async move {
            let fallocate_mode = FallocateMode::from_mode(mode.bits())
                .ok_or(Error::Unsupported("this fallocate mode"))?;
            fs.allocate(fh.0, offset, length, fallocate_mode, caller)
                .await
        };
        self.dispatcher.run(
            self.begin(Operation::Fallocate, ino, req)
                .with_range(offset, length),
            work,
            replies::empty(reply),
        );
    }

    fn lseek(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        whence: Whence,
        reply: ReplyLseek,
    ) {
        let fs = Arc::clone(&self.fs);
        let target = match whence {
            Whence::Data => Seek::Data,
            Whence::Hole => Seek::Hole,
        };
        let work = async move { fs.seek(fh.0, offset, target).await };
        self.dispatcher.run(
            self.begin(Operation::Lseek, ino, req),
            work,
            |outcome| match outcome {
                Ok(at) => reply.offset(at),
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
        ino_out: INodeNo,
        fh_out: FileHandle,
        offset_out: u64,
        len: u64,
        _flags: CopyFileRangeFlags,
        reply: ReplyCopyFileRange,
    ) {
        let fs = Arc::clone(&self.fs);
        let caller = convert::caller(req);
        let len = len.min(COPY_BYTES_MAX);
        let work = async move {
            fs.copy_range((fh_in.0, offset_in), (fh_out.0, offset_out), len, caller)
                .await
                .map(BytesCopied)
        };
        self.dispatcher.run(
            self.begin(Operation::CopyFileRange, ino_in, req)
                .with_target(self.fs.inode(ino_out.0), None)
                .with_range(offset_in, len),
            work,
            |outcome| match outcome {
                Ok(BytesCopied(copied)) => reply.copied(copied),
                Err(errno) => reply.error(errno),
            },
        );
    }
}
