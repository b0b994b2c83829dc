//! Accessors for the messages that describe mirrors and backups.
//!
//! A mirror is a read-only copy of a subvolume in another cluster. Its *source* sends snapshots to
//! its *target*, each as a stream of differences from the previous one. A backup sends the same
//! stream to a *repository* in a directory or an S3 bucket.

use dfs_types::{retention::PERIODIC_DEFAULT, subvolume::SnapshotSchedule};

use crate::v1;

const SECOND_NS: i64 = 1_000_000_000;
/// A transfer is not reported as overdue until it is at least this many seconds late.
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

    /// Whether snapshots are scheduled, and the next one is late by more than one interval or five
    /// minutes, whichever is longer.
    #[must_use]
    pub fn is_overdue(self, now_ns: i64) -> bool {
        let interval_s = i64::from(self.interval_s);
        let limit_s = interval_s + GRACE_MIN_S.max(interval_s);
        interval_s > 0 && self.age_ns(now_ns) > limit_s.saturating_mul(SECOND_NS)
    }
}

impl v1::MirrorSource {
    /// The hourly, daily and weekly backups that a schedule keeps.
    #[must_use]
    pub fn periodic_or_default(&self) -> SnapshotSchedule {
        self.periodic.map_or(PERIODIC_DEFAULT, Into::into)
    }

    /// A description of the files in a backup's repository that cannot be restored, or of the data
    /// that was left out of a mirror, if the last run has found any.
    #[must_use]
    pub fn damage(&self) -> Option<&str> {
        let condition = self.condition.as_ref()?;
        Some(condition.damage.as_str()).filter(|damage| !damage.is_empty())
    }

    /// When a scheduled run last verified a part of the repository, in nanoseconds since the Unix
    /// epoch; 0 if no run has.
    #[must_use]
    pub fn verified_ns(&self) -> i64 {
        self.condition
            .as_ref()
            .map_or(0, |condition| condition.verified_ns)
    }
}

impl v1::MirrorStatus {
    /// Returns the destinations to which the subvolume is sent, each with its key: the empty string
    /// for the mirror, and the repository's URL for a backup.
    pub fn sources(&self) -> impl Iterator<Item = (&str, &v1::MirrorSource)> {
        let backups = self
            .backups
            .iter()
            .map(|backup| (backup.destination.as_str(), backup));
        self.source.iter().map(|source| ("", source)).chain(backups)
    }

    /// Returns the element of [`Self::sources`] whose key is `repository`.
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

    /// Whether the verification of `backup` is overdue, by the rule of
    /// [`v1::MirrorProgress::is_overdue`].
    #[must_use]
    pub fn is_unverified(&self, backup: &v1::MirrorSource) -> bool {
        let verification = v1::MirrorProgress {
            complete_ns: backup.verified_ns(),
            ..backup.progress.unwrap_or_default()
        };
        self.records_conditions && verification.is_overdue(self.now_ns)
    }

    /// Whether any transfer from or to the subvolume is overdue or incomplete, or a backup has
    /// failed or is unverified.
    #[must_use]
    pub fn needs_attention(&self) -> bool {
        let is_unhealthy = |backup: &v1::MirrorSource| {
            !backup.error.is_empty() || backup.damage().is_some() || self.is_unverified(backup)
        };
        let sources = self.sources().filter_map(|(_, source)| source.progress);
        let mut transfers = sources.chain(self.target_progress());
        transfers.any(|progress| progress.is_overdue(self.now_ns))
            || self.backups.iter().any(is_unhealthy)
            || self.source.iter().any(|mirror| mirror.damage().is_some())
    }
}

impl v1::MirrorTarget {
    /// A key in `incomplete_files` whose presence means that more files lack data than the map has
    /// room for. No inode has this number.
    pub const UNLISTED_FILES_KEY: u64 = 0;

    /// The inode number and the number of lost extents of each file that `incomplete_files` lists.
    pub fn listed_files(&self) -> impl Iterator<Item = (u64, u32)> {
        let entries = self.incomplete_files.iter();
        entries
            .map(|(ino, extents)| (*ino, *extents))
            .filter(|(ino, _)| *ino != Self::UNLISTED_FILES_KEY)
    }

    /// Whether other files than the [listed](Self::listed_files) ones may lack data.
    #[must_use]
    pub fn has_unlisted_files(&self) -> bool {
        self.incomplete_files
            .contains_key(&Self::UNLISTED_FILES_KEY)
    }

    /// The hourly, daily and weekly snapshots that the target keeps.
    #[must_use]
    pub fn periodic_or_default(&self) -> SnapshotSchedule {
        self.periodic.map_or(PERIODIC_DEFAULT, Into::into)
    }

    /// Whether the leader is still promoting the target, finishing a received snapshot, or
    /// rewinding the target to an earlier snapshot. Until it is done, the target accepts no stream.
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
    /// The snapshot that is being received; `None` if the transfer rewinds the target to an earlier
    /// snapshot.
    #[must_use]
    pub fn incoming(&self) -> Option<&v1::IncomingSnapshot> {
        match self.goal.as_ref()? {
            v1::mirror_transfer::Goal::Receive(snapshot) => Some(snapshot),
            v1::mirror_transfer::Goal::RewindTo(_) => None,
        }
    }
}

impl v1::StreamRecord {
    /// An upper bound on the number of bytes that the record adds to a file.
    #[must_use]
    pub fn added_bytes_max(&self) -> u64 {
        let Some(v1::stream_record::Kind::Range(range)) = &self.kind else {
            return 0;
        };
        match &range.content {
            Some(v1::stream_range::Content::Data(slice)) => slice.length.into(),
            Some(v1::stream_range::Content::Clone(clone)) => clone.length.into(),
            Some(v1::stream_range::Content::LostBytes(length)) => (*length).into(),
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
