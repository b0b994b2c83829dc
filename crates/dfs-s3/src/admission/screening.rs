//! Refuses requests because of their form, in two stages.
//!
//! [`check_unverified`] runs before the signature is verified, and refuses requests that would be
//! costly to verify or that are ambiguous. [`check_options`] runs afterwards, and refuses requests
//! for features that the gateway does not have.

use std::{borrow::Cow, collections::HashSet};

use http::{HeaderMap, Method, Request, Uri, header};
use s3s::S3ErrorCode;

use crate::error::{Result, not_implemented, reject};

/// Maximum total size of the names and values of a request's headers, in bytes. It is twice the
/// limit of Amazon S3.
pub(crate) const HEADER_BYTES_MAX: usize = 16 << 10;
/// Maximum number of signed headers, which is the number of headers that hyper accepts.
const SIGNED_HEADERS_MAX: usize = 100;
const AMZ_PREFIX: &str = "x-amz-";

/// Name prefixes, after `x-amz-`, of the headers that ask for a protection or an effect which the
/// gateway does not provide. If the gateway ignored such a header, the data would be unencrypted,
/// unlocked or in another place than the client believes.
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
/// Name prefixes, after `x-amz-`, of the options that the gateway supports as headers but would not
/// see as query parameters.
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

/// Checks a request whose sender is not authenticated yet. This check must run before s3s sees the
/// request.
pub(crate) fn check_unverified<B>(request: &Request<B>) -> Result<()> {
    let headers = request.headers();
    refuse_form_upload(request.method(), headers)?;
    let sizes = headers
        .iter()
        .map(|(name, value)| name.as_str().len() + value.len());
    // s3s copies a header once for each time that the signature lists it, so the memory that it
    // needs is the size of the headers times the number of signed headers. Both are limited.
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
        // s3s leaves a repeated parameter out when it verifies a version 2 signature, but still
        // uses the parameter to select the operation. By adding a parameter twice, the holder of a
        // presigned URL could turn the URL into another operation.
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

/// Refuses an upload from an HTML form.
///
/// The signature of a form is one of its fields, so s3s buffers the fields, and expands
/// `${filename}` in them, before it knows who has sent them. The expansion multiplies the sizes
/// that s3s limits: a peer without a key could make the gateway allocate gigabytes with one
/// request.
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

/// Checks the headers and the query parameters of a request for `operation`. As on Amazon S3,
/// unknown `x-amz-` options are ignored, because new releases of clients keep adding options and
/// send them by default.
pub(crate) fn check_options(operation: &str, uri: &Uri, headers: &HeaderMap) -> Result<()> {
    for (name, value) in headers {
        if let Some(option) = name.as_str().strip_prefix(AMZ_PREFIX)
            && is_unsupported(option, value.as_bytes())
        {
            return Err(not_implemented(&format!("this use of the header {name}")));
        }
    }
    // A version 2 signature does not cover the `prefix` parameter, so the holder of the URL could
    // list the whole bucket.
    if operation.starts_with("ListObject") && query_of(uri).any(|(name, _)| name == "Signature") {
        return Err(not_implemented(
            "listings that are presigned with signature version 2; use version 4",
        ));
    }
    // s3s falls back to these operations if a PUT or a DELETE names a subresource that it does not
    // know. `DELETE /bucket?unknown` would then delete the bucket, so these operations accept only
    // known parameters.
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
            // SDKs add this parameter to a presigned URL by default. Its value is the CRC of an
            // empty body and not of the real one, so Amazon S3 ignores it too.
            Some("checksum-crc32") => value == "AAAAAA==",
            Some("checksum-mode") => true,
            // Some SDKs move headers into the query, where s3s does not look for them. The option
            // would silently have no effect.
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
        // These two canned ACLs give access to nobody but the owner, so they need no action.
        "acl" => value != b"private" && value != b"bucket-owner-full-control",
        "storage-class" => value != b"STANDARD",
        "bucket-object-lock-enabled" => !value.eq_ignore_ascii_case(b"false"),
        _ => UNSUPPORTED_OPTIONS
            .iter()
            .any(|start| option.starts_with(start)),
    }
}
