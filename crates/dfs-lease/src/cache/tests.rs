use dfs_types::{Timestamp, XattrPresence};

use super::*;
use crate::LEASE_TERM;

const DIR: InodeId = InodeId(1);
const NOW: Duration = Duration::ZERO;

fn table(bytes_max: usize) -> CacheTable<()> {
    let mut table = CacheTable::new(bytes_max);
    table.begin_term(LEASE_TERM);
    table
}

fn target(name: &[u8]) -> EntryTarget {
    EntryTarget {
        ino: InodeId(name[0].into()),
        kind: FileKind::File,
    }
}

/// Inserts a page whose names are the bytes of `names`.
fn insert(table: &mut CacheTable<()>, after: &str, names: &str, is_last: bool, stamp: CacheStamp) {
    let names = names.as_bytes().chunks(1);
    let page = CachedPage {
        entries: names.map(|name| (name.into(), target(name))).collect(),
        is_last,
        parent: DIR,
    };
    table.insert_page((DIR, after.as_bytes()), &page, Validity::Term, stamp, NOW);
}

fn list(table: &mut CacheTable<()>) -> Option<String> {
    let entries = table.page(DIR, b"", 100, NOW)?.entries;
    Some(entries.iter().map(|(name, _)| name[0] as char).collect())
}

fn exists(table: &mut CacheTable<()>, name: &str) -> Option<bool> {
    Some(table.entry(DIR, name.as_bytes(), NOW)?.value.is_some())
}

fn name(name: &str) -> DentryName {
    DentryName::new(DIR, name.as_bytes())
}

#[test]
fn only_names_in_the_listed_range_are_known_to_be_absent() {
    let mut table = table(usize::MAX);
    let stamp = table.stamp();
    insert(&mut table, "", "bd", false, stamp);
    insert(&mut table, "f", "h", true, stamp);
    let known = ["a", "b", "e", "g", "h"].map(|name| exists(&mut table, name));
    assert_eq!(known, [Some(false), Some(true), None, None, Some(true)]);
    assert_eq!(list(&mut table), None);
    insert(&mut table, "d", "fh", true, stamp);
    assert_eq!(list(&mut table).as_deref(), Some("bdfh"));
    assert_eq!(exists(&mut table, ".snapshot"), None);
    assert_eq!(table.entry(DIR, b"b", LEASE_TERM), None);
}

#[test]
fn page_in_flight_does_not_undo_a_recall_or_an_own_change() {
    let mut table = table(usize::MAX);
    let early = table.stamp();
    insert(&mut table, "", "ab", true, early);
    table.apply(&Recall::Name(name("c")));
    table.replace_entry(&name("a"), None, table.stamp());
    insert(&mut table, "", "ab", true, early);
    assert_eq!(exists(&mut table, "a"), Some(false));
    assert_eq!(exists(&mut table, "c"), None);
    assert_eq!(list(&mut table), None);
    let late = table.stamp();
    insert(&mut table, "", "b", true, late);
    assert_eq!(list(&mut table).as_deref(), Some("b"));
}

#[test]
fn name_stays_unknown_during_an_own_change() {
    let mut table = table(usize::MAX);
    let targets = [Target::Name(name("n"))];
    let stamp = table.stamp();
    table.begin_change(&targets);
    insert(&mut table, "", "a", true, stamp);
    assert_eq!(exists(&mut table, "n"), None);
    table.end_change(&targets);
    table.replace_entry(&name("n"), Some(target(b"n")), stamp);
    assert_eq!(list(&mut table).as_deref(), Some("an"));
}

#[test]
fn memory_is_bounded_and_an_evicted_recall_still_counts() {
    const BYTES_MAX: usize = 1 << 14;
    let mut table = table(BYTES_MAX);
    let early = table.stamp();
    table.apply(&Recall::Directory(DIR));
    for dir in (2..1000).map(InodeId) {
        table.insert_entry((dir, b"a"), None, Validity::Term, table.stamp(), NOW);
        assert!(table.bytes <= BYTES_MAX);
    }
    let total: usize = table.inodes.values().map(CachedInode::bytes).sum();
    assert_eq!(table.bytes, total);
    assert!(!table.inodes.contains_key(&DIR));
    insert(&mut table, "", "a", true, early);
    assert_eq!(list(&mut table), None);
}

#[test]
fn absent_names_do_not_accumulate() {
    let mut table = table(usize::MAX);
    let stamp = table.stamp();
    insert(&mut table, "", "a", true, stamp);
    for number in 0..50_000 {
        table.replace_entry(&name(&format!("t{number}")), None, table.stamp());
    }
    assert!(table.bytes < 1 << 20, "{} bytes", table.bytes);
    assert_eq!(list(&mut table).as_deref(), Some("a"));
}

/// Stores the attributes of an inode in `subvolume`, and returns whether the table has accepted
/// them.
fn insert_in_subvolume(
    table: &mut CacheTable<()>,
    ino: InodeId,
    subvolume: SubvolumeId,
    stamp: CacheStamp,
) -> bool {
    let time = Timestamp::default();
    let attr = Attr {
        ino,
        kind: FileKind::File,
        mode: 0,
        uid: 0,
        gid: 0,
        size: 0,
        nlink: 1,
        atime: time,
        mtime: time,
        ctime: time,
        btime: time,
        rdev: 0,
        generation: 1,
        data_version: 0,
        allocated_bytes: 0,
        allocated_blocks: 0,
        xattrs: XattrPresence::default(),
        subvolume,
        write_once: false,
    };
    table.insert_attr(attr, LeaseKey::Inode(ino), Validity::Term, stamp, NOW)
}

#[test]
fn recall_of_a_subvolume_drops_only_its_inodes_and_the_responses_in_flight() {
    let [inside, outside, in_flight] = [2, 3, 4].map(InodeId);
    let [removed, other] = [7, 8].map(SubvolumeId);
    let mut table = table(usize::MAX);
    let early = table.stamp();
    assert!(insert_in_subvolume(&mut table, inside, removed, early));
    assert!(insert_in_subvolume(&mut table, outside, other, early));
    insert(&mut table, "", "a", true, early);

    table.apply(&Recall::Subvolume(removed));
    assert!(table.attr(inside, NOW).is_none());
    assert!(table.attr(outside, NOW).is_some());
    assert_eq!(list(&mut table).as_deref(), Some("a"));
    assert!(!insert_in_subvolume(&mut table, in_flight, removed, early));
    let late = table.stamp();
    assert!(insert_in_subvolume(&mut table, inside, other, late));
}
