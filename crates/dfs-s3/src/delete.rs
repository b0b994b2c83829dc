//! `DeleteObject` and `DeleteObjects`.

use dfs_client::{Client, ErrorCode, FileKind, XattrMode};
use dfs_os::failpoint::{self, Failpoint};
use futures::{StreamExt as _, stream};
use s3s::{
    S3Error, S3ErrorCode, S3Request, S3Response,
    dto::{
        self, DeleteObjectInput, DeleteObjectOutput, DeleteObjectsInput, DeleteObjectsOutput,
        DeletedObject, ObjectIdentifier,
    },
};

use crate::{
    destination::ignore,
    error::{Result, not_implemented, reject},
    implicit::{self, prune},
    path::{self, ObjectPath, check_unversioned},
};

/// Maximum number of keys of one request, as on Amazon S3.
const KEYS_MAX: usize = 1000;
/// Concurrent deletions of one request. The leader batches them into log entries.
const DELETIONS_IN_FLIGHT_MAX: usize = 32;

pub(crate) async fn delete_object(
    client: &Client,
    request: S3Request<DeleteObjectInput>,
) -> Result<S3Response<DeleteObjectOutput>> {
    let input = &request.input;
    check_unversioned(input.version_id.as_deref())?;
    if input.if_match.is_some() {
        return Err(not_implemented("conditional deletes"));
    }
    delete(client, ObjectPath::new(&input.bucket, &input.key)?).await?;
    Ok(S3Response::new(DeleteObjectOutput::default()))
}

pub(crate) async fn delete_objects(
    client: &Client,
    request: S3Request<DeleteObjectsInput>,
) -> Result<S3Response<DeleteObjectsOutput>> {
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
            let result = delete_listed(client, bucket, &object).await;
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

async fn delete_listed(client: &Client, bucket: &str, object: &ObjectIdentifier) -> Result<()> {
    check_unversioned(object.version_id.as_deref())?;
    if object.e_tag.is_some() || object.size.is_some() || object.last_modified_time.is_some() {
        return Err(not_implemented("conditional deletes"));
    }
    delete(client, ObjectPath::new(bucket, &object.key)?).await
}

/// Succeeds if the object does not exist.
async fn delete(client: &Client, path: ObjectPath<'_>) -> Result<()> {
    let names = path.names();
    let attrs = path::look_up(client, &names, None).await?.attrs;
    let last = names.len() - 1;
    match (attrs.get(last), path.is_directory()) {
        (Some(file), false) if file.kind == FileKind::File => {
            ignore(
                client.unlink(attrs[last - 1].ino, names[last]).await,
                ErrorCode::NotFound,
            )?;
            failpoint::hit(Failpoint::S3ObjectDeleted);
            prune(client, &names[..last]).await;
        }
        (Some(dir), true) if dir.kind == FileKind::Directory => {
            // The keys below it remain, so it is removed with the last of those.
            let marked = implicit::mark(client, dir, XattrMode::Any);
            ignore(marked.await, ErrorCode::NotFound)?;
            prune(client, &names).await;
        }
        // An earlier attempt may have ended before it had removed the directories.
        (None, _) => prune(client, &names[..attrs.len()]).await,
        (Some(_), _) => {}
    }
    Ok(())
}
