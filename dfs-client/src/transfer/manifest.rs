//! The manifest of an upload: a file with one JSON document per line. The first line describes the upload, each other
//! one a stored chunk.
//!
//! A line is appended and synced after each stored chunk, so that a crash loses at most the chunks in flight. An
//! incomplete last line is ignored. Rejected: one JSON document that is rewritten after each chunk, since for a large
//! file this writes more than the file itself.
//!
//! Only a resumption needs the manifest. So an upload goes on if the manifest cannot be written: it may be what frees a
//! full disk.

use std::{
    collections::HashMap,
    fs::{self, File, OpenOptions},
    io::{self, BufRead as _, BufReader, Read as _, Write as _},
    path::{Path, PathBuf},
};

use dfs_common::{ChunkId, ChunkRef, ErrorCode, FileId, NodeId, checksum};
use serde::{Deserialize, Serialize};

use super::local;
use crate::Error;

/// Version of the format. A manifest of another version is not resumed.
const FORMAT_VERSION: u32 = 1;
/// Largest part of a manifest that is read, bytes: twice what the largest file needs. Chunks listed after it are sent
/// again.
const MANIFEST_BYTES_MAX: u64 = 1 << 30;

/// Source and target of the upload.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Head {
    pub(super) version: u32,
    /// Path of the local file. It may contain any bytes, so the manifest stores an escaped copy.
    #[serde(skip)]
    pub(super) local: PathBuf,
    #[serde(rename = "local")]
    local_text: String,
    pub(super) size: u64,
    pub(super) mtime_ns: i64,
    /// Inode number of the local file.
    pub(super) inode: u64,
    /// Path from the root of the cluster, with bytes escaped that are not ASCII.
    pub(super) remote: String,
    pub(super) cluster_id: String,
    pub(super) chunk_size: u32,
}

/// A stored chunk. Ids are hexadecimal, so that people can read them.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Line {
    index: u64,
    file_id: String,
    chunk_id: String,
    length: u32,
    sha256: String,
    replicas: Vec<u32>,
}

/// An open manifest.
#[derive(Debug)]
pub(super) struct Manifest {
    path: PathBuf,
    /// `None` once it could not be written.
    file: Option<File>,
}

impl Head {
    /// Signs that the local file has changed since `self` was written.
    fn changes(&self, now: &Self) -> Vec<String> {
        let mut changes = Vec::new();
        if self.size != now.size {
            changes.push(format!("{} bytes, were {}", now.size, self.size));
        }
        if self.mtime_ns != now.mtime_ns {
            changes.push("another modification time".to_owned());
        }
        if self.inode != now.inode {
            changes.push("another inode".to_owned());
        }
        changes
    }

    /// Describes the upload of `local` to `remote`.
    ///
    /// # Errors
    /// The local file cannot be examined.
    pub(super) fn new(
        local_path: &Path,
        remote: &[u8],
        cluster_id: String,
        chunk_size: u32,
    ) -> Result<(Self, fs::Metadata), Error> {
        use std::os::unix::{ffi::OsStrExt as _, fs::MetadataExt as _};
        let full = fs::canonicalize(local_path).map_err(|e| local("reading", local_path, &e))?;
        let meta = fs::metadata(&full).map_err(|e| local("reading", &full, &e))?;
        let head = Self {
            version: FORMAT_VERSION,
            local_text: full.as_os_str().as_bytes().escape_ascii().to_string(),
            local: full,
            size: meta.len(),
            mtime_ns: meta
                .mtime()
                .saturating_mul(1_000_000_000)
                .saturating_add(meta.mtime_nsec()),
            inode: meta.ino(),
            remote: remote.escape_ascii().to_string(),
            cluster_id,
            chunk_size,
        };
        Ok((head, meta))
    }
}

/// Path of the manifest for an upload of `local` to `remote`, in the directory `dir`.
#[must_use]
pub fn path(dir: &Path, local: &Path, remote: &[u8]) -> PathBuf {
    use std::os::unix::ffi::OsStrExt as _;
    let mut key = local.as_os_str().as_bytes().to_vec();
    key.push(0);
    key.extend_from_slice(remote);
    let hash: String = checksum::sha256(&key)[..12]
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect();
    dir.join(format!("upload-{hash}.json"))
}

/// Whether the manifest at `path` lists a stored chunk, so that its upload can be resumed.
#[must_use]
pub fn lists_chunks(path: &Path) -> bool {
    File::open(path).is_ok_and(|file| {
        BufReader::new(file)
            .lines()
            .nth(1)
            .is_some_and(|line| line.is_ok())
    })
}

impl Manifest {
    /// Opens the manifest at `path` for the upload that `head` describes. With `resume` it also returns the chunks that
    /// an earlier run has stored, otherwise the upload starts from the beginning.
    ///
    /// # Errors
    /// `WrongCluster` if the earlier run was an upload to another cluster, where it can still be resumed; the manifest
    /// of the earlier run cannot be read.
    pub(super) fn open(path: &Path, head: &Head, resume: bool) -> Result<(Self, Earlier), Error> {
        let earlier = if resume {
            read(path, head)?
        } else {
            Earlier::default()
        };
        let Earlier { stored, owners, .. } = &earlier;
        let write = || -> io::Result<File> {
            if let Some(dir) = path.parent() {
                dfs_common::durable::create_dir_all(dir)?;
            }
            let mut text = serde_json::to_vec(head)?;
            text.push(b'\n');
            for (index, chunk) in stored {
                append(&mut text, *index, owners[&chunk.id], chunk)?;
            }
            dfs_common::durable::write_file(path, &text)?;
            OpenOptions::new().append(true).open(path)
        };
        let file = write().map_err(|error| give_up(path, &error)).ok();
        Ok((
            Self {
                path: path.to_owned(),
                file,
            },
            earlier,
        ))
    }

    /// Adds a stored chunk durably, if the manifest can be written.
    pub(super) fn add(&mut self, index: u64, file_id: FileId, chunk: &ChunkRef) {
        let Some(file) = &mut self.file else { return };
        let mut write = || {
            let mut text = Vec::new();
            append(&mut text, index, file_id, chunk)?;
            file.write_all(&text)?;
            file.sync_data()
        };
        if let Err(error) = write() {
            give_up(&self.path, &error);
            // The last line may be incomplete, so no other one may follow it.
            self.file = None;
        }
    }

    /// Removes the manifest of a completed upload.
    ///
    /// # Errors
    /// The file cannot be removed.
    pub(super) fn remove(self) -> Result<(), Error> {
        match fs::remove_file(&self.path) {
            // Another upload of the same file to the same name has finished first.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            // The user has been warned about it.
            Err(_) if self.file.is_none() => Ok(()),
            removed => removed.map_err(|e| local("removing the manifest", &self.path, &e)),
        }
    }
}

fn give_up(path: &Path, error: &io::Error) {
    let path = path.display();
    tracing::warn!(%path, %error, "cannot write the manifest: if this upload is interrupted, --resume sends again what is stored from now on");
}

fn append(text: &mut Vec<u8>, index: u64, file_id: FileId, chunk: &ChunkRef) -> io::Result<()> {
    let line = Line {
        index,
        file_id: file_id.to_string(),
        chunk_id: chunk.id.to_string(),
        length: chunk.length,
        sha256: ChunkId(chunk.sha256).to_string(),
        replicas: chunk.replicas.iter().map(|node| node.0).collect(),
    };
    serde_json::to_writer(&mut *text, &line)?;
    text.push(b'\n');
    Ok(())
}

/// State of an earlier, interrupted run.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Earlier {
    /// Chunks by index. The caller has to check whether they still exist, and whether the file still has the same
    /// bytes.
    pub(super) stored: Vec<(u64, ChunkRef)>,
    /// The pending versions for which these chunks were written. Their uploads may still be running.
    pub(super) owners: HashMap<ChunkId, FileId>,
    /// A message for the user about resuming.
    pub(super) remark: Option<String>,
}

impl Earlier {
    fn none(remark: String) -> Self {
        Self {
            remark: Some(remark),
            ..Self::default()
        }
    }
}

/// Reads the state of an earlier run. If a part is unreadable, its chunks count as not stored, and the remark says so.
fn read(path: &Path, head: &Head) -> Result<Earlier, Error> {
    let shown = path.display();
    let anew = |why: String| Ok(Earlier::none(format!("{why}; everything is sent")));
    let file = match File::open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return anew(format!(
                "no interrupted upload of {} to this name is known ({shown})",
                head.local.display()
            ));
        }
        Err(error) => return Err(local("reading the manifest", path, &error)),
    };
    let mut lines = BufReader::new(file.take(MANIFEST_BYTES_MAX)).lines();
    let first = match lines.next() {
        Some(Ok(first)) => first,
        Some(Err(error)) => return anew(format!("the manifest {shown} cannot be read ({error})")),
        None => return anew(format!("the manifest {shown} is empty")),
    };
    let before: Head = match serde_json::from_str(&first) {
        Ok(before) => before,
        Err(error) => return anew(format!("the manifest {shown} is damaged ({error})")),
    };
    if before.version != FORMAT_VERSION {
        return anew(format!(
            "the manifest {shown} has version {}, known is {FORMAT_VERSION}",
            before.version
        ));
    }
    if before.cluster_id != head.cluster_id {
        let message = format!(
            "the manifest {shown} is of an upload to cluster {}, this is cluster {}: resume it there, or upload without resuming",
            before.cluster_id, head.cluster_id
        );
        return Err(Error::new(ErrorCode::WrongCluster, message));
    }
    if before.chunk_size != head.chunk_size
        || (&before.local_text, &before.remote) != (&head.local_text, &head.remote)
    {
        return anew(format!(
            "the manifest {shown} is of an upload of another file or chunk size"
        ));
    }
    let mut stored = Vec::new();
    let mut owners = HashMap::new();
    for (index, chunk, owner) in lines.map_while(|line| parse(&line.ok()?, head)) {
        owners.insert(chunk.id, owner);
        stored.push((index, chunk));
    }
    let changes = before.changes(head);
    let remark = (!changes.is_empty()).then(|| {
        let name = head.local.display();
        format!(
            "{name} changed since the interrupted upload ({}): only chunks with the same bytes are kept",
            changes.join(", ")
        )
    });
    Ok(Earlier {
        stored,
        owners,
        remark,
    })
}

fn parse(line: &str, head: &Head) -> Option<(u64, ChunkRef, FileId)> {
    let line: Line = serde_json::from_str(line).ok()?;
    let start = line.index.checked_mul(head.chunk_size.into())?;
    let expected = head.size.checked_sub(start)?.min(head.chunk_size.into());
    let chunk = ChunkRef {
        id: line.chunk_id.parse().ok()?,
        length: line.length,
        sha256: line.sha256.parse::<ChunkId>().ok()?.0,
        replicas: line.replicas.into_iter().map(NodeId).collect(),
    };
    (u64::from(line.length) == expected).then_some((line.index, chunk, line.file_id.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chunk(n: u8, length: u32) -> ChunkRef {
        ChunkRef {
            id: ChunkId([n; 32]),
            length,
            sha256: [n; 32],
            replicas: [NodeId(1), NodeId(7)].into_iter().collect(),
        }
    }

    fn setup() -> (tempfile::TempDir, PathBuf, Head) {
        let dir = tempfile::tempdir().expect("tmp");
        let source = dir.path().join("f");
        fs::write(&source, vec![0; 250]).expect("write");
        let (head, _) = Head::new(&source, b"a b\xff", "c".into(), 100).expect("exists");
        let path = path(&dir.path().join("m"), &source, b"a b\xff");
        (dir, path, head)
    }

    #[test]
    fn a_local_name_need_not_be_text() {
        use std::os::unix::ffi::OsStrExt as _;
        let dir = tempfile::tempdir().expect("tmp");
        let source = dir.path().join(std::ffi::OsStr::from_bytes(b"caf\xe9"));
        fs::write(&source, vec![0; 250]).expect("write");
        let (head, _) = Head::new(&source, b"a", "c".into(), 100).expect("exists");
        let path = path(&dir.path().join("m"), &source, b"a");
        let (mut manifest, _) = Manifest::open(&path, &head, false).expect("opens");
        manifest.add(0, FileId([1; 16]), &chunk(1, 100));
        let (manifest, earlier) = Manifest::open(&path, &head, true).expect("opens");
        assert_eq!(
            (earlier.stored, earlier.remark),
            (vec![(0, chunk(1, 100))], None)
        );
        fs::remove_file(&path).expect("another upload is done first");
        manifest.remove().expect("removed already");
    }

    #[test]
    fn a_torn_line_costs_one_chunk() {
        let (_dir, path, head) = setup();
        let (mut manifest, before) = Manifest::open(&path, &head, true).expect("opens");
        assert!(!lists_chunks(&path));
        assert!(
            before.stored.is_empty()
                && before
                    .remark
                    .is_some_and(|remark| remark.contains("no interrupted upload"))
        );
        manifest.add(0, FileId([1; 16]), &chunk(1, 100));
        manifest.add(2, FileId([1; 16]), &chunk(2, 50));
        manifest.add(1, FileId([1; 16]), &chunk(3, 100));
        assert!(lists_chunks(&path));
        let text = fs::read(&path).expect("read");
        fs::write(&path, &text[..text.len() - 9]).expect("write");
        let (manifest, earlier) = Manifest::open(&path, &head, true).expect("opens");
        assert_eq!(
            (earlier.stored, earlier.remark),
            (vec![(0, chunk(1, 100)), (2, chunk(2, 50))], None)
        );
        let (_, earlier) = Manifest::open(&path, &head, true).expect("opens");
        assert_eq!(earlier.stored.len(), 2, "rewritten whole");
        assert_eq!(
            earlier.owners,
            [1, 2].map(|n| (ChunkId([n; 32]), FileId([1; 16]))).into(),
            "with their owners"
        );
        manifest.remove().expect("removes");
    }

    #[test]
    fn a_full_disk_ends_the_manifest_and_nothing_else() {
        let (_dir, path, head) = setup();
        let (mut manifest, _) = Manifest::open(&path, &head, false).expect("opens");
        manifest.add(0, FileId([1; 16]), &chunk(1, 100));
        let file = manifest.file.replace(
            OpenOptions::new()
                .write(true)
                .open("/dev/full")
                .expect("exists"),
        );
        manifest.add(1, FileId([1; 16]), &chunk(2, 100));
        assert!(manifest.file.is_none() && file.is_some());
        manifest.add(2, FileId([1; 16]), &chunk(3, 50));
        let (_, earlier) = Manifest::open(&path, &head, true).expect("opens");
        assert_eq!(earlier.stored, [(0, chunk(1, 100))]);
    }

    #[test]
    fn a_changed_file_is_named() {
        let (_dir, path, head) = setup();
        let (mut manifest, _) = Manifest::open(&path, &head, false).expect("opens");
        manifest.add(0, FileId([1; 16]), &chunk(1, 100));
        manifest.add(1, FileId([1; 16]), &chunk(1, 99));
        let changed = Head {
            mtime_ns: head.mtime_ns + 1,
            inode: 7,
            size: 260,
            ..head.clone()
        };
        let (_, earlier) = Manifest::open(&path, &changed, true).expect("opens");
        assert_eq!(
            earlier.stored,
            [(0, chunk(1, 100))],
            "a chunk of a length that its slot cannot have ends the list"
        );
        let remark = earlier.remark.expect("it is told");
        for word in ["260 bytes, were 250", "modification time", "another inode"] {
            assert!(remark.contains(word), "{remark}");
        }
    }

    #[test]
    fn another_cluster_is_refused_and_its_manifest_kept() {
        let (_dir, path, head) = setup();
        let (mut manifest, _) = Manifest::open(&path, &head, false).expect("opens");
        manifest.add(0, FileId([1; 16]), &chunk(1, 100));
        let elsewhere = Head {
            cluster_id: "d".into(),
            ..head.clone()
        };
        let error = Manifest::open(&path, &elsewhere, true).expect_err("another cluster");
        assert_eq!(error.code, ErrorCode::WrongCluster);
        assert!(
            error.message.contains("to cluster c, this is cluster d"),
            "{error}"
        );
        assert_eq!(
            Manifest::open(&path, &head, true)
                .expect("opens")
                .1
                .stored
                .len(),
            1
        );
    }

    #[test]
    fn a_damaged_manifest_is_named_and_not_believed() {
        let (_dir, path, head) = setup();
        for (text, word) in [
            (&b""[..], "is empty"),
            (b"{\"version\":1,\"loc", "is damaged"),
            (b"\xff\xfe\n", "cannot be read"),
            (b"[]\n", "is damaged"),
        ] {
            fs::create_dir_all(path.parent().expect("a directory")).expect("made");
            fs::write(&path, text).expect("write");
            let (_, earlier) = Manifest::open(&path, &head, true).expect("opens");
            assert!(earlier.stored.is_empty());
            let remark = earlier.remark.expect("it is told");
            assert!(
                remark.contains(word) && remark.contains("everything is sent"),
                "{remark}"
            );
        }
        drop(
            Manifest::open(
                &path,
                &Head {
                    version: 9,
                    ..head.clone()
                },
                false,
            )
            .expect("opens"),
        );
        let (_, earlier) = Manifest::open(&path, &head, true).expect("opens");
        assert!(
            earlier
                .remark
                .is_some_and(|remark| remark.contains("version 9"))
        );
    }
}
