//! The directory of a local cluster: its files, its lock, and the processes that belong to it.

use std::{
    fs::{self, File, Permissions},
    io::{self, Write as _},
    os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant},
};

use dfs_admin_views::{error::CliError, format::quote_path};
use dfs_os::atomic_file::{self, DirLock};
use dfs_rpc::security::PrivateKey;
use rustix::process::Signal;

use super::{
    mounts,
    ports::ReservedPort,
    process::RunningProcess,
    spec::{ClusterSpec, ProcessName, SpecArgs},
};
use crate::{
    local::{failed, program_dir},
    output::Output,
};

/// The name of the administrator's credential.
pub(super) const ADMIN: &str = "admin";
/// The name of the file that a shell sources to use the cluster.
pub(super) const ENV_FILE: &str = "env";
const SPEC_FILE: &str = "cluster.json";
const CONSOLE_TOKEN_FILE: &str = "credentials/console.token";
/// The access key in the environment file: PKCS #8 in hexadecimal.
const ACCESS_KEY_FILE: &str = "credentials/s3.key";
/// The region that S3 clients handle best. The gateway accepts any.
const REGION: &str = "us-east-1";
const SUBDIRECTORIES: [&str; 4] = ["credentials", "data", "log", "run"];

/// How long to wait for another dfsctl; longer than any start or stop takes.
const LOCK_TIMEOUT: Duration = Duration::from_secs(90);
/// How long a process may take to exit after a signal. After SIGKILL, only an uninterruptible disk
/// wait takes longer.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

/// A local cluster.
#[derive(Debug)]
pub(super) struct DevCluster {
    /// Absolute, without symbolic links, UTF-8.
    dir: PathBuf,
    spec: ClusterSpec,
    /// `None` if the cluster is only inspected.
    _lock: Option<DirLock>,
}

impl DevCluster {
    /// Opens an existing cluster in order to inspect it.
    pub(super) fn open(dir: &Path) -> Result<Self, CliError> {
        let dir = canonical_dir(dir)?;
        let spec = load_spec(&dir)?.ok_or_else(|| no_cluster(&dir))?;
        Ok(Self {
            dir,
            spec,
            _lock: None,
        })
    }

    /// Opens an existing cluster, and excludes other dfsctl processes as long as the value lives.
    pub(super) fn open_locked(dir: &Path, out: Output) -> Result<Self, CliError> {
        let lock = lock(&canonical_dir(dir)?, out)?;
        Ok(Self {
            _lock: Some(lock),
            ..Self::open(dir)?
        })
    }

    /// Locks the cluster in `dir` and applies `args` to it, or creates one. The new specification
    /// takes effect with [`save`](Self::save).
    pub(super) fn configure(dir: &Path, args: &SpecArgs, out: Output) -> Result<Self, CliError> {
        atomic_file::create_dir_all(dir).map_err(failed("create", dir))?;
        let dir = canonical_dir(dir)?;
        // A storage node would read its --data-dir as a list, and write outside of `dir`.
        if dir.to_string_lossy().contains(',') {
            let message = format!("cannot use {}: the path contains a comma", dir.display());
            return Err(CliError::local(message).hint("choose another directory with --dir"));
        }
        let lock = lock(&dir, out)?;
        let stored = load_spec(&dir)?;
        let mut cluster = Self {
            dir,
            spec: stored.clone().unwrap_or_default(),
            _lock: Some(lock),
        };
        if stored.is_none() && cluster.has_data() {
            let dir = cluster.dir.display();
            return Err(
                CliError::local(format!("{dir} holds data, but {SPEC_FILE} is missing"))
                    .hint("choose another --dir, or remove its `data` subdirectory"),
            );
        }
        if cluster.spec.served || cluster.has_running_process() {
            cluster.update(args, out)?;
        } else {
            cluster.spec = ClusterSpec::new(args, out)?;
            // Remove the leftovers of a first start that has failed.
            for name in ["data", "credentials"] {
                let path = cluster.dir.join(name);
                if stored.is_some() && path.exists() {
                    fs::remove_dir_all(&path).map_err(failed("clear", &path))?;
                }
            }
        }
        cluster.check_mount_point()?;
        for name in SUBDIRECTORIES {
            let path = cluster.dir.join(name);
            atomic_file::create_dir_all(&path).map_err(failed("create", &path))?;
        }
        let private = cluster.dir.join("credentials");
        fs::set_permissions(&private, Permissions::from_mode(0o700))
            .map_err(failed("set mode 0700 on", &private))?;
        Ok(cluster)
    }

    fn update(&mut self, args: &SpecArgs, out: Output) -> Result<(), CliError> {
        let mut spec = self.spec.clone();
        let needs_restart = spec.update(args)?;
        if let Some(point) = &self.spec.mount
            && spec.mount != self.spec.mount
            && self.find(ProcessName::Mount).is_some()
        {
            return Err(
                CliError::local(format!("the cluster is mounted at {point}"))
                    .hint("run `dfsctl dev stop mount` first to mount it elsewhere"),
            );
        }
        if args.no_console {
            self.stop(&[ProcessName::Console], out)?;
        }
        if args.no_s3 {
            self.stop(&[ProcessName::S3], out)?;
        }
        if needs_restart && self.has_running_process() {
            out.note(
                "the new options apply only to processes started from now on; run `dev down` and \
                 `dev up` to apply them to all",
            );
        }
        self.spec = spec;
        Ok(())
    }

    /// Rejects a mount point that would hide the cluster's own files.
    fn check_mount_point(&self) -> Result<(), CliError> {
        let Some(point) = &self.spec.mount else {
            return Ok(());
        };
        let is_inside = |name| Path::new(point).starts_with(self.dir.join(name));
        if self.dir.starts_with(point) || SUBDIRECTORIES.into_iter().any(is_inside) {
            let message = format!("a mount at {point} would hide the cluster's own files");
            return Err(CliError::usage(message));
        }
        Ok(())
    }

    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    pub(super) fn spec(&self) -> &ClusterSpec {
        &self.spec
    }

    /// Credentials of a process, or of the administrator.
    pub(super) fn credentials_file(&self, name: &str) -> PathBuf {
        self.dir.join(format!("credentials/{name}.pem"))
    }

    /// Log of a process, with its standard output and error.
    pub(super) fn log_file(&self, name: ProcessName) -> PathBuf {
        self.dir.join(format!("log/{name}.log"))
    }

    pub(super) fn pid_file(&self, name: ProcessName) -> PathBuf {
        self.dir.join(format!("run/{name}.pid"))
    }

    /// Whether any process has a data directory.
    pub(super) fn has_data(&self) -> bool {
        fs::read_dir(self.dir.join("data")).is_ok_and(|mut entries| entries.next().is_some())
    }

    /// Returns the login URL, or `None` if the cluster has no console or its token was removed.
    pub(super) fn console_url(&self) -> Result<Option<String>, CliError> {
        let path = self.dir.join(CONSOLE_TOKEN_FILE);
        if !self.spec.console || !path.exists() {
            return Ok(None);
        }
        let token = fs::read_to_string(&path).map_err(failed("read", &path))?;
        let address = self.spec.address(ProcessName::Console);
        Ok(Some(format!("http://{address}/?token={}", token.trim())))
    }

    /// Returns the URL of the S3 gateway, if the cluster has one.
    pub(super) fn s3_url(&self) -> Option<String> {
        let address = self.spec.address(ProcessName::S3);
        self.spec.s3.then(|| format!("http://{address}"))
    }

    /// Returns the access key of the environment file, which is generated on the first call.
    pub(super) fn access_key(&self) -> Result<PrivateKey, CliError> {
        let path = self.dir.join(ACCESS_KEY_FILE);
        if !path.exists() {
            let key = PrivateKey::generate().map_err(CliError::local)?;
            write_private_file(&path, &hex::encode(key.der()))?;
        }
        let text = fs::read(&path).map_err(failed("read", &path))?;
        let key = hex::decode(text)
            .ok()
            .and_then(|der| PrivateKey::from_der(der.into()).ok());
        key.ok_or_else(|| {
            CliError::local(format!("cannot parse {}", path.display()))
                .hint("remove the file to get a new access key")
        })
    }

    /// Records that the cluster may hold data from now on.
    pub(super) fn mark_served(&mut self) -> Result<(), CliError> {
        if self.spec.served {
            return Ok(());
        }
        self.spec.served = true;
        self.save()
    }

    /// Writes the specification and the environment file.
    pub(super) fn save(&self) -> Result<(), CliError> {
        let spec = serde_json::to_string_pretty(&self.spec).map_err(CliError::local)?;
        let path = self.dir.join(SPEC_FILE);
        atomic_file::write_file(&path, format!("{spec}\n").as_bytes())
            .map_err(failed("write", &path))?;
        // Create the login token here instead of leaving that to the console, so that the login URL
        // is known even while the console is stopped.
        let token_file = self.dir.join(CONSOLE_TOKEN_FILE);
        if self.spec.console && !token_file.exists() {
            let token = hex::encode(rand::random::<[u8; 32]>());
            write_private_file(&token_file, &format!("{token}\n"))?;
        }
        write_private_file(&self.dir.join(ENV_FILE), &self.env_text()?)
    }

    /// Content of the environment file, in POSIX shell syntax. Sourcing it twice does not extend
    /// `PATH` twice.
    fn env_text(&self) -> Result<String, CliError> {
        let mut variables = vec![
            ("DFS_META_ADDRS", Some(self.spec.meta_addresses().join(","))),
            (
                "DFS_CREDENTIALS",
                Some(self.credentials_file(ADMIN).display().to_string()),
            ),
            ("DFS_DEV_DIR", Some(self.dir.display().to_string())),
            ("DFS_MOUNT", self.spec.mount.clone()),
            ("DFS_CONSOLE_URL", self.console_url()?),
        ];
        // Without an S3 gateway, leave the user's own `AWS_*` variables alone.
        if let Some(url) = self.s3_url() {
            let key = self.access_key()?;
            variables.extend([
                ("AWS_ENDPOINT_URL", Some(url)),
                ("AWS_ACCESS_KEY_ID", Some(key.access_key_id().to_string())),
                ("AWS_SECRET_ACCESS_KEY", Some(key.secret_access_key())),
                ("AWS_SESSION_TOKEN", None),
                ("AWS_REGION", Some(REGION.to_owned())),
                ("AWS_DEFAULT_REGION", Some(REGION.to_owned())),
                ("AWS_ALLOW_HTTP", Some("true".to_owned())),
            ]);
        }
        let mut text = "# Written by dfsctl dev up. Use: . ./env\n".to_owned();
        for (name, value) in variables {
            text += &match value {
                Some(value) => format!("export {name}={}\n", quote_path(value.as_ref())),
                None => format!("unset {name}\n"),
            };
        }
        if let Some(dir) = program_dir().as_deref().map(quote_path) {
            text += &format!(
                "case \":$PATH:\" in *:{dir}:*) ;; *) export PATH={dir}:\"$PATH\" ;; esac\n"
            );
        }
        Ok(text)
    }

    /// Reserves the ports of the processes in `names` that are not running yet, so that no other
    /// dfsctl process chooses them. Assigns a new port to a process that has none, or whose port
    /// was taken by another program.
    ///
    /// # Errors
    /// The port of a metadata node is taken, or no port is free.
    pub(super) fn reserve_ports(
        &mut self,
        names: &[ProcessName],
        out: Output,
    ) -> Result<Vec<ReservedPort>, CliError> {
        let mut reserved = Vec::new();
        for &name in names {
            if matches!(name, ProcessName::Mount | ProcessName::Worker) || self.find(name).is_some()
            {
                continue;
            }
            let old_port = self.spec.ports.get(&name.to_string()).copied();
            if let Some(reservation) = old_port.and_then(ReservedPort::try_reserve) {
                reserved.push(reservation);
                continue;
            }
            let taken: Vec<u16> = self.spec.ports.values().copied().collect();
            let new = ReservedPort::choose(&taken)?;
            match (old_port, name) {
                (None, _) => {}
                (Some(port), ProcessName::Meta(_)) => {
                    let error =
                        CliError::local(format!("cannot start {name}: port {port} is in use"));
                    return Err(error.hint(format!(
                        "the port of a metadata node cannot change; find the other process with \
                         `ss -ltnp 'sport = :{port}'`, stop it, and try again"
                    )));
                }
                (Some(port), _) => out.warn(format!(
                    "port {port} is in use, so {name} moves to port {}",
                    new.port()
                )),
            }
            self.spec.ports.insert(name.to_string(), new.port());
            reserved.push(new);
        }
        Ok(reserved)
    }

    /// The two consecutive arguments by which a process is recognized.
    fn identifying_arguments(&self, name: ProcessName) -> [String; 2] {
        let dir = self.dir.display();
        match name {
            ProcessName::Meta(_) | ProcessName::Storage(_) => {
                ["--data-dir".to_owned(), format!("{dir}/data/{name}")]
            }
            ProcessName::Mount => [
                self.spec.meta_addresses().join(","),
                self.spec.address(name),
            ],
            ProcessName::Console => [
                "--token-file".to_owned(),
                format!("{dir}/{CONSOLE_TOKEN_FILE}"),
            ],
            ProcessName::Worker | ProcessName::S3 => [
                "--credentials".to_owned(),
                self.credentials_file(&name.to_string())
                    .display()
                    .to_string(),
            ],
        }
    }

    /// The command line of a process, without the program.
    pub(super) fn arguments(&self, name: ProcessName) -> Vec<String> {
        let spec = &self.spec;
        let address = spec.address(name);
        let metas = spec.meta_addresses().join(",");
        let mut words = Vec::new();
        let mut mount_options = spec.mount_options.iter().flat_map(|list| list.split(','));
        let has_own_credentials = name == ProcessName::Mount
            && mount_options.any(|option| option.starts_with("credentials="));
        if !has_own_credentials && !matches!(name, ProcessName::Worker | ProcessName::S3) {
            let file = self.credentials_file(&name.to_string());
            words.extend(["--credentials".to_owned(), file.display().to_string()]);
        }
        if name == ProcessName::Console {
            words.push("console".to_owned());
        }
        words.extend(self.identifying_arguments(name));
        let node_flags = [
            format!("--name={name}"),
            format!("--listen={address}"),
            format!("--advertise={address}"),
        ];
        match name {
            ProcessName::Meta(_) => {
                let peers = spec
                    .metas()
                    .map(|peer| format!("{peer}={}", spec.address(peer)));
                words.extend(node_flags);
                words.push(format!("--peers={}", peers.collect::<Vec<_>>().join(",")));
                words.push(format!("--replication={}", spec.replication));
                words.push(format!("--write-quorum={}", spec.replication / 2 + 1));
                words.extend(spec.meta_options.arguments());
            }
            ProcessName::Storage(number) => {
                words.extend(node_flags);
                words.extend(spec.class(number).map(|class| format!("--class={class}")));
                words.push(format!("--meta={metas}"));
                words.extend(spec.storage_options.arguments());
            }
            ProcessName::Mount => {
                if !spec.mount_options.is_empty() {
                    words.extend(["-o".to_owned(), spec.mount_options.join(",")]);
                }
                words.extend(["-f".to_owned(), "--supervise".to_owned()]);
            }
            ProcessName::Worker => {
                words.extend([
                    "worker".to_owned(),
                    format!("--meta={metas}"),
                    "--log=info".to_owned(),
                ]);
            }
            ProcessName::Console | ProcessName::S3 => {
                words.extend([format!("--listen={address}"), format!("--meta={metas}")]);
            }
        }
        // Allow every origin, for web applications under development. A web page still needs an
        // access key or a presigned URL.
        words.extend((name == ProcessName::S3).then(|| "--cors-origin=*".to_owned()));
        words
    }

    /// Finds the processes of `name`. A mount has two: its supervisor, which comes first, and the
    /// serving process.
    pub(super) fn find_all(&self, name: ProcessName) -> impl Iterator<Item = RunningProcess> {
        RunningProcess::find(self.identifying_arguments(name), &self.pid_file(name))
    }

    /// Finds the first process of `name`, if it is running.
    pub(super) fn find(&self, name: ProcessName) -> Option<RunningProcess> {
        self.find_all(name).next()
    }

    fn has_running_process(&self) -> bool {
        let mut names = self.spec.names().into_iter();
        names.any(|name| self.find(name).is_some())
    }

    /// Sends `signal` to the processes of `name`. After SIGKILL, waits until each one is gone, so
    /// that the supervisor of a mount cannot restart the serving process.
    pub(super) fn signal(&self, name: ProcessName, signal: Signal) -> Result<(), CliError> {
        for process in self.find_all(name) {
            send(name, &process, signal)?;
        }
        if signal == Signal::KILL {
            self.remove_pid_file(name)?;
        }
        Ok(())
    }

    /// Terminates the processes concurrently and kills those that do not exit in time. Returns how
    /// many were running.
    pub(super) fn stop(&self, names: &[ProcessName], out: Output) -> Result<u64, CliError> {
        let mut count = 0;
        let mut stopping = Vec::new();
        for &name in names {
            let processes: Vec<_> = self.find_all(name).collect();
            // The supervisor of a mount stops the serving process itself.
            if let Some(first) = processes.first() {
                send(name, first, Signal::TERM)?;
                count += 1;
            }
            for process in processes {
                // A paused process handles the signal only after it is resumed.
                send(name, &process, Signal::CONT)?;
                stopping.push((name, process));
            }
        }
        let deadline = Instant::now() + EXIT_TIMEOUT;
        for (name, process) in stopping {
            if !process.wait_for_exit(deadline) {
                out.warn(format!(
                    "{name} (pid {}) did not exit within {} s and was killed",
                    process.pid(),
                    EXIT_TIMEOUT.as_secs()
                ));
                send(name, &process, Signal::KILL)?;
            }
        }
        for &name in names {
            self.remove_pid_file(name)?;
            if name == ProcessName::Mount {
                mounts::detach_dead(self.spec.address(name).as_ref())?;
            }
        }
        Ok(count)
    }

    fn remove_pid_file(&self, name: ProcessName) -> Result<(), CliError> {
        let path = self.pid_file(name);
        atomic_file::remove_file(&path).map_err(failed("remove", &path))
    }
}

/// Sends `signal`. If it is SIGKILL, also waits until the process is gone.
fn send(name: ProcessName, process: &RunningProcess, signal: Signal) -> Result<(), CliError> {
    let pid = process.pid();
    let sent = process.signal(signal);
    sent.map_err(|error| CliError::io(format!("cannot signal {name} (pid {pid})"), &error))?;
    if signal != Signal::KILL || process.wait_for_exit(Instant::now() + EXIT_TIMEOUT) {
        return Ok(());
    }
    let message = format!("cannot kill {name} (pid {pid}): it does not exit after SIGKILL");
    Err(CliError::local(message)
        .hint("it is blocked on a disk or a file system; see /proc/PID/wchan"))
}

fn canonical_dir(dir: &Path) -> Result<PathBuf, CliError> {
    match fs::canonicalize(dir) {
        Ok(dir) if dir.to_str().is_some() => Ok(dir),
        Ok(dir) => Err(CliError::usage(format!(
            "{}: the path of --dir must be UTF-8",
            dir.display()
        ))),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Err(no_cluster(dir)),
        Err(error) => Err(failed("use", dir)(error)),
    }
}

fn no_cluster(dir: &Path) -> CliError {
    CliError::not_found(format!("there is no cluster in {}", dir.display()))
        .hint("run `dfsctl dev up` to create one, or select another directory with --dir")
}

fn lock(dir: &Path, out: Output) -> Result<DirLock, CliError> {
    let deadline = Instant::now() + LOCK_TIMEOUT;
    let mut note = Some("waiting for another dfsctl to release the cluster ...");
    while Instant::now() < deadline {
        if let Some(lock) = atomic_file::lock_dir(dir).map_err(failed("lock", dir))? {
            return Ok(lock);
        }
        if let Some(note) = note.take() {
            out.note(note);
        }
        thread::sleep(Duration::from_millis(50));
    }
    Err(failed("lock", dir)(io::Error::other(
        "another dfsctl is using it",
    )))
}

/// Returns `None` if `dir` has no specification.
fn load_spec(dir: &Path) -> Result<Option<ClusterSpec>, CliError> {
    let path = dir.join(SPEC_FILE);
    let text = match fs::read(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        text => text.map_err(failed("read", &path))?,
    };
    let spec = serde_json::from_slice(&text).map_err(io::Error::from);
    spec.map(Some).map_err(failed("parse", &path))
}

/// Atomically replaces `path` with a file that has mode 0600 from its creation on.
fn write_private_file(path: &Path, text: &str) -> Result<(), CliError> {
    let tmp = atomic_file::tmp_sibling(path);
    atomic_file::remove_file(&tmp)
        .and_then(|()| {
            File::options()
                .write(true)
                .create_new(true)
                .mode(0o600)
                .open(&tmp)
        })
        .and_then(|mut file| {
            file.write_all(text.as_bytes())
                .and_then(|()| file.sync_all())
        })
        .and_then(|()| atomic_file::rename(&tmp, path))
        .map_err(failed("write", path))
}

#[cfg(test)]
pub(super) mod tests;
