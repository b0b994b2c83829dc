//! Directories as S3 shows them: searching them for objects, hiding them, and removing them once
//! they are empty.
//!
//! What S3 shows of a directory depends on its [`DirectoryMark`].
//!
//! Unless its whole bucket is deleted, the gateway does not remove a directory that a later PUT
//! would create again with other permissions. If an administrator has made `dir` private and the
//! gateway removed it when it became empty, the next PUT of `dir/x` would recreate it readable for
//! everybody.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    time::{Duration, Instant},
};

use dfs_client::{
    Attr, Client, Error, ErrorCode, FileKind, ListDepth, ListQuery, ListedFile, XattrMode,
};
use dfs_rpc::security::AccessKeyId;
use dfs_types::{
    acl::{ACCESS_ACL_XATTR, DEFAULT_ACL_XATTR},
    checksum::crc32c,
};
use parking_lot::Mutex;

use super::{
    directory_mark::{DirectoryMark, IMPLICIT, KEPT},
    object::{OBJECT_XATTR, XATTR_PREFIX},
    path,
};
use crate::error::{Result, ignore};

/// The umask for new files and directories. It does not apply if their parent has a default ACL.
pub(crate) const UMASK: u32 = 0o022;
const SET_GROUP_ID: u32 = 0o2000;
/// Maximum number of emptied directories per access key that wait for their removal. Further
/// directories are not removed.
const EMPTIED_MAX: usize = 1 << 14;
/// Maximum number of entries in a tree of hidden directories that a PUT removes in order to take
/// the tree's name.
const REPLACED_MAX: u32 = 256;
/// The [cost](listing_cost) at which a search for objects gives up. Without a limit, whoever
/// creates a large tree of hidden directories could keep a request busy for an arbitrary time.
pub(crate) const SEARCH_COST_MAX: usize = 1 << 18;

/// Returns whether a listed entry proves that an object exists: the entry is a regular file, or a
/// directory that S3 shows even when it is empty.
pub(crate) fn implies_object(entry: &ListedFile) -> bool {
    match entry.attr.kind {
        FileKind::File => true,
        FileKind::Directory => !DirectoryMark::of(entry.xattr.as_deref()).is_implicit(),
        _ => false,
    }
}

/// Estimates the leader's work for one page of a listing, as a number of entries. The request
/// itself costs about as much as 32 entries.
pub(crate) fn listing_cost(entries: &[ListedFile]) -> usize {
    entries.len().max(32)
}

/// Returns whether there is an object below the directory `path`, which has slashes at both ends.
/// Only paths that sort after `after` count. If the search reaches [`SEARCH_COST_MAX`], the
/// directory is assumed to have an object.
pub(crate) async fn has_objects(client: &Client, path: &[u8], after: &[u8]) -> Result<bool> {
    Ok(search(client, path, after).await?.0)
}

/// Like [`has_objects`], but also returns the [cost](listing_cost).
pub(crate) async fn search(client: &Client, path: &[u8], after: &[u8]) -> Result<(bool, usize)> {
    let mut after = after.to_vec();
    let mut cost = 0;
    // Start with a small page, because the first object is usually the first entry or lies below a
    // few directories.
    let mut limit = 8;
    while cost < SEARCH_COST_MAX {
        let query = ListQuery {
            prefix: path,
            after: &after,
            limit,
            depth: ListDepth::Tree,
            xattr: Some(OBJECT_XATTR.as_bytes()),
        };
        let mut page = client.list_files(query).await?;
        cost += listing_cost(&page.files);
        let is_object =
            |entry: &ListedFile| implies_object(entry) && path::key_of(&entry.path).is_some();
        if page.files.iter().any(is_object) {
            break;
        }
        match page.files.pop() {
            Some(last) if !page.end => after = last.path,
            Some(_) | None => return Ok((false, cost)),
        }
        limit = 1024;
    }
    Ok((true, cost))
}

/// Marks a directory as implied. The mark records the directory's mode, owner and ACLs. If any of
/// these changes later, the mark no longer matches, and the gateway does not remove the directory.
pub(crate) async fn mark_implied(
    client: &Client,
    dir: &Attr,
    mode: XattrMode,
) -> std::result::Result<Attr, Error> {
    let value = implied_mark(client, dir).await?;
    client
        .setxattr(dir.ino, OBJECT_XATTR.as_bytes(), &value, mode)
        .await
}

async fn implied_mark(client: &Client, dir: &Attr) -> std::result::Result<Vec<u8>, Error> {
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

/// A directory below a bucket.
pub(crate) struct KeyDirectory<'a> {
    client: &'a Client,
    parent: Attr,
    name: &'a [u8],
    attr: Attr,
    object_xattr: Option<Vec<u8>>,
}

impl<'a> KeyDirectory<'a> {
    /// Looks up the path with the components `names`. Returns `None` if the path is not a
    /// directory, or is the bucket itself.
    pub(crate) async fn find(client: &'a Client, names: &[&'a [u8]]) -> Result<Option<Self>> {
        let mut lookup = path::look_up(client, names, Some(OBJECT_XATTR.as_bytes())).await?;
        let is_complete = lookup.attrs.len() == names.len();
        let attr = lookup
            .attrs
            .pop()
            .filter(|attr| is_complete && attr.kind == FileKind::Directory);
        Ok(attr.zip(lookup.attrs.pop()).map(|(attr, parent)| Self {
            client,
            parent,
            name: names[names.len() - 1],
            attr,
            object_xattr: lookup.xattrs.remove(OBJECT_XATTR.as_bytes()),
        }))
    }

    pub(crate) fn mark(&self) -> DirectoryMark {
        DirectoryMark::of(self.object_xattr.as_deref())
    }

    /// Hides an unmarked directory from S3 for as long as it has no objects.
    pub(crate) async fn hide(&self) -> Result<()> {
        // A concurrent PUT of `dir/` may have marked the directory as an object. That mark must
        // stay.
        let hidden = self.set_mark(KEPT, XattrMode::Create).await;
        ignore(hidden, ErrorCode::AlreadyExists)
    }

    async fn set_mark(&self, value: &[u8], mode: XattrMode) -> std::result::Result<Attr, Error> {
        self.client
            .setxattr(self.attr.ino, OBJECT_XATTR.as_bytes(), value, mode)
            .await
    }

    /// Returns whether removing the directory loses nothing: a later PUT would create it with the
    /// same permissions, it is not the root of a subvolume, and it has no user attributes other
    /// than those of S3.
    async fn is_reproducible(&self) -> Result<bool> {
        let Self {
            client,
            parent,
            attr,
            ..
        } = self;
        let has_initial_permissions = if self.mark() == DirectoryMark::Implied {
            // Release 0.2.0 gave this mark to any directory whose key was deleted, including
            // private ones. So the mode must also be one that a PUT could have produced.
            let may_be_from_put = attr.mode & 0o005 == 0o005 || parent.xattrs.has_default_acl;
            may_be_from_put && self.object_xattr == Some(implied_mark(client, attr).await?)
        } else {
            let identity = client.options().credentials.credential().scope.identity;
            let (uid, own_gid) = identity.map(parent.uid, parent.gid);
            let inherited = parent.mode & SET_GROUP_ID;
            let gid = if inherited == 0 { own_gid } else { parent.gid };
            let has_acl = attr.xattrs.has_access_acl
                || attr.xattrs.has_default_acl
                || parent.xattrs.has_default_acl;
            !has_acl && (attr.uid, attr.gid, attr.mode) == (uid, gid, (0o777 & !UMASK) | inherited)
        };
        if !has_initial_permissions || attr.subvolume != parent.subvolume {
            return Ok(false);
        }
        let is_foreign = |name: &Vec<u8>| {
            name.starts_with(b"user.") && !name.starts_with(XATTR_PREFIX.as_bytes())
        };
        Ok(!client.listxattr(attr.ino).await?.iter().any(is_foreign))
    }

    /// Returns whether the directory has no entries. Callers ask before they try rmdir, because
    /// even a failed rmdir costs an entry in the Raft log.
    async fn is_empty(&self) -> Result<bool> {
        let first = self.client.readdir(self.attr.ino, b"", 1, false).await?;
        Ok(first.entries.is_empty())
    }

    /// Removes the directory like rmdir(2), if it is empty and reproducible. Returns whether it is
    /// gone.
    async fn try_remove(&self) -> Result<bool> {
        if !self.is_empty().await? || !self.is_reproducible().await? {
            return Ok(false);
        }
        match self.client.rmdir(self.parent.ino, self.name).await {
            Err(error) if error.code() == ErrorCode::NotEmpty => Ok(false),
            removed => ignore(removed, ErrorCode::NotFound).map(|()| true),
        }
    }

    /// Deletes the object `dir/`. The objects below the directory remain.
    pub(crate) async fn delete_key(&self) -> Result<()> {
        // After each write, Hadoop deletes the keys of all ancestors of the file. Such a request
        // does not mean that an implied directory is unwanted, so the directory is left as it is.
        if self.mark() == DirectoryMark::Implied || self.try_remove().await? {
            return Ok(());
        }
        match self.mark() {
            DirectoryMark::Marker if self.is_reproducible().await? => {
                mark_implied(self.client, &self.attr, XattrMode::Any).await?;
            }
            DirectoryMark::Marker => _ = self.set_mark(KEPT, XattrMode::Any).await?,
            DirectoryMark::Unmarked => self.hide().await?,
            DirectoryMark::Implied | DirectoryMark::Kept => {}
        }
        Ok(())
    }

    /// Removes an implied directory that is empty. Returns whether it is gone. Fails with
    /// `PreconditionFailed` if a mount uses it.
    pub(crate) async fn remove_if_implied(&self) -> Result<bool> {
        if self.mark() != DirectoryMark::Implied
            || !self.is_empty().await?
            || !self.is_reproducible().await?
        {
            return Ok(false);
        }
        self.client
            .rmdir_unchanged(self.parent.ino, self.name, &self.attr)
            .await?;
        Ok(true)
    }
}

/// Returns whether S3 does not show the directory `names`.
pub(crate) async fn is_hidden(client: &Client, names: &[&[u8]]) -> Result<bool> {
    let dir = KeyDirectory::find(client, names).await?;
    Ok(dir.is_none_or(|dir| dir.mark().is_implicit())
        && !has_objects(client, &path::of_directory(names), b"").await?)
}

/// Removes a tree that [`is_hidden`], so that an object can take its name. Returns whether it is
/// gone.
pub(crate) async fn remove_hidden(client: &Client, names: &[&[u8]]) -> Result<bool> {
    let top = path::of_directory(names);
    let query = ListQuery {
        prefix: &top,
        after: b"",
        limit: REPLACED_MAX,
        depth: ListDepth::Tree,
        xattr: Some(OBJECT_XATTR.as_bytes()),
    };
    let page = client.list_files(query).await?;
    if !page.end || page.files.iter().any(implies_object) {
        return Ok(false);
    }
    let nested = page.files.iter().rev().map(|entry| &entry.path);
    for path in nested.chain([&top]) {
        let is_removed = match KeyDirectory::find(client, &path::names_of(path)).await? {
            Some(dir) => dir.mark().is_implicit() && dir.try_remove().await?,
            None => true,
        };
        if !is_removed {
            return Ok(false);
        }
    }
    Ok(true)
}

/// The implied directories that have lost their last object and wait for their removal. They are
/// grouped by the access key that deleted the object, and each has the time of that deletion.
///
/// Removing such a directory at once would break a bind mount of it, or a process whose working
/// directory it is, although the next object may arrive a moment later.
#[derive(Default)]
pub(crate) struct EmptiedDirectories(Mutex<HashMap<AccessKeyId, BTreeMap<Vec<u8>, Instant>>>);

impl EmptiedDirectories {
    /// Schedules the removal of the directory `path`, which has slashes at both ends.
    pub(crate) fn insert(&self, key: AccessKeyId, path: Vec<u8>) {
        let mut all = self.0.lock();
        let paths = all.entry(key).or_default();
        if paths.len() < EMPTIED_MAX {
            paths.insert(path, Instant::now());
        }
    }

    pub(crate) fn contains(&self, key: AccessKeyId) -> bool {
        self.0.lock().contains_key(&key)
    }

    /// Forgets the keys that have no directories, or are not among `keys`.
    pub(crate) fn retain_keys(&self, keys: &HashSet<AccessKeyId>) {
        self.0
            .lock()
            .retain(|key, paths| keys.contains(key) && !paths.is_empty());
    }

    /// Removes the directories of `key` that were emptied at least `delay` ago, with `client`.
    pub(crate) async fn remove_due(&self, key: AccessKeyId, client: &Client, delay: Duration) {
        let mut due = self.0.lock().get(&key).cloned().unwrap_or_default();
        due.retain(|_, since| since.elapsed() >= delay);
        // A directory sorts before its subdirectories and must be removed after them, so start at
        // the end.
        while let Some((path, since)) = due.pop_last() {
            let names = path::names_of(&path);
            let removed = async {
                match KeyDirectory::find(client, &names).await? {
                    Some(dir) => dir.remove_if_implied().await,
                    None => Ok(false),
                }
            };
            match removed.await {
                // Try the parent too. An earlier round may have dropped the parent from the
                // schedule because this directory was still in it.
                Ok(true) => _ = due.insert(path::of_directory(&names[..names.len() - 1]), since),
                Ok(false) => {}
                Err(error) => {
                    tracing::debug!(path = %path.escape_ascii(), %error, "an empty directory stays");
                    if error.is(ErrorCode::PreconditionFailed) {
                        self.insert(key, path);
                        continue;
                    }
                }
            }
            if let Some(paths) = self.0.lock().get_mut(&key) {
                paths.remove(&path);
            }
        }
    }
}
