//! Starts the fuser session on a new mount, or on a mount that this server takes over from a
//! previous server process.
//!
//! fuser starts a session by reading and answering FUSE_INIT, but the kernel sends that request
//! only once per mount. The session therefore starts on a socket, through which this module replays
//! the request and captures the reply. The FUSE device then replaces the socket. The first server
//! forwards the reply to the kernel. Later servers must produce the same reply, because the
//! negotiated features remain in effect.

use std::{
    fs::File,
    io::{self, Read as _, Write as _},
    ops::Range,
    os::fd::{AsRawFd as _, OwnedFd, RawFd},
};

use anyhow::{Context as _, bail};
use fuser::{Config, Session, SessionACL};

use crate::{channel::seqpacket_pair, fuse::FuseAdapter};

/// `FUSE_MIN_READ_BUFFER` of include/uapi/linux/fuse.h.
const READ_MIN: usize = 8192;
/// Minimum number of threads that read requests. With two, a reader and a writer do not wait for
/// each other's memory copies.
const REQUEST_THREADS_MIN: usize = 2;
/// Offset of `struct fuse_init_in`, which contains `flags` and `flags2`, in a FUSE_INIT request.
const INIT_OFFSET: usize = 40;
/// `FUSE_INIT_EXT`, bit 30 of `flags`: `flags2` exists.
const INIT_EXT: u32 = 1 << 30;
/// `FUSE_HAS_RESEND`, which Linux sets since 6.9. It is bit 39 of all flags, and therefore bit 7 of
/// `flags2`.
const HAS_RESEND: u32 = 1 << 7;
/// Position of the minor protocol version in the reply to FUSE_INIT.
const REPLY_MINOR_VERSION: Range<usize> = 20..24;
/// The minor protocol version that every release announces to the kernel. fuser announces the
/// newest one that it knows, so an update of fuser would change the reply, and no release could
/// take over the mounts of another. Newer features do not need a higher number, because they are
/// negotiated with flags.
const MINOR_VERSION: u32 = 44;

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

/// Whether the kernel can resend requests that a dead server had read. Takeover requires this.
pub(super) fn can_resend(init: &[u8]) -> bool {
    let word = |at: usize| {
        init.get(at..at + 4).map_or(0, |word| {
            u32::from_ne_bytes(word.try_into().expect("4 bytes"))
        })
    };
    word(INIT_OFFSET + 12) & INIT_EXT != 0 && word(INIT_OFFSET + 16) & HAS_RESEND != 0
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
    init_reply
        .get_mut(REPLY_MINOR_VERSION)
        .context("the reply to FUSE_INIT has no protocol version")?
        .copy_from_slice(&MINOR_VERSION.to_ne_bytes());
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

/// Checks that this server negotiates the same FUSE features as the one that created the mount.
pub(super) fn check_init_reply(first: &[u8], ours: &[u8]) -> anyhow::Result<()> {
    if first != ours {
        bail!(
            "this version of mount.dfs negotiates different FUSE features than the one that \
             created the mount: unmount, and mount again"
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

    #[test]
    fn resend_support_is_detected() {
        let mut init = vec![0; 104];
        assert!(!can_resend(&init));
        init[INIT_OFFSET + 16..INIT_OFFSET + 20].copy_from_slice(&HAS_RESEND.to_ne_bytes());
        assert!(!can_resend(&init), "an old kernel has no flags2");
        init[INIT_OFFSET + 12..INIT_OFFSET + 16].copy_from_slice(&INIT_EXT.to_ne_bytes());
        assert!(can_resend(&init));
        assert!(!can_resend(&[]));
    }

    #[test]
    fn different_init_reply_is_rejected() {
        assert!(check_init_reply(&[1, 2], &[1, 2]).is_ok());
        assert!(
            check_init_reply(&[1, 2], &[1, 3])
                .is_err_and(|error| error.to_string().contains("mount again"))
        );
    }
}
