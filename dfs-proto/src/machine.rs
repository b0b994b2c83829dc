//! The parts of the machine that a simulation replaces: connections, listeners, and threads for blocking work.
//!
//! Normal processes use the real ones. The deterministic simulation runs many nodes in one process and one thread, and
//! installs its own [`Machine`] before it starts the first node. Clocks, random numbers and files are not replaced
//! here, because the simulation intercepts them below the standard library.

use std::{future::Future, io, net::SocketAddr, pin::Pin, sync::OnceLock, time::Duration};

use tokio::{
    io::{AsyncRead, AsyncWrite},
    task::JoinHandle,
};

/// One end of a simulated connection.
pub trait Link: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Link for T {}

/// Incoming connections of a simulated listener.
pub type Links = Pin<Box<dyn tokio_stream::Stream<Item = io::Result<Box<dyn Link>>> + Send>>;

/// A connection that is being made.
pub type Connecting = Pin<Box<dyn Future<Output = io::Result<Box<dyn Link>>> + Send>>;

/// What a simulation controls.
pub trait Machine: Send + Sync {
    /// Connects to `address` (`host:port`).
    fn connect(&self, address: &str) -> Connecting;

    /// Listens on `address`.
    ///
    /// # Errors
    /// The address is in use.
    fn listen(&self, address: SocketAddr) -> io::Result<Links>;

    /// How long blocking work waits for the disk.
    fn disk_delay(&self) -> Duration;
}

static SIMULATED: OnceLock<&'static dyn Machine> = OnceLock::new();

/// Makes every node of this process run on `machine`, permanently.
///
/// # Panics
/// Another machine is already installed.
pub fn simulate(machine: &'static dyn Machine) {
    assert!(
        SIMULATED.set(machine).is_ok(),
        "one process is simulated on one machine"
    );
}

/// The simulated machine, if this process is a simulation.
#[must_use]
pub fn simulated() -> Option<&'static dyn Machine> {
    SIMULATED.get().copied()
}

/// Runs `work`, which may block, outside of the runtime's threads. It runs to its end even if the handle is dropped.
pub fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    match simulated() {
        None => tokio::task::spawn_blocking(work),
        Some(machine) => {
            let delay = machine.disk_delay();
            tokio::spawn(async move {
                tokio::time::sleep(delay).await;
                work()
            })
        }
    }
}
