use std::{collections::HashSet, num::NonZeroU32};

use dfs_proto::{
    convert::{set_attr_to_wire, subvolume::snapshot_period_to_wire},
    v1::{log_administer::Action, log_subvolume::Change, mutate_request::Op},
};
use dfs_types::{
    ChunkRef, ChunkSlice, Extent, SetAttr, SetTime, SubvolumeId, Timestamp,
    class::{ClassPolicy, StorageClass},
    commit::{Edit, FileCommit, NewInode, NewLink},
    credential::Capability,
    erasure::{ErasureMode, ErasurePolicy},
    node::NodeState,
    subvolume::{Expiry, Quota, SnapshotPeriod, SnapshotSchedule, SubvolumePolicy},
};
use strum::VariantNames as _;

use super::*;
use crate::{
    ClusterSettings, EventKind, RepairLimits,
    tests::fixture::{admin, maintenance_until},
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

fn class_policy() -> ClassPolicy {
    ClassPolicy {
        class: Some(StorageClass::SSD),
        cold_class: Some(StorageClass::HDD),
        cold_after_s: Some(0),
    }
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
            ..v1::Unlink::default()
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
            whiteout: None,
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
        Op::ClaimDirectories(v1::ClaimDirectories {
            dirs: vec![PARENT.0],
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
            is_relocation: false,
        }),
    ]
}

/// Every change of a subvolume. Limits of 0 must not decode as absent.
fn subvolume_changes() -> Vec<v1::LogSubvolume> {
    let id = SubvolumeId(9);
    let mut changes = vec![
        v1::LogSubvolume::new(SubvolumeId::NONE, Change::Create(INO.0)),
        v1::LogSubvolume::new(id, Change::Convert(v1::LogEmpty {})),
        v1::LogSubvolume::new(id, Change::Remove(v1::LogEmpty {})),
        v1::LogSubvolume::new(
            id,
            Change::SetQuota(
                Quota {
                    bytes: Some(0),
                    inodes: None,
                }
                .into(),
            ),
        ),
        v1::LogSubvolume::new(
            id,
            Change::SetPolicy(
                SubvolumePolicy {
                    replicas: Some(2),
                    write_once: true,
                    trash_retention_ns: Some(0),
                    erasure: ErasurePolicy {
                        mode: Some(ErasureMode::Off),
                        after_s: Some(0),
                    },
                    classes: class_policy(),
                    expiry: NonZeroU32::new(5).map(Expiry::Rule),
                }
                .into(),
            ),
        ),
        v1::LogSubvolume::new(
            id,
            Change::SetSchedule(
                SnapshotSchedule {
                    hourly: 1,
                    daily: 2,
                    weekly: 3,
                }
                .into(),
            ),
        ),
        v1::LogSubvolume::new(SubvolumeId::NONE, Change::DeleteSnapshot(4)),
        v1::LogSubvolume::new(SubvolumeId::NONE, Change::Reclaim(v1::LogEmpty {})),
        v1::LogSubvolume::new(
            SubvolumeId::NONE,
            Change::CreateForRule(v1::LogRuleDirectory {
                bucket: PARENT.0,
                root: INO.0,
            }),
        ),
        v1::LogSubvolume::new(id, Change::SetRule(0)),
        v1::LogSubvolume::new(
            id,
            Change::SetPolicyAndResumeExpiry(v1::SubvolumePolicy::default()),
        ),
    ];
    let periods = [
        None,
        Some(SnapshotPeriod::Hourly),
        Some(SnapshotPeriod::Daily),
        Some(SnapshotPeriod::Weekly),
    ];
    changes.extend(periods.map(|period| {
        v1::LogSubvolume::new(
            id,
            Change::CreateSnapshot(v1::LogSnapshot {
                name: "é".into(),
                period: snapshot_period_to_wire(period).into(),
                token: u64::MAX,
            }),
        )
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
    let events = [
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
        Command::InitCluster(v1::LogInitCluster {
            cluster_id: id_bytes(&[1; 16]),
            settings: Some(ClusterSettings::default().into()),
        }),
        Command::OpenSession(v1::LogOpenSession {
            client_id: id_bytes(&[2; 16]),
            description: "client".into(),
            credential: Some(
                (&dfs_types::credential::Credential::client(
                    dfs_types::CredentialId([3; 16]),
                    dfs_types::credential::AccessScope {
                        path: "/a/b".parse().unwrap(),
                        read_only: true,
                        identity: dfs_types::credential::IdentityMapping::Fixed { uid: 4, gid: 5 },
                    },
                ))
                    .into(),
            ),
        }),
        Command::CloseSession(0),
        Command::ExpireSessions([SessionId(2), SessionId(1)].as_slice().into()),
        Command::RecordLeaseLapses([SessionId(3)].as_slice().into()),
        Command::MarkSessions(v1::LogSessionMarks {
            mark: v1::SessionMark::Overdue.into(),
            set: vec![1],
            cleared: vec![2],
        }),
        Command::RegisterNode(v1::RegisterNodeRequest {
            node_uuid: id_bytes(&[3; 16]),
            name: "name".into(),
            address: "address".into(),
            rack: "rack".into(),
            class: "class".into(),
            capacity_bytes: 1,
            incarnation: 2,
            ..Default::default()
        }),
        Command::RecordNodePositions(v1::LogNodePositions {
            positions: vec![v1::LogNodePosition {
                node_id: 3,
                epoch: 4,
                index: 5,
            }],
        }),
        Command::DeregisterNode(v1::DeregisterNodeRequest {
            node_id: NODE.0,
            incarnation: 2,
        }),
        Command::SetNodeHealth(v1::LogNodeHealth {
            node_id: NODE.0,
            health: v1::NodeState::Dead.into(),
            from: v1::NodeState::Suspect.into(),
        }),
        Command::ReplicasAdded(v1::LogReplicas::new(&[
            (chunk(2), NODE),
            (chunk(1), NodeId(8)),
        ])),
        Command::ReplicasLost(v1::LogNodeChunks::new(NODE, &chunks)),
        Command::ReleaseInodes([INO, PARENT].as_slice().into()),
        crate::compaction_command(INO, &chunk_ref(), &sources),
        Command::ConfirmDeleted(v1::LogNodeChunks::new(NODE, &chunks)),
        Command::DeleteOrphans(v1::LogNodeChunks::new(NODE, &chunks)),
        Command::SetTrashRetentionNs(-1),
        Command::DropTrash(v1::LogIds::default()),
        Command::SetRepairLimits(RepairLimits::default().into()),
        Command::RecordEvents(events.iter().collect()),
        Command::FinishRestore(v1::LogEmpty {}),
        Command::EnterSafeMode("upgrade".into()),
        Command::ReportTimelineConflict("entry 7".into()),
        Command::BeginRescue(7),
        Command::LeaveSafeMode(v1::LogEmpty {}),
        Command::AcceptTimeline(v1::LogAcceptTimeline { epoch: 5, leap: 6 }),
        Command::StartRebalance(v1::LogEmpty {}),
        Command::EndRebalance(String::new()),
        Command::ForgetReplicas(NODE.0),
        Command::BeginBackupHoldS(0),
        Command::FinishBackupHoldS(2),
        Command::ReleaseBackups(v1::LogEmpty {}),
        Command::ExpireBackups(v1::LogEmpty {}),
        Command::UpdateReferences(v1::LogEmpty {}),
        Command::UpdateClonedFiles(v1::LogClonedFiles {
            added: vec![INO.0],
            removed: vec![v1::LogClonedFile {
                ino: INO.0,
                sequence: 2,
            }],
            swept: 3,
            weak_chunks: Vec::new(),
        }),
        Command::SetFeatureVersion(2),
        Command::SetClassPolicy(class_policy().into()),
        Command::ExpireFiles(v1::LogExpiry {
            files: vec![v1::LogDentry {
                parent: PARENT.0,
                name: b"\xff name".to_vec().into(),
                ino: INO.0,
            }],
            directories: vec![v1::LogDentry {
                parent: 1,
                name: "directory".into(),
                ino: PARENT.0,
            }],
        }),
        Command::SetReplication(v1::ClusterSettings {
            chunk_size: 0,
            replication: 5,
            write_quorum: 4,
        }),
    ];
    let actions = [
        admin(Action::Drain),
        admin(Action::Undrain),
        v1::LogAdminister {
            version: 2,
            ..admin(Action::FinishDrain)
        },
        maintenance_until(1),
        admin(Action::EndMaintenance),
        admin(Action::ExpireMaintenance),
        admin(Action::AcceptDisks),
        v1::LogAdminister {
            version: 3,
            endangered: 4,
            lost: 5,
            ..admin(Action::Remove)
        },
        admin(Action::ForceRemove),
    ];
    let changes = crate::tests::security::every_change();
    commands.extend(changes);
    let stripe = crate::tests::stripes::stripe("4+2", &[(2, 4), (1, 3)], &[2, 1]);
    let erasure_changes = [
        Command::SetErasurePolicy(crate::tests::stripes::policy("10+4").into()),
        Command::RemoveStripes(v1::LogStripeIds::new(&[stripe.id])),
        Command::CreateStripe(v1::LogCreateStripe {
            stripe: Some((&stripe).into()),
            replaces: Some(v1::LogStripeIds::new(&[stripe.id])),
        }),
    ];
    commands.extend(erasure_changes);
    commands.push(Command::Mirror(v1::ChangeMirrorRequest {
        subvolume: 4,
        repository: "s3://bucket".into(),
        change: Some(v1::change_mirror_request::Change::Claim(3)),
    }));
    commands.extend(subvolume_changes().into_iter().map(Command::Subvolume));
    commands.extend(actions.map(|action| {
        Command::Administer(v1::LogAdminister {
            node_id: NODE.0,
            ..action
        })
    }));
    commands.extend(operations().into_iter().map(|op| {
        Command::Mutate(v1::MutateRequest {
            session_id: 1,
            seq: 3,
            acked: 2,
            op: Some(op),
        })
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
    let changes = subvolume_changes().into_iter();
    let changes: Vec<_> = changes.filter_map(|change| change.change).collect();
    assert_eq!(count_variants(&changes), Change::VARIANTS.len());
    let batch = CommandBatch {
        now_ns: -1,
        commands: commands(),
    };
    assert_eq!(
        CommandBatch::decode(&batch.clone().encode()).unwrap(),
        batch
    );
}

#[test]
fn unknown_command_is_an_error() {
    // A second command, with the unassigned field number 100.
    let mut bytes = CommandBatch {
        now_ns: 1,
        commands: vec![Command::FinishRestore(v1::LogEmpty {})],
    }
    .encode();
    bytes.extend([0x12, 3, 0xa0, 0x06, 1]);
    let error = CommandBatch::decode(&bytes).unwrap_err();
    assert_eq!(error.to_string(), "command 1: unknown command");
    assert!(CommandBatch::decode(&bytes[..bytes.len() - 1]).is_err());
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
            Command::Administer(v1::LogAdminister {
                action: 99,
                ..Default::default()
            }),
            "unknown admin action 99",
        ),
        (
            Command::SetNodeHealth(v1::LogNodeHealth {
                node_id: 1,
                health: 99,
                from: 1,
            }),
            "unknown node health 99",
        ),
        (
            Command::Subvolume(v1::LogSubvolume::default()),
            "unknown subvolume change",
        ),
        (
            Command::SetClassPolicy(v1::ClassPolicy {
                cold_class: "HDD".into(),
                ..Default::default()
            }),
            "storage class",
        ),
        (
            Command::RegisterNode(v1::RegisterNodeRequest {
                node_uuid: id_bytes(&[3; 16]),
                class: "a b".into(),
                ..Default::default()
            }),
            "storage class",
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
        let message = CommandBatch::decode(&bytes).unwrap_err().to_string();
        assert!(message.contains(expected), "{message}");
    }
}

#[test]
fn malformed_batches_are_errors() {
    let logged = |op| v1::LoggedChange {
        request: Some(v1::MutateRequest {
            op,
            ..Default::default()
        }),
        ..Default::default()
    };
    let bad_time = v1::SetAttr {
        atime: Some(v1::Timestamp {
            seconds: 0,
            nanos: u32::MAX,
        }),
        ..Default::default()
    };
    let crowded = v1::LoggedChange {
        directories: vec![v1::ClaimedDirectory::default(); 5],
        ..logged(Some(rmdir(PARENT, "name")))
    };
    let cases = [
        (0, logged(Some(rmdir(PARENT, "name"))), "needs an id"),
        (1, v1::LoggedChange::default(), "do not match its commits"),
        (1, logged(None), "cannot be logged"),
        (1, logged(Some(commit_all(&[]))), "cannot be logged"),
        (1, logged(Some(Op::SetAttr(bad_time))), "timestamp"),
        (1, crowded, "too many directories"),
    ];
    for (id, change, expected) in cases {
        let batch = v1::Batch {
            id,
            changes: vec![change],
            ..Default::default()
        };
        let error = validate(&mutate(Some(Op::Batch(batch)))).unwrap_err();
        assert!(error.message.contains(expected), "{error}");
    }
}

/// A node would otherwise accept an entry, and reject one of its commands where a node of another
/// release stops.
#[test]
fn every_commit_that_cannot_be_converted_is_invalid() {
    let damages: [fn(&mut v1::FileCommit); 6] = [
        |file| file.create.get_or_insert_default().link = 99,
        |file| file.create.get_or_insert_default().supersedes = Some(Default::default()),
        |file| file.chunks[0].chunk_id.truncate(1),
        |file| file.chunks[0].sha256.clear(),
        |file| file.edits[0].kind = None,
        |file| file.attrs.as_mut().unwrap().mtime.as_mut().unwrap().nanos = u32::MAX,
    ];
    for damage in damages {
        let mut op = operations()
            .into_iter()
            .find(|op| matches!(op, Op::Commit(_)))
            .unwrap();
        damage(&mut op.files_mut()[0]);
        let error = FileCommit::try_from(&op.files()[0]).unwrap_err();
        assert_eq!(op.validate(), Err(error));
    }
}

fn mutate(op: Option<Op>) -> Command {
    Command::Mutate(v1::MutateRequest {
        op,
        ..Default::default()
    })
}

fn event(kind: &str) -> Command {
    let events = vec![v1::LogEvent {
        kind: kind.into(),
        fields: Vec::new(),
    }];
    Command::RecordEvents(v1::LogEvents { events })
}
