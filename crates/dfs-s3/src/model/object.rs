//! Presents a file or directory as an S3 object. What S3 needs beyond the inode is stored in
//! extended attributes whose names start with `user.s3.`.
//!
//! A mount can change a file without updating these attributes, and can copy them to another file.
//! The stored entity tag therefore includes the inode number and the data version for which it was
//! computed. If either differs from the file's, the gateway ignores the stored tag, the checksums
//! and the part sizes.
//!
//! User metadata also describes the content, because clients keep times and hashes in it. The
//! commit of a write through a mount therefore removes the user metadata. Metadata that was copied
//! to another file is used only if that file is a faithful copy of the original, such as a mirror
//! makes (see [`is_faithful_copy`]), or if the [`STAMP_XATTR`] for that test is missing.
//!
//! A user of a mount can set any attribute to any value, so all of them are checked when they are
//! read.

use std::{
    collections::BTreeMap,
    time::{Duration, SystemTime},
};

use dfs_client::{Attr, Client, FileKind};
use dfs_types::{InodeId, attr::describes_object_content};
use http::{HeaderMap, HeaderName, HeaderValue};
use s3s::{
    S3ErrorCode,
    dto::{ETag, ETagCondition, Metadata, Owner, Timestamp},
};

use super::{
    checksum::ObjectChecksum,
    directory_mark::DirectoryMark,
    path::{self, ObjectPath},
};
use crate::error::{GatewayError, Result, reject};

/// The prefix of the names of all S3 attributes. A content header such as `Content-Type` is stored
/// under this prefix followed by the header's name in lower case.
pub(crate) const XATTR_PREFIX: &str = dfs_types::subvolume::S3_XATTR_PREFIX;
/// On a file: `INODE.VERSION ETAG`. On a directory: its [`DirectoryMark`].
pub(crate) const OBJECT_XATTR: &str = "user.s3.object";
/// `ALGORITHM VALUE`, as in `crc32 y/Q5Jg==`.
pub(crate) const CHECKSUM_XATTR: &str = "user.s3.checksum";
/// The tags, encoded like a query string.
pub(crate) const TAGS_XATTR: &str = "user.s3.tags";
/// See [`encode_part_sizes`].
pub(crate) const PARTS_XATTR: &str = "user.s3.parts";
/// See [`ObjectChecksum::encode_parts`].
pub(crate) const PART_CHECKSUMS_XATTR: &str = "user.s3.part-checksums";
/// The id of the multipart upload that has created the object.
pub(crate) const UPLOAD_ID_XATTR: &str = "user.s3.completes";
/// `SIZE MTIME BTIME` of the file that the user metadata describes, with the times in nanoseconds.
pub(crate) const STAMP_XATTR: &str = "user.s3.stamp";
/// The prefix of the attributes that hold user metadata (`x-amz-meta-*`).
const METADATA_PREFIX: &str = "user.s3.meta.";

const CONTENT_HEADERS: [&str; 6] = [
    "cache-control",
    "content-disposition",
    "content-encoding",
    "content-language",
    "content-type",
    "expires",
];
/// Maximum size of the names and values of user metadata in bytes, as on Amazon S3.
const METADATA_BYTES_MAX: usize = 2048;
/// Maximum length of a content header in bytes.
const CONTENT_HEADER_BYTES_MAX: usize = 4096;
/// Maximum length of an entity tag: an MD5 in hexadecimal, a dash, and the number of parts.
const ETAG_BYTES_MAX: usize = 32 + "-10000".len();
/// The MD5 of no bytes.
const EMPTY_ETAG: &str = "d41d8cd98f00b204e9800998ecf8427e";
/// The end of the year 9999, in seconds since the Unix epoch. S3 cannot express later times.
const TIME_MAX_S: i64 = 253_402_300_799;

/// Extended attributes, by name.
pub(crate) type Xattrs = BTreeMap<Vec<u8>, Vec<u8>>;

/// Returns the attributes for the content headers and the user metadata of a request.
pub(crate) fn describe(headers: &HeaderMap, metadata: Option<&Metadata>) -> Result<Xattrs> {
    let mut xattrs = Xattrs::new();
    for name in CONTENT_HEADERS {
        let Some(value) = headers.get(name) else {
            continue;
        };
        let mut value = String::from_utf8_lossy(value.as_bytes()).into_owned();
        if name == "content-encoding" {
            // `aws-chunked` describes how the request was sent, and not the stored content.
            let encodings = value
                .split(',')
                .filter(|encoding| encoding.trim() != "aws-chunked");
            value = encodings.collect::<Vec<_>>().join(",").trim().to_owned();
        }
        if value.len() > CONTENT_HEADER_BYTES_MAX {
            let message = format!("{name} has more than {CONTENT_HEADER_BYTES_MAX} bytes");
            return Err(reject(S3ErrorCode::RequestHeaderSectionTooLarge, message));
        }
        if !value.is_empty() {
            xattrs.insert(format!("{XATTR_PREFIX}{name}").into(), value.into());
        }
    }
    let mut bytes = 0;
    for (name, value) in metadata.into_iter().flatten() {
        bytes += name.len() + value.len();
        xattrs.insert(
            format!("{METADATA_PREFIX}{name}").into(),
            value.clone().into(),
        );
    }
    if bytes > METADATA_BYTES_MAX {
        let message =
            format!("the metadata has {bytes} bytes, and the limit is {METADATA_BYTES_MAX}");
        return Err(reject(S3ErrorCode::MetadataTooLarge, message));
    }
    Ok(xattrs)
}

/// Returns the value of [`STAMP_XATTR`] for a file with these attributes.
pub(crate) fn stamp_of(attr: &Attr) -> Vec<u8> {
    let [mtime, btime] = [attr.mtime, attr.btime].map(dfs_types::Timestamp::saturating_ns);
    format!("{} {mtime} {btime}", attr.size).into()
}

/// Returns whether the file with `attr` is a faithful copy of the file that `stamp` was made for:
/// it has the same size, and the same modification time or birth time.
///
/// `cp -a` keeps the modification time. A mirror or a backup keeps the birth time, even if the
/// original was touched after it got the stamp. An editor that saves to a new file copies the
/// extended attributes, but keeps neither time.
fn is_faithful_copy(attr: &Attr, stamp: &[u8]) -> bool {
    let own = stamp_of(attr);
    let [own, stamp] = [&own[..], stamp].map(|text| text.splitn(3, |byte| *byte == b' '));
    let is_equal: Vec<bool> = own.zip(stamp).map(|(own, other)| own == other).collect();
    matches!(is_equal[..], [true, true, _] | [true, _, true])
}

/// Returns the inode number of the file in the live tree. A file has a different number in each
/// snapshot.
fn original_of(ino: InodeId) -> InodeId {
    ino.snapshot_parts().map_or(ino, |(_, original)| original)
}

/// Returns the value of [`OBJECT_XATTR`] for a version of the file `ino`.
pub(crate) fn bind_etag(ino: InodeId, data_version: u64, etag: &str) -> Vec<u8> {
    format!("{ino}.{data_version} {etag}").into()
}

/// How the [`OBJECT_XATTR`] of a file relates to its present content.
enum EtagBinding<'a> {
    /// The file has no such attribute, or a malformed one.
    Absent,
    Current(&'a str),
    /// The file has been written since the tag was computed.
    Outdated,
    /// The attribute was copied from another file.
    Foreign,
}

impl<'a> EtagBinding<'a> {
    fn of(attr: &Attr, object_xattr: Option<&'a [u8]>) -> Self {
        let fields = object_xattr.and_then(|value| {
            let (ino, rest) = str::from_utf8(value).ok()?.split_once('.')?;
            let (version, etag) = rest.split_once(' ')?;
            let is_valid = etag.len() <= ETAG_BYTES_MAX
                && etag
                    .bytes()
                    .all(|byte| byte.is_ascii_hexdigit() || byte == b'-');
            is_valid.then_some((ino.parse::<u64>().ok()?, version.parse::<u64>().ok()?, etag))
        });
        match fields {
            None => Self::Absent,
            Some((ino, ..)) if ino != original_of(attr.ino).0 => Self::Foreign,
            Some((_, version, _)) if version != attr.data_version => Self::Outdated,
            Some((.., etag)) => Self::Current(etag),
        }
    }
}

/// Returns the entity tag of an inode whose [`OBJECT_XATTR`] is `object_xattr`.
pub(crate) fn etag_of(attr: &Attr, object_xattr: Option<&[u8]>) -> ETag {
    ETag::Strong(match EtagBinding::of(attr, object_xattr) {
        _ if attr.kind == FileKind::Directory => EMPTY_ETAG.to_owned(),
        EtagBinding::Current(etag) => etag.to_owned(),
        // There is no valid stored tag, so derive one from the inode and its version. The suffix
        // makes it look like the tag of a multipart upload. Clients take a tag without a dash for
        // the MD5 of the content, and would report corruption.
        _ => format!(
            "{:016x}{:016x}-1",
            original_of(attr.ino).0,
            attr.data_version
        ),
    })
}

/// Returns the size of an inode as an object.
pub(crate) fn size_of(attr: &Attr) -> u64 {
    if attr.kind == FileKind::Directory {
        0
    } else {
        attr.size
    }
}

/// Returns whether one of `directories` denies search permission to other users, which makes
/// everything below it private.
pub(crate) fn encloses(directories: &[Attr]) -> bool {
    directories.iter().any(|dir| dir.mode & 0o001 == 0)
}

/// Describes the user `uid`. The cluster knows no names of users.
pub(crate) fn owner(uid: u32) -> Owner {
    Owner {
        id: Some(uid.to_string()),
        display_name: Some(uid.to_string()),
    }
}

/// Converts a time to whole seconds, so that listings agree with `Last-Modified`.
pub(crate) fn timestamp(time: dfs_types::Timestamp) -> Timestamp {
    timestamp_of_seconds(time.seconds())
}

/// Converts seconds since the Unix epoch to the nearest time that S3 can express.
pub(crate) fn timestamp_of_seconds(seconds: i64) -> Timestamp {
    let seconds = seconds.clamp(0, TIME_MAX_S).unsigned_abs();
    (SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)).into()
}

/// Encodes the sizes of the parts with run-length encoding, as pairs of a size and a count. Even
/// 10,000 different sizes fit into one extended attribute.
pub(crate) fn encode_part_sizes(sizes: &[u64]) -> Vec<u8> {
    let runs = sizes
        .chunk_by(PartialEq::eq)
        .map(|run| (run[0], run.len() as u16));
    postcard::to_vec(&runs.collect::<Vec<_>>()).expect("integers can be serialized")
}

/// The conditions of a read, or on the source of a copy.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReadConditions<'a> {
    pub(crate) if_match: Option<&'a ETagCondition>,
    pub(crate) if_none_match: Option<&'a ETagCondition>,
    pub(crate) if_modified_since: Option<&'a Timestamp>,
    pub(crate) if_unmodified_since: Option<&'a Timestamp>,
}

/// The result of [`StoredObject::evaluate`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ConditionOutcome {
    Holds,
    /// The client has the current content.
    NotModified,
    Fails,
}

/// A regular file or a directory, with its S3 attributes.
#[derive(Clone, Debug)]
pub(crate) struct StoredObject {
    attr: Attr,
    xattrs: Xattrs,
    /// Whether a directory on its path keeps other users out.
    is_enclosed: bool,
    /// The expiry policy of its directory.
    expire_after_s: Option<u32>,
}

impl StoredObject {
    /// Looks up an object. Symbolic links and special files are not objects.
    pub(crate) async fn find(client: &Client, path: ObjectPath<'_>) -> Result<Option<Self>> {
        let names = path.names();
        let mut lookup = path::look_up(client, &names, Some(XATTR_PREFIX.as_bytes())).await?;
        if lookup.attrs.len() < names.len() {
            return Ok(None);
        }
        let mut object = Self {
            attr: lookup.attrs.remove(names.len() - 1),
            xattrs: lookup.xattrs,
            is_enclosed: encloses(&lookup.attrs),
            expire_after_s: lookup.expire_after_s,
        };
        let is_object = match (object.attr.kind, path.is_directory()) {
            (FileKind::File, false) => {
                object.drop_outdated();
                true
            }
            // An unmarked directory is an object here even if it contains other objects, because
            // s3fs removes a directory only if it finds the key `dir/`.
            (FileKind::Directory, true) => {
                !DirectoryMark::of(object.xattr(OBJECT_XATTR)).is_implicit()
            }
            _ => false,
        };
        Ok(is_object.then_some(object))
    }

    /// Like [`Self::find`], but fails with `NoSuchKey`.
    pub(crate) async fn require(client: &Client, path: ObjectPath<'_>) -> Result<Self> {
        Self::find(client, path)
            .await?
            .ok_or_else(|| no_such_key(path))
    }

    pub(crate) fn attr(&self) -> &Attr {
        &self.attr
    }

    /// Replaces the inode attributes with newer ones of the same file.
    pub(crate) fn update(&mut self, attr: Attr) {
        self.attr = attr;
        self.drop_outdated();
    }

    /// Drops the extended attributes that were stored for other content than the file has now. The
    /// file itself is not changed.
    fn drop_outdated(&mut self) {
        let is_described = match EtagBinding::of(&self.attr, self.xattr(OBJECT_XATTR)) {
            EtagBinding::Current(_) => return,
            // The gateway has not written this file, so any metadata was set on purpose through a
            // mount.
            EtagBinding::Absent => true,
            EtagBinding::Outdated => false,
            // Release 0.2.0 wrote no stamp.
            EtagBinding::Foreign => self
                .xattr(STAMP_XATTR)
                .is_none_or(|stamp| is_faithful_copy(&self.attr, stamp)),
        };
        let bound = [
            CHECKSUM_XATTR,
            PARTS_XATTR,
            PART_CHECKSUMS_XATTR,
            UPLOAD_ID_XATTR,
        ]
        .map(str::as_bytes);
        self.xattrs.retain(|name, _| {
            !bound.contains(&&name[..]) && (is_described || !describes_object_content(name))
        });
    }

    pub(crate) fn is_enclosed(&self) -> bool {
        self.is_enclosed
    }

    pub(crate) fn expire_after_s(&self) -> Option<u32> {
        self.expire_after_s
    }

    pub(crate) fn size(&self) -> u64 {
        size_of(&self.attr)
    }

    pub(crate) fn etag(&self) -> ETag {
        etag_of(&self.attr, self.xattr(OBJECT_XATTR))
    }

    pub(crate) fn checksum(&self) -> Option<ObjectChecksum> {
        ObjectChecksum::from_xattr(self.xattr(CHECKSUM_XATTR)?)
    }

    /// Returns the checksum with which the part `number`, counted from 1, was uploaded.
    pub(crate) fn part_checksum(&self, number: i32) -> Option<ObjectChecksum> {
        let index = usize::try_from(number).ok()?.checked_sub(1)?;
        ObjectChecksum::decode_part(self.xattr(PART_CHECKSUMS_XATTR)?, index)
    }

    pub(crate) fn last_modified(&self) -> Timestamp {
        timestamp(self.attr.mtime)
    }

    pub(crate) fn xattr(&self, name: &str) -> Option<&[u8]> {
        self.xattrs.get(name.as_bytes()).map(Vec::as_slice)
    }

    /// Returns the attributes that [`describe`] has produced.
    pub(crate) fn description(&self) -> Xattrs {
        let mut xattrs = self.xattrs.clone();
        xattrs.retain(|name, _| {
            name.starts_with(METADATA_PREFIX.as_bytes())
                || CONTENT_HEADERS
                    .iter()
                    .any(|header| name[XATTR_PREFIX.len()..] == *header.as_bytes())
        });
        xattrs
    }

    /// Returns a content header, unless a mount has set it to something that HTTP cannot carry.
    pub(crate) fn content_header(&self, name: &str) -> Option<String> {
        let value = str::from_utf8(self.xattr(&format!("{XATTR_PREFIX}{name}"))?).ok()?;
        (value.len() <= CONTENT_HEADER_BYTES_MAX && HeaderValue::from_str(value).is_ok())
            .then(|| value.to_owned())
    }

    /// Returns the user metadata, within the limits that a PUT has.
    pub(crate) fn metadata(&self) -> Metadata {
        let entries = self.xattrs.iter().filter_map(|(name, value)| {
            let name =
                HeaderName::from_bytes(name.strip_prefix(METADATA_PREFIX.as_bytes())?).ok()?;
            Some((name.to_string(), str::from_utf8(value).ok()?.to_owned()))
        });
        let mut bytes = 0;
        entries
            .take_while(|(name, value)| {
                bytes += name.len() + value.len();
                bytes <= METADATA_BYTES_MAX
            })
            .collect()
    }

    /// Returns the sizes of the parts; `None` unless the content is that of a multipart upload.
    pub(crate) fn part_sizes(&self) -> Option<Vec<u64>> {
        let runs: Vec<(u64, u16)> = postcard::from_bytes(self.xattr(PARTS_XATTR)?).ok()?;
        let sizes = runs
            .into_iter()
            .flat_map(|(size, count)| std::iter::repeat_n(size, count.into()));
        let sizes: Vec<u64> = sizes.take(u16::MAX.into()).collect();
        let total = sizes
            .iter()
            .try_fold(0_u64, |total, size| total.checked_add(*size));
        (total == Some(self.size())).then_some(sizes)
    }

    /// Evaluates `conditions` in the order of RFC 9110, section 13.2.2.
    pub(crate) fn evaluate(&self, conditions: ReadConditions<'_>) -> ConditionOutcome {
        let etag = self.etag();
        let modified = self.last_modified();
        let is_changed = match conditions.if_match {
            Some(condition) => condition
                .as_etag()
                .is_some_and(|other| !other.strong_cmp(&etag)),
            None => conditions
                .if_unmodified_since
                .is_some_and(|since| modified > *since),
        };
        let is_known = match conditions.if_none_match {
            Some(condition) => condition
                .as_etag()
                .is_none_or(|other| other.weak_cmp(&etag)),
            None => conditions
                .if_modified_since
                .is_some_and(|since| modified <= *since),
        };
        match (is_changed, is_known) {
            (true, _) => ConditionOutcome::Fails,
            (false, true) => ConditionOutcome::NotModified,
            (false, false) => ConditionOutcome::Holds,
        }
    }
}

pub(crate) fn no_such_key(path: ObjectPath<'_>) -> GatewayError {
    let message = format!(
        "the bucket {} has no object {:?}",
        path.bucket(),
        path.key()
    );
    reject(S3ErrorCode::NoSuchKey, message)
}

pub(crate) fn precondition_failed() -> GatewayError {
    reject(
        S3ErrorCode::PreconditionFailed,
        "a condition of the request does not hold",
    )
}
