//! `GetObject`, `HeadObject` and `GetObjectAttributes`.
//!
//! A GET reads one version of one inode. A PUT of the same key creates a new inode, so it does not
//! disturb a GET in progress. If a mount overwrites the file in place and the old data is no longer
//! reachable, the response is cut short, and never mixes two versions.

use std::ops::Range;

use bytes::Bytes;
use dfs_client::{Client, Error, FileKind, FileReader, FileVersion};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use http::header;
use s3s::{
    S3Error, S3ErrorCode, S3Request, S3Response,
    dto::{
        self, GetObjectAttributesInput, GetObjectAttributesOutput, GetObjectAttributesParts,
        GetObjectInput, GetObjectOutput, HeadObjectInput, HeadObjectOutput, ObjectAttributes,
        ObjectPart, StorageClass, StreamingBlob,
    },
};
use sync_wrapper::SyncStream;

use super::{lifecycle, listing, tagging};
use crate::{
    admission::access::AdmittedRequest,
    error::{Result, reject, unless_changed},
    model::{
        checksum::{ObjectChecksum, with_checksum},
        object::{self, ConditionOutcome, ReadConditions, StoredObject},
        path::{ObjectPath, check_unversioned},
    },
};

/// Bytes per read. A GET makes one read at a time. The client's read-ahead, which has its own
/// memory budget, fetches further data in parallel.
const PIECE_BYTES: u64 = 1 << 20;

/// The part of an object that a request selects.
struct SelectedRange {
    bytes: Range<u64>,
    /// `None` for the whole object.
    content_range: Option<String>,
    parts_count: Option<i32>,
}

impl SelectedRange {
    fn new(object: &StoredObject, range: Option<&dto::Range>, part: Option<i32>) -> Result<Self> {
        let size = object.size();
        let mut parts_count = None;
        let bytes = match (range, part) {
            (None, None) => None,
            (Some(range), None) => Some(range.check(size).map_err(S3Error::from)?),
            (None, Some(part)) => {
                let sizes = object.part_sizes();
                parts_count = sizes.as_ref().map(|sizes| sizes.len() as i32);
                Some(part_range(&sizes.unwrap_or_else(|| vec![size]), part)?)
            }
            (Some(_), Some(_)) => {
                let message = "a request cannot have both a range and a part number";
                return Err(reject(S3ErrorCode::InvalidRequest, message));
            }
        };
        let partial = bytes.as_ref().filter(|bytes| !bytes.is_empty());
        Ok(Self {
            content_range: partial
                .map(|bytes| format!("bytes {}-{}/{size}", bytes.start, bytes.end - 1)),
            bytes: bytes.unwrap_or(0..size),
            parts_count,
        })
    }
}

fn part_range(sizes: &[u64], part: i32) -> Result<Range<u64>> {
    let Some(count) = usize::try_from(part)
        .ok()
        .filter(|part| (1..=sizes.len()).contains(part))
    else {
        let message = format!("the object has {} parts", sizes.len());
        let mut error =
            S3Error::with_message(S3ErrorCode::Custom("InvalidPartNumber".into()), message);
        error.set_status_code(http::StatusCode::RANGE_NOT_SATISFIABLE);
        return Err(error.into());
    };
    let end = sizes[..count].iter().sum();
    Ok(end - sizes[count - 1]..end)
}

/// Builds the response to a GET or a HEAD without its body, and returns it with the selected byte
/// range. This is a macro because the two responses have the same fields, but s3s has a separate
/// type for each.
macro_rules! respond {
    ($output:ident, $object:expr, $input:expr) => {{
        let (object, input): (&StoredObject, _) = ($object, $input);
        let conditions = ReadConditions {
            if_match: input.if_match.as_ref(),
            if_none_match: input.if_none_match.as_ref(),
            if_modified_since: input.if_modified_since.as_ref(),
            if_unmodified_since: input.if_unmodified_since.as_ref(),
        };
        check_unversioned(input.version_id.as_deref())?;
        check_conditions(object, conditions)?;
        let selected = SelectedRange::new(object, input.range.as_ref(), input.part_number)?;
        let checksum = match input.part_number.filter(|_| selected.parts_count.is_some()) {
            _ if input.checksum_mode.is_none() => None,
            Some(part) => object.part_checksum(part),
            None if input.range.is_none() => object.checksum(),
            None => None,
        };
        // In the response for a part, the type still describes the checksum of the whole object.
        let checksum_type = checksum
            .as_ref()
            .and_then(|_| object.checksum())
            .map(|whole| whole.checksum_type());
        let content_type = object.content_header("content-type");
        let output = with_checksum!(
            checksum.as_ref(),
            $output {
                checksum_type,
                accept_ranges: Some("bytes".to_owned()),
                cache_control: object.content_header("cache-control"),
                content_disposition: object.content_header("content-disposition"),
                content_encoding: object.content_header("content-encoding"),
                content_language: object.content_header("content-language"),
                content_length: Some((selected.bytes.end - selected.bytes.start) as i64),
                content_range: selected.content_range,
                content_type: content_type.or_else(|| Some("application/octet-stream".to_owned())),
                e_tag: Some(object.etag()),
                expires: object.content_header("expires"),
                last_modified: Some(object.last_modified()),
                metadata: Some(object.metadata()),
                parts_count: selected.parts_count,
                tag_count: Some(tagging::tags_of(object).len() as i32).filter(|count| *count > 0),
                ..$output::default()
            }
        );
        (S3Response::new(output), selected.bytes)
    }};
}

fn check_conditions(object: &StoredObject, conditions: ReadConditions<'_>) -> Result<()> {
    match object.evaluate(conditions) {
        ConditionOutcome::Holds => Ok(()),
        ConditionOutcome::Fails => Err(object::precondition_failed()),
        ConditionOutcome::NotModified => {
            let etag = object.etag().to_http_header().ok();
            let mut error = S3Error::new(S3ErrorCode::NotModified);
            error.set_headers(etag.map(|etag| (header::ETAG, etag)).into_iter().collect());
            Err(error.into())
        }
    }
}

pub(crate) async fn head_object(
    client: &Client,
    request: S3Request<HeadObjectInput>,
) -> Result<S3Response<HeadObjectOutput>> {
    let input = &request.input;
    let path = ObjectPath::new(&input.bucket, &input.key)?;
    let object = StoredObject::require(client, path).await?;
    let (mut response, _) = respond!(HeadObjectOutput, &object, input);
    response.output.expiration =
        lifecycle::expiration_header(client, path, object.attr(), object.expire_after_s()).await;
    Ok(response)
}

pub(crate) async fn get_object_attributes(
    client: &Client,
    request: S3Request<GetObjectAttributesInput>,
) -> Result<S3Response<GetObjectAttributesOutput>> {
    let input = &request.input;
    check_unversioned(input.version_id.as_deref())?;
    let size = listing::page_size(input.max_parts)?;
    let object = StoredObject::require(client, ObjectPath::new(&input.bucket, &input.key)?).await?;
    let is_wanted = |name| {
        let lists = input.object_attributes.iter();
        lists
            .flat_map(|list| list.as_str().split(','))
            .any(|wanted| wanted.trim() == name)
    };
    let marker = input.part_number_marker.unwrap_or_default();
    let sizes = object
        .part_sizes()
        .filter(|_| is_wanted(ObjectAttributes::OBJECT_PARTS));
    let object_parts = sizes.map(|sizes| {
        let mut remaining = (1..).zip(&sizes).filter(|(number, _)| *number > marker);
        let page = remaining.by_ref().take(size).map(|(number, bytes)| {
            let checksum = object.part_checksum(number);
            with_checksum!(
                checksum.as_ref(),
                ObjectPart {
                    part_number: Some(number),
                    size: Some(*bytes as i64),
                    ..ObjectPart::default()
                }
            )
        });
        let parts: Vec<_> = page.collect();
        GetObjectAttributesParts {
            is_truncated: Some(size > 0 && remaining.next().is_some()),
            max_parts: Some(size as i32),
            next_part_number_marker: parts.last().and_then(|last| last.part_number),
            part_number_marker: Some(marker),
            parts: Some(parts),
            total_parts_count: Some(sizes.len() as i32),
        }
    });
    let checksum = object
        .checksum()
        .filter(|_| is_wanted(ObjectAttributes::CHECKSUM));
    Ok(S3Response::new(GetObjectAttributesOutput {
        checksum: checksum.as_ref().map(ObjectChecksum::to_dto),
        e_tag: is_wanted(ObjectAttributes::ETAG).then(|| object.etag()),
        last_modified: Some(object.last_modified()),
        object_parts,
        object_size: is_wanted(ObjectAttributes::OBJECT_SIZE).then(|| object.size() as i64),
        storage_class: is_wanted(ObjectAttributes::STORAGE_CLASS)
            .then(|| StorageClass::from_static(StorageClass::STANDARD)),
        ..GetObjectAttributesOutput::default()
    }))
}

pub(crate) async fn get_object(
    client: &Client,
    mut request: S3Request<GetObjectInput>,
) -> Result<S3Response<GetObjectOutput>> {
    let input = &mut request.input;
    let path = ObjectPath::new(&input.bucket, &input.key)?;
    let mut object = StoredObject::require(client, path).await?;
    if object.attr().kind == FileKind::Directory {
        return Ok(respond!(GetObjectOutput, &object, &*input).0);
    }
    let file = client
        .open_file(object.attr().ino)
        .await
        .map_err(unless_changed)?;
    // A mount may have written to the file since the lookup.
    object.update(file.attr());
    // `If-Range` matches only an entity tag. A date never matches, because it has whole seconds and
    // an object can change twice within one second.
    if let Some(expected) = request.headers.get(header::IF_RANGE)
        && object.etag().to_http_header().ok().as_ref() != Some(expected)
    {
        input.range = None;
    }
    let (mut response, bytes) = respond!(GetObjectOutput, &object, &*input);
    response.output.expiration =
        lifecycle::expiration_header(client, path, object.attr(), object.expire_after_s()).await;
    let mut content = ObjectContent {
        reader: file.reader(),
        version: FileVersion::of(object.attr()),
        remaining: bytes,
        _request: AdmittedRequest::of(&request.extensions)?,
    };
    // Until the headers are sent, a failure can still be reported as an S3 error.
    let first = content.next_pieces().await.map_err(unless_changed)?;
    response.output.body = Some(match &first[..] {
        [whole] if content.remaining.is_empty() => whole.clone().into(),
        _ => content.into_stream(first),
    });
    Ok(response)
}

/// The bytes of a response that have not been read yet.
struct ObjectContent {
    reader: FileReader,
    version: FileVersion,
    remaining: Range<u64>,
    /// The request counts against the limits until its body has been sent.
    _request: AdmittedRequest,
}

impl ObjectContent {
    async fn next_pieces(&mut self) -> std::result::Result<Vec<Bytes>, Error> {
        let offset = self.remaining.start;
        let length = (self.remaining.end - offset).min(PIECE_BYTES);
        let pieces = self
            .reader
            .read_version(self.version, offset, length as usize)
            .await?;
        self.remaining.start += length;
        Ok(pieces)
    }

    fn into_stream(self, first: Vec<Bytes>) -> StreamingBlob {
        let rest = stream::try_unfold(self, async |mut content| {
            if content.remaining.is_empty() {
                return Ok::<_, Error>(None);
            }
            let pieces = content.next_pieces().await;
            let pieces =
                pieces.inspect_err(|error| tracing::warn!("a GET was cut short: {error}"))?;
            Ok(Some((stream::iter(pieces).map(Ok::<_, Error>), content)))
        });
        let all = stream::iter(first).map(Ok).chain(rest.try_flatten());
        StreamingBlob::wrap(SyncStream::new(all))
    }
}
