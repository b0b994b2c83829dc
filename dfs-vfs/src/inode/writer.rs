//! Creates, replaces and removes the writer shared by all write handles of an inode.

use std::{sync::Arc, time::Instant};

use dfs_common::{Attr, FileId};
use tokio::sync::{RwLockReadGuard, RwLockWriteGuard};

use super::{OpenInode, WriterSlot};
use crate::{
    backend::{Backend, VersionWriter},
    cancellation,
    error::Error,
    file::WriteOffset,
    takeover::{CheckpointRecord, LastAttr},
};

/// Whether a writer cannot write any more, but nothing would be lost without it.
fn is_expired_clean<W: VersionWriter>(writer: &W) -> bool {
    writer.is_session_expired() && !writer.is_dirty() && writer.failure().is_none()
}

/// Whether the next change may be lost: the session may have ended unnoticed, while there is
/// nothing unpublished yet.
fn lease_may_be_expired<W: VersionWriter>(writer: &W) -> bool {
    !writer.is_dirty() && writer.session_may_be_expired()
}

impl<B: Backend> OpenInode<B> {
    /// Returns the writer; creates one if there is none.
    pub(crate) async fn writer(
        &self,
        backend: &B,
    ) -> Result<RwLockReadGuard<'_, WriterSlot<B::Writer>>, Error> {
        let slot = self.slot.read().await;
        if slot
            .as_ref()
            .is_some_and(|writer| !is_expired_clean(&**writer) && !lease_may_be_expired(&**writer))
        {
            return Ok(slot);
        }
        drop(slot);
        self.verify_session().await;
        let mut slot = self.slot.write().await;
        self.fill(&mut slot, backend).await?;
        Ok(slot.downgrade())
    }

    /// To be called before a change, so that a writer whose session has ended while the machine
    /// slept is replaced first.
    async fn verify_session(&self) {
        if let Some(writer) = self
            .writer_now()
            .filter(|writer| lease_may_be_expired(&**writer))
        {
            writer.verify_session().await;
        }
    }

    /// Returns the writer if there is one. A spent writer is replaced first.
    pub(crate) async fn slot_in_use(
        &self,
        backend: &B,
    ) -> Result<RwLockReadGuard<'_, WriterSlot<B::Writer>>, Error> {
        let slot = self.slot.read().await;
        if slot
            .as_ref()
            .is_none_or(|writer| !is_expired_clean(&**writer))
        {
            return Ok(slot);
        }
        drop(slot);
        let mut slot = self.slot.write().await;
        if slot.is_some() {
            self.fill(&mut slot, backend).await?;
        }
        Ok(slot.downgrade())
    }

    /// Makes sure that there is a writer. A spent one is replaced by a writer that starts from the
    /// latest version, so that programs do not notice that the machine was suspended or offline.
    async fn fill(&self, slot: &mut WriterSlot<B::Writer>, backend: &B) -> Result<(), Error> {
        let spent = slot
            .as_ref()
            .filter(|writer| is_expired_clean(&***writer))
            .cloned();
        if slot.is_some() && spent.is_none() {
            return Ok(());
        }
        let next = match (
            backend
                .open_writer(self.ino, false)
                .await
                .map_err(Error::from),
            &spent,
        ) {
            // The file has no name any more, and was deleted when the session ended.
            (Err(error), Some(_)) if error.is_not_found() => return Ok(()),
            (next, _) => next?,
        };
        self.install(slot, next).await?;
        if let Some(spent) = spent {
            spent.finish().await;
        }
        Ok(())
    }

    /// Announces the writer to the cluster if the file is still open for writing. The cluster then
    /// keeps the file if its name is removed.
    pub(crate) async fn acquire_lease(&self, backend: &B) -> Result<(), Error> {
        let mut slot = self.slot.read().await;
        if slot
            .as_ref()
            .is_none_or(|writer| is_expired_clean(&**writer))
        {
            drop(slot);
            let mut alone = self.slot.write().await;
            if self.state().write_handles == 0 {
                return Ok(()); // nobody would remove a new writer
            }
            self.fill(&mut alone, backend).await?;
            slot = alone.downgrade();
        }
        let writer = slot.as_ref().expect("one was there or was put in");
        Ok(writer.acquire_lease().await?)
    }

    /// To be called when the file is opened for writing, because the new handle has to see the
    /// latest published content of any mount. A writer without changes is replaced by one that
    /// starts from the latest version, and so is one whose changes were left by a killed process:
    /// the version in which it made them is outdated. The new writer is opened before the old one
    /// ends, so that the cluster keeps the file all the time.
    pub(crate) async fn renew(&self, backend: &B) -> Result<(), Error> {
        self.renew_unless(backend, |_| true).await
    }

    /// Like [`Self::renew`], for a program that has locked the file. It gets the latest version
    /// even if a killed process has changed that one. Such changes may be half done, and what would
    /// repair them, like the journal of a database, is gone unless it was synced. But each unlock
    /// publishes, so the latest version is whole.
    pub(super) async fn renew_locked(&self, backend: &B) -> Result<(), Error> {
        // What is written through a memory mapping counts as written through the handle that was
        // mapped last, whoever did it.
        self.renew_unless(backend, |writer| !writer.is_dirty() || self.is_mapped())
            .await
    }

    /// Renews the writer unless it started from the latest version and `may_stay`.
    async fn renew_unless(
        &self,
        backend: &B,
        may_stay: impl Fn(&B::Writer) -> bool,
    ) -> Result<(), Error> {
        // Does not use the slot: opening a file must not wait for those who write it.
        let Some(writer) = self.writer_now() else {
            return Ok(());
        };
        let has_changes = || {
            writer.is_dirty() && !self.is_left_by_killed()
                || writer.failure().is_some() && !writer.is_session_expired()
        };
        if has_changes() {
            return Ok(());
        }
        // Without a name, only this mount can see the file, and there is no newer version.
        let is_gone = |error: &Error| error.is_not_found();
        let version = writer.attr().await.file_id;
        let current = match backend.getattr(self.ino).await.map_err(Error::from) {
            Err(error) if is_gone(&error) => return Ok(()),
            current => current?,
        };
        if current.nlink == 0
            || current.file_id == version && !writer.is_session_expired() && may_stay(&writer)
        {
            return Ok(());
        }
        let next = match backend
            .open_writer(self.ino, false)
            .await
            .map_err(Error::from)
        {
            Err(error) if is_gone(&error) => return Ok(()),
            next => next?,
        };
        let later = next.attr().await;
        let mut slot = self.slot.write().await;
        let is_same = slot.as_ref().is_some_and(|now| Arc::ptr_eq(now, &writer));
        // Somebody may have written in the meantime, and perhaps published it, or has replaced the
        // writer already.
        if is_same && !has_changes() && writer.attr().await.file_id == version {
            self.install(&mut slot, next).await?;
            self.state().forget_changes();
            self.refresh(&later, false);
            if writer.is_dirty() {
                writer.abort().await
            } else {
                writer.finish().await
            }
        } else {
            next.finish().await;
        }
        Ok(())
    }

    /// Whether the last flush came from a killed process, and nothing was published since.
    pub(crate) fn was_killed(&self) -> bool {
        self.state().owners.was_killed()
    }

    /// Notes that what was changed through `handles` was left by a killed process, although they
    /// are still open.
    pub(crate) fn abandon_changes(&self, handles: &[u64]) {
        self.state().owners.abandon_changes(handles);
    }

    /// The slot with the writer, for writes and reads.
    pub(crate) async fn slot(&self) -> RwLockReadGuard<'_, WriterSlot<B::Writer>> {
        self.slot.read().await
    }

    /// The writer, for callers that must not wait for the slot.
    pub(crate) fn writer_now(&self) -> WriterSlot<B::Writer> {
        self.state().writer.clone()
    }

    /// The writer, if it has published `version` or started from it, and has truncated nothing
    /// since.
    pub(crate) fn writer_extending(&self, version: FileId) -> WriterSlot<B::Writer> {
        let state = self.state();
        // The answer to a save may be late or lost, while the cluster already has the new version.
        let is_base =
            |writer: &B::Writer| state.base == Some(version) || writer.may_have_committed(version);
        state
            .writer
            .clone()
            .filter(|writer| !state.truncated && is_base(writer))
    }

    /// The writer, if it has only appended to `version`.
    pub(crate) fn appends_to(&self, version: FileId) -> WriterSlot<B::Writer> {
        // What a killed program has appended may be half a line, and is not published either.
        self.writer_extending(version)
            .filter(|_| !self.is_left_by_killed() && !self.state().is_rewritten)
    }

    /// The writer, if a program writes through a memory mapping, or is about to. The kernel keeps
    /// what is written there only while it believes that the file is long enough.
    pub(crate) fn mapped_writer(&self) -> WriterSlot<B::Writer> {
        let state = self.state();
        // A writer that has failed or ended cannot be read.
        state.writer.clone().filter(|writer| {
            state.mapping.may_be_written()
                && writer.failure().is_none()
                && !writer.is_session_expired()
        })
    }

    /// Whether a program has mapped the file through a handle that may write.
    pub(crate) fn is_mapped(&self) -> bool {
        self.state().mapping.is_mapped
    }

    /// Notes that a program may write through a memory mapping.
    pub(crate) fn set_mapped(&self) {
        self.state().mapping.is_mapped = true;
    }

    /// Counts a page that the kernel has read for a handle whose version differs from the cached
    /// one. Returns whether it is the first.
    ///
    /// Counting makes the kernel drop pages. So nothing is counted while a program writes through a
    /// mapping: a page that is dropped between two of its stores would come back without the first
    /// one.
    pub(crate) fn foreign_fault(&self) -> bool {
        let mut state = self.state();
        state.mapping.foreign_faults += i64::from(!state.mapping.is_mapped);
        state.mapping.foreign_faults == 1
    }

    /// Number of such page faults.
    pub(crate) fn foreign_faults(&self) -> i64 {
        self.state().mapping.foreign_faults
    }

    /// Notes that the file was extended from `size` bytes without writing.
    pub(crate) fn on_truncate_up(&self, size: u64) {
        self.state().mapping.extended_from.get_or_insert(size);
    }

    /// Notes that the file was written up to its end without a mapping. So it was not extended for
    /// a mapping.
    pub(crate) fn on_write_to_end(&self) {
        self.state().mapping.extended_from = None;
    }

    /// The writer in `slot`, if it can take a change at once.
    pub(crate) fn ready(slot: &WriterSlot<B::Writer>) -> Option<&Arc<B::Writer>> {
        slot.as_ref()
            .filter(|writer| !writer.is_session_expired() && !lease_may_be_expired(&***writer))
    }

    /// Whether the writer has failed, and there is a published version to fall back to.
    fn has_lost_all(&self, writer: &B::Writer) -> bool {
        writer.failure().is_some() && self.state().is_committed
    }

    /// Replaces the writer by one with empty content.
    async fn reset_empty(
        &self,
        slot: &mut WriterSlot<B::Writer>,
        backend: &B,
    ) -> Result<(), Error> {
        let writer = backend.open_writer(self.ino, true).await?;
        cancellation::check()?;
        let old = slot.clone();
        self.install(slot, writer).await?;
        if let Some(old) = old {
            old.abort().await;
        }
        Ok(())
    }

    /// The slot with the writer, unless somebody holds it for writing.
    pub(crate) fn try_slot(&self) -> Option<RwLockReadGuard<'_, WriterSlot<B::Writer>>> {
        self.slot.try_read().ok()
    }

    /// The slot with the writer, held for writing.
    pub(crate) async fn slot_mut(&self) -> RwLockWriteGuard<'_, WriterSlot<B::Writer>> {
        self.slot.write().await
    }

    /// Truncates the content for open(O_TRUNC), in the existing writer or in a new one.
    pub(crate) async fn truncate_at_open(&self, backend: &B) -> Result<(), Error> {
        self.verify_session().await;
        let mut slot = self.slot.write().await;
        // A writer that cannot write any more is replaced, unless it has changes that this
        // truncation does not discard.
        let can_write = |writer: &&Arc<B::Writer>| {
            (writer.is_dirty() || !writer.is_session_expired()) && !self.has_lost_all(writer)
        };
        match slot.as_ref().filter(can_write) {
            Some(writer) => {
                cancellation::check()?;
                writer.truncate(0).await?;
            }
            None => self.reset_empty(&mut slot, backend).await?,
        }
        self.versions.lock().clear();
        let mut state = self.state();
        state.failed.clear();
        state.is_touched = false;
        state.truncated = true;
        state.owners.reset_empty();
        state.changes.begun += 1;
        state.changes.non_appends += 1;
        state.set_written();
        state.checkpoint(self.ino);
        Ok(())
    }

    /// Installs the writer of a file that was just created.
    pub(crate) async fn install_new(&self, writer: B::Writer, attr: Attr) -> Result<(), Error> {
        let mut slot = self.slot.write().await;
        if slot.is_some() || self.state().write_handles > 1 {
            // The answer to the creation was late. Somebody has found the new file in the meantime,
            // and writes it.
            return Ok(());
        }
        self.install(&mut slot, writer).await?;
        let mut state = self.state();
        state.attr = Some(attr);
        state.fetched = Some(Instant::now());
        state.is_committed = false;
        state.has_known_name = true;
        Ok(())
    }

    async fn install(
        &self,
        slot: &mut WriterSlot<B::Writer>,
        writer: B::Writer,
    ) -> Result<(), Error> {
        let is_uncommitted = writer.is_dirty();
        let attr = writer.attr().await;
        let is_changed = self.state().changes.begun > 0;
        let last = LastAttr::of(&attr);
        let ino = self.ino;
        let version = attr.file_id;
        let record = CheckpointRecord::Changes {
            ino,
            is_uncommitted,
            is_changed,
            is_only_appended: false,
            version,
            last,
        };
        let entry = self.checkpoint_log.add(record)?;
        let writer = Arc::new(writer);
        *self.committed.lock().await = None;
        let mut state = self.state();
        state.base = attr.file_id;
        state.attr = Some(attr);
        state.writer = Some(Arc::clone(&writer));
        state.is_failure_counted = false;
        state.recorded = Some((record, entry));
        drop(state);
        *slot = Some(writer);
        Ok(())
    }

    /// Removes the writer.
    pub(crate) fn uninstall(&self, slot: &mut WriterSlot<B::Writer>) -> WriterSlot<B::Writer> {
        let mut state = self.state();
        state.writer = None;
        state.mapping.end();
        state.forget_changes();
        state.recorded = None;
        slot.take()
    }

    /// Whether this is called for the first time since the writer was installed.
    pub(crate) fn is_first_failure(&self) -> bool {
        !std::mem::replace(&mut self.state().is_failure_counted, true)
    }

    /// Changes the size, through `handle` or by path. Fails if the program got an early answer
    /// while this waited for other operations.
    pub(crate) async fn truncate(
        &self,
        backend: &B,
        handle: Option<u64>,
        size: u64,
    ) -> Result<RwLockReadGuard<'_, WriterSlot<B::Writer>>, Error> {
        self.verify_session().await;
        let mut slot = self.slot.write().await;
        cancellation::check()?;
        let needs_reset = size == 0
            && slot
                .as_ref()
                .is_some_and(|writer| self.has_lost_all(writer));
        if needs_reset {
            self.reset_empty(&mut slot, backend).await?;
        }
        if let Err(error) = self.fill(&mut slot, backend).await {
            if let Some(handle) = handle {
                self.set_failed(handle, WriteOffset::At(size), &error);
            }
            return Err(error);
        }
        let writer = slot.as_ref().expect("one was there or was put in");
        match handle {
            // Nothing is left with which new bytes could be mixed, and nothing of a write that was
            // refused would be left.
            Some(handle) if size == 0 => _ = self.on_sync(handle),
            Some(handle) => {
                self.check_failed(handle)?;
                self.check_conflict(handle)?;
            }
            None => {}
        }
        match handle {
            Some(handle) => self.set_changed_by(handle),
            // The content is no longer only what a killed process has left.
            None => self.state().owners.join(),
        }
        let changing = self.begin_change(false);
        {
            let mut state = self.state();
            state.truncated |= needs_reset || size < writer.size();
            if size > writer.size() {
                state.mapping.extended_from.get_or_insert(writer.size());
            }
        }
        writer.truncate(size).await?;
        if size == 0 {
            self.state().failed.clear();
        }
        drop(changing);
        Ok(slot.downgrade())
    }
}
