//! The channel between the supervisor and the FUSE server: JSON messages with file descriptors.

use std::{
    io::{self, IoSlice, IoSliceMut},
    mem::MaybeUninit,
    os::fd::{AsFd as _, BorrowedFd, OwnedFd},
};

use rustix::{
    io::Errno,
    net::{
        AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
        SendAncillaryMessage, SendFlags, SocketFlags, SocketType, recvmsg, sendmsg, socketpair,
    },
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

/// Maximum message size, bytes. A takeover command takes a few hundred.
const MESSAGE_MAX: usize = 16 << 10;
/// Maximum number of descriptors per message.
const DESCRIPTORS_MAX: usize = 8;

/// Version of the takeover format: [`MountInfo`], the messages and the checkpoint records.
pub(crate) const FORMAT: u32 = 3;

/// Everything that a new server needs to take over the mount, except the descriptors.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Facts {
    /// [`FORMAT`] of the binary that created the mount.
    pub(crate) format: u32,
    /// The kernel's FUSE_INIT request and the reply to it.
    pub(crate) init: Vec<u8>,
    pub(crate) answer: Vec<u8>,
    /// The root inode of the mount.
    pub(crate) root: u64,
    /// Device number of the mount.
    pub(crate) device: u64,
    /// Number of servers that have been started for the mount.
    pub(crate) lives: u64,
    /// Whether the last server shut down cleanly, with no request in progress and no uncommitted
    /// data.
    pub(crate) is_orderly: bool,
    /// Why the last upgrade was rolled back, if it was.
    #[serde(default)]
    pub(crate) refusal: Option<String>,
}

/// The state that a new server needs to take over a mount.
#[derive(Debug)]
pub(crate) struct Handover {
    pub(crate) facts: Facts,
    /// Descriptors of `/dev/fuse`, one for each thread that reads requests.
    pub(crate) devices: Vec<OwnedFd>,
    pub(crate) ledger: OwnedFd,
}

impl Handover {
    pub(crate) fn from_parts(facts: Facts, mut descriptors: Vec<OwnedFd>) -> io::Result<Self> {
        match (descriptors.pop(), descriptors.is_empty()) {
            (Some(ledger), false) => Ok(Self {
                facts,
                devices: descriptors,
                ledger,
            }),
            _ => Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "the takeover message lacks its file descriptors",
            )),
        }
    }

    pub(crate) fn descriptors(&self) -> Vec<BorrowedFd<'_>> {
        self.devices
            .iter()
            .chain([&self.ledger])
            .map(|descriptor| descriptor.as_fd())
            .collect()
    }
}

/// The supervisor's command to a new server.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Order {
    /// Create a new mount and serve it.
    Mount,
    /// Serve an existing mount, whose descriptors accompany the message.
    TakeOver(Facts),
}

/// Events that the server reports to the supervisor.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Word {
    /// The mount was created. Carries what another server needs to take it over.
    Mounted(Facts),
    /// The server is about to read requests of a mount that it has taken over.
    Serving,
    /// The mount is serving requests.
    Ready,
    /// The server failed with this error.
    Failed(String),
    /// The mount was unmounted.
    Ended,
    /// The server shut down cleanly for an upgrade to the binary at this path.
    Next(std::path::PathBuf),
}

/// One end of the channel.
#[derive(Debug)]
pub(crate) struct Channel(OwnedFd);

impl Channel {
    /// Creates both ends.
    pub(crate) fn pair() -> io::Result<(Self, Self)> {
        let (ours, theirs) = packets()?;
        Ok((Self(ours), Self(theirs)))
    }

    /// Wraps the end inherited from the supervisor.
    pub(crate) fn inherited(descriptor: OwnedFd) -> Self {
        Self(descriptor)
    }

    pub(crate) fn into_descriptor(self) -> OwnedFd {
        self.0
    }

    /// Shuts down the receiving side. Messages already sent can still be received.
    pub(crate) fn hang_up(&self) -> io::Result<()> {
        Ok(rustix::net::shutdown(&self.0, rustix::net::Shutdown::Read)?)
    }

    pub(crate) fn send<M: Serialize>(
        &self,
        message: &M,
        descriptors: &[BorrowedFd<'_>],
    ) -> io::Result<()> {
        let text = serde_json::to_vec(message)?;
        if text.len() > MESSAGE_MAX || descriptors.len() > DESCRIPTORS_MAX {
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                "supervisor message too large",
            ));
        }
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(DESCRIPTORS_MAX))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        if !descriptors.is_empty() && !control.push(SendAncillaryMessage::ScmRights(descriptors)) {
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                "too many descriptors",
            ));
        }
        rustix::io::retry_on_intr(|| {
            sendmsg(
                &self.0,
                &[IoSlice::new(&text)],
                &mut control,
                SendFlags::NOSIGNAL,
            )
        })?;
        Ok(())
    }

    /// Receives a message with its descriptors; `None` if the peer has exited.
    pub(crate) fn receive<M: DeserializeOwned>(&self) -> io::Result<Option<(M, Vec<OwnedFd>)>> {
        let mut text = vec![0; MESSAGE_MAX];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(DESCRIPTORS_MAX))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let flags = RecvFlags::CMSG_CLOEXEC;
        let received = loop {
            match recvmsg(
                &self.0,
                &mut [IoSliceMut::new(&mut text)],
                &mut control,
                flags,
            ) {
                // A peer that exits with unread messages resets the connection. The kernel reports
                // this once, before the peer's last messages.
                Err(Errno::INTR | Errno::CONNRESET) => {}
                outcome => break outcome?,
            }
        };
        if received.bytes == 0 {
            return Ok(None);
        }
        let rights = control.drain().filter_map(|message| match message {
            RecvAncillaryMessage::ScmRights(rights) => Some(rights),
            _ => None,
        });
        let descriptors = rights.flatten().collect();
        Ok(Some((
            serde_json::from_slice(&text[..received.bytes])?,
            descriptors,
        )))
    }
}

/// Creates a pair of sockets that preserve message boundaries.
pub(super) fn packets() -> io::Result<(OwnedFd, OwnedFd)> {
    Ok(socketpair(
        AddressFamily::UNIX,
        SocketType::SEQPACKET,
        SocketFlags::CLOEXEC,
        None,
    )?)
}

#[cfg(test)]
mod tests {
    use std::{
        fs::File,
        io::{Read as _, Seek as _, Write as _},
    };

    use super::*;

    fn facts() -> Facts {
        let init = vec![1, 2, 3];
        let answer = vec![255; 80];
        Facts {
            format: FORMAT,
            init,
            answer,
            root: 1,
            device: 77,
            lives: 3,
            is_orderly: false,
            refusal: None,
        }
    }

    #[test]
    fn messages_arrive_with_their_descriptors() {
        let (ours, theirs) = Channel::pair().expect("sockets");
        let mut file = tempfile::tempfile().expect("a file");
        file.write_all(b"kept").expect("room");
        ours.send(&Order::TakeOver(facts()), &[file.as_fd(), file.as_fd()])
            .expect("sent");
        ours.send(&Order::Mount, &[]).expect("sent");
        let (order, descriptors) = theirs
            .receive::<Order>()
            .expect("received")
            .expect("a message");
        let Order::TakeOver(received) = order else {
            panic!("{order:?}")
        };
        let handover = Handover::from_parts(received, descriptors).expect("whole");
        assert_eq!((handover.facts, handover.devices.len()), (facts(), 1));
        let mut copy = File::from(handover.ledger);
        let mut text = String::new();
        copy.rewind().expect("a file");
        copy.read_to_string(&mut text).expect("a file");
        assert_eq!(text, "kept");
        let (order, descriptors) = theirs
            .receive::<Order>()
            .expect("received")
            .expect("a message");
        assert!(matches!(order, Order::Mount) && descriptors.is_empty());
        theirs.send(&Word::Ready, &[]).expect("sent");
        ours.hang_up().expect("a socket");
        assert!(
            matches!(
                ours.receive::<Word>().expect("received"),
                Some((Word::Ready, _))
            ),
            "earlier messages are delivered"
        );
        assert!(ours.receive::<Word>().expect("end of stream").is_none());
        drop(ours);
        assert!(theirs.receive::<Order>().expect("end of stream").is_none());
        assert!(theirs.send(&Word::Ready, &[]).is_err(), "the peer is closed");
    }

    #[test]
    fn the_last_words_of_a_process_that_has_read_nothing_arrive() {
        let (ours, theirs) = Channel::pair().expect("sockets");
        ours.send(&Order::Mount, &[]).expect("sent");
        theirs.send(&Word::Failed("bad".into()), &[]).expect("sent");
        drop(theirs);
        let told = ours.receive::<Word>().expect("received");
        assert!(
            matches!(&told, Some((Word::Failed(why), _)) if why == "bad"),
            "{told:?}"
        );
        assert!(ours.receive::<Word>().expect("end of stream").is_none());
    }

    #[test]
    fn a_handover_without_its_descriptors_is_refused() {
        let (one, _other) = packets().expect("sockets");
        assert!(Handover::from_parts(facts(), vec![]).is_err());
        assert!(Handover::from_parts(facts(), vec![one]).is_err());
    }
}
