//! Mounts with restricted credentials: subtree, read-only, root squash and a fixed user.

use std::{fs, path::Path};

use anyhow::{Result, ensure};
use dfs_tests::{Cluster, Mount, files, require};
use dfs_types::credential::{AccessScope, IdentityMapping, Role};

/// Mounts the directory `dir` with a new credential.
fn mount(cluster: &Cluster, name: &str, dir: &str, scope: AccessScope) -> Result<Mount> {
    let credentials = cluster.issue(name, Role::Client, scope)?;
    Mount::start(
        cluster,
        &format!("{}:{dir}", cluster.meta_addresses()),
        &cluster.dir().join(name),
        &format!("credentials={}", credentials.display()),
        cluster.log(name),
    )
}

fn scope(identity: IdentityMapping) -> Result<AccessScope> {
    Ok(AccessScope {
        path: "/top/a".parse()?,
        read_only: false,
        identity,
    })
}

/// Runs a shell script in `dir` until its first error, and compares the words of its output.
fn ensure_output(dir: &Path, script: &str, expected: &str) -> Result<()> {
    let output = files::sh(&format!("set -e; umask 022; cd \"$1\"; {script}"), &[dir])?;
    let words: Vec<&str> = output.split_whitespace().collect();
    ensure!(
        words.join(" ") == expected,
        "{script}: {output:?} instead of {expected:?}"
    );
    Ok(())
}

/// Checks that a shell command fails in `dir`, and prints `message`.
fn ensure_fails(dir: &Path, command: &str, message: &str) -> Result<()> {
    let script = format!("cd \"$1\" && export LC_ALL=C && ! ({command}) 2>&1");
    let output = files::sh(&script, &[dir])?;
    ensure!(output.contains(message), "{command}: {output:?}");
    Ok(())
}

#[test]
fn mounts_work_within_the_scope_of_their_credential() -> Result<()> {
    require::root()?;
    let mut cluster = Cluster::builder().start()?;
    let full = cluster.mount()?;
    cluster.dfsctl_ok(&["mkdir", "-p", "--owner", "7:8", "/teams/vision"])?;
    ensure_output(full.path(), "stat -c %u:%g teams teams/vision", "0:0 7:8")?;
    ensure_output(
        full.path(),
        "mkdir -p top/a/closed top/b; echo secret > top/b/f; cd top/a; chmod 1777 .; chmod 700 closed
         echo public > public; echo private > private; chmod 600 private
         echo x > setuid; chmod 4777 setuid",
        "",
    )?;
    let mounts = [
        check_subtree(&cluster, &full)?,
        check_read_only(&cluster)?,
        check_identity(
            &cluster,
            "squash",
            IdentityMapping::RootSquash,
            "65534:65534",
        )?,
        check_identity(
            &cluster,
            "fixed",
            IdentityMapping::Fixed {
                uid: 4711,
                gid: 4712,
            },
            "4711:4712",
        )?,
    ];
    cluster.finish(mounts.into_iter().chain([full]))
}

fn check_subtree(cluster: &Cluster, full: &Mount) -> Result<Mount> {
    let mount = mount(cluster, "subtree", "/", scope(IdentityMapping::Trusted)?)?;
    let credentials = cluster.credentials_file("subtree").display().to_string();
    let commands: [&[&str]; 5] = [
        &["ls", "/"],
        &["ls", "/top"],
        &["cat", "/top/b/f"],
        &["cat", "/top/missing"],
        &["mv", "/top/a/public", "/top/b"],
    ];
    for command in commands {
        let output = cluster.dfsctl(&[&["--credentials", &credentials], command].concat())?;
        ensure!(output.code == 10, "{command:?}: {output:?}");
    }
    ensure_output(
        mount.path(),
        "mkdir d; cp private d/copy; ln d/copy d/link; mv d/link moved; flock moved cat moved
         exec 3< d/copy; rm -r d moved; cat <&3; echo 1 > leaving; cat leaving",
        "private private 1",
    )?;
    fs::rename(full.join("top/a/leaving"), full.join("top/b/left"))?;
    ensure!(!mount.join("leaving").exists());
    Ok(mount)
}

fn check_read_only(cluster: &Cluster) -> Result<Mount> {
    let scope = AccessScope {
        read_only: true,
        ..scope(IdentityMapping::Trusted)?
    };
    let mount = mount(cluster, "reader", "/top/a", scope)?;
    ensure_output(mount.path(), "flock -s public cat public", "public")?;
    for command in [
        "echo x > new",
        "echo x >> public",
        "mkdir d",
        "rm -f public",
        "chmod 0 public",
    ] {
        ensure_fails(mount.path(), command, "Read-only file system")?;
    }
    Ok(mount)
}

/// Uses a mount as root, whom the local kernel denies nothing.
fn check_identity(
    cluster: &Cluster,
    name: &str,
    identity: IdentityMapping,
    owner: &str,
) -> Result<Mount> {
    let mount = mount(cluster, name, "/top/a", scope(identity)?)?;
    ensure_output(
        mount.path(),
        &format!(
            "echo x >> setuid; mkdir {name}; cd {name}; echo 1 > f; echo 2 >> f; touch t
             cp ../public c; chmod 400 c; ln -s f s; stat -c %u:%g . f t c s | uniq; cat s c
             stat --cached=never -c %a ../setuid"
        ),
        &format!("{owner} 1 2 public 777"),
    )?;
    for command in [
        "cat private",
        "echo x > public",
        "ls closed",
        "touch closed/f",
    ] {
        ensure_fails(mount.path(), command, "Permission denied")?;
    }
    for command in [
        "rm -f public",
        "chmod 666 private",
        "mknod device c 1 3",
        &format!("chown 0 {name}/f"),
        &format!("exec 3> {name}/open; chgrp 0 {name}/open"),
    ] {
        ensure_fails(mount.path(), command, "Operation not permitted")?;
    }
    Ok(mount)
}
