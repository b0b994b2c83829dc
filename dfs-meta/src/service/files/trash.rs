//! Trash administration. Listings are paginated by path; a restore is an ordinary mutation.
//!
//! Each read of the state is bounded by the entries visited, not by the entries found.

use std::time::Duration;

use dfs_fsm::{
    AccessChecker, Command, CommandReply, EventKind, MetaState, TrashCursor, TrashEntry,
    TrashReason,
};
use dfs_proto::{status::RpcError, v1};
use dfs_rpc::security::Caller;
use dfs_types::{
    Attr, FileKind, InodeId, attr::INCOMPLETE_COPY_XATTR, credential::SubtreePath, name::PATH_MAX,
    subvolume::TRASH_RETENTION_MAX, text::pluralize, units::HumanDuration,
};

use crate::service::{
    MetaService,
    clients::{logged_changes, session::millis},
    invalid,
    limits::{read_budget, response::PageBudget},
    security::audit_trail,
};

/// Maximum number of entries per response and per `DropTrash` command.
const PAGE_MAX: usize = 1024;
/// Maximum number of entries visited per read of the state.
const ENTRIES_PER_READ: usize = 8192;
/// Maximum path length in a cursor. Renames can create trash paths longer than `PATH_MAX`.
const CURSOR_PATH_MAX: usize = 8 * PATH_MAX;

pub(crate) async fn handle_list_trash(
    service: &MetaService,
    caller: &Caller,
    request: v1::ListTrashRequest,
) -> Result<v1::ListTrashResponse, RpcError> {
    let scope = &caller.credential().scope;
    let mut filter = TrashFilter::new(request.filter)?;
    filter.narrow(&scope.path);
    logged_changes::drain_subtree(service, caller).await?;
    let mut after = cursor(request.after)?;
    let limit = match request.limit as usize {
        0 => PAGE_MAX,
        limit => limit.min(PAGE_MAX),
    };
    let mut listed = Vec::new();
    let mut budget = PageBudget::default();
    loop {
        let (entries, next) = read_budget::large_read(service, caller, |state| {
            let checker = AccessChecker::new(state, caller.credential());
            let page = filter.page(state, after, limit);
            let visible = page.ids.iter().filter(|id| checker.may_restore(**id));
            let entries = visible.filter_map(|id| {
                let (mut entry, attr) = state.namespace().trashed(*id)?;
                entry
                    .ancestors
                    .truncate(checker.depth_in_subtree(&entry.path));
                let effective_retention_ns = state
                    .namespace()
                    .trash_retention_of(attr.subvolume)
                    .saturating_add(state.namespace().clock_jumps_since_ns(entry.at_ns));
                let mark = state.namespace().getxattr(*id, INCOMPLETE_COPY_XATTR);
                Some(v1::TrashEntry {
                    incomplete: mark.is_ok(),
                    ..entry_to_wire(&entry, &attr, effective_retention_ns)
                })
            });
            (entries.collect::<Vec<_>>(), page.next)
        })
        .await?;
        if scope.is_unrestricted() {
            let next = next.map(cursor_to_wire);
            return Ok(v1::ListTrashResponse { entries, next });
        }
        // For a restricted caller, only the entries that it may see decide where its page ends.
        // Otherwise the caller could count the hidden entries after any cursor, and so find their
        // paths by bisection.
        for entry in entries {
            budget.add(entry.path.len());
            let position = v1::TrashCursor {
                path: entry.path.clone(),
                at_ns: entry.at_ns,
                id: entry.id,
            };
            listed.push(entry);
            if listed.len() == limit || budget.is_spent() {
                return Ok(v1::ListTrashResponse {
                    entries: listed,
                    next: filter.id.is_none().then_some(position),
                });
            }
        }
        if next.is_none() {
            return Ok(v1::ListTrashResponse {
                entries: listed,
                next: None,
            });
        }
        after = next;
    }
}

pub(crate) async fn handle_empty_trash(
    service: &MetaService,
    caller: &Caller,
    request: v1::EmptyTrashRequest,
) -> Result<v1::EmptyTrashResponse, RpcError> {
    logged_changes::drain_subtree(service, caller).await?;
    let filter = TrashFilter::new(request.filter)?;
    let after = cursor(request.after)?;
    let (page, bytes, trees) = service
        .scan_state(move |state| {
            let page = filter.page(state, after, PAGE_MAX);
            let mut bytes = 0_u64;
            let mut trees = 0;
            for (_, attr) in page
                .ids
                .iter()
                .filter_map(|id| state.namespace().trashed(*id))
            {
                bytes = bytes.saturating_add(attr.allocated_bytes);
                trees += u64::from(attr.kind == FileKind::Directory);
            }
            (page, bytes, trees)
        })
        .await?;
    let next = page.next.map(cursor_to_wire);
    let files = page.ids.len() as u64;
    if request.dry_run || page.ids.is_empty() {
        return Ok(v1::EmptyTrashResponse {
            files,
            bytes,
            next,
            trees,
        });
    }
    // The reply omits entries that have left the trash since the read.
    let command = Command::DropTrash(page.ids.as_slice().into());
    match service.controller.apply(command).await? {
        CommandReply::TrashDropped { files, bytes } => {
            service
                .controller
                .record_event(EventKind::TrashEmptied { files, bytes });
            let action = format!("deleted {} from the trash", pluralize(files, "file"));
            audit_trail::record(service, caller, action).await;
            // A failure is only logged: the entries have left the trash in any case, and a retry of
            // the request would not count them.
            if trees > 0
                && let Ok(leader) = service.controller.try_leader()
                && let Err(error) = leader.dismantle_trees(page.ids).await
            {
                tracing::info!(%error, "the emptied trees are left to garbage collection");
            }
            Ok(v1::EmptyTrashResponse {
                files,
                bytes,
                next,
                trees: trees.min(files),
            })
        }
        other => Err(RpcError::new(
            dfs_types::ErrorCode::Internal,
            format!("unexpected reply to DropTrash: {other:?}"),
        )),
    }
}

pub(crate) async fn handle_trash_retention(
    service: &MetaService,
    caller: &Caller,
    request: v1::TrashRetentionRequest,
) -> Result<v1::TrashRetentionResponse, RpcError> {
    if request.set {
        let retention = Duration::from_millis(request.retention_ms);
        let retention_ns = checked_retention_ns(retention)?;
        let old_ms = service.raft.read_linearizable(retention_ms).await?;
        let command = Command::SetTrashRetentionNs(retention_ns);
        service.controller.apply(command).await?;
        if let Ok(leader) = service.controller.try_leader() {
            leader.events().record_setting_change(
                "trash-retention-ms",
                old_ms,
                request.retention_ms,
            );
        }
        tracing::info!(
            retention_ms = request.retention_ms,
            "trash retention changed"
        );
        let action = format!("set the trash retention to {}", HumanDuration(retention));
        audit_trail::record(service, caller, action).await;
    }
    service
        .raft
        .read_linearizable(|state| v1::TrashRetentionResponse {
            retention_ms: retention_ms(state),
            files: state.counters().trash_files,
        })
        .await
}

/// Validates a trash retention and converts it to nanoseconds.
pub(crate) fn checked_retention_ns(retention: Duration) -> Result<i64, RpcError> {
    if retention > TRASH_RETENTION_MAX {
        return Err(invalid("the trash retention must not exceed ten years"));
    }
    Ok(retention.as_nanos() as i64)
}

/// Returns the trash retention in milliseconds.
pub(crate) fn retention_ms(state: &MetaState) -> u64 {
    millis(Duration::from_nanos(
        u64::try_from(state.namespace().trash_retention_ns()).unwrap_or(0),
    ))
}

#[derive(Clone)]
struct TrashFilter {
    path: Vec<u8>,
    subtree: bool,
    since_ns: i64,
    until_ns: i64,
    id: Option<InodeId>,
    ino: Option<InodeId>,
}

#[derive(Debug, Default, PartialEq)]
struct TrashPage {
    ids: Vec<InodeId>,
    next: Option<TrashCursor>,
}

impl TrashFilter {
    fn new(wire: Option<v1::TrashFilter>) -> Result<Self, RpcError> {
        let v1::TrashFilter {
            path,
            subtree,
            since_ns,
            until_ns,
            id,
            ino,
        } = wire.unwrap_or_default();
        if path.len() > CURSOR_PATH_MAX {
            return Err(invalid("the path is too long"));
        }
        let id = (id != 0).then_some(InodeId(id));
        let path = if path.starts_with(b"/") {
            path.to_vec()
        } else {
            [b"/", &path[..]].concat()
        };
        // The subtree of the root is the whole trash.
        let subtree = subtree && path != b"/";
        let until_ns = if until_ns == 0 { i64::MAX } else { until_ns };
        Ok(Self {
            path,
            subtree,
            since_ns,
            until_ns,
            id,
            ino: Some(InodeId(ino)).filter(|ino| ino.0 != 0),
        })
    }

    /// Avoids scanning the entries outside of `subtree`, if the filter includes all of `subtree`.
    fn narrow(&mut self, subtree: &SubtreePath) {
        let root = subtree.as_str().as_bytes();
        let is_at_boundary = |rest: &[u8]| !self.subtree || matches!(rest, [] | [b'/', ..]);
        if !subtree.is_root()
            && root
                .strip_prefix(&self.path[..])
                .is_some_and(is_at_boundary)
        {
            self.path = root.to_vec();
            self.subtree = true;
        }
    }

    fn matches(&self, state: &MetaState, position: &TrashCursor) -> bool {
        if self.ino.is_some()
            && self.ino
                != state
                    .namespace()
                    .trashed(position.id)
                    .map(|(entry, _)| entry.ino)
        {
            return false;
        }
        // Clock jumps do not count towards the age of an entry.
        let removed_ns = position
            .at_ns
            .saturating_add(state.namespace().clock_jumps_since_ns(position.at_ns));
        let in_time_range =
            removed_ns < self.until_ns && (self.since_ns == 0 || self.since_ns <= removed_ns);
        in_time_range
            && (!self.subtree || matches!(position.path.get(self.path.len()), None | Some(b'/')))
    }

    /// Returns at most `limit` entries after `after`, and the next cursor.
    fn page(&self, state: &MetaState, after: Option<TrashCursor>, limit: usize) -> TrashPage {
        if let Some(id) = self.id {
            return TrashPage {
                ids: state
                    .namespace()
                    .trashed(id)
                    .map(|_| id)
                    .into_iter()
                    .collect(),
                next: None,
            };
        }
        let mut page = TrashPage::default();
        let first = TrashCursor::before(&self.path);
        let start = after.filter(|after| *after > first).unwrap_or(first);
        let entries = state
            .namespace()
            .trash_after(start)
            .take_while(|position| position.path.starts_with(&self.path));
        let mut budget = PageBudget::default();
        for (visited, position) in entries.enumerate() {
            budget.add(position.path.len());
            if self.matches(state, &position) {
                page.ids.push(position.id);
            }
            if page.ids.len() == limit || visited + 1 == ENTRIES_PER_READ || budget.is_spent() {
                page.next = Some(position);
                break;
            }
        }
        page
    }
}

fn cursor(wire: Option<v1::TrashCursor>) -> Result<Option<TrashCursor>, RpcError> {
    let Some(v1::TrashCursor { path, at_ns, id }) = wire else {
        return Ok(None);
    };
    if path.len() > CURSOR_PATH_MAX {
        return Err(invalid("the cursor path is too long"));
    }
    Ok(Some(TrashCursor {
        path: path[..].into(),
        at_ns,
        id: InodeId(id),
    }))
}

fn cursor_to_wire(cursor: TrashCursor) -> v1::TrashCursor {
    v1::TrashCursor {
        path: cursor.path.to_vec().into(),
        at_ns: cursor.at_ns,
        id: cursor.id.0,
    }
}

fn entry_to_wire(entry: &TrashEntry, attr: &Attr, effective_retention_ns: i64) -> v1::TrashEntry {
    let reason = match entry.reason {
        TrashReason::Removed => v1::TrashReason::Removed,
        TrashReason::Replaced => v1::TrashReason::Replaced,
        TrashReason::Expired => v1::TrashReason::Expired,
        TrashReason::Salvaged => v1::TrashReason::Salvaged,
    };
    let ancestors = entry.ancestors.iter().map(|dir| v1::DirectoryPermissions {
        ino: dir.ino,
        mode: dir.mode,
        uid: dir.uid,
        gid: dir.gid,
    });
    v1::TrashEntry {
        id: attr.ino.0,
        path: entry.path.to_vec().into(),
        ino: entry.ino.0,
        parent: entry.parent.0,
        reason: reason.into(),
        at_ns: entry.at_ns,
        expires_ns: entry.at_ns.saturating_add(effective_retention_ns),
        size: attr.size,
        mode: attr.mode,
        uid: attr.uid,
        gid: attr.gid,
        mtime: Some(attr.mtime.into()),
        tree: attr.kind == FileKind::Directory,
        ancestors: ancestors.collect(),
        incomplete: false,
    }
}

#[cfg(test)]
mod tests {
    use dfs_fsm::{ClusterSettings, CommandBatch};
    use dfs_proto::{convert::id_bytes, v1::mutate_request::Op};
    use dfs_types::SessionId;

    use super::*;

    /// Returns a state whose trash has one entry each of `/f` (hard-linked as `/g`) and `/other`.
    fn state() -> (MetaState, InodeId) {
        let mut state = MetaState::default();
        let session = SessionId(1);
        let mut seq = 0;
        let mut mutate = |op| {
            seq += 1;
            Command::Mutate(v1::MutateRequest {
                session_id: session.0,
                seq,
                acked: seq - 1,
                op: Some(op),
            })
        };
        let file = |name: &str| {
            Op::Mknod(v1::Mknod {
                parent: InodeId::ROOT.0,
                name: name.to_owned().into(),
                kind: v1::FileKind::File.into(),
                mode: 0o644,
                umask: 0,
                uid: 0,
                gid: 0,
                rdev: 0,
            })
        };
        let unlink = |name: &str| {
            Op::Unlink(v1::Unlink {
                parent: InodeId::ROOT.0,
                name: name.to_owned().into(),
                ..v1::Unlink::default()
            })
        };
        let ino = InodeId(2);
        let commands = vec![
            Command::InitCluster(v1::LogInitCluster {
                cluster_id: id_bytes(&[1; 16]),
                settings: Some(ClusterSettings::default().into()),
            }),
            Command::SetTrashRetentionNs(1),
            Command::OpenSession(v1::LogOpenSession {
                client_id: id_bytes(&[1; 16]),
                description: String::new(),
                credential: Some((&crate::test_support::unrestricted()).into()),
            }),
            mutate(file("f")),
            mutate(Op::Link(v1::Link {
                ino: ino.0,
                parent: InodeId::ROOT.0,
                name: "g".into(),
            })),
            mutate(file("other")),
            mutate(unlink("other")),
            mutate(unlink("g")),
            mutate(unlink("f")),
        ];
        let outcomes = state.apply(&CommandBatch {
            now_ns: 1,
            commands,
        });
        assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
        (state, ino)
    }

    #[test]
    fn entries_are_found_by_their_inode() {
        let (state, ino) = state();
        let found = |ino: u64| {
            let filter = TrashFilter::new(Some(v1::TrashFilter {
                ino,
                ..Default::default()
            }))
            .expect("valid");
            filter.page(&state, None, 10).ids
        };
        assert_eq!(found(ino.0), [ino]);
        assert_eq!(found(0).len(), 2);
        assert!(found(77).is_empty());
    }
}
