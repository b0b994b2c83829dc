//! `DiskUsage`: the size of a directory tree.

use std::{collections::HashMap, ops::ControlFlow};

use dfs_fsm::MetaState;
use dfs_proto::{status::RpcError, v1};
use dfs_rpc::security::Caller;
use dfs_types::{Attr, FileKind, InodeId, subvolume::Usage};

use super::error::inode_error;
use crate::{
    service::{MetaService, ResponseStream, clients::logged_changes, scan_stream},
    tree_walker::TreeWalker,
};

/// Maximum number of hard-linked files that are tracked because only some of their names have been
/// visited. They take about 25 MB.
const LINKED_FILES_MAX: usize = 900_000;

pub(crate) async fn handle_disk_usage(
    service: &MetaService,
    caller: &Caller,
    request: v1::DiskUsageRequest,
) -> Result<ResponseStream<v1::DiskUsageResponse>, RpcError> {
    logged_changes::drain_subtree(service, caller).await?;
    let ino = InodeId(request.ino);
    let state = service.raft.read_linearizable(MetaState::clone).await?;
    let root = state
        .namespace()
        .getattr(ino)
        .map_err(|code| inode_error(code, ino))?;
    if !request.traverse
        && let Some(usage) = recorded_usage(&state, ino)
    {
        return Ok(Box::pin(tokio_stream::once(Ok(v1::DiskUsageResponse {
            usage: Some(usage.into()),
            done: true,
            ..v1::DiskUsageResponse::default()
        }))));
    }
    let mut walker = TreeWalker::new(state, root);
    let mut counter = UsageCounter::default();
    Ok(scan_stream::spawn(move |mut budget| {
        for attr in walker.by_ref() {
            counter.add(&attr);
            if !budget.try_step() {
                return ControlFlow::Continue(counter.progress());
            }
        }
        ControlFlow::Break(v1::DiskUsageResponse {
            done: true,
            linked_outside: Some(counter.partly_visited().into()),
            ..counter.progress()
        })
    }))
}

/// Returns the usage of `ino` if it is the root of a snapshot or of a fully converted subvolume.
fn recorded_usage(state: &MetaState, ino: InodeId) -> Option<Usage> {
    let subvolume = state.namespace().subvolume_of(ino)?;
    if subvolume.root == ino {
        return (!subvolume.is_converting()).then_some(subvolume.usage);
    }
    let snapshot = state.namespace().snapshot_of(ino)?;
    (subvolume.root.in_snapshot(snapshot.id) == ino).then_some(snapshot.usage)
}

/// Adds up directory entries, counting a file with hard links once.
#[derive(Default)]
struct UsageCounter {
    usage: Usage,
    /// For each counted file, the number of its names that have not been visited (never 0), and
    /// its bytes.
    unvisited_links: HashMap<InodeId, (u32, u64)>,
    /// Whether a file did not fit into `unvisited_links`.
    is_approximate: bool,
}

impl UsageCounter {
    fn add(&mut self, attr: &Attr) {
        if attr.kind != FileKind::Directory && attr.nlink > 1 {
            if let Some((unvisited, _)) = self.unvisited_links.get_mut(&attr.ino) {
                *unvisited -= 1;
                if *unvisited == 0 {
                    self.unvisited_links.remove(&attr.ino);
                }
                return;
            }
            if self.unvisited_links.len() < LINKED_FILES_MAX {
                self.unvisited_links
                    .insert(attr.ino, (attr.nlink - 1, attr.allocated_bytes));
            } else {
                self.is_approximate = true;
            }
        }
        self.usage.inodes += 1;
        self.usage.bytes = self.usage.bytes.saturating_add(attr.allocated_bytes);
    }

    /// The usage of the files that have names which were not visited.
    fn partly_visited(&self) -> Usage {
        let files = self.unvisited_links.values();
        Usage {
            inodes: files.len() as u64,
            bytes: files.map(|(_, bytes)| *bytes).fold(0, u64::saturating_add),
        }
    }

    fn progress(&self) -> v1::DiskUsageResponse {
        v1::DiskUsageResponse {
            usage: Some(self.usage.into()),
            approximate: self.is_approximate,
            ..v1::DiskUsageResponse::default()
        }
    }
}
