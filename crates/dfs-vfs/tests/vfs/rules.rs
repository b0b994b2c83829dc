//! The rules F1 to F7 of `docs/semantics.md`.

use std::{
    process::Command,
    time::{Duration, Instant},
};

use dfs_client::RenameFlags;
use dfs_local_cluster::LocalCluster;
use dfs_test_wait::{wait_until, wait_until_async};
use dfs_types::{SetAttr, SetTime, Timestamp, lock::LockClass};
use dfs_vfs::{Caller, CheckpointLog, FallocateMode, MountOptions, Visibility, WriteOffset};
use libc::{EDQUOT, EIO, EPERM, O_APPEND, O_CREAT, O_EXCL, O_RDONLY, O_RDWR, O_TRUNC, O_WRONLY};

use crate::{
    harness::{
        LONG_DEADLINE, Mount, NOBODY, ROOT, ROOT_USER, connect, errno, hiding, options,
        with_stopped_clock,
    },
    subvolumes::{create, limit_bytes, put, subvolume},
};

fn periodic() -> MountOptions {
    MountOptions {
        commit_interval: Duration::from_millis(50),
        ..options()
    }
}

fn chmod(mode: u32) -> SetAttr {
    SetAttr {
        mode: Some(mode),
        ..SetAttr::default()
    }
}

#[tokio::test]
async fn f1_all_handles_of_a_mount_share_one_content() {
    let cluster = LocalCluster::start().await;
    let a = Mount::new(&cluster).await;
    a.put("f", "old content").await;
    let reader = a.file("f", O_RDONLY).await;
    assert_eq!(reader.content().await.unwrap(), "old content");
    let writer = a.file("f", O_WRONLY | O_TRUNC).await;
    assert_eq!(reader.content().await.unwrap(), "");
    writer.pwrite(0, "abcdef").await.unwrap();
    a.write(writer.handle, WriteOffset::Mapped(1), b"M")
        .await
        .unwrap();
    a.try_write(writer.handle, WriteOffset::At(2), b"T")
        .unwrap()
        .unwrap();
    a.setattr(
        writer.ino,
        Some(writer.handle),
        Some(5),
        SetAttr::default(),
        ROOT_USER,
    )
    .await
    .unwrap();
    a.allocate(writer.handle, 4, 2, FallocateMode::Zero, ROOT_USER)
        .await
        .unwrap();
    assert_eq!(reader.content().await.unwrap(), "aMTd\0\0");
    assert_eq!(a.cat("f").await.unwrap(), "aMTd\0\0");
    assert_eq!(a.stat("f").await.unwrap().size, 6);
}

#[tokio::test]
async fn f2_close_fsync_unlock_and_last_release_commit() {
    let cluster = LocalCluster::start().await;
    let a = Mount::new(&cluster).await;
    let b = Mount::new(&cluster).await;
    let file = a.file("f", O_CREAT | O_RDWR).await;
    file.pwrite(0, "1").await.unwrap();
    file.flush().await.unwrap();
    assert_eq!(b.cat("f").await.unwrap(), "1");
    file.pwrite(1, "2").await.unwrap();
    assert_eq!(b.cat("f").await.unwrap(), "1");
    file.fsync().await.unwrap();
    assert_eq!(b.cat("f").await.unwrap(), "12");
    file.lock(LockClass::Flock).await.unwrap();
    file.pwrite(2, "3").await.unwrap();
    file.unlock(LockClass::Flock).await.unwrap();
    assert_eq!(b.cat("f").await.unwrap(), "123");
    file.flush().await.unwrap();
    a.write(file.handle, WriteOffset::Mapped(3), b"4")
        .await
        .unwrap();
    a.release(file.handle).await;
    assert_eq!(b.cat("f").await.unwrap(), "1234");
    a.setattr(file.ino, None, Some(2), SetAttr::default(), ROOT_USER)
        .await
        .unwrap();
    assert_eq!(b.cat("f").await.unwrap(), "12");
}

#[tokio::test]
async fn f2_small_hidden_file_with_attributes_is_one_commit() {
    let cluster = LocalCluster::start().await;
    let a = Mount::with(&cluster, hiding()).await;
    let b = Mount::new(&cluster).await;
    a.put("leases inode numbers", "").await;
    let entries = cluster.raft(0).status().applied_index;
    let mtime = Timestamp::new(10_413_792_000, 7).unwrap();
    let change = SetAttr {
        uid: Some(7),
        mtime: Some(SetTime::At(mtime)),
        ..chmod(0o600)
    };
    for number in 0..20 {
        let file = a
            .file(&format!("f{number}"), O_CREAT | O_EXCL | O_WRONLY)
            .await;
        file.pwrite(0, "data").await.unwrap();
        a.setattr(file.ino, None, None, change, ROOT_USER)
            .await
            .unwrap();
        file.close().await.unwrap();
    }
    // Heartbeats add a few entries for late replicas.
    let entries = cluster.raft(0).status().applied_index - entries;
    assert!(entries < 40, "{entries} entries");
    let attr = b.stat("f0").await.unwrap();
    assert_eq!(
        (attr.mode, attr.uid, attr.mtime, attr.data_version),
        (0o600, 7, mtime, 1)
    );
}

#[tokio::test]
async fn f2_later_commit_keeps_attributes_of_a_shared_file() {
    let cluster = LocalCluster::start().await;
    let a = Mount::new(&cluster).await;
    let b = Mount::new(&cluster).await;
    a.put("f", "old").await;
    let file = a.file("f", O_WRONLY).await;
    file.pwrite(0, "new").await.unwrap();
    let mtime = Timestamp::from_ns(1234);
    let change = SetAttr {
        mtime: Some(SetTime::At(mtime)),
        ..chmod(0o600)
    };
    a.setattr(file.ino, None, None, change, ROOT_USER)
        .await
        .unwrap();
    assert_eq!(b.stat("f").await.unwrap().mode, 0o600);
    file.close().await.unwrap();
    assert_eq!(b.stat("f").await.unwrap().mtime, mtime);
}

#[tokio::test]
async fn f3_hidden_files_wait_for_their_writer_and_logs_do_not() {
    let cluster = LocalCluster::start().await;
    let hiding = MountOptions {
        visibility: Visibility::Commit,
        ..periodic()
    };
    let a = Mount::with(&cluster, hiding).await;
    let b = Mount::new(&cluster).await;
    a.put("rewritten", "old").await;
    let new = a.file("new", O_CREAT | O_WRONLY).await;
    let rewritten = a.file("rewritten", O_WRONLY | O_TRUNC).await;
    let redirected = a.file("redirected", O_CREAT | O_TRUNC | O_WRONLY).await;
    redirected.flush().await.unwrap();
    let log = a.file("log", O_CREAT | O_APPEND | O_WRONLY).await;
    for file in [&new, &rewritten, &redirected] {
        file.pwrite(0, "data").await.unwrap();
    }
    log.append("data").await.unwrap();
    let reader = a.file("new", O_RDONLY).await;
    reader.lock(LockClass::Record).await.unwrap();
    reader.close().await.unwrap();
    a.syncfs().await.unwrap();
    log.append("!").await.unwrap();
    redirected.pwrite(4, "!").await.unwrap();
    wait_until_async("the log is committed", async || {
        b.cat("log").await.unwrap() == "data!"
    })
    .await;
    assert_eq!(b.cat("redirected").await, None);
    assert_eq!(b.cat("new").await, None);
    assert_eq!(b.cat("rewritten").await.unwrap(), "old");
    redirected.close().await.unwrap();
    assert_eq!(b.cat("redirected").await.unwrap(), "data!");
    new.close().await.unwrap();
    rewritten.close().await.unwrap();
    assert_eq!(b.cat("new").await.unwrap(), "data");
    assert_eq!(b.cat("rewritten").await.unwrap(), "data");
}

#[tokio::test]
async fn f3_live_visibility_starts_every_file_shared() {
    let cluster = LocalCluster::start().await;
    let live = MountOptions {
        visibility: Visibility::Live,
        ..periodic()
    };
    let a = Mount::with(&cluster, live).await;
    let b = Mount::new(&cluster).await;
    let file = a.file("f", O_CREAT | O_TRUNC | O_WRONLY).await;
    file.pwrite(0, "data").await.unwrap();
    wait_until_async("it is visible", async || {
        b.cat("f").await.as_deref() == Some("data")
    })
    .await;
}

#[tokio::test]
async fn f4_ranges_and_appends_of_two_mounts_merge() {
    let cluster = LocalCluster::start().await;
    let a = Mount::new(&cluster).await;
    let b = Mount::unnotified(&cluster).await;
    let left = a.file("f", O_CREAT | O_RDWR).await;
    let right = b.file("f", O_CREAT | O_RDWR).await;
    assert_eq!(left.ino, right.ino);
    assert_eq!(
        errno(
            Mount::new(&cluster)
                .await
                .try_open("f", O_CREAT | O_EXCL)
                .await
        ),
        libc::EEXIST
    );
    left.pwrite(0, "left").await.unwrap();
    right.pwrite(4, "right").await.unwrap();
    right.close().await.unwrap();
    left.close().await.unwrap();
    assert_eq!(b.cat("f").await.unwrap(), "leftright");

    let left = a.file("log", O_CREAT | O_APPEND | O_WRONLY).await;
    let right = b.file("log", O_CREAT | O_APPEND | O_WRONLY).await;
    for _ in 0..3 {
        left.append("a").await.unwrap();
        right.append("b").await.unwrap();
        left.fsync().await.unwrap();
        right.fsync().await.unwrap();
    }
    assert_eq!(a.cat("log").await.unwrap(), "ababab");
}

#[tokio::test]
async fn f4_unlink_of_a_jointly_created_file_frees_the_name_on_all_mounts() {
    for options in [options(), hiding()] {
        let cluster = LocalCluster::start().await;
        let client = connect(&cluster, LONG_DEADLINE).await;
        let a = Mount::stopped(client, options, CheckpointLog::default());
        let b = Mount::with(&cluster, options).await;
        let unlinked = a.file("f", O_CREAT | O_RDWR).await;
        let joined = b.file("f", O_CREAT | O_RDWR).await;
        a.unlink(ROOT, b"f", ROOT_USER).await.unwrap();
        assert_ne!(a.put("f", "new").await, unlinked.ino);
        joined.pwrite(0, "old").await.unwrap();
        joined.close().await.unwrap();
        assert_eq!(b.cat("f").await.unwrap(), "new");

        // The other mount commits first.
        let _unlinked = a.file("g", O_CREAT | O_RDWR).await;
        b.put("g", "old").await;
        a.unlink(ROOT, b"g", ROOT_USER).await.unwrap();
        assert_eq!(b.cat("g").await, None);
    }
}

#[tokio::test]
async fn f4_other_users_cannot_join_a_hidden_file() {
    let cluster = LocalCluster::start().await;
    let a = Mount::with(&cluster, hiding()).await;
    let b = Mount::new(&cluster).await;
    let file = a.file("f", O_CREAT | O_EXCL | O_WRONLY).await;
    a.setattr(file.ino, None, None, chmod(0o600), ROOT_USER)
        .await
        .unwrap();
    let joined = b.create_as(ROOT, "f", 0o644, O_RDONLY, NOBODY).await;
    assert_eq!(errno(joined), libc::EACCES);
}

#[tokio::test]
async fn f3_permissions_of_a_rewritten_file_change_at_once() {
    let cluster = LocalCluster::start().await;
    let a = Mount::with(&cluster, hiding()).await;
    let b = Mount::new(&cluster).await;
    let ino = a.put("f", "old").await;
    let file = a.file("f", O_WRONLY | O_TRUNC).await;
    file.pwrite(0, "new").await.unwrap();
    a.setattr(ino, None, None, chmod(0o600), ROOT_USER)
        .await
        .unwrap();
    assert_eq!(b.stat("f").await.unwrap().mode, 0o600);
    assert_eq!(b.cat("f").await.unwrap(), "old");
    b.setattr(ino, None, None, chmod(0o400), ROOT_USER)
        .await
        .unwrap();
    file.close().await.unwrap();
    assert_eq!(b.stat("f").await.unwrap().mode, 0o400);
}

#[tokio::test]
async fn f3_rename_and_link_commit_a_rewritten_file() {
    for options in [options(), hiding()] {
        let cluster = LocalCluster::start().await;
        let a = Mount::with(&cluster, options).await;
        let b = Mount::new(&cluster).await;
        let ino = a.put("tmp", "leftover").await;
        let file = a.file("tmp", O_WRONLY | O_TRUNC).await;
        file.pwrite(0, "renamed").await.unwrap();
        a.rename(
            (ROOT, b"tmp"),
            (ROOT, b"final"),
            RenameFlags::default(),
            ROOT_USER,
        )
        .await
        .unwrap();
        assert_eq!(b.cat("final").await.unwrap(), "renamed");
        let file = a.file("final", O_WRONLY | O_TRUNC).await;
        file.pwrite(0, "linked").await.unwrap();
        a.link(ino, ROOT, b"link").await.unwrap();
        assert_eq!(b.cat("link").await.unwrap(), "linked");
    }
}

#[tokio::test]
async fn f4_fsync_does_not_wait_for_its_own_page_aligned_append() {
    let cluster = LocalCluster::start().await;
    let a = Mount::new(&cluster).await;
    let log = a.file("log", O_CREAT | O_APPEND | O_WRONLY).await;
    let _idle = a.file("log", O_APPEND | O_WRONLY).await;
    // Only a timeout would end the wait for a continuation of the append.
    with_stopped_clock(async {
        for _ in 0..3 {
            log.append(&"x".repeat(4096)).await.unwrap();
            log.fsync().await.unwrap();
        }
    })
    .await;
}

#[tokio::test]
async fn f5_short_lived_reader_gets_one_version_of_a_rewritten_file() {
    let cluster = LocalCluster::start().await;
    let writer = Mount::new(&cluster).await;
    let reader = Mount::new(&cluster).await;
    writer.put("status", "old").await;
    with_stopped_clock(async {
        let file = reader.file("status", O_RDONLY).await;
        assert_eq!(file.content().await.unwrap(), "old");
        writer.put("status", "new and longer").await;
        assert_eq!(file.content().await.unwrap(), "old");
        file.close().await.unwrap();
    })
    .await;
    assert_eq!(reader.cat("status").await.unwrap(), "new and longer");
}

#[tokio::test]
async fn checksum_of_a_huge_hole_does_not_block_the_mount() {
    let cluster = LocalCluster::start().await;
    let a = Mount::new(&cluster).await;
    let file = a.file("sparse", O_CREAT | O_WRONLY).await;
    let ino = file.ino;
    file.pwrite(1 << 50, "x").await.unwrap();
    file.close().await.unwrap();
    let checksum = a.getxattr(ino, b"user.dfs.sha256");
    let outcome = tokio::time::timeout(Duration::from_millis(500), checksum).await;
    assert!(outcome.is_err());
}

#[tokio::test]
async fn f4_concurrent_hidden_rewrites_do_not_mix() {
    let cluster = LocalCluster::start().await;
    let a = Mount::with(&cluster, hiding()).await;
    let client = connect(&cluster, LONG_DEADLINE).await;
    let b = Mount::stopped(client, hiding(), CheckpointLog::default());
    let short = b.file("f", O_CREAT | O_TRUNC | O_WRONLY).await;
    short.pwrite(0, "short").await.unwrap();
    a.put("f", "a longer content").await;
    short.close().await.unwrap();
    assert_eq!(a.cat("f").await.unwrap(), "short");
}

#[tokio::test]
async fn f4_close_of_another_descriptor_does_not_cut_a_split_append() {
    let cluster = LocalCluster::start().await;
    let a = Mount::new(&cluster).await;
    let b = Mount::new(&cluster).await;
    a.put("log", &"-".repeat(4092)).await;
    let writer = a.file("log", O_APPEND | O_WRONLY).await;
    let other = a.file("log", O_APPEND | O_WRONLY).await;
    writer.append("head").await.unwrap();
    let rest = async {
        tokio::time::sleep(Duration::from_millis(50)).await;
        writer.append("tail").await.unwrap();
    };
    let (closed, ()) = tokio::join!(other.close(), rest);
    closed.unwrap();
    assert!(b.cat("log").await.unwrap().ends_with("-headtail"));
}

#[tokio::test]
async fn f5_open_and_lock_see_earlier_commits_without_a_notification() {
    let cluster = LocalCluster::start().await;
    let a = Mount::new(&cluster).await;
    let b = Mount::unnotified(&cluster).await;
    a.put("f", "one").await;
    let held = b.file("f", O_RDONLY).await;
    assert_eq!(held.content().await.unwrap(), "one");
    a.put("f", "second").await;
    let reopened = b.open_inode(held.ino, O_RDONLY).await.unwrap();
    assert_eq!(reopened.content().await.unwrap(), "second");
    a.put("f", "the third").await;
    held.lock(LockClass::Flock).await.unwrap();
    assert_eq!(held.content().await.unwrap(), "the third");
    assert_eq!(held.attr().await.size, 9);
}

#[tokio::test]
async fn lock_waits_for_the_release_of_a_closed_handle() {
    let cluster = LocalCluster::start().await;
    let a = Mount::new(&cluster).await;
    a.put("f", "one").await;
    let closed = a.file("f", O_RDWR).await;
    closed.lock(LockClass::Flock).await.unwrap();
    closed.pwrite(0, "two").await.unwrap();
    let reopened = a.file("f", O_RDWR).await;
    let ((), locked) = tokio::join!(a.release(closed.handle), reopened.lock(LockClass::Flock));
    locked.unwrap();
}

#[tokio::test]
async fn f5_open_handles_follow_the_inode_even_after_unlink() {
    let cluster = LocalCluster::start().await;
    let a = Mount::new(&cluster).await;
    // This mount lets the kernel cache no attributes.
    let uncached = MountOptions {
        attr_timeout: Duration::ZERO,
        ..options()
    };
    let client = crate::harness::connect(&cluster, LONG_DEADLINE).await;
    let b = Mount::stopped(client, uncached, Default::default());
    b.start();
    a.put("f", "one").await;
    let writer = a.file("f", O_RDWR).await;
    let reader = b.file("f", O_RDONLY).await;
    assert_eq!(reader.content().await.unwrap(), "one");
    a.unlink(ROOT, b"f", ROOT_USER).await.unwrap();
    assert_eq!(writer.attr().await.nlink, 0);
    writer.pwrite(0, "two").await.unwrap();
    writer.fsync().await.unwrap();
    wait_until_async("the reader follows", async || {
        reader.content().await.unwrap() == "two"
    })
    .await;
    assert_eq!(reader.attr().await.nlink, 0);
}

#[tokio::test]
async fn f5_calls_on_an_open_file_do_not_wait_for_the_end_of_a_metadata_outage() {
    let mut cluster = LocalCluster::start().await;
    let client = connect(&cluster, Duration::from_secs(24 * 3600)).await;
    let uncached = MountOptions {
        attr_timeout: Duration::ZERO,
        ..options()
    };
    let a = Mount::stopped(client, uncached, CheckpointLog::default());
    a.put("f", "content").await;
    let file = a.file("f", O_RDWR).await;
    file.pwrite(0, "CONTENT").await.unwrap();
    cluster.stop_meta(0).await;
    // The mount has no lease, so it tries to refresh the file. A call that waited for the outcome
    // would take a day.
    let calls = async { (file.attr().await.size, file.content().await.unwrap()) };
    let results = tokio::time::timeout(Duration::from_secs(60), calls).await;
    assert_eq!(results.unwrap(), (7, "CONTENT".to_owned()));
}

#[tokio::test]
async fn f5_open_files_outlast_a_metadata_outage() {
    let mut cluster = LocalCluster::start().await;
    let short_lease = MountOptions {
        attr_timeout: Duration::from_secs(1),
        ..periodic()
    };
    let a = Mount::impatient(&cluster, short_lease).await;
    a.put("f", "content").await;
    let file = a.file("f", O_RDWR).await;
    cluster.stop_meta(0).await;
    file.pwrite(0, "C").await.unwrap();
    let outage = Instant::now();
    while outage.elapsed() < crate::harness::SHORT_DEADLINE + Duration::from_secs(1) {
        assert_eq!(file.attr().await.size, 7);
        assert_eq!(file.content().await.unwrap(), "Content");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    cluster.start_meta(0).await;
    let b = Mount::new(&cluster).await;
    wait_until_async("the background commit ends", async || {
        b.cat("f").await.unwrap() == "Content"
    })
    .await;
    file.close().await.unwrap();
}

#[tokio::test]
async fn f6_failed_commit_is_reported_to_every_open_descriptor() {
    let cluster = LocalCluster::start().await;
    let a = Mount::with(&cluster, hiding()).await;
    let (dir, id) = subvolume(&cluster, &a).await;
    let ino = put(&a, dir, "f", "old").await;
    let writer = a.open_inode(ino, O_RDWR).await.unwrap();
    let bystander = a.open_inode(ino, O_RDWR).await.unwrap();
    let appender = a.open_inode(ino, O_WRONLY | O_APPEND).await.unwrap();
    let reader = a.open_inode(ino, O_RDONLY).await.unwrap();
    let new = create(&a, dir, "new").await.unwrap();
    let new_reader = a.open_inode(new.ino, O_RDONLY).await.unwrap();
    writer.pwrite(0, "lost").await.unwrap();
    new.pwrite(0, "lost").await.unwrap();
    limit_bytes(&cluster, id, 3).await;
    let (synced, flushed) = tokio::join!(writer.fsync(), new.flush());
    assert_eq!((errno(synced), errno(flushed)), (EDQUOT, EDQUOT));
    limit_bytes(&cluster, id, 1 << 30).await;

    for file in [&writer, &bystander, &new, &writer] {
        assert_eq!(errno(file.pwrite(0, "x").await), EDQUOT);
        assert_eq!(errno(file.fsync().await), EDQUOT);
        assert_eq!(errno(file.flush().await), EDQUOT);
    }
    assert_eq!(errno(new_reader.content().await), EIO);
    assert_eq!(errno(a.lookup(dir, b"new", ROOT_USER).await), libc::ENOENT);
    assert_eq!(reader.content().await.unwrap(), "old");
    assert_eq!(
        (errno(reader.fsync().await), errno(reader.fsync().await)),
        (EDQUOT, 0)
    );
    assert_eq!(errno(appender.append("x").await), EDQUOT);
    assert_eq!(errno(appender.fsync().await), EDQUOT);
    assert_eq!(errno(appender.flush().await), EDQUOT);

    appender.append("+").await.unwrap();
    appender.close().await.unwrap();
    let later = a.open_inode(ino, O_WRONLY).await.unwrap();
    later.pwrite(0, "O").await.unwrap();
    // The kernel may write pages back through a failed handle.
    a.write(writer.handle, WriteOffset::Mapped(1), b"L")
        .await
        .unwrap();
    later.close().await.unwrap();
    let second = put(&a, dir, "new", "second try").await;
    let b = Mount::new(&cluster).await;
    assert_eq!(b.list(dir).await, ["f", "new"]);
    for (ino, content) in [(ino, "OLd+"), (second, "second try")] {
        let file = b.open_inode(ino, O_RDONLY).await.unwrap();
        assert_eq!(file.content().await.unwrap(), content);
    }
}

#[tokio::test]
async fn f2_rename_fails_while_a_writer_has_an_unreported_failed_commit() {
    let cluster = LocalCluster::start().await;
    let a = Mount::new(&cluster).await;
    let (dir, id) = subvolume(&cluster, &a).await;
    let target = put(&a, dir, "final", "old").await;
    let file = create(&a, dir, "tmp").await.unwrap();
    file.pwrite(0, "lost").await.unwrap();
    limit_bytes(&cluster, id, 3).await;
    // This commit fails like one in the background: no call of the writer reports it.
    assert_eq!(errno(a.syncfs().await), EDQUOT);
    limit_bytes(&cluster, id, 1 << 30).await;

    let renamed = a.rename(
        (dir, b"tmp"),
        (dir, b"final"),
        RenameFlags::default(),
        ROOT_USER,
    );
    assert_eq!(errno(renamed.await), EDQUOT);
    assert_eq!(errno(a.link(file.ino, dir, b"link").await), EDQUOT);
    assert_eq!(errno(file.close().await), EDQUOT);
    let b = Mount::new(&cluster).await;
    assert_eq!(b.list(dir).await, ["final", "tmp"]);
    let found = b.lookup(dir, b"final", ROOT_USER).await.unwrap();
    assert_eq!(found.attr.ino, target);
}

#[tokio::test]
async fn f7_only_the_creator_modifies_a_file() {
    let cluster = LocalCluster::start().await;
    let write_once = MountOptions {
        write_once: true,
        ..periodic()
    };
    let a = Mount::with(&cluster, write_once).await;
    let b = Mount::new(&cluster).await;
    let file = a.file("f", O_CREAT | O_APPEND | O_WRONLY).await;
    file.append("one").await.unwrap();
    assert_eq!(errno(a.try_open("f", O_WRONLY).await), EPERM);
    tokio::time::sleep(Duration::from_millis(200)).await;
    assert_eq!(b.cat("f").await, None);
    file.fsync().await.unwrap();
    file.append(" two").await.unwrap();
    let ino = file.ino;
    file.close().await.unwrap();
    for flags in [
        O_WRONLY,
        O_RDWR | O_APPEND,
        O_RDONLY | O_TRUNC,
        O_CREAT | O_WRONLY,
    ] {
        assert_eq!(errno(a.try_open("f", flags).await), EPERM);
    }
    assert_eq!(
        errno(
            a.setattr(ino, None, Some(0), SetAttr::default(), ROOT_USER)
                .await
        ),
        EPERM
    );
    assert_eq!(a.cat("f").await.unwrap(), "one two");
}

#[tokio::test]
async fn f7_file_of_a_killed_writer_goes_to_the_trash() {
    let cluster = LocalCluster::start().await;
    let write_once = MountOptions {
        write_once: true,
        ..options()
    };
    let a = Mount::with(&cluster, write_once).await;
    let b = Mount::new(&cluster).await;
    // Until it is waited for, a zombie looks like a process whose descriptors are being closed.
    let mut child = Command::new("sleep").arg("60").spawn().unwrap();
    child.kill().unwrap();
    let stat = format!("/proc/{}/stat", child.id());
    wait_until("it is dead", || {
        std::fs::read_to_string(&stat).unwrap().contains(") Z")
    })
    .await;
    let killed = Caller {
        pid: child.id(),
        ..ROOT_USER
    };

    let partial = a.file("partial", O_CREAT | O_WRONLY).await;
    let inherited = a.file("inherited", O_CREAT | O_WRONLY).await;
    let ordinary = b.file("ordinary", O_CREAT | O_WRONLY).await;
    for file in [&partial, &inherited, &ordinary] {
        file.pwrite(0, "data").await.unwrap();
        file.fs.flush(file.handle, 0, killed).await.unwrap();
    }
    child.wait().unwrap();
    a.release(partial.handle).await;
    inherited.close().await.unwrap();
    assert_eq!(a.list(ROOT).await, ["inherited", "ordinary"]);
    let client = crate::harness::connect(&cluster, LONG_DEADLINE).await;
    client
        .restore_from_trash(
            partial.ino,
            ROOT,
            b"restored",
            dfs_client::RestoreDestination::Chosen,
        )
        .await
        .unwrap();
    assert_eq!(b.cat("restored").await.unwrap(), "data");
}
