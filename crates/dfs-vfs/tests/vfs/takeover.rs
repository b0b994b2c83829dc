//! A second file system continues from the checkpoint of the first.

use std::{fs, os::unix::fs::FileExt as _, sync::Arc};

use dfs_local_cluster::LocalCluster;
use dfs_os::record_file::RecordFile;
use dfs_vfs::{CheckpointLog, MountOptions};
use libc::{EIO, O_APPEND, O_CREAT, O_RDONLY, O_RDWR, O_WRONLY};

use crate::harness::{File, LONG_DEADLINE, Mount, ROOT, connect, errno, hiding, options};

/// A mount without background tasks that records its checkpoint.
async fn checkpointed(cluster: &LocalCluster, options: MountOptions) -> (Mount, Arc<RecordFile>) {
    let records = RecordFile::new().unwrap();
    let client = connect(cluster, LONG_DEADLINE).await;
    let log = CheckpointLog::new(Some(Arc::clone(&records)));
    (Mount::stopped(client, options, log), records)
}

#[derive(PartialEq)]
enum Exit {
    Crash,
    Upgrade,
}

/// Starts a mount from a copy of `records`, as if their owner had exited now.
async fn successor(
    cluster: &LocalCluster,
    records: &RecordFile,
    options: MountOptions,
    exit: Exit,
) -> Mount {
    let original = fs::File::from(records.descriptor().try_clone_to_owned().unwrap());
    let mut bytes = vec![0; original.metadata().unwrap().len() as usize];
    original.read_exact_at(&mut bytes, 0).unwrap();
    let copy = fs::File::from(
        RecordFile::new()
            .unwrap()
            .descriptor()
            .try_clone_to_owned()
            .unwrap(),
    );
    copy.write_all_at(&bytes, 0).unwrap();
    let (records, inherited) = RecordFile::open(copy).unwrap();
    records.take_over();
    let client = connect(cluster, LONG_DEADLINE).await;
    let mount = Mount::stopped(client, options, CheckpointLog::new(Some(records)));
    mount.inherit(inherited, 1 << 40, exit == Exit::Upgrade);
    mount.invalidate_after_takeover();
    mount.started().await
}

#[tokio::test]
async fn crash_fails_only_the_files_that_were_dirty() {
    for (options, left_of_created) in [(options(), Some("")), (hiding(), None)] {
        let cluster = LocalCluster::start().await;
        let (old, records) = checkpointed(&cluster, options).await;
        for name in ["synced", "dirty", "log"] {
            old.put(name, "old").await;
        }
        let synced = old.file("synced", O_RDWR).await;
        let dirty = old.file("dirty", O_RDWR).await;
        let reader = old.file("dirty", O_RDONLY).await;
        let log = old.file("log", O_WRONLY | O_APPEND).await;
        let created = old.file("created", O_CREAT | O_RDWR).await;
        for file in [&synced, &dirty, &created] {
            file.pwrite(0, "new").await.unwrap();
        }
        synced.fsync().await.unwrap();
        log.append("lost").await.unwrap();

        let new = successor(&cluster, &records, options, Exit::Crash).await;
        let [synced, dirty, reader, log, created] =
            [synced, dirty, reader, log, created].map(|file| File { fs: &new, ..file });
        synced.pwrite(3, "er").await.unwrap();
        synced.close().await.unwrap();
        assert_eq!(reader.content().await.unwrap(), "old");
        for file in [dirty, created] {
            assert_eq!(errno(file.content().await), EIO);
            assert_eq!(errno(file.pwrite(0, "x").await), EIO);
            assert_eq!(errno(file.close().await), EIO);
        }
        assert_eq!(errno(log.append("rejected").await), EIO);
        log.append("+kept").await.unwrap();
        assert_eq!(errno(log.close().await), EIO);
        assert_eq!(new.cat("synced").await.unwrap(), "newer");
        assert_eq!(new.cat("dirty").await.unwrap(), "old");
        assert_eq!(new.cat("log").await.unwrap(), "old+kept");
        assert_eq!(new.cat("created").await.as_deref(), left_of_created);
    }
}

#[tokio::test]
async fn crash_with_logged_changes_fails_the_next_fsync() {
    let cluster = LocalCluster::start().await;
    let options = MountOptions {
        write_behind: true,
        ..options()
    };
    let (old, records) = checkpointed(&cluster, options).await;
    let old = old.started().await;
    old.list(ROOT).await;
    old.put("first", "gets the exclusive lease").await;
    old.put("f", "lost").await;
    let new = successor(&cluster, &records, options, Exit::Crash).await;
    // sync(2) sends this request too, and ignores its result. It must not acknowledge the loss.
    assert_eq!(errno(new.syncfs().await), EIO);
    assert_eq!(errno(new.fsyncdir(ROOT).await), EIO);
    new.fsyncdir(ROOT).await.unwrap();
}

#[tokio::test]
async fn upgrade_keeps_files_and_listings_but_a_crash_loses_the_position() {
    let cluster = LocalCluster::start().await;
    let (old, records) = checkpointed(&cluster, options()).await;
    old.put("a", "").await;
    let file = old.file("b", O_CREAT | O_RDWR).await;
    file.pwrite(0, "one").await.unwrap();
    let dir = old.opendir(ROOT).unwrap();
    let (_, offset) = old.list_from(dir, 2, 1).await.unwrap();
    let crashed = successor(&cluster, &records, options(), Exit::Crash).await;
    assert_eq!(errno(crashed.list_from(dir, offset, 9).await), EIO);

    old.commit_all().await.unwrap();
    let _listings = old.checkpoint_listings().await.unwrap();
    let new = successor(&cluster, &records, options(), Exit::Upgrade).await;
    assert_eq!(new.list_from(dir, offset, 9).await.unwrap().0, ["b"]);
    let file = File { fs: &new, ..file };
    file.pwrite(3, "two").await.unwrap();
    file.close().await.unwrap();
    assert_eq!(new.cat("b").await.unwrap(), "onetwo");
}

#[tokio::test]
async fn upgrade_is_refused_while_a_hidden_file_is_open() {
    let cluster = LocalCluster::start().await;
    let a = Mount::with(&cluster, hiding()).await;
    let b = Mount::new(&cluster).await;
    for (before, after) in [(None, "created"), (Some("created"), "rewritten")] {
        let file = a.file("f", O_CREAT | libc::O_TRUNC | O_WRONLY).await;
        file.pwrite(0, after).await.unwrap();
        assert_eq!(errno(a.commit_all().await), libc::EBUSY);
        assert_eq!(b.cat("f").await.as_deref(), before);
        file.close().await.unwrap();
        a.commit_all().await.unwrap();
        assert_eq!(b.cat("f").await.unwrap(), after);
    }
}
