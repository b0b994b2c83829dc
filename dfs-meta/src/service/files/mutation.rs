//! `Mutate`: the stages through which every change of a client passes on the leader.
//!
//! [`handle_mutate`] lists the stages. They work on the operation's [`Footprint`]: the names and
//! inodes that it reads and changes, and a bound on the space that it adds. The footprint of a
//! batch, which is a run of changes from a client's write-behind log, is the sum of the footprints
//! of those changes.
//!
//! The leader's checks keep a request from disturbing other clients, and order it against the state
//! that exists only in the leader's memory, such as cache leases and name reservations. The state
//! machine makes the final decision on whether the change is allowed and possible.

use std::pin::pin;

use dfs_fsm::{AccessChecker, ApplyError, CommandReply, feature_version_of};
use dfs_lease::ChangeOrigin;
use dfs_os::failpoint::{self, Failpoint};
use dfs_proto::{
    footprint::{Atomicity, Footprint, NewEntry, OldEntry},
    status::RpcError,
    v1::{self, mutate_request::Op},
};
use dfs_rpc::security::Caller;
use dfs_types::{ErrorCode, FileKind, InodeId, SessionId, credential::Role};
use prost::Message as _;

use super::{commits, commits::AdmittedFiles};
use crate::{
    leader::{
        Leader, LeaderError,
        clients::{
            leases::RecalledChange,
            reservations::{
                NameLockGuard, is_outcome_unknown, mutation_id::MutationId, table::Mutation,
            },
            space::GrowthGuard,
        },
    },
    service::{
        MetaService,
        clients::{
            leases, leases::AppliedChange, logged_changes, logged_changes::BatchDirectories, space,
        },
        invalid,
        limits::{
            disk_reserve, read_budget,
            read_budget::{ReadSize, SMALL_READ_RECORDS_MAX},
        },
        security::access,
    },
};

pub(crate) async fn handle_mutate(
    service: &MetaService,
    caller: &Caller,
    request: v1::MutateRequest,
) -> Result<v1::MutateResponse, RpcError> {
    // 1. Check the form of the request, and work out what it touches.
    let request_bytes = request.encoded_len();
    let mut mutation = validate(caller, request)?;
    let footprint = Footprint::of(&mutation.op);
    let leader = service.controller.leader().await?;
    let context = MutationContext {
        service,
        caller,
        leader: &leader,
        session: mutation.id.session,
        footprint: &footprint,
        request_bytes,
    };
    // Access checks in a deep tree read many records, and then need a turn: one of the few permits
    // for large reads that each credential has (see `read_budget`). Stages 3 to 5 must not hold a
    // turn. They wait for other clients to acknowledge recalls, and delivering a recall to a client
    // of the same credential may itself need a turn.
    let size = ReadSize::of_checks(service, caller, |checker| {
        _ = checker.permitted_part(&footprint, |_| false);
        _ = checker.authorize(&mutation.op);
    });

    // 2. Admit it. The next three stages see only the part that the caller may change.
    let (files, permitted) = {
        let admitted = pin!(context.admit(&mut mutation));
        read_budget::with_checks(service, caller, size, admitted).await?
    };

    // 3. Protect the changes that other clients have accepted under write-behind and not sent yet.
    //    This mutation must not make them fail.
    let _growth = context.make_room(&mutation, &permitted).await?;

    // 4. Lock its names, so that they refer to the same inodes from the recalls until it is
    //    applied.
    let locks = leader.reservations().lock_names(&permitted).await?;

    // 5. Recall the names and inodes from the caches of other clients. If the recall came after the
    //    change, one client could still use its cached copy when another client has already seen
    //    the new state.
    let origin = ChangeOrigin {
        session: context.session,
        credential: caller.credential().id,
        holder: service.holder,
    };
    let recalled = leader.leases().recall(origin, &permitted).await?;
    leases::settle_name_claims(&leader, context.session, &mut mutation.op);

    // The future is several kilobytes in size, so it is pinned here and passed by reference. If it
    // were passed by value, each async function on the way would reserve room for another copy.
    let applied = pin!(async {
        // 6. Check it against the caller's access rights and the name reservations, propose it, and
        //    wait until it is applied.
        let batch = BatchDirectories::of(&mutation.op);
        let is_claim = matches!(mutation.op, Op::ClaimDirectories(_));
        let (reply, inodes) = context.propose(mutation, locks, recalled).await?;

        // 7. Respond with the result, and with leases on the new state.
        let (mut response, new_dirs) = context.respond(reply, &files, &batch)?;
        let change = AppliedChange {
            session: context.session,
            footprint: &permitted,
            inodes: &inodes,
            new_dirs: &new_dirs,
            claimed_dirs: if is_claim { &inodes } else { &[] },
        };
        leases::add_leases(service, caller, &leader, &change, &mut response);
        Ok(response)
    });
    let response = read_budget::with_checks(service, caller, size, applied).await?;

    // 8. A batch or an administrative command does not wait for name locks, and may have put
    //    another inode under a name since stage 5. That inode was recalled when the mutation was
    //    applied. The caller must not learn of the change while another client can still use the
    //    old state.
    leader.leases().recall_unannounced(Some(origin)).await;
    Ok(response)
}

/// Checks what does not depend on any state.
fn validate(caller: &Caller, request: v1::MutateRequest) -> Result<Mutation, RpcError> {
    if request.seq == 0 {
        return Err(invalid("sequence numbers start at 1"));
    }
    let mut op = request.op.ok_or_else(|| {
        invalid("the mutation has no operation, or one that this release does not support")
    })?;
    let role = caller.credential().role;
    if role != Role::Admin && (role == Role::Mirror) != matches!(op, Op::Receive(_)) {
        let message = format!("cannot make this change with the role {role}");
        return Err(RpcError::new(ErrorCode::PermissionDenied, message));
    }
    commits::check_size(&op)?;
    op.validate()?;
    Ok(Mutation {
        id: MutationId {
            session: SessionId(request.session_id),
            seq: request.seq,
        },
        acked: request.acked,
        caller_uid: op.take_caller_uid(),
        op,
    })
}

/// What the stages of one mutation share.
struct MutationContext<'a> {
    service: &'a MetaService,
    caller: &'a Caller,
    leader: &'a Leader,
    session: SessionId,
    /// The footprint of the whole request, including the parts that the caller has no access to.
    footprint: &'a Footprint,
    request_bytes: usize,
}

impl<'a> MutationContext<'a> {
    /// Checks the session, the state of the cluster and the uploaded chunks. Returns the files, and
    /// the part of the footprint that the caller may change.
    async fn admit(&self, mutation: &mut Mutation) -> Result<(AdmittedFiles, Footprint), RpcError> {
        let Self {
            service,
            caller,
            leader,
            ..
        } = *self;
        access::verify_session(service, caller, self.session).await?;
        access::check_not_read_only(caller)?;
        leader.admission().check_history()?;
        // An `rmdir` with `expected_ino` is only a cleanup, so it is refused while a client has the
        // directory pinned or leased. The removal would leave a mount or a bind mount of the
        // directory empty for good, even after the directory has been created again.
        if let Op::Rmdir(op) = &mutation.op
            && let ino @ InodeId(1..) = InodeId(op.expected_ino)
            && (leader.sessions().may_be_pinned(ino) || leader.leases().is_leased(ino))
            // Only a caller who may remove the directory learns that it is in use.
            && service.raft.read_local(|state| {
                let checker = AccessChecker::new(state, caller.credential());
                checker.authorize(&mutation.op).is_ok()
                    && state.namespace().entry(InodeId(op.parent), &op.name) == Some(ino)
            })
        {
            return Err(LeaderError::Rejected(ApplyError::PreconditionFailed { ino }).into());
        }
        if feature_version_of(&mutation.op)
            > service
                .raft
                .read_local(|state| state.cluster().header().feature_version)
        {
            return Err(invalid(
                "cannot make this change until all metadata nodes are upgraded",
            ));
        }
        if !logged_changes::is_promised_space(leader, self.session, self.footprint) {
            disk_reserve::check_growth(service, mutation.id, self.footprint).await?;
        }
        let files = AdmittedFiles::admit(service, caller, leader, mutation).await?;
        let mut permitted = service.raft.read_local(|state| {
            let is_reserved = |ino| leader.reservations().holds(self.session, ino);
            let checker = AccessChecker::new(state, caller.credential());
            checker.recalled_part(&mutation.op, self.footprint, is_reserved)
        });
        if let Op::Batch(batch) = &mut mutation.op {
            logged_changes::fail_denied_changes(batch, self.footprint, &permitted);
        }
        if let Op::ClaimDirectories(op) = &mut mutation.op {
            // With this request, a client asks for exclusive leases on directories that it only
            // expects to change. That is no reason to recall anybody's leases, so skip the
            // directories that other clients use.
            let dirs = permitted.changed_inodes().filter(|dir| {
                let found = service
                    .raft
                    .read_local(|state| state.namespace().covering_directory(*dir));
                found == Some(*dir) && !leader.leases().is_used_by_others(*dir, self.session)
            });
            op.dirs = dirs.map(|dir| dir.0).collect();
            permitted = Footprint::of(&mutation.op);
        }
        Ok((files, permitted))
    }

    /// Protects the write-behind changes that other clients have accepted and not sent yet. The
    /// mutation could make them fail without touching their directories: by removing a tree around
    /// them, or by using up their quota. The space that the mutation adds counts as used until the
    /// returned guard is dropped.
    async fn make_room(
        &self,
        mutation: &Mutation,
        permitted: &Footprint,
    ) -> Result<Option<GrowthGuard<'a>>, RpcError> {
        if permitted
            .names()
            .iter()
            .any(|name| name.old == OldEntry::Detached)
        {
            logged_changes::drain_subtree(self.service, self.caller).await?;
        }
        space::admit(self.service, self.caller, self.leader, mutation, permitted).await
    }

    /// Proposes the mutation within the credential's share of the Raft proposal queue. Returns the
    /// reply of the state machine, and the inodes that were recalled.
    async fn propose(
        &self,
        mutation: Mutation,
        locks: NameLockGuard<'_>,
        recalled: RecalledChange<'_>,
    ) -> Result<(CommandReply, Vec<InodeId>), RpcError> {
        let applied_failpoint = failpoint_after(&mutation.op);
        let proposal = pin!(async {
            self.prefetch(&mutation.op);
            let outcome = locks.propose(mutation, self.footprint).await?;
            outcome.map_err(|error| access::reject(self.caller, "Mutate", &error))
        });
        let credential = self.caller.credential().id;
        let shares = &self.service.shares;
        match shares.run(credential, self.request_bytes, proposal).await {
            Ok(reply) => {
                let inodes = recalled.end();
                applied_failpoint.into_iter().for_each(failpoint::hit);
                Ok((reply, inodes))
            }
            // The entry may still be committed. Dropping `recalled` withholds leases for a while,
            // because a lease that was granted now could be on the state from before the change.
            Err(error) if is_outcome_unknown(&error) => Err(error),
            Err(error) => {
                recalled.end();
                Err(error)
            }
        }
    }

    /// Loads the records that applying `op` needs. Any number of requests can wait for the disk
    /// here at the same time. In the state machine they would wait one after another, and delay all
    /// other changes. Loading costs as much CPU time as applying, so it is skipped while the caches
    /// suffice.
    fn prefetch(&self, op: &Op) {
        let raft = &self.service.raft;
        if raft.is_store_cold() {
            let now_ns = raft.now_ns();
            raft.read_local(|state| {
                state.prefetch(now_ns, self.session, op, SMALL_READ_RECORDS_MAX);
            });
        }
    }

    /// Converts the reply of the state machine, and passes it on to the leader's components. Also
    /// returns the directories that the mutation has created.
    fn respond(
        &self,
        reply: CommandReply,
        files: &AdmittedFiles,
        batch: &BatchDirectories,
    ) -> Result<(v1::MutateResponse, Vec<InodeId>), RpcError> {
        let Self {
            service,
            caller,
            leader,
            ..
        } = *self;
        let mut response = v1::MutateResponse {
            dirs: self.changed_directories(),
            now_ns: service.raft.now_ns(),
            ..Default::default()
        };
        let mut new_dirs = Vec::new();
        match reply {
            CommandReply::Done => files.notify_committed(leader, |_| true),
            CommandReply::InodesLeased { first } => response.first_ino = first.0,
            CommandReply::Mutated { attr, replaced } => {
                if let [name] = self.footprint.names()
                    && name.new == NewEntry::Created
                    && attr.kind == FileKind::Directory
                {
                    new_dirs.push(attr.ino);
                }
                response.attr = Some((&attr).into());
                response.replaced = replaced.as_deref().map(Into::into);
            }
            CommandReply::Committed { files: results } => {
                let is_committed = |file: usize| results.get(file).is_some_and(Result::is_ok);
                files.notify_committed(leader, is_committed);
                files.notify_written(leader, is_committed);
                response.commits =
                    files.results_to_wire(caller, results.iter().map(Result::as_ref));
            }
            CommandReply::BatchApplied {
                changes,
                files: attrs,
                error,
            } => {
                files.notify_committed(leader, |file| file < attrs.len());
                new_dirs = batch.created(changes);
                response.applied_changes = changes;
                response.commits = files.results_to_wire(caller, attrs.iter().map(Ok));
                if let Some(error) = error {
                    let detail = files.error_to_wire(caller, attrs.len(), &error);
                    let event = service.raft.read_local(|state| {
                        batch.failure_event(
                            state,
                            caller.credential(),
                            self.session,
                            changes,
                            &detail.message,
                        )
                    });
                    if let Some(event) = event {
                        leader.events().record(event);
                    }
                    response.batch_error = Some(detail);
                }
            }
            CommandReply::Cluster { .. }
            | CommandReply::Subvolume { .. }
            | CommandReply::Snapshot { .. }
            | CommandReply::Session { .. }
            | CommandReply::Node { .. }
            | CommandReply::Compacted { .. }
            | CommandReply::Chunks { .. }
            | CommandReply::FilesExpired { .. }
            | CommandReply::TrashDropped { .. } => {
                let action = "apply the mutation";
                return Err(LeaderError::UnexpectedReply { action }.into());
            }
        }
        Ok((response, new_dirs))
    }

    /// Returns the attributes of the directories whose entries have changed. A local read suffices,
    /// because this node has just applied the mutation.
    fn changed_directories(&self) -> Vec<v1::Attr> {
        // A client that sends a write-behind batch has already computed these attributes, when it
        // accepted the changes locally.
        if self.footprint.atomicity() == Atomicity::LogPrefix {
            return Vec::new();
        }
        self.service.raft.read_local(|state| {
            // Success does not prove access: a commit can fail for some of its files, and a retry
            // gets the cached reply even if it names other directories.
            let checker = AccessChecker::new(state, self.caller.credential());
            let dirs = self.footprint.changed_directories().into_iter();
            dirs.filter(|dir| checker.check_reachable(*dir).is_ok())
                .filter_map(|dir| state.namespace().getattr(dir).ok())
                .map(|attr| (&attr).into())
                .collect()
        })
    }
}

/// Returns the crash point between applying `op` and responding, if it has one.
fn failpoint_after(op: &Op) -> Option<Failpoint> {
    match op {
        Op::LeaseInodes(_) => Some(Failpoint::InodesLeased),
        Op::Commit(_) => Some(Failpoint::CommitApplied),
        Op::Batch(batch) if !batch.changes.is_empty() => Some(Failpoint::CommitApplied),
        Op::Restore(_) => Some(Failpoint::RestoreApplied),
        _ => None,
    }
}
