//! Extended attributes: stored ones, and two virtual ones that dfs computes.
//!
//! `user.dfs.sha256` and `user.dfs.replicas` can be read but are not listed, because `cp -a` copies
//! all listed attributes.

use std::{fmt::Write as _, num::NonZeroUsize, sync::Arc};

use dfs_client::{Client, XattrMode};
use dfs_types::{
    ErrorCode, InodeId, XattrPresence, acl::PosixAcl, checksum::Sha256, xattr::VALUE_BYTES_MAX,
};
use lru::LruCache;
use parking_lot::Mutex;

use crate::error::Error;

/// Prefix of the virtual attributes.
pub(crate) const VIRTUAL_PREFIX: &[u8] = b"user.dfs.";
/// Number of files whose partial or complete SHA-256 is cached. Each takes a few hundred
/// bytes.
const SHA256S_MAX: NonZeroUsize = NonZeroUsize::new(4096).expect("not zero");
/// Number of extents that are fetched for `user.dfs.replicas`; about as many as fit into its value.
const EXTENTS_MAX: u32 = 4096;
/// Bytes read at a time for a checksum.
const HASH_STEP: usize = 1 << 20;

/// The security labels that the kernel requests on its own during other operations. An RPC for each
/// request would cost more than those operations, so they are rejected locally. The error is
/// EOPNOTSUPP instead of ENODATA so that `ls -l` stops asking for every file, which makes it three
/// times faster on a cached tree.
const KERNEL_NAMES: [&[u8]; 5] = [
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

impl TryFrom<XattrSetMode> for XattrMode {
    type Error = Error;

    fn try_from(mode: XattrSetMode) -> Result<Self, Error> {
        match (mode.create, mode.replace) {
            (false, false) => Ok(Self::Any),
            (true, false) => Ok(Self::Create),
            (false, true) => Ok(Self::Replace),
            (true, true) => Err(Error::InvalidArgument("XATTR_CREATE with XATTR_REPLACE")),
        }
    }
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
    let is_in_namespace = [&b"user."[..], b"trusted.", b"security."]
        .iter()
        .any(|prefix| name.starts_with(prefix));
    (is_in_namespace && !KERNEL_NAMES.contains(&name)) || XattrPresence::covers(name)
}

/// Parses the value of an attribute that holds a POSIX ACL.
pub(crate) fn decode_acl(value: &[u8]) -> Result<PosixAcl, Error> {
    PosixAcl::decode(value).map_err(|code| match code {
        ErrorCode::NoSpace => Error::AclTooLarge,
        _ => Error::InvalidArgument("access control list"),
    })
}

/// An inode and a data version.
type FileVersion = (InodeId, u64);

/// Computes `user.dfs.sha256`, caching the hash state of each data version.
pub(crate) struct Sha256Cache(Mutex<LruCache<FileVersion, Arc<tokio::sync::Mutex<PartialHash>>>>);

impl Sha256Cache {
    pub(crate) fn new() -> Self {
        Self(Mutex::new(LruCache::new(SHA256S_MAX)))
    }

    /// SHA-256 of the committed content, in hex. A file that is exactly one chunk has it in its
    /// layout. Other files are read, once per data version.
    ///
    /// Hashing a large file can take longer than the request timeout. The hash state is therefore
    /// kept, and the next call continues where the failed call has stopped.
    pub(crate) async fn get(&self, client: &Client, ino: InodeId) -> Result<Vec<u8>, Error> {
        let (attr, layout, _) = client
            .layout(ino, 0, 1)
            .await
            .map_err(enodata_unless_file)?;
        if let ([extent], [chunk]) = (layout.extents.as_slice(), layout.chunks.as_slice())
            && extent.data.length == chunk.length
            && u64::from(chunk.length) == attr.size
        {
            return Ok(hex::encode(chunk.sha256).into_bytes());
        }
        let file = client.open_file(ino).await.map_err(enodata_unless_file)?;
        let reader = file.reader();
        'version: loop {
            let attr = file.attr();
            let key = (ino, attr.data_version);
            let hashed = Arc::clone(self.0.lock().get_or_insert(key, Arc::default));
            // Concurrent requests for the same version wait here.
            let mut hashed = hashed.lock().await;
            while hashed.bytes < attr.size {
                // Yield explicitly. Reading a hole never waits, so hashing a large sparse file
                // would otherwise starve the other requests of the mount.
                tokio::task::yield_now().await;
                crate::cancellation::check()?;
                let pieces = reader.read_at(hashed.bytes, HASH_STEP).await?;
                if file.attr().data_version != attr.data_version {
                    continue 'version;
                }
                for piece in pieces {
                    hashed.bytes += piece.len() as u64;
                    hashed.hash.update(&piece);
                }
            }
            return Ok(hex::encode(hashed.hash.clone().finish()).into_bytes());
        }
    }
}

/// Lists the replicas, one line per extent: its index, then the names of the nodes that hold its
/// chunk. Truncated to the maximum value size.
pub(crate) async fn replicas(client: &Client, ino: InodeId) -> Result<Vec<u8>, Error> {
    let (_, layout, nodes) = client
        .layout(ino, 0, EXTENTS_MAX)
        .await
        .map_err(enodata_unless_file)?;
    let mut text = String::new();
    let mut is_complete = layout.end == u64::MAX;
    for (index, extent) in layout.extents.iter().enumerate() {
        let mut line = format!("{index}:");
        for id in &layout.chunks[extent.data.chunk as usize].replicas {
            match nodes.iter().find(|node| node.id == *id) {
                Some(node) => write!(line, " {}", node.name),
                None => write!(line, " node {id}"),
            }
            .expect("writing to a String cannot fail");
        }
        if text.len() + line.len() + 64 > VALUE_BYTES_MAX {
            is_complete = false;
            break;
        }
        text.push_str(&line);
        text.push('\n');
    }
    if !is_complete {
        text.push_str("... more extents\n");
    }
    Ok(text.into_bytes())
}

/// Maps errors that mean "not a committed file" to ENODATA.
fn enodata_unless_file(error: dfs_client::Error) -> Error {
    match error.errno() {
        libc::EISDIR | libc::EINVAL | libc::ENOENT | libc::ESTALE => Error::NoXattr,
        _ => error.into(),
    }
}
