//! Chooses free loopback ports, once for each process of a local cluster.
//!
//! The ports are below the range that the kernel uses for outgoing connections. A port within that
//! range could be taken by any client while its process is down. Moreover, a client that keeps
//! trying to reach the dead process would eventually connect to itself (TCP simultaneous open) and
//! so block the port for good.

use std::{
    fs, io,
    net::{Ipv4Addr, TcpListener},
    ops::Range,
    os::{
        linux::net::SocketAddrExt,
        unix::net::{SocketAddr, UnixListener},
    },
};

use rand::Rng;

/// Lowest port to choose; those below are left to well-known services.
const PORT_MIN: u16 = 10_240;
/// Maximum number of random attempts. With 22,000 candidates, a few are enough even on a busy
/// machine.
const ATTEMPTS_MAX: usize = 10_000;

/// A free port, reserved against other dfsctl processes as long as this value lives.
///
/// Between the choice of a port and the moment when its process listens, another dfsctl could
/// choose the same port. To prevent this, the port is reserved with an abstract socket whose name
/// contains the port number. Like the port, the socket belongs to the network namespace; it leaves
/// no file and disappears with the process.
#[derive(Debug)]
pub(super) struct ReservedPort {
    port: u16,
    _socket: UnixListener,
}

impl ReservedPort {
    /// Reserves `port`. Returns `None` if a process listens on it or another dfsctl has reserved
    /// it.
    pub(super) fn try_reserve(port: u16) -> Option<Self> {
        let name = SocketAddr::from_abstract_name(format!("dfsctl-dev-port-{port}")).ok()?;
        let socket = UnixListener::bind_addr(&name).ok()?;
        TcpListener::bind((Ipv4Addr::LOCALHOST, port)).ok()?;
        Some(Self {
            port,
            _socket: socket,
        })
    }

    pub(super) fn port(&self) -> u16 {
        self.port
    }
}

/// Reserves `count` distinct free ports that are not in `taken`.
///
/// # Errors
/// Not enough free ports were found.
pub(super) fn choose(count: usize, taken: &[u16]) -> io::Result<Vec<ReservedPort>> {
    let range = candidates();
    let mut rng = rand::rng();
    let mut chosen = Vec::with_capacity(count);
    for _ in 0..ATTEMPTS_MAX {
        if chosen.len() == count {
            return Ok(chosen);
        }
        let port = rng.random_range(range.clone());
        if !taken.contains(&port) {
            chosen.extend(ReservedPort::try_reserve(port));
        }
    }
    Err(io::Error::new(
        io::ErrorKind::AddrInUse,
        format!("no free loopback port in {range:?}"),
    ))
}

fn candidates() -> Range<u16> {
    let text = fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").unwrap_or_default();
    range_below(&text)
}

/// The ports below the kernel's range, or all ports if that range starts too low.
fn range_below(ip_local_port_range: &str) -> Range<u16> {
    let first = ip_local_port_range
        .split_whitespace()
        .next()
        .and_then(|word| word.parse().ok())
        .unwrap_or(32_768);
    if first >= PORT_MIN + 2_000 {
        PORT_MIN..first
    } else {
        PORT_MIN..u16::MAX
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn ports_are_distinct_free_and_not_the_ones_taken() {
        let first: Vec<u16> = choose(20, &[])
            .expect("free ports")
            .iter()
            .map(ReservedPort::port)
            .collect();
        let second = choose(20, &first).expect("free ports");
        let all: BTreeSet<_> = first
            .iter()
            .copied()
            .chain(second.iter().map(ReservedPort::port))
            .collect();
        assert_eq!(all.len(), 40);
    }

    #[test]
    fn a_port_is_reserved_while_the_value_lives() {
        let port = choose(1, &[]).expect("free port").remove(0);
        let number = port.port();
        assert!(ReservedPort::try_reserve(number).is_none());
        drop(port);
        assert!(ReservedPort::try_reserve(number).is_some());
    }

    #[test]
    fn ephemeral_ports_are_avoided() {
        assert_eq!(range_below("32768\t60999\n"), PORT_MIN..32_768);
        assert_eq!(range_below("1024 65535"), PORT_MIN..u16::MAX);
        assert_eq!(range_below(""), PORT_MIN..32_768);
    }

    #[test]
    fn a_bound_port_is_not_free() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("bind");
        assert!(ReservedPort::try_reserve(listener.local_addr().expect("bound").port()).is_none());
    }
}
