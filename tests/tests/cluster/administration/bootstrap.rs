//! `dfsctl init` and `dfsctl join`, and the commands that manage tokens, credentials and the
//! certificate authority. Each machine is a directory that is passed to `--root`.

mod growth;

use std::{
    fs,
    io::Write as _,
    os::unix::fs::PermissionsExt as _,
    path::Path,
    process::{Command, Stdio},
};

use anyhow::{Context, Result, ensure};
use dfs_rpc::join::{JoinToken, TOKEN_PREFIX, TokenSecret};
use dfs_tests::{
    Output, bins, cluster, files, logs, mount, network,
    process::{self, Process},
    program, require, wait,
};
use dfs_types::credential::Role;
use serde_json::Value;
use tempfile::TempDir;

const ADMIN_FILE: &str = "meta-1/etc/dfs/admin.pem";

/// The exit code for a token or credential that the cluster rejects.
const DENIED: i32 = 10;

/// Machines that are set up as an administrator would, and their processes.
struct Deployment {
    processes: Vec<Process>,
    host: String,
    dir: TempDir,
}

impl Deployment {
    fn new() -> Result<Self> {
        Ok(Self {
            processes: Vec::new(),
            host: network::unique_loopback_address(),
            dir: tempfile::Builder::new().prefix("dfs-init-").tempdir()?,
        })
    }

    fn path(&self, relative: &str) -> String {
        self.dir.path().join(relative).display().to_string()
    }

    /// A `dfsctl` that has the administrator's credentials in its environment, and no address.
    fn command(&self, args: &[&str]) -> Result<Command> {
        let mut command = process::command(&bins::path("dfsctl")?);
        command
            .args(args)
            .env("DFS_CREDENTIALS", self.path(ADMIN_FILE))
            .current_dir(self.dir.path());
        Ok(command)
    }

    /// Runs `dfsctl` and requires the exit code `code`.
    fn expect(&self, code: i32, args: &[&str]) -> Result<Output> {
        expect(code, &mut self.command(args)?)
    }

    fn json(&self, args: &[&str]) -> Result<Value> {
        let output = self.expect(0, &[args, &["--json"]].concat())?;
        Ok(serde_json::from_str(&output.stdout)?)
    }

    fn list(&self, args: &[&str]) -> Result<Vec<Value>> {
        Ok(serde_json::from_value(self.json(args)?)?)
    }

    fn token(&self, args: &[&str]) -> Result<String> {
        let output = self.expect(0, &[&["token", "create"], args].concat())?;
        ensure!(output.stdout.lines().count() == 1, "{output:?}");
        Ok(output.stdout.trim().to_owned())
    }

    /// `dfsctl init` or `dfsctl join TOKEN` on the machine `name`.
    fn setup(&self, args: &[&str], name: &str, port: u16) -> Result<Command> {
        let listen = format!("{}:{port}", self.host);
        let node = ["--root", name, "--name", name, "--listen", &listen];
        self.command(&[args, &node].concat())
    }

    /// Starts the server of a machine with nothing but its configuration file.
    fn start(&mut self, name: &str, role: Role) -> Result<()> {
        let config = self.path(&format!("{name}/etc/dfs/{role}.toml"));
        self.spawn(name, &format!("dfs-{role}"), &["--config", &config])
    }

    fn spawn(&mut self, name: &str, program: &str, args: &[&str]) -> Result<()> {
        let args = args.iter().map(|&arg| arg.to_owned()).collect();
        let log = self.path(&format!("{name}.log")).into();
        let mut process = Process::new(name, bins::path(program)?, args, Vec::new(), log);
        process.start()?;
        self.processes.push(process);
        Ok(())
    }

    /// Waits until the elements that a command lists satisfy `condition`.
    fn wait_for(&self, args: &[&str], condition: impl Fn(&[Value]) -> bool) -> Result<()> {
        wait::until(&args.join(" "), || {
            self.list(args).is_ok_and(|list| condition(&list))
        })
        .with_context(|| format!("{:?}\n{}", self.list(args), self.log_tails()))
    }

    fn log_tails(&self) -> String {
        let tails = self.processes.iter().map(|process| {
            let tail = logs::tail(process.log(), 10);
            format!("{}:\n{tail}\n", process.name())
        });
        tails.collect()
    }

    /// Stops all processes, and checks that no log contains a secret or a panic.
    fn finish(mut self) -> Result<()> {
        for process in self.processes.iter_mut().rev() {
            process.stop()?;
            let log = fs::read_to_string(process.log())?;
            for text in [TOKEN_PREFIX, "PRIVATE KEY", "panicked at"] {
                ensure!(!log.contains(text), "{}: {log}", process.name());
            }
        }
        Ok(())
    }
}

impl Drop for Deployment {
    fn drop(&mut self) {
        self.processes.clear();
        let mount_point = self.path("mnt");
        if mount::is_mounted(mount_point.as_ref()) {
            mount::detach(mount_point.as_ref());
        }
    }
}

fn expect(code: i32, command: &mut Command) -> Result<Output> {
    let output = program::output(command)?;
    ensure!(output.code == code, "{command:?}: {output:?}");
    Ok(output)
}

/// Runs `command` until it kills itself at the crash point `point`.
fn crash(point: &str, command: &mut Command) -> Result<()> {
    expect(-1, command.env("DFS_CRASH_POINT", point)).map(drop)
}

fn mode(path: &str) -> Result<u32> {
    let metadata = fs::metadata(path).with_context(|| path.to_owned())?;
    Ok(metadata.permissions().mode() & 0o777)
}

fn text(value: &Value) -> Result<&str> {
    value
        .as_str()
        .with_context(|| format!("{value} is no text"))
}

#[test]
fn init_and_join_build_a_cluster() -> Result<()> {
    require::fuse()?;
    let mut site = Deployment::new()?;
    let [meta_token, storage_token, client_token] = init(&mut site)?;
    for (name, port) in [("meta-2", 4002), ("meta-3", 4003)] {
        expect(0, &mut site.setup(&["join", &meta_token], name, port)?)?;
        site.start(name, Role::Meta)?;
    }
    let join_storage = ["join", &storage_token, "--rack", "rack-7"];
    crash(
        "join-configured",
        &mut site.setup(&join_storage, "storage-1", 4011)?,
    )?;
    for (name, port) in [
        ("storage-1", 4011),
        ("storage-2", 4012),
        ("storage-3", 4013),
    ] {
        expect(0, &mut site.setup(&join_storage, name, port)?)?;
        ensure!(mode(&site.path(&format!("{name}/var/lib/dfs/storage.pem")))? == 0o600);
        site.start(name, Role::Storage)?;
    }
    site.wait_for(&["node", "list"], |nodes| {
        nodes.len() == 3 && nodes.iter().all(|node| node["rack"] == "rack-7")
    })?;
    site.wait_for(&["meta", "status"], |nodes| {
        let followers = nodes.iter().filter(|node| node["role"] == "follower");
        followers.count() == 2
    })?;
    site.expect(0, &["wait", "healthy", "--timeout", "2m"])?;

    mount_client(&mut site, &client_token)?;
    let file = site.path("mnt/f");
    files::write(file.as_ref(), b"content")?;
    rotate_authority(&site)?;
    ensure!(site.expect(0, &["cat", "/f"])?.stdout == "content");
    files::write(file.as_ref(), b"new content")?;

    evict_client(&site)?;
    use_and_revoke_restricted_client(&site)?;
    reject_bad_tokens(&site)?;
    rejoin_revoked_storage_node(&site)?;
    site.finish()
}

/// Creates the cluster, and returns the tokens that `init` has printed.
fn init(site: &mut Deployment) -> Result<[String; 3]> {
    crash("init-staged", &mut site.setup(&["init"], "meta-1", 4001)?)?;
    let output = expect(0, &mut site.setup(&["init"], "meta-1", 4001)?)?;
    ensure!(output.stdout.contains("dfs-meta --config /"), "{output:?}");
    let node_file = site.path("meta-1/var/lib/dfs/meta.pem");
    ensure!(mode(&node_file)? == 0o600 && mode(&site.path(ADMIN_FILE))? == 0o600);

    let before = fs::read(&node_file)?;
    expect(4, &mut site.setup(&["init"], "meta-1", 4001)?)?;
    ensure!(fs::read(&node_file)? == before, "init has replaced the CA");

    site.start("meta-1", Role::Meta)?;
    let tokens: Vec<String> = output
        .stdout
        .lines()
        .filter_map(|line| line.trim().strip_prefix("dfsctl join "))
        .map(str::to_owned)
        .collect();
    tokens.try_into().ok().context("init prints three tokens")
}

/// Joins with a token on standard input, and mounts with the arguments that `join` has printed.
fn mount_client(site: &mut Deployment, token: &str) -> Result<()> {
    let mut join = site
        .command(&["join", "-", "--root", "web-1", "--name", "web-1"])?
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?;
    writeln!(join.stdin.take().context("a pipe")?, "{token}")?;
    let output = join.wait_with_output()?;
    ensure!(output.status.success(), "{output:?}");
    ensure!(mode(&site.path("web-1/etc/dfs/client.pem"))? == 0o600);

    let stdout = String::from_utf8(output.stdout)?;
    let words: Vec<&str> = stdout.split_whitespace().collect();
    let [.., source, _, "-o", options] = words[..] else {
        anyhow::bail!("no mount command in {stdout}");
    };
    let mount_point = site.path("mnt");
    fs::create_dir(&mount_point)?;
    site.spawn(
        "mount",
        "mount.dfs",
        &[source, &mount_point, "-f", "-o", options],
    )?;
    wait::until("the client has mounted", || {
        mount::is_mounted(mount_point.as_ref())
    })
    .with_context(|| site.log_tails())
}

fn rotate_authority(site: &Deployment) -> Result<()> {
    let old = site.list(&["ca", "show"])?;
    // No process uses the credential that the interrupted join has obtained.
    let pending = site.expect(5, &["ca", "rotate", "--timeout", "0s"])?;
    ensure!(
        pending.stdout.contains("storage-1") && pending.stderr.contains("dfsctl ca retire"),
        "{pending:?}"
    );
    site.expect(5, &["ca", "retire"])?;
    ensure!(site.list(&["ca", "show"])?.len() == 2);

    let credentials = site.list(&["credential", "list"])?;
    let unused = credentials
        .iter()
        .filter(|credential| credential["name"] == "storage-1")
        .min_by_key(|credential| credential["created_ns"].as_i64())
        .context("storage-1 has joined")?;
    site.expect(2, &["credential", "revoke", "storage-1"])?;
    site.expect(0, &["credential", "revoke", text(&unused["id"])?])?;

    let rotation = site.json(&["ca", "rotate", "--timeout", "2m"])?;
    let new = site.list(&["ca", "show"])?;
    ensure!(
        new.len() == 1 && new != old && new[0]["fingerprint"] == rotation["authority"],
        "{new:?}"
    );
    Ok(())
}

fn evict_client(site: &Deployment) -> Result<()> {
    let clients = site.list(&["clients"])?;
    let client = clients
        .iter()
        .find(|client| client["credential"]["name"] == "web-1")
        .with_context(|| format!("{clients:?}"))?;
    ensure!(
        text(&client["description"])?.contains(&site.path("mnt"))
            && text(&client["address"])?.starts_with("127."),
        "{client}"
    );
    ensure!(site.expect(0, &["clients"])?.stdout.contains("web-1"));
    let session = client["session"].to_string();
    site.expect(0, &["clients", "evict", &session])?;
    site.expect(3, &["clients", "evict", &session])?;
    wait::until("the mount has reconnected", || {
        files::write(site.path("mnt/g").as_ref(), b"x").is_ok()
    })
}

fn use_and_revoke_restricted_client(site: &Deployment) -> Result<()> {
    let create = ["token", "create", "--role", "client", "--path", "/team"];
    let created = site.expect(0, &create)?;
    ensure!(created.stderr.contains("does not exist"), "{created:?}");
    site.expect(0, &["mkdir", "/team"])?;
    let team = ["--credentials", "team.pem"];
    let as_team = |code, args: &[&str]| site.expect(code, &[args, &team].concat());
    let mut join = site.command(&[&["join", "--name", "team"][..], &team].concat())?;
    expect(0, join.env("DFS_JOIN_TOKEN", created.stdout.trim()))?;

    fs::write(site.path("local"), "data")?;
    as_team(0, &["upload", "--file", "local", "--name", "/team/a"])?;
    as_team(0, &["clone", "/team/a", "/team/b"])?;
    ensure!(as_team(0, &["cat", "/team/b"])?.stdout == "data");
    for line in [
        "ls -l /team",
        "stat /team/a",
        "df",
        "rm /team/a",
        "trash list --since 1h --prefix /team",
        "trash restore /team/a",
    ] {
        as_team(0, &line.split(' ').collect::<Vec<_>>())?;
    }
    let denied = as_team(DENIED, &["token", "create", "--role", "admin"])?;
    ensure!(denied.stderr.contains("holds client team"), "{denied:?}");

    site.expect(0, &["credential", "revoke", "team"])?;
    let list = [&["ls", "/team"][..], &team].concat();
    let revoked = wait::until_some("the credential is rejected", || {
        let output = program::output(&mut site.command(&list).ok()?).ok()?;
        (output.code == DENIED).then_some(output)
    })?;
    ensure!(revoked.stderr.contains("revoked"), "{revoked:?}");
    // The administrator cannot be locked out by accident.
    site.expect(1, &["credential", "revoke", "admin"]).map(drop)
}

fn reject_bad_tokens(site: &Deployment) -> Result<()> {
    let expired = site.token(&["--role", "client", "--ttl", "1s"])?;
    let revoked = site.json(&["token", "create", "--role", "client"])?;
    site.expect(0, &["token", "revoke", text(&revoked["id"])?])?;
    let valid = site.token(&["--role", "client"])?;
    let unknown = JoinToken {
        secret: TokenSecret::random(),
        ..valid.parse()?
    };
    let foreign = JoinToken {
        authority: [7; 32],
        ..valid.parse()?
    };
    site.wait_for(&["token", "list"], |tokens| {
        let has_state = |state| tokens.iter().any(|token| token["state"] == state);
        has_state("expired") && has_state("revoked")
    })?;
    for (token, code, cause) in [
        (expired.as_str(), DENIED, "expired"),
        (text(&revoked["token"])?, DENIED, "revoked"),
        (&unknown.reveal(), DENIED, "token"),
        (&foreign.reveal(), DENIED, "another cluster"),
        (&valid[..valid.len() - 1], 2, "incomplete"),
    ] {
        let output = site.expect(code, &["join", token, "--credentials", "rejected.pem"])?;
        ensure!(output.stderr.contains(cause), "{cause}: {output:?}");
        ensure!(!Path::new(&site.path("rejected.pem")).exists());
    }

    let count = site.list(&["credential", "list"])?.len();
    site.expect(1, &["join", &valid, "--credentials", "/proc/version/a.pem"])?;
    site.expect(4, &["join", &valid, "--credentials", ADMIN_FILE])?;
    ensure!(
        site.list(&["credential", "list"])?.len() == count,
        "the token was used although its result could not be saved"
    );
    Ok(())
}

fn rejoin_revoked_storage_node(site: &Deployment) -> Result<()> {
    let config_file = site.path("storage-2/etc/dfs/storage.toml");
    let config = fs::read_to_string(&config_file)? + "# a comment of the administrator\n";
    fs::write(&config_file, &config)?;
    site.expect(0, &["credential", "revoke", "storage-2"])?;
    let token = site.token(&["--role", "storage"])?;
    let joined = site.json(&["join", &token, "--root", "storage-2"])?;
    ensure!(joined["credential"]["name"] == "storage-2", "{joined}");
    ensure!(fs::read_to_string(&config_file)? == config);
    // The node adopts the new file without a restart.
    site.wait_for(&["credential", "list"], |credentials| {
        credentials.iter().any(|credential| {
            credential["id"] == joined["credential"]["id"] && !credential["last_seen_ns"].is_null()
        })
    })?;
    site.expect(0, &["wait", "healthy", "--timeout", "2m"])
        .map(drop)
}

#[test]
fn ids_come_from_the_cluster_and_reset_starts_over() -> Result<()> {
    let mut site = Deployment::new()?;
    let [token, ..] = init(&mut site)?;
    let join = ["join", token.as_str()];
    let taken = [
        "--root",
        "other",
        "--name",
        "meta-1",
        "--advertise",
        "other",
    ];
    let refused = site.expect(4, &[&join[..], &taken].concat())?;
    ensure!(refused.stderr.contains("another --name"), "{refused:?}");

    for (name, port) in [("fra-1", 4002), ("par-1", 4003)] {
        let joined = expect(0, &mut site.setup(&join, name, port)?)?;
        ensure!(
            joined.stdout.contains("only files were written"),
            "{joined:?}"
        );
        let status = program::output(&mut site.command(&["status"])?)?;
        let warning = format!("{name} has joined as a metadata node, but");
        ensure!(status.stdout.contains(&warning), "{status:?}");
        site.start(name, Role::Meta)?;
    }
    site.wait_for(&["meta", "status"], |nodes| {
        let followers = nodes.iter().filter(|node| node["role"] == "follower");
        followers.count() == 2
    })?;
    let changed = site.expect(4, &["join", &token, "--root", "fra-1", "--name", "fra-2"])?;
    ensure!(changed.stderr.contains("already joined"), "{changed:?}");

    let reset = ["reset", "--root", "meta-1", "--yes"];
    let asked = site.expect(2, &reset[..3])?;
    ensure!(
        asked.stderr.contains("meta-1/var/lib/dfs/meta:"),
        "{asked:?}"
    );
    let running = site.expect(1, &reset)?;
    ensure!(
        running.stderr.contains("a server is using it"),
        "{running:?}"
    );
    site.processes.clear();
    let notes = site.path("meta-1/var/lib/dfs/meta/notes");
    fs::write(&notes, "")?;
    fs::create_dir(site.path("meta-1/var/lib/dfs-console"))?;
    let login_token = site.path("meta-1/var/lib/dfs-console/admin.token");
    fs::write(&login_token, "")?;
    crash("reset-emptied", &mut site.command(&reset)?)?;
    let done = site.expect(0, &reset)?;
    ensure!(done.stderr.contains("notes does not belong"), "{done:?}");
    ensure!(!Path::new(&login_token).exists());
    fs::remove_file(&notes).context("reset keeps other files")?;
    init(&mut site)?;
    site.expect(0, &["ls", "/"])?;
    site.finish()
}

#[test]
fn setup_mistakes_are_refused() -> Result<()> {
    let mut site = Deployment::new()?;
    let [_, storage_token, client_token] = init(&mut site)?;
    let refuse = |code, args: &[&str], name, cause: &str| -> Result<()> {
        let refused = expect(code, &mut site.setup(args, name, 4002)?)?;
        ensure!(refused.stderr.contains(cause), "{refused:?}");
        Ok(())
    };
    expect(0, &mut site.setup(&["init"], "elm", 4002)?)?;
    refuse(4, &["join", &storage_token], "elm", "another cluster")?;
    let client = ["join", &client_token, "--root", "elm", "--name", "elm"];
    site.expect(4, &client)?;
    site.expect(0, &[&client[..], &["--credentials", "elm.pem"]].concat())?;
    site.expect(0, &[&client[..], &["--force"]].concat())?;

    let device = ["join", &storage_token, "--data-dir", "/dev/null"];
    refuse(2, &device, "ash", "it is a device")?;
    expect(0, &mut site.setup(&["join", &storage_token], "ash", 4000)?)?;
    refuse(
        4,
        &["init"],
        "ash",
        "storage.pem belongs to an existing one",
    )?;

    for copy in [
        ["upload", "elm.pem", "dfs:/a/b"],
        ["download", "dfs:/a/b", "b"],
    ] {
        let refused = site.expect(2, &copy)?;
        ensure!(refused.stderr.contains("write /a/b"), "{refused:?}");
    }
    site.finish()
}

#[test]
fn reset_removes_every_file_of_a_storage_node() -> Result<()> {
    let mut site = Deployment::new()?;
    let [_, token, _] = init(&mut site)?;
    expect(0, &mut site.setup(&["join", &token], "ash", 4000)?)?;
    site.start("ash", Role::Storage)?;
    site.wait_for(&["node", "list"], |nodes| nodes.len() == 1)?;
    site.processes.clear();
    site.expect(0, &["reset", "--root", "ash", "--yes"])?;
    let left: Vec<_> = fs::read_dir(site.path("ash/var/lib/dfs/storage"))?.collect();
    ensure!(left.is_empty(), "{left:?}");
    site.finish()
}

#[test]
fn machine_runs_one_storage_node_per_class() -> Result<()> {
    let mut site = Deployment::new()?;
    let [_, token, _] = init(&mut site)?;
    let first = ["join", &token, "--class", "ssd", "--rack", "rack-7"];
    expect(0, &mut site.setup(&first, "mixed", 4000)?)?;
    let first_file = site.path("mixed/etc/dfs/storage.toml");
    let first_config = fs::read_to_string(&first_file)?;

    // The first node has not started yet, so only its files show what it uses.
    let second = ["join", &token, "--root", "mixed", "--class", "hdd"];
    for (options, cause) in [
        ("", "needs --data-dir"),
        ("--data-dir mixed/var/lib/dfs/storage", "own --data-dir"),
        ("--data-dir disk --name mixed", "own --name"),
        ("--data-dir disk --advertise other", "same host"),
        ("--data-dir disk --rack rack-8", "same rack"),
    ] {
        let options: Vec<&str> = options.split_whitespace().collect();
        let refused = site.expect(2, &[&second[..], &options[..]].concat())?;
        ensure!(refused.stderr.contains(cause), "{refused:?}");
    }
    site.expect(0, &[&second[..], &["--data-dir", "disk"]].concat())?;
    ensure!(fs::read_to_string(&first_file)? == first_config);
    ensure!(mode(&site.path("mixed/var/lib/dfs/storage-hdd.pem"))? == 0o600);

    let doctor = ["doctor", "--config-dir", "mixed/etc/dfs"];
    let report = program::output(&mut site.command(&doctor)?)?;
    ensure!(report.stdout.contains("dfs-storage@hdd"), "{report:?}");

    site.start("mixed", Role::Storage)?;
    let second_file = site.path("mixed/etc/dfs/storage-hdd.toml");
    site.spawn("mixed-hdd", "dfs-storage", &["--config", &second_file])?;
    site.wait_for(&["node", "list"], |nodes| {
        nodes.len() == 2 && nodes.iter().all(|node| node["class"].is_string())
    })?;
    let nodes = site.list(&["node", "list"])?;
    for (name, class, port) in [("mixed", "ssd", 4000), ("mixed-hdd", "hdd", 4002)] {
        let node = nodes.iter().find(|node| node["name"] == name);
        let node = node.with_context(|| format!("no {name} in {nodes:?}"))?;
        ensure!(node["class"] == class && node["rack"] == "rack-7", "{node}");
        ensure!(node["address"] == format!("{}:{port}", site.host), "{node}");

        // The class selects the node that joins again.
        let joined = site.json(&["join", &token, "--root", "mixed", "--class", class])?;
        ensure!(joined["credential"]["name"] == name, "{joined}");
    }
    site.finish()
}

#[test]
fn own_authority_and_recovery_of_the_admin_credential() -> Result<()> {
    let mut site = Deployment::new()?;
    files::sh(
        "cd \"$1\" && options='-x509 -newkey rsa:2048 -nodes -days 365' &&
         openssl req $options -subj /CN=root -keyout root.key -out root.pem &&
         openssl req $options -subj /O=Example/CN=intermediate -CA root.pem -CAkey root.key \
             -addext basicConstraints=critical,CA:TRUE -keyout ca.key -out ca.pem",
        &[site.dir.path()],
    )?;
    let wrong_key = ["init", "--ca-cert", "ca.pem", "--ca-key", "root.key"];
    let output = expect(2, &mut site.setup(&wrong_key, "meta-1", 4001)?)?;
    ensure!(output.stderr.contains("does not belong"), "{output:?}");
    let init = ["init", "--ca-cert", "ca.pem", "--ca-key", "ca.key"];
    expect(0, &mut site.setup(&init, "meta-1", 4001)?)?;
    site.start("meta-1", Role::Meta)?;
    let shown = site.expect(0, &["ca", "show", "--pem"])?.stdout;
    ensure!(shown == fs::read_to_string(site.path("ca.pem"))?, "{shown}");
    files::sh(
        "cd \"$1\" && openssl verify -CAfile root.pem -untrusted ca.pem \"$2\"",
        &[site.dir.path(), Path::new(ADMIN_FILE)],
    )?;

    fs::remove_file(site.path(ADMIN_FILE))?;
    site.expect(2, &["token", "list"])?;
    let issue = format!(
        "credential issue --role admin --from meta-1/var/lib/dfs/meta.pem --out {ADMIN_FILE}"
    );
    site.expect(0, &issue.split(' ').collect::<Vec<_>>())?;
    ensure!(site.list(&["token", "list"])?.len() == 3);

    // The lost credential can never be renewed.
    site.expect(5, &["ca", "rotate", "--timeout", "0s"])?;
    site.wait_for(&["credential", "list"], |credentials| {
        credentials.iter().any(|credential| {
            credential["role"] == "meta" && credential["has_newest_authority"] == true
        })
    })?;
    site.expect(0, &["ca", "retire", "--force"])?;
    ensure!(site.expect(0, &["ca", "show", "--pem"])?.stdout != shown);

    let other = expect(0, &mut site.setup(&["init", "--json"], "other", 4002)?)?;
    let other: Value = serde_json::from_str(&other.stdout)?;
    let token = text(&other["tokens"]["meta"])?;
    let refused = site.expect(4, &["join", token, "--root", "meta-1"])?;
    ensure!(refused.stderr.contains("another cluster"), "{refused:?}");
    site.finish()
}

#[test]
fn token_is_absent_from_ps_and_from_errors() -> Result<()> {
    let site = Deployment::new()?;
    let token = JoinToken {
        meta_addresses: vec![format!("{}:4001", site.host)],
        authority: [7; 32],
        secret: TokenSecret::random(),
        role: Role::Client,
    }
    .reveal();
    let secret_part = &token[token.len() - 32..];
    let join = ["join", &token, "--credentials", "a.pem", "--log", "trace"];

    // No server responds, so the process keeps retrying.
    let mut child = site
        .command(&[&join[..], &["--deadline", "10m"]].concat())?
        .stderr(Stdio::null())
        .spawn()?;
    let masked = wait::until("the token is masked", || {
        fs::read_to_string(format!("/proc/{}/cmdline", child.id()))
            .is_ok_and(|line| line.contains("a.pem") && !line.contains(secret_part))
    });
    child.kill()?;
    child.wait()?;
    masked?;

    let mut help = site.command(&["join", "--help"])?;
    for output in [
        site.expect(6, &[&join[..], &["--deadline", "200ms"]].concat())?,
        site.expect(2, &[&token])?,
        site.expect(2, &["join", "-", &token])?,
        site.expect(2, &["join", "-", &token, "--json"])?,
        expect(0, help.env("DFS_JOIN_TOKEN", &token))?,
        cluster::dfsctl(&["help", &token])?,
    ] {
        let printed = format!("{}{}", output.stdout, output.stderr);
        ensure!(
            !printed.is_empty() && !printed.contains(secret_part),
            "{printed}"
        );
    }
    Ok(())
}
