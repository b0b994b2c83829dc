//! Cross-origin resource sharing, for the origins that the operator has listed.
//!
//! CORS only allows a web page to read the gateway's responses, and grants no access to data. Every
//! request still needs its own signature, which a browser never adds by itself as it does with
//! cookies.

use http::{HeaderMap, HeaderValue, header};

/// Returns the CORS response headers for a request with `headers`, or `None` if its origin is not
/// in `allowed`. The same headers answer a preflight request.
pub(crate) fn permission(allowed: &[String], headers: &HeaderMap) -> Option<HeaderMap> {
    let origin = headers.get(header::ORIGIN)?;
    if !allowed
        .iter()
        .any(|allowed| allowed == "*" || origin == allowed)
    {
        return None;
    }
    let fixed = [
        (
            header::ACCESS_CONTROL_ALLOW_METHODS,
            "GET, HEAD, PUT, POST, DELETE",
        ),
        (header::ACCESS_CONTROL_EXPOSE_HEADERS, "*"),
        (header::ACCESS_CONTROL_MAX_AGE, "3600"),
    ];
    let fixed = fixed.map(|(name, value)| (name, HeaderValue::from_static(value)));
    let mut permission = HeaderMap::from_iter(fixed);
    permission.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin.clone());
    if let Some(names) = headers.get(header::ACCESS_CONTROL_REQUEST_HEADERS) {
        permission.insert(header::ACCESS_CONTROL_ALLOW_HEADERS, names.clone());
    }
    Some(permission)
}
