//! Conversion of the security state to and from protobuf messages.

use dfs_proto::{
    convert::{
        id_bytes, malformed,
        security::{credential_id, role, role_to_wire, scope},
        sha256,
    },
    status::RpcError,
    v1::{self, log_command::Kind},
};

use crate::{ClusterKeys, CredentialRecord, SecurityChange, TokenRecord};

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
            SecurityChange::AddAuthority(authority) => Self::AddAuthority(authority.clone()),
            SecurityChange::RetireAuthorities(newest) => Self::RetireAuthorities(id_bytes(newest)),
            SecurityChange::AddCapabilityKey(key) => Self::AddCapabilityKey(key.clone()),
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
            authorities: bundle.authorities,
            capability_keys: bundle.capability_keys,
            certificate_lifetime_s: bundle.certificate_lifetime_s,
        }
    }
}

impl From<&ClusterKeys> for v1::TrustBundle {
    fn from(keys: &ClusterKeys) -> Self {
        Self {
            authorities: keys.authorities.clone(),
            capability_keys: keys.capability_keys.clone(),
            certificate_lifetime_s: keys.certificate_lifetime_s,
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
