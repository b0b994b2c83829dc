//! Changes the replication factor and the write quorum.
//!
//! The state machine accepts every consistent setting. This module rejects those that would harm
//! the cluster in its current state.

use dfs_fsm::{Command, MetaState};
use dfs_proto::{status::RpcError, v1};
use dfs_types::{NodeId, SubvolumeId, node::NodeState};

use super::placement::candidate::Candidate;
use crate::leader::{
    Leader, LeaderError, LeaderSettings, error::nodes_in_service, nodes::classes::PolicyChange,
};

/// The effects of a replication change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ReplicationPreview {
    /// Bytes of the replicas to create, including those that were already missing.
    pub(crate) copy_bytes: u64,
    /// Bytes that the storage nodes in service can accept without evicting trash.
    pub(crate) free_bytes: u64,
    /// Problems to expect.
    pub(crate) warnings: Vec<String>,
}

/// The replicas that the chunks need after the change. Subvolumes with their own replication factor
/// keep it.
struct ReplicaDemand {
    /// For each group of chunks, its replication factor and the size in bytes of one replica of its
    /// chunks.
    bytes_by_factor: Vec<(u32, u64)>,
    /// See [`ReplicationPreview::copy_bytes`].
    copy_bytes: u64,
}

/// Changes the replication factor and the write quorum, unless `dry_run` is set. Returns the
/// settings now in effect and the preview of the change.
pub(crate) async fn change(
    leader: &Leader,
    replication: u32,
    write_quorum: u32,
    dry_run: bool,
) -> Result<(dfs_fsm::ClusterSettings, ReplicationPreview), RpcError> {
    let metadata = leader.term.read_linearizable(MetaState::clone).await?;
    let before = metadata.cluster().settings();
    let after = before
        .with_replication(replication, write_quorum)
        .ok_or(LeaderError::Rejected(
            dfs_fsm::ApplyError::InvalidReplication {
                replication,
                write_quorum,
            },
        ))?;
    let wanted = |id: SubvolumeId| metadata.chunks().replication_with(id, replication);
    let report = leader.redundancy.report(&metadata).await?;
    let demand = ReplicaDemand {
        bytes_by_factor: metadata
            .chunks()
            .summary()
            .groups()
            .map(|(group, _, totals)| match group.role.scheme() {
                Some(_) => (1, totals.bytes),
                None => (wanted(group.subvolume), totals.bytes),
            })
            .collect(),
        copy_bytes: report.bytes_to_copy(wanted),
    };
    let preview = preview(
        before,
        after,
        &demand,
        &leader.placement.candidates(&metadata),
        |id| metadata.chunks().summary().replicas_on(id).bytes,
        leader.term.settings(),
    )?;
    PolicyChange::of_subvolume(&metadata, SubvolumeId::NONE, |own| {
        own.replicas = Some(replication);
    })
    .check(leader, &metadata)?;
    if dry_run || after == before {
        return Ok((before, preview));
    }
    let command = Command::SetReplication(v1::ClusterSettings {
        chunk_size: 0,
        replication,
        write_quorum,
    });
    leader.term.apply(command).await?;
    tracing::info!(
        replication,
        write_quorum,
        "replication factor or write quorum changed"
    );
    leader.repair.wake();
    Ok((after, preview))
}

/// Checks the change from `before` to `after`, and returns its effects. `stored_on` returns the
/// bytes of all chunks on a node.
fn preview(
    before: dfs_fsm::ClusterSettings,
    after: dfs_fsm::ClusterSettings,
    demand: &ReplicaDemand,
    candidates: &[Candidate],
    stored_on: impl Fn(NodeId) -> u64,
    settings: &LeaderSettings,
) -> Result<ReplicationPreview, LeaderError> {
    let dfs_fsm::ClusterSettings {
        replication,
        write_quorum,
        ..
    } = after;
    let in_service = || candidates.iter().filter(|c| c.state == NodeState::Alive);
    let nodes = in_service().count();
    if write_quorum > before.write_quorum && write_quorum as usize > nodes {
        return Err(LeaderError::QuorumTooHigh {
            nodes,
            write_quorum,
        });
    }
    let free_space = |c: &Candidate| {
        let headroom_bytes = (c.capacity_bytes / 1000 * settings.trash_headroom_per_mille)
            .saturating_add(settings.reserve_bytes);
        c.capacity_bytes
            .saturating_sub(c.used_bytes)
            .saturating_sub(headroom_bytes)
    };
    let free_bytes = in_service().map(free_space).fold(0, u64::saturating_add);
    // Excess replicas may remain from an earlier setting, so check whether the final state fits. A
    // node holds at most one replica of each chunk.
    let logical_bytes: u64 = demand.bytes_by_factor.iter().map(|(_, bytes)| bytes).sum();
    let fits = in_service()
        .map(|c| {
            free_space(c)
                .saturating_add(stored_on(c.id))
                .min(logical_bytes)
        })
        .fold(0, u64::saturating_add);
    let needed_bytes = demand
        .bytes_by_factor
        .iter()
        .map(|(factor, bytes)| bytes.saturating_mul(nodes.min(*factor as usize) as u64))
        .fold(0, u64::saturating_add);
    if replication > before.replication && needed_bytes > fits {
        return Err(LeaderError::ReplicasDoNotFit {
            replication,
            needed_bytes,
            available_bytes: fits,
        });
    }
    let mut warnings = Vec::new();
    if replication as usize > nodes {
        warnings.push(format!(
            "{}: chunks stay under-replicated until there are {replication}",
            nodes_in_service(nodes)
        ));
    }
    if write_quorum > 1 && write_quorum as usize == nodes {
        warnings.push(format!(
            "writes need all {nodes} storage nodes and will block while one restarts"
        ));
    }
    if replication == 1 {
        warnings.push("every chunk has a single replica: a disk failure loses data".to_owned());
    }
    Ok(ReplicationPreview {
        copy_bytes: demand.copy_bytes,
        free_bytes,
        warnings,
    })
}

#[cfg(test)]
mod tests {
    use dfs_types::ErrorCode;

    use super::*;

    /// Nodes with room for 950 bytes each.
    fn nodes(count: u32) -> Vec<Candidate> {
        let node = |id| Candidate {
            id: NodeId(id),
            state: NodeState::Alive,
            draining: false,
            rack: String::new(),
            host: String::new(),
            class: None,
            capacity_bytes: 2000,
            used_bytes: 950,
            outstanding_bytes: 0,
            disks: 1,
            queue_length: 0,
            recently_failed: false,
        };
        (1..=count).map(node).collect()
    }

    /// A change while each node holds `stored_on` bytes of `stored`.
    fn change_with(
        from: (u32, u32),
        to: (u32, u32),
        (stored, stored_on): (u64, u64),
        nodes: &[Candidate],
    ) -> Result<ReplicationPreview, ErrorCode> {
        let settings = |(replication, write_quorum)| dfs_fsm::ClusterSettings {
            replication,
            write_quorum,
            ..Default::default()
        };
        let demand = ReplicaDemand {
            bytes_by_factor: vec![(to.0, stored)],
            copy_bytes: 0,
        };
        let preview = preview(
            settings(from),
            settings(to),
            &demand,
            nodes,
            |_| stored_on,
            &LeaderSettings::default(),
        );
        preview.map_err(|error| error.code())
    }

    fn change(
        from: (u32, u32),
        to: (u32, u32),
        stored: u64,
        nodes: &[Candidate],
    ) -> Result<ReplicationPreview, ErrorCode> {
        change_with(from, to, (stored, 0), nodes)
    }

    #[test]
    fn rejects_change_that_stops_writes_or_does_not_fit() {
        let all = nodes(3);
        assert_eq!(
            change((1, 1), (3, 2), 1, &all[..1]),
            Err(ErrorCode::NotPermitted)
        );
        assert!(
            change((3, 3), (3, 2), 1, &all[..1]).is_ok(),
            "lowering the write quorum is always allowed"
        );
        assert!(change((2, 2), (3, 2), 950, &all).is_ok());
        assert_eq!(
            change((2, 2), (3, 2), 951, &all),
            Err(ErrorCode::NotPermitted)
        );
        assert!(
            change_with((1, 1), (3, 2), (1800, 900), &all).is_ok(),
            "the replicas still exist"
        );
        let mut unequal = nodes(2);
        unequal[0].capacity_bytes = 10_000;
        assert_eq!(
            change((1, 1), (2, 1), 1000, &unequal),
            Err(ErrorCode::NotPermitted),
            "each node holds at most one replica"
        );
    }

    #[test]
    fn risky_changes_produce_warnings() {
        let warnings = |to, nodes: &[Candidate]| {
            change((2, 1), to, 0, nodes).map(|preview| preview.warnings.len())
        };
        let all = nodes(3);
        assert_eq!(warnings((3, 2), &all), Ok(0));
        assert_eq!(warnings((4, 2), &all), Ok(1), "too few nodes");
        assert_eq!(warnings((2, 2), &all[..2]), Ok(1), "no node may restart");
        assert_eq!(warnings((1, 1), &all), Ok(1), "a single replica");
    }
}
