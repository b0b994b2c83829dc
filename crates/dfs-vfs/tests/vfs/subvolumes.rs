//! Snapshots, quotas and the write-once policy.

use std::time::Duration;

use dfs_client::{Client, Options};
use dfs_fsm::{Command, CommandReply};
use dfs_local_cluster::LocalCluster;
use dfs_proto::v1::{self, SetPolicyRequest, log_subvolume::Change};
use dfs_types::{
    InodeId, SetAttr, SubvolumeId,
    subvolume::{Quota, SNAPSHOT_DIRECTORY},
};
use dfs_vfs::{Error, MountOptions, OpenMode};

use crate::harness::{File, Mount, ROOT, ROOT_USER, errno, options};

const CREATE: i32 = libc::O_CREAT | libc::O_WRONLY;

pub(crate) async fn propose(cluster: &LocalCluster, change: v1::LogSubvolume) -> CommandReply {
    let raft = cluster.raft(cluster.leader().unwrap());
    let result = raft.propose(Command::Subvolume(change)).await;
    result.unwrap().unwrap()
}

/// Creates the subvolume `/v`.
pub(crate) async fn subvolume(cluster: &LocalCluster, mount: &Mount) -> (InodeId, SubvolumeId) {
    let created = mount.mkdir(ROOT, b"v", 0o777, ROOT_USER).await;
    let root = created.unwrap().attr.ino;
    match propose(
        cluster,
        v1::LogSubvolume::new(SubvolumeId::NONE, Change::Create(root.0)),
    )
    .await
    {
        CommandReply::Subvolume { id } => (root, id),
        reply => panic!("unexpected reply {reply:?}"),
    }
}

/// Sets the quota of a subvolume. A limit below its accepted writes makes their commits fail.
pub(crate) async fn limit_bytes(cluster: &LocalCluster, id: SubvolumeId, bytes: usize) {
    let quota = Quota {
        bytes: Some(bytes as u64),
        inodes: None,
    };
    let change = v1::LogSubvolume::new(id, Change::SetQuota(quota.into()));
    propose(cluster, change).await;
}

pub(crate) async fn create<'a>(
    mount: &'a Mount,
    dir: InodeId,
    name: &str,
) -> Result<File<'a>, Error> {
    mount.create_as(dir, name, 0o644, CREATE, ROOT_USER).await
}

pub(crate) async fn put(mount: &Mount, dir: InodeId, name: &str, content: &str) -> InodeId {
    let file = create(mount, dir, name).await.unwrap();
    let ino = file.ino;
    file.pwrite(0, content).await.unwrap();
    file.close().await.unwrap();
    ino
}

async fn lookup(mount: &Mount, dir: InodeId, name: &[u8]) -> InodeId {
    mount.lookup(dir, name, ROOT_USER).await.unwrap().attr.ino
}

#[tokio::test]
async fn snapshot_is_hidden_read_only_and_can_be_cloned() {
    let cluster = LocalCluster::start().await;
    let mount = Mount::new(&cluster).await;
    let (root, id) = subvolume(&cluster, &mount).await;
    put(&mount, root, "f", "old").await;
    let change = v1::LogSubvolume::new(
        id,
        Change::CreateSnapshot(v1::LogSnapshot {
            name: "s".to_owned(),
            period: v1::SnapshotPeriod::Unspecified.into(),
            token: 1,
        }),
    );
    propose(&cluster, change).await;
    put(&mount, root, "f", "new").await;

    assert_eq!(mount.list(root).await, ["f"]);
    let snapshots = lookup(&mount, root, SNAPSHOT_DIRECTORY).await;
    assert_eq!(mount.list(snapshots).await, ["s"]);
    let dir = lookup(&mount, snapshots, b"s").await;
    assert_eq!(lookup(&mount, dir, b"..").await, snapshots);
    let ino = lookup(&mount, dir, b"f").await;

    let chmod = SetAttr {
        mode: Some(0o600),
        ..SetAttr::default()
    };
    let read_write = OpenMode::from_flags(libc::O_RDWR);
    let errnos = [
        errno(mount.open_inode(ino, libc::O_WRONLY).await),
        errno(mount.open_inode(ino, libc::O_RDONLY | libc::O_TRUNC).await),
        errno(mount.setattr(ino, None, None, chmod, ROOT_USER).await),
        errno(create(&mount, dir, "g").await),
        errno(mount.tmpfile(dir, 0o644, read_write, ROOT_USER).await),
        errno(mount.mkdir(snapshots, b"d", 0o755, ROOT_USER).await),
        errno(mount.unlink(dir, b"f", ROOT_USER).await),
    ];
    assert_eq!(errnos, [libc::EROFS; 7]);

    let source = mount.open_inode(ino, libc::O_RDONLY).await.unwrap();
    let copy = mount.file("copy", CREATE).await;
    let cloned = mount.copy_range((source.handle, 0), (copy.handle, 0), 100, ROOT_USER);
    assert_eq!(cloned.await.unwrap(), 3);
    copy.close().await.unwrap();
    assert_eq!(mount.cat("copy").await.unwrap(), "old");
}

#[tokio::test]
async fn write_fails_if_an_open_file_has_the_rest_of_the_quota() {
    let cluster = LocalCluster::start().await;
    let options = MountOptions {
        write_behind: true,
        ..options()
    };
    let mount = Mount::with(&cluster, options).await;
    let (root, id) = subvolume(&cluster, &mount).await;
    let quota = Quota {
        bytes: Some(4),
        inodes: Some(10),
    };
    propose(
        &cluster,
        v1::LogSubvolume::new(id, Change::SetQuota(quota.into())),
    )
    .await;
    let first = create(&mount, root, "a").await.unwrap();
    first.pwrite(0, "123").await.unwrap();
    let late = create(&mount, root, "b").await.unwrap();
    assert_eq!(errno(late.pwrite(0, "456").await), libc::EDQUOT);
    late.close().await.unwrap();
    mount.unlink(root, b"b", ROOT_USER).await.unwrap();
    first.close().await.unwrap();
    assert_eq!(mount.list(root).await, ["a"]);
    let space = mount.statfs(root).await.unwrap();
    assert_eq!((space.total_bytes, space.available_bytes), (4, 1));
    assert_eq!((space.total_inodes, space.free_inodes), (10, 8));

    mount.unlink(root, b"a", ROOT_USER).await.unwrap();
    put(&mount, root, "b", "456").await;
    mount.fsyncdir(ROOT).await.unwrap();
    assert_eq!(mount.list(root).await, ["b"]);
}

#[tokio::test]
async fn writer_cannot_take_the_quota_of_logged_files() {
    let cluster = LocalCluster::start().await;
    let behind = Mount::with(
        &cluster,
        MountOptions {
            write_behind: true,
            ..options()
        },
    )
    .await;
    let other = Mount::new(&cluster).await;
    let (root, id) = subvolume(&cluster, &other).await;
    let limit = 20 << 20;
    let quota = Quota {
        bytes: Some(limit),
        inodes: None,
    };
    propose(
        &cluster,
        v1::LogSubvolume::new(id, Change::SetQuota(quota.into())),
    )
    .await;
    let dir = behind
        .mkdir(root, b"own", 0o755, ROOT_USER)
        .await
        .unwrap()
        .attr
        .ino;
    let large = create(&other, root, "large").await.unwrap();
    put(&behind, dir, "logged", "data").await;
    let written = large.pwrite(0, &"x".repeat(limit as usize)).await;
    assert_eq!(errno(written), libc::EDQUOT);
    behind.fsyncdir(ROOT).await.unwrap();
    assert_eq!(other.list(dir).await, ["logged"]);
}

#[tokio::test]
async fn write_once_policy_applies_to_open_inodes_and_stops_background_commits() {
    let cluster = LocalCluster::start().await;
    let options = MountOptions {
        commit_interval: Duration::from_millis(20),
        ..options()
    };
    let mount = Mount::with(&cluster, options).await;
    let other = Mount::new(&cluster).await;
    let (root, id) = subvolume(&cluster, &mount).await;
    let ino = put(&mount, root, "old", "x").await;
    let _reader = mount.open_inode(ino, libc::O_RDONLY).await.unwrap();
    let request = SetPolicyRequest {
        subvolume: id.0,
        write_once: Some(true),
        ..SetPolicyRequest::default()
    };
    let admin = Client::connect(Options::new(cluster.meta_addresses(), cluster.admin())).await;
    let timeout = Duration::from_secs(30);
    let admin = admin.unwrap();
    admin.leader().send_within(timeout, &request).await.unwrap();
    let reopened = mount.open_inode(ino, libc::O_WRONLY).await;
    assert_eq!(errno(reopened), libc::EPERM);

    let flags = CREATE | libc::O_APPEND;
    let log = mount.create_as(root, "log", 0o644, flags, ROOT_USER);
    let log = log.await.unwrap();
    log.append("a").await.unwrap();
    assert_eq!(errno(create(&other, root, "log").await), libc::EPERM);
    log.fsync().await.unwrap();
    log.append("b").await.unwrap();
    tokio::time::sleep(Duration::from_millis(200)).await;
    let seen = other.open_inode(log.ino, libc::O_RDONLY).await.unwrap();
    assert_eq!(seen.content().await.unwrap(), "a");
    let ino = log.ino;
    log.close().await.unwrap();
    let seen = other.open_inode(ino, libc::O_RDONLY).await.unwrap();
    assert_eq!(seen.content().await.unwrap(), "ab");
}
