//! Receives the body of an upload, and verifies its length and its checksums before the commit.

use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use bytes::{Bytes, BytesMut};
use dfs_client::ClusterFile;
use futures::{FutureExt as _, StreamExt as _};
use http::HeaderValue;
use s3s::{
    S3ErrorCode, S3Request, StdError, TrailingHeaders,
    crypto::{Checksum as _, Md5},
    dto::StreamingBlob,
    stream::{aws_chunked_stream::AwsChunkedStreamError, upload_stream::UploadStreamError},
};

use super::checksum::{ChecksumAlgorithm, ObjectChecksum, RunningChecksum};
use crate::error::{GatewayError, Result, reject};

/// Frames of the body are joined until they have this many bytes, and then written to the file.
const PIECE_BYTES: usize = 128 << 10;

/// A checksum that the client has sent in a header, or will send in a trailer.
struct ExpectedChecksum {
    algorithm: ChecksumAlgorithm,
    /// `None` if it is in a trailer.
    value: Option<HeaderValue>,
    trailers: Option<TrailingHeaders>,
}

impl ExpectedChecksum {
    fn check(self, actual: Option<&ObjectChecksum>) -> Result<()> {
        let header = self.algorithm.header();
        let trailer = || self.trailers?.take()?.remove(&header);
        let value = self.value.or_else(trailer);
        match (value.as_ref().and_then(|value| value.to_str().ok()), actual) {
            (Some(value), Some(actual)) if actual.matches(value) => Ok(()),
            _ => Err(bad_digest(&header)),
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
    checksum: Option<RunningChecksum>,
    expected_checksum: Option<ExpectedChecksum>,
    /// Whether the client has sent `Expect: 100-continue` and still waits to be asked for the body.
    awaits_continue: bool,
    is_finished: bool,
    has_waited: bool,
}

impl UploadBody {
    pub(crate) fn new<T>(
        request: &S3Request<T>,
        stream: Option<StreamingBlob>,
        length: Option<i64>,
    ) -> Result<Self> {
        // The length of an `aws-chunked` body is in this header. `Content-Length` includes the
        // framing, and is absent if the body also uses the chunked transfer encoding of HTTP.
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
        let algorithm = ChecksumAlgorithm::sent_in(&request.headers)?;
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
            checksum: algorithm.map(RunningChecksum::new),
            expected_checksum: algorithm.map(|algorithm| ExpectedChecksum {
                algorithm,
                value: request.headers.get(algorithm.header()).cloned(),
                trailers: request.trailing_headers.clone(),
            }),
            awaits_continue: request.headers.contains_key(http::header::EXPECT),
            is_finished: false,
            has_waited: false,
        })
    }

    /// Makes the body compute a checksum with `algorithm`, even if the client sends none. Must be
    /// called before the body is read. Fails if the client sends a checksum with another algorithm.
    pub(crate) fn require_checksum(&mut self, algorithm: ChecksumAlgorithm) -> Result<()> {
        if self
            .expected_checksum
            .as_ref()
            .is_some_and(|expected| expected.algorithm != algorithm)
        {
            let message = format!("the checksum must be {}", algorithm.header());
            return Err(reject(S3ErrorCode::InvalidRequest, message));
        }
        self.checksum = Some(RunningChecksum::new(algorithm));
        Ok(())
    }

    /// Returns whether reading the body has had to wait for the client. If so, an arbitrary time
    /// may have passed since the request began, and earlier lookups may be out of date.
    pub(crate) fn has_waited(&self) -> bool {
        self.has_waited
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

    /// Receives the rest of the body of a request that has failed. Most clients read the response
    /// only after they have sent everything, and would report a broken connection instead of the
    /// error.
    pub(crate) async fn drain(&mut self) {
        if !self.awaits_continue && !self.is_finished {
            while let Some(Ok(_)) = self.stream.next().await {}
        }
    }

    async fn next_piece(&mut self) -> Result<Option<Bytes>> {
        self.awaits_continue = false;
        let mut joined = BytesMut::new();
        while !self.is_finished && joined.len() < PIECE_BYTES {
            let frame = self.next_frame().await.transpose();
            self.is_finished = !matches!(frame, Ok(Some(_)));
            let frame = frame.map_err(stream_error)?.unwrap_or_default();
            self.received += frame.len() as u64;
            self.md5.update(&frame);
            if let Some(checksum) = &mut self.checksum {
                checksum.update(&frame);
            }
            if joined.is_empty() && frame.len() >= PIECE_BYTES {
                return Ok(Some(frame));
            }
            joined.extend_from_slice(&frame);
        }
        Ok((!joined.is_empty()).then(|| joined.freeze()))
    }

    async fn next_frame(&mut self) -> Option<std::result::Result<Bytes, StdError>> {
        // hyper drives the connection on this same task, and hands over the bytes that it has
        // received only when the handler yields. So yield twice before concluding that the client
        // is slow.
        let attempts = if self.has_waited { 0 } else { 2 };
        for _ in 0..attempts {
            if let Some(frame) = self.stream.next().now_or_never() {
                return frame;
            }
            tokio::task::yield_now().await;
        }
        self.has_waited = true;
        self.stream.next().await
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
        let checksum = self.checksum.take().map(RunningChecksum::finish);
        if let Some(expected) = self.expected_checksum.take() {
            expected.check(checksum.as_ref())?;
        }
        Ok(VerifiedBody {
            etag: hex::encode(md5),
            checksum,
        })
    }
}

pub(crate) fn bad_digest(header: &str) -> GatewayError {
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
