//! An encrypted repository of backups, in a directory or an S3 bucket.
//!
//! Apart from one object that reserves disk space, a repository has three kinds of objects. No
//! object is ever modified.
//!
//! - `packs/RUN-N` is a sequence of *blobs*, each encrypted and authenticated on its own. A blob is
//!   a piece of a file, or a node of a *catalog*: the tree with all metadata of one backup. Backups
//!   share the blobs that have not changed, but any backup can be deleted without affecting the
//!   others.
//! - `index/N` is one version of the index, which lists the backups and the *runs*: the operations
//!   that currently use the repository. The version with the highest number is the current one. A
//!   change creates the next number with a conditional write, so changes are serialized without
//!   locks, and their safety does not depend on clocks or timeouts.
//! - `suspects/RUN-N` is an empty marker, which says that a read of that pack has failed. Every
//!   later [`check`] reads the pack. The marker need not be authenticated, because a forged marker
//!   endangers no data, and a lost marker only delays the detection of the damage.
//!
//! An index or a node with an unknown field is refused, because the field may refer to blobs that a
//! prune must keep, or to attributes that a restore must set.

mod access;
mod catalog;
mod maintenance;
mod pack;
#[cfg(test)]
mod tests;
mod tree;
mod verification;
mod walk;
mod writer;

use std::{
    collections::BTreeSet,
    io,
    num::NonZeroUsize,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use dfs_proto::{codec::had_unknown_fields, v1};
use futures::TryStreamExt as _;
use lru::LruCache;
use object_store::{ObjectMeta, ObjectStore, ObjectStoreExt as _, PutMode, path::Path};
use parking_lot::Mutex;
use prost::Message;
use tokio::{sync::OnceCell, task::JoinSet, time::timeout};

use self::pack::PackId;
pub use self::{
    access::{RepositoryAccess, RepositoryKey},
    maintenance::{PruneStats, Retention, expired_backups, prune},
    verification::{CheckStats, Damage, PackSample, check, damaged_backups},
};
pub(crate) use self::{
    maintenance::discard_partial_backup,
    verification::{DamagedBlobs, read_selection},
    walk::{CatalogWalk, FileLoss, WalkStep},
    writer::{BackupWriter, SnapshotFiles},
};

/// The most file data in one blob. A blob is read and freed as a whole.
pub(crate) const BLOB_BYTES_MAX: usize = 1 << 20;

/// The placeholder for an extent that the backup could not read from the cluster. No pack has this
/// name, so a reader of any release treats the file as damaged.
const SKIPPED_BLOB: v1::BlobRef = v1::BlobRef {
    run: 0,
    pack: 0,
    offset: 0,
    length: 0,
};

/// The start of an index, with the version of the format. The id of the key follows.
const INDEX_MAGIC: &[u8; 12] = b"dfs-backup-1";
/// The number of index versions that are kept, so that a listing that races with changes still
/// finds a version.
const INDEX_VERSIONS: usize = 8;
/// Maximum number of attempts to read or change the index while other processes change it.
const UPDATE_ATTEMPTS_MAX: u32 = 100;
/// The time in which the store must return the index.
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);
/// An object of [`RESERVE_BYTES`], which a prune deletes if a full disk has no room for the next
/// index.
const RESERVE_OBJECT: &str = "reserve";
const RESERVE_BYTES: usize = 1 << 20;
/// Small blobs are read and cached in aligned windows of this size, because the neighboring blobs
/// are usually needed next.
const WINDOW_BYTES: u32 = 512 << 10;
/// Maximum size of a small blob. Each window extends into the next by this much, so that a small
/// blob lies wholly in the window in which it starts.
const SMALL_BLOB_BYTES: u32 = 64 << 10;
const CACHED_WINDOWS: NonZeroUsize = NonZeroUsize::new(64).expect("not zero");
const CACHED_NODES: NonZeroUsize = NonZeroUsize::new(1024).expect("not zero");

/// A failure of a repository.
#[derive(Debug, thiserror::Error)]
#[error("repository {url}: {problem}")]
pub struct RepositoryError {
    url: String,
    problem: RepositoryProblem,
}

impl RepositoryError {
    fn new(url: &str, problem: RepositoryProblem) -> Self {
        let url = url.to_owned();
        Self { url, problem }
    }

    /// What has happened.
    #[must_use]
    pub fn problem(&self) -> &RepositoryProblem {
        &self.problem
    }

    /// Whether stored data is damaged, so that repeating the operation cannot help.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        matches!(
            self.problem,
            RepositoryProblem::DamagedPack { .. }
                | RepositoryProblem::DamagedFile(_)
                | RepositoryProblem::DamagedIndex { .. }
                | RepositoryProblem::InvalidCatalog(_)
        )
    }
}

/// The cause of a [`RepositoryError`].
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum RepositoryProblem {
    #[error("expected file:///DIRECTORY or s3://BUCKET/PREFIX")]
    InvalidUrl,
    #[error("there is none; check the URL, and that its disk is mounted")]
    Missing,
    #[error(
        "it has not responded for {} s; check its server or disk, and the network",
        OPEN_TIMEOUT.as_secs()
    )]
    Unresponsive,
    #[error("it was created with another key")]
    WrongKey,
    #[error("a later release has written it; upgrade this program")]
    NewerFormat,
    #[error(
        "the server ignores conditional writes (If-None-Match), without which a prune is not safe"
    )]
    NoConditionalWrites,
    #[error("{object} is damaged or missing; `dfsctl backup verify` lists the affected files")]
    DamagedPack { object: String },
    #[error("cannot restore the selection: {0}; choose another backup with --id")]
    DamagedFile(String),
    #[error(
        "{object} is damaged; an earlier version is read instead, and if changes fail, deleting the damaged \
         versions returns to it"
    )]
    DamagedIndex { object: String },
    #[error("its catalog does not match the snapshot: {0}; run `dfsctl backup create --full`")]
    InvalidCatalog(&'static str),
    #[error(
        "another process has taken over, or has pruned what this one needs; run the command again"
    )]
    Superseded,
    #[error("{0}")]
    NotFound(String),
    #[error("{}", access::describe_store_error(.0))]
    Store(Box<object_store::Error>),
}

/// The newest version of the index that can be read.
struct IndexVersion {
    /// The highest version number that exists, even if that version is damaged.
    number: u64,
    index: v1::RepositoryIndex,
    /// The newest version, if that is damaged.
    damaged: Option<Path>,
    /// The number of damaged versions that are newer than `index`.
    skipped: usize,
    /// The versions that are no longer needed.
    expired: Vec<Path>,
}

/// A cached window of a pack. Concurrent readers share one request for it.
type SharedWindow = Arc<OnceCell<Bytes>>;

/// An open repository.
pub struct Repository {
    url: String,
    store: Arc<dyn ObjectStore>,
    /// The local path, unless the repository is in an S3 bucket.
    directory: Option<PathBuf>,
    key: RepositoryKey,
    windows: Mutex<LruCache<(PackId, u32), SharedWindow>>,
    nodes: Mutex<LruCache<v1::BlobRef, Arc<v1::CatalogNode>>>,
    /// The packs that this process has failed to read. They are also kept in memory, because no
    /// marker can be written to a read-only repository.
    suspects: Mutex<BTreeSet<PackId>>,
    uploaded_bytes: AtomicU64,
}

impl Repository {
    /// Opens a repository that exists.
    ///
    /// # Errors
    /// It is unreachable or does not exist, or the key is wrong.
    pub async fn open(access: &RepositoryAccess) -> Result<Self, RepositoryError> {
        let repository = Self::connect(access)?;
        // The timeout of a store request is minutes long, to allow for the upload of a pack.
        // Without this shorter limit, a transfer to an unresponsive server would appear to be
        // running for all that time.
        let read = timeout(OPEN_TIMEOUT, repository.read_index()).await;
        read.map_err(|_| repository.error(RepositoryProblem::Unresponsive))??;
        Ok(repository)
    }

    /// Creates an empty repository. If another process creates it first, opens that repository.
    ///
    /// # Errors
    /// The store is unreachable, lacks conditional writes, or has the packs of an earlier
    /// repository.
    pub async fn create(access: &RepositoryAccess) -> Result<Self, RepositoryError> {
        access.create_directory()?;
        let repository = Self::connect(access)?;
        if !repository.list("packs").await?.is_empty() {
            let object = "index/".to_owned();
            return Err(repository.error(RepositoryProblem::DamagedIndex { object }));
        }
        let probe = Path::from(format!("probe-{:016x}", rand::random::<u64>()));
        repository.put_new(&probe, Bytes::from_static(b"1")).await?;
        let is_overwritten = repository.put_new(&probe, Bytes::from_static(b"2")).await?;
        repository.delete(&probe).await?;
        if is_overwritten {
            return Err(repository.error(RepositoryProblem::NoConditionalWrites));
        }
        repository
            .write_index(1, &v1::RepositoryIndex::default())
            .await?;
        repository.read_index().await?;
        repository.create_reserve().await;
        Ok(repository)
    }

    fn connect(access: &RepositoryAccess) -> Result<Self, RepositoryError> {
        Ok(Self {
            url: access.url().to_owned(),
            store: access.connect()?,
            directory: access.directory().map(PathBuf::from),
            key: access.key().clone(),
            windows: Mutex::new(LruCache::new(CACHED_WINDOWS)),
            nodes: Mutex::new(LruCache::new(CACHED_NODES)),
            suspects: Mutex::default(),
            uploaded_bytes: AtomicU64::new(0),
        })
    }

    /// The URL, without a final slash.
    #[must_use]
    pub fn url(&self) -> &str {
        &self.url
    }

    /// The complete backups, in the order of their completion.
    ///
    /// # Errors
    /// No version of the index can be read.
    pub async fn backups(&self) -> Result<Vec<v1::StoredBackup>, RepositoryError> {
        Ok(self.read_index().await?.index.backups)
    }

    /// Returns an error that describes the newest version of the index, if that version is damaged.
    /// Readers then use the newest intact version. The next change is based on that version too,
    /// but fails if more than one newer version is damaged.
    ///
    /// # Errors
    /// No version of the index can be read.
    pub async fn index_damage(&self) -> Result<Option<RepositoryError>, RepositoryError> {
        Ok(self
            .read_index()
            .await?
            .damaged
            .map(|path| self.damaged_index(&path)))
    }

    /// Makes the backups with `tokens` part of the history of the directory `source`.
    pub(crate) async fn reassign(
        &self,
        tokens: &[u64],
        source: &Bytes,
    ) -> Result<(), RepositoryError> {
        self.update(|index| {
            for backup in &mut index.backups {
                if tokens.contains(&backup.token) {
                    backup.source.clone_from(source);
                }
            }
            Ok(())
        })
        .await
    }

    /// The bytes of all objects that this process has begun to write.
    pub(crate) fn uploaded_bytes(&self) -> u64 {
        self.uploaded_bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn error(&self, problem: RepositoryProblem) -> RepositoryError {
        RepositoryError::new(&self.url, problem)
    }

    fn store_error(&self, error: object_store::Error) -> RepositoryError {
        self.error(RepositoryProblem::Store(Box::new(error)))
    }

    fn damaged_index(&self, path: &Path) -> RepositoryError {
        let object = path.to_string();
        self.error(RepositoryProblem::DamagedIndex { object })
    }

    fn damaged_pack(&self, pack: PackId) -> RepositoryError {
        let object = pack.path().to_string();
        self.error(RepositoryProblem::DamagedPack { object })
    }

    // Objects

    async fn list(&self, prefix: &str) -> Result<Vec<ObjectMeta>, RepositoryError> {
        let listed = self.store.list(Some(&prefix.into())).try_collect().await;
        listed.map_err(|error| self.store_error(error))
    }

    /// Reads an object, or returns `None` if it does not exist. After a media error of a local
    /// disk, returns empty content, which the caller then treats as damage.
    async fn get(&self, path: &Path) -> Result<Option<Bytes>, RepositoryError> {
        match async { self.store.get(path).await?.bytes().await }.await {
            Ok(bytes) => Ok(Some(bytes)),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) if access::is_media_error(&error) => Ok(Some(Bytes::new())),
            Err(error) => Err(self.store_error(error)),
        }
    }

    /// Returns `false` if the object exists.
    async fn put_new(&self, path: &Path, bytes: Bytes) -> Result<bool, RepositoryError> {
        self.uploaded_bytes
            .fetch_add(bytes.len() as u64, Ordering::Relaxed);
        match self
            .store
            .put_opts(path, bytes.into(), PutMode::Create.into())
            .await
        {
            Ok(_) => Ok(true),
            Err(object_store::Error::AlreadyExists { .. }) => Ok(false),
            Err(error) => Err(self.store_error(error)),
        }
    }

    /// Starts to write a pack.
    fn upload(&self, uploads: &mut JoinSet<object_store::Result<()>>, pack: PackId, bytes: Bytes) {
        self.uploaded_bytes
            .fetch_add(bytes.len() as u64, Ordering::Relaxed);
        let store = Arc::clone(&self.store);
        uploads.spawn(async move { store.put(&pack.path(), bytes.into()).await.map(drop) });
    }

    async fn delete(&self, path: &Path) -> Result<(), RepositoryError> {
        let mut result = self.store.delete(path).await;
        // MinIO closes a connection after it has refused a conditional write. `object_store` does
        // not repeat a deletion that was sent on such a connection, although that is harmless.
        if matches!(result, Err(object_store::Error::Generic { .. })) {
            result = self.store.delete(path).await;
        }
        match result {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(self.store_error(error)),
        }
    }

    /// Lists the temporary files that a local store writes packs to, and omits from its listings. A
    /// process that ends during an upload leaves one behind.
    async fn list_partial_packs(&self) -> Result<Vec<(PackId, PathBuf)>, RepositoryError> {
        let mut found = Vec::new();
        let Some(directory) = &self.directory else {
            return Ok(found);
        };
        let listed = async {
            let mut entries = tokio::fs::read_dir(directory.join("packs")).await?;
            while let Some(entry) = entries.next_entry().await? {
                if let Some((name, _)) = entry.file_name().to_string_lossy().split_once('#')
                    && let Some(pack) = PackId::parse(&format!("packs/{name}").into())
                {
                    found.push((pack, entry.path()));
                }
            }
            Ok(())
        };
        self.unless_absent(listed.await)?;
        Ok(found)
    }

    /// Converts the result of an operation on a local file that need not exist.
    fn unless_absent(&self, result: io::Result<()>) -> Result<(), RepositoryError> {
        match result {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(self.store_error(access::file_system_error(error)))
            }
            _ => Ok(()),
        }
    }

    /// Creates the reserve unless it exists or there is no room for it.
    async fn create_reserve(&self) {
        let path = Path::from(RESERVE_OBJECT);
        if self.store.head(&path).await.is_err() {
            // The content is random, because a compressing file system would reserve no space for
            // zeros.
            let bytes: Vec<u8> = rand::random_iter().take(RESERVE_BYTES).collect();
            if let Err(error) = self.store.put(&path, bytes.into()).await {
                tracing::debug!(%error, "cannot create the reserve");
            }
        }
    }

    // The index

    async fn read_index(&self) -> Result<IndexVersion, RepositoryError> {
        'listing: for _ in 0..UPDATE_ATTEMPTS_MAX {
            let listed = self.list("index").await?.into_iter();
            let mut numbers: Vec<u64> = listed
                .filter_map(|object| object.location.filename()?.parse().ok())
                .collect();
            numbers.sort_unstable_by(|a, b| b.cmp(a));
            let mut first_error = None;
            for (skipped, &number) in numbers.iter().enumerate() {
                let Some(bytes) = self.get(&index_path(number)).await? else {
                    continue 'listing;
                };
                match self.decode_index(number, &bytes) {
                    Ok(index) => {
                        return Ok(IndexVersion {
                            number: numbers[0],
                            index,
                            skipped,
                            damaged: first_error.map(|_| index_path(numbers[0])),
                            expired: numbers
                                .iter()
                                .skip(INDEX_VERSIONS)
                                .copied()
                                .map(index_path)
                                .collect(),
                        });
                    }
                    Err(error) if matches!(error.problem, RepositoryProblem::NewerFormat) => {
                        return Err(error);
                    }
                    Err(error) => first_error = first_error.or(Some(error)),
                }
            }
            return Err(first_error.unwrap_or_else(|| self.error(RepositoryProblem::Missing)));
        }
        Err(self.error(RepositoryProblem::Superseded))
    }

    fn decode_index(
        &self,
        number: u64,
        bytes: &[u8],
    ) -> Result<v1::RepositoryIndex, RepositoryError> {
        let path = index_path(number);
        let damaged = || self.damaged_index(&path);
        let (magic, rest) = bytes.split_first_chunk().ok_or_else(damaged)?;
        let (key_id, sealed) = rest.split_first_chunk().ok_or_else(damaged)?;
        // The header is not authenticated, so it is used only to explain why decryption has failed.
        match self.key.for_object(&path).open(0, sealed) {
            Some(plain) => self.decode(plain, damaged),
            None if magic != INDEX_MAGIC && magic.starts_with(b"dfs-backup-") => {
                Err(self.error(RepositoryProblem::NewerFormat))
            }
            None if magic == INDEX_MAGIC && *key_id != self.key.id() => {
                Err(self.error(RepositoryProblem::WrongKey))
            }
            None => Err(damaged()),
        }
    }

    async fn write_index(
        &self,
        number: u64,
        index: &v1::RepositoryIndex,
    ) -> Result<(), RepositoryError> {
        let path = index_path(number);
        let mut bytes = [&INDEX_MAGIC[..], &self.key.id()].concat();
        self.key
            .for_object(&path)
            .seal(0, &index.encode_to_vec(), &mut bytes);
        self.put_new(&path, bytes.into()).await.map(drop)
    }

    /// Applies `change` to the newest index and writes the result as the next version, repeatedly,
    /// until applying `change` makes no difference. `change` must be idempotent. A successful write
    /// does not prove that the change has taken effect: a process that was paused for long can
    /// create a version number that has already been used and deleted, and that no reader looks at.
    ///
    /// If only the newest version is damaged, the change is based on the version before it. This
    /// neither loses a backup nor brings a deleted one back, because every addition and deletion of
    /// a backup is written to two consecutive versions. The registration of a run may be lost, in
    /// which case the run fails at its next change.
    async fn update<T>(
        &self,
        mut change: impl FnMut(&mut v1::RepositoryIndex) -> Result<T, RepositoryProblem>,
    ) -> Result<T, RepositoryError> {
        for _ in 0..UPDATE_ATTEMPTS_MAX {
            let version = self.read_index().await?;
            // With several damaged versions, the readable one may refer to packs that a prune has
            // since rewritten. If the index continued from it, the next prune would delete the
            // rewritten packs as unreferenced.
            if let Some(path) = version.damaged.as_ref().filter(|_| version.skipped > 1) {
                return Err(self.damaged_index(path));
            }
            let mut index = version.index.clone();
            let value = change(&mut index).map_err(|problem| self.error(problem))?;
            if index == version.index && version.damaged.is_none() {
                for path in &version.expired {
                    self.delete(path).await?;
                }
                return Ok(value);
            }
            self.write_index(version.number + 1, &index).await?;
        }
        Err(self.error(RepositoryProblem::Superseded))
    }

    /// Writes the newest index once more, so that the loss of one version does not undo the last
    /// change.
    async fn duplicate_index(&self) -> Result<(), RepositoryError> {
        let version = self.read_index().await?;
        if let Some(path) = &version.damaged {
            return Err(self.damaged_index(path));
        }
        // If another process has created this number first, its version also contains the last
        // change.
        self.write_index(version.number + 1, &version.index).await
    }

    /// Registers the run `id` in the index, replacing any run with the same id, and returns the
    /// backups that are `wanted`. The run *holds* these backups: a prune keeps their data until the
    /// run ends, but for at most a week.
    async fn begin_run(
        &self,
        id: u64,
        wanted: impl Fn(&v1::StoredBackup) -> bool,
    ) -> Result<Vec<v1::StoredBackup>, RepositoryError> {
        let updated_ns = dfs_os::clock::unix_now_ns();
        self.update(|index| {
            let backups: Vec<_> = index
                .backups
                .iter()
                .filter(|backup| wanted(backup))
                .cloned()
                .collect();
            let run = v1::RepositoryRun {
                id,
                updated_ns,
                held: backups.iter().filter_map(tree_of).collect(),
                checkpoint: None,
            };
            match index.runs.iter_mut().find(|run| run.id == id) {
                Some(registered) => *registered = run,
                None => index.runs.push(run),
            }
            Ok(backups)
        })
        .await
    }

    async fn end_run(&self, id: u64) -> Result<(), RepositoryError> {
        self.update(|index| {
            index.runs.retain(|run| run.id != id);
            Ok(())
        })
        .await
    }

    /// Calls `read` with the backups that are `wanted`, while the run `id` holds them, so that a
    /// concurrent prune keeps their data. If the run cannot be registered, as in a read-only
    /// repository, `read` is called anyway. A concurrent prune may then make it fail, but never
    /// return wrong data.
    pub(crate) async fn hold<T, E: From<RepositoryError>>(
        &self,
        id: u64,
        wanted: impl Fn(&v1::StoredBackup) -> bool,
        read: impl AsyncFnOnce(&[v1::StoredBackup]) -> Result<T, E>,
    ) -> Result<T, E> {
        match self.begin_run(id, &wanted).await {
            Ok(backups) => {
                let result = read(&backups).await;
                if let Err(error) = self.end_run(id).await {
                    tracing::warn!(%error, "the backups remain held for a week");
                }
                result
            }
            Err(error) => {
                tracing::debug!(%error, "cannot hold the backups");
                let mut backups = self.backups().await?;
                backups.retain(wanted);
                read(&backups).await
            }
        }
    }

    // Blobs

    /// Reads and authenticates a blob.
    async fn read_blob(&self, blob: v1::BlobRef) -> Result<Bytes, RepositoryError> {
        let result = self.fetch_blob(blob).await;
        if result.as_ref().is_err_and(RepositoryError::is_damage) {
            Box::pin(self.mark_suspect(PackId::of(blob))).await;
        }
        result
    }

    /// Makes every later check read `pack`, so that the next backup uploads the pack's damaged data
    /// again.
    async fn mark_suspect(&self, pack: PackId) {
        let is_new = self.suspects.lock().insert(pack);
        if is_new && let Err(error) = self.put_new(&pack.suspect_path(), Bytes::new()).await {
            tracing::debug!(%error, pack = %pack.path(), "cannot record that a pack is damaged");
        }
    }

    async fn list_suspects(&self) -> Result<BTreeSet<PackId>, RepositoryError> {
        let objects = self.list("suspects").await?;
        let names = objects
            .iter()
            .filter_map(|object| object.location.filename());
        let mut suspects = self.suspects.lock().clone();
        suspects.extend(names.filter_map(|name| PackId::parse(&format!("packs/{name}").into())));
        Ok(suspects)
    }

    async fn fetch_blob(&self, blob: v1::BlobRef) -> Result<Bytes, RepositoryError> {
        let pack = PackId::of(blob);
        if blob.length > SMALL_BLOB_BYTES {
            let bytes = self.read_range(pack, blob.offset, blob.length).await?;
            return self.open_blob(blob, &bytes, blob.offset);
        }
        let start = blob.offset - blob.offset % WINDOW_BYTES;
        let window = Arc::clone(
            self.windows
                .lock()
                .get_or_insert((pack, start), Arc::default),
        );
        let read = || self.read_range(pack, start, WINDOW_BYTES + SMALL_BLOB_BYTES);
        self.open_blob(blob, window.get_or_try_init(read).await?, start)
    }

    /// Reads `length` bytes at `offset` of the decrypted blob.
    pub(crate) async fn read_slice(
        &self,
        blob: v1::BlobRef,
        offset: u32,
        length: u32,
    ) -> Result<Bytes, RepositoryError> {
        let data = self.read_blob(blob).await?;
        let range = offset as usize..offset as usize + length as usize;
        if range.end > data.len() {
            return Err(self.error(RepositoryProblem::InvalidCatalog(
                "an extent exceeds its blob",
            )));
        }
        // A part is copied, because a slice would keep the whole blob in memory.
        Ok(if range.len() == data.len() {
            data
        } else {
            Bytes::copy_from_slice(&data[range])
        })
    }

    /// Decrypts a blob from `bytes`, which start at the offset `start` of its pack.
    fn open_blob(
        &self,
        blob: v1::BlobRef,
        bytes: &[u8],
        start: u32,
    ) -> Result<Bytes, RepositoryError> {
        let pack = PackId::of(blob);
        let sealed = bytes
            .get((blob.offset - start) as usize..)
            .and_then(|rest| rest.get(..blob.length as usize));
        let plain =
            sealed.and_then(|sealed| self.key.for_object(&pack.path()).open(blob.offset, sealed));
        plain.ok_or_else(|| self.damaged_pack(pack))
    }

    /// Reads a range of a pack. The result is shorter than `length` if the pack ends first.
    async fn read_range(
        &self,
        pack: PackId,
        offset: u32,
        length: u32,
    ) -> Result<Bytes, RepositoryError> {
        let range = u64::from(offset)..u64::from(offset) + u64::from(length);
        match self.store.get_range(&pack.path(), range).await {
            Ok(bytes) => Ok(bytes),
            Err(error) if access::is_media_error(&error) => Err(self.damaged_pack(pack)),
            Err(error) => match self.store.head(&pack.path()).await {
                Err(object_store::Error::NotFound { .. }) => Err(self.damaged_pack(pack)),
                Ok(object) if object.size <= u64::from(offset) => Err(self.damaged_pack(pack)),
                _ => Err(self.store_error(error)),
            },
        }
    }

    async fn read_node(&self, blob: v1::BlobRef) -> Result<Arc<v1::CatalogNode>, RepositoryError> {
        if let Some(node) = self.nodes.lock().get(&blob) {
            return Ok(Arc::clone(node));
        }
        let plain = Box::pin(self.read_blob(blob)).await?;
        let node = Arc::new(self.decode(plain, || self.damaged_pack(PackId::of(blob)))?);
        self.nodes.lock().put(blob, Arc::clone(&node));
        Ok(node)
    }

    /// Decodes an index or a node that has been authenticated.
    fn decode<M: Message + Default>(
        &self,
        plain: Bytes,
        damaged: impl FnOnce() -> RepositoryError,
    ) -> Result<M, RepositoryError> {
        let length = plain.len();
        let message = M::decode(plain).map_err(|_| damaged())?;
        if had_unknown_fields(&message, length) {
            return Err(self.error(RepositoryProblem::NewerFormat));
        }
        Ok(message)
    }

    pub(crate) fn key(&self) -> &RepositoryKey {
        &self.key
    }
}

fn index_path(number: u64) -> Path {
    Path::from(format!("index/{number:020}"))
}

fn tree_of(backup: &v1::StoredBackup) -> Option<v1::BlobRef> {
    backup.catalog?.tree
}
