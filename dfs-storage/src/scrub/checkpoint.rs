//! The progress of a disk's scrub: the file `SCRUB` in its data directory.
//!
//! The file is replaced as a whole, so it has either the old or the new content. If it is lost or invalid, the pass
//! starts over. Nothing else is lost: bad copies were reported when they were found.

use std::{fs, io, path::Path};

use dfs_common::{ChunkId, disk::ScrubPass};
use serde::{Deserialize, Serialize};

use crate::data_dir;

const FILE: &str = "SCRUB";
const FORMAT: u32 = 1;

/// State that survives a restart.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Checkpoint {
    /// Whether an administrator has paused the scrub.
    pub paused: bool,
    /// When the next pass begins, nanoseconds since the Unix epoch.
    pub next_ns: i64,
    /// The pass in progress.
    pub pass: Option<Pass>,
    /// The last complete pass.
    pub last: Option<ScrubPass>,
    /// Number of the last order that was carried out; 0 for none.
    pub ordered: u64,
    /// Number of the last order to start a pass; 0 for none.
    pub started: u64,
}

/// A pass in progress.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Pass {
    /// When it began.
    pub started_ns: i64,
    /// The last chunk that was checked; `None` before the first one.
    pub cursor: Option<ChunkId>,
    /// Chunks verified.
    pub chunks: u64,
    /// Their bytes.
    pub bytes: u64,
    /// Bad copies found.
    pub bad: u64,
}

impl Pass {
    /// The fraction that is done, 0 to 1. Ids are hashes, so their position in the id range tells.
    #[must_use]
    pub fn done(&self) -> f64 {
        let head = self.cursor.map_or(0, |id| {
            u64::from_be_bytes(*id.0.first_chunk().expect("an id has 32 bytes"))
        });
        head as f64 / u64::MAX as f64
    }
}

#[derive(Serialize, Deserialize)]
struct File {
    format: u32,
    paused: bool,
    next_ns: i64,
    #[serde(default)]
    ordered: u64,
    #[serde(default)]
    started: u64,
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

impl Checkpoint {
    /// Reads the checkpoint from a data directory; `None` if it is missing or invalid.
    #[must_use]
    pub fn load(dir: &Path) -> Option<Self> {
        let path = dir.join(FILE);
        let text = match fs::read_to_string(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return None,
            Err(error) => {
                tracing::warn!(path = %path.display(), %error, "cannot read the scrub's checkpoint; starting from the beginning");
                return None;
            }
        };
        let parsed = Self::parse(&text);
        if parsed.is_none() {
            tracing::warn!(path = %path.display(), "the scrub's checkpoint is invalid; starting from the beginning");
        }
        parsed
    }

    fn parse(text: &str) -> Option<Self> {
        let file: File = toml::from_str(text)
            .ok()
            .filter(|file: &File| file.format == FORMAT)?;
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
                Some(Pass {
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
        let File {
            paused,
            next_ns,
            ordered,
            started,
            ..
        } = file;
        Some(Self {
            paused,
            next_ns,
            pass,
            last,
            ordered,
            started,
        })
    }

    /// Writes the checkpoint to a data directory, durably.
    ///
    /// # Errors
    /// The disk failed. The old checkpoint is still there then.
    pub fn save(&self, dir: &Path) -> io::Result<()> {
        let pass = self.pass.map(
            |Pass {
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
            ordered,
            started,
            ..
        } = *self;
        let file = File {
            format: FORMAT,
            paused,
            next_ns,
            ordered,
            started,
            pass,
            last,
        };
        let text = toml::to_string(&file).map_err(io::Error::other)?;
        data_dir::write_file(dir, FILE, text.as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_survives_and_nonsense_is_as_good_as_nothing() {
        let tmp = tempfile::tempdir().expect("tmp");
        assert_eq!(Checkpoint::load(tmp.path()), None);
        let pass = Pass {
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
        let full = Checkpoint {
            paused: true,
            next_ns: 9,
            pass: Some(pass),
            last: Some(last),
            ordered: 8,
            started: 7,
        };
        for checkpoint in [Checkpoint::default(), full] {
            checkpoint.save(tmp.path()).expect("saved");
            assert_eq!(Checkpoint::load(tmp.path()), Some(checkpoint));
        }
        fs::write(
            tmp.path().join(FILE),
            "format = 1\npaused = false\nnext_ns = 0\n",
        )
        .expect("write");
        assert_eq!(
            Checkpoint::load(tmp.path()),
            Some(Checkpoint::default()),
            "before orders were saved"
        );
        for text in [
            "",
            "format = 2\npaused = false\nnext_ns = 0\n",
            "\u{0}",
            "format = 1\npaused = 7\n",
        ] {
            fs::write(tmp.path().join(FILE), text).expect("write");
            assert_eq!(Checkpoint::load(tmp.path()), None, "{text:?}");
        }
    }

    #[test]
    fn the_part_done_is_the_place_among_the_ids() {
        let done = |head: u8| {
            Pass {
                cursor: Some(ChunkId([head; 32])),
                ..Pass::default()
            }
            .done()
        };
        assert!(
            Pass::default().done() == 0.0
                && (done(0x80) - 0.5).abs() < 0.01
                && (done(0xff) - 1.0).abs() < 0.01
        );
    }
}
