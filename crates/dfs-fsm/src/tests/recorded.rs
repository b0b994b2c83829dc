//! The recorded log in `recorded.txt` must always produce the same states.
//!
//! Metadata nodes of two releases apply the same log during an upgrade. This test fails if the code
//! applies it differently than the release that recorded it, or encodes commands or records
//! differently: by accident, or because a change does not depend on the feature version (see the
//! module `command`).
//!
//! Each line has the result, the command, and the encoded batch. A result is the CRC32C of the
//! records after it, or the number of the error code. `DFS_UPDATE_LOG=1` records [`script`] again.
//! **From the first release on, existing lines may not change**: new commands come at the end of
//! the script, after the command that sets their feature version.

use std::{
    collections::BTreeSet,
    fmt::Debug,
    fs,
    num::NonZeroU32,
    path::{Path, PathBuf},
};

use dfs_proto::{
    convert::{kind_to_wire, set_attr_to_wire, subvolume::snapshot_period_to_wire},
    v1::{
        self,
        change_mirror_request::{
            Change, Complete, Empty, Release, SetSource, SetTarget, TakeSnapshot,
        },
        log_administer::Action,
        log_subvolume,
        mutate_request::Op,
    },
};
use dfs_types::{
    CredentialId, ErrorCode, FileKind, InodeId, NodeId, SessionId, SetAttr, SetTime, SubvolumeId,
    Timestamp,
    checksum::crc32c,
    class::{ClassPolicy, StorageClass},
    commit::{Edit, FileCommit, NewLink},
    credential::{AccessScope, Credential, IdentityMapping, Role},
    node::NodeLiveness,
    subvolume::{Expiry, Quota, SnapshotPeriod, SnapshotSchedule, SubvolumePolicy},
};
use strum::VariantNames as _;

use super::{fixture::*, nodes::register, security::every_change};
use crate::{
    CLOCK_JUMP_MIN_NS, Command, CommandBatch, CommandReply, EventKind, FEATURE_VERSION_MAX,
    MetaState, RepairLimits, RestoreInfo, StreamLimits, kv::TableId, records::EVENTS_MAX,
};

const HELP: &str = "If you changed the effect or the encoding of a command, nodes of two releases \
    would derive different states from one log. Make the change depend on the feature version \
    (crates/dfs-fsm/src/command.rs). Before the first release, run this test with DFS_UPDATE_LOG=1 \
    instead, and review the difference";

fn path() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("src/tests/recorded.txt")
}

/// Applies a batch. One without commands stands for a restore from a backup. `last_ns` is the time
/// of the batch before.
fn result(state: &mut MetaState, last_ns: &mut i64, batch: &CommandBatch) -> String {
    state.advance_clock(*last_ns, batch.now_ns);
    *last_ns = batch.now_ns;
    if batch.commands.is_empty() {
        state.resume_from(
            7,
            RestoreInfo {
                as_of_ns: 5,
                done_ns: batch.now_ns,
                rescued: false,
            },
            1,
        );
    }
    let outcomes = state.apply(batch);
    match outcomes.iter().find_map(|outcome| outcome.as_ref().err()) {
        // Only the code: the text may change, although sessions store it until it is acknowledged.
        Some(error) => format!("rejected-{}", error.code() as u32),
        None => format!("{:08x}", checksum(state)),
    }
}

fn batches(text: &str) -> impl Iterator<Item = (&str, CommandBatch)> {
    text.lines().map(|line| {
        let (expected, rest) = line.split_once(' ').expect("a result and more");
        let digits = rest.rsplit(' ').next().unwrap_or_default();
        let byte = |at: usize| u8::from_str_radix(&digits[at..at + 2], 16).expect("hexadecimal");
        let bytes: Vec<u8> = (0..digits.len()).step_by(2).map(byte).collect();
        let batch: CommandBatch =
            CommandBatch::decode(&bytes).unwrap_or_else(|error| panic!("{error}: {rest}\n{HELP}"));
        assert_eq!(
            batch.clone().encode(),
            bytes,
            "{batch:?} is encoded differently\n{HELP}"
        );
        (expected, batch)
    })
}

#[test]
fn every_event_round_trips() {
    let events = one_event_of_each_kind();
    let batch = CommandBatch {
        now_ns: 1,
        commands: vec![Command::RecordEvents(events.iter().collect())],
    };
    assert_eq!(
        CommandBatch::decode(&batch.clone().encode()).unwrap(),
        batch
    );
}

#[test]
fn recorded_log_replays_to_same_states() {
    if std::env::var_os("DFS_UPDATE_LOG").is_some() {
        let old = fs::read_to_string(path()).expect("it is there");
        fs::write(path(), record(&script(), &old)).expect("the source can be written");
    }
    let text = fs::read_to_string(path()).expect("it is there");
    let mut state = with_test_limits(MetaState::default());
    let mut last_ns = 0;
    let mut commands = Vec::new();
    let mut tables = BTreeSet::new();
    for (number, (expected, batch)) in (1..).zip(batches(&text)) {
        let found = result(&mut state, &mut last_ns, &batch);
        assert_eq!(
            found, expected,
            "line {number} has another result: {:?}\n{HELP}",
            batch.commands
        );
        tables.extend(state.records().map(|(table, _, _)| table));
        commands.extend(batch.commands);
    }
    assert_eq!(
        state.cluster().header().feature_version,
        FEATURE_VERSION_MAX
    );
    check_complete(&commands, &tables);
}

/// Returns the lines for `script`. Those of `old` stay as they are if only the name of their
/// command differs, which is a comment.
fn record(script: &[CommandBatch], old: &str) -> String {
    let mut state = with_test_limits(MetaState::default());
    let mut last_ns = 0;
    let mut old_lines = old.lines();
    let mut line = |batch: &CommandBatch| {
        let bytes = batch.clone().encode();
        let digits: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        let result = result(&mut state, &mut last_ns, batch);
        let what = match old_lines
            .next()
            .map(|old| old.split(' ').collect::<Vec<_>>())
        {
            Some(old) if old[0] == result && old[2] == digits => old[1].to_owned(),
            _ => batch
                .commands
                .first()
                .map_or_else(|| "restored".into(), name),
        };
        format!("{result} {what} {digits}\n")
    };
    script.iter().map(&mut line).collect()
}

/// Fails if there is a command that was not recorded, or a table that never had a record.
fn check_complete(commands: &[Command], tables: &BTreeSet<TableId>) {
    let ops = commands.iter().filter_map(|command| match command {
        Command::Mutate(request) => request.op.as_ref(),
        _ => None,
    });
    let actions = commands.iter().filter_map(|command| match command {
        Command::Administer(change) => Some(change.action()),
        _ => None,
    });
    let subvolume_changes = commands.iter().filter_map(|command| match command {
        Command::Subvolume(change) => change.change.as_ref(),
        _ => None,
    });
    let recorded_events = commands.iter().filter_map(|command| match command {
        Command::RecordEvents(list) => Some(&list.events),
        _ => None,
    });
    let recorded_events = recorded_events
        .flatten()
        .map(|event| EventKind::from_log(event).unwrap());
    let missing = [
        missing(Command::VARIANTS, commands.iter()),
        missing(Op::VARIANTS, ops),
        missing(Action::VARIANTS, actions.chain([Action::Unspecified])),
        missing(v1::log_subvolume::Change::VARIANTS, subvolume_changes),
        missing(EventKind::VARIANTS, recorded_events),
        TableId::ALL
            .iter()
            .filter(|table| !tables.contains(table))
            .map(|table| table.name())
            .collect(),
    ];
    let missing = missing.concat();
    assert_eq!(
        missing, [""; 0],
        "add them to the end of the script, and run the test with DFS_UPDATE_LOG=1"
    );
}

/// The variants of an enum that `seen` does not have.
fn missing(variants: &[&'static str], seen: impl Iterator<Item = impl Debug>) -> Vec<&'static str> {
    let seen: BTreeSet<String> = seen.map(|value| name(&value)).collect();
    variants
        .iter()
        .copied()
        .filter(|variant| !seen.contains(*variant))
        .collect()
}

fn name(value: &impl Debug) -> String {
    format!("{value:?}")
        .chars()
        .take_while(char::is_ascii_alphanumeric)
        .collect()
}

/// The CRC32C of all records.
fn checksum(state: &MetaState) -> u32 {
    let mut bytes = Vec::new();
    for (table, key, value) in state.records() {
        bytes.push(table as u8);
        for part in [key, value] {
            bytes.extend((part.len() as u32).to_le_bytes());
            bytes.extend_from_slice(&part);
        }
    }
    crc32c(&bytes)
}

/// One event of each kind, decoded from the number of its kind and bytes of 1.
fn one_event_of_each_kind() -> Vec<EventKind> {
    let event_kind = |kind: usize| {
        let mut bytes = [1; 256];
        bytes[0] = u8::try_from(kind).expect("few kinds");
        postcard::take_from_bytes(&bytes)
            .expect("1 is valid everywhere")
            .0
    };
    (0..EventKind::NAMES.len()).map(event_kind).collect()
}

/// The recorded history. It uses every command, and every table has a record at some time.
fn script() -> Vec<CommandBatch> {
    let mut fixture = Fixture::new();
    let text = |text: &str| text.as_bytes().to_vec();
    fixture.must(Command::SetTrashRetentionNs(1 << 40));
    let limits = RepairLimits {
        streams_per_node: 5,
        streams_total: 6,
        bytes_per_s: 7,
    };
    fixture.must(Command::SetRepairLimits(limits.into()));
    let a = fixture.session(1);
    let b = fixture.session(2);

    let dir = fixture.mkdir(a, ROOT, "dir");
    fixture.ok(
        a,
        Op::Symlink(v1::Symlink {
            parent: dir.0,
            name: text("symlink").into(),
            target: text("target").into(),
            uid: 3,
            gid: 4,
        }),
    );
    let kind = FileKind::CharDevice;
    fixture.ok(
        a,
        Op::Mknod(v1::Mknod {
            parent: dir.0,
            name: text("device").into(),
            kind: kind_to_wire(kind).into(),
            mode: 0o600,
            umask: 0,
            uid: 5,
            gid: 6,
            rdev: 7,
        }),
    );
    let ino = fixture.publish(a, dir, "file", &[1, 2, 1]).ino;
    fixture.ok(a, link(ino, ROOT, "link"));
    fixture.ok(a, rename((ROOT, "link"), (dir, "renamed")));
    fixture.ok(
        a,
        rename_with((dir, "renamed"), (dir, "symlink"), false, true),
    );
    fixture.ok(a, mkdir(ROOT, "empty"));
    fixture.code(a, mkdir(ROOT, "empty"));
    fixture.ok(a, rmdir(ROOT, "empty"));
    let set = SetAttr {
        mode: Some(0o640),
        uid: Some(8),
        gid: Some(9),
        atime: Some(SetTime::Now),
        mtime: Some(SetTime::At(Timestamp::from_ns(10))),
    };
    fixture.ok(a, Op::SetAttr(set_attr_to_wire(ino, &set)));
    for (name, value) in [("user.kept", "value"), ("user.removed", "")] {
        fixture.ok(
            a,
            Op::SetXattr(v1::SetXattr {
                ino: ino.0,
                name: text(name).into(),
                value: text(value).into(),
                create: true,
                replace: false,
            }),
        );
    }
    fixture.ok(
        a,
        Op::RemoveXattr(v1::RemoveXattr {
            ino: ino.0,
            name: text("user.removed").into(),
        }),
    );

    let mut edited = replacing(ino, &[stored(3, &[1, 2, 3]), stored(4, &[1, 4])]);
    edited.edits.extend([
        write(10, 1, 20, 30),
        copy(ino, 50, 250, 100),
        Edit::PunchHole {
            offset: 60,
            length: 5,
        },
        Edit::Truncate { size: 340 },
        Edit::Extend { size: 1 << 40 },
    ]);
    let time = fixture.now();
    edited.attrs.mtime = Some(SetTime::Observed {
        at: time,
        ctime: time,
    });
    fixture.ok(b, commit(edited));
    fixture.must(crate::compaction_command(
        ino,
        &stored(5, &[2, 3]),
        &[
            extent(0, 3, 0, 60),
            extent(65, 3, 65, 35),
            extent(100, 4, 0, 5),
        ],
    ));
    for (link, name) in [
        (NewLink::None, ""),
        (NewLink::Shared, "file"),
        (NewLink::Exclusive, "exclusive"),
        (NewLink::Trash, "trashed"),
    ] {
        let mut file = fixture.new_file(b, dir, name);
        let new = file.create.as_mut().expect("creates a file");
        new.link = link;
        new.xattrs.push((text("user.new"), text("value")));
        fixture.ok(b, commit(file));
    }

    let removed = ["restored", "dropped"].map(|name| {
        let file = fixture.publish(a, ROOT, name, &[6, 7]).ino;
        fixture.ok(a, unlink(ROOT, name));
        file
    });
    fixture.ok(
        a,
        Op::Restore(v1::Restore {
            id: removed[0].0,
            parent: dir.0,
            name: text("restored").into(),
            is_relocation: false,
        }),
    );
    fixture.publish(a, ROOT, "last", &[8]);
    fixture.must(Command::DropTrash(removed.as_slice().into()));
    fixture.release();

    let many: Vec<u8> = (20..30).collect();
    fixture.publish(a, ROOT, "many", &many);
    fixture.must(Command::ReplicasAdded(v1::LogReplicas::new(
        &many
            .iter()
            .map(|n| (chunk_id(*n), NodeId(4)))
            .collect::<Vec<_>>(),
    )));
    fixture.must(Command::ReplicasLost(v1::LogNodeChunks::new(
        NodeId(1),
        &[chunk_id(20), chunk_id(21)],
    )));
    fixture.must(Command::DeleteOrphans(v1::LogNodeChunks::new(
        NodeId(2),
        &[chunk_id(99), chunk_id(98)],
    )));
    fixture.must(Command::ConfirmDeleted(v1::LogNodeChunks::new(
        NodeId(2),
        &[chunk_id(99)],
    )));
    fixture.must(Command::DeregisterNode(v1::DeregisterNodeRequest {
        node_id: 4,
        incarnation: 4,
    }));
    fixture.set_health(4, NodeLiveness::Dead);
    fixture.must(fixture.register(4));
    fixture
        .administer(3, admin(Action::Drain))
        .expect("may be drained");
    fixture
        .administer(3, admin(Action::Undrain))
        .expect("is drained");
    let until_ns = fixture.now_ns + 1_000_000;
    fixture
        .administer(3, maintenance_until(until_ns))
        .expect("may be maintained");
    fixture
        .administer(3, admin(Action::EndMaintenance))
        .expect("is maintained");
    let saved = |node_id| v1::LogNodePosition {
        node_id,
        epoch: 1,
        index: 7,
    };
    fixture.must(Command::RecordNodePositions(v1::LogNodePositions {
        positions: vec![saved(2), saved(3)],
    }));
    fixture
        .administer(3, admin(Action::AcceptDisks))
        .expect("is a member");
    fixture.must(fixture.register(5));
    fixture
        .administer(5, admin(Action::Drain))
        .expect("may be drained");
    let version = fixture
        .state
        .chunks()
        .summary()
        .dependency_version(NodeId(5));
    fixture
        .administer(
            5,
            v1::LogAdminister {
                version,
                ..admin(Action::FinishDrain)
            },
        )
        .expect("is empty");
    let removal = v1::LogAdminister {
        version: fixture
            .state
            .chunks()
            .summary()
            .dependency_version(NodeId(5)),
        endangered: 1,
        lost: 2,
        ..admin(Action::Remove)
    };
    fixture.administer(5, removal).expect("is empty");
    fixture.must(Command::StartRebalance(v1::LogEmpty {}));
    let (later_events, first_events): (Vec<_>, Vec<_>) = one_event_of_each_kind()
        .into_iter()
        .partition(|event| matches!(event, EventKind::FilesExpired { .. }));
    fixture.must(Command::RecordEvents(first_events.iter().collect()));
    fixture.must(Command::EndRebalance("enough".into()));

    let scope = AccessScope {
        path: "/dir".parse().expect("valid"),
        read_only: false,
        identity: IdentityMapping::RootSquash,
    };
    let c = fixture.session_of(&Credential::client(CredentialId([3; 16]), scope), 3);
    fixture.publish(c, dir, "restricted", &[]);
    fixture.code(c, mkdir(ROOT, "outside"));
    fixture.must(Command::CloseSession(b.0));
    fixture.must(Command::ExpireSessions([c].as_slice().into()));
    fixture.batches.push(CommandBatch {
        now_ns: fixture.now_ns,
        commands: Vec::new(),
    });
    result(
        &mut fixture.state,
        &mut fixture.now_ns,
        &fixture.batches[fixture.batches.len() - 1],
    );
    fixture.must(Command::FinishRestore(v1::LogEmpty {}));
    fixture.must(Command::RecordEvents(
        vec![EventKind::RebalanceStarted {}; EVENTS_MAX]
            .iter()
            .collect(),
    ));
    fixture.must(Command::SetFeatureVersion(2));

    let d = fixture.session(4);
    fixture.publish_chunks(d, ROOT, "large", &[30, 31].map(|n| stored(n, &[1, 2])));

    fixture
        .apply(register(9, "storage-3", "new:4000"))
        .expect_err("the name is taken");
    fixture.set_health(3, NodeLiveness::Suspect);
    fixture
        .apply(register(9, "storage-3", "new:4000"))
        .expect_err("its owner may return");
    fixture.must(register(9, "storage-9", "host-3:4000"));
    fixture
        .administer(3, admin(Action::ForceRemove))
        .expect("is a member");
    while fixture
        .state
        .chunks()
        .summary()
        .replicas_on(NodeId(3))
        .chunks
        > 0
    {
        fixture.must(Command::ForgetReplicas(3));
    }

    fixture.ok(d, unlink(ROOT, "large"));
    fixture.now_ns += 2 * CLOCK_JUMP_MIN_NS;
    for (replication, write_quorum) in [(2, 1), (3, 2)] {
        fixture.must(Command::SetReplication(v1::ClusterSettings {
            chunk_size: 0,
            replication,
            write_quorum,
        }));
    }
    for change in every_change() {
        fixture.must(change);
    }
    script_subvolume(&mut fixture, d);
    script_mirror(&mut fixture, d);
    script_large_file(&mut fixture, d);
    script_backup(&mut fixture, d);
    let evidence = "entry 7".into();
    fixture.must(Command::ReportTimelineConflict(evidence));
    fixture.code(d, mkdir(ROOT, "in safe mode"));
    fixture.must(Command::AcceptTimeline(v1::LogAcceptTimeline {
        epoch: 5,
        leap: 0,
    }));
    fixture.must(Command::FinishRestore(v1::LogEmpty {}));
    script_stripes(&mut fixture);
    fixture.must(Command::SetFeatureVersion(3));
    script_claim_history(&mut fixture);
    fixture
        .administer(2, admin(Action::Fence))
        .expect("a member");
    let rescuer = fixture.session(22);
    fixture.must(Command::EnterSafeMode("encrypted".into()));
    fixture.must(Command::BeginRescue(rescuer.0));
    let rescued = fixture.mkdir(rescuer, ROOT, "rescued");
    script_objects(&mut fixture, rescuer, rescued);
    let dirs = vec![ROOT.0, rescued.0];
    fixture.ok(rescuer, Op::ClaimDirectories(v1::ClaimDirectories { dirs }));
    fixture.must(Command::RecordLeaseLapses([d, rescuer].as_slice().into()));
    fixture.must(Command::LeaveSafeMode(v1::LogEmpty {}));
    script_lifecycle(&mut fixture);
    fixture.must(Command::RecordEvents(later_events.iter().collect()));
    let session = fixture.session(24);
    script_lifecycle_rule(&mut fixture, session);
    script_whiteout(&mut fixture, session);
    script_backup_condition(&mut fixture, session);
    script_expired_maintenance(&mut fixture);

    fixture.must(Command::SetFeatureVersion(4));
    script_session_marks(&mut fixture, v1::SessionMark::Overdue, [session, rescuer]);
    let lock_free = fixture.session(77);
    script_session_marks(&mut fixture, v1::SessionMark::Locking, [lock_free, session]);
    let outer = fixture.mkdir(lock_free, ROOT, "with-height");
    fixture.mkdir(lock_free, outer, "inner");
    script_resumed_expiry(&mut fixture);
    script_cloned_files(&mut fixture, lock_free);
    script_bucket_removal(&mut fixture, lock_free);
    fixture.batches
}

/// Clones a file into a subvolume, and completes the sweep that the new feature version has
/// requested.
fn script_cloned_files(fixture: &mut Fixture, session: SessionId) {
    let create = |root: InodeId| log_subvolume::Change::Create(root.0);
    let (root, _) = new_subvolume(fixture, session, (ROOT, "with-clone"), create);
    let source = fixture.lease(session, 1);
    let mut file = creating(source, ROOT, "clone-source");
    let namespace = fixture.state.namespace();
    let original = namespace
        .files(None)
        .find(|ino| namespace.extent_count(*ino) > 0)
        .expect("the script has written files");
    file.edits.push(copy(original, 0, 0, u64::MAX));
    fixture.ok(session, commit(file));
    let mut clone = fixture.new_file(session, root, "clone");
    clone.edits.push(copy(source, 0, 0, u64::MAX));
    fixture.ok(session, commit(clone));
    let header = fixture.state.chunks().cloned_files().header();
    let added = fixture
        .state
        .namespace()
        .files(None)
        .map(|ino| ino.0)
        .collect();
    fixture.must(Command::UpdateClonedFiles(v1::LogClonedFiles {
        added,
        removed: vec![v1::LogClonedFile {
            ino: source.0,
            sequence: header.last_sequence,
        }],
        swept: header.sweeps_requested,
        weak_chunks: Vec::new(),
    }));
}

/// Marks two sessions and one that does not exist, and clears the mark of the second.
fn script_session_marks(fixture: &mut Fixture, mark: v1::SessionMark, sessions: [SessionId; 2]) {
    let [first, second] = sessions.map(|session| session.0);
    for (set, cleared) in [(vec![first, second, 1], vec![]), (vec![], vec![second])] {
        let mark = mark.into();
        fixture.must(Command::MarkSessions(v1::LogSessionMarks {
            mark,
            set,
            cleared,
        }));
    }
}

/// Makes the new directory `name` a subvolume with the command that `change` returns for it.
fn new_subvolume(
    fixture: &mut Fixture,
    session: SessionId,
    (parent, name): (InodeId, &str),
    change: impl FnOnce(InodeId) -> log_subvolume::Change,
) -> (InodeId, SubvolumeId) {
    let root = fixture.mkdir(session, parent, name);
    let create = v1::LogSubvolume::new(SubvolumeId::NONE, change(root));
    fixture.must(Command::Subvolume(create));
    let subvolume = fixture.state.namespace().subvolume_of(root);
    (root, subvolume.expect("just created").id)
}

fn create_for_rule(bucket: InodeId, root: InodeId) -> log_subvolume::Change {
    log_subvolume::Change::CreateForRule(v1::LogRuleDirectory {
        bucket: bucket.0,
        root: root.0,
    })
}

/// The subvolumes of a bucket and of a prefix, which end with their S3 lifecycle rule.
fn script_lifecycle_rule(fixture: &mut Fixture, session: SessionId) {
    let (bucket, outer) = new_subvolume(fixture, session, (ROOT, "bucket"), |root| {
        create_for_rule(root, root)
    });
    let (_, inner) = new_subvolume(fixture, session, (bucket, "logs"), |root| {
        create_for_rule(bucket, root)
    });
    for (id, after_s) in [(inner, 86_400), (outer, 0), (inner, 0), (outer, 0)] {
        let change = log_subvolume::Change::SetRule(after_s);
        fixture.must(Command::Subvolume(v1::LogSubvolume::new(id, change)));
    }
    assert!(fixture.state.namespace().subvolume(outer).is_none());
}

/// A bucket is removed together with the directory of its lifecycle rule.
fn script_bucket_removal(fixture: &mut Fixture, session: SessionId) {
    let (bucket, _) = new_subvolume(fixture, session, (ROOT, "removed"), |root| {
        create_for_rule(root, root)
    });
    new_subvolume(fixture, session, (bucket, "logs"), |root| {
        create_for_rule(bucket, root)
    });
    let logs = v1::Subdirectory {
        parent: bucket.0,
        name: "logs".into(),
    };
    let removal = v1::Rmdir {
        parent: ROOT.0,
        name: "removed".into(),
        ends_rule: true,
        subdirectories: vec![logs],
        ..Default::default()
    };
    fixture.ok(session, Op::Rmdir(removal));
}

/// An administrator confirms the expiry of a subvolume.
fn script_resumed_expiry(fixture: &mut Fixture) {
    let subvolumes = fixture.state.namespace().subvolumes();
    let subvolume = subvolumes.iter().next().expect("the script has left one");
    let change = log_subvolume::Change::SetPolicyAndResumeExpiry(subvolume.policy.into());
    let change = v1::LogSubvolume::new(subvolume.id, change);
    fixture.must(Command::Subvolume(change));
}

/// A rename that leaves a whiteout behind.
fn script_whiteout(fixture: &mut Fixture, session: SessionId) {
    let dir = fixture.mkdir(session, ROOT, "upper");
    fixture.publish(session, dir, "hidden", &[]);
    let mut op = rename((dir, "hidden"), (dir, "moved"));
    if let Op::Rename(request) = &mut op {
        request.whiteout = Some(v1::Whiteout { uid: 3, gid: 4 });
    }
    fixture.ok(session, op);
    assert_eq!(fixture.names(dir), ["hidden", "moved"]);
}

/// A scheduled backup with a retention by age, whose run finds damage in the repository.
fn script_backup_condition(fixture: &mut Fixture, session: SessionId) {
    const REPOSITORY: &str = "file:///repository";
    let (_, id) = new_subvolume(fixture, session, (ROOT, "backed-up"), |root| {
        log_subvolume::Change::Create(root.0)
    });
    let periodic = SnapshotSchedule {
        hourly: 1,
        daily: 2,
        weekly: 3,
    };
    let settings = SetSource {
        credentials: Some(v1::MirrorCredentials { text: "key".into() }),
        destination: REPOSITORY.into(),
        interval_s: 60,
        periodic: Some(periodic.into()),
        verification_period_s: 3600,
        ..SetSource::default()
    };
    let release = Release {
        session: session.0,
        condition: Some(v1::BackupCondition {
            damage: "one file".into(),
            verified_ns: fixture.now_ns,
        }),
        ..Release::default()
    };
    for change in [
        Change::SetSource(settings),
        Change::Claim(session.0),
        Change::Release(release),
    ] {
        fixture.must(Command::Mirror(v1::ChangeMirrorRequest {
            subvolume: id.0,
            repository: REPOSITORY.into(),
            change: Some(change),
        }));
    }
}

/// A maintenance window that the leader can end only once it is over.
fn script_expired_maintenance(fixture: &mut Fixture) {
    let node = match fixture.must(fixture.register(26)) {
        CommandReply::Node { node, .. } => node.0,
        other => panic!("{other:?}"),
    };
    let until_ns = fixture.now_ns + 1_000_000;
    fixture
        .administer(node, maintenance_until(until_ns))
        .expect("may be maintained");
    fixture
        .administer(node, admin(Action::ExpireMaintenance))
        .expect_err("is not over");
    fixture.now_ns = until_ns;
    fixture
        .administer(node, admin(Action::ExpireMaintenance))
        .expect("is over");
}

/// Storage classes, and a file with two names that expires with its directory, but not by a clock
/// jump.
fn script_lifecycle(fixture: &mut Fixture) {
    const SECOND_NS: i64 = 1_000_000_000;
    let nodes = [(24, "ssd"), (25, "hdd")].map(|(n, class)| {
        let mut command = fixture.register(n);
        if let Command::RegisterNode(request) = &mut command {
            request.class = class.into();
        }
        match fixture.must(command) {
            CommandReply::Node { node, .. } => node.0,
            other => panic!("{other:?}"),
        }
    });
    let classes = ClassPolicy {
        class: Some(StorageClass::SSD),
        cold_class: Some(StorageClass::HDD),
        cold_after_s: Some(30),
    };
    fixture.must(Command::SetClassPolicy(classes.into()));
    let session = fixture.session(23);
    let root = fixture.mkdir(session, ROOT, "scratch");
    let created = fixture.must(Command::Subvolume(v1::LogSubvolume::new(
        SubvolumeId::NONE,
        log_subvolume::Change::Create(root.0),
    )));
    let CommandReply::Subvolume { id } = created else {
        panic!("{created:?}");
    };
    let policy = SubvolumePolicy {
        classes: ClassPolicy {
            class: Some(StorageClass::HDD),
            ..ClassPolicy::default()
        },
        expiry: NonZeroU32::new(60).map(Expiry::After),
        ..SubvolumePolicy::default()
    };
    fixture.must(Command::Subvolume(v1::LogSubvolume::new(
        id,
        log_subvolume::Change::SetPolicy(policy.into()),
    )));
    let dir = fixture.mkdir(session, root, "dir");
    let file = fixture.publish_chunks(session, dir, "file", &[stored(95, &nodes)]);
    fixture.ok(session, link(file.ino, root, "link"));
    let entry = |parent: InodeId, name: &str, ino: InodeId| v1::LogDentry {
        parent: parent.0,
        name: name.to_owned().into(),
        ino: ino.0,
    };
    let expire = Command::ExpireFiles(v1::LogExpiry {
        files: vec![entry(dir, "file", file.ino), entry(root, "link", file.ino)],
        directories: vec![entry(root, "dir", dir)],
    });
    let before_ns = fixture.now_ns;
    fixture.now_ns += 2 * CLOCK_JUMP_MIN_NS;
    fixture.state.advance_clock(before_ns, fixture.now_ns);
    fixture.must(expire.clone());
    assert_eq!(fixture.names(root), ["dir", "link"]);
    fixture.now_ns += 61 * SECOND_NS;
    fixture.must(expire);
    assert_eq!(fixture.names(root), [""; 0]);
}

/// An overwrite that keeps the permissions, and a conditional removal.
fn script_objects(fixture: &mut Fixture, session: SessionId, dir: InodeId) {
    fixture.publish(session, dir, "object", &[]);
    let mut file = fixture.new_file(session, dir, "object");
    file.create.as_mut().expect("creates a file").link = NewLink::Replacing { umask: 0o777 };
    let attr = fixture.attr(session, commit(file));
    let removal = v1::Unlink {
        parent: dir.0,
        name: "object".into(),
        caller_uid: 0,
        expected_ino: attr.ino.0,
        expected_generation: attr.generation,
    };
    fixture.ok(session, Op::Unlink(removal));
}

/// A batch that is applied after another session has changed its directory.
fn script_claim_history(fixture: &mut Fixture) {
    let session = fixture.session(21);
    let announcement = v1::Batch {
        id: 1,
        writer: session.0,
        ..Default::default()
    };
    fixture.ok(session, Op::Batch(announcement));
    let dir = fixture.mkdir(session, ROOT, "claimed");
    let other = fixture.session(20);
    fixture.mkdir(other, dir, "theirs");
    let change = v1::LoggedChange {
        directories: vec![v1::ClaimedDirectory {
            ino: dir.0,
            epoch: 1,
        }],
        request: Some(v1::MutateRequest {
            op: Some(mkdir(dir, "logged")),
            ..Default::default()
        }),
        ..Default::default()
    };
    let batch = v1::Batch {
        id: 2,
        writer: session.0,
        changes: vec![change],
        files: Vec::new(),
    };
    fixture.ok(session, Op::Batch(batch));
    assert!(fixture.state.namespace().entry(dir, b"logged").is_some());
}

/// A backup that holds a chunk until it is released.
fn script_backup(fixture: &mut Fixture, session: SessionId) {
    let file = fixture.publish_chunks(session, ROOT, "held", &[stored(50, &[1, 2])]);
    fixture.must(Command::BeginBackupHoldS(60));
    fixture.now_ns += 2_000_000_000;
    fixture.must(Command::FinishBackupHoldS(60));
    let overwrite = editing(
        file.ino,
        &[stored(51, &[1, 2])],
        &[write(0, 0, 0, CHUNK_SIZE)],
    );
    fixture.ok(session, commit(overwrite));
    fixture.must(Command::ReleaseBackups(v1::LogEmpty {}));
    fixture.must(Command::ExpireBackups(v1::LogEmpty {}));
}

/// A file with more extents than one step handles joins a subvolume and is unlinked.
fn script_large_file(fixture: &mut Fixture, session: SessionId) {
    let root = fixture.mkdir(session, ROOT, "fragments");
    let mut file = fixture.new_file(session, root, "f");
    let ino = file.ino;
    file.chunks.push(stored(60, &[1, 2]));
    file.edits.push(write(0, 0, 0, 1));
    file.edits.push(Edit::Extend { size: 2 });
    fixture.ok(session, commit(file));
    for size in (1..15).map(|exponent| 1 << exponent) {
        let double = [copy(ino, 0, size, size)];
        fixture.ok(session, commit(editing(ino, &[], &double)));
    }
    fixture.must(Command::Subvolume(v1::LogSubvolume::new(
        SubvolumeId::NONE,
        log_subvolume::Change::Create(root.0),
    )));
    fixture.ok(session, unlink(root, "f"));
    fixture.update_references();
    while fixture.state.namespace().garbage().next().is_some() {
        fixture.release();
    }
}

/// The life of a stripe, during which two of its members share a node.
fn script_stripes(fixture: &mut Fixture) {
    let session = fixture.session(9);
    let nodes = [21, 22, 23].map(|n| match fixture.must(fixture.register(n)) {
        CommandReply::Node { node, .. } => node.0,
        other => panic!("{other:?}"),
    });
    let [first, second, third] = nodes;
    let chunks = [stored(90, &nodes), stored(91, &nodes)];
    fixture.publish_chunks(session, ROOT, "encoded", &chunks);
    let policy = super::stripes::policy("2+1");
    fixture.must(Command::SetErasurePolicy(policy.into()));
    let stripe = super::stripes::stripe("2+1", &[(90, first), (91, second)], &[third]);
    let id = stripe.id;
    let replaces = Vec::new();
    fixture.must(Command::CreateStripe(v1::LogCreateStripe {
        stripe: Some((&stripe).into()),
        replaces: Some(v1::LogStripeIds::new(&replaces)),
    }));
    let replicas = vec![(chunk_id(90), NodeId(second))];
    fixture.must(Command::ReplicasAdded(v1::LogReplicas::new(&replicas)));
    let chunks = vec![chunk_id(90)];
    let node = NodeId(first);
    fixture.must(Command::ReplicasLost(v1::LogNodeChunks::new(node, &chunks)));
    let replicas = [90, 91]
        .into_iter()
        .flat_map(|n| nodes.map(|node| (chunk_id(n), NodeId(node))));
    let replicas: Vec<_> = replicas.collect();
    fixture.must(Command::ReplicasAdded(v1::LogReplicas::new(&replicas)));
    fixture.must(Command::RemoveStripes(v1::LogStripeIds::new(&[id])));
}

/// The life of a subvolume, from its conversion to its removal.
fn script_subvolume(fixture: &mut Fixture, session: SessionId) {
    let root = fixture.mkdir(session, ROOT, "subvolume");
    let tree = fixture.mkdir(session, root, "tree");
    for n in 40..46 {
        fixture.publish_chunks(session, tree, &n.to_string(), &[stored(n, &[1, 2])]);
    }
    let created = fixture.must(Command::Subvolume(v1::LogSubvolume::new(
        SubvolumeId::NONE,
        log_subvolume::Change::Create(root.0),
    )));
    let CommandReply::Subvolume { id } = created else {
        panic!("{created:?}");
    };
    while fixture
        .state
        .namespace()
        .subvolume(id)
        .expect("exists")
        .is_converting()
    {
        fixture.must(Command::Subvolume(v1::LogSubvolume::new(
            id,
            log_subvolume::Change::Convert(v1::LogEmpty {}),
        )));
    }
    let quota = Quota {
        bytes: Some(750),
        inodes: Some(20),
    };
    let nested = fixture.mkdir(session, root, "nested");
    let created = fixture.must(Command::Subvolume(v1::LogSubvolume::new(
        SubvolumeId::NONE,
        log_subvolume::Change::Create(nested.0),
    )));
    let CommandReply::Subvolume { id: nested } = created else {
        panic!("{created:?}")
    };
    fixture.must(Command::Subvolume(v1::LogSubvolume::new(
        nested,
        log_subvolume::Change::Remove(v1::LogEmpty {}),
    )));
    let policy = SubvolumePolicy {
        replicas: Some(2),
        write_once: true,
        trash_retention_ns: Some(0),
        erasure: super::stripes::policy("2+1"),
        ..SubvolumePolicy::default()
    };
    let schedule = SnapshotSchedule {
        hourly: 1,
        daily: 2,
        weekly: 3,
    };
    fixture.must(Command::Subvolume(v1::LogSubvolume::new(
        id,
        log_subvolume::Change::SetQuota(quota.into()),
    )));
    fixture.must(Command::Subvolume(v1::LogSubvolume::new(
        id,
        log_subvolume::Change::SetPolicy(policy.into()),
    )));
    fixture.must(Command::Subvolume(v1::LogSubvolume::new(
        id,
        log_subvolume::Change::SetSchedule(schedule.into()),
    )));
    let snapshot = |name: &str, period| {
        Command::Subvolume(v1::LogSubvolume::new(
            id,
            log_subvolume::Change::CreateSnapshot(v1::LogSnapshot {
                name: name.into(),
                period: snapshot_period_to_wire(period).into(),
                token: 7,
            }),
        ))
    };
    fixture.must(snapshot("manual", None));

    let ino = fixture
        .publish_chunks(session, root, "new", &[stored(46, &[1, 2])])
        .ino;
    let append = commit(appending(FileCommit::new(ino), &[stored(47, &[1, 2])]));
    assert_eq!(
        fixture.code(session, append.clone()),
        ErrorCode::QuotaExceeded
    );
    fixture.ok(
        session,
        Op::Seal(v1::Seal {
            inodes: vec![ino.0],
        }),
    );
    let change = v1::LoggedChange {
        time_ns: 0,
        directories: vec![v1::ClaimedDirectory {
            ino: root.0,
            epoch: fixture
                .state
                .namespace()
                .claim(root)
                .expect("claimed")
                .epoch,
        }],
        new_ino: 0,
        request: Some(v1::MutateRequest {
            op: Some(mkdir(root, "logged")),
            ..Default::default()
        }),
    };
    fixture.ok(
        session,
        Op::Batch(v1::Batch {
            id: 1,
            writer: session.0,
            changes: vec![change],
            files: Vec::new(),
        }),
    );
    assert_eq!(fixture.code(session, append), ErrorCode::NotPermitted);
    fixture.must(snapshot("scheduled", Some(SnapshotPeriod::Daily)));
    let remove_tree = Op::RemoveTree(v1::RemoveTree {
        parent: root.0,
        name: "tree".into(),
    });
    fixture.ok(session, remove_tree);
    while fixture.state.namespace().garbage().next().is_some() {
        fixture.release();
    }

    let snapshots: Vec<_> = fixture
        .state
        .namespace()
        .snapshots(id)
        .map(|record| record.id)
        .collect();
    for snapshot in snapshots {
        fixture.must(Command::Subvolume(v1::LogSubvolume::new(
            SubvolumeId::NONE,
            log_subvolume::Change::DeleteSnapshot(snapshot.0),
        )));
        fixture.reclaim();
    }
    fixture.must(Command::Subvolume(v1::LogSubvolume::new(
        id,
        log_subvolume::Change::Remove(v1::LogEmpty {}),
    )));
}

/// The life of a mirror between two directories: a full transfer, a difference, and a promotion.
fn script_mirror(fixture: &mut Fixture, session: SessionId) {
    let [(source_root, source), (target_root, target)] = ["source", "target"].map(|name| {
        let root = fixture.mkdir(session, ROOT, name);
        match fixture.must(Command::Subvolume(v1::LogSubvolume::new(
            SubvolumeId::NONE,
            log_subvolume::Change::Create(root.0),
        ))) {
            CommandReply::Subvolume { id } => (root, id),
            other => panic!("{other:?}"),
        }
    });
    let scope = AccessScope {
        path: "/target".parse().expect("a path"),
        ..AccessScope::default()
    };
    let credential = Credential {
        role: Role::Mirror,
        ..Credential::client(CredentialId([0x71; 16]), scope)
    };
    let sender = fixture.session_of(&credential, 0x71);
    let change = |fixture: &mut Fixture, subvolume: dfs_types::SubvolumeId, change| {
        fixture.must(Command::Mirror(v1::ChangeMirrorRequest {
            subvolume: subvolume.0,
            repository: String::new(),
            change: Some(change),
        }));
    };
    let settle = |fixture: &mut Fixture| {
        while let Some(described) = fixture
            .state
            .namespace()
            .describe_mirror_target(target_root)
            && described.target.is_some_and(|target| target.is_busy())
        {
            change(fixture, target, Change::Advance(Empty {}));
        }
    };
    let settings = SetTarget {
        keep: 1,
        ..SetTarget::default()
    };
    change(fixture, target, Change::SetTarget(settings));
    let settings = SetSource {
        credentials: Some(v1::MirrorCredentials { text: "key".into() }),
        destination: "host:/target".into(),
        interval_s: 60,
        rate_limit: 1000,
        ..SetSource::default()
    };
    change(fixture, source, Change::SetSource(settings));
    change(fixture, source, Change::SetPaused(true));
    change(fixture, source, Change::Claim(session.0));

    let dir = fixture.mkdir(session, source_root, "dir");
    let file = fixture
        .publish_chunks(session, dir, "file", &[stored(70, &[1, 2])])
        .ino;
    fixture.ok(session, link(file, source_root, "link"));
    let mut base = None;
    for token in 1..=3 {
        let name = format!("mirror-{token}");
        let request = TakeSnapshot {
            session: session.0,
            name: name.clone(),
            token,
        };
        change(fixture, source, Change::TakeSnapshot(request));
        let snapshot = fixture
            .state
            .namespace()
            .snapshots(source)
            .next_back()
            .expect("just taken")
            .id;
        let limits = StreamLimits {
            records: 100,
            data_bytes: u64::MAX,
        };
        let page = fixture
            .state
            .namespace()
            .read_stream(base, snapshot, b"", limits)
            .expect("both exist");
        // The last transfer remains incomplete, so that the promotion rewinds it.
        let message = v1::StreamPage {
            is_last: token < 3,
            ..page.message
        };
        for (message, chunks) in [(None, Vec::new()), (Some(message), page.chunks)] {
            let request = v1::Receive {
                root: target_root.0,
                base_token: token - 1,
                snapshot: Some(v1::IncomingSnapshot {
                    token,
                    name: name.clone(),
                    taken_ns: 5,
                    interval_s: 60,
                }),
                page: message,
                ..v1::Receive::default()
            };
            fixture.ok(sender, receive(request, chunks));
        }
        settle(fixture);
        let request = Complete {
            session: session.0,
            snapshot: snapshot.0,
            sent_bytes: 100,
        };
        change(fixture, source, Change::Complete(request));
        base = Some(snapshot);
        let old_name = if token == 1 {
            "dir".to_owned()
        } else {
            format!("mirror-{}", token - 1)
        };
        fixture.ok(
            session,
            rename((source_root, &old_name), (source_root, &name)),
        );
        fixture.ok(
            session,
            commit(editing(file, &[], &[Edit::Truncate { size: 50 / token }])),
        );
    }
    let request = Release {
        session: session.0,
        error: "failed".into(),
        ..Release::default()
    };
    change(fixture, source, Change::Release(request));
    change(fixture, source, Change::RemoveSource(Empty {}));
    change(fixture, target, Change::Promote(Empty {}));
    settle(fixture);
}
