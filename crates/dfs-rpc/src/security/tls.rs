//! The TLS 1.3 handshake of both sides.
//!
//! A server completes the handshake even if the client's certificate is absent or not trusted. Such
//! a client can only call `Join` and `CheckJoin`, and also `Refresh` if its certificate has merely
//! expired. Every other RPC fails with an error that says what is wrong with the certificate, which
//! a TLS alert could not.
//!
//! A storage node that runs with `--data-encryption off` selects an application protocol whose name
//! ends in `cleartext`. Both sides are authenticated as usual, and then leave TLS: the server sends
//! one encrypted byte, the client responds with one clear byte, and the rest is clear text. The
//! exchange ensures that neither side has clear text in the buffer of its TLS session.

use std::{
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use dfs_proto::status::RpcError;
use dfs_types::{ErrorCode, credential::Role};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, OtherError,
    ServerConfig, SignatureScheme,
    client::{
        ResolvesClientCert, Resumption,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    crypto::verify_tls13_signature,
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::{
        ClientHello, ResolvesServerCert,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
    sign::CertifiedKey,
    version::TLS13,
};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader, ReadBuf};
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

use super::{
    ConnectionCutoff, Credentials, PeerIdentity,
    certificate::{Fingerprint, fingerprint},
    provider::provider,
    trust::{AuthenticationError, TrustStore},
    wall_clock_ns,
};
use crate::platform::{ByteStream, Socket};

/// Starts the message of an `Unauthenticated` error that this side, not the server, has raised.
pub(crate) const UNTRUSTED_SERVER: &str = "cannot trust the";

/// The protocol that follows the handshake.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Protocol {
    Grpc,
    /// See [`FramedConnection`](crate::transport::FramedConnection).
    Framed,
}

impl Protocol {
    /// Returns the name that is negotiated by ALPN.
    fn name(self, encryption: DataEncryption) -> &'static [u8] {
        match (self, encryption) {
            (Self::Grpc, DataEncryption::On) => b"h2",
            (Self::Grpc, DataEncryption::Off) => b"dfs-cleartext",
            (Self::Framed, DataEncryption::On) => b"dfs-framed",
            (Self::Framed, DataEncryption::Off) => b"dfs-framed-cleartext",
        }
    }

    /// Returns the names of the protocol that `encryption` allows, in order of preference.
    fn names(self, encryption: DataEncryption) -> impl Iterator<Item = Vec<u8>> {
        let cleartext = (encryption == DataEncryption::Off).then(|| self.name(encryption));
        let names = cleartext.into_iter().chain([self.name(DataEncryption::On)]);
        names.map(<[u8]>::to_vec)
    }
}

/// Bytes read from the socket at once. rustls would make a system call for every 16 KiB record.
const READ_BUFFER_BYTES: usize = 64 << 10;
/// Bytes encrypted at once, and therefore written to the socket at once.
const WRITE_BUFFER_BYTES: usize = 128 << 10;

/// Whether the connections to a storage node stay encrypted after their authentication.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, strum::Display, strum::EnumString)]
#[strum(serialize_all = "lowercase")]
pub enum DataEncryption {
    /// Everything is encrypted.
    #[default]
    On,
    /// Chunks travel in clear text, without protection against tampering.
    Off,
}

/// A connection after the handshake.
pub(crate) enum SecuredStream {
    Encrypted(Box<TlsStream<BufReader<Socket>>>),
    Cleartext(Socket),
}

impl SecuredStream {
    fn io(&mut self) -> Pin<&mut dyn ByteStream> {
        Pin::new(match self {
            Self::Encrypted(stream) => &mut **stream,
            Self::Cleartext(socket) => &mut **socket,
        })
    }
}

impl AsyncRead for SecuredStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.io().poll_read(cx, buf) {
            // A process that exits sends no `close_notify`. HTTP/2 detects truncation by itself.
            Poll::Ready(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => {
                Poll::Ready(Ok(()))
            }
            other => other,
        }
    }
}

impl AsyncWrite for SecuredStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.io().poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.io().poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        match self {
            Self::Encrypted(stream) => stream.is_write_vectored(),
            Self::Cleartext(socket) => socket.is_write_vectored(),
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.io().poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.io().poll_shutdown(cx)
    }
}

/// The client side of the handshake: the identity that is presented, and the role that the server
/// must have.
#[derive(Clone, Debug)]
pub struct Dialer {
    identity: ClientIdentity,
    server_role: Role,
}

#[derive(Clone, Debug)]
enum ClientIdentity {
    Member(Credentials),
    /// A machine that has not joined yet. It trusts the authority that its token names.
    Anonymous(Fingerprint),
}

/// An outgoing handshake has failed.
#[derive(Debug)]
pub(crate) enum HandshakeError {
    /// The server is not trusted.
    Rejected(RpcError),
    Io(io::Error),
}

impl Dialer {
    /// Connects to metadata nodes.
    #[must_use]
    pub fn to_meta(credentials: &Credentials) -> Self {
        Self {
            identity: ClientIdentity::Member(credentials.clone()),
            server_role: Role::Meta,
        }
    }

    /// Connects to storage nodes.
    #[must_use]
    pub fn to_storage(credentials: &Credentials) -> Self {
        Self {
            identity: ClientIdentity::Member(credentials.clone()),
            server_role: Role::Storage,
        }
    }

    /// Connects without a certificate to servers with `server_role` that `authority` has certified.
    #[must_use]
    pub fn anonymous(authority: Fingerprint, server_role: Role) -> Self {
        Self {
            identity: ClientIdentity::Anonymous(authority),
            server_role,
        }
    }

    /// Authenticates the server. `cutoff` is triggered if it is revoked later.
    pub(crate) async fn handshake(
        &self,
        socket: Socket,
        protocol: Protocol,
        cutoff: &Arc<ConnectionCutoff>,
    ) -> Result<SecuredStream, HandshakeError> {
        let verifier = Arc::new(ServerVerifier {
            dialer: self.clone(),
            verified: parking_lot::Mutex::default(),
        });
        let builder = ClientConfig::builder_with_provider(provider().clone())
            .with_protocol_versions(&[&TLS13])
            .expect("the provider supports TLS 1.3")
            .dangerous()
            .with_custom_certificate_verifier(verifier.clone());
        let mut config = match &self.identity {
            ClientIdentity::Member(credentials) => builder
                .with_client_cert_resolver(Arc::new(CertificateResolver(credentials.clone()))),
            ClientIdentity::Anonymous(_) => builder.with_no_client_auth(),
        };
        config.resumption = Resumption::disabled();
        config.enable_sni = false;
        let weakest = match self.server_role {
            Role::Storage => DataEncryption::Off,
            Role::Meta | Role::Client | Role::Admin | Role::S3 | Role::Mirror => DataEncryption::On,
        };
        config.alpn_protocols = protocol.names(weakest).collect();
        let name = ServerName::try_from("dfs").expect("a valid DNS name");
        let socket = BufReader::with_capacity(READ_BUFFER_BYTES, socket);
        let connected = TlsConnector::from(Arc::new(config))
            .connect(name, socket)
            .await;
        let verdict = verifier.verified.lock().take();
        let server = verdict.transpose().map_err(HandshakeError::Rejected)?;
        let mut stream = connected.map_err(HandshakeError::Io)?;
        if let (ClientIdentity::Member(credentials), Some(server)) = (&self.identity, server) {
            credentials.supervise(Arc::new(server), cutoff);
        }

        let (_, session) = stream.get_mut();
        session.set_buffer_limit(Some(WRITE_BUFFER_BYTES));
        if session.alpn_protocol() != Some(protocol.name(DataEncryption::Off)) {
            return Ok(SecuredStream::Encrypted(Box::new(stream.into())));
        }
        stream.read_u8().await.map_err(HandshakeError::Io)?;
        let mut socket = stream.into_inner().0.into_inner();
        socket.write_u8(0).await.map_err(HandshakeError::Io)?;
        Ok(SecuredStream::Cleartext(socket))
    }

    fn authenticate(&self, presented: &[CertificateDer<'_>]) -> Result<PeerIdentity, RpcError> {
        let untrusted = |reason: String| {
            let message = format!("{UNTRUSTED_SERVER} {} node: {reason}", self.server_role);
            RpcError::new(ErrorCode::Unauthenticated, message)
        };
        let server = match &self.identity {
            ClientIdentity::Member(credentials) => credentials.authenticate(presented),
            ClientIdentity::Anonymous(pinned) => {
                let authority = presented.iter().find(|der| fingerprint(der) == *pinned);
                let trust = authority.and_then(|der| TrustStore::new([der.as_ref()], &[]).ok());
                let trust = trust.ok_or_else(|| {
                    untrusted(
                        "the token is from another cluster, or its certificate authority has been \
                         retired; create a new token with `dfsctl token create`"
                            .to_owned(),
                    )
                })?;
                trust.authenticate(presented, wall_clock_ns())
            }
        };
        let server = server.map_err(|error| untrusted(error.to_string()))?;
        if server.credential.role != self.server_role {
            let found = &server.credential;
            return Err(untrusted(format!("it is {found}; check the address")));
        }
        Ok(server)
    }
}

/// Presents the certificates that are current at the moment when they are sent. A handshake can
/// stall for seconds, and the authority of the certificates from the start of the handshake may
/// have been retired by then.
#[derive(Debug)]
struct CertificateResolver(Credentials);

impl ResolvesClientCert for CertificateResolver {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.0.certified_key())
    }

    fn has_certs(&self) -> bool {
        true
    }
}

impl ResolvesServerCert for CertificateResolver {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.0.certified_key())
    }
}

/// Verifies the server of one handshake, and keeps the result.
#[derive(Debug)]
struct ServerVerifier {
    dialer: Dialer,
    verified: parking_lot::Mutex<Option<Result<PeerIdentity, RpcError>>>,
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let presented = [std::slice::from_ref(end_entity), intermediates].concat();
        let verdict = self.dialer.authenticate(&presented);
        let result = match &verdict {
            Ok(_) => Ok(ServerCertVerified::assertion()),
            Err(error) => Err(CertificateError::Other(OtherError(Arc::new(error.clone()))).into()),
        };
        *self.verified.lock() = Some(verdict);
        result
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(rustls::PeerIncompatible::Tls12NotOffered.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &provider().signature_verification_algorithms;
        verify_tls13_signature(message, certificate, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        let algorithms = &provider().signature_verification_algorithms;
        algorithms.supported_schemes()
    }
}

/// The result of the server side of a handshake.
pub(crate) struct AcceptedStream {
    pub(crate) stream: SecuredStream,
    pub(crate) protocol: Protocol,
    /// The client's identity, or the reason why it has none.
    pub(crate) client: Result<Arc<PeerIdentity>, AuthenticationError>,
}

/// Performs the server side of the handshake, for one of `protocols`. `cutoff` is triggered if the
/// client is revoked later.
pub(crate) async fn accept(
    socket: Socket,
    credentials: &Credentials,
    protocols: &[Protocol],
    encryption: DataEncryption,
    cutoff: &Arc<ConnectionCutoff>,
) -> io::Result<AcceptedStream> {
    let mut config = ServerConfig::builder_with_provider(provider().clone())
        .with_protocol_versions(&[&TLS13])
        .expect("the provider supports TLS 1.3")
        .with_client_cert_verifier(Arc::new(KeyPossessionVerifier))
        .with_cert_resolver(Arc::new(CertificateResolver(credentials.clone())));
    // A resumed session would skip the verification of the certificates.
    config.send_tls13_tickets = 0;
    config.session_storage = Arc::new(rustls::server::NoServerSessionStorage {});
    config.alpn_protocols = protocols
        .iter()
        .flat_map(|protocol| protocol.names(encryption))
        .collect();
    let socket = BufReader::with_capacity(READ_BUFFER_BYTES, socket);
    let mut stream = TlsAcceptor::from(Arc::new(config)).accept(socket).await?;

    let (_, session) = stream.get_mut();
    session.set_buffer_limit(Some(WRITE_BUFFER_BYTES));
    let presented = session.peer_certificates().unwrap_or_default();
    let client = credentials.authenticate(presented).map(Arc::new);
    if let Ok(client) = &client {
        credentials.supervise(client.clone(), cutoff);
    }
    let negotiated = session.alpn_protocol().unwrap_or_default();
    let is_framed = Protocol::Framed
        .names(encryption)
        .any(|name| name == negotiated);
    let protocol = if is_framed {
        Protocol::Framed
    } else {
        Protocol::Grpc
    };
    let stream = if negotiated == protocol.name(DataEncryption::Off) {
        stream.write_u8(0).await?;
        stream.flush().await?;
        let mut socket = stream.into_inner().0.into_inner();
        socket.read_u8().await?;
        SecuredStream::Cleartext(socket)
    } else {
        SecuredStream::Encrypted(Box::new(stream.into()))
    };
    Ok(AcceptedStream {
        stream,
        protocol,
        client,
    })
}

/// Verifies only that the client has the key of its first certificate. [`accept`] verifies the
/// certificates after the handshake.
#[derive(Debug)]
struct KeyPossessionVerifier;

impl ClientCertVerifier for KeyPossessionVerifier {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(rustls::PeerIncompatible::Tls12NotOffered.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &provider().signature_verification_algorithms;
        verify_tls13_signature(message, certificate, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        let algorithms = &provider().signature_verification_algorithms;
        algorithms.supported_schemes()
    }
}
