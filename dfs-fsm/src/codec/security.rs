//! Conversion of the security state to and from protobuf messages.

use dfs_proto::{
    convert::{
        id_bytes,
        security::{credential_id, role, role_to_wire, scope},
    },
    status::RpcError,
    v1::{self, log_command::Kind},
};

use super::invalid;
use crate::{
    CapabilityKey, CertificateAuthority, ClusterKeys, CredentialRecord, SecretBytes,
    SecurityChange, Sha256Digest, TokenRecord,
};

/// Parses the hash of a token's secret, or the fingerprint of an authority.
///
/// # Errors
/// The length is not 32 bytes.
pub fn sha256_digest(bytes: &[u8]) -> Result<Sha256Digest, RpcError> {
    bytes.try_into().map_err(|_| invalid("malformed SHA-256"))
}

impl From<&SecurityChange> for Kind {
    fn from(change: &SecurityChange) -> Self {
        match change {
            SecurityChange::Seed {
                keys,
                tokens,
                revoked,
            } => Self::SeedSecurity(v1::TrustBundle {
                initial_tokens: tokens.iter().map(Into::into).collect(),
                revoked: revoked.iter().map(|id| id_bytes(id.as_bytes())).collect(),
                ..keys.into()
            }),
            SecurityChange::CreateToken(token) => Self::CreateToken(token.into()),
            SecurityChange::RevokeToken(hash) => Self::RevokeToken(id_bytes(hash)),
            SecurityChange::RecordCredential(record) => Self::RecordCredential(record.into()),
            SecurityChange::RevokeCredential(id) => Self::RevokeCredential(id_bytes(id.as_bytes())),
            SecurityChange::AddAuthority(authority) => Self::AddAuthority(authority.into()),
            SecurityChange::RetireAuthorities(newest) => Self::RetireAuthorities(id_bytes(newest)),
            SecurityChange::AddCapabilityKey(key) => Self::AddCapabilityKey(key.into()),
            SecurityChange::SetCertificateLifetime(seconds) => {
                Self::SetCertificateLifetimeS(*seconds)
            }
            SecurityChange::PruneExpired { before_ns } => Self::PruneExpiredBeforeNs(*before_ns),
        }
    }
}

/// Converts a metadata node's trust bundle to [`SecurityChange::Seed`].
impl TryFrom<v1::TrustBundle> for SecurityChange {
    type Error = RpcError;

    fn try_from(bundle: v1::TrustBundle) -> Result<Self, RpcError> {
        let tokens = bundle.initial_tokens.iter().cloned().map(TryInto::try_into);
        let revoked = bundle.revoked.iter().map(|id| credential_id(id));
        Ok(Self::Seed {
            tokens: tokens.collect::<Result<_, _>>()?,
            revoked: revoked.collect::<Result<_, _>>()?,
            keys: bundle.into(),
        })
    }
}

impl From<v1::TrustBundle> for ClusterKeys {
    fn from(bundle: v1::TrustBundle) -> Self {
        Self {
            authorities: bundle.authorities.into_iter().map(Into::into).collect(),
            capability_keys: bundle.capability_keys.into_iter().map(Into::into).collect(),
            certificate_lifetime_s: bundle.certificate_lifetime_s,
        }
    }
}

impl From<&ClusterKeys> for v1::TrustBundle {
    fn from(keys: &ClusterKeys) -> Self {
        Self {
            authorities: keys.authorities.iter().map(Into::into).collect(),
            capability_keys: keys.capability_keys.iter().map(Into::into).collect(),
            certificate_lifetime_s: keys.certificate_lifetime_s,
            ..Self::default()
        }
    }
}

impl From<&CertificateAuthority> for v1::CertificateAuthority {
    fn from(authority: &CertificateAuthority) -> Self {
        Self {
            certificate: authority.certificate.clone().into(),
            private_key: authority.private_key.0.clone().into(),
        }
    }
}

impl From<v1::CertificateAuthority> for CertificateAuthority {
    fn from(wire: v1::CertificateAuthority) -> Self {
        Self {
            certificate: wire.certificate.into(),
            private_key: SecretBytes(wire.private_key.into()),
        }
    }
}

impl From<&CapabilityKey> for v1::CapabilityKey {
    fn from(key: &CapabilityKey) -> Self {
        Self {
            id: key.id,
            secret: key.secret.0.clone().into(),
            created_ns: key.created_ns,
        }
    }
}

impl From<v1::CapabilityKey> for CapabilityKey {
    fn from(wire: v1::CapabilityKey) -> Self {
        Self {
            id: wire.id,
            secret: SecretBytes(wire.secret.into()),
            created_ns: wire.created_ns,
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
            secret_sha256: sha256_digest(&wire.secret_sha256)?,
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
        let credential = wire
            .credential
            .ok_or_else(|| invalid("missing credential"))?;
        Ok(Self {
            credential: credential.try_into()?,
            created_ns: wire.created_ns,
            expires_ns: wire.expires_ns,
            confirmed_authority: match &wire.confirmed_authority[..] {
                [] => None,
                digest => Some(sha256_digest(digest)?),
            },
        })
    }
}
