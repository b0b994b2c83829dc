//! Traverses a directory tree in an immutable copy of the state.
//!
//! The traversal reads from disk, so it belongs on the blocking pool. Its memory is proportional to
//! the depth of the tree, not to its size.

use dfs_fsm::MetaState;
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

/// Yields the attributes of an inode and of every entry below it. An inode with several names is
/// yielded once for each.
pub(crate) struct TreeWalker {
    state: MetaState,
    stack: Vec<OpenDirectory>,
    /// Entries that have been read but not yielded.
    page: Vec<Attr>,
}

impl TreeWalker {
    /// Starts at `root`, which must have been read from `state`.
    pub(crate) fn new(state: MetaState, root: Attr) -> Self {
        let mut stack = Vec::new();
        if root.kind == FileKind::Directory {
            stack.push(OpenDirectory::new(root.ino));
        }
        Self {
            state,
            stack,
            page: vec![root],
        }
    }
}

impl Iterator for TreeWalker {
    type Item = Attr;

    fn next(&mut self) -> Option<Attr> {
        while self.page.is_empty() {
            let directory = self.stack.last_mut()?;
            if let Some(child) = directory.subdirectories.pop() {
                self.stack.push(OpenDirectory::new(child));
                continue;
            }
            let Some(after) = directory.cursor.take() else {
                self.stack.pop();
                continue;
            };
            let page = self
                .state
                .namespace()
                .readdir(directory.ino, &after, PAGE_ENTRIES)
                .expect("the directory was found in the same state");
            if !page.end {
                directory.cursor = page.entries.last().map(|entry| entry.name.clone());
            }
            for entry in page.entries {
                if entry.attr.kind == FileKind::Directory {
                    directory.subdirectories.push(entry.attr.ino);
                }
                self.page.push(entry.attr);
            }
        }
        self.page.pop()
    }
}
