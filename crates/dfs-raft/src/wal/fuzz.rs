//! The body of the fuzz target `wal`. It is here because the WAL is private to this crate.

use std::{fs, path::Path};

use openraft::entry::RaftEntry as _;

use super::{
    LogStore, SEGMENT_BYTES, SalvagedWal, Wal, codec, path_of,
    record::{RecordKind, push, segment_header},
    repair,
    watermark::{self, DurableWatermark, WatermarkFile},
};
use crate::raft_types::{Entry, LeaderId, LogId};

const SALT: u32 = 0x5a17_5a17;

/// Builds a log from `input` in the empty directory `root`, and then salvages, opens, repairs and
/// reads it.
///
/// The input is a snapshot index and a watermark (one byte each), followed by instructions of three
/// bytes (operation, index, length) with `length` bytes of data. The checksums are computed here,
/// so that the data reaches the decoders.
///
/// # Panics
/// The WAL code panics, or a repaired log cannot be opened.
#[cfg_attr(
    not(fuzzing),
    expect(unreachable_pub, reason = "exported only for fuzzing")
)]
pub fn fuzz_wal(root: &Path, input: &[u8]) {
    let [snapshot, watermark, instructions @ ..] = input else {
        return;
    };
    let snapshot = log_id((*snapshot).into());
    WatermarkFile::open(root)
        .expect("the directory is writable")
        .set(DurableWatermark {
            next: index_of(*watermark),
            vote: None,
        })
        .expect("the directory is writable");
    write_segments(root, instructions);

    if let Ok(salvaged) = SalvagedWal::open(root, snapshot.index + 1) {
        drop(salvaged.read(snapshot.index + 1));
    }
    if LogStore::open(root).is_err() {
        if !matches!(repair(root, snapshot), Ok(true)) {
            return;
        }
        let log = LogStore::open(root).expect("a repaired log opens");
        assert_eq!(log.purged_index(), Some(snapshot.index));
    }
    let (wal, contents) = Wal::open(root, SEGMENT_BYTES).expect("the log opens again");
    if let Ok(entries) = wal.read(0, u64::MAX) {
        let ids = entries.iter().map(|entry| entry.log_id);
        assert!(ids.eq(contents.entries.iter().map(|(id, _)| *id)));
    }
}

fn write_segments(root: &Path, mut instructions: &[u8]) {
    let write = |path: &Path, bytes: &[u8]| {
        fs::write(path, bytes).expect("the directory is writable");
    };
    let mut number = 1;
    let mut segment = segment_header(number, SALT).to_vec();
    let mut next_entry = 0;
    while let [operation, index, length, rest @ ..] = instructions {
        let (data, rest) = rest.split_at(rest.len().min(usize::from(*length)));
        instructions = rest;
        let index = index_of(*index);
        let mut value = [&[0; codec::HEADER_BYTES], data].concat();
        codec::write_header(&mut value);
        match operation % 12 {
            0 => {
                let entry = Entry::new_blank(log_id(next_entry));
                let value = codec::encode(&entry);
                push(&mut segment, SALT, RecordKind::Entry, next_entry, &value);
                next_entry += 1;
            }
            1 => push(&mut segment, SALT, RecordKind::Entry, index, &value),
            2 => push(&mut segment, SALT, RecordKind::Truncated, index, &value),
            3 => push(&mut segment, SALT, RecordKind::Vote, index, &value),
            4 => push(&mut segment, SALT, RecordKind::Committed, index, &value),
            5 => push(&mut segment, SALT, RecordKind::Purged, index, &value),
            6 => push(&mut segment, SALT, RecordKind::Entry, index, data),
            7 => segment.extend_from_slice(data),
            8 => {
                let at = index as usize % segment.len();
                segment[at] ^= 1;
            }
            9 => {
                let block = [&[value.len() as u8], &value[..]].concat();
                write(&root.join(watermark::NAME), &block);
            }
            // Operation 11 leaves out a segment.
            operation => {
                write(&path_of(root, number), &segment);
                number += u64::from(operation) - 9;
                segment = segment_header(number, SALT).to_vec();
            }
        }
    }
    write(&path_of(root, number), &segment);
}

/// Maps a byte to a small index, or to one of the largest.
fn index_of(byte: u8) -> u64 {
    match byte {
        0..250 => byte.into(),
        _ => u64::MAX - u64::from(u8::MAX - byte),
    }
}

fn log_id(index: u64) -> LogId {
    let leader = LeaderId {
        term: 1,
        node_id: 1,
    };
    LogId::new(leader, index)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs the target and returns the purged and the last index of the resulting log.
    fn run(input: &[&[u8]]) -> Option<(Option<u64>, Option<u64>)> {
        let dir = tempfile::tempdir().unwrap();
        fuzz_wal(dir.path(), &input.concat());
        let log = LogStore::open(dir.path()).ok()?;
        Some((log.purged_index(), log.last_index()))
    }

    #[test]
    fn generated_logs_are_opened_and_repaired() {
        let entry = &[0, 0, 0][..];
        let garbage = &[7, 0, 1, 0xff][..];
        assert_eq!(run(&[&[1, 3], entry, entry, entry]), Some((None, Some(2))));
        assert_eq!(
            run(&[&[1, 3], entry, garbage, entry, entry]),
            Some((Some(1), Some(2)))
        );
    }

    #[test]
    fn largest_index_is_rejected() {
        // A log id with term 1, node 1 and index `u64::MAX`.
        let id = &[1, 1, 255, 255, 255, 255, 255, 255, 255, 255, 255, 1][..];
        for instruction in [[1, 255, 12], [5, 255, 12], [5, 0, 12]] {
            assert_eq!(run(&[&[1, 0], &instruction, id]), None, "{instruction:?}");
        }
    }
}
