//! Tests of the health checks.

use dfs_proto::v1;
use strum::VariantArray as _;

use super::{CheckCode as Code, *};

const GIB: u64 = 1 << 30;

/// The input of [`evaluate`].
struct Responses {
    status: ClusterStatusResponse,
    members: Vec<MetaStatusResponse>,
}

impl Responses {
    /// Three metadata and four storage nodes, on large file systems that are shared and 92 % full.
    fn healthy() -> Self {
        let file_system = v1::FileSystemUsage {
            total_bytes: 250 * GIB,
            free_bytes: 20 * GIB,
            total_inodes: 16_000_000,
            free_inodes: 1_000_000,
        };
        let members = (1..=3).map(|n| v1::MetaMember {
            name: format!("meta-{n}"),
            leader: n == 1,
            voter: true,
            reachable: true,
            round_trip_limit_ms: 250,
            ..Default::default()
        });
        let nodes = (1..=4).map(|n| NodeStatus {
            name: format!("storage-{n}"),
            state: NodeState::Alive.into(),
            chunk_count: 5,
            capacity_bytes: 20 * GIB,
            used_bytes: GIB,
            disks: vec![DiskReport {
                path: "/d".into(),
                capacity_bytes: 20 * GIB,
                used_bytes: GIB,
                file_system: Some(file_system),
                sync_latency_ms: 5,
                ..Default::default()
            }],
            ..Default::default()
        });
        Self {
            status: ClusterStatusResponse {
                leader: "meta-1".into(),
                authority_expires_ns: AUTHORITY_NOTICE_NS,
                members: members.collect(),
                nodes: nodes.collect(),
                detector: Some(v1::DetectorSettings {
                    replication: 3,
                    write_quorum: 2,
                    ..Default::default()
                }),
                ..Default::default()
            },
            members: (1..=3)
                .map(|n| MetaStatusResponse {
                    name: format!("meta-{n}"),
                    disk_bytes: file_system.total_bytes,
                    disk_free_bytes: file_system.free_bytes,
                    disk_inodes: file_system.total_inodes,
                    disk_free_inodes: file_system.free_inodes,
                    ..Default::default()
                })
                .collect(),
        }
    }

    fn chunks(&mut self) -> &mut v1::ChunkCounts {
        self.status.chunks.get_or_insert_default()
    }

    fn node(&mut self) -> &mut NodeStatus {
        &mut self.status.nodes[1]
    }

    fn disk(&mut self) -> &mut DiskReport {
        &mut self.node().disks[0]
    }

    fn file_system(&mut self) -> &mut v1::FileSystemUsage {
        self.disk().file_system.get_or_insert_default()
    }

    fn set_sync_latency(&mut self, latency_ms: u64) {
        for node in &mut self.status.nodes {
            node.disks[0].sync_latency_ms = latency_ms;
        }
    }
}

type Change = fn(&mut Responses);

fn health_after(change: Change) -> ClusterHealth {
    let mut responses = Responses::healthy();
    change(&mut responses);
    evaluate(Some(&responses.status), &responses.members)
}

#[test]
fn write_behind_warning_names_the_credential_that_has_reported_it() {
    let health = health_after(|r| {
        let credential = Credential {
            id: dfs_types::CredentialId([1; 16]),
            name: "mallory".into(),
            role: dfs_types::credential::Role::Client,
            scope: Default::default(),
        };
        r.status.unhealthy_clients = vec![v1::ClientStatus {
            session_id: 7,
            description: "mount of bob".into(),
            credential: Some((&credential).into()),
            log_health: v1::LogHealth::Dropped.into(),
            ..Default::default()
        }];
    });
    let message = &health.checks[0].message;
    assert!(
        message.starts_with("session 7 of client mallory ("),
        "{message}"
    );
}

fn objection() -> v1::NodeObjection {
    v1::NodeObjection {
        name: "storage-1".into(),
        evidence: "has seen log entry 7".into(),
    }
}

#[test]
fn every_check_fails_for_its_condition_and_names_the_object() {
    let disk = "storage-2:/d";
    let cases: &[(Code, &str, Change)] = &[
        (Code::NoMetadataQuorum, CLUSTER, |r| {
            r.status.members[1].reachable = false;
            r.status.members[2].reachable = false;
        }),
        (Code::MetadataDiskFull, "meta-2", |r| {
            r.members[1].disk_free_bytes = 4096
        }),
        (Code::MetadataDiskFull, "meta-2", |r| {
            r.members[1].disk_free_inodes = 0
        }),
        (Code::ChunksMissing, CLUSTER, |r| r.chunks().missing = 1),
        (Code::ChunksUnreadable, CLUSTER, |r| r.status.unreadable = 1),
        (Code::ChunksRecomputing, CLUSTER, |r| {
            r.status.recomputing = true
        }),
        (Code::ChunksEndangered, CLUSTER, |r| {
            r.chunks().endangered = 1
        }),
        (Code::NoWriteQuorum, CLUSTER, |r| r.status.nodes.truncate(1)),
        (Code::MetadataOutOfSpace, CLUSTER, |r| {
            r.status.metadata_out_of_space = "meta-1 is low on disk space".into()
        }),
        (Code::OutOfSpace, CLUSTER, |r| {
            r.status.out_of_space = "full".into()
        }),
        (Code::GcHalted, CLUSTER, |r| {
            r.status.gc_halted = "underflow".into()
        }),
        (Code::SafeMode, CLUSTER, |r| {
            r.status.safe_mode = Some(v1::SafeModeState::default())
        }),
        (Code::TimelineConflict, "storage-1", |r| {
            r.status.timeline_conflicts = vec![objection()]
        }),
        (Code::StorageNodeRefused, "storage-1", |r| {
            r.status.refused_nodes = vec![objection()]
        }),
        (Code::StorageNodesUnreported, CLUSTER, |r| {
            r.node().disks.clear()
        }),
        (Code::HistoryUnconfirmed, CLUSTER, |r| {
            r.status.history_unconfirmed = true
        }),
        (Code::DerivationMismatch, "storage-1", |r| {
            r.status.derivation_mismatches = vec![objection()]
        }),
        (Code::MetadataNodeDown, "meta-2", |r| {
            r.status.members[1].reachable = false
        }),
        (Code::MetadataNodeNotVoting, "meta-4", |r| {
            r.status.members.push(v1::MetaMember {
                name: "meta-4".into(),
                voter: false,
                ..r.status.members[1].clone()
            })
        }),
        (Code::TwoMetadataVoters, CLUSTER, |r| {
            r.status.members.truncate(2)
        }),
        (Code::MetadataNodeLagging, "meta-2", |r| {
            r.status.members[1].lag = 10_001
        }),
        (Code::MetadataNodeLagging, "meta-2", |r| {
            r.status.members[1].log_overruns = 2
        }),
        (Code::MetadataDiskSpaceLow, "meta-2", |r| {
            r.members[1].disk_free_bytes = GIB
        }),
        (Code::MetadataDiskInodesLow, "meta-2", |r| {
            r.members[1].disk_free_inodes = 9
        }),
        (Code::RaftLatencyHigh, "meta-2", |r| {
            r.status.members[1].round_trip_ms = 125
        }),
        (Code::ClockSkew, "meta-2", |r| {
            r.members[1].clock_ns = 11_000_000_000
        }),
        (Code::ClockSkew, "storage-2", |r| {
            r.node().clock_offset_ms = i64::MIN
        }),
        (Code::ChunksUnderReplicated, CLUSTER, |r| {
            r.chunks().under_replicated = 1
        }),
        (Code::ErasurePolicyUnmet, CLUSTER, |r| {
            r.status.erasure_problem = "4+2 needs 6 storage nodes".into();
        }),
        (Code::StorageClassUnmet, "ssd", |r| {
            let overview = r.status.storage_classes.get_or_insert_default();
            overview.classes.push(v1::ClassStatus {
                name: "ssd".into(),
                problem: "the class ssd has no room for 3 replicas: 1 node is full".into(),
                ..Default::default()
            });
        }),
        (Code::FilesOffPolicy, "/vault", |r| {
            let copies = r.status.policy_copies.get_or_insert_default();
            copies.directories.push(v1::DirectoryCopies {
                path: "/vault".into(),
                files: 1,
                example_path: "/vault/contract".into(),
                under_protected: false,
                obstacle: v1::CopyObstacle::NoSpace.into(),
            });
        }),
        (Code::FilesOffPolicy, CLUSTER, |r| {
            let copies = r.status.policy_copies.get_or_insert_default();
            copies.redundancy_unknown = true;
        }),
        (Code::SnapshotDataAtRisk, CLUSTER, |r| {
            r.status.deleted_chunks.get_or_insert_default().missing = 1
        }),
        (Code::MovesStalled, CLUSTER, |r| {
            r.status.stalled_move_bytes = 1
        }),
        (Code::ChunksMisplaced, CLUSTER, |r| {
            r.status.misplaced.get_or_insert_default().chunks = 1
        }),
        (Code::TooFewStorageNodes, CLUSTER, |r| {
            r.status.nodes.truncate(2)
        }),
        (Code::StorageNodeSuspect, "storage-2", |r| {
            r.node().set_state(NodeState::Suspect)
        }),
        (Code::StorageNodeDead, "storage-2", |r| {
            r.node().set_state(NodeState::Dead)
        }),
        (Code::StorageNodeDraining, "storage-2", |r| {
            r.node().set_admin(AdminState::Draining)
        }),
        (Code::StorageNodeDrained, "storage-2", |r| {
            r.node().set_admin(AdminState::Drained)
        }),
        (Code::StorageNodeInMaintenance, "storage-2", |r| {
            r.node().set_admin(AdminState::Maintenance);
            r.node().set_state(NodeState::Suspect);
            r.node().maintenance_until_ns = 1;
        }),
        (Code::StorageNodeOverloaded, "storage-2", |r| {
            r.node().overloaded_ms = 600_000
        }),
        (Code::RescanPending, "storage-2", |r| {
            r.node().rescan_pending = true
        }),
        (Code::DiskFailed, disk, |r| r.disk().failed = true),
        (Code::DiskReadOnly, disk, |r| r.disk().read_only = true),
        (Code::DiskSpaceLow, disk, |r| r.disk().used_bytes = 19 * GIB),
        (Code::DiskSpaceLow, disk, |r| {
            r.file_system().free_bytes = GIB
        }),
        (Code::DiskInodesLow, disk, |r| {
            r.file_system().free_inodes = 0;
            r.disk().capacity_bytes = GIB;
        }),
        (Code::DiskSlow, disk, |r| r.disk().sync_latency_ms = 250),
        (Code::DiskSlow, disk, |r| {
            r.set_sync_latency(1500);
            r.disk().sync_latency_ms = 2000;
        }),
        (Code::ScrubPaused, disk, |r| {
            r.disk()
                .scrub
                .get_or_insert_default()
                .set_state(ScrubState::Paused)
        }),
        (Code::BackupOverdue, CLUSTER, |r| {
            r.status.last_backup = Some(v1::LastBackup {
                at_ns: -21_000_000_000,
                hold_s: 30,
            });
        }),
        (Code::WriteBehindStalled, "session 0", |r| {
            r.status.unhealthy_clients = vec![v1::ClientStatus::default()];
            r.status.unhealthy_clients[0].set_log_health(v1::LogHealth::Stalled);
        }),
        (Code::WriteBehindFailed, "session 0", |r| {
            r.status.unhealthy_clients = vec![v1::ClientStatus::default()];
            r.status.unhealthy_clients[0].set_log_health(v1::LogHealth::Dropped);
        }),
        (Code::CommitsStalled, "session 0", |r| {
            r.status.unhealthy_clients = vec![v1::ClientStatus::default()];
            r.status.unhealthy_clients[0].commits_stalled = true;
        }),
        (Code::RemountNeeded, "session 0", |r| {
            r.status.unhealthy_clients = vec![v1::ClientStatus::default()];
            r.status.unhealthy_clients[0].needs_remount = true;
        }),
        (Code::TransferOverdue, "/data", |r| {
            let mut target = v1::MirrorTarget::default();
            target.progress.get_or_insert_default().interval_s = 60;
            r.status.overdue_mirrors = vec![v1::SubvolumeInfo {
                path: "/data".into(),
                mirror: Some(v1::MirrorStatus {
                    target: Some(target),
                    now_ns: 361_000_000_000,
                    ..v1::MirrorStatus::default()
                }),
                ..v1::SubvolumeInfo::default()
            }];
        }),
        (Code::ExpirySuspended, "/data", |r| {
            r.status.suspended_expiry = vec![v1::SubvolumeInfo {
                path: "/data".into(),
                combined_policy: Some(v1::SubvolumePolicy {
                    expiry: Some(v1::Expiry {
                        after_s: 60,
                        is_rule: false,
                    }),
                    ..v1::SubvolumePolicy::default()
                }),
                expiry_suspended: true,
                ..v1::SubvolumeInfo::default()
            }];
        }),
        (Code::MirrorIncomplete, "/data", |r| {
            r.status.overdue_mirrors = with_backup(|mirror| {
                mirror.condition.get_or_insert_default().damage = "/data/f".into();
            });
            let status = r.status.overdue_mirrors[0].mirror.get_or_insert_default();
            status.source = status.backups.pop();
        }),
        (Code::RepositoryRunFailed, "/data", |r| {
            r.status.overdue_mirrors = with_backup(|backup| backup.error = "no space".into());
        }),
        (Code::RepositoryDamaged, "/data", |r| {
            r.status.overdue_mirrors = with_backup(|backup| {
                backup.condition.get_or_insert_default().damage = "/data/f".into();
            });
        }),
        (Code::RepositoryUnverified, "/data", |r| {
            r.status.overdue_mirrors = with_backup(|backup| backup.condition = None);
        }),
        (Code::SessionLimitReached, "web-1", |r| {
            let credential = Credential {
                id: dfs_types::CredentialId([1; 16]),
                name: "web-1".into(),
                role: dfs_types::credential::Role::Client,
                scope: Default::default(),
            };
            r.status.credentials_at_session_limit = vec![(&credential).into()];
        }),
        (Code::LeaseLimitReached, CLUSTER, |r| {
            r.status.lease_shortage_ms = 600_000
        }),
        (Code::ConnectionLimitReached, "meta-2", |r| {
            r.members[1].connection_shortage_ms = 600_000
        }),
        (Code::ConnectionLimitReached, "storage-2", |r| {
            r.node().connection_shortage_ms = 600_000
        }),
        (Code::RestoreUnfinished, CLUSTER, |r| {
            r.status.restored = Some(v1::RestoreInfo::default())
        }),
        (Code::CertificateExpiring, "web-1", |r| {
            let credential = Credential {
                id: dfs_types::CredentialId([1; 16]),
                name: "web-1".into(),
                role: dfs_types::credential::Role::Client,
                scope: Default::default(),
            };
            r.status.expiring_credentials = vec![v1::CredentialStatus {
                credential: Some((&credential).into()),
                ..Default::default()
            }]
        }),
        (Code::AuthorityExpiring, CLUSTER, |r| {
            r.status.authority_expires_ns = AUTHORITY_NOTICE_NS - 1
        }),
    ];
    for (code, object, change) in cases {
        let health = health_after(*change);
        assert_eq!(health.level, code.level(), "{health:?}");
        let check = &health.checks[0];
        assert_eq!((check.code, check.object.as_str()), (*code, *object));
        assert!(
            *object == CLUSTER || check.message.contains(object),
            "{check:?}"
        );
        assert!(
            health.checks.len() == 1 || *code == Code::NoMetadataQuorum,
            "{health:?}"
        );
    }
    for code in Code::VARIANTS {
        let is_covered = cases.iter().any(|(covered, ..)| covered == code);
        assert!(is_covered || *code == Code::NoLeader, "{code}");
        assert_eq!(serde_json::json!(code), code.to_string());
    }
}

#[test]
fn load_and_reclaimable_space_fail_no_check() {
    let changes: &[Change] = &[
        |_| {},
        |r| r.status.members[1].lag = 10_000,
        |r| r.status.members[1].log_overruns = 1,
        |r| {
            r.status.last_backup = Some(v1::LastBackup {
                at_ns: -20_000_000_000,
                hold_s: 30,
            });
        },
        |r| r.status.members[1].round_trip_ms = 124,
        |r| r.node().clock_offset_ms = -10_000,
        |r| r.node().overloaded_ms = 599_999,
        |r| r.node().connection_shortage_ms = 599_999,
        |r| r.members[1].connection_shortage_ms = 599_999,
        |r| r.status.lease_shortage_ms = 599_999,
        |r| r.disk().sync_latency_ms = 249,
        |r| r.set_sync_latency(1999),
        |r| r.disk().file_system = None,
        |r| r.members[1] = MetaStatusResponse::default(),
        |r| {
            r.chunks().under_replicated = 2;
            r.status.replicating = 2;
        },
        |r| {
            r.disk().used_bytes = 19 * GIB;
            let space = r.status.reclaimable.get_or_insert_default();
            space.trash.get_or_insert_default().replica_bytes = 2 * GIB;
        },
    ];
    for change in changes {
        let health = health_after(*change);
        assert_eq!(health.checks, []);
        assert!(health.level == HealthLevel::Ok && health.replicated);
    }
}

#[test]
fn replicated_ignores_warnings_that_do_not_concern_replicas() {
    let cases: &[(bool, Change)] = &[
        (true, |r| r.node().set_state(NodeState::Dead)),
        (false, |r| r.node().disks.clear()),
        (true, |r| r.status.members[1].reachable = false),
        (true, |r| {
            r.node().set_state(NodeState::Suspect);
            r.node().chunk_count = 0;
        }),
        (false, |r| r.node().set_state(NodeState::Suspect)),
        (false, |r| r.node().rescan_pending = true),
        (false, |r| r.chunks().under_replicated = 1),
        (false, |r| r.chunks().missing = 1),
    ];
    for (replicated, change) in cases {
        let health = health_after(*change);
        assert_eq!(health.replicated, *replicated, "{health:?}");
    }
}

#[test]
fn metadata_disks_are_checked_without_a_leader() {
    let mut members = Responses::healthy().members;
    members[0].disk_free_bytes = GIB;
    members[1].disk_free_bytes = 0;
    let health = evaluate(None, &members);
    let codes: Vec<Code> = health.checks.iter().map(|check| check.code).collect();
    assert_eq!(
        codes,
        [
            Code::NoLeader,
            Code::MetadataDiskFull,
            Code::MetadataDiskSpaceLow
        ]
    );
}

#[test]
fn next_step_suggests_waiting_only_while_repair_progresses() {
    let cases: &[(&str, Change)] = &[
        ("`dfsctl wait replicated`", |r| r.status.repair_active = 1),
        ("`dfsctl repair queue`", |_| {}),
        ("restart or add", |r| r.status.nodes.truncate(2)),
        ("delete files", |r| {
            r.status.repair.get_or_insert_default().out_of_space = true
        }),
    ];
    for (advice, change) in cases {
        let mut responses = Responses::healthy();
        responses
            .status
            .repair
            .get_or_insert_default()
            .missing_replicas = 5;
        change(&mut responses);
        let next_step = repair_next_step(&responses.status);
        assert!(next_step.contains(advice), "{next_step}");
    }
}

#[test]
fn drain_shows_progress_or_suggests_dry_run() {
    let mut responses = Responses::healthy();
    responses.node().set_admin(AdminState::Draining);
    responses.node().drain_remaining = Some(v1::ChunkTotals {
        chunks: 3,
        bytes: 3 << 20,
    });
    let stalled = evaluate(Some(&responses.status), &[]);
    assert!(
        stalled.checks[0]
            .next_step
            .contains("`dfsctl node drain storage-2 --dry-run`")
    );
    responses.status.repair = Some(v1::RepairProgress {
        missing_replicas: 3,
        bytes_per_s: 1024.0,
        eta_ms: Some(3000),
        ..Default::default()
    });
    assert_eq!(
        evaluate(Some(&responses.status), &[]).checks[0].message,
        "storage-2 is being drained: 3 chunks (3.0 MiB) left to move at 1.0 KiB/s, done in 3.0 s"
    );
}

/// The subvolume `/data`, with a scheduled backup that is healthy until `change`.
fn with_backup(change: impl FnOnce(&mut v1::MirrorSource)) -> Vec<v1::SubvolumeInfo> {
    let now_ns = 361_000_000_000;
    let mut backup = v1::MirrorSource {
        destination: "file:///backups".into(),
        progress: Some(v1::MirrorProgress {
            created_ns: 0,
            interval_s: 60,
            complete_ns: now_ns,
        }),
        condition: Some(v1::BackupCondition {
            damage: String::new(),
            verified_ns: now_ns,
        }),
        ..v1::MirrorSource::default()
    };
    change(&mut backup);
    vec![v1::SubvolumeInfo {
        path: "/data".into(),
        mirror: Some(v1::MirrorStatus {
            backups: vec![backup],
            now_ns,
            records_conditions: true,
            ..v1::MirrorStatus::default()
        }),
        ..v1::SubvolumeInfo::default()
    }]
}
