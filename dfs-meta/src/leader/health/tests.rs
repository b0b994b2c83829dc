//! Tests of the definition of healthy.

use dfs_proto::v1;

use super::*;

/// The result of [`evaluate`], with the messages split by level.
#[derive(Debug)]
struct HealthSummary {
    healthy: bool,
    problems: Vec<String>,
    warnings: Vec<String>,
    next_step: String,
}

impl HealthSummary {
    fn of(status: ClusterStatusResponse) -> Self {
        let health = evaluate(&status);
        Self {
            healthy: health.level() != HealthLevel::Unhealthy,
            problems: messages(&health, HealthLevel::Unhealthy),
            warnings: messages(&health, HealthLevel::Warning),
            next_step: health.next_step,
        }
    }
}

fn messages(health: &ClusterHealth, level: HealthLevel) -> Vec<String> {
    health
        .checks
        .iter()
        .filter(|check| check.level() == level)
        .map(|check| check.message.clone())
        .collect()
}

fn member(n: u64, leader: bool, reachable: bool) -> v1::MetaMember {
    v1::MetaMember {
        raft_id: n,
        name: format!("meta-{n}"),
        address: format!("h:{n}"),
        leader,
        voter: true,
        reachable,
        ..Default::default()
    }
}

fn node(n: u32, state: v1::NodeState) -> v1::NodeStatus {
    v1::NodeStatus {
        node_id: n,
        name: format!("storage-{n}"),
        state: state.into(),
        chunk_count: 5,
        ..Default::default()
    }
}

fn healthy_status() -> v1::ClusterStatusResponse {
    v1::ClusterStatusResponse {
        cluster_id: vec![0xab; 16].into(),
        leader: "meta-1".into(),
        members: vec![
            member(1, true, true),
            member(2, false, true),
            member(3, false, true),
        ],
        nodes: (1..=4).map(|n| node(n, v1::NodeState::Alive)).collect(),
        chunks: Some(v1::ChunkCounts {
            total: 5,
            full: 5,
            ..Default::default()
        }),
        detector: Some(v1::DetectorSettings {
            replication: 3,
            write_quorum: 2,
            ..Default::default()
        }),
        ..Default::default()
    }
}

#[test]
fn level_is_that_of_the_worst_check() {
    let mut response = healthy_status();
    let health = evaluate(&response);
    assert_eq!(
        (health.level(), health.writable_nodes),
        (HealthLevel::Ok, 4)
    );
    assert!(health.checks.is_empty());
    response.nodes[3] = node(4, NodeState::Dead);
    assert_eq!(evaluate(&response).level(), HealthLevel::Warning);
    response.unreadable = 1;
    let health = evaluate(&response);
    assert_eq!(health.level(), HealthLevel::Unhealthy);
    let kinds: Vec<Kind> = health.checks.iter().map(HealthCheck::kind).collect();
    assert_eq!(kinds, [Kind::ChunksUnreadable, Kind::NodeDead]);
}

#[test]
fn halted_gc_is_unhealthy() {
    let mut response = healthy_status();
    response.gc_halted = "the link count of inode 7 underflowed".into();
    let status = HealthSummary::of(response);
    assert!(
        !status.healthy && status.next_step.contains("a bug in dfs"),
        "{status:?}"
    );
    assert_eq!(
        status.problems,
        ["garbage collection is stopped: the link count of inode 7 underflowed"]
    );
}

#[test]
fn nearly_full_metadata_disk_is_a_warning() {
    assert_eq!(check_metadata_disk("meta-1", 10 << 30, 100 << 30), None);
    assert_eq!(
        check_metadata_disk("meta-1", 0, 0),
        None,
        "the size is unknown"
    );
    let check = check_metadata_disk("meta-2", 9 << 30, 100 << 30).expect("is nearly full");
    assert_eq!(check.level(), HealthLevel::Warning);
    assert_eq!(
        check.message,
        "metadata node meta-2 has 9.0 GiB of 100.0 GiB free on its disk and will stop when the disk \
         is full"
    );
}

#[test]
fn next_step_suggests_waiting_only_while_repair_progresses() {
    let mut response = healthy_status();
    response.repair = Some(v1::RepairProgress {
        missing_replicas: 5,
        ..Default::default()
    });
    assert!(
        HealthSummary::of(response.clone())
            .next_step
            .contains("`dfsctl repair queue`")
    );
    response.repair_active = 2;
    assert!(
        HealthSummary::of(response.clone())
            .next_step
            .contains("`dfsctl wait healthy`")
    );
    response.out_of_space = "0 of 4 live storage nodes have free space".into();
    response
        .nodes
        .iter_mut()
        .for_each(|node| (node.capacity_bytes, node.used_bytes) = (100, 99));
    assert!(
        HealthSummary::of(response.clone())
            .next_step
            .contains("add storage nodes, or delete files")
    );
    response.nodes[0].used_bytes = 0;
    assert!(
        HealthSummary::of(response.clone())
            .next_step
            .contains("`dfsctl rebalance start`"),
        "one node was added"
    );
    response.out_of_space.clear();
    response.nodes[1..]
        .iter_mut()
        .for_each(|node| node.state = v1::NodeState::Dead.into());
    assert!(
        HealthSummary::of(response.clone())
            .next_step
            .contains("restart or add"),
        "one node is too few for a write"
    );
    response.chunks = Some(v1::ChunkCounts {
        total: 5,
        missing: 1,
        ..Default::default()
    });
    assert!(
        HealthSummary::of(response)
            .next_step
            .contains("`dfsctl fsck`")
    );
}

#[test]
fn stalled_drain_suggests_dry_run() {
    let mut response = healthy_status();
    response.nodes[0].admin = v1::AdminState::Draining.into();
    response.nodes[0].drain_remaining = Some(v1::ChunkTotals {
        chunks: 3,
        bytes: 30,
    });
    let stuck = &HealthSummary::of(response.clone()).warnings[0];
    assert!(
        stuck.contains("`dfsctl node drain storage-1 --dry-run`"),
        "{stuck}"
    );
    response.repair_active = 1;
    let moving = &HealthSummary::of(response).warnings[0];
    assert!(
        moving.contains("left to move") && !moving.contains("--dry-run"),
        "{moving}"
    );
}

#[test]
fn failed_disk_is_a_warning() {
    let mut response = healthy_status();
    let disk = |failed| v1::DiskReport {
        path: "/d".into(),
        failed,
        reason: "EIO".into(),
        ..Default::default()
    };
    response.nodes[1].disks = vec![disk(false), disk(true)];
    let status = HealthSummary::of(response);
    assert!(status.healthy, "health depends only on replication");
    assert_eq!(status.warnings, ["storage-2: disk /d has failed: EIO"]);
}

#[test]
fn pending_rescan_is_unhealthy() {
    let mut response = healthy_status();
    response.nodes[1].rescan_pending = true;
    let status = HealthSummary::of(response.clone());
    assert!(!status.healthy && status.problems.len() == 1, "{status:?}");
    assert!(
        status.problems[0].starts_with("storage-2 has lost all or part of a disk"),
        "{status:?}"
    );
    response.nodes[1].state = v1::NodeState::Dead.into();
    assert!(
        HealthSummary::of(response).healthy,
        "the replicas of a dead node are not live"
    );
}

#[test]
fn misplaced_chunks_warning_suggests_rebalance() {
    let count = |chunks| {
        Some(v1::MisplacedChunks {
            chunks,
            at_ns: 1_700_000_000_000_000_000,
        })
    };
    let status = HealthSummary::of(v1::ClusterStatusResponse {
        misplaced: count(2),
        ..healthy_status()
    });
    assert!(status.healthy, "no replica is missing");
    let [warning_text] = &status.warnings[..] else {
        panic!("{status:?}")
    };
    assert!(
        warning_text.starts_with("the replicas of 2 chunks share a failure domain"),
        "{warning_text}"
    );
    assert!(
        warning_text.contains("as of 2023-11-14")
            && warning_text.contains("`dfsctl rebalance start`"),
        "{warning_text}"
    );
    assert!(
        HealthSummary::of(v1::ClusterStatusResponse {
            misplaced: count(0),
            ..healthy_status()
        })
        .warnings
        .is_empty()
    );
}

#[test]
fn under_replicated_chunk_is_unhealthy() {
    for counts in [
        v1::ChunkCounts {
            total: 5,
            full: 4,
            under_replicated: 1,
            ..Default::default()
        },
        v1::ChunkCounts {
            total: 5,
            full: 4,
            endangered: 1,
            ..Default::default()
        },
        v1::ChunkCounts {
            total: 5,
            full: 4,
            missing: 1,
            ..Default::default()
        },
    ] {
        let status = HealthSummary::of(v1::ClusterStatusResponse {
            chunks: Some(counts),
            ..healthy_status()
        });
        assert!(!status.healthy && status.problems.len() == 1, "{status:?}");
    }
}

#[test]
fn replicating_chunks_are_healthy() {
    let response = |under_replicated, replicating| {
        let counts = v1::ChunkCounts {
            total: 5,
            full: 5 - under_replicated,
            under_replicated,
            ..Default::default()
        };
        v1::ClusterStatusResponse {
            chunks: Some(counts),
            replicating,
            ..healthy_status()
        }
    };
    let status = HealthSummary::of(response(2, 2));
    assert!(status.healthy, "{status:?}");

    let status = HealthSummary::of(response(3, 2));
    assert!(
        !status.healthy && status.problems[0].starts_with("1 chunk is under-replicated"),
        "{status:?}"
    );
}

#[test]
fn dead_node_is_a_warning_when_fully_replicated() {
    let mut response = healthy_status();
    response.nodes[3] = node(4, v1::NodeState::Dead);
    let status = HealthSummary::of(response);
    assert!(status.healthy);
    assert_eq!(status.warnings.len(), 1, "{status:?}");
}

#[test]
fn suspect_node_with_chunks_is_unhealthy() {
    let mut response = healthy_status();
    response.nodes[3] = node(4, v1::NodeState::Suspect);
    assert!(!HealthSummary::of(response.clone()).healthy);
    response.nodes[3].chunk_count = 0;
    assert!(HealthSummary::of(response).healthy);
}

#[test]
fn unreadable_chunks_are_unhealthy_during_maintenance() {
    let status = HealthSummary::of(v1::ClusterStatusResponse {
        unreadable: 2,
        ..healthy_status()
    });
    assert!(!status.healthy);
    assert_eq!(
        status.problems,
        ["2 chunks are unreadable (every live replica is on an unresponsive node)"]
    );
    assert!(
        status.next_step.starts_with("bring the unresponsive"),
        "{}",
        status.next_step
    );
}

#[test]
fn admin_states_are_warnings_with_progress() {
    let mut response = healthy_status();
    response.nodes[0] = v1::NodeStatus {
        admin: v1::AdminState::Draining.into(),
        drain_remaining: Some(v1::ChunkTotals {
            chunks: 3,
            bytes: 3 << 20,
        }),
        ..node(1, v1::NodeState::Draining)
    };
    response.nodes[1].admin = v1::AdminState::Drained.into();
    // A node in maintenance is expected to be unresponsive.
    response.nodes[2] = v1::NodeStatus {
        admin: v1::AdminState::Maintenance.into(),
        maintenance_until_ns: 1_700_000_000_000_000_000,
        last_seen_ms: 60_000,
        ..node(3, v1::NodeState::Suspect)
    };
    let progress = |missing_replicas| {
        Some(v1::RepairProgress {
            missing_replicas,
            bytes_per_s: 1024.0,
            eta_ms: Some(3000),
            ..Default::default()
        })
    };
    response.repair = progress(0);
    let warning_text = HealthSummary::of(response.clone()).warnings.join("\n");
    assert!(
        warning_text.contains("1.0 KiB/s\n"),
        "unlinked-open files have no ETA: {warning_text}"
    );
    response.repair = progress(3);
    let status = HealthSummary::of(response);
    assert!(status.healthy, "{status:?}");
    let warning_text = status.warnings.join("\n");
    for fragment in [
        "storage-1 is being drained: 3 chunks (3.0 MiB) left to move at 1.0 KiB/s, done in \
         3.0 s",
        "storage-2 is drained; to remove it from the cluster, run `dfsctl node remove storage-2`",
        "storage-3 is in maintenance until 2023-11-14",
        "last seen 60 s ago",
    ] {
        assert!(
            warning_text.contains(fragment),
            "{fragment}: {warning_text}"
        );
    }
}

#[test]
fn metadata_is_healthy_with_a_leader_and_a_majority() {
    let mut response = healthy_status();
    response.members[2].reachable = false;
    let status = HealthSummary::of(response.clone());
    assert!(status.healthy && status.warnings.len() == 1, "{status:?}");
    response.members[1].reachable = false;
    assert!(!HealthSummary::of(response.clone()).healthy);
    assert!(
        !HealthSummary::of(v1::ClusterStatusResponse {
            leader: String::new(),
            ..healthy_status()
        })
        .healthy
    );
}

#[test]
fn nearly_full_storage_node_is_a_warning() {
    let mut response = healthy_status();
    for (node, used_bytes) in response.nodes.iter_mut().zip([900, 901, 1000, 1000]) {
        node.used_bytes = used_bytes;
        node.capacity_bytes = 1000;
    }
    response.nodes[3].admin = v1::AdminState::Drained.into();
    let status = HealthSummary::of(response);
    assert!(status.healthy, "every chunk is fully replicated");
    assert_eq!(
        status.warnings[0],
        "storage is more than 90 % full on storage-2, storage-3; add storage nodes or delete \
         files"
    );
}

#[test]
fn too_few_live_nodes_are_reported() {
    let mut response = healthy_status();
    response.nodes.truncate(1);
    let status = HealthSummary::of(response);
    assert!(
        !status.healthy && status.problems[0].starts_with("writes fail: 1 storage node"),
        "{:?}",
        status.problems
    );
    let mut response = healthy_status();
    response.nodes.truncate(2);
    assert!(HealthSummary::of(response).warnings[0].contains("cannot have 3 replicas"));
}
