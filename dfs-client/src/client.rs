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
use dfs_common::{
    Attr, ChunkId, ClusterId, ErrorCode, InodeId, Layout, SetAttr, commit::NameReservation,
    id::Pin, load::LoadReport, name,
};
use dfs_proto::{
    convert::{self, NodeAddress},
    v1::{self, mutate_request::Op},
};
use dfs_rpc::{leader::metadata_service, security::Dialer, stall_timeout::StallTimeout};
use dfs_sys::failpoint::{self, Failpoint};
use lru::LruCache;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{
    ChangeSet, ClusterClock, ClusterFile, ClusterSettings, CommitMode, CommitOutcome,
    CreateOutcome, DirEntry, DirPage, Error, FilePage, InodeName, ListedFile, LockClient,
    MknodOptions, NamespaceChange, NewFile, Options, PinGuard, RenameFlags, SavedSession, StatFs,
    WatchCursor, XattrMode,
    budget::ClientMemory,
    cache::{CacheWarmup, DiskCache, DiskCacheStatus},
    file::{FileRegistry, NewFileLocation},
    hash::HashPool,
    meta_client::{MetaClient, ReserveMode, ReserveOutcome},
    placement::PlacementCache,
    read::{
        BlockCache, HedgePolicy, LocationCache, ReadAhead, ReadCounters, ReadStats,
        ShortCircuitReader,
    },
    storage_pool::StoragePool,
    types::required_attr,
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
    locks: LockClient,
    pub(crate) storage: Arc<StoragePool>,
    pub(crate) placements: PlacementCache,
    pub(crate) budget: Arc<ClientMemory>,
    pub(crate) hash_pool: HashPool,
    pub(crate) blocks: BlockCache,
    pub(crate) disk_cache: Option<DiskCache>,
    pub(crate) hedge_policy: HedgePolicy,
    pub(crate) locations: LocationCache,
    pub(crate) read_counters: ReadCounters,
    /// `None` if short-circuit reads are disabled.
    pub(crate) short_circuit: Option<Arc<ShortCircuitReader>>,
    pub(crate) readers: Mutex<Vec<Weak<ReadAhead>>>,
    pub(crate) files: FileRegistry,
    /// When each bad replica was last reported, to rate-limit corruption reports.
    pub(crate) reported_replicas: Mutex<LruCache<(ChunkId, u32), Instant>>,
}

/// The response to a layout request.
pub(crate) struct LayoutPage {
    pub(crate) attr: Attr,
    /// `None` if the file has the data version that the request excluded.
    pub(crate) layout: Option<Layout>,
    nodes: Vec<NodeAddress>,
}

/// Division of the memory limit, in bytes. The caches get small fixed shares, and the rest is the
/// budget for write buffers and read-ahead.
struct MemorySplit {
    idle_buffers: u64,
    blocks: u64,
    budget: u64,
}

fn split_memory(memory: u64) -> MemorySplit {
    let idle_buffers = memory / 8;
    let blocks = memory / 16;
    MemorySplit {
        idle_buffers,
        blocks,
        budget: memory - idle_buffers - blocks,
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
            Dialer::to_storage(&options.credentials),
            options.connect_timeout,
            options.local_host.clone(),
        ));
        let disk_cache = options
            .disk_cache
            .clone()
            .map(|cache| DiskCache::start(cache, options.memory_bytes, options.deadline))
            .transpose()?;
        let split = split_memory(options.memory_bytes);
        let inner = Arc::new(ClientInner {
            placements: PlacementCache::new(meta.clone(), storage.clone()),
            locks: LockClient::new(meta.clone()),
            budget: ClientMemory::new(split.budget, split.idle_buffers),
            hash_pool: HashPool::new(),
            blocks: BlockCache::new(split.blocks),
            disk_cache,
            hedge_policy: HedgePolicy::default(),
            locations: LocationCache::new(),
            short_circuit: options
                .short_circuit
                .then(|| Arc::new(ShortCircuitReader::new())),
            read_counters: ReadCounters::default(),
            readers: Mutex::default(),
            files: FileRegistry::default(),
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
        if let Some(reader) = inner.short_circuit.clone() {
            let stop = inner.meta.stop.clone();
            let sweep = async move { stop.run_until_cancelled(reader.close_expired()).await };
            inner.meta.tasks.spawn(sweep);
        }
        let refresh = inner.meta.clone().keep_credentials_fresh();
        inner.meta.tasks.spawn(refresh);
        Ok(Self { inner })
    }

    /// Renews the credentials if that is due, and writes them back to their file. The client does
    /// this in the background too, but a short-lived program may exit before it has finished.
    ///
    /// # Errors
    /// No leader responds within `timeout`, or it does not accept the credentials.
    pub async fn refresh_credentials(&self, timeout: Duration) -> Result<(), Error> {
        let meta = &self.inner.meta;
        let refreshed = dfs_rpc::refresh::refresh(&meta.options.credentials, &meta.leader, timeout);
        refreshed.await.map_err(|source| Error::Rpc {
            operation: "refresh the credentials".to_owned(),
            source,
        })
    }

    /// Sends `report` to the leader, which shows it in `dfsctl top`, and returns the time until the
    /// leader wants the next one. Gives up after [`Options::rpc_timeout`].
    ///
    /// # Errors
    /// No session is open, or no leader responds in time.
    pub async fn report_load(&self, report: &LoadReport) -> Result<Duration, Error> {
        let operation = "report the load";
        let meta = &self.inner.meta;
        let session = meta.sessions.live_session();
        let session =
            session.ok_or_else(|| Error::rejected(ErrorCode::SessionExpired, operation))?;
        let request = convert::load::report_to_wire(session.id, report);
        let deadline = Instant::now() + meta.options.rpc_timeout;
        // Not `call_until`, whose retries would trigger session renewals.
        let response = meta.leader.call(deadline, |channel| {
            let request = request.clone();
            async move { metadata_service(channel).report_load(request).await }
        });
        let response = response.await.map_err(|source| Error::Leader {
            operation: operation.to_owned(),
            source,
        })?;
        Ok(Duration::from_millis(response.interval_ms.into()))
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
        self.inner.settings()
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

    /// Returns the address of the metadata node that serves this client's reads. `None` without
    /// [`Options::max_staleness`], and before the first read.
    #[must_use]
    pub fn follower_read_node(&self) -> Option<String> {
        let address = self.inner.meta.follower_read_node()?;
        Some(address.to_string())
    }

    /// Returns the number of storage nodes that are being avoided after recent failures.
    #[must_use]
    pub fn avoided_nodes(&self) -> usize {
        self.inner.storage.recently_failed().len()
    }

    /// Returns where the data of this client's reads came from.
    #[must_use]
    pub fn read_stats(&self) -> ReadStats {
        self.inner.read_counters.snapshot()
    }

    /// Returns the state of the [disk cache](Options::disk_cache), if there is one.
    #[must_use]
    pub fn disk_cache_status(&self) -> Option<DiskCacheStatus> {
        self.inner.disk_cache.as_ref().map(DiskCache::status)
    }

    /// Waits until the [disk cache](Options::disk_cache) has scanned its directory and written all
    /// queued data, and returns a handle that loads files into it.
    ///
    /// # Errors
    /// [`Error::DiskCache`] if there is no disk cache, or it cannot accept data.
    pub async fn start_warmup(&self) -> Result<CacheWarmup, Error> {
        CacheWarmup::start(&self.inner).await
    }

    /// Returns the capacity of the in-memory cache of small reads and prefetched files, in bytes.
    #[must_use]
    pub fn block_cache_bytes(&self) -> u64 {
        split_memory(self.inner.options.memory_bytes).blocks
    }

    /// Returns the current and the peak usage of the memory budget, in bytes.
    #[must_use]
    pub fn memory_usage(&self) -> (u64, u64) {
        self.inner.budget.usage()
    }

    /// Returns the connection to the metadata leader, for the administrative RPCs of `dfs-control`.
    /// Not part of the SDK.
    #[doc(hidden)]
    #[must_use]
    pub fn leader(&self) -> &dfs_rpc::leader::LeaderClient {
        &self.inner.meta.leader
    }

    /// Reads whole blocks of the replica of `chunk` on `node`, given as offset and length, without
    /// caches or retries, and discards them. Returns `None` if no layout has named the node.
    pub async fn probe_replica(
        &self,
        node: dfs_common::NodeId,
        chunk: &dfs_common::ChunkRef,
        range: (u32, u32),
    ) -> Option<Result<(), Error>> {
        let storage = &self.inner.storage;
        let node = storage.get(node)?;
        let timeout = self.options().rpc_timeout;
        let read = crate::chunk::get(storage, &node, self.cluster_id(), chunk, range, timeout);
        Some(read.await.map(drop).map_err(|source| Error::Rpc {
            operation: format!("read chunk {}", chunk.id),
            source,
        }))
    }

    /// Returns the file lock API.
    #[must_use]
    pub fn locks(&self) -> &LockClient {
        &self.inner.locks
    }

    async fn change_namespace(&self, operation: String, op: Op) -> Result<NamespaceChange, Error> {
        NamespaceChange::from_wire(self.inner.meta.mutate(operation, op).await?)
    }

    async fn change_inode(&self, operation: String, op: Op) -> Result<Attr, Error> {
        required_attr(self.inner.meta.mutate(operation, op).await?.attr)
    }

    /// Looks up `name` in directory `parent`.
    ///
    /// # Errors
    /// `NotFound`, `NotDirectory`, `NameTooLong`, or the deadline expired.
    pub async fn lookup(&self, parent: InodeId, name: &[u8]) -> Result<Attr, Error> {
        check_name("look up", parent, name)?;
        if self.inner.meta.is_name_absent(parent, name) {
            let operation = format!("look up {}", EntryName(parent, name));
            return Err(Error::rejected(ErrorCode::NotFound, operation));
        }
        let request = v1::LookupRequest {
            parent: parent.0,
            name: bytes(name),
        };
        required_attr(
            self.inner
                .meta
                .read(
                    &format!("look up {}", EntryName(parent, name)),
                    request,
                    |c, q| async move { metadata_service(c).lookup(q).await },
                )
                .await?
                .attr,
        )
    }

    /// Returns the attributes of an inode.
    ///
    /// # Errors
    /// `NotFound`, or the deadline expired.
    pub async fn getattr(&self, ino: InodeId) -> Result<Attr, Error> {
        let request = v1::GetAttrRequest { ino: ino.0 };
        required_attr(
            self.inner
                .meta
                .read(
                    &format!("get the attributes of inode {ino}"),
                    request,
                    |c, q| async move { metadata_service(c).get_attr(q).await },
                )
                .await?
                .attr,
        )
    }

    /// Returns the first names of `inodes` (at most [`NAME_REQUEST_INODES_MAX`]) and of their
    /// ancestors, in no particular order. Inodes without a name are omitted, and so are names in
    /// directories that the credential may not list.
    ///
    /// # Errors
    /// There are too many inodes, or the deadline expired.
    ///
    /// [`NAME_REQUEST_INODES_MAX`]: dfs_common::name::NAME_REQUEST_INODES_MAX
    pub async fn names(&self, inodes: &[InodeId]) -> Result<Vec<InodeName>, Error> {
        let request = v1::GetNamesRequest {
            inodes: inodes.iter().map(|ino| ino.0).collect(),
        };
        let response = self
            .inner
            .meta
            .call("get the names of inodes", request, |c, q| async move {
                metadata_service(c).get_names(q).await
            })
            .await?;
        let names = response.names.into_iter().map(|entry| InodeName {
            ino: InodeId(entry.ino),
            parent: InodeId(entry.parent),
            name: entry.name.into(),
        });
        Ok(names.collect())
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
        };
        let page = self
            .inner
            .meta
            .read(&format!("list inode {ino}"), request, |c, q| async move {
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
            .read(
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
            .read(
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
            .read(
                &format!("list the extended attributes of inode {ino}"),
                request,
                |c, q| async move { metadata_service(c).list_xattr(q).await },
            )
            .await?;
        Ok(response.names.into_iter().map(Into::into).collect())
    }

    /// Returns the cluster's space usage and inode count, with the replication factor, quota and
    /// usage of the subvolume that contains `ino`.
    ///
    /// # Errors
    /// The deadline expired.
    pub async fn statfs(&self, ino: InodeId) -> Result<StatFs, Error> {
        let request = v1::StatFsRequest { ino: ino.0 };
        let response = self
            .inner
            .meta
            .read("get the space usage", request, |c, q| async move {
                metadata_service(c).stat_fs(q).await
            })
            .await?;
        Ok(StatFs {
            capacity_bytes: response.capacity_bytes,
            used_bytes: response.used_bytes,
            available_bytes: response.available_bytes,
            inodes: response.inodes,
            replication: response.replication,
            quota: response.quota.map(Into::into).unwrap_or_default(),
            usage: response.usage.map(Into::into).unwrap_or_default(),
        })
    }

    /// Reserves a name for a new file, or returns the inode that has the name. The file does not
    /// appear in lookups and listings, not even this client's, until its first commit.
    ///
    /// # Errors
    /// `AlreadyExists` (if exclusive), `NotFound`, `NotDirectory`, `NameTooLong`, `ReadOnly` in a
    /// snapshot, or the deadline expired.
    pub async fn create_file(
        &self,
        parent: InodeId,
        name: &[u8],
        file: NewFile,
    ) -> Result<CreateOutcome, Error> {
        check_name("create", parent, name)?;
        check_not_snapshot(parent)?;
        match self.reserve_file(parent, name, file).await {
            Err(error) if error.code() == ErrorCode::SessionExpired => {
                Box::pin(self.reserve_file(parent, name, file)).await
            }
            result => result,
        }
    }

    async fn reserve_file(
        &self,
        parent: InodeId,
        name: &[u8],
        file: NewFile,
    ) -> Result<CreateOutcome, Error> {
        let meta = &self.inner.meta;
        let (session, own_ino) = meta.allocate_inode().await?;
        let request = NameReservation {
            parent,
            name: name.to_vec(),
            ino: own_ino,
            mode: file.mode & 0o7777,
            uid: file.uid,
            gid: file.gid,
            umask: file.umask,
            access_acl: Vec::new(),
        };
        let mode = if file.exclusive {
            ReserveMode::Exclusive
        } else {
            ReserveMode::Shared
        };
        let reservation = match meta.reserve_name(&session, request, mode).await? {
            ReserveOutcome::Reserved(reservation) => reservation,
            ReserveOutcome::Exists(attr) => return Ok(CreateOutcome::Exists(attr)),
        };
        failpoint::hit(Failpoint::CreateAcknowledged);
        let ino = reservation.get().ino;
        let location = NewFileLocation::Named(reservation);
        let file = ClusterFile::new_uncreated(&self.inner, session, ino, file, location);
        Ok(if ino == own_ino {
            CreateOutcome::Created(file)
        } else {
            CreateOutcome::Joined(file)
        })
    }

    /// Returns a new file without a name in the subvolume of the directory `dir`, like `O_TMPFILE`.
    /// See [`ClusterFile::set_name`].
    ///
    /// # Errors
    /// `ReadOnly` in a snapshot, or the deadline expired.
    pub async fn create_unnamed(
        &self,
        dir: &Attr,
        mut file: NewFile,
    ) -> Result<ClusterFile, Error> {
        check_not_snapshot(dir.ino)?;
        // The leader maps the owner too, but this file has no reservation to learn that from.
        let identity = self.options().credentials.credential().scope.identity;
        (file.uid, file.gid) = identity.map(file.uid, file.gid);
        let (session, ino) = self.inner.meta.allocate_inode().await?;
        Ok(ClusterFile::new_uncreated(
            &self.inner,
            session,
            ino,
            file,
            NewFileLocation::Unnamed(dir),
        ))
    }

    /// Opens a regular file for reading and writing. Two files that are opened separately see each
    /// other's changes only like those of another client.
    ///
    /// # Errors
    /// `NotFound`, `IsDirectory`, `InvalidArgument` for other kinds, or the deadline expired.
    pub async fn open_file(&self, ino: InodeId) -> Result<ClusterFile, Error> {
        ClusterFile::open(&self.inner, ino).await
    }

    /// Commits several files, and returns one result for each. Their data is uploaded concurrently.
    /// The commits are applied in order, up to about a thousand per request, and each succeeds or
    /// fails on its own. See [`ClusterFile::commit`].
    pub async fn commit_files(
        &self,
        files: &[ClusterFile],
        mode: CommitMode,
    ) -> Vec<Result<CommitOutcome, Error>> {
        ClusterFile::commit_all(&self.inner, files, mode).await
    }

    /// Keeps a file from being deleted after it is unlinked, as if it were open.
    #[must_use]
    pub fn pin_inode(&self, ino: InodeId) -> PinGuard {
        self.inner.meta.sessions.pin(Pin::Inode(ino))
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
    ) -> Result<NamespaceChange, Error> {
        self.mkdir_with_umask(parent, name, mode, 0, uid, gid).await
    }

    /// Creates a directory. The bits of `umask` are cleared from `mode`, unless `parent` has a
    /// default ACL.
    ///
    /// # Errors
    /// Same as [`Client::mkdir`].
    pub async fn mkdir_with_umask(
        &self,
        parent: InodeId,
        name: &[u8],
        mode: u32,
        umask: u32,
        uid: u32,
        gid: u32,
    ) -> Result<NamespaceChange, Error> {
        check_name("create directory", parent, name)?;
        let op = Op::Mkdir(v1::Mkdir {
            parent: parent.0,
            name: bytes(name),
            mode,
            umask,
            uid,
            gid,
        });
        self.change_namespace(format!("create directory {}", EntryName(parent, name)), op)
            .await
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
    ) -> Result<NamespaceChange, Error> {
        check_name("create symbolic link", parent, name)?;
        let op = Op::Symlink(v1::Symlink {
            parent: parent.0,
            name: bytes(name),
            target: bytes(target),
            uid,
            gid,
        });
        self.change_namespace(
            format!("create symbolic link {}", EntryName(parent, name)),
            op,
        )
        .await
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
    ) -> Result<NamespaceChange, Error> {
        check_name("create node", parent, name)?;
        let op = Op::Mknod(v1::Mknod {
            parent: parent.0,
            name: bytes(name),
            kind: convert::kind_to_wire(node.kind).into(),
            mode: node.mode,
            umask: node.umask,
            uid: node.uid,
            gid: node.gid,
            rdev: node.rdev,
        });
        self.change_namespace(format!("create node {}", EntryName(parent, name)), op)
            .await
    }

    /// Creates a hard link.
    ///
    /// # Errors
    /// Same as [`Client::mkdir`]; also `NotPermitted` if `ino` is a directory.
    pub async fn link(
        &self,
        ino: InodeId,
        parent: InodeId,
        name: &[u8],
    ) -> Result<NamespaceChange, Error> {
        check_name("link", parent, name)?;
        let op = Op::Link(v1::Link {
            ino: ino.0,
            parent: parent.0,
            name: bytes(name),
        });
        self.change_namespace(
            format!("link inode {ino} as {}", EntryName(parent, name)),
            op,
        )
        .await
    }

    /// Removes a non-directory entry. A file without links stays usable wherever it is open.
    ///
    /// # Errors
    /// `NotFound`, `IsDirectory`, or the deadline expired.
    pub async fn unlink(&self, parent: InodeId, name: &[u8]) -> Result<NamespaceChange, Error> {
        check_name("remove", parent, name)?;
        let op = Op::Unlink(v1::Unlink {
            parent: parent.0,
            name: bytes(name),
        });
        self.change_namespace(format!("remove {}", EntryName(parent, name)), op)
            .await
    }

    /// Removes an empty directory.
    ///
    /// # Errors
    /// `NotFound`, `NotDirectory`, `NotEmpty`, or the deadline expired.
    pub async fn rmdir(&self, parent: InodeId, name: &[u8]) -> Result<NamespaceChange, Error> {
        check_name("remove directory", parent, name)?;
        let op = Op::Rmdir(v1::Rmdir {
            parent: parent.0,
            name: bytes(name),
        });
        self.change_namespace(format!("remove directory {}", EntryName(parent, name)), op)
            .await
    }

    /// Removes a directory with everything in it, atomically and in constant time. The tree becomes
    /// one trash entry, whose id is the inode number of the directory.
    ///
    /// # Errors
    /// `NotFound`, `NotDirectory`, `NotPermitted` if the tree contains a subvolume,
    /// `PermissionDenied` for a credential that is mapped to an identity, or the deadline expired.
    pub async fn remove_tree(
        &self,
        parent: InodeId,
        name: &[u8],
    ) -> Result<NamespaceChange, Error> {
        check_name("remove tree", parent, name)?;
        let op = Op::RemoveTree(v1::RemoveTree {
            parent: parent.0,
            name: bytes(name),
        });
        self.change_namespace(format!("remove tree {}", EntryName(parent, name)), op)
            .await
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
    ) -> Result<NamespaceChange, Error> {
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
        self.change_namespace(operation, op).await
    }

    /// Sets attributes. To change the size, use [`ClusterFile::truncate`].
    ///
    /// # Errors
    /// `NotFound`, or the deadline expired.
    pub async fn setattr(&self, ino: InodeId, change: SetAttr) -> Result<Attr, Error> {
        let op = Op::SetAttr(convert::set_attr_to_wire(ino, &change));
        self.change_inode(format!("set the attributes of inode {ino}"), op)
            .await
    }

    /// Sets an extended attribute. Setting an access ACL also changes the mode.
    ///
    /// # Errors
    /// `AlreadyExists`, `NoAttribute`, `TooLarge`, `InvalidArgument` for an invalid ACL, or the
    /// deadline expired.
    pub async fn setxattr(
        &self,
        ino: InodeId,
        name: &[u8],
        value: &[u8],
        mode: XattrMode,
    ) -> Result<Attr, Error> {
        let op = Op::SetXattr(v1::SetXattr {
            ino: ino.0,
            name: bytes(name),
            value: bytes(value),
            create: mode == XattrMode::Create,
            replace: mode == XattrMode::Replace,
        });
        self.change_inode(
            format!("set attribute \"{}\" of inode {ino}", name.escape_ascii()),
            op,
        )
        .await
    }

    /// Removes an extended attribute.
    ///
    /// # Errors
    /// `NoAttribute`, or the deadline expired.
    pub async fn removexattr(&self, ino: InodeId, name: &[u8]) -> Result<Attr, Error> {
        let op = Op::RemoveXattr(v1::RemoveXattr {
            ino: ino.0,
            name: bytes(name),
        });
        self.change_inode(
            format!(
                "remove attribute \"{}\" of inode {ino}",
                name.escape_ascii()
            ),
            op,
        )
        .await
    }

    /// Restores the trash entry `id` as the new file `name` in `parent`.
    ///
    /// # Errors
    /// `NotFound` if the entry is not in the trash or `parent` does not exist, `AlreadyExists` if
    /// the name is taken, or the deadline expired.
    pub async fn restore_from_trash(
        &self,
        id: InodeId,
        parent: InodeId,
        name: &[u8],
    ) -> Result<Attr, Error> {
        let operation = format!("restore trash entry {id}");
        let name = name.to_vec().into();
        let op = Op::Restore(v1::Restore {
            id: id.0,
            parent: parent.0,
            name,
        });
        self.change_inode(operation, op).await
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
            .read(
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

    /// Returns a file's committed attributes, up to `limit` (at most 4096) of its extents from
    /// `offset` on, and the addresses of their nodes. The next page starts at [`Layout::end`].
    ///
    /// # Errors
    /// Same as [`Client::open_file`].
    pub async fn layout(
        &self,
        ino: InodeId,
        offset: u64,
        limit: u32,
    ) -> Result<(Attr, Layout, Vec<NodeAddress>), Error> {
        let page = self.inner.get_layout(ino, offset, limit, None).await?;
        let layout = page.layout.ok_or(Error::MissingField { field: "layout" })?;
        Ok((page.attr, layout, page.nodes))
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
        let session = meta.session_for_read().await?;
        let request = v1::WatchRequest {
            session_id: if include_own { 0 } else { session.id.0 },
            epoch: cursor.epoch,
            seq: cursor.seq,
            wait_ms: u64::try_from(wait.as_millis()).unwrap_or(0),
        };
        // Start time of the latest attempt.
        let sent_at = Mutex::new(std::time::Instant::now());
        let response = meta
            .read_until(
                Instant::from_std(deadline),
                wait,
                "watch for changes",
                request,
                |channel, request| {
                    *sent_at.lock() = std::time::Instant::now();
                    async move { metadata_service(channel).watch(request).await }
                },
            )
            .await?;
        if response.reset {
            meta.report_to_new_leader();
        }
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
    /// See [`Client::settings`].
    pub(crate) fn settings(&self) -> ClusterSettings {
        let info = self.meta.sessions.cluster_info();
        info.map(|info| info.settings).unwrap_or_default()
    }

    /// Fetches a page of a layout, and records the node addresses in it.
    pub(crate) async fn get_layout(
        &self,
        ino: InodeId,
        offset: u64,
        limit: u32,
        unless_data_version: Option<u64>,
    ) -> Result<LayoutPage, Error> {
        let request = v1::GetLayoutRequest {
            ino: ino.0,
            offset,
            limit: limit.clamp(1, 4096),
            unless_data_version,
        };
        let response = self
            .meta
            .read(
                &format!("get the layout of inode {ino}"),
                request,
                |c, q| async move { metadata_service(c).get_layout(q).await },
            )
            .await?;
        let attr = required_attr(response.attr)?;
        if unless_data_version == Some(attr.data_version) {
            return Ok(LayoutPage {
                attr,
                layout: None,
                nodes: Vec::new(),
            });
        }
        let layout = response
            .layout
            .filter(|layout| (layout.start..layout.end).contains(&offset))
            .ok_or(Error::MissingField { field: "layout" })?;
        let (layout, nodes) = convert::layout(layout)?;
        self.storage.update_nodes(nodes.clone());
        self.locations.update_from(&layout);
        Ok(LayoutPage {
            attr,
            layout: Some(layout),
            nodes,
        })
    }

    /// Awaits `work`, which waits for uploads or commits that have no deadline of their own. Returns
    /// `None` if the caller's deadline ends the wait.
    pub(crate) async fn within_deadline<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let mut work = std::pin::pin!(work);
        // Most writes never wait, and need no timer.
        if let Some(output) = futures::future::poll_immediate(&mut work).await {
            return Some(output);
        }
        loop {
            match self
                .stall_timeout(self.options.deadline)
                .wait(&mut work)
                .await
            {
                Ok(output) => return Some(output),
                Err(_) if self.meta.waits_past_deadline() => {}
                Err(_) => return None,
            }
        }
    }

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

    pub(crate) fn register_reader(&self, reader: &Arc<ReadAhead>) {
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
        inner.storage.close_unused_connections();
        inner.readers.lock().retain(|reader| {
            let reader = reader.upgrade();
            reader.inspect(|reader| reader.prune()).is_some()
        });
    }
}

impl Drop for ClientInner {
    fn drop(&mut self) {
        self.meta.stop.cancel();
    }
}

/// Formats a directory entry for error messages.
pub(crate) struct EntryName<'a>(pub(crate) InodeId, pub(crate) &'a [u8]);

impl fmt::Display for EntryName<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\" in inode {}", self.1.escape_ascii(), self.0)
    }
}

fn bytes(bytes: &[u8]) -> Bytes {
    Bytes::copy_from_slice(bytes)
}

/// Rejects a change of an inode in a snapshot locally, before it needs any state or RPC.
pub(crate) fn check_not_snapshot(ino: InodeId) -> Result<(), Error> {
    if ino.is_snapshot() {
        return Err(Error::rejected(ErrorCode::ReadOnly, "modify a snapshot"));
    }
    Ok(())
}

/// Rejects a change of the content of an existing file early, if its commit would be rejected.
pub(crate) fn check_modifiable(attr: &Attr) -> Result<(), Error> {
    check_not_snapshot(attr.ino)?;
    if attr.write_once {
        let operation = "modify an existing file under the write-once policy";
        return Err(Error::rejected(ErrorCode::NotPermitted, operation));
    }
    Ok(())
}

/// Rejects an invalid name locally, without an RPC.
pub(crate) fn check_name(operation: &str, parent: InodeId, entry: &[u8]) -> Result<(), Error> {
    name::check(entry)
        .map_err(|code| Error::rejected(code, format!("{operation} {}", EntryName(parent, entry))))
}
