//! Starts a future on the calling thread, and moves it to the runtime only when it is woken.
//!
//! Spawning a task from a request thread wakes the runtime's thread. A request that is answered
//! from memory does not need that thread at all. A request that sends an RPC has nothing to do
//! until the response arrives. The runtime's thread receives that response, so spawning the task at
//! that point costs no extra wake-up.

use std::{
    mem,
    pin::Pin,
    sync::Arc,
    task::{Context, Wake, Waker},
};

use parking_lot::Mutex;
use tokio::runtime::Handle;

type BoxFuture = Pin<Box<dyn Future<Output = ()> + Send>>;

enum TaskState {
    /// The first poll is in progress.
    Polling,
    /// The first poll returned `Pending`.
    Parked(BoxFuture),
    /// The future was woken, and is or will be spawned.
    Woken,
}

struct LazyTask {
    runtime: Handle,
    state: Mutex<TaskState>,
}

impl Wake for LazyTask {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        let previous = mem::replace(&mut *self.state.lock(), TaskState::Woken);
        if let TaskState::Parked(future) = previous {
            self.runtime.spawn(future);
        }
    }
}

/// Polls `future` once, in the context of `runtime`, where it continues if it is pending.
pub(super) fn start(runtime: &Handle, mut future: BoxFuture) {
    let _context = runtime.enter();
    let task = Arc::new(LazyTask {
        runtime: runtime.clone(),
        state: Mutex::new(TaskState::Polling),
    });
    let waker = Waker::from(Arc::clone(&task));
    let poll = future.as_mut().poll(&mut Context::from_waker(&waker));
    if poll.is_ready() {
        return;
    }
    let mut state = task.state.lock();
    if matches!(*state, TaskState::Polling) {
        *state = TaskState::Parked(future);
    } else {
        drop(state);
        runtime.spawn(future);
    }
}

#[cfg(test)]
mod tests {
    use std::{future::poll_fn, task::Poll};

    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn pending_future_is_spawned_only_when_woken() {
        let runtime = Handle::current();
        let (wake, woken) = oneshot::channel();
        let (finish, finished) = oneshot::channel();
        let future = async {
            let value: u32 = woken.await.expect("sent");
            finish.send(value).expect("awaited");
        };
        start(&runtime, Box::pin(future));
        assert_eq!(runtime.metrics().num_alive_tasks(), 0);
        wake.send(7).expect("the future is parked");
        assert_eq!(finished.await, Ok(7));
    }

    #[tokio::test]
    async fn wake_during_first_poll_is_not_lost() {
        let (finish, finished) = oneshot::channel();
        let mut polls = 0;
        let future = async move {
            poll_fn(|context| {
                polls += 1;
                context.waker().wake_by_ref();
                if polls == 1 {
                    Poll::Pending
                } else {
                    Poll::Ready(())
                }
            })
            .await;
            finish.send(()).expect("awaited");
        };
        start(&Handle::current(), Box::pin(future));
        assert_eq!(finished.await, Ok(()));
    }
}
