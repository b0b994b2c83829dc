//! Runs the mount in the background, using three processes.
//!
//! ```text
//!   mount.dfs … DIR          launcher: starts the supervisor, waits for its result, exits
//!     └ dfs-supervisor … DIR supervisor: holds the descriptors, restarts the server if it dies
//!         └ mount.dfs … DIR  server: handles FUSE requests
//! ```
//!
//! All three run the same binary. When the mount is ready, the supervisor writes a zero byte to its
//! standard output. On failure it writes the error instead, which the launcher prints, so that
//! `mount` shows it and fails.
//!
//! Under systemd, the launcher starts the supervisor through systemd-run(1), in a scope unit of its
//! own. The module `host` explains why.
//!
//! A dead server cannot be replaced by a new one if there is no supervisor, or if the kernel cannot
//! resend unanswered requests (before Linux 6.9). Such a server starts a child, `dfs-watchdog`,
//! which disconnects the mount when the server dies, so that applications do not hang. See
//! `mount::watchdog`.

use std::{
    convert::Infallible,
    env,
    ffi::{OsStr, OsString},
    fs::OpenOptions,
    io::{self, Read, Write as _},
    os::{fd::AsRawFd as _, unix::process::CommandExt as _},
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use anyhow::bail;

use crate::{
    config::{self, Args},
    host,
};

/// Reports that the mount is ready.
const READY_BYTE: u8 = 0;
/// Environment variables that pass the role and the mount point to a child process.
const ROLE_VARIABLE: &str = "DFS_MOUNT_ROLE";
const MOUNTPOINT_VARIABLE: &str = "DFS_MOUNT_POINT";
/// Passes the supervisor's arguments through systemd-run(1), as JSON. If they were on the command
/// line, some versions of systemd-run would expand `$` in them.
const ARGUMENTS_VARIABLE: &str = "DFS_MOUNT_ARGUMENTS";
/// Path of the running binary.
pub(crate) const OWN_BINARY: &str = "/proc/self/exe";

/// The role of this process.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum ProcessRole {
    /// The process that the user started.
    Launcher,
    /// Started by systemd-run(1); becomes the supervisor of the mount at this path.
    ScopeEntry(PathBuf),
    /// Supervises the mount at this path.
    Supervisor(PathBuf),
    /// Serves the mount at this path.
    Server(PathBuf),
    /// Disconnects a mount when its server dies.
    Watchdog,
}

impl ProcessRole {
    /// Reads the role from the environment.
    pub(crate) fn from_env() -> Self {
        let mountpoint = env::var_os(MOUNTPOINT_VARIABLE)
            .map(PathBuf::from)
            .unwrap_or_default();
        match env::var_os(ROLE_VARIABLE)
            .as_deref()
            .and_then(OsStr::to_str)
        {
            Some("scope") => Self::ScopeEntry(mountpoint),
            Some("supervisor") => Self::Supervisor(mountpoint),
            Some("server") => Self::Server(mountpoint),
            Some("watchdog") => Self::Watchdog,
            Some(_) | None => Self::Launcher,
        }
    }
}

/// Sends the startup result from the supervisor to the launcher, over standard output.
pub(crate) struct StartupReport(());

impl StartupReport {
    pub(crate) fn new() -> Self {
        Self(())
    }

    /// Reports that the mount is ready.
    pub(crate) fn ready(self) -> io::Result<()> {
        self.send(&[READY_BYTE])
    }

    /// Reports why the mount failed.
    pub(crate) fn failed(self, error: &str) -> io::Result<()> {
        self.send(error.as_bytes())
    }

    /// Writes the message and closes standard output to terminate it.
    fn send(self, message: &[u8]) -> io::Result<()> {
        // The launcher may have been killed; the mount continues regardless.
        let _ = io::stdout()
            .write_all(message)
            .and_then(|()| io::stdout().flush());
        redirect_stdio()
    }
}

/// Starts the supervisor for `mountpoint` and waits for its startup result, which is the inner
/// `Result`.
///
/// # Errors
/// A system call fails.
pub(crate) fn start(args: &Args, mountpoint: &Path) -> io::Result<Result<(), String>> {
    let arguments = arguments(args)?;
    if host::is_managed_by_systemd() {
        match start_in_scope(mountpoint, &arguments) {
            Ok(result) => return Ok(result),
            Err(error) => eprintln!(
                "mount.dfs: warning: a shutdown may end this mount before its users: cannot create \
                 a systemd scope: {error:#}"
            ),
        }
    }
    let mut child = supervisor(mountpoint, &arguments).spawn()?;
    let result = child.stdout.take().and_then(wait_for_startup);
    let result = result.unwrap_or_else(|| {
        Err(
            "the supervisor exited without reporting an error; run with -f to see its log"
                .to_owned(),
        )
    });
    if result.is_err() {
        child.wait()?;
    }
    Ok(result)
}

/// Like [`start`], but runs the supervisor in a systemd scope. The outer error means that no
/// supervisor has reported a result, so the caller can try again without a scope.
fn start_in_scope(mountpoint: &Path, arguments: &[OsString]) -> anyhow::Result<Result<(), String>> {
    let mut child = host::scope_command(mountpoint)?
        .arg(env::current_exe()?)
        .env(ROLE_VARIABLE, "scope")
        .env(MOUNTPOINT_VARIABLE, mountpoint)
        .env(ARGUMENTS_VARIABLE, serde_json::to_string(arguments)?)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;
    let result = child.stdout.take().and_then(wait_for_startup);
    if result == Some(Ok(())) {
        return Ok(Ok(()));
    }
    let output = child.wait_with_output()?;
    let Some(result) = result else {
        bail!("{}", String::from_utf8_lossy(&output.stderr).trim());
    };
    Ok(result)
}

/// Replaces a process in the role [`ProcessRole::ScopeEntry`] with the supervisor.
///
/// # Errors
/// The arguments are missing from the environment, or execve(2) fails.
pub(crate) fn execute_supervisor(mountpoint: &Path) -> anyhow::Result<Infallible> {
    let arguments: Vec<OsString> = serde_json::from_str(&env::var(ARGUMENTS_VARIABLE)?)?;
    let mut command = supervisor(mountpoint, &arguments);
    command
        .env_remove(ARGUMENTS_VARIABLE)
        .stdout(Stdio::inherit());
    Err(command.exec().into())
}

fn supervisor(mountpoint: &Path, arguments: &[OsString]) -> Command {
    let binary = Path::new(OWN_BINARY);
    let mut command = command(
        binary,
        "dfs-supervisor",
        "supervisor",
        mountpoint,
        arguments,
    );
    command.stdout(Stdio::piped());
    command
}

/// The arguments of this process with absolute paths, for a process that runs in `/`. [`server`]
/// adds the configuration file.
pub(crate) fn arguments(args: &Args) -> io::Result<Vec<OsString>> {
    with_absolute_paths(env::args_os().skip(1).collect(), args)
}

fn with_absolute_paths(all_args: Vec<OsString>, args: &Args) -> io::Result<Vec<OsString>> {
    // The last occurrence of a flag wins, so the flags added here override the original ones. They
    // also override the configuration file, which a new server reads again at an upgrade.
    //
    // A log file with an absolute path gets no flag, so that an upgrade can change it. The run
    // directory and the credentials always get one, because they must not change:
    // `dfsctl mount upgrade` looks for the new server's status socket in the same run directory,
    // and the mount's session with the metadata leader belongs to the credentials that opened it.
    let log_file = args.log_file.as_deref().filter(|path| path.is_relative());
    let paths = [
        ("--run-dir=", args.run_dir.as_deref()),
        ("--log-file=", log_file),
        ("--credentials=", args.client.credentials.as_deref()),
    ];
    let (mut all_args, mut options) = config::split_options(all_args);
    let mut added = Vec::new();
    for (flag, path) in paths
        .into_iter()
        .filter_map(|(flag, path)| Some((flag, path?)))
    {
        added.push(with_path(flag, &std::path::absolute(path)?));
        // A mount option would take precedence over the flag.
        options.retain(|option| !option.replace('_', "-").starts_with(&flag[2..]));
    }
    if !options.is_empty() {
        added.extend(["-o".into(), options.join(",").into()]);
    }
    let at = all_args
        .iter()
        .position(|arg| arg == "--")
        .unwrap_or(all_args.len());
    all_args.splice(at..at, added);
    Ok(all_args)
}

fn with_path(flag: &str, path: &Path) -> OsString {
    let mut text = OsString::from(flag);
    text.push(path);
    text
}

/// Builds the command that starts the FUSE server for `mountpoint` with the configuration file
/// `config`.
pub(crate) fn server(
    binary: &Path,
    config: Option<&Path>,
    mountpoint: &Path,
    arguments: &[OsString],
) -> Command {
    // Only the first `--config` is read.
    let config = config.map(|path| with_path("--config=", path));
    let arguments: Vec<OsString> = config
        .into_iter()
        .chain(arguments.iter().cloned())
        .collect();
    command(binary, "mount.dfs", "server", mountpoint, &arguments)
}

/// Builds the command that starts a watchdog.
pub(crate) fn watchdog() -> Command {
    let binary = Path::new(OWN_BINARY);
    let mut command = command(binary, "dfs-watchdog", "watchdog", Path::new(""), &[]);
    command.current_dir("/");
    command
}

fn command(
    binary: &Path,
    name: &str,
    role: &str,
    mountpoint: &Path,
    arguments: &[OsString],
) -> Command {
    let mut command = Command::new(binary);
    command
        .arg0(name)
        .args(arguments)
        .env(ROLE_VARIABLE, role)
        .env(MOUNTPOINT_VARIABLE, mountpoint);
    command
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    command
}

/// Reads the supervisor's startup result; `None` if the pipe is closed without one.
fn wait_for_startup(mut reader: impl Read) -> Option<Result<(), String>> {
    let mut message = Vec::new();
    let mut byte = [0];
    loop {
        match reader.read(&mut byte) {
            Ok(1) if message.is_empty() && byte[0] == READY_BYTE => return Some(Ok(())),
            Ok(1) => message.push(byte[0]),
            Ok(_) => break,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(_) => break,
        }
    }
    (!message.is_empty()).then(|| Err(String::from_utf8_lossy(&message).into_owned()))
}

/// Starts a new session without a controlling terminal, and changes to `/` so that no file system
/// is kept busy.
///
/// # Errors
/// A system call fails.
pub(crate) fn new_session() -> io::Result<()> {
    // SAFETY: plain system call without pointers. It fails only if this process leads a process
    // group, and then it leads a session too.
    unsafe { libc::setsid() };
    env::set_current_dir("/")
}

/// Redirects the standard streams to `/dev/null`, which closes the terminal and the pipe to the
/// launcher.
fn redirect_stdio() -> io::Result<()> {
    let null = OpenOptions::new()
        .read(true)
        .write(true)
        .open("/dev/null")?;
    for standard in 0..=2 {
        // SAFETY: both are valid descriptors, and the standard ones are replaced on purpose.
        if unsafe { libc::dup2(null.as_raw_fd(), standard) } == -1 {
            return Err(io::Error::last_os_error());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn startup_result(message: &[u8]) -> Option<Result<(), String>> {
        let (reader, mut writer) = io::pipe().expect("pipe");
        writer.write_all(message).expect("the pipe has space");
        drop(writer);
        wait_for_startup(reader)
    }

    #[test]
    fn launcher_receives_success_error_or_eof() {
        assert_eq!(startup_result(&[READY_BYTE]), Some(Ok(())));
        assert_eq!(
            startup_result(b"no such cluster"),
            Some(Err("no such cluster".to_owned()))
        );
        assert_eq!(startup_result(b""), None);
    }

    #[test]
    fn upgrade_rereads_log_file_from_config() {
        let file = tempfile::NamedTempFile::new().expect("tmp");
        let flags = |log_file: &str| {
            std::fs::write(file.path(), format!("log_file = {log_file:?}")).expect("write");
            let line = [
                "mount.dfs",
                "--config",
                file.path().to_str().expect("text"),
                "a:1",
                "/m",
            ];
            let args = Args::parse_from_args(line.map(OsString::from)).expect("valid arguments");
            assert_eq!(args.log_file.as_deref(), Some(Path::new(log_file)));
            let all_args = arguments(&args).expect("absolute paths");
            all_args
                .iter()
                .filter(|arg| arg.to_string_lossy().starts_with("--log-file=/"))
                .count()
        };
        assert_eq!(
            flags("/var/log/m"),
            0,
            "the next process reads the file again"
        );
        assert_eq!(flags("m"), 1, "the next process runs in another directory");
    }

    #[test]
    fn relative_paths_resolve_against_launch_directory() {
        let launch_dir = env::current_dir().expect("directory");
        for line in [
            "-o ro,log_file=m.log,run_dir=run,credentials=c a:1 /m",
            "-o ro a:1 -o log-file=m.log --run-dir run --credentials c -- /m",
            "--run-dir x --log-file x a:1 /m -orun_dir=run,log_file=m.log,ro,credentials=c",
        ] {
            let parse = |args: &[OsString]| {
                Args::parse_from_args([&["mount.dfs".into()][..], args].concat())
                    .expect("good arguments")
            };
            let line: Vec<OsString> = line.split(' ').map(OsString::from).collect();
            let next =
                parse(&with_absolute_paths(line.clone(), &parse(&line)).expect("absolute paths"));
            assert_eq!(next.log_file, Some(launch_dir.join("m.log")), "{line:?}");
            assert_eq!(next.run_dir, Some(launch_dir.join("run")), "{line:?}");
            assert_eq!(next.client.credentials, Some(launch_dir.join("c")));
            assert!(
                next.read_only && next.mountpoint() == Path::new("/m"),
                "{line:?}"
            );
        }
    }

    #[test]
    fn default_role_is_launcher() {
        assert_eq!(ProcessRole::from_env(), ProcessRole::Launcher);
    }
}
