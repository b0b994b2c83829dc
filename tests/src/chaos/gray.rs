//! Gray faults, which kill no process and close no connection, and the errors that they excuse.
//!
//! Gray faults occur one at a time, so the cluster always has a quorum and enough storage nodes.
//! Therefore a fault excuses errors only on the mount that it hits. The exception is a full
//! cluster, where the calls that ask for space may fail on every mount.

use std::{fmt, io, ops::Range, time::Duration};

use super::journal::{FailedCall, FileCall, JournalRecord};
use crate::history::Ns;

/// Time that a mount gets to reconnect after its fault has ended.
const RECONNECT_TIME: Duration = Duration::from_secs(5);
/// Time that the cluster gets to reclaim space: the removal of the files, the trash retention and
/// the grace period of garbage collection.
const RECLAIM_TIME: Duration = Duration::from_secs(15);

/// A fault in which all processes keep running.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum GrayFault {
    /// All packets from and to the current metadata leader are dropped.
    SilentLeader,
    /// All packets from and to a storage node are dropped.
    SilentStorage(String),
    /// The link of a mount carries 1 Mbit/s.
    SlowLink(String),
    /// SIGSTOP of a mount, later SIGCONT.
    FrozenMount(String),
    /// A mount reaches the metadata nodes, but no storage node.
    MetadataOnly(String),
    /// A worker writes files until the cluster is full, and later removes them.
    FullCluster,
}

impl GrayFault {
    /// Name of the kind of fault.
    pub(super) fn kind(&self) -> &'static str {
        match self {
            Self::SilentLeader => "silent leader",
            Self::SilentStorage(_) => "silent storage node",
            Self::SlowLink(_) => "slow link",
            Self::FrozenMount(_) => "frozen mount",
            Self::MetadataOnly(_) => "metadata only",
            Self::FullCluster => "full cluster",
        }
    }

    /// Time after the end of the fault during which it still excuses errors.
    pub(super) fn recovery_time(&self) -> Duration {
        match self {
            Self::FullCluster => RECLAIM_TIME,
            _ => RECONNECT_TIME,
        }
    }

    fn excuses(&self, failure: &FailedCall) -> bool {
        match self {
            Self::SilentLeader | Self::SilentStorage(_) => false,
            Self::SlowLink(mount) | Self::FrozenMount(mount) | Self::MetadataOnly(mount) => {
                *mount == failure.mount && failure.errno == libc::EIO
            }
            // Most programs ignore the result of `close`, so space must be refused earlier.
            Self::FullCluster => {
                failure.errno == libc::ENOSPC
                    && matches!(
                        failure.call,
                        FileCall::Mkdir | FileCall::Create | FileCall::Write
                    )
            }
        }
    }
}

impl fmt::Display for GrayFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::SilentLeader | Self::FullCluster => write!(f, "{}", self.kind()),
            Self::SilentStorage(name)
            | Self::SlowLink(name)
            | Self::FrozenMount(name)
            | Self::MetadataOnly(name) => write!(f, "{} {name}", self.kind()),
        }
    }
}

/// The gray faults that have occurred, each with the period in which it can excuse errors.
#[derive(Default, Debug)]
pub(super) struct GrayFaultHistory(Vec<(GrayFault, Range<Ns>)>);

impl GrayFaultHistory {
    /// Records a fault that began at `start` and ends at `end`.
    pub(super) fn record(&mut self, fault: &GrayFault, start: Ns, end: Ns) {
        let recovered = end + fault.recovery_time().as_nanos() as Ns;
        self.0.push((fault.clone(), start..recovered));
    }

    /// Returns a finding for each failed call in a journal that no fault excuses.
    pub(super) fn unexcused_errors(&self, lines: &[JournalRecord]) -> Vec<String> {
        let findings = lines.iter().filter_map(|line| match line {
            JournalRecord::Failed(failure) => self.judge(failure),
            _ => None,
        });
        findings.collect()
    }

    fn judge(&self, failure: &FailedCall) -> Option<String> {
        let mut concurrent = Vec::new();
        for (fault, period) in &self.0 {
            if period.start < failure.period.end && failure.period.start < period.end {
                if fault.excuses(failure) {
                    return None;
                }
                concurrent.push(fault.to_string());
            }
        }
        Some(format!(
            "{:?} of {} failed on {} after {:.1} s: {}; faults: {concurrent:?} (at {:.3} s)",
            failure.call,
            failure.name,
            failure.mount,
            (failure.period.end - failure.period.start) as f64 / 1e9,
            io::Error::from_raw_os_error(failure.errno),
            failure.period.end as f64 / 1e9,
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Ns = 1_000_000_000;

    #[test]
    fn fault_excuses_only_its_own_mount_and_early_enospc() {
        let mut history = GrayFaultHistory::default();
        history.record(&GrayFault::SlowLink("mnt-3".into()), 0, 10 * SECOND);
        history.record(&GrayFault::SilentLeader, 100 * SECOND, 110 * SECOND);
        history.record(&GrayFault::FullCluster, 200 * SECOND, 210 * SECOND);
        for (second, mount, call, errno, is_excused) in [
            (5, "mnt-3", FileCall::Close, libc::EIO, true),
            (5, "mnt-3", FileCall::Open, libc::ESTALE, false),
            (5, "mnt-1", FileCall::Close, libc::EIO, false),
            (50, "mnt-3", FileCall::Close, libc::EIO, false),
            (105, "mnt-1", FileCall::Create, libc::EIO, false),
            (205, "mnt-1", FileCall::Write, libc::ENOSPC, true),
            (205, "mnt-1", FileCall::Close, libc::ENOSPC, false),
            (250, "mnt-1", FileCall::Write, libc::ENOSPC, false),
        ] {
            let failure = FailedCall {
                mount: mount.into(),
                call,
                name: "f".into(),
                errno,
                period: second * SECOND..(second + 1) * SECOND,
            };
            assert_eq!(history.judge(&failure).is_none(), is_excused, "{failure:?}");
        }
    }
}
