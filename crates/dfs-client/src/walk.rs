//! The tree walker of uploads, downloads, clones, removals, snapshot restores and mirror checks.
//!
//! [`walk_tree`] decides which directory is next, and a [`TreeVisitor`] lists the directory and
//! does the work. The walk is depth first: it starts the subdirectories of one page before it reads
//! the next page, so memory grows with the depth of the tree and not with its size. It does not
//! recurse, because a tree can be too deep for the thread's stack.

use std::collections::{BTreeMap, HashMap};

use dfs_types::Attr;
use futures::{StreamExt as _, stream::FuturesUnordered};

use crate::{DirPage, Error};

/// Directory entries that a visitor requests at a time.
pub const PAGE_ENTRIES: u32 = 1024;
/// Entries of a page that a visitor handles concurrently. The leader batches concurrent mutations
/// into one log entry.
pub const ENTRIES_PARALLEL: usize = 64;

/// The work that [`walk_tree`] does in each directory.
pub trait TreeVisitor {
    /// What the visitor needs to know about a directory.
    type Directory;
    /// The error that ends the walk.
    type Error;
    /// Maximum number of concurrent calls of [`Self::visit`] and [`Self::leave`]; at least 1.
    const DIRECTORIES_PARALLEL: usize = 1;

    /// Handles the page of entries that follows the name `after`, which is empty for the first
    /// page. Adds the directories to descend into to `subdirectories`.
    fn visit(
        &self,
        directory: &mut Self::Directory,
        after: &[u8],
        subdirectories: &mut Vec<Self::Directory>,
    ) -> impl Future<Output = Result<NextStep, Self::Error>>;

    /// Finishes a directory after everything below it. This is the time to set its attributes: a
    /// new entry would change its modification time, and its mode may deny access to the entries.
    fn leave(&self, _: &Self::Directory) -> impl Future<Output = Result<(), Self::Error>> {
        async { Ok(()) }
    }

    /// Handles an error of [`Self::visit`] or [`Self::leave`]. After `Ok`, the walk skips the rest
    /// of the directory, but still visits the subdirectories that were found.
    ///
    /// # Errors
    /// The error with which the walk ends. By default, every error ends it.
    fn recover(&self, _: &Self::Directory, error: Self::Error) -> Result<(), Self::Error> {
        Err(error)
    }
}

/// What remains to be done in a directory.
#[derive(Debug)]
pub enum NextStep {
    /// Visit the page that follows this name.
    Visit(Vec<u8>),
    /// Call [`TreeVisitor::leave`] once the subdirectories are finished.
    Leave,
    /// Nothing, not even [`TreeVisitor::leave`].
    Done,
}

impl NextStep {
    /// Returns the step that follows a visit of `page`.
    #[must_use]
    pub fn after(page: &DirPage) -> Self {
        let cursor = page.next_cursor();
        cursor.map_or(Self::Leave, |name| Self::Visit(name.to_vec()))
    }
}

/// A directory that has been found and is not finished. It refers to its parent by number, because
/// dropping a chain of pointers would recurse.
struct WalkFrame<D> {
    id: u64,
    parent: Option<u64>,
    directory: D,
    next: NextStep,
}

/// A directory with unfinished subdirectories.
struct BusyParent<D> {
    subdirectories: usize,
    /// The directory itself, once it has no more pages and only waits for its subdirectories.
    waiting: Option<WalkFrame<D>>,
}

/// Runs `visitor` on `root` and on every directory below it.
///
/// # Errors
/// The first error that [`TreeVisitor::recover`] returns. The calls in progress are then cancelled.
pub async fn walk_tree<V: TreeVisitor>(visitor: &V, root: V::Directory) -> Result<(), V::Error> {
    let mut last_id = 0;
    let mut new_frame = |parent, directory| {
        last_id += 1;
        WalkFrame {
            id: last_id,
            parent,
            directory,
            next: NextStep::Visit(Vec::new()),
        }
    };
    let mut stack = vec![new_frame(None, root)];
    let mut busy: HashMap<u64, BusyParent<V::Directory>> = HashMap::new();
    let mut running = FuturesUnordered::new();
    loop {
        while running.len() < V::DIRECTORIES_PARALLEL
            && let Some(frame) = stack.pop()
        {
            match (&frame.next, busy.get_mut(&frame.id)) {
                (NextStep::Visit(_), _) | (NextStep::Leave, None) => {
                    running.push(run_step(visitor, frame));
                }
                (NextStep::Leave | NextStep::Done, Some(this)) => this.waiting = Some(frame),
                (NextStep::Done, None) => {
                    if let Some(id) = frame.parent
                        && let Some(parent) = busy.get_mut(&id)
                    {
                        parent.subdirectories -= 1;
                        if parent.subdirectories == 0 {
                            stack.extend(parent.waiting.take());
                            busy.remove(&id);
                        }
                    }
                }
            }
        }
        let Some(step) = running.next().await else {
            return Ok(());
        };
        let (frame, subdirectories) = step?;
        let id = frame.id;
        stack.push(frame);
        for subdirectory in subdirectories {
            let parent = busy.entry(id).or_insert(BusyParent {
                subdirectories: 0,
                waiting: None,
            });
            parent.subdirectories += 1;
            stack.push(new_frame(Some(id), subdirectory));
        }
    }
}

/// Runs the next step of `frame`. Returns the frame and the subdirectories that the step has found.
async fn run_step<V: TreeVisitor>(
    visitor: &V,
    mut frame: WalkFrame<V::Directory>,
) -> Result<(WalkFrame<V::Directory>, Vec<V::Directory>), V::Error> {
    let directory = &mut frame.directory;
    let mut subdirectories = Vec::new();
    let next = match &frame.next {
        NextStep::Visit(after) => visitor.visit(directory, after, &mut subdirectories).await,
        NextStep::Leave => visitor.leave(directory).await.map(|()| NextStep::Done),
        NextStep::Done => Ok(NextStep::Done),
    };
    frame.next =
        next.or_else(|error| visitor.recover(directory, error).map(|()| NextStep::Done))?;
    Ok((frame, subdirectories))
}

/// The names of two directories, each with its inode in the first and in the second directory.
pub type PairedEntries = BTreeMap<Vec<u8>, [Option<Attr>; 2]>;

/// Pairs the entries of two pages that follow the same name, for a walk of two trees side by side.
/// `None` stands for a directory that does not exist.
///
/// # Errors
/// A page was listed without attributes.
pub fn pair_pages(pages: [Option<DirPage>; 2]) -> Result<(PairedEntries, NextStep), Error> {
    // Pair only the names up to the end of the page that ends first. For later names, it is not
    // known yet whether both directories have them. The next step lists those names again.
    let cursors = pages.iter().flatten().filter_map(DirPage::next_cursor);
    let last = cursors.min().map(<[u8]>::to_vec);
    let mut pairs = PairedEntries::new();
    for (side, page) in pages.into_iter().enumerate() {
        for entry in page.into_iter().flat_map(|page| page.entries) {
            if last.as_ref().is_none_or(|last| entry.name <= *last) {
                let attr = entry.attr.ok_or(Error::MissingField { field: "attr" })?;
                pairs.entry(entry.name).or_default()[side] = Some(attr);
            }
        }
    }
    Ok((pairs, last.map_or(NextStep::Leave, NextStep::Visit)))
}

/// Returns the path of `name` in `directory`, which is empty for the top of a tree.
#[must_use]
pub fn child_path(directory: &[u8], name: &[u8]) -> Vec<u8> {
    if directory.is_empty() || directory.ends_with(b"/") {
        [directory, name].concat()
    } else {
        [directory, b"/", name].concat()
    }
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};

    use dfs_types::InodeId;

    use super::*;
    use crate::DirEntry;

    /// Directory `n` has the subdirectories `children(n)`, two to a page.
    struct NumberedTree<const PARALLEL: usize> {
        children: fn(u32) -> Vec<u32>,
        /// A directory whose first page fails after it has found its subdirectories.
        failing: Option<u32>,
        left: RefCell<Vec<u32>>,
        running: Cell<usize>,
        running_max: Cell<usize>,
    }

    impl<const PARALLEL: usize> NumberedTree<PARALLEL> {
        async fn walk(children: fn(u32) -> Vec<u32>, failing: Option<u32>) -> Self {
            let tree = Self {
                children,
                failing,
                left: RefCell::default(),
                running: Cell::new(0),
                running_max: Cell::new(0),
            };
            walk_tree(&tree, 0).await.expect("errors are recovered");
            tree
        }
    }

    impl<const PARALLEL: usize> TreeVisitor for NumberedTree<PARALLEL> {
        type Directory = u32;
        type Error = ();
        const DIRECTORIES_PARALLEL: usize = PARALLEL;

        async fn visit(
            &self,
            n: &mut u32,
            after: &[u8],
            found: &mut Vec<u32>,
        ) -> Result<NextStep, ()> {
            self.running.set(self.running.get() + 1);
            self.running_max
                .set(self.running_max.get().max(self.running.get()));
            for _ in 0..*n % 3 {
                tokio::task::yield_now().await;
            }
            self.running.set(self.running.get() - 1);
            let children = (self.children)(*n);
            found.extend(children.iter().skip(after.len()).take(2));
            if self.failing == Some(*n) {
                Err(())
            } else if after.len() + 2 < children.len() {
                Ok(NextStep::Visit(vec![0; after.len() + 2]))
            } else {
                Ok(NextStep::Leave)
            }
        }

        async fn leave(&self, n: &u32) -> Result<(), ()> {
            self.left.borrow_mut().push(*n);
            Ok(())
        }

        fn recover(&self, _: &u32, (): ()) -> Result<(), ()> {
            Ok(())
        }
    }

    fn five_children(n: u32) -> Vec<u32> {
        (5 * n + 1..=5 * n + 5)
            .filter(|child| *child < 500)
            .collect()
    }

    fn three_by_three(n: u32) -> Vec<u32> {
        (3 * n + 1..=3 * n + 3)
            .filter(|child| *child < 13)
            .collect()
    }

    #[tokio::test]
    async fn each_directory_is_left_once_and_after_its_subdirectories() {
        let tree = NumberedTree::<4>::walk(five_children, None).await;
        assert_eq!(tree.running_max.get(), 4);
        let left = tree.left.into_inner();
        let order: HashMap<u32, usize> = left.iter().copied().zip(0..).collect();
        assert_eq!((left.len(), order.len()), (500, 500));
        assert!((1..500).all(|n| order[&n] < order[&((n - 1) / 5)]));
    }

    #[tokio::test]
    async fn failed_directory_is_not_left_but_its_known_subdirectories_are() {
        let tree = NumberedTree::<1>::walk(three_by_three, Some(1)).await;
        assert_eq!(tree.left.into_inner(), [8, 7, 9, 2, 5, 4, 11, 10, 12, 3, 0]);
    }

    #[tokio::test]
    async fn depth_is_not_limited_by_the_stack() {
        let chain = |n| Vec::from_iter((n < 100_000).then_some(n + 1));
        let tree = NumberedTree::<4>::walk(chain, None).await;
        assert!(tree.left.into_inner().into_iter().eq((0..=100_000).rev()));
    }

    #[test]
    fn paired_pages_end_with_the_shorter_unfinished_page() {
        let page = |names: &str, end| {
            let entries = names.bytes().map(|name| DirEntry {
                name: vec![name],
                ino: InodeId::ROOT,
                kind: dfs_types::FileKind::File,
                attr: Some(file_attr()),
            });
            Some(DirPage {
                entries: entries.collect(),
                end,
                parent: InodeId::ROOT,
            })
        };
        let (pairs, next) = pair_pages([page("ac", false), page("bcd", true)]).expect("valid");
        let sides = pairs
            .values()
            .map(|pair| pair.each_ref().map(Option::is_some));
        assert!(sides.eq([[true, false], [false, true], [true, true]]));
        assert!(matches!(next, NextStep::Visit(after) if after == b"c"));
        let (pairs, next) = pair_pages([None, page("d", true)]).expect("valid");
        assert!(pairs.len() == 1 && matches!(next, NextStep::Leave));
    }

    fn file_attr() -> Attr {
        let time = dfs_types::Timestamp::default();
        Attr {
            ino: InodeId::ROOT,
            kind: dfs_types::FileKind::File,
            mode: 0,
            uid: 0,
            gid: 0,
            size: 0,
            nlink: 1,
            atime: time,
            mtime: time,
            ctime: time,
            btime: time,
            rdev: 0,
            generation: 0,
            data_version: 0,
            allocated_bytes: 0,
            allocated_blocks: 0,
            xattrs: dfs_types::XattrPresence::default(),
            subvolume: dfs_types::SubvolumeId::NONE,
            write_once: false,
        }
    }
}
