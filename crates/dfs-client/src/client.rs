//! The client handle: connecting, namespace operations, and opening files.
//!
//! Namespace operations address inodes by number. Each is sent to the leader and retried until its
//! deadline. Mutations are applied exactly once.
//!
//! With [`Client::write_behind`], the client can instead *log* a change: it reports success at
//! once, queues the change in an in-memory write-behind log, and sends it to the leader later. *The
//! log* in this file is that queue.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use dfs_os::failpoint::{self, Failpoint};
use dfs_proto::{
    UnaryRequest,
    convert::{self, NodeAddress},
    space::SpacePool,
    v1::{self, list_files_request::Depth, mutate_request::Op},
};
use dfs_rpc::{
    security::Dialer,
    stall_timeout::{StallTimeout, TimeoutError},
};
use dfs_types::{
    Attr, ChunkRef, ClusterId, ErrorCode, FileKind, InodeId, Layout, NodeId, SetAttr,
    credential::IdentityMapping, id::Pin, load::LoadReport, name,
};
use tokio::time::Instant;

use crate::{
    CacheWarmup, ClusterClock, ClusterFile, ClusterSettings, CommitMode, CommitOutcome, DirEntry,
    DirPage, Error, FileLayout, FilePage, GrantKeeper, InodeName, LeaseHolder, ListDepth,
    ListQuery, ListedFile, LockClient, LookupIntent, MetadataCache, MknodOptions, NamespaceChange,
    NewFile, Options, PathLookup, PinGuard, ReadStats, RenameFlags, SavedSession, StatFs,
    XattrMode,
    base::{budget::ClientMemory, hash::HashPool, tasks},
    connection::{
        meta_client::{MetaClient, Retry, Route},
        storage_pool::StoragePool,
    },
    coordination::{
        renewal,
        reservation::{Reservation, ReserveOutcome},
    },
    data::{
        read::{ChunkFetcher, ChunkLocator, ChunkReader, ReadCounters},
        write::{ChunkWriter, charge_space},
    },
    file,
    file::{FileContext, SharedFileState},
    state::{
        disk_cache::{DiskCache, DiskCacheStatus},
        metadata_cache::CacheTicket,
    },
    types::{EntryName, check_name, check_not_snapshot, required_attr},
    write_behind::{ChangeLog, CommitCallback, LogObserver, LogSender},
};

/// Result of [`Client::create_file`].
#[derive(Clone, Debug)]
pub enum CreateOutcome {
    /// The name is reserved for a new file.
    Created(ClusterFile),
    /// Another creator has reserved the name and not committed yet. This file has that creator's
    /// inode number, mode and owner, so the commits of both merge.
    Joined(ClusterFile),
    /// The name exists, and refers to this inode, which may be of any kind.
    Exists(Attr),
}

/// How the destination of a restore from the trash was determined.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RestoreDestination {
    /// It is the path that the entry had. The cluster checks that no other user has redirected that
    /// path, for example by taking the name of a deleted directory in `/tmp`.
    FormerPath,
    /// The user has named another place.
    Chosen,
}

/// A connection to one cluster, with one session. Clones are cheap and share all state.
#[derive(Clone)]
pub struct Client {
    inner: Arc<ClientInner>,
}

struct ClientInner {
    locks: LockClient,
    log: Arc<ChangeLog>,
    storage: Arc<StoragePool>,
    fetcher: Arc<ChunkFetcher>,
    read_counters: Arc<ReadCounters>,
    /// Stops the background tasks when the client and all its files are dropped.
    files: Arc<FileContext>,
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
        self.meta().session().await.map(drop)
    }

    /// Creates a client without contacting the cluster. The first operation that needs a session (a
    /// mutation, or opening a file) opens one.
    ///
    /// # Errors
    /// The options are invalid.
    pub async fn connect_lazy(options: Options) -> Result<Self, Error> {
        Self::start(options, None).await
    }

    /// Creates a client that resumes the previous process's session and saves its own state
    /// for the next process. The cluster is not contacted until an operation needs the session.
    ///
    /// # Errors
    /// The options are invalid.
    pub async fn resume(options: Options, saved: SavedSession) -> Result<Self, Error> {
        Self::start(options, Some(saved)).await
    }

    /// Creates the client. Contacts the cluster only if the certificate has expired: an
    /// administrator may have allowed its renewal, which must then precede the first request.
    async fn start(options: Options, saved: Option<SavedSession>) -> Result<Self, Error> {
        let credentials = &options.credentials;
        let is_expired = credentials.expires_ns() < credentials.cluster_time_ns();
        let client = Self::new(options, saved, None)?;
        if is_expired {
            // A failure is ignored, because the first request will fail with the same error.
            let renewal = client.refresh_credentials(client.options().rpc_timeout);
            drop(Box::pin(renewal).await);
        }
        Ok(client)
    }

    /// Creates a client for other credentials, which has its own session and connections, but takes
    /// its write buffers and read-ahead from the memory budget of this one. A server that acts for
    /// many users thus has one limit. [`Options::memory_bytes`] of the new client only sizes its
    /// caches. Does not contact the cluster.
    ///
    /// # Errors
    /// The options are invalid.
    pub fn with_shared_memory(&self, options: Options) -> Result<Self, Error> {
        Self::new(options, None, Some(self.inner.files.shared().clone()))
    }

    fn new(
        options: Options,
        saved: Option<SavedSession>,
        shared: Option<SharedFileState>,
    ) -> Result<Self, Error> {
        let meta = MetaClient::new(options, saved)?;
        let options = meta.options();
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
        let shared = shared.unwrap_or_else(|| {
            SharedFileState::new(ClientMemory::new(split.budget, split.idle_buffers))
        });
        let hash_pool = HashPool::new();
        let read_counters = Arc::new(ReadCounters::default());
        let locator = Arc::new(ChunkLocator::new(meta.clone(), storage.clone()));
        let fetcher = Arc::new(ChunkFetcher::start(
            meta.clone(),
            storage.clone(),
            locator.clone(),
            hash_pool.clone(),
            read_counters.clone(),
        ));
        let reader = ChunkReader::new(
            fetcher.clone(),
            split.blocks,
            disk_cache,
            read_counters.clone(),
        );
        let writer = ChunkWriter::new(
            meta.clone(),
            storage.clone(),
            shared.memory().clone(),
            hash_pool,
        );
        let files = FileContext::start(meta.clone(), shared, locator, reader, writer);
        meta.tasks()
            .spawn_until_stopped(Box::pin(storage.clone().close_unused_connections()));
        renewal::start(&meta);
        let inner = Arc::new(ClientInner {
            log: Arc::new(ChangeLog::new(meta.clone())),
            locks: LockClient::new(meta),
            storage,
            fetcher,
            read_counters,
            files,
        });
        Ok(Self { inner })
    }

    pub(crate) fn meta(&self) -> &Arc<MetaClient> {
        self.inner.files.meta()
    }

    pub(crate) fn locator(&self) -> &ChunkLocator {
        self.inner.files.locator()
    }

    #[cfg_attr(
        not(feature = "snapshot-stream"),
        allow(dead_code, reason = "only that feature uses it")
    )]
    pub(crate) fn reader(&self) -> &ChunkReader {
        self.inner.files.reader()
    }

    #[cfg_attr(
        not(feature = "snapshot-stream"),
        allow(dead_code, reason = "only that feature uses it")
    )]
    pub(crate) fn storage(&self) -> &StoragePool {
        &self.inner.storage
    }

    pub(crate) fn writer(&self) -> &ChunkWriter {
        self.inner.files.writer()
    }

    /// Renews the credentials if that is due, and writes them back to their file. The client does
    /// this in the background too, but a short-lived program may exit before it has finished.
    ///
    /// # Errors
    /// No leader responds within `timeout`, or it does not accept the credentials.
    pub async fn refresh_credentials(&self, timeout: Duration) -> Result<(), Error> {
        let refreshed =
            dfs_rpc::refresh::refresh(&self.options().credentials, self.leader(), timeout);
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
        let meta = self.meta();
        let session = meta.sessions().live_session();
        let session =
            session.ok_or_else(|| Error::rejected(ErrorCode::SessionExpired, operation))?;
        let request = || convert::load::report_to_wire(session.id(), report);
        let retry = Retry::Until(Instant::now() + self.options().rpc_timeout);
        let response = meta
            .call(Route::Periodic, retry, operation, request)
            .await?;
        Ok(Duration::from_millis(response.interval_ms.into()))
    }

    /// Closes the session and stops all background tasks. Uncommitted writes are lost. Takes at
    /// most about 5 s.
    pub async fn close(&self) {
        self.meta().close_session().await;
        tasks::stop_and_wait(self.meta().tasks()).await;
    }

    /// Returns the cluster settings, or the defaults if no session has been opened yet.
    #[must_use]
    pub fn settings(&self) -> ClusterSettings {
        self.meta().settings()
    }

    /// Returns the cluster id, or zero if no session has been opened yet.
    #[must_use]
    pub fn cluster_id(&self) -> ClusterId {
        self.meta()
            .sessions()
            .cluster_info()
            .map_or(ClusterId([0; 16]), |info| info.cluster_id)
    }

    /// Returns this client's estimate of the cluster's clock, from which the leader takes
    /// timestamps.
    #[must_use]
    pub fn clock(&self) -> Arc<ClusterClock> {
        self.meta().clock().clone()
    }

    /// Returns the options that this client was created with.
    #[must_use]
    pub fn options(&self) -> &Options {
        self.meta().options()
    }

    /// Returns a timeout for an operation that may have to wait for all buffered data to be
    /// uploaded. Time during which a slow link is transferring that data does not count against
    /// `limit`.
    #[must_use]
    pub fn stall_timeout(&self, limit: Duration) -> StallTimeout<'_> {
        self.writer().stall_timeout(limit)
    }

    /// Returns whether a large commit of any file has made progress within the last
    /// [`Options::deadline`]. Saving the data of a failed file also counts as progress, and so does
    /// an upload that advances in the queue of a busy storage node.
    #[must_use]
    pub fn is_any_commit_advancing(&self) -> bool {
        self.meta().is_any_commit_advancing()
    }

    /// Awaits `work`, which may wait for the uploads and commits of any file.
    ///
    /// # Errors
    /// A [`Self::stall_timeout`] of `limit` has expired while no commit was advancing.
    pub async fn wait_for_commits<T>(
        &self,
        limit: Duration,
        work: impl Future<Output = T>,
    ) -> Result<T, TimeoutError> {
        let mut work = std::pin::pin!(work);
        loop {
            match self.stall_timeout(limit).wait(&mut work).await {
                Err(_) if self.is_any_commit_advancing() => {}
                outcome => return outcome,
            }
        }
    }

    /// Returns the address of the metadata node that serves this client's reads. `None` without
    /// [`Options::max_staleness`], and before the first read.
    #[must_use]
    pub fn follower_read_node(&self) -> Option<String> {
        let address = self.meta().follower_read_node()?;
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
        self.inner
            .files
            .reader()
            .disk_cache()
            .map(DiskCache::status)
    }

    /// Waits until the [disk cache](Options::disk_cache) has scanned its directory and written all
    /// queued data, and returns a handle that loads files into it.
    ///
    /// # Errors
    /// [`Error::DiskCache`] if there is no disk cache, or it cannot accept data.
    pub async fn start_warmup(&self) -> Result<CacheWarmup, Error> {
        CacheWarmup::start(self.inner.files.clone(), self.inner.fetcher.clone()).await
    }

    /// Returns the capacity of the in-memory cache of small reads and prefetched files, in bytes.
    #[must_use]
    pub fn block_cache_bytes(&self) -> u64 {
        split_memory(self.options().memory_bytes).blocks
    }

    /// Returns the current and the peak usage of the memory budget, in bytes.
    #[must_use]
    pub fn memory_usage(&self) -> (u64, u64) {
        self.inner.files.memory().usage()
    }

    /// Returns the connection to the metadata leader, for the administrative RPCs of
    /// `dfs-admin-client`. Not part of the SDK.
    #[doc(hidden)]
    #[must_use]
    pub fn leader(&self) -> &dfs_rpc::leader::LeaderClient {
        self.meta().leader()
    }

    /// Reads `range` (an offset and a length, in whole checksum blocks) of the replica of `chunk`
    /// on `node`, without caches or retries, and discards the data. Returns `None` if the node's
    /// address is unknown, because no file layout has named the node.
    pub async fn probe_replica(
        &self,
        node: NodeId,
        chunk: &ChunkRef,
        range: (u32, u32),
    ) -> Option<Result<(), Error>> {
        let storage = &self.inner.storage;
        let node = storage.get(node)?;
        let timeout = self.options().rpc_timeout;
        let read =
            crate::connection::chunk::get(storage, &node, self.cluster_id(), chunk, range, timeout);
        Some(read.await.map(drop).map_err(|source| Error::Rpc {
            operation: format!("read chunk {}", chunk.id),
            source,
        }))
    }

    /// Makes the cluster's health checks say that the mount which this client serves must be
    /// mounted again.
    pub fn report_remount_needed(&self) {
        self.meta().health().set_needs_remount();
        self.meta().sessions().renew_now();
    }

    /// Returns the file lock API.
    #[must_use]
    pub fn locks(&self) -> &LockClient {
        &self.inner.locks
    }

    /// Makes this client cache names, attributes and layouts until the returned `LeaseHolder` is
    /// dropped. A client must have only one at a time.
    ///
    /// The cache is coherent: the leader recalls what another client is about to change. With
    /// [`Options::max_staleness`] there are no leases, and results are cached for `timeout`
    /// instead. A `timeout` of zero disables the cache. It takes up to a quarter of
    /// [`Options::memory_bytes`] in addition.
    #[must_use]
    pub fn cache_metadata(&self, timeout: Duration) -> LeaseHolder {
        LeaseHolder::new(self.meta().clone(), timeout)
    }

    /// Enables write-behind until the returned `LogSender` is dropped: the client completes changes
    /// locally and queues them in a log, instead of waiting for the leader. A client must have only
    /// one `LogSender` at a time, and its [`LogSender::run`] must be running.
    ///
    /// The client logs a change only if it has exclusive leases on the directories involved, so
    /// that it can decide the outcome alone. Those leases need [`Self::cache_metadata`]. Other
    /// clients still see every change that has returned, because the leader recalls the log before
    /// it answers them. Returns `None` if the credential is read-only or has its user ids mapped.
    #[must_use]
    pub fn write_behind(&self, observer: Arc<dyn LogObserver>) -> Option<LogSender> {
        let scope = self.options().credentials.credential().scope;
        let may_log = scope.identity == IdentityMapping::Trusted && !scope.read_only;
        may_log.then(|| LogSender::new(self.inner.log.clone(), self.inner.files.clone(), observer))
    }

    /// Makes this client save the uncommitted data of a [failed](ClusterFile#failure) file, in the
    /// background and through an outage of any length. It becomes the trash entry
    /// `NAME.uncommitted-ID`, with each written range at its offset and holes elsewhere.
    ///
    /// Nothing is saved if the file has no name. Ranges that were cloned from other files are left
    /// out.
    pub fn enable_salvage(&self) {
        self.inner.files.enable_salvage();
    }

    /// Waits until the data of all failed files is in the trash, or cannot be saved.
    ///
    /// # Errors
    /// The deadline expired. The data is still being saved.
    pub async fn wait_for_salvage(&self) -> Result<(), Error> {
        let files = &self.inner.files;
        let is_advancing = || self.meta().is_any_commit_advancing();
        // The data is lost when the caller exits, so wait for the whole deadline even if the
        // cluster has too few nodes for a write.
        let saved =
            files
                .writer()
                .within_deadline(files.wait_for_salvage(), is_advancing, |_, _| false);
        saved.await.map_err(|error| {
            error.to_error(self.meta(), "save uncommitted data to the trash".to_owned())
        })
    }

    /// Waits until all changes that are in the write-behind log now are durable or lost.
    /// [`Self::check_log`] reports a loss.
    ///
    /// # Errors
    /// The deadline expired. The changes stay in the log.
    pub async fn drain_log(&self) -> Result<(), Error> {
        self.meta().drain_log().await
    }

    /// Checks that no change in the write-behind log has been lost.
    ///
    /// # Errors
    /// A change has been lost. All changes of names and attributes then fail too, until
    /// [`Self::acknowledge_log_failure`] is called.
    pub fn check_log(&self) -> Result<(), Error> {
        self.meta().log().check()
    }

    /// Returns whether the cluster or the quota is known to be so full that a write of `bytes` to
    /// the file with the attributes `attr` might be refused. Sends no request.
    #[must_use]
    pub fn is_short_of_space(&self, attr: &Attr, bytes: u64) -> bool {
        let space = self.meta().sessions().space();
        space.may_refuse(attr.subvolume, bytes)
    }

    /// Keeps the client's space grant (space that the leader has promised in advance) for the file
    /// with the attributes `attr`, even while nothing is written. Writes can then continue while
    /// the leader is unavailable.
    #[must_use]
    pub fn keep_space_for(&self, attr: &Attr) -> GrantKeeper {
        self.meta().sessions().space().keep(attr.subvolume)
    }

    /// Like [`Self::check_log`], but allows changes again.
    ///
    /// # Errors
    /// A change has been lost. Only the first call after the loss returns the error.
    pub fn acknowledge_log_failure(&self) -> Result<(), Error> {
        self.inner.log.acknowledge_failure()
    }

    /// Records that the process whose session this client resumes has lost logged changes.
    pub fn inherit_log_failure(&self) {
        self.meta().log().replace_failure(Some(Error::LogLost));
        self.meta().sessions().renew_now();
    }

    /// Puts the first commit of a small file into the write-behind log if that is possible, and
    /// returns whether it did. The file's name is then visible to this client.
    ///
    /// `on_commit` is called only if the commit is logged. It returns the callback that receives
    /// the commit's result, and must not call the client.
    ///
    /// # Errors
    /// The log has stayed full until the deadline.
    pub async fn commit_behind(
        &self,
        file: &ClusterFile,
        on_commit: impl FnOnce() -> CommitCallback,
    ) -> Result<bool, Error> {
        self.inner.log.log_commit(file, on_commit).await
    }

    /// Returns the cached names and attributes, which this client may use without a request.
    #[must_use]
    pub fn metadata_cache(&self) -> &MetadataCache {
        self.meta().cache()
    }

    async fn query<Q: UnaryRequest>(
        &self,
        operation: &str,
        request: impl Fn() -> Q + Sync,
    ) -> Result<Q::Response, Error> {
        let meta = self.meta();
        meta.call(Route::Read, Retry::UntilDeadline, operation, request)
            .await
    }

    /// Puts `op` into the write-behind log if that is possible, and otherwise sends it to the
    /// leader.
    async fn change_namespace(&self, operation: String, op: Op) -> Result<NamespaceChange, Error> {
        let log = &self.inner.log;
        let logged = match &op {
            Op::Mkdir(op) => {
                log.log_creation(InodeId(op.parent), |decision, ino| decision.mkdir(op, ino))
                    .await?
            }
            Op::Symlink(op) => {
                log.log_creation(InodeId(op.parent), |decision, ino| {
                    decision.symlink(op, ino)
                })
                .await?
            }
            Op::Link(op) => log.log(|decision| decision.link(op)).await?,
            Op::Unlink(op) => {
                log.log_removal((InodeId(op.parent), &op.name), |decision| {
                    decision.unlink(op)
                })
                .await?
            }
            Op::Rmdir(op) => {
                log.log_removal((InodeId(op.parent), &op.name), |decision| {
                    decision.rmdir(op)
                })
                .await?
            }
            Op::Rename(op) => log.log(|decision| decision.rename(op)).await?,
            _ => None,
        };
        if let Some(change) = logged {
            return Ok(change);
        }

        NamespaceChange::from_wire(self.meta().mutate(operation, op).await?)
    }

    async fn change_inode(&self, operation: String, op: Op) -> Result<Attr, Error> {
        required_attr(self.meta().mutate(operation, op).await?.attr)
    }

    /// Sends a read whose response will be cached. Returns the response, and the ticket that the
    /// cache needs to tell whether the response is still current.
    ///
    /// `inodes` lists the inodes whose attributes are in a response. If the write-behind log has a
    /// change to one of them, the log is drained and the read is repeated.
    async fn cached_read<Q: UnaryRequest>(
        &self,
        operation: &str,
        request: impl Fn() -> Q + Sync,
        inodes: impl Fn(&Q::Response) -> Vec<u64>,
    ) -> (CacheTicket, Result<Q::Response, Error>) {
        let meta = self.meta();
        let send = || async {
            let ticket = meta.cache().ticket();
            let route = Route::CachedRead(ticket.holder());
            (
                ticket,
                meta.call(route, Retry::UntilDeadline, operation, &request)
                    .await,
            )
        };
        let (ticket, response) = send().await;
        let is_outdated = meta.log().is_enabled()
            && response.as_ref().is_ok_and(|response| {
                meta.cache()
                    .may_lack_changes(ticket, inodes(response).into_iter().map(InodeId))
            });
        if !is_outdated {
            return (ticket, response);
        }
        match meta.drain_log().await {
            Ok(()) => send().await,
            Err(error) => (ticket, Err(error)),
        }
    }

    /// Looks up `name` in directory `parent`.
    ///
    /// # Errors
    /// `NotFound`, `NotDirectory`, `NameTooLong`, or the deadline expired.
    pub async fn lookup(&self, parent: InodeId, name: &[u8]) -> Result<Attr, Error> {
        self.lookup_for(parent, name, LookupIntent::Unknown).await
    }

    /// Like [`Self::lookup`]. In a directory that many clients change, `intent` lets the leader add
    /// what the caller needs next, such as the file's layout. That saves a request if the client
    /// [caches](Self::cache_metadata) metadata.
    ///
    /// # Errors
    /// Same as [`Self::lookup`].
    pub async fn lookup_for(
        &self,
        parent: InodeId,
        name: &[u8],
        intent: LookupIntent,
    ) -> Result<Attr, Error> {
        check_name("look up", parent, name)?;
        let operation = format!("look up {}", EntryName(parent, name));
        let cache = self.metadata_cache();
        if let Some(found) = cache.lookup(parent, name) {
            return found.ok_or_else(|| Error::rejected(ErrorCode::NotFound, operation));
        }
        let request = || v1::LookupRequest {
            parent: parent.0,
            name: bytes(name),
            intent: intent.to_wire().into(),
            ..Default::default()
        };
        self.meta()
            .drain_log_if(|table| table.is_name_logged(parent, name))
            .await?;
        let inodes =
            |response: &v1::AttrResponse| response.attr.iter().map(|attr| attr.ino).collect();
        let (ticket, response) = self.cached_read(&operation, request, inodes).await;
        let response = response.inspect_err(|error| {
            if error.code() == ErrorCode::NotFound {
                cache.insert_lookup(ticket, (parent, name), None, false);
            }
        })?;
        let attr = response.attr.map(Attr::try_from).transpose()?;
        let found = attr.as_ref().map(|attr| (attr, response.lease));
        cache.insert_lookup(ticket, (parent, name), found, response.is_name_leased);
        if let Some(leases) = response.brief {
            cache.insert_brief_lookup(ticket, (parent, name), attr.as_ref(), leases);
        }
        if let (Some(attr), Some(layout)) = (&attr, response.layout) {
            self.locator().cache_layout(attr.clone(), layout)?;
        }
        attr.ok_or_else(|| Error::rejected(ErrorCode::NotFound, operation))
    }

    /// Looks up `names` as consecutive components of a path below `parent`, with one request
    /// per 64. Follows no symbolic link. With `xattr_prefix`, also returns those extended
    /// attributes of the last component whose names start with it, as of the same instant as its
    /// attributes.
    ///
    /// # Errors
    /// `InvalidArgument` or `NameTooLong` for an invalid name, `PermissionDenied` if a directory
    /// may not be searched or the extended attributes may not be read, or the deadline expired.
    pub async fn lookup_path(
        &self,
        mut parent: InodeId,
        names: &[&[u8]],
        xattr_prefix: Option<&[u8]>,
    ) -> Result<PathLookup, Error> {
        self.drain_log().await?;
        let mut lookup = PathLookup::default();
        for batch in names.chunks(name::LOOKUP_NAMES_MAX) {
            for name in batch {
                check_name("look up", parent, name)?;
            }
            let operation = format!("look up {}", EntryName(parent, &batch.join(&b'/')));
            let is_last = lookup.attrs.len() + batch.len() == names.len();
            let request = || v1::LookupPathRequest {
                xattr_prefix: bytes(xattr_prefix.filter(|_| is_last).unwrap_or_default()),
                parent: parent.0,
                names: batch.iter().map(|name| bytes(name)).collect(),
            };
            let meta = self.meta();
            let call = meta.call(Route::Read, Retry::UntilDeadline, &operation, request);
            let found = match call.await {
                Err(error) if error.code() == ErrorCode::NotFound => break,
                response => response?,
            };
            let is_complete = found.attrs.len() == batch.len();
            lookup.expire_after_s = found.expire_after_s;
            for attr in found.attrs.into_iter().take(batch.len()) {
                lookup.attrs.push(Attr::try_from(attr)?);
            }
            for v1::Xattr { name, value } in found.xattrs {
                lookup.xattrs.insert(name.into(), value.into());
            }
            match lookup.attrs.last() {
                Some(last) if is_complete && last.kind == FileKind::Directory => parent = last.ino,
                Some(_) | None => break,
            }
        }
        Ok(lookup)
    }

    /// Returns the attributes of an inode.
    ///
    /// # Errors
    /// `NotFound`, or the deadline expired.
    pub async fn getattr(&self, ino: InodeId) -> Result<Attr, Error> {
        let cache = self.metadata_cache();
        if let Some(cached) = cache.attr(ino) {
            return Ok(cached.value);
        }
        let request = || v1::GetAttrRequest { ino: ino.0 };
        let operation = format!("get the attributes of inode {ino}");
        self.meta().drain_log_of(ino).await?;
        let (ticket, response) = self.cached_read(&operation, request, |_| Vec::new()).await;
        let response = response?;
        let attr = required_attr(response.attr)?;
        cache.insert_attr(ticket, &attr, response.lease);
        if response.brief.is_some_and(|leases| leases.permissions) {
            cache.insert_permissions(ticket, &attr);
        }
        Ok(attr)
    }

    /// Checks that the metadata nodes respond. Bypasses the cache.
    ///
    /// # Errors
    /// The credential is rejected, or the deadline expired.
    pub async fn ping(&self) -> Result<(), Error> {
        let ino = InodeId::ROOT;
        let operation = format!("get the attributes of inode {ino}");
        let request = || v1::GetAttrRequest { ino: ino.0 };
        self.query(&operation, request).await.map(drop)
    }

    /// Returns one name for each of `inodes` (at most [`NAME_REQUEST_INODES_MAX`]) and for each of
    /// their ancestors, in no particular order. Inodes without a name are omitted, and so are names
    /// in directories that the credential may not list.
    ///
    /// # Errors
    /// There are too many inodes, or the deadline expired.
    ///
    /// [`NAME_REQUEST_INODES_MAX`]: dfs_types::name::NAME_REQUEST_INODES_MAX
    pub async fn names(&self, inodes: &[InodeId]) -> Result<Vec<InodeName>, Error> {
        let request = || v1::GetNamesRequest {
            inodes: inodes.iter().map(|ino| ino.0).collect(),
        };
        let call = self.meta().call(
            Route::Leader,
            Retry::UntilDeadline,
            "get the names of inodes",
            request,
        );
        let response = call.await?;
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
        let limit = limit.clamp(1, 4096);
        let cache = self.metadata_cache();
        if let Some(page) = cache.page(ino, after, limit as usize, with_attrs) {
            return Ok(page);
        }
        let request = || v1::ReadDirRequest {
            ino: ino.0,
            after: bytes(after),
            limit,
            with_attrs,
        };
        let operation = format!("list inode {ino}");
        self.meta().drain_log_of(ino).await?;
        let inodes = |response: &v1::ReadDirResponse| {
            let attrs = response
                .entries
                .iter()
                .filter_map(|entry| entry.attr.as_ref());
            attrs.map(|attr| attr.ino).collect()
        };
        let (ticket, response) = self.cached_read(&operation, request, inodes).await;
        let response = response?;
        let leases: Vec<u64> = response.entries.iter().map(|entry| entry.lease).collect();
        let entries = response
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
        let page = DirPage {
            entries,
            end: response.end,
            parent: InodeId(response.parent),
        };
        cache.insert_page(ticket, (ino, after), &page, &leases, response.is_leased);
        Ok(page)
    }

    /// Returns the target of a symbolic link.
    ///
    /// # Errors
    /// `NotFound`, `InvalidArgument` if the inode is not a symbolic link, or the deadline expired.
    pub async fn readlink(&self, ino: InodeId) -> Result<Vec<u8>, Error> {
        let request = || v1::ReadLinkRequest { ino: ino.0 };
        self.meta().drain_log_of(ino).await?;
        let operation = format!("read symbolic link {ino}");
        let response = self.query(&operation, request).await?;
        Ok(response.target.into())
    }

    /// Returns the value of an extended attribute.
    ///
    /// # Errors
    /// `NotFound`, `NoAttribute`, or the deadline expired.
    pub async fn getxattr(&self, ino: InodeId, name: &[u8]) -> Result<Vec<u8>, Error> {
        self.meta().getxattr(ino, name).await
    }

    /// Returns the names of an inode's extended attributes.
    ///
    /// # Errors
    /// `NotFound`, or the deadline expired.
    pub async fn listxattr(&self, ino: InodeId) -> Result<Vec<Vec<u8>>, Error> {
        self.meta().listxattr(ino).await
    }

    /// Returns the names and values of an inode's extended attributes, sorted by name.
    ///
    /// # Errors
    /// `NotFound`, `NoAttribute` if one is removed meanwhile, or the deadline expired.
    pub async fn xattrs(&self, ino: InodeId) -> Result<Vec<(Vec<u8>, Vec<u8>)>, Error> {
        let mut xattrs = Vec::new();
        for name in self.listxattr(ino).await? {
            let value = self.getxattr(ino, &name).await?;
            xattrs.push((name, value));
        }
        xattrs.sort_unstable();
        Ok(xattrs)
    }

    /// Returns the cluster's space usage and inode count, with the replication factor, quota and
    /// usage of the subvolume that contains `ino`.
    ///
    /// # Errors
    /// The deadline expired.
    pub async fn statfs(&self, ino: InodeId) -> Result<StatFs, Error> {
        let ino = self
            .metadata_cache()
            .inspect(|table| table.created_ancestor(ino));
        let request = || v1::StatFsRequest { ino: ino.0 };
        let response = self.query("get the space usage", request).await?;
        Ok(StatFs {
            capacity_bytes: response.capacity_bytes,
            used_bytes: response.used_bytes,
            backup_bytes: response.backup_bytes,
            available_bytes: response.available_bytes,
            inodes: response.inodes,
            replication: response.replication,
            erasure: response.erasure.map(TryInto::try_into).transpose()?,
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
        let reservation = match Reservation::for_new_file(self.meta(), parent, name, file).await? {
            ReserveOutcome::Reserved(reservation) => reservation,
            ReserveOutcome::Exists(attr) => return Ok(CreateOutcome::Exists(attr)),
        };
        failpoint::hit(Failpoint::CreateAcknowledged);
        let is_joined = reservation.is_joined();
        let pool = SpacePool {
            kind: v1::SpaceKind::Inodes,
            subvolume: reservation.inherited().subvolume,
        };
        // If the file was joined, the first creator of the name has already counted the inode
        // against the quota.
        let inodes = u64::from(!is_joined);
        let charge = charge_space(self.meta(), pool, inodes, async { Ok(()) }).await?;
        let file = ClusterFile::new_named(&self.inner.files, reservation, charge);
        Ok(if is_joined {
            CreateOutcome::Joined(file)
        } else {
            CreateOutcome::Created(file)
        })
    }

    /// Returns a new file without a name in the subvolume of the directory `dir`, like `O_TMPFILE`.
    /// See [`ClusterFile::set_name`] and [`ClusterFile::publish`].
    ///
    /// # Errors
    /// `ReadOnly` in a snapshot, or the deadline expired.
    pub async fn create_unnamed(
        &self,
        dir: &Attr,
        mut file: NewFile,
    ) -> Result<ClusterFile, Error> {
        check_not_snapshot(dir.ino)?;
        // If the credential maps user ids, a named file learns its mapped owner from the leader's
        // name reservation. This file has no reservation, so apply the mapping here.
        let identity = self.options().credentials.credential().scope.identity;
        (file.uid, file.gid) = identity.map(file.uid, file.gid);
        ClusterFile::new_unnamed(&self.inner.files, dir, file).await
    }

    /// Opens a regular file for reading and writing. If a file is opened twice, the two
    /// `ClusterFile`s see each other's changes only as they would see those of another client.
    ///
    /// # Errors
    /// `NotFound`, `IsDirectory`, `InvalidArgument` for other kinds, or the deadline expired.
    pub async fn open_file(&self, ino: InodeId) -> Result<ClusterFile, Error> {
        ClusterFile::open(&self.inner.files, ino).await
    }

    /// Returns the layouts of `inodes`, with one request per 256 that are not cached. Omits inodes
    /// that do not exist, are not regular files, may not be read, or have more than 8 extents.
    ///
    /// # Errors
    /// The deadline expired.
    pub async fn small_layouts(&self, inodes: &[InodeId]) -> Result<Vec<FileLayout>, Error> {
        self.locator().small_layouts(inodes).await
    }

    /// Loads the data of small `files` into the block cache, in few requests. Best effort: a later
    /// read fetches whatever is missing. The data should fit into [`Client::block_cache_bytes`].
    pub async fn prefetch_data(&self, files: &[FileLayout]) {
        self.inner.files.reader().prefetch(files).await;
    }

    /// Commits several files, and returns one result for each. Their data is uploaded concurrently.
    /// The commits are applied in order, up to about a thousand per request, and each succeeds or
    /// fails on its own. See [`ClusterFile::commit`].
    pub async fn commit_files(
        &self,
        files: &[ClusterFile],
        mode: CommitMode,
    ) -> Vec<Result<CommitOutcome, Error>> {
        file::commit_files(&self.inner.files, files, mode).await
    }

    /// Keeps a file from being deleted after it is unlinked, as if it were open.
    #[must_use]
    pub fn pin_inode(&self, ino: InodeId) -> PinGuard {
        self.meta().sessions().pin(Pin::Inode(ino))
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
        self.unlink_as(parent, name, 0).await
    }

    /// Like [`Self::unlink`], on behalf of the user `caller_uid`.
    ///
    /// # Errors
    /// Also `NotPermitted` if the sticky bit of a directory protects an entry from that user.
    pub async fn unlink_as(
        &self,
        parent: InodeId,
        name: &[u8],
        caller_uid: u32,
    ) -> Result<NamespaceChange, Error> {
        check_name("remove", parent, name)?;
        let op = Op::Unlink(v1::Unlink {
            parent: parent.0,
            name: bytes(name),
            caller_uid,
            ..v1::Unlink::default()
        });
        self.change_namespace(format!("remove {}", EntryName(parent, name)), op)
            .await
    }

    /// Like [`Self::unlink`], but only if the name refers to the inode `expected`, and that inode
    /// has not changed since `expected` was read.
    ///
    /// # Errors
    /// Also `PreconditionFailed`.
    pub async fn unlink_unchanged(
        &self,
        parent: InodeId,
        name: &[u8],
        expected: &Attr,
    ) -> Result<NamespaceChange, Error> {
        check_name("remove", parent, name)?;
        let op = Op::Unlink(v1::Unlink {
            parent: parent.0,
            name: bytes(name),
            caller_uid: 0,
            expected_ino: expected.ino.0,
            expected_generation: expected.generation,
        });
        // Never logged, because only the state machine evaluates the condition.
        let operation = format!("remove {}", EntryName(parent, name));
        NamespaceChange::from_wire(self.meta().mutate(operation, op).await?)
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
            ..v1::Rmdir::default()
        });
        self.change_namespace(format!("remove directory {}", EntryName(parent, name)), op)
            .await
    }

    /// Like [`Self::rmdir`], on behalf of the user `caller_uid`. It also removes a directory that
    /// has an S3 lifecycle rule, and ends the rule, if the credential may change the rules of the
    /// bucket.
    ///
    /// # Errors
    /// Also `NotPermitted` if the sticky bit of a directory protects an entry from that user.
    pub async fn rmdir_as(
        &self,
        parent: InodeId,
        name: &[u8],
        caller_uid: u32,
    ) -> Result<NamespaceChange, Error> {
        check_name("remove directory", parent, name)?;
        let op = Op::Rmdir(v1::Rmdir {
            parent: parent.0,
            name: bytes(name),
            caller_uid,
            ends_rule: self.meta().rmdir_ends_rules(),
            ..v1::Rmdir::default()
        });
        self.change_namespace(format!("remove directory {}", EntryName(parent, name)), op)
            .await
    }

    /// Like [`Self::rmdir`], but only if the name refers to the directory `expected`, and that
    /// directory has not changed since `expected` was read. No mount may have it as its root, open
    /// or in its cache.
    ///
    /// # Errors
    /// Also `PreconditionFailed`.
    pub async fn rmdir_unchanged(
        &self,
        parent: InodeId,
        name: &[u8],
        expected: &Attr,
    ) -> Result<NamespaceChange, Error> {
        check_name("remove directory", parent, name)?;
        let op = Op::Rmdir(v1::Rmdir {
            parent: parent.0,
            name: bytes(name),
            caller_uid: 0,
            expected_ino: expected.ino.0,
            expected_generation: expected.generation,
            ..v1::Rmdir::default()
        });
        // Never logged, because only the state machine evaluates the condition.
        let operation = format!("remove directory {}", EntryName(parent, name));
        NamespaceChange::from_wire(self.meta().mutate(operation, op).await?)
    }

    /// Removes `subdirectories`, given by parent and name with the innermost first, and then the
    /// directory `name`. Their S3 lifecycle rules end with them. If one of them cannot be removed,
    /// nothing changes.
    ///
    /// # Errors
    /// Same as [`Self::rmdir`], for any of the directories. `NotPermitted` for an administrator's
    /// subvolume or a rule that the credential may not change. `InvalidArgument` for more than
    /// 2,048 subdirectories, or if a metadata node still runs release 0.3.0.
    pub async fn rmdir_with_rules(
        &self,
        parent: InodeId,
        name: &[u8],
        subdirectories: &[(InodeId, Vec<u8>)],
    ) -> Result<NamespaceChange, Error> {
        check_name("remove directory", parent, name)?;
        let subdirectories = subdirectories
            .iter()
            .map(|(parent, name)| v1::Subdirectory {
                parent: parent.0,
                name: bytes(name),
            });
        let op = Op::Rmdir(v1::Rmdir {
            parent: parent.0,
            name: bytes(name),
            ends_rule: true,
            subdirectories: subdirectories.collect(),
            ..v1::Rmdir::default()
        });
        // Never logged, because a logged change removes one directory and ends no rule.
        let operation = format!("remove directory {}", EntryName(parent, name));
        NamespaceChange::from_wire(self.meta().mutate(operation, op).await?)
    }

    /// Removes a directory with everything in it, atomically and in constant time. The tree becomes
    /// one trash entry, whose id is the inode number of the directory.
    ///
    /// # Errors
    /// `NotFound`, `NotDirectory`, `NotPermitted` if the tree contains an administrator's subvolume
    /// or an S3 lifecycle rule that the credential may not change,
    /// `PermissionDenied` for a credential whose user ids are mapped, or the deadline expired.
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
        self.rename_as(parent, name, new_parent, new_name, flags, 0)
            .await
    }

    /// Like [`Self::rename`], on behalf of the user `caller_uid`.
    ///
    /// # Errors
    /// Also `NotPermitted` if the sticky bit of a directory protects an entry from that user.
    pub async fn rename_as(
        &self,
        parent: InodeId,
        name: &[u8],
        new_parent: InodeId,
        new_name: &[u8],
        flags: RenameFlags,
        caller_uid: u32,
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
            whiteout: flags.whiteout.map(|(uid, gid)| v1::Whiteout { uid, gid }),
            caller_uid,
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
        if let Some(attr) = self
            .inner
            .log
            .log(|decision| decision.setattr(ino, &change))
            .await?
        {
            return Ok(attr);
        }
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
        self.meta().setxattr(ino, name, value, mode).await
    }

    /// Removes an extended attribute.
    ///
    /// # Errors
    /// `NoAttribute`, or the deadline expired.
    pub async fn removexattr(&self, ino: InodeId, name: &[u8]) -> Result<Attr, Error> {
        self.meta().removexattr(ino, name).await
    }

    /// Restores the trash entry `id` as the new file `name` in `parent`.
    ///
    /// # Errors
    /// `NotFound` if the entry is not in the trash or `parent` does not exist, `AlreadyExists` if
    /// the name is taken, `PermissionDenied` if another user may have redirected the former path,
    /// or the deadline expired.
    pub async fn restore_from_trash(
        &self,
        id: InodeId,
        parent: InodeId,
        name: &[u8],
        destination: RestoreDestination,
    ) -> Result<Attr, Error> {
        let operation = format!("restore trash entry {id}");
        let name = name.to_vec().into();
        let op = Op::Restore(v1::Restore {
            id: id.0,
            parent: parent.0,
            name,
            is_relocation: destination == RestoreDestination::Chosen
                && self.meta().knows_relocations(),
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
        if parts.is_empty() {
            return self.getattr(InodeId::ROOT).await;
        }
        let found = self.lookup_path(InodeId::ROOT, &parts, None).await;
        let mut attrs = found.map_err(|error| error.context(operation()))?.attrs;
        let is_complete = attrs.len() == parts.len();
        match attrs.pop() {
            Some(attr) if is_complete => Ok(attr),
            Some(attr) if attr.kind != FileKind::Directory => {
                Err(Error::rejected(ErrorCode::NotDirectory, operation()))
            }
            Some(_) | None => Err(Error::rejected(ErrorCode::NotFound, operation())),
        }
    }

    /// Lists a page of the entries whose path starts with a prefix, in byte order of their paths.
    /// Omits the entries of directories that the credential may not read.
    ///
    /// # Errors
    /// `PermissionDenied` if the prefix is outside the subtree of the credential, or the deadline
    /// expired.
    pub async fn list_files(&self, query: ListQuery<'_>) -> Result<FilePage, Error> {
        self.drain_log().await?;
        let depth = match query.depth {
            ListDepth::Files => Depth::Files,
            ListDepth::Tree => Depth::Tree,
            ListDepth::Directory => Depth::Directory,
        };
        let request = || v1::ListFilesRequest {
            prefix: bytes(query.prefix),
            after: bytes(query.after),
            limit: query.limit,
            depth: depth.into(),
            xattr_name: bytes(query.xattr.unwrap_or_default()),
        };
        let operation = format!("list files \"{}*\"", query.prefix.escape_ascii());
        let page = self.query(&operation, request).await?;
        Ok(FilePage {
            files: page
                .files
                .into_iter()
                .map(|wire: v1::ListedFile| {
                    Ok::<_, Error>(ListedFile {
                        path: wire.path.into(),
                        attr: required_attr(wire.attr)?,
                        xattr: wire.xattr.map(Into::into),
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
        let page = self.locator().layout_page(ino, offset, limit, None).await?;
        let layout = page.layout.ok_or(Error::MissingField { field: "layout" })?;
        Ok((page.attr, layout, page.nodes))
    }
}

fn bytes(bytes: &[u8]) -> Bytes {
    Bytes::copy_from_slice(bytes)
}
