//! What follows from the records of a mirror.

use crate::v1;

const SECOND_NS: i64 = 1_000_000_000;
/// The least time by which a transfer may be late, in seconds.
const GRACE_MIN_S: i64 = 300;

impl v1::MirrorProgress {
    /// The age of the last complete snapshot, or of the mirror if it has none, in nanoseconds.
    #[must_use]
    pub fn age_ns(self, now_ns: i64) -> i64 {
        let since_ns = match self.complete_ns {
            0 => self.created_ns,
            complete_ns => complete_ns,
        };
        now_ns.saturating_sub(since_ns).max(0)
    }

    /// Whether the next snapshot is late by two intervals, and by at least five minutes.
    #[must_use]
    pub fn is_overdue(self, now_ns: i64) -> bool {
        let interval_s = i64::from(self.interval_s);
        let limit_s = interval_s + GRACE_MIN_S.max(2 * interval_s);
        self.age_ns(now_ns) > limit_s.saturating_mul(SECOND_NS)
    }
}

impl v1::MirrorStatus {
    /// The progress of the mirror from the subvolume, if there is one.
    #[must_use]
    pub fn source_progress(&self) -> Option<v1::MirrorProgress> {
        self.source.as_ref()?.progress
    }

    /// The progress of the mirror to the subvolume, if there is one.
    #[must_use]
    pub fn target_progress(&self) -> Option<v1::MirrorProgress> {
        self.target.as_ref()?.progress
    }

    /// Whether either of them is overdue.
    #[must_use]
    pub fn is_overdue(&self) -> bool {
        let sides = [self.source_progress(), self.target_progress()];
        let mut sides = sides.into_iter().flatten();
        sides.any(|progress| progress.is_overdue(self.now_ns))
    }
}

impl v1::MirrorTarget {
    /// Whether the leader has work to do, until which the target accepts no stream.
    #[must_use]
    pub fn is_busy(&self) -> bool {
        self.is_promoting
            || self
                .transfer
                .as_ref()
                .is_some_and(|transfer| transfer.is_complete || transfer.incoming().is_none())
    }
}

impl v1::MirrorTransfer {
    /// The snapshot that is being received; `None` for a rewind.
    #[must_use]
    pub fn incoming(&self) -> Option<&v1::IncomingSnapshot> {
        match self.goal.as_ref()? {
            v1::mirror_transfer::Goal::Receive(snapshot) => Some(snapshot),
            v1::mirror_transfer::Goal::RewindTo(_) => None,
        }
    }
}

impl v1::StreamRecord {
    /// The most that the record adds to the bytes of a file.
    #[must_use]
    pub fn added_bytes_max(&self) -> u64 {
        let Some(v1::stream_record::Kind::Range(range)) = &self.kind else {
            return 0;
        };
        match &range.content {
            Some(v1::stream_range::Content::Data(slice)) => slice.length.into(),
            Some(v1::stream_range::Content::Clone(clone)) => clone.length.into(),
            Some(v1::stream_range::Content::HoleBytes(_)) | None => 0,
        }
    }
}
