//! The network and the threads of this process.
//!
//! Nodes and clients connect, listen and run blocking work through the [`current`] [`Platform`]. By
//! default, it uses TCP and the threads of the operating system. The deterministic simulation runs
//! many nodes on one thread, and [installs](install) its own platform before it starts the first
//! node. Clocks, random numbers and files are not part of the platform, because the simulation
//! intercepts them below the standard library.

mod interface;
mod native;

use std::{
    any::Any,
    future::Future,
    marker::PhantomData,
    pin::Pin,
    sync::OnceLock,
    task::{Context, Poll, ready},
};

use tokio::task::{JoinError, JoinHandle};

pub use self::interface::{
    BlockingWork, BoundSocket, ByteStream, ConnectError, ConsumerHandle, IncomingSockets, Listener,
    Platform, QueueConsumer, Socket, ThreadWork,
};
use self::native::NativePlatform;

static INSTALLED: OnceLock<&'static dyn Platform> = OnceLock::new();

/// Permanently replaces the default platform for every node in this process.
///
/// # Panics
/// Panics if a platform is already installed.
pub fn install(platform: &'static dyn Platform) {
    assert!(
        INSTALLED.set(platform).is_ok(),
        "a platform is already installed"
    );
}

/// Returns the platform of this process.
#[must_use]
pub fn current() -> &'static dyn Platform {
    INSTALLED.get().copied().unwrap_or(&NativePlatform)
}

/// Calls `work` with each of `items` through [`Platform::run_concurrently`], and returns the
/// results in the order of `items`.
///
/// # Panics
/// Panics if a call does.
pub fn map_concurrently<'a, I: Sync, T: Send>(
    items: &'a [I],
    work: impl Fn(&'a I) -> T + Sync,
) -> Vec<T> {
    if let [item] = items {
        return vec![work(item)];
    }
    let work = &work;
    let mut results: Vec<Option<T>> = items.iter().map(|_| None).collect();
    let mut calls: Vec<ThreadWork<'_>> = Vec::new();
    for (item, result) in items.iter().zip(&mut results) {
        calls.push(Box::new(move || *result = Some(work(item))));
    }
    current().run_concurrently(calls);
    results
        .into_iter()
        .map(|result| result.expect("every call has returned"))
        .collect()
}

/// Runs `work` on the blocking thread pool. It runs to completion even if the task is dropped.
pub fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> BlockingTask<T> {
    // The types are erased, so the compiler generates tokio's task machinery once instead of for
    // each caller. Two allocations cost little beside the hand-over to another thread.
    BlockingTask {
        handle: current().spawn_blocking(Box::new(move || Box::new(work()))),
        output: PhantomData,
    }
}

/// The future of a call of [`spawn_blocking`]. It fails if the work panics or the runtime shuts
/// down.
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
