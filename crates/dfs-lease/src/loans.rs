//! What a mount has allowed its kernel to cache.
//!
//! Invalidating a dentry takes the kernel's lock on the directory. An operation of this mount may
//! hold that lock while it waits for a recall from another mount, which waits likewise. A mount
//! therefore invalidates only dentries that are on loan, and stops waiting when the loan runs out.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use dfs_types::{FileKind, InodeId};

use crate::{DentryName, EntryTarget, LEASE_TERM};

/// Time that a thread in the kernel gets to process a reply. The kernel starts a timeout only then,
/// and an earlier invalidation can miss the dentry or the inode of the reply.
pub const KERNEL_DELAY_MAX: Duration = Duration::from_millis(50);
/// Maximum number of loans that begin within one term. One takes about 150 bytes.
const LOANS_PER_TERM_MAX: usize = 1 << 17;

/// The permission to cache one dentry.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Loan {
    /// From this time on, an invalidation is effective.
    pub settled_at: Duration,
    /// From this time on, none is needed.
    pub ends_at: Duration,
    /// The inode of the dentry, unless that may be a directory.
    pub file: Option<InodeId>,
}

/// The loans that have begun within one term.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
struct LoanGeneration {
    names: BTreeMap<DentryName, Loan>,
    /// When the kernel has certainly created each inode.
    inodes: BTreeMap<InodeId, Duration>,
    /// The files whose attributes were lent under the lease on a directory, by that directory.
    covered: BTreeSet<(InodeId, InodeId)>,
}

/// The dentries that the kernel may use without a request.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct KernelLoans {
    /// The newest first. No loan outlasts a term, so older ones are dropped as a whole.
    generations: [LoanGeneration; 2],
    generation_end: Duration,
    last_end: Duration,
}

impl KernelLoans {
    /// Returns the timeout for the kernel of something that is valid for `remaining`.
    #[must_use]
    pub fn timeout(remaining: Duration) -> Duration {
        remaining.min(LEASE_TERM).saturating_sub(KERNEL_DELAY_MAX)
    }

    fn current(&mut self, now: Duration) -> &mut LoanGeneration {
        if now >= self.generation_end {
            self.generations[1] = std::mem::take(&mut self.generations[0]);
            self.generation_end = now + LEASE_TERM;
        }
        &mut self.generations[0]
    }

    /// Lends a dentry and the attributes of its inode, for timeouts from [`Self::timeout`] of at most
    /// `timeout`, which is zero to lend only the attributes. Returns false if there are too many loans.
    pub fn lend(
        &mut self,
        name: DentryName,
        target: EntryTarget,
        timeout: Duration,
        now: Duration,
    ) -> bool {
        let current = self.current(now);
        if current.names.len() + current.inodes.len() >= 2 * LOANS_PER_TERM_MAX {
            return false;
        }
        let settled_at = now + KERNEL_DELAY_MAX;
        current.inodes.insert(target.ino, settled_at);
        let loan = Loan {
            settled_at,
            ends_at: settled_at + timeout,
            file: (target.kind != FileKind::Directory).then_some(target.ino),
        };
        if !timeout.is_zero() {
            self.extend(name, loan, now);
        }
        true
    }

    /// Lends the attributes of a file under the lease on `dir`. Returns false if there are too many loans.
    pub fn lend_covered(&mut self, dir: InodeId, ino: InodeId, now: Duration) -> bool {
        let covered = &mut self.current(now).covered;
        let has_room = covered.len() < LOANS_PER_TERM_MAX;
        if has_room {
            covered.insert((dir, ino));
        }
        has_room
    }

    /// Returns the files whose attributes the kernel may have under the lease on `dir`. Returns `None` if it
    /// may have a dentry there, or the attributes of more than `limit` files.
    #[must_use]
    pub fn covered_by(&self, dir: InodeId, limit: usize, now: Duration) -> Option<Vec<InodeId>> {
        let mut inodes = Vec::new();
        for generation in &self.generations {
            let names = generation.names.range(DentryName::new(dir, b"")..);
            let mut names = names.take_while(|(name, _)| name.dir == dir);
            if names.any(|(_, loan)| now < loan.ends_at) {
                return None;
            }
            let covered = generation
                .covered
                .range((dir, InodeId(0))..=(dir, InodeId(u64::MAX)));
            inodes.extend(covered.map(|(_, ino)| *ino).take(limit + 1));
        }
        (inodes.len() <= limit).then_some(inodes)
    }

    fn extend(&mut self, name: DentryName, loan: Loan, now: Duration) {
        let known = self.current(now).names.entry(name).or_insert(loan);
        *known = merge(*known, loan);
        self.last_end = self.last_end.max(loan.ends_at);
    }

    /// Records that the kernel may move the dentry `from` to `to`, with its timeout.
    pub fn carry_over(&mut self, from: &DentryName, to: DentryName, now: Duration) {
        if let Some(loan) = self.loan(from, now) {
            self.extend(to, loan, now);
        }
    }

    /// Returns the loan of a name, unless it has run out.
    #[must_use]
    pub fn loan(&self, name: &DentryName, now: Duration) -> Option<Loan> {
        let loans = self.generations.iter();
        let loans = loans.filter_map(|generation| generation.names.get(name).copied());
        loans.reduce(merge).filter(|loan| now < loan.ends_at)
    }

    /// Records that the kernel has invalidated a dentry that had `loan`.
    pub fn end(&mut self, name: &DentryName, loan: Loan) {
        if self.loan(name, Duration::ZERO) == Some(loan) {
            for generation in &mut self.generations {
                generation.names.remove(name);
            }
        }
    }

    /// Returns the time by which all loans have run out.
    #[must_use]
    pub fn last_end(&self) -> Duration {
        self.last_end
    }

    /// Records that the kernel has named `ino` in a request, and so has created the inode.
    pub fn confirm_inode(&mut self, ino: InodeId) {
        for generation in &mut self.generations {
            generation.inodes.remove(&ino);
        }
    }

    /// Returns the time from which an invalidation of the attributes of `ino` is effective.
    #[must_use]
    pub fn inode_settled_at(&self, ino: InodeId) -> Duration {
        let times = self.generations.iter();
        let times = times.filter_map(|generation| generation.inodes.get(&ino).copied());
        times.max().unwrap_or_default()
    }
}

fn merge(left: Loan, right: Loan) -> Loan {
    Loan {
        // A lookup that has found another file has replaced the dentry of the first one.
        file: left
            .file
            .and(right.file)
            .and(if left.settled_at > right.settled_at {
                left.file
            } else {
                right.file
            }),
        settled_at: left.settled_at.max(right.settled_at),
        ends_at: left.ends_at.max(right.ends_at),
    }
}
