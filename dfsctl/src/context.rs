//! What every command needs: options, a runtime, and a connection that is closed even if the user
//! interrupts.

use std::{
    ffi::{CStr, OsStr},
    io::{self, IsTerminal},
    mem::MaybeUninit,
    os::unix::ffi::OsStrExt,
    path::Path,
    pin::Pin,
    time::Duration,
};

use dfs_client::{Client, mount_control};
use dfs_common::ErrorCode;
use dfs_daemon::config::LogFormat;
use tokio::runtime::Runtime;

use crate::{cli::GlobalArgs, error::CliError, output::Output};

/// Timeout for closing the session. A session that is not closed expires with its lease.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Options and runtime of one command.
pub(crate) struct Context {
    /// Global options.
    pub(crate) global: GlobalArgs,
    /// How to print.
    pub(crate) out: Output,
    /// `None` only while the context is dropped.
    runtime: Option<Runtime>,
}

impl Context {
    /// # Errors
    /// The threads of the runtime cannot be started.
    pub(crate) fn new(global: GlobalArgs) -> Result<Self, CliError> {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build();
        let runtime = runtime.map_err(|error| CliError::io("cannot start the runtime", &error))?;
        let out = Output {
            json: global.json,
            quiet: global.quiet,
        };
        Ok(Self {
            global,
            out,
            runtime: Some(runtime),
        })
    }

    fn runtime(&self) -> &Runtime {
        self.runtime
            .as_ref()
            .expect("the runtime is taken only on drop")
    }

    /// Runs `work` to completion.
    pub(crate) fn block_on<T>(&self, work: impl Future<Output = T>) -> T {
        self.runtime().block_on(work)
    }

    /// Runs `work` with a connection to the cluster. SIGINT, SIGTERM and SIGHUP cancel `work` and
    /// close the session, so that an unfinished download leaves no file and an unfinished upload
    /// releases its name immediately.
    ///
    /// # Errors
    /// No metadata address is known, `work` failed, or the user interrupted.
    pub(crate) fn with_client<T>(
        &self,
        work: impl AsyncFnOnce(&Client) -> Result<T, CliError>,
    ) -> Result<T, CliError> {
        if self.global.client.meta.is_empty() {
            return Err(CliError::usage("no metadata address was given").hint(
                "specify --meta HOST:PORT,... or set DFS_META_ADDRS; after `dfsctl dev up`, \
                 run `. .dfs/env`",
            ));
        }
        let options = self.global.client.options(format!(
            "dfsctl on {}, pid {}",
            host_name(),
            std::process::id()
        ));
        // Boxed, so that the runtime's loop is instantiated once per result type instead of once
        // per command.
        let session: Pin<Box<dyn Future<Output = Result<T, CliError>> + '_>> = Box::pin(async {
            let dfs = Client::connect_lazy(options).await?;
            let result = tokio::select! {
                result = work(&dfs) => result,
                failure = interrupted() => Err(failure),
            };
            // The result is already known, so a failure to close the session does not matter.
            drop(tokio::time::timeout(CLOSE_TIMEOUT, dfs.close()).await);
            result
        });
        self.runtime().block_on(session)
    }
}

impl Drop for Context {
    /// Does not wait for tasks that are blocked by an unreachable cluster or a slow disk.
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

async fn interrupted() -> CliError {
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
    CliError::local("interrupted")
}

/// Whether this process ignores SIGHUP, as under nohup(1).
fn ignores_sighup() -> bool {
    let mut present = MaybeUninit::<libc::sigaction>::zeroed();
    // SAFETY: the call only reads the current action of the signal, into memory for which zeros are a valid value.
    let present = unsafe {
        libc::sigaction(libc::SIGHUP, std::ptr::null(), present.as_mut_ptr());
        present.assume_init()
    };
    present.sa_sigaction == libc::SIG_IGN
}

impl From<dfs_client::Error> for CliError {
    fn from(error: dfs_client::Error) -> Self {
        let is_local = error.is_local;
        let mut failure = Self::from_code(error.code, error);
        if is_local {
            // The hints refer to objects in the cluster and do not apply to local files.
            failure.hint = None;
        }
        failure
    }
}

/// Adds the action and the path to an error, because the client library reports only inodes.
pub(crate) trait PathContext<T> {
    /// `action` is a phrase such as `cannot remove`; `path` starts at the root and has no leading slash.
    ///
    /// # Errors
    /// The same error with a better message.
    fn context(self, action: &str, path: &[u8]) -> Result<T, CliError>;
}

impl<T> PathContext<T> for Result<T, dfs_client::Error> {
    fn context(self, action: &str, path: &[u8]) -> Result<T, CliError> {
        self.map_err(|error| {
            let why = match error.code {
                ErrorCode::NotFound
                | ErrorCode::AlreadyExists
                | ErrorCode::NotDirectory
                | ErrorCode::IsDirectory
                | ErrorCode::NotEmpty => error.code.to_string(),
                _ => error.to_string(),
            };
            let failure = CliError::from_code(
                error.code,
                format!("{action} /{}: {why}", crate::format::escape(path)),
            );
            match wrong_root(path).filter(|_| error.code == ErrorCode::NotFound) {
                Some(hint) => failure.hint(hint),
                None => failure,
            }
        })
    }
}

/// A hint for a path that was not found and is probably that of a file on this machine, below a mount. `path` has no
/// leading slash.
pub(crate) fn wrong_root(path: &[u8]) -> Option<String> {
    let inside = path_through_mount(path)?;
    Some(format!(
        "paths start at the root of the cluster, not of this machine; did you mean /{}?",
        crate::format::escape(&inside)
    ))
}

/// Maps a path of this machine that lies below a mount to the path in the cluster. Users often confuse the two. `path`
/// has no leading slash.
fn path_through_mount(path: &[u8]) -> Option<Vec<u8>> {
    let path = Path::new("/").join(OsStr::from_bytes(path));
    // If the mount table cannot be read, there is no hint.
    let mounts = mount_control::list_mounts().unwrap_or_default();
    let mount = mounts
        .iter()
        .filter(|mount| path.starts_with(&mount.path))
        .max_by_key(|mount| mount.path.as_os_str().len())?;
    let part = mount.source.split_once(":/").map_or("", |(_, part)| part);
    let inside = Path::new(part).join(path.strip_prefix(&mount.path).ok()?);
    Some(inside.as_os_str().as_bytes().to_vec())
}

/// The name of this machine.
fn host_name() -> String {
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

/// User and group id for files that this process creates.
pub(crate) fn owner() -> (u32, u32) {
    // SAFETY: these calls cannot fail.
    unsafe { (libc::geteuid(), libc::getegid()) }
}

/// Permission bits of a new file or directory after applying the umask of this process.
pub(crate) fn apply_umask(mode: u32) -> u32 {
    // The umask can only be read by setting it. No other thread creates files at this time.
    // SAFETY: these calls cannot fail.
    let mask = unsafe {
        let mask = libc::umask(0o022);
        libc::umask(mask);
        mask
    };
    mode & !mask
}

/// Checks a path in the cluster and returns its bytes.
///
/// # Errors
/// The path is empty, or a component is `..` or too long.
pub(crate) fn cluster_path(path: &OsStr) -> Result<Vec<u8>, CliError> {
    let bytes = path.as_bytes();
    if bytes.is_empty() {
        // Probably an unset variable in a script, which must not be taken for the root.
        return Err(CliError::usage("the path is empty").hint("the root directory is /"));
    }
    let shown = crate::format::escape(bytes);
    let parts = dfs_common::name::split(bytes).map_err(|code| {
        let has = |name: &[u8]| bytes.split(|b| *b == b'/').any(|part| part == name);
        let why = match code {
            ErrorCode::InvalidArgument if has(b"..") => {
                "`..` is not resolved here: give the path from the root without it".to_owned()
            }
            ErrorCode::NameTooLong => format!(
                "a name in it is longer than {} bytes",
                dfs_common::name::NAME_MAX
            ),
            _ => code.to_string(),
        };
        CliError::from_code(code, format!("path {shown}: {why}"))
    })?;
    Ok(parts.join(&b'/'))
}

/// Parent directory and name of a path in the cluster.
///
/// # Errors
/// As [`cluster_path`], or the path is the root.
pub(crate) fn parent_and_name(path: &OsStr) -> Result<(Vec<u8>, Vec<u8>), CliError> {
    let bytes = cluster_path(path)?;
    match bytes.iter().rposition(|b| *b == b'/') {
        _ if bytes.is_empty() => Err(CliError::usage(
            "the root directory cannot be created, removed or renamed",
        )),
        Some(slash) => Ok((bytes[..slash].to_vec(), bytes[slash + 1..].to_vec())),
        None => Ok((vec![], bytes)),
    }
}

/// The path of `name` in `directory`, as [`cluster_path`] returns it.
pub(crate) fn join_path(directory: &[u8], name: &[u8]) -> Vec<u8> {
    if directory.is_empty() {
        name.to_vec()
    } else {
        [directory, b"/", name].concat()
    }
}

/// Starts logging to standard error.
///
/// # Errors
/// The filter is malformed.
pub(crate) fn init_logging(global: &GlobalArgs) -> Result<(), CliError> {
    let filter = tracing_subscriber::EnvFilter::try_new(&global.log)
        .map_err(|error| CliError::usage(format!("--log {:?}: {error}", global.log)))?;
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_ansi(io::stderr().is_terminal())
        .with_writer(io::stderr);
    // Errors of the logger would also go to standard error, which is what failed.
    let builder = builder.log_internal_errors(false);
    // Fails only if a subscriber is already installed, which happens only in tests.
    drop(match global.log_format {
        LogFormat::Text => builder.try_init(),
        LogFormat::Json => builder.json().try_init(),
    });
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::exit::ExitStatus;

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
                assert_eq!(interrupted.await.message, "interrupted");
            }
        }
    }

    #[test]
    fn errors_include_path_and_keep_code() {
        let failed =
            |code| Err::<(), _>(dfs_client::Error::new(code, "looking up \"x\" in inode 7"));
        let failure = failed(ErrorCode::NotFound)
            .context("cannot remove", b"a/x\n")
            .expect_err("failed");
        assert_eq!(failure.message, "cannot remove /a/x\\n: not found");
        assert_eq!(failure.exit, ExitStatus::NotFound);
        let failure = failed(ErrorCode::TimedOut)
            .context("cannot remove", b"a")
            .expect_err("failed");
        assert_eq!(
            failure.message,
            "cannot remove /a: looking up \"x\" in inode 7"
        );
    }

    #[test]
    fn parent_and_name_splits_at_last_slash() {
        let cut = |path: &str| parent_and_name(OsStr::new(path));
        assert_eq!(cut("/a"), Ok((vec![], b"a".to_vec())));
        assert_eq!(cut("a//b/c/"), Ok((b"a/b".to_vec(), b"c".to_vec())));
        assert_eq!(cut("/").expect_err("root").exit, ExitStatus::Usage);
        let dots = cut("/a/../b").expect_err("dots");
        assert_eq!(dots.exit, ExitStatus::Usage);
        assert!(dots.message.contains("`..` is not resolved"), "{dots}");
        assert!(
            cut(&"x".repeat(256))
                .expect_err("long")
                .message
                .contains("longer than 255 bytes")
        );
    }

    #[test]
    fn local_errors_have_no_cluster_hint() {
        let error = dfs_client::Error::new(ErrorCode::IsDirectory, "/x is a directory");
        assert!(
            CliError::from(error.clone())
                .hint
                .is_some_and(|hint| hint.contains("cp -r"))
        );
        assert_eq!(
            CliError::from(dfs_client::Error {
                is_local: true,
                ..error
            })
            .hint,
            None
        );
    }
}
