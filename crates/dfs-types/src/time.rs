//! File timestamps.

use serde::{Deserialize, Serialize};

const NANOS_PER_SECOND: u32 = 1_000_000_000;

/// A point in time with the range and resolution of `struct timespec`.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize,
)]
pub struct Timestamp {
    seconds: i64,
    nanos: u32,
}

impl Timestamp {
    /// The time `seconds` plus `nanos` after the Unix epoch; `None` if `nanos` is a second or more.
    #[must_use]
    pub const fn new(seconds: i64, nanos: u32) -> Option<Self> {
        if nanos < NANOS_PER_SECOND {
            Some(Self { seconds, nanos })
        } else {
            None
        }
    }

    /// Converts nanoseconds since the Unix epoch, the unit of the timestamps in the Raft log.
    #[must_use]
    pub const fn from_ns(ns: i64) -> Self {
        Self {
            seconds: ns.div_euclid(NANOS_PER_SECOND as i64),
            nanos: ns.rem_euclid(NANOS_PER_SECOND as i64) as u32,
        }
    }

    /// Whole seconds since the Unix epoch, rounded down; negative before 1970.
    #[must_use]
    pub const fn seconds(self) -> i64 {
        self.seconds
    }

    /// Nanoseconds after [`Self::seconds`].
    #[must_use]
    pub const fn nanos(self) -> u32 {
        self.nanos
    }

    /// Nanoseconds since the Unix epoch. Saturates outside the years 1677 to 2262.
    #[must_use]
    pub fn saturating_ns(self) -> i64 {
        let ns = i128::from(self.seconds) * i128::from(NANOS_PER_SECOND) + i128::from(self.nanos);
        i64::try_from(ns).unwrap_or(if ns < 0 { i64::MIN } else { i64::MAX })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nanoseconds_round_trip() {
        for ns in [i64::MIN, -1, 0, 1_500_000_000, i64::MAX] {
            assert_eq!(Timestamp::from_ns(ns).saturating_ns(), ns);
        }
        assert_eq!(
            Some(Timestamp::from_ns(-1)),
            Timestamp::new(-1, 999_999_999)
        );
    }

    #[test]
    fn distant_times_saturate() {
        let far = Timestamp::new(i64::MAX, 0).expect("valid");
        assert_eq!(far.saturating_ns(), i64::MAX);
        assert_eq!(Timestamp::new(0, NANOS_PER_SECOND), None);
    }
}
