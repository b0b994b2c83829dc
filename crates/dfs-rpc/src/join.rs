//! Join tokens, and their exchange for credentials.

use std::{fmt, io, num::NonZeroU64, str::FromStr, time::Duration};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use bytes::Bytes;
use dfs_proto::{
    convert::security::{role, role_to_wire},
    status::RpcError,
    v1,
};
use dfs_types::{ErrorCode, checksum::sha256, credential::Role};
use prost::Message as _;
use rcgen::{KeyPair, PublicKeyData as _};
use tokio::{
    io::AsyncReadExt as _,
    net::TcpStream,
    time::{Instant, timeout_at},
};

use crate::{
    backoff::BackoffPolicy,
    leader::{LeaderClient, LeaderOptions},
    security::{Credentials, Dialer, Fingerprint},
    transport::check_address,
};

/// The start of every token, which makes a leaked one easy to search for.
pub const TOKEN_PREFIX: &str = "dfs1-";
/// Length of the checksum that detects a token that was copied incompletely.
const CHECKSUM_BYTES: usize = 4;
const RPC_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum duration of a [`probe`]. The leader runs a probe while it handles `CheckJoin`, so this
/// must be below `RPC_TIMEOUT`.
pub const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
const BACKOFF: BackoffPolicy = BackoffPolicy {
    initial: Duration::from_millis(100),
    max: Duration::from_secs(1),
};

/// The text is not a join token. The message does not repeat the text, which may contain most of a
/// valid secret.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "cannot use the token: it is incomplete or mistyped; copy the whole line that `dfsctl token \
     create` prints, starting with {TOKEN_PREFIX}"
)]
pub struct MalformedToken;

/// The secret of a join token. The cluster stores only its hash.
#[derive(Clone, PartialEq, Eq)]
pub struct TokenSecret([u8; 16]);

impl TokenSecret {
    /// Generates a secret.
    #[must_use]
    pub fn random() -> Self {
        Self(rand::random())
    }

    /// Wraps a secret that was derived from a key. The bytes must be unpredictable.
    #[must_use]
    pub fn from_bytes(bytes: [u8; 16]) -> Self {
        Self(bytes)
    }

    /// Returns the value of [`v1::TokenRecord::secret_sha256`].
    #[must_use]
    pub fn sha256(&self) -> [u8; 32] {
        sha256(&self.0)
    }
}

impl fmt::Debug for TokenSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TokenSecret(..)")
    }
}

/// Everything that a machine needs to join a cluster, as one line of text.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct JoinToken {
    /// `host:port` of the metadata nodes.
    pub meta_addresses: Vec<String>,
    /// The certificate authority that must have signed the certificates of these nodes.
    pub authority: Fingerprint,
    /// Proves to the cluster that an administrator has authorized the join.
    pub secret: TokenSecret,
    /// The role that the token grants. The cluster ignores this field, and uses its own record of
    /// the token.
    pub role: Role,
}

impl JoinToken {
    /// Returns the text of the token. This is not `Display`, so that it is not logged by accident.
    #[must_use]
    pub fn reveal(&self) -> String {
        let wire = v1::JoinToken {
            meta_addresses: self.meta_addresses.clone(),
            authority_fingerprint: Bytes::copy_from_slice(&self.authority),
            secret: Bytes::copy_from_slice(&self.secret.0),
            role: role_to_wire(self.role),
        };
        let mut bytes = wire.encode_to_vec();
        let checksum = sha256(&bytes);
        bytes.extend_from_slice(&checksum[..CHECKSUM_BYTES]);
        format!("{TOKEN_PREFIX}{}", URL_SAFE_NO_PAD.encode(bytes))
    }

    /// Generates a key and has the cluster certify it under `name`. The result is not saved yet.
    ///
    /// # Errors
    /// `Unauthenticated` if the token is unknown, expired, revoked or from another cluster;
    /// otherwise no leader responded within `timeout`.
    pub async fn join(&self, name: &str, timeout: Duration) -> Result<Credentials, RpcError> {
        Ok(self.enroll(None, name, timeout).await?.credentials)
    }

    /// Like [`JoinToken::join`], but keeps the key of `existing` unless it is revoked, or the
    /// cluster knows it with another name, role or scope. Processes that use it then keep their
    /// sessions.
    ///
    /// # Errors
    /// Same as [`JoinToken::join`].
    pub async fn rejoin(
        &self,
        existing: &Credentials,
        name: &str,
        timeout: Duration,
    ) -> Result<Credentials, RpcError> {
        let enrollment = self.enroll(Some(existing), name, timeout).await?;
        Ok(enrollment.credentials)
    }

    /// Does [`JoinToken::rejoin`] if there are `existing` credentials, and otherwise
    /// [`JoinToken::join`]. Returns everything that the cluster has assigned.
    ///
    /// # Errors
    /// Same as [`JoinToken::join`].
    pub async fn enroll(
        &self,
        existing: Option<&Credentials>,
        name: &str,
        timeout: Duration,
    ) -> Result<Enrollment, RpcError> {
        if let Some(existing) = existing
            && existing.credential().role == self.role
            && existing
                .trust_bundle()
                .authorities
                .iter()
                .any(|authority| sha256(&authority.certificate) == self.authority)
            && let Ok(key) = KeyPair::try_from(existing.private_key())
        {
            match self.certify(&key, name, timeout).await {
                Err(error) if error.code == ErrorCode::Unauthenticated => {}
                result => return result,
            }
        }
        let key = crate::security::generate_key().map_err(|error| {
            RpcError::new(ErrorCode::Io, format!("cannot generate a key: {error}"))
        })?;
        self.certify(&key, name, timeout).await
    }

    /// Asks the leader to check, before the join, that this machine could join the cluster as
    /// `request` describes it. Fills in the token's secret.
    ///
    /// # Errors
    /// Those of [`JoinToken::join`], or `AlreadyExists` if the name or the address belongs to
    /// another node. A metadata node of release 0.3.0 responds with `Unauthenticated` to a valid
    /// token too.
    pub async fn check(
        &self,
        request: v1::CheckJoinRequest,
        timeout: Duration,
    ) -> Result<v1::CheckJoinResponse, RpcError> {
        let request = v1::CheckJoinRequest {
            token_secret: Bytes::copy_from_slice(&self.secret.0),
            ..request
        };
        let leader = self.leader()?;
        Ok(leader.send(Instant::now() + timeout, &request).await?)
    }

    fn leader(&self) -> Result<LeaderClient, RpcError> {
        LeaderClient::new(
            &self.meta_addresses,
            Dialer::anonymous(self.authority, Role::Meta),
            LeaderOptions::new(RPC_TIMEOUT, BACKOFF),
        )
        .map_err(|error| RpcError::new(ErrorCode::InvalidArgument, error.to_string()))
    }

    async fn certify(
        &self,
        key: &KeyPair,
        name: &str,
        timeout: Duration,
    ) -> Result<Enrollment, RpcError> {
        let request = v1::JoinRequest {
            token_secret: Bytes::copy_from_slice(&self.secret.0),
            public_key: key.subject_public_key_info().into(),
            name: name.to_owned(),
        };
        let leader = self.leader()?;
        let response = leader.send(Instant::now() + timeout, &request).await?;
        let raft_id = NonZeroU64::new(response.raft_id);
        let credentials = Credentials::from_join(key.serialize_der(), response)
            .map_err(|error| RpcError::new(ErrorCode::Internal, error.to_string()))?;
        Ok(Enrollment {
            credentials,
            raft_id,
        })
    }
}

/// What the cluster assigns to a machine that joins it.
#[derive(Debug)]
pub struct Enrollment {
    /// The new credentials, which are not saved yet.
    pub credentials: Credentials,
    /// The Raft id of a metadata node. `None` for other roles, and from a leader of release 0.3.0.
    pub raft_id: Option<NonZeroU64>,
}

/// Connects to `address`, and checks that the listener there begins by sending `greeting`, which
/// may be empty. Sends nothing. Completes within [`PROBE_TIMEOUT`].
///
/// # Errors
/// The connection failed, or leads to another listener.
pub async fn probe(address: &str, greeting: &[u8]) -> io::Result<()> {
    let deadline = Instant::now() + PROBE_TIMEOUT;
    let mut stream = timeout_at(deadline, TcpStream::connect(address))
        .await
        .map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "the connection timed out"))??;
    let mut received = vec![0; greeting.len()];
    match timeout_at(deadline, stream.read_exact(&mut received)).await {
        Ok(Ok(_)) if received == greeting => Ok(()),
        _ => Err(io::Error::other(
            "the address leads to another machine or program",
        )),
    }
}

impl FromStr for JoinToken {
    type Err = MalformedToken;

    fn from_str(text: &str) -> Result<Self, MalformedToken> {
        let encoded = text.trim().strip_prefix(TOKEN_PREFIX);
        let bytes = encoded
            .and_then(|encoded| URL_SAFE_NO_PAD.decode(encoded).ok())
            .ok_or(MalformedToken)?;
        let (message, checksum) = bytes
            .split_last_chunk::<CHECKSUM_BYTES>()
            .ok_or(MalformedToken)?;
        if !sha256(message).starts_with(checksum) {
            return Err(MalformedToken);
        }
        let wire = v1::JoinToken::decode(message).map_err(|_| MalformedToken)?;
        for address in &wire.meta_addresses {
            check_address(address).map_err(|_| MalformedToken)?;
        }
        Ok(Self {
            authority: wire.authority_fingerprint[..]
                .try_into()
                .map_err(|_| MalformedToken)?,
            secret: TokenSecret(wire.secret[..].try_into().map_err(|_| MalformedToken)?),
            role: role(wire.role).map_err(|_| MalformedToken)?,
            meta_addresses: wire.meta_addresses,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_round_trips_and_damage_is_detected() {
        let token = JoinToken {
            meta_addresses: vec!["meta-1:4001".to_owned()],
            authority: [7; 32],
            secret: TokenSecret::random(),
            role: Role::Storage,
        };
        let text = token.reveal();
        assert_eq!(format!(" {text}\n").parse(), Ok(token));
        for length in 0..text.len() {
            assert_eq!(text[..length].parse::<JoinToken>(), Err(MalformedToken));
        }
    }
}
