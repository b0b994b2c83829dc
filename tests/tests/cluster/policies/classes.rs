//! Storage classes with real nodes: where new and cold data is, and what happens without a class.

use std::{collections::BTreeSet, fs};

use anyhow::{Context as _, Result, ensure};
use dfs_tests::{
    Builder, Cluster, Mount, bins,
    files::{self, CHUNK},
};
use serde_json::Value;

use super::erasure::{converting, wait_encoded};

const SSD_NODES: [&str; 3] = ["storage-1", "storage-3", "storage-5"];

/// Three nodes of each class.
fn mixed() -> Builder {
    converting(Cluster::builder().storages(6)).storage_classes(&["ssd", "hdd"])
}

fn json(cluster: &Cluster, args: &[&str]) -> Result<Value> {
    let output = cluster.dfsctl_ok(&[args, &["--json"]].concat())?;
    Ok(serde_json::from_str(&output)?)
}

fn explain(cluster: &Cluster, path: &str) -> Result<Value> {
    Ok(serde_json::from_str(&cluster.explain(path, &["--json"])?)?)
}

/// Starts the cluster, and waits until the leader has recorded the classes.
fn start(builder: Builder) -> Result<(Cluster, Mount)> {
    let mut cluster = builder.start()?;
    let mount = cluster.mount()?;
    dfs_tests::wait::until("every node has its class", || {
        let classes = json(&cluster, &["class"]).unwrap_or_default();
        classes["classes"][0]["nodes"] == 3 && classes["classes"][1]["nodes"] == 3
    })?;
    Ok((cluster, mount))
}

fn wait_placed(cluster: &Cluster) -> Result<()> {
    cluster.dfsctl_ok(&["wait", "replicated", "--timeout", "90s"])?;
    cluster.dfsctl_ok(&["wait", "placed", "--timeout", "90s"])?;
    Ok(())
}

/// Returns the classes of all nodes with a replica of the file.
fn classes_of(cluster: &Cluster, path: &str) -> Result<Vec<String>> {
    fn collect(value: &Value, classes: &mut BTreeSet<String>) {
        match value {
            Value::Array(items) => items.iter().for_each(|item| collect(item, classes)),
            Value::Object(fields) => {
                classes.extend(value["class"].as_str().map(str::to_owned));
                fields.values().for_each(|field| collect(field, classes));
            }
            _ => {}
        }
    }
    let mut explanation = explain(cluster, path)?;
    explanation["class_policy"].take();
    let mut classes = BTreeSet::new();
    collect(&explanation, &mut classes);
    Ok(classes.into_iter().collect())
}

#[test]
fn defaults_of_the_cluster_change_together_or_not_at_all() -> Result<()> {
    let (cluster, mount) = start(mixed())?;
    let list = ["policy", "list", "--cluster"];
    let before = json(&cluster, &list)?;
    let set = ["policy", "set", "--cluster", "--replicas", "2", "--yes"];
    for (refused, cause) in [
        (
            ["--class", "ssd", "--erasure", "4+2"],
            "the class ssd has 3",
        ),
        (
            ["--class", "ssd", "--trash-retention", "9999d"],
            "ten years",
        ),
    ] {
        let output = cluster.dfsctl(&[&set[..], &refused[..]].concat())?;
        ensure!(output.stderr.contains(cause), "{output:?}");
    }
    let others = [
        "--class",
        "ssd",
        "--erasure",
        "2+1",
        "--trash-retention",
        "2s",
    ];
    let set = [&set[..], &others[..]].concat();
    let preview = json(&cluster, &[&set[..], &["--dry-run"]].concat())?;
    ensure!(
        preview["erasure"] == "2+1" && preview["class"] == "ssd",
        "{preview}"
    );
    ensure!(json(&cluster, &list)? == before);

    cluster.dfsctl_ok(&set)?;
    let after = json(&cluster, &list)?;
    ensure!(
        after["replicas"] == 2 && after["trash_retention_ms"] == 2000,
        "{after}"
    );
    ensure!(
        after["erasure"] == "2+1" && after["class"] == "ssd",
        "{after}"
    );
    cluster.dfsctl_ok(&["policy", "clear", "--cluster", "--class"])?;
    ensure!(json(&cluster, &list)?["class"].is_null());
    cluster.finish([mount])
}

#[test]
fn large_chunks_move_to_the_cold_class_and_small_ones_stay() -> Result<()> {
    let (cluster, mut mount) = start(mixed())?;
    let refused = cluster.dfsctl(&["class", "set", "nvme"])?;
    ensure!(
        refused.stderr.contains("the class nvme has 0"),
        "{refused:?}"
    );
    cluster.dfsctl_ok(&["class", "set", "ssd", "--cold-class", "hdd"])?;
    let content = files::noise(1, 5 * CHUNK);
    for dir in ["replicated", "encoded"] {
        fs::create_dir(mount.join(dir))?;
        files::write(&mount.join(dir).join("large"), &content)?;
        files::write(&mount.join(dir).join("small"), b"small")?;
    }
    let policy = ["policy", "set", "/encoded", "--erasure-after", "0", "--yes"];
    let refused = cluster.dfsctl(&[&policy[..], &["--erasure", "4+2"]].concat())?;
    ensure!(
        refused.stderr.contains("the class hdd has 3"),
        "{refused:?}"
    );
    cluster.dfsctl_ok(&[&policy[..], &["--erasure", "2+1"]].concat())?;
    wait_placed(&cluster)?;
    for path in ["/replicated/large", "/encoded/large"] {
        ensure!(classes_of(&cluster, path)? == ["ssd"], "{path}");
    }

    let cool = ["class", "set", "ssd", "--cold-after", "0"];
    let preview = json(&cluster, &[&cool[..], &["--dry-run"]].concat())?;
    ensure!(preview["moving"][0]["bytes"] == 10 * CHUNK, "{preview}");
    cluster.dfsctl_ok(&cool)?;
    wait_placed(&cluster)?;
    mount.remount()?;
    for dir in ["replicated", "encoded"] {
        ensure!(
            classes_of(&cluster, &format!("/{dir}/large"))? == ["hdd"],
            "{dir}"
        );
        ensure!(
            classes_of(&cluster, &format!("/{dir}/small"))? == ["ssd"],
            "{dir}"
        );
        ensure!(fs::read(mount.join(dir).join("large"))? == content, "{dir}");
    }
    ensure!(wait_encoded(&cluster)?["stripes"] == 2);
    cluster.finish([mount])
}

#[test]
fn writes_outlive_their_class_and_return_to_it() -> Result<()> {
    let (mut cluster, mount) = start(mixed().faults())?;
    fs::create_dir(mount.join("data"))?;
    cluster.dfsctl_ok(&["policy", "set", "/data", "--class", "ssd"])?;
    files::write(&mount.join("data/before"), &files::noise(1, CHUNK))?;
    wait_placed(&cluster)?;

    for node in SSD_NODES {
        cluster.kill(node)?;
    }
    let content = files::noise(2, 2 * CHUNK);
    files::write(&mount.join("data/during"), &content)?;
    // `explain` calls its answer incomplete while a node is unreachable but not yet dead.
    for node in SSD_NODES {
        cluster.wait_for_check("STORAGE_NODE_DEAD", node)?;
    }
    ensure!(classes_of(&cluster, "/data/during")? == ["hdd"]);
    // The amount is reported as unknown until the leader has scanned the chunks again.
    dfs_tests::wait::until("health names the data that depends on the class", || {
        let checks = cluster.status().unwrap_or_default()["checks"].to_string();
        checks.contains("4.0 MiB in /data would be lost")
    })?;

    for node in SSD_NODES {
        cluster.start(node)?;
    }
    wait_placed(&cluster)?;
    ensure!(classes_of(&cluster, "/data/during")? == ["ssd"]);
    ensure!(fs::read(mount.join("data/during"))? == content);
    cluster.wait_healthy()?;
    cluster.finish([mount])
}

#[test]
fn full_class_stops_no_write() -> Result<()> {
    let builder = mixed()
        .storage_flag("--capacity", "64MiB")
        .storage_flag("--reserve", "0")
        .faults()
        .expect_log("space");
    let (cluster, mount) = start(builder)?;
    cluster.dfsctl_ok(&["class", "set", "ssd"])?;
    files::write(&mount.join("first"), &files::noise(1, 12 * CHUNK))?;
    let content = files::noise(2, 8 * CHUNK);
    files::write(&mount.join("second"), &content)?;
    // A chunk that a full node has refused is committed without that replica, which repair adds.
    cluster.dfsctl_ok(&["wait", "replicated", "--timeout", "90s"])?;
    ensure!(classes_of(&cluster, "/second")?.contains(&"hdd".to_owned()));
    cluster.wait_for_check("STORAGE_CLASS_UNMET", "ssd")?;

    fs::remove_file(mount.join("first"))?;
    wait_placed(&cluster)?;
    ensure!(classes_of(&cluster, "/second")? == ["ssd"]);
    ensure!(fs::read(mount.join("second"))? == content);
    cluster.finish([mount])
}

#[test]
fn trash_leaves_a_full_class_and_returns_when_restored() -> Result<()> {
    let builder = mixed()
        .storage_flag("--capacity", "64MiB")
        .storage_flag("--reserve", "0")
        .faults()
        .expect_log("space");
    let (cluster, mount) = start(builder)?;
    cluster.dfsctl_ok(&["trash", "retention", "1d"])?;
    cluster.dfsctl_ok(&["class", "set", "ssd"])?;
    let content = files::noise(1, 11 * CHUNK);
    files::write(&mount.join("first"), &content)?;
    fs::remove_file(mount.join("first"))?;
    // The class cannot hold both files.
    files::write(&mount.join("second"), &files::noise(2, 6 * CHUNK))?;
    wait_placed(&cluster)?;
    ensure!(classes_of(&cluster, "/second")? == ["ssd"]);
    cluster.wait_healthy()?;

    fs::remove_file(mount.join("second"))?;
    cluster.dfsctl_ok(&["trash", "restore", "/first"])?;
    wait_placed(&cluster)?;
    ensure!(classes_of(&cluster, "/first")? == ["ssd"]);
    ensure!(fs::read(mount.join("first"))? == content);
    cluster.wait_healthy()?;
    cluster.finish([mount])
}

#[test]
fn removed_tree_leaves_a_full_class_and_returns_when_restored() -> Result<()> {
    let builder = mixed()
        .storage_flag("--capacity", "64MiB")
        .storage_flag("--reserve", "0")
        .faults()
        .expect_log("space");
    let (mut cluster, mount) = start(builder)?;
    cluster.dfsctl_ok(&["trash", "retention", "1d"])?;
    cluster.dfsctl_ok(&["class", "set", "ssd"])?;
    fs::create_dir_all(mount.join("tree/inner"))?;
    let content = files::noise(1, 9 * CHUNK);
    files::write(&mount.join("tree/inner/first"), &content)?;
    for (seed, name) in [(2, "tree/linked"), (3, "tree/cloned")] {
        files::write(&mount.join(name), &files::noise(seed, CHUNK))?;
    }
    fs::hard_link(mount.join("tree/linked"), mount.join("link"))?;
    fs::copy(mount.join("tree/cloned"), mount.join("clone"))?;
    cluster.dfsctl_ok(&["rm", "-r", "/tree"])?;
    // The class cannot hold both the tree and this file.
    files::write(&mount.join("second"), &files::noise(4, 6 * CHUNK))?;
    wait_placed(&cluster)?;

    // A new leader knows nothing of the tree, and must not wait for room to move it back.
    let leader = cluster.leader()?;
    cluster.kill(&leader)?;
    cluster.start(&leader)?;
    wait_placed(&cluster)?;
    for path in ["/second", "/link", "/clone"] {
        ensure!(classes_of(&cluster, path)? == ["ssd"], "{path}");
    }
    cluster.wait_healthy()?;

    fs::remove_file(mount.join("second"))?;
    cluster.dfsctl_ok(&["trash", "restore", "/tree"])?;
    wait_placed(&cluster)?;
    ensure!(classes_of(&cluster, "/tree/inner/first")? == ["ssd"]);
    ensure!(fs::read(mount.join("tree/inner/first"))? == content);
    cluster.wait_healthy()?;
    cluster.finish([mount])
}

/// Runs the commands of the guide, and compares their output except for the numbers.
#[test]
fn commands_of_the_guide_work() -> Result<()> {
    let (cluster, mount) = start(mixed())?;
    cluster.dfsctl_ok(&["trash", "retention", "1d"])?;
    let guide = fs::read_to_string(bins::repository().join("docs/operations/mixed-hardware.md"))?;
    let mount_point = mount.path().to_str().context("a UTF-8 path")?;
    let dfsctl = bins::path("dfsctl")?;
    let dfsctl = format!("{} --meta {}", dfsctl.display(), cluster.meta_addresses());
    let words = |text: &str| {
        let text = text.replace(|c: char| c.is_ascii_digit() || c == '.', "");
        let words = text.split_whitespace().filter(|word| !word.ends_with('B'));
        words.map(str::to_owned).collect::<Vec<_>>()
    };
    let blocks = guide.split("```console").skip(1);
    let blocks = blocks.filter_map(|block| block.split("```").next());
    let steps: Vec<&str> = blocks
        .flat_map(|block| block.split("\n$ ").skip(1))
        .collect();
    ensure!(steps.len() >= 10, "the guide has lost its commands");
    for step in steps {
        let (command, expected) = step.split_once('\n').unwrap_or((step, ""));
        let script = command
            .replace("/mnt/dfs", mount_point)
            .replace("dfsctl", &dfsctl);
        let mut shell = cluster.admin_command("sh".as_ref())?;
        let output = shell
            .args(["-c", &format!("exec 2>&1; {script}")])
            .output()?;
        let actual = String::from_utf8_lossy(&output.stdout);
        ensure!(output.status.success(), "{command}: {actual}");
        ensure!(
            expected.is_empty() || words(&actual) == words(expected),
            "{command}:\n{actual}"
        );
    }
    cluster.finish([mount])
}

#[test]
fn moved_files_follow_the_policy_of_their_new_directory() -> Result<()> {
    let (cluster, mut mount) = start(mixed())?;
    for (dir, class) in [("hot", "ssd"), ("archive", "hdd"), ("vault", "hdd")] {
        fs::create_dir(mount.join(dir))?;
        cluster.dfsctl_ok(&["policy", "set", &format!("/{dir}"), "--class", class])?;
    }
    let content = files::noise(1, 2 * CHUNK);
    let moves = [
        ("hot/result", "archive/result", "hdd"),
        ("archive/dataset", "hot/dataset", "ssd"),
        ("archive/contract", "vault/contract", "hdd"),
    ];
    for (from, to, _) in moves {
        files::write(&mount.join(from), &content)?;
        let mut mv = std::process::Command::new("mv");
        ensure!(
            mv.arg(mount.join(from))
                .arg(mount.join(to))
                .status()?
                .success()
        );
    }
    wait_placed(&cluster)?;
    for (_, to, class) in moves {
        ensure!(classes_of(&cluster, &format!("/{to}"))? == [class], "{to}");
    }

    // This file has shared its chunks with `/archive` so far, because the policies were equal.
    cluster.dfsctl_ok(&["policy", "set", "/vault", "--class", "ssd", "--yes"])?;
    wait_placed(&cluster)?;
    ensure!(classes_of(&cluster, "/vault/contract")? == ["ssd"]);
    ensure!(explain(&cluster, "/vault/contract")?["off_policy_bytes"] == 0);
    mount.remount()?;
    for (_, to, _) in moves {
        ensure!(fs::read(mount.join(to))? == content, "{to}");
    }
    cluster.finish([mount])
}
