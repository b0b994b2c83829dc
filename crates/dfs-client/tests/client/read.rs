//! The read path: access patterns, replica failures, corruption and memory use.

use std::collections::BTreeSet;

use dfs_client::{Client, CommitMode, FileReader, Options};
use dfs_proto::v1;
use dfs_test_wait::wait_until;
use dfs_types::ErrorCode;
use tokio::time::timeout;

use crate::{
    ALWAYS, CHUNK, Cluster, LONG_TIMEOUT, SHORT_DEADLINE, TEST_TIMEOUT, commit, content, pattern,
    proxy::{ANY_METHOD, Fault},
    put, read_all,
};

const BIG: usize = 1 << 20;

async fn cluster_with_big_chunks() -> Cluster {
    Cluster::with_flags(1, 3, &[("--chunk-size", "1M")]).await
}

async fn check(reader: &FileReader, data: &[u8], at: usize, len: usize) {
    let found = reader
        .read_at(at as u64, len)
        .await
        .expect("reads")
        .concat();
    assert!(
        found == data[at..data.len().min(at + len)],
        "{len} bytes at {at}"
    );
}

#[tokio::test]
async fn sequential_and_random_reads_return_written_data() {
    let cluster = cluster_with_big_chunks().await;
    let dfs = cluster.connect().await;
    let data = pattern(6 * BIG + 12_345, 5);
    let file = put(&dfs, "f", &data).await;
    for step in [4096, 100_000, BIG, 3 * BIG] {
        let reader = file.reader();
        for at in (0..data.len()).step_by(step).chain([data.len()]) {
            check(&reader, &data, at, step).await;
        }
    }
    let reader = file.reader();
    let mut at = 4_654_321;
    for _ in 0..50 {
        check(&reader, &data, at, 70_000).await;
        at = (at * 31 + 1_000_003) % data.len();
    }
}

#[tokio::test]
async fn reordered_and_interleaved_reads_keep_their_read_ahead() {
    let cluster = cluster_with_big_chunks().await;
    let dfs = Client::connect(Options {
        read_ahead_max_bytes: 2 << 20,
        ..cluster.options()
    })
    .await
    .expect("connects");
    let data = pattern(16 * BIG, 6);
    let reader = put(&dfs, "f", &data).await.reader();
    let step = 128 << 10;
    for at in (0..8 * BIG).step_by(2 * step) {
        for at in [at, at + 8 * BIG] {
            tokio::join!(
                check(&reader, &data, at + step, step),
                check(&reader, &data, at, step)
            );
        }
    }
    // The run from offset 0 soon fetches whole chunks. The other one ramps up slowly.
    let stats = dfs.read_stats();
    assert!(stats.storage_requests <= 64, "128 reads: {stats:?}");
    assert!(stats.storage_bytes <= 22 * BIG as u64, "{stats:?}");
}

#[tokio::test]
async fn requests_in_flight_follow_the_read_ahead_option() {
    // One replica, so that no request is hedged.
    let cluster = Cluster::with_flags(1, 1, &[("--replication", "1")]).await;
    let data = pattern(40 * CHUNK, 15);
    let ino = put(&cluster.connect().await, "f", &data).await.ino();
    let dfs = Client::connect(Options {
        read_ahead_max_bytes: 1 << 30,
        ..cluster.options()
    })
    .await
    .expect("connects");
    let reader = dfs.open_file(ino).await.expect("opens").reader();
    let in_flight = 24;
    cluster.inject_storage("GetChunk", Fault::HoldUntilRanges(in_flight));
    // Each of these reads has to wait, which doubles the window.
    let reads = (0..8).map(|index| check(&reader, &data, index * CHUNK, CHUNK));
    timeout(TEST_TIMEOUT, futures::future::join_all(reads))
        .await
        .expect("the client requests enough ranges at once");
    // A client with fewer requests in flight could reach the count only by repeating them.
    let requests: Vec<v1::GetChunkRequest> = cluster.storage[0].requests("GetChunk");
    let held = requests.iter().take(in_flight);
    let ranges: BTreeSet<_> = held.map(|get| (&get.chunk_id, get.offset)).collect();
    assert_eq!(ranges.len(), in_flight);
}

#[tokio::test]
async fn strided_small_reads_are_coalesced_with_bounded_overfetch() {
    // One replica, so that no request is hedged.
    let flags = [("--chunk-size", "1M"), ("--replication", "1")];
    let cluster = Cluster::with_flags(1, 1, &flags).await;
    let data = pattern(8 * BIG, 14);
    let ino = put(&cluster.connect().await, "f", &data).await.ino();
    let dfs = cluster.connect().await;
    let reader = dfs.open_file(ino).await.expect("opens").reader();
    for start in [BIG, 3 * BIG, 6 * BIG] {
        for at in (start..start + BIG).step_by(4096) {
            check(&reader, &data, at, 4096).await;
        }
    }
    let stats = dfs.read_stats();
    assert!(stats.storage_requests <= 768 / 5, "768 reads: {stats:?}");
    let read_bytes = 3 * BIG as u64;
    assert!(
        (read_bytes..=read_bytes * 13 / 10).contains(&stats.storage_bytes),
        "{stats:?}"
    );
}

#[tokio::test]
async fn small_reads_transfer_little() {
    let cluster = cluster_with_big_chunks().await;
    let dfs = cluster.connect().await;
    let data = pattern(4 * BIG, 6);
    let file = put(&dfs, "f", &data).await;
    let lengths = || {
        let mut lengths: Vec<_> = cluster
            .fetched_ranges()
            .iter()
            .map(|range| range.2)
            .collect();
        lengths.sort_unstable();
        lengths
    };
    check(&file.reader(), &data, 3 * BIG + 8192, 4096).await;
    assert_eq!(lengths(), [4096]);
    check(&file.reader(), &data, 0, 4096).await;
    assert_eq!(lengths(), [4096, 256 << 10]);
}

#[tokio::test]
async fn fragmented_file_is_read_ahead_in_few_requests() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect().await;
    let mut data = pattern(16 * CHUNK, 7);
    let file = put(&dfs, "f", &data).await;
    for offset in (0..data.len()).step_by(512) {
        file.write_at(offset as u64, b"x").await.expect("written");
        data[offset] = b'x';
    }
    commit(&file).await;
    let reader = dfs.open_file(file.ino()).await.expect("opens").reader();
    for at in (0..data.len()).step_by(4096) {
        check(&reader, &data, at, 4096).await;
    }
    assert!(
        cluster.meta().calls("GetLayout") >= 4,
        "the layout has several pages"
    );
    assert!(
        cluster.fetched_ranges().len() <= 48,
        "{}",
        cluster.fetched_ranges().len()
    );
}

#[tokio::test]
async fn deleted_chunk_leads_to_a_layout_refetch() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect().await;
    let writer = put(&dfs, "f", &pattern(2 * CHUNK, 8)).await;
    let other = cluster.connect().await;
    let stale = other.open_file(writer.ino()).await.expect("opens");
    wait_until("all replicas are stored", || cluster.replica_count() == 6).await;
    writer.truncate(0).await.expect("truncated");
    commit(&writer).await;
    wait_until("the old chunks are deleted", || {
        cluster.replica_count() == 0
    })
    .await;
    writer.write_at(0, b"new").await.expect("written");
    commit(&writer).await;
    assert_eq!(read_all(&stale).await, b"new");
    assert_eq!((stale.content_epoch(), other.avoided_nodes()), (1, 0));
    other.close().await;
    assert_eq!(cluster.meta().calls("ReportCorruption"), 0);
}

#[tokio::test]
async fn open_file_is_readable_without_metadata_nodes() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect().await;
    let data = pattern(5 * CHUNK, 9);
    let file = dfs
        .open_file(put(&dfs, "f", &data).await.ino())
        .await
        .expect("opens");
    cluster
        .meta()
        .inject(ANY_METHOD, Fault::Reject(ErrorCode::Unavailable), ALWAYS);
    let refreshed = tokio::time::timeout(SHORT_DEADLINE, file.refresh()).await;
    refreshed.expect_err("no leader");
    assert!(read_all(&file).await == data);
}

#[tokio::test]
async fn read_skips_dead_replicas_and_only_a_hard_client_waits_for_the_last() {
    let cluster = Cluster::start(1, 3).await;
    let data = pattern(3 * CHUNK, 7);
    let ino = put(&cluster.connect().await, "f", &data).await.ino();
    let options = Options {
        deadline: SHORT_DEADLINE,
        ..cluster.options()
    };
    let soft = Client::connect(options.clone()).await.expect("connects");
    let hard = Client::connect(Options {
        hard: true,
        ..options
    })
    .await
    .expect("connects");
    let down = Fault::Reject(ErrorCode::Unavailable);
    cluster.storage[0].inject("GetChunk", down, ALWAYS);
    assert!(content(&cluster.connect().await, ino).await == data);
    cluster.inject_storage("GetChunk", down);
    let outage = async {
        let reader = soft.open_file(ino).await.expect("opens").reader();
        let error = reader
            .read_at(0, data.len())
            .await
            .expect_err("no replica is reachable");
        assert_eq!(error.errno(), 5);
        assert!(error.to_string().contains("(tried "), "{error}");
        tokio::time::sleep(SHORT_DEADLINE).await;
        cluster.heal();
    };
    assert!(tokio::join!(content(&hard, ino), outage).0 == data);
}

#[tokio::test]
async fn corrupt_or_missing_replicas_are_reported_and_never_returned() {
    for fault in [
        Fault::CorruptResponse,
        Fault::Reject(ErrorCode::ChunkMissing),
    ] {
        let cluster = Cluster::start(1, 3).await;
        // The leader must keep listing the replicas.
        cluster
            .meta()
            .inject("ReportCorruption", Fault::HoldRequest, ALWAYS);
        let dfs = Client::connect(Options {
            deadline: LONG_TIMEOUT,
            ..cluster.options()
        })
        .await
        .expect("connects");
        let data = pattern(2 * CHUNK, 8);
        let ino = put(&dfs, "f", &data).await.ino();
        wait_until("the leader knows all replicas", || {
            let layout = cluster
                .state(|state| state.namespace().layout(ino, 0, 2))
                .expect("exists")
                .layout;
            layout.chunks.iter().all(|chunk| chunk.replicas.len() == 3)
        })
        .await;
        let file = dfs.open_file(ino).await.expect("opens");
        cluster.inject_storage("GetChunk", fault);
        // A whole chunk, and a range that only block checksums cover.
        for (at, len) in [(0, CHUNK), (CHUNK + 5000, 100)] {
            let reader = file.reader();
            let read = timeout(TEST_TIMEOUT, reader.read_at(at as u64, len)).await;
            assert_eq!(
                read.expect("ends early")
                    .expect_err("no good replica")
                    .code(),
                ErrorCode::Io
            );
        }
        wait_until("the replicas are reported", || {
            cluster.meta().calls("ReportCorruption") >= 6
        })
        .await;
        for report in cluster
            .meta()
            .requests::<v1::ReportCorruptionRequest>("ReportCorruption")
        {
            assert_eq!(report.missing, matches!(fault, Fault::Reject(_)));
        }
        cluster.storage[2].heal();
        assert!(read_all(&file).await == data);
    }
}

#[tokio::test]
async fn replica_that_the_layout_lacks_is_found_through_the_leader() {
    let mut cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect().await;
    cluster.nodes.stop_storage(2).await;
    let file = put(&dfs, "f", b"moved").await;
    cluster.nodes.start_storage(2).await;
    wait_until("the chunk is repaired", || {
        let layout = cluster
            .state(|state| state.namespace().layout(file.ino(), 0, 1))
            .expect("exists")
            .layout;
        layout.chunks[0].replicas.len() == 3
    })
    .await;
    for node in &cluster.storage[..2] {
        node.inject("GetChunk", Fault::Reject(ErrorCode::Unavailable), ALWAYS);
    }
    assert_eq!(read_all(&file).await, b"moved");
}

#[tokio::test]
async fn expired_capabilities_are_renewed_without_blaming_a_node() {
    let cluster = Cluster::start(1, 3).await;
    let data = pattern(2 * CHUNK, 12);
    let ino = put(&cluster.connect().await, "f", &data).await.ino();
    let dfs = cluster.connect().await;
    cluster
        .meta()
        .inject("GetLayout", Fault::ExpireCapabilities, 1);
    assert!(content(&dfs, ino).await == data);
    assert_eq!(cluster.meta().calls("GetLayout"), 2);
    assert_eq!(dfs.avoided_nodes(), 0);

    // A new client, whose block cache is empty, never gets a valid capability.
    let dfs = cluster.connect_impatient().await;
    cluster
        .meta()
        .inject("GetLayout", Fault::ExpireCapabilities, ALWAYS);
    let reader = dfs.open_file(ino).await.expect("opens").reader();
    let read = timeout(TEST_TIMEOUT, reader.read_at(0, 1)).await;
    let error = read.expect("ends at the deadline").expect_err("expired");
    assert_eq!(error.code(), ErrorCode::CapabilityExpired, "{error}");
}

#[tokio::test]
async fn rejection_by_a_storage_node_is_survived_and_by_the_leader_is_reported() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect().await;
    let rejection = Fault::Reject(ErrorCode::Unauthenticated);
    cluster.storage[0].inject(ANY_METHOD, rejection, ALWAYS);
    let data = pattern(8 * CHUNK, 13);
    let file = put(&dfs, "f", &data).await;
    assert!(read_all(&file).await == data);

    let unread = put(&dfs, "g", b"unread").await;
    file.write_at(0, b"dirty").await.expect("buffered");
    cluster.inject_storage(ANY_METHOD, rejection);
    cluster.meta().inject(ANY_METHOD, rejection, ALWAYS);
    let error = unread.reader().read_at(0, 1).await.expect_err("rejected");
    assert_eq!(error.code(), ErrorCode::Unauthenticated, "{error}");
    let error = file
        .commit(CommitMode::Foreground)
        .await
        .expect_err("rejected");
    assert_eq!(error.code(), ErrorCode::Unauthenticated, "{error}");
    assert!(file.failure().is_some(), "the error is kept for close");
}

#[tokio::test]
async fn unresponsive_replica_is_hedged() {
    let cluster = Cluster::start(1, 3).await;
    let options = Options {
        deadline: LONG_TIMEOUT,
        rpc_timeout: LONG_TIMEOUT,
        ..cluster.options()
    };
    let data = pattern(12 * CHUNK, 9);
    let ino = put(&cluster.connect().await, "f", &data).await.ino();
    let dfs = Client::connect(options).await.expect("connects");
    let reader = dfs.open_file(ino).await.expect("opens").reader();
    // The client chooses the replica, so a node that it has asked is the one that stays silent.
    cluster.inject_storage("GetChunk", Fault::HoldRequest);
    let heal_others = async {
        let asked = || {
            cluster
                .storage
                .iter()
                .position(|node| node.calls("GetChunk") > 0)
        };
        wait_until("a replica is asked", || asked().is_some()).await;
        let silent = asked();
        for (index, node) in cluster.storage.iter().enumerate() {
            if Some(index) != silent {
                node.heal();
            }
        }
    };
    let reads = async {
        tokio::join!(check(&reader, &data, CHUNK, 4096), heal_others);
        content(&dfs, ino).await
    };
    let found = timeout(TEST_TIMEOUT, reads).await;
    assert!(found.expect("another replica responds") == data);
}

#[tokio::test]
async fn memory_does_not_grow_with_the_number_of_readers() {
    const READERS: u64 = 12;
    let cluster = cluster_with_big_chunks().await;
    let memory = 2 << 20;
    let data = pattern(4 * BIG, 11);
    let ino = put(&cluster.connect().await, "f", &data).await.ino();
    let dfs = Client::connect(Options {
        memory_bytes: memory,
        ..cluster.options()
    })
    .await
    .expect("connects");
    let file = dfs.open_file(ino).await.expect("opens");
    let readers: Vec<_> = (0..READERS).map(|_| file.reader()).collect();
    // The readers advance in lockstep, so all are active at the same time.
    let step = 128 << 10;
    for at in (0..data.len()).step_by(step) {
        futures::future::join_all(readers.iter().map(|reader| check(reader, &data, at, step)))
            .await;
    }
    let (_, peak) = dfs.memory_usage();
    assert!(
        peak <= 2 * memory + BIG as u64 + READERS * (512 << 10),
        "{peak}"
    );
    drop(readers);
    wait_until("all memory is released", || dfs.memory_usage().0 == 0).await;
}

#[tokio::test]
async fn idle_readers_stay_within_the_memory_budget() {
    let cluster = cluster_with_big_chunks().await;
    let memory = 2 * BIG as u64;
    let options = Options {
        memory_bytes: memory,
        ..cluster.options()
    };
    let dfs = Client::connect(options).await.expect("connects");
    let data = pattern(BIG, 1);
    let file = put(&dfs, "f", &data).await;
    let readers: Vec<_> = (0..50).map(|_| file.reader()).collect();
    for at in [0, 64 << 10, 128 << 10] {
        for reader in &readers {
            check(reader, &data, at, 64 << 10).await;
            assert!(dfs.memory_usage().0 <= memory, "{:?}", dfs.memory_usage());
        }
    }
}
