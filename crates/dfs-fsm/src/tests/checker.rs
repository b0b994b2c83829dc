//! The invariant checker detects damage in every table that other records determine.

use std::sync::Arc;

use dfs_proto::v1::{self, log_subvolume::Change};
use dfs_types::SubvolumeId;

use super::fixture::*;
use crate::{
    Command, CommandReply, MetaState,
    kv::TableId,
    test_support::{MemoryStore, check},
};

/// A state with hard links, trash, garbage, a snapshot with history, a pending reclaim and an
/// unfinished conversion.
fn populated() -> MetaState {
    let mut fixture = Fixture::new();
    let s = fixture.session(1);
    let root = fixture.mkdir(s, ROOT, "subvolume");
    let created = fixture.must(Command::Subvolume(v1::LogSubvolume::new(
        SubvolumeId::NONE,
        Change::Create(root.0),
    )));
    let CommandReply::Subvolume { id } = created else {
        panic!("{created:?}");
    };
    let snapshot = |name: &str| {
        Command::Subvolume(v1::LogSubvolume::new(
            id,
            Change::CreateSnapshot(v1::LogSnapshot {
                name: name.into(),
                period: v1::SnapshotPeriod::Unspecified.into(),
                token: 1,
            }),
        ))
    };
    let file = fixture.publish(s, root, "file", &[1]).ino;
    let CommandReply::Snapshot { id: deleted } = fixture.must(snapshot("deleted")) else {
        panic!("no snapshot");
    };
    fixture.ok(s, commit(replacing(file, &[stored(2, &[1, 2])])));
    fixture.publish(s, root, "garbage", &[3]);
    fixture.must(snapshot("kept"));
    fixture.ok(s, link(file, root, "link"));
    fixture.ok(s, unlink(root, "garbage"));
    fixture.must(Command::SetTrashRetentionNs(1));
    fixture.ok(s, commit(replacing(file, &[stored(4, &[1, 2])])));
    let delete = v1::LogSubvolume::new(SubvolumeId::NONE, Change::DeleteSnapshot(deleted.0));
    fixture.must(Command::Subvolume(delete));

    let root = fixture.mkdir(s, ROOT, "converting");
    for n in 0..=fixture.state.core().limits().step {
        fixture.mkdir(s, root, &n.to_string());
    }
    fixture.must(Command::Subvolume(v1::LogSubvolume::new(
        SubvolumeId::NONE,
        Change::Create(root.0),
    )));
    fixture.state
}

#[test]
fn loss_of_a_table_is_a_violation() {
    let records: Vec<_> = populated().records().collect();
    for damaged in [
        TableId::Inodes,
        TableId::Dentries,
        TableId::Links,
        TableId::Extents,
        TableId::Trash,
        TableId::TrashByAge,
        TableId::TrashByPath,
        TableId::Garbage,
        TableId::GarbageByAge,
        TableId::ConversionQueue,
        TableId::History,
        TableId::ChangeIndex,
        TableId::ReclaimQueue,
        TableId::Chunks,
    ] {
        let mut store = MemoryStore::default();
        for (table, key, value) in records.iter().filter(|(table, ..)| *table != damaged) {
            store.insert(*table, key, value);
        }
        let state = MetaState::open(Arc::new(store)).unwrap();
        assert!(check(&state).is_err(), "{}", damaged.name());
    }
}
