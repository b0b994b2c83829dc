//! Crash points of the clients, and of the leader when it responds to them.

use std::{
    fs, io::Write as _, os::unix::process::ExitStatusExt as _, path::PathBuf, process::Stdio,
    thread,
};

use anyhow::{Context, Result, ensure};
use dfs_tests::{Cluster, Output, bins, cluster, crash, files, process, require, wait};

use super::{CrashFixture, builder, content, name};

#[test]
fn mount_crash_leaves_the_last_commit_of_a_new_file() -> Result<()> {
    let mut case = CrashFixture::start(builder())?;
    case.write_many(2)?;
    // The first commit creates the file, and the second one has its data.
    let whole = content(5);
    for (number, point, left) in [
        (2, "create-acknowledged", None),
        (3, "commit-acknowledged", Some(&[][..])),
        (4, "commit-chunks-stored:2", Some(&[][..])),
        (5, "commit-acknowledged:2", Some(&whole[..])),
    ] {
        case.mount.arm(point)?;
        let path = case.mount.join(name(number));
        ensure!(
            files::write(&path, &content(number)).is_err(),
            "{point}: the write must fail when the mount crashes"
        );
        case.mount.await_crash(point)?;
        let found = path.try_exists()?.then(|| fs::read(&path)).transpose()?;
        ensure!(
            found.as_deref() == left,
            "{point}: the file has {:?} bytes",
            found.map(|bytes| bytes.len())
        );
    }
    case.acknowledged.push(5);
    case.finish()
}

#[test]
fn mount_crash_leaves_complete_file_or_none() -> Result<()> {
    let mut cluster = builder().start()?;
    let mount = cluster.mount_with("visibility=commit")?;
    let mut case = CrashFixture::with_mount(cluster, mount)?;
    case.write_many(2)?;
    // The chunk is stored but never committed, so it is deleted. The leader dies during the
    // deletion too.
    case.cluster.arm("meta-1", "orphan-delete-scheduled")?;
    case.cluster.wait_alive(3)?;
    for point in ["create-acknowledged", "commit-chunks-stored"] {
        case.mount.arm(point)?;
        let number = case.next_file_number;
        case.next_file_number += 1;
        ensure!(
            files::write(&case.mount.join(name(number)), &content(number)).is_err(),
            "{point}: its mount was gone"
        );
        case.mount.await_crash(point)?;
        ensure!(
            !case.mount.join(name(number)).exists(),
            "{point}: a file that was never committed"
        );
    }
    case.restart_after_crash("meta-1", "orphan-delete-scheduled")?;
    case.mount.arm("commit-acknowledged")?;
    let number = case.next_file_number;
    case.next_file_number += 1;
    ensure!(
        files::write(&case.mount.join(name(number)), &content(number)).is_err(),
        "the write must fail when the mount crashes"
    );
    case.mount.await_crash("commit-acknowledged")?;
    // The writer received no response, but the file was committed, so it must exist.
    case.acknowledged.push(number);
    case.finish()
}

#[test]
fn background_commit_is_atomic_across_mount_crash() -> Result<()> {
    let mut cluster = builder().start()?;
    let mut crashing_mount = cluster.mount_with("commit_interval=1s")?;
    let other = cluster.mount()?;
    files::write(&other.join("log"), b"old ")?;
    for (point, left) in [
        ("commit-chunks-stored", "old "),
        ("commit-acknowledged", "old new "),
    ] {
        crashing_mount.arm(point)?;
        let mut log = fs::File::options()
            .append(true)
            .open(crashing_mount.join("log"))?;
        log.write_all(b"new ")?;
        crashing_mount.await_crash(point)?;
        drop(log);
        wait::within(point, wait::SEEN_WITHIN, || {
            fs::read_to_string(other.join("log")).is_ok_and(|text| text == left)
        })?;
    }
    cluster.finish([other])
}

#[test]
fn staged_clone_is_collected_after_mount_crash() -> Result<()> {
    let mut case = CrashFixture::start(builder())?;
    case.write_many(2)?;
    case.mount.arm("commit-staged")?;
    let copy = case.mount.join("copy");
    ensure!(
        fs::copy(case.mount.join(name(1)), &copy).is_err(),
        "the copy must fail when the mount crashes"
    );
    case.mount.await_crash("commit-staged")?;
    ensure!(fs::read(&copy)?.is_empty(), "data that was never committed");
    // Only the staging inode refers to the chunk now.
    case.remove()?;
    case.finish()
}

#[test]
fn lost_response_is_replayed() -> Result<()> {
    require::root()?;
    let mut case = CrashFixture::start(builder())?;
    // A mount leases inode numbers at its first create.
    case.cluster.arm("meta-1", "inodes-leased")?;
    case.under_load(|cluster| cluster.await_crash("meta-1", "inodes-leased"))?;
    // Below a default ACL, the mount reserves no name locally.
    files::sh("setfacl -d -m o::r \"$1\"", &[case.mount.path()])?;
    // Files are created with O_EXCL, so a request that took effect twice would fail. Each file
    // takes two commits, so one of the last two points hits a creation and the other one its data.
    for point in ["name-reserved:3", "commit-applied:3", "commit-applied:4"] {
        case.crash_under_load("meta-1", point)?;
    }
    case.finish()
}

#[test]
fn trash_restore_is_idempotent_after_lost_response() -> Result<()> {
    let mut case = CrashFixture::start(builder().meta_flag("--trash-retention", "1h"))?;
    case.write_many(2)?;
    let number = *case.acknowledged.last().context("a file")?;
    fs::remove_file(case.mount.join(name(number)))?;
    case.cluster.arm("meta-1", "restore-applied")?;
    case.cluster.wait_alive(3)?;
    let addresses = case.cluster.meta_addresses();
    let admin = case.cluster.credentials_option("admin");
    let path = format!("/{}", name(number));
    let response = thread::scope(|scope| -> Result<Output> {
        let restoring = scope
            .spawn(|| cluster::dfsctl(&["--meta", &addresses, &admin, "trash", "restore", &path]));
        case.cluster.await_crash("meta-1", "restore-applied")?;
        restoring.join().expect("does not panic")
    })?;
    ensure!(response.code == 0, "{response:?}");
    case.finish()
}

/// An upload by `dfsctl` of a file with several chunks.
struct Upload {
    source: PathBuf,
    manifests: PathBuf,
    sha256: String,
}

impl Upload {
    fn new(cluster: &Cluster) -> Result<Self> {
        let dir = cluster.scratch()?;
        let source = dir.join("big");
        let sha256 = files::write_noise(&source, 5, 5 << 20)?;
        Ok(Self {
            source,
            manifests: dir.join("manifests"),
            sha256,
        })
    }

    fn args(&self, cluster: &Cluster) -> Vec<String> {
        let words = [
            format!("--meta={}", cluster.meta_addresses()),
            cluster.credentials_option("admin"),
            "--json".to_owned(),
            "--parallel-uploads=1".to_owned(),
            format!("--manifest-dir={}", self.manifests.display()),
            "upload".to_owned(),
            format!("--file={}", self.source.display()),
            "--name=/big".to_owned(),
            "--resume".to_owned(),
        ];
        words.to_vec()
    }

    /// Runs until it dies at `point`.
    fn run_until_crash_at(&self, cluster: &Cluster, point: &str) -> Result<()> {
        run_dfsctl_until_crash(&self.args(cluster), point)
    }

    /// Resumes the upload and returns the number of chunks that were not sent again.
    fn resume(&self, cluster: &Cluster) -> Result<u64> {
        self.verify_upload(cluster, &dfsctl(&self.args(cluster))?)
    }

    /// Checks the file that `dfsctl` reports as uploaded, and returns the number of chunks that
    /// were not sent again.
    fn verify_upload(&self, cluster: &Cluster, output: &Output) -> Result<u64> {
        ensure!(output.code == 0, "{output:?}");
        let done: serde_json::Value = serde_json::from_str(&output.stdout)?;
        let out = cluster.scratch()?.join("out");
        cluster.dfsctl_ok(&[
            "download",
            "--name",
            "/big",
            "--out",
            &out.display().to_string(),
        ])?;
        ensure!(
            files::sha256(&out)? == self.sha256,
            "the downloaded content differs"
        );
        fs::remove_file(out)?;
        ensure!(
            fs::read_dir(&self.manifests)?.next().is_none(),
            "the manifest was not deleted"
        );
        done["reused_chunks"]
            .as_u64()
            .with_context(|| done.to_string())
    }
}

fn dfsctl(args: &[String]) -> Result<Output> {
    cluster::dfsctl(&args.iter().map(String::as_str).collect::<Vec<_>>())
}

/// Runs `dfsctl` until it dies at `point`.
fn run_dfsctl_until_crash(args: &[String], point: &str) -> Result<()> {
    let mut dfsctl = process::command(&bins::path("dfsctl")?);
    let output = dfsctl
        .args(args)
        .env(crash::VARIABLE, point)
        .stdin(Stdio::null())
        .output()?;
    ensure!(output.status.signal().is_some(), "{point}: {output:?}");
    crash::ensure_crashed_at(
        output.status,
        point,
        &String::from_utf8_lossy(&output.stderr),
    )
}

#[test]
fn upload_resumes_after_each_crash_point() -> Result<()> {
    let mut case = CrashFixture::start(builder().meta_flag("--chunk-size", "1M"))?;
    let upload = Upload::new(&case.cluster)?;
    // At the first crash point, the second chunk is stored but not recorded, so only the first one
    // is reused.
    for (point, reused) in [
        ("upload-stored:2", 1),
        ("upload-recorded:2", 2),
        ("upload-committed", 5),
    ] {
        upload.run_until_crash_at(&case.cluster, point)?;
        let again = upload.resume(&case.cluster)?;
        ensure!(
            again == reused,
            "{point}: {again} chunks were not sent again"
        );
        case.cluster.dfsctl_ok(&["rm", "/big"])?;
    }
    case.write_many(2)?;
    case.finish()
}

#[test]
fn upload_resumes_after_leader_crash() -> Result<()> {
    let builder = Cluster::builder().faults().meta_flag("--chunk-size", "1M");
    let mut cluster = builder.start()?;
    let upload = Upload::new(&cluster)?;
    upload.run_until_crash_at(&cluster, "upload-stored:2")?;
    cluster.arm("meta-1", "commit-applied")?;
    cluster.wait_alive(3)?;
    let args = upload.args(&cluster);
    let output = thread::scope(|scope| -> Result<Output> {
        let resuming = scope.spawn(|| dfsctl(&args));
        cluster.await_crash("meta-1", "commit-applied")?;
        resuming.join().expect("does not panic")
    })?;
    let reused = upload.verify_upload(&cluster, &output)?;
    ensure!(reused == 1, "{reused} chunks were not sent again");
    cluster.wait_alive(3)?;
    cluster.finish([])
}

#[test]
fn backup_file_is_atomic() -> Result<()> {
    let mut case = CrashFixture::start(builder())?;
    case.write_many(2)?;
    let file = case.cluster.scratch()?.join("backup");
    let backup_path = file.display().to_string();
    let args = [
        "--meta",
        &case.cluster.meta_addresses(),
        &case.cluster.credentials_option("admin"),
        "meta",
        "backup",
        &backup_path,
    ]
    .map(str::to_owned);
    run_dfsctl_until_crash(&args, "backup-written")?;
    ensure!(!file.exists(), "an incomplete backup has its final name");
    case.cluster.dfsctl_ok(&["meta", "backup", &backup_path])?;
    let verified = cluster::dfsctl(&["meta", "backup", "--verify", &backup_path])?;
    ensure!(verified.code == 0, "{verified:?}");
    ensure!(
        fs::read_dir(case.cluster.scratch()?)?.count() == 1,
        "the temporary file was left"
    );
    case.cluster.wait_healthy()?;
    case.finish()
}
