//! The trash as the administrator sees it: pages sorted by path. Restoring is a mutation like any other.
//!
//! One read of the state is limited by the number of entries looked at, not by the number found.

use dfs_common::{FileId, InodeId, name::PATH_MAX};
use dfs_proto::{
    convert::{self, id_bytes},
    status::RpcError,
    v1,
};

use super::{Service, invalid, session::millis};
use crate::fsm::{Command, Fact, Reason, Reply, State, Trashed, trash::Cursor};

/// Most entries in one answer, and in one command that removes entries.
const PAGE_MAX: usize = 1024;
/// Most entries looked at in one read of the state: about a millisecond.
const ENTRIES_PER_READ: usize = 8192;
/// Longest time that content may be kept: ten years.
const RETENTION_MS_MAX: u64 = 10 * 366 * 86_400_000;
/// Longest path in a cursor. A path in the trash may be longer than programs can use.
const CURSOR_PATH_MAX: usize = 8 * PATH_MAX;

impl Service {
    pub(super) async fn handle_list_trash(
        &self,
        request: v1::ListTrashRequest,
    ) -> Result<v1::ListTrashResponse, RpcError> {
        let filter = Filter::new(request.filter)?;
        let after = cursor(request.after)?;
        let limit = match request.limit as usize {
            0 => PAGE_MAX,
            limit => limit.min(PAGE_MAX),
        };
        self.raft
            .read_linearizable(|state| {
                let page = filter.page(state, after, limit);
                let entries = page.found.iter().filter_map(|id| {
                    let (entry, size) = state.trashed(*id)?;
                    let kept_ns = state
                        .trash_retention_ns()
                        .saturating_add(state.leapt_ns(entry.at_ns));
                    Some(entry_to_wire(*id, entry, size, kept_ns))
                });
                v1::ListTrashResponse {
                    entries: entries.collect(),
                    next: page.next.map(cursor_to_wire),
                }
            })
            .await
    }

    pub(super) async fn handle_empty_trash(
        &self,
        request: v1::EmptyTrashRequest,
    ) -> Result<v1::EmptyTrashResponse, RpcError> {
        let filter = Filter::new(request.filter)?;
        let after = cursor(request.after)?;
        let (page, bytes) = self
            .raft
            .read_linearizable(|state| {
                let page = filter.page(state, after, PAGE_MAX);
                let bytes = page
                    .found
                    .iter()
                    .filter_map(|id| state.trashed(*id))
                    .map(|(_, size)| size)
                    .sum();
                (page, bytes)
            })
            .await?;
        let next = page.next.map(cursor_to_wire);
        let versions = page.found.len() as u64;
        if request.dry_run || page.found.is_empty() {
            return Ok(v1::EmptyTrashResponse {
                versions,
                bytes,
                next,
            });
        }
        // Entries that have left the trash in the meantime are not counted.
        match self
            .control
            .apply(Command::DropTrash {
                file_ids: page.found,
            })
            .await?
        {
            Reply::TrashDropped { versions, bytes } => {
                self.control
                    .record_event(Fact::TrashEmptied { versions, bytes });
                Ok(v1::EmptyTrashResponse {
                    versions,
                    bytes,
                    next,
                })
            }
            other => Err(RpcError::new(
                dfs_common::ErrorCode::Internal,
                format!("emptying the trash came to {other:?}"),
            )),
        }
    }

    pub(super) async fn handle_trash_retention(
        &self,
        request: v1::TrashRetentionRequest,
    ) -> Result<v1::TrashRetentionResponse, RpcError> {
        if request.set {
            if request.retention_ms > RETENTION_MS_MAX {
                return Err(invalid("the trash keeps content for ten years at most"));
            }
            let retention_ns = i64::try_from(request.retention_ms * 1_000_000).unwrap_or(i64::MAX);
            let old_ms = self.raft.read_linearizable(retention_ms).await?;
            self.control
                .apply(Command::SetTrashRetention { retention_ns })
                .await?;
            self.control
                .setting_changed("trash-retention-ms", old_ms, request.retention_ms);
            tracing::info!(
                retention_ms = request.retention_ms,
                "the retention of the trash was changed"
            );
        }
        self.raft
            .read_linearizable(|state| v1::TrashRetentionResponse {
                retention_ms: retention_ms(state),
                versions: state.counters().trash_versions,
            })
            .await
    }
}

/// The retention in milliseconds.
pub(super) fn retention_ms(state: &State) -> u64 {
    millis(std::time::Duration::from_nanos(
        u64::try_from(state.trash_retention_ns()).unwrap_or(0),
    ))
}

struct Filter {
    path: Vec<u8>,
    whole: bool,
    since_ns: i64,
    until_ns: i64,
    id: Option<FileId>,
    ino: Option<InodeId>,
}

#[derive(Debug, Default, PartialEq)]
struct Page {
    found: Vec<FileId>,
    next: Option<Cursor>,
}

impl Filter {
    fn new(wire: Option<v1::TrashFilter>) -> Result<Self, RpcError> {
        let v1::TrashFilter {
            path,
            subtree: whole,
            since_ns,
            until_ns,
            file_id,
            ino,
        } = wire.unwrap_or_default();
        if path.len() > CURSOR_PATH_MAX {
            return Err(invalid("the path is too long"));
        }
        let id = if file_id.is_empty() {
            None
        } else {
            Some(convert::file_id(&file_id)?)
        };
        let path = if path.starts_with(b"/") {
            path.to_vec()
        } else {
            [b"/", &path[..]].concat()
        };
        // The root and everything below it is the whole trash.
        let whole = whole && path != b"/";
        let until_ns = if until_ns == 0 { i64::MAX } else { until_ns };
        Ok(Self {
            path,
            whole,
            since_ns,
            until_ns,
            id,
            ino: Some(InodeId(ino)).filter(|ino| ino.0 != 0),
        })
    }

    fn takes(&self, state: &State, at: &Cursor) -> bool {
        if self.ino.is_some() && self.ino != state.trashed(at.id).map(|(entry, _)| entry.ino) {
            return false;
        }
        // Leaps of cluster time make nothing older, so what was removed before one counts as removed later.
        let removed_ns = at.at_ns.saturating_add(state.leapt_ns(at.at_ns));
        let is_time =
            removed_ns < self.until_ns && (self.since_ns == 0 || self.since_ns <= removed_ns);
        is_time && (!self.whole || matches!(at.path.get(self.path.len()), None | Some(b'/')))
    }

    /// At most `limit` entries after `after`, and where to continue.
    fn page(&self, state: &State, after: Option<Cursor>, limit: usize) -> Page {
        if let Some(id) = self.id {
            return Page {
                found: state.trashed(id).map(|_| id).into_iter().collect(),
                next: None,
            };
        }
        let mut page = Page::default();
        let first = Cursor::before(&self.path);
        let start = after.filter(|after| *after > first).unwrap_or(first);
        let entries = state
            .trash_after(start)
            .take_while(|at| at.path.starts_with(&self.path));
        for (looked, at) in entries.enumerate() {
            if self.takes(state, at) {
                page.found.push(at.id);
            }
            if page.found.len() == limit || looked + 1 == ENTRIES_PER_READ {
                page.next = Some(at.clone());
                break;
            }
        }
        page
    }
}

fn cursor(wire: Option<v1::TrashCursor>) -> Result<Option<Cursor>, RpcError> {
    let Some(v1::TrashCursor {
        path,
        at_ns,
        file_id,
    }) = wire
    else {
        return Ok(None);
    };
    if path.len() > CURSOR_PATH_MAX {
        return Err(invalid("the path to go on behind is too long"));
    }
    Ok(Some(Cursor {
        path: path[..].into(),
        at_ns,
        id: convert::file_id(&file_id)?,
    }))
}

fn cursor_to_wire(cursor: Cursor) -> v1::TrashCursor {
    v1::TrashCursor {
        path: cursor.path.to_vec().into(),
        at_ns: cursor.at_ns,
        file_id: id_bytes(cursor.id.as_bytes()),
    }
}

fn entry_to_wire(id: FileId, entry: &Trashed, size: u64, kept_ns: i64) -> v1::TrashEntry {
    let reason = match entry.reason {
        Reason::Removed => v1::TrashReason::Removed,
        Reason::Replaced => v1::TrashReason::Replaced,
    };
    v1::TrashEntry {
        file_id: id_bytes(id.as_bytes()),
        path: entry.path.to_vec().into(),
        ino: entry.ino.0,
        parent: entry.parent.0,
        reason: reason.into(),
        at_ns: entry.at_ns,
        expires_ns: entry.at_ns.saturating_add(kept_ns),
        size,
        mode: entry.mode,
        uid: entry.uid,
        gid: entry.gid,
        mtime_ns: entry.mtime_ns,
    }
}

#[cfg(test)]
mod tests {
    use dfs_common::{ClusterId, FileKind, SessionId, Uuid};

    use super::*;
    use crate::fsm::{Batch, Op, Settings};

    const FIRST: FileId = FileId([1; 16]);

    /// A state whose trash has one version of each file. The files are `/f`, which is also `/g`, and `/other`.
    fn state() -> (State, InodeId) {
        let mut state = State::default();
        let session = SessionId(1);
        let mut seq = 0;
        let mut mutate = |op| {
            seq += 1;
            Command::Mutate {
                session,
                seq,
                acked: seq - 1,
                op,
            }
        };
        let file = |name: &str, file_id| Op::Mknod {
            parent: InodeId::ROOT,
            name: name.into(),
            kind: FileKind::File,
            mode: 0o644,
            uid: 0,
            gid: 0,
            rdev: 0,
            file_id,
        };
        let unlink = |name: &str| Op::Unlink {
            parent: InodeId::ROOT,
            name: name.into(),
        };
        let ino = InodeId(2);
        let commands = vec![
            Command::InitCluster {
                cluster_id: ClusterId([1; 16]),
                settings: Settings::default(),
            },
            Command::SetTrashRetention { retention_ns: 1 },
            Command::OpenSession {
                client_id: Uuid([1; 16]),
                description: String::new(),
            },
            mutate(file("f", FIRST)),
            mutate(Op::Link {
                ino,
                parent: InodeId::ROOT,
                name: "g".into(),
            }),
            mutate(file("other", FileId([2; 16]))),
            mutate(unlink("other")),
            mutate(unlink("g")),
            mutate(unlink("f")),
        ];
        let outcomes = state.apply(&Batch {
            now_ns: 1,
            entropy: 0,
            commands,
        });
        assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
        (state, ino)
    }

    #[test]
    fn versions_are_found_by_their_inode() {
        let (state, ino) = state();
        let found = |ino: u64| {
            let filter = Filter::new(Some(v1::TrashFilter {
                ino,
                ..Default::default()
            }))
            .expect("valid");
            filter.page(&state, None, 10).found
        };
        assert_eq!(found(ino.0), [FIRST]);
        assert_eq!(found(0).len(), 2);
        assert!(found(77).is_empty());
    }
}
