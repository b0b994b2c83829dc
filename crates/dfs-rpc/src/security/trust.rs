//! Verification of a peer's certificates against the trusted authorities and the revocation list.

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use dfs_proto::status::RpcError;
use dfs_types::{
    CredentialId, ErrorCode,
    credential::{Credential, Role},
    units::format_utc,
};
use rustls::{
    RootCertStore,
    client::verify_server_cert_signed_by_trust_anchor,
    pki_types::{CertificateDer, UnixTime},
    server::ParsedCertificate,
};

use super::{
    PeerIdentity,
    certificate::{CertificateContent, Fingerprint, fingerprint},
    provider::provider,
};

/// Maximum number of certificates that a peer may present, which bounds the cost of a handshake.
const PRESENTED_MAX: usize = 8;
/// Part of the message of [`AuthenticationError::Expired`]. No credential name contains a space.
const EXPIRED: &str = " expired at ";

/// Why a peer is not authenticated.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum AuthenticationError {
    #[error(
        "no certificate was presented; get a token with `dfsctl token create` and run `dfsctl join \
         TOKEN`"
    )]
    NoCertificate,
    #[error(
        "the certificate is from another cluster, or from a certificate authority that has been \
         retired; check the address and --credentials, or get a token with `dfsctl token create` \
         and run `dfsctl join TOKEN` (with --force on a server that has data)"
    )]
    UnknownAuthority,
    #[error(
        "the certificate of {}{EXPIRED}{} UTC; {}; if the whole cluster was off, `dfsctl \
         credential renew` on a metadata node recovers all machines",
        peer.credential,
        format_utc(peer.expires_ns),
        recovery(peer.credential.role)
    )]
    Expired { peer: Arc<PeerIdentity> },
    #[error(
        "the credential of {credential} has been revoked; {}",
        recovery(credential.role)
    )]
    Revoked { credential: Box<Credential> },
}

/// Returns whether a server has rejected a request only because the caller's certificate has
/// expired. Unlike other authentication failures, this can end without a change on the caller.
#[must_use]
pub fn is_expiry(error: &RpcError) -> bool {
    error.code == ErrorCode::Unauthenticated && error.message.contains(EXPIRED)
}

/// Returns the next step for a machine whose credential is no longer accepted.
fn recovery(role: Role) -> String {
    if role == Role::Admin {
        // Creating a token would need another administrator.
        return "run `dfsctl credential issue --role admin --out FILE` on a metadata node"
            .to_owned();
    }
    format!(
        "get a token with `dfsctl token create --role {role}` and run `dfsctl join TOKEN` on that \
         machine"
    )
}

impl From<AuthenticationError> for RpcError {
    fn from(error: AuthenticationError) -> Self {
        Self::new(ErrorCode::Unauthenticated, error.to_string())
    }
}

/// The authorities that a process trusts, and the credentials that it does not.
#[derive(Debug)]
pub(super) struct TrustStore {
    authorities: Vec<(Fingerprint, RootCertStore)>,
    revoked: BTreeSet<CredentialId>,
}

impl TrustStore {
    /// Fails if an authority's certificate is malformed.
    pub(super) fn new<'a>(
        authorities: impl IntoIterator<Item = &'a [u8]>,
        revoked: &[Bytes],
    ) -> Result<Self, rustls::Error> {
        let mut stores = Vec::new();
        for certificate in authorities {
            let mut store = RootCertStore::empty();
            store.add(CertificateDer::from(certificate))?;
            stores.push((fingerprint(certificate), store));
        }
        Ok(Self {
            authorities: stores,
            revoked: revoked
                .iter()
                .filter_map(|id| CredentialId::from_slice(id))
                .collect(),
        })
    }

    /// Identifies the owner of the key in the first of `presented`, which is the key that signed
    /// the handshake. Ignores expiry and revocation.
    pub(super) fn identify(
        &self,
        presented: &[CertificateDer<'_>],
    ) -> Result<PeerIdentity, AuthenticationError> {
        let first = presented
            .first()
            .ok_or(AuthenticationError::NoCertificate)?;
        let claimed =
            CertificateContent::parse(first).ok_or(AuthenticationError::UnknownAuthority)?;
        let mut signed_by = Vec::new();
        let mut expires_ns = i64::MAX;
        for certificate in presented.iter().take(PRESENTED_MAX) {
            // The first certificate may be from an unknown authority, so its key and credential
            // count only if a verified certificate has the same ones.
            let Some(content) = CertificateContent::parse(certificate).filter(|content| {
                content.public_key == claimed.public_key && content.credential == claimed.credential
            }) else {
                continue;
            };
            if let Some(authority) = self.signer(certificate, &content) {
                signed_by.push(authority);
                expires_ns = expires_ns.min(content.expires_ns);
            }
        }
        if signed_by.is_empty() {
            return Err(AuthenticationError::UnknownAuthority);
        }
        Ok(PeerIdentity {
            credential: claimed.credential,
            public_key: claimed.public_key,
            expires_ns,
            signed_by,
        })
    }

    /// Like [`TrustStore::identify`], but rejects revoked credentials and expired certificates.
    ///
    /// The expiry of a metadata node's certificate is ignored, for two reasons. A metadata node has
    /// the key of the authority, and could renew its certificate anyway. And a process whose clock
    /// is wrong must be able to reach a metadata node to learn the time.
    pub(super) fn authenticate(
        &self,
        presented: &[CertificateDer<'_>],
        now_ns: i64,
    ) -> Result<PeerIdentity, AuthenticationError> {
        let peer = self.identify(presented)?;
        if self.revoked.contains(&peer.credential.id) {
            return Err(AuthenticationError::Revoked {
                credential: peer.credential.into(),
            });
        }
        if now_ns > peer.expires_ns && peer.credential.role != Role::Meta {
            return Err(AuthenticationError::Expired { peer: peer.into() });
        }
        Ok(peer)
    }

    /// Returns whether an established connection may stay open. Expiry does not close it.
    pub(super) fn still_trusts(&self, peer: &PeerIdentity) -> bool {
        let mut trusted = self.authorities.iter();
        !self.revoked.contains(&peer.credential.id)
            && trusted.any(|(authority, _)| peer.signed_by.contains(authority))
    }

    /// Returns the trusted authority that has signed `certificate`.
    fn signer(
        &self,
        certificate: &CertificateDer<'_>,
        content: &CertificateContent,
    ) -> Option<Fingerprint> {
        let parsed = ParsedCertificate::try_from(certificate).ok()?;
        // Verifying as of the last valid moment separates the signature from the clock: expiry gets
        // an error of its own, and a clock that is behind does not reject a new certificate.
        let expires = std::time::Duration::from_nanos(content.expires_ns.try_into().ok()?);
        let time = UnixTime::since_unix_epoch(expires);
        let algorithms = provider().signature_verification_algorithms.all;
        let (authority, _) = self.authorities.iter().find(|(_, store)| {
            verify_server_cert_signed_by_trust_anchor(&parsed, store, &[], time, algorithms).is_ok()
        })?;
        Some(*authority)
    }
}
