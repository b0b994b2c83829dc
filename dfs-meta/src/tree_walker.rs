//! Traverses a directory tree.
//!
//! The traversal reads from disk, so it belongs on the blocking pool. Its memory is proportional to
//! the depth of the tree, not to its size.

use dfs_fsm::{DirEntry, MetaState};
use dfs_types::{Attr, FileKind, InodeId};

/// Number of directory entries read at a time.
const PAGE_ENTRIES: usize = 256;

/// A directory on the path from the root of the traversal to the current position.
struct OpenDirectory {
    ino: InodeId,
    /// The name after which the next page starts; `None` after the last page.
    cursor: Option<Vec<u8>>,
    /// The subdirectories of the last page that have not been entered yet.
    subdirectories: Vec<InodeId>,
}

impl OpenDirectory {
    fn new(ino: InodeId) -> Self {
        Self {
            ino,
            cursor: Some(Vec::new()),
            subdirectories: Vec::new(),
        }
    }
}

/// The position of a traversal. It holds no `MetaState`, so a long traversal can continue in a
/// newer copy of the state. The traversal may then miss or repeat the entries that have been moved.
pub(crate) struct TreeCursor {
    stack: Vec<OpenDirectory>,
}

impl TreeCursor {
    /// Starts with the entries of the directory `root`.
    pub(crate) fn new(root: InodeId) -> Self {
        Self {
            stack: vec![OpenDirectory::new(root)],
        }
    }

    /// Returns a directory and some of its entries; `None` at the end of the tree. Only the
    /// subdirectories that `should_enter` accepts are visited later.
    pub(crate) fn next_page(
        &mut self,
        state: &MetaState,
        should_enter: impl Fn(&DirEntry) -> bool,
    ) -> Option<(InodeId, Vec<DirEntry>)> {
        loop {
            let directory = self.stack.last_mut()?;
            if let Some(child) = directory.subdirectories.pop() {
                self.stack.push(OpenDirectory::new(child));
                continue;
            }
            // The directory may have been removed since it was found.
            let page = directory.cursor.take().and_then(|after| {
                let namespace = state.namespace();
                namespace.readdir(directory.ino, &after, PAGE_ENTRIES).ok()
            });
            let Some(page) = page else {
                self.stack.pop();
                continue;
            };
            if !page.end {
                directory.cursor = page.entries.last().map(|entry| entry.name.clone());
            }
            for entry in &page.entries {
                if entry.attr.kind == FileKind::Directory && should_enter(entry) {
                    directory.subdirectories.push(entry.attr.ino);
                }
            }
            return Some((directory.ino, page.entries));
        }
    }
}

/// Yields the attributes of an inode and of every entry below it, in an immutable copy of the
/// state. An inode with several names is yielded once for each.
pub(crate) struct TreeWalker {
    state: MetaState,
    cursor: TreeCursor,
    /// Entries that have been read but not yielded.
    page: Vec<Attr>,
}

impl TreeWalker {
    /// Starts at `root`, which must have been read from `state`.
    pub(crate) fn new(state: MetaState, root: Attr) -> Self {
        Self {
            state,
            cursor: TreeCursor::new(root.ino),
            page: vec![root],
        }
    }
}

impl Iterator for TreeWalker {
    type Item = Attr;

    fn next(&mut self) -> Option<Attr> {
        while self.page.is_empty() {
            let (_, entries) = self.cursor.next_page(&self.state, |_| true)?;
            self.page
                .extend(entries.into_iter().map(|entry| entry.attr));
        }
        self.page.pop()
    }
}
