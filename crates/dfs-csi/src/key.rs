//! The driver key, from which the join tokens of all volumes are derived. A node plugin exchanges a
//! volume's join token for the credential with which it mounts the volume.
//!
//! The key is never stored in the cluster, so read access to the cluster, such as that of a backup
//! job, yields no token.

use std::{
    fs::File,
    io::{self, Read as _},
    path::{Path, PathBuf},
};

use dfs_rpc::join::TokenSecret;
use ring::hmac;

use crate::{capability::VolumeAccess, layout::ObjectId};

const KEY_BYTES_MIN: usize = 32;
const KEY_BYTES_MAX: usize = 4096;

/// The key file is unusable.
#[derive(Debug, thiserror::Error)]
pub enum KeyFileError {
    /// The file cannot be read.
    #[error("cannot read the key file {}: {cause}", path.display())]
    Read {
        /// The key file.
        path: PathBuf,
        /// The error of the system call.
        cause: io::Error,
    },
    /// The key is too short or too long.
    #[error(
        "cannot use the key file {}: it must have {KEY_BYTES_MIN} to {KEY_BYTES_MAX} bytes; \
         generate one with `openssl rand -hex 32`",
        .0.display()
    )]
    Length(PathBuf),
}

/// The secret that the controller and all node plugins share.
#[derive(Clone)]
pub struct DriverKey(hmac::Key);

impl DriverKey {
    /// Reads the key from a file, ignoring leading and trailing whitespace. Blocks.
    ///
    /// # Errors
    /// The file cannot be read, or the key does not have 32 to 4,096 bytes.
    pub fn load(path: &Path) -> Result<Self, KeyFileError> {
        let mut content = Vec::new();
        File::open(path)
            .and_then(|file| {
                file.take(KEY_BYTES_MAX as u64 + 1)
                    .read_to_end(&mut content)
            })
            .map_err(|cause| KeyFileError::Read {
                path: path.to_owned(),
                cause,
            })?;
        let key = content.trim_ascii();
        if key.len() < KEY_BYTES_MIN || content.len() > KEY_BYTES_MAX {
            return Err(KeyFileError::Length(path.to_owned()));
        }
        Ok(Self(hmac::Key::new(hmac::HMAC_SHA256, key)))
    }

    /// Returns the first 16 bytes of the HMAC-SHA256 of `dfs-csi-token/VOLUME/ro|rw/GENERATION`.
    /// The message is unambiguous, because an id cannot contain `/`.
    pub(crate) fn token_secret(
        &self,
        volume: &ObjectId,
        access: VolumeAccess,
        generation: u64,
    ) -> TokenSecret {
        let access = match access {
            VolumeAccess::ReadOnly => "ro",
            VolumeAccess::ReadWrite => "rw",
        };
        let message = format!("dfs-csi-token/{volume}/{access}/{generation}");
        let tag = hmac::sign(&self.0, message.as_bytes());
        let prefix = tag.as_ref().first_chunk().expect("the tag has 32 bytes");
        TokenSecret::from_bytes(*prefix)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(content: &str) -> Result<DriverKey, KeyFileError> {
        let file = tempfile::NamedTempFile::new().expect("a temporary file");
        std::fs::write(file.path(), content).expect("the key is written");
        DriverKey::load(file.path())
    }

    #[test]
    fn key_length_is_checked() {
        for content in [String::new(), "k".repeat(31) + "\n", "k".repeat(4097)] {
            assert!(matches!(load(&content), Err(KeyFileError::Length(_))));
        }
    }

    /// Plugins of different versions must derive the same secrets.
    #[test]
    fn derivation_is_stable() {
        let key = load(&("k".repeat(32) + "\n")).expect("a valid key");
        let volume = "a-0123456789abcdef".parse().expect("a valid id");
        let secret = key.token_secret(&volume, VolumeAccess::ReadWrite, 1);
        assert_eq!(
            hex::encode(secret.sha256()),
            "e6c23abd26e3abf855a12e00c629b2e312c8f47f7a7ef3b6e6795d5bdb180ef9"
        );
    }
}
