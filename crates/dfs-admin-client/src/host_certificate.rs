//! The certificate of an HTTPS server, such as the S3 gateway or the web console. It is renewed
//! while the server runs.

use std::{
    convert::Infallible,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use dfs_client::Client;
use dfs_rpc::security::{AuthorityError, PrivateKey};
use parking_lot::RwLock;
use rustls::{
    ServerConfig,
    crypto::CryptoProvider,
    pki_types::{
        CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer,
        pem::{self, PemObject as _},
    },
    server::{ClientHello, ResolvesServerCert},
    sign::CertifiedKey,
};
use tokio::time::Instant;
use tokio_rustls::TlsAcceptor;

use crate::AdminClient;

/// Interval at which the operator's files are read, and at which a failed renewal is repeated.
const RELOAD_INTERVAL: Duration = Duration::from_secs(60);
/// Interval at which the server checks whether the authority that signs its certificate has been
/// retired.
const AUTHORITY_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The server has no usable certificate.
#[derive(Debug, thiserror::Error)]
pub enum CertificateError {
    /// A file of the operator is unreadable or not in PEM format.
    #[error("cannot read {path}: {source}")]
    File {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: pem::Error,
    },
    /// The key is unsupported, or does not belong to the certificate.
    #[error("cannot use the certificate and its key: {0}")]
    Tls(#[from] rustls::Error),
    /// No key could be generated.
    #[error(transparent)]
    Key(#[from] AuthorityError),
    /// The cluster has not issued a certificate.
    #[error(transparent)]
    Cluster(#[from] dfs_client::Error),
}

/// Where a server gets its certificate.
#[derive(Clone, Debug)]
pub enum CertificateSource {
    /// The operator's own files, in PEM format.
    Files {
        /// The server's certificate, followed by those of intermediate authorities.
        chain: PathBuf,
        /// Its private key.
        key: PathBuf,
    },
    /// The cluster's authority, which needs a credential with the role s3 or admin.
    Cluster {
        /// The host names and IP addresses of the server.
        names: Vec<String>,
    },
}

impl CertificateSource {
    /// Selects the source from the options `--tls-cert`, `--tls-key` and `--tls-name`. Returns
    /// `None` for plain HTTP.
    #[must_use]
    pub fn from_options(
        chain: Option<&Path>,
        key: Option<&Path>,
        names: &[String],
    ) -> Option<Self> {
        match (chain, key) {
            (Some(chain), Some(key)) => Some(Self::Files {
                chain: chain.to_owned(),
                key: key.to_owned(),
            }),
            _ if names.is_empty() => None,
            _ => Some(Self::Cluster {
                names: names.to_vec(),
            }),
        }
    }

    /// Returns the certificate, and the time until it is to be obtained again.
    async fn obtain(&self, client: &Client) -> Result<(CertifiedKey, Duration), CertificateError> {
        match self {
            Self::Files { chain, key } => {
                let chain =
                    parse_file(chain, |text| CertificateDer::pem_slice_iter(text).collect())
                        .await?;
                let key = parse_file(key, PrivateKeyDer::from_pem_slice).await?;
                Ok((
                    CertifiedKey::from_der(chain, key, &provider())?,
                    RELOAD_INTERVAL,
                ))
            }
            Self::Cluster { names } => {
                let key = PrivateKey::generate()?;
                let (certificate, lifetime) =
                    AdminClient::new(client).certify_host(&key, names).await?;
                let key = PrivatePkcs8KeyDer::from(key.der().to_vec());
                let certified =
                    CertifiedKey::from_der(vec![certificate.into()], key.into(), &provider())?;
                Ok((certified, lifetime / 3))
            }
        }
    }
}

async fn parse_file<T>(
    path: &Path,
    parse: impl FnOnce(&[u8]) -> Result<T, pem::Error>,
) -> Result<T, CertificateError> {
    let text = tokio::fs::read(path).await.map_err(pem::Error::Io);
    text.and_then(|text| parse(&text))
        .map_err(|source| CertificateError::File {
            path: path.to_owned(),
            source,
        })
}

/// Returns a provider with all of its algorithms enabled. Unlike the cluster's internal
/// connections, an HTTPS server must accept clients of any kind.
#[expect(
    deprecated,
    reason = "ring has no post-quantum key exchange, but the alternative is a large C library"
)]
fn provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}

/// The current certificate of a server.
#[derive(Debug)]
pub struct HostCertificate {
    source: CertificateSource,
    current: RwLock<Arc<CertifiedKey>>,
    renewal_interval: Duration,
}

impl HostCertificate {
    /// Obtains the first certificate.
    ///
    /// # Errors
    /// The files are unusable, or the cluster has not issued a certificate within the deadline.
    pub async fn obtain(
        source: CertificateSource,
        client: &Client,
    ) -> Result<Arc<Self>, CertificateError> {
        let (certified, renewal_interval) = source.obtain(client).await?;
        Ok(Arc::new(Self {
            source,
            current: RwLock::new(Arc::new(certified)),
            renewal_interval,
        }))
    }

    /// Returns an acceptor that presents the current certificate in each handshake.
    ///
    /// # Errors
    /// The TLS library supports no safe protocol version.
    pub fn acceptor(self: Arc<Self>) -> Result<TlsAcceptor, CertificateError> {
        let config = ServerConfig::builder_with_provider(Arc::new(provider()))
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_cert_resolver(self);
        Ok(Arc::new(config).into())
    }

    /// Renews the certificate until the future is dropped. After a failure, the previous one stays
    /// in use.
    pub async fn keep_fresh(&self, client: &Client) -> Infallible {
        let mut pause = self.renewal_interval;
        // While the cluster replaces its certificate authority, the oldest authority signs host
        // certificates, so that clients have time to trust the new authority. When the oldest
        // authority is retired, the certificate must be renewed at once.
        let oldest_authority = || {
            client
                .options()
                .credentials
                .trust_bundle()
                .authorities
                .into_iter()
                .next()
        };
        let mut signer = oldest_authority();
        loop {
            let due = Instant::now() + pause;
            while Instant::now() < due && oldest_authority() == signer {
                tokio::time::sleep(AUTHORITY_CHECK_INTERVAL).await;
            }
            signer = oldest_authority();
            pause = match self.source.obtain(client).await {
                Ok((certified, renewal_interval)) => {
                    *self.current.write() = Arc::new(certified);
                    renewal_interval
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot renew the host certificate; the previous one stays in use");
                    pause.min(RELOAD_INTERVAL)
                }
            };
        }
    }
}

impl ResolvesServerCert for HostCertificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(&self.current.read()))
    }
}
