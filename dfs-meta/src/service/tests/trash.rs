//! Trash retention across clock jumps.

use std::time::Duration;

use dfs_fsm::{Command, MetaState};
use dfs_proto::{
    convert::kind_to_wire,
    v1::{self, mutate_request::Op},
};
use dfs_types::{FileKind, InodeId, SessionId};

use super::cluster::{TestClient, TestCluster, fast_settings};

const MINUTE: Duration = Duration::from_secs(60);

#[tokio::test]
async fn clock_jump_does_not_expire_trash() {
    let cluster = TestCluster::start(fast_settings()).await;
    let raft = cluster.raft();
    let apply_command = async |command| {
        drop(
            raft.propose(command)
                .await
                .expect("command is committed")
                .expect("command succeeds"),
        )
    };
    apply_command(Command::SetTrashRetentionNs(600_000_000_000)).await;
    let session = SessionId(TestClient::open(&cluster, 1).await.session);
    let parent = InodeId::ROOT;
    let name = b"f".to_vec();
    let kind = FileKind::File;
    let make = Op::Mknod(v1::Mknod {
        parent: parent.0,
        name: name.clone().into(),
        kind: kind_to_wire(kind).into(),
        mode: 0o644,
        umask: 0,
        uid: 0,
        gid: 0,
        rdev: 0,
    });
    for (seq, op) in (1..).zip([
        make,
        Op::Unlink(v1::Unlink {
            parent: parent.0,
            name: name.into(),
            ..v1::Unlink::default()
        }),
    ]) {
        apply_command(Command::Mutate(v1::MutateRequest {
            session_id: session.0,
            seq,
            acked: 0,
            op: Some(op),
        }))
        .await;
    }

    let until = async |what: &str, holds: &dyn Fn() -> bool| {
        for _ in 0..12_000 {
            if holds() {
                return;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        panic!("timed out waiting until {what}");
    };
    // Once the leader has seen the new time, the round that saw the previous time has finished.
    let pass = async |time: Duration| {
        raft.set_clock_ahead(time);
        let now_ns = raft.now_ns();
        until("the leader writes an entry", &|| {
            raft.applied_ns() >= now_ns
        })
        .await;
    };
    let kept = || raft.read_local(|state: &MetaState| state.namespace().trash_by_age().count());
    // The clock was two days behind.
    pass(MINUTE * 60 * 48).await;
    let until_ns = raft.now_ns() - 12 * 3_600_000_000_000;
    let filter = Some(v1::TrashFilter {
        subtree: true,
        until_ns,
        ..Default::default()
    });
    let request = v1::EmptyTrashRequest {
        filter,
        dry_run: true,
        ..Default::default()
    };
    let older = cluster
        .admin()
        .empty_trash(request)
        .await
        .expect("dry run succeeds")
        .into_inner();
    assert_eq!(older.files, 0, "the clock jump must not age the entry");
    for _ in 0..2 {
        pass(MINUTE * 4).await;
        assert_eq!(kept(), 1);
    }
    pass(MINUTE * 4).await;
    until("the entry expires after ten minutes", &|| kept() == 0).await;
    cluster.stop().await;
}
