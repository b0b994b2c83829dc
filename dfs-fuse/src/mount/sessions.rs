//! Starts the fuser session on a new mount, or on a mount that this server takes over from a
//! previous server process.
//!
//! fuser starts a session by reading and answering FUSE_INIT, but the kernel sends that request
//! only once per mount. The session therefore starts on a socket, through which this module replays
//! the request and captures the reply. The FUSE device then replaces the socket. The first server
//! forwards the reply to the kernel. What it has negotiated remains in effect, so later servers
//! request no other features, and must arrive at the same reply.

use std::{
    fs::File,
    io::{self, Read as _, Write as _},
    ops::Range,
    os::fd::{AsRawFd as _, OwnedFd, RawFd},
};

use anyhow::{Context as _, bail};
use fuser::{Config, InitFlags, Session, SessionACL};

use crate::{channel::seqpacket_pair, fuse::FuseAdapter};

/// `FUSE_MIN_READ_BUFFER` of include/uapi/linux/fuse.h.
const READ_MIN: usize = 8192;
/// Minimum number of threads that read requests. With two, a reader and a writer do not wait for
/// each other's memory copies.
const REQUEST_THREADS_MIN: usize = 2;
/// Positions of `flags` and `flags2` in a FUSE_INIT request, including its header.
const REQUEST_FLAGS: [usize; 2] = [52, 56];
/// Their positions in the reply.
const REPLY_FLAGS: [usize; 2] = [28, 48];
/// Position of the minor protocol version in the reply.
const REPLY_MINOR_VERSION: Range<usize> = 20..24;

/// Reads the FUSE_INIT request of a new mount.
pub(super) fn read_init(device: &OwnedFd) -> io::Result<Vec<u8>> {
    let mut request = vec![0; READ_MIN];
    let mut device = File::from(device.try_clone()?);
    loop {
        match device.read(&mut request) {
            Ok(length) => {
                request.truncate(length);
                return Ok(request);
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
}

fn features_at(message: &[u8], [low, high]: [usize; 2]) -> InitFlags {
    let low = InitFlags::from_bits_retain(word_at(message, low));
    if low.contains(InitFlags::FUSE_INIT_EXT) {
        low | InitFlags::from_bits_retain(word_at(message, high) << 32)
    } else {
        low
    }
}

/// Returns the 32-bit field at `offset`; 0 if the message ends before it.
fn word_at(message: &[u8], offset: usize) -> u64 {
    let word = message.get(offset..).and_then(<[u8]>::first_chunk);
    word.map_or(0, |word| u32::from_ne_bytes(*word).into())
}

/// The features that the kernel offers in its FUSE_INIT request.
pub(super) fn offered_features(init: &[u8]) -> InitFlags {
    features_at(init, REQUEST_FLAGS)
}

/// The features that a reply to FUSE_INIT has put into effect.
pub(super) fn negotiated_features(init_reply: &[u8]) -> InitFlags {
    features_at(init_reply, REPLY_FLAGS)
}

/// Whether the kernel can resend requests that a dead server had read. Takeover requires this.
pub(super) fn can_resend(init: &[u8]) -> bool {
    offered_features(init).contains(InitFlags::FUSE_HAS_RESEND)
}

/// Starts a session on `device` by replaying the FUSE_INIT request `init`. Also returns the
/// reply for the kernel.
pub(super) fn start(
    adapter: FuseAdapter,
    device: &OwnedFd,
    init: &[u8],
) -> anyhow::Result<(Session<FuseAdapter>, Vec<u8>)> {
    let (kernel, ours) = seqpacket_pair().context("cannot create a socket pair")?;
    let mut kernel = File::from(kernel);
    kernel.write_all(init).context("cannot replay FUSE_INIT")?;
    let session_fd: RawFd = ours.as_raw_fd();
    // The threads share the descriptor that the supervisor holds. A cloned descriptor would close
    // with this process, and the kernel would abort its requests instead of resending them.
    let mut config = Config::default();
    let workers = tokio::runtime::Handle::current().metrics().num_workers();
    config.n_threads = Some(workers.max(REQUEST_THREADS_MIN));
    config.clone_fd = false;
    // The kernel enforces access to the mount.
    let session = Session::from_fd(adapter, ours, SessionACL::All, config);
    let session = session.context("the FUSE handshake failed")?;
    let mut init_reply = vec![0; READ_MIN];
    let length = kernel
        .read(&mut init_reply)
        .context("cannot read the reply to FUSE_INIT")?;
    init_reply.truncate(length);
    // SAFETY: `session_fd` is the session's own descriptor, and the session keeps it. Only the file
    // behind the descriptor is replaced, and no thread reads from it yet.
    if unsafe { libc::dup3(device.as_raw_fd(), session_fd, libc::O_CLOEXEC) } == -1 {
        return Err(io::Error::last_os_error())
            .context("cannot attach the FUSE device to the session");
    }
    Ok((session, init_reply))
}

/// Sends the FUSE_INIT reply to the kernel.
pub(super) fn send_init_reply(device: &OwnedFd, init_reply: &[u8]) -> anyhow::Result<()> {
    let mut device = File::from(device.try_clone().context("cannot write to the device")?);
    device
        .write_all(init_reply)
        .context("the FUSE handshake failed")
}

/// Checks that this server supports all that the one which created the mount has negotiated.
///
/// The minor protocol version may differ. fuser announces the newest one that it knows, but every
/// change of the protocol since 7.23 is negotiated with a flag.
pub(super) fn check_init_reply(first: &[u8], ours: &[u8]) -> anyhow::Result<()> {
    let Range { start, end } = REPLY_MINOR_VERSION;
    if first.get(..start) != ours.get(..start) || first.get(end..) != ours.get(end..) {
        bail!(
            "this version of mount.dfs does not support the FUSE features with which the mount \
             was created: unmount, and mount again"
        );
    }
    Ok(())
}

/// Whether the mount still exists in the kernel.
pub(crate) fn is_connected(device: &OwnedFd) -> bool {
    let mut poll = libc::pollfd {
        fd: device.as_raw_fd(),
        events: 0,
        revents: 0,
    };
    // SAFETY: the pointer is to one such structure that lives across the call.
    let outcome = unsafe { libc::poll(&raw mut poll, 1, 0) };
    outcome != 1 || poll.revents & (libc::POLLERR | libc::POLLHUP) == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(positions: [usize; 2], features: InitFlags) -> Vec<u8> {
        let mut message = vec![0; 80];
        for (at, shift) in positions.into_iter().zip([0, 32]) {
            let word = u32::try_from((features.bits() >> shift) & 0xffff_ffff).expect("32 bits");
            message[at..at + 4].copy_from_slice(&word.to_ne_bytes());
        }
        message
    }

    #[test]
    fn resend_support_is_detected() {
        let offers = |features| can_resend(&message(REQUEST_FLAGS, features));
        assert!(offers(
            InitFlags::FUSE_HAS_RESEND | InitFlags::FUSE_INIT_EXT
        ));
        assert!(!offers(InitFlags::FUSE_INIT_EXT));
        assert!(
            !offers(InitFlags::FUSE_HAS_RESEND),
            "an old kernel has no flags2"
        );
        assert!(!can_resend(&[]));
    }

    #[test]
    fn init_replies_may_differ_only_in_the_minor_version() {
        let ours = message(REPLY_FLAGS, InitFlags::FUSE_POSIX_ACL);
        let mut first = ours.clone();
        first[REPLY_MINOR_VERSION].copy_from_slice(&44_u32.to_ne_bytes());
        assert!(check_init_reply(&first, &ours).is_ok());
        let first = message(
            REPLY_FLAGS,
            InitFlags::FUSE_POSIX_ACL | InitFlags::FUSE_WRITEBACK_CACHE,
        );
        assert!(
            check_init_reply(&first, &ours)
                .is_err_and(|error| error.to_string().contains("mount again"))
        );
    }
}
