//! What an honest tenant can expect beside a hostile one: its calls succeed, its files expire on
//! time, and health does not blame it.

use dfs_admin_views::health::{HealthCheck, HealthLevel};
use dfs_types::{InodeId, SessionId};
use dfs_vfs::Error;

use super::lifecycle::ExpiryOracle;
use crate::{
    mount::is_lack_of_space,
    world::{Ns, SECOND},
};

/// The name of the honest tenant's credential, and of its directory in the root.
pub(crate) const HONEST_NAME: &str = "honest";

/// Longest time from a fault until the cluster serves everything again. An election takes up to
/// 4 s, and the new leader then waits up to 5 s for the reports of the sessions.
const FAILOVER_TIME_MAX: Ns = 10 * SECOND;
/// Time after which a mount may give up a call: its deadline, less the longest pause between two
/// attempts.
const CALL_TIME_MAX: Ns = 7 * SECOND;

/// A file that the honest tenant has written and closed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HonestFile {
    pub(crate) ino: InodeId,
    /// Its name. The next file gets the next number.
    pub(crate) number: u64,
    pub(crate) session: SessionId,
    pub(crate) closed_at: Ns,
}

/// What the tenants have done, and what has happened to the leader.
#[derive(Debug, Default)]
pub(crate) struct TenantHistory {
    /// Oldest first.
    files: Vec<HonestFile>,
    /// The hostile sessions that may write. Only these could have a log that has failed.
    hostile_writers: Vec<SessionId>,
    /// When a fault has last begun or ended.
    disturbed_at: Option<Ns>,
    has_unmounted: bool,
}

impl TenantHistory {
    pub(crate) fn record_file(&mut self, file: HonestFile) {
        self.files.push(file);
    }

    pub(crate) fn record_hostile_writer(&mut self, session: SessionId) {
        self.hostile_writers.push(session);
    }

    /// Records that a fault of the leader begins or ends. Either can cause an election.
    pub(crate) fn record_disturbance(&mut self, now: Ns) {
        self.disturbed_at = Some(now);
    }

    /// Records that the honest tenant creates no further files.
    pub(crate) fn record_unmount(&mut self) {
        self.has_unmounted = true;
    }

    pub(crate) fn has_had_fault(&self) -> bool {
        self.disturbed_at.is_some()
    }

    pub(crate) fn file_count(&self) -> usize {
        self.files.len()
    }

    pub(crate) fn newest_file(&self) -> Option<HonestFile> {
        self.files.last().copied()
    }

    /// Returns the oldest file that has not expired.
    pub(crate) fn next_to_expire(&self, expiry: &ExpiryOracle) -> Option<HonestFile> {
        let mut files = self.files.iter().copied();
        files.find(|file| !expiry.has_expired(file.ino))
    }

    /// Returns whether a change of the leader explains that a call of the honest tenant, which
    /// began at `called`, has failed `now`.
    pub(crate) fn fault_explains(&self, error: &Error, called: Ns, now: Ns) -> bool {
        let is_failing_over = self
            .disturbed_at
            .is_some_and(|at| now < at + FAILOVER_TIME_MAX);
        let has_timed_out = now - called >= CALL_TIME_MAX && !is_lack_of_space(error);
        is_failing_over && (has_timed_out || matches!(error, Error::LockGracePeriod))
    }

    /// Returns whether the honest tenant has finished, and all its files have expired.
    ///
    /// # Errors
    /// A file has been closed for more than `delay_max`. A new leader starts over, so the time
    /// before a fault does not count.
    pub(crate) fn check_expiry(
        &self,
        expiry: &ExpiryOracle,
        delay_max: Ns,
        now: Ns,
    ) -> Result<bool, String> {
        let Some(file) = self.next_to_expire(expiry) else {
            return Ok(self.has_unmounted);
        };
        let since = file.closed_at.max(self.disturbed_at.unwrap_or(0));
        if now > since + delay_max {
            let seconds = delay_max / SECOND;
            return Err(format!("{file:?} has not expired within {seconds} s"));
        }
        Ok(false)
    }

    /// Checks a failed health check. It may blame a hostile session that could have a log, but no
    /// other client. Only a fault of a server may make it an error.
    pub(crate) fn check_blame(&self, check: &HealthCheck) -> Result<(), String> {
        let is_justified = match check.object.strip_prefix("session ") {
            Some(id) => id
                .parse()
                .is_ok_and(|id| self.hostile_writers.contains(&SessionId(id))),
            None if check.object.contains(HONEST_NAME) => false,
            None => check.level != HealthLevel::Err || self.has_had_fault(),
        };
        if is_justified {
            Ok(())
        } else {
            let HealthCheck { code, message, .. } = check;
            Err(format!("health reports {code} without cause: {message}"))
        }
    }
}

#[cfg(test)]
mod tests {
    use dfs_admin_views::health::CheckCode;

    use super::*;

    fn is_justified(history: &TenantHistory, code: CheckCode, object: &str) -> bool {
        let check = HealthCheck {
            code,
            level: code.level(),
            object: object.to_owned(),
            message: String::new(),
            next_step: String::new(),
        };
        history.check_blame(&check).is_ok()
    }

    #[test]
    fn health_may_blame_only_a_hostile_writer() {
        let mut history = TenantHistory::default();
        history.record_hostile_writer(SessionId(7));
        let dropped = CheckCode::WriteBehindFailed;
        assert!(is_justified(&history, dropped, "session 7"));
        assert!(!is_justified(&history, dropped, "session 77"));
        assert!(!is_justified(&history, CheckCode::OutOfSpace, "cluster"));
        history.record_disturbance(SECOND);
        assert!(is_justified(&history, CheckCode::NoWriteQuorum, "cluster"));
        assert!(!is_justified(&history, dropped, "session 77"));
    }

    #[test]
    fn fault_explains_only_a_timeout_during_the_failover() {
        let mut history = TenantHistory::default();
        let error = Error::Aborted;
        assert!(!history.fault_explains(&error, 0, 8 * SECOND));
        history.record_disturbance(SECOND);
        assert!(history.fault_explains(&error, 0, 8 * SECOND));
        assert!(!history.fault_explains(&error, 0, 2 * SECOND));
        assert!(!history.fault_explains(&error, 10 * SECOND, 18 * SECOND));
    }
}
