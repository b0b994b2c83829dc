//! The directory of a local cluster: its paths, its lock, and its environment file for shells.

use std::{
    ffi::OsString,
    fs::{self, DirBuilder, File, Permissions},
    io::{self, Write as _},
    os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant},
};

use dfs_admin::{error::CliError, format::shell_quote};
use dfs_sys::atomic_file::{self, DirLock};

use super::{
    console,
    credentials::ADMIN,
    process::find_program,
    spec::{ClusterSpec, ProcessName},
};
use crate::output::Output;

/// How long to wait for another dfsctl; longer than any start or stop takes.
const LOCK_TIMEOUT: Duration = Duration::from_secs(90);

/// The subdirectory with the credentials files.
const CREDENTIALS_DIR: &str = "credentials";

/// A command line to execute.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct CommandLine {
    pub(super) executable: PathBuf,
    /// The arguments, excluding the program name.
    pub(super) arguments: Vec<OsString>,
}

/// Paths of the dfs programs.
#[derive(Clone, Debug)]
pub(super) struct Executables {
    meta: PathBuf,
    storage: PathBuf,
    mount: Option<PathBuf>,
}

impl Executables {
    /// Looks next to dfsctl first, then in `PATH`.
    pub(super) fn find(mount_needed: bool) -> Result<Self, CliError> {
        let find = |names: &[&str]| {
            find_program(names).ok_or_else(|| {
                CliError::not_found(format!("cannot find the program {}", names[0])).hint(
                    "put it in the directory of dfsctl or in PATH; `cargo build --release \
                     --bins` builds all programs",
                )
            })
        };
        // Cargo cannot build a program with a dot in its name, which mount(8) requires.
        let mount = find(&["mount.dfs", "mount-dfs"]);
        Ok(Self {
            meta: find(&["dfs-meta"])?,
            storage: find(&["dfs-storage"])?,
            mount: if mount_needed {
                Some(mount?)
            } else {
                mount.ok()
            },
        })
    }

    /// The executable of a process. Fails for the mount if `mount.dfs` was not found.
    pub(super) fn executable(&self, name: ProcessName) -> Result<PathBuf, CliError> {
        match name {
            ProcessName::Meta(_) => Ok(self.meta.clone()),
            ProcessName::Storage(_) => Ok(self.storage.clone()),
            ProcessName::Mount => self
                .mount
                .clone()
                .ok_or_else(|| CliError::not_found("cannot find the program mount.dfs")),
            ProcessName::Console => std::env::current_exe()
                .map_err(|error| CliError::io("cannot find the program dfsctl", &error)),
        }
    }
}

/// The directory of a local cluster.
#[derive(Debug)]
pub(super) struct ClusterDir {
    /// Absolute, without symbolic links, UTF-8.
    dir: PathBuf,
}

impl ClusterDir {
    /// Opens the directory and creates it if it is missing.
    pub(super) fn create(dir: &Path) -> Result<Self, CliError> {
        let display_path = dir.display();
        atomic_file::create_dir_all(dir)
            .map_err(|error| CliError::io(format!("cannot create {display_path}"), &error))?;
        let layout = Self::open(dir)?;
        for sub in [CREDENTIALS_DIR, "data", "log", "run"] {
            let path = layout.dir.join(sub);
            let result = atomic_file::create_dir_all(&path);
            result.map_err(|error| {
                CliError::io(format!("cannot create {}", path.display()), &error)
            })?;
        }
        let private = layout.credentials_dir();
        fs::set_permissions(&private, Permissions::from_mode(0o700)).map_err(|error| {
            CliError::io(
                format!("cannot set mode 0700 on {}", private.display()),
                &error,
            )
        })?;
        Ok(layout)
    }

    /// Opens the directory, which must exist.
    pub(super) fn open(dir: &Path) -> Result<Self, CliError> {
        let dir = match fs::canonicalize(dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(no_cluster(dir)),
            other => other
                .map_err(|error| CliError::io(format!("cannot use {}", dir.display()), &error))?,
        };
        if dir.to_str().is_none() {
            return Err(CliError::usage(format!(
                "{}: the path of --dir must be UTF-8",
                dir.display()
            )));
        }
        Ok(Self { dir })
    }

    /// Opens the directory of an existing cluster and loads its specification.
    pub(super) fn open_existing(dir: &Path) -> Result<(Self, ClusterSpec), CliError> {
        let layout = Self::open(dir)?;
        let spec =
            ClusterSpec::load(&layout.spec_file())?.ok_or_else(|| no_cluster(&layout.dir))?;
        Ok((layout, spec))
    }

    /// Excludes other dfsctl processes as long as the returned value lives.
    pub(super) fn lock(&self, out: Output) -> Result<DirLock, CliError> {
        let deadline = Instant::now() + LOCK_TIMEOUT;
        let mut notified = false;
        loop {
            let lock = atomic_file::lock_dir(&self.dir);
            let lock = lock.map_err(|error| {
                CliError::io(format!("cannot lock {}", self.dir.display()), &error)
            })?;
            if let Some(lock) = lock {
                return Ok(lock);
            }
            if Instant::now() >= deadline {
                return Err(CliError::local(format!(
                    "cannot lock {}: another dfsctl is using it",
                    self.dir.display()
                )));
            }
            if !std::mem::replace(&mut notified, true) {
                out.note("waiting for another dfsctl to release the cluster ...");
            }
            thread::sleep(Duration::from_millis(50));
        }
    }

    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Path of the cluster specification.
    pub(super) fn spec_file(&self) -> PathBuf {
        self.dir.join("cluster.json")
    }

    /// Environment variables, to be sourced by a shell.
    pub(super) fn env_file(&self) -> PathBuf {
        self.dir.join("env")
    }

    pub(super) fn credentials_dir(&self) -> PathBuf {
        self.dir.join(CREDENTIALS_DIR)
    }

    /// Credentials of a process, or of the administrator.
    pub(super) fn credentials_file(&self, name: &str) -> PathBuf {
        credentials_file(&self.dir, name)
    }

    /// Login token of the web console.
    pub(super) fn console_token_file(&self) -> PathBuf {
        self.credentials_dir().join("console.token")
    }

    /// Data directory of a process.
    pub(super) fn data(&self, name: ProcessName) -> PathBuf {
        self.dir.join("data").join(name.to_string())
    }

    /// Log of a process, with its standard output and error.
    pub(super) fn log(&self, name: ProcessName) -> PathBuf {
        self.dir.join("log").join(format!("{name}.log"))
    }

    pub(super) fn pid_file(&self, name: ProcessName) -> PathBuf {
        self.dir.join("run").join(format!("{name}.pid"))
    }

    /// Writes the environment that a shell needs to use the cluster. Only the owner can read the
    /// file, because the URL of the console contains the login token.
    pub(super) fn write_env(&self, spec: &ClusterSpec) -> Result<(), CliError> {
        let programs = std::env::current_exe()
            .ok()
            .and_then(|exe| exe.parent().map(Path::to_owned));
        let console_url = console::ensure_url(self, spec)?;
        let text = env_text(spec, &self.dir, console_url.as_deref(), programs.as_deref());
        write_private_file(&self.env_file(), &text)
    }

    /// Removes the data and credentials of a cluster that never served, so that a new one can be
    /// created.
    pub(super) fn clear_data(&self) -> Result<(), CliError> {
        for dir in [self.dir.join("data"), self.credentials_dir()] {
            fs::remove_dir_all(&dir)
                .and_then(|()| DirBuilder::new().mode(0o700).create(&dir))
                .map_err(|error| CliError::io(format!("cannot clear {}", dir.display()), &error))?;
        }
        Ok(())
    }

    /// Whether any process has a data directory.
    pub(super) fn has_data(&self) -> bool {
        fs::read_dir(self.dir.join("data")).is_ok_and(|mut entries| entries.next().is_some())
    }
}

/// Atomically replaces `path` with a file that has mode 0600 from its creation on.
pub(super) fn write_private_file(path: &Path, bytes: &[u8]) -> Result<(), CliError> {
    let tmp = atomic_file::tmp_sibling(path);
    atomic_file::remove_file(&tmp)
        .and_then(|()| {
            File::options()
                .write(true)
                .create_new(true)
                .mode(0o600)
                .open(&tmp)
        })
        .and_then(|mut file| file.write_all(bytes).and_then(|()| file.sync_all()))
        .and_then(|()| atomic_file::rename(&tmp, path))
        .map_err(|error| CliError::io(format!("cannot write {}", path.display()), &error))
}

fn credentials_file(dir: &Path, name: &str) -> PathBuf {
    dir.join(CREDENTIALS_DIR).join(format!("{name}.pem"))
}

fn no_cluster(dir: &Path) -> CliError {
    CliError::not_found(format!("there is no cluster in {}", dir.display()))
        .hint("run `dfsctl dev up` to create one, or select another directory with --dir")
}

/// Content of the environment file, in POSIX shell syntax. Sourcing it twice does not extend `PATH`
/// twice.
fn env_text(
    spec: &ClusterSpec,
    dir: &Path,
    console_url: Option<&str>,
    programs: Option<&Path>,
) -> Vec<u8> {
    let quoted = |word: &str| shell_quote(word.as_ref());
    let mut text =
        OsString::from("# Written by dfsctl dev up. Use: . ./env\nexport DFS_META_ADDRS=");
    text.push(quoted(&spec.meta_addresses().join(",")));
    text.push("\nexport DFS_CREDENTIALS=");
    text.push(shell_quote(credentials_file(dir, ADMIN).as_os_str()));
    text.push("\nexport DFS_DEV_DIR=");
    text.push(shell_quote(dir.as_os_str()));
    match &spec.mount {
        Some(mount) => {
            text.push("\nexport DFS_MOUNT=");
            text.push(quoted(mount));
        }
        None => text.push("\nunset DFS_MOUNT"),
    }
    match console_url {
        Some(url) => {
            text.push("\nexport DFS_CONSOLE_URL=");
            text.push(quoted(url));
        }
        None => text.push("\nunset DFS_CONSOLE_URL"),
    }
    if let Some(programs) = programs {
        let directory = shell_quote(programs.as_os_str());
        text.push("\ncase \":$PATH:\" in *:");
        text.push(&directory);
        text.push(":*) ;; *) export PATH=");
        text.push(&directory);
        text.push(":\"$PATH\" ;; esac");
    }
    text.push("\n");
    text.into_encoded_bytes()
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;
    use crate::cmd::dev::spec::tests::spec;

    /// Sources the file in a real shell and returns the output of `script`.
    fn run_with_env_file(spec: &ClusterSpec, programs: &Path, script: &str) -> String {
        let dir = tempfile::tempdir().expect("tmp");
        let file = dir.path().join("env");
        fs::write(
            &file,
            env_text(spec, Path::new("/cluster"), None, Some(programs)),
        )
        .expect("write");
        let output = Command::new("/bin/sh")
            .args(["-c", &format!(". \"$1\"; . \"$1\"; {script}"), "sh"])
            .arg(&file)
            .env("DFS_MOUNT", "/old")
            .env("PATH", "/bin:/usr/bin")
            .output()
            .expect("runs");
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).expect("UTF-8")
    }

    #[test]
    fn env_file_sets_addresses_mount_and_path_once() {
        let mut spec = spec();
        spec.mount = Some("/mnt/it's here".into());
        let programs = Path::new("/opt/my dfs");
        assert_eq!(
            run_with_env_file(&spec, programs, "printf %s \"$DFS_META_ADDRS\""),
            "127.0.0.1:11001,127.0.0.1:11002"
        );
        assert_eq!(
            run_with_env_file(&spec, programs, "printenv DFS_CREDENTIALS"),
            "/cluster/credentials/admin.pem\n"
        );
        assert_eq!(
            run_with_env_file(&spec, programs, "printf %s \"$DFS_MOUNT\""),
            "/mnt/it's here"
        );
        assert_eq!(
            run_with_env_file(&spec, programs, "printf %s \"$PATH\""),
            "/opt/my dfs:/bin:/usr/bin"
        );
    }

    #[test]
    fn env_file_unsets_stale_mount() {
        assert_eq!(
            run_with_env_file(&spec(), Path::new("/x"), "printf %s \"${DFS_MOUNT-unset}\""),
            "unset"
        );
    }

    #[test]
    fn a_missing_cluster_is_not_found() {
        let dir = tempfile::tempdir().expect("tmp");
        assert_eq!(
            ClusterDir::open_existing(dir.path())
                .expect_err("empty")
                .exit,
            dfs_admin::exit::ExitStatus::NotFound
        );
        let missing = dir.path().join("no");
        assert_eq!(
            ClusterDir::open_existing(&missing)
                .expect_err("missing")
                .exit,
            dfs_admin::exit::ExitStatus::NotFound
        );
    }
}
