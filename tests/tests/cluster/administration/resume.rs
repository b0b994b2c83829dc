//! Interrupted uploads that are resumed: only missing data is sent, and only valid data is reused.

use std::{
    fs,
    io::Write as _,
    os::unix::fs::{FileExt as _, MetadataExt as _},
    path::{Path, PathBuf},
    process::Stdio,
};

use anyhow::{Context, Result, ensure};
use dfs_tests::{Builder, Cluster, Output, bins, cluster, crash, files, process, wait};
use serde_json::Value;

/// Chunk size of the clusters, in bytes.
const CHUNK: usize = 1 << 20;
/// Number of chunks of the uploaded file.
const CHUNKS: u64 = 40;
/// Most chunks that may have been sent but not recorded when the client is killed. Uploads send one
/// chunk at a time.
const IN_FLIGHT: u64 = 1;

fn builder() -> Builder {
    Cluster::builder().meta_flag("--chunk-size", &CHUNK.to_string())
}

/// An upload of a file to `/big`, which can be interrupted.
struct UploadFixture {
    source: PathBuf,
    manifests: PathBuf,
    sha256: String,
}

impl UploadFixture {
    fn new(cluster: &Cluster) -> Result<Self> {
        let dir = cluster.scratch()?;
        let source = dir.join("big");
        let sha256 = files::write_noise(&source, 5, CHUNKS * CHUNK as u64)?;
        Ok(Self {
            source,
            manifests: dir.join("manifests"),
            sha256,
        })
    }

    fn args(&self, cluster: &Cluster, resume: bool) -> Vec<String> {
        let words = [
            "--meta".to_owned(),
            cluster.meta_addresses(),
            cluster.credentials_option("admin"),
            "--json".to_owned(),
            "--parallel-uploads=1".to_owned(),
            format!("--manifest-dir={}", self.manifests.display()),
            "upload".to_owned(),
            format!("--file={}", self.source.display()),
            "--name=/big".to_owned(),
        ];
        words
            .into_iter()
            .chain(resume.then(|| "--resume".to_owned()))
            .collect()
    }

    /// Number of lines of the manifest after its header.
    fn manifest_entries(&self) -> usize {
        let text = self
            .manifest()
            .and_then(|path| Ok(fs::read_to_string(path)?))
            .unwrap_or_default();
        text.lines().count().saturating_sub(1)
    }

    fn manifest(&self) -> Result<PathBuf> {
        let entry = fs::read_dir(&self.manifests)?.find(|entry| {
            entry.as_ref().is_ok_and(|entry| {
                entry
                    .path()
                    .extension()
                    .is_some_and(|extension| extension == "json")
            })
        });
        Ok(entry.context("no manifest")??.path())
    }

    /// Starts the upload, which dies midway: its last chunk is stored but not recorded. Returns the
    /// number of recorded chunks.
    fn run_until_crash(&self, cluster: &Cluster) -> Result<u64> {
        let point = "upload-stored:21";
        let mut upload = process::command(&bins::path("dfsctl")?);
        let output = upload
            .args(self.args(cluster, false))
            .env(crash::VARIABLE, point)
            .output()?;
        crash::ensure_crashed_at(
            output.status,
            point,
            &String::from_utf8_lossy(&output.stderr),
        )?;
        let manifest_entries = self.manifest_entries() as u64;
        ensure!(
            manifest_entries == 20,
            "{manifest_entries} chunks were recorded"
        );
        Ok(manifest_entries)
    }

    fn resume(&self, cluster: &Cluster) -> Result<Output> {
        let args = self.args(cluster, true);
        cluster::dfsctl(&args.iter().map(String::as_str).collect::<Vec<_>>())
    }

    /// Resumes the upload, which must succeed.
    fn resume_ok(&self, cluster: &Cluster) -> Result<Value> {
        let output = self.resume(cluster)?;
        ensure!(output.code == 0, "{output:?}");
        serde_json::from_str(&output.stdout).with_context(|| format!("{output:?}"))
    }

    fn check(&self, cluster: &Cluster, sha256: &str) -> Result<()> {
        let out = cluster.scratch()?.join("out");
        cluster.dfsctl_ok(&[
            "download",
            "--name",
            "/big",
            "--out",
            &out.display().to_string(),
        ])?;
        ensure!(
            files::sha256(&out)? == sha256,
            "the downloaded content differs"
        );
        ensure!(self.manifest().is_err(), "the manifest was not deleted");
        Ok(())
    }
}

/// Total size of the chunk files of all nodes, whether or not a file references them.
fn stored(cluster: &Cluster) -> Result<u64> {
    fn walk(dir: &Path) -> Result<u64> {
        let mut bytes = 0;
        for entry in fs::read_dir(dir)? {
            let entry = entry?;
            bytes += if entry.file_type()?.is_dir() {
                walk(&entry.path())?
            } else {
                entry.metadata()?.size()
            };
        }
        Ok(bytes)
    }
    let nodes = ["storage-1", "storage-2", "storage-3"];
    nodes
        .iter()
        .map(|name| walk(&cluster.data_dir(name).join("chunks")))
        .sum()
}

/// Checks that the nodes stored no more than the file and the chunks in flight when the client was
/// killed.
fn ensure_no_duplicates(cluster: &Cluster) -> Result<()> {
    let replicas = stored(cluster)? / CHUNK as u64;
    let replicas_max = 3 * (CHUNKS + IN_FLIGHT) + 2;
    ensure!(
        replicas <= replicas_max,
        "{replicas} replicas on the disks, expected at most {replicas_max}"
    );
    Ok(())
}

#[test]
fn resumed_upload_sends_only_missing_chunks() -> Result<()> {
    let cluster = builder().start()?;
    let case = UploadFixture::new(&cluster)?;
    let manifest_entries = case.run_until_crash(&cluster)?;
    let summary = case.resume_ok(&cluster)?;
    ensure!(
        summary["reused_chunks"] == manifest_entries,
        "{manifest_entries} were noted: {summary}"
    );
    ensure!(
        summary["sent_chunks"] == CHUNKS - manifest_entries,
        "{summary}"
    );
    ensure!(summary["warnings"] == serde_json::json!([]), "{summary}");
    ensure_no_duplicates(&cluster)?;
    case.check(&cluster, &case.sha256)?;
    cluster.finish([])
}

#[test]
fn upload_resumes_after_session_expiry() -> Result<()> {
    let cluster = builder().meta_flag("--session-lease", "10s").start()?;
    let case = UploadFixture::new(&cluster)?;
    let manifest_entries = case.run_until_crash(&cluster)?;
    wait::until("the session ends", || {
        cluster
            .status()
            .is_ok_and(|status| status["files_being_written"] == 0 && status["sessions"] == 0)
    })?;
    let summary = case.resume_ok(&cluster)?;
    ensure!(
        summary["reused_chunks"] == manifest_entries,
        "{manifest_entries} were noted: {summary}"
    );
    ensure_no_duplicates(&cluster)?;
    case.check(&cluster, &case.sha256)?;
    cluster.finish([])
}

#[test]
fn upload_resumes_after_failover_and_full_restart() -> Result<()> {
    let mut cluster = builder().metas(3).faults().start()?;
    let case = UploadFixture::new(&cluster)?;
    let manifest_entries = case.run_until_crash(&cluster)?;
    let leader = cluster.leader()?;
    cluster.kill(&leader)?;
    wait::until("a new leader is elected", || {
        cluster.leader().is_ok_and(|new| new != leader)
    })?;
    for name in ["meta-1", "meta-2", "meta-3"]
        .into_iter()
        .filter(|name| *name != leader)
    {
        cluster.kill(name)?;
    }
    cluster.start_all()?;
    let summary = case.resume_ok(&cluster)?;
    ensure!(
        summary["reused_chunks"] == manifest_entries,
        "{manifest_entries} were noted: {summary}"
    );
    ensure_no_duplicates(&cluster)?;
    case.check(&cluster, &case.sha256)?;
    cluster.finish([])
}

#[test]
fn upload_commits_despite_concurrent_unlink_or_replace() -> Result<()> {
    let mut cluster = builder().start()?;
    let mount = cluster.mount()?;
    files::write(&mount.join("big"), b"old")?;
    for is_replaced in [false, true] {
        let case = UploadFixture::new(&cluster)?;
        let mut upload = process::command(&bins::path("dfsctl")?);
        let upload = upload
            .args(case.args(&cluster, false))
            .stdout(Stdio::piped())
            .spawn()?;
        wait::until("a part is stored", || case.manifest_entries() > 0)?;
        process::send(upload.id(), libc::SIGSTOP)?;
        // The manifest is deleted at the end.
        let manifest_entries = case.manifest_entries() as u64;
        let changed = if is_replaced {
            files::write(&mount.join("new"), b"new")
                .and_then(|()| fs::rename(mount.join("new"), mount.join("big")))
        } else {
            fs::remove_file(mount.join("big"))
        };
        process::send(upload.id(), libc::SIGCONT)?;
        changed?;
        ensure!(
            (1..CHUNKS).contains(&manifest_entries),
            "the upload finished before it was paused"
        );
        let output = upload.wait_with_output()?;
        let summary: Value = serde_json::from_slice(&output.stdout)?;
        ensure!(
            output.status.success() && summary["warnings"] == serde_json::json!([]),
            "{summary}"
        );
        ensure!(summary["sent_chunks"] == CHUNKS, "{summary}");
        case.check(&cluster, &case.sha256)?;
    }
    cluster.finish([mount])
}

#[test]
fn changed_source_is_reported_and_resent() -> Result<()> {
    let cluster = builder().start()?;
    let case = UploadFixture::new(&cluster)?;
    let manifest_entries = case.run_until_crash(&cluster)?;
    // Changes the first chunk and extends the file.
    let mut file = fs::OpenOptions::new()
        .write(true)
        .append(false)
        .open(&case.source)?;
    file.write_all_at(&[0x5a; 7], 1000)?;
    std::io::Seek::seek(&mut file, std::io::SeekFrom::End(0))?;
    file.write_all(b"tail")?;
    drop(file);
    let summary = case.resume_ok(&cluster)?;
    let warnings = summary["warnings"].to_string();
    ensure!(
        warnings.contains("changed since the interrupted upload"),
        "{warnings}"
    );
    ensure!(
        warnings.contains("1 chunk of") && warnings.contains("changed since the previous upload"),
        "{warnings}"
    );
    ensure!(
        summary["reused_chunks"] == manifest_entries - 1,
        "{summary}"
    );
    case.check(&cluster, &files::sha256(&case.source)?)?;
    cluster.finish([])
}

#[test]
fn source_change_is_detected_despite_same_mtime() -> Result<()> {
    let cluster = builder().start()?;
    let case = UploadFixture::new(&cluster)?;
    let manifest_entries = case.run_until_crash(&cluster)?;
    let before = fs::metadata(&case.source)?.modified()?;
    let file = fs::OpenOptions::new().write(true).open(&case.source)?;
    file.write_all_at(&[0x5a; 7], 1000)?;
    file.set_modified(before)?;
    drop(file);
    let summary = case.resume_ok(&cluster)?;
    ensure!(
        summary["reused_chunks"] == manifest_entries - 1,
        "{summary}"
    );
    ensure!(
        summary["warnings"]
            .to_string()
            .contains("changed since the previous upload"),
        "{summary}"
    );
    case.check(&cluster, &files::sha256(&case.source)?)?;
    cluster.finish([])
}

#[test]
fn foreign_or_torn_manifest_is_rejected() -> Result<()> {
    let one = builder().start()?;
    let other = builder().start()?;
    let case = UploadFixture::new(&one)?;
    case.run_until_crash(&one)?;
    let rejected = case.resume(&other)?;
    ensure!(
        rejected.code == 1 && rejected.stderr.contains("wrong_cluster"),
        "{rejected:?}"
    );
    ensure!(
        rejected.stderr.contains("resume the upload there"),
        "{rejected:?}"
    );
    // The manifest belongs to this cluster, but it is now truncated within its header.
    let path = case.manifest()?;
    let text = fs::read(&path)?;
    fs::write(&path, &text[..40])?;
    let summary = case.resume_ok(&one)?;
    ensure!(
        summary["warnings"].to_string().contains("is corrupt"),
        "{summary}"
    );
    ensure!(
        summary["reused_chunks"] == 0 && summary["sent_chunks"] == CHUNKS,
        "{summary}"
    );
    case.check(&one, &case.sha256)?;
    other.finish([])?;
    one.finish([])
}
