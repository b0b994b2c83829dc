//! Describes, starts, queries and stops the processes of a cluster.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result, anyhow, bail, ensure};
use dfs_client::{Client, Options};
use dfs_rpc::security::{CERTIFICATE_LIFETIME_DEFAULT, CertificateIssuer, Credentials};
use dfs_types::{
    InodeId, SetAttr,
    credential::{AccessScope, Role},
};
use rustix::process::{getegid, geteuid};
use serde_json::Value;
use tempfile::TempDir;

use crate::{
    Mount, bins,
    disk::Disk,
    logs::{self, ExpectedLogs},
    network::{self, Network, Site},
    process::{self, Process},
    program::{self, CREDENTIALS_VARIABLE},
    proxy::DelayProxy,
    replicas::{self, ReplicaKind, ReplicaLocation},
    require, wait,
};

pub use crate::program::{Output, dfsctl, run};

/// Options of a cluster. Storage nodes report more often than by default, so that tests do not wait
/// for their reports.
#[derive(Clone, Debug)]
pub struct Builder {
    metas: usize,
    storages: usize,
    gateways: usize,
    meta_flags: Vec<(String, String)>,
    storage_flags: Vec<(String, String)>,
    storage_classes: Vec<String>,
    expected: ExpectedLogs,
    /// Number of network namespaces for mounts; `None` if all processes share the loopback
    /// interface.
    network_namespaces_for_mounts: Option<usize>,
    delay_proxies: bool,
    certificate_lifetime: Duration,
    /// `None` if the cluster gets an authority of its own.
    issuer: Option<Arc<CertificateIssuer>>,
}

impl Builder {
    /// Sets the number of metadata nodes (1 by default).
    #[must_use]
    pub fn metas(mut self, count: usize) -> Self {
        self.metas = count;
        self
    }

    /// Sets the number of storage nodes (3 by default).
    #[must_use]
    pub fn storages(mut self, count: usize) -> Self {
        self.storages = count;
        self
    }

    /// Sets the number of S3 gateways (none by default), which serve plain HTTP and are named
    /// `s3-1` and so on.
    #[must_use]
    pub fn gateways(mut self, count: usize) -> Self {
        self.gateways = count;
        self
    }

    /// Adds a flag for all metadata nodes, such as `("--snapshot-threshold", "100")`. The value is
    /// empty for a flag that takes none.
    #[must_use]
    pub fn meta_flag(mut self, flag: &str, value: &str) -> Self {
        set(&mut self.meta_flags, flag, value);
        self
    }

    /// Adds a flag for all storage nodes.
    #[must_use]
    pub fn storage_flag(mut self, flag: &str, value: &str) -> Self {
        set(&mut self.storage_flags, flag, value);
        self
    }

    /// Assigns `classes` to the storage nodes in turn: with `["ssd", "hdd"]`, the odd nodes are
    /// `ssd`. By default, each node detects its class.
    #[must_use]
    pub fn storage_classes(mut self, classes: &[&str]) -> Self {
        self.storage_classes = classes.iter().map(|&class| class.to_owned()).collect();
        self
    }

    /// Allows WARN lines in the logs, because the test causes failures. ERROR lines and panics are
    /// still not allowed.
    ///
    /// Also shortens the failure detector's timeouts, so that the test does not take long. Other
    /// tests keep the defaults, because a busy machine would make healthy nodes suspect.
    #[must_use]
    pub fn faults(mut self) -> Self {
        self.expected.warnings = true;
        // Flags that the test has set take precedence.
        let explicit_flags = std::mem::take(&mut self.meta_flags);
        let short = self
            .meta_flag("--suspect-timeout", "1500ms")
            .meta_flag("--dead-timeout", "4s");
        explicit_flags.iter().fold(short, |builder, (flag, value)| {
            builder.meta_flag(flag, value)
        })
    }

    /// Allows log lines that contain this text, including ERROR lines.
    #[must_use]
    pub fn expect_log(mut self, text: &str) -> Self {
        self.expected.lines.push(text.to_owned());
        self
    }

    /// Runs each process in its own network namespace and creates further namespaces for `mounts`
    /// mounts, see [`Network`]. Requires root.
    #[must_use]
    pub fn network_namespaces_for_mounts(mut self, mounts: usize) -> Self {
        self.network_namespaces_for_mounts = Some(mounts);
        self
    }

    /// Puts a [`DelayProxy`] in front of each metadata node, for [`Cluster::set_meta_round_trip`],
    /// and allows WARN lines in the logs. Cannot be combined with
    /// [`Builder::network_namespaces_for_mounts`].
    #[must_use]
    pub fn delay_proxies(mut self) -> Self {
        self.delay_proxies = true;
        self.expected.warnings = true;
        self
    }

    /// Sets the lifetime of all certificates (30 days by default).
    #[must_use]
    pub fn certificate_lifetime(mut self, lifetime: Duration) -> Self {
        self.certificate_lifetime = lifetime;
        self
    }

    /// Uses the certificate authority of `other`, so that each cluster accepts the credentials of
    /// the other and only the cluster id distinguishes them.
    #[must_use]
    pub fn authority_of(mut self, other: &Cluster) -> Self {
        self.issuer = Some(other.issuer.clone());
        self
    }

    /// Starts the cluster and waits until all storage nodes are alive.
    ///
    /// # Errors
    /// The cluster does not come up in time.
    pub fn start(self) -> Result<Cluster> {
        let mut cluster = self.build()?;
        cluster.start_all()?;
        Ok(cluster)
    }

    /// Prepares the cluster without starting any process.
    ///
    /// # Errors
    /// The temporary directory cannot be created, or the programs are not built.
    pub fn build(self) -> Result<Cluster> {
        let dir = tempfile::Builder::new().prefix("dfs-test-").tempdir()?;
        let site = match self.network_namespaces_for_mounts {
            None => Site::new(),
            Some(mounts) => Site::Network(Network::new(&self.names(mounts))?),
        };
        let issuer = match &self.issuer {
            Some(issuer) => issuer.clone(),
            None => Arc::new(CertificateIssuer::generate(self.certificate_lifetime)?),
        };
        let mut cluster = Cluster {
            issuer,
            metas: (1..=self.metas)
                .map(|i| site.address(&format!("meta-{i}"), 4100 + i))
                .collect(),
            storages: (1..=self.storages)
                .map(|i| site.address(&format!("storage-{i}"), 4000 + i))
                .collect(),
            gateways: (1..=self.gateways)
                .map(|i| site.address(&format!("s3-{i}"), 4300 + i))
                .collect(),
            processes: Vec::new(),
            proxies: Vec::new(),
            mounts: 0,
            expected: self.expected.clone(),
            finished: false,
            owns_root_directory: false,
            meta_flags: self.meta_flags.clone(),
            site,
            disks: BTreeMap::new(),
            dir,
        };
        fs::create_dir_all(cluster.dir().join("log"))?;
        fs::create_dir_all(cluster.dir().join("credentials"))?;
        cluster.issue("admin", Role::Admin, AccessScope::default())?;
        cluster.issue("client", Role::Client, AccessScope::default())?;
        for i in 1..=self.metas {
            let mut flags = self.meta_flags.clone();
            if self.delay_proxies {
                let listen = cluster.site.address(&format!("meta-{i}"), 4200 + i);
                cluster
                    .proxies
                    .push(DelayProxy::start(&cluster.metas[i - 1], &listen)?);
                set(&mut flags, "--listen", &listen);
            }
            let process = cluster.meta_process(i, &flags)?;
            cluster.processes.push(process);
        }
        let mut classes = self.storage_classes.iter().cycle();
        for i in 1..=self.storages {
            let mut flags = self.storage_flags.clone();
            if let Some(class) = classes.next() {
                set(&mut flags, "--class", class);
            }
            let process = cluster.storage_process(i, &flags)?;
            cluster.processes.push(process);
        }
        for i in 1..=self.gateways {
            let process = cluster.gateway_process(i)?;
            cluster.processes.push(process);
        }
        Ok(cluster)
    }

    fn names(&self, mounts: usize) -> Vec<String> {
        let counts = [
            ("meta", self.metas),
            ("storage", self.storages),
            ("mnt", mounts),
            ("s3", self.gateways),
        ];
        counts
            .iter()
            .flat_map(|(kind, count)| (1..=*count).map(move |i| format!("{kind}-{i}")))
            .collect()
    }
}

fn set(flags: &mut Vec<(String, String)>, flag: &str, value: &str) {
    flags.retain(|(known, _)| known != flag);
    flags.push((flag.to_owned(), value.to_owned()));
}

/// A cluster. End it with [`Cluster::finish`].
#[derive(Debug)]
pub struct Cluster {
    issuer: Arc<CertificateIssuer>,
    metas: Vec<String>,
    storages: Vec<String>,
    gateways: Vec<String>,
    processes: Vec<Process>,
    proxies: Vec<DelayProxy>,
    mounts: usize,
    expected: ExpectedLogs,
    finished: bool,
    owns_root_directory: bool,
    meta_flags: Vec<(String, String)>,
    site: Site,
    disks: BTreeMap<String, Disk>,
    // Declared after the disks, because they are mounted in this directory.
    dir: TempDir,
}

impl Cluster {
    /// By default, one metadata node and three storage nodes.
    #[must_use]
    pub fn builder() -> Builder {
        Builder {
            metas: 1,
            storages: 3,
            gateways: 0,
            meta_flags: vec![("--heartbeat-interval".to_owned(), "300ms".to_owned())],
            storage_flags: Vec::new(),
            storage_classes: Vec::new(),
            expected: ExpectedLogs::default(),
            network_namespaces_for_mounts: None,
            delay_proxies: false,
            certificate_lifetime: CERTIFICATE_LIFETIME_DEFAULT,
            issuer: None,
        }
    }

    /// Directory with all files of the cluster: data of the nodes, logs, mount points.
    #[must_use]
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// A directory outside of the cluster's file tree, for files to compare with.
    ///
    /// # Errors
    /// The directory cannot be created.
    pub fn scratch(&self) -> Result<PathBuf> {
        let path = self.dir().join("scratch");
        fs::create_dir_all(&path)?;
        Ok(path)
    }

    /// Addresses of the metadata nodes, in the format that clients expect.
    #[must_use]
    pub fn meta_addresses(&self) -> String {
        self.metas.join(",")
    }

    /// Addresses of the storage nodes, starting with that of `storage-1`.
    #[must_use]
    pub fn storage_addresses(&self) -> &[String] {
        &self.storages
    }

    /// Addresses of the S3 gateways, starting with that of `s3-1`.
    #[must_use]
    pub fn gateway_addresses(&self) -> &[String] {
        &self.gateways
    }

    /// The cluster's certificate authority, as of the start of the cluster.
    #[must_use]
    pub fn issuer(&self) -> &CertificateIssuer {
        &self.issuer
    }

    /// The credentials file of `admin`, of the unrestricted `client`, of a node such as `meta-1`,
    /// or of a name that was passed to [`Cluster::issue`].
    #[must_use]
    pub fn credentials_file(&self, name: &str) -> PathBuf {
        self.dir().join("credentials").join(format!("{name}.pem"))
    }

    /// Issues a new credential offline, and returns its [file](Cluster::credentials_file), which
    /// replaces any earlier one.
    ///
    /// # Errors
    /// The name is invalid, or the file cannot be written.
    pub fn issue(&self, name: &str, role: Role, scope: AccessScope) -> Result<PathBuf> {
        let path = self.credentials_file(name);
        let credentials = self.issuer.issue(name, role, scope, self.metas.clone())?;
        credentials.save(&path)?;
        Ok(path)
    }

    /// A command for `dfsctl` or `mount.dfs` whose environment names the credentials file of
    /// `credential`.
    #[must_use]
    pub fn command(&self, program: &Path, credential: &str) -> Command {
        let mut command = process::command(program);
        command.env(CREDENTIALS_VARIABLE, self.credentials_file(credential));
        command
    }

    /// The option `--credentials=FILE` for the credentials file of `name`.
    #[must_use]
    pub fn credentials_option(&self, name: &str) -> String {
        format!("--credentials={}", self.credentials_file(name).display())
    }

    /// Data directory of a node such as `storage-1`.
    #[must_use]
    pub fn data_dir(&self, name: &str) -> PathBuf {
        self.dir().join(name)
    }

    /// The replicas of a storage node, in chunk files and in segments, sorted by chunk id. If the
    /// node is running, replicas may appear or disappear during the call.
    ///
    /// # Errors
    /// The data directory cannot be read.
    pub fn replicas(&self, name: &str) -> Result<Vec<ReplicaLocation>> {
        replicas::list(&self.data_dir(name)).with_context(|| format!("list the replicas of {name}"))
    }

    /// As [`Cluster::replicas`], but only those that have a file of their own.
    ///
    /// # Errors
    /// The data directory cannot be read.
    pub fn chunk_files(&self, name: &str) -> Result<Vec<ReplicaLocation>> {
        let mut found = self.replicas(name)?;
        found.retain(|replica| replica.kind == ReplicaKind::File);
        Ok(found)
    }

    /// Total number of replicas on all storage nodes.
    ///
    /// # Errors
    /// A data directory cannot be read.
    pub fn count_replicas(&self) -> Result<usize> {
        (1..=self.storages.len())
            .map(|i| Ok(self.replicas(&format!("storage-{i}"))?.len()))
            .sum()
    }

    /// The replica on node `name` of the first chunk of the file at the cluster path `path`.
    ///
    /// # Errors
    /// The file has no chunk, or the node has no replica of it.
    pub fn first_replica_of(&self, path: &str, name: &str) -> Result<ReplicaLocation> {
        // The exit code reports the health of the file.
        let output = self.dfsctl(&["explain", path, "--chunks", "--json"])?;
        let explained: Value =
            serde_json::from_str(&output.stdout).with_context(|| format!("{output:?}"))?;
        let id = &explained["layout"][0]["chunk"];
        self.replicas(name)?
            .into_iter()
            .find(|replica| *id == replica.id.to_string())
            .with_context(|| format!("{name} has no replica of chunk {id}"))
    }

    /// Gives a small disk to a node that was never started, see [`Disk`].
    ///
    /// # Errors
    /// As [`Disk::new`].
    pub fn small_disk(&mut self, name: &str, bytes: u64) -> Result<()> {
        let disk = Disk::new(&self.data_dir(name), bytes)?;
        self.disks.insert(name.to_owned(), disk);
        Ok(())
    }

    /// The small disk of a node.
    ///
    /// # Errors
    /// The node has no small disk.
    pub fn disk(&self, name: &str) -> Result<&Disk> {
        self.disks
            .get(name)
            .with_context(|| format!("{name} has no disk of its own"))
    }

    /// Keeps the directory after the cluster is dropped.
    pub fn keep(&mut self) {
        self.dir.disable_cleanup(true);
    }

    /// Records that the caller has checked the logs, so that they are not printed when the cluster
    /// is dropped.
    pub(crate) fn mark_finished(&mut self) {
        self.finished = true;
    }

    /// Log file of a node.
    #[must_use]
    pub fn log(&self, name: &str) -> PathBuf {
        self.dir().join("log").join(format!("{name}.log"))
    }

    /// Sets the round-trip time of all connections to the metadata nodes. Requires
    /// [`Builder::delay_proxies`].
    pub fn set_meta_round_trip(&self, round_trip: Duration) {
        assert!(!self.proxies.is_empty(), "the cluster has no delay proxies");
        for proxy in &self.proxies {
            proxy.set_round_trip(round_trip);
        }
    }

    fn meta_process(&self, i: usize, flags: &[(String, String)]) -> Result<Process> {
        let name = format!("meta-{i}");
        let peers: Vec<_> = self
            .metas
            .iter()
            .enumerate()
            .map(|(at, addr)| format!("meta-{}={addr}", at + 1))
            .collect();
        let address = &self.metas[i - 1];
        let role_flags = [("--peers", peers.join(","))];
        self.node_process(Role::Meta, &name, address, &role_flags, flags)
    }

    fn storage_process(&self, i: usize, flags: &[(String, String)]) -> Result<Process> {
        let role_flags = [
            ("--meta", self.meta_addresses()),
            ("--rack", format!("rack-{i}")),
        ];
        self.node_process(
            Role::Storage,
            &format!("storage-{i}"),
            &self.storages[i - 1],
            &role_flags,
            flags,
        )
    }

    fn gateway_process(&self, i: usize) -> Result<Process> {
        let name = format!("s3-{i}");
        self.issue(&name, Role::S3, AccessScope::default())?;
        let args = vec![
            self.credentials_option(&name),
            format!("--listen={}", self.gateways[i - 1]),
            format!("--meta={}", self.meta_addresses()),
            "--allow-http".to_owned(),
            // Shorter than many outages that tests cause, so that requests also fail midway.
            "--deadline=10s".to_owned(),
        ];
        let process = Process::new(
            &name,
            bins::path("dfs-s3")?,
            args,
            Vec::new(),
            self.log(&name),
        );
        Ok(process.on(self.site.namespace(&name)))
    }

    fn node_process(
        &self,
        role: Role,
        name: &str,
        address: &str,
        role_flags: &[(&str, String)],
        flags: &[(String, String)],
    ) -> Result<Process> {
        let data = self.data_dir(name).display().to_string();
        let credentials = self.issue(name, role, AccessScope::default())?;
        let credentials = credentials.display().to_string();
        let common = [
            ("--credentials", credentials.as_str()),
            ("--name", name),
            ("--listen", address),
            ("--advertise", address),
            ("--data-dir", &data),
        ];
        let mut args: Vec<String> = Vec::new();
        args.extend(
            common
                .iter()
                .filter(|(flag, _)| flags.iter().all(|(custom, _)| custom != flag))
                .flat_map(|(flag, value)| [(*flag).to_owned(), (*value).to_owned()]),
        );
        args.extend(
            role_flags
                .iter()
                .flat_map(|(flag, value)| [(*flag).to_owned(), value.clone()]),
        );
        args.extend(
            flags
                .iter()
                .flat_map(|(flag, value)| [flag.clone(), value.clone()])
                .filter(|arg| !arg.is_empty()),
        );
        let program = bins::path(&format!("dfs-{role}"))?;
        let process = Process::new(name, program, args, Vec::new(), self.log(name));
        Ok(process.on(self.site.namespace(name)))
    }

    /// Starts an additional metadata node, `meta-i`, which waits to be added to the cluster.
    /// Returns its address.
    ///
    /// # Errors
    /// The node cannot be started.
    pub fn join_meta(&mut self, i: usize) -> Result<String> {
        let name = format!("meta-{i}");
        let address = self.meta_address(i);
        let role_flags = [("--join", self.meta_addresses())];
        let process =
            self.node_process(Role::Meta, &name, &address, &role_flags, &self.meta_flags)?;
        self.processes.insert(0, process);
        self.start(&name)?;
        Ok(address)
    }

    /// Passes `address` as a metadata node to `dfsctl` and to new mounts from now on.
    pub fn use_meta(&mut self, address: &str) {
        self.metas.push(address.to_owned());
    }

    /// Stops passing the address of a removed metadata node to clients.
    pub fn forget_meta(&mut self, i: usize) {
        let address = self.meta_address(i);
        self.metas.retain(|known| *known != address);
    }

    /// Address of the metadata node `meta-i`.
    #[must_use]
    pub fn meta_address(&self, i: usize) -> String {
        self.site.address(&format!("meta-{i}"), 4100 + i)
    }

    /// The network, if each process has its own machine.
    ///
    /// # Errors
    /// The cluster was built without machines.
    pub fn network(&self) -> Result<&Network> {
        match &self.site {
            Site::Network(network) => Ok(network),
            Site::Loopback(_) => bail!("the processes of this cluster share one machine"),
        }
    }

    /// The process of a node.
    ///
    /// # Panics
    /// There is no node with this name.
    pub fn node(&mut self, name: &str) -> &mut Process {
        let found = self
            .processes
            .iter_mut()
            .find(|process| process.name() == name);
        found.unwrap_or_else(|| panic!("no node {name}"))
    }

    /// All nodes, metadata nodes first.
    pub fn nodes(&mut self) -> impl Iterator<Item = &mut Process> {
        self.processes.iter_mut()
    }

    /// Starts every node that is not running, and waits until all are up.
    ///
    /// # Errors
    /// The nodes do not come up in time.
    pub fn start_all(&mut self) -> Result<()> {
        for process in &mut self.processes {
            if process.pid().is_none() {
                process.start()?;
            }
        }
        let storages = self.storages.len();
        // A majority is enough to form the cluster. A node that joins a moment later must catch up
        // before the cluster can tolerate a failure.
        self.wait_for_status("all nodes are up", |status| {
            let mut members = status["meta"]["members"].as_array().into_iter().flatten();
            alive(status) == storages && members.all(|member| member["reachable"] == true)
        })?;
        if !geteuid().is_root() && !self.owns_root_directory {
            self.take_root_directory()?;
            self.owns_root_directory = true;
        }
        Ok(())
    }

    /// Gives the root directory to the user who runs the test, because mounts check modes.
    fn take_root_directory(&self) -> Result<()> {
        let credentials = Credentials::load(&self.credentials_file("admin"))?;
        let options = Options::new(self.metas.clone(), credentials);
        let change = SetAttr {
            uid: Some(geteuid().as_raw()),
            gid: Some(getegid().as_raw()),
            ..SetAttr::default()
        };
        let take = async {
            let client = Client::connect(options).await?;
            let outcome = client.setattr(InodeId::ROOT, change).await;
            client.close().await;
            outcome?;
            Ok(())
        };
        // The caller may itself run on a runtime.
        std::thread::scope(|scope| {
            let thread = scope.spawn(|| tokio::runtime::Runtime::new()?.block_on(take));
            thread.join().expect("the client does not panic")
        })
    }

    /// Starts a node.
    ///
    /// # Errors
    /// The node is already running.
    pub fn start(&mut self, name: &str) -> Result<()> {
        self.node(name).start()
    }

    /// Kills a node with `kill -9`.
    ///
    /// # Errors
    /// The node is not running.
    pub fn kill(&mut self, name: &str) -> Result<()> {
        self.node(name).kill()
    }

    /// Stops a node cleanly.
    ///
    /// # Errors
    /// The node is not running, or does not end cleanly.
    pub fn stop(&mut self, name: &str) -> Result<()> {
        self.node(name).stop()
    }

    /// Starts a metadata node that has to rejoin the group, and waits until it is a voter.
    ///
    /// # Errors
    /// The node does not start, or does not catch up in time.
    pub fn start_joining(&mut self, name: &str) -> Result<()> {
        let log = self.log(name);
        // The log may already contain the message from an earlier join.
        let count_joins = || {
            fs::read_to_string(&log).map_or(0, |log| {
                log.matches("has caught up and is now a full member")
                    .count()
            })
        };
        let before = count_joins();
        self.start(name)?;
        wait::until(&format!("{name} is a voter"), || count_joins() > before)
    }

    /// Waits until the cluster responds and `count` storage nodes are alive.
    ///
    /// # Errors
    /// This does not happen in time.
    pub fn wait_alive(&mut self, count: usize) -> Result<()> {
        let what = format!("{count} storage nodes are alive");
        self.wait_for_status(&what, |status| alive(status) == count)
    }

    /// Waits until `condition` holds for the status document. Fails at once if a node has exited.
    fn wait_for_status(&mut self, what: &str, condition: impl Fn(&Value) -> bool) -> Result<()> {
        let mut last = String::new();
        let waited = wait::until_some(what, || {
            // Without this check, the loop would keep waiting for a dead process.
            if let Some((process, status)) = self
                .processes
                .iter_mut()
                .find_map(|p| p.ended().map(|status| (p, status)))
            {
                let output_text = logs::tail(process.log(), 20);
                return Some(Err(anyhow!(
                    "{} ended with {status}: {output_text}",
                    process.name()
                )));
            }
            match self.status() {
                Ok(status) => {
                    last = status.to_string();
                    condition(&status).then_some(Ok(()))
                }
                Err(error) => {
                    last = error.to_string();
                    None
                }
            }
        });
        waited.with_context(|| last)?
    }

    /// Waits until every chunk is fully replicated. The health level may still be `WARN`, for
    /// example because a node is dead.
    ///
    /// # Errors
    /// This does not happen in time.
    pub fn wait_healthy(&self) -> Result<()> {
        let timeout = format!("{}s", wait::TIMEOUT.as_secs());
        self.dfsctl_ok(&["wait", "replicated", "--timeout", &timeout])?;
        // The last replicas of new chunks may still be in flight.
        wait::until("every chunk is fully replicated", || {
            self.status().is_ok_and(|status| {
                status["replicated"] == true && status["chunks"]["under_replicated"] == 0
            })
        })
    }

    /// Output of `dfsctl status --json`.
    ///
    /// # Errors
    /// The command fails or does not print JSON.
    pub fn status(&self) -> Result<Value> {
        // Unless health is OK, `status` returns an error code but still prints the
        // document.
        let output = self.dfsctl(&["status", "--json"])?;
        serde_json::from_str(&output.stdout).with_context(|| format!("{output:?}"))
    }

    /// Waits until the health check `code` fails for `object`, and returns the status document.
    ///
    /// # Errors
    /// This does not happen in time.
    pub fn wait_for_check(&self, code: &str, object: &str) -> Result<Value> {
        let mut last = Value::Null;
        let waited = wait::until(&format!("{code} is reported for {object}"), || {
            last = self.status().unwrap_or_default();
            let mut checks = last["checks"].as_array().into_iter().flatten();
            checks.any(|check| check["code"] == code && check["object"] == object)
        });
        waited.with_context(|| last.to_string())?;
        Ok(last)
    }

    /// Ends the session of `mount`, as its expiry would.
    ///
    /// # Errors
    /// The mount has no session.
    pub fn end_session(&self, mount: &Mount) -> Result<()> {
        let clients: Vec<Value> = serde_json::from_str(&self.dfsctl_ok(&["clients", "--json"])?)?;
        let path = mount.path().to_str().context("a UTF-8 path")?;
        let client = clients.iter().find(|client| {
            let description = client["description"].as_str();
            description.is_some_and(|description| description.contains(path))
        });
        let session = client.context("the session of the mount")?["session"].to_string();
        self.dfsctl_ok(&["clients", "evict", &session]).map(drop)
    }

    /// Waits for a metadata leader and returns its name.
    ///
    /// # Errors
    /// There is no leader in time.
    pub fn leader(&self) -> Result<String> {
        wait::until_some("a metadata leader", || {
            let leader = self.status().ok()?["meta"]["leader"].as_str()?.to_owned();
            (!leader.is_empty()).then_some(leader)
        })
    }

    /// Runs `dfsctl` against this cluster, as `admin` unless `args` contain `--credentials`.
    ///
    /// # Errors
    /// The program cannot be started.
    pub fn dfsctl(&self, args: &[&str]) -> Result<Output> {
        let mut command = self.admin_command(&bins::path("dfsctl")?)?;
        program::output(command.args(["--meta", &self.meta_addresses()]).args(args))
    }

    /// A command that has the `admin` credential and can reach all nodes, as can its children.
    ///
    /// # Errors
    /// The network namespace cannot be opened.
    pub fn admin_command(&self, program: &Path) -> Result<Command> {
        let mut command = self.command(program, "admin");
        if let Some(namespace) = self.site.namespace(network::HUB) {
            network::enter(&mut command, &namespace)?;
        }
        Ok(command)
    }

    /// Runs `dfsctl` and requires exit code 0.
    ///
    /// # Errors
    /// The command fails. The error contains its output.
    pub fn dfsctl_ok(&self, args: &[&str]) -> Result<String> {
        let output = self.dfsctl(args)?;
        ensure!(output.code == 0, "dfsctl {args:?}: {output:?}");
        Ok(output.stdout)
    }

    /// Runs `dfsctl explain` for a healthy file, and returns its output.
    ///
    /// The command times a request to each node, and fails if one takes a quarter of a second. That
    /// happens on a busy machine, so it is accepted here. The output then names the slow nodes
    /// instead of describing the replicas.
    ///
    /// # Errors
    /// The command fails for another reason. The error contains its output.
    pub fn explain(&self, path: &str, options: &[&str]) -> Result<String> {
        let output = self.dfsctl(&[&["explain", path], options].concat())?;
        let has_slow_verdict = output.stdout.starts_with(&format!("{path}: slow"))
            || output.stdout.contains(r#""verdict":"slow""#);
        let is_only_slow = has_slow_verdict && output.stderr.contains(" ms to ");
        ensure!(
            output.code == 0 || is_only_slow,
            "dfsctl explain {path} {options:?}: {output:?}"
        );
        Ok(output.stdout)
    }

    /// Removes the storage node `name`, whose data is lost, so that the process that runs under its
    /// name with an empty disk can register.
    ///
    /// # Errors
    /// The process is not refused, or the node cannot be removed.
    pub fn remove_predecessor(&self, name: &str) -> Result<()> {
        self.wait_for_check("STORAGE_NODE_REFUSED", name)?;
        self.dfsctl_ok(&["node", "remove", name, "--force"])?;
        Ok(())
    }

    /// Creates a mount.
    ///
    /// # Errors
    /// The mount does not come up.
    pub fn mount(&mut self) -> Result<Mount> {
        self.mount_with("")
    }

    /// Creates a mount with `-o options`.
    ///
    /// # Errors
    /// The mount does not come up.
    pub fn mount_with(&mut self, options: &str) -> Result<Mount> {
        self.mount_with_args(options, &[])
    }

    /// Creates a mount with `-o options` and a supervisor, which replaces the serving process if it
    /// dies.
    ///
    /// # Errors
    /// The mount does not come up.
    pub fn mount_supervised(&mut self, options: &str) -> Result<Mount> {
        require::mount_takeover()?;
        self.mount_with_args(options, &["--supervise"])
    }

    fn mount_with_args(&mut self, options: &str, extra_args: &[&str]) -> Result<Mount> {
        self.mounts += 1;
        let name = format!("mnt-{}", self.mounts);
        let path = self.dir().join(&name);
        let log = self.log(&name);
        Mount::start_on(
            self,
            self.site.namespace(&name),
            &self.meta_addresses(),
            &path,
            options,
            extra_args,
            log,
        )
    }

    /// Ends the test: unmounts, stops all running nodes, and checks all logs.
    ///
    /// # Errors
    /// A process does not end cleanly, or a log contains something that the test did not announce.
    pub fn finish(mut self, mounts: impl IntoIterator<Item = Mount>) -> Result<()> {
        for mut mount in mounts {
            mount.stop()?;
        }
        // Stop the storage nodes first, as an administrator would, so that they can deregister.
        for process in self.processes.iter_mut().rev() {
            if let Some(status) = process.ended() {
                bail!("{} had ended with {status}", process.name());
            }
            if process.pid().is_some() {
                process.stop()?;
            }
        }
        for entry in fs::read_dir(self.dir().join("log"))? {
            self.check_log(&entry?.path())?;
        }
        self.finished = true;
        Ok(())
    }

    /// Checks that a log contains only what the test has announced.
    pub(crate) fn check_log(&self, path: &Path) -> Result<()> {
        let lines = logs::unexpected(path, &self.expected);
        ensure!(
            lines.is_empty(),
            "unexpected in {}:\n{}",
            path.display(),
            lines.join("\n")
        );
        Ok(())
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for process in &mut self.processes {
            if process.pid().is_some() {
                let _ = process.kill();
            }
        }
        if self.finished {
            return;
        }
        let logs = fs::read_dir(self.dir().join("log"))
            .into_iter()
            .flatten()
            .flatten();
        for entry in logs {
            eprintln!(
                "---- end of {}\n{}",
                entry.file_name().display(),
                logs::tail(&entry.path(), 15)
            );
        }
        if std::env::var_os("DFS_TEST_KEEP").is_some() {
            self.dir.disable_cleanup(true);
            eprintln!("kept {}", self.dir().display());
        }
    }
}

/// Writes credentials that belong to no cluster to `dir`, for a program that never reaches one.
/// Returns the option `--credentials=FILE`.
///
/// # Errors
/// The file cannot be written.
pub fn unrelated_credentials_option(dir: &Path, role: Role) -> Result<String> {
    let issuer = CertificateIssuer::generate(CERTIFICATE_LIFETIME_DEFAULT)?;
    let path = dir.join(format!("{role}.pem"));
    let credentials = issuer.issue("unrelated", role, AccessScope::default(), Vec::new())?;
    credentials.save(&path)?;
    Ok(format!("--credentials={}", path.display()))
}

/// Number of storage nodes that are alive according to a status document.
#[must_use]
pub fn alive(status: &Value) -> usize {
    let nodes = status["nodes"]
        .as_array()
        .map(Vec::as_slice)
        .unwrap_or_default();
    nodes.iter().filter(|node| node["state"] == "alive").count()
}
