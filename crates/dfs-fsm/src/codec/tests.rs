use std::collections::HashSet;

use dfs_proto::{convert::set_attr_to_wire, v1::mutate_request::Op};
use dfs_types::{
    ChunkRef, ClusterId, SetAttr, SetTime, SnapshotId, SubvolumeId, Timestamp,
    commit::{Edit, FileCommit, NewInode, NewLink},
    credential::Capability,
    erasure::{ErasureMode, ErasurePolicy},
    node::{NodeLiveness, NodeState},
    subvolume::{Quota, SnapshotPeriod, SnapshotSchedule, SubvolumePolicy},
};
use strum::VariantNames as _;

use super::*;
use crate::{
    ClusterSettings, RepairLimits,
    tests::fixture::{commit_all, receive, rmdir},
};

const NODE: NodeId = NodeId(7);
const PARENT: InodeId = InodeId(11);
const INO: InodeId = InodeId(u64::MAX);

fn chunk(byte: u8) -> ChunkId {
    ChunkId([byte; ChunkId::LEN])
}

fn chunk_ref() -> ChunkRef {
    ChunkRef {
        id: chunk(1),
        length: 2,
        sha256: [3; 32],
        replicas: [NodeId(5), NodeId(4)].into_iter().collect(),
        capability: Capability::NONE,
    }
}

fn time(seconds: i64) -> Timestamp {
    Timestamp::new(seconds, 999_999_999).unwrap()
}

/// Every operation, with a distinct value in each field.
fn operations() -> Vec<Op> {
    let name = b"\xff name".to_vec();
    let other = b"other".to_vec();
    let attrs = SetAttr {
        mode: Some(0),
        uid: Some(1),
        gid: None,
        atime: Some(SetTime::Now),
        mtime: Some(SetTime::Observed {
            at: time(-5),
            ctime: time(1 << 40),
        }),
    };
    let slice = ChunkSlice {
        chunk: 1,
        offset: 2,
        length: 3,
    };
    let commit = FileCommit {
        ino: INO,
        create: Some(NewInode {
            link: NewLink::Exclusive,
            parent: PARENT,
            name: name.clone(),
            mode: 1,
            uid: 2,
            gid: 3,
            btime: time(4),
            xattrs: vec![(name.clone(), other.clone())],
            keeps_parent_mtime: true,
            supersedes: None,
        }),
        replace: true,
        chunks: vec![chunk_ref()],
        edits: vec![
            Edit::Write(Extent {
                offset: 4,
                data: slice,
            }),
            Edit::Append(slice),
            Edit::Truncate { size: 0 },
            Edit::Extend { size: 5 },
            Edit::PunchHole {
                offset: 6,
                length: 7,
            },
            Edit::Copy {
                source: PARENT,
                source_offset: 8,
                offset: 9,
                length: u64::MAX,
            },
        ],
        attrs,
        move_from: Some(PARENT),
        precondition: Some(dfs_types::commit::CommitPrecondition::Entry {
            parent: PARENT,
            name: name.clone(),
            file: Some((PARENT, 10)),
        }),
    };
    vec![
        Op::LeaseInodes(v1::LeaseInodes { count: 1 }),
        commit_all(&[commit, FileCommit::new(PARENT)]),
        Op::Mkdir(v1::Mkdir {
            parent: PARENT.0,
            name: name.clone().into(),
            mode: 1,
            umask: 0o027,
            uid: 2,
            gid: 3,
        }),
        Op::Symlink(v1::Symlink {
            parent: PARENT.0,
            name: name.clone().into(),
            target: other.clone().into(),
            uid: 2,
            gid: 3,
        }),
        Op::Mknod(v1::Mknod {
            parent: PARENT.0,
            name: name.clone().into(),
            kind: v1::FileKind::CharDevice.into(),
            mode: 1,
            umask: 0o027,
            uid: 2,
            gid: 3,
            rdev: 4,
        }),
        Op::Link(v1::Link {
            ino: INO.0,
            parent: PARENT.0,
            name: name.clone().into(),
        }),
        Op::Unlink(v1::Unlink {
            parent: PARENT.0,
            name: name.clone().into(),
            caller_uid: 0,
        }),
        Op::Rmdir(v1::Rmdir {
            parent: PARENT.0,
            name: name.clone().into(),
            expected_ino: PARENT.0,
            expected_generation: 3,
            ..Default::default()
        }),
        Op::Rename(v1::Rename {
            parent: PARENT.0,
            name: name.clone().into(),
            new_parent: INO.0,
            new_name: other.clone().into(),
            no_replace: true,
            exchange: false,
            caller_uid: 0,
        }),
        Op::SetAttr(set_attr_to_wire(INO, &attrs)),
        Op::SetXattr(v1::SetXattr {
            ino: INO.0,
            name: name.clone().into(),
            value: other.into(),
            create: false,
            replace: true,
        }),
        Op::RemoveXattr(v1::RemoveXattr {
            ino: INO.0,
            name: name.clone().into(),
        }),
        Op::RemoveTree(v1::RemoveTree {
            parent: PARENT.0,
            name: name.clone().into(),
        }),
        Op::Seal(v1::Seal {
            inodes: vec![INO.0, PARENT.0],
        }),
        receive(
            v1::Receive {
                root: PARENT.0,
                base_token: u64::MAX,
                page: Some(v1::StreamPage::default()),
                ..v1::Receive::default()
            },
            vec![chunk_ref()],
        ),
        Op::Batch(v1::Batch {
            id: 7,
            writer: 3,
            changes: vec![
                v1::LoggedChange {
                    time_ns: 5,
                    directories: vec![v1::ClaimedDirectory {
                        ino: PARENT.0,
                        epoch: 2,
                    }],
                    new_ino: INO.0,
                    request: Some(v1::MutateRequest {
                        op: Some(rmdir(PARENT, "name")),
                        ..Default::default()
                    }),
                },
                v1::LoggedChange {
                    time_ns: 6,
                    ..Default::default()
                },
            ],
            files: vec![(&FileCommit::new(INO)).into()],
        }),
        Op::Restore(v1::Restore {
            id: INO.0,
            parent: PARENT.0,
            name: name.into(),
        }),
    ]
}

/// Every change of a subvolume. Limits of 0 must not decode as absent.
fn subvolume_changes() -> Vec<SubvolumeChange> {
    let id = SubvolumeId(9);
    let mut changes = vec![
        SubvolumeChange::Create { root: INO },
        SubvolumeChange::Convert { id },
        SubvolumeChange::Remove { id },
        SubvolumeChange::SetQuota {
            id,
            quota: Quota {
                bytes: Some(0),
                inodes: None,
            },
        },
        SubvolumeChange::SetPolicy {
            id,
            policy: SubvolumePolicy {
                replicas: Some(2),
                write_once: true,
                trash_retention_ns: Some(0),
                erasure: ErasurePolicy {
                    mode: Some(ErasureMode::Off),
                    after_s: Some(0),
                },
            },
        },
        SubvolumeChange::SetSchedule {
            id,
            schedule: SnapshotSchedule {
                hourly: 1,
                daily: 2,
                weekly: 3,
            },
        },
        SubvolumeChange::DeleteSnapshot {
            snapshot: SnapshotId(4),
        },
        SubvolumeChange::Reclaim,
    ];
    let periods = [
        None,
        Some(SnapshotPeriod::Hourly),
        Some(SnapshotPeriod::Daily),
        Some(SnapshotPeriod::Weekly),
    ];
    changes.extend(periods.map(|period| SubvolumeChange::CreateSnapshot {
        id,
        name: "é".into(),
        period,
        token: u64::MAX,
    }));
    changes
}

/// Every command, with a distinct value in each field. The `recorded` test covers all events.
fn commands() -> Vec<Command> {
    let chunks = vec![chunk(2), chunk(1)];
    let sources = [(10, 9), (20, 8), (30, 9)].map(|(offset, byte)| FileExtent {
        offset,
        length: 1,
        chunk: chunk(byte),
        chunk_offset: 2,
    });
    let events = vec![
        EventKind::NodeState {
            node: NODE,
            from: NodeState::Draining,
            to: NodeState::Maintenance,
            replicas: u64::MAX,
        },
        EventKind::ReplicaCorrupt {
            chunk: chunk(1),
            node: NODE,
            reason: "é".into(),
            last: false,
        },
        EventKind::BackupRestored {
            index: 1,
            taken_ns: i64::MIN,
        },
    ];
    let mut commands = vec![
        Command::InitCluster {
            cluster_id: ClusterId([1; 16]),
            settings: ClusterSettings::default(),
        },
        Command::OpenSession {
            client_id: Uuid([2; 16]),
            description: "client".into(),
            credential: dfs_types::credential::Credential::client(
                dfs_types::CredentialId([3; 16]),
                dfs_types::credential::AccessScope {
                    path: "/a/b".parse().unwrap(),
                    read_only: true,
                    identity: dfs_types::credential::IdentityMapping::Fixed { uid: 4, gid: 5 },
                },
            ),
        },
        Command::CloseSession {
            session: SessionId(0),
        },
        Command::ExpireSessions {
            sessions: vec![SessionId(2), SessionId(1)],
        },
        Command::RegisterNode {
            uuid: Uuid([3; 16]),
            name: "name".into(),
            address: "address".into(),
            rack: "rack".into(),
            capacity_bytes: 1,
            incarnation: 2,
        },
        Command::RecordNodePositions {
            positions: vec![(NodeId(3), crate::SavedPosition { epoch: 4, index: 5 })],
        },
        Command::DeregisterNode {
            node: NODE,
            incarnation: 2,
        },
        Command::SetNodeHealth {
            node: NODE,
            health: NodeLiveness::Dead,
            from: NodeLiveness::Suspect,
        },
        Command::ReplicasAdded {
            replicas: vec![(chunk(2), NODE), (chunk(1), NodeId(8))],
        },
        Command::ReplicasLost {
            node: NODE,
            chunks: chunks.clone(),
        },
        Command::ReleaseInodes {
            inodes: vec![INO, PARENT],
        },
        Command::Compact {
            ino: INO,
            chunk: chunk_ref(),
            sources: sources.into(),
        },
        Command::ConfirmDeleted {
            node: NODE,
            chunks: chunks.clone(),
        },
        Command::DeleteOrphans { node: NODE, chunks },
        Command::SetTrashRetention { retention_ns: -1 },
        Command::DropTrash { ids: Vec::new() },
        Command::SetRepairLimits {
            limits: RepairLimits::default(),
        },
        Command::RecordEvents { events },
        Command::FinishRestore,
        Command::SafeMode(SafeModeChange::Enter {
            reason: "upgrade".into(),
        }),
        Command::SafeMode(SafeModeChange::ReportConflict {
            evidence: "entry 7".into(),
        }),
        Command::SafeMode(SafeModeChange::Leave),
        Command::SafeMode(SafeModeChange::AcceptTimeline { epoch: 5, leap: 6 }),
        Command::Rebalance {
            change: RebalanceChange::Start,
        },
        Command::Rebalance {
            change: RebalanceChange::End {
                reason: String::new(),
            },
        },
        Command::ForgetReplicas { node: NODE },
        Command::Backup(BackupChange::Begin { hold_s: 0 }),
        Command::Backup(BackupChange::Finish { hold_s: 2 }),
        Command::Backup(BackupChange::Release),
        Command::Backup(BackupChange::Expire),
        Command::UpdateReferences,
        Command::SetFeatureVersion { version: 2 },
        Command::SetReplication {
            replication: 5,
            write_quorum: 4,
        },
    ];
    let actions = [
        AdminAction::Drain,
        AdminAction::Undrain,
        AdminAction::FinishDrain { version: 2 },
        AdminAction::StartMaintenance { until_ns: 1 },
        AdminAction::EndMaintenance { expired: false },
        AdminAction::EndMaintenance { expired: true },
        AdminAction::AcceptDisks,
        AdminAction::Remove {
            check: RemovalCheck::Verified { version: 3 },
            endangered: 4,
            lost: 5,
        },
        AdminAction::FORCED_REMOVAL,
    ];
    let changes = crate::tests::security::every_change();
    commands.extend(changes.into_iter().map(Command::Security));
    let stripe = crate::tests::stripes::stripe("4+2", &[(2, 4), (1, 3)], &[2, 1]);
    let erasure_changes = [
        ErasureChange::SetPolicy(crate::tests::stripes::policy("10+4")),
        ErasureChange::RemoveStripes(vec![stripe.id]),
        ErasureChange::CreateStripe {
            replaces: vec![stripe.id],
            stripe,
        },
    ];
    commands.extend(erasure_changes.map(Command::Erasure));
    commands.push(Command::Mirror {
        subvolume: SubvolumeId(4),
        repository: "s3://bucket".into(),
        change: v1::change_mirror_request::Change::Claim(3),
    });
    commands.extend(subvolume_changes().into_iter().map(Command::Subvolume));
    commands.extend(actions.map(|action| Command::Administer { node: NODE, action }));
    commands.extend(operations().into_iter().map(|op| Command::Mutate {
        session: SessionId(1),
        seq: 3,
        acked: 2,
        op,
    }));
    commands
}

fn count_variants<T>(values: &[T]) -> usize {
    let variants: HashSet<_> = values.iter().map(std::mem::discriminant).collect();
    variants.len()
}

#[test]
fn every_command_round_trips() {
    assert_eq!(count_variants(&commands()), Command::VARIANTS.len());
    assert_eq!(count_variants(&operations()), Op::VARIANTS.len());
    assert_eq!(
        count_variants(&subvolume_changes()),
        SubvolumeChange::VARIANTS.len()
    );
    let batch = CommandBatch {
        now_ns: -1,
        commands: commands(),
    };
    assert_eq!(decode_batch(&encode_batch(&batch)).unwrap(), batch);
}

#[test]
fn unknown_command_is_an_error() {
    // A second command, with the unassigned field number 100.
    let mut bytes = encode_batch(&CommandBatch {
        now_ns: 1,
        commands: vec![Command::FinishRestore],
    });
    bytes.extend([0x12, 3, 0xa0, 0x06, 1]);
    let error = decode_batch(&bytes).unwrap_err();
    assert_eq!(error.to_string(), "command 1: unknown command");
    assert!(decode_batch(&bytes[..bytes.len() - 1]).is_err());
}

#[test]
fn unknown_variants_inside_a_command_are_errors() {
    let mknod = Op::Mknod(v1::Mknod {
        kind: 99,
        ..Default::default()
    });
    let commit = Op::Commit(v1::Commit {
        files: vec![v1::FileCommit {
            edits: vec![v1::Edit { kind: None }],
            ..Default::default()
        }],
    });
    let cases = [
        (mutate(None), "unknown operation"),
        (mutate(Some(mknod)), "file kind"),
        (mutate(Some(commit)), "edit"),
        (
            Kind::Administer(v1::LogAdminister {
                action: 99,
                ..Default::default()
            }),
            "unknown admin action 99",
        ),
        (
            Kind::SetNodeHealth(v1::LogNodeHealth {
                node_id: 1,
                health: 99,
                from: 1,
            }),
            "unknown node health 99",
        ),
        (
            Kind::Subvolume(v1::LogSubvolume::default()),
            "unknown subvolume change",
        ),
        (event("future"), "unknown event \"future\""),
        (event("gc-halted"), "field reason of event gc-halted"),
    ];
    for (kind, expected) in cases {
        let commands = vec![v1::LogCommand { kind: Some(kind) }];
        let bytes = v1::LogBatch {
            now_ns: 1,
            commands,
            proposer: 0,
        }
        .encode_to_vec();
        let message = decode_batch(&bytes).unwrap_err().to_string();
        assert!(message.contains(expected), "{message}");
    }
}

fn mutate(op: Option<Op>) -> Kind {
    Kind::Mutate(v1::MutateRequest {
        op,
        ..Default::default()
    })
}

fn event(kind: &str) -> Kind {
    let events = vec![v1::LogEvent {
        kind: kind.into(),
        fields: Vec::new(),
    }];
    Kind::RecordEvents(v1::LogEvents { events })
}
