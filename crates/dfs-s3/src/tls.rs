//! The certificate for HTTPS, which is renewed while the gateway runs.

use std::{
    convert::Infallible,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use dfs_admin_client::AdminClient;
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

use crate::config::Config;

/// Interval at which the operator's files are read, and at which a failed renewal is repeated.
const RELOAD_INTERVAL: Duration = Duration::from_secs(60);
/// Interval at which the gateway checks whether the authority that signs its certificate has been retired.
const AUTHORITY_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The gateway has no usable certificate.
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

#[derive(Clone, Debug)]
enum CertificateSource {
    Files { chain: PathBuf, key: PathBuf },
    Cluster { names: Vec<String> },
}

impl CertificateSource {
    /// Returns the certificate, and the time until it is to be obtained again.
    async fn obtain(&self, gateway: &Client) -> Result<(CertifiedKey, Duration), CertificateError> {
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
                    AdminClient::new(gateway).certify_host(&key, names).await?;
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

/// Unlike the cluster's own connections, these serve clients of any kind, so all algorithms are offered.
#[expect(
    deprecated,
    reason = "ring has no post-quantum key exchange, but the alternative is a large C library"
)]
fn provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}

/// The current certificate of the gateway.
#[derive(Debug)]
pub(crate) struct HostCertificate {
    source: CertificateSource,
    current: RwLock<Arc<CertifiedKey>>,
    renewal_interval: Duration,
}

impl HostCertificate {
    /// Obtains the first certificate. Returns `None` if `config` selects plain HTTP.
    pub(crate) async fn obtain(
        config: &Config,
        gateway: &Client,
    ) -> Result<Option<Arc<Self>>, CertificateError> {
        let source = match (config.tls_cert.clone(), config.tls_key.clone()) {
            (Some(chain), Some(key)) => CertificateSource::Files { chain, key },
            _ if config.tls_name.is_empty() => return Ok(None),
            _ => CertificateSource::Cluster {
                names: config.tls_name.clone(),
            },
        };
        let (certified, renewal_interval) = source.obtain(gateway).await?;
        Ok(Some(Arc::new(Self {
            source,
            current: RwLock::new(Arc::new(certified)),
            renewal_interval,
        })))
    }

    pub(crate) fn acceptor(self: Arc<Self>) -> Result<TlsAcceptor, CertificateError> {
        let config = ServerConfig::builder_with_provider(Arc::new(provider()))
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_cert_resolver(self);
        Ok(Arc::new(config).into())
    }

    pub(crate) async fn keep_fresh(&self, gateway: &Client) -> Infallible {
        let mut pause = self.renewal_interval;
        // The oldest authority signs, so that clients can get the new one before the certificate changes.
        let oldest_authority = || {
            gateway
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
            pause = match self.source.obtain(gateway).await {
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
