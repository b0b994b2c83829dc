//! The simulated network. Connections deliver bytes in order and with a delay, except across a
//! partition.
//!
//! A partition holds data back, like TCP, which retransmits lost packets. When the partition heals,
//! the data arrives, possibly long after the sender has timed out and retried the request
//! elsewhere. Requests can therefore arrive late, twice, or reordered. A reset connection loses all
//! data in flight, possibly including the response to a request that has already taken effect.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    io,
    net::{IpAddr, SocketAddr},
    pin::Pin,
    task::{Context, Poll, Waker},
};

use bytes::{Buf as _, Bytes, BytesMut};
use dfs_rpc::platform::{self, IncomingSockets, Listener};
use dfs_test_model::rng::Rng;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    sync::mpsc,
};
use tokio_stream::{StreamExt as _, wrappers::UnboundedReceiverStream};

use crate::world::{MS, NodeIndex, Ns, World};

/// Maximum number of bytes in flight in one direction.
const WINDOW_BYTES: usize = 1 << 20;
/// Interval and maximum number of connection attempts while the network is cut.
const CONNECT_RETRY: std::time::Duration = std::time::Duration::from_millis(500);
const CONNECT_TRIES: u32 = 20;
/// Time for one byte on a throttled link, which has 1 Mbit/s in each direction.
const THROTTLED_BYTE_NS: Ns = 8_000;

#[derive(Debug)]
enum Segment {
    Bytes(BytesMut),
    End,
}

/// One end of a connection.
#[derive(Debug, Default)]
struct End {
    node: NodeIndex,
    /// Data from the other end that has not been delivered yet: time of arrival, time of sending,
    /// content.
    in_flight: VecDeque<(Ns, Ns, Segment)>,
    in_flight_bytes: usize,
    arrived: VecDeque<Bytes>,
    ended: bool,
    broken: bool,
    /// Whether the owning process has closed this end.
    closed: bool,
    /// Whether the machine lost power, so that it neither receives nor sends anything.
    powered_off: bool,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

type Acceptor = mpsc::UnboundedSender<platform::Socket>;

/// All connections.
#[derive(Debug)]
pub(crate) struct Net {
    rng: Rng,
    next_link_id: u64,
    links: BTreeMap<u64, [End; 2]>,
    listeners: BTreeMap<SocketAddr, (NodeIndex, Acceptor)>,
    hosts: BTreeMap<IpAddr, NodeIndex>,
    /// Partitioned links, as (sender, receiver).
    cut: BTreeSet<(NodeIndex, NodeIndex)>,
    /// Machines without power, whose peers are not notified.
    powered_off_nodes: BTreeSet<NodeIndex>,
    /// Typical delay of each slow link, by (sender, receiver).
    slow_links: BTreeMap<(NodeIndex, NodeIndex), Ns>,
    /// Machines whose link has little bandwidth.
    throttled_nodes: BTreeSet<NodeIndex>,
    pub(crate) typical_ns: Ns,
}

impl Net {
    pub(crate) fn new(rng: Rng) -> Self {
        Self {
            rng,
            next_link_id: 0,
            links: BTreeMap::new(),
            listeners: BTreeMap::new(),
            hosts: BTreeMap::new(),
            cut: BTreeSet::new(),
            powered_off_nodes: BTreeSet::new(),
            slow_links: BTreeMap::new(),
            throttled_nodes: BTreeSet::new(),
            typical_ns: MS / 2,
        }
    }

    pub(crate) fn add_host(&mut self, address: IpAddr, node: NodeIndex) {
        self.hosts.insert(address, node);
    }

    fn is_cut(&self, from: NodeIndex, to: NodeIndex) -> bool {
        self.cut.contains(&(from, to))
    }

    /// Cuts the network from one machine to another, in this direction only.
    pub(crate) fn cut(&mut self, from: NodeIndex, to: NodeIndex) {
        if from != to {
            self.cut.insert((from, to));
        }
    }

    pub(crate) fn slow_down(&mut self, from: NodeIndex, to: NodeIndex, typical_ns: Ns) {
        self.slow_links.insert((from, to), typical_ns);
    }

    /// Limits the link of a machine to 1 Mbit/s.
    pub(crate) fn throttle(&mut self, node: NodeIndex) {
        self.throttled_nodes.insert(node);
    }

    /// Restores the bandwidth of a machine, also for the data that is already queued.
    fn unthrottle(&mut self, world: &World, node: NodeIndex) {
        if !self.throttled_nodes.remove(&node) {
            return;
        }
        let links = self.links.values_mut();
        let links = links.filter(|ends| ends.iter().any(|end| end.node == node));
        for (arrival, ..) in links.flatten().flat_map(|end| &mut end.in_flight) {
            *arrival = world.now().min(*arrival);
        }
    }

    /// Returns the time that `bytes` occupy a throttled link on their way to one end of a
    /// connection. As with TCP, the busy connections share the link, so a small request overtakes
    /// an upload.
    fn transmission_time(&self, link: u64, to: usize, bytes: usize) -> Ns {
        let Some(ends) = self.links.get(&link) else {
            return 0;
        };
        let source = ends[1 - to].node;
        let target = ends[to].node;
        let is_outward = self.throttled_nodes.contains(&source);
        if !is_outward && !self.throttled_nodes.contains(&target) {
            return 0;
        }
        let others = self.links.iter().filter(|(other, _)| **other != link);
        let busy = others
            .flat_map(|(_, [first, second])| [(first, second), (second, first)])
            .filter(|(sender, receiver)| {
                if is_outward {
                    sender.node == source && !receiver.closed
                } else {
                    receiver.node == target && !receiver.closed
                }
            })
            .filter(|(_, receiver)| receiver.in_flight_bytes > 0);
        (busy.count() as u64 + 1) * bytes as u64 * THROTTLED_BYTE_NS
    }

    /// Ends all cuts and delays.
    pub(crate) fn heal(&mut self, world: &World) {
        for node in self.throttled_nodes.clone() {
            self.unthrottle(world, node);
        }
        self.cut.clear();
        self.slow_links.clear();
        for link in self.links.keys().copied().collect::<Vec<_>>() {
            self.resume(world, link);
        }
    }

    /// Ends the cuts and delays of one machine.
    pub(crate) fn heal_node(&mut self, world: &World, node: NodeIndex) {
        self.unthrottle(world, node);
        self.cut.retain(|(from, to)| *from != node && *to != node);
        self.slow_links
            .retain(|(from, to), _| *from != node && *to != node);
        for link in self.links.keys().copied().collect::<Vec<_>>() {
            if self.links[&link].iter().any(|end| end.node == node) {
                self.resume(world, link);
            }
        }
    }

    /// Retransmits the data that a partition held back.
    fn resume(&mut self, world: &World, link: u64) {
        for end in 0..2 {
            let from = self.links[&link][1 - end].node;
            let to = self.links[&link][end].node;
            if self.is_cut(from, to) || self.links[&link][end].in_flight.is_empty() {
                continue;
            }
            let delay = self.delay(from, to);
            let last = self.links[&link][end]
                .in_flight
                .back()
                .map_or(0, |(at, ..)| *at);
            world.deliver_at((world.now() + delay).max(last), link, end);
        }
    }

    fn delay(&mut self, from: NodeIndex, to: NodeIndex) -> Ns {
        let typical_latency = self
            .slow_links
            .get(&(from, to))
            .copied()
            .unwrap_or(self.typical_ns);
        self.rng.delay(typical_latency)
    }

    /// Breaks some connections of a machine.
    pub(crate) fn reset_random_connections(
        &mut self,
        world: &World,
        node: NodeIndex,
    ) -> Vec<Waker> {
        let mut wakers = Vec::new();
        for link in self.links.keys().copied().collect::<Vec<_>>() {
            if self.links[&link].iter().any(|end| end.node == node) && self.rng.once_in(2) {
                wakers.extend(self.break_link(world, link, [true, true]));
            }
        }
        wakers
    }

    fn break_link(&mut self, world: &World, link: u64, sides: [bool; 2]) -> Vec<Waker> {
        let mut wakers = Vec::new();
        let Some(ends) = self.links.get_mut(&link) else {
            return wakers;
        };
        for (end, _) in ends.iter_mut().zip(sides).filter(|(_, hit)| *hit) {
            end.broken = true;
            end.in_flight.clear();
            end.in_flight_bytes = 0;
            wakers.extend(end.reader.take());
            wakers.extend(end.writer.take());
            world.mark_runnable(end.node);
        }
        wakers
    }

    /// Handles the death of the process on a machine.
    pub(crate) fn node_dies(&mut self, world: &World, node: NodeIndex, power_loss: bool) {
        self.listeners.retain(|_, (owner, _)| *owner != node);
        if power_loss {
            self.powered_off_nodes.insert(node);
        }
        let mut wakers = Vec::new();
        for link in self.links.keys().copied().collect::<Vec<_>>() {
            let ends = &self.links[&link];
            let Some(local_end) = ends.iter().position(|end| end.node == node) else {
                continue;
            };
            let held_back = power_loss && self.is_cut(node, ends[1 - local_end].node);
            let ends = self.links.get_mut(&link).expect("listed");
            if held_back {
                // The sender that would retransmit this data is gone.
                ends[1 - local_end].in_flight.clear();
                ends[1 - local_end].in_flight_bytes = 0;
            }
            if ends[local_end].closed {
                continue;
            }
            ends[local_end].closed = true;
            ends[local_end].powered_off = power_loss;
            ends[local_end].reader = None;
            ends[local_end].writer = None;
            // If the machine is still up, its kernel resets the connections of the killed process.
            if !power_loss {
                let mut sides = [false; 2];
                sides[1 - local_end] = true;
                wakers.extend(self.break_link(world, link, sides));
            }
        }
        wakers.into_iter().for_each(Waker::wake);
        self.links
            .retain(|_, ends| !(ends[0].closed && ends[1].closed));
    }

    /// Restores the power of a machine, which resets its connections from before the power failure.
    pub(crate) fn power_on(&mut self, world: &World, node: NodeIndex) -> Vec<Waker> {
        let mut wakers = Vec::new();
        if !self.powered_off_nodes.remove(&node) {
            return wakers;
        }
        for link in self.links.keys().copied().collect::<Vec<_>>() {
            let ends = &self.links[&link];
            if let Some(dead) = ends
                .iter()
                .position(|end| end.node == node && end.powered_off)
            {
                let mut sides = [false; 2];
                sides[1 - dead] = true;
                wakers.extend(self.break_link(world, link, sides));
            }
        }
        wakers
    }

    fn send(&mut self, world: &World, link: u64, from: usize, segment: Segment) {
        let transmission = match &segment {
            Segment::Bytes(bytes) => self.transmission_time(link, 1 - from, bytes.len()),
            Segment::End => 0,
        };
        let Some(ends) = self.links.get_mut(&link) else {
            return;
        };
        let source = ends[from].node;
        let target = ends[1 - from].node;
        let to = &mut ends[1 - from];
        if to.closed || to.broken {
            return;
        }
        let now = world.now();
        if let Segment::Bytes(bytes) = &segment {
            to.in_flight_bytes += bytes.len();
            if let Some((_, sent, Segment::Bytes(last))) = to.in_flight.back_mut()
                && *sent == now
                && transmission == 0
            {
                last.extend_from_slice(bytes);
                return;
            }
        }
        let earliest = to.in_flight.back().map_or(0, |(at, ..)| *at);
        let delay = self.delay(source, target);
        let at = (now + delay).max(earliest) + transmission;
        let cut = self.is_cut(source, target);
        self.links.get_mut(&link).expect("looked up")[1 - from]
            .in_flight
            .push_back((at, now, segment));
        if !cut {
            world.deliver_at(at, link, 1 - from);
        }
    }

    /// Delivers the data that has arrived by now, and returns the tasks that wait for it.
    pub(crate) fn deliver(&mut self, world: &World, link: u64, end: usize) -> Vec<Waker> {
        let mut wakers = Vec::new();
        let Some(ends) = self.links.get(&link) else {
            return wakers;
        };
        let from = ends[1 - end].node;
        let to = ends[end].node;
        if self.is_cut(from, to) || self.powered_off_nodes.contains(&to) {
            return wakers;
        }
        let ends = self.links.get_mut(&link).expect("looked up");
        let mut bytes = 0;
        let mut last = false;
        while ends[end]
            .in_flight
            .front()
            .is_some_and(|(at, ..)| *at <= world.now())
        {
            let Some((.., segment)) = ends[end].in_flight.pop_front() else {
                break;
            };
            match segment {
                Segment::Bytes(part) => {
                    bytes += part.len();
                    ends[end].in_flight_bytes -= part.len();
                    ends[end].arrived.push_back(part.freeze());
                }
                Segment::End => (ends[end].ended, last) = (true, true),
            }
        }
        if bytes == 0 && !last {
            return wakers;
        }
        if world.keeps_trace_text() {
            world.trace_line(&format!(
                "{from} -> {to}: {bytes} bytes{}",
                if last { ", end" } else { "" }
            ));
        } else {
            world.trace_line(&format!("{from}{to}{bytes}"));
        }
        if let Some(reader) = ends[end].reader.take() {
            wakers.push(reader);
            world.mark_runnable(to);
        }
        if let Some(writer) = ends[1 - end].writer.take() {
            wakers.push(writer);
            world.mark_runnable(from);
        }
        wakers
    }

    fn open(&mut self, from: NodeIndex, to: NodeIndex) -> (Socket, Socket) {
        let link = self.next_link_id;
        self.next_link_id += 1;
        let end = |node| End {
            node,
            ..End::default()
        };
        self.links.insert(link, [end(from), end(to)]);
        (Socket { link, end: 0 }, Socket { link, end: 1 })
    }

    fn close_end(&mut self, world: &World, link: u64, end: usize) {
        self.send(world, link, end, Segment::End);
        let Some(ends) = self.links.get_mut(&link) else {
            return;
        };
        ends[end].closed = true;
        if ends[1 - end].closed {
            self.links.remove(&link);
        }
    }
}

/// A process's handle to a connection.
#[derive(Debug)]
struct Socket {
    link: u64,
    end: usize,
}

fn reset() -> io::Error {
    io::ErrorKind::ConnectionReset.into()
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let read = World::with(|world| {
            let mut net = world.net();
            let Some(ends) = net.links.get_mut(&self.link) else {
                return Poll::Ready(Err(reset()));
            };
            let end = &mut ends[self.end];
            if end.broken {
                return Poll::Ready(Err(reset()));
            }
            let mut has_read = false;
            while buf.remaining() > 0
                && let Some(first) = end.arrived.front_mut()
            {
                let take = first.len().min(buf.remaining());
                buf.put_slice(&first[..take]);
                first.advance(take);
                has_read = true;
                if first.is_empty() {
                    end.arrived.pop_front();
                }
            }
            if has_read || end.ended {
                return Poll::Ready(Ok(()));
            }
            end.reader = Some(cx.waker().clone());
            Poll::Pending
        });
        read.unwrap_or_else(|| Poll::Ready(Err(reset())))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = World::with(|world| {
            let mut net = world.net();
            let Some(ends) = net.links.get_mut(&self.link) else {
                return Poll::Ready(Err(reset()));
            };
            if ends[self.end].broken || world.is_dying() {
                return Poll::Ready(Err(reset()));
            }
            // If the peer process is gone but its machine is up, one more write succeeds before the
            // reset arrives.
            let capacity = WINDOW_BYTES.saturating_sub(ends[1 - self.end].in_flight_bytes);
            if capacity == 0 {
                ends[self.end].writer = Some(cx.waker().clone());
                return Poll::Pending;
            }
            let take = buf.len().min(capacity);
            net.send(
                world,
                self.link,
                self.end,
                Segment::Bytes(BytesMut::from(&buf[..take])),
            );
            Poll::Ready(Ok(take))
        });
        written.unwrap_or_else(|| Poll::Ready(Err(reset())))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        World::with(|world| {
            if !world.is_dying() {
                world.net().send(world, self.link, self.end, Segment::End);
            }
        });
        Poll::Ready(Ok(()))
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        World::with(|world| {
            if !world.is_dying() {
                world.net().close_end(world, self.link, self.end);
            }
        });
    }
}

/// The receiving end of an [`Acceptor`].
struct SimulatedListener {
    address: SocketAddr,
    sockets: mpsc::UnboundedReceiver<platform::Socket>,
}

impl Listener for SimulatedListener {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }

    fn into_sockets(self: Box<Self>) -> IncomingSockets {
        Box::pin(UnboundedReceiverStream::new(self.sockets).map(|socket| Ok((socket, None))))
    }
}

/// Listens on an address of the current machine.
pub(crate) fn listen(address: SocketAddr) -> io::Result<Box<dyn Listener>> {
    let (sender, sockets) = mpsc::unbounded_channel();
    let listening = World::with(|world| {
        let node = world.current().expect("a node listens");
        world.net().listeners.insert(address, (node, sender));
    });
    listening.ok_or_else(|| io::Error::other("outside of the simulation"))?;
    Ok(Box::new(SimulatedListener { address, sockets }))
}

/// Connects the current machine to an address.
pub(crate) async fn connect(address: &str) -> io::Result<platform::Socket> {
    let address: SocketAddr = address.parse().map_err(io::Error::other)?;
    for _ in 0..CONNECT_TRIES {
        let route = World::with(|world| {
            let mut net = world.net();
            let from = world.current()?;
            let to = *net.hosts.get(&address.ip())?;
            let reachable = !net.is_cut(from, to)
                && !net.is_cut(to, from)
                && !net.powered_off_nodes.contains(&to);
            Some((reachable, net.delay(from, to)))
        });
        let Some((reachable, delay)) = route.flatten() else {
            return Err(io::ErrorKind::HostUnreachable.into());
        };
        if !reachable {
            tokio::time::sleep(CONNECT_RETRY).await;
            continue;
        }
        tokio::time::sleep(std::time::Duration::from_nanos(2 * delay)).await;
        let connected = World::with(|world| {
            let mut net = world.net();
            let from = world.current()?;
            let (to, acceptor) = net.listeners.get(&address).cloned()?;
            let (near, far) = net.open(from, to);
            world.mark_runnable(to);
            drop(net);
            acceptor.send(Box::new(far)).ok()?;
            Some(near)
        });
        return match connected.flatten() {
            Some(socket) => Ok(Box::new(socket)),
            None => Err(io::ErrorKind::ConnectionRefused.into()),
        };
    }
    Err(io::ErrorKind::TimedOut.into())
}
