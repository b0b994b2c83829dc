//! The client handle: connecting, namespace operations, and opening files.
//!
//! Namespace operations address inodes by number. Each is sent to the leader and retried until its
//! deadline. Mutations are applied exactly once.

use std::{
    fmt,
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;
use dfs_common::{Attr, ChunkId, ClusterId, ErrorCode, FileId, InodeId, Layout, SetAttr, name};
use dfs_daemon::failpoint::{self, Failpoint};
use dfs_proto::{
    convert::{self, NodeAddress},
    v1::{self, mutate_request::Op},
};
use dfs_rpc::{leader::metadata_service, stall_timeout::StallTimeout};
use lru::LruCache;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{
    AdminClient, ChangeSet, ClusterClock, ClusterSettings, CreatedFile, DirEntry, DirPage, Error,
    FilePage, FileReader, FileWriter, ListedFile, LockClient, MknodOptions, NewFile, Options,
    RenameFlags, SavedSession, StatFs, WatchCursor,
    budget::ClientMemory,
    hash::HashPool,
    meta_client::{LeaseGuard, MetaClient},
    placement::PlacementCache,
    read::{BlockCache, HedgePolicy, LocationCache, ReadPipeline},
    storage_pool::StoragePool,
    types::{optional_attr, required_attr},
    write::{BufferPool, TailCache, WriterInit, WriterRegistry},
};

/// Interval at which the read-ahead buffers of idle readers are freed.
const PRUNE_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum time that [`Client::close`] waits for background tasks.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);

/// A connection to one cluster, with one session. Clones are cheap and share all state.
#[derive(Clone)]
pub struct Client {
    pub(crate) inner: Arc<ClientInner>,
}

pub(crate) struct ClientInner {
    pub(crate) options: Options,
    pub(crate) meta: Arc<MetaClient>,
    admin: AdminClient,
    locks: LockClient,
    pub(crate) storage: Arc<StoragePool>,
    pub(crate) placements: Arc<PlacementCache>,
    pub(crate) budget: Arc<ClientMemory>,
    pub(crate) hash_pool: HashPool,
    pub(crate) buffers: Arc<BufferPool>,
    pub(crate) tails: TailCache,
    pub(crate) blocks: BlockCache,
    pub(crate) hedge_policy: HedgePolicy,
    pub(crate) locations: LocationCache,
    pub(crate) readers: Mutex<Vec<Weak<ReadPipeline>>>,
    pub(crate) writers: WriterRegistry,
    /// When each bad replica was last reported, to rate-limit corruption reports.
    pub(crate) reported_replicas: Mutex<LruCache<(ChunkId, u32), Instant>>,
}

/// Division of the memory limit, in bytes. The caches get small fixed shares, and the rest is the
/// budget for write buffers and read-ahead.
struct MemorySplit {
    idle_buffers: u64,
    tails: u64,
    blocks: u64,
    budget: u64,
}

fn split_memory(memory: u64) -> MemorySplit {
    let idle_buffers = memory / 8;
    let tails = memory / 16;
    let blocks = memory / 16;
    MemorySplit {
        idle_buffers,
        tails,
        blocks,
        budget: memory - idle_buffers - tails - blocks,
    }
}

impl Client {
    /// Finds the leader, opens a session and starts renewing it.
    ///
    /// # Errors
    /// The options are invalid, or no metadata node responds before the deadline.
    pub async fn connect(options: Options) -> Result<Self, Error> {
        let dfs = Self::connect_lazy(options).await?;
        dfs.open_session().await?;
        Ok(dfs)
    }

    /// Opens a session unless one is open.
    ///
    /// # Errors
    /// No metadata node responds before the deadline.
    pub async fn open_session(&self) -> Result<(), Error> {
        self.inner.meta.session().await.map(drop)
    }

    /// Creates a client without contacting the cluster. The first operation that needs a session (a
    /// mutation, or opening a file) opens one.
    ///
    /// # Errors
    /// The options are invalid.
    #[expect(
        clippy::unused_async,
        reason = "symmetric with connect; it spawns, so it must run on a runtime"
    )]
    pub async fn connect_lazy(options: Options) -> Result<Self, Error> {
        Self::new(options, None)
    }

    /// Creates a client that resumes the previous process's session and checkpoints its own state
    /// for the next process. The cluster is not contacted until an operation needs the session.
    ///
    /// # Errors
    /// The options are invalid.
    #[expect(
        clippy::unused_async,
        reason = "it spawns, so it must run on a runtime"
    )]
    pub async fn resume(options: Options, saved: SavedSession) -> Result<Self, Error> {
        Self::new(options, Some(saved))
    }

    fn new(options: Options, saved: Option<SavedSession>) -> Result<Self, Error> {
        let meta = MetaClient::new(options.clone(), saved)?;
        let storage = Arc::new(StoragePool::new(
            options.connect_timeout,
            options.local_host.clone(),
        ));
        let split = split_memory(options.memory_bytes);
        let inner = Arc::new(ClientInner {
            placements: Arc::new(PlacementCache::new(meta.clone(), storage.clone())),
            admin: AdminClient::new(meta.clone()),
            locks: LockClient::new(meta.clone()),
            budget: ClientMemory::new(split.budget),
            hash_pool: HashPool::new(),
            buffers: BufferPool::new(split.idle_buffers),
            tails: TailCache::new(split.tails),
            blocks: BlockCache::new(split.blocks),
            hedge_policy: HedgePolicy::default(),
            locations: LocationCache::new(),
            readers: Mutex::default(),
            writers: WriterRegistry::new(),
            reported_replicas: Mutex::new(LruCache::new(
                std::num::NonZeroUsize::new(1024).expect("not zero"),
            )),
            options,
            meta,
            storage,
        });
        inner.meta.tasks.spawn(prune_idle_readers(
            Arc::downgrade(&inner),
            inner.meta.stop.clone(),
        ));
        Ok(Self { inner })
    }

    /// Closes the session and stops all background tasks. Uncommitted writes are lost. Takes at
    /// most about 5 s.
    pub async fn close(&self) {
        let meta = &self.inner.meta;
        meta.close_session().await;
        meta.stop.cancel();
        meta.tasks.close();
        if tokio::time::timeout(CLOSE_TIMEOUT, meta.tasks.wait())
            .await
            .is_err()
        {
            tracing::info!(
                tasks = meta.tasks.len(),
                "background tasks are still running after close"
            );
        }
    }

    /// Returns the cluster settings, or the defaults if no session has been opened yet.
    #[must_use]
    pub fn settings(&self) -> ClusterSettings {
        self.inner
            .meta
            .sessions
            .cluster_info()
            .map(|info| info.settings)
            .unwrap_or_default()
    }

    /// Returns the cluster id, or zero if no session has been opened yet.
    #[must_use]
    pub fn cluster_id(&self) -> ClusterId {
        self.inner
            .meta
            .sessions
            .cluster_info()
            .map_or(ClusterId([0; 16]), |info| info.cluster_id)
    }

    /// Returns the estimate of cluster time.
    #[must_use]
    pub fn clock(&self) -> Arc<ClusterClock> {
        Arc::clone(&self.inner.meta.clock)
    }

    /// Returns the options that this client was created with.
    #[must_use]
    pub fn options(&self) -> &Options {
        &self.inner.options
    }

    /// Returns a timeout for an operation that may have to wait for all buffered data to be
    /// uploaded. Time during which a slow link is transferring that data does not count against
    /// `limit`.
    #[must_use]
    pub fn stall_timeout(&self, limit: Duration) -> StallTimeout<'_> {
        self.inner.stall_timeout(limit)
    }

    /// Returns the number of storage nodes that are being avoided after recent failures.
    #[must_use]
    pub fn avoided_nodes(&self) -> usize {
        self.inner.storage.recently_failed().len()
    }

    /// Returns the current and the peak usage of the memory budget, in bytes.
    #[must_use]
    pub fn memory_usage(&self) -> (u64, u64) {
        self.inner.budget.usage()
    }

    /// Returns the administrative API.
    #[must_use]
    pub fn admin(&self) -> &AdminClient {
        &self.inner.admin
    }

    /// Returns the file lock API.
    #[must_use]
    pub fn locks(&self) -> &LockClient {
        &self.inner.locks
    }

    /// Returns the session id for reads (0 without a session), so that the leader includes names
    /// that this client has reserved but not committed.
    fn session_id(&self) -> u64 {
        self.inner
            .meta
            .sessions
            .live_session()
            .map_or(0, |session| session.id.0)
    }

    async fn run_mutation(&self, operation: String, op: Op) -> Result<v1::MutateResponse, Error> {
        Ok(self.inner.meta.mutate(operation, op).await?.1)
    }

    /// Looks up `name` in directory `parent`.
    ///
    /// # Errors
    /// `NotFound`, `NotDirectory`, `NameTooLong`, or the deadline expired.
    pub async fn lookup(&self, parent: InodeId, name: &[u8]) -> Result<Attr, Error> {
        check_name("look up", parent, name)?;
        let request = v1::LookupRequest {
            parent: parent.0,
            name: bytes(name),
            session_id: self.session_id(),
        };
        required_attr(
            self.inner
                .meta
                .call(
                    &format!("look up {}", EntryName(parent, name)),
                    request,
                    |c, q| async move { metadata_service(c).lookup(q).await },
                )
                .await?
                .attr,
        )
    }

    /// Looks up `name` in directory `parent` as other clients see it, ignoring files that this
    /// client has not committed yet.
    ///
    /// # Errors
    /// `NotDirectory`, `NameTooLong`, or the deadline expired.
    pub async fn lookup_committed(
        &self,
        parent: InodeId,
        name: &[u8],
    ) -> Result<Option<Attr>, Error> {
        check_name("look up", parent, name)?;
        let request = v1::LookupRequest {
            parent: parent.0,
            name: bytes(name),
            session_id: 0,
        };
        match self
            .inner
            .meta
            .call(
                &format!("look up {}", EntryName(parent, name)),
                request,
                |c, q| async move { metadata_service(c).lookup(q).await },
            )
            .await
        {
            Ok(response) => required_attr(response.attr).map(Some),
            Err(error) if error.code() == ErrorCode::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns the attributes of an inode.
    ///
    /// # Errors
    /// `NotFound`, or the deadline expired.
    pub async fn getattr(&self, ino: InodeId) -> Result<Attr, Error> {
        let request = v1::GetAttrRequest {
            ino: ino.0,
            session_id: self.session_id(),
        };
        required_attr(
            self.inner
                .meta
                .call(
                    &format!("get the attributes of inode {ino}"),
                    request,
                    |c, q| async move { metadata_service(c).get_attr(q).await },
                )
                .await?
                .attr,
        )
    }

    /// Lists up to `limit` (at most 4096) directory entries after the name `after` (empty for the
    /// first page).
    ///
    /// # Errors
    /// `NotFound`, `NotDirectory`, or the deadline expired.
    pub async fn readdir(
        &self,
        ino: InodeId,
        after: &[u8],
        limit: u32,
        with_attrs: bool,
    ) -> Result<DirPage, Error> {
        let request = v1::ReadDirRequest {
            ino: ino.0,
            after: bytes(after),
            limit: limit.clamp(1, 4096),
            with_attrs,
            session_id: self.session_id(),
        };
        let page = self
            .inner
            .meta
            .call(&format!("list inode {ino}"), request, |c, q| async move {
                metadata_service(c).read_dir(q).await
            })
            .await?;
        let entries = page
            .entries
            .into_iter()
            .map(|wire: v1::DirEntry| {
                Ok::<_, Error>(DirEntry {
                    ino: InodeId(wire.ino),
                    kind: convert::kind(wire.kind)?,
                    attr: wire.attr.map(TryInto::try_into).transpose()?,
                    name: wire.name.into(),
                })
            })
            .collect::<Result<_, _>>()?;
        Ok(DirPage {
            entries,
            end: page.end,
            parent: InodeId(page.parent),
        })
    }

    /// Returns the target of a symbolic link.
    ///
    /// # Errors
    /// `NotFound`, `InvalidArgument` if the inode is not a symbolic link, or the deadline expired.
    pub async fn readlink(&self, ino: InodeId) -> Result<Vec<u8>, Error> {
        let request = v1::ReadLinkRequest { ino: ino.0 };
        let response = self
            .inner
            .meta
            .call(
                &format!("read symbolic link {ino}"),
                request,
                |c, q| async move { metadata_service(c).read_link(q).await },
            )
            .await?;
        Ok(response.target.into())
    }

    /// Returns the value of an extended attribute.
    ///
    /// # Errors
    /// `NotFound`, `NoAttribute`, or the deadline expired.
    pub async fn getxattr(&self, ino: InodeId, name: &[u8]) -> Result<Vec<u8>, Error> {
        let request = v1::GetXattrRequest {
            ino: ino.0,
            name: bytes(name),
        };
        let response = self
            .inner
            .meta
            .call(
                &format!("get attribute \"{}\" of inode {ino}", name.escape_ascii()),
                request,
                |c, q| async move { metadata_service(c).get_xattr(q).await },
            )
            .await?;
        Ok(response.value.into())
    }

    /// Returns the names of an inode's extended attributes.
    ///
    /// # Errors
    /// `NotFound`, or the deadline expired.
    pub async fn listxattr(&self, ino: InodeId) -> Result<Vec<Vec<u8>>, Error> {
        let request = v1::ListXattrRequest { ino: ino.0 };
        let response = self
            .inner
            .meta
            .call(
                &format!("list the extended attributes of inode {ino}"),
                request,
                |c, q| async move { metadata_service(c).list_xattr(q).await },
            )
            .await?;
        Ok(response.names.into_iter().map(Into::into).collect())
    }

    /// Returns the cluster's space usage and inode count.
    ///
    /// # Errors
    /// The deadline expired.
    pub async fn statfs(&self) -> Result<StatFs, Error> {
        let request = v1::StatFsRequest {};
        let response = self
            .inner
            .meta
            .call("get the space usage", request, |c, q| async move {
                metadata_service(c).stat_fs(q).await
            })
            .await?;
        Ok(StatFs {
            capacity_bytes: response.capacity_bytes,
            used_bytes: response.used_bytes,
            available_bytes: response.available_bytes,
            inodes: response.inodes,
            replication: response.replication,
        })
    }

    /// Creates a file, or returns the existing file with this name. A new file is invisible to
    /// other clients until its first commit.
    ///
    /// # Errors
    /// `AlreadyExists` (if exclusive), `NotFound`, `NotDirectory`, `NameTooLong`, or the deadline
    /// expired.
    pub async fn create(
        &self,
        parent: InodeId,
        name: &[u8],
        file: NewFile,
    ) -> Result<CreatedFile, Error> {
        check_name("create", parent, name)?;
        let NewFile {
            mode,
            uid,
            gid,
            exclusive,
        } = file;
        let operation = format!("create {}", EntryName(parent, name));
        let (response, lease) = self
            .inner
            .meta
            .acquire_lease(None, operation, |nonce| {
                Op::Create(v1::Create {
                    parent: parent.0,
                    name: bytes(name),
                    mode,
                    uid,
                    gid,
                    exclusive,
                    nonce,
                })
            })
            .await?;
        failpoint::hit(Failpoint::CreateAcknowledged);
        let attr = required_attr(response.attr)?;
        let (session, file_id) = lease.claim();
        let dir = optional_attr(response.dir);
        Ok(CreatedFile {
            attr,
            file_id,
            existed: response.existed,
            session: session.id,
            dir,
        })
    }

    /// Creates a directory.
    ///
    /// # Errors
    /// `AlreadyExists`, `NotFound`, `NotDirectory`, `NameTooLong`, or the deadline expired.
    pub async fn mkdir(
        &self,
        parent: InodeId,
        name: &[u8],
        mode: u32,
        uid: u32,
        gid: u32,
    ) -> Result<Attr, Error> {
        check_name("create directory", parent, name)?;
        let op = Op::Mkdir(v1::Mkdir {
            parent: parent.0,
            name: bytes(name),
            mode,
            uid,
            gid,
        });
        required_attr(
            self.run_mutation(format!("create directory {}", EntryName(parent, name)), op)
                .await?
                .attr,
        )
    }

    /// Creates a symbolic link.
    ///
    /// # Errors
    /// Same as [`Client::mkdir`]; also `NameTooLong` if `target` exceeds 4096 bytes.
    pub async fn symlink(
        &self,
        parent: InodeId,
        name: &[u8],
        target: &[u8],
        uid: u32,
        gid: u32,
    ) -> Result<Attr, Error> {
        check_name("create symbolic link", parent, name)?;
        let op = Op::Symlink(v1::Symlink {
            parent: parent.0,
            name: bytes(name),
            target: bytes(target),
            uid,
            gid,
        });
        required_attr(
            self.run_mutation(
                format!("create symbolic link {}", EntryName(parent, name)),
                op,
            )
            .await?
            .attr,
        )
    }

    /// Creates a FIFO, socket, device node or empty file.
    ///
    /// # Errors
    /// Same as [`Client::mkdir`].
    pub async fn mknod(
        &self,
        parent: InodeId,
        name: &[u8],
        node: MknodOptions,
    ) -> Result<Attr, Error> {
        check_name("create node", parent, name)?;
        let op = Op::Mknod(v1::Mknod {
            parent: parent.0,
            name: bytes(name),
            kind: convert::kind_to_wire(node.kind).into(),
            mode: node.mode,
            uid: node.uid,
            gid: node.gid,
            rdev: node.rdev,
        });
        required_attr(
            self.run_mutation(format!("create node {}", EntryName(parent, name)), op)
                .await?
                .attr,
        )
    }

    /// Creates a hard link.
    ///
    /// # Errors
    /// Same as [`Client::mkdir`]; also `NotPermitted` if `ino` is a directory.
    pub async fn link(&self, ino: InodeId, parent: InodeId, name: &[u8]) -> Result<Attr, Error> {
        check_name("link", parent, name)?;
        let op = Op::Link(v1::Link {
            ino: ino.0,
            parent: parent.0,
            name: bytes(name),
        });
        required_attr(
            self.run_mutation(
                format!("link inode {ino} as {}", EntryName(parent, name)),
                op,
            )
            .await?
            .attr,
        )
    }

    /// Removes a non-directory entry. Returns the inode's new attributes and, if the response
    /// includes them, the directory's. An inode with no links is deleted once it has no write
    /// lease.
    ///
    /// # Errors
    /// `NotFound`, `IsDirectory`, or the deadline expired.
    pub async fn unlink(
        &self,
        parent: InodeId,
        name: &[u8],
    ) -> Result<(Attr, Option<Attr>), Error> {
        check_name("remove", parent, name)?;
        let op = Op::Unlink(v1::Unlink {
            parent: parent.0,
            name: bytes(name),
        });
        let response = self
            .run_mutation(format!("remove {}", EntryName(parent, name)), op)
            .await?;
        Ok((required_attr(response.attr)?, optional_attr(response.dir)))
    }

    /// Removes an empty directory.
    ///
    /// # Errors
    /// `NotFound`, `NotDirectory`, `NotEmpty`, or the deadline expired.
    pub async fn rmdir(&self, parent: InodeId, name: &[u8]) -> Result<(), Error> {
        check_name("remove directory", parent, name)?;
        let op = Op::Rmdir(v1::Rmdir {
            parent: parent.0,
            name: bytes(name),
        });
        self.run_mutation(format!("remove directory {}", EntryName(parent, name)), op)
            .await
            .map(drop)
    }

    /// Renames an entry, replacing any existing entry at the new name unless `flags` forbid it.
    ///
    /// # Errors
    /// Same as rename(2) and renameat2(2).
    pub async fn rename(
        &self,
        parent: InodeId,
        name: &[u8],
        new_parent: InodeId,
        new_name: &[u8],
        flags: RenameFlags,
    ) -> Result<(), Error> {
        check_name("rename", parent, name)?;
        check_name("rename to", new_parent, new_name)?;
        let op = Op::Rename(v1::Rename {
            parent: parent.0,
            name: bytes(name),
            new_parent: new_parent.0,
            new_name: bytes(new_name),
            no_replace: flags.no_replace,
            exchange: flags.exchange,
        });
        let operation = format!(
            "rename {} to {}",
            EntryName(parent, name),
            EntryName(new_parent, new_name)
        );
        self.run_mutation(operation, op).await.map(drop)
    }

    /// Sets attributes. To change the size, use a [`crate::FileWriter`].
    ///
    /// # Errors
    /// `NotFound`, or the deadline expired.
    pub async fn setattr(&self, ino: InodeId, change: SetAttr) -> Result<Attr, Error> {
        let op = Op::SetAttr(convert::set_attr_to_wire(ino, &change));
        required_attr(
            self.run_mutation(format!("set the attributes of inode {ino}"), op)
                .await?
                .attr,
        )
    }

    /// Sets an extended attribute. With `create` it must not exist yet, and with `replace` it must
    /// exist.
    ///
    /// # Errors
    /// `AlreadyExists`, `NoAttribute`, `TooLarge`, or the deadline expired.
    pub async fn setxattr(
        &self,
        ino: InodeId,
        name: &[u8],
        value: &[u8],
        create: bool,
        replace: bool,
    ) -> Result<(), Error> {
        let op = Op::SetXattr(v1::SetXattr {
            ino: ino.0,
            name: bytes(name),
            value: bytes(value),
            create,
            replace,
        });
        self.run_mutation(
            format!("set attribute \"{}\" of inode {ino}", name.escape_ascii()),
            op,
        )
        .await
        .map(drop)
    }

    /// Removes an extended attribute.
    ///
    /// # Errors
    /// `NoAttribute`, or the deadline expired.
    pub async fn removexattr(&self, ino: InodeId, name: &[u8]) -> Result<(), Error> {
        let op = Op::RemoveXattr(v1::RemoveXattr {
            ino: ino.0,
            name: bytes(name),
        });
        self.run_mutation(
            format!(
                "remove attribute \"{}\" of inode {ino}",
                name.escape_ascii()
            ),
            op,
        )
        .await
        .map(drop)
    }

    /// Resolves a path from the root without following symbolic links.
    ///
    /// # Errors
    /// Same as [`Client::lookup`]; also `InvalidArgument` if the path contains `..`.
    pub async fn resolve(&self, path: &[u8]) -> Result<Attr, Error> {
        let operation = || format!("resolve path \"{}\"", path.escape_ascii());
        let parts = name::split(path).map_err(|code| Error::rejected(code, operation()))?;
        let Some((last, dirs)) = parts.split_last() else {
            return self.getattr(InodeId::ROOT).await;
        };
        let mut parent = InodeId::ROOT;
        for dir in dirs {
            parent = self
                .lookup(parent, dir)
                .await
                .map_err(|error| error.context(operation()))?
                .ino;
        }
        self.lookup(parent, last)
            .await
            .map_err(|error| error.context(operation()))
    }

    /// Lists up to `limit` files whose path starts with `prefix`, in byte order of their paths,
    /// starting after the path `after` (empty for the first page).
    ///
    /// # Errors
    /// The deadline expired.
    pub async fn list_files(
        &self,
        prefix: &[u8],
        after: &[u8],
        limit: u32,
    ) -> Result<FilePage, Error> {
        let request = v1::ListFilesRequest {
            prefix: bytes(prefix),
            after: bytes(after),
            limit,
        };
        let page = self
            .inner
            .meta
            .call(
                &format!("list files \"{}*\"", prefix.escape_ascii()),
                request,
                |c, q| async move { metadata_service(c).list_files(q).await },
            )
            .await?;
        Ok(FilePage {
            files: page
                .files
                .into_iter()
                .map(|wire: v1::ListedFile| {
                    Ok::<_, Error>(ListedFile {
                        path: wire.path.into(),
                        attr: required_attr(wire.attr)?,
                    })
                })
                .collect::<Result<_, _>>()?,
            end: page.end,
        })
    }

    /// Returns the attributes and layout of a file's committed version, and the addresses of the
    /// nodes in that layout.
    ///
    /// # Errors
    /// `NotFound` (also if the file has never been committed), `IsDirectory`, or the deadline
    /// expired.
    pub async fn layout(&self, ino: InodeId) -> Result<(Attr, Layout, Vec<NodeAddress>), Error> {
        let by = v1::get_file_request::By::Ino(ino.0);
        let (info, layout, nodes) = self
            .get_file(by, &format!("get the layout of inode {ino}"))
            .await?;
        Ok((required_attr(info)?, layout, nodes))
    }

    async fn get_file(
        &self,
        by: v1::get_file_request::By,
        operation: &str,
    ) -> Result<(Option<v1::Attr>, Layout, Vec<NodeAddress>), Error> {
        let request = v1::GetFileRequest { by: Some(by) };
        let response = self
            .inner
            .meta
            .call(operation, request, |c, q| async move {
                metadata_service(c).get_file(q).await
            })
            .await?;
        let layout = response
            .layout
            .ok_or_else(|| Error::rejected(ErrorCode::NotFound, operation))?;
        let (layout, nodes) = convert::layout(layout)?;
        self.inner.storage.update_nodes(nodes.clone());
        self.inner.locations.update_from(&layout);
        Ok((response.attr, layout, nodes))
    }

    /// Opens the committed version of a file for reading.
    ///
    /// # Errors
    /// Same as [`Client::layout`].
    pub async fn open_reader(&self, ino: InodeId) -> Result<FileReader, Error> {
        // Pinning the version requires a session.
        self.inner.meta.session().await?;
        let (attr, layout, _) = self.layout(ino).await?;
        let layout = Arc::new(layout);
        Ok(self.new_reader(attr, layout))
    }

    /// Opens a specific version, which need not be the current one as long as some client has it
    /// pinned. If the file has been unlinked, `last_attr` supplies all attributes except the size.
    ///
    /// # Errors
    /// `VersionDeleted` if the version has been deleted, or the deadline expired.
    pub async fn open_version(
        &self,
        file_id: FileId,
        last_attr: Attr,
    ) -> Result<FileReader, Error> {
        self.inner.meta.session().await?;
        // Pin first, so that the version cannot be deleted during the call.
        let _pin = self.pin(file_id);
        let by = v1::get_file_request::By::FileId(convert::id_bytes(file_id.as_bytes()));
        let (info, layout, _) = self
            .get_file(by, &format!("get the layout of version {file_id}"))
            .await?;
        let layout = Arc::new(layout);
        let attr = info.map_or_else(
            || {
                Ok(Attr {
                    size: layout.size(),
                    ..last_attr
                })
            },
            |wire| required_attr(Some(wire)),
        )?;
        Ok(self.new_reader(attr, layout))
    }

    /// Pins a version that this client or the previous process has open, so that it is not deleted.
    #[must_use]
    pub fn pin(&self, file_id: FileId) -> crate::VersionPin {
        self.inner.meta.sessions.pin(file_id)
    }

    fn new_reader(&self, attr: Attr, layout: Arc<Layout>) -> FileReader {
        let pin = self.inner.meta.sessions.pin(layout.file_id());
        FileReader::new(self.inner.clone(), attr, layout, pin)
    }

    /// Returns a writer for the write lease that [`Client::create`] acquired.
    ///
    /// # Errors
    /// `InvalidArgument` if the file already existed (use [`Client::open_writer`]), or
    /// `SessionExpired` if the lease's session has expired.
    pub async fn open_new_writer(&self, created: &CreatedFile) -> Result<FileWriter, Error> {
        let Some(file_id) = created.file_id else {
            let operation = format!("open existing inode {} as a new file", created.attr.ino);
            return Err(Error::rejected(ErrorCode::InvalidArgument, operation));
        };
        let session = self.inner.meta.session().await?;
        if session.id != created.session {
            let operation = format!("open new inode {} for writing", created.attr.ino);
            return Err(Error::rejected(ErrorCode::SessionExpired, operation));
        }
        let init = WriterInit {
            session,
            file_id,
            attr: created.attr.clone(),
            base: None,
            committed: false,
        };
        Ok(FileWriter::new(
            self.inner.clone(),
            self.settings().chunk_size,
            init,
        ))
    }

    /// Opens an existing file for writing. The writer starts with the committed content, or empty
    /// if `truncate` is set.
    ///
    /// # Errors
    /// `NotFound`, `IsDirectory`, or the deadline expired.
    pub async fn open_writer(&self, ino: InodeId, truncate: bool) -> Result<FileWriter, Error> {
        let operation = format!("open inode {ino} for writing");
        let (response, lease) = self
            .inner
            .meta
            .acquire_lease(None, operation, |nonce| {
                Op::OpenWrite(v1::OpenWrite { ino: ino.0, nonce })
            })
            .await?;
        self.start_writer(lease, required_attr(response.attr)?, truncate)
            .await
    }

    async fn start_writer(
        &self,
        lease: LeaseGuard,
        mut attr: Attr,
        truncate: bool,
    ) -> Result<FileWriter, Error> {
        let mut base = None;
        if !truncate && attr.size > 0 {
            let (current, layout, _) = self.layout(attr.ino).await?;
            let pin = self.inner.meta.sessions.pin(layout.file_id());
            attr = current;
            base = Some((layout, pin));
        }
        let (session, file_id) = lease.claim_required()?;
        // A file that was never committed is deleted with its last write lease, so even an empty
        // file needs a commit.
        let committed = !truncate && attr.file_id.is_some();
        let init = WriterInit {
            session,
            file_id,
            attr,
            base,
            committed,
        };
        Ok(FileWriter::new(
            self.inner.clone(),
            self.settings().chunk_size,
            init,
        ))
    }

    /// Returns the changes after `cursor` and advances the cursor. If there are no changes, waits
    /// up to `wait` (at most 1 s). `include_own` adds this client's own changes.
    ///
    /// # Errors
    /// No leader responds before `deadline`. Earlier results remain valid until they expire.
    ///
    /// # Cancel safety
    /// If the future is dropped, `cursor` is unchanged.
    pub async fn watch(
        &self,
        cursor: &mut WatchCursor,
        include_own: bool,
        wait: Duration,
        deadline: std::time::Instant,
    ) -> Result<ChangeSet, Error> {
        let meta = &self.inner.meta;
        let session = meta.session().await?;
        let request = v1::WatchRequest {
            session_id: if include_own { 0 } else { session.id.0 },
            epoch: cursor.epoch,
            seq: cursor.seq,
            wait_ms: u64::try_from(wait.as_millis()).unwrap_or(0),
        };
        // Start time of the latest attempt.
        let sent_at = Mutex::new(std::time::Instant::now());
        let response = meta
            .call_until(
                Instant::from_std(deadline),
                "watch for changes",
                request,
                |channel, request| {
                    *sent_at.lock() = std::time::Instant::now();
                    async move { metadata_service(channel).watch(request).await }
                },
            )
            .await?;
        *cursor = WatchCursor {
            epoch: response.epoch,
            seq: response.seq,
        };
        let sent_at = *sent_at.lock();
        Ok(ChangeSet {
            is_reset: response.reset,
            entries: response
                .entries
                .into_iter()
                .map(|entry| (InodeId(entry.parent), entry.name.to_vec()))
                .collect(),
            inodes: response.inodes.into_iter().map(InodeId).collect(),
            as_of: response
                .complete
                .then(|| sent_at + Duration::from_micros(response.as_of_us)),
        })
    }
}

impl ClientInner {
    /// Returns the cluster id and settings, opening a session if they are not known yet.
    pub(crate) async fn cluster_info(&self) -> Result<(ClusterId, ClusterSettings), Error> {
        if let Some(info) = self.meta.sessions.cluster_info() {
            return Ok((info.cluster_id, info.settings));
        }
        self.meta.session().await?;
        let info = self
            .meta
            .sessions
            .cluster_info()
            .ok_or(Error::Internal("a session was opened without cluster info"))?;
        Ok((info.cluster_id, info.settings))
    }

    /// See [`Client::stall_timeout`].
    pub(crate) fn stall_timeout(&self, limit: Duration) -> StallTimeout<'_> {
        StallTimeout::new(&self.storage.traffic, limit, 2 * self.budget.usage().0)
    }

    pub(crate) fn register_reader(&self, reader: &Arc<ReadPipeline>) {
        self.readers.lock().push(Arc::downgrade(reader));
    }
}

/// Periodically frees the read-ahead buffers of idle readers.
async fn prune_idle_readers(inner: Weak<ClientInner>, stop: tokio_util::sync::CancellationToken) {
    loop {
        tokio::select! {
            () = tokio::time::sleep(PRUNE_INTERVAL) => {}
            () = stop.cancelled() => return,
        }
        let Some(inner) = inner.upgrade() else {
            return;
        };
        inner.readers.lock().retain(|reader| {
            let reader = reader.upgrade();
            reader.inspect(|reader| reader.prune()).is_some()
        });
    }
}

/// Appends `len` zero bytes for a hole to `out`, without allocating them.
pub(crate) fn append_zeros(mut len: usize, out: &mut Vec<Bytes>) {
    static ZEROS: [u8; 256 << 10] = [0; 256 << 10];
    while len > 0 {
        let take = len.min(ZEROS.len());
        out.push(Bytes::from_static(&ZEROS[..take]));
        len -= take;
    }
}

impl Drop for ClientInner {
    fn drop(&mut self) {
        self.meta.stop.cancel();
    }
}

/// Formats a directory entry for error messages.
struct EntryName<'a>(InodeId, &'a [u8]);

impl fmt::Display for EntryName<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\" in inode {}", self.1.escape_ascii(), self.0)
    }
}

fn bytes(bytes: &[u8]) -> Bytes {
    Bytes::copy_from_slice(bytes)
}

/// Rejects an invalid name locally, without an RPC.
fn check_name(operation: &str, parent: InodeId, entry: &[u8]) -> Result<(), Error> {
    name::check(entry)
        .map_err(|code| Error::rejected(code, format!("{operation} {}", EntryName(parent, entry))))
}
