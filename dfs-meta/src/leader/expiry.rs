//! Expiry: moves files to the trash once they have been unchanged for as long as their subvolume's
//! policy says, and removes empty directories that have been unchanged for as long.
//!
//! Each subvolume with such a policy is traversed by a *pass* of its own, and the passes take turns
//! in bounded steps. Their positions are not replicated, so a new leader starts them over. A
//! removal locks the name and recalls the clients' cache leases just as a client's `unlink` does,
//! and the state machine checks again that the file has expired.
//!
//! Open files must stay, or their writers would write to a deleted file without noticing. But a
//! client opens a cached file without a request, and reports it as open only with the next renewal
//! of its session. A pass therefore only *nominates* a file, which is removed after three steps:
//!
//! 1. The cache leases on the file are recalled, and no new ones are granted. From then on, a
//!    client that opens the file must request its layout (its extents and their locations), and
//!    that request withdraws the nomination.
//! 2. Every client reports its open files once more. That reveals the files that were opened before
//!    the recall.
//! 3. The removal is proposed. Requests for the file's layout wait until the removal is applied.
//!
//! Directories take the same steps, which reveal whether one has just become the root of a mount.

use std::{
    collections::{BTreeMap, VecDeque},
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
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::{
    LeaderError, aging_interval,
    clients::{
        leases::{LeaseManager, RecalledChange},
        reservations::ReservationManager,
        sessions::{
            SessionManager,
            table::{PinSnapshot, TRANSIT_MAX},
        },
    },
    events::EventRecorder,
    run_scan,
    term::LeaderTerm,
};
use crate::tree_walker::TreeCursor;

/// Number of entries and directories after which a step ends. Such a step takes about 40 ms.
const STEP_ENTRIES: usize = 4096;
/// Number of expired files and directories after which a step ends. All other mutations wait while
/// they are removed.
const STEP_FILES: usize = 256;
/// Maximum number of nominations, one per step, that wait for the reports of the clients. Together
/// they hold up to 10 MB of names.
const NOMINATIONS_MAX: usize = 128;

/// Identifies the leader as the origin of a change when leases are recalled.
const ORIGIN: ChangeOrigin = ChangeOrigin {
    session: LEADER_SESSION,
    credential: CredentialId([0; 16]),
    holder: None,
};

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
    Resting { until: Instant },
    Traversing(TreeCursor),
}

/// Whether a client has asked for the layout of a file since its nomination.
#[derive(Clone, Copy, PartialEq, Eq)]
enum NomineeState {
    Unused,
    Opened,
}

type Nominees = Mutex<BTreeMap<InodeId, NomineeState>>;

/// Returns the files and the directories of `expired`.
fn entries_of(expired: &v1::LogExpiry) -> impl Iterator<Item = &v1::LogDentry> {
    expired.files.iter().chain(&expired.directories)
}

/// The expired files and directories that one step has found. They stay in the table of nominees
/// until this value is dropped.
struct Nomination<'a> {
    subvolume: SubvolumeId,
    expired: v1::LogExpiry,
    nominees: &'a Nominees,
}

impl Drop for Nomination<'_> {
    fn drop(&mut self) {
        let mut nominees = self.nominees.lock();
        for entry in entries_of(&self.expired) {
            nominees.remove(&InodeId(entry.ino));
        }
    }
}

/// A nomination whose cache leases have been recalled. No client has had its files in its cache
/// since `recalled_at`.
struct RecalledNomination<'a> {
    nomination: Nomination<'a>,
    recall: RecalledChange<'a>,
    recalled_at: Instant,
}

/// Runs the passes of all subvolumes.
pub(crate) struct FileExpirer {
    term: Arc<LeaderTerm>,
    events: Arc<EventRecorder>,
    reservations: Arc<ReservationManager>,
    sessions: Arc<SessionManager>,
    leases: Arc<LeaseManager>,
    /// Only `tick` takes this lock.
    passes: tokio::sync::Mutex<BTreeMap<SubvolumeId, ExpiryPass>>,
    nominees: Nominees,
    /// Held from the final check that the nominees are unused until their removal is applied.
    /// `withdraw_nomination` waits for it, so no client can open a file between the check and the
    /// removal.
    removal: tokio::sync::Mutex<()>,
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
            nominees: Mutex::default(),
            removal: tokio::sync::Mutex::default(),
            expired_files: AtomicU64::new(0),
        }
    }

    /// Returns the number of files that have expired in this term.
    pub(crate) fn expired_files(&self) -> u64 {
        self.expired_files.load(Ordering::Relaxed)
    }

    /// Returns whether `ino` is about to expire.
    pub(crate) fn is_nominated(&self, ino: InodeId) -> bool {
        self.nominees.lock().contains_key(&ino)
    }

    /// Keeps `ino` from expiring in this pass, because a client may be opening it. Call it before
    /// reading the file's layout. If the removal has been proposed already, waits for it, so that
    /// the client finds the file unlinked.
    pub(crate) async fn withdraw_nomination(&self, ino: InodeId) {
        let _removal = self.removal.lock().await;
        if let Some(state) = self.nominees.lock().get_mut(&ino) {
            *state = NomineeState::Opened;
        }
    }

    /// Advances the passes in turn until none is traversing and no file is waiting. Each step and
    /// each removal is followed by a pause of the same length, which leaves at least half of the
    /// time to clients.
    pub(super) async fn tick(&self) -> Result<(), RpcError> {
        let mut passes = self.passes.lock().await;
        let mut waiting = VecDeque::new();
        loop {
            let policies = self.term.read_local(active_policies);
            passes.retain(|id, pass| policies.get(id) == Some(&pass.expiry));
            let mut is_traversing = false;
            for (id, expiry) in policies {
                let started = Instant::now();
                let state = passes.get(&id).map(|pass| &pass.state);
                if matches!(state, Some(PassState::Resting { until }) if *until > started) {
                    continue;
                }
                // A pass whose step fails is dropped, and starts over.
                let (pass, expired) = self.step(id, expiry, passes.remove(&id)).await?;
                is_traversing |= matches!(pass.state, PassState::Traversing(_));
                passes.insert(id, pass);
                waiting.extend(self.nominate(id, expired).await?);
                sleep(started.elapsed()).await;
                self.remove_reported(&mut waiting).await?;
            }
            if !is_traversing {
                if waiting.is_empty() {
                    return Ok(());
                }
                sleep(self.term.settings().tick).await;
                self.remove_reported(&mut waiting).await?;
            }
        }
    }

    /// Removes the files of the nominations for which every client has reported its open files.
    /// While `NOMINATIONS_MAX` nominations are waiting, waits for further reports.
    async fn remove_reported(
        &self,
        waiting: &mut VecDeque<RecalledNomination<'_>>,
    ) -> Result<(), RpcError> {
        loop {
            let started = Instant::now();
            if let Some(recalled) = waiting.pop_front_if(|first| self.has_all_reports(first)) {
                self.remove(&recalled.nomination).await?;
                recalled.recall.end();
                sleep(started.elapsed()).await;
            } else if waiting.len() >= NOMINATIONS_MAX {
                sleep(self.term.settings().tick).await;
            } else {
                return Ok(());
            }
        }
    }

    /// Continues the pass of a subvolume or begins one. Returns the expired entries that the step
    /// has found.
    async fn step(
        &self,
        subvolume: SubvolumeId,
        expiry: Expiry,
        pass: Option<ExpiryPass>,
    ) -> Result<(ExpiryPass, v1::LogExpiry), RpcError> {
        let scanner = self.scanner(subvolume);
        let cursor = match pass.map(|pass| pass.state) {
            Some(PassState::Traversing(cursor)) => Some(cursor),
            Some(PassState::Resting { .. }) | None => scanner.first_position(),
        };
        let now_ns = self.term.now_ns();
        let (expired, cursor) = match cursor {
            Some(cursor) => run_scan(move || scanner.find_expired(cursor, expiry, now_ns)).await?,
            None => (v1::LogExpiry::default(), None),
        };
        let state = match cursor {
            Some(cursor) => PassState::Traversing(cursor),
            None => PassState::Resting {
                until: Instant::now() + aging_interval(expiry.after_s().unwrap_or(0)),
            },
        };
        Ok((ExpiryPass { expiry, state }, expired))
    }

    fn scanner(&self, subvolume: SubvolumeId) -> ExpiryScanner {
        let metadata = self.term.snapshot();
        ExpiryScanner {
            pins: self.sessions.pin_snapshot(&metadata),
            metadata,
            subvolume,
        }
    }

    /// Makes the entries of `expired` nominees, and recalls them. Returns `None` if there are none.
    async fn nominate(
        &self,
        subvolume: SubvolumeId,
        mut expired: v1::LogExpiry,
    ) -> Result<Option<RecalledNomination<'_>>, RpcError> {
        {
            // A file may be nominated already, under another hard link or by the previous pass.
            // Nominating it again would reset its state, and forget that it has been opened.
            let mut nominees = self.nominees.lock();
            for entries in [&mut expired.files, &mut expired.directories] {
                entries.retain(|entry| !nominees.contains_key(&InodeId(entry.ino)));
            }
            nominees.extend(
                entries_of(&expired).map(|entry| (InodeId(entry.ino), NomineeState::Unused)),
            );
        }
        if entries_of(&expired).next().is_none() {
            return Ok(None);
        }
        let footprint = Footprint::of_nominees(entries_of(&expired));
        let nomination = Nomination {
            subvolume,
            expired,
            nominees: &self.nominees,
        };
        let recall = self.leases.recall(ORIGIN, &footprint).await?;
        Ok(Some(RecalledNomination {
            nomination,
            recall,
            recalled_at: Instant::now(),
        }))
    }

    /// Whether every client has reported its open files since the recall.
    fn has_all_reports(&self, recalled: &RecalledNomination<'_>) -> bool {
        let waited = recalled.recalled_at.elapsed();
        let pins = self.sessions.pin_snapshot(&self.term.snapshot());
        pins.is_complete() && pins.oldest_report_age() + TRANSIT_MAX < waited
    }

    /// Removes the nominated files and directories that are unused.
    async fn remove(&self, nomination: &Nomination<'_>) -> Result<(), RpcError> {
        let id = nomination.subvolume;
        let scanner = self.scanner(id);
        // Safe mode may have begun since the nomination.
        if active_policy(&scanner.metadata, id).is_none() {
            return Ok(());
        }
        let mut removals = nomination.expired.clone();
        // Since the nomination, a credential may have been issued that is confined to one of the
        // directories.
        let mut removals = run_scan(move || {
            removals
                .directories
                .retain(|dir| !scanner.must_stay(InodeId(dir.ino)));
            removals
        })
        .await?;
        let footprint = Footprint::of_expiry(&removals);
        let locks = self.reservations.lock_names(&footprint).await?;
        let recalled = self.leases.recall(ORIGIN, &footprint).await?;
        let removal = self.removal.lock().await;
        let pins = self.sessions.pin_snapshot(&self.term.snapshot());
        let is_unused = |entry: &v1::LogDentry| {
            let ino = InodeId(entry.ino);
            !pins.is_pinned(Pin::Inode(ino))
                && self.nominees.lock().get(&ino) != Some(&NomineeState::Opened)
        };
        removals.files.retain(is_unused);
        removals.directories.retain(is_unused);
        let outcome = locks.propose_expiry(removals).await?;
        drop(removal);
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

fn active_policies(metadata: &MetaState) -> BTreeMap<SubvolumeId, Expiry> {
    let subvolumes = metadata.namespace().subvolumes().iter();
    subvolumes
        .filter_map(|subvolume| Some((subvolume.id, active_policy(metadata, subvolume.id)?)))
        .collect()
}

/// Returns the expiry setting of a subvolume if its files may expire now. Among other cases, no
/// file expires while garbage collection is suspended: in safe mode, and after a restore of the
/// metadata, which lacks the latest changes and so makes files look older than they are.
fn active_policy(metadata: &MetaState, id: SubvolumeId) -> Option<Expiry> {
    let namespace = metadata.namespace();
    let subvolume = namespace.subvolume(id)?;
    let expiry = namespace.subvolumes().policy_of(id).expiry?;
    let is_active = expiry.after_s().is_some()
        && metadata.chunks().may_collect_garbage()
        && !subvolume.is_converting()
        && !namespace.subvolumes().is_expiry_suspended(id)
        && namespace
            .subvolumes()
            .lineage(id)
            .all(|outer| namespace.mirror_target(outer).is_none());
    is_active.then_some(expiry)
}

/// Finds what to remove from a subvolume. It reads from the disk, so it must run on a blocking
/// thread.
struct ExpiryScanner {
    metadata: MetaState,
    pins: PinSnapshot,
    subvolume: SubvolumeId,
}

impl ExpiryScanner {
    /// Returns the position at which a pass starts; `None` if the subvolume has been deleted.
    fn first_position(&self) -> Option<TreeCursor> {
        let subvolume = self.metadata.namespace().subvolume(self.subvolume)?;
        Some(TreeCursor::new(subvolume.root))
    }

    /// Returns the entries that one step finds, and the position of the next step unless the pass
    /// has ended.
    fn find_expired(
        &self,
        mut cursor: TreeCursor,
        expiry: Expiry,
        now_ns: i64,
    ) -> (v1::LogExpiry, Option<TreeCursor>) {
        let namespace = self.metadata.namespace();
        // A nested subvolume has a pass of its own.
        let should_enter =
            |dir: &DirEntry| is_subject_to_expiry(dir) && dir.attr.subvolume == self.subvolume;
        let mut expired = v1::LogExpiry::default();
        let mut visited = 0;
        let mut has_ended = false;
        while visited < STEP_ENTRIES && expired.files.len() + expired.directories.len() < STEP_FILES
        {
            let Some((dir, entries)) = cursor.next_page(&self.metadata, should_enter) else {
                has_ended = true;
                break;
            };
            visited += 1 + entries.len();
            for entry in entries {
                let ino = entry.attr.ino;
                let list = match entry.attr.kind {
                    FileKind::File
                        if !self.pins.is_pinned(Pin::Inode(ino))
                            && namespace.has_expired(ino, expiry, now_ns) =>
                    {
                        &mut expired.files
                    }
                    FileKind::Directory
                        if should_enter(&entry)
                            && namespace.has_directory_expired(ino, now_ns)
                            && !self.must_stay(ino) =>
                    {
                        &mut expired.directories
                    }
                    _ => continue,
                };
                list.push(v1::LogDentry {
                    parent: dir.0,
                    name: entry.name.into(),
                    ino: ino.0,
                });
            }
        }
        (expired, (!has_ended).then_some(cursor))
    }

    /// Whether `dir` is the root of a mount, or of the subtree to which a credential is confined.
    /// Such a directory must not expire, because its users have no access to its parent and could
    /// not create it again.
    fn must_stay(&self, dir: InodeId) -> bool {
        let namespace = self.metadata.namespace();
        let security = self.metadata.cluster().security();
        let path = namespace.path_of(dir).unwrap_or_default();
        let credentials = security.credentials().map(|record| &record.credential);
        let mut credentials = credentials.chain(security.access_keys().map(|key| &key.credential));
        self.pins.is_pinned(Pin::Inode(dir))
            || credentials.any(|credential| credential.scope.path.as_str().as_bytes() == &path[..])
    }
}
