//! The data path of mirrors, backups and restores: reads a snapshot stream with its data, and
//! writes it to a cluster. A *snapshot stream* is the difference between a snapshot and an earlier
//! one, the *base*. It is a sequence of records, such as an added name or a changed range of a
//! file, divided into *pages*. The receiving cluster is the *target*.
//!
//! The metadata leaders handle only the records, and no file data. For each page, [`read`] fetches
//! the data from a [`StreamSource`] and packs it into new chunks. [`send`] stores these on the
//! target's storage nodes, several pages at a time, and applies the pages in order.
//!
//! This module exists only with the Cargo feature `snapshot-stream`, and is not part of the SDK.

mod clones;
mod repack;

use std::{
    num::NonZeroU64,
    ops::AddAssign,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use bytes::Bytes;
use dfs_os::failpoint::{self, Failpoint};
use dfs_proto::v1::{self, mutate_request::Op, stream_range::Content, stream_record::Kind};
use dfs_rpc::token_bucket::{RateLimit, TokenBucket};
use dfs_types::{
    ChunkRef, ErrorCode, InodeId, SessionId, SnapshotId, SubvolumeId, UploadId, id::Pin,
};
use futures::{Stream, StreamExt as _, TryStreamExt as _, future::try_join_all, stream};
use parking_lot::Mutex;
use prost::Message as _;
use sha2::{Digest as _, Sha256};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep},
};

use self::{clones::CloneDetector, repack::PagePacker};
use crate::{
    Client, Error, PinGuard,
    connection::meta_client::{Retry, Route},
    data::read::ChunkRange,
    state::session::Session,
};

/// Maximum number of records in a page. The sender uses smaller pages after the target has rejected
/// a page as too much work.
pub const PAGE_RECORDS_MAX: u32 = 4096;
/// The number of pages after which a reduced page size is raised again.
const SMALL_PAGES_MAX: u64 = 256;
/// The number of pages whose data is being read.
const PAGES_READ_MAX: usize = 2;
/// The number of pages whose data is stored concurrently. One more page may wait to be applied, and
/// one is being applied. Together they bound the data that an interrupted transfer sends again.
const PAGES_STORED_MAX: usize = 3;
/// The number of extents that are read at a time for a digest.
const DIGEST_EXTENTS: usize = 2;

/// The number of ranges that are read at a time to find the lost ones.
const PROBES_MAX: usize = 32;

/// An error of one end of a stream.
#[derive(Debug)]
pub enum SendError<E> {
    /// The [`StreamSource`] has failed.
    Source(E),
    /// The receiving cluster has failed.
    Target(Error),
    /// The source has lost data of the file with this relative path, and the target cannot skip it.
    Lost(Vec<u8>),
}

/// Where the pages of one stream and their data come from.
pub trait StreamSource {
    /// The error of reading the source.
    type Error;

    /// The pages from `cursor` to the end, with about `records_max` records at most.
    fn pages(
        &self,
        cursor: Bytes,
        records_max: u32,
    ) -> impl Stream<Item = Result<v1::StreamPage, Self::Error>>;

    /// Returns the bytes of each of `slices`, which refer to the `chunks` of one page. An element
    /// is `None` if the source has lost that slice.
    fn read_data(
        &self,
        chunks: Vec<v1::ChunkRef>,
        slices: &[v1::ChunkSlice],
    ) -> impl Future<Output = Result<Vec<Option<Bytes>>, Self::Error>>;

    /// Whether [`Self::read_data`] has reported data as lost only because its storage nodes are
    /// dead.
    fn has_met_outage(&self) -> bool {
        false
    }
}

/// The stream between two snapshots of a cluster.
pub struct SnapshotReader<'a> {
    client: &'a Client,
    base: Option<SnapshotId>,
    snapshot: SnapshotId,
    has_met_outage: AtomicBool,
}

impl<'a> SnapshotReader<'a> {
    /// Creates a reader of the changes from `base` to `snapshot`. Without a base, the stream
    /// contains the whole snapshot.
    #[must_use]
    pub fn new(client: &'a Client, base: Option<SnapshotId>, snapshot: SnapshotId) -> Self {
        Self {
            client,
            base,
            snapshot,
            has_met_outage: AtomicBool::new(false),
        }
    }

    /// Returns whether `error` shows that the cluster has lost `range`: no replica is good, or all
    /// replicas are on dead nodes. If the leader still hears from a node with a replica, only this
    /// client cannot reach it, and a backup must not skip the file for that reason.
    fn is_lost(&self, range: &ChunkRange, error: &Error) -> bool {
        let is_gone = |id| {
            self.client
                .storage()
                .get(id)
                .is_none_or(|node| node.is_dead())
        };
        match error {
            Error::ChunkLost { chunk, .. } => *chunk == range.chunk.id,
            Error::ChunkUnavailable { chunk, .. } => {
                *chunk == range.chunk.id && range.chunk.replicas.iter().copied().all(is_gone)
            }
            _ => false,
        }
    }
}

impl StreamSource for SnapshotReader<'_> {
    type Error = Error;

    fn pages(
        &self,
        cursor: Bytes,
        records_max: u32,
    ) -> impl Stream<Item = Result<v1::StreamPage, Error>> {
        stream::try_unfold(Some(cursor), move |cursor| async move {
            let Some(cursor) = cursor else {
                return Ok(None);
            };
            let request = || v1::ReadStreamRequest {
                base: self.base.map_or(0, |base| base.0),
                snapshot: self.snapshot.0,
                cursor: cursor.clone(),
                records_max,
            };
            let meta = self.client.meta();
            let operation = "read the snapshot stream";
            let response = meta
                .call(Route::Leader, Retry::UntilDeadline, operation, request)
                .await?;
            self.client.storage().update_from_wire(response.nodes)?;
            let mut page = response.page.ok_or(Error::MissingField { field: "page" })?;
            page.exemptions = response.exemptions;
            let next = (!page.is_last).then(|| page.cursor.clone());
            Ok(Some((page, next)))
        })
    }

    async fn read_data(
        &self,
        chunks: Vec<v1::ChunkRef>,
        slices: &[v1::ChunkSlice],
    ) -> Result<Vec<Option<Bytes>>, Error> {
        let chunks = chunks
            .into_iter()
            .map(|chunk| ChunkRef::try_from(chunk).map(Arc::new));
        let chunks = chunks.collect::<Result<Vec<_>, _>>()?;
        let mut ranges = Vec::new();
        for slice in slices {
            let chunk = chunks.get(slice.chunk as usize);
            ranges.push(ChunkRange {
                chunk: Arc::clone(chunk.ok_or(Error::MissingField { field: "chunks" })?),
                offset: slice.offset as usize,
                len: slice.length as usize,
            });
        }
        let reader = self.client.reader();
        match reader.read_all(&ranges).await {
            Ok(data) => return Ok(data.into_iter().map(Some).collect()),
            Err(error) if ranges.iter().any(|range| self.is_lost(range, &error)) => {}
            Err(error) => return Err(error),
        }
        let probes = ranges.iter().map(|range| async move {
            match reader.read_all(std::slice::from_ref(range)).await {
                Ok(mut data) => Ok(data.pop()),
                Err(error) if self.is_lost(range, &error) => {
                    if matches!(error, Error::ChunkUnavailable { .. }) {
                        self.has_met_outage.store(true, Ordering::Relaxed);
                    }
                    Ok(None)
                }
                Err(error) => Err(error),
            }
        });
        let probes: Vec<_> = probes.collect();
        stream::iter(probes)
            .buffered(PROBES_MAX)
            .try_collect()
            .await
    }

    fn has_met_outage(&self) -> bool {
        self.has_met_outage.load(Ordering::Relaxed)
    }
}

/// A page with its data.
#[derive(Debug)]
pub struct PackedPage {
    /// The records. The page's own list of chunks is empty, because its ranges refer to `chunks`.
    pub page: v1::StreamPage,
    /// The data that the page's ranges refer to. Each chunk has data of only one file.
    pub chunks: Vec<Bytes>,
}

impl PackedPage {
    /// Returns the relative path of the first file that has a lost range.
    #[must_use]
    pub fn first_lost_file(&self) -> Option<Vec<u8>> {
        let lost = self
            .page
            .records
            .iter()
            .find_map(|record| match &record.kind {
                Some(Kind::Range(v1::StreamRange {
                    inode,
                    content: Some(Content::LostBytes(_)),
                    ..
                })) => Some(*inode),
                _ => None,
            })?;
        let locator = |index: u32| self.page.inodes.get(index.checked_sub(1)? as usize);
        let ancestry = std::iter::successors(locator(lost), |inode| locator(inode.directory));
        let ancestry = ancestry.take(self.page.inodes.len());
        let mut names: Vec<_> = ancestry.map(|inode| &inode.name[..]).collect();
        names.reverse();
        Some(names.join(&b'/'))
    }
}

/// Reads the stream from `cursor` on. The pages omit the data that the base or an earlier page has.
pub fn read<S: StreamSource>(
    source: &S,
    cursor: Bytes,
    records_max: u32,
    chunk_bytes_max: usize,
) -> impl Stream<Item = Result<PackedPage, S::Error>> {
    let mut clones = CloneDetector::new();
    let pack = move |mut page| {
        clones.replace_repeated_data(&mut page);
        pack_page(source, page, chunk_bytes_max)
    };
    source
        .pages(cursor, records_max)
        .map_ok(pack)
        .try_buffered(PAGES_READ_MAX)
}

async fn pack_page<S: StreamSource>(
    source: &S,
    mut page: v1::StreamPage,
    chunk_bytes_max: usize,
) -> Result<PackedPage, S::Error> {
    let mut slices = Vec::new();
    for record in &page.records {
        if let Some(Kind::Range(range)) = &record.kind
            && let Some(Content::Data(data)) = range.content
        {
            slices.extend([data].into_iter().chain(range.previous));
        }
    }
    let mut data = source
        .read_data(std::mem::take(&mut page.chunks), &slices)
        .await?
        .into_iter();
    let mut next_data = || data.next().expect("one for each slice");
    let mut packer = PagePacker::new(chunk_bytes_max);
    for record in std::mem::take(&mut page.records) {
        match &record.kind {
            Some(Kind::Range(range)) if let Some(Content::Data(slice)) = range.content => {
                let data = next_data();
                let previous = range.previous.and_then(|_| next_data());
                match data {
                    Some(data) => {
                        packer.add_data(range.inode, range.offset, &data, previous.as_deref())
                    }
                    None => packer.add_lost(range.inode, range.offset, slice.length),
                }
            }
            _ => packer.add_record(record),
        }
    }
    let chunks;
    (page.records, chunks) = packer.finish();
    Ok(PackedPage { page, chunks })
}

/// Makes the concurrent sends of one transfer wait for a shared [`TokenBucket`].
pub struct SendPacer(Mutex<TokenBucket>);

impl SendPacer {
    /// `None` means unlimited. Bandwidth that is not used is not saved up.
    #[must_use]
    pub fn new(bytes_per_second: Option<NonZeroU64>) -> Self {
        let limit = bytes_per_second.map(|rate| RateLimit {
            per_second: rate.get() as f64,
            burst: 0.0,
        });
        Self(Mutex::new(TokenBucket::new(
            limit,
            Instant::now().into_std(),
        )))
    }

    /// Waits until `bytes` may be sent.
    pub async fn wait(&self, bytes: usize) {
        let delay = self
            .0
            .lock()
            .reserve(bytes as u64, Instant::now().into_std());
        if !delay.is_zero() {
            sleep(delay).await;
        }
    }
}

/// The transfer of one snapshot to a cluster.
#[derive(Clone, Debug)]
pub struct StreamPlan {
    /// The subvolume of the target.
    pub target_subvolume: SubvolumeId,
    /// The request that begins the transfer.
    pub request: v1::Receive,
    /// Bytes per second.
    pub rate_limit: Option<NonZeroU64>,
    /// Whether a range whose data the source has lost is sent as a record that marks it as lost.
    /// Otherwise such a range fails the transfer.
    pub skips_lost_data: bool,
    /// Whether the stream tells the target what is exempt from the expiry of old files. A target of
    /// an earlier release would refuse that information.
    pub sends_exemptions: bool,
}

/// What the target has applied.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct StreamStats {
    /// Names that were added or removed.
    pub names: u64,
    /// Bytes of file data and of records.
    pub bytes: u64,
}

impl AddAssign for StreamStats {
    fn add_assign(&mut self, other: Self) {
        self.names += other.names;
        self.bytes += other.bytes;
    }
}

/// Returns the id of the client's session, which it opens if necessary.
///
/// # Errors
/// The deadline expired.
pub async fn session_id(client: &Client) -> Result<SessionId, Error> {
    Ok(client.meta().session().await?.id())
}

/// Asks the target to begin the transfer, or to prepare for it.
///
/// # Errors
/// The target refuses, or the deadline expired.
pub async fn begin(target: &Client, plan: &StreamPlan) -> Result<(), Error> {
    let op = Op::Receive(plan.request.clone());
    target
        .meta()
        .mutate("begin the transfer".to_owned(), op)
        .await?;
    Ok(())
}

/// Sends the stream from `cursor` to its end. `on_page` receives what each page has added. Cancel
/// safe: the target knows where to continue.
///
/// # Errors
/// Data cannot be read or stored, or the target rejects a page.
pub async fn send<S: StreamSource>(
    source: &S,
    target: &Client,
    plan: &StreamPlan,
    mut cursor: Bytes,
    mut on_page: impl FnMut(StreamStats),
) -> Result<(), SendError<S::Error>> {
    let mut sender = StreamSender::new(target, plan)
        .await
        .map_err(SendError::Target)?;
    loop {
        match sender.send_from(source, &mut cursor, &mut on_page).await {
            // The target's work for a record depends on how fragmented its file is, which the
            // sender cannot know. Retry with smaller pages.
            Err(SendError::Target(error))
                if error.code() == ErrorCode::TooLarge && sender.records_max > 1 =>
            {
                sender.records_max = sender.records_max.div_ceil(8);
            }
            Ok(StreamProgress::Partial) => {
                sender.records_max = PAGE_RECORDS_MAX.min(8 * sender.records_max)
            }
            result => return result.map(drop),
        }
    }
}

/// Writes `data` at `offset` of the file that has the relative `path` in the base. The call must
/// precede the first page of the stream, which may change those bytes.
///
/// # Errors
/// The data cannot be stored, or the target rejects it.
pub async fn amend_base(
    target: &Client,
    plan: &StreamPlan,
    path: &[u8],
    offset: u64,
    data: &Bytes,
) -> Result<StreamStats, Error> {
    let names = (0..).zip(path.split(|byte| *byte == b'/'));
    let locators = names.map(|(directory, name)| v1::InodeLocator {
        directory,
        name: Bytes::copy_from_slice(name),
        in_base: true,
    });
    let inodes: Vec<_> = locators.collect();
    let mut packer = PagePacker::new(target.settings().chunk_size as usize);
    packer.add_data(inodes.len() as u32, offset, data, None);
    let (records, chunks) = packer.finish();
    let page = v1::StreamPage {
        inodes,
        records,
        ..v1::StreamPage::default()
    };
    let sender = StreamSender::new(target, plan).await?;
    let stored = sender.store_page(PackedPage { page, chunks }).await?;
    sender.apply_page(stored, &mut Bytes::new()).await
}

/// Whether the last page has been applied.
enum StreamProgress {
    Partial,
    Complete,
}

struct StreamSender<'a> {
    target: &'a Client,
    plan: &'a StreamPlan,
    /// The session on the target, which pins the stored chunks.
    session: Arc<Session>,
    records_max: u32,
    pacer: SendPacer,
}

/// A page whose chunks are on the target.
struct StoredPage {
    page: v1::StreamPage,
    data_bytes: u64,
    /// See [`v1::Receive::allows_unlisted_files`].
    allows_unlisted_files: bool,
    _pin: PinGuard,
}

impl<'a> StreamSender<'a> {
    async fn new(target: &'a Client, plan: &'a StreamPlan) -> Result<Self, Error> {
        Ok(Self {
            target,
            plan,
            session: target.meta().session().await?,
            records_max: PAGE_RECORDS_MAX,
            pacer: SendPacer::new(plan.rate_limit),
        })
    }

    /// Advances `cursor` with every page that is applied. With a reduced page size, it stops after
    /// [`SMALL_PAGES_MAX`] pages, so that a larger one can be tried again.
    async fn send_from<S: StreamSource>(
        &self,
        source: &S,
        cursor: &mut Bytes,
        on_page: &mut impl FnMut(StreamStats),
    ) -> Result<StreamProgress, SendError<S::Error>> {
        let chunk_bytes_max = self.target.settings().chunk_size as usize;
        let pages = read(source, cursor.clone(), self.records_max, chunk_bytes_max)
            .map_err(SendError::Source)
            .map_ok(|packed| async {
                match packed
                    .first_lost_file()
                    .filter(|_| !self.plan.skips_lost_data)
                {
                    Some(path) => Err(SendError::Lost(path)),
                    None => self.store_page(packed).await.map_err(SendError::Target),
                }
            })
            .try_buffered(PAGES_STORED_MAX);
        let (sender, mut receiver) = mpsc::channel(1);
        let store = async move {
            let mut pages = std::pin::pin!(pages);
            while let Some(page) = pages.try_next().await?
                && sender.send(page).await.is_ok()
            {}
            Ok(())
        };
        let apply = async move {
            let mut count = 0;
            while let Some(mut page) = receiver.recv().await {
                if count == SMALL_PAGES_MAX && self.records_max < PAGE_RECORDS_MAX {
                    return Ok(StreamProgress::Partial);
                }
                count += 1;
                // Data on dead storage nodes will probably return, so the target must be able to
                // list every file that lacks such data. This also applies to later pages, because
                // they may clone the lost ranges.
                page.allows_unlisted_files &= !source.has_met_outage();
                if !self.plan.sends_exemptions {
                    page.page.exemptions = None;
                }
                on_page(
                    self.apply_page(page, cursor)
                        .await
                        .map_err(SendError::Target)?,
                );
            }
            Ok(StreamProgress::Complete)
        };
        tokio::try_join!(store, apply).map(|((), progress)| progress)
    }

    async fn store_page(&self, packed: PackedPage) -> Result<StoredPage, Error> {
        let PackedPage { mut page, chunks } = packed;
        let upload_id = UploadId::generate(InodeId(self.plan.request.root));
        let pin = self.target.meta().sessions().pin(Pin::Upload(upload_id));
        let uploads = (0..)
            .zip(&chunks)
            .map(|(index, data)| self.store_chunk(upload_id, index, data));
        let stored = try_join_all(uploads).await?;
        page.chunks = stored.iter().map(Into::into).collect();
        Ok(StoredPage {
            page,
            data_bytes: chunks.iter().map(|data| data.len() as u64).sum(),
            allows_unlisted_files: self.plan.request.allows_unlisted_files,
            _pin: pin,
        })
    }

    async fn store_chunk(
        &self,
        upload_id: UploadId,
        index: u64,
        data: &Bytes,
    ) -> Result<ChunkRef, Error> {
        self.pacer.wait(data.len()).await;
        // Only the target knows which ranges replace existing data, so it checks the quota when it
        // applies the page, and not during this upload.
        let writer = self.target.writer();
        writer
            .charge_and_store(self.plan.target_subvolume, upload_id, index, data)
            .await
    }

    async fn apply_page(
        &self,
        stored: StoredPage,
        cursor: &mut Bytes,
    ) -> Result<StreamStats, Error> {
        failpoint::hit(Failpoint::MirrorPageStored);
        let names = stored.page.changed_names();
        let next_cursor = stored.page.cursor.clone();
        let request = v1::Receive {
            page: Some(stored.page),
            previous_cursor: cursor.clone(),
            allows_unlisted_files: stored.allows_unlisted_files,
            ..self.plan.request.clone()
        };
        let request_bytes = request.encoded_len();
        self.pacer.wait(request_bytes).await;
        let meta = self.target.meta();
        let op = Op::Receive(request);
        meta.mutate_in_session(&self.session, Retry::UntilDeadline, "apply the changes", op)
            .await?;
        failpoint::hit(Failpoint::MirrorPageApplied);
        *cursor = next_cursor;
        Ok(StreamStats {
            names,
            bytes: stored.data_bytes + request_bytes as u64,
        })
    }
}

/// Hashes the bytes of a file in a snapshot, and the positions of its holes. The result does not
/// depend on how the data is divided into chunks.
///
/// # Errors
/// The file cannot be read.
pub async fn content_digest(client: &Client, ino: InodeId) -> Result<[u8; 32], Error> {
    let mut content = Sha256::new();
    let mut holes = Sha256::new();
    let mut data_end = 0_u64;
    let mut offset = 0;
    while offset != u64::MAX {
        let (_, layout, _) = client.layout(ino, offset, PAGE_RECORDS_MAX).await?;
        for extents in layout.extents.chunks(DIGEST_EXTENTS) {
            let mut ranges = Vec::new();
            for extent in extents {
                if extent.offset != data_end {
                    holes.update(data_end.to_be_bytes());
                    holes.update(extent.offset.to_be_bytes());
                }
                data_end = extent.end();
                ranges.push(ChunkRange {
                    chunk: Arc::new(layout.chunks[extent.data.chunk as usize].clone()),
                    offset: extent.data.offset as usize,
                    len: extent.data.length as usize,
                });
            }
            for data in client.reader().read_all(&ranges).await? {
                content.update(data);
            }
        }
        offset = layout.end;
    }
    holes.update(content.finalize());
    Ok(holes.finalize().into())
}
