//! Authentication and authorization of RPCs. `docs/security.md` has the threat model.
//!
//! Every process has [`Credentials`]: a private key, certificates that name its
//! [`Credential`](dfs_types::credential::Credential), and the cluster's trust bundle (authorities,
//! revocations and capability keys). [`crate::join`] obtains them, and [`crate::refresh`] keeps
//! them current.
//!
//! Peers are identified by role and not by host name, because addresses change and every
//! certificate of the cluster's authority belongs to the cluster.
//!
//! While the authority is rotated, a process has one certificate per authority, all for the same
//! key, and presents all of them. A peer accepts the process if it trusts any one of these
//! authorities. No process therefore depends on the order in which the others learn of the
//! rotation.

mod access_key;
mod acknowledgement;
pub mod audit;
mod authority;
mod capability;
mod certificate;
mod credentials;
mod credentials_file;
mod peer;
mod provider;
pub(crate) mod tls;
mod trust;

pub use access_key::{AccessKeyId, MalformedAccessKeyId, PrivateKey};
pub use acknowledgement::{AcknowledgementKey, ContentHash, ContentHasher, UploadDigest};
pub(crate) use authority::generate_key;
pub use authority::{
    AuthorityError, AuthorityInfo, CERTIFICATE_LIFETIME_DEFAULT, CertificateIssuer, bundle_for,
    generate_authority, import_authority,
};
pub use capability::{CapabilityError, CapabilityKeys, Grant, generate_capability_key};
pub use certificate::Fingerprint;
pub use credentials::Credentials;
pub use credentials_file::CredentialsError;
pub use peer::Caller;
pub(crate) use peer::{ConnectionCutoff, PeerIdentity};
pub use tls::{DataEncryption, Dialer};
pub(crate) use trust::AuthenticationError;
pub use trust::is_expiry;

/// Returns the local wall-clock time in nanoseconds since the Unix epoch.
#[must_use]
pub fn wall_clock_ns() -> i64 {
    let since_epoch = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
    i64::try_from(since_epoch.as_nanos()).unwrap_or(i64::MAX)
}

/// Converts whole seconds to nanoseconds.
fn seconds_to_ns(seconds: i64) -> i64 {
    seconds.saturating_mul(1_000_000_000)
}
