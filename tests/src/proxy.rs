//! A TCP proxy that delays traffic, to simulate a long round trip on loopback.

use std::{
    io::{Read as _, Write as _},
    net::{Shutdown, SocketAddr, TcpListener, TcpStream},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
        mpsc,
    },
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result};

/// Forwards connections to another address. Dropping it closes the listener; open connections end
/// with their endpoints.
#[derive(Debug)]
pub struct DelayProxy {
    address: SocketAddr,
    shared: Arc<Shared>,
}

#[derive(Debug, Default)]
struct Shared {
    one_way_micros: AtomicU64,
    stopped: AtomicBool,
}

impl DelayProxy {
    /// Starts forwarding from `listen` to `target`, initially without delay.
    ///
    /// # Errors
    /// `listen` cannot be bound.
    pub fn start(listen: &str, target: &str) -> Result<Self> {
        let listener =
            TcpListener::bind(listen).with_context(|| format!("cannot listen on {listen}"))?;
        let proxy = Self {
            address: listener.local_addr()?,
            shared: Arc::default(),
        };
        let shared = proxy.shared.clone();
        let target = target.to_owned();
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                if shared.stopped.load(Ordering::Acquire) {
                    return;
                }
                // If the target is down, the client sees its connection closed.
                drop(connect(client, &target, &shared));
            }
        });
        Ok(proxy)
    }

    /// Sets the round-trip time that the proxy adds, for open connections too.
    pub fn set_round_trip(&self, round_trip: Duration) {
        let micros = u64::try_from(round_trip.as_micros() / 2).unwrap_or(u64::MAX);
        self.shared.one_way_micros.store(micros, Ordering::Relaxed);
    }
}

impl Drop for DelayProxy {
    fn drop(&mut self) {
        self.shared.stopped.store(true, Ordering::Release);
        // Wakes the thread that accepts connections.
        drop(TcpStream::connect(self.address));
    }
}

fn connect(client: TcpStream, target: &str, shared: &Arc<Shared>) -> std::io::Result<()> {
    let server = TcpStream::connect(target)?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    forward(client.try_clone()?, server.try_clone()?, shared.clone());
    forward(server, client, shared.clone());
    Ok(())
}

/// Copies one direction. Reading and writing use separate threads, so the delay does not limit the
/// throughput.
fn forward(mut source: TcpStream, mut sink: TcpStream, shared: Arc<Shared>) {
    let (sender, receiver) = mpsc::sync_channel::<(Instant, Vec<u8>)>(1024);
    thread::spawn(move || {
        let mut buffer = vec![0; 64 << 10];
        while let Ok(length @ 1..) = source.read(&mut buffer) {
            let delay = Duration::from_micros(shared.one_way_micros.load(Ordering::Relaxed));
            if sender
                .send((Instant::now() + delay, buffer[..length].to_vec()))
                .is_err()
            {
                return;
            }
        }
    });
    thread::spawn(move || {
        for (due, bytes) in receiver {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            if sink.write_all(&bytes).is_err() {
                break;
            }
        }
        drop(sink.shutdown(Shutdown::Both));
    });
}
