//! What every command needs: options, a runtime, and a connection that is closed even if the user
//! interrupts.

use std::{ffi::CStr, mem::MaybeUninit, path::Path, pin::Pin, time::Duration};

use dfs_admin_views::{
    connection::Connection,
    error::CliError,
    exit::{self, ExitStatus},
};
use dfs_client::{Credentials, CredentialsError, Options};
use dfs_client_args::server_credentials;
use dfs_process::logging::{self, LogOutput};
use dfs_proto::{UnaryRequest, rpc_table::RpcMethod, v1};
use dfs_types::{ClusterId, ErrorCode, credential::Role};
use tokio::runtime::Runtime;

use crate::{
    global_args::GlobalArgs,
    mount_path::{MountedCluster, PathTranslator},
    output::Output,
};

/// Timeout for closing the session. A session that is not closed expires with its lease.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for renewing the credentials at the end of a command. The next command tries again.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(1);

/// The configuration files of which a metadata or storage machine has at least one.
const SERVER_CONFIG_FILES: [&str; 2] = ["/etc/dfs/meta.toml", "/etc/dfs/storage.toml"];
/// The hint that explains how to get an admin credential without already having one.
const BECOME_ADMIN: &str = "to become an administrator, run `dfsctl credential issue --role admin \
                            --out /etc/dfs/admin.pem` as root on a metadata node";

/// Options and runtime of one command.
#[derive(Clone)]
pub(crate) struct Context {
    /// Global options.
    pub(crate) global: GlobalArgs,
    /// How to print.
    pub(crate) out: Output,
    /// The dfs mounts below which the command's path arguments lie.
    mounts: Vec<MountedCluster>,
    /// The mount from which the metadata addresses were taken.
    address_source: Option<MountedCluster>,
    runtime: &'static Runtime,
}

impl Context {
    /// Creates the context. `mounts` are the dfs mounts below which the command's path arguments
    /// lie. If no metadata address was given, takes the addresses of the first of these mounts, or
    /// else of the mount that contains the working directory.
    ///
    /// # Errors
    /// The threads of the runtime cannot be started.
    pub(crate) fn new(
        mut global: GlobalArgs,
        mounts: Vec<MountedCluster>,
    ) -> Result<Self, CliError> {
        let mut address_source = None;
        if global.client.meta.is_empty()
            && let Some(cluster) = mounts
                .first()
                .cloned()
                .or_else(|| PathTranslator::new().working_dir_cluster())
        {
            global.client.meta.clone_from(&cluster.addresses);
            address_source = Some(cluster);
        }
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(usize::from(
                dfs_process::runtime::data_path_threads().max(2),
            ))
            .enable_all()
            .build()
            .map(dfs_process::runtime::keep_until_exit);
        let runtime = runtime.map_err(|error| CliError::io("cannot start the runtime", &error))?;
        let out = Output {
            json: global.json,
            quiet: global.quiet,
        };
        Ok(Self {
            global,
            out,
            mounts,
            address_source,
            runtime,
        })
    }

    /// Runs `work` to completion.
    pub(crate) fn block_on<T>(&self, work: impl Future<Output = T>) -> T {
        self.runtime.block_on(work)
    }

    /// Runs `work` with a connection to the cluster. SIGINT, SIGTERM and SIGHUP cancel `work` and
    /// close the session, so that an unfinished download leaves no temporary file and
    /// reserved names are released immediately.
    ///
    /// # Errors
    /// There are no credentials or no metadata addresses, `work` failed, or the user interrupted.
    pub(crate) fn with_client<T>(
        &self,
        work: impl AsyncFnOnce(&Connection) -> Result<T, CliError>,
    ) -> Result<T, CliError> {
        let options = self.client_options()?;
        // Boxed, so that the runtime's loop is instantiated once per result type instead of once
        // per command.
        let session: Pin<Box<dyn Future<Output = Result<T, CliError>> + '_>> = Box::pin(async {
            let dfs = Connection::new(options).await?;
            let result = tokio::select! {
                // Installs the signal handlers before `work` changes anything.
                biased;
                error = interrupted() => Err(error),
                result = async {
                    self.check_mounts(&dfs).await?;
                    let value = work(&dfs).await?;
                    self.renew_credentials(&dfs).await;
                    Ok(value)
                } => result.map_err(|error| explain_denial(error, dfs.options())),
            };
            // The result is already known, so a failure to close the session does not matter.
            drop(tokio::time::timeout(CLOSE_TIMEOUT, dfs.close()).await);
            result
        });
        self.runtime.block_on(session)
    }

    /// Like [`Context::with_client`], for `work` that only reads the health of the cluster. Such
    /// work can also run with the credentials of a server on this machine.
    ///
    /// # Errors
    /// As [`Context::with_client`].
    pub(crate) fn with_health_client<T>(
        &self,
        work: impl AsyncFn(&Connection) -> Result<T, CliError>,
    ) -> Result<T, CliError> {
        self.with_credentials_for(v1::ClusterStatusRequest::PATH, |context| {
            context.with_client(&work)
        })
    }

    /// Runs `command` with credentials that may call the RPC method `path`.
    ///
    /// If the user has named a credentials file, only that file is used. Otherwise, if the default
    /// file is missing, insufficient or rejected, the credentials of this machine's servers are
    /// tried. `command` is repeated after a denial, so it must have no effect before its first
    /// request.
    ///
    /// # Errors
    /// The error of `command`. If all credentials are denied, the first denial.
    pub(crate) fn with_credentials_for<T>(
        &self,
        path: &str,
        command: impl Fn(&Self) -> Result<T, CliError>,
    ) -> Result<T, CliError> {
        if self.global.client.credentials.is_some() {
            return command(self);
        }
        let is_allowed = |credentials: &Credentials| {
            RpcMethod::find(path).is_some_and(|method| method.allows(&credentials.credential()))
        };
        let default_file = self.global.client.credentials_path();
        let mut denial = None;
        if Credentials::load(&default_file).is_ok_and(|default| is_allowed(&default)) {
            match command(self) {
                Err(error) if error.exit == ExitStatus::Denied => denial = Some(error),
                result => return result,
            }
        }
        let servers = server_credentials();
        let allowed = servers.iter().filter(|server| is_allowed(server));
        for file in allowed.filter_map(Credentials::path) {
            if let Some(error) = &denial {
                self.out.warn(format!("{error}; trying {}", file.display()));
            }
            let mut context = self.clone();
            context.global.client.credentials = Some(file.to_owned());
            match command(&context) {
                Err(error) if error.exit == ExitStatus::Denied => denial = denial.or(Some(error)),
                result => return result,
            }
        }
        // If no file was suitable, run the command with the default file anyway. The resulting
        // error tells the user what is wrong with that file.
        denial.map_or_else(|| command(self), Err)
    }

    /// Connects to the cluster for a single request.
    ///
    /// # Errors
    /// As [`Context::with_client`].
    pub(crate) fn send<Q: UnaryRequest>(&self, request: Q) -> Result<Q::Response, CliError> {
        self.with_client(async |dfs| Ok(dfs.admin().send(request).await?))
    }

    /// # Errors
    /// There are no credentials or no metadata addresses.
    pub(crate) fn client_options(&self) -> Result<Options, CliError> {
        let args = &self.global.client;
        let description = format!("dfsctl on {}, pid {}", host_name(), std::process::id());
        let mut options = args.options(description).map_err(|error| match error {
            _ if args.credentials.is_some() => CliError::usage(error),
            CredentialsError::Read { path, source } if runs_server() => {
                let message = format!("cannot read credentials file {}: {source}", path.display());
                CliError::usage(message).hint(format!(
                    "on a server, root needs no file for `dfsctl status` and `dfsctl repair status`; \
                     {BECOME_ADMIN}"
                ))
            }
            _ => CliError::usage(error).hint("after `dfsctl dev up`, run `. .dfs/env`"),
        })?;
        if let Some(mount) = &self.address_source {
            let expected = options.credentials.meta_addresses();
            options.meta = self.block_on(mount.current_addresses(&expected));
        }
        if options.meta.is_empty() {
            return Err(CliError::usage(
                "no metadata address was given, and the credentials have none",
            )
            .hint("specify --meta HOST:PORT,... or set DFS_META_ADDRS"));
        }
        Ok(options)
    }

    /// Renews the certificate if it is due, and saves it in the credentials file. The client also
    /// does this in the background, but most commands exit before that refresh has finished.
    async fn renew_credentials(&self, dfs: &Connection) {
        // A server renews its own credentials.
        if dfs.options().credentials.credential().role.is_node() {
            return;
        }
        // Ignore a failed refresh: the command itself has already succeeded.
        drop(dfs.client().refresh_credentials(REFRESH_TIMEOUT).await);
        if let Err(error) = dfs.options().credentials.write_back() {
            self.out.warn(format!("{error}; it is not renewed"));
        }
    }

    /// Checks that every path argument is on a mount of the cluster that `dfs` is connected to.
    /// Otherwise a command would act on an unrelated file with the same path.
    async fn check_mounts(&self, dfs: &Connection) -> Result<(), CliError> {
        let addresses_given = &dfs.options().meta;
        for mount in &self.mounts {
            let addresses = mount.current_addresses(addresses_given).await;
            if addresses == *addresses_given {
                continue;
            }
            let expected = cluster_id(dfs).await?;
            // Different addresses may still denote the same cluster, under other host names or as
            // another subset of its nodes. So compare the cluster ids.
            let mounted = Connection::new(Options {
                meta: addresses,
                ..dfs.options().clone()
            })
            .await?;
            let found = cluster_id(&mounted).await;
            mounted.close().await;
            let is_same_cluster = match found {
                Err(error) if error.code() == ErrorCode::Unauthenticated => false,
                found => found? == expected,
            };
            if !is_same_cluster {
                let message = format!(
                    "cannot use a path below {}: it is a mount of another cluster than {}",
                    mount.mount_point.display(),
                    addresses_given.join(",")
                );
                return Err(CliError::from_code(ErrorCode::WrongCluster, message).hint(
                    "omit --meta and unset DFS_META_ADDRS to use the cluster of the mount; see \
                     `dfsctl help paths`",
                ));
            }
        }
        Ok(())
    }
}

/// Returns the id of the cluster. The id is obtained by opening a session, because a client
/// credential may not be allowed to request the cluster status.
async fn cluster_id(dfs: &Connection) -> Result<ClusterId, dfs_client::Error> {
    dfs.client().open_session().await?;
    Ok(dfs.client().cluster_id())
}

/// Names the credentials that the cluster has rejected, because they may come from a default path.
fn explain_denial(error: CliError, options: &Options) -> CliError {
    let Some(path) = options.credentials.path() else {
        return error;
    };
    if error.exit != ExitStatus::Denied {
        return error;
    }
    let credential = options.credentials.credential();
    let mut hint = format!("{} holds {credential}", path.display());
    if !credential.scope.is_unrestricted() {
        hint += &format!(", restricted to {}", credential.scope);
    }
    hint += "; --credentials selects another file";
    if credential.role == Role::Admin && error.code == exit::code_name(ErrorCode::Unauthenticated) {
        hint += ", and `dfsctl credential issue --role admin --out FILE` on a metadata node \
                 creates one";
    }
    // The advice on becoming an administrator needs root on a metadata node. Omit it for a user
    // whose credential is restricted (a tenant), unless this machine runs a server.
    let lacks_role = credential.role != Role::Admin
        && error.code == exit::code_name(ErrorCode::PermissionDenied)
        && (credential.scope.is_unrestricted() || runs_server());
    if lacks_role {
        hint = format!("{hint}; {BECOME_ADMIN}");
    }
    error.hint(hint)
}

/// Returns whether this machine is set up as a metadata or storage node.
fn runs_server() -> bool {
    SERVER_CONFIG_FILES
        .iter()
        .any(|file| Path::new(file).exists())
}

/// Waits for SIGINT, SIGTERM or SIGHUP.
pub(crate) async fn interrupted() -> CliError {
    use tokio::signal::unix::{SignalKind, signal};
    let (Ok(mut int), Ok(mut term)) = (
        signal(SignalKind::interrupt()),
        signal(SignalKind::terminate()),
    ) else {
        return std::future::pending().await;
    };
    let mut hang_up = if ignores_sighup() {
        None
    } else {
        signal(SignalKind::hangup()).ok()
    };
    let hung_up = async {
        match &mut hang_up {
            Some(hang_up) => hang_up.recv().await,
            None => std::future::pending().await,
        }
    };
    tokio::select! { _ = int.recv() => {}, _ = term.recv() => {}, _ = hung_up => {} }
    CliError::local("the command was interrupted")
}

/// Whether this process ignores SIGHUP, as under nohup(1).
fn ignores_sighup() -> bool {
    let mut current_action = MaybeUninit::<libc::sigaction>::zeroed();
    // SAFETY: the call only reads the current action of the signal, into memory for which zeros are
    // a valid value.
    let current_action = unsafe {
        libc::sigaction(libc::SIGHUP, std::ptr::null(), current_action.as_mut_ptr());
        current_action.assume_init()
    };
    current_action.sa_sigaction == libc::SIG_IGN
}

/// The name of this machine.
pub(crate) fn host_name() -> String {
    let mut buffer = [0u8; 256];
    // SAFETY: the kernel writes at most the given length; the last byte remains 0.
    let result = unsafe { libc::gethostname(buffer.as_mut_ptr().cast(), buffer.len() - 1) };
    let name = CStr::from_bytes_until_nul(&buffer)
        .ok()
        .filter(|_| result == 0);
    name.map_or_else(
        || "unknown host".into(),
        |name| name.to_string_lossy().into_owned(),
    )
}

/// Starts logging to standard error.
///
/// # Errors
/// The filter is malformed.
pub(crate) fn init_logging(global: &GlobalArgs) -> Result<(), CliError> {
    // Keep `dfs_rpc::refresh` quiet, because the command itself reports rejected or unwritable
    // credentials.
    let filter = logging::parse_filter(&global.log, &["dfs_rpc::refresh"])
        .map_err(|error| CliError::usage(error.to_string()))?;
    logging::init(filter, global.log_format, LogOutput::Stderr);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn sighup_interrupts_unless_ignored() {
        // SAFETY: no other thread depends on the action of this signal.
        let set = |action| unsafe { libc::signal(libc::SIGHUP, action) };
        // SAFETY: the signal is either ignored or handled.
        let hang_up = || assert_eq!(unsafe { libc::raise(libc::SIGHUP) }, 0);
        for is_ignored in [true, false] {
            set(if is_ignored {
                libc::SIG_IGN
            } else {
                libc::SIG_DFL
            });
            let mut interrupted = std::pin::pin!(interrupted());
            tokio::select! {
                biased;
                _ = &mut interrupted => panic!("no signal was sent"),
                () = std::future::ready(()) => {}
            }
            assert_eq!(ignores_sighup(), is_ignored);
            hang_up();
            if !is_ignored {
                assert_eq!(interrupted.await.message, "the command was interrupted");
            }
        }
    }
}
