//! A recorded log, `recorded.txt`, must always come to the same states.
//!
//! Metadata nodes of two releases apply the same log during an upgrade. This test fails if a program applies it
//! differently than the one that recorded it, or encodes commands or snapshots differently: by accident, or because a
//! change does not depend on the rules (see the module `command`).
//!
//! Each line has the result, the command, and the encoded batch. A result is the CRC32C of the snapshot after it, or
//! the number of the error code. `DFS_UPDATE_LOG=1` records [`script`] anew. **From the first release on, existing
//! lines may not change**: new commands come at the end of the script, after those that set their rules.

use std::{
    collections::BTreeSet,
    fmt::Debug,
    fs,
    path::{Path, PathBuf},
};

use dfs_common::{FileKind, NodeId, SetAttr, SetTime, checksum::crc32c, node::NodeLiveness};
use serde::{
    Deserialize, Deserializer,
    de::{Error as _, Visitor, value::Error},
    forward_to_deserialize_any,
};

use super::{
    super::{
        Action, Batch, Command, CommittedChunk, Fact, LEAP_MIN_NS, Op, RULES, RebalanceChange,
        RepairLimits, Restored, State, decode_whole, event::EVENTS_MAX, snapshot::Record,
    },
    lab::*,
    nodes::register,
};

const HELP: &str = "If you changed what a command does or how something is encoded: members of two releases would make \
                    different states of one log. Let it depend on the rules (dfs-meta/src/fsm/command.rs). Before the \
                    first release, run this test with DFS_UPDATE_LOG=1 instead, and look at the change";

fn path() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("src/fsm/tests/recorded.txt")
}

/// Applies a batch. One without commands stands for a restore from a backup. `last_ns` is the time of the batch before.
fn result(state: &mut State, last_ns: &mut i64, batch: &Batch) -> String {
    state.pass_time(*last_ns, batch.now_ns);
    *last_ns = batch.now_ns;
    if batch.commands.is_empty() {
        state.go_on_from(
            7,
            Restored {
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
        Some(refusal) => format!("refused-{}", refusal.code as u32),
        None => format!("{:08x}", crc32c(&bytes_of(state))),
    }
}

fn batches(text: &str) -> impl Iterator<Item = (&str, Batch)> {
    text.lines().map(|line| {
        let (expected, rest) = line.split_once(' ').expect("a result and more");
        let digits = rest.rsplit(' ').next().unwrap_or_default();
        let byte = |at: usize| u8::from_str_radix(&digits[at..at + 2], 16).expect("hexadecimal");
        let bytes: Vec<u8> = (0..digits.len()).step_by(2).map(byte).collect();
        let batch: Batch =
            decode_whole(&bytes).unwrap_or_else(|error| panic!("{error}: {rest}\n{HELP}"));
        assert_eq!(
            postcard::to_allocvec(&batch),
            Ok(bytes),
            "{batch:?} is encoded differently\n{HELP}"
        );
        (expected, batch)
    })
}

#[test]
fn a_recorded_log_with_every_command_comes_to_the_same_states() {
    if std::env::var_os("DFS_UPDATE_LOG").is_some() {
        fs::write(path(), record(&script())).expect("the source can be written");
    }
    let text = fs::read_to_string(path()).expect("it is there");
    let mut state = State::default();
    let mut last_ns = 0;
    let mut commands = Vec::new();
    let mut records = BTreeSet::new();
    for (number, (expected, batch)) in (1..).zip(batches(&text)) {
        let found = result(&mut state, &mut last_ns, &batch);
        assert_eq!(
            found, expected,
            "line {number} has another result: {:?}\n{HELP}",
            batch.commands
        );
        records.extend(kinds(&bytes_of(&state)));
        commands.extend(batch.commands);
    }
    assert_eq!(state.rules(), RULES);
    check_complete(&commands, &records);
}

fn record(script: &[Batch]) -> String {
    let mut state = State::default();
    let mut last_ns = 0;
    let mut line = |batch: &Batch| {
        let bytes = postcard::to_allocvec(batch).expect("it can be encoded");
        let digits: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        let what = batch
            .commands
            .first()
            .map_or_else(|| "restored".into(), name);
        format!(
            "{} {what} {digits}\n",
            result(&mut state, &mut last_ns, batch)
        )
    };
    script.iter().map(&mut line).collect()
}

/// Fails if there is a command, or a kind of record, that was not recorded.
fn check_complete(commands: &[Command], records: &BTreeSet<u8>) {
    let ops = commands.iter().filter_map(|command| match command {
        Command::Mutate { op, .. } => Some(op),
        _ => None,
    });
    let actions = commands.iter().filter_map(|command| match command {
        Command::Administer { action, .. } => Some(action),
        _ => None,
    });
    let rebalances = commands.iter().filter_map(|command| match command {
        Command::Rebalance { change } => Some(change),
        _ => None,
    });
    let facts = commands.iter().filter_map(|command| match command {
        Command::RecordEvents { facts } => Some(facts),
        _ => None,
    });
    let lacking = [
        lacking::<Command>(commands.iter()),
        lacking::<Op>(ops),
        lacking::<Action>(actions),
        lacking::<RebalanceChange>(rebalances),
        lacking::<Fact>(facts.flatten()),
        (0..)
            .zip(variants::<Record>())
            .filter(|(number, _)| !records.contains(number))
            .map(|(_, name)| *name)
            .collect(),
    ];
    assert_eq!(
        lacking.concat(),
        [""; 0],
        "add them to the end of the script, and run the test with DFS_UPDATE_LOG=1"
    );
}

/// The variants of an enum that `seen` does not have.
fn lacking<'a, T: Deserialize<'a> + Debug + 'a>(
    seen: impl Iterator<Item = &'a T>,
) -> Vec<&'static str> {
    let seen: BTreeSet<String> = seen.map(name).collect();
    variants::<T>()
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

/// The kinds of the records in a snapshot, by their position in [`Record`].
fn kinds(snapshot: &[u8]) -> BTreeSet<u8> {
    let mut kinds = BTreeSet::new();
    let mut rest = &snapshot[4..];
    while let Some((length, record)) = rest.split_first_chunk() {
        kinds.insert(record[0]);
        rest = &record[u32::from_le_bytes(*length) as usize..];
    }
    kinds
}

/// The names of the variants of an enum.
fn variants<'de, T: Deserialize<'de>>() -> &'static [&'static str] {
    let mut names = Names(&[]);
    drop(T::deserialize(&mut names));
    names.0
}

/// Learns what an enum asks for, and gives nothing.
struct Names(&'static [&'static str]);

impl<'de> Deserializer<'de> for &mut Names {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Error> {
        Err(Error::custom("this is no enum"))
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        variants: &'static [&'static str],
        _: V,
    ) -> Result<V::Value, Error> {
        self.0 = variants;
        Err(Error::custom("that is all"))
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf option unit unit_struct
        newtype_struct seq tuple tuple_struct map struct identifier ignored_any
    }
}

/// One fact of each kind, decoded from the number of its kind and bytes of 1.
fn facts() -> Vec<Fact> {
    let fact = |kind: usize| {
        let mut bytes = [1; 256];
        bytes[0] = u8::try_from(kind).expect("few kinds");
        postcard::take_from_bytes(&bytes)
            .expect("1 is valid everywhere")
            .0
    };
    (0..variants::<Fact>().len()).map(fact).collect()
}

/// What is recorded: each command, such that the snapshots have each record at some time.
fn script() -> Vec<Batch> {
    let mut lab = Lab::new();
    let text = |text: &str| text.as_bytes().to_vec();
    lab.must(Command::SetTrashRetention {
        retention_ns: 1 << 40,
    });
    let limits = RepairLimits {
        streams_per_node: 5,
        streams_total: 6,
        bytes_per_s: 7,
    };
    lab.must(Command::SetRepairLimits { limits });
    let a = lab.session(1);
    let b = lab.session(2);

    let dir = lab.mkdir(a, ROOT, "dir");
    lab.ok(
        a,
        Op::Symlink {
            parent: dir,
            name: text("symlink"),
            target: text("target"),
            uid: 3,
            gid: 4,
        },
    );
    let kind = FileKind::CharDevice;
    let file_id = file_id(1 << 32);
    lab.ok(
        a,
        Op::Mknod {
            parent: dir,
            name: text("device"),
            kind,
            mode: 0o600,
            uid: 5,
            gid: 6,
            rdev: 7,
            file_id,
        },
    );
    let ino = lab.publish(a, dir, "file", &[1, 2, 1]).ino;
    lab.ok(a, link(ino, ROOT, "link"));
    lab.ok(a, rename((ROOT, "link"), (dir, "renamed")));
    lab.ok(
        a,
        rename_with((dir, "renamed"), (dir, "symlink"), false, true),
    );
    lab.ok(a, mkdir(ROOT, "empty"));
    lab.code(a, mkdir(ROOT, "empty"));
    lab.ok(a, rmdir(ROOT, "empty"));
    let set = SetAttr {
        mode: Some(0o640),
        uid: Some(8),
        gid: Some(9),
        atime: Some(SetTime::Now),
        mtime: Some(SetTime::At(10)),
    };
    lab.ok(a, Op::SetAttr { ino, set });
    for (name, value) in [("user.kept", "value"), ("user.removed", "")] {
        lab.ok(
            a,
            Op::SetXattr {
                ino,
                name: text(name),
                value: text(value),
                create: true,
                replace: false,
            },
        );
    }
    lab.ok(
        a,
        Op::RemoveXattr {
            ino,
            name: text("user.removed"),
        },
    );

    let written = lab.open_write(b, ino);
    lab.ok(
        b,
        commit(written, &[stored(3, &[1, 2, 3]), stored(1, &[])], false),
    );
    let (_, pending) = lab.create(b, dir, "reserved");
    lab.must(Command::CommitChunks {
        receipts: vec![receipt(4, &[1, 4], pending)],
    });
    lab.ok(b, rename((dir, "reserved"), (ROOT, "reserved")));
    let (_, aborted) = lab.create(a, ROOT, "aborted");
    lab.ok(a, Op::AbortFile { file_id: aborted });
    let (_, left) = lab.create(a, ROOT, "left");
    lab.ok(a, Op::LeaveFile { file_id: left });
    let orphan = lab.publish(a, ROOT, "orphan", &[5]);
    lab.open_write(b, orphan.ino);
    lab.ok(a, unlink(ROOT, "orphan"));

    let removed = ["restored", "dropped"].map(|name| {
        let file = lab
            .publish(a, ROOT, name, &[6, 7])
            .file_id
            .expect("published");
        lab.ok(a, unlink(ROOT, name));
        file
    });
    lab.ok(
        a,
        Op::Restore {
            file_id: removed[0],
            parent: dir,
            name: text("restored"),
        },
    );
    lab.publish(a, ROOT, "last", &[8]);
    lab.must(Command::DropTrash {
        file_ids: removed.to_vec(),
    });
    lab.release();

    let many: Vec<u8> = (20..30).collect();
    lab.publish(a, ROOT, "many", &many);
    lab.must(Command::ReplicasAdded {
        replicas: many.iter().map(|n| (chunk_id(*n), NodeId(4))).collect(),
    });
    lab.must(Command::ReplicasLost {
        node: NodeId(1),
        chunks: vec![chunk_id(20), chunk_id(21)],
    });
    lab.must(Command::DoomUnknown {
        node: NodeId(2),
        chunks: vec![(chunk_id(99), left), (chunk_id(98), left)],
    });
    lab.must(Command::ConfirmDeleted {
        node: NodeId(2),
        chunks: vec![chunk_id(99)],
    });
    lab.must(Command::DeregisterNode {
        node: NodeId(4),
        incarnation: 4,
    });
    lab.set_health(4, NodeLiveness::Dead);
    lab.must(Command::Recount);
    lab.must(lab.register(4));
    while lab.state.is_recounting() {
        lab.must(Command::Recount);
    }
    lab.administer(3, Action::Drain).expect("may be drained");
    lab.administer(3, Action::Undrain).expect("is drained");
    let until_ns = lab.now_ns + 1_000_000;
    lab.administer(3, Action::StartMaintenance { until_ns })
        .expect("may be maintained");
    lab.administer(3, Action::EndMaintenance { expired: false })
        .expect("is maintained");
    lab.must(lab.register(5));
    lab.administer(5, Action::Drain).expect("may be drained");
    lab.administer(5, Action::FinishDrain).expect("is empty");
    lab.administer(5, Action::Remove { lose: false })
        .expect("is empty");
    lab.must(Command::Rebalance {
        change: RebalanceChange::Start,
    });
    lab.must(Command::RecordEvents { facts: facts() });
    lab.must(Command::Rebalance {
        change: RebalanceChange::End {
            why: "enough".into(),
        },
    });

    let c = lab.session(3);
    lab.create(c, ROOT, "unfinished");
    lab.must(Command::CloseSession { session: b });
    lab.must(Command::ExpireSessions { sessions: vec![c] });
    lab.batches.push(Batch {
        now_ns: lab.now_ns,
        entropy: 0,
        commands: Vec::new(),
    });
    result(
        &mut lab.state,
        &mut lab.now_ns,
        &lab.batches[lab.batches.len() - 1],
    );
    lab.must(Command::FinishRestore);
    lab.must(Command::RecordEvents {
        facts: vec![Fact::RebalanceStarted {}; EVENTS_MAX],
    });
    lab.must(Command::NoteBackup);
    lab.must(Command::SetRules { rules: 2 });

    let d = lab.session(4);
    let (_, large) = lab.create(d, ROOT, "large");
    for last in [30, 31] {
        let hole = CommittedChunk {
            length: 0,
            slots: 300,
            ..stored(0, &[])
        };
        let size = 301 * u64::from(SLOT);
        let chunks = vec![hole, stored(last, &[1, 2])];
        lab.ok(
            d,
            Op::CommitFile {
                file_id: large,
                size,
                chunks,
                set: SetAttr::default(),
                done: false,
            },
        );
    }
    let base = lab
        .look(d, ROOT, "large")
        .ok()
        .and_then(|attr| attr.file_id)
        .expect("published");
    lab.ok(
        d,
        commit_changes(large, base, 302, &[(0, stored(32, &[1, 2]))]),
    );

    lab.apply(register(9, "storage-3", "new:4000"))
        .expect_err("the name is taken");
    lab.set_health(3, NodeLiveness::Suspect);
    lab.apply(register(9, "storage-3", "new:4000"))
        .expect_err("its owner may return");
    lab.must(register(9, "storage-3", "host-3:4000"));
    while lab.state.is_recounting() {
        lab.must(Command::Recount);
    }
    let refusal = lab
        .administer(3, Action::Remove { lose: false })
        .expect_err("its chunks are not copied yet");
    assert!(
        refusal.message.contains("still lack elsewhere"),
        "{refusal}"
    );

    lab.ok(d, unlink(ROOT, "large"));
    lab.now_ns += 2 * LEAP_MIN_NS;
    lab.must(Command::Recount);
    for (replication, write_quorum) in [(2, 1), (3, 2)] {
        lab.must(Command::SetReplication {
            replication,
            write_quorum,
        });
        while lab.state.is_recounting() {
            lab.must(Command::Recount);
        }
    }
    lab.batches
}
