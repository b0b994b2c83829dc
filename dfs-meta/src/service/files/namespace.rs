//! Namespace reads.

use std::collections::BTreeSet;

use dfs_fsm::{AccessChecker, ApplyError, READDIR_MAX, ReplicaClass, StorageNode};
use dfs_lease::{DentryName, Target};
use dfs_proto::{
    convert,
    status::RpcError,
    v1::{self, lookup_request::Intent},
};
use dfs_rpc::security::Caller;
use dfs_types::{
    ErrorCode, FileKind, InodeId, SubvolumeId,
    name::{LOOKUP_NAMES_MAX, NAME_REQUEST_INODES_MAX},
};

use super::layouts;
use crate::{
    leader::chunks::placement::{host, usable_space::UsableSpace},
    service::{MetaService, clients::leases, invalid, limits::read_budget, security::access},
};

/// Maximum number of names in a response to `GetNames`.
const NAMES_MAX: usize = 4096;

pub(crate) async fn handle_lookup(
    service: &MetaService,
    caller: &Caller,
    request: v1::LookupRequest,
) -> Result<v1::AttrResponse, RpcError> {
    let parent = InodeId(request.parent);
    let granter = leases::granter(service, caller);
    let name = &request.name;
    let (found, may_lease) = access::read_current(
        service,
        caller,
        "Lookup",
        parent,
        |state, checker| {
            let may_lease = granter.is_some()
                && dfs_types::name::check(name).is_ok()
                && checker.check_listable(parent).is_ok();
            match checker.lookup(parent, name) {
                Ok(attr) => Ok((Ok(attr), may_lease)),
                Err(error)
                    if may_lease
                        && error.code() == ErrorCode::NotFound
                        && state.namespace().getattr(parent).is_ok() =>
                {
                    Ok((Err(error), may_lease))
                }
                Err(error) => Err(error),
            }
        },
        |(found, _)| found.iter().map(|attr| attr.ino).collect(),
    )
    .await?;
    let granter = granter.filter(|_| may_lease);
    let is_name_leased = granter
        .as_ref()
        .is_some_and(|granter| granter.grant_name(parent, name));
    let brief = granter
        .as_ref()
        .filter(|granter| !is_name_leased && granter.is_contended(parent))
        .map(|granter| {
            let lookup = (DentryName::new(parent, name), request.intent());
            leases::grant_brief_lookup((service, caller), granter, lookup, found.as_ref().ok())
        });
    let mut response = v1::AttrResponse {
        is_name_leased,
        brief,
        ..v1::AttrResponse::default()
    };
    match found {
        Ok(attr) => {
            if !brief.is_some_and(|brief| brief.attr) {
                response.lease = leases::grant_entry(granter.as_ref(), parent, &attr);
            } else if request.intent() != Intent::Unknown && attr.kind == FileKind::File {
                response.layout = layouts::small_layout_of(service, caller, &attr).await?;
            }
            response.attr = Some((&attr).into());
            Ok(response)
        }
        Err(_) if is_name_leased || brief.is_some_and(|brief| brief.name) => Ok(response),
        Err(error) => Err(RpcError::new(error.code(), error.to_string())),
    }
}

pub(crate) async fn handle_lookup_path(
    service: &MetaService,
    caller: &Caller,
    request: v1::LookupPathRequest,
) -> Result<v1::LookupPathResponse, RpcError> {
    if request.names.len() > LOOKUP_NAMES_MAX {
        return Err(invalid(format!(
            "cannot look up more than {LOOKUP_NAMES_MAX} names per request"
        )));
    }
    access::read_current(
        service,
        caller,
        "LookupPath",
        InodeId(request.parent),
        |state, checker| {
            let mut attrs = Vec::new();
            let mut subvolume = None;
            let mut parent = InodeId(request.parent);
            for name in &request.names {
                let attr = match checker.lookup(parent, name) {
                    Ok(attr) => attr,
                    // If the first name fails, the error is returned, because it may have to be
                    // audited. A later missing name only ends the result early.
                    Err(error) if error.code() == ErrorCode::NotFound && !attrs.is_empty() => break,
                    Err(error) => return Err(error),
                };
                attrs.push((&attr).into());
                subvolume = Some(attr.subvolume);
                if attr.kind != FileKind::Directory {
                    break;
                }
                parent = attr.ino;
            }
            let subvolumes = state.namespace().subvolumes();
            let expiry = subvolume.and_then(|id| subvolumes.policy_of(id).expiry);
            let mut response = v1::LookupPathResponse {
                attrs,
                expire_after_s: expiry.and_then(dfs_types::subvolume::Expiry::after_s),
                xattrs: Vec::new(),
            };
            if let Some(last) = response.attrs.last()
                && response.attrs.len() == request.names.len()
                && !request.xattr_prefix.is_empty()
            {
                let xattrs =
                    checker.xattrs_with_prefix(InodeId(last.ino), &request.xattr_prefix)?;
                response
                    .xattrs
                    .extend(xattrs.into_iter().map(|(name, value)| v1::Xattr {
                        name: name.into(),
                        value: value.into(),
                    }));
            }
            Ok(response)
        },
        |response| {
            response
                .attrs
                .iter()
                .map(|attr| InodeId(attr.ino))
                .collect()
        },
    )
    .await
}

pub(crate) async fn handle_get_attr(
    service: &MetaService,
    caller: &Caller,
    request: v1::GetAttrRequest,
) -> Result<v1::AttrResponse, RpcError> {
    let ino = InodeId(request.ino);
    let granter = leases::granter(service, caller);
    let (attr, parent, is_inside) =
        access::read_inode(service, caller, "GetAttr", ino, |state, checker| {
            let attr = checker.getattr(ino)?;
            let parent = granter
                .as_ref()
                .and_then(|_| state.namespace().sole_parent(ino));
            // A credential that is confined to a subtree may read the attributes of the subtree's
            // ancestors. It gets no lease on them, because their changes are hidden from it.
            Ok((attr, parent, checker.check_reachable(ino).is_ok()))
        })
        .await?;
    let granter = granter.filter(|_| is_inside);
    let lease = leases::grant_inode(granter.as_ref(), ino, parent);
    // The client's kernel checks a directory's permissions for every path through it. So even a
    // directory that changes too often for a lease gets a brief lease, which ends with the current
    // lease term, on its permissions alone.
    let has_permissions = lease == 0
        && attr.kind == FileKind::Directory
        && !ino.is_snapshot()
        && granter.is_some_and(|granter| granter.grant_brief(&Target::Permissions(ino), None));
    Ok(v1::AttrResponse {
        attr: Some((&attr).into()),
        lease,
        brief: has_permissions.then_some(v1::BriefLeases {
            permissions: true,
            ..v1::BriefLeases::default()
        }),
        ..v1::AttrResponse::default()
    })
}

/// Returns the names of inodes and of their ancestors, but only names that `ReadDir` would return
/// to the caller too.
pub(crate) async fn handle_get_names(
    service: &MetaService,
    caller: &Caller,
    request: v1::GetNamesRequest,
) -> Result<v1::GetNamesResponse, RpcError> {
    if request.inodes.len() > NAME_REQUEST_INODES_MAX {
        return Err(invalid(format!(
            "cannot get the names of {} inodes: the limit is {NAME_REQUEST_INODES_MAX}",
            request.inodes.len()
        )));
    }
    read_budget::large_read(service, caller, |state| {
        let checker = AccessChecker::new(state, caller.credential());
        let mut visited = BTreeSet::new();
        let mut names = Vec::new();
        for mut ino in request.inodes.into_iter().map(InodeId) {
            while names.len() < NAMES_MAX
                && visited.insert(ino)
                && let Some((parent, name)) = state.namespace().name_of(ino)
                && checker.check_listable(parent).is_ok()
            {
                names.push(v1::InodeName {
                    ino: ino.0,
                    parent: parent.0,
                    name: name.into(),
                });
                ino = parent;
            }
        }
        v1::GetNamesResponse { names }
    })
    .await
}

pub(crate) async fn handle_read_dir(
    service: &MetaService,
    caller: &Caller,
    request: v1::ReadDirRequest,
) -> Result<v1::ReadDirResponse, RpcError> {
    let ino = InodeId(request.ino);
    let limit = match request.limit as usize {
        0 => READDIR_MAX,
        limit => limit.min(READDIR_MAX),
    };
    let granter = leases::granter(service, caller);
    if !request.with_attrs {
        let page = access::read_inode(service, caller, "ReadDir", ino, |state, checker| {
            checker.check_listable(ino)?;
            let page = state.namespace().read_names(ino, &request.after, limit);
            page.map_err(|code| ApplyError::Inode { ino, code })
        })
        .await?;
        let entries = page.entries.into_iter().map(|(name, dentry)| v1::DirEntry {
            name: name.into(),
            ino: dentry.ino.0,
            kind: convert::kind_to_wire(dentry.kind).into(),
            ..v1::DirEntry::default()
        });
        return Ok(v1::ReadDirResponse {
            entries: entries.collect(),
            end: page.end,
            parent: page.parent.0,
            is_leased: granter.is_some_and(|granter| granter.grant_listing(ino)),
        });
    }
    let page = access::read_current(
        service,
        caller,
        "ReadDir",
        ino,
        |state, checker| {
            checker.check_listable(ino)?;
            let page = state.namespace().readdir(ino, &request.after, limit);
            page.map_err(|code| ApplyError::Inode { ino, code })
        },
        |page| {
            // A lease on the directory also covers the attributes of its files with one link. Only
            // subdirectories and hard-linked files need their own check for changes in other
            // clients' write-behind logs.
            let attrs = page.entries.iter().map(|entry| &entry.attr);
            let uncovered = attrs.filter(|attr| attr.kind == FileKind::Directory || attr.nlink > 1);
            uncovered.map(|attr| attr.ino).collect()
        },
    )
    .await?;
    let granter = granter.filter(|granter| granter.grant_listing(ino));
    let entries = page
        .entries
        .into_iter()
        .map(|entry| v1::DirEntry {
            name: entry.name.into(),
            ino: entry.attr.ino.0,
            kind: convert::kind_to_wire(entry.attr.kind).into(),
            attr: Some((&entry.attr).into()),
            lease: leases::grant_entry(granter.as_ref(), ino, &entry.attr),
        })
        .collect();
    Ok(v1::ReadDirResponse {
        entries,
        end: page.end,
        parent: page.parent.0,
        is_leased: granter.is_some(),
    })
}

pub(crate) async fn handle_read_link(
    service: &MetaService,
    caller: &Caller,
    request: v1::ReadLinkRequest,
) -> Result<v1::ReadLinkResponse, RpcError> {
    let ino = InodeId(request.ino);
    let target = access::read_inode(service, caller, "ReadLink", ino, |state, checker| {
        checker.check_reachable(ino)?;
        let target = state.namespace().readlink(ino);
        target.map_err(|code| ApplyError::Inode { ino, code })
    })
    .await?;
    Ok(v1::ReadLinkResponse {
        target: target.into(),
    })
}

pub(crate) async fn handle_get_xattr(
    service: &MetaService,
    caller: &Caller,
    request: v1::GetXattrRequest,
) -> Result<v1::GetXattrResponse, RpcError> {
    let ino = InodeId(request.ino);
    let value = access::read_inode(service, caller, "GetXattr", ino, |_, checker| {
        checker.getxattr(ino, &request.name)
    })
    .await?;
    Ok(v1::GetXattrResponse {
        value: value.into(),
    })
}

pub(crate) async fn handle_list_xattr(
    service: &MetaService,
    caller: &Caller,
    request: v1::ListXattrRequest,
) -> Result<v1::ListXattrResponse, RpcError> {
    let ino = InodeId(request.ino);
    let names = access::read_inode(service, caller, "ListXattr", ino, |_, checker| {
        checker.listxattr(ino)
    })
    .await?;
    Ok(v1::ListXattrResponse {
        names: names.into_iter().map(Into::into).collect(),
    })
}

/// Reports the raw space that chunks can fill on the nodes that are neither dead nor draining.
/// Space used only by the trash counts as available, unless a policy protects it from eviction.
/// Adds the quota of the subvolume that contains the requested inode, if the caller can reach the
/// inode.
pub(crate) async fn handle_stat_fs(
    service: &MetaService,
    caller: &Caller,
    request: v1::StatFsRequest,
) -> Result<v1::StatFsResponse, RpcError> {
    let ino = InodeId(request.ino);
    let (nodes, counters, protected_bytes, (replication, erasure), limits) =
        read_budget::read(service, caller, |state| {
            let counted = |node: &&StorageNode| node.replica_class() == ReplicaClass::Counted;
            let nodes: Vec<StorageNode> = state
                .cluster()
                .nodes()
                .iter()
                .filter(counted)
                .cloned()
                .collect();
            let checker = AccessChecker::new(state, caller.credential());
            let subvolume = state
                .namespace()
                .subvolume_of(ino)
                .filter(|_| checker.check_reachable(ino).is_ok());
            let id = subvolume.map_or(SubvolumeId::NONE, |subvolume| subvolume.id);
            let limits = subvolume.map(|subvolume| {
                (
                    state.namespace().effective_quota(subvolume),
                    subvolume.usage,
                )
            });
            (
                nodes,
                state.counters(),
                state.chunks().protected_trash_bytes(),
                (
                    state.chunks().replication_of(id),
                    state.chunks().erasure_scheme_of(id),
                ),
                limits,
            )
        })
        .await?;
    let space = node_space(service, &nodes)?;
    let sum = |field: fn(&NodeSpace) -> u64| space.iter().map(field).fold(0, u64::saturating_add);
    let usable = |field: fn(&NodeSpace) -> u64| {
        let sizes: Vec<(&str, u64)> = nodes
            .iter()
            .zip(&space)
            .filter(|(_, space)| space.capacity_bytes > 0)
            .map(|(node, space)| (host(node), field(space)))
            .collect();
        match erasure {
            Some(scheme) => UsableSpace::on_distinct_nodes(&sizes, scheme.width() as usize),
            None => UsableSpace::of_replicas(&sizes, replication as usize),
        }
    };
    let raw_capacity = sum(|f| f.capacity_bytes);
    let raw_free = sum(NodeSpace::free_bytes);
    let evictable = counters
        .trash_replica_bytes
        .saturating_sub(protected_bytes)
        .min(raw_capacity - raw_free);
    let available = usable(NodeSpace::free_bytes)
        .raw_bytes()
        .saturating_add(evictable);
    let used = sum(|f| f.used_bytes).saturating_sub(evictable);
    // The usable capacity is computed for this subvolume's replication factor or stripe width.
    // Chunks with fewer replicas can lie outside of it, and yet count as used. Clients compute the
    // free space as capacity minus usage, so the capacity must include such chunks.
    let capacity = usable(|f| f.capacity_bytes)
        .raw_bytes()
        .max(used.saturating_add(available))
        .min(raw_capacity);
    Ok(v1::StatFsResponse {
        capacity_bytes: capacity,
        used_bytes: used,
        backup_bytes: counters.backup_replica_bytes,
        available_bytes: available,
        inodes: counters.inodes,
        replication,
        erasure: erasure.map(Into::into),
        quota: limits.map(|(quota, _)| quota.into()),
        usage: limits.map(|(_, usage)| usage.into()),
    })
}

/// The raw space of one storage node.
struct NodeSpace {
    capacity_bytes: u64,
    used_bytes: u64,
}

impl NodeSpace {
    fn free_bytes(&self) -> u64 {
        self.capacity_bytes.saturating_sub(self.used_bytes)
    }
}

/// Returns the capacity and usage of `nodes`. Only the leader receives heartbeats, so a follower
/// adds up the replicas in its metadata instead.
fn node_space(service: &MetaService, nodes: &[StorageNode]) -> Result<Vec<NodeSpace>, RpcError> {
    if service.read_bound.is_some() {
        let recorded = nodes.iter().map(|node| NodeSpace {
            capacity_bytes: node.capacity_bytes,
            used_bytes: service
                .raft
                .read_local(|state| state.chunks().summary().replicas_on(node.id).bytes),
        });
        return Ok(recorded.collect());
    }
    let leader = service.controller.try_leader()?;
    let stats = crate::leader::stats::node_stats(&leader, nodes);
    let reported = stats.iter().map(|stats| NodeSpace {
        capacity_bytes: stats.capacity_bytes,
        used_bytes: stats.used_bytes,
    });
    Ok(reported.collect())
}
