//! When the kernel keeps and drops the pages of a file.

use std::time::Duration;

use dfs_local_cluster::LocalCluster;
use dfs_test_wait::{wait_until, wait_until_async};
use dfs_types::lock::LockClass;
use dfs_vfs::{CacheMode, WriteOffset};
use libc::{O_APPEND, O_RDONLY, O_RDWR, O_WRONLY};

use crate::harness::{Mount, PageNotification};

async fn caching_of_next_open(mount: &Mount, name: &str) -> CacheMode {
    let file = mount.file(name, O_RDONLY).await;
    let caching = file.caching;
    file.close().await.unwrap();
    caching
}

#[tokio::test]
async fn pages_survive_own_changes_but_not_those_of_other_mounts() {
    let cluster = LocalCluster::start().await;
    let a = Mount::new(&cluster).await;
    let b = Mount::new(&cluster).await;
    a.put("f", "one").await;
    assert_eq!(caching_of_next_open(&a, "f").await, CacheMode::Keep);
    assert_eq!(caching_of_next_open(&b, "f").await, CacheMode::Drop);
    assert_eq!(caching_of_next_open(&b, "f").await, CacheMode::Keep);
    let file = a.file("f", O_RDWR | O_APPEND).await;
    file.append("two").await.unwrap();
    file.fsync().await.unwrap();
    file.lock(LockClass::Flock).await.unwrap();
    file.close().await.unwrap();
    a.put("f", "new").await;
    assert_eq!(caching_of_next_open(&a, "f").await, CacheMode::Keep);
    assert_eq!(a.kernel.notifications(), []);
    assert_eq!(caching_of_next_open(&b, "f").await, CacheMode::Drop);
}

#[tokio::test]
async fn pages_are_stale_until_the_kernel_has_used_a_handle() {
    let cluster = LocalCluster::start().await;
    let a = Mount::new(&cluster).await;
    let b = Mount::new(&cluster).await;
    a.put("f", "data").await;
    let first = b.file("f", O_RDONLY).await;
    assert_eq!(b.file("f", O_RDONLY).await.caching, CacheMode::Drop);
    first.content().await.unwrap();
    assert_eq!(b.file("f", O_RDONLY).await.caching, CacheMode::Keep);
}

#[tokio::test]
async fn feed_reset_invalidates_the_pages_of_a_changed_open_file() {
    let cluster = LocalCluster::start().await;
    let a = Mount::new(&cluster).await;
    let b = Mount::unnotified(&cluster).await;
    let ino = a.put("f", "one").await;
    a.put("unchanged", "data").await;
    let file = b.file("f", O_RDONLY).await;
    let _unchanged = b.file("unchanged", O_RDONLY).await;
    a.put("f", "two").await;
    // The first response of the feed is a reset.
    b.start();
    wait_until("it is invalidated", || !b.kernel.notifications().is_empty()).await;
    assert_eq!(file.content().await.unwrap(), "two");
    // A rewrite would be two commits, and cause either one invalidation or two.
    let writer = a.file("f", O_WRONLY).await;
    writer.pwrite(0, "six").await.unwrap();
    writer.close().await.unwrap();
    wait_until_async("it is invalidated again", async || {
        b.kernel.notifications().len() == 2
    })
    .await;
    assert_eq!(
        b.kernel.notifications(),
        [PageNotification::Invalidate(ino); 2]
    );
    assert_eq!(file.content().await.unwrap(), "six");
}

#[tokio::test]
async fn open_extends_a_cached_size_that_is_too_small() {
    let cluster = LocalCluster::start().await;
    let a = Mount::new(&cluster).await;
    let b = Mount::unnotified(&cluster).await;
    let ino = a.put("f", "one").await;
    b.stat("f").await.unwrap();
    a.put("f", "longer").await;
    b.open_inode(ino, O_RDONLY).await.unwrap();
    assert!(
        b.kernel
            .notifications()
            .contains(&PageNotification::Extend(ino, 6))
    );
}

#[tokio::test]
async fn padded_page_is_dropped_before_the_size_is_extended() {
    let cluster = LocalCluster::start().await;
    let a = Mount::new(&cluster).await;
    let b = Mount::unnotified(&cluster).await;
    let ino = a.put("f", "one").await;
    let follower = b.file("f", O_RDWR).await;
    follower.content().await.unwrap();
    let log = a.file("f", O_WRONLY | O_APPEND).await;
    log.append("two").await.unwrap();
    log.fsync().await.unwrap();
    follower.fsync().await.unwrap();
    assert_eq!(follower.attr().await.size, 6);
    let expected = [
        PageNotification::Invalidate(ino),
        PageNotification::Extend(ino, 6),
    ];
    assert_eq!(b.kernel.notifications()[..2], expected);
}

#[tokio::test]
async fn read_after_a_truncation_is_short_and_its_attributes_are_not_cached() {
    let cluster = LocalCluster::start().await;
    let a = Mount::new(&cluster).await;
    let b = Mount::unnotified(&cluster).await;
    let ino = a.put("f", "longer").await;
    let file = b.file("f", O_RDONLY).await;
    b.getattr_of_handle(ino, file.handle).await.unwrap();
    a.put("f", "one").await;
    let reply = b.getattr_of_handle(ino, file.handle).await.unwrap();
    assert_eq!((reply.attr.size, reply.ttl), (3, Duration::ZERO));
    let pieces = b.read_pages(file.handle, 0, 4096).await;
    assert_eq!(pieces.unwrap().concat(), b"one");
}

#[tokio::test]
async fn append_at_an_unexpected_offset_invalidates_the_pages() {
    let cluster = LocalCluster::start().await;
    let a = Mount::new(&cluster).await;
    let ino = a.put("f", "one").await;
    let file = a.file("f", O_WRONLY | O_APPEND).await;
    a.write(file.handle, WriteOffset::End { expected: 1 }, b"two")
        .await
        .unwrap();
    wait_until("the kernel is notified", || {
        a.kernel.notifications().len() >= 3
    })
    .await;
    // Extending the size leaves an empty page in the cache, which is dropped too.
    let expected = [
        PageNotification::Invalidate(ino),
        PageNotification::Extend(ino, 6),
        PageNotification::Invalidate(ino),
    ];
    assert_eq!(a.kernel.notifications(), expected);
    assert_eq!(a.cat("f").await.unwrap(), "onetwo");
}
