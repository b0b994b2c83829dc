//! Tests of the WAL, with power failures at any byte.

use std::error::Error;

use proptest::prelude::*;

use super::*;
use crate::raft_types::{Entry, LeaderId, LogId};

const SMALL_SEGMENT_BYTES: u64 = 2000;

type Outcome<T = ()> = Result<T, Box<dyn Error>>;

fn id(term: u64, index: u64) -> LogId {
    LogId::new(LeaderId { term, node_id: 1 }, index)
}

fn entry(term: u64, index: u64) -> (u64, Vec<u8>) {
    let entry: Entry = openraft::entry::RaftEntry::new_blank(id(term, index));
    (index, codec::encode(&entry))
}

fn open(dir: &Path) -> Outcome<Wal> {
    Ok(Wal::open(dir, SMALL_SEGMENT_BYTES)?.0)
}

/// Puts and flushes the first `count` entries, one by one.
fn fill(wal: &Wal, count: u64) -> Outcome {
    for index in 0..count {
        wal.put_entries(&[entry(1, index)])?;
        wal.flush()?;
    }
    Ok(())
}

/// The contents of a WAL: term and index of each entry, vote, committed and purged log id.
type Summary = (Vec<(u64, u64)>, Option<Vote>, Option<LogId>, Option<LogId>);

fn summary(dir: &Path) -> Outcome<Summary> {
    let (wal, contents) = Wal::open(dir, SMALL_SEGMENT_BYTES)?;
    let entries: Vec<(u64, u64)> = contents
        .entries
        .iter()
        .map(|(id, _)| (id.leader_id.term, id.index))
        .collect();
    let read = wal.read(0, u64::MAX)?;
    let read: Vec<(u64, u64)> = read
        .iter()
        .map(|entry| (entry.log_id.leader_id.term, entry.log_id.index))
        .collect();
    assert_eq!(read, entries, "the index matches the readable entries");
    let HardState {
        vote,
        committed,
        purged,
    } = contents.hard_state;
    Ok((entries, vote, committed, purged))
}

fn names(dir: &Path) -> Outcome<Vec<String>> {
    let name =
        |entry: io::Result<fs::DirEntry>| Ok(entry?.file_name().to_string_lossy().into_owned());
    let mut names = fs::read_dir(dir)?
        .map(name)
        .collect::<io::Result<Vec<_>>>()?;
    names.sort();
    Ok(names)
}

#[derive(Clone, Debug)]
enum Step {
    Append(u64),
    Truncate(u64),
    Purge(u64),
    Vote,
    Committed,
    Reopen,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        6 => (1..20u64).prop_map(Step::Append),
        1 => (0..10u64).prop_map(Step::Truncate),
        2 => (0..30u64).prop_map(Step::Purge),
        1 => Just(Step::Vote),
        1 => Just(Step::Committed),
        1 => Just(Step::Reopen),
    ]
}

/// The expected contents of a WAL.
#[derive(Clone, Default, Debug, PartialEq)]
struct Model {
    first: u64,
    terms: Vec<u64>,
    vote: Option<Vote>,
    committed: Option<LogId>,
    purged: Option<LogId>,
    term: u64,
}

impl Model {
    fn next(&self) -> u64 {
        self.first + self.terms.len() as u64
    }

    fn apply(&mut self, step: &Step, wal: &Wal) -> Outcome {
        match step {
            Step::Append(count) => {
                let entries: Vec<_> = (self.next()..self.next() + count)
                    .map(|index| entry(self.term, index))
                    .collect();
                wal.put_entries(&entries)?;
                self.terms
                    .extend(std::iter::repeat_n(self.term, entries.len()));
            }
            Step::Truncate(count) => {
                let left = self.terms.len().saturating_sub(usize::try_from(*count)?);
                self.terms.truncate(left);
                wal.truncate(self.next());
                self.term += 1;
            }
            Step::Purge(count) => {
                let count = (*count).min(self.terms.len() as u64);
                let Some(upto) = (self.first + count).checked_sub(1) else {
                    return Ok(());
                };
                self.terms.drain(..usize::try_from(count)?);
                self.first += count;
                self.purged = Some(id(1, upto));
                wal.purge(id(1, upto));
            }
            Step::Vote => {
                self.term += 1;
                let vote = Vote::new(self.term, 1);
                self.vote = Some(vote);
                wal.put_vote(vote);
            }
            Step::Committed => {
                let committed = id(self.term, self.next());
                self.committed = Some(committed);
                wal.put_committed(committed);
            }
            Step::Reopen => {}
        }
        Ok(())
    }

    fn summary(&self) -> Summary {
        let entries = self.terms.iter().copied().zip(self.first..).collect();
        (entries, self.vote, self.committed, self.purged)
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 60, failure_persistence: None, ..ProptestConfig::default() })]

    /// The last flush is torn at any byte or loses any block. The WAL must keep its earlier
    /// contents, possibly with a prefix of the last changes, and accept new writes.
    #[test]
    fn power_failure_loses_nothing_flushed(
        steps in prop::collection::vec(step(), 1..40),
        last in prop::collection::vec(step(), 1..6),
        cut in any::<prop::sample::Index>(),
        hole in any::<prop::sample::Index>(),
    ) {
        check_power_failure(&steps, &last, cut, hole).map_err(|error| TestCaseError::fail(error.to_string()))?;
    }
}

/// Flushes `steps`, then writes `last` and simulates a power failure that truncates this write at
/// `cut` and zeroes 64 bytes at `hole`.
fn check_power_failure(
    steps: &[Step],
    last: &[Step],
    cut: prop::sample::Index,
    hole: prop::sample::Index,
) -> Outcome {
    let dir = tempfile::tempdir()?;
    let mut wal = open(dir.path())?;
    let mut model = Model::default();
    for step in steps {
        model.apply(step, &wal)?;
        wal.flush()?;
        if matches!(step, Step::Reopen) {
            drop(wal);
            assert_eq!(summary(dir.path())?, model.summary());
            wal = open(dir.path())?;
        }
    }
    let (path, end) = {
        let tail = wal.tail();
        (path_of(dir.path(), tail.number), usize::try_from(tail.end)?)
    };
    // Any prefix of the last changes may survive. Each entry is a separate record.
    let single = |step: &Step| match step {
        Step::Append(count) => {
            vec![Step::Append(1); usize::try_from(*count).expect("count fits in usize")]
        }
        step => vec![step.clone()],
    };
    let mut allowed_states = vec![model.summary()];
    for step in last.iter().flat_map(single) {
        model.apply(&step, &wal)?;
        allowed_states.push(model.summary());
    }
    let unwritten = {
        let tail = &mut *wal.tail();
        let length = tail.unwritten.len();
        tail.write(SMALL_SEGMENT_BYTES)?;
        length
    };
    drop(wal);
    assert_eq!(summary(dir.path())?, model.summary());
    if unwritten == 0 {
        return Ok(());
    }
    let mut bytes = fs::read(&path)?;
    let cut = end + cut.index(unwritten + 1);
    let hole = end + hole.index(unwritten);
    bytes[cut..].fill(0);
    let hole_end = (hole + 64).min(bytes.len());
    bytes[hole..hole_end].fill(0);
    fs::write(&path, &bytes)?;
    let found = summary(dir.path())?;
    assert!(allowed_states.contains(&found), "{found:?}");
    // Records after the hole must not reappear when the hole is filled.
    let wal = open(dir.path())?;
    let vote = Vote::new(1000, 1);
    wal.put_vote(vote);
    wal.flush()?;
    drop(wal);
    assert_eq!(
        summary(dir.path())?,
        (found.0, Some(vote), found.2, found.3)
    );
    Ok(())
}

#[test]
fn corrupt_or_missing_sealed_segment_is_reported() -> Outcome {
    let dir = tempfile::tempdir()?;
    fill(&open(dir.path())?, 300)?;
    assert!(names(dir.path())?.len() > 3, "{:?}", names(dir.path())?);
    let open_error = || {
        Wal::open(dir.path(), SEGMENT_BYTES)
            .err()
            .expect("rejected")
            .to_string()
    };
    let path = path_of(dir.path(), 2);
    let good = fs::read(&path)?;
    for at in [0, 30, good.len() / 2, good.len() - 1] {
        let mut bad = good.clone();
        bad[at] ^= 4;
        fs::write(&path, &bad)?;
        let error = open_error();
        assert!(
            error.contains("journal-0000000002") && error.contains("start this node again"),
            "byte {at}: {error}"
        );
    }
    fs::write(&path, &good[..good.len() - 1])?;
    assert!(open_error().contains("journal-0000000002"));
    fs::remove_file(&path)?;
    let error = open_error();
    assert!(
        error.contains("journal-0000000002") && error.contains("missing"),
        "{error}"
    );
    fs::write(&path, &good)?;
    assert_eq!(summary(dir.path())?.0.len(), 300);
    Ok(())
}

#[test]
fn corruption_after_open_is_detected_on_read() -> Outcome {
    let dir = tempfile::tempdir()?;
    let wal = open(dir.path())?;
    wal.put_entries(&[entry(1, 0), entry(1, 1)])?;
    wal.flush()?;
    let at = wal.index().entries[&1].offset;
    wal.tail().file.write_all_at(b"!", at + 2)?;
    assert_eq!(wal.read(0, 1)?.len(), 1);
    let error = wal.read(0, 2).expect_err("entry 1 is corrupt").to_string();
    assert!(
        error.contains("entry 1") && error.contains("journal-0000000001"),
        "{error}"
    );
    Ok(())
}

#[test]
fn purged_segments_are_deleted_after_crash() -> Outcome {
    let dir = tempfile::tempdir()?;
    let wal = open(dir.path())?;
    wal.put_vote(Vote::new(7, 1));
    fill(&wal, 500)?;
    let before = names(dir.path())?.len();
    assert!(before > 5);
    wal.purge(id(1, 300));
    // The purge record is on disk, but the crash happens before a segment is deleted.
    wal.tail().write(SMALL_SEGMENT_BYTES)?;
    drop(wal);
    assert_eq!(names(dir.path())?.len(), before);
    let wal = open(dir.path())?;
    wal.flush()?;
    let left = names(dir.path())?.len();
    assert!(left < before / 2 + 2, "{left} of {before}");
    let size = names(dir.path())?
        .iter()
        .map(|name| Ok(fs::metadata(dir.path().join(name))?.len()))
        .sum::<io::Result<u64>>()?;
    assert_eq!(wal.size_bytes(), size);
    drop(wal);
    let (entries, vote, _, purged) = summary(dir.path())?;
    assert_eq!(
        entries,
        (301..500).map(|index| (1, index)).collect::<Vec<_>>()
    );
    assert_eq!((vote, purged), (Some(Vote::new(7, 1)), Some(id(1, 300))));
    Ok(())
}

#[test]
fn missing_purged_segment_does_not_block_deletion() -> Outcome {
    let dir = tempfile::tempdir()?;
    let wal = open(dir.path())?;
    fill(&wal, 500)?;
    // Simulate a directory sync that failed after the segment was removed.
    fs::remove_file(path_of(dir.path(), 1))?;
    wal.purge(id(1, 300));
    wal.flush()?;
    let needed = wal.index().entries[&301].segment;
    assert!(needed > 2, "several segments were purged");
    assert!(!path_of(dir.path(), needed - 1).exists() && path_of(dir.path(), needed).exists());
    drop(wal);
    assert_eq!(summary(dir.path())?.0.len(), 199);
    Ok(())
}

#[test]
fn temporary_segment_is_deleted_on_open() -> Outcome {
    let dir = tempfile::tempdir()?;
    drop(open(dir.path())?);
    fs::write(dir.path().join("journal-0000000002.tmp"), "half")?;
    drop(open(dir.path())?);
    assert_eq!(names(dir.path())?, ["journal-0000000001"]);
    Ok(())
}

#[test]
fn most_flushes_change_neither_size_nor_extents_of_the_file() -> Outcome {
    let dir = tempfile::tempdir()?;
    let (wal, _) = Wal::open(dir.path(), SEGMENT_BYTES)?;
    let mut lengths = std::collections::BTreeSet::new();
    for index in 0..1000 {
        wal.put_entries(&[entry(1, index)])?;
        wal.flush()?;
        lengths.insert(fs::metadata(path_of(dir.path(), 1))?.len());
    }
    assert_eq!(lengths.len(), 1, "{lengths:?}");
    Ok(())
}

#[test]
fn salvage_loses_nothing_if_snapshot_covers_corruption() -> Outcome {
    let dir = tempfile::tempdir()?;
    let wal = open(dir.path())?;
    fill(&wal, 100)?;
    let next_file = wal
        .index()
        .entries
        .iter()
        .find(|(_, place)| place.segment > 1)
        .map(|(index, _)| *index);
    let second = next_file.ok_or("there is one file only")?;
    drop(wal);
    let salvaged = |next: u64| -> Outcome<_> {
        let found = SalvagedWal::open(dir.path(), next)?;
        let indexes: Vec<u64> = found
            .read(next)?
            .iter()
            .map(|entry| entry.log_id.index)
            .collect();
        Ok((indexes, found.lost, found.damage.len()))
    };
    assert_eq!(salvaged(0)?, ((0..100).collect(), None, 0));
    let path = path_of(dir.path(), 1);
    let good = fs::read(&path)?;
    // This stride hits every field of a record.
    for at in (0..good.len()).step_by(53) {
        let mut bad = good.clone();
        bad[at] ^= 1;
        fs::write(&path, &bad)?;
        assert_eq!(
            salvaged(second)?,
            ((second..100).collect(), None, 1),
            "byte {at}"
        );
        let (kept, lost, damage) = salvaged(0)?;
        let end = kept.len() as u64;
        assert!(
            kept == (0..end).collect::<Vec<_>>() && end < second,
            "byte {at}: {kept:?}"
        );
        assert_eq!((lost, damage), (Some((end, 99)), 1), "byte {at}");
    }
    fs::remove_file(&path)?;
    assert_eq!(salvaged(second)?.0.len() as u64, 100 - second);
    assert_eq!(salvaged(second - 1)?, (vec![], Some((second - 1, 99)), 0));
    Ok(())
}

/// The files of a log, by name.
type Files = BTreeMap<String, Vec<u8>>;

fn read_files(dir: &Path) -> Outcome<Files> {
    let read = |name: String| Ok((name.clone(), fs::read(dir.join(name))?));
    names(dir)?.into_iter().map(read).collect()
}

fn write_files(files: &Files) -> Outcome<tempfile::TempDir> {
    let dir = tempfile::tempdir()?;
    for (name, bytes) in files {
        fs::write(dir.path().join(name), bytes)?;
    }
    Ok(dir)
}

/// Returns a log of three segments with entries 0 to 179, in which entry `damaged` is overwritten.
/// The vote is in the active segment, before entry 170.
fn damaged_log(damaged: u64) -> Outcome<Files> {
    let dir = tempfile::tempdir()?;
    let wal = open(dir.path())?;
    let vote = Vote::new(1, 1);
    for first in (0..180).step_by(10) {
        if first == 170 {
            wal.put_vote(vote);
        }
        let entries: Vec<_> = (first..first + 10).map(|index| entry(1, index)).collect();
        wal.put_entries(&entries)?;
        wal.flush()?;
    }
    assert_eq!(wal.index().entries[&160].segment, wal.tail().number);
    watermark::WatermarkFile::open(dir.path())?.set(watermark::DurableWatermark {
        next: 180,
        vote: Some(vote),
    })?;
    let location = wal.index().entries[&damaged];
    let header_offset = location.offset - RECORD_HEADER_BYTES as u64;
    wal.index().files[&location.segment].write_all_at(&[0; 20], header_offset)?;
    read_files(dir.path())
}

fn assert_repaired(files: &Files, snapshot: u64) -> Outcome<Files> {
    let dir = write_files(files)?;
    let error = LogStore::open(dir.path()).err().expect("it is damaged");
    assert!(error.is_log_damage(), "{error}");
    assert!(repair(dir.path(), id(1, snapshot))?);
    drop(LogStore::open(dir.path())?);
    let (entries, vote, _, purged) = summary(dir.path())?;
    let expected: Vec<_> = (snapshot + 1..180).map(|index| (1, index)).collect();
    assert_eq!(entries, expected);
    assert_eq!(vote, Some(Vote::new(1, 1)));
    assert_eq!(purged, Some(id(1, snapshot)));
    read_files(dir.path())
}

fn assert_not_repaired(files: &Files, snapshot: LogId) -> Outcome {
    let dir = write_files(files)?;
    assert!(!repair(dir.path(), snapshot)?, "snapshot {snapshot}");
    assert!(read_files(dir.path())? == *files, "nothing may be changed");
    Ok(())
}

#[test]
fn damage_before_the_snapshot_is_repaired() -> Outcome {
    // In a sealed segment and in the active one.
    for (damaged, snapshot) in [(0, 1), (5, 100), (161, 162), (175, 179)] {
        assert_repaired(&damaged_log(damaged)?, snapshot)?;
    }
    let mut files = damaged_log(5)?;
    files.remove("journal-0000000002");
    assert_repaired(&files, 165)?;
    Ok(())
}

#[test]
fn repair_loses_no_entry_or_vote() -> Outcome {
    for (damaged, snapshot) in [(5, 4), (5, 5), (100, 5), (175, 100), (179, 100)] {
        assert_not_repaired(&damaged_log(damaged)?, id(1, snapshot))?;
    }
    // The snapshot has replaced the history of this log.
    assert_not_repaired(&damaged_log(5)?, id(2, 100))?;

    let mut files = damaged_log(5)?;
    let active = files.values_mut().next_back().ok_or("no segment")?;
    let vote = Records::new(active, 3)
        .and_then(|mut records| records.find(|record| record.kind == RecordKind::Vote));
    let offset = vote.ok_or("the vote is not in segment 3")?.offset;
    active[offset] ^= 1;
    assert_not_repaired(&files, id(1, 175))
}

#[test]
fn interrupted_repair_is_repeated() -> Outcome {
    for snapshot in [162, 179] {
        let mut files = damaged_log(161)?;
        files.extend(assert_repaired(&files, snapshot)?);
        // The crash happens before each deletion of an old segment.
        for number in 1..=3 {
            assert_repaired(&files, snapshot)?;
            files.remove(&format!("{PREFIX}{number:010}"));
        }
    }
    Ok(())
}
