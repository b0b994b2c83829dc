//! Tests of files, such as logs, that are appended to and never closed.

use super::*;

impl Mount {
    /// Lets the kernel close `handle` because its program was killed.
    async fn kill(&self, handle: u64, killed: &Killed) {
        self.fs.flush(handle, killed.0.id()).await.expect("flush");
        self.fs.unlock_handle(handle).await;
        self.fs.release(handle).await;
    }

    fn text(&self, name: &str) -> Option<String> {
        self.cluster
            .content(name)
            .map(|content| String::from_utf8(content).expect("text"))
    }
}

#[tokio::test]
async fn appends_of_killed_process_are_kept() {
    let mount = Mount::new();
    let killed = Killed::new();
    let (ino, log) = mount.create_with("log", libc::O_APPEND).await;
    mount.append(log, "one ").await;
    mount.kill(log, &killed).await;
    assert_eq!(mount.text("log").as_deref(), Some("one "));
    let log = mount.open(ino, WRITE | libc::O_APPEND).await.handle;
    mount.append(log, "two").await;
    mount.kill(log, &killed).await;
    assert_eq!(mount.text("log").as_deref(), Some("one two"));

    let (_, silent) = mount.create_with("silent", libc::O_APPEND).await;
    mount.kill(silent, &killed).await;
    assert_eq!(mount.text("silent"), None, "nothing was appended");
}

#[tokio::test]
async fn appends_after_other_changes_of_killed_process_are_discarded() {
    let mount = Mount::new();
    let killed = Killed::new();
    let (_, new) = mount.create("new").await;
    mount.append(new, "half").await;
    mount.kill(new, &killed).await;
    assert_eq!(mount.text("new"), None, "it was not created for appending");

    let ino = mount.file("old", "whole").await;
    let emptied = mount
        .open(ino, WRITE | libc::O_APPEND | libc::O_TRUNC)
        .await
        .handle;
    mount.append(emptied, "half").await;
    mount.kill(emptied, &killed).await;
    assert_eq!(mount.text("old").as_deref(), Some("whole"));
    let cut = mount.open(ino, WRITE | libc::O_APPEND).await.handle;
    mount.append(cut, "half").await;
    mount.fs.resize(ino, Some(cut), 2).await.expect("ftruncate");
    mount.kill(cut, &killed).await;
    assert_eq!(mount.text("old").as_deref(), Some("whole"));
    let changed = mount.open(ino, WRITE).await.handle;
    mount.write(changed, 0, "W").await;
    mount.append(changed, "half").await;
    mount.kill(changed, &killed).await;
    assert_eq!(mount.text("old").as_deref(), Some("whole"));
}

#[tokio::test]
async fn killed_keep_commits_all_data() {
    let mount = Mount::with(&FakeCluster::default(), |options| {
        options.keeps_killed = true
    });
    let killed = Killed::new();
    let (ino, new) = mount.create("wal").await;
    mount.write(new, 0, "one").await;
    mount.kill(new, &killed).await;
    assert_eq!(mount.text("wal").as_deref(), Some("one"));
    let changed = mount.open(ino, libc::O_RDWR).await.handle;
    mount.write(changed, 0, "O").await;
    mount.kill(changed, &killed).await;
    assert_eq!(mount.text("wal").as_deref(), Some("One"));
}

#[tokio::test]
async fn non_append_changes_count_until_committed() {
    let mount = Mount::new();
    let killed = Killed::new();
    let ino = mount.file("log", "old").await;
    let log = mount.open(ino, WRITE | libc::O_APPEND).await.handle;
    // As logrotate does with copytruncate, while the program goes on writing.
    mount.append(log, "er").await;
    mount.fs.resize(ino, Some(log), 0).await.expect("ftruncate");
    let answer = mount.cluster.delay_response();
    let appending = async {
        mount.append(log, "new").await;
        answer.notify_one();
    };
    let (synced, ()) = tokio::join!(mount.fs.fsync(log), appending);
    synced.expect("fsync");
    assert_eq!(mount.text("log").as_deref(), Some(""));
    mount.kill(log, &killed).await;
    assert_eq!(mount.text("log").as_deref(), Some("new"));
}

#[tokio::test]
async fn appends_are_committed_in_background() {
    let mount = Mount::new();
    let killed = Killed::new();
    let (ino, log) = mount.create_with("log", libc::O_APPEND).await;
    mount.fs.commit_appended(Duration::ZERO).await;
    assert_eq!(mount.text("log"), None, "nothing was appended");
    mount.append(log, "one ").await;
    mount.fs.commit_appended(Duration::ZERO).await;
    assert_eq!(mount.text("log").as_deref(), Some("one "));
    // Readers on this mount do not wait for the next time.
    let reader = mount.open(ino, READ).await.handle;
    mount.append(log, "and ").await;
    assert_eq!(mount.read(reader).await, "one and ");
    mount.fs.commit_appended(Duration::ZERO).await;
    mount.append(log, "two ").await;
    assert_eq!(
        mount.fs.read(reader, 8, 100).await.expect("read").concat(),
        b"two "
    );
    mount.fs.release(reader).await;
    // What is appended during a publication belongs to the next one.
    let answer = mount.cluster.delay_response();
    let appending = async {
        mount.append(log, "three ").await;
        answer.notify_one();
    };
    tokio::join!(mount.fs.commit_appended(Duration::ZERO), appending);
    assert_eq!(mount.text("log").as_deref(), Some("one and two "));
    mount.fs.commit_appended(Duration::ZERO).await;
    assert_eq!(mount.text("log").as_deref(), Some("one and two three "));

    // Not with changes that were made otherwise, until somebody has published them.
    mount.append(log, "four").await;
    let other = mount.open(ino, WRITE).await.handle;
    mount.write(other, 0, "O").await;
    mount.fs.commit_appended(Duration::ZERO).await;
    assert_eq!(mount.text("log").as_deref(), Some("one and two three "));
    mount.fs.fsync(other).await.expect("fsync");
    mount.append(log, "!").await;
    let answer = mount.cluster.delay_response();
    let dying = async {
        mount.write(other, 0, "T").await;
        mount.fs.flush(other, killed.0.id()).await.expect("flush");
        answer.notify_one();
    };
    tokio::join!(mount.fs.commit_appended(Duration::ZERO), dying);
    mount.fs.release(other).await;
    mount.kill(log, &killed).await;
    assert_eq!(
        mount.text("log").as_deref(),
        Some("One and two three four!"),
        "half a change is not published"
    );
}

#[tokio::test]
async fn readers_see_appends_after_unacknowledged_background_commit() {
    let mount = Mount::new();
    let (ino, log) = mount.create_with("log", libc::O_APPEND).await;
    mount.append(log, "one ").await;
    mount.fs.fsync(log).await.expect("fsync");
    mount.append(log, "two ").await;
    mount.cluster.drop_responses(true);
    mount.fs.commit_appended(Duration::ZERO).await;
    assert_eq!(mount.text("log").as_deref(), Some("one two "));
    mount.append(log, "three").await;
    let reader = mount.open(ino, READ).await.handle;
    assert_eq!(mount.read(reader).await, "one two three");
    mount.cluster.drop_responses(false);
    mount.fs.commit_appended(Duration::ZERO).await;
    assert_eq!(mount.read(reader).await, "one two three");
}

#[tokio::test]
async fn appends_continue_after_failed_background_commit() {
    let mount = Mount::new();
    let (_, log) = mount.create_with("log", libc::O_APPEND).await;
    mount.append(log, "one ").await;
    for code in [
        ErrorCode::Unavailable,
        ErrorCode::VersionConflict,
        ErrorCode::AlreadyExists,
    ] {
        mount.cluster.fail_commit(Some(code));
        mount.fs.commit_appended(Duration::ZERO).await;
        mount.append(log, "more ").await;
    }
    mount.cluster.fail_commit(None);
    mount.fs.fsync(log).await.expect("fsync");
    assert_eq!(mount.text("log").as_deref(), Some("one more more more "));

    let once = Mount::with(&FakeCluster::default(), |options| options.write_once = true);
    let (_, log) = once.create_with("log", libc::O_APPEND).await;
    once.append(log, "whole").await;
    once.fs.commit_appended(Duration::ZERO).await;
    assert_eq!(once.text("log"), None, "it could not be written any more");
}
