//! The manifest of a resumable upload, in JSON Lines format. The first line describes the upload,
//! and each further line one stored chunk.
//!
//! A line is appended and synced after each chunk, so a crash loses at most the chunks in flight. A
//! torn last line is ignored. (Rewriting a single JSON document after each chunk would write more
//! than the uploaded file itself.)
//!
//! The manifest is only needed to resume, so an upload continues if it cannot be written: the
//! upload may be what frees a full disk.

use std::{
    collections::HashMap,
    fs::{self, File, OpenOptions},
    io::{self, BufRead as _, BufReader, Read as _, Write as _},
    path::{Path, PathBuf},
};

use dfs_common::{ChunkId, ChunkRef, FileId, NodeId, checksum};
use serde::{Deserialize, Serialize};

use super::local_io_error;
use crate::{Error, TransferError};

/// Version of the format. A manifest of another version is not resumed.
const FORMAT_VERSION: u32 = 1;
/// Maximum number of bytes read from a manifest: twice what the largest file needs. Chunks listed
/// beyond it are uploaded again.
const MANIFEST_BYTES_MAX: u64 = 1 << 30;

/// Source and target of the upload.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct ManifestHeader {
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
    /// Path in the cluster, with non-ASCII bytes escaped.
    pub(super) remote: String,
    pub(super) cluster_id: String,
    pub(super) chunk_size: u32,
}

/// A stored chunk. Ids are hexadecimal for readability.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct ManifestEntry {
    index: u64,
    file_id: String,
    chunk_id: String,
    length: u32,
    sha256: String,
    replicas: Vec<u32>,
}

/// An open manifest.
#[derive(Debug)]
pub(super) struct UploadManifest {
    path: PathBuf,
    /// `None` after a write error.
    file: Option<File>,
}

impl ManifestHeader {
    /// Describes how the local file has changed since `self` was written.
    fn changes(&self, current: &Self) -> Vec<String> {
        let mut changes = Vec::new();
        if self.size != current.size {
            changes.push(format!("size {} bytes, was {}", current.size, self.size));
        }
        if self.mtime_ns != current.mtime_ns {
            changes.push("different modification time".to_owned());
        }
        if self.inode != current.inode {
            changes.push("different inode".to_owned());
        }
        changes
    }

    /// Describes the upload of `local_path` to `remote`.
    ///
    /// # Errors
    /// The local file's metadata cannot be read.
    pub(super) fn new(
        local_path: &Path,
        remote: &[u8],
        cluster_id: String,
        chunk_size: u32,
    ) -> Result<(Self, fs::Metadata), Error> {
        use std::os::unix::{ffi::OsStrExt as _, fs::MetadataExt as _};
        let canonical_path =
            fs::canonicalize(local_path).map_err(|e| local_io_error("read", local_path, e))?;
        let meta = fs::metadata(&canonical_path)
            .map_err(|e| local_io_error("read", &canonical_path, e))?;
        let header = Self {
            version: FORMAT_VERSION,
            local_text: canonical_path
                .as_os_str()
                .as_bytes()
                .escape_ascii()
                .to_string(),
            local: canonical_path,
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
        Ok((header, meta))
    }
}

/// Path of the manifest for an upload of `local` to `remote`, in the directory `dir`.
#[must_use]
pub fn path(dir: &Path, local: &Path, remote: &[u8]) -> PathBuf {
    use std::os::unix::ffi::OsStrExt as _;
    let mut key = local.as_os_str().as_bytes().to_vec();
    key.push(0);
    key.extend_from_slice(remote);
    let hash = hex::encode(&checksum::sha256(&key)[..12]);
    dir.join(format!("upload-{hash}.json"))
}

/// Returns whether the manifest at `path` lists at least one chunk, so that resuming would save
/// work.
#[must_use]
pub fn lists_chunks(path: &Path) -> bool {
    File::open(path).is_ok_and(|file| {
        BufReader::new(file)
            .lines()
            .nth(1)
            .is_some_and(|line| line.is_ok())
    })
}

impl UploadManifest {
    /// Opens the manifest at `path` for the upload that `header` describes. With `resume`, also
    /// returns the chunks that a previous run stored.
    ///
    /// # Errors
    /// The previous manifest cannot be read, or it belongs to another cluster (`WrongCluster`), in
    /// which case it is left intact.
    pub(super) fn open(
        path: &Path,
        header: &ManifestHeader,
        resume: bool,
    ) -> Result<(Self, ResumeState), Error> {
        let previous = if resume {
            read(path, header)?
        } else {
            ResumeState::default()
        };

        let file = rewrite(path, header, &previous)
            .map_err(|error| warn_unwritable(path, &error))
            .ok();
        Ok((
            Self {
                path: path.to_owned(),
                file,
            },
            previous,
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
            warn_unwritable(&self.path, &error);
            // The last line may be torn, so nothing may be appended to it.
            self.file = None;
        }
    }

    /// Removes the manifest of a completed upload.
    ///
    /// # Errors
    /// The file cannot be removed.
    pub(super) fn remove(self) -> Result<(), Error> {
        match fs::remove_file(&self.path) {
            // A concurrent upload of the same file to the same name finished first.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            // A warning has already been logged.
            Err(_) if self.file.is_none() => Ok(()),
            removed => removed.map_err(|e| local_io_error("remove the manifest", &self.path, e)),
        }
    }
}

/// Atomically replaces the manifest with `header` and the chunks in `previous`, and opens it for
/// appending.
fn rewrite(path: &Path, header: &ManifestHeader, previous: &ResumeState) -> io::Result<File> {
    if let Some(dir) = path.parent() {
        dfs_daemon::atomic_file::create_dir_all(dir)?;
    }
    let mut text = serde_json::to_vec(header)?;
    text.push(b'\n');
    for (index, chunk) in &previous.stored {
        append(&mut text, *index, previous.owners[&chunk.id], chunk)?;
    }
    dfs_daemon::atomic_file::write_file(path, &text)?;
    OpenOptions::new().append(true).open(path)
}

fn warn_unwritable(path: &Path, error: &io::Error) {
    let path = path.display();
    tracing::warn!(%path, %error, "cannot write the manifest; if this upload is interrupted, --resume will upload the \
     remaining chunks again");
}

fn append(text: &mut Vec<u8>, index: u64, file_id: FileId, chunk: &ChunkRef) -> io::Result<()> {
    let line = ManifestEntry {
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

/// State recovered from an interrupted upload.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct ResumeState {
    /// Chunks by index. The caller must check that they still exist and still match the local file.
    pub(super) stored: Vec<(u64, ChunkRef)>,
    /// The write lease under which each chunk was stored. Its upload may still be running.
    pub(super) owners: HashMap<ChunkId, FileId>,
    /// A notice for the user about what could not be resumed.
    pub(super) notice: Option<String>,
}

impl ResumeState {
    fn none(notice: String) -> Self {
        Self {
            notice: Some(notice),
            ..Self::default()
        }
    }
}

/// Reads the state of a previous run. Chunks in an unreadable part count as not stored.
fn read(path: &Path, header: &ManifestHeader) -> Result<ResumeState, Error> {
    let display_path = path.display();
    let restart = |reason: String| {
        Ok(ResumeState::none(format!(
            "{reason}; uploading the whole file"
        )))
    };
    let file = match File::open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return restart(format!(
                "found no interrupted upload of {} to this name ({display_path})",
                header.local.display()
            ));
        }
        Err(error) => return Err(local_io_error("read the manifest", path, error)),
    };
    let mut lines = BufReader::new(file.take(MANIFEST_BYTES_MAX)).lines();
    let first = match lines.next() {
        Some(Ok(first)) => first,
        Some(Err(error)) => {
            return restart(format!(
                "the manifest {display_path} cannot be read ({error})"
            ));
        }
        None => return restart(format!("the manifest {display_path} is empty")),
    };
    let saved_header: ManifestHeader = match serde_json::from_str(&first) {
        Ok(saved_header) => saved_header,
        Err(error) => return restart(format!("the manifest {display_path} is corrupt ({error})")),
    };
    if saved_header.version != FORMAT_VERSION {
        return restart(format!(
            "the manifest {display_path} has version {}, expected {FORMAT_VERSION}",
            saved_header.version
        ));
    }
    if saved_header.cluster_id != header.cluster_id {
        return Err(TransferError::ForeignManifest {
            manifest: path.to_owned(),
            recorded: saved_header.cluster_id,
            current: header.cluster_id.clone(),
        }
        .into());
    }
    if saved_header.chunk_size != header.chunk_size
        || (&saved_header.local_text, &saved_header.remote) != (&header.local_text, &header.remote)
    {
        return restart(format!(
            "the manifest {display_path} is for a different file or chunk size"
        ));
    }
    let mut stored = Vec::new();
    let mut owners = HashMap::new();
    for (index, chunk, owner) in lines.map_while(|line| parse(&line.ok()?, header)) {
        owners.insert(chunk.id, owner);
        stored.push((index, chunk));
    }
    let changes = saved_header.changes(header);
    let notice = (!changes.is_empty()).then(|| {
        let name = header.local.display();
        format!(
            "{name} changed since the interrupted upload ({}): only unchanged chunks are \
             reused",
            changes.join(", ")
        )
    });
    Ok(ResumeState {
        stored,
        owners,
        notice,
    })
}

fn parse(line: &str, header: &ManifestHeader) -> Option<(u64, ChunkRef, FileId)> {
    let line: ManifestEntry = serde_json::from_str(line).ok()?;
    let start = line.index.checked_mul(header.chunk_size.into())?;
    let expected = header
        .size
        .checked_sub(start)?
        .min(header.chunk_size.into());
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

    fn setup() -> (tempfile::TempDir, PathBuf, ManifestHeader) {
        let dir = tempfile::tempdir().expect("tmp");
        let source = dir.path().join("f");
        fs::write(&source, vec![0; 250]).expect("write");
        let (header, _) =
            ManifestHeader::new(&source, b"a b\xff", "c".into(), 100).expect("exists");
        let path = path(&dir.path().join("m"), &source, b"a b\xff");
        (dir, path, header)
    }

    #[test]
    fn local_path_may_be_non_utf8() {
        use std::os::unix::ffi::OsStrExt as _;
        let dir = tempfile::tempdir().expect("tmp");
        let source = dir.path().join(std::ffi::OsStr::from_bytes(b"caf\xe9"));
        fs::write(&source, vec![0; 250]).expect("write");
        let (header, _) = ManifestHeader::new(&source, b"a", "c".into(), 100).expect("exists");
        let path = path(&dir.path().join("m"), &source, b"a");
        let (mut manifest, _) = UploadManifest::open(&path, &header, false).expect("opens");
        manifest.add(0, FileId([1; 16]), &chunk(1, 100));
        let (manifest, previous) = UploadManifest::open(&path, &header, true).expect("opens");
        assert_eq!(
            (previous.stored, previous.notice),
            (vec![(0, chunk(1, 100))], None)
        );
        fs::remove_file(&path).expect("another upload finishes first");
        manifest
            .remove()
            .expect("a missing manifest is not an error");
    }

    #[test]
    fn torn_line_loses_one_chunk() {
        let (_dir, path, header) = setup();
        let (mut manifest, before) = UploadManifest::open(&path, &header, true).expect("opens");
        assert!(!lists_chunks(&path));
        assert!(
            before.stored.is_empty()
                && before
                    .notice
                    .is_some_and(|notice| notice.contains("no interrupted upload"))
        );
        manifest.add(0, FileId([1; 16]), &chunk(1, 100));
        manifest.add(2, FileId([1; 16]), &chunk(2, 50));
        manifest.add(1, FileId([1; 16]), &chunk(3, 100));
        assert!(lists_chunks(&path));
        let text = fs::read(&path).expect("read");
        fs::write(&path, &text[..text.len() - 9]).expect("write");
        let (manifest, previous) = UploadManifest::open(&path, &header, true).expect("opens");
        assert_eq!(
            (previous.stored, previous.notice),
            (vec![(0, chunk(1, 100)), (2, chunk(2, 50))], None)
        );
        let (_, previous) = UploadManifest::open(&path, &header, true).expect("opens");
        assert_eq!(
            previous.stored.len(),
            2,
            "the rewritten manifest keeps both chunks"
        );
        assert_eq!(
            previous.owners,
            [1, 2].map(|n| (ChunkId([n; 32]), FileId([1; 16]))).into(),
            "the rewritten manifest keeps the lease ids"
        );
        manifest.remove().expect("removes");
    }

    #[test]
    fn full_disk_only_disables_manifest() {
        let (_dir, path, header) = setup();
        let (mut manifest, _) = UploadManifest::open(&path, &header, false).expect("opens");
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
        let (_, previous) = UploadManifest::open(&path, &header, true).expect("opens");
        assert_eq!(previous.stored, [(0, chunk(1, 100))]);
    }

    #[test]
    fn changed_file_is_reported() {
        let (_dir, path, header) = setup();
        let (mut manifest, _) = UploadManifest::open(&path, &header, false).expect("opens");
        manifest.add(0, FileId([1; 16]), &chunk(1, 100));
        manifest.add(1, FileId([1; 16]), &chunk(1, 99));
        let changed = ManifestHeader {
            mtime_ns: header.mtime_ns + 1,
            inode: 7,
            size: 260,
            ..header.clone()
        };
        let (_, previous) = UploadManifest::open(&path, &changed, true).expect("opens");
        assert_eq!(
            previous.stored,
            [(0, chunk(1, 100))],
            "a chunk with an invalid length ends the list"
        );
        let notice = previous.notice.expect("has a notice");
        for word in [
            "size 260 bytes, was 250",
            "modification time",
            "different inode",
        ] {
            assert!(notice.contains(word), "{notice}");
        }
    }

    #[test]
    fn manifest_of_another_cluster_is_rejected_and_kept() {
        let (_dir, path, header) = setup();
        let (mut manifest, _) = UploadManifest::open(&path, &header, false).expect("opens");
        manifest.add(0, FileId([1; 16]), &chunk(1, 100));
        let elsewhere = ManifestHeader {
            cluster_id: "d".into(),
            ..header.clone()
        };
        let error = UploadManifest::open(&path, &elsewhere, true)
            .expect_err("the manifest belongs to another cluster");
        assert_eq!(error.code(), dfs_common::ErrorCode::WrongCluster);
        assert!(
            error
                .to_string()
                .contains("to cluster c, but this is cluster d"),
            "{error}"
        );
        assert_eq!(
            UploadManifest::open(&path, &header, true)
                .expect("opens")
                .1
                .stored
                .len(),
            1
        );
    }

    #[test]
    fn corrupt_manifest_is_reported_and_ignored() {
        let (_dir, path, header) = setup();
        for (text, word) in [
            (&b""[..], "is empty"),
            (b"{\"version\":1,\"loc", "is corrupt"),
            (b"\xff\xfe\n", "cannot be read"),
            (b"[]\n", "is corrupt"),
        ] {
            fs::create_dir_all(path.parent().expect("a directory")).expect("made");
            fs::write(&path, text).expect("write");
            let (_, previous) = UploadManifest::open(&path, &header, true).expect("opens");
            assert!(previous.stored.is_empty());
            let notice = previous.notice.expect("has a notice");
            assert!(
                notice.contains(word) && notice.contains("uploading the whole file"),
                "{notice}"
            );
        }
        drop(
            UploadManifest::open(
                &path,
                &ManifestHeader {
                    version: 9,
                    ..header.clone()
                },
                false,
            )
            .expect("opens"),
        );
        let (_, previous) = UploadManifest::open(&path, &header, true).expect("opens");
        assert!(
            previous
                .notice
                .is_some_and(|notice| notice.contains("version 9"))
        );
    }
}
