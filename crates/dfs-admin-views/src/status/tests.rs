//! Tests of the text and the JSON document of `dfsctl status`.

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
        disks: vec![v1::DiskReport {
            capacity_bytes: 1 << 40,
            ..Default::default()
        }],
        ..Default::default()
    }
}

fn healthy_response() -> v1::ClusterStatusResponse {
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
fn healthy_cluster_has_no_failed_checks() {
    let status = ClusterStatus::new(healthy_response());
    assert_eq!(
        status.summary(),
        ["health OK: 5 chunks are fully replicated"]
    );
    assert!(
        status
            .describe_fault_tolerance()
            .starts_with("any one storage node can fail without endangering data; ")
    );
}

#[test]
fn repair_shows_rate_and_eta() {
    let status = |eta_ms, out_of_space| {
        let mut progress = v1::RepairProgress {
            eta_ms,
            out_of_space,
            ..Default::default()
        };
        progress.missing_replicas = 5;
        progress.missing_bytes = 20 << 20;
        progress.bytes_per_s = f64::from(3 << 20);
        ClusterStatus::new(v1::ClusterStatusResponse {
            repair: Some(progress),
            repair_active: 2,
            ..healthy_response()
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
fn worst_next_failure_is_reported() {
    let mut wire = healthy_response();
    wire.nodes[0].endangered_on_failure = Some(v1::ChunkTotals {
        chunks: 3,
        bytes: 300,
    });
    wire.nodes[1].endangered_on_failure = Some(v1::ChunkTotals {
        chunks: 120,
        bytes: 12_000,
    });
    let description = ClusterStatus::new(wire.clone()).describe_fault_tolerance();
    assert!(
        description.starts_with("if storage-2 fails: 0 chunks lost, 120 endangered; "),
        "{description}"
    );
    wire.nodes[2].lost_on_failure = Some(v1::ChunkTotals {
        chunks: 1,
        bytes: 1024,
    });
    let description = ClusterStatus::new(wire.clone()).describe_fault_tolerance();
    assert!(
        description.starts_with("if storage-3 fails: 1 chunk LOST (1.0 KiB), 0 endangered; "),
        "{description}"
    );
    wire.nodes[2].state = v1::NodeState::Dead.into();
    assert!(
        ClusterStatus::new(wire)
            .describe_fault_tolerance()
            .starts_with("if storage-2 fails"),
        "dead nodes are ignored"
    );
}

#[test]
fn replica_histogram_omits_empty_buckets() {
    let bucket = |live, chunks| v1::ReplicaHistogramBucket {
        live,
        chunks,
        bytes: chunks << 20,
    };
    let replicas = vec![
        bucket(0, 0),
        bucket(1, 2),
        bucket(2, 0),
        bucket(3, 7),
        bucket(4, 1),
    ];
    let status = ClusterStatus::new(v1::ClusterStatusResponse {
        replica_histogram: replicas,
        ..healthy_response()
    });
    assert_eq!(
        status.describe_replicas(),
        "2 chunks with 1 replica (2.0 MiB), 7 chunks with 3 replicas (7.0 MiB), 1 chunk \
         with more than 3 replicas (1.0 MiB)"
    );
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
        ..healthy_response()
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
fn json_has_documented_fields() {
    let json = serde_json::to_value(ClusterStatus::new(healthy_response())).expect("serializes");
    assert_eq!(json["health"], "OK");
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
    let unreachable_member = MetaNodeStatus::without_leader("meta-1", "h:1", None);
    let json = serde_json::to_value(ClusterStatus::without_leader(vec![unreachable_member], &[]))
        .expect("serializes");
    assert_eq!(json["health"], "ERR");
    assert!(json["meta"]["leader"].is_null() && json["chunks"].is_null());
    assert_eq!(json["checks"][0]["code"], "NO_LEADER");
}

#[test]
fn checks_lead_the_text_and_are_in_the_json() {
    let mut wire = healthy_response();
    wire.nodes[3].set_admin(v1::AdminState::Drained);
    wire.out_of_space = "no space".into();
    let status = ClusterStatus::new(wire);
    assert_eq!(
        status.summary(),
        [
            "health ERR: 2 failed checks",
            "  ERR   OUT_OF_SPACE: writes fail: no space",
            "        next step: add storage nodes or delete files; see `dfsctl df`",
            "  WARN  STORAGE_NODE_DRAINED: storage-4 is drained",
            "        next step: run `dfsctl node remove storage-4` to remove it from the cluster",
        ]
    );
    let json = serde_json::to_value(status).expect("serializes");
    assert_eq!(json["health"], "ERR");
    assert_eq!(
        json["checks"][1],
        serde_json::json!({
            "code": "STORAGE_NODE_DRAINED",
            "level": "WARN",
            "object": "storage-4",
            "message": "storage-4 is drained",
            "next_step": "run `dfsctl node remove storage-4` to remove it from the cluster",
        })
    );
}

#[test]
fn extreme_values_saturate() {
    let mut wire = healthy_response();
    for node in &mut wire.nodes {
        node.capacity_bytes = u64::MAX;
        node.used_bytes = u64::MAX;
        node.disks = vec![v1::DiskReport {
            capacity_bytes: u64::MAX,
            used_bytes: u64::MAX,
            quarantined_replicas: u64::MAX,
            quarantined_bytes: u64::MAX,
            sync_latency_ms: u64::MAX,
            file_system: Some(v1::FileSystemUsage {
                total_bytes: u64::MAX,
                free_bytes: u64::MAX,
                total_inodes: u64::MAX,
                free_inodes: u64::MAX,
            }),
            ..Default::default()
        }];
    }
    let status = ClusterStatus::new(wire);
    assert_eq!(status.health.level, HealthLevel::Warn);
    let details = format!("{:?}", status.details());
    assert!(details.contains("used (100 %)"), "{details}");
    assert!(
        details.contains(&format!("{} corrupt replicas", u64::MAX)),
        "{details}"
    );
}

#[test]
fn member_status_adds_disk_usage_and_checks() {
    let response = |raft_id, disk_free_bytes, disk_bytes| v1::MetaStatusResponse {
        raft_id,
        disk_free_bytes,
        disk_bytes,
        ..Default::default()
    };
    let responses = [
        response(1, 10 << 30, 100 << 30),
        response(2, 1 << 30, 100 << 30),
        response(3, 0, 0),
    ];
    let status = ClusterStatus::with_member_status(healthy_response(), &responses);
    assert_eq!(status.health.level, HealthLevel::Warn);
    let free: Vec<_> = status
        .meta
        .members
        .iter()
        .map(|member| member.disk_free_bytes)
        .collect();
    assert_eq!(free, [Some(10 << 30), Some(1 << 30), None]);
}

#[test]
fn summary_mentions_replicating_chunks() {
    let mut wire = healthy_response();
    wire.chunks = Some(v1::ChunkCounts {
        total: 5,
        full: 3,
        under_replicated: 2,
        ..Default::default()
    });
    wire.replicating = 2;
    assert_eq!(
        ClusterStatus::new(wire).summary()[0],
        "health OK: 2 new chunks are still replicating, and all others are fully replicated"
    );
}

#[test]
fn avoided_node_says_until_when() {
    let describe = |avoided_until_ns| {
        let wire = v1::NodeStatus {
            avoided_until_ns,
            ..node(1, v1::NodeState::Alive)
        };
        StorageNodeStatus::new(wire).describe_avoidance()
    };
    assert_eq!(describe(0), None);
    assert_eq!(
        describe(90_000_000_000).as_deref(),
        Some("avoided until 1970-01-01 00:01:30 UTC")
    );
}

#[test]
fn state_label_shows_admin_state_if_it_differs() {
    for (state, admin, label) in [
        (
            v1::NodeState::Suspect,
            v1::AdminState::Maintenance,
            "SUSPECT (maintenance)",
        ),
        (
            v1::NodeState::Draining,
            v1::AdminState::Draining,
            "DRAINING",
        ),
        (v1::NodeState::Alive, v1::AdminState::InService, "alive"),
    ] {
        let wire = v1::NodeStatus {
            admin: admin.into(),
            ..node(1, state)
        };
        assert_eq!(StorageNodeStatus::new(wire).state_label(), label);
    }
}

#[test]
fn fewer_replicas_are_advised_only_if_no_restart_can_help() {
    let next_step = |nodes| {
        let status = ClusterStatus::new(v1::ClusterStatusResponse {
            nodes,
            ..healthy_response()
        });
        status.health.checks[0].next_step.clone()
    };
    let alive = || node(1, v1::NodeState::Alive);
    assert!(next_step(vec![alive()]).ends_with("`dfsctl policy set --cluster --replicas 1`"));
    assert!(next_step(vec![alive(), node(2, v1::NodeState::Dead)]).starts_with("restart"));
    assert!(next_step(Vec::new()).ends_with("`dfsctl join`"));
}

#[test]
fn cluster_that_has_outgrown_one_replica_says_so() {
    let summary = |replication, hosts: [&str; 4]| {
        let mut response = healthy_response();
        response.detector = Some(v1::DetectorSettings {
            replication,
            write_quorum: 1,
            ..Default::default()
        });
        for (node, host) in response.nodes.iter_mut().zip(hosts) {
            node.address = format!("{host}:{}", node.node_id);
        }
        ClusterStatus::new(response).summary()
    };
    let grown = summary(1, ["a", "b", "c", "d"]);
    assert!(grown[0].starts_with("health OK"), "{grown:?}");
    assert!(grown[1].ends_with("--cluster --replicas 3`"), "{grown:?}");
    assert_eq!(summary(1, ["a"; 4]).len(), 1);
    assert_eq!(summary(3, ["a", "b", "c", "d"]).len(), 1);
}
