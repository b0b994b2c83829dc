//! Lets an operation check whether its caller has already received an error.
//!
//! An operation keeps running after its caller was killed or timed out, because the cluster may
//! already have applied part of it. It then releases whatever it opened or locked, but must not
//! remove or truncate anything: another process may have written new data there since.

use std::{
    future::poll_fn,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::Poll,
};

tokio::task_local! {
    static CANCELLED: Arc<AtomicBool>;
}

/// Runs `work` in a scope where [`is_cancelled`] returns the value of `cancelled`.
pub fn scope<T>(
    cancelled: Arc<AtomicBool>,
    work: impl Future<Output = T>,
) -> impl Future<Output = T> {
    CANCELLED.scope(cancelled, work)
}

/// Returns whether the caller has already received an error for this operation. Always false
/// outside [`scope`].
#[must_use]
pub fn is_cancelled() -> bool {
    CANCELLED
        .try_with(|cancelled| cancelled.load(Ordering::Acquire))
        .unwrap_or(false)
}

/// Completes when [`is_cancelled`] is true. Registers no waker, so whoever sets the flag of a
/// [`scope`] must poll that scope afterwards.
pub async fn cancelled() {
    poll_fn(|_| {
        if is_cancelled() {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    })
    .await;
}

/// Propagates the current scope to `work`, which will run in another task.
pub(crate) fn inherit<T>(work: impl Future<Output = T>) -> impl Future<Output = T> {
    CANCELLED.scope(CANCELLED.try_with(Arc::clone).unwrap_or_default(), work)
}
