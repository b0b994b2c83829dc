//! Tests of the definition of healthy and of the shape of the JSON document.

use super::*;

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

fn good() -> v1::ClusterStatusResponse {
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
fn healthy_cluster_has_no_problems_or_warnings() {
    let status = ClusterStatus::new(good());
    assert!(
        status.healthy && status.problems.is_empty() && status.warnings.is_empty(),
        "{status:?}"
    );
    assert_eq!(status.summary(), ["healthy: 5 chunks are fully replicated"]);
    assert!(
        status
            .next_failure()
            .starts_with("any one storage node can fail without endangering data; ")
    );
}

#[test]
fn repair_shows_rate_and_eta() {
    let status = |eta_ms, out_of_space| {
        let mut progress = v1::RepairProgress {
            eta_ms,
            out_of_space: out_of_space,
            ..Default::default()
        };
        progress.missing_replicas = 5;
        progress.missing_bytes = 20 << 20;
        progress.bytes_per_s = f64::from(3 << 20);
        ClusterStatus::new(v1::ClusterStatusResponse {
            repair: Some(progress),
            repair_active: 2,
            ..good()
        })
    };
    let json = serde_json::to_value(status(Some(7500), false)).expect("serializes");
    assert_eq!(json["repair"]["bytes_per_s"], 3 << 20);
    assert_eq!(json["repair"]["eta_ms"], 7500);
    for (eta_ms, out_of_space, end) in [
        (Some(7500), false, "done in 7.5 s"),
        (None, false, "no ETA yet"),
        (None, true, "no node has space for some of them"),
    ] {
        let line = (
            "repair",
            format!("2 running, 5 replicas (20.0 MiB) to create at 3.0 MiB/s, {end}"),
        );
        let details = status(eta_ms, out_of_space).details();
        assert!(details.contains(&line), "{details:?}");
    }
}

#[test]
fn next_step_suggests_waiting_only_while_repair_progresses() {
    let mut wire = good();
    wire.repair = Some(v1::RepairProgress {
        missing_replicas: 5,
        ..Default::default()
    });
    assert!(
        ClusterStatus::new(wire.clone())
            .next_step()
            .contains("`dfsctl repair queue`")
    );
    wire.repair_active = 2;
    assert!(
        ClusterStatus::new(wire.clone())
            .next_step()
            .contains("`dfsctl wait healthy`")
    );
    wire.out_of_space = "0 of 4 live storage nodes have free space".into();
    wire.nodes
        .iter_mut()
        .for_each(|node| (node.capacity_bytes, node.used_bytes) = (100, 99));
    assert!(
        ClusterStatus::new(wire.clone())
            .next_step()
            .contains("add storage nodes, or delete files")
    );
    wire.nodes[0].used_bytes = 0;
    assert!(
        ClusterStatus::new(wire.clone())
            .next_step()
            .contains("`dfsctl rebalance start`"),
        "one node was added"
    );
    wire.out_of_space.clear();
    wire.nodes[1..]
        .iter_mut()
        .for_each(|node| node.state = v1::NodeState::Dead.into());
    assert!(
        ClusterStatus::new(wire.clone())
            .next_step()
            .contains("restart or add"),
        "one node is too few for a write"
    );
    wire.chunks = Some(v1::ChunkCounts {
        total: 5,
        missing: 1,
        ..Default::default()
    });
    assert!(
        ClusterStatus::new(wire)
            .next_step()
            .contains("`dfsctl fsck`")
    );
}

#[test]
fn stalled_drain_suggests_dry_run() {
    let mut wire = good();
    wire.nodes[0].admin = v1::AdminState::Draining.into();
    wire.nodes[0].drain_remaining = Some(v1::ChunkTotals {
        chunks: 3,
        bytes: 30,
    });
    let stuck = &ClusterStatus::new(wire.clone()).warnings[0];
    assert!(
        stuck.contains("`dfsctl node drain storage-1 --dry-run`"),
        "{stuck}"
    );
    wire.repair_active = 1;
    let moving = &ClusterStatus::new(wire).warnings[0];
    assert!(
        moving.contains("left to move") && !moving.contains("--dry-run"),
        "{moving}"
    );
}

#[test]
fn failed_disk_is_a_warning() {
    let mut wire = good();
    let disk = |failed| v1::DiskReport {
        path: "/d".into(),
        failed,
        reason: "EIO".into(),
        ..Default::default()
    };
    wire.nodes[1].disks = vec![disk(false), disk(true)];
    let status = ClusterStatus::new(wire);
    assert!(status.healthy, "health depends only on replication");
    assert_eq!(status.warnings, ["storage-2: disk /d has failed: EIO"]);
}

#[test]
fn pending_rescan_is_unhealthy() {
    let mut wire = good();
    wire.nodes[1].rescan_pending = true;
    let status = ClusterStatus::new(wire.clone());
    assert!(!status.healthy && status.problems.len() == 1, "{status:?}");
    assert!(
        status.problems[0].starts_with("storage-2 has lost all or part of a disk"),
        "{status:?}"
    );
    wire.nodes[1].state = v1::NodeState::Dead.into();
    assert!(
        ClusterStatus::new(wire).healthy,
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
    let status = ClusterStatus::new(v1::ClusterStatusResponse {
        misplaced: count(2),
        ..good()
    });
    assert!(status.healthy, "no replica is missing");
    let [remark] = &status.warnings[..] else {
        panic!("{status:?}")
    };
    assert!(
        remark.starts_with("the replicas of 2 chunks share a failure domain"),
        "{remark}"
    );
    assert!(
        remark.contains("as of 2023-11-14") && remark.contains("`dfsctl rebalance start`"),
        "{remark}"
    );
    assert!(
        ClusterStatus::new(v1::ClusterStatusResponse {
            misplaced: count(0),
            ..good()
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
        let status = ClusterStatus::new(v1::ClusterStatusResponse {
            chunks: Some(counts),
            ..good()
        });
        assert!(!status.healthy && status.problems.len() == 1, "{status:?}");
    }
}

#[test]
fn replicating_chunks_are_healthy() {
    let wire = |under_replicated, replicating| {
        let counts = v1::ChunkCounts {
            total: 5,
            full: 5 - under_replicated,
            under_replicated,
            ..Default::default()
        };
        v1::ClusterStatusResponse {
            chunks: Some(counts),
            replicating: replicating,
            ..good()
        }
    };
    let status = ClusterStatus::new(wire(2, 2));
    assert!(status.healthy, "{status:?}");
    assert_eq!(
        status.summary()[0],
        "healthy: 2 new chunks are still replicating, and all others are fully replicated"
    );
    let status = ClusterStatus::new(wire(3, 2));
    assert!(
        !status.healthy && status.problems[0].starts_with("1 chunk is under-replicated"),
        "{status:?}"
    );
}

#[test]
fn worst_next_failure_is_reported() {
    let mut wire = good();
    wire.nodes[0].endangered_on_failure = Some(v1::ChunkTotals {
        chunks: 3,
        bytes: 300,
    });
    wire.nodes[1].endangered_on_failure = Some(v1::ChunkTotals {
        chunks: 120,
        bytes: 12_000,
    });
    let words = ClusterStatus::new(wire.clone()).next_failure();
    assert!(
        words.starts_with("if storage-2 fails: 0 chunks lost, 120 endangered; "),
        "{words}"
    );
    wire.nodes[2].lost_on_failure = Some(v1::ChunkTotals {
        chunks: 1,
        bytes: 1024,
    });
    let words = ClusterStatus::new(wire.clone()).next_failure();
    assert!(
        words.starts_with("if storage-3 fails: 1 chunk LOST (1.0 KiB), 0 endangered; "),
        "{words}"
    );
    wire.nodes[2].state = v1::NodeState::Dead.into();
    assert!(
        ClusterStatus::new(wire)
            .next_failure()
            .starts_with("if storage-2 fails"),
        "dead nodes are ignored"
    );
}

#[test]
fn replica_histogram_omits_empty_buckets() {
    let class = |live, chunks| v1::ReplicaHistogramBucket {
        live,
        chunks,
        bytes: chunks << 20,
    };
    let copies = vec![
        class(0, 0),
        class(1, 2),
        class(2, 0),
        class(3, 7),
        class(4, 1),
    ];
    let status = ClusterStatus::new(v1::ClusterStatusResponse {
        replica_histogram: copies,
        ..good()
    });
    assert_eq!(
        status.describe_replicas(),
        "2 chunks with 1 replica (2.0 MiB), 7 chunks with 3 replicas (7.0 MiB), 1 chunk \
         with more than 3 replicas (1.0 MiB)"
    );
}

#[test]
fn dead_node_is_a_warning_when_fully_replicated() {
    let mut wire = good();
    wire.nodes[3] = node(4, v1::NodeState::Dead);
    let status = ClusterStatus::new(wire);
    assert!(status.healthy);
    assert_eq!(status.warnings.len(), 1, "{status:?}");
}

#[test]
fn suspect_node_with_chunks_is_unhealthy() {
    let mut wire = good();
    wire.nodes[3] = node(4, v1::NodeState::Suspect);
    assert!(!ClusterStatus::new(wire.clone()).healthy);
    wire.nodes[3].chunk_count = 0;
    assert!(ClusterStatus::new(wire).healthy);
}

#[test]
fn unreadable_chunks_are_unhealthy_during_maintenance() {
    let status = ClusterStatus::new(v1::ClusterStatusResponse {
        unreadable: 2,
        ..good()
    });
    assert!(!status.healthy);
    assert_eq!(
        status.problems,
        ["2 chunks are unreadable (every live replica is on an unresponsive node)"]
    );
    assert!(
        status.next_step().starts_with("bring the unresponsive"),
        "{}",
        status.next_step()
    );
}

#[test]
fn admin_states_are_warnings_with_progress() {
    let mut wire = good();
    wire.nodes[0] = v1::NodeStatus {
        admin: v1::AdminState::Draining.into(),
        drain_remaining: Some(v1::ChunkTotals {
            chunks: 3,
            bytes: 3 << 20,
        }),
        ..node(1, v1::NodeState::Draining)
    };
    wire.nodes[1].admin = v1::AdminState::Drained.into();
    // A node in maintenance is expected to be unresponsive.
    wire.nodes[2] = v1::NodeStatus {
        admin: v1::AdminState::Maintenance.into(),
        maintenance_until_ns: 1_700_000_000_000_000_000,
        last_seen_ms: 60_000,
        ..node(3, v1::NodeState::Suspect)
    };
    let progress = |missing_replicas| {
        Some(v1::RepairProgress {
            missing_replicas: missing_replicas,
            bytes_per_s: 1024.0,
            eta_ms: Some(3000),
            ..Default::default()
        })
    };
    wire.repair = progress(0);
    let remarks = ClusterStatus::new(wire.clone()).warnings.join("\n");
    assert!(
        remarks.contains("1.0 KiB/s\n"),
        "unlinked-open files have no ETA: {remarks}"
    );
    wire.repair = progress(3);
    let status = ClusterStatus::new(wire);
    assert!(status.healthy, "{status:?}");
    let remarks = status.warnings.join("\n");
    for words in [
        "storage-1 is being drained: 3 chunks (3.0 MiB) left to move at 1.0 KiB/s, done in \
         3.0 s",
        "storage-2 is drained; to remove it from the cluster, run `dfsctl node remove storage-2`",
        "storage-3 is in maintenance until 2023-11-14",
        "last seen 60 s ago",
    ] {
        assert!(remarks.contains(words), "{words}: {remarks}");
    }
    assert_eq!(status.nodes[2].state_label(), "SUSPECT (maintenance)");
    assert_eq!(status.nodes[0].state_label(), "DRAINING");
}

#[test]
fn metadata_is_healthy_with_a_leader_and_a_majority() {
    let mut wire = good();
    wire.members[2].reachable = false;
    let status = ClusterStatus::new(wire.clone());
    assert!(status.healthy && status.warnings.len() == 1, "{status:?}");
    wire.members[1].reachable = false;
    assert!(!ClusterStatus::new(wire.clone()).healthy);
    assert!(
        !ClusterStatus::new(v1::ClusterStatusResponse {
            leader: String::new(),
            ..good()
        })
        .healthy
    );
}

#[test]
fn nearly_full_storage_node_is_a_warning() {
    let mut wire = good();
    for (node, used_bytes) in wire.nodes.iter_mut().zip([900, 901, 1000, 1000]) {
        node.used_bytes = used_bytes;
        node.capacity_bytes = 1000;
    }
    wire.nodes[3].admin = v1::AdminState::Drained.into();
    let status = ClusterStatus::new(wire);
    assert!(status.healthy, "every chunk is fully replicated");
    assert_eq!(
        status.warnings[0],
        "storage is more than 90 % full on storage-2, storage-3; add storage nodes or delete \
         files"
    );
}

#[test]
fn nearly_full_metadata_disk_is_a_warning() {
    let answer = |raft_id, disk_free_bytes, disk_bytes| v1::MetaStatusResponse {
        raft_id,
        disk_free_bytes,
        disk_bytes,
        ..Default::default()
    };
    let mut status = ClusterStatus::new(good());
    status.record_disk_usage(&[
        answer(1, 10 << 30, 100 << 30),
        answer(2, 9 << 30, 100 << 30),
        answer(3, 0, 0),
    ]);
    assert_eq!(
        status.warnings,
        [
            "metadata node meta-2 has 9.0 GiB of 100.0 GiB free on its disk and will stop when \
             the disk is full"
        ]
    );
    let free: Vec<_> = status
        .meta
        .members
        .iter()
        .map(|member| member.disk_free_bytes)
        .collect();
    assert_eq!(free, [Some(10 << 30), Some(9 << 30), None]);
}

#[test]
fn out_of_space_repair_has_no_eta() {
    let progress = v1::RepairProgress {
        missing_replicas: 15,
        out_of_space: true,
        ..Default::default()
    };
    let status = ClusterStatus::new(v1::ClusterStatusResponse {
        repair: Some(progress),
        ..good()
    });
    assert!(
        status
            .repair
            .describe()
            .ends_with("no node has space for some of them"),
        "{}",
        status.repair.describe()
    );
}

#[test]
fn too_few_live_nodes_are_reported() {
    let mut wire = good();
    wire.nodes.truncate(1);
    let status = ClusterStatus::new(wire);
    assert!(
        !status.healthy && status.problems[0].starts_with("writes fail: 1 storage node"),
        "{:?}",
        status.problems
    );
    let mut wire = good();
    wire.nodes.truncate(2);
    assert!(ClusterStatus::new(wire).warnings[0].contains("cannot have 3 replicas"));
}

#[test]
fn json_has_documented_fields() {
    let json = serde_json::to_value(ClusterStatus::new(good())).expect("serializes");
    assert_eq!(json["healthy"], true);
    assert_eq!(json["meta"]["leader"], "meta-1");
    for field in ["name", "address", "role", "lag", "reachable"] {
        assert!(!json["meta"]["members"][0][field].is_null(), "{field}");
    }
    assert_eq!(json["meta"]["members"][0]["role"], "leader");
    for field in [
        "name",
        "state",
        "used_bytes",
        "capacity_bytes",
        "address",
        "chunk_count",
        "last_seen_ms",
    ] {
        assert!(!json["nodes"][0][field].is_null(), "{field}");
    }
    for field in ["total", "full", "under_replicated", "endangered", "missing"] {
        assert!(json["chunks"][field].is_u64(), "{field}");
    }
    assert_eq!(json["nodes"][0]["state"], "alive");
}

#[test]
fn chunk_counts_are_null_without_leader() {
    let asked = MetaNodeStatus {
        reachable: false,
        ..MetaNodeStatus::new(member(1, false, false))
    };
    let json =
        serde_json::to_value(ClusterStatus::without_leader(vec![asked])).expect("serializes");
    assert_eq!(json["healthy"], false);
    assert!(json["meta"]["leader"].is_null() && json["chunks"].is_null());
    assert_eq!(json["problems"].as_array().map(Vec::len), Some(1));
}
