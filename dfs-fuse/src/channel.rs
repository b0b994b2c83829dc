//! The channel between the supervisor and the FUSE server: JSON messages with file descriptors.
//!
//! The supervisor is the process that keeps a mount alive. When the server crashes or is upgraded,
//! the supervisor starts a new server, which *takes over* the mount.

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

/// Maximum message size in bytes. A takeover command needs a few hundred bytes.
const MESSAGE_MAX: usize = 16 << 10;
/// Maximum number of descriptors per message.
const DESCRIPTORS_MAX: usize = 8;

/// Version of the takeover format, with which a new FUSE server continues to serve an existing
/// mount: [`MountInfo`], the messages, and the checkpoint records in which a server saves its open
/// files and locks.
///
/// An upgrade replaces the server but not the supervisor, so later releases must accept this
/// version too.
pub(crate) const FORMAT: u32 = 3;

/// Everything that a new server needs to take over the mount, except the descriptors.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct MountInfo {
    /// [`FORMAT`] of the binary that created the mount.
    pub(crate) format: u32,
    /// The kernel's FUSE_INIT request and the reply to it.
    pub(crate) init: Vec<u8>,
    pub(crate) init_reply: Vec<u8>,
    /// The root inode of the mount.
    pub(crate) root: u64,
    /// Device number of the mount.
    pub(crate) device: u64,
    /// Number of servers that have been started for the mount.
    pub(crate) generation: u64,
    /// Whether the last server shut down cleanly, with no request in progress and no uncommitted
    /// data.
    pub(crate) clean_shutdown: bool,
    /// Why the last upgrade was rolled back, if it was.
    pub(crate) upgrade_error: Option<String>,
}

/// The state that a new server needs to take over a mount.
#[derive(Debug)]
pub(crate) struct TakeoverState {
    pub(crate) info: MountInfo,
    /// The mount's descriptor of `/dev/fuse`.
    pub(crate) connection: OwnedFd,
    pub(crate) checkpoint: OwnedFd,
}

impl TakeoverState {
    pub(crate) fn from_parts(info: MountInfo, descriptors: Vec<OwnedFd>) -> io::Result<Self> {
        let [connection, checkpoint] = descriptors.try_into().map_err(|_| {
            io::Error::new(
                io::ErrorKind::InvalidData,
                "the takeover message must carry exactly two file descriptors",
            )
        })?;
        Ok(Self {
            info,
            connection,
            checkpoint,
        })
    }

    pub(crate) fn descriptors(&self) -> [BorrowedFd<'_>; 2] {
        [self.connection.as_fd(), self.checkpoint.as_fd()]
    }
}

/// The supervisor's command to a new server.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum SupervisorCommand {
    /// Create a new mount and serve it.
    Mount,
    /// Serve an existing mount, whose descriptors accompany the message.
    TakeOver(MountInfo),
}

/// Events that the server reports to the supervisor.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ServerEvent {
    /// The mount was created. Carries what another server needs to take it over.
    Mounted(MountInfo),
    /// The server is about to read requests of a mount that it has taken over.
    Serving,
    /// The mount is serving requests.
    Ready,
    /// The server failed with this error.
    Failed(String),
    /// The mount was unmounted.
    Unmounted,
    /// The server shut down cleanly for an upgrade to the binary at this path.
    Upgrade(std::path::PathBuf),
}

/// One end of the channel.
#[derive(Debug)]
pub(crate) struct SupervisorChannel(OwnedFd);

impl SupervisorChannel {
    /// Creates both ends.
    pub(crate) fn pair() -> io::Result<(Self, Self)> {
        let (ours, theirs) = seqpacket_pair()?;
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
    pub(crate) fn shutdown_read(&self) -> io::Result<()> {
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
        let (length, descriptors) = receive_with_descriptors(self.0.as_fd(), &mut text)?;
        if length == 0 {
            return Ok(None);
        }
        Ok(Some((
            serde_json::from_slice(&text[..length])?,
            descriptors,
        )))
    }

    /// Like [`Self::receive`], but skips the events that a server of a later release has added.
    pub(crate) fn receive_event(&self) -> io::Result<Option<(ServerEvent, Vec<OwnedFd>)>> {
        while let Some((message, descriptors)) = self.receive::<serde_json::Value>()? {
            match serde_json::from_value(message) {
                Ok(event) => return Ok(Some((event, descriptors))),
                Err(error) => tracing::debug!(%error, "ignoring an event of the FUSE server"),
            }
        }
        Ok(None)
    }
}

/// Receives one message into `buffer`. Returns its length, which is 0 at the end of the stream, and
/// the descriptors that accompany it.
pub(crate) fn receive_with_descriptors(
    socket: BorrowedFd<'_>,
    buffer: &mut [u8],
) -> io::Result<(usize, Vec<OwnedFd>)> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(DESCRIPTORS_MAX))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let flags = RecvFlags::CMSG_CLOEXEC;
    let received = loop {
        match recvmsg(socket, &mut [IoSliceMut::new(buffer)], &mut control, flags) {
            // A peer that exits with unread messages resets the connection. The kernel reports
            // this once, before the peer's last messages.
            Err(Errno::INTR | Errno::CONNRESET) => {}
            outcome => break outcome?,
        }
    };
    let rights = control.drain().filter_map(|message| match message {
        RecvAncillaryMessage::ScmRights(rights) => Some(rights),
        _ => None,
    });
    Ok((received.bytes, rights.flatten().collect()))
}

/// Creates a pair of sockets that preserve message boundaries.
pub(crate) fn seqpacket_pair() -> io::Result<(OwnedFd, OwnedFd)> {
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

    fn info() -> MountInfo {
        let init = vec![1, 2, 3];
        let init_reply = vec![255; 80];
        MountInfo {
            format: FORMAT,
            init,
            init_reply,
            root: 1,
            device: 77,
            generation: 3,
            clean_shutdown: false,
            upgrade_error: None,
        }
    }

    #[test]
    fn messages_arrive_with_their_descriptors() {
        let (ours, theirs) = SupervisorChannel::pair().expect("sockets");
        let mut file = tempfile::tempfile().expect("a file");
        file.write_all(b"kept").expect("room");
        ours.send(
            &SupervisorCommand::TakeOver(info()),
            &[file.as_fd(), file.as_fd()],
        )
        .expect("sent");
        ours.send(&SupervisorCommand::Mount, &[]).expect("sent");
        let (command, descriptors) = theirs
            .receive::<SupervisorCommand>()
            .expect("received")
            .expect("a message");
        let SupervisorCommand::TakeOver(received) = command else {
            panic!("{command:?}")
        };
        let takeover = TakeoverState::from_parts(received, descriptors).expect("whole");
        assert_eq!(takeover.info, info());
        let mut copy = File::from(takeover.checkpoint);
        let mut text = String::new();
        copy.rewind().expect("a file");
        copy.read_to_string(&mut text).expect("a file");
        assert_eq!(text, "kept");
        let (command, descriptors) = theirs
            .receive::<SupervisorCommand>()
            .expect("received")
            .expect("a message");
        assert!(matches!(command, SupervisorCommand::Mount) && descriptors.is_empty());
        theirs.send(&ServerEvent::Ready, &[]).expect("sent");
        ours.shutdown_read().expect("a socket");
        assert!(
            matches!(
                ours.receive::<ServerEvent>().expect("received"),
                Some((ServerEvent::Ready, _))
            ),
            "earlier messages are delivered"
        );
        assert!(
            ours.receive::<ServerEvent>()
                .expect("end of stream")
                .is_none()
        );
        drop(ours);
        assert!(
            theirs
                .receive::<SupervisorCommand>()
                .expect("end of stream")
                .is_none()
        );
        assert!(
            theirs.send(&ServerEvent::Ready, &[]).is_err(),
            "the peer is closed"
        );
    }

    #[test]
    fn last_message_survives_connection_reset() {
        let (ours, theirs) = SupervisorChannel::pair().expect("sockets");
        ours.send(&SupervisorCommand::Mount, &[]).expect("sent");
        theirs
            .send(&ServerEvent::Failed("bad".into()), &[])
            .expect("sent");
        drop(theirs);
        let received = ours.receive::<ServerEvent>().expect("received");
        assert!(
            matches!(&received, Some((ServerEvent::Failed(why), _)) if why == "bad"),
            "{received:?}"
        );
        assert!(
            ours.receive::<ServerEvent>()
                .expect("end of stream")
                .is_none()
        );
    }

    #[test]
    fn takeover_without_descriptors_is_rejected() {
        let (one, _other) = seqpacket_pair().expect("sockets");
        assert!(TakeoverState::from_parts(info(), vec![]).is_err());
        assert!(TakeoverState::from_parts(info(), vec![one]).is_err());
    }

    #[test]
    fn unknown_event_is_skipped() {
        let (ours, theirs) = SupervisorChannel::pair().expect("sockets");
        theirs.send(&"Later", &[]).expect("sent");
        theirs.send(&ServerEvent::Ready, &[]).expect("sent");
        let received = ours.receive_event().expect("received");
        assert!(matches!(received, Some((ServerEvent::Ready, _))));
    }
}
