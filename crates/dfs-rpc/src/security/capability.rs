//! Capabilities: signed tokens with which a server authorizes the use of a chunk without asking the
//! leader, like HDFS block access tokens.
//!
//! ```text
//! | key id u32 | expiry u32 (seconds since the Unix epoch) | HMAC-SHA-256, first 16 bytes |
//! ```
//!
//! The HMAC covers the expiry, the credential and the [`Grant`], so a capability is useless to
//! anyone else. Metadata and storage nodes share the secrets that sign capabilities. Each key also
//! has a secret for acknowledging uploads, which differs from one storage node to the next (see
//! `CapabilityKeys::own_acknowledgement_key`).

use bytes::Bytes;
use dfs_proto::{status::RpcError, v1};
use dfs_types::{ChunkId, CredentialId, ErrorCode, NodeId, credential::Capability};
use ring::hmac;

use super::{
    acknowledgement::{AcknowledgementKey, node_secret},
    seconds_to_ns,
};

const TAG_BYTES: usize = 16;

/// The operation that a capability allows.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Grant<'a> {
    /// Read a chunk, and refer to it in a commit.
    Chunk(ChunkId),
    /// Store new chunks on the registered node that has this address.
    Write {
        /// The storage node.
        node: NodeId,
        /// Its `host:port`.
        address: &'a str,
        /// The limit on the total size of the chunks that the clients of one subvolume have stored
        /// on the node and not committed yet.
        limit: Option<v1::UploadLimit>,
    },
}

/// Why a capability is not accepted.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum CapabilityError {
    /// It is absent, forged, or meant for another credential or operation.
    #[error("the request has no valid capability for it")]
    Invalid,
    /// It was valid, or its key has been retired.
    #[error("its capability has expired")]
    Expired,
}

impl CapabilityError {
    /// Converts the error for a request that tried to `action`, such as `read chunk 3f2a`.
    #[must_use]
    pub fn into_rpc_error(self, action: &str) -> RpcError {
        let code = match self {
            Self::Invalid => ErrorCode::PermissionDenied,
            Self::Expired => ErrorCode::CapabilityExpired,
        };
        RpcError::new(code, format!("cannot {action}: {self}"))
    }
}

/// Generates a random key.
#[must_use]
pub fn generate_capability_key(now_ns: i64) -> v1::CapabilityKey {
    v1::CapabilityKey {
        id: rand::random_range(1..=u32::MAX),
        secret: Bytes::copy_from_slice(&rand::random::<[u8; 32]>()),
        created_ns: now_ns,
        acknowledgement_secret: Bytes::copy_from_slice(&rand::random::<[u8; 32]>()),
    }
}

/// The cluster's capability keys.
#[derive(Debug)]
pub struct CapabilityKeys {
    /// Oldest first.
    keys: Vec<(v1::CapabilityKey, hmac::Key)>,
}

impl CapabilityKeys {
    /// Prepares `keys`, which are ordered oldest first.
    #[must_use]
    pub fn new(keys: &[v1::CapabilityKey]) -> Self {
        let keys = keys
            .iter()
            .map(|key| (key.clone(), hmac::Key::new(hmac::HMAC_SHA256, &key.secret)));
        Self {
            keys: keys.collect(),
        }
    }

    /// Issues a capability that is valid until `expires_ns`, by the median clock of the nodes; with
    /// `i64::MAX`, until its key is retired. Returns [`Capability::NONE`] in a process that has no
    /// keys.
    ///
    /// If there are several keys, the second newest signs. Every node thus has a whole rotation
    /// period to receive a new key before the key is used.
    #[must_use]
    pub fn issue(&self, holder: CredentialId, grant: Grant<'_>, expires_ns: i64) -> Capability {
        let Some((source, key)) = self.keys.get(self.keys.len().saturating_sub(2)) else {
            return Capability::NONE;
        };
        let expires_s = u32::try_from(expires_ns.max(0) / seconds_to_ns(1)).unwrap_or(u32::MAX);
        let mut bytes = [0; 24];
        bytes[..4].copy_from_slice(&source.id.to_be_bytes());
        bytes[4..8].copy_from_slice(&expires_s.to_be_bytes());
        bytes[8..].copy_from_slice(&tag(key, holder, grant, expires_s));
        Capability(bytes)
    }

    /// Checks that `capability` allows `holder` the operation at `now_ns` by the median clock of
    /// the nodes.
    ///
    /// # Errors
    /// See [`CapabilityError`].
    pub fn verify(
        &self,
        capability: Capability,
        holder: CredentialId,
        grant: Grant<'_>,
        now_ns: i64,
    ) -> Result<(), CapabilityError> {
        if capability == Capability::NONE {
            return Err(CapabilityError::Invalid);
        }
        let [_, _, _, _, e0, e1, e2, e3, presented @ ..] = capability.0;
        let expires_s = u32::from_be_bytes([e0, e1, e2, e3]);
        let Some((_, key)) = self.key_of(capability) else {
            return Err(CapabilityError::Expired);
        };
        // An integer comparison, unlike one of slices, does not stop at the first difference.
        let expected = tag(key, holder, grant, expires_s);
        if u128::from_ne_bytes(expected) ^ u128::from_ne_bytes(presented) != 0 {
            return Err(CapabilityError::Invalid);
        }
        if expires_s != u32::MAX && now_ns > seconds_to_ns(expires_s.into()) {
            return Err(CapabilityError::Expired);
        }
        Ok(())
    }

    /// On a metadata node, returns the key with which the storage node `name` acknowledges uploads
    /// under `capability`. Returns `None` if the capability is absent or its key is unknown.
    #[must_use]
    pub fn acknowledgement_key_of(
        &self,
        name: &str,
        capability: Capability,
    ) -> Option<AcknowledgementKey> {
        let (source, _) = self.key_of(capability)?;
        let secret = node_secret(&source.acknowledgement_secret, name);
        Some(AcknowledgementKey::new(&secret, capability))
    }

    /// On a storage node, returns the key with which this node acknowledges uploads under
    /// `capability`. Returns `None` if the capability is absent or its key is unknown.
    ///
    /// This is the key that [`Self::acknowledgement_key_of`] computes for this node on a metadata
    /// node. Only metadata nodes have the root secret. In the trust bundle of a storage node,
    /// `acknowledgement_secret` has been replaced by the secret derived for that node's name, so
    /// one storage node cannot forge the acknowledgements of another.
    #[must_use]
    pub fn own_acknowledgement_key(&self, capability: Capability) -> Option<AcknowledgementKey> {
        let (source, _) = self.key_of(capability)?;
        let secret = &source.acknowledgement_secret;
        Some(AcknowledgementKey::new(secret, capability))
    }

    fn key_of(&self, capability: Capability) -> Option<&(v1::CapabilityKey, hmac::Key)> {
        let id = u32::from_be_bytes(*capability.0.first_chunk()?);
        self.keys.iter().find(|(source, _)| source.id == id)
    }
}

fn tag(key: &hmac::Key, holder: CredentialId, grant: Grant<'_>, expires_s: u32) -> [u8; TAG_BYTES] {
    let mut context = hmac::Context::with_key(key);
    context.update(holder.as_bytes());
    context.update(&expires_s.to_be_bytes());
    match grant {
        Grant::Chunk(chunk) => {
            context.update(b"c");
            context.update(chunk.as_bytes());
        }
        Grant::Write {
            node,
            address,
            limit,
        } => {
            if let Some(limit) = limit {
                context.update(b"l");
                context.update(&limit.subvolume.to_be_bytes());
                context.update(&limit.bytes.to_be_bytes());
            }
            context.update(b"w");
            context.update(&node.0.to_be_bytes());
            context.update(address.as_bytes());
        }
    }
    let tag = context.sign();
    *tag.as_ref().first_chunk().expect("the tag has 32 bytes")
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOLDER: CredentialId = CredentialId([1; 16]);
    const GRANT: Grant<'_> = Grant::Chunk(ChunkId([2; ChunkId::LEN]));

    #[test]
    fn capability_is_bound_to_holder_grant_and_time() {
        let keys = CapabilityKeys::new(&[generate_capability_key(0)]);
        let capability = keys.issue(HOLDER, GRANT, seconds_to_ns(10));
        assert_eq!(keys.verify(capability, HOLDER, GRANT, 0), Ok(()));
        let invalid = Err(CapabilityError::Invalid);
        assert_eq!(
            keys.verify(capability, CredentialId([3; 16]), GRANT, 0),
            invalid
        );
        let other_chunk = Grant::Chunk(ChunkId([3; ChunkId::LEN]));
        assert_eq!(keys.verify(capability, HOLDER, other_chunk, 0), invalid);
        assert_eq!(keys.verify(Capability::NONE, HOLDER, GRANT, 0), invalid);
        let mut extended = capability;
        extended.0[4] = 1;
        assert_eq!(keys.verify(extended, HOLDER, GRANT, 0), invalid);
        assert_eq!(
            keys.verify(capability, HOLDER, GRANT, seconds_to_ns(11)),
            Err(CapabilityError::Expired)
        );
    }

    #[test]
    fn node_that_missed_one_rotation_accepts_new_capabilities() {
        let keys = [0, 1, 2].map(generate_capability_key);
        let capability = CapabilityKeys::new(&keys).issue(HOLDER, GRANT, i64::MAX);
        let verify = |keys| CapabilityKeys::new(keys).verify(capability, HOLDER, GRANT, i64::MAX);
        assert_eq!(verify(&keys[..2]), Ok(()));
        assert_eq!(verify(&keys[2..]), Err(CapabilityError::Expired));
    }

    /// Nodes of two releases verify each other's capabilities during a rolling upgrade.
    #[test]
    fn capabilities_keep_their_encoding() {
        let keys = CapabilityKeys::new(&[v1::CapabilityKey {
            id: 7,
            secret: vec![3; 32].into(),
            ..v1::CapabilityKey::default()
        }]);
        let write = Grant::Write {
            node: NodeId(4),
            address: "h:1",
            limit: Some(v1::UploadLimit {
                subvolume: 5,
                bytes: 6,
            }),
        };
        for (grant, expected) in [
            (GRANT, "000000070000000acfd0bf54f6a4c64d524d71245cd13a28"),
            (write, "000000070000000a48c06b639c047b9fbed051e7fb36a519"),
        ] {
            let capability = keys.issue(HOLDER, grant, seconds_to_ns(10));
            assert_eq!(hex::encode(capability.0), expected);
        }
    }
}
