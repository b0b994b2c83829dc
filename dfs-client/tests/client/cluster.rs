//! Leader discovery, retries, exactly-once mutations and sessions.

use std::{
    fs::File,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use dfs_client::{Client, Error, LockRequest, NewFile, Options, SavedSession, cancellation};
use dfs_common::{
    ErrorCode, InodeId, SetAttr,
    lock::{LockClass, LockMode},
};
use dfs_daemon::record_file::RecordFile;
use dfs_proto::v1::{NodeAddress, mutate_request::Op};
use tokio::{runtime::Runtime, time::timeout};

use crate::{Cluster, LONG_TIMEOUT, TEST_TIMEOUT, eventually};

const ROOT: InodeId = InodeId::ROOT;

#[tokio::test]
async fn follower_redirects_and_leader_is_cached() {
    let cluster = Cluster::start(3, 0).await;
    cluster.meta.set_leader(2);
    let dfs = cluster.connect().await;
    for i in 0..5 {
        dfs.mkdir(ROOT, format!("d{i}").as_bytes(), 0o755, 0, 0)
            .await
            .expect("created");
    }
    assert_eq!(
        dfs.resolve(b"/d3").await.expect("found").ino,
        dfs.lookup(ROOT, b"d3").await.expect("found").ino
    );
    assert_eq!(
        dfs.lookup(ROOT, b"nope").await.expect_err("missing").code(),
        ErrorCode::NotFound
    );
    dfs.close().await;
    assert_eq!(cluster.meta.calls("close_session"), 1);
}

#[tokio::test]
async fn large_cluster_status_fits_in_one_response() {
    let cluster = Cluster::start(1, 0).await;
    let dfs = cluster.connect().await;
    let node = |number| NodeAddress {
        node_id: number,
        address: "x".repeat(1 << 10),
        ..NodeAddress::default()
    };
    cluster
        .meta
        .state
        .lock()
        .nodes
        .extend((0..5 << 10).map(node));
    let status = dfs
        .admin()
        .cluster_status()
        .await
        .expect("a 5 MiB response is accepted");
    assert_eq!(status.nodes.len(), 5 << 10);
}

#[tokio::test]
async fn lost_response_does_not_reapply_mutation() {
    let cluster = Cluster::start(1, 0).await;
    let dfs = cluster.connect().await;
    cluster.meta.lose_responses.store(3, Ordering::SeqCst);
    // If a retry were applied again, it would fail with `AlreadyExists`.
    dfs.mkdir(ROOT, b"once", 0o755, 0, 0)
        .await
        .expect("created");
    assert_eq!(cluster.meta.state.lock().applied.len(), 1);
    assert!(cluster.meta.calls("mutate") >= 4);
}

#[tokio::test]
async fn concurrent_mutations_apply_once_across_failover() {
    let cluster = Cluster::start(3, 0).await;
    let dfs = cluster.connect().await;
    cluster.meta.lose_responses.store(20, Ordering::SeqCst);
    let mut tasks = tokio::task::JoinSet::new();
    for i in 0..300 {
        let dfs = dfs.clone();
        tasks.spawn(async move {
            dfs.mkdir(ROOT, format!("d{i}").as_bytes(), 0o755, 0, 0)
                .await
        });
    }
    cluster.metas[0].kill();
    cluster.meta.set_leader(1);
    while let Some(made) = tasks.join_next().await {
        made.expect("no panic").expect("created");
    }
    let state = cluster.meta.state.lock();
    let mut seqs: Vec<_> = state.applied.iter().map(|(_, seq, _)| *seq).collect();
    seqs.sort_unstable();
    seqs.dedup();
    assert_eq!((seqs.len(), state.applied.len()), (300, 300));
}

#[tokio::test]
async fn new_leader_is_found_after_election() {
    let cluster = Cluster::start(3, 0).await;
    let dfs = Client::connect(Options {
        deadline: LONG_TIMEOUT,
        ..cluster.options()
    })
    .await
    .expect("connects");
    dfs.mkdir(ROOT, b"before", 0o755, 0, 0)
        .await
        .expect("created");
    cluster.meta.no_leader.store(true, Ordering::SeqCst);
    cluster.metas[0].kill();
    let client = dfs.clone();
    let meta = cluster.meta.clone();
    let waiting = tokio::spawn(async move { client.mkdir(ROOT, b"during", 0o755, 0, 0).await });
    tokio::time::sleep(Duration::from_millis(1200)).await;
    meta.set_leader(2);
    meta.no_leader.store(false, Ordering::SeqCst);
    timeout(TEST_TIMEOUT, waiting)
        .await
        .expect("found")
        .expect("no panic")
        .expect("created");
}

#[tokio::test]
async fn frozen_leader_is_abandoned_for_new_leader() {
    let cluster = Cluster::start(3, 0).await;
    let options = Options {
        deadline: LONG_TIMEOUT,
        rpc_timeout: LONG_TIMEOUT,
        ..cluster.options()
    };
    let dfs = Client::connect(options).await.expect("connects");
    cluster.metas[0].freeze();
    cluster.meta.set_leader(1);
    timeout(TEST_TIMEOUT, dfs.mkdir(ROOT, b"d", 0o755, 0, 0))
        .await
        .expect("served by the new leader")
        .expect("created");
}

#[tokio::test]
async fn final_error_lists_every_endpoint() {
    let cluster = Cluster::start(2, 0).await;
    let options = Options {
        deadline: Duration::from_millis(600),
        ..cluster.options()
    };
    cluster.metas.iter().for_each(|meta| meta.kill());
    tokio::time::sleep(Duration::from_millis(50)).await;
    let Err(error) = timeout(TEST_TIMEOUT, Client::connect(options))
        .await
        .expect("ends")
    else {
        panic!("no node is running")
    };
    assert!(
        matches!(error.code(), ErrorCode::TimedOut | ErrorCode::Unavailable),
        "{error}"
    );
    for meta in &cluster.metas {
        assert!(error.to_string().contains(&meta.address), "{error}");
    }
    assert_eq!(error.errno(), 5);
}

#[tokio::test]
async fn attempts_can_be_limited() {
    let cluster = Cluster::start(1, 0).await;
    let dfs = Client::connect(Options {
        retry_attempts_max: Some(3),
        ..cluster.options()
    })
    .await
    .expect("connects");
    cluster.meta.lose_responses.store(100, Ordering::SeqCst);
    let error = dfs
        .mkdir(ROOT, b"d", 0o755, 0, 0)
        .await
        .expect_err("responses are lost");
    let Error::Leader { source, .. } = &error else {
        panic!("{error}")
    };
    assert_eq!(
        (error.code(), source.tried().entries()[0].times),
        (ErrorCode::TimedOut, 3)
    );
    assert_eq!(cluster.meta.calls("mutate"), 3);
}

#[tokio::test]
async fn cancelled_caller_leaves_no_sequence_gap() {
    let cluster = Cluster::start(1, 0).await;
    let dfs = cluster.connect().await;
    cluster.meta.mutate_delay_ms.store(200, Ordering::SeqCst);
    let timed_out = tokio::time::timeout(
        Duration::from_millis(50),
        dfs.mkdir(ROOT, b"cut", 0o755, 0, 0),
    )
    .await;
    assert!(timed_out.is_err());
    cluster.meta.mutate_delay_ms.store(0, Ordering::SeqCst);
    dfs.mkdir(ROOT, b"next", 0o755, 0, 0)
        .await
        .expect("created");
    // Each request acknowledges the earlier ones that have completed.
    let all_acknowledged = || {
        let state = cluster.meta.state.lock();
        state.acked + 1 == state.applied.len() as u64
    };
    timeout(TEST_TIMEOUT, async {
        for i in 0.. {
            dfs.mkdir(ROOT, format!("d{i}").as_bytes(), 0o755, 0, 0)
                .await
                .expect("created");
            if all_acknowledged() {
                return;
            }
        }
    })
    .await
    .expect("the cancelled mutation completes too");
    let mut seqs: Vec<_> = cluster
        .meta
        .state
        .lock()
        .applied
        .iter()
        .map(|(_, seq, _)| *seq)
        .collect();
    seqs.sort_unstable();
    assert!(seqs.iter().copied().eq(1..=seqs.len() as u64), "{seqs:?}");
}

#[tokio::test]
async fn cancelled_rmdir_is_not_retried() {
    let cluster = Cluster::start(1, 0).await;
    let dfs = Client::connect(Options {
        deadline: LONG_TIMEOUT,
        ..cluster.options()
    })
    .await
    .expect("connects");
    dfs.mkdir(ROOT, b"d", 0o755, 0, 0).await.expect("created");
    cluster.meta.no_leader.store(true, Ordering::SeqCst);
    let cancelled = Arc::new(AtomicBool::new(false));
    let removing = cancellation::scope(cancelled.clone(), dfs.rmdir(ROOT, b"d"));
    let cancel = async {
        tokio::task::yield_now().await;
        cancelled.store(true, Ordering::SeqCst);
    };
    let (removed, ()) = timeout(TEST_TIMEOUT, async { tokio::join!(removing, cancel) })
        .await
        .expect("rmdir returns before the test timeout");
    assert_eq!(
        removed.expect_err("rmdir is cancelled").code(),
        ErrorCode::NotPermitted
    );
    cluster.meta.no_leader.store(false, Ordering::SeqCst);
    dfs.lookup(ROOT, b"d")
        .await
        .expect("the directory still exists");
}

async fn wait_for_no_leases(cluster: &Cluster) {
    eventually("all write leases are released", || {
        cluster.meta.write_lease_count() == 0
    })
    .await;
}

const FILE: NewFile = NewFile {
    mode: 0o644,
    uid: 0,
    gid: 0,
    exclusive: false,
};

#[tokio::test]
async fn lease_is_released_when_acquire_response_is_lost() {
    let cluster = Cluster::start(1, 0).await;
    let dfs = Client::connect(Options {
        retry_attempts_max: Some(3),
        ..cluster.options()
    })
    .await
    .expect("connects");
    cluster.meta.lose_responses.store(3, Ordering::SeqCst);
    let error = dfs
        .create(ROOT, b"f", FILE)
        .await
        .expect_err("responses are lost");
    assert_eq!(error.code(), ErrorCode::TimedOut);
    assert_eq!(
        cluster.meta.state.lock().applied.len(),
        1,
        "the create was applied"
    );
    wait_for_no_leases(&cluster).await;
}

#[tokio::test]
async fn lease_is_released_when_caller_is_cancelled() {
    let cluster = Cluster::start(1, 0).await;
    let dfs = cluster.connect().await;
    cluster.meta.mutate_delay_ms.store(200, Ordering::SeqCst);
    let timed_out =
        tokio::time::timeout(Duration::from_millis(50), dfs.create(ROOT, b"f", FILE)).await;
    assert!(timed_out.is_err());
    while cluster.meta.state.lock().applied.is_empty() {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    wait_for_no_leases(&cluster).await;
}

#[tokio::test]
async fn lease_release_is_retried_until_acknowledged() {
    let cluster = Cluster::start(1, 0).await;
    let deadline = Duration::from_secs(1);
    let dfs = Client::connect(Options {
        deadline,
        ..cluster.options()
    })
    .await
    .expect("connects");
    let created = dfs.create(ROOT, b"f", FILE).await.expect("created");
    let writer = dfs.open_new_writer(&created).await.expect("opens");
    cluster.meta.no_leader.store(true, Ordering::SeqCst);
    writer.abort().await;
    // Longer than one release attempt.
    tokio::time::sleep(deadline * 3 / 2).await;
    assert_eq!(cluster.meta.write_lease_count(), 1);
    cluster.meta.no_leader.store(false, Ordering::SeqCst);
    wait_for_no_leases(&cluster).await;
}

#[tokio::test]
async fn mutation_is_retried_in_new_session_after_expiry() {
    let cluster = Cluster::start(1, 0).await;
    let dfs = cluster.connect().await;
    cluster.meta.expire_sessions();
    dfs.mkdir(ROOT, b"d", 0o755, 0, 0).await.expect("created");
    assert_eq!(cluster.meta.calls("open_session"), 2);
}

#[tokio::test]
async fn session_expiry_poisons_only_existing_writers() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect().await;
    let created = dfs
        .create(ROOT, b"f", NewFile::default())
        .await
        .expect("created");
    let writer = dfs.open_new_writer(&created).await.expect("opens");
    writer.write_at(0, b"abc").await.expect("buffered");
    cluster.meta.expire_sessions();
    for _ in 0..2 {
        assert_eq!(
            writer
                .commit(SetAttr::default())
                .await
                .expect_err("lost")
                .errno(),
            5
        );
        assert_eq!(writer.write_at(3, b"d").await.expect_err("lost").errno(), 5);
    }
    assert!(writer.failure().is_some());
    let writer = dfs
        .open_writer(created.attr.ino, true)
        .await
        .expect("opens");
    writer.write_at(0, b"xyz").await.expect("buffered");
    assert_eq!(
        writer
            .commit(SetAttr::default())
            .await
            .expect("committed")
            .size,
        3
    );
}

#[tokio::test]
async fn pins_are_sent_as_deltas_and_in_full_after_failover() {
    let cluster = Cluster::start(2, 3).await;
    cluster.meta.lease_ms.store(1000, Ordering::SeqCst);
    let dfs = cluster.connect().await;
    let created = dfs
        .create(ROOT, b"f", NewFile::default())
        .await
        .expect("created");
    let writer = dfs.open_new_writer(&created).await.expect("opens");
    writer.write_at(0, b"abc").await.expect("buffered");
    writer
        .commit_and_finish(SetAttr::default())
        .await
        .expect("committed");
    let reader = dfs.open_reader(created.attr.ino).await.expect("opens");
    let pinned = || cluster.meta.state.lock().pinned.len();
    eventually("pinned", || pinned() == 1).await;
    eventually("the pin is reported only once", || {
        let renewals = &cluster.meta.state.lock().renewals;
        renewals.len() > 2 && renewals.last().is_some_and(|last| last.pins.is_empty())
    })
    .await;
    let renewals = cluster.meta.state.lock().renewals.clone();
    assert_eq!(
        renewals.iter().filter(|renewal| renewal.full).count(),
        1,
        "only the first renewal carries the full pin set"
    );
    // A new leader starts without pins.
    cluster.meta.state.lock().pinned.clear();
    cluster.meta.set_leader(1);
    eventually("the new leader has the pin", || pinned() == 1).await;
    drop(reader);
    let renewals = || cluster.meta.state.lock().renewals.len();
    let before = renewals();
    while renewals() < before + 2 {
        tokio::task::yield_now().await;
    }
    assert_eq!(pinned(), 1, "the writer still pins its last commit");
    drop(writer);
    eventually("nothing is pinned", || pinned() == 0).await;
}

#[tokio::test]
async fn new_session_restores_pins() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect().await;
    let created = dfs
        .create(ROOT, b"f", NewFile::default())
        .await
        .expect("created");
    let writer = dfs.open_new_writer(&created).await.expect("opens");
    writer.write_at(0, b"abc").await.expect("buffered");
    let file_id = writer
        .commit_and_finish(SetAttr::default())
        .await
        .expect("committed")
        .file_id
        .expect("the commit created a version");
    let _reader = dfs.open_reader(created.attr.ino).await.expect("opens");
    cluster.meta.expire_sessions();
    // mkdir opens a new session, which must restore the pins before its first renewal.
    dfs.mkdir(ROOT, b"d", 0o755, 0, 0).await.expect("created");
    let state = cluster.meta.state.lock();
    assert_eq!(
        state.pinned.iter().map(|id| &id[..]).collect::<Vec<_>>(),
        [file_id.as_bytes()]
    );
    assert!(state.renewals.is_empty());
}

#[tokio::test]
async fn small_file_costs_three_rpcs() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect().await;
    let file_count = 20;
    for i in 0..file_count {
        let created = dfs
            .create(ROOT, format!("f{i}").as_bytes(), NewFile::default())
            .await
            .expect("created");
        let writer = dfs.open_new_writer(&created).await.expect("opens");
        writer.write_at(0, &[1; 4096]).await.expect("buffered");
        writer
            .commit_and_finish(SetAttr::default())
            .await
            .expect("committed");
    }
    assert_eq!(cluster.meta.calls("mutate"), 2 * file_count);
    assert!(
        cluster.meta.calls("allocate_chunks") <= 4,
        "{}",
        cluster.meta.calls("allocate_chunks")
    );
    let puts: u32 = cluster
        .storage
        .iter()
        .map(|node| node.disk.puts.load(Ordering::SeqCst))
        .sum();
    assert_eq!(puts, file_count);
    tokio::time::sleep(Duration::from_millis(50)).await;
    let state = cluster.meta.state.lock();
    assert!(
        state
            .applied
            .iter()
            .all(|(_, _, op)| !matches!(op, Op::AbortFile(_)))
    );
}

#[tokio::test]
async fn overdue_session_is_verified_immediately() {
    let cluster = Cluster::start(1, 0).await;
    cluster.meta.lease_ms.store(2000, Ordering::SeqCst);
    let dfs = cluster.connect().await;
    let created = dfs.create(ROOT, b"f", FILE).await.expect("created");
    let writer = dfs.open_new_writer(&created).await.expect("opens");
    assert!(!writer.session_may_be_expired());
    for expired in [false, true] {
        // Renewals fail until the lease runs out.
        cluster.meta.no_leader.store(true, Ordering::SeqCst);
        eventually("the lease runs out", || writer.session_may_be_expired()).await;
        assert!(!writer.is_session_expired(), "the client cannot know yet");
        if expired {
            cluster.meta.expire_sessions();
        }
        cluster.meta.no_leader.store(false, Ordering::SeqCst);
        writer.verify_session().await;
        assert_eq!(
            (writer.is_session_expired(), writer.session_may_be_expired()),
            (expired, expired)
        );
    }
}

#[test]
fn next_process_resumes_unacknowledged_unlock() {
    let test_runtime = Runtime::new().expect("runtime starts");
    let killed_runtime = Runtime::new().expect("runtime starts");
    let cluster = test_runtime.block_on(Cluster::start(1, 0));
    let record_file = RecordFile::new().expect("record file is created");
    let request = LockRequest {
        class: LockClass::Record,
        owner: 7,
        kind: LockMode::Exclusive,
        start: 0,
        end: 9,
        pid: 1,
    };
    let first = killed_runtime.block_on(async {
        let saved = SavedSession::new(Arc::clone(&record_file), &mut Vec::new());
        let dfs = Client::resume(cluster.options(), saved)
            .await
            .expect("the session resumes");
        assert_eq!(
            dfs.locks()
                .try_lock(ROOT, request, false)
                .await
                .expect("the lock request succeeds"),
            None
        );
        cluster.meta.state.lock().fail_unlocks = true;
        dfs.locks().unlock(ROOT, request).await;
        dfs
    });
    // The process is killed: its tasks end, and nothing removes its records.
    drop(killed_runtime);
    std::mem::forget(first);
    cluster.meta.state.lock().fail_unlocks = false;
    assert_eq!(cluster.meta.state.lock().locks.len(), 1);
    let reopen_records = || {
        let file = File::from(
            record_file
                .descriptor()
                .try_clone_to_owned()
                .expect("the descriptor is duplicated"),
        );
        RecordFile::open(file).expect("record file is valid")
    };
    test_runtime.block_on(async {
        let (inherited, mut records) = reopen_records();
        inherited.take_over();
        let saved = SavedSession::new(inherited, &mut records);
        let dfs = Client::resume(cluster.options(), saved)
            .await
            .expect("the session resumes");
        dfs.locks().resume_unlocks();
        eventually("the lock is released", || {
            cluster.meta.state.lock().locks.is_empty()
        })
        .await;
        eventually("only the session is recorded", || {
            reopen_records().1.len() == 1
        })
        .await;
    });
}

#[tokio::test]
async fn client_clock_follows_leader() {
    const YEAR_NS: i64 = 365 * 24 * 3600 * 1_000_000_000;
    let cluster = Cluster::start(1, 0).await;
    // Far from any real date.
    let set = |year| cluster.meta.now_ns.store(year * YEAR_NS, Ordering::SeqCst);
    set(200);
    let dfs = cluster.connect().await;
    let year = || dfs.clock().now_ns() / YEAR_NS;
    assert_eq!(year(), 200, "set by the OpenSession response");
    set(201);
    dfs.mkdir(ROOT, b"d", 0o755, 0, 0).await.expect("created");
    assert_eq!(year(), 201, "set by a mutation response");
}
