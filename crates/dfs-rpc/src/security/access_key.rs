//! S3 access keys.
//!
//! An access key is the private key of a client credential. The access key's id and secret are
//! derived from that private key. Revoking the credential therefore revokes the access key, and the
//! credential's restrictions, such as a subtree or read-only access, apply to the access key too.

use std::{fmt, str::FromStr};

use bytes::Bytes;
use dfs_proto::v1;
use dfs_types::{CredentialId, checksum::sha256};
use rcgen::{KeyPair, PublicKeyData as _};

use super::{AuthorityError, Credentials, CredentialsError, generate_key};

/// The start of every id, which makes a leaked key easy to search for.
const ID_PREFIX: &str = "DFS";
/// Separates the secret from any other hash of the private key.
const SECRET_CONTEXT: &[u8] = b"dfs s3 secret access key";
/// In hexadecimal, a secret then has the 40 characters that it has on Amazon S3.
const SECRET_BYTES: usize = 20;

/// The value of `AWS_ACCESS_KEY_ID`: `DFS` and the id of the credential in upper case.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct AccessKeyId(pub CredentialId);

/// The text is not an [`AccessKeyId`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("an access key id consists of {ID_PREFIX} and 32 hexadecimal digits")]
pub struct MalformedAccessKeyId;

impl fmt::Display for AccessKeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{ID_PREFIX}{}", hex::encode_upper(self.0.as_bytes()))
    }
}

impl FromStr for AccessKeyId {
    type Err = MalformedAccessKeyId;

    fn from_str(text: &str) -> Result<Self, MalformedAccessKeyId> {
        let digits = text.strip_prefix(ID_PREFIX).ok_or(MalformedAccessKeyId)?;
        let bytes = hex::decode(digits).map_err(|_| MalformedAccessKeyId)?;
        CredentialId::from_slice(&bytes)
            .map(Self)
            .ok_or(MalformedAccessKeyId)
    }
}

/// A key pair that serves as an access key, or as the key of a gateway's host certificate.
#[derive(Clone)]
pub struct PrivateKey {
    /// PKCS #8, DER.
    der: Bytes,
    /// SubjectPublicKeyInfo, DER.
    public_key: Bytes,
}

impl PrivateKey {
    /// Generates a key.
    ///
    /// # Errors
    /// The system's random number generator has failed.
    pub fn generate() -> Result<Self, AuthorityError> {
        Self::from_der(generate_key()?.serialize_der().into())
    }

    /// Parses a key in the format of [`Self::der`].
    ///
    /// # Errors
    /// The key is malformed.
    pub fn from_der(der: Bytes) -> Result<Self, AuthorityError> {
        let public_key = KeyPair::try_from(&der[..])?
            .subject_public_key_info()
            .into();
        Ok(Self { der, public_key })
    }

    /// Returns the key in PKCS #8, DER.
    #[must_use]
    pub fn der(&self) -> &Bytes {
        &self.der
    }

    /// Returns the SubjectPublicKeyInfo in DER.
    #[must_use]
    pub fn public_key(&self) -> &Bytes {
        &self.public_key
    }

    /// Returns the id that the key has as an access key.
    #[must_use]
    pub fn access_key_id(&self) -> AccessKeyId {
        AccessKeyId(CredentialId::of_public_key(&self.public_key))
    }

    /// Returns the value of `AWS_SECRET_ACCESS_KEY`, which does not reveal the private key.
    #[must_use]
    pub fn secret_access_key(&self) -> String {
        hex::encode(&sha256(&[SECRET_CONTEXT, &self.der].concat())[..SECRET_BYTES])
    }

    /// Combines the key with its certificates.
    ///
    /// # Errors
    /// They do not belong together.
    pub fn credentials(
        &self,
        certified: v1::JoinResponse,
    ) -> Result<Credentials, CredentialsError> {
        Credentials::from_join(self.der.to_vec(), certified)
    }
}

impl fmt::Debug for PrivateKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PrivateKey(..)")
    }
}
