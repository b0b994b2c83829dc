//! The tags of objects.

use std::collections::BTreeMap;

use dfs_client::{Client, ErrorCode, XattrMode};
use s3s::{
    S3ErrorCode, S3Request, S3Response,
    dto::{
        DeleteObjectTaggingInput, DeleteObjectTaggingOutput, GetObjectTaggingInput,
        GetObjectTaggingOutput, PutObjectTaggingInput, PutObjectTaggingOutput, Tag,
    },
};

use crate::{
    error::{Result, ignore, reject},
    model::{
        object::{StoredObject, TAGS_XATTR, Xattrs},
        path::{ObjectPath, check_unversioned, fits_xml},
    },
};

/// The limits of Amazon S3. Lengths are in characters.
const TAGS_MAX: usize = 10;
const KEY_LENGTH_MAX: usize = 128;
const VALUE_LENGTH_MAX: usize = 256;

/// Validates tags, and returns them as the value of [`TAGS_XATTR`].
fn encode(tags: impl Iterator<Item = (String, String)>) -> Result<Vec<u8>> {
    let mut sorted = BTreeMap::new();
    for (key, value) in tags {
        let is_valid = (1..=KEY_LENGTH_MAX).contains(&key.chars().count())
            && value.chars().count() <= VALUE_LENGTH_MAX
            && sorted.insert(key, value).is_none()
            && sorted.len() <= TAGS_MAX;
        if !is_valid {
            let message = format!(
                "an object can have {TAGS_MAX} tags, with different keys of 1 to {KEY_LENGTH_MAX} \
                 characters and values of up to {VALUE_LENGTH_MAX}"
            );
            return Err(reject(S3ErrorCode::InvalidTag, message));
        }
    }
    Ok(form_urlencoded::Serializer::new(String::new())
        .extend_pairs(sorted)
        .finish()
        .into())
}

/// Adds the tags in the value of an `x-amz-tagging` header to `xattrs`.
pub(crate) fn add_from_header(xattrs: &mut Xattrs, header: Option<&str>) -> Result<()> {
    if let Some(header) = header.filter(|header| !header.is_empty()) {
        let tags = form_urlencoded::parse(header.as_bytes()).into_owned();
        xattrs.insert(TAGS_XATTR.into(), encode(tags)?);
    }
    Ok(())
}

pub(crate) fn tags_of(object: &StoredObject) -> Vec<Tag> {
    let tags = form_urlencoded::parse(object.xattr(TAGS_XATTR).unwrap_or_default()).into_owned();
    let tags = tags
        .take(TAGS_MAX)
        .filter(|(key, value)| fits_xml(key) && fits_xml(value));
    tags.map(|(key, value)| Tag {
        key: Some(key),
        value: Some(value),
    })
    .collect()
}

async fn find(
    client: &Client,
    bucket: &str,
    key: &str,
    version_id: Option<&str>,
) -> Result<StoredObject> {
    check_unversioned(version_id)?;
    StoredObject::require(client, ObjectPath::new(bucket, key)?).await
}

pub(crate) async fn get_object_tagging(
    client: &Client,
    request: S3Request<GetObjectTaggingInput>,
) -> Result<S3Response<GetObjectTaggingOutput>> {
    let input = request.input;
    let object = find(
        client,
        &input.bucket,
        &input.key,
        input.version_id.as_deref(),
    )
    .await?;
    Ok(S3Response::new(GetObjectTaggingOutput {
        tag_set: tags_of(&object),
        version_id: None,
    }))
}

pub(crate) async fn put_object_tagging(
    client: &Client,
    request: S3Request<PutObjectTaggingInput>,
) -> Result<S3Response<PutObjectTaggingOutput>> {
    let input = request.input;
    let tags = input.tagging.tag_set.into_iter();
    let value =
        encode(tags.map(|tag| (tag.key.unwrap_or_default(), tag.value.unwrap_or_default())))?;
    let object = find(
        client,
        &input.bucket,
        &input.key,
        input.version_id.as_deref(),
    )
    .await?;
    client
        .setxattr(
            object.attr().ino,
            TAGS_XATTR.as_bytes(),
            &value,
            XattrMode::Any,
        )
        .await?;
    Ok(S3Response::new(PutObjectTaggingOutput::default()))
}

pub(crate) async fn delete_object_tagging(
    client: &Client,
    request: S3Request<DeleteObjectTaggingInput>,
) -> Result<S3Response<DeleteObjectTaggingOutput>> {
    let input = request.input;
    let object = find(
        client,
        &input.bucket,
        &input.key,
        input.version_id.as_deref(),
    )
    .await?;
    let removed = client
        .removexattr(object.attr().ino, TAGS_XATTR.as_bytes())
        .await;
    ignore(removed, ErrorCode::NoAttribute)?;
    Ok(S3Response::new(DeleteObjectTaggingOutput::default()))
}
