//! Removes secrets from the text that enters a support bundle.
//!
//! The primary defense is that the bundle never reads key material: it is assembled from a fixed
//! list of sources, and dfs does not log secrets. These rules cover secrets that reach such a
//! source anyway. They work line by line, because a log tail can start in the middle of a PEM
//! block, and they prefer removing too much.

use serde_json::Value;

use crate::secret;

const MASK: &str = "[redacted]";
/// Endings of names whose value is a secret, in lowercase.
const SECRET_NAMES: [&str; 9] = [
    "token",
    "secret",
    "password",
    "passphrase",
    "key",
    "keys",
    "capability",
    "authorization",
    "cookie",
];
/// Length from which a run of base64 or hexadecimal digits may be a key. The ids of clusters,
/// chunks and requests are shorter.
const ENCODED_LENGTH_MIN: usize = 40;

/// Returns whether the value of the option or field `name` is a secret.
fn is_secret_name(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    SECRET_NAMES.iter().any(|ending| name.ends_with(ending))
}

/// Masks join tokens, PEM blocks, long encoded strings, and the values of secret names.
pub(super) fn redact_text(text: &str) -> String {
    let text = secret::redact(text);
    let mut redacted = String::with_capacity(text.len());
    let mut lines = text.split('\n').peekable();
    while let Some(line) = lines.next() {
        // The last line of a PEM block can be too short to be recognized as encoded.
        let ends_block = lines
            .peek()
            .is_some_and(|next| next.contains("-----END") && !next.contains("-----BEGIN"));
        if ends_block {
            redacted.push_str(MASK);
        } else if let Some(start) = secret_start(line) {
            push_without_encoded(&mut redacted, &line[..start]);
            redacted.push_str(MASK);
        } else {
            push_without_encoded(&mut redacted, line);
        }
        if lines.peek().is_some() {
            redacted.push('\n');
        }
    }
    redacted
}

/// Redacts every string in `value`, so that the document remains valid JSON.
pub(super) fn redact_json(value: &mut Value) {
    match value {
        Value::String(text) => *text = redact_text(text),
        Value::Array(items) => items.iter_mut().for_each(redact_json),
        Value::Object(fields) => {
            for (name, field) in fields {
                if is_secret_name(name) {
                    *field = MASK.into();
                } else {
                    redact_json(field);
                }
            }
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

/// Returns the offset from which the rest of the line is secret: the start of a PEM block, or the
/// value in `NAME=VALUE`, `NAME: VALUE` or `"NAME": VALUE`.
fn secret_start(line: &str) -> Option<usize> {
    /// Covers the longest secret name. Without a bound, the search would take quadratic time.
    const LOOKBEHIND_BYTES: usize = 32;

    let value = line.match_indices(['=', ':']).find_map(|(offset, _)| {
        let before = &line.as_bytes()[offset.saturating_sub(LOOKBEHIND_BYTES)..offset];
        let name = String::from_utf8_lossy(before);
        // Module paths such as `dfs_meta::token::create` are not assignments.
        let is_path = line[offset..].starts_with("::");
        (!is_path && is_secret_name(name.trim_end_matches([' ', '"', '\'', '\\'])))
            .then_some(offset + 1)
    });
    value.into_iter().chain(line.find("-----BEGIN")).min()
}

fn push_without_encoded(out: &mut String, mut text: &str) {
    while let Some(start) = text.find(is_base64) {
        let length = text[start..]
            .find(|c| !is_base64(c))
            .unwrap_or(text.len() - start);
        let run = &text[start..start + length];
        out.push_str(&text[..start]);
        out.push_str(if looks_encoded(run) { MASK } else { run });
        text = &text[start + length..];
    }
    out.push_str(text);
}

fn is_base64(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '+' || c == '/'
}

/// Paths consist of the same characters as base64, but have short components and few capitals.
fn looks_encoded(run: &str) -> bool {
    run.len() >= ENCODED_LENGTH_MIN
        && (run.split('/').any(|part| part.len() >= ENCODED_LENGTH_MIN)
            || run.bytes().filter(u8::is_ascii_uppercase).count() >= 6)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const KEY_LINE: &str = "MIGHAgEAMBMGByqGSM49AgEG/CqGSM49AwEHBG0wawIBAQQg+x3/Zk9Tq1uVb2Lw";

    #[test]
    fn secrets_are_masked() {
        for (text, expected) in [
            ("http://a:1/?token=abc&x", "http://a:1/?token=[redacted]"),
            (r#"{"Password" : "a b"}"#, r#"{"Password" :[redacted]"#),
            (
                "é Authorization: Bearer x\nnext\n",
                "é Authorization:[redacted]\nnext\n",
            ),
            ("capability_keys: [[1, 2]]", "capability_keys:[redacted]"),
            (
                &format!("bare {} end", "0f".repeat(32)),
                "bare [redacted] end",
            ),
            (r"pem -----BEGIN PRIVATE KEY-----\nAB\n", "pem [redacted]"),
            (
                &format!("{KEY_LINE}\nQUI=\n-----END PRIVATE KEY-----"),
                "[redacted]\n[redacted]\n-----END PRIVATE KEY-----",
            ),
        ] {
            assert_eq!(redact_text(text), expected);
        }
    }

    #[test]
    fn ordinary_log_lines_are_unchanged() {
        let line = "2026-01-31T12:34:56Z  WARN rpc{method=MetadataService/GetChunkLocations \
                    request_id=0123456789abcdef}: dfs_meta::token::list: cannot open \
                    /home/Alice/projects/datasets/images/train/0001 \
                    cluster=0123456789abcdef0123456789abcdef\n";
        assert_eq!(redact_text(line), line);
    }

    #[test]
    fn json_keeps_its_structure() {
        let mut value = json!({ "a": [format!("x {KEY_LINE}")], "join_token": 7, "n": 1 });
        redact_json(&mut value);
        assert_eq!(
            value,
            json!({ "a": ["x [redacted]"], "join_token": MASK, "n": 1 })
        );
    }
}
