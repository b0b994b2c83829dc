//! The identity of this node, as stored in the identity files of its volumes.

use std::{io, sync::Arc};

use dfs_os::failpoint::{self, Failpoint};
use dfs_process::data_dir::DataDirError;
use dfs_proto::v1::IoClass;
use dfs_types::Uuid;

use super::{
    dir::{NodeMembership, VolumeDirError},
    set::VolumeSet,
};
use crate::io_queue::IoSize;

/// The identity of a node and the volumes that store it.
#[derive(Debug)]
pub(crate) struct NodeIdentity {
    uuid: Uuid,
    membership: Option<NodeMembership>,
    volumes: Arc<VolumeSet>,
}

impl NodeIdentity {
    /// Wraps the identity that was read from `volumes`.
    pub(crate) fn new(
        uuid: Uuid,
        membership: Option<NodeMembership>,
        volumes: Arc<VolumeSet>,
    ) -> Self {
        Self {
            uuid,
            membership,
            volumes,
        }
    }

    /// Returns the uuid of the node.
    pub(crate) fn uuid(&self) -> Uuid {
        self.uuid
    }

    /// Returns the membership, if the node has registered before.
    pub(crate) fn membership(&self) -> Option<NodeMembership> {
        self.membership
    }

    /// Saves the membership (cluster id, node id and epoch) that a registration returned on every
    /// online volume. The write must succeed on at least one volume. Offline volumes are updated
    /// when they come back online.
    ///
    /// # Errors
    /// The membership conflicts with an identity file, or no identity file can be written.
    pub(crate) async fn save_membership(
        &mut self,
        membership: NodeMembership,
    ) -> Result<(), VolumeDirError> {
        let mut failure = None;
        let mut any_saved = false;
        for volume in self.volumes.iter() {
            let target = volume.clone();
            let saved = volume
                .queue()
                .run(IoClass::Client, IoSize::Small, move || {
                    target.save_membership(membership)
                })
                .await
                .unwrap_or_else(|error| {
                    // The disk hung and the volume was taken offline.
                    let source = io::Error::other(error);
                    Err(
                        DataDirError::io("write the identity file of", volume.path(), source)
                            .into(),
                    )
                });
            match saved {
                Ok(()) => {
                    any_saved |= volume.offline_reason().is_none();
                    failpoint::hit(Failpoint::VolumeIdentityWritten);
                }
                Err(VolumeDirError::Dir(error @ DataDirError::Io { .. })) => {
                    tracing::warn!(%error, "cannot write an identity file");
                    // Prefer a disk-full error: the caller retries it, because space may become
                    // available.

                    if failure.is_none() || error.is_full() {
                        failure = Some(error);
                    }
                }
                Err(error) => return Err(error),
            }
        }
        match failure {
            Some(error) if !any_saved => Err(error.into()),
            _ => {
                self.membership = Some(membership);
                Ok(())
            }
        }
    }
}
