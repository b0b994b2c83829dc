//! Attacks on a running cluster, and the renewal and revocation of certificates.

use std::{
    fs,
    io::{BufRead as _, BufReader, Read as _, Write as _},
    net::TcpStream,
    os::unix::{fs::PermissionsExt as _, process::CommandExt as _},
    path::Path,
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use dfs_proto::{
    rpc_table::{Access, RPC_TABLE, RpcMethod, RpcProperty},
    status::RpcError,
    v1,
};
use dfs_rpc::{
    security::{CERTIFICATE_LIFETIME_DEFAULT, CertificateIssuer, Credentials, Dialer},
    stream,
    transport::{self, Channel},
};
use dfs_tests::{Cluster, bins, files, process, program, require, size::scaled, wait};
use dfs_types::{
    ErrorCode,
    credential::{AccessScope, NOBODY, Role},
};
use tokio::runtime::Runtime;

const RPC_TIMEOUT: Duration = Duration::from_secs(60);

fn issue(cluster: &Cluster, role: Role) -> Result<Credentials> {
    let name = format!("test-{role}");
    let scope = AccessScope::default();
    Ok(cluster.issuer().issue(&name, role, scope, Vec::new())?)
}

/// Connections of one caller to a metadata node and a storage node.
struct ServerChannels {
    meta: Channel,
    storage: Channel,
}

impl ServerChannels {
    /// Must be called within a runtime. Presents no certificate if `credentials` is `None`.
    fn new(cluster: &Cluster, credentials: Option<&Credentials>) -> Result<Self> {
        let authority = cluster.issuer().fingerprints()[0];
        let anonymous = |role| Dialer::anonymous(authority, role);
        let to_meta = credentials.map_or_else(|| anonymous(Role::Meta), Dialer::to_meta);
        let to_storage = credentials.map_or_else(|| anonymous(Role::Storage), Dialer::to_storage);
        let storage = &cluster.storage_addresses()[0];
        Ok(Self {
            meta: transport::connect(&cluster.meta_address(1), &to_meta, RPC_TIMEOUT)?,
            storage: transport::connect(storage, &to_storage, RPC_TIMEOUT)?,
        })
    }

    /// Sends the encoded `message` to the server that has the RPC `path`, and waits for the
    /// response headers. Retries if the connection was closed.
    async fn call(&mut self, path: &'static str, message: &[u8]) -> Result<Option<RpcError>> {
        let is_storage = path.contains("StorageService") || path.contains("ReplicationService");
        let channel = if is_storage {
            &mut self.storage
        } else {
            &mut self.meta
        };
        let length = u32::try_from(message.len())?.to_be_bytes();
        let framed = Bytes::from([&[0], &length[..], message].concat());
        let mut error = None;
        for _ in 0..3 {
            let request = stream::request(path, stream::raw_body(framed.clone()));
            let response = tokio::time::timeout(RPC_TIMEOUT, stream::call(channel, request)).await;
            error = response.with_context(|| format!("{path} hangs"))?.err();
            if error.as_ref().map(|error| error.code) != Some(ErrorCode::Indeterminate) {
                break;
            }
        }
        Ok(error)
    }
}

/// The paths of all gRPC methods.
fn grpc_paths() -> impl Iterator<Item = &'static str> {
    let methods = RPC_TABLE
        .iter()
        .filter(|method| !method.has(RpcProperty::Framed));
    methods.map(|method| method.path)
}

#[test]
fn every_rpc_enforces_the_role_table() -> Result<()> {
    let cluster = Cluster::builder().faults().start()?;
    Runtime::new()?.block_on(async {
        let mut anonymous = ServerChannels::new(&cluster, None)?;
        for path in grpc_paths() {
            let error = anonymous.call(path, &[]).await?;
            let error = error.with_context(|| format!("{path} succeeds without a credential"))?;
            let lacks_certificate = error.message.contains("no certificate");
            ensure!(
                lacks_certificate != (path.ends_with("/Join") || path.ends_with("/CheckJoin")),
                "{path}: {error}"
            );
        }
        for &role in Role::ALL {
            let mut caller = ServerChannels::new(&cluster, Some(&issue(&cluster, role)?))?;
            for path in grpc_paths() {
                let error = caller.call(path, &[]).await?;
                let is_denied = error.as_ref().is_some_and(|error| {
                    error.code == ErrorCode::PermissionDenied
                        && error.message.contains("may not call")
                });
                let is_listed = match RpcMethod::find(path).context(path)?.access {
                    Access::Anonymous => true,
                    Access::Roles(roles) => roles.contains(&role),
                };
                ensure!(is_denied != is_listed, "{role}, {path}: {error:?}");
                ensure!(is_denied || !is_privileged(role, path), "{role}, {path}");
            }
        }
        Ok(())
    })?;
    let log = fs::read_to_string(cluster.log("meta-1"))?;
    let is_denial = |line: &&str| line.contains("audit") && line.contains("denied");
    let mut denials = log.lines().filter(is_denial);
    ensure!(
        denials.any(|line| line.contains("client test-client")),
        "{log}"
    );
    cluster.finish([])
}

/// Restates, independently of the RPC table, the RPCs that `role` must never gain.
fn is_privileged(role: Role, path: &str) -> bool {
    let is_for_clients = path.ends_with("/ListTrash") || path.ends_with("/BucketLifecycle");
    let is_health = ["/ClusterStatus", "/MetaStatus", "/RepairStatus"]
        .iter()
        .any(|name| path.ends_with(name));
    let is_administrative = (path.contains("AdminService") && !is_for_clients && !is_health)
        || path.contains("SecurityService")
        || path.ends_with("/DeleteChunk");
    let is_raft = path.contains("RaftService") || path.ends_with("/OpenRenewalWindow");
    let is_node_rpc = path.ends_with("/RegisterNode") || path.ends_with("/ReplicateChunk");
    let is_gateway_rpc = path.ends_with("/GetAccessKey") || path.ends_with("/CertifyHost");
    match role {
        Role::Client => is_administrative || is_raft || is_node_rpc || is_gateway_rpc,
        Role::Storage => {
            is_administrative || is_raft || is_gateway_rpc || path.ends_with("/Mutate")
        }
        Role::S3 => {
            let is_allowed = is_gateway_rpc
                || [
                    "/Join",
                    "/CheckJoin",
                    "/Refresh",
                    "/ListAccessKeys",
                    "/RenewSession",
                ]
                .iter()
                .any(|name| path.ends_with(name));
            !is_allowed
        }
        Role::Mirror => {
            let is_allowed = path.ends_with("/GetMirrorTarget");
            !is_allowed && (is_privileged(Role::Client, path) || is_for_clients || is_health)
        }
        Role::Admin => is_raft || is_node_rpc,
        Role::Meta => false,
    }
}

#[test]
fn extreme_values_in_any_field_stop_no_server() -> Result<()> {
    let varint_max = [0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x01];
    let signed_max = [0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x7f];
    let mut messages = Vec::new();
    for field in 1..16 {
        messages.push([&[field << 3], &varint_max[..]].concat());
        messages.push([&[field << 3], &signed_max[..]].concat());
        // A byte string, which is also a message whose first field is extreme.
        messages.push([&[field << 3 | 2, 11, 1 << 3], &varint_max[..]].concat());
    }
    let cluster = Cluster::builder().faults().start()?;
    Runtime::new()?.block_on(async {
        for &role in Role::ALL {
            let mut caller = ServerChannels::new(&cluster, Some(&issue(&cluster, role)?))?;
            for path in grpc_paths() {
                // A message that sets no known field would start these every time.
                let is_slow = ["/Backup", "/TriggerSnapshot", "/RenewLeases"]
                    .iter()
                    .any(|method| path.ends_with(method));
                let is_first_role = match RpcMethod::find(path).context(path)?.access {
                    Access::Anonymous => role == Role::Client,
                    Access::Roles(roles) => roles[0] == role,
                };
                let count = if is_slow { 12 } else { messages.len() };
                for message in messages.iter().take(count).filter(|_| is_first_role) {
                    let error = caller.call(path, message).await?;
                    // A handler that panics resets its stream.
                    let code = error.as_ref().map(|error| error.code);
                    ensure!(
                        code != Some(ErrorCode::Internal),
                        "{path}, {message:?}: {error:?}"
                    );
                }
            }
        }
        anyhow::Ok(())
    })?;
    cluster.status()?;
    cluster.dfsctl_ok(&["mkdir", "/still-works"])?;
    cluster.finish([])
}

#[test]
fn unprivileged_user_gets_nothing() -> Result<()> {
    require::root()?;
    let mut cluster = Cluster::builder().start()?;
    let mount = cluster.mount()?;
    let key = mount.join("key");
    files::write(&key, b"top secret")?;
    fs::set_permissions(&key, fs::Permissions::from_mode(0o600))?;
    fs::set_permissions(cluster.dir(), fs::Permissions::from_mode(0o755))?;
    // The build directory may be closed to other users.
    let home = cluster.scratch()?;
    for name in ["dfsctl", "dfs-storage"] {
        fs::copy(bins::path(name)?, home.join(name))?;
    }
    // The user can make any credential, but not with this cluster's authority.
    let forger = CertificateIssuer::generate(CERTIFICATE_LIFETIME_DEFAULT)?;
    for role in [Role::Admin, Role::Storage] {
        let forged = forger.issue("nobody", role, AccessScope::default(), Vec::new())?;
        forged.save(&home.join(format!("{role}.pem")))?;
    }
    files::run("chown", &["-R", "65534:65534", &home.to_string_lossy()])?;
    let as_nobody = |program: &Path| {
        let mut command = process::command(program);
        command.uid(NOBODY).gid(NOBODY).current_dir(&home);
        command.env("HOME", &home);
        command
    };

    let read = program::output(as_nobody("cat".as_ref()).arg(&key))?;
    ensure!(read.stderr.contains("Permission denied"), "{read:?}");
    let mut search = as_nobody("grep".as_ref());
    search.args(["-rlE", "top secret|PRIVATE KEY", "--exclude-dir=scratch"]);
    let found = program::output(search.arg(cluster.dir()))?;
    ensure!(found.stdout.is_empty(), "{found:?}");

    let commands: [&[&str]; 5] = [
        &["cat", "/key"],
        &["rm", "/key"],
        &["trash", "empty", "--yes"],
        &["meta", "backup", "-"],
        &["replication", "set", "1", "--dry-run"],
    ];
    for (credentials, expected) in [
        (cluster.credentials_file("admin"), "Permission denied"),
        (home.join("admin.pem"), "another cluster"),
    ] {
        for args in commands {
            let mut dfsctl = as_nobody(&home.join("dfsctl"));
            dfsctl.args(["--meta", &cluster.meta_addresses(), "--credentials"]);
            let output = program::output(dfsctl.arg(&credentials).args(args))?;
            ensure!(output.code != 0 && output.stdout.is_empty(), "{output:?}");
            ensure!(output.stderr.contains(expected), "{args:?}: {output:?}");
        }
    }

    let rogue_log = home.join("rogue.log");
    let mut rogue = as_nobody(&home.join("dfs-storage"))
        .args(["--name", "rogue", "--listen", "127.0.0.1:0"])
        .args(["--advertise", "127.0.0.1:9", "--data-dir", "data"])
        .args(["--credentials", "storage.pem"])
        .args(["--meta", &cluster.meta_addresses()])
        .stderr(fs::File::create(&rogue_log)?)
        .spawn()?;
    let rejected = wait::until("the rogue node is rejected", || {
        fs::read_to_string(&rogue_log).is_ok_and(|log| log.contains("another cluster"))
    });
    rogue.kill()?;
    rogue.wait()?;
    rejected?;
    ensure!(!cluster.dfsctl_ok(&["status"])?.contains("rogue"));
    ensure!(fs::read(&key)? == b"top secret");
    cluster.finish([mount])
}

#[test]
fn idle_connections_do_not_exhaust_descriptors() -> Result<()> {
    const FLOOD: usize = 300;
    let mut cluster = Cluster::builder()
        .meta_flag("--log-file-size", "256K")
        .build()?;
    for node in cluster.nodes() {
        node.limit_open_files(256);
    }
    cluster.start_all()?;
    let mut mount = cluster.mount()?;
    files::write(&mount.join("before"), b"before")?;

    dfs_os::rlimit::raise_open_file_limit()?;
    let runtime = Runtime::new()?;
    let hostile = issue(&cluster, Role::Client)?;
    let mut authenticated = Vec::new();
    runtime.block_on(async {
        for _ in 0..FLOOD {
            let mut channels = ServerChannels::new(&cluster, Some(&hostile))?;
            for path in [
                "/dfs.v1.MetadataService/StatFs",
                "/dfs.v1.StorageService/StatChunks",
            ] {
                channels.call(path, &[]).await?;
            }
            authenticated.push(channels);
        }
        anyhow::Ok(())
    })?;
    let mut servers = cluster.storage_addresses().to_vec();
    servers.push(cluster.meta_address(1));
    let mut silent = Vec::new();
    for address in &servers {
        for _ in 0..FLOOD {
            silent.push(TcpStream::connect(address)?);
        }
    }

    // Makes the metadata node open new log files, and the storage nodes new chunk files.
    for _ in 0..30 {
        let flags = rustix::fs::XattrFlags::empty();
        rustix::fs::setxattr(mount.path(), "user.a", &vec![0; 60_000], flags)?;
    }
    let data = files::noise(1, 1 << 20);
    files::write(&mount.join("during"), &data)?;
    // New connections of other credentials are still accepted.
    mount.remount()?;
    ensure!(fs::read(mount.join("during"))? == data);
    let events = cluster.dfsctl_ok(&["events", "--kind", "disk-failed", "--json"])?;
    ensure!(!events.contains("disk-failed"), "{events}");
    drop((silent, authenticated, runtime));
    cluster.finish([mount])
}

/// Runs a workload and returns every packet that the cluster's servers sent or received meanwhile.
fn capture_workload(data_encryption: &str, name: &str, content: &[u8]) -> Result<Vec<u8>> {
    let mut cluster = Cluster::builder()
        .metas(3)
        .storage_flag("--data-encryption", data_encryption)
        .start()?;
    let mut servers = cluster.storage_addresses().to_vec();
    servers.extend((1..=3).map(|i| cluster.meta_address(i)));
    let filters: Vec<String> = servers
        .iter()
        .filter_map(|address| address.rsplit_once(':'))
        .map(|(host, port)| format!("(host {host} and port {port})"))
        .collect();
    let capture = cluster.scratch()?.join("capture");
    let mut tcpdump = Command::new("tcpdump")
        .args(["-i", "lo", "-B", "65536", "-U", "-w", "-"])
        .arg(filters.join(" or "))
        .stdout(fs::File::create(&capture)?)
        .stderr(Stdio::piped())
        .spawn()
        .context("run tcpdump, which scripts/test.sh installs")?;
    let mut messages = BufReader::new(tcpdump.stderr.take().context("piped")?);
    let mut summary = String::new();
    messages.read_line(&mut summary)?;
    let workload = (|| {
        ensure!(summary.contains("listening on lo"), "{summary}");
        let mut mount = cluster.mount()?;
        fs::create_dir(mount.join(name))?;
        let path = mount.join(name).join(name);
        files::write(&path, &content.repeat(20_000))?;
        files::write(&mount.join("small"), content)?;
        mount.remount()?;
        ensure!(fs::read(&path)?.starts_with(content));
        ensure!(cluster.dfsctl_ok(&["ls", "/"])?.contains(name));
        // tcpdump receives packets in batches. Once this one is in the file, all earlier ones are.
        let end = b"end of the workload";
        TcpStream::connect(&servers[0])?.write_all(end)?;
        wait::until("tcpdump has written all packets", || {
            fs::read(&capture).is_ok_and(|packets| contains(&packets, end))
        })?;
        Ok(mount)
    })();
    process::send(tcpdump.id(), libc::SIGINT)?;
    messages.read_to_string(&mut summary)?;
    tcpdump.wait()?;
    let mount = workload?;
    ensure!(summary.contains("\n0 packets dropped"), "{summary}");
    let packets = fs::read(&capture)?;
    cluster.finish([mount])?;
    Ok(packets)
}

fn contains(haystack: &[u8], needle: &[u8]) -> bool {
    let mut windows = haystack.windows(needle.len());
    windows.any(|window| window[0] == needle[0] && window == needle)
}

#[test]
fn packet_capture_shows_no_names_and_no_content() -> Result<()> {
    require::programs(&["tcpdump"])?;
    require::root()?;
    let name = "quarterly-payroll";
    let content = b"salary: 123456 ";
    let packets = capture_workload("on", name, content)?;
    ensure!(
        packets.len() > 4 * 20_000 * content.len(),
        "too few packets"
    );
    ensure!(!contains(&packets, name.as_bytes()) && !contains(&packets, content));

    // This also proves that the capture would have shown the content.
    let packets = capture_workload("off", name, content)?;
    ensure!(!contains(&packets, name.as_bytes()) && contains(&packets, content));
    Ok(())
}

/// `DFS_TEST_FULL_SIZE=1` runs this for five minutes with certificates that last one minute.
#[test]
fn workload_outlives_its_certificates() -> Result<()> {
    let lifetime = Duration::from_secs(scaled(24, 60));
    let duration = Duration::from_secs(scaled(30, 300));
    let mut cluster = Cluster::builder()
        .metas(3)
        .certificate_lifetime(lifetime)
        .start()?;
    let mut mount = cluster.mount()?;
    let expiry = |name: &str| Credentials::load(&cluster.credentials_file(name));
    let first_expiry_ns = expiry("client")?.expires_ns();
    let started = Instant::now();
    let mut round = 0;
    while started.elapsed() < duration {
        round += 1;
        let data = files::noise(round, 300_000);
        files::write(&mount.join("f"), &data)?;
        // A new process makes new connections, for which both sides need current certificates.
        let copy = cluster.scratch()?.join("copy");
        let out = copy.to_string_lossy();
        cluster.dfsctl_ok(&["download", "--name", "/f", "--out", &out])?;
        ensure!(fs::read(&copy)? == data);
        fs::remove_file(&copy)?;
        std::thread::sleep(Duration::from_millis(500));
    }
    let now_ns = dfs_rpc::security::wall_clock_ns();
    ensure!(first_expiry_ns < now_ns, "the first certificate is valid");
    for name in ["client", "admin", "meta-2", "storage-3"] {
        ensure!(expiry(name)?.expires_ns() > now_ns, "{name} has expired");
    }
    mount.remount()?;
    ensure!(fs::read(mount.join("f"))? == files::noise(round, 300_000));
    cluster.finish([mount])
}

#[test]
fn revocation_cuts_off_open_connections_within_ten_seconds() -> Result<()> {
    let cluster = Cluster::builder().start()?;
    let credentials = issue(&cluster, Role::Client)?;
    let paths = [
        "/dfs.v1.CredentialService/Refresh",
        "/dfs.v1.StorageService/StatChunks",
    ];
    let refresh = stream::encode_message(&v1::RefreshRequest {
        expires_ns: credentials.expires_ns(),
        ..v1::RefreshRequest::default()
    });
    let messages = [&refresh[5..], &[]];
    let runtime = Runtime::new()?;
    let mut channels = runtime.block_on(async {
        let mut channels = ServerChannels::new(&cluster, Some(&credentials))?;
        for (path, message) in paths.into_iter().zip(messages) {
            let error = channels.call(path, message).await?;
            ensure!(error.is_none(), "{path}: {error:?}");
        }
        Ok(channels)
    })?;

    let id = credentials.credential().id.short();
    cluster.dfsctl_ok(&["credential", "revoke", &id])?;
    wait::within("both servers reject it", Duration::from_secs(10), || {
        paths.into_iter().zip(messages).all(|(path, message)| {
            let result = runtime.block_on(channels.call(path, message));
            matches!(result, Ok(Some(error)) if error.message.contains("revoked"))
        })
    })?;
    let events = cluster.dfsctl_ok(&["events", "--kind", "audit"])?;
    ensure!(events.contains(&id) && events.contains("admin"), "{events}");
    cluster.finish([])
}

#[test]
fn one_command_recovers_a_cluster_whose_certificates_have_expired() -> Result<()> {
    let mut cluster = Cluster::builder()
        .faults()
        .expect_log("expired at")
        .start()?;
    let mut bundle = cluster.issuer().bundle().clone();
    bundle.certificate_lifetime_s = 0;
    let expiring = CertificateIssuer::from_bundle(bundle)?;
    let revoked = expiring.issue("lost", Role::Admin, AccessScope::default(), Vec::new())?;
    revoked.save(&cluster.credentials_file("lost"))?;
    cluster.dfsctl_ok(&["credential", "revoke", &revoked.credential().id.to_string()])?;
    for node in cluster.nodes() {
        node.kill()?;
    }
    for (name, role) in [
        ("admin", Role::Admin),
        ("meta-1", Role::Meta),
        ("storage-1", Role::Storage),
        ("storage-2", Role::Storage),
        ("storage-3", Role::Storage),
    ] {
        let expired = expiring.issue(name, role, AccessScope::default(), Vec::new())?;
        expired.save(&cluster.credentials_file(name))?;
    }
    for node in cluster.nodes() {
        node.start()?;
    }
    let rejected = cluster.dfsctl(&["ls", "/"])?;
    ensure!(rejected.stderr.contains("credential renew"), "{rejected:?}");

    let node = cluster.credentials_file("meta-1");
    let from = node.to_string_lossy();
    cluster.dfsctl_ok(&[
        "credential",
        "renew",
        "--expired-within",
        "1h",
        "--from",
        &from,
    ])?;
    cluster.dfsctl_ok(&["ls", "/"])?;
    let mount = cluster.mount()?;
    files::write(&mount.join("f"), b"data")?;
    let lost = cluster.credentials_file("lost");
    let rejected = cluster.dfsctl(&["--credentials", &lost.to_string_lossy(), "ls", "/"])?;
    ensure!(rejected.stderr.contains("revoked"), "{rejected:?}");
    cluster.finish([mount])
}
