//! A virtual network in which each process has its own machine. The machines are network namespaces
//! joined by a bridge. The connections between them can be cut in one or both directions without
//! any process being notified.
//!
//! A connection is cut by changing the sender's neighbour entry for the receiver to an Ethernet
//! address that does not exist. Packets to the receiver are lost, as if the cable had been pulled,
//! while packets in the other direction still arrive. All neighbour entries are static for this
//! purpose. This needs only root and `ip`, and changes nothing outside of the namespaces.

use std::{
    fmt::Write as _,
    fs::{self, File},
    io::Write as _,
    net::Ipv4Addr,
    os::{fd::AsRawFd as _, unix::process::CommandExt as _},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::atomic::{AtomicU32, Ordering},
};

use anyhow::{Context as _, Result, ensure};

use crate::require;

/// Prefix of the names of all namespaces created by this harness. The pid of the creating process
/// follows.
const PREFIX: &str = "dfs-test-";
/// The host in the centre, which can always reach all machines.
pub const HUB: &str = "hub";
const HUB_NUMBER: u8 = 254;

/// The machines and their connections.
#[derive(Debug)]
pub struct Network {
    prefix: String,
    hosts: Vec<String>,
}

/// Direction of a cut between a machine and others.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Direction {
    /// The machine can neither send nor receive.
    Both,
    /// The machine can receive but not send.
    Outward,
    /// The machine can send but not receive.
    Inward,
}

fn address(number: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 77, 0, number)
}

fn ethernet(number: u8) -> String {
    format!("02:00:0a:4d:00:{number:02x}")
}

/// An Ethernet address that does not exist.
const UNREACHABLE_MAC: &str = "02:00:0a:4d:ff:ff";

fn ip(namespace: Option<&str>, script: &str) -> Result<()> {
    let mut command = Command::new("ip");
    if let Some(namespace) = namespace {
        command.args(["-n", namespace]);
    }
    command
        .args(["-batch", "-"])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped());
    let mut child = command.spawn().context("cannot run ip: install iproute2")?;
    child
        .stdin
        .take()
        .context("stdin is not piped")?
        .write_all(script.as_bytes())?;
    let output = child.wait_with_output()?;
    let output_text = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "ip (namespace {namespace:?}) fails: {output_text}\n{script}"
    );
    Ok(())
}

fn tc(namespace: &str, rule: &str) -> Result<()> {
    let output = Command::new("tc")
        .args(["-n", namespace])
        .args(rule.split(' '))
        .output()
        .context("cannot run tc")?;
    ensure!(
        output.status.success(),
        "tc {rule}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(())
}

impl Network {
    /// Creates a machine for each name, and the hub.
    ///
    /// # Errors
    /// The process is not root, or `ip` is missing.
    pub fn new(names: &[String]) -> Result<Self> {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        ensure!(
            names.len() < usize::from(HUB_NUMBER),
            "at most {HUB_NUMBER} machines"
        );
        require::root()?;
        require::programs(&["ip", "tc"])?;
        remove_stale_namespaces();
        let count = COUNT.fetch_add(1, Ordering::Relaxed);
        let prefix = format!("{PREFIX}{}-{count}-", std::process::id());
        let network = Self {
            prefix,
            hosts: names.to_vec(),
        };
        network.add_hub()?;
        for name in names {
            network.add_host(name)?;
        }
        for name in names.iter().map(String::as_str).chain([HUB]) {
            network.script(name, |other| network.neighbour(other, true))?;
        }
        Ok(network)
    }

    fn add_hub(&self) -> Result<()> {
        let namespace_name = self.namespace_name(HUB);
        ip(None, &format!("netns add {namespace_name}\n"))?;
        ip(
            Some(&namespace_name),
            &format!(
                "link add bridge address {mac} type bridge\nlink set bridge up\nlink set lo up\n\
                 addr add {}/24 dev bridge\n",
                address(HUB_NUMBER),
                mac = ethernet(HUB_NUMBER)
            ),
        )
    }

    fn add_host(&self, name: &str) -> Result<()> {
        let namespace_name = self.namespace_name(name);
        let number = self.number(name)?;
        ip(None, &format!("netns add {namespace_name}\n"))?;
        ip(
            Some(&self.namespace_name(HUB)),
            &format!(
                "link add port{number} type veth peer name eth0 address {} netns {namespace_name}\n\
                 link set port{number} master bridge up\n",
                ethernet(number)
            ),
        )?;
        let address = address(number);
        ip(
            Some(&namespace_name),
            &format!("addr add {address}/24 dev eth0\nlink set eth0 up\nlink set lo up\n"),
        )
    }

    fn namespace_name(&self, name: &str) -> String {
        format!("{}{name}", self.prefix)
    }

    fn number(&self, name: &str) -> Result<u8> {
        if name == HUB {
            return Ok(HUB_NUMBER);
        }
        let at = self.hosts.iter().position(|host| host == name);
        Ok(u8::try_from(
            1 + at.with_context(|| format!("no machine {name}"))?,
        )?)
    }

    /// The file through which processes enter the namespace of the machine.
    #[must_use]
    pub fn namespace(&self, name: &str) -> PathBuf {
        Path::new("/run/netns").join(self.namespace_name(name))
    }

    /// The address of a machine.
    ///
    /// # Errors
    /// There is no such machine.
    pub fn address(&self, name: &str) -> Result<Ipv4Addr> {
        Ok(address(self.number(name)?))
    }

    fn neighbour(&self, other: &str, reachable: bool) -> Result<String> {
        let number = self.number(other)?;
        let mac_address = if reachable {
            ethernet(number)
        } else {
            UNREACHABLE_MAC.to_owned()
        };
        Ok(format!("{} lladdr {mac_address}", address(number)))
    }

    /// On machine `name`, replaces the neighbour entry of each other machine with the result of
    /// `line`.
    fn script(&self, name: &str, line: impl Fn(&str) -> Result<String>) -> Result<()> {
        let device = if name == HUB { "bridge" } else { "eth0" };
        let mut script = String::new();
        for other in self
            .hosts
            .iter()
            .map(String::as_str)
            .chain([HUB])
            .filter(|other| *other != name)
        {
            writeln!(
                script,
                "neigh replace {} dev {device} nud permanent",
                line(other)?
            )?;
        }
        ip(Some(&self.namespace_name(name)), &script)
    }

    /// Drops all packets that `from` sends to the machines in `lost`. Packets to other machines and
    /// to the hub are delivered.
    pub fn send_to_all_but(&self, from: &str, lost: &[&str]) -> Result<()> {
        self.script(from, |other| self.neighbour(other, !lost.contains(&other)))
    }

    /// Limits the connection of `host` to `megabits` per second in each direction.
    ///
    /// # Errors
    /// There is no such machine, or `tc`, which comes with `ip`, is missing.
    pub fn slow_down(&self, host: &str, megabits: u32) -> Result<()> {
        for (host, device) in self.link_ends(host)? {
            let namespace_name = self.namespace_name(host);
            // A packet of several segments would not fit into the token bucket.
            ip(
                Some(&namespace_name),
                &format!("link set {device} gso_max_segs 1\n"),
            )?;
            let rule = format!(
                "qdisc replace dev {device} root tbf rate {megabits}mbit burst 64k latency 300ms"
            );
            tc(&namespace_name, &rule)?;
        }
        Ok(())
    }

    /// Lifts the limit of [`Network::slow_down`].
    ///
    /// # Errors
    /// The connection of `host` is not limited.
    pub fn restore_speed(&self, host: &str) -> Result<()> {
        for (host, device) in self.link_ends(host)? {
            let namespace_name = self.namespace_name(host);
            tc(&namespace_name, &format!("qdisc delete dev {device} root"))?;
            // The kernel's default.
            ip(
                Some(&namespace_name),
                &format!("link set {device} gso_max_segs 65535\n"),
            )?;
        }
        Ok(())
    }

    /// The machine and the device at each end of the connection between `host` and the hub.
    fn link_ends<'a>(&self, host: &'a str) -> Result<[(&'a str, String); 2]> {
        Ok([
            (host, "eth0".to_owned()),
            (HUB, format!("port{}", self.number(host)?)),
        ])
    }

    /// Moves the calling thread to the hub, with the processes that it starts from now on.
    ///
    /// # Errors
    /// The process is not root.
    pub fn enter_hub(&self) -> Result<()> {
        Ok(set_namespace(&File::open(self.namespace(HUB))?)?)
    }

    /// Lets the hub send `bytes` more to the machines, including packet headers. Its later packets
    /// are lost until [`Network::reconnect_hub`].
    ///
    /// # Errors
    /// `tc` is missing.
    pub fn cut_hub_after(&self, bytes: u64) -> Result<()> {
        // A full token bucket, which gains only one byte per second.
        let rule = format!("qdisc replace dev bridge root tbf rate 8bit burst {bytes} limit 1m");
        tc(&self.namespace_name(HUB), &rule)
    }

    /// Undoes [`Network::cut_hub_after`].
    ///
    /// # Errors
    /// That was not called.
    pub fn reconnect_hub(&self) -> Result<()> {
        tc(&self.namespace_name(HUB), "qdisc delete dev bridge root")
    }

    /// Restores all connections.
    ///
    /// # Errors
    /// As [`Network::send_to_all_but`].
    pub fn heal(&self) -> Result<()> {
        self.hosts
            .iter()
            .try_for_each(|host| self.send_to_all_but(host, &[]))
    }

    /// Cuts exactly these connections, each given as sender and receiver, and restores all others.
    ///
    /// # Errors
    /// There is no such machine.
    pub fn cut(&self, cut_links: &[(String, String)]) -> Result<()> {
        for host in &self.hosts {
            let lost: Vec<&str> = cut_links
                .iter()
                .filter(|(from, _)| from == host)
                .map(|(_, to)| to.as_str())
                .collect();
            self.send_to_all_but(host, &lost)?;
        }
        Ok(())
    }
}

/// The connections between `host` and each of `others` that a cut in this direction affects, as
/// sender and receiver.
#[must_use]
pub fn cut_links(host: &str, others: &[&str], direction: Direction) -> Vec<(String, String)> {
    let mut cut_links = Vec::new();
    for other in others.iter().filter(|other| **other != host) {
        if direction != Direction::Inward {
            cut_links.push((host.to_owned(), (*other).to_owned()));
        }
        if direction != Direction::Outward {
            cut_links.push(((*other).to_owned(), host.to_owned()));
        }
    }
    cut_links
}

/// Where the processes of a cluster run.
#[derive(Debug)]
pub enum Site {
    /// All on one loopback address that belongs to this cluster, so that clusters of concurrent
    /// tests cannot interfere and no port is taken by accident.
    Loopback(String),
    /// Each on its own machine.
    Network(Network),
}

/// Returns a loopback address that no other test uses.
#[must_use]
pub fn unique_loopback_address() -> String {
    static COUNT: AtomicU32 = AtomicU32::new(0);
    let count = COUNT.fetch_add(1, Ordering::Relaxed);
    // 4 million process ids, with a few clusters each, are spread over the 16 million addresses
    // of 127.0.0.0/8.
    let number = std::process::id().wrapping_mul(4).wrapping_add(count) % 0x00ff_0000;
    format!(
        "127.{}.{}.{}",
        1 + (number >> 16) % 254,
        (number >> 8) % 256,
        number % 256
    )
}

impl Site {
    /// A loopback address that no other cluster uses.
    #[must_use]
    pub(crate) fn new() -> Self {
        Self::Loopback(unique_loopback_address())
    }

    /// Address on which the process `name` listens on `port`.
    ///
    /// # Panics
    /// The process has no machine in this network.
    #[must_use]
    pub(crate) fn address(&self, name: &str, port: usize) -> String {
        match self {
            Self::Loopback(address) => format!("{address}:{port}"),
            Self::Network(network) => {
                let address = network
                    .address(name)
                    .expect("machines are made for all processes");
                format!("{address}:{port}")
            }
        }
    }

    /// Network namespace of the machine on which the process `name` runs.
    #[must_use]
    pub(crate) fn namespace(&self, name: &str) -> Option<PathBuf> {
        match self {
            Self::Loopback(_) => None,
            Self::Network(network) => Some(network.namespace(name)),
        }
    }
}

/// Makes `command` run on the machine of `namespace`.
///
/// # Errors
/// There is no such machine.
pub fn enter(command: &mut Command, namespace: &Path) -> Result<()> {
    let file = File::open(namespace).with_context(|| namespace.display().to_string())?;
    // SAFETY: the closure makes one system call and takes no lock.
    unsafe { command.pre_exec(move || set_namespace(&file)) };
    Ok(())
}

/// Moves the calling thread to a network namespace. It is allowed between fork and exec.
fn set_namespace(namespace: &File) -> std::io::Result<()> {
    // SAFETY: a system call on an open file descriptor, which accesses no memory.
    match unsafe { libc::setns(namespace.as_raw_fd(), libc::CLONE_NEWNET) } {
        0 => Ok(()),
        _ => Err(std::io::Error::last_os_error()),
    }
}

/// Removes machines left behind by processes that have ended.
fn remove_stale_namespaces() {
    for entry in fs::read_dir("/run/netns").into_iter().flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        let owner = name
            .strip_prefix(PREFIX)
            .and_then(|rest| rest.split('-').next()?.parse::<u32>().ok());
        if owner.is_some_and(|pid| !Path::new(&format!("/proc/{pid}")).exists()) {
            remove(&name);
        }
    }
}

fn remove(namespace_name: &str) {
    let mut command = Command::new("ip");
    command
        .args(["netns", "del", namespace_name])
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    // Errors are ignored. The next network tries again.
    let _ = command.status();
}

impl Drop for Network {
    fn drop(&mut self) {
        for host in self.hosts.iter().map(String::as_str).chain([HUB]) {
            remove(&self.namespace_name(host));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cut_links_follow_direction() {
        let cut_links = |direction| cut_links("a", &["a", "b"], direction);
        let out = ("a".to_owned(), "b".to_owned());
        let back = ("b".to_owned(), "a".to_owned());
        assert_eq!(cut_links(Direction::Outward), std::slice::from_ref(&out));
        assert_eq!(cut_links(Direction::Inward), std::slice::from_ref(&back));
        assert_eq!(cut_links(Direction::Both), [out, back]);
    }
}
