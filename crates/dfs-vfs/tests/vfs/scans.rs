//! Prefetching for scans.

use dfs_client::Client;
use dfs_local_cluster::LocalCluster;
use dfs_types::InodeId;
use dfs_vfs::{CheckpointLog, MountOptions};
use futures::{StreamExt as _, stream};
use libc::{O_RDONLY, O_RDWR};

use crate::harness::{LONG_DEADLINE, Mount, ROOT, ROOT_USER, connect, options};

fn name(number: usize) -> String {
    format!("f{number:04}")
}

/// Creates files that contain their own names, and returns their inodes.
async fn populate(mount: &Mount, count: usize) -> Vec<InodeId> {
    let puts = stream::iter(0..count).map(async |number| {
        let name = name(number);
        Box::pin(mount.put(&name, &name)).await
    });
    puts.buffered(32).collect().await
}

async fn scan(mount: &Mount, count: usize) {
    for name in (0..count).map(name) {
        assert_eq!(mount.cat(&name).await.unwrap(), name);
    }
}

async fn content(mount: &Mount, ino: InodeId, flags: i32) -> String {
    let file = mount.open_inode(ino, flags).await.unwrap();
    let content = file.content().await.unwrap();
    file.close().await.unwrap();
    content
}

async fn metered(cluster: &LocalCluster, options: MountOptions) -> (Mount, Client) {
    let client = connect(cluster, LONG_DEADLINE).await;
    let mount = Mount::stopped(client.clone(), options, CheckpointLog::default());
    (mount.started().await, client)
}

#[tokio::test]
async fn thousand_small_files_in_order_take_at_most_100_storage_requests() {
    let cluster = LocalCluster::start().await;
    populate(&Mount::new(&cluster).await, 1000).await;
    let (mount, client) = metered(&cluster, options()).await;
    scan(&mount, 1000).await;
    let requests = client.read_stats().storage_requests;
    assert!((1..=100).contains(&requests), "{requests} requests");
}

#[tokio::test]
async fn open_sees_every_commit_although_the_file_was_prefetched() {
    let cluster = LocalCluster::start().await;
    let writer = Mount::new(&cluster).await;
    let inodes = populate(&writer, 10).await;
    let (reader, client) = metered(&cluster, options()).await;
    reader.list(ROOT).await;
    scan(&reader, 4).await;
    let requests = client.read_stats().storage_requests;
    assert_eq!(content(&reader, inodes[6], O_RDONLY).await, name(6));
    assert_eq!(client.read_stats().storage_requests, requests);

    writer.put(&name(9), "remote").await;
    assert_eq!(content(&reader, inodes[9], O_RDONLY).await, "remote");
    reader.put(&name(8), "local").await;
    assert_eq!(content(&reader, inodes[8], O_RDONLY).await, "local");
    writer.put(&name(7), "for writers").await;
    assert_eq!(content(&reader, inodes[7], O_RDWR).await, "for writers");

    reader
        .unlink(ROOT, name(5).as_bytes(), ROOT_USER)
        .await
        .unwrap();
    let reopened = reader.open_inode(inodes[5], O_RDONLY).await;
    assert!(reopened.is_err());
}

#[tokio::test]
async fn prefetched_entry_is_recalled_by_a_remote_unlink() {
    let cluster = LocalCluster::start().await;
    let writer = Mount::new(&cluster).await;
    populate(&writer, 10).await;
    let (reader, client) = metered(&cluster, options()).await;
    // The fifth lookup waits for the page that the fourth has requested.
    for number in 0..5 {
        reader.stat(&name(number)).await.unwrap();
    }
    let cached = client.metadata_cache().lookup(ROOT, name(9).as_bytes());
    assert!(cached.is_some_and(|attr| attr.is_some()));

    writer
        .unlink(ROOT, name(9).as_bytes(), ROOT_USER)
        .await
        .unwrap();
    assert_eq!(reader.cat(&name(9)).await, None);
}
