//! `PreviewPolicy`: whether the nodes can satisfy a policy, and what it would do to the existing
//! files.

use std::ops::ControlFlow;

use dfs_fsm::{DirEntry, MetaState};
use dfs_proto::{status::RpcError, v1};
use dfs_rpc::security::Caller;
use dfs_types::{FileKind, InodeId, SubvolumeId, subvolume::SubvolumePolicy};

use super::management::check_supported;
use crate::{
    leader::{expiry::is_subject_to_expiry, nodes::classes::PolicyChange, whole_seconds},
    service::{MetaService, ResponseStream, files::error::inode_error, scan_stream},
    tree_walker::TreeCursor,
};

/// Maximum number of expiring files that are listed.
const EXPIRING_PATHS_MAX: usize = 10;

pub(crate) async fn handle_preview_policy(
    service: &MetaService,
    _caller: &Caller,
    request: v1::PreviewPolicyRequest,
) -> Result<ResponseStream<v1::PreviewPolicyResponse>, RpcError> {
    let policy = SubvolumePolicy::try_from(request.policy.unwrap_or_default())?;
    let leader = service.controller.leader().await?;
    let state = service.raft.read_linearizable(MetaState::clone).await?;
    check_supported(&state, policy)?;
    let (root, change) = match InodeId(request.ino) {
        InodeId(0) => {
            let edit = |own: &mut SubvolumePolicy| {
                own.classes = policy.classes;
                own.replicas = policy.replicas.or(own.replicas);
                own.erasure.mode = policy.erasure.mode.or(own.erasure.mode);
                own.erasure.after_s = policy.erasure.after_s.or(own.erasure.after_s);
            };
            let change = PolicyChange::of_subvolume(&state, SubvolumeId::NONE, edit);
            (InodeId::ROOT, change)
        }
        dir => {
            state
                .namespace()
                .getattr(dir)
                .map_err(|code| inode_error(code, dir))?;
            (dir, PolicyChange::of_directory(&state, dir, policy))
        }
    };
    change.check(&leader, &state)?;
    let mut preview = PolicyPreview {
        state,
        change,
        now_ns: service.raft.now_ns(),
        totals: v1::PreviewPolicyResponse {
            effective: Some(change.effective().into()),
            ..v1::PreviewPolicyResponse::default()
        },
    };
    let mut cursor = TreeCursor::new(root);
    Ok(scan_stream::spawn(move |mut budget| {
        while (request.count_moves || request.count_expired)
            && let Some((dir, entries)) = cursor.next_page(&preview.state, is_subject_to_expiry)
        {
            for file in entries.iter().filter(|e| e.attr.kind == FileKind::File) {
                if request.count_moves {
                    preview.count_moves(file);
                }
                if request.count_expired {
                    preview.count_expired(dir, file);
                }
            }
            if !budget.try_step() {
                return ControlFlow::Continue(preview.totals.clone());
            }
        }
        preview.totals.done = true;
        ControlFlow::Break(preview.totals.clone())
    }))
}

/// The sums over the files that a traversal has visited. A file counts once for each of its names.
struct PolicyPreview {
    state: MetaState,
    change: PolicyChange,
    now_ns: i64,
    totals: v1::PreviewPolicyResponse,
}

impl PolicyPreview {
    fn count_moves(&mut self, file: &DirEntry) {
        let policy = self.change.effective_in(&self.state, file.attr.subvolume);
        let chunks = self.state.chunks();
        for extent in self.state.namespace().extents(file.attr.ino, 0) {
            if let Some(chunk) = chunks.get(extent.chunk)
                && let Some(class) = chunk.wanted_class(policy.classes, whole_seconds(self.now_ns))
                && !chunks.replicas_outside(&chunk, class).is_empty()
            {
                *self.totals.moving.entry(class.to_string()).or_default() +=
                    u64::from(extent.length);
            }
        }
    }

    fn count_expired(&mut self, dir: InodeId, file: &DirEntry) {
        let policy = self.change.effective_in(&self.state, file.attr.subvolume);
        let namespace = self.state.namespace();
        let has_expired = |expiry| namespace.has_expired(file.attr.ino, expiry, self.now_ns);
        let is_mirrored = |subvolume| namespace.mirror_target(subvolume).is_some();
        if !policy.expiry.is_some_and(has_expired)
            || namespace
                .subvolume(file.attr.subvolume)
                .is_some_and(is_mirrored)
        {
            return;
        }
        let usage = self.totals.expiring.get_or_insert_default();
        usage.inodes += 1;
        usage.bytes = usage.bytes.saturating_add(file.attr.allocated_bytes);
        self.totals.expiring_for_good += u64::from(policy.trash_retention_ns == Some(0));
        if self.totals.expiring_paths.len() < EXPIRING_PATHS_MAX {
            let dir = namespace.path_of(dir).unwrap_or_default();
            let path = [&dir[..], b"/", &file.name[..]].concat();
            self.totals.expiring_paths.push(path.into());
        }
    }
}
