//! Tests of the files and command lines of a local cluster.

use std::process::Command;

use dfs_admin_views::exit::ExitStatus;

use super::*;
use crate::cmd::dev::spec::tests::{QUIET, up};

/// Creates a cluster with the options `words`. Its processes have the ports from 11001 on.
pub(in crate::cmd::dev) fn create(dir: &Path, words: &str) -> DevCluster {
    let mut cluster = DevCluster::configure(dir, &up(words), QUIET).expect("is valid");
    let names = cluster
        .spec
        .names()
        .into_iter()
        .map(|name| name.to_string());
    cluster.spec.ports = names.zip(11_001..).collect();
    cluster.save().expect("saves");
    cluster
}

/// Sources the environment file twice in a real shell, and returns the output of `script`.
fn run_with_env_file(cluster: &DevCluster, script: &str) -> String {
    let output = Command::new("/bin/sh")
        .args(["-c", &format!(". \"$1\"; . \"$1\"; {script}"), "sh"])
        .arg(cluster.dir.join(ENV_FILE))
        .env("DFS_MOUNT", "/old")
        .env("PATH", "/bin:/usr/bin")
        .output()
        .expect("runs");
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).expect("UTF-8")
}

#[test]
fn env_file_sets_addresses_mount_and_path_once() {
    let dir = tempfile::tempdir().expect("tmp");
    let mut cluster = create(dir.path(), "-m 3");
    let script = "printf %s \"${DFS_MOUNT-unset}\"";
    assert_eq!(run_with_env_file(&cluster, script), "unset");
    cluster.spec.mount = Some("/mnt/it's $HOME".into());
    cluster.save().expect("saves");
    assert_eq!(
        run_with_env_file(
            &cluster,
            "printenv DFS_META_ADDRS DFS_CREDENTIALS DFS_MOUNT PATH"
        ),
        format!(
            "127.0.0.1:11001,127.0.0.1:11002,127.0.0.1:11003\n{}/credentials/admin.pem\n\
             /mnt/it's $HOME\n{}:/bin:/usr/bin\n",
            cluster.dir.display(),
            program_dir().expect("is known").display()
        )
    );
}

#[test]
fn missing_and_damaged_clusters_are_reported() {
    let dir = tempfile::tempdir().expect("tmp");
    for path in [dir.path(), &dir.path().join("missing")] {
        let error = DevCluster::open(path).expect_err("there is no cluster");
        assert_eq!(error.exit, ExitStatus::NotFound);
    }
    let spec = create(dir.path(), "--capacity 1G").spec;
    assert_eq!(DevCluster::open(dir.path()).expect("opens").spec, spec);
    fs::write(dir.path().join(SPEC_FILE), "{").expect("writes");
    let error = DevCluster::open(dir.path()).expect_err("damaged");
    assert!(error.message.contains("cannot parse"), "{error}");
}

#[test]
fn directory_with_a_comma_is_rejected() {
    let dir = tempfile::tempdir().expect("tmp");
    let outcome = DevCluster::configure(&dir.path().join("a,b"), &up(""), QUIET);
    let error = outcome.expect_err("has a comma");
    assert!(error.message.contains("comma"), "{error}");
}

#[test]
fn data_is_cleared_only_if_the_cluster_never_served() {
    let dir = tempfile::tempdir().expect("tmp");
    let data = dir.path().join("data/meta-1");
    drop(create(dir.path(), ""));
    fs::create_dir(&data).expect("creates");
    create(dir.path(), "-m 3").mark_served().expect("saves");
    fs::create_dir(&data).expect("has been removed");
    drop(create(dir.path(), ""));
    fs::remove_file(dir.path().join(SPEC_FILE)).expect("removes");
    assert!(DevCluster::configure(dir.path(), &up(""), QUIET).is_err());
    assert!(data.exists());
}

#[test]
fn a_mount_may_not_hide_the_cluster() {
    let dir = tempfile::tempdir().expect("tmp");
    for (point, is_accepted) in [
        ("", false),
        ("c", false),
        ("c/data/x", false),
        ("c/mnt", true),
    ] {
        let args = up(&format!("--mount {}", dir.path().join(point).display()));
        let configured = DevCluster::configure(&dir.path().join("c"), &args, QUIET);
        assert_eq!(configured.is_ok(), is_accepted, "{point}");
    }
}

#[test]
fn options_reach_the_command_lines() {
    let dir = tempfile::tempdir().expect("tmp");
    let cluster = create(
        dir.path(),
        "--mount /mnt-x --heartbeat-interval 1s --capacity 1G --meta-arg --gc-grace=5s \
         --mount-opt ro --mount-opt credentials=F",
    );
    let dir = cluster.dir.display();
    let line = |name| cluster.arguments(name).join(" ");
    assert_eq!(
        line(ProcessName::Meta(1)),
        format!(
            "--credentials {dir}/credentials/meta-1.pem --data-dir {dir}/data/meta-1 --name=meta-1 \
             --listen=127.0.0.1:11001 --advertise=127.0.0.1:11001 --peers=meta-1=127.0.0.1:11001 \
             --replication=3 --write-quorum=2 --heartbeat-interval=1s --gc-grace=5s"
        )
    );
    assert!(line(ProcessName::Storage(3)).ends_with("--meta=127.0.0.1:11001 --capacity=1G"));
    assert_eq!(
        line(ProcessName::Mount),
        "127.0.0.1:11001 /mnt-x -o ro,credentials=F -f --supervise"
    );
}
