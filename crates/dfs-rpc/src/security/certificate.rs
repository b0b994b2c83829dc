//! The encoding of a credential in an X.509 certificate.
//!
//! The name is the common name, and the id is derived from the public key. The role and the scope
//! (the restrictions of the credential) are in a URI subject alternative name, such as
//! `dfs://client/ro/1000.100/2f64617461`: the role, `ro` or `rw`, the identity mapping (`trusted`,
//! `root-squash` or `UID.GID`), and the path in hexadecimal.

use dfs_types::{
    CredentialId,
    checksum::sha256,
    credential::{AccessScope, Credential, IdentityMapping, Role, check_credential_name},
};
use x509_parser::{extensions::GeneralName, parse_x509_certificate};

use super::seconds_to_ns;

const URI_PREFIX: &str = "dfs://";

/// The SHA-256 of an authority's certificate.
pub type Fingerprint = [u8; 32];

pub(super) fn fingerprint(certificate: &[u8]) -> Fingerprint {
    sha256(certificate)
}

/// The content of a certificate, which is only trustworthy once its signature has been verified.
#[derive(Clone, Debug)]
pub(super) struct CertificateContent {
    pub(super) credential: Credential,
    /// SubjectPublicKeyInfo, DER.
    pub(super) public_key: Vec<u8>,
    pub(super) expires_ns: i64,
}

impl CertificateContent {
    /// Returns `None` unless `der` is the certificate of a credential.
    pub(super) fn parse(der: &[u8]) -> Option<Self> {
        let (_, certificate) = parse_x509_certificate(der).ok()?;
        let name = certificate.subject().iter_common_name().next()?;
        let name = name.as_str().ok()?;
        check_credential_name(name).ok()?;
        let alternative_names = certificate.subject_alternative_name().ok()??;
        let (role, scope) = match alternative_names.value.general_names.as_slice() {
            [GeneralName::URI(uri)] => parse_uri(uri)?,
            _ => return None,
        };
        let public_key = certificate.public_key().raw.to_vec();
        Some(Self {
            credential: Credential {
                id: CredentialId::of_public_key(&public_key),
                name: name.to_owned(),
                role,
                scope,
            },
            public_key,
            expires_ns: seconds_to_ns(certificate.validity().not_after.timestamp()),
        })
    }
}

pub(super) fn format_uri(role: Role, scope: &AccessScope) -> String {
    let access = if scope.read_only { "ro" } else { "rw" };
    let identity = match scope.identity {
        IdentityMapping::Trusted => "trusted".to_owned(),
        IdentityMapping::RootSquash => "root-squash".to_owned(),
        IdentityMapping::Fixed { uid, gid } => format!("{uid}.{gid}"),
    };
    let path = hex::encode(scope.path.as_str());
    format!("{URI_PREFIX}{role}/{access}/{identity}/{path}")
}

fn parse_uri(uri: &str) -> Option<(Role, AccessScope)> {
    let fields: Vec<&str> = uri.strip_prefix(URI_PREFIX)?.split('/').collect();
    let [role, access, identity, path] = fields[..] else {
        return None;
    };
    let read_only = match access {
        "ro" => true,
        "rw" => false,
        _ => return None,
    };
    let identity = match identity {
        "trusted" => IdentityMapping::Trusted,
        "root-squash" => IdentityMapping::RootSquash,
        ids => {
            let (uid, gid) = ids.split_once('.')?;
            IdentityMapping::Fixed {
                uid: uid.parse().ok()?,
                gid: gid.parse().ok()?,
            }
        }
    };
    let path = String::from_utf8(hex::decode(path).ok()?).ok()?;
    let scope = AccessScope {
        path: path.parse().ok()?,
        read_only,
        identity,
    };
    Some((role.parse().ok()?, scope))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scopes_round_trip() {
        let fixed = IdentityMapping::Fixed { uid: 7, gid: 8 };
        for identity in [IdentityMapping::Trusted, IdentityMapping::RootSquash, fixed] {
            let scope = AccessScope {
                path: "/a b/é".parse().expect("valid"),
                read_only: identity == fixed,
                identity,
            };
            let uri = format_uri(Role::Client, &scope);
            assert_eq!(parse_uri(&uri), Some((Role::Client, scope)));
        }
    }

    #[test]
    fn unknown_restrictions_are_not_ignored() {
        assert!(parse_uri("dfs://client/rw/trusted/2f").is_some());
        assert!(parse_uri("dfs://client/rw/trusted/2f/more").is_none());
        assert!(parse_uri("dfs://client/append/trusted/2f").is_none());
    }
}
