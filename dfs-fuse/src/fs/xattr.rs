//! Extended attributes: those that users set, and two that dfs computes.
//!
//! `user.dfs.sha256` and `user.dfs.replicas` can be read but are not listed, because `cp -a` copies all listed
//! attributes.

use std::{fmt::Write as _, sync::Arc};

use bytes::Bytes;
use dfs_common::{InodeId, Layout, checksum::Sha256};

use super::{
    Fs,
    backend::{Backend, VersionReader as _},
    error::Error,
    inode::open_published,
};

/// Prefix of the attributes that dfs computes.
const VIRTUAL_PREFIX: &[u8] = b"user.dfs.";
/// Largest value that the kernel accepts (XATTR_SIZE_MAX), bytes.
const VALUE_MAX: usize = 64 << 10;
/// Bytes read at a time for a checksum.
const HASH_STEP: usize = 1 << 20;

/// The kernel asks for these attributes by itself, before writes and on exec. A call to the cluster each time would
/// cost more than the write. dfs supports none of them and says so at once. The answer is "not supported" and not "not
/// set", so that `ls -l` does not ask for every file, which makes it three times as fast on a cached tree.
const KERNEL_NAMES: [&[u8]; 6] = [
    b"security.capability",
    b"security.selinux",
    b"security.ima",
    b"security.evm",
    b"security.apparmor",
    b"security.SMACK64",
];

/// The start of a version that was read for its checksum.
#[derive(Default)]
pub(super) struct Hashed {
    hash: Sha256,
    bytes: u64,
}

/// Flags of setxattr(2).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct SetMode {
    /// The attribute must not exist yet.
    pub(crate) create: bool,
    /// The attribute must exist.
    pub(crate) replace: bool,
}

fn check_kept(name: &[u8]) -> Result<(), Error> {
    if name.starts_with(VIRTUAL_PREFIX) {
        return Err(Error::refused(
            libc::EPERM,
            "attributes below user.dfs. are answered by dfs and cannot be changed",
        ));
    }
    if is_kept(name) {
        Ok(())
    } else {
        Err(Error::refused(
            libc::EOPNOTSUPP,
            "dfs does not keep this attribute",
        ))
    }
}

/// Whether the cluster keeps attributes with this name. dfs answers for the others.
pub(crate) fn is_kept(name: &[u8]) -> bool {
    [&b"user."[..], b"trusted.", b"security."]
        .iter()
        .any(|prefix| name.starts_with(prefix))
        && !KERNEL_NAMES.contains(&name)
}

impl<B: Backend> Fs<B> {
    pub(crate) async fn getxattr(&self, ino: InodeId, name: &[u8]) -> Result<Vec<u8>, Error> {
        match name {
            b"user.dfs.sha256" => self.sha256(ino).await,
            b"user.dfs.replicas" => self.replicas(ino).await,
            _ if name.starts_with(VIRTUAL_PREFIX) => {
                Err(Error::refused(libc::ENODATA, "no such attribute"))
            }
            _ if is_kept(name) => Ok(self.backend.getxattr(ino, name).await?),
            _ => Err(Error::refused(
                libc::EOPNOTSUPP,
                "dfs does not keep this attribute",
            )),
        }
    }

    /// Names of all attributes that users have set, each followed by a NUL byte. Names with the prefix `trusted.` are
    /// only for root: the kernel protects their values, but leaves the names to the file system.
    pub(crate) async fn listxattr(&self, ino: InodeId, is_root: bool) -> Result<Vec<u8>, Error> {
        let mut names = self.backend.listxattr(ino).await?;
        names.retain(|name| is_root || !name.starts_with(b"trusted."));
        Ok(names
            .into_iter()
            .flat_map(|name| name.into_iter().chain([0]))
            .collect())
    }

    pub(crate) async fn setxattr(
        &self,
        ino: InodeId,
        name: &[u8],
        value: &[u8],
        mode: SetMode,
    ) -> Result<(), Error> {
        check_kept(name)?;
        self.backend
            .setxattr(ino, name, value, mode.create, mode.replace)
            .await?;
        self.coherence.changed_here(ino);
        Ok(())
    }

    pub(crate) async fn removexattr(&self, ino: InodeId, name: &[u8]) -> Result<(), Error> {
        check_kept(name)?;
        self.backend.removexattr(ino, name).await?;
        self.coherence.changed_here(ino);
        Ok(())
    }

    /// SHA-256 of the published content, in the format of `sha256sum`. For a file that consists of one complete chunk
    /// it is in the layout. Otherwise the content is read, once for each version.
    ///
    /// The time limit for an answer drops this future. A large file takes longer than that, so what was read until then
    /// is kept for the next call.
    async fn sha256(&self, ino: InodeId) -> Result<Vec<u8>, Error> {
        let reader = open_published(&*self.backend, ino).await.map_err(no_file)?;
        let Some(reader) = reader else {
            return Err(Error::refused(libc::ENODATA, "never published"));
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
        // Others who ask for the same version wait here.
        let mut hashed = hashed.lock().await;
        while hashed.bytes < size {
            let pieces = reader.read_at(hashed.bytes, HASH_STEP).await?;
            if pieces.iter().all(Bytes::is_empty) {
                return Err(Error::refused(
                    libc::EIO,
                    "the version is shorter than its layout says",
                ));
            }
            for piece in pieces {
                hashed.bytes += piece.len() as u64;
                hashed.hash.update(&piece);
            }
        }
        Ok(hex(&hashed.hash.clone().finish()))
    }

    /// The nodes of each chunk, one line per chunk: its index, then the names of the nodes. Truncated to the largest
    /// possible value.
    async fn replicas(&self, ino: InodeId) -> Result<Vec<u8>, Error> {
        let (_, layout, nodes) = self
            .backend
            .layout(ino)
            .await
            .map_err(|error| no_file(error.into()))?;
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

/// Turns errors that mean "no published file" into ENODATA.
fn no_file(error: Error) -> Error {
    match error.errno() {
        libc::EISDIR | libc::EINVAL | libc::ENOENT | libc::ESTALE => {
            Error::refused(libc::ENODATA, "only published files have this attribute")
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
