//! Receives the body of an upload, and verifies its length and its checksums before the commit.

use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use bytes::{Bytes, BytesMut};
use dfs_client::ClusterFile;
use futures::StreamExt as _;
use http::{HeaderMap, HeaderName, HeaderValue};
use s3s::{
    S3ErrorCode, S3Request, StdError, TrailingHeaders,
    checksum::ChecksumHasher,
    crypto::{Checksum as _, Crc32, Crc32c, Crc64Nvme, Md5, Sha1, Sha256},
    dto::StreamingBlob,
    stream::{aws_chunked_stream::AwsChunkedStreamError, upload_stream::UploadStreamError},
};

use crate::error::{GatewayError, Result, not_implemented, reject};

const CHECKSUM_HEADER_PREFIX: &str = "x-amz-checksum-";
/// Headers with that prefix which carry no checksum.
const CHECKSUM_OPTIONS: [&str; 3] = ["algorithm", "mode", "type"];
/// Smaller frames are joined before they are written, in bytes.
const PIECE_BYTES: usize = 128 << 10;

/// A checksum that the client has asked for.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ObjectChecksum {
    /// In lower case, as in the name of its header.
    algorithm: String,
    /// In Base64.
    value: String,
}

impl ObjectChecksum {
    /// Parses the result of [`Self::to_xattr`].
    pub(crate) fn from_xattr(xattr: &[u8]) -> Option<Self> {
        let (algorithm, value) = str::from_utf8(xattr).ok()?.split_once(' ')?;
        Some(Self {
            algorithm: algorithm.to_owned(),
            value: value.to_owned(),
        })
    }

    pub(crate) fn to_xattr(&self) -> Vec<u8> {
        format!("{} {}", self.algorithm, self.value).into()
    }

    /// Returns the header with which a response reports the checksum.
    pub(crate) fn to_headers(&self) -> HeaderMap {
        let name = HeaderName::try_from(format!("{CHECKSUM_HEADER_PREFIX}{}", self.algorithm));
        name.ok()
            .zip(HeaderValue::from_str(&self.value).ok())
            .into_iter()
            .collect()
    }
}

/// Returns the names of the headers and announced trailers that carry a checksum.
pub(crate) fn checksum_headers(headers: &HeaderMap) -> impl Iterator<Item = String> {
    let trailers = headers.get_all("x-amz-trailer").into_iter();
    let trailers = trailers.flat_map(|names| names.to_str().unwrap_or_default().split(','));
    let names = headers.keys().map(HeaderName::as_str).chain(trailers);
    names
        .map(|name| name.trim().to_ascii_lowercase())
        .filter(|name| {
            let algorithm = name.strip_prefix(CHECKSUM_HEADER_PREFIX);
            algorithm.is_some_and(|algorithm| !CHECKSUM_OPTIONS.contains(&algorithm))
        })
}

/// The verification of a checksum header or trailer.
struct ChecksumCheck {
    header: String,
    /// `None` if it is in a trailer.
    expected: Option<HeaderValue>,
    trailers: Option<TrailingHeaders>,
    hasher: Box<ChecksumHasher>,
}

impl ChecksumCheck {
    fn of<T>(request: &S3Request<T>) -> Result<Option<Self>> {
        let mut names = checksum_headers(&request.headers);
        let Some(header) = names.next() else {
            return Ok(None);
        };
        if names.next().is_some() {
            return Err(reject(
                S3ErrorCode::InvalidRequest,
                "the request has several checksums",
            ));
        }
        let mut hasher = Box::<ChecksumHasher>::default();
        match &header[CHECKSUM_HEADER_PREFIX.len()..] {
            "crc32" => hasher.crc32 = Some(Crc32::new()),
            "crc32c" => hasher.crc32c = Some(Crc32c::new()),
            "crc64nvme" => hasher.crc64nvme = Some(Crc64Nvme::new()),
            "sha1" => hasher.sha1 = Some(Sha1::new()),
            "sha256" => hasher.sha256 = Some(Sha256::new()),
            _ => return Err(not_implemented(&header)),
        }
        Ok(Some(Self {
            expected: request.headers.get(&header).cloned(),
            trailers: request.trailing_headers.clone(),
            header,
            hasher,
        }))
    }

    fn finish(self) -> Result<ObjectChecksum> {
        let trailer = || self.trailers?.take()?.remove(&self.header);
        let expected = self.expected.or_else(trailer);
        let sums = self.hasher.finalize();
        let value = [
            sums.checksum_crc32,
            sums.checksum_crc32c,
            sums.checksum_crc64nvme,
            sums.checksum_sha1,
            sums.checksum_sha256,
        ];
        match value.into_iter().flatten().next() {
            Some(value) if expected.is_some_and(|expected| expected == value) => {
                Ok(ObjectChecksum {
                    algorithm: self.header[CHECKSUM_HEADER_PREFIX.len()..].to_owned(),
                    value,
                })
            }
            Some(_) | None => Err(bad_digest(&self.header)),
        }
    }
}

/// The digests of a body that has passed all checks.
pub(crate) struct VerifiedBody {
    /// The MD5 in hexadecimal.
    pub(crate) etag: String,
    pub(crate) checksum: Option<ObjectChecksum>,
}

/// The body of a PUT of an object or a part.
pub(crate) struct UploadBody {
    stream: StreamingBlob,
    /// Bytes that the request has announced.
    length: u64,
    received: u64,
    md5: Md5,
    expected_md5: Option<Vec<u8>>,
    checksum: Option<ChecksumCheck>,
    /// Whether the client sends the body only once it is asked for.
    awaits_continue: bool,
    is_finished: bool,
}

impl UploadBody {
    pub(crate) fn new<T>(
        request: &S3Request<T>,
        stream: Option<StreamingBlob>,
        length: Option<i64>,
    ) -> Result<Self> {
        // An `aws-chunked` body may itself be sent in the chunks of HTTP.
        let decoded = request.headers.get("x-amz-decoded-content-length");
        let decoded = decoded.and_then(|length| length.to_str().ok()?.parse().ok());
        let length = decoded
            .or(length)
            .and_then(|length| u64::try_from(length).ok());
        let expected_md5 = request.headers.get("content-md5").map(|value| {
            let digest = BASE64
                .decode(value)
                .ok()
                .filter(|digest| digest.len() == 16);
            digest.ok_or_else(|| reject(S3ErrorCode::InvalidDigest, "Content-MD5 is malformed"))
        });
        Ok(Self {
            stream: stream.unwrap_or_else(|| Bytes::new().into()),
            length: length.ok_or_else(|| {
                reject(
                    S3ErrorCode::MissingContentLength,
                    "the request has no Content-Length",
                )
            })?,
            received: 0,
            md5: Md5::new(),
            expected_md5: expected_md5.transpose()?,
            checksum: ChecksumCheck::of(request)?,
            awaits_continue: request.headers.contains_key(http::header::EXPECT),
            is_finished: false,
        })
    }

    /// Returns the announced length in bytes.
    pub(crate) fn length(&self) -> u64 {
        self.length
    }

    /// Writes the whole body to `file`, which must be empty, and verifies it.
    pub(crate) async fn write_to(&mut self, file: &ClusterFile) -> Result<VerifiedBody> {
        let mut offset = 0;
        while let Some(piece) = self.next_piece().await? {
            file.write_at(offset, &piece).await?;
            offset += piece.len() as u64;
        }
        self.verify()
    }

    /// Verifies a body whose content is not needed.
    pub(crate) async fn skip(&mut self) -> Result<VerifiedBody> {
        while self.next_piece().await?.is_some() {}
        self.verify()
    }

    /// Receives the rest of the body of a request that has failed. Most clients read the response only
    /// after they have sent everything, and would report a broken connection instead of the error.
    pub(crate) async fn drain(&mut self) {
        if !self.awaits_continue && !self.is_finished {
            while let Some(Ok(_)) = self.stream.next().await {}
        }
    }

    async fn next_piece(&mut self) -> Result<Option<Bytes>> {
        self.awaits_continue = false;
        let mut joined = BytesMut::new();
        while !self.is_finished && joined.len() < PIECE_BYTES {
            let frame = self.stream.next().await.transpose();
            self.is_finished = !matches!(frame, Ok(Some(_)));
            let frame = frame.map_err(stream_error)?.unwrap_or_default();
            self.received += frame.len() as u64;
            self.md5.update(&frame);
            if let Some(checksum) = &mut self.checksum {
                checksum.hasher.update(&frame);
            }
            if joined.is_empty() && frame.len() >= PIECE_BYTES {
                return Ok(Some(frame));
            }
            joined.extend_from_slice(&frame);
        }
        Ok((!joined.is_empty()).then(|| joined.freeze()))
    }

    fn verify(&mut self) -> Result<VerifiedBody> {
        if self.received != self.length {
            let message = format!(
                "the body has {} bytes instead of {}",
                self.received, self.length
            );
            return Err(reject(S3ErrorCode::IncompleteBody, message));
        }
        let md5 = std::mem::replace(&mut self.md5, Md5::new()).finalize();
        if self
            .expected_md5
            .as_ref()
            .is_some_and(|expected| expected[..] != md5[..])
        {
            return Err(bad_digest("Content-MD5"));
        }
        Ok(VerifiedBody {
            etag: hex::encode(md5),
            checksum: self
                .checksum
                .take()
                .map(ChecksumCheck::finish)
                .transpose()?,
        })
    }
}

fn bad_digest(header: &str) -> GatewayError {
    reject(
        S3ErrorCode::BadDigest,
        format!("the body does not match its {header}"),
    )
}

fn stream_error(error: StdError) -> GatewayError {
    let code = if let Some(error @ UploadStreamError::Sha256Mismatch) = error.downcast_ref() {
        error.to_s3_error_code()
    } else {
        match error.downcast_ref::<AwsChunkedStreamError>() {
            Some(AwsChunkedStreamError::Underlying(_)) | None => S3ErrorCode::IncompleteBody,
            Some(error) => error.to_s3_error_code(),
        }
    };
    reject(code, format!("cannot receive the body: {error}"))
}
