//! Leader discovery, retries, exactly-once mutations, sessions and takeover.

use std::{
    fs::File,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use dfs_admin_client::AdminClient;
use dfs_client::{
    AppendEnd, Client, ClusterFile, CommitMode, CreateOutcome, Dfs, Error, LockRequest, NewFile,
    Options, SavedSession, cancellation,
};
use dfs_os::record_file::RecordFile;
use dfs_proto::v1;
use dfs_test_wait::wait_until;
use dfs_types::{
    ErrorCode,
    lock::{LockClass, LockMode},
};
use tokio::{
    runtime::Runtime,
    time::{sleep, timeout},
};

use crate::{
    ALWAYS, CHUNK, Cluster, LONG_TIMEOUT, ROOT, SHORT_DEADLINE, TEST_TIMEOUT, commit, content,
    create, pattern,
    proxy::{ANY_METHOD, Fault},
    put, read_all,
};

const UNAVAILABLE: Fault = Fault::Reject(ErrorCode::Unavailable);

async fn mkdir(dfs: &Client, name: &str) -> Result<(), Error> {
    dfs.mkdir(ROOT, name.as_bytes(), 0o755, 0, 0)
        .await
        .map(drop)
}

#[tokio::test]
async fn namespace_changes_return_the_changed_attributes() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect().await;
    let made = dfs.mkdir(ROOT, b"d", 0o755, 0, 0).await.expect("created");
    assert_eq!(made.dirs, [dfs.getattr(ROOT).await.expect("exists")]);
    let moved = put(&dfs, "a", b"").await.ino();
    let replaced = put(&dfs, "b", b"").await.ino();
    let renamed = dfs
        .rename(ROOT, b"a", ROOT, b"b", Default::default())
        .await
        .expect("renamed");
    assert_eq!(renamed.attr.ino, moved);
    assert_eq!(
        renamed.replaced.map(|attr| (attr.ino, attr.nlink)),
        Some((replaced, 0))
    );
    assert_eq!(dfs.unlink(ROOT, b"b").await.expect("removed").attr.nlink, 0);
    assert_eq!(
        dfs.rmdir(ROOT, b"d").await.expect("removed").attr.ino,
        made.attr.ino
    );
    dfs.close().await;
    assert_eq!(
        cluster.state(|state| state.cluster().sessions().iter().count()),
        0
    );
}

#[tokio::test]
async fn lookups_in_a_leased_directory_are_local_and_never_stale() {
    let cluster = Cluster::start(1, 0).await;
    let owner = cluster.connect().await;
    let other = cluster.connect().await;
    let mut holder = owner.cache_metadata(Duration::from_secs(1));
    holder.next_recalls().await;
    tokio::spawn(async move {
        loop {
            holder.next_recalls().await;
        }
    });
    let mut local_lookups = 0;
    for number in 0..20 {
        let made = owner.mkdir(ROOT, &[b'a' + number], 0o755, 0, 0).await;
        let dir = made.expect("created").attr.ino;
        let own = owner.symlink(dir, b"own", b"t", 0, 0).await;
        own.expect("created");
        let requests = cluster.meta().calls("Lookup");
        let missing = owner.lookup(dir, b"foreign").await.expect_err("is missing");
        assert_eq!(missing.code(), ErrorCode::NotFound);
        local_lookups += usize::from(cluster.meta().calls("Lookup") == requests);
        owner.lookup(dir, b"own").await.expect("exists");

        let foreign = other.symlink(dir, b"foreign", b"t", 0, 0).await;
        foreign.expect("created");
        owner.lookup(dir, b"foreign").await.expect("exists");
        let own = owner.symlink(dir, b"later", b"t", 0, 0).await;
        own.expect("created");
        owner.lookup(dir, b"foreign").await.expect("exists");
    }
    // On a busy machine, a term can end before its renewal arrives.
    assert!(local_lookups > 0);
}

#[tokio::test]
async fn concurrent_mutations_apply_once_across_failover() {
    let mut cluster = Cluster::start(3, 0).await;
    let dfs = cluster.connect().await;
    let leader = cluster.nodes.leader().expect("a leader");
    cluster.metas[leader].inject("Mutate", Fault::LoseResponse, ALWAYS);
    let mut tasks = tokio::task::JoinSet::new();
    for number in 0..100 {
        let dfs = dfs.clone();
        // If a retry were applied again, it would fail with `AlreadyExists`.
        tasks.spawn(async move { mkdir(&dfs, &format!("d{number}")).await });
    }
    wait_until("some are applied", || {
        // Not through the current leader, because an overloaded machine may have none for a moment.
        cluster
            .nodes
            .raft(leader)
            .read_local(|state| state.namespace().lookup(ROOT, b"d0").is_ok())
    })
    .await;
    cluster.nodes.stop_meta(leader).await;
    for result in tasks.join_all().await {
        result.expect("created");
    }
}

#[tokio::test]
async fn frozen_leader_is_abandoned_and_the_new_one_learns_reservations() {
    let cluster = Cluster::start(3, 0).await;
    let options = Options {
        deadline: LONG_TIMEOUT,
        rpc_timeout: LONG_TIMEOUT,
        ..cluster.options_as(cluster.nodes.admin())
    };
    let owner = Client::connect(options.clone()).await.expect("connects");
    let other = Client::connect(options).await.expect("connects");
    let _reserved = create(&owner, "f").await;
    cluster.metas[cluster.nodes.leader().expect("a leader")].inject(
        ANY_METHOD,
        Fault::HoldRequest,
        ALWAYS,
    );
    AdminClient::new(&other)
        .send(v1::TransferLeaderRequest::default())
        .await
        .expect("transferred");
    let result = timeout(TEST_TIMEOUT, mkdir(&other, "f"))
        .await
        .expect("served by the new leader");
    assert_eq!(
        result.expect_err("reserved").code(),
        ErrorCode::AlreadyExists
    );
}

#[tokio::test]
async fn attempts_can_be_limited_and_the_error_lists_them() {
    let cluster = Cluster::start(1, 0).await;
    let dfs = Client::connect(Options {
        retry_attempts_max: Some(3),
        ..cluster.options()
    })
    .await
    .expect("connects");
    cluster.meta().inject("Mutate", Fault::LoseResponse, ALWAYS);
    let error = mkdir(&dfs, "d").await.expect_err("responses are lost");
    assert_eq!(
        (error.code(), cluster.meta().calls("Mutate")),
        (ErrorCode::TimedOut, 3)
    );
    assert!(
        error.to_string().contains(&cluster.meta().address),
        "{error}"
    );
}

#[tokio::test]
async fn mutation_continues_after_its_caller_is_dropped() {
    let cluster = Cluster::start(1, 0).await;
    let dfs = cluster.connect().await;
    cluster.meta().inject("Mutate", UNAVAILABLE, ALWAYS);
    assert!(
        timeout(Duration::from_millis(100), mkdir(&dfs, "d"))
            .await
            .is_err()
    );
    cluster.heal();
    wait_until("it is applied", || {
        cluster.state(|state| state.namespace().lookup(ROOT, b"d").is_ok())
    })
    .await;
}

#[tokio::test]
async fn cancelled_rmdir_is_not_retried() {
    let cluster = Cluster::start(1, 0).await;
    let dfs = cluster.connect().await;
    mkdir(&dfs, "d").await.expect("created");
    cluster.meta().inject("Mutate", UNAVAILABLE, ALWAYS);
    let cancelled = Arc::new(AtomicBool::new(false));
    let cancel = async {
        wait_until("it is sent", || cluster.meta().calls("Mutate") > 1).await;
        cancelled.store(true, Ordering::Release);
    };
    let (result, ()) = tokio::join!(
        cancellation::scope(cancelled.clone(), dfs.rmdir(ROOT, b"d")),
        cancel
    );
    assert_eq!(
        result.expect_err("cancelled").code(),
        ErrorCode::NotPermitted
    );
}

#[tokio::test]
async fn hard_client_waits_until_recovery_cancellation_or_close() {
    let cluster = Cluster::start(1, 0).await;
    let options = Options {
        hard: true,
        deadline: SHORT_DEADLINE / 4,
        ..cluster.options()
    };
    let dfs = Client::connect(options.clone()).await.expect("connects");
    let closing = Client::connect(options).await.expect("connects");
    cluster.meta().inject(ANY_METHOD, UNAVAILABLE, ALWAYS);
    let outage = async {
        let cancelled = Arc::new(AtomicBool::new(true));
        cancellation::scope(cancelled, dfs.getattr(ROOT))
            .await
            .expect_err("cancelled");
        let close = async {
            sleep(SHORT_DEADLINE).await;
            closing.close().await;
        };
        tokio::join!(closing.getattr(ROOT), close)
            .0
            .expect_err("closed");
        cluster.heal();
    };
    tokio::join!(mkdir(&dfs, "d"), outage)
        .0
        .expect("outlasts the outage");
}

#[tokio::test]
async fn open_files_and_their_changes_survive_session_expiry() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect().await;
    let clean = put(&dfs, "clean", b"old").await;
    let dirty = put(&dfs, "dirty", b"old").await;
    dirty.write_at(1, b"ut").await.expect("written");
    let new = create(&dfs, "new").await;
    let data = pattern(5 * CHUNK / 2, 1);
    new.write_at(0, &data).await.expect("written");
    cluster.expire_sessions().await;
    mkdir(&dfs, "d").await.expect("retried in a new session");
    let opened: Vec<v1::OpenSessionRequest> = cluster.meta().requests("OpenSession");
    let pins = opened
        .last()
        .and_then(|open| open.pins.clone())
        .expect("pins are restored");
    assert!(pins.inodes.contains(&clean.ino().0));

    for (file, expected) in [(clean, b"bld"), (dirty, b"but")] {
        file.write_at(0, b"b").await.expect("written");
        commit(&file).await;
        assert_eq!(content(&dfs, file.ino()).await, expected);
    }
    // The second expiry is discovered by the repeated commit.
    cluster.expire_sessions().await;
    commit(&new).await;
    assert_eq!(dfs.resolve(b"/new").await.expect("named").ino, new.ino());
    assert_eq!(content(&dfs, new.ino()).await, data);
    assert_eq!(read_all(&new).await, data);
}

async fn assert_writes_lost(file: &ClusterFile) {
    let error = file.commit(CommitMode::Foreground).await.expect_err("lost");
    assert!(matches!(error, Error::WritesLost { .. }), "{error}");
}

#[tokio::test]
async fn only_appends_are_committed_over_later_changes_after_session_expiry() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect().await;
    let unnoticed = put(&dfs, "unnoticed", b"old").await;
    let refreshed = put(&dfs, "refreshed", b"old").await;
    let log = put(&dfs, "log", b"old").await;
    let new = create(&dfs, "new").await;
    for file in [&unnoticed, &refreshed, &new] {
        file.write_at(0, b"1st").await.expect("written");
    }
    log.append(b" 1st", AppendEnd::Complete)
        .await
        .expect("appended");
    cluster.expire_sessions().await;

    let other = cluster.connect().await;
    for file in [&unnoticed, &refreshed, &log] {
        let file = other.open_file(file.ino()).await.expect("opens");
        file.write_at(0, b"2nd").await.expect("written");
        commit(&file).await;
    }
    let paths = Dfs::from(other.clone());
    paths.write("/new", "2nd").await.expect("written");
    refreshed.refresh().await.expect("refreshed");

    for file in [&unnoticed, &refreshed, &new] {
        assert_writes_lost(file).await;
    }
    commit(&log).await;
    for path in ["/unnoticed", "/refreshed", "/new"] {
        assert_eq!(paths.read(path).await.expect("read")[..], b"2nd"[..]);
    }
    assert_eq!(content(&other, log.ino()).await, b"2nd 1st");
}

#[tokio::test]
async fn append_is_not_repeated_if_its_session_expires_after_a_lost_response() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect().await;
    let log = put(&dfs, "log", b"a").await;
    log.append(b"b", AppendEnd::Complete)
        .await
        .expect("appended");
    cluster.meta().inject("Mutate", Fault::LoseResponse, ALWAYS);
    let expire = async {
        let size =
            || cluster.state(|state| state.namespace().getattr(log.ino()).expect("exists").size);
        wait_until("the commit is applied", || size() == 2).await;
        cluster.expire_sessions().await;
        cluster.meta().heal();
    };
    let (outcome, ()) = tokio::join!(log.commit(CommitMode::Background), expire);
    let error = outcome.expect_err("the outcome is unknown");
    assert_eq!(error.code(), ErrorCode::SessionExpired, "{error}");
    assert_eq!(content(&dfs, log.ino()).await, b"ab");
}

#[tokio::test]
async fn changes_that_may_depend_on_a_lock_do_not_survive_session_expiry() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect().await;
    let exclusive = NewFile {
        exclusive: true,
        ..NewFile::default()
    };
    let created = dfs.create_file(ROOT, b"index.lock", exclusive).await;
    let CreateOutcome::Created(lock_file) = created.expect("created") else {
        panic!("the name is taken");
    };
    cluster.expire_sessions().await;
    assert_writes_lost(&lock_file).await;

    let database = put(&dfs, "database", b"old").await;
    let journal = put(&dfs, "journal", b"old").await;
    let request = whole_file_lock(LockMode::Exclusive);
    let outcome = dfs.locks().try_lock(database.ino(), request, false).await;
    assert_eq!(outcome.expect("answered").conflict(), None);
    journal
        .append(b"new", AppendEnd::Complete)
        .await
        .expect("appended");
    cluster.expire_sessions().await;
    assert_writes_lost(&journal).await;
    assert_eq!(content(&dfs, journal.ino()).await, b"old");
}

fn whole_file_lock(kind: LockMode) -> LockRequest {
    LockRequest {
        class: LockClass::Flock,
        owner: 1,
        kind,
        start: 0,
        end: u64::MAX,
        pid: 1,
    }
}

#[tokio::test]
async fn grant_that_arrives_after_the_report_to_a_new_leader_is_not_trusted() {
    let mut cluster = Cluster::with_flags(1, 3, &[("--session-lease", "6s")]).await;
    let dfs = cluster.connect().await;
    let rival = cluster.connect().await;
    let ino = put(&dfs, "f", b"old").await.ino();
    let request = whole_file_lock(LockMode::Exclusive);
    let locks = dfs.locks();
    let rival_locks = rival.locks();

    cluster.meta().inject("Lock", Fault::HoldResponse, 1);
    let mut locking = std::pin::pin!(locks.try_lock(ino, request, false));
    tokio::select! {
        outcome = &mut locking => panic!("the response was not held: {outcome:?}"),
        () = wait_until("the lock is granted", || cluster.meta().held_responses() == 1) => {}
    }
    // The response reaches the client, but the calling thread is not scheduled to look at it.
    cluster.heal();
    cluster.nodes.stop_meta(0).await;
    cluster.nodes.start_meta(0).await;
    // This waits until the first client has reported that it holds no lock.
    let outcome = rival_locks.try_lock(ino, request, false).await;
    assert_eq!(outcome.expect("answered").conflict(), None);

    let outcome = locking.await.expect("answered");
    assert!(outcome.conflict().is_some(), "both clients hold the lock");
}

#[tokio::test]
async fn abandoned_unlock_does_not_release_the_next_lock_of_its_owner() {
    for fails_over in [false, true] {
        let mut cluster = Cluster::with_flags(1, 3, &[("--session-lease", "6s")]).await;
        let dfs = cluster.connect().await;
        let rival = cluster.connect().await;
        let ino = put(&dfs, "f", b"old").await.ino();
        let request = whole_file_lock(LockMode::Exclusive);
        let locks = dfs.locks();
        let lock = async || {
            let outcome = locks.try_lock(ino, request, false).await;
            assert_eq!(outcome.expect("answered").conflict(), None);
        };

        lock().await;
        cluster.meta().inject("Lock", Fault::StrandRequest, 1);
        locks.unlock(ino, request).await;
        lock().await;
        if fails_over {
            cluster.nodes.stop_meta(0).await;
            cluster.nodes.start_meta(0).await;
            // This waits until the first client has reported its lock.
            let conflict = rival.locks().test_lock(ino, request).await;
            assert!(conflict.expect("answered").is_some());
        }
        cluster.meta().deliver_stranded().await;

        let outcome = rival.locks().try_lock(ino, request, false).await;
        let conflict = outcome.expect("answered").conflict();
        assert!(conflict.is_some(), "both clients hold the lock");
    }
}

#[tokio::test]
async fn abandoned_lock_request_does_not_lock_the_file_again() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect().await;
    let rival = cluster.connect().await;
    let ino = put(&dfs, "f", b"old").await.ino();
    let request = whole_file_lock(LockMode::Exclusive);

    cluster.meta().inject("Lock", Fault::StrandRequest, 1);
    let outcome = dfs.locks().try_lock(ino, request, false).await;
    assert_eq!(outcome.expect("answered").conflict(), None);
    dfs.locks().unlock(ino, request).await;
    cluster.meta().deliver_stranded().await;

    let outcome = rival.locks().try_lock(ino, request, false).await;
    assert_eq!(outcome.expect("answered").conflict(), None);
}

#[tokio::test]
async fn lock_request_that_is_overtaken_by_the_retry_of_another_owner_is_repeated() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect().await;
    let rival = cluster.connect().await;
    let slow_file = put(&dfs, "slow", b"old").await.ino();
    let other_file = put(&dfs, "other", b"old").await.ino();
    let request = whole_file_lock(LockMode::Exclusive);
    let locks = dfs.locks();

    cluster.meta().inject("Lock", Fault::HoldRequest, 1);
    let mut locking = std::pin::pin!(locks.try_lock(slow_file, request, false));
    tokio::select! {
        outcome = &mut locking => panic!("the request was not held: {outcome:?}"),
        () = wait_until("the request is held", || cluster.meta().calls("Lock") == 1) => {}
    }
    cluster.meta().inject("Lock", Fault::LoseResponse, 1);
    let outcome = locks.try_lock(other_file, request, false).await;
    assert_eq!(outcome.expect("answered").conflict(), None);
    cluster.heal();

    assert_eq!(locking.await.expect("answered").conflict(), None);
    let conflict = rival.locks().test_lock(slow_file, request).await;
    assert!(conflict.expect("answered").is_some());
}

#[tokio::test]
async fn conditional_unlock_decides_between_the_lock_requests_of_its_owner() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect().await;
    let rival = cluster.connect().await;
    let ino = put(&dfs, "f", b"old").await.ino();
    let request = whole_file_lock(LockMode::Exclusive);
    let locks = dfs.locks();
    let is_locked = async || {
        let conflict = rival.locks().test_lock(ino, request).await;
        conflict.expect("answered").is_some()
    };

    // A decision during the earlier request would find no lock, and the unlock would then release
    // the new one.
    let is_unlocked = || locks.exclusive_holders(ino, request).is_empty();
    let (outcome, ()) = futures::join!(
        locks.try_lock(ino, request, true),
        locks.unlock_if(ino, request, is_unlocked),
    );
    assert_eq!(outcome.expect("answered").conflict(), None);
    assert!(is_locked().await);

    let ((), outcome) = futures::join!(
        locks.unlock_if(ino, request, || true),
        locks.try_lock(ino, request, true),
    );
    assert_eq!(outcome.expect("answered").conflict(), None);
    assert!(is_locked().await);

    locks.unlock_if(ino, request, || true).await;
    assert!(!is_locked().await);
}

#[tokio::test]
async fn lost_lock_fails_its_file_even_if_that_is_clean() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect().await;
    for (name, kind) in [("s", LockMode::Shared), ("x", LockMode::Exclusive)] {
        let file = put(&dfs, name, b"old").await;
        let request = whole_file_lock(kind);
        let outcome = dfs.locks().try_lock(file.ino(), request, false).await;
        assert_eq!(outcome.expect("answered").conflict(), None);
        cluster.expire_sessions().await;
        mkdir(&dfs, &format!("{name}.d")).await.expect("retried");

        let error = file.write_at(0, b"new").await.expect_err("fenced");
        assert!(matches!(error, Error::LockLost { .. }), "{error}");
        assert_eq!(content(&dfs, file.ino()).await, b"old");
        file.discard();
        file.write_at(0, b"new").await.expect("written");
        commit(&file).await;
    }
}

#[tokio::test]
async fn dirty_file_survives_a_metadata_outage_longer_than_the_lease() {
    let mut cluster = Cluster::with_flags(1, 3, &[("--session-lease", "2s")]).await;
    let dfs = cluster.connect().await;
    let file = create(&dfs, "f").await;
    file.write_at(0, b"kept").await.expect("written");
    cluster.nodes.stop_meta(0).await;
    sleep(Duration::from_millis(2500)).await;
    assert!(file.failure().is_none());
    cluster.nodes.start_meta(0).await;
    commit(&file).await;
    assert_eq!(content(&dfs, file.ino()).await, b"kept");
}

#[test]
fn next_process_resumes_the_session_without_its_leftovers() {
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
    let (first, reserved, open) = killed_runtime.block_on(async {
        let saved = SavedSession::new(Arc::clone(&record_file), &mut Vec::new());
        let dfs = Client::resume(cluster.options_as(cluster.nodes.admin()), saved)
            .await
            .expect("valid options");
        let open = put(&dfs, "open", b"").await;
        let reserved = create(&dfs, "f").await;
        while AdminClient::new(&dfs)
            .send(v1::FileUsersRequest { ino: open.ino().0 })
            .await
            .expect("listed")
            .users
            .is_empty()
        {
            sleep(Duration::from_millis(50)).await;
        }
        assert_eq!(
            dfs.locks()
                .try_lock(ROOT, request, false)
                .await
                .expect("locked")
                .conflict(),
            None
        );
        cluster
            .meta()
            .inject("Lock", Fault::Reject(ErrorCode::Internal), ALWAYS);
        dfs.locks().unlock(ROOT, request).await;
        (dfs, reserved, open)
    });
    // The process is killed: its tasks end, and nothing removes its records.
    drop(killed_runtime);
    let [reserved_ino, open_ino] = [reserved.ino(), open.ino()];
    std::mem::forget((first, reserved, open));
    cluster.heal();
    let reopen_records = || {
        let descriptor = record_file
            .descriptor()
            .try_clone_to_owned()
            .expect("duplicated");
        RecordFile::open(File::from(descriptor)).expect("record file is valid")
    };
    test_runtime.block_on(async {
        let (inherited, mut records) = reopen_records();
        inherited.take_over();
        let saved = SavedSession::new(inherited, &mut records);
        let dfs = Client::resume(cluster.options_as(cluster.nodes.admin()), saved)
            .await
            .expect("valid options");
        dfs.locks().resume_unlocks();
        let exclusive = NewFile {
            exclusive: true,
            ..NewFile::default()
        };
        drop(
            dfs.create_file(ROOT, b"f", exclusive)
                .await
                .expect("the name is free"),
        );
        assert!(create(&dfs, "g").await.ino() > reserved_ino);
        assert_eq!(
            cluster.state(|state| state.cluster().sessions().iter().count()),
            1
        );

        wait_until("only the session is recorded", || {
            reopen_records().1.len() == 1
        })
        .await;
        let other = cluster.connect().await;
        assert_eq!(
            other
                .locks()
                .try_lock(ROOT, request, false)
                .await
                .expect("locked")
                .conflict(),
            None
        );
        let unpinned = async {
            while !AdminClient::new(&dfs)
                .send(v1::FileUsersRequest { ino: open_ino.0 })
                .await
                .expect("listed")
                .users
                .is_empty()
            {
                sleep(Duration::from_millis(50)).await;
            }
        };
        timeout(TEST_TIMEOUT, unpinned)
            .await
            .expect("the old pin ends");
    });
}
