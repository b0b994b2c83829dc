//! The audit log: log lines with the target `audit` for administrative actions and denials.

use std::{fmt, net::IpAddr, sync::LazyLock};

use dfs_proto::status::RpcError;
use dfs_types::CredentialId;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::Caller;
use crate::log_limiter::LogLimiter;

/// Denials of one source that are logged in ten seconds.
const DENIALS_PER_WINDOW: u32 = 20;

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum DenialSource {
    Credential(CredentialId),
    Address(Option<IpAddr>),
}

/// Logs an administrative action that has succeeded, such as `revoked credential 3f2a9c1e07b4`.
pub fn action(caller: &dyn fmt::Display, action: &dyn fmt::Display) {
    tracing::info!(target: "audit", %caller, "{action}");
}

/// Logs that a request of an authenticated caller was denied.
pub fn denial(caller: &Caller, method: &str, error: &RpcError) {
    if let Some(suppressed) = admit(DenialSource::Credential(caller.credential().id)) {
        let reason = error.message.escape_debug();
        tracing::info!(target: "audit", %caller, method, suppressed, "denied: {reason}");
    }
}

/// Logs that a request without a valid certificate or token was denied.
pub fn anonymous_denial(address: Option<IpAddr>, method: &str, error: &RpcError) {
    if let Some(suppressed) = admit(DenialSource::Address(address)) {
        let from = address.map(tracing::field::display);
        let reason = error.message.escape_debug();
        tracing::info!(target: "audit", from, method, suppressed, "denied: {reason}");
    }
}

/// Returns `None` if this denial must not be logged, and otherwise the number of omitted ones.
fn admit(source: DenialSource) -> Option<u64> {
    static LIMITER: LazyLock<Mutex<LogLimiter<DenialSource>>> =
        LazyLock::new(|| Mutex::new(LogLimiter::new(DENIALS_PER_WINDOW)));
    LIMITER.lock().admit(&source, Instant::now())
}
