//! Chooses the addresses of a new node.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs as _, UdpSocket};

use dfs_admin_views::error::CliError;
use dfs_rpc::transport::{check_advertised, with_default_port};

use crate::context::host_name;

/// Addresses reserved for documentation (RFC 5737, RFC 3849), which only a default route matches.
const DEFAULT_ROUTE_TARGETS: [&str; 2] = ["203.0.113.1:9", "[2001:db8::1]:9"];

/// Returns whether `address` means the local machine, on every machine.
pub(super) fn is_loopback(address: &str) -> bool {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let ip = host.trim_matches(['[', ']']).parse::<IpAddr>();
    host == "localhost" || ip.is_ok_and(|ip| ip.is_loopback())
}

/// The values of `listen` and `advertise` in a server's configuration.
#[derive(PartialEq, Eq, Debug)]
pub(super) struct NodeAddresses {
    pub(super) listen: SocketAddr,
    pub(super) advertise: String,
}

impl NodeAddresses {
    /// Completes the addresses that were given. Without a host, the node advertises the local
    /// address that routes to `meta_addresses`, or that of the default route if there are none.
    ///
    /// # Errors
    /// An address is malformed, or no local address is suitable.
    pub(super) fn choose(
        advertise: Option<&str>,
        listen: Option<SocketAddr>,
        default_port: u16,
        meta_addresses: &[String],
    ) -> Result<Self, CliError> {
        let port = listen.map_or(default_port, |listen| listen.port());
        let advertise = match (advertise, listen) {
            (Some(given), _) => with_default_port(given, port),
            (None, Some(listen)) if !listen.ip().is_unspecified() => listen.to_string(),
            (None, _) => SocketAddr::new(detect_ip(meta_addresses)?, port).to_string(),
        };
        check_advertised(&advertise)
            .map_err(|error| CliError::usage(format!("cannot use --advertise: {error}")))?;
        let listen = listen.unwrap_or_else(|| {
            let advertised_port = advertise
                .rsplit_once(':')
                .and_then(|(_, port)| port.parse().ok());
            let any: IpAddr = if advertise.starts_with('[') {
                Ipv6Addr::UNSPECIFIED.into()
            } else {
                Ipv4Addr::UNSPECIFIED.into()
            };
            SocketAddr::new(any, advertised_port.unwrap_or(port))
        });
        Ok(Self { listen, advertise })
    }

    /// Refuses an advertised address that other machines could not use although it is not a
    /// loopback address itself: its name resolves only to loopback addresses, or the node would
    /// listen only on one. Blocks while it resolves the name.
    pub(super) fn check_not_loopback(&self) -> Result<(), CliError> {
        let Self { listen, advertise } = self;
        if is_loopback(advertise) {
            return Ok(());
        }
        // The connection test reports a name that does not resolve.
        let resolved: Vec<SocketAddr> = advertise.to_socket_addrs().into_iter().flatten().collect();
        let (cause, hint) = match resolved.first() {
            Some(first) if resolved.iter().all(|address| address.ip().is_loopback()) => (
                format!(
                    "on this machine, the name resolves only to the loopback address {}",
                    first.ip()
                ),
                "specify an IP address with --advertise, or correct /etc/hosts; if all other machines \
                 resolve the name to this one, add --force",
            ),
            _ if listen.ip().is_loopback() => (
                format!("the node would listen only on the loopback address {listen}"),
                "omit --listen; if a proxy forwards the connections, add --force",
            ),
            _ => return Ok(()),
        };
        Err(CliError::usage(format!("cannot advertise {advertise}: {cause}")).hint(hint))
    }
}

fn detect_ip(meta_addresses: &[String]) -> Result<IpAddr, CliError> {
    let detected = if meta_addresses.is_empty() {
        let mut targets = DEFAULT_ROUTE_TARGETS.into_iter();
        targets.find_map(source_ip).or_else(host_name_ip)
    } else {
        let source = meta_addresses.iter().find_map(|target| source_ip(target));
        // Debian resolves a machine's own name to a loopback address, which others cannot use.
        if source.is_some_and(|ip| ip.is_loopback())
            && !meta_addresses.iter().any(|meta| is_loopback(meta))
        {
            return detect_ip(&[]);
        }
        source
    };
    detected.ok_or_else(|| {
        CliError::usage("cannot detect the address of this machine: there is no suitable route")
            .hint("specify --advertise HOST")
    })
}

/// Returns the source address of packets to `target`. Connecting a UDP socket sends nothing.
fn source_ip(target: &str) -> Option<IpAddr> {
    let mut targets: Vec<SocketAddr> = target.to_socket_addrs().ok()?.collect();
    // Servers listen on IPv4 by default.
    targets.sort_by_key(SocketAddr::is_ipv6);
    targets.into_iter().find_map(|target| {
        let any = if target.is_ipv4() { "0.0.0.0" } else { "::" };
        let socket = UdpSocket::bind((any, 0)).ok()?;
        socket.connect(target).ok()?;
        Some(socket.local_addr().ok()?.ip())
    })
}

/// Returns the address that the host name resolves to. This is the fallback for an isolated
/// network, which has no default route.
fn host_name_ip() -> Option<IpAddr> {
    let addresses = (host_name(), 0).to_socket_addrs().ok()?;
    addresses
        .map(|address| address.ip())
        .find(|ip| ip.is_ipv4() && !ip.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn choose(advertise: Option<&str>, listen: Option<&str>) -> Result<String, CliError> {
        let listen = listen.map(|listen| listen.parse().expect("an address"));
        let chosen = NodeAddresses::choose(advertise, listen, 4001, &["127.0.0.1:9".to_owned()])?;
        Ok(format!("{} {}", chosen.listen, chosen.advertise))
    }

    #[test]
    fn missing_parts_are_derived_from_the_given_ones() {
        for (advertise, listen, expected) in [
            (None, None, "0.0.0.0:4001 127.0.0.1:4001"),
            (Some("host"), None, "0.0.0.0:4001 host:4001"),
            (Some("host:7"), None, "0.0.0.0:7 host:7"),
            (Some("fd00::1"), None, "[::]:4001 [fd00::1]:4001"),
            (Some("[fd00::1]:7"), None, "[::]:7 [fd00::1]:7"),
            (Some("host"), Some("10.0.0.1:7"), "10.0.0.1:7 host:7"),
            (None, Some("10.0.0.1:7"), "10.0.0.1:7 10.0.0.1:7"),
            (None, Some("0.0.0.0:7"), "0.0.0.0:7 127.0.0.1:7"),
        ] {
            assert_eq!(choose(advertise, listen).as_deref(), Ok(expected));
        }
        for bad in ["", "0.0.0.0", "host:0", "host:x", "a b"] {
            assert!(choose(Some(bad), None).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn hidden_loopback_addresses_are_refused() {
        let check = |listen: &str, advertise: &str| {
            let listen = listen.parse().expect("an address");
            let advertise = advertise.to_owned();
            let addresses = NodeAddresses { listen, advertise };
            addresses
                .check_not_loopback()
                .map_err(|error| error.message)
        };
        for advertise in ["localhost:1", "127.0.0.1:1", "10.0.0.1:1"] {
            assert_eq!(check("0.0.0.0:1", advertise), Ok(()));
        }
        // Only the resolver understands this short form, so it stands for a name in /etc/hosts.
        let name = check("0.0.0.0:1", "127.257:1").expect_err("refused");
        assert!(name.ends_with("loopback address 127.0.1.1"), "{name}");
        let listen = check("127.0.0.1:1", "10.0.0.1:1").expect_err("refused");
        assert!(listen.contains("would listen only"), "{listen}");
    }
}
