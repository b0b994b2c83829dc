//! The scrub checkpoint: the file `SCRUB` in a data directory.
//!
//! The file is replaced atomically. If it is missing or invalid, the pass restarts. Nothing else is
//! lost, because corrupt replicas are reported when they are found.

use std::{fs, io, path::Path};

use dfs_process::data_dir::AsText;
use dfs_types::{ChunkId, disk_report::ScrubPass};
use serde::{Deserialize, Serialize};

use crate::volume;

const FILE: &str = "SCRUB";

/// Scrub state that survives a restart.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ScrubCheckpoint {
    /// Whether an administrator has paused the scrub.
    pub paused: bool,
    /// Start of the next pass, in nanoseconds since the Unix epoch.
    pub next_ns: i64,
    /// The pass in progress.
    pub pass: Option<PassProgress>,
    /// The last complete pass.
    pub last: Option<ScrubPass>,
    /// Sequence number of the last applied command, or 0.
    pub last_command: u64,
    /// Sequence number of the last start command, or 0.
    pub last_start_command: u64,
}

/// A pass in progress.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct PassProgress {
    /// Start time, in nanoseconds since the Unix epoch.
    pub started_ns: i64,
    /// The last chunk verified; `None` before the first one.
    pub cursor: Option<AsText<ChunkId>>,
    /// Chunks verified.
    pub chunks: u64,
    /// Bytes verified.
    pub bytes: u64,
    /// Corrupt replicas found.
    pub bad: u64,
}

impl PassProgress {
    /// Returns the last chunk verified.
    pub(super) fn last_chunk(&self) -> Option<ChunkId> {
        self.cursor.map(|cursor| cursor.0)
    }

    /// Estimates the completed fraction, 0 to 1, on a volume with `stored_chunks` chunks. The
    /// position of the cursor in the range of all ids would be a poor estimate, because chunk ids
    /// are not evenly distributed.
    #[must_use]
    pub fn done_fraction(&self, stored_chunks: u64) -> f64 {
        self.chunks as f64 / stored_chunks.max(self.chunks).max(1) as f64
    }
}

impl ScrubCheckpoint {
    /// Reads the checkpoint from a data directory; `None` if it is missing or invalid.
    #[must_use]
    pub fn load(dir: &Path) -> Option<Self> {
        let path = dir.join(FILE);
        let text = match fs::read_to_string(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return None,
            Err(error) => {
                tracing::warn!(path = %path.display(), %error, "cannot read the scrub checkpoint; restarting the pass");
                return None;
            }
        };
        let parsed = toml::from_str(&text).ok();
        if parsed.is_none() {
            tracing::warn!(path = %path.display(), "the scrub checkpoint is invalid; restarting the pass");
        }
        parsed
    }

    /// Durably writes the checkpoint to a data directory.
    ///
    /// # Errors
    /// An I/O error. The old checkpoint remains.
    pub fn save(&self, dir: &Path) -> io::Result<()> {
        let text = toml::to_string(self).map_err(io::Error::other)?;
        volume::dir::write_file(dir, FILE, text.as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trips_and_ignores_invalid_files() {
        let tmp = tempfile::tempdir().expect("tmp");
        assert_eq!(ScrubCheckpoint::load(tmp.path()), None);
        let pass = PassProgress {
            started_ns: 5,
            cursor: Some(AsText(ChunkId([0x80; ChunkId::LEN]))),
            chunks: 1,
            bytes: 2,
            bad: 3,
        };
        let last = ScrubPass {
            started_ns: 1,
            ended_ns: 2,
            chunks: 3,
            bytes: 4,
            bad: 5,
        };
        let full = ScrubCheckpoint {
            paused: true,
            next_ns: 9,
            pass: Some(pass),
            last: Some(last),
            last_command: 8,
            last_start_command: 7,
        };
        for checkpoint in [ScrubCheckpoint::default(), full] {
            checkpoint.save(tmp.path()).expect("saved");
            assert_eq!(ScrubCheckpoint::load(tmp.path()), Some(checkpoint));
        }

        for text in ["", "\u{0}", "paused = 7\n"] {
            fs::write(tmp.path().join(FILE), text).expect("write");
            assert_eq!(ScrubCheckpoint::load(tmp.path()), None, "{text:?}");
        }
    }

    #[test]
    fn progress_is_the_verified_share_of_the_stored_chunks() {
        let percent = |chunks, stored_chunks| {
            let pass = PassProgress {
                chunks,
                ..PassProgress::default()
            };
            (pass.done_fraction(stored_chunks) * 100.0).round() as u32
        };
        assert_eq!(percent(0, 0), 0);
        assert_eq!(percent(5, 20), 25);
        assert_eq!(percent(5, 2), 100, "verified chunks were deleted");
    }
}
