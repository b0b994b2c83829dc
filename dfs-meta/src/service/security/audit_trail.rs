//! Records administrative actions in the audit log and in the replicated event log.

use std::{fmt::Display, time::Duration};

use dfs_fsm::{Command, EventKind};
use dfs_rpc::security::audit;
use dfs_types::ErrorCode;

use crate::service::MetaService;

/// Maximum delay that recording adds to a response.
const RECORD_TIMEOUT: Duration = Duration::from_secs(2);

/// Records that `caller` has done `action`, such as `revoked token 3f2a9c1e07b4`.
///
/// The event is proposed directly, because queued events can be dropped or lost in a failover. A
/// failure is only logged, since the action has taken effect.
pub(crate) async fn record(service: &MetaService, caller: impl Display, action: impl Display) {
    audit::action(&caller, &action);
    let events = [EventKind::Audit {
        caller: caller.to_string(),
        action: action.to_string(),
    }];
    let recording = service
        .controller
        .apply(Command::RecordEvents(events.iter().collect()));
    let result = tokio::time::timeout(RECORD_TIMEOUT, recording).await;
    if let Err(error) = result.unwrap_or_else(|_| Err(ErrorCode::TimedOut.into())) {
        tracing::info!(%error, "cannot record an administrative action in the event log");
    }
}
