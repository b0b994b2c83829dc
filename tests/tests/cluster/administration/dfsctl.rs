//! The command line: uploads and downloads, subcommands, JSON and exit codes.

use std::{fs, os::unix::fs::FileTypeExt as _, path::Path, process::Stdio};

use anyhow::{Context, Result, ensure};
use dfs_tests::{
    Cluster, Mount, Output, bins, cluster,
    files::{self, CHUNK},
    process, program, wait,
};
use dfs_types::credential::{AccessScope, Role};
use serde_json::Value;

fn json(output: &Output) -> Result<Value> {
    serde_json::from_str(&output.stdout).with_context(|| format!("{output:?}"))
}

fn run_expecting_code(cluster: &Cluster, code: i32, args: &[&str]) -> Result<Output> {
    let output = cluster.dfsctl(args)?;
    ensure!(
        output.code == code,
        "dfsctl {args:?}: want code {code}: {output:?}"
    );
    Ok(output)
}

#[test(smoke)]
fn upload_list_download_delete() -> Result<()> {
    let cluster = Cluster::builder().start()?;
    let dir = cluster.scratch()?;
    for (i, size) in [0, 1, CHUNK, CHUNK + 1, 3 * CHUNK + 5]
        .into_iter()
        .enumerate()
    {
        let source = dir.join("in");
        let downloaded = dir.join(format!("out-{i}"));
        files::write(&source, &files::noise(i as u64, size))?;
        let name = format!("/data/file {i}");
        cluster.dfsctl_ok(&[
            "upload",
            "--file",
            &source.display().to_string(),
            "--name",
            &name,
        ])?;
        cluster.dfsctl_ok(&[
            "download",
            "--name",
            &name,
            "--out",
            &downloaded.display().to_string(),
        ])?;
        ensure!(fs::read(&downloaded)? == fs::read(&source)?, "{size} bytes");
    }
    let all = cluster.dfsctl_ok(&["list"])?;
    let some = cluster.dfsctl_ok(&["list", "--prefix", "/data/file 3"])?;
    ensure!(all.contains("file 0") && all.contains("file 4"), "{all}");
    ensure!(
        some.contains("file 3") && !some.contains("file 4"),
        "{some}"
    );
    run_expecting_code(&cluster, 0, &["delete", "--name", "/data/file 3"])?;
    run_expecting_code(
        &cluster,
        3,
        &["download", "--name", "/data/file 3", "--out", "/dev/null"],
    )?;
    run_expecting_code(&cluster, 3, &["delete", "--name", "/data/file 3"])?;
    cluster.finish([])
}

#[test]
fn source_and_destination_work_as_with_cp() -> Result<()> {
    let cluster = Cluster::builder().start()?;
    let dir = cluster.scratch()?;
    let local = |name: &str| format!("{}/{name}", dir.display());
    fs::create_dir(local("tree"))?;
    fs::create_dir(local("out"))?;
    fs::write(local("tree/f"), "content")?;

    // Each command sees the directories that the earlier ones have created.
    let mut expected = Vec::new();
    for (flag, source, destination, copy) in [
        ("-q", "tree/f", "/a/g", "/a/g"),
        ("-q", "tree/f", "/a", "/a/f"),
        ("-q", "tree/f", "/", "/f"),
        ("-q", "tree/f", "/b/", "/b/f"),
        ("-r", "tree", "/c", "/c/f"),
        ("-r", "tree/", "/c", "/c/tree/f"),
        ("-r", "tree/.", "/c/tree", "/c/tree/f"),
        ("-r", "tree", "/d/", "/d/f"),
    ] {
        cluster.dfsctl_ok(&["upload", flag, &local(source), destination])?;
        ensure!(cluster.dfsctl_ok(&["cat", copy])? == "content", "{copy}");
        expected.push(copy);
    }
    expected.dedup();
    let listed = cluster.dfsctl_ok(&["list"])?;
    ensure!(listed.lines().count() == expected.len(), "{listed}");

    for (flag, source, destination, copy) in [
        ("-q", "/a/g", "out/h", "out/h"),
        ("-q", "/a/g", "out", "out/g"),
        ("-r", "/b", "new", "new/f"),
        ("-r", "/b", "out", "out/b/f"),
        ("-r", "/b/.", "out", "out/f"),
    ] {
        cluster.dfsctl_ok(&["download", flag, source, &local(destination)])?;
        ensure!(fs::read_to_string(local(copy))? == "content", "{copy}");
    }

    for args in [
        ["upload", &local("tree/f"), "/a/g/"],
        ["download", "/a/g", &local("missing/")],
    ] {
        let output = cluster.dfsctl(&args)?;
        ensure!(
            output.code != 0 && output.stderr.contains("not a directory"),
            "{output:?}"
        );
    }
    cluster.finish([])
}

#[test]
fn tree_is_uploaded_and_downloaded() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mount = cluster.mount()?;
    let source = cluster.scratch()?.join("source");
    let copy = cluster.scratch()?.join("copy");
    fs::create_dir_all(source.join("a/empty"))?;
    for number in 0..100 {
        fs::write(
            source.join(format!("a/{number}")),
            files::noise(number, 50 * usize::try_from(number)?),
        )?;
    }
    fs::write(source.join("large"), files::noise(100, CHUNK + 1))?;
    std::os::unix::fs::symlink("a/1", source.join("link"))?;
    files::sh("chmod 750 \"$1\"/a \"$1\"/large", &[&source])?;
    let source_arg = source.display().to_string();
    let copy_arg = copy.display().to_string();
    let upload = [
        "upload",
        "-r",
        "--json",
        "--file",
        &source_arg,
        "--name",
        "/tree",
    ];
    let download = [
        "download", "-r", "--json", "--name", "/tree", "--out", &copy_arg,
    ];

    for (command, destination) in [(upload, mount.join("tree")), (download, copy)] {
        let first = json(&run_expecting_code(&cluster, 0, &command)?)?;
        ensure!(first["files"] == 101 && first["symlinks"] == 1, "{first}");
        files::same_tree(&source, &destination)?;
        files::same_attributes(&source, &destination, "%p %y %m %T@\\n", "link")?;
        let second = json(&run_expecting_code(&cluster, 0, &command)?)?;
        ensure!(
            second["unchanged_files"] == 101 && second["bytes"] == 0,
            "{second}"
        );
    }
    cluster.finish([mount])
}

#[test]
fn download_replaces_only_regular_files() -> Result<()> {
    let cluster = Cluster::builder().start()?;
    let dir = cluster.scratch()?;
    let bytes = files::noise(1, CHUNK + 9);
    files::write(&dir.join("in"), &bytes)?;
    run_expecting_code(
        &cluster,
        0,
        &[
            "upload",
            "--name",
            "/f",
            "--file",
            &dir.join("in").display().to_string(),
        ],
    )?;

    files::write(&dir.join("real"), b"old")?;
    files::write(&dir.join("link.tmp"), b"kept")?;
    std::os::unix::fs::symlink("real", dir.join("link"))?;
    let local_path = |name: &str| dir.join(name).display().to_string();
    run_expecting_code(
        &cluster,
        0,
        &["download", "--name", "/f", "--out", &local_path("link")],
    )?;
    ensure!(
        fs::read_link(dir.join("link"))?.to_str() == Some("real")
            && fs::read(dir.join("real"))? == bytes
    );
    ensure!(fs::read(dir.join("link.tmp"))? == b"kept");
    let rejected = run_expecting_code(
        &cluster,
        1,
        &["download", "--name", "/f", "--out", &local_path("")],
    )?;
    ensure!(rejected.stderr.contains("is a directory"), "{rejected:?}");
    run_expecting_code(
        &cluster,
        0,
        &["download", "--name", "/f", "--out", "/dev/null"],
    )?;
    run_expecting_code(&cluster, 0, &["meta", "backup", "/dev/null"])?;
    ensure!(
        fs::metadata("/dev/null")?.file_type().is_char_device(),
        "/dev/null was replaced by a regular file"
    );
    run_expecting_code(
        &cluster,
        0,
        &["meta", "backup", "--force", &local_path("link")],
    )?;
    ensure!(fs::read_link(dir.join("link"))?.to_str() == Some("real"));
    run_expecting_code(
        &cluster,
        0,
        &["meta", "backup", "--verify", &local_path("real")],
    )?;
    ensure!(
        fs::read_dir(&dir)?.count() == 4,
        "a temporary file was left behind"
    );
    cluster.finish([])
}

#[test]
fn download_cleans_up_on_sighup() -> Result<()> {
    let mut cluster = Cluster::builder().faults().start()?;
    let source = cluster.scratch()?.join("in");
    let dir = cluster.scratch()?.join("downloads");
    files::write(&source, &files::noise(1, CHUNK))?;
    fs::create_dir(&dir)?;
    cluster.dfsctl_ok(&[
        "upload",
        "--file",
        &source.display().to_string(),
        "--name",
        "/f",
    ])?;
    // The download waits for the bytes until the signal arrives.
    for name in ["storage-1", "storage-2", "storage-3"] {
        cluster.node(name).signal(libc::SIGSTOP)?;
    }
    let meta = cluster.meta_addresses();
    let out = dir.join("out").display().to_string();
    let mut download = cluster
        .command(&bins::path("dfsctl")?, "admin")
        .args(["--meta", &meta, "download", "--name", "/f", "--out", &out])
        .stderr(Stdio::null())
        .spawn()?;
    wait::until("the download has started", || {
        fs::read_dir(&dir).is_ok_and(|mut entries| entries.next().is_some())
    })?;
    process::send(download.id(), libc::SIGHUP)?;
    let status = download.wait()?;
    ensure!(
        status.code() == Some(1) && fs::read_dir(&dir)?.next().is_none(),
        "{status}, and a file is left"
    );
    for name in ["storage-1", "storage-2", "storage-3"] {
        cluster.node(name).signal(libc::SIGCONT)?;
    }
    cluster.finish([])
}

#[test]
fn dfsctl_and_mount_share_files() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mount = cluster.mount()?;
    let dir = cluster.scratch()?;
    let bytes = files::noise(1, CHUNK + 999);
    files::write(&dir.join("in"), &bytes)?;
    cluster.dfsctl_ok(&[
        "upload",
        "--file",
        &dir.join("in").display().to_string(),
        "--name",
        "/up",
    ])?;
    ensure!(fs::read(mount.join("up"))? == bytes);
    files::write(&mount.join("down"), &bytes)?;
    cluster.dfsctl_ok(&[
        "download",
        "--name",
        "/down",
        "--out",
        &dir.join("out").display().to_string(),
    ])?;
    ensure!(fs::read(dir.join("out"))? == bytes);
    ensure!(cluster.dfsctl_ok(&["cat", "/down"])?.len() >= bytes.len() / 2);
    cluster.finish([mount])
}

#[test]
fn a_resumed_upload_completes() -> Result<()> {
    let cluster = Cluster::builder().start()?;
    let dir = cluster.scratch()?;
    let source = dir.join("big");
    let expected = files::write_noise(&source, 5, 60 * CHUNK as u64)?;
    let file = source.display().to_string();
    let manifests = dir.join("manifests").display().to_string();
    let meta = cluster.meta_addresses();
    let args = [
        "--meta", &meta, "upload", "--file", &file, "--name", "/big", "--resume",
    ];
    let program = dfs_tests::bins::path("dfsctl")?;
    let mut first = cluster
        .command(&program, "admin")
        .args(args)
        .env("DFS_MANIFEST_DIR", &manifests)
        .stdout(std::process::Stdio::null())
        .stderr(std::process::Stdio::null())
        .spawn()?;
    // Kill it once it has stored a part. If it has already finished, the second run has nothing
    // left to do.
    dfs_tests::wait::until("a part is stored", || {
        let stored = cluster.status().is_ok_and(|status| {
            let nodes = status["nodes"].as_array().cloned().unwrap_or_default();
            nodes
                .iter()
                .any(|node| node["used_bytes"].as_u64().unwrap_or(0) > 10 * CHUNK as u64)
        });
        stored || first.try_wait().is_ok_and(|status| status.is_some())
    })?;
    let _ = first.kill();
    first.wait()?;
    let second = cluster
        .command(&program, "admin")
        .args(args)
        .env("DFS_MANIFEST_DIR", &manifests)
        .output()?;
    ensure!(
        second.status.success(),
        "{}",
        String::from_utf8_lossy(&second.stderr)
    );
    let out = dir.join("out");
    cluster.dfsctl_ok(&[
        "download",
        "--name",
        "/big",
        "--out",
        &out.display().to_string(),
    ])?;
    ensure!(files::sha256(&out)? == expected);
    cluster.finish([])
}

#[test]
fn namespace_commands() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mount = cluster.mount()?;
    cluster.dfsctl_ok(&["mkdir", "/d"])?;
    files::write(&mount.join("d/f"), b"hello\n")?;
    ensure!(cluster.dfsctl_ok(&["cat", "/d/f"])? == "hello\n");
    ensure!(cluster.dfsctl_ok(&["ls", "/d"])?.contains('f'));
    ensure!(cluster.dfsctl_ok(&["stat", "/d/f"])?.contains('6'));
    cluster.dfsctl_ok(&["mv", "/d/f", "/d/g"])?;
    ensure!(cluster.dfsctl_ok(&["cat", "/d/g"])? == "hello\n");
    run_expecting_code(&cluster, 3, &["cat", "/d/f"])?;
    std::os::unix::fs::symlink("d", mount.join("link"))?;
    files::write(&mount.join("h"), b"kept")?;
    for (destination, reason) in [
        ("/d/g/", "not a directory"),
        ("/link", "symbolic link"),
        ("/link/", "symbolic link"),
    ] {
        let rejected = run_expecting_code(&cluster, 1, &["mv", "/h", destination])?;
        ensure!(
            rejected.stderr.contains(reason),
            "{destination}: {rejected:?}"
        );
    }
    ensure!(fs::read(mount.join("link/g"))? == b"hello\n");
    cluster.dfsctl_ok(&["mv", "-T", "/h", "/link"])?;
    // The mount has cached the link.
    ensure!(fs::symlink_metadata(mount.join("link"))?.is_file());
    cluster.dfsctl_ok(&["rm", "/link"])?;
    run_expecting_code(&cluster, 4, &["mkdir", "/d"])?;
    let rejected = run_expecting_code(&cluster, 1, &["rm", "/d"])?;
    ensure!(
        rejected.stderr.contains("rm -r"),
        "what to do next: {rejected:?}"
    );
    fs::create_dir_all(mount.join("full/d/x"))?;
    let rejected = run_expecting_code(&cluster, 1, &["mv", "/d", "/full"])?;
    ensure!(
        rejected.stderr.contains("/full/d: ") && !rejected.stderr.contains("rm -r"),
        "what is in the way: {rejected:?}"
    );
    fs::remove_dir_all(mount.join("full"))?;
    // For local files, no dfsctl command can help, so there must be no hint.
    let scratch = cluster.scratch()?.display().to_string();
    for args in [
        &["upload", "--file", &scratch, "--name", "/x"][..],
        &["download", "--name", "/d/g", "--out", &scratch],
    ] {
        let rejected = run_expecting_code(&cluster, 1, args)?;
        ensure!(
            rejected.stderr.contains(&scratch) && !rejected.stderr.contains("hint"),
            "{args:?}: {rejected:?}"
        );
    }
    let endless = run_expecting_code(
        &cluster,
        2,
        &["upload", "--file", "/proc/version", "--name", "/pv"],
    )?;
    ensure!(
        endless
            .stderr
            .contains("/proc/version: it is longer than its reported size of 0 bytes"),
        "{endless:?}"
    );
    run_expecting_code(&cluster, 3, &["stat", "/pv"])?;
    let dots = run_expecting_code(
        &cluster,
        2,
        &["upload", "--file", "/etc/hostname", "--name", "/a/../b"],
    )?;
    ensure!(dots.stderr.contains("`..` is not resolved"), "{dots:?}");
    cluster.dfsctl_ok(&["rm", "-r", "/d"])?;
    run_expecting_code(&cluster, 3, &["ls", "/d"])?;
    ensure!(files::names(mount.path())?.is_empty());
    cluster.finish([mount])
}

#[test]
fn status_shows_leader_and_chunks() -> Result<()> {
    let mut cluster = Cluster::builder().metas(3).storages(4).start()?;
    let mount = cluster.mount()?;
    files::write(&mount.join("f"), &files::noise(1, 3 * CHUNK))?;
    cluster.wait_healthy()?;
    let status = json(&run_expecting_code(&cluster, 0, &["status", "--json"])?)?;
    ensure!(status["health"] == "OK", "{status}");
    let leader = status["meta"]["leader"].as_str().context("leader")?;
    ensure!(["meta-1", "meta-2", "meta-3"].contains(&leader), "{leader}");
    ensure!(
        status["meta"]["members"]
            .as_array()
            .is_some_and(|members| members.len() == 3),
        "{status}"
    );
    let nodes = status["nodes"].as_array().context("nodes")?;
    ensure!(nodes.len() == 4, "{status}");
    for node in nodes {
        ensure!(
            node["name"]
                .as_str()
                .is_some_and(|name| name.starts_with("storage-")),
            "{node}"
        );
        ensure!(node["state"] == "alive", "{node}");
        ensure!(
            node["used_bytes"].is_u64() && node["capacity_bytes"].as_u64() > Some(0),
            "{node}"
        );
    }
    let storage = nodes[0]["address"].as_str().context("an address")?;
    let admin = cluster.credentials_option("admin");
    let wrong = cluster::dfsctl(&["--meta", storage, &admin, "--deadline", "5s", "status"])?;
    ensure!(
        wrong.code != 0 && wrong.stderr.contains("it is storage storage-"),
        "{wrong:?}"
    );
    let chunks = &status["chunks"];
    ensure!(chunks["total"] == 3 && chunks["full"] == 3, "{chunks}");
    for zero in ["under_replicated", "endangered", "missing"] {
        ensure!(chunks[zero] == 0, "{chunks}");
    }
    for command in [&["node", "list"][..], &["df"], &["status"]] {
        ensure!(
            !cluster.dfsctl_ok(command)?.is_empty(),
            "{command:?} prints nothing"
        );
        json(&run_expecting_code(
            &cluster,
            0,
            &[command, &["--json"]].concat(),
        )?)?;
    }
    for args in [
        &["ls", "/", "--json"][..],
        &["list", "--json"],
        &["stat", "/f", "--json"],
    ] {
        let value = json(&run_expecting_code(&cluster, 0, args)?)?;
        ensure!(value.to_string().contains('f'), "{args:?}: {value}");
    }
    cluster.finish([mount])
}

#[test]
fn in_flight_replica_does_not_degrade_health() -> Result<()> {
    let mut cluster = Cluster::builder()
        .faults()
        .meta_flag("--suspect-timeout", "60s")
        .meta_flag("--dead-timeout", "120s")
        .start()?;
    let mount = cluster.mount()?;
    let mut written = 0;
    // On a busy machine, some of these files may be several seconds old before the status is known.
    wait::until(
        "a new chunk is under-replicated, and the cluster is healthy",
        || {
            let _ = cluster.node("storage-3").signal(libc::SIGSTOP);
            written += 1;
            let stored = files::write(&mount.join(format!("{written}")), b"x");
            let status = cluster.status();
            let _ = cluster.node("storage-3").signal(libc::SIGCONT);
            let is_healthy_but_under_replicated = |status: &Value| {
                status["health"] == "OK" && status["chunks"]["under_replicated"].as_u64() > Some(0)
            };
            stored.is_ok() && status.is_ok_and(|status| is_healthy_but_under_replicated(&status))
        },
    )?;
    run_expecting_code(&cluster, 0, &["wait", "healthy", "--timeout", "10m"])?;
    cluster.wait_healthy()?;
    cluster.finish([mount])
}

#[test]
fn dead_nodes_are_warnings_after_re_replication() -> Result<()> {
    let mut cluster = Cluster::builder().metas(3).storages(4).faults().start()?;
    let mount = cluster.mount()?;
    files::write(&mount.join("f"), &files::noise(1, 2 * CHUNK))?;
    cluster.wait_healthy()?;
    for (name, code) in [
        ("storage-1", "STORAGE_NODE_DEAD"),
        ("meta-3", "METADATA_NODE_DOWN"),
    ] {
        cluster.kill(name)?;
        cluster.wait_for_check(code, name)?;
    }
    cluster.wait_healthy()?;
    wait::until("`status` exits with 9 and leads with the checks", || {
        cluster.dfsctl(&["status"]).is_ok_and(|output| {
            output.code == 9
                && output.stdout.starts_with("health WARN")
                && output
                    .stdout
                    .contains("STORAGE_NODE_DEAD: storage-1 is dead")
        })
    })?;
    ensure!(
        cluster
            .dfsctl(&["wait", "healthy", "--timeout", "2s"])?
            .code
            != 0
    );
    cluster.start_all()?;
    run_expecting_code(&cluster, 0, &["wait", "healthy", "--timeout", "2m"])?;
    cluster.finish([mount])
}

#[test]
fn wait_replicated_times_out() -> Result<()> {
    let mut cluster = Cluster::builder().faults().start()?;
    let mount = cluster.mount()?;
    files::write(&mount.join("f"), b"x")?;
    cluster.wait_healthy()?;
    cluster.kill("storage-1")?;
    dfs_tests::wait::until("a chunk is under-replicated", || {
        cluster
            .status()
            .is_ok_and(|status| status["chunks"]["under_replicated"] == 1)
    })?;
    run_expecting_code(&cluster, 5, &["wait", "replicated", "--timeout", "10s"])?;
    run_expecting_code(&cluster, 9, &["status", "--json"])?;
    cluster.start("storage-1")?;
    cluster.wait_healthy()?;
    cluster.finish([mount])
}

#[test]
fn errors_have_exit_codes_and_hints() -> Result<()> {
    ensure!(cluster::dfsctl(&["--help"])?.code == 0);
    for args in [
        &["no-such-verb"][..],
        &["upload"],
        &["wait", "healthy", "--timeout", "soon"],
        &["ls", "--no-such-flag"],
    ] {
        let output = cluster::dfsctl(args)?;
        ensure!(
            output.code == 2 && !output.stderr.is_empty(),
            "{args:?}: {output:?}"
        );
    }
    // No process listens on this port.
    let dir = tempfile::tempdir()?;
    let admin = cluster::unrelated_credentials_option(dir.path(), Role::Admin)?;
    let unreachable = cluster::dfsctl(&[
        "--meta",
        "127.0.0.1:9",
        &admin,
        "--deadline",
        "2s",
        "status",
    ])?;
    ensure!(
        unreachable.code == 6 && unreachable.stderr.contains("127.0.0.1:9"),
        "{unreachable:?}"
    );
    Ok(())
}

/// Runs `dfsctl` in `working_dir` without a metadata address, and requires exit code 0.
fn run_in(cluster: &Cluster, working_dir: &Path, args: &[&str]) -> Result<String> {
    // A new file, because a refresh adds the addresses to it.
    let issuer = cluster.issuer();
    issuer
        .issue(
            "no-address",
            Role::Admin,
            AccessScope::default(),
            Vec::new(),
        )?
        .save(&cluster.credentials_file("no-address"))?;
    let mut command = cluster.command(&bins::path("dfsctl")?, "no-address");
    command.args(args).current_dir(working_dir);
    let output = program::output(&mut command)?;
    ensure!(output.code == 0, "dfsctl {args:?}: {output:?}");
    Ok(output.stdout)
}

#[test]
fn paths_below_a_mount_point_are_accepted() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mount = cluster.mount()?;
    fs::create_dir_all(mount.join("a/b"))?;
    files::write(&mount.join("a/b/f"), b"content")?;
    let source = format!("{}:/a/b", cluster.meta_addresses());
    let subtree_point = cluster.dir().join("subtree");
    let subtree = Mount::start(
        &cluster,
        &source,
        &subtree_point,
        "",
        cluster.log("subtree"),
    )?;
    let file = mount.join("a/b/f").display().to_string();
    let subtree_file = subtree.join("f").display().to_string();

    // The mount provides both the cluster path and the metadata addresses.
    for (working_dir, path) in [
        (Path::new("/"), file.as_str()),
        (Path::new("/"), subtree_file.as_str()),
        (cluster.dir(), "subtree/f"),
        (subtree.path(), "f"),
        (&mount.join("a/b"), "../b/f"),
        (subtree.path(), "/a/b/f"),
    ] {
        ensure!(
            run_in(&cluster, working_dir, &["cat", path])? == "content",
            "{path}"
        );
    }
    let stat = json(&run_expecting_code(
        &cluster,
        0,
        &["stat", &subtree_file, "--json"],
    )?)?;
    ensure!(stat["path"] == "/a/b/f", "{stat}");
    // Two leading slashes turn the translation off.
    run_expecting_code(&cluster, 3, &["stat", &format!("/{file}")])?;

    run_in(&cluster, subtree.path(), &["clone", "f", "g"])?;
    run_in(&cluster, subtree.path(), &["mv", "g", "/a/b-sibling"])?;
    let listed = run_in(&cluster, subtree.path(), &["list", "--prefix", "."])?;
    ensure!(
        listed.contains("/a/b/f") && !listed.contains("sibling"),
        "{listed}"
    );
    // A chunk id is not a relative path.
    let explained = json(&cluster.dfsctl(&["explain", &file, "--chunks", "--json"])?)?;
    let chunk = explained["layout"][0]["chunk"]
        .as_str()
        .context("a chunk id")?;
    ensure!(run_in(&cluster, subtree.path(), &["explain", chunk])?.contains(chunk));
    cluster.finish([subtree, mount])
}

#[test]
fn path_on_a_read_only_mount_is_not_modified() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    cluster.dfsctl_ok(&["mkdir", "/d"])?;
    let mount = cluster.mount_with("ro")?;
    let path = mount.join("d").display().to_string();
    let rejected = run_expecting_code(&cluster, 2, &["rm", "-r", &path])?;
    ensure!(rejected.stderr.contains("read-only"), "{rejected:?}");
    ensure!(cluster.dfsctl_ok(&["ls", "/"])? == "d/\n");
    cluster.finish([mount])
}

#[test]
fn path_on_a_mount_of_another_cluster_is_rejected() -> Result<()> {
    let mut mounted = Cluster::builder().start()?;
    let other = Cluster::builder().authority_of(&mounted).start()?;
    let mount = mounted.mount()?;
    fs::create_dir(mount.join("d"))?;
    other.dfsctl_ok(&["mkdir", "/d"])?;
    let path = mount.join("d").display().to_string();

    let rejected = run_expecting_code(&other, 1, &["rm", "-r", &path])?;
    ensure!(rejected.stderr.contains("another cluster"), "{rejected:?}");
    ensure!(other.dfsctl_ok(&["ls", "/"])? == "d/\n");
    ensure!(mounted.dfsctl_ok(&["ls", "/"])? == "d/\n");

    // A different address list for the same cluster is accepted.
    let addresses = format!("{},127.0.0.1:9", mounted.meta_addresses());
    run_in(
        &mounted,
        Path::new("/"),
        &["--meta", &addresses, "rm", "-r", &path],
    )?;
    ensure!(mounted.dfsctl_ok(&["ls", "/"])?.is_empty());
    other.finish([])?;
    mounted.finish([mount])
}

#[test]
fn storage_nodes_are_addressed_by_name() -> Result<()> {
    let cluster = Cluster::builder().start()?;
    let table = cluster.dfsctl_ok(&["node", "list"])?;
    ensure!(
        table.contains("storage-2") && !table.contains(" ID "),
        "{table}"
    );
    run_expecting_code(&cluster, 3, &["node", "drain", "2", "--dry-run"])?;
    run_expecting_code(&cluster, 3, &["scrub", "status", "2"])?;
    cluster.finish([])
}
