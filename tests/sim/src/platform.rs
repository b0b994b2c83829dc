//! The platform of the simulated processes: the simulated network, and no threads.

use std::{any::Any, io, net::SocketAddr, sync::Arc, time::Duration};

use dfs_rpc::platform::{
    self, BlockingWork, BoundSocket, ConnectError, ConsumerHandle, Listener, Platform,
    QueueConsumer, Socket, ThreadWork,
};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::task::JoinHandle;

use crate::{net, world::World};

/// Forwards all requests to the world that controls the calling thread.
#[derive(Debug)]
pub(crate) struct SimulatedPlatform;

impl Platform for SimulatedPlatform {
    fn connect<'a>(
        &self,
        address: &'a str,
        _timeout: Duration,
    ) -> BoxFuture<'a, Result<Socket, ConnectError>> {
        Box::pin(async move { Ok(net::connect(address).await?) })
    }

    fn bind(&self, address: SocketAddr) -> io::Result<Box<dyn BoundSocket>> {
        Ok(Box::new(BoundAddress(address)))
    }

    /// Runs `work` in an ordinary task, after the simulated latency of the disk.
    fn spawn_blocking(&self, work: BlockingWork) -> JoinHandle<Box<dyn Any + Send>> {
        let delay = World::with(World::disk_delay).unwrap_or_default();
        tokio::spawn(async move {
            tokio::time::sleep(delay).await;
            work()
        })
    }

    /// Runs `work` at once. No system call hangs on a simulated disk.
    fn spawn_thread(&self, work: ThreadWork<'static>) {
        work();
    }

    fn run_concurrently(&self, work: Vec<ThreadWork<'_>>) {
        for work in work {
            work();
        }
    }

    fn start_consumer(
        &self,
        _name: &str,
        consumer: Box<dyn QueueConsumer>,
    ) -> io::Result<Box<dyn ConsumerHandle>> {
        Ok(Box::new(PolledConsumer(Arc::new(Mutex::new(consumer)))))
    }
}

/// The simulated network learns of an address only when a process listens on it.
struct BoundAddress(SocketAddr);

impl BoundSocket for BoundAddress {
    fn listen(self: Box<Self>) -> io::Result<Box<dyn Listener>> {
        net::listen(self.0)
    }
}

/// A consumer that gets one blocking task for each item in its queue.
struct PolledConsumer(Arc<Mutex<Box<dyn QueueConsumer>>>);

impl ConsumerHandle for PolledConsumer {
    fn notify(&self) {
        let consumer = self.0.clone();
        drop(platform::spawn_blocking(move || consumer.lock().poll()));
    }
}
