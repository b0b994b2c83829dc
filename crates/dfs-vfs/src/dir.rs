//! Open directories: fetches listings page by page and serves them by offset.
//!
//! The cluster resumes a listing after a name, but POSIX requires offsets that seekdir(3) can
//! return to. Offset 0 is `.`, 1 is `..`, and entry `i` has offset `i + 2`. The name at each offset
//! is remembered ([`NameIndex`]), so offsets stay exact even while entries are removed (`rm -r`).
//! When a new process takes over the mount, it inherits the index after an upgrade, but not after a
//! crash. Without the index, a partly read listing fails, because resuming it could skip entries.
//!
//! The kernel is not allowed to cache listings, because its readdir cache has no timeout. A
//! repeated listing is served from the client's metadata cache.

mod name_index;

use std::{collections::BTreeMap, sync::Arc};

use dfs_client::{DirEntry, DirPage};
use dfs_rpc::request_id;
use dfs_types::{FileKind, InodeId};
use futures::FutureExt as _;
use tokio::sync::Mutex;
use tokio_util::task::AbortOnDropHandle;

use self::name_index::NameIndex;
use crate::{
    context::MountContext,
    error::Error,
    file::inode_table::OpenInodes,
    handles::HandleTable,
    scan::FilePrefetcher,
    takeover::{CheckpointEntry, CheckpointLog, CheckpointRecord, NAMES_BYTES},
    types::{EntryReply, placeholder_attr},
};

/// Entries per page. With attributes a page takes about 300 KB, so two pages plus one prefetched
/// take less than 1 MiB.
const PAGE_ENTRIES: u32 = 2048;
/// Entries in the first page, if it is fetched with attributes. This page is smaller, because the
/// kernel requests attributes at the start of every listing, even if the application needs only
/// names. For later entries, the kernel requests attributes only if the application uses them.
const FIRST_PAGE_ENTRIES: u32 = 512;
/// The offset after the last entry. It is the same for all listings, so a reader at the end never
/// depends on the name index. It fits into a 32-bit `off_t`, and no directory has that many
/// entries.
const END: u64 = i32::MAX as u64;

/// A directory entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReaddirEntry<'a> {
    /// The file name.
    pub name: &'a [u8],
    /// The inode that the name refers to.
    pub ino: InodeId,
    /// The file type.
    pub kind: FileKind,
    /// Offset of the next entry.
    pub next: u64,
    /// Attributes, if requested. The kernel counts entries with attributes as looked up, except `.`
    /// and `..`.
    pub attr: Option<EntryReply>,
}

/// An open directory.
struct DirStream {
    ino: InodeId,
    handle: u64,
    cursor: Mutex<DirCursor>,
    _recorded: CheckpointEntry,
}

#[derive(Default)]
struct DirCursor {
    parent: Option<InodeId>,
    page: Option<CursorPage>,
    /// A second cached page of the same listing, so that a reader that goes back across a page
    /// boundary needs no request.
    other: Option<CursorPage>,
    prefetch: Option<PagePrefetch>,
    index: NameIndex,
    /// Whether the process that served the mount before a takeover may have returned entries that
    /// are not in `index`. An offset beyond the last indexed name then cannot be resolved by
    /// listing further, because the directory may have changed since.
    is_partial: bool,
}

struct CursorPage {
    /// Index of the first entry.
    first: u64,
    entries: Vec<DirEntry>,
    is_last: bool,
    with_attrs: bool,
}

struct PagePrefetch {
    after: Vec<u8>,
    with_attrs: bool,
    /// The files in the directory that this mount had created and not yet committed when the
    /// request was sent.
    uncommitted: Vec<DirEntry>,
    task: AbortOnDropHandle<Result<DirPage, dfs_client::Error>>,
}

impl CursorPage {
    fn end(&self) -> u64 {
        self.first + self.entries.len() as u64
    }

    fn contains(&self, index: u64) -> bool {
        (self.first..self.end()).contains(&index)
    }

    /// Whether the page contains entry `index`, with attributes if they are needed.
    fn serves(&self, index: u64, with_attrs: bool) -> bool {
        self.contains(index) && (self.with_attrs || !with_attrs)
    }
}

/// The open directories of one mount.
pub(crate) struct OpenDirs {
    mount: Arc<MountContext>,
    inodes: Arc<OpenInodes>,
    file_prefetcher: Arc<FilePrefetcher>,
    checkpoint_log: CheckpointLog,
    dirs: HandleTable<DirStream>,
}

impl OpenDirs {
    pub(crate) fn new(
        mount: Arc<MountContext>,
        inodes: Arc<OpenInodes>,
        file_prefetcher: Arc<FilePrefetcher>,
        checkpoint_log: CheckpointLog,
    ) -> Self {
        Self {
            mount,
            inodes,
            file_prefetcher,
            checkpoint_log,
            dirs: HandleTable::new(),
        }
    }

    /// Allocates new handles from `first` on.
    pub(crate) fn continue_at(&self, first: u64) {
        self.dirs.continue_at(first);
    }

    pub(crate) fn contains(&self, ino: InodeId) -> bool {
        self.dirs.map(|stream| stream.ino).contains(&ino)
    }

    /// Opens a directory, and returns its handle.
    pub(crate) fn open(&self, ino: InodeId) -> Result<u64, Error> {
        let handle = self.dirs.allocate();
        let _recorded = self
            .checkpoint_log
            .add(CheckpointRecord::Directory { handle, ino })?;
        let stream = DirStream {
            ino,
            handle,
            cursor: Mutex::default(),
            _recorded,
        };
        self.dirs.insert(handle, stream);
        Ok(handle)
    }

    /// Closes a directory handle.
    pub(crate) fn release(&self, handle: u64) {
        self.dirs.remove(handle);
    }

    /// Restores a directory handle from the process that served the mount before a takeover, with
    /// its name index.
    pub(crate) fn inherit(
        &self,
        handle: u64,
        ino: InodeId,
        order: NameIndex,
        _recorded: CheckpointEntry,
    ) {
        let cursor = Mutex::new(DirCursor {
            index: order,
            is_partial: true,
            ..DirCursor::default()
        });
        self.dirs.insert(
            handle,
            DirStream {
                ino,
                handle,
                cursor,
                _recorded,
            },
        );
    }

    /// Records the name indexes of all open directories for the process that takes over the mount.
    /// The records exist until the returned entries are dropped. No operation may be in progress.
    pub(crate) async fn checkpoint_listings(&self) -> Result<Vec<CheckpointEntry>, Error> {
        let mut recorded = Vec::new();
        for stream in self.dirs.all() {
            let handle = stream.handle;
            let cursor = stream.cursor.lock().await;
            let order = &cursor.index;
            for (part, names) in (0..).zip(order.text().chunks(NAMES_BYTES)) {
                let mut text = [0; NAMES_BYTES];
                text[..names.len()].copy_from_slice(names);
                recorded.push(self.checkpoint_log.add(CheckpointRecord::Names {
                    handle,
                    first: order.first(),
                    part,
                    text,
                })?);
            }
        }
        Ok(recorded)
    }

    /// Passes the entries of the open directory `handle` to `sink`, starting at `offset`. `sink`
    /// returns `true` if it is full and did not take the entry.
    pub(crate) async fn read(
        &self,
        handle: u64,
        offset: u64,
        with_attrs: bool,
        mut sink: impl FnMut(ReaddirEntry<'_>) -> bool + Send,
    ) -> Result<(), Error> {
        let stream = self.dirs.get(handle)?;
        let mut cursor = stream.cursor.lock().await;
        if offset == END {
            return Ok(());
        }
        if offset == 0 {
            // rewinddir(3) shows the current content of the directory.
            *cursor = DirCursor::default();
        }
        self.seek_page(
            stream.ino,
            &mut cursor,
            offset.saturating_sub(2),
            with_attrs,
        )
        .await?;
        // The parent of the mount's root is not visible.
        let parent = cursor
            .parent
            .filter(|_| stream.ino != self.mount.options().root)
            .unwrap_or(stream.ino);
        for (at, name, ino) in [(0, &b"."[..], stream.ino), (1, b"..", parent)] {
            let attr = with_attrs.then(|| EntryReply::uncached(placeholder_attr(ino)));
            if offset <= at
                && sink(ReaddirEntry {
                    name,
                    ino,
                    kind: FileKind::Directory,
                    next: at + 1,
                    attr,
                })
            {
                return Ok(());
            }
        }
        let mut index = offset.saturating_sub(2);
        loop {
            self.seek_page(stream.ino, &mut cursor, index, with_attrs)
                .await?;
            let Some(page) = cursor.page.as_ref().filter(|page| page.contains(index)) else {
                return Ok(());
            };
            let at = usize::try_from(index - page.first).expect("pages are small");
            for entry in &page.entries[at..] {
                index += 1;
                let attr = with_attrs.then(|| entry.attr.clone()).flatten();
                let attr = attr.map(|attr| self.inodes.entry_reply(stream.ino, &entry.name, attr));
                let next = if page.is_last && index == page.end() {
                    END
                } else {
                    index + 2
                };
                let entry = ReaddirEntry {
                    name: &entry.name,
                    ino: entry.ino,
                    kind: entry.kind,
                    next,
                    attr,
                };
                if sink(entry) {
                    return Ok(());
                }
            }
            // The timeouts of the entries so far were computed from the remaining time of this
            // mount's cache lease. Fetching another page would delay the reply, and the kernel
            // would then cache those entries beyond the lease.
            if with_attrs {
                return Ok(());
            }
        }
    }

    /// Makes the page with entry `index` the current one, or the last page if there is no such
    /// entry.
    async fn seek_page(
        &self,
        ino: InodeId,
        cursor: &mut DirCursor,
        index: u64,
        with_attrs: bool,
    ) -> Result<(), Error> {
        loop {
            if let Some(page) = &cursor.page
                && (page.serves(index, with_attrs) || page.is_last && index >= page.end())
            {
                return Ok(());
            }
            if cursor
                .other
                .as_ref()
                .is_some_and(|page| page.serves(index, with_attrs))
            {
                std::mem::swap(&mut cursor.page, &mut cursor.other);
                cursor.prefetch = None;
                continue;
            }
            // Fetch the next page, an earlier one, or the same one with attributes. After
            // seekdir(3) beyond the indexed names, the preceding pages are fetched first.
            let first = if cursor.is_partial {
                index
            } else {
                index.min(cursor.index.end())
            };
            let (first, after) = match cursor.index.before(first) {
                Some(after) => (first, after.to_vec()),
                // The oldest names of a very long listing have been evicted.
                None if !cursor.is_partial => (0, Vec::new()),
                None => {
                    return Err(Error::DirOffsetLost);
                }
            };
            self.fetch_page(ino, cursor, first, after, with_attrs)
                .boxed()
                .await?;
            cursor.is_partial = false;
        }
    }

    /// Fetches the page that starts at entry `first`, after the name `after`, and prefetches the
    /// next page. `with_attrs` says whether the kernel needs attributes.
    async fn fetch_page(
        &self,
        ino: InodeId,
        cursor: &mut DirCursor,
        first: u64,
        after: Vec<u8>,
        with_attrs: bool,
    ) -> Result<(), Error> {
        let prefetch = cursor
            .prefetch
            .take()
            .filter(|prefetch| prefetch.after == after && (prefetch.with_attrs || !with_attrs));
        let is_probe = with_attrs && first == 0;
        let (page, with_attrs, mut uncommitted) = match prefetch {
            Some(PagePrefetch {
                task,
                with_attrs,
                uncommitted,
                ..
            }) => {
                let page = task
                    .await
                    .map_err(|error| Error::Prefetch(Arc::new(error)))?;
                (page?, with_attrs, uncommitted)
            }
            None => {
                let limit = if is_probe {
                    FIRST_PAGE_ENTRIES
                } else {
                    PAGE_ENTRIES
                };
                let uncommitted = self.uncommitted_entries(ino, &after);
                let page = self
                    .mount
                    .client()
                    .readdir(ino, &after, limit, with_attrs)
                    .await?;
                (page, with_attrs, uncommitted)
            }
        };
        cursor.parent = Some(page.parent);
        self.file_prefetcher.record_page(ino, &after, &page);
        let last = page.entries.last().map(|entry| entry.name.clone());
        if let (false, Some(after)) = (page.end, last.clone()) {
            let client = self.mount.client().clone();
            let uncommitted = self.uncommitted_entries(ino, &after);
            let name = after.clone();
            let with_attrs = with_attrs && !is_probe;
            let task = tokio::spawn(request_id::propagate(async move {
                client.readdir(ino, &name, PAGE_ENTRIES, with_attrs).await
            }));
            cursor.prefetch = Some(PagePrefetch {
                after,
                with_attrs,
                uncommitted,
                task: AbortOnDropHandle::new(task),
            });
        }
        // Treat an empty page as the last, or the listing would never end.
        let is_last = page.end || page.entries.is_empty();
        let upto = if is_last { None } else { last };
        // `uncommitted` was collected before the request was sent. If it were collected afterwards,
        // a file that is committed during the request could be missing both from the page and from
        // `uncommitted`.
        uncommitted.retain(|entry| upto.as_ref().is_none_or(|upto| entry.name <= *upto));
        let entries = merge_entries(page.entries, uncommitted);
        cursor.index.replace_from(first, &after, &entries);
        let before = cursor.page.replace(CursorPage {
            first,
            entries,
            is_last,
            with_attrs,
        });
        // Entries from `first` on may have been renumbered.
        cursor.other = before.filter(|page| page.end() <= first);
        Ok(())
    }

    /// This mount's uncommitted files in `dir` whose names sort after `after`.
    fn uncommitted_entries(&self, dir: InodeId, after: &[u8]) -> Vec<DirEntry> {
        let names: Vec<(Vec<u8>, InodeId)> = {
            let names = self.inodes.uncommitted_names();
            names
                .list(dir, after)
                .map(|(name, ino)| (name.to_vec(), ino))
                .collect()
        };
        let mut entries = Vec::new();
        for (name, ino) in names {
            if let Some(inode) = self.inodes.get(ino).filter(|inode| inode.is_new()) {
                entries.push(DirEntry {
                    name,
                    ino,
                    kind: FileKind::File,
                    attr: inode.known_attr(),
                });
            }
        }
        entries
    }
}

/// Merges uncommitted files into a page. If both have a name, the cluster's entry wins.
fn merge_entries(mut entries: Vec<DirEntry>, uncommitted: Vec<DirEntry>) -> Vec<DirEntry> {
    if !uncommitted.is_empty() {
        entries.extend(uncommitted);
        entries.sort_by(|left, right| left.name.cmp(&right.name));
        entries.dedup_by(|later, earlier| later.name == earlier.name);
    }
    entries
}

/// Rebuilds the name index of each open directory from the checkpoint records, by handle.
pub(crate) fn name_indexes(
    records: &[(CheckpointRecord, CheckpointEntry)],
) -> BTreeMap<u64, NameIndex> {
    let mut parts = BTreeMap::new();
    for (record, _) in records {
        if let CheckpointRecord::Names {
            handle,
            first,
            part,
            text,
        } = record
        {
            parts.insert((*handle, *part), (*first, text));
        }
    }
    let mut texts: BTreeMap<u64, (u64, Vec<u8>)> = BTreeMap::new();
    for ((handle, _), (first, text)) in parts {
        texts
            .entry(handle)
            .or_insert((first, Vec::new()))
            .1
            .extend(text);
    }
    let order = |(first, mut text): (u64, Vec<u8>)| {
        text.truncate(
            text.iter()
                .rposition(|byte| *byte != 0)
                .map_or(0, |last| last + 1),
        );
        NameIndex::from_parts(first, text)
    };
    texts
        .into_iter()
        .map(|(handle, text)| (handle, order(text)))
        .collect()
}
