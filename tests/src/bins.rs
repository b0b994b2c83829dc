//! Finds the programs under test. They are next to the test executable, in the target directory of
//! the same profile, unless `DFS_TEST_PROGRAMS` names another directory, such as that of an earlier release.

use std::path::PathBuf;

use anyhow::{Context, Result, ensure};

/// Path of the program `name` (`dfs-meta`, `dfs-storage`, `mount.dfs`, `dfsctl`).
///
/// # Errors
/// The program has not been built.
pub fn path(name: &str) -> Result<PathBuf> {
    let here = std::env::current_exe().context("cannot find the current executable")?;
    // The executable is target/PROFILE/deps/cluster-1234 or target/PROFILE/dfs-chaos.
    let built = here
        .ancestors()
        .find(|dir| dir.join("dfsctl").is_file())
        .unwrap_or(&here);
    let dir = std::env::var_os("DFS_TEST_PROGRAMS").map_or_else(|| built.to_owned(), PathBuf::from);
    // Cargo does not allow a dot in the name of a target, so the mount program is built as
    // mount-dfs.
    let file = if name == "mount.dfs" {
        "mount-dfs"
    } else {
        name
    };
    let path = dir.join(file);
    ensure!(
        path.is_file(),
        "{name} is not built: run `cargo build --workspace --bins` with the same profile \
         first"
    );
    Ok(path)
}

/// Path of the repository.
#[must_use]
pub fn repository() -> PathBuf {
    PathBuf::from(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
}
