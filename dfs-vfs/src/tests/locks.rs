//! Tests of locks and their owners.

use dfs_client::LockRequest;
use dfs_common::lock::{LockClass, LockMode};

use super::{dirty_owners::CallerId, *};

const PROCESS: u64 = 77;

async fn lock_through(mount: &Mount, handle: u64, ino: InodeId) -> Result<(), Error> {
    let request = LockRequest {
        class: LockClass::Record,
        owner: PROCESS,
        kind: LockMode::Shared,
        start: 0,
        end: 9,
        pid: 1,
    };
    mount
        .fs
        .commit_before_downgrade(handle, ino, request)
        .await?;
    mount
        .fs
        .lock(handle, ino, request, false, &AtomicBool::new(false))
        .await
}

#[tokio::test]
async fn lock_belongs_to_last_locking_handle() {
    let mount = Mount::new();
    let ino = mount.file("f", "x").await;
    let first = mount.open(ino, READ).await.handle;
    let second = mount.open(ino, READ).await.handle;
    lock_through(&mount, first, ino).await.expect("free");
    // The program closes the file, but a child process still has it open.
    mount.fs.unlock_records(ino, PROCESS).await;
    assert_eq!(mount.cluster.take_log(), ["unlock"]);
    lock_through(&mount, second, ino).await.expect("free");
    mount.fs.unlock_handle(first).await;
    assert_eq!(
        mount.cluster.take_log(),
        [] as [&str; 0],
        "the child ends, and its parent keeps the lock"
    );
    mount.fs.unlock_handle(second).await;
    assert_eq!(mount.cluster.take_log(), ["unlock"]);
}

#[tokio::test]
async fn lock_in_grace_period_returns_eagain() {
    let mount = Mount::new();
    let ino = mount.file("f", "x").await;
    let handle = mount.open(ino, READ).await.handle;
    mount.cluster.fail_locks(ErrorCode::Overloaded);
    assert_eq!(
        lock_through(&mount, handle, ino)
            .await
            .expect_err("nobody knows")
            .errno(),
        libc::EAGAIN
    );
}

#[tokio::test]
async fn lock_fails_after_lost_create_race() {
    let mount = Mount::new();
    let (ino, handle) = mount.create("f").await;
    // When the lock asks who has the name, nobody else has published it yet.
    mount.cluster.fail_commit(Some(ErrorCode::AlreadyExists));
    let refused = lock_through(&mount, handle, ino)
        .await
        .expect_err("others lock another file");
    assert_eq!(refused.errno(), libc::EAGAIN);
}

/// A process whose record locks belong to `owner`.
fn process(owner: u64) -> CallerId {
    CallerId {
        owner: Some(owner),
        thread: 0,
    }
}

/// Opens a published file and writes `text` to its start, as a process would.
async fn change(mount: &Mount, ino: InodeId, by: CallerId, text: &str) -> u64 {
    let handle = mount.open(ino, libc::O_RDWR).await.handle;
    mount.fs.record_writer(handle, by);
    mount.write(handle, 0, text).await;
    handle
}

#[tokio::test]
async fn lock_downgrade_commits_first() {
    let mount = Mount::new();
    let ino = mount.file("f", "old").await;
    let handle = change(&mount, ino, process(PROCESS), "new").await;
    lock_through(&mount, handle, ino).await.expect("free");
    assert_eq!(
        mount.cluster.content("f").as_deref(),
        Some(&b"old"[..]),
        "it had no lock before"
    );
    lock_through(&mount, handle, ino).await.expect("shared");
    assert_eq!(mount.cluster.content("f").as_deref(), Some(&b"new"[..]));
}
