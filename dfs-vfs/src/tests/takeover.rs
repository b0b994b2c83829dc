//! Tests of the state that a new server restores after a crash.

use std::fs::File;

use dfs_client::LockRequest;
use dfs_common::lock::{LockClass, LockMode};
use dfs_daemon::record_file::RecordFile;

use super::*;

/// A mount whose process records what the next one needs.
struct Recorded {
    mount: Mount,
    ledger: Arc<RecordFile>,
}

impl Recorded {
    fn new() -> Self {
        let ledger = RecordFile::new().expect("memory");
        let mut mount = Mount::new();
        mount.fs = FileSystem::new(
            mount.cluster.clone(),
            mount.fs.options,
            CheckpointLog::new(Some(Arc::clone(&ledger))),
        );
        Self { mount, ledger }
    }

    /// The process dies, and another one takes over.
    fn die(&mut self) {
        let file = File::from(
            self.ledger
                .descriptor()
                .try_clone_to_owned()
                .expect("a descriptor"),
        );
        let (ledger, found) = RecordFile::open(file).expect("whole");
        ledger.take_over();
        let log = CheckpointLog::new(Some(Arc::clone(&ledger)));
        let next = FileSystem::new(self.mount.cluster.clone(), self.mount.fs.options, log);
        next.inherit(found, 1 << 40, false);
        self.ledger = ledger;
        // A killed process drops nothing.
        std::mem::forget(std::mem::replace(&mut self.mount.fs, next));
    }
}

#[tokio::test]
async fn statfs_cache_survives_takeovers() {
    let mut recorded = Recorded::new();
    recorded.mount.fs.prime_statfs_cache().await;
    recorded.mount.cluster.make_unreachable();
    for _ in 0..2 {
        recorded.die();
        let root = recorded
            .mount
            .fs
            .getattr(InodeId::ROOT, None)
            .await
            .expect("root");
        assert_eq!(
            (root.attr.kind, root.attr.mode, root.ttl),
            (FileKind::Directory, 0o755, Duration::ZERO)
        );
        assert_eq!(recorded.mount.fs.statfs().await.capacity_bytes, 1000);
    }
}

#[tokio::test]
async fn unlinked_writable_file_is_readable_after_takeover() {
    let mut recorded = Recorded::new();
    let mount = &recorded.mount;
    let unwritten = mount.file("a", "one").await;
    let written = mount.file("b", "old").await;
    let first = mount.open(unwritten, libc::O_RDWR).await.handle;
    let second = mount.open(written, libc::O_RDWR).await.handle;
    mount.write(second, 0, "new").await;
    mount.fs.fsync(second).await.expect("fsync");
    for name in [&b"a"[..], b"b"] {
        mount.fs.unlink(InodeId::ROOT, name).await.expect("unlink");
    }
    for _ in 0..2 {
        recorded.die();
        let mount = &recorded.mount;
        assert_eq!(mount.size(unwritten, Some(first)).await, (3, true));
        assert_eq!(mount.read(first).await, "one");
        assert_eq!(mount.read(second).await, "new");
    }
}

#[tokio::test]
async fn file_opened_before_first_commit_is_readable_after_unlink() {
    let mut recorded = Recorded::new();
    let mut readers = Vec::new();
    for is_removed_first in [false, true] {
        let mount = &recorded.mount;
        let (ino, writer) = mount.create("here-document").await;
        mount.write(writer, 0, "text").await;
        let [first, second] = [
            mount.open(ino, READ).await.handle,
            mount.open(ino, READ).await.handle,
        ];
        mount.fs.flush(writer, NOBODY).await.expect("flush");
        // The kernel sends the RELEASE of a closed file later, and does not wait for it.
        if is_removed_first {
            mount
                .fs
                .unlink(InodeId::ROOT, b"here-document")
                .await
                .expect("unlink");
            mount.fs.release(writer).await;
        } else {
            mount.fs.release(writer).await;
            mount
                .fs
                .unlink(InodeId::ROOT, b"here-document")
                .await
                .expect("unlink");
        }
        assert_eq!(mount.read(first).await, "text");
        readers.push(second);
    }
    recorded.die();
    for reader in readers {
        assert_eq!(
            recorded.mount.read(reader).await,
            "text",
            "in the next process"
        );
    }
}

#[tokio::test]
async fn pinned_version_survives_takeover_until_lock() {
    let mut recorded = Recorded::new();
    let other = Mount::of(&recorded.mount.cluster);
    let ino = recorded.mount.file("f", "old and long").await;
    let both = recorded.mount.open(ino, libc::O_RDWR).await.handle;
    assert_eq!(recorded.mount.read(both).await, "old and long");
    other.replace(ino, "new").await;
    for _ in 0..2 {
        recorded.die();
        assert_eq!(
            recorded.mount.read(both).await,
            "old and long",
            "no mixture"
        );
    }
    recorded.die();
    let request = LockRequest {
        class: LockClass::Flock,
        owner: 1,
        kind: LockMode::Exclusive,
        start: 0,
        end: 9,
        pid: 0,
    };
    for _ in 0..2 {
        recorded
            .mount
            .fs
            .lock(both, ino, request, false, &AtomicBool::new(false))
            .await
            .expect("free");
        assert_eq!(
            recorded.mount.read(both).await,
            "new",
            "who locks a file gets the latest version"
        );
        recorded.die();
    }
    assert_eq!(recorded.mount.read(both).await, "new", "and keeps it");
}

#[tokio::test]
async fn pinned_version_survives_unrelated_unlink() {
    let mut recorded = Recorded::new();
    let other = Mount::of(&recorded.mount.cluster);
    for name in ["x", "y", "z"] {
        recorded.mount.file(name, "").await;
    }
    let ino = recorded.mount.file("f", "old and long").await;
    let both = recorded.mount.open(ino, libc::O_RDWR).await.handle;
    assert_eq!(recorded.mount.read(both).await, "old and long");
    other.replace(ino, "new").await;
    // Before a name is removed, the cluster is told of all writers.
    recorded
        .mount
        .fs
        .unlink(InodeId::ROOT, b"x")
        .await
        .expect("unlink");
    recorded.die();
    recorded
        .mount
        .fs
        .unlink(InodeId::ROOT, b"y")
        .await
        .expect("unlink");
    assert_eq!(
        recorded.mount.read(both).await,
        "old and long",
        "no mixture"
    );
    recorded
        .mount
        .fs
        .unlink(InodeId::ROOT, b"z")
        .await
        .expect("unlink");
    assert_eq!(
        recorded.mount.read(both).await,
        "old and long",
        "still the same"
    );
    recorded
        .mount
        .fs
        .write(both, WriteOffset::At(0), b"more")
        .await
        .expect_err("it would make a mixture");
}

#[tokio::test]
async fn lock_refreshes_all_handles() {
    let mut recorded = Recorded::new();
    let other = Mount::of(&recorded.mount.cluster);
    let ino = recorded.mount.file("f", "old and long").await;
    let [locked, read] = [
        recorded.mount.open(ino, libc::O_RDWR).await.handle,
        recorded.mount.open(ino, libc::O_RDWR).await.handle,
    ];
    assert_eq!(
        (
            recorded.mount.read(locked).await,
            recorded.mount.read(read).await
        )
            .0,
        "old and long"
    );
    other.replace(ino, "new").await;
    recorded.die();
    let request = LockRequest {
        class: LockClass::Flock,
        owner: 1,
        kind: LockMode::Exclusive,
        start: 0,
        end: 9,
        pid: 0,
    };
    recorded
        .mount
        .fs
        .lock(locked, ino, request, false, &AtomicBool::new(false))
        .await
        .expect("free");
    assert_eq!(recorded.mount.read(read).await, "new");
}

#[tokio::test]
async fn reader_of_unlinked_file_sees_all_writes() {
    for is_published in [false, true] {
        let mount = Mount::new();
        let (ino, writer) = mount.create("t").await;
        let reader = mount.open(ino, READ).await.handle;
        mount.write(writer, 0, "a").await;
        if is_published {
            mount.fs.flush(writer, NOBODY).await.expect("flush");
        }
        mount.fs.unlink(InodeId::ROOT, b"t").await.expect("unlink");
        mount.write(writer, 1, "b").await;
        mount.close(writer).await;
        assert_eq!(mount.read(reader).await, "ab");
    }
}

#[tokio::test]
async fn refresh_by_lock_or_fsync_survives_takeover() {
    for is_locked in [true, false] {
        let mut recorded = Recorded::new();
        let other = Mount::of(&recorded.mount.cluster);
        recorded.mount.file("x", "").await;
        let ino = recorded.mount.file("f", "old and long").await;
        let both = recorded.mount.open(ino, libc::O_RDWR).await.handle;
        assert_eq!(recorded.mount.read(both).await, "old and long");
        // Gives the file a writer.
        recorded
            .mount
            .fs
            .unlink(InodeId::ROOT, b"x")
            .await
            .expect("unlink");
        other.replace(ino, "new").await;
        let request = LockRequest {
            class: LockClass::Flock,
            owner: 1,
            kind: LockMode::Exclusive,
            start: 0,
            end: 9,
            pid: 0,
        };
        if is_locked {
            recorded
                .mount
                .fs
                .lock(both, ino, request, false, &AtomicBool::new(false))
                .await
                .expect("free");
        } else {
            recorded.mount.fs.fsync(both).await.expect("nothing to do");
        }
        let read = recorded.mount.read(both).await;
        recorded.die();
        if is_locked {
            assert_eq!(read, "new");
        }
        assert_eq!(recorded.mount.read(both).await, read, "no mixture");
    }
}

#[tokio::test]
async fn appender_continues_and_reports_loss_once() {
    let mut recorded = Recorded::new();
    let mount = &recorded.mount;
    let ino = mount.file("log", "one ").await;
    let [synced, closed] = [
        mount.open(ino, WRITE | libc::O_APPEND).await.handle,
        mount.open(ino, WRITE | libc::O_APPEND).await.handle,
    ];
    let other = mount.open(ino, WRITE).await.handle;
    mount.append(synced, "lost ").await;
    // The second time, nothing was written since.
    recorded.die();
    recorded.die();
    let mount = &recorded.mount;
    mount.append(synced, "two ").await;
    mount.fs.fsync(synced).await.expect_err("a line is missing");
    assert_eq!(
        mount.cluster.content("log").as_deref(),
        Some(&b"one two "[..])
    );
    recorded.die();
    let mount = &recorded.mount;
    mount.fs.fsync(synced).await.expect("the program knows it");
    mount.append(closed, "three").await;
    mount
        .fs
        .flush(closed, NOBODY)
        .await
        .expect_err("a line is missing");
    assert_eq!(
        mount.cluster.content("log").as_deref(),
        Some(&b"one two three"[..])
    );
    mount
        .fs
        .write(other, WriteOffset::At(0), b"O")
        .await
        .expect_err("it may have written what is lost");
}

#[tokio::test]
async fn loss_is_not_reported_twice() {
    let mut recorded = Recorded::new();
    let mount = &recorded.mount;
    let ino = mount.file("log", "one ").await;
    let [synced, closed] = [
        mount.open(ino, WRITE | libc::O_APPEND).await.handle,
        mount.open(ino, WRITE | libc::O_APPEND).await.handle,
    ];
    mount.append(synced, "lost").await;
    recorded.die();
    recorded
        .mount
        .fs
        .fsync(synced)
        .await
        .expect_err("a line is missing");
    recorded
        .mount
        .fs
        .flush(closed, NOBODY)
        .await
        .expect_err("a line is missing");
    recorded.die();
    recorded
        .mount
        .fs
        .fsync(synced)
        .await
        .expect("the program knows it");
    recorded
        .mount
        .fs
        .flush(closed, NOBODY)
        .await
        .expect("the program knows it");
}

#[tokio::test]
async fn appender_fails_if_other_changes_were_lost() {
    let mut recorded = Recorded::new();
    let mount = &recorded.mount;
    let ino = mount.file("log", "old").await;
    let emptied = mount
        .open(ino, WRITE | libc::O_APPEND | libc::O_TRUNC)
        .await;
    let (_, new) = mount.create_with("new", libc::O_APPEND).await;
    let handles = [emptied.handle, new];
    for handle in handles {
        mount.append(handle, "lost").await;
    }
    recorded.die();
    for handle in handles {
        recorded
            .mount
            .fs
            .write(handle, WriteOffset::End, b"more")
            .await
            .expect_err("its start is missing");
    }
}

#[tokio::test]
async fn write_error_survives_takeover() {
    let mut recorded = Recorded::new();
    let ino = recorded.mount.file("f", "old").await;
    let failed = recorded.mount.open(ino, libc::O_RDWR).await.handle;
    recorded
        .mount
        .cluster
        .fail_open_writer(Some(ErrorCode::TimedOut));
    recorded
        .mount
        .fs
        .write(failed, WriteOffset::At(3), b"lost")
        .await
        .expect_err("no writer");
    recorded.mount.cluster.fail_open_writer(None);
    recorded
        .mount
        .fs
        .fsync(failed)
        .await
        .expect_err("it is told");
    for _ in 0..2 {
        recorded.die();
        recorded
            .mount
            .fs
            .write(failed, WriteOffset::End, b"more")
            .await
            .expect_err("something is missing");
        recorded
            .mount
            .fs
            .fsync(failed)
            .await
            .expect_err("it is told again");
        recorded
            .mount
            .fs
            .flush(failed, NOBODY)
            .await
            .expect_err("and by close");
    }
    recorded.mount.fs.release(failed).await;
    assert_eq!(
        recorded.mount.cluster.content("f").as_deref(),
        Some(&b"old"[..])
    );
}
