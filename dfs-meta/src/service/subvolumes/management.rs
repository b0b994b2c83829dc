//! Creates, removes and lists subvolumes, and changes their quota, policy and snapshot schedule.

use std::time::Duration;

use dfs_fsm::{ApplyError, Command, CommandReply, LIFECYCLE_VERSION, MetaState, Subvolume};
use dfs_proto::{
    status::RpcError,
    v1::{self, log_subvolume::Change},
};
use dfs_raft::ChangeObserver as _;
use dfs_rpc::security::Caller;
use dfs_types::{
    InodeId, SubvolumeId,
    class::ClassPolicy,
    erasure::ErasurePolicy,
    subvolume::{Expiry, Quota, SnapshotSchedule, SubvolumePolicy},
    units::HumanDuration,
};

use crate::{
    leader::{
        Leader, LeaderError,
        nodes::{classes, classes::PolicyChange},
    },
    service::{
        MetaService,
        files::{error::inode_error, trash::checked_retention_ns},
        invalid,
        security::audit_trail,
    },
};

/// Maximum number of subvolumes per response.
const PAGE_MAX: usize = 256;

/// Applies `change`, and waits until every client sees it. Exclusive leases are recalled first, so
/// that the change comes after those in the clients' write-behind logs.
pub(super) async fn apply_change(
    service: &MetaService,
    id: SubvolumeId,
    change: Change,
) -> Result<CommandReply, RpcError> {
    let leader = service.controller.leader().await?;
    let pause = leader.leases().pause_exclusive().await;
    let command = Command::Subvolume(v1::LogSubvolume::new(id, change));
    let reply = service.controller.apply(command).await?;
    drop(pause);
    leader.leases().recall_unannounced(None).await;
    Ok(reply)
}

pub(crate) async fn handle_create_subvolume(
    service: &MetaService,
    caller: &Caller,
    request: v1::CreateSubvolumeRequest,
) -> Result<v1::CreateSubvolumeResponse, RpcError> {
    let root = InodeId(request.root);
    let leader = service.controller.leader().await?;
    let existed = service.raft.read_local(|state| {
        let subvolume = state.namespace().subvolume_of(root);
        subvolume.is_some_and(|subvolume| subvolume.root == root)
    });
    let reply = apply_change(service, SubvolumeId::NONE, Change::Create(root.0)).await?;
    let CommandReply::Subvolume { id } = reply else {
        let action = "create the subvolume";
        return Err(LeaderError::UnexpectedReply { action }.into());
    };
    // Assigning the existing inodes to the subvolume may have been blocked by a conflict, which the
    // caller may have resolved since. Retry, so that the response does not show an outdated reason.
    leader.subvolumes().retry_conversion(id);
    let state = service.raft.read_local(MetaState::clone);
    let subvolume = find_subvolume(&state, id)?;
    if !existed {
        let action = format!("created subvolume {}", display_path(&state, subvolume));
        audit_trail::record(service, caller, action).await;
    }
    Ok(v1::CreateSubvolumeResponse {
        subvolume: Some(subvolume_to_wire(&leader, &state, subvolume)),
    })
}

pub(crate) async fn handle_remove_subvolume(
    service: &MetaService,
    caller: &Caller,
    request: v1::RemoveSubvolumeRequest,
) -> Result<v1::RemoveSubvolumeResponse, RpcError> {
    let id = SubvolumeId(request.subvolume);
    let path = service
        .raft
        .read_linearizable(|state| Some(display_path(state, state.namespace().subvolume(id)?)))
        .await?;
    // A retry finds no subvolume, and succeeds.
    if let Some(path) = path {
        apply_change(service, id, Change::Remove(v1::LogEmpty {})).await?;
        audit_trail::record(service, caller, format!("removed subvolume {path}")).await;
    }
    Ok(v1::RemoveSubvolumeResponse {})
}

pub(crate) async fn handle_list_subvolumes(
    service: &MetaService,
    _caller: &Caller,
    request: v1::ListSubvolumesRequest,
) -> Result<v1::ListSubvolumesResponse, RpcError> {
    let leader = service.controller.leader().await?;
    service
        .scan_state(move |state| list_subvolumes(&leader, state, request))
        .await?
}

fn list_subvolumes(
    leader: &Leader,
    state: &MetaState,
    request: v1::ListSubvolumesRequest,
) -> Result<v1::ListSubvolumesResponse, RpcError> {
    let mut selected: Vec<&Subvolume> = if request.only_mirrors {
        state.namespace().mirrored_subvolumes().collect()
    } else if request.containing == 0 {
        state.namespace().subvolumes().iter().collect()
    } else {
        let ino = InodeId(request.containing);
        state
            .namespace()
            .getattr(ino)
            .map_err(|code| inode_error(code, ino))?;
        state.namespace().subvolume_of(ino).into_iter().collect()
    };
    selected.retain(|subvolume| subvolume.id.0 > request.after);
    Ok(v1::ListSubvolumesResponse {
        more: selected.len() > PAGE_MAX,
        subvolumes: selected
            .into_iter()
            .take(PAGE_MAX)
            .map(|subvolume| subvolume_to_wire(leader, state, subvolume))
            .collect(),
    })
}

pub(crate) async fn handle_set_quota(
    service: &MetaService,
    caller: &Caller,
    request: v1::SetQuotaRequest,
) -> Result<v1::UpdateSubvolumeResponse, RpcError> {
    let id = SubvolumeId(request.subvolume);
    let derive = |current: &Subvolume| {
        let bytes = request.bytes.map(|update| update.value);
        let inodes = request.inodes.map(|update| update.value);
        let quota = Quota {
            bytes: bytes.unwrap_or(current.quota.bytes),
            inodes: inodes.unwrap_or(current.quota.inodes),
        };
        Change::SetQuota(quota.into())
    };
    update(service, caller, id, derive, describe_quota).await
}

fn describe_quota(subvolume: &Subvolume, path: &str) -> String {
    format!(
        "set the quota of {path} to {} bytes and {} inodes",
        display_or(subvolume.quota.bytes, "unlimited"),
        display_or(subvolume.quota.inodes, "unlimited")
    )
}

pub(crate) async fn handle_set_policy(
    service: &MetaService,
    caller: &Caller,
    request: v1::SetPolicyRequest,
) -> Result<v1::UpdateSubvolumeResponse, RpcError> {
    let id = SubvolumeId(request.subvolume);
    let replicas = parse_update(request.replicas, |replicas| {
        u32::try_from(replicas)
            .map_err(|_| invalid(format!("cannot set {replicas} replicas: too many")))
    })?;
    let retention_ns = parse_update(request.trash_retention_ns, |retention_ns| {
        checked_retention_ns(Duration::from_nanos(retention_ns))
    })?;
    let classes = request.classes.map(ClassPolicy::try_from).transpose()?;
    let expiry = parse_update(request.expire_after_s, |seconds| {
        let after_s = u32::try_from(seconds)
            .map_err(|_| invalid(format!("cannot expire files after {seconds} s: too long")))?;
        Ok(Expiry::from(v1::Expiry {
            after_s,
            is_rule: false,
        }))
    })?;
    let edited = |current: SubvolumePolicy| SubvolumePolicy {
        replicas: replicas.unwrap_or(current.replicas),
        write_once: request.write_once.unwrap_or(current.write_once),
        trash_retention_ns: retention_ns.unwrap_or(current.trash_retention_ns),
        erasure: current.erasure,
        classes: classes.unwrap_or(current.classes),
        expiry: expiry.unwrap_or(current.expiry),
    };
    let leader = service.controller.leader().await?;
    let state = service.raft.read_linearizable(MetaState::clone).await?;
    check_supported(&state, edited(SubvolumePolicy::default()))?;
    if id != SubvolumeId::NONE {
        find_subvolume(&state, id)?;
    }
    PolicyChange::of_subvolume(&state, id, |own| *own = edited(*own)).check(&leader, &state)?;
    // Use the command that resumes expiry only if expiry is suspended somewhere. A suspension can
    // exist only at a feature version that also has this command.
    let resumes_expiry = request.resumes_expiry && {
        let subvolumes = state.namespace().subvolumes();
        subvolumes.iter().any(|nested| {
            subvolumes.is_expiry_suspended(nested.id) && subvolumes.is_within(nested.id, id)
        })
    };
    drop(state);
    let response = match classes {
        Some(classes) if id == SubvolumeId::NONE => {
            set_cluster_classes(service, caller, classes).await?;
            v1::UpdateSubvolumeResponse::default()
        }
        _ => {
            let derive = |current: &Subvolume| {
                let policy = edited(current.policy).into();
                if resumes_expiry {
                    Change::SetPolicyAndResumeExpiry(policy)
                } else {
                    Change::SetPolicy(policy)
                }
            };
            update(service, caller, id, derive, describe_policy).await?
        }
    };
    if classes.is_some() {
        classes::notify_changed(&leader);
    }
    Ok(response)
}

/// Refuses the settings that a metadata node of release 0.2.0 would ignore, while the cluster may
/// have one.
pub(super) fn check_supported(state: &MetaState, policy: SubvolumePolicy) -> Result<(), RpcError> {
    let is_new = policy.classes != ClassPolicy::default() || policy.expiry.is_some();
    if is_new && state.cluster().header().feature_version < LIFECYCLE_VERSION {
        return Err(invalid(
            "cannot set storage classes or expiry until all metadata nodes are upgraded",
        ));
    }
    Ok(())
}

async fn set_cluster_classes(
    service: &MetaService,
    caller: &Caller,
    classes: ClassPolicy,
) -> Result<(), RpcError> {
    // Skipping an unchanged policy also keeps the command out of the Raft log of a cluster whose
    // feature version has no storage classes yet.
    if service
        .raft
        .read_local(|state| state.cluster().header().classes == classes)
    {
        return Ok(());
    }
    let command = Command::SetClassPolicy(classes.into());
    service.controller.apply(command).await?;
    let action = format!("set the cluster to {}", describe_classes(classes));
    audit_trail::record(service, caller, action).await;
    Ok(())
}

fn describe_classes(classes: ClassPolicy) -> String {
    format!(
        "class {}, cold class {}, cold after {}",
        display_or(classes.class, "default"),
        display_or(classes.cold_class, "default"),
        display_or(classes.cold_after_s.map(human_seconds), "default")
    )
}

fn human_seconds(seconds: u32) -> HumanDuration {
    HumanDuration(Duration::from_secs(seconds.into()))
}

/// Returns `None` to keep a setting, and `Some(None)` to clear it.
fn parse_update<T>(
    update: Option<v1::SettingUpdate>,
    parse: impl FnOnce(u64) -> Result<T, RpcError>,
) -> Result<Option<Option<T>>, RpcError> {
    update
        .map(|update| update.value.map(parse).transpose())
        .transpose()
}

fn describe_policy(subvolume: &Subvolume, path: &str) -> String {
    let policy = subvolume.policy;
    let retention = policy
        .trash_retention_ns
        .map(|ns| HumanDuration(Duration::from_nanos(ns.unsigned_abs())));
    let mut action = format!(
        "set the policy of {path} to replicas {}, write-once {}, trash retention {}",
        display_or(policy.replicas, "default"),
        if policy.write_once { "on" } else { "off" },
        display_or(retention, "default")
    );
    if policy.classes != ClassPolicy::default() {
        action += &format!(", {}", describe_classes(policy.classes));
    }
    if let Some(expiry) = policy.expiry {
        let after = display_or(expiry.after_s().map(human_seconds), "off");
        action += &format!(", expiry {after}");
    }
    action
}

pub(crate) async fn handle_set_snapshot_schedule(
    service: &MetaService,
    caller: &Caller,
    request: v1::SetSnapshotScheduleRequest,
) -> Result<v1::UpdateSubvolumeResponse, RpcError> {
    let id = SubvolumeId(request.subvolume);
    let derive = |current: &Subvolume| {
        let schedule = SnapshotSchedule {
            hourly: request.hourly.unwrap_or(current.schedule.hourly),
            daily: request.daily.unwrap_or(current.schedule.daily),
            weekly: request.weekly.unwrap_or(current.schedule.weekly),
        };
        Change::SetSchedule(schedule.into())
    };
    update(service, caller, id, derive, describe_schedule).await
}

fn describe_schedule(subvolume: &Subvolume, path: &str) -> String {
    let schedule = subvolume.schedule;
    format!(
        "set the snapshot schedule of {path} to {} hourly, {} daily and {} weekly",
        schedule.hourly, schedule.daily, schedule.weekly
    )
}

/// Applies the change that `derive` computes from the current settings, and audits it with the text
/// that `describe` returns for the changed subvolume and its path.
async fn update(
    service: &MetaService,
    caller: &Caller,
    id: SubvolumeId,
    derive: impl FnOnce(&Subvolume) -> Change,
    describe: fn(&Subvolume, &str) -> String,
) -> Result<v1::UpdateSubvolumeResponse, RpcError> {
    let leader = service.controller.leader().await?;
    let pause = leader.leases().pause_exclusive().await;
    let quota = || {
        let quota_in = |state: &MetaState| Some(state.namespace().subvolume(id)?.quota);
        service.raft.read_local(quota_in)
    };
    let previous_quota = quota();
    leader.subvolumes().update(id, derive).await?;
    if quota() != previous_quota && leader.space().has_grants_in(id) {
        // Recall everything, or mounts would go on accepting writes within the space that was
        // granted under the old quota, until their next session renewals.
        leader.leases().all_changed();
    }
    drop(pause);
    leader.leases().recall_unannounced(None).await;
    let state = service.raft.read_local(MetaState::clone);
    let subvolume = find_subvolume(&state, id)?;
    let action = describe(subvolume, &display_path(&state, subvolume));
    audit_trail::record(service, caller, action).await;
    Ok(v1::UpdateSubvolumeResponse {
        subvolume: Some(subvolume_to_wire(&leader, &state, subvolume)),
    })
}

pub(super) fn find_subvolume(state: &MetaState, id: SubvolumeId) -> Result<&Subvolume, RpcError> {
    state
        .namespace()
        .subvolume(id)
        .ok_or_else(|| LeaderError::Rejected(ApplyError::UnknownSubvolume { id }).into())
}

fn root_path(state: &MetaState, subvolume: &Subvolume) -> Vec<u8> {
    let path = state.namespace().path_of(subvolume.root);
    path.as_deref().unwrap_or(b"/").to_vec()
}

/// Returns the path of a subvolume for the audit log, with control characters escaped.
pub(crate) fn display_path(state: &MetaState, subvolume: &Subvolume) -> String {
    let path = root_path(state, subvolume);
    String::from_utf8_lossy(&path).escape_debug().to_string()
}

fn display_or(value: Option<impl ToString>, absent: &str) -> String {
    value.map_or_else(|| absent.to_owned(), |value| value.to_string())
}

pub(crate) fn subvolume_to_wire(
    leader: &Leader,
    state: &MetaState,
    subvolume: &Subvolume,
) -> v1::SubvolumeInfo {
    let id = subvolume.id;
    let blocker = leader.subvolumes().conversion_blocker(id);
    v1::SubvolumeInfo {
        id: id.0,
        root: subvolume.root.0,
        path: root_path(state, subvolume).into(),
        usage: Some(subvolume.usage.into()),
        quota: Some(subvolume.quota.into()),
        metadata_bytes: subvolume.metadata_bytes,
        metadata_limit_bytes: subvolume.metadata_limit(),
        policy: Some(subvolume.policy.into()),
        combined_policy: Some(state.namespace().subvolumes().policy_of(id).into()),
        effective_replicas: state.chunks().replication_of(id),
        effective_write_quorum: state.chunks().write_quorum_in(id),
        effective_trash_retention_ns: state.namespace().trash_retention_of(id),
        effective_erasure: Some(effective_erasure_policy(state, id)),
        effective_classes: Some(state.chunks().classes_of(id).into()),
        schedule: Some(subvolume.schedule.into()),
        snapshots: state.namespace().snapshots(id).count() as u64,
        mirror: state.namespace().mirror_status(subvolume, leader.now_ns()),
        expiry_suspended: state.namespace().subvolumes().is_expiry_suspended(id),
        converting: subvolume.is_converting(),
        conversion_blocked: blocker
            .filter(|_| subvolume.is_converting())
            .unwrap_or_default(),
    }
}

/// Returns the erasure coding settings that apply to a subvolume, with inherited values filled in.
pub(crate) fn effective_erasure_policy(state: &MetaState, id: SubvolumeId) -> v1::ErasurePolicy {
    let policy = ErasurePolicy {
        mode: Some(state.chunks().erasure_scheme_of(id).into()),
        after_s: Some(state.chunks().erasure_after_s(id)),
    };
    policy.into()
}
