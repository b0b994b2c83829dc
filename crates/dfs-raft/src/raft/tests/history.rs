//! A node keeps the entries that a new leader lacks until the storage nodes have confirmed that
//! leader.

use dfs_fsm::Command;
use dfs_proto::{convert::id_bytes, status::RpcError, v1};
use dfs_test_wait::{wait_until, wait_until_async};
use dfs_types::ErrorCode;
use openraft::{
    entry::RaftEntry as _, raft::AppendEntriesRequest, storage::RaftLogStorageExt as _,
};

use super::group::{Group, TIMEOUT};
use crate::{
    raft::{
        local::history::KEEPS_ENTRIES,
        transport::peer::{UnaryRpc, encode},
    },
    raft_types::{Entry, LogId, TypeConfig},
    wal::LogStore,
};

/// A group whose leader lacks the last entry of the node `keeper`. The disks are the same whether
/// the entry has never reached the others or they were rolled back.
struct Divergence {
    group: Group,
    keeper: usize,
    entry: LogId,
}

impl Divergence {
    async fn start() -> Self {
        let mut group = Group::start(3).await;
        let keeper = group.leader().await;
        let register = Command::RegisterNode(v1::RegisterNodeRequest {
            node_uuid: id_bytes(&[1; 16]),
            name: "storage-1".into(),
            address: "127.0.0.1:1".into(),
            rack: String::new(),
            capacity_bytes: 1 << 30,
            incarnation: 1,
            ..Default::default()
        });
        apply(&group, register).await;
        let index = group.acknowledged_index().await;
        for at in 0..3 {
            group.applied(at, index).await;
        }
        let last = group.node(keeper).state_machine().applied().unwrap();
        for at in 0..3 {
            group.stop(at).await;
        }

        let path = group.path(keeper).join("raft");
        // Tasks of the stopped node may still hold the log.
        wait_until("the log is free", || LogStore::open(&path).is_ok()).await;
        let mut log = LogStore::open(&path).unwrap();
        let entry = LogId::new(last.leader_id, last.index + 1);
        log.blocking_append([Entry::new_blank(entry)])
            .await
            .unwrap();
        log.close().await.unwrap();
        drop(log);

        for at in (0..3).filter(|at| *at != keeper) {
            group.restart(at).await;
        }
        group.leader().await;
        Self {
            group,
            keeper,
            entry,
        }
    }

    /// Confirms the history of both other nodes, because a pause of the test may change the leader.
    fn establish(&self) {
        for at in (0..3).filter(|at| *at != self.keeper) {
            self.group.handle(at).history().establish();
        }
    }

    /// Sends the keeper a message of the leader that contradicts the entry.
    async fn contradict(&self) -> Result<(), RpcError> {
        let node = self.group.node(self.group.leader().await);
        let vote = node.log().vote().unwrap();
        let probe = AppendEntriesRequest::<TypeConfig> {
            vote,
            prev_log_id: Some(LogId::new(vote.leader_id, self.entry.index)),
            entries: Vec::new(),
            leader_commit: None,
        };
        let keeper = self.group.settings(self.keeper).me.raft_id;
        let peer = node.peers().find(keeper).unwrap();
        wait_until("the leader reaches the keeper", || !peer.is_down()).await;
        let sent = peer.call(UnaryRpc::Heartbeat, encode(&probe).unwrap(), TIMEOUT);
        sent.await.map(drop)
    }

    async fn assert_kept(&self) {
        let error = self.contradict().await.expect_err("the entry is kept");
        assert_eq!(error.code, KEEPS_ENTRIES, "{error}");
        let log = self.group.node(self.keeper).log();
        assert_eq!(log.id_at(self.entry.index), Some(self.entry));
    }

    async fn end_after_catching_up(self) {
        let index = self.group.acknowledged_index().await;
        self.group.applied(self.keeper, index).await;
        self.group.end().await;
    }
}

/// Applies `command` through whichever node leads.
async fn apply(group: &Group, command: Command) {
    wait_until_async("a leader accepts the command", async || {
        let leader = group.handle(group.leader().await);
        match leader.propose(command.clone()).await {
            Err(error) if matches!(error.code, ErrorCode::NotLeader | ErrorCode::Unavailable) => {
                false
            }
            outcome => {
                outcome.unwrap().unwrap();
                true
            }
        }
    })
    .await;
}

#[tokio::test]
async fn entry_is_kept_until_the_leader_is_confirmed() {
    let mut case = Divergence::start().await;
    case.group.restart(case.keeper).await;
    case.assert_kept().await;
    case.establish();
    case.end_after_catching_up().await;
}

#[tokio::test]
async fn entry_is_kept_from_a_disputed_leader_until_the_loss_is_accepted() {
    let mut case = Divergence::start().await;
    let evidence = "storage-1 has seen more".to_owned();
    let conflict = Command::ReportTimelineConflict(evidence);
    apply(&case.group, conflict).await;
    case.establish();
    case.group.restart(case.keeper).await;
    case.assert_kept().await;
    let accept = Command::AcceptTimeline(v1::LogAcceptTimeline { epoch: 1, leap: 1 });
    apply(&case.group, accept).await;
    case.end_after_catching_up().await;
}

#[tokio::test]
async fn unconfirmed_leader_that_needs_the_node_makes_progress() {
    let mut case = Divergence::start().await;
    case.group.restart(case.keeper).await;
    case.assert_kept().await;
    let leader = case.group.leader().await;
    case.group.stop(3 - leader - case.keeper).await;
    case.group.open_session().await;
    case.end_after_catching_up().await;
}
