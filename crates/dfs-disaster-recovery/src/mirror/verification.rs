//! Compares a mirror's published snapshot with the source's copy, by ordinary reads of both. It shares
//! no code with the stream, and so detects its mistakes.

use std::collections::{BTreeMap, HashMap};

use dfs_client::{Client, DirPage, Error, snapshot_stream};
use dfs_types::{Attr, ErrorCode, FileKind, InodeId, Timestamp};
use futures::{StreamExt as _, TryStreamExt as _, stream};

use super::with_claim;
use crate::{TransferError, error::failure, source::ClaimedSource, target::TargetSite};

/// Number of entries that are requested at a time.
const PAGE_ENTRIES: u32 = 1024;
/// Number of inodes that are compared concurrently.
const INODES_PARALLEL: usize = 16;

/// A difference between the two copies of a snapshot.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Mismatch {
    /// Relative to the top directory, which is the empty path.
    pub path: Vec<u8>,
    /// What differs, such as `the content differs`.
    pub reason: &'static str,
}

/// The progress or the result of a comparison.
#[derive(Clone, PartialEq, Eq, Debug, Default, serde::Serialize)]
pub struct VerifyStats {
    /// The name of the snapshot.
    pub snapshot: String,
    /// Number of names that both sides have.
    pub names: u64,
    /// Bytes of their content.
    pub bytes: u64,
    /// Number of differences.
    pub mismatches: u64,
}

/// Compares the snapshot that the target of the mirror from `root` has published with the source's:
/// names, content, holes, modes, owners, times, extended attributes and hard links. It reads all data
/// on both sides. `on_progress` receives the statistics, and each difference.
///
/// It claims the mirror like [`sync`](super::sync), because a transfer would delete the snapshot, and
/// returns `None` if another process has the claim.
///
/// # Errors
/// The sides have no common snapshot, or one cannot be read.
pub async fn verify(
    client: &Client,
    root: InodeId,
    on_progress: impl FnMut(&VerifyStats, Option<Mismatch>),
) -> Result<Option<VerifyStats>, TransferError> {
    with_claim(client, root, async |source, target| {
        verify_with(source, target, on_progress).await
    })
    .await
}

async fn verify_with(
    source: &ClaimedSource<'_>,
    target: &TargetSite<'_>,
    on_progress: impl FnMut(&VerifyStats, Option<Mismatch>),
) -> Result<VerifyStats, TransferError> {
    let state = target.state().await?;
    let Some(snapshot) = source
        .newest_snapshot(|token| token == state.published_token)
        .await?
    else {
        let reason = "the target has no snapshot of this source yet; run `dfsctl mirror sync`";
        return Err(failure(ErrorCode::NotFound, reason).into());
    };
    let sites = Sites {
        source: source.client(),
        target: target.client(),
    };
    let roots = [InodeId(snapshot.root), InodeId(state.published_root)];
    let [source_root, target_root] = sites.on_both(roots, Client::getattr).await?;
    let mut comparison = TreeComparison {
        sites,
        stats: VerifyStats {
            snapshot: snapshot.name,
            ..VerifyStats::default()
        },
        hard_links: Default::default(),
        directories: Vec::new(),
        on_progress,
    };
    comparison
        .compare_inodes(vec![(Vec::new(), [source_root, target_root])])
        .await?;
    while let Some((path, dirs)) = comparison.directories.pop() {
        comparison.compare_entries(&path, dirs).await?;
    }
    Ok(comparison.stats)
}

#[derive(Clone, Copy)]
struct Sites<'a> {
    source: &'a Client,
    target: &'a Client,
}

impl<'a> Sites<'a> {
    /// Runs `read` on the source and on the target.
    async fn on_both<A, T, F: Future<Output = Result<T, Error>>>(
        self,
        [on_source, on_target]: [A; 2],
        read: impl Fn(&'a Client, A) -> F,
    ) -> Result<[T; 2], TransferError> {
        let (source, target) =
            tokio::join!(read(self.source, on_source), read(self.target, on_target));
        Ok([
            source.map_err(TransferError::Source)?,
            target.map_err(TransferError::Target)?,
        ])
    }

    /// Returns what differs between two inodes, apart from their entries and links.
    async fn difference(self, attrs: &[Attr; 2]) -> Result<Option<&'static str>, TransferError> {
        let [source, target] = attrs.each_ref().map(comparable);
        if source != target {
            return Ok(Some("the type, size, mode, owner or times differ"));
        }
        let [source, target] = self
            .on_both(attrs.each_ref().map(|attr| attr.ino), xattrs_of)
            .await?;
        if source != target {
            return Ok(Some("the extended attributes differ"));
        }
        let [source, target] = self.on_both(attrs.each_ref(), content_of).await?;
        Ok((source != target).then_some("the content differs"))
    }
}

/// Omits the change time and the link count: both follow the names in each side's own trash.
fn comparable(attr: &Attr) -> (FileKind, u64, [u32; 4], [Timestamp; 3]) {
    let numbers = [attr.mode, attr.uid, attr.gid, attr.rdev];
    (
        attr.kind,
        attr.size,
        numbers,
        [attr.atime, attr.mtime, attr.btime],
    )
}

async fn xattrs_of(client: &Client, ino: InodeId) -> Result<BTreeMap<Vec<u8>, Vec<u8>>, Error> {
    let mut xattrs = BTreeMap::new();
    for name in client.listxattr(ino).await? {
        let value = client.getxattr(ino, &name).await?;
        xattrs.insert(name, value);
    }
    Ok(xattrs)
}

async fn content_of(client: &Client, attr: &Attr) -> Result<Vec<u8>, Error> {
    match attr.kind {
        FileKind::File => Ok(snapshot_stream::content_digest(client, attr.ino)
            .await?
            .to_vec()),
        FileKind::Symlink => client.readlink(attr.ino).await,
        _ => Ok(Vec::new()),
    }
}

struct TreeComparison<'a, P> {
    sites: Sites<'a>,
    stats: VerifyStats,
    /// For each side, the counterparts of its inodes with several names.
    hard_links: [HashMap<InodeId, InodeId>; 2],
    /// The directories whose entries remain to be compared.
    directories: Vec<(Vec<u8>, [InodeId; 2])>,
    on_progress: P,
}

impl<P: FnMut(&VerifyStats, Option<Mismatch>)> TreeComparison<'_, P> {
    fn report(&mut self, path: Vec<u8>, reason: &'static str) {
        self.stats.mismatches += 1;
        (self.on_progress)(&self.stats, Some(Mismatch { path, reason }));
    }

    async fn compare_entries(
        &mut self,
        path: &[u8],
        dirs: [InodeId; 2],
    ) -> Result<(), TransferError> {
        let mut after = Vec::new();
        loop {
            let read = |client, dir| Client::readdir(client, dir, &after, PAGE_ENTRIES, true);
            let pages: [DirPage; 2] = self.sites.on_both(dirs, read).await?;
            // Both pages are complete only up to this name.
            let unfinished = pages.iter().filter(|page| !page.end);
            let last = unfinished
                .filter_map(|page| Some(page.entries.last()?.name.clone()))
                .min();
            let mut entries: BTreeMap<Vec<u8>, [Option<Attr>; 2]> = BTreeMap::new();
            for (side, page) in pages.into_iter().enumerate() {
                for entry in page.entries {
                    if last.as_ref().is_none_or(|last| entry.name <= *last) {
                        entries.entry(entry.name).or_default()[side] = entry.attr;
                    }
                }
            }
            let mut pairs = Vec::new();
            for (name, attrs) in entries {
                let path = if path.is_empty() {
                    name
                } else {
                    [path, b"/", &name].concat()
                };
                match attrs {
                    [Some(source), Some(target)] => pairs.push((path, [source, target])),
                    [Some(_), None] => self.report(path, "the target lacks it"),
                    [None, _] => self.report(path, "the source lacks it"),
                }
            }
            self.compare_inodes(pairs).await?;
            match last {
                Some(last) => after = last,
                None => return Ok(()),
            }
        }
    }

    async fn compare_inodes(
        &mut self,
        pairs: Vec<(Vec<u8>, [Attr; 2])>,
    ) -> Result<(), TransferError> {
        let sites = self.sites;
        let mut compared = stream::iter(pairs)
            .map(|(path, attrs)| async move {
                let difference = sites.difference(&attrs).await?;
                Ok::<_, TransferError>((path, attrs, difference))
            })
            .buffer_unordered(INODES_PARALLEL);
        while let Some((path, attrs, difference)) = compared.try_next().await? {
            self.stats.names += 1;
            self.stats.bytes += attrs[0].allocated_bytes;
            if attrs.iter().all(|attr| attr.kind == FileKind::Directory) {
                self.directories
                    .push((path.clone(), attrs.each_ref().map(|attr| attr.ino)));
            } else if !self.has_same_links(&attrs) {
                self.report(path.clone(), "the hard links differ");
            }
            match difference {
                Some(reason) => self.report(path, reason),
                None => (self.on_progress)(&self.stats, None),
            }
        }
        Ok(())
    }

    /// Whether each inode has the same counterpart as under its earlier names.
    fn has_same_links(&mut self, attrs: &[Attr; 2]) -> bool {
        (0..2).filter(|side| attrs[*side].nlink > 1).all(|side| {
            let counterpart = attrs[1 - side].ino;
            *self.hard_links[side]
                .entry(attrs[side].ino)
                .or_insert(counterpart)
                == counterpart
        })
    }
}
