//! Hooks through which the simulation replaces connections, listeners and the blocking thread pool.
//!
//! The deterministic simulation runs many nodes on one thread, and installs its [`SimHooks`] before
//! it starts the first node. Clocks, random numbers and files need no hooks, because the simulation
//! intercepts them below the standard library.

use std::{
    any::Any,
    future::Future,
    io,
    marker::PhantomData,
    net::SocketAddr,
    pin::Pin,
    sync::OnceLock,
    task::{Context, Poll, ready},
    time::Duration,
};

use tokio::{
    io::{AsyncRead, AsyncWrite},
    task::{JoinError, JoinHandle},
};

/// One end of a simulated connection.
pub trait SimConnection: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> SimConnection for T {}

/// Incoming connections of a simulated listener.
pub type SimIncoming =
    Pin<Box<dyn tokio_stream::Stream<Item = io::Result<Box<dyn SimConnection>>> + Send>>;

/// A simulated connection attempt.
pub type SimConnecting = Pin<Box<dyn Future<Output = io::Result<Box<dyn SimConnection>>> + Send>>;

/// The network and disk of a simulation.
pub trait SimHooks: Send + Sync {
    /// Connects to `address` (`host:port`).
    fn connect(&self, address: &str) -> SimConnecting;

    /// Listens on `address`.
    ///
    /// # Errors
    /// Fails if the address is in use.
    fn listen(&self, address: SocketAddr) -> io::Result<SimIncoming>;

    /// The simulated latency of the next blocking operation.
    fn disk_delay(&self) -> Duration;
}

static HOOKS: OnceLock<&'static dyn SimHooks> = OnceLock::new();

/// Permanently installs `hooks` for every node in this process.
///
/// # Panics
/// Panics if hooks are already installed.
pub fn install(hooks: &'static dyn SimHooks) {
    assert!(
        HOOKS.set(hooks).is_ok(),
        "simulation hooks are already installed"
    );
}

/// Returns the installed hooks if this process is a simulation.
#[must_use]
pub fn installed() -> Option<&'static dyn SimHooks> {
    HOOKS.get().copied()
}

/// Calls `work` with each of `items` at the same time, each on a thread of its own, and blocks until all
/// calls have returned. A simulation makes them in turn.
///
/// # Panics
/// Panics if a call does.
pub fn map_concurrently<'a, I: Sync, T: Send>(
    items: &'a [I],
    work: impl Fn(&'a I) -> T + Sync,
) -> Vec<T> {
    if items.len() == 1 || installed().is_some() {
        return items.iter().map(work).collect();
    }
    std::thread::scope(|scope| {
        let threads: Vec<_> = items
            .iter()
            .map(|item| scope.spawn(|| work(item)))
            .collect();
        let results = threads.into_iter().map(|thread| thread.join());
        results
            .map(|result| result.unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
            .collect()
    })
}

/// Runs `work` on the blocking thread pool. It runs to completion even if the task is dropped.
pub fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> BlockingTask<T> {
    BlockingTask {
        handle: spawn_erased(Box::new(move || Box::new(work()))),
        output: PhantomData,
    }
}

/// Not generic, because the compiler generates tokio's whole task machinery for each type that is
/// spawned. Two allocations cost little beside the hand-over to another thread.
fn spawn_erased(
    work: Box<dyn FnOnce() -> Box<dyn Any + Send> + Send>,
) -> JoinHandle<Box<dyn Any + Send>> {
    match installed() {
        None => tokio::task::spawn_blocking(work),
        Some(hooks) => {
            let delay = hooks.disk_delay();
            tokio::spawn(async move {
                tokio::time::sleep(delay).await;
                work()
            })
        }
    }
}

/// The future of a call of [`spawn_blocking`]. It fails if the work panics or the runtime shuts down.
#[derive(Debug)]
pub struct BlockingTask<T> {
    handle: JoinHandle<Box<dyn Any + Send>>,
    output: PhantomData<fn() -> T>,
}

impl<T: 'static> Future for BlockingTask<T> {
    type Output = Result<T, JoinError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let output = ready!(Pin::new(&mut self.handle).poll(context))?;
        Poll::Ready(Ok(*output.downcast().expect("the work returns a T")))
    }
}
