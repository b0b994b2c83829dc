//! Accepts connections, and runs the periodic tasks of a gateway.

use std::{
    convert::Infallible,
    future::pending,
    io,
    net::SocketAddr,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use dfs_client::{Client, Credentials, CredentialsError, ErrorCode, Options};
use dfs_process::metrics::{self, register_collector};
use dfs_proto::status::RpcError;
use dfs_rpc::security::audit;
use dfs_types::credential::Role;
use http::{HeaderValue, Request, StatusCode, header};
use hyper::{
    body::{Body as _, Incoming},
    server::conn::http1,
    service::service_fn,
};
use hyper_util::rt::{TokioIo, TokioTimer};
use s3s::{
    Body, HttpError, HttpResponse, S3Error,
    config::{S3Config, StaticConfigProvider},
    host::{DomainError, SingleDomain},
    service::{S3Service, S3ServiceBuilder},
};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpListener, TcpSocket, TcpStream},
    sync::Semaphore,
    time::{sleep, timeout},
};
use tokio_rustls::TlsAcceptor;
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tower_http::timeout::TimeoutBody;

pub use crate::tls::CertificateError;
use crate::{
    access::{RequestGate, refuse_form_upload},
    config::Config,
    metrics::{OperationLabel, RequestMetrics},
    service::OperationTable,
    sessions::SessionTable,
    tls::HostCertificate,
};

/// Maximum number of connections. Further ones wait in the listen queue.
const CONNECTIONS_MAX: usize = 2048;
/// Maximum size of the read buffer and of the write buffer of a connection, in bytes.
const CONNECTION_BUFFER_BYTES: usize = 256 << 10;
/// Time in which a client must finish the handshake, and send the headers of its next request.
const HEADER_TIMEOUT: Duration = Duration::from_secs(30);
/// A connection is closed if its client neither sends nor accepts a part of a body for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum size of an XML body, which suffices for 10,000 parts or 1,000 keys, and of a signed chunk.
const BUFFERED_BODY_BYTES_MAX: usize = 4 << 20;
/// How long a shutdown waits for the requests in progress, and then for the sessions.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(4);
/// Pause after a failed accept, which usually means that the process is out of descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Interval at which the gateway checks that the cluster accepts it.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum interval between searches for abandoned uploads.
const EXPIRY_INTERVAL_MAX: Duration = Duration::from_secs(3600);

/// The gateway cannot start.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    /// The credentials file is unusable.
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    /// The metadata addresses are unusable.
    #[error(transparent)]
    Client(#[from] dfs_client::Error),
    /// There is no certificate for HTTPS.
    #[error(transparent)]
    Certificate(#[from] CertificateError),
    /// `--domain` is malformed.
    #[error("cannot use --domain: {0}")]
    Domain(#[from] DomainError),
    /// The address is in use or not local.
    #[error("cannot listen on {address}: {source}; choose another address with --listen")]
    Listen {
        /// The value of `--listen`.
        address: SocketAddr,
        /// The error of the system call.
        source: io::Error,
    },
}

/// Serves requests until `stop` completes.
///
/// # Errors
/// The gateway cannot start. An outage of the cluster only makes requests fail.
pub async fn serve(config: &Config, stop: impl Future<Output = ()>) -> Result<(), ServerError> {
    let mut stop = pin!(stop);
    let credentials = Credentials::load_for(Role::S3, &config.credentials)?;
    let meta = if config.meta.is_empty() {
        credentials.meta_addresses()
    } else {
        config.meta.clone()
    };
    let options = Options {
        description: format!("dfs-s3 at {}, pid {}", config.listen, std::process::id()),
        deadline: config.deadline.0,
        memory_bytes: config.memory.0,
        ..Options::new(meta, credentials)
    };
    let gateway = Client::connect_lazy(options).await?;
    let certificate = tokio::select! {
        certificate = HostCertificate::obtain(config, &gateway) => certificate?,
        () = &mut stop => return Ok(()),
    };
    let sessions = Arc::new(SessionTable::new(gateway.clone()));
    let mut registry = metrics::registry();
    let server = Arc::new(HttpServer {
        service: build_service(config, &sessions)?,
        tls: certificate
            .clone()
            .map(HostCertificate::acceptor)
            .transpose()?,
        metrics: RequestMetrics::new(&mut registry),
        connections: TaskTracker::new(),
        stopping: CancellationToken::new(),
    });
    let address = config.listen;
    let listener = listen(address).map_err(|source| ServerError::Listen { address, source })?;
    let scheme = if server.tls.is_some() {
        "https"
    } else {
        "http"
    };
    tracing::info!("serving S3 at {scheme}://{address}");

    let is_ready = Arc::new(AtomicBool::new(false));
    let serve_metrics = async {
        let Some(address) = config.metrics_listen else {
            return pending().await;
        };
        let (server, sessions, is_ready) = (server.clone(), sessions.clone(), is_ready.clone());
        register_collector(&mut registry, move |writer| {
            writer.gauge(
                "dfs_s3_connections",
                "Open connections",
                server.connections.len() as u64,
            );
            writer.gauge(
                "dfs_s3_access_keys",
                "Access keys that were used recently",
                sessions.len() as u64,
            );
        });
        let readiness = move || match is_ready.load(Ordering::Relaxed) {
            true => Ok(()),
            false => {
                Err("the metadata leader does not respond, or rejects the gateway's credential")
            }
        };
        metrics::serve_with_probes(address, registry, readiness, pending()).await;
        pending::<Infallible>().await
    };
    let renew_certificate = async {
        match &certificate {
            Some(certificate) => certificate.keep_fresh(&gateway).await,
            None => pending().await,
        }
    };
    tokio::select! {
        () = stop => {}
        never = server.accept(listener) => match never {},
        never = serve_metrics => match never {},
        never = renew_certificate => match never {},
        never = probe(&gateway, &sessions, &is_ready) => match never {},
        never = expire_uploads(&sessions, config.upload_expiry.0) => match never {},
    }

    tracing::info!("the gateway is shutting down");
    server.stopping.cancel();
    server.connections.close();
    if timeout(SHUTDOWN_TIMEOUT, server.connections.wait())
        .await
        .is_err()
    {
        tracing::warn!(count = server.connections.len(), "requests are cut off");
    }
    // A session that is not closed expires.
    drop(timeout(SHUTDOWN_TIMEOUT, sessions.close()).await);
    Ok(())
}

fn build_service(config: &Config, sessions: &Arc<SessionTable>) -> Result<S3Service, DomainError> {
    let mut limits = S3Config::default();
    limits.xml_max_body_size = BUFFERED_BODY_BYTES_MAX;
    limits.aws_chunked_stream_max_chunk_size = BUFFERED_BODY_BYTES_MAX;
    // Forms never reach s3s, because of `refuse_form_upload`. These limits are a second barrier.
    limits.allow_post_signature = false;
    limits.form_max_fields_size = CONNECTION_BUFFER_BYTES;
    limits.post_object_max_file_size = 0;
    // s3s reads the body of an STS request before it has verified the signature.
    limits.sig_v4_allowed_services = vec!["s3".to_owned()];

    let gate = RequestGate::new(Arc::clone(sessions));
    let mut builder = S3ServiceBuilder::new(OperationTable);
    builder.set_config(Arc::new(StaticConfigProvider::new(Arc::new(limits))));
    builder.set_auth(gate.clone());
    builder.set_access(gate);
    if let Some(domain) = &config.domain {
        builder.set_host(SingleDomain::new(domain)?.with_cname_fallback(false));
    }
    Ok(builder.build())
}

fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() {
        TcpSocket::new_v4()
    } else {
        TcpSocket::new_v6()
    }?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(CONNECTIONS_MAX as u32)
}

async fn probe(gateway: &Client, sessions: &SessionTable, is_ready: &AtomicBool) -> Infallible {
    loop {
        let refreshed = gateway.refresh_credentials(PROBE_INTERVAL).await;
        if is_ready.swap(refreshed.is_ok(), Ordering::Relaxed)
            && let Err(error) = &refreshed
        {
            tracing::warn!("{error}");
        }
        // During an outage, a key could not be looked up again.
        if refreshed.is_ok() {
            sessions.retire_old();
        }
        sleep(PROBE_INTERVAL).await;
    }
}

async fn expire_uploads(sessions: &SessionTable, expiry: Duration) -> Infallible {
    loop {
        if let Err(error) = sessions.expire_uploads(expiry).await {
            tracing::warn!(%error, "cannot search for abandoned multipart uploads");
        }
        sleep(expiry.min(EXPIRY_INTERVAL_MAX)).await;
    }
}

struct HttpServer {
    service: S3Service,
    tls: Option<TlsAcceptor>,
    metrics: RequestMetrics,
    connections: TaskTracker,
    /// Makes each connection close after its current request.
    stopping: CancellationToken,
}

impl HttpServer {
    async fn accept(self: &Arc<Self>, listener: TcpListener) -> Infallible {
        let slots = Arc::new(Semaphore::new(CONNECTIONS_MAX));
        loop {
            let slot = Arc::clone(&slots)
                .acquire_owned()
                .await
                .expect("never closed");
            match listener.accept().await {
                Ok((stream, peer)) => {
                    let server = Arc::clone(self);
                    self.connections.spawn(async move {
                        if let Err(error) = server.serve_connection(stream, peer).await {
                            tracing::debug!(%peer, %error, "a connection has failed");
                        }
                        drop(slot);
                    });
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection");
                    sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        }
    }

    async fn serve_connection(&self, stream: TcpStream, peer: SocketAddr) -> io::Result<()> {
        stream.set_nodelay(true)?;
        // This also covers a client that is alive but has stopped reading.
        socket2::SockRef::from(&stream).set_tcp_user_timeout(Some(STALL_TIMEOUT))?;
        match &self.tls {
            Some(tls) => {
                let stream = timeout(HEADER_TIMEOUT, tls.accept(stream)).await??;
                self.serve_http(stream, peer).await
            }
            None => self.serve_http(stream, peer).await,
        }
    }

    async fn serve_http(
        &self,
        stream: impl AsyncRead + AsyncWrite + Unpin,
        peer: SocketAddr,
    ) -> io::Result<()> {
        let mut connection = pin!(
            http1::Builder::new()
                .timer(TokioTimer::new())
                .header_read_timeout(HEADER_TIMEOUT)
                .max_buf_size(CONNECTION_BUFFER_BYTES)
                .serve_connection(
                    TokioIo::new(stream),
                    service_fn(|request| self.respond(request, peer))
                )
        );
        if let Some(result) = self.stopping.run_until_cancelled(connection.as_mut()).await {
            return result.map_err(io::Error::other);
        }
        connection.as_mut().graceful_shutdown();
        connection.await.map_err(io::Error::other)
    }

    async fn respond(
        &self,
        request: Request<Incoming>,
        peer: SocketAddr,
    ) -> Result<HttpResponse, HttpError> {
        let started = Instant::now();
        let operation = OperationLabel::default();
        let uri = request.uri().clone();
        let expects_continue = request.headers().contains_key(header::EXPECT);
        let is_empty = request.body().is_end_stream();
        let mut request =
            request.map(|body| Body::http_body_unsync(TimeoutBody::new(STALL_TIMEOUT, body)));
        request.extensions_mut().insert(operation.clone());
        let mut response = match refuse_form_upload(request.method(), request.headers()) {
            Ok(()) => self.service.call(request).await?,
            Err(error) => S3Error::from(error)
                .to_http_response()
                .map_err(|error| HttpError::from_std_error(error.into()))?,
        };
        // s3s does this for a GET, but not for a HEAD.
        if response.status() == StatusCode::OK
            && response.headers().contains_key(header::CONTENT_RANGE)
        {
            *response.status_mut() = StatusCode::PARTIAL_CONTENT;
        }
        // hyper sends no `100 Continue` for an empty body, or for one that was rejected unread. botocore
        // then gives the next response on that connection the status of this one.
        if expects_continue && (is_empty || !response.status().is_success()) {
            let close = HeaderValue::from_static("close");
            response.headers_mut().insert(header::CONNECTION, close);
        }
        let (operation, status) = (operation.get(), response.status());
        self.metrics.record(operation, status, started.elapsed());
        // The query is omitted, because that of a presigned URL is a credential.
        tracing::debug!(%peer, operation, path = uri.path(), %status, "request");
        if status == StatusCode::FORBIDDEN {
            let denial = RpcError::new(ErrorCode::PermissionDenied, uri.path().to_owned());
            audit::anonymous_denial(Some(peer.ip()), operation, &denial);
        }
        Ok(response)
    }
}
