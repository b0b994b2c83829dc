//! Expiry: moves the files that have not changed for the time of their policy to the trash, and removes the
//! directories that this leaves empty.
//!
//! ```text
//!   resting ──► waiting for every client to report its open files ──► traversing, in steps ──► resting
//! ```
//!
//! Each subvolume with a policy has a pass of its own, and the passes take turns. They hold only a position,
//! so a new leader starts them over. A removal goes through the same name locks and recalls as an `unlink` of
//! a client, and the state machine decides whether the file has expired.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use dfs_fsm::{CommandReply, DirEntry, EventKind, LEADER_SESSION, MetaState};
use dfs_lease::ChangeOrigin;
use dfs_proto::{footprint::Footprint, status::RpcError, v1};
use dfs_types::{
    CredentialId, FileKind, InodeId, SubvolumeId,
    id::Pin,
    subvolume::{Expiry, S3_UPLOADS_PREFIX},
};
use tokio::time::{Instant, sleep};

use super::{
    LeaderError, aging_interval,
    events::EventRecorder,
    leases::LeaseManager,
    reservations::ReservationManager,
    run_scan,
    sessions::{
        SessionManager,
        table::{PinSnapshot, TRANSIT_MAX},
    },
    term::LeaderTerm,
};
use crate::tree_walker::TreeCursor;

/// Number of entries and directories after which a step ends: about 40 ms.
const STEP_ENTRIES: usize = 4096;
/// Number of expired files after which a step ends. All other mutations wait while they are removed.
const STEP_FILES: usize = 256;

/// Whether expiry applies to the files in the directory `entry`.
pub(crate) fn is_subject_to_expiry(entry: &DirEntry) -> bool {
    !entry.name.starts_with(S3_UPLOADS_PREFIX.as_bytes())
}

/// The search for the expired files of one subvolume.
struct ExpiryPass {
    expiry: Expiry,
    state: PassState,
}

enum PassState {
    Resting {
        until: Instant,
    },
    /// Clients report their open files only periodically. Without a report from after `since`, a file that
    /// was opened just before the policy was set, or before it came of age, would look unused.
    AwaitingPins {
        since: Instant,
        since_ns: i64,
    },
    /// Files count as expired if they were at the cluster time `as_of_ns`.
    Traversing {
        cursor: TreeCursor,
        as_of_ns: i64,
    },
}

/// Runs the passes of all subvolumes.
pub(crate) struct FileExpirer {
    term: Arc<LeaderTerm>,
    events: Arc<EventRecorder>,
    reservations: Arc<ReservationManager>,
    sessions: Arc<SessionManager>,
    leases: Arc<LeaseManager>,
    /// Only the task of this component uses it.
    passes: tokio::sync::Mutex<BTreeMap<SubvolumeId, ExpiryPass>>,
    expired_files: AtomicU64,
}

impl FileExpirer {
    pub(super) fn new(
        term: &Arc<LeaderTerm>,
        events: &Arc<EventRecorder>,
        reservations: &Arc<ReservationManager>,
        sessions: &Arc<SessionManager>,
        leases: &Arc<LeaseManager>,
    ) -> Self {
        Self {
            term: Arc::clone(term),
            events: Arc::clone(events),
            reservations: Arc::clone(reservations),
            sessions: Arc::clone(sessions),
            leases: Arc::clone(leases),
            passes: tokio::sync::Mutex::default(),
            expired_files: AtomicU64::new(0),
        }
    }

    /// Returns the number of files that have expired in this term.
    pub(crate) fn expired_files(&self) -> u64 {
        self.expired_files.load(Ordering::Relaxed)
    }

    /// Advances the passes in turn until none is traversing. Each step is followed by a pause of the same
    /// length, which leaves at least half of the time to clients.
    pub(super) async fn tick(&self) -> Result<(), RpcError> {
        let mut passes = self.passes.lock().await;
        let mut is_traversing = true;
        while std::mem::take(&mut is_traversing) {
            let policies = self.term.read_local(active_policies);
            passes.retain(|id, pass| policies.get(id) == Some(&pass.expiry));
            for (id, expiry) in policies {
                let started = Instant::now();
                // A pass whose step fails is dropped, and starts over.
                let state = passes.remove(&id).map(|pass| pass.state);
                let state = state.unwrap_or(PassState::Resting { until: started });
                let was_traversing = matches!(state, PassState::Traversing { .. });
                let state = self.advance(id, expiry, state).await?;
                is_traversing |= matches!(state, PassState::Traversing { .. });
                passes.insert(id, ExpiryPass { expiry, state });
                if was_traversing {
                    sleep(started.elapsed()).await;
                }
            }
        }
        Ok(())
    }

    async fn advance(
        &self,
        id: SubvolumeId,
        expiry: Expiry,
        state: PassState,
    ) -> Result<PassState, RpcError> {
        let now = Instant::now();
        match state {
            PassState::Resting { until } if until <= now => Ok(PassState::AwaitingPins {
                since: now,
                since_ns: self.term.now_ns(),
            }),
            PassState::Resting { .. } => Ok(state),
            PassState::AwaitingPins { since, since_ns } => {
                let metadata = self.term.snapshot();
                let pins = self.sessions.pin_snapshot(&metadata);
                let are_known =
                    pins.is_complete() && pins.oldest_report_age() + TRANSIT_MAX < now - since;
                Ok(match metadata.namespace().subvolume(id) {
                    Some(subvolume) if are_known => PassState::Traversing {
                        cursor: TreeCursor::new(subvolume.root),
                        as_of_ns: since_ns,
                    },
                    _ => state,
                })
            }
            PassState::Traversing { cursor, as_of_ns } => {
                let metadata = self.term.snapshot();
                let step = ExpiryStep {
                    pins: self.sessions.pin_snapshot(&metadata),
                    metadata,
                    subvolume: id,
                    expiry,
                    as_of_ns,
                };
                let (removals, cursor) = run_scan(move || step.run(cursor)).await?;
                if !removals.files.is_empty() {
                    self.remove(id, removals).await?;
                }
                Ok(match cursor {
                    Some(cursor) => PassState::Traversing { cursor, as_of_ns },
                    None => PassState::Resting {
                        until: Instant::now() + aging_interval(expiry.after_s().unwrap_or(0)),
                    },
                })
            }
        }
    }

    async fn remove(&self, id: SubvolumeId, mut removals: v1::LogExpiry) -> Result<(), RpcError> {
        let footprint = Footprint::of_expiry(&removals);
        let locks = self.reservations.lock_names(&footprint).await?;
        let origin = ChangeOrigin {
            session: LEADER_SESSION,
            credential: CredentialId([0; 16]),
            holder: None,
        };
        let recalled = self.leases.recall(origin, &footprint).await?;
        // The recall may have taken seconds, in which clients have opened some of the files.
        let pins = self.sessions.pin_snapshot(&self.term.snapshot());
        let is_unused = |entry: &v1::LogDentry| !pins.is_pinned(Pin::Inode(InodeId(entry.ino)));
        removals.files.retain(is_unused);
        removals.directories.retain(is_unused);
        let outcome = locks.propose_expiry(removals).await?;
        recalled.end();
        if let CommandReply::FilesExpired {
            files: files @ 1..,
            bytes,
        } = outcome.map_err(LeaderError::Rejected)?
        {
            let path = self.term.read_records(|metadata| {
                let namespace = metadata.namespace();
                namespace.path_of(namespace.subvolume(id)?.root)
            });
            let path = String::from_utf8_lossy(path.as_deref().unwrap_or(b"/")).into_owned();
            tracing::debug!(path, files, bytes, "files have expired");
            self.expired_files.fetch_add(files, Ordering::Relaxed);
            self.events
                .record(EventKind::FilesExpired { path, files, bytes });
        }
        Ok(())
    }
}

/// Returns the settings of the subvolumes in which files may expire now. None may while nothing is deleted:
/// in safe mode, and after a restore, when the files look older than they were.
fn active_policies(metadata: &MetaState) -> BTreeMap<SubvolumeId, Expiry> {
    let subvolumes = metadata.namespace().subvolumes();
    if !metadata.chunks().may_collect_garbage() {
        return BTreeMap::new();
    }
    subvolumes
        .iter()
        .filter(|subvolume| !subvolume.is_converting())
        .filter(|subvolume| metadata.namespace().mirror_target(subvolume).is_none())
        .filter_map(|subvolume| Some((subvolume.id, subvolumes.policy_of(subvolume.id).expiry?)))
        .filter(|(_, expiry)| expiry.after_s().is_some())
        .collect()
}

/// The inputs of one step of a pass. It reads from the disk, so it must run on a blocking thread.
struct ExpiryStep {
    metadata: MetaState,
    pins: PinSnapshot,
    subvolume: SubvolumeId,
    expiry: Expiry,
    as_of_ns: i64,
}

impl ExpiryStep {
    /// Returns what to remove, and the position of the next step unless the pass has ended.
    fn run(&self, mut cursor: TreeCursor) -> (v1::LogExpiry, Option<TreeCursor>) {
        let namespace = self.metadata.namespace();
        // A nested subvolume has a pass of its own.
        let should_enter =
            |dir: &DirEntry| is_subject_to_expiry(dir) && dir.attr.subvolume == self.subvolume;
        let mut files = Vec::new();
        let mut visited = 0;
        let mut has_ended = false;
        while visited < STEP_ENTRIES && files.len() < STEP_FILES {
            let Some((dir, entries)) = cursor.next_page(&self.metadata, should_enter) else {
                has_ended = true;
                break;
            };
            visited += 1 + entries.len();
            let expired = entries.into_iter().filter(|entry| {
                entry.attr.kind == FileKind::File
                    && !self.pins.is_pinned(Pin::Inode(entry.attr.ino))
                    && namespace.has_expired(entry.attr.ino, self.expiry, self.as_of_ns)
            });
            files.extend(expired.map(|entry| v1::LogDentry {
                parent: dir.0,
                name: entry.name.into(),
                ino: entry.attr.ino.0,
            }));
        }
        let removals = v1::LogExpiry {
            directories: self.emptied_directories(&files),
            files,
        };
        (removals, (!has_ended).then_some(cursor))
    }

    /// Returns the directories that are empty without `files`, innermost first.
    fn emptied_directories(&self, files: &[v1::LogDentry]) -> Vec<v1::LogDentry> {
        let namespace = self.metadata.namespace();
        let mut removed: BTreeMap<u64, usize> = BTreeMap::new();
        for file in files {
            *removed.entry(file.parent).or_default() += 1;
        }
        let mut shrunk: BTreeSet<u64> = removed.keys().copied().collect();
        let mut directories = Vec::new();
        // A tenant could make a chain of directories so deep that one command would stall the cluster.
        while directories.len() < 2 * STEP_FILES
            && let Some(ino) = shrunk.pop_first()
        {
            let count = removed[&ino];
            let page = namespace.read_names(InodeId(ino), b"", count + 1);
            if page.is_ok_and(|page| page.end && page.entries.len() == count)
                && !self.must_stay(InodeId(ino))
                && let Some((parent, name)) = namespace.name_of(InodeId(ino))
            {
                *removed.entry(parent.0).or_default() += 1;
                shrunk.insert(parent.0);
                directories.push(v1::LogDentry {
                    parent: parent.0,
                    name: name.into(),
                    ino,
                });
            }
        }
        directories
    }

    /// Whether `dir` is the root of a subvolume, of a mount, or of the subtree of a credential. Its users
    /// could not create it again.
    fn must_stay(&self, dir: InodeId) -> bool {
        let namespace = self.metadata.namespace();
        let security = self.metadata.cluster().security();
        let path = namespace.path_of(dir).unwrap_or_default();
        let credentials = security.credentials().map(|record| &record.credential);
        let mut credentials = credentials.chain(security.access_keys().map(|key| &key.credential));
        namespace
            .subvolume_of(dir)
            .is_none_or(|subvolume| subvolume.root == dir)
            || self.pins.is_pinned(Pin::Inode(dir))
            || credentials.any(|credential| credential.scope.path.as_str().as_bytes() == &path[..])
    }
}
