//! The login token and the URL of a local cluster's web console.
//!
//! The token is created before the console starts, so that `DIR/env` can contain the URL even if
//! the console is stopped. It does not change when the console restarts.

use std::{fs, io};

use dfs_admin::error::CliError;

use super::{
    layout::{ClusterDir, write_private_file},
    spec::{ClusterSpec, ProcessName},
};

/// Returns the login URL, or `None` if the cluster has no console. Creates the token if it is
/// missing, so the caller must hold the lock of the cluster.
pub(super) fn ensure_url(
    layout: &ClusterDir,
    spec: &ClusterSpec,
) -> Result<Option<String>, CliError> {
    let path = layout.console_token_file();
    if spec.has(ProcessName::Console) && !path.exists() {
        let token = hex::encode(rand::random::<[u8; 32]>());
        write_private_file(&path, format!("{token}\n").as_bytes())?;
    }
    url(layout, spec)
}

/// Returns the login URL, or `None` if the cluster has no console or its token was removed.
pub(super) fn url(layout: &ClusterDir, spec: &ClusterSpec) -> Result<Option<String>, CliError> {
    let Some(address) = spec.address(ProcessName::Console) else {
        return Ok(None);
    };
    let path = layout.console_token_file();
    match fs::read_to_string(&path) {
        Ok(token) => Ok(Some(format!("http://{address}/?token={}", token.trim()))),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(CliError::io(
            format!("cannot read {}", path.display()),
            &error,
        )),
    }
}
