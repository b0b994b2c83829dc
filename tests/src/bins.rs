//! Builds and finds the programs under test.
//!
//! Cargo builds only the programs of a test's own package, and does not know that these tests run
//! those of other packages. A test therefore calls cargo itself, once, so that it never runs a
//! program that is older than its source. The programs get the profile `checked` even if the test
//! has another, because unoptimized servers would make the tests several times slower.

use std::{
    env,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::OnceLock,
};

use anyhow::{Context, Result, anyhow, ensure};

/// The Cargo profile of the programs that a test builds.
const PROFILE: &str = "checked";

/// The environment variable that names a directory with programs to run as they are, such as those
/// of an earlier release.
pub const DIRECTORY_VARIABLE: &str = "DFS_TEST_PROGRAMS";

/// Path of the program `name` (`dfs-meta`, `dfs-storage`, `mount.dfs`, `dfsctl`).
///
/// # Errors
/// The program cannot be built.
pub fn path(name: &str) -> Result<PathBuf> {
    // Cargo does not allow a dot in the name of a target, so the mount program is built as
    // mount-dfs.
    let file = if name == "mount.dfs" {
        "mount-dfs"
    } else {
        name
    };
    let path = directory()?.join(file);
    ensure!(path.is_file(), "{} does not exist", path.display());
    Ok(path)
}

/// The directory with the programs. In a test, the first call builds them.
///
/// # Errors
/// The programs cannot be built.
pub fn directory() -> Result<&'static Path> {
    static DIRECTORY: OnceLock<Result<PathBuf>> = OnceLock::new();
    let directory = DIRECTORY.get_or_init(find_or_build).as_deref();
    directory.map_err(|error| anyhow!("{error:#}"))
}

fn find_or_build() -> Result<PathBuf> {
    if let Some(directory) = env::var_os(DIRECTORY_VARIABLE) {
        return Ok(directory.into());
    }
    let mut directory = env::current_exe().context("cannot find the current executable")?;
    directory.pop();
    // A tool such as dfs-chaos is built together with the programs beside it. Cargo puts a test in
    // a directory of its own.
    if directory.join("dfs-meta").is_file() {
        return Ok(directory);
    }
    build()?;
    Ok(target_directory()?.join(PROFILE))
}

/// Builds all programs, as `build_all` in scripts/lib/common.sh does.
fn build() -> Result<()> {
    let status = cargo()
        .args(["build", "--workspace", "--bins", "--profile", PROFILE])
        .args(["--features", "dfs-s3/gateway"])
        .status()
        .context("cannot run cargo")?;
    ensure!(
        status.success(),
        "cannot build the programs under test: cargo ended with {status}"
    );
    Ok(())
}

/// Asks cargo where it puts what it builds. The path of the test does not tell: its depth below
/// that directory differs between versions of cargo.
fn target_directory() -> Result<PathBuf> {
    let output = cargo()
        .args(["metadata", "--no-deps", "--format-version", "1"])
        .stderr(Stdio::inherit())
        .output()
        .context("cannot run cargo")?;
    let metadata: serde_json::Value =
        serde_json::from_slice(&output.stdout).context("cannot parse the metadata of cargo")?;
    let directory = metadata["target_directory"]
        .as_str()
        .context("cargo has named no target directory")?;
    Ok(directory.into())
}

/// A command that runs cargo in the repository.
fn cargo() -> Command {
    let mut cargo = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    cargo.current_dir(repository());
    // Cargo has set these for the test. Build scripts watch some of them, so the next ordinary
    // build would compile their packages again.
    for (key, _) in env::vars_os() {
        let name = key.to_string_lossy();
        if name.starts_with("CARGO_PKG_")
            || name.starts_with("CARGO_MANIFEST_")
            || name == "OUT_DIR"
        {
            cargo.env_remove(&key);
        }
    }
    cargo
}

/// Path of the repository.
#[must_use]
pub fn repository() -> PathBuf {
    PathBuf::from(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
}
