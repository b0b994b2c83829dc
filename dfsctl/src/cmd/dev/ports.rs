//! Chooses free loopback ports, once for each process of a local cluster.
//!
//! The ports are below the range that the kernel uses for outgoing connections. A port within that
//! range could be taken by any client while its process is down. Moreover, a client that keeps
//! trying to reach the dead process would eventually connect to itself (TCP simultaneous open) and
//! so block the port for good.

use std::{
    fs,
    net::{Ipv4Addr, TcpListener},
    ops::Range,
    os::{
        linux::net::SocketAddrExt,
        unix::net::{SocketAddr, UnixListener},
    },
};

use dfs_admin_views::error::CliError;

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

    /// Reserves a free port that is not in `taken`.
    ///
    /// # Errors
    /// No free port was found.
    pub(super) fn choose(taken: &[u16]) -> Result<Self, CliError> {
        let ephemeral = fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range");
        let range = range_below(&ephemeral.unwrap_or_default());
        (0..ATTEMPTS_MAX)
            .map(|_| rand::random_range(range.clone()))
            .filter(|port| !taken.contains(port))
            .find_map(Self::try_reserve)
            .ok_or_else(|| CliError::local(format!("cannot find a free port in {range:?}")))
    }

    pub(super) fn port(&self) -> u16 {
        self.port
    }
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
    use super::*;

    #[test]
    fn taken_ports_are_not_chosen() {
        let taken: Vec<u16> = (PORT_MIN..12_000).collect();
        for _ in 0..100 {
            assert!(ReservedPort::choose(&taken).expect("free port").port() >= 12_000);
        }
    }

    #[test]
    fn a_port_is_reserved_while_the_value_lives() {
        let port = ReservedPort::choose(&[]).expect("free port");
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
