//! The replicated security state: certificate authorities, capability keys, join tokens, S3
//! access keys, the registry of credentials, and revocations.
//!
//! Certificates are self-contained, so the registry of credentials grants no access. The leader
//! uses it to list credentials, to check which still need an old authority before that authority is
//! retired, to refuse a join with the key of another credential, and to keep the top directory of a
//! credential's subtree from expiring. The state machine does not parse keys or certificates; the
//! leader validates them before it proposes a change.
//!
//! Tokens and certificates expire by the median of the nodes' clocks. *Cluster time*, the clock
//! that stamps the Raft log, is not suitable: it never decreases, so it can stay ahead for long
//! after a clock error. The commands therefore carry the times of tokens and certificates
//! explicitly.

use std::sync::Arc;

use dfs_proto::{
    convert::{id_bytes, security::credential_id},
    v1::{self, CapabilityKey, CertificateAuthority},
};
use dfs_types::{CredentialId, checksum::sha256};
use imbl::OrdMap;
use prost::Message;

use crate::{
    error::{ApplyError, SecurityError},
    kv::Tables,
    records::{
        ACCESS_KEYS, AUTHORITIES_MAX, AccessKeyRecord, CAPABILITY_KEYS_MAX, CLUSTER_KEYS,
        CREDENTIALS, ClusterKeys, CredentialRecord, REVOKED_CREDENTIALS, Sha256Digest, TOKENS,
        TokenRecord,
    },
};

/// Minimum age of the newest capability key before another is added, in nanoseconds.
const CAPABILITY_KEY_INTERVAL_NS: i64 = 24 * 3600 * 1_000_000_000;

/// The security state. Cloning is O(1).
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SecurityState {
    /// Empty until the state is *seeded* with the cluster's first keys.
    keys: Arc<ClusterKeys>,
    tokens: OrdMap<Sha256Digest, Arc<TokenRecord>>,
    credentials: OrdMap<CredentialId, Arc<CredentialRecord>>,
    /// The access key of a credential is removed when the credential is revoked.
    access_keys: OrdMap<CredentialId, Arc<AccessKeyRecord>>,
    /// Never pruned, because a revoked metadata node could renew its own certificate.
    revoked: OrdMap<CredentialId, ()>,
    /// Derived from `keys` and `revoked`.
    bundle_version: u64,
}

impl SecurityState {
    /// Returns whether the cluster has an authority.
    #[must_use]
    pub fn is_seeded(&self) -> bool {
        !self.keys.authorities.is_empty()
    }

    /// Returns the authorities, the capability keys and the certificate lifetime.
    #[must_use]
    pub fn keys(&self) -> &ClusterKeys {
        &self.keys
    }

    /// Returns the version of [`Self::trust_bundle`], which is 0 only before seeding. It is a hash
    /// of the content, because a counter would repeat its values after a restore.
    #[must_use]
    pub fn bundle_version(&self) -> u64 {
        self.bundle_version
    }

    /// Builds the complete trust bundle, including the private keys.
    #[must_use]
    pub fn trust_bundle(&self) -> v1::TrustBundle {
        let revoked = self.revoked.keys().map(|id| id_bytes(id.as_bytes()));
        v1::TrustBundle {
            version: self.bundle_version,
            revoked: revoked.collect(),
            ..self.keys().into()
        }
    }

    /// Returns the token whose secret has this hash.
    #[must_use]
    pub fn token(&self, secret_sha256: &Sha256Digest) -> Option<&TokenRecord> {
        self.tokens.get(secret_sha256).map(Arc::as_ref)
    }

    /// Returns all tokens, sorted by the hash of their secret.
    pub fn tokens(&self) -> impl Iterator<Item = &TokenRecord> {
        self.tokens.values().map(Arc::as_ref)
    }

    /// Returns the record of a credential.
    #[must_use]
    pub fn credential(&self, id: CredentialId) -> Option<&CredentialRecord> {
        self.credentials.get(&id).map(Arc::as_ref)
    }

    /// Returns all recorded credentials, including revoked ones, sorted by id.
    pub fn credentials(&self) -> impl Iterator<Item = &CredentialRecord> {
        self.credentials.values().map(Arc::as_ref)
    }

    /// Returns the access key of a credential, unless that is revoked.
    #[must_use]
    pub fn access_key(&self, id: CredentialId) -> Option<&AccessKeyRecord> {
        self.access_keys.get(&id).map(Arc::as_ref)
    }

    /// Returns the access keys that are not revoked, sorted by id.
    pub fn access_keys(&self) -> impl Iterator<Item = &AccessKeyRecord> {
        self.access_keys.values().map(Arc::as_ref)
    }

    /// Returns whether a credential has been revoked.
    #[must_use]
    pub fn is_revoked(&self, id: CredentialId) -> bool {
        self.revoked.contains_key(&id)
    }

    /// Returns how early a certificate may have expired and still be renewed at `now_ns`. That is
    /// `now_ns` itself, unless a renewal window for expired certificates is open. Both times are
    /// nanoseconds since the Unix epoch.
    #[must_use]
    pub fn renewal_cutoff_ns(&self, now_ns: i64) -> i64 {
        match self.keys.renewal_window {
            Some(window) if now_ns < window.closes_ns => window.expired_since_ns.min(now_ns),
            Some(_) | None => now_ns,
        }
    }

    /// Returns whether the newest capability key is a day old at the cluster time `now_ns`.
    #[must_use]
    pub fn is_capability_key_due(&self, now_ns: i64) -> bool {
        let newest = self.keys.capability_keys.last();
        newest
            .is_some_and(|key| now_ns.saturating_sub(key.created_ns) >= CAPABILITY_KEY_INTERVAL_NS)
    }

    /// Returns whether [`Command::PruneExpiredBeforeNs`](crate::Command::PruneExpiredBeforeNs)
    /// would drop anything.
    #[must_use]
    pub fn has_expired_before(&self, before_ns: i64) -> bool {
        self.expired_tokens(before_ns).next().is_some()
            || self.expired_credentials(before_ns).next().is_some()
    }

    fn expired_tokens(&self, before_ns: i64) -> impl Iterator<Item = Sha256Digest> {
        self.tokens()
            .filter(move |token| token.expires_ns < before_ns)
            .map(|token| token.secret_sha256)
    }

    fn expired_credentials(&self, before_ns: i64) -> impl Iterator<Item = CredentialId> {
        self.credentials()
            .filter(move |record| record.expires_ns < before_ns)
            .map(|record| record.credential.id)
            .filter(|id| !self.is_revoked(*id))
    }

    pub(super) fn seed(&mut self, now_ns: i64, bundle: &v1::TrustBundle) -> Result<(), ApplyError> {
        if self.is_seeded() {
            return Ok(());
        }
        let tokens = bundle.initial_tokens.iter().cloned().map(TryInto::try_into);
        let tokens: Vec<_> = tokens.collect::<Result<_, _>>()?;
        let revoked = bundle.revoked.iter().map(|id| credential_id(id));
        let revoked: Vec<_> = revoked.collect::<Result<_, _>>()?;
        let mut keys = ClusterKeys::from(bundle.clone());
        if !keys.is_valid() {
            return Err(SecurityError::InvalidSeed.into());
        }
        // A key from a machine whose clock was ahead must not delay the rotation.
        for key in &mut keys.capability_keys {
            key.created_ns = key.created_ns.min(now_ns);
        }
        tokens
            .into_iter()
            .for_each(|token| self.create_token(token));
        self.revoked = revoked.into_iter().map(|id| (id, ())).collect();
        self.change_keys(|seeded| *seeded = keys);
        Ok(())
    }

    pub(crate) fn create_token(&mut self, token: TokenRecord) {
        self.tokens
            .entry(token.secret_sha256)
            .or_insert_with(|| Arc::new(token));
    }

    pub(crate) fn revoke_token(
        &mut self,
        secret_sha256: Sha256Digest,
    ) -> Result<(), SecurityError> {
        let token = self.tokens.get_mut(&secret_sha256);
        Arc::make_mut(token.ok_or(SecurityError::UnknownToken)?).revoked = true;
        Ok(())
    }

    pub(crate) fn create_access_key(
        &mut self,
        record: AccessKeyRecord,
    ) -> Result<(), SecurityError> {
        let id = record.credential.id;
        if self.is_revoked(id) {
            return Err(SecurityError::CredentialRevoked { id });
        }
        let entry = self.access_keys.entry(id);
        entry.or_insert_with(|| Arc::new(record));
        Ok(())
    }

    pub(super) fn revoke_credential(&mut self, id: CredentialId) {
        self.access_keys.remove(&id);
        self.revoked.insert(id, ());
        self.update_bundle_version();
    }

    pub(crate) fn prune_expired(&mut self, before_ns: i64) {
        let before = self.clone();
        for secret_sha256 in before.expired_tokens(before_ns) {
            self.tokens.remove(&secret_sha256);
        }
        for id in before.expired_credentials(before_ns) {
            self.credentials.remove(&id);
        }
    }

    pub(crate) fn record_credential(
        &mut self,
        mut record: CredentialRecord,
    ) -> Result<(), SecurityError> {
        let id = record.credential.id;
        if self.is_revoked(id) {
            return Err(SecurityError::CredentialRevoked { id });
        }
        if let Some(existing) = self.credential(id) {
            record.created_ns = existing.created_ns;
            record.confirmed_authority =
                record.confirmed_authority.or(existing.confirmed_authority);
        }
        self.credentials.insert(id, Arc::new(record));
        Ok(())
    }

    pub(crate) fn add_authority(
        &mut self,
        authority: &CertificateAuthority,
    ) -> Result<(), SecurityError> {
        let authorities = &self.keys.authorities;
        let newest = authorities.last();
        if newest.is_some_and(|newest| newest.certificate == authority.certificate) {
            return Ok(());
        }
        if authorities.len() >= AUTHORITIES_MAX {
            return Err(SecurityError::RotationInProgress);
        }
        self.change_keys(|keys| keys.authorities.push(authority.clone()));
        Ok(())
    }

    pub(crate) fn retire_authorities(&mut self, kept: Sha256Digest) -> Result<(), SecurityError> {
        let newest = self.keys.authorities.last();
        let newest = newest.filter(|newest| newest.fingerprint() == kept);
        let newest = newest.ok_or(SecurityError::AuthorityChanged)?.clone();
        self.change_keys(|keys| keys.authorities = vec![newest]);
        Ok(())
    }

    pub(crate) fn add_capability_key(&mut self, now_ns: i64, key: &CapabilityKey) {
        let is_id_taken = self.keys.capability_keys.iter().any(|old| old.id == key.id);
        if is_id_taken || !self.is_capability_key_due(now_ns) {
            return;
        }
        self.change_keys(|keys| {
            if keys.capability_keys.len() == CAPABILITY_KEYS_MAX {
                keys.capability_keys.remove(0);
            }
            keys.capability_keys.push(CapabilityKey {
                created_ns: now_ns,
                ..key.clone()
            });
        });
    }

    pub(crate) fn change_keys(&mut self, change: impl FnOnce(&mut ClusterKeys)) {
        change(Arc::make_mut(&mut self.keys));
        self.update_bundle_version();
    }

    fn update_bundle_version(&mut self) {
        self.bundle_version = self.compute_bundle_version();
    }

    fn compute_bundle_version(&self) -> u64 {
        if !self.is_seeded() {
            return 0;
        }
        let unversioned = v1::TrustBundle {
            version: 0,
            ..self.trust_bundle()
        };
        let hash = sha256(&unversioned.encode_to_vec());
        u64::from_le_bytes(*hash.first_chunk().expect("a hash has 32 bytes")).max(1)
    }

    pub(crate) fn load(tables: &Tables) -> Self {
        let mut state = Self {
            keys: tables.get(CLUSTER_KEYS, &()).unwrap_or_default(),
            tokens: tables.load_map(TOKENS),
            credentials: tables.load_map(CREDENTIALS),
            access_keys: tables.load_map(ACCESS_KEYS),
            revoked: tables.load_map(REVOKED_CREDENTIALS),
            bundle_version: 0,
        };
        state.update_bundle_version();
        state
    }

    pub(crate) fn save(&self, saved: &Self, tables: &mut Tables) {
        if self.keys != saved.keys {
            tables.put(CLUSTER_KEYS, &(), &self.keys);
        }
        tables.save_map(TOKENS, &saved.tokens, &self.tokens);
        tables.save_map(CREDENTIALS, &saved.credentials, &self.credentials);
        tables.save_map(ACCESS_KEYS, &saved.access_keys, &self.access_keys);
        tables.save_map(REVOKED_CREDENTIALS, &saved.revoked, &self.revoked);
    }

    /// Returns the violated invariants.
    #[cfg(feature = "test-support")]
    pub(crate) fn violations(&self) -> Vec<String> {
        let mut violations = Vec::new();
        if !self.keys.is_valid() && *self != Self::default() {
            violations.push("the security state lacks keys or has too many".to_owned());
        }
        if self.bundle_version != self.compute_bundle_version() {
            violations.push("the version of the trust bundle is stale".to_owned());
        }
        violations
    }
}
