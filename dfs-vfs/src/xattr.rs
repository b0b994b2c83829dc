//! Extended attributes: stored ones, and two virtual ones that dfs computes.
//!
//! `user.dfs.sha256` and `user.dfs.replicas` can be read but are not listed, because `cp -a` copies
//! all listed attributes.

use std::{fmt::Write as _, sync::Arc};

use bytes::Bytes;
use dfs_common::{InodeId, Layout, checksum::Sha256};

use super::{
    FileSystem,
    backend::{Backend, VersionReader as _},
    error::Error,
    inode::open_committed,
};

/// Prefix of the virtual attributes.
const VIRTUAL_PREFIX: &[u8] = b"user.dfs.";
/// Largest value that the kernel accepts (XATTR_SIZE_MAX), bytes.
const VALUE_MAX: usize = 64 << 10;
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
pub(super) struct PartialHash {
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

fn check_writable(name: &[u8]) -> Result<(), Error> {
    if name.starts_with(VIRTUAL_PREFIX) {
        return Err(Error::rejected(
            libc::EPERM,
            "user.dfs.* attributes are read-only",
        ));
    }
    if is_stored_xattr(name) {
        Ok(())
    } else {
        Err(Error::rejected(
            libc::EOPNOTSUPP,
            "unsupported extended attribute",
        ))
    }
}

/// Whether the cluster stores attributes with this name. All others are handled by the mount.
pub fn is_stored_xattr(name: &[u8]) -> bool {
    [&b"user."[..], b"trusted.", b"security."]
        .iter()
        .any(|prefix| name.starts_with(prefix))
        && !KERNEL_NAMES.contains(&name)
}

impl<B: Backend> FileSystem<B> {
    /// Returns the value of a stored or virtual extended attribute.
    pub async fn getxattr(&self, ino: InodeId, name: &[u8]) -> Result<Vec<u8>, Error> {
        match name {
            b"user.dfs.sha256" => self.sha256(ino).await,
            b"user.dfs.replicas" => self.replicas(ino).await,
            _ if name.starts_with(VIRTUAL_PREFIX) => {
                Err(Error::rejected(libc::ENODATA, "no such attribute"))
            }
            _ if is_stored_xattr(name) => Ok(self.backend.getxattr(ino, name).await?),
            _ => Err(Error::rejected(
                libc::EOPNOTSUPP,
                "unsupported extended attribute",
            )),
        }
    }

    /// Returns the names of all stored attributes, each followed by a NUL byte. `trusted.` names
    /// are listed only for root: the kernel protects their values but leaves the names to the file
    /// system.
    pub async fn listxattr(&self, ino: InodeId, is_root: bool) -> Result<Vec<u8>, Error> {
        let mut names = self.backend.listxattr(ino).await?;
        names.retain(|name| is_root || !name.starts_with(b"trusted."));
        Ok(names
            .into_iter()
            .flat_map(|name| name.into_iter().chain([0]))
            .collect())
    }

    /// Sets an extended attribute.
    pub async fn setxattr(
        &self,
        ino: InodeId,
        name: &[u8],
        value: &[u8],
        mode: XattrSetMode,
    ) -> Result<(), Error> {
        check_writable(name)?;
        self.backend
            .setxattr(ino, name, value, mode.create, mode.replace)
            .await?;
        self.cache.record_local_change(ino);
        Ok(())
    }

    /// Removes an extended attribute.
    pub async fn removexattr(&self, ino: InodeId, name: &[u8]) -> Result<(), Error> {
        check_writable(name)?;
        self.backend.removexattr(ino, name).await?;
        self.cache.record_local_change(ino);
        Ok(())
    }

    /// SHA-256 of the committed content, in hex. A single-chunk file has it in its layout. Other
    /// files are read, once per version.
    ///
    /// Hashing a large file outlasts the request timeout, which drops this future, so the hash
    /// state is kept for the next call.
    async fn sha256(&self, ino: InodeId) -> Result<Vec<u8>, Error> {
        let reader = open_committed(&*self.backend, ino)
            .await
            .map_err(enodata_unless_file)?;
        let Some(reader) = reader else {
            return Err(Error::rejected(
                libc::ENODATA,
                "the file has no committed version",
            ));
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
            return Ok(hex(&chunk.sha256));
        }
        let hashed = Arc::clone(self.sha256s.lock().get_or_insert(file_id, Arc::default));
        // Concurrent requests for the same version wait here.
        let mut hashed = hashed.lock().await;
        while hashed.bytes < size {
            let pieces = reader.read_at(hashed.bytes, HASH_STEP).await?;
            if pieces.iter().all(Bytes::is_empty) {
                return Err(Error::rejected(
                    libc::EIO,
                    "the file is shorter than its layout",
                ));
            }
            for piece in pieces {
                hashed.bytes += piece.len() as u64;
                hashed.hash.update(&piece);
            }
        }
        Ok(hex(&hashed.hash.clone().finish()))
    }

    /// Lists the replicas, one line per chunk: its index, then the node names. Truncated to the
    /// maximum value size.
    async fn replicas(&self, ino: InodeId) -> Result<Vec<u8>, Error> {
        let (_, layout, nodes) = self
            .backend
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
}

/// Maps errors that mean "not a committed file" to ENODATA.
fn enodata_unless_file(error: Error) -> Error {
    match error.errno() {
        libc::EISDIR | libc::EINVAL | libc::ENOENT | libc::ESTALE => {
            Error::rejected(libc::ENODATA, "only committed files have this attribute")
        }
        _ => error,
    }
}

fn hex(digest: &[u8; 32]) -> Vec<u8> {
    let mut text = String::with_capacity(64);
    for byte in digest {
        write!(text, "{byte:02x}").expect("writing to a String cannot fail");
    }
    text.into_bytes()
}
