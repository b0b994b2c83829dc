//! Multipart uploads. Each part is a file, and the completed object clones their extents.

mod area;

use std::collections::BTreeMap;

use dfs_client::{Attr, Client, ErrorCode, ListedFile};
use dfs_os::failpoint::{self, Failpoint};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use s3s::{
    S3ErrorCode, S3Request, S3Response,
    crypto::{Checksum as _, Md5},
    dto::{
        self, AbortMultipartUploadInput, AbortMultipartUploadOutput, CompleteMultipartUploadInput,
        CompleteMultipartUploadOutput, CompletedPart, CopyPartResult, CreateMultipartUploadInput,
        CreateMultipartUploadOutput, ETag, ListMultipartUploadsInput, ListMultipartUploadsOutput,
        ListPartsInput, ListPartsOutput, Part, UploadPartCopyInput, UploadPartCopyOutput,
        UploadPartInput, UploadPartOutput,
    },
};

pub(crate) use self::area::UploadArea;
use self::area::{MultipartUpload, UploadRecord, no_such_upload, part_name};
use crate::{
    body::{self, ObjectChecksum, UploadBody},
    destination::{Destination, PendingObject, WriteConditions, ignore},
    error::{GatewayError, Result, not_implemented, reject},
    listing::{self, KeyEncoding},
    object::{self, PARTS_XATTR, ReadConditions, StoredObject, UPLOAD_ID_XATTR, Xattrs},
    path::{self, ObjectPath},
    tagging, write,
};

/// The limits of Amazon S3. Sizes are in bytes, and the last part may be smaller.
const PART_NUMBER_MAX: u16 = 10_000;
const PART_BYTES_MIN: u64 = 5 << 20;
const PART_BYTES_MAX: u64 = 5 << 30;
/// Number of parts that are cloned concurrently. The leader batches them into log entries.
const CLONES_IN_FLIGHT_MAX: usize = 32;

pub(crate) async fn create_multipart_upload(
    client: &Client,
    request: S3Request<CreateMultipartUploadInput>,
) -> Result<S3Response<CreateMultipartUploadOutput>> {
    let input = request.input;
    let path = ObjectPath::new(&input.bucket, &input.key)?;
    if path.is_directory() {
        return Err(write::directory_with_content(path));
    }
    let mut xattrs = object::describe(&request.headers, input.metadata.as_ref())?;
    tagging::add_from_header(&mut xattrs, input.tagging.as_deref())?;
    // Rejects a key that cannot be written before its parts are uploaded.
    Destination::resolve(client, path, WriteConditions::default()).await?;
    let record = UploadRecord {
        key: input.key.clone(),
        xattrs,
    };
    let id = UploadArea::new(client, &input.bucket)
        .create(&record)
        .await?;
    Ok(S3Response::new(CreateMultipartUploadOutput {
        bucket: Some(input.bucket),
        key: Some(input.key),
        upload_id: Some(id),
        checksum_algorithm: input.checksum_algorithm,
        ..CreateMultipartUploadOutput::default()
    }))
}

/// A part that is being written.
struct PendingPart<'a> {
    client: &'a Client,
    directory: Attr,
    name: String,
    file: PendingObject,
}

impl<'a> PendingPart<'a> {
    async fn create(
        client: &'a Client,
        path: ObjectPath<'_>,
        upload_id: &str,
        number: i32,
    ) -> Result<Self> {
        let number = u16::try_from(number).ok();
        let Some(number) = number.filter(|number| (1..=PART_NUMBER_MAX).contains(number)) else {
            let message = format!("the part number must be between 1 and {PART_NUMBER_MAX}");
            return Err(reject(S3ErrorCode::InvalidArgument, message));
        };
        let upload = UploadArea::new(client, path.bucket())
            .require(path, upload_id)
            .await?;
        Ok(Self {
            client,
            file: PendingObject::create(client, &upload.directory).await?,
            directory: upload.directory,
            name: part_name(number),
        })
    }

    async fn publish(self) -> Result<Attr> {
        let name = self.name.as_bytes();
        // The policy is meant for objects. A part may be sent any number of times.
        if self.directory.write_once {
            ignore(
                self.client.unlink(self.directory.ino, name).await,
                ErrorCode::NotFound,
            )?;
        }
        match self
            .file
            .publish(self.directory.ino, name, 0o077, None, None)
            .await
        {
            Ok(outcome) => Ok(outcome.attr),
            Err(error) if error.code() == ErrorCode::NotFound => Err(no_such_upload()),
            Err(error) => Err(error.into()),
        }
    }
}

pub(crate) async fn upload_part(
    client: &Client,
    mut request: S3Request<UploadPartInput>,
) -> Result<S3Response<UploadPartOutput>> {
    let stream = request.input.body.take();
    let input = &request.input;
    let mut body = UploadBody::new(&request, stream, input.content_length)?;
    let stored = async {
        let path = ObjectPath::new(&input.bucket, &input.key)?;
        let part = PendingPart::create(client, path, &input.upload_id, input.part_number).await?;
        let verified = write::receive(&mut body, &part.file, Xattrs::new()).await?;
        part.publish().await.map(|_| verified)
    };
    let stored = stored.await;
    body.drain().await;
    let verified = stored?;
    let output = UploadPartOutput {
        e_tag: Some(ETag::Strong(verified.etag)),
        ..UploadPartOutput::default()
    };
    let headers = verified.checksum.as_ref().map(ObjectChecksum::to_headers);
    Ok(S3Response::with_headers(
        output,
        headers.unwrap_or_default(),
    ))
}

/// The entity tag of such a part is not an MD5, because its data is not read.
pub(crate) async fn upload_part_copy(
    client: &Client,
    request: S3Request<UploadPartCopyInput>,
) -> Result<S3Response<UploadPartCopyOutput>> {
    let input = &request.input;
    let path = ObjectPath::new(&input.bucket, &input.key)?;
    let conditions = ReadConditions {
        if_match: input.copy_source_if_match.as_ref(),
        if_none_match: input.copy_source_if_none_match.as_ref(),
        if_modified_since: input.copy_source_if_modified_since.as_ref(),
        if_unmodified_since: input.copy_source_if_unmodified_since.as_ref(),
    };
    let source_path = ObjectPath::of_copy_source(&input.copy_source)?;
    let source = write::find_source(client, source_path, conditions).await?;
    let range = match input.copy_source_range.as_deref().map(dto::Range::parse) {
        None => 0..source.size(),
        Some(Ok(dto::Range::Int {
            first,
            last: Some(last),
        })) if last < source.size() => first..last + 1,
        Some(_) => {
            let message = format!(
                "the range must be bytes=FIRST-LAST, within the {} bytes of the source",
                source.size()
            );
            return Err(reject(S3ErrorCode::InvalidArgument, message));
        }
    };
    if range.end - range.start > PART_BYTES_MAX {
        return Err(reject(
            S3ErrorCode::EntityTooLarge,
            "a part cannot exceed 5 GiB",
        ));
    }
    let part = PendingPart::create(client, path, &input.upload_id, input.part_number).await?;
    part.file
        .clone_from(client, source.attr(), range, 0)
        .await?;
    let attr = part.publish().await?;
    let result = CopyPartResult {
        e_tag: Some(object::etag_of(&attr, None)),
        last_modified: Some(object::timestamp(attr.mtime)),
        ..CopyPartResult::default()
    };
    Ok(S3Response::new(UploadPartCopyOutput {
        copy_part_result: Some(result),
        ..UploadPartCopyOutput::default()
    }))
}

pub(crate) async fn complete_multipart_upload(
    client: &Client,
    request: S3Request<CompleteMultipartUploadInput>,
) -> Result<S3Response<CompleteMultipartUploadOutput>> {
    if body::checksum_headers(&request.headers).next().is_some() {
        return Err(not_implemented(
            "checksums over all parts; those of each part are verified",
        ));
    }
    let input = request.input;
    let path = ObjectPath::new(&input.bucket, &input.key)?;
    let area = UploadArea::new(client, &input.bucket);
    let id = &input.upload_id;
    let assembled = match area.find(path, id).await? {
        Some(upload) => assemble(client, &area, &upload, &input).await,
        None => Err(no_such_upload()),
    };
    let etag = match assembled {
        Ok(etag) => etag,
        // An abort or another completion may have ended the upload meanwhile.
        Err(error) if area.find(path, id).await?.is_some() => return Err(error),
        Err(_) => find_completed(client, path, id).await?,
    };
    failpoint::hit(Failpoint::S3UploadCompleted);
    if let Err(error) = area.remove(id).await {
        tracing::warn!(%error, "cannot remove the directory of a completed upload; it will expire");
    }
    Ok(S3Response::new(CompleteMultipartUploadOutput {
        location: Some(format!(
            "/{}/{}",
            input.bucket,
            KeyEncoding::Url.apply(input.key.clone())
        )),
        bucket: Some(input.bucket),
        key: Some(input.key),
        e_tag: Some(etag),
        ..CompleteMultipartUploadOutput::default()
    }))
}

/// Returns the entity tag of the object that the upload `id` has become. A client repeats the
/// completion if the response is lost.
async fn find_completed(client: &Client, path: ObjectPath<'_>, id: &str) -> Result<ETag> {
    let existing = match StoredObject::find(client, path).await {
        Err(error) if error.is(ErrorCode::PermissionDenied) => None,
        found => found?,
    };
    existing
        .filter(|object| object.content_xattr(UPLOAD_ID_XATTR) == Some(id.as_bytes()))
        .map(|object| object.etag())
        .ok_or_else(no_such_upload)
}

/// Commits the object of an upload, and returns its entity tag.
async fn assemble(
    client: &Client,
    area: &UploadArea<'_>,
    upload: &MultipartUpload,
    input: &CompleteMultipartUploadInput,
) -> Result<ETag> {
    let listed = input
        .multipart_upload
        .as_ref()
        .and_then(|it| it.parts.as_deref());
    let (parts, etag) = select_parts(listed.unwrap_or_default(), area.parts(&upload.id).await?)?;
    let superseded = upload.files(parts.keys().copied());
    let sizes: Vec<u64> = parts.values().map(|part| part.size).collect();
    let size: u64 = sizes
        .iter()
        .fold(0, |total, size| total.saturating_add(*size));
    if input
        .mpu_object_size
        .is_some_and(|expected| u64::try_from(expected) != Ok(size))
    {
        return Err(reject(
            S3ErrorCode::InvalidRequest,
            format!("the parts have {size} bytes"),
        ));
    }

    let conditions = WriteConditions {
        if_match: input.if_match.as_ref(),
        if_none_match: input.if_none_match.as_ref(),
    };
    let path = ObjectPath::new(&input.bucket, &input.key)?;
    let mut destination = Destination::resolve(client, path, conditions).await?;
    let file = &destination.create().await?;
    let mut offset = 0_u64;
    stream::iter(parts.into_values())
        .map(|part| {
            let start = offset;
            offset = offset.saturating_add(part.size);
            async move { file.clone_from(client, &part, 0..part.size, start).await }
        })
        .buffer_unordered(CLONES_IN_FLIGHT_MAX)
        .try_collect::<()>()
        .await?;
    let mut xattrs = upload.record.xattrs.clone();
    xattrs.insert(PARTS_XATTR.into(), object::encode_part_sizes(&sizes));
    xattrs.insert(UPLOAD_ID_XATTR.into(), upload.id.clone().into());
    file.describe(Some(&etag), &xattrs).await?;

    destination.publish(file, Some(&superseded)).await?;
    Ok(ETag::Strong(etag))
}

/// Returns the `stored` parts that a client has `listed`, and the entity tag of their concatenation.
fn select_parts(
    listed: &[CompletedPart],
    mut stored: BTreeMap<u16, ListedFile>,
) -> Result<(BTreeMap<u16, Attr>, String)> {
    if listed.is_empty() {
        return Err(reject(
            S3ErrorCode::MalformedXML,
            "the request lists no part",
        ));
    }
    if !listed.is_sorted_by(|left, right| left.part_number < right.part_number) {
        return Err(reject(
            S3ErrorCode::InvalidPartOrder,
            "the part numbers do not ascend",
        ));
    }
    let mut parts = BTreeMap::new();
    let mut md5 = Md5::new();
    for (index, wanted) in listed.iter().enumerate() {
        let number = wanted.part_number.unwrap_or_default();
        let part = u16::try_from(number)
            .ok()
            .and_then(|number| stored.remove_entry(&number));
        let (number_in_upload, part) = part.ok_or_else(|| invalid_part(number))?;
        let etag = object::etag_of(&part.attr, part.xattr.as_deref());
        if !wanted
            .e_tag
            .as_ref()
            .is_some_and(|wanted| wanted.strong_cmp(&etag))
        {
            return Err(invalid_part(number));
        }
        if part.attr.size < PART_BYTES_MIN && index + 1 < listed.len() {
            let message = format!("part {number} is smaller than 5 MiB, and is not the last");
            return Err(reject(S3ErrorCode::EntityTooSmall, message));
        }
        md5.update(&hex::decode(etag.value()).unwrap_or_else(|_| etag.value().into()));
        parts.insert(number_in_upload, part.attr);
    }
    let etag = format!("{}-{}", hex::encode(md5.finalize()), parts.len());
    Ok((parts, etag))
}

fn invalid_part(number: i32) -> GatewayError {
    reject(
        S3ErrorCode::InvalidPart,
        format!("the upload has no part {number} with this entity tag"),
    )
}

pub(crate) async fn abort_multipart_upload(
    client: &Client,
    request: S3Request<AbortMultipartUploadInput>,
) -> Result<S3Response<AbortMultipartUploadOutput>> {
    let input = request.input;
    let area = UploadArea::new(client, &input.bucket);
    let upload = area
        .require(
            ObjectPath::new(&input.bucket, &input.key)?,
            &input.upload_id,
        )
        .await?;
    area.abort(&upload).await?;
    Ok(S3Response::new(AbortMultipartUploadOutput::default()))
}

pub(crate) async fn list_parts(
    client: &Client,
    request: S3Request<ListPartsInput>,
) -> Result<S3Response<ListPartsOutput>> {
    let input = request.input;
    let size = listing::page_size(input.max_parts)?;
    let marker = input.part_number_marker.unwrap_or_default();
    let area = UploadArea::new(client, &input.bucket);
    let upload = area
        .require(
            ObjectPath::new(&input.bucket, &input.key)?,
            &input.upload_id,
        )
        .await?;
    let stored = area.parts(&upload.id).await?.into_iter();
    let mut remaining = stored
        .filter(|(number, _)| i32::from(*number) > marker)
        .map(|(number, part)| Part {
            part_number: Some(number.into()),
            e_tag: Some(object::etag_of(&part.attr, part.xattr.as_deref())),
            last_modified: Some(object::timestamp(part.attr.mtime)),
            size: Some(part.attr.size as i64),
            ..Part::default()
        });
    let parts: Vec<_> = remaining.by_ref().take(size).collect();
    Ok(S3Response::new(ListPartsOutput {
        bucket: Some(input.bucket),
        key: Some(input.key),
        upload_id: Some(input.upload_id),
        max_parts: Some(size as i32),
        part_number_marker: Some(marker),
        is_truncated: Some(size > 0 && remaining.next().is_some()),
        next_part_number_marker: parts.last().and_then(|last| last.part_number),
        parts: Some(parts),
        ..ListPartsOutput::default()
    }))
}

pub(crate) async fn list_multipart_uploads(
    client: &Client,
    request: S3Request<ListMultipartUploadsInput>,
) -> Result<S3Response<ListMultipartUploadsOutput>> {
    let input = request.input;
    let encoding = KeyEncoding::of(input.encoding_type.as_ref())?;
    let size = listing::page_size(input.max_uploads)?;
    let prefix = input.prefix.as_deref().unwrap_or_default();
    let delimiter = input.delimiter.as_deref().unwrap_or_default();
    let key_marker = input.key_marker.as_deref().unwrap_or_default();
    let id_marker = input
        .upload_id_marker
        .as_deref()
        .filter(|id| !id.is_empty());
    path::look_up_bucket(client, &input.bucket).await?;

    // The first entries by key and upload id, with their start times. A common prefix has no id.
    let mut first = BTreeMap::new();
    let area = UploadArea::new(client, &input.bucket);
    area.for_each(|upload| {
        let key = upload.record.key.as_str();
        let (key, id) = match listing::common_prefix(key, prefix, delimiter) {
            Some(common) => (common, None),
            None => (key, Some(upload.id)),
        };
        let follows_marker = key > key_marker
            || (key == key_marker && id_marker.is_some() && id.as_deref() > id_marker);
        if key.starts_with(prefix) && follows_marker {
            first.insert((key.to_owned(), id), upload.directory.btime);
        }
        if first.len() > size + 1 {
            first.pop_last();
        }
    })
    .await?;
    let is_truncated = first.len() > size && first.pop_last().is_some() && size > 0;
    let (next_key, next_id) = first.keys().next_back().cloned().unzip();

    let mut uploads = Vec::new();
    let mut prefixes = Vec::new();
    for ((key, upload_id), initiated) in first {
        match upload_id {
            None => prefixes.push(encoding.common_prefix(key)),
            Some(_) => uploads.push(dto::MultipartUpload {
                key: Some(encoding.apply(key)),
                upload_id,
                initiated: Some(object::timestamp(initiated)),
                ..dto::MultipartUpload::default()
            }),
        }
    }
    Ok(S3Response::new(ListMultipartUploadsOutput {
        bucket: Some(input.bucket),
        prefix: input.prefix.map(|it| encoding.apply(it)),
        delimiter: input.delimiter.map(|it| encoding.apply(it)),
        encoding_type: input.encoding_type,
        key_marker: input.key_marker.map(|it| encoding.apply(it)),
        upload_id_marker: input.upload_id_marker,
        max_uploads: Some(size as i32),
        is_truncated: Some(is_truncated),
        next_key_marker: next_key.map(|it| encoding.apply(it)),
        next_upload_id_marker: next_id.flatten(),
        uploads: Some(uploads),
        common_prefixes: Some(prefixes),
        ..ListMultipartUploadsOutput::default()
    }))
}
