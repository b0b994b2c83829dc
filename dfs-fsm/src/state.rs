//! The replicated state and command dispatch.
//!
//! Persistent maps make `clone` O(1), so a snapshot can be written from a clone while new entries
//! are applied. Derived maps (marked "index") are not stored in snapshots; `check` verifies them.

use std::sync::Arc;

use dfs_common::{
    Attr, ChunkId, ClusterId, ErrorCode, InodeId, NodeId, SessionId, Timestamp, Uuid,
    name::NAME_MAX,
};
use imbl::{OrdMap, OrdSet};

use crate::{
    COMMIT_COPY_EXTENTS_MAX, RECLASSIFY_STEP, RefcountUnderflow,
    chunks::{
        reclassify::Reclassification,
        redundancy_stats::{ChunkTotals, NodeDependency, NodeRisk},
    },
    cluster::{
        event::{EventKind, EventLog},
        node::Registration,
        rebalance::RebalanceState,
        restore::RestoreInfo,
        security::SecurityState,
    },
    command::{
        ApplyResult, ClusterSettings, Command, CommandBatch, CommandReply, FsOp, RepairLimits,
    },
    content::{inode_lease::InodePool, trash::TrashCursor},
    error::ApplyError,
    namespace::{
        attr::XattrMode,
        dentry::EntryName,
        entries::NewEntry,
        invalidation::Invalidation,
        rename::{DentryKey, RenameMode},
    },
    record::{
        ChunkRecord, ClusterCounters, FileContent, GarbageEntry, Inode, InodeKind,
        PendingDeleteStats, SessionRecord, Shared, StorageNode, TrashEntry,
    },
};

/// Sessions cache errors, and a rejected name can be as long as a request, so errors keep only this
/// many bytes of it.
const ERROR_NAME_MAX: usize = NAME_MAX + 1;

/// Bounds on the work of one command. They are the same on all nodes; tests use smaller ones.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct WorkLimits {
    /// See [`RECLASSIFY_STEP`].
    pub(crate) reclassify_step: usize,
    /// See [`COMMIT_COPY_EXTENTS_MAX`].
    pub(crate) commit_copy_extents: u64,
}

/// The replicated metadata state. Cloning is O(1).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MetaState {
    pub(crate) limits: WorkLimits,
    /// See [`MetaState::feature_version`].
    pub(crate) feature_version: u32,
    pub(crate) cluster_id: Option<ClusterId>,
    pub(crate) settings: ClusterSettings,
    pub(crate) repair_limits: RepairLimits,
    pub(crate) next_ino: u64,
    pub(crate) next_session: u64,
    pub(crate) next_node: u32,

    pub(crate) inodes: OrdMap<InodeId, Shared<Inode>>,
    pub(crate) dentries: OrdMap<(InodeId, EntryName), InodeId>,
    /// Index of `dentries`: inode, directory and name of inodes with several names.
    pub(crate) links: OrdSet<(InodeId, InodeId, EntryName)>,

    /// How long content stays in the trash; 0 if nothing is kept.
    pub(crate) trash_retention_ns: i64,
    /// Unlinked files that can be restored.
    pub(crate) trash: OrdMap<InodeId, Arc<TrashEntry>>,
    /// Index of `trash`.
    pub(crate) trash_by_age: OrdSet<(i64, InodeId)>,
    /// Index of `trash`.
    pub(crate) trash_by_path: OrdSet<TrashCursor>,
    /// Time of the last backup, seconds since the Unix epoch.
    pub(crate) backup_s: Option<u32>,
    /// The other unlinked files.
    pub(crate) garbage: OrdMap<InodeId, GarbageEntry>,
    /// Index of `garbage` by age.
    pub(crate) garbage_by_age: OrdSet<(i64, InodeId)>,
    /// The cluster time after each clock jump, and the length of the jump: see `clock_jump`.
    pub(crate) clock_jumps: OrdMap<i64, i64>,

    /// Contains exactly those chunks that have references.
    pub(crate) chunks: OrdMap<ChunkId, ChunkRecord>,
    /// Index of the replicas of chunks: see `replica_index`.
    pub(crate) chunks_by_node: OrdMap<NodeId, OrdSet<u32>>,
    /// Replicas to be deleted, with their length in bytes, or 0 if it is unknown.
    pub(crate) pending_deletes: OrdMap<(NodeId, ChunkId), u32>,
    /// Index of `pending_deletes`: totals of each node.
    pub(crate) pending_delete_stats: OrdMap<NodeId, PendingDeleteStats>,
    /// Index: chunks of files, trash and garbage with fewer replicas than the replication factor,
    /// not counting those on draining nodes. The key starts with the number of live replicas.
    pub(crate) under_replicated: OrdSet<(u32, ChunkId)>,
    /// Index: chunks of files, trash and garbage with more replicas than the replication factor,
    /// not counting those on draining nodes.
    pub(crate) over_replicated: OrdSet<ChunkId>,

    pub(crate) nodes: OrdMap<NodeId, Arc<StorageNode>>,
    /// Index of `nodes`.
    pub(crate) nodes_by_uuid: OrdMap<Uuid, NodeId>,

    pub(crate) sessions: OrdMap<SessionId, Arc<SessionRecord>>,
    /// Index of `sessions`.
    pub(crate) sessions_by_client: OrdMap<(dfs_common::CredentialId, Uuid), SessionId>,
    /// The inode numbers of the restricted credentials: see `inode_lease`.
    pub(crate) inode_pools: OrdMap<dfs_common::CredentialId, InodePool>,

    /// Index of the chunks with one or two live replicas: what the loss of each node would cost.
    pub(crate) risks: OrdMap<NodeId, NodeRisk>,

    /// Index: for each draining node, its chunks that have too few replicas elsewhere.
    pub(crate) drain_remaining: OrdMap<NodeId, ChunkTotals>,

    /// Index of the chunks with at most two live replicas: what the removal of each node would
    /// cost.
    pub(crate) dependencies: OrdMap<NodeId, NodeDependency>,

    /// Nodes whose replicas are being reclassified or dropped: see `reclassify`.
    pub(crate) reclassifications: OrdMap<NodeId, Reclassification>,
    /// The effective replication factors while chunks are being reclassified: see `replication`.
    pub(crate) replication_change: Option<Reclassification<u32>>,

    pub(crate) security: SecurityState,

    pub(crate) events: EventLog,

    /// The running rebalance, or the last one.
    pub(crate) rebalance: RebalanceState,

    /// Set after a restore or rescue. Orphan chunks are not deleted until an administrator finishes
    /// it.
    pub(crate) restored: Option<RestoreInfo>,
    /// Set by the first reference count underflow; see `refcount`.
    pub(crate) gc_halt: Option<RefcountUnderflow>,

    /// Derived stats, except for those that are just the length of a map.
    pub(crate) counters: ClusterCounters,

    /// Changes made by the command that is being applied. Empty between commands, and so not part
    /// of the state.
    pub(crate) changes: Vec<Invalidation>,
}

impl Default for MetaState {
    /// An empty root directory, in a cluster without an id.
    fn default() -> Self {
        let kind = InodeKind::Directory {
            parent: InodeId::ROOT,
            subdirs: 0,
        };
        let root = Inode::new(kind, 0o755, 0, 0, Timestamp::default());
        Self {
            inodes: OrdMap::unit(InodeId::ROOT, Shared::new(root)),
            ..Self::empty()
        }
    }
}

impl MetaState {
    /// A state without even a root directory, into which a snapshot is read.
    pub(crate) fn empty() -> Self {
        Self {
            limits: WorkLimits {
                reclassify_step: RECLASSIFY_STEP,
                commit_copy_extents: COMMIT_COPY_EXTENTS_MAX,
            },
            feature_version: 1,
            cluster_id: None,
            settings: ClusterSettings::default(),
            repair_limits: RepairLimits::default(),
            next_ino: InodeId::ROOT.0 + 1,
            next_session: 1,
            next_node: 1,
            inodes: OrdMap::new(),
            dentries: OrdMap::new(),
            links: OrdSet::new(),
            trash_retention_ns: 0,
            trash: OrdMap::new(),
            trash_by_age: OrdSet::new(),
            trash_by_path: OrdSet::new(),
            backup_s: None,
            garbage: OrdMap::new(),
            garbage_by_age: OrdSet::new(),
            clock_jumps: OrdMap::new(),
            chunks: OrdMap::new(),
            chunks_by_node: OrdMap::new(),
            pending_deletes: OrdMap::new(),
            pending_delete_stats: OrdMap::new(),
            under_replicated: OrdSet::new(),
            over_replicated: OrdSet::new(),
            nodes: OrdMap::new(),
            nodes_by_uuid: OrdMap::new(),
            sessions: OrdMap::new(),
            sessions_by_client: OrdMap::new(),
            inode_pools: OrdMap::new(),
            risks: OrdMap::new(),
            drain_remaining: OrdMap::new(),
            dependencies: OrdMap::new(),
            reclassifications: OrdMap::new(),
            replication_change: None,
            security: SecurityState::default(),
            events: EventLog::default(),
            rebalance: RebalanceState::default(),
            restored: None,
            gc_halt: None,
            counters: ClusterCounters::default(),
            changes: Vec::new(),
        }
    }

    /// Returns the active feature version, which never decreases. See
    /// [`Command::SetFeatureVersion`].
    #[must_use]
    pub fn feature_version(&self) -> u32 {
        self.feature_version
    }

    /// Returns the feature version that will be active after `batch`.
    #[must_use]
    pub fn feature_version_after(&self, batch: &CommandBatch) -> u32 {
        batch
            .commands
            .iter()
            .filter_map(|command| match command {
                Command::SetFeatureVersion { version } => Some(*version),
                _ => None,
            })
            .fold(self.feature_version, u32::max)
    }

    /// Applies the commands in order and returns the outcome of each. A rejected command changes
    /// nothing.
    pub fn apply(&mut self, batch: &CommandBatch) -> Vec<ApplyResult> {
        self.apply_with_changes(batch, |_, _| {})
    }

    /// Like [`MetaState::apply`], but also calls `on_change` for each change of something that
    /// clients cache, with the session that made it.
    pub fn apply_with_changes(
        &mut self,
        batch: &CommandBatch,
        mut on_change: impl FnMut(Option<SessionId>, Invalidation),
    ) -> Vec<ApplyResult> {
        let mut outcomes = Vec::with_capacity(batch.commands.len());
        for command in &batch.commands {
            let was_halted = self.gc_halt.is_some();
            outcomes.push(self.apply_one(batch.now_ns, command));
            if !was_halted && let Some(cause) = self.gc_halt {
                let reason = cause.to_string();
                self.event(batch.now_ns, EventKind::GcHalted { reason });
            }
            let session = match command {
                Command::Mutate { session, .. } => Some(*session),
                _ => None,
            };
            self.changes
                .drain(..)
                .for_each(|change| on_change(session, change));
        }
        outcomes
    }

    fn apply_one(&mut self, now_ns: i64, command: &Command) -> ApplyResult {
        match command {
            Command::InitCluster {
                cluster_id,
                settings,
            } => self.init_cluster(now_ns, *cluster_id, *settings),
            Command::OpenSession {
                client_id,
                description,
                credential,
            } => self.open_session(now_ns, *client_id, description, credential),
            Command::CloseSession { session } => {
                self.end_session(*session);
                Ok(CommandReply::Done)
            }
            Command::ExpireSessions { sessions } => {
                sessions
                    .iter()
                    .for_each(|session| self.end_session(*session));
                Ok(CommandReply::Done)
            }
            Command::Mutate {
                session,
                seq,
                acked,
                op,
            } => self.mutate(now_ns, *session, *seq, *acked, op),
            Command::RegisterNode {
                uuid,
                name,
                address,
                rack,
                capacity_bytes,
                incarnation,
            } => {
                let registration = Registration {
                    uuid: *uuid,
                    name,
                    address,
                    rack,
                    capacity_bytes: *capacity_bytes,
                    incarnation: *incarnation,
                };
                self.register_node(now_ns, &registration)
            }
            Command::DeregisterNode { node, incarnation } => {
                self.deregister_node(now_ns, *node, *incarnation)
            }
            Command::SetNodeHealth { node, health, from } => {
                self.set_node_health(now_ns, *node, *health, *from)
            }
            Command::ReplicasAdded { replicas } => Ok(self.replicas_added(replicas)),
            Command::ReplicasLost { node, chunks } => Ok(self.replicas_lost(*node, chunks)),
            Command::ReleaseInodes { inodes } => self.release_inodes(inodes),
            Command::Compact {
                ino,
                chunk,
                sources,
            } => self.compact(*ino, chunk, sources),
            Command::ConfirmDeleted { node, chunks } => Ok(self.confirm_deleted(*node, chunks)),
            Command::DeleteOrphans { node, chunks } => self.delete_orphans(*node, chunks),
            Command::SetTrashRetention { retention_ns } => self.set_trash_retention(*retention_ns),
            Command::DropTrash { ids } => Ok(self.drop_trash(ids)),
            Command::SetRepairLimits { limits } => self.set_repair_limits(*limits),
            Command::RecordEvents { events } => {
                for kind in events {
                    self.record_rebalance_progress(kind);
                    self.event(now_ns, kind.clone());
                }
                Ok(CommandReply::Done)
            }
            Command::FinishRestore => self.finish_restore(),
            Command::Rebalance { change } => Ok(self.change_rebalance(now_ns, change)),
            Command::Administer { node, action } => self.administer(now_ns, *node, *action),
            Command::Reclassify => Ok(self.continue_reclassification(now_ns)),
            Command::NoteBackup => Ok(self.note_backup(now_ns)),
            Command::SetFeatureVersion { version } => {
                self.feature_version = self.feature_version.max(*version);
                Ok(CommandReply::Done)
            }
            Command::SetReplication {
                replication,
                write_quorum,
            } => self.set_replication(now_ns, *replication, *write_quorum),
            Command::Security(change) => self.change_security(now_ns, change),
        }
    }

    /// Runs one client operation. It either takes effect completely, or is rejected before it has
    /// changed anything.
    pub(crate) fn run(&mut self, now_ns: i64, session: SessionId, op: &FsOp) -> ApplyResult {
        match op {
            FsOp::LeaseInodes { count } => self.lease_inodes(now_ns, session, *count),
            FsOp::Commit { files } => self.commit_files(now_ns, session, files),
            FsOp::Mkdir {
                parent,
                name,
                mode,
                umask,
                uid,
                gid,
            } => {
                let new = NewEntry {
                    parent: *parent,
                    name,
                    mode: *mode,
                    umask: *umask,
                    uid: *uid,
                    gid: *gid,
                };
                self.mkdir(now_ns, &new)
            }
            FsOp::Symlink {
                parent,
                name,
                target,
                uid,
                gid,
            } => {
                let new = NewEntry {
                    parent: *parent,
                    name,
                    mode: 0o777,
                    umask: 0,
                    uid: *uid,
                    gid: *gid,
                };
                self.symlink(now_ns, &new, target)
            }
            FsOp::Mknod {
                parent,
                name,
                kind,
                mode,
                umask,
                uid,
                gid,
                rdev,
            } => {
                let new = NewEntry {
                    parent: *parent,
                    name,
                    mode: *mode,
                    umask: *umask,
                    uid: *uid,
                    gid: *gid,
                };
                self.mknod(now_ns, &new, *kind, *rdev)
            }
            FsOp::Link { ino, parent, name } => self.link(now_ns, *ino, *parent, name),
            FsOp::Unlink { parent, name } => self.unlink(now_ns, *parent, name),
            FsOp::Rmdir { parent, name } => self.rmdir(now_ns, *parent, name),
            FsOp::Rename {
                parent,
                name,
                new_parent,
                new_name,
                no_replace,
                exchange,
            } => {
                let from = DentryKey {
                    parent: *parent,
                    name,
                };
                let to = DentryKey {
                    parent: *new_parent,
                    name: new_name,
                };
                let mode = match (no_replace, exchange) {
                    (false, false) => RenameMode::Replace,
                    (true, false) => RenameMode::NoReplace,
                    (false, true) => RenameMode::Exchange,
                    (true, true) => return Err(from.error(ErrorCode::InvalidArgument)),
                };
                self.rename(now_ns, from, to, mode)
            }
            FsOp::SetAttr { ino, attrs } => self.set_attr(now_ns, *ino, attrs),
            FsOp::SetXattr {
                ino,
                name,
                value,
                create,
                replace,
            } => {
                let mode = match (create, replace) {
                    (false, false) => XattrMode::Set,
                    (true, false) => XattrMode::Create,
                    (false, true) => XattrMode::Replace,
                    (true, true) => {
                        return Err(Self::inode_error(ErrorCode::InvalidArgument, *ino));
                    }
                };
                self.set_xattr(now_ns, *ino, name, value, mode)
            }
            FsOp::RemoveXattr { ino, name } => self.remove_xattr(now_ns, *ino, name),
            FsOp::Restore { id, parent, name } => self.restore(now_ns, *id, *parent, name),
        }
    }

    fn init_cluster(
        &mut self,
        now_ns: i64,
        cluster_id: ClusterId,
        settings: ClusterSettings,
    ) -> ApplyResult {
        if let Some(cluster_id) = self.cluster_id {
            return Ok(CommandReply::Cluster { cluster_id });
        }
        let is_valid =
            settings.chunk_size > 0 && (1..=settings.replication).contains(&settings.write_quorum);
        if cluster_id.is_zero() || !is_valid {
            return Err(ApplyError::InvalidClusterSettings { settings });
        }
        self.cluster_id = Some(cluster_id);
        self.settings = settings;
        let ClusterSettings {
            chunk_size,
            replication,
            write_quorum,
        } = settings;
        self.event(
            now_ns,
            EventKind::ClusterCreated {
                replication,
                write_quorum,
                chunk_size,
            },
        );
        if let Some(root) = self.inode_mut(InodeId::ROOT) {
            let now = Timestamp::from_ns(now_ns).into();
            root.atime = now;
            root.mtime = now;
            root.ctime = now;
            root.btime = now;
        }
        Ok(CommandReply::Cluster { cluster_id })
    }

    /// Returns the first of `count` consecutive unused inode numbers.
    pub(crate) fn allocate_inodes(&mut self, count: u32) -> InodeId {
        let first = InodeId(self.next_ino);
        self.next_ino += u64::from(count);
        first
    }

    pub(crate) fn inode_mut(&mut self, ino: InodeId) -> Option<&mut Inode> {
        self.inodes.get_mut(&ino).map(Shared::make_mut)
    }

    /// Applies `change` to an inode and increases its generation. Does nothing if the inode does
    /// not exist.
    pub(crate) fn touch(&mut self, ino: InodeId, change: impl FnOnce(&mut Inode)) {
        if let Some(inode) = self.inode_mut(ino) {
            change(inode);
            inode.generation += 1;
            self.inode_changed(ino);
        }
    }

    /// The inode, which must exist.
    pub(crate) fn inode(&self, ino: InodeId) -> Result<&Inode, ApplyError> {
        match self.inodes.get(&ino) {
            Some(inode) => Ok(inode),
            None => Err(Self::inode_error(ErrorCode::NotFound, ino)),
        }
    }

    /// The inode, which must be a directory.
    pub(crate) fn directory(&self, ino: InodeId) -> Result<&Inode, ErrorCode> {
        let inode = self.inodes.get(&ino).ok_or(ErrorCode::NotFound)?;
        match inode.kind {
            InodeKind::Directory { .. } => Ok(inode),
            InodeKind::File(_) | InodeKind::Symlink { .. } | InodeKind::Special { .. } => {
                Err(ErrorCode::NotDirectory)
            }
        }
    }

    /// The content of the inode, which must be a regular file.
    pub(crate) fn file(&self, ino: InodeId) -> Result<&FileContent, ErrorCode> {
        match &self.inodes.get(&ino).ok_or(ErrorCode::NotFound)?.kind {
            InodeKind::File(content) => Ok(content),
            InodeKind::Directory { .. } => Err(ErrorCode::IsDirectory),
            InodeKind::Symlink { .. } | InodeKind::Special { .. } => {
                Err(ErrorCode::InvalidArgument)
            }
        }
    }

    pub(crate) fn attr(&self, ino: InodeId) -> Result<Attr, ApplyError> {
        Ok(self.inode(ino)?.attr(ino))
    }

    /// The reply to an operation that has changed `ino`.
    pub(crate) fn mutated(&self, ino: InodeId) -> ApplyResult {
        Ok(CommandReply::Mutated {
            attr: self.attr(ino)?,
            replaced: None,
        })
    }

    /// An error that names an inode.
    pub(crate) fn inode_error(code: ErrorCode, ino: InodeId) -> ApplyError {
        ApplyError::Inode { ino, code }
    }

    /// An error that names an entry of a directory.
    pub(crate) fn name_error(code: ErrorCode, parent: InodeId, name: &[u8]) -> ApplyError {
        ApplyError::Entry {
            parent,
            name: name[..name.len().min(ERROR_NAME_MAX)].to_vec(),
            code,
        }
    }
}
