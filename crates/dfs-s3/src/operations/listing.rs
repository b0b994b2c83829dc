//! `ListObjects`, `ListObjectsV2` and `ListObjectVersions`.
//!
//! The metadata leader lists paths in the order of S3 keys. With the delimiter `/`, the gateway
//! asks it for the entries of one directory. With any other delimiter, the gateway lists the whole
//! tree, and skips the rest of each common prefix once it has found the prefix.
//!
//! Entries that S3 does not show, such as hidden directories, also cost the leader work. A page
//! that has passed very many of them ends early, and can even be empty, like a page on Amazon S3
//! that has passed many delete markers.

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use dfs_client::{Attr, Client, ErrorCode, FileKind, ListDepth, ListQuery, ListedFile};
use dfs_types::credential::IdentityMapping;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use s3s::{
    S3ErrorCode, S3Request, S3Response,
    dto::{
        CommonPrefix, EncodingType, ListObjectVersionsInput, ListObjectVersionsOutput,
        ListObjectsInput, ListObjectsOutput, ListObjectsV2Input, ListObjectsV2Output, Object,
        ObjectStorageClass, ObjectVersion, ObjectVersionStorageClass,
    },
    path::check_key,
};

use crate::{
    error::{Result, reject},
    model::{
        directory::{self, SEARCH_COST_MAX},
        directory_mark::DirectoryMark,
        object::{self, OBJECT_XATTR},
        path::{self, ObjectPath},
    },
};

/// Maximum number of entries of a page, as on Amazon S3.
const PAGE_ENTRIES_MAX: usize = 1000;
/// Minimum number of entries per request to the leader, because not every entry is a key.
const REQUEST_ENTRIES_MIN: usize = 16;
/// Number of directories that are searched for objects at a time.
const SEARCHES_IN_FLIGHT_MAX: usize = 8;
/// Sorts after every byte of UTF-8, and so after every key with the preceding bytes.
const AFTER_ALL: u8 = 0xff;
/// The characters that `encoding-type=url` escapes.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'/')
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'~');

/// How a response writes keys. XML cannot hold all characters.
#[derive(Clone, Copy)]
pub(crate) enum KeyEncoding {
    Plain,
    Url,
}

impl KeyEncoding {
    pub(crate) fn of(encoding: Option<&EncodingType>) -> Result<Self> {
        match encoding.map(EncodingType::as_str) {
            None => Ok(Self::Plain),
            Some(EncodingType::URL) => Ok(Self::Url),
            Some(_) => Err(reject(
                S3ErrorCode::InvalidArgument,
                "encoding-type must be url",
            )),
        }
    }

    pub(crate) fn apply(self, key: String) -> String {
        match self {
            Self::Plain => key,
            Self::Url => utf8_percent_encode(&key, ESCAPED).to_string(),
        }
    }

    pub(crate) fn common_prefix(self, prefix: String) -> CommonPrefix {
        CommonPrefix {
            prefix: Some(self.apply(prefix)),
        }
    }
}

/// Validates `max-keys` or a similar parameter.
pub(crate) fn page_size(requested: Option<i32>) -> Result<usize> {
    let size = requested.map_or(Ok(PAGE_ENTRIES_MAX), usize::try_from);
    let size =
        size.map_err(|_| reject(S3ErrorCode::InvalidArgument, "the page size is negative"))?;
    Ok(size.min(PAGE_ENTRIES_MAX))
}

/// Returns the common prefix under which `key`, which starts with `prefix`, is listed.
pub(crate) fn common_prefix<'a>(key: &'a str, prefix: &str, delimiter: &str) -> Option<&'a str> {
    let position = key
        .strip_prefix(prefix)?
        .find(delimiter)
        .filter(|_| !delimiter.is_empty())?;
    Some(&key[..prefix.len() + position + delimiter.len()])
}

struct KeyQuery<'a> {
    bucket: &'a str,
    prefix: &'a str,
    /// Empty if there is none.
    delimiter: &'a str,
    /// Only greater keys and common prefixes are listed.
    marker: &'a str,
    size: usize,
    encoding: KeyEncoding,
}

#[derive(Default)]
struct KeyPage {
    objects: Vec<Object>,
    prefixes: Vec<CommonPrefix>,
    /// The position after which the next page starts. It is the last key or common prefix of this
    /// page, or a later hidden entry if the page has ended early. Initially it is the request's
    /// marker.
    last: String,
    is_truncated: bool,
    /// An unmarked directory (one that a mount has created) that is held back until the next entry
    /// is known. Such a directory is listed as an object only if it contains no other object.
    undecided: Option<(String, Attr)>,
}

impl KeyPage {
    fn len(&self) -> usize {
        self.objects.len() + self.prefixes.len()
    }

    /// Offers the next entry in key order: an object, or a directory that contains or is an object.
    /// This also decides whether the `undecided` directory is listed.
    fn offer(&mut self, query: &KeyQuery<'_>, key: &str, attr: &Attr, object_xattr: Option<&[u8]>) {
        self.undecided
            .take_if(|(dir, _)| key.starts_with(dir.as_str()));
        self.add_undecided(query);
        let is_undecided = attr.kind == FileKind::Directory
            && DirectoryMark::of(object_xattr) != DirectoryMark::Marker
            && common_prefix(key, query.prefix, query.delimiter).is_none();
        if is_undecided {
            self.undecided = Some((key.to_owned(), attr.clone()));
        } else {
            self.add(query, key, attr, object_xattr);
        }
    }

    fn add_undecided(&mut self, query: &KeyQuery<'_>) {
        if let Some((key, attr)) = self.undecided.take() {
            self.add(query, &key, &attr, None);
        }
    }

    /// Ends a page that is not full. The next page starts after `passed` or after the last entry of
    /// this page, whichever is later. Fails if the listing has made no progress.
    fn end_early(&mut self, query: &KeyQuery<'_>, passed: String) -> Result<()> {
        self.add_undecided(query);
        if !self.is_truncated && passed > self.last {
            self.last = passed;
        }
        self.is_truncated = true;
        if self.last == query.marker {
            let message = "cannot continue the listing after so many entries that are not objects; \
                           remove them on a mount, or list with the delimiter /";
            return Err(reject(S3ErrorCode::InvalidRequest, message));
        }
        Ok(())
    }

    /// Adds `key` or its common prefix, unless that has been listed or the page is full.
    fn add(&mut self, query: &KeyQuery<'_>, key: &str, attr: &Attr, object_xattr: Option<&[u8]>) {
        let common = common_prefix(key, query.prefix, query.delimiter);
        let name = common.unwrap_or(key);
        if name <= self.last.as_str() {
            return;
        }
        if self.len() == query.size {
            self.is_truncated = true;
            return;
        }
        name.clone_into(&mut self.last);
        if common.is_some() {
            self.prefixes
                .push(query.encoding.common_prefix(name.to_owned()));
            return;
        }
        self.objects.push(Object {
            key: Some(query.encoding.apply(key.to_owned())),
            e_tag: Some(object::etag_of(attr, object_xattr)),
            last_modified: Some(object::timestamp(attr.mtime)),
            owner: Some(object::owner(attr.uid)),
            size: Some(object::size_of(attr) as i64),
            storage_class: Some(ObjectStorageClass::from_static(
                ObjectStorageClass::STANDARD,
            )),
            ..Object::default()
        });
    }
}

async fn list(client: &Client, query: &KeyQuery<'_>) -> Result<KeyPage> {
    let mut page = KeyPage {
        last: query.marker.to_owned(),
        ..KeyPage::default()
    };
    let directory = query
        .prefix
        .rfind('/')
        .map(|slash| ObjectPath::new(query.bucket, &query.prefix[..=slash]));
    // No key is below a directory that cannot exist.
    if let Ok(directory) = directory.transpose()
        && check_key(query.prefix)
        && query.size > 0
    {
        // If the prefix is `dir/`, the object `dir/` matches it too, but the leader lists only the
        // entries inside the directory.
        if let Some(path) =
            directory.filter(|path| path.key() == query.prefix && path.key() > query.marker)
        {
            let names = path.names();
            let lookup = path::look_up(client, &names, Some(OBJECT_XATTR.as_bytes())).await?;
            let mark = lookup
                .xattrs
                .get(OBJECT_XATTR.as_bytes())
                .map(Vec::as_slice);
            if let Some(dir) = lookup.attrs.get(names.len() - 1)
                && dir.kind == FileKind::Directory
                && !DirectoryMark::of(mark).is_implicit()
            {
                page.offer(query, path.key(), dir, mark);
            }
        }
        fill(client, query, &mut page).await?;
        page.add_undecided(query);
    }
    if page.len() == 0 {
        path::look_up_bucket(client, query.bucket).await?;
    }
    Ok(page)
}

async fn fill(client: &Client, query: &KeyQuery<'_>, page: &mut KeyPage) -> Result<()> {
    let root = format!("/{}/", query.bucket);
    let path_of = |key: &str| [root.as_bytes(), key.as_bytes()].concat();
    let prefix = path_of(query.prefix);
    let lists_directories = query.delimiter == "/";
    let identity = client.options().credentials.credential().scope.identity;
    let mut after = path_of(query.marker);
    let mut cost = 0;
    // The last entry that can be the marker of the next page.
    let mut passed = String::new();
    loop {
        let request = ListQuery {
            prefix: &prefix,
            after: &after,
            limit: (query.size - page.len() + 1).max(REQUEST_ENTRIES_MIN) as u32,
            depth: if lists_directories {
                ListDepth::Directory
            } else {
                ListDepth::Tree
            },
            xattr: Some(OBJECT_XATTR.as_bytes()),
        };
        let listed = client.list_files(request).await?;
        cost += directory::listing_cost(&listed.files);
        let mut entries = stream::iter(listed.files)
            .map(|entry| async move {
                let found = match directory::implies_object(&entry) {
                    false if lists_directories => search(client, &entry).await?,
                    is_shown => (is_shown, 0),
                };
                Result::Ok((entry, found))
            })
            .buffered(SEARCHES_IN_FLIGHT_MAX);
        while let Some((entry, (is_shown, search_cost))) = entries.try_next().await? {
            let mut covered = entry
                .path
                .get(root.len()..)
                .and_then(|key| reserved_directory(str::from_utf8(key).ok()?));
            let key = path::key_of(&entry.path);
            if let Some(key) = key.filter(|_| is_shown) {
                page.offer(query, key, &entry.attr, entry.xattr.as_deref());
                // The leader omits the entries of a directory that the access key may not read.
                // Such a directory only seems to be empty, so it is not listed as an object.
                page.undecided
                    .take_if(|(_, dir)| is_unreadable(identity, dir));
                covered = common_prefix(key, query.prefix, query.delimiter);
            }
            if page.is_truncated {
                return Ok(());
            }
            // A marker inside a common prefix would make the next page skip that prefix, although a
            // later object may be in it. With the delimiter `/`, the search has covered the whole
            // prefix.
            if let Some(key) = key
                && (lists_directories
                    || common_prefix(key, query.prefix, query.delimiter).is_none())
            {
                key.clone_into(&mut passed);
            }
            cost += search_cost;
            if cost >= SEARCH_COST_MAX {
                return page.end_early(query, passed);
            }
            after = match covered {
                Some(covered) => [path_of(covered), vec![AFTER_ALL]].concat(),
                None => entry.path,
            };
        }
        if listed.end {
            return Ok(());
        }
    }
}

/// Returns whether `entry` is a directory that contains an object, and the cost of the search. A
/// directory that the access key may not search is assumed to contain an object.
async fn search(client: &Client, entry: &ListedFile) -> Result<(bool, usize)> {
    if entry.attr.kind != FileKind::Directory {
        return Ok((false, 0));
    }
    match Box::pin(directory::search(client, &entry.path, b"")).await {
        Err(error) if error.is(ErrorCode::PermissionDenied) => Ok((true, 0)),
        found => found,
    }
}

/// Returns whether the mode of `dir` keeps a key with `identity` from listing it.
fn is_unreadable(identity: IdentityMapping, dir: &Attr) -> bool {
    let shift = match identity {
        _ if identity.allows_user(dir.uid) => return false,
        _ if identity.allows_group(dir.gid) && !dir.xattrs.has_access_acl => 3,
        _ => 0,
    };
    (dir.mode >> shift) & 0o5 != 0o5
}

/// Returns the start of `key` up to and including a directory that no key may lead into.
fn reserved_directory(key: &str) -> Option<&str> {
    let mut length = 0;
    key.split_inclusive('/').find_map(|name| {
        length += name.len();
        (name.ends_with('/') && path::is_reserved(name)).then(|| &key[..length])
    })
}

pub(crate) async fn list_objects(
    client: &Client,
    request: S3Request<ListObjectsInput>,
) -> Result<S3Response<ListObjectsOutput>> {
    let input = request.input;
    let encoding = KeyEncoding::of(input.encoding_type.as_ref())?;
    let size = page_size(input.max_keys)?;
    let query = KeyQuery {
        bucket: &input.bucket,
        prefix: input.prefix.as_deref().unwrap_or_default(),
        delimiter: input.delimiter.as_deref().unwrap_or_default(),
        marker: input.marker.as_deref().unwrap_or_default(),
        size,
        encoding,
    };
    let page = list(client, &query).await?;
    Ok(S3Response::new(ListObjectsOutput {
        name: Some(input.bucket),
        prefix: Some(encoding.apply(input.prefix.unwrap_or_default())),
        marker: Some(encoding.apply(input.marker.unwrap_or_default())),
        delimiter: input
            .delimiter
            .filter(|it| !it.is_empty())
            .map(|it| encoding.apply(it)),
        encoding_type: input.encoding_type,
        max_keys: Some(size as i32),
        is_truncated: Some(page.is_truncated),
        next_marker: page.is_truncated.then(|| encoding.apply(page.last)),
        contents: Some(page.objects),
        common_prefixes: Some(page.prefixes),
        ..ListObjectsOutput::default()
    }))
}

pub(crate) async fn list_objects_v2(
    client: &Client,
    request: S3Request<ListObjectsV2Input>,
) -> Result<S3Response<ListObjectsV2Output>> {
    let input = request.input;
    let encoding = KeyEncoding::of(input.encoding_type.as_ref())?;
    let size = page_size(input.max_keys)?;
    let marker = match input
        .continuation_token
        .as_ref()
        .filter(|token| !token.is_empty())
    {
        Some(token) => {
            let marker = URL_SAFE_NO_PAD
                .decode(token)
                .ok()
                .and_then(|key| String::from_utf8(key).ok());
            marker.ok_or_else(|| {
                reject(
                    S3ErrorCode::InvalidArgument,
                    "the continuation token is invalid",
                )
            })?
        }
        None => input.start_after.clone().unwrap_or_default(),
    };
    let query = KeyQuery {
        bucket: &input.bucket,
        prefix: input.prefix.as_deref().unwrap_or_default(),
        delimiter: input.delimiter.as_deref().unwrap_or_default(),
        marker: &marker,
        size,
        encoding,
    };
    let mut page = list(client, &query).await?;
    if input.fetch_owner != Some(true) {
        page.objects
            .iter_mut()
            .for_each(|object| object.owner = None);
    }
    Ok(S3Response::new(ListObjectsV2Output {
        name: Some(input.bucket),
        prefix: Some(encoding.apply(input.prefix.unwrap_or_default())),
        start_after: input.start_after.map(|it| encoding.apply(it)),
        delimiter: input
            .delimiter
            .filter(|it| !it.is_empty())
            .map(|it| encoding.apply(it)),
        encoding_type: input.encoding_type,
        max_keys: Some(size as i32),
        key_count: Some(page.len() as i32),
        continuation_token: input.continuation_token,
        is_truncated: Some(page.is_truncated),
        next_continuation_token: page
            .is_truncated
            .then(|| URL_SAFE_NO_PAD.encode(&page.last)),
        contents: Some(page.objects),
        common_prefixes: Some(page.prefixes),
        ..ListObjectsV2Output::default()
    }))
}

/// Without versioning, every object has one version, whose id is `null`.
pub(crate) async fn list_object_versions(
    client: &Client,
    request: S3Request<ListObjectVersionsInput>,
) -> Result<S3Response<ListObjectVersionsOutput>> {
    let input = request.input;
    path::check_unversioned(
        input
            .version_id_marker
            .as_deref()
            .filter(|id| !id.is_empty()),
    )?;
    let encoding = KeyEncoding::of(input.encoding_type.as_ref())?;
    let query = KeyQuery {
        bucket: &input.bucket,
        prefix: input.prefix.as_deref().unwrap_or_default(),
        delimiter: input.delimiter.as_deref().unwrap_or_default(),
        marker: input.key_marker.as_deref().unwrap_or_default(),
        size: page_size(input.max_keys)?,
        encoding,
    };
    let page = list(client, &query).await?;
    let versions = page.objects.into_iter().map(|object| ObjectVersion {
        key: object.key,
        e_tag: object.e_tag,
        is_latest: Some(true),
        last_modified: object.last_modified,
        owner: object.owner,
        size: object.size,
        storage_class: Some(ObjectVersionStorageClass::from_static(
            ObjectVersionStorageClass::STANDARD,
        )),
        version_id: Some("null".to_owned()),
        ..ObjectVersion::default()
    });
    Ok(S3Response::new(ListObjectVersionsOutput {
        prefix: Some(encoding.apply(query.prefix.to_owned())),
        key_marker: Some(encoding.apply(query.marker.to_owned())),
        delimiter: (!query.delimiter.is_empty())
            .then(|| encoding.apply(query.delimiter.to_owned())),
        max_keys: Some(query.size as i32),
        name: Some(input.bucket),
        version_id_marker: Some(input.version_id_marker.unwrap_or_default()),
        encoding_type: input.encoding_type,
        is_truncated: Some(page.is_truncated),
        next_key_marker: page.is_truncated.then(|| encoding.apply(page.last)),
        next_version_id_marker: page.is_truncated.then(|| "null".to_owned()),
        versions: Some(versions.collect()),
        common_prefixes: Some(page.prefixes),
        ..ListObjectVersionsOutput::default()
    }))
}
