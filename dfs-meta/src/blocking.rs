//! Work that may wait for the disk, such as reading many records of the metadata store.

pub(crate) use dfs_redb::allow_blocking;
use parking_lot::{Mutex, MutexGuard};

/// A mutex that may be held while reading the metadata store. Waiting for it does not delay the
/// other tasks of the runtime.
#[derive(Debug, Default)]
pub(crate) struct PlannerMutex<T>(Mutex<T>);

impl<T> PlannerMutex<T> {
    pub(crate) fn new(value: T) -> Self {
        Self(Mutex::new(value))
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, T> {
        self.0
            .try_lock()
            .unwrap_or_else(|| allow_blocking(|| self.0.lock()))
    }
}

#[cfg(test)]
mod tests {
    use std::{
        sync::{Arc, mpsc},
        time::Duration,
    };

    use dfs_process::runtime::{self, SingleWorkerScheduler};

    use super::*;

    #[test]
    fn waiting_for_a_planner_mutex_does_not_stall_the_only_worker() {
        let runtime = runtime::builder(1, SingleWorkerScheduler::MultiThread)
            .build()
            .expect("builds");
        let mutex = Arc::new(PlannerMutex::new(0));
        let guard = mutex.lock();
        let (sender, receiver) = mpsc::channel();
        let waiter = runtime.spawn({
            let mutex = Arc::clone(&mutex);
            async move {
                tokio::spawn(async move { sender.send(()).expect("the test is waiting") });
                *mutex.lock() += 1;
            }
        });
        let other_task = receiver.recv_timeout(Duration::from_secs(30));
        drop(guard);
        runtime.block_on(waiter).expect("does not panic");
        assert_eq!(other_task, Ok(()));
        assert_eq!(*mutex.lock(), 1);
    }
}
