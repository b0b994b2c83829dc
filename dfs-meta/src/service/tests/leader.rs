//! Isolation of the leader's components from each other, and from earlier terms.

use std::{sync::mpsc, thread, time::Duration};

use dfs_proto::{convert::id_bytes, v1};
use dfs_types::{ChunkId, ErrorCode, id::Pin};

use super::cluster::{TestClient, TestCluster, code, fast_settings, unlink};
use crate::leader::LeaderSettings;

fn exclusive_lock(client: &TestClient) -> v1::LockRequest {
    v1::LockRequest {
        session_id: client.session,
        lock: Some(v1::FileLock {
            ino: 7,
            owner: 1,
            exclusive: true,
            end: 99,
            ..Default::default()
        }),
        action: v1::LockAction::TryLock.into(),
        epoch: 1,
    }
}

#[tokio::test]
async fn client_requests_do_not_wait_for_planners() {
    // This test's runtime has one thread, which a background round would block on its own lock.
    let settings = LeaderSettings {
        tick: Duration::from_secs(3600),
        ..LeaderSettings::default()
    };
    let cluster = TestCluster::start(settings).await;
    cluster.add_storage(3).await;
    let leader = cluster.controller().try_leader().expect("leads");
    let (stalled_sender, stalled) = mpsc::channel();
    let (release, released) = mpsc::channel();
    let planner = thread::spawn(move || {
        let _locks = leader.stall_planners();
        stalled_sender.send(()).expect("the test is waiting");
        released.recv_timeout(Duration::from_secs(30))
    });
    stalled.recv().expect("the planners are stalled");

    let mut client = TestClient::open(&cluster, 1).await;
    let file = client.create("f").await;
    let allocate = v1::AllocateChunksRequest {
        session_id: client.session,
        count: 1,
        ..Default::default()
    };
    client
        .meta
        .allocate_chunks(allocate)
        .await
        .expect("allocates");
    client
        .commit(file, ChunkId::derive(file, 0, 0), &[1, 2])
        .await;
    client.renew(true, &[Pin::Inode(file.ino())], &[]).await;
    let lock = exclusive_lock(&client);
    client.meta.lock(lock).await.expect("locks");
    client.mutate(unlink("f")).await.expect("unlinks");

    let _ = release.send(());
    assert_eq!(
        planner.join().expect("does not panic"),
        Ok(()),
        "a request waited for a planner"
    );
    cluster.stop().await;
}

#[tokio::test]
async fn ended_term_rejects_requests_and_its_successor_starts_empty() {
    let cluster = TestCluster::start(fast_settings()).await;
    let mut client = TestClient::open(&cluster, 1).await;
    assert!(!client.renew(false, &[], &[]).await.need_full);
    let lock = exclusive_lock(&client);
    client.meta.lock(lock).await.expect("locks");
    let old = cluster.controller().try_leader().expect("leads");

    old.end_term();

    let session = dfs_types::SessionId(client.session);
    let renewed = old
        .sessions()
        .renew(session, Default::default(), Default::default(), &[])
        .await;
    assert_eq!(
        renewed.map_err(|error| error.code),
        Err(ErrorCode::Unavailable)
    );
    let lock = exclusive_lock(&client);
    assert_eq!(code(client.meta.lock(lock).await), ErrorCode::Overloaded);
    assert!(client.renew(false, &[], &[]).await.need_full);
    client.renew(true, &[], &[]).await;
    let lock = exclusive_lock(&client);
    client
        .meta
        .lock(lock)
        .await
        .expect("all locks are recovered");
    cluster.stop().await;
}

#[tokio::test]
async fn session_whose_opening_has_not_completed_delays_nobody() {
    let cluster = TestCluster::start(LeaderSettings::default()).await;
    let mut client = TestClient::open(&cluster, 1).await;
    // This is what a request leaves that fails or is cancelled after its proposal.
    let open = dfs_fsm::Command::OpenSession(v1::LogOpenSession {
        client_id: id_bytes(&[2; 16]),
        description: String::new(),
        credential: Some((&cluster.admin_credentials().credential()).into()),
    });
    cluster.controller().apply(open).await.expect("opens");

    let lock = exclusive_lock(&client);
    client.meta.lock(lock).await.expect("is granted");
    let leader = cluster.controller().try_leader().expect("leads");
    let metadata = cluster.raft().read_local(Clone::clone);
    assert!(leader.sessions().pin_snapshot(&metadata).is_complete());

    // A retry of the request establishes the session with its pins.
    let pin = Pin::Inode(dfs_types::InodeId(7));
    TestClient::open_with(&cluster, 2, &[pin]).await;
    assert!(leader.sessions().pin_snapshot(&metadata).is_pinned(pin));
    cluster.stop().await;
}
