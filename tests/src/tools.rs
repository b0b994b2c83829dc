//! System programs that some tests need.

use anyhow::{Result, bail};

/// Whether a program is installed. If it is missing on a developer's machine, this prints a
/// message, and the test skips the part that needs it.
///
/// # Errors
/// The program is missing in continuous integration, where nothing may be skipped.
pub fn have(program: &str) -> Result<bool> {
    let paths = std::env::var_os("PATH").unwrap_or_default();
    if std::env::split_paths(&paths).any(|dir| dir.join(program).is_file()) {
        return Ok(true);
    }
    if std::env::var_os("CI").is_some_and(|value| value == "true") {
        bail!("{program} is not installed, and CI=true");
    }
    eprintln!("{program} is not installed: what needs it is not tested here");
    Ok(false)
}
