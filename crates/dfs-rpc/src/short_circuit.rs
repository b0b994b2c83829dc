//! The Unix socket through which a storage node passes an open chunk file to a local client.
//!
//! ```text
//!   client ── OpenChunk (mutual TLS, capability) ──► node
//!          ◄── socket name, ticket, confirmation ───
//!          ── ticket ─────────────────────────────►      abstract Unix stream socket
//!          ◄── confirmation, descriptor ───────────      SCM_RIGHTS, see unix(7)
//! ```
//!
//! Any local process can connect to an abstract socket, and can bind its name once it is free. The
//! two sides therefore exchange two secrets over TLS first: the ticket authenticates the client on
//! the socket, and the confirmation authenticates the node.

use std::{
    fs::File,
    io::{self, IoSlice, IoSliceMut},
    mem::MaybeUninit,
    os::fd::AsFd as _,
};

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use tokio::{
    io::{AsyncWriteExt as _, Interest},
    net::{UnixListener, UnixStream},
};

/// A ticket or a confirmation: 128 random bits that are used once.
pub type OneTimeSecret = [u8; 16];

/// Returns tokio's notation for a name in the abstract namespace.
fn abstract_path(name: &str) -> String {
    format!("\0{name}")
}

/// Listens on the abstract socket `name`.
///
/// # Errors
/// The name is in use, or the process may not create Unix sockets.
pub fn listen(name: &str) -> io::Result<UnixListener> {
    UnixListener::bind(abstract_path(name))
}

/// Responds to a valid ticket with `confirmation` and the descriptor of `file`.
///
/// # Errors
/// The client has disconnected, or too many descriptors are in transit.
pub async fn send_file(
    stream: &UnixStream,
    confirmation: &OneTimeSecret,
    file: &File,
) -> io::Result<()> {
    let send = || {
        let descriptors = [file.as_fd()];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        let has_room = control.push(SendAncillaryMessage::ScmRights(&descriptors));
        assert!(has_room, "the buffer is sized for one descriptor");
        // The socket buffer is empty, so the kernel does not split a message this short.
        let data = [IoSlice::new(confirmation)];
        sendmsg(stream, &data, &mut control, SendFlags::NOSIGNAL)?;
        Ok(())
    };
    stream.async_io(Interest::WRITABLE, send).await
}

/// Redeems `ticket` on the abstract socket `name` and returns the file. Has no timeout.
///
/// # Errors
/// `ConnectionRefused` if the socket is not in this network namespace, or `PermissionDenied` if the
/// peer does not respond with `confirmation` and a descriptor.
pub async fn redeem_ticket(name: &str, ticket: &[u8], confirmation: &[u8]) -> io::Result<File> {
    let mut stream = UnixStream::connect(abstract_path(name)).await?;
    stream.write_all(ticket).await?;
    let receive = || {
        let mut response = OneTimeSecret::default();
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let mut data = [IoSliceMut::new(&mut response)];
        let length = recvmsg(&stream, &mut data, &mut control, RecvFlags::CMSG_CLOEXEC)?.bytes;
        let descriptor = control.drain().find_map(|message| match message {
            RecvAncillaryMessage::ScmRights(mut descriptors) => descriptors.next(),
            _ => None,
        });
        match descriptor {
            Some(descriptor) if response[..length] == *confirmation => Ok(File::from(descriptor)),
            Some(_) => Err(denied("the socket does not belong to the storage node")),
            None => Err(denied("the storage node passed no descriptor")),
        }
    };
    stream.async_io(Interest::READABLE, receive).await
}

fn denied(message: &str) -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, message)
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt as _;

    use super::*;

    #[tokio::test]
    async fn descriptor_without_the_confirmation_is_rejected() {
        let name = format!("dfs-test-{:016x}", rand::random::<u64>());
        let listener = listen(&name).expect("the name is free");
        let file = tempfile::tempfile().expect("a temporary file");
        for (sent, is_accepted) in [([2; 16], true), ([3; 16], false)] {
            let serve = async {
                let (mut stream, _) = listener.accept().await.expect("accepts");
                stream.read_exact(&mut [0; 16]).await.expect("a ticket");
                send_file(&stream, &sent, &file).await.expect("sends");
            };
            let (redeemed, ()) = tokio::join!(redeem_ticket(&name, &[1; 16], &[2; 16]), serve);
            assert_eq!(redeemed.is_ok(), is_accepted);
        }
    }
}
