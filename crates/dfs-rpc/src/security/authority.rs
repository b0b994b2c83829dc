//! The certificate authority.

use std::{fmt, time::Duration};

use bytes::Bytes;
use dfs_proto::{status::RpcError, v1};
use dfs_types::{
    CredentialId, ErrorCode,
    credential::{AccessScope, Credential, InvalidCredential, Role, check_credential_name},
};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, PublicKeyData as _, SanType, SubjectPublicKeyInfo,
};
use rustls::pki_types::{CertificateDer, pem::PemObject as _};
use time::OffsetDateTime;
use x509_parser::parse_x509_certificate;

use super::{
    Credentials, CredentialsError,
    acknowledgement::node_secret,
    certificate::{Fingerprint, fingerprint, format_uri},
    credentials_file::CredentialsFile,
    generate_capability_key, seconds_to_ns,
    trust::TrustStore,
    wall_clock_ns,
};

/// Default lifetime of a certificate. Renewal starts after a third of it, so a machine can be off
/// for 20 days.
pub const CERTIFICATE_LIFETIME_DEFAULT: Duration = Duration::from_secs(30 * DAY_S);
/// Lifetime of a generated authority.
const AUTHORITY_LIFETIME: Duration = Duration::from_secs(20 * 365 * DAY_S);
/// Certificates are valid from this long before their issue, for tools whose clock is behind.
const BACKDATING: Duration = Duration::from_secs(DAY_S);
const DAY_S: u64 = 24 * 60 * 60;

/// An authority is unusable, or a certificate cannot be issued.
#[derive(Debug, thiserror::Error)]
pub enum AuthorityError {
    /// The authority's certificate cannot be parsed.
    #[error("cannot use the CA certificate: it is not an X.509 certificate in PEM format")]
    MalformedCertificate,
    /// The certificate may not sign other certificates.
    #[error("cannot use the CA certificate: it lacks the basic constraint CA:TRUE")]
    NotAnAuthority,
    /// The authority's certificate has expired.
    #[error("cannot use the CA certificate: it has expired")]
    Expired,
    /// The private key is absent, encrypted or of an unsupported type.
    #[error(
        "cannot use the CA key: it must be an unencrypted ECDSA, Ed25519 or RSA key in PKCS #8 \
         format; convert it with `openssl pkcs8 -topk8 -nocrypt`"
    )]
    MalformedKey,
    /// Certificates signed with the key do not verify against the authority's certificate.
    #[error("cannot use the CA key: it does not belong to the CA certificate")]
    KeyMismatch,
    /// The trust bundle has no authority.
    #[error("cannot issue a certificate: the cluster has no certificate authority")]
    NoAuthority,
    /// The name of the credential is invalid.
    #[error(transparent)]
    Credential(#[from] InvalidCredential),
    /// The public key is malformed, or signing has failed.
    #[error("cannot issue a certificate: {0}")]
    Sign(#[from] rcgen::Error),
    /// The issued credentials are inconsistent.
    #[error(transparent)]
    Issued(#[from] Box<CredentialsError>),
}

impl From<AuthorityError> for RpcError {
    fn from(error: AuthorityError) -> Self {
        Self::new(ErrorCode::InvalidArgument, error.to_string())
    }
}

/// The public facts about an authority.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AuthorityInfo {
    /// Identifies the authority.
    pub fingerprint: Fingerprint,
    /// The distinguished name, such as `CN=dfs CA 3f2a9c1e07b4`.
    pub subject: String,
    /// End of the validity period, in nanoseconds since the Unix epoch.
    pub expires_ns: i64,
}

impl AuthorityInfo {
    /// Parses an authority's certificate (DER).
    ///
    /// # Errors
    /// The certificate is malformed or is not that of an authority.
    pub fn parse(der: &[u8]) -> Result<Self, AuthorityError> {
        let (_, certificate) =
            parse_x509_certificate(der).map_err(|_| AuthorityError::MalformedCertificate)?;
        if !certificate.is_ca() {
            return Err(AuthorityError::NotAnAuthority);
        }
        Ok(Self {
            fingerprint: fingerprint(der),
            subject: certificate.subject().to_string(),
            expires_ns: seconds_to_ns(certificate.validity().not_after.timestamp()),
        })
    }
}

/// Generates an ECDSA P-256 key. With rcgen's default, P-384, a handshake takes ten times as long.
pub(crate) fn generate_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
}

/// Generates a self-signed authority with an ECDSA P-256 key.
///
/// # Errors
/// The system's random number generator has failed.
pub fn generate_authority() -> Result<v1::CertificateAuthority, AuthorityError> {
    let key = generate_key()?;
    let id = CredentialId::of_public_key(&key.subject_public_key_info());
    let name = format!("dfs CA {}", id.short());
    let mut params = certificate_params(&name, wall_clock_ns(), AUTHORITY_LIFETIME);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    Ok(v1::CertificateAuthority {
        certificate: params.self_signed(&key)?.der().to_vec().into(),
        private_key: key.serialize_der().into(),
    })
}

/// Imports an operator's root or intermediate authority from PEM text. The first certificate
/// becomes the trust anchor, so the cluster does not trust other certificates of its parent.
///
/// # Errors
/// The certificate or the key is unusable, or they do not belong together.
pub fn import_authority(
    certificate_pem: &str,
    key_pem: &str,
) -> Result<v1::CertificateAuthority, AuthorityError> {
    let certificate = CertificateDer::from_pem_slice(certificate_pem.as_bytes())
        .map_err(|_| AuthorityError::MalformedCertificate)?;
    if AuthorityInfo::parse(&certificate)?.expires_ns < wall_clock_ns() {
        return Err(AuthorityError::Expired);
    }
    let key = KeyPair::from_pem(key_pem).map_err(|_| AuthorityError::MalformedKey)?;
    let authority = v1::CertificateAuthority {
        certificate: certificate.to_vec().into(),
        private_key: key.serialize_der().into(),
    };
    CertificateIssuer::check_authority(&authority)?;
    Ok(authority)
}

/// Returns the part of a complete trust bundle (the cluster's authorities, revocations and
/// capability keys) that the holder of `credential` may know. Only metadata nodes get all secrets.
#[must_use]
pub fn bundle_for(credential: &Credential, bundle: &v1::TrustBundle) -> v1::TrustBundle {
    let role = credential.role;
    let mut bundle = bundle.clone();
    if role != Role::Meta {
        bundle.initial_tokens.clear();
        for authority in &mut bundle.authorities {
            authority.private_key = Bytes::new();
        }
    }
    if !matches!(role, Role::Meta | Role::Storage) {
        bundle.capability_keys.clear();
    }
    if role == Role::Storage {
        for key in &mut bundle.capability_keys {
            let secret = node_secret(&key.acknowledgement_secret, &credential.name);
            key.acknowledgement_secret = Bytes::copy_from_slice(&secret);
        }
    }
    bundle
}

/// Issues certificates with the keys of a metadata node's trust bundle.
///
/// The cluster accepts any credential issued with its authority, so this also works offline.
pub struct CertificateIssuer {
    bundle: v1::TrustBundle,
    signers: Vec<Issuer<'static, KeyPair>>,
}

impl CertificateIssuer {
    /// Creates the authority and the first capability key of a new cluster, whose certificates last
    /// for `lifetime`.
    ///
    /// # Errors
    /// The system's random number generator has failed.
    pub fn generate(lifetime: Duration) -> Result<Self, AuthorityError> {
        Self::with_authority(generate_authority()?, lifetime)
    }

    /// Like [`CertificateIssuer::generate`], for an existing authority.
    ///
    /// # Errors
    /// The authority's certificate or key is malformed.
    pub fn with_authority(
        authority: v1::CertificateAuthority,
        lifetime: Duration,
    ) -> Result<Self, AuthorityError> {
        Self::from_bundle(v1::TrustBundle {
            authorities: vec![authority],
            capability_keys: vec![generate_capability_key(wall_clock_ns())],
            certificate_lifetime_s: lifetime.as_secs(),
            ..v1::TrustBundle::default()
        })
    }

    /// Uses the authorities and the certificate lifetime of `bundle`.
    ///
    /// # Errors
    /// The bundle has no authority, or it lacks a key because it is not that of a metadata node.
    pub fn from_bundle(bundle: v1::TrustBundle) -> Result<Self, AuthorityError> {
        let mut signers = Vec::new();
        for authority in &bundle.authorities {
            let key = KeyPair::try_from(&authority.private_key[..])
                .map_err(|_| AuthorityError::MalformedKey)?;
            let certificate = CertificateDer::from(&authority.certificate[..]);
            let signer = Issuer::from_ca_cert_der(&certificate, key)
                .map_err(|_| AuthorityError::MalformedCertificate)?;
            signers.push(signer);
        }
        if signers.is_empty() {
            return Err(AuthorityError::NoAuthority);
        }
        Ok(Self { bundle, signers })
    }

    /// Checks that `authority` can issue certificates that the cluster would accept.
    ///
    /// # Errors
    /// The certificate or the key is unusable, or they do not belong together.
    pub fn check_authority(authority: &v1::CertificateAuthority) -> Result<(), AuthorityError> {
        AuthorityInfo::parse(&authority.certificate)?;
        let issuer = Self::with_authority(authority.clone(), CERTIFICATE_LIFETIME_DEFAULT)?;
        let file = issuer.issue_file(
            "probe",
            Role::Client,
            AccessScope::default(),
            Vec::new(),
            wall_clock_ns(),
        )?;
        let trust = TrustStore::new([&authority.certificate[..]], &[])
            .map_err(|_| AuthorityError::MalformedCertificate)?;
        trust
            .identify(&file.certificate_chain())
            .map_err(|_| AuthorityError::KeyMismatch)?;
        Ok(())
    }

    /// Returns the complete trust bundle, including the private keys.
    #[must_use]
    pub fn bundle(&self) -> &v1::TrustBundle {
        &self.bundle
    }

    /// Returns the fingerprints of the authorities, oldest first.
    #[must_use]
    pub fn fingerprints(&self) -> Vec<Fingerprint> {
        let authorities = self.bundle.authorities.iter();
        authorities
            .map(|authority| fingerprint(&authority.certificate))
            .collect()
    }

    /// Returns the lifetime of the certificates that are issued.
    #[must_use]
    pub fn lifetime(&self) -> Duration {
        Duration::from_secs(self.bundle.certificate_lifetime_s)
    }

    /// Returns whether the certificates described by `request` should be replaced: a third of the
    /// lifetime has passed, the lifetime has been shortened, or the authorities have changed.
    #[must_use]
    pub fn is_renewal_due(&self, request: &v1::RefreshRequest, now_ns: i64) -> bool {
        let lifetime_ns = i64::try_from(self.lifetime().as_nanos()).unwrap_or(i64::MAX);
        let remaining_ns = request.expires_ns.saturating_sub(now_ns);
        let signed_by = request.signed_by.iter().map(|signer| &signer[..]);
        remaining_ns < lifetime_ns / 3 * 2
            || remaining_ns / 2 > lifetime_ns
            || !signed_by.eq(self.fingerprints().iter().map(|signer| &signer[..]))
    }

    /// Issues one certificate (DER) per authority for `credential`, whose SubjectPublicKeyInfo is
    /// `public_key`. They expire [`CertificateIssuer::lifetime`] after `now_ns`, rounded down to a
    /// second.
    ///
    /// # Errors
    /// The name is invalid, or the key is malformed or does not have the credential's id.
    pub fn sign(
        &self,
        credential: &Credential,
        public_key: &[u8],
        now_ns: i64,
    ) -> Result<Vec<Bytes>, AuthorityError> {
        check_credential_name(&credential.name)?;
        let key = SubjectPublicKeyInfo::from_der(public_key)?;
        // The id is a hash of the encoded key. If the caller used a non-canonical encoding, the
        // certificate would have another id than the one that the cluster has recorded, so reject
        // that.
        if CredentialId::of_public_key(&key.subject_public_key_info()) != credential.id {
            return Err(rcgen::Error::CouldNotParseKeyPair.into());
        }
        let mut params = certificate_params(&credential.name, now_ns, self.lifetime());
        let uri = format_uri(credential.role, &credential.scope);
        params.subject_alt_names = vec![SanType::URI(uri.try_into()?)];
        params.is_ca = IsCa::ExplicitNoCa;
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];
        self.signers
            .iter()
            .map(|signer| Ok(params.signed_by(&key, signer)?.der().to_vec().into()))
            .collect()
    }

    /// Issues a certificate (DER) for an HTTPS server with these DNS names and IP addresses. It
    /// names no credential, so no process of the cluster accepts it. The oldest authority signs it.
    ///
    /// # Errors
    /// The key or a name is malformed.
    pub fn certify_host(
        &self,
        names: &[String],
        public_key: &[u8],
        now_ns: i64,
    ) -> Result<Bytes, AuthorityError> {
        let key = SubjectPublicKeyInfo::from_der(public_key)?;
        let signer = self.signers.first().ok_or(AuthorityError::NoAuthority)?;
        let mut params = certificate_params("dfs HTTPS server", now_ns, self.lifetime());
        params.subject_alt_names = CertificateParams::new(names)?.subject_alt_names;
        params.is_ca = IsCa::ExplicitNoCa;
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        Ok(params.signed_by(&key, signer)?.der().to_vec().into())
    }

    /// Generates a key and issues complete credentials for it. `meta_addresses` may be empty.
    ///
    /// # Errors
    /// The name is invalid.
    pub fn issue(
        &self,
        name: &str,
        role: Role,
        scope: AccessScope,
        meta_addresses: Vec<String>,
    ) -> Result<Credentials, AuthorityError> {
        self.issue_at(name, role, scope, meta_addresses, wall_clock_ns())
    }

    /// Like [`CertificateIssuer::issue`], but the lifetime of the certificates begins at `now_ns`.
    ///
    /// # Errors
    /// The name is invalid.
    pub fn issue_at(
        &self,
        name: &str,
        role: Role,
        scope: AccessScope,
        meta_addresses: Vec<String>,
        now_ns: i64,
    ) -> Result<Credentials, AuthorityError> {
        let file = self.issue_file(name, role, scope, meta_addresses, now_ns)?;
        Ok(Credentials::in_memory(file).map_err(Box::new)?)
    }

    fn issue_file(
        &self,
        name: &str,
        role: Role,
        scope: AccessScope,
        meta_addresses: Vec<String>,
        now_ns: i64,
    ) -> Result<CredentialsFile, AuthorityError> {
        let key = generate_key()?;
        let public_key = key.subject_public_key_info();
        let credential = Credential {
            id: CredentialId::of_public_key(&public_key),
            name: name.to_owned(),
            role,
            scope,
        };
        Ok(CredentialsFile {
            private_key: key.serialize_der(),
            certificates: self.sign(&credential, &public_key, now_ns)?,
            bundle: bundle_for(&credential, &self.bundle),
            meta_addresses,
        })
    }
}

impl fmt::Debug for CertificateIssuer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CertificateIssuer").finish_non_exhaustive()
    }
}

fn certificate_params(name: &str, now_ns: i64, lifetime: Duration) -> CertificateParams {
    let now_s = now_ns.max(0) / seconds_to_ns(1);
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.serial_number = Some(rand::random::<u64>().into());
    params.not_before = date(now_s.saturating_sub_unsigned(BACKDATING.as_secs()));
    params.not_after = date(now_s.saturating_add_unsigned(lifetime.as_secs()));
    params
}

/// Converts seconds since the Unix epoch, clamped to the range that fits into an `i64` of
/// nanoseconds.
fn date(seconds: i64) -> OffsetDateTime {
    let seconds = seconds.clamp(0, i64::MAX / seconds_to_ns(1));
    OffsetDateTime::from_unix_timestamp(seconds).expect("the year is between 1970 and 2262")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn to_pem(label: &str, der: &[u8]) -> String {
        pem::encode(&pem::Pem::new(label, der))
    }

    #[test]
    fn imported_key_must_belong_to_the_certificate() {
        let [ours, other] = [(); 2].map(|()| generate_authority().expect("generated"));
        let certificate = to_pem("CERTIFICATE", &ours.certificate);
        let imported = import_authority(&certificate, &to_pem("PRIVATE KEY", &ours.private_key));
        assert_eq!(imported.expect("a matching pair"), ours);
        let mismatched = import_authority(&certificate, &to_pem("PRIVATE KEY", &other.private_key));
        assert!(matches!(mismatched, Err(AuthorityError::KeyMismatch)));
    }

    #[test]
    fn only_metadata_nodes_get_the_authority_key() {
        let issuer = CertificateIssuer::generate(CERTIFICATE_LIFETIME_DEFAULT).expect("generated");
        for &role in Role::ALL {
            let issued = issuer.issue("node", role, AccessScope::default(), Vec::new());
            let bundle = issued.expect("issued").trust_bundle();
            let is_server = matches!(role, Role::Meta | Role::Storage);
            assert_eq!(!bundle.capability_keys.is_empty(), is_server, "{role}");
            let can_issue = CertificateIssuer::from_bundle(bundle).is_ok();
            assert_eq!(can_issue, role == Role::Meta, "{role}");
        }
    }

    #[test]
    fn renewal_is_due_after_a_third_of_the_lifetime() {
        let issuer = CertificateIssuer::generate(Duration::from_secs(60)).expect("generated");
        let signer = Bytes::copy_from_slice(&issuer.fingerprints()[0]);
        let request = |expires_s| v1::RefreshRequest {
            bundle_version: 0,
            expires_ns: seconds_to_ns(expires_s),
            signed_by: vec![signer.clone()],
            clock_ns: 0,
        };
        assert!(!issuer.is_renewal_due(&request(41), 0));
        assert!(issuer.is_renewal_due(&request(39), 0));
        assert!(issuer.is_renewal_due(&request(3600), 0));
        let other_authority = v1::RefreshRequest {
            signed_by: Vec::new(),
            ..request(60)
        };
        assert!(issuer.is_renewal_due(&other_authority, 0));
    }
}
