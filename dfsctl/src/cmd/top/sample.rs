//! One measurement of the cluster: its load and its status.

use std::{collections::HashMap, time::Duration};

use dfs_admin::{
    connection::Connection,
    error::CliError,
    health::ClusterHealth,
    json::NameField,
    status::{ClusterStatus, StorageNodeStatus, complete_status, state_name},
};
use dfs_proto::v1::{GetLoadRequest, GetLoadResponse, Load};
use serde::Serialize;
use serde_json::{Value, json};
use tokio::time::timeout;

/// The leader's responses to one refresh.
pub(super) struct ClusterSample {
    pub(super) load: GetLoadResponse,
    pub(super) status: ClusterStatus,
}

impl ClusterSample {
    /// # Errors
    /// The leader rejected a request, or no leader responded within `limit`.
    pub(super) async fn fetch(dfs: &Connection, limit: Duration) -> Result<Self, CliError> {
        let admin = dfs.admin();
        let requests = futures::future::try_join(
            admin.send(GetLoadRequest::default()),
            admin.cluster_status(),
        );
        let (load, status) = timeout(limit, requests).await.map_err(|_| {
            CliError::unreachable(format!(
                "no metadata leader responded within {} s at {}",
                limit.as_secs(),
                dfs.options().meta.join(", ")
            ))
        })??;
        Ok(Self {
            load,
            status: complete_status(dfs, status).await,
        })
    }

    /// The status of each storage node, by node id.
    pub(super) fn nodes_by_id(&self) -> HashMap<u32, &StorageNodeStatus> {
        let nodes = self.status.nodes.iter();
        nodes.map(|node| (node.id, node)).collect()
    }

    /// The document of `dfsctl top --json`.
    pub(super) fn to_json(&self) -> impl Serialize {
        let nodes = self.nodes_by_id();
        let clients = self.load.clients.iter().map(|client| EntryJson {
            identity: json!({ "session_id": client.session_id, "description": client.description }),
            path: None,
            load: client.load.into(),
        });
        let directories = self.load.directories.iter().map(|directory| EntryJson {
            identity: json!({ "ino": directory.ino }),
            path: Some(NameField::nullable("path", &directory.path)),
            load: directory.load.into(),
        });
        let node_loads = self.load.nodes.iter().map(|node| {
            let state = nodes.get(&node.node_id).map(|node| state_name(node.state));
            EntryJson {
                identity: json!({ "id": node.node_id, "name": node.name, "state": state }),
                path: None,
                load: node.load.into(),
            }
        });
        SampleJson {
            time_ns: self.load.now_ns,
            health: &self.status.health,
            client_total: self.load.client_total.into(),
            node_total: self.load.node_total.into(),
            clients: clients.collect(),
            directories: directories.collect(),
            nodes: node_loads.collect(),
        }
    }
}

#[derive(Serialize)]
struct SampleJson<'a> {
    time_ns: i64,
    #[serde(flatten)]
    health: &'a ClusterHealth,
    client_total: LoadJson,
    node_total: LoadJson,
    clients: Vec<EntryJson>,
    directories: Vec<EntryJson>,
    nodes: Vec<EntryJson>,
}

/// A client, a directory or a node.
#[derive(Serialize)]
struct EntryJson {
    #[serde(flatten)]
    identity: Value,
    #[serde(flatten)]
    path: Option<NameField>,
    #[serde(flatten)]
    load: LoadJson,
}

#[derive(Serialize)]
struct LoadJson {
    operations_per_s: f64,
    read_bytes_per_s: f64,
    written_bytes_per_s: f64,
    errors_per_s: f64,
    mean_latency_us: u64,
    p99_latency_us: u64,
}

impl From<Option<Load>> for LoadJson {
    fn from(load: Option<Load>) -> Self {
        let load = load.unwrap_or_default();
        Self {
            operations_per_s: load.operations_per_s,
            read_bytes_per_s: load.read_bytes_per_s,
            written_bytes_per_s: load.written_bytes_per_s,
            errors_per_s: load.errors_per_s,
            mean_latency_us: load.mean_latency_us,
            p99_latency_us: load.p99_latency_us,
        }
    }
}
