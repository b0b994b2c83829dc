//! Conversion of credentials, and `Debug` implementations that omit secrets.

use std::fmt;

use dfs_types::{
    CredentialId, ErrorCode,
    credential::{
        AccessScope, Credential, IdentityMapping, InvalidCredential, Role, check_credential_name,
    },
};

use super::{id_bytes, malformed};
use crate::{
    status::RpcError,
    v1::{self, access_scope::Identity},
};

impl From<InvalidCredential> for RpcError {
    fn from(error: InvalidCredential) -> Self {
        Self::new(ErrorCode::InvalidArgument, error.to_string())
    }
}

/// Converts a role to its wire number.
#[must_use]
pub fn role_to_wire(role: Role) -> i32 {
    let wire = match role {
        Role::Meta => v1::Role::Meta,
        Role::Storage => v1::Role::Storage,
        Role::Client => v1::Role::Client,
        Role::Admin => v1::Role::Admin,
        Role::S3 => v1::Role::S3,
        Role::Mirror => v1::Role::Mirror,
    };
    wire.into()
}

/// Parses a role.
///
/// # Errors
/// Fails if the role is unspecified or unknown.
pub fn role(wire: i32) -> Result<Role, RpcError> {
    match v1::Role::try_from(wire) {
        Ok(v1::Role::Meta) => Ok(Role::Meta),
        Ok(v1::Role::Storage) => Ok(Role::Storage),
        Ok(v1::Role::Client) => Ok(Role::Client),
        Ok(v1::Role::Admin) => Ok(Role::Admin),
        Ok(v1::Role::S3) => Ok(Role::S3),
        Ok(v1::Role::Mirror) => Ok(Role::Mirror),
        Ok(v1::Role::Unspecified) => Err(malformed("role")),
        Err(_) => {
            let message = format!("role {wire} belongs to a later release; upgrade this program");
            Err(RpcError::new(ErrorCode::InvalidArgument, message))
        }
    }
}

/// Parses a credential id, which has 16 bytes.
///
/// # Errors
/// Fails if the length is wrong.
pub fn credential_id(bytes: &[u8]) -> Result<CredentialId, RpcError> {
    CredentialId::from_slice(bytes).ok_or_else(|| malformed("credential id"))
}

/// Parses the scope of a credential: the directory to which it is confined, whether it is
/// read-only, and how its user ids are mapped.
///
/// # Errors
/// Fails if the scope is absent, because the default would grant everything, or if its path is
/// invalid.
pub fn scope(wire: Option<v1::AccessScope>) -> Result<AccessScope, RpcError> {
    let wire = wire.ok_or_else(|| malformed("access scope"))?;
    Ok(AccessScope {
        path: wire.path.parse()?,
        read_only: wire.read_only,
        identity: match wire.identity {
            None => IdentityMapping::Trusted,
            Some(Identity::RootSquash(_)) => IdentityMapping::RootSquash,
            Some(Identity::Fixed(v1::FixedIdentity { uid, gid })) => {
                IdentityMapping::Fixed { uid, gid }
            }
        },
    })
}

impl From<&AccessScope> for v1::AccessScope {
    fn from(scope: &AccessScope) -> Self {
        Self {
            path: scope.path.to_string(),
            read_only: scope.read_only,
            identity: match scope.identity {
                IdentityMapping::Trusted => None,
                IdentityMapping::RootSquash => Some(Identity::RootSquash(true)),
                IdentityMapping::Fixed { uid, gid } => {
                    Some(Identity::Fixed(v1::FixedIdentity { uid, gid }))
                }
            },
        }
    }
}

impl From<&Credential> for v1::Credential {
    fn from(credential: &Credential) -> Self {
        Self {
            id: id_bytes(credential.id.as_bytes()),
            name: credential.name.clone(),
            role: role_to_wire(credential.role),
            scope: Some((&credential.scope).into()),
        }
    }
}

impl TryFrom<v1::Credential> for Credential {
    type Error = RpcError;

    fn try_from(wire: v1::Credential) -> Result<Self, RpcError> {
        check_credential_name(&wire.name)?;
        Ok(Self {
            id: credential_id(&wire.id)?,
            name: wire.name,
            role: role(wire.role)?,
            scope: scope(wire.scope)?,
        })
    }
}

impl v1::CertificateAuthority {
    /// Returns the SHA-256 of the certificate.
    #[must_use]
    pub fn fingerprint(&self) -> [u8; 32] {
        dfs_types::checksum::sha256(&self.certificate)
    }
}

macro_rules! opaque_debug {
    ($($message:ident),*) => {
        $(
            impl fmt::Debug for v1::$message {
                fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                    f.debug_struct(stringify!($message)).finish_non_exhaustive()
                }
            }
        )*
    };
}

opaque_debug!(
    CertificateAuthority,
    CapabilityKey,
    JoinToken,
    JoinRequest,
    CheckJoinRequest,
    AccessKeyRecord,
    CreateAccessKeyRequest,
    GetAccessKeyResponse,
    MirrorCredentials
);
