//! The scrub checkpoint: the file `SCRUB` in a data directory.
//!
//! The file is replaced atomically. If it is missing or invalid, the pass restarts. Nothing else is
//! lost, because corrupt replicas are reported when they are found.

use std::{fs, io, path::Path};

use dfs_common::{ChunkId, disk_report::ScrubPass};
use serde::{Deserialize, Serialize};

use crate::volume;

const FILE: &str = "SCRUB";
const FORMAT: u32 = 1;

/// Scrub state that survives a restart.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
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
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct PassProgress {
    /// Start time, in nanoseconds since the Unix epoch.
    pub started_ns: i64,
    /// The last chunk verified; `None` before the first one.
    pub cursor: Option<ChunkId>,
    /// Chunks verified.
    pub chunks: u64,
    /// Bytes verified.
    pub bytes: u64,
    /// Corrupt replicas found.
    pub bad: u64,
}

impl PassProgress {
    /// Returns the completed fraction, 0 to 1. Ids are hashes, so this is the cursor's position in
    /// the id space.
    #[must_use]
    pub fn done_fraction(&self) -> f64 {
        let head = self.cursor.map_or(0, |id| {
            u64::from_be_bytes(*id.0.first_chunk().expect("an id has 32 bytes"))
        });
        head as f64 / u64::MAX as f64
    }
}

#[derive(Serialize, Deserialize)]
struct CheckpointFile {
    format: u32,
    paused: bool,
    next_ns: i64,
    last_command: u64,
    last_start_command: u64,
    pass: Option<PassTable>,
    last: Option<LastTable>,
}

#[derive(Serialize, Deserialize)]
struct PassTable {
    started_ns: i64,
    cursor: Option<String>,
    chunks: u64,
    bytes: u64,
    bad: u64,
}

#[derive(Serialize, Deserialize)]
struct LastTable {
    started_ns: i64,
    ended_ns: i64,
    chunks: u64,
    bytes: u64,
    bad: u64,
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
        let parsed = Self::parse(&text);
        if parsed.is_none() {
            tracing::warn!(path = %path.display(), "the scrub checkpoint is invalid; restarting the pass");
        }
        parsed
    }

    fn parse(text: &str) -> Option<Self> {
        let file: CheckpointFile = toml::from_str(text)
            .ok()
            .filter(|file: &CheckpointFile| file.format == FORMAT)?;
        let pass = match file.pass {
            None => None,
            Some(PassTable {
                started_ns,
                cursor,
                chunks,
                bytes,
                bad,
            }) => {
                let cursor = cursor.map(|text| text.parse()).transpose().ok()?;
                Some(PassProgress {
                    started_ns,
                    cursor,
                    chunks,
                    bytes,
                    bad,
                })
            }
        };
        let last = file.last.map(
            |LastTable {
                 started_ns,
                 ended_ns,
                 chunks,
                 bytes,
                 bad,
             }| ScrubPass {
                started_ns,
                ended_ns,
                chunks,
                bytes,
                bad,
            },
        );
        let CheckpointFile {
            paused,
            next_ns,
            last_command,
            last_start_command,
            ..
        } = file;
        Some(Self {
            paused,
            next_ns,
            pass,
            last,
            last_command,
            last_start_command,
        })
    }

    /// Durably writes the checkpoint to a data directory.
    ///
    /// # Errors
    /// An I/O error. The old checkpoint remains.
    pub fn save(&self, dir: &Path) -> io::Result<()> {
        let pass = self.pass.map(
            |PassProgress {
                 started_ns,
                 cursor,
                 chunks,
                 bytes,
                 bad,
             }| PassTable {
                started_ns,
                cursor: cursor.map(|id| id.to_string()),
                chunks,
                bytes,
                bad,
            },
        );
        let last = self.last.map(
            |ScrubPass {
                 started_ns,
                 ended_ns,
                 chunks,
                 bytes,
                 bad,
             }| LastTable {
                started_ns,
                ended_ns,
                chunks,
                bytes,
                bad,
            },
        );
        let Self {
            paused,
            next_ns,
            last_command,
            last_start_command,
            ..
        } = *self;
        let file = CheckpointFile {
            format: FORMAT,
            paused,
            next_ns,
            last_command,
            last_start_command,
            pass,
            last,
        };
        let text = toml::to_string(&file).map_err(io::Error::other)?;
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
            cursor: Some(ChunkId([0x80; 32])),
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

        for text in [
            "",
            "format = 2\npaused = false\nnext_ns = 0\nlast_command = 0\nlast_start_command = 0\n",
            "\u{0}",
            "format = 1\npaused = 7\n",
        ] {
            fs::write(tmp.path().join(FILE), text).expect("write");
            assert_eq!(ScrubCheckpoint::load(tmp.path()), None, "{text:?}");
        }
    }

    #[test]
    fn progress_is_the_position_in_the_id_space() {
        let done = |head: u8| {
            PassProgress {
                cursor: Some(ChunkId([head; 32])),
                ..PassProgress::default()
            }
            .done_fraction()
        };
        assert!(
            PassProgress::default().done_fraction() == 0.0
                && (done(0x80) - 0.5).abs() < 0.01
                && (done(0xff) - 1.0).abs() < 0.01
        );
    }
}
