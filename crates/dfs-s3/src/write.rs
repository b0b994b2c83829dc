//! `PutObject` and `CopyObject`.

use dfs_client::Client;
use s3s::{
    S3ErrorCode, S3Request, S3Response,
    dto::{
        CopyObjectInput, CopyObjectOutput, CopyObjectResult, ETag, MetadataDirective,
        PutObjectInput, PutObjectOutput,
    },
};

use crate::{
    body::{ObjectChecksum, UploadBody, VerifiedBody},
    destination::{Destination, PendingObject, WriteConditions},
    error::{GatewayError, Result, reject},
    object::{
        self, CHECKSUM_XATTR, ConditionOutcome, PARTS_XATTR, ReadConditions, StoredObject,
        TAGS_XATTR, Xattrs,
    },
    path::ObjectPath,
    tagging,
};

/// The directories of a larger upload are looked up again before its commit, in bytes. A small one has
/// usually arrived with its headers.
const SMALL_UPLOAD_BYTES: u64 = 64 << 10;

pub(crate) async fn put_object(
    client: &Client,
    mut request: S3Request<PutObjectInput>,
) -> Result<S3Response<PutObjectOutput>> {
    let stream = request.input.body.take();
    let mut body = UploadBody::new(&request, stream, request.input.content_length)?;
    let stored = store(client, &request, &mut body).await;
    body.drain().await;
    let verified = stored?;
    let output = PutObjectOutput {
        e_tag: Some(ETag::Strong(verified.etag)),
        ..PutObjectOutput::default()
    };
    let headers = verified.checksum.as_ref().map(ObjectChecksum::to_headers);
    Ok(S3Response::with_headers(
        output,
        headers.unwrap_or_default(),
    ))
}

async fn store(
    client: &Client,
    request: &S3Request<PutObjectInput>,
    body: &mut UploadBody,
) -> Result<VerifiedBody> {
    let input = &request.input;
    let path = ObjectPath::new(&input.bucket, &input.key)?;
    let mut xattrs = object::describe(&request.headers, input.metadata.as_ref())?;
    tagging::add_from_header(&mut xattrs, input.tagging.as_deref())?;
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
        return Ok(verified);
    }
    let file = destination.create().await?;
    let verified = receive(body, &file, xattrs).await?;
    if body.length() > SMALL_UPLOAD_BYTES {
        destination.refresh().await?;
    }
    destination.publish(&file, None).await?;
    Ok(verified)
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
    file.describe(Some(&verified.etag), &xattrs).await?;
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
    let mut destination = Destination::resolve(client, path, conditions).await?;
    let attr = if !path.is_directory() {
        for name in [CHECKSUM_XATTR, PARTS_XATTR] {
            xattrs.extend(
                source
                    .content_xattr(name)
                    .map(|value| (name.into(), value.into())),
            );
        }
        let file = destination.create_copy(source.attr()).await?;
        file.clone_from(client, source.attr(), 0..source.size(), 0)
            .await?;
        file.describe(source.content_etag(), &xattrs).await?;
        destination.publish(&file, None).await?
    } else if source.size() == 0 {
        destination.publish_directory(&xattrs).await?
    } else {
        return Err(directory_with_content(path));
    };
    let bound = source
        .content_etag()
        .map(|etag| object::bind_etag(attr.ino, etag));
    let result = CopyObjectResult {
        e_tag: Some(object::etag_of(&attr, bound.as_deref())),
        last_modified: Some(object::timestamp(attr.mtime)),
        ..CopyObjectResult::default()
    };
    Ok(S3Response::new(CopyObjectOutput {
        copy_object_result: Some(result),
        ..CopyObjectOutput::default()
    }))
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

/// Parses a metadata or tagging directive.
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
