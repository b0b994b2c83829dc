//! The files, the service user and the systemd services of this machine.

use std::{
    fs::{self, File, Permissions},
    io,
    mem::MaybeUninit,
    os::unix::fs::{PermissionsExt as _, lchown},
    path::{Path, PathBuf},
};

use dfs_admin_views::{error::CliError, files::owner, format::quote_path};
use dfs_client_args::user_credentials_path;
use dfs_os::atomic_file;
use dfs_rpc::security::Credentials;
use dfs_types::credential::Role;

use super::{NodeArgs, instance::ServerInstance, service::Service};
use crate::local::failed;

const CONFIG_DIR: &str = "etc/dfs";
const STATE_DIR: &str = "var/lib/dfs";
const CONSOLE_STATE_DIR: &str = "var/lib/dfs-console";

/// The user that the servers run as.
#[derive(Clone, Copy, Debug)]
struct ServiceUser {
    uid: u32,
    gid: u32,
}

impl ServiceUser {
    /// Looks up the user `dfs`.
    fn find() -> Option<Self> {
        let mut entry = MaybeUninit::<libc::passwd>::uninit();
        let mut strings = vec![0; 16 << 10];
        let mut found = std::ptr::null_mut();
        // SAFETY: all pointers are valid for the call, which sets `found` to null or to the
        // initialized `entry`.
        let entry = unsafe {
            libc::getpwnam_r(
                c"dfs".as_ptr(),
                entry.as_mut_ptr(),
                strings.as_mut_ptr(),
                strings.len(),
                &raw mut found,
            );
            found.as_ref()
        }?;
        Some(Self {
            uid: entry.pw_uid,
            gid: entry.pw_gid,
        })
    }
}

/// The machine that is being set up.
#[derive(Debug)]
pub(super) struct Machine {
    /// The absolute path of `--root`.
    root: Option<PathBuf>,
    /// `None` if the user does not exist, or this process is not root and so cannot change the
    /// owner of files.
    service_user: Option<ServiceUser>,
    no_start: bool,
}

impl Machine {
    pub(super) fn new(args: &NodeArgs) -> Result<Self, CliError> {
        Ok(Self {
            root: args.root.as_deref().map(absolute).transpose()?,
            service_user: is_superuser().then(ServiceUser::find).flatten(),
            no_start: args.no_start,
        })
    }

    fn dir(&self, relative: &str) -> PathBuf {
        let root = self.root.as_deref().unwrap_or(Path::new("/"));
        root.join(relative)
    }

    pub(super) fn config_file(&self, instance: ServerInstance) -> PathBuf {
        self.dir(CONFIG_DIR).join(format!("{instance}.toml"))
    }

    pub(super) fn default_data_dir(&self, instance: ServerInstance) -> PathBuf {
        self.dir(STATE_DIR).join(instance.to_string())
    }

    /// Lists the storage nodes that are configured besides the first one.
    pub(super) fn further_storage_nodes(&self) -> Result<Vec<ServerInstance>, CliError> {
        let dir = self.dir(CONFIG_DIR);
        ServerInstance::list_further(&dir).map_err(failed("read", &dir))
    }

    /// Returns the default place of the credentials of a server.
    pub(super) fn server_credentials_file(&self, instance: ServerInstance) -> PathBuf {
        self.dir(STATE_DIR).join(format!("{instance}.pem"))
    }

    /// Returns whether credentials belong in the system's directories, as they do for root and with
    /// `--root`. Otherwise they belong in the user's home directory.
    pub(super) fn uses_system_files(&self) -> bool {
        self.root.is_some() || is_superuser()
    }

    /// Returns the default place of the credentials of `role`.
    ///
    /// # Errors
    /// The user has no home directory.
    pub(super) fn credentials_file(&self, role: Role) -> Result<PathBuf, CliError> {
        if matches!(role, Role::Meta | Role::Storage | Role::S3) {
            return Ok(self.server_credentials_file(ServerInstance::first(role)));
        }
        if self.uses_system_files() {
            return Ok(self.dir(CONFIG_DIR).join(format!("{role}.pem")));
        }
        user_credentials_path().ok_or_else(|| {
            CliError::usage("cannot choose a credentials file: the user has no home directory")
                .hint("specify --credentials FILE")
        })
    }

    /// Returns the files in which `dfs-console.service` keeps its login tokens.
    pub(super) fn console_token_files(&self) -> [PathBuf; 2] {
        ["admin.token", "read-only.token"].map(|name| self.dir(CONSOLE_STATE_DIR).join(name))
    }

    pub(super) fn state_dir(&self) -> PathBuf {
        self.dir(STATE_DIR)
    }

    /// Creates the state directory, in which the servers replace their credentials.
    pub(super) fn create_state_dir(&self) -> Result<(), CliError> {
        self.create_server_dir(&self.state_dir())
    }

    /// Creates `dir` if it is missing, and gives it to the service user.
    pub(super) fn create_server_dir(&self, dir: &Path) -> Result<(), CliError> {
        create_dir(dir)
            .and_then(|()| self.give_to_service(dir))
            .map_err(|error| write_error(dir, &error))
    }

    /// Makes the service user the owner of `path`. Does not follow a symbolic link, which the
    /// service user could have placed there.
    fn give_to_service(&self, path: &Path) -> io::Result<()> {
        match self.service_user {
            Some(user) => lchown(path, Some(user.uid), Some(user.gid)),
            None => Ok(()),
        }
    }

    /// Replaces the credentials of a server. The file appears with its final owner.
    pub(super) fn save_server_credentials(
        &self,
        credentials: &Credentials,
        path: &Path,
    ) -> Result<(), CliError> {
        if self.service_user.is_none() {
            return credentials.save(path).map_err(CliError::local);
        }
        let temporary = temporary_sibling(path);
        credentials.save(&temporary).map_err(CliError::local)?;
        self.give_to_service(&temporary)
            .and_then(|()| atomic_file::rename(&temporary, path))
            .map_err(|error| {
                // The first error is the one to report.
                drop(fs::remove_file(&temporary));
                write_error(path, &error)
            })
    }

    /// Returns whether the files are those of a machine that systemd manages.
    pub(super) fn has_systemd(&self) -> bool {
        // sd_booted(3) describes this test.
        self.root.is_none() && Path::new("/run/systemd/system").is_dir()
    }

    /// Returns whether the command checks the machine and starts servers, or only writes files.
    pub(super) fn is_managed(&self) -> bool {
        self.has_systemd() && !self.no_start
    }

    /// Checks that this process may manage the servers.
    pub(super) fn check_privileges(&self) -> Result<(), CliError> {
        if self.has_systemd() && !is_superuser() {
            let error = CliError::local("cannot manage the servers of this machine: only root can");
            return Err(
                error.hint("run as root, or choose another place for the files with --root")
            );
        }
        Ok(())
    }

    /// Returns the service of a server, or `None` if the command only writes files.
    ///
    /// # Errors
    /// This process or systemd could not start the service.
    pub(super) fn service(&self, instance: ServerInstance) -> Result<Option<Service>, CliError> {
        if !self.is_managed() {
            return Ok(None);
        }
        self.check_privileges()?;
        let service = Service::new(instance);
        service.check_installed()?;
        Ok(Some(service))
    }

    /// Lists the servers that may have files on this machine.
    pub(super) fn servers(&self) -> Result<Vec<ServerInstance>, CliError> {
        let first = [Role::Meta, Role::Storage].map(ServerInstance::first);
        Ok([first.to_vec(), self.further_storage_nodes()?].concat())
    }

    /// Tells the administrator what the command has done about a server, once it has succeeded.
    pub(super) fn describe_start(&self, instance: ServerInstance) -> String {
        let unit = instance.unit();
        let role = instance.role();
        if self.is_managed() {
            let state = if role == Role::Meta {
                "votes"
            } else {
                "is alive"
            };
            return format!("the service {unit} is enabled and started, and the node {state}");
        }
        let command = if self.has_systemd() {
            format!("systemctl enable --now {unit}")
        } else {
            let user = self.service_user.map_or("", |_| "runuser -u dfs -- ");
            let config = quote_path(&self.config_file(instance));
            format!("{user}dfs-{role} --config {config}")
        };
        format!(
            "only files were written: the node was not started or verified\nstart the node with:\n  {command}"
        )
    }
}

pub(super) fn is_superuser() -> bool {
    owner().0 == 0
}

pub(super) fn absolute(path: &Path) -> Result<PathBuf, CliError> {
    std::path::absolute(path)
        .map_err(|error| CliError::usage(format!("cannot use the path {path:?}: {error}")))
}

/// Creates `dir` and its parents with mode 0755, whatever the umask is, so that the service user
/// can reach its files.
fn create_dir(dir: &Path) -> io::Result<()> {
    let missing: Vec<&Path> = dir.ancestors().take_while(|dir| !dir.exists()).collect();
    atomic_file::create_dir_all(dir)?;
    missing
        .into_iter()
        .try_for_each(|dir| fs::set_permissions(dir, Permissions::from_mode(0o755)))
}

fn temporary_sibling(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(format!(".{:016x}.tmp", rand::random::<u64>()));
    name.into()
}

/// Creates the directory of the absolute `path`, and checks that a file can be created in it.
pub(super) fn prepare_file(path: &Path) -> Result<(), CliError> {
    if path.is_dir() {
        return Err(write_error(path, &io::ErrorKind::IsADirectory.into()));
    }
    let probe = temporary_sibling(path);
    create_dir(path.parent().unwrap_or(path))
        .and_then(|()| File::create_new(&probe))
        .and_then(|_| fs::remove_file(&probe))
        .map_err(|error| write_error(path, &error))
}

pub(super) fn write_error(path: &Path, error: &io::Error) -> CliError {
    let failure = CliError::io(format!("cannot write {}", path.display()), error);
    if error.kind() == io::ErrorKind::PermissionDenied {
        return failure.hint("run as root, or choose another place with --root or --credentials");
    }
    failure
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn preparing_a_file_creates_only_its_directory() {
        let dir = tempfile::tempdir().expect("tmp");
        prepare_file(&dir.path().join("a/b/file")).expect("writable");
        let entries = fs::read_dir(dir.path().join("a/b")).expect("created");
        assert_eq!(entries.count(), 0);
        assert!(prepare_file(&dir.path().join("a")).is_err());
        assert!(prepare_file(Path::new("/proc/version/file")).is_err());
    }
}
