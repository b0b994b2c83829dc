//! Directories that exist only for the keys below them, and are removed with the last one.
//!
//! The mark of such a directory records its permissions. Once these change, it stays: a later PUT would
//! create it again with the default permissions, and expose what was meant to be private.

use dfs_client::{Attr, Client, Error, XattrMode};
use dfs_types::{
    acl::{ACCESS_ACL_XATTR, DEFAULT_ACL_XATTR},
    checksum::crc32c,
};

use crate::{
    error::Result,
    object::{OBJECT_XATTR, XATTR_PREFIX},
    path,
};

/// The start of the mark.
const IMPLICIT: &str = "implicit";

/// Returns whether the [`OBJECT_XATTR`] of a directory says that it is not an object.
pub(crate) fn is_marked(object_xattr: Option<&[u8]>) -> bool {
    object_xattr.is_some_and(|value| value.starts_with(IMPLICIT.as_bytes()))
}

pub(crate) async fn mark(
    client: &Client,
    dir: &Attr,
    mode: XattrMode,
) -> std::result::Result<Attr, Error> {
    let value = mark_for(client, dir).await?;
    client
        .setxattr(dir.ino, OBJECT_XATTR.as_bytes(), &value, mode)
        .await
}

async fn mark_for(client: &Client, dir: &Attr) -> std::result::Result<Vec<u8>, Error> {
    let mut acls = Vec::new();
    for name in [ACCESS_ACL_XATTR, DEFAULT_ACL_XATTR] {
        if !dir.xattrs.excludes(name) {
            acls.extend(name);
            acls.extend(client.getxattr(dir.ino, name).await?);
        }
    }
    let Attr { mode, uid, gid, .. } = dir;
    Ok(format!("{IMPLICIT} {mode:o} {uid} {gid} {:08x}", crc32c(&acls)).into())
}

/// Removes the directory `names` and then its ancestors, as long as they are implicit and empty. The
/// bucket stays.
pub(crate) async fn prune(client: &Client, names: &[&[u8]]) {
    for depth in (2..=names.len()).rev() {
        match prune_one(client, &names[..depth]).await {
            Ok(true) => {}
            Ok(false) => return,
            Err(error) => {
                // Usually another client has just changed the directory. An empty one holds no object.
                tracing::debug!(%error, "cannot remove an implicit directory");
                return;
            }
        }
    }
}

/// Returns whether the directory was removed.
async fn prune_one(client: &Client, names: &[&[u8]]) -> Result<bool> {
    let lookup = path::look_up(client, names, Some(OBJECT_XATTR.as_bytes())).await?;
    let mark = lookup
        .xattrs
        .get(OBJECT_XATTR.as_bytes())
        .map(Vec::as_slice);
    let ([.., parent, dir], [.., name], true) = (&lookup.attrs[..], names, is_marked(mark)) else {
        return Ok(false);
    };
    // A removal that fails would cost a log entry.
    let first_entry = client.readdir(dir.ino, b"", 1, false).await?.entries;
    let has_own_settings = dir.subvolume != parent.subvolume;
    if !first_entry.is_empty() || has_own_settings || mark != Some(&mark_for(client, dir).await?) {
        return Ok(false);
    }
    let is_foreign =
        |name: &Vec<u8>| name.starts_with(b"user.") && !name.starts_with(XATTR_PREFIX.as_bytes());
    if client.listxattr(dir.ino).await?.iter().any(is_foreign) {
        return Ok(false);
    }
    client.rmdir_unchanged(parent.ino, name, dir).await?;
    Ok(true)
}
