//! Limits that the system sets for a process.

use std::fs;

use anyhow::{Context as _, Result};
use dfs_tests::{bins, cluster, process::Process, wait};
use dfs_types::credential::Role;

#[test]
fn servers_raise_open_file_limit() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let limited = "ulimit -Sn 256 && ulimit -Hn 4096 && exec \"$0\" \"$@\"";
    // The peer addresses are unreachable.
    for (program, role, others) in [
        (
            "dfs-meta",
            Role::Meta,
            "--peers meta-1=127.0.0.1:9,meta-2=127.0.0.1:8,meta-3=127.0.0.1:7",
        ),
        ("dfs-storage", Role::Storage, "--meta 127.0.0.1:9"),
    ] {
        let data = dir.path().join(program).display().to_string();
        let flags = format!(
            "--name meta-1 --listen 127.0.0.1:0 --advertise 127.0.0.1:9 {others} --data-dir"
        );
        let mut args = vec![
            "-c".into(),
            limited.into(),
            bins::path(program)?.display().to_string(),
            cluster::unrelated_credentials_option(dir.path(), role)?,
        ];
        args.extend(flags.split(' ').map(str::to_owned).chain([data]));
        let mut server = Process::new(
            program,
            "/bin/sh".into(),
            args,
            Vec::new(),
            dir.path().join("log"),
        );
        server.start()?;
        let limits = format!(
            "/proc/{}/limits",
            server.pid().context("the server is running")?
        );
        wait::until("the soft limit equals the hard limit", || {
            let limits = fs::read_to_string(&limits).unwrap_or_default();
            let mut line = limits
                .lines()
                .filter(|line| line.starts_with("Max open files"));
            line.any(|line| {
                line.split_whitespace()
                    .filter(|word| *word == "4096")
                    .count()
                    == 2
            })
        })?;
        server.kill()?;
    }
    Ok(())
}
