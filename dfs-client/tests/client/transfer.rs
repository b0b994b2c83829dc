//! Resumable uploads, downloads and clones.

use std::{
    fs::{self, Permissions},
    os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _, chown},
    path::Path,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use dfs_client::{Client, NewFile, Options, transfer};
use dfs_common::{ErrorCode, InodeId, SetAttr};
use dfs_proto::v1::mutate_request::Op;
use parking_lot::Mutex;

use crate::{CHUNK, Cluster, LONG_TIMEOUT, eventually, pattern, write::content};

fn puts(cluster: &Cluster) -> u32 {
    cluster
        .storage
        .iter()
        .map(|node| node.disk.puts.load(Ordering::SeqCst))
        .sum()
}

#[tokio::test]
async fn upload_download_round_trip() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect().await;
    let dir = tempfile::tempdir().expect("tmp");
    for len in [0usize, 1, CHUNK as usize, 10 * CHUNK as usize + 3] {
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
            false,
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
    assert_eq!(cluster.meta.write_lease_count(), 0);
}

#[tokio::test]
async fn resumed_upload_sends_only_missing_chunks() {
    let cluster = Cluster::start(1, 3).await;
    let dir = tempfile::tempdir().expect("tmp");
    let source = dir.path().join("in");
    let manifests = dir.path().join("m");
    let count = 12;
    let data = pattern(count * CHUNK as usize, 4);
    fs::write(&source, &data).expect("write");
    let dfs = cluster.connect().await;
    // Interrupt the upload after five chunks.
    let reached = tokio::sync::Notify::new();
    let progress = |done: u64, _| {
        if done >= 5 * u64::from(CHUNK) {
            reached.notify_one();
        }
    };
    tokio::select! {
        _ = transfer::upload(&dfs, &source, b"f", &manifests, false, progress) => panic!("the upload finished before the interruption"),
        () = reached.notified() => {}
    }
    drop(dfs);
    cluster.meta.expire_sessions();
    tokio::time::sleep(Duration::from_millis(200)).await;
    let before = puts(&cluster);
    let dfs = cluster.connect().await;
    // One stored chunk loses two of its three replicas.
    let manifest = fs::read_to_string(
        fs::read_dir(&manifests)
            .expect("list")
            .next()
            .expect("one")
            .expect("entry")
            .path(),
    )
    .expect("read");
    let lines = manifest.lines().count() - 1;
    assert!(lines >= 5, "{lines}");
    let lose = |line: usize| {
        let line = manifest
            .lines()
            .nth(line)
            .expect("the manifest lists the chunk");
        let lost = &line
            .split("chunk_id\":\"")
            .nth(1)
            .expect("the line has a chunk id")[..64];
        for node in &cluster.storage[..2] {
            let id = |id: &[u8]| {
                dfs_common::ChunkId::from_slice(id)
                    .expect("the id is valid")
                    .to_string()
            };
            node.disk.chunks.lock().retain(|chunk, _| id(chunk) != lost);
        }
    };
    lose(1);
    // A second chunk loses two replicas during the resumed upload.
    let collected = std::sync::Once::new();
    let progress = |done: u64, _| {
        if done >= lines as u64 * u64::from(CHUNK) {
            collected.call_once(|| lose(2));
        }
    };
    let uploaded = transfer::upload(&dfs, &source, b"f", &manifests, true, progress)
        .await
        .expect("uploads");
    let sent = (puts(&cluster) - before) as usize;
    assert_eq!(sent, count - lines + 2);
    assert_eq!(
        (uploaded.sent_chunks, uploaded.reused_chunks),
        (sent as u64, lines as u64 - 2)
    );
    assert!(
        uploaded.notices[0].starts_with("uploaded 1 of "),
        "{:?}",
        uploaded.notices
    );
    // The reused chunks were attached to the new lease before the rest was sent.
    let replica_acks = cluster.meta.state.lock().replica_acks.clone();
    // The first upload may still be running, so they are attached to its lease too.
    let first = manifest
        .lines()
        .nth(1)
        .and_then(|line| line.split("file_id\":\"").nth(1))
        .expect("the line has a file id");
    let first: dfs_common::FileId = first[..32].parse().expect("the id is valid");
    let (earlier, own): (Vec<_>, Vec<_>) = replica_acks
        .iter()
        .partition(|ack| ack.file_id == first.0[..]);
    assert_eq!((earlier.len(), own.len()), (lines - 1, lines - 1));
    assert!(replica_acks.iter().all(|ack| ack.replicas.len() == 3));
    assert!(own.iter().all(|ack| ack.file_id == own[0].file_id));
    let attr = uploaded.attr;
    let out = dir.path().join("out");
    transfer::download(&dfs, b"f", &out, |_, _| {})
        .await
        .expect("downloads");
    assert!(fs::read(&out).expect("read") == data);
    assert_eq!(
        (attr.size, cluster.meta.write_lease_count()),
        (data.len() as u64, 0)
    );
}

#[tokio::test]
async fn failed_download_leaves_no_temporary_file() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = Client::connect(Options {
        deadline: Duration::from_secs(1),
        ..cluster.options()
    })
    .await
    .expect("connects");
    let dir = tempfile::tempdir().expect("tmp");
    let source = dir.path().join("in");
    fs::write(&source, pattern(3 * CHUNK as usize, 1)).expect("write");
    transfer::upload(&dfs, &source, b"f", dir.path(), false, |_, _| {})
        .await
        .expect("uploads");
    cluster
        .storage
        .iter()
        .for_each(|node| node.disk.corrupt.store(true, Ordering::SeqCst));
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
    transfer::upload(&dfs, &source, b"f", dir.path(), false, |_, _| {})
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
    let chunk = u64::from(CHUNK);
    let data = pattern(CHUNK as usize, 5);
    let file = fs::File::create(&source).expect("created");
    file.set_len(100 * chunk + 7).expect("set");
    for index in [3, 50] {
        file.write_all_at(&data, index * chunk).expect("written");
    }
    let uploaded = transfer::upload(&dfs, &source, b"f", dir.path(), false, |_, _| {})
        .await
        .expect("uploads");
    assert_eq!(
        (puts(&cluster), uploaded.sent_chunks, uploaded.attr.size),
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
    fs::write(&source, pattern(3 * CHUNK as usize, 1)).expect("write");
    // A directory cannot be created under a regular file.
    let uploaded = transfer::upload(&dfs, &source, b"f", &source.join("m"), false, |_, _| {})
        .await
        .expect("uploads");
    assert_eq!(uploaded.sent_chunks, 3);
}

#[tokio::test]
async fn upload_recommits_after_concurrent_unlink() {
    let cluster = Cluster::start(1, 3).await;
    // Client and servers share a thread, and a brief stall must not cause a retry.
    let options = Options {
        deadline: LONG_TIMEOUT,
        rpc_timeout: LONG_TIMEOUT,
        ..cluster.options()
    };
    let dfs = Client::connect(options).await.expect("connects");
    let dir = tempfile::tempdir().expect("tmp");
    let source = dir.path().join("in");
    let out = dir.path().join("out");
    let data = pattern(5 * CHUNK as usize, 1);
    fs::write(&source, &data).expect("write");
    let other = dfs
        .create(InodeId::ROOT, b"other", NewFile::default())
        .await
        .expect("created")
        .attr
        .ino;
    let upload = async |progress: &(dyn Fn(u64, u64) + Send + Sync)| {
        transfer::upload(&dfs, &source, b"f", &dir.path().join("m"), false, progress)
            .await
            .expect("uploads")
    };
    assert_eq!(upload(&|_, _| {}).await.notices, [""; 0]);
    for replacement in [None, Some(other.0)] {
        let before = puts(&cluster);
        let uploaded = upload(&|done, total| {
            if done == total {
                cluster.meta.set_name(b"f", replacement);
            }
        })
        .await;
        assert!(
            uploaded.notices[0].contains("committed again"),
            "{:?}",
            uploaded.notices
        );
        assert_eq!(puts(&cluster) - before, 5, "each chunk is sent once");
        assert_eq!(
            dfs.resolve(b"f").await.expect("the file exists").ino,
            uploaded.attr.ino
        );
        transfer::download(&dfs, b"f", &out, |_, _| {})
            .await
            .expect("downloads");
        assert!(fs::read(&out).expect("read") == data);
    }
    // A file that was only renamed, or was removed after its commit, is not committed twice.
    let ino = dfs.resolve(b"f").await.expect("the file exists").ino;
    let renamed = upload(&|done, total| {
        if done == total {
            cluster.meta.set_name(b"g", Some(ino.0));
            cluster.meta.set_name(b"f", None);
        }
    })
    .await;
    assert_eq!((renamed.attr.ino, renamed.notices), (ino, vec![]));
    cluster.meta.state.lock().has_consumer = true;
    assert_eq!(upload(&|_, _| {}).await.notices, [""; 0]);
    assert_eq!(
        dfs.resolve(b"f")
            .await
            .expect_err("the file was removed")
            .code(),
        ErrorCode::NotFound
    );
    assert_eq!(
        fs::read_dir(dir.path().join("m")).expect("list").count(),
        0,
        "no manifest is left"
    );
}

#[tokio::test]
async fn upload_resumes_after_unlink_and_lost_commit_response() {
    let cluster = Cluster::start(1, 3).await;
    let dir = tempfile::tempdir().expect("tmp");
    let source = dir.path().join("in");
    let manifests = dir.path().join("m");
    let data = pattern(5 * CHUNK as usize, 1);
    fs::write(&source, &data).expect("write");
    let dfs = Client::connect(Options {
        deadline: LONG_TIMEOUT,
        rpc_timeout: LONG_TIMEOUT,
        ..cluster.options()
    })
    .await
    .expect("connects");
    let progress = |done, total| {
        if done == total {
            cluster.meta.set_name(b"f", None);
            // The commit response never arrives.
            cluster
                .meta
                .mutate_delay_ms
                .store(LONG_TIMEOUT.as_millis() as u64, Ordering::SeqCst);
        }
    };
    let is_committed = || {
        let is_commit = |(_, _, op): &(u64, u64, Op)| matches!(op, Op::CommitFile(_));
        cluster.meta.state.lock().applied.iter().any(is_commit)
    };
    tokio::select! {
        _ = transfer::upload(&dfs, &source, b"f", &manifests, false, progress) => panic!("the commit got a response"),
        () = eventually("the file is committed", is_committed) => {}
    }
    drop(dfs);
    cluster.meta.expire_sessions();
    cluster.meta.mutate_delay_ms.store(0, Ordering::SeqCst);
    let dfs = cluster.connect().await;
    assert_eq!(
        dfs.resolve(b"f")
            .await
            .expect_err("the file was removed")
            .code(),
        ErrorCode::NotFound
    );
    let uploaded = transfer::upload(&dfs, &source, b"f", &manifests, true, |_, _| {})
        .await
        .expect("uploads");
    assert_eq!((uploaded.reused_chunks, uploaded.sent_chunks), (5, 0));
    assert!(content(&dfs, dfs.resolve(b"f").await.expect("the file exists").ino).await == data);
}

async fn directory(dfs: &Client, parent: InodeId, name: &[u8]) -> InodeId {
    dfs.mkdir(parent, name, 0o755, 0, 0)
        .await
        .expect("created")
        .ino
}

async fn file(dfs: &Client, parent: InodeId, name: &[u8], data: &[u8]) {
    let created = dfs
        .create(parent, name, NewFile::default())
        .await
        .expect("created");
    let writer = dfs.open_new_writer(&created).await.expect("opens");
    writer.write_at(0, data).await.expect("written");
    writer
        .commit_and_finish(SetAttr::default())
        .await
        .expect("committed");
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
    cluster
        .meta
        .state
        .lock()
        .after_listings
        .push_back(Box::new(move |state| {
            state.replace(b"new 1", tree.0, b"saved");
            state.replace(b"new 2", tree.0, b"now a file");
            state.remove(tree.0, b"removed");
            state.remove(tree.0, b"removed directory");
        }));
    let source = dfs.resolve(b"tree").await.expect("found");
    let cloned = transfer::clone_tree(&dfs, &source, InodeId::ROOT, b"copy", |_| {})
        .await
        .expect("cloned");
    assert_eq!((cloned.files, cloned.directories), (2, 1));
    for name in [&b"copy/saved"[..], b"copy/now a file"] {
        assert_eq!(
            content(&dfs, dfs.resolve(name).await.expect("cloned").ino).await,
            b"new"
        );
    }
}

#[tokio::test]
async fn clone_follows_directory_replaced_before_listing() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect().await;
    let tree = directory(&dfs, InodeId::ROOT, b"tree").await;
    for (name, new) in [(b"a", b"new a"), (b"b", b"new b")] {
        let old = directory(&dfs, tree, name).await;
        file(&dfs, old, b"old", b"old").await;
        let new = directory(&dfs, InodeId::ROOT, new).await;
        file(&dfs, new, b"new", b"new").await;
    }
    // Both directories have been created when the first is listed. Then both are replaced.
    cluster
        .meta
        .state
        .lock()
        .after_listings
        .push_back(Box::new(|_| {}));
    cluster
        .meta
        .state
        .lock()
        .after_listings
        .push_back(Box::new(move |state| {
            state.replace(b"new a", tree.0, b"a");
            state.replace(b"new b", tree.0, b"b");
        }));
    let source = dfs.resolve(b"tree").await.expect("found");
    let cloned = transfer::clone_tree(&dfs, &source, InodeId::ROOT, b"copy", |_| {})
        .await
        .expect("cloned");
    assert_eq!((cloned.files, cloned.directories), (2, 3));
    let mut found = 0;
    for name in [
        &b"copy/a/old"[..],
        b"copy/a/new",
        b"copy/b/old",
        b"copy/b/new",
    ] {
        found += u32::from(dfs.resolve(name).await.is_ok());
    }
    assert_eq!(
        found, 2,
        "the old content of one directory and the new content of the other"
    );
}
