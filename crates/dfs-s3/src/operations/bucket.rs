//! The operations on buckets. A bucket is a top-level directory whose name is a valid S3 bucket
//! name.

use std::collections::BTreeSet;

use dfs_client::{Client, ErrorCode, FileKind, ListDepth, ListQuery};
use dfs_types::InodeId;
use s3s::{
    S3ErrorCode, S3Request, S3Response,
    dto::{
        Bucket, CreateBucketInput, CreateBucketOutput, DeleteBucketInput, DeleteBucketOutput,
        GetBucketLocationInput, GetBucketLocationOutput, GetBucketVersioningInput,
        GetBucketVersioningOutput, HeadBucketInput, HeadBucketOutput, ListBucketsInput,
        ListBucketsOutput,
    },
};

use crate::{
    error::{GatewayError, Result, ignore, not_implemented, reject},
    model::{
        directory::{self, UMASK},
        object::{self, OBJECT_XATTR},
        path::{self, look_up_bucket, no_such_bucket},
    },
};

/// The region that every bucket reports. Requests may be signed for any region.
const REGION: &str = "us-east-1";
/// Maximum number of buckets of one response, as on Amazon S3.
const BUCKETS_MAX: usize = 10_000;
/// Maximum number of empty directories that are removed with a bucket.
const EMPTY_DIRECTORIES_MAX: usize = 100_000;

pub(crate) async fn create_bucket(
    client: &Client,
    request: S3Request<CreateBucketInput>,
) -> Result<S3Response<CreateBucketOutput>> {
    let CreateBucketInput {
        bucket,
        create_bucket_configuration,
        ..
    } = request.input;
    if create_bucket_configuration.is_some_and(|it| it.tags.is_some() || it.bucket.is_some()) {
        return Err(not_implemented("bucket tags and directory buckets"));
    }
    // Look the bucket up before trying to create it. Tools routinely create their bucket with a key
    // that may use it but may not write to the root, and they expect `BucketAlreadyOwnedByYou` and
    // not `AccessDenied`.
    let mut found = client
        .lookup_path(InodeId::ROOT, &[bucket.as_bytes()], None)
        .await?;
    if found.attrs.is_empty() {
        let root = client.getattr(InodeId::ROOT).await?;
        let name = bucket.as_bytes();
        match client
            .mkdir_with_umask(root.ino, name, 0o777, UMASK, root.uid, root.gid)
            .await
        {
            Ok(_) => {
                return Ok(S3Response::new(CreateBucketOutput {
                    location: Some(format!("/{bucket}")),
                    ..CreateBucketOutput::default()
                }));
            }
            failed => ignore(failed, ErrorCode::AlreadyExists)?,
        }
        found = client.lookup_path(root.ino, &[name], None).await?;
    }
    Err(match found.attrs.first() {
        Some(attr) if attr.kind == FileKind::Directory => reject(
            S3ErrorCode::BucketAlreadyOwnedByYou,
            format!("the directory /{bucket} exists"),
        ),
        Some(_) | None => reject(
            S3ErrorCode::BucketAlreadyExists,
            format!("/{bucket} is a file"),
        ),
    })
}

pub(crate) async fn head_bucket(
    client: &Client,
    request: S3Request<HeadBucketInput>,
) -> Result<S3Response<HeadBucketOutput>> {
    look_up_bucket(client, &request.input.bucket).await?;
    Ok(S3Response::new(HeadBucketOutput {
        bucket_region: Some(REGION.to_owned()),
        ..HeadBucketOutput::default()
    }))
}

pub(crate) async fn get_bucket_location(
    client: &Client,
    request: S3Request<GetBucketLocationInput>,
) -> Result<S3Response<GetBucketLocationOutput>> {
    look_up_bucket(client, &request.input.bucket).await?;
    // In S3, an empty location constraint means us-east-1, which is `REGION`.
    Ok(S3Response::new(GetBucketLocationOutput::default()))
}

/// Returns no status, which in S3 means that the bucket has never had versioning.
pub(crate) async fn get_bucket_versioning(
    client: &Client,
    request: S3Request<GetBucketVersioningInput>,
) -> Result<S3Response<GetBucketVersioningOutput>> {
    look_up_bucket(client, &request.input.bucket).await?;
    Ok(S3Response::new(GetBucketVersioningOutput::default()))
}

pub(crate) async fn list_buckets(
    client: &Client,
    request: S3Request<ListBucketsInput>,
) -> Result<S3Response<ListBucketsOutput>> {
    let input = request.input;
    let limit = input
        .max_buckets
        .map_or(BUCKETS_MAX, |max| (max.max(1) as usize).min(BUCKETS_MAX));
    let prefix = input.prefix.as_deref().unwrap_or_default();
    let after = input.continuation_token.as_deref().unwrap_or_default();
    let mut found = path::find_buckets(client, prefix, after, limit + 1).await?;
    let continuation_token = (found.len() > limit).then(|| found[limit - 1].0.clone());
    found.truncate(limit);
    let buckets = found.into_iter().map(|(name, attr)| Bucket {
        name: Some(name),
        creation_date: Some(object::timestamp(attr.btime)),
        ..Bucket::default()
    });
    let identity = client.options().credentials.credential().scope.identity;
    Ok(S3Response::new(ListBucketsOutput {
        buckets: Some(buckets.collect()),
        continuation_token,
        owner: Some(object::owner(identity.map(0, 0).0)),
        prefix: input.prefix,
    }))
}

/// Deletes a bucket that has no objects. Such a bucket may still contain directories that S3 does
/// not show. Each of them is removed with rmdir, which fails on a directory that is not empty, so
/// an object that is written concurrently is never lost.
pub(crate) async fn delete_bucket(
    client: &Client,
    request: S3Request<DeleteBucketInput>,
) -> Result<S3Response<DeleteBucketOutput>> {
    let bucket = &request.input.bucket;
    let root = look_up_bucket(client, bucket).await?;
    let prefix = format!("/{bucket}/").into_bytes();
    // The directories that lead to the current entry.
    let mut ancestors = vec![root.ino];
    let mut removals = vec![(InodeId::ROOT, bucket.as_bytes().to_vec(), root.ino)];
    let mut cursor = Some(Vec::new());
    while let Some(after) = cursor {
        let query = ListQuery {
            prefix: &prefix,
            after: &after,
            limit: 256,
            depth: ListDepth::Tree,
            xattr: Some(OBJECT_XATTR.as_bytes()),
        };
        let page = client.list_files(query).await?;
        cursor = page
            .files
            .last()
            .filter(|_| !page.end)
            .map(|last| last.path.clone());
        for entry in page.files {
            let names = path::names_of(&entry.path);
            ancestors.truncate(names.len() - 1);
            let is_removable = entry.attr.kind == FileKind::Directory
                && (!directory::implies_object(&entry) || path::key_of(&entry.path).is_none())
                && ancestors.len() == names.len() - 1
                && removals.len() < EMPTY_DIRECTORIES_MAX;
            match (ancestors.last(), names.last()) {
                (Some(parent), Some(name)) if is_removable => {
                    removals.push((*parent, name.to_vec(), entry.attr.ino))
                }
                _ => return Err(not_empty(&entry.path)),
            }
            ancestors.push(entry.attr.ino);
        }
    }
    remove_directories(client, bucket, removals).await?;
    Ok(S3Response::new(DeleteBucketOutput::default()))
}

/// Removes the directories of `bucket`, which `removals` lists by parent, name and inode, outermost
/// first.
///
/// The directories that have lifecycle rules, and their ancestors, are removed last and in one
/// atomic step. If they were removed one by one, a crash or a concurrent write could stop the
/// deletion halfway, and leave a bucket that has lost some of its rules.
async fn remove_directories(
    client: &Client,
    bucket: &str,
    removals: Vec<(InodeId, Vec<u8>, InodeId)>,
) -> Result<()> {
    let mut deferred = Vec::new();
    let mut parents_of_deferred = BTreeSet::new();
    for (parent, name, ino) in removals.into_iter().rev() {
        if !parents_of_deferred.contains(&ino) {
            match client.rmdir(parent, &name).await {
                // The directory of a lifecycle rule is the root of a subvolume, which a plain rmdir
                // refuses to remove.
                Err(error) if error.code() == ErrorCode::NotPermitted => {}
                Err(error) if error.code() == ErrorCode::NotEmpty => return Err(not_empty(&name)),
                Err(error) if error.code() == ErrorCode::NotFound && parent == InodeId::ROOT => {
                    return Err(no_such_bucket(bucket));
                }
                result => {
                    ignore(result, ErrorCode::NotFound)?;
                    continue;
                }
            }
        }
        parents_of_deferred.insert(parent);
        deferred.push((parent, name));
    }
    // The last deferred directory is the bucket.
    let Some(((parent, name), subdirectories)) = deferred.split_last() else {
        return Ok(());
    };
    match client.rmdir_with_rules(*parent, name, subdirectories).await {
        Ok(_) => Ok(()),
        Err(error) if error.code() == ErrorCode::NotEmpty => {
            let message = "cannot delete the bucket: another client is writing to it";
            Err(reject(S3ErrorCode::BucketNotEmpty, message))
        }
        Err(error) if error.code() == ErrorCode::NotFound => {
            look_up_bucket(client, bucket).await?;
            let message = "cannot delete the bucket: another client has changed its directories; \
                           repeat the request";
            Err(reject(S3ErrorCode::OperationAborted, message))
        }
        Err(error) => Err(error.into()),
    }
}

fn not_empty(entry: &[u8]) -> GatewayError {
    let message = format!(
        "cannot delete the bucket because of \"{}\"; delete its objects and abort its uploads first",
        entry.escape_ascii()
    );
    reject(S3ErrorCode::BucketNotEmpty, message)
}
