//! Resumable uploads, downloads and clones.

use std::{
    fs::{self, Permissions},
    os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _, chown},
    path::Path,
    sync::atomic::{AtomicU64, Ordering},
};

use dfs_client::{
    Client, CreateOutcome, NewFile,
    transfer::{self, UploadMode},
};
use dfs_common::{ErrorCode, InodeId};
use parking_lot::Mutex;

use crate::{CHUNK, Cluster, ROOT, commit, content, eventually, pattern, proxy::Fault};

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
        let attr = transfer::upload(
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
        transfer::download(&dfs, b"a/b c/f", &out, |done, total| {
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
    let error = transfer::download(&dfs, b"a", &dir.path().join("x"), |_, _| {})
        .await
        .expect_err("a directory cannot be downloaded");
    assert_eq!(error.code(), ErrorCode::IsDirectory);
}

#[tokio::test]
async fn resumed_upload_sends_only_missing_chunks() {
    let cluster = Cluster::start(1, 3).await;
    let dir = tempfile::tempdir().expect("tmp");
    let source = dir.path().join("in");
    let manifests = dir.path().join("m");
    let count = 24;
    let data = pattern(count * CHUNK, 4);
    fs::write(&source, &data).expect("write");
    let dfs = cluster.connect().await;
    // Interrupt the upload after five chunks.
    let reached = tokio::sync::Notify::new();
    let progress = |done: u64, _| {
        if done >= 5 * CHUNK as u64 {
            reached.notify_one();
        }
    };
    tokio::select! {
        _ = transfer::upload(&dfs, &source, b"f", &manifests, UploadMode::Restart, progress) => panic!("the upload finished before the interruption"),
        () = reached.notified() => {}
    }
    dfs.close().await;
    let before = cluster.puts() as u64;
    let dfs = cluster.connect().await;
    let uploaded = transfer::upload(
        &dfs,
        &source,
        b"f",
        &manifests,
        UploadMode::Resume,
        |_, _| {},
    )
    .await
    .expect("uploads");
    assert!(uploaded.reused_chunks >= 5, "{}", uploaded.reused_chunks);
    assert_eq!(uploaded.sent_chunks + uploaded.reused_chunks, count as u64);
    assert!(cluster.puts() as u64 - before < count as u64);
    assert!(content(&dfs, uploaded.attr.ino).await == data);
}

#[tokio::test]
async fn failed_download_leaves_no_temporary_file() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect().await;
    let dir = tempfile::tempdir().expect("tmp");
    let source = dir.path().join("in");
    fs::write(&source, pattern(3 * CHUNK, 1)).expect("write");
    transfer::upload(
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
    let out = dir.path().join("out");
    fs::write(&out, "old").expect("write");
    let error = transfer::download(&dfs, b"f", &out, |_, _| {})
        .await
        .expect_err("all replicas are corrupt");
    assert_eq!(error.code(), ErrorCode::Io);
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
    transfer::upload(
        &dfs,
        &source,
        b"f",
        dir.path(),
        UploadMode::Restart,
        |_, _| {},
    )
    .await
    .expect("uploads");
    transfer::download(&dfs, b"f", &out, |_, _| {})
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
        transfer::download(&dfs, b"f", &out, |_, _| {})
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
    let dir = tempfile::tempdir().expect("tmp");
    let source = dir.path().join("in");
    let out = dir.path().join("out");
    let chunk = CHUNK as u64;
    let data = pattern(CHUNK, 5);
    let file = fs::File::create(&source).expect("created");
    file.set_len(100 * chunk + 7).expect("set");
    for index in [3, 50] {
        file.write_all_at(&data, index * chunk).expect("written");
    }
    let uploaded = transfer::upload(
        &dfs,
        &source,
        b"f",
        dir.path(),
        UploadMode::Restart,
        |_, _| {},
    )
    .await
    .expect("uploads");
    assert_eq!(
        (cluster.puts(), uploaded.sent_chunks, uploaded.attr.size),
        (2, 2, 100 * chunk + 7)
    );
    let last = AtomicU64::new(0);
    let progress = |done, _| last.store(done, Ordering::SeqCst);
    transfer::download(&dfs, b"f", &out, progress)
        .await
        .expect("downloads");
    assert_eq!(last.load(Ordering::SeqCst), 100 * chunk + 7);
    assert!(fs::read(&out).expect("read") == fs::read(&source).expect("read"));
    let blocks = fs::metadata(&out).expect("file exists").blocks();
    assert!(blocks * 512 < 10 * chunk, "{blocks} blocks for two chunks");
}

#[tokio::test]
async fn upload_succeeds_without_manifest() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect().await;
    let dir = tempfile::tempdir().expect("tmp");
    let source = dir.path().join("in");
    fs::write(&source, pattern(3 * CHUNK, 1)).expect("write");
    // A directory cannot be created under a regular file.
    let uploaded = transfer::upload(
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
async fn clone_misses_no_name_that_is_replaced_after_the_listing() {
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
        eventually("the directory is listed", || {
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
    let clone = transfer::clone_tree(&dfs, &source, ROOT, b"copy", |_| {});
    let cloned = tokio::join!(clone, change_after_listing).0.expect("cloned");
    // Unlinked files can still be cloned, but removed directories cannot.
    assert_eq!((cloned.files, cloned.directories), (3, 1));
    for (name, expected) in [(&b"copy/saved"[..], b"old"), (b"copy/now a file", b"new")] {
        let ino = dfs.resolve(name).await.expect("cloned").ino;
        assert_eq!(content(&dfs, ino).await, expected);
    }
}
