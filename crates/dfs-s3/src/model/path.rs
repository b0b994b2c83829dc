//! Maps buckets and keys to paths, and looks these paths up. A lookup follows no symbolic link.

use dfs_client::{Attr, Client, FileKind, PathLookup};
use dfs_types::{InodeId, name};
use s3s::{
    S3ErrorCode,
    dto::CopySource,
    path::{check_bucket_name, check_key},
};

use crate::error::{GatewayError, Result, not_implemented, reject};

/// The name prefix of the directories that hold multipart uploads. No key may have a component with
/// this prefix.
pub(crate) const UPLOADS_PREFIX: &str = dfs_types::subvolume::S3_UPLOADS_PREFIX;

/// A bucket and a key that a file system can hold.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ObjectPath<'a> {
    bucket: &'a str,
    key: &'a str,
}

impl<'a> ObjectPath<'a> {
    /// `bucket` must be a valid bucket name, as s3s ensures.
    pub(crate) fn new(bucket: &'a str, key: &'a str) -> Result<Self> {
        let mut names = key.strip_suffix('/').unwrap_or(key).split('/');
        if fits_xml(key)
            && names.all(|name| name::check(name.as_bytes()).is_ok() && !is_reserved(name))
        {
            return Ok(Self { bucket, key });
        }
        let message = format!(
            "cannot use the key {key:?} as a path: the parts between its slashes must have 1 to 255 \
             bytes and no control character, and must not be \".\" or \"..\" or start with \
             {UPLOADS_PREFIX:?}"
        );
        Err(reject(S3ErrorCode::InvalidArgument, message))
    }

    pub(crate) fn of_copy_source(source: &'a CopySource) -> Result<Self> {
        match source {
            CopySource::Bucket {
                bucket,
                key,
                version_id,
            } => {
                check_unversioned(version_id.as_deref())?;
                Self::new(bucket, key)
            }
            CopySource::AccessPoint { .. } | CopySource::Outpost { .. } => {
                Err(not_implemented("access points"))
            }
        }
    }

    pub(crate) fn bucket(&self) -> &'a str {
        self.bucket
    }

    pub(crate) fn key(&self) -> &'a str {
        self.key
    }

    /// Returns whether the key ends with a slash, and so names a directory.
    pub(crate) fn is_directory(&self) -> bool {
        self.key.ends_with('/')
    }

    /// Returns the components of the path, of which there are at least two.
    pub(crate) fn names(&self) -> Vec<&'a [u8]> {
        let names = std::iter::once(self.bucket).chain(self.key.split_terminator('/'));
        names.map(str::as_bytes).collect()
    }
}

/// Returns the absolute path of the directory `names`, with a final slash.
pub(crate) fn of_directory(names: &[&[u8]]) -> Vec<u8> {
    [b"/", &names.join(&b'/')[..], b"/"].concat()
}

/// Returns the components of an absolute path.
pub(crate) fn names_of(path: &[u8]) -> Vec<&[u8]> {
    let names = path.split(|byte| *byte == b'/');
    names.filter(|name| !name.is_empty()).collect()
}

/// Returns the key for an absolute path in a bucket, or `None` if the path cannot be expressed as a
/// valid key.
pub(crate) fn key_of(path: &[u8]) -> Option<&str> {
    let (_, key) = str::from_utf8(path).ok()?.get(1..)?.split_once('/')?;
    (check_key(key) && fits_xml(key) && !key.split('/').any(is_reserved)).then_some(key)
}

/// Returns whether XML can represent all characters of `key`. A listing that contained any other
/// key would be malformed.
pub(crate) fn fits_xml(key: &str) -> bool {
    key.chars()
        .all(|c| matches!(c, '\t' | '\n' | '\r' | ' '..='\u{fffd}' | '\u{10000}'..))
}

/// Returns whether keys may not have the component `name`.
pub(crate) fn is_reserved(name: &str) -> bool {
    name.starts_with(UPLOADS_PREFIX)
}

/// Refuses any version id but `null`, which is the id of every object in a bucket without
/// versioning.
pub(crate) fn check_unversioned(version_id: Option<&str>) -> Result<()> {
    match version_id {
        None | Some("null") => Ok(()),
        Some(_) => Err(not_implemented("object versions")),
    }
}

/// Looks up the path with the components `names`, of which the first is a bucket. The result has
/// the attributes of the components that exist, and always those of the bucket: a missing bucket is
/// the error `NoSuchBucket`.
pub(crate) async fn look_up(
    client: &Client,
    names: &[&[u8]],
    xattr_prefix: Option<&[u8]>,
) -> Result<PathLookup> {
    let lookup = client
        .lookup_path(InodeId::ROOT, names, xattr_prefix)
        .await?;
    match lookup.attrs.first() {
        Some(bucket) if bucket.kind == FileKind::Directory => Ok(lookup),
        Some(_) | None => Err(no_such_bucket(&String::from_utf8_lossy(names[0]))),
    }
}

/// Returns the directory of a bucket.
pub(crate) async fn look_up_bucket(client: &Client, bucket: &str) -> Result<Attr> {
    let mut lookup = look_up(client, &[bucket.as_bytes()], None).await?;
    Ok(lookup.attrs.remove(0))
}

/// Returns the first `limit` buckets after `after` that start with `prefix` and that the access key
/// can reach, sorted by name.
pub(crate) async fn find_buckets(
    client: &Client,
    prefix: &str,
    after: &str,
    limit: usize,
) -> Result<Vec<(String, Attr)>> {
    let select = |name: &[u8], attr: Option<Attr>| {
        let name = str::from_utf8(name).ok()?;
        let is_wanted = check_bucket_name(name) && name.starts_with(prefix) && name > after;
        Some((
            name.to_owned(),
            attr.filter(|attr| is_wanted && attr.kind == FileKind::Directory)?,
        ))
    };
    let scope = client.options().credentials.credential().scope;
    if let Some(name) = scope.path.components().next() {
        let mut found = client.lookup_path(InodeId::ROOT, &[name], None).await?;
        return Ok(Vec::from_iter(select(name, found.attrs.pop())));
    }
    let mut buckets = Vec::new();
    let mut cursor = Some(after.as_bytes().to_vec());
    while let Some(start) = cursor.filter(|_| buckets.len() < limit) {
        let page = client.readdir(InodeId::ROOT, &start, 4096, true).await?;
        cursor = page
            .entries
            .last()
            .filter(|_| !page.end)
            .map(|last| last.name.clone());
        buckets.extend(
            page.entries
                .into_iter()
                .filter_map(|entry| select(&entry.name, entry.attr)),
        );
    }
    buckets.truncate(limit);
    Ok(buckets)
}

pub(crate) fn no_such_bucket(bucket: &str) -> GatewayError {
    reject(
        S3ErrorCode::NoSuchBucket,
        format!("there is no directory /{bucket}"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_cannot_leave_their_bucket_or_share_a_path() {
        let long = "x".repeat(256);
        for key in [
            "",
            "/",
            "/a",
            "a//b",
            "a//",
            ".",
            "./a",
            "a/../b",
            "..",
            "a\0",
            "a/.s3-uploads.0/b",
            &long,
        ] {
            assert!(ObjectPath::new("bucket", key).is_err(), "{key:?}");
        }
        let path = ObjectPath::new("bucket", "..a/b /").expect("valid");
        assert_eq!(path.names(), [&b"bucket"[..], b"..a", b"b "]);
    }
}
