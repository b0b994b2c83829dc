//! The records of keys, tokens and credentials. They are stored in the same protobuf messages that
//! the Raft log uses for them.

use std::{fmt, sync::Arc};

use dfs_proto::{
    convert::{
        id_bytes, malformed,
        security::{role, role_to_wire, scope},
        sha256,
    },
    status::RpcError,
    v1::{self, CapabilityKey, CertificateAuthority},
};
use dfs_types::{
    CredentialId,
    credential::{AccessScope, Credential, Role},
};
use prost::Message;
use prost::bytes::Bytes;

use crate::kv::{TableId, TableSchema, TableValue};

/// Number of capability keys that are kept. These keys sign the tokens with which clients access
/// chunks. At most one is added per day, so each lasts for at least 30 days. Keys are dropped by
/// count and not by age, so that a clock jump cannot drop a key that is in use.
pub(crate) const CAPABILITY_KEYS_MAX: usize = 30;
/// There are two authorities during a rotation.
pub(crate) const AUTHORITIES_MAX: usize = 2;

/// A SHA-256 digest: the fingerprint of an authority, or the hash of a token's secret.
pub type Sha256Digest = [u8; 32];

/// The keys of a cluster, and the lifetime of the certificates that they sign.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ClusterKeys {
    /// Oldest first.
    pub authorities: Vec<CertificateAuthority>,
    /// Oldest first.
    pub capability_keys: Vec<CapabilityKey>,
    /// In seconds.
    pub certificate_lifetime_s: u64,
    /// The latest period in which expired certificates are renewed.
    pub renewal_window: Option<v1::RenewalWindow>,
}

impl ClusterKeys {
    pub(crate) fn is_valid(&self) -> bool {
        (1..=AUTHORITIES_MAX).contains(&self.authorities.len())
            && (1..=CAPABILITY_KEYS_MAX).contains(&self.capability_keys.len())
    }
}

/// A join token. Times are nanoseconds since the Unix epoch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TokenRecord {
    /// Identifies the token. The secret itself is never stored.
    pub secret_sha256: Sha256Digest,
    /// The role that the token grants.
    pub role: Role,
    /// The scope that the token grants.
    pub scope: AccessScope,
    /// When it was created.
    pub created_ns: i64,
    /// The end of its validity.
    pub expires_ns: i64,
    /// Whether an administrator has revoked it.
    pub revoked: bool,
}

/// A credential that has joined the cluster or renewed its certificate. Times are nanoseconds since
/// the Unix epoch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CredentialRecord {
    /// The subject of its certificates.
    pub credential: Credential,
    /// When the cluster first saw it.
    pub created_ns: i64,
    /// Expiry of its newest certificate.
    pub expires_ns: i64,
    /// The newest authority from which the holder is known to have a certificate.
    pub confirmed_authority: Option<Sha256Digest>,
}

/// An S3 access key: a client credential whose private key the cluster keeps for its gateways.
#[derive(Clone, PartialEq, Eq)]
pub struct AccessKeyRecord {
    /// The credential with which gateways serve the requests that the key has signed.
    pub credential: Credential,
    /// PKCS #8, DER.
    pub private_key: Bytes,
    /// When it was created, in nanoseconds since the Unix epoch.
    pub created_ns: i64,
}

impl fmt::Debug for AccessKeyRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AccessKeyRecord")
            .field("credential", &self.credential)
            .finish_non_exhaustive()
    }
}

impl From<&AccessKeyRecord> for v1::AccessKeyRecord {
    fn from(record: &AccessKeyRecord) -> Self {
        Self {
            credential: Some((&record.credential).into()),
            private_key: record.private_key.clone(),
            created_ns: record.created_ns,
        }
    }
}

impl TryFrom<v1::AccessKeyRecord> for AccessKeyRecord {
    type Error = RpcError;

    fn try_from(wire: v1::AccessKeyRecord) -> Result<Self, RpcError> {
        let credential = wire.credential.ok_or_else(|| malformed("credential"))?;
        Ok(Self {
            credential: credential.try_into()?,
            private_key: wire.private_key,
            created_ns: wire.created_ns,
        })
    }
}

impl From<v1::TrustBundle> for ClusterKeys {
    fn from(bundle: v1::TrustBundle) -> Self {
        Self {
            authorities: bundle.authorities,
            capability_keys: bundle.capability_keys,
            certificate_lifetime_s: bundle.certificate_lifetime_s,
            renewal_window: bundle.renewal_window,
        }
    }
}

impl From<&ClusterKeys> for v1::TrustBundle {
    fn from(keys: &ClusterKeys) -> Self {
        Self {
            authorities: keys.authorities.clone(),
            capability_keys: keys.capability_keys.clone(),
            certificate_lifetime_s: keys.certificate_lifetime_s,
            renewal_window: keys.renewal_window,
            ..Self::default()
        }
    }
}

impl From<&TokenRecord> for v1::TokenRecord {
    fn from(token: &TokenRecord) -> Self {
        Self {
            secret_sha256: id_bytes(&token.secret_sha256),
            role: role_to_wire(token.role),
            scope: Some((&token.scope).into()),
            created_ns: token.created_ns,
            expires_ns: token.expires_ns,
            revoked: token.revoked,
        }
    }
}

impl TryFrom<v1::TokenRecord> for TokenRecord {
    type Error = RpcError;

    fn try_from(wire: v1::TokenRecord) -> Result<Self, RpcError> {
        Ok(Self {
            secret_sha256: sha256(&wire.secret_sha256)?,
            role: role(wire.role)?,
            scope: scope(wire.scope)?,
            created_ns: wire.created_ns,
            expires_ns: wire.expires_ns,
            revoked: wire.revoked,
        })
    }
}

impl From<&CredentialRecord> for v1::LogCredential {
    fn from(record: &CredentialRecord) -> Self {
        let confirmed = record.confirmed_authority.map(|digest| id_bytes(&digest));
        Self {
            credential: Some((&record.credential).into()),
            created_ns: record.created_ns,
            expires_ns: record.expires_ns,
            confirmed_authority: confirmed.unwrap_or_default(),
        }
    }
}

impl TryFrom<v1::LogCredential> for CredentialRecord {
    type Error = RpcError;

    fn try_from(wire: v1::LogCredential) -> Result<Self, RpcError> {
        let credential = wire.credential.ok_or_else(|| malformed("credential"))?;
        Ok(Self {
            credential: credential.try_into()?,
            created_ns: wire.created_ns,
            expires_ns: wire.expires_ns,
            confirmed_authority: match &wire.confirmed_authority[..] {
                [] => None,
                digest => Some(sha256(digest)?),
            },
        })
    }
}

/// Has one record once the cluster has its first keys.
pub(crate) const CLUSTER_KEYS: TableSchema<(), Arc<ClusterKeys>> =
    TableSchema::new(TableId::ClusterKeys);

/// The join tokens by the hash of their secret.
pub(crate) const TOKENS: TableSchema<Sha256Digest, Arc<TokenRecord>> =
    TableSchema::new(TableId::Tokens);

pub(crate) const CREDENTIALS: TableSchema<CredentialId, Arc<CredentialRecord>> =
    TableSchema::new(TableId::Credentials);

pub(crate) const REVOKED_CREDENTIALS: TableSchema<CredentialId, ()> =
    TableSchema::new(TableId::RevokedCredentials);

pub(crate) const ACCESS_KEYS: TableSchema<CredentialId, Arc<AccessKeyRecord>> =
    TableSchema::new(TableId::AccessKeys);

impl TableValue for AccessKeyRecord {
    fn encode(&self) -> Vec<u8> {
        v1::AccessKeyRecord::from(self).encode_to_vec()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        v1::AccessKeyRecord::decode(bytes).ok()?.try_into().ok()
    }
}

impl TableValue for ClusterKeys {
    fn encode(&self) -> Vec<u8> {
        v1::TrustBundle::from(self).encode_to_vec()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let keys = Self::from(<v1::TrustBundle as Message>::decode(bytes).ok()?);
        keys.is_valid().then_some(keys)
    }
}

impl TableValue for TokenRecord {
    fn encode(&self) -> Vec<u8> {
        v1::TokenRecord::from(self).encode_to_vec()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        v1::TokenRecord::decode(bytes).ok()?.try_into().ok()
    }
}

impl TableValue for CredentialRecord {
    fn encode(&self) -> Vec<u8> {
        v1::LogCredential::from(self).encode_to_vec()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        v1::LogCredential::decode(bytes).ok()?.try_into().ok()
    }
}
