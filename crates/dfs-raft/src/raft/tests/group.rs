//! A group of nodes in this process, each with its own directory and listener.

use std::{path::PathBuf, time::Duration};

use dfs_fsm::{Command, CommandReply};
use dfs_proto::{convert::id_bytes, status::RpcError, v1};
use dfs_rpc::{security::DataEncryption, server::Router, transport};
use dfs_test_wait::wait_until;
use dfs_types::{ErrorCode, SessionId, Uuid, credential::Role};
use tokio::{net::TcpListener, task::JoinHandle, time::timeout};
use tokio_util::sync::CancellationToken;

use crate::{
    raft::{DataDirError, RaftHandle, RaftNode, RaftNodeError, RaftSettings, consensus::Raft},
    store::StoreError,
    test_support::{issue, listen_as, raft_settings},
};

/// Timeout for every wait in these tests.
pub(super) const TIMEOUT: Duration = Duration::from_secs(20);

/// One node.
pub(super) struct RunningNode {
    pub(super) node: RaftNode,
    pub(super) handle: RaftHandle,
    cancel: CancellationToken,
    serving: JoinHandle<()>,
}

/// The group.
pub(super) struct Group {
    _dir: tempfile::TempDir,
    /// The settings with which each node starts next.
    pub(super) settings: Vec<RaftSettings>,
    pub(super) nodes: Vec<Option<RunningNode>>,
}

/// Halves the election timeout, for tests that wait for it to pass several times.
pub(super) fn short_elections(settings: &mut RaftSettings) {
    settings.heartbeat_interval /= 2;
    settings.election_timeout_max /= 2;
}

/// Lengthens the election timeout, for tests that need one leader to keep its quorum throughout.
/// With the usual timeout, it may lose the quorum when a busy machine pauses the test for half a
/// second. The timeout stays below [`TIMEOUT`], because the first election may have to be repeated.
pub(super) fn long_elections(settings: &mut RaftSettings) {
    settings.election_timeout_max *= 8;
}

impl Group {
    /// Starts a group of `count` nodes, and waits until all of them are members.
    pub(super) async fn start(count: u64) -> Self {
        Self::start_with(count, |_| {}).await
    }

    /// Like [`Group::start`], but calls `configure` on the settings of each node.
    pub(super) async fn start_with(count: u64, configure: impl Fn(&mut RaftSettings)) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let listening = futures::future::join_all((1..=count).map(listen_as)).await;
        let (peers, listeners): (Vec<_>, Vec<_>) = listening.into_iter().unzip();
        let mut all_settings = Vec::new();
        let mut nodes = Vec::new();
        for (me, listener) in peers.iter().zip(listeners) {
            let mut settings = raft_settings(me.clone(), dir.path().join(&me.name));
            settings.peers = peers.clone();
            // Some tests depend on the position of the checkpoint.
            settings.store.checkpoint_interval = Duration::from_secs(3600);
            configure(&mut settings);
            nodes.push(Some(run(settings.clone(), listener).await));
            all_settings.push(settings);
        }
        let group = Self {
            _dir: dir,
            settings: all_settings,
            nodes,
        };
        for at in 0..group.nodes.len() {
            group.joined(at).await;
        }
        group
    }

    pub(super) fn path(&self, at: usize) -> PathBuf {
        self.settings[at].data_dir.clone()
    }

    pub(super) fn settings(&self, at: usize) -> RaftSettings {
        self.settings[at].clone()
    }

    /// Stops a node. Its listener stops first, as when a process dies.
    pub(super) async fn stop(&mut self, at: usize) {
        self.nodes[at].take().expect("runs").stop().await;
    }

    /// Closes a node's listener, so that it can send requests but receives none.
    pub(super) async fn close_listener(&mut self, at: usize) {
        let running = self.nodes[at].as_mut().expect("runs");
        running.cancel.cancel();
        timeout(TIMEOUT, &mut running.serving)
            .await
            .expect("connections end")
            .unwrap();
    }

    /// Opens the listener of a node again.
    pub(super) async fn reopen_listener(&mut self, at: usize) {
        let listener = listen_again(&self.settings[at].me.address).await;
        let RunningNode { node, .. } = self.nodes[at].take().expect("runs");
        self.nodes[at] = Some(serve(node, listener));
    }

    /// Starts a stopped node again.
    pub(super) async fn restart(&mut self, at: usize) {
        self.nodes[at] = Some(restart(self.settings(at)).await);
    }

    /// Replaces the machine of a stopped node by one with the same name, but without its data.
    /// Returns the settings for the old data.
    pub(super) async fn replace_machine(&mut self, at: usize) -> RaftSettings {
        let kept = RaftSettings {
            data_dir: self.path(at).with_extension("kept"),
            ..self.settings(at)
        };
        std::fs::rename(self.path(at), &kept.data_dir).unwrap();
        let (moved, listener) = listen_as(kept.me.raft_id).await;
        for settings in &mut self.settings {
            settings.peers[at] = moved.clone();
        }
        self.settings[at].me = moved;
        self.nodes[at] = Some(run(self.settings(at), listener).await);
        kept
    }

    /// Stops all running nodes.
    pub(super) async fn end(mut self) {
        for at in 0..self.nodes.len() {
            if self.nodes[at].is_some() {
                self.stop(at).await;
            }
        }
    }

    pub(super) fn handle(&self, at: usize) -> &RaftHandle {
        &self.nodes[at].as_ref().expect("runs").handle
    }

    pub(super) fn node(&self, at: usize) -> &RaftNode {
        &self.nodes[at].as_ref().expect("runs").node
    }

    pub(super) fn raft(&self, at: usize) -> &Raft {
        self.node(at).consensus().raft().unwrap()
    }

    /// Waits until a node serves as the leader, and returns its index.
    pub(super) async fn leader(&self) -> usize {
        let waits = self.nodes.iter().enumerate().filter_map(|(at, node)| {
            let mut leadership = node.as_ref()?.handle.leadership();
            Some(Box::pin(async move {
                leadership.wait_for(|now| now.is_leader).await.unwrap();
                at
            }))
        });
        timeout(TIMEOUT, futures::future::select_all(waits))
            .await
            .expect("no leader")
            .0
    }

    /// Waits until the node at `at` is a member that has caught up.
    pub(super) async fn joined(&self, at: usize) {
        wait_until("the node joins", || self.node(at).local().is_full_member()).await;
    }

    /// Returns a log index that covers every acknowledged command. The status of a node does not:
    /// openraft updates its metrics after it has responded.
    pub(super) async fn acknowledged_index(&self) -> u64 {
        let (_, index, _) = self.handle(self.leader().await).clone_state();
        index
    }

    /// Waits until the node at `at` has applied `index`.
    pub(super) async fn applied(&self, at: usize, index: u64) {
        wait_until("Raft starts", || self.node(at).consensus().raft().is_ok()).await;
        self.raft(at)
            .wait(Some(TIMEOUT))
            .applied_index_at_least(Some(index), "test")
            .await
            .unwrap();
    }

    /// Asks the leader whether `session` exists, as a client would. A pause of the test may depose
    /// a leader at any moment.
    pub(super) async fn has_session(&self, session: SessionId) -> bool {
        timeout(TIMEOUT, async {
            loop {
                let leader = self.handle(self.leader().await);
                let read =
                    leader.read_linearizable(|state| state.cluster().session(session).is_some());
                match read.await {
                    Ok(exists) => break exists,
                    Err(error) => assert!(error.code.is_retryable(), "{error}"),
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        })
        .await
        .expect("no response")
    }

    /// Finds the leader and opens a session, as a client would.
    pub(super) async fn open_session(&self) -> SessionId {
        self.open_session_with("test").await
    }

    pub(super) async fn open_session_with(&self, description: &str) -> SessionId {
        timeout(TIMEOUT, async {
            let client_id = Uuid::random();
            loop {
                let leader = self.leader().await;
                match open_session(self.handle(leader), client_id, description).await {
                    Ok(session) => break session,
                    Err(error) => assert!(error.code.is_retryable(), "{error}"),
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        })
        .await
        .expect("no session")
    }
}

impl RunningNode {
    pub(super) fn address(&self) -> String {
        self.node.local().me().address.clone()
    }

    pub(super) async fn stop(self) {
        self.cancel.cancel();
        timeout(TIMEOUT, self.serving)
            .await
            .expect("connections end")
            .unwrap();
        self.node.stop().await;
    }
}

/// Starts a node without a listener.
pub(super) async fn start(settings: RaftSettings) -> Result<RaftNode, RaftNodeError> {
    let node = timeout(TIMEOUT, async {
        loop {
            match RaftNode::start(settings.clone(), issue(&settings.me.name, Role::Meta)).await {
                // Tasks of the stopped node may still hold the directory lock.
                Err(
                    RaftNodeError::DataDir(DataDirError::Dir(
                        dfs_process::data_dir::DataDirError::Locked { .. },
                    ))
                    | RaftNodeError::Store(StoreError::Open { .. }),
                ) => {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
                started => break started,
            }
        }
    });
    node.await.expect("the old node releases the directory")
}

pub(super) async fn run(settings: RaftSettings, listener: TcpListener) -> RunningNode {
    serve(
        start(settings)
            .await
            .unwrap_or_else(|error| panic!("{error}")),
        listener,
    )
}

fn serve(node: RaftNode, listener: TcpListener) -> RunningNode {
    let cancel = CancellationToken::new();
    let router = Router(node.service(cancel.clone()));
    let stop = cancel.clone().cancelled_owned();
    let incoming = transport::incoming(listener, node.local().credentials(), DataEncryption::On);
    // Connections would outlive a server that is merely dropped.
    let serving = transport::server().serve_with_incoming_shutdown(router, incoming, stop);
    let serving = tokio::spawn(async { serving.await.unwrap() });
    RunningNode {
        handle: node.handle(),
        node,
        cancel,
        serving,
    }
}

/// Starts a node whose address was in use before.
pub(super) async fn restart(settings: RaftSettings) -> RunningNode {
    let listener = listen_again(&settings.me.address).await;
    run(settings, listener).await
}

async fn listen_again(address: &str) -> TcpListener {
    let listener = timeout(TIMEOUT, async {
        loop {
            match TcpListener::bind(address).await {
                Ok(listener) => break listener,
                Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
            }
        }
    });
    listener.await.unwrap()
}

/// Opens one session.
pub(super) async fn open_session(
    handle: &RaftHandle,
    client_id: Uuid,
    description: &str,
) -> Result<SessionId, RpcError> {
    let outcome = handle
        .propose(Command::OpenSession(v1::LogOpenSession {
            client_id: id_bytes(client_id.as_bytes()),
            description: description.into(),
            credential: Some((&crate::test_support::unrestricted()).into()),
        }))
        .await?;
    match outcome {
        Ok(CommandReply::Session { session, .. }) => Ok(session),
        other => Err(RpcError::new(ErrorCode::Internal, format!("{other:?}"))),
    }
}
