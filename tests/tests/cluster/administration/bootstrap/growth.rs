//! A cluster that starts with one machine, grows, and loses that machine.

use std::{env, fs, path::Path, process::Command, thread};

use anyhow::{Context as _, Result, ensure};
use dfs_rpc::{join::JoinToken, security::Credentials};
use dfs_tests::{Output, bins, files, mount, process, program, require, wait};
use dfs_types::credential::Role;

use super::{DENIED, Deployment, expect, init, mount_client};

/// The exit code of `dfsctl status` for the health `WARN`.
const HEALTH_WARNING: i32 = 9;

/// Runs a shell command as root of the machine `name`: its files are in their standard places, and
/// no variable names credentials.
fn run_on(site: &Deployment, name: &str, code: i32, line: &str) -> Result<Output> {
    let script = format!(
        "for dir in etc var/lib; do
             mount -t overlay none -o \"lowerdir=$0/$dir:/$dir\" /$dir &&
             mount --bind \"$0/$dir/dfs\" /$dir/dfs || exit 99
         done
         {line}"
    );
    let dfsctl = bins::path("dfsctl")?;
    let programs = dfsctl.parent().context("dfsctl is in a directory")?;
    let mut command: Command = process::command("unshare".as_ref());
    command
        .args(["--mount", "sh", "-c", &script, &site.path(name)])
        .env(
            "PATH",
            format!("{}:{}", programs.display(), env::var("PATH")?),
        )
        .env("HOME", site.path(name))
        .env_remove("XDG_CONFIG_HOME")
        .env_remove("DFS_CREDENTIALS")
        .current_dir(site.dir.path());
    expect(code, &mut command)
}

fn add_server(site: &mut Deployment, role: Role, name: &str, port: u16) -> Result<()> {
    let token = site.token(&["--role", &role.to_string()])?;
    let mut join = site.setup(&["join", &token], name, port)?;
    if role == Role::Storage {
        join.args(["--class", "flash"]);
    }
    expect(0, &mut join)?;
    site.start(name, role)
}

/// Kills the process `name`, and forgets it.
fn kill(site: &mut Deployment, name: &str) {
    site.processes.retain(|process| process.name() != name);
}

#[test]
fn write_to_a_cluster_that_is_too_small_says_what_to_change() -> Result<()> {
    require::fuse()?;
    let mut site = Deployment::new()?;
    let [.., client_token] = init(&mut site)?;
    add_server(&mut site, Role::Storage, "storage-1", 4011)?;
    site.wait_for(&["node", "list"], |nodes| nodes.len() == 1)?;
    mount_client(&mut site, &client_token)?;
    let remedy = "`dfsctl policy set --cluster --replicas 1`";

    // The test would time out if the client waited for its deadline.
    fs::write(site.path("local"), "data")?;
    let upload = |name| {
        [
            "upload",
            "--file",
            "local",
            "--name",
            name,
            "--deadline",
            "1h",
        ]
    };
    let refused = site.expect(6, &upload("/a"))?;
    ensure!(refused.stderr.contains(remedy), "{refused:?}");
    ensure!(files::write(site.path("mnt/b").as_ref(), b"data").is_err());
    let log = fs::read_to_string(site.path("mount.log"))?;
    ensure!(log.contains(remedy), "{log}");
    let status = site.expect(5, &["status"])?;
    ensure!(status.stdout.contains(remedy), "{status:?}");

    let client = format!("--credentials={}", site.path("web-1/etc/dfs/client.pem"));
    remount(&mut site, &[&client, "-o", "hard"])?;
    let file = site.path("mnt/b");
    let hard_write = thread::spawn(move || files::write(file.as_ref(), b"data"));
    wait::until("the hard mount has been refused", || {
        fs::read_to_string(site.path("mount.log"))
            .is_ok_and(|log| log.contains("upload is stalled"))
    })?;

    site.expect(0, &["mkdir", "/own"])?;
    site.expect(0, &["policy", "set", "/own", "--replicas", "2", "--yes"])?;
    let refused = site.expect(6, &upload("/own/a"))?;
    ensure!(
        refused.stderr.contains("policy set DIR --replicas 1"),
        "{refused:?}"
    );

    site.expect(
        0,
        &["policy", "set", "--cluster", "--replicas", "1", "--yes"],
    )?;
    hard_write.join().expect("the writer does not panic")?;
    ensure!(site.expect(0, &["cat", "/b"])?.stdout == "data");
    site.finish()
}

#[test]
fn grown_cluster_does_without_its_first_machine() -> Result<()> {
    require::root()?;
    require::fuse()?;
    let mut site = Deployment::new()?;
    expect(
        0,
        &mut site.setup(&["init", "--replicas", "1"], "meta-1", 4001)?,
    )?;
    site.start("meta-1", Role::Meta)?;
    add_server(&mut site, Role::Storage, "storage-1", 4011)?;
    site.wait_for(&["node", "list"], |nodes| nodes.len() == 1)?;
    let client_token = site.token(&["--role", "client"])?;
    mount_client(&mut site, &client_token)?;
    // Nothing uses this file until the first machine is gone.
    site.expect(0, &["join", &client_token, "--root", "meta-2"])?;
    site.expect(0, &["mkdir", "/SECRET"])?;
    site.expect(
        0,
        &["policy", "set", "/SECRET", "--class", "flash", "--yes"],
    )?;
    files::write(site.path("mnt/SECRET/f").as_ref(), b"content")?;

    add_server(&mut site, Role::Meta, "meta-2", 4002)?;
    add_server(&mut site, Role::Meta, "meta-3", 4003)?;
    let running = [
        "web-1/etc/dfs/client.pem",
        "storage-1/var/lib/dfs/storage.pem",
        "meta-2/var/lib/dfs/meta.pem",
        "meta-3/var/lib/dfs/meta.pem",
    ];
    wait::until("the running processes have stored all voters", || {
        running.iter().all(|file| {
            let credentials = Credentials::load(site.path(file).as_ref());
            credentials.is_ok_and(|credentials| credentials.meta_addresses().len() == 3)
        })
    })?;
    kill(&mut site, "meta-1");
    fs::remove_dir_all(site.path("meta-1"))?;

    // The configuration files and the mount table name only the first machine.
    for (name, role) in [("storage-1", Role::Storage), ("meta-2", Role::Meta)] {
        kill(&mut site, name);
        site.start(name, role)?;
    }
    let client = format!("--credentials={}", site.path(running[0]));
    let cat = site.expect(0, &["cat", "mnt/SECRET/f", &client])?;
    ensure!(cat.stdout == "content", "{cat:?}");
    remount(&mut site, &[&client])?;
    files::write(site.path("mnt/g").as_ref(), b"new content")?;
    ensure!(run_on(&site, "meta-2", 0, "dfsctl cat /g")?.stdout == "new content");

    read_health_everywhere(&site)?;
    take_backup(&site)?;
    become_administrator(&site)?;
    site.finish()
}

fn remount(site: &mut Deployment, options: &[&str]) -> Result<()> {
    let mount_point = site.path("mnt");
    kill(site, "mount");
    mount::detach(mount_point.as_ref());
    site.spawn(
        "mount",
        "mount.dfs",
        &[&["dfs:/", &mount_point, "-f"], options].concat(),
    )?;
    wait::until("the client has mounted again", || {
        mount::is_mounted(mount_point.as_ref())
    })
}

fn read_health_everywhere(site: &Deployment) -> Result<()> {
    fs::create_dir_all(site.path("web-1/var/lib/dfs"))?;
    for name in ["meta-2", "meta-3", "storage-1", "web-1"] {
        let status = run_on(site, name, HEALTH_WARNING, "dfsctl status --json")?.stdout;
        ensure!(status.contains("METADATA_NODE_DOWN"), "{name}: {status}");
        let may_see_paths = name != "storage-1";
        ensure!(
            status.contains("SECRET") == may_see_paths,
            "{name}: {status}"
        );
        run_on(site, name, 0, "dfsctl repair status")?;

        let has_client_file = ["meta-2", "web-1"].contains(&name);
        let code = if has_client_file { DENIED } else { 2 };
        let refused = run_on(site, name, code, "dfsctl repair now")?;
        ensure!(refused.stderr.contains("credential issue"), "{refused:?}");
    }
    Ok(())
}

/// Runs the script of `dfs-meta-backup.service`.
fn take_backup(site: &Deployment) -> Result<()> {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/meta-backup");
    let line = format!("sh {} backups 1", script.display());
    run_on(site, "storage-1", 2, &line)?;
    run_on(site, "meta-3", 0, &line)?;
    run_on(
        site,
        "meta-3",
        0,
        "dfsctl meta backup --verify backups/*.bak",
    )
    .map(drop)
}

fn become_administrator(site: &Deployment) -> Result<()> {
    let issue = "dfsctl credential issue --role admin --out /etc/dfs/admin.pem";
    run_on(site, "meta-3", 0, issue)?;
    let create = |options: &str| {
        let line = format!("dfsctl token create --role client {options}");
        anyhow::Ok(run_on(site, "meta-3", 0, &line)?.stdout.trim().to_owned())
    };
    let token: JoinToken = create("")?.parse()?;
    ensure!(token.meta_addresses.len() == 3);

    for (options, code) in [
        ("--ro", HEALTH_WARNING),
        ("--path /SECRET", DENIED),
        ("--uid 1000", DENIED),
        ("--root-squash", DENIED),
    ] {
        site.expect(0, &["join", &create(options)?, "--root", "storage-1"])?;
        let file = "--credentials=storage-1/etc/dfs/client.pem";
        site.expect(code, &["status", file])?;
        let repair = program::output(&mut site.command(&["repair", "status", file])?)?;
        ensure!((repair.code == DENIED) == (code == DENIED), "{repair:?}");
        // A tenant's file does not keep root of a server from reading the health.
        run_on(site, "storage-1", HEALTH_WARNING, "dfsctl status")?;
    }
    Ok(())
}

#[test]
fn storage_node_that_missed_the_growth_is_joined_again() -> Result<()> {
    let mut site = Deployment::new()?;
    init(&mut site)?;
    add_server(&mut site, Role::Storage, "storage-1", 4011)?;
    let saved_addresses = site.path("storage-1/var/lib/dfs/storage/METADATA");
    wait::until("the node has stored the first address", || {
        Path::new(&saved_addresses).exists()
    })?;
    kill(&mut site, "storage-1");
    add_server(&mut site, Role::Meta, "meta-2", 4002)?;
    add_server(&mut site, Role::Meta, "meta-3", 4003)?;
    site.wait_for(&["meta", "status"], |nodes| {
        let knows_leader =
            |node: &&serde_json::Value| node["role"] == "follower" && node["leader"] == "meta-1";
        nodes.iter().filter(knows_leader).count() == 2
    })?;
    let token = site.token(&["--role", "storage"])?;
    kill(&mut site, "meta-1");

    site.expect(0, &["join", &token, "--root", "storage-1"])?;
    site.start("storage-1", Role::Storage)?;
    site.wait_for(&["node", "list"], |nodes| {
        nodes.iter().any(|node| {
            node["disks"]
                .as_array()
                .is_some_and(|disks| !disks.is_empty())
        })
    })?;
    site.finish()
}
