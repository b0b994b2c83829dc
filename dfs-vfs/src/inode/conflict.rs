//! Detects read-modify-write conflicts between mounts.
//!
//! An in-place write usually depends on earlier reads, as with a record or a database page. If
//! another mount committed the file in between, the write would mix two versions. It therefore
//! fails with ESTALE until the application reopens, locks or syncs the file. Appends never
//! conflict.

use super::{OpenInode, WriteGuard, reader_version};
use crate::{
    backend::{Backend, VersionWriter as _},
    error::Error,
    file::WriteOffset,
};

impl<B: Backend> OpenInode<B> {
    /// Notes that a handle that may write has read `version`, or with `None` through the writer,
    /// whose slot the caller holds.
    pub(crate) fn record_read(&self, handle: u64, version: Option<&B::Reader>) {
        let mut state = self.state();
        let version = version.map_or(state.base, |version| Some(reader_version::<B>(version)));
        state.read_versions.entry(handle).or_insert(version);
    }

    /// Forgets what a handle has read. If there is a writer, it reads through that from now on.
    fn clear_read(&self, handle: u64) {
        let mut versions = self.versions.lock();
        let mut state = self.state();
        if state.writer.is_some() {
            versions.remove(&handle);
        }
        state.read_versions.remove(&handle);
    }

    /// Notes that a handle has synced, so that its writes no longer depend on earlier reads.
    ///
    /// # Errors
    /// A change through the handle has failed; or `ESTALE` if a write was refused since the last
    /// time.
    pub(crate) fn on_sync(&self, handle: u64) -> Result<(), Error> {
        self.clear_read(handle);
        let was_refused = self.state().conflicted.remove(&handle);
        self.report_failure(handle)?;
        if was_refused {
            Err(Error::WriteConflict)
        } else {
            Ok(())
        }
    }

    /// Fails if a change through this handle has failed, or was refused since it was last synced.
    pub(crate) fn check_errors(&self, handle: u64) -> Result<(), Error> {
        self.report_failure(handle)?;
        if self.state().conflicted.contains(&handle) {
            Err(Error::WriteConflict)
        } else {
            Ok(())
        }
    }

    /// Notes that a change through a handle has failed before any writer took it. The first error
    /// is kept.
    ///
    /// The handle fails from now on, except after an append: what is appended later does not depend
    /// on what is missing, and a program that writes a log for months must not lose the rest of it.
    pub(crate) fn set_failed(&self, handle: u64, position: WriteOffset, error: &Error) {
        let mut state = self.state();
        if state
            .failed
            .get(&handle)
            .is_none_or(|(known, _)| *known == WriteOffset::End)
        {
            state.failed.insert(handle, (position, error.clone()));
        }
    }

    /// Returns the error with which this handle fails, if it does.
    pub(crate) fn check_failed(&self, handle: u64) -> Result<(), Error> {
        match self.state().failed.get(&handle) {
            Some((position, error)) if *position != WriteOffset::End => Err(error.clone()),
            Some(_) | None => Ok(()),
        }
    }

    /// Whether an append through this handle has failed, and the program has not learned it from
    /// fsync(2) or close(2).
    pub(crate) fn misses_append(&self, handle: u64) -> bool {
        self.state()
            .failed
            .get(&handle)
            .is_some_and(|(position, _)| *position == WriteOffset::End)
    }

    /// Like [`Self::check_failed`], for a program that syncs or closes the file. It also learns of
    /// a failed append, once.
    fn report_failure(&self, handle: u64) -> Result<(), Error> {
        let mut state = self.state();
        let Some((position, error)) = state.failed.get(&handle).cloned() else {
            return Ok(());
        };
        if position == WriteOffset::End {
            state.failed.remove(&handle);
        }
        Err(error)
    }

    /// To be called when a program has taken a lock through a handle that may write. From now on it
    /// reads what the last holder of the lock has published, and may write what follows from that.
    ///
    /// With `has_lost_lock` the program believes that it has had another lock all the time, under
    /// which it will not read again what it has read before.
    ///
    /// # Errors
    /// `ESTALE` if what it has read under the lost lock is outdated.
    pub(crate) async fn catch_up(
        &self,
        backend: &B,
        handle: u64,
        has_lost_lock: bool,
    ) -> Result<(), Error> {
        if has_lost_lock {
            self.check_latest(backend, handle).await?;
        }
        self.renew_locked(backend).await?;
        if self.writer_now().is_none() {
            self.renew_version(backend, handle).await?;
        }
        if !has_lost_lock {
            self.clear_read(handle);
        }
        Ok(())
    }

    /// Fails if a handle has read another version than the latest one.
    async fn check_latest(&self, backend: &B, handle: u64) -> Result<(), Error> {
        // Waits for publications of this mount. What was read before becomes the new version with
        // them.
        let _slot = self.slot.write().await;
        let Some(read) = self.state().read_versions.get(&handle).copied() else {
            return Ok(());
        };
        let latest = match backend.getattr(self.ino).await.map_err(Error::from) {
            // Without a name, there is no newer version.
            Err(error) if error.is_not_found() => return Ok(()),
            current => current?.file_id,
        };
        if latest == read {
            return Ok(());
        }
        Err(Error::LockLost)
    }

    /// Lets a handle that reads without a writer go on with the latest version.
    async fn renew_version(&self, backend: &B, handle: u64) -> Result<(), Error> {
        let open = self
            .version_of(handle)
            .map(|version| reader_version::<B>(&version));
        let Some(read) = open.or_else(|| self.inherited_by(handle).map(|(version, _)| version))
        else {
            // The next read opens the latest version.
            *self.committed.lock().await = None;
            return Ok(());
        };
        let current = match backend.getattr(self.ino).await.map_err(Error::from) {
            // Without a name, there is no newer version.
            Err(error) if error.is_not_found() => return Ok(()),
            current => current?.file_id,
        };
        if current != Some(read)
            && let Some(latest) = self.open_current(backend).await?
        {
            // The program may read through another handle what it has locked through this one.
            self.forget_inherited();
            self.pin_version(handle, latest);
        }
        Ok(())
    }

    /// Like [`Self::begin_change`], for a change through a handle. The caller holds the slot, with
    /// a writer in it.
    ///
    /// # Errors
    /// An earlier change through the handle has failed; or `ESTALE` if it has read another version
    /// than the one that would be changed.
    pub(crate) fn begin_change_by(
        &self,
        handle: u64,
        position: WriteOffset,
    ) -> Result<WriteGuard<'_, B>, Error> {
        self.check_failed(handle)?;
        if position != WriteOffset::End {
            self.check_conflict(handle)?;
        }
        self.set_changed_by(handle);
        let size = self.writer_now().map_or(0, |writer| writer.size());
        {
            let mut state = self.state();
            state.is_rewritten |= position.start(size) < size;
            if matches!(position, WriteOffset::Mapped(_)) {
                state.owners.set_stored_by(handle);
            }
        }
        Ok(self.begin_change(position == WriteOffset::End))
    }

    /// The check of [`Self::begin_change_by`].
    pub(super) fn check_conflict(&self, handle: u64) -> Result<(), Error> {
        let mut state = self.state();
        if state
            .read_versions
            .get(&handle)
            .is_none_or(|read| *read == state.base)
        {
            return Ok(());
        }
        state.conflicted.insert(handle);
        Err(Error::WriteConflict)
    }
}
