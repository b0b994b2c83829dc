//! The operations of multipart uploads. Each part is a file in the upload's directory (see
//! [`crate::model::upload_area`]). The completion clones the extents of the parts into the object,
//! so it copies no data.

use std::collections::BTreeMap;

use dfs_client::{Attr, Client, ErrorCode, XattrMode};
use dfs_os::failpoint::{self, Failpoint};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use http::HeaderMap;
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

use super::{
    lifecycle,
    listing::{self, KeyEncoding},
    tagging, write,
};
use crate::{
    error::{GatewayError, Result, ignore, reject},
    model::{
        body::{UploadBody, bad_digest},
        checksum::{ChecksumAlgorithm, ChecksumPlan, ObjectChecksum, with_checksum},
        destination::{Destination, FILE_MODE, PendingObject, WriteConditions},
        object::{
            self, CHECKSUM_XATTR, PART_CHECKSUMS_XATTR, PARTS_XATTR, ReadConditions, StoredObject,
            UPLOAD_ID_XATTR, Xattrs,
        },
        path::{self, ObjectPath},
        upload_area::{
            MultipartUpload, PLAN_XATTR, StoredPart, UploadArea, UploadRecord, no_such_upload,
            part_name,
        },
    },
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
    let checksum_type = input.checksum_type.as_ref().map(dto::ChecksumType::as_str);
    let plan = ChecksumAlgorithm::requested(input.checksum_algorithm.as_ref())?
        .map(|algorithm| ChecksumPlan::new(algorithm, checksum_type))
        .transpose()?;
    xattrs.extend(plan.map(|plan| (PLAN_XATTR.into(), plan.to_xattr())));
    // Resolving the destination also rejects an unusable key now, before the client has uploaded
    // any part.
    let destination = Destination::resolve(client, path, WriteConditions::default()).await?;
    let record = UploadRecord {
        key: input.key.clone(),
        xattrs,
    };
    let area = UploadArea::new(client, &input.bucket);
    let id = area.begin(path, destination.directories(), &record).await?;
    Ok(S3Response::new(CreateMultipartUploadOutput {
        bucket: Some(input.bucket),
        key: Some(input.key),
        upload_id: Some(id),
        checksum_algorithm: plan.map(|plan| plan.algorithm().to_dto()),
        checksum_type: plan.map(ChecksumPlan::checksum_type),
        ..CreateMultipartUploadOutput::default()
    }))
}

/// A part that is being written.
struct PendingPart<'a> {
    client: &'a Client,
    upload: MultipartUpload,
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
            .holding(path, upload_id)
            .require(path, upload_id)
            .await?;
        Ok(Self {
            client,
            file: PendingObject::create(client, &upload.directory).await?,
            upload,
            name: part_name(number),
        })
    }

    async fn publish(self) -> Result<Attr> {
        let name = self.name.as_bytes();
        // A write-once policy forbids replacing a file, but S3 allows a part to be uploaded any
        // number of times. So remove the earlier part first.
        if self.upload.directory.write_once {
            ignore(
                self.client.unlink(self.upload.directory.ino, name).await,
                ErrorCode::NotFound,
            )?;
        }
        match self
            .file
            .publish(self.upload.directory.ino, name, 0o077, None, None)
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
        if let Some(plan) = part.upload.checksum_plan() {
            body.require_checksum(plan.algorithm())?;
        }
        let verified = write::receive(&mut body, &part.file, Xattrs::new()).await?;
        part.publish().await.map(|_| verified)
    };
    let stored = stored.await;
    body.drain().await;
    let verified = stored?;
    Ok(S3Response::new(with_checksum!(
        verified.checksum.as_ref(),
        UploadPartOutput {
            e_tag: Some(ETag::Strong(verified.etag)),
            ..UploadPartOutput::default()
        }
    )))
}

/// Creates a part by cloning a range of an object. The entity tag of such a part is not an MD5,
/// because the gateway reads the data only if the upload needs a checksum.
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
    let destination = Destination::resolve(client, path, WriteConditions::default()).await?;
    let mode = destination.mode_for_copy_of(&source);
    if mode != FILE_MODE {
        part.upload.limit_mode(client, mode).await?;
    }
    part.file
        .clone_from(client, source.attr(), range.clone(), 0)
        .await?;
    let mut checksum = None;
    if let Some(plan) = part.upload.checksum_plan() {
        let computed = write::checksum_of(client, &source, range, plan.algorithm()).await?;
        part.file
            .setxattr(
                CHECKSUM_XATTR.as_bytes(),
                &computed.to_xattr(),
                XattrMode::Any,
            )
            .await?;
        checksum = Some(computed);
    }
    let attr = part.publish().await?;
    let result = with_checksum!(
        checksum.as_ref(),
        CopyPartResult {
            e_tag: Some(object::etag_of(&attr, None)),
            last_modified: Some(object::timestamp(attr.mtime)),
            ..CopyPartResult::default()
        }
    );
    Ok(S3Response::new(UploadPartCopyOutput {
        copy_part_result: Some(result),
        ..UploadPartCopyOutput::default()
    }))
}

pub(crate) async fn complete_multipart_upload(
    client: &Client,
    request: S3Request<CompleteMultipartUploadInput>,
) -> Result<S3Response<CompleteMultipartUploadOutput>> {
    let input = request.input;
    let path = ObjectPath::new(&input.bucket, &input.key)?;
    let id = &input.upload_id;
    let home = UploadArea::new(client, &input.bucket);
    let area = home.holding(path, id);
    let upload = area.find(path, id).await?;
    let assembled = match &upload {
        Some(upload) => assemble(client, &area, upload, &input, &request.headers).await,
        None => Err(no_such_upload()),
    };
    let CompletedObject {
        etag,
        checksum,
        expiration,
    } = match assembled {
        Ok(completed) => completed,
        // An abort or another completion may have ended the upload meanwhile.
        Err(error) if area.find(path, id).await?.is_some() => return Err(error),
        Err(_) => find_completed(client, path, id).await?,
    };
    failpoint::hit(Failpoint::S3UploadCompleted);
    let ended = upload.map(|upload| upload.directory.ino);
    if let Err(error) = home.discard(path, id, ended).await {
        tracing::warn!(%error, "cannot remove the directory of a completed upload; it will expire");
    }
    Ok(S3Response::new(with_checksum!(
        checksum.as_ref(),
        CompleteMultipartUploadOutput {
            checksum_type: checksum.as_ref().map(ObjectChecksum::checksum_type),
            location: Some(format!(
                "/{}/{}",
                input.bucket,
                KeyEncoding::Url.apply(input.key.clone())
            )),
            bucket: Some(input.bucket),
            key: Some(input.key),
            e_tag: Some(etag),
            expiration,
            ..CompleteMultipartUploadOutput::default()
        }
    )))
}

/// What the response to a completion says about its object.
struct CompletedObject {
    etag: ETag,
    checksum: Option<ObjectChecksum>,
    /// The header `x-amz-expiration`.
    expiration: Option<String>,
}

/// Returns the object that an earlier completion of the upload `id` has created. A client repeats
/// the completion if the response was lost, and the repeated request must succeed too.
async fn find_completed(
    client: &Client,
    path: ObjectPath<'_>,
    id: &str,
) -> Result<CompletedObject> {
    let existing = match StoredObject::find(client, path).await {
        Err(error) if error.is(ErrorCode::PermissionDenied) => None,
        found => found?,
    };
    let object = existing
        .filter(|object| object.xattr(UPLOAD_ID_XATTR) == Some(id.as_bytes()))
        .ok_or_else(no_such_upload)?;
    Ok(CompletedObject {
        etag: object.etag(),
        checksum: object.checksum(),
        expiration: lifecycle::expiration_header(
            client,
            path,
            object.attr(),
            object.expire_after_s(),
        )
        .await,
    })
}

/// Commits the object of an upload.
async fn assemble(
    client: &Client,
    area: &UploadArea<'_>,
    upload: &MultipartUpload,
    input: &CompleteMultipartUploadInput,
    headers: &HeaderMap,
) -> Result<CompletedObject> {
    let listed = input
        .multipart_upload
        .as_ref()
        .and_then(|it| it.parts.as_deref());
    let listed = listed.unwrap_or_default();
    let (mut parts, etag) = select_parts(listed, area.parts(&upload.id).await?)?;
    area.add_checksums(&upload.id, &mut parts).await?;
    let checksum = verify_checksums(upload, listed, &parts, headers)?;
    let part_checksums = Vec::from_iter(parts.values().map(|part| part.checksum.as_ref()));
    let part_checksums = ObjectChecksum::encode_parts(&part_checksums);
    let superseded = upload.files(parts.keys().copied());
    let sizes: Vec<u64> = parts.values().map(|part| part.attr.size).collect();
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
    let file = &destination.create(upload.mode(client).await?).await?;
    let mut offset = 0_u64;
    stream::iter(parts.into_values())
        .map(|StoredPart { attr: part, .. }| {
            let start = offset;
            offset = offset.saturating_add(part.size);
            async move { file.clone_from(client, &part, 0..part.size, start).await }
        })
        .buffer_unordered(CLONES_IN_FLIGHT_MAX)
        .try_collect::<()>()
        .await?;
    let mut xattrs = upload.record.xattrs.clone();
    xattrs.remove(PLAN_XATTR.as_bytes());
    xattrs.extend(
        checksum
            .as_ref()
            .map(|checksum| (CHECKSUM_XATTR.into(), checksum.to_xattr())),
    );
    xattrs.extend(part_checksums.map(|checksums| (PART_CHECKSUMS_XATTR.into(), checksums)));
    xattrs.insert(PARTS_XATTR.into(), object::encode_part_sizes(&sizes));
    xattrs.insert(UPLOAD_ID_XATTR.into(), upload.id.clone().into());
    file.describe(&etag, &xattrs).await?;

    destination.refresh().await?;
    let attr = destination.publish(file, Some(&superseded)).await?;
    Ok(CompletedObject {
        etag: ETag::Strong(etag),
        checksum,
        expiration: lifecycle::expiration_header(client, path, &attr, destination.expire_after_s())
            .await,
    })
}

/// Compares the checksums in a completion with those of the `parts` that it has `listed`. Returns
/// the checksum over all parts, if the upload or its completion has asked for one.
fn verify_checksums(
    upload: &MultipartUpload,
    listed: &[CompletedPart],
    parts: &BTreeMap<u16, StoredPart>,
    headers: &HeaderMap,
) -> Result<Option<ObjectChecksum>> {
    let mismatch = |number: &u16| {
        let message = format!("part {number} was not uploaded with this checksum");
        reject(S3ErrorCode::InvalidPart, message)
    };
    for (wanted, (number, part)) in listed.iter().zip(parts) {
        let unsupported = [
            &wanted.checksum_md5,
            &wanted.checksum_sha512,
            &wanted.checksum_xxhash128,
            &wanted.checksum_xxhash3,
            &wanted.checksum_xxhash64,
        ];
        let values = [
            &wanted.checksum_crc32,
            &wanted.checksum_crc32c,
            &wanted.checksum_crc64nvme,
            &wanted.checksum_sha1,
            &wanted.checksum_sha256,
        ];
        let algorithms = ChecksumAlgorithm::ALL
            .map(Some)
            .into_iter()
            .chain(std::iter::repeat(None));
        for (value, algorithm) in values.into_iter().chain(unsupported).zip(algorithms) {
            let stored = part
                .checksum
                .as_ref()
                .filter(|stored| Some(stored.algorithm()) == algorithm);
            if let Some(value) = value.as_deref().filter(|value| !value.is_empty())
                && !stored.is_some_and(|stored| stored.matches(value))
            {
                return Err(mismatch(number));
            }
        }
    }

    let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    let sent = ChecksumAlgorithm::sent_in(headers)?;
    let planned = upload.checksum_plan();
    let Some(algorithm) = sent.or(planned.map(ChecksumPlan::algorithm)) else {
        return Ok(None);
    };
    let plan = match (planned, text("x-amz-checksum-type")) {
        (Some(planned), None) if planned.algorithm() == algorithm => planned,
        (_, checksum_type) => ChecksumPlan::new(algorithm, checksum_type)?,
    };
    let mut checksums = Vec::new();
    for (number, part) in parts {
        let stored = part
            .checksum
            .as_ref()
            .filter(|stored| stored.algorithm() == algorithm);
        checksums.push((stored.ok_or_else(|| mismatch(number))?, part.attr.size));
    }
    let checksum = plan.combine(&checksums);
    let header = algorithm.header();
    if sent.is_some() && !text(&header).is_some_and(|value| checksum.matches(value)) {
        return Err(bad_digest(&header));
    }
    Ok(Some(checksum))
}

/// Returns the `stored` parts that a client has `listed`, and the entity tag of their
/// concatenation.
fn select_parts(
    listed: &[CompletedPart],
    mut stored: BTreeMap<u16, StoredPart>,
) -> Result<(BTreeMap<u16, StoredPart>, String)> {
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
        let etag = &part.etag;
        if !wanted
            .e_tag
            .as_ref()
            .is_some_and(|wanted| wanted.strong_cmp(etag))
        {
            return Err(invalid_part(number));
        }
        if part.attr.size < PART_BYTES_MIN && index + 1 < listed.len() {
            let message = format!("part {number} is smaller than 5 MiB, and is not the last");
            return Err(reject(S3ErrorCode::EntityTooSmall, message));
        }
        md5.update(&hex::decode(etag.value()).unwrap_or_else(|_| etag.value().into()));
        parts.insert(number_in_upload, part);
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
    let path = ObjectPath::new(&input.bucket, &input.key)?;
    let home = UploadArea::new(client, &input.bucket);
    let area = home.holding(path, &input.upload_id);
    let upload = area.require(path, &input.upload_id).await?;
    area.abort(&upload).await?;
    home.discard(path, &upload.id, Some(upload.directory.ino))
        .await?;
    Ok(S3Response::new(AbortMultipartUploadOutput::default()))
}

pub(crate) async fn list_parts(
    client: &Client,
    request: S3Request<ListPartsInput>,
) -> Result<S3Response<ListPartsOutput>> {
    let input = request.input;
    let size = listing::page_size(input.max_parts)?;
    let marker = input.part_number_marker.unwrap_or_default();
    let path = ObjectPath::new(&input.bucket, &input.key)?;
    let area = UploadArea::new(client, &input.bucket).holding(path, &input.upload_id);
    let upload = area.require(path, &input.upload_id).await?;
    let mut stored = area.parts(&upload.id).await?;
    area.add_checksums(&upload.id, &mut stored).await?;
    let mut remaining = stored
        .into_iter()
        .filter(|(number, _)| i32::from(*number) > marker)
        .map(|(number, part)| {
            with_checksum!(
                part.checksum.as_ref(),
                Part {
                    part_number: Some(number.into()),
                    e_tag: Some(part.etag),
                    last_modified: Some(object::timestamp(part.attr.mtime)),
                    size: Some(part.attr.size as i64),
                    ..Part::default()
                }
            )
        });
    let parts: Vec<_> = remaining.by_ref().take(size).collect();
    Ok(S3Response::new(ListPartsOutput {
        bucket: Some(input.bucket),
        key: Some(input.key),
        upload_id: Some(input.upload_id),
        max_parts: Some(size as i32),
        part_number_marker: Some(marker),
        checksum_algorithm: upload.checksum_plan().map(|plan| plan.algorithm().to_dto()),
        checksum_type: upload.checksum_plan().map(ChecksumPlan::checksum_type),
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

    // The entries of this page and one more, sorted by key and upload id, with their start times. A
    // common prefix has no upload id.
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
