//! Measures the unlinked open files of subvolumes with a byte quota. Reads from disk.
//!
//! They are not part of the usage, and only the leader knows which files are open. An open file is
//! never released, so a subvolume above its [limit](dfs_fsm::Subvolume::transient_limit), with those
//! nested in it, gets no new data until files are closed or the sessions that have them open end.

use std::collections::HashMap;

use dfs_fsm::MetaState;
use dfs_types::{InodeId, SessionId, SubvolumeId};

use crate::leader::LeaderError;

/// The subvolumes whose unlinked open files exceed their limits.
#[derive(Debug, Default)]
pub(crate) struct UnlinkedExcess {
    subvolumes: HashMap<SubvolumeId, SubvolumeExcess>,
}

#[derive(Clone, Debug)]
struct SubvolumeExcess {
    path: String,
    bytes: u64,
    limit_bytes: u64,
    session: Option<SessionId>,
}

impl UnlinkedExcess {
    /// Adds up the `open` files that have no name. `user_of` returns a session that has a file open.
    pub(super) fn measure(
        metadata: &MetaState,
        open: impl Iterator<Item = InodeId>,
        user_of: impl Fn(InodeId) -> Option<SessionId>,
    ) -> Self {
        let mut unlinked: HashMap<SubvolumeId, Vec<(u64, InodeId)>> = HashMap::new();
        let attrs = open.filter_map(|ino| metadata.namespace().getattr(ino).ok());
        for attr in attrs.filter(|attr| attr.nlink == 0) {
            for subvolume in metadata.namespace().subvolumes().lineage(attr.subvolume) {
                let files = unlinked.entry(subvolume.id).or_default();
                files.push((attr.allocated_bytes, attr.ino));
            }
        }
        let exceeded = unlinked.into_iter().filter_map(|(id, files)| {
            let subvolume = metadata.namespace().subvolume(id)?;
            let limit_bytes = subvolume.transient_limit()?;
            let bytes = files.iter().map(|file| file.0).fold(0, u64::saturating_add);
            if bytes <= limit_bytes {
                return None;
            }
            let (_, largest) = files.into_iter().max()?;
            let path = metadata.namespace().path_of(subvolume.root);
            let excess = SubvolumeExcess {
                path: String::from_utf8_lossy(path.as_deref().unwrap_or(b"/")).into_owned(),
                bytes,
                limit_bytes,
                session: user_of(largest),
            };
            Some((id, excess))
        });
        let exceeded: HashMap<_, _> = exceeded.collect();
        let subvolumes = metadata
            .namespace()
            .subvolumes()
            .iter()
            .filter_map(|subvolume| {
                let mut lineage = metadata.namespace().subvolumes().lineage(subvolume.id);
                let excess = lineage.find_map(|outer| exceeded.get(&outer.id))?;
                Some((subvolume.id, excess.clone()))
            });
        Self {
            subvolumes: subvolumes.collect(),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.subvolumes.is_empty()
    }

    /// Checks that a subvolume may get new data.
    pub(crate) fn check(&self, id: SubvolumeId) -> Result<(), LeaderError> {
        let Some(excess) = self.subvolumes.get(&id) else {
            return Ok(());
        };
        Err(LeaderError::TooManyUnlinkedBytes {
            path: excess.path.clone(),
            bytes: excess.bytes,
            limit_bytes: excess.limit_bytes,
            session: excess.session,
        })
    }
}
