//! Resumable uploads, downloads and clones.

use std::{
    fs::{self, Permissions},
    os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _, chown},
    path::{Path, PathBuf},
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use dfs_admin_client::AdminClient;
use dfs_client::{
    Client, ClusterFile, CreateOutcome, Error, NewFile, Options, RenameFlags, XattrMode,
    copy::{self, UploadMode, UploadSummary},
};
use dfs_proto::{convert, v1};
use dfs_test_wait::wait_until;
use dfs_types::{ErrorCode, InodeId, UploadId, id::Pin};
use parking_lot::Mutex;

use crate::{CHUNK, Cluster, ROOT, commit, content, pattern, proxy::Fault, put};

/// Runs `work` inside a progress callback, so that it happens at an exact point of a copy. Needs
/// a multi-threaded runtime.
pub(crate) fn block_on<T>(work: impl Future<Output = T>) -> T {
    tokio::task::block_in_place(|| tokio::runtime::Handle::current().block_on(work))
}

/// A local file that is uploaded as `/f`.
struct LocalFile {
    dir: tempfile::TempDir,
    data: Vec<u8>,
}

impl LocalFile {
    fn new(chunks: usize) -> Self {
        let file = Self {
            dir: tempfile::tempdir().expect("tmp"),
            data: pattern(chunks * CHUNK, 4),
        };
        fs::write(file.path("in"), &file.data).expect("write");
        file
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    async fn upload(
        &self,
        dfs: &Client,
        mode: UploadMode,
        progress: impl Fn(u64, u64) + Send + Sync,
    ) -> Result<UploadSummary, Error> {
        copy::upload(dfs, &self.path("in"), b"f", &self.path("m"), mode, progress).await
    }

    fn manifest(&self) -> PathBuf {
        let source = self.path("in").canonicalize().expect("exists");
        copy::manifest_path(&self.path("m"), &source, b"f")
    }

    /// Uploads the file, and then restores the manifest as if the process had crashed after the
    /// commit.
    async fn upload_and_keep_manifest(&self, dfs: &Client) {
        let progress = |done, total| {
            if done == total {
                fs::copy(self.manifest(), self.path("saved")).expect("copied");
            }
        };
        self.upload(dfs, UploadMode::Restart, progress)
            .await
            .expect("uploads");
        fs::rename(self.path("saved"), self.manifest()).expect("renamed");
    }

    /// Interrupts an upload after five chunks, and returns the entries of its manifest.
    async fn interrupt_upload(&self, cluster: &Cluster) -> Vec<serde_json::Value> {
        let options = Options {
            parallel_uploads: 1,
            ..cluster.options()
        };
        let dfs = Client::connect(options).await.expect("connects");
        let reached = tokio::sync::Notify::new();
        let progress = |done: u64, _| {
            if done == 5 * CHUNK as u64 {
                reached.notify_one();
            }
        };
        tokio::select! {
            biased;
            () = reached.notified() => {}
            _ = self.upload(&dfs, UploadMode::Restart, progress) => panic!("the upload finished"),
        }
        dfs.close().await;
        let manifest = fs::read_to_string(self.manifest()).expect("read");
        let entries = manifest.lines().skip(1);
        entries
            .map(|line| serde_json::from_str(line).expect("JSON"))
            .collect()
    }

    async fn assert_uploaded(&self, dfs: &Client) {
        let attr = dfs.resolve(b"f").await.expect("the file exists");
        assert!(content(dfs, attr.ino).await == self.data);
        assert!(!self.manifest().exists());
    }
}

#[tokio::test]
async fn upload_download_round_trip() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect().await;
    let dir = tempfile::tempdir().expect("tmp");
    for len in [0usize, 1, CHUNK, 10 * CHUNK + 3] {
        let source = dir.path().join("in");
        let out = dir.path().join("out");
        let data = pattern(len, 3);
        fs::write(&source, &data).expect("write");
        let last = AtomicU64::new(u64::MAX);
        let progress = |done, _| last.store(done, Ordering::SeqCst);
        let attr = copy::upload(
            &dfs,
            &source,
            b"/a/b c/f",
            &dir.path().join("m"),
            UploadMode::Restart,
            progress,
        )
        .await
        .expect("uploads")
        .attr;
        assert_eq!(
            (attr.size, last.load(Ordering::SeqCst)),
            (len as u64, len as u64)
        );
        let steps = Mutex::new(vec![]);
        copy::download(&dfs, b"a/b c/f", &out, |done, total| {
            steps.lock().push((done, total))
        })
        .await
        .expect("downloads");
        assert!(fs::read(&out).expect("read") == data);
        assert_eq!(steps.lock().last(), Some(&(len as u64, len as u64)));
    }
    assert_eq!(
        fs::read_dir(dir.path().join("m")).expect("list").count(),
        0,
        "no manifest is left"
    );
    let error = copy::download(&dfs, b"a", &dir.path().join("x"), |_, _| {})
        .await
        .expect_err("a directory cannot be downloaded");
    assert_eq!(error.code(), ErrorCode::IsDirectory);
}

#[tokio::test]
async fn resumed_upload_pins_and_reuses_stored_chunks() {
    let cluster = Cluster::start(1, 3).await;
    let file = LocalFile::new(12);
    let entries = file.interrupt_upload(&cluster).await;
    assert_eq!(entries.len(), 5);
    let dfs = cluster.connect().await;
    assert!(dfs.resolve(b"f").await.is_err());

    let upload_id = entries[0]["upload_id"].as_str().expect("a string");
    let pin = Pin::Upload(upload_id.parse::<UploadId>().expect("an id"));
    let renewals_before = cluster.meta().calls("RenewSession");
    cluster
        .meta()
        .inject("RenewSession", Fault::HoldResponse, 1);
    let release_renewal = async {
        wait_until("the pin is reported", || {
            let renewals = cluster
                .meta()
                .requests::<v1::RenewSessionRequest>("RenewSession");
            renewals[renewals_before..].iter().any(|renewal| {
                convert::pins(renewal.pins.as_ref())
                    .expect("valid")
                    .contains(&pin)
            })
        })
        .await;
        tokio::time::sleep(Duration::from_millis(200)).await;
        assert!(
            cluster
                .storage
                .iter()
                .all(|node| node.calls("StatChunks") == 0)
        );
        cluster.heal();
    };
    let (uploaded, ()) = tokio::join!(
        file.upload(&dfs, UploadMode::Resume, |_, _| {}),
        release_renewal
    );
    let uploaded = uploaded.expect("uploads");
    assert_eq!((uploaded.reused_chunks, uploaded.sent_chunks), (5, 7));
    assert_eq!(uploaded.notices, [""; 0]);
    file.assert_uploaded(&dfs).await;
}

#[tokio::test]
async fn resumed_upload_resends_changed_chunks() {
    let cluster = Cluster::start(1, 3).await;
    let mut file = LocalFile::new(8);
    file.interrupt_upload(&cluster).await;
    file.data[CHUNK] ^= 1;
    fs::write(file.path("in"), &file.data).expect("write");
    let dfs = cluster.connect().await;
    let uploaded = file
        .upload(&dfs, UploadMode::Resume, |_, _| {})
        .await
        .expect("uploads");
    assert_eq!((uploaded.reused_chunks, uploaded.sent_chunks), (4, 4));
    assert!(
        uploaded.notices.concat().contains("uploaded 1 chunk of"),
        "{uploaded:?}"
    );
    file.assert_uploaded(&dfs).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn upload_resumes_after_its_commit() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect().await;
    // Without a trash, replacing the content releases its chunks at once.
    AdminClient::new(&cluster.connect_admin().await)
        .send(v1::TrashRetentionRequest {
            set: true,
            retention_ms: 0,
        })
        .await
        .expect("set");
    let file = LocalFile::new(3);
    file.upload_and_keep_manifest(&dfs).await;
    let uploaded = file
        .upload(&dfs, UploadMode::Resume, |_, _| {})
        .await
        .expect("uploads");
    assert_eq!((uploaded.reused_chunks, uploaded.sent_chunks), (3, 0));
    file.assert_uploaded(&dfs).await;

    // The reused chunks are deleted after the upload has found them.
    file.upload_and_keep_manifest(&dfs).await;
    let committed = dfs.open_file(uploaded.attr.ino).await.expect("opens");
    let once = std::sync::Once::new();
    let progress = |_, _| {
        once.call_once(|| {
            block_on(async {
                committed.truncate(0).await.expect("truncated");
                commit(&committed).await;
                wait_until("the chunks are deleted", || cluster.replica_count() == 0).await;
            });
        });
    };
    let uploaded = file
        .upload(&dfs, UploadMode::Resume, progress)
        .await
        .expect("uploads");
    assert_eq!((uploaded.reused_chunks, uploaded.sent_chunks), (0, 3));
    file.assert_uploaded(&dfs).await;
}

#[tokio::test]
async fn upload_of_changing_file_commits_nothing() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect().await;
    let file = LocalFile::new(3);
    let progress = |_, _| fs::write(file.path("in"), "short").expect("write");
    let error = file
        .upload(&dfs, UploadMode::Restart, progress)
        .await
        .expect_err("changed");
    assert!(
        error.to_string().contains("changed during the upload"),
        "{error}"
    );
    assert!(dfs.resolve(b"f").await.is_err());
}

async fn overwrite(file: &ClusterFile, data: &[u8]) {
    file.truncate(0).await.expect("truncated");
    file.write_at(0, data).await.expect("written");
    commit(file).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn download_restarts_when_the_file_changes() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect().await;
    let writer = put(&cluster.connect().await, "f", &pattern(3 * CHUNK, 1)).await;
    let dir = tempfile::tempdir().expect("tmp");
    let out = dir.path().join("out");
    let once = std::sync::Once::new();
    let change_once = |done, _| {
        if done > 0 {
            once.call_once(|| block_on(overwrite(&writer, b"shorter")));
        }
    };
    copy::download(&dfs, b"f", &out, change_once)
        .await
        .expect("downloads");
    assert_eq!(fs::read(&out).expect("read"), b"shorter");

    let change_always = |_, _| block_on(overwrite(&writer, b"again"));
    let error = copy::download(&dfs, b"f", &out, change_always)
        .await
        .expect_err("changes");
    assert!(
        error.to_string().contains("changed during the download"),
        "{error}"
    );
    assert_eq!(fs::read(&out).expect("read"), b"shorter");
    assert_eq!(fs::read_dir(dir.path()).expect("list").count(), 1);
}

#[tokio::test]
async fn failed_download_leaves_no_temporary_file() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect().await;
    let dir = tempfile::tempdir().expect("tmp");
    let source = dir.path().join("in");
    fs::write(&source, pattern(3 * CHUNK, 1)).expect("write");
    copy::upload(
        &dfs,
        &source,
        b"f",
        dir.path(),
        UploadMode::Restart,
        |_, _| {},
    )
    .await
    .expect("uploads");
    cluster.inject_storage("GetChunk", Fault::CorruptResponse);
    let dfs = cluster.connect_impatient().await;
    let out = dir.path().join("out");
    fs::write(&out, "old").expect("write");
    copy::download(&dfs, b"f", &out, |_, _| {})
        .await
        .expect_err("every response is corrupt");
    assert_eq!(fs::read(&out).expect("read"), b"old");
    assert_eq!(
        fs::read_dir(dir.path()).expect("list").count(),
        2,
        "only the source and the old file remain"
    );
}

#[tokio::test]
async fn download_does_not_widen_permissions() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect().await;
    let dir = tempfile::tempdir().expect("tmp");
    let source = dir.path().join("in");
    let out = dir.path().join("out");
    let set_mode =
        |path: &Path, mode| fs::set_permissions(path, Permissions::from_mode(mode)).expect("set");
    fs::write(&source, "private").expect("write");
    set_mode(&source, 0o4700);
    copy::upload(
        &dfs,
        &source,
        b"f",
        dir.path(),
        UploadMode::Restart,
        |_, _| {},
    )
    .await
    .expect("uploads");
    copy::download(&dfs, b"f", &out, |_, _| {})
        .await
        .expect("downloads");
    assert_eq!(
        fs::metadata(&out).expect("file exists").mode() & 0o7777,
        0o700,
        "a new file gets the remote mode without setuid"
    );
    for mode in [0o600, 0o666] {
        set_mode(&out, mode);
        // Only root can change the owner. For other users, only the mode is checked.
        let owner = if chown(&out, Some(4711), Some(4712)).is_ok() {
            Some((4711, 4712))
        } else {
            None
        };
        copy::download(&dfs, b"f", &out, |_, _| {})
            .await
            .expect("downloads");
        let meta = fs::metadata(&out).expect("file exists");
        assert_eq!(
            meta.mode() & 0o7777,
            mode,
            "an existing file keeps its mode"
        );
        assert!(owner.is_none_or(|owner| owner == (meta.uid(), meta.gid())));
    }
}

#[tokio::test]
async fn holes_are_neither_sent_nor_written() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect().await;
    // In a container, /tmp may be on fuse-overlayfs, which does not report holes.
    let dir = tempfile::tempdir_in("/dev/shm").expect("tmp");
    let source = dir.path().join("in");
    let out = dir.path().join("out");
    let chunk = CHUNK as u64;
    let size = (2 << 40) + 7;
    // Two ranges in one window, and one range across two windows.
    let ranges = [
        (3 * chunk, 4096),
        (3 * chunk + 16384, 8192),
        ((1 << 40) - 4096, 8192),
    ];
    let file = fs::File::create(&source).expect("created");
    file.set_len(size).expect("set");
    for (offset, length) in ranges {
        file.write_all_at(&pattern(length, offset), offset)
            .expect("written");
    }
    let uploaded = copy::upload(
        &dfs,
        &source,
        b"f",
        dir.path(),
        UploadMode::Restart,
        |_, _| {},
    )
    .await
    .expect("uploads");
    assert_eq!(uploaded.sent_chunks, 3);
    assert_eq!(
        (uploaded.attr.size, uploaded.attr.allocated_bytes),
        (size, 20480)
    );
    let last = AtomicU64::new(0);
    let progress = |done, _| last.store(done, Ordering::SeqCst);
    copy::download(&dfs, b"f", &out, progress)
        .await
        .expect("downloads");
    assert_eq!(last.load(Ordering::SeqCst), size);
    let copy = fs::File::open(&out).expect("opens");
    for (offset, length) in ranges {
        let mut data = vec![0; length];
        copy.read_exact_at(&mut data, offset).expect("read");
        assert!(data == pattern(length, offset));
    }
    let metadata = copy.metadata().expect("file exists");
    assert_eq!(metadata.len(), size);
    assert!(
        metadata.blocks() * 512 < chunk,
        "{} blocks",
        metadata.blocks()
    );
}

#[tokio::test]
async fn upload_succeeds_without_manifest() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect().await;
    let dir = tempfile::tempdir().expect("tmp");
    let source = dir.path().join("in");
    fs::write(&source, pattern(3 * CHUNK, 1)).expect("write");
    // A directory cannot be created under a regular file.
    let uploaded = copy::upload(
        &dfs,
        &source,
        b"f",
        &source.join("m"),
        UploadMode::Restart,
        |_, _| {},
    )
    .await
    .expect("uploads");
    assert_eq!(uploaded.sent_chunks, 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn upload_replaces_the_file_that_has_the_name_at_the_end() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect().await;
    let old = put(&dfs, "f", b"old").await;
    let file = LocalFile::new(5);
    let rename_away = |done, total| {
        if done == total {
            block_on(dfs.rename(ROOT, b"f", ROOT, b"g", RenameFlags::default())).expect("renamed");
        }
    };
    let first = file
        .upload(&dfs, UploadMode::Restart, rename_away)
        .await
        .expect("uploads");
    file.assert_uploaded(&dfs).await;
    assert_eq!(content(&dfs, old.ino()).await, b"old");

    let second = file
        .upload(&dfs, UploadMode::Restart, |_, _| {})
        .await
        .expect("uploads");
    assert_eq!(second.attr.ino, first.attr.ino);
    assert_eq!(second.attr.data_version, first.attr.data_version + 1);
}

#[tokio::test]
async fn clone_shares_chunks_and_keeps_attributes() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect().await;
    let file = put(&dfs, "f", &pattern(2 * CHUNK + 1, 1)).await;
    file.extend(5 * CHUNK as u64).await.expect("extended");
    commit(&file).await;
    let source = dfs
        .setxattr(file.ino(), b"user.a", b"b", XattrMode::Any)
        .await
        .expect("set");
    let stats = copy::clone_tree(&dfs, &source, ROOT, b"g", |_| {})
        .await
        .expect("cloned");
    assert_eq!((stats.files, stats.shared_bytes), (1, 2 * CHUNK as u64 + 1));
    let (clone, layout, _) = dfs
        .layout(dfs.resolve(b"g").await.expect("found").ino, 0, 9)
        .await
        .expect("layout");
    let (_, original, _) = dfs.layout(source.ino, 0, 9).await.expect("layout");
    assert!(
        layout
            .chunks
            .iter()
            .map(|chunk| chunk.id)
            .eq(original.chunks.iter().map(|chunk| chunk.id))
    );
    assert_eq!((clone.size, clone.mtime), (source.size, source.mtime));
    assert_eq!(
        dfs.getxattr(clone.ino, b"user.a").await.expect("copied"),
        b"b"
    );
    let error = copy::clone_tree(&dfs, &source, ROOT, b"g", |_| {})
        .await
        .expect_err("exists");
    assert_eq!(error.code(), ErrorCode::AlreadyExists);
}

#[tokio::test(flavor = "multi_thread")]
async fn clone_follows_replaced_directories_and_skips_removed_ones() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect().await;
    let tree = dfs
        .mkdir(ROOT, b"tree", 0o755, 0, 0)
        .await
        .expect("created")
        .attr;
    for name in [b"a", b"b"] {
        dfs.mkdir(tree.ino, name, 0o755, 0, 0)
            .await
            .expect("created");
    }
    let new = dfs
        .mkdir(ROOT, b"new", 0o755, 0, 0)
        .await
        .expect("created")
        .attr;
    dfs.link(put(&dfs, "f", b"new").await.ino(), new.ino, b"f")
        .await
        .expect("linked");
    // The first progress report follows the listing of `tree`, before its subdirectories are
    // listed.
    let once = std::sync::Once::new();
    let progress = |_| {
        once.call_once(|| {
            block_on(dfs.rename(ROOT, b"new", tree.ino, b"a", RenameFlags::default()))
                .expect("renamed");
            block_on(dfs.rmdir(tree.ino, b"b")).expect("removed");
        });
    };
    let stats = copy::clone_tree(&dfs, &tree, ROOT, b"copy", progress)
        .await
        .expect("cloned");
    assert_eq!(stats.files, 1);
    let clone = dfs.resolve(b"copy/a/f").await.expect("cloned");
    assert_eq!(content(&dfs, clone.ino).await, b"new");
}

async fn directory(dfs: &Client, parent: InodeId, name: &[u8]) -> InodeId {
    dfs.mkdir(parent, name, 0o755, 0, 0)
        .await
        .expect("created")
        .attr
        .ino
}

async fn file(dfs: &Client, parent: InodeId, name: &[u8], data: &[u8]) {
    let outcome = dfs
        .create_file(parent, name, NewFile::default())
        .await
        .expect("created");
    let CreateOutcome::Created(file) = outcome else {
        panic!("{outcome:?}")
    };
    file.write_at(0, data).await.expect("written");
    commit(&file).await;
}

#[tokio::test]
async fn clone_follows_replaced_entries_and_skips_removed_ones() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect().await;
    let tree = directory(&dfs, InodeId::ROOT, b"tree").await;
    file(&dfs, tree, b"saved", b"old").await;
    file(&dfs, tree, b"removed", b"old").await;
    directory(&dfs, tree, b"removed directory").await;
    directory(&dfs, tree, b"now a file").await;
    file(&dfs, InodeId::ROOT, b"new 1", b"new").await;
    file(&dfs, InodeId::ROOT, b"new 2", b"new").await;
    let source = dfs.resolve(b"tree").await.expect("found");
    cluster.meta().inject("ReadDir", Fault::HoldResponse, 1);
    let change_after_listing = async {
        wait_until("the directory is listed", || {
            cluster.meta().held_responses() > 0
        })
        .await;
        dfs.rmdir(tree, b"now a file").await.expect("removed");
        for (from, to) in [(b"new 1", &b"saved"[..]), (b"new 2", b"now a file")] {
            dfs.rename(ROOT, from, tree, to, Default::default())
                .await
                .expect("renamed");
        }
        dfs.unlink(tree, b"removed").await.expect("removed");
        dfs.rmdir(tree, b"removed directory")
            .await
            .expect("removed");
        cluster.heal();
    };
    let clone = copy::clone_tree(&dfs, &source, ROOT, b"copy", |_| {});
    let cloned = tokio::join!(clone, change_after_listing).0.expect("cloned");
    assert_eq!((cloned.files, cloned.directories), (2, 1));
    for name in [&b"copy/saved"[..], b"copy/now a file"] {
        assert_eq!(
            content(&dfs, dfs.resolve(name).await.expect("cloned").ino).await,
            b"new"
        );
    }
}
