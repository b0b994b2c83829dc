//! With `write_once` or `visibility=commit`, other mounts see a file whole or not at all.

use std::{
    fs::{self, File},
    io::Write as _,
    path::Path,
    process::{Child, Command, Stdio},
    thread,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use dfs_tests::{Cluster, files, wait};
use serde_json::Value;

const HIDING_OPTIONS: [&str; 2] = ["write_once", "visibility=commit"];
const HALF: &[u8] = &[b'n'; 1000];

/// Has `writer` copy [`HALF`] from its input to `path`, and waits until it has done so.
fn write_first_half(writer: &mut Child, path: &Path) -> Result<()> {
    writer.stdin.as_mut().context("a pipe")?.write_all(HALF)?;
    wait::until("the first half is written", || {
        fs::metadata(path).is_ok_and(|meta| meta.len() == HALF.len() as u64)
    })
}

#[test]
fn child_process_does_not_publish_a_hidden_file() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let there = cluster.mount()?;
    for options in HIDING_OPTIONS {
        let mut here = cluster.mount_with(options)?;
        let mut file = File::create(here.join(options))?;
        file.write_all(HALF)?;
        ensure!(Command::new("true").status()?.success());
        ensure!(!fs::exists(there.join(options))?, "{options}");
        file.write_all(HALF)?;
        files::close(file)?;
        ensure!(
            fs::read(there.join(options))? == HALF.repeat(2),
            "{options}"
        );
        here.stop()?;
    }
    cluster.finish([there])
}

/// Both programs duplicate their descriptor and close the original before they write.
#[test]
fn output_of_dd_and_of_a_redirection_is_hidden_until_it_ends() -> Result<()> {
    let scripts = [
        ("dd", "exec dd status=none bs=1000 of=\"$1\""),
        ("redirection", "cat >\"$1\"; true"),
    ];
    let mut cluster = Cluster::builder().start()?;
    let there = cluster.mount()?;
    let mut mounts = Vec::new();
    let mut writers = Vec::new();
    for options in HIDING_OPTIONS {
        let here = cluster.mount_with(&format!("{options},commit_interval=1"))?;
        for (program, script) in scripts {
            let name = format!("{program} with {options}");
            let mut writer = Command::new("sh")
                .args(["-c", script, "sh"])
                .arg(here.join(&name))
                .stdin(Stdio::piped())
                .spawn()?;
            write_first_half(&mut writer, &here.join(&name))?;
            writers.push((name, writer));
        }
        mounts.push(here);
    }
    // Nothing observable happens while the files stay hidden, so let the times pass after which
    // any other file would be committed.
    thread::sleep(Duration::from_secs(3));
    let names = files::names(there.path())?;
    ensure!(names.is_empty(), "{names:?}");
    for (name, mut writer) in writers {
        writer.stdin.take().context("a pipe")?.write_all(HALF)?;
        ensure!(writer.wait()?.success(), "{name}");
        // The last release may be what publishes the file, and the kernel sends it asynchronously.
        wait::within(&name, wait::SEEN_WITHIN, || there.join(&name).exists())?;
        ensure!(fs::read(there.join(&name))? == HALF.repeat(2), "{name}");
    }
    mounts.push(there);
    cluster.finish(mounts)
}

/// The path of the trash entry that was made for the file `name` in the root directory.
fn trash_entry(cluster: &Cluster, name: &str) -> Option<String> {
    let listed = cluster.dfsctl_ok(&["trash", "list", "--json"]).ok()?;
    let entries: Value = serde_json::from_str(&listed).ok()?;
    let mut paths = entries
        .as_array()?
        .iter()
        .filter_map(|entry| entry["path"].as_str());
    let path = paths.find(|path| path.starts_with(&format!("/{name}")))?;
    Some(path.to_owned())
}

#[test]
fn hidden_file_of_a_killed_writer_goes_to_the_trash() -> Result<()> {
    let mut cluster = Cluster::builder().faults().start()?;
    let there = cluster.mount()?;
    for (options, name, old_content) in [
        ("write_once", "once", None),
        ("visibility=commit", "new", None),
        ("visibility=commit", "rewritten", Some(&b"old"[..])),
    ] {
        let mut here = cluster.mount_with(options)?;
        if let Some(content) = old_content {
            files::write(&there.join(name), content)?;
        }
        let mut writer = files::start_writer(&here.join(name))?;
        write_first_half(&mut writer, &here.join(name))?;
        // `wait` closes the input, at whose end a living writer would publish the file.
        let input = writer.stdin.take();
        writer.kill()?;
        writer.wait()?;
        drop(input);
        // The kernel releases the file in the background.
        let entry = wait::until_some("the file is in the trash", || trash_entry(&cluster, name))?;
        for path in [here.join(name), there.join(name)] {
            match old_content {
                Some(content) => ensure!(fs::read(&path)? == content, "{path:?}"),
                None => ensure!(!fs::exists(&path)?, "{path:?}"),
            }
        }
        let saved = format!("saved-{name}");
        cluster.dfsctl_ok(&["trash", "restore", &entry, "--to", &format!("/{saved}")])?;
        ensure!(fs::read(there.join(saved))? == HALF, "{name}");
        here.stop()?;
    }
    cluster.finish([there])
}

#[test]
fn hidden_file_does_not_prevent_the_removal_of_its_directory() -> Result<()> {
    let mut cluster = Cluster::builder()
        .faults()
        .expect_log("cannot commit a file")
        .start()?;
    let there = cluster.mount()?;
    for options in HIDING_OPTIONS {
        let mut here = cluster.mount_with(options)?;
        fs::create_dir(there.join("run"))?;
        let mut file = File::create(here.join("run/out"))?;
        file.write_all(HALF)?;
        ensure!(files::names(&there.join("run"))?.is_empty(), "{options}");
        fs::remove_dir(there.join("run")).context(options)?;
        ensure!(files::close(file).is_err(), "{options}");
        ensure!(!fs::exists(here.join("run"))?, "{options}");
        here.stop()?;
    }
    cluster.finish([there])
}
