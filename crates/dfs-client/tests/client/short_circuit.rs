//! Short-circuit reads. The nodes have no proxies, and all of them are on this host.

use std::{fs::File, os::unix::fs::FileExt as _};

use dfs_client::{Client, ClusterFile, Options};
use dfs_local_cluster::{ClusterOptions, LocalCluster};
use dfs_storage::engine::inspect;
use dfs_test_wait::wait_until;

use crate::{pattern, put, read_all};

const CHUNK: usize = 1 << 20;
const BLOCK: usize = 4096;
const NODES: usize = 3;

async fn start_cluster(storage_flags: &[(&'static str, &'static str)]) -> LocalCluster {
    LocalCluster::start_with(ClusterOptions {
        storages: NODES,
        meta_flags: vec![("--chunk-size", "1M"), ("--write-quorum", "3")],
        storage_flags: storage_flags.to_vec(),
        ..ClusterOptions::default()
    })
    .await
}

fn options(cluster: &LocalCluster) -> Options {
    Options::new(cluster.meta_addresses(), cluster.client())
}

async fn connect(cluster: &LocalCluster) -> Client {
    Client::connect(options(cluster)).await.expect("connects")
}

/// Reads one block with a new reader, which does not read ahead.
async fn check_block(file: &ClusterFile, data: &[u8], at: usize) {
    let found = file.reader().read_at(at as u64, BLOCK).await;
    assert!(found.expect("reads").concat() == data[at..at + BLOCK]);
}

#[tokio::test]
async fn local_replicas_are_read_without_storage_requests() {
    let cluster = start_cluster(&[]).await;
    let dfs = connect(&cluster).await;
    // The last chunk ends within a block.
    let data = pattern(2 * CHUNK + 300_001, 1);
    let file = put(&dfs, "f", &data).await;
    for block in [200, 17, 90] {
        check_block(&file, &data, block * BLOCK).await;
    }
    let stats = dfs.read_stats();
    assert_eq!(stats.short_circuit_opens, 1);
    assert_eq!(stats.short_circuit_bytes, 3 * BLOCK as u64);

    assert!(read_all(&file).await == data);
    let stats = dfs.read_stats();
    assert!(stats.short_circuit_bytes >= data.len() as u64);
    assert_eq!(stats.storage_requests, 0);
}

#[tokio::test]
async fn small_chunks_and_disabled_clients_use_the_network() {
    let cluster = start_cluster(&[]).await;
    for (name, length, short_circuit) in [("small", 100_000, true), ("large", CHUNK, false)] {
        let options = Options {
            short_circuit,
            ..options(&cluster)
        };
        let dfs = Client::connect(options).await.expect("connects");
        let data = pattern(length, 2);
        assert!(read_all(&put(&dfs, name, &data).await).await == data);
        let stats = dfs.read_stats();
        assert_eq!(stats.short_circuit_opens, 0, "{name}");
        assert!(stats.storage_bytes >= length as u64, "{name}");
    }
}

#[tokio::test]
async fn client_uses_the_network_if_the_node_refuses() {
    let cluster = start_cluster(&[("--no-short-circuit", "")]).await;
    let dfs = connect(&cluster).await;
    let data = pattern(CHUNK, 3);
    assert!(read_all(&put(&dfs, "f", &data).await).await == data);
    assert_eq!(dfs.read_stats().short_circuit_bytes, 0);
}

#[tokio::test]
async fn flipped_bit_is_never_returned_and_is_reported() {
    let cluster = start_cluster(&[]).await;
    let dfs = connect(&cluster).await;
    let data = pattern(CHUNK, 4);
    let ino = put(&dfs, "f", &data).await.ino();
    let at = 100 * BLOCK;
    // Corrupt one replica at a time until it is the one that clients open.
    for node in 0..NODES {
        let dir = cluster.storage_dir(node);
        let replicas = inspect::replicas(&dir).expect("lists");
        let replica = File::options().write(true).open(&replicas[0].path);
        let replica = replica.expect("opens");
        replica
            .write_all_at(&[data[at] ^ 1], at as u64)
            .expect("writes");
        let dfs = connect(&cluster).await;
        check_block(&dfs.open_file(ino).await.expect("opens"), &data, at).await;
        let stats = dfs.read_stats();
        assert_eq!(stats.short_circuit_opens, 1);
        if stats.short_circuit_bytes == 0 {
            wait_until("the corrupt replica is quarantined", || {
                dir.join("quarantine").read_dir().expect("lists").count() > 0
            })
            .await;
            return;
        }
        replica
            .write_all_at(&[data[at]], at as u64)
            .expect("writes");
    }
    panic!("no read has met the corrupt replica");
}

#[tokio::test]
async fn reads_continue_across_a_restart_of_the_nodes() {
    let mut cluster = start_cluster(&[]).await;
    let dfs = connect(&cluster).await;
    let data = pattern(2 * CHUNK, 5);
    let file = put(&dfs, "f", &data).await;
    check_block(&file, &data, 50 * BLOCK).await;
    for node in 0..NODES {
        cluster.stop_storage(node).await;
    }
    // The descriptor outlives the process that passed it.
    check_block(&file, &data, 100 * BLOCK).await;
    for node in 0..NODES {
        cluster.start_storage(node).await;
    }
    // The nodes now have other sockets. An attempt may still fail on a closed connection.
    for block in [30, 90, 150, 210] {
        check_block(&file, &data, CHUNK + block * BLOCK).await;
    }
    assert_eq!(dfs.read_stats().short_circuit_opens, 2);
}
