//! Applies a batch of write-behind changes.
//!
//! With write-behind, a client that has an exclusive lease on a directory completes changes there
//! locally, and queues them in its *write-behind log*. It sends these *logged changes* later, in
//! batches. Each change carries the client's *claims*: fencing tokens for the directories that the
//! change depends on (see `records::claim`). The change fails if another session has interfered
//! with it since.
//!
//! A batch stops at the first change that fails, so the cluster always holds a prefix of the
//! client's log.

use std::{borrow::Cow, collections::BTreeSet};

use dfs_proto::{
    footprint::{ClaimResolver, Footprint},
    v1::{self, mutate_request::Op},
};
use dfs_types::{Attr, ErrorCode, InodeId, NodeId, SessionId, SubvolumeId, commit::DirectoryClaim};

use crate::{
    command::{ApplyResult, CommandReply},
    core_state::CoreState,
    error::ApplyError,
    query::{
        access::{AccessChecker, ReachCache},
        dentry, inode, replicas, replication, subvolume,
    },
    records::{ClaimKey, observed_or_now},
    update::claim,
};

/// Applies `batch` for `session`. `run` authorizes and runs one operation. It receives the time of
/// the change, and the number that the client has chosen for a new inode.
pub(crate) fn apply(
    state: &mut CoreState,
    now_ns: i64,
    session: SessionId,
    batch: &v1::Batch,
    run: impl Fn(&mut CoreState, i64, &Op, Option<InodeId>) -> ApplyResult,
) -> ApplyResult {
    let writer = SessionId(batch.writer);
    if writer != session && state.cluster().session(writer).is_some() {
        return Err(ApplyError::inode(ErrorCode::NotPermitted, InodeId::ROOT));
    }
    state
        .cluster_mut()
        .sessions_mut()
        .note_write_behind(session);
    let dirs: BTreeSet<_> = batch.directories().collect();
    let is_repeated = reachable(state, session, &dirs)
        .into_iter()
        .filter_map(|dir| inode::get(state, dir))
        .any(|dir| dir.writer.has_applied(batch.id));
    if is_repeated {
        return Ok(reply(batch.changes.len(), Vec::new(), None));
    }
    batch
        .files
        .iter()
        .try_for_each(|file| check_replicas(state, file))?;
    let mut commits = batch.files.iter();
    let mut files = Vec::new();
    for (index, change) in batch.changes.iter().enumerate() {
        let time_ns = observed_or_now(change.time_ns, now_ns);
        let (op, new_ino) = match change.op() {
            Some(op) => (Cow::Borrowed(op), change.new_inode()),
            None => {
                let files: Vec<_> = commits.next().cloned().into_iter().collect();
                let new_ino = files.first().map(|file| InodeId(file.ino));
                (Cow::Owned(Op::Commit(v1::Commit { files })), new_ino)
            }
        };
        let applied = check_claims(state, session, writer, change, &op).and_then(|()| {
            if let CommandReply::Committed { files: results } =
                claim::track(state, writer, |state| run(state, time_ns, &op, new_ino))?
            {
                for result in results {
                    files.push(result?);
                }
            }
            Ok(())
        });
        if let Err(error) = applied {
            // The client may lose both this response and its session, and then send the batch again
            // through a new session. Revoking its claims makes that repetition fail at the first
            // change, instead of applying the earlier changes twice.
            for dir in reachable(state, session, &dirs) {
                claim::update(state, dir, |known| known.revoke(writer));
            }
            return Ok(reply(index, files, Some(error)));
        }
    }
    for dir in reachable(state, session, &dirs) {
        claim::update(state, dir, |known| known.record_batch(batch.id));
    }
    Ok(reply(batch.changes.len(), files, None))
}

/// Fails with `ChunkMissing` if the removal of a storage node has left a chunk of `file` with less
/// than a write quorum. This is checked before any change is applied, because a change that fails
/// within a batch makes the client give up the rest of its log. After this error, the client can
/// store the chunks again and repeat the batch.
fn check_replicas(state: &CoreState, file: &v1::FileCommit) -> Result<(), ApplyError> {
    let is_member = |node: &u32| state.cluster().nodes().is_member(NodeId(*node));
    // Nearly always, no chunk has a replica on a removed node. Filtering first saves the lookup of
    // the directory in that case.
    let mut reduced = file
        .chunks
        .iter()
        .filter(|chunk| !chunk.replicas.iter().all(is_member));
    reduced.try_for_each(|chunk| {
        let parent = file
            .create
            .as_ref()
            .and_then(|new| inode::get(state, InodeId(new.parent)));
        let subvolume = parent.map_or(SubvolumeId::NONE, |dir| subvolume::assigned(state, &dir));
        let write_quorum = replication::write_quorum_in(state, subvolume);
        let nodes = chunk.replicas.iter().copied().map(NodeId);
        replicas::check_removed_nodes(state, InodeId(file.ino), nodes, write_quorum)
    })
}

fn reply(changes: usize, files: Vec<Attr>, error: Option<ApplyError>) -> CommandReply {
    CommandReply::BatchApplied {
        changes: changes as u32,
        files,
        error: error.map(Box::new),
    }
}

/// Returns the directories in `dirs` that the credential of `session` can reach. The session must
/// neither learn nor change the claims on other directories.
fn reachable(state: &CoreState, session: SessionId, dirs: &BTreeSet<InodeId>) -> Vec<InodeId> {
    let mut dirs: Vec<_> = dirs.iter().copied().collect();
    if let Some(credential) = state.cluster().sessions().restricted_credential(session) {
        let checker = AccessChecker::with_cache(state, credential, ReachCache::default());
        dirs.retain(|dir| checker.check_reachable(*dir).is_ok());
    }
    dirs
}

fn check_claims(
    state: &CoreState,
    session: SessionId,
    writer: SessionId,
    change: &v1::LoggedChange,
    op: &Op,
) -> Result<(), ApplyError> {
    let footprint = Footprint::of(op);
    for &v1::ClaimedDirectory { ino, epoch } in &change.directories {
        let dir = InodeId(ino);
        let claim = DirectoryClaim { writer, epoch };
        let keys = || dependencies(state, &footprint, dir);
        let is_allowed = inode::get(state, dir).is_some_and(|dir| dir.writer.allows(claim, keys));
        if !is_allowed || reachable(state, session, &BTreeSet::from([dir])).is_empty() {
            return Err(ApplyError::ClaimLost { dir });
        }
    }
    // The change must carry a claim for every directory that it depends on. The leader checks for
    // other sessions' exclusive leases and name reservations only in the claimed directories, so a
    // change that omits a claim would bypass that check.
    let is_claimed = |dir: &InodeId| {
        change
            .directories
            .iter()
            .any(|claimed| claimed.ino == dir.0)
    };
    let required = footprint.required_claims(&mut AppliedNamespace(state));
    match required.into_iter().find(|dir| !is_claimed(dir)) {
        Some(dir) => Err(ApplyError::ClaimLost { dir }),
        None => Ok(()),
    }
}

/// Returns the names and inodes that a logged change depends on in `dir`. The change fails if
/// another session has changed any of them. `footprint` lists what the change reads and writes.
fn dependencies(state: &CoreState, footprint: &Footprint, dir: InodeId) -> Vec<ClaimKey> {
    let entries = footprint.names().iter().map(|name| &name.entry);
    let names = entries
        .filter(|entry| entry.dir == dir)
        .map(|entry| ClaimKey::Name(entry.name.clone()));
    let relinked = footprint.relinked_inodes(|dir, name| dentry::get(state, dir, name));
    let inodes = footprint.changed_inodes().chain(relinked);
    names.chain(inodes.map(ClaimKey::Inode)).collect()
}

/// Looks up the names and inodes that a change refers to, in the state to which the change is being
/// applied.
struct AppliedNamespace<'a>(&'a CoreState);

impl ClaimResolver for AppliedNamespace<'_> {
    fn entry(&mut self, dir: InodeId, name: &[u8]) -> Option<InodeId> {
        dentry::get(self.0, dir, name)
    }

    fn claimed_directory(&mut self, ino: InodeId, _: Option<InodeId>) -> Option<InodeId> {
        let inode = inode::get(self.0, ino)?;
        if inode.is_directory() {
            Some(ino)
        } else {
            inode.sole_parent()
        }
    }
}
