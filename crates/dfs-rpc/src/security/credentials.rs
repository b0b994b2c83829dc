//! The credentials of this process, which change while it runs.

use std::{
    fmt,
    path::{Path, PathBuf},
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
};

use bytes::Bytes;
use dfs_os::clock::boot_now_ns;
use dfs_proto::{status::RpcError, v1};
use dfs_types::{
    ErrorCode,
    credential::{Credential, Role},
};
use parking_lot::{Mutex, RwLock};
use rustls::{
    pki_types::{CertificateDer, PrivatePkcs8KeyDer},
    sign::CertifiedKey,
};

use super::{
    CapabilityKeys, ConnectionCutoff, PeerIdentity,
    credentials_file::{CredentialsError, CredentialsFile},
    provider::provider,
    trust::{AuthenticationError, TrustStore},
    wall_clock_ns,
};
use crate::transport::ConnectionRefusals;

/// A private key, its certificates and the trust bundle (the cluster's authorities, revocations and
/// capability keys). Clones share the state, so a renewal applies to all connections that are made
/// afterwards.
#[derive(Clone)]
pub struct Credentials {
    shared: Arc<SharedCredentials>,
}

struct SharedCredentials {
    /// `None` if the credentials exist only in memory.
    path: Option<PathBuf>,
    current: RwLock<Arc<VerifiedCredentials>>,
    /// The median clock of the cluster's nodes minus this machine's boot clock. The boot clock is
    /// used because it does not jump when the local wall clock is set.
    clock_offset_ns: RwLock<Option<i64>>,
    /// Established connections, which are closed when their peer is no longer trusted.
    connections: Mutex<Vec<(Arc<PeerIdentity>, Weak<ConnectionCutoff>)>>,
    connection_refusals: ConnectionRefusals,
    /// See [`Credentials::add_dependent`].
    dependents: Mutex<Vec<Weak<Self>>>,
    /// Whether the leader has rejected the last poll.
    is_rejected: AtomicBool,
}

/// A credentials file whose parts are known to belong together.
struct VerifiedCredentials {
    file: CredentialsFile,
    identity: PeerIdentity,
    certified_key: Arc<CertifiedKey>,
    trust: TrustStore,
    capability_keys: Arc<CapabilityKeys>,
}

impl VerifiedCredentials {
    fn new(file: CredentialsFile) -> Result<Self, &'static str> {
        let authorities = file.bundle.authorities.iter();
        let trust = TrustStore::new(
            authorities.map(|authority| &authority.certificate[..]),
            &file.bundle.revoked,
        )
        .map_err(|_| "the certificate of an authority is damaged")?;
        let chain = file.certificate_chain();
        let identity = trust
            .identify(&chain)
            .map_err(|_| "it has no certificate from a trusted authority")?;
        let key = PrivatePkcs8KeyDer::from(file.private_key.clone());
        let certified_key = CertifiedKey::from_der(chain, key.into(), provider())
            .map_err(|_| "the private key does not belong to the certificate")?;
        Ok(Self {
            capability_keys: Arc::new(CapabilityKeys::new(&file.bundle.capability_keys)),
            certified_key: Arc::new(certified_key),
            file,
            identity,
            trust,
        })
    }

    fn stored_at(path: &Path, file: CredentialsFile) -> Result<Self, CredentialsError> {
        Self::new(file).map_err(|reason| CredentialsError::Malformed {
            path: path.to_owned(),
            reason,
        })
    }
}

impl Credentials {
    /// Reads a credentials file, to which renewals are written back. Blocks.
    ///
    /// Expired credentials are accepted here, because the file may be replaced while the process
    /// runs.
    ///
    /// # Errors
    /// The file is unreadable or damaged.
    pub fn load(path: &Path) -> Result<Self, CredentialsError> {
        // Keep an absolute path, because a daemon changes its working directory.
        let absolute = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
        let verified = VerifiedCredentials::stored_at(path, CredentialsFile::read(path)?)?;
        Ok(Self::new(Some(absolute), verified))
    }

    /// Like [`Credentials::load`], for a server that needs a particular role.
    ///
    /// # Errors
    /// The file is unreadable or damaged, or has another role.
    pub fn load_for(role: Role, path: &Path) -> Result<Self, CredentialsError> {
        let credentials = Self::load(path)?;
        let found = credentials.credential().role;
        if found != role {
            return Err(CredentialsError::WrongRole {
                path: path.to_owned(),
                found,
                needed: role,
            });
        }
        Ok(credentials)
    }

    pub(super) fn in_memory(file: CredentialsFile) -> Result<Self, CredentialsError> {
        let verified = VerifiedCredentials::new(file).map_err(CredentialsError::Inconsistent)?;
        Ok(Self::new(None, verified))
    }

    /// Combines a private key (PKCS #8) with the response to its `Join` request.
    pub(crate) fn from_join(
        private_key: Vec<u8>,
        response: v1::JoinResponse,
    ) -> Result<Self, CredentialsError> {
        Self::in_memory(CredentialsFile {
            private_key,
            certificates: response.certificates,
            bundle: response.bundle.unwrap_or_default(),
            meta_addresses: response.meta_addresses,
        })
    }

    fn new(path: Option<PathBuf>, verified: VerifiedCredentials) -> Self {
        Self {
            shared: Arc::new(SharedCredentials {
                path,
                current: RwLock::new(Arc::new(verified)),
                clock_offset_ns: RwLock::default(),
                connections: Mutex::default(),
                connection_refusals: ConnectionRefusals::default(),
                dependents: Mutex::default(),
                is_rejected: AtomicBool::new(false),
            }),
        }
    }

    /// Returns the connections that the listeners with these credentials have refused at a limit.
    #[must_use]
    pub fn connection_refusals(&self) -> &ConnectionRefusals {
        &self.shared.connection_refusals
    }

    /// Writes the credentials to `path` atomically and durably. A new file gets mode 0600, and an
    /// existing one keeps its owner. Blocks.
    ///
    /// # Errors
    /// The directory does not exist or is not writable.
    pub fn save(&self, path: &Path) -> Result<(), CredentialsError> {
        self.current().file.write(path)
    }

    /// Returns the text of a credentials file, including the private key.
    #[doc(hidden)]
    #[must_use]
    pub fn export(&self) -> String {
        self.current().file.to_text()
    }

    /// Parses the result of [`Credentials::export`].
    ///
    /// # Errors
    /// The text is damaged.
    #[doc(hidden)]
    pub fn import(text: &str) -> Result<Self, CredentialsError> {
        Self::in_memory(CredentialsFile::parse(text).map_err(CredentialsError::Inconsistent)?)
    }

    /// Returns the file that the credentials were loaded from.
    #[must_use]
    pub fn path(&self) -> Option<&Path> {
        self.shared.path.as_deref()
    }

    /// Returns the subject of the certificates. Its id changes if the machine joins again.
    #[must_use]
    pub fn credential(&self) -> Credential {
        self.current().identity.credential.clone()
    }

    /// Returns the expiry of the certificates, in nanoseconds since the Unix epoch.
    #[must_use]
    pub fn expires_ns(&self) -> i64 {
        self.current().identity.expires_ns
    }

    /// Returns the addresses of the metadata nodes as of the last refresh; possibly none.
    #[must_use]
    pub fn meta_addresses(&self) -> Vec<String> {
        self.current().file.meta_addresses.clone()
    }

    /// Returns whether the trust bundle came from a running cluster, by a join or a refresh. This
    /// is false for the credentials that `dfsctl init` writes.
    #[must_use]
    pub fn has_seen_cluster(&self) -> bool {
        self.current().file.bundle.version != 0
    }

    /// Returns the trust bundle. That of a metadata node contains the keys of the authorities.
    // Hidden because `dfs-client` re-exports this type, and applications have no use for it.
    #[doc(hidden)]
    #[must_use]
    pub fn trust_bundle(&self) -> v1::TrustBundle {
        self.current().file.bundle.clone()
    }

    /// Returns the current capability keys. Only metadata and storage nodes have any.
    #[must_use]
    pub fn capability_keys(&self) -> Arc<CapabilityKeys> {
        self.current().capability_keys.clone()
    }

    /// Estimates the median clock of the nodes, in nanoseconds since the Unix epoch. Certificates
    /// and capabilities expire in this time. It is the local wall clock until the first refresh.
    #[must_use]
    pub fn cluster_time_ns(&self) -> i64 {
        self.synchronized_time_ns().unwrap_or_else(wall_clock_ns)
    }

    /// Like [`Credentials::cluster_time_ns`], but `None` until the time has been synchronized.
    #[doc(hidden)]
    #[must_use]
    pub fn synchronized_time_ns(&self) -> Option<i64> {
        let offset_ns = *self.shared.clock_offset_ns.read();
        Some(offset_ns?.saturating_add_unsigned(boot_now_ns()))
    }

    /// Records that the median clock reads `now_ns`, in nanoseconds since the Unix epoch.
    #[doc(hidden)]
    pub fn synchronize_time(&self, now_ns: i64) {
        *self.shared.clock_offset_ns.write() = Some(now_ns.saturating_sub_unsigned(boot_now_ns()));
    }

    fn current(&self) -> Arc<VerifiedCredentials> {
        self.shared.current.read().clone()
    }

    /// Returns the private key (PKCS #8, DER).
    pub(crate) fn private_key(&self) -> Vec<u8> {
        self.current().file.private_key.clone()
    }

    pub(super) fn certified_key(&self) -> Arc<CertifiedKey> {
        self.current().certified_key.clone()
    }

    pub(super) fn authenticate(
        &self,
        presented: &[CertificateDer<'_>],
    ) -> Result<PeerIdentity, AuthenticationError> {
        let current = self.current();
        current
            .trust
            .authenticate(presented, self.cluster_time_ns())
    }

    /// Closes a connection as soon as `peer` is revoked or its authority is retired.
    pub(super) fn supervise(&self, peer: Arc<PeerIdentity>, cutoff: &Arc<ConnectionCutoff>) {
        let mut connections = self.shared.connections.lock();
        // The bundle may have changed since the peer was authenticated.
        if !self.current().trust.still_trusts(&peer) {
            cutoff.cut();
            return;
        }
        // Pruning only before the vector grows takes amortized constant time.
        if connections.len() == connections.capacity() {
            connections.retain(|(_, cutoff)| cutoff.strong_count() > 0);
        }
        connections.push((peer, Arc::downgrade(cutoff)));
    }

    fn install(&self, verified: VerifiedCredentials) {
        let verified = Arc::new(verified);
        let connections = self.shared.connections.lock();
        *self.shared.current.write() = verified.clone();
        for (peer, cutoff) in connections.iter() {
            if !verified.trust.still_trusts(peer)
                && let Some(cutoff) = cutoff.upgrade()
            {
                cutoff.cut();
            }
        }
    }

    /// Makes a rotation of the certificate authority wait for `other` too, until `other` is dropped
    /// or revoked.
    ///
    /// The leader lets `dfsctl ca rotate` or `dfsctl ca retire` retire the old authority as soon as
    /// every registered credential has confirmed a certificate from the new authority. That would
    /// lock out a credential that the leader does not track, such as `other`. `self` therefore
    /// confirms only the authorities from which `other` has a certificate too.
    pub fn add_dependent(&self, other: &Self) {
        let mut dependents = self.shared.dependents.lock();
        dependents.retain(|dependent| dependent.strong_count() > 0);
        dependents.push(Arc::downgrade(&other.shared));
    }

    /// Records the result of a poll.
    pub(crate) fn record_poll<T>(&self, result: &Result<T, RpcError>) {
        let is_rejected = result
            .as_ref()
            .is_err_and(|error| error.code == ErrorCode::Unauthenticated);
        self.shared
            .is_rejected
            .store(is_rejected, Ordering::Relaxed);
    }

    /// Describes the current state to the leader.
    pub(crate) fn refresh_request(&self) -> v1::RefreshRequest {
        let current = self.current();
        let mut signed_by = current.identity.signed_by.clone();
        for dependent in self
            .shared
            .dependents
            .lock()
            .iter()
            .filter_map(Weak::upgrade)
            .filter(|dependent| !dependent.is_rejected.load(Ordering::Relaxed))
        {
            signed_by.retain(|id| dependent.current.read().identity.signed_by.contains(id));
        }
        v1::RefreshRequest {
            bundle_version: current.file.bundle.version,
            expires_ns: current.identity.expires_ns,
            signed_by: signed_by
                .iter()
                .map(|id| Bytes::copy_from_slice(id))
                .collect(),
            clock_ns: wall_clock_ns(),
        }
    }

    /// Applies the leader's response, and returns whether the file must be rewritten.
    pub(crate) fn apply(&self, response: v1::RefreshResponse) -> Result<bool, CredentialsError> {
        if response.now_ns != 0 {
            self.synchronize_time(response.now_ns);
        }
        let current = self.current();
        let mut file = current.file.clone();
        if !response.certificates.is_empty() {
            file.certificates = response.certificates;
        }
        if let Some(bundle) = response.bundle {
            file.bundle = bundle;
        }
        if !response.meta_addresses.is_empty() {
            file.meta_addresses = response.meta_addresses;
        }
        if file == current.file {
            return Ok(false);
        }
        let identity = &current.identity;
        let was_rejected =
            identity.expires_ns < response.now_ns && identity.credential.role != Role::Meta;
        self.install(VerifiedCredentials::new(file).map_err(CredentialsError::Inconsistent)?);
        if was_rejected {
            // The peers of the open connections have seen the expired certificate, and would keep
            // rejecting requests. New connections present the renewed certificate.
            self.close_connections();
        }
        Ok(true)
    }

    /// Writes a renewal back, unless `dfsctl join` has put another credential into the file.
    /// Blocks.
    ///
    /// # Errors
    /// The file cannot be read or replaced.
    pub fn write_back(&self) -> Result<(), CredentialsError> {
        let Some(path) = self.path() else {
            return Ok(());
        };
        let current = self.current();
        let stored = CredentialsFile::read(path)?;
        if stored.private_key != current.file.private_key || stored == current.file {
            return Ok(());
        }
        current.file.write(path)
    }

    /// Adopts the content of the file if it is a later renewal, or a new credential with the same
    /// role and scope. Returns whether it did. Blocks.
    pub(crate) fn reload(&self) -> Result<bool, CredentialsError> {
        let Some(path) = self.path() else {
            return Ok(false);
        };
        let file = CredentialsFile::read(path)?;
        let current = self.current();
        if file == current.file {
            return Ok(false);
        }
        let stored = VerifiedCredentials::stored_at(path, file)?;
        let old = &current.identity.credential;
        let new = &stored.identity.credential;
        let is_newer = new.id != old.id || stored.identity.expires_ns > current.identity.expires_ns;
        if !is_newer || new.role != old.role || new.scope != old.scope {
            return Ok(false);
        }
        let is_other_credential = new.id != old.id;
        self.install(stored);
        if is_other_credential {
            // The peers of the open connections would keep attributing requests to the former
            // credential.
            self.close_connections();
        }
        Ok(true)
    }

    fn close_connections(&self) {
        let connections = self.shared.connections.lock();
        let open = connections
            .iter()
            .filter_map(|(_, cutoff)| cutoff.upgrade());
        open.for_each(|cutoff| cutoff.cut());
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials")
            .field("credential", &self.current().identity.credential)
            .field("path", &self.shared.path)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::PermissionsExt as _, time::Duration};

    use dfs_types::credential::AccessScope;

    use super::*;
    use crate::security::CertificateIssuer;

    fn issue(issuer: &CertificateIssuer, role: Role) -> Credentials {
        let addresses = vec!["a:1".to_owned(), "b:2".to_owned()];
        issuer
            .issue("node", role, AccessScope::default(), addresses)
            .expect("issued")
    }

    fn issuer(lifetime_s: u64) -> CertificateIssuer {
        CertificateIssuer::generate(Duration::from_secs(lifetime_s)).expect("generated")
    }

    #[test]
    fn file_round_trips_and_is_private() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("credentials.pem");
        let issued = issue(&issuer(60), Role::Storage);
        issued.save(&path).expect("saved");
        let mode = fs::metadata(&path).expect("exists").permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        let loaded = Credentials::load_for(Role::Storage, &path).expect("loaded");
        assert!(loaded.current().file == issued.current().file);
        let error = Credentials::load_for(Role::Meta, &path).expect_err("another role");
        assert!(error.to_string().contains("--role meta"), "{error}");
    }

    #[test]
    fn renewal_does_not_overwrite_a_new_credential() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("credentials.pem");
        let issuer = issuer(60);
        issue(&issuer, Role::Client).save(&path).expect("saved");
        let running = Credentials::load(&path).expect("loaded");
        let joined = issue(&issuer, Role::Client);
        joined.save(&path).expect("saved");

        running.write_back().expect("nothing to write");
        assert!(running.reload().expect("readable"));
        assert_eq!(running.credential(), joined.credential());

        issue(&issuer, Role::Admin).save(&path).expect("saved");
        assert!(!running.reload().expect("readable"), "the role differs");
    }

    #[test]
    fn certificates_expire_in_synchronized_time_except_those_of_metadata_nodes() {
        let issuer = issuer(60);
        let verifier = issue(&issuer, Role::Storage);
        for &role in Role::ALL {
            let presented = issue(&issuer, role).current().file.certificate_chain();
            verifier.synchronize_time(wall_clock_ns());
            assert!(verifier.authenticate(&presented).is_ok());
            verifier.synchronize_time(wall_clock_ns() + 3_600_000_000_000);
            let is_accepted = verifier.authenticate(&presented).is_ok();
            assert_eq!(is_accepted, role == Role::Meta, "{role}");
        }
    }

    #[test]
    fn forged_first_certificate_does_not_borrow_a_real_one() {
        let ours = issuer(60);
        let client = issue(&ours, Role::Client);
        let real = client.current().file.certificate_chain();
        assert!(client.authenticate(&real).is_ok());

        // The real certificate of another key follows a certificate for the attacker's key.
        let forger = issuer(60);
        let mut presented = issue(&forger, Role::Client)
            .current()
            .file
            .certificate_chain();
        presented.extend(real.clone());
        assert!(client.authenticate(&presented).is_err());

        // The attacker's own real certificate follows one that claims a higher role.
        let promoted = Credential {
            role: Role::Admin,
            ..client.credential()
        };
        let public_key = &client.current().identity.public_key;
        let forged = forger.sign(&promoted, public_key, wall_clock_ns());
        let mut presented = vec![CertificateDer::from(forged.expect("signed")[0].to_vec())];
        presented.extend(real);
        assert!(client.authenticate(&presented).is_err());
    }
}
