//! `dfsctl doctor`: its checks under injected failures, and the secrecy of its support bundle.
//!
//! doctor also reports the processes and mounts of concurrent tests, so the assertions select
//! checks by object.

use std::{
    fs::{self, File, Permissions},
    io::Write as _,
    net::TcpListener,
    os::unix::fs::{PermissionsExt as _, symlink},
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use dfs_rpc::security::Credentials;
use dfs_tests::{Cluster, Mount, bins, cluster, files, program};
use dfs_types::credential::{AccessScope, Role};
use serde_json::Value;

/// The timeouts of doctor add up to less than this.
const DURATION_MAX: Duration = Duration::from_secs(60);

/// The output of `dfsctl doctor --json`.
struct Report(Value);

impl Report {
    /// Runs `command`, and checks that it ends in time with the exit code of its worst check.
    fn of(command: &mut Command) -> Result<Self> {
        let started = Instant::now();
        let output = program::output(command)?;
        ensure!(started.elapsed() < DURATION_MAX);
        let report = Self(serde_json::from_str(&output.stdout).context(output.stderr)?);
        let checks = report.checks();
        let has = |status: &str| checks.iter().any(|check| check["status"] == status);
        let expected = match (has("FAIL"), has("WARN")) {
            (true, _) => 5,
            (false, true) => 9,
            (false, false) => 0,
        };
        ensure!(output.code == expected, "{}: {:#}", output.code, report.0);
        for check in checks {
            let needs_action = check["status"] == "WARN" || check["status"] == "FAIL";
            ensure!(check["next_step"].is_string() == needs_action, "{check}");
        }
        Ok(report)
    }

    fn checks(&self) -> &[Value] {
        self.0["checks"].as_array().map_or(&[], Vec::as_slice)
    }

    /// Requires a check with this status and code whose object or message contains `text`.
    fn expect(&self, status: &str, code: &str, text: &str) -> Result<()> {
        let is_found = self.checks().iter().any(|check| {
            let described = format!("{} {}", check["object"], check["message"]);
            check["status"] == status && check["code"] == code && described.contains(text)
        });
        ensure!(is_found, "no {status} {code} {text}: {:#}", self.0);
        Ok(())
    }
}

/// The arguments that make doctor use the configuration and the mounts of `cluster`.
fn doctor_arguments(cluster: &Cluster) -> Vec<String> {
    let dir = cluster.dir().display();
    vec![
        "doctor".to_owned(),
        "--json".to_owned(),
        format!("--meta={}", cluster.meta_addresses()),
        format!("--config-dir={dir}"),
        format!("--run-dir={dir}/run"),
    ]
}

fn doctor(cluster: &Cluster, credential: &str) -> Result<Command> {
    let mut command = cluster.command(&bins::path("dfsctl")?, credential);
    command.args(doctor_arguments(cluster));
    Ok(command)
}

fn mount(cluster: &mut Cluster) -> Result<Mount> {
    let dir = cluster.dir().display().to_string();
    cluster.mount_with(&format!("run_dir={dir}/run,log_file={dir}/elsewhere.txt"))
}

/// Unpacks a bundle with tar(1), and returns its top directory.
fn unpack(bundle: &Path) -> Result<PathBuf> {
    let dir = bundle.with_extension("unpacked");
    files::sh("mkdir \"$2\" && tar -xzf \"$1\" -C \"$2\"", &[bundle, &dir])?;
    Ok(dir.join("dfs-support"))
}

#[test]
fn doctor_diagnoses_failures_with_any_credentials() -> Result<()> {
    let mut cluster = Cluster::builder().faults().start()?;
    let mount = mount(&mut cluster)?;
    let mount_point = mount.path().display().to_string();
    let meta = cluster.meta_address(1);
    let storage = cluster.storage_addresses()[0].clone();
    fs::create_dir(mount.join("team"))?;
    files::write(&mount.join("team/f"), b"x")?;
    cluster.wait_healthy()?;

    let healthy = Report::of(&mut doctor(&cluster, "admin")?)?;
    for (code, text) in [
        ("FUSE_DEVICE", "/dev/fuse"),
        ("SERVER_PROCESS", "storage-1"),
        ("CREDENTIALS_ACCEPTED", "admin"),
        ("METADATA_PORT", "meta-1 responds"),
        ("STORAGE_PORT", &storage),
        ("LOCAL_CLOCK", ""),
        ("CLUSTER_CLOCKS", ""),
        ("CLUSTER_HEALTH", ""),
        ("MOUNT", &mount_point),
    ] {
        healthy.expect("OK", code, text)?;
    }

    // A client with an exposed key, a low limit and an old kernel, while a storage node is down.
    let scope = AccessScope {
        path: "/team".parse()?,
        read_only: true,
        ..AccessScope::default()
    };
    let key = cluster.issue("team", Role::Client, scope)?;
    fs::set_permissions(&key, Permissions::from_mode(0o644))?;
    cluster.kill("storage-1")?;
    let client = Report::of(
        cluster
            .command(Path::new("prlimit"), "team")
            .args(["--nofile=512", "setarch", "--uname-2.6"])
            .arg(bins::path("dfsctl")?)
            .args(doctor_arguments(&cluster)),
    )?;
    client.expect("OK", "CREDENTIALS_ACCEPTED", "team")?;
    client.expect("WARN", "CREDENTIALS_MODE", "0644")?;
    client.expect("WARN", "OPEN_FILE_LIMIT", "512")?;
    client.expect("SKIP", "KERNEL_FEATURE", "mount takeover")?;
    client.expect("OK", "METADATA_PORT", &meta)?;
    client.expect("OK", "STORAGE_PORT", &cluster.storage_addresses()[1])?;
    client.expect("SKIP", "CLUSTER_DISKS", "admin credential")?;

    let mut foreign = doctor(&cluster, "admin")?;
    foreign.arg(cluster::unrelated_credentials_option(
        &cluster.scratch()?,
        Role::Client,
    )?);
    Report::of(&mut foreign)?.expect("FAIL", "CREDENTIALS_ACCEPTED", "")?;

    // A hung node and a hung mount, which is the working directory and the location of a disk.
    let squatter = TcpListener::bind("127.0.0.1:0")?;
    let config = format!(
        "name = 'stopped'\nlisten = '{}'\ndata-dir = ['/nonexistent/disk', '{mount_point}/disk']",
        squatter.local_addr()?
    );
    fs::write(cluster.dir().join("storage.toml"), config)?;
    fs::write(cluster.dir().join("meta.toml"), "name = ")?;
    cluster.wait_for_check("STORAGE_NODE_DEAD", "storage-1")?;
    cluster.node("storage-2").signal(libc::SIGSTOP)?;
    let pid = mount.process().pid().context("the mount runs")?;
    let mut hung = cluster.command(Path::new("sh"), "admin");
    hung.current_dir(mount.path())
        .args(["-c", &format!("kill -STOP {pid} && exec \"$@\""), "sh"])
        .arg(bins::path("dfsctl")?)
        .args(doctor_arguments(&cluster));
    let degraded = Report::of(&mut hung);
    let on_mount = program::output(
        doctor(&cluster, "admin")?
            .arg("--bundle")
            .arg(mount.join("b")),
    );
    mount.process().signal(libc::SIGCONT)?;
    cluster.node("storage-2").signal(libc::SIGCONT)?;
    let degraded = degraded?;
    degraded.expect("FAIL", "MOUNT", "not responding")?;
    degraded.expect("FAIL", "STORAGE_PORT", "storage-1")?;
    degraded.expect("FAIL", "STORAGE_PORT", "storage-2")?;
    degraded.expect("WARN", "CLUSTER_HEALTH", "STORAGE_NODE_DEAD")?;
    degraded.expect("FAIL", "SERVER_CONFIG", "invalid TOML in line 1")?;
    degraded.expect("FAIL", "SERVER_PROCESS", "another process listens")?;
    degraded.expect("FAIL", "DATA_DIRECTORY", "/nonexistent/disk")?;
    degraded.expect("FAIL", "DATA_DIRECTORY", "on the dfs mount")?;
    ensure!(on_mount?.code == 2);

    let anonymous = Report::of(&mut doctor(&cluster, "missing")?)?;
    anonymous.expect("FAIL", "CREDENTIALS_FILE", "missing")?;
    anonymous.expect("OK", "METADATA_PORT", &meta)?;
    anonymous.expect("SKIP", "CREDENTIALS_ACCEPTED", "no usable credentials")?;

    cluster.kill("meta-1")?;
    let bundle = cluster.dir().join("down.tar.gz");
    let down = Report::of(doctor(&cluster, "admin")?.arg("--bundle").arg(&bundle))?;
    down.expect("FAIL", "METADATA_PORT", "refused")?;
    down.expect("FAIL", "METADATA_LEADER", "")?;
    down.expect("FAIL", "MOUNT", "disconnected")?;
    down.expect("SKIP", "STORAGE_PORT", "no leader")?;
    let manifest = fs::read_to_string(unpack(&bundle)?.join("MANIFEST"))?;
    ensure!(
        manifest.contains("status.json  OMITTED: no leader"),
        "{manifest}"
    );

    cluster.start("meta-1")?;
    cluster.finish([mount])
}

#[test]
fn support_bundle_contains_no_secrets() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mount = mount(&mut cluster)?;
    let token = cluster.dfsctl_ok(&["token", "create", "--role", "client"])?;
    let token = token
        .split_whitespace()
        .find(|word| word.starts_with("dfs1-"))
        .context("a token")?;
    // The file of a metadata node also contains the authority's key and the capability keys.
    let meta_file = cluster.credentials_file("meta-1");
    let pem = fs::read_to_string(&meta_file)?;
    let capability_keys = Credentials::load(&meta_file)?
        .trust_bundle()
        .capability_keys;
    let capability_key = hex::encode(&capability_keys.first().context("a key")?.secret);
    let console_token = hex::encode(files::noise(1, 32));

    let planted = format!(
        "joining with {token}\n{pem}\nescaped {pem:?}\nsigning with {capability_key}\n\
         http://127.0.0.1:1/?token={console_token}\npassword: hunter2\nend of the planted lines\n"
    );
    let logs = cluster.dir().join("log");
    File::options()
        .append(true)
        .open(cluster.dir().join("elsewhere.txt"))?
        .write_all(planted.as_bytes())?;
    // The tail of this log starts inside a PEM block.
    let long = format!("too old\n{}", pem.repeat((1 << 20) / pem.len()));
    fs::write(logs.join("long.log"), long)?;
    symlink(&meta_file, logs.join("link.log"))?;
    let config = format!(
        "# hunter2\nname = 'planted'\nrack = '{token}'\nmemory = '64M'\nunknown = 'hunter2'\n\
         password = 271828182\npem = '''{pem}'''\n"
    );
    fs::write(cluster.dir().join("storage.toml"), config)?;
    fs::write(cluster.dir().join("meta.toml"), "hunter2 hunter2")?;
    // A secret that reaches the event log.
    cluster.dfsctl_ok(&["mkdir", "/d"])?;
    cluster.dfsctl_ok(&["snapshot", "create", "/d", &console_token])?;

    let bundle = cluster.dir().join("bundle.tar.gz");
    let mut command = doctor(&cluster, "admin")?;
    command.arg("--dev-dir").arg(cluster.dir());
    command.arg("--bundle").arg(&bundle);
    command
        .env("DFS_JOIN_TOKEN", token)
        .env("DFS_OTHER", "hunter2");
    Report::of(&mut command)?;
    ensure!(fs::metadata(&bundle)?.permissions().mode() & 0o777 == 0o600);
    ensure!(program::output(&mut command)?.code == 4, "the file exists");

    let dir = unpack(&bundle)?;
    let everything = files::sh("find \"$1\" -type f -print -exec cat {} +", &[&dir])?;
    let key_lines = pem
        .lines()
        // The header and the PEM markers contain spaces.
        .filter(|line| line.len() >= 8 && !line.contains(' '));
    let others = [
        &token[token.len() - 20..],
        &capability_key,
        &console_token,
        "hunter2",
        "271828182",
    ];
    for secret in key_lines.chain(others) {
        ensure!(!everything.contains(secret), "the bundle contains {secret}");
    }

    ensure!(everything.contains("end of the planted lines"));
    ensure!(
        !everything.contains("too old"),
        "only the tail of a log is included"
    );
    let mount_point = mount.path().display().to_string();
    for (file, text) in [
        ("report.json", "CREDENTIALS_ACCEPTED"),
        ("versions.json", "meta-1"),
        ("status.json", "storage-3"),
        ("events.json", "snapshot-created"),
        ("mounts.json", &mount_point),
        ("configuration.json", "64M"),
    ] {
        let document: Value = serde_json::from_slice(&fs::read(dir.join(file))?)?;
        ensure!(document.to_string().contains(text), "{file}: {document:#}");
    }
    let manifest = fs::read_to_string(dir.join("MANIFEST"))?;
    ensure!(manifest.contains("link.log  OMITTED"), "{manifest}");
    ensure!(manifest.contains("-long.log  "), "{manifest}");

    fs::remove_file(logs.join("link.log"))?;
    cluster.finish([mount])
}
