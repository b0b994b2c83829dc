//! Shows which storage nodes hold the chunks of a file, for one page of its extents.
//!
//! The map shows the replicas that the metadata records, and does not contact the storage nodes.

use std::collections::BTreeMap;

use askama::Template;
use dfs_admin::{
    connection::Connection,
    error::{CliError, PathContext as _},
    format::{bytes, escape, pluralize},
    status::{ClusterStatus, StorageNodeStatus, state_name},
};
use dfs_common::{
    Attr, ChunkRef, Extent, Layout, NodeId,
    redundancy::{ChunkRedundancy, RedundancyLevel},
};
use dfs_proto::v1::NodeState;

use crate::{
    links::file_url,
    pager::Pager,
    widgets::{Tone, count},
};

/// Extents per page.
const PAGE_EXTENTS: u32 = 32;

/// A matrix of nodes and extents, and a table of the extents.
#[derive(Template)]
#[template(path = "replica_map.html")]
pub(crate) struct ReplicaMap {
    replication: u32,
    /// The nodes that hold a replica of any extent of the page, by rack and name.
    nodes: Vec<ReplicaHolder>,
    extents: Vec<ExtentRow>,
    /// Qualifies the verdict if the file has other pages; otherwise empty.
    scope: &'static str,
    pager: Pager,
}

#[derive(Clone)]
struct ReplicaHolder {
    id: NodeId,
    name: String,
    rack: String,
    state: &'static str,
    tone: Tone,
    is_live: bool,
}

impl ReplicaHolder {
    /// `status` is `None` if the node is newer than the console's copy of the cluster status.
    fn new(id: NodeId, status: Option<&StorageNodeStatus>) -> Self {
        let state = status.map_or(NodeState::Unspecified, |node| node.state);
        Self {
            id,
            name: status.map_or_else(|| format!("node {}", id.0), |node| escape(&node.name)),
            rack: status.map_or_else(String::new, |node| escape(&node.rack)),
            state: state_name(state),
            tone: Tone::from(state),
            is_live: status.is_none_or(StorageNodeStatus::is_serving),
        }
    }
}

struct ExtentRow {
    offset: u64,
    length: String,
    chunk: String,
    holders: Vec<ReplicaHolder>,
    live_replicas: usize,
    tone: Tone,
}

impl ExtentRow {
    fn new(
        extent: &Extent,
        chunk: &ChunkRef,
        nodes: &BTreeMap<NodeId, ReplicaHolder>,
        replication: u32,
    ) -> Self {
        let mut holders: Vec<_> = chunk.replicas.iter().map(|id| nodes[id].clone()).collect();
        holders.sort_by(|a, b| a.name.cmp(&b.name));
        let live_replicas = holders.iter().filter(|node| node.is_live).count();
        Self {
            offset: extent.offset,
            length: bytes(extent.data.length.into()),
            chunk: chunk.id.to_string(),
            holders,
            live_replicas,
            tone: match ChunkRedundancy::with_replicas(live_replicas as u32, replication).level() {
                RedundancyLevel::Lost => Tone::Err,
                RedundancyLevel::Endangered | RedundancyLevel::Degraded => Tone::Warn,
                _ => Tone::Ok,
            },
        }
    }

    fn is_on(&self, node: &ReplicaHolder) -> bool {
        self.holders.iter().any(|holder| holder.id == node.id)
    }
}

impl ReplicaMap {
    /// Fetches the extents of the regular file at `path` from the byte `offset` on. `replication`
    /// is its replication factor.
    ///
    /// # Errors
    /// The file has been deleted, or the leader does not respond.
    pub(crate) async fn fetch(
        dfs: &Connection,
        status: &ClusterStatus,
        path: &[u8],
        attr: &Attr,
        replication: u32,
        offset: u64,
    ) -> Result<Self, CliError> {
        let response = dfs.client().layout(attr.ino, offset, PAGE_EXTENTS).await;
        let (_, layout, _) = response.context("cannot show", path)?;
        let holders = holders(&layout, status);
        let extents: Vec<_> = layout
            .extents
            .iter()
            .map(|extent| {
                let chunk = &layout.chunks[extent.data.chunk as usize];
                ExtentRow::new(extent, chunk, &holders, replication)
            })
            .collect();
        let mut nodes: Vec<_> = holders.into_values().collect();
        nodes.sort_by(|a, b| (&a.rack, &a.name).cmp(&(&b.rack, &b.name)));
        let first = file_url(path);
        let next =
            (layout.end != u64::MAX).then(|| first.clone().with("offset", layout.end.to_string()));
        let summary = format!(
            "{} to {} of {}",
            bytes(offset),
            bytes(layout.end.min(attr.size)),
            bytes(attr.size)
        );
        Ok(Self {
            replication,
            nodes,
            extents,
            scope: if offset > 0 || next.is_some() {
                " on this page"
            } else {
                ""
            },
            pager: Pager::cursor(summary, (offset > 0).then_some(first), next),
        })
    }

    /// The state of the worst extents of the page.
    fn verdict(&self) -> (Tone, String) {
        for (tone, problem) in [
            (Tone::Err, "without a live replica"),
            (Tone::Warn, "under-replicated"),
        ] {
            let affected = self.extents.iter().filter(|row| row.tone == tone).count();
            if affected > 0 {
                let extents = pluralize(affected as u64, "extent");
                return (tone, format!("{extents} {problem}{}", self.scope));
            }
        }
        let extents = pluralize(self.extents.len() as u64, "extent");
        (
            Tone::Ok,
            format!("{extents} fully replicated{}", self.scope),
        )
    }
}

/// Returns every node that holds a replica of a chunk in `layout`.
fn holders(layout: &Layout, status: &ClusterStatus) -> BTreeMap<NodeId, ReplicaHolder> {
    let mut holders = BTreeMap::new();
    for id in layout.chunks.iter().flat_map(|chunk| &chunk.replicas) {
        holders.entry(*id).or_insert_with(|| {
            ReplicaHolder::new(*id, status.nodes.iter().find(|node| node.id == id.0))
        });
    }
    holders
}
