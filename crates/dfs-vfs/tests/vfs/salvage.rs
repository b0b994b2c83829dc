//! The data of a failed file goes to the trash (F6).

use std::collections::BTreeMap;

use dfs_fsm::Command;
use dfs_local_cluster::LocalCluster;
use dfs_test_wait::wait_until_async;
use dfs_types::lock::LockClass;
use dfs_vfs::WriteOffset;
use libc::{EDQUOT, EIO, O_APPEND, O_CREAT, O_EXCL, O_RDWR, O_TRUNC, O_WRONLY};

use crate::{
    harness::{LONG_DEADLINE, Mount, ROOT, ROOT_USER, connect, errno, hiding, options},
    subvolumes::{create, limit_bytes, subvolume},
};

/// Syncs `mount`, and returns the content of what it has saved by the path of the failed file.
async fn salvaged(cluster: &LocalCluster, mount: &Mount) -> BTreeMap<String, Vec<u8>> {
    mount.fsyncdir(ROOT).await.unwrap();
    let entries: Vec<_> = cluster.raft(0).read_local(|state| {
        let ids = state.namespace().trash_by_age();
        ids.map(|(_, id)| state.namespace().trashed(id).unwrap())
            .collect()
    });
    let client = connect(cluster, LONG_DEADLINE).await;
    let mut contents = BTreeMap::new();
    for (entry, attr) in entries {
        let path = String::from_utf8(entry.path.to_vec()).unwrap();
        let Some(path) = path.strip_suffix(&format!(".uncommitted-{}", attr.ino.0)) else {
            continue;
        };
        assert_eq!(attr.mode, 0o600);
        let reader = client.open_file(attr.ino).await.unwrap().reader();
        let pieces = reader.read_at(0, attr.size as usize).await.unwrap();
        assert!(contents.insert(path.to_owned(), pieces.concat()).is_none());
    }
    contents
}

fn expected(files: &[(&str, &str)]) -> BTreeMap<String, Vec<u8>> {
    let files = files.iter();
    files
        .map(|(path, content)| ((*path).to_owned(), content.as_bytes().to_vec()))
        .collect()
}

/// Returns more than one chunk of text.
fn large_text() -> String {
    "0123456789a".repeat(400_000)
}

#[tokio::test]
async fn data_over_the_quota_is_saved() {
    let cluster = LocalCluster::start().await;
    let mount = Mount::new(&cluster).await;
    let (root, id) = subvolume(&cluster, &mount).await;
    let text = large_text();
    limit_bytes(&cluster, id, text.len() + 10_000).await;
    let large = create(&mount, root, "large").await.unwrap();
    let log = create(&mount, root, "log").await.unwrap();
    log.pwrite(0, "old").await.unwrap();
    log.fsync().await.unwrap();
    log.append("new").await.unwrap();
    // Each extent is an edit, so this file is saved in several commits.
    let scattered = create(&mount, root, "scattered").await.unwrap();
    for index in 0..9000 {
        scattered.pwrite(2 * index + 1, "x").await.unwrap();
    }
    large.pwrite(0, &text).await.unwrap();
    // Accepted writes have their space, unless the quota is lowered.
    limit_bytes(&cluster, id, 3).await;

    for file in [large, log, scattered] {
        assert_eq!(errno(file.close().await), EDQUOT);
    }
    let files = [
        ("/v/large", text.as_str()),
        ("/v/log", "\0\0\0new"),
        ("/v/scattered", &"\0x".repeat(9000)),
    ];
    let saved = salvaged(&cluster, &mount).await;
    assert!(saved == expected(&files), "{:?}", saved.keys());
    assert_eq!(mount.list(root).await, ["large", "log", "scattered"]);
    for (name, size) in [("large", 0), ("log", 3), ("scattered", 0)] {
        let found = mount.lookup(root, name.as_bytes(), ROOT_USER).await;
        assert_eq!(found.unwrap().attr.size, size, "{name}");
    }
}

async fn expire_sessions(cluster: &LocalCluster) {
    let raft = cluster.raft(0);
    let sessions: Vec<_> = raft.read_local(|state| {
        state
            .cluster()
            .sessions()
            .iter()
            .map(|session| session.id)
            .collect()
    });
    let expired = raft
        .propose(Command::ExpireSessions(sessions.as_slice().into()))
        .await;
    expired.unwrap().unwrap();
}

#[tokio::test]
async fn hidden_files_that_conflict_after_session_expiry_are_saved() {
    let cluster = LocalCluster::start().await;
    let mount = Mount::with(&cluster, hiding()).await;
    let text = large_text();
    mount.put("patched", "old").await;
    mount.put("rewritten", "old").await;
    let dir = mount.mkdir(ROOT, b"d", 0o755, ROOT_USER).await.unwrap();
    let patched = mount.file("patched", O_WRONLY).await;
    let rewritten = mount.file("rewritten", O_WRONLY | O_TRUNC).await;
    let new = mount.file("new", O_CREAT | O_WRONLY).await;
    let exclusive = mount.file("lock", O_CREAT | O_EXCL | O_WRONLY).await;
    let homeless = create(&mount, dir.attr.ino, "homeless").await.unwrap();
    new.pwrite(0, &text).await.unwrap();
    patched.pwrite(1, "L").await.unwrap();
    for file in [&rewritten, &exclusive, &homeless] {
        file.pwrite(0, "mine").await.unwrap();
    }
    expire_sessions(&cluster).await;

    let other = Mount::new(&cluster).await;
    for name in ["patched", "rewritten", "new"] {
        other.put(name, "two").await;
    }
    other.rmdir(ROOT, b"d", ROOT_USER).await.unwrap();
    for file in [patched, rewritten, new, exclusive, homeless] {
        assert_ne!(errno(file.close().await), 0);
    }
    let files = [
        ("/homeless", "mine"),
        ("/lock", "mine"),
        ("/new", &text),
        ("/patched", "\0L\0"),
        ("/rewritten", "mine"),
    ];
    let saved = salvaged(&cluster, &mount).await;
    assert!(saved == expected(&files), "{:?}", saved.keys());
    for name in ["patched", "rewritten", "new"] {
        assert_eq!(other.cat(name).await.unwrap(), "two");
    }
}

#[tokio::test]
async fn data_that_conflicts_after_session_expiry_is_saved() {
    let cluster = LocalCluster::start().await;
    let mount = Mount::new(&cluster).await;
    mount.put("rewritten", "old").await;
    let dir = mount.mkdir(ROOT, b"d", 0o755, ROOT_USER).await.unwrap();
    let rewritten = mount.file("rewritten", O_WRONLY | O_TRUNC).await;
    let new = mount.file("new", O_CREAT | O_WRONLY).await;
    let untouched = create(&mount, dir.attr.ino, "untouched").await.unwrap();
    for file in [&rewritten, &new, &untouched] {
        file.pwrite(0, "mine").await.unwrap();
    }
    expire_sessions(&cluster).await;

    let other = Mount::new(&cluster).await;
    for name in ["rewritten", "new"] {
        other.put(name, "two").await;
    }
    // The name was committed at open, so it outlasts the session.
    assert_eq!(
        errno(other.rmdir(ROOT, b"d", ROOT_USER).await),
        libc::ENOTEMPTY
    );
    for file in [rewritten, new] {
        assert_ne!(errno(file.close().await), 0);
    }
    let ino = untouched.ino;
    untouched.close().await.unwrap();
    let files = [("/new", "mine"), ("/rewritten", "mine")];
    assert_eq!(salvaged(&cluster, &mount).await, expected(&files));
    for name in ["rewritten", "new"] {
        assert_eq!(other.cat(name).await.unwrap(), "two");
    }
    let committed = other.open_inode(ino, libc::O_RDONLY).await.unwrap();
    assert_eq!(committed.content().await.unwrap(), "mine");
}

#[tokio::test]
async fn data_under_a_lost_lock_is_saved_and_not_committed() {
    let cluster = LocalCluster::start().await;
    let mount = Mount::new(&cluster).await;
    mount.put("database", "old").await;
    mount.put("journal", "old").await;
    let database = mount.file("database", O_RDWR).await;
    let journal = mount.file("journal", O_WRONLY | O_APPEND).await;
    database.lock(LockClass::Flock).await.unwrap();
    database.pwrite(0, "new").await.unwrap();
    let end = WriteOffset::End { expected: 3 };
    mount.write(journal.handle, end, b"new").await.unwrap();
    expire_sessions(&cluster).await;

    for file in [journal, database] {
        assert_eq!(errno(file.close().await), EIO);
    }
    let files = [("/database", "new"), ("/journal", "\0\0\0new")];
    assert_eq!(salvaged(&cluster, &mount).await, expected(&files));
    let other = Mount::new(&cluster).await;
    for name in ["database", "journal"] {
        assert_eq!(other.cat(name).await.unwrap(), "old");
    }
}

#[tokio::test]
async fn data_of_a_close_that_times_out_is_committed_and_not_saved() {
    let mut cluster = LocalCluster::start().await;
    let mount = Mount::impatient(&cluster, options()).await;
    let file = mount.file("f", O_CREAT | O_WRONLY).await;
    cluster.stop_storage(0).await;
    cluster.stop_storage(1).await;
    file.pwrite(0, "data").await.unwrap();
    assert_eq!(errno(file.close().await), EIO);
    cluster.start_storage(0).await;
    cluster.start_storage(1).await;
    // Only the background commit can end this wait, because the mount gets no further call.
    let other = Mount::new(&cluster).await;
    wait_until_async("the data is committed", async || {
        other.cat("f").await.unwrap() == "data"
    })
    .await;
    assert_eq!(salvaged(&cluster, &mount).await, expected(&[]));
}

#[tokio::test]
async fn hidden_file_in_a_directory_that_another_mount_removes_is_saved() {
    let cluster = LocalCluster::start().await;
    let mount = Mount::with(&cluster, hiding()).await;
    let other = Mount::new(&cluster).await;
    // The creator of a directory reserves names under its exclusive lease, and others at the leader.
    for (creator, name, flags) in [(&mount, "f", 0), (&other, "g", 0), (&mount, "h", O_EXCL)] {
        let dir = creator.mkdir(ROOT, b"d", 0o755, ROOT_USER).await.unwrap();
        let file = mount.create_as(dir.attr.ino, name, 0o644, O_WRONLY | flags, ROOT_USER);
        let file = file.await.unwrap();
        file.pwrite(0, "data").await.unwrap();
        other.rmdir(ROOT, b"d", ROOT_USER).await.unwrap();
        assert_ne!(errno(file.close().await), 0);
    }
    assert_eq!(
        salvaged(&cluster, &mount).await,
        expected(&[("/f", "data"), ("/g", "data"), ("/h", "data")])
    );
}
