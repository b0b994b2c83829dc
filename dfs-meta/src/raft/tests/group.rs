//! A group of nodes in this process, each with its own directory and listener.

use std::{path::PathBuf, time::Duration};

use dfs_common::{ErrorCode, SessionId, Uuid, credential::Role};
use dfs_fsm::{Command, CommandReply};
use dfs_proto::status::RpcError;
use dfs_rpc::{security::DataEncryption, transport};
use tokio::{net::TcpListener, task::JoinHandle, time::timeout};
use tokio_util::sync::CancellationToken;

use crate::raft::{
    DataDirError, LOG_BYTES_MAX, Member, RaftHandle, RaftNode, RaftNodeError, RaftSettings,
    StoreError, StoreSettings, core::Phase,
};
use crate::test_support::issue;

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
    dir: tempfile::TempDir,
    peers: Vec<Member>,
    snapshot_threshold: u64,
    log_bytes_max: u64,
    /// The highest feature version of each node; initially 1.
    pub(super) feature_versions: Vec<u32>,
    /// The longest election timeout of each node.
    pub(super) election_max: Vec<Duration>,
    pub(super) nodes: Vec<Option<RunningNode>>,
}

impl Group {
    /// Starts a group of `count` nodes, and waits until all of them are members.
    pub(super) async fn start(count: u64) -> Self {
        Self::start_with(count, 8192).await
    }

    pub(super) async fn start_with(count: u64, snapshot_threshold: u64) -> Self {
        Self::start_limited(count, snapshot_threshold, LOG_BYTES_MAX).await
    }

    pub(super) async fn start_limited(
        count: u64,
        snapshot_threshold: u64,
        log_bytes_max: u64,
    ) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut listeners = Vec::new();
        let mut peers = Vec::new();
        for id in 1..=count {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap().to_string();
            peers.push(Member {
                raft_id: id,
                name: format!("meta-{id}"),
                address,
            });
            listeners.push(listener);
        }
        let versions = vec![1; peers.len()];
        let election_max = vec![Duration::from_secs(1); peers.len()];
        let mut group = Self {
            dir,
            peers,
            snapshot_threshold,
            log_bytes_max,
            feature_versions: versions,
            election_max,
            nodes: Vec::new(),
        };
        for (at, listener) in listeners.into_iter().enumerate() {
            let running = run(group.settings(at), listener).await;
            group.nodes.push(Some(running));
        }
        for at in 0..group.nodes.len() {
            group.joined(at).await;
        }
        group
    }

    pub(super) fn path(&self, at: usize) -> PathBuf {
        self.dir.path().join(&self.peers[at].name)
    }

    pub(super) fn settings(&self, at: usize) -> RaftSettings {
        RaftSettings {
            me: self.peers[at].clone(),
            peers: self.peers.clone(),
            join: Vec::new(),
            data_dir: self.path(at),
            heartbeat_interval: Duration::from_millis(100),
            election_timeout_min: Duration::from_millis(800),
            election_timeout_max: self.election_max[at],
            store: StoreSettings {
                // Some tests depend on the position of the checkpoint.
                checkpoint_interval: Duration::from_secs(3600),
                ..StoreSettings::default()
            },
            snapshot_threshold: self.snapshot_threshold,
            log_retain_entries: 1000,
            snapshot_catch_up_time: Duration::from_secs(2),
            log_segment_bytes: crate::wal::SEGMENT_BYTES,
            log_bytes_max: self.log_bytes_max,
            feature_version_max: self.feature_versions[at],
            trash_retention: std::time::Duration::ZERO,
            cluster: dfs_fsm::ClusterSettings::default(),
        }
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
        let listener = listen_again(&self.peers[at].address).await;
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
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        self.peers[at].address = listener.local_addr().unwrap().to_string();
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
        let mut phase = self.handle(at).core.phase.subscribe();
        timeout(TIMEOUT, phase.wait_for(|phase| *phase == Phase::Member))
            .await
            .expect("does not join")
            .unwrap();
    }

    /// Waits until the node at `at` has applied `index`.
    pub(super) async fn applied(&self, at: usize, index: u64) {
        let handle = self.handle(at).clone();
        let raft = timeout(TIMEOUT, async {
            while handle.core.raft.get().is_none() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            handle.core.raft.get().unwrap().clone()
        });
        let raft = raft.await.expect("starts");
        raft.wait(Some(TIMEOUT))
            .applied_index_at_least(Some(index), "test")
            .await
            .unwrap();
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
        self.handle.core.settings.me.address.clone()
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
                        dfs_daemon::data_dir::DataDirError::Locked { .. },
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
    let router = transport::server().add_service(node.service(cancel.clone()));
    let stop = cancel.clone().cancelled_owned();
    let incoming = transport::incoming(listener, node.handle().credentials(), DataEncryption::On);
    let serving = tokio::spawn(async move {
        // Connections would outlive a server that is merely dropped.
        router
            .serve_with_incoming_shutdown(incoming, stop)
            .await
            .unwrap();
    });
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
        .propose(Command::OpenSession {
            client_id,
            description: description.into(),
            credential: crate::test_support::unrestricted(),
        })
        .await?;
    match outcome {
        Ok(CommandReply::Session { session, .. }) => Ok(session),
        other => Err(RpcError::new(ErrorCode::Internal, format!("{other:?}"))),
    }
}
