//! Refuses requests for their form: first those that are costly or ambiguous before their signature is
//! verified, and then those that ask for something that the gateway does not do.

use std::{borrow::Cow, collections::HashSet};

use http::{HeaderMap, Method, Request, Uri, header};
use s3s::S3ErrorCode;

use crate::error::{Result, not_implemented, reject};

/// Maximum size of the names and values of the headers in bytes: twice that of Amazon S3.
pub(crate) const HEADER_BYTES_MAX: usize = 16 << 10;
/// Maximum number of signed headers, which is the number of headers that hyper accepts.
const SIGNED_HEADERS_MAX: usize = 100;
const AMZ_PREFIX: &str = "x-amz-";

/// The starts of the `x-amz-` headers that ask for a protection or an effect which the gateway does not give.
/// Ignoring one would leave data unencrypted, unlocked or in another place than the client believes.
const UNSUPPORTED_OPTIONS: [&str; 10] = [
    "copy-source-server-side-encryption",
    "expected-bucket-owner",
    "grant-",
    "if-match-initiated-time",
    "object-lock-",
    "rename-source",
    "server-side-encryption",
    "source-expected-bucket-owner",
    "website-redirect-location",
    "write-offset-bytes",
];
/// The starts of the `x-amz-` headers that have an effect, but only as headers.
const HEADER_OPTIONS: [&str; 7] = [
    "checksum-",
    "copy-source",
    "if-match-",
    "meta-",
    "metadata-directive",
    "mp-object-size",
    "tagging",
];

fn query_of(uri: &Uri) -> impl Iterator<Item = (Cow<'_, str>, Cow<'_, str>)> {
    form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes())
}

/// Returns whether the signature is in the query.
pub(crate) fn is_presigned(uri: &Uri) -> bool {
    query_of(uri).any(|(name, _)| name == "X-Amz-Signature" || name == "Signature")
}

/// Checks a request from anybody. It must run before s3s sees the request.
pub(crate) fn check_unverified<B>(request: &Request<B>) -> Result<()> {
    let headers = request.headers();
    refuse_form_upload(request.method(), headers)?;
    let sizes = headers
        .iter()
        .map(|(name, value)| name.as_str().len() + value.len());
    // s3s copies a header for each time that the signature lists it, so the two sizes multiply.
    let separators = |list: &[u8]| list.iter().filter(|byte| **byte == b';').count();
    let authorization = headers.get_all(header::AUTHORIZATION).iter();
    let mut signed_headers: usize = authorization
        .map(|value| separators(value.as_bytes()))
        .sum();
    let mut names = HashSet::new();
    for (name, value) in query_of(request.uri()) {
        if name == "X-Amz-SignedHeaders" {
            signed_headers += separators(value.as_bytes());
        }
        // s3s omits a repeated parameter from a signature of version 2, but selects the operation by it.
        // The holder of a URL could thus turn it into another request.
        if !names.insert(name) {
            return Err(reject(
                S3ErrorCode::InvalidArgument,
                "the query repeats a parameter",
            ));
        }
    }
    if sizes.sum::<usize>() > HEADER_BYTES_MAX || signed_headers >= SIGNED_HEADERS_MAX {
        let message = format!(
            "a request can have {HEADER_BYTES_MAX} bytes of headers, and can sign {SIGNED_HEADERS_MAX} of them"
        );
        return Err(reject(S3ErrorCode::RequestHeaderSectionTooLarge, message));
    }
    Ok(())
}

/// The signature of a form is one of its fields, so s3s buffers the fields, and expands `${filename}`
/// in them, before it knows who has sent them. Its limits on their sizes multiply: a peer without a
/// key could make the gateway allocate gigabytes with one request.
fn refuse_form_upload(method: &Method, headers: &HeaderMap) -> Result<()> {
    let mut types = headers.get_all(header::CONTENT_TYPE).iter();
    let is_form = types.any(|value| {
        let value = value.as_bytes().trim_ascii_start().to_ascii_lowercase();
        value.starts_with(b"multipart/form-data")
    });
    if method == Method::POST && is_form {
        return Err(not_implemented("form uploads; use a presigned PUT"));
    }
    Ok(())
}

/// Checks the options of a request for `operation`. As on Amazon S3, unknown ones are ignored: clients keep
/// adding them, and send them by default.
pub(crate) fn check_options(operation: &str, uri: &Uri, headers: &HeaderMap) -> Result<()> {
    for (name, value) in headers {
        if let Some(option) = name.as_str().strip_prefix(AMZ_PREFIX)
            && is_unsupported(option, value.as_bytes())
        {
            return Err(not_implemented(&format!("this use of the header {name}")));
        }
    }
    // Version 2 does not sign the prefix, so the holder of the URL could list the whole bucket.
    if operation.starts_with("ListObject") && query_of(uri).any(|(name, _)| name == "Signature") {
        return Err(not_implemented(
            "listings that are presigned with signature version 2; use version 4",
        ));
    }
    // s3s selects these if it does not know the subresource that a PUT or a DELETE names.
    let is_fallback = matches!(
        operation,
        "CopyObject" | "CreateBucket" | "DeleteBucket" | "DeleteObject" | "PutObject"
    );
    for (name, value) in query_of(uri) {
        let name = name.to_ascii_lowercase();
        let is_supported = match name.strip_prefix(AMZ_PREFIX) {
            // Some SDKs repeat the signed headers in the query of a presigned URL.
            Some(_) if headers.contains_key(&name) => true,
            None => {
                let known = [
                    "awsaccesskeyid",
                    "content-md5",
                    "content-type",
                    "expires",
                    "signature",
                    "versionid",
                    "x-id",
                ];
                !is_fallback || known.contains(&name.as_str())
            }
            // Added by default, and computed without the body, so Amazon S3 ignores them too.
            Some("checksum-crc32") => value == "AAAAAA==",
            Some("checksum-mode") => true,
            // Others move headers there, where s3s does not look for them.
            Some(option) => {
                !is_unsupported(option, value.as_bytes())
                    && !HEADER_OPTIONS.iter().any(|start| option.starts_with(start))
            }
        };
        if !is_supported {
            return Err(not_implemented(&format!(
                "this use of ?{}; send options as signed headers",
                name.escape_debug()
            )));
        }
    }
    Ok(())
}

fn is_unsupported(option: &str, value: &[u8]) -> bool {
    match option {
        // Nobody but the owner is meant to gain access.
        "acl" => value != b"private" && value != b"bucket-owner-full-control",
        "storage-class" => value != b"STANDARD",
        "bucket-object-lock-enabled" => !value.eq_ignore_ascii_case(b"false"),
        _ => UNSUPPORTED_OPTIONS
            .iter()
            .any(|start| option.starts_with(start)),
    }
}
