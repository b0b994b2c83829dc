//! The authenticated peer of a connection.

use std::{
    fmt,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll},
};

use dfs_proto::status::RpcError;
use dfs_types::{ErrorCode, credential::Credential};
use futures::task::AtomicWaker;

use super::{AuthenticationError, Fingerprint};

/// The verified content of a peer's certificates.
#[derive(Debug)]
pub(crate) struct PeerIdentity {
    pub(crate) credential: Credential,
    /// SubjectPublicKeyInfo, DER.
    pub(crate) public_key: Vec<u8>,
    pub(crate) expires_ns: i64,
    /// The trusted authorities that have signed one of the certificates.
    pub(crate) signed_by: Vec<Fingerprint>,
}

/// Closes a connection from outside of its task.
#[derive(Debug, Default)]
pub(crate) struct ConnectionCutoff {
    is_cut: AtomicBool,
    waker: AtomicWaker,
}

impl ConnectionCutoff {
    pub(crate) fn cut(&self) {
        self.is_cut.store(true, Ordering::Release);
        self.waker.wake();
    }

    /// Completes once the connection must close. Wakes only the task that polled last.
    pub(crate) fn poll_cut(&self, cx: &Context<'_>) -> Poll<()> {
        self.waker.register(cx.waker());
        if self.is_cut.load(Ordering::Acquire) {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    }
}

/// The authenticated sender of a request. It is in the extensions of every request that has been
/// authorized against the [RPC table](dfs_proto::rpc_table), which lists who may call each RPC. The
/// exception is a `Join` or `CheckJoin` request from a peer without a valid certificate. Cloning is
/// cheap.
#[derive(Clone, Debug)]
pub struct Caller {
    identity: Arc<PeerIdentity>,
    address: Option<SocketAddr>,
    /// Whether the certificate had expired at the handshake. Later expiry does not matter.
    was_expired: bool,
}

impl Caller {
    pub(crate) fn new(identity: Arc<PeerIdentity>, address: Option<SocketAddr>) -> Self {
        Self {
            identity,
            address,
            was_expired: false,
        }
    }

    /// Creates a caller whose certificate has expired, and which may only call `Refresh`.
    pub(crate) fn expired(identity: Arc<PeerIdentity>, address: Option<SocketAddr>) -> Self {
        Self {
            identity,
            address,
            was_expired: true,
        }
    }

    /// Checks the expiry of the caller's certificate. The handler of `Refresh` calls this, because
    /// that is the only RPC for which the transport accepts an expired certificate.
    ///
    /// # Errors
    /// `Unauthenticated` if the certificate had expired at the handshake, and did so before
    /// `cutoff_ns`, in nanoseconds since the Unix epoch.
    pub fn check_expiry(&self, cutoff_ns: i64) -> Result<(), RpcError> {
        if self.was_expired && self.identity.expires_ns < cutoff_ns {
            let peer = self.identity.clone();
            return Err(AuthenticationError::Expired { peer }.into());
        }
        Ok(())
    }

    /// Returns the caller of the request that has these extensions.
    ///
    /// # Errors
    /// The request was anonymous.
    pub fn of(extensions: &http::Extensions) -> Result<Self, RpcError> {
        let caller = extensions.get::<Self>().cloned();
        caller.ok_or_else(|| ErrorCode::Unauthenticated.into())
    }

    /// Returns the subject of the caller's certificate.
    #[must_use]
    pub fn credential(&self) -> &Credential {
        &self.identity.credential
    }

    /// Returns the caller's SubjectPublicKeyInfo (DER).
    #[must_use]
    pub fn public_key(&self) -> &[u8] {
        &self.identity.public_key
    }

    /// Returns the source address of the connection; `None` on a simulated network.
    #[must_use]
    pub fn address(&self) -> Option<SocketAddr> {
        self.address
    }
}

impl fmt::Display for Caller {
    /// Formats the caller as in `admin alice (3f2a9c1e07b4) from 10.0.0.7`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.credential().fmt(f)?;
        match self.address {
            Some(address) => write!(f, " from {}", address.ip()),
            None => Ok(()),
        }
    }
}
