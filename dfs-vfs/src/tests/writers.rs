//! Tests of in-place writes that race with commits from other mounts.

use std::sync::atomic::Ordering;

use dfs_client::LockRequest;
use dfs_common::lock::{LockClass, LockMode};

use super::{super::ranges::FallocateMode, dirty_owners::CallerId, *};

const LOCK: LockRequest = LockRequest {
    class: LockClass::Flock,
    owner: 1,
    kind: LockMode::Exclusive,
    start: 0,
    end: 9,
    pid: 0,
};

/// Two mounts of one cluster.
struct Two {
    here: Mount,
    there: Mount,
}

impl Two {
    fn new() -> Self {
        let here = Mount::new();
        Self {
            there: Mount::of(&here.cluster),
            here,
        }
    }

    /// Replaces the content of a file through the other mount.
    async fn commit_remotely(&self, ino: InodeId, content: &str) {
        self.there.replace(ino, content).await;
    }

    /// Opens a file for reading and writing, and leaves it written, synced and read.
    async fn daemon(&self, ino: InodeId) -> u64 {
        let daemon = self.here.open(ino, libc::O_RDWR).await.handle;
        self.here.write(daemon, 0, "O").await;
        self.here.fs.fsync(daemon).await.expect("fsync");
        assert_eq!(self.here.read(daemon).await, "One");
        daemon
    }

    async fn lock(&self, ino: InodeId, handle: u64) {
        self.try_lock(ino, handle).await.expect("locked");
    }

    async fn try_lock(&self, ino: InodeId, handle: u64) -> Result<(), Error> {
        self.here
            .fs
            .lock(handle, ino, LOCK, false, &AtomicBool::new(false))
            .await
    }

    async fn append(&self, handle: u64, text: &str) {
        self.here
            .fs
            .write(handle, WriteOffset::End, text.as_bytes())
            .await
            .expect("appended");
    }

    /// Checks that a write is refused, and told by each close until the next sync.
    async fn rejects(&self, ino: InodeId, handle: u64) {
        let errno =
            |outcome: Result<(), Error>| outcome.expect_err("it has read another version").errno();
        let fs = &self.here.fs;
        assert_eq!(
            errno(fs.write(handle, WriteOffset::At(1), b"x").await),
            libc::ESTALE
        );
        assert_eq!(
            errno(
                fs.try_write(handle, WriteOffset::At(1), b"x")
                    .await
                    .expect("at once")
            ),
            libc::ESTALE
        );
        assert_eq!(errno(fs.resize(ino, Some(handle), 2).await), libc::ESTALE);
        assert_eq!(errno(fs.flush(handle, NOBODY).await), libc::ESTALE);
        assert_eq!(errno(fs.fsync(handle).await), libc::ESTALE);
        fs.flush(handle, NOBODY).await.expect("it was told");
    }

    fn content(&self) -> String {
        String::from_utf8(self.here.cluster.content("f").expect("published")).expect("text")
    }
}

#[tokio::test]
async fn open_for_write_starts_from_latest_version() {
    let two = Two::new();
    let ino = two.here.file("f", "one").await;
    let daemon = two.daemon(ino).await;
    two.commit_remotely(ino, "One\ntwo").await;
    let appending = two.here.open(ino, WRITE | libc::O_APPEND).await.handle;
    two.append(appending, "\nthree").await;
    two.here.close(appending).await;
    assert_eq!(two.content(), "One\ntwo\nthree");
    two.commit_remotely(ino, "12345").await;
    two.here
        .fs
        .setattr(ino, None, Some(4), SetAttr::default())
        .await
        .expect("truncate by path");
    assert_eq!(two.content(), "1234");
    two.here.close(daemon).await;
    assert!(two.here.fs.inodes.get(ino).is_none());
}

#[tokio::test]
async fn write_after_stale_read_is_rejected() {
    let two = Two::new();
    let ino = two.here.file("f", "one").await;
    let daemon = two.daemon(ino).await;
    two.commit_remotely(ino, "two").await;
    let second = two.here.open(ino, libc::O_RDWR).await.handle;
    two.rejects(ino, daemon).await;
    assert_eq!(two.content(), "two");
    // It has heard of that, and goes on with the other version.
    assert_eq!(two.here.read(daemon).await, "two");
    two.here.write(daemon, 0, "T").await;
    two.here.write(second, 2, "O").await;
    two.here.fs.fsync(second).await.expect("fsync");
    assert_eq!(two.content(), "TwO");
    assert_eq!(two.here.read(daemon).await, "TwO");
    two.here.write(daemon, 1, "W").await;
    two.here.close(second).await;
    two.here.close(daemon).await;
    assert_eq!(two.content(), "TWO");
}

#[tokio::test]
async fn append_and_truncate_succeed_after_stale_read() {
    let two = Two::new();
    let ino = two.here.file("f", "one").await;
    let daemon = two.daemon(ino).await;
    two.commit_remotely(ino, "two").await;
    let second = two.here.open(ino, WRITE).await.handle;
    two.append(daemon, "+").await;
    two.rejects(ino, daemon).await;
    assert_eq!(two.content(), "two+");
    assert_eq!(two.here.read(daemon).await, "two+");
    two.commit_remotely(ino, "three").await;
    two.here.close(two.here.open(ino, WRITE).await.handle).await;
    two.here
        .fs
        .setattr(ino, Some(daemon), Some(0), SetAttr::default())
        .await
        .expect("ftruncate");
    two.here.write(daemon, 0, "four").await;
    two.here.close(daemon).await;
    assert_eq!(two.content(), "four");
    two.here.close(second).await;
}

#[tokio::test]
async fn lock_refreshes_to_latest_version() {
    let two = Two::new();
    let ino = two.here.file("f", "one").await;
    let daemon = two.daemon(ino).await;
    let reader = two
        .here
        .open(two.here.file("g", "1").await, libc::O_RDWR)
        .await
        .handle;
    two.commit_remotely(ino, "two").await;
    two.lock(ino, daemon).await;
    assert_eq!(two.here.read(daemon).await, "two");
    two.here.write(daemon, 0, "T").await;
    two.here.close(daemon).await;
    assert_eq!(two.content(), "Two");
    // Nobody writes this file here, so there is no writer.
    let other = two
        .here
        .cluster
        .lookup(InodeId::ROOT, b"g")
        .await
        .expect("found")
        .ino;
    assert_eq!(two.here.read(reader).await, "1");
    two.commit_remotely(other, "2").await;
    two.lock(other, reader).await;
    assert_eq!(two.here.read(reader).await, "2");
    two.here.write(reader, 1, "+").await;
    two.here.close(reader).await;
    assert_eq!(two.here.cluster.content("g").as_deref(), Some(&b"2+"[..]));
}

#[tokio::test]
async fn relock_fails_after_stale_read_under_lost_lock() {
    let two = Two::new();
    let written = two.here.file("f", "one").await;
    let only_read = two.here.file("g", "one").await;
    let handles = [
        (written, two.daemon(written).await),
        (
            only_read,
            two.here.open(only_read, libc::O_RDWR).await.handle,
        ),
    ];
    for (ino, handle) in handles {
        two.lock(ino, handle).await;
        two.here.read(handle).await;
        two.here.cluster.end_session();
        two.lock(ino, handle).await;
        two.commit_remotely(ino, "two").await;
        // A read may replace the writer of the ended session.
        two.here.read(handle).await;
        let refused = two
            .try_lock(ino, handle)
            .await
            .expect_err("it would go on with what it has read");
        assert_eq!(refused.errno(), libc::ESTALE);
        two.here.fs.unlock(ino, LOCK).await;
        two.lock(ino, handle).await;
        assert_eq!(two.here.read(handle).await, "two");
        two.here.write(handle, 0, "T").await;
        two.here.close(handle).await;
    }
    assert_eq!(two.content(), "Two");
    assert_eq!(two.here.cluster.content("g").as_deref(), Some(&b"Two"[..]));
}

#[tokio::test]
async fn first_lock_succeeds_after_session_expiry() {
    let two = Two::new();
    let ino = two.here.file("f", "one").await;
    let daemon = two.daemon(ino).await;
    two.here.cluster.end_session();
    two.commit_remotely(ino, "two").await;
    two.lock(ino, daemon).await;
    assert_eq!(two.here.read(daemon).await, "two");
    two.here.write(daemon, 0, "T").await;
    two.here.close(daemon).await;
    assert_eq!(two.content(), "Two");
}

#[tokio::test]
async fn killed_process_data_does_not_replace_later_version() {
    let two = Two::new();
    let ino = two.here.file("f", "one").await;
    let survivor = two.here.open(ino, libc::O_RDWR).await.handle;
    let killed = async || {
        let killed = two.here.open(ino, libc::O_RDWR).await.handle;
        two.here.write(killed, 0, "?").await;
        two.here
            .fs
            .inodes
            .get(ino)
            .expect("open")
            .set_killed(Some(killed));
        two.here.fs.release(killed).await;
    };
    killed().await;
    two.commit_remotely(ino, "two").await;
    two.lock(ino, survivor).await;
    assert_eq!(two.here.read(survivor).await, "two");
    two.here
        .fs
        .commit_before_unlock(survivor)
        .await
        .expect("unlocked");
    assert_eq!(two.content(), "two");
    killed().await;
    two.commit_remotely(ino, "three").await;
    two.here.fs.flush(survivor, NOBODY).await.expect("flush");
    assert_eq!(two.content(), "three");
    // What a living program has written is kept.
    two.append(survivor, "+").await;
    killed().await;
    two.commit_remotely(ino, "four").await;
    two.lock(ino, survivor).await;
    two.here.close(survivor).await;
    assert_eq!(two.content(), "?hree+");
}

#[tokio::test]
async fn next_lock_holder_does_not_see_killed_process_data() {
    let mount = Mount::new();
    let ino = mount.file("f", "one").await;
    let survivor = mount.open(ino, libc::O_RDWR).await.handle;
    let lock = async |handle, class, owner| {
        let request = LockRequest {
            class,
            owner,
            ..LOCK
        };
        mount
            .fs
            .lock(handle, ino, request, false, &AtomicBool::new(false))
            .await
            .expect("locked");
    };
    let write = async |handle, owner, text| {
        mount.fs.record_writer(
            handle,
            CallerId {
                owner: Some(owner),
                thread: 0,
            },
        );
        mount.write(handle, 0, text).await;
    };
    for class in [LockClass::Flock, LockClass::Record] {
        let killed = mount.open(ino, libc::O_RDWR).await.handle;
        lock(killed, class, 7).await;
        write(killed, 7, "?").await;
        assert_eq!(mount.read(survivor).await, "?ne");
        mount
            .fs
            .inodes
            .get(ino)
            .expect("open")
            .set_killed(Some(killed));
        // Record locks end when the process closes the file, the others when the handle is
        // released.
        match class {
            LockClass::Record => mount.fs.unlock_records(ino, 7).await,
            LockClass::Flock => mount.fs.unlock_handle(killed).await,
        }
        lock(survivor, class, 8).await;
        assert_eq!(mount.read(survivor).await, "one", "{class:?}");
        mount.fs.release(killed).await;
        mount
            .fs
            .commit_before_unlock(survivor)
            .await
            .expect("unlocked");
        assert_eq!(mount.cluster.content("f").as_deref(), Some(&b"one"[..]));
    }
    // The parent of a killed process has written through the same handle, without a lock. That is
    // kept.
    let shared = mount.open(ino, libc::O_RDWR).await.handle;
    write(shared, 6, "O").await;
    lock(shared, LockClass::Record, 7).await;
    write(shared, 7, "On").await;
    mount
        .fs
        .inodes
        .get(ino)
        .expect("open")
        .set_killed(Some(shared));
    mount.fs.unlock_records(ino, 7).await;
    lock(survivor, LockClass::Record, 8).await;
    assert_eq!(mount.read(survivor).await, "One");
    mount.close(shared).await;
    mount.close(survivor).await;
    assert_eq!(mount.cluster.content("f").as_deref(), Some(&b"One"[..]));
}

#[tokio::test]
async fn rejected_write_is_reported_after_relock() {
    let two = Two::new();
    let ino = two.here.file("f", "one").await;
    let careless = two.daemon(ino).await;
    two.commit_remotely(ino, "two").await;
    let second = two.here.open(ino, WRITE).await.handle;
    let errno = |outcome: Result<(), Error>| outcome.expect_err("a write was refused").errno();
    let fs = &two.here.fs;
    assert_eq!(
        errno(fs.write(careless, WriteOffset::At(1), b"x").await),
        libc::ESTALE
    );
    fs.commit_before_unlock(careless).await.expect("unlocked");
    two.lock(ino, careless).await;
    two.here.write(careless, 0, "T").await;
    fs.commit_before_unlock(careless).await.expect("unlocked");
    assert_eq!(two.content(), "Two");
    assert_eq!(errno(fs.flush(careless, NOBODY).await), libc::ESTALE);
    assert_eq!(errno(fs.fsync(careless).await), libc::ESTALE);
    two.here.close(careless).await;
    two.here.close(second).await;
}

#[tokio::test]
async fn first_write_does_not_mix_versions() {
    let two = Two::new();
    let ino = two.here.file("f", "one").await;
    let reading = two.here.open(ino, libc::O_RDWR).await.handle;
    let blind = two.here.open(ino, libc::O_RDWR).await.handle;
    assert_eq!(two.here.read(reading).await, "one");
    two.commit_remotely(ino, "two").await;
    two.rejects(ino, reading).await;
    assert_eq!(two.content(), "two");
    assert_eq!(two.here.read(reading).await, "two");
    two.here.write(reading, 0, "T").await;
    two.here.write(blind, 2, "O").await;
    two.here.close(reading).await;
    two.here.close(blind).await;
    assert_eq!(two.content(), "TwO");
}

#[tokio::test]
async fn first_write_after_suspend_is_not_lost() {
    let mount = Mount::new();
    let ino = mount.file("log", "").await;
    let daemon = mount.open(ino, WRITE).await.handle;
    let synced = async |content: &str| {
        mount.fs.fsync(daemon).await.expect("fsync");
        assert_eq!(
            mount.cluster.content("log").as_deref(),
            Some(content.as_bytes())
        );
    };
    mount.write(daemon, 0, "one").await;
    synced("one").await;
    mount.cluster.end_session_unnoticed();
    assert!(
        mount
            .fs
            .try_write(daemon, WriteOffset::End, b"x")
            .await
            .is_none(),
        "the cluster has to be asked first"
    );
    mount.write(daemon, 3, "two").await;
    synced("onetwo").await;
    mount.cluster.end_session_unnoticed();
    mount
        .fs
        .setattr(ino, Some(daemon), Some(3), SetAttr::default())
        .await
        .expect("ftruncate");
    synced("one").await;
    mount.cluster.end_session_unnoticed();
    mount.replace(ino, "three").await;
    synced("three").await;
    mount.close(daemon).await;
}

#[tokio::test]
async fn write_during_commit_belongs_to_next_commit() {
    let mount = Mount::new();
    let (ino, handle) = mount.create("f").await;
    mount.write(handle, 0, "one").await;
    let answer = mount.cluster.delay_response();
    let writing = async {
        assert_eq!(mount.cluster.content("f").as_deref(), Some(&b"one"[..]));
        mount.write(handle, 3, "two").await;
        answer.notify_one();
    };
    let (synced, ()) = tokio::join!(mount.fs.fsync(handle), writing);
    synced.expect("fsync");
    let inode = mount.fs.inodes.get(ino).expect("open");
    let slot = inode.slot().await;
    let left = inode
        .uncommitted(slot.as_ref().expect("a writer"))
        .expect("something is left");
    assert!(!left.is_untouched && left.set.mtime.is_some(), "{left:?}");
    drop(slot);
    mount.close(handle).await;
    assert_eq!(mount.cluster.content("f").as_deref(), Some(&b"onetwo"[..]));
}

#[tokio::test]
async fn write_leases_are_acquired_concurrently() {
    const FILES: usize = 1000;
    let mount = Mount::new();
    let mut open = Vec::new();
    for number in 0..FILES {
        let ino = mount.file(&number.to_string(), "").await;
        open.push(mount.open(ino, libc::O_RDWR).await.handle);
    }
    mount.fs.unlink(InodeId::ROOT, b"7").await.expect("unlink");
    assert_eq!(mount.cluster.take_log(), vec!["open_writer"; FILES]);
    assert_eq!(mount.cluster.opened_at_once(), LEASE_CONCURRENCY);
    for handle in open {
        mount.close(handle).await;
    }
}

#[tokio::test]
async fn write_timestamps_use_cluster_clock() {
    let mount = Mount::new();
    let a = mount.file("a", "").await;
    let b = mount.file("b", "").await;
    let mtime = |ino| mount.cluster.attr(ino).mtime_ns;
    for _ in 0..3 {
        mount.replace(a, "written").await;
        let now = SetAttr {
            mtime: Some(SetTime::Now),
            ..SetAttr::default()
        };
        mount.fs.setattr(b, None, None, now).await.expect("touch");
        assert!(mtime(a) < mtime(b), "{} and {}", mtime(a), mtime(b));
        mount.replace(a, "again").await;
        assert!(mtime(b) < mtime(a), "{} and {}", mtime(b), mtime(a));
    }
}

/// Writes through `handle` while no writer can be opened.
async fn fail_to_write(mount: &Mount, handle: u64, place: WriteOffset) {
    mount.cluster.fail_open_writer(Some(ErrorCode::TimedOut));
    assert_eq!(
        mount
            .fs
            .write(handle, place, b"lost")
            .await
            .expect_err("no writer")
            .errno(),
        libc::EIO
    );
    mount.cluster.fail_open_writer(None);
}

async fn reports_failure(mount: &Mount, handle: u64) {
    let errno = |outcome: Result<(), Error>| outcome.expect_err("something is missing").errno();
    for _ in 0..2 {
        for place in [WriteOffset::At(4), WriteOffset::End, WriteOffset::Mapped(0)] {
            assert_eq!(
                errno(mount.fs.write(handle, place, b"more").await),
                libc::EIO
            );
        }
        assert_eq!(
            errno(
                mount
                    .fs
                    .try_write(handle, WriteOffset::End, b"more")
                    .await
                    .expect("at once")
            ),
            libc::EIO
        );
        assert_eq!(errno(mount.fs.fsync(handle).await), libc::EIO);
        assert_eq!(errno(mount.fs.flush(handle, NOBODY).await), libc::EIO);
    }
}

#[tokio::test]
async fn failed_first_write_is_sticky_until_close_or_truncate() {
    let mount = Mount::new();
    let ino = mount.file("f", "old").await;
    for (place, content) in [(WriteOffset::At(0), "old+"), (WriteOffset::At(3), "old++")] {
        let [failed, other] = [
            mount.open(ino, libc::O_RDWR).await.handle,
            mount.open(ino, WRITE).await.handle,
        ];
        fail_to_write(&mount, failed, place).await;
        reports_failure(&mount, failed).await;
        mount
            .fs
            .write(other, WriteOffset::End, b"+")
            .await
            .expect("nothing is missing here");
        mount.close(other).await;
        reports_failure(&mount, failed).await;
        assert_eq!(mount.read(failed).await, content);
        mount.fs.release(failed).await;
        assert_eq!(
            mount.cluster.content("f").as_deref(),
            Some(content.as_bytes())
        );
    }

    let failed = mount.open(ino, WRITE).await.handle;
    mount.cluster.fail_open_writer(Some(ErrorCode::TimedOut));
    mount
        .fs
        .resize(ino, Some(failed), 1)
        .await
        .expect_err("no writer");
    mount.cluster.fail_open_writer(None);
    reports_failure(&mount, failed).await;
    mount
        .fs
        .resize(ino, Some(failed), 0)
        .await
        .expect("emptied");
    mount.write(failed, 0, "new").await;
    mount.close(failed).await;
    assert_eq!(mount.cluster.content("f").as_deref(), Some(&b"new"[..]));
}

#[tokio::test]
async fn failed_append_is_reported_once_and_log_continues() {
    let mount = Mount::new();
    let ino = mount.file("log", "one").await;
    let log = mount.open(ino, WRITE | libc::O_APPEND).await.handle;
    fail_to_write(&mount, log, WriteOffset::End).await;
    assert_eq!(
        mount
            .fs
            .fsync(log)
            .await
            .expect_err("a line is missing")
            .errno(),
        libc::EIO
    );
    mount.append(log, "two").await;
    mount.fs.fsync(log).await.expect("it was told");
    // Most programs do not sync their log.
    mount.cluster.end_session();
    fail_to_write(&mount, log, WriteOffset::End).await;
    mount.append(log, "three").await;
    assert_eq!(
        mount
            .fs
            .flush(log, NOBODY)
            .await
            .expect_err("a line is missing")
            .errno(),
        libc::EIO
    );
    mount.close(log).await;
    assert_eq!(
        mount.cluster.content("log").as_deref(),
        Some(&b"onetwothree"[..])
    );
}

#[tokio::test]
async fn log_continues_after_failed_set_id_check() {
    let mount = Mount::new();
    let ino = mount.file("log", "one").await;
    let log = mount.open(ino, WRITE | libc::O_APPEND).await.handle;
    mount.append(log, "two").await;
    mount.cluster.fail_getattr(Some(ErrorCode::TimedOut));
    mount
        .fs
        .clear_set_id(log, WriteOffset::End)
        .await
        .expect_err("whether it has such bits is not known");
    mount.cluster.fail_getattr(None);
    assert_eq!(
        mount
            .fs
            .fsync(log)
            .await
            .expect_err("a line is missing")
            .errno(),
        libc::EIO
    );
    mount.append(log, "three").await;
    mount.fs.fsync(log).await.expect("it was told");
    assert_eq!(
        mount.cluster.content("log").as_deref(),
        Some(&b"onetwothree"[..])
    );
    mount.close(log).await;
}

#[tokio::test]
async fn failed_writeback_is_reported_to_all_write_handles() {
    let mount = Mount::new();
    let ino = mount.file("f", "old").await;
    let first = mount.open(ino, libc::O_RDWR).await.handle;
    let second = mount.open(ino, libc::O_RDWR).await.handle;
    fail_to_write(&mount, second, WriteOffset::Mapped(0)).await;
    reports_failure(&mount, first).await;
    mount.fs.release(second).await;
    mount.fs.release(first).await;
    assert_eq!(mount.cluster.content("f").as_deref(), Some(&b"old"[..]));
}

#[tokio::test]
async fn write_error_after_session_expiry_is_per_handle() {
    let mount = Mount::new();
    let ino = mount.file("log", "one").await;
    let [daemon, failed] = [
        mount.open(ino, WRITE).await.handle,
        mount.open(ino, WRITE).await.handle,
    ];
    mount.write(daemon, 3, "two").await;
    mount.fs.fsync(daemon).await.expect("fsync");
    mount.cluster.end_session();
    fail_to_write(&mount, failed, WriteOffset::At(6)).await;
    mount
        .fs
        .write(daemon, WriteOffset::End, b"three")
        .await
        .expect("it has lost nothing");
    reports_failure(&mount, failed).await;
    mount.fs.release(failed).await;
    mount.close(daemon).await;
    assert_eq!(
        mount.cluster.content("log").as_deref(),
        Some(&b"onetwothree"[..])
    );
}

#[tokio::test]
async fn live_mmap_writes_survive_killed_writer() {
    let process = Killed::new();
    for (is_killed_first, has_killed_written) in [(true, false), (true, true), (false, false)] {
        let mount = Mount::new();
        let ino = mount.file("f", "one").await;
        let [mapped, killed] = [
            mount.open(ino, libc::O_RDWR).await.handle,
            mount.open(ino, WRITE).await.handle,
        ];
        // The program closes its descriptor, and keeps the mapping.
        mount.fs.flush(mapped, NOBODY).await.expect("flush");
        mount
            .fs
            .write(mapped, WriteOffset::Mapped(0), b"O")
            .await
            .expect("written back");
        if has_killed_written {
            mount.write(killed, 2, "E").await;
        }
        let unmap = async || {
            mount.fs.unlock_handle(mapped).await;
            mount.fs.release(mapped).await;
        };
        if !is_killed_first {
            unmap().await;
        }
        mount.fs.flush(killed, process.0.id()).await.expect("flush");
        mount.fs.unlock_handle(killed).await;
        mount.fs.release(killed).await;
        if is_killed_first {
            unmap().await;
        }
        let expected = if has_killed_written { b"OnE" } else { b"One" };
        assert_eq!(mount.cluster.content("f").as_deref(), Some(&expected[..]));
    }
}

#[tokio::test]
async fn clean_close_does_not_commit_killed_process_data() {
    let mount = Mount::new();
    let process = Killed::new();
    let ino = mount.file("f", "one").await;
    let [idle, killed] = [
        mount.open(ino, WRITE).await.handle,
        mount.open(ino, WRITE).await.handle,
    ];
    mount
        .fs
        .allocate(idle, 0, 1, FallocateMode::Extend)
        .await
        .expect("nothing to do");
    mount.close(idle).await;
    mount.write(killed, 0, "X").await;
    mount.fs.flush(killed, process.0.id()).await.expect("flush");
    mount.fs.release(killed).await;
    assert_eq!(mount.cluster.content("f").as_deref(), Some(&b"one"[..]));
}

#[tokio::test]
async fn fsync_skips_commit_only_for_unlinked_file() {
    for (refusal, outcome) in [
        (ErrorCode::NotFound, Ok(())),
        (ErrorCode::NoWriteLease, Err(libc::ESTALE)),
    ] {
        let mount = Mount::new();
        let (_, handle) = mount.create("f").await;
        mount.write(handle, 0, "x").await;
        mount.cluster.fail_commit(Some(refusal));
        assert_eq!(
            mount.fs.fsync(handle).await.map_err(|error| error.errno()),
            outcome
        );
    }
}

#[tokio::test]
async fn each_failure_of_a_writer_is_counted_once() {
    let mount = Mount::new();
    let failed = || mount.fs.commit_stats().failed.load(Ordering::Relaxed);
    for count in 1..=2 {
        // Chunks that could not be stored are told by close(2), which then has nothing to publish.
        let (_, handle) = mount.create(&format!("f{count}")).await;
        mount.write(handle, 0, "x").await;
        mount.cluster.end_session();
        for _ in 0..2 {
            mount
                .fs
                .write(handle, WriteOffset::At(1), b"y")
                .await
                .expect_err("the writer has failed");
            mount
                .fs
                .flush(handle, NOBODY)
                .await
                .expect_err("the writer has failed");
        }
        mount.fs.release(handle).await;
        assert_eq!(failed(), count);
    }
    let (_, handle) = mount.create("g").await;
    mount.write(handle, 0, "x").await;
    mount.cluster.fail_commit(Some(ErrorCode::NoSpace));
    mount
        .fs
        .fsync(handle)
        .await
        .expect_err("cannot be published");
    mount
        .fs
        .flush(handle, NOBODY)
        .await
        .expect_err("the writer has failed");
    mount.fs.release(handle).await;
    assert_eq!(failed(), 3);
}
