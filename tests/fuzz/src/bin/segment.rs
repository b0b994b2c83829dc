//! Opens a volume with one segment file, then reads, deletes, quarantines, rewrites and reopens.
//!
//! The input is a byte of flags, a bit mask of the chunks to delete, and the file. Flag 1 asks for
//! valid record header checksums, and flag 2 for a valid footer checksum.

#![no_main]

use std::{fs, path::Path, sync::Arc};

use dfs_fuzz::{add_seed, chunk_info, u32_at};
use dfs_storage::engine::{OnUnreadable, VerifyOutcome, VolumeEngine, VolumeLimits, WholeChunk};
use dfs_types::{ChunkId, checksum};

const SALT: u64 = 0x1122_3344_5566_7788;
/// Enough maintenance rounds for a segment with deletions to be rewritten.
const MAINTENANCE_ROUNDS: usize = 4;

libfuzzer_sys::fuzz_target!(init: add_seeds(), |input: &[u8]| {
    if let [flags, deletions, segment @ ..] = input {
        let mut segment = segment.to_vec();
        if flags & 1 != 0 {
            fix_header_checksums(&mut segment);
        }
        if flags & 2 != 0 {
            fix_footer_checksum(&mut segment);
        }
        exercise(&segment, *deletions);
    }
});

fn open(dir: &Path) -> VolumeEngine {
    let limits = VolumeLimits {
        reserve: Some(0),
        share: 1,
        ..VolumeLimits::default()
    };
    VolumeEngine::open(dir, limits, Arc::default()).expect("a corrupt segment is not fatal")
}

fn exercise(segment: &[u8], deletions: u8) {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let segments = dir.path().join("segments/000000");
    fs::create_dir_all(&segments).expect("writable");
    fs::write(segments.join(format!("00000000-{SALT:016x}.seg")), segment).expect("writable");

    let engine = open(dir.path());
    engine.list(None, 2).expect("listing needs only the index");
    let mut intact = Vec::new();
    for (position, id) in engine.ids(None, 8).expect("lists").into_iter().enumerate() {
        if deletions & (1 << position) != 0 {
            engine.delete(id).expect("deletes");
        } else if let Ok(VerifyOutcome::Intact(info)) =
            engine.verify_or_quarantine(id, OnUnreadable::Fail)
        {
            intact.push(info);
        }
    }
    for _ in 0..MAINTENANCE_ROUNDS {
        for task in engine.plan_maintenance() {
            engine.maintain(task).expect("maintenance succeeds");
        }
    }
    drop(engine);
    if intact.is_empty() {
        return;
    }

    let engine = open(dir.path());
    for info in intact {
        let chunk = engine
            .open_chunk(info.id)
            .expect("an intact chunk survives");
        let mut data = vec![0; info.length as usize];
        chunk.read_at(&mut data, 0).expect("and is readable");
        assert_eq!(checksum::sha256(&data), info.sha256);
    }
}

/// See `dfs-storage/src/engine/segment/format.rs` for the offsets.
fn fix_header_checksums(segment: &mut [u8]) {
    for offset in occurrences(segment, SALT).into_iter().rev() {
        let Some(length) = u32_at(segment, offset + 16) else {
            continue;
        };
        let end = offset + 120 + 4 * checksum::block_count(length.into());
        if let Some(covered) = segment.get(offset + 16..end) {
            let crc = checksum::crc32c_of(&[&(offset as u32).to_le_bytes(), covered]);
            segment[offset + 12..offset + 16].copy_from_slice(&crc.to_le_bytes());
        }
    }
}

fn fix_footer_checksum(segment: &mut [u8]) -> Option<()> {
    let trailer = segment.len().checked_sub(16)?;
    if segment[trailer..][..8] != SALT.to_le_bytes() {
        return None;
    }
    let records = u32_at(segment, trailer + 8)? as usize;
    let table = trailer.checked_sub(76 * records)?;
    let crc = checksum::crc32c(&segment[table..][..72 * records]);
    segment[trailer + 12..].copy_from_slice(&crc.to_le_bytes());
    Some(())
}

fn occurrences(segment: &[u8], salt: u64) -> Vec<usize> {
    let salt = salt.to_le_bytes();
    (0..segment.len())
        .filter(|offset| segment[*offset] == salt[0] && segment[*offset..].starts_with(&salt))
        .collect()
}

/// Adds an unsealed and a sealed segment that the engine wrote.
fn add_seeds() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let engine = open(dir.path());
    for (id, length) in [(1, 1), (2, 100), (3, 30)] {
        let data = vec![id; length];
        let chunk = WholeChunk::new(chunk_info(ChunkId([id; ChunkId::LEN]), &data), data.into());
        engine.pack(&[&chunk.expect("valid")]).expect("packs");
    }
    add_seed_from(dir.path());
    engine.seal_segments().expect("seals");
    add_seed_from(dir.path());
}

fn add_seed_from(dir: &Path) {
    let mut files = fs::read_dir(dir.join("segments/000000")).expect("exists");
    let path = files.next().expect("one segment").expect("lists").path();
    let mut segment = fs::read(path).expect("readable");
    // Drop most of the preallocated zeros.
    segment.truncate(1024);
    let salt = u64::from_le_bytes(*segment.first_chunk().expect("has a record"));
    for offset in occurrences(&segment, salt) {
        segment[offset..][..8].copy_from_slice(&SALT.to_le_bytes());
    }
    let mut fixed = segment.clone();
    fix_header_checksums(&mut fixed);
    fix_footer_checksum(&mut fixed);
    assert!(fixed == segment, "the format changed; update this target");
    add_seed(&[&[3, 0], &segment[..]].concat());
    add_seed(&[&[3, 6], &segment[..]].concat());
}
