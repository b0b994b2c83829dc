//! Resets the attributes of a live inode to those in a snapshot.

use std::collections::BTreeMap;

use dfs_client::{Client, Error, XattrMode};
use dfs_types::{Attr, InodeId, SetAttr, SetTime};

/// Gives `ino` the owner, extended attributes, mode and modification time of `source`. Returns the
/// number of mutations, which is 0 if they were equal.
pub(super) async fn reset(client: &Client, source: &Attr, ino: InodeId) -> Result<u32, Error> {
    let mut live = client.getattr(ino).await?;
    if super::is_unchanged(source, &live) {
        return Ok(0);
    }
    let mut mutations = 0;

    // The order matters: a new owner clears file capabilities, and an access ACL changes the mode.
    if (live.uid, live.gid) != (source.uid, source.gid) {
        let owner = SetAttr {
            uid: Some(source.uid),
            gid: Some(source.gid),
            ..SetAttr::default()
        };
        live = client.setattr(ino, owner).await?;
        mutations += 1;
    }

    let wanted = BTreeMap::from_iter(client.xattrs(source.ino).await?);
    let found = BTreeMap::from_iter(client.xattrs(ino).await?);
    for name in found.keys().filter(|name| !wanted.contains_key(*name)) {
        live = client.removexattr(ino, name).await?;
        mutations += 1;
    }
    for (name, value) in &wanted {
        if found.get(name) != Some(value) {
            live = client.setxattr(ino, name, value, XattrMode::Any).await?;
            mutations += 1;
        }
    }

    if live.mode != source.mode || live.mtime != source.mtime {
        let change = SetAttr {
            mode: Some(source.mode).filter(|mode| *mode != live.mode),
            atime: Some(SetTime::At(source.atime)),
            mtime: Some(SetTime::At(source.mtime)),
            ..SetAttr::default()
        };
        client.setattr(ino, change).await?;
        mutations += 1;
    }
    Ok(mutations)
}
