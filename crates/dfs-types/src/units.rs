//! Human-readable sizes, durations and timestamps: `256M`, `4MiB`, `10s`, `100ms`.

use std::{fmt, str::FromStr, time::Duration};

/// A number of bytes. `K`, `M`, `G`, `T` (with or without `iB`) are powers of 1024; `KB`, `MB`,
/// `GB`, `TB` are powers of 1000.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ByteSize(pub u64);

/// A duration in the syntax of [`humantime`], such as `100ms`, `30s`, `1h 30m` or `14d`. It must be
/// a whole number of milliseconds. A bare number other than 0 is rejected as ambiguous.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct HumanDuration(pub Duration);

/// The text is not a size or duration.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ParseUnitError {
    /// Not a size.
    #[error("{0:?} is not a size: write a number with an optional unit, like 4096, 256M or 4MiB")]
    Size(String),
    /// Not a duration.
    #[error("{0:?} is not a duration: write a number with a unit, like 100ms, 3s, 10m, 24h or 14d")]
    Duration(String),
}

impl FromStr for ByteSize {
    type Err = ParseUnitError;

    fn from_str(text: &str) -> Result<Self, ParseUnitError> {
        let mut spelling = text.trim().to_owned();
        // bytesize reads `64M` as 64 MB; dfs follows dd(1) and reads it as 64 MiB.
        if spelling.ends_with(|c| "kmgtpeKMGTPE".contains(c)) {
            spelling.push_str("iB");
        }
        match spelling.parse() {
            // bytesize saturates on overflow.
            Ok(bytesize::ByteSize(bytes)) if bytes < u64::MAX => Ok(Self(bytes)),
            _ => Err(ParseUnitError::Size(text.to_owned())),
        }
    }
}

impl fmt::Display for ByteSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (shift, unit) in [(40, "T"), (30, "G"), (20, "M"), (10, "K")] {
            if self.0 != 0 && self.0.is_multiple_of(1 << shift) {
                return write!(f, "{}{unit}", self.0 >> shift);
            }
        }
        write!(f, "{}", self.0)
    }
}

impl FromStr for HumanDuration {
    type Err = ParseUnitError;

    fn from_str(text: &str) -> Result<Self, ParseUnitError> {
        // Durations are stored and sent as milliseconds in a u64, so reject what does not fit.
        humantime::parse_duration(text.trim())
            .ok()
            .filter(|duration| duration.subsec_nanos().is_multiple_of(1_000_000))
            .filter(|duration| u64::try_from(duration.as_millis()).is_ok())
            .map(Self)
            .ok_or_else(|| ParseUnitError::Duration(text.to_owned()))
    }
}

impl fmt::Display for HumanDuration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ms = self.0.as_millis();
        for (unit_ms, unit) in [
            (86_400_000, "d"),
            (3_600_000, "h"),
            (60_000, "m"),
            (1_000, "s"),
        ] {
            if ms != 0 && ms.is_multiple_of(unit_ms) {
                return write!(f, "{}{unit}", ms / unit_ms);
            }
        }
        write!(f, "{ms}ms")
    }
}

/// Formats a time in nanoseconds since the Unix epoch as `2026-01-31 12:34:56` UTC.
#[must_use]
pub fn format_utc(time_ns: i64) -> String {
    jiff::Timestamp::from_nanosecond(time_ns.into())
        .expect("jiff covers the range of i64 nanoseconds")
        .strftime("%Y-%m-%d %H:%M:%S")
        .to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes() {
        assert_eq!("4MiB".parse(), Ok(ByteSize(4 << 20)));
        assert_eq!("256M".parse(), Ok(ByteSize(256 << 20)));
        assert_eq!("2 GB".parse(), Ok(ByteSize(2_000_000_000)));
        assert_eq!("7".parse(), Ok(ByteSize(7)));
        assert_eq!("1.5g".parse(), Ok(ByteSize(3 << 29)));
        for bad in ["", "M", "-1", "4Q", "99999999999T"] {
            assert!(bad.parse::<ByteSize>().is_err(), "{bad}");
        }
        assert_eq!(ByteSize(4 << 20).to_string(), "4M");
    }

    #[test]
    fn durations() {
        assert_eq!(
            "100ms".parse(),
            Ok(HumanDuration(Duration::from_millis(100)))
        );
        assert_eq!(
            "24h".parse(),
            Ok(HumanDuration(Duration::from_secs(86_400)))
        );
        for (text, ms) in [
            ("0", 0),
            ("30s", 30_000),
            ("1.5s", 1500),
            ("10m", 600_000),
            ("10 min", 600_000),
            ("14d", 14 * 86_400_000),
        ] {
            assert_eq!(text.parse(), Ok(HumanDuration(Duration::from_millis(ms))));
        }
        for bad in ["", "10", "s", "-3s", "3 eons", "500us", "999999999999y"] {
            assert!(bad.parse::<HumanDuration>().is_err(), "{bad}");
        }
        assert_eq!(HumanDuration(Duration::from_secs(90)).to_string(), "90s");
    }

    #[test]
    fn times_are_utc() {
        assert_eq!(format_utc(i64::MIN), "1677-09-21 00:12:43");
        assert_eq!(format_utc(0), "1970-01-01 00:00:00");
        assert_eq!(format_utc(951_782_400_000_000_000), "2000-02-29 00:00:00");
        assert_eq!(format_utc(-1), "1969-12-31 23:59:59");
        assert_eq!(format_utc(1_798_761_599_000_000_000), "2026-12-31 23:59:59");
    }
}
