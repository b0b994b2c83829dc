//! The configuration file of a server.
//!
//! The file of a server that has data is never changed. Otherwise the options of the command
//! override the file, and defaults fill the gaps, so an administrator can prepare other settings in
//! advance.

use std::{
    fs::{self, Permissions},
    io,
    net::{Ipv4Addr, SocketAddr},
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
};

use dfs_admin_views::error::CliError;
use dfs_client_args::user_credentials_path;
use dfs_os::atomic_file;
use dfs_process::data_dir::IDENTITY_FILE;
use dfs_types::{ClusterId, credential::Role, ports};
use toml::{Table, Value};

use super::{
    NodeArgs,
    address::NodeAddresses,
    data_dirs::{self, DirContent, DoomedDir},
    instance::ServerInstance,
    machine::{Machine, absolute, prepare_file, write_error},
    service::Service,
};
use crate::{
    cmd::security::machine_name::{check_default_name, default_name, is_name_character},
    local::failed,
};

/// The options of a metadata or storage node, by their names on its command line.
#[derive(Debug)]
pub(super) struct ServerConfig {
    instance: ServerInstance,
    path: PathBuf,
    /// The content of the file, or `None` if it does not exist.
    stored: Option<Table>,
    options: Table,
}

impl ServerConfig {
    /// Reads the configuration of a server, which is empty if there is no file.
    pub(super) fn load(machine: &Machine, instance: ServerInstance) -> Result<Self, CliError> {
        let path = machine.config_file(instance);
        let stored: Option<Table> = match fs::read_to_string(&path) {
            Ok(text) => {
                let table: Table = toml::from_str(&text).map_err(|error| {
                    CliError::usage(format!("cannot parse {}: {error}", path.display()))
                })?;
                let options = table.into_iter();
                Some(
                    options
                        .map(|(key, value)| (key.replace('_', "-"), value))
                        .collect(),
                )
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(failed("read", &path)(error)),
        };
        Ok(Self {
            instance,
            path,
            options: stored.clone().unwrap_or_default(),
            stored,
        })
    }

    pub(super) fn instance(&self) -> ServerInstance {
        self.instance
    }

    fn role(&self) -> Role {
        self.instance.role()
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the value of a text option.
    pub(super) fn get(&self, key: &str) -> Option<&str> {
        self.options.get(key)?.as_str()
    }

    pub(super) fn set(&mut self, key: &str, value: impl Into<Value>) {
        self.options.insert(key.to_owned(), value.into());
    }

    /// Sets an option unless it has a value.
    pub(super) fn set_default(&mut self, key: &str, value: impl Into<Value>) {
        self.options.entry(key).or_insert(value.into());
    }

    /// Returns whether the server has data, or has credentials and may just not have started yet.
    pub(super) fn has_joined(&self, machine: &Machine) -> bool {
        let has_credentials = self
            .credentials_file(machine)
            .is_ok_and(|file| file.exists());
        self.stored.is_some() && (has_credentials || self.used_data_dir().is_some())
    }

    /// Returns whether the configuration names other metadata nodes.
    pub(super) fn has_peers(&self) -> bool {
        self.options.contains_key("join") || self.options.contains_key("peers")
    }

    /// Returns whether the options differ from the file, or there is no file.
    pub(super) fn is_modified(&self) -> bool {
        self.stored.as_ref() != Some(&self.options)
    }

    /// Returns the address on which a server with these options listens.
    pub(super) fn listen_address(&self) -> SocketAddr {
        let port = match self.role() {
            Role::Meta => ports::META,
            _ => ports::STORAGE,
        };
        let configured = self.get("listen").and_then(|text| text.parse().ok());
        configured.unwrap_or(SocketAddr::from((Ipv4Addr::LOCALHOST, port)))
    }

    /// Returns the address at which others reach the server.
    pub(super) fn advertised(&self) -> String {
        let configured = self.get("advertise").map(str::to_owned);
        configured.unwrap_or_else(|| self.listen_address().to_string())
    }

    pub(super) fn data_dirs(&self) -> Vec<PathBuf> {
        let values = match self.options.get("data-dir") {
            Some(Value::Array(values)) => values.as_slice(),
            Some(value) => std::slice::from_ref(value),
            None => &[],
        };
        let texts = values.iter().filter_map(Value::as_str);
        texts
            .flat_map(|text| text.split(','))
            .map(PathBuf::from)
            .collect()
    }

    /// Returns a data directory that a server has used as a member of a cluster.
    pub(super) fn used_data_dir(&self) -> Option<PathBuf> {
        let mut dirs = self.data_dirs().into_iter();
        dirs.find(|dir| matches!(DirContent::of(dir), DirContent::Data(_)))
    }

    /// Returns the server's credentials file.
    pub(super) fn credentials_file(&self, machine: &Machine) -> Result<PathBuf, CliError> {
        match self.get("credentials") {
            Some(path) => absolute(path.as_ref()),
            None => Ok(machine.server_credentials_file(self.instance)),
        }
    }

    pub(super) fn set_credentials_file(&mut self, path: &Path) -> Result<(), CliError> {
        self.set("credentials", path_value(path)?);
        Ok(())
    }

    /// Applies `args`, and chooses the options that are still missing. `meta_addresses` is empty
    /// for the first node.
    ///
    /// # Errors
    /// An option is invalid, or the address of this machine cannot be detected.
    pub(super) fn complete(
        &mut self,
        machine: &Machine,
        args: &NodeArgs,
        meta_addresses: &[String],
    ) -> Result<(), CliError> {
        let name = args.name.as_deref().or(self.get("name"));
        // The name and the addresses of a member stay as they are.
        let is_new = self.used_data_dir().is_none();
        let is_default_name = name.is_none();
        let name = name.map_or_else(|| default_name(self.role()), str::to_owned);
        if is_new && is_default_name {
            check_default_name(&name)?;
        }
        Self::check_name(&name)?;
        self.set("name", name);

        // The two addresses belong together, so the options replace both.
        let (advertise, listen) = if args.advertise.is_some() || args.listen.is_some() {
            (args.advertise.as_deref(), args.listen)
        } else {
            let listen = self.get("listen").map(str::parse).transpose();
            let listen = listen.map_err(|error| {
                let path = self.path.display();
                CliError::usage(format!("cannot use `listen` in {path}: {error}"))
            })?;
            (self.get("advertise"), listen)
        };
        let default_port = match self.role() {
            Role::Meta => ports::META,
            // The default port belongs to the machine's first storage node. For a further node,
            // `--advertise HOST` without a port therefore keeps the port that was chosen for that
            // node.
            _ if self.instance.suffix().is_some() => self.listen_address().port(),
            _ => ports::STORAGE,
        };
        let addresses = NodeAddresses::choose(advertise, listen, default_port, meta_addresses)?;
        if is_new && machine.is_managed() && !args.force {
            addresses.check_not_loopback()?;
        }
        self.set("listen", addresses.listen.to_string());
        self.set("advertise", addresses.advertise);

        match args.data_dir.as_slice() {
            [] if self.options.contains_key("data-dir") => {}
            [] => self.set(
                "data-dir",
                path_value(&machine.default_data_dir(self.instance))?,
            ),
            [dir] => self.set("data-dir", path_value(dir)?),
            _ if self.role() == Role::Meta => {
                return Err(CliError::usage(
                    "cannot use several --data-dir: a metadata node has one",
                ));
            }
            dirs => {
                let values: Result<Vec<_>, _> = dirs.iter().map(|dir| path_value(dir)).collect();
                self.set("data-dir", values?);
            }
        }
        self.set_credentials_file(&self.credentials_file(machine)?)
    }

    fn check_name(name: &str) -> Result<(), CliError> {
        if name.chars().all(is_name_character) {
            return Ok(());
        }
        Err(CliError::usage(format!(
            "cannot use {name:?} as the name of a node: use letters, digits, '-', '_' and '.'"
        )))
    }

    /// Makes the node a part of the cluster that has these metadata nodes.
    pub(super) fn set_cluster(&mut self, meta_addresses: &[String]) {
        if self.role() == Role::Meta {
            // With `peers`, or without `join`, the node would create a new cluster.
            self.options.remove("peers");
            self.set("join", meta_addresses.to_vec());
            self.set("auto-add", true);
        } else {
            self.set("meta", meta_addresses.to_vec());
        }
    }

    /// Refuses data that belongs to another cluster than `cluster`.
    pub(super) fn check_cluster(&self, cluster: ClusterId) -> Result<(), CliError> {
        let is_foreign = |dir: &PathBuf| matches!(DirContent::of(dir), DirContent::Data(Some(id)) if id != cluster);
        match self.data_dirs().into_iter().find(is_foreign) {
            None => Ok(()),
            Some(dir) => Err(CliError::already_exists(format!(
                "cannot join: the token is from another cluster than the data in {}",
                dir.display()
            ))
            .hint(if self.stored.is_some() && !self.is_modified() {
                "to discard the data, run `dfsctl reset`"
            } else {
                "specify another --data-dir, or discard the data by deleting everything in that directory"
            })),
        }
    }

    /// Stops a server that an earlier attempt has started, unless it has become a member.
    ///
    /// # Errors
    /// The server is running although its data directories are gone or empty. It may then belong to
    /// a cluster that no file records.
    pub(super) fn stop_earlier_attempt(&self, service: &Service) -> Result<(), CliError> {
        if self.used_data_dir().is_some() {
            return Ok(());
        }
        let is_abandoned = |dir: &PathBuf| DirContent::of(dir) == DirContent::Abandoned;
        if service.pid()?.is_some() && !self.data_dirs().iter().any(is_abandoned) {
            let unit = service.unit();
            return Err(CliError::already_exists(format!(
                "cannot set up the node: {unit} is already running, with other files than {} names",
                self.path.display()
            ))
            .hint(format!(
                "run `systemctl stop {unit}`, or `dfsctl reset` to start over"
            )));
        }
        service.stop()
    }

    /// Creates the data directories, and checks that they and the file can be written: by this
    /// process, and by `service`. Empties the directories of a server that has never become a
    /// member.
    ///
    /// # Errors
    /// A directory cannot be written, contains other files, or belongs to another server.
    pub(super) fn prepare(
        &self,
        machine: &Machine,
        service: Option<&Service>,
        args: &NodeArgs,
    ) -> Result<(), CliError> {
        data_dirs::check_layout(self.data_dirs(), self.role(), &self.paths_in_use(machine)?)?;
        if service.is_some() && !args.force {
            data_dirs::check_file_systems(&self.data_dirs(), &machine.state_dir())?;
        }
        prepare_file(&self.path)?;
        self.discard_abandoned_dirs()?;
        for dir in self.data_dirs() {
            let is_new = !dir.exists();
            if !dir.join(IDENTITY_FILE).exists() {
                // A mistyped path must not give the administrator's files to the service user.
                check_empty(&dir)?;
                machine.create_server_dir(&dir)?;
            }
            if let Some(Err(error)) = service.map(|service| service.check_writable(&dir)) {
                if is_new {
                    // The first error is the one to report.
                    drop(fs::remove_dir(&dir));
                }
                return Err(error);
            }
        }
        Ok(())
    }

    /// Lists the paths that this server's data directories must not overlap with: its credentials
    /// file, and the data directories of the other servers of `machine`.
    fn paths_in_use(&self, machine: &Machine) -> Result<Vec<PathBuf>, CliError> {
        let mut paths = vec![self.credentials_file(machine)?];
        for instance in machine.servers()? {
            if instance != self.instance {
                paths.extend(Self::load(machine, instance)?.data_dirs());
            }
        }
        Ok(paths)
    }

    fn discard_abandoned_dirs(&self) -> Result<(), CliError> {
        if self.used_data_dir().is_some() {
            return Ok(());
        }
        for dir in self.data_dirs() {
            if DirContent::of(&dir) == DirContent::Abandoned {
                let locked = DoomedDir::lock(&dir)?;
                // A server may have become a member before it released the lock.
                if DirContent::of(&dir) == DirContent::Abandoned {
                    locked.empty()?;
                }
            }
        }
        Ok(())
    }

    /// Undoes [`ServerConfig::save`] after the server has failed, so that the options of this
    /// attempt do not become the defaults of the next. The server must be stopped.
    pub(super) fn roll_back(&mut self) -> Result<(), CliError> {
        self.discard_abandoned_dirs()?;
        match self.stored.take() {
            Some(stored) => {
                self.options = stored;
                self.save()
            }
            None => atomic_file::remove_file(&self.path).map_err(failed("delete", &self.path)),
        }
    }

    /// Writes the file if the options have changed. It contains no secrets.
    pub(super) fn save(&self) -> Result<(), CliError> {
        if !self.is_modified() {
            return Ok(());
        }
        let options = toml::to_string(&self.options).map_err(CliError::local)?;
        let text = format!(
            "# `dfs-{} --help` lists all options.\n{options}",
            self.role()
        );
        atomic_file::write_tmp(&self.path, text.as_bytes())
            .and_then(|temporary| {
                fs::set_permissions(&temporary, Permissions::from_mode(0o644))?;
                atomic_file::rename(&temporary, &self.path)
            })
            .map_err(|error| write_error(&self.path, &error))
    }
}

/// Lists the credentials files that tie this machine to a cluster: those of its servers, of its
/// administrator and of its client. For a user other than root, only the user's own file counts.
pub(super) fn cluster_credentials_files(machine: &Machine) -> Result<Vec<PathBuf>, CliError> {
    if !machine.uses_system_files() {
        return Ok(user_credentials_path()
            .filter(|file| file.exists())
            .into_iter()
            .collect());
    }
    let mut files = Vec::new();
    for instance in machine.servers()? {
        let config = ServerConfig::load(machine, instance)?;
        if config.has_joined(machine) {
            files.push(config.credentials_file(machine)?);
        }
    }
    files.push(machine.credentials_file(Role::Admin)?);
    files.push(machine.credentials_file(Role::Client)?);
    files.retain(|file| file.exists());
    Ok(files)
}

fn path_value(path: &Path) -> Result<Value, CliError> {
    match absolute(path)?.to_str() {
        Some(text) if !text.contains(',') => Ok(text.into()),
        _ => Err(CliError::usage(format!(
            "cannot use the path {path:?}: it must be UTF-8 and contain no comma"
        ))),
    }
}

/// Accepts a missing directory, and the leftovers of mkfs and of an interrupted first start.
fn check_empty(dir: &Path) -> Result<(), CliError> {
    let action = format!("cannot use {} as a data directory", dir.display());
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries.map_err(|error| CliError::io(&action, &error))?,
    };
    for entry in entries {
        let entry = entry.map_err(|error| CliError::io(&action, &error))?;
        let name = entry.file_name();
        if !matches!(name.to_str(), Some("lost+found" | "LOCK" | "IDENTITY.tmp")) {
            return Err(CliError::usage(format!("{action}: it contains {name:?}"))
                .hint("specify an empty or new directory with --data-dir"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prepared_settings_are_kept_and_peers_are_replaced() {
        let root = tempfile::tempdir().expect("tmp");
        let args = NodeArgs {
            root: Some(root.path().to_owned()),
            advertise: Some("host".to_owned()),
            ..NodeArgs::default()
        };
        let machine = Machine::new(&args).expect("a valid root");
        let meta = ServerInstance::first(Role::Meta);
        let path = machine.config_file(meta);
        prepare_file(&path).expect("writable");
        let prepared = "name = \"m-2\"\ngc_grace = \"1h\"\npeers = [\"m-2=old:1\"]\n";
        fs::write(&path, prepared).expect("written");

        let addresses = ["a:1".to_owned()];
        let mut config = ServerConfig::load(&machine, meta).expect("loaded");
        assert!(config.has_peers() && !config.is_modified());
        config.complete(&machine, &args, &addresses).expect("valid");
        config.set_cluster(&addresses);
        config.save().expect("saved");

        let state = root.path().join("var/lib/dfs");
        let state = state.display();
        let expected = format!(
            "name = 'm-2'\ngc-grace = '1h'\nlisten = '0.0.0.0:4001'\nadvertise = 'host:4001'\n\
             join = ['a:1']\nauto-add = true\ndata-dir = '{state}/meta'\n\
             credentials = '{state}/meta.pem'"
        );
        let saved = ServerConfig::load(&machine, meta).expect("loaded");
        let expected: Table = toml::from_str(&expected).expect("TOML");
        assert_eq!(saved.options, expected);
    }

    #[test]
    fn directory_with_other_files_is_rejected() {
        let dir = tempfile::tempdir().expect("tmp");
        fs::create_dir(dir.path().join("lost+found")).expect("created");
        assert_eq!(check_empty(dir.path()), Ok(()));
        assert_eq!(check_empty(&dir.path().join("new")), Ok(()));
        fs::write(dir.path().join("notes"), "").expect("written");
        assert!(check_empty(dir.path()).is_err());
    }
}
