//! `ListObjects` and `ListObjectsV2`.
//!
//! The leader lists paths in the order of keys. With the delimiter `/` it lists only one directory. For
//! any other, the listing jumps over the rest of each common prefix.

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use dfs_client::{Attr, Client, FileKind, ListDepth, ListQuery};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use s3s::{
    S3ErrorCode, S3Request, S3Response,
    dto::{
        CommonPrefix, EncodingType, ListObjectsInput, ListObjectsOutput, ListObjectsV2Input,
        ListObjectsV2Output, Object, ObjectStorageClass,
    },
    path::check_key,
};

use crate::{
    error::{Result, reject},
    object::{self, MARKER, OBJECT_XATTR, StoredObject},
    path::{self, ObjectPath},
};

/// Maximum number of entries of a page, as on Amazon S3.
const PAGE_ENTRIES_MAX: usize = 1000;
/// Minimum number of entries per request to the leader, because not every entry is a key.
const REQUEST_ENTRIES_MIN: usize = 16;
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
    /// The last key or common prefix, or else the marker.
    last: String,
    is_truncated: bool,
}

impl KeyPage {
    fn len(&self) -> usize {
        self.objects.len() + self.prefixes.len()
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
        // The leader does not list the directory in which the prefix ends.
        if let Some(path) =
            directory.filter(|path| path.key() == query.prefix && path.key() > query.marker)
            && let Some(object) = StoredObject::find(client, path).await?
            && object.xattr(OBJECT_XATTR) == Some(MARKER)
        {
            page.add(query, path.key(), object.attr(), None);
        }
        fill(client, query, &mut page).await?;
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
    let mut after = path_of(query.marker);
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
        for entry in listed.files {
            after = entry.path;
            let key = after
                .get(root.len()..)
                .and_then(|key| str::from_utf8(key).ok());
            let Some(key) = key.filter(|key| check_key(key) && path::fits_xml(key)) else {
                continue;
            };
            let is_listed = match entry.attr.kind {
                FileKind::File => true,
                FileKind::Directory => lists_directories || entry.xattr.as_deref() == Some(MARKER),
                _ => false,
            };
            let mut covered = reserved_directory(key);
            if is_listed && !key.split('/').any(path::is_reserved) {
                page.add(query, key, &entry.attr, entry.xattr.as_deref());
                covered = common_prefix(key, query.prefix, query.delimiter);
            }
            if page.is_truncated {
                return Ok(());
            }
            if let Some(covered) = covered {
                after = path_of(covered);
                after.push(AFTER_ALL);
            }
        }
        if listed.end {
            return Ok(());
        }
    }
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
    let page = list(client, &query).await?;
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
