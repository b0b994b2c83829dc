//! The identity of this node, as stamped on its data directories.

use std::{io, sync::Arc};

use dfs_common::{
    Uuid,
    crash::{self, Point},
    durable,
};

use crate::{
    data_dir::{DataDirError, Membership},
    disks::Disks,
    pool::DiskPool,
};

/// The identity of a node, and the disks on which it is stamped.
#[derive(Debug)]
pub struct Stamps {
    uuid: Uuid,
    membership: Option<Membership>,
    disks: Arc<Disks>,
}

impl Stamps {
    /// The identity that was found in the directories of `disks`.
    #[must_use]
    pub fn new(uuid: Uuid, membership: Option<Membership>, disks: Arc<Disks>) -> Self {
        Self {
            uuid,
            membership,
            disks,
        }
    }

    /// The permanent identity of the node.
    #[must_use]
    pub fn uuid(&self) -> Uuid {
        self.uuid
    }

    /// Cluster and number, if the node was registered before.
    #[must_use]
    pub fn membership(&self) -> Option<Membership> {
        self.membership
    }

    /// Adopts the membership that a registration returned, and stamps every disk that works. A disk that cannot be
    /// stamped now is stamped when it comes back, but at least one must succeed.
    ///
    /// # Errors
    /// It contradicts a stamp, or no stamp can be written.
    pub async fn join(
        &mut self,
        membership: Membership,
        pool: &DiskPool,
    ) -> Result<(), DataDirError> {
        let mut failure = None;
        let mut stamped = false;
        for disk in self.disks.iter() {
            let joining = disk.clone();
            let joined = pool
                .run(move || joining.join(membership))
                .await
                .unwrap_or_else(|error| {
                    // The disk hangs, and was taken out meanwhile.
                    let source = io::Error::other(error);
                    Err(DataDirError::Io {
                        action: "stamp",
                        path: disk.path().into(),
                        source,
                    })
                });
            match joined {
                Ok(()) => {
                    stamped |= disk.failure().is_none();
                    crash::point(Point::DirectoryStamped);
                }
                Err(error @ DataDirError::Io { .. }) => {
                    tracing::warn!(%error, "a data directory could not be stamped");
                    // One that is full may have space later, so the node must not give up.
                    let is_full = matches!(&error, DataDirError::Io { source, .. } if durable::is_full(source));
                    if failure.is_none() || is_full {
                        failure = Some(error);
                    }
                }
                Err(error) => return Err(error),
            }
        }
        match failure {
            Some(error) if !stamped => Err(error),
            _ => {
                self.membership = Some(membership);
                Ok(())
            }
        }
    }
}
