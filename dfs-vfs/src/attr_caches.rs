//! Builds attribute replies, and keeps what they reveal about inodes that are not open.

use std::{sync::Arc, time::Duration};

use dfs_client::DirEntry;
use dfs_common::{Attr, FileKind, InodeId, XattrPresence};

use crate::{
    cache_lease::ChangeSeq,
    context::MountContext,
    layout_cache::{CachedLayout, FileLayoutCache},
    open_inode::OpenInodes,
    readdir_cache::ReaddirCache,
    types::AttrReply,
    xattr_presence::XattrPresenceCache,
};

/// The layout cache may take this fraction of the client's memory limit, in addition to it.
const LAYOUT_CACHE_DIVISOR: u64 = 8;

/// The cached entries, layouts and attribute flags of one mount.
pub(crate) struct AttrCaches {
    mount: Arc<MountContext>,
    inodes: Arc<OpenInodes>,
    readdir_cache: Arc<ReaddirCache>,
    layouts: FileLayoutCache,
    xattr_presence: XattrPresenceCache,
}

impl AttrCaches {
    pub(crate) fn new(
        mount: Arc<MountContext>,
        inodes: Arc<OpenInodes>,
        readdir_cache: Arc<ReaddirCache>,
    ) -> Self {
        let memory_bytes = mount.client().options().memory_bytes;
        Self {
            mount,
            inodes,
            readdir_cache,
            layouts: FileLayoutCache::new(memory_bytes / LAYOUT_CACHE_DIVISOR),
            xattr_presence: XattrPresenceCache::new(),
        }
    }

    pub(crate) fn layouts(&self) -> &FileLayoutCache {
        &self.layouts
    }

    /// Removes a name that a listing has cached, and returns its attributes if they are valid.
    pub(crate) fn take_entry(&self, dir: InodeId, name: &[u8]) -> Option<(Attr, ChangeSeq)> {
        self.readdir_cache.take(self.mount.cache(), dir, name)
    }

    /// Evicts a changed name. Call after recording the change of its directory.
    pub(crate) fn evict_entry(&self, dir: InodeId, name: &[u8]) {
        self.readdir_cache.evict(dir, name);
    }

    pub(crate) fn xattr_presence(&self, ino: InodeId) -> Option<XattrPresence> {
        self.xattr_presence.get(self.mount.cache(), ino)
    }

    /// Keeps the attribute flags of `attr`, which was requested at `seq`.
    pub(crate) fn record_xattr_presence(&self, seq: ChangeSeq, attr: &Attr) {
        self.xattr_presence.insert(self.mount.cache(), seq, attr);
    }

    /// Builds the reply for `attr`, which was requested at `seq`, with the uncommitted changes of
    /// this mount on top.
    pub(crate) fn attr_reply(&self, seq: ChangeSeq, attr: Attr) -> AttrReply {
        self.mount.cache().evict_older_attr(&attr);
        self.record_xattr_presence(seq, &attr);
        let mut reply = AttrReply {
            ttl: self.mount.cache().ttl(seq, &[attr.ino]),
            attr,
        };
        if reply.attr.kind != FileKind::File {
            return reply;
        }
        if let Some(inode) = self.inodes.get(reply.attr.ino) {
            reply.attr = inode.merge_attr(reply.attr);
            if inode.is_outdated() {
                reply.ttl = Duration::ZERO;
            }
        }
        self.inodes.pages().replace_attr(&reply.attr);
        reply
    }

    /// Like [`Self::attr_reply`], for the result of a lookup.
    pub(crate) fn lookup_reply(&self, seq: ChangeSeq, attr: Attr) -> AttrReply {
        let reply = self.attr_reply(seq, attr);
        self.mount.cache().record_entry_attr(seq, &reply);
        reply
    }

    /// Keeps `entries` of `dir`, which were requested at `seq`, for the next lookup of each name.
    pub(crate) fn cache_entries(&self, dir: InodeId, seq: ChangeSeq, entries: &[DirEntry]) {
        let cacheable = entries
            .iter()
            .filter_map(|entry| Some((entry.name.as_slice(), entry.attr.as_ref()?)))
            // A file that is open here may be visible only on this mount.
            .filter(|(_, attr)| self.inodes.get(attr.ino).is_none())
            .filter(|(_, attr)| attr.kind == FileKind::Directory || attr.nlink == 1);
        self.readdir_cache
            .insert(self.mount.cache(), dir, seq, cacheable);
    }

    /// Returns the cached layout of a file that is not open, if it may be used without validation.
    pub(crate) fn trusted_layout(&self, ino: InodeId) -> Option<CachedLayout> {
        if !self.mount.trusts_cached_files() {
            return None;
        }
        let cached = self.layouts.get(ino)?;
        let attr = cached.layout.attr();
        // A response can reveal a change before the change feed does.
        let is_superseded = self.inodes.pages().generation(ino) > Some(attr.generation);
        let has_changed = self.mount.cache().has_changed(cached.requested_at, &[ino]);
        // The release of an unlinked file is not reported.
        (attr.nlink > 0 && !is_superseded && !has_changed).then_some(cached)
    }

    /// Records the attributes in the response to a mutation that was sent at `seq`.
    pub(crate) fn record_mutation(&self, seq: ChangeSeq, attr: &Attr) {
        self.mount.cache().record_local_attr(seq, attr.clone());
        if let Some(inode) = self.inodes.get(attr.ino) {
            inode.merge_attr(attr.clone());
        }
    }
}
