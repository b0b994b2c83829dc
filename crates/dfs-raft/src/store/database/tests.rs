//! Tests of the store, most of them on a file in memory that records its operations.

use std::{collections::BTreeMap, fs, io, ops::Bound, path::Path, sync::Arc};

use dfs_fsm::kv::{Direction, StoreFault, StoreView, TableId};
use dfs_redb::{Access, OpenDatabase, PAGE_BYTES, PageFile, SECTOR_BYTES, StoreFile};
use parking_lot::Mutex;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use super::{DatabaseError, DatabaseLoader, MetaDatabase};

/// Smaller than most transactions, so that redb evicts dirty pages.
const CACHE_BYTES: usize = 32 << 10;
const EVERYTHING: (Bound<&[u8]>, Bound<&[u8]>) = (Bound::Unbounded, Bound::Unbounded);

type Records = BTreeMap<(TableId, Vec<u8>), Vec<u8>>;
type Changes = BTreeMap<(TableId, Vec<u8>), Option<Vec<u8>>>;

#[derive(Clone, Debug)]
enum Operation {
    Write(usize, Vec<u8>),
    Truncate(usize),
    Sync,
}

impl Operation {
    fn apply(&self, image: &mut Vec<u8>) {
        match self {
            Self::Write(offset, bytes) => {
                image.resize(image.len().max(offset + bytes.len()), 0);
                image[*offset..][..bytes.len()].copy_from_slice(bytes);
            }
            Self::Truncate(length) => image.resize(*length, 0),
            Self::Sync => {}
        }
    }
}

#[derive(Default, Debug)]
struct MemoryFileState {
    image: Vec<u8>,
    history: Vec<Operation>,
    read_bytes: usize,
    /// Number of writes that succeed before the disk is full.
    writes_left: Option<usize>,
    read_errno: Option<i32>,
    sync_errno: Option<i32>,
}

#[derive(Clone, Default, Debug)]
struct MemoryFile(Arc<Mutex<MemoryFileState>>);

impl MemoryFile {
    fn with_image(image: Vec<u8>) -> Self {
        let file = Self::default();
        file.0.lock().image = image;
        file
    }

    fn image(&self) -> Vec<u8> {
        self.0.lock().image.clone()
    }

    fn create(&self) -> MetaDatabase {
        let pages = PageFile::create(Path::new("store"), Box::new(self.clone()));
        MetaDatabase::initialize(OpenDatabase::new(pages, CACHE_BYTES).unwrap()).unwrap()
    }

    fn open(&self) -> Result<MetaDatabase, DatabaseError> {
        let file = Box::new(self.clone());
        let pages = PageFile::open(Path::new("store"), file, Access::ReadWrite)?;
        MetaDatabase::new(OpenDatabase::new(pages, CACHE_BYTES)?)
    }

    fn record(&self, operation: Operation) {
        let mut state = self.0.lock();
        operation.apply(&mut state.image);
        state.history.push(operation);
    }
}

impl StoreFile for MemoryFile {
    fn read(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let mut state = self.0.lock();
        if let Some(errno) = state.read_errno {
            return Err(io::Error::from_raw_os_error(errno));
        }
        state.read_bytes += buffer.len();
        let bytes = state
            .image
            .get(offset as usize..offset as usize + buffer.len());
        buffer.copy_from_slice(bytes.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        match &mut self.0.lock().writes_left {
            Some(0) => return Err(io::Error::from_raw_os_error(libc::ENOSPC)),
            Some(left) => *left -= 1,
            None => {}
        }
        self.record(Operation::Write(offset as usize, bytes.to_vec()));
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        if let Some(errno) = self.0.lock().sync_errno {
            return Err(io::Error::from_raw_os_error(errno));
        }
        self.record(Operation::Sync);
        Ok(())
    }

    fn truncate(&self, length: u64) -> io::Result<()> {
        self.record(Operation::Truncate(length as usize));
        Ok(())
    }

    fn length(&self) -> io::Result<u64> {
        Ok(self.0.lock().image.len() as u64)
    }

    fn allocated_bytes(&self) -> io::Result<u64> {
        self.length()
    }
}

fn key(number: u32) -> Vec<u8> {
    number.to_be_bytes().to_vec()
}

/// Inserts, updates and deletions in two tables. Some values span several pages.
fn random_changes(rng: &mut StdRng, count: u32) -> Changes {
    let mut changes = Changes::new();
    for _ in 0..count {
        let table = [TableId::Inodes, TableId::Dentries][rng.random_range(0..2)];
        let length = if rng.random_bool(0.01) { 9000 } else { 150 };
        let value = vec![rng.random_range(0..255); length];
        let value = rng.random_bool(0.8).then_some(value);
        changes.insert((table, key(rng.random_range(0..count))), value);
    }
    changes
}

fn ascending_inserts(numbers: impl Iterator<Item = u32>) -> Changes {
    numbers
        .map(|number| ((TableId::Inodes, key(number)), Some(vec![7; 100])))
        .collect()
}

fn commit(database: &MetaDatabase, changes: &Changes, header: u8) -> Result<(), DatabaseError> {
    let changes = changes
        .iter()
        .map(|((table, key), value)| (*table, &key[..], value.as_deref()));
    database.commit_changes(changes, &[header])
}

fn applied(records: &Records, changes: &Changes) -> Records {
    let mut records = records.clone();
    for (key, value) in changes.clone() {
        match value {
            Some(value) => records.insert(key, value),
            None => records.remove(&key),
        };
    }
    records
}

fn read_all(view: &dyn StoreView) -> Result<Records, StoreFault> {
    let mut records = Records::new();
    for &table in TableId::ALL {
        for (key, value) in view.scan(table, EVERYTHING, Direction::Ascending, usize::MAX)? {
            records.insert((table, key.to_vec()), value.to_vec());
        }
    }
    Ok(records)
}

fn records_of(database: &MetaDatabase) -> Records {
    read_all(&*database.view()).unwrap()
}

/// The content of a file after a power failure that follows `history`. Each sector of each
/// unsynced write reaches the disk or not, in any order.
fn image_after_power_loss(history: &[Operation], rng: &mut StdRng) -> Vec<u8> {
    let synced = history
        .iter()
        .rposition(|operation| matches!(operation, Operation::Sync))
        .unwrap_or(0);
    let mut image = Vec::new();
    for operation in &history[..synced] {
        operation.apply(&mut image);
    }
    let survival = [0.0, 0.5, 0.95, 1.0][rng.random_range(0..4)];
    for operation in &history[synced..] {
        let parts = match operation {
            Operation::Write(offset, bytes) => (*offset..)
                .step_by(SECTOR_BYTES)
                .zip(bytes.chunks(SECTOR_BYTES))
                .map(|(offset, sector)| Operation::Write(offset, sector.to_vec()))
                .collect(),
            other => vec![other.clone()],
        };
        for part in parts {
            if rng.random_bool(survival) {
                part.apply(&mut image);
            }
        }
    }
    image
}

#[test]
fn views_are_isolated_from_later_commits_and_outlive_the_handle() {
    let mut rng = StdRng::seed_from_u64(1);
    let database = MemoryFile::default().create();
    assert_eq!(database.header(), b"");
    let mut records = Records::new();
    let mut views = Vec::new();
    for number in 0..10 {
        views.push((database.view(), records.clone()));
        let changes = random_changes(&mut rng, 300);
        commit(&database, &changes, number).unwrap();
        records = applied(&records, &changes);
    }
    assert_eq!(database.header(), [9]);
    drop(database);
    for (view, expected) in views {
        assert!(read_all(&*view).unwrap() == expected);
    }
}

#[test]
fn get_and_scan_respect_bounds_direction_and_limit() {
    let database = MemoryFile::default().create();
    commit(&database, &ascending_inserts(0..10), 0).unwrap();
    let view = database.view();
    assert!(view.get(TableId::Inodes, &key(9)).unwrap().is_some());
    assert_eq!(view.get(TableId::Inodes, &key(10)), Ok(None));
    assert_eq!(view.get(TableId::Dentries, &key(9)), Ok(None));
    let start = key(2);
    let end = key(7);
    let range = (Bound::Excluded(&start[..]), Bound::Included(&end[..]));
    for (direction, expected) in [
        (Direction::Ascending, [key(3), key(4)]),
        (Direction::Descending, [key(7), key(6)]),
    ] {
        let records = view.scan(TableId::Inodes, range, direction, 2).unwrap();
        let keys: Vec<_> = records.iter().map(|(key, _)| key.to_vec()).collect();
        assert_eq!(keys, expected);
    }
    let empty = (Bound::Excluded(&end[..]), Bound::Excluded(&end[..]));
    let records = view.scan(TableId::Inodes, empty, Direction::Ascending, 2);
    assert_eq!(records, Ok(Vec::new()));
}

#[test]
fn power_loss_at_any_point_leaves_the_previous_or_the_new_commit() {
    let mut rng = StdRng::seed_from_u64(2);
    let file = MemoryFile::default();
    let mut database = file.create();
    let mut states = vec![Records::new()];
    // The length of the history when each state became durable.
    let mut durable_at = vec![file.0.lock().history.len()];
    for number in 1..=12 {
        let records = states.last().unwrap();
        // The file grows, and shrinks after everything is deleted.
        let changes = match number {
            1..=4 => ascending_inserts((0..200).step_by(usize::from(5 - number))),
            5 => ascending_inserts(100..1200),
            _ => records.keys().map(|key| (key.clone(), None)).collect(),
        };
        if number == 3 {
            drop(database);
            database = file.open().unwrap();
        }
        commit(&database, &changes, number).unwrap();
        states.push(applied(records, &changes));
        durable_at.push(file.0.lock().history.len());
    }
    let history = file.0.lock().history.clone();
    let mut operations = history.iter();
    assert!(operations.any(|operation| matches!(operation, Operation::Truncate(_))));

    for end in durable_at[0]..=history.len() {
        let acknowledged = durable_at.iter().rposition(|at| *at <= end).unwrap();
        let image = image_after_power_loss(&history[..end], &mut rng);
        let recovered = MemoryFile::with_image(image).open().unwrap();
        let found = usize::from(recovered.header().first().copied().unwrap_or(0));
        assert!(
            found == acknowledged || found == acknowledged + 1,
            "commit {found} instead of {acknowledged} after {end} operations"
        );
        // A commit also checks that the recovered allocator does not reuse live pages.
        let changes = random_changes(&mut rng, 10);
        commit(&recovered, &changes, 0).unwrap();
        assert!(records_of(&recovered) == applied(&states[found], &changes));
    }
}

#[test]
fn damage_to_any_page_is_detected_or_harmless() {
    let mut rng = StdRng::seed_from_u64(3);
    let file = MemoryFile::default();
    let database = file.create();
    for number in 0..3 {
        commit(&database, &random_changes(&mut rng, 300), number).unwrap();
    }
    let changes = random_changes(&mut rng, 20);
    let expected = applied(&records_of(&database), &changes);
    let intact = file.image();

    let mut images = Vec::new();
    for start in (0..intact.len()).step_by(PAGE_BYTES) {
        let page = start..start + PAGE_BYTES;
        let mut flipped = intact.clone();
        flipped[rng.random_range(page.clone())] ^= 1;
        let mut zeroed = intact.clone();
        zeroed[page.clone()].fill(0);
        let mut misdirected = intact.clone();
        misdirected.copy_within(page, (start + PAGE_BYTES) % intact.len());
        images.extend([flipped, zeroed, misdirected]);
    }
    let mut detected = 0;
    for image in &images {
        let database = MemoryFile::with_image(image.clone()).open();
        let database = database.and_then(|database| {
            assert_eq!(database.header(), [2]);
            commit(&database, &changes, 3).map(|()| database)
        });
        match database.map(|database| (read_all(&*database.view()), database.fault())) {
            Ok((Ok(records), _)) => assert!(records == expected),
            Ok((Err(fault), latched)) => {
                assert!(matches!(fault, StoreFault::Corrupt(_)), "{fault}");
                assert_eq!(*latched.borrow(), Some(fault));
                detected += 1;
            }
            Err(error) => {
                assert!(matches!(error, DatabaseError::Corrupt { .. }), "{error}");
                detected += 1;
            }
        }
    }
    assert!(detected > images.len() / 8, "only {detected} were detected");
}

#[test]
fn damaged_superblock_and_truncation_are_detected_at_open() {
    let file = MemoryFile::default();
    commit(&file.create(), &ascending_inserts(0..100), 0).unwrap();
    let intact = file.image();
    let flipped = (0..SECTOR_BYTES).map(|offset| {
        let mut image = intact.clone();
        image[offset] ^= 1;
        image
    });
    let truncated = [0, 100, PAGE_BYTES, intact.len() - 1].map(|length| intact[..length].to_vec());
    for image in flipped.chain(truncated) {
        let error = MemoryFile::with_image(image).open().unwrap_err();
        assert!(matches!(error, DatabaseError::Corrupt { .. }), "{error}");
    }
}

#[test]
fn unknown_format_or_table_is_another_version() {
    let file = MemoryFile::default();
    let database = file.create();
    let mut image = file.image();
    image[8] += 1;
    let checksum = dfs_types::checksum::crc32c(&image[..SECTOR_BYTES - 4]);
    image[SECTOR_BYTES - 4..SECTOR_BYTES].copy_from_slice(&checksum.to_le_bytes());
    let error = MemoryFile::with_image(image).open().unwrap_err();
    assert!(matches!(error, DatabaseError::Version { .. }), "{error}");

    let transaction = database.database.redb().begin_write().unwrap();
    let table = redb::TableDefinition::<u8, u8>::new("future");
    transaction.open_table(table).unwrap().insert(1, 1).unwrap();
    transaction.commit().unwrap();
    drop(database);
    let error = file.open().unwrap_err().to_string();
    assert!(error.ends_with("dfs: table future is unknown"), "{error}");
}

#[test]
fn only_eio_on_read_counts_as_corruption() {
    for errno in [libc::EIO, libc::ENOMEM] {
        let file = MemoryFile::default();
        let database = file.create();
        commit(&database, &ascending_inserts(0..2000), 0).unwrap();
        file.0.lock().read_errno = Some(errno);
        let fault = read_all(&*database.view()).unwrap_err();
        assert_eq!(matches!(fault, StoreFault::Corrupt(_)), errno == libc::EIO);
        assert_eq!(read_all(&*database.view()), Err(fault), "the first fault");
    }
}

#[test]
fn reported_fault_is_latched_and_stops_commits() {
    let database = MemoryFile::default().create();
    let fault = StoreFault::Corrupt("undecodable".into());
    database.view().report(&fault);
    database.view().report(&StoreFault::Corrupt("later".into()));
    assert_eq!(*database.fault().borrow(), Some(fault));
    let error = commit(&database, &Changes::new(), 0).unwrap_err();
    assert!(matches!(error, DatabaseError::Corrupt { .. }), "{error}");
}

#[test]
fn failed_sync_is_not_retried() {
    let file = MemoryFile::default();
    let database = file.create();
    file.0.lock().sync_errno = Some(libc::ENOSPC);
    for _ in 0..2 {
        let error = commit(&database, &ascending_inserts(0..10), 0).unwrap_err();
        assert!(matches!(error, DatabaseError::Io { .. }), "{error}");
        file.0.lock().sync_errno = None;
    }
}

#[test]
#[ignore = "slow"]
fn full_disk_at_any_write_is_retryable() {
    let mut rng = StdRng::seed_from_u64(4);
    let first = random_changes(&mut rng, 100);
    let second = random_changes(&mut rng, 400);
    let before = applied(&Records::new(), &first);
    let after = applied(&before, &second);
    for writes in 0.. {
        let file = MemoryFile::default();
        let database = file.create();
        commit(&database, &first, 1).unwrap();
        file.0.lock().writes_left = Some(writes);
        if commit(&database, &second, 2).is_ok() {
            assert!(writes > 20);
            break;
        }
        let error = commit(&database, &second, 2).unwrap_err();
        assert!(matches!(error, DatabaseError::DiskFull { .. }), "{error}");
        assert_eq!(*database.fault().borrow(), None);
        assert!(records_of(&database) == before);

        let restarted = MemoryFile::with_image(file.image());
        restarted.0.lock().writes_left = Some(0);
        let restarted = restarted.open().unwrap();
        let expected = [&before, &after][usize::from(restarted.header()[0]) - 1];
        assert!(records_of(&restarted) == *expected);

        file.0.lock().writes_left = None;
        commit(&database, &second, 2).unwrap();
        drop(database);
        assert!(records_of(&file.open().unwrap()) == after);
    }
}

#[test]
fn open_after_crash_does_not_scan_the_file() {
    let file = MemoryFile::default();
    let database = file.create();
    commit(&database, &ascending_inserts(0..50_000), 0).unwrap();
    let crashed = MemoryFile::with_image(file.image());
    assert!(crashed.length().unwrap() > 5 << 20);
    // The second open follows a process that has not committed.
    for _ in 0..2 {
        crashed.open().unwrap();
    }
    let read_bytes = crashed.0.lock().read_bytes;
    assert!(read_bytes < 200 << 10, "{read_bytes} bytes were read");
    assert_eq!(records_of(&crashed.open().unwrap()).len(), 50_000);
}

#[test]
fn runs_in_the_middle_of_a_table_fill_their_leaves() {
    // In a container, /tmp may be on fuse-overlayfs, which does not count the blocks of a file.
    let directory = tempfile::tempdir_in("/dev/shm").unwrap();
    let database = MetaDatabase::create(&directory.path().join("store"), 8 << 20).unwrap();
    commit(&database, &ascending_inserts(u32::MAX..=u32::MAX), 0).unwrap();
    commit(&database, &ascending_inserts(0..50_000), 0).unwrap();
    // A record has 104 bytes and two offsets of 4 bytes.
    let bytes_per_record = database.stats().file_bytes / 50_000;
    assert!((104..130).contains(&bytes_per_record), "{bytes_per_record}");
}

#[test]
fn drop_does_not_touch_the_file() {
    let file = MemoryFile::default();
    let database = file.create();
    commit(&database, &ascending_inserts(0..2000), 0).unwrap();
    let fault = database.fault();
    file.0.lock().history.clear();
    file.0.lock().read_bytes = 0;
    drop(database);
    let state = file.0.lock();
    assert_eq!((state.history.len(), state.read_bytes), (0, 0));
    assert_eq!(*fault.borrow(), None);
}

#[test]
fn read_only_open_does_not_change_the_file() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("store");
    let database = MetaDatabase::create(&path, CACHE_BYTES).unwrap();
    commit(&database, &ascending_inserts(0..100), 1).unwrap();
    drop(database);
    let image = fs::read(&path).unwrap();
    let database = MetaDatabase::open_read_only(&path, CACHE_BYTES).unwrap();
    assert_eq!(records_of(&database).len(), 100);
    commit(&database, &Changes::new(), 2).unwrap_err();
    drop(database);
    assert!(fs::read(&path).unwrap() == image);
}

#[test]
fn loader_spans_transactions_and_rejects_unsorted_records() {
    let directory = tempfile::tempdir().unwrap();
    let mut loader = DatabaseLoader::create(&directory.path().join("store"), 1 << 20).unwrap();
    let mut expected = Records::new();
    for table in [TableId::Inodes, TableId::Dentries] {
        for number in 0..5000 {
            let value = vec![number as u8; 1000];
            loader.push(table, &key(number), &value).unwrap();
            let error = loader.push(table, &key(number), &value).unwrap_err();
            assert!(matches!(error, DatabaseError::Unsorted { .. }), "{error}");
            expected.insert((table, key(number)), value);
        }
    }
    loader.push(TableId::Inodes, &key(9999), b"").unwrap_err();
    let database = loader.finish(b"loaded").unwrap();
    assert_eq!(database.header(), b"loaded");
    assert!(records_of(&database) == expected);
}
