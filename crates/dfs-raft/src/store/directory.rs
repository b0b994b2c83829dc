//! The files of the store.
//!
//! ```text
//! state.tmp ──complete──► state.received ──installed──► state.redb ──corrupt──► state.damaged
//! ```
//!
//! A store is replaced only by renaming a complete file over it, so readers of the old file are not
//! affected. A Raft snapshot is made durable as `state.received` before openraft sees it, because
//! openraft purges the log without waiting for the installation. The snapshot cannot replace
//! `state.redb` yet, because openraft may still decide to ignore it. At startup, the newer of these
//! two files is used, which is always safe because a snapshot contains only committed entries.
//!
//! All functions block on the disk unless noted otherwise.

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use dfs_fsm::{
    MetaState,
    kv::{StoreFault, StoreView, catch_fault},
};
use dfs_os::{
    atomic_file,
    failpoint::{self, Failpoint},
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::{
    AppliedState, CheckpointHeader, StoreError,
    database::{DatabaseError, DatabaseLoader, MetaDatabase},
    record_stream::{BlockEncoder, RecordStreamError, decode_block},
};

/// Name of the store's directory in the data directory.
pub(crate) const STORE_DIRECTORY: &str = "store";

const CURRENT: &str = "state.redb";
const TEMPORARY: &str = "state.tmp";
const RECEIVED: &str = "state.received";
const DAMAGED: &str = "state.damaged";

/// A database as of one commit.
#[derive(Clone)]
pub(crate) struct Checkpoint {
    pub(super) database: MetaDatabase,
    pub(super) view: Arc<dyn StoreView>,
    pub(crate) header: CheckpointHeader,
}

impl Checkpoint {
    /// Returns the last commit of `database`, whose file is `path`.
    fn of(database: MetaDatabase, path: &Path) -> Result<Self, StoreError> {
        let bytes = database.header();
        let header = if bytes.is_empty() {
            CheckpointHeader::default()
        } else {
            postcard::from_bytes_exact(&bytes).map_err(|error| StoreError::Version {
                path: path.to_owned(),
                reason: format!("its header cannot be decoded: {error:?}"),
            })?
        };
        Ok(Self {
            view: database.view(),
            database,
            header,
        })
    }

    /// Opens the state, and loads the part of it that always stays in memory.
    pub(crate) fn load(&self) -> Result<AppliedState, StoreFault> {
        AppliedState::open(self.view.clone(), self.header.clone())
    }
}

/// An open store, with the state that it contains.
pub(crate) struct OpenedStore {
    pub(crate) checkpoint: Checkpoint,
    pub(crate) state: AppliedState,
}

impl OpenedStore {
    /// Reads every record, which verifies the checksums of all pages in use.
    pub(crate) fn verify(&self) -> Result<(), StoreFault> {
        catch_fault(|| self.state.state().records().for_each(drop))
    }
}

/// The exclusive right to use the files `state.tmp` and `state.received`.
#[derive(Clone, Debug)]
pub(crate) struct LoadPermit {
    _permit: Arc<OwnedSemaphorePermit>,
}

/// The directory of the store.
#[derive(Clone, Debug)]
pub(crate) struct StoreDir {
    path: PathBuf,
    cache_bytes: usize,
    feature_version_max: u32,
    loading: Arc<Semaphore>,
}

impl StoreDir {
    /// Opens or creates the directory in `data_dir`, and completes or undoes the steps that a crash
    /// has interrupted. `cache_bytes` is the cache size of the store. States with a feature version
    /// above `feature_version_max` are rejected.
    pub(crate) fn open(
        data_dir: &Path,
        cache_bytes: usize,
        feature_version_max: u32,
    ) -> Result<Self, StoreError> {
        let dir = Self {
            path: data_dir.join(STORE_DIRECTORY),
            cache_bytes,
            feature_version_max,
            loading: Arc::new(Semaphore::new(1)),
        };
        atomic_file::create_dir_all(&dir.path).map_err(StoreError::io(&dir.path))?;
        dir.remove(TEMPORARY)?;
        let received = dir.index_of(RECEIVED)?;
        if received.is_some() && received > dir.index_of(CURRENT)? {
            dir.rename(RECEIVED, CURRENT)?;
        } else {
            dir.remove(RECEIVED)?;
        }
        // A killed process may have committed or renamed without syncing. The log is purged based
        // on the store, so the store must be durable.
        let current = dir.path.join(CURRENT);
        match File::open(&current).and_then(|file| file.sync_all()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            synced => synced.map_err(StoreError::io(current))?,
        }
        atomic_file::sync_dir(&dir.path).map_err(StoreError::io(&dir.path))?;
        Ok(dir)
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// The highest feature version that this node supports.
    pub(super) fn feature_version_max(&self) -> u32 {
        self.feature_version_max
    }

    /// The last log index in the file `name`; `None` if the file is missing, corrupt or empty.
    fn index_of(&self, name: &str) -> Result<Option<u64>, StoreError> {
        let path = self.path.join(name);
        let opened = MetaDatabase::open_read_only(&path, self.cache_bytes);
        match opened {
            Ok(database) => Ok(Checkpoint::of(database, &path)?.header.index()),
            Err(DatabaseError::Corrupt { .. }) => Ok(None),
            Err(error) if is_missing(&error) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Opens the store. Returns `None` if there is none, or if it is corrupt and was set aside.
    pub(crate) fn open_store(&self) -> Result<Option<OpenedStore>, StoreError> {
        match self.open_current() {
            Err(StoreError::Database(error)) if is_missing(&error) => Ok(None),
            Err(error) if error.is_store_corruption() => {
                self.quarantine(&error)?;
                Ok(None)
            }
            opened => opened.map(Some),
        }
    }

    /// Creates an empty store.
    pub(crate) fn create_store(&self) -> Result<OpenedStore, StoreError> {
        drop(MetaDatabase::create(
            &self.path.join(TEMPORARY),
            self.cache_bytes,
        )?);
        failpoint::hit(Failpoint::StoreCreated);
        self.rename(TEMPORARY, CURRENT)?;
        self.open_current()
    }

    fn open_current(&self) -> Result<OpenedStore, StoreError> {
        let path = self.path.join(CURRENT);
        let checkpoint = Checkpoint::of(MetaDatabase::open(&path, self.cache_bytes)?, &path)?;
        check_feature_version(&checkpoint.database, self.feature_version_max)?;
        let state = checkpoint.load()?;
        Ok(OpenedStore { checkpoint, state })
    }

    /// Sets the store aside because of `cause`, replacing an earlier damaged file.
    pub(super) fn quarantine(&self, cause: &StoreError) -> Result<(), StoreError> {
        self.rename(CURRENT, DAMAGED)?;
        let kept = self.path.join(DAMAGED);
        tracing::error!(%cause, kept = %kept.display(), "set aside the corrupt metadata store; check the disk");
        failpoint::hit(Failpoint::StoreQuarantined);
        Ok(())
    }

    /// Free bytes in the file system.
    pub(crate) fn free_bytes(&self) -> Result<u64, StoreError> {
        atomic_file::free_bytes(&self.path).map_err(StoreError::io(&self.path))
    }

    /// Returns the right to load a new store. Does not block.
    ///
    /// # Errors
    /// Another store is being loaded or installed.
    pub(crate) fn permit(&self) -> Result<LoadPermit, StoreError> {
        let permit = self.loading.clone().try_acquire_owned();
        Ok(LoadPermit {
            _permit: Arc::new(permit.map_err(|_| StoreError::Busy)?),
        })
    }

    /// Starts to load a new store.
    pub(crate) fn begin_load(&self, permit: LoadPermit) -> Result<IncomingStore, StoreError> {
        let file = TemporaryFile {
            path: self.path.join(TEMPORARY),
            permit,
        };
        Ok(IncomingStore {
            loader: DatabaseLoader::create(&file.path, self.cache_bytes)?,
            file,
            feature_version_max: self.feature_version_max,
            is_complete: false,
        })
    }

    /// Loads a new store with the records of `state`.
    pub(crate) fn copy(
        &self,
        state: &MetaState,
        header: &CheckpointHeader,
    ) -> Result<StagedStore, StoreError> {
        let mut incoming = self.begin_load(self.permit()?)?;
        for block in BlockEncoder::new(state)? {
            incoming.push(&block?)?;
        }
        incoming.finish(header)
    }

    /// Renames `staged` to `state.received`. If the node restarts before installing that file, it
    /// replaces the store at startup, provided that it is newer.
    pub(crate) fn adopt(&self, staged: StagedStore) -> Result<LoadPermit, StoreError> {
        let file = staged.close();
        self.rename(TEMPORARY, RECEIVED)?;
        failpoint::hit(Failpoint::SnapshotAdopted);
        Ok(file.permit.clone())
    }

    /// Replaces the store with the file from [`StoreDir::adopt`].
    pub(super) fn install_received(&self, _: &LoadPermit) -> Result<OpenedStore, StoreError> {
        let from = self.path.join(RECEIVED);
        let to = self.path.join(CURRENT);
        atomic_file::rename_with_failpoint(Failpoint::SnapshotRenamed, &from, &to)
            .map_err(StoreError::io(to))?;
        self.open_current()
    }

    /// Deletes the file from [`StoreDir::adopt`], unless it was installed.
    pub(crate) fn discard_received(&self, _: &LoadPermit) -> Result<(), StoreError> {
        self.remove(RECEIVED)
    }

    /// Replaces the store of a stopped node with `staged`.
    pub(crate) fn replace(&self, staged: StagedStore) -> Result<(), StoreError> {
        let _file = staged.close();
        self.rename(TEMPORARY, CURRENT)
    }

    fn rename(&self, from: &str, to: &str) -> Result<(), StoreError> {
        let to = self.path.join(to);
        atomic_file::rename(&self.path.join(from), &to).map_err(StoreError::io(to))
    }

    fn remove(&self, name: &str) -> Result<(), StoreError> {
        let path = self.path.join(name);
        atomic_file::remove_file(&path).map_err(StoreError::io(path))
    }
}

/// Fails if the store uses a feature version above `known`. Call this before loading the state.
/// Otherwise the records of a later release would fail to decode, and the store would be taken for
/// damaged.
fn check_feature_version(database: &MetaDatabase, known: u32) -> Result<(), StoreError> {
    let found = MetaState::stored_feature_version(database.view())?;
    if found > known {
        return Err(StoreError::FeatureVersion { found, known });
    }
    Ok(())
}

fn is_missing(error: &DatabaseError) -> bool {
    matches!(error, DatabaseError::Io { source, .. } if source.kind() == io::ErrorKind::NotFound)
}

/// Deletes the temporary file when dropped, unless it was renamed.
struct TemporaryFile {
    path: PathBuf,
    permit: LoadPermit,
}

impl Drop for TemporaryFile {
    fn drop(&mut self) {
        // A file that remains is overwritten by the next load, or deleted at the next start.
        drop(fs::remove_file(&self.path));
    }
}

/// A store that is being loaded from a record stream.
pub(crate) struct IncomingStore {
    loader: DatabaseLoader,
    file: TemporaryFile,
    feature_version_max: u32,
    is_complete: bool,
}

impl IncomingStore {
    /// Verifies and loads the next block of the stream.
    pub(crate) fn push(&mut self, block: &[u8]) -> Result<(), StoreError> {
        let records = decode_block(block)?;
        self.is_complete = records.is_empty();
        for (table, key, value) in records {
            self.loader.push(table, key, value)?;
        }
        Ok(())
    }

    /// Whether the last block was the final one. Does not block.
    pub(crate) fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Makes the file durable under its temporary name, and checks that its state can be loaded.
    pub(crate) fn finish(self, header: &CheckpointHeader) -> Result<StagedStore, StoreError> {
        if !self.is_complete {
            return Err(RecordStreamError::Corrupt("it ends before its final block").into());
        }
        let database = self.loader.finish(&header.encode())?;
        check_feature_version(&database, self.feature_version_max)?;
        let state = MetaState::open(database.view())?;
        Ok(StagedStore {
            state,
            database,
            file: self.file,
        })
    }
}

/// A complete store under the temporary name.
pub(crate) struct StagedStore {
    state: MetaState,
    database: MetaDatabase,
    file: TemporaryFile,
}

impl StagedStore {
    pub(crate) fn state(&self) -> &MetaState {
        &self.state
    }

    /// Changes the state, and commits the result with `header`.
    pub(crate) fn update(
        mut self,
        header: &CheckpointHeader,
        change: impl FnOnce(&mut MetaState),
    ) -> Result<Self, StoreError> {
        let batch = catch_fault(|| {
            change(&mut self.state);
            self.state.begin_checkpoint()
        })?;
        self.database.commit(&batch, &header.encode())?;
        self.state.finish_checkpoint(self.database.view());
        Ok(self)
    }

    /// Closes the database, so that it can be opened under another name.
    fn close(self) -> TemporaryFile {
        self.file
    }
}
