//! Backups of real clusters, and their restores. The random histories also run through a mirror.

use std::{
    fs,
    io::{BufRead as _, BufReader},
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process::Stdio,
};

use anyhow::{Context as _, Result, ensure};
use dfs_tests::{
    Cluster, bins, files, process::Process, program, require, rng::Rng, size::scaled, wait,
};
use serde_json::Value;

use super::{
    mirrors::{
        KIB, MIB, Site, change_sample_tree, create_sample_tree, ensure_transfers_are_incremental,
        expiry_of, overwrite, with_faults,
    },
    snapshots::{column, describe_tree, dfsctl, dfsctl_json, ensure_rejected, ensure_tree, run},
};
use crate::administration::dev::{http_status, split_url};

/// Turns off the retention by age, whose result depends on whether a test crosses the full hour.
const COUNT_ONLY: &str = "--hourly 0 --daily 0 --weekly 0";

/// A repository in a directory that outlives the clusters, with its key.
struct TestRepository {
    dir: tempfile::TempDir,
}

impl TestRepository {
    fn new() -> Result<Self> {
        let dir = tempfile::tempdir()?;
        Ok(Self { dir })
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// The URL and the option `--key`.
    fn arguments(&self) -> String {
        format!(
            "file://{} --key {}",
            self.path("repository").display(),
            self.path("key").display()
        )
    }

    fn create_line(&self) -> String {
        format!("backup create /data --to {}", self.arguments())
    }

    /// Backs up `/data`, and returns the bytes that were uploaded.
    fn create(&self, site: &Site) -> Result<u64> {
        dfsctl_json(site.cluster(), &self.create_line())?["bytes"]
            .as_u64()
            .context("a number")
    }

    /// Runs a subcommand without any cluster, and checks its exit code.
    fn offline(&self, code: i32, subcommand: &str, options: &str) -> Result<program::Output> {
        let line = format!("backup {subcommand} {} {options}", self.arguments());
        let output = program::dfsctl(&line.split_whitespace().collect::<Vec<_>>())?;
        ensure!(output.code == code, "{line}: want code {code}: {output:?}");
        Ok(output)
    }

    fn ids(&self) -> Result<Vec<String>> {
        let backups: Vec<Value> = serde_json::from_str(&self.offline(0, "list", "--json")?.stdout)?;
        Ok(backups
            .iter()
            .filter_map(|backup| Some(backup["id"].as_str()?.to_owned()))
            .collect())
    }

    fn restore_locally(&self, options: &str) -> Result<PathBuf> {
        let path = tempfile::tempdir_in(self.dir.path())?
            .keep()
            .join("restored");
        self.offline(
            0,
            "restore",
            &format!("--to-local {} {options}", path.display()),
        )?;
        Ok(path)
    }

    fn restore_line(&self, options: &str) -> String {
        format!("backup restore {} {options}", self.arguments())
    }

    /// The objects in a directory of the repository, sorted by name.
    fn objects(&self, directory: &str) -> Result<Vec<PathBuf>> {
        let directory = self.path("repository").join(directory);
        Ok(files::names(&directory)?
            .iter()
            .map(|name| directory.join(name))
            .collect())
    }

    fn stored_bytes(&self) -> Result<u64> {
        self.objects("packs")?
            .iter()
            .map(|path| Ok(fs::metadata(path)?.len()))
            .sum()
    }
}

/// Compares everything but the number of blocks, which depends on the file system.
fn ensure_local_copy(copy: &Path, original: &Path) -> Result<()> {
    let describe = |root: &Path| -> Result<Vec<(PathBuf, String)>> {
        let tree = describe_tree(root)?.into_iter();
        let without_blocks = |text: &str| text.split(" in ").next().unwrap_or_default().to_owned();
        Ok(tree
            .map(|(path, text)| (path, without_blocks(&text)))
            .collect())
    };
    let found = describe(copy)?;
    let expected = describe(original)?;
    let difference = found
        .iter()
        .zip(&expected)
        .find(|(found, expected)| found != expected);
    ensure!(found == expected, "{difference:?}");
    Ok(())
}

fn start_with_data(builder: dfs_tests::Builder) -> Result<Site> {
    let site = Site::start(builder)?;
    fs::create_dir(site.data())?;
    Ok(site)
}

#[test]
fn repository_and_key_restore_everything_or_a_part() -> Result<()> {
    require::root()?;
    let repository = TestRepository::new()?;
    let site = start_with_data(Cluster::builder())?;
    create_sample_tree(&site)?;
    repository.create(&site)?;
    ensure!(fs::metadata(repository.path("key"))?.permissions().mode() & 0o077 == 0);
    let first = describe_tree(&site.data())?;
    change_sample_tree(&site.data())?;
    repository.create(&site)?;
    let second = describe_tree(&site.data())?;
    let subtree = describe_tree(&site.data().join("home"))?;
    let file = describe_tree(&site.data().join("big"))?;
    ensure_local_copy(&repository.restore_locally("")?, &site.data())?;
    ensure_local_copy(
        &repository.restore_locally("--only big")?,
        &site.data().join("big"),
    )?;
    ensure!(
        run(
            repository.dir.path(),
            "grep -rl -e nested -e user.origin repository || true"
        )?
        .is_empty()
    );
    site.finish()?;

    let rebuilt = Site::start(Cluster::builder())?;
    let cluster = rebuilt.cluster();
    let ids = repository.ids()?;
    for (options, expected) in [
        ("--to /data".to_owned(), &second),
        (format!("--id {} --to /first", &ids[0][..8]), &first),
        ("--only home --to /parts/tree".to_owned(), &subtree),
        ("--only /big --to /parts/file".to_owned(), &file),
    ] {
        dfsctl(cluster, 0, &repository.restore_line(&options))?;
        let path = options.rsplit(' ').next().unwrap_or_default();
        ensure_tree(&rebuilt.data().join(format!("..{path}")), expected)?;
    }
    ensure!(files::names(&rebuilt.data().join("../parts"))? == ["file", "tree"]);
    ensure!(column(cluster, "subvolume list", "path")? == serde_json::json!(["/data", "/first"]));
    ensure_rejected(
        cluster,
        1,
        &repository.restore_line("--to /data"),
        "not empty",
    )?;
    ensure_rejected(
        cluster,
        4,
        &repository.restore_line("--only big --to /parts/file"),
        "exists",
    )?;
    ensure_rejected(
        cluster,
        3,
        &repository.restore_line("--only none --to /none"),
        "has no none",
    )?;

    // The new cluster continues the backups of the lost one.
    run(&rebuilt.data(), "echo later > later")?;
    ensure!(repository.create(&rebuilt)? < 64 * KIB);
    let ids = repository.ids()?;
    ensure_local_copy(
        &repository.restore_locally(&format!("--id {}", ids[2]))?,
        &rebuilt.data(),
    )?;
    rebuilt.finish()
}

#[test]
fn local_restore_creates_paths_beyond_path_max() -> Result<()> {
    let repository = TestRepository::new()?;
    let site = start_with_data(Cluster::builder())?;
    let name = "d".repeat(250);
    // No single system call may get the whole path, so each half is a relative path of its own.
    let half = [name.as_str(); 10].join("/");
    run(
        &site.data(),
        &format!(
            "mkdir -p {half} lower/{half}; echo deep > lower/{half}/leaf; ln lower/{half}/leaf link
             mkfifo -m 640 lower/{half}/pipe; mv lower {half}"
        ),
    )?;
    repository.create(&site)?;
    let found = run(
        &repository.restore_locally("")?,
        "cat link; find . -name leaf -printf '%d %n\\n'; find . -name pipe -printf '%y %m\\n'",
    )?;
    ensure!(found.lines().eq(["deep", "22 2", "p 640"]), "{found}");
    site.finish()
}

#[test]
fn backup_uploads_only_what_has_changed() -> Result<()> {
    let repository = TestRepository::new()?;
    let site = start_with_data(Cluster::builder())?;
    ensure_transfers_are_incremental(&site, [64 * KIB, 256 * KIB], || repository.create(&site))?;
    let object_count = repository.objects("packs")?.len() + repository.objects("index")?.len();
    println!("{object_count} objects");
    ensure!(object_count < scaled(50, 1000), "{object_count}");
    repository.offline(0, "verify", "")?;

    // The restore keeps the clones.
    let restored = dfsctl_json(site.cluster(), &repository.restore_line("--to /copy"))?;
    let large_bytes = fs::metadata(site.data().join("large"))?.len();
    ensure!(
        restored["bytes"].as_u64() < Some(2 * large_bytes),
        "{restored}"
    );
    for name in ["large", "clone", "second-clone"] {
        ensure!(
            files::sha256(&site.data().join(name))?
                == files::sha256(&site.data().join("../copy").join(name))?
        );
    }
    site.finish()
}

#[test]
fn backup_prune_and_restore_resume_after_each_crash_point() -> Result<()> {
    let repository = TestRepository::new()?;
    let site = start_with_data(with_faults())?;
    let data = site.data();
    run(&data, "echo small > small")?;
    repository.create(&site)?;
    // A checkpoint follows the page that completes the first 48 MiB.
    for (seed, point, repeated_mib) in [
        (1, "backup-packs-stored", 56..57),
        (2, "backup-checkpointed", 1..9),
    ] {
        let before = repository.ids()?;
        files::write_noise(&data.join("file"), seed, 56 * MIB)?;
        site.crash(&repository.create_line(), point)?;
        ensure!(repository.ids()? == before, "{point}");
        repository.offline(0, "prune", "")?;
        let uploaded_bytes = repository.create(&site)?;
        ensure!(
            repeated_mib.contains(&(uploaded_bytes / MIB)),
            "{point}: {uploaded_bytes}"
        );
        ensure_local_copy(&repository.restore_locally("")?, &data)?;
    }

    // Most of each pack becomes unused, so that the prune rewrites them.
    run(
        &data,
        "for n in 0 16 32; do fallocate -p -o ${n}M -l 14M file; done; truncate -s 48M file",
    )?;
    repository.create(&site)?;
    let prune = format!("backup prune {} --keep 1 --yes", repository.arguments());
    for point in ["prune-advanced", "prune-advanced:2", "prune-advanced:3"] {
        site.crash(&prune, point)?;
        repository.offline(0, "verify", "")?;
    }
    ensure!(repository.ids()?.len() == 1);
    ensure_local_copy(&repository.restore_locally("")?, &data)?;

    files::write_noise(&data.join("file"), 3, 24 * MIB)?;
    repository.create(&site)?;
    let restore = repository.restore_line("--only file --to /copy");
    site.crash(&restore, "mirror-page-applied:2")?;
    site.crash(&restore, "restore-staged")?;
    dfsctl(site.cluster(), 0, &restore)?;
    ensure_tree(&data.join("../copy"), &describe_tree(&data.join("file"))?)?;
    ensure!(files::names(&data.join(".."))? == ["copy", "data"]);

    let copy = repository.path("resumed");
    let options = format!("--to-local {}", copy.display());
    site.crash(&repository.restore_line(&options), "local-restore-synced")?;
    repository.offline(0, "restore", &options)?;
    ensure_local_copy(&copy, &data)?;
    site.finish()
}

#[test]
fn restore_of_a_part_refuses_another_directory_with_its_temporary_name() -> Result<()> {
    require::root()?;
    let repository = TestRepository::new()?;
    let site = start_with_data(with_faults())?;
    run(&site.data(), "echo small > small")?;
    repository.create(&site)?;
    let restore = repository.restore_line("--only small --to /copy");
    site.crash(&restore, "restore-staged")?;

    let root = site.data().join("..");
    run(
        &root,
        "name=$(echo .dfs-restore-*); mv $name aside; mkdir -m 700 $name; \
         touch $name/restored $name/other",
    )?;
    ensure_rejected(site.cluster(), 4, &restore, "a restore has not created")?;
    run(&root, "test -e .dfs-restore-*/restored; test ! -e copy")?;
    site.finish()
}

#[test]
fn damage_and_a_wrong_key_are_reported() -> Result<()> {
    let repository = TestRepository::new()?;
    let site = start_with_data(Cluster::builder())?;
    let data = site.data();
    run(&data, "echo intact > first")?;
    repository.create(&site)?;
    let intact = repository.objects("packs")?;
    files::write_noise(&data.join("damaged"), 1, 3 * MIB)?;
    repository.create(&site)?;
    let ids = repository.ids()?;

    let key = fs::read(repository.path("key"))?;
    fs::write(
        repository.path("key"),
        format!("dfs-backup-key-1:{}", "0".repeat(64)),
    )?;
    ensure!(
        repository
            .offline(10, "list", "")?
            .stderr
            .contains("another key")
    );
    ensure_rejected(site.cluster(), 10, &repository.create_line(), "another key")?;
    fs::remove_file(repository.path("key"))?;
    ensure_rejected(
        site.cluster(),
        2,
        &repository.create_line(),
        "cannot use the key file",
    )?;
    fs::write(repository.path("key"), key)?;

    let is_new_data = |path: &&PathBuf| {
        !intact.contains(path) && fs::metadata(path).is_ok_and(|found| found.len() > MIB)
    };
    overwrite(
        repository
            .objects("packs")?
            .iter()
            .find(is_new_data)
            .context("a pack")?,
        2 * MIB + 100,
        b"damage",
    )?;
    let verified = repository.offline(7, "verify", "")?;
    ensure!(
        verified
            .stderr
            .contains(&format!("backup {}: /data/damaged", ids[1])),
        "{verified:?}"
    );
    repository.offline(0, "verify", &format!("--id {}", ids[0]))?;
    let partial = repository.path("partial");
    repository.offline(1, "restore", &format!("--to-local {}", partial.display()))?;
    ensure!(files::names(&partial)? == ["first"]);
    ensure!(repository.path("partial.dfs-restore").exists());
    ensure_rejected(
        site.cluster(),
        7,
        &repository.restore_line("--to /copy"),
        "./damaged: the content is damaged",
    )?;
    ensure!(files::names(&data.join("../copy"))? == ["first"]);
    // The next backup stores only the damaged blob again.
    ensure!((MIB..2 * MIB).contains(&repository.create(&site)?));
    ensure_local_copy(&repository.restore_locally("")?, &data)?;
    repository.offline(0, "prune", "--keep 1 --yes")?;
    repository.offline(0, "verify", "")?;
    ensure!(repository.stored_bytes()? < 5 * MIB);

    // A damaged index loses no backup, and the next change replaces it.
    repository.create(&site)?;
    let ids = repository.ids()?;
    let index = repository.objects("index")?.pop().context("an index")?;
    overwrite(&index, 60, b"damage")?;
    ensure!(repository.ids()? == ids);
    ensure_local_copy(&repository.restore_locally("")?, &data)?;
    repository.create(&site)?;
    ensure!(repository.ids()?[..ids.len()] == ids);
    repository.offline(0, "verify", "")?;
    site.finish()
}

#[test]
fn full_disk_is_freed_by_a_prune_or_a_restart() -> Result<()> {
    let repository = TestRepository::new()?;
    let disk = dfs_tests::disk::Disk::new(&repository.path("repository"), 48 * MIB)?;
    let site = start_with_data(Cluster::builder())?;
    let file = site.data().join("file");
    for seed in 0..2 {
        files::write_noise(&file, seed, 4 * MIB)?;
        repository.create(&site)?;
    }
    disk.fill()?;
    repository.offline(0, "prune", "--keep 1 --yes")?;
    ensure!(repository.stored_bytes()? < 5 * MIB);
    disk.free()?;

    let ids = repository.ids()?;
    files::write_noise(&file, 2, 44 * MIB)?;
    ensure_rejected(
        site.cluster(),
        1,
        &repository.create_line(),
        "No space left",
    )?;
    ensure!(repository.ids()? == ids);
    // What an upload leaves behind when its process ends.
    let partial_pack = repository.path("repository/packs/0000000000000001-000001#1");
    fs::write(&partial_pack, "")?;
    files::write_noise(&file, 3, 20 * MIB)?;
    dfsctl(
        site.cluster(),
        0,
        &format!("{} --restart", repository.create_line()),
    )?;
    ensure!(!partial_pack.exists());
    ensure_local_copy(&repository.restore_locally("")?, &site.data())?;

    drop(disk);
    ensure_rejected(
        site.cluster(),
        3,
        &repository.create_line(),
        "its disk is mounted",
    )?;
    site.finish()
}

#[test]
fn worker_runs_and_prunes_scheduled_backups() -> Result<()> {
    let repository = TestRepository::new()?;
    let site = start_with_data(Cluster::builder())?;
    let cluster = site.cluster();
    run(&site.data(), "echo scheduled > f")?;
    dfsctl(
        cluster,
        0,
        &format!(
            "backup schedule /data --to {} --every 1s --keep 2 {COUNT_ONLY}",
            repository.arguments()
        ),
    )?;
    let mut worker = site.process("worker", "worker")?;
    worker.start()?;
    let mut seen = std::collections::BTreeSet::new();
    wait::until("the oldest backup was pruned", || {
        let ids = repository.ids().unwrap_or_default();
        seen.extend(ids.iter().cloned());
        ids.len() == 2 && seen.len() > 2
    })?;
    worker.stop()?;
    ensure_local_copy(&repository.restore_locally("")?, &site.data())?;
    let status = dfsctl_json(cluster, "backup status")?;
    ensure!(
        status[0]["complete_ns"].is_i64() && status[0]["keep"] == 2,
        "{status}"
    );
    ensure!(dfsctl_json(cluster, "mirror list")?[0].is_null());

    dfsctl(
        cluster,
        0,
        &format!(
            "backup remove /data --to file://{}/",
            repository.path("repository").display()
        ),
    )?;
    dfsctl(cluster, 0, "subvolume remove /data")?;
    site.finish()
}

#[test]
fn repeated_prune_of_a_schedule_expires_no_further_backup() -> Result<()> {
    let repository = TestRepository::new()?;
    let site = start_with_data(with_faults())?;
    for day in 0..3 {
        run(&site.data(), &format!("echo {day} > f"))?;
        repository.create(&site)?;
    }
    let history = repository.ids()?;
    let schedule = format!(
        "backup schedule /data --to {} --every 1d --keep 3 {COUNT_ONLY}",
        repository.arguments()
    );
    dfsctl(site.cluster(), 0, &schedule)?;
    dfsctl(site.cluster(), 0, &schedule.replace("--keep 3 ", ""))?;
    ensure!(column(site.cluster(), "backup status", "keep")?[0] == 3);
    site.crash("worker", "prune-advanced")?;
    let kept = repository.ids()?;
    ensure!(kept[..2] == history[1..], "{kept:?} after {history:?}");

    // This worker takes over once the session of the first has expired.
    site.crash("worker", "prune-advanced")?;
    ensure!(repository.ids()? == kept);
    site.finish()
}

/// Both share the credential of the command, whose renewal the leader takes for theirs.
#[test]
fn worker_and_console_work_across_a_rotation_of_the_authority() -> Result<()> {
    let repository = TestRepository::new()?;
    // A mount would delay the rotation until its own renewal.
    let cluster = Cluster::builder().metas(1).faults().start()?;
    dfsctl(&cluster, 0, "mkdir /data")?;
    let program = bins::path("dfsctl")?;
    let args = vec!["worker".to_owned(), cluster.credentials_option("admin")];
    let log = cluster.scratch()?.join("worker");
    let mut worker = Process::new("worker", program.clone(), args, Vec::new(), log);
    worker.start()?;
    let mut console = cluster
        .admin_command(&program)?
        .args(["console", "--listen=127.0.0.1:0"])
        .stdout(Stdio::piped())
        .spawn()?;
    let output = console.stdout.take();
    let browse_across_rotation = || -> Result<()> {
        let mut url = String::new();
        BufReader::new(output.context("a pipe")?).read_line(&mut url)?;
        let (address, login) = split_url(url.trim())?;
        // Unlike the overview, this page queries the cluster for each request.
        let page = login.replacen('/', "/subvolumes", 1);
        ensure!(http_status(address, &page)? == 200);
        dfsctl(&cluster, 0, "ca rotate --timeout 2m")?;
        ensure!(http_status(address, &page)? == 200);
        Ok(())
    };
    let browsed = browse_across_rotation();
    console.kill()?;
    console.wait()?;
    browsed?;

    let target = repository.arguments();
    let schedule = format!("backup schedule /data --to {target} --every 1s");
    dfsctl(&cluster, 0, &schedule)?;
    wait::until("the worker has made a backup", || {
        repository.ids().is_ok_and(|ids| !ids.is_empty())
    })?;
    worker.stop()?;
    let log = fs::read_to_string(worker.log())?;
    ensure!(!log.contains("cannot look for transfers"), "{log}");
    cluster.finish([])
}

/// Runs a worker until the schedule, which must be due, has ended one run. Returns its status.
fn run_schedule(site: &Site) -> Result<Value> {
    let status = || Ok::<_, anyhow::Error>(dfsctl_json(site.cluster(), "backup status")?[0].take());
    let before = status()?["verified_ns"].clone();
    let mut worker = site.process("worker", "worker")?;
    worker.start()?;
    wait::until("the run has ended", || {
        status().is_ok_and(|now| now["verified_ns"] != before)
    })?;
    worker.stop()?;
    status()
}

fn health_messages(site: &Site, code: &str) -> Result<String> {
    let status = site.cluster().status()?;
    let checks = status["checks"].as_array().context("the checks")?.iter();
    let matching = checks.filter(|check| check["code"] == code);
    Ok(matching.map(|check| check["message"].to_string()).collect())
}

#[test]
fn schedule_finds_damage_stores_it_again_and_reports_it() -> Result<()> {
    let repository = TestRepository::new()?;
    let site = start_with_data(Cluster::builder())?;
    let mut known = Vec::new();
    let mut data_packs = Vec::new();
    for (seed, name) in [(1, "flipped"), (2, "vanished")] {
        files::write_noise(&site.data().join(name), seed, MIB / 2)?;
        repository.create(&site)?;
        let packs = repository.objects("packs")?;
        // A run begins its pack of file data first.
        data_packs.push(
            packs
                .iter()
                .find(|pack| !known.contains(*pack))
                .context("a pack")?
                .clone(),
        );
        known = packs;
    }
    overwrite(&data_packs[0], 100, b"damage")?;
    fs::remove_file(&data_packs[1])?;
    let schedule = format!(
        "backup schedule /data --to {} --keep 3 --verify-within 1s",
        repository.arguments()
    );
    dfsctl(site.cluster(), 0, &schedule)?;

    let status = run_schedule(&site)?;
    ensure!(
        status["state"] == "damaged" && status["error"].is_null(),
        "{status}"
    );
    let ids = repository.ids()?;
    let message = health_messages(&site, "REPOSITORY_DAMAGED")?;
    for (id, name) in [
        (&ids[0], "flipped"),
        (&ids[1], "flipped"),
        (&ids[1], "vanished"),
    ] {
        ensure!(
            message.contains(&format!("{id}: /data/{name}")),
            "{message}"
        );
    }
    // Only the cluster has the key now.
    fs::remove_file(repository.path("key"))?;
    dfsctl(
        site.cluster(),
        0,
        &format!("backup export-key /data --to {}", repository.arguments()),
    )?;
    ensure_local_copy(&repository.restore_locally("")?, &site.data())?;

    repository.offline(
        0,
        "prune",
        &format!("--id {} --id {} --yes", ids[0], ids[1]),
    )?;
    repository.create(&site)?;
    ensure!(health_messages(&site, "REPOSITORY_DAMAGED")?.is_empty());
    site.finish()
}

fn run_schedule_that_keeps_one(site: &Site, repository: &TestRepository) -> Result<()> {
    let schedule = format!(
        "backup schedule /data --to {} --keep 1 {COUNT_ONLY}",
        repository.arguments()
    );
    dfsctl(site.cluster(), 0, &schedule)?;
    let verified_ns = || {
        let status = dfsctl_json(site.cluster(), "backup status")?;
        let mut records = status.as_array().context("the records")?.iter();
        let record = records.find(|record| record["path"] == "/data");
        Ok::<_, anyhow::Error>(record.context("the schedule")?["verified_ns"].clone())
    };
    let before = verified_ns()?;
    let mut worker = site.process("worker", "worker")?;
    worker.start()?;
    wait::until("the run has ended", || {
        verified_ns().is_ok_and(|now| now != before)
    })?;
    worker.stop()
}

#[test]
fn schedule_prunes_the_backups_from_before_a_restore_only_if_nothing_answers_for_them() -> Result<()>
{
    let repository = TestRepository::new()?;
    let site = start_with_data(Cluster::builder())?;
    for day in 0..2 {
        run(&site.data(), &format!("echo {day} > f"))?;
        repository.create(&site)?;
    }
    let earlier = repository.ids()?;

    let rehearsal = Site::start(Cluster::builder())?;
    let restore = repository.restore_line("--to /data");
    dfsctl(rehearsal.cluster(), 0, &restore)?;
    run_schedule_that_keeps_one(&rehearsal, &repository)?;
    rehearsal.finish()?;
    let ids = repository.ids()?;
    ensure!(ids.len() == 3 && ids.starts_with(&earlier), "{ids:?}");

    // The original keeps its record under the new name.
    std::fs::rename(site.data(), site.data().with_extension("old"))?;
    let restore = repository.restore_line(&format!("--id {} --to /data", earlier[1]));
    dfsctl(site.cluster(), 0, &restore)?;
    run_schedule_that_keeps_one(&site, &repository)?;
    ensure!(repository.ids()?.starts_with(&earlier));

    let url = format!("file://{}", repository.path("repository").display());
    let remove = format!("backup remove /data.old --to {url}");
    dfsctl(site.cluster(), 0, &remove)?;
    run_schedule_that_keeps_one(&site, &repository)?;
    let ids = repository.ids()?;
    ensure!(ids.iter().all(|id| !earlier.contains(id)), "{ids:?}");
    let newest = format!("--id {}", ids.last().context("a backup")?);
    ensure_local_copy(&repository.restore_locally(&newest)?, &site.data())?;
    site.finish()
}

#[test]
fn schedule_verifies_but_keeps_the_backups_of_another_directory_with_its_path() -> Result<()> {
    let repository = TestRepository::new()?;
    let site = start_with_data(Cluster::builder())?;
    files::write_noise(&site.data().join("f"), 1, MIB / 2)?;
    repository.create(&site)?;
    overwrite(&repository.objects("packs")?[0], 100, b"damage")?;
    let earlier = repository.ids()?.remove(0);
    site.finish()?;

    let site = start_with_data(Cluster::builder())?;
    let schedule = format!(
        "backup schedule /data --to {} --keep 1 {COUNT_ONLY} --verify-within 1s",
        repository.arguments()
    );
    dfsctl(site.cluster(), 0, &schedule)?;
    run_schedule(&site)?;
    let message = health_messages(&site, "REPOSITORY_DAMAGED")?;
    ensure!(
        message.contains(&format!("{earlier}: /data/f")),
        "{message}"
    );
    let ids = repository.ids()?;
    ensure!(ids.len() == 2 && ids[0] == earlier, "{ids:?}");

    let listed: Value = serde_json::from_str(&repository.offline(0, "list", "--json")?.stdout)?;
    ensure!(
        listed[0]["damaged"] == true && listed[1]["damaged"] == false,
        "{listed}"
    );
    let table = repository.offline(0, "list", "")?.stdout;
    ensure!(table.matches("damaged").count() == 1, "{table}");
    let status = dfsctl(site.cluster(), 0, "backup status")?.stdout;
    ensure!(status.contains("no, damaged"), "{status}");
    site.finish()
}

#[test]
fn health_shows_what_manual_commands_find() -> Result<()> {
    let repository = TestRepository::new()?;
    let site = start_with_data(Cluster::builder())?;
    let dir = repository.dir.path();
    files::write_noise(&site.data().join("f"), 1, MIB / 2)?;
    repository.create(&site)?;
    run(dir, "cp -a repository older")?;

    overwrite(&repository.objects("packs")?[0], 100, b"damage")?;
    dfsctl(
        site.cluster(),
        7,
        &format!("backup verify {}", repository.arguments()),
    )?;
    ensure!(health_messages(&site, "REPOSITORY_DAMAGED")?.contains("/data/f"));
    repository.create(&site)?;
    let vanished = repository.ids()?.pop().context("a backup")?;

    fs::remove_dir_all(repository.path("repository"))?;
    dfsctl(site.cluster(), 3, &repository.create_line())?;
    ensure!(health_messages(&site, "REPOSITORY_RUN_FAILED")?.contains("there is none"));

    run(dir, "mv older repository")?;
    repository.create(&site)?;
    ensure!(health_messages(&site, "REPOSITORY_RUN_FAILED")?.is_empty());
    let message = health_messages(&site, "REPOSITORY_DAMAGED")?;
    ensure!(
        message.contains(&vanished) && message.contains("older copy"),
        "{message}"
    );
    repository.create(&site)?;
    ensure!(health_messages(&site, "REPOSITORY_DAMAGED")?.is_empty());
    site.finish()
}

#[test]
fn silent_server_is_reported_long_before_a_request_times_out() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let server = std::net::TcpListener::bind("127.0.0.1:0")?;
    let key = dir.path().join("key");
    fs::write(&key, format!("dfs-backup-key-1:{}", "0".repeat(64)))?;
    let output = std::process::Command::new(bins::path("dfsctl")?)
        .args(["backup", "list", "s3://bucket", "--key"])
        .arg(key)
        .env(
            "AWS_ENDPOINT_URL",
            format!("http://{}", server.local_addr()?),
        )
        .env("AWS_SKIP_SIGNATURE", "true")
        .output()?;
    let error = String::from_utf8(output.stderr)?;
    ensure!(error.contains("it has not responded for 30 s"), "{error}");
    Ok(())
}

#[test]
fn schedule_gets_the_key_of_a_new_repository() -> Result<()> {
    let repository = TestRepository::new()?;
    let site = start_with_data(Cluster::builder())?;
    let route = format!("/data --to {}", repository.arguments());
    dfsctl(site.cluster(), 0, &format!("backup schedule {route}"))?;
    run(repository.dir.path(), "rm -r repository key")?;
    dfsctl(site.cluster(), 0, &format!("backup create {route} --full"))?;

    fs::remove_file(repository.path("key"))?;
    dfsctl(site.cluster(), 0, &format!("backup export-key {route}"))?;
    ensure!(repository.ids()?.len() == 1);
    site.finish()
}

#[test]
fn backup_skips_lost_data_and_stores_it_once_it_is_back() -> Result<()> {
    let repository = TestRepository::new()?;
    let mut site = start_with_data(
        Cluster::builder()
            .storages(1)
            .meta_flag("--replication", "1")
            .meta_flag("--write-quorum", "1")
            .faults(),
    )?;
    let data = site.data();
    run(&data, "echo old > old")?;
    repository.create(&site)?;
    let intact = repository.ids()?;
    fs::create_dir(data.join("dir"))?;
    files::write_noise(&data.join("dir/victim"), 1, 3 * MIB)?;
    run(&data, "mkdir new; ln -s old link")?;
    site.cluster_mut().kill("storage-1")?;
    site.cluster()
        .wait_for_check("STORAGE_NODE_DEAD", "storage-1")?;

    let line = format!("--deadline 1s {}", repository.create_line());
    ensure_rejected(site.cluster(), 7, &line, "/data/dir/victim")?;
    ensure!(health_messages(&site, "REPOSITORY_DAMAGED")?.contains("/data/dir/victim"));
    let partial = repository.path("partial");
    let restored =
        repository.offline(1, "restore", &format!("--to-local {}", partial.display()))?;
    ensure!(restored.stderr.contains("dir/victim"), "{restored:?}");
    ensure!(files::names(&partial)? == ["dir", "link", "new", "old"]);
    ensure!(files::names(&partial.join("dir"))?.is_empty());
    repository.offline(0, "prune", "--keep 1 --yes")?;
    ensure!(repository.ids()?[0] == intact[0]);

    site.cluster_mut().start("storage-1")?;
    site.cluster_mut().wait_alive(1)?;
    repository.create(&site)?;
    ensure_local_copy(&repository.restore_locally("")?, &data)?;
    ensure!(health_messages(&site, "REPOSITORY_DAMAGED")?.is_empty());
    site.finish()
}

#[test]
fn interrupted_local_restore_resumes() -> Result<()> {
    let repository = TestRepository::new()?;
    let site = start_with_data(Cluster::builder())?;
    let data = site.data();
    run(
        &data,
        "mkdir a m; echo small > m/f; ln m/f m/g; ln -s f m/link; setfacl -m d:u:7:r m",
    )?;
    files::write_noise(&data.join("a/first"), 1, 33 * MIB)?;
    files::write_noise(&data.join("y"), 2, 35 * MIB)?;
    run(&data, "ln a/first z")?;
    repository.create(&site)?;

    // SIGXFSZ ends the process in the middle of `y`, after it has recorded `a/first`.
    let copy = repository.path("copy");
    let line = format!("--to-local {}", copy.display());
    let program = bins::path("dfsctl")?;
    let limited = format!(
        "! prlimit --core=0 --fsize={} {} {}",
        34 * MIB,
        program.display(),
        repository.restore_line(&line)
    );
    run(repository.dir.path(), &limited)?;
    ensure!(fs::metadata(copy.join("y"))?.len() == 34 * MIB);
    repository.offline(4, "restore", &format!("{line} --only m"))?;

    let resumed = repository.offline(0, "restore", &format!("{line} --json"))?;
    let resumed: Value = serde_json::from_str(&resumed.stdout)?;
    ensure!(resumed["bytes"] == 35 * MIB + 6, "{resumed}");
    ensure_local_copy(&copy, &data)?;
    ensure!(!repository.path("copy.dfs-restore").exists());
    repository.offline(4, "restore", &line)?;
    site.finish()
}

#[test]
fn local_restore_inherits_no_acl() -> Result<()> {
    let repository = TestRepository::new()?;
    let site = start_with_data(Cluster::builder())?;
    run(
        &site.data(),
        "mkdir sub; echo secret > sub/f; mkfifo pipe; chmod 640 sub/f pipe",
    )?;
    repository.create(&site)?;
    let shared = repository.path("shared");
    fs::create_dir(&shared)?;
    run(&shared, "setfacl -m d:u:1234:rwx .")?;
    for (name, only) in [
        ("all", ""),
        ("file", "--only sub/f"),
        ("pipe", "--only pipe"),
    ] {
        let options = format!("--to-local {} {only}", shared.join(name).display());
        repository.offline(0, "restore", &options)?;
    }
    let acls = run(&shared, "getfacl --recursive --skip-base *")?;
    ensure!(acls.is_empty(), "{acls}");
    site.finish()
}

#[test]
fn safe_mode_allows_rescue_and_deletes_nothing() -> Result<()> {
    let repository = TestRepository::new()?;
    let source = start_with_data(Cluster::builder().faults())?;
    let target = Site::start(Cluster::builder())?;
    let cluster = source.cluster();
    run(&source.data(), "echo precious > f; mkdir ../plain")?;
    source.mirror_to(&target, "mirror token /data", "")?;
    source.sync()?;
    repository.create(&source)?;
    let snapshots = column(cluster, "snapshot list /data", "name")?;
    run(&source.data(), "rm f")?;

    for line in [
        "safe-mode enter",
        "mirror pause /data",
        "mirror verify /data",
        "snapshot create /data now",
        "snapshot create /plain first",
        "quota set /data --bytes 1G",
        &repository.create_line(),
    ] {
        dfsctl(cluster, 0, line)?;
    }
    ensure!(repository.ids()?.len() == 2);
    let remaining = column(cluster, "snapshot list /data", "name")?;
    ensure!(
        (0..2).all(|index| remaining[index] == snapshots[index]),
        "{remaining}"
    );
    for line in [
        "snapshot delete /data now --yes",
        "mirror resume /data",
        "mirror sync /data",
    ] {
        let refused = cluster.dfsctl(&line.split(' ').collect::<Vec<_>>())?;
        ensure!(
            refused.code != 0 && refused.stderr.contains("safe mode"),
            "{line}: {refused:?}"
        );
    }
    let client = cluster.credentials_file("client").display().to_string();
    let planted = cluster.dfsctl(&["--credentials", &client, "trash", "restore", "/data/f"])?;
    ensure!(
        planted.code != 0 && planted.stderr.contains("safe mode"),
        "{planted:?}"
    );
    dfsctl(cluster, 0, "trash restore /data/f")?;
    ensure!(fs::read(source.data().join("f"))? == b"precious\n");

    for line in [
        "safe-mode leave",
        "mirror resume /data",
        "safe-mode enter",
        "safe-mode leave",
    ] {
        dfsctl(cluster, 0, line)?;
    }
    ensure!(column(cluster, "mirror list", "state")?[0] == "paused");

    // A refused promotion leaves the mirror intact.
    dfsctl(target.cluster(), 0, "safe-mode enter")?;
    let refused = target.cluster().dfsctl(&["mirror", "promote", "/data"])?;
    ensure!(
        refused.code != 0 && refused.stderr.contains("safe mode"),
        "{refused:?}"
    );
    dfsctl(target.cluster(), 0, "safe-mode leave")?;
    dfsctl(cluster, 0, "mirror resume /data")?;
    source.sync()?;
    source.finish()?;
    target.finish()
}

#[test]
fn snapshot_and_backup_are_restored_in_safe_mode() -> Result<()> {
    let repository = TestRepository::new()?;
    let site = start_with_data(Cluster::builder().faults())?;
    let cluster = site.cluster();
    let data = site.data();
    run(&data, "mkdir dir; echo precious > dir/f; echo other > g")?;
    repository.create(&site)?;
    dfsctl(cluster, 0, "snapshot create /data good")?;
    let good = describe_tree(&data)?;
    run(&data, "echo encrypted > dir/f; rm g; touch ransom-note")?;

    dfsctl(cluster, 0, "safe-mode enter")?;
    dfsctl(cluster, 0, &repository.restore_line("--to /whole"))?;
    ensure_tree(&data.join("../whole"), &good)?;
    dfsctl(
        cluster,
        0,
        &repository.restore_line("--only dir/f --to /part"),
    )?;
    ensure!(fs::read(data.join("../part"))? == b"precious\n");
    dfsctl(cluster, 0, "snapshot restore /data good --yes")?;
    ensure!(files::names(&data)? == ["dir", "g"]);
    ensure!(fs::read(data.join("dir/f"))? == b"precious\n");
    // Nobody else can write meanwhile.
    ensure!(files::errno(fs::remove_file(data.join("g"))) == libc::EROFS);
    ensure!(cluster.dfsctl(&["rm", "/data/g"])?.code != 0);
    ensure!(
        cluster
            .dfsctl(&["snapshot", "delete", "/data", "good", "--yes"])?
            .code
            != 0
    );
    site.finish()
}

/// Returns a command that may fail, on paths of up to three of the same few names.
fn random_command(rng: &mut Rng) -> String {
    let mut path = || {
        let depth = 1 + rng.below(3);
        let names: Vec<_> = (0..depth)
            .map(|_| ["a", "b", "c"][rng.below(3) as usize])
            .collect();
        names.join("/")
    };
    let [one, other] = [path(), path()];
    let size = [1, 5000, 70_000, 1_500_000][rng.below(4) as usize];
    let offset = rng.below(2 * size);
    match rng.below(14) {
        0 | 1 => format!("mkdir -p {one}"),
        2 | 3 => format!(
            "head -c {size} /dev/urandom | dd of={one} bs=1M conv=notrunc oflag=seek_bytes seek={offset}"
        ),
        4 => format!(
            "truncate -s {} {one} && truncate -s {size} {one}",
            offset / 4
        ),
        5 | 6 => format!("mv -T {one} {other}"),
        7 => format!("mv -T {one} cycle && mv -T {other} {one}; mv -T cycle {other}"),
        8 => format!("ln -T {one} {other}"),
        9 => format!("cp -T --reflink=auto {one} {other}"),
        10 => format!("rm -r {one}"),
        11 => format!("fallocate -p -o {offset} -l {size} {one}"),
        12 => format!("setfacl -m u:{offset}:r {one}"),
        _ => format!("touch -d @{offset} {one} && chown {size} {one}"),
    }
}

/// Kills the senders at a random time, or else the leader of the site `victim`.
fn kill_during_transfers(
    sites: &mut [Site; 2],
    victim: Option<usize>,
    repository: &TestRepository,
    rng: &mut Rng,
) -> Result<()> {
    let lines = ["mirror sync /data".to_owned(), repository.create_line()];
    let senders = lines.iter().map(|line| sites[0].process("sender", line));
    let mut senders = senders.collect::<Result<Vec<_>>>()?;
    senders.iter_mut().try_for_each(Process::start)?;
    std::thread::sleep(std::time::Duration::from_millis(rng.below(300)));
    match victim.map(|index| sites[index].cluster_mut()) {
        Some(cluster) => {
            cluster.kill("meta-1")?;
            cluster.start("meta-1")?;
            cluster.wait_alive(3)?;
        }
        None => senders.iter_mut().try_for_each(Process::kill)?,
    }
    for sender in senders.iter_mut().filter(|sender| sender.pid().is_some()) {
        sender.wait_exit()?;
    }
    Ok(())
}

/// Cuts the link to the target at a random byte of a transfer, until the sender has given up.
fn cut_link_during_transfer([source, target]: &[Site; 2], rng: &mut Rng) -> Result<()> {
    let before = describe_tree(&target.data())?;
    // More than the pages that are stored at a time, so that the cut follows a complete one.
    let bulk = source.data().join("bulk");
    files::write_noise(&bulk, 1, 40 * MIB)?;
    let network = target.cluster().network()?;
    network.cut_hub_after(32 * MIB + rng.below(8 * MIB))?;
    let failed = source
        .cluster()
        .dfsctl(&["--deadline", "2s", "mirror", "sync", "/data"])?;
    ensure!(
        failed.code != 0 && failed.stderr.contains("on the target"),
        "{failed:?}"
    );
    ensure_tree(&target.data(), &before)?;
    network.reconnect_hub()?;
    ensure!(column(target.cluster(), "mirror list", "state")?[0] == "receiving");
    source.sync_and_compare(target)?;
    Ok(fs::remove_file(bulk)?)
}

/// Each round changes the tree, interrupts the transfers at a random point, and transfers again.
#[test]
fn mirror_and_backup_equal_the_source_after_random_histories() -> Result<()> {
    let seed = u64::from(std::process::id());
    println!("seed {seed}");
    let mut rng = Rng::new(seed, 0);
    let repository = TestRepository::new()?;
    // The source runs on the hub of the target's network, whose link can be cut.
    let target = Site::start(with_faults().network_namespaces_for_mounts(1))?;
    target.cluster().network()?.enter_hub()?;
    let mut sites = [start_with_data(with_faults())?, target];
    sites[0].mirror_to(&sites[1], "mirror token /data --keep 2", "")?;
    repository.create(&sites[0])?;
    for round in 0..scaled(5, 40) {
        let commands: Vec<_> = (0..40)
            .map(|_| format!("({}) 2>/dev/null || true", random_command(&mut rng)))
            .collect();
        run(&sites[0].data(), &commands.join("\n"))?;

        match round % 4 {
            0 => kill_during_transfers(&mut sites, None, &repository, &mut rng)?,
            1 => kill_during_transfers(&mut sites, Some(0), &repository, &mut rng)?,
            2 => kill_during_transfers(&mut sites, Some(1), &repository, &mut rng)?,
            _ => cut_link_during_transfer(&sites, &mut rng).context("the cut link")?,
        }

        let [source, target] = &sites;
        let expected = describe_tree(&source.data())?;
        source.sync()?;
        ensure_tree(&target.data(), &expected).context("the mirror")?;
        repository.create(source)?;
        repository.offline(0, "prune", "--keep 2 --yes")?;
        ensure_local_copy(&repository.restore_locally("")?, &source.data())
            .context("the local restore")?;
        dfsctl(
            target.cluster(),
            0,
            &repository.restore_line(&format!("--to /round-{round}")),
        )?;
        ensure_tree(&target.data().join(format!("../round-{round}")), &expected)
            .context("the restore")?;
    }
    sites.into_iter().try_for_each(Site::finish)
}

#[test]
#[ignore = "slow"]
fn destroyed_cluster_is_restored_from_minio() -> Result<()> {
    require::programs(&["minio", "curl"])?;
    let dir = tempfile::tempdir()?;
    let address = format!("{}:9000", dfs_tests::network::unique_loopback_address());
    let drive = dir.path().join("drive");
    // A directory of the drive is a bucket.
    fs::create_dir_all(drive.join("backups"))?;
    let variables = |pairs: &[(&str, &str)]| {
        pairs
            .iter()
            .map(|&(name, value)| (name.to_owned(), value.to_owned()))
            .collect()
    };
    let mut minio = Process::new(
        "minio",
        "minio".into(),
        [
            "server",
            "--address",
            &address,
            &drive.display().to_string(),
        ]
        .map(str::to_owned)
        .into(),
        variables(&[
            ("HOME", &dir.path().display().to_string()),
            ("MINIO_CI_CD", "1"),
            ("MINIO_BROWSER", "off"),
            ("MINIO_UPDATE", "off"),
            ("MINIO_ROOT_USER", "tester"),
            ("MINIO_ROOT_PASSWORD", "tester-secret"),
        ]),
        dir.path().join("minio.log"),
    );
    minio.start()?;
    let health = format!("http://{address}/minio/health/cluster");
    wait::until("MinIO serves", || {
        files::run("curl", &["--fail", "--noproxy", "*", &health]).is_ok()
    })?;
    let endpoint = format!("http://{address}");
    let environment: Vec<(String, String)> = variables(&[
        ("AWS_ENDPOINT_URL", &endpoint),
        ("AWS_ACCESS_KEY_ID", "tester"),
        ("AWS_SECRET_ACCESS_KEY", "tester-secret"),
        (
            "DFS_BACKUP_KEY_FILE",
            &dir.path().join("key").display().to_string(),
        ),
    ]);
    let backup = |site: &Site, line: &str| -> Result<()> {
        let mut command = site.cluster().admin_command(&bins::path("dfsctl")?)?;
        command.envs(environment.clone()).args([
            "--meta",
            &site.cluster().meta_addresses(),
            "backup",
        ]);
        let output = program::output(command.args(line.split(' ')))?;
        ensure!(output.code == 0, "{line}: {output:?}");
        Ok(())
    };

    let site = start_with_data(Cluster::builder())?;
    create_sample_tree(&site)?;
    backup(&site, "create /data --to s3://backups/site")?;
    change_sample_tree(&site.data())?;
    // The worker has none of the variables.
    backup(&site, "schedule /data --to s3://backups/site --keep 1")?;
    let first = column(site.cluster(), "backup status", "complete_ns")?;
    let mut worker = site.process("worker", "worker")?;
    worker.start()?;
    wait::until("the worker has made a backup", || {
        dfsctl_json(site.cluster(), "backup status").is_ok_and(|status| {
            status[0]["complete_ns"] != first[0] && status[0]["state"] == "idle"
        })
    })?;
    worker.stop()?;
    let expected = describe_tree(&site.data())?;
    site.finish()?;

    let rebuilt = Site::start(Cluster::builder())?;
    backup(&rebuilt, "verify s3://backups/site")?;
    for (url, secret, sentence) in [
        (
            "s3://absent/site",
            "tester-secret",
            "its bucket does not exist",
        ),
        ("s3://backups/site", "wrong", "check AWS_SECRET_ACCESS_KEY"),
    ] {
        let mut command = std::process::Command::new(bins::path("dfsctl")?);
        command
            .envs(environment.clone())
            .env("AWS_SECRET_ACCESS_KEY", secret);
        let error = program::output(command.args(["backup", "list", url]))?.stderr;
        ensure!(error.contains(sentence) && !error.contains('<'), "{error}");
    }
    backup(&rebuilt, "restore s3://backups/site --to /data")?;
    ensure_tree(&rebuilt.data(), &expected)?;
    minio.kill()?;
    rebuilt.finish()
}

#[test]
fn commands_of_the_disaster_recovery_page_work() -> Result<()> {
    let page = fs::read_to_string(bins::repository().join("docs/operations/disaster-recovery.md"))?;
    let dir = tempfile::tempdir()?;
    let page = page.replace("s3://", &format!("file://{}/", dir.path().display()));
    let [first, second] = [
        start_with_data(Cluster::builder())?,
        Site::start(Cluster::builder())?,
    ];
    run(
        &first.data(),
        "mkdir -p reports/2026; echo balance > reports/2026/december",
    )?;
    let expected = describe_tree(&first.data())?;
    for block in page.split("```sh\n").skip(1) {
        let (script, _) = block.split_once("```").context("the end of the block")?;
        let options = |site: &Site| {
            format!(
                "--meta {} {}",
                site.cluster().meta_addresses(),
                site.cluster().credentials_option("admin")
            )
        };
        let options = match script.lines().next() {
            Some("# On site A") => options(&first),
            Some("# On site B") => options(&second),
            _ => String::new(),
        };
        let program = bins::path("dfsctl")?;
        run(
            dir.path(),
            &format!(
                "dfsctl() {{ {} {options} \"$@\"; }}\n{script}",
                program.display()
            ),
        )?;
    }
    ensure_tree(&second.data(), &expected)?;
    ensure_tree(&second.data().join("../restored"), &expected)?;
    ensure_local_copy(&dir.path().join("data"), &first.data())?;
    ensure_tree(&first.data(), &expected)?;
    ensure!(fs::read(second.data().join("../tmp/2026/december"))? == b"balance\n");
    first.finish()?;
    second.finish()
}

#[test]
fn restore_keeps_exemptions_from_expiry() -> Result<()> {
    let site = Site::start(Cluster::builder())?;
    let cluster = site.cluster();
    let repository = TestRepository::new()?;
    fs::create_dir_all(site.data().join("team/keep"))?;
    dfsctl(cluster, 0, "policy set /data/team/keep --expire-after off")?;
    repository.create(&site)?;

    dfsctl(cluster, 0, "mkdir /scratch")?;
    dfsctl(cluster, 0, "policy set /scratch --expire-after 1d")?;
    for options in ["--to /scratch/whole", "--only team --to /scratch/part"] {
        dfsctl(cluster, 0, &repository.restore_line(options))?;
    }
    for path in ["/scratch/whole/team/keep", "/scratch/part/keep"] {
        ensure!(expiry_of(&site, path)? == (Some(0), false));
    }
    // The confirmation leaves the time inherited.
    ensure!(expiry_of(&site, "/scratch/whole")? == (None, true));
    dfsctl(cluster, 0, "policy set /scratch/whole --expire-after 1d")?;
    ensure!(expiry_of(&site, "/scratch/whole")? == (None, false));
    // The files of the part belong to `/scratch`, and have their old ages too.
    ensure!(expiry_of(&site, "/scratch")? == (Some(86_400), true));
    dfsctl(cluster, 0, "policy set /scratch --expire-after 1d")?;
    ensure!(expiry_of(&site, "/scratch")? == (Some(86_400), false));
    site.finish()
}
