//! Acknowledgements, with which a storage node proves to the writer what it has stored.
//!
//! A writer talks only to the primary of an upload, the storage node that forwards the chunks to
//! the other nodes (the secondaries). The primary could alter the data or report replicas that do
//! not exist. Each node therefore authenticates an [`UploadDigest`] with a key that no other
//! storage node has. The keys are derived as follows:
//!
//! ```text
//! root secret            metadata nodes; rotated with the capability key
//!   └─ node name         that storage node, in its trust bundle
//!        └─ capability   the holder of that write capability, with its placement
//! ```
//!
//! Each key is the HMAC-SHA-256 of the node's name or of the capability, under the key above it.
//! The content is hashed with BLAKE3, because a sender can forge CRCs, and SHA-256 on every
//! secondary would be too slow on older processors.

use std::fmt;

use bytes::Bytes;
use dfs_proto::v1::NewChunk;
use dfs_types::credential::Capability;
use ring::hmac;

/// The BLAKE3 hash of the data of one chunk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ContentHash(blake3::Hash);

impl ContentHash {
    /// Hashes a whole chunk.
    #[must_use]
    pub fn of(data: &[u8]) -> Self {
        Self(blake3::hash(data))
    }
}

/// Computes a [`ContentHash`] piece by piece.
#[derive(Debug, Default)]
pub struct ContentHasher(Box<blake3::Hasher>);

impl ContentHasher {
    /// Adds the next piece of the chunk.
    pub fn update(&mut self, piece: &[u8]) {
        self.0.update(piece);
    }

    /// Returns the hash of all pieces so far.
    #[must_use]
    pub fn finish(&self) -> ContentHash {
        ContentHash(self.0.finalize())
    }
}

/// What a node acknowledges about the chunks of one upload.
#[derive(Clone, Copy, Debug)]
pub struct UploadDigest(blake3::Hash);

impl UploadDigest {
    /// Returns the digest for the primary, which covers the ids, lengths and checksums of `chunks`.
    /// The primary has the data from the writer itself, so it need not hash it.
    #[must_use]
    pub fn new(chunks: &[NewChunk]) -> Self {
        let mut message = b"described".to_vec();
        for chunk in chunks {
            for field in [&chunk.chunk_id, &chunk.upload_id, &chunk.sha256] {
                message.extend((field.len() as u64).to_le_bytes());
                message.extend_from_slice(field);
            }
            message.extend(chunk.length.to_le_bytes());
            message.extend((chunk.block_crc32c.len() as u64).to_le_bytes());
            message.extend(chunk.block_crc32c.iter().flat_map(|crc| crc.to_le_bytes()));
        }
        Self(blake3::hash(&message))
    }

    /// Returns the digest for a secondary, which also covers the data of each chunk.
    #[must_use]
    pub fn with_content(self, content: impl IntoIterator<Item = ContentHash>) -> Self {
        let mut hasher = blake3::Hasher::new();
        hasher.update(b"forwarded").update(self.0.as_bytes());
        for hash in content {
            hasher.update(hash.0.as_bytes());
        }
        Self(hasher.finalize())
    }
}

/// The key that one storage node shares with the holder of one write capability.
#[derive(Clone)]
pub struct AcknowledgementKey([u8; 32]);

impl AcknowledgementKey {
    pub(super) fn new(node_secret: &[u8], capability: Capability) -> Self {
        Self(derive(node_secret, &capability.0))
    }

    /// Returns `None` unless `bytes` has the length of a key.
    #[must_use]
    pub fn from_wire(bytes: &[u8]) -> Option<Self> {
        bytes.try_into().ok().map(Self)
    }

    /// Returns the 32 bytes of the key.
    #[must_use]
    pub fn to_wire(&self) -> Bytes {
        Bytes::copy_from_slice(&self.0)
    }

    /// Returns the acknowledgement of `digest`, 32 bytes.
    #[must_use]
    pub fn acknowledge(&self, digest: UploadDigest) -> Bytes {
        Bytes::copy_from_slice(self.tag(digest).as_bytes())
    }

    /// Returns whether `acknowledgement` is that of `digest`. Compares in constant time.
    #[must_use]
    pub fn verify(&self, digest: UploadDigest, acknowledgement: &[u8]) -> bool {
        self.tag(digest) == *acknowledgement
    }

    fn tag(&self, digest: UploadDigest) -> blake3::Hash {
        blake3::keyed_hash(&self.0, digest.0.as_bytes())
    }
}

impl fmt::Debug for AcknowledgementKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AcknowledgementKey").finish_non_exhaustive()
    }
}

/// Returns the secret of the storage node `name`.
pub(super) fn node_secret(root_secret: &[u8], name: &str) -> [u8; 32] {
    derive(root_secret, name.as_bytes())
}

fn derive(secret: &[u8], input: &[u8]) -> [u8; 32] {
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), input);
    tag.as_ref().try_into().expect("the tag has 32 bytes")
}

#[cfg(test)]
mod tests {
    use dfs_types::{
        ChunkId,
        credential::{AccessScope, Role},
    };

    use super::*;
    use crate::security::{CERTIFICATE_LIFETIME_DEFAULT, CertificateIssuer, Grant};

    #[test]
    fn only_the_named_node_can_acknowledge() {
        let issuer = CertificateIssuer::generate(CERTIFICATE_LIFETIME_DEFAULT).expect("generated");
        let [leader, honest, hostile] = [
            ("meta", Role::Meta),
            ("honest", Role::Storage),
            ("hostile", Role::Storage),
        ]
        .map(|(name, role)| {
            let issued = issuer.issue(name, role, AccessScope::default(), Vec::new());
            issued.expect("issued")
        });
        let keys = leader.capability_keys();
        let grant = Grant::Chunk(ChunkId([1; ChunkId::LEN]));
        let [capability, other] =
            [&leader, &hostile].map(|holder| keys.issue(holder.credential().id, grant, i64::MAX));
        let digest = UploadDigest::new(&[NewChunk::default()]);
        let writer = keys.acknowledgement_key_of("honest", capability);
        let writer = writer.expect("a current key");
        let accepts = |key: Option<AcknowledgementKey>| {
            writer.verify(digest, &key.expect("a current key").acknowledge(digest))
        };

        let honest = honest.capability_keys();
        let hostile = hostile.capability_keys();
        assert!(accepts(honest.own_acknowledgement_key(capability)));
        assert!(!accepts(hostile.own_acknowledgement_key(capability)));
        assert!(!accepts(
            hostile.acknowledgement_key_of("honest", capability)
        ));
        assert!(!accepts(keys.acknowledgement_key_of("honest", other)));
        assert!(!writer.verify(digest, &[]));
    }
}
