//! What follows from the records of mirrors and backups.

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

    /// Whether the next snapshot is scheduled, and is late by one interval and by five minutes.
    #[must_use]
    pub fn is_overdue(self, now_ns: i64) -> bool {
        let interval_s = i64::from(self.interval_s);
        let limit_s = interval_s + GRACE_MIN_S.max(interval_s);
        interval_s > 0 && self.age_ns(now_ns) > limit_s.saturating_mul(SECOND_NS)
    }
}

impl v1::MirrorStatus {
    /// The mirror from the subvolume with an empty string, and its backups with their URLs.
    pub fn sources(&self) -> impl Iterator<Item = (&str, &v1::MirrorSource)> {
        let backups = self
            .backups
            .iter()
            .map(|backup| (backup.destination.as_str(), backup));
        self.source.iter().map(|source| ("", source)).chain(backups)
    }

    /// One of [`Self::sources`].
    #[must_use]
    pub fn source_for(&self, repository: &str) -> Option<&v1::MirrorSource> {
        self.sources()
            .find_map(|(url, source)| (url == repository).then_some(source))
    }

    /// The progress of the mirror to the subvolume, if there is one.
    #[must_use]
    pub fn target_progress(&self) -> Option<v1::MirrorProgress> {
        self.target.as_ref()?.progress
    }

    /// Whether any transfer from or to the subvolume is overdue.
    #[must_use]
    pub fn is_overdue(&self) -> bool {
        let sources = self.sources().filter_map(|(_, source)| source.progress);
        sources
            .chain(self.target_progress())
            .any(|progress| progress.is_overdue(self.now_ns))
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

impl v1::StreamPage {
    /// The number of names that the page adds or removes.
    #[must_use]
    pub fn changed_names(&self) -> u64 {
        use v1::stream_record::Kind;
        let kinds = self
            .records
            .iter()
            .filter_map(|record| record.kind.as_ref());
        kinds
            .filter(|kind| matches!(kind, Kind::Addition(_) | Kind::Removal(_)))
            .count() as u64
    }
}

impl v1::RepositoryRun {
    /// The backup that the run writes, as of its last checkpoint.
    #[must_use]
    pub fn backup(&self) -> Option<&v1::StoredBackup> {
        self.checkpoint.as_ref()?.backup.as_ref()
    }
}

impl v1::CatalogInode {
    /// The type of the inode.
    #[must_use]
    pub fn kind(&self) -> v1::FileKind {
        self.identity
            .as_ref()
            .map(v1::StreamInode::kind)
            .unwrap_or_default()
    }
}
