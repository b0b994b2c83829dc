//! The records of volumes and snapshots: small JSON files in the cluster, replaced atomically.
//!
//! A record is written before the object that it describes and removed after it, so a retry always
//! finds the remains of an interrupted call. Records contain no secrets.
//!
//! Unknown JSON keys are ignored, and lost when a record is rewritten. A later release whose keys
//! must not be ignored can set the key `format` to a higher version, which makes this release
//! refuse the record.

use std::num::NonZeroU64;

use dfs_client::{Dfs, ErrorCode, FileVersion, PutCondition};
use dfs_rpc::join::{JoinToken, TokenSecret};
use dfs_types::{checksum::sha256, credential::Role};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::{
    capability::VolumeAccess,
    error::CsiError,
    key::DriverKey,
    layout::{Layout, ObjectId},
};

/// The format version that this release supports. A record without the key `format` has this
/// version.
const FORMAT: u32 = 1;

/// The record of a volume.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct VolumeRecord {
    /// The CSI volume id.
    pub id: ObjectId,
    /// The name in the `CreateVolume` request.
    pub name: String,
    /// The progress of the creation.
    pub state: VolumeState,
    /// The capacity at creation. The current capacity is the quota of the subvolume.
    pub initial_bytes: u64,
    /// The settings from the storage class.
    pub parameters: VolumeParameters,
    /// The origin of the initial content.
    pub source: Option<VolumeSource>,
    /// The join tokens that are restricted to the volume's directory.
    pub tokens: VolumeTokens,
}

/// The progress of a volume's creation.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum VolumeState {
    /// The directory may be missing or incomplete. Only `CreateVolume` and `DeleteVolume` see it.
    Creating,
    /// The volume can be mounted.
    Ready,
}

/// The settings of a volume's subvolume. `None` stands for the default of the cluster or the
/// driver.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct VolumeParameters {
    /// The replication factor.
    pub replicas: Option<u32>,
    /// How long the trash keeps removed files, in nanoseconds.
    pub trash_retention_ns: Option<u64>,
    /// Whether files are immutable once they are closed.
    pub write_once: bool,
    /// The capacity for which the quota allows one inode.
    pub bytes_per_inode: Option<NonZeroU64>,
}

/// The origin of a volume's initial content.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum VolumeSource {
    /// A CSI snapshot.
    Snapshot(ObjectId),
    /// Another volume, at one point in time.
    Volume(ObjectId),
}

/// Identifies the join tokens of a volume by their hashes. The secrets can be derived only with the
/// [`DriverKey`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct VolumeTokens {
    /// An input of the derivation. It is incremented whenever the tokens are replaced, because a
    /// revoked secret cannot become valid again.
    generation: u64,
    #[serde(with = "hex_digest")]
    read_only_sha256: [u8; 32],
    #[serde(with = "hex_digest")]
    read_write_sha256: [u8; 32],
}

/// The record of a CSI snapshot. The corresponding snapshot of the volume's subvolume is named
/// after `id`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SnapshotRecord {
    /// The CSI snapshot id.
    pub id: ObjectId,
    /// The name in the `CreateSnapshot` request.
    pub name: String,
    /// The source volume, which may have been deleted since.
    pub volume: ObjectId,
    /// The capacity of the source volume when the snapshot was requested.
    pub capacity_bytes: u64,
}

impl VolumeRecord {
    /// Reads the record of the ready volume `volume_id`. Needs read access to [`Layout::records`].
    ///
    /// # Errors
    /// [`CsiError::VolumeNotFound`] if the id is malformed or unknown, or the volume is incomplete.
    pub async fn load_ready(dfs: &Dfs, layout: &Layout, volume_id: &str) -> Result<Self, CsiError> {
        let record = match volume_id.parse() {
            Ok(id) => Self::load(dfs, layout, &id).await?,
            Err(_) => None,
        };
        record
            .filter(|record| record.state == VolumeState::Ready)
            .ok_or_else(|| CsiError::VolumeNotFound(volume_id.to_owned()))
    }

    /// Reads the record of a volume in any state, unless the volume is deleted.
    pub(crate) async fn load(
        dfs: &Dfs,
        layout: &Layout,
        id: &ObjectId,
    ) -> Result<Option<Self>, CsiError> {
        let record: Option<Self> = read(dfs, &layout.record(id.key())).await?;
        Ok(record.filter(|record| record.id == *id))
    }

    /// Returns the join token that grants `access` to the volume. The metadata addresses and the
    /// certificate authority in the token are taken from the client `dfs`.
    ///
    /// # Errors
    /// [`CsiError::KeyMismatch`] if the volume's tokens were not derived from `key`.
    pub fn join_token(
        &self,
        dfs: &Dfs,
        key: &DriverKey,
        access: VolumeAccess,
    ) -> Result<JoinToken, CsiError> {
        if !self.matches_key(key) {
            return Err(CsiError::KeyMismatch);
        }
        let secret = key.token_secret(&self.id, access, self.tokens.generation);
        Ok(client_token(dfs, secret))
    }

    /// Returns whether the volume's tokens were derived from `key`.
    pub(crate) fn matches_key(&self, key: &DriverKey) -> bool {
        self.tokens == VolumeTokens::derive(key, &self.id, self.tokens.generation)
    }
}

impl VolumeTokens {
    /// Derives the tokens of one generation. This does not register them with the cluster.
    pub(crate) fn derive(key: &DriverKey, volume: &ObjectId, generation: u64) -> Self {
        let hash = |access| key.token_secret(volume, access, generation).sha256();
        Self {
            generation,
            read_only_sha256: hash(VolumeAccess::ReadOnly),
            read_write_sha256: hash(VolumeAccess::ReadWrite),
        }
    }

    /// Derives the tokens that replace these.
    pub(crate) fn successors(&self, key: &DriverKey, volume: &ObjectId) -> Self {
        Self::derive(key, volume, self.generation.wrapping_add(1))
    }

    /// Returns the hashes under which the cluster stores the tokens.
    pub(crate) fn hashes(&self) -> [[u8; 32]; 2] {
        [self.read_only_sha256, self.read_write_sha256]
    }
}

/// Stores a hash in hexadecimal, so that it starts with the id that `dfsctl token list` shows.
mod hex_digest {
    use serde::{Deserialize as _, Deserializer, Serializer, de::Error as _};

    pub(super) fn serialize<S: Serializer>(
        digest: &[u8; 32],
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&hex::encode(digest))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<[u8; 32], D::Error> {
        hex::FromHex::from_hex(String::deserialize(deserializer)?).map_err(D::Error::custom)
    }
}

fn client_token(dfs: &Dfs, secret: TokenSecret) -> JoinToken {
    let options = dfs.options();
    let newest = options.credentials.trust_bundle().authorities.pop();
    JoinToken {
        meta_addresses: options.meta.clone(),
        // Loaded credentials always have an authority.
        authority: sha256(&newest.unwrap_or_default().certificate),
        secret,
        role: Role::Client,
    }
}

/// Reads the record at `path`, if there is one.
pub(crate) async fn read<T: DeserializeOwned>(
    dfs: &Dfs,
    path: &str,
) -> Result<Option<T>, CsiError> {
    Ok(read_versioned(dfs, path).await?.map(|(record, _)| record))
}

/// Like [`read`], and also returns the version for a conditional [`write()`].
pub(crate) async fn read_versioned<T: DeserializeOwned>(
    dfs: &Dfs,
    path: &str,
) -> Result<Option<(T, FileVersion)>, CsiError> {
    let Some((bytes, version)) = optional(dfs.read_versioned(path).await)? else {
        return Ok(None);
    };
    Ok(Some((decode(path, &bytes)?, version)))
}

fn decode<T: DeserializeOwned>(path: &str, bytes: &[u8]) -> Result<T, CsiError> {
    #[derive(Deserialize)]
    struct Header {
        format: Option<u32>,
    }

    let damaged = |error: serde_json::Error| CsiError::Damaged {
        path: path.to_owned(),
        reason: error.to_string(),
    };
    let header: Header = serde_json::from_slice(bytes).map_err(damaged)?;
    if header.format.is_some_and(|format| format > FORMAT) {
        return Err(CsiError::NewerFormat(path.to_owned()));
    }
    serde_json::from_slice(bytes).map_err(damaged)
}

/// Writes a record if `condition` holds, which fences off a second controller.
pub(crate) async fn write(
    dfs: &Dfs,
    path: &str,
    record: &impl Serialize,
    condition: PutCondition,
) -> Result<FileVersion, CsiError> {
    let bytes = serde_json::to_vec_pretty(record).expect("records have only string keys");
    Ok(dfs.put(path, bytes, condition).await?)
}

/// Converts `NotFound` to `None`.
pub(crate) fn optional<T>(result: Result<T, dfs_client::Error>) -> Result<Option<T>, CsiError> {
    match result {
        Err(error) if error.code() == ErrorCode::NotFound => Ok(None),
        result => Ok(Some(result?)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_keys_are_ignored_unless_the_format_is_newer() {
        let extended = decode::<VolumeParameters>("r", br#"{"write_once": true, "later": 1}"#);
        assert!(extended.is_ok_and(|parameters| parameters.write_once));
        let newer = decode::<VolumeParameters>("r", br#"{"write_once": true, "format": 2}"#);
        assert!(matches!(newer, Err(CsiError::NewerFormat(_))));
    }
}
