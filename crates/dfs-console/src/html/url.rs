//! Query strings whose values are arbitrary bytes, because file names need not be UTF-8.

use std::{convert::Infallible, fmt, str::FromStr};

use axum::{
    extract::FromRequestParts,
    http::{Uri, request::Parts},
};
use dfs_admin_views::error::CliError;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode, percent_encode};

/// Slashes are not encoded, so that paths are readable in the address bar.
const ENCODED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'/');

/// A path on the console with its query parameters. As an extractor, the URL of the request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct PageUrl {
    path: String,
    parameters: Vec<(String, Vec<u8>)>,
}

impl PageUrl {
    /// A URL without parameters. `path` must already be percent-encoded.
    pub(crate) fn new(path: impl Into<String>) -> Self {
        Self {
            path: path.into(),
            parameters: Vec::new(),
        }
    }

    /// The path, without the query string.
    pub(crate) fn path(&self) -> &str {
        &self.path
    }

    /// Sets a parameter, replacing its previous value.
    #[must_use]
    pub(crate) fn with(self, name: &str, value: impl AsRef<[u8]>) -> Self {
        let mut url = self.without(name);
        url.parameters
            .push((name.to_owned(), value.as_ref().to_vec()));
        url
    }

    /// Removes a parameter.
    #[must_use]
    pub(crate) fn without(mut self, name: &str) -> Self {
        self.parameters.retain(|(key, _)| key != name);
        self
    }

    /// The value of a parameter; `None` if it is absent or empty, like a blank form field.
    pub(crate) fn bytes(&self, name: &str) -> Option<&[u8]> {
        let (_, value) = self.parameters.iter().find(|(key, _)| key == name)?;
        Some(value.as_slice()).filter(|value| !value.is_empty())
    }

    /// The value of a parameter as trimmed text; empty if it is absent.
    pub(crate) fn text(&self, name: &str) -> String {
        let value = self.bytes(name).unwrap_or_default();
        String::from_utf8_lossy(value).trim().to_owned()
    }

    /// Parses a parameter; `None` if it is absent or empty.
    ///
    /// # Errors
    /// The value is malformed.
    pub(crate) fn parse<T>(&self, name: &str) -> Result<Option<T>, CliError>
    where
        T: FromStr<Err: fmt::Display>,
    {
        if self.bytes(name).is_none() {
            return Ok(None);
        }
        let text = self.text(name);
        text.parse()
            .map(Some)
            .map_err(|error| CliError::usage(format!("cannot parse {text:?} as `{name}`: {error}")))
    }
}

impl From<&Uri> for PageUrl {
    fn from(uri: &Uri) -> Self {
        Self {
            path: uri.path().to_owned(),
            parameters: parse_form(uri.query().unwrap_or_default().as_bytes()),
        }
    }
}

impl<S: Sync> FromRequestParts<S> for PageUrl {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Infallible> {
        Ok(Self::from(&parts.uri))
    }
}

impl fmt::Display for PageUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.path)?;
        for (index, (name, value)) in self.parameters.iter().enumerate() {
            let separator = if index == 0 { '?' } else { '&' };
            let name = percent_encode(name.as_bytes(), ENCODED);
            write!(f, "{separator}{name}={}", percent_encode(value, ENCODED))?;
        }
        Ok(())
    }
}

/// Parses `application/x-www-form-urlencoded` data into names and values.
pub(crate) fn parse_form(form: &[u8]) -> Vec<(String, Vec<u8>)> {
    form.split(|byte| *byte == b'&')
        .filter(|pair| !pair.is_empty())
        .map(|pair| {
            let mut parts = pair.splitn(2, |byte| *byte == b'=').map(decode);
            let name = parts.next().unwrap_or_default();
            let value = parts.next().unwrap_or_default();
            (String::from_utf8_lossy(&name).into_owned(), value)
        })
        .collect()
}

fn decode(encoded: &[u8]) -> Vec<u8> {
    let with_spaces: Vec<u8> = encoded
        .iter()
        .map(|byte| if *byte == b'+' { b' ' } else { *byte })
        .collect();
    percent_decode(&with_spaces).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_byte_survives_a_round_trip() {
        let value: Vec<u8> = (0..=255).collect();
        let url = PageUrl::new("/files").with("path", &value).with("a", "b");
        let uri: Uri = url.to_string().parse().expect("is a URI");
        assert_eq!(PageUrl::from(&uri), url);
        assert_eq!(url.bytes("path"), Some(value.as_slice()));
    }
}
