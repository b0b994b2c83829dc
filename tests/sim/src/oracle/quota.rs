//! Immutable files with unique names, which several mounts create in a subvolume with a quota.
//!
//! The files of a listing fit into the quota. A rejected file is never listed, and an acknowledged
//! one remains until it is unlinked.

use std::collections::{BTreeMap, BTreeSet};

use dfs_vfs::Visibility;

/// The limit on the bytes of all files.
pub(crate) const QUOTA_BYTES: u64 = 24_000;
/// The limit on inodes, including the directory.
pub(crate) const QUOTA_INODES: u64 = 6;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum CreateOutcome {
    /// `close` has not returned, or a fault has caused an error. The file may exist.
    Unknown,
    Committed,
    /// A `write` failed with `EDQUOT`, and `close` has committed the earlier ones.
    CutShort,
    /// `open` failed with `EDQUOT`, or the `close` of a hidden file did.
    Rejected,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct QuotaFile {
    /// Size in bytes after all writes that have not failed.
    pub(crate) length: u64,
    /// Size in bytes after the first write.
    pub(crate) head_length: u64,
    pub(crate) visibility: Visibility,
    pub(crate) outcome: CreateOutcome,
}

impl QuotaFile {
    fn is_acknowledged(self) -> bool {
        matches!(
            self.outcome,
            CreateOutcome::Committed | CreateOutcome::CutShort
        )
    }

    /// The sizes in bytes with which other mounts may see the file from now on, smallest first.
    pub(crate) fn visible_lengths(self) -> Vec<u64> {
        if self.is_acknowledged() || self.visibility == Visibility::Commit {
            vec![self.length]
        } else {
            vec![0, self.head_length.min(self.length), self.length]
        }
    }
}

/// A file is identified by a unique number, which is also its name.
#[derive(Default, Debug)]
pub(crate) struct QuotaHistory {
    pub(crate) files: BTreeMap<u64, QuotaFile>,
    /// The files for which an unlink was invoked.
    pub(crate) unlinked: BTreeSet<u64>,
    /// The files of each listing, with the bytes that they had at least. The last listing is the
    /// final directory.
    pub(crate) listings: Vec<BTreeMap<u64, u64>>,
}

impl QuotaHistory {
    /// The number of files for which a call has failed with `EDQUOT`.
    pub(crate) fn rejections(&self) -> u64 {
        let files = self.files.values();
        files
            .filter(|file| {
                matches!(
                    file.outcome,
                    CreateOutcome::CutShort | CreateOutcome::Rejected
                )
            })
            .count() as u64
    }
}

pub(crate) fn check(history: &QuotaHistory) -> Result<(), String> {
    for listing in &history.listings {
        let mut bytes = 0;
        for (id, length) in listing {
            match history.files.get(id) {
                Some(file) if file.outcome != CreateOutcome::Rejected => bytes += length,
                Some(_) => return Err(format!("file {id} is visible although it was rejected")),
                None => return Err(format!("no client has created file {id}")),
            }
        }
        let inodes = listing.len() as u64 + 1;
        if bytes > QUOTA_BYTES || inodes > QUOTA_INODES {
            return Err(format!(
                "the files {listing:?} exceed the quota with {bytes} bytes and {inodes} inodes"
            ));
        }
    }
    let Some(last) = history.listings.last() else {
        return Ok(());
    };
    for (id, file) in &history.files {
        let must_exist = file.is_acknowledged() && !history.unlinked.contains(id);
        if must_exist && !last.contains_key(id) {
            return Err(format!("the acknowledged file {id} is missing"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{CreateOutcome::*, *};

    /// Checks a final listing against files, given as length and outcome, with ids from 0.
    fn check_listing(files: &[(u64, CreateOutcome)], listing: &[u64]) -> Result<(), String> {
        let length = |id: u64| files.get(id as usize).map_or(0, |file| file.0);
        let listing = listing.iter().map(|id| (*id, length(*id))).collect();
        let files = files.iter().map(|&(length, outcome)| QuotaFile {
            length,
            head_length: length / 2,
            visibility: Visibility::Commit,
            outcome,
        });
        check(&QuotaHistory {
            files: (0..).zip(files).collect(),
            unlinked: BTreeSet::new(),
            listings: vec![listing],
        })
    }

    #[test]
    fn listing_above_either_limit_is_rejected() {
        let large = [(QUOTA_BYTES, Committed), (1, Unknown)];
        assert_eq!(check_listing(&large, &[0]), Ok(()));
        assert!(check_listing(&large, &[0, 1]).is_err());
        let small = [(1, Unknown); QUOTA_INODES as usize];
        let ids: Vec<u64> = (0..QUOTA_INODES).collect();
        assert_eq!(check_listing(&small, &ids[1..]), Ok(()));
        assert!(check_listing(&small, &ids).is_err());
    }

    #[test]
    fn acknowledged_files_are_listed_and_rejected_files_are_not() {
        let files = [(1, Committed), (1, Rejected)];
        assert_eq!(check_listing(&files, &[0]), Ok(()));
        for wrong in [&[][..], &[0, 1], &[0, 2]] {
            assert!(check_listing(&files, wrong).is_err(), "{wrong:?}");
        }
    }
}
