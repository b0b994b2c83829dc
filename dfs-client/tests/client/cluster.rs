//! Leader discovery, retries, exact-once mutations, the session.

use std::{
    fs::File,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use dfs_client::{Dfs, LockRequest, NewFile, Options, SavedSession, cancellation};
use dfs_common::{
    ErrorCode, InodeId, SetAttr,
    ledger::Ledger,
    lock::{Class, Kind},
};
use dfs_proto::v1::{NodeAddress, mutate_request::Op};
use tokio::{runtime::Runtime, time::timeout};

use crate::{Cluster, LIMIT, PATIENT, eventually};

const ROOT: InodeId = InodeId::ROOT;

#[tokio::test]
async fn a_follower_redirects_and_the_leader_is_remembered() {
    let cluster = Cluster::start(3, 0).await;
    cluster.meta.lead(2);
    let dfs = cluster.connect().await;
    for i in 0..5 {
        dfs.mkdir(ROOT, format!("d{i}").as_bytes(), 0o755, 0, 0)
            .await
            .expect("made");
    }
    assert_eq!(
        dfs.resolve(b"/d3").await.expect("found").ino,
        dfs.lookup(ROOT, b"d3").await.expect("found").ino
    );
    assert_eq!(
        dfs.lookup(ROOT, b"nope").await.expect_err("missing").code,
        ErrorCode::NotFound
    );
    dfs.close().await;
    assert_eq!(cluster.meta.calls("close_session"), 1);
}

#[tokio::test]
async fn the_state_of_a_large_cluster_fits_in_an_answer() {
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
    let status = dfs.cluster_status().await.expect("5 MiB are no problem");
    assert_eq!(status.nodes.len(), 5 << 10);
}

#[tokio::test]
async fn a_lost_answer_does_not_repeat_the_effect() {
    let cluster = Cluster::start(1, 0).await;
    let dfs = cluster.connect().await;
    cluster.meta.lose_answers.store(3, Ordering::SeqCst);
    // Were the second attempt applied again, it would find the name taken.
    dfs.mkdir(ROOT, b"once", 0o755, 0, 0).await.expect("made");
    assert_eq!(cluster.meta.state.lock().applied.len(), 1);
    assert!(cluster.meta.calls("mutate") >= 4);
}

#[tokio::test]
async fn many_mutations_at_a_time_each_happen_once_also_over_a_change_of_leader() {
    let cluster = Cluster::start(3, 0).await;
    let dfs = cluster.connect().await;
    cluster.meta.lose_answers.store(20, Ordering::SeqCst);
    let mut tasks = tokio::task::JoinSet::new();
    for i in 0..300 {
        let dfs = dfs.clone();
        tasks.spawn(async move {
            dfs.mkdir(ROOT, format!("d{i}").as_bytes(), 0o755, 0, 0)
                .await
        });
    }
    cluster.metas[0].kill();
    cluster.meta.lead(1);
    while let Some(made) = tasks.join_next().await {
        made.expect("no panic").expect("made");
    }
    let state = cluster.meta.state.lock();
    let mut names: Vec<_> = state.applied.iter().map(|(_, seq, _)| *seq).collect();
    names.sort_unstable();
    names.dedup();
    assert_eq!((names.len(), state.applied.len()), (300, 300));
}

#[tokio::test]
async fn the_next_leader_is_found() {
    let cluster = Cluster::start(3, 0).await;
    let dfs = Dfs::connect(Options {
        deadline: PATIENT,
        ..cluster.options()
    })
    .await
    .expect("connects");
    dfs.mkdir(ROOT, b"before", 0o755, 0, 0).await.expect("made");
    cluster.meta.no_leader.store(true, Ordering::SeqCst);
    cluster.metas[0].kill();
    let work = dfs.clone();
    let meta = cluster.meta.clone();
    let waiting = tokio::spawn(async move { work.mkdir(ROOT, b"during", 0o755, 0, 0).await });
    tokio::time::sleep(Duration::from_millis(1200)).await;
    meta.lead(2);
    meta.no_leader.store(false, Ordering::SeqCst);
    timeout(LIMIT, waiting)
        .await
        .expect("found")
        .expect("no panic")
        .expect("made");
}

#[tokio::test]
async fn a_frozen_leader_is_left_once_another_one_leads() {
    let cluster = Cluster::start(3, 0).await;
    let options = Options {
        deadline: PATIENT,
        rpc_timeout: PATIENT,
        ..cluster.options()
    };
    let dfs = Dfs::connect(options).await.expect("connects");
    cluster.metas[0].freeze();
    cluster.meta.lead(1);
    timeout(LIMIT, dfs.mkdir(ROOT, b"d", 0o755, 0, 0))
        .await
        .expect("by the other one")
        .expect("made");
}

#[tokio::test]
async fn the_last_error_names_every_endpoint_within_the_deadline() {
    let cluster = Cluster::start(2, 0).await;
    let options = Options {
        deadline: Duration::from_millis(600),
        ..cluster.options()
    };
    cluster.metas.iter().for_each(|meta| meta.kill());
    tokio::time::sleep(Duration::from_millis(50)).await;
    let Err(error) = timeout(LIMIT, Dfs::connect(options)).await.expect("ends") else {
        panic!("nobody is there")
    };
    assert!(
        matches!(error.code, ErrorCode::TimedOut | ErrorCode::Unavailable),
        "{error}"
    );
    for meta in &cluster.metas {
        assert!(error.to_string().contains(&meta.address), "{error}");
    }
    assert_eq!(error.errno(), 5);
}

#[tokio::test]
async fn the_number_of_attempts_can_be_limited() {
    let cluster = Cluster::start(1, 0).await;
    let dfs = Dfs::connect(Options {
        retry_attempts_max: Some(3),
        ..cluster.options()
    })
    .await
    .expect("connects");
    cluster.meta.lose_answers.store(100, Ordering::SeqCst);
    let error = dfs
        .mkdir(ROOT, b"d", 0o755, 0, 0)
        .await
        .expect_err("answers are lost");
    assert_eq!((error.code, error.tried[0].times), (ErrorCode::TimedOut, 3));
    assert_eq!(cluster.meta.calls("mutate"), 3);
}

#[tokio::test]
async fn a_caller_that_stops_waiting_leaves_no_half_used_number() {
    let cluster = Cluster::start(1, 0).await;
    let dfs = cluster.connect().await;
    cluster.meta.mutate_delay_ms.store(200, Ordering::SeqCst);
    let cut = tokio::time::timeout(
        Duration::from_millis(50),
        dfs.mkdir(ROOT, b"cut", 0o755, 0, 0),
    )
    .await;
    assert!(cut.is_err());
    cluster.meta.mutate_delay_ms.store(0, Ordering::SeqCst);
    dfs.mkdir(ROOT, b"next", 0o755, 0, 0).await.expect("made");
    // Each of these says which earlier ones were answered.
    let all_answered = || {
        let state = cluster.meta.state.lock();
        state.acked + 1 == state.applied.len() as u64
    };
    timeout(LIMIT, async {
        for i in 0.. {
            dfs.mkdir(ROOT, format!("d{i}").as_bytes(), 0o755, 0, 0)
                .await
                .expect("made");
            if all_answered() {
                return;
            }
        }
    })
    .await
    .expect("the abandoned one is answered too");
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
async fn nothing_is_removed_any_more_for_a_program_that_was_told_of_a_failure() {
    let cluster = Cluster::start(1, 0).await;
    let dfs = Dfs::connect(Options {
        deadline: PATIENT,
        ..cluster.options()
    })
    .await
    .expect("connects");
    dfs.mkdir(ROOT, b"d", 0o755, 0, 0).await.expect("made");
    cluster.meta.no_leader.store(true, Ordering::SeqCst);
    let answered = Arc::new(AtomicBool::new(false));
    let removing = cancellation::scope(answered.clone(), dfs.rmdir(ROOT, b"d"));
    let told = async {
        tokio::task::yield_now().await;
        answered.store(true, Ordering::SeqCst);
    };
    let (removed, ()) = timeout(LIMIT, async { tokio::join!(removing, told) })
        .await
        .expect("gives up");
    assert_eq!(removed.expect_err("too late").code, ErrorCode::NotPermitted);
    cluster.meta.no_leader.store(false, Ordering::SeqCst);
    dfs.lookup(ROOT, b"d").await.expect("still there");
}

async fn nothing_pending(cluster: &Cluster) {
    eventually("no version is pending", || cluster.meta.pending() == 0).await;
}

const FILE: NewFile = NewFile {
    mode: 0o644,
    uid: 0,
    gid: 0,
    exclusive: false,
};

#[tokio::test]
async fn a_version_whose_opening_was_not_answered_is_ended() {
    let cluster = Cluster::start(1, 0).await;
    let dfs = Dfs::connect(Options {
        retry_attempts_max: Some(3),
        ..cluster.options()
    })
    .await
    .expect("connects");
    cluster.meta.lose_answers.store(3, Ordering::SeqCst);
    let error = dfs
        .create(ROOT, b"f", FILE)
        .await
        .expect_err("answers are lost");
    assert_eq!(error.code, ErrorCode::TimedOut);
    assert_eq!(cluster.meta.state.lock().applied.len(), 1, "it took effect");
    nothing_pending(&cluster).await;
}

#[tokio::test]
async fn a_version_that_is_opened_for_who_has_left_is_ended() {
    let cluster = Cluster::start(1, 0).await;
    let dfs = cluster.connect().await;
    cluster.meta.mutate_delay_ms.store(200, Ordering::SeqCst);
    let cut = tokio::time::timeout(Duration::from_millis(50), dfs.create(ROOT, b"f", FILE)).await;
    assert!(cut.is_err());
    while cluster.meta.state.lock().applied.is_empty() {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    nothing_pending(&cluster).await;
}

#[tokio::test]
async fn the_end_of_a_version_is_told_until_somebody_hears_it() {
    let cluster = Cluster::start(1, 0).await;
    let deadline = Duration::from_secs(1);
    let dfs = Dfs::connect(Options {
        deadline,
        ..cluster.options()
    })
    .await
    .expect("connects");
    let created = dfs.create(ROOT, b"f", FILE).await.expect("made");
    let writer = dfs.open_new_writer(&created).await.expect("opens");
    cluster.meta.no_leader.store(true, Ordering::SeqCst);
    writer.abort().await;
    // Longer than one attempt goes on.
    tokio::time::sleep(deadline * 3 / 2).await;
    assert_eq!(cluster.meta.pending(), 1);
    cluster.meta.no_leader.store(false, Ordering::SeqCst);
    nothing_pending(&cluster).await;
}

#[tokio::test]
async fn a_mutation_that_finds_its_session_ended_is_repeated_in_a_new_one() {
    let cluster = Cluster::start(1, 0).await;
    let dfs = cluster.connect().await;
    cluster.meta.expire_sessions();
    dfs.mkdir(ROOT, b"d", 0o755, 0, 0).await.expect("made");
    assert_eq!(cluster.meta.calls("open_session"), 2);
}

#[tokio::test]
async fn a_writer_of_an_ended_session_fails_for_good_and_new_ones_work() {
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
                .publish(SetAttr::default())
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
            .publish(SetAttr::default())
            .await
            .expect("published")
            .size,
        3
    );
}

#[tokio::test]
async fn pins_are_told_as_differences_and_in_full_to_a_new_leader() {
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
        .publish_and_finish(SetAttr::default())
        .await
        .expect("published");
    let reader = dfs.open_reader(created.attr.ino).await.expect("opens");
    let pinned = || cluster.meta.state.lock().pinned.len();
    eventually("pinned", || pinned() == 1).await;
    eventually("told once", || {
        let renewals = &cluster.meta.state.lock().renewals;
        renewals.len() > 2 && renewals.last().is_some_and(|last| last.pins.is_empty())
    })
    .await;
    let renewals = cluster.meta.state.lock().renewals.clone();
    assert_eq!(
        renewals.iter().filter(|renewal| renewal.full).count(),
        1,
        "only the first one"
    );
    // A new leader knows nothing.
    cluster.meta.state.lock().pinned.clear();
    cluster.meta.lead(1);
    eventually("pinned again", || pinned() == 1).await;
    drop(reader);
    let renewals = || cluster.meta.state.lock().renewals.len();
    let before = renewals();
    while renewals() < before + 2 {
        tokio::task::yield_now().await;
    }
    assert_eq!(
        pinned(),
        1,
        "its writer may go on from what it has published"
    );
    drop(writer);
    eventually("nothing is pinned", || pinned() == 0).await;
}

#[tokio::test]
async fn a_new_session_pins_what_was_open_in_the_lost_one() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect().await;
    let created = dfs
        .create(ROOT, b"f", NewFile::default())
        .await
        .expect("created");
    let writer = dfs.open_new_writer(&created).await.expect("opens");
    writer.write_at(0, b"abc").await.expect("buffered");
    let published = writer
        .publish_and_finish(SetAttr::default())
        .await
        .expect("published")
        .file_id
        .expect("a version");
    let _reader = dfs.open_reader(created.attr.ino).await.expect("opens");
    cluster.meta.expire_sessions();
    // Its first renewal comes much later.
    dfs.mkdir(ROOT, b"d", 0o755, 0, 0).await.expect("made");
    let state = cluster.meta.state.lock();
    assert_eq!(
        state.pinned.iter().map(|id| &id[..]).collect::<Vec<_>>(),
        [published.as_bytes()]
    );
    assert!(state.renewals.is_empty());
}

#[tokio::test]
async fn a_small_file_costs_three_calls() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect().await;
    let before = 20;
    for i in 0..before {
        let created = dfs
            .create(ROOT, format!("f{i}").as_bytes(), NewFile::default())
            .await
            .expect("created");
        let writer = dfs.open_new_writer(&created).await.expect("opens");
        writer.write_at(0, &[1; 4096]).await.expect("buffered");
        writer
            .publish_and_finish(SetAttr::default())
            .await
            .expect("published");
    }
    assert_eq!(cluster.meta.calls("mutate"), 2 * before);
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
    assert_eq!(puts, before);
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
async fn a_session_that_was_not_renewed_in_time_is_asked_for_at_once() {
    let cluster = Cluster::start(1, 0).await;
    cluster.meta.lease_ms.store(2000, Ordering::SeqCst);
    let dfs = cluster.connect().await;
    let created = dfs.create(ROOT, b"f", FILE).await.expect("created");
    let writer = dfs.open_new_writer(&created).await.expect("opens");
    assert!(!writer.may_have_ended());
    for has_ended in [false, true] {
        // Nobody answers the renewals until the lease is over.
        cluster.meta.no_leader.store(true, Ordering::SeqCst);
        eventually("the lease is over", || writer.may_have_ended()).await;
        assert!(!writer.has_ended(), "this client does not know it");
        if has_ended {
            cluster.meta.expire_sessions();
        }
        cluster.meta.no_leader.store(false, Ordering::SeqCst);
        writer.confirm().await;
        assert_eq!(
            (writer.has_ended(), writer.may_have_ended()),
            (has_ended, has_ended)
        );
    }
}

#[test]
fn the_next_process_releases_what_the_leader_still_takes_for_locked() {
    let others = Runtime::new().expect("threads");
    let process = Runtime::new().expect("threads");
    let cluster = others.block_on(Cluster::start(1, 0));
    let ledger = Ledger::new().expect("memory");
    let request = LockRequest {
        class: Class::Record,
        owner: 7,
        kind: Kind::Exclusive,
        start: 0,
        end: 9,
        pid: 1,
    };
    let first = process.block_on(async {
        let saved = SavedSession::new(Arc::clone(&ledger), &mut Vec::new());
        let dfs = Dfs::inherit(cluster.options(), saved)
            .await
            .expect("good options");
        assert_eq!(
            dfs.take_lock(ROOT, request, false)
                .await
                .expect("an answer"),
            None
        );
        cluster.meta.state.lock().keeps_locks = true;
        dfs.give_up_lock(ROOT, request).await;
        dfs
    });
    // The process is killed: its tasks end, and nothing removes its records.
    drop(process);
    std::mem::forget(first);
    cluster.meta.state.lock().keeps_locks = false;
    assert_eq!(cluster.meta.state.lock().locks.len(), 1);
    let found = || {
        let file = File::from(
            ledger
                .descriptor()
                .try_clone_to_owned()
                .expect("a descriptor"),
        );
        Ledger::open(file).expect("whole")
    };
    others.block_on(async {
        let (inherited, mut records) = found();
        inherited.take_over();
        let saved = SavedSession::new(inherited, &mut records);
        let dfs = Dfs::inherit(cluster.options(), saved)
            .await
            .expect("good options");
        dfs.finish_giving_up();
        eventually("the lock is released", || {
            cluster.meta.state.lock().locks.is_empty()
        })
        .await;
        eventually("only the session is recorded", || found().1.len() == 1).await;
    });
}

#[tokio::test]
async fn the_clock_of_a_client_follows_that_of_the_leader() {
    const YEAR_NS: i64 = 365 * 24 * 3600 * 1_000_000_000;
    let cluster = Cluster::start(1, 0).await;
    // Farther away than any calendar.
    let set = |year| cluster.meta.now_ns.store(year * YEAR_NS, Ordering::SeqCst);
    set(200);
    let dfs = cluster.connect().await;
    let year = || dfs.clock().now_ns() / YEAR_NS;
    assert_eq!(year(), 200, "from the answer that opens the session");
    set(201);
    dfs.mkdir(ROOT, b"d", 0o755, 0, 0).await.expect("made");
    assert_eq!(year(), 201, "from that to a change");
}
