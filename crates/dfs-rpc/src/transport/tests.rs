use std::task::Waker;

use dfs_proto::{
    rpc_table::RpcMethod,
    v1::{
        self, credential_service_client::CredentialServiceClient,
        metadata_service_client::MetadataServiceClient,
    },
};
use dfs_types::credential::{AccessScope, Credential, Role};
use tokio::net::TcpListener;
use tonic::{Response, Status};

use super::*;
use crate::{
    security::{CertificateIssuer, bundle_for, generate_authority, wall_clock_ns},
    server::{ResponseFuture, Router, RpcService},
    with_timeout,
};

const TIMEOUT: Duration = Duration::from_secs(20);
const LIFETIME: Duration = Duration::from_secs(3600);

/// Responds to `Refresh` with the caller's name and key.
struct EchoService;

impl RpcService for EchoService {
    fn route(
        self: Arc<Self>,
        method: &'static RpcMethod,
        request: http::Request<Body>,
    ) -> Option<ResponseFuture> {
        Some(crate::server::serve(
            self,
            method,
            request,
            |_, request| async {
                let (_, extensions, call) = request.into_parts();
                let reply = match call.method().name {
                    "Join" => {
                        call.unary(|_: v1::JoinRequest| async { Ok(v1::JoinResponse::default()) })
                    }
                    "Refresh" => call.unary(|_: v1::RefreshRequest| describe_caller(extensions)),
                    _ => Err(Status::unimplemented("only `Refresh` is echoed")),
                };
                Ok(Response::new(reply?.await?))
            },
        ))
    }
}

async fn describe_caller(extensions: http::Extensions) -> Result<v1::RefreshResponse, RpcError> {
    let caller = Caller::of(&extensions)?;
    caller.check_expiry(wall_clock_ns())?;
    Ok(v1::RefreshResponse {
        meta_addresses: vec![caller.credential().name.clone()],
        certificates: vec![caller.public_key().to_vec().into()],
        ..v1::RefreshResponse::default()
    })
}

fn issuer() -> CertificateIssuer {
    CertificateIssuer::generate(LIFETIME).expect("generated")
}

fn issue(issuer: &CertificateIssuer, role: Role) -> Credentials {
    let issued = issuer.issue(&role.to_string(), role, AccessScope::default(), Vec::new());
    issued.expect("issued")
}

async fn serve(credentials: &Credentials, encryption: DataEncryption) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let address = listener.local_addr().expect("bound").to_string();
    let router = Router(Arc::new(EchoService));
    tokio::spawn(server().serve_with_incoming(router, incoming(listener, credentials, encryption)));
    address
}

fn dial(address: &str, dialer: &Dialer) -> CredentialServiceClient<Channel> {
    CredentialServiceClient::new(connect(address, dialer, TIMEOUT).expect("a valid address"))
}

/// Calls the server. Like every real client, it retries on a connection that was closed.
async fn echo(
    client: &mut CredentialServiceClient<Channel>,
) -> Result<v1::RefreshResponse, RpcError> {
    for _ in 0..3 {
        match with_timeout(TIMEOUT, client.refresh(v1::RefreshRequest::default())).await {
            Err(error) if error.code.is_retryable() => {}
            result => return result,
        }
    }
    panic!("the server is unreachable");
}

async fn rejection(client: &mut CredentialServiceClient<Channel>) -> String {
    let error = echo(client).await.expect_err("rejected");
    assert_eq!(error.code, ErrorCode::Unauthenticated, "{error}");
    error.message
}

/// Gives `credentials` what the leader would: the issuer's bundle, and `certificates` if any.
fn update(credentials: &Credentials, issuer: &CertificateIssuer, certificates: Vec<bytes::Bytes>) {
    let response = v1::RefreshResponse {
        certificates,
        bundle: Some(bundle_for(&credentials.credential(), issuer.bundle())),
        meta_addresses: Vec::new(),
        now_ns: wall_clock_ns(),
    };
    credentials.apply(response).expect("consistent");
}

/// Renews `credentials` as of `now_ns`.
async fn renew(credentials: &Credentials, issuer: &CertificateIssuer, now_ns: i64) {
    let address = serve(&issue(issuer, Role::Meta), DataEncryption::On).await;
    let response = echo(&mut dial(&address, &Dialer::to_meta(credentials))).await;
    let public_key = &response.expect("authenticated").certificates[0];
    let credential: Credential = credentials.credential();
    let certificates = issuer.sign(&credential, public_key, now_ns);
    update(credentials, issuer, certificates.expect("signed"));
}

#[tokio::test]
async fn caller_is_identified_with_and_without_encryption() {
    let issuer = issuer();
    for encryption in [DataEncryption::On, DataEncryption::Off] {
        let address = serve(&issue(&issuer, Role::Storage), encryption).await;
        let dialer = Dialer::to_storage(&issue(&issuer, Role::Client));
        let response = echo(&mut dial(&address, &dialer)).await.expect("accepted");
        assert_eq!(response.meta_addresses, ["client"]);
    }
}

#[tokio::test]
async fn server_of_another_cluster_or_role_is_rejected() {
    let ours = issuer();
    let dialer = Dialer::to_meta(&issue(&ours, Role::Client));
    let foreign = serve(&issue(&issuer(), Role::Meta), DataEncryption::On).await;
    let message = rejection(&mut dial(&foreign, &dialer)).await;
    assert!(message.contains("another cluster"), "{message}");
    let impostor = serve(&issue(&ours, Role::Client), DataEncryption::On).await;
    let message = rejection(&mut dial(&impostor, &dialer)).await;
    assert!(message.contains("it is client"), "{message}");
}

#[tokio::test]
async fn anonymous_client_can_only_join_the_pinned_cluster() {
    let issuer = issuer();
    let address = serve(&issue(&issuer, Role::Meta), DataEncryption::On).await;
    let pinned = Dialer::anonymous(issuer.fingerprints()[0], Role::Meta);
    let mut client = dial(&address, &pinned);
    client.join(v1::JoinRequest::default()).await.expect("open");
    assert!(rejection(&mut client).await.contains("no certificate"));
    let mut misled = dial(&address, &Dialer::anonymous([0; 32], Role::Meta));
    assert!(rejection(&mut misled).await.contains("another cluster"));
}

#[tokio::test]
async fn anonymous_connection_is_closed_after_a_few_requests() {
    let issuer = issuer();
    let address = serve(&issue(&issuer, Role::Meta), DataEncryption::On).await;
    let pinned = Dialer::anonymous(issuer.fingerprints()[0], Role::Meta);
    let mut client = dial(&address, &pinned);
    let mut served = 0;
    while client.join(v1::JoinRequest::default()).await.is_ok() {
        served += 1;
        assert!(served <= 16, "the connection has no limit");
    }
}

#[tokio::test]
async fn expired_certificate_is_named_in_the_error() {
    let issuer = issuer();
    let client = issue(&issuer, Role::Client);
    renew(&client, &issuer, wall_clock_ns() / 2).await;
    let server = issue(&issuer, Role::Meta);
    let address = serve(&server, DataEncryption::On).await;

    // Until the other nodes have confirmed the server's clock, its verdict is not final.
    let channel = connect(&address, &Dialer::to_meta(&client), TIMEOUT).expect("a valid address");
    let mut meta = MetadataServiceClient::new(channel);
    let error = with_timeout(TIMEOUT, meta.stat_fs(v1::StatFsRequest::default())).await;
    assert_eq!(error.expect_err("rejected").code, ErrorCode::Unavailable);

    server.synchronize_time(wall_clock_ns());
    let message = rejection(&mut dial(&address, &Dialer::to_meta(&client))).await;
    assert!(message.contains("expired at"), "{message}");
    assert!(message.contains("dfsctl join"), "{message}");

    // No handler of another RPC sees the request.
    let channel = connect(&address, &Dialer::to_meta(&client), TIMEOUT).expect("a valid address");
    let mut meta = MetadataServiceClient::new(channel);
    let error = with_timeout(TIMEOUT, meta.stat_fs(v1::StatFsRequest::default())).await;
    assert!(crate::security::is_expiry(&error.expect_err("rejected")));
}

#[tokio::test]
async fn revocation_closes_an_established_connection() {
    let issuer = issuer();
    let server = issue(&issuer, Role::Meta);
    let victim = issue(&issuer, Role::Client);
    let address = serve(&server, DataEncryption::On).await;
    let mut client = dial(&address, &Dialer::to_meta(&victim));
    echo(&mut client).await.expect("accepted");

    let mut bundle = issuer.bundle().clone();
    bundle.revoked = vec![victim.credential().id.as_bytes().to_vec().into()];
    let issuer = CertificateIssuer::from_bundle(bundle).expect("complete");
    update(&server, &issuer, Vec::new());
    assert!(rejection(&mut client).await.contains("revoked"));
}

#[tokio::test]
async fn rotation_locks_out_only_peers_that_missed_it() {
    let old = issuer();
    let server = issue(&old, Role::Meta);
    let renewed = issue(&old, Role::Client);
    let outdated = issue(&old, Role::Client);
    let address = serve(&server, DataEncryption::On).await;

    let mut bundle = old.bundle().clone();
    let authority = generate_authority().expect("generated");
    bundle.authorities.push(authority);
    let both = CertificateIssuer::from_bundle(bundle.clone()).expect("complete");
    renew(&renewed, &both, wall_clock_ns()).await;
    let mut renewed_client = dial(&address, &Dialer::to_meta(&renewed));
    echo(&mut renewed_client)
        .await
        .expect("the server is behind");
    renew(&server, &both, wall_clock_ns()).await;
    let mut outdated_client = dial(&address, &Dialer::to_meta(&outdated));
    echo(&mut outdated_client)
        .await
        .expect("the client is behind");

    bundle.authorities.remove(0);
    let new = CertificateIssuer::from_bundle(bundle).expect("complete");
    renew(&server, &new, wall_clock_ns()).await;
    echo(&mut renewed_client).await.expect("it has both");
    assert!(rejection(&mut outdated_client).await.contains("retired"));
}

#[tokio::test]
async fn handshake_that_stalls_during_a_rotation_succeeds() {
    let old = issuer();
    let server = issue(&old, Role::Meta);
    let client = issue(&old, Role::Client);
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let address = listener.local_addr().expect("bound");
    let client_socket = tokio::net::TcpStream::connect(address)
        .await
        .expect("connected");
    let (server_socket, _) = listener.accept().await.expect("accepted");
    let dialer = Dialer::to_meta(&client);
    let client_cutoff = Arc::default();
    let server_cutoff = Arc::default();
    let mut connecting =
        Box::pin(dialer.handshake(Box::new(client_socket), Protocol::Grpc, &client_cutoff));
    let mut accepting = Box::pin(tls::accept(
        Box::new(server_socket),
        &server,
        &[Protocol::Grpc],
        DataEncryption::On,
        &server_cutoff,
    ));
    // Both sides start with the old certificates. The server has not seen the ClientHello.
    let mut context = Context::from_waker(Waker::noop());
    assert!(accepting.as_mut().poll(&mut context).is_pending());
    assert!(connecting.as_mut().poll(&mut context).is_pending());

    let mut bundle = old.bundle().clone();
    bundle
        .authorities
        .push(generate_authority().expect("generated"));
    let both = CertificateIssuer::from_bundle(bundle.clone()).expect("complete");
    bundle.authorities.remove(0);
    let new = CertificateIssuer::from_bundle(bundle).expect("complete");
    for credentials in [&server, &client] {
        renew(credentials, &both, wall_clock_ns()).await;
        renew(credentials, &new, wall_clock_ns()).await;
    }

    let (connected, accepted) = tokio::join!(connecting, accepting);
    assert_eq!(connected.err().map(|error| format!("{error:?}")), None);
    let peer = accepted.expect("the handshake completes").client;
    peer.expect("the server trusts the client");
}

#[test]
fn meta_address_gets_the_default_port() {
    for (text, address) in [
        ("meta-1", "meta-1:4001"),
        (" meta-1:7", "meta-1:7"),
        ("10.0.0.1", "10.0.0.1:4001"),
        ("fd00::1", "[fd00::1]:4001"),
        ("[fd00::1]", "[fd00::1]:4001"),
        ("[fd00::1]:7", "[fd00::1]:7"),
    ] {
        assert_eq!(parse_meta_address(text).expect(text), address);
    }
    for bad in ["", "host:", "host:0", "host:x", "/mnt/dfs", "a b"] {
        let error = parse_meta_address(bad).expect_err(bad).to_string();
        assert!(error.contains(&format!("{bad:?}")), "{error}");
    }
}

#[test]
fn addresses_are_checked() {
    for good in ["127.0.0.1:4001", "meta-1:1", "[::1]:4001"] {
        assert!(check_address(good).is_ok(), "{good}");
    }
    for bad in [
        "",
        "host",
        "host:",
        "host:0",
        ":1",
        "host:99999",
        "http://h:1",
        "a b:1",
    ] {
        assert!(check_address(bad).is_err(), "{bad}");
    }
}
