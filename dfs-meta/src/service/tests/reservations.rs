//! Name reservations together with real proposals and leadership changes.

use std::{pin::pin, time::Duration};

use dfs_proto::{
    footprint::Footprint,
    v1::{self, mutate_request::Op},
};
use dfs_types::{
    ErrorCode, InodeId, SessionId,
    commit::{NameReservation, NewLink},
};
use futures::poll;
use tokio::time::timeout;

use super::cluster::{TestClient, TestCluster, commit, commit_results, fast_settings, mkdir};
use crate::{
    leader::{
        LeaderSettings,
        clients::reservations::{
            mutation_id::MutationId,
            table::{CreateMode, Mutation},
        },
    },
    test_support::new_file,
};

#[tokio::test]
async fn exactly_one_of_concurrent_creators_wins() {
    let cluster = TestCluster::start(fast_settings()).await;
    let mut a = TestClient::open(&cluster, 1).await;
    let mut b = TestClient::open(&cluster, 2).await;
    let mut c = TestClient::open(&cluster, 3).await;
    for round in 0..50_u64 {
        let name = format!("f{round}");
        let delay = Duration::from_millis(round % 3);
        let (made, first, second) = tokio::join!(
            a.mutate(mkdir(&name)),
            async {
                tokio::time::sleep(delay).await;
                b.reserve(&name).await
            },
            async {
                tokio::time::sleep(delay).await;
                c.reserve(&name).await
            },
        );
        let errors = [made.err().map(|e| e.code), first.err(), second.err()];
        let errors: Vec<_> = errors.into_iter().flatten().collect();
        assert_eq!(errors, [ErrorCode::AlreadyExists; 2], "round {round}");
    }
    cluster.stop().await;
}

#[tokio::test]
async fn name_of_cancelled_mutation_stays_locked_until_its_outcome_is_known() {
    let cluster = TestCluster::start(fast_settings()).await;
    let mut a = TestClient::open(&cluster, 1).await;
    let mut b = TestClient::open(&cluster, 2).await;
    a.mutate(mkdir("recovered")).await.expect("creates");
    let leader = cluster.controller().try_leader().expect("leads");
    let mut applied = 0;
    for yields in 0..8 {
        let name = format!("d{yields}").into_bytes();
        let request = NameReservation {
            parent: InodeId::ROOT,
            name: name.clone(),
            ino: b.allocate_inode().await,
            mode: 0,
            uid: 0,
            gid: 0,
            umask: 0,
            access_acl: Vec::new(),
        };
        let id = MutationId {
            session: SessionId(a.session),
            seq: 100 + yields,
        };
        let op = Op::Mkdir(v1::Mkdir {
            parent: InodeId::ROOT.0,
            name: name.clone().into(),
            mode: 0,
            umask: 0,
            uid: 0,
            gid: 0,
        });
        {
            let footprint = Footprint::of(&op);
            let locks = leader.reservations().lock_names(&footprint).await;
            let mutation = Mutation {
                id,
                acked: 0,
                op,
                caller_uid: 0,
            };
            let mut mutation = pin!(locks.expect("is free").propose(mutation, &footprint));
            assert!(poll!(mutation.as_mut()).is_pending());
            for _ in 0..yields {
                tokio::task::yield_now().await;
            }
        }
        let reserved = leader
            .reservations()
            .reserve(SessionId(b.session), &request, CreateMode::Exclusive)
            .await;
        a.mutate(mkdir(&format!("later{yields}")))
            .await
            .expect("creates");
        let exists = cluster
            .raft()
            .read_local(|state| state.namespace().lookup(InodeId::ROOT, &name).is_ok());
        assert_ne!(exists, reserved.is_ok(), "{yields} yields: {reserved:?}");
        applied += u64::from(exists);
    }
    assert!((1..8).contains(&applied), "both outcomes must be covered");
    cluster.stop().await;
}

#[tokio::test]
async fn new_leader_waits_for_the_reservations_of_all_sessions() {
    let settings = LeaderSettings {
        reservation_recovery: Duration::from_secs(3600),
        ..fast_settings()
    };
    let cluster = TestCluster::start(settings).await;
    let mut holder = TestClient::open(&cluster, 1).await;
    let mut rival = TestClient::open(&cluster, 2).await;
    let _never_leased = TestClient::open(&cluster, 3).await;
    let upload = holder.create("f").await;
    let committed = holder.create("committed").await;
    let stale_list = holder.reservations.clone();
    rival.allocate_inode().await;
    let first = holder.renew_leases(0, 0).await.holder;
    assert_eq!(holder.renew_leases(first, 0).await.holder, first);

    let old = cluster.controller().try_leader().expect("leads");
    old.end_term();
    // A new holder id tells the client to report its reservations.
    assert_ne!(holder.renew_leases(first, 0).await.holder, first);
    let file = new_file(
        committed.ino(),
        InodeId::ROOT,
        b"committed",
        NewLink::Exclusive,
    );
    let response = holder.mutate(commit(&[file])).await;
    response.expect("a commit does not wait for the recovery");
    rival.renew(true, &[], &[]).await;
    {
        let mut attempt = pin!(rival.reserve("f"));
        let early = timeout(Duration::from_millis(200), attempt.as_mut()).await;
        assert!(early.is_err(), "{early:?}");
        holder.reservations = stale_list;
        holder.renew(true, &[], &[]).await;
        assert_eq!(attempt.await, Err(ErrorCode::AlreadyExists));
    }
    let leader = cluster.controller().try_leader().expect("leads");
    assert_eq!(leader.reservations().count(), 1);
    let finished = holder.commit_chunks(upload, &[], &[]);
    finished.await.expect("commits");
    assert_eq!(leader.reservations().count(), 0);

    let request = NameReservation {
        parent: InodeId::ROOT,
        name: b"g".to_vec(),
        ino: rival.allocate_inode().await,
        mode: 0,
        uid: 0,
        gid: 0,
        umask: 0,
        access_acl: Vec::new(),
    };
    let deposed = old
        .reservations()
        .reserve(SessionId(rival.session), &request, CreateMode::Exclusive)
        .await;
    assert!(deposed.is_err_and(|error| error.code.is_retryable()));
    cluster.stop().await;
}

#[tokio::test]
async fn client_that_misses_the_recovery_loses_its_name() {
    let settings = LeaderSettings {
        reservation_recovery: Duration::from_millis(200),
        ..fast_settings()
    };
    let cluster = TestCluster::start(settings).await;
    let mut late = TestClient::open(&cluster, 1).await;
    let mut rival = TestClient::open(&cluster, 2).await;
    let lost = late.reserve("f").await.expect("reserves");
    let kept = late.reserve("g").await.expect("reserves");
    cluster.controller().try_leader().expect("leads").end_term();
    let winner = rival.create("f").await;
    late.renew(true, &[], &[]).await;

    let files = [
        new_file(lost, InodeId::ROOT, b"f", NewLink::Exclusive),
        new_file(kept, InodeId::ROOT, b"g", NewLink::Exclusive),
    ];
    let expected = [Err(ErrorCode::AlreadyExists), Ok(kept)];
    let response = late.send(50, commit(&files)).await.expect("applied");
    assert_eq!(commit_results(&response), expected);
    rival.abandon(&[winner.ino()], &[]).await;
    let retried = late.send(50, commit(&files)).await.expect("cached");
    assert_eq!(commit_results(&retried), expected);
    late.mutate(mkdir("f")).await.expect("the name is free");
    cluster.stop().await;
}
