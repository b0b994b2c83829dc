//! The `RenewLeases` RPC, and the leases that come with the responses to other requests.
//!
//! [`dfs_lease`] describes the protocol and defines its terms. "Who may create a name" in
//! `docs/metadata.md` relates exclusive leases, claims and lapses to each other.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use dfs_fsm::{AccessChecker, EXCLUSIVE_NAMES_VERSION, MetaState};
use dfs_lease::{
    DentryName, ExclusiveLease, ExclusiveMode, HolderId, HolderOwner, LEASE_TERM, LeaseKey, Recall,
    Target,
};
use dfs_proto::{
    HOLDER_HEADER,
    convert::{
        self,
        lease::{exclusive_lease_to_wire, lease_to_wire},
    },
    footprint::{Atomicity, Footprint},
    status::RpcError,
    v1::{self, lookup_request::Intent, mutate_request::Op},
};
use dfs_rpc::security::Caller;
use dfs_types::{
    Attr, ErrorCode, FileKind, InodeId, SessionId, SubvolumeId,
    commit::{CommitPrecondition, DirectoryClaim},
    credential::IdentityMapping,
};
use tonic::metadata::MetadataMap;

use crate::{
    leader::{
        Leader,
        clients::{
            exclusive_mode,
            leases::{LeaseGranter, LeaseRenewal},
        },
    },
    service::{MetaService, limits::read_budget, security::access},
};

/// Maximum duration of a long poll.
const WAIT_MAX: Duration = Duration::from_secs(30);
/// Maximum number of directories that one request releases. The leases on any further directories
/// end with the client's lease term instead.
const RELEASED_MAX: usize = 2048;

/// If the request's headers name a lease holder, returns a copy of `service` that grants leases to
/// that holder.
pub(crate) fn admit(service: &MetaService, metadata: &MetadataMap) -> Option<MetaService> {
    let id = metadata.get(HOLDER_HEADER)?.to_str().ok()?.parse().ok()?;
    Some(MetaService {
        holder: Some(HolderId(id)),
        ..service.clone()
    })
}

/// Returns a granter for the results of the reads that follow, or `None` if the caller is not a
/// valid lease holder.
pub(crate) fn granter(service: &MetaService, caller: &Caller) -> Option<LeaseGranter> {
    let holder = service.holder?;
    let leader = service.controller.try_leader().ok()?;
    leader.leases().granter(holder, caller.credential().id)
}

/// Leases an inode, and returns the lease in its wire form. If the inode is a file with one link,
/// `parent` is its directory.
pub(crate) fn grant_inode(
    granter: Option<&LeaseGranter>,
    ino: InodeId,
    parent: Option<InodeId>,
) -> u64 {
    lease_to_wire(granter.and_then(|granter| granter.grant_inode(ino, parent)))
}

/// Like [`grant_inode`], for an entry of `dir`.
pub(crate) fn grant_entry(granter: Option<&LeaseGranter>, dir: InodeId, attr: &Attr) -> u64 {
    grant_inode(granter, attr.ino, sole_parent(dir, attr))
}

fn sole_parent(dir: InodeId, entry: &Attr) -> Option<InodeId> {
    (entry.kind != FileKind::Directory && entry.nlink == 1).then_some(dir)
}

/// Grants brief leases, which end with the client's current term, on the result of a lookup in a
/// contended directory. The attributes of a subdirectory get no brief lease, because they are
/// likely to be used for longer than a term.
pub(crate) fn grant_brief_lookup(
    (service, caller): (&MetaService, &Caller),
    granter: &LeaseGranter,
    (name, intent): (DentryName, Intent),
    found: Option<&Attr>,
) -> v1::BriefLeases {
    let file = found.filter(|attr| attr.kind != FileKind::Directory);
    let is_leased = granter.grant_brief(&Target::Name(name.clone()), None);
    v1::BriefLeases {
        name: is_leased,
        attr: file.is_some_and(|file| {
            granter.grant_brief(&Target::Inode(file.ino), sole_parent(name.dir, file))
        }),
        permissions: false,
        name_claim: (is_leased && found.is_none() && intent == Intent::Create)
            .then(|| grant_exclusive_name(service, caller, granter, name))
            .flatten()
            .map(Into::into),
    }
}

/// Leases a nonexistent name exclusively, so that the caller can reserve it without a request. The
/// same conditions apply as for an exclusive lease on a directory. Returns the claim that the
/// file's commit must carry.
fn grant_exclusive_name(
    service: &MetaService,
    caller: &Caller,
    granter: &LeaseGranter,
    name: DentryName,
) -> Option<DirectoryClaim> {
    let leader = service.controller.try_leader().ok()?;
    let session = granter.session()?;
    let credential = caller.credential();
    let subvolume = service.raft.read_local(|state| {
        let checker = AccessChecker::new(state, credential);
        let is_allowed = state.cluster().header().feature_version >= EXCLUSIVE_NAMES_VERSION
            && credential.scope.identity == IdentityMapping::Trusted
            && !credential.scope.read_only
            && checker.check_writable_directory(name.dir).is_ok()
            && state
                .namespace()
                .check_creatable(name.dir, &name.name)
                .is_ok();
        let subvolume = state.namespace().subvolume_of(name.dir);
        is_allowed.then(|| subvolume.map_or(SubvolumeId::NONE, |subvolume| subvolume.id))
    })?;
    leader.admission().check_session_may_write(session).ok()?;
    exclusive_mode::grantable(&leader, session, subvolume)?;
    // The claim carries the session's count of lapses (recalls that have timed out), and a higher
    // count later invalidates it. Read the count before the grant, so that it cannot already
    // include a lapse of this very lease.
    let lapses = service
        .raft
        .read_local(|state| Some(state.cluster().session(session)?.lease_lapses))?;
    // No reservation can slip in between these two checks. One that was requested after the lookup
    // began makes the grant fail, and an earlier one is in the reservation table.
    let is_granted =
        leader.reservations().is_unreserved(&name) && granter.grant_exclusive_name(name, subvolume);
    is_granted.then_some(DirectoryClaim::of_name(lapses))
}

/// Removes the precondition from each commit of a name that `session` has reserved under an
/// exclusive lease on that name, unless another session may have used the name. A precondition that
/// stays can never hold in the state machine, so the commit fails unless the reservation table
/// removes it. The table does that, for example, if the session has reported the reservation in
/// time, or if the file is not created with `O_EXCL`.
///
/// The caller must have locked the names, or another session could still take one after this check.
pub(crate) fn settle_name_claims(leader: &Leader, session: SessionId, op: &mut Op) {
    for file in op.files_mut() {
        if let Some(CommitPrecondition::Claimed(claim)) = file.precondition.as_ref().map(Into::into)
            && let Some(lapses) = claim.name_lapses()
            && let Some(new) = &file.create
            && let name = DentryName::new(InodeId(new.parent), &new.name)
            && leader.leases().has_kept_name(session, &name, lapses)
        {
            file.precondition = None;
        }
    }
}

pub(crate) async fn handle_renew_leases(
    service: &MetaService,
    caller: &Caller,
    request: v1::RenewLeasesRequest,
) -> Result<v1::RenewLeasesResponse, RpcError> {
    let session = SessionId(request.session_id);
    let leader = service.controller.leader().await?;
    access::verify_session(service, caller, session).await?;
    let credential = caller.credential();
    let renewal = LeaseRenewal {
        owner: HolderOwner {
            session,
            credential: credential.id,
            is_restricted: !credential.scope.is_unrestricted(),
        },
        holder: (request.holder != 0).then_some(HolderId(request.holder)),
        acked: request.acked,
        released: request
            .released_directories
            .into_iter()
            .take(RELEASED_MAX)
            .map(InodeId)
            .collect(),
        wants_term: request.wants_term,
        previous_term: Duration::from_millis(request.previous_term_ms).min(LEASE_TERM),
        wait: Duration::from_millis(request.wait_ms).min(WAIT_MAX),
        lock_answers: request.lock_answers,
    };
    let mut outcome = leader.leases().renew(renewal).await?;
    let unlisted = unlisted_directories(service, caller, &outcome.batch.recalls).await?;
    for dir in &unlisted {
        leader.leases().revoke_directory(outcome.holder, *dir);
    }
    for recall in &mut outcome.batch.recalls {
        if let Recall::Name(name) = recall
            && unlisted.contains(&name.dir)
        {
            *recall = Recall::Unlisted(name.dir);
        }
    }
    Ok(v1::RenewLeasesResponse {
        holder: outcome.holder.0,
        recalls: outcome.batch.recalls.iter().map(Into::into).collect(),
        position: outcome.batch.position,
        has_term: outcome.has_term,
        lock_queries: outcome.lock_queries,
    })
}

/// Returns the directories of recalled names that the caller may no longer list, so that the
/// recalls must not reveal the names. If the check exceeds the work budget, returns all directories
/// of recalled names.
async fn unlisted_directories(
    service: &MetaService,
    caller: &Caller,
    recalls: &[Recall],
) -> Result<BTreeSet<InodeId>, RpcError> {
    if caller.credential().scope.is_unrestricted() {
        return Ok(BTreeSet::new());
    }
    let dirs: BTreeSet<_> = recalls
        .iter()
        .filter_map(|recall| match recall {
            Recall::Name(name) => Some(name.dir),
            Recall::Inode(_)
            | Recall::Directory(_)
            | Recall::Unlisted(_)
            | Recall::Exclusive
            | Recall::Subvolume(_)
            | Recall::All => None,
        })
        .collect();
    let unlisted = |state: &MetaState| {
        let checker = AccessChecker::new(state, caller.credential());
        let dirs = dirs.iter().copied();
        dirs.filter(|dir| checker.check_listable(*dir).is_err())
            .collect()
    };
    match read_budget::read(service, caller, unlisted).await {
        Err(error) if error.code == ErrorCode::TooLarge => Ok(dirs),
        result => result,
    }
}

/// What an applied mutation has changed.
pub(crate) struct AppliedChange<'a> {
    pub(crate) session: SessionId,
    /// The part of the mutation's footprint that was recalled.
    pub(crate) footprint: &'a Footprint,
    /// The inodes that the mutation may have changed, sorted.
    pub(crate) inodes: &'a [InodeId],
    /// The directories that the mutation has created.
    pub(crate) new_dirs: &'a [InodeId],
    /// The directories whose claim the mutation has taken over, without changing their entries.
    pub(crate) claimed_dirs: &'a [InodeId],
}

/// Adds the current state of an applied mutation's names and inodes to its response, as far as they
/// can be leased, and grants exclusive leases where possible. A local read suffices, because this
/// node has just applied the mutation.
pub(crate) fn add_leases(
    service: &MetaService,
    caller: &Caller,
    leader: &Leader,
    change: &AppliedChange<'_>,
    response: &mut v1::MutateResponse,
) {
    let names = &change.footprint.changed_names();
    let inodes = change.inodes;
    let is_batch = change.footprint.atomicity() == Atomicity::LogPrefix;
    let unleased = inodes.iter().map(|ino| v1::ChangedInode {
        ino: ino.0,
        ..v1::ChangedInode::default()
    });
    response.changed_inodes.extend(unleased);
    let Some(granter) = granter(service, caller) else {
        return;
    };
    let mut is_all_leased = true;
    // The subvolumes of the directories that are read below.
    let mut subvolumes = BTreeMap::new();
    let (dirs, new_dirs) = service.raft.read_local(|state| {
        let checker = AccessChecker::new(state, caller.credential());
        for name in names {
            if checker.check_listable(name.dir).is_err() {
                continue;
            }
            let found = state.namespace().lookup(name.dir, &name.name).ok();
            if found.is_some() {
                granter.release_exclusive_name(change.session, name);
            }
            if !granter.grant_name(name.dir, &name.name) {
                continue;
            }
            let kind = found.as_ref().map_or(FileKind::File, |attr| attr.kind);
            response.leased_names.push(v1::LeasedName {
                parent: name.dir.0,
                name: Bytes::copy_from_slice(&name.name),
                ino: found.as_ref().map_or(0, |attr| attr.ino.0),
                kind: convert::kind_to_wire(kind).into(),
            });
            if let Some(attr) = found.filter(|attr| inodes.binary_search(&attr.ino).is_err()) {
                response.changed_inodes.push(v1::ChangedInode {
                    ino: attr.ino.0,
                    ..v1::ChangedInode::default()
                });
            }
        }
        for changed in &mut response.changed_inodes {
            let ino = InodeId(changed.ino);
            // Do not lease a removed file, which is rarely used again.
            let Some(attr) = checker.getattr(ino).ok().filter(|attr| attr.nlink > 0) else {
                continue;
            };
            let parent = match attr.kind {
                FileKind::Directory => {
                    subvolumes.insert(ino, attr.subvolume);
                    None
                }
                _ => state.namespace().sole_parent(ino),
            };
            // In a contended directory, the client does not get the file's name leased. It has to
            // look the file up again anyway, so a lease on the inode would only delay other
            // clients.
            let is_useful = names.is_empty() || parent.is_none_or(|dir| !granter.is_contended(dir));
            changed.lease = grant_inode(is_useful.then_some(&granter), ino, parent);
            changed.attr = (changed.lease != 0).then(|| (&attr).into());
            is_all_leased &= changed.lease != 0;
            if is_batch && changed.lease == 0 {
                granter.cover_loan(LeaseKey::Inode(ino));
            }
        }
        let mut dirs: BTreeSet<_> = names.iter().map(|name| name.dir).collect();
        // For a retried batch, the new directories come from the request, which the client could
        // have forged. Check that the credential can reach them.
        let new_dirs = change
            .new_dirs
            .iter()
            .filter(|dir| checker.check_reachable(**dir).is_ok());
        let new_dirs: Vec<_> = new_dirs.copied().collect();
        for dir in &new_dirs {
            // The client knows the entries of the directories that its batch has created.
            let is_known = is_batch
                || state
                    .namespace()
                    .read_names(*dir, b"", 1)
                    .is_ok_and(|page| {
                        page.entries.is_empty() && names.iter().any(|name| name.dir == page.parent)
                    });
            let is_leased =
                is_known && checker.check_listable(*dir).is_ok() && granter.grant_listing(*dir);
            response.is_directory_leased = is_leased && !is_batch;
            if is_leased {
                dirs.insert(*dir);
            } else {
                dirs.remove(dir);
            }
        }
        for dir in change.claimed_dirs {
            if checker.check_listable(*dir).is_ok()
                && let Ok(page) = state.namespace().read_names(*dir, b"", 1)
                && granter.grant_listing(*dir)
            {
                dirs.insert(*dir);
                response.leased_directories.push(v1::LeasedDirectory {
                    dir: dir.0,
                    parent: page.parent.0,
                    is_empty: page.entries.is_empty(),
                });
            }
        }
        let dirs = dirs.into_iter().filter_map(|dir| {
            let read = || Some(state.namespace().getattr(dir).ok()?.subvolume);
            Some((dir, subvolumes.get(&dir).copied().or_else(read)?))
        });
        (dirs.collect(), new_dirs)
    });
    // If an inode has just moved and could not be leased, another client may be changing it. That
    // change has visited only the inode's old directory, so it would not recall an exclusive lease
    // on the new one.
    let is_settled = is_batch || is_all_leased || !change.footprint.relinks_inodes();
    // A credential with an identity mapping gets no exclusive leases, because only the leader can
    // check what the mapping allows.
    if is_settled && caller.credential().scope.identity == IdentityMapping::Trusted {
        response.exclusive_leases =
            grant_exclusive(service, leader, &granter, change.session, dirs);
    }
    if is_batch {
        let leased: BTreeSet<_> = response
            .exclusive_leases
            .iter()
            .map(|lease| lease.dir)
            .collect();
        for dir in new_dirs.iter().filter(|dir| !leased.contains(&dir.0)) {
            granter.cover_loan(LeaseKey::Directory(*dir));
        }
    }
}

/// Maximum depth of a directory that is leased for write-behind. If a logged `mkdir` exceeded the
/// file system's limit on depth, it would fail, and the mount would lose the rest of its log. This
/// value is far below that limit, so that the check is cheap.
const WRITE_BEHIND_DEPTH_MAX: usize = 128;

/// Grants exclusive leases on those of `dirs` in which `session` is the only writer. Each element
/// of `dirs` is a directory and its subvolume.
fn grant_exclusive(
    service: &MetaService,
    leader: &Leader,
    granter: &LeaseGranter,
    session: SessionId,
    dirs: Vec<(InodeId, SubvolumeId)>,
) -> Vec<v1::ExclusiveLease> {
    let mut modes = BTreeMap::new();
    let granted = dirs.into_iter().filter_map(|(dir, subvolume)| {
        let grantable = modes
            .entry(subvolume)
            .or_insert_with(|| exclusive_mode::grantable(leader, session, subvolume));
        let wanted = (*grantable)?;
        let is_deep = |state: &MetaState| {
            state
                .namespace()
                .is_deeper_than(dir, WRITE_BEHIND_DEPTH_MAX)
        };
        if wanted == ExclusiveMode::WriteBehind && service.raft.read_local(is_deep) {
            return None;
        }
        let mode = granter.grant_exclusive(dir, subvolume, wanted)?;
        // Read the claim after the grant. A concurrent change by another client has then either
        // changed the claim already, or will find the lease and recall it.
        let claim = service
            .raft
            .read_local(|state| state.namespace().claim(dir))?;
        let is_sole_writer =
            claim.writer == session && leader.reservations().is_sole_creator(session, dir);
        is_sole_writer.then(|| exclusive_lease_to_wire(dir, ExclusiveLease { mode, claim }))
    });
    granted.collect()
}
