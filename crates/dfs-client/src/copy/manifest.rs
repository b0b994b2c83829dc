//! The manifest of a resumable upload, in JSON Lines format. The first line describes the upload,
//! and each further line one stored chunk.
//!
//! A line is appended and synced after each chunk, so a crash loses at most the chunks in flight. A
//! torn last line is ignored. (Rewriting a single JSON document after each chunk would write more
//! than the uploaded file itself.)
//!
//! Only its owner may read a manifest, because an upload id allows deleting the uncommitted chunks.
//!
//! The manifest is only needed to resume, so an upload continues if it cannot be written: the
//! upload may be what frees a full disk.

use std::{
    collections::BTreeMap,
    fs::{self, File, OpenOptions},
    io::{self, BufRead as _, BufReader, Read as _, Write as _},
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
};

use dfs_os::atomic_file;
use dfs_types::{
    ChunkRef, CredentialId, NodeId, Timestamp, UploadId, checksum, credential::Capability,
};
use serde::{Deserialize, Serialize};

use super::{
    UploadMode, local_io_error,
    source::{SourceFile, mtime},
};
use crate::{CopyError, Error};

/// Version of the format. A manifest of another version is not resumed.
const FORMAT_VERSION: u32 = 4;
/// Maximum number of bytes read from a manifest: about four million chunks. Chunks listed
/// beyond it are uploaded again.
const MANIFEST_BYTES_MAX: u64 = 1 << 30;

/// Source and target of the upload.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct ManifestHeader {
    version: u32,
    /// Path of the local file. It may contain any bytes, so the manifest stores an escaped copy.
    #[serde(skip)]
    local: PathBuf,
    #[serde(rename = "local")]
    local_text: String,
    size: u64,
    mtime: Timestamp,
    /// Inode number of the local file.
    inode: u64,
    /// Path in the cluster, with non-ASCII bytes escaped.
    remote: String,
    cluster_id: String,
    /// The only credential that can use the chunks' capabilities, which are the signed tokens
    /// needed to commit them.
    credential: String,
    chunk_size: u32,
}

/// A stored chunk. Ids are hexadecimal for readability.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct ManifestEntry {
    /// The chunk stores the data at offset `index * chunk_size` of the file, for up to one chunk
    /// size and without holes.
    index: u64,
    upload_id: String,
    chunk_id: String,
    length: u32,
    sha256: String,
    replicas: Vec<u32>,
    capability: String,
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
        if self.mtime != current.mtime {
            changes.push("different modification time".to_owned());
        }
        if self.inode != current.inode {
            changes.push("different inode".to_owned());
        }
        changes
    }

    /// Describes the upload of `source` to `remote`.
    pub(super) fn new(
        source: &SourceFile,
        remote: &[u8],
        cluster_id: String,
        credential: CredentialId,
        chunk_size: u32,
    ) -> Self {
        use std::os::unix::{ffi::OsStrExt as _, fs::MetadataExt as _};
        let metadata = source.metadata();
        Self {
            version: FORMAT_VERSION,
            local: source.path().to_owned(),
            local_text: source
                .path()
                .as_os_str()
                .as_bytes()
                .escape_ascii()
                .to_string(),
            size: metadata.len(),
            mtime: mtime(metadata),
            inode: metadata.ino(),
            remote: remote.escape_ascii().to_string(),
            cluster_id,
            credential: credential.to_string(),
            chunk_size,
        }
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
    /// Opens the manifest at `path` for the upload that `header` describes. When resuming, also
    /// returns the chunks that previous runs stored.
    ///
    /// # Errors
    /// The previous manifest cannot be read, or it belongs to another cluster (`WrongCluster`), in
    /// which case it is left intact.
    pub(super) fn open(
        path: &Path,
        header: &ManifestHeader,
        mode: UploadMode,
    ) -> Result<(Self, ResumeState), Error> {
        let previous = match mode {
            UploadMode::Resume => read(path, header)?,
            UploadMode::Restart => ResumeState::default(),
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
    pub(super) fn add(&mut self, index: u64, upload_id: UploadId, chunk: &ChunkRef) {
        let Some(file) = &mut self.file else { return };
        let mut write = || {
            let mut text = Vec::new();
            append(&mut text, index, upload_id, chunk)?;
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
    pub(super) fn remove(&self) -> Result<(), Error> {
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
        atomic_file::create_dir_all(dir)?;
    }
    let mut text = serde_json::to_vec(header)?;
    text.push(b'\n');
    for (index, (upload_id, chunk)) in &previous.stored {
        append(&mut text, *index, *upload_id, chunk)?;
    }
    let tmp = atomic_file::tmp_sibling(path);
    let mut file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(&tmp)?;
    file.write_all(&text)?;
    file.sync_all()?;
    atomic_file::rename(&tmp, path)?;
    OpenOptions::new().append(true).open(path)
}

fn warn_unwritable(path: &Path, error: &io::Error) {
    let path = path.display();
    tracing::warn!(%path, %error, "cannot write the manifest; if this upload is interrupted, --resume will upload the \
     remaining chunks again");
}

fn append(text: &mut Vec<u8>, index: u64, upload_id: UploadId, chunk: &ChunkRef) -> io::Result<()> {
    let line = ManifestEntry {
        index,
        upload_id: upload_id.to_string(),
        chunk_id: chunk.id.to_string(),
        length: chunk.length,
        sha256: hex::encode(chunk.sha256),
        replicas: chunk.replicas.iter().map(|node| node.0).collect(),
        capability: hex::encode(chunk.capability.0),
    };
    serde_json::to_writer(&mut *text, &line)?;
    text.push(b'\n');
    Ok(())
}

/// State recovered from an interrupted upload.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct ResumeState {
    /// Chunks by index, each with the id of the run that stored it. The caller must check that they
    /// still exist and still match the local file.
    pub(super) stored: BTreeMap<u64, (UploadId, ChunkRef)>,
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
        return Err(CopyError::ForeignManifest {
            manifest: path.to_owned(),
            recorded: saved_header.cluster_id,
            current: header.cluster_id.clone(),
        }
        .into());
    }
    if saved_header.credential != header.credential {
        return restart(format!(
            "the manifest {display_path} was written with another credential"
        ));
    }
    if saved_header.chunk_size != header.chunk_size
        || (&saved_header.local_text, &saved_header.remote) != (&header.local_text, &header.remote)
    {
        return restart(format!(
            "the manifest {display_path} is for a different file or chunk size"
        ));
    }
    let stored = lines.map_while(|line| parse(&line.ok()?)).collect();
    let changes = saved_header.changes(header);
    let notice = (!changes.is_empty()).then(|| {
        let name = header.local.display();
        format!(
            "{name} changed since the interrupted upload ({}): only unchanged chunks are \
             reused",
            changes.join(", ")
        )
    });
    Ok(ResumeState { stored, notice })
}

fn parse(line: &str) -> Option<(u64, (UploadId, ChunkRef))> {
    let line: ManifestEntry = serde_json::from_str(line).ok()?;
    let chunk = ChunkRef {
        id: line.chunk_id.parse().ok()?,
        length: line.length,
        sha256: hex::FromHex::from_hex(&line.sha256).ok()?,
        replicas: line.replicas.into_iter().map(NodeId).collect(),
        capability: Capability::from_wire(&hex::decode(line.capability).ok()?),
    };
    Some((line.index, (line.upload_id.parse().ok()?, chunk)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chunk(n: u8, length: u32) -> ChunkRef {
        ChunkRef {
            id: dfs_types::ChunkId([n; dfs_types::ChunkId::LEN]),
            length,
            sha256: [n; 32],
            replicas: [NodeId(1), NodeId(7)].into_iter().collect(),
            capability: Capability([n; 24]),
        }
    }

    fn stored(chunks: &[(u64, ChunkRef)]) -> BTreeMap<u64, (UploadId, ChunkRef)> {
        let entries = chunks.iter().cloned();
        entries
            .map(|(index, chunk)| (index, (UploadId([1; 16]), chunk)))
            .collect()
    }

    fn setup() -> (tempfile::TempDir, PathBuf, ManifestHeader) {
        let dir = tempfile::tempdir().expect("tmp");
        let source = dir.path().join("f");
        fs::write(&source, vec![0; 250]).expect("write");
        let header = ManifestHeader::new(
            &SourceFile::open(&source).expect("exists"),
            b"a b\xff",
            "c".into(),
            CredentialId([1; 16]),
            100,
        );
        let path = path(&dir.path().join("m"), &source, b"a b\xff");
        (dir, path, header)
    }

    #[test]
    fn local_path_may_be_non_utf8() {
        use std::os::unix::ffi::OsStrExt as _;
        let dir = tempfile::tempdir().expect("tmp");
        let source = dir.path().join(std::ffi::OsStr::from_bytes(b"caf\xe9"));
        fs::write(&source, vec![0; 250]).expect("write");
        let header = ManifestHeader::new(
            &SourceFile::open(&source).expect("exists"),
            b"a",
            "c".into(),
            CredentialId([1; 16]),
            100,
        );
        let path = path(&dir.path().join("m"), &source, b"a");
        let (mut manifest, _) =
            UploadManifest::open(&path, &header, UploadMode::Restart).expect("opens");
        manifest.add(0, UploadId([1; 16]), &chunk(1, 100));
        let (manifest, previous) =
            UploadManifest::open(&path, &header, UploadMode::Resume).expect("opens");
        assert_eq!(
            (previous.stored, previous.notice),
            (stored(&[(0, chunk(1, 100))]), None)
        );
        fs::remove_file(&path).expect("another upload finishes first");
        manifest
            .remove()
            .expect("a missing manifest is not an error");
    }

    #[test]
    fn torn_line_loses_one_chunk() {
        let (_dir, path, header) = setup();
        let (mut manifest, before) =
            UploadManifest::open(&path, &header, UploadMode::Resume).expect("opens");
        assert!(!lists_chunks(&path));
        assert!(
            before.stored.is_empty()
                && before
                    .notice
                    .is_some_and(|notice| notice.contains("no interrupted upload"))
        );
        manifest.add(0, UploadId([1; 16]), &chunk(1, 100));
        manifest.add(2, UploadId([1; 16]), &chunk(2, 50));
        manifest.add(1, UploadId([1; 16]), &chunk(3, 100));
        assert!(lists_chunks(&path));
        let text = fs::read(&path).expect("read");
        fs::write(&path, &text[..text.len() - 9]).expect("write");
        let (manifest, previous) =
            UploadManifest::open(&path, &header, UploadMode::Resume).expect("opens");
        assert_eq!(
            (previous.stored, previous.notice),
            (stored(&[(0, chunk(1, 100)), (2, chunk(2, 50))]), None)
        );
        let (_, previous) =
            UploadManifest::open(&path, &header, UploadMode::Resume).expect("opens");
        assert_eq!(
            previous.stored,
            stored(&[(0, chunk(1, 100)), (2, chunk(2, 50))]),
            "the rewritten manifest keeps both chunks and their upload ids"
        );
        manifest.remove().expect("removes");
    }

    #[test]
    fn full_disk_only_disables_manifest() {
        let (_dir, path, header) = setup();
        let (mut manifest, _) =
            UploadManifest::open(&path, &header, UploadMode::Restart).expect("opens");
        manifest.add(0, UploadId([1; 16]), &chunk(1, 100));
        let file = manifest.file.replace(
            OpenOptions::new()
                .write(true)
                .open("/dev/full")
                .expect("exists"),
        );
        manifest.add(1, UploadId([1; 16]), &chunk(2, 100));
        assert!(manifest.file.is_none() && file.is_some());
        manifest.add(2, UploadId([1; 16]), &chunk(3, 50));
        let (_, previous) =
            UploadManifest::open(&path, &header, UploadMode::Resume).expect("opens");
        assert_eq!(previous.stored, stored(&[(0, chunk(1, 100))]));
    }

    #[test]
    fn changed_file_is_reported() {
        let (_dir, path, header) = setup();
        let (mut manifest, _) =
            UploadManifest::open(&path, &header, UploadMode::Restart).expect("opens");
        manifest.add(0, UploadId([1; 16]), &chunk(1, 100));
        manifest.add(0, UploadId([1; 16]), &chunk(2, 99));
        let changed = ManifestHeader {
            mtime: Timestamp::default(),
            inode: 7,
            size: 260,
            ..header.clone()
        };
        let (_, previous) =
            UploadManifest::open(&path, &changed, UploadMode::Resume).expect("opens");
        assert_eq!(
            previous.stored,
            stored(&[(0, chunk(2, 99))]),
            "a later line replaces an earlier one"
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
        let (mut manifest, _) =
            UploadManifest::open(&path, &header, UploadMode::Restart).expect("opens");
        manifest.add(0, UploadId([1; 16]), &chunk(1, 100));
        let elsewhere = ManifestHeader {
            cluster_id: "d".into(),
            ..header.clone()
        };
        let error = UploadManifest::open(&path, &elsewhere, UploadMode::Resume)
            .expect_err("the manifest belongs to another cluster");
        assert_eq!(error.code(), dfs_types::ErrorCode::WrongCluster);
        assert!(
            error
                .to_string()
                .contains("to cluster c, but this is cluster d"),
            "{error}"
        );
        assert_eq!(
            UploadManifest::open(&path, &header, UploadMode::Resume)
                .expect("opens")
                .1
                .stored
                .len(),
            1
        );
    }

    #[test]
    fn manifest_is_private_and_is_ignored_by_another_credential() {
        use std::os::unix::fs::MetadataExt as _;
        let (_dir, path, header) = setup();
        let (mut manifest, _) =
            UploadManifest::open(&path, &header, UploadMode::Restart).expect("opens");
        manifest.add(0, UploadId([1; 16]), &chunk(1, 100));
        assert_eq!(fs::metadata(&path).expect("exists").mode() & 0o777, 0o600);
        let rejoined = ManifestHeader {
            credential: CredentialId([2; 16]).to_string(),
            ..header
        };
        let (_, previous) =
            UploadManifest::open(&path, &rejoined, UploadMode::Resume).expect("opens");
        assert!(previous.stored.is_empty());
        let notice = previous.notice.expect("has a notice");
        assert!(notice.contains("another credential"), "{notice}");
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
            let (_, previous) =
                UploadManifest::open(&path, &header, UploadMode::Resume).expect("opens");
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
                UploadMode::Restart,
            )
            .expect("opens"),
        );
        let (_, previous) =
            UploadManifest::open(&path, &header, UploadMode::Resume).expect("opens");
        assert!(
            previous
                .notice
                .is_some_and(|notice| notice.contains("version 9"))
        );
    }
}
