//! Tells the work of an operation whether its program still waits for the answer.
//!
//! Work continues after its program was killed, or was told that the operation failed because it took too long: the
//! cluster may have received a part of it already. Whatever the work opens or locks is then released. But it must not
//! remove or empty anything any more, because somebody may have written that in the meantime.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

tokio::task_local! {
    static ANSWERED: Arc<AtomicBool>;
}

/// Runs `work`, in which [`is_answered`] is true once `answered` is set.
pub fn scope<T>(
    answered: Arc<AtomicBool>,
    work: impl Future<Output = T>,
) -> impl Future<Output = T> {
    ANSWERED.scope(answered, work)
}

/// Whether the program was already told that the operation failed. Outside of [`scope`], nobody gets an early answer.
#[must_use]
pub fn is_answered() -> bool {
    ANSWERED
        .try_with(|answered| answered.load(Ordering::Acquire))
        .unwrap_or(false)
}

/// Lets `work` run in another task for the same program.
pub(crate) fn inherit<T>(work: impl Future<Output = T>) -> impl Future<Output = T> {
    ANSWERED.scope(ANSWERED.try_with(Arc::clone).unwrap_or_default(), work)
}
