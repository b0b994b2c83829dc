//! Obtains the credential of a mount, which gives access only to the mount's volume.
//!
//! A node reuses the credential's private key when it mounts a volume again. Otherwise every pod
//! restart would add a credential that the cluster must record and finally revoke.

use std::{
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::Context as _;
use dfs_client::{Credentials, Dfs, ErrorCode};
use tokio::runtime::Handle;

use super::error::NodeError;
use crate::{
    capability::VolumeAccess,
    key::DriverKey,
    layout::{Layout, ObjectId},
    record::VolumeRecord,
};

/// A private key is removed from the node when it has not been used for mounting for this long.
const KEY_RETENTION: Duration = Duration::from_secs(30 * 24 * 60 * 60);

/// Exchanges the join tokens of volumes for credentials.
pub(super) struct CredentialSource {
    /// A client that can read the volume records.
    dfs: Dfs,
    layout: Layout,
    driver_key: DriverKey,
    /// Contains the last credential for each volume and access mode (read-only or read-write).
    directory: PathBuf,
    runtime: Handle,
}

impl CredentialSource {
    pub(super) fn new(
        dfs: Dfs,
        layout: Layout,
        driver_key: DriverKey,
        directory: PathBuf,
        runtime: Handle,
    ) -> Self {
        Self {
            dfs,
            layout,
            driver_key,
            directory,
            runtime,
        }
    }

    /// Returns a new certificate for `access` to the volume. Blocks until the cluster responds or
    /// the client's deadline expires.
    pub(super) fn obtain(
        &self,
        id: &ObjectId,
        access: VolumeAccess,
    ) -> Result<Credentials, NodeError> {
        let name = id.to_string();
        let path = self.directory.join(match access {
            VolumeAccess::ReadOnly => format!("{name}.ro.pem"),
            VolumeAccess::ReadWrite => format!("{name}.rw.pem"),
        });
        // A missing or damaged file only means that a new key is needed.
        let previous = Credentials::load(&path).ok();
        let credentials = self.runtime.block_on(async {
            let record = VolumeRecord::load_ready(&self.dfs, &self.layout, &name).await?;
            let token = record.join_token(&self.dfs, &self.driver_key, access)?;
            let timeout = self.dfs.options().deadline;
            let joined = match &previous {
                Some(previous) => token.rejoin(previous, &name, timeout).await,
                None => token.join(&name, timeout).await,
            };
            joined.map_err(|error| match error.code {
                // The cluster's message advises creating a token, which does not help here.
                ErrorCode::Unauthenticated => {
                    tracing::warn!(volume = %id, %error, "the token was rejected");
                    NodeError::TokenRejected
                }
                _ => NodeError::Join(error),
            })
        })?;
        credentials.save(&path).context("cannot save the key")?;
        Ok(credentials)
    }

    /// Removes the keys of volumes that have not been mounted for a long time, which includes
    /// deleted volumes. Running mounts have their own copy.
    pub(super) fn remove_unused_keys(&self) -> io::Result<()> {
        for entry in fs::read_dir(&self.directory)? {
            let path = entry?.path();
            if is_unused(&path) {
                fs::remove_file(path)?;
            }
        }
        Ok(())
    }
}

fn is_unused(key: &Path) -> bool {
    let modified = fs::metadata(key).and_then(|metadata| metadata.modified());
    modified.is_ok_and(|time| time.elapsed().is_ok_and(|age| age > KEY_RETENTION))
}
