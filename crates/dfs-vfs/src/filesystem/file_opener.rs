//! [`FileOpener`] opens and creates regular files.
//!
//! It brings the [`OpenInode`] up to date with the cluster, checks that the mount's credential and
//! the write-once rule allow the access, applies `O_TRUNC`, and adds the new handle to
//! [`OpenFiles`].
//!
//! A method that implements a system call is documented on `FileSystem`, under the same name.

use std::{num::NonZeroUsize, sync::Arc, time::Duration};

use dfs_client::{CreateOutcome, LayoutChange, NewFile, XattrMode};
use dfs_os::failpoint::{self, Failpoint};
use dfs_types::{
    Attr, FileKind, InodeId,
    acl::{ACCESS_ACL_XATTR, DEFAULT_ACL_XATTR, InitialPermissions},
};
use futures::FutureExt as _;
use lru::LruCache;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::{attributes::InodeAttributes, extended_attributes::ExtendedAttributes};
use crate::{
    cancellation,
    context::MountContext,
    error::Error,
    file::{
        descriptor::{Access, Origin},
        file_state::FileState,
        inode_table::OpenInodes,
        open_files::{FileHandle, OpenFiles},
        open_inode::OpenInode,
    },
    kernel::heuristics::retried_calls::Attempt,
    permissions::{self, check_not_snapshot},
    scan::FilePrefetcher,
    types::{Caller, EntryReply, OpenMode, OpenReply, Visibility},
    xattr::decode_acl,
};

/// Number of files remembered to avoid logging a rejected write repeatedly.
const LOGGED_REJECTIONS_MAX: NonZeroUsize = NonZeroUsize::new(1024).expect("not zero");

/// How long a creation waits for another user's creation of the same name to be committed, and how
/// often it checks.
const CREATION_WAIT: Duration = Duration::from_secs(2);
const CREATION_RETRY_DELAY: Duration = Duration::from_millis(10);

pub(super) struct FileOpener {
    mount: Arc<MountContext>,
    inodes: Arc<OpenInodes>,
    files: Arc<OpenFiles>,
    attributes: Arc<InodeAttributes>,
    xattrs: Arc<ExtendedAttributes>,
    file_prefetcher: Arc<FilePrefetcher>,
    /// Files for which a write rejected as write-once has been logged.
    logged_rejections: Mutex<LruCache<InodeId, ()>>,
}

impl FileOpener {
    pub(super) fn new(
        mount: Arc<MountContext>,
        inodes: Arc<OpenInodes>,
        files: Arc<OpenFiles>,
        attributes: Arc<InodeAttributes>,
        xattrs: Arc<ExtendedAttributes>,
        file_prefetcher: Arc<FilePrefetcher>,
    ) -> Self {
        Self {
            logged_rejections: Mutex::new(LruCache::sparse(LOGGED_REJECTIONS_MAX)),
            mount,
            inodes,
            files,
            attributes,
            xattrs,
            file_prefetcher,
        }
    }

    pub(super) async fn open(
        &self,
        ino: InodeId,
        mode: OpenMode,
        caller: Caller,
    ) -> Result<OpenReply, Error> {
        let attempt = self.mount.path_walks().begin_attempt(ino, caller);
        if mode.modifies() {
            check_not_snapshot(ino)?;
        }
        self.mount.kernel().confirm_inode(ino);
        self.file_prefetcher.wait_for(ino).await;
        let inode = self.inodes.fetch_inode(ino).await?;
        if inode.state() == FileState::Lost {
            return Err(Error::Stale(ino));
        }
        let file = inode.file().await?;
        if file.attr().nlink == 0
            && let Attempt::First { thread } = attempt
        {
            self.mount.path_walks().expect_retry(thread, ino);
            return Err(Error::Stale(ino));
        }
        if mode.modifies() {
            self.check_write_once(&file.attr())?;
        }
        if !mode.truncates() {
            inode.kernel_file().update_for_open(file).await;
        }
        self.add_handle(&inode, mode, Origin::Unchanged, caller)
            .await
    }

    pub(super) async fn create(
        &self,
        parent: InodeId,
        name: &[u8],
        mode: u32,
        open: OpenMode,
        caller: Caller,
    ) -> Result<(EntryReply, OpenReply), Error> {
        if let Some(inode) = self.inodes.uncommitted_file(parent, name).await? {
            if open.is_exclusive() {
                return Err(Error::AlreadyExists);
            }
            return self
                .open_existing(&inode.file().await?.attr(), open, caller)
                .await;
        }
        let new = NewFile {
            mode: mode & 0o7777,
            umask: caller.umask,
            uid: caller.uid,
            gid: caller.gid,
            exclusive: open.is_exclusive(),
        };
        let give_up_at = Instant::now() + CREATION_WAIT;
        let file = loop {
            let client = self.mount.client();
            let file = match client.create_file(parent, name, new).boxed().await? {
                CreateOutcome::Created(file) => break file,
                CreateOutcome::Joined(file) => file,
                CreateOutcome::Exists(attr) => {
                    return self.open_existing(&attr, open, caller).await;
                }
            };
            // Another mount is creating this file. The leader's reservation of the name has only
            // the initial mode, and that mount may have restricted the mode since. So only the
            // owner and root may open the file before it is committed.
            let attr = file.attr();
            let is_trusted = caller.uid == 0 || caller.uid == attr.uid;
            if is_trusted && permissions::may_open(&attr, open, caller) {
                if open.modifies() {
                    self.check_write_once(&attr)?;
                }
                break file;
            }
            if Instant::now() >= give_up_at {
                return Err(Error::AccessDenied);
            }
            drop(file);
            sleep(CREATION_RETRY_DELAY).await;
        };
        let state = match self.visibility(&file.attr(), open) {
            Visibility::Commit => FileState::Hidden,
            Visibility::Live => FileState::Dirty,
        };
        let inode = self.inodes.register(&file, state);
        self.inodes
            .uncommitted_names()
            .insert(parent, name, file.ino());
        let opened = self
            .add_handle(&inode, open, Origin::Emptied, caller)
            .await?;
        let entry = self.inodes.open_entry_reply((parent, name), &inode).await?;
        Ok((entry, opened))
    }

    /// Opens the inode that [`Self::create`] has found under its name.
    async fn open_existing(
        &self,
        attr: &Attr,
        mode: OpenMode,
        caller: Caller,
    ) -> Result<(EntryReply, OpenReply), Error> {
        if attr.kind != FileKind::File || !permissions::may_open(attr, mode, caller) {
            return Err(Error::Stale(attr.ino));
        }
        if mode.modifies() {
            self.check_write_once(attr)?;
        }
        let inode = self.inodes.fetch_inode(attr.ino).await?;
        let file = inode.file().await?;
        if !mode.truncates() {
            inode.kernel_file().update_for_open(file).await;
        }
        let opened = self
            .add_handle(&inode, mode, Origin::Unchanged, caller)
            .await?;
        let attr = inode.attr_reply(file.attr()).attr;
        Ok((EntryReply::uncached(attr), opened))
    }

    pub(super) async fn tmpfile(
        &self,
        parent: InodeId,
        mode: u32,
        open: OpenMode,
        caller: Caller,
    ) -> Result<(EntryReply, OpenReply), Error> {
        let dir = self.attributes.getattr(parent).await?.attr;
        let default_acl = match self
            .xattrs
            .getxattr(parent, DEFAULT_ACL_XATTR)
            .boxed()
            .await
        {
            Ok(value) => Some(decode_acl(&value)?),
            Err(error) if error.errno() == libc::ENODATA => None,
            Err(error) => return Err(error),
        };
        let initial = InitialPermissions::new(mode & 0o7777, caller.umask, default_acl.as_ref());
        let new = NewFile {
            mode: initial.mode,
            umask: 0,
            uid: caller.uid,
            gid: if dir.mode & libc::S_ISGID == 0 {
                caller.gid
            } else {
                dir.gid
            },
            exclusive: true,
        };
        let file = self
            .mount
            .client()
            .create_unnamed(&dir, new)
            .boxed()
            .await?;
        // No other mount can append to this file, so appends can be treated as writes at a fixed
        // offset. Real appends can force an early commit, after which the file could no longer be
        // given a name.
        file.replace_content().boxed().await?;
        if let Some(acl) = initial.access_acl {
            file.setxattr(ACCESS_ACL_XATTR, &acl.encode(), XattrMode::Any)
                .boxed()
                .await?;
        }
        let inode = self.inodes.register(&file, FileState::Unnamed);
        let opened = self
            .add_handle(&inode, open, Origin::Emptied, caller)
            .await?;
        let attr = Attr {
            nlink: 1,
            ..file.attr()
        };
        Ok((EntryReply::uncached(attr), opened))
    }

    /// Decides when other mounts see a file that is created or truncated with `mode`: at once,
    /// or only when it is complete (rule F3 in `docs/semantics.md`).
    fn visibility(&self, attr: &Attr, mode: OpenMode) -> Visibility {
        if self.mount.is_write_once(attr) {
            Visibility::Commit
        } else if mode.appends() {
            Visibility::Live
        } else {
            self.mount.options().visibility
        }
    }

    /// Adds a handle to `inode`, and applies `O_TRUNC`. `origin` says whether the file is new.
    async fn add_handle(
        &self,
        inode: &Arc<OpenInode>,
        mode: OpenMode,
        origin: Origin,
        caller: Caller,
    ) -> Result<OpenReply, Error> {
        let attr = inode.file().await?.attr();
        if mode.modifies() && !self.mount.scope().is_unrestricted() {
            permissions::check_scope_allows_write(self.mount.scope(), &attr)?;
        }
        // For `O_RDONLY | O_TRUNC`, the kernel checks for a running program only after this call.
        if mode.truncates() && !mode.writes() && self.files.is_executing(inode.ino()) {
            return Err(Error::TextBusy);
        }
        if mode.truncates() && origin == Origin::Unchanged && !caller.keeps_set_id() {
            self.attributes.clear_set_id(inode.ino(), caller).await?;
        }
        let is_new = origin == Origin::Emptied;
        let origin = if mode.truncates() {
            Origin::Emptied
        } else {
            origin
        };
        let access = Access::of(mode, origin);
        let handle = self.files.allocate();
        inode.add_handle(handle, access)?;
        let begin_content = async {
            let visibility = self.visibility(&attr, mode);
            if mode.truncates() {
                let empty = self.empty(inode, visibility);
                inode.kernel_file().truncate(0, empty).await?;
            }
            if is_new && inode.state() == FileState::Dirty {
                inode.commit_creation(handle).await?;
            }
            Ok::<(), Error>(())
        };
        if let Err(error) = begin_content.boxed().await {
            inode.remove_handle(handle);
            return Err(error);
        }
        let (caching, page_epoch) = inode.kernel_file().cache_mode();
        let grant_keeper =
            (access != Access::Read).then(|| self.mount.client().keep_space_for(&attr));
        let open = FileHandle::new(
            Arc::clone(inode),
            mode,
            origin,
            caller.pid,
            page_epoch,
            grant_keeper,
        );
        self.files.insert(handle, open);
        failpoint::hit(Failpoint::HandleRecorded);
        Ok(OpenReply {
            handle,
            caching,
            needs_flush: access != Access::Read,
        })
    }

    /// Applies `O_TRUNC`.
    async fn empty(&self, inode: &Arc<OpenInode>, visibility: Visibility) -> Result<(), Error> {
        // If the file's own creation is stuck in the write-behind log, no other mount has it yet.
        let is_stuck = async || {
            let client = self.mount.client();
            inode.is_logged() && client.drain_log().await.is_err() && inode.is_logged()
        };
        match visibility {
            Visibility::Commit => inode.replace_hidden().await,
            // `O_TRUNC` applies to a new file too, because another mount may have opened the same
            // new file and may commit data to it first. It is part of the commit of the creation.
            Visibility::Live if inode.is_new() || is_stuck().await => {
                cancellation::check()?;
                let change = inode.begin_write(None).await?;
                let outcome = change.file().replace_content().await;
                change.finish(outcome)
            }
            Visibility::Live => inode.change_layout(None, &[LayoutChange::Replace]).await,
        }
    }

    /// Returns the open inode of a file that may be truncated.
    pub(super) async fn inode_to_truncate(
        &self,
        ino: InodeId,
        handle: Option<u64>,
        attempt: Attempt,
    ) -> Result<Arc<OpenInode>, Error> {
        if let Some(handle) = handle {
            return Ok(Arc::clone(self.files.writable(handle)?.inode()));
        }
        let inode = self.inodes.fetch_inode(ino).await?;
        let attr = inode.file().await?.attr();
        self.inodes.check_attempt(attempt, &attr)?;
        self.check_write_once(&attr)?;
        permissions::check_scope_allows_write(self.mount.scope(), &attr)?;
        cancellation::check()?;
        Ok(inode)
    }

    /// Rejects a modification of an existing file that is write-once (rule F7 in
    /// `docs/semantics.md`).
    fn check_write_once(&self, attr: &Attr) -> Result<(), Error> {
        if !self.mount.is_write_once(attr) {
            return Ok(());
        }
        if self.logged_rejections.lock().put(attr.ino, ()).is_none() {
            let (cause, remedy) = if attr.write_once {
                ("the write-once policy", "change it with `dfsctl policy`")
            } else {
                ("-o write_once", "mount without write_once")
            };
            tracing::warn!(
                ino = attr.ino.0,
                "rejected a write to an existing file with EPERM because of {cause}; \
                 write a new file and rename it over the old one, or {remedy}"
            );
        }
        Err(Error::WriteOnce)
    }
}
