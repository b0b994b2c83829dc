//! Sends bytes to the S3 gateway as a peer that knows the id of an access key, but not its secret.
//!
//! The gateway and a metadata node run in this process. Each input gets its own connection. A panic
//! on any thread aborts the process, through the panic hook of `libfuzzer_sys`.
//!
//! An input is a template, so that it stays valid for another run, which has another key and time:
//!
//! | text | replaced by |
//! |---|---|
//! | `@KEY@` | the id of the access key |
//! | `@DAY@`, `@TIME@`, `@DATE@` | the current time in the formats of SigV4 and of HTTP |
//! | `@EXPIRES@` | a Unix time in the near future |
//! | `@*@TEXT@*@` | `TEXT`, repeated, with which a short input reaches the limits on sizes |

#![no_main]

use std::{
    ffi::OsString,
    future::pending,
    io::{ErrorKind, Read as _, Write as _},
    net::{SocketAddr, TcpListener, TcpStream},
    sync::{LazyLock, mpsc},
    thread,
    time::Duration,
};

use bstr::ByteSlice as _;
use dfs_admin_client::AdminClient;
use dfs_client::{Client, Options};
use dfs_fuzz::{add_seed, heap::LimitedHeap};
use dfs_local_cluster::{ClusterOptions, LocalCluster};
use dfs_rpc::security::PrivateKey;
use dfs_s3::config::Config;
use dfs_test_wait::wait_until;
use dfs_types::credential::{AccessScope, Role};
use jiff::Timestamp;
use socket2::SockRef;

/// Memory that all inputs together may add to that of the idle servers, in bytes. An expanded input
/// has less than 2 MiB.
const HEAP_GROWTH_MAX: usize = 32 << 20;
/// Number of copies of a repeated text.
const REPETITIONS: usize = 64;
/// Time in which the gateway must respond or disconnect. It is shorter than the gateway's timeouts,
/// so a gateway that waits for the body of an unauthenticated request fails.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// The rest of an input is dropped if the gateway does not read for this long.
const SEND_TIMEOUT: Duration = Duration::from_secs(2);
/// Time to wait for further responses. There may be none, because [`LAST_REQUEST`] can become a
/// body.
const SILENCE_TIMEOUT: Duration = Duration::from_millis(50);
/// Follows each input. It completes an unfinished head, and makes the gateway close the connection.
const LAST_REQUEST: &[u8] = b"\r\n\r\nGET / HTTP/1.1\r\nHost: s3.test\r\nConnection: close\r\n\r\n";

#[global_allocator]
static HEAP: LimitedHeap = LimitedHeap::unlimited();
static GATEWAY: LazyLock<TestGateway> = LazyLock::new(TestGateway::start);

libfuzzer_sys::fuzz_target!(init: initialize(), |input: &[u8]| {
    let requests = GATEWAY.expand(input);
    check_responses(&requests, &GATEWAY.exchange(&requests));
});

fn initialize() {
    // The Rust runtime does this for the real gateway, but libFuzzer has its own `main`.
    // SAFETY: ignoring a signal installs no handler.
    unsafe { libc::signal(libc::SIGPIPE, libc::SIG_IGN) };

    // If a seed with a signature failed earlier, the fuzzer would never reach the verification.
    for seed in [v4_header("GET /data/key", "", ""), v4_presigned()] {
        let responses = GATEWAY.exchange(&GATEWAY.expand(seed.as_bytes()));
        assert!(
            responses.contains_str("SignatureDoesNotMatch"),
            "{seed}{}",
            responses.as_bstr()
        );
    }
    for seed in seeds() {
        add_seed(seed.as_bytes());
    }
    HEAP.limit_growth(HEAP_GROWTH_MAX);
}

/// A gateway that runs until the process exits.
struct TestGateway {
    address: SocketAddr,
    access_key_id: String,
}

impl TestGateway {
    fn start() -> Self {
        let (started, gateway) = mpsc::channel();
        thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .expect("a runtime can be created");
            runtime.block_on(Box::pin(serve(started)));
        });
        gateway.recv().expect("the gateway starts")
    }

    /// Returns the bytes to send for the template `input`.
    fn expand(&self, input: &[u8]) -> Vec<u8> {
        let now = Timestamp::now();
        let format = |pattern: &str| now.strftime(pattern).to_string();
        let template = input
            .replace("@KEY@", &self.access_key_id)
            .replace("@DAY@", format("%Y%m%d"))
            .replace("@TIME@", format("%Y%m%dT%H%M%SZ"))
            .replace("@DATE@", format("%a, %d %b %Y %H:%M:%S GMT"))
            .replace("@EXPIRES@", (now.as_second() + 600).to_string());
        let mut requests = Vec::new();
        for (index, piece) in template.split_str("@*@").enumerate() {
            let count = if index % 2 == 1 { REPETITIONS } else { 1 };
            requests.extend(piece.repeat(count));
        }
        requests.extend_from_slice(LAST_REQUEST);
        requests
    }

    /// Sends `requests` on a new connection, and returns what the gateway sends.
    fn exchange(&self, requests: &[u8]) -> Vec<u8> {
        let mut stream = TcpStream::connect(self.address).expect("the gateway accepts connections");
        // A reset leaves no socket in TIME_WAIT, which would use up the ephemeral ports.
        SockRef::from(&stream)
            .set_linger(Some(Duration::ZERO))
            .and_then(|()| stream.set_nodelay(true))
            .and_then(|()| stream.set_write_timeout(Some(SEND_TIMEOUT)))
            .and_then(|()| stream.set_read_timeout(Some(RESPONSE_TIMEOUT)))
            .expect("the socket accepts its options");
        // The gateway may disconnect early, or stop reading until its responses are read.
        drop(stream.write_all(requests));

        let mut responses = vec![0];
        if let Err(error) = stream.read_exact(&mut responses) {
            let is_silent = matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut);
            assert!(!is_silent, "the gateway neither responds nor disconnects");
            return Vec::new();
        }
        stream
            .set_read_timeout(Some(SILENCE_TIMEOUT))
            .expect("the socket accepts its options");
        // After a reset or a timeout, `responses` has what arrived until then.
        drop(stream.read_to_end(&mut responses));
        responses
    }
}

/// Runs a metadata node and the gateway. There are no storage nodes, because no request is
/// admitted.
async fn serve(started: mpsc::Sender<TestGateway>) {
    let cluster = LocalCluster::start_with(ClusterOptions {
        storages: 0,
        ..ClusterOptions::default()
    })
    .await;
    let access_key_id = create_access_key(&cluster).await;
    let directory = tempfile::tempdir().expect("a temporary directory can be created");
    let credentials = directory.path().join("s3.pem");
    cluster
        .issue("gateway", Role::S3, AccessScope::default())
        .save(&credentials)
        .expect("the credentials are saved");
    let address = TcpListener::bind("127.0.0.1:0")
        .and_then(|listener| listener.local_addr())
        .expect("a port is free");
    let args = [
        "dfs-s3".to_owned(),
        format!("--listen={address}"),
        format!("--credentials={}", credentials.display()),
        "--domain=s3.test".to_owned(),
        "--cors-origin=https://app.test".to_owned(),
    ];
    let config = Config::load(args.map(OsString::from)).expect("valid flags");
    let run = async {
        let result = dfs_s3::server::serve(&config, pending()).await;
        result.expect("the gateway starts");
    };
    let announce = async {
        // A blocking connect could wait for the gateway, which runs on this thread.
        let is_listening = || TcpStream::connect_timeout(&address, SILENCE_TIMEOUT).is_ok();
        wait_until("the gateway listens", is_listening).await;
        let gateway = TestGateway {
            address,
            access_key_id,
        };
        started.send(gateway).expect("the fuzzer is waiting");
    };
    tokio::join!(run, announce);
}

/// Creates an unrestricted access key, and returns its id.
async fn create_access_key(cluster: &LocalCluster) -> String {
    let options = Options::new(cluster.meta_addresses(), cluster.admin());
    let client = Client::connect(options).await.expect("the cluster is up");
    let key = PrivateKey::generate().expect("a key can be generated");
    AdminClient::new(&client)
        .create_access_key(&key, "fuzz", &AccessScope::default())
        .await
        .expect("the access key is created");
    client.close().await;
    key.access_key_id().to_string()
}

/// Only a CORS preflight may succeed without a signature.
fn check_responses(requests: &[u8], responses: &[u8]) {
    // A response follows either a head or the body of an error. Text that an error repeats from the
    // request is inside that body.
    let successes = responses
        .split_str("</Error>")
        .map(|part| {
            part.split_once_str("<Error>")
                .map_or(part, |(heads, _)| heads)
        })
        .flat_map(|heads| heads.split_str("\r\n\r\n"))
        .filter(|head| head.starts_with(b"HTTP/1.1 2") || head.starts_with(b"HTTP/1.0 2"))
        .count();
    assert!(
        successes <= requests.find_iter("OPTIONS ").count(),
        "a request without a valid signature has succeeded: {}",
        responses.as_bstr()
    );
}

const V4_SIGNATURE: &str = "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";
const V2_SIGNATURE: &str = "AAAAAAAAAAAAAAAAAAAAAAAAAAA";
const V4_CREDENTIAL: &str = "@KEY@/@DAY@/us-east-1/s3/aws4_request";

/// Builds a request. `line` is the method and the target, and each line of `headers` ends with
/// CRLF.
fn request(line: &str, headers: &str, body: &str) -> String {
    let length = body.len();
    format!("{line} HTTP/1.1\r\nHost: s3.test\r\nContent-Length: {length}\r\n{headers}\r\n{body}")
}

/// Returns the headers of SigV4 for a request with `headers`, followed by those.
fn v4_headers(payload: &str, headers: &str) -> String {
    let mut names = vec!["host", "x-amz-content-sha256", "x-amz-date"];
    names.extend(headers.lines().filter_map(|line| line.split(':').next()));
    names.sort_unstable();
    format!(
        "Authorization: AWS4-HMAC-SHA256 Credential={V4_CREDENTIAL}, SignedHeaders={}, \
         Signature={V4_SIGNATURE}\r\nx-amz-date: @TIME@\r\nx-amz-content-sha256: {payload}\r\n\
         {headers}",
        names.join(";")
    )
}

fn v4_header(line: &str, headers: &str, body: &str) -> String {
    request(line, &v4_headers("UNSIGNED-PAYLOAD", headers), body)
}

fn v4_presigned() -> String {
    let line = format!(
        "GET /data/key?X-Amz-Algorithm=AWS4-HMAC-SHA256&X-Amz-Credential={}&X-Amz-Date=@TIME@&\
         X-Amz-Expires=600&X-Amz-SignedHeaders=host&X-Amz-Signature={V4_SIGNATURE}",
        V4_CREDENTIAL.replace('/', "%2F")
    );
    request(&line, "", "")
}

fn aws_chunked(payload: &str) -> String {
    let headers = "content-encoding: aws-chunked\r\nx-amz-decoded-content-length: 4\r\n\
                   x-amz-trailer: x-amz-checksum-crc32\r\n";
    let body = format!(
        "4;chunk-signature={V4_SIGNATURE}\r\ndata\r\n0;chunk-signature={V4_SIGNATURE}\r\n\
         x-amz-checksum-crc32:rfPzYw==\r\n\r\n"
    );
    request("PUT /data/key", &v4_headers(payload, headers), &body)
}

/// A form in which the expansion of `${filename}` multiplies two sizes.
fn form() -> String {
    let key = format!("@*@{}@*@", "${filename}".repeat(40));
    let fields = [
        ("key", key.as_str()),
        ("policy", "e30="),
        ("x-amz-algorithm", "AWS4-HMAC-SHA256"),
        ("x-amz-credential", V4_CREDENTIAL),
        ("x-amz-date", "@TIME@"),
        ("x-amz-signature", V4_SIGNATURE),
    ];
    let mut form = "POST /data HTTP/1.1\r\nHost: s3.test\r\nContent-Length: 1000000\r\n\
                    Content-Type: multipart/form-data; boundary=b\r\n\r\n"
        .to_owned();
    for (name, value) in fields {
        form +=
            &format!("--b\r\nContent-Disposition: form-data; name=\"{name}\"\r\n\r\n{value}\r\n");
    }
    format!(
        "{form}--b\r\nContent-Disposition: form-data; name=\"file\"; filename=\"@*@{}@*@\"\r\n\
         Content-Type: text/plain\r\n\r\ndata\r\n--b--\r\n",
        "n".repeat(400)
    )
}

/// A request whose canonical form has a long value once for each mention of its header's name.
fn repeated_signed_header() -> String {
    let header = format!("a: @*@{}@*@\r\n", "v".repeat(200));
    let names = format!("SignedHeaders=@*@{}@*@", "a;".repeat(100));
    v4_header("GET /", &header, "").replace("SignedHeaders=", &names)
}

fn seeds() -> Vec<String> {
    let v2_header = format!("Date: @DATE@\r\nAuthorization: AWS @KEY@:{V2_SIGNATURE}=\r\n");
    let v2_presigned =
        format!("PUT /data/key?AWSAccessKeyId=@KEY@&Expires=@EXPIRES@&Signature={V2_SIGNATURE}%3D");
    let preflight = "Origin: https://app.test\r\nAccess-Control-Request-Method: PUT\r\n\
                     Access-Control-Request-Headers: content-type,x-amz-date\r\n";
    let delete = "<Delete><Object><Key>key</Key></Object></Delete>";
    let unknown_key = "DFS0123456789ABCDEF0123456789ABCDEF";
    vec![
        request("GET /data?list-type=2&prefix=a%2Fb&delimiter=%2F", "", ""),
        request("GET /data/key?acl&versionId=null", &v2_header, ""),
        request(&v2_presigned, "Content-Type: text/plain\r\n", "data"),
        request("OPTIONS /data/key", preflight, ""),
        request("POST /", &v4_headers(V4_SIGNATURE, ""), "Action=AssumeRole")
            .replace("/s3/", "/sts/"),
        v4_header("GET /data/key", "range: bytes=0-1\r\n", ""),
        v4_header("GET /key", "", "").replace("s3.test", "data.s3.test"),
        v4_header("GET /", "", "").replace("@KEY@", unknown_key),
        v4_header("GET /data?@*@a=%20&@*@", "", ""),
        repeated_signed_header(),
        v4_header("PUT /data/key", "expect: 100-continue\r\n", "data"),
        v4_header("PUT /data/copy", "x-amz-copy-source: /data/key\r\n", ""),
        v4_header("POST /data?delete", "", delete),
        v4_presigned(),
        aws_chunked("STREAMING-AWS4-HMAC-SHA256-PAYLOAD"),
        aws_chunked("STREAMING-AWS4-HMAC-SHA256-PAYLOAD-TRAILER"),
        aws_chunked("STREAMING-UNSIGNED-PAYLOAD-TRAILER"),
        form(),
        "PUT /data/key HTTP/1.1\r\nHost: s3.test\r\nTransfer-Encoding: chunked\r\n\r\n\
         4\r\ndata\r\n0\r\n\r\n"
            .to_owned(),
        [
            request("HEAD /data/key", "", ""),
            request("OPTIONS /data", preflight, ""),
            v4_header("DELETE /data/key?uploadId=1", "", ""),
        ]
        .concat(),
    ]
}
