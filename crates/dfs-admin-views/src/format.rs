//! Formats names, sizes and times.
//!
//! Names can be any bytes. They are escaped as by `ls -b`, so that a name cannot move the cursor
//! or end a line.

use std::{
    ffi::{OsStr, OsString},
    os::unix::ffi::OsStringExt as _,
    path::Path,
    time::Duration,
};

use dfs_proto::v1;
use dfs_types::{Attr, FileKind, Timestamp, units::HumanDuration};
use jiff::{civil::DateTime, tz::TimeZone};

pub use dfs_types::{
    text::{bytes, format_duration_ms, pluralize, pluralize_with_verb},
    units::format_utc,
};

/// Escapes control characters, including those that reorder bidirectional text, backslashes, and
/// bytes that are not UTF-8.
#[must_use]
pub fn escape(name: &(impl AsRef<[u8]> + ?Sized)) -> String {
    let name = name.as_ref();
    let mut out = String::with_capacity(name.len());
    for piece in name.utf8_chunks() {
        for c in piece.valid().chars() {
            match c {
                '\n' => out.push_str("\\n"),
                '\t' => out.push_str("\\t"),
                '\r' => out.push_str("\\r"),
                '\\' => out.push_str("\\\\"),
                c if c.is_control() || is_layout_control(c) => {
                    let mut bytes = [0; 4];
                    c.encode_utf8(&mut bytes)
                        .bytes()
                        .for_each(|b| out.push_str(&format!("\\{b:03o}")));
                }
                c => out.push(c),
            }
        }
        piece
            .invalid()
            .iter()
            .for_each(|b| out.push_str(&format!("\\{b:03o}")));
    }
    out
}

/// Whether `c` is a bidirectional formatting character (Unicode Standard Annex #9, section 2), or
/// the line or paragraph separator.
fn is_layout_control(c: char) -> bool {
    matches!(
        c,
        '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}'
    )
}

/// The inverse of [`escape`]. A backslash that does not start an escape sequence stands for itself.
#[must_use]
pub fn unescape(text: &str) -> Vec<u8> {
    let mut name = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    loop {
        let (byte, length) = match *rest {
            [] => return name,
            [b'\\', b'n', ..] => (b'\n', 2),
            [b'\\', b't', ..] => (b'\t', 2),
            [b'\\', b'r', ..] => (b'\r', 2),
            [b'\\', b'\\', ..] => (b'\\', 2),
            [
                b'\\',
                high @ b'0'..=b'3',
                middle @ b'0'..=b'7',
                low @ b'0'..=b'7',
                ..,
            ] => (
                ((high - b'0') << 6) | ((middle - b'0') << 3) | (low - b'0'),
                4,
            ),
            [byte, ..] => (byte, 1),
        };
        name.push(byte);
        rest = &rest[length..];
    }
}

/// Quotes `word` for a shell, if necessary.
#[must_use]
pub fn shell_quote(word: &OsStr) -> OsString {
    let bytes = word.as_encoded_bytes();
    let plain = |b: &u8| b.is_ascii_alphanumeric() || b"/._-:,=+@%".contains(b);
    if !bytes.is_empty() && bytes.iter().all(plain) {
        return word.to_owned();
    }
    let mut quoted = vec![b'\''];
    for byte in bytes {
        match byte {
            b'\'' => quoted.extend_from_slice(b"'\\''"),
            byte => quoted.push(*byte),
        }
    }
    quoted.push(b'\'');
    OsString::from_vec(quoted)
}

/// Formats `path` as one word of a shell command.
#[must_use]
pub fn quote_path(path: &Path) -> String {
    shell_quote(path.as_os_str()).to_string_lossy().into_owned()
}

/// Formats the time from `at_ns` to `now_ns`, as in `3.0 s ago`.
#[must_use]
pub fn format_age(now_ns: i64, at_ns: i64) -> String {
    let age_ms = now_ns.saturating_sub(at_ns).max(0).unsigned_abs() / 1_000_000;
    format!("{} ago", format_duration_ms(age_ms))
}

/// Formats a number of seconds as the command line takes it, such as `90s` or `7d`.
#[must_use]
pub fn format_seconds(seconds: u32) -> String {
    HumanDuration(Duration::from_secs(seconds.into())).to_string()
}

/// Formats a latency with three significant digits, such as `850 µs` or `12.3 ms`.
#[must_use]
pub fn format_latency(latency: Duration) -> String {
    let microseconds = latency.as_secs_f64() * 1e6;
    match microseconds {
        ..999.5 => format!("{} µs", three_digits(microseconds)),
        ..999_500.0 => format!("{} ms", three_digits(microseconds / 1e3)),
        _ => format!("{} s", three_digits(microseconds / 1e6)),
    }
}

/// Formats a number of events per second in at most five columns: `0.4`, `1234`, `12.3k`, `1.23M`.
#[must_use]
pub fn format_rate(rate: f64) -> String {
    match rate {
        0.0 => "0".to_owned(),
        ..9.95 => format!("{rate:.1}"),
        ..9_999.5 => format!("{rate:.0}"),
        ..999_500.0 => format!("{}k", three_digits(rate / 1e3)),
        _ => format!("{}M", three_digits(rate / 1e6)),
    }
}

fn three_digits(value: f64) -> String {
    match value {
        ..9.995 => format!("{value:.2}"),
        ..99.95 => format!("{value:.1}"),
        _ => format!("{value:.0}"),
    }
}

/// Lower-case hexadecimal digits, two for each byte.
#[must_use]
pub fn hex(bytes: &[u8]) -> String {
    hex::encode(bytes)
}

/// `part` of `whole` in percent. Rounded up, so that 0 % means that nothing is used.
#[must_use]
pub fn percent(part: u64, whole: u64) -> u64 {
    if whole == 0 {
        0
    } else {
        (u128::from(part) * 100)
            .div_ceil(u128::from(whole))
            .try_into()
            .unwrap_or(u64::MAX)
    }
}

/// Formats a file time like [`format_utc`]. A time outside the years -9999 to 9999 is shown as
/// `@SECONDS` since the Unix epoch, the notation of date(1).
#[must_use]
pub fn format_file_time(time: Timestamp) -> String {
    match jiff::Timestamp::from_second(time.seconds()) {
        Ok(time) => time.strftime("%Y-%m-%d %H:%M:%S").to_string(),
        Err(_) => format!("@{}", time.seconds()),
    }
}

/// A file time in nanoseconds since the Unix epoch. Times after 2262 need more than 64 bits.
#[must_use]
pub fn file_time_ns(time: Timestamp) -> i128 {
    i128::from(time.seconds()) * 1_000_000_000 + i128::from(time.nanos())
}

/// Parses a UTC date or time, such as `2026-01-31` or `2026-01-31T12:34[:56][Z]`, also with a space
/// instead of the `T`. Returns nanoseconds since the Unix epoch, or `None` if there is no such
/// time.
#[must_use]
pub fn parse_utc(text: &str) -> Option<i64> {
    // The parser for civil times would silently ignore a UTC offset.
    let timestamp = match text.parse::<jiff::Timestamp>() {
        Ok(timestamp) => timestamp,
        Err(_) => TimeZone::UTC
            .to_timestamp(text.parse::<DateTime>().ok()?)
            .ok()?,
    };
    timestamp.as_nanosecond().try_into().ok()
}

/// A number of chunks with their size, such as `3 chunks (12.0 MiB)`.
#[must_use]
pub fn describe_totals(totals: Option<v1::ChunkTotals>) -> String {
    let totals = totals.unwrap_or_default();
    format!(
        "{} ({})",
        pluralize(totals.chunks, "chunk"),
        bytes(totals.bytes)
    )
}

/// The usage of a tree, such as `4.0 MiB in 12 inodes`.
#[must_use]
pub fn describe_usage(usage: v1::Usage) -> String {
    let inodes = pluralize(usage.inodes, "inode");
    format!("{} in {inodes}", bytes(usage.bytes))
}

/// Prefix for counts that are lower bounds.
#[must_use]
pub fn lower_bound_prefix(is_partial: bool) -> &'static str {
    if is_partial { "at least " } else { "" }
}

/// The name of a file type.
#[must_use]
pub fn kind_name(kind: FileKind) -> &'static str {
    match kind {
        FileKind::File => "file",
        FileKind::Directory => "directory",
        FileKind::Symlink => "symlink",
        FileKind::Fifo => "fifo",
        FileKind::Socket => "socket",
        FileKind::CharDevice => "char device",
        FileKind::BlockDevice => "block device",
    }
}

/// File type and permissions in the format of `ls -l`.
#[must_use]
pub fn mode_text(attr: &Attr) -> String {
    let kind = match attr.kind {
        FileKind::File => '-',
        FileKind::Directory => 'd',
        FileKind::Symlink => 'l',
        FileKind::Fifo => 'p',
        FileKind::Socket => 's',
        FileKind::CharDevice => 'c',
        FileKind::BlockDevice => 'b',
    };
    let mut text = String::from(kind);
    for (shift, special, set, unset) in [
        (6, 0o4000, 's', 'S'),
        (3, 0o2000, 's', 'S'),
        (0, 0o1000, 't', 'T'),
    ] {
        let bits = attr.mode >> shift;
        text.push(if bits & 4 != 0 { 'r' } else { '-' });
        text.push(if bits & 2 != 0 { 'w' } else { '-' });
        text.push(match (attr.mode & special != 0, bits & 1 != 0) {
            (true, true) => set,
            (true, false) => unset,
            (false, true) => 'x',
            (false, false) => '-',
        });
    }
    text
}

/// Names the state to which the metadata has gone back, with its time if that is known.
#[must_use]
pub fn describe_restored_state(as_of_ns: Option<i64>) -> String {
    match as_of_ns {
        Some(as_of_ns) => format!("the state of {} UTC", format_utc(as_of_ns)),
        None => "an earlier state".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_cannot_break_a_line() {
        assert_eq!(escape(b"plain name"), "plain name");
        assert_eq!(escape("gr\u{fc}n".as_bytes()), "gr\u{fc}n");
        assert_eq!(escape(b"a\nb\\c\x1b[0m\xff"), "a\\nb\\\\c\\033[0m\\377");
        assert_eq!(escape("\u{85}".as_bytes()), "\\302\\205");
    }

    #[test]
    fn names_cannot_reorder_text() {
        assert_eq!(escape("a\u{202e}b".as_bytes()), "a\\342\\200\\256b");
    }

    #[test]
    fn unescape_inverts_escape() {
        for first in 0..=u8::MAX {
            for second in 0..=u8::MAX {
                let name = [first, second, b'0', b'1', b'2'];
                assert_eq!(unescape(&escape(&name)), name);
            }
        }
        assert_eq!(unescape("a\\b\\400\\"), b"a\\b\\400\\");
    }

    #[test]
    fn rounding_moves_to_the_next_unit() {
        let latency = |nanoseconds| format_latency(Duration::from_nanos(nanoseconds));
        assert_eq!(latency(999_400), "999 µs");
        assert_eq!(latency(999_600), "1.00 ms");
        assert_eq!(latency(99_960_000), "100 ms");
        assert_eq!(format_rate(9.96), "10");
        assert_eq!(format_rate(9_999.6), "10.0k");
        assert_eq!(format_rate(999_600.0), "1.00M");
    }

    #[test]
    fn times_are_utc() {
        assert_eq!(format_utc(0), "1970-01-01 00:00:00");
        assert_eq!(format_utc(951_782_400_000_000_000), "2000-02-29 00:00:00");
        assert_eq!(format_utc(-1), "1969-12-31 23:59:59");
        assert_eq!(format_utc(1_798_761_599_000_000_000), "2026-12-31 23:59:59");
        for time_ns in [0, 951_782_400_000_000_000, 1_798_761_599_000_000_000] {
            assert_eq!(parse_utc(&format_utc(time_ns)), Some(time_ns));
            assert_eq!(
                parse_utc(&format!("{}Z", format_utc(time_ns).replace(' ', "T"))),
                Some(time_ns)
            );
        }
        assert_eq!(parse_utc("2000-02-29"), Some(951_782_400_000_000_000));
        for text in [
            "",
            "2026-13-01",
            "2026-01-01T24:00",
            "10m",
            "2026-1-1-1",
            "9999999999999-01-01",
        ] {
            assert_eq!(parse_utc(text), None, "{text}");
        }
    }

    #[test]
    fn distant_file_times_are_exact() {
        let time = |seconds| Timestamp::new(seconds, 5).expect("valid");
        assert_eq!(format_file_time(time(-1)), "1969-12-31 23:59:59");
        assert_eq!(
            format_file_time(time(32_503_680_000)),
            "3000-01-01 00:00:00"
        );
        assert_eq!(format_file_time(time(i64::MAX)), format!("@{}", i64::MAX));
        assert_eq!(
            file_time_ns(time(32_503_680_000)),
            32_503_680_000_000_000_005
        );
    }

    #[test]
    fn days_that_do_not_exist_are_rejected() {
        for text in [
            "2026-02-31",
            "2026-02-29T12:00",
            "2026-04-31 00:00:00Z",
            "2100-02-29",
        ] {
            assert_eq!(parse_utc(text), None, "{text}");
        }
        assert!(parse_utc("2028-02-29").is_some());
    }

    #[test]
    fn quoting_for_a_shell() {
        assert_eq!(
            shell_quote(OsStr::new("/plain/path-1.x")),
            "/plain/path-1.x"
        );
        assert_eq!(
            shell_quote(OsStr::new("it's a $HOME")),
            "'it'\\''s a $HOME'"
        );
        assert_eq!(shell_quote(OsStr::new("")), "''");
    }

    #[test]
    fn utc_offsets_are_applied() {
        assert_eq!(parse_utc("1970-01-01T02:00+02:00"), Some(0));
    }
}
