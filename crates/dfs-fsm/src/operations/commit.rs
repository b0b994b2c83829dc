//! Commits: atomic changes to the content and attributes of a file, which may also create it.
//!
//! A commit first checks what it can, then edits the extents, checks the quota, and allocates an
//! inode for the replaced content. Up to that point only the tables and the id counters have
//! changed, and a failure rolls them back. The remaining steps cannot fail.
//!
//! Replacing or emptying a large file takes constant time: its extents go to another inode, which
//! has no name, and which garbage collection later releases in bounded steps.
//!
//! A commit can also take over the whole content of a *staged* file: an unnamed file in which the
//! client has assembled the new content.

use dfs_proto::v1;
use dfs_types::{
    Attr, ChunkRef, ChunkSlice, CredentialId, ErrorCode, InodeId, SessionId, SetAttr, SubvolumeId,
    Timestamp,
    acl::ACCESS_ACL_XATTR,
    attr::{CAPABILITY_XATTR, describes_object_content},
    commit::{CommitPrecondition, Edit, FileCommit, INODE_NUMBER_LEASE_MAX, NewInode, NewLink},
    subvolume::Usage,
};

use super::{attr::initial_xattrs, entries};
use crate::{
    command::{ApplyResult, CommandReply},
    core_state::CoreState,
    error::{ApplyError, InvalidEdit},
    limits::COMMIT_FILES_MAX,
    query::{
        access::{AccessChecker, ReachCache},
        dentry,
        extent::state_of,
        inode, namespace, path, replicas, replication, subvolume,
    },
    records::{
        ClaimKey, DentryKey, FileContent, FileExtent, GarbageOrigin, Inode, InodeKind, LinkState,
        TrashReason, garbage,
        time::{observed_ctime, seconds},
    },
    update::{
        claim, cloned_files,
        editor::{ContentEditor, CopySource},
        inode_update::InodeUpdate,
        link,
        refcount::{self, RefcountChanges},
        retirement::{self, Retirement},
    },
};

/// The context of all files of one operation.
struct CommitContext {
    now_ns: i64,
    session: SessionId,
    credential: CredentialId,
    is_restricted: bool,
}

/// How a commit relates to its inode.
enum CommitTarget<'a> {
    Existing,
    /// The commit creates the inode and gives it a name.
    Named(&'a NewInode),
    /// The commit creates the inode without a name, as a trash entry or as *garbage*: an unlinked
    /// file that is deleted once no session has it open.
    Unnamed(Retirement),
}

pub(crate) fn commit_files(
    state: &mut CoreState,
    now_ns: i64,
    session: SessionId,
    files: &[v1::FileCommit],
) -> ApplyResult {
    if files.len() > COMMIT_FILES_MAX {
        let count = files.len() as u64;
        return Err(ApplyError::TooManyFiles { count });
    }
    let record = state.cluster().session(session);
    let record = record.ok_or(ApplyError::SessionExpired { session })?;
    let context = CommitContext {
        now_ns,
        session,
        credential: record.credential.id,
        is_restricted: !record.credential.scope.is_unrestricted(),
    };
    let restricted = state
        .cluster()
        .sessions()
        .restricted_credential(session)
        .cloned();
    // All files share the access checker's cache, because commits move no inode, unlink no
    // directory, and change no directory's permissions. A commit can unlink a file that it replaces
    // or supersedes. If that file has further hard links, a result that was cached for it before
    // the unlink still applies for the rest of this command.
    let mut cache = ReachCache::default();
    let files = files.iter().map(|commit| {
        let mut commit = FileCommit::try_from(commit)?;
        if let Some(credential) = &restricted {
            let checker = AccessChecker::with_cache(state, credential, std::mem::take(&mut cache));
            let authorized = checker.authorize_file(&mut commit);
            cache = checker.into_cache();
            authorized?;
        }
        commit_file(state, &context, &commit)
    });
    Ok(CommandReply::Committed {
        files: files.collect(),
    })
}

fn commit_file(
    state: &mut CoreState,
    context: &CommitContext,
    commit: &FileCommit,
) -> Result<Attr, ApplyError> {
    let ino = commit.ino;
    check_precondition(state, commit)?;
    let (mut inode, target) = match (InodeUpdate::load(state, ino), &commit.create) {
        (Ok(inode), _) => (inode, CommitTarget::Existing),
        (Err(_), Some(new)) if !ino.is_snapshot() => prepare_new_file(state, context, ino, new)?,
        (Err(error), _) => return Err(error),
    };
    subvolume::check_writable(state, &inode)?;
    let original = inode.file().map_err(|code| ApplyError::inode(code, ino))?;
    let is_new = !matches!(target, CommitTarget::Existing);
    let is_replaced = commit.replace && !is_new;
    let is_modified = is_replaced || !commit.edits.is_empty() || commit.move_from.is_some();
    if is_modified {
        check_write_once(state, context.session, &inode, &original)?;
    }
    // Use the subvolume that the inode is assigned to now. The file may lie in a new subvolume that
    // is still being converted, but that conversion may never reach the file.
    let subvolume = subvolume::assigned(state, &inode);
    let write_quorum = replication::write_quorum_in(state, subvolume);
    let write_quorum = state
        .cluster()
        .sessions()
        .write_quorum_of(context.session, write_quorum);
    for chunk in &commit.chunks {
        let nodes = chunk.replicas.iter().copied();
        replicas::check_removed_nodes(state, ino, nodes, write_quorum)
            .or_else(|error| state.chunk(chunk.id).map(drop).ok_or(error))?;
    }
    replicas::validate_chunks(state, &commit.chunks, write_quorum)?;

    let link_state = match &target {
        CommitTarget::Existing => state_of(state, ino, &inode),
        CommitTarget::Named(_) => LinkState::Linked,
        CommitTarget::Unnamed(retirement) => retirement.link_state(),
    };
    let freed = match &target {
        CommitTarget::Named(new) => check_superseded(state, ino, new, subvolume)?,
        CommitTarget::Existing | CommitTarget::Unnamed(_) => Usage::default(),
    };
    let staged = load_staged(state, context, commit, subvolume)?;
    let trash_entry = is_replaced
        .then(|| retirement::entry_for_replaced(state, context.now_ns, &inode))
        .flatten();
    let is_emptied = is_replaced
        || staged.is_some()
        || commit.edits.first() == Some(&Edit::Truncate { size: 0 });
    let inline_extents = match staged {
        Some(_) => 0,
        None => state.step_extents() as u64,
    };
    let is_detached = is_emptied && original.extents > inline_extents;

    let before = state.savepoint();
    let edited = match staged.as_ref().and_then(|staged| staged.content()) {
        Some(moved) => Ok((original.with_extents_of(*moved), RefcountChanges::default())),
        None => {
            let base = if is_detached {
                original.without_extents()
            } else {
                original
            };
            let editor = ContentEditor::new(state, &inode, base, link_state);
            apply_edits(editor, &before, commit, original)
        }
    };
    let edited = edited.and_then(|(content, mut changes)| {
        let added = growth(commit, &target, link_state, &original, &content);
        let added = Usage {
            bytes: added.bytes.saturating_sub(freed.bytes),
            inodes: added.inodes.saturating_sub(freed.inodes),
        };
        subvolume::check_quota(&before, subvolume, added)?;
        // A new inode adds its whole size to the subvolume's metadata, and so does the copy of the
        // inode that keeps the replaced content in the trash.
        let mut added_bytes = if is_new || trash_entry.is_some() {
            inode.metadata_bytes()
        } else if is_detached {
            original.extent_metadata_bytes()
        } else {
            0
        };
        if staged.is_none() {
            added_bytes += content.extent_metadata_bytes();
        }
        let added_bytes = added_bytes.saturating_sub(original.extent_metadata_bytes());
        subvolume::check_metadata_limit(&before, subvolume, added_bytes)?;
        if is_detached {
            let origin = GarbageOrigin::CreatedBy(context.credential);
            let garbage = Retirement::garbage(context.now_ns, origin);
            let retirement = trash_entry.map_or(garbage, Retirement::Trash);
            retirement::detach_content(state, &inode, link_state, retirement)?;
        } else if let Some(entry) = trash_entry {
            retirement::copy_to_trash(state, &before, &inode, entry, &mut changes)?;
        }
        Ok((content, changes))
    });
    let (mut content, mut changes) = edited.inspect_err(|_| state.roll_back(&before))?;
    if is_replaced {
        content.created_s = seconds(context.now_ns);
    }

    // Drop the savepoint early. While it shares the B-tree nodes of the in-memory tables, changes
    // have to copy these nodes.
    drop(before);
    match target {
        CommitTarget::Existing => {}
        CommitTarget::Named(new) => link_new_file(state, context.now_ns, &mut inode, new),
        CommitTarget::Unnamed(retirement) => {
            retirement.record(state, &mut inode);
            // The file was removed before its first commit, but its reserved name may have served
            // as a lock file meanwhile. Record the use of the name, so that another session's
            // write-behind change of that name fails.
            if let Some(new) = commit
                .create
                .as_ref()
                .filter(|new| new.link == NewLink::None && !new.name.is_empty())
            {
                let keys = [ClaimKey::Name(new.name[..].into())];
                claim::update(state, new.parent, |known| {
                    known.touch(context.session, &keys)
                });
            }
        }
    }
    for chunk in &commit.chunks {
        if context.is_restricted {
            changes.claim_upload(chunk, context.now_ns);
        } else {
            changes.upload(chunk, context.now_ns);
        }
    }
    refcount::apply(state, changes, subvolume);
    if let Some(mut staged) = staged {
        refcount::move_references(state, &staged, LinkState::Garbage, link_state);
        // The staged content may share chunks with another subvolume. The list of such files keeps
        // only files with a name, so the staged file may have been dropped from it.
        cloned_files::list(state, ino, subvolume);
        if let InodeKind::File(moved) = &mut staged.kind {
            *moved = moved.without_extents();
            moved.data_version += 1;
        }
        staged.touch(state);
        staged.store(state);
    }

    // A `create` counts as a new version even if the inode existed already. Its sender expects data
    // version 1, and notices from the higher version that another commit came first.
    let is_new_version = commit.create.is_some() || is_modified;
    content.data_version += u64::from(is_new_version);
    inode.kind = InodeKind::File(content);
    let has_new_attrs = is_modified || commit.attrs != SetAttr::default();
    if has_new_attrs {
        let now = Timestamp::from_ns(context.now_ns);
        if is_modified {
            inode.mtime = now;
        }
        inode.set_attrs(now, &commit.attrs);
        // Like a write or a chown on Linux, the commit removes the file capabilities. A new file
        // keeps them, because they were set for the content of this commit.
        if !is_new && (is_modified || commit.attrs.changes_owner()) {
            inode.xattrs.remove(CAPABILITY_XATTR);
        }
        if !is_new && is_modified && state.cluster().header().feature_version >= 3 {
            inode.xattrs.remove_matching(describes_object_content);
        }
        // Use the ctime that applications on the client have already seen. The inode is new, so no
        // other change can have given it a later ctime.
        if is_new && let Some(ctime) = observed_ctime(now, &commit.attrs) {
            inode.ctime = ctime;
        }
    }
    if has_new_attrs || is_new_version {
        inode.touch(state);
    }
    Ok(inode.store(state))
}

/// Loads the file whose content a commit in `subvolume` takes over, if there is one.
fn load_staged(
    state: &CoreState,
    context: &CommitContext,
    commit: &FileCommit,
    subvolume: SubvolumeId,
) -> Result<Option<InodeUpdate>, ApplyError> {
    let Some(staged) = commit.move_from else {
        return Ok(None);
    };
    let ino = commit.ino;
    let inode = InodeUpdate::load(state, staged)?;
    let origin = garbage::get(state.tables(), staged).map(|entry| entry.origin);
    let is_valid = commit.chunks.is_empty()
        && commit.edits.is_empty()
        && staged != ino
        && origin == Some(GarbageOrigin::CreatedBy(context.credential))
        && subvolume::containing(state, &inode) == subvolume;
    if !is_valid {
        return Err(ApplyError::InvalidMove { ino, staged });
    }
    Ok(Some(inode))
}

fn check_precondition(state: &CoreState, commit: &FileCommit) -> Result<(), ApplyError> {
    let ino = commit.ino;
    let has_version = |ino, data_version| {
        inode::get(state, ino)
            .and_then(|inode| inode.file().ok())
            .is_some_and(|file| file.data_version == data_version)
    };
    let holds = match &commit.precondition {
        None => true,
        Some(CommitPrecondition::Uncreated) => inode::get(state, ino).is_none(),
        Some(CommitPrecondition::Claimed(claim)) => commit.create.as_ref().is_some_and(|new| {
            let keys = || vec![ClaimKey::Name(new.name[..].into())];
            inode::get(state, new.parent).is_some_and(|dir| dir.writer.allows(*claim, keys))
        }),
        Some(CommitPrecondition::DataVersion(data_version)) => has_version(ino, *data_version),
        Some(CommitPrecondition::Entry { parent, name, file }) => {
            dentry::get(state, *parent, name) == file.map(|(ino, _)| ino)
                && file.is_none_or(|(ino, data_version)| has_version(ino, data_version))
        }
    };
    if holds {
        Ok(())
    } else {
        Err(ApplyError::PreconditionFailed { ino })
    }
}

fn check_write_once(
    state: &CoreState,
    session: SessionId,
    inode: &InodeUpdate,
    content: &FileContent,
) -> Result<(), ApplyError> {
    match subvolume::write_once_origin(state, inode.subvolume) {
        Some(subvolume) if !content.is_written_by(session) => Err(ApplyError::WriteOnce {
            ino: inode.ino(),
            path: path::display(state, subvolume.root),
        }),
        Some(_) | None => Ok(()),
    }
}

/// Validates the creation of a file, and returns its inode, still empty and without a name.
fn prepare_new_file<'a>(
    state: &CoreState,
    context: &CommitContext,
    ino: InodeId,
    new: &'a NewInode,
) -> Result<(InodeUpdate, CommitTarget<'a>), ApplyError> {
    inode::check_unused(state, ino)?;
    let parent = match new.link {
        NewLink::None => inode::get(state, new.parent),
        NewLink::Shared | NewLink::Trash => {
            Some(namespace::check_entry(state, new.parent, &new.name)?)
        }
        NewLink::Exclusive => Some(namespace::check_free(state, new.parent, &new.name)?),
        NewLink::Replacing { .. } => Some(check_replaceable(state, new)?),
    };
    let subvolume = parent.as_ref().map_or(SubvolumeId::NONE, |parent| {
        subvolume::containing(state, parent)
    });
    let is_write_once = subvolume::write_once_origin(state, subvolume).is_some();
    let kind = InodeKind::File(FileContent {
        writer: is_write_once.then_some(context.session.0),
        ..FileContent::new(context.now_ns)
    });
    let mut inode = Inode {
        xattrs: initial_xattrs(&kind, &new.xattrs).map_err(|code| ApplyError::inode(code, ino))?,
        subvolume,
        ..Inode::new(kind, new.mode, new.uid, new.gid, new.btime)
    };
    if let Some((_, overwritten)) = namespace::overwritten_by(state, new) {
        inode.uid = overwritten.uid;
        inode.gid = overwritten.gid;
        inode.mode = overwritten.mode & 0o777;
        inode.xattrs.remove(ACCESS_ACL_XATTR);
        if let Some(acl) = overwritten.xattr(ACCESS_ACL_XATTR) {
            inode.xattrs.insert(ACCESS_ACL_XATTR, acl);
        }
    } else if let (NewLink::Replacing { umask }, Some(parent)) = (new.link, &parent) {
        entries::inherit_permissions(&mut inode, parent, umask);
    }
    let inode = InodeUpdate::create(ino, inode);

    let now_ns = context.now_ns;
    let reason = match new.link {
        NewLink::None => {
            // If the file had a reserved name, clients with other credentials may have opened it
            // under that name. Recording the path lets them keep using the file.
            let origin = match namespace::check_entry(state, new.parent, &new.name) {
                Ok(_) => GarbageOrigin::Unlinked {
                    parent: new.parent,
                    path: path::of_entry(state, new.parent, &new.name),
                    ancestors: path::former_ancestors(state, new.parent),
                },
                Err(_) => GarbageOrigin::CreatedBy(context.credential),
            };
            let retirement = Retirement::garbage(now_ns, origin);
            return Ok((inode, CommitTarget::Unnamed(retirement)));
        }
        NewLink::Trash => TrashReason::Salvaged,
        NewLink::Shared if dentry::get(state, new.parent, &new.name).is_some() => {
            TrashReason::Replaced
        }
        NewLink::Shared | NewLink::Exclusive | NewLink::Replacing { .. } => {
            return Ok((inode, CommitTarget::Named(new)));
        }
    };
    let entry = DentryKey::new(new.parent, &new.name);
    let retirement = Retirement::choose(state, now_ns, &inode, &entry, reason);
    Ok((inode, CommitTarget::Unnamed(retirement)))
}

/// Checks that a new file may replace the inode that has its name, if there is one. Returns the
/// directory.
fn check_replaceable(state: &CoreState, new: &NewInode) -> Result<Inode, ApplyError> {
    let dir = namespace::check_entry(state, new.parent, &new.name)?;
    let Some(ino) = dentry::get(state, new.parent, &new.name) else {
        return Ok(dir);
    };
    let replaced = inode::require(state, ino)?;
    if replaced.is_directory() {
        return Err(ApplyError::entry(
            ErrorCode::IsDirectory,
            new.parent,
            &new.name,
        ));
    }
    // The write-once policy lets a rename replace a file, but not this commit, which is how a
    // client overwrites a file.
    match subvolume::write_once_origin(state, replaced.subvolume) {
        Some(subvolume) => Err(ApplyError::WriteOnce {
            ino,
            path: path::display(state, subvolume.root),
        }),
        None => Ok(dir),
    }
}

/// Checks that the files which `new` supersedes exist, and returns what unlinking them frees in
/// `subvolume`.
fn check_superseded(
    state: &CoreState,
    ino: InodeId,
    new: &NewInode,
    subvolume: SubvolumeId,
) -> Result<Usage, ApplyError> {
    let mut freed = Usage::default();
    for (parent, name) in new.superseded_entries() {
        let file = dentry::get(state, parent, name)
            .and_then(|file| inode::get(state, file))
            .filter(|file| file.content().is_some())
            .ok_or(ApplyError::PreconditionFailed { ino })?;
        namespace::check_entry(state, parent, name)?;
        if file.nlink == 1 && subvolume::assigned(state, &file) == subvolume {
            let usage = file.usage();
            freed.bytes = freed.bytes.saturating_add(usage.bytes);
            freed.inodes += usage.inodes;
        }
    }
    Ok(freed)
}

fn apply_edits(
    mut editor: ContentEditor<'_>,
    before: &CoreState,
    commit: &FileCommit,
    original: FileContent,
) -> Result<(FileContent, RefcountChanges), ApplyError> {
    let ino = commit.ino;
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
                    CopySource::of_content(before, ino, original)
                } else {
                    CopySource::load(before, source)?
                };
                editor.copy(&source, source_offset, length, offset)
            }
        };
        result.map_err(|source| ApplyError::InvalidEdit { ino, index, source })?;
    }
    Ok(editor.finish())
}

/// Returns how much free quota a commit requires. A file without a name does not count towards the
/// usage, so if it grows by new data, its whole size must fit into the free quota. Cloning into
/// such a file requires no quota: clones take no space, and a client stages a large truncation that
/// way, which must work when the quota is full.
///
/// A file that is created directly in the trash requires no quota, because that is how a client
/// saves data whose commit the quota has rejected. This opens no new loophole, since rewriting a
/// file also adds to the trash when the quota is full.
fn growth(
    commit: &FileCommit,
    target: &CommitTarget<'_>,
    link_state: LinkState,
    before: &FileContent,
    after: &FileContent,
) -> Usage {
    let link = commit.create.as_ref().map(|new| new.link);
    if link == Some(NewLink::Trash) && link_state == LinkState::Trashed {
        return Usage::default();
    }
    let added = after.allocated_bytes.saturating_sub(before.allocated_bytes);
    Usage {
        bytes: if added == 0 || link_state == LinkState::Linked {
            added
        } else if commit.chunks.is_empty() {
            0
        } else {
            after.allocated_bytes
        },
        inodes: u64::from(matches!(target, CommitTarget::Named(_))),
    }
}

fn link_new_file(state: &mut CoreState, now_ns: i64, inode: &mut InodeUpdate, new: &NewInode) {
    if let Some(superseded) = &new.supersedes {
        for name in &superseded.names {
            let entry = DentryKey::new(superseded.parent, name);
            drop_entry(state, now_ns, &entry, TrashReason::Removed);
        }
        if !superseded.names.is_empty() {
            link::entries_changed(state, now_ns, superseded.parent);
        }
    }
    let entry = DentryKey::new(new.parent, &new.name);
    drop_entry(state, now_ns, &entry, TrashReason::Replaced);
    link::add_name(state, inode, entry);
    if !new.keeps_parent_mtime {
        link::entries_changed(state, now_ns, new.parent);
    } else if let Ok(mut parent) = InodeUpdate::load(state, new.parent) {
        parent.ctime = Timestamp::from_ns(now_ns);
        parent.touch(state);
        parent.store(state);
    }
}

/// Removes the entry of a file, if it exists.
fn drop_entry(state: &mut CoreState, now_ns: i64, entry: &DentryKey, reason: TrashReason) {
    if let Some(ino) = dentry::get(state, entry.parent, &entry.name)
        && let Ok(inode) = InodeUpdate::load(state, ino)
    {
        retirement::drop_link(state, now_ns, inode, entry, |state, inode| {
            retirement::retire(state, now_ns, inode, entry, reason);
        });
    }
}

/// Ends the right of a session to modify write-once files that it has created.
pub(crate) fn seal(state: &mut CoreState, session: SessionId, inodes: &[u64]) -> ApplyResult {
    if inodes.len() > COMMIT_FILES_MAX {
        let count = inodes.len() as u64;
        return Err(ApplyError::TooManyFiles { count });
    }
    for ino in inodes {
        if let Ok(mut inode) = InodeUpdate::load(state, InodeId(*ino))
            && let InodeKind::File(content) = &mut inode.kind
            && content.is_written_by(session)
        {
            content.writer = None;
            inode.store(state);
        }
    }
    Ok(CommandReply::Done)
}

/// Places a slice of one of the commit's `chunks` at a file offset.
pub(super) fn resolve_slice(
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

/// Leases inode numbers to a session, with which it creates files.
pub(crate) fn lease_inodes(
    state: &mut CoreState,
    now_ns: i64,
    session: SessionId,
    count: u32,
) -> ApplyResult {
    if !(1..=INODE_NUMBER_LEASE_MAX).contains(&count) {
        return Err(ApplyError::InvalidLeaseCount { count });
    }
    let restricted = state.cluster().sessions().restricted_credential(session);
    let first = match restricted.map(|credential| credential.id) {
        Some(credential) => state
            .namespace_mut()
            .lease_from_pool(now_ns, credential, count)?,
        None => state.namespace_mut().allocate(count)?,
    };
    state.cluster_mut().sessions_mut().note_inode_lease(session);
    Ok(CommandReply::InodesLeased { first })
}
