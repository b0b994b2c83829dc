//! Turns a backup into a full (not incremental) snapshot stream, for a restore into a cluster.
//!
//! The stream's cursor is the number of steps taken in the walk through the backup's catalog. A
//! resumed stream repeats those steps, but reads no file data for them.

use bytes::Bytes;
use dfs_client::snapshot_stream::StreamSource;
use dfs_proto::v1::{self, stream_addition, stream_range::Content, stream_record::Kind};
use futures::{Stream, StreamExt as _, TryStreamExt as _, stream};
use prost::Message as _;

use super::{PART_NAME, READS_PARALLEL};
use crate::repository::{
    CatalogWalk, DamagedBlobs, Repository, RepositoryError, RepositoryProblem, WalkStep,
};

/// A page ends once it refers to this many bytes of file data.
const PAGE_DATA_BYTES: u64 = 8 << 20;
/// A page ends once its records take this many bytes.
const PAGE_MESSAGE_BYTES: usize = 1 << 20;
/// Minimum length of an extent that the sender checks for being shared with another file. Shorter
/// extents are simply sent again, which saves the memory for tracking them.
const CLONE_BYTES_MIN: u32 = 64 << 10;

/// What a stream does about files that cannot be restored exactly.
#[derive(Clone, Copy)]
pub(super) enum DamagePolicy<'a> {
    Fail,
    Omit {
        damaged: &'a DamagedBlobs,
        /// Receives the relative path and the reason.
        on_loss: &'a dyn Fn(&[u8], &str),
    },
}

/// A backup as the source of a stream.
pub(super) struct BackupReader<'a> {
    repository: &'a Repository,
    backup: &'a v1::StoredBackup,
    path: &'a [u8],
    policy: DamagePolicy<'a>,
    no_damage: DamagedBlobs,
}

impl<'a> BackupReader<'a> {
    pub(super) fn new(
        repository: &'a Repository,
        backup: &'a v1::StoredBackup,
        path: &'a [u8],
        policy: DamagePolicy<'a>,
    ) -> Self {
        Self {
            repository,
            backup,
            path,
            policy,
            no_damage: DamagedBlobs::default(),
        }
    }

    /// Returns the directories in the selected tree for which expiry is turned off, with the paths
    /// that they have in the stream.
    fn exemptions(&self) -> v1::ExpiryExemptions {
        let paths = self.backup.exempt_paths.iter().filter_map(|path| {
            if self.path.is_empty() {
                return Some(path.clone());
            }
            let below = path.strip_prefix(self.path)?;
            (below.is_empty() || below.starts_with(b"/"))
                .then(|| Bytes::from([PART_NAME.as_bytes(), below].concat()))
        });
        v1::ExpiryExemptions {
            paths: paths.collect(),
        }
    }
}

impl StreamSource for BackupReader<'_> {
    type Error = RepositoryError;

    fn pages(
        &self,
        cursor: Bytes,
        records_max: u32,
    ) -> impl Stream<Item = Result<v1::StreamPage, RepositoryError>> {
        let start = async move {
            let damaged = match self.policy {
                DamagePolicy::Fail => &self.no_damage,
                DamagePolicy::Omit { damaged, .. } => damaged,
            };
            let mut builder = PageBuilder {
                repository: self.repository,
                policy: self.policy,
                walk: CatalogWalk::new(self.repository, self.backup, self.path, damaged).await?,
                is_part: !self.path.is_empty(),
                steps: 0,
                stack: Vec::new(),
                page: v1::StreamPage::default(),
                data_bytes: 0,
                message_bytes: 0,
            };
            let skipped = u64::decode(cursor)
                .map_err(|_| self.repository.error(RepositoryProblem::Superseded))?;
            while builder.steps < skipped && !builder.page.is_last {
                builder.step().await?;
                // The pages of the skipped steps are discarded. Doing so after every step would be
                // slow, because each new page lists all ancestors of the current inode again.
                if builder.is_full(records_max) || builder.steps == skipped {
                    builder.take_page();
                }
            }
            Ok(stream::try_unfold(
                Some(builder),
                move |builder| async move {
                    let Some(mut builder) = builder else {
                        return Ok(None);
                    };
                    while !builder.is_full(records_max) {
                        builder.step().await?;
                    }
                    let mut page = builder.take_page();
                    page.exemptions = page.is_last.then(|| self.exemptions());
                    let next = (!page.is_last).then_some(builder);
                    Ok(Some((page, next)))
                },
            ))
        };
        stream::once(start).try_flatten()
    }

    async fn read_data(
        &self,
        chunks: Vec<v1::ChunkRef>,
        slices: &[v1::ChunkSlice],
    ) -> Result<Vec<Option<Bytes>>, RepositoryError> {
        let reads = stream::iter(slices).map(|slice| {
            let blob = v1::BlobRef::decode(&chunks[slice.chunk as usize].chunk_id[..]);
            self.repository.read_slice(
                blob.expect("encoded with the page"),
                slice.offset,
                slice.length,
            )
        });
        reads
            .buffered(READS_PARALLEL)
            .map_ok(Some)
            .try_collect()
            .await
    }
}

/// An inode that the walk has entered.
struct OpenInode {
    name: Bytes,
    /// Its index in the current page, once it has one.
    index: Option<u32>,
    size: u64,
    /// The end of its last extent so far.
    written_end: u64,
}

struct PageBuilder<'a> {
    repository: &'a Repository,
    policy: DamagePolicy<'a>,
    walk: CatalogWalk<'a>,
    is_part: bool,
    steps: u64,
    stack: Vec<OpenInode>,
    page: v1::StreamPage,
    data_bytes: u64,
    message_bytes: usize,
}

impl PageBuilder<'_> {
    fn is_full(&self, records_max: u32) -> bool {
        self.page.is_last
            || self.page.records.len() >= records_max as usize
            || self.data_bytes >= PAGE_DATA_BYTES
            || self.message_bytes >= PAGE_MESSAGE_BYTES
    }

    fn take_page(&mut self) -> v1::StreamPage {
        self.data_bytes = 0;
        self.message_bytes = 0;
        for open in &mut self.stack {
            open.index = None;
        }
        v1::StreamPage {
            cursor: self.steps.encode_to_vec().into(),
            ..std::mem::take(&mut self.page)
        }
    }

    fn push(&mut self, kind: Kind) {
        self.message_bytes += kind.encoded_len();
        self.page
            .records
            .push(v1::StreamRecord { kind: Some(kind) });
    }

    /// Returns the page's index for the innermost open inode. Adds that inode and its ancestors to
    /// the page's list of inodes if necessary.
    fn locate(&mut self) -> u32 {
        // The ancestors of a listed inode are listed too.
        let innermost_listed = self.stack.iter().rposition(|open| open.index.is_some());
        let remaining = self.stack[innermost_listed.unwrap_or(0)..].iter_mut();
        let mut directory = 0;
        for open in remaining.filter(|open| !open.name.is_empty()) {
            directory = *open.index.get_or_insert_with(|| {
                self.page.inodes.push(v1::InodeLocator {
                    directory,
                    name: open.name.clone(),
                    in_base: false,
                });
                self.page.inodes.len() as u32
            });
        }
        directory
    }

    fn add_name(&mut self, name: Bytes, ino: u64, inode: &v1::CatalogInode) {
        let created = v1::StreamInode {
            link_key: if inode.links > 1 { ino } else { 0 },
            ..inode.identity.clone().unwrap_or_default()
        };
        let addition = v1::StreamAddition {
            directory: self.locate(),
            name,
            inode: Some(stream_addition::Inode::Created(created)),
        };
        self.push(Kind::Addition(addition));
    }

    async fn step(&mut self) -> Result<(), RepositoryError> {
        self.steps += 1;
        match self.walk.next().await? {
            Some(WalkStep::Enter {
                mut name,
                ino,
                inode,
            }) => {
                if self.is_part && name.is_empty() {
                    name = PART_NAME.into();
                }
                if !name.is_empty() {
                    self.add_name(name.clone(), ino, &inode);
                }
                self.stack.push(OpenInode {
                    name,
                    index: None,
                    size: inode.size,
                    written_end: 0,
                });
                let attributes = v1::StreamAttributes {
                    inode: self.locate(),
                    ..inode.attributes.unwrap_or_default()
                };
                self.push(Kind::Attributes(attributes));
            }
            Some(WalkStep::Link { name, ino, inode }) => self.add_name(name, ino, &inode),
            Some(WalkStep::Extent(extent)) => {
                let slice = v1::ChunkSlice {
                    chunk: self.page.chunks.len() as u32,
                    offset: extent.blob_offset,
                    length: extent.length,
                };
                self.page.chunks.push(v1::ChunkRef {
                    chunk_id: extent.blob.encode_to_vec().into(),
                    ..v1::ChunkRef::default()
                });
                self.data_bytes += u64::from(extent.length);
                let range = v1::StreamRange {
                    inode: self.locate(),
                    offset: extent.offset,
                    content: Some(Content::Data(slice)),
                    previous: None,
                    is_shared: extent.length >= CLONE_BYTES_MIN,
                };
                self.push(Kind::Range(range));
                if let Some(open) = self.stack.last_mut() {
                    open.written_end = extent.end();
                }
            }
            Some(WalkStep::Leave) => {
                // The ranges imply the size of the file, unless the file ends with a hole.
                if let Some(&OpenInode { size, .. }) = self
                    .stack
                    .last()
                    .filter(|open| open.size != open.written_end)
                {
                    let inode = self.locate();
                    self.push(Kind::Size(v1::StreamSize { inode, size }));
                }
                self.stack.pop();
            }
            Some(WalkStep::Lost { name, loss, .. }) => {
                let (DamagePolicy::Omit { on_loss, .. }, [_, below @ ..]) =
                    (self.policy, &self.stack[..])
                else {
                    let problem = RepositoryProblem::DamagedFile(loss.to_string());
                    return Err(self.repository.error(problem));
                };
                let names = below.iter().map(|open| &open.name).chain([&name]);
                let names: Vec<&[u8]> = names
                    .filter(|name| !name.is_empty())
                    .map(AsRef::as_ref)
                    .collect();
                on_loss(&names.join(&b'/'), &loss.to_string());
            }
            None => self.page.is_last = true,
        }
        Ok(())
    }
}
