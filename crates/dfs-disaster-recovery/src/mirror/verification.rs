//! Compares the snapshot that a mirror's target shows (has *published*) with the same snapshot on
//! the source, by ordinary reads of both. The comparison does not use the snapshot stream, so it
//! detects bugs in that stream.

use std::collections::HashMap;

use dfs_client::{
    Client, Error, snapshot_stream,
    walk::{NextStep, PAGE_ENTRIES, TreeVisitor, child_path, pair_pages, walk_tree},
};
use dfs_types::{Attr, ErrorCode, FileKind, InodeId, Timestamp};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use parking_lot::Mutex;

use super::with_claim;
use crate::{TransferError, error::failure, source::ClaimedSource, target::TargetSite};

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
    /// Bytes of data in the files that both sides have.
    pub bytes: u64,
    /// Number of differences.
    pub mismatches: u64,
}

/// Compares the snapshot that the target of the mirror from `root` has published with the source's:
/// names, content, holes, modes, owners, times, extended attributes and hard links. It reads all
/// data on both sides. `on_progress` receives the statistics, and each difference.
///
/// Like [`sync`](super::sync), this function claims the mirror, because a concurrent transfer would
/// delete the snapshot that is being compared. Returns `None` if another process has the claim.
///
/// # Errors
/// The sides have no common snapshot, or the metadata of one side cannot be read.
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
    let roots = sites.on_both(roots, Client::getattr).await?;
    let findings = Mutex::new(Findings {
        stats: VerifyStats {
            snapshot: snapshot.name,
            ..VerifyStats::default()
        },
        hard_links: Default::default(),
        on_progress,
    });
    let comparison = TreeComparison { sites, findings };
    if let Some(root) = comparison.compare(Vec::new(), roots.map(Some)).await? {
        walk_tree(&comparison, root).await?;
    }
    Ok(comparison.findings.into_inner().stats)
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
            .on_both(attrs.each_ref().map(|attr| attr.ino), Client::xattrs)
            .await?;
        if source != target {
            return Ok(Some("the extended attributes differ"));
        }
        Ok(match self.on_both(attrs.each_ref(), content_of).await? {
            [None, _] => Some("the source cannot read it"),
            [_, None] => Some("the target cannot read it"),
            [source, target] => (source != target).then_some("the content differs"),
        })
    }
}

/// Returns the attributes that must be equal. The change time and the link count are omitted,
/// because both depend on the names in each side's own trash.
fn comparable(attr: &Attr) -> (FileKind, u64, [u32; 4], [Timestamp; 3]) {
    let numbers = [attr.mode, attr.uid, attr.gid, attr.rdev];
    (
        attr.kind,
        attr.size,
        numbers,
        [attr.atime, attr.mtime, attr.btime],
    )
}

/// Returns the digest of a file's content or the target of a symbolic link. Returns `None` if the
/// file's data is lost or unreachable.
async fn content_of(client: &Client, attr: &Attr) -> Result<Option<Vec<u8>>, Error> {
    match attr.kind {
        FileKind::File => match snapshot_stream::content_digest(client, attr.ino).await {
            Err(error) if matches!(error.code(), ErrorCode::Io | ErrorCode::Unavailable) => {
                Ok(None)
            }
            digest => Ok(Some(digest?.to_vec())),
        },
        FileKind::Symlink => client.readlink(attr.ino).await.map(Some),
        _ => Ok(Some(Vec::new())),
    }
}

/// The two copies of a directory, with their path.
type DirectoryCopies = (Vec<u8>, [InodeId; 2]);

struct TreeComparison<'a, P> {
    sites: Sites<'a>,
    findings: Mutex<Findings<P>>,
}

impl<P: FnMut(&VerifyStats, Option<Mismatch>)> TreeVisitor for TreeComparison<'_, P> {
    type Directory = DirectoryCopies;
    type Error = TransferError;

    async fn visit(
        &self,
        (path, dirs): &mut DirectoryCopies,
        after: &[u8],
        subdirectories: &mut Vec<DirectoryCopies>,
    ) -> Result<NextStep, TransferError> {
        let read = |client, dir| Client::readdir(client, dir, after, PAGE_ENTRIES, true);
        let (pairs, next) = pair_pages(self.sites.on_both(*dirs, read).await?.map(Some))?;
        let mut compared = stream::iter(pairs)
            .map(|(name, attrs)| self.compare(child_path(path, &name), attrs))
            .buffer_unordered(INODES_PARALLEL);
        while let Some(subdirectory) = compared.try_next().await? {
            subdirectories.extend(subdirectory);
        }
        Ok(next)
    }
}

impl<P: FnMut(&VerifyStats, Option<Mismatch>)> TreeComparison<'_, P> {
    /// Compares the inodes that `path` names on both sides. Returns them if both are directories.
    async fn compare(
        &self,
        path: Vec<u8>,
        attrs: [Option<Attr>; 2],
    ) -> Result<Option<DirectoryCopies>, TransferError> {
        let attrs = match attrs {
            [Some(source), Some(target)] => [source, target],
            [source, _] => {
                let reason = source.map_or("the source lacks it", |_| "the target lacks it");
                self.findings.lock().report(&path, Some(reason));
                return Ok(None);
            }
        };
        let difference = self.sites.difference(&attrs).await?;
        let mut findings = self.findings.lock();
        findings.stats.names += 1;
        findings.stats.bytes += attrs[0].allocated_bytes;
        let are_directories = attrs.iter().all(|attr| attr.kind == FileKind::Directory);
        if !are_directories && !findings.has_same_links(&attrs) {
            findings.report(&path, Some("the hard links differ"));
        }
        findings.report(&path, difference);
        Ok(are_directories.then(|| (path, attrs.map(|attr| attr.ino))))
    }
}

/// What a comparison has found so far.
struct Findings<P> {
    stats: VerifyStats,
    /// For each side, maps every visited inode that has several names to the corresponding inode on
    /// the other side.
    hard_links: [HashMap<InodeId, InodeId>; 2],
    on_progress: P,
}

impl<P: FnMut(&VerifyStats, Option<Mismatch>)> Findings<P> {
    /// Reports the progress, and the `difference` at `path` if there is one.
    fn report(&mut self, path: &[u8], difference: Option<&'static str>) {
        self.stats.mismatches += u64::from(difference.is_some());
        let mismatch = difference.map(|reason| Mismatch {
            path: path.to_vec(),
            reason,
        });
        (self.on_progress)(&self.stats, mismatch);
    }

    /// Returns whether each of the two inodes corresponds to the same inode on the other side as it
    /// did under the names that were visited earlier.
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
