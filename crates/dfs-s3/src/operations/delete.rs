//! `DeleteObject` and `DeleteObjects`.

use dfs_client::{Attr, Client, ErrorCode, FileKind};
use dfs_os::failpoint::{self, Failpoint};
use futures::{StreamExt as _, stream};
use s3s::{
    S3Error, S3ErrorCode, S3Request, S3Response,
    dto::{
        self, DeleteObjectInput, DeleteObjectOutput, DeleteObjectsInput, DeleteObjectsOutput,
        DeletedObject, ETag, ETagCondition, ObjectIdentifier, Timestamp,
    },
};

use crate::{
    admission::{access::AdmittedRequest, sessions::KeySession},
    error::{Result, contended, ignore, not_implemented, reject},
    model::{
        directory::{self, KeyDirectory},
        directory_mark::DirectoryMark,
        object::{self, StoredObject},
        path::{self, ObjectPath, check_unversioned},
    },
};

/// Maximum number of keys of one request, as on Amazon S3.
const KEYS_MAX: usize = 1000;
/// Concurrent deletions of one request. The leader batches them into log entries.
const DELETIONS_IN_FLIGHT_MAX: usize = 32;
/// Maximum attempts of a conditional deletion of a file whose attributes keep changing.
const ATTEMPTS_MAX: usize = 8;

/// What an object must have to be deleted. `None` accepts anything.
struct DeleteConditions<'a> {
    etag: Option<&'a ETag>,
    size: Option<i64>,
    last_modified: Option<&'a Timestamp>,
}

impl DeleteConditions<'_> {
    fn is_empty(&self) -> bool {
        self.etag.is_none() && self.size.is_none() && self.last_modified.is_none()
    }

    fn hold_for(&self, object: &StoredObject) -> bool {
        self.etag.is_none_or(|etag| etag.strong_cmp(&object.etag()))
            && self
                .size
                .is_none_or(|size| u64::try_from(size) == Ok(object.size()))
            && self
                .last_modified
                .is_none_or(|time| *time == object.last_modified())
    }
}

pub(crate) async fn delete_object(
    _: &Client,
    request: S3Request<DeleteObjectInput>,
) -> Result<S3Response<DeleteObjectOutput>> {
    let input = &request.input;
    check_unversioned(input.version_id.as_deref())?;
    let admitted = AdmittedRequest::of(&request.extensions)?;
    let conditions = DeleteConditions {
        etag: input.if_match.as_ref().and_then(ETagCondition::as_etag),
        size: input.if_match_size,
        last_modified: input.if_match_last_modified_time.as_ref(),
    };
    // `If-Match: *` only requires that the object exists.
    let conditions = (input.if_match.is_some() || !conditions.is_empty()).then_some(conditions);
    delete(
        admitted.session(),
        ObjectPath::new(&input.bucket, &input.key)?,
        conditions,
    )
    .await?;
    Ok(S3Response::new(DeleteObjectOutput::default()))
}

pub(crate) async fn delete_objects(
    client: &Client,
    request: S3Request<DeleteObjectsInput>,
) -> Result<S3Response<DeleteObjectsOutput>> {
    let admitted = AdmittedRequest::of(&request.extensions)?;
    let session = admitted.session();
    let DeleteObjectsInput { bucket, delete, .. } = request.input;
    if delete.objects.len() > KEYS_MAX {
        let message = format!("a request cannot delete more than {KEYS_MAX} keys");
        return Err(reject(S3ErrorCode::MalformedXML, message));
    }
    if !delete
        .objects
        .iter()
        .all(|object| path::fits_xml(&object.key))
    {
        return Err(reject(
            S3ErrorCode::MalformedXML,
            "a key has a control character",
        ));
    }
    path::look_up_bucket(client, &bucket).await?;
    let bucket = bucket.as_str();
    let mut results = stream::iter(delete.objects)
        .map(|object| async move {
            let result = delete_listed(session, bucket, &object).await;
            (Some(object.key), result)
        })
        .buffered(DELETIONS_IN_FLIGHT_MAX);
    let mut deleted = Vec::new();
    let mut errors = Vec::new();
    while let Some((key, result)) = results.next().await {
        match result.map_err(S3Error::from) {
            Ok(()) if delete.quiet == Some(true) => {}
            Ok(()) => deleted.push(DeletedObject {
                key,
                ..DeletedObject::default()
            }),
            Err(error) => errors.push(dto::Error {
                code: Some(error.code().as_str().to_owned()),
                message: error.message().map(str::to_owned),
                key,
                version_id: None,
            }),
        }
    }
    Ok(S3Response::new(DeleteObjectsOutput {
        deleted: Some(deleted),
        errors: Some(errors),
        ..DeleteObjectsOutput::default()
    }))
}

async fn delete_listed(
    session: &KeySession,
    bucket: &str,
    object: &ObjectIdentifier,
) -> Result<()> {
    check_unversioned(object.version_id.as_deref())?;
    let conditions = DeleteConditions {
        etag: object.e_tag.as_ref().filter(|etag| etag.value() != "*"),
        size: object.size,
        last_modified: object.last_modified_time.as_ref(),
    };
    let conditions = (object.e_tag.is_some() || !conditions.is_empty()).then_some(conditions);
    delete(session, ObjectPath::new(bucket, &object.key)?, conditions).await
}

/// Deletes one object. Without `conditions`, deleting an object that does not exist succeeds.
async fn delete(
    session: &KeySession,
    path: ObjectPath<'_>,
    conditions: Option<DeleteConditions<'_>>,
) -> Result<()> {
    let client = session.client();
    let names = path.names();
    let last = names.len() - 1;
    // The deepest directory that may have lost its last object.
    let mut depth = last;
    if path.is_directory() {
        if conditions.is_some() {
            return Err(not_implemented(
                "conditions on a key that ends with a slash",
            ));
        }
        let Some(dir) = KeyDirectory::find(client, &names).await? else {
            return Ok(());
        };
        ignore_missing(dir.delete_key().await)?;
        if dir.mark().is_implicit() {
            return Ok(());
        }
        depth += 1;
    } else {
        let attrs = path::look_up(client, &names, None).await?.attrs;
        match (
            attrs.get(last).filter(|file| file.kind == FileKind::File),
            conditions,
        ) {
            (None, None) => return Ok(()),
            (None, Some(_)) => return Err(object::no_such_key(path)),
            (Some(_), None) => ignore(
                client.unlink(attrs[last - 1].ino, names[last]).await,
                ErrorCode::NotFound,
            )?,
            (Some(_), Some(conditions)) => {
                unlink_if(client, path, &attrs[last - 1], &conditions).await?
            }
        }
        failpoint::hit(Failpoint::S3ObjectDeleted);
    }
    if let Err(error) = hide_emptied(session, &names, depth).await {
        // Usually the access key may not change an ancestor directory, or another client has just
        // removed that directory.
        tracing::debug!(%error, "cannot hide a directory that has no objects left");
    }
    Ok(())
}

async fn unlink_if(
    client: &Client,
    path: ObjectPath<'_>,
    parent: &Attr,
    conditions: &DeleteConditions<'_>,
) -> Result<()> {
    let names = path.names();
    for _ in 0..ATTEMPTS_MAX {
        let object = StoredObject::require(client, path).await?;
        if !conditions.hold_for(&object) {
            return Err(object::precondition_failed());
        }
        match client
            .unlink_unchanged(parent.ino, names[names.len() - 1], object.attr())
            .await
        {
            Err(error) if error.code() == ErrorCode::PreconditionFailed => {}
            unlinked => return Ok(unlinked.map(drop)?),
        }
    }
    Err(contended("the object"))
}

/// Makes the ancestors of the deleted key `names` disappear from S3 if they have no objects left.
/// Works upwards from the directory that consists of the first `deepest` components.
///
/// Each deletion runs this check after its own unlink. Of several concurrent deletions in one
/// directory, at least the last therefore finds the directory empty.
async fn hide_emptied(session: &KeySession, names: &[&[u8]], deepest: usize) -> Result<()> {
    let client = session.client();
    let deleted = path::of_directory(names);
    for depth in (2..=deepest).rev() {
        let path = path::of_directory(&names[..depth]);
        // Search after the deleted key first. Clients delete keys in order, so a search from the
        // start would have to pass all the directories that they have already emptied.
        if directory::has_objects(client, &path, &deleted).await?
            || directory::has_objects(client, &path, b"").await?
        {
            break;
        }
        let Some(dir) = KeyDirectory::find(client, &names[..depth]).await? else {
            continue;
        };
        match dir.mark() {
            DirectoryMark::Marker => break,
            DirectoryMark::Unmarked => dir.hide().await?,
            DirectoryMark::Implied => session.remove_later(path),
            DirectoryMark::Kept => {}
        }
    }
    Ok(())
}

/// Treats `NotFound` as success, because another client may have removed the directory meanwhile.
fn ignore_missing(result: Result<()>) -> Result<()> {
    match result {
        Err(error) if error.is(ErrorCode::NotFound) => Ok(()),
        result => result,
    }
}
