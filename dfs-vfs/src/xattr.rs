//! Extended attributes: stored ones, and two virtual ones that dfs computes.
//!
//! `user.dfs.sha256` and `user.dfs.replicas` can be read but are not listed, because `cp -a` copies
//! all listed attributes.

use std::{fmt::Write as _, num::NonZeroUsize, sync::Arc};

use bytes::Bytes;
use dfs_common::{FileId, InodeId, Layout, checksum::Sha256};
use lru::LruCache;
use parking_lot::Mutex;

use super::{
    backend::{Backend, VersionReader as _},
    error::Error,
    inode::open_committed,
};

/// Prefix of the virtual attributes.
pub(crate) const VIRTUAL_PREFIX: &[u8] = b"user.dfs.";
/// Largest value that the kernel accepts (XATTR_SIZE_MAX), bytes.
const VALUE_MAX: usize = 64 << 10;
/// Number of file versions whose partial or complete SHA-256 is cached. Each takes a few hundred
/// bytes.
const SHA256S_MAX: NonZeroUsize = NonZeroUsize::new(4096).expect("not zero");
/// Bytes read at a time for a checksum.
const HASH_STEP: usize = 1 << 20;

/// Attributes that the kernel requests on its own before writes and on exec. An RPC each time would
/// cost more than the write, so they are rejected locally. The error is EOPNOTSUPP instead of
/// ENODATA so that `ls -l` stops asking for every file, which makes it three times faster on a
/// cached tree.
const KERNEL_NAMES: [&[u8]; 6] = [
    b"security.capability",
    b"security.selinux",
    b"security.ima",
    b"security.evm",
    b"security.apparmor",
    b"security.SMACK64",
];

/// The hash state of a partly read version.
#[derive(Default)]
struct PartialHash {
    hash: Sha256,
    bytes: u64,
}

/// Flags of setxattr(2).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct XattrSetMode {
    /// The attribute must not exist yet.
    pub create: bool,
    /// The attribute must exist.
    pub replace: bool,
}

/// Fails unless applications may set and remove the attribute `name`.
pub(crate) fn check_writable(name: &[u8]) -> Result<(), Error> {
    if name.starts_with(VIRTUAL_PREFIX) {
        return Err(Error::ReadOnlyXattr);
    }
    if is_stored_xattr(name) {
        Ok(())
    } else {
        Err(Error::Unsupported("this extended attribute"))
    }
}

/// Whether the cluster stores attributes with this name. All others are handled by the mount.
pub fn is_stored_xattr(name: &[u8]) -> bool {
    [&b"user."[..], b"trusted.", b"security."]
        .iter()
        .any(|prefix| name.starts_with(prefix))
        && !KERNEL_NAMES.contains(&name)
}

/// Computes `user.dfs.sha256`, caching the hash state of each version.
pub(crate) struct Sha256Cache(Mutex<LruCache<FileId, Arc<tokio::sync::Mutex<PartialHash>>>>);

impl Sha256Cache {
    pub(crate) fn new() -> Self {
        Self(Mutex::new(LruCache::new(SHA256S_MAX)))
    }

    /// SHA-256 of the committed content, in hex. A single-chunk file has it in its layout. Other
    /// files are read, once per version.
    ///
    /// Hashing a large file outlasts the request timeout, which drops this future, so the hash
    /// state is kept for the next call.
    pub(crate) async fn get(&self, backend: &impl Backend, ino: InodeId) -> Result<Vec<u8>, Error> {
        let reader = open_committed(backend, ino)
            .await
            .map_err(enodata_unless_file)?;
        let Some(reader) = reader else {
            return Err(Error::NoXattr);
        };
        let Layout::Replicated {
            file_id,
            size,
            chunks,
            ..
        } = reader.layout();
        let file_id = *file_id;
        let size = *size;
        if let [chunk] = chunks.as_slice()
            && u64::from(chunk.length) == size
        {
            return Ok(hex::encode(chunk.sha256).into_bytes());
        }
        let hashed = Arc::clone(self.0.lock().get_or_insert(file_id, Arc::default));
        // Concurrent requests for the same version wait here.
        let mut hashed = hashed.lock().await;
        while hashed.bytes < size {
            let pieces = reader.read_at(hashed.bytes, HASH_STEP).await?;
            if pieces.iter().all(Bytes::is_empty) {
                return Err(Error::ShortFile {
                    read: hashed.bytes,
                    size,
                });
            }
            for piece in pieces {
                hashed.bytes += piece.len() as u64;
                hashed.hash.update(&piece);
            }
        }
        Ok(hex::encode(hashed.hash.clone().finish()).into_bytes())
    }
}

/// Lists the replicas, one line per chunk: its index, then the node names. Truncated to the
/// maximum value size.
pub(crate) async fn replicas(backend: &impl Backend, ino: InodeId) -> Result<Vec<u8>, Error> {
    let (_, layout, nodes) = backend
        .layout(ino)
        .await
        .map_err(|error| enodata_unless_file(error.into()))?;
    let Layout::Replicated { chunks, .. } = layout;
    let mut text = String::new();
    for (index, chunk) in chunks.iter().enumerate() {
        let mut line = format!("{index}:");
        for id in &chunk.replicas {
            match nodes.iter().find(|node| node.id == *id) {
                Some(node) => write!(line, " {}", node.name),
                None => write!(line, " node {id}"),
            }
            .expect("writing to a String cannot fail");
        }
        if chunk.is_hole() {
            line.push_str(" hole");
        }
        if text.len() + line.len() + 64 > VALUE_MAX {
            writeln!(text, "... {} more chunks", chunks.len() - index)
                .expect("writing to a String cannot fail");
            break;
        }
        text.push_str(&line);
        text.push('\n');
    }
    Ok(text.into_bytes())
}

/// Maps errors that mean "not a committed file" to ENODATA.
fn enodata_unless_file(error: Error) -> Error {
    match error.errno() {
        libc::EISDIR | libc::EINVAL | libc::ENOENT | libc::ESTALE => Error::NoXattr,
        _ => error,
    }
}
