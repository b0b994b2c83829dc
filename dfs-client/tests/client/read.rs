//! The read path: access patterns, replica failures, corruption and memory use.

use std::{collections::HashSet, sync::atomic::Ordering, time::Duration};

use dfs_client::{Client, NewFile, Options};
use dfs_common::{ErrorCode, InodeId, SetAttr};
use tokio::time::timeout;

use crate::{CHUNK, Cluster, LONG_TIMEOUT, TEST_TIMEOUT, eventually, pattern};

const BIG: u32 = 1 << 20;

async fn file(dfs: &Client, data: &[u8]) -> InodeId {
    let created = dfs
        .create(InodeId::ROOT, b"f", NewFile::default())
        .await
        .expect("created");
    let writer = dfs.open_new_writer(&created).await.expect("opens");
    writer.write_at(0, data).await.expect("written");
    writer
        .commit_and_finish(SetAttr::default())
        .await
        .expect("committed")
        .ino
}

fn gets(cluster: &Cluster) -> usize {
    cluster
        .storage
        .iter()
        .map(|node| node.disk.gets.lock().len())
        .sum()
}

#[tokio::test]
async fn sequential_and_random_reads_return_written_data() {
    let cluster = Cluster::with_chunk_size(1, 3, BIG).await;
    let dfs = cluster.connect().await;
    let data = pattern(10 * BIG as usize + 12_345, 5);
    let ino = file(&dfs, &data).await;
    for step in [4096, 100_000, 128 << 10, 1 << 20, 3 << 20] {
        let reader = dfs.open_reader(ino).await.expect("opens");
        let mut at = 0;
        while at < data.len() {
            let got = reader
                .read_at(at as u64, step)
                .await
                .expect("reads")
                .concat();
            assert!(
                got == data[at..(at + step).min(data.len())],
                "{step} bytes at {at}"
            );
            at += step;
        }
        assert!(
            reader
                .read_at(data.len() as u64, 10)
                .await
                .expect("end")
                .is_empty()
        );
    }
    let reader = dfs.open_reader(ino).await.expect("opens");
    let mut at = 7_654_321;
    for _ in 0..200 {
        let got = reader
            .read_at(at as u64, 70_000)
            .await
            .expect("reads")
            .concat();
        assert!(got == data[at..(at + 70_000).min(data.len())], "at {at}");
        at = (at * 31 + 1_000_003) % data.len();
    }
}

#[tokio::test]
async fn reordered_reads_hit_read_ahead_window() {
    let cluster = Cluster::with_chunk_size(1, 3, BIG).await;
    let dfs = cluster.connect().await;
    let data = pattern(16 * BIG as usize, 6);
    let ino = file(&dfs, &data).await;
    let reader = dfs.open_reader(ino).await.expect("opens");
    let reader = &reader;
    let data = &data;
    let step = 128 << 10;
    let count = data.len() / step;
    for pair in 0..count / 2 {
        let read = |n: usize| async move {
            let got = reader
                .read_at((n * step) as u64, step)
                .await
                .expect("reads")
                .concat();
            assert!(got == data[n * step..(n + 1) * step], "block {n}");
        };
        // The second read of each pair is issued first.
        tokio::join!(read(2 * pair + 1), read(2 * pair));
    }
    // Allow for hedges on a busy machine: a credit of 16, plus one per ten fetches.
    assert!(
        gets(&cluster) <= 16 + 8 + 18,
        "{} fetches for 16 chunks",
        gets(&cluster)
    );
}

#[tokio::test]
async fn concurrent_streams_keep_their_read_ahead() {
    const STREAMS: usize = 3;
    const CHUNKS: usize = 48;
    let cluster = Cluster::with_chunk_size(1, 3, BIG).await;
    let options = Options {
        read_ahead_max_bytes: 4 << 20,
        ..cluster.options()
    };
    let dfs = Client::connect(options).await.expect("connects");
    let data = pattern(CHUNKS * BIG as usize, 6);
    let ino = file(&dfs, &data).await;
    let reader = dfs.open_reader(ino).await.expect("opens");
    let step = 128 << 10;
    let part = data.len() / STREAMS;
    for at in (0..part).step_by(step) {
        for from in (0..STREAMS).map(|stream| stream * part + at) {
            let got = reader
                .read_at(from as u64, step)
                .await
                .expect("reads")
                .concat();
            assert!(got == data[from..from + step], "{step} bytes at {from}");
        }
    }
    // Each stream starts with a few small fetches. Also allow for hedges: a credit of 16, plus one
    // per ten fetches.
    let fetches = gets(&cluster);
    let expected = CHUNKS + 4 * STREAMS + 16 + CHUNKS / 10;
    assert!(fetches <= expected, "{fetches} fetches for {CHUNKS} chunks");
}

#[tokio::test]
async fn first_read_fetches_one_small_range() {
    let cluster = Cluster::with_chunk_size(1, 3, 4 << 20).await;
    let dfs = cluster.connect().await;
    let data = pattern(12 << 20, 6);
    let ino = file(&dfs, &data).await;
    let reader = dfs.open_reader(ino).await.expect("opens");
    reader.read_at(0, 4096).await.expect("reads");
    tokio::time::sleep(Duration::from_millis(50)).await;
    // A busy machine may send a hedge for the same range.
    let requests = cluster
        .storage
        .iter()
        .flat_map(|node| node.disk.gets.lock().clone());
    let ranges: HashSet<_> = requests
        .map(|get| (get.chunk_id, get.offset, get.length))
        .collect();
    assert_eq!(ranges.len(), 1, "{ranges:?}");
    assert!(dfs.memory_usage().0 <= 256 << 10);
}

#[tokio::test]
async fn read_skips_dead_replicas_and_fails_when_none_is_left() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = Client::connect(Options {
        deadline: LONG_TIMEOUT,
        ..cluster.options()
    })
    .await
    .expect("connects");
    let data = pattern(8 * CHUNK as usize, 7);
    let ino = file(&dfs, &data).await;
    for dead in 0..2 {
        cluster.storage[dead].kill();
        let reader = dfs.open_reader(ino).await.expect("opens");
        assert!(reader.read_at(0, data.len()).await.expect("reads").concat() == data);
    }
    cluster.storage[2].kill();
    let dfs = cluster.connect().await;
    let reader = dfs.open_reader(ino).await.expect("opens");
    let error = timeout(TEST_TIMEOUT, reader.read_at(0, data.len()))
        .await
        .expect("ends")
        .expect_err("no replica is left");
    assert_eq!(error.errno(), 5);
    assert!(error.to_string().contains("(tried "), "{error}");
}

#[tokio::test]
async fn corrupt_replica_is_reported_and_another_is_read() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = Client::connect(Options {
        deadline: LONG_TIMEOUT,
        ..cluster.options()
    })
    .await
    .expect("connects");
    let data = pattern(9 * CHUNK as usize + 5, 8);
    let ino = file(&dfs, &data).await;
    cluster.storage[0]
        .disk
        .corrupt
        .store(true, Ordering::SeqCst);
    cluster.storage[1]
        .disk
        .corrupt
        .store(true, Ordering::SeqCst);
    let reader = dfs.open_reader(ino).await.expect("opens");
    assert!(reader.read_at(0, data.len()).await.expect("reads").concat() == data);
    eventually("bad replicas are reported", || {
        !cluster.meta.state.lock().reports.is_empty()
    })
    .await;
    let reports = cluster.meta.state.lock().reports.clone();
    assert!(
        reports
            .iter()
            .all(|report| report.node_id < 3 && !report.missing)
    );
    // If all replicas are corrupt, the read fails without waiting for the deadline.
    cluster.storage[2]
        .disk
        .corrupt
        .store(true, Ordering::SeqCst);
    let reader = dfs.open_reader(ino).await.expect("opens");
    let read = timeout(TEST_TIMEOUT, reader.read_at(0, 10))
        .await
        .expect("ends before the deadline");
    assert_eq!(read.expect_err("bad").code(), ErrorCode::Io);
}

#[tokio::test]
async fn random_blocks_of_a_large_chunk_are_verified() {
    let cluster = Cluster::with_chunk_size(1, 3, BIG).await;
    let dfs = cluster.connect().await;
    let data = pattern(4 * BIG as usize, 8);
    let ino = file(&dfs, &data).await;
    for node in &cluster.storage[..2] {
        node.disk.corrupt.store(true, Ordering::SeqCst);
    }
    let reader = dfs.open_reader(ino).await.expect("opens");
    for at in [3_000_000usize, 100, 2_222_222, 1_048_570] {
        let got = reader
            .read_at(at as u64, 5000)
            .await
            .expect("reads")
            .concat();
        assert!(got == data[at..at + 5000], "at {at}");
    }
}

#[tokio::test]
async fn missing_replica_is_reported_as_missing() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect().await;
    let ino = file(&dfs, b"hello").await;
    for node in &cluster.storage[..2] {
        node.disk.chunks.lock().clear();
    }
    let reader = dfs.open_reader(ino).await.expect("opens");
    assert_eq!(reader.read_at(1, 3).await.expect("reads").concat(), b"ell");
    cluster.storage[2].disk.chunks.lock().clear();
    let reader = dfs.open_reader(ino).await.expect("opens");
    assert_eq!(
        reader.read_at(0, 5).await.expect_err("gone").code(),
        ErrorCode::Io
    );
    eventually("missing replicas are reported", || {
        !cluster.meta.state.lock().reports.is_empty()
    })
    .await;
    assert!(
        cluster
            .meta
            .state
            .lock()
            .reports
            .iter()
            .all(|report| report.missing)
    );
}

#[tokio::test]
async fn unresponsive_replica_is_hedged() {
    let cluster = Cluster::start(1, 3).await;
    let options = Options {
        deadline: LONG_TIMEOUT,
        rpc_timeout: LONG_TIMEOUT,
        ..cluster.options()
    };
    let dfs = Client::connect(options).await.expect("connects");
    let data = pattern(30 * CHUNK as usize, 9);
    let ino = file(&dfs, &data).await;
    cluster.storage[0]
        .disk
        .delay_ms
        .store(LONG_TIMEOUT.as_millis() as u64, Ordering::SeqCst);
    let reader = dfs.open_reader(ino).await.expect("opens");
    for n in 0..30 {
        let at = n * CHUNK as usize;
        let read = timeout(TEST_TIMEOUT, reader.read_at(at as u64, CHUNK as usize))
            .await
            .expect("another replica responds in time");
        let got = read.expect("reads").concat();
        assert!(got == data[at..at + CHUNK as usize]);
    }
}

#[tokio::test]
async fn moved_chunks_are_found_again() {
    let cluster = Cluster::start(1, 4).await;
    let dfs = cluster.connect().await;
    let ino = file(&dfs, b"moved").await;
    let reader = dfs.open_reader(ino).await.expect("opens");
    let another = dfs.open_reader(ino).await.expect("opens");
    let chunk = cluster.meta.chunks_of(ino.0).remove(0);
    let replica_nodes = chunk.replicas.clone();
    let new_node = cluster
        .storage
        .iter()
        .find(|node| !replica_nodes.contains(&node.id))
        .expect("one of the four nodes has no replica");
    for node in cluster
        .storage
        .iter()
        .filter(|node| replica_nodes.contains(&node.id))
    {
        let bytes = node.disk.chunks.lock().remove(&chunk.chunk_id);
        if let Some(bytes) = bytes {
            new_node
                .disk
                .chunks
                .lock()
                .insert(chunk.chunk_id.clone(), bytes);
        }
    }
    if let Some(known) = cluster.meta.state.lock().chunks.get_mut(&chunk.chunk_id) {
        known.replicas = vec![new_node.id];
    }
    assert_eq!(
        reader.read_at(0, 5).await.expect("reads").concat(),
        b"moved"
    );
    // Readers with the same old layout need not search again.
    let old_node_gets = || {
        replica_nodes
            .iter()
            .map(|id| cluster.storage[*id as usize - 1].disk.gets.lock().len())
            .sum::<usize>()
    };
    assert_eq!(old_node_gets(), 3);
    assert_eq!(
        another.read_at(0, 5).await.expect("reads").concat(),
        b"moved"
    );
    assert_eq!((old_node_gets(), gets(&cluster)), (3, 5));
    // Replicas missing from the old nodes trigger a lookup, but no corruption report.
    eventually("the chunk locations are looked up", || {
        cluster.meta.calls("get_chunk_locations") >= 4
    })
    .await;
    dfs.close().await;
    assert_eq!(cluster.meta.state.lock().reports, []);
}

#[tokio::test]
async fn memory_does_not_grow_with_the_number_of_readers() {
    const READERS: u64 = 48;
    const LARGE: u32 = 4 << 20;
    let cluster = Cluster::with_chunk_size(1, 3, LARGE).await;
    let memory = 8 << 20;
    // The readers request a lot at once, which is slow on a busy machine.
    let options = Options {
        memory_bytes: memory,
        deadline: LONG_TIMEOUT,
        rpc_timeout: LONG_TIMEOUT,
        ..cluster.options()
    };
    let dfs = Client::connect(options).await.expect("connects");
    let data = pattern(3 * LARGE as usize, 11);
    let ino = file(&dfs, &data).await;
    let mut readers = Vec::new();
    for _ in 0..READERS {
        readers.push(dfs.open_reader(ino).await.expect("opens"));
    }
    // The readers advance in lockstep, so all are active at the same time.
    for (n, piece) in data.chunks(256 << 10).enumerate() {
        let reads = readers
            .iter()
            .map(|reader| reader.read_at((n * (256 << 10)) as u64, 256 << 10));
        for got in futures::future::join_all(reads).await {
            assert!(got.expect("reads").concat() == piece, "block {n}");
        }
    }
    let (_, peak) = dfs.memory_usage();
    assert!(
        peak <= 2 * memory + u64::from(LARGE) + READERS * (1 << 20),
        "{peak}"
    );
}

#[tokio::test]
async fn read_ahead_stays_within_the_budget() {
    let cluster = Cluster::with_chunk_size(1, 3, BIG).await;
    let memory = 16 << 20;
    let dfs = Client::connect(Options {
        memory_bytes: memory,
        ..cluster.options()
    })
    .await
    .expect("connects");
    let data = pattern(24 * BIG as usize, 10);
    let ino = file(&dfs, &data).await;
    let mut tasks = tokio::task::JoinSet::new();
    for _ in 0..6 {
        let dfs = dfs.clone();
        let data = data.clone();
        tasks.spawn(async move {
            let reader = dfs.open_reader(ino).await.expect("opens");
            for (n, piece) in data.chunks(128 << 10).enumerate() {
                let got = reader
                    .read_at((n * (128 << 10)) as u64, 128 << 10)
                    .await
                    .expect("reads")
                    .concat();
                assert!(got == piece, "block {n}");
            }
        });
    }
    while let Some(done) = tasks.join_next().await {
        done.expect("no panic");
    }
    let (_, peak) = dfs.memory_usage();
    assert!(peak <= memory + 6 * u64::from(BIG), "{peak}");
    eventually("all memory is released", || dfs.memory_usage().0 == 0).await;
}
