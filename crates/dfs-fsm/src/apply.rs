//! Dispatches commands to the operations, enforces their work budget, and estimates their cost.
//!
//! The *work budget* is the number of table records that one command may read and write. The tables
//! count every access, so no operation has to. A command that exceeds its budget is interrupted
//! wherever it is, and rolled back.
//!
//! A *batch* here is the list of commands in one Raft log entry. `Op::Batch` is something else: one
//! client operation that carries changes from the client's write-behind queue.

use std::{borrow::Cow, collections::BTreeMap, sync::Arc};

use dfs_proto::{
    convert::{security::credential_id, sha256},
    v1::{
        self, change_mirror_request::Change as MirrorChange, edit::Kind as EditKind,
        log_subvolume::Change as SubvolumeChange, mutate_request::Op,
    },
};
use dfs_types::{CredentialId, InodeId, NodeId, SessionId, SubvolumeId, erasure::ErasureScheme};

use crate::{
    command::{
        ApplyResult, Command, CommandBatch, CommandReply,
        validation::{known, required, uuid},
    },
    components::SecurityState,
    core_state::CoreState,
    error::{ApplyError, SecurityError},
    invalidation::Invalidation,
    kv::catch_overrun,
    operations::{
        admin, attr, backup, batch, chunks, cluster, commit, compact, entries, erasure, expiry,
        garbage, mirror, mirror_target, node, references, rename, restore, safe_mode,
        subvolume_command, trash,
    },
    query::{
        access::{AccessChecker, ReachCache},
        dentry, extent, inode, replication,
    },
    records::{EventKind, SavedPosition},
    update::{claim, cloned_files},
};

/// The number of records that a batch can change in a few milliseconds.
const INEXPENSIVE_RECORDS_MAX: u64 = 500;

/// Once the mutations of one credential have accessed more than 1/N of a command's budget within
/// one batch, that credential's remaining mutations in the batch fail with a retryable error. One
/// credential can thus delay the others by little more than the time of one command.
const BATCH_SHARE_DIVISOR: u64 = 4;

pub(crate) fn apply_batch(
    state: &mut CoreState,
    batch: &CommandBatch,
    mut on_change: impl FnMut(Option<SessionId>, Invalidation),
) -> Vec<ApplyResult> {
    state.backups_mut().advance_generation(batch.now_ns);
    let share = state.limits().command_records / BATCH_SHARE_DIVISOR;
    let mut work: BTreeMap<CredentialId, u64> = BTreeMap::new();
    let mut outcomes = Vec::with_capacity(batch.commands.len());
    let mut runner = BatchRunner::begin(state, batch.now_ns);
    for command in &batch.commands {
        let session = match command {
            Command::Mutate(request) => Some(SessionId(request.session_id)),
            _ => None,
        };
        let record = session.and_then(|session| state.cluster().session(session));
        let credential_work = record.map(|record| work.entry(record.credential.id).or_default());
        if credential_work.as_ref().is_some_and(|used| **used > share) {
            outcomes.push(Err(ApplyError::CredentialBusy));
            continue;
        }
        let (outcome, records) = runner.run(state, command);
        outcomes.push(outcome);
        if let Some(used) = credential_work {
            *used += records;
        }
        for invalidation in state.drain_invalidations() {
            on_change(session, invalidation);
        }
    }
    runner.end(state);
    outcomes
}

/// Runs the commands of one batch, and rolls back those that are aborted.
///
/// A savepoint is a clone of the state, which shares the tree nodes of its persistent maps. The
/// first change after a savepoint has to copy the shared nodes, so a savepoint for each command
/// would be slow. The runner therefore takes one savepoint for the batch. To roll a command back,
/// it returns to the savepoint and runs the earlier commands again. It then takes a new savepoint,
/// so no command runs more than twice.
struct BatchRunner<'a> {
    now_ns: i64,
    savepoint: CoreState,
    since_savepoint: Vec<&'a Command>,
}

impl<'a> BatchRunner<'a> {
    fn begin(state: &mut CoreState, now_ns: i64) -> Self {
        // Tombstones in the pending layer of the tables count towards the work of a scan. All
        // metadata nodes must count the same work, so each starts the batch with that layer empty.
        state.tables_mut().merge_pending();
        state.tables_mut().begin_batch();
        Self {
            now_ns,
            savepoint: state.clone(),
            since_savepoint: Vec::new(),
        }
    }

    /// Returns the outcome of a command, and the number of records that it has accessed.
    fn run(&mut self, state: &mut CoreState, command: &'a Command) -> (ApplyResult, u64) {
        let attempted = attempt(state, self.now_ns, command);
        let records = state.tables().work();
        let reason = match attempted {
            Attempt::Completed(outcome) => {
                self.since_savepoint.push(command);
                return (outcome, records);
            }
            Attempt::Aborted(reason) => reason,
        };
        state.clone_from(&self.savepoint);
        for earlier in self.since_savepoint.drain(..) {
            attempt(state, self.now_ns, earlier);
            // The invalidations of these commands were already reported after their first run.
            state.drain_invalidations().for_each(drop);
        }
        // The session caches the rejection like any other result. The client reacts by sending the
        // change again in smaller parts, and a delayed duplicate of the original request must not
        // succeed after that.
        let outcome = match command {
            Command::Mutate(request) => mutate(state, request, |_| Err(reason)),
            _ => Err(reason),
        };
        self.savepoint.clone_from(state);
        (outcome, records)
    }

    fn end(self, state: &mut CoreState) {
        drop(self);
        state.tables_mut().end_batch();
    }
}

/// How the execution of a command has ended.
enum Attempt {
    Completed(ApplyResult),
    /// The state must be rolled back.
    Aborted(ApplyError),
}

fn attempt(state: &mut CoreState, now_ns: i64, command: &Command) -> Attempt {
    let was_halted = state.chunks().gc_halt().is_some();
    state.tables().begin_command(work_budget(state, command));
    let Some(outcome) = catch_overrun(|| apply_command(state, now_ns, command)) else {
        return Attempt::Aborted(ApplyError::WorkBudgetExceeded);
    };
    // Only a reply with results for several files can be large. If the session has no room to cache
    // such a reply, the command is aborted, and the client can send fewer files.
    if let Command::Mutate(request) = command
        && outcome.as_ref().is_ok_and(|reply| reply.file_count() > 1)
        && state
            .cluster()
            .sessions()
            .exceeds_outcome_budget(SessionId(request.session_id))
    {
        return Attempt::Aborted(ApplyError::ResultTooLarge);
    }
    if !was_halted && let Some(cause) = state.chunks().gc_halt() {
        let reason = cause.to_string();
        let event = EventKind::GcHalted { reason };
        state.cluster_mut().record_event(now_ns, event);
    }
    Attempt::Completed(outcome)
}

/// Returns the number of records that `command` may access before it is aborted.
fn work_budget(state: &CoreState, command: &Command) -> u64 {
    match command {
        // These steps of background work limit themselves. If one were aborted, the leader could
        // only propose it again, and the work would never finish.
        Command::ReleaseInodes(_)
        | Command::DropTrash(_)
        | Command::ExpireFiles(_)
        | Command::UpdateReferences(_)
        | Command::UpdateClonedFiles(_)
        | Command::ExpireBackups(_)
        | Command::ReplicasLost(_)
        | Command::ForgetReplicas(_)
        | Command::Mirror(v1::ChangeMirrorRequest {
            change: Some(MirrorChange::Advance(_)),
            ..
        })
        | Command::Subvolume(v1::LogSubvolume {
            change: Some(SubvolumeChange::Convert(_) | SubvolumeChange::Reclaim(_)),
            ..
        }) => u64::MAX,
        _ => state.limits().command_records,
    }
}

fn apply_command(state: &mut CoreState, now_ns: i64, command: &Command) -> ApplyResult {
    safe_mode::check_command(state, command)?;
    match command {
        // Files
        Command::Mutate(request) => {
            let session = SessionId(request.session_id);
            let op = known(request.op.as_ref(), "operation")?;
            return mutate(state, request, |state| {
                run_operation(state, now_ns, session, op)
            });
        }
        Command::Compact(command) => return compact::compact(state, now_ns, command),
        Command::ReleaseInodes(list) => return garbage::release(state, now_ns, &list.inodes()),
        Command::UpdateReferences(_) => references::step(state),
        Command::UpdateClonedFiles(command) => cloned_files::apply(state, command)?,
        Command::SetTrashRetentionNs(retention) => state.trash_mut().set_retention(*retention)?,
        Command::DropTrash(list) => return Ok(trash::drop_entries(state, &list.inodes())),
        Command::ExpireFiles(command) => return Ok(expiry::expire(state, now_ns, command)),
        Command::Subvolume(command) => return subvolume_command::apply(state, now_ns, command),
        Command::Mirror(command) => return mirror::apply(state, now_ns, command),

        // Sessions
        Command::OpenSession(open) => {
            let client_id = uuid(&open.client_id)?;
            let credential = required(open.credential.clone(), "credential")?.try_into()?;
            let cluster = state.cluster_mut();
            return cluster.open_session(now_ns, client_id, &open.description, &credential);
        }
        Command::CloseSession(id) => state.cluster_mut().sessions_mut().remove(SessionId(*id)),
        Command::ExpireSessions(list) => {
            for id in &list.ids {
                state.cluster_mut().sessions_mut().remove(SessionId(*id));
            }
        }
        Command::RecordLeaseLapses(list) => {
            let sessions = state.cluster_mut().sessions_mut();
            for id in &list.ids {
                sessions.note_lease_lapse(SessionId(*id));
            }
        }
        Command::MarkSessions(marks) => state.cluster_mut().sessions_mut().apply_marks(marks),

        // Storage nodes
        Command::RegisterNode(command) => return node::register(state, now_ns, command),
        Command::DeregisterNode(command) => return node::deregister(state, now_ns, command),
        Command::SetNodeHealth(command) => return node::set_health(state, now_ns, command),
        Command::Administer(command) => return admin::administer(state, now_ns, command),
        Command::RecordNodePositions(list) => {
            for position in &list.positions {
                let saved = SavedPosition {
                    epoch: position.epoch,
                    index: position.index,
                };
                let cluster = state.cluster_mut();
                cluster.set_saved_position(now_ns, NodeId(position.node_id), saved);
            }
        }

        // Chunks and stripes
        Command::ReplicasAdded(list) => return chunks::replicas_added(state, list),
        Command::ReplicasLost(list) => return chunks::replicas_lost(state, list),
        Command::ConfirmDeleted(list) => return chunks::confirm_deleted(state, list),
        Command::DeleteOrphans(list) => return chunks::delete_orphans(state, list),
        Command::ForgetReplicas(node) => return chunks::forget_replicas(state, NodeId(*node)),
        Command::SetErasurePolicy(policy) => {
            let policy = (*policy).try_into()?;
            let before = state.cluster().header().erasure;
            state.cluster_mut().set_erasure_policy(policy);
            if policy != before {
                cloned_files::note_policy_change(state);
                cloned_files::note_redundancy_change(state, SubvolumeId::NONE);
            }
            state.chunks_mut().note_policy_change();
        }
        Command::SetClassPolicy(policy) => {
            let policy = policy.clone().try_into()?;
            if policy != state.cluster().header().classes {
                cloned_files::note_policy_change(state);
            }
            state.cluster_mut().set_class_policy(policy);
            state.chunks_mut().note_policy_change();
        }
        Command::CreateStripe(command) => erasure::create_stripe(state, command)?,
        Command::RemoveStripes(list) => erasure::remove_stripes(state, &list.stripes()?)?,

        // The cluster
        Command::InitCluster(command) => return cluster::init_cluster(state, now_ns, command),
        Command::SetFeatureVersion(version) => {
            let had_list = replication::lists_cloned_files(state);
            state.cluster_mut().raise_feature_version(*version);
            if !had_list {
                cloned_files::begin_listing(state);
            }
        }
        Command::SetReplication(new) => {
            let before = state.cluster().settings().replication;
            let reply = cluster::set_replication(state, now_ns, new.replication, new.write_quorum)?;
            if state.cluster().settings().replication != before {
                cloned_files::note_policy_change(state);
                cloned_files::note_redundancy_change(state, SubvolumeId::NONE);
            }
            return Ok(reply);
        }
        Command::SetRepairLimits(limits) => {
            return state.cluster_mut().set_repair_limits((*limits).into());
        }
        Command::StartRebalance(_) => state.cluster_mut().start_rebalance(now_ns),
        Command::EndRebalance(reason) => state.cluster_mut().end_rebalance(now_ns, reason),
        Command::RecordEvents(list) => {
            let events = list.events.iter().map(EventKind::from_log);
            let events = events.collect::<Result<_, _>>()?;
            state.cluster_mut().record_events(now_ns, events);
        }

        // Backups and safe mode
        Command::BeginBackupHoldS(hold_s) => state.backups_mut().begin(now_ns, *hold_s),
        Command::FinishBackupHoldS(hold_s) => state.backups_mut().finish(now_ns, *hold_s),
        Command::ReleaseBackups(_) => state.backups_mut().release(now_ns),
        Command::ExpireBackups(_) => backup::expire(state, now_ns)?,
        Command::FinishRestore(_) => return restore::finish(state),
        Command::EnterSafeMode(reason) => safe_mode::enter(state, now_ns, reason),
        Command::ReportTimelineConflict(evidence) => {
            safe_mode::report_conflict(state, now_ns, evidence)
        }
        Command::BeginRescue(session) => safe_mode::begin_rescue(state, SessionId(*session))?,
        Command::LeaveSafeMode(_) => safe_mode::leave(state, now_ns)?,
        Command::AcceptTimeline(command) => safe_mode::accept_timeline(state, now_ns, command),

        // Keys, tokens and credentials
        Command::SeedSecurity(bundle) => state.cluster_mut().seed_security(now_ns, bundle)?,
        Command::CreateToken(token) => security(state)?.create_token(token.clone().try_into()?),
        Command::RevokeToken(digest) => security(state)?.revoke_token(sha256(digest)?)?,
        Command::CreateAccessKey(record) => {
            security(state)?.create_access_key(record.clone().try_into()?)?;
        }
        Command::RecordCredential(record) => {
            security(state)?.record_credential(record.clone().try_into()?)?;
        }
        Command::RevokeCredential(id) => {
            state.cluster_mut().revoke_credential(credential_id(id)?)?
        }
        Command::AddAuthority(authority) => security(state)?.add_authority(authority)?,
        Command::RetireAuthorities(kept) => security(state)?.retire_authorities(sha256(kept)?)?,
        Command::AddCapabilityKey(key) => security(state)?.add_capability_key(now_ns, key),
        Command::SetCertificateLifetimeS(seconds) => {
            security(state)?.change_keys(|keys| keys.certificate_lifetime_s = *seconds);
        }
        Command::OpenRenewalWindow(window) => {
            security(state)?.change_keys(|keys| keys.renewal_window = Some(*window));
        }
        Command::PruneExpiredBeforeNs(before_ns) => security(state)?.prune_expired(*before_ns),
    }
    Ok(CommandReply::Done)
}

fn security(state: &mut CoreState) -> Result<&mut SecurityState, SecurityError> {
    state.cluster_mut().security_mut()
}

/// Runs one client operation exactly once. The session caches the result under the request's
/// sequence number, and a retry gets the cached result.
///
/// Retryable errors are not cached: they changed nothing, and the client retries with the same
/// sequence number.
fn mutate(
    state: &mut CoreState,
    request: &v1::MutateRequest,
    operation: impl FnOnce(&mut CoreState) -> ApplyResult,
) -> ApplyResult {
    let id = SessionId(request.session_id);
    let sessions = state.cluster_mut().sessions_mut();
    if let Some(outcome) = sessions.begin_request(id, request.seq, request.acked)? {
        return ApplyResult::clone(&outcome);
    }
    let outcome = operation(state);
    let is_retryable = matches!(&outcome, Err(error) if error.code().is_retryable());
    if !is_retryable {
        let sessions = state.cluster_mut().sessions_mut();
        sessions.finish_request(id, request.seq, Arc::new(outcome.clone()));
    }
    outcome
}

/// Authorizes and runs one client operation. It either takes effect completely, or changes nothing.
pub(crate) fn run_operation(
    state: &mut CoreState,
    now_ns: i64,
    session: SessionId,
    op: &Op,
) -> ApplyResult {
    safe_mode::check_operation(state, session, op)?;
    let actor = Actor {
        session,
        writer: session,
        new_ino: None,
    };
    match op {
        // `batch::apply` calls `claim::track` itself, once for each change in the batch.
        Op::Batch(_) => authorize_and_run(state, now_ns, actor, op),
        _ => claim::track(state, session, |state| {
            authorize_and_run(state, now_ns, actor, op)
        }),
    }
}

/// On whose behalf an operation runs.
#[derive(Clone, Copy)]
struct Actor {
    session: SessionId,
    /// The session that a new directory records as its last writer (see `update::claim`). It
    /// differs from `session` if a client sends the write-behind changes of its expired session
    /// through a new session.
    writer: SessionId,
    /// The number that the client has chosen for a new inode.
    new_ino: Option<InodeId>,
}

fn authorize_and_run(state: &mut CoreState, now_ns: i64, actor: Actor, op: &Op) -> ApplyResult {
    let op = match state
        .cluster()
        .sessions()
        .restricted_credential(actor.session)
    {
        Some(credential) => {
            let checker = AccessChecker::with_cache(state, credential, ReachCache::default());
            if let Some(ino) = actor.new_ino
                && !state.namespace().is_leased_to(credential.id, ino)
            {
                return Err(ApplyError::InodeNotLeased { ino });
            }
            checker.authorize(op)?
        }
        None => Cow::Borrowed(op),
    };
    run_authorized(state, now_ns, actor, &op)
}

fn run_authorized(state: &mut CoreState, now_ns: i64, actor: Actor, op: &Op) -> ApplyResult {
    let session = actor.session;
    match op {
        Op::LeaseInodes(op) => commit::lease_inodes(state, now_ns, session, op.count),
        Op::Commit(op) => commit::commit_files(state, now_ns, session, &op.files),
        Op::Seal(op) => commit::seal(state, session, &op.inodes),
        Op::ClaimDirectories(op) => {
            claim::take_over(state, session, &op.dirs);
            Ok(CommandReply::Done)
        }
        Op::Receive(op) => mirror_target::receive(state, now_ns, session, op),
        Op::Batch(changes) => {
            let run = |state: &mut CoreState, time_ns, op: &Op, new_ino| {
                let actor = Actor {
                    session,
                    writer: SessionId(changes.writer),
                    new_ino,
                };
                authorize_and_run(state, time_ns, actor, op)
            };
            batch::apply(state, now_ns, session, changes, run)
        }
        Op::Mkdir(op) => entries::mkdir(state, now_ns, op, actor.new_ino, actor.writer),
        Op::Symlink(op) => entries::symlink(state, now_ns, op, actor.new_ino),
        Op::Mknod(op) => entries::mknod(state, now_ns, op),
        Op::Link(op) => entries::link(state, now_ns, op),
        Op::Unlink(op) => entries::unlink(state, now_ns, op),
        Op::Rmdir(op) => entries::rmdir(state, now_ns, session, op),
        Op::RemoveTree(op) => entries::remove_tree(state, now_ns, session, op),
        Op::Rename(op) => rename::rename(state, now_ns, op),
        Op::SetAttr(op) => attr::set_attr(state, now_ns, op),
        Op::SetXattr(op) => attr::set_xattr(state, now_ns, op),
        Op::RemoveXattr(op) => attr::remove_xattr(state, now_ns, op),
        Op::Restore(op) => trash::restore(state, now_ns, session, op),
    }
}

pub(crate) fn is_expensive(state: &CoreState, batch: &CommandBatch) -> bool {
    bounded_sum(batch.commands.iter().map(|command| cost(state, command))) > INEXPENSIVE_RECORDS_MAX
}

/// Adds costs until the sum exceeds [`INEXPENSIVE_RECORDS_MAX`], so that the estimate is cheap.
fn bounded_sum(costs: impl Iterator<Item = u64>) -> u64 {
    let mut sum = 0_u64;
    for cost in costs {
        sum = sum.saturating_add(cost);
        if sum > INEXPENSIVE_RECORDS_MAX {
            break;
        }
    }
    sum
}

/// Estimates how many files, extents and chunks a command changes.
fn cost(state: &CoreState, command: &Command) -> u64 {
    match command {
        Command::ForgetReplicas(_)
        | Command::ExpireBackups(_)
        | Command::UpdateReferences(_)
        | Command::Mirror(v1::ChangeMirrorRequest {
            change: Some(MirrorChange::Advance(_)),
            ..
        })
        | Command::Subvolume(v1::LogSubvolume {
            change:
                Some(
                    SubvolumeChange::Create(_)
                    | SubvolumeChange::Convert(_)
                    | SubvolumeChange::Remove(_)
                    | SubvolumeChange::CreateForRule(_)
                    | SubvolumeChange::SetRule(0)
                    | SubvolumeChange::SetPolicyAndResumeExpiry(_)
                    | SubvolumeChange::Reclaim(_),
                ),
            ..
        }) => u64::MAX,
        Command::ReleaseInodes(list) | Command::DropTrash(list) => {
            bounded_sum(list.ids.iter().map(|id| release_cost(state, InodeId(*id))))
        }
        Command::ExpireFiles(command) => {
            let files = command.files.iter();
            bounded_sum(files.map(|file| unlink_cost(state, InodeId(file.parent), &file.name)))
        }
        Command::ReplicasAdded(list) => list.chunk_ids.len() as u64,
        Command::ReplicasLost(list)
        | Command::ConfirmDeleted(list)
        | Command::DeleteOrphans(list) => list.chunk_ids.len() as u64,
        Command::Compact(command) => command.sources.len() as u64,
        Command::UpdateClonedFiles(command) => {
            (command.added.len() + command.removed.len() + command.weak_chunks.len()) as u64
        }
        Command::RemoveStripes(list) => list.ids.len() as u64 * u64::from(ErasureScheme::DATA_MAX),
        Command::Mutate(v1::MutateRequest { op: Some(op), .. }) => operation_cost(state, op),
        _ => 1,
    }
}

fn operation_cost(state: &CoreState, op: &Op) -> u64 {
    match op {
        Op::Unlink(op) => unlink_cost(state, InodeId(op.parent), &op.name),
        Op::Rename(op) => unlink_cost(state, InodeId(op.new_parent), &op.new_name),
        Op::Restore(op) => 1 + extent::count(state, InodeId(op.id)),
        // The rmdir may also remove the subvolume of an S3 lifecycle rule, and removing a subvolume
        // visits all subvolumes.
        Op::Rmdir(op) if !op.subdirectories.is_empty() => {
            (op.subdirectories.len() + state.subvolumes().len()) as u64
        }
        // The removal checks which of the subvolumes lie within the tree.
        Op::RemoveTree(_) => state.subvolumes().len() as u64,
        Op::Seal(op) => op.inodes.len() as u64,
        Op::ClaimDirectories(op) => op.dirs.len() as u64,
        Op::Receive(_) => u64::MAX,
        Op::Batch(batch) => {
            let commits = batch.files.iter().map(|file| commit_cost(state, file));
            bounded_sum(commits.chain(batch.operations().map(|op| operation_cost(state, op))))
        }
        Op::Commit(op) => bounded_sum(op.files.iter().map(|file| commit_cost(state, file))),
        _ => 1,
    }
}

fn commit_cost(state: &CoreState, commit: &v1::FileCommit) -> u64 {
    let extents = |ino| extent::count(state, InodeId(ino));
    let edits = commit.edits.iter().map(|edit| match edit.kind {
        Some(EditKind::Truncate(_) | EditKind::PunchHole(_)) => 1 + extents(commit.ino),
        Some(EditKind::Copy(range)) => 1 + extents(range.source) + extents(commit.ino),
        Some(EditKind::Write(_) | EditKind::Append(_) | EditKind::Extend(_)) | None => 1,
    });
    let replaced = if commit.replace && commit.create.is_none() {
        extents(commit.ino)
    } else {
        0
    };
    let moved = commit.move_from.map_or(0, extents);
    let superseded = commit
        .create
        .iter()
        .flat_map(v1::NewInode::superseded_entries)
        .map(|(parent, name)| unlink_cost(state, parent, name));
    let others = [1, replaced, moved, commit.chunks.len() as u64];
    bounded_sum(edits.chain(superseded).chain(others))
}

fn unlink_cost(state: &CoreState, parent: InodeId, name: &[u8]) -> u64 {
    1 + dentry::get(state, parent, name).map_or(0, |ino| extent::count(state, ino))
}

pub(crate) fn release_cost(state: &CoreState, ino: InodeId) -> u64 {
    let Some(inode) = inode::get(state, ino) else {
        return 1;
    };
    match inode.content() {
        Some(content) => 1 + content.extents,
        // A directory does not store its number of entries, so count them. One command releases at
        // most `step` entries over all removed trees, so there is no need to count further.
        None => {
            1 + dentry::list(state, ino, b"")
                .take(state.limits().step)
                .count() as u64
        }
    }
}
