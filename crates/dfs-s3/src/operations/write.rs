//! `PutObject` and `CopyObject`.

use std::ops::Range;

use dfs_client::{Attr, Client, FileVersion, XattrMode};
use dfs_types::{SetAttr, SetTime};
use s3s::{
    S3ErrorCode, S3Request, S3Response,
    dto::{
        CopyObjectInput, CopyObjectOutput, CopyObjectResult, ETag, MetadataDirective,
        PutObjectInput, PutObjectOutput,
    },
};

use super::{lifecycle, tagging};
use crate::{
    error::{GatewayError, Result, contended, reject},
    model::{
        body::{UploadBody, VerifiedBody},
        checksum::{ChecksumAlgorithm, ObjectChecksum, with_checksum},
        destination::{Destination, FILE_MODE, PendingObject, WriteConditions, replace_xattrs},
        object::{
            self, CHECKSUM_XATTR, ConditionOutcome, OBJECT_XATTR, PART_CHECKSUMS_XATTR,
            PARTS_XATTR, ReadConditions, STAMP_XATTR, StoredObject, TAGS_XATTR, Xattrs,
        },
        path::ObjectPath,
    },
};

/// Size in bytes up to which a body that has already arrived is written without delay. A larger
/// upload can wait for memory or for storage nodes, so its path is looked up again before the
/// commit.
const SMALL_UPLOAD_BYTES: u64 = 64 << 10;

pub(crate) async fn put_object(
    client: &Client,
    mut request: S3Request<PutObjectInput>,
) -> Result<S3Response<PutObjectOutput>> {
    let stream = request.input.body.take();
    let mut body = UploadBody::new(&request, stream, request.input.content_length)?;
    let stored = store(client, &request, &mut body).await;
    body.drain().await;
    let (verified, expiration) = stored?;
    let checksum = verified.checksum.as_ref();
    Ok(S3Response::new(with_checksum!(
        checksum,
        PutObjectOutput {
            checksum_type: checksum.map(ObjectChecksum::checksum_type),
            e_tag: Some(ETag::Strong(verified.etag)),
            expiration,
            ..PutObjectOutput::default()
        }
    )))
}

/// Stores the object of a PUT. Returns the digests of the body, and the header `x-amz-expiration`.
async fn store(
    client: &Client,
    request: &S3Request<PutObjectInput>,
    body: &mut UploadBody,
) -> Result<(VerifiedBody, Option<String>)> {
    let input = &request.input;
    let path = ObjectPath::new(&input.bucket, &input.key)?;
    let mut xattrs = object::describe(&request.headers, input.metadata.as_ref())?;
    tagging::add_from_header(&mut xattrs, input.tagging.as_deref())?;
    if let Some(algorithm) = ChecksumAlgorithm::requested(input.checksum_algorithm.as_ref())? {
        body.require_checksum(algorithm)?;
    }
    if path.is_directory() && body.length() > 0 {
        return Err(directory_with_content(path));
    }
    let conditions = WriteConditions {
        if_match: input.if_match.as_ref(),
        if_none_match: input.if_none_match.as_ref(),
    };
    let mut destination = Destination::resolve(client, path, conditions).await?;
    if path.is_directory() {
        let verified = body.skip().await?;
        destination.publish_directory(&xattrs).await?;
        return Ok((verified, None));
    }
    let file = destination.create(FILE_MODE).await?;
    let verified = receive(body, &file, xattrs).await?;
    if body.has_waited() || body.length() > SMALL_UPLOAD_BYTES {
        destination.refresh().await?;
    }
    let attr = destination.publish(&file, None).await?;
    let expiration =
        lifecycle::expiration_header(client, path, &attr, destination.expire_after_s()).await;
    Ok((verified, expiration))
}

/// Gives `file` the content of `body`, its digests, and `xattrs`.
pub(crate) async fn receive(
    body: &mut UploadBody,
    file: &PendingObject,
    mut xattrs: Xattrs,
) -> Result<VerifiedBody> {
    let verified = body.write_to(file).await?;
    if let Some(checksum) = &verified.checksum {
        xattrs.insert(CHECKSUM_XATTR.into(), checksum.to_xattr());
    }
    file.describe(&verified.etag, &xattrs).await?;
    Ok(verified)
}

pub(crate) async fn copy_object(
    client: &Client,
    request: S3Request<CopyObjectInput>,
) -> Result<S3Response<CopyObjectOutput>> {
    let input = &request.input;
    let path = ObjectPath::new(&input.bucket, &input.key)?;
    let source_path = ObjectPath::of_copy_source(&input.copy_source)?;
    let conditions = ReadConditions {
        if_match: input.copy_source_if_match.as_ref(),
        if_none_match: input.copy_source_if_none_match.as_ref(),
        if_modified_since: input.copy_source_if_modified_since.as_ref(),
        if_unmodified_since: input.copy_source_if_unmodified_since.as_ref(),
    };
    let source = find_source(client, source_path, conditions).await?;

    let mut xattrs = if replaces(input.metadata_directive.as_ref().map(|it| it.as_str()))? {
        object::describe(&request.headers, input.metadata.as_ref())?
    } else if source_path == path {
        let message = "cannot copy an object to itself without replacing its metadata";
        return Err(reject(S3ErrorCode::InvalidRequest, message));
    } else {
        source.description()
    };
    if replaces(input.tagging_directive.as_ref().map(|it| it.as_str()))? {
        tagging::add_from_header(&mut xattrs, input.tagging.as_deref())?;
    } else if let Some(tags) = source.xattr(TAGS_XATTR) {
        xattrs.insert(TAGS_XATTR.into(), tags.into());
    }

    let conditions = WriteConditions {
        if_match: input.if_match.as_ref(),
        if_none_match: input.if_none_match.as_ref(),
    };
    let checksum = match ChecksumAlgorithm::requested(input.checksum_algorithm.as_ref())? {
        Some(algorithm) => Some(checksum_of(client, &source, 0..source.size(), algorithm).await?),
        None => source.checksum(),
    };
    let etag = source.etag();
    let (attr, expire_after_s) = if path.is_directory() {
        if source.size() > 0 {
            return Err(directory_with_content(path));
        }
        let mut destination = Destination::resolve(client, path, conditions).await?;
        (destination.publish_directory(&xattrs).await?, None)
    } else {
        xattrs.extend(
            checksum
                .as_ref()
                .map(|checksum| (CHECKSUM_XATTR.into(), checksum.to_xattr())),
        );
        for name in [PARTS_XATTR, PART_CHECKSUMS_XATTR] {
            xattrs.extend(source.xattr(name).map(|value| (name.into(), value.into())));
        }
        // A copy onto itself with conditions takes the general path, because only the commit of a
        // new file evaluates a condition atomically.
        if source_path == path && conditions.is_empty() {
            (
                describe_in_place(client, &source, xattrs).await?,
                source.expire_after_s(),
            )
        } else {
            let mut destination = Destination::resolve(client, path, conditions).await?;
            let file = destination
                .create(destination.mode_for_copy_of(&source))
                .await?;
            file.clone_from(client, source.attr(), 0..source.size(), 0)
                .await?;
            file.describe(etag.value(), &xattrs).await?;
            (
                destination.publish(&file, None).await?,
                destination.expire_after_s(),
            )
        }
    };
    let bound = object::bind_etag(attr.ino, attr.data_version, etag.value());
    let result = with_checksum!(
        checksum.as_ref(),
        CopyObjectResult {
            checksum_type: checksum.as_ref().map(ObjectChecksum::checksum_type),
            e_tag: Some(object::etag_of(&attr, Some(&bound))),
            last_modified: Some(object::timestamp(attr.mtime)),
            ..CopyObjectResult::default()
        }
    );
    Ok(S3Response::new(CopyObjectOutput {
        copy_object_result: Some(result),
        expiration: lifecycle::expiration_header(client, path, &attr, expire_after_s).await,
        ..CopyObjectOutput::default()
    }))
}

/// Replaces the S3 attributes of `object` without creating a new file, for a copy of an object onto
/// itself. Clients make such a copy to correct a time in the metadata. A new file would lose the
/// hard links, the other extended attributes, and the writes of processes that have the old file
/// open.
async fn describe_in_place(
    client: &Client,
    object: &StoredObject,
    mut xattrs: Xattrs,
) -> Result<Attr> {
    let touch = SetAttr {
        atime: Some(SetTime::Now),
        mtime: Some(SetTime::Now),
        ..SetAttr::default()
    };
    let attr = client.setattr(object.attr().ino, touch).await?;
    if FileVersion::of(&attr) != FileVersion::of(object.attr()) {
        return Err(contended("the object"));
    }
    xattrs.insert(STAMP_XATTR.into(), object::stamp_of(&attr));
    replace_xattrs(client, attr.ino, &xattrs).await?;
    // Bind the entity tag last. A current binding makes the gateway trust all S3 attributes of the
    // file, so those of earlier content must be gone by then.
    let binding = object::bind_etag(attr.ino, attr.data_version, object.etag().value());
    client
        .setxattr(attr.ino, OBJECT_XATTR.as_bytes(), &binding, XattrMode::Any)
        .await?;
    Ok(attr)
}

/// Returns the checksum of `range` of `source`. The data is read unless the range is the whole
/// object and a checksum of the whole content with `algorithm` is stored.
pub(crate) async fn checksum_of(
    client: &Client,
    source: &StoredObject,
    range: Range<u64>,
    algorithm: ChecksumAlgorithm,
) -> Result<ObjectChecksum> {
    let stored = source.checksum().filter(|_| range == (0..source.size()));
    match stored.filter(|stored| stored.algorithm() == algorithm && !stored.is_composite()) {
        Some(stored) => Ok(stored),
        None => ObjectChecksum::of_content(client, source.attr(), range, algorithm).await,
    }
}

/// Looks up the source of a copy.
pub(crate) async fn find_source(
    client: &Client,
    path: ObjectPath<'_>,
    conditions: ReadConditions<'_>,
) -> Result<StoredObject> {
    let source = StoredObject::require(client, path).await?;
    match source.evaluate(conditions) {
        ConditionOutcome::Holds => Ok(source),
        ConditionOutcome::NotModified | ConditionOutcome::Fails => {
            Err(object::precondition_failed())
        }
    }
}

/// Returns whether a metadata or tagging directive is `REPLACE`. The default is `COPY`.
fn replaces(directive: Option<&str>) -> Result<bool> {
    match directive {
        None | Some(MetadataDirective::COPY) => Ok(false),
        Some(MetadataDirective::REPLACE) => Ok(true),
        Some(other) => {
            let message = format!("the directive {other:?} is neither COPY nor REPLACE");
            Err(reject(S3ErrorCode::InvalidArgument, message))
        }
    }
}

pub(crate) fn directory_with_content(path: ObjectPath<'_>) -> GatewayError {
    let message = format!(
        "cannot store data under the key {:?}: it ends with a slash, so it names a directory",
        path.key()
    );
    reject(S3ErrorCode::InvalidArgument, message)
}
