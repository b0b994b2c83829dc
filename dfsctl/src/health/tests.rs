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
fn everything_well() {
    let status = Status::new(good());
    assert!(
        status.healthy && status.problems.is_empty() && status.remarks.is_empty(),
        "{status:?}"
    );
    assert_eq!(
        status.summary(),
        ["healthy: all 5 chunks have all their copies"]
    );
    assert!(
        status
            .next_failure()
            .starts_with("if any storage node fails: 0 chunks lost, 0 endangered; ")
    );
}

#[test]
fn a_repair_is_told_with_its_rate_and_the_time_left() {
    let status = |eta_ms, no_room| {
        let mut progress = v1::RepairProgress {
            eta_ms,
            no_room,
            ..Default::default()
        };
        progress.lacking_copies = 5;
        progress.lacking_bytes = 20 << 20;
        progress.bytes_per_s = f64::from(3 << 20);
        Status::new(v1::ClusterStatusResponse {
            repair: Some(progress),
            repair_active: 2,
            ..good()
        })
    };
    let json = serde_json::to_value(status(Some(7500), false)).expect("serializes");
    assert_eq!(json["repair"]["bytes_per_s"], 3 << 20);
    assert_eq!(json["repair"]["eta_ms"], 7500);
    for (eta_ms, no_room, end) in [
        (Some(7500), false, "done in 7.5 s"),
        (None, false, "no ETA yet"),
        (None, true, "no node has room for some of them"),
    ] {
        let line = (
            "repair",
            format!("2 running, 5 copies (20.0 MiB) to make at 3.00 MiB/s, {end}"),
        );
        let facts = status(eta_ms, no_room).facts();
        assert!(facts.contains(&line), "{facts:?}");
    }
}

#[test]
fn the_next_step_is_not_to_wait_while_nothing_gets_better_by_itself() {
    let mut wire = good();
    wire.repair = Some(v1::RepairProgress {
        lacking_copies: 5,
        ..Default::default()
    });
    assert!(
        Status::new(wire.clone())
            .next_step()
            .contains("`dfsctl repair queue`")
    );
    wire.repair_active = 2;
    assert!(
        Status::new(wire.clone())
            .next_step()
            .contains("`dfsctl wait healthy`")
    );
    wire.no_room = "0 of 4 live storage nodes have room".into();
    wire.nodes
        .iter_mut()
        .for_each(|node| (node.capacity_bytes, node.used_bytes) = (100, 99));
    assert!(
        Status::new(wire.clone())
            .next_step()
            .contains("add storage nodes, or delete files")
    );
    wire.nodes[0].used_bytes = 0;
    assert!(
        Status::new(wire.clone())
            .next_step()
            .contains("`dfsctl rebalance start`"),
        "one node was added"
    );
    wire.no_room.clear();
    wire.nodes[1..]
        .iter_mut()
        .for_each(|node| node.state = v1::NodeState::Dead.into());
    assert!(
        Status::new(wire.clone())
            .next_step()
            .contains("bring back or add"),
        "one node is too few for a write"
    );
    wire.chunks = Some(v1::ChunkCounts {
        total: 5,
        missing: 1,
        ..Default::default()
    });
    assert!(Status::new(wire).next_step().contains("`dfsctl fsck`"));
}

#[test]
fn a_drain_that_copies_nothing_says_where_to_look() {
    let mut wire = good();
    wire.nodes[0].admin = v1::AdminState::Draining.into();
    wire.nodes[0].rests = Some(v1::ChunkClass {
        chunks: 3,
        bytes: 30,
    });
    let stuck = &Status::new(wire.clone()).remarks[0];
    assert!(
        stuck.contains("`dfsctl node drain storage-1 --dry-run`"),
        "{stuck}"
    );
    wire.repair_active = 1;
    let moving = &Status::new(wire).remarks[0];
    assert!(
        moving.contains("left to copy elsewhere") && !moving.contains("--dry-run"),
        "{moving}"
    );
}

#[test]
fn a_failed_disk_is_remarked_on_with_its_node() {
    let mut wire = good();
    let disk = |failed| v1::DiskReport {
        path: "/d".into(),
        failed,
        reason: "EIO".into(),
        ..Default::default()
    };
    wire.nodes[1].disks = vec![disk(false), disk(true)];
    let status = Status::new(wire);
    assert!(status.healthy, "its chunks are copied: that is what counts");
    assert_eq!(status.remarks, ["storage-2: disk /d has failed: EIO"]);
}

#[test]
fn losses_that_are_not_counted_yet_are_a_problem() {
    let mut wire = good();
    wire.nodes[1].counts_losses = true;
    let status = Status::new(wire.clone());
    assert!(!status.healthy && status.problems.len() == 1, "{status:?}");
    assert!(
        status.problems[0].starts_with("storage-2 has lost a disk"),
        "{status:?}"
    );
    wire.nodes[1].state = v1::NodeState::Dead.into();
    assert!(
        Status::new(wire).healthy,
        "the copies of a dead node do not count anyway"
    );
}

#[test]
fn badly_spread_copies_are_remarked_on_with_the_command_that_spreads_them() {
    let count = |chunks| {
        Some(v1::SpreadCount {
            chunks,
            at_ns: 1_700_000_000_000_000_000,
        })
    };
    let status = Status::new(v1::ClusterStatusResponse {
        badly_spread: count(2),
        ..good()
    });
    assert!(status.healthy, "no copy is missing");
    let [remark] = &status.remarks[..] else {
        panic!("{status:?}")
    };
    assert!(
        remark.starts_with("the copies of 2 chunks are closer together than they need to be"),
        "{remark}"
    );
    assert!(
        remark.contains("counted at 2023-11-14") && remark.contains("`dfsctl rebalance start`"),
        "{remark}"
    );
    assert!(
        Status::new(v1::ClusterStatusResponse {
            badly_spread: count(0),
            ..good()
        })
        .remarks
        .is_empty()
    );
}

#[test]
fn any_chunk_short_of_a_copy_is_unhealthy() {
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
        let status = Status::new(v1::ClusterStatusResponse {
            chunks: Some(counts),
            ..good()
        });
        assert!(!status.healthy && status.problems.len() == 1, "{status:?}");
    }
}

#[test]
fn a_cluster_that_is_written_to_is_healthy() {
    let wire = |under_replicated, arriving| {
        let counts = v1::ChunkCounts {
            total: 5,
            full: 5 - under_replicated,
            under_replicated,
            ..Default::default()
        };
        v1::ClusterStatusResponse {
            chunks: Some(counts),
            arriving,
            ..good()
        }
    };
    let status = Status::new(wire(2, 2));
    assert!(status.healthy, "{status:?}");
    assert_eq!(
        status.summary()[0],
        "healthy: every chunk has all its copies, but for 2 new chunks whose last copies are on their way"
    );
    let status = Status::new(wire(3, 2));
    assert!(
        !status.healthy && status.problems[0].starts_with("1 chunk under-replicated"),
        "{status:?}"
    );
}

#[test]
fn the_worst_next_failure_is_named() {
    let mut wire = good();
    wire.nodes[0].if_endangered = Some(v1::ChunkClass {
        chunks: 3,
        bytes: 300,
    });
    wire.nodes[1].if_endangered = Some(v1::ChunkClass {
        chunks: 120,
        bytes: 12_000,
    });
    let words = Status::new(wire.clone()).next_failure();
    assert!(
        words.starts_with("if storage-2 fails: 0 chunks lost, 120 endangered; "),
        "{words}"
    );
    wire.nodes[2].if_lost = Some(v1::ChunkClass {
        chunks: 1,
        bytes: 1024,
    });
    let words = Status::new(wire.clone()).next_failure();
    assert!(
        words.starts_with("if storage-3 fails: 1 chunk LOST (1.00 KiB), 0 endangered; "),
        "{words}"
    );
    wire.nodes[2].state = v1::NodeState::Dead.into();
    assert!(
        Status::new(wire)
            .next_failure()
            .starts_with("if storage-2 fails"),
        "the dead do not fail again"
    );
}

#[test]
fn copies_are_a_matrix() {
    let class = |live, chunks| v1::CopyClass {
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
    let status = Status::new(v1::ClusterStatusResponse { copies, ..good() });
    assert_eq!(
        status.copies_words(),
        "2 with 1 copy (2.00 MiB), 7 with 3 copies (7.00 MiB), 1 with more (1.00 MiB)"
    );
}

#[test]
fn a_dead_node_is_a_remark_while_every_chunk_is_full() {
    let mut wire = good();
    wire.nodes[3] = node(4, v1::NodeState::Dead);
    let status = Status::new(wire);
    assert!(status.healthy);
    assert_eq!(status.remarks.len(), 1, "{status:?}");
}

#[test]
fn a_suspect_node_with_chunks_leaves_the_data_in_doubt() {
    let mut wire = good();
    wire.nodes[3] = node(4, v1::NodeState::Suspect);
    assert!(!Status::new(wire.clone()).healthy);
    wire.nodes[3].chunk_count = 0;
    assert!(Status::new(wire).healthy);
}

#[test]
fn maintenance_does_not_excuse_chunks_that_cannot_be_read() {
    let status = Status::new(v1::ClusterStatusResponse {
        unreadable: 2,
        ..good()
    });
    assert!(!status.healthy);
    assert_eq!(
        status.problems,
        ["2 chunks unreadable: every live copy is on a silent node"]
    );
    assert!(
        status.next_step().starts_with("bring back"),
        "{}",
        status.next_step()
    );
}

#[test]
fn decisions_of_an_administrator_are_remarks_and_say_how_far_they_are() {
    let mut wire = good();
    wire.nodes[0] = v1::NodeStatus {
        admin: v1::AdminState::Draining.into(),
        rests: Some(v1::ChunkClass {
            chunks: 3,
            bytes: 3 << 20,
        }),
        ..node(1, v1::NodeState::Draining)
    };
    wire.nodes[1].admin = v1::AdminState::Drained.into();
    // The silence of this node is expected, so its copies are not in doubt.
    wire.nodes[2] = v1::NodeStatus {
        admin: v1::AdminState::Maintenance.into(),
        maintenance_until_ns: 1_700_000_000_000_000_000,
        silent_ms: 60_000,
        ..node(3, v1::NodeState::Suspect)
    };
    let progress = |lacking_copies| {
        Some(v1::RepairProgress {
            lacking_copies,
            bytes_per_s: 1024.0,
            eta_ms: Some(3000),
            ..Default::default()
        })
    };
    wire.repair = progress(0);
    let remarks = Status::new(wire.clone()).remarks.join("\n");
    assert!(
        remarks.contains("1.00 KiB/s\n"),
        "no end is known for removed files that are open: {remarks}"
    );
    wire.repair = progress(3);
    let status = Status::new(wire);
    assert!(status.healthy, "{status:?}");
    let remarks = status.remarks.join("\n");
    for words in [
        "storage-1 is being drained: 3 chunks (3.00 MiB) left to copy elsewhere at 1.00 KiB/s, done in 3.0 s",
        "storage-2 is drained; to remove it from the cluster, run `dfsctl node remove storage-2`",
        "storage-3 is in maintenance until 2023-11-14",
        "silent for 60 s",
    ] {
        assert!(remarks.contains(words), "{words}: {remarks}");
    }
    assert_eq!(status.nodes[2].state_words(), "SUSPECT (maintenance)");
    assert_eq!(status.nodes[0].state_words(), "DRAINING");
}

#[test]
fn metadata_is_healthy_with_a_leader_and_a_majority() {
    let mut wire = good();
    wire.members[2].reachable = false;
    let status = Status::new(wire.clone());
    assert!(status.healthy && status.remarks.len() == 1, "{status:?}");
    wire.members[1].reachable = false;
    assert!(!Status::new(wire.clone()).healthy);
    assert!(
        !Status::new(v1::ClusterStatusResponse {
            leader: String::new(),
            ..good()
        })
        .healthy
    );
}

#[test]
fn nodes_that_are_nearly_full_are_remarked_on() {
    let mut wire = good();
    for (node, used_bytes) in wire.nodes.iter_mut().zip([900, 901, 1000, 1000]) {
        node.used_bytes = used_bytes;
        node.capacity_bytes = 1000;
    }
    wire.nodes[3].admin = v1::AdminState::Drained.into();
    let status = Status::new(wire);
    assert!(status.healthy, "every chunk has its copies");
    assert_eq!(
        status.remarks[0],
        "over 90 % full: storage-2, storage-3; add storage nodes or delete files"
    );
}

#[test]
fn a_metadata_node_whose_disk_is_nearly_full_is_remarked_on() {
    let answer = |raft_id, disk_free_bytes, disk_bytes| v1::MetaStatusResponse {
        raft_id,
        disk_free_bytes,
        disk_bytes,
        ..Default::default()
    };
    let mut status = Status::new(good());
    status.note_disks(&[
        answer(1, 10 << 30, 100 << 30),
        answer(2, 9 << 30, 100 << 30),
        answer(3, 0, 0),
    ]);
    assert_eq!(
        status.remarks,
        [
            "metadata node meta-2 has 9.00 GiB of 100 GiB left on its disk, and stops when there is none"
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
fn a_repair_without_room_has_no_end() {
    let progress = v1::RepairProgress {
        lacking_copies: 15,
        no_room: true,
        ..Default::default()
    };
    let status = Status::new(v1::ClusterStatusResponse {
        repair: Some(progress),
        ..good()
    });
    assert!(
        status
            .repair
            .words()
            .ends_with("no node has room for some of them"),
        "{}",
        status.repair.words()
    );
}

#[test]
fn too_few_live_nodes_are_named() {
    let mut wire = good();
    wire.nodes.truncate(1);
    let status = Status::new(wire);
    assert!(
        !status.healthy && status.problems[0].starts_with("writes fail: 1 storage node"),
        "{:?}",
        status.problems
    );
    let mut wire = good();
    wire.nodes.truncate(2);
    assert!(Status::new(wire).remarks[0].contains("cannot have 3 copies"));
}

#[test]
fn the_document_has_the_promised_fields() {
    let json = serde_json::to_value(Status::new(good())).expect("serializes");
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
        "silent_ms",
    ] {
        assert!(!json["nodes"][0][field].is_null(), "{field}");
    }
    for field in ["total", "full", "under_replicated", "endangered", "missing"] {
        assert!(json["chunks"][field].is_u64(), "{field}");
    }
    assert_eq!(json["nodes"][0]["state"], "alive");
}

#[test]
fn without_a_leader_nothing_is_claimed_about_chunks() {
    let asked = Member {
        reachable: false,
        ..Member::new(member(1, false, false))
    };
    let json = serde_json::to_value(Status::without_leader(vec![asked])).expect("serializes");
    assert_eq!(json["healthy"], false);
    assert!(json["meta"]["leader"].is_null() && json["chunks"].is_null());
    assert_eq!(json["problems"].as_array().map(Vec::len), Some(1));
}
