//! Tests of the HTTP server, over real connections.
//!
//! The status of a large or hostile cluster is simulated by publishing it to the monitor. Pages
//! that query the cluster themselves are covered by the browser test, against a real cluster.

use std::{net::SocketAddr, os::unix::fs::PermissionsExt as _, time::Duration};

use dfs_admin_views::{error::CliError, event::EventView, status::ClusterStatus};
use dfs_client::Options;
use dfs_proto::v1;
use dfs_rpc::security::{CERTIFICATE_LIFETIME_DEFAULT, CertificateIssuer, Credentials};
use dfs_types::credential::{AccessScope, Role};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    task::JoinHandle,
    time::{Instant, timeout},
};

use super::*;
use crate::{
    console::monitor::{ClusterData, PollResult},
    html::url::PageUrl,
    pages::clients,
    server::listener::CONNECTIONS_MAX,
};

const NOW_NS: i64 = 1_800_000_000 * SECOND_NS;
const SECOND_NS: i64 = 1_000_000_000;
const TIB: u64 = 1 << 40;
const HOSTILE: &str = "\"'><img src=x onerror=alert(1)>`<b>`";
/// Upper limit for the size of a page, however large the cluster is.
const PAGE_BYTES_MAX: usize = 200_000;
/// How long a test waits for a connection to be closed. Less than [`CONNECTION_AGE_MAX`].
const CLOSE_TIMEOUT: Duration = Duration::from_secs(20);

struct TestConsole {
    console: Arc<Console>,
    address: SocketAddr,
    token: String,
    read_only_token: String,
    server: JoinHandle<io::Result<()>>,
}

struct HttpResponse {
    status: u16,
    head: String,
    body: String,
}

impl TestConsole {
    async fn start(data: ClusterData) -> Self {
        Self::start_with_age_limit(data, CONNECTION_AGE_MAX).await
    }

    async fn start_with_age_limit(data: ClusterData, age_max: Duration) -> Self {
        let credentials = admin_credentials();
        let options = Options::new(vec!["127.0.0.1:1".into()], credentials);
        let token = SecretToken::generate();
        let token_text = token.as_str().to_owned();
        let read_only = SecretToken::generate();
        let read_only_token = read_only.as_str().to_owned();
        let logins = LoginTokens::new(token, read_only).unwrap();
        let dfs = Connection::new(options).await.unwrap();
        let console = Console::new(dfs, logins, Scheme::Http);
        console.monitor().publish(PollResult {
            data: Some(Arc::new(data)),
            ..Default::default()
        });
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let listener = BoundedListener::new(listener, None, age_max);
        Self {
            address,
            server: tokio::spawn(axum::serve(listener, router(&console)).into_future()),
            console,
            token: token_text,
            read_only_token,
        }
    }

    fn cookie(&self) -> String {
        format!("Cookie: dfs_console_{}={}", self.address.port(), self.token)
    }

    /// Opens a connection, and sends `text` on it.
    async fn connect(&self, text: &str) -> TcpStream {
        let mut stream = TcpStream::connect(self.address).await.unwrap();
        stream.write_all(text.as_bytes()).await.unwrap();
        stream
    }

    async fn send(&self, request_line: &str, headers: &[&str], body: &str) -> HttpResponse {
        let mut request = format!(
            "{request_line} HTTP/1.1\r\nHost: {}\r\nConnection: close\r\nContent-Length: {}\r\n",
            self.address,
            body.len()
        );
        for header in headers {
            request += &format!("{header}\r\n");
        }
        request += &format!("\r\n{body}");
        let mut stream = self.connect(&request).await;
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        HttpResponse {
            status: head[9..12].parse().unwrap(),
            head: head.to_owned(),
            body: body.to_owned(),
        }
    }

    async fn get(&self, url: &str) -> HttpResponse {
        self.send(&format!("GET {url}"), &[&self.cookie()], "")
            .await
    }

    /// Returns the body of a page that must exist and be small.
    async fn page(&self, url: &str) -> String {
        let response = self.get(url).await;
        assert_eq!(response.status, 200, "{url}: {}", response.body);
        let size = response.body.len();
        assert!(size < PAGE_BYTES_MAX, "{url} has {size} bytes");
        response.body
    }
}

impl Drop for TestConsole {
    fn drop(&mut self) {
        self.server.abort();
    }
}

/// Returns what the console sends until it closes or resets the connection.
async fn read_until_closed(stream: &mut TcpStream) -> Vec<u8> {
    let mut received = Vec::new();
    let read = timeout(CLOSE_TIMEOUT, stream.read_to_end(&mut received)).await;
    if let Err(error) = read.expect("the console closes the connection") {
        assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);
    }
    received
}

fn admin_credentials() -> Credentials {
    CertificateIssuer::generate(CERTIFICATE_LIFETIME_DEFAULT)
        .unwrap()
        .issue("admin", Role::Admin, AccessScope::default(), Vec::new())
        .unwrap()
}

fn load(scale: f64) -> v1::Load {
    v1::Load {
        operations_per_s: 900.0 * scale,
        read_bytes_per_s: 3e7 * scale,
        written_bytes_per_s: 1e7 * scale,
        errors_per_s: 0.0,
        mean_latency_us: 800,
        p99_latency_us: 12_000,
    }
}

/// Every 25th node is dead, and every 40th has a failed disk. All names end in `suffix`.
fn storage_node(id: u32, suffix: &str) -> v1::NodeStatus {
    let is_dead = id.is_multiple_of(25);
    let disks = (0..8).map(|index| v1::DiskReport {
        path: format!("/srv/disk{index}{suffix}"),
        failed: index == 2 && id % 40 == 1,
        reason: format!("input/output error{suffix}"),
        capacity_bytes: 16 * TIB,
        used_bytes: 9 * TIB,
        chunk_count: 2_359_296,
        ..Default::default()
    });
    let state = if is_dead {
        v1::NodeState::Dead
    } else {
        v1::NodeState::Alive
    };
    v1::NodeStatus {
        node_id: id,
        name: format!("storage-{id}{suffix}"),
        address: format!("10.0.{}.{}:4000{suffix}", id / 250, id % 250),
        rack: format!("r{}{suffix}", id.div_ceil(20)),
        class: "hdd".to_owned(),
        version: if is_dead {
            String::new()
        } else {
            format!("1.2.3{suffix}")
        },
        state: state.into(),
        capacity_bytes: 128 * TIB,
        used_bytes: u64::from(60 + id * 7 % 55) * TIB,
        chunk_count: 18_874_368,
        last_seen_ms: if is_dead { 7_500_000 } else { 400 },
        endangered_on_failure: Some(v1::ChunkTotals {
            chunks: id.into(),
            bytes: u64::from(id) << 22,
        }),
        disks: disks.collect(),
        ..Default::default()
    }
}

/// A degraded cluster with a full event log and load history. All names end in `suffix`.
fn cluster(nodes: u32, suffix: &str) -> ClusterData {
    let members = (1..=3).map(|id| v1::MetaMember {
        raft_id: id,
        name: format!("meta-{id}{suffix}"),
        address: format!("10.1.0.{id}:4001{suffix}"),
        leader: id == 1,
        voter: true,
        reachable: true,
        ..Default::default()
    });
    let histogram = [0, 0, 240_000_000, 6_000_000_000, 0].into_iter().zip(0..);
    let status = ClusterStatus::new(v1::ClusterStatusResponse {
        cluster_id: vec![0xab; 16].into(),
        leader: format!("meta-1{suffix}"),
        members: members.collect(),
        nodes: (1..=nodes).map(|id| storage_node(id, suffix)).collect(),
        chunks: Some(v1::ChunkCounts {
            total: 6_240_000_000,
            full: 6_000_000_000,
            under_replicated: 240_000_000,
            ..Default::default()
        }),
        replica_histogram: histogram
            .map(|(chunks, live)| v1::ReplicaHistogramBucket {
                live,
                chunks,
                bytes: chunks << 22,
            })
            .collect(),
        repair_active: 800,
        repair_queue: 240_000_000,
        repair: Some(v1::RepairProgress {
            missing_replicas: 240_000_000,
            missing_bytes: 900 * TIB,
            bytes_per_s: 9e10,
            eta_ms: Some(11_000_000),
            ..Default::default()
        }),
        detector: Some(v1::DetectorSettings {
            replication: 3,
            write_quorum: 2,
            ..Default::default()
        }),
        storage_classes: Some(v1::ClassOverview {
            classes: vec![v1::ClassStatus {
                name: "hdd".to_owned(),
                lost_on_failure: Some(v1::ChunkTotals {
                    chunks: 1,
                    bytes: 4 << 20,
                }),
                dependent_paths: vec![format!("/archive{suffix}").into()],
                ..Default::default()
            }],
            in_use: true,
            ..Default::default()
        }),
        inodes: 812_345_678,
        sessions: 10_000,
        now_ns: NOW_NS,
        ..Default::default()
    });
    let events = (1..=4096_u32).map(|seq| v1::Event {
        seq: seq.into(),
        time_ns: NOW_NS - i64::from(4096 - seq) * 60 * SECOND_NS,
        kind: format!(
            "{}{suffix}",
            ["node-state", "repair-progress"][seq as usize % 2]
        ),
        severity: [
            v1::Severity::Error,
            v1::Severity::Info,
            v1::Severity::Warning,
        ][seq as usize % 3]
            .into(),
        text: format!("storage-{}{suffix} has changed its state", seq % nodes + 1),
        fields: Vec::new(),
    });
    let history = (0..720).map(|index| v1::LoadSample {
        end_ns: NOW_NS - i64::from(719 - index) * 5 * SECOND_NS,
        client_total: Some(load(1000.0 + 400.0 * (f64::from(index) / 30.0).sin())),
        node_total: Some(load(2000.0)),
    });
    ClusterData {
        // In the future, so that requests do not wait for a poll.
        polled_at: Instant::now() + Duration::from_secs(3600),
        now_ns: NOW_NS,
        status: Arc::new(status),
        load: Ok(v1::GetLoadResponse {
            client_total: Some(load(1000.0)),
            clients: vec![v1::ClientLoad {
                session_id: 7777,
                load: Some(load(1.0)),
                ..Default::default()
            }],
            directories: vec![v1::DirectoryLoad {
                ino: 2,
                path: format!("/data{suffix}").into(),
                load: Some(load(1.0)),
            }],
            ..Default::default()
        }),
        history: history.collect(),
        events: Arc::new(events.map(|event| EventView::from(&event)).collect()),
        missing_replicas_peak: 400_000_000,
    }
}

fn client_list(count: u64, suffix: &str) -> v1::ListClientsResponse {
    let credential = v1::Credential::from(&admin_credentials().credential());
    let clients = (1..=count).map(|id| v1::ClientStatus {
        session_id: id,
        description: format!("mount.dfs on worker-{id}, pid 812, /mnt/dfs{suffix}"),
        credential: Some(credential.clone()),
        address: format!("10.2.{}.{}:50412{suffix}", id / 250, id % 250),
        opened_ns: NOW_NS - 90_000 * SECOND_NS,
        ..Default::default()
    });
    v1::ListClientsResponse {
        clients: clients.collect(),
        now_ns: NOW_NS,
    }
}

#[tokio::test]
async fn requests_without_login_are_rejected() {
    let console = TestConsole::start(cluster(3, "")).await;
    let port = console.address.port();
    let token = &console.token;
    let wrong_cookie = format!("Cookie: dfs_console_{port}={}", &token[1..]);
    let cookie_of_other_port = format!("Cookie: dfs_console_1={token}");
    let csrf = format!("csrf={}", console.console.csrf_token().as_str());
    for (request, header) in [
        ("GET /", "Accept: */*"),
        ("GET /nodes/1", "X-Console-Refresh: 1"),
        ("GET /frame", "Accept: */*"),
        ("GET /no-such-page", "Accept: */*"),
        ("GET /?token=", "Accept: */*"),
        (&format!("GET /?token={}", &token[..31]), "Accept: */*"),
        (&format!("GET /?token={token}0"), "Accept: */*"),
        ("GET /", &wrong_cookie),
        ("GET /", &cookie_of_other_port),
        ("POST /nodes/1/drain", "Accept: */*"),
        (&format!("POST /nodes/1/drain?token={token}"), "Accept: */*"),
    ] {
        let response = console.send(request, &[header], &csrf).await;
        assert_eq!(response.status, 401, "{request} with {header}");
        assert!(response.body.contains("dfsctl console"));
        assert!(!response.body.contains("abababab") && !response.head.contains("set-cookie"));
        assert!(response.head.contains("default-src 'none'"));
    }
}

#[tokio::test]
async fn token_logs_in_and_appears_in_no_link() {
    let console = TestConsole::start(cluster(100, "")).await;
    let request = format!("GET /nodes?token={}", console.token);
    let response = console.send(&request, &[], "").await;
    assert_eq!(response.status, 200);
    assert!(response.body.contains("href=\"/nodes?page=2\""));
    assert!(!response.body.contains(&console.token));
    let cookie = console.cookie().replace("Cookie", "set-cookie");
    let expected = format!("{cookie}; Path=/; HttpOnly; SameSite=Lax");
    assert!(response.head.contains(&expected), "{}", response.head);
    for (name, value) in SECURITY_HEADERS {
        assert!(response.head.contains(&format!("{name}: {value}")));
    }
}

#[tokio::test]
async fn forged_actions_are_rejected() {
    let console = TestConsole::start(cluster(3, "")).await;
    let valid = format!("csrf={}", console.console.csrf_token().as_str());
    let login_token = format!("csrf={}", console.token);
    let own_origin = format!("Origin: http://{}", console.address);
    // The node does not exist, so 404 shows that the handler has run.
    for (header, body, status) in [
        ("Sec-Fetch-Site: same-origin", valid.as_str(), 404),
        (&own_origin, &valid, 404),
        ("Origin: null", &valid, 404),
        ("Sec-Fetch-Site: same-origin", "", 403),
        ("Sec-Fetch-Site: same-origin", "csrf=", 403),
        ("Origin: null", &login_token, 403),
        ("Sec-Fetch-Site: same-site", &valid, 403),
        ("Sec-Fetch-Site: cross-site", &valid, 403),
        ("Origin: http://127.0.0.1:1", &valid, 403),
    ] {
        let headers = [&console.cookie(), header];
        let response = console.send("POST /nodes/9/drain", &headers, body).await;
        assert_eq!(response.status, status, "{header} with {body}");
    }
}

#[tokio::test]
async fn read_only_login_sees_pages_and_performs_no_action() {
    let console = TestConsole::start(cluster(3, "")).await;
    let token = &console.read_only_token;
    let login = console
        .send(&format!("GET /nodes?token={token}"), &[], "")
        .await;
    assert_eq!(login.status, 200);
    assert!(login.body.contains("storage-3") && login.body.contains("Read-only"));
    assert!(login.head.contains(token) && !login.head.contains(&console.token));

    // Even with the CSRF token, and even for an action that does not exist yet.
    let cookie = console.cookie().replace(&console.token, token);
    let csrf = format!("csrf={}", console.console.csrf_token().as_str());
    for request in [
        "POST /nodes/1/drain",
        "POST /nodes/1/undrain",
        "POST /nodes/1/maintenance?for=1h",
        "POST /nodes/1/end-maintenance",
        "POST /snapshots/create?path=/a",
        "POST /snapshots/restore?path=/a&name=s",
        "POST /trash/restore?id=1",
        "DELETE /no-such-action",
    ] {
        let response = console.send(request, &[&cookie], &csrf).await;
        assert_eq!(response.status, 403, "{request}");
        assert!(response.body.contains("login is read-only"), "{request}");
    }
}

#[test]
fn equal_tokens_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let load = || SecretToken::load_or_create(&dir.path().join("token")).unwrap();
    assert!(LoginTokens::new(load(), load()).is_err());
}

#[tokio::test]
async fn hostile_text_is_escaped() {
    let console = TestConsole::start(cluster(30, HOSTILE)).await;
    let mut pages = Vec::new();
    for url in ["/", "/checks", "/nodes", "/nodes/1", "/metadata", "/events"] {
        pages.push(console.page(url).await);
    }
    for (path, parameter) in [("/nodes", "q"), ("/events", "kind"), ("/nodes", "page")] {
        let url = PageUrl::new(path).with(parameter, HOSTILE);
        pages.push(console.get(&url.to_string()).await.body);
    }
    let list = client_list(1, HOSTILE).try_into().unwrap();
    let data = console.console.data().unwrap();
    let clients = clients::clients_page(&list, &data, &PageUrl::new("/clients"));
    pages.push(clients.unwrap().html);
    for page in pages {
        assert!(page.contains("&#60;img src=x"), "{page}");
        assert!(
            !page.contains("<img src=x") && !page.contains("\"'>"),
            "{page}"
        );
        assert!(!page.contains("<code><b>"), "{page}");
    }
}

#[tokio::test]
async fn invalid_requests_get_an_error_page() {
    let console = TestConsole::start(cluster(3, "")).await;
    for (url, status) in [
        ("/no-such-page", 404),
        ("/nodes/4", 404),
        ("/nodes/x", 400),
        ("/nodes/1/remove", 400),
        ("/nodes/1/maintenance?for=soon", 400),
        ("/nodes?page=-1", 400),
        ("/?source=%ff", 400),
    ] {
        let response = console.get(url).await;
        assert_eq!(response.status, status, "{url}");
        assert!(response.body.contains("error-page"), "{url}");
    }
}

#[tokio::test]
async fn nodes_page_names_the_data_that_depends_on_a_class() {
    let console = TestConsole::start(cluster(3, "")).await;
    let page = console.page("/nodes?q=hdd").await;
    assert!(page.contains("LOST: 4.0 MiB in /archive"), "{page}");
    assert_eq!(page.matches("<tr id=\"node-").count(), 3);
}

#[tokio::test]
async fn thousand_nodes_are_paginated_and_filtered() {
    let console = TestConsole::start(cluster(1000, "")).await;
    assert!(console.page("/").await.contains("40 dead"));
    assert!(console.page("/checks").await.contains("rel=\"next\""));
    for (url, rows, first_id) in [
        ("/nodes", 50, 1),
        ("/nodes?page=2", 50, 51),
        ("/nodes?page=99", 50, 951),
        ("/nodes?state=dead", 40, 25),
        ("/nodes?state=attention&page=2", 15, 775),
        ("/nodes?q=unknown", 40, 25),
        ("/nodes?q=STORAGE-99", 11, 99),
    ] {
        let page = console.page(url).await;
        let ids: Vec<&str> = page.split("<tr id=\"node-").skip(1).collect();
        assert_eq!(ids.len(), rows, "{url}");
        let id = ids[0].split('"').next().unwrap();
        assert_eq!(id, first_id.to_string(), "{url}");
    }
}

#[tokio::test]
async fn full_event_log_is_paginated_and_filtered() {
    let console = TestConsole::start(cluster(1000, "")).await;
    let page = console.page("/events").await;
    assert_eq!(page.matches("<tr id=\"event-").count(), 50);
    assert!(page.contains("1–50 of 4,096") && page.contains("/events?before=4047"));
    let page = console.page("/events?before=4047").await;
    assert!(page.contains("event-4046") && !page.contains("event-4047"));
    let page = console.page("/events?severity=error&kind=node-state").await;
    assert!(page.contains("1–50 of 682"));
    assert!(console.page("/events?before=1").await.contains("No event"));
}

#[test]
fn ten_thousand_clients_are_paginated_with_the_busiest_first() {
    let list = client_list(10_000, "").try_into().unwrap();
    let data = cluster(3, "");
    let url = PageUrl::new("/clients");
    let page = clients::clients_page(&list, &data, &url).unwrap().html;
    let rows: Vec<&str> = page.split("<tr id=\"session-").skip(1).collect();
    assert_eq!(rows.len(), 50);
    assert!(rows[0].starts_with("7777\"") && rows[1].starts_with("1\""));
    assert!(page.contains("1–50 of 10,000"));
    let url = url.with("q", "worker-4242,");
    let page = clients::clients_page(&list, &data, &url).unwrap().html;
    assert_eq!(page.matches("<tr id=\"session-").count(), 1);
}

#[tokio::test]
async fn outage_shows_the_last_data_with_its_age() {
    let console = TestConsole::start(cluster(3, "")).await;
    assert!(!console.page("/").await.contains("is unreachable"));
    let data = ClusterData {
        polled_at: Instant::now() - Duration::from_secs(6),
        ..cluster(3, "")
    };
    console.console.monitor().publish(PollResult {
        data: Some(Arc::new(data)),
        error: Some(CliError::unreachable("no metadata leader responded")),
        ..Default::default()
    });
    let page = console.page("/nodes").await;
    assert!(page.contains("The cluster is unreachable.") && page.contains(" s old."));
    assert!(page.contains("data-level=\"unknown\"") && page.contains("storage-3"));
    assert_eq!(console.get("/nodes/1/drain").await.status, 503);
}

#[tokio::test]
async fn request_that_does_not_finish_is_closed() {
    let age_max = Duration::from_millis(200);
    let console = TestConsole::start_with_age_limit(cluster(3, ""), age_max).await;
    let without_body = format!(
        "POST /nodes/1/drain HTTP/1.1\r\nHost: {}\r\n{}\r\nContent-Length: 100\r\n\r\ncsrf=",
        console.address,
        console.cookie()
    );
    for text in ["", "GET / HTTP/1.1\r\nHost: ", without_body.as_str()] {
        let mut stream = console.connect(text).await;
        assert!(read_until_closed(&mut stream).await.is_empty(), "{text:?}");
    }
}

#[tokio::test]
async fn connection_is_closed_after_its_response() {
    let console = TestConsole::start(cluster(3, "")).await;
    let request = "GET /assets/logo.svg HTTP/1.1\r\nHost: console\r\n\r\n";
    let mut stream = console.connect(request).await;
    let response = read_until_closed(&mut stream).await;
    assert!(response.starts_with(b"HTTP/1.1 200"));
}

#[tokio::test]
async fn idle_connections_make_room_for_a_request() {
    let console = TestConsole::start(cluster(3, "")).await;
    let mut idle = Vec::new();
    for _ in 0..CONNECTIONS_MAX {
        idle.push(console.connect("").await);
    }
    console.page("/").await;
    assert!(read_until_closed(&mut idle[0]).await.is_empty());
}

#[test]
fn token_file_is_private_and_reused() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("token");
    let created = SecretToken::load_or_create(&path).unwrap();
    let mode = std::fs::metadata(&path).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
    let loaded = SecretToken::load_or_create(&path).unwrap();
    assert_eq!(created.as_str(), loaded.as_str());

    for invalid in ["", "short", "long enough; but not URL-safe"] {
        std::fs::write(&path, invalid).unwrap();
        assert!(SecretToken::load_or_create(&path).is_err(), "{invalid}");
    }
    std::fs::write(&path, created.as_str()).unwrap();
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o644)).unwrap();
    assert!(SecretToken::load_or_create(&path).is_err());
}
