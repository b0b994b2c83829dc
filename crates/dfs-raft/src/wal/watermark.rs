//! The durable watermark: a separate file that records how far the log must reach.
//!
//! Corruption at the end of the WAL looks like a torn write, and truncating it would silently lose
//! acknowledged entries or a vote on which a quorum may depend. So after each flush, and before any
//! acknowledgement, the last index and the vote are written to this file. A log that ends before
//! the watermark is rejected.
//!
//! The watermark is never ahead of the log: it is raised after the flush, and durably lowered
//! before a truncation. The file is created atomically and then overwritten in place within one
//! sector. Raising it needs no sync, because a power failure can only restore a lower value.

use std::{
    cmp::Ordering,
    fs::{File, OpenOptions},
    io,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
};

use dfs_os::atomic_file;
use serde::{Deserialize, Serialize};

use super::{
    StoreError,
    codec::{self, CodecError},
};
use crate::raft_types::Vote;

pub(super) const NAME: &str = "MARK";
/// Size of the file in bytes. It fits in one sector, so writes are atomic.
const SIZE: usize = 64;

/// How far the flushed log reaches, and its vote.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct DurableWatermark {
    /// One more than the index of the last entry; 0 if there was none.
    pub(super) next: u64,
    pub(super) vote: Option<Vote>,
}

pub(super) struct WatermarkFile {
    path: PathBuf,
    file: File,
    /// The contents of the file.
    current: DurableWatermark,
}

impl WatermarkFile {
    /// Opens the watermark file in `root`, or creates it with an empty watermark.
    pub(super) fn open(root: &Path) -> Result<Self, StoreError> {
        let path = root.join(NAME);
        let open_or_create = || {
            if !path.try_exists()? {
                atomic_file::write_file(&path, &block(DurableWatermark::default())?)?;
            }
            let file = OpenOptions::new().read(true).write(true).open(&path)?;
            let mut block = [0; SIZE];
            file.read_at(&mut block, 0)?;
            Ok((file, block))
        };
        let (file, block) = open_or_create().map_err(StoreError::io(&path))?;
        let record = block[1..].get(..usize::from(block[0])).unwrap_or_default();
        let damaged = |error: CodecError| StoreError::Watermark {
            path: path.clone(),
            reason: error.to_string(),
        };
        let current = codec::decode(record).map_err(damaged)?;
        Ok(Self {
            path,
            file,
            current,
        })
    }

    /// Checks that a log that reaches `found` is not behind the watermark.
    pub(super) fn check(&self, found: DurableWatermark, log: &Path) -> Result<(), StoreError> {
        let lost = if found.next < self.current.next {
            let end = found
                .next
                .checked_sub(1)
                .map_or_else(|| "it is empty".into(), |last| format!("it ends at {last}"));
            format!(
                "it had entries up to {}, and {end}",
                self.current.next.saturating_sub(1)
            )
        } else if found
            .vote
            .partial_cmp(&self.current.vote)
            .is_none_or(Ordering::is_lt)
        {
            let format_vote =
                |vote: Option<Vote>| vote.map_or_else(|| "none".into(), |vote| vote.to_string());
            format!(
                "its vote was {}, and is {}",
                format_vote(self.current.vote),
                format_vote(found.vote)
            )
        } else {
            return Ok(());
        };
        Err(StoreError::Lost {
            path: log.to_owned(),
            lost,
            mark: self.path.clone(),
        })
    }

    /// Updates the watermark after a flush.
    pub(super) fn set(&mut self, watermark: DurableWatermark) -> io::Result<()> {
        if watermark == self.current {
            return Ok(());
        }
        self.file.write_all_at(&block(watermark)?, 0)?;
        self.current = watermark;
        Ok(())
    }

    /// Durably lowers the watermark before the log is truncated at `next`.
    pub(super) fn lower(&mut self, next: u64) -> io::Result<()> {
        if next < self.current.next {
            self.set(DurableWatermark {
                next,
                ..self.current
            })?;
            self.file.sync_data()?;
        }
        Ok(())
    }

    /// The current watermark.
    pub(super) fn current(&self) -> DurableWatermark {
        self.current
    }
}

/// The contents of the file: length of the record, record, zeros.
fn block(watermark: DurableWatermark) -> io::Result<[u8; SIZE]> {
    let record = codec::encode(&watermark);
    let mut block = [0; SIZE];
    block[0] = u8::try_from(record.len()).map_err(io::Error::other)?;
    let payload = block
        .get_mut(1..=record.len())
        .ok_or_else(|| io::Error::other("the record is too long"))?;
    payload.copy_from_slice(&record);
    Ok(block)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watermark_is_enforced_and_corruption_is_reported() {
        let tmp = tempfile::tempdir().unwrap();
        let watermark = |next, term| DurableWatermark {
            next,
            vote: Some(Vote::new(term, u64::MAX)),
        };
        let mut mark = WatermarkFile::open(tmp.path()).unwrap();
        mark.check(DurableWatermark::default(), tmp.path()).unwrap();
        mark.set(watermark(u64::MAX, u64::MAX)).unwrap();
        mark.set(watermark(10, 3)).unwrap();
        drop(mark);
        let mut mark = WatermarkFile::open(tmp.path()).unwrap();
        mark.check(watermark(10, 3), tmp.path()).unwrap();
        mark.check(watermark(11, 4), tmp.path()).unwrap();
        for less in [
            watermark(9, 3),
            watermark(10, 2),
            watermark(0, 3),
            DurableWatermark {
                next: 10,
                vote: None,
            },
        ] {
            mark.check(less, tmp.path())
                .expect_err("below the watermark");
        }
        mark.lower(5).unwrap();
        mark.check(watermark(5, 3), tmp.path()).unwrap();
        mark.lower(8).unwrap();
        assert_eq!(
            mark.current(),
            watermark(5, 3),
            "lower() never raises the watermark"
        );

        let path = tmp.path().join(NAME);
        let good = std::fs::read(&path).unwrap();
        for at in 0..good.len() {
            let mut bad = good.clone();
            bad[at] ^= 0x40;
            std::fs::write(&path, &bad).unwrap();
            // Bytes after the record do not matter.
            if at <= usize::from(good[0]) {
                let error = WatermarkFile::open(tmp.path())
                    .err()
                    .expect("rejected")
                    .to_string();
                assert!(
                    error.contains("MARK") && error.contains("remove"),
                    "byte {at}: {error}"
                );
            }
        }
        std::fs::write(&path, []).unwrap();
        WatermarkFile::open(tmp.path())
            .err()
            .expect("an empty file is invalid");
    }
}
