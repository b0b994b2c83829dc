//! The platform of the real programs: TCP, and the threads of the operating system.

use std::{any::Any, io, net::SocketAddr, thread, time::Duration};

use dfs_types::error::is_resource_exhausted;
use futures::{future::BoxFuture, stream};
use hyper_util::client::legacy::connect::HttpConnector;
use socket2::SockRef;
use tokio::{
    net::{TcpListener, TcpSocket},
    task::JoinHandle,
    time::Instant,
};
use tokio_stream::{StreamExt as _, wrappers::TcpListenerStream};
use tower_service::Service as _;

use super::interface::{
    BlockingWork, BoundSocket, ConnectError, ConsumerHandle, IncomingSockets, Listener, Platform,
    QueueConsumer, Socket, ThreadWork,
};

/// `TCP_NOTSENT_LOWAT`: unsent bytes that the kernel buffers per connection. With a buffer of
/// megabytes, a slow link would appear stalled while it drains, and pings and small requests would
/// queue behind it.
const UNSENT_BYTES_MAX: u32 = 128 << 10;

/// Delay after an accept fails for lack of descriptors or memory. The connection stays in the
/// backlog, so an immediate retry would busy-loop.
const ACCEPT_PAUSE: Duration = Duration::from_millis(200);
/// Minimum interval between warnings about such failures.
const ACCEPT_WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The listen backlog. After a failover, all clients connect to the new leader at once, and one
/// whose connection does not fit into the backlog loses a second.
const BACKLOG: u32 = 1024;

pub(super) struct NativePlatform;

impl Platform for NativePlatform {
    fn connect<'a>(
        &self,
        address: &'a str,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Socket, ConnectError>> {
        Box::pin(connect_tcp(address, timeout))
    }

    fn bind(&self, address: SocketAddr) -> io::Result<Box<dyn BoundSocket>> {
        let socket = if address.is_ipv4() {
            TcpSocket::new_v4()?
        } else {
            TcpSocket::new_v6()?
        };
        // As in `TcpListener::bind`: connections of an earlier process in TIME_WAIT must not block
        // the address.
        socket.set_reuseaddr(true)?;
        socket.bind(address)?;
        Ok(Box::new(socket))
    }

    fn spawn_blocking(&self, work: BlockingWork) -> JoinHandle<Box<dyn Any + Send>> {
        tokio::task::spawn_blocking(work)
    }

    fn spawn_thread(&self, work: ThreadWork<'static>) {
        thread::spawn(work);
    }

    fn run_concurrently(&self, work: Vec<ThreadWork<'_>>) {
        thread::scope(|scope| {
            let threads: Vec<_> = work.into_iter().map(|work| scope.spawn(work)).collect();
            for thread in threads {
                if let Err(panic) = thread.join() {
                    std::panic::resume_unwind(panic);
                }
            }
        });
    }

    fn start_consumer(
        &self,
        name: &str,
        consumer: Box<dyn QueueConsumer>,
    ) -> io::Result<Box<dyn ConsumerHandle>> {
        let thread = thread::Builder::new()
            .name(name.to_owned())
            .spawn(move || consumer.run())?;
        Ok(Box::new(ConsumerThread(Some(thread))))
    }
}

async fn connect_tcp(address: &str, timeout: Duration) -> Result<Socket, ConnectError> {
    let uri: http::Uri = format!("http://{address}").parse()?;
    let mut connector = HttpConnector::new();
    connector.set_nodelay(true);
    // Divided among the addresses of the host name.
    connector.set_connect_timeout(Some(timeout));
    let stream = connector.call(uri).await?.into_inner();
    SockRef::from(&stream).set_tcp_notsent_lowat(UNSENT_BYTES_MAX)?;
    Ok(Box::new(stream))
}

impl BoundSocket for TcpSocket {
    fn listen(self: Box<Self>) -> io::Result<Box<dyn Listener>> {
        TcpSocket::listen(*self, BACKLOG).map(Into::into)
    }
}

impl From<TcpListener> for Box<dyn Listener> {
    fn from(listener: TcpListener) -> Self {
        Box::new(listener)
    }
}

impl Listener for TcpListener {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        TcpListener::local_addr(self)
    }

    fn into_sockets(self: Box<Self>) -> IncomingSockets {
        let streams = Box::pin(throttle_on_exhaustion(TcpListenerStream::new(*self)));
        let streams = stream::unfold(streams, |mut streams| async move {
            // The server may have evicted a connection to make room for the previous one. The
            // evicted connection releases its descriptor only when its task runs.
            tokio::task::yield_now().await;
            let accepted = streams.next().await?;
            Some((accepted, streams))
        });
        Box::pin(streams.map(|stream| {
            let stream = stream?;
            // tonic only sets `TCP_NODELAY` on its own listeners.
            stream.set_nodelay(true)?;
            let peer = stream.peer_addr()?;
            Ok((Box::new(stream) as Socket, Some(peer)))
        }))
    }
}

/// Pauses after each accept that fails because of a resource limit.
fn throttle_on_exhaustion<T>(
    accepted: impl tokio_stream::Stream<Item = io::Result<T>>,
) -> impl tokio_stream::Stream<Item = io::Result<T>> {
    let mut last_warning = None::<Instant>;
    accepted.then(move |accepted| {
        let exhaustion_error = accepted
            .as_ref()
            .err()
            .filter(|error| is_resource_exhausted(error));
        if let Some(error) = exhaustion_error
            && last_warning.is_none_or(|at| at.elapsed() >= ACCEPT_WARNING_INTERVAL)
        {
            tracing::warn!(
                %error,
                "cannot accept connections; raise the open file limit (LimitNOFILE= in systemd)"
            );
            last_warning = Some(Instant::now());
        }
        let pause = exhaustion_error.map(|_| tokio::time::sleep(ACCEPT_PAUSE));
        async move {
            if let Some(pause) = pause {
                pause.await;
            }
            accepted
        }
    })
}

/// The thread of a [`QueueConsumer`], which is joined on drop.
struct ConsumerThread(Option<thread::JoinHandle<()>>);

impl ConsumerHandle for ConsumerThread {
    /// The thread blocks on its queue, so the queue has already woken it.
    fn notify(&self) {}
}

impl Drop for ConsumerThread {
    fn drop(&mut self) {
        if let Some(handle) = self.0.take() {
            let thread = handle.thread().clone();
            if handle.join().is_err() {
                tracing::error!(thread = thread.name(), "a worker thread panicked");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Waker};

    use tokio_stream::Stream as _;

    use super::*;

    #[tokio::test]
    async fn accept_pauses_when_out_of_descriptors() {
        let fails = |errno| Err(io::Error::from_raw_os_error(errno));
        let accepted = [fails(libc::ECONNABORTED), fails(libc::EMFILE), Ok(7)];
        let mut accepted = Box::pin(throttle_on_exhaustion(tokio_stream::iter(accepted)));
        let mut next = || {
            accepted
                .as_mut()
                .poll_next(&mut Context::from_waker(Waker::noop()))
        };
        assert!(next().is_ready(), "only that connection failed");
        assert!(next().is_pending(), "the next attempt would fail too");
        accepted
            .next()
            .await
            .expect("accept is retried")
            .expect_err("accept fails");
        assert_eq!(
            accepted
                .next()
                .await
                .expect("accept is retried")
                .expect("accepted"),
            7
        );
    }
}
