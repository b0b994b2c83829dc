//! The manual pages and completion scripts that the programs generate for their packages.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use dfs_tests::bins;

#[test]
fn programs_generate_man_pages_and_completion_scripts() -> Result<()> {
    let dir = tempfile::tempdir()?;
    for (program, page, word) in [
        ("dfsctl", "man1/dfsctl-node-drain.1", "drain"),
        ("dfs-meta", "man8/dfs-meta-restore.8", "advertise"),
        ("dfs-storage", "man8/dfs-storage.8", "rack"),
        ("mount.dfs", "man8/mount.dfs.8", "foreground"),
    ] {
        let status = std::process::Command::new(bins::path(program)?)
            .arg("--generate-manual")
            .arg(dir.path())
            .status()?;
        ensure!(status.success(), "{program}: {status}");
        for file in [
            format!("man/{page}"),
            format!("bash-completion/completions/{program}"),
            format!("zsh/vendor-completions/_{program}"),
            format!("fish/vendor_completions.d/{program}.fish"),
        ] {
            let text = fs::read_to_string(dir.path().join(&file)).context(file.clone())?;
            ensure!(text.contains(word), "{file} does not mention {word}");
        }
    }
    let output = std::process::Command::new(bins::path("dfsctl")?)
        .args(["completion", "zsh"])
        .output()?;
    ensure!(output.stdout.starts_with(b"#compdef dfsctl"), "{output:?}");
    Ok(())
}
