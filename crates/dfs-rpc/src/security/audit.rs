//! The audit log: log lines with the target `audit` for administrative actions and denials.

use std::{fmt, net::IpAddr, num::NonZeroUsize, sync::LazyLock, time::Duration};

use dfs_proto::status::RpcError;
use dfs_types::CredentialId;
use lru::LruCache;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::Caller;

/// At most this many denials of one source are logged per [`WINDOW`], so that a hostile peer can
/// neither fill the disk nor hide the denials of others.
const DENIALS_PER_WINDOW: u64 = 20;
const WINDOW: Duration = Duration::from_secs(10);
const SOURCES_MAX: NonZeroUsize = NonZeroUsize::new(1024).expect("not zero");

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum DenialSource {
    Credential(CredentialId),
    Address(Option<IpAddr>),
}

struct DenialWindow {
    started: Instant,
    logged: u64,
    /// Denials that were not logged since the last one that was.
    suppressed: u64,
}

/// Logs an administrative action that has succeeded, such as `revoked credential 3f2a9c1e07b4`.
pub fn action(caller: &dyn fmt::Display, action: &dyn fmt::Display) {
    tracing::info!(target: "audit", %caller, "{action}");
}

/// Logs that a request of an authenticated caller was denied.
pub fn denial(caller: &Caller, method: &str, error: &RpcError) {
    if let Some(suppressed) = admit(
        DenialSource::Credential(caller.credential().id),
        Instant::now(),
    ) {
        let reason = error.message.escape_debug();
        tracing::info!(target: "audit", %caller, method, suppressed, "denied: {reason}");
    }
}

/// Logs that a request without a valid certificate or token was denied.
pub fn anonymous_denial(address: Option<IpAddr>, method: &str, error: &RpcError) {
    if let Some(suppressed) = admit(DenialSource::Address(address), Instant::now()) {
        let from = address.map(tracing::field::display);
        let reason = error.message.escape_debug();
        tracing::info!(target: "audit", from, method, suppressed, "denied: {reason}");
    }
}

/// Returns `None` if this denial must not be logged, and otherwise the number of omitted ones.
fn admit(source: DenialSource, now: Instant) -> Option<u64> {
    static WINDOWS: LazyLock<Mutex<LruCache<DenialSource, DenialWindow>>> =
        LazyLock::new(|| Mutex::new(LruCache::new(SOURCES_MAX)));
    let mut windows = WINDOWS.lock();
    let window = windows.get_or_insert_mut(source, || DenialWindow {
        started: now,
        logged: 0,
        suppressed: 0,
    });
    if now.duration_since(window.started) >= WINDOW {
        window.started = now;
        window.logged = 0;
    }
    if window.logged == DENIALS_PER_WINDOW {
        window.suppressed += 1;
        return None;
    }
    window.logged += 1;
    Some(std::mem::take(&mut window.suppressed))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flood_is_counted_and_does_not_hide_other_sources() {
        let now = Instant::now();
        let flooder = DenialSource::Credential(CredentialId([0xf1; 16]));
        let logged = (0..100).filter_map(|_| admit(flooder, now)).count();
        assert_eq!(logged as u64, DENIALS_PER_WINDOW);
        let other = DenialSource::Credential(CredentialId([0xf2; 16]));
        assert_eq!(admit(other, now), Some(0));
        assert_eq!(admit(flooder, now + WINDOW), Some(100 - DENIALS_PER_WINDOW));
    }
}
