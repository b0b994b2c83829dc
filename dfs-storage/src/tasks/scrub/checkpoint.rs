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
    /// Estimates the completed fraction, 0 to 1, on a volume with `stored_chunks` chunks. The
    /// cursor's position in the id space is no measure, because ids are clustered.
    #[must_use]
    pub fn done_fraction(&self, stored_chunks: u64) -> f64 {
        self.chunks as f64 / stored_chunks.max(self.chunks).max(1) as f64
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
            cursor: Some(ChunkId([0x80; ChunkId::LEN])),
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
