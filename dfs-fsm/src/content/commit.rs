//! Commits: atomic changes to the content and attributes of a file, which may also create it.
//!
//! A commit has two phases. Validation reads the state and applies the edits to a copy of the
//! content; only this phase can fail. Installation then records the chunks and the new content.

use std::{borrow::Cow, collections::BTreeMap};

use dfs_common::{
    Attr, ChunkRef, ChunkSlice, CredentialId, InodeId, SessionId, SetAttr, Timestamp,
    attr::CAPABILITY_XATTR,
    commit::{CommitPrecondition, Edit, FileCommit, NewInode, NewLink},
};

use crate::{
    chunks::refcount::RefcountChanges,
    command::{ApplyResult, CommandReply, FileExtent},
    content::{editor::ContentEditor, trash::seconds},
    error::{ApplyError, InvalidChunk, InvalidEdit},
    namespace::{
        access::{AccessChecker, ReachCache},
        attr::{initial_xattrs, observed_ctime},
        dentry::EntryName,
    },
    record::{FileContent, GarbageOrigin, Inode, InodeKind, Shared, TrashReason},
    state::MetaState,
};

/// Maximum number of files in one [`FsOp::Commit`](crate::FsOp::Commit). It bounds the size of the
/// result, which the session caches.
pub const COMMIT_FILES_MAX: usize = 4096;
/// Maximum number of extents that the copies of one [`FsOp::Commit`](crate::FsOp::Commit) may add:
/// 16 TiB in chunks of 4 MiB. Without a limit, a small command could exhaust the memory of every
/// metadata node, and again whenever the log is replayed.
pub const COMMIT_COPY_EXTENTS_MAX: u64 = 1 << 22;

/// A commit that can no longer fail.
struct ValidatedCommit<'a> {
    /// The inode to create, still empty and without a name.
    new_file: Option<(Inode, &'a NewInode)>,
    content: FileContent,
    changes: RefcountChanges,
}

/// The limits that apply to all files of one operation.
struct CommitLimits {
    write_quorum: u32,
    /// Remaining extents that may be copied.
    copy_budget: u64,
}

impl MetaState {
    pub(crate) fn commit_files(
        &mut self,
        now_ns: i64,
        session: SessionId,
        files: &[FileCommit],
    ) -> ApplyResult {
        if files.len() > COMMIT_FILES_MAX {
            let count = files.len() as u64;
            return Err(ApplyError::TooManyFiles { count });
        }
        let mut limits = CommitLimits {
            write_quorum: self.write_quorum_of(session),
            copy_budget: self.limits.commit_copy_extents,
        };
        let record = self.sessions.get(&session).cloned();
        let record = record.ok_or(ApplyError::SessionExpired { session })?;
        let credential = &record.credential;
        // Commits neither move nor unlink an existing inode, and change no directory's permissions.
        let mut cache = ReachCache::default();
        let files = files.iter().map(|commit| {
            let commit = if credential.scope.is_unrestricted() {
                Cow::Borrowed(commit)
            } else {
                let checker =
                    AccessChecker::with_cache(self, credential, std::mem::take(&mut cache));
                let authorized = checker.authorize_file(commit);
                cache = checker.into_cache();
                authorized?
            };
            let validated = self.validate_commit(now_ns, &commit, &mut limits)?;
            self.install_commit(now_ns, credential.id, &commit, validated)
        });
        Ok(CommandReply::Committed {
            files: files.collect(),
        })
    }

    fn validate_commit<'a>(
        &self,
        now_ns: i64,
        commit: &'a FileCommit,
        limits: &mut CommitLimits,
    ) -> Result<ValidatedCommit<'a>, ApplyError> {
        let ino = commit.ino;
        let holds = match &commit.precondition {
            None => true,
            Some(CommitPrecondition::Uncreated) => !self.inodes.contains_key(&ino),
            Some(CommitPrecondition::Unchanged {
                parent,
                name,
                data_version,
            }) => {
                self.dentry(*parent, name) == Some(ino)
                    && self
                        .file(ino)
                        .is_ok_and(|file| file.data_version == *data_version)
            }
        };
        if !holds {
            return Err(ApplyError::PreconditionFailed { ino });
        }
        let new_file = match &commit.create {
            Some(new) if !self.inodes.contains_key(&ino) => {
                Some((self.validate_new_file(now_ns, ino, new)?, new))
            }
            Some(_) | None => None,
        };
        let empty = FileContent::new(now_ns);
        let original = match new_file {
            Some(_) => &empty,
            None => self
                .file(ino)
                .map_err(|code| Self::inode_error(code, ino))?,
        };
        self.validate_chunks(&commit.chunks, limits.write_quorum)?;

        let mut editor = ContentEditor::new(original.clone());
        if commit.replace {
            editor.clear();
        }
        for (index, edit) in (0..).zip(&commit.edits) {
            let result = match *edit {
                Edit::Write(extent) => resolve_slice(&commit.chunks, extent.offset, extent.data)
                    .and_then(|extent| editor.write(extent)),
                Edit::Append(slice) => resolve_slice(&commit.chunks, editor.size(), slice)
                    .and_then(|extent| editor.write(extent)),
                Edit::Truncate { size } => editor.truncate(size),
                Edit::Extend { size } => editor.extend(size),
                Edit::PunchHole { offset, length } => {
                    editor.punch_hole(offset, offset.saturating_add(length));
                    Ok(())
                }
                Edit::Copy {
                    source,
                    source_offset,
                    offset,
                    length,
                } => {
                    let source = if source == ino {
                        original
                    } else {
                        self.file(source)
                            .map_err(|code| Self::inode_error(code, source))?
                    };
                    let budget = &mut limits.copy_budget;
                    editor.copy(source, source_offset, offset, length, budget)
                }
            };
            result.map_err(|source| ApplyError::InvalidEdit { ino, index, source })?;
        }
        let (content, changes) = editor.finish();
        Ok(ValidatedCommit {
            new_file,
            content,
            changes,
        })
    }

    fn validate_new_file(
        &self,
        now_ns: i64,
        ino: InodeId,
        new: &NewInode,
    ) -> Result<Inode, ApplyError> {
        if !self.is_inode_allocated(ino) {
            return Err(ApplyError::InodeNotLeased { ino });
        }
        match new.link {
            NewLink::None => {}
            NewLink::Shared | NewLink::Trash => self.check_entry(new.parent, &new.name)?,
            NewLink::Exclusive => self.check_free(new.parent, &new.name)?,
        }
        let kind = InodeKind::File(FileContent::new(now_ns));
        Ok(Inode {
            nlink: 0,
            xattrs: initial_xattrs(&kind, &new.xattrs)
                .map_err(|code| Self::inode_error(code, ino))?,
            ..Inode::new(kind, new.mode, new.uid, new.gid, new.btime)
        })
    }

    /// Validates uploaded chunks. A chunk that is already recorded needs no further replicas.
    pub(crate) fn validate_chunks(
        &self,
        chunks: &[ChunkRef],
        write_quorum: u32,
    ) -> Result<(), ApplyError> {
        let mut listed = BTreeMap::new();
        for chunk in chunks {
            let content = (chunk.length, chunk.sha256);
            let known = match self.chunks.get(&chunk.id) {
                Some(record) => Some((record.length, record.sha256)),
                None => listed.insert(chunk.id, content),
            };
            let result = match known {
                Some(known) if known == content => Ok(()),
                Some(_) => Err(InvalidChunk::ContentMismatch),
                None => self.validate_new_chunk(chunk, write_quorum),
            };
            result.map_err(|source| ApplyError::InvalidChunk {
                chunk: chunk.id,
                source,
            })?;
        }
        Ok(())
    }

    fn validate_new_chunk(&self, chunk: &ChunkRef, write_quorum: u32) -> Result<(), InvalidChunk> {
        if chunk.id.is_zero() {
            return Err(InvalidChunk::ZeroId);
        }
        let chunk_size = self.settings.chunk_size;
        if !(1..=chunk_size).contains(&chunk.length) {
            let length = chunk.length;
            return Err(InvalidChunk::InvalidLength { length, chunk_size });
        }
        let mut replicas = chunk.replicas.clone();
        replicas.retain(|node| self.may_hold(*node, chunk.id));
        replicas.sort_unstable();
        replicas.dedup();
        if replicas.len() < write_quorum as usize {
            return Err(InvalidChunk::BelowQuorum {
                replicas: replicas.len(),
                write_quorum: write_quorum as usize,
            });
        }
        Ok(())
    }

    fn install_commit(
        &mut self,
        now_ns: i64,
        creator: CredentialId,
        commit: &FileCommit,
        validated: ValidatedCommit<'_>,
    ) -> Result<Attr, ApplyError> {
        let ino = commit.ino;
        let mut content = validated.content;
        let is_new = validated.new_file.is_some();
        if let Some((inode, new)) = validated.new_file {
            self.inodes.insert(ino, Shared::new(inode));
            self.link_new_file(now_ns, creator, ino, new);
        } else if commit.replace {
            self.trash_replaced_content(now_ns, ino);
            content.created_s = seconds(now_ns);
        }

        // An ignored `create` counts too: its sender expects data version 1, and must notice that
        // another commit came first.
        let is_new_version = commit.create.is_some() || commit.replace || !commit.edits.is_empty();
        content.data_version += u64::from(is_new_version);
        self.install_content(ino, content, &commit.chunks, validated.changes);

        let now = Timestamp::from_ns(now_ns);
        let is_modified = !commit.edits.is_empty() || (commit.replace && !is_new);
        if is_modified || commit.attrs != SetAttr::default() {
            self.touch(ino, |inode| {
                if is_modified {
                    inode.mtime = now.into();
                }
                inode.set_attrs(now, &commit.attrs);
                // The capabilities of a new file were granted for the content of this commit.
                if !is_new && (is_modified || commit.attrs.changes_owner()) {
                    inode.remove_xattr(CAPABILITY_XATTR);
                }
                // No other change can have happened since the observed one.
                if is_new && let Some(ctime) = observed_ctime(now, &commit.attrs) {
                    inode.ctime = ctime.into();
                }
            });
        } else if is_new_version {
            self.touch(ino, |_| {});
        }
        self.attr(ino)
    }

    /// Gives a new, empty file its name, or makes it a trash entry or garbage.
    fn link_new_file(&mut self, now_ns: i64, creator: CredentialId, ino: InodeId, new: &NewInode) {
        let reason = match new.link {
            NewLink::None => {
                // Other credentials may share the reservation of a name that the file had.
                let origin = match self.check_entry(new.parent, &new.name) {
                    Ok(()) => GarbageOrigin::Unlinked {
                        parent: new.parent,
                        path: self.path_of_entry(new.parent, &new.name),
                    },
                    Err(_) => GarbageOrigin::CreatedBy(creator),
                };
                return self.discard_file(now_ns, ino, origin);
            }
            NewLink::Trash => TrashReason::Removed,
            NewLink::Shared if self.dentry(new.parent, &new.name).is_some() => {
                TrashReason::Replaced
            }
            NewLink::Shared | NewLink::Exclusive => {
                if let Some(inode) = self.inode_mut(ino) {
                    inode.nlink = 1;
                }
                self.insert_dentry(new.parent, EntryName::from_slice(&new.name), ino);
                if new.keeps_parent_mtime {
                    let now = Timestamp::from_ns(now_ns).into();
                    self.touch(new.parent, |parent| parent.ctime = now);
                } else {
                    self.entries_changed(now_ns, new.parent);
                }
                return;
            }
        };
        self.retire_file(now_ns, ino, new.parent, &new.name, reason);
    }

    /// Stores edited content in its inode, records the uploaded `chunks` and updates the reference
    /// counts. Chunks that are left without references are deleted.
    pub(crate) fn install_content(
        &mut self,
        ino: InodeId,
        content: FileContent,
        chunks: &[ChunkRef],
        mut changes: RefcountChanges,
    ) {
        let state = self
            .file_state(ino)
            .expect("validation has found a regular file");
        for chunk in chunks {
            self.record_chunk(chunk);
            changes.include(chunk.id);
        }
        self.apply_refcount_changes(changes, state);
        if let Some(inode) = self.inode_mut(ino) {
            inode.kind = InodeKind::File(content);
        }
    }
}

/// Places a slice of one of the commit's `chunks` at a file offset.
fn resolve_slice(
    chunks: &[ChunkRef],
    offset: u64,
    slice: ChunkSlice,
) -> Result<FileExtent, InvalidEdit> {
    if !slice.is_within(chunks) {
        return Err(InvalidEdit::SliceOutOfRange);
    }
    Ok(FileExtent {
        offset,
        length: slice.length,
        chunk: chunks[slice.chunk as usize].id,
        chunk_offset: slice.offset,
    })
}
