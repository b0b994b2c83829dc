//! Polling for the async tests that run nodes in their own process.
//!
//! In each function, `what` completes the message "timed out waiting until ...".

use std::time::Duration;

use tokio::time::{sleep, timeout};

/// Only ends a test that would otherwise hang, so it allows for a heavily loaded machine.
const TIMEOUT: Duration = Duration::from_secs(120);
/// Pause between the checks of a synchronous condition.
const INTERVAL: Duration = Duration::from_millis(5);
/// Pause between the checks of an async condition, which usually sends requests.
const ASYNC_INTERVAL: Duration = Duration::from_millis(20);

/// Waits until `condition` is true.
///
/// # Panics
/// Panics after two minutes.
pub async fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    within_timeout(what, async {
        while !condition() {
            sleep(INTERVAL).await;
        }
    })
    .await;
}

/// Like [`wait_until`], for an async `condition`.
pub async fn wait_until_async(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    wait_for(what, async || condition().await.then_some(())).await;
}

/// Waits until `poll` returns a value.
///
/// # Panics
/// Panics after two minutes.
pub async fn wait_for<T>(what: &str, mut poll: impl AsyncFnMut() -> Option<T>) -> T {
    within_timeout(what, async {
        loop {
            if let Some(value) = poll().await {
                return value;
            }
            sleep(ASYNC_INTERVAL).await;
        }
    })
    .await
}

async fn within_timeout<T>(what: &str, polling: impl Future<Output = T>) -> T {
    let result = timeout(TIMEOUT, polling).await;
    result.unwrap_or_else(|_| panic!("timed out waiting until {what}"))
}
