//! The replicated state and command dispatch.
//!
//! Persistent maps make `clone` O(1), so a snapshot can be written from a clone while new entries
//! are applied. Derived maps (marked "index") are not stored in snapshots; `check` verifies them.

use std::sync::Arc;

use dfs_common::{
    Attr, ChunkId, ClusterId, ErrorCode, FileId, FileKind, InodeId, NodeId, SessionId, Uuid,
};
use imbl::{OrdMap, OrdSet};

use crate::{
    RefcountUnderflow,
    chunks::{
        reclassify::Reclassification,
        redundancy_stats::{ChunkTotals, NodeDependency, NodeRisk},
        replication::EarlierQuorum,
    },
    cluster::{
        event::{EventKind, EventLog},
        rebalance::RebalanceState,
        restore::RestoreInfo,
    },
    command::{
        ApplyResult, ClusterSettings, Command, CommandBatch, CommandReply, FsOp, RepairLimits,
    },
    content::{
        chunk_map::{BLOCK_SLOTS, RefCountedBlock},
        trash::TrashCursor,
        version::{FullCommit, IncrementalCommit},
    },
    error::ApplyError,
    namespace::{dentry::EntryName, invalidation::Invalidation},
    record::{
        ChunkRecord, ClusterCounters, FileVersion, Inode, InodeKind, PendingDeleteStats,
        SessionRecord, Shared, StorageNode, TrashEntry, TrashOrigin, UncommittedInode, WriteLease,
    },
};

/// Sessions cache errors, and a rejected name can be as long as a request, so errors keep only this
/// many bytes of it.
const ERROR_NAME_MAX: usize = 1024;

/// The replicated metadata state. Cloning is O(1).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MetaState {
    /// See [`MetaState::version`].
    pub(crate) feature_version: u32,
    pub(crate) cluster_id: Option<ClusterId>,
    pub(crate) settings: ClusterSettings,
    pub(crate) repair_limits: RepairLimits,
    pub(crate) next_ino: u64,
    pub(crate) next_session: u64,
    pub(crate) next_node: u32,

    pub(crate) inodes: OrdMap<InodeId, Shared<Inode>>,
    pub(crate) dentries: OrdMap<(InodeId, EntryName), InodeId>,
    /// Index of `dentries`: inode, directory and name of inodes with several committed names.
    pub(crate) links: OrdSet<(InodeId, InodeId, EntryName)>,
    pub(crate) uncommitted: OrdMap<InodeId, UncommittedInode>,
    /// Index of `unpublished` by name.
    pub(crate) reservations: OrdMap<(InodeId, EntryName, SessionId), InodeId>,

    pub(crate) versions: OrdMap<FileId, Shared<FileVersion>>,
    /// The pages that versions list, by their id.
    pub(crate) blocks: OrdMap<u64, RefCountedBlock>,
    /// Slots of a page: [`BLOCK_SLOTS`]. Tests have smaller pages.
    pub(crate) block_slots: usize,
    /// How long content stays in the trash; 0 if nothing is kept.
    pub(crate) trash_retention_ns: i64,
    /// Versions that can be restored.
    pub(crate) trash: OrdMap<FileId, Arc<TrashEntry>>,
    /// Index of `trash`.
    pub(crate) trash_by_age: OrdSet<(i64, FileId)>,
    /// Index of `trash`.
    pub(crate) trash_by_path: OrdSet<TrashCursor>,
    /// Time of the last backup, seconds since the Unix epoch.
    pub(crate) backup_s: Option<u32>,
    /// Orphans (files that lost their last name while they are being written), with their last
    /// location.
    pub(crate) unlinked_open: OrdMap<InodeId, TrashOrigin>,
    /// When each garbage version was freed.
    pub(crate) garbage: OrdMap<FileId, i64>,
    /// Index of `garbage` by age.
    pub(crate) garbage_by_age: OrdSet<(i64, FileId)>,
    /// Where cluster time was after each leap, and how far it leapt: see `clock_jump`.
    pub(crate) clock_jumps: OrdMap<i64, i64>,
    pub(crate) write_leases: OrdMap<FileId, WriteLease>,
    /// Index of `pending`.
    pub(crate) leases_by_ino: OrdSet<(InodeId, FileId)>,
    /// Index of `pending`.
    pub(crate) leases_by_session: OrdSet<(SessionId, FileId)>,

    /// Contains exactly those chunks that have references.
    pub(crate) chunks: OrdMap<ChunkId, ChunkRecord>,
    /// Index of the replicas of chunks: see `replica_index`.
    pub(crate) chunks_by_node: OrdMap<NodeId, OrdSet<u32>>,
    /// Replicas to be deleted, with their length in bytes, or 0 if it is unknown.
    pub(crate) pending_deletes: OrdMap<(NodeId, ChunkId), u32>,
    /// Index of `doomed`: totals of each node.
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
    pub(crate) sessions_by_client: OrdMap<Uuid, SessionId>,

    /// Index of the chunks with one or two live replicas: what the loss of each node would cost.
    pub(crate) risks: OrdMap<NodeId, NodeRisk>,

    /// Index: for each draining node, its chunks that have too few replicas elsewhere.
    pub(crate) drain_remaining: OrdMap<NodeId, ChunkTotals>,

    /// Index of the chunks with at most two live replicas: what the removal of each node would
    /// cost.
    pub(crate) dependencies: OrdMap<NodeId, NodeDependency>,

    /// Nodes whose replicas are being recounted or forgotten: see `reclassify`.
    pub(crate) reclassifications: OrdMap<NodeId, Reclassification>,
    /// By which number of replicas the chunks count while they are being recounted: see
    /// `replication`.
    pub(crate) replication_change: Option<Reclassification<u32>>,
    pub(crate) earlier_quorum: Option<EarlierQuorum>,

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
        let root = Inode {
            kind: InodeKind::Directory {
                parent: InodeId::ROOT,
                subdirs: 0,
            },
            mode: 0o755,
            uid: 0,
            gid: 0,
            names: 1,
            atime_ns: 0,
            mtime_ns: 0,
            ctime_ns: 0,
            generation: 1,
            xattrs: None,
            place: None,
        };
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
            uncommitted: OrdMap::new(),
            reservations: OrdMap::new(),
            versions: OrdMap::new(),
            blocks: OrdMap::new(),
            block_slots: BLOCK_SLOTS,
            trash_retention_ns: 0,
            trash: OrdMap::new(),
            trash_by_age: OrdSet::new(),
            trash_by_path: OrdSet::new(),
            backup_s: None,
            unlinked_open: OrdMap::new(),
            garbage: OrdMap::new(),
            garbage_by_age: OrdSet::new(),
            clock_jumps: OrdMap::new(),
            write_leases: OrdMap::new(),
            leases_by_ino: OrdSet::new(),
            leases_by_session: OrdSet::new(),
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
            risks: OrdMap::new(),
            drain_remaining: OrdMap::new(),
            dependencies: OrdMap::new(),
            reclassifications: OrdMap::new(),
            replication_change: None,
            earlier_quorum: None,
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
        let set = |command: &Command| match command {
            Command::SetFeatureVersion { version: rules } => Some(*rules),
            _ => None,
        };
        batch
            .commands
            .iter()
            .filter_map(set)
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
            } => self.open_session(now_ns, *client_id, description),
            Command::CloseSession { session } => {
                self.end_session(now_ns, *session);
                Ok(CommandReply::Done)
            }
            Command::ExpireSessions { sessions } => {
                sessions
                    .iter()
                    .for_each(|session| self.end_session(now_ns, *session));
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
                let asked = crate::cluster::node::Registration {
                    uuid: *uuid,
                    name,
                    address,
                    rack,
                    capacity_bytes: *capacity_bytes,
                    incarnation: *incarnation,
                };
                self.register_node(now_ns, &asked)
            }
            Command::DeregisterNode { node, incarnation } => {
                self.deregister_node(now_ns, *node, *incarnation)
            }
            Command::SetNodeHealth { node, health, from } => {
                self.set_node_health(now_ns, *node, *health, *from)
            }
            Command::CommitChunks { acks } => Ok(self.commit_chunks(acks)),
            Command::ReplicasAdded { replicas } => Ok(self.replicas_added(replicas)),
            Command::ReplicasLost { node, chunks } => Ok(self.replicas_lost(*node, chunks)),
            Command::ReleaseVersions { file_ids } => {
                self.check_gc_running()?;
                file_ids.iter().for_each(|id| self.release_version(*id));
                Ok(CommandReply::Done)
            }
            Command::ConfirmDeleted { node, chunks } => Ok(self.confirm_deleted(*node, chunks)),
            Command::DeleteOrphans { node, chunks } => self.delete_orphans(*node, chunks),
            Command::SetTrashRetention { retention_ns } => self.set_trash_retention(*retention_ns),
            Command::DropTrash { file_ids } => Ok(self.drop_trash(file_ids)),
            Command::SetRepairLimits { limits } => self.set_repair_limits(*limits),
            Command::RecordEvents { events: event_list } => {
                for kind in event_list {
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
            Command::SetFeatureVersion { version: rules } => {
                self.feature_version = self.feature_version.max(*rules);
                Ok(CommandReply::Done)
            }
            Command::SetReplication {
                replication,
                write_quorum,
            } => self.set_replication(now_ns, *replication, *write_quorum),
        }
    }

    /// Runs one client operation. It either takes effect completely, or is rejected before it has
    /// changed anything.
    pub(crate) fn run(&mut self, now_ns: i64, session: SessionId, op: &FsOp) -> ApplyResult {
        match op {
            FsOp::Create {
                parent,
                name,
                mode,
                uid,
                gid,
                exclusive,
                file_id,
            } => {
                let new = crate::namespace::entries::NewEntry {
                    parent: *parent,
                    name,
                    mode: *mode,
                    uid: *uid,
                    gid: *gid,
                };
                self.create(now_ns, session, &new, *exclusive, *file_id)
            }
            FsOp::Mkdir {
                parent,
                name,
                mode,
                uid,
                gid,
            } => {
                let new = crate::namespace::entries::NewEntry {
                    parent: *parent,
                    name,
                    mode: *mode,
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
                let new = crate::namespace::entries::NewEntry {
                    parent: *parent,
                    name,
                    mode: 0o777,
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
                uid,
                gid,
                rdev,
                file_id,
            } => {
                let new = crate::namespace::entries::NewEntry {
                    parent: *parent,
                    name,
                    mode: *mode,
                    uid: *uid,
                    gid: *gid,
                };
                self.mknod(now_ns, &new, *kind, *rdev, *file_id)
            }
            FsOp::Link { ino, parent, name } => self.link(now_ns, session, *ino, *parent, name),
            FsOp::Unlink { parent, name } => self.unlink(now_ns, session, *parent, name),
            FsOp::Rmdir { parent, name } => self.rmdir(now_ns, session, *parent, name),
            FsOp::Rename {
                parent,
                name,
                new_parent,
                new_name,
                no_replace,
                exchange,
            } => {
                let from = crate::namespace::rename::DentryKey {
                    parent: *parent,
                    name,
                };
                let to = crate::namespace::rename::DentryKey {
                    parent: *new_parent,
                    name: new_name,
                };
                self.rename(now_ns, session, from, to, *no_replace, *exchange)
            }
            FsOp::SetAttr { ino, attrs: set } => self.set_attr(now_ns, session, *ino, set),
            FsOp::SetXattr {
                ino,
                name,
                value,
                create,
                replace,
            } => self.set_xattr(now_ns, session, *ino, name, value, *create, *replace),
            FsOp::RemoveXattr { ino, name } => self.remove_xattr(now_ns, session, *ino, name),
            FsOp::OpenWrite { ino, file_id } => self.open_write(now_ns, session, *ino, *file_id),
            FsOp::CommitFile {
                file_id,
                size,
                chunks,
                attrs: set,
                release_lease: done,
            } => {
                let content = FullCommit {
                    size: *size,
                    chunks,
                    set,
                };
                self.commit_file(now_ns, session, *file_id, &content, *done)
            }
            FsOp::AbortFile { file_id } => self.abort_file(now_ns, session, *file_id),
            FsOp::Restore {
                file_id,
                parent,
                name,
            } => self.restore(now_ns, *file_id, *parent, name),
            FsOp::AbandonFile { file_id } => self.abandon_file(now_ns, session, *file_id),
            FsOp::CommitChanges {
                file_id,
                base,
                size,
                chunks,
                attrs: set,
                release_lease: done,
            } => {
                let changes = IncrementalCommit {
                    base: *base,
                    size: *size,
                    chunks,
                    set,
                };
                self.commit_changes(now_ns, session, *file_id, &changes, *done)
            }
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
        let sane =
            settings.chunk_size > 0 && (1..=settings.replication).contains(&settings.write_quorum);
        if cluster_id.is_zero() || !sane {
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
            root.atime_ns = now_ns;
            root.mtime_ns = now_ns;
            root.ctime_ns = now_ns;
        }
        Ok(CommandReply::Cluster { cluster_id })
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

    /// The inode, if this session may see it.
    pub(crate) fn visible(
        &self,
        session: Option<SessionId>,
        ino: InodeId,
    ) -> Result<&Inode, ErrorCode> {
        let inode = self.inodes.get(&ino).ok_or(ErrorCode::NotFound)?;
        match self.uncommitted.get(&ino) {
            Some(unpublished) if Some(unpublished.session) != session => Err(ErrorCode::NotFound),
            Some(_) | None => Ok(inode),
        }
    }

    /// The inode, which must be a directory.
    pub(crate) fn directory(&self, ino: InodeId) -> Result<&Inode, ErrorCode> {
        let inode = self.inodes.get(&ino).ok_or(ErrorCode::NotFound)?;
        match inode.kind {
            InodeKind::Directory { .. } => Ok(inode),
            InodeKind::File { .. } | InodeKind::Symlink { .. } | InodeKind::Special { .. } => {
                Err(ErrorCode::NotDirectory)
            }
        }
    }

    /// Attributes of an inode, even if it is uncommitted.
    pub(crate) fn attr(&self, ino: InodeId) -> Option<Attr> {
        self.inodes.get(&ino).map(|inode| self.attr_of(ino, inode))
    }

    pub(crate) fn attr_of(&self, ino: InodeId, inode: &Inode) -> Attr {
        let (kind, size, nlink, rdev, file_id) = match &inode.kind {
            InodeKind::File { version } => {
                let size = version
                    .and_then(|id| self.versions.get(&id))
                    .map_or(0, |version| version.size);
                (FileKind::File, size, inode.names, 0, *version)
            }
            InodeKind::Directory { subdirs, .. } => {
                (FileKind::Directory, 0, subdirs.saturating_add(2), 0, None)
            }
            InodeKind::Symlink { target } => {
                (FileKind::Symlink, target.len() as u64, inode.names, 0, None)
            }
            InodeKind::Special { kind, rdev } => (*kind, 0, inode.names, *rdev, None),
        };
        Attr {
            ino,
            kind,
            mode: inode.mode,
            uid: inode.uid,
            gid: inode.gid,
            size,
            nlink,
            atime_ns: inode.atime_ns,
            mtime_ns: inode.mtime_ns,
            ctime_ns: inode.ctime_ns,
            rdev,
            generation: inode.generation,
            file_id,
        }
    }

    pub(crate) fn mutated(&self, ino: InodeId) -> CommandReply {
        CommandReply::Mutated {
            attr: self.attr(ino),
            file_id: None,
            existed: false,
        }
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
