//! Streams the results of a long scan over an immutable copy of the state.
//!
//! A scan runs on the blocking pool in steps that produce one response each. It occupies no thread
//! while it waits for the client, and ends after the current step if the client disconnects.

use std::{ops::ControlFlow, time::Duration};

use dfs_proto::status::RpcError;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::ResponseStream;
use crate::leader::{LeaderError, scan_budget::ScanBudget};

/// Maximum duration of a step, and thus the interval of progress responses.
const STEP_TIME_MAX: Duration = Duration::from_millis(500);
/// A scan is aborted if the client reads nothing for this long, because the metadata store cannot
/// reuse disk pages while a copy of the state refers to them.
const STALL_MAX: Duration = Duration::from_secs(600);

/// Calls `step` repeatedly and streams its results. `step` must return when its budget is
/// exhausted, and returns the last response as `Break`. The stream of an aborted scan lacks that
/// response.
pub(super) fn spawn<T, F>(mut step: F) -> ResponseStream<T>
where
    T: Send + 'static,
    F: FnMut(ScanBudget) -> ControlFlow<T, T> + Send + 'static,
{
    let (responses, stream) = mpsc::channel(1);
    tokio::spawn(async move {
        while !responses.is_closed() {
            let stepped = dfs_rpc::platform::spawn_blocking(move || {
                let flow = step(ScanBudget::new(STEP_TIME_MAX));
                (step, flow)
            });
            let (response, next) = match stepped.await {
                Ok((next, ControlFlow::Continue(response))) => (Ok(response), Some(next)),
                Ok((_, ControlFlow::Break(response))) => (Ok(response), None),
                Err(source) => {
                    let error = RpcError::from(LeaderError::ScanFailed { source });
                    (Err(error.into()), None)
                }
            };
            if let Err(error) = responses.send_timeout(response, STALL_MAX).await {
                tracing::debug!(%error, "scan aborted");
                return;
            }
            let Some(next) = next else {
                return;
            };
            step = next;
        }
    });
    Box::pin(ReceiverStream::new(stream))
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;
    use tokio_stream::StreamExt;

    use super::*;

    #[tokio::test]
    async fn endless_scan_stops_when_the_stream_is_dropped() {
        let (alive, dropped) = oneshot::channel::<()>();
        let mut stream = spawn(move |_| ControlFlow::Continue(alive.is_closed()));
        for _ in 0..3 {
            assert!(matches!(stream.next().await, Some(Ok(false))));
        }
        drop(stream);
        let dropped = tokio::time::timeout(Duration::from_secs(60), dropped).await;
        assert!(matches!(dropped, Ok(Err(_))), "the scan is still running");
    }
}
