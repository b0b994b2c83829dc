//! The data path of mirrors: carries the snapshot stream from one cluster to another.
//!
//! The metadata leaders exchange only records. For each page, this module reads the data from the
//! source's storage nodes, stores it on the target's, and replaces the chunks in the page. Several pages
//! are stored at a time, and applied in order.
//!
//! It is public for `dfs-control`, and not part of the SDK.

mod clones;
mod repack;

use std::{num::NonZeroU64, sync::Arc, time::Duration};

use bytes::Bytes;
use dfs_common::{
    ChunkRef, ErrorCode, InodeId, SessionId, SnapshotId, SubvolumeId, UploadId, id::Pin,
};
use dfs_proto::v1::{self, mutate_request::Op, stream_range::Content, stream_record::Kind};
use dfs_sys::failpoint::{self, Failpoint};
use futures::{TryStreamExt as _, future::try_join_all, stream};
use parking_lot::Mutex;
use prost::Message as _;
use sha2::{Digest as _, Sha256};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep_until},
};

use self::{clones::CloneDetector, repack::PagePacker};
use crate::{
    Client, Error, PinGuard,
    meta_client::{Retry, Route},
    read::ChunkRange,
    session::Session,
    write::PlacementRequest,
};

/// The number of records that a page may have, unless the target finds that too much work.
const PAGE_RECORDS_MAX: u32 = 4096;
/// The number of pages whose data is being stored. With the one that waits and the one that is being
/// applied, this bounds the memory, and the data that an interrupted transfer repeats.
const PAGES_STORED_MAX: usize = 3;
/// The number of extents that are read at a time for a digest.
const DIGEST_EXTENTS: usize = 2;

/// An error of one of the two clusters.
#[derive(Clone, Debug, thiserror::Error)]
pub enum SiteError {
    /// Of the source.
    #[error(transparent)]
    Source(Error),
    /// Of the target.
    #[error("on the target: {0}")]
    Target(Error),
}

impl SiteError {
    /// The code of the error, on whichever side.
    #[must_use]
    pub fn code(&self) -> ErrorCode {
        match self {
            Self::Source(error) | Self::Target(error) => error.code(),
        }
    }
}

/// The transfer of one snapshot.
#[derive(Clone, Debug)]
pub struct StreamPlan {
    /// The snapshot of the source that the target has.
    pub base: Option<SnapshotId>,
    /// The snapshot to send.
    pub snapshot: SnapshotId,
    /// The subvolume of the target.
    pub target_subvolume: SubvolumeId,
    /// The request that begins the transfer.
    pub request: v1::Receive,
    /// Bytes per second.
    pub rate_limit: Option<NonZeroU64>,
}

/// What the target has applied.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct StreamStats {
    /// Names that were added or removed.
    pub names: u64,
    /// Bytes of file data and of records.
    pub bytes: u64,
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

/// Sends the stream from `cursor` to its end. `on_page` receives what each page has added. Cancel safe:
/// the target knows where to continue.
///
/// # Errors
/// Data cannot be read or stored, or the target rejects a page.
pub async fn send(
    source: &Client,
    target: &Client,
    plan: &StreamPlan,
    mut cursor: Bytes,
    mut on_page: impl FnMut(StreamStats),
) -> Result<(), SiteError> {
    let mut sender = StreamSender {
        source,
        target,
        plan,
        session: target.meta().session().await.map_err(SiteError::Target)?,
        records_max: PAGE_RECORDS_MAX,
        link_free_at: Mutex::new(Instant::now()),
    };
    loop {
        match sender.send_from(&mut cursor, &mut on_page).await {
            // The work of a record depends on how fragmented the target's file is.
            Err(SiteError::Target(error))
                if error.code() == ErrorCode::TooLarge && sender.records_max > 1 =>
            {
                sender.records_max = sender.records_max.div_ceil(8);
            }
            result => return result,
        }
    }
}

struct StreamSender<'a> {
    source: &'a Client,
    target: &'a Client,
    plan: &'a StreamPlan,
    /// The session on the target, which pins the stored chunks.
    session: Arc<Session>,
    records_max: u32,
    /// When the rate limit allows the next bytes.
    link_free_at: Mutex<Instant>,
}

/// A page whose chunks are on the target.
struct StoredPage {
    page: v1::StreamPage,
    data_bytes: u64,
    _pin: PinGuard,
}

impl StreamSender<'_> {
    /// Advances `cursor` with every page that is applied.
    async fn send_from(
        &self,
        cursor: &mut Bytes,
        on_page: &mut impl FnMut(StreamStats),
    ) -> Result<(), SiteError> {
        let mut clones = CloneDetector::new();
        let pages = stream::try_unfold(Some(cursor.clone()), |cursor| self.read_page(cursor));
        let pages = pages
            .map_ok(|mut page| {
                clones.replace_repeated_data(&mut page);
                self.store_page(page)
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
        let apply = async {
            while let Some(page) = receiver.recv().await {
                on_page(
                    self.apply_page(page, cursor)
                        .await
                        .map_err(SiteError::Target)?,
                );
            }
            Ok(())
        };
        tokio::try_join!(store, apply).map(drop)
    }

    /// Returns the page at `cursor` with the cursor of the next one; `None` after the last.
    async fn read_page(
        &self,
        cursor: Option<Bytes>,
    ) -> Result<Option<(v1::StreamPage, Option<Bytes>)>, SiteError> {
        let Some(cursor) = cursor else {
            return Ok(None);
        };
        let request = || v1::ReadStreamRequest {
            base: self.plan.base.map_or(0, |base| base.0),
            snapshot: self.plan.snapshot.0,
            cursor: cursor.clone(),
            records_max: self.records_max,
        };
        let read = async {
            let meta = self.source.meta();
            let operation = "read the snapshot stream";
            let response = meta
                .call(Route::Leader, Retry::UntilDeadline, operation, request)
                .await?;
            self.source.storage().update_from_wire(response.nodes)?;
            response.page.ok_or(Error::MissingField { field: "page" })
        };
        let page = read.await.map_err(SiteError::Source)?;
        let next = (!page.is_last).then(|| page.cursor.clone());
        Ok(Some((page, next)))
    }

    async fn store_page(&self, mut page: v1::StreamPage) -> Result<StoredPage, SiteError> {
        let chunks = self.repack(&mut page).await.map_err(SiteError::Source)?;
        let upload_id = UploadId::generate(InodeId(self.plan.request.root));
        let pin = self.target.meta().sessions().pin(Pin::Upload(upload_id));
        let uploads = (0..)
            .zip(&chunks)
            .map(|(index, data)| self.store_chunk(upload_id, index, data));
        let stored = try_join_all(uploads).await.map_err(SiteError::Target)?;
        page.chunks = stored.iter().map(Into::into).collect();
        Ok(StoredPage {
            page,
            data_bytes: chunks.iter().map(|data| data.len() as u64).sum(),
            _pin: pin,
        })
    }

    /// Reads the data of a page, and returns the chunks to which its ranges refer afterwards.
    async fn repack(&self, page: &mut v1::StreamPage) -> Result<Vec<Bytes>, Error> {
        let chunks = std::mem::take(&mut page.chunks).into_iter();
        let chunks = chunks.map(|chunk| ChunkRef::try_from(chunk).map(Arc::new));
        let chunks = chunks.collect::<Result<Vec<_>, _>>()?;
        let mut ranges = Vec::new();
        for record in &page.records {
            if let Some(Kind::Range(range)) = &record.kind
                && let Some(Content::Data(data)) = range.content
            {
                for slice in [data].into_iter().chain(range.previous) {
                    let chunk = chunks.get(slice.chunk as usize);
                    ranges.push(ChunkRange {
                        chunk: Arc::clone(chunk.ok_or(Error::MissingField { field: "chunks" })?),
                        offset: slice.offset as usize,
                        len: slice.length as usize,
                    });
                }
            }
        }
        let mut data = self.source.reader().read_all(&ranges).await?.into_iter();
        let mut next_data = || data.next().expect("one for each slice");
        let mut packer = PagePacker::new(self.target.settings().chunk_size as usize);
        for record in std::mem::take(&mut page.records) {
            match &record.kind {
                Some(Kind::Range(range)) if matches!(range.content, Some(Content::Data(_))) => {
                    let data = next_data();
                    let previous = range.previous.map(|_| next_data());
                    packer.add_data(range.inode, range.offset, &data, previous.as_deref());
                }
                _ => packer.add_record(record),
            }
        }
        let (records, chunks) = packer.finish();
        page.records = records;
        Ok(chunks)
    }

    async fn store_chunk(
        &self,
        upload_id: UploadId,
        index: u64,
        data: &Bytes,
    ) -> Result<ChunkRef, Error> {
        self.pace(data.len()).await;
        // Only the target knows which ranges replace data, so it checks the quota with the page.
        let request = PlacementRequest {
            subvolume: self.plan.target_subvolume,
            additional_bytes: 0,
        };
        let writer = self.target.writer();
        writer
            .store(Retry::UntilDeadline, request, upload_id, index, data)
            .await
    }

    async fn apply_page(
        &self,
        stored: StoredPage,
        cursor: &mut Bytes,
    ) -> Result<StreamStats, Error> {
        failpoint::hit(Failpoint::MirrorPageStored);
        let records = stored.page.records.iter();
        let names = records
            .filter(|record| matches!(record.kind, Some(Kind::Addition(_) | Kind::Removal(_))));
        let names = names.count() as u64;
        let next_cursor = stored.page.cursor.clone();
        let request = v1::Receive {
            page: Some(stored.page),
            previous_cursor: cursor.clone(),
            ..self.plan.request.clone()
        };
        let request_bytes = request.encoded_len();
        self.pace(request_bytes).await;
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

    /// Waits until `bytes` may be sent.
    async fn pace(&self, bytes: usize) {
        let Some(rate) = self.plan.rate_limit else {
            return;
        };
        let start = {
            let mut free_at = self.link_free_at.lock();
            let start = Instant::now().max(*free_at);
            *free_at = start + Duration::from_secs_f64(bytes as f64 / rate.get() as f64);
            start
        };
        sleep_until(start).await;
    }
}

/// Hashes the bytes of a file in a snapshot, and the positions of its holes. The result does not depend
/// on how the data is divided into chunks.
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
