//! Runs the leader's background tasks independently of each other, and logs their failures.

use std::{panic::AssertUnwindSafe, sync::Arc, time::Duration};

use dfs_proto::status::RpcError;
use dfs_types::ErrorCode;
use futures::{FutureExt, future::BoxFuture};
use tokio::{
    sync::Notify,
    task::JoinSet,
    time::{Instant, MissedTickBehavior},
};

/// Some task errors are expected around a failover. A warning is logged only if they persist for
/// this long.
const TRANSIENT_FAILURE_MAX: Duration = Duration::from_secs(10);
/// Minimum interval between two warnings of one task that keeps failing.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// One round of a task.
pub(super) type Round<'a> = BoxFuture<'a, Result<(), RpcError>>;

/// Starts a round of a task that can be woken.
type RoundFn<C> = Box<dyn Fn(&C, Trigger) -> Round<'_> + Send + Sync>;

/// Why a round runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Trigger {
    Tick,
    Wakeup,
}

/// Tasks that share a context. Dropping the set aborts them.
pub(super) struct TaskSet<C> {
    context: Arc<C>,
    tick: Duration,
    tasks: JoinSet<()>,
}

impl<C: Send + Sync + 'static> TaskSet<C> {
    pub(super) fn new(context: Arc<C>, tick: Duration) -> Self {
        Self {
            context,
            tick,
            tasks: JoinSet::new(),
        }
    }

    /// Spawns a task that runs `round` once per tick.
    pub(super) fn periodic(&mut self, name: &'static str, round: fn(&C) -> Round<'_>) {
        self.wakeable(name, Arc::default(), move |context, _| round(context));
    }

    /// Spawns a task that runs `round` once per tick, and in between whenever `wakeup` is notified.
    pub(super) fn wakeable(
        &mut self,
        name: &'static str,
        wakeup: Arc<Notify>,
        round: impl Fn(&C, Trigger) -> Round<'_> + Send + Sync + 'static,
    ) {
        self.spawn_wakeable(name, wakeup, Box::new(round));
    }

    /// Takes a box, so that the task is compiled once and not for each caller.
    fn spawn_wakeable(&mut self, name: &'static str, wakeup: Arc<Notify>, round: RoundFn<C>) {
        let context = Arc::clone(&self.context);
        let mut ticks = tokio::time::interval(self.tick);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        self.tasks.spawn(async move {
            let mut runner = RoundRunner::new(name);
            loop {
                let trigger = tokio::select! {
                    biased;
                    _ = ticks.tick() => Trigger::Tick,
                    () = wakeup.notified() => Trigger::Wakeup,
                };
                runner.run(round(&context, trigger)).await;
            }
        });
    }

    /// Spawns a task that runs `round` in a loop; `round` waits for its own trigger. After a
    /// failure the task sleeps for one tick.
    pub(super) fn continuous(&mut self, name: &'static str, round: fn(&C) -> Round<'_>) {
        let context = Arc::clone(&self.context);
        let tick = self.tick;
        self.tasks.spawn(async move {
            let mut runner = RoundRunner::new(name);
            loop {
                runner.run(round(&context)).await;
                if runner.is_failing() {
                    tokio::time::sleep(tick).await;
                }
            }
        });
    }

    /// Aborts all tasks and waits until they have stopped.
    pub(super) async fn shutdown(mut self) {
        self.tasks.shutdown().await;
    }
}

/// Adapts a synchronous round that cannot fail to the signature of a task.
pub(super) fn infallible<'a>(round: impl FnOnce() + Send + 'a) -> Round<'a> {
    Box::pin(async move {
        round();
        Ok::<(), RpcError>(())
    })
}

/// Runs the rounds of one task and logs their failures without flooding the log.
struct RoundRunner {
    task: &'static str,
    failing_since: Option<Instant>,
    last_warning: Option<Instant>,
}

impl RoundRunner {
    fn new(task: &'static str) -> Self {
        Self {
            task,
            failing_since: None,
            last_warning: None,
        }
    }

    fn is_failing(&self) -> bool {
        self.failing_since.is_some()
    }

    async fn run(&mut self, round: Round<'_>) {
        let task = self.task;
        // Every round derives its work from the replicated state again, so the next one can
        // proceed after a panic.
        let result = AssertUnwindSafe(round).catch_unwind().await;
        let now = Instant::now();
        match result {
            Ok(Ok(())) => self.failing_since = None,
            Ok(Err(error)) => self.log_error(&error, now),
            Err(_) => {
                self.failing_since.get_or_insert(now);
                if self.try_acquire_warning_slot(now) {
                    tracing::error!(
                        task,
                        "leader task panicked and will be retried; this is a bug in dfs"
                    );
                }
            }
        }
    }

    fn log_error(&mut self, error: &RpcError, now: Instant) {
        let task = self.task;
        let is_first = !self.is_failing();
        let failing_for = now - *self.failing_since.get_or_insert(now);
        let is_transient = matches!(
            error.code,
            ErrorCode::NotLeader
                | ErrorCode::Unavailable
                | ErrorCode::Indeterminate
                | ErrorCode::Overloaded
        );
        if is_transient && failing_for < TRANSIENT_FAILURE_MAX {
            if is_first {
                tracing::info!(task, %error, "leader task was interrupted and will be retried");
            }
        } else if self.try_acquire_warning_slot(now) {
            tracing::warn!(task, %error, ?failing_for, "leader task failed and will be retried");
        }
    }

    fn try_acquire_warning_slot(&mut self, now: Instant) -> bool {
        let is_due = self
            .last_warning
            .is_none_or(|last| now - last >= WARNING_INTERVAL);
        if is_due {
            self.last_warning = Some(now);
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use std::{
        io,
        sync::atomic::{AtomicU32, Ordering},
    };

    use parking_lot::Mutex;

    use super::*;

    const TICK: Duration = Duration::from_millis(5);

    #[derive(Clone, Default)]
    struct CapturedLog(Arc<Mutex<Vec<u8>>>);

    impl io::Write for CapturedLog {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    impl CapturedLog {
        /// Captures this thread's log at the default level.
        fn install(&self) -> tracing::subscriber::DefaultGuard {
            let log = self.clone();
            let subscriber = tracing_subscriber::fmt()
                .with_ansi(false)
                .with_writer(move || log.clone());
            tracing::subscriber::set_default(subscriber.finish())
        }

        fn count(&self, level: &str, task: &str) -> usize {
            let text = String::from_utf8_lossy(&self.0.lock()).into_owned();
            text.lines()
                .filter(|line| line.contains(level) && line.contains(task))
                .count()
        }
    }

    #[derive(Default)]
    struct RoundCounts {
        healthy: AtomicU32,
        failing: AtomicU32,
        panicking: AtomicU32,
    }

    async fn count(rounds: &AtomicU32, error: Option<ErrorCode>) -> Result<(), RpcError> {
        rounds.fetch_add(1, Ordering::Relaxed);
        error.map_or(Ok(()), |code| Err(RpcError::new(code, "injected")))
    }

    async fn count_and_panic(rounds: &AtomicU32) -> Result<(), RpcError> {
        count(rounds, None).await?;
        panic!("injected");
    }

    #[tokio::test]
    async fn failing_task_is_logged_and_does_not_stop_the_others() {
        let log = CapturedLog::default();
        let _guard = log.install();
        let counts = Arc::new(RoundCounts::default());
        let mut tasks = TaskSet::new(Arc::clone(&counts), TICK);
        tasks.periodic("stuck_planner", |_| Box::pin(std::future::pending()));
        tasks.periodic("failing_planner", |counts| {
            Box::pin(count(&counts.failing, Some(ErrorCode::Internal)))
        });
        tasks.continuous("panicking_planner", |counts| {
            Box::pin(count_and_panic(&counts.panicking))
        });
        tasks.periodic("healthy_planner", |counts| {
            Box::pin(count(&counts.healthy, None))
        });

        let deadline = Instant::now() + WARNING_INTERVAL / 2;
        for rounds in [&counts.healthy, &counts.failing, &counts.panicking] {
            while rounds.load(Ordering::Relaxed) < 5 {
                assert!(Instant::now() < deadline, "a task has stopped");
                tokio::time::sleep(TICK).await;
            }
        }
        tasks.shutdown().await;

        assert_eq!(Arc::strong_count(&counts), 1, "all tasks have ended");
        assert_eq!(log.count("WARN", "failing_planner"), 1);
        assert_eq!(log.count("ERROR", "panicking_planner"), 1);
        assert_eq!(log.count("", "healthy_planner"), 0);
    }

    #[test]
    fn transient_error_becomes_a_warning_if_it_persists() {
        let log = CapturedLog::default();
        let _guard = log.install();
        let mut runner = RoundRunner::new("planner");
        let error = RpcError::new(ErrorCode::Unavailable, "injected");
        let start = Instant::now();

        runner.log_error(&error, start);
        runner.log_error(&error, start + TRANSIENT_FAILURE_MAX / 2);
        assert_eq!(log.count("INFO", "planner"), 1);
        assert_eq!(log.count("WARN", "planner"), 0);
        runner.log_error(&error, start + TRANSIENT_FAILURE_MAX);
        runner.log_error(&error, start + TRANSIENT_FAILURE_MAX * 2);
        assert_eq!(log.count("WARN", "planner"), 1);
        runner.log_error(&error, start + TRANSIENT_FAILURE_MAX + WARNING_INTERVAL);
        assert_eq!(log.count("WARN", "planner"), 2);
    }
}
