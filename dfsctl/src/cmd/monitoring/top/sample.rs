//! One measurement of the cluster: its load and its status.

use std::time::Duration;

use dfs_admin_views::{
    connection::Connection,
    error::CliError,
    format::escape,
    json::NameField,
    node_state::state_name,
    status::{ClusterStatus, complete_status},
};
use dfs_proto::v1::{self, GetLoadRequest, GetLoadResponse, Load, NodeState};
use serde::{Serialize, Serializer};
use tokio::time::timeout;

/// The leader's responses to one refresh.
#[derive(Serialize)]
pub(super) struct ClusterSample {
    pub(super) time_ns: i64,
    #[serde(flatten, serialize_with = "serialize_health")]
    pub(super) status: ClusterStatus,
    pub(super) client_total: LoadRow,
    pub(super) node_total: LoadRow,
    pub(super) clients: Vec<LoadRow>,
    pub(super) directories: Vec<LoadRow>,
    pub(super) nodes: Vec<LoadRow>,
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
        Ok(Self::new(load, complete_status(dfs, status).await))
    }

    pub(super) fn new(load: GetLoadResponse, status: ClusterStatus) -> Self {
        let nodes = load.nodes.into_iter();
        Self {
            time_ns: load.now_ns,
            client_total: LoadRow::new("all clients".to_owned(), None, load.client_total),
            node_total: LoadRow::new("all storage nodes".to_owned(), None, load.node_total),
            clients: load.clients.into_iter().map(LoadRow::client).collect(),
            directories: load.directories.iter().map(LoadRow::directory).collect(),
            nodes: nodes.map(|node| LoadRow::node(node, &status)).collect(),
            status,
        }
    }
}

fn serialize_health<S: Serializer>(
    status: &ClusterStatus,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    status.health.serialize(serializer)
}

/// The load of a client, a directory or a storage node, or a total.
#[derive(Serialize)]
pub(super) struct LoadRow {
    /// `None` for a total.
    #[serde(flatten)]
    source: Option<LoadSource>,
    #[serde(flatten)]
    pub(super) load: Load,
    /// Describes the source, without control characters.
    #[serde(skip)]
    pub(super) label: String,
    /// Whether the source is a storage node that is suspect or dead.
    #[serde(skip)]
    pub(super) is_down: bool,
}

#[derive(Serialize)]
#[serde(untagged)]
enum LoadSource {
    Client {
        session_id: u64,
        description: String,
    },
    Directory {
        ino: u64,
        #[serde(flatten)]
        path: NameField,
    },
    Node {
        id: u32,
        name: String,
        state: Option<&'static str>,
    },
}

impl LoadRow {
    fn new(label: String, source: Option<LoadSource>, load: Option<Load>) -> Self {
        Self {
            source,
            load: load.unwrap_or_default(),
            label,
            is_down: false,
        }
    }

    fn client(client: v1::ClientLoad) -> Self {
        let label = format!(
            "{} {}",
            client.session_id,
            escape(client.description.as_bytes())
        );
        let source = LoadSource::Client {
            session_id: client.session_id,
            description: client.description,
        };
        Self::new(label, Some(source), client.load)
    }

    fn directory(directory: &v1::DirectoryLoad) -> Self {
        let label = if directory.path.is_empty() {
            format!("(inode {})", directory.ino)
        } else {
            escape(&directory.path)
        };
        let source = LoadSource::Directory {
            ino: directory.ino,
            path: NameField::nullable("path", &directory.path),
        };
        Self::new(label, Some(source), directory.load)
    }

    fn node(node: v1::NodeLoad, cluster: &ClusterStatus) -> Self {
        let status = cluster
            .nodes
            .iter()
            .find(|status| status.id == node.node_id);
        let label = escape(node.name.as_bytes());
        let source = LoadSource::Node {
            id: node.node_id,
            name: node.name,
            state: status.map(|status| state_name(status.state)),
        };
        let mut row = Self::new(label, Some(source), node.load);
        if let Some(status) = status.filter(|status| status.state != NodeState::Alive) {
            row.label += &format!(" {}", status.state_label());
            row.is_down = matches!(status.state, NodeState::Suspect | NodeState::Dead);
        }
        row
    }
}
