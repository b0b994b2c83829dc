//! The HTTP server of the gateway. It accepts connections, passes their requests to s3s, and runs
//! the periodic tasks: the readiness probe, the renewal of certificates, and the cleanup of
//! abandoned uploads and empty directories.

mod cors;
mod service;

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

use dfs_admin_client::host_certificate::{CertificateError, CertificateSource, HostCertificate};
use dfs_client::{Client, Credentials, CredentialsError, ErrorCode, Options};
use dfs_process::metrics::{self, register_collector};
use dfs_proto::status::RpcError;
use dfs_rpc::security::audit;
use dfs_types::credential::Role;
use http::{HeaderValue, Method, Request, StatusCode, header};
use hyper::{
    body::{Body as _, Incoming},
    server::conn::http1,
    service::service_fn,
};
use hyper_util::rt::{TokioIo, TokioTimer};
use s3s::{
    Body, HttpError, HttpResponse, S3Error, S3ErrorCode,
    config::{S3Config, StaticConfigProvider},
    host::{DomainError, SingleDomain},
    service::{S3Service, S3ServiceBuilder},
};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpListener, TcpSocket, TcpStream},
    time::{sleep, timeout},
};
use tokio_rustls::TlsAcceptor;
use tokio_util::{io::InspectReader, sync::CancellationToken, task::TaskTracker};
use tower_http::timeout::TimeoutBody;

use self::service::OperationTable;
use crate::{
    admission::{
        access::{BUFFERED_BODY_BYTES_MAX, RequestGate},
        connections::{CONNECTIONS_MAX, ConnectionTable, OpenConnection},
        screening::{self, HEADER_BYTES_MAX},
        sessions::SessionTable,
    },
    config::Config,
    error::reject,
    metrics::{OperationLabel, RequestMetrics},
};

/// Maximum size of the read buffer and of the write buffer of a connection, in bytes.
const CONNECTION_BUFFER_BYTES: usize = 256 << 10;
/// Time in which a client must finish the handshake, and send the headers of its next request.
const HEADER_TIMEOUT: Duration = Duration::from_secs(30);
/// A connection is closed if its client neither sends nor accepts a part of a body for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum size of the request line and the headers of a connection's first request, in bytes. The
/// peer is not authenticated until they have arrived.
const FIRST_HEAD_BYTES_MAX: usize = 2 * HEADER_BYTES_MAX;
/// How long a shutdown waits for the requests in progress, and then for the sessions.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(4);
/// Pause after a failed accept, which usually means that the process is out of descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Interval at which the gateway checks that the cluster accepts it.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum interval between the removals of abandoned uploads and of empty directories.
const CLEANUP_INTERVAL_MAX: Duration = Duration::from_secs(3600);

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
    let source = CertificateSource::from_options(
        config.tls_cert.as_deref(),
        config.tls_key.as_deref(),
        &config.tls_name,
    );
    let certificate = match source {
        Some(source) => tokio::select! {
            certificate = HostCertificate::obtain(source, &gateway) => Some(certificate?),
            () = &mut stop => return Ok(()),
        },
        None => None,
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
        cors_origins: config.cors_origin.clone(),
        table: ConnectionTable::default(),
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
        let readiness = move || {
            if is_ready.load(Ordering::Relaxed) {
                Ok(())
            } else {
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
        never = clean_up(&sessions, config.upload_expiry.0) => match never {},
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
    // If this times out, the leader expires the remaining sessions by itself.
    drop(timeout(SHUTDOWN_TIMEOUT, sessions.close()).await);
    Ok(())
}

fn build_service(config: &Config, sessions: &Arc<SessionTable>) -> Result<S3Service, DomainError> {
    let mut limits = S3Config::default();
    limits.xml_max_body_size = BUFFERED_BODY_BYTES_MAX;
    limits.aws_chunked_stream_max_chunk_size = BUFFERED_BODY_BYTES_MAX;
    // Forms never reach s3s, because of `screening`. These limits are a second barrier.
    limits.allow_post_signature = false;
    limits.form_max_fields_size = CONNECTION_BUFFER_BYTES;
    limits.post_object_max_file_size = 0;
    // s3s reads the body of an STS request before it has verified the signature.
    limits.sig_v4_allowed_services = vec!["s3".to_owned()];

    // boto3 presigns URLs with signature version 2 by default. That version does not sign the
    // parameter `x-id`. If `x-id` selected the operation, the holder of a URL could change the
    // operation.
    limits.enable_sig_v2 = true;
    limits.operation_id_routing = false;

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
        // Sessions are retired only while the leader responds, because the gateway could not look
        // their keys up again during an outage.
        if refreshed.is_ok() {
            sessions.retire_old();
            sessions.follow_authorities(PROBE_INTERVAL).await;
        }
        sleep(PROBE_INTERVAL).await;
    }
}

async fn clean_up(sessions: &SessionTable, upload_expiry: Duration) -> Infallible {
    let interval = upload_expiry.min(CLEANUP_INTERVAL_MAX);
    loop {
        if let Err(error) = sessions.clean_up(upload_expiry, interval).await {
            tracing::warn!(%error, "cannot search for abandoned multipart uploads");
        }
        sleep(interval).await;
    }
}

struct HttpServer {
    service: S3Service,
    tls: Option<TlsAcceptor>,
    metrics: RequestMetrics,
    cors_origins: Vec<String>,
    table: ConnectionTable,
    connections: TaskTracker,
    /// Makes each connection close after its current request.
    stopping: CancellationToken,
}

impl HttpServer {
    async fn accept(self: &Arc<Self>, listener: TcpListener) -> Infallible {
        loop {
            match listener.accept().await {
                Ok((stream, peer)) => {
                    let server = Arc::clone(self);
                    let connection = self.table.open(peer.ip());
                    self.connections.spawn(async move {
                        let served = server.serve_connection(stream, peer, &connection);
                        if let Some(Err(error)) =
                            connection.eviction().run_until_cancelled(served).await
                        {
                            tracing::debug!(%peer, %error, "a connection has failed");
                        }
                    });
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection");
                    sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        }
    }

    async fn serve_connection(
        &self,
        stream: TcpStream,
        peer: SocketAddr,
        connection: &Arc<OpenConnection>,
    ) -> io::Result<()> {
        stream.set_nodelay(true)?;
        // The TCP user timeout also closes the connection of a client that is alive but has stopped
        // reading.
        socket2::SockRef::from(&stream).set_tcp_user_timeout(Some(STALL_TIMEOUT))?;
        match &self.tls {
            Some(tls) => {
                let stream = timeout(HEADER_TIMEOUT, tls.accept(stream)).await??;
                self.serve_http(stream, peer, connection).await
            }
            None => self.serve_http(stream, peer, connection).await,
        }
    }

    async fn serve_http(
        &self,
        stream: impl AsyncRead + AsyncWrite + Unpin,
        peer: SocketAddr,
        connection: &Arc<OpenConnection>,
    ) -> io::Result<()> {
        // hyper limits the request line and headers only by the size of its read buffer, which is
        // large so that bodies are read efficiently. Count the bytes before the first request here,
        // so that an unauthenticated peer cannot fill that buffer.
        let has_request = AtomicBool::new(false);
        let mut head_bytes = 0;
        let stream = InspectReader::new(stream, |bytes: &[u8]| {
            if !has_request.load(Ordering::Relaxed) {
                if head_bytes > FIRST_HEAD_BYTES_MAX {
                    connection.eviction().cancel();
                }
                head_bytes += bytes.len();
            }
        });
        let service = service_fn(|request| {
            has_request.store(true, Ordering::Relaxed);
            self.respond(request, peer, connection)
        });
        let mut served = pin!(
            http1::Builder::new()
                .timer(TokioTimer::new())
                .header_read_timeout(HEADER_TIMEOUT)
                .max_buf_size(CONNECTION_BUFFER_BYTES)
                .serve_connection(TokioIo::new(stream), service)
        );
        if let Some(result) = self.stopping.run_until_cancelled(served.as_mut()).await {
            return result.map_err(io::Error::other);
        }
        served.as_mut().graceful_shutdown();
        served.await.map_err(io::Error::other)
    }

    async fn respond(
        &self,
        request: Request<Incoming>,
        peer: SocketAddr,
        connection: &Arc<OpenConnection>,
    ) -> Result<HttpResponse, HttpError> {
        let started = Instant::now();
        let operation = OperationLabel::default();
        let uri = request.uri().clone();
        let expects_continue = request.headers().contains_key(header::EXPECT);
        let is_empty = request.body().is_end_stream();
        let permission = cors::permission(&self.cors_origins, request.headers());
        let mut request =
            request.map(|body| Body::http_body_unsync(TimeoutBody::new(STALL_TIMEOUT, body)));
        request.extensions_mut().insert(operation.clone());
        request.extensions_mut().insert(Arc::clone(connection));
        let is_preflight = request.method() == Method::OPTIONS;
        let mut screened = screening::check_unverified(&request);
        if is_preflight && permission.is_none() {
            let message = "the origin is not allowed; start the gateway with --cors-origin";
            screened = Err(reject(S3ErrorCode::AccessDenied, message));
        }
        let mut response = match screened {
            Ok(()) if is_preflight => HttpResponse::default(),
            Ok(()) => self.service.call(request).await?,
            Err(error) => S3Error::from(error)
                .to_http_response()
                .map_err(|error| HttpError::from_std_error(error.into()))?,
        };
        let request_id = add_request_id(&mut response);
        response
            .headers_mut()
            .extend(permission.unwrap_or_default());
        if !self.cors_origins.is_empty() {
            response
                .headers_mut()
                .append(header::VARY, HeaderValue::from_static("Origin"));
        }
        // s3s sets the status 206 for a GET of a range, but not for a HEAD.
        if response.status() == StatusCode::OK
            && response.headers().contains_key(header::CONTENT_RANGE)
        {
            *response.status_mut() = StatusCode::PARTIAL_CONTENT;
        }
        // hyper sends no `100 Continue` for an empty body, or for one that was rejected unread.
        // botocore then gives the next response on that connection the status of this one.
        let misleads_client = expects_continue && (is_empty || !response.status().is_success());
        // A peer without a valid signature gets only one request per connection, because
        // `FIRST_HEAD_BYTES_MAX` does not limit the headers of later requests.
        if misleads_client || connection.is_anonymous() {
            let close = HeaderValue::from_static("close");
            response.headers_mut().insert(header::CONNECTION, close);
        }
        let operation = operation.get();
        let status = response.status();
        self.metrics.record(operation, status, started.elapsed());
        // The query is not logged, because the query of a presigned URL is a credential.
        let path = uri.path();
        if status == StatusCode::INTERNAL_SERVER_ERROR {
            tracing::warn!(%peer, request_id, operation, path, "a request has failed");
        } else {
            tracing::debug!(%peer, request_id, operation, path, %status, "request");
        }
        if status == StatusCode::FORBIDDEN {
            let denial = RpcError::new(ErrorCode::PermissionDenied, path.to_owned());
            audit::anonymous_denial(Some(peer.ip()), operation, &denial);
        }
        Ok(response)
    }
}

/// Gives `response` an id by which the log can be searched, and returns it.
fn add_request_id(response: &mut HttpResponse) -> String {
    const ERROR_END: &[u8] = b"</Error>";
    let id = format!("{:016X}", rand::random::<u64>());
    let value = HeaderValue::from_str(&id).expect("digits are valid");
    response.headers_mut().insert("x-amz-request-id", value);
    // The id is spliced into the XML text, because s3s has already serialized the error, and
    // creates many errors itself without calling the gateway's code.
    if !response.status().is_success()
        && let Some(document) = response.body().bytes()
        && let Some(start) = document.strip_suffix(ERROR_END)
    {
        let element = format!("<RequestId>{id}</RequestId>");
        *response.body_mut() = [start, element.as_bytes(), ERROR_END].concat().into();
    }
    id
}
