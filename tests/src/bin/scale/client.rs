//! Connections to the leader, and client sessions.

use std::{sync::Arc, time::Duration};

use anyhow::{Context as _, Result};
use dfs_proto::{
    UnaryRequest,
    convert::id_bytes,
    v1::{self, mutate_request::Op},
};
use dfs_rpc::{
    backoff::BackoffPolicy,
    leader::{LeaderClient, LeaderError, LeaderOptions},
    security::{Credentials, Dialer},
};
use dfs_types::Uuid;
use tokio::{task::JoinSet, time::sleep};

/// The deadline of a request, including retries while the leader restarts.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(120);

/// Returns a client with a connection of its own.
pub(crate) fn connect(credentials: &Credentials) -> Result<Arc<LeaderClient>> {
    // Short delays, because the time of a restart is measured through retries.
    let backoff = BackoffPolicy {
        initial: Duration::from_millis(10),
        max: Duration::from_millis(50),
    };
    let client = LeaderClient::new(
        &credentials.meta_addresses(),
        Dialer::to_meta(credentials),
        LeaderOptions::new(TIMEOUT / 2, backoff),
    )?;
    Ok(Arc::new(client))
}

/// Sends a request to the leader, and returns its response.
pub(crate) async fn call<Q: UnaryRequest>(
    leader: &LeaderClient,
    request: Q,
) -> Result<Q::Response, LeaderError> {
    leader
        .send(tokio::time::Instant::now() + TIMEOUT, &request)
        .await
}

/// An open session, which is renewed in the background until it is dropped.
pub(crate) struct ClientSession {
    leader: Arc<LeaderClient>,
    id: u64,
    last_seq: u64,
    renewal: JoinSet<Result<()>>,
}

impl ClientSession {
    pub(crate) async fn open(leader: Arc<LeaderClient>) -> Result<Self> {
        let request = v1::OpenSessionRequest {
            client_id: id_bytes(Uuid::random().as_bytes()),
            description: "dfs-scale".into(),
            pins: None,
        };
        let opened = call(&leader, request).await?;
        let interval = Duration::from_millis(opened.lease_ms / 3);
        let mut renewal = JoinSet::new();
        renewal.spawn(renew_periodically(
            leader.clone(),
            opened.session_id,
            interval,
        ));
        Ok(Self {
            leader,
            id: opened.session_id,
            last_seq: 0,
            renewal,
        })
    }

    pub(crate) async fn mutate(&mut self, op: Op) -> Result<v1::MutateResponse> {
        self.last_seq += 1;
        let request = v1::MutateRequest {
            session_id: self.id,
            seq: self.last_seq,
            acked: self.last_seq - 1,
            op: Some(op),
        };
        Ok(call(&self.leader, request).await?)
    }

    /// Creates a directory and returns its inode number.
    pub(crate) async fn mkdir(&mut self, parent: u64, name: String) -> Result<u64> {
        let mkdir = v1::Mkdir {
            parent,
            name: name.into(),
            mode: 0o755,
            uid: 1000,
            gid: 1000,
            umask: 0,
        };
        let attr = self.mutate(Op::Mkdir(mkdir)).await?.attr;
        Ok(attr.context("the response has no attributes")?.ino)
    }

    /// Long-polls for recalls like an idle mount. Returns only with an error.
    pub(crate) async fn idle(mut self) -> Result<()> {
        let mut request = v1::RenewLeasesRequest {
            session_id: self.id,
            wait_ms: 30_000,
            ..Default::default()
        };
        loop {
            let response = call(&self.leader, request.clone()).await?;
            request.holder = response.holder;
            request.acked = response.position;
            check_tasks(&mut self.renewal)?;
        }
    }

    pub(crate) async fn close(mut self) -> Result<()> {
        check_tasks(&mut self.renewal)?;
        self.renewal.shutdown().await;
        let session_id = self.id;
        call(&self.leader, v1::CloseSessionRequest { session_id }).await?;
        Ok(())
    }
}

async fn renew_periodically(
    leader: Arc<LeaderClient>,
    session_id: u64,
    interval: Duration,
) -> Result<()> {
    let mut request = v1::RenewSessionRequest {
        session_id,
        full: true,
        ..Default::default()
    };
    loop {
        sleep(interval).await;
        let renewed = call(&leader, request.clone()).await?;
        request.full = renewed.need_full || renewed.leader_term != request.leader_term;
        request.leader_term = renewed.leader_term;
        request.leader_incarnation = renewed.leader_incarnation;
    }
}

/// Returns the error of any background task that has failed.
pub(crate) fn check_tasks(tasks: &mut JoinSet<Result<()>>) -> Result<()> {
    while let Some(result) = tasks.try_join_next() {
        result??;
    }
    Ok(())
}
