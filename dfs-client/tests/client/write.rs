//! The write path: chunking, commits, failures and memory use.

use std::{sync::atomic::Ordering, time::Duration};

use dfs_client::{Client, FileWriter, NewFile, Options};
use dfs_common::{ErrorCode, InodeId, SetAttr, SetTime};
use dfs_proto::v1::mutate_request::Op;
use tokio::time::timeout;

use crate::{CHUNK, Cluster, LONG_TIMEOUT, TEST_TIMEOUT, eventually, pattern};

const ROOT: InodeId = InodeId::ROOT;

async fn create(dfs: &Client, name: &str) -> FileWriter {
    let created = dfs
        .create(ROOT, name.as_bytes(), NewFile::default())
        .await
        .expect("created");
    dfs.open_new_writer(&created).await.expect("opens")
}

pub(crate) async fn content(dfs: &Client, ino: InodeId) -> Vec<u8> {
    let reader = dfs.open_reader(ino).await.expect("opens");
    let len = usize::try_from(reader.size()).expect("small");
    reader.read_at(0, len).await.expect("reads").concat()
}

#[tokio::test]
async fn empty_file_is_committed() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect().await;
    let writer = create(&dfs, "empty").await;
    assert!(writer.is_dirty(), "a new file needs a first commit");
    assert_eq!(
        writer
            .commit(SetAttr::default())
            .await
            .expect("committed")
            .size,
        0
    );
    assert!(!writer.is_dirty());
    assert_eq!(content(&dfs, writer.ino()).await, b"");
    let commits = cluster.meta.calls("mutate");
    writer
        .commit(SetAttr::default())
        .await
        .expect("a clean commit succeeds");
    assert_eq!(cluster.meta.calls("mutate"), commits);
    writer.finish().await;
    drop(writer);
    eventually("all write leases are released", || {
        cluster.meta.write_lease_count() == 0
    })
    .await;
}

#[tokio::test]
async fn empty_file_stays_writable_after_losing_create_race() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect().await;
    let writer = create(&dfs, "f").await;
    let other = create(&dfs, "other").await;
    cluster.meta.set_name(b"f", Some(other.ino().0));
    let error = writer
        .commit_and_finish(SetAttr::default())
        .await
        .expect_err("the name belongs to another file");
    assert_eq!(error.code(), ErrorCode::AlreadyExists);
    writer
        .write_at(0, b"x")
        .await
        .expect("the writer has not failed");
    assert_eq!(
        writer
            .commit(SetAttr::default())
            .await
            .expect("committed")
            .size,
        1
    );
}

#[tokio::test]
async fn sizes_around_chunk_boundary() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect().await;
    let chunk = CHUNK as usize;
    for len in [1, chunk - 1, chunk, chunk + 1, 5 * chunk, 5 * chunk + 17] {
        let writer = create(&dfs, &format!("f{len}")).await;
        let data = pattern(len, len as u64);
        for (i, piece) in data.chunks(10_007).enumerate() {
            writer
                .write_at((i * 10_007) as u64, piece)
                .await
                .expect("written");
        }
        assert_eq!(
            writer.read_at(0, len + 5).await.expect("reads").concat(),
            data
        );
        let attr = writer
            .commit_and_finish(SetAttr {
                mtime: Some(SetTime::At(77)),
                ..SetAttr::default()
            })
            .await
            .expect("committed");
        assert_eq!((attr.size, attr.mtime_ns), (len as u64, 77));
        assert!(content(&dfs, attr.ino).await == data, "{len} bytes");
        assert_eq!(
            cluster.meta.chunks_of(attr.ino.0).len(),
            len.div_ceil(chunk)
        );
    }
}

#[tokio::test]
async fn appends_and_rewrites_share_untouched_chunks() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect().await;
    let writer = create(&dfs, "f").await;
    let mut data = pattern(4 * CHUNK as usize + 100, 1);
    writer.write_at(0, &data).await.expect("written");
    let ino = writer
        .commit_and_finish(SetAttr::default())
        .await
        .expect("committed")
        .ino;
    let before = cluster.meta.chunks_of(ino.0);
    let writer = dfs.open_writer(ino, false).await.expect("opens");
    assert!(!writer.is_dirty());
    writer
        .write_at(data.len() as u64, b"tail")
        .await
        .expect("written");
    data.extend_from_slice(b"tail");
    writer
        .write_at(u64::from(CHUNK) + 3, b"middle")
        .await
        .expect("written");
    data[CHUNK as usize + 3..][..6].copy_from_slice(b"middle");
    writer.commit(SetAttr::default()).await.expect("committed");
    assert!(content(&dfs, ino).await == data);
    let after = cluster.meta.chunks_of(ino.0);
    let shared: Vec<bool> = before
        .iter()
        .zip(&after)
        .map(|(a, b)| a.chunk_id == b.chunk_id)
        .collect();
    assert_eq!(shared, [true, false, true, true, false]);
    // A write after the lease was released acquires a new one.
    writer
        .commit_and_finish(SetAttr::default())
        .await
        .expect("a clean commit succeeds");
    writer.write_at(0, b"again").await.expect("written");
    data[..5].copy_from_slice(b"again");
    writer.commit(SetAttr::default()).await.expect("committed");
    assert!(content(&dfs, ino).await == data);
}

#[tokio::test]
async fn holes_are_not_stored_and_read_as_zeros() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect().await;
    let writer = create(&dfs, "sparse").await;
    let end = 10 * u64::from(CHUNK);
    writer.write_at(end, b"x").await.expect("written");
    writer.truncate(end + 100).await.expect("extended");
    let attr = writer.commit(SetAttr::default()).await.expect("committed");
    let mut expected = vec![0; usize::try_from(end).expect("small") + 100];
    expected[usize::try_from(end).expect("small")] = b'x';
    assert!(content(&dfs, attr.ino).await == expected);
    let stored: u32 = cluster
        .storage
        .iter()
        .map(|node| node.disk.puts.load(Ordering::SeqCst))
        .sum();
    assert_eq!(stored, 1);
}

#[tokio::test]
async fn interleaved_writes_upload_each_chunk_once() {
    let cluster = Cluster::start(1, 3).await;
    let options = Options {
        deadline: LONG_TIMEOUT,
        rpc_timeout: LONG_TIMEOUT,
        ..cluster.options()
    };
    let dfs = Client::connect(options).await.expect("connects");
    let writer = create(&dfs, "download").await;
    // Sixteen parts of two chunks each, as download programs write them.
    let part = 2 * CHUNK as usize;
    let piece = CHUNK as usize / 4;
    let data = pattern(16 * part, 3);
    for at in (0..part).step_by(piece) {
        for start in (0..data.len()).step_by(part) {
            let at = start + at;
            writer
                .write_at(at as u64, &data[at..at + piece])
                .await
                .expect("written");
        }
    }
    let attr = writer.commit(SetAttr::default()).await.expect("committed");
    assert!(content(&dfs, attr.ino).await == data);
    let stored: u32 = cluster
        .storage
        .iter()
        .map(|node| node.disk.puts.load(Ordering::SeqCst))
        .sum();
    assert_eq!(stored, 32);
}

#[tokio::test]
async fn truncated_data_does_not_reappear() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect().await;
    let writer = create(&dfs, "f").await;
    writer
        .write_at(0, &vec![9; 2 * CHUNK as usize])
        .await
        .expect("written");
    writer.commit(SetAttr::default()).await.expect("committed");
    writer
        .truncate(u64::from(CHUNK) + 10)
        .await
        .expect("truncated");
    writer
        .truncate(2 * u64::from(CHUNK))
        .await
        .expect("extended");
    let attr = writer.commit(SetAttr::default()).await.expect("committed");
    let mut expected = vec![9; CHUNK as usize + 10];
    expected.resize(2 * CHUNK as usize, 0);
    assert!(content(&dfs, attr.ino).await == expected);
    assert_eq!(
        writer
            .truncate(u64::MAX)
            .await
            .expect_err("the size exceeds the maximum")
            .code(),
        ErrorCode::TooLarge
    );
    writer
        .write_at(0, b"still fine")
        .await
        .expect("the writer is not poisoned");
}

/// Returns, for each commit, how many chunks it listed and whether it was incremental.
fn commits(cluster: &Cluster) -> Vec<(usize, bool)> {
    let listed = |(_, _, op): &(u64, u64, Op)| match op {
        Op::CommitFile(commit) => Some((commit.chunks.len(), false)),
        Op::CommitChanges(commit) => Some((commit.chunks.len(), true)),
        _ => None,
    };
    cluster
        .meta
        .state
        .lock()
        .applied
        .iter()
        .filter_map(listed)
        .collect()
}

#[tokio::test]
async fn large_file_is_committed_incrementally() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect().await;
    let writer = create(&dfs, "f").await;
    let mut expected = pattern(10 * CHUNK as usize, 1);
    writer.write_at(0, &expected).await.expect("written");
    let ino = writer
        .commit(SetAttr::default())
        .await
        .expect("committed")
        .ino;
    let change = async |writer: &FileWriter, expected: &mut Vec<u8>, at: u32| {
        writer
            .write_at(u64::from(at * CHUNK), b"changed")
            .await
            .expect("written");
        expected[(at * CHUNK) as usize..][..7].copy_from_slice(b"changed");
        writer.commit(SetAttr::default()).await.expect("committed");
    };
    change(&writer, &mut expected, 3).await;
    // Extend with a hole, then truncate.
    writer
        .truncate(u64::from(14 * CHUNK))
        .await
        .expect("extended");
    writer
        .truncate(u64::from(13 * CHUNK))
        .await
        .expect("truncated");
    expected.resize(13 * CHUNK as usize, 0);
    change(&writer, &mut expected, 0).await;
    assert!(content(&dfs, ino).await == expected);
    // Another writer's first commit is based on the version that it opened.
    let other = dfs.open_writer(ino, false).await.expect("opened");
    change(&other, &mut expected, 12).await;
    assert!(content(&dfs, ino).await == expected);
    assert_eq!(
        commits(&cluster),
        [(10, false), (1, true), (2, true), (1, true)]
    );

    // The first writer's base is now outdated, so it falls back to a full commit.
    writer.write_at(0, b"mine").await.expect("written");
    writer.commit(SetAttr::default()).await.expect("committed");
    assert_eq!(commits(&cluster)[4..], [(1, true), (11, false)]);
    expected[..4].copy_from_slice(b"mine");
    expected[12 * CHUNK as usize..].fill(0);
    assert!(content(&dfs, ino).await == expected);
}

#[tokio::test]
async fn failed_primary_is_retried_with_new_placement() {
    let cluster = Cluster::start(1, 4).await;
    let dfs = cluster.connect().await;
    cluster.storage[1].disk.fail_puts.store(2, Ordering::SeqCst);
    cluster.storage[0].kill();
    let writer = create(&dfs, "f").await;
    let data = pattern(20 * CHUNK as usize, 3);
    writer.write_at(0, &data).await.expect("written");
    let attr = writer.commit(SetAttr::default()).await.expect("committed");
    assert!(content(&dfs, attr.ino).await == data);
    for chunk in cluster.meta.chunks_of(attr.ino.0) {
        assert!(
            chunk.replicas.len() >= 2 && !chunk.replicas.contains(&1),
            "{:?}",
            chunk.replicas
        );
    }
}

/// All nodes look healthy to the leader, which keeps choosing the partitioned one as primary.
#[tokio::test]
async fn partitioned_node_is_not_used_as_primary() {
    let cluster = Cluster::start(1, 3).await;
    cluster.meta.state.lock().preferred = Some(1);
    cluster.storage[0]
        .disk
        .is_partitioned
        .store(true, Ordering::SeqCst);
    let dfs = cluster.connect().await;
    let writer = create(&dfs, "f").await;
    let data = pattern(3 * CHUNK as usize, 3);
    writer.write_at(0, &data).await.expect("written");
    let attr = writer.commit(SetAttr::default()).await.expect("committed");
    assert!(content(&dfs, attr.ino).await == data);
}

#[tokio::test]
async fn commit_without_quorum_fails_and_keeps_old_content() {
    let cluster = Cluster::start(1, 3).await;
    let options = Options {
        deadline: Duration::from_secs(5),
        ..cluster.options()
    };
    let dfs = Client::connect(options).await.expect("connects");
    let writer = create(&dfs, "f").await;
    writer.write_at(0, b"old").await.expect("written");
    let ino = writer
        .commit(SetAttr::default())
        .await
        .expect("committed")
        .ino;
    cluster.storage[0].kill();
    cluster.storage[1].kill();
    writer.write_at(0, b"new").await.expect("buffered");
    let result = timeout(TEST_TIMEOUT, writer.commit(SetAttr::default()))
        .await
        .expect("ends");
    let error = result.expect_err("one node is not a quorum");
    assert_eq!(error.errno(), 5);
    assert_eq!(
        writer
            .commit(SetAttr::default())
            .await
            .expect_err("repeated")
            .to_string(),
        error.to_string()
    );
    assert_eq!(cluster.meta.layout(ino.0).expect("committed").size, 3);
    writer.abort().await;
}

#[tokio::test]
async fn full_cluster_returns_enospc() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect().await;
    cluster.meta.state.lock().allocate_error = Some(ErrorCode::NoSpace);
    let writer = create(&dfs, "f").await;
    writer.write_at(0, b"x").await.expect("buffered");
    assert_eq!(
        writer
            .commit(SetAttr::default())
            .await
            .expect_err("full")
            .code(),
        ErrorCode::NoSpace
    );
    assert_eq!(
        writer.write_at(0, b"x").await.expect_err("repeated").code(),
        ErrorCode::NoSpace
    );
    drop(writer);
    eventually("the write lease is released", || {
        cluster.meta.write_lease_count() == 0
    })
    .await;
}

#[tokio::test]
async fn aborted_writer_commits_nothing() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect().await;
    let writer = create(&dfs, "f").await;
    writer
        .write_at(0, &pattern(3 * CHUNK as usize, 1))
        .await
        .expect("written");
    writer.abort().await;
    assert!(writer.commit(SetAttr::default()).await.is_err());
    eventually("the write lease is released", || {
        cluster.meta.write_lease_count() == 0
    })
    .await;
    assert_eq!(cluster.meta.layout(writer.ino().0), None);
}

#[tokio::test]
async fn writers_stay_within_budget_on_slow_nodes() {
    let chunk = 256 << 10;
    let cluster = Cluster::with_chunk_size(1, 3, chunk).await;
    cluster
        .storage
        .iter()
        .for_each(|node| node.disk.delay_ms.store(5, Ordering::SeqCst));
    let memory = 4 << 20;
    let dfs = Client::connect(Options {
        memory_bytes: memory,
        ..cluster.options()
    })
    .await
    .expect("connects");
    let mut tasks = tokio::task::JoinSet::new();
    for i in 0..6u64 {
        let dfs = dfs.clone();
        tasks.spawn(async move {
            let writer = create(&dfs, &format!("f{i}")).await;
            let data = pattern(4 << 20, i);
            // Even-numbered writers are sequential, odd-numbered ones random.
            for (n, piece) in data.chunks(64 << 10).enumerate() {
                let n = if i % 2 == 0 { n } else { (n * 37) % 64 };
                let _ = piece;
                let at = n * (64 << 10);
                writer
                    .write_at(at as u64, &data[at..at + (64 << 10)])
                    .await
                    .expect("written");
            }
            let ino = writer
                .commit(SetAttr::default())
                .await
                .expect("committed")
                .ino;
            (ino, data)
        });
    }
    let mut files = Vec::new();
    while let Some(file) = tasks.join_next().await {
        files.push(file.expect("no panic"));
    }
    let (_, peak) = dfs.memory_usage();
    assert!(peak <= memory + 6 * u64::from(chunk), "{peak}");
    for (ino, data) in files {
        assert!(content(&dfs, ino).await == data);
    }
    eventually("all memory is released", || dfs.memory_usage().0 == 0).await;
}

#[tokio::test]
async fn memory_does_not_grow_with_open_writers() {
    let chunk = 256 << 10;
    let cluster = Cluster::with_chunk_size(1, 3, chunk).await;
    let memory = 4 << 20;
    let dfs = Client::connect(Options {
        memory_bytes: memory,
        ..cluster.options()
    })
    .await
    .expect("connects");
    let mut files = Vec::new();
    // Each writer holds a partial chunk, six times the memory limit in total.
    for i in 0..128 {
        let writer = create(&dfs, &format!("f{i}")).await;
        let data = pattern(200 << 10, i);
        writer
            .write_at(0, &data[..190 << 10])
            .await
            .expect("written");
        files.push((writer, data));
    }
    let (_, peak) = dfs.memory_usage();
    assert!(peak <= 2 * memory + u64::from(chunk), "{peak}");
    for (writer, data) in &files {
        writer
            .write_at(190 << 10, &data[190 << 10..])
            .await
            .expect("written");
        let held = writer
            .read_at(0, data.len())
            .await
            .expect("read back")
            .concat();
        assert!(held == *data);
    }
    for (writer, data) in &files {
        let attr = writer
            .commit_and_finish(SetAttr::default())
            .await
            .expect("committed");
        assert!(content(&dfs, attr.ino).await == *data);
    }
    let (_, peak) = dfs.memory_usage();
    assert!(peak <= 2 * memory + 2 * u64::from(chunk), "{peak}");
}

#[tokio::test]
async fn eviction_does_not_poison_clean_writer_of_expired_session() {
    let cluster = Cluster::with_chunk_size(1, 3, 256 << 10).await;
    let dfs = Client::connect(Options {
        memory_bytes: 1 << 20,
        ..cluster.options()
    })
    .await
    .expect("connects");
    let idle = create(&dfs, "log").await;
    idle.write_at(0, b"synced").await.expect("written");
    idle.commit(SetAttr::default()).await.expect("committed");
    cluster.meta.expire_sessions();
    let mut others = Vec::new();
    // Together they far exceed the budget, which triggers eviction of other files' chunks.
    for i in 0..32 {
        let writer = create(&dfs, &format!("f{i}")).await;
        writer
            .write_at(0, &pattern(200 << 10, i))
            .await
            .expect("written");
        others.push(writer);
    }
    assert!(idle.is_session_expired() && !idle.is_dirty());
    assert!(idle.failure().is_none());
}

#[tokio::test]
async fn writers_of_expired_session_release_memory() {
    let cluster = Cluster::with_chunk_size(1, 3, 256 << 10).await;
    let memory = 4 << 20;
    let dfs = Client::connect(Options {
        memory_bytes: memory,
        ..cluster.options()
    })
    .await
    .expect("connects");
    let mut lost = Vec::new();
    for i in 0..32 {
        let writer = create(&dfs, &format!("f{i}")).await;
        writer
            .write_at(0, &pattern(200 << 10, i))
            .await
            .expect("written");
        lost.push(writer);
    }
    cluster.meta.expire_sessions();
    let writer = create(&dfs, "new").await;
    let data = pattern(200 << 10, 99);
    assert!(lost.iter().all(|writer| writer.is_session_expired()));
    writer.write_at(0, &data).await.expect("written");
    assert!(dfs.memory_usage().0 < memory, "{:?}", dfs.memory_usage());
    let attr = writer
        .commit_and_finish(SetAttr::default())
        .await
        .expect("committed");
    assert!(content(&dfs, attr.ino).await == data);
    for writer in lost {
        writer
            .read_at(0, 1)
            .await
            .expect_err("the uncommitted data is lost");
    }
}

/// Runs a background commit, as a mount does for a log file that stays open.
async fn background_commit(dfs: &Client, writer: &FileWriter) -> Result<Option<u64>, ErrorCode> {
    let current = dfs.getattr(writer.ino()).await.expect("exists").file_id;
    let saved = writer
        .background_commit(current, SetAttr::default(), || true)
        .await;
    saved
        .map(|attr| attr.map(|attr| attr.size))
        .map_err(|error| error.code())
}

#[tokio::test]
async fn background_commits_of_appends_are_incremental() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect().await;
    let writer = create(&dfs, "log").await;
    let mut expected = pattern(10 * CHUNK as usize + 5, 1);
    writer.append(&expected).await.expect("written");
    assert_eq!(
        writer
            .background_commit(None, SetAttr::default(), || false)
            .await
            .expect("asked"),
        None
    );
    assert_eq!(
        background_commit(&dfs, &writer).await,
        Ok(Some(expected.len() as u64))
    );
    assert_eq!(
        background_commit(&dfs, &writer).await,
        Ok(None),
        "nothing was written since"
    );
    let gets = || -> usize {
        cluster
            .storage
            .iter()
            .map(|node| node.disk.gets.lock().len())
            .sum()
    };
    for turn in 0..4 {
        assert!(
            !writer.is_dirty() && content(&dfs, writer.ino()).await == expected,
            "{turn}"
        );
        // Within one chunk, and across a chunk boundary.
        let more = pattern(if turn == 2 { CHUNK as usize } else { 7 }, turn);
        let before = gets();
        writer.append(&more).await.expect("appended");
        expected.extend(more);
        assert_eq!(
            background_commit(&dfs, &writer).await,
            Ok(Some(expected.len() as u64))
        );
        assert_eq!(gets(), before, "an append does not read stored chunks");
    }
    assert_eq!(
        commits(&cluster),
        [(11, true), (1, true), (1, true), (2, true), (1, true)],
        "each commit lists only the changed chunks"
    );
    writer.truncate(5).await.expect("truncated");
    writer.append(b"end").await.expect("appended");
    writer.commit(SetAttr::default()).await.expect("committed");
    expected.truncate(5);
    expected.extend(b"end");
    assert!(content(&dfs, writer.ino()).await == expected);
}

#[tokio::test]
async fn background_commit_never_overwrites_other_commits() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect().await;
    let new = create(&dfs, "new").await;
    let other = create(&dfs, "other").await;
    new.append(b"mine").await.expect("appended");
    cluster.meta.set_name(b"new", Some(other.ino().0));
    assert_eq!(
        background_commit(&dfs, &new).await,
        Err(ErrorCode::AlreadyExists)
    );
    other.commit(SetAttr::default()).await.expect("committed");
    let stale_writer = dfs.open_writer(other.ino(), false).await.expect("opened");
    stale_writer.append(b"mine").await.expect("appended");
    let before = dfs.getattr(other.ino()).await.expect("exists").file_id;
    other.append(b"theirs").await.expect("appended");
    other.commit(SetAttr::default()).await.expect("committed");
    assert_eq!(
        background_commit(&dfs, &stale_writer).await,
        Ok(None),
        "an outdated writer does not attempt a commit"
    );
    let error = stale_writer
        .background_commit(before, SetAttr::default(), || true)
        .await
        .expect_err("another client committed after the version was fetched");
    assert_eq!(error.code(), ErrorCode::VersionConflict);
    assert_eq!(content(&dfs, stale_writer.ino()).await, b"theirs");
    stale_writer
        .commit(SetAttr::default())
        .await
        .expect("committed");
    stale_writer.append(b" again").await.expect("appended");
    assert_eq!(background_commit(&dfs, &stale_writer).await, Ok(Some(10)));
    assert_eq!(content(&dfs, stale_writer.ino()).await, b"mine again");
}

#[tokio::test]
async fn takeover_commit_ignores_backoff() {
    let cluster = Cluster::start(1, 3).await;
    let options = Options {
        deadline: TEST_TIMEOUT,
        retry_attempts_max: Some(2),
        ..cluster.options()
    };
    let dfs = Client::connect(options).await.expect("connects");
    let writer = create(&dfs, "new").await;
    writer.write_at(0, b"one ").await.expect("written");
    let fail_puts = |times| {
        cluster
            .storage
            .iter()
            .for_each(|node| node.disk.fail_puts.store(times, Ordering::SeqCst))
    };
    fail_puts(u32::MAX);
    background_commit(&dfs, &writer)
        .await
        .expect_err("chunk uploads fail");
    writer
        .commit_before_takeover(None, SetAttr::default())
        .await
        .expect_err("chunk uploads fail");
    fail_puts(0);
    writer.write_at(4, b"two").await.expect("written");
    assert_eq!(
        background_commit(&dfs, &writer).await,
        Ok(None),
        "still in backoff"
    );
    let saved = writer
        .commit_before_takeover(None, SetAttr::default())
        .await
        .expect("saved");
    assert_eq!(saved.map(|attr| attr.size), Some(7));
    assert_eq!(content(&dfs, writer.ino()).await, b"one two");
}

#[tokio::test]
async fn failed_background_commit_does_not_poison_writer() {
    let cluster = Cluster::start(1, 3).await;
    let options = Options {
        deadline: TEST_TIMEOUT,
        retry_attempts_max: Some(2),
        ..cluster.options()
    };
    let dfs = Client::connect(options).await.expect("connects");
    let one = create(&dfs, "one").await;
    let two = create(&dfs, "two").await;
    one.append(b"one ").await.expect("appended");
    two.append(b"one ").await.expect("appended");
    let fail_puts = |times| {
        cluster
            .storage
            .iter()
            .for_each(|node| node.disk.fail_puts.store(times, Ordering::SeqCst))
    };
    fail_puts(u32::MAX);
    background_commit(&dfs, &one)
        .await
        .expect_err("chunk uploads fail");
    fail_puts(0);
    cluster
        .meta
        .lose_responses
        .store(u32::MAX, Ordering::SeqCst);
    background_commit(&dfs, &two)
        .await
        .expect_err("no response");
    cluster.meta.lose_responses.store(0, Ordering::SeqCst);
    assert_eq!(
        content(&dfs, two.ino()).await,
        b"one ",
        "the commit was applied anyway"
    );
    for writer in [one, two] {
        writer.append(b"two").await.expect("appended");
        assert_eq!(
            background_commit(&dfs, &writer).await,
            Ok(None),
            "still in backoff"
        );
        writer.commit(SetAttr::default()).await.expect("committed");
        writer.append(b" three").await.expect("appended");
        assert_eq!(background_commit(&dfs, &writer).await, Ok(Some(13)));
        assert_eq!(content(&dfs, writer.ino()).await, b"one two three");
    }
}
