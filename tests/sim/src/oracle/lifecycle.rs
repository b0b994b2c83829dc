//! Checks of expiry and of storage classes, on the states that leaders have.

use std::collections::BTreeMap;

use dfs_fsm::{LinkState, MetaState};
use dfs_types::{InodeId, SessionId};

use crate::world::SECOND;

/// The age at which the files of the workload expire, in seconds.
pub(crate) const EXPIRY_AGE_S: u64 = 4;

/// What the leaders have shown of a file. It only advances, although a deposed leader may be
/// behind.
#[derive(Clone, Copy, Debug)]
enum ScratchFileState {
    /// It may never get a name.
    Uncommitted,
    Linked {
        generation: u64,
        /// The change time of that generation, in cluster time.
        changed_ns: i64,
    },
    Expired,
}

#[derive(Debug)]
struct ScratchFile {
    state: ScratchFileState,
    /// The session that has had it open since its creation.
    holder: Option<SessionId>,
}

/// Follows the files that only expiry removes. Ages are in cluster time, because that takes steps
/// which are too short to count as jumps.
#[derive(Debug, Default)]
pub(crate) struct ExpiryOracle {
    files: BTreeMap<InodeId, ScratchFile>,
}

impl ExpiryOracle {
    /// Records a new file, which is open in `session`.
    pub(crate) fn record_creation(&mut self, ino: InodeId, session: SessionId) {
        let file = ScratchFile {
            state: ScratchFileState::Uncommitted,
            holder: Some(session),
        };
        self.files.insert(ino, file);
    }

    /// Records that the handle with which a file was created is about to be closed.
    pub(crate) fn record_close(&mut self, ino: InodeId) {
        if let Some(file) = self.files.get_mut(&ino) {
            file.holder = None;
        }
    }

    /// Checks that each file which is newly in the trash of `state` was old and unused.
    pub(crate) fn check(&mut self, state: &MetaState) -> Result<(), String> {
        let namespace = state.namespace();
        for (&ino, file) in &mut self.files {
            match file.state {
                ScratchFileState::Expired => continue,
                ScratchFileState::Linked { changed_ns, .. } => {
                    if let Some((entry, _)) = namespace.trashed(ino) {
                        file.state = ScratchFileState::Expired;
                        let age_ns = entry.at_ns - changed_ns;
                        if age_ns < (EXPIRY_AGE_S * SECOND) as i64 {
                            return Err(format!("file {ino} has expired after {age_ns} ns"));
                        }
                        // The open files of a session that has expired are no longer protected.
                        if file
                            .holder
                            .is_some_and(|id| state.cluster().session(id).is_some())
                        {
                            return Err(format!("file {ino} has expired while it was open"));
                        }
                        continue;
                    }
                }
                ScratchFileState::Uncommitted => {}
            }
            if namespace.link_state(ino) == Some(LinkState::Linked)
                && let Ok(attr) = namespace.getattr(ino)
                && !matches!(file.state, ScratchFileState::Linked { generation, .. }
                    if generation > attr.generation)
            {
                file.state = ScratchFileState::Linked {
                    generation: attr.generation,
                    changed_ns: attr.ctime.saturating_ns(),
                };
            }
        }
        Ok(())
    }

    /// Returns whether a leader has shown `ino` in the trash.
    pub(crate) fn has_expired(&self, ino: InodeId) -> bool {
        self.files
            .get(&ino)
            .is_some_and(|file| matches!(file.state, ScratchFileState::Expired))
    }

    /// Describes a file that has had a name, and has not reached the trash.
    pub(crate) fn find_unexpired(&self) -> Option<String> {
        let mut files = self.files.iter();
        let (ino, file) =
            files.find(|(_, file)| matches!(file.state, ScratchFileState::Linked { .. }))?;
        Some(format!("file {ino} is not in the trash: {file:?}"))
    }
}

/// Describes a chunk that is not on the class on which it ends up, although that class has enough
/// nodes. The chunks of removed trees belong on no class.
pub(crate) fn find_misclassed_chunk(state: &MetaState) -> Option<String> {
    let chunks = state.chunks();
    let namespace = state.namespace();
    let files = namespace.files(None);
    let removed = files.filter(|ino| namespace.has_only_removed_names(*ino));
    let extents = removed.flat_map(|ino| namespace.extents(ino, 0));
    let removed_references: Vec<_> = extents.map(|extent| extent.chunk).collect();
    chunks.records_after(None).find_map(|(id, chunk)| {
        let removed = removed_references.iter().filter(|other| **other == id);
        let is_removed = chunk.stripe.is_none()
            && chunk.refs_from(LinkState::Snapshot) == 0
            && chunk.refs_from(LinkState::Linked) as usize == removed.count();
        let class = chunks.wanted_class(&chunk, u32::MAX)?;
        let needed = match chunk.stripe {
            Some(membership) => membership.scheme.width(),
            None => chunks.replication_of(chunk.subvolume),
        };
        let nodes = state.cluster().nodes().iter();
        let in_class = nodes.filter(|node| node.is_member() && node.class == Some(class));
        let is_misclassed = chunk.is_long_lived()
            && !is_removed
            && !chunk.keeps_replicas()
            && in_class.count() >= needed as usize
            && !chunks.replicas_outside(&chunk, class).is_empty();
        is_misclassed.then(|| format!("chunk {id} is not on the class {class}: {chunk:?}"))
    })
}
