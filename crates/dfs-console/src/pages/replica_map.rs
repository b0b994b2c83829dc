//! Shows which storage nodes hold the chunks of a file, for one page of its extents.
//!
//! The map shows the replicas that the metadata records, and does not contact the storage nodes.

use std::collections::BTreeMap;

use askama::Template;
use dfs_admin_views::{
    connection::Connection,
    error::{CliError, PathContext as _},
    format::{bytes, escape, pluralize},
    node_state::state_name,
    status::{ClusterStatus, StorageNodeStatus},
};
use dfs_proto::v1::NodeState;
use dfs_types::{
    Attr, ChunkRef, Extent, Layout, NodeId,
    erasure::Stripe,
    redundancy::{ChunkRedundancy, MemberNeed, RedundancyLevel, StripeHolders},
};

use crate::html::{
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
    /// The nodes that hold a replica of any extent of the page, by rack and name.
    nodes: Vec<ReplicaHolder>,
    extents: Vec<ExtentRow>,
    /// Text that restricts the verdict to this page if the file has extents on other pages;
    /// otherwise empty.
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
    /// How many of its replicas, or of the members of its stripe, are live.
    live: String,
    tone: Tone,
}

impl ExtentRow {
    fn new(
        extent: &Extent,
        chunk: &ChunkRef,
        stripe: Option<&Stripe>,
        nodes: &BTreeMap<NodeId, ReplicaHolder>,
        status: &ClusterStatus,
        replication: u32,
    ) -> Self {
        let mut holders: Vec<_> = chunk.replicas.iter().map(|id| nodes[id].clone()).collect();
        holders.sort_by(|a, b| a.name.cmp(&b.name));
        let (redundancy, live) = match stripe.and_then(|s| Some((s, s.index_of(chunk.id)?))) {
            Some((stripe, index)) => describe_member(stripe, index, status),
            None => {
                let live = holders.iter().filter(|node| node.is_live).count() as u32;
                let redundancy = ChunkRedundancy::with_replicas(live, replication);
                (redundancy, format!("{live} of {replication}"))
            }
        };
        Self {
            offset: extent.offset,
            length: bytes(extent.data.length.into()),
            chunk: chunk.id.to_string(),
            holders,
            live,
            tone: match redundancy.level() {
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
        let ids: Vec<_> = layout.chunks.iter().map(|chunk| chunk.id).collect();
        let located = dfs.admin().locate_chunks(&ids).await?;
        let holders = holders(&layout, status);
        let extents: Vec<_> = layout
            .extents
            .iter()
            .map(|extent| {
                let chunk = &layout.chunks[extent.data.chunk as usize];
                let stripe = located
                    .get(&chunk.id)
                    .and_then(|found| found.stripe.as_deref());
                ExtentRow::new(extent, chunk, stripe, &holders, status, replication)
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

/// Returns the redundancy of the member `index` of `stripe`, and a count of the live members.
fn describe_member(
    stripe: &Stripe,
    index: usize,
    status: &ClusterStatus,
) -> (ChunkRedundancy, String) {
    let is_live = |id: &NodeId| {
        let node = status.nodes.iter().find(|node| node.id == id.0);
        node.is_none_or(StorageNodeStatus::is_serving)
    };
    let members = stripe.members.iter();
    let live = members.map(|member| member.replicas.iter().copied().filter(is_live).collect());
    let live = StripeHolders::new(stripe.data_count(), live);
    let count = stripe.members.len();
    let present = (0..count).filter(|at| !live.of(*at).is_empty()).count();
    (
        ChunkRedundancy::of_member(&live, &live, index, MemberNeed::Content),
        format!("{present} of {count} in a {} stripe", stripe.scheme),
    )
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
