//! What every verb needs: options, a runtime, and a connection that is closed even if the user interrupts.

use std::{
    ffi::{CStr, OsStr},
    io::{self, IsTerminal},
    mem::MaybeUninit,
    os::unix::ffi::OsStrExt,
    path::Path,
    pin::Pin,
    time::Duration,
};

use dfs_client::{Dfs, mounts};
use dfs_common::{ErrorCode, config::LogFormat};
use tokio::runtime::Runtime;

use crate::{cli::Global, failure::Failure, output::Output};

/// Longest time to wait while closing the session. A session that is not closed ends with its lease.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Options and runtime of one command.
pub(crate) struct Context {
    /// Options of every verb.
    pub(crate) global: Global,
    /// How to print.
    pub(crate) out: Output,
    /// `None` only while the context is dropped.
    runtime: Option<Runtime>,
}

impl Context {
    /// # Errors
    /// The threads of the runtime cannot be started.
    pub(crate) fn new(global: Global) -> Result<Self, Failure> {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build();
        let runtime = runtime.map_err(|error| Failure::io("cannot start the runtime", &error))?;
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
            .expect("it is taken only when the context is dropped")
    }

    /// Runs `work` to completion.
    pub(crate) fn block_on<T>(&self, work: impl Future<Output = T>) -> T {
        self.runtime().block_on(work)
    }

    /// Runs `work` with a connection to the cluster. Ctrl-C, SIGTERM and the end of the terminal stop it, so that an
    /// unfinished download leaves no file, and close the session, so that names reserved by an unfinished upload become
    /// free at once.
    ///
    /// # Errors
    /// No address of a metadata node was given, `work` failed, or the user interrupted.
    pub(crate) fn with_dfs<T>(
        &self,
        work: impl AsyncFnOnce(&Dfs) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        if self.global.client.meta.is_empty() {
            return Err(Failure::usage("no metadata node was given").hint(
                "give --meta HOST:PORT,... or set DFS_META_ADDRS; for a cluster made by `dfsctl dev up`: . .dfs/env",
            ));
        }
        let options = self.global.client.options(format!(
            "dfsctl on {}, pid {}",
            host_name(),
            std::process::id()
        ));
        // Boxed, so that the compiler generates the runtime's loop once per result type instead of once per verb.
        let session: Pin<Box<dyn Future<Output = Result<T, Failure>> + '_>> = Box::pin(async {
            let dfs = Dfs::connect_admin(options).await?;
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

async fn interrupted() -> Failure {
    use tokio::signal::unix::{SignalKind, signal};
    let (Ok(mut int), Ok(mut term)) = (
        signal(SignalKind::interrupt()),
        signal(SignalKind::terminate()),
    ) else {
        return std::future::pending().await;
    };
    let mut hang_up = if ignores_hang_up() {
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
    Failure::local("interrupted")
}

/// Whether this process ignores the end of its terminal, as under nohup(1).
fn ignores_hang_up() -> bool {
    let mut present = MaybeUninit::<libc::sigaction>::zeroed();
    // SAFETY: the call only reads the current action of the signal, into memory for which zeros are a valid value.
    let present = unsafe {
        libc::sigaction(libc::SIGHUP, std::ptr::null(), present.as_mut_ptr());
        present.assume_init()
    };
    present.sa_sigaction == libc::SIG_IGN
}

impl From<dfs_client::Error> for Failure {
    fn from(error: dfs_client::Error) -> Self {
        let is_local = error.is_local;
        let mut failure = Self::of(error.code, error);
        if is_local {
            // Hints suggest verbs for objects in the cluster. For a local file the message is enough.
            failure.hint = None;
        }
        failure
    }
}

/// Rephrases an error in the user's terms: what was done with which path. The library reports inodes.
pub(crate) trait On<T> {
    /// `action` is a phrase such as `cannot remove`; `path` starts at the root and has no leading slash.
    ///
    /// # Errors
    /// The same error with a better message.
    fn on(self, action: &str, path: &[u8]) -> Result<T, Failure>;
}

impl<T> On<T> for Result<T, dfs_client::Error> {
    fn on(self, action: &str, path: &[u8]) -> Result<T, Failure> {
        self.map_err(|error| {
            let why = match error.code {
                ErrorCode::NotFound
                | ErrorCode::AlreadyExists
                | ErrorCode::NotDirectory
                | ErrorCode::IsDirectory
                | ErrorCode::NotEmpty => error.code.to_string(),
                _ => error.to_string(),
            };
            let failure = Failure::of(
                error.code,
                format!("{action} /{}: {why}", crate::text::escape(path)),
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
        crate::text::escape(&inside)
    ))
}

/// Maps a path of this machine that lies below a mount to the path in the cluster. Users often confuse the two. `path`
/// has no leading slash.
fn path_through_mount(path: &[u8]) -> Option<Vec<u8>> {
    let path = Path::new("/").join(OsStr::from_bytes(path));
    // If the mount table cannot be read, there is no hint.
    let mounts = mounts::mounted().unwrap_or_default();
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
pub(crate) fn masked(mode: u32) -> u32 {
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
pub(crate) fn cluster_path(path: &OsStr) -> Result<Vec<u8>, Failure> {
    let bytes = path.as_bytes();
    if bytes.is_empty() {
        // Probably an unset variable of a script. It must not mean the root.
        return Err(Failure::usage("the path is empty").hint("the root directory is /"));
    }
    let shown = crate::text::escape(bytes);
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
        Failure::of(code, format!("path {shown}: {why}"))
    })?;
    Ok(parts.join(&b'/'))
}

/// Parent directory and name of a path in the cluster.
///
/// # Errors
/// As [`cluster_path`], or the path is the root.
pub(crate) fn parent_and_name(path: &OsStr) -> Result<(Vec<u8>, Vec<u8>), Failure> {
    let bytes = cluster_path(path)?;
    match bytes.iter().rposition(|b| *b == b'/') {
        _ if bytes.is_empty() => Err(Failure::usage(
            "the root directory cannot be made, removed or renamed",
        )),
        Some(slash) => Ok((bytes[..slash].to_vec(), bytes[slash + 1..].to_vec())),
        None => Ok((vec![], bytes)),
    }
}

/// The path of `name` in `directory`, as [`cluster_path`] returns it.
pub(crate) fn below(directory: &[u8], name: &[u8]) -> Vec<u8> {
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
pub(crate) fn start_log(global: &Global) -> Result<(), Failure> {
    let filter = tracing_subscriber::EnvFilter::try_new(&global.log)
        .map_err(|error| Failure::usage(format!("--log {:?}: {error}", global.log)))?;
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
    use crate::exit::Exit;

    #[tokio::test]
    async fn the_end_of_the_terminal_interrupts_unless_it_is_ignored() {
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
            assert_eq!(ignores_hang_up(), is_ignored);
            hang_up();
            if !is_ignored {
                assert_eq!(interrupted.await.message, "interrupted");
            }
        }
    }

    #[test]
    fn failures_name_the_path_and_keep_their_code() {
        let failed =
            |code| Err::<(), _>(dfs_client::Error::new(code, "looking up \"x\" in inode 7"));
        let failure = failed(ErrorCode::NotFound)
            .on("cannot remove", b"a/x\n")
            .expect_err("failed");
        assert_eq!(failure.message, "cannot remove /a/x\\n: not found");
        assert_eq!(failure.exit, Exit::NotFound);
        let failure = failed(ErrorCode::TimedOut)
            .on("cannot remove", b"a")
            .expect_err("failed");
        assert_eq!(
            failure.message,
            "cannot remove /a: looking up \"x\" in inode 7"
        );
    }

    #[test]
    fn paths_are_cut_at_the_last_slash() {
        let cut = |path: &str| parent_and_name(OsStr::new(path));
        assert_eq!(cut("/a"), Ok((vec![], b"a".to_vec())));
        assert_eq!(cut("a//b/c/"), Ok((b"a/b".to_vec(), b"c".to_vec())));
        assert_eq!(cut("/").expect_err("root").exit, Exit::Usage);
        let dots = cut("/a/../b").expect_err("dots");
        assert_eq!(dots.exit, Exit::Usage);
        assert!(dots.message.contains("`..` is not resolved"), "{dots}");
        assert!(
            cut(&"x".repeat(256))
                .expect_err("long")
                .message
                .contains("longer than 255 bytes")
        );
    }

    #[test]
    fn what_is_wrong_on_this_machine_gives_no_advice_about_the_cluster() {
        let error = dfs_client::Error::new(ErrorCode::IsDirectory, "/x is a directory");
        assert!(
            Failure::from(error.clone())
                .hint
                .is_some_and(|hint| hint.contains("cp -r"))
        );
        assert_eq!(
            Failure::from(dfs_client::Error {
                is_local: true,
                ..error
            })
            .hint,
            None
        );
    }
}
