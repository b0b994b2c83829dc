//! Saturates the leader, and measures what limits it.

use std::{sync::Arc, time::Instant};

use anyhow::Result;
use dfs_rpc::{leader::LeaderClient, security::Credentials};
use dfs_tests::metrics::MetricsPage;
use tokio::task::JoinSet;

use crate::{
    client::{ClientSession, connect},
    cpu_seconds, print_row,
};

/// Number of clients, each of which has one request in flight.
pub(crate) const CLIENTS: u64 = 256;
/// The clients share this many connections, like the processes of as many hosts.
const CONNECTIONS: u64 = 16;

/// One of the clients of a [`SaturatingLoad`].
pub(crate) struct LoadClient {
    /// From 0 to [`CLIENTS`].
    pub(crate) number: u64,
    pub(crate) leader: Arc<LeaderClient>,
    pub(crate) session: ClientSession,
}

/// Clients that keep the leader busy.
pub(crate) struct SaturatingLoad {
    clients: Vec<LoadClient>,
    leader_pid: u32,
    metrics_address: String,
}

impl SaturatingLoad {
    pub(crate) async fn open(
        credentials: &Credentials,
        leader_pid: u32,
        metrics_address: String,
    ) -> Result<Self> {
        let mut clients = Vec::new();
        for connection in 0..CONNECTIONS {
            let leader = connect(credentials)?;
            for number in (connection..CLIENTS).step_by(CONNECTIONS as usize) {
                clients.push(LoadClient {
                    number,
                    leader: leader.clone(),
                    session: ClientSession::open(leader.clone()).await?,
                });
            }
        }
        Ok(Self {
            clients,
            leader_pid,
            metrics_address,
        })
    }

    /// Runs `work`, which sends `requests` requests, on all clients at once. Prints the rate, and
    /// the time per request of all threads of the leader and of the one that applies the log.
    pub(crate) async fn measure<F>(
        &mut self,
        label: &str,
        requests: u64,
        work: impl Fn(LoadClient) -> F,
    ) -> Result<()>
    where
        F: Future<Output = Result<LoadClient>> + Send + 'static,
    {
        let apply_before = self.apply_seconds()?;
        let cpu_before = cpu_seconds(self.leader_pid)?;
        let started = Instant::now();
        let mut running: JoinSet<_> = self.clients.drain(..).map(work).collect();
        while let Some(client) = running.join_next().await {
            self.clients.push(client??);
        }
        let total = (requests * CLIENTS) as f64;
        let rate = total / started.elapsed().as_secs_f64();
        let cpu_us = (cpu_seconds(self.leader_pid)? - cpu_before) * 1e6 / total;
        let apply_us = (self.apply_seconds()? - apply_before) * 1e6 / total;
        print_row(
            &format!("{label}: per s, CPU µs, serial µs"),
            format!("{rate:.0}, {cpu_us:.0}, {apply_us:.0}"),
        );
        Ok(())
    }

    fn apply_seconds(&self) -> Result<f64> {
        MetricsPage::fetch(&self.metrics_address)?.get("dfs_meta_apply_seconds_total")
    }

    pub(crate) async fn close(self) -> Result<()> {
        for client in self.clients {
            client.session.close().await?;
        }
        Ok(())
    }
}
