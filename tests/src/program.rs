//! Runs programs to completion.

use std::{
    path::Path,
    process::{Command, Stdio},
};

use anyhow::Result;

use crate::{bins, process};

/// The environment variable that names the credentials file of `dfsctl` and `mount.dfs`.
pub const CREDENTIALS_VARIABLE: &str = "DFS_CREDENTIALS";

/// Output and exit code of a program.
#[derive(Debug)]
pub struct Output {
    /// Exit code, or -1 if the program was ended by a signal.
    pub code: i32,
    /// Standard output.
    pub stdout: String,
    /// Standard error.
    pub stderr: String,
}

/// Runs `dfsctl` without a cluster.
///
/// # Errors
/// The program cannot be started.
pub fn dfsctl(args: &[&str]) -> Result<Output> {
    run(&bins::path("dfsctl")?, args)
}

/// Runs a program to completion.
///
/// # Errors
/// The program cannot be started.
pub fn run(program: &Path, args: &[&str]) -> Result<Output> {
    output(process::command(program).args(args))
}

/// Runs a command to completion.
///
/// # Errors
/// The program cannot be started.
pub fn output(command: &mut Command) -> Result<Output> {
    let output = command.stdin(Stdio::null()).output()?;
    Ok(Output {
        code: output.status.code().unwrap_or(-1),
        stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
        stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
    })
}
