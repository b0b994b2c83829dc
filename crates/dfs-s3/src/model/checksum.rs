//! The additional checksums of S3 (`x-amz-checksum-*`): how they are parsed, computed and stored,
//! and how the checksum of a multipart object is derived from the checksums of its parts.

use std::ops::Range;

use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use crc_fast::CrcAlgorithm;
use dfs_client::{Attr, Client, FileVersion};
use dfs_types::xattr;
use http::{HeaderMap, HeaderName};
use s3s::{
    S3ErrorCode,
    checksum::ChecksumHasher,
    crypto::{Checksum as _, Crc32, Crc32c, Crc64Nvme, Sha1, Sha256},
    dto::{self, ChecksumType},
};

use crate::error::{Result, not_implemented, reject, unless_changed};

const HEADER_PREFIX: &str = "x-amz-checksum-";
/// Headers with that prefix which carry no checksum.
const HEADER_OPTIONS: [&str; 3] = ["algorithm", "mode", "type"];

/// Maximum number of bytes that one request reads to compute a checksum. It is the size limit of a
/// copy on Amazon S3.
const READ_BYTES_MAX: u64 = 5 << 30;
/// Bytes per read when a checksum is computed from stored data.
const PIECE_BYTES: u64 = 1 << 20;

/// Builds the s3s structure `$structure` from `$fields`, and fills its five checksum fields from an
/// `Option<&ObjectChecksum>`.
macro_rules! with_checksum {
    ($checksum:expr, $structure:ident { $($fields:tt)* }) => {{
        let checksum: Option<&$crate::model::checksum::ObjectChecksum> = $checksum;
        let checksum = checksum.map($crate::model::checksum::ObjectChecksum::to_dto).unwrap_or_default();
        $structure {
            checksum_crc32: checksum.checksum_crc32,
            checksum_crc32c: checksum.checksum_crc32c,
            checksum_crc64nvme: checksum.checksum_crc64nvme,
            checksum_sha1: checksum.checksum_sha1,
            checksum_sha256: checksum.checksum_sha256,
            $($fields)*
        }
    }};
}
pub(crate) use with_checksum;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ChecksumAlgorithm {
    Crc32,
    Crc32c,
    Crc64Nvme,
    Sha1,
    Sha256,
}

impl ChecksumAlgorithm {
    /// In the order of their fields in the structures of s3s.
    pub(crate) const ALL: [Self; 5] = [
        Self::Crc32,
        Self::Crc32c,
        Self::Crc64Nvme,
        Self::Sha1,
        Self::Sha256,
    ];

    /// Accepts the name in any case.
    pub(crate) fn parse(name: &str) -> Result<Self> {
        let found = Self::ALL
            .into_iter()
            .find(|algorithm| algorithm.name().eq_ignore_ascii_case(name));
        found.ok_or_else(|| not_implemented(&format!("the checksum algorithm {name:?}")))
    }

    /// Parses the value of `x-amz-checksum-algorithm`.
    pub(crate) fn requested(name: Option<&dto::ChecksumAlgorithm>) -> Result<Option<Self>> {
        name.map(|name| Self::parse(name.as_str())).transpose()
    }

    /// Returns the algorithm whose checksum a request has in a header, or announces for a trailer.
    pub(crate) fn sent_in(headers: &HeaderMap) -> Result<Option<Self>> {
        let trailers = headers.get_all("x-amz-trailer").into_iter();
        let trailers = trailers.flat_map(|names| names.to_str().unwrap_or_default().split(','));
        let names = headers.keys().map(HeaderName::as_str).chain(trailers);
        let mut algorithms = names.filter_map(|name| {
            let name = name.trim().to_ascii_lowercase();
            let algorithm = name.strip_prefix(HEADER_PREFIX)?;
            (!HEADER_OPTIONS.contains(&algorithm)).then(|| Self::parse(algorithm))
        });
        match (algorithms.next(), algorithms.next()) {
            (first, None) => first.transpose(),
            _ => Err(reject(
                S3ErrorCode::InvalidRequest,
                "the request has several checksums",
            )),
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Crc32 => "crc32",
            Self::Crc32c => "crc32c",
            Self::Crc64Nvme => "crc64nvme",
            Self::Sha1 => "sha1",
            Self::Sha256 => "sha256",
        }
    }

    pub(crate) fn header(self) -> String {
        format!("{HEADER_PREFIX}{}", self.name())
    }

    pub(crate) fn to_dto(self) -> dto::ChecksumAlgorithm {
        self.name().to_ascii_uppercase().into()
    }

    fn digest_bytes(self) -> usize {
        match self {
            Self::Crc32 | Self::Crc32c => 4,
            Self::Crc64Nvme => 8,
            Self::Sha1 => 20,
            Self::Sha256 => 32,
        }
    }

    /// Returns the CRC variant, or `None` for a hash. The CRC of a whole object can be computed
    /// from the CRCs of its parts, which is impossible with hashes.
    fn crc(self) -> Option<CrcAlgorithm> {
        match self {
            Self::Crc32 => Some(CrcAlgorithm::Crc32IsoHdlc),
            Self::Crc32c => Some(CrcAlgorithm::Crc32Iscsi),
            Self::Crc64Nvme => Some(CrcAlgorithm::Crc64Nvme),
            Self::Sha1 | Self::Sha256 => None,
        }
    }
}

/// A checksum that is computed incrementally.
pub(crate) struct RunningChecksum {
    algorithm: ChecksumAlgorithm,
    hasher: Box<ChecksumHasher>,
}

impl RunningChecksum {
    pub(crate) fn new(algorithm: ChecksumAlgorithm) -> Self {
        let mut hasher = Box::<ChecksumHasher>::default();
        match algorithm {
            ChecksumAlgorithm::Crc32 => hasher.crc32 = Some(Crc32::new()),
            ChecksumAlgorithm::Crc32c => hasher.crc32c = Some(Crc32c::new()),
            ChecksumAlgorithm::Crc64Nvme => hasher.crc64nvme = Some(Crc64Nvme::new()),
            ChecksumAlgorithm::Sha1 => hasher.sha1 = Some(Sha1::new()),
            ChecksumAlgorithm::Sha256 => hasher.sha256 = Some(Sha256::new()),
        }
        Self { algorithm, hasher }
    }

    pub(crate) fn update(&mut self, data: &[u8]) {
        self.hasher.update(data);
    }

    pub(crate) fn finish(self) -> ObjectChecksum {
        let sums = self.hasher.finalize();
        let values = [
            sums.checksum_crc32,
            sums.checksum_crc32c,
            sums.checksum_crc64nvme,
            sums.checksum_sha1,
            sums.checksum_sha256,
        ];
        let value = values.into_iter().flatten().next().unwrap_or_default();
        ObjectChecksum::parse(self.algorithm, &value).expect("the hasher has this one algorithm")
    }
}

/// The checksum of an object or a part.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ObjectChecksum {
    algorithm: ChecksumAlgorithm,
    digest: Vec<u8>,
    /// The number of parts, if the checksum is composite: computed over the checksums of the parts
    /// instead of the content.
    parts: Option<u16>,
}

impl ObjectChecksum {
    /// Parses Base64, followed by `-PARTS` if the checksum is composite.
    fn parse(algorithm: ChecksumAlgorithm, text: &str) -> Option<Self> {
        let (digest, parts) = match text.split_once('-') {
            Some((digest, parts)) => (digest, Some(parts.parse().ok()?)),
            None => (text, None),
        };
        let digest = BASE64.decode(digest).ok()?;
        (digest.len() == algorithm.digest_bytes()).then_some(Self {
            algorithm,
            digest,
            parts,
        })
    }

    /// Parses the result of [`Self::to_xattr`].
    pub(crate) fn from_xattr(xattr: &[u8]) -> Option<Self> {
        let (algorithm, value) = str::from_utf8(xattr).ok()?.split_once(' ')?;
        Self::parse(ChecksumAlgorithm::parse(algorithm).ok()?, value)
    }

    /// Encodes the checksums of all parts of an object as the name of their algorithm, a space, and
    /// the digests. Returns `None` if a part has none, if their algorithms differ, or if they do
    /// not fit into an attribute.
    pub(crate) fn encode_parts(parts: &[Option<&Self>]) -> Option<Vec<u8>> {
        let algorithm = parts.first()?.as_ref()?.algorithm;
        let mut encoded = format!("{} ", algorithm.name()).into_bytes();
        for part in parts {
            encoded.extend(&part.filter(|part| part.algorithm == algorithm)?.digest);
        }
        (encoded.len() <= xattr::VALUE_BYTES_MAX).then_some(encoded)
    }

    /// Returns the checksum at `index` in the result of [`Self::encode_parts`].
    pub(crate) fn decode_part(xattr: &[u8], index: usize) -> Option<Self> {
        let mut fields = xattr.splitn(2, |byte| *byte == b' ');
        let algorithm = ChecksumAlgorithm::parse(str::from_utf8(fields.next()?).ok()?).ok()?;
        let mut digests = fields.next()?.chunks_exact(algorithm.digest_bytes());
        Some(Self {
            algorithm,
            digest: digests.nth(index)?.to_vec(),
            parts: None,
        })
    }

    /// Computes the checksum of `range` of a file by reading it. Only the version of the file that
    /// `attr` describes is read.
    pub(crate) async fn of_content(
        client: &Client,
        attr: &Attr,
        range: Range<u64>,
        algorithm: ChecksumAlgorithm,
    ) -> Result<Self> {
        if range.end - range.start > READ_BYTES_MAX {
            let message =
                "a copy can compute the checksum of at most 5 GiB; copy the object in parts";
            return Err(reject(S3ErrorCode::EntityTooLarge, message));
        }
        let mut running = RunningChecksum::new(algorithm);
        if !range.is_empty() {
            let reader = client
                .open_file(attr.ino)
                .await
                .map_err(unless_changed)?
                .reader();
            for offset in range.clone().step_by(PIECE_BYTES as usize) {
                let length = (range.end - offset).min(PIECE_BYTES) as usize;
                let pieces = reader
                    .read_version(FileVersion::of(attr), offset, length)
                    .await;
                for piece in pieces.map_err(unless_changed)? {
                    running.update(&piece);
                }
                // Reading a hole completes without waiting, so a large sparse file would otherwise
                // block this runtime thread.
                tokio::task::yield_now().await;
            }
        }
        Ok(running.finish())
    }

    pub(crate) fn algorithm(&self) -> ChecksumAlgorithm {
        self.algorithm
    }

    pub(crate) fn is_composite(&self) -> bool {
        self.parts.is_some()
    }

    /// Compares the checksum with one from a client, which may omit the number of parts.
    pub(crate) fn matches(&self, text: &str) -> bool {
        Self::parse(self.algorithm, text).is_some_and(|other| {
            other.digest == self.digest && other.parts.is_none_or(|parts| Some(parts) == self.parts)
        })
    }

    fn value(&self) -> String {
        let suffix = self.parts.map(|parts| format!("-{parts}"));
        BASE64.encode(&self.digest) + &suffix.unwrap_or_default()
    }

    pub(crate) fn to_xattr(&self) -> Vec<u8> {
        format!("{} {}", self.algorithm.name(), self.value()).into()
    }

    pub(crate) fn checksum_type(&self) -> ChecksumType {
        ChecksumType::from_static(match self.parts {
            Some(_) => ChecksumType::COMPOSITE,
            None => ChecksumType::FULL_OBJECT,
        })
    }

    pub(crate) fn to_dto(&self) -> dto::Checksum {
        let value_if = |algorithm| (algorithm == self.algorithm).then(|| self.value());
        dto::Checksum {
            checksum_crc32: value_if(ChecksumAlgorithm::Crc32),
            checksum_crc32c: value_if(ChecksumAlgorithm::Crc32c),
            checksum_crc64nvme: value_if(ChecksumAlgorithm::Crc64Nvme),
            checksum_sha1: value_if(ChecksumAlgorithm::Sha1),
            checksum_sha256: value_if(ChecksumAlgorithm::Sha256),
            checksum_type: Some(self.checksum_type()),
            ..dto::Checksum::default()
        }
    }
}

/// How a multipart upload derives the checksum of its object from those of the parts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ChecksumPlan {
    /// The checksum of the concatenated checksums of the parts.
    Composite(ChecksumAlgorithm),
    /// The CRC of the whole content.
    FullObject(ChecksumAlgorithm),
}

impl ChecksumPlan {
    /// Without a `checksum_type`, chooses the type that Amazon S3 uses by default for `algorithm`.
    pub(crate) fn new(algorithm: ChecksumAlgorithm, checksum_type: Option<&str>) -> Result<Self> {
        match checksum_type {
            None if algorithm == ChecksumAlgorithm::Crc64Nvme => Ok(Self::FullObject(algorithm)),
            None | Some(ChecksumType::COMPOSITE) => Ok(Self::Composite(algorithm)),
            Some(ChecksumType::FULL_OBJECT) if algorithm.crc().is_some() => {
                Ok(Self::FullObject(algorithm))
            }
            Some(other) => {
                let message = format!(
                    "{} cannot have the checksum type {other:?}",
                    algorithm.name()
                );
                Err(reject(S3ErrorCode::InvalidRequest, message))
            }
        }
    }

    /// Parses the result of [`Self::to_xattr`].
    pub(crate) fn from_xattr(xattr: &[u8]) -> Option<Self> {
        let (algorithm, checksum_type) = str::from_utf8(xattr).ok()?.split_once(' ')?;
        Self::new(
            ChecksumAlgorithm::parse(algorithm).ok()?,
            Some(checksum_type),
        )
        .ok()
    }

    pub(crate) fn to_xattr(self) -> Vec<u8> {
        format!(
            "{} {}",
            self.algorithm().name(),
            self.checksum_type().as_str()
        )
        .into()
    }

    pub(crate) fn algorithm(self) -> ChecksumAlgorithm {
        let (Self::Composite(algorithm) | Self::FullObject(algorithm)) = self;
        algorithm
    }

    pub(crate) fn checksum_type(self) -> ChecksumType {
        ChecksumType::from_static(match self {
            Self::Composite(_) => ChecksumType::COMPOSITE,
            Self::FullObject(_) => ChecksumType::FULL_OBJECT,
        })
    }

    /// Computes the checksum of the object from the checksum and the size of each part. All
    /// checksums must have the plan's algorithm.
    pub(crate) fn combine(self, parts: &[(&ObjectChecksum, u64)]) -> ObjectChecksum {
        let algorithm = self.algorithm();
        if let (Self::FullObject(_), Some(crc)) = (self, algorithm.crc()) {
            // The CRC of no bytes is 0.
            let total = parts.iter().fold(0, |total, (part, size)| {
                let value = part
                    .digest
                    .iter()
                    .fold(0, |value, byte| (value << 8) | u64::from(*byte));
                crc_fast::checksum_combine(crc, total, value, *size)
            });
            return ObjectChecksum {
                algorithm,
                digest: total.to_be_bytes()[8 - algorithm.digest_bytes()..].to_vec(),
                parts: None,
            };
        }
        let mut running = RunningChecksum::new(algorithm);
        for (part, _) in parts {
            running.update(&part.digest);
        }
        ObjectChecksum {
            parts: Some(parts.len() as u16),
            ..running.finish()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crcs_of_parts_give_that_of_the_object() {
        for algorithm in ChecksumAlgorithm::ALL
            .into_iter()
            .filter(|it| it.crc().is_some())
        {
            let checksum_of = |data: &[u8]| {
                let mut running = RunningChecksum::new(algorithm);
                running.update(data);
                running.finish()
            };
            let parts = [
                (&checksum_of(b"1234"), 4),
                (&checksum_of(b"56789"), 5),
                (&checksum_of(b""), 0),
            ];
            let combined = ChecksumPlan::FullObject(algorithm).combine(&parts);
            assert_eq!(combined, checksum_of(b"123456789"));
        }
    }
}
