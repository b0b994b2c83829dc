//! File locks.

use std::time::Duration;

use dfs_proto::{status::RpcError, v1};
use dfs_types::{ErrorCode, SessionId};

use super::cluster::{TestClient, TestCluster};
use crate::leader::LeaderSettings;

fn lock(client: &TestClient, action: v1::LockAction, exclusive: bool) -> v1::LockRequest {
    let lock = v1::FileLock {
        ino: 7,
        record: false,
        owner: 1,
        exclusive,
        start: 0,
        end: 99,
        pid: 5,
    };
    v1::LockRequest {
        session_id: client.session,
        lock: Some(lock),
        action: action.into(),
        epoch: 1,
    }
}

async fn send_lock(
    client: &mut TestClient,
    action: v1::LockAction,
    exclusive: bool,
) -> Option<v1::FileLock> {
    let request = lock(client, action, exclusive);
    client
        .meta
        .lock(request)
        .await
        .expect("lock request succeeds")
        .into_inner()
        .conflict
}

#[tokio::test]
async fn exclusive_lock_blocks_until_released() {
    let cluster = TestCluster::start(LeaderSettings::default()).await;
    let mut a = TestClient::open(&cluster, 1).await;
    let mut b = TestClient::open(&cluster, 2).await;
    assert_eq!(send_lock(&mut a, v1::LockAction::TryLock, true).await, None);
    assert_eq!(
        send_lock(&mut a, v1::LockAction::TryLock, true).await,
        None,
        "locking is idempotent"
    );
    assert!(
        send_lock(&mut b, v1::LockAction::Test, false)
            .await
            .is_some_and(|found| found.exclusive && found.pid == 5)
    );
    assert!(
        send_lock(&mut b, v1::LockAction::Wait, false)
            .await
            .is_some(),
        "the wait times out with the conflict"
    );
    let request = lock(&b, v1::LockAction::Wait, true);
    let mut meta = b.meta.clone();
    let waiting = tokio::spawn(async move { meta.lock(request).await });
    assert_eq!(send_lock(&mut a, v1::LockAction::Unlock, true).await, None);
    let granted = waiting
        .await
        .expect("does not panic")
        .expect("lock request succeeds")
        .into_inner();
    assert_eq!(granted.conflict, None);
    assert!(
        send_lock(&mut a, v1::LockAction::TryLock, false)
            .await
            .is_some()
    );
    // Locks end with their session.
    b.meta
        .close_session(v1::CloseSessionRequest {
            session_id: b.session,
        })
        .await
        .expect("closes");
    assert_eq!(
        send_lock(&mut a, v1::LockAction::TryLock, false).await,
        None
    );
    cluster.stop().await;
}

#[tokio::test]
async fn new_leader_waits_only_for_sessions_that_may_hold_locks() {
    let settings = LeaderSettings {
        session_lease: Duration::from_secs(10),
        ..LeaderSettings::default()
    };
    let cluster = TestCluster::start_with_all_features(settings).await;
    let mut locker = TestClient::open(&cluster, 1).await;
    let mut idle = TestClient::open(&cluster, 2).await;
    let is_marked = |client: &TestClient| {
        cluster.raft().read_local(|state| {
            let session = state.cluster().session(SessionId(client.session));
            session.expect("has not expired").may_hold_locks
        })
    };
    send_lock(&mut locker, v1::LockAction::TryLock, true).await;
    assert!(is_marked(&locker));
    send_lock(&mut locker, v1::LockAction::Unlock, true).await;
    for _ in 0..600 {
        if !is_marked(&locker) && !is_marked(&idle) {
            break;
        }
        locker.renew(true, &[], &[]).await;
        idle.renew(true, &[], &[]).await;
        tokio::time::sleep(Duration::from_millis(100)).await;
    }

    // Neither session reports to the next leader.
    cluster.controller().try_leader().expect("leads").end_term();
    assert_eq!(
        send_lock(&mut locker, v1::LockAction::TryLock, true).await,
        None
    );
    assert!(is_marked(&locker) && !is_marked(&idle));
    // A report that was captured earlier must not undo what this leader has granted.
    locker.renew(true, &[], &[]).await;
    assert!(
        send_lock(&mut idle, v1::LockAction::TryLock, true)
            .await
            .is_some()
    );
    cluster.stop().await;
}

#[tokio::test]
async fn new_leader_ignores_a_report_that_was_built_for_its_predecessor() {
    let cluster = TestCluster::start_with_all_features(LeaderSettings::default()).await;
    let mut holder = TestClient::open(&cluster, 1).await;
    let mut rival = TestClient::open(&cluster, 2).await;
    let report = |client: &TestClient, leader: &v1::RenewSessionResponse| v1::RenewSessionRequest {
        session_id: client.session,
        full: true,
        leader_term: leader.leader_term,
        leader_incarnation: leader.leader_incarnation,
        ..Default::default()
    };
    let old_leader = holder.renew(false, &[], &[]).await;
    let delayed = report(&holder, &old_leader);
    assert_eq!(
        send_lock(&mut holder, v1::LockAction::TryLock, true).await,
        None
    );

    cluster.controller().try_leader().expect("leads").end_term();
    let new_leader = holder.meta.renew_session(delayed).await;
    let new_leader = new_leader.expect("renews").into_inner();
    assert!(new_leader.need_full);
    let current = v1::RenewSessionRequest {
        locks: Vec::from_iter(lock(&holder, v1::LockAction::TryLock, true).lock),
        ..report(&holder, &new_leader)
    };
    holder.meta.renew_session(current).await.expect("renews");
    // A session starts out marked, so the new leader may be waiting for the rival's report too.
    let no_locks = report(&rival, &new_leader);
    rival.meta.renew_session(no_locks).await.expect("renews");
    assert!(
        send_lock(&mut rival, v1::LockAction::TryLock, true)
            .await
            .is_some()
    );
    cluster.stop().await;
}

#[tokio::test]
async fn invalid_lock_requests_are_rejected() {
    let cluster = TestCluster::start(LeaderSettings::default()).await;
    let mut client = TestClient::open(&cluster, 1).await;
    let good = lock(&client, v1::LockAction::TryLock, true);
    let mut backwards = good;
    backwards.lock.as_mut().expect("request has a lock").start = 100;
    for (request, code) in [
        (
            v1::LockRequest { lock: None, ..good },
            ErrorCode::InvalidArgument,
        ),
        (
            v1::LockRequest { action: 0, ..good },
            ErrorCode::InvalidArgument,
        ),
        (backwards, ErrorCode::InvalidArgument),
        (
            v1::LockRequest {
                session_id: 77,
                ..good
            },
            ErrorCode::SessionExpired,
        ),
    ] {
        let refused = client.meta.lock(request).await.expect_err("rejected");
        assert_eq!(RpcError::from(refused).code, code, "{request:?}");
    }
    cluster.stop().await;
}
