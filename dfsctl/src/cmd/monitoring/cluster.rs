//! Cluster overview: `status`, `node list` and `df`.
//!
//! JSON: `status` prints [`ClusterStatus`]; `node list` prints the array of its `nodes`; `df`
//! prints `{capacity_bytes, used_bytes, backup_bytes, available_bytes, replication, erasure,
//! storable_bytes, inodes, classes}`. All sizes count every replica, except `storable_bytes`.
//! `classes` is as in `dfsctl class`, and is empty without the role admin.

use std::time::Duration;

use dfs_admin_views::{
    class::ClassStatus,
    connection::{Connection, with_leader_timeout},
    error::CliError,
    exit::ExitStatus,
    format::{bytes, escape, format_duration_ms, percent},
    health::HealthLevel,
    status::{ClusterStatus, DiskStatus, MetaNodeStatus, StorageNodeStatus, complete_status},
};
use dfs_proto::v1::NodeState;
use dfs_types::{credential::Role, disk_report::DiskLoad};
use futures::future::join_all;
use serde::Serialize;

use crate::{
    cmd::storage::class::space_table,
    context::Context,
    table::{Table, detail_lines},
};

/// How long `status` waits for a leader. An election takes less than 2 s, so a longer wait
/// indicates a problem that the user should see.
const LEADER_TIMEOUT: Duration = Duration::from_secs(10);

/// # Errors
/// Also fails if the health level is not `OK`, which sets the exit code.
pub(crate) fn status(context: &Context) -> Result<(), CliError> {
    let (status, error) = context.with_health_client(async |dfs| {
        match with_leader_timeout(LEADER_TIMEOUT, dfs.admin().cluster_status()).await {
            Ok(wire) => Ok((complete_status(dfs, wire).await, None)),
            Err(error) if error.exit == ExitStatus::Unreachable => {
                Ok((status_without_leader(dfs).await, Some(error)))
            }
            Err(error) => Err(error),
        }
    })?;
    context.out.print(&status, &status_lines(&status))?;
    if let Some(error) = error {
        return Err(error);
    }
    match status.health.level {
        HealthLevel::Ok => Ok(()),
        HealthLevel::Warn => Err(CliError::health_warning("the cluster's health is WARN")),
        HealthLevel::Err => Err(CliError::unhealthy("the cluster's health is ERR")),
    }
}

/// Queries each metadata node directly. Used when there is no leader.
async fn status_without_leader(dfs: &Connection) -> ClusterStatus {
    let requests = dfs.options().meta.iter().map(async |address| {
        let response = dfs.admin().meta_status(address).await.ok();
        (
            MetaNodeStatus::without_leader("?", address, response.as_ref()),
            response,
        )
    });
    let (members, responses): (Vec<_>, Vec<_>) = join_all(requests).await.into_iter().unzip();
    let responses: Vec<_> = responses.into_iter().flatten().collect();
    ClusterStatus::without_leader(members, &responses)
}

fn status_lines(status: &ClusterStatus) -> Vec<String> {
    let members = Table::new(&status.meta.members)
        .left("METADATA", |node| escape(&node.name))
        .left("ADDRESS", |node| escape(&node.address))
        .left("ROLE", |node| &node.role)
        .left(
            "REACHABLE",
            |node| if node.reachable { "yes" } else { "NO" },
        )
        .right("LAG", |node| node.lag);
    let mut sections = vec![
        status.summary(),
        detail_lines(&status.details()),
        members.lines(),
    ];
    if !status.nodes.is_empty() {
        sections.push(node_lines(status));
    }
    sections.join(&String::new())
}

fn node_lines(status: &ClusterStatus) -> Vec<String> {
    let is_mixed = status.storage_classes.is_mixed();
    Table::new(&status.nodes)
        .left("STORAGE", |node| escape(&node.name))
        .left("ADDRESS", |node| escape(&node.address))
        .left("RACK", |node| escape(&node.rack))
        .optional("CLASS", |node| node.class.filter(|_| is_mixed))
        .left("STATE", StorageNodeStatus::state_label)
        .optional("PLACEMENT", StorageNodeStatus::describe_avoidance)
        .right("USED", |node| bytes(node.used_bytes))
        .right("CAPACITY", |node| bytes(node.capacity_bytes))
        .right("%", |node| percent(node.used_bytes, node.capacity_bytes))
        .right("CHUNKS", |node| node.chunk_count)
        .right("LAST SEEN", |node| format_duration_ms(node.last_seen_ms))
        .left("IF IT FAILS", StorageNodeStatus::describe_failure_impact)
        .lines()
}

pub(crate) fn nodes(context: &Context) -> Result<(), CliError> {
    let status = context.with_health_client(async |dfs| Ok(ClusterStatus::fetch(dfs).await?))?;
    let mut lines = node_lines(&status);
    if status.nodes.iter().any(|node| !node.disks.is_empty()) {
        lines.push(String::new());
        lines.extend(disk_lines(&status.nodes));
    }
    context.out.print(&status.nodes, &lines)
}

fn disk_lines(nodes: &[StorageNodeStatus]) -> Vec<String> {
    let disks: Vec<_> = nodes
        .iter()
        .flat_map(|node| node.disks.iter().map(move |disk| (node, disk)))
        .collect();
    Table::new(&disks)
        .left("STORAGE", |(node, _)| escape(&node.name))
        .left("DISK", |(_, disk)| escape(&disk.path))
        .right("USED", |(_, disk)| bytes(disk.used_bytes))
        .right("CAPACITY", |(_, disk)| bytes(disk.capacity_bytes))
        .right("%", |(_, disk)| {
            percent(disk.used_bytes, disk.capacity_bytes)
        })
        .right("CHUNKS", |(_, disk)| disk.chunk_count)
        .left("KIND", |(_, disk)| {
            load_cell(disk, |load| if load.rotating { "hdd" } else { "ssd" })
        })
        .right("BUSY", |(_, disk)| {
            load_cell(disk, |load| percent(load.busy_percent.into(), 100))
        })
        .right("QUEUE", |(_, disk)| {
            load_cell(disk, |load| load.queue_length)
        })
        .left("STATE", |(node, disk)| {
            match (disk.failed, disk.read_only) {
                _ if node.state == NodeState::Dead => "unknown".into(),
                (true, _) => format!("FAILED: {}", escape(&disk.reason)),
                (false, true) => "READ-ONLY".into(),
                (false, false) => "ok".into(),
            }
        })
        .lines()
}

fn load_cell<T: ToString>(disk: &DiskStatus, value: impl Fn(DiskLoad) -> T) -> String {
    disk.load
        .map_or_else(|| "-".into(), |load| value(load).to_string())
}

/// The space of the cluster. All sizes count every replica, except `storable_bytes`.
#[derive(Serialize)]
struct CapacityView {
    capacity_bytes: u64,
    used_bytes: u64,
    /// The part of `used_bytes` that only metadata backups hold.
    backup_bytes: u64,
    available_bytes: u64,
    replication: u32,
    /// The erasure coding scheme of cold data, if there is one. It then determines
    /// `storable_bytes`.
    erasure: Option<String>,
    storable_bytes: u64,
    inodes: u64,
    classes: Vec<ClassStatus>,
}

pub(crate) fn df(context: &Context) -> Result<(), CliError> {
    let (space, classes) = context.with_client(async |dfs| {
        let space = dfs.statfs().await?;
        // Every client may ask for the space, but the storage classes come from the cluster status,
        // which is requested only for an administrator.
        if dfs.options().credentials.credential().role != Role::Admin {
            return Ok((space, Vec::new()));
        }
        let status = ClusterStatus::fetch(dfs).await?;
        Ok((space, status.storage_classes.classes))
    })?;
    let view = CapacityView {
        capacity_bytes: space.capacity_bytes,
        used_bytes: space.used_bytes,
        backup_bytes: space.backup_bytes,
        available_bytes: space.available_bytes,
        replication: space.replication,
        erasure: space.erasure.map(|scheme| scheme.to_string()),
        storable_bytes: space.usable_bytes(space.available_bytes),
        inodes: space.inodes,
        classes,
    };
    let table = Table::new(std::slice::from_ref(&view))
        .right("CAPACITY", |view| bytes(view.capacity_bytes))
        .right("USED", |view| bytes(view.used_bytes))
        .right("AVAILABLE", |view| bytes(view.available_bytes))
        .right("USE%", |view| {
            format!("{} %", percent(view.used_bytes, view.capacity_bytes))
        })
        .right("REPLICAS", |view| match &view.erasure {
            Some(scheme) => format!("{}, then {scheme}", view.replication),
            None => view.replication.to_string(),
        })
        .right("STORABLE", |view| bytes(view.storable_bytes))
        .right("INODES", |view| view.inodes)
        .right("BACKUPS", |view| bytes(view.backup_bytes));
    let mut lines = table.lines();
    if view.classes.len() > 1 {
        lines.push(String::new());
        lines.extend(space_table(&view.classes).lines());
    }
    context.out.print(&view, &lines)
}
