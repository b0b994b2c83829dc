//! Tracks what a mount has allowed its kernel to cache.
//!
//! Each FUSE reply carries a timeout, until which the kernel may use the dentry or the attributes
//! without asking the mount again. Such a permission is called a *loan* here. After a recall, the
//! mount must invalidate the kernel's copy or wait for the loan to run out.
//!
//! Invalidating a dentry takes the kernel's lock on the directory, which can deadlock. An operation
//! of mount A may hold that lock while the leader waits for mount B to acknowledge a recall, and an
//! operation of B may likewise hold B's lock while the leader waits for A. A mount therefore
//! invalidates only dentries that are on loan, and stops waiting for an invalidation when the loan
//! runs out.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use dfs_types::{FileKind, InodeId};

use crate::{DentryName, EntryTarget, LEASE_TERM};

/// Time that a thread in the kernel is assumed to need at most to process a FUSE reply. The kernel
/// starts the reply's timeout only then. An invalidation that arrives earlier may have no effect,
/// because the dentry or the inode does not exist in the kernel yet.
pub const KERNEL_DELAY_MAX: Duration = Duration::from_millis(50);
/// Maximum number of loans that begin within one term. One takes about 150 bytes.
const LOANS_PER_TERM_MAX: usize = 1 << 17;

/// The kernel's permission to cache one dentry.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Loan {
    /// The time by which the kernel has processed the reply, so that an invalidation finds the
    /// dentry.
    pub settled_at: Duration,
    /// The time by which the kernel's timeout has expired, so that no invalidation is needed.
    pub ends_at: Duration,
    /// The inode of the dentry, unless that may be a directory.
    pub file: Option<InodeId>,
}

/// The loans that have begun within one term.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
struct LoanGeneration {
    names: BTreeMap<DentryName, Loan>,
    /// For each inode, the time by which the kernel has certainly processed the reply that creates
    /// it.
    inodes: BTreeMap<InodeId, Duration>,
    /// Pairs of a directory and a file whose attributes were lent under the lease on that
    /// directory.
    covered: BTreeSet<(InodeId, InodeId)>,
}

/// The dentries that the kernel may use without a request.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct KernelLoans {
    /// The current generation, then the previous one. No loan outlasts a term, so an older
    /// generation can be dropped as a whole.
    generations: [LoanGeneration; 2],
    generation_end: Duration,
    last_end: Duration,
}

impl KernelLoans {
    /// Returns the FUSE timeout for a cached item whose lease stays valid for `remaining`.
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

    /// Records that the kernel gets a dentry and the attributes of its inode. `timeout` is an upper
    /// bound on the dentry's timeout, which must come from [`Self::timeout`]. If it is zero, only
    /// the attributes are lent. Returns false if there are too many loans.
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

    /// Lends the attributes of a file under the lease on `dir`. Returns false if there are too many
    /// loans.
    pub fn lend_covered(&mut self, dir: InodeId, ino: InodeId, now: Duration) -> bool {
        let covered = &mut self.current(now).covered;
        let has_room = covered.len() < LOANS_PER_TERM_MAX;
        if has_room {
            covered.insert((dir, ino));
        }
        has_room
    }

    /// Returns the files whose attributes the kernel may have cached under the lease on `dir`.
    /// Returns `None` if the kernel may have cached a dentry of `dir`, or the attributes of more
    /// than `limit` files.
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

    /// Records that a rename may make the kernel move the dentry `from` to `to`. The dentry keeps
    /// its timeout, so `to` inherits the loan.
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

    /// Records that the kernel has invalidated a dentry that had `loan`. Does nothing if the loan
    /// has been renewed since.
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
        // If the two lookups have found different files, the later one has replaced the dentry.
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
