//! Formatting of counts and sizes in messages.

/// Formats a size in powers of 1024 with one decimal, such as `4.0 MiB`.
#[must_use]
pub fn bytes(count: u64) -> String {
    bytesize::ByteSize(count).display().iec().to_string()
}

/// A number with its noun, which must have a regular plural: `1 chunk`, `2 chunks`, `2 processes`.
#[must_use]
pub fn pluralize(count: u64, noun: &str) -> String {
    if count == 1 {
        format!("1 {noun}")
    } else if let Some(stem) = noun.strip_suffix("ry") {
        format!("{count} {stem}ries")
    } else if noun.ends_with('s') {
        format!("{count} {noun}es")
    } else {
        format!("{count} {noun}s")
    }
}

/// A number with its noun and the matching verb: `1 chunk is`, `2 chunks are`.
#[must_use]
pub fn pluralize_with_verb(count: u64, noun: &str) -> String {
    let verb = if count == 1 { "is" } else { "are" };
    format!("{} {verb}", pluralize(count, noun))
}

/// Formats a duration given in milliseconds.
#[must_use]
pub fn format_duration_ms(ms: u64) -> String {
    match ms {
        0..10_000 => format!("{:.1} s", ms as f64 / 1000.0),
        10_000..600_000 => format!("{} s", ms / 1000),
        _ => format!("{} min", ms / 60_000),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_use_binary_units() {
        for (count, text) in [
            (0, "0 B"),
            (999, "999 B"),
            (1024, "1.0 KiB"),
            (4 << 20, "4.0 MiB"),
            (100 << 30, "100.0 GiB"),
            (u64::MAX, "16.0 EiB"),
        ] {
            assert_eq!(bytes(count), text);
        }
    }

    #[test]
    fn nouns_and_verbs_agree_with_the_count() {
        assert_eq!(pluralize(0, "chunk"), "0 chunks");
        assert_eq!(pluralize(1, "directory"), "1 directory");
        assert_eq!(pluralize(2, "directory"), "2 directories");
        assert_eq!(pluralize(2, "process"), "2 processes");
        assert_eq!(pluralize_with_verb(1, "chunk"), "1 chunk is");
        assert_eq!(pluralize_with_verb(2, "chunk"), "2 chunks are");
    }
}
